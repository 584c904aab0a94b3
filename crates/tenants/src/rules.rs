//! The parts from which the rules of all nftables tables are built.
//!
//! A rule's comment is part of the kernel's state: with other words, each upgraded host replaces the table.
//!
//! An `accept` ends only its own chain, so the drops in other tables still hold.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use netpipe_plan::router::PortMap;
use netpipe_plan::router::names::prefixed;
use netpipe_spec::{MARK, StoreId};
use netpipe_sys::firewall::End::{self, Destination, Source};
use netpipe_sys::firewall::Term::{self, Accept, Drop, Within};
use netpipe_sys::firewall::{At, Family, NftChain, NftRule, NftTable};

pub const NAT_TABLE: &str = "netpipe-nat";
pub const ROUTER_TABLE: &str = "netpipe-router";
pub const TRANSPORT_TABLE: &str = "netpipe-fabric";

/// The priorities that nft calls `raw`, `filter` and `srcnat`.
pub(crate) const RAW: i32 = -300;
pub(crate) const FILTER: i32 = 0;
pub(crate) const SRCNAT: i32 = 100;

/// Before the masquerading of iptables, firewalld and netpipe.
pub(crate) const FIRST_SRCNAT: i32 = 90;

/// Behind the administrator's rules in iptables (100) and firewalld (110). The first translation of a connection counts.
pub(crate) const LAST_SRCNAT: i32 = 120;

/// Behind all translations of the source. In `postrouting`, only a routed packet has a link by which it came, so a
/// rule for that link leaves alone the frames that br_netfilter shows to `forward`.
pub(crate) const LEAVING: i32 = 200;

/// Behind the agent's port 53, and before the engines' translations at -100: an engine does not know
/// netpipe's ports, so it may publish one of them again.
pub(crate) const DSTNAT: i32 = -105;

/// ICMPv6's neighbour solicitation and advertisement, which connection tracking ignores.
pub(crate) const NEIGHBOURS: [u8; 2] = [135, 136];

pub(crate) fn link(end: End, name: &str) -> Term {
    Term::Link(end, name.to_owned())
}

pub(crate) fn other(end: End, name: &str) -> Term {
    Term::NotLink(end, name.to_owned())
}

/// A rule as its comment and its terms.
macro_rules! rule {
    ($why:expr => $($term:expr),+) => {
        netpipe_sys::firewall::NftRule { why: $why, terms: vec![$($term),+] }
    };
}
pub(crate) use rule;

/// A chain that is jumped to.
pub(crate) fn branch(name: &'static str, rules: Vec<NftRule>) -> NftChain {
    NftChain {
        name,
        hook: None,
        is_nat: false,
        rules,
    }
}

pub(crate) fn chain(name: &'static str, at: At, priority: i32, rules: Vec<NftRule>) -> NftChain {
    NftChain {
        name,
        hook: Some((at, priority)),
        is_nat: matches!(priority, DSTNAT | FIRST_SRCNAT | SRCNAT | LAST_SRCNAT),
        rules,
    }
}

/// The comment by which a table shows whose it is.
pub fn table_owner(store: StoreId) -> String {
    format!("{MARK}{store}")
}

/// A table without sets.
pub(crate) fn table(name: &'static str, store: StoreId, chains: Vec<NftChain>) -> NftTable {
    NftTable::new(name, table_owner(store), chains)
}

pub(crate) fn ipv6() -> Term {
    Term::IsFamily(Family::V6)
}

pub(crate) fn bridge(end: End) -> Term {
    Term::LinkKind(end, "bridge")
}

pub(crate) fn loopback() -> IpNetwork {
    prefixed(Ipv4Addr::new(127, 0, 0, 0).into(), 8)
}

pub(crate) fn link_local() -> [IpNetwork; 2] {
    [
        prefixed(Ipv4Addr::new(169, 254, 0, 0).into(), 16),
        prefixed(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).into(), 10),
    ]
}

/// Nothing that arrives by these links may begin a connection to this namespace.
pub(crate) fn closed(links: &str, why: &'static str) -> Vec<NftRule> {
    let mut rules = vec![rule!("other links" => other(Source, links), Accept)];
    rules.extend(NEIGHBOURS.map(|kind| rule!("neighbour discovery" => Term::Icmp6(kind), Accept)));
    rules.extend([
        rule!("answers" => Term::Established, Accept),
        rule!(why => Drop),
    ]);
    rules
}

/// Translates the published ports at all addresses of the host but these.
pub(crate) fn published(except: &[IpNetwork]) -> Vec<NftRule> {
    let skip =
        |subnet: &IpNetwork| rule!("no published ports" => Within(Destination, *subnet), Accept);
    let mut rules: Vec<_> = except.iter().map(skip).collect();
    for by_address in [true, false] {
        let map = |family| PortMap { family, by_address }.dnat();
        rules.extend(
            Family::ALL.map(|family| rule!("published ports" => Term::ToLocal, map(family))),
        );
    }
    rules
}
