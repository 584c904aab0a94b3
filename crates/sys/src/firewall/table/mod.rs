//! Reads, compares and writes netpipe's own nftables tables, in the calling thread's network
//! namespace.
//!
//! Other crates describe a table as an `NftTable`. This module compares that with the kernel and
//! writes what is needed, so the same code creates a table and repairs it. There are four kinds:
//!
//! - An *unpatched* table is small, and is replaced whenever its rules change. Read it with
//!   [`NftTableSnapshot::read`], compare it with [`NftTableSnapshot::diff_against_desired`], and
//!   write it with [`NftTable::create_or_replace`] or
//!   [`SetElementChanges::apply`](super::SetElementChanges::apply).
//! - A *patched* table is large, so only the chains and elements that differ are written. Read it in
//!   parts with [`OpenNftTable`], compare it with [`NftTablePatch::from_diff`], and write it with
//!   [`NftTablePatch::apply`].
//! - A [`SocketOwnedTable`] belongs to a socket, and is only written.
//! - A port's ingress table is compared with [`PortIngressTable::has_exact_rules`], and written
//!   with [`PortIngressTable::create_or_replace`].
//!
//! Comparing the expressions of a rule would not work. Other programs can save and restore a table,
//! after which nft may have written different expressions for the same rule. A rule is therefore
//! identified by its comment, such as `all others #1f3a9c07`, which ends with a digest of the
//! expressions that netpipe wrote.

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

pub use compare::{DesiredTableContents, NftTableDiff, NftTablePatch};
pub use connmark_cache::build_skip_if_allowed_nft_rules;
pub use expiring_elements::ExpiringSetElement;
pub use port_ingress::PortIngressTable;
pub use read::{NftReadScope, NftTableSnapshot, OpenNftTable};
pub use socket_owned::SocketOwnedTable;

/// The name prefix of netpipe's tables. The search for blocking rules skips these tables, because
/// they drop only what netpipe intends to drop.
pub(super) const TABLE_NAME_PREFIX: &str = "netpipe-";

/// The maximum length of a rule's description. With the digest appended, the comment stays below
/// the 128 bytes that nft can read back.
const MAX_RULE_COMMENT_CHARS: usize = 110;

/// The family of an nftables table, which determines the packets that the table sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum NftFamily {
    Inet = NFPROTO_INET,
    Ip = NFPROTO_IPV4,
    /// The ARP family, which has only the input and output hooks.
    Arp = NFPROTO_ARP,
    Bridge = NFPROTO_BRIDGE,
    Netdev = NFPROTO_NETDEV,
}

impl fmt::Display for NftFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(nfproto_to_nft_family_name(*self as u8))
    }
}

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

/// A netfilter hook (`NF_INET_*` in linux/netfilter.h).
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
    /// The rule's purpose, shown as its comment in `nft list ruleset`. Must be ASCII without double
    /// quotes.
    pub description: &'static str,
    pub terms: Vec<NftExpr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftChain {
    /// The chain's name. It must not be an nft keyword such as `dnat`, or nft cannot load its own
    /// listing.
    pub name: &'static str,
    /// The netfilter hook and priority if this is a base chain; `None` for a regular chain, which
    /// is reached by a jump. A base chain's policy is accept, except in a port's ingress table,
    /// where it is drop.
    pub hook: Option<(NfHook, i32)>,
    /// Whether this is a NAT chain, which sees only the first packet of each connection.
    pub is_nat: bool,
    pub rules: Vec<NftRule>,
}

impl NftChain {
    /// Creates a regular chain, which is reached by a jump. Its rules have no descriptions, as in a
    /// [`SocketOwnedTable`].
    pub fn new_chain_without_hook(name: &'static str, rules: Vec<Vec<NftExpr>>) -> Self {
        Self { name, hook: None, is_nat: false, rules: rules_without_descriptions(rules) }
    }

    /// Creates a base chain of type `filter`. Its rules have no descriptions, as in a
    /// [`SocketOwnedTable`].
    pub fn new_filter_base_chain(
        name: &'static str,
        hook: NfHook,
        priority: i32,
        rules: Vec<Vec<NftExpr>>,
    ) -> Self {
        Self {
            name,
            hook: Some((hook, priority)),
            is_nat: false,
            rules: rules_without_descriptions(rules),
        }
    }

    /// Encodes the chain's type, hook and priority as input for a rule's digest.
    fn encode_hook_as_rule_digest_input(&self) -> Vec<u8> {
        let mut bytes = vec![u8::from(self.is_nat)];
        if let Some((hook, priority)) = self.hook {
            bytes.push(hook as u8);
            bytes.extend(priority.to_be_bytes());
        }
        bytes
    }
}

fn rules_without_descriptions(rules: Vec<Vec<NftExpr>>) -> Vec<NftRule> {
    let to_rule = |terms| NftRule { description: "", terms };
    rules.into_iter().map(to_rule).collect()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftTable {
    pub family: NftFamily,
    pub name: &'static str,
    /// The owner mark, which is stored as the table's comment.
    pub owner: String,
    /// Whether the table is updated chain by chain ("patched"), because it is too large to replace
    /// on every change. If so, this `NftTable` holds only the layout: the sets and the base chains.
    /// A base chain there is empty, or has just the rules of `build_skip_if_allowed_nft_rules`. The
    /// full rules are in `DesiredTableContents`.
    pub is_patched: bool,
    pub chains: Vec<NftChain>,
    pub sets: Vec<NftSet>,
    /// The elements of all of the table's sets.
    pub elements: BTreeSet<SetElement>,
}

impl NftTable {
    /// Creates a table of the family `inet`, without sets. Its rules are updated by replacing the
    /// whole table, not by patching single chains.
    pub fn new(name: &'static str, owner: String, chains: Vec<NftChain>) -> Self {
        Self {
            family: NftFamily::Inet,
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

    /// Returns the comment for each of a chain's rules: its description and a digest of its
    /// expressions. If a release changes a digest, every upgraded host rewrites the chain.
    ///
    /// For a table that is replaced as a whole rather than patched, the digest also covers the
    /// chain's hook, because the hook is never read back from the kernel.
    fn rule_comments_with_digest(&self, chain_name: &str, rules: &[NftRule]) -> Vec<String> {
        let hook_bytes = match self.find_chain(chain_name) {
            Some(chain) if !self.is_patched => chain.encode_hook_as_rule_digest_input(),
            _ => Vec::new(),
        };
        rules.iter().map(|rule| format_comment_with_digest(rule, &hook_bytes)).collect()
    }
}

fn format_comment_with_digest(rule: &NftRule, hook_bytes: &[u8]) -> String {
    let mut encoded = AttributeWriter::default();
    for term in &rule.terms {
        term.encode(&mut encoded);
    }
    let AttributeWriter(mut bytes) = encoded;
    bytes.extend(hook_bytes);

    let hash = Sha256::digest(&bytes);
    let digest = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
    format!("{:.MAX_RULE_COMMENT_CHARS$} #{digest:08x}", rule.description)
}
