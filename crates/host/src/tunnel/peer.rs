//! Adds, removes and lists a tunnel's peers: the remote hosts that each get a copy of flooded
//! frames.

use std::net::IpAddr;

use super::amend::{self, PeerAndVlanChange};
use super::{ovs_tunnel, transition};
use crate::lifecycle::WriteFirewallGuardsFn;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::with_error_context;
use netpipe_lookup::underlay;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelKind, check_tunnel_endpoint};

/// One row of `tunnel peer list`: a recorded peer, or one that only the kernel has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelPeer {
    pub host: IpAddr,
    /// Whether this peer is the tunnel's `--remote` or `--group`.
    pub is_default: bool,
    /// Whether the kernel or Open vSwitch currently sends to this peer.
    pub is_live: bool,
}

/// Adds a peer, and returns whether anything changed, which includes restoring a missing link.
///
/// # Errors
/// Returns a usage error if the address cannot be a peer of this tunnel, and "not found" if the
/// tunnel does not exist.
pub fn add(
    ctx: &Context,
    name: &IfName,
    host: IpAddr,
    write_guards: WriteFirewallGuardsFn,
) -> Result<bool> {
    with_error_context(&format!("cannot add the peer {host} to `{name}`"), || {
        check_tunnel_endpoint("the peer", host, "specify another host's address")?;
        transition::await_or_finish_pending_change(ctx, name, write_guards)?;

        let outcome = amend::lock_and_change_peers_or_vlans(ctx, name, write_guards, |record| {
            record
                .encap
                .kind
                .check_supports_peers(record.bridge.is_some())?;
            let mut after = record.clone();
            if !record.has_remote(host) {
                after.peers.push(host);
            }
            PeerAndVlanChange::new(ctx, record, after)
        })?;

        crate::firewall_check::warn_of_blocking_rules(ctx, |collector| {
            collector.check_tunnel(name.as_str(), &outcome.record.encap, &[host])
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
    let error_prefix = format!("cannot remove the peer {host} of `{name}`");

    // If `host` is the tunnel's `--remote` and there are more peers, the next peer replaces it.
    let promote_next_peer = |record: &TunnelRecord| {
        if record.encap.remote != Some(host) || record.peers.is_empty() || host.is_multicast() {
            return Ok(None);
        }
        let mut after = record.clone();
        after.encap.remote = Some(after.peers.remove(0));
        Ok(Some(after))
    };
    let promoted = with_error_context(&error_prefix, || {
        transition::change_tunnel(ctx, name, write_guards, promote_next_peer)
    })?;
    if promoted.is_some() {
        return Ok(true);
    }

    // Otherwise, remove an additional peer, even if only the kernel has it.
    let mut existed = false;
    let plan_removal = |record: &TunnelRecord| {
        let is_live = read_live_peers(ctx, record)?.contains(&host);
        let is_recorded = record.has_remote(host);
        existed = is_live || is_recorded;

        let mut after = record.clone();
        after.peers.retain(|peer| *peer != host);
        if record.encap.remote == Some(host) {
            return Err(Error::conflict("it is the --remote of the tunnel")
                .with_hint(
                    "to replace it, repeat `netpipe tunnel add` with another --remote and --exact",
                )
                .with_hint(format!("or remove the tunnel: netpipe tunnel del {name}")));
        }

        let mut amendment = PeerAndVlanChange::new(ctx, record, after)?;
        if is_live && !is_recorded {
            amendment.outdated.peers.push(host);
        }
        Ok(amendment)
    };
    with_error_context(&error_prefix, || {
        amend::lock_and_change_peers_or_vlans(ctx, name, write_guards, plan_removal)
    })?;
    Ok(existed)
}

/// Lists the tunnel's recorded peers, followed by the live peers that are not recorded.
pub fn list(ctx: &Context, name: &IfName) -> Result<Vec<TunnelPeer>> {
    let record = super::find(ctx, name)?.ok_or_else(|| amend::tunnel_not_found_error(name))?;
    let live_peers = read_live_peers(ctx, &record)?;
    let unrecorded = live_peers
        .iter()
        .copied()
        .filter(|host| !record.has_remote(*host));

    let peers = record.remotes().chain(unrecorded).map(|host| TunnelPeer {
        host,
        is_default: Some(host) == record.encap.remote,
        is_live: live_peers.contains(&host),
    });
    Ok(peers.collect())
}

/// A shell command that removes a departed host from another host's tunnel.
#[derive(Debug)]
pub struct PeerRemovalCommandLine {
    /// The host on which to run the command.
    pub host: String,
    pub command: String,
}

/// Returns the commands with which the other hosts remove `host` from their tunnels, or delete a
/// tunnel that has no other peer. `host` is identified by the local addresses of its own tunnels
/// and by `fabric_address`.
pub fn format_peer_removals_for_other_hosts(
    ctx: &Context,
    host: &str,
    fabric_address: Option<IpAddr>,
) -> Result<Vec<PeerRemovalCommandLine>> {
    let tunnels = ctx.registry()?.tunnels_of_all_hosts()?;
    let (host_tunnels, other_tunnels): (Vec<_>, Vec<_>) =
        tunnels.into_iter().partition(|tunnel| tunnel.host == host);

    let local_addresses = host_tunnels
        .iter()
        .flat_map(|tunnel| [tunnel.encap.local, tunnel.chosen_local]);
    let mut addresses = Vec::from_iter(local_addresses.chain([fabric_address]).flatten());
    // Skip an address from which another host's tunnel now sends, for example because that host has
    // replaced `host`.
    addresses.retain(|ip| {
        other_tunnels
            .iter()
            .all(|tunnel| tunnel.encap.local != Some(*ip))
    });

    let mut removals = Vec::new();
    for tunnel in &other_tunnels {
        let name = &tunnel.name;
        let (departed, remaining): (Vec<IpAddr>, Vec<IpAddr>) =
            tunnel.remotes().partition(|ip| addresses.contains(ip));
        let commands = if tunnel.encap.remote.is_some() && remaining.is_empty() {
            vec![format!("netpipe tunnel del {name}")]
        } else {
            departed
                .iter()
                .map(|ip| format!("netpipe tunnel peer del {name} {ip}"))
                .collect()
        };

        for command in commands {
            removals.push(PeerRemovalCommandLine {
                host: tunnel.host.clone(),
                command,
            });
        }
    }
    Ok(removals)
}

/// Returns the hosts that the kernel or Open vSwitch currently sends the tunnel's traffic to.
fn read_live_peers(ctx: &Context, record: &TunnelRecord) -> Result<Vec<IpAddr>> {
    record
        .encap
        .kind
        .check_supports_peers(record.bridge.is_some())?;

    if record.ovs {
        let ports = ovs_tunnel::list_ports_of_tunnel(ctx, record)?.into_iter();
        return Ok(ports.filter_map(|port| port.encap.remote).collect());
    }

    let link_states =
        underlay::read_kernel_state_per_tunnel_link(&mut ctx.open_host_netlink()?, record)?
            .into_iter();
    Ok(match record.encap.kind {
        TunnelKind::Vxlan => link_states
            .flat_map(|kernel_state| kernel_state.peers)
            .collect(),
        _ => link_states
            .filter_map(|kernel_state| kernel_state.tunnel?.encap.remote)
            .collect(),
    })
}
