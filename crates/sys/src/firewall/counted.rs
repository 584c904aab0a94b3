//! Rules that stop packets, with their counters: what grows while packets are sent has stopped them.

use super::nfsock::{Nfnetlink, is_unsupported};
use super::table::family_name;
use super::uapi::*;
use crate::netlink::attribute::Attributes;
use netpipe_base::{Context as _, Result};

/// A rule that drops or rejects what it matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stopping {
    /// `NFPROTO_*` of linux/netfilter.h.
    family: u8,
    pub table: String,
    pub chain: String,
    pub handle: u64,
    pub packets: u64,
}

impl Stopping {
    /// The commands that show it and remove it.
    pub fn commands(&self) -> [String; 2] {
        let chain = format!("{} {} {}", family_name(self.family), self.table, self.chain);
        [
            format!("nft -a list chain {chain}"),
            format!("nft delete rule {chain} handle {}", self.handle),
        ]
    }

    pub fn is(&self, other: &Self) -> bool {
        (self.family, &self.table, self.handle) == (other.family, &other.table, other.handle)
    }
}

/// All of them in the calling thread's network namespace that count packets.
pub fn stopping() -> Result<Vec<Stopping>> {
    let cannot = || "cannot list the nf_tables rules".to_owned();
    let found = Nfnetlink::open().and_then(|mut nf| nf.dump(NFT_MSG_GETRULE, 0, |_| {}, read));
    match found {
        Err(error) if is_unsupported(&error) => Ok(Vec::new()),
        found => found.or_failed(cannot),
    }
}

/// The rules that have stopped at least so many packets since `before`.
pub fn grown(before: &[Stopping], mut now: Vec<Stopping>, least: u64) -> Vec<Stopping> {
    now.retain(|rule| {
        let then = before.iter().find(|then| then.is(rule));
        rule.packets >= then.map_or(0, |then| then.packets) + least
    });
    now
}

pub(super) fn read(family: u8, rule: Attributes<'_>) -> Option<Stopping> {
    let mut stops = false;
    let mut packets = None;
    for (kind, element) in rule.inside(NFTA_RULE_EXPRESSIONS)? {
        let element = Attributes(element);
        let (NFTA_LIST_ELEM, Some(name)) = (kind, element.string(NFTA_EXPR_NAME)) else {
            continue;
        };
        let data = element.inside(NFTA_EXPR_DATA);
        match name {
            "counter" => packets = data?.be64(NFTA_COUNTER_PACKETS),
            "reject" => stops = true,
            "target" => stops |= matches!(data?.string(NFTA_TARGET_NAME), Some("REJECT" | "DROP")),
            "immediate" => {
                let verdict = data?.inside(NFTA_IMMEDIATE_DATA)?.inside(NFTA_DATA_VERDICT);
                let code = verdict.and_then(|verdict| verdict.be32(NFTA_VERDICT_CODE));
                stops |= code == Some(NF_DROP);
            }
            _ => {}
        }
    }
    Some(Stopping {
        family,
        table: rule.string(NFTA_TABLE)?.to_owned(),
        chain: rule.string(NFTA_RULE_CHAIN)?.to_owned(),
        handle: rule.be64(NFTA_RULE_HANDLE)?,
        packets: packets.filter(|_| stops)?,
    })
}
