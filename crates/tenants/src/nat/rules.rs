//! Builds the host's nftables table for NAT and published ports.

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

/// The name patterns of engines' bridges. [`EngineBridgeFilter`] finds the bridges with other
/// names.
const ENGINE_BRIDGE_PATTERNS: [&str; 3] = ["docker*", "podman*", "cni-podman*"];

/// Tailscale's address ranges. Tailscale masquerades every packet that the host forwards for it.
const TAILSCALE_SUBNETS: [(IpAddr, u8); 2] = [
    (IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    (IpAddr::V6(Ipv6Addr::from_bits(0xfd7a_115c_a1e0 << 80)), 48),
];

/// The links on which forwarding is enabled only because NAT needs it.
#[derive(Debug, Default)]
pub struct LinksForwardingOnlyForNat {
    pub links: BTreeSet<(IfName, IpFamily)>,
    /// `Some` if netpipe enabled IPv6 forwarding globally. Holds the links that may still forward,
    /// because direct routes need them.
    pub all_ipv6_but: Option<BTreeSet<IfName>>,
}

/// Builds the rules that DNAT the host's own connections to published ports.
fn build_output_dnat_rules() -> Vec<NftRule> {
    // Do not DNAT connections to ::1, because the kernel cannot send from ::1 to another link. The
    // client is refused at once, and then tries 127.0.0.1.
    let ipv6_loopback = build_ip_network(Ipv6Addr::LOCALHOST.into(), 128);
    let [_, link_local] = link_local_subnets();
    published_port_dnat_rules(&[ipv6_loopback, link_local])
}

impl HostNatConfig {
    pub fn build_nft_table(
        &self,
        store: StoreId,
        nat_only: &LinksForwardingOnlyForNat,
        bridges: &EngineBridgeFilter,
    ) -> NftTable {
        let rate_limit = self
            .rates
            .as_ref()
            .map(|rates| rates.build_chains_and_sets());
        let tunnel_chain = tunnel_guard::build_drop_from_containers_chain();
        let engine_chain = bridges.build_drop_chain();
        let inter_bridge_chain = nat_only
            .all_ipv6_but
            .as_ref()
            .map(|direct_route_links| self.build_inter_bridge_ipv6_chain(direct_route_links));

        let source = self.build_raw_prerouting_rules();
        let publish = self.build_prerouting_dnat_rules();
        let publish_own = build_output_dnat_rules();
        let input =
            build_unsolicited_input_drop_rules(UPLINK_IFNAME_PATTERN, "the host's own services");
        let forward = self.build_forward_rules(nat_only, engine_chain.name);
        let clients = self.build_keep_source_ip_rules();
        let translate = self.build_masquerade_rules();
        let leaving = self.build_rules_after_snat(&tunnel_chain, inter_bridge_chain.as_ref());

        let mut chains = vec![
            base_chain("source", NfHook::Prerouting, RAW_PRIORITY, source),
            base_chain("publish", NfHook::Prerouting, DSTNAT_PRIORITY, publish),
            base_chain("publish_own", NfHook::Output, DSTNAT_PRIORITY, publish_own),
            base_chain("input", NfHook::Input, FILTER_PRIORITY, input),
            base_chain("forward", NfHook::Forward, FILTER_PRIORITY, forward),
            base_chain(
                "clients",
                NfHook::Postrouting,
                EARLY_SRCNAT_PRIORITY,
                clients,
            ),
            base_chain(
                "translate",
                NfHook::Postrouting,
                LATE_SRCNAT_PRIORITY,
                translate,
            ),
            base_chain(
                "leaving",
                NfHook::Postrouting,
                AFTER_SRCNAT_PRIORITY,
                leaving,
            ),
            tunnel_chain,
            engine_chain,
        ];
        if let Some(chain) = inter_bridge_chain {
            chains.push(chain);
        }

        let mut sets = DnatPortMapKind::build_all_nft_maps();
        sets.extend(tunnel_guard::build_nft_sets());
        sets.push(NftSet::new(BRIDGES_SET, &[NftDataType::Link], &[]));
        if let Some((limit_chains, limit_sets)) = rate_limit {
            chains.extend(limit_chains);
            sets.extend(limit_sets);
        }

        NftTable {
            sets,
            elements: bridges.elements.iter().cloned().collect(),
            ..build_table(NAT_TABLE, store, chains)
        }
    }

    /// Builds the rules that DNAT connections from other machines and containers to published ports.
    fn build_prerouting_dnat_rules(&self) -> Vec<NftRule> {
        let mut rules = Vec::new();
        // Check the rate limit in this NAT chain, which sees only the first packet of each
        // connection.
        if self.rates.is_some() {
            let jump_to_limits = NftExpr::Jump(connection_rate_limit::RATE_LIMIT_CHAIN);
            let from_uplink = match_ifname(Source, UPLINK_IFNAME_PATTERN);
            rules.push(rule!("new connections" => from_uplink, jump_to_limits));
        }

        // Do not DNAT packets for 127.0.0.1 from other machines: after translation the kernel would
        // no longer drop them as martians.
        let [_, link_local] = link_local_subnets();
        rules.extend(published_port_dnat_rules(&[
            ipv4_loopback_subnet(),
            link_local,
        ]));
        rules
    }

    /// Builds the jumps to the chains that must see a packet after source NAT.
    fn build_rules_after_snat(
        &self,
        tunnel_chain: &NftChain,
        inter_bridge_chain: Option<&NftChain>,
    ) -> Vec<NftRule> {
        let mut rules = Vec::new();
        for name in self.uplink_and_bridge_names() {
            let is_not_tcp = NftExpr::NotProtocol(L4Protocol::Tcp as u8);
            let from = match_ifname(Source, name);
            rules.push(rule!("tunnels" => is_not_tcp, from, NftExpr::Jump(tunnel_chain.name)));
        }
        if let Some(chain) = inter_bridge_chain {
            let [from_bridge, to_bridge] = [Source, Destination].map(match_link_kind_bridge);
            let jump = NftExpr::Jump(chain.name);
            rules.push(rule!("routed" => match_ipv6(), from_bridge, to_bridge, jump));
        }
        rules
    }

    /// Returns the uplinks' name pattern, and the names of the bridges that have a gateway.
    fn uplink_and_bridge_names(&self) -> BTreeSet<&str> {
        let bridges = self.gateways.iter().map(|(_, bridge, _)| bridge.as_str());
        bridges.chain([UPLINK_IFNAME_PATTERN]).collect()
    }

    fn masqueraded_bridge_subnets(&self) -> impl Iterator<Item = (&str, IpNetwork)> {
        self.sources
            .iter()
            .filter(|(link, _)| link != UPLINK_IFNAME_PATTERN)
            .map(|(link, subnet)| (link.as_str(), *subnet))
    }

    fn build_raw_prerouting_rules(&self) -> Vec<NftRule> {
        let mut rules = Vec::new();
        for side in [Source, Destination] {
            for name in self.uplink_and_bridge_names() {
                let loopback_precheck = NftExpr::MayBeLoopback(side);
                let from = match_ifname(Source, name);
                rules.push(
                    rule!("the host's loopback" => loopback_precheck, from, Within(side, ipv4_loopback_subnet()), Drop),
                );
            }

            // Do not track tenants' bridged frames: with br_netfilter, the host would track and
            // translate the frames of all tenants in one address space.
            for (bridge, subnet) in &self.bridged {
                let from = match_ifname(Source, bridge.as_str());
                rules.push(
                    rule!("a tenant's VLAN" => from, Within(side, *subnet), NftExpr::NoTrack),
                );
            }
        }
        rules
    }

    /// Builds the rules of the `forward` chain. `engine_chain` is the name of the chain that drops
    /// packets to the engines' bridges.
    fn build_forward_rules(
        &self,
        nat_only: &LinksForwardingOnlyForNat,
        engine_chain: &'static str,
    ) -> Vec<NftRule> {
        let mut rules = vec![
            rule!("answers" => NftExpr::Established, Accept),
            rule!("published ports" => Translated, Accept),
            rule!("no way in" => match_ifname(Destination, UPLINK_IFNAME_PATTERN), Drop),
        ];

        // Block new connections into NAT networks, except routed connections into CNI's networks.
        for (bridge, subnet) in self.masqueraded_bridge_subnets() {
            let inbound_rule = |comment, from, verdict| {
                let to = match_ifname(Destination, bridge);
                rule!(comment => from, to, Within(Destination, subnet), verdict)
            };
            if self.routable_from_outside.contains(&subnet) {
                rules.push(inbound_rule(
                    "no way in",
                    match_ifname(Source, UPLINK_IFNAME_PATTERN),
                    Drop,
                ));
                rules.push(inbound_rule(
                    "CNI's routes",
                    match_not_ifname(Source, bridge),
                    Accept,
                ));
            } else {
                rules.push(inbound_rule(
                    "no way in",
                    match_not_ifname(Source, bridge),
                    Drop,
                ));
            }
        }

        // Keep containers out of the engines' networks.
        for name in self.uplink_and_bridge_names() {
            let from = || match_ifname(Source, name);
            let to_other_link = match_not_ifname(Destination, name);
            // Drop invalid packets: NAT skips them, so they would leave with their untranslated
            // source address.
            rules.push(rule!("no connection" => from(), to_other_link, NftExpr::Invalid, Drop));
            let is_other = |engine: &&str| !name.starts_with(engine.trim_end_matches('*'));
            for engine in ENGINE_BRIDGE_PATTERNS.into_iter().filter(is_other) {
                rules.push(
                    rule!("an engine's network" => from(), match_ifname(Destination, engine), Drop),
                );
            }
            rules.push(rule!("other bridges" => from(), NftExpr::Jump(engine_chain)));
        }

        // Stop the links that forward only for NAT from routing other traffic.
        for (name, family) in &nat_only.links {
            let from = match_ifname(Source, name.as_str());
            let to_other_link = match_not_ifname(Destination, name.as_str());
            rules.push(
                rule!("the host is no router" => NftExpr::IsFamily(*family), from, to_other_link, Drop),
            );
        }

        // If netpipe enabled IPv6 forwarding globally, forward only for containers and direct
        // routes.
        if let Some(direct_route_links) = &nat_only.all_ipv6_but {
            rules.extend(self.build_container_ipv6_rules(direct_route_links));
            rules.push(
                rule!("perhaps bridged" => match_ipv6(), match_link_kind_bridge(Source), match_link_kind_bridge(Destination), Accept),
            );
            rules.push(rule!("the host is no router" => match_ipv6(), Drop));
        }
        rules
    }

    fn build_container_ipv6_rules(&self, direct_route_links: &BTreeSet<IfName>) -> Vec<NftRule> {
        self.uplink_and_bridge_names()
            .into_iter()
            .chain(ENGINE_BRIDGE_PATTERNS)
            .chain(direct_route_links.iter().map(IfName::as_str))
            .map(|name| rule!("containers" => match_ipv6(), match_ifname(Source, name), Accept))
            .collect()
    }

    /// Builds the chain for IPv6 that is routed from one bridge to another, which the `forward`
    /// chain cannot distinguish from bridged frames.
    fn build_inter_bridge_ipv6_chain(&self, direct_route_links: &BTreeSet<IfName>) -> NftChain {
        let mut rules = vec![
            rule!("answers" => NftExpr::Established, Accept),
            rule!("published ports" => Translated, Accept),
        ];
        rules.extend(self.build_container_ipv6_rules(direct_route_links));

        // Accept neighbour discovery: the packets that the kernel itself sends on a link appear to
        // have arrived through that link.
        let [_, link_local] = link_local_subnets();
        let multicast = build_ip_network(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8);
        let ndp_matches = [Within(Source, link_local), Within(Destination, multicast)]
            .into_iter()
            .chain(NDP_ICMPV6_TYPES.map(NftExpr::Icmp6));
        rules.extend(ndp_matches.map(|term| rule!("neighbour discovery" => term, Accept)));

        rules.push(rule!("the host is no router" => Drop));
        regular_chain("between_bridges", rules)
    }

    /// Builds the rules that stop other programs from masquerading a tenant's clients, because the
    /// access lists need the clients' real addresses. Clients with private addresses, except
    /// Tailscale's, may still be masqueraded: such an address may fall in one of the tenant's own
    /// subnets, and would then get no replies.
    fn build_keep_source_ip_rules(&self) -> Vec<NftRule> {
        let mut exempt = vec![
            match_not_ifname(Destination, UPLINK_IFNAME_PATTERN),
            NftExpr::FromLocal,
            match_link_kind_bridge(Source),
        ];
        exempt.extend(
            self.uplink_and_bridge_names()
                .into_iter()
                .map(|name| match_ifname(Source, name)),
        );

        let allow_masquerade = |term| rule!("may be masqueraded" => term, Accept);
        let mut rules = Vec::from_iter(exempt.into_iter().map(allow_masquerade));
        let from_subnet = |(ip, length)| Within(Source, build_ip_network(ip, length));
        let keep_source =
            |term, family| rule!("keeps its address" => term, NftExpr::KeepSource(family));
        for subnet @ (ip, _) in TAILSCALE_SUBNETS {
            rules.push(keep_source(from_subnet(subnet), IpFamily::from_ip(ip)));
        }
        rules.extend(
            access::desired::PRIVATE_SUBNETS
                .map(from_subnet)
                .map(allow_masquerade),
        );
        rules.extend(IpFamily::ALL.map(|family| keep_source(NftExpr::IsFamily(family), family)));
        rules
    }

    fn build_masquerade_rules(&self) -> Vec<NftRule> {
        let mut rules =
            vec![rule!("way out" => match_ifname(Source, UPLINK_IFNAME_PATTERN), Masquerade)];
        for (bridge, subnet) in self.masqueraded_bridge_subnets() {
            let from_subnet = || Within(Source, subnet);
            rules.push(rule!("way out" => match_ifname(Source, bridge), from_subnet(), Masquerade));
            // Masquerade connections between two containers on the same bridge that go through a
            // published port. Match them by subnet, because br_netfilter bridges them after DNAT
            // and they have no input link.
            let to = match_ifname(Destination, bridge);
            let to_subnet = Within(Destination, subnet);
            rules.push(
                rule!("ports on the same bridge" => to, from_subnet(), to_subnet, Translated, Masquerade),
            );
        }

        // Give the host's loopback clients a separate source address, so that access lists can
        // distinguish them from containers, which reach a published port with the uplink's address.
        let to = match_ifname(Destination, UPLINK_IFNAME_PATTERN);
        let from_loopback = Within(Source, ipv4_loopback_subnet());
        rules.push(rule!("ports at 127.0.0.1" => to, from_loopback, NftExpr::Snat(access::desired::HOST_LOOPBACK_SNAT_ADDRESS)));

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
