//! Waits for the IPv6 addresses that a link configures from router advertisements (SLAAC, RFC
//! 4862), and solicits those advertisements (RFC 4861 section 6.3.7). Start at
//! `solicit_and_await_addresses`.
//!
//! Routers advertise on their own only every few minutes, so netpipe asks them to do so now. A new
//! address is *tentative* during duplicate address detection, and *usable* afterwards.

use std::net::{IpAddr, Ipv6Addr, SocketAddrV6};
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

/// Waits until the link has a usable link-local address. Fails if it has none by `deadline`.
pub fn wait_for_link_local_address(
    link: u32,
    deadline: Instant,
    interrupt: &Interrupt,
) -> Result<Ipv6Addr> {
    let usable =
        wait_for_usable_addresses(link, deadline, interrupt, Solicit::Never, is_link_local)?;
    let first = usable.first().and_then(|address| as_ipv6(address.ip.ip()));
    first.ok_or_else(|| {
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
    let usable =
        wait_for_usable_addresses(link, deadline, interrupt, Solicit::From(source), is_from_slaac)?;
    let router = find_default_router(link)?;
    Ok(usable
        .iter()
        .map(|address| SlaacAddress { ip: address.ip, lifetimes: address.lifetimes, router })
        .collect())
}

fn is_link_local(address: &InterfaceAddress) -> bool {
    address.ip.is_ipv6() && address.is_ipv6_link_local()
}

/// Returns whether the address looks like one from a router advertisement, and is not known to be a
/// duplicate. SLAAC addresses are recognised by their limited lifetime.
fn is_from_slaac(address: &InterfaceAddress) -> bool {
    let expires = address.temporary;
    // netpipe adds DHCPv6 addresses, which also expire, with prefix length 128.
    let is_from_dhcp = address.ip.prefix() >= 128;
    expires && address.ip.is_ipv6() && !address.link_scope && !is_from_dhcp && !address.duplicate
}

fn as_ipv6(ip: IpAddr) -> Option<Ipv6Addr> {
    match ip {
        IpAddr::V6(v6) => Some(v6),
        IpAddr::V4(_) => None,
    }
}

fn find_default_router(link: u32) -> Result<Option<Ipv6Addr>> {
    let mut netlink = NetlinkSocket::open().or_fail_with(address_read_error_text)?;
    let routes = route::list_main_table(&mut netlink).or_fail_with(address_read_error_text)?;
    let default_route = routes
        .iter()
        .find(|route| route.link == link && route.is_default() && route.destination.is_ipv6());
    Ok(default_route.and_then(|route| as_ipv6(route.gateway?)))
}

/// Whether to send router solicitations while waiting, and from which address.
#[derive(Clone, Copy)]
enum Solicit {
    Never,
    From(Ipv6Addr),
}

/// Waits until the link has addresses that `is_wanted` accepts, and none of them is still
/// tentative. When `deadline` passes, returns those that are not tentative, possibly none.
fn wait_for_usable_addresses(
    link: u32,
    deadline: Instant,
    interrupt: &Interrupt,
    solicit: Solicit,
    is_wanted: fn(&InterfaceAddress) -> bool,
) -> Result<Vec<InterfaceAddress>> {
    let monitor =
        LinkMonitor::subscribe_with_ipv6_addresses().or_fail_with(address_read_error_text)?;
    let mut netlink = NetlinkSocket::open().or_fail_with(address_read_error_text)?;

    let mut next_solicitation = Instant::now();
    loop {
        interrupt.fail_if_interrupted()?;
        let mut wanted = addr::list(&mut netlink).or_fail_with(address_read_error_text)?;
        wanted.retain(|address| address.link == link && is_wanted(address));

        let now = Instant::now();
        let is_ready = !wanted.is_empty() && wanted.iter().all(|address| !address.tentative);
        if is_ready || now >= deadline {
            wanted.retain(|address| !address.tentative);
            return Ok(wanted);
        }

        let wake_at = match solicit {
            Solicit::Never => deadline,
            Solicit::From(source) => {
                if now >= next_solicitation {
                    solicit_routers_best_effort(link, source);
                    next_solicitation = now + RTR_SOLICITATION_INTERVAL;
                }
                next_solicitation.min(deadline)
            }
        };
        monitor.wait_for_change(interrupt, Some(wake_at)).or_fail_with(address_read_error_text)?;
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
    // A hop limit of 255 proves to receivers that no router forwarded the packet. Sending is
    // attempted even if setting it, or binding to `source`, fails.
    let _ = setsockopt(&socket, sockopt::Ipv6MulticastHops, &255);
    let _ = bind(socket.as_raw_fd(), &address(source));

    let destination = address(ALL_ROUTERS_MULTICAST);
    sendto(socket.as_raw_fd(), &message, &destination, MsgFlags::empty()).map(drop)
}
