//! Chooses a tunnel's MTU, so that full-sized frames reach every peer.

use ipnetwork::IpNetwork;

use super::port_mtu;
use crate::bridge::linux_bridge::is_created_by_netpipe;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_lookup::ovs::VLAN_TAG_BYTES;
use netpipe_lookup::underlay::{self, UnderlayInterface};
use netpipe_registry::tunnel::{TunnelRecord, is_tunnel_mark};
use netpipe_spec::{IPV6_MIN_MTU, Mtu, TunnelKind, escape_and_truncate};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb;

/// The minimum MTU of a link (`ETH_MIN_MTU` in linux/if_ether.h; RFC 791).
const ETH_MIN_MTU: u32 = 68;

pub(super) fn find_lowest_mtu_path(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Option<UnderlayInterface> {
    let paths = record
        .remotes()
        .filter_map(|host| underlay::resolve_for_tunnel_peer(netlink, record, host).ok());
    paths.min_by_key(|path| path.mtu)
}

/// The largest packet that passes in one piece. Any tunnel of Open vSwitch may carry tags.
pub(super) fn max_unfragmented_mtu(record: &TunnelRecord, below: &UnderlayInterface) -> u32 {
    let has_tags = record.ovs || !record.vlans.added.tagged.is_empty();
    let tag = if has_tags { VLAN_TAG_BYTES } else { 0 };
    record
        .encap
        .mtu_over_underlay(below.mtu)
        .saturating_sub(tag)
        .min(65535)
}

/// The kernel never fragments Ethernet frames in GRE over IPv6 (`ip6_tnl_xmit` in net/ipv6/ip6_tunnel.c).
fn is_unfragmentable_ip6gretap(record: &TunnelRecord) -> bool {
    record.encap.to_kernel_form().kind == TunnelKind::Ip6gretap
}

/// Sets the MTU of a new tunnel, and returns warnings. `first` is the path to its first end.
pub(super) fn choose_for_new_tunnel(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &mut TunnelRecord,
    asked: Option<Mtu>,
    first: UnderlayInterface,
) -> Result<Vec<String>> {
    let below = find_lowest_mtu_path(netlink, record)
        .filter(|path| path.mtu < first.mtu)
        .unwrap_or(first);
    let room = max_unfragmented_mtu(record, &below);
    let mtu = asked.map_or(room, |mtu| mtu.0);
    record.mtu = mtu;
    let mut warnings = Vec::new();
    if mtu > room && is_unfragmentable_ip6gretap(record) {
        (record.mtu, record.asked_mtu) = (room, Some(mtu));
        warnings.push(format!(
            "the MTU is {room} instead of {mtu}, because GRE over IPv6 drops larger packets"
        ));
    }
    require_minimum_mtu(record, &below)?;
    if record.mtu > room {
        if record.encap.kind == TunnelKind::Vxlan && record.dev.is_some() {
            // `vxlan_config_apply` in drivers/net/vxlan/vxlan_core.c would lower it silently.
            return Err(Error::usage(format!(
                "the MTU of a VXLAN tunnel with --dev can be {room} at most"
            ))
            .with_hint("leave --mtu out, or --dev"));
        }
        record.fragments = record.encap.kind.is_gre() && !record.encap.is_over_ipv6();
        warnings.push(fragmentation_warning(record, &below));
    }
    warnings.extend(larger_port_mtu_warning(ctx, netlink, record, &below)?);
    Ok(warnings)
}

/// Makes room for a new VLAN tag, and returns a warning. For a path that is too narrow anyway, the
/// tunnel sends fragments if it can, because the other hosts keep their MTU.
pub(super) fn fit_record_to_path_mtu(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    before: &TunnelRecord,
    record: &mut TunnelRecord,
) -> Result<Option<String>> {
    let below =
        find_lowest_mtu_path(netlink, record).filter(|_| record.encap.kind.carries_ethernet());
    let Some(below) = below.filter(|below| record.mtu > max_unfragmented_mtu(record, below)) else {
        return Ok(None);
    };
    if before.mtu > max_unfragmented_mtu(before, &below)
        && !record.ovs
        && !is_unfragmentable_ip6gretap(record)
    {
        record.fragments = record.encap.kind.is_gre();
        return Ok((record != before).then(|| fragmentation_warning(record, &below)));
    }
    record.asked_mtu.get_or_insert(before.mtu);
    record.mtu = max_unfragmented_mtu(record, &below);
    require_minimum_mtu(record, &below)?;
    larger_port_mtu_warning(ctx, netlink, record, &below)
}

fn fragmentation_warning(record: &TunnelRecord, below: &UnderlayInterface) -> String {
    let mtu = record.mtu;
    let room = max_unfragmented_mtu(record, below);
    format!(
        "packets of {mtu} bytes will be fragmented on `{}`, whose MTU of {} leaves {room} for the tunnel",
        below.link, below.mtu
    )
}

fn require_minimum_mtu(record: &TunnelRecord, below: &UnderlayInterface) -> Result<()> {
    let ipv6 = record
        .addresses
        .iter()
        .chain(&record.routes)
        .any(IpNetwork::is_ipv6);
    let least = if ipv6 { IPV6_MIN_MTU } else { ETH_MIN_MTU };
    if record.mtu >= least {
        return Ok(());
    }
    Err(Error::failed(format!(
        "`{}` has an MTU of {}, which leaves the tunnel {}",
        below.link, below.mtu, record.mtu
    ))
    .with_hint(format!("the tunnel needs at least {least}")))
}

/// Warns if the bridge or its foreign ports have a larger MTU than the tunnel. netpipe's own ports
/// are adjusted.
fn larger_port_mtu_warning(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    below: &UnderlayInterface,
) -> Result<Option<String>> {
    let (Some(name), mtu) = (&record.bridge, record.mtu) else {
        return Ok(None);
    };
    let all = links::list(netlink)?;
    let Some(bridge) = all.iter().find(|link| link.name == name.as_str()) else {
        return Ok(None);
    };
    let mut switches = if record.ovs {
        ovsdb::list_bridges(&mut super::context_with_tunnel_ovs_db(ctx, record).connect_ovsdb()?)?
    } else {
        Vec::new()
    };
    switches.retain(|one| one.name == bridge.name);
    let is_port = |link: &&Link| match switches.first() {
        Some(switch) => {
            link.name != below.link && switch.ports_except_local().any(|it| it.name == link.name)
        }
        None => link.master == Some(bridge.index),
    };
    let own = port_mtu::list_attachment_host_ends(ctx, name)?;
    let is_own = |port: &str| own.iter().any(|end| end.as_str() == port);
    let wider = all.iter().filter(is_port).filter(|port| {
        port.mtu > mtu && !is_own(&port.name) && !port.alias.as_deref().is_some_and(is_tunnel_mark)
    });
    let wider: Vec<_> = wider
        .map(|port| format!("`{}`", escape_and_truncate(&port.name)))
        .collect();
    let advice = format!("the tunnel drops their longer packets: give them the MTU {mtu}");
    Ok(match (wider.is_empty(), bridge.mtu > mtu) {
        (false, _) => Some(format!(
            "these ports of `{name}` have a larger MTU than the tunnel's {mtu}: {}; {advice}",
            wider.join(", ")
        )),
        (true, true) if !record.ovs && !is_created_by_netpipe(bridge) => Some(format!(
            "bridge `{name}` is not netpipe's and may keep its MTU of {}, larger than the \
             tunnel's {mtu}: attach with --mtu {mtu}",
            bridge.mtu
        )),
        _ => None,
    })
}
