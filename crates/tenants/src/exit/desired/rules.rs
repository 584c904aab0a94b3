//! Builds the host's nftables table that marks and translates a tenant's packets for its exit, and
//! drops those about to leave another way, even if the VPN is down or the routes have changed.
//!
//! As a packet's fwmark, `EXIT_FWMARK` selects the exit's routing table. As a connmark, it
//! remembers that a packet of the connection has arrived through the exit.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::ResolvedExit;
use crate::managed_network::nat::HostNatConfig;
use crate::nft::{
    self, AFTER_SRCNAT_PRIORITY, EARLY_SRCNAT_PRIORITY, FILTER_PRIORITY, RAW_PRIORITY,
    build_hooked_base_chain, build_unhooked_chain, match_ifname, rule,
};
use netpipe_plan::router::names::UPLINK_IFNAME_PATTERN;
use netpipe_spec::StoreId;
use netpipe_sys::firewall::NftExpr::{self, Accept, Drop, Jump, Translated};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    ConntrackExpr, IpFamily, L4Protocol, NfHook, NftChain, NftDataType, NftRule, NftSet, NftTable,
    NftValue, SetElement, SetKeyField,
};
use netpipe_sys::route::tenant_exit_rule::EXIT_FWMARK;

pub const TABLE_NAME: &str = "netpipe-exit";

/// The nftables set of the uplinks of all tenants with an exit.
const TENANT_UPLINKS_SET: &str = "tenants";

/// The nftables set that pairs each tenant's uplink with the source address of its exit.
const SOURCE_ADDRESSES_SET: &str = "sources";

/// The chain that accepts packets to this host's containers, which are exempt from the exit.
const LOCAL_CONTAINERS_CHAIN: &str = "on_host";

/// The priority of the chain that sets the exits' fwmark. It runs after DNAT and after wg-quick
/// sets its marks, but before firewalld's reverse path check.
const FWMARK_CHAIN_PRIORITY: i32 = -90;

/// The byte offset of the flags in a TCP header (RFC 9293 section 3.1).
const TCP_FLAGS_OFFSET: u32 = 13;
const TCP_SYN_FLAG: u8 = 0x02;

/// Builds the whole table. `nat` supplies the bridges of this host's containers.
pub fn build_exit_nft_table(
    exits: &[ResolvedExit],
    nat: &HostNatConfig,
    store: StoreId,
) -> NftTable {
    // A router with an exit sends its frames to a multicast MAC, which the host does not forward.
    // This rule turns them into frames for the host, so nothing leaves without this table.
    let from_exit_tenant = NftExpr::In(TENANT_UPLINKS_SET.into(), vec![SetKeyField::Link(Source)]);
    let unseal = rule!("these frames are not forwarded without this table" => from_exit_tenant, NftExpr::SetPacketTypeHost);
    let chains = vec![
        build_hooked_base_chain("unseal", NfHook::Prerouting, RAW_PRIORITY, vec![unseal]),
        build_hooked_base_chain(
            "steer",
            NfHook::Prerouting,
            FWMARK_CHAIN_PRIORITY,
            build_fwmark_rules(exits),
        ),
        build_hooked_base_chain(
            "forward",
            NfHook::Forward,
            FILTER_PRIORITY,
            build_forward_only_via_exit_rules(exits),
        ),
        build_snat_chain(exits),
        build_hooked_base_chain(
            "leaving",
            NfHook::Postrouting,
            AFTER_SRCNAT_PRIORITY,
            build_wrong_snat_drop_rules(),
        ),
        build_unhooked_chain(LOCAL_CONTAINERS_CHAIN, build_local_container_accept_rules(nat)),
    ];

    let mut table = nft::build_table(TABLE_NAME, store, chains);
    add_sets_and_elements(&mut table, exits);
    table
}

pub fn parse_uplink_from_set_element(element: &SetElement) -> Option<&str> {
    match element.key.first()? {
        NftValue::Link(name) => Some(name),
        _ => None,
    }
}

fn build_accept_unless_from_exit_tenant() -> NftRule {
    rule!("no tenant with an exit" => NftExpr::NotIn(TENANT_UPLINKS_SET.into(), vec![SetKeyField::Link(Source)]), Accept)
}

fn build_reply_accept_rule() -> NftRule {
    rule!("answers of published ports" => NftExpr::Connection(ConntrackExpr::SentBy(Destination)), Accept)
}

fn build_local_container_jump_rule() -> NftRule {
    rule!("published ports" => Translated, Jump(LOCAL_CONTAINERS_CHAIN))
}

/// Matches a connection on which a packet has arrived through the exit's link.
fn match_exit_connmark() -> NftExpr {
    NftExpr::Connection(ConntrackExpr::HasBits(EXIT_FWMARK))
}

fn match_from_tenant_uplink(exit: &ResolvedExit) -> NftExpr {
    match_ifname(Source, exit.uplink_name().as_str())
}

/// Builds the rules that set the fwmark on packets that must use the exit's routing table. Packets
/// that arrive through the exit get the mark too, because `rp_filter` looks up their reverse path.
fn build_fwmark_rules(exits: &[ResolvedExit]) -> Vec<NftRule> {
    let mark = || NftExpr::AddMark(EXIT_FWMARK);
    let mut rules = Vec::new();
    for exit in exits {
        let Some(egress) = exit.required_egress_link() else {
            continue;
        };
        let from_exit_link = match_ifname(Source, egress.link.as_str());
        let to_tenant = NftExpr::Within(Destination, exit.address.into());
        let set_connmark = NftExpr::Connection(ConntrackExpr::AddBits(EXIT_FWMARK));
        rules.push(rule!("arrives by the exit" => from_exit_link, to_tenant, set_connmark, mark()));
    }
    // The remaining rules concern only packets from tenants with an exit. Replies from published
    // ports and packets to published ports keep the host's ordinary routes, unless their connection
    // uses the exit.

    rules.extend([
        build_accept_unless_from_exit_tenant(),
        rule!("the connection uses the exit" => match_exit_connmark(), mark(), Accept),
        build_reply_accept_rule(),
        rule!("published ports" => Translated, Accept),
        rule!("all the rest" => mark()),
    ]);
    rules
}

/// Builds the rules that reject a tenant's packets that are not about to leave through the tenant's
/// exit, however they were routed. Replies to inbound connections, and connections to the published
/// ports of this host's containers, are exempt.
fn build_forward_only_via_exit_rules(exits: &[ResolvedExit]) -> Vec<NftRule> {
    let tcp = NftExpr::Protocol(L4Protocol::Tcp as u8);
    let syn = NftExpr::Bits(TCP_FLAGS_OFFSET, vec![TCP_SYN_FLAG], vec![TCP_SYN_FLAG]);

    // Clamp the MSS: a VPN link has a smaller MTU than the container's link, and path MTU discovery
    // fails with many servers.
    let mut rules = vec![
        build_accept_unless_from_exit_tenant(),
        rule!("segments that fit" => tcp, syn, NftExpr::ClampMss),
    ];

    // Accept what leaves through a working exit. An exit without a required link may use any link,
    // and an unavailable exit gets no rule.
    for exit in exits.iter().filter(|exit| exit.egress_path.is_ok()) {
        let mut terms = vec![
            match_from_tenant_uplink(exit),
            NftExpr::IsFamily(IpFamily::from_ip(exit.address)),
        ];
        if let Some(egress) = exit.required_egress_link() {
            terms.push(match_ifname(Destination, egress.link.as_str()));
        }
        terms.push(Accept);
        rules.push(NftRule { description: "the exit", terms });
    }

    // A packet that gets here is not leaving through the exit. Drop it if its connection has used
    // the exit, even if the packet is a reply.
    rules.extend([
        rule!("only by the exit" => match_exit_connmark(), Drop),
        build_reply_accept_rule(),
        build_local_container_jump_rule(),
    ]);
    // Reject, so that the client gets an error at once. The drop rule is for a kernel that cannot
    // reject.
    rules.extend([NftExpr::Reject, Drop].map(|verdict| rule!("only by the exit" => verdict)));
    rules
}

fn build_snat_chain(exits: &[ResolvedExit]) -> NftChain {
    let mut rules = vec![build_accept_unless_from_exit_tenant(), build_local_container_jump_rule()];
    for exit in exits {
        let Ok(egress_path) = &exit.egress_path else {
            continue;
        };
        let snat = match egress_path.source {
            IpAddr::V4(ip) => NftExpr::Snat(ip),
            IpAddr::V6(ip) => NftExpr::Snat6(ip),
        };
        rules.push(rule!("the exit's address" => match_from_tenant_uplink(exit), snat));
    }

    build_hooked_base_chain("translate", NfHook::Postrouting, EARLY_SRCNAT_PRIORITY, rules)
}

/// Builds the rules that drop a tenant's outbound packets whose source is not the exit's address,
/// and all of its outbound packets once the host has lost that address.
fn build_wrong_snat_drop_rules() -> Vec<NftRule> {
    // Accept packets to a router: the kernel's neighbour discovery on an uplink appears to have
    // arrived through that uplink.
    let to_router =
        rule!("to a router" => match_ifname(Destination, UPLINK_IFNAME_PATTERN), Accept);
    let mut rules = vec![
        build_accept_unless_from_exit_tenant(),
        to_router,
        build_reply_accept_rule(),
        build_local_container_jump_rule(),
    ];

    // Accept a packet if its uplink and source address are a known pair, and the host still has
    // that address.
    rules.extend(IpFamily::ALL.map(|family| {
        let key = vec![SetKeyField::Link(Source), SetKeyField::Address(family, Source)];
        let has_exit_source =
            NftExpr::In(NftSet::name_with_family_suffix(SOURCE_ADDRESSES_SET, family), key);
        let is_still_host_address = NftExpr::FromLocal;
        rule!("the exit's address" => has_exit_source, is_still_host_address, Accept)
    }));
    rules.push(rule!("only with the exit's address" => Drop));
    rules
}

/// Builds the rules that accept packets to this host's own containers, because those packets do not
/// leave the host.
fn build_local_container_accept_rules(nat: &HostNatConfig) -> Vec<NftRule> {
    let bridges = nat.gateways.iter().map(|(_, bridge, _)| bridge.as_str());
    // Containers sit on netpipe's bridges with NAT, behind the routers' uplinks, or on the bridges
    // of Docker and Podman.
    let link_patterns =
        BTreeSet::from_iter(bridges.chain([UPLINK_IFNAME_PATTERN, "docker*", "br-*", "podman*"]));
    let accept = |name| rule!("containers of this host" => match_ifname(Destination, name), Accept);
    link_patterns.into_iter().map(accept).collect()
}

fn add_sets_and_elements(table: &mut NftTable, exits: &[ResolvedExit]) {
    let sources_set_name = |family| NftSet::name_with_family_suffix(SOURCE_ADDRESSES_SET, family);

    table.sets.push(NftSet::new(TENANT_UPLINKS_SET, &[NftDataType::Link], &[]));
    for family in IpFamily::ALL {
        let key = [NftDataType::Link, NftDataType::Address(family)];
        table.sets.push(NftSet::new(sources_set_name(family), &key, &[]));
    }

    for exit in exits {
        let uplink = || NftValue::Link(exit.uplink_name().to_string());
        table.elements.insert(SetElement::new(TENANT_UPLINKS_SET, &[uplink()], &[]));
        // A tenant whose exit is unavailable is listed without a source address, so its packets are
        // stopped.
        if let Ok(egress_path) = &exit.egress_path {
            let set = sources_set_name(IpFamily::from_ip(egress_path.source));
            let key = [uplink(), NftValue::Address(egress_path.source)];
            table.elements.insert(SetElement::new(set, &key, &[]));
        }
    }
}
