//! Reads the counters of drop and reject rules, to find the rule that blocks a connection.
//!
//! `netpipe trace` lists the rules before and after it sends its test packets, and compares the
//! counters. A rule without a counter cannot be found in this way.

use super::nfnetlink::{
    ALL_FAMILIES, NfnetlinkSocket, is_nftables_unsupported, write_no_attributes,
};
use super::table::nfproto_to_nft_family_name;
use super::uapi::*;
use crate::netlink::attribute::AttributeReader;
use netpipe_base::{Result, ResultExt as _, command};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DropRule {
    /// The table's family, as an `NFPROTO_*` value from linux/netfilter.h.
    family: u8,
    pub table: String,
    pub chain: String,
    pub handle: u64,
    pub packets: u64,
}

impl DropRule {
    /// Returns the `nft` commands that list this rule's chain, and that delete the rule.
    pub fn format_nft_list_and_delete_commands(&self) -> [String; 2] {
        let family = nfproto_to_nft_family_name(self.family);
        let chain = command!(family, self.table, self.chain);
        [
            command!("nft -a list chain").append(&chain).into(),
            command!("nft delete rule", ..chain, "handle", self.handle).into(),
        ]
    }

    /// Returns whether both values describe the same kernel rule, whatever its counter was. A
    /// handle is unique within a table.
    pub fn is_same_rule(&self, other: &Self) -> bool {
        (self.family, &self.table, self.handle) == (other.family, &other.table, other.handle)
    }
}

/// Lists the drop and reject rules that have a counter, in the calling thread's network namespace.
pub fn list_counted_drop_rules() -> Result<Vec<DropRule>> {
    let error_context = || "cannot list the nf_tables rules".to_owned();
    let result = NfnetlinkSocket::open().and_then(|mut nf| {
        nf.dump(NFT_MSG_GETRULE, ALL_FAMILIES, write_no_attributes, parse_drop_rule)
    });
    match result {
        Err(error) if is_nftables_unsupported(&error) => Ok(Vec::new()),
        result => result.or_fail_with(error_context),
    }
}

/// Returns the rules in `now` that have dropped at least `min_drops` packets since the snapshot
/// `before`.
pub fn rules_with_new_drops(
    before: &[DropRule],
    mut now: Vec<DropRule>,
    min_drops: u64,
) -> Vec<DropRule> {
    now.retain(|rule| {
        // A rule that was added after the first snapshot has started counting at zero.
        let earlier = before.iter().find(|earlier| earlier.is_same_rule(rule));
        rule.packets >= earlier.map_or(0, |earlier| earlier.packets) + min_drops
    });
    now
}

/// Returns whether the expression drops or rejects packets, or `None` if it is malformed.
fn is_drop_expression(name: &str, data: Option<AttributeReader<'_>>) -> Option<bool> {
    match name {
        "reject" => Some(true),
        "target" => Some(matches!(data?.find_str(NFTA_TARGET_NAME), Some("REJECT" | "DROP"))),
        "immediate" => {
            let verdict = data?.find_nested(NFTA_IMMEDIATE_DATA)?.find_nested(NFTA_DATA_VERDICT);
            let code = verdict.and_then(|verdict| verdict.find_be32(NFTA_VERDICT_CODE));
            Some(code == Some(NF_DROP))
        }
        _ => Some(false),
    }
}

/// Parses an nf_tables rule that drops or rejects packets and has a counter. Returns `None` for any
/// other rule.
pub(super) fn parse_drop_rule(family: u8, rule: AttributeReader<'_>) -> Option<DropRule> {
    let mut drops_packets = false;
    let mut packets = None;
    for (kind, element) in rule.find_nested(NFTA_RULE_EXPRESSIONS)? {
        if kind != NFTA_LIST_ELEM {
            continue;
        }
        let element = AttributeReader(element);
        let Some(name) = element.find_str(NFTA_EXPR_NAME) else {
            continue;
        };

        let data = element.find_nested(NFTA_EXPR_DATA);
        if name == "counter" {
            packets = data?.find_be64(NFTA_COUNTER_PACKETS);
        } else if is_drop_expression(name, data)? {
            drops_packets = true;
        }
    }

    if !drops_packets {
        return None;
    }
    Some(DropRule {
        family,
        table: rule.find_str(NFTA_TABLE)?.to_owned(),
        chain: rule.find_str(NFTA_RULE_CHAIN)?.to_owned(),
        handle: rule.find_be64(NFTA_RULE_HANDLE)?,
        packets: packets?,
    })
}
