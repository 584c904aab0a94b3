//! The gateway of a Docker network for which the user names none.
//!
//! Docker's own allocator hands out the first address of a subnet, where most LANs have their router,
//! unless it has made that address the gateway. From version 28 on it asks the driver whether to do
//! so, before it knows the subnet, and later does not say whether a gateway is the user's.

use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use super::options::Wanted;
use crate::engines::builtin::first_of;
use crate::error::Result;
use crate::ops::Context;
use crate::ops::address::{neighbours, occupied};
use crate::ops::context::links;
use crate::ops::ipam::network::{self, Meant};
use crate::spec::LinkKind;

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
        if is_there(ctx, meant, first)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_there(ctx: &Context, meant: &Meant, ip: IpAddr) -> Result<bool> {
    Ok(
        occupied::of_host(ctx, &mut ctx.host_netlink()?)?.contains(&ip)
            || neighbours::is_used(ctx, ip, &meant.link.name)?,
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

/// Removes from a new network's gateways those that are known to be made up and to be no router.
pub(super) fn drop_spared(ctx: &Context, meant: &Meant, all: &mut Vec<IpNetwork>) -> Result<()> {
    let Some((_, told)) = spared().take() else {
        return Ok(());
    };
    for gateway in std::mem::take(all) {
        let ip = gateway.ip();
        let is_unreal = told.contains(&ip) || begins_range(ip) && !is_there(ctx, meant, ip)?;
        all.extend((!is_unreal).then_some(gateway));
    }
    Ok(())
}

/// Whether an address may be the first of an `--ip-range`, which Docker then takes for the gateway.
fn begins_range(ip: IpAddr) -> bool {
    let last = match ip {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(ip) => ip.octets()[15],
    };
    last.is_multiple_of(8)
}
