//! Checks the peers and VLANs of a tunnel. Refuses what the kernel accepts but cannot work, and
//! warns of known pitfalls.
//!
//! The checks concentrate on what the command adds, so that an older peer that is unreachable today
//! fails nothing. `record` is the tunnel as it will be, and `before` as it is, or `None` for a new
//! one.

use std::net::IpAddr;

use super::{key_conflict, ovs_tunnel};
use crate::bridge::{linux_bridge, vlan_filtering};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_lookup::underlay;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{BridgeOrPortFlag, IfName, check_tunnel_endpoint};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// Returns warnings about the peers and VLANs that `record` has and `before` lacks.
pub(super) fn check_peers_and_vlans(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    before: Option<&TunnelRecord>,
    record: &TunnelRecord,
) -> Result<Vec<String>> {
    record.encap.kind.check_peer_count(record.peers.len(), record.ovs)?;

    let mut warnings = Vec::new();
    // `peers` has the remote hosts besides the first one, which is `encap.remote`.
    let had_no_remote = before.is_some_and(|old_record| old_record.encap.remote.is_none());
    let added_remote = record.encap.remote.filter(|_| had_no_remote);
    for &peer in added_remote.iter().chain(&record.peers) {
        if is_new_peer(before, peer) {
            check_peer_address(record, peer)?;
            warnings.extend(check_route_to_peer(netlink, record, peer)?);
        }
    }

    reject_used_keys_of_new_links(ctx, netlink, before, record)?;

    if let Some(bridge) = &record.bridge
        && adds_peers_or_changes_vlans(before, record)
    {
        warnings.extend(check_bridge_supports_tunnel(ctx, netlink, record, bridge)?);
    }

    // The user has already been warned if the tunnel had this problem before the change.
    let has_warned_before = before.and_then(shared_mac_learning_warning).is_some();
    if !has_warned_before {
        warnings.extend(shared_mac_learning_warning(record));
    }
    Ok(warnings)
}

fn is_new_peer(before: Option<&TunnelRecord>, peer: IpAddr) -> bool {
    before.is_none_or(|old_record| !old_record.has_remote(peer))
}

fn adds_peers_or_changes_vlans(before: Option<&TunnelRecord>, record: &TunnelRecord) -> bool {
    let Some(old_record) = before else {
        return true;
    };
    old_record.vlans != record.vlans
        || record.peers.iter().any(|peer| !old_record.has_remote(*peer))
}

fn reject_used_keys_of_new_links(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    before: Option<&TunnelRecord>,
    record: &TunnelRecord,
) -> Result<()> {
    // An Open vSwitch tunnel has no kernel links of its own.
    if record.ovs {
        return Ok(());
    }

    let new_encaps = record.per_link_encaps().filter(|encap| {
        before.is_none() || encap.remote.is_some_and(|peer| is_new_peer(before, peer))
    });
    key_conflict::reject_keys_in_use(ctx, netlink, record, &Vec::from_iter(new_encaps))
}

/// Returns a warning if a kernel VXLAN tunnel has MAC learning on, and carries several VLANs to
/// several hosts. The kernel learns one host per MAC and VNI, regardless of the frame's VLAN tag
/// (`vxlan_snoop` in drivers/net/vxlan/vxlan_core.c).
pub(super) fn shared_mac_learning_warning(record: &TunnelRecord) -> Option<String> {
    let remote = record.encap.remote;
    // A multicast group stands for any number of hosts.
    let has_several_hosts = remote.iter().chain(&record.peers).count() > 1
        || remote.is_some_and(|ip| ip.is_multicast());
    let has_several_vlans =
        record.port_vlans().is_some_and(|vlans| vlans.all_vlans().ids().count() > 1);

    (record.encap.learning && !record.ovs && has_several_hosts && has_several_vlans).then(|| {
        format!(
            "tunnel `{}` learns one host for each MAC, whatever its VLAN; if two VLANs may have \
             the same MAC, as with VRRP, give the tunnel --no-learning, or use gretap",
            record.name
        )
    })
}

fn check_peer_address(record: &TunnelRecord, peer: IpAddr) -> Result<()> {
    check_tunnel_endpoint("the peer", peer, "specify another host's address")?;
    let local_differs = record.encap.local.is_some_and(|ip| ip.is_ipv6() != peer.is_ipv6());
    if local_differs || peer.is_ipv6() != record.encap.is_over_ipv6() {
        return Err(Error::usage("the tunnel's other endpoints have a different address family")
            .with_hint("specify an address of that family"));
    }
    Ok(())
}

/// Fails if the tunnel cannot reach `peer`. For a kernel tunnel whose local address netpipe chose,
/// returns a warning if the route to `peer` has another source address.
fn check_route_to_peer(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    peer: IpAddr,
) -> Result<Option<String>> {
    let path = match underlay::resolve_for_tunnel_peer(netlink, record, peer) {
        Ok(path) => path,
        // An invalid request fails in any case, and so does a mesh's peer without a route.
        Err(error)
            if error.kind() == ErrorKind::Usage || record.has_bridge_port_per_remote_host() =>
        {
            return Err(error);
        }
        // A VXLAN peer is accepted without a route, because the route may be added later.
        Err(_) => return Ok(None),
    };
    // The warning below concerns a kernel tunnel without `--local`, for which netpipe chose the
    // address.
    if record.chosen_local.is_none() || record.ovs {
        return Ok(None);
    }

    // A kernel tunnel has one local address for all peers, chosen for the first. A peer in another
    // subnet would naturally expect the host's address in that subnet.
    if let Some(route_source) = path.local
        && let Some(local) = record.encap.to_kernel_form().local
        && route_source != local
    {
        return Ok(Some(format!(
            "the tunnel sends from {local} to all hosts, so {peer} must specify that address, not \
             {route_source}"
        )));
    }
    Ok(None)
}

/// Fails if an Open vSwitch port cannot express the tunnel's VLANs.
fn check_ovs_vlans(record: &TunnelRecord) -> Result<()> {
    if !record.vlans.is_empty() && record.vlans.as_trunk().is_none() {
        return Err(Error::conflict(
            "an Open vSwitch trunk requires a tagged VLAN, and only its PVID can be untagged",
        )
        .with_hint("repeat `netpipe tunnel add` with --exact, and --vlan or another --trunk"));
    }
    Ok(())
}

fn ovs_bridge_runs_stp(ctx: &Context, record: &TunnelRecord, bridge_name: &IfName) -> Result<bool> {
    let tunnel_ctx = super::context_with_tunnel_ovs_db(ctx, record);
    let bridge = ovs_tunnel::resolve_ovs_bridge_by_name(&tunnel_ctx, bridge_name)?;
    Ok(bridge.row.is_some_and(|bridge_row| bridge_row.stp))
}

fn check_can_filter_vlans(
    netlink: &mut NetlinkSocket,
    bridge_name: &IfName,
    bridge: &Link,
    ports: &[Link],
) -> Result<()> {
    vlan_filtering::require_enabled_if_foreign(netlink, bridge)?;
    if !bridge.vlan_filtering {
        crate::bridge::host_paths::check_vlan_filtering(netlink, bridge_name, &[])?;
    }
    // Plan enabling VLAN filtering only as a check: planning fails if a port would be cut off.
    let protocol = None;
    vlan_filtering::plan_enable(netlink, bridge_name, Some(bridge), ports, protocol)?;
    Ok(())
}

/// Fails if an attachment is an isolated port of the bridge. Such a port could not reach the hosts
/// behind a tunnel that has one port per peer (a mesh).
fn reject_isolated_attachments(ctx: &Context, bridge_name: &IfName) -> Result<()> {
    let isolated = ctx.registry()?.find_attachments_on_link(bridge_name, |attachment| {
        attachment.bridge_flags.contains(&BridgeOrPortFlag::Isolated)
    })?;
    let Some(attachment) = isolated.first() else {
        return Ok(());
    };

    Err(Error::conflict(format!(
        "`{}` has an isolated port in `{bridge_name}`, which would reach no host of a mesh",
        attachment.owner.target
    ))
    .with_hint("turn portIsolation off, or use vxlan"))
}

/// Fails if the bridge cannot support the tunnel's VLANs or per-peer ports. Returns a warning if
/// STP may block the tunnel.
fn check_bridge_supports_tunnel(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    bridge_name: &IfName,
) -> Result<Option<String>> {
    // A bridge that does not exist yet will be created without STP.
    let has_stp = if record.ovs {
        check_ovs_vlans(record)?;
        ovs_bridge_runs_stp(ctx, record, bridge_name)?
    } else if let Some(bridge) = linux_bridge::find(ctx, bridge_name)? {
        if record.port_vlans().is_some() {
            check_can_filter_vlans(netlink, bridge_name, &bridge.link, &bridge.ports)?;
        }
        bridge.link.stp
    } else {
        false
    };

    let registry = ctx.registry()?;
    if record.has_bridge_port_per_remote_host() {
        if has_stp {
            return Err(Error::conflict(format!(
                "`{bridge_name}` runs the spanning tree protocol (STP), which would separate two hosts \
                         of a mesh"
            ))
            .with_hint("a mesh has no loop: use a bridge without --stp"));
        }
        reject_isolated_attachments(ctx, bridge_name)?;
    }

    if !has_stp {
        return Ok(None);
    }
    let tunnels = registry.cached_tunnel_records()?;
    let conflicting_tunnel = tunnels.iter().find(|other| {
        other.name != record.name
            && other.bridge == record.bridge
            && other.port_vlans() != record.port_vlans()
    });
    Ok(conflicting_tunnel.map(|other| {
        format!(
            "the spanning tree (STP) of `{bridge_name}` ignores VLANs: if `{}` and `{}` lead to the \
             same hosts, it blocks one of them, and cuts its VLANs off; use one tunnel with \
             --trunk instead",
            other.name, record.name
        )
    }))
}
