//! The host's nftables table for NAT and published ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::engines::{BRIDGES, BridgeGuard};
use super::tunnels;
use crate::rules::{
    DSTNAT, FILTER, FIRST_SRCNAT, LAST_SRCNAT, LEAVING, NAT_TABLE, NEIGHBOURS, RAW, branch, bridge,
    chain, closed, ipv6, link, link_local, loopback, other, published, rule, table,
};
use crate::served::nat::Nat;
use crate::{access, rate};
use netpipe_plan::router::PortMap;
use netpipe_plan::router::names::{UPLINKS, prefixed};
use netpipe_spec::{IfName, StoreId};
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::Term::{self, Accept, Drop, Masquerade, Translated, Within};
use netpipe_sys::firewall::{At, Family, NftChain, NftRule, NftTable, Set, Transport, Type};

/// The bridges of engines that their names give away. [`BridgeGuard`] finds the others.
const ENGINES: [&str; 3] = ["docker*", "podman*", "cni-podman*"];

/// The addresses of Tailscale, which masquerades all that the host forwards for it.
const TAILNET: [(IpAddr, u8); 2] = [
    (IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    (IpAddr::V6(Ipv6Addr::from_bits(0xfd7a_115c_a1e0 << 80)), 48),
];

/// What the host forwards only because NAT needs it.
#[derive(Debug, Default)]
pub struct Opened {
    pub links: BTreeSet<(IfName, Family)>,
    /// Set if IPv6 was turned on for all links at once, with those that may forward for direct routes.
    pub all_ipv6_but: Option<BTreeSet<IfName>>,
}

impl Nat {
    pub fn table(&self, store: StoreId, opened: &Opened, bridges: &BridgeGuard) -> NftTable {
        let [_, local] = link_local();
        // Translated, a neighbour's packet for 127.0.0.1 would no longer be a martian.
        let mut publish = published(&[loopback(), local]);
        let (limits, counted) = self.rates.as_ref().map(rate::Rates::parts).unzip();
        // A chain of NAT sees only the first packet of each connection.
        let limited = limits
            .iter()
            .map(|_| rule!("new connections" => link(Source, UPLINKS), Term::Jump(rate::CHAIN)));
        publish.splice(..0, limited);
        // The kernel cannot send from ::1 to another link. Refused at once, a client tries 127.0.0.1.
        let publish_own = published(&[prefixed(Ipv6Addr::LOCALHOST.into(), 128), local]);
        let input = closed(UPLINKS, "the host's own services");
        let guard = tunnels::chain();
        let guarded = |name| {
            let is_no_tcp = Term::NotProtocol(Transport::Tcp as u8);
            rule!("tunnels" => is_no_tcp, link(Source, name), Term::Jump(guard.name))
        };
        let mut leaving = Vec::from_iter(self.links().into_iter().map(guarded));
        let between = opened
            .all_ipv6_but
            .as_ref()
            .map(|routes| self.between_bridges(routes));
        leaving.extend(between.iter().map(|chain| {
            rule!("routed" => ipv6(), bridge(Source), bridge(Destination), Term::Jump(chain.name))
        }));
        let engines = bridges.chain();
        let forward = self.forward(opened, engines.name);
        let mut chains = vec![
            chain("source", At::Prerouting, RAW, self.raw()),
            chain("publish", At::Prerouting, DSTNAT, publish),
            chain("publish_own", At::Output, DSTNAT, publish_own),
            chain("input", At::Input, FILTER, input),
            chain("forward", At::Forward, FILTER, forward),
            chain("clients", At::Postrouting, FIRST_SRCNAT, self.clients()),
            chain("translate", At::Postrouting, LAST_SRCNAT, self.translate()),
            chain("leaving", At::Postrouting, LEAVING, leaving),
            guard,
            engines,
        ];
        chains.extend(between.into_iter().chain(limits.into_iter().flatten()));
        NftTable {
            sets: [
                PortMap::sets(),
                tunnels::sets(),
                vec![Set::new(BRIDGES, &[Type::Link], &[])],
                counted.unwrap_or_default(),
            ]
            .concat(),
            elements: bridges.elements.iter().cloned().collect(),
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

    fn raw(&self) -> Vec<NftRule> {
        let mut rules = Vec::new();
        for end in [Source, Destination] {
            for name in self.links() {
                let (quickly, from) = (Term::MayBeLoopback(end), link(Source, name));
                rules.push(
                    rule!("the host's loopback" => quickly, from, Within(end, loopback()), Drop),
                );
            }
            // With br_netfilter, the host would track and translate the frames of all tenants as one.
            for (bridge, subnet) in &self.bridged {
                let from = link(Source, bridge.as_str());
                rules.push(rule!("a tenant's VLAN" => from, Within(end, *subnet), Term::NoTrack));
            }
        }
        rules
    }

    fn forward(&self, opened: &Opened, engines: &'static str) -> Vec<NftRule> {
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
            rules.push(rule!("other bridges" => from(), Term::Jump(engines)));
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

    fn ipv6_of_containers(&self, routes: &BTreeSet<IfName>) -> Vec<NftRule> {
        let routes = routes.iter().map(IfName::as_str);
        let all = self.links().into_iter().chain(ENGINES).chain(routes);
        all.map(|name| rule!("containers" => ipv6(), link(Source, name), Accept))
            .collect()
    }

    /// The rules for IPv6 from one bridge to another, which `forward` cannot tell from bridged frames.
    fn between_bridges(&self, routes: &BTreeSet<IfName>) -> NftChain {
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

    /// Keeps other programs from masquerading a tenant's clients, whose addresses its access lists need. Private
    /// ones are left to them: a client in one of the tenant's own subnets gets an answer only that way.
    fn clients(&self) -> Vec<NftRule> {
        let mut left = vec![other(Destination, UPLINKS), Term::FromLocal, bridge(Source)];
        left.extend(self.links().into_iter().map(|name| link(Source, name)));
        let leave = |term| rule!("may be masqueraded" => term, Accept);
        let mut rules = Vec::from_iter(left.into_iter().map(leave));
        let from = |(ip, length)| Within(Source, prefixed(ip, length));
        let keep = |term, family| rule!("keeps its address" => term, Term::KeepSource(family));
        rules.extend(TAILNET.map(|it| keep(from(it), Family::of(it.0))));
        rules.extend(access::wanted::PRIVATE.map(from).map(leave));
        rules.extend(Family::ALL.map(|family| keep(Term::IsFamily(family), family)));
        rules
    }

    fn translate(&self) -> Vec<NftRule> {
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
        rules.push(rule!("ports at 127.0.0.1" => to, own, Term::Snat(access::wanted::LOOPBACK)));
        for name in self.links().into_iter().filter(|name| *name != UPLINKS) {
            let to = link(Destination, name);
            rules.push(rule!("ports at 127.0.0.1" => to, Within(Source, loopback()), Masquerade));
        }
        rules
    }
}
