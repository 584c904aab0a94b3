//! Finds out what a tunnel's paths carry, and gives the tunnel the MTU that `netpipe_plan::mtu`
//! chooses. With several remote hosts, the narrowest path counts. A lowered MTU keeps its original in
//! the record's `asked_mtu`.

use ipnetwork::IpNetwork;

use crate::bridge::mtu::{BridgeMtuSnapshot, check_mtu_allows_ipv6};
use crate::bridge::{addresses, mtu_limits, mtu_refit};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_lookup::peer_paths::compare_recorded_paths_with_routes;
use netpipe_lookup::underlay::{self, UnderlayInterface};
use netpipe_plan::mtu::tunnel::{
    choose_tunnel_mtu, is_unfragmentable_ip6gretap, max_unfragmented_mtu,
    tunnel_record_to_mtu_limit,
};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IPV6_MIN_MTU, Mtu, TunnelKind, escape_and_truncate};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb;

/// The minimum MTU of a link (`ETH_MIN_MTU` in linux/if_ether.h; RFC 791).
const ETH_MIN_MTU: u32 = 68;

/// Returns the underlay interface with the lowest MTU among those that lead to the tunnel's peers.
/// Skips unreachable peers, and returns `None` if none is reachable.
pub(super) fn find_lowest_mtu_path(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Option<UnderlayInterface> {
    let paths = record
        .remotes()
        .filter_map(|host| underlay::resolve_for_tunnel_peer(netlink, record, host).ok());
    paths.min_by_key(|path| path.mtu)
}

/// Sets the MTU in the record of a new tunnel, and returns warnings. `first_path` is the underlay
/// interface towards the first remote.
pub(super) fn choose_for_new_tunnel(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &mut TunnelRecord,
    requested_mtu: Option<Mtu>,
    first_path: UnderlayInterface,
) -> Result<Vec<String>> {
    let underlay_interface = find_lowest_mtu_path(netlink, record)
        .filter(|path| path.mtu < first_path.mtu)
        .unwrap_or(first_path);
    let max_mtu = max_unfragmented_mtu(record, underlay_interface.mtu);
    let requested_mtu = requested_mtu.map(|mtu| mtu.0);
    let bridge = mtu_refit::read_bridge_of_tunnel(ctx, record)?;
    let limits = bridge.as_ref().map_or_default(BridgeMtuSnapshot::to_limits);
    if let Some(name) = &record.bridge {
        mtu_limits::reject_port_raising_foreign_bridge_mtu(&limits, name, requested_mtu)?;
    }
    record.own_mtu = Some(requested_mtu.is_some());
    record.mtu = choose_tunnel_mtu(&limits, record, underlay_interface.mtu, requested_mtu);

    let mut warnings = Vec::new();
    if let Some(mtu) = requested_mtu.filter(|mtu| *mtu > record.mtu) {
        record.asked_mtu = Some(mtu);
        warnings.push(format!(
            "the MTU is {max_mtu} instead of {mtu}, because GRE over IPv6 drops larger packets"
        ));
    }
    require_minimum_mtu(record, &underlay_interface)?;

    // The requested MTU may still exceed what the underlay carries. Except for VXLAN with `--dev`,
    // keep it, and warn that packets will be fragmented.
    if record.mtu > max_mtu {
        if record.encap.kind == TunnelKind::Vxlan && record.dev.is_some() {
            // Reject the MTU, because `vxlan_config_apply` in drivers/net/vxlan/vxlan_core.c would
            // lower it silently.
            return Err(Error::usage(format!(
                "the MTU of a VXLAN tunnel with --dev can be {max_mtu} at most"
            ))
            .with_hint("omit --mtu or --dev"));
        }
        record.fragments = record.encap.kind.is_gre() && !record.encap.is_over_ipv6();
        warnings.push(fragmentation_warning(record, &underlay_interface));
    }

    if let Some((name, bridge)) = record.bridge.clone().zip(bridge) {
        mtu_refit::fit_tunnel_record_mtu_to_bridge(ctx, &bridge, record)?;
        reject_tunnel_lowering_fixed_bridge_mtu(ctx, &bridge, record)?;
        if record.port_mtu() < IPV6_MIN_MTU {
            check_mtu_allows_ipv6(
                &name,
                &addresses::list_bridge_ips_in_kernel(ctx, &name)?,
                record.port_mtu(),
            )?;
        }
    }

    warnings.extend(larger_port_mtu_warning(ctx, netlink, record, &underlay_interface)?);
    Ok(warnings)
}

/// Fails if the tunnel's link cannot be as wide as a bridge that must keep its MTU.
fn reject_tunnel_lowering_fixed_bridge_mtu(
    ctx: &Context,
    bridge: &BridgeMtuSnapshot,
    record: &TunnelRecord,
) -> Result<()> {
    if !tunnel_record_to_mtu_limit(record).is_rigid {
        return Ok(());
    }
    bridge
        .reject_port_lowering_protected_bridge_mtu(ctx, "a VXLAN tunnel with --dev", record.mtu)
        .map_err(|error| {
            // Lowering the bridge that carries the tunnel would only lower the tunnel further.
            if record.dev == record.bridge {
                error.replace_hints(mtu_refit::RIGID_TUNNEL_ADVICE)
            } else {
                error.with_hint(format!("or {}", mtu_refit::RIGID_TUNNEL_ADVICE))
            }
        })
}

/// Returns the record with a link MTU that suits its bridge now. Fails if plugging the link in would
/// lower a bridge that must keep its MTU.
pub(super) fn build_record_with_mtu_fitted_to_bridge(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<TunnelRecord> {
    let mut fitted = record.clone();
    if let Some(bridge) = mtu_refit::read_bridge_of_tunnel(ctx, record)? {
        mtu_refit::fit_tunnel_record_mtu_to_bridge(ctx, &bridge, &mut fitted)?;
        if !bridge.ports.iter().any(|port| record.has_link(&port.name)) {
            reject_tunnel_lowering_fixed_bridge_mtu(ctx, &bridge, &fitted)?;
        }
    }
    Ok(fitted)
}

/// Returns the record with an MTU that fits today's paths, if nobody has requested one and all links
/// are to be created anew. Keeps the MTU while a path is missing or leaves through another interface.
pub(super) fn recompute_mtu_if_all_links_missing(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<TunnelRecord> {
    // A tunnel that was added to a bridge like a NIC does not know that it needs room for tags.
    let has_unrecorded_tags = record.bridge.is_none() && record.asked_mtu.is_some();
    if record.own_mtu != Some(false) || record.ovs || has_unrecorded_tags {
        return Ok(record.clone());
    }
    let link_states = underlay::read_kernel_state_per_tunnel_link(netlink, record)?;
    if link_states.iter().any(|state| state.tunnel.is_some())
        || record
            .remotes()
            .any(|host| underlay::resolve_for_tunnel_peer(netlink, record, host).is_err())
        || !compare_recorded_paths_with_routes(netlink, record)?.detours.is_empty()
    {
        return Ok(record.clone());
    }
    let Some(path) = find_lowest_mtu_path(netlink, record) else {
        return Ok(record.clone());
    };

    let bridge = mtu_refit::read_bridge_of_tunnel(ctx, record)?;
    let limits = bridge.as_ref().map_or_default(BridgeMtuSnapshot::to_limits);
    let resized = TunnelRecord {
        mtu: choose_tunnel_mtu(&limits, record, path.mtu, None),
        asked_mtu: None,
        ..record.clone()
    };
    let is_usable = resized.mtu != record.mtu && require_minimum_mtu(&resized, &path).is_ok();
    Ok(if is_usable { resized } else { record.clone() })
}

/// Lowers an Ethernet tunnel's MTU if it no longer fits the underlay path, as after adding a VLAN
/// tag. May return a warning.
///
/// Exceptionally, the MTU is kept if it was too large before the change and the tunnel can fragment
/// packets, because the other hosts do not lower their MTU either.
pub(super) fn fit_record_to_path_mtu(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    before: &TunnelRecord,
    record: &mut TunnelRecord,
) -> Result<Option<String>> {
    let Some(underlay_interface) = find_lowest_mtu_path(netlink, record) else {
        return Ok(None);
    };
    let max_mtu = max_unfragmented_mtu(record, underlay_interface.mtu);
    if !record.encap.kind.carries_ethernet() || record.mtu <= max_mtu {
        return Ok(None);
    }

    let was_already_too_large = before.mtu > max_unfragmented_mtu(before, underlay_interface.mtu);
    let can_fragment = !record.ovs && !is_unfragmentable_ip6gretap(record);
    if was_already_too_large && can_fragment {
        record.fragments = record.encap.kind.is_gre();
        return Ok((record != before).then(|| fragmentation_warning(record, &underlay_interface)));
    }

    record.asked_mtu.get_or_insert(before.mtu);
    record.mtu = max_mtu;
    require_minimum_mtu(record, &underlay_interface)?;
    *record = build_record_with_mtu_fitted_to_bridge(ctx, record)?;
    larger_port_mtu_warning(ctx, netlink, record, &underlay_interface)
}

fn fragmentation_warning(record: &TunnelRecord, underlay_interface: &UnderlayInterface) -> String {
    let mtu = record.mtu;
    let max_mtu = max_unfragmented_mtu(record, underlay_interface.mtu);
    format!(
        "packets of {mtu} bytes will be fragmented on `{}`, whose MTU of {} leaves {max_mtu} \
         for the tunnel",
        underlay_interface.link, underlay_interface.mtu
    )
}

/// Fails if the tunnel's MTU is below the minimum for a link, or below that of IPv6 if the tunnel
/// has IPv6 addresses or routes.
fn require_minimum_mtu(
    record: &TunnelRecord,
    underlay_interface: &UnderlayInterface,
) -> Result<()> {
    let carries_ipv6 = record.addresses.iter().chain(&record.routes).any(IpNetwork::is_ipv6);
    let min_mtu = if carries_ipv6 { IPV6_MIN_MTU } else { ETH_MIN_MTU };
    if record.mtu >= min_mtu {
        return Ok(());
    }

    Err(Error::failed(format!(
        "`{}` has an MTU of {}, which leaves the tunnel {}",
        underlay_interface.link, underlay_interface.mtu, record.mtu
    ))
    .with_hint(format!("the tunnel needs at least {min_mtu}")))
}

/// Returns a warning if the tunnel silently drops the large packets of a port that is not netpipe's.
fn larger_port_mtu_warning(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    underlay_interface: &UnderlayInterface,
) -> Result<Option<String>> {
    let Some(name) = &record.bridge else {
        return Ok(None);
    };
    // Lowering the card that carries the tunnel would only lower the tunnel further.
    let takes_large_frames =
        record.least_port_mtu.is_some() && !is_unfragmentable_ip6gretap(record);
    if takes_large_frames || underlay_interface.link == name.as_str() {
        return Ok(None);
    }
    let mtu = record.mtu;
    let Some(bridge) = links::find(netlink, name)? else {
        return Ok(None);
    };

    let ports = list_bridge_ports(ctx, netlink, record, &bridge, underlay_interface)?;
    let larger_ports: Vec<_> = ports
        .into_iter()
        .filter(|port| port.mtu > mtu && !links::has_owner_mark(port))
        .map(|port| format!("`{}`", escape_and_truncate(&port.name)))
        .collect();

    if !larger_ports.is_empty() {
        let advice = format!("the tunnel drops their larger packets: set their MTU to {mtu}");
        return Ok(Some(format!(
            "these ports of `{name}` have a larger MTU than the tunnel's {mtu}: {}; {advice}",
            larger_ports.join(", ")
        )));
    }
    Ok(None)
}

/// Lists the ports of the tunnel's `bridge`. For an Open vSwitch bridge, omits the underlay interface.
fn list_bridge_ports(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    bridge: &Link,
    underlay_interface: &UnderlayInterface,
) -> Result<Vec<Link>> {
    let ovs_bridges = if record.ovs {
        ovsdb::list_bridges(&mut super::context_with_tunnel_ovs_db(ctx, record).connect_ovsdb()?)?
    } else {
        Vec::new()
    };
    let Some(row) = ovs_bridges.iter().find(|row| row.name == bridge.name) else {
        return mtu_limits::list_ports(netlink, bridge);
    };

    let mut ports = links::list(netlink)?;
    ports.retain(|link| {
        link.name != underlay_interface.link
            && row.ports_except_local().any(|port| port.name == link.name)
    });
    Ok(ports)
}
