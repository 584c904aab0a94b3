//! Checks the peers and VLANs that a tunnel gets, whichever command brings them.

use std::net::IpAddr;

use super::{key_conflict, ovs_tunnel};
use crate::bridge::{linux_bridge, vlan_filtering};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_lookup::underlay;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{BridgeOrPortFlag, IfName, check_tunnel_endpoint};
use netpipe_sys::netlink::NetlinkSocket;

/// The most peers of the kernel's VXLAN, since each flooded frame is sent once to each.
const MAX_VXLAN_PEERS: usize = 1024;

/// The most peers that have a bridge port each.
const MAX_MESH_PEERS: usize = 63;

/// Refuses what cannot work among the things that `before` lacks, and returns warnings.
pub(super) fn check_peers_and_vlans(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    before: Option<&TunnelRecord>,
    record: &TunnelRecord,
) -> Result<Vec<String>> {
    let most = if record.is_mesh() {
        MAX_MESH_PEERS
    } else {
        MAX_VXLAN_PEERS
    };
    if record.peers.len() > most {
        return Err(Error::failed(format!("it can have {most} peers at most"))
            .with_hint("use vxlan with a multicast group"));
    }
    let is_new = |host: &IpAddr| before.is_none_or(|it| !it.has_remote(*host));
    let mut warnings = Vec::new();
    for peer in record.peers.iter().filter(|peer| is_new(peer)) {
        warnings.extend(check_peer_address_and_route(netlink, record, *peer)?);
    }
    for link in record.per_link_records().iter().filter(|_| !record.ovs) {
        if before.is_none() || link.encap.remote.iter().any(is_new) {
            key_conflict::reject_key_in_use(ctx, netlink, record, &link.encap)?;
        }
    }
    let is_same =
        before.is_some_and(|it| it.vlans == record.vlans && !record.peers.iter().any(is_new));
    if let Some(bridge) = record.bridge.as_ref().filter(|_| !is_same) {
        warnings.extend(check_bridge_vlan_and_mesh_support(
            ctx, netlink, record, bridge,
        )?);
    }
    if before.and_then(shared_mac_learning_warning).is_none() {
        warnings.extend(shared_mac_learning_warning(record));
    }
    Ok(warnings)
}

/// The warning for a VXLAN trunk to several hosts. The kernel learns one host for each MAC and VNI, whatever the
/// frame's tag (`vxlan_snoop` in drivers/net/vxlan/vxlan_core.c).
pub(super) fn shared_mac_learning_warning(record: &TunnelRecord) -> Option<String> {
    let remote = record.encap.remote;
    let has_several_hosts = remote.iter().chain(&record.peers).count() > 1
        || remote.is_some_and(|it| it.is_multicast());
    let has_several_vlans = record
        .port_vlans()
        .is_some_and(|it| it.all_vlans().ids().count() > 1);

    (record.encap.learning && !record.ovs && has_several_hosts && has_several_vlans).then(|| {
        format!(
            "tunnel `{}` learns one host for each MAC, whatever its VLAN; if two VLANs may have the same MAC, as with \
             VRRP, give the tunnel --no-learning, or use gretap",
            record.name
        )
    })
}

fn check_peer_address_and_route(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    peer: IpAddr,
) -> Result<Option<String>> {
    check_tunnel_endpoint("the peer", peer, "specify another host's address")?;
    if peer.is_ipv6() != record.encap.is_over_ipv6() {
        return Err(
            Error::usage("the tunnel's other ends are of another address family")
                .with_hint("specify an address of that family"),
        );
    }
    let routed = match underlay::resolve_for_tunnel_peer(netlink, record, peer) {
        Ok(path) => path
            .local
            .filter(|_| record.chosen_local.is_some() && !record.ovs),
        Err(error) if error.kind() == ErrorKind::Usage || record.is_mesh() => return Err(error),
        // The route to a VXLAN peer may come later.
        Err(_) => None,
    };
    let differ = routed
        .zip(record.encap.to_kernel_form().local)
        .filter(|(routed, local)| routed != local);
    Ok(differ.map(|(routed, local)| format!("the tunnel sends from {local} to all hosts, so {peer} must specify that address, not {routed}")))
}

fn check_bridge_vlan_and_mesh_support(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    name: &IfName,
) -> Result<Option<String>> {
    let has_stp = if record.ovs {
        if !record.vlans.is_empty() && record.vlans.as_trunk().is_none() {
            return Err(Error::conflict(
                "a trunk of Open vSwitch needs a tagged VLAN, and only its PVID can be untagged",
            )
            .with_hint("repeat `netpipe tunnel add` with --exact, and --vlan or another --trunk"));
        }
        ovs_tunnel::resolve_ovs_bridge_by_name(
            &super::context_with_tunnel_ovs_db(ctx, record),
            name,
        )?
        .found
        .is_some_and(|found| found.stp)
    } else if let Some(found) = linux_bridge::find(ctx, name)? {
        if record.port_vlans().is_some() {
            vlan_filtering::require_enabled_if_foreign(&found.link)?;
            // Planning the change refuses it if a port would be cut off.
            vlan_filtering::plan_enable(netlink, name, Some(&found.link), &found.ports, None)?;
        }
        found.link.stp
    } else {
        false
    };
    let registry = ctx.registry()?;
    if record.is_mesh() {
        if has_stp {
            return Err(Error::conflict(format!("`{name}` runs the spanning tree protocol (STP), which would separate two hosts of a mesh"))
                .with_hint("a mesh has no loop: use a bridge without --stp"));
        }
        let isolated = registry.find_attachments_on_link(name, |it| {
            it.bridge_flags.contains(&BridgeOrPortFlag::Isolated)
        })?;
        if let Some(one) = isolated.first() {
            return Err(Error::conflict(format!(
                "`{}` has an isolated port in `{name}`, which would reach no host of a mesh",
                one.owner.target
            ))
            .with_hint("turn portIsolation off, or use vxlan"));
        }
    }
    let mut others = registry
        .tunnels()?
        .into_iter()
        .filter(|it| it.name != record.name && it.bridge == record.bridge);
    let rival = others.find(|it| has_stp && it.port_vlans() != record.port_vlans());
    Ok(rival.map(|other| {
        format!(
            "the spanning tree (STP) of `{name}` ignores VLANs: if `{}` and `{}` lead to the same hosts, it blocks one \
             of them, and cuts its VLANs off; use one tunnel with --trunk instead",
            other.name, record.name
        )
    }))
}
