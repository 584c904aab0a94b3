//! Chooses a tunnel's MTU, so that full-sized frames reach every peer.

use ipnetwork::IpNetwork;

use super::port_mtu;
use crate::bridge::host_bridge::is_ours;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_registry::tunnel::{TunnelRecord, is_tunnels};
use netpipe_resolve::ovs::TUNNEL_TAG;
use netpipe_resolve::underlay::{self, Underlay};
use netpipe_spec::{LEAST_MTU_OF_IPV6, Mtu, TunnelKind, shown};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb;

/// The minimum MTU of a link (`ETH_MIN_MTU` in linux/if_ether.h; RFC 791).
const LEAST_MTU: u32 = 68;

pub(super) fn narrowest_path(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Option<Underlay> {
    let paths = record
        .remotes()
        .filter_map(|host| underlay::path_to(netlink, record, host).ok());
    paths.min_by_key(|path| path.mtu)
}

/// The largest packet that passes in one piece. Any tunnel of Open vSwitch may carry tags.
pub(super) fn room(record: &TunnelRecord, below: &Underlay) -> u32 {
    let has_tags = record.ovs || !record.vlans.added.tagged.is_empty();
    let tag = if has_tags { TUNNEL_TAG } else { 0 };
    record
        .encap
        .mtu_over(below.mtu)
        .saturating_sub(tag)
        .min(65535)
}

/// The kernel never fragments Ethernet frames in GRE over IPv6 (`ip6_tnl_xmit` in net/ipv6/ip6_tunnel.c).
fn drops_large_frames(record: &TunnelRecord) -> bool {
    record.encap.as_kept().kind == TunnelKind::Ip6gretap
}

/// Sets the MTU of a new tunnel, and returns warnings. `first` is the path to its first end.
pub(super) fn choose(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &mut TunnelRecord,
    asked: Option<Mtu>,
    first: Underlay,
) -> Result<Vec<String>> {
    let below = narrowest_path(netlink, record)
        .filter(|path| path.mtu < first.mtu)
        .unwrap_or(first);
    let room = room(record, &below);
    let mtu = asked.map_or(room, |mtu| mtu.0);
    record.mtu = mtu;
    let mut warnings = Vec::new();
    if mtu > room && drops_large_frames(record) {
        (record.mtu, record.asked_mtu) = (room, Some(mtu));
        warnings.push(format!(
            "the MTU is {room} instead of {mtu}, because GRE over IPv6 drops larger packets"
        ));
    }
    refuse_too_small(record, &below)?;
    if record.mtu > room {
        if record.encap.kind == TunnelKind::Vxlan && record.dev.is_some() {
            // `vxlan_config_apply` in drivers/net/vxlan/vxlan_core.c would lower it silently.
            return Err(Error::usage(format!(
                "the MTU of a VXLAN tunnel with --dev can be {room} at most"
            ))
            .hint("leave --mtu out, or --dev"));
        }
        record.fragments = record.encap.kind.is_gre() && !record.encap.is_over_ipv6();
        warnings.push(fragmented(record, &below));
    }
    warnings.extend(wider_ports(ctx, netlink, record, &below)?);
    Ok(warnings)
}

/// Makes room for a new VLAN tag, and returns a warning. For a path that is too narrow anyway, the
/// tunnel sends fragments if it can, because the other hosts keep their MTU.
pub(super) fn adjust(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    before: &TunnelRecord,
    record: &mut TunnelRecord,
) -> Result<Option<String>> {
    let below = narrowest_path(netlink, record).filter(|_| record.encap.kind.has_frames());
    let Some(below) = below.filter(|below| record.mtu > room(record, below)) else {
        return Ok(None);
    };
    if before.mtu > room(before, &below) && !record.ovs && !drops_large_frames(record) {
        record.fragments = record.encap.kind.is_gre();
        return Ok((record != before).then(|| fragmented(record, &below)));
    }
    record.asked_mtu.get_or_insert(before.mtu);
    record.mtu = room(record, &below);
    refuse_too_small(record, &below)?;
    wider_ports(ctx, netlink, record, &below)
}

fn fragmented(record: &TunnelRecord, below: &Underlay) -> String {
    let (mtu, room) = (record.mtu, room(record, below));
    format!(
        "packets of {mtu} bytes will be fragmented on `{}`, whose MTU of {} leaves {room} for the tunnel",
        below.link, below.mtu
    )
}

fn refuse_too_small(record: &TunnelRecord, below: &Underlay) -> Result<()> {
    let ipv6 = record
        .addresses
        .iter()
        .chain(&record.routes)
        .any(IpNetwork::is_ipv6);
    let least = if ipv6 { LEAST_MTU_OF_IPV6 } else { LEAST_MTU };
    if record.mtu >= least {
        return Ok(());
    }
    Err(Error::failed(format!(
        "`{}` has an MTU of {}, which leaves the tunnel {}",
        below.link, below.mtu, record.mtu
    ))
    .hint(format!("the tunnel needs at least {least}")))
}

/// Warns if the bridge or its foreign ports have a larger MTU than the tunnel. netpipe's own ports
/// are adjusted.
fn wider_ports(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    below: &Underlay,
) -> Result<Option<String>> {
    let (Some(name), mtu) = (&record.bridge, record.mtu) else {
        return Ok(None);
    };
    let all = links::list(netlink)?;
    let Some(bridge) = all.iter().find(|link| link.name == name.as_str()) else {
        return Ok(None);
    };
    let mut switches = if record.ovs {
        ovsdb::bridges(&mut super::context_of(ctx, record).switch()?)?
    } else {
        Vec::new()
    };
    switches.retain(|one| one.name == bridge.name);
    let is_port = |link: &&Link| match switches.first() {
        Some(switch) => link.name != below.link && switch.others().any(|it| it.name == link.name),
        None => link.master == Some(bridge.index),
    };
    let own = port_mtu::ends(ctx, name)?;
    let is_own = |port: &str| own.iter().any(|end| end.as_str() == port);
    let wider = all.iter().filter(is_port).filter(|port| {
        port.mtu > mtu && !is_own(&port.name) && !port.alias.as_deref().is_some_and(is_tunnels)
    });
    let wider: Vec<_> = wider
        .map(|port| format!("`{}`", shown(&port.name)))
        .collect();
    let advice = format!("the tunnel drops their longer packets: give them the MTU {mtu}");
    Ok(match (wider.is_empty(), bridge.mtu > mtu) {
        (false, _) => Some(format!(
            "these ports of `{name}` have a larger MTU than the tunnel's {mtu}: {}; {advice}",
            wider.join(", ")
        )),
        (true, true) if !record.ovs && !is_ours(bridge) => Some(format!(
            "bridge `{name}` is not netpipe's and may keep its MTU of {}, larger than the \
             tunnel's {mtu}: attach with --mtu {mtu}",
            bridge.mtu
        )),
        _ => None,
    })
}
