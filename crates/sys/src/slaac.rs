//! Addresses that a link makes itself of what routers advertise (RFC 4862), and asking the
//! routers to advertise (RFC 4861 section 6.3.7).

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

/// How long an answer is waited for before the question is asked again
/// (RTR_SOLICITATION_INTERVAL in RFC 4861 section 10).
const RTR_SOLICITATION_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlaacAddress {
    pub ip: IpNetwork,
    pub left: (u32, u32),
    pub router: Option<Ipv6Addr>,
}

fn address_read_error_text() -> String {
    "cannot read the addresses of the namespace".into()
}

pub fn wait_for_link_local_address(
    link: u32,
    end: Instant,
    interrupt: &Interrupt,
) -> Result<Ipv6Addr> {
    let found = |address: &InterfaceAddress| match address.ip.ip() {
        std::net::IpAddr::V6(v6) if address.is_ipv6_link_local() => Some(v6),
        _ => None,
    };
    let mut found = wait_for_usable_addresses(link, end, interrupt, None, &found)?.into_iter();
    found.next().ok_or_else(|| {
        Error::failed("the link has no link-local IPv6 address that can be used")
            .with_hint("see that the kernel has IPv6, and `ip -6 address` in the target")
    })
}

/// Waits until the link has made itself addresses that can be used; the routers are asked for
/// them, from that link-local address. One advertisement may have several prefixes, and several
/// routers may answer, each within half a second (RFC 4861 section 6.2.6). By the time that one
/// address has passed duplicate address detection, which takes longer, all are there.
pub fn solicit_and_await_addresses(
    link: u32,
    source: Ipv6Addr,
    end: Instant,
    interrupt: &Interrupt,
) -> Result<Vec<SlaacAddress>> {
    let found = |address: &InterfaceAddress| {
        let mut made = address.temporary && address.ip.is_ipv6() && !address.link_scope;
        // A DHCPv6 server's is of the whole length (netpipe gives it so).
        made &= address.ip.prefix() < 128 && !address.duplicate;
        made.then_some((address.ip, address.left))
    };
    let found = wait_for_usable_addresses(link, end, interrupt, Some(source), &found)?;
    let mut netlink = NetlinkSocket::open().or_fail_with(address_read_error_text)?;
    let routes = route::list_main_table(&mut netlink).or_fail_with(address_read_error_text)?;
    let default = routes
        .iter()
        .find(|route| route.link == link && route.is_default() && route.destination.is_ipv6());
    let router = match default.and_then(|route| route.gateway) {
        Some(std::net::IpAddr::V6(v6)) => Some(v6),
        _ => None,
    };
    let made = found.into_iter();
    Ok(made
        .map(|(ip, left)| SlaacAddress { ip, left, router })
        .collect())
}

/// Waits until the link has such addresses, and all that it has can be used.
fn wait_for_usable_addresses<T>(
    link: u32,
    end: Instant,
    interrupt: &Interrupt,
    solicit: Option<Ipv6Addr>,
    found: &dyn Fn(&InterfaceAddress) -> Option<T>,
) -> Result<Vec<T>> {
    let events =
        LinkMonitor::subscribe_with_ipv6_addresses().or_fail_with(address_read_error_text)?;
    let mut netlink = NetlinkSocket::open().or_fail_with(address_read_error_text)?;
    let mut again = Instant::now();
    loop {
        interrupt.fail_if_interrupted()?;
        let all = addr::list(&mut netlink).or_fail_with(address_read_error_text)?;
        let of_link = all.iter().filter(|address| address.link == link);
        let found = of_link.filter_map(|address| Some((found(address)?, address.tentative)));
        let (open, usable): (Vec<_>, Vec<_>) = found.partition(|(_, tentative)| *tentative);
        let found: Vec<T> = usable.into_iter().map(|(found, _)| found).collect();
        let now = Instant::now();
        if !found.is_empty() && open.is_empty() || now >= end {
            return Ok(found);
        }
        if let Some(source) = solicit.filter(|_| now >= again) {
            self::solicit_routers_best_effort(link, source);
            again = now + RTR_SOLICITATION_INTERVAL;
        }
        let next = if solicit.is_some() {
            again.min(end)
        } else {
            end
        };
        events
            .wait_for_change(interrupt, Some(next))
            .or_fail_with(address_read_error_text)?;
    }
}

/// Asks all routers of a link to advertise. A link that cannot send now hears them later.
pub fn solicit_routers_best_effort(link: u32, source: Ipv6Addr) {
    let _ = send_router_solicitation(link, source);
}

/// The kernel fills in the checksum.
fn send_router_solicitation(link: u32, source: Ipv6Addr) -> nix::Result<()> {
    const ALL_ROUTERS_MULTICAST: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
    let address = |ip| SockaddrIn6::from(SocketAddrV6::new(ip, 0, 0, link));
    // Type 133, code 0, checksum, reserved (RFC 4861 section 4.1).
    let message = [133u8, 0, 0, 0, 0, 0, 0, 0];
    let kind = SockType::Raw;
    let flags = SockFlag::SOCK_CLOEXEC;
    let socket = socket(AddressFamily::Inet6, kind, flags, SockProtocol::IcmpV6)?;
    // The hop limit of 255 proves to receivers that no router forwarded it.
    let _ = setsockopt(&socket, sockopt::Ipv6MulticastHops, &255);
    let _ = bind(socket.as_raw_fd(), &address(source));
    let to = address(ALL_ROUTERS_MULTICAST);
    sendto(socket.as_raw_fd(), &message, &to, MsgFlags::empty()).map(drop)
}
