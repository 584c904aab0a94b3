//! The parts from which the rules of all nftables tables are built.
//!
//! A rule's comment is part of the kernel's state: with other words, each upgraded host replaces the table.
//!
//! An `accept` ends only its own chain, so the drops in other tables still hold.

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

/// The priorities that nft calls `raw`, `filter` and `srcnat`.
pub(crate) const RAW_PRIORITY: i32 = -300;
pub(crate) const FILTER_PRIORITY: i32 = 0;
pub(crate) const SRCNAT_PRIORITY: i32 = 100;

/// Before the masquerading of iptables, firewalld and netpipe.
pub(crate) const EARLY_SRCNAT_PRIORITY: i32 = 90;

/// Behind the administrator's rules in iptables (100) and firewalld (110). The first translation of a connection counts.
pub(crate) const LATE_SRCNAT_PRIORITY: i32 = 120;

/// Behind all translations of the source. In `postrouting`, only a routed packet has a link by which it came, so a
/// rule for that link leaves alone the frames that br_netfilter shows to `forward`.
pub(crate) const AFTER_SRCNAT_PRIORITY: i32 = 200;

/// Behind the agent's port 53, and before the engines' translations at -100: an engine does not know
/// netpipe's ports, so it may publish one of them again.
pub(crate) const DSTNAT_PRIORITY: i32 = -105;

/// ICMPv6's neighbour solicitation and advertisement, which connection tracking ignores.
pub(crate) const NDP_ICMPV6_TYPES: [u8; 2] = [135, 136];

pub(crate) fn match_ifname(end: PacketSide, name: &str) -> NftExpr {
    NftExpr::Link(end, name.to_owned())
}

pub(crate) fn match_not_ifname(end: PacketSide, name: &str) -> NftExpr {
    NftExpr::NotLink(end, name.to_owned())
}

/// A rule as its comment and its terms.
macro_rules! rule {
    ($why:expr => $($term:expr),+) => {
        netpipe_sys::firewall::NftRule { why: $why, terms: vec![$($term),+] }
    };
}
pub(crate) use rule;

/// A chain that is jumped to.
pub(crate) fn regular_chain(name: &'static str, rules: Vec<NftRule>) -> NftChain {
    NftChain {
        name,
        hook: None,
        is_nat: false,
        rules,
    }
}

pub(crate) fn base_chain(
    name: &'static str,
    at: NfHook,
    priority: i32,
    rules: Vec<NftRule>,
) -> NftChain {
    NftChain {
        name,
        hook: Some((at, priority)),
        is_nat: matches!(
            priority,
            DSTNAT_PRIORITY | EARLY_SRCNAT_PRIORITY | SRCNAT_PRIORITY | LATE_SRCNAT_PRIORITY
        ),
        rules,
    }
}

/// The comment by which a table shows whose it is.
pub fn table_owner_comment(store: StoreId) -> String {
    format!("{OWNER_MARK_PREFIX}{store}")
}

/// A table without sets.
pub(crate) fn build_table(name: &'static str, store: StoreId, chains: Vec<NftChain>) -> NftTable {
    NftTable::new(name, table_owner_comment(store), chains)
}

pub(crate) fn match_ipv6() -> NftExpr {
    NftExpr::IsFamily(IpFamily::V6)
}

pub(crate) fn match_link_kind_bridge(end: PacketSide) -> NftExpr {
    NftExpr::LinkKind(end, "bridge")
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

/// Nothing that arrives by these links may begin a connection to this namespace.
pub(crate) fn build_unsolicited_input_drop_rules(links: &str, why: &'static str) -> Vec<NftRule> {
    let mut rules = vec![rule!("other links" => match_not_ifname(Source, links), Accept)];
    rules.extend(
        NDP_ICMPV6_TYPES.map(|kind| rule!("neighbour discovery" => NftExpr::Icmp6(kind), Accept)),
    );
    rules.extend([
        rule!("answers" => NftExpr::Established, Accept),
        rule!(why => Drop),
    ]);
    rules
}

/// Translates the published ports at all addresses of the host but these.
pub(crate) fn published_port_dnat_rules(except: &[IpNetwork]) -> Vec<NftRule> {
    let skip =
        |subnet: &IpNetwork| rule!("no published ports" => Within(Destination, *subnet), Accept);
    let mut rules: Vec<_> = except.iter().map(skip).collect();
    for by_address in [true, false] {
        let map = |family| DnatPortMapKind { family, by_address }.dnat_expr();
        rules.extend(
            IpFamily::ALL.map(|family| rule!("published ports" => NftExpr::ToLocal, map(family))),
        );
    }
    rules
}
