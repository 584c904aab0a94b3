//! netpipe's own tables of nftables, in the calling thread's network namespace.
//!
//! | Table | Is read by | Is compared by | Is written by |
//! |---|---|---|---|
//! | small | [`NftTableSnapshot::read`] | [`NftTableSnapshot::diff_against_desired`] | [`NftTable::create_or_replace`], [`SetElementChanges::apply`](super::SetElementChanges::apply) |
//! | large | [`OpenNftTable`], in parts | [`NftTablePatch::from_diff`] | [`NftTablePatch::apply`] |
//! | owned by a socket | | | [`SocketOwnedTable`] |
//! | of one port | | [`PortIngressTable::has_exact_rules`] | [`PortIngressTable::create_or_replace`] |
//!
//! Others can flush a table, or save and restore it, and nft then writes other expressions for the same rule. So a
//! rule is identified by its comment, which ends with a digest of what netpipe wrote.

mod batch;
mod compare;
mod connmark_cache;
pub mod docker_dns;
mod expiring_elements;
mod port_ingress;
mod read;
mod socket_owned;
mod write;

use std::collections::BTreeSet;
use std::fmt;

use sha2::{Digest, Sha256};

use super::nft_expr::NftExpr;
use super::set::{NftSet, SetElement};
use super::uapi::*;
use crate::netlink::attribute::AttributeWriter;

pub use compare::{DesiredChainsAndElements, NftTableDiff, NftTablePatch};
pub use connmark_cache::build_skip_if_allowed_nft_rules;
pub use expiring_elements::ExpiringSetElement;
pub use port_ingress::PortIngressTable;
pub use read::{NftTableSnapshot, OpenNftTable};
pub use socket_owned::SocketOwnedTable;

/// The start of the names of netpipe's tables. A search for obstacles skips these tables, because they stop only what
/// netpipe wants stopped.
pub(super) const TABLE_NAME_PREFIX: &str = "netpipe-";

/// With the digest, a comment stays below the 128 bytes that nft reads back.
const MAX_RULE_COMMENT_CHARS: usize = 110;

/// The family of a table, which selects the packets that it sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum NftFamily {
    Inet = NFPROTO_INET,
    Ip = NFPROTO_IPV4,
    /// Has only the hooks for input and output.
    Arp = NFPROTO_ARP,
    Bridge = NFPROTO_BRIDGE,
    Netdev = NFPROTO_NETDEV,
}

impl fmt::Display for NftFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(nfproto_to_nft_family_name(*self as u8))
    }
}

/// nft's word for one of `NFPROTO_*`.
pub(super) fn nfproto_to_nft_family_name(family: u8) -> &'static str {
    match family {
        NFPROTO_INET => "inet",
        NFPROTO_IPV4 => "ip",
        NFPROTO_ARP => "arp",
        NFPROTO_NETDEV => "netdev",
        NFPROTO_BRIDGE => "bridge",
        _ => "ip6",
    }
}

/// A hook: `NF_INET_*` of linux/netfilter.h.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NfHook {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    Output = 3,
    Postrouting = 4,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftRule {
    /// For the reader of `nft list ruleset`; ASCII without double quotes.
    pub why: &'static str,
    pub terms: Vec<NftExpr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftChain {
    /// Must not be a keyword such as `dnat`, or nft cannot load its own listing.
    pub name: &'static str,
    /// The hook and priority of a base chain, whose policy is to accept. None for a chain that is jumped to.
    pub hook: Option<(NfHook, i32)>,
    /// Whether the chain translates addresses, and so sees only the first packet of a connection.
    pub is_nat: bool,
    pub rules: Vec<NftRule>,
}

impl NftChain {
    /// A chain that is jumped to. Its rules give no reasons, as in an [`SocketOwnedTable`].
    pub fn new_regular(name: &'static str, rules: Vec<Vec<NftExpr>>) -> Self {
        Self {
            hook: None,
            ..Self::new_base(name, NfHook::Input, 0, rules)
        }
    }

    /// A base chain that filters. Its rules give no reasons, as in an [`SocketOwnedTable`].
    pub fn new_base(
        name: &'static str,
        at: NfHook,
        priority: i32,
        rules: Vec<Vec<NftExpr>>,
    ) -> Self {
        let rule = |terms| NftRule { why: "", terms };
        Self {
            name,
            hook: Some((at, priority)),
            is_nat: false,
            rules: rules.into_iter().map(rule).collect(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftTable {
    pub layer: NftFamily,
    pub name: &'static str,
    /// The table's comment.
    pub owner: String,
    /// Whether the table is too large to be replaced at each change. Then this value is only its layout: the sets,
    /// and the base chains, which have no rules but those of [`build_skip_if_allowed_nft_rules`].
    /// [`DesiredChainsAndElements`] have all rules.
    pub is_patched: bool,
    pub chains: Vec<NftChain>,
    pub sets: Vec<NftSet>,
    /// The elements of all its sets.
    pub elements: BTreeSet<SetElement>,
}

impl NftTable {
    /// A small table of the family `inet`, without sets.
    pub fn new(name: &'static str, owner: String, chains: Vec<NftChain>) -> Self {
        Self {
            layer: NftFamily::Inet,
            name,
            owner,
            is_patched: false,
            chains,
            sets: Vec::new(),
            elements: BTreeSet::new(),
        }
    }

    fn find_chain(&self, name: &str) -> Option<&NftChain> {
        self.chains.iter().find(|chain| chain.name == name)
    }

    /// The comments for these rules of a chain. If a digest changes, each upgraded host rewrites the chain.
    ///
    /// The hooks of a small table are never read, so its digests cover the chain's hook too.
    fn rule_comments_with_digest(&self, chain: &str, rules: &[NftRule]) -> Vec<String> {
        let mut place = Vec::new();
        if let Some(chain) = self.find_chain(chain).filter(|_| !self.is_patched) {
            place.push(u8::from(chain.is_nat));
            if let Some((at, priority)) = chain.hook {
                place.push(at as u8);
                place.extend(priority.to_be_bytes());
            }
        }
        let comment = |rule: &NftRule| {
            let mut written = AttributeWriter::default();
            rule.terms.iter().for_each(|term| term.encode(&mut written));
            written.0.extend(&place);
            let hash = Sha256::digest(&written.0);
            let digest = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
            format!("{:.MAX_RULE_COMMENT_CHARS$} #{digest:08x}", rule.why)
        };
        rules.iter().map(comment).collect()
    }
}
