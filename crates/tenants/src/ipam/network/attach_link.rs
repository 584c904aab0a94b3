//! Finds the link and the network that an attach request means: `net:lan` becomes the bridge of the
//! network `lan`, and a bridge leads to the network that is registered for it.

use super::{find, list_unregistered};
use crate::lookup;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::bridge::ovs_bridge;
use netpipe_lookup::attach_point;
use netpipe_spec::{
    AddressSpec, AttachRequest, IfName, LinkArg, LinkKind, LinkSpec, NetworkName, NetworkSpec,
    VethPeerSpec, VlanId, join_with_commas,
};

#[derive(Debug)]
pub struct ResolvedAttachLinkArg {
    pub link: LinkSpec,
    pub network: Option<NetworkName>,
    pub vlan: Option<VlanId>,
    pub peer: Option<VethPeerSpec>,
    /// Whether the network gives its containers a default route.
    pub gives_default_route: bool,
}

pub fn resolve_attach_link_arg(ctx: &Context, arg: LinkArg) -> Result<ResolvedAttachLinkArg> {
    let without_network = |link| ResolvedAttachLinkArg {
        link,
        peer: None,
        network: None,
        vlan: None,
        gives_default_route: false,
    };

    match arg {
        LinkArg::Link(mut link) => {
            // For a dummy or a veth, the name does not refer to an existing link of the host.
            if !matches!(link.kind, Some(LinkKind::Dummy | LinkKind::Veth)) {
                link.name = ctx.canonical_link_name(&link.name)?;
            }
            Ok(without_network(link))
        }
        LinkArg::Nic(kind, mac) => {
            let name = attach_point::find_nic_by_mac(&mut ctx.open_host_netlink()?, mac)?;
            Ok(without_network(LinkSpec { kind, name }))
        }
        LinkArg::Veth(target) => {
            let link = LinkSpec {
                kind: Some(LinkKind::Veth),
                // A placeholder: the real name depends on both ends of the veth pair, which are not
                // known yet.
                name: "wire".parse()?,
            };
            Ok(ResolvedAttachLinkArg {
                peer: Some(VethPeerSpec::new(target)),
                ..without_network(link)
            })
        }
        LinkArg::Network(name) => resolve_network_to_link(ctx, name),
    }
}

fn resolve_network_to_link(ctx: &Context, name: NetworkName) -> Result<ResolvedAttachLinkArg> {
    let Some(spec) = find(ctx, &name)? else {
        if list_unregistered(ctx).is_ok_and(|names| names.contains(&name)) {
            let error = Error::not_found(format!("network `{name}` is not registered"));
            return Err(error.with_hint("specify its link instead, which `netpipe list` shows"));
        }
        let error = Error::not_found(format!("no such network: {name}"));
        return Err(error.with_hint("see `netpipe network list`"));
    };

    let (kind, link) = match spec.host_link() {
        Some(card) if spec.parent.is_some() => (LinkKind::Macvlan, ctx.canonical_link_name(card)?),
        Some(bridge) => {
            let bridge = ctx.canonical_link_name(bridge)?;
            if ovs_bridge::name_refers_to_ovs(ctx, &bridge)? {
                (LinkKind::Ovs, bridge)
            } else {
                (LinkKind::Bridge, bridge)
            }
        }
        None if spec.is_routed() => {
            let (uplink, _) = lookup::require_router_attach_point(ctx, Some(&name))?;
            (LinkKind::Routed, uplink)
        }
        None => {
            return Err(Error::usage(format!("network `{name}` has no bridge"))
                .with_hint("specify the link itself, with --network for the addresses")
                .with_hint(
                    "for an isolated network with its own gateway, add the network with \
                     --tenant NAME",
                ));
        }
    };

    Ok(ResolvedAttachLinkArg {
        link: LinkSpec { kind: Some(kind), name: link },
        network: Some(name),
        vlan: spec.vlan,
        peer: None,
        gives_default_route: spec.gives_default_route(),
    })
}

/// Chooses the network for an attach request that names none, such as
/// `netpipe attach web br0 auto`.
///
/// The first of these that applies is chosen:
///
/// - With two VLAN tags, the name `<LINK>.<SVLAN>.<VLAN>`.
/// - A registered network that is named after the link and VLAN.
/// - The one network that is registered for the link and VLAN.
/// - Among several such networks, the one that contains the request's static address. Without a
///   static address, `auto` is an error here.
/// - The name derived from the link, although no such network is registered.
pub fn choose_network_name_by_link_and_vlan(
    networks: &[(NetworkName, NetworkSpec)],
    request: &AttachRequest,
    link: &IfName,
) -> Result<NetworkName> {
    let vlan = request.vlan;
    if let (Some(svlan), Some(vlan)) = (request.svlan, vlan) {
        return format!("{link}.{svlan}.{vlan}").parse();
    }

    let default_name = NetworkName::default_network_name_for_link(link, vlan);
    if networks.iter().any(|(name, _)| *name == default_name) {
        return Ok(default_name);
    }

    let on_link: Vec<_> = networks
        .iter()
        .filter(|(_, spec)| spec.host_link() == Some(link) && spec.vlan == vlan)
        .collect();
    match on_link.as_slice() {
        [] => return Ok(default_name),
        [(only, _)] => return Ok(only.clone()),
        _ => {}
    }

    let static_ip = request.addresses.iter().find_map(|address| match address {
        AddressSpec::Static(address) => Some(address.ip.ip()),
        _ => None,
    });
    if let Some(ip) = static_ip {
        let containing =
            on_link.iter().find(|(_, spec)| spec.subnets.iter().any(|subnet| subnet.contains(ip)));
        return Ok(containing.map_or(default_name, |(name, _)| name.clone()));
    }
    if !request.wants_auto_address() {
        return Ok(default_name);
    }

    let names = join_with_commas(on_link.iter().map(|(name, _)| name));
    Err(Error::usage(format!("several networks are registered for the bridge `{link}`: {names}"))
        .with_hint("specify one with --network, or as the link: `net:NAME`"))
}
