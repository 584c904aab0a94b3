//! Validates a tunnel's peers and VLANs, for every command that can add them.
//!
//! A peer is a remote host of the tunnel, and a mesh is a tunnel with one bridge port for each
//! peer.

use std::net::IpAddr;

use super::{key_conflict, ovs_tunnel};
use crate::bridge::{linux_bridge, vlan_filtering};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_lookup::underlay;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{BridgeOrPortFlag, IfName, check_tunnel_endpoint};
use netpipe_sys::netlink::NetlinkSocket;

/// The maximum number of peers of a kernel VXLAN tunnel, besides its remote. Every flooded frame is
/// sent once per peer.
const MAX_VXLAN_PEERS: usize = 1024;

/// The maximum number of additional peers of a mesh tunnel, in which each peer has its own bridge
/// port.
const MAX_MESH_PEERS: usize = 63;

/// Validates the peers and VLANs that `record` has and `before` lacks, and returns warnings.
/// `before` is `None` for a new tunnel.
pub(super) fn check_peers_and_vlans(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    before: Option<&TunnelRecord>,
    record: &TunnelRecord,
) -> Result<Vec<String>> {
    let max_peers = if record.is_mesh() {
        MAX_MESH_PEERS
    } else {
        MAX_VXLAN_PEERS
    };
    if record.peers.len() > max_peers {
        return Err(
            Error::failed(format!("it can have at most {max_peers} peers"))
                .with_hint("use vxlan with a multicast group"),
        );
    }

    // Check the address of each new peer, and the key or VNI of each new kernel link.
    let is_new = |host: &IpAddr| before.is_none_or(|old_record| !old_record.has_remote(*host));
    let mut warnings = Vec::new();
    for peer in record.peers.iter().filter(|peer| is_new(peer)) {
        warnings.extend(check_peer_address_and_route(netlink, record, *peer)?);
    }

    if !record.ovs {
        for link in record.per_link_records() {
            if before.is_none() || link.encap.remote.iter().any(is_new) {
                key_conflict::reject_key_in_use(ctx, netlink, record, &link.encap)?;
            }
        }
    }

    // Check the bridge only if the peers or VLANs change.
    let is_unchanged = before.is_some_and(|old_record| {
        old_record.vlans == record.vlans && !record.peers.iter().any(is_new)
    });
    if let Some(bridge) = &record.bridge
        && !is_unchanged
    {
        warnings.extend(check_bridge_vlan_and_mesh_support(
            ctx, netlink, record, bridge,
        )?);
    }

    if before.and_then(shared_mac_learning_warning).is_none() {
        warnings.extend(shared_mac_learning_warning(record));
    }
    Ok(warnings)
}

/// Returns a warning if a kernel VXLAN tunnel has MAC learning on, and carries several VLANs to
/// several hosts. The kernel learns one host per MAC and VNI, regardless of the frame's VLAN tag
/// (`vxlan_snoop` in drivers/net/vxlan/vxlan_core.c).
pub(super) fn shared_mac_learning_warning(record: &TunnelRecord) -> Option<String> {
    let remote = record.encap.remote;
    let has_several_hosts = remote.iter().chain(&record.peers).count() > 1
        || remote.is_some_and(|ip| ip.is_multicast());
    let has_several_vlans = record
        .port_vlans()
        .is_some_and(|vlans| vlans.all_vlans().ids().count() > 1);

    (record.encap.learning && !record.ovs && has_several_hosts && has_several_vlans).then(|| {
        format!(
            "tunnel `{}` learns one host for each MAC, whatever its VLAN; if two VLANs may have \
             the same MAC, as with VRRP, give the tunnel --no-learning, or use gretap",
            record.name
        )
    })
}

/// Fails if `peer` cannot be a peer of the tunnel. For a kernel tunnel whose local address netpipe
/// chose, returns a warning if the route to `peer` has another source address.
fn check_peer_address_and_route(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    peer: IpAddr,
) -> Result<Option<String>> {
    check_tunnel_endpoint("the peer", peer, "specify another host's address")?;
    if peer.is_ipv6() != record.encap.is_over_ipv6() {
        return Err(
            Error::usage("the tunnel's other endpoints have a different address family")
                .with_hint("specify an address of that family"),
        );
    }

    let route_source = match underlay::resolve_for_tunnel_peer(netlink, record, peer) {
        Ok(path) if record.chosen_local.is_some() && !record.ovs => path.local,
        Ok(_) => None,
        Err(error) if error.kind() == ErrorKind::Usage || record.is_mesh() => return Err(error),
        // A VXLAN peer is accepted without a route, because the route may be added later.
        Err(_) => None,
    };

    let mismatch = route_source
        .zip(record.encap.to_kernel_form().local)
        .filter(|(route_source, local)| route_source != local);
    Ok(mismatch.map(|(route_source, local)| {
        format!(
            "the tunnel sends from {local} to all hosts, so {peer} must specify that address, not \
         {route_source}"
        )
    }))
}

/// Fails if the bridge `name` cannot carry the tunnel's VLANs. Returns whether the bridge runs STP.
fn check_vlan_support_and_detect_stp(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    name: &IfName,
) -> Result<bool> {
    if record.ovs {
        if !record.vlans.is_empty() && record.vlans.as_trunk().is_none() {
            return Err(Error::conflict(
                "an Open vSwitch trunk requires a tagged VLAN, and only its PVID can be untagged",
            )
            .with_hint("repeat `netpipe tunnel add` with --exact, and --vlan or another --trunk"));
        }
        let tunnel_ctx = super::context_with_tunnel_ovs_db(ctx, record);
        let bridge = ovs_tunnel::resolve_ovs_bridge_by_name(&tunnel_ctx, name)?;
        return Ok(bridge.row.is_some_and(|bridge_row| bridge_row.stp));
    }

    let Some(bridge) = linux_bridge::find(ctx, name)? else {
        return Ok(false);
    };
    if record.port_vlans().is_some() {
        vlan_filtering::require_enabled_if_foreign(&bridge.link)?;
        // Plan enabling VLAN filtering only as a check: planning fails if a port would be cut off.
        vlan_filtering::plan_enable(netlink, name, Some(&bridge.link), &bridge.ports, None)?;
    }
    Ok(bridge.link.stp)
}

/// Fails if an attachment is an isolated port of the bridge `name`. Such a port could not reach the
/// hosts behind a tunnel that has one port per peer (a mesh).
fn reject_isolated_attachments(ctx: &Context, name: &IfName) -> Result<()> {
    let isolated = ctx
        .registry()?
        .find_attachments_on_link(name, |attachment| {
            attachment
                .bridge_flags
                .contains(&BridgeOrPortFlag::Isolated)
        })?;
    let Some(attachment) = isolated.first() else {
        return Ok(());
    };

    Err(Error::conflict(format!(
        "`{}` has an isolated port in `{name}`, which would reach no host of a mesh",
        attachment.owner.target
    ))
    .with_hint("turn portIsolation off, or use vxlan"))
}

/// Fails if the bridge `name` cannot support the tunnel's VLANs or per-peer ports. Returns a
/// warning if STP may block the tunnel.
fn check_bridge_vlan_and_mesh_support(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    name: &IfName,
) -> Result<Option<String>> {
    let has_stp = check_vlan_support_and_detect_stp(ctx, netlink, record, name)?;

    let registry = ctx.registry()?;
    if record.is_mesh() {
        if has_stp {
            return Err(Error::conflict(format!(
                "`{name}` runs the spanning tree protocol (STP), which would separate two hosts \
                         of a mesh"
            ))
            .with_hint("a mesh has no loop: use a bridge without --stp"));
        }
        reject_isolated_attachments(ctx, name)?;
    }

    let tunnels = registry.tunnels()?;
    if !has_stp {
        return Ok(None);
    }
    let conflicting_tunnel = tunnels.iter().find(|other| {
        other.name != record.name
            && other.bridge == record.bridge
            && other.port_vlans() != record.port_vlans()
    });
    Ok(conflicting_tunnel.map(|other| {
        format!(
            "the spanning tree (STP) of `{name}` ignores VLANs: if `{}` and `{}` lead to the \
             same hosts, it blocks one of them, and cuts its VLANs off; use one tunnel with \
             --trunk instead",
            other.name, record.name
        )
    }))
}
