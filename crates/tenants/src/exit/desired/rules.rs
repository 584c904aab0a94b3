//! The host's nftables table for tenants with an exit.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::ResolvedExit;
use crate::managed_network::nat::HostNatConfig;
use crate::nft::{
    self, AFTER_SRCNAT_PRIORITY, EARLY_SRCNAT_PRIORITY, FILTER_PRIORITY, RAW_PRIORITY, base_chain,
    match_ifname, regular_chain, rule,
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

/// The uplinks of the tenants with an exit.
const TENANT_UPLINKS_SET: &str = "tenants";

/// Each of these uplinks with its source address.
const SOURCE_ADDRESSES_SET: &str = "sources";

const LOCAL_CONTAINERS_CHAIN: &str = "on_host";

/// Behind the translation of the destination and wg-quick's marks, and before firewalld's check of the reverse path.
const FWMARK_CHAIN_PRIORITY: i32 = -90;

/// The offset of TCP's flags, and the bit of SYN (RFC 9293 section 3.1).
const TCP_SYN_OFFSET_AND_MASK: (u32, u8) = (13, 0x02);

/// The uplink that an element of the table is about.
pub fn parse_uplink_from_set_element(element: &SetElement) -> Option<&str> {
    match element.key.first()? {
        NftValue::Link(name) => Some(name),
        _ => None,
    }
}

fn build_non_exit_accept_rule() -> NftRule {
    rule!("no tenant with an exit" => NftExpr::NotIn(TENANT_UPLINKS_SET.into(), vec![SetKeyField::Link(Source)]), Accept)
}

fn build_reply_accept_rule() -> NftRule {
    rule!("answers of published ports" => NftExpr::Connection(ConntrackExpr::SentBy(Destination)), Accept)
}

fn dnat_jump_to_local_containers_rule() -> NftRule {
    rule!("published ports" => Translated, Jump(LOCAL_CONTAINERS_CHAIN))
}

fn match_exit_connmark() -> NftExpr {
    NftExpr::Connection(ConntrackExpr::HasBits(EXIT_FWMARK))
}

fn match_from_tenant_uplink(tenant: &ResolvedExit) -> NftExpr {
    match_ifname(Source, tenant.uplink_name().as_str())
}

/// Marks the packets that the tenant's own routing table is for. Those that arrive by the exit get the mark too,
/// because `rp_filter` looks up their way back.
fn build_nft_rules_setting_fwmark(all: &[ResolvedExit]) -> Vec<NftRule> {
    let mark = || NftExpr::AddMark(EXIT_FWMARK);
    let arrival = |tenant: &ResolvedExit| {
        let by = match_ifname(Source, tenant.required_egress_link()?.link.as_str());
        let to = NftExpr::Within(Destination, tenant.address.into());
        let note = NftExpr::Connection(ConntrackExpr::AddBits(EXIT_FWMARK));
        Some(rule!("arrives by the exit" => by, to, note, mark()))
    };
    let mut rules = Vec::from_iter(all.iter().filter_map(arrival));
    rules.extend([
        build_non_exit_accept_rule(),
        rule!("the connection uses the exit" => match_exit_connmark(), mark(), Accept),
        build_reply_accept_rule(),
        rule!("published ports" => Translated, Accept),
        rule!("all the rest" => mark()),
    ]);
    rules
}

/// Stops everything that is not about to leave by the exit, whatever has routed it.
fn build_forward_only_via_exit_rules(all: &[ResolvedExit]) -> Vec<NftRule> {
    let tcp = NftExpr::Protocol(L4Protocol::Tcp as u8);
    let (offset, bit) = TCP_SYN_OFFSET_AND_MASK;
    let syn = NftExpr::Bits(offset, vec![bit], vec![bit]);
    // A VPN's link is narrower than the container's, and many servers never learn that.
    let mut rules = vec![
        build_non_exit_accept_rule(),
        rule!("segments that fit" => tcp, syn, NftExpr::ClampMss),
    ];
    for tenant in all.iter().filter(|it| it.way.is_ok()) {
        let mut terms = vec![
            match_from_tenant_uplink(tenant),
            NftExpr::IsFamily(IpFamily::from_ip(tenant.address)),
        ];
        terms.extend(
            tenant
                .required_egress_link()
                .map(|it| match_ifname(Destination, it.link.as_str())),
        );
        terms.push(Accept);
        let why = "the exit";
        rules.push(NftRule { why, terms });
    }
    rules.extend([
        rule!("only by the exit" => match_exit_connmark(), Drop),
        build_reply_accept_rule(),
        dnat_jump_to_local_containers_rule(),
    ]);
    // The client gets an error at once. The second rule is for a kernel that cannot reject.
    rules.extend([NftExpr::Reject, Drop].map(|end| rule!("only by the exit" => end)));
    rules
}

fn build_snat_chain(all: &[ResolvedExit]) -> NftChain {
    let snat = |tenant: &ResolvedExit| {
        let snat = match tenant.way.as_ref().ok()?.source {
            IpAddr::V4(ip) => NftExpr::Snat(ip),
            IpAddr::V6(ip) => NftExpr::Snat6(ip),
        };
        Some(rule!("the exit's address" => match_from_tenant_uplink(tenant), snat))
    };
    let rules = [
        build_non_exit_accept_rule(),
        dnat_jump_to_local_containers_rule(),
    ]
    .into_iter();
    let rules = rules.chain(all.iter().filter_map(snat)).collect();
    base_chain(
        "translate",
        NfHook::Postrouting,
        EARLY_SRCNAT_PRIORITY,
        rules,
    )
}

/// Stops a connection that has another translation, and all of them once the host has lost the address.
fn build_wrong_snat_drop_rules() -> Vec<NftRule> {
    // The kernel's neighbour discovery on an uplink seems to have come by that link.
    let inward = rule!("to a router" => match_ifname(Destination, UPLINK_IFNAME_PATTERN), Accept);
    let mut rules = vec![
        build_non_exit_accept_rule(),
        inward,
        build_reply_accept_rule(),
        dnat_jump_to_local_containers_rule(),
    ];
    rules.extend(IpFamily::ALL.map(|family| {
        let key = vec![
            SetKeyField::Link(Source),
            SetKeyField::Address(family, Source),
        ];
        let is_exits = NftExpr::In(
            NftSet::name_with_family_suffix(SOURCE_ADDRESSES_SET, family),
            key,
        );
        rule!("the exit's address" => is_exits, NftExpr::FromLocal, Accept)
    }));
    rules.push(rule!("only with the exit's address" => Drop));
    rules
}

/// Accepts the packets for this host's own containers, which do not leave it.
fn rules_accepting_to_local_containers(nat: &HostNatConfig) -> Vec<NftRule> {
    let bridges = nat.gateways.iter().map(|(_, bridge, _)| bridge.as_str());
    let all =
        BTreeSet::from_iter(bridges.chain([UPLINK_IFNAME_PATTERN, "docker*", "br-*", "podman*"]));
    let accept = |name| rule!("containers of this host" => match_ifname(Destination, name), Accept);
    all.into_iter().map(accept).collect()
}

pub fn build_exit_nft_table(all: &[ResolvedExit], nat: &HostNatConfig, store: StoreId) -> NftTable {
    let is_tenants = NftExpr::In(TENANT_UPLINKS_SET.into(), vec![SetKeyField::Link(Source)]);
    let unseal = rule!("these frames are not forwarded without this table" => is_tenants, NftExpr::TakeAsOwn);
    let chains = vec![
        base_chain("unseal", NfHook::Prerouting, RAW_PRIORITY, vec![unseal]),
        base_chain(
            "steer",
            NfHook::Prerouting,
            FWMARK_CHAIN_PRIORITY,
            build_nft_rules_setting_fwmark(all),
        ),
        base_chain(
            "forward",
            NfHook::Forward,
            FILTER_PRIORITY,
            build_forward_only_via_exit_rules(all),
        ),
        build_snat_chain(all),
        base_chain(
            "leaving",
            NfHook::Postrouting,
            AFTER_SRCNAT_PRIORITY,
            build_wrong_snat_drop_rules(),
        ),
        regular_chain(
            LOCAL_CONTAINERS_CHAIN,
            rules_accepting_to_local_containers(nat),
        ),
    ];
    let mut table = nft::build_table(TABLE_NAME, store, chains);
    table
        .sets
        .push(NftSet::new(TENANT_UPLINKS_SET, &[NftDataType::Link], &[]));
    table.sets.extend(IpFamily::ALL.map(|family| {
        let key = [NftDataType::Link, NftDataType::Address(family)];
        NftSet::new(
            NftSet::name_with_family_suffix(SOURCE_ADDRESSES_SET, family),
            &key,
            &[],
        )
    }));
    for tenant in all {
        let uplink = || NftValue::Link(tenant.uplink_name().to_string());
        table
            .elements
            .insert(SetElement::new(TENANT_UPLINKS_SET, &[uplink()], &[]));
        if let Ok(way) = &tenant.way {
            let set = NftSet::name_with_family_suffix(
                SOURCE_ADDRESSES_SET,
                IpFamily::from_ip(way.source),
            );
            let key = [uplink(), NftValue::Address(way.source)];
            table.elements.insert(SetElement::new(set, &key, &[]));
        }
    }
    table
}
