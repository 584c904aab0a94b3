//! Removes the links, routes and networks that netpipe has created on this host, for
//! `netpipe setup --undo --all`.
//!
//! The objects are listed from the records and, because a record may have been lost, by their owner
//! marks.

use std::collections::BTreeSet;
use std::fmt;
use std::process::{Command, Stdio};

use ipnetwork::IpNetwork;

use netpipe_attach::detach::{self, InterfaceSelector};
use netpipe_base::Result;
use netpipe_context::{Context, NetworkDriverCall, RequestOrigin, links};
use netpipe_host::bridge::{self, ovs_bridge, port};
use netpipe_host::direct_route;
use netpipe_host::ovs_port_owner;
use netpipe_host::tunnel::{self, ovs_tunnel};
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::NicPortRecord;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkName, PERMANENT_BRIDGE_OWNER_MARK};
use netpipe_spec::{IfName, NetworkName, escape_and_truncate};
use netpipe_store::{Op, Txn};
use netpipe_tenants::ipam::network;

/// Something that netpipe has created on this host. The variants are in the order of their removal.
pub(super) enum ObjectToRemove {
    Attachment(Box<AttachmentRecord>),
    Route(IpNetwork),
    Tunnel(IfName),
    Network(NetworkName),
    Port { bridge: IfName, nic: IfName },
    Bridge(IfName),
}

impl fmt::Display for ObjectToRemove {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Attachment(record) => {
                write!(f, "interface {} of {}", record.owner.ifname, record.owner.target)
            }
            Self::Route(subnet) => write!(f, "direct route {subnet}"),
            Self::Tunnel(name) => write!(f, "tunnel {name}"),
            Self::Network(name) => write!(f, "network {name}"),
            Self::Port { bridge, nic } => write!(f, "{nic} from bridge {bridge}"),
            Self::Bridge(name) => write!(f, "bridge {name}"),
        }
    }
}

/// Lists all objects, each before the objects that it depends on. The networks of a shared store
/// are kept for the other hosts. Records that cannot be read are skipped.
pub(super) fn list_in_removal_order(ctx: &Context) -> Result<Vec<ObjectToRemove>> {
    let registry = ctx.registry()?;
    let mut objects = Vec::new();

    let attachments = registry.attachments()?.records.into_iter();
    objects.extend(attachments.map(|record| ObjectToRemove::Attachment(record.into())));
    let routes = direct_route::list_readable_records(ctx)?.into_iter();
    objects.extend(routes.map(|record| ObjectToRemove::Route(record.subnet)));
    let tunnels = registry.list_tunnels_with_decode_errors()?.into_iter().flatten();
    objects.extend(tunnels.map(|record| ObjectToRemove::Tunnel(record.name)));
    // Open vSwitch keeps its tunnels even if the store is lost.
    let ovs_tunnels = ovs_tunnel::list_unrecorded(ctx)?.into_iter();
    objects.extend(ovs_tunnels.map(|record| ObjectToRemove::Tunnel(record.name)));

    let mut bridges = list_netpipe_bridges(ctx)?;
    let networks = registry.list_decodable_networks()?;
    if ctx.records.is_shared() {
        for (_, spec) in networks {
            // A managed network's bridge has the gateway for as long as the host uses this store,
            // so the bridge must stay, unless the host is in a fabric.
            let bridge_has_gateway = spec.is_managed() && ctx.membership.is_none();
            if bridge_has_gateway {
                bridges.retain(|bridge| spec.bridge.as_ref() != Some(bridge));
            }
        }
    } else {
        objects.extend(networks.into_iter().map(|(name, _)| ObjectToRemove::Network(name)));
    }

    let ports = registry.list_records::<NicPortRecord>(&keys::host_nic_ports_prefix(&ctx.host))?;
    let ports = ports.into_iter().flatten();
    objects.extend(
        ports.map(|NicPortRecord { bridge, nic, .. }| ObjectToRemove::Port { bridge, nic }),
    );
    objects.extend(bridges.into_iter().map(ObjectToRemove::Bridge));
    Ok(objects)
}

/// Lists the bridges that have a record, or that netpipe has labelled as its own.
fn list_netpipe_bridges(ctx: &Context) -> Result<BTreeSet<IfName>> {
    let bridge_records =
        ctx.registry()?.list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?;
    // Skip a record that has just the VLANs of ports, and says nothing about the bridge itself.
    let bridge_records =
        bridge_records.into_iter().flatten().filter(BridgeRecord::has_bridge_config_or_topology);
    let mut names = BTreeSet::from_iter(bridge_records.map(|record| record.name));

    let mut marked_links = links::list(&mut ctx.open_host_netlink()?)?;
    marked_links.retain(|link| {
        link.is_bridge() && link.alias.as_deref() == Some(PERMANENT_BRIDGE_OWNER_MARK)
    });
    names.extend(marked_links.iter().filter_map(|link| link.name.parse().ok()));

    if ctx.has_ovs() {
        let mut ovs_bridges = ovs_bridge::list(ctx)?;
        ovs_bridges.retain(|state| ovs_port_owner::is_netpipe_bridge(&state.bridge));
        names.extend(ovs_bridges.iter().filter_map(|state| state.bridge.name.parse().ok()));
    }
    Ok(names)
}

pub(super) fn remove_all_netpipe_objects(ctx: &Context) -> Result<()> {
    for object in list_in_removal_order(ctx)? {
        ctx.interrupt.fail_if_interrupted()?;
        remove_object(ctx, object)?;
    }
    Ok(())
}

fn remove_object(ctx: &Context, object: ObjectToRemove) -> Result<()> {
    match object {
        ObjectToRemove::Attachment(record) => remove_attachment(ctx, &record)?,
        ObjectToRemove::Route(subnet) => {
            direct_route::delete_route_to_host_subnet(ctx, subnet)?;
        }
        ObjectToRemove::Tunnel(name) => {
            tunnel::delete(ctx, &name)?;
        }
        ObjectToRemove::Network(name) => {
            // Delete the network's reservations first, because they would prevent its removal.
            let addresses = Op::delete_prefix(keys::network_addresses_key_prefix(&name));
            ctx.records.kv()?.txn(&Txn::unconditional([addresses]))?;
            network::delete(ctx, &name)?;
        }
        ObjectToRemove::Port { bridge, nic } => {
            port::delete(ctx, &bridge, &nic)?;
        }
        ObjectToRemove::Bridge(name) => {
            let is_ovs = ovs_bridge::exists(ctx, &name)?;
            bridge::delete_or_disown(ctx, &name, is_ovs)?;
        }
    }
    Ok(())
}

/// Removes an attachment, even one that a container engine manages.
fn remove_attachment(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let target = &record.owner.target;
    let selector = InterfaceSelector::Named(record.owner.ifname.clone());
    let Some(network) = &record.engine_network else {
        return detach::detach_interfaces(ctx, target, &selector).map(drop);
    };

    if let EngineNetworkName::Podman(name) = &network.name {
        disconnect_from_podman_network(ctx, record, name, &network.container);
    }

    // Act as the engine's network driver, because the engine manages this interface.
    let call = NetworkDriverCall {
        target: target.clone(),
        sandbox: record.sandbox.clone(),
        network: network.clone(),
        binds_ports: false,
    };
    // Podman's disconnect may already have removed the attachment.
    if ctx.registry()?.attachment(&record.owner)?.is_some() {
        detach::detach_interfaces(
            &ctx.clone_with_request_origin(RequestOrigin::Driver(call)),
            target,
            &selector,
        )?;
    }
    Ok(())
}

/// Disconnects a container from a Podman network, because Podman cannot stop a container whose
/// network has lost its plugin. Runs the `podman` command, since Podman has no daemon to ask. A
/// failure is only a warning.
fn disconnect_from_podman_network(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &str,
    container: &str,
) {
    let mut podman = Command::new("podman");
    podman.args(["network", "disconnect", "--force", "--"]);
    podman.arg(network).arg(container);
    let output = podman.stdin(Stdio::null()).output();

    if !output.is_ok_and(|output| output.status.success()) {
        let target = &record.owner.target;
        let name = escape_and_truncate(network);
        ctx.warn(format!(
            "Podman has not disconnected `{target}` from `{name}`: remove that container"
        ));
    }
}

/// Prunes this host's objects, and removes orphans: kernel objects that are labelled as netpipe's
/// but have no record.
pub(super) fn remove_orphans(ctx: &Context) -> Result<()> {
    // With `force` set, orphans that containers still use are removed too.
    let force = true;
    let mut pruned = netpipe_reconcile::PruneReport::default();
    netpipe_reconcile::prune_objects_and_remove_orphans(
        ctx,
        force,
        |_, _| Ok(()),
        |_, _| {},
        &mut pruned,
    )?;

    // Only warn about errors, so that an unreadable record does not prevent the uninstall forever.
    for error in &pruned.errors {
        ctx.warn(error.to_string());
    }
    Ok(())
}
