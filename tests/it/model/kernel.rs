//! Reads from the kernel who has which address on which segment, without using netpipe.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use libc::NETLINK_ROUTE;

use super::served::NETWORKS;
use crate::support::kernel_tables::bytes_to_ip;
use crate::support::netlink::{dump, find_attribute, get, parse_string, parse_u32};
use crate::support::{Host, Namespaces, TestCommand, routers};

/// The location of the host's own addresses.
pub const HOST_LOCATION: &str = "host";

/// The location of a port that leads to no container, and of a router without a gateway.
pub const UNOWNED_LOCATION: &str = "nobody";

/// The host's NIC, and the name of the segment behind it.
pub const NIC: &str = "eth0";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObservedAddress {
    pub place: String,
    pub ifname: String,
    pub ip: IpAddr,
    /// A bridge, the NIC, another interface of the host, or a tenant. None while a link on the way is down or
    /// in no bridge.
    pub segment: Option<String>,
    /// A port of the host that leads to the address. The address is also listed without it.
    pub port: Option<u16>,
}

struct Link {
    index: u32,
    name: String,
    is_up: bool,
    is_veth: bool,
    master: Option<u32>,
    /// The other end of a veth pair, or the parent of a macvlan.
    lower: Option<u32>,
    /// The ID that this link's namespace has for the namespace of `lower`.
    lower_in: Option<u32>,
    addresses: Vec<IpAddr>,
}

/// Where published ports lead: an address, and a port there.
type Ports = BTreeMap<u16, (IpAddr, u16)>;

struct Router {
    tenant: String,
    links: Vec<Link>,
    /// `None` if the nftables table is missing.
    ports: Option<Ports>,
    place: Namespaces,
}

pub fn read_addresses(
    host: &Host,
    containers: &[(&str, &Namespaces)],
) -> BTreeSet<ObservedAddress> {
    let routers = routers::list(host).into_iter().map(|one| Router {
        tenant: one.tenant,
        links: one.place.run(links),
        ports: ports(&one.place, "netpipe-router"),
        place: one.place,
    });
    let routers: Vec<_> = routers.collect();
    let mut all = of_links(host.namespaces(), &routers, containers);
    all.extend(routers.iter().flat_map(gateways));
    for (port, (ip, inside)) in ports(host.namespaces(), "netpipe-nat").unwrap_or_default() {
        let to = (next_hop(host.namespaces(), ip).unwrap_or(ip), inside);
        all.insert(follow(port, to, &routers, &all));
    }
    all
}

/// The gateway of the host's route to just this address, as it has one to each tenant.
fn next_hop(host: &Namespaces, ip: IpAddr) -> Option<IpAddr> {
    let route = TestCommand::new(host, "ip", format!("route show exact {ip}")).run();
    let (_, rest) = route.out.split_once(" via ")?;
    rest.split(' ').next()?.parse().ok()
}

fn of_links(
    host: &Namespaces,
    routers: &[Router],
    containers: &[(&str, &Namespaces)],
) -> BTreeSet<ObservedAddress> {
    let of_host = host.run(links);
    let find = |index: Option<u32>| of_host.iter().find(|link| Some(link.index) == index);
    let nic = of_host.iter().find(|link| link.name == NIC).unwrap();
    // The bridge that has the NIC as a port is one segment with it.
    let segment = |link: &Link| {
        let top = find(link.master).unwrap_or(link);
        let is_lan = Some(top.index) == nic.master;
        let name = if is_lan { NIC } else { &top.name };
        (link.is_up && top.is_up).then(|| name.to_owned())
    };
    let mut all = BTreeSet::new();
    let mut add = |place: &str, link: &Link, segment: Option<String>| {
        all.extend(link.addresses.iter().map(|ip| ObservedAddress {
            place: place.to_owned(),
            ifname: link.name.clone(),
            ip: *ip,
            segment: segment.clone(),
            port: None,
        }));
    };
    for link in of_host.iter().filter(|link| !link.name.starts_with("npr")) {
        add(HOST_LOCATION, link, segment(link));
    }
    for (name, place) in containers {
        for link in place.run(links) {
            let leads_to = |one: &&Router| link.lower_in == place.run(|| number_of(&one.place));
            if let Some(router) = routers.iter().filter(|_| link.lower_in.is_some()).find(leads_to)
            {
                let is_open = |port: &Link| Some(port.index) == link.lower && port.is_up;
                let is_open = link.is_up && router.links.iter().any(is_open);
                add(name, &link, is_open.then(|| router.tenant.clone()));
                continue;
            }
            let lower = find(link.lower).filter(|_| link.is_up);
            let lower = lower.filter(|lower| !link.is_veth || lower.master.is_some());
            add(name, &link, lower.and_then(segment));
        }
    }
    all
}

/// A router's gateways, each under its network's name. Without its table the router is no gateway.
fn gateways(router: &Router) -> Vec<ObservedAddress> {
    let own = router.links.iter().filter(|link| link.name == "lo");
    let own = own.flat_map(|link| &link.addresses).filter(|ip| ip.is_ipv4());
    let gateway = |ip: &IpAddr| {
        let mut all = NETWORKS.iter().filter(|one| one.segment == router.tenant);
        let network = all.find(|one| ip.to_string().starts_with(one.prefix));
        ObservedAddress {
            place: router.tenant.clone(),
            ifname: network.unwrap().name.into(),
            ip: *ip,
            segment: router.ports.as_ref().map(|_| router.tenant.clone()),
            port: None,
        }
    };
    let mut all: Vec<_> = own.map(gateway).collect();
    if all.is_empty() {
        all.push(nobodys(&router.tenant, [0; 4].into(), None));
    }
    all
}

fn nobodys(behind: &str, ip: IpAddr, port: Option<u16>) -> ObservedAddress {
    ObservedAddress {
        place: UNOWNED_LOCATION.into(),
        ifname: behind.into(),
        ip,
        segment: None,
        port,
    }
}

/// The address that a port of the host leads to: on the bridge with NAT, or by way of a router's uplink.
fn follow(
    port: u16,
    (ip, inside): (IpAddr, u16),
    routers: &[Router],
    all: &BTreeSet<ObservedAddress>,
) -> ObservedAddress {
    let has_it = |one: &&Router| one.links.iter().any(|link| link.addresses.contains(&ip));
    let (segment, to) = match routers.iter().find(has_it) {
        None => (NETWORKS[3].segment, Some(ip)),
        Some(Router { tenant, ports, .. }) => {
            let to = ports.as_ref().and_then(|ports| ports.get(&inside));
            (tenant.as_str(), to.map(|(ip, _)| *ip))
        }
    };
    let is_it =
        |one: &&ObservedAddress| Some(one.ip) == to && one.segment.as_deref() == Some(segment);
    let port = Some(port);
    match all.iter().find(is_it) {
        Some(found) => ObservedAddress { port, ..found.clone() },
        None => nobodys(segment, to.unwrap_or(ip), port),
    }
}

/// The elements for IPv4 in the maps of a table, which nft prints as `tcp . 8080 : 10.5.0.2 . 80`.
fn ports(place: &Namespaces, table: &str) -> Option<Ports> {
    let run = TestCommand::new(place, "nft", format!("list table inet {table}")).run();
    let element = |text: &str| {
        let (key, value) = text.split_once(" : ")?;
        let (ip, port) = value.trim().split_once(" . ")?;
        let to = (IpAddr::V4(ip.parse().ok()?), port.parse().ok()?);
        Some((key.rsplit(' ').next()?.parse().ok()?, to))
    };
    let elements = run.out.split([',', '{', '}']).filter_map(element);
    (run.code() == Some(0)).then(|| elements.collect())
}

/// The ID that the calling thread's namespace has for `other`, if a link leads there.
fn number_of(other: &Namespaces) -> Option<u32> {
    // linux/net_namespace.h
    const NETNSA_NSID: u16 = 1;
    const NETNSA_FD: u16 = 3;
    let file = File::open(other.netns_path()).unwrap();
    let mut body = vec![0; 4];
    body.extend([8, NETNSA_FD].map(u16::to_ne_bytes).concat());
    body.extend(file.as_raw_fd().to_ne_bytes());
    let answer = get(NETLINK_ROUTE, libc::RTM_GETNSID, &body).unwrap();
    find_attribute(&answer[4..], NETNSA_NSID).map(parse_u32)
}

/// The links of the calling thread's namespace, with their global addresses.
fn links() -> Vec<Link> {
    let addresses = dump(NETLINK_ROUTE, libc::RTM_GETADDR, &[0; 8]).unwrap();
    let rows = dump(NETLINK_ROUTE, libc::RTM_GETLINK, &[0; 16]).unwrap();
    let link = |row: &Vec<u8>| {
        let field = |kind| find_attribute(&row[16..], kind);
        let index = parse_u32(&row[4..]);
        let own = addresses
            .iter()
            .filter(|row| parse_u32(&row[4..]) == index && row[3] == libc::RT_SCOPE_UNIVERSE);
        let own = own.filter_map(|row| bytes_to_ip(find_attribute(&row[8..], libc::IFA_ADDRESS)?));
        let kind =
            field(libc::IFLA_LINKINFO).and_then(|all| find_attribute(all, libc::IFLA_INFO_KIND));
        Link {
            index,
            name: parse_string(field(libc::IFLA_IFNAME).unwrap()),
            is_up: parse_u32(&row[8..]) & 1 == 1,
            is_veth: kind.map(parse_string).as_deref() == Some("veth"),
            master: field(libc::IFLA_MASTER).map(parse_u32),
            lower: field(libc::IFLA_LINK).map(parse_u32),
            lower_in: field(libc::IFLA_LINK_NETNSID).map(parse_u32),
            addresses: own.collect(),
        }
    };
    rows.iter().map(link).collect()
}
