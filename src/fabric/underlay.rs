//! This host in the underlay network: its address and its path MTU.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::error::{Context as _, Error, Result};
use crate::ops::context::links;
use crate::router::names;
use crate::spec::listed;
use crate::sys::netlink::NetlinkSocket;
use crate::sys::{link, reach, way};

/// The maximum number of subnets that a host publishes.
const MAX_SUBNETS: usize = 16;

/// The lowest path MTU that is probed. IPv6 needs 1,280 bytes, and few IPv4 paths have less.
const MIN_MTU: u32 = 1000;

/// The highest MTU that is used. Larger packets gain nothing, and tunnels are limited to 64 KiB.
const MAX_MTU: u32 = 9000;

fn netlink() -> Result<NetlinkSocket> {
    NetlinkSocket::open().or_failed(|| "cannot open netlink".into())
}

pub fn is_own(ip: IpAddr) -> Result<bool> {
    let all = links::addresses(&mut netlink()?)?;
    Ok(all.iter().any(|address| address.ip.ip() == ip))
}

/// The source address of the route to the first routable host in `others`, or else of the default route.
pub fn source_towards(others: &[IpAddr], ipv6: bool) -> Result<Option<IpAddr>> {
    // Documentation addresses (RFC 5737, RFC 3849). Only the route is looked up; nothing is sent.
    let far: IpAddr = if ipv6 {
        Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into()
    } else {
        Ipv4Addr::new(203, 0, 113, 255).into()
    };
    let mut netlink = netlink()?;
    let routes = others
        .iter()
        .chain([&far])
        .filter_map(|to| way::get(&mut netlink, *to, None).ok());
    let mut sources = routes
        .filter(|way| !way.is_own)
        .filter_map(|way| way.source);
    Ok(sources.find(|ip| is_usable(*ip)))
}

/// Whether other hosts could reach this one at `ip`.
pub fn is_usable(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || names::uplinks(true).contains(ip),
    };
    !(is_link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

/// The addresses of the host's interfaces, except those of container engines' bridges.
fn addresses() -> Result<Vec<IpNetwork>> {
    let mut netlink = netlink()?;
    let mut engines = links::list(&mut netlink)?;
    engines.retain(|link| {
        ["docker", "br-", "podman", "cni"]
            .iter()
            .any(|prefix| link.name.starts_with(prefix))
    });
    let all = links::addresses(&mut netlink)?.into_iter();
    let all = all.filter(|address| {
        is_usable(address.ip.ip()) && engines.iter().all(|link| link.index != address.link)
    });
    Ok(all.map(|address| address.ip).collect())
}

pub fn subnets() -> Result<Vec<IpNetwork>> {
    let all = addresses()?
        .into_iter()
        .map(|ip| names::prefixed(ip.network(), ip.prefix()));
    let all: std::collections::BTreeSet<_> = all.collect();
    Ok(all.into_iter().take(MAX_SUBNETS).collect())
}

/// The address for `fabric init`: the source address of the default route, or the host's only address.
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

/// The MTU of the interface that has the address `local`. `None` for loopback, which is reached through other
/// interfaces.
pub fn link_limit(local: IpAddr) -> Result<Option<u32>> {
    let mut netlink = netlink()?;
    let held = links::addresses(&mut netlink)?
        .into_iter()
        .find(|address| address.ip.ip() == local);
    let link = held.and_then(|held| link::get_by_index(&mut netlink, held.link).ok().flatten());
    Ok(link.filter(|link| !link.is_loopback()).map(|link| link.mtu))
}

pub fn link_mtu(local: IpAddr) -> Result<u32> {
    Ok(link_limit(local)?.map_or(1500, |mtu| mtu.min(MAX_MTU)))
}

/// The path MTU: the interface's MTU, unless pings show that the path to a peer has a lower one than both of its
/// ends.
pub fn mtu(local: IpAddr, peers: &[(IpAddr, u32)]) -> Result<u32> {
    let own = link_mtu(local)?;
    let narrow = |&(to, theirs): &(IpAddr, u32)| {
        let passes = |mtu: u32| reach::whole_echo(to, mtu).is_some();
        let most = own.min(theirs);
        // Ignore a host that answers no ping at all.
        (!passes(most) && passes(MIN_MTU)).then(|| reach::widest(MIN_MTU..most, passes))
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
