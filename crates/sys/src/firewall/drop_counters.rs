//! Rules that stop packets, with their counters: what grows while packets are sent has stopped them.

use super::nfnetlink::{NfnetlinkSocket, is_nftables_unsupported};
use super::table::nfproto_to_nft_family_name;
use super::uapi::*;
use crate::netlink::attribute::AttributeReader;
use netpipe_base::{Result, ResultExt as _};

/// A rule that drops or rejects what it matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DropRule {
    /// `NFPROTO_*` of linux/netfilter.h.
    family: u8,
    pub table: String,
    pub chain: String,
    pub handle: u64,
    pub packets: u64,
}

impl DropRule {
    /// The commands that show it and remove it.
    pub fn list_and_delete_commands(&self) -> [String; 2] {
        let chain = format!(
            "{} {} {}",
            nfproto_to_nft_family_name(self.family),
            self.table,
            self.chain
        );
        [
            format!("nft -a list chain {chain}"),
            format!("nft delete rule {chain} handle {}", self.handle),
        ]
    }

    pub fn is_same_rule(&self, other: &Self) -> bool {
        (self.family, &self.table, self.handle) == (other.family, &other.table, other.handle)
    }
}

/// All of them in the calling thread's network namespace that count packets.
pub fn list_counted_drop_rules() -> Result<Vec<DropRule>> {
    let cannot = || "cannot list the nf_tables rules".to_owned();
    let found = NfnetlinkSocket::open()
        .and_then(|mut nf| nf.dump(NFT_MSG_GETRULE, 0, |_| {}, parse_drop_rule));
    match found {
        Err(error) if is_nftables_unsupported(&error) => Ok(Vec::new()),
        found => found.or_fail_with(cannot),
    }
}

/// The rules that have stopped at least so many packets since `before`.
pub fn rules_with_new_drops(
    before: &[DropRule],
    mut now: Vec<DropRule>,
    least: u64,
) -> Vec<DropRule> {
    now.retain(|rule| {
        let then = before.iter().find(|then| then.is_same_rule(rule));
        rule.packets >= then.map_or(0, |then| then.packets) + least
    });
    now
}

pub(super) fn parse_drop_rule(family: u8, rule: AttributeReader<'_>) -> Option<DropRule> {
    let mut stops = false;
    let mut packets = None;
    for (kind, element) in rule.find_nested(NFTA_RULE_EXPRESSIONS)? {
        let element = AttributeReader(element);
        let (NFTA_LIST_ELEM, Some(name)) = (kind, element.find_str(NFTA_EXPR_NAME)) else {
            continue;
        };
        let data = element.find_nested(NFTA_EXPR_DATA);
        match name {
            "counter" => packets = data?.find_be64(NFTA_COUNTER_PACKETS),
            "reject" => stops = true,
            "target" => {
                stops |= matches!(data?.find_str(NFTA_TARGET_NAME), Some("REJECT" | "DROP"));
            }
            "immediate" => {
                let verdict = data?
                    .find_nested(NFTA_IMMEDIATE_DATA)?
                    .find_nested(NFTA_DATA_VERDICT);
                let code = verdict.and_then(|verdict| verdict.find_be32(NFTA_VERDICT_CODE));
                stops |= code == Some(NF_DROP);
            }
            _ => {}
        }
    }
    Some(DropRule {
        family,
        table: rule.find_str(NFTA_TABLE)?.to_owned(),
        chain: rule.find_str(NFTA_RULE_CHAIN)?.to_owned(),
        handle: rule.find_be64(NFTA_RULE_HANDLE)?,
        packets: packets.filter(|_| stops)?,
    })
}
