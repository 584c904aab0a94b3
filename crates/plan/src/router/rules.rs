//! The nftables tables of the host and of each router.
//!
//! A rule's comment is part of the kernel's state: with other words, each upgraded host replaces the table.
//!
//! An `accept` ends only its own chain, so the drops in other tables still hold.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::names::{UPLINK, UPLINKS, prefixed};
use super::ports::PortMap;
use super::{Nat, Overlay, access, ingress, tunnels};
use netpipe_spec::{IfName, MARK, StoreId};
use netpipe_sys::firewall::End::{self, Destination, Source};
use netpipe_sys::firewall::Term::{self, Accept, Drop, Masquerade, Translated, Within};
use netpipe_sys::firewall::{
    At, Family, Helper, LastingChain, LastingRule, LastingTable, Layer, Set,
};

pub const NAT_TABLE: &str = "netpipe-nat";
pub const ROUTER_TABLE: &str = "netpipe-router";
pub const TRANSPORT_TABLE: &str = "netpipe-fabric";

/// The priorities that nft calls `raw`, `filter` and `srcnat`.
pub(super) const RAW: i32 = -300;
pub(super) const FILTER: i32 = 0;
pub(super) const SRCNAT: i32 = 100;

/// Behind the administrator's rules in iptables (100) and firewalld (110). The first translation of a connection counts.
const LAST_SRCNAT: i32 = 120;

/// Behind all translations of the source. In `postrouting`, only a routed packet has a link by which it came, so a
/// rule for that link leaves alone the frames that br_netfilter shows to `forward`.
pub(super) const LEAVING: i32 = 200;

/// Behind the agent's port 53, and before the engines' translations at -100: an engine does not know
/// netpipe's ports, so it may publish one of them again.
const DSTNAT: i32 = -105;

/// ICMPv6's neighbour solicitation and advertisement, which connection tracking ignores.
const NEIGHBOURS: [u8; 2] = [135, 136];

/// The bridges of engines. Older releases of these protect their containers by FORWARD's policy alone.
const ENGINES: [&str; 2] = ["docker*", "podman*"];

pub(super) fn link(end: End, name: &str) -> Term {
    Term::Link(end, name.to_owned())
}

pub(super) fn other(end: End, name: &str) -> Term {
    Term::NotLink(end, name.to_owned())
}

/// A rule as its comment and its terms.
macro_rules! rule {
    ($why:expr => $($term:expr),+) => {
        netpipe_sys::firewall::LastingRule { why: $why, terms: vec![$($term),+] }
    };
}
pub(super) use rule;

/// A chain that is jumped to.
pub(super) fn branch(name: &'static str, rules: Vec<LastingRule>) -> LastingChain {
    LastingChain {
        name,
        hook: None,
        is_nat: false,
        rules,
    }
}

pub(super) fn chain(
    name: &'static str,
    at: At,
    priority: i32,
    rules: Vec<LastingRule>,
) -> LastingChain {
    LastingChain {
        name,
        hook: Some((at, priority)),
        is_nat: matches!(priority, DSTNAT | SRCNAT | LAST_SRCNAT),
        rules,
    }
}

/// The comment by which a table shows whose it is.
pub fn table_owner(store: StoreId) -> String {
    format!("{MARK}{store}")
}

/// A table without sets.
pub(super) fn table(name: &'static str, store: StoreId, chains: Vec<LastingChain>) -> LastingTable {
    LastingTable {
        layer: Layer::Inet,
        name,
        owner: table_owner(store),
        chains,
        sets: Vec::new(),
        elements: BTreeSet::new(),
    }
}

fn ipv6() -> Term {
    Term::IsFamily(Family::V6)
}

fn bridge(end: End) -> Term {
    Term::LinkKind(end, "bridge")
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

/// The rules that keep a tenant apart. Its access lists are in a table of their own, because `forward` accepts
/// answers without a look at them.
pub(super) fn router_table(
    store: StoreId,
    (translated, internal): (&[IpNetwork], &[IpNetwork]),
    (private, helpers): (Option<Ipv4Addr>, &[Helper]),
    overlay: Option<&Overlay>,
    (limit, groups): (LastingChain, Set),
) -> LastingTable {
    let (from, to) = (|| link(Source, UPLINK), || link(Destination, UPLINK));
    let mut source = Vec::from_iter(overlay.and_then(Overlay::unchecked));
    source.extend(overlay.map(|_| ingress::exemption()));
    source.push(rule!("nobody sends as another" => other(Source, "lo"), Term::WrongWay, Drop));
    // On most kernels, a translation adjusts TCP's sequence numbers only for a helper that was set before it.
    let help = |way: Term| {
        let port = |it: &Helper| Term::Port(it.transport, Destination, it.port);
        Vec::from_iter(
            helpers
                .iter()
                .map(|it| rule!("helper" => way.clone(), port(it), Term::Help(*it))),
        )
    };
    let mut ports = help(from());
    ports.extend(Family::ALL.map(|family| {
        let by_address = false;
        rule!("published ports" => from(), PortMap { family, by_address }.dnat())
    }));
    let mut forward = Vec::from_iter(overlay.and_then(Overlay::sent_by_tenant));
    forward.extend([
        rule!("answers" => Term::Established, Accept),
        rule!("no connection" => Term::Invalid, Drop),
        rule!("published ports" => from(), Translated, Accept),
        rule!("no way in" => from(), Drop),
    ]);
    // Amazon's metadata service has an address for IPv6 that is not link-local.
    let metadata = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);
    let metadata = prefixed(metadata.into(), 128);
    for subnet in link_local().into_iter().chain([metadata]) {
        forward.push(rule!("link-local addresses" => to(), Within(Destination, subnet), Drop));
    }
    for subnet in internal {
        // The client gets an error at once, as in Docker. The second rule is for a kernel that cannot reject.
        let from = || Within(Source, *subnet);
        forward
            .extend([Term::Reject, Drop].map(|end| rule!("internal network" => to(), from(), end)));
    }
    if !internal.is_empty() {
        // A container of an internal network may have a second address, from Docker's allocator.
        let allowed = |from| rule!("outbound access" => to(), Within(Source, from), Accept);
        forward.extend(translated.iter().copied().map(allowed));
        forward.extend([Term::Reject, Drop].map(|end| rule!("internal network" => to(), end)));
    }
    // A chain of NAT sees only the first packet of each connection.
    let mut translate = vec![rule!("new connections" => to(), Term::Jump(limit.name))];
    translate.extend(help(to()));
    translate.extend(private.map(|ip| rule!("outbound access" => to(), Term::Snat(ip))));
    translate.push(rule!("way out" => to(), Masquerade));
    let chains = vec![
        chain("source", At::Prerouting, RAW, source),
        chain("publish", At::Prerouting, DSTNAT, ports),
        chain("input", At::Input, FILTER, closed(UPLINK, "no way in")),
        chain("forward", At::Forward, FILTER, forward),
        chain("translate", At::Postrouting, SRCNAT, translate),
        limit,
    ];
    LastingTable {
        sets: [PortMap::sets(), vec![groups]].concat(),
        ..table(ROUTER_TABLE, store, chains)
    }
}

/// What the host forwards only because NAT needs it.
#[derive(Debug, Default)]
pub struct Opened {
    pub links: BTreeSet<(IfName, Family)>,
    /// Set if IPv6 was turned on for all links at once, with those that may forward for direct routes.
    pub all_ipv6_but: Option<BTreeSet<IfName>>,
}

impl Nat {
    pub fn table(&self, store: StoreId, opened: &Opened) -> LastingTable {
        let [_, local] = link_local();
        // Translated, a neighbour's packet for 127.0.0.1 would no longer be a martian.
        let publish = published(&[loopback(), local]);
        // The kernel cannot send from ::1 to another link. Refused at once, a client tries 127.0.0.1.
        let publish_own = published(&[prefixed(Ipv6Addr::LOCALHOST.into(), 128), local]);
        let input = closed(UPLINKS, "the host's own services");
        let guard = tunnels::chain();
        let guarded = |name| rule!("tunnels" => link(Source, name), Term::Jump(guard.name));
        let mut leaving = Vec::from_iter(self.links().into_iter().map(guarded));
        let between = opened
            .all_ipv6_but
            .as_ref()
            .map(|routes| self.between_bridges(routes));
        leaving.extend(between.iter().map(|chain| {
            rule!("routed" => ipv6(), bridge(Source), bridge(Destination), Term::Jump(chain.name))
        }));
        let mut chains = vec![
            chain("source", At::Prerouting, RAW, self.raw()),
            chain("publish", At::Prerouting, DSTNAT, publish),
            chain("publish_own", At::Output, DSTNAT, publish_own),
            chain("input", At::Input, FILTER, input),
            chain("forward", At::Forward, FILTER, self.forward(opened)),
            chain("translate", At::Postrouting, LAST_SRCNAT, self.translate()),
            chain("leaving", At::Postrouting, LEAVING, leaving),
            guard,
        ];
        chains.extend(between);
        LastingTable {
            sets: [PortMap::sets(), tunnels::sets()].concat(),
            ..table(NAT_TABLE, store, chains)
        }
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

    fn forward(&self, opened: &Opened) -> Vec<LastingRule> {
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
        for (name, family) in &opened.links {
            let from = link(Source, name.as_str());
            let away = other(Destination, name.as_str());
            rules.push(rule!("the host is no router" => Term::IsFamily(*family), from, away, Drop));
        }
        if let Some(routes) = &opened.all_ipv6_but {
            rules.extend(self.ipv6_of_containers(routes));
            rules.push(
                rule!("perhaps bridged" => ipv6(), bridge(Source), bridge(Destination), Accept),
            );
            rules.push(rule!("the host is no router" => ipv6(), Drop));
        }
        rules
    }

    fn ipv6_of_containers(&self, routes: &BTreeSet<IfName>) -> Vec<LastingRule> {
        let routes = routes.iter().map(IfName::as_str);
        let all = self.links().into_iter().chain(ENGINES).chain(routes);
        all.map(|name| rule!("containers" => ipv6(), link(Source, name), Accept))
            .collect()
    }

    /// The rules for IPv6 from one bridge to another, which `forward` cannot tell from bridged frames.
    fn between_bridges(&self, routes: &BTreeSet<IfName>) -> LastingChain {
        let mut rules = vec![
            rule!("answers" => Term::Established, Accept),
            rule!("published ports" => Translated, Accept),
        ];
        rules.extend(self.ipv6_of_containers(routes));
        // The kernel's own packets for a link seem to have come by that link.
        let [_, local] = link_local();
        let multicast = prefixed(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8);
        let own = [Within(Source, local), Within(Destination, multicast)];
        let own = own.into_iter().chain(NEIGHBOURS.map(Term::Icmp6));
        rules.extend(own.map(|term| rule!("neighbour discovery" => term, Accept)));
        rules.push(rule!("the host is no router" => Drop));
        branch("between_bridges", rules)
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
        // Containers at a published port have the uplink's address, so access lists need another one for the host.
        let (to, own) = (link(Destination, UPLINKS), Within(Source, loopback()));
        rules.push(rule!("ports at 127.0.0.1" => to, own, Term::Snat(access::LOOPBACK)));
        for name in self.links().into_iter().filter(|name| *name != UPLINKS) {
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
