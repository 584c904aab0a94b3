//! The parts of the table that belong to no attachment: its sets, the chains that find a packet's list, and the
//! lists of networks.

use ipnetwork::IpNetwork;

use super::deny_log::{
    build_log_only_chains, build_unmatched_packet_chains, deny_log_sets, log_rate_limit_set,
};
use super::lan::{HostLanAddresses, host_address_set, lan_subnets_nft_set};
use super::list_chains::{access_lists_to_nft_rules, backend_hairpin_set};
use super::member_names::{ip_to_owner_and_names_nft_map, name_hash_and_ip_pairs_set};
use super::resolved_ips::resolved_ips_set;
use super::{
    AccessDirection, TABLE_NAME, address_to_chain_map, chain_name_for_ip_or_subnet, goto_verdict,
    icmp_protocol_number, match_initial_syn, simultaneous_open,
};
use crate::managed_network::ManagedNetworks;
use crate::nft::{FILTER_PRIORITY, base_chain, build_table, match_ifname, match_not_ifname, rule};
use crate::ports::ingress;
use netpipe_plan::router::names;
use netpipe_spec::{StoreId, TenantName};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    ConntrackExpr, DesiredChainsAndElements, IpFamily, NfHook, NftExpr, NftRule, NftSet, NftTable,
    SetKeyField, build_skip_if_allowed_nft_rules,
};

const FORWARD_CHAIN: &str = "forward";
const DISPATCH_CHAIN: &str = "judge";
const OUTBOUND_CHAIN: &str = "leaving";

/// Behind the router's `forward`, so that a packet which isolation stops is not noted.
const FORWARD_CHAIN_PRIORITY: i32 = FILTER_PRIORITY + 10;

pub fn build_nft_table_skeleton(store: StoreId) -> NftTable {
    let base = base_chain(
        FORWARD_CHAIN,
        NfHook::Forward,
        FORWARD_CHAIN_PRIORITY,
        build_forward_chain_nft_rules(),
    );
    NftTable {
        is_patched: true,
        sets: all_set_definitions(),
        ..build_table(TABLE_NAME, store, vec![base])
    }
}

/// Only a server's list `in` allows a whole connection. Its verdict follows from the addresses and the table, unless a
/// new route leads the connection to the uplink, where the client's list `out` decides.
fn build_forward_chain_nft_rules() -> Vec<NftRule> {
    build_skip_if_allowed_nft_rules(
        DISPATCH_CHAIN,
        match_not_ifname(Destination, names::ROUTER_UPLINK_IFNAME),
    )
}

fn all_set_definitions() -> Vec<NftSet> {
    let mut all = Vec::from_iter(lan_and_host_sets().chain(deny_log_sets()));
    for family in IpFamily::ALL {
        all.extend(AccessDirection::BOTH.map(|direction| address_to_chain_map(direction, family)));
        all.extend([
            name_hash_and_ip_pairs_set(family),
            ip_to_owner_and_names_nft_map(family),
        ]);
        all.extend([
            resolved_ips_set(family),
            log_rate_limit_set(family),
            backend_hairpin_set(family),
        ]);
    }
    all
}

/// The sets whose elements [`build_base_ruleset`] has.
pub fn lan_and_host_sets() -> impl Iterator<Item = NftSet> {
    let both = |family| [lan_subnets_nft_set(family), host_address_set(family)];
    IpFamily::ALL.into_iter().flat_map(both)
}

/// The number of chains and sets in a table without any list.
pub fn base_chain_and_set_count() -> usize {
    [FORWARD_CHAIN, DISPATCH_CHAIN, OUTBOUND_CHAIN].len()
        + simultaneous_open::CHAIN_COUNT
        + build_unmatched_packet_chains().len()
        + build_log_only_chains().len()
        + all_set_definitions().len()
}

/// All that an attachment's lists depend on to stop a packet. The chains of the `kept` subnets exist, and only get
/// their jumps.
pub fn build_base_ruleset(
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    lan: &HostLanAddresses,
    kept: &[(AccessDirection, IpNetwork)],
) -> DesiredChainsAndElements {
    let mut pieces = DesiredChainsAndElements {
        chains: build_unmatched_packet_chains(),
        elements: lan.build_set_elements().into_iter().collect(),
    };
    let mut inbound = build_rules_before_inbound_lists();
    let mut outbound = Vec::new();
    inbound.extend(container_list_dispatch_rules(AccessDirection::In));
    outbound.extend(container_list_dispatch_rules(AccessDirection::Out));
    let mut defaults = Vec::new();
    for (_, spec) in managed_networks.networks_of_tenant(tenant) {
        let lists = (spec.inbound.as_ref(), spec.outbound.as_ref());
        for subnet in &spec.subnets {
            for (direction, rules) in access_lists_to_nft_rules(
                managed_networks.for_tenant(tenant),
                lists,
                IpFamily::from_ip(subnet.ip()),
            ) {
                defaults.push((direction, *subnet));
                pieces
                    .chains
                    .insert(chain_name_for_ip_or_subnet(direction, subnet), rules);
            }
        }
    }
    defaults.extend(kept);
    let guarded = defaults.iter().filter(|it| it.0 == AccessDirection::In);
    pieces
        .chains
        .extend(simultaneous_open::build_reverse_check_chains(
            guarded.map(|it| it.1),
        ));
    for (direction, subnet) in defaults {
        let within = NftExpr::Connection(ConntrackExpr::Within(
            direction.filtered_connection_end(),
            subnet,
        ));
        let default = rule!("a network's list" => within, goto_verdict(chain_name_for_ip_or_subnet(direction, subnet)));
        match direction {
            AccessDirection::In => inbound.push(default),
            AccessDirection::Out => outbound.push(default),
        }
    }
    outbound.push(rule!("no list" => NftExpr::Accept));
    let chains = [
        (FORWARD_CHAIN, build_forward_chain_nft_rules()),
        (DISPATCH_CHAIN, inbound),
        (OUTBOUND_CHAIN, outbound),
    ];
    pieces
        .chains
        .extend(chains.map(|(name, rules)| (name.into(), rules)));
    pieces
}

/// Leaves only the connections whose server is behind this router. All other packets get their verdict here or in
/// `leaving`, so their connections are judged at each packet.
fn build_rules_before_inbound_lists() -> Vec<NftRule> {
    let related = || NftExpr::Connection(ConntrackExpr::Related);
    let errors = |family| rule!("errors" => related(), NftExpr::Protocol(icmp_protocol_number(family)), NftExpr::Accept);
    let mut rules = Vec::from(IpFamily::ALL.map(errors));
    // Such a packet has no client and no server, so it would miss every list.
    rules.push(
        rule!("no connection" => NftExpr::Connection(ConntrackExpr::Untracked), NftExpr::Drop),
    );
    let overlay = names::routed_vxlan_ifname();
    // The other host has tracked its sender as the client, so neither host would judge this connection.
    let answer = NftExpr::Connection(ConntrackExpr::SentBy(Destination));
    let far = match_ifname(Source, overlay.as_str());
    let [tcp, syn] = match_initial_syn();
    rules.push(rule!("simultaneous open" => answer, far, tcp, syn, NftExpr::Drop));
    rules.extend(simultaneous_open::build_non_tcp_jumps_to_reverse_check());
    for (why, name, verdict) in [
        (
            "leaves the tenant",
            names::ROUTER_UPLINK_IFNAME,
            goto_verdict(OUTBOUND_CHAIN.into()),
        ),
        (
            "the server's host decides",
            overlay.as_str(),
            NftExpr::Accept,
        ),
    ] {
        for (sender, end) in [(Source, Destination), (Destination, Source)] {
            let sent = NftExpr::Connection(ConntrackExpr::SentBy(sender));
            rules.push(rule!(why => sent, match_ifname(end, name), verdict.clone()));
        }
    }
    // Also at an answer, because the connection may be older than the table.
    for end in [Source, Destination] {
        let sent = NftExpr::Connection(ConntrackExpr::SentBy(end));
        let mark = NftExpr::Connection(ConntrackExpr::SetMark(ingress::PUBLISHED_PORT_CONNMARK));
        rules.push(
            rule!("published ports" => sent, match_ifname(end, names::ROUTER_UPLINK_IFNAME), mark),
        );
    }
    rules.extend(IpFamily::ALL.map(|family| {
        let ends = [Source, Destination].map(|end| SetKeyField::Peer(family, end));
        rule!("a backend to itself" => NftExpr::In(backend_hairpin_set(family).name, ends.into()), NftExpr::Accept)
    }));
    rules
}

fn container_list_dispatch_rules(direction: AccessDirection) -> [NftRule; 2] {
    IpFamily::ALL.map(|family| {
        let key = vec![SetKeyField::Peer(family, direction.filtered_connection_end())];
        rule!("a container's list" => NftExpr::VerdictMap(address_to_chain_map(direction, family).name, key))
    })
}
