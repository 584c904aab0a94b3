//! Implements `netpipe tunnel peer`, which adds, removes and lists the remote hosts (*peers*) of a
//! tunnel. Each peer gets a copy of flooded frames.
//!
//! In the record, the first peer is part of the link's own settings (`encap.remote`), and the
//! others are a list (`peers`). So removing the first is a change of the tunnel itself, in which
//! the next peer takes its place. The last `--remote` cannot be removed.
//!
//! `write_guards` writes the firewall rules that must exist before a new link can carry a packet.

use std::net::IpAddr;

use super::amend::{self, TunnelAmendment};
use super::{ovs_tunnel, transition};
use crate::lifecycle::WriteFirewallGuardsFn;
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_context::messages::with_error_context;
use netpipe_lookup::underlay;
use netpipe_plan::tunnel_hosts::UserSpecifiedTunnelPeer;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelHost, TunnelKind, check_tunnel_endpoint};

/// One row of `tunnel peer list`: a recorded peer, or one that only the kernel has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelPeer {
    pub host: IpAddr,
    /// Whether this peer is the tunnel's `--remote` or `--group`.
    pub is_default: bool,
    /// Whether the kernel or Open vSwitch currently sends to this peer.
    pub is_live: bool,
    /// The host of the shared store that this peer follows, or that is absent.
    pub follows: Option<TunnelHost>,
}

/// Adds a peer, and returns whether anything changed, which includes restoring a missing link.
///
/// # Errors
/// Returns a usage error if the address cannot be a peer of this tunnel, and "not found" if the
/// tunnel does not exist.
pub fn add(
    ctx: &Context,
    name: &IfName,
    peer: &UserSpecifiedTunnelPeer,
    write_guards: WriteFirewallGuardsFn,
) -> Result<bool> {
    let peer_ip = peer.peer().unwrap_or(peer.named);
    with_error_context(&format!("cannot add the peer {peer_ip} to `{name}`"), || {
        check_tunnel_endpoint("the peer", peer_ip, "specify another host's address")?;
        transition::await_or_finish_pending_change(ctx, name, write_guards)?;

        let outcome = amend::lock_and_change_peers_or_vlans(ctx, name, write_guards, |record| {
            check_supports_peers(record)?;
            let mut after = record.clone();
            if let Some(address) = peer.peer() {
                after.add_remote(address);
            }
            after.add_hosts(&peer.host);
            TunnelAmendment::new(ctx, record, after)
        })?;

        super::hosts::record_peer_hosts_of_tunnels_or_warn(ctx);
        crate::firewall_check::warn_of_blocking_rules(ctx, |collector| {
            collector.check_tunnel(name.as_str(), &outcome.record.encap, &[peer_ip])
        });
        Ok(outcome.changed)
    })
}

/// Removes a peer, and returns whether it existed.
///
/// # Errors
/// Returns a conflict if the address is the tunnel's multicast group or its only remote, and "not
/// found" if the tunnel does not exist.
pub fn delete(
    ctx: &Context,
    name: &IfName,
    host: IpAddr,
    write_guards: WriteFirewallGuardsFn,
) -> Result<bool> {
    with_error_context(&format!("cannot remove the peer {host} of `{name}`"), || {
        // If `host` is the `--remote` and another peer exists, that peer takes its place. In
        // every other case, this changes nothing and returns `None`.
        let promoted = transition::change_tunnel(ctx, name, write_guards, |record| {
            Ok(with_next_peer_as_remote(record, host))
        })?;
        if promoted.is_some() {
            return Ok(true);
        }
        remove_additional_peer(ctx, name, host, write_guards)
    })
}

/// Returns the record in which the next peer has replaced `leaving_ip` as the `--remote`. Returns
/// `None` if `leaving_ip` is not the `--remote`, or if there is no other peer.
fn with_next_peer_as_remote(record: &TunnelRecord, leaving_ip: IpAddr) -> Option<TunnelRecord> {
    let is_remote = record.encap.remote == Some(leaving_ip) && !leaving_ip.is_multicast();
    if !is_remote || record.peers.is_empty() {
        return None;
    }

    let mut after = record.clone();
    after.encap.remote = Some(after.peers.remove(0));
    after.paths.retain(|path| path.peer != leaving_ip);
    after.prune_hosts_and_set_record_version();
    Some(after)
}

/// Removes a peer other than the `--remote`, even if only the kernel has it. Returns whether the
/// peer existed.
fn remove_additional_peer(
    ctx: &Context,
    name: &IfName,
    peer_ip: IpAddr,
    write_guards: WriteFirewallGuardsFn,
) -> Result<bool> {
    let mut existed = false;
    amend::lock_and_change_peers_or_vlans(ctx, name, write_guards, |record| {
        let is_live = read_live_peers(ctx, record)?.contains(&peer_ip);
        let is_recorded = record.has_remote(peer_ip);
        existed = is_live || is_recorded;
        if record.encap.remote == Some(peer_ip) {
            return Err(cannot_remove_remote_error(name));
        }

        let mut after = record.clone();
        after.peers.retain(|peer| *peer != peer_ip);
        if !is_recorded {
            after.hosts.retain(|host| host.address != peer_ip);
            existed |= after.hosts != record.hosts;
        }
        if record.is_waiting_for_absent_hosts() && after.hosts.is_empty() {
            return Err(cannot_remove_remote_error(name));
        }
        let mut change = TunnelAmendment::new(ctx, record, after)?;
        // Someone has added this peer by hand, so only the kernel has it. The change removes the
        // peers that `outdated` has and `after` lacks, so list it there.
        if is_live && !is_recorded {
            change.outdated.peers.push(peer_ip);
        }
        Ok(change)
    })?;
    Ok(existed)
}

fn cannot_remove_remote_error(name: &IfName) -> Error {
    Error::conflict("it is the --remote of the tunnel")
        .with_hint("to replace it, repeat `netpipe tunnel add` with another --remote and --exact")
        .with_hint(format!("or remove the tunnel: {}", command!("netpipe tunnel del", name)))
}

/// Lists the tunnel's recorded peers, the live peers that are not recorded, and the absent hosts.
pub fn list(ctx: &Context, name: &IfName) -> Result<Vec<TunnelPeer>> {
    let record = super::find(ctx, name)?.ok_or_else(|| amend::tunnel_not_found_error(name))?;
    let live_peers = read_live_peers(ctx, &record)?;
    let unrecorded = live_peers.iter().copied().filter(|host| !record.has_remote(*host));

    let peers = record.remotes().chain(unrecorded).map(|host| TunnelPeer {
        host,
        is_default: Some(host) == record.encap.remote,
        is_live: live_peers.contains(&host),
        follows: record.find_host_by_peer_address(host).cloned(),
    });
    let absent = record.peer_hosts_marked_absent().map(|host| TunnelPeer {
        host: host.address,
        is_default: false,
        is_live: false,
        follows: Some(host.clone()),
    });
    Ok(peers.chain(absent).collect())
}

/// Fails if the tunnel cannot have several peers, which needs VXLAN or a bridge.
fn check_supports_peers(record: &TunnelRecord) -> Result<()> {
    if record.is_waiting_for_absent_hosts() {
        return Ok(());
    }
    let has_bridge = record.bridge.is_some();
    record.encap.kind.check_supports_peers(has_bridge)
}

/// Returns the hosts that the kernel or Open vSwitch currently sends the tunnel's traffic to.
fn read_live_peers(ctx: &Context, record: &TunnelRecord) -> Result<Vec<IpAddr>> {
    check_supports_peers(record)?;

    if record.ovs {
        let ports = ovs_tunnel::list_ports_of_tunnel(ctx, record)?.into_iter();
        return Ok(ports.filter_map(|port| port.encap.remote).collect());
    }

    let link_states =
        underlay::read_kernel_state_per_tunnel_link(&mut ctx.open_host_netlink()?, record)?
            .into_iter();
    Ok(match record.encap.kind {
        TunnelKind::Vxlan => link_states.flat_map(|kernel_state| kernel_state.peers).collect(),
        _ => link_states.filter_map(|kernel_state| kernel_state.tunnel?.encap.remote).collect(),
    })
}
