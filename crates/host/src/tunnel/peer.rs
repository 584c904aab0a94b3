//! The remote VTEPs of a VXLAN tunnel. Each gets a copy of flooded frames.

use std::net::IpAddr;

use super::{lock_bridge_of, upkeep};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::while_doing;
use netpipe_context::undo::commit_or_undo;
use netpipe_exec::{Executor, fault};
use netpipe_plan::{Step, TunnelStep};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_resolve::underlay;
use netpipe_spec::{IfName, TunnelKind, check_end};
use netpipe_sys::addr;
use netpipe_sys::netlink::NetlinkSocket;

/// The maximum number of peers per tunnel, since each flooded frame is sent once to each.
const MOST: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub host: IpAddr,
    /// Whether it is the tunnel's own `--remote` or `--group`.
    pub is_default: bool,
    pub is_there: bool,
}

/// Adds a peer, and returns whether it is new.
///
/// # Errors
/// A usage error if the address cannot be a peer of this tunnel; not found if there is no tunnel.
pub fn add(ctx: &Context, name: &IfName, host: IpAddr) -> Result<bool> {
    while_doing(&format!("cannot add the peer {host} to `{name}`"), || {
        check_end("the peer", host, "specify another host's address")?;
        let _lock = ctx.lock_tunnel(name)?;
        let record = vxlan(ctx, name)?;
        let mut netlink = ctx.host_netlink()?;
        check(&mut netlink, &record, host)?;
        if record.encap.remote == Some(host) {
            return Ok(false);
        }
        let have = underlay::have(&mut netlink, &record)?;
        let mut after = record.clone();
        if !after.peers.contains(&host) {
            after.peers.push(host);
        }
        if after.peers.len() > MOST {
            return Err(
                Error::failed(format!("it has {MOST} peers already")).hint("use a multicast group")
            );
        }
        crate::firewall::warn(ctx, |survey| {
            survey.tunnel(name.as_str(), &record.encap, &[host])
        });
        let name = name.clone();
        let step = Step::Tunnel(TunnelStep::AddPeer { name, host });
        // If the link is missing, only the record changes; a repair creates the link with its
        // peers.
        let lacks = have.tunnel.is_some() && !have.peers.contains(&host);
        change(ctx, &mut netlink, &record, &after, lacks.then_some(&step))
    })
}

/// Removes a peer, and returns whether it existed.
///
/// # Errors
/// A conflict if it is the tunnel's `--remote`; not found if there is no tunnel.
pub fn del(ctx: &Context, name: &IfName, host: IpAddr) -> Result<bool> {
    while_doing(
        &format!("cannot remove the peer {host} of `{name}`"),
        || {
            let _lock = ctx.lock_tunnel(name)?;
            let record = vxlan(ctx, name)?;
            if record.encap.remote == Some(host) {
                return Err(Error::conflict("it is the --remote of the tunnel").hint(
                    "to have peers only, recreate the tunnel with --local and without --remote",
                ));
            }
            let mut netlink = ctx.host_netlink()?;
            let have = underlay::have(&mut netlink, &record)?;
            let mut after = record.clone();
            after.peers.retain(|known| *known != host);
            let name = name.clone();
            let step = Step::Tunnel(TunnelStep::DelPeer { name, host });
            let has = have.peers.contains(&host);
            change(ctx, &mut netlink, &record, &after, has.then_some(&step))
        },
    )
}

pub fn list(ctx: &Context, name: &IfName) -> Result<Vec<Peer>> {
    let record = ctx.registry()?.tunnel(name)?.ok_or_else(|| missing(name))?;
    refuse_others(&record)?;
    let have = underlay::have(&mut ctx.host_netlink()?, &record)?;
    let default = record.encap.remote;
    let known = default.into_iter().chain(record.peers.iter().copied());
    let mut all: Vec<IpAddr> = known.chain(have.peers.iter().copied()).collect();
    let mut seen = std::collections::HashSet::new();
    all.retain(|host| seen.insert(*host));
    Ok(all
        .into_iter()
        .map(|host| Peer {
            host,
            is_default: Some(host) == default,
            is_there: have.peers.contains(&host),
        })
        .collect())
}

fn missing(name: &IfName) -> Error {
    Error::not_found(format!("there is no tunnel `{name}` of netpipe's"))
        .hint("see `netpipe tunnel list`")
}

fn vxlan(ctx: &Context, name: &IfName) -> Result<TunnelRecord> {
    let record = upkeep::known(ctx, name)?.ok_or_else(|| missing(name))?;
    refuse_others(&record)?;
    Ok(record)
}

fn refuse_others(record: &TunnelRecord) -> Result<()> {
    match record.encap.kind {
        TunnelKind::Vxlan => Ok(()),
        kind => Err(Error::usage(format!(
            "`{}` is a {kind} tunnel, which has no peers",
            record.name
        ))
        .hint("it has only its remote; only vxlan has peers")),
    }
}

fn check(netlink: &mut NetlinkSocket, record: &TunnelRecord, host: IpAddr) -> Result<()> {
    if host.is_ipv6() != record.encap.is_over_ipv6() {
        return Err(
            Error::usage("the tunnel's other ends are of another address family")
                .hint("specify an address of that family"),
        );
    }
    let held = addr::list(netlink).or_failed(|| "cannot list the host's addresses".into())?;
    match held.iter().any(|held| held.ip.ip() == host) {
        true => {
            Err(Error::usage("it is an address of this host")
                .hint("specify another host's address"))
        }
        false => Ok(()),
    }
}

/// Writes the record, then runs the step, and restores the record if that fails. After a crash in
/// between, repeating the command or a repair completes it. Returns whether anything changed.
fn change(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    before: &TunnelRecord,
    after: &TunnelRecord,
    step: Option<&Step>,
) -> Result<bool> {
    let registry = ctx.registry()?;
    // The removal of another tunnel of the bridge may change this record as well.
    let _bridge = lock_bridge_of(ctx, before.bridge.as_ref())?;
    let changes = before != after;
    if changes {
        registry.swap(before, after)?;
    }
    let mut executor = Executor::new(netlink, None, &ctx.interrupt);
    let done = fault::point("the record")
        .and_then(|()| executor.run(step.map_or(&[], std::slice::from_ref)));
    commit_or_undo(executor, done, || match changes {
        true => registry.swap(after, before),
        false => Ok(()),
    })?;
    Ok(changes || step.is_some())
}
