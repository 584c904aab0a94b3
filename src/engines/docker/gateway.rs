//! The gateway of a Docker network for which the user names none.
//!
//! Docker's own allocator hands out the first address of a subnet, where most LANs have their router,
//! unless it has made that address the gateway. From version 28 on it asks the driver whether to do
//! so, before it knows the subnet, and does not tell it whether a gateway is the user's. Its API does,
//! once the network exists.

use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use super::links as networks;
use super::options::Wanted;
use super::served;
use crate::engines::builtin::first_of;
use crate::error::Result;
use crate::ops::Context;
use crate::ops::address::{neighbours, occupied};
use crate::ops::context::links;
use crate::ops::ipam::network::{self, Meant};
use crate::registry::docker::DockerNetwork;
use crate::spec::{IfName, LinkArg, LinkKind};

/// The time in which Docker goes on from its question to the creation of that network.
const SOON: Duration = Duration::from_secs(5);

/// When Docker was last told to make a gateway up only to spare that address, and what netpipe's own
/// allocator has answered since. That one needs no such help.
static SPARED: Mutex<Option<(Instant, Vec<IpAddr>)>> = Mutex::new(None);

fn spared() -> MutexGuard<'static, Option<(Instant, Vec<IpAddr>)>> {
    SPARED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Answers `GwAllocCheck`.
pub(super) fn check(ctx: &Context, wanted: &Wanted) -> Result<Value> {
    if let Some(link) = &wanted.link
        && served::of(ctx, &link.parse()?)?.is_some()
    {
        // It has gateways. The agent creates such networks at any time, so nothing is noted for them.
        return Ok(json!({ "SkipIPv4": false, "SkipIPv6": false }));
    }
    let [v4, v6] = match (&wanted.on_host, &wanted.link) {
        (Some(_), _) => [true; 2],
        (None, None) => [false; 2],
        (None, Some(link)) => {
            let mut meant = network::link(ctx, link.parse()?)?;
            meant.vlan = wanted.options.vlan.or(meant.vlan);
            [
                has_first(ctx, &meant, true)?,
                has_first(ctx, &meant, false)?,
            ]
        }
    };
    let spares = wanted.on_host.is_none() && (v4 || v6);
    *spared() = spares.then(|| (Instant::now(), Vec::new()));
    Ok(json!({ "SkipIPv4": !v4, "SkipIPv6": !v6 }))
}

/// Whether something on a link has the first address of its subnet, as far as the host can tell.
fn has_first(ctx: &Context, meant: &Meant, v4: bool) -> Result<bool> {
    let registered = meant.network.as_ref().map(|name| network::find(ctx, name));
    let spec = registered.transpose()?.flatten().unwrap_or_default();
    if let Some(gateway) = spec.gateways.iter().find(|ip| ip.is_ipv4() == v4) {
        let mut firsts = spec.subnets.iter().copied().filter_map(first_of);
        return Ok(firsts.any(|first| first == *gateway));
    }
    let mut host = ctx.host_netlink()?;
    let Some(link) = links::find(&mut host, &meant.link.name)? else {
        return Ok(false);
    };
    let mut held = links::addresses(&mut host)?;
    held.retain(|held| held.link == link.index && !held.link_scope && held.ip.is_ipv4() == v4);
    let firsts: Vec<_> = held.iter().filter_map(|held| first_of(held.ip)).collect();
    if firsts.is_empty() || meant.vlan.is_some() {
        // Nothing is known: assume the usual LAN behind a NIC, as Docker's own drivers do.
        return Ok(match meant.link.kind {
            Some(kind) => matches!(kind, LinkKind::Macvlan | LinkKind::Ipvlan),
            None => !link.is_bridge(),
        });
    }
    for first in firsts {
        if is_there(ctx, &meant.link.name, first)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_there(ctx: &Context, link: &IfName, ip: IpAddr) -> Result<bool> {
    Ok(
        occupied::of_host(ctx, &mut ctx.host_netlink()?)?.contains(&ip)
            || neighbours::is_used(ctx, ip, link)?,
    )
}

/// The answer of netpipe's allocator if Docker asks for a gateway only to spare the first address.
pub(super) fn spare(subnet: IpNetwork) -> Option<IpNetwork> {
    let mut spared = spared();
    let (_, told) = spared.as_mut().filter(|(at, _)| at.elapsed() < SOON)?;
    let first = first_of(subnet)?;
    told.push(first);
    IpNetwork::new(first, subnet.prefix()).ok()
}

/// Ends what [`check`] began, for a network that is not created after all.
pub(super) fn forget() {
    *spared() = None;
}

/// Removes from a new network's gateways those that [`spare`] has made up.
pub(super) fn drop_spared(all: &mut Vec<IpNetwork>) {
    if let Some((_, told)) = spared().take() {
        all.retain(|gateway| !told.contains(&gateway.ip()));
    }
}

/// Removes from a network the gateways that Docker has made up and that no machine on `link` has. While
/// Docker or the link cannot be asked, they count, and the next container asks again.
pub(super) fn settle(ctx: &Context, network: &mut DockerNetwork, link: &IfName) -> Result<()> {
    if !network.unsure {
        return Ok(());
    }
    let found = links::find(&mut ctx.host_netlink()?, link)?;
    let engine = ctx.engine().ok();
    let engine = engine.filter(|_| found.is_some_and(|link| link.carrier));
    let Some(given) = engine.and_then(|mut it| it.gateways_of(&network.id, &ctx.interrupt)) else {
        return Ok(());
    };
    for ip in std::mem::take(&mut network.gateways) {
        if given.contains(&ip) || is_there(ctx, link, ip)? {
            network.gateways.push(ip);
        }
    }
    if let (true, LinkArg::Network(name)) = (network.gateways.is_empty(), network.link()?) {
        network.gateways = network::find(ctx, &name)?.unwrap_or_default().gateways;
    }
    network.unsure = false;
    // The container starts also while a shared store is silent.
    if let Err(error) = networks::write(ctx, network) {
        ctx.warn(error.to_string());
    }
    Ok(())
}
