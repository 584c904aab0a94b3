//! What rtnetlink tells of a network namespace, as lines that two moments can be compared by.

use std::collections::HashMap;
use std::fmt::{Debug, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};

use super::netlink::{attribute, attributes, dump, number, short, text};

const IPV4: u8 = 2;
const BRIDGE: u8 = 7;
const IPV6: u8 = 10;

/// What is read of a namespace without any other program.
pub struct Tables {
    /// Sorted lines by what they are of.
    pub lines: Vec<(&'static str, Vec<String>)>,
    /// Whether a link has a queue that somebody gave it.
    pub has_queues: bool,
    /// Whether nft has something to list.
    pub has_nftables: bool,
}

/// The links' names by their indexes.
type Names = HashMap<u32, String>;

impl Tables {
    /// Reads those of the calling thread's namespace.
    pub fn read() -> Self {
        // linux/if_link.h: IFLA_EXT_MASK.
        let links = |family, wanted: i32| {
            let mut body = vec![family];
            body.resize(16, 0);
            body.extend([8, 0, 29, 0]);
            body.extend(wanted.to_ne_bytes());
            rows(libc::RTM_GETLINK, &body)
        };
        let mut all = links(0, libc::RTEXT_FILTER_SKIP_STATS);
        all.retain(|row| !is_fallback_device(row));
        let name =
            |row: &Vec<u8>| Some((number(&row[4..]), text(attribute(&row[16..], IFLA_IFNAME)?)));
        let names: Names = all.iter().filter_map(name).collect();
        let mut of_interfaces: Vec<_> = all.iter().flat_map(|row| settings(row)).collect();
        of_interfaces.sort();
        let mut lines = vec![
            ("links", sorted(&all, |row| link(row, &names))),
            ("settings of interfaces", of_interfaces),
        ];
        if lines[0]
            .1
            .iter()
            .any(|line| line.contains("kind=\"bridge\""))
        {
            let ports = links(BRIDGE, libc::RTEXT_FILTER_BRVLAN_COMPRESSED);
            lines.push(("vlans", sorted(&ports, vlans)));
        }
        for (family, addresses, routes, rules) in [
            (IPV4, "addresses -4", "routes -4", "rules -4"),
            (IPV6, "addresses -6", "routes -6", "rules -6"),
        ] {
            // A kernel without the family answers for all that it has.
            let of_family = |question, length| {
                let mut body = vec![family];
                body.resize(length, 0);
                let mut found = rows(question, &body);
                found.retain(|row| row[0] == family);
                found
            };
            let found = of_family(libc::RTM_GETADDR, 8);
            lines.push((addresses, sorted(&found, |row| address(row, &names))));
            let found = of_family(libc::RTM_GETROUTE, 12);
            lines.push((routes, sorted(&found, |row| route(row, &names))));
            let found = of_family(libc::RTM_GETRULE, 12);
            lines.push((rules, sorted(&found, rule)));
        }
        Self {
            lines,
            has_queues: all.iter().any(|row| queues(row)) && has_handles(),
            has_nftables: has_nftables(),
        }
    }
}

/// A module for tunnels adds its device to every namespace when any test makes the kernel load it.
/// It counts only once somebody has set it up.
fn is_fallback_device(link: &[u8]) -> bool {
    const NAMES: &str = "erspan0 gre0 gretap0 ip6_vti0 ip6gre0 ip6tnl0 ip_vti0 sit0 tunl0";
    let name = attribute(&link[16..], IFLA_IFNAME).map(text);
    let is_up = number(&link[8..]) & 1 == 1;
    !is_up && NAMES.split(' ').any(|it| Some(it) == name.as_deref())
}

fn rows(question: u16, body: &[u8]) -> Vec<Vec<u8>> {
    dump(NETLINK_ROUTE, question, body).unwrap()
}

/// The rows of a table, each made a line.
fn sorted(rows: &[Vec<u8>], line: impl Fn(&[u8]) -> Option<String>) -> Vec<String> {
    let mut lines: Vec<String> = rows.iter().filter_map(|row| line(row)).collect();
    lines.sort();
    lines
}

/// Whether packets may wait for a link.
fn queues(link: &[u8]) -> bool {
    let kind = attribute(&link[16..], IFLA_QDISC).map(text);
    !matches!(kind.as_deref(), None | Some("noqueue" | "noop"))
}

/// Whether a queue has a handle: the kernel's default has none.
fn has_handles() -> bool {
    let queues = rows(libc::RTM_GETQDISC, &[0; 20]);
    queues.iter().any(|queue| number(&queue[8..]) != 0)
}

fn has_nftables() -> bool {
    let question = (libc::NFNL_SUBSYS_NFTABLES << 8) | libc::NFT_MSG_GETTABLE;
    let tables = dump(NETLINK_NETFILTER, u16::try_from(question).unwrap(), &[0; 4]);
    // What cannot be asked here nft has to explain.
    tables.map_or(true, |tables| !tables.is_empty())
}

/// Adds a field that a row has.
fn put(line: &mut String, name: &str, value: Option<impl Debug>) {
    if let Some(value) = value {
        let space = if line.is_empty() { "" } else { " " };
        write!(line, "{space}{name}={value:?}").unwrap();
    }
}

/// An address as people write it, of either family.
pub fn ip(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes)
            .ok()
            .map(Ipv4Addr::from)
            .map(Into::into),
        _ => <[u8; 16]>::try_from(bytes)
            .ok()
            .map(Ipv6Addr::from)
            .map(Into::into),
    }
}

/// The text of bytes: `02:00:00:00:00:01`.
fn hex(bytes: &[u8]) -> String {
    let bytes: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    bytes.join(":")
}

// linux/if_link.h.
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_QDISC: u16 = 6;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_IFALIAS: u16 = 20;
const IFLA_AF_SPEC: u16 = 26;
const IFLA_GROUP: u16 = 27;
const IFLA_NUM_TX_QUEUES: u16 = 31;
const IFLA_PROP_LIST: u16 = 52;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const IFLA_BR_VLAN_FILTERING: u16 = 7;
const IFLA_BR_VLAN_PROTOCOL: u16 = 8;

/// A link (`struct ifinfomsg` and its attributes).
fn link(row: &[u8], names: &Names) -> Option<String> {
    let field = |kind| attribute(&row[16..], kind);
    let name = text(field(IFLA_IFNAME)?);
    // Open vSwitch's own, which come with its first bridge, each time with another MAC.
    if ["ovs-netdev", "ovs-system"].contains(&name.as_str()) {
        return None;
    }
    let mut line = String::new();
    put(&mut line, "ifname", Some(name));
    put(&mut line, "ifalias", field(IFLA_IFALIAS).map(text));
    let others = field(IFLA_PROP_LIST).map(|list| {
        let names = attributes(list).map(|(_, name)| text(name));
        names.collect::<Vec<_>>()
    });
    put(&mut line, "altnames", others);
    put(&mut line, "address", field(IFLA_ADDRESS).map(hex));
    put(&mut line, "mtu", field(IFLA_MTU).map(number));
    let master = field(IFLA_MASTER).map(|index| names.get(&number(index)));
    put(&mut line, "master", master.flatten());
    put(&mut line, "group", field(IFLA_GROUP).map(number));
    let queues = field(IFLA_NUM_TX_QUEUES).map(number);
    put(&mut line, "num_tx_queues", queues);
    let about = field(IFLA_LINKINFO).unwrap_or_default();
    let kind = attribute(about, IFLA_INFO_KIND).map(text);
    let up = number(&row[8..]) & 1 == 1;
    put(&mut line, "up", Some(up));
    if kind.as_deref() == Some("bridge") {
        let data = attribute(about, IFLA_INFO_DATA).unwrap_or_default();
        let filtering = attribute(data, IFLA_BR_VLAN_FILTERING).map(|value| value[0]);
        put(&mut line, "vlan_filtering", filtering);
        let protocol = attribute(data, IFLA_BR_VLAN_PROTOCOL).map(hex);
        put(&mut line, "vlan_protocol", protocol);
    }
    put(&mut line, "kind", kind);
    Some(line)
}

/// An interface's settings, all that are in /proc/sys/net/ipv4/conf and ipv6/conf, by their numbers
/// in linux/ip.h and linux/ipv6.h. The files would be a hundred calls for each interface.
fn settings(row: &[u8]) -> Vec<String> {
    const IFLA_INET_CONF: u16 = 1;
    const IFLA_INET6_CONF: u16 = 2;
    const IFLA_INET6_TOKEN: u16 = 7;
    const IFLA_INET6_ADDR_GEN_MODE: u16 = 8;
    let name = attribute(&row[16..], IFLA_IFNAME).map(text);
    let families = attribute(&row[16..], IFLA_AF_SPEC).unwrap_or_default();
    let of = |family: u8, kind| attribute(attribute(families, family.into())?, kind);
    let numbered = |family, kind, first: usize| {
        let values = of(family, kind).unwrap_or_default().chunks_exact(4);
        (first..).zip(values.map(|value| number(value).cast_signed()))
    };
    let four = numbered(IPV4, IFLA_INET_CONF, 1).map(|(at, value)| format!("ipv4 {at}={value}"));
    let six = numbered(IPV6, IFLA_INET6_CONF, 0).map(|(at, value)| format!("ipv6 {at}={value}"));
    let token = of(IPV6, IFLA_INET6_TOKEN).map(|value| format!("token={}", hex(value)));
    let mode =
        of(IPV6, IFLA_INET6_ADDR_GEN_MODE).map(|value| format!("addr_gen_mode={}", value[0]));
    let all = four.chain(six).chain(token).chain(mode);
    all.map(|setting| format!("{name:?} {setting}")).collect()
}

/// The VLANs of a port: flags and number of each, or of a range's ends (`struct bridge_vlan_info`
/// in linux/if_bridge.h).
fn vlans(row: &[u8]) -> Option<String> {
    const IFLA_BRIDGE_VLAN_INFO: u16 = 2;
    let all = attributes(attribute(&row[16..], IFLA_AF_SPEC)?);
    let all = all.filter(|(kind, _)| *kind == IFLA_BRIDGE_VLAN_INFO);
    let all: Vec<_> = all
        .map(|(_, vlan)| (short(vlan), short(&vlan[2..])))
        .collect();
    if all.is_empty() {
        return None;
    }
    let mut line = String::new();
    put(
        &mut line,
        "ifname",
        attribute(&row[16..], IFLA_IFNAME).map(text),
    );
    put(&mut line, "vlans", Some(all));
    Some(line)
}

/// An address (`struct ifaddrmsg`, linux/if_addr.h), unless it is one of the link alone.
fn address(row: &[u8], names: &Names) -> Option<String> {
    const IFA_ADDRESS: u16 = 1;
    const IFA_LOCAL: u16 = 2;
    const IFA_LABEL: u16 = 3;
    const IFA_BROADCAST: u16 = 4;
    let field = |kind| attribute(&row[8..], kind);
    if row[3] == libc::RT_SCOPE_LINK {
        return None;
    }
    let mut line = format!("{:?}", names.get(&number(&row[4..]))?);
    let local = field(IFA_LOCAL).or_else(|| field(IFA_ADDRESS));
    put(&mut line, "local", local.and_then(ip));
    put(&mut line, "prefixlen", Some(row[1]));
    put(&mut line, "broadcast", field(IFA_BROADCAST).and_then(ip));
    put(&mut line, "scope", Some(row[3]));
    put(&mut line, "label", field(IFA_LABEL).map(text));
    Some(line)
}

/// A route (`struct rtmsg`, linux/rtnetlink.h), unless it is one that the kernel keeps for link-local
/// and multicast traffic, or to an IPv6 address of the host's own: that comes some time after the
/// address, which is compared.
fn route(row: &[u8], names: &Names) -> Option<String> {
    let field = |kind| attribute(&row[12..], kind);
    let (family, kind, protocol) = (row[0], row[7], row[5]);
    let to = field(libc::RTA_DST).and_then(ip);
    let own = family == IPV6 && kind == libc::RTN_LOCAL && protocol == libc::RTPROT_KERNEL;
    let kept = matches!(to, Some(IpAddr::V6(to)) if [0xfe80, 0xff00].contains(&to.segments()[0]));
    // What was learnt of a path, and not set.
    let learnt = number(&row[8..]) & libc::RTM_F_CLONED != 0;
    if own || kept || learnt {
        return None;
    }
    let mut line = String::new();
    put(&mut line, "type", Some(kind));
    put(&mut line, "dst", to);
    put(&mut line, "length", Some(row[1]));
    put(&mut line, "gateway", field(libc::RTA_GATEWAY).and_then(ip));
    put(&mut line, "via", field(libc::RTA_VIA).map(hex));
    let device = field(libc::RTA_OIF).map(|index| names.get(&number(index)));
    put(&mut line, "dev", device.flatten());
    put(&mut line, "table", field(libc::RTA_TABLE).map(number));
    put(&mut line, "protocol", Some(protocol));
    put(&mut line, "scope", Some(row[6]));
    put(&mut line, "metric", field(libc::RTA_PRIORITY).map(number));
    put(&mut line, "prefsrc", field(libc::RTA_PREFSRC).and_then(ip));
    put(&mut line, "pref", field(libc::RTA_PREF).map(hex));
    Some(line)
}

/// A rule (`struct fib_rule_hdr`, linux/fib_rules.h): all of it, for nothing in it changes by itself.
fn rule(row: &[u8]) -> Option<String> {
    const FRA_PRIORITY: u16 = 6;
    const FRA_TABLE: u16 = 15;
    let mut line = String::new();
    let field = |kind| attribute(&row[12..], kind).map(number);
    put(&mut line, "priority", field(FRA_PRIORITY));
    put(&mut line, "table", field(FRA_TABLE));
    put(&mut line, "all", Some(hex(row)));
    Some(line)
}
