//! Builds the host's nftables table `netpipe-nat`, which connects containers to the outside.
//!
//! The base chains, in the order in which they see a packet:
//!
//! | Chain | Job |
//! |---|---|
//! | `source` | unseals routers' packets, protects the loopback, and untracks tenants' bridged frames |
//! | `publish`, `publish_own` | close the store, and DNAT published ports, also for the host itself |
//! | `input` | keeps tenants away from the host's own services |
//! | `forward` | decides what the host routes |
//! | `clients` | stops other programs from masquerading the tenants' clients |
//! | `translate` | masquerades the containers' outbound traffic |
//! | `leaving` | runs the checks that must see a packet after source NAT |

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::engine_isolation::{BRIDGES_SET, EngineBridgeFilter};
use super::{store_guard, tunnel_guard};
use crate::managed_network::nat::HostNatConfig;
use crate::nft::{
    AFTER_SRCNAT_PRIORITY, DSTNAT_PRIORITY, EARLY_SRCNAT_PRIORITY, FILTER_PRIORITY,
    LATE_SRCNAT_PRIORITY, NAT_TABLE, NDP_ICMPV6_TYPES, RAW_PRIORITY, build_hooked_base_chain,
    build_table, build_unhooked_chain, build_unsolicited_input_drop_rules, ipv4_loopback_subnet,
    link_local_subnets, match_ifname, match_ipv6, match_link_kind_bridge, match_not_ifname,
    published_port_dnat_rules, rule,
};
use crate::{access, connection_rate_limit, uplink_seal};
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

fn build_output_dnat_rules() -> Vec<NftRule> {
    // Do not DNAT connections to ::1, because the kernel cannot send from ::1 to another link. The
    // client is refused at once, and then tries 127.0.0.1.
    let ipv6_loopback = build_ip_network(Ipv6Addr::LOCALHOST.into(), 128);
    published_port_dnat_rules(&[ipv6_loopback, ipv6_link_local_subnet()])
}

fn ipv6_link_local_subnet() -> IpNetwork {
    let [_ipv4, ipv6] = link_local_subnets();
    ipv6
}

impl HostNatConfig {
    /// Builds the whole table, except for the set elements of published ports, tunnels and the
    /// store.
    pub fn build_nft_table(
        &self,
        store: StoreId,
        nat_only: &LinksForwardingOnlyForNat,
        engine_filter: &EngineBridgeFilter,
    ) -> NftTable {
        let rate_limit = self.rates.as_ref().map(|rates| rates.build_chains_and_sets());

        let tunnel_chain = tunnel_guard::build_drop_from_containers_chain();
        let engine_chain = engine_filter.build_drop_chain();
        let inter_bridge_chain = nat_only
            .all_ipv6_but
            .as_ref()
            .map(|direct_route_links| self.build_inter_bridge_ipv6_chain(direct_route_links));

        let input_rules =
            build_unsolicited_input_drop_rules(UPLINK_IFNAME_PATTERN, "the host's own services");
        let forward_rules = self.build_forward_rules(nat_only, engine_chain.name);
        let after_snat_rules =
            self.build_rules_after_snat(&tunnel_chain, inter_bridge_chain.as_ref());

        let mut chains = vec![
            build_hooked_base_chain(
                "source",
                NfHook::Prerouting,
                RAW_PRIORITY,
                self.build_raw_prerouting_rules(),
            ),
            build_hooked_base_chain(
                "publish",
                NfHook::Prerouting,
                DSTNAT_PRIORITY,
                self.build_prerouting_dnat_rules(),
            ),
            build_hooked_base_chain(
                "publish_own",
                NfHook::Output,
                DSTNAT_PRIORITY,
                build_output_dnat_rules(),
            ),
            build_hooked_base_chain("input", NfHook::Input, FILTER_PRIORITY, input_rules),
            build_hooked_base_chain("forward", NfHook::Forward, FILTER_PRIORITY, forward_rules),
            build_hooked_base_chain(
                "clients",
                NfHook::Postrouting,
                EARLY_SRCNAT_PRIORITY,
                self.build_keep_source_ip_rules(),
            ),
            build_hooked_base_chain(
                "translate",
                NfHook::Postrouting,
                LATE_SRCNAT_PRIORITY,
                self.build_masquerade_rules(),
            ),
            build_hooked_base_chain(
                "leaving",
                NfHook::Postrouting,
                AFTER_SRCNAT_PRIORITY,
                after_snat_rules,
            ),
            tunnel_chain,
            engine_chain,
            store_guard::build_drop_chain(),
        ];
        if let Some(chain) = inter_bridge_chain {
            chains.push(chain);
        }

        let mut sets = DnatPortMapKind::build_all_nft_maps();
        sets.extend(tunnel_guard::build_nft_sets());
        sets.extend(store_guard::build_nft_sets());
        sets.push(NftSet::new(BRIDGES_SET, &[NftDataType::Link], &[]));
        if let Some((limit_chains, limit_sets)) = rate_limit {
            chains.extend(limit_chains);
            sets.extend(limit_sets);
        }

        NftTable {
            sets,
            elements: engine_filter.elements.iter().cloned().collect(),
            ..build_table(NAT_TABLE, store, chains)
        }
    }

    fn build_prerouting_dnat_rules(&self) -> Vec<NftRule> {
        let mut rules = Vec::new();
        // Check the rate limit in this NAT chain, which sees only the first packet of each
        // connection.
        if self.rates.is_some() {
            let jump_to_limits = NftExpr::Jump(connection_rate_limit::RATE_LIMIT_CHAIN);
            let from_uplink = match_ifname(Source, UPLINK_IFNAME_PATTERN);
            rules.push(rule!("new connections" => from_uplink, jump_to_limits));
        }

        let nat_subnets = Vec::from_iter(self.masqueraded_bridge_subnets());
        rules.extend(store_guard::build_jumps_to_store_drop_chain(&nat_subnets));

        // Do not DNAT packets for 127.0.0.1 from other machines: after translation the kernel would
        // no longer drop them as martians.
        rules
            .extend(published_port_dnat_rules(&[ipv4_loopback_subnet(), ipv6_link_local_subnet()]));
        rules
    }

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
        // IPv6 from one bridge to another, which the `forward` chain has let through, gets its
        // verdict here.
        if let Some(chain) = inter_bridge_chain {
            let [from_bridge, to_bridge] = [Source, Destination].map(match_link_kind_bridge);
            let jump = NftExpr::Jump(chain.name);
            rules.push(rule!("routed" => match_ipv6(), from_bridge, to_bridge, jump));
        }
        rules
    }

    /// Returns the links on which packets from netpipe's containers arrive.
    fn uplink_and_bridge_names(&self) -> BTreeSet<&str> {
        let bridges = self.gateways.iter().map(|(_, bridge, _)| bridge.as_str());
        bridges.chain([UPLINK_IFNAME_PATTERN]).collect()
    }

    /// Returns the subnets of the NAT networks, each with its bridge. Leaves out the tenants, which
    /// are behind uplinks.
    fn masqueraded_bridge_subnets(&self) -> impl Iterator<Item = (&str, IpNetwork)> {
        self.sources
            .iter()
            .filter(|(link, _)| link != UPLINK_IFNAME_PATTERN)
            .map(|(link, subnet)| (link.as_str(), *subnet))
    }

    /// Builds the rules that run before conntrack. They unseal routers' packets, drop containers'
    /// packets from or to a loopback address, and leave tenants' bridged frames untracked.
    fn build_raw_prerouting_rules(&self) -> Vec<NftRule> {
        let mut rules =
            uplink_seal::build_rules_restoring_mangled_packets(self.needs_forwarding(true));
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

    /// `engine_chain` is the name of the chain that drops packets to the engines' bridges.
    fn build_forward_rules(
        &self,
        nat_only: &LinksForwardingOnlyForNat,
        engine_chain: &'static str,
    ) -> Vec<NftRule> {
        // The first matching rule decides. Replies and connections to published ports (`Translated`
        // matches after DNAT) pass, before anything else that is bound for a tenant is dropped.
        let mut rules = vec![
            rule!("answers" => NftExpr::Established, Accept),
            rule!("published ports" => Translated, Accept),
            rule!("no way in" => match_ifname(Destination, UPLINK_IFNAME_PATTERN), Drop),
        ];

        // Close a fabric's store to the NAT networks, and those to connections from other links.
        for (bridge, subnet) in self.masqueraded_bridge_subnets() {
            rules.push(store_guard::build_store_packet_ttl_mark_rule(bridge, subnet));
            rules.extend(self.build_inbound_block_rules(bridge, subnet));
        }

        for link in self.uplink_and_bridge_names() {
            rules.push(build_invalid_packet_drop_rule(link));
            rules.extend(build_engine_isolation_rules(link, engine_chain));
        }

        rules.extend(build_nat_only_link_drop_rules(nat_only));
        if let Some(direct_route_links) = &nat_only.all_ipv6_but {
            rules.extend(self.build_global_ipv6_rules(direct_route_links));
        }
        rules
    }

    fn build_inbound_block_rules(&self, bridge: &str, subnet: IpNetwork) -> Vec<NftRule> {
        let inbound_rule = |comment, from, verdict| {
            let to = match_ifname(Destination, bridge);
            rule!(comment => from, to, Within(Destination, subnet), verdict)
        };
        let from_other_link = match_not_ifname(Source, bridge);
        if !self.routable_from_outside.contains(&subnet) {
            return vec![inbound_rule("no way in", from_other_link, Drop)];
        }

        // The subnet is open to connections that other machines route to it, as for a network of
        // CNI. Tenants are still kept out.
        let from_tenant = match_ifname(Source, UPLINK_IFNAME_PATTERN);
        vec![
            inbound_rule("no way in", from_tenant, Drop),
            inbound_rule("CNI's routes", from_other_link, Accept),
        ]
    }

    /// Builds the rules for a host on which netpipe has enabled IPv6 forwarding globally. They
    /// forward only for containers and direct routes.
    fn build_global_ipv6_rules(&self, direct_route_links: &BTreeSet<IfName>) -> Vec<NftRule> {
        let mut rules = self.build_container_ipv6_rules(direct_route_links);
        // In the `forward` chain, a packet from a bridge to a bridge may be just a bridged frame,
        // so let it pass. If the packet is routed, the `between_bridges` chain decides later.
        let [from_bridge, to_bridge] = [Source, Destination].map(match_link_kind_bridge);
        rules.push(rule!("perhaps bridged" => match_ipv6(), from_bridge, to_bridge, Accept));
        rules.push(rule!("the host is no router" => match_ipv6(), Drop));
        rules
    }

    /// Builds the rules that accept IPv6 from the links of containers, whether netpipe's or an
    /// engine's, and from the links of direct routes to other hosts.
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
        let link_local = ipv6_link_local_subnet();
        let multicast = build_ip_network(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8);
        let ndp_matches = [Within(Source, link_local), Within(Destination, multicast)]
            .into_iter()
            .chain(NDP_ICMPV6_TYPES.map(NftExpr::Icmp6));
        rules.extend(ndp_matches.map(|term| rule!("neighbour discovery" => term, Accept)));

        rules.push(rule!("the host is no router" => Drop));
        build_unhooked_chain("between_bridges", rules)
    }

    /// Builds the rules that stop other programs from masquerading a tenant's clients, because the
    /// access lists need the clients' real addresses. The first matching rule decides.
    fn build_keep_source_ip_rules(&self) -> Vec<NftRule> {
        // In this chain, `Accept` leaves a packet to the later NAT chains. `KeepSource` translates
        // the source to itself, which stops later chains from translating it.
        let allow_masquerade = |condition| rule!("may be masqueraded" => condition, Accept);
        let keep_source = |condition, family| rule!("keeps its address" => condition, NftExpr::KeepSource(family));

        let mut rules = vec![
            allow_masquerade(match_not_ifname(Destination, UPLINK_IFNAME_PATTERN)),
            allow_masquerade(NftExpr::FromLocal),
            allow_masquerade(match_link_kind_bridge(Source)),
        ];
        for link in self.uplink_and_bridge_names() {
            rules.push(allow_masquerade(match_ifname(Source, link)));
        }

        // Tailscale's clients keep their addresses, although those are private.
        for (ip, length) in TAILSCALE_SUBNETS {
            let from_tailscale = Within(Source, build_ip_network(ip, length));
            rules.push(keep_source(from_tailscale, IpFamily::from_ip(ip)));
        }
        // Allow masquerading for any other private address. Such an address may fall in one of the
        // tenant's own subnets, and would then get no replies.
        for (ip, length) in access::desired::PRIVATE_SUBNETS {
            rules.push(allow_masquerade(Within(Source, build_ip_network(ip, length))));
        }
        for family in IpFamily::ALL {
            rules.push(keep_source(NftExpr::IsFamily(family), family));
        }
        rules
    }

    /// Builds the rules of the `translate` chain: source NAT for the containers' outbound traffic,
    /// and for the clients of published ports that could not get a reply otherwise.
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

        // A container on a bridge cannot reply to the host's `127.0.0.1`, so masquerade the
        // loopback clients of its ports.
        for name in
            self.uplink_and_bridge_names().into_iter().filter(|name| *name != UPLINK_IFNAME_PATTERN)
        {
            let to = match_ifname(Destination, name);
            rules.push(
                rule!("ports at 127.0.0.1" => to, Within(Source, ipv4_loopback_subnet()), Masquerade),
            );
        }
        rules
    }
}

/// Builds the rule that drops invalid packets from `link`. NAT skips them, so they would leave with
/// their untranslated source address.
fn build_invalid_packet_drop_rule(link: &str) -> NftRule {
    let from = match_ifname(Source, link);
    let to_other_link = match_not_ifname(Destination, link);
    rule!("no connection" => from, to_other_link, NftExpr::Invalid, Drop)
}

/// Builds the rules that keep the containers behind `link` out of the engines' networks.
fn build_engine_isolation_rules(link: &str, engine_chain: &'static str) -> Vec<NftRule> {
    let from = || match_ifname(Source, link);
    let mut rules = Vec::new();
    for pattern in ENGINE_BRIDGE_PATTERNS {
        // netpipe's own bridge may have a name such as `docker1`. Skip a pattern that matches it,
        // because the pattern would block the traffic within that bridge too.
        let matches_link_itself = link.starts_with(pattern.trim_end_matches('*'));
        if !matches_link_itself {
            let to_engine = match_ifname(Destination, pattern);
            rules.push(rule!("an engine's network" => from(), to_engine, Drop));
        }
    }
    rules.push(rule!("other bridges" => from(), NftExpr::Jump(engine_chain)));
    rules
}

fn build_nat_only_link_drop_rules(nat_only: &LinksForwardingOnlyForNat) -> Vec<NftRule> {
    let mut rules = Vec::new();
    for (link, family) in &nat_only.links {
        let is_family = NftExpr::IsFamily(*family);
        let from = match_ifname(Source, link.as_str());
        let to_other_link = match_not_ifname(Destination, link.as_str());
        rules.push(rule!("the host is no router" => is_family, from, to_other_link, Drop));
    }
    rules
}
