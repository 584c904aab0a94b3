//! Who has which address on which segment, as the kernel tells it. netpipe has no part in this.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_sys::protocols::NETLINK_ROUTE;

use crate::support::Namespaces;
use crate::support::netlink::{attribute, dump, number, text};
use crate::support::tables::ip;

/// The place of the host's own addresses.
pub const HOST: &str = "host";

/// The host's NIC, and the name of the segment behind it.
pub const NIC: &str = "eth0";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    pub place: String,
    pub ifname: String,
    pub ip: IpAddr,
    /// A bridge, the NIC, or another interface of the host. None while a link on the way is down or in no bridge.
    pub segment: Option<String>,
}

struct Link {
    index: u32,
    name: String,
    is_up: bool,
    is_veth: bool,
    master: Option<u32>,
    /// The other end of a veth pair, or the parent of a macvlan.
    lower: Option<u32>,
    addresses: Vec<IpAddr>,
}

pub fn read(host: &Namespaces, containers: &[(&str, &Namespaces)]) -> BTreeSet<Address> {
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
        all.extend(link.addresses.iter().map(|ip| Address {
            place: place.to_owned(),
            ifname: link.name.clone(),
            ip: *ip,
            segment: segment.clone(),
        }));
    };
    for link in &of_host {
        add(HOST, link, segment(link));
    }
    for (name, place) in containers {
        for link in place.run(links) {
            let lower = find(link.lower).filter(|_| link.is_up);
            let lower = lower.filter(|lower| !link.is_veth || lower.master.is_some());
            add(name, &link, lower.and_then(segment));
        }
    }
    all
}

/// The links of the calling thread's namespace, with their global addresses.
fn links() -> Vec<Link> {
    let addresses = dump(NETLINK_ROUTE, libc::RTM_GETADDR, &[0; 8]).unwrap();
    let rows = dump(NETLINK_ROUTE, libc::RTM_GETLINK, &[0; 16]).unwrap();
    let link = |row: &Vec<u8>| {
        let field = |kind| attribute(&row[16..], kind);
        let index = number(&row[4..]);
        let own = addresses
            .iter()
            .filter(|row| number(&row[4..]) == index && row[3] == libc::RT_SCOPE_UNIVERSE);
        let own = own.filter_map(|row| ip(attribute(&row[8..], libc::IFA_ADDRESS)?));
        let kind = field(libc::IFLA_LINKINFO).and_then(|all| attribute(all, libc::IFLA_INFO_KIND));
        Link {
            index,
            name: text(field(libc::IFLA_IFNAME).unwrap()),
            is_up: number(&row[8..]) & 1 == 1,
            is_veth: kind.map(text).as_deref() == Some("veth"),
            master: field(libc::IFLA_MASTER).map(number),
            lower: field(libc::IFLA_LINK).map(number),
            addresses: own.collect(),
        }
    };
    rows.iter().map(link).collect()
}
