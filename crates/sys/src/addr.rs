//! Lists, adds and deletes the IP addresses of interfaces (rtnetlink(7), ip-address(8)).

use std::net::IpAddr;
use std::rc::Rc;

use ipnetwork::IpNetwork;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::AddressMessageBuilder;

use crate::firewall::IpFamily;
use crate::netlink::{KernelResult, NetlinkSocket};
use netpipe_base::{Result, ResultExt};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InterfaceAddress {
    /// The index of the link that has the address.
    pub link: u32,
    pub ip: IpNetwork,
    /// Whether the address has not passed duplicate address detection (IFA_F_TENTATIVE): detection
    /// is still running, or has failed.
    pub tentative: bool,
    /// Whether duplicate address detection found the address on another host (IFA_F_DADFAILED).
    pub duplicate: bool,
    /// Whether the kernel adds a route to the address's subnet (no IFA_F_NOPREFIXROUTE).
    pub prefix_route: bool,
    pub link_scope: bool,
    /// Whether the address expires unless it is renewed (no IFA_F_PERMANENT), as SLAAC and DHCP
    /// addresses do.
    pub temporary: bool,
    /// The address's remaining valid and preferred lifetimes, in seconds. `u32::MAX` means forever.
    pub lifetimes: (u32, u32),
}

impl InterfaceAddress {
    /// Returns whether the address is in fe80::/10. By default, the kernel assigns such an address
    /// to an Ethernet interface when it comes up.
    pub fn is_ipv6_link_local(&self) -> bool {
        matches!(self.ip.ip(), IpAddr::V6(v6) if v6.is_unicast_link_local())
    }
}

pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<InterfaceAddress>> {
    dump_all(netlink, "addresses", AddressFamily::Unspec)
}

pub fn list_ips(netlink: &mut NetlinkSocket) -> Result<Vec<IpAddr>> {
    let addresses = list(netlink).or_fail_with(|| "cannot list addresses".into())?;
    Ok(addresses.iter().map(|address| address.ip.ip()).collect())
}

fn dump_all(
    netlink: &mut NetlinkSocket,
    table: &'static str,
    family: AddressFamily,
) -> KernelResult<Vec<InterfaceAddress>> {
    let addresses = netlink.dump_or_reuse_thread_snapshot(table, |netlink| {
        let mut message = AddressMessage::default();
        message.header.family = family;
        let replies = netlink.dump(&RouteNetlinkMessage::GetAddress(message))?;
        Ok(Vec::from_iter(replies.into_iter().filter_map(parse_address_message)))
    });
    addresses.map(Rc::unwrap_or_clone)
}

pub fn list_by_family(
    netlink: &mut NetlinkSocket,
    family: IpFamily,
) -> KernelResult<Vec<InterfaceAddress>> {
    let mut addresses = match family {
        IpFamily::V4 => dump_all(netlink, "IPv4 addresses", AddressFamily::Inet)?,
        IpFamily::V6 => dump_all(netlink, "IPv6 addresses", AddressFamily::Inet6)?,
    };

    // A kernel without support for the requested family returns the addresses of all other
    // families, so filter the replies.
    addresses.retain(|address| IpFamily::from_ip(address.ip.ip()) == family);
    Ok(addresses)
}

pub fn list_on_link(netlink: &mut NetlinkSocket, link: u32) -> KernelResult<Vec<InterfaceAddress>> {
    let mut message = AddressMessage::default();
    message.header.index = link;

    // The kernel filters a dump by link index only with strict checking.
    netlink.set_strict_check(true);
    let replies = netlink.dump(&RouteNetlinkMessage::GetAddress(message));
    netlink.set_strict_check(false);

    let mut addresses: Vec<_> = replies?.into_iter().filter_map(parse_address_message).collect();
    // Kernels before 4.20 ignore the filter, and return the addresses of all links.
    addresses.retain(|address| address.link == link);
    Ok(addresses)
}

/// Adds a permanent address. An IPv6 address skips duplicate address detection.
pub fn add(netlink: &mut NetlinkSocket, link: u32, ip: IpNetwork) -> KernelResult<()> {
    netlink.create_object(&RouteNetlinkMessage::NewAddress(address_builder(link, ip).build()))
}

/// Adds an address that the kernel removes when it expires, as for a DHCP lease. The lifetimes are
/// in seconds. With `replace`, an existing address gets the new lifetimes.
pub fn add_with_lifetimes(
    netlink: &mut NetlinkSocket,
    link: u32,
    ip: IpNetwork,
    valid: u32,
    preferred: u32,
    replace: bool,
) -> KernelResult<()> {
    let message = address_builder(link, ip).lifetimes(preferred, valid).build();
    let create_mode = if replace { NLM_F_REPLACE } else { NLM_F_EXCL };
    netlink.send_change(&RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | create_mode)
}

/// Adds or renews a /32 or /128 address that expires after `seconds`, without adding a route to the
/// main table. Such a copy keeps an address usable while netpipe changes it.
pub fn add_expiring_noprefixroute(
    netlink: &mut NetlinkSocket,
    link: u32,
    ip: IpAddr,
    seconds: u32,
) -> KernelResult<()> {
    let mut flags = AddressFlags::NoPrefixRoute;
    flags.set(AddressFlags::NoDad, ip.is_ipv6());

    let message = address_builder(link, ip.into()).flags(flags).lifetimes(seconds, seconds).build();
    netlink.send_change(&RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
}

fn parse_address_message(reply: RouteNetlinkMessage) -> Option<InterfaceAddress> {
    let RouteNetlinkMessage::NewAddress(message) = reply else {
        return None;
    };

    let mut local = None;
    let mut address = None;
    let mut flags = AddressFlags::empty();
    let mut lifetimes = (u32::MAX, u32::MAX);
    for attribute in message.attributes {
        match attribute {
            AddressAttribute::Local(ip) => local = Some(ip),
            AddressAttribute::Address(ip) => address = Some(ip),
            AddressAttribute::Flags(bits) => flags = bits,
            AddressAttribute::CacheInfo(info) => lifetimes = (info.ifa_valid, info.ifa_preferred),
            _ => {}
        }
    }

    // If the address has a point-to-point peer, IFA_ADDRESS is the peer's address and IFA_LOCAL is
    // the local one. Other IPv6 addresses have only IFA_ADDRESS.
    let ip = IpNetwork::new(local.or(address)?, message.header.prefix_len).ok()?;
    Some(InterfaceAddress {
        link: message.header.index,
        ip,
        tentative: flags.contains(AddressFlags::Tentative),
        duplicate: flags.contains(AddressFlags::DadFailed),
        prefix_route: !flags.contains(AddressFlags::NoPrefixRoute),
        link_scope: message.header.scope == AddressScope::Link,
        temporary: !flags.contains(AddressFlags::Permanent),
        lifetimes,
    })
}

fn address_builder(link: u32, ip: IpNetwork) -> AddressMessageBuilder<IpAddr> {
    let builder =
        AddressMessageBuilder::<IpAddr>::new().ifindex(link).address(ip.ip(), ip.prefix());
    if ip.is_ipv4() {
        return builder;
    }
    // Skip duplicate address detection (RFC 4862 section 5.4), which would delay the address's use
    // by a second. netpipe relies on its registry to keep addresses unique.
    builder.flags(AddressFlags::NoDad)
}

/// Deletes the address from the link. Returns `false` if there was nothing to delete.
pub fn delete(netlink: &mut NetlinkSocket, link: u32, ip: IpNetwork) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelAddress(address_builder(link, ip).build()))
}
