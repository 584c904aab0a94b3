//! A network namespace's rtnetlink tables, formatted as lines for comparing snapshots.

use std::collections::HashMap;
use std::fmt::{Debug, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use libc::{NETLINK_NETFILTER, NETLINK_ROUTE};

use super::netlink::{dump, find_attribute, iter_attributes, parse_string, parse_u16, parse_u32};

const AF_INET: u8 = 2;
const AF_BRIDGE: u8 = 7;
const AF_INET6: u8 = 10;

/// The state of a namespace that can be read without running another program.
pub struct KernelTableDump {
    /// Each table's name and sorted lines.
    pub lines: Vec<(&'static str, Vec<String>)>,
    /// Whether any link has a qdisc other than the kernel's default.
    pub has_queues: bool,
    /// Whether any nftables table exists.
    pub has_nftables: bool,
}

type LinkNamesByIndex = HashMap<u32, String>;

impl KernelTableDump {
    /// Reads the tables of the calling thread's namespace.
    pub fn read() -> Self {
        // linux/if_link.h: IFLA_EXT_MASK.
        let links = |family, wanted: i32| {
            let mut body = vec![family];
            body.resize(16, 0);
            body.extend([8, 0, 29, 0]);
            body.extend(wanted.to_ne_bytes());
            dump_rtnetlink(libc::RTM_GETLINK, &body)
        };
        let mut all = links(0, libc::RTEXT_FILTER_SKIP_STATS);
        all.retain(|row| !is_fallback_device(row));
        let name = |row: &Vec<u8>| {
            Some((parse_u32(&row[4..]), parse_string(find_attribute(&row[16..], IFLA_IFNAME)?)))
        };
        let names: LinkNamesByIndex = all.iter().filter_map(name).collect();
        let mut of_interfaces: Vec<_> =
            all.iter().flat_map(|row| format_link_sysctls(row)).collect();
        of_interfaces.sort();
        let mut lines = vec![
            ("links", format_sorted_lines(&all, |row| format_link(row, &names))),
            ("settings of interfaces", of_interfaces),
        ];
        if lines[0].1.iter().any(|line| line.contains("kind=\"bridge\"")) {
            let ports = links(AF_BRIDGE, libc::RTEXT_FILTER_BRVLAN_COMPRESSED);
            lines.push(("vlans", format_sorted_lines(&ports, format_port_vlans)));
        }
        for (family, addresses, routes, rules) in [
            (AF_INET, "addresses -4", "routes -4", "rules -4"),
            (AF_INET6, "addresses -6", "routes -6", "rules -6"),
        ] {
            // A kernel without this address family dumps all families instead.
            let of_family = |question, length| {
                let mut body = vec![family];
                body.resize(length, 0);
                let mut found = dump_rtnetlink(question, &body);
                found.retain(|row| row[0] == family);
                found
            };
            let found = of_family(libc::RTM_GETADDR, 8);
            lines.push((addresses, format_sorted_lines(&found, |row| format_address(row, &names))));
            let found = of_family(libc::RTM_GETROUTE, 12);
            lines.push((routes, format_sorted_lines(&found, |row| format_route(row, &names))));
            let found = of_family(libc::RTM_GETRULE, 12);
            lines.push((rules, format_sorted_lines(&found, format_rule)));
        }
        Self {
            lines,
            has_queues: all.iter().any(|row| link_has_qdisc(row)) && has_configured_qdisc(),
            has_nftables: has_nftables(),
        }
    }
}

/// Loading a tunnel module, which any test may cause, adds its fallback device to every namespace.
/// Such a device is compared only once it is up.
fn is_fallback_device(link: &[u8]) -> bool {
    const FALLBACK_DEVICE_NAMES: &str =
        "erspan0 gre0 gretap0 ip6_vti0 ip6gre0 ip6tnl0 ip_vti0 sit0 tunl0";
    let name = find_attribute(&link[16..], IFLA_IFNAME).map(parse_string);
    let is_up = parse_u32(&link[8..]) & 1 == 1;
    !is_up && FALLBACK_DEVICE_NAMES.split(' ').any(|it| Some(it) == name.as_deref())
}

fn dump_rtnetlink(question: u16, body: &[u8]) -> Vec<Vec<u8>> {
    dump(NETLINK_ROUTE, question, body).unwrap()
}

/// Formats the rows of a table, and skips those for which `line` returns `None`.
fn format_sorted_lines(rows: &[Vec<u8>], line: impl Fn(&[u8]) -> Option<String>) -> Vec<String> {
    let mut lines: Vec<String> = rows.iter().filter_map(|row| line(row)).collect();
    lines.sort();
    lines
}

/// Whether a link has a qdisc that can queue packets.
fn link_has_qdisc(link: &[u8]) -> bool {
    let kind = find_attribute(&link[16..], IFLA_QDISC).map(parse_string);
    !matches!(kind.as_deref(), None | Some("noqueue" | "noop"))
}

/// Whether any qdisc has a handle. The kernel's default qdiscs have none.
fn has_configured_qdisc() -> bool {
    let queues = dump_rtnetlink(libc::RTM_GETQDISC, &[0; 20]);
    queues.iter().any(|queue| parse_u32(&queue[8..]) != 0)
}

fn has_nftables() -> bool {
    let question = (libc::NFNL_SUBSYS_NFTABLES << 8) | libc::NFT_MSG_GETTABLE;
    let tables = dump(NETLINK_NETFILTER, u16::try_from(question).unwrap(), &[0; 4]);
    // If the query fails, run nft anyway so that it reports the reason.
    tables.map_or(true, |tables| !tables.is_empty())
}

/// Appends a field to the line, unless `value` is `None`.
fn append_field(line: &mut String, name: &str, value: Option<impl Debug>) {
    if let Some(value) = value {
        let space = if line.is_empty() { "" } else { " " };
        write!(line, "{space}{name}={value:?}").unwrap();
    }
}

/// Parses an IPv4 or IPv6 address.
pub fn bytes_to_ip(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(Ipv4Addr::from).map(Into::into),
        _ => <[u8; 16]>::try_from(bytes).ok().map(Ipv6Addr::from).map(Into::into),
    }
}

/// Formats bytes as `02:00:00:00:00:01`.
fn bytes_to_hex(bytes: &[u8]) -> String {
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
fn format_link(row: &[u8], names: &LinkNamesByIndex) -> Option<String> {
    let field = |kind| find_attribute(&row[16..], kind);
    let name = parse_string(field(IFLA_IFNAME)?);
    // Open vSwitch creates these links with its first bridge, each time with another MAC.
    if ["ovs-netdev", "ovs-system"].contains(&name.as_str()) {
        return None;
    }
    let mut line = String::new();
    append_field(&mut line, "ifname", Some(name));
    append_field(&mut line, "ifalias", field(IFLA_IFALIAS).map(parse_string));
    let others = field(IFLA_PROP_LIST).map(|list| {
        let names = iter_attributes(list).map(|(_, name)| parse_string(name));
        names.collect::<Vec<_>>()
    });
    append_field(&mut line, "altnames", others);
    append_field(&mut line, "address", field(IFLA_ADDRESS).map(bytes_to_hex));
    append_field(&mut line, "mtu", field(IFLA_MTU).map(parse_u32));
    let master = field(IFLA_MASTER).map(|index| names.get(&parse_u32(index)));
    append_field(&mut line, "master", master.flatten());
    append_field(&mut line, "group", field(IFLA_GROUP).map(parse_u32));
    let queues = field(IFLA_NUM_TX_QUEUES).map(parse_u32);
    append_field(&mut line, "num_tx_queues", queues);
    let about = field(IFLA_LINKINFO).unwrap_or_default();
    let kind = find_attribute(about, IFLA_INFO_KIND).map(parse_string);
    let up = parse_u32(&row[8..]) & 1 == 1;
    append_field(&mut line, "up", Some(up));
    if kind.as_deref() == Some("bridge") {
        let data = find_attribute(about, IFLA_INFO_DATA).unwrap_or_default();
        let filtering = find_attribute(data, IFLA_BR_VLAN_FILTERING).map(|value| value[0]);
        append_field(&mut line, "vlan_filtering", filtering);
        let protocol = find_attribute(data, IFLA_BR_VLAN_PROTOCOL).map(bytes_to_hex);
        append_field(&mut line, "vlan_protocol", protocol);
    }
    append_field(&mut line, "kind", kind);
    Some(line)
}

/// An interface's sysctls in /proc/sys/net/ipv4/conf and ipv6/conf, by their numbers in linux/ip.h
/// and linux/ipv6.h. Reading the files would take a hundred calls per interface.
fn format_link_sysctls(row: &[u8]) -> Vec<String> {
    const IFLA_INET_CONF: u16 = 1;
    const IFLA_INET6_CONF: u16 = 2;
    const IFLA_INET6_TOKEN: u16 = 7;
    const IFLA_INET6_ADDR_GEN_MODE: u16 = 8;
    let name = find_attribute(&row[16..], IFLA_IFNAME).map(parse_string);
    let families = find_attribute(&row[16..], IFLA_AF_SPEC).unwrap_or_default();
    let of = |family: u8, kind| find_attribute(find_attribute(families, family.into())?, kind);
    let numbered = |family, kind, first: usize| {
        let (values, _) = of(family, kind).unwrap_or_default().as_chunks();
        (first..).zip(values.iter().copied().map(i32::from_ne_bytes))
    };
    let four = numbered(AF_INET, IFLA_INET_CONF, 1).map(|(at, value)| format!("ipv4 {at}={value}"));
    let six =
        numbered(AF_INET6, IFLA_INET6_CONF, 0).map(|(at, value)| format!("ipv6 {at}={value}"));
    let token =
        of(AF_INET6, IFLA_INET6_TOKEN).map(|value| format!("token={}", bytes_to_hex(value)));
    let mode =
        of(AF_INET6, IFLA_INET6_ADDR_GEN_MODE).map(|value| format!("addr_gen_mode={}", value[0]));
    let all = four.chain(six).chain(token).chain(mode);
    all.map(|setting| format!("{name:?} {setting}")).collect()
}

/// The VLANs of a port: flags and number of each, or of a range's ends (`struct bridge_vlan_info`
/// in linux/if_bridge.h).
fn format_port_vlans(row: &[u8]) -> Option<String> {
    const IFLA_BRIDGE_VLAN_INFO: u16 = 2;
    let all = iter_attributes(find_attribute(&row[16..], IFLA_AF_SPEC)?);
    let all = all.filter(|(kind, _)| *kind == IFLA_BRIDGE_VLAN_INFO);
    let all: Vec<_> = all.map(|(_, vlan)| (parse_u16(vlan), parse_u16(&vlan[2..]))).collect();
    if all.is_empty() {
        return None;
    }
    let mut line = String::new();
    append_field(&mut line, "ifname", find_attribute(&row[16..], IFLA_IFNAME).map(parse_string));
    append_field(&mut line, "vlans", Some(all));
    Some(line)
}

/// Formats an address (`struct ifaddrmsg`, linux/if_addr.h), unless it is link-local.
fn format_address(row: &[u8], names: &LinkNamesByIndex) -> Option<String> {
    const IFA_ADDRESS: u16 = 1;
    const IFA_LOCAL: u16 = 2;
    const IFA_LABEL: u16 = 3;
    const IFA_BROADCAST: u16 = 4;
    let field = |kind| find_attribute(&row[8..], kind);
    if row[3] == libc::RT_SCOPE_LINK {
        return None;
    }
    let mut line = format!("{:?}", names.get(&parse_u32(&row[4..]))?);
    let local = field(IFA_LOCAL).or_else(|| field(IFA_ADDRESS));
    append_field(&mut line, "local", local.and_then(bytes_to_ip));
    append_field(&mut line, "prefixlen", Some(row[1]));
    append_field(&mut line, "broadcast", field(IFA_BROADCAST).and_then(bytes_to_ip));
    append_field(&mut line, "scope", Some(row[3]));
    append_field(&mut line, "label", field(IFA_LABEL).map(parse_string));
    Some(line)
}

/// Formats a route (`struct rtmsg`, linux/rtnetlink.h). Skips the kernel's link-local and multicast
/// routes, and local IPv6 routes, which appear some time after their address.
fn format_route(row: &[u8], names: &LinkNamesByIndex) -> Option<String> {
    let field = |kind| find_attribute(&row[12..], kind);
    let (family, kind, protocol) = (row[0], row[7], row[5]);
    let to = field(libc::RTA_DST).and_then(bytes_to_ip);
    let own = family == AF_INET6 && kind == libc::RTN_LOCAL && protocol == libc::RTPROT_KERNEL;
    let kept = matches!(to, Some(IpAddr::V6(to)) if [0xfe80, 0xff00].contains(&to.segments()[0]));
    // Cloned routes are cached path information, not configuration.
    let learnt = parse_u32(&row[8..]) & libc::RTM_F_CLONED != 0;
    if own || kept || learnt {
        return None;
    }
    let mut line = String::new();
    append_field(&mut line, "type", Some(kind));
    append_field(&mut line, "dst", to);
    append_field(&mut line, "length", Some(row[1]));
    append_field(&mut line, "gateway", field(libc::RTA_GATEWAY).and_then(bytes_to_ip));
    append_field(&mut line, "via", field(libc::RTA_VIA).map(bytes_to_hex));
    let device = field(libc::RTA_OIF).map(|index| names.get(&parse_u32(index)));
    append_field(&mut line, "dev", device.flatten());
    append_field(&mut line, "table", field(libc::RTA_TABLE).map(parse_u32));
    append_field(&mut line, "protocol", Some(protocol));
    append_field(&mut line, "scope", Some(row[6]));
    append_field(&mut line, "metric", field(libc::RTA_PRIORITY).map(parse_u32));
    append_field(&mut line, "prefsrc", field(libc::RTA_PREFSRC).and_then(bytes_to_ip));
    append_field(&mut line, "pref", field(libc::RTA_PREF).map(bytes_to_hex));
    Some(line)
}

/// Formats a whole rule (`struct fib_rule_hdr`, linux/fib_rules.h), since no field changes by itself.
fn format_rule(row: &[u8]) -> Option<String> {
    const FRA_PRIORITY: u16 = 6;
    const FRA_TABLE: u16 = 15;
    let mut line = String::new();
    let field = |kind| find_attribute(&row[12..], kind).map(parse_u32);
    append_field(&mut line, "priority", field(FRA_PRIORITY));
    append_field(&mut line, "table", field(FRA_TABLE));
    append_field(&mut line, "all", Some(bytes_to_hex(row)));
    Some(line)
}
