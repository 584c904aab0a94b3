//! The links, routes and networks that netpipe has made on this host.

use std::collections::BTreeSet;
use std::fmt;
use std::process::{Command, Stdio};

use ipnetwork::IpNetwork;

use netpipe_attach::detach::{self, Which};
use netpipe_base::Result;
use netpipe_context::{Context, DriverCall, Origin, links};
use netpipe_host::bridge::{self, ovs_bridge, ovs_owner, port};
use netpipe_host::direct_route;
use netpipe_host::tunnel::{self, ovs_tunnel};
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::PortRecord;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkName, OWN_BRIDGE};
use netpipe_spec::{IfName, NetworkName, shown};
use netpipe_store::{Op, Txn};
use netpipe_tenants::ipam::network;

pub(super) enum Object {
    Attachment(Box<AttachmentRecord>),
    Route(IpNetwork),
    Tunnel(IfName),
    Network(NetworkName),
    Port { bridge: IfName, nic: IfName },
    Bridge(IfName),
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Attachment(record) => {
                write!(
                    f,
                    "interface {} of {}",
                    record.owner.ifname, record.owner.target
                )
            }
            Self::Route(subnet) => write!(f, "direct route {subnet}"),
            Self::Tunnel(name) => write!(f, "tunnel {name}"),
            Self::Network(name) => write!(f, "network {name}"),
            Self::Port { bridge, nic } => write!(f, "{nic} from bridge {bridge}"),
            Self::Bridge(name) => write!(f, "bridge {name}"),
        }
    }
}

/// All objects, each before those that it needs. The networks of a shared store are left to the other hosts.
pub(super) fn all(ctx: &Context) -> Result<Vec<Object>> {
    let (registry, mut all) = (ctx.registry()?, Vec::new());
    let attachments = registry.attachments()?.records.into_iter();
    all.extend(attachments.map(|record| Object::Attachment(record.into())));
    let routes = direct_route::readable(ctx)?.into_iter();
    all.extend(routes.map(|record| Object::Route(record.subnet)));
    let tunnels = registry.each_tunnel()?.into_iter().flatten();
    all.extend(tunnels.map(|record| Object::Tunnel(record.name)));
    let of_switch = ovs_tunnel::unrecorded(ctx)?.into_iter();
    all.extend(of_switch.map(|record| Object::Tunnel(record.name)));
    let mut bridges = bridges(ctx)?;
    for (name, spec) in registry.readable_networks()? {
        if !ctx.records.is_shared() {
            all.push(Object::Network(name));
        } else if spec.is_served() && ctx.membership.is_none() {
            // The bridge has the network's gateway for as long as the host follows this store.
            bridges.retain(|bridge| spec.bridge.as_ref() != Some(bridge));
        }
    }
    let ports = registry.singles::<PortRecord>(&keys::ports(&ctx.host))?;
    let ports = ports.into_iter().flatten();
    all.extend(ports.map(|PortRecord { bridge, nic, .. }| Object::Port { bridge, nic }));
    all.extend(bridges.into_iter().map(Object::Bridge));
    Ok(all)
}

/// The bridges that have a record or netpipe's mark.
fn bridges(ctx: &Context) -> Result<BTreeSet<IfName>> {
    let recorded = ctx
        .registry()?
        .singles::<BridgeRecord>(&keys::bridges(&ctx.host))?;
    let recorded = recorded
        .into_iter()
        .flatten()
        .filter(BridgeRecord::owns_bridge);
    let mut all = BTreeSet::from_iter(recorded.map(|record| record.name));
    let mut marked = links::list(&mut ctx.host_netlink()?)?;
    marked.retain(|link| link.is_bridge() && link.alias.as_deref() == Some(OWN_BRIDGE));
    all.extend(marked.iter().filter_map(|link| link.name.parse().ok()));
    if ctx.has_switch() {
        let mut own = ovs_bridge::list(ctx)?;
        own.retain(|found| ovs_owner::is_ours(&found.bridge));
        all.extend(
            own.iter()
                .filter_map(|found| found.bridge.name.parse().ok()),
        );
    }
    Ok(all)
}

pub(super) fn remove_all(ctx: &Context) -> Result<()> {
    for object in all(ctx)? {
        ctx.interrupt.check()?;
        match object {
            Object::Attachment(record) => disconnect(ctx, &record).map(|()| true),
            Object::Route(subnet) => direct_route::del(ctx, subnet),
            Object::Tunnel(name) => tunnel::del(ctx, &name),
            Object::Network(name) => {
                // Reservations would keep the network.
                let addresses = Op::delete_prefix(keys::addresses(&name));
                ctx.records.kv()?.txn(&Txn::all([addresses]))?;
                network::del(ctx, &name)
            }
            Object::Port { bridge, nic } => port::del(ctx, &bridge, &nic),
            Object::Bridge(name) => bridge::del(ctx, &name, ovs_bridge::has(ctx, &name)?),
        }?;
    }
    Ok(())
}

/// Removes an attachment, also one that an engine manages.
fn disconnect(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let target = &record.owner.target;
    let which = Which::Named(record.owner.ifname.clone());
    let Some(network) = &record.engine_network else {
        return detach::detach(ctx, target, &which).map(drop);
    };
    // Podman cannot stop a container whose network has lost its plugin, and it has no daemon to ask.
    if let EngineNetworkName::Podman(name) = &network.name {
        let mut podman = Command::new("podman");
        podman.args(["network", "disconnect", "--force", "--"]);
        podman.arg(name).arg(&network.container);
        let ended = podman.stdin(Stdio::null()).output();
        if !ended.is_ok_and(|ended| ended.status.success()) {
            let name = shown(name);
            ctx.warn(format!(
                "Podman has not disconnected `{target}` from `{name}`: remove that container"
            ));
        }
    }
    let call = DriverCall {
        target: target.clone(),
        sandbox: record.sandbox.clone(),
        network: network.clone(),
        binds_ports: false,
    };
    if ctx.registry()?.attachment(&record.owner)?.is_some() {
        detach::detach(&ctx.for_origin(Origin::Driver(call)), target, &which)?;
    }
    Ok(())
}

/// Removes everything that has netpipe's mark and no record.
pub(super) fn collect(ctx: &Context) -> Result<()> {
    let pruned = netpipe_reconcile::gc(ctx, true, |_, _| Ok(()), |_, _| {})?;
    // A record that cannot be read must not prevent the removal for good.
    pruned
        .errors
        .iter()
        .for_each(|error| ctx.warn(error.to_string()));
    Ok(())
}
