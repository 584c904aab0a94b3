//! Builds the *base ruleset* of a router's access list table: the chains, sets and default lists
//! that belong to no single container, and that find the right list for each packet.
//!
//! Client and server are taken from conntrack, so both directions of a connection meet the same
//! list. In conntrack expressions, `Source` means the client and `Destination` the server.

use ipnetwork::IpNetwork;

use super::deny_log::{
    build_deny_logging_chains, build_unmatched_packet_chains, deny_log_sets, log_rate_limit_set,
};
use super::lan::{HostLanAddresses, host_address_nft_set_definition, lan_subnets_nft_set};
use super::list_chains::{access_lists_to_nft_rules, backend_hairpin_set};
use super::member_names::{ip_to_owner_and_names_nft_map, name_hash_and_ip_pairs_set};
use super::resolved_ips::resolved_ips_set;
use super::{
    AccessDirection, TABLE_NAME, address_to_chain_map, chain_name_for_ip_or_subnet, goto_verdict,
    icmp_protocol_number, match_initial_syn, simultaneous_open,
};
use crate::managed_network::ManagedNetworks;
use crate::nft::{
    FILTER_PRIORITY, build_hooked_base_chain, build_table, match_ifname, match_not_ifname, rule,
};
use crate::ports::ingress;
use netpipe_plan::router::names;
use netpipe_spec::{StoreId, TenantName};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    ConntrackExpr, DesiredTableContents, IpFamily, NfHook, NftExpr, NftRule, NftSet, NftTable,
    SetKeyField, build_skip_if_allowed_nft_rules,
};

const FORWARD_CHAIN: &str = "forward";
/// The chain that sends a packet to its server's inbound list, or on to `OUTBOUND_CHAIN`.
const DISPATCH_CHAIN: &str = "judge";
/// The chain that sends a packet that leaves the tenant to its client's outbound list.
const OUTBOUND_CHAIN: &str = "leaving";

/// The priority of the access list table's base chain. It runs after the `forward` chain of the
/// router's main table, so that a packet dropped by network isolation is not logged as denied.
const FORWARD_CHAIN_PRIORITY: i32 = FILTER_PRIORITY + 10;

/// Returns the table's fixed part: the base chain, and the sets without their elements.
pub fn build_nft_table_skeleton(store: StoreId) -> NftTable {
    let base = build_hooked_base_chain(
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

/// Builds the rules of the base chain, which skip the access lists for a connection that a server's
/// inbound list has already allowed.
///
/// That verdict depends only on the addresses and the table, so it can be reused. A packet that
/// leaves through the uplink never skips the lists: a route change may have moved its server out of
/// the tenant, and then the client's outbound list decides.
fn build_forward_chain_nft_rules() -> Vec<NftRule> {
    build_skip_if_allowed_nft_rules(
        DISPATCH_CHAIN,
        match_not_ifname(Destination, names::ROUTER_UPLINK_IFNAME),
    )
}

fn all_set_definitions() -> Vec<NftSet> {
    let mut sets = Vec::from_iter(lan_and_host_sets().chain(deny_log_sets()));
    for family in IpFamily::ALL {
        sets.extend(AccessDirection::BOTH.map(|direction| address_to_chain_map(direction, family)));
        sets.extend([name_hash_and_ip_pairs_set(family), ip_to_owner_and_names_nft_map(family)]);
        sets.extend([
            resolved_ips_set(family),
            log_rate_limit_set(family),
            backend_hairpin_set(family),
        ]);
    }
    sets
}

pub fn lan_and_host_sets() -> impl Iterator<Item = NftSet> {
    let sets_of_family =
        |family| [lan_subnets_nft_set(family), host_address_nft_set_definition(family)];
    IpFamily::ALL.into_iter().flat_map(sets_of_family)
}

/// Returns the number of chains and sets in a table that has no access lists.
pub fn base_chain_and_set_count() -> usize {
    [FORWARD_CHAIN, DISPATCH_CHAIN, OUTBOUND_CHAIN].len()
        + simultaneous_open::CHAIN_COUNT
        + build_unmatched_packet_chains().len()
        + build_deny_logging_chains().len()
        + all_set_definitions().len()
}

/// Builds the chains and set elements that the access lists of all attachments share, except the
/// chains that write the deny log.
///
/// `kept_defaults` names the default lists of networks whose records are lost. Their chains stay in
/// the kernel as they are, so only the jumps to them are built.
pub fn build_base_ruleset(
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    lan: &HostLanAddresses,
    kept_defaults: &[(AccessDirection, IpNetwork)],
) -> DesiredTableContents {
    let mut ruleset = DesiredTableContents {
        chains: build_unmatched_packet_chains(),
        elements: lan.build_set_elements().into_iter().collect(),
    };
    let mut default_lists = add_default_list_chains(&mut ruleset, managed_networks, tenant);
    default_lists
        .extend(kept_defaults.iter().map(|&(direction, subnet)| DefaultList { direction, subnet }));

    let subnets_with_inbound_list =
        subnets_with_default_access_list(&default_lists, AccessDirection::In);
    ruleset.chains.extend(simultaneous_open::build_reverse_check_chains(subnets_with_inbound_list));
    ruleset.chains.extend([
        (FORWARD_CHAIN.into(), build_forward_chain_nft_rules()),
        (DISPATCH_CHAIN.into(), build_dispatch_chain_rules(&default_lists)),
        (OUTBOUND_CHAIN.into(), build_outbound_chain_rules(&default_lists)),
    ]);
    ruleset
}

struct DefaultList {
    direction: AccessDirection,
    subnet: IpNetwork,
}

fn add_default_list_chains(
    ruleset: &mut DesiredTableContents,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> Vec<DefaultList> {
    let mut defaults = Vec::new();
    for (_, spec) in managed_networks.networks_of_tenant(tenant) {
        let lists = (spec.inbound.as_ref(), spec.outbound.as_ref());
        for &subnet in &spec.subnets {
            let family = IpFamily::from_ip(subnet.ip());
            let chains =
                access_lists_to_nft_rules(managed_networks.for_tenant(tenant), lists, family);
            for (direction, rules) in chains {
                defaults.push(DefaultList { direction, subnet });
                ruleset.chains.insert(chain_name_for_ip_or_subnet(direction, subnet), rules);
            }
        }
    }
    defaults
}

fn subnets_with_default_access_list(
    defaults: &[DefaultList],
    direction: AccessDirection,
) -> impl Iterator<Item = IpNetwork> {
    defaults.iter().filter(move |list| list.direction == direction).map(|list| list.subnet)
}

/// A container's own list takes precedence over its network's default.
fn build_dispatch_chain_rules(defaults: &[DefaultList]) -> Vec<NftRule> {
    let mut rules = build_rules_before_inbound_lists();
    rules.extend(build_jumps_to_per_container_acls(AccessDirection::In));
    rules.extend(build_jumps_to_network_default_acls(AccessDirection::In, defaults));
    rules
}

/// A container's own list takes precedence over its network's default, and a client that has no
/// list is accepted.
fn build_outbound_chain_rules(defaults: &[DefaultList]) -> Vec<NftRule> {
    let mut rules = Vec::from(build_jumps_to_per_container_acls(AccessDirection::Out));
    rules.extend(build_jumps_to_network_default_acls(AccessDirection::Out, defaults));
    rules.push(rule!("no list" => NftExpr::Accept));
    rules
}

fn build_jumps_to_network_default_acls(
    direction: AccessDirection,
    defaults: &[DefaultList],
) -> Vec<NftRule> {
    let mut rules = Vec::new();
    for subnet in subnets_with_default_access_list(defaults, direction) {
        // An inbound list is chosen by the server's address, and an outbound list by the client's.
        let within = ConntrackExpr::Within(direction.connection_side_protected_by_list(), subnet);
        let goto_list = goto_verdict(chain_name_for_ip_or_subnet(direction, subnet));
        rules.push(rule!("a network's list" => NftExpr::Connection(within), goto_list));
    }
    rules
}

/// Builds the rules that run before the inbound access lists. Only connections to a server behind
/// this router continue to those lists. Every other packet gets its verdict from these rules or the
/// chains that they lead to, without its connection being marked as allowed.
fn build_rules_before_inbound_lists() -> Vec<NftRule> {
    let link_to_other_hosts = names::routed_vxlan_ifname();

    // First settle the packets that no list should judge in the usual way: ICMP errors, untracked
    // packets, and simultaneous opens.
    let mut rules = Vec::from(IpFamily::ALL.map(build_accept_icmp_errors_rule));
    rules.push(build_drop_untracked_rule());
    rules.push(build_drop_simultaneous_syn_rule(link_to_other_hosts.as_str()));
    rules.extend(simultaneous_open::build_non_tcp_jumps_to_reverse_check());

    // Skip the inbound lists if the server is outside the tenant, or on another host.
    rules.extend(build_rules_for_servers_behind_link(
        "leaves the tenant",
        names::ROUTER_UPLINK_IFNAME,
        &goto_verdict(OUTBOUND_CHAIN.into()),
    ));
    rules.extend(build_rules_for_servers_behind_link(
        "the server's host decides",
        link_to_other_hosts.as_str(),
        &NftExpr::Accept,
    ));

    // From here on, the server is behind this router.
    rules.extend(build_published_port_connmark_rules());
    rules.extend(IpFamily::ALL.map(build_accept_backend_hairpin_rule));
    rules
}

fn build_accept_icmp_errors_rule(family: IpFamily) -> NftRule {
    let related = NftExpr::Connection(ConntrackExpr::Related);
    let icmp = NftExpr::Protocol(icmp_protocol_number(family));
    rule!("errors" => related, icmp, NftExpr::Accept)
}

/// Untracked packets have no known client and server, so they would bypass every access list.
fn build_drop_untracked_rule() -> NftRule {
    let untracked = NftExpr::Connection(ConntrackExpr::Untracked);
    rule!("no connection" => untracked, NftExpr::Drop)
}

/// Builds the rule that drops a SYN from another host if conntrack classifies it as a reply. Each
/// host then sees its own container as the client, so neither would apply an inbound list.
fn build_drop_simultaneous_syn_rule(overlay_link: &str) -> NftRule {
    let is_reply = NftExpr::Connection(ConntrackExpr::SentBy(Destination));
    let from_other_host = match_ifname(Source, overlay_link);
    let [tcp, syn] = match_initial_syn();
    rule!("simultaneous open" => is_reply, from_other_host, tcp, syn, NftExpr::Drop)
}

/// Builds the rules that mark a connection whose client is behind the uplink, and so has come
/// through a published port. Access list entries such as `lan` test that conntrack mark.
///
/// Replies set the mark too, because the connection may be older than the table.
fn build_published_port_connmark_rules() -> [NftRule; 2] {
    [Source, Destination].map(|side| {
        let sent_by = NftExpr::Connection(ConntrackExpr::SentBy(side));
        let on_uplink = match_ifname(side, names::ROUTER_UPLINK_IFNAME);
        let mark = NftExpr::Connection(ConntrackExpr::SetMark(ingress::PUBLISHED_PORT_CONNMARK));
        rule!("published ports" => sent_by, on_uplink, mark)
    })
}

/// Builds the rule that accepts a hairpin connection, which a service has balanced back to the
/// backend that opened it.
fn build_accept_backend_hairpin_rule(family: IpFamily) -> NftRule {
    let client_and_server = [Source, Destination].map(|side| SetKeyField::Peer(family, side));
    let is_hairpin = NftExpr::In(backend_hairpin_set(family).name, client_and_server.into());
    rule!("a backend to itself" => is_hairpin, NftExpr::Accept)
}

/// Builds the rules that give `verdict` to the requests and the replies of each connection whose
/// server is reached through `link`.
fn build_rules_for_servers_behind_link(
    comment: &'static str,
    link: &str,
    verdict: &NftExpr,
) -> [NftRule; 2] {
    // `sender` is the client (`Source`) or the server. `link_side` is the input link (`Source`) or
    // the output link.
    let build_rule = |sender, link_side| {
        let sent_by = NftExpr::Connection(ConntrackExpr::SentBy(sender));
        rule!(comment => sent_by, match_ifname(link_side, link), verdict.clone())
    };
    let requests_leaving_by_link = build_rule(Source, Destination);
    let replies_arriving_by_link = build_rule(Destination, Source);
    [requests_leaving_by_link, replies_arriving_by_link]
}

fn build_jumps_to_per_container_acls(direction: AccessDirection) -> [NftRule; 2] {
    IpFamily::ALL.map(|family| {
        let key = vec![SetKeyField::Peer(family, direction.connection_side_protected_by_list())];
        rule!("a container's list" => NftExpr::VerdictMap(address_to_chain_map(direction, family).name, key))
    })
}
