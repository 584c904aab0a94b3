//! Waits for the IPv6 addresses that a link configures from router advertisements (SLAAC, RFC
//! 4862), and solicits those advertisements (RFC 4861 section 6.3.7).

use std::net::{Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn6, bind, sendto,
    setsockopt, socket, sockopt,
};

use crate::addr::{self, InterfaceAddress};
use crate::link_monitor::LinkMonitor;
use crate::netlink::NetlinkSocket;
use crate::route;
use crate::signal::Interrupt;
use netpipe_base::{Error, Result, ResultExt};

/// How long to wait for an advertisement before soliciting again (RFC 4861 section 10).
const RTR_SOLICITATION_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlaacAddress {
    pub ip: IpNetwork,
    /// The address's remaining valid and preferred lifetimes, in seconds.
    pub lifetimes: (u32, u32),
    /// The gateway of the link's IPv6 default route, if there is one.
    pub router: Option<Ipv6Addr>,
}

fn address_read_error_text() -> String {
    "cannot read the addresses of the namespace".into()
}

pub fn wait_for_link_local_address(
    link: u32,
    deadline: Instant,
    interrupt: &Interrupt,
) -> Result<Ipv6Addr> {
    let select_link_local = |address: &InterfaceAddress| match address.ip.ip() {
        std::net::IpAddr::V6(v6) if address.is_ipv6_link_local() => Some(v6),
        _ => None,
    };

    let mut addresses =
        wait_for_usable_addresses(link, deadline, interrupt, None, &select_link_local)?.into_iter();
    addresses.next().ok_or_else(|| {
        Error::failed("the link has no link-local IPv6 address that can be used")
            .with_hint("check that the kernel supports IPv6, and see `ip -6 address` in the target")
    })
}

/// Solicits router advertisements from the link-local address `source`, and waits until the link
/// has usable SLAAC addresses. The result is empty if there are none by `deadline`.
///
/// One advertisement may have several prefixes, and several routers may reply, each within half a
/// second (RFC 4861 section 6.2.6). Duplicate address detection normally takes longer than that, so
/// all addresses should exist by the time the first is usable.
pub fn solicit_and_await_addresses(
    link: u32,
    source: Ipv6Addr,
    deadline: Instant,
    interrupt: &Interrupt,
) -> Result<Vec<SlaacAddress>> {
    let select_slaac = |address: &InterfaceAddress| {
        let is_dynamic_ipv6 = address.temporary && address.ip.is_ipv6() && !address.link_scope;
        // Exclude DHCPv6 addresses, which netpipe adds with prefix length 128.
        let is_slaac = is_dynamic_ipv6 && address.ip.prefix() < 128 && !address.duplicate;
        is_slaac.then_some((address.ip, address.lifetimes))
    };
    let addresses =
        wait_for_usable_addresses(link, deadline, interrupt, Some(source), &select_slaac)?;

    let mut netlink = NetlinkSocket::open().or_fail_with(address_read_error_text)?;
    let routes = route::list_main_table(&mut netlink).or_fail_with(address_read_error_text)?;
    let default_route = routes
        .iter()
        .find(|route| route.link == link && route.is_default() && route.destination.is_ipv6());
    let router = match default_route.and_then(|route| route.gateway) {
        Some(std::net::IpAddr::V6(v6)) => Some(v6),
        _ => None,
    };

    Ok(addresses
        .into_iter()
        .map(|(ip, lifetimes)| SlaacAddress {
            ip,
            lifetimes,
            router,
        })
        .collect())
}

/// Waits until the link has addresses that `select` accepts, and none of them is tentative. Returns
/// the usable addresses, possibly none, when `deadline` passes. With `solicit_from`, sends router
/// solicitations from that address meanwhile.
fn wait_for_usable_addresses<T>(
    link: u32,
    deadline: Instant,
    interrupt: &Interrupt,
    solicit_from: Option<Ipv6Addr>,
    select: &dyn Fn(&InterfaceAddress) -> Option<T>,
) -> Result<Vec<T>> {
    let monitor =
        LinkMonitor::subscribe_with_ipv6_addresses().or_fail_with(address_read_error_text)?;
    let mut netlink = NetlinkSocket::open().or_fail_with(address_read_error_text)?;

    let mut next_solicitation = Instant::now();
    loop {
        interrupt.fail_if_interrupted()?;
        let addresses = addr::list(&mut netlink).or_fail_with(address_read_error_text)?;
        let mut usable = Vec::new();
        let mut has_tentative = false;
        for address in addresses.iter().filter(|address| address.link == link) {
            match select(address) {
                Some(_) if address.tentative => has_tentative = true,
                Some(selected) => usable.push(selected),
                None => {}
            }
        }

        let now = Instant::now();
        let is_ready = !usable.is_empty() && !has_tentative;
        if is_ready || now >= deadline {
            return Ok(usable);
        }

        if let Some(source) = solicit_from
            && now >= next_solicitation
        {
            self::solicit_routers_best_effort(link, source);
            next_solicitation = now + RTR_SOLICITATION_INTERVAL;
        }

        let wake_at = if solicit_from.is_some() {
            next_solicitation.min(deadline)
        } else {
            deadline
        };
        monitor
            .wait_for_change(interrupt, Some(wake_at))
            .or_fail_with(address_read_error_text)?;
    }
}

/// Sends a router solicitation, ignoring errors: a link that cannot send now will still receive
/// later advertisements.
pub fn solicit_routers_best_effort(link: u32, source: Ipv6Addr) {
    let _ = send_router_solicitation(link, source);
}

/// Sends a router solicitation. The kernel fills in the ICMPv6 checksum.
fn send_router_solicitation(link: u32, source: Ipv6Addr) -> nix::Result<()> {
    const ALL_ROUTERS_MULTICAST: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
    let address = |ip| SockaddrIn6::from(SocketAddrV6::new(ip, 0, 0, link));
    // Type 133, code 0, checksum, reserved (RFC 4861 section 4.1).
    let message = [133u8, 0, 0, 0, 0, 0, 0, 0];

    let kind = SockType::Raw;
    let flags = SockFlag::SOCK_CLOEXEC;
    let socket = socket(AddressFamily::Inet6, kind, flags, SockProtocol::IcmpV6)?;
    // A hop limit of 255 proves to receivers that no router forwarded the packet.
    let _ = setsockopt(&socket, sockopt::Ipv6MulticastHops, &255);
    let _ = bind(socket.as_raw_fd(), &address(source));

    let destination = address(ALL_ROUTERS_MULTICAST);
    sendto(
        socket.as_raw_fd(),
        &message,
        &destination,
        MsgFlags::empty(),
    )
    .map(drop)
}
