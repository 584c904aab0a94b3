//! This host in the network below the fabric: its address, and the MTU of its paths.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::error::{Context as _, Error, Result};
use crate::ops::context::links;
use crate::router::names;
use crate::spec::listed;
use crate::sys::netlink::NetlinkSocket;
use crate::sys::{link, reach, way};

/// The subnets of a host that are published.
const MOST_SUBNETS: usize = 16;

/// No path is taken for narrower: IPv6 needs 1,280 bytes, and few others have less.
const NARROWEST: u32 = 1000;

/// Larger packets gain nothing, and tunnels take no more than 64 KiB.
const WIDEST: u32 = 9000;

fn netlink() -> Result<NetlinkSocket> {
    NetlinkSocket::open().or_failed(|| "cannot open netlink".into())
}

pub fn is_own(ip: IpAddr) -> Result<bool> {
    let all = links::addresses(&mut netlink()?)?;
    Ok(all.iter().any(|one| one.ip.ip() == ip))
}

/// The address that packets to the first reachable one of these leave with, or else those by the default route.
pub fn source_towards(others: &[IpAddr], ipv6: bool) -> Result<Option<IpAddr>> {
    // Of the ranges for documentation (RFC 5737, RFC 3849). Only the route is asked for.
    let far: IpAddr = match ipv6 {
        false => Ipv4Addr::new(203, 0, 113, 255).into(),
        true => Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into(),
    };
    let mut netlink = netlink()?;
    let ways = others
        .iter()
        .chain([&far])
        .filter_map(|to| way::get(&mut netlink, *to, None).ok());
    let mut sources = ways.filter(|way| !way.is_own).filter_map(|way| way.source);
    Ok(sources.find(|ip| is_usable(*ip)))
}

/// Whether other hosts could reach this one there.
pub fn is_usable(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || names::uplinks(true).contains(ip),
    };
    !(is_link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

/// The addresses of the host's interfaces, but for those of its engines' bridges.
fn addresses() -> Result<Vec<IpNetwork>> {
    let mut netlink = netlink()?;
    let mut engines = links::list(&mut netlink)?;
    engines.retain(|link| {
        ["docker", "br-", "podman", "cni"]
            .iter()
            .any(|it| link.name.starts_with(it))
    });
    let all = links::addresses(&mut netlink)?.into_iter();
    let all =
        all.filter(|one| is_usable(one.ip.ip()) && engines.iter().all(|it| it.index != one.link));
    Ok(all.map(|one| one.ip).collect())
}

pub fn subnets() -> Result<Vec<IpNetwork>> {
    let all = addresses()?
        .into_iter()
        .map(|ip| names::prefixed(ip.network(), ip.prefix()));
    let all: std::collections::BTreeSet<_> = all.collect();
    Ok(all.into_iter().take(MOST_SUBNETS).collect())
}

/// The address of a first host: that of its default route, or its only one.
pub fn first_address() -> Result<IpAddr> {
    let all: Vec<_> = addresses()?.iter().map(IpNetwork::ip).collect();
    for ipv6 in [false, true] {
        let own: Vec<_> = all.iter().filter(|ip| ip.is_ipv6() == ipv6).collect();
        match (source_towards(&[], ipv6)?, &own[..]) {
            (Some(ip), _) | (None, &[&ip]) => return Ok(ip),
            (None, []) => {}
            (None, _) => break,
        }
    }
    let has = if all.is_empty() {
        "none".into()
    } else {
        listed(&all)
    };
    Err(Error::usage(format!(
        "this host has no default route to tell which address the others reach it at; it has {has}"
    ))
    .hint("give --advertise ADDRESS"))
}

/// The MTU of the interface that has an address. One on the loopback interface is reached through others.
pub fn link_limit(local: IpAddr) -> Result<Option<u32>> {
    let mut netlink = netlink()?;
    let held = links::addresses(&mut netlink)?
        .into_iter()
        .find(|one| one.ip.ip() == local);
    let link = held.and_then(|held| link::get_by_index(&mut netlink, held.link).ok().flatten());
    Ok(link.filter(|link| !link.is_loopback()).map(|link| link.mtu))
}

pub fn link_mtu(local: IpAddr) -> Result<u32> {
    Ok(link_limit(local)?.map_or(1500, |mtu| mtu.min(WIDEST)))
}

/// The MTU of this host's paths: that of its interface, unless packets show that a path to one of these hosts
/// is narrower than both ends know.
pub fn mtu(local: IpAddr, peers: &[(IpAddr, u32)]) -> Result<u32> {
    let own = link_mtu(local)?;
    let narrow = |&(to, theirs): &(IpAddr, u32)| {
        let passes = |mtu: u32| reach::whole_echo(to, mtu).is_some();
        let most = own.min(theirs);
        // A host that answers no ping tells nothing.
        (!passes(most) && passes(NARROWEST)).then(|| reach::widest(NARROWEST..most, passes))
    };
    let found = std::thread::scope(|scope| {
        let all: Vec<_> = peers
            .iter()
            .map(|peer| scope.spawn(move || narrow(peer)))
            .collect();
        all.into_iter()
            .filter_map(|thread| thread.join().ok()?)
            .min()
    });
    Ok(found.unwrap_or(own))
}
