//! The nftables tables of the host and of each router.
//!
//! A rule's comment is part of the kernel's state: with other words, each upgraded host replaces the table.
//!
//! An `accept` ends only its own chain, so the drops in other tables still hold.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::names::{self, UPLINK, UPLINKS, prefixed};
use super::ports::PortMap;
use super::{Nat, Overlay};
use crate::registry::fabric::Hosts;
use crate::spec::{IfName, MARK, StoreId, Transport};
use crate::sys::firewall::End::{self, Destination, Source};
use crate::sys::firewall::Term::{self, Accept, Drop, Masquerade, Translated, Within};
use crate::sys::firewall::{
    self, At, Element, Family, Field, LastingChain, LastingRule, LastingTable, Set, Value,
};

pub const NAT_TABLE: &str = "netpipe-nat";
pub const ROUTER_TABLE: &str = "netpipe-router";
pub const TRANSPORT_TABLE: &str = "netpipe-fabric";

/// The priorities that nft calls `raw`, `filter` and `srcnat`.
const RAW: i32 = -300;
const FILTER: i32 = 0;
const SRCNAT: i32 = 100;

/// Behind the agent's port 53, and before the engines' translations at -100: an engine does not know
/// netpipe's ports, so it may publish one of them again.
const DSTNAT: i32 = -105;

/// ICMPv6's neighbour solicitation and advertisement, which connection tracking ignores.
const NEIGHBOURS: [u8; 2] = [135, 136];

/// The bridges of engines. Older releases of these protect their containers by FORWARD's policy alone.
const ENGINES: [&str; 2] = ["docker*", "podman*"];

fn link(end: End, name: &str) -> Term {
    Term::Link(end, name.to_owned())
}

fn other(end: End, name: &str) -> Term {
    Term::NotLink(end, name.to_owned())
}

/// A rule as its comment and its terms.
macro_rules! rule {
    ($why:expr => $($term:expr),+) => {
        LastingRule { why: $why, terms: vec![$($term),+] }
    };
}

fn chain(name: &'static str, at: At, priority: i32, rules: Vec<LastingRule>) -> LastingChain {
    LastingChain {
        name,
        hook: Some((at, priority)),
        is_nat: matches!(priority, DSTNAT | SRCNAT),
        rules,
    }
}

/// The comment by which a table shows whose it is.
pub fn table_owner(store: StoreId) -> String {
    format!("{MARK}{store}")
}

/// A table with the maps of published ports.
fn table(name: &'static str, store: StoreId, chains: Vec<LastingChain>) -> LastingTable {
    LastingTable {
        name,
        owner: table_owner(store),
        chains,
        sets: PortMap::sets(),
        elements: BTreeSet::new(),
    }
}

fn loopback() -> IpNetwork {
    prefixed(Ipv4Addr::new(127, 0, 0, 0).into(), 8)
}

fn link_local() -> [IpNetwork; 2] {
    [
        prefixed(Ipv4Addr::new(169, 254, 0, 0).into(), 16),
        prefixed(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).into(), 10),
    ]
}

/// Nothing that arrives by these links may begin a connection to this namespace.
fn closed(links: &str, why: &'static str) -> Vec<LastingRule> {
    let from = || link(Source, links);
    let discovery = |kind| rule!("neighbour discovery" => from(), Term::Icmp6(kind), Accept);
    let mut rules = Vec::from(NEIGHBOURS.map(discovery));
    rules.push(rule!("answers" => from(), Term::Established, Accept));
    rules.push(rule!(why => from(), Drop));
    rules
}

/// All packets between a tenant's routed containers, and between its networks, pass `forward` in both
/// directions. So rules between containers need only be appended there.
pub(super) fn router_table(store: StoreId, internal: &[IpNetwork]) -> LastingTable {
    let (from, to) = (|| link(Source, UPLINK), || link(Destination, UPLINK));
    let source = rule!("nobody sends as another" => other(Source, "lo"), Term::WrongWay, Drop);
    let ports = Family::ALL.map(|family| {
        let by_address = false;
        rule!("published ports" => from(), PortMap { family, by_address }.dnat())
    });
    let mut forward = vec![
        rule!("answers" => Term::Established, Accept),
        rule!("no connection" => Term::Invalid, Drop),
        rule!("published ports" => from(), Translated, Accept),
        rule!("no way in" => from(), Drop),
    ];
    // Amazon's metadata service has an address for IPv6 that is not link-local.
    let metadata = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);
    let metadata = prefixed(metadata.into(), 128);
    for subnet in link_local().into_iter().chain([metadata]) {
        forward.push(rule!("link-local addresses" => to(), Within(Destination, subnet), Drop));
    }
    for subnet in internal {
        forward.push(rule!("internal network" => to(), Within(Source, *subnet), Drop));
    }
    let translate = vec![rule!("way out" => to(), Masquerade)];
    let chains = vec![
        chain("source", At::Prerouting, RAW, vec![source]),
        chain("publish", At::Prerouting, DSTNAT, ports.into()),
        chain("input", At::Input, FILTER, closed(UPLINK, "no way in")),
        chain("forward", At::Forward, FILTER, forward),
        chain("translate", At::Postrouting, SRCNAT, translate),
    ];
    table(ROUTER_TABLE, store, chains)
}

/// Lets only the hosts of a fabric send its packets. The rules know them by their VNI or key, so other
/// tunnels on the same port are left alone.
pub(super) fn transport_table(
    own: &Overlay,
    hosts: &Hosts,
    store: StoreId,
) -> Option<LastingTable> {
    let packets = match own.transport {
        Transport::Wireguard => return None,
        Transport::Vxlan => [
            Term::Port(firewall::Transport::Udp, Destination, own.port?),
            Term::Bits(12, vec![0xf0], vec![names::VNI_START]),
        ],
        Transport::Gre => [
            Term::Protocol(libc::IPPROTO_GRE as u8),
            Term::Bits(4, vec![0xff; 4], names::GRE_KEY.to_be_bytes().into()),
        ],
    };
    let transport_rule = |why, more: &[Term]| LastingRule {
        why,
        terms: [&packets, more].concat(),
    };
    let family = Family::of(own.local);
    let key = Field::Address(family, Source);
    let set = Set::new(Set::name_for("hosts", family), &[key.key_type()], &[]);
    let is_host = Term::In(set.name.clone(), vec![key]);
    let untracked = || transport_rule("each direction has other ports", &[Term::NoTrack]);
    let forged = transport_rule("no container sends as a host", &[Term::WrongWay, Drop]);
    let input = vec![
        // A term of connection tracking has the kernel join fragments before any rule, so that none hides the VNI.
        transport_rule("needs whole packets", &[Term::Invalid, Drop]),
        transport_rule("hosts of the fabric", &[is_host, Accept]),
        transport_rule("strangers", &[Drop]),
    ];
    // NAT would give them this host's address.
    let forward = vec![transport_rule("no container sends as a host", &[Drop])];
    let chains = vec![
        chain("source", At::Prerouting, RAW, vec![forged, untracked()]),
        chain("own", At::Output, RAW, vec![untracked()]),
        chain("input", At::Input, FILTER, input),
        chain("forward", At::Forward, FILTER, forward),
    ];
    let addresses = own.peers(hosts).map(|(_, vtep)| vtep.address);
    let addresses = addresses.filter(|ip| ip.is_ipv6() == own.local.is_ipv6());
    let element = |ip| Element::new(&set.name, &[Value::Address(ip)], &[]);
    Some(LastingTable {
        elements: addresses.map(element).collect(),
        sets: vec![set],
        ..table(TRANSPORT_TABLE, store, chains)
    })
}

impl Nat {
    /// `opened` are the links that forward a family only because NAT needs it.
    pub fn table(&self, store: StoreId, opened: &BTreeSet<(IfName, Family)>) -> LastingTable {
        let [_, local] = link_local();
        // Translated, a neighbour's packet for 127.0.0.1 would no longer be a martian.
        let publish = published(&[loopback(), local]);
        // The kernel cannot send from ::1 to another link. Refused at once, a client tries 127.0.0.1.
        let publish_own = published(&[prefixed(Ipv6Addr::LOCALHOST.into(), 128), local]);
        let input = closed(UPLINKS, "the host's own services");
        let chains = vec![
            chain("source", At::Prerouting, RAW, self.raw()),
            chain("publish", At::Prerouting, DSTNAT, publish),
            chain("publish_own", At::Output, DSTNAT, publish_own),
            chain("input", At::Input, FILTER, input),
            chain("forward", At::Forward, FILTER, self.forward(opened)),
            chain("translate", At::Postrouting, SRCNAT, self.translate()),
        ];
        table(NAT_TABLE, store, chains)
    }

    /// The uplinks, and the bridges with a gateway.
    fn links(&self) -> BTreeSet<&str> {
        let bridges = self.gateways.iter().map(|(_, bridge, _)| bridge.as_str());
        bridges.chain([UPLINKS]).collect()
    }

    fn bridges(&self) -> impl Iterator<Item = (&str, IpNetwork)> {
        let bridges = self.sources.iter().filter(|(link, _)| link != UPLINKS);
        bridges.map(|(link, subnet)| (link.as_str(), *subnet))
    }

    fn raw(&self) -> Vec<LastingRule> {
        let mut rules = Vec::new();
        for end in [Source, Destination] {
            for name in self.links() {
                let from = link(Source, name);
                rules.push(rule!("the host's loopback" => from, Within(end, loopback()), Drop));
            }
            // With br_netfilter, the host would track and translate the frames of all tenants as one.
            for (bridge, subnet) in &self.bridged {
                let from = link(Source, bridge.as_str());
                rules.push(rule!("a tenant's VLAN" => from, Within(end, *subnet), Term::NoTrack));
            }
        }
        rules
    }

    fn forward(&self, opened: &BTreeSet<(IfName, Family)>) -> Vec<LastingRule> {
        let mut rules = vec![
            rule!("answers" => Term::Established, Accept),
            rule!("published ports" => Translated, Accept),
            rule!("no way in" => link(Destination, UPLINKS), Drop),
        ];
        for (bridge, subnet) in self.bridges() {
            let way_in = |comment, from, verdict| {
                let to = link(Destination, bridge);
                rule!(comment => from, to, Within(Destination, subnet), verdict)
            };
            if self.open.contains(&subnet) {
                rules.push(way_in("no way in", link(Source, UPLINKS), Drop));
                rules.push(way_in("CNI's routes", other(Source, bridge), Accept));
            } else {
                rules.push(way_in("no way in", other(Source, bridge), Drop));
            }
        }
        for name in self.links() {
            let (from, away) = (|| link(Source, name), other(Destination, name));
            // NAT skips these, so they would leave with their own address.
            rules.push(rule!("no connection" => from(), away, Term::Invalid, Drop));
            let is_other = |engine: &&str| !name.starts_with(engine.trim_end_matches('*'));
            for engine in ENGINES.into_iter().filter(is_other) {
                rules.push(rule!("an engine's network" => from(), link(Destination, engine), Drop));
            }
        }
        for (name, family) in opened {
            let from = link(Source, name.as_str());
            let away = other(Destination, name.as_str());
            rules.push(rule!("the host is no router" => Term::IsFamily(*family), from, away, Drop));
        }
        rules
    }

    fn translate(&self) -> Vec<LastingRule> {
        let mut rules = vec![rule!("way out" => link(Source, UPLINKS), Masquerade)];
        for (bridge, subnet) in self.bridges() {
            let own = || Within(Source, subnet);
            rules.push(rule!("way out" => link(Source, bridge), own(), Masquerade));
            // br_netfilter bridges these after their translation, so they come from no link.
            let (to, inside) = (link(Destination, bridge), Within(Destination, subnet));
            rules.push(
                rule!("ports on the same bridge" => to, own(), inside, Translated, Masquerade),
            );
        }
        for name in self.links() {
            let to = link(Destination, name);
            rules.push(rule!("ports at 127.0.0.1" => to, Within(Source, loopback()), Masquerade));
        }
        rules
    }
}

/// Translates the published ports at all addresses of the host but these.
fn published(except: &[IpNetwork]) -> Vec<LastingRule> {
    let skip =
        |subnet: &IpNetwork| rule!("no published ports" => Within(Destination, *subnet), Accept);
    let mut rules: Vec<_> = except.iter().map(skip).collect();
    for by_address in [true, false] {
        let map = |family| PortMap { family, by_address }.dnat();
        rules.extend(
            Family::ALL.map(|family| rule!("published ports" => Term::ToLocal, map(family))),
        );
    }
    rules
}
