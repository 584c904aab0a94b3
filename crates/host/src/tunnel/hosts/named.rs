//! Interprets the addresses in a request. In a file, hook or network's options, an address stands for
//! the host that had it. In a command, it stands for the machine that has it now.

use std::net::IpAddr;

use crate::tunnel::history_file;
use crate::tunnel::host_ends::Hosts;
use netpipe_base::{Result, command};
use netpipe_context::{Context, links};
use netpipe_plan::tunnel_hosts::UserSpecifiedTunnelPeer;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec, escape_and_truncate};

/// The operation itself reports an unreadable record.
fn find_record(ctx: &Context, name: &IfName) -> Result<Option<TunnelRecord>> {
    Ok(ctx.registry()?.tunnel(name).unwrap_or_default())
}

/// Returns the request of a file or hook with the present addresses of the hosts that it names.
pub fn update_request_to_current_host_ips(ctx: &Context, named: &TunnelSpec) -> Result<TunnelSpec> {
    let mut spec = named.clone();
    let record = find_record(ctx, &spec.name)?;
    let group = record.as_ref().filter(|record| !record.is_not_multicast_tunnel());
    if spec.group.is_some() || (spec.remote.is_none() && group.is_some()) {
        return Ok(spec);
    }

    let hosts = Hosts::read(ctx)?;
    let history = history_file::read(ctx, &spec.name)?;
    let mut encap = spec.encap(spec.local);
    let recorded_local = record.as_ref().and_then(|record| record.encap.local);
    if let Some(local) = spec.local.filter(|ip| history.fabric_locals.contains(ip))
        && !is_own_address(ctx, local)?
    {
        spec.local = recorded_local
            .filter(|ip| history.fabric_locals.contains(ip))
            .or_else(|| hosts.finder(ctx, &history, &encap).find_moved_local())
            .or(spec.local);
    }
    encap.local = spec.local.or(recorded_local);

    let finder = hosts.finder(ctx, &history, &encap);
    let peers =
        finder.resolve_peer_addresses_to_hosts(record.as_ref(), &Vec::from_iter(named.remotes()));
    for peer in &peers {
        warn_if_peer_host_changed_address(ctx, &spec.name, peer);
    }

    let mut remotes = peers.iter().filter_map(UserSpecifiedTunnelPeer::peer);
    if named.remote.is_some() {
        spec.remote = remotes.next();
    }
    spec.peers = remotes.collect();
    spec.hosts.retain(|host| host.absent);
    spec.hosts.extend(peers.into_iter().filter_map(|peer| peer.host));
    Ok(spec)
}

fn is_own_address(ctx: &Context, address: IpAddr) -> Result<bool> {
    let own_addresses = links::list_addresses(&mut ctx.open_host_netlink()?)?;
    Ok(own_addresses.iter().any(|entry| entry.ip.ip() == address))
}

/// Returns the peer that a hook means by `address`.
pub fn resolve_peer_ip_to_current_host(
    ctx: &Context,
    tunnel: &IfName,
    address: IpAddr,
) -> Result<UserSpecifiedTunnelPeer> {
    let Some(record) = find_record(ctx, tunnel)? else {
        return Ok(address.into());
    };
    let peer = resolve_peer_ip_among_given_hosts(ctx, &Hosts::read(ctx)?, &record, address)?;
    warn_if_peer_host_changed_address(ctx, tunnel, &peer);
    Ok(peer)
}

/// Like [`resolve_peer_ip_to_current_host`], but reads no other host's records. That suffices for a peer that the
/// tunnel has or had.
pub fn resolve_peer_ip_from_tunnel_history(
    ctx: &Context,
    record: &TunnelRecord,
    address: IpAddr,
) -> Result<UserSpecifiedTunnelPeer> {
    resolve_peer_ip_among_given_hosts(ctx, &Hosts::default(), record, address)
}

fn resolve_peer_ip_among_given_hosts(
    ctx: &Context,
    hosts: &Hosts,
    record: &TunnelRecord,
    address: IpAddr,
) -> Result<UserSpecifiedTunnelPeer> {
    if !record.is_not_multicast_tunnel() {
        return Ok(address.into());
    }
    let history = history_file::read(ctx, &record.name)?;
    let finder = hosts.finder(ctx, &history, &record.encap);
    let peer = finder.resolve_peer_addresses_to_hosts(Some(record), &[address]).pop();
    Ok(peer.unwrap_or_else(|| address.into()))
}

fn warn_if_peer_host_changed_address(
    ctx: &Context,
    tunnel: &IfName,
    peer: &UserSpecifiedTunnelPeer,
) {
    let UserSpecifiedTunnelPeer { named, host } = peer;
    let Some(host) = host.as_ref().filter(|host| host.peer() != Some(*named)) else {
        return;
    };
    let place = host.peer().map_or_else(|| "absent".into(), |ip| format!("at {ip}"));
    ctx.warn_once(format!(
        "the peer {named} of `{tunnel}` stands for host `{}`, which is {place}; if it is another \
         machine now, run: {}",
        escape_and_truncate(&host.name),
        command!("netpipe tunnel peer add", tunnel, named)
    ));
}

/// Runs a command that names `addresses` as peers. From then on, files and hooks no longer mean the
/// hosts that have left those addresses.
pub fn run_and_unbind_peer_ips_from_old_hosts<T>(
    ctx: &Context,
    name: &IfName,
    addresses: &[IpAddr],
    operation: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let record = find_record(ctx, name)?;
    let hosts = Hosts::read(ctx)?;
    let before = history_file::read(ctx, name)?;
    let mut history = before.clone();
    for &address in addresses {
        let is_kept_host =
            record.iter().any(|record| record.find_host_by_peer_address(address).is_some());
        let mut endpoints = hosts.endpoints.values();
        let was_left = before.hosts_that_have_had_address(address).next().is_some()
            || endpoints.any(|host| host.has_left(address));
        if was_left && !is_kept_host {
            history.detach_address_from_past_hosts(address);
        }
    }
    if history == before {
        return operation();
    }

    // The agent must not take the new peer for the former host.
    let write = |ctx: &Context, history| {
        let _lock = ctx.lock_tunnel(name)?;
        history_file::write(ctx, name, history)
    };
    write(ctx, &history)?;
    let result = operation();
    if result.is_err()
        && let Err(error) = write(&ctx.to_uninterruptible(), &before)
    {
        ctx.warn(error.to_string());
    }
    result
}
