//! The host's nftables table for NAT and published ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::engine_isolation::{BRIDGES_SET, EngineBridgeFilter};
use super::tunnel_guard;
use crate::managed_network::nat::HostNatConfig;
use crate::nft::{
    AFTER_SRCNAT_PRIORITY, DSTNAT_PRIORITY, EARLY_SRCNAT_PRIORITY, FILTER_PRIORITY,
    LATE_SRCNAT_PRIORITY, NAT_TABLE, NDP_ICMPV6_TYPES, RAW_PRIORITY, base_chain, build_table,
    build_unsolicited_input_drop_rules, ipv4_loopback_subnet, link_local_subnets, match_ifname,
    match_ipv6, match_link_kind_bridge, match_not_ifname, published_port_dnat_rules, regular_chain,
    rule,
};
use crate::{access, connection_rate_limit};
use netpipe_plan::router::DnatPortMapKind;
use netpipe_plan::router::names::{UPLINK_IFNAME_PATTERN, build_ip_network};
use netpipe_spec::{IfName, StoreId};
use netpipe_sys::firewall::NftExpr::{self, Accept, Drop, Masquerade, Translated, Within};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NfHook, NftChain, NftDataType, NftRule, NftSet, NftTable,
};

/// The bridges of engines that their names give away. [`EngineBridgeFilter`] finds the others.
const ENGINE_BRIDGE_PATTERNS: [&str; 3] = ["docker*", "podman*", "cni-podman*"];

/// The addresses of Tailscale, which masquerades all that the host forwards for it.
const TAILSCALE_SUBNETS: [(IpAddr, u8); 2] = [
    (IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    (IpAddr::V6(Ipv6Addr::from_bits(0xfd7a_115c_a1e0 << 80)), 48),
];

/// What the host forwards only because NAT needs it.
#[derive(Debug, Default)]
pub struct LinksForwardingOnlyForNat {
    pub links: BTreeSet<(IfName, IpFamily)>,
    /// Set if IPv6 was turned on for all links at once, with those that may forward for direct routes.
    pub all_ipv6_but: Option<BTreeSet<IfName>>,
}

impl HostNatConfig {
    pub fn build_nft_table(
        &self,
        store: StoreId,
        opened: &LinksForwardingOnlyForNat,
        bridges: &EngineBridgeFilter,
    ) -> NftTable {
        let [_, local] = link_local_subnets();
        // Translated, a neighbour's packet for 127.0.0.1 would no longer be a martian.
        let mut publish = published_port_dnat_rules(&[ipv4_loopback_subnet(), local]);
        let (limits, counted) = self
            .rates
            .as_ref()
            .map(connection_rate_limit::ConntrackSizeAndTenantShares::build_chains_and_sets)
            .unzip();
        // A chain of NAT sees only the first packet of each connection.
        let limited = limits
            .iter()
            .map(|_| rule!("new connections" => match_ifname(Source, UPLINK_IFNAME_PATTERN), NftExpr::Jump(connection_rate_limit::RATE_LIMIT_CHAIN)));
        publish.splice(..0, limited);
        // The kernel cannot send from ::1 to another link. Refused at once, a client tries 127.0.0.1.
        let publish_own =
            published_port_dnat_rules(&[build_ip_network(Ipv6Addr::LOCALHOST.into(), 128), local]);
        let input =
            build_unsolicited_input_drop_rules(UPLINK_IFNAME_PATTERN, "the host's own services");
        let guard = tunnel_guard::build_drop_from_containers_chain();
        let guarded = |name| {
            let is_no_tcp = NftExpr::NotProtocol(L4Protocol::Tcp as u8);
            rule!("tunnels" => is_no_tcp, match_ifname(Source, name), NftExpr::Jump(guard.name))
        };
        let mut leaving = Vec::from_iter(self.uplink_and_bridge_names().into_iter().map(guarded));
        let between = opened
            .all_ipv6_but
            .as_ref()
            .map(|routes| self.build_inter_bridge_ipv6_chain(routes));
        leaving.extend(between.iter().map(|chain| {
            rule!("routed" => match_ipv6(), match_link_kind_bridge(Source), match_link_kind_bridge(Destination), NftExpr::Jump(chain.name))
        }));
        let engines = bridges.build_drop_chain();
        let forward = self.build_forward_rules(opened, engines.name);
        let mut chains = vec![
            base_chain(
                "source",
                NfHook::Prerouting,
                RAW_PRIORITY,
                self.build_raw_prerouting_rules(),
            ),
            base_chain("publish", NfHook::Prerouting, DSTNAT_PRIORITY, publish),
            base_chain("publish_own", NfHook::Output, DSTNAT_PRIORITY, publish_own),
            base_chain("input", NfHook::Input, FILTER_PRIORITY, input),
            base_chain("forward", NfHook::Forward, FILTER_PRIORITY, forward),
            base_chain(
                "clients",
                NfHook::Postrouting,
                EARLY_SRCNAT_PRIORITY,
                self.build_keep_source_ip_rules(),
            ),
            base_chain(
                "translate",
                NfHook::Postrouting,
                LATE_SRCNAT_PRIORITY,
                self.build_masquerade_rules(),
            ),
            base_chain(
                "leaving",
                NfHook::Postrouting,
                AFTER_SRCNAT_PRIORITY,
                leaving,
            ),
            guard,
            engines,
        ];
        chains.extend(between.into_iter().chain(limits.into_iter().flatten()));
        NftTable {
            sets: [
                DnatPortMapKind::build_all_nft_maps(),
                tunnel_guard::build_nft_sets(),
                vec![NftSet::new(BRIDGES_SET, &[NftDataType::Link], &[])],
                counted.unwrap_or_default(),
            ]
            .concat(),
            elements: bridges.elements.iter().cloned().collect(),
            ..build_table(NAT_TABLE, store, chains)
        }
    }

    /// The uplinks, and the bridges with a gateway.
    fn uplink_and_bridge_names(&self) -> BTreeSet<&str> {
        let bridges = self.gateways.iter().map(|(_, bridge, _)| bridge.as_str());
        bridges.chain([UPLINK_IFNAME_PATTERN]).collect()
    }

    fn masqueraded_bridge_subnets(&self) -> impl Iterator<Item = (&str, IpNetwork)> {
        let bridges = self
            .sources
            .iter()
            .filter(|(link, _)| link != UPLINK_IFNAME_PATTERN);
        bridges.map(|(link, subnet)| (link.as_str(), *subnet))
    }

    fn build_raw_prerouting_rules(&self) -> Vec<NftRule> {
        let mut rules = Vec::new();
        for end in [Source, Destination] {
            for name in self.uplink_and_bridge_names() {
                let quickly = NftExpr::MayBeLoopback(end);
                let from = match_ifname(Source, name);
                rules.push(
                    rule!("the host's loopback" => quickly, from, Within(end, ipv4_loopback_subnet()), Drop),
                );
            }
            // With br_netfilter, the host would track and translate the frames of all tenants as one.
            for (bridge, subnet) in &self.bridged {
                let from = match_ifname(Source, bridge.as_str());
                rules
                    .push(rule!("a tenant's VLAN" => from, Within(end, *subnet), NftExpr::NoTrack));
            }
        }
        rules
    }

    fn build_forward_rules(
        &self,
        opened: &LinksForwardingOnlyForNat,
        engines: &'static str,
    ) -> Vec<NftRule> {
        let mut rules = vec![
            rule!("answers" => NftExpr::Established, Accept),
            rule!("published ports" => Translated, Accept),
            rule!("no way in" => match_ifname(Destination, UPLINK_IFNAME_PATTERN), Drop),
        ];
        for (bridge, subnet) in self.masqueraded_bridge_subnets() {
            let way_in = |comment, from, verdict| {
                let to = match_ifname(Destination, bridge);
                rule!(comment => from, to, Within(Destination, subnet), verdict)
            };
            if self.open.contains(&subnet) {
                rules.push(way_in(
                    "no way in",
                    match_ifname(Source, UPLINK_IFNAME_PATTERN),
                    Drop,
                ));
                rules.push(way_in(
                    "CNI's routes",
                    match_not_ifname(Source, bridge),
                    Accept,
                ));
            } else {
                rules.push(way_in("no way in", match_not_ifname(Source, bridge), Drop));
            }
        }
        for name in self.uplink_and_bridge_names() {
            let from = || match_ifname(Source, name);
            let away = match_not_ifname(Destination, name);
            // NAT skips these, so they would leave with their own address.
            rules.push(rule!("no connection" => from(), away, NftExpr::Invalid, Drop));
            let is_other = |engine: &&str| !name.starts_with(engine.trim_end_matches('*'));
            for engine in ENGINE_BRIDGE_PATTERNS.into_iter().filter(is_other) {
                rules.push(
                    rule!("an engine's network" => from(), match_ifname(Destination, engine), Drop),
                );
            }
            rules.push(rule!("other bridges" => from(), NftExpr::Jump(engines)));
        }
        for (name, family) in &opened.links {
            let from = match_ifname(Source, name.as_str());
            let away = match_not_ifname(Destination, name.as_str());
            rules.push(
                rule!("the host is no router" => NftExpr::IsFamily(*family), from, away, Drop),
            );
        }
        if let Some(routes) = &opened.all_ipv6_but {
            rules.extend(self.build_container_ipv6_rules(routes));
            rules.push(
                rule!("perhaps bridged" => match_ipv6(), match_link_kind_bridge(Source), match_link_kind_bridge(Destination), Accept),
            );
            rules.push(rule!("the host is no router" => match_ipv6(), Drop));
        }
        rules
    }

    fn build_container_ipv6_rules(&self, routes: &BTreeSet<IfName>) -> Vec<NftRule> {
        let routes = routes.iter().map(IfName::as_str);
        let all = self
            .uplink_and_bridge_names()
            .into_iter()
            .chain(ENGINE_BRIDGE_PATTERNS)
            .chain(routes);
        all.map(|name| rule!("containers" => match_ipv6(), match_ifname(Source, name), Accept))
            .collect()
    }

    /// The rules for IPv6 from one bridge to another, which `forward` cannot tell from bridged frames.
    fn build_inter_bridge_ipv6_chain(&self, routes: &BTreeSet<IfName>) -> NftChain {
        let mut rules = vec![
            rule!("answers" => NftExpr::Established, Accept),
            rule!("published ports" => Translated, Accept),
        ];
        rules.extend(self.build_container_ipv6_rules(routes));
        // The kernel's own packets for a link seem to have come by that link.
        let [_, local] = link_local_subnets();
        let multicast = build_ip_network(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8);
        let own = [Within(Source, local), Within(Destination, multicast)];
        let own = own.into_iter().chain(NDP_ICMPV6_TYPES.map(NftExpr::Icmp6));
        rules.extend(own.map(|term| rule!("neighbour discovery" => term, Accept)));
        rules.push(rule!("the host is no router" => Drop));
        regular_chain("between_bridges", rules)
    }

    /// Keeps other programs from masquerading a tenant's clients, whose addresses its access lists need. Private
    /// ones are left to them: a client in one of the tenant's own subnets gets an answer only that way.
    fn build_keep_source_ip_rules(&self) -> Vec<NftRule> {
        let mut left = vec![
            match_not_ifname(Destination, UPLINK_IFNAME_PATTERN),
            NftExpr::FromLocal,
            match_link_kind_bridge(Source),
        ];
        left.extend(
            self.uplink_and_bridge_names()
                .into_iter()
                .map(|name| match_ifname(Source, name)),
        );
        let leave = |term| rule!("may be masqueraded" => term, Accept);
        let mut rules = Vec::from_iter(left.into_iter().map(leave));
        let from = |(ip, length)| Within(Source, build_ip_network(ip, length));
        let keep = |term, family| rule!("keeps its address" => term, NftExpr::KeepSource(family));
        rules.extend(TAILSCALE_SUBNETS.map(|it| keep(from(it), IpFamily::from_ip(it.0))));
        rules.extend(access::desired::PRIVATE_SUBNETS.map(from).map(leave));
        rules.extend(IpFamily::ALL.map(|family| keep(NftExpr::IsFamily(family), family)));
        rules
    }

    fn build_masquerade_rules(&self) -> Vec<NftRule> {
        let mut rules =
            vec![rule!("way out" => match_ifname(Source, UPLINK_IFNAME_PATTERN), Masquerade)];
        for (bridge, subnet) in self.masqueraded_bridge_subnets() {
            let own = || Within(Source, subnet);
            rules.push(rule!("way out" => match_ifname(Source, bridge), own(), Masquerade));
            // br_netfilter bridges these after their translation, so they come from no link.
            let to = match_ifname(Destination, bridge);
            let inside = Within(Destination, subnet);
            rules.push(
                rule!("ports on the same bridge" => to, own(), inside, Translated, Masquerade),
            );
        }
        // Containers at a published port have the uplink's address, so access lists need another one for the host.
        let to = match_ifname(Destination, UPLINK_IFNAME_PATTERN);
        let own = Within(Source, ipv4_loopback_subnet());
        rules.push(rule!("ports at 127.0.0.1" => to, own, NftExpr::Snat(access::desired::HOST_LOOPBACK_SNAT_ADDRESS)));
        for name in self
            .uplink_and_bridge_names()
            .into_iter()
            .filter(|name| *name != UPLINK_IFNAME_PATTERN)
        {
            let to = match_ifname(Destination, name);
            rules.push(
                rule!("ports at 127.0.0.1" => to, Within(Source, ipv4_loopback_subnet()), Masquerade),
            );
        }
        rules
    }
}
