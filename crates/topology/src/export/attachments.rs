//! Writes an attachment's record as an entry of an exported file, without the settings that netpipe
//! would choose again by itself.

use std::collections::HashMap;

use super::DEFAULT_MTU;
use netpipe_attach::attach::managed_network;
use netpipe_attach::link::names;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_registry::record::{AttachmentRecord, is_auto_bridge_mark};
use netpipe_spec::topology::{MappingBuilder, add_link_config_to_yaml};
use netpipe_spec::{
    AttachLinkOptions, AttachRequest, HOST_KEYWORD, HOST_NETNS_PATH, LinkKind, LinkMode, LinkSpec,
    Mac, MacArg, Mtu, NetworkName, NetworkSpec, NicSubinterfaceMode, Target, TrafficShape,
    name_starts_with_ovs,
};
use netpipe_tenants::ipam::network;

/// Returns the MTU that a new attachment would inherit from each host link, by link name.
pub(super) fn read_inheritable_mtus(ctx: &Context) -> Result<HashMap<String, u32>> {
    let links = links::list(&mut ctx.open_host_netlink()?)?;

    let mut mtus = HashMap::new();
    for link in links {
        // Treat an automatically created bridge as having the default MTU, because its actual MTU
        // came from its first attachment. An attachment with any other MTU is then exported with an
        // explicit `mtu`.
        let is_auto_bridge = link.alias.as_deref().is_some_and(is_auto_bridge_mark);
        let mtu = if is_auto_bridge { DEFAULT_MTU } else { link.mtu };
        mtus.insert(link.name, mtu);
    }
    Ok(mtus)
}

/// Returns a target's key in the file, spelled so that this host cannot be confused with a
/// container named `host`.
pub(super) fn target_to_yaml_key(ctx: &Context, target: &Target) -> Result<String> {
    Ok(match target {
        Target::Host if ctx.has_container_named_host()? => HOST_NETNS_PATH.to_owned(),
        Target::Container(name) if name == HOST_KEYWORD => format!("docker:{name}"),
        other => other.to_string(),
    })
}

pub(super) fn attachment_to_yaml(
    ctx: &Context,
    record: &AttachmentRecord,
    networks: &[(NetworkName, NetworkSpec)],
    mtus: &HashMap<String, u32>,
) -> Result<MappingBuilder> {
    let network = networks.iter().find(|(name, _)| record.network.as_ref() == Some(name));
    let specs = networks.iter().map(|(_, spec)| spec);
    let without_defaults = managed_network::copy_without_network_defaults(
        ctx,
        record,
        network.map(|(_, spec)| spec),
        specs,
    );
    // `gateway_network` is set if the attachment is on the link that has its network's gateway.
    // Such a link is written as `net:<NAME>`.
    let gateway_network =
        network.filter(|(_, spec)| managed_network::is_on_gateway_link(record, spec));

    let mut config = without_defaults.to_link_config();
    let default_network = default_network_of_link(record, &config, networks);

    // Omit the `network` key where the link implies it: with `net:<NAME>`, or if it is the link's
    // default network.
    if gateway_network.is_some() || config.network == default_network {
        config.network = None;
    }

    // `net:<NAME>` implies the VLAN too. The VLAN stays with `vlan-filtering`, which is invalid
    // without one.
    if gateway_network.is_some() && !config.vlan_filtering {
        config.vlan = None;
        config.trunk = None;
        config.svlan = None;
    }
    clear_default_link_options(&mut config, record, mtus)?;
    if network.is_some_and(|(_, spec)| spec.mtu.is_some()) {
        config.mtu = (!record.follows_network_mtu()).then_some(Mtu(record.mtu));
    }

    let mut out = MappingBuilder::new();
    let link =
        gateway_network.map_or_else(|| format_link_arg(record), |(name, _)| format!("net:{name}"));
    out.add_value("link", link);
    out.add_values("address", format_address_args(record));

    out.add_section("shape", shape_to_yaml(record.shape));
    let peer = record.peer.as_ref();
    out.add_section("peer-shape", shape_to_yaml(peer.and_then(|peer| peer.shape)));
    add_link_config_to_yaml(&mut out, &config);
    Ok(out)
}

/// Returns the network that `attach` would choose by default for the attachment's link and options.
fn default_network_of_link(
    record: &AttachmentRecord,
    config: &AttachLinkOptions,
    networks: &[(NetworkName, NetworkSpec)],
) -> Option<NetworkName> {
    let link = LinkSpec { kind: None, name: record.link.clone() };
    let mut request = AttachRequest::new(record.owner.target.clone(), link, Vec::new());
    request.config = config.clone();
    network::choose_network_name_by_link_and_vlan(networks, &request, &record.link).ok()
}

fn format_address_args(record: &AttachmentRecord) -> Vec<String> {
    let addresses = record.addresses.iter().map(ToString::to_string);
    let leases = record.leasing.requested_kinds.iter().map(ToString::to_string);
    let mut args: Vec<String> = addresses.chain(leases).collect();
    if args.is_empty() {
        args.push("none".into());
    }
    args
}

fn format_link_arg(record: &AttachmentRecord) -> String {
    let name = &record.link;
    // A veth pair between two targets has no link on the host, and is written with its other target
    // instead.
    if let Some(peer) = &record.peer {
        return format!("{}:{}", LinkKind::Veth, peer.target);
    }

    let name_implies_kind = match record.kind {
        LinkKind::Bridge => name.as_str().starts_with("br"),
        LinkKind::Ovs => name_starts_with_ovs(name),
        LinkKind::Dummy => name.as_str() == LinkKind::Dummy.as_str(),
        _ => false,
    };
    if name_implies_kind { name.to_string() } else { format!("{}:{name}", record.kind) }
}

/// Clears the names, MACs, mode and MTU that netpipe would choose again by itself.
fn clear_default_link_options(
    config: &mut AttachLinkOptions,
    record: &AttachmentRecord,
    mtus: &HashMap<String, u32>,
) -> Result<()> {
    let host_ifname = names::derive_host_ifname(&record.owner, record.netns_cookie)?;
    config.host_ifname.take_if(|name| *name == host_ifname);
    if record.is_host_target() {
        config.ifname = None;
    }
    let default_mode = NicSubinterfaceMode::default_for_link_kind(record.kind).map(LinkMode::Nic);
    config.mode.take_if(|mode| Some(*mode) == default_mode);

    config.mac.take_if(|MacArg(mac)| is_default_mac(record, *mac));
    if let Some(peer) = &record.peer {
        let derived = names::derive_container_side_mac(&peer.attachment_id(&record.owner.host));
        config.peer_mac.take_if(|MacArg(mac)| *mac == derived);
    }

    let default_mtu = default_attachment_mtu(record, mtus);
    let is_fitted_to_tunnel = record.own_mtu == Some(false) && record.least_port_mtu.is_some();
    config.mtu.take_if(|Mtu(mtu)| *mtu == default_mtu || is_fitted_to_tunnel);
    Ok(())
}

/// Returns whether the attachment's interface would get `mac` even without `--mac`.
fn is_default_mac(record: &AttachmentRecord, mac: Mac) -> bool {
    match record.kind {
        // The MAC of an InfiniBand interface cannot be set.
        LinkKind::Ipoib => true,
        // A NIC that was moved into the container keeps the MAC that it had on the host.
        LinkKind::Phys => {
            record.original_nic_state.as_ref().is_none_or(|original| original.mac == mac)
        }
        _ => record.shares_parent_mac() || mac == names::derive_container_side_mac(&record.owner),
    }
}

/// Returns the MTU that the attachment would get without `--mtu`.
fn default_attachment_mtu(record: &AttachmentRecord, mtus: &HashMap<String, u32>) -> u32 {
    // A NIC that was moved into the container keeps the MTU that it had on the host.
    if let Some(original) = &record.original_nic_state {
        return original.mtu;
    }
    if record.kind == LinkKind::Routed {
        return DEFAULT_MTU;
    }
    mtus.get(record.parent_link().as_str()).copied().unwrap_or(DEFAULT_MTU)
}

fn shape_to_yaml(shape: Option<TrafficShape>) -> MappingBuilder {
    let mut out = MappingBuilder::new();
    for (name, value) in shape.unwrap_or_default().option_values() {
        out.add_optional(name, value);
    }
    out
}
