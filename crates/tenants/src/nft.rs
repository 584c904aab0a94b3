//! Building blocks for netpipe's nftables tables. In a match on a link, `Source` is the input link
//! and `Destination` the output link.
//!
//! A rule's comment is part of the kernel state that is compared, so rewording one makes each
//! upgraded host rewrite the rules. An `accept` ends only its own base chain.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use netpipe_plan::router::DnatPortMapKind;
use netpipe_plan::router::names::build_ip_network;
use netpipe_spec::{OWNER_MARK_PREFIX, StoreId};
use netpipe_sys::firewall::NftExpr::{self, Accept, Drop, Within};
use netpipe_sys::firewall::PacketSide::{self, Destination, Source};
use netpipe_sys::firewall::{IpFamily, NfHook, NftChain, NftRule, NftTable};

pub const NAT_TABLE: &str = "netpipe-nat";
pub const ROUTER_TABLE: &str = "netpipe-router";
pub const UNDERLAY_FIREWALL_TABLE: &str = "netpipe-fabric";

/// The next three constants are the chain priorities that nft calls `raw`, `filter` and `srcnat`.
pub(crate) const RAW_PRIORITY: i32 = -300;
pub(crate) const FILTER_PRIORITY: i32 = 0;
pub(crate) const SRCNAT_PRIORITY: i32 = 100;

/// A SNAT priority that runs before the masquerading rules of iptables, firewalld and netpipe.
pub(crate) const EARLY_SRCNAT_PRIORITY: i32 = 90;

/// A SNAT priority that runs after the administrator's rules in iptables (100) and firewalld (110).
/// The first translation of a connection wins.
pub(crate) const LATE_SRCNAT_PRIORITY: i32 = 120;

/// The priority of a chain that runs after all source NAT. In `postrouting`, only routed packets
/// have an input link. So a rule there, unlike a rule in `forward`, does not match the bridged
/// frames that br_netfilter passes to the IP hooks.
pub(crate) const AFTER_SRCNAT_PRIORITY: i32 = 200;

/// The priority of netpipe's DNAT chains. They run after the agent's redirect of port 53. They run
/// before the container engines' DNAT at -100, because an engine does not know netpipe's ports and
/// may publish the same port again.
pub(crate) const DSTNAT_PRIORITY: i32 = -105;

/// ICMPv6's neighbour solicitation and advertisement, which connection tracking ignores.
pub(crate) const NDP_ICMPV6_TYPES: [u8; 2] = [135, 136];

pub(crate) fn match_ifname(side: PacketSide, name: &str) -> NftExpr {
    NftExpr::Link(side, name.to_owned())
}

pub(crate) fn match_not_ifname(side: PacketSide, name: &str) -> NftExpr {
    NftExpr::NotLink(side, name.to_owned())
}

/// Builds an `NftRule` from its comment and its expressions.
macro_rules! rule {
    ($why:expr => $($term:expr),+) => {
        netpipe_sys::firewall::NftRule { description: $why, terms: vec![$($term),+] }
    };
}
pub(crate) use rule;

/// Returns a chain without a hook, which packets reach only by a jump or goto.
pub(crate) fn build_unhooked_chain(name: &'static str, rules: Vec<NftRule>) -> NftChain {
    NftChain { name, hook: None, is_nat: false, rules }
}

/// Returns a chain that is attached to `hook`. The chain is a NAT chain if `priority` is one of
/// this module's DNAT or SNAT priorities.
pub(crate) fn build_hooked_base_chain(
    name: &'static str,
    hook: NfHook,
    priority: i32,
    rules: Vec<NftRule>,
) -> NftChain {
    NftChain {
        name,
        hook: Some((hook, priority)),
        is_nat: matches!(
            priority,
            DSTNAT_PRIORITY | EARLY_SRCNAT_PRIORITY | SRCNAT_PRIORITY | LATE_SRCNAT_PRIORITY
        ),
        rules,
    }
}

/// Returns the table comment that identifies the store that owns an nftables table.
pub fn table_owner_comment(store: StoreId) -> String {
    format!("{OWNER_MARK_PREFIX}{store}")
}

pub(crate) fn build_table(name: &'static str, store: StoreId, chains: Vec<NftChain>) -> NftTable {
    NftTable::new(name, table_owner_comment(store), chains)
}

pub(crate) fn match_ipv6() -> NftExpr {
    NftExpr::IsFamily(IpFamily::V6)
}

pub(crate) fn match_link_kind_bridge(side: PacketSide) -> NftExpr {
    NftExpr::LinkKind(side, "bridge")
}

pub(crate) fn ipv4_loopback_subnet() -> IpNetwork {
    build_ip_network(Ipv4Addr::new(127, 0, 0, 0).into(), 8)
}

pub(crate) fn link_local_subnets() -> [IpNetwork; 2] {
    [
        build_ip_network(Ipv4Addr::new(169, 254, 0, 0).into(), 16),
        build_ip_network(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).into(), 10),
    ]
}

/// Returns input rules that drop new connections to this namespace from the links whose name
/// matches `links`, but accept replies and neighbour discovery. `comment` labels the drop rule.
pub(crate) fn build_unsolicited_input_drop_rules(
    links: &str,
    comment: &'static str,
) -> Vec<NftRule> {
    let mut rules = vec![rule!("other links" => match_not_ifname(Source, links), Accept)];
    rules.extend(
        NDP_ICMPV6_TYPES.map(|kind| rule!("neighbour discovery" => NftExpr::Icmp6(kind), Accept)),
    );
    rules.extend([rule!("answers" => NftExpr::Established, Accept), rule!(comment => Drop)]);
    rules
}

/// Returns the rules that DNAT published ports on all of the host's addresses, except addresses in
/// `except`.
pub(crate) fn published_port_dnat_rules(except: &[IpNetwork]) -> Vec<NftRule> {
    let skip_subnet =
        |subnet: &IpNetwork| rule!("no published ports" => Within(Destination, *subnet), Accept);
    let mut rules: Vec<_> = except.iter().map(skip_subnet).collect();
    // Look up the ports published on one address before those published on all addresses.
    for by_address in [true, false] {
        let dnat_expr = |family| DnatPortMapKind { family, by_address }.dnat_expr();
        rules.extend(
            IpFamily::ALL
                .map(|family| rule!("published ports" => NftExpr::ToLocal, dnat_expr(family))),
        );
    }
    rules
}
