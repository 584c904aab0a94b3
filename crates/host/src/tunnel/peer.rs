//! The other hosts of a tunnel. Each gets a copy of flooded frames.

use std::net::IpAddr;

use super::amend::{self, Amendment};
use super::ovs_tunnel;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::while_doing;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_resolve::underlay;
use netpipe_spec::{IfName, TunnelKind, check_end};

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
        let added = amend::change(ctx, name, |record| {
            record.encap.kind.check_peers(record.bridge.is_some())?;
            let mut after = record.clone();
            after
                .peers
                .extend((!record.has_remote(host)).then_some(host));
            Amendment::new(ctx, record, after)
        })?;
        crate::firewall::warn(ctx, |survey| {
            survey.tunnel(name.as_str(), &added.record.encap, &[host])
        });
        Ok(added.made)
    })
}

/// Removes a peer, and returns whether it existed.
///
/// # Errors
/// A conflict if it is the `--remote` of a tunnel that has one link; not found if there is no tunnel.
pub fn del(ctx: &Context, name: &IfName, host: IpAddr) -> Result<bool> {
    let mut existed = false;
    let draft = |record: &TunnelRecord| {
        let is_there = reached(ctx, record)?.contains(&host);
        let is_recorded = record.has_remote(host);
        existed = is_there || is_recorded;
        let mut after = record.clone();
        after.peers.retain(|known| *known != host);
        if record.encap.remote == Some(host) {
            if !record.is_mesh() {
                return Err(Error::conflict("it is the --remote of the tunnel").hint(format!(
                    "remove the tunnel, and add it again without this host: netpipe tunnel del {name}"
                )));
            }
            after.encap.remote = Some(after.peers.remove(0));
        }
        let mut amendment = Amendment::new(ctx, record, after)?;
        amendment
            .outdated
            .peers
            .extend((is_there && !is_recorded).then_some(host));
        Ok(amendment)
    };
    let doing = format!("cannot remove the peer {host} of `{name}`");
    while_doing(&doing, || amend::change(ctx, name, draft))?;
    Ok(existed)
}

pub fn list(ctx: &Context, name: &IfName) -> Result<Vec<Peer>> {
    let record = super::find(ctx, name)?.ok_or_else(|| amend::missing(name))?;
    let reached = reached(ctx, &record)?;
    let unrecorded = reached
        .iter()
        .copied()
        .filter(|host| !record.has_remote(*host));
    let peers = record.remotes().chain(unrecorded).map(|host| Peer {
        host,
        is_default: Some(host) == record.encap.remote,
        is_there: reached.contains(&host),
    });
    Ok(peers.collect())
}

/// The hosts that the kernel or the switch sends to.
fn reached(ctx: &Context, record: &TunnelRecord) -> Result<Vec<IpAddr>> {
    record.encap.kind.check_peers(record.bridge.is_some())?;
    if record.ovs {
        let ports = ovs_tunnel::ports_of(ctx, record)?.into_iter();
        return Ok(ports.filter_map(|port| port.encap.remote).collect());
    }
    let links = underlay::have_links(&mut ctx.host_netlink()?, record)?.into_iter();
    Ok(match record.encap.kind {
        TunnelKind::Vxlan => links.flat_map(|have| have.peers).collect(),
        _ => links.filter_map(|have| have.tunnel?.encap.remote).collect(),
    })
}
