//! The other hosts of a tunnel. Each gets a copy of flooded frames.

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

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelPeer {
    pub host: IpAddr,
    /// Whether it is the tunnel's own `--remote` or `--group`.
    pub is_default: bool,
    pub is_there: bool,
}

/// Adds a peer, and returns whether it is new.
///
/// # Errors
/// A usage error if the address cannot be a peer of this tunnel; not found if there is no tunnel.
pub fn add(
    ctx: &Context,
    name: &IfName,
    host: IpAddr,
    write_guards: WriteFirewallGuardsFn,
) -> Result<bool> {
    with_error_context(&format!("cannot add the peer {host} to `{name}`"), || {
        check_tunnel_endpoint("the peer", host, "specify another host's address")?;
        transition::await_or_finish_pending_change(ctx, name, write_guards)?;
        let added = amend::lock_and_change_peers_or_vlans(ctx, name, write_guards, |record| {
            record
                .encap
                .kind
                .check_supports_peers(record.bridge.is_some())?;
            let mut after = record.clone();
            after
                .peers
                .extend((!record.has_remote(host)).then_some(host));
            PeerAndVlanChange::new(ctx, record, after)
        })?;
        crate::firewall_check::warn_of_blocking_rules(ctx, |survey| {
            survey.check_tunnel(name.as_str(), &added.record.encap, &[host])
        });
        Ok(added.made)
    })
}

/// Removes a peer, and returns whether it existed.
///
/// # Errors
/// A conflict if it is the tunnel's group or only `--remote`; not found if there is no tunnel.
pub fn delete(
    ctx: &Context,
    name: &IfName,
    host: IpAddr,
    write_guards: WriteFirewallGuardsFn,
) -> Result<bool> {
    let doing = format!("cannot remove the peer {host} of `{name}`");
    let promote_next_peer = |record: &TunnelRecord| {
        if record.encap.remote != Some(host) || record.peers.is_empty() || host.is_multicast() {
            return Ok(None);
        }
        let mut after = record.clone();
        after.encap.remote = Some(after.peers.remove(0));
        Ok(Some(after))
    };
    let promoted = with_error_context(&doing, || {
        transition::change_tunnel(ctx, name, write_guards, promote_next_peer)
    })?;
    if promoted.is_some() {
        return Ok(true);
    }

    let mut existed = false;
    let draft = |record: &TunnelRecord| {
        let is_there = read_live_peers(ctx, record)?.contains(&host);
        let is_recorded = record.has_remote(host);
        existed = is_there || is_recorded;
        let mut after = record.clone();
        after.peers.retain(|known| *known != host);
        if record.encap.remote == Some(host) {
            return Err(Error::conflict("it is the --remote of the tunnel")
                .with_hint(
                    "to replace it, repeat `netpipe tunnel add` with another --remote and --exact",
                )
                .with_hint(format!("or remove the tunnel: netpipe tunnel del {name}")));
        }
        let mut amendment = PeerAndVlanChange::new(ctx, record, after)?;
        amendment
            .outdated
            .peers
            .extend((is_there && !is_recorded).then_some(host));
        Ok(amendment)
    };
    with_error_context(&doing, || {
        amend::lock_and_change_peers_or_vlans(ctx, name, write_guards, draft)
    })?;
    Ok(existed)
}

pub fn list(ctx: &Context, name: &IfName) -> Result<Vec<TunnelPeer>> {
    let record = super::find(ctx, name)?.ok_or_else(|| amend::tunnel_not_found_error(name))?;
    let reached = read_live_peers(ctx, &record)?;
    let unrecorded = reached
        .iter()
        .copied()
        .filter(|host| !record.has_remote(*host));
    let peers = record.remotes().chain(unrecorded).map(|host| TunnelPeer {
        host,
        is_default: Some(host) == record.encap.remote,
        is_there: reached.contains(&host),
    });
    Ok(peers.collect())
}

/// A command that takes a removed host out of another host's tunnel.
#[derive(Debug)]
pub struct PeerRemovalCommandLine {
    /// The host on which to run it.
    pub host: String,
    pub command: String,
}

/// The commands that remove a host as a peer. It is known by the local ends of its own tunnels, and by its address in
/// a fabric.
pub fn format_peer_removals_for_other_hosts(
    ctx: &Context,
    host: &str,
    in_fabric: Option<IpAddr>,
) -> Result<Vec<PeerRemovalCommandLine>> {
    let tunnels = ctx.registry()?.tunnels_of_all_hosts()?;
    let (own, others): (Vec<_>, Vec<_>) =
        tunnels.into_iter().partition(|tunnel| tunnel.host == host);
    let ends = own
        .iter()
        .flat_map(|tunnel| [tunnel.encap.local, tunnel.chosen_local]);
    let mut addresses = Vec::from_iter(ends.chain([in_fabric]).flatten());
    // Its successor may have taken the address over.
    addresses.retain(|ip| others.iter().all(|tunnel| tunnel.encap.local != Some(*ip)));

    let mut removals = Vec::new();
    for tunnel in &others {
        let name = &tunnel.name;
        let mut add = |command| {
            removals.push(PeerRemovalCommandLine {
                host: tunnel.host.clone(),
                command,
            });
        };
        if tunnel.encap.remote.is_some() && tunnel.remotes().all(|ip| addresses.contains(&ip)) {
            add(format!("netpipe tunnel del {name}"));
            continue;
        }
        for ip in tunnel.remotes().filter(|ip| addresses.contains(ip)) {
            add(format!("netpipe tunnel peer del {name} {ip}"));
        }
    }
    Ok(removals)
}

/// The hosts that the kernel or the switch sends to.
fn read_live_peers(ctx: &Context, record: &TunnelRecord) -> Result<Vec<IpAddr>> {
    record
        .encap
        .kind
        .check_supports_peers(record.bridge.is_some())?;
    if record.ovs {
        let ports = ovs_tunnel::list_ports_of_tunnel(ctx, record)?.into_iter();
        return Ok(ports.filter_map(|port| port.encap.remote).collect());
    }
    let links = underlay::read_kernel_state_per_tunnel_link(&mut ctx.open_host_netlink()?, record)?
        .into_iter();
    Ok(match record.encap.kind {
        TunnelKind::Vxlan => links.flat_map(|have| have.peers).collect(),
        _ => links.filter_map(|have| have.tunnel?.encap.remote).collect(),
    })
}
