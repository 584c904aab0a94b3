//! Lets a connection that a large table has allowed skip the table, until a patch could forbid it.
//!
//! The base chain gives an allowed connection the table's generation as its mark. Each patch that could forbid a
//! connection rewrites that chain with a new generation, in the same batch, so no caller can forget it. The number is
//! in the rules and not in a set: a packet passes the rules of one moment, but may meet the elements of a later one.

use super::{DesiredChainsAndElements, NftRule, NftTable, NftTablePatch, NftTableSnapshot};
use crate::firewall::accept_rule_codec::parse_userdata_comment;
use crate::firewall::nfnetlink::NfnetlinkSocket;
use crate::firewall::nft_expr::ConntrackExpr::{Answered, HasBits, HasMark, SetMark};
use crate::firewall::nft_expr::NftExpr;
use crate::firewall::set::NftValue;
use crate::firewall::uapi::NFTA_RULE_USERDATA;
use crate::netlink::KernelResult;

/// Set in each generation, whose number has the lower bits. Alone, it stands for any generation in the wanted rules.
const GENERATION_FLAG_BIT: u32 = 1 << 27;
/// A mark with one of these bits has another use. Its connection keeps it, and is judged at each packet.
const RESERVED_CONNMARK_BITS: u32 = 0xf000_0000;

/// The rules of the base chain, which belong in the table's layout. The chain `judge` returns for a connection that
/// is allowed for all its packets that match `only`. It gives a verdict to any other packet.
pub fn build_skip_if_allowed_nft_rules(judge: &'static str, only: NftExpr) -> Vec<NftRule> {
    // A connection that a helper has expected starts with the mark of the connection that announced it.
    let [is_allowed, is_answered, is_taken, allow] = [
        HasMark(GENERATION_FLAG_BIT),
        Answered,
        HasBits(RESERVED_CONNMARK_BITS),
        SetMark(GENERATION_FLAG_BIT),
    ]
    .map(NftExpr::Connection);
    let rules = [
        (
            "allowed since the last change",
            vec![is_allowed, is_answered, only, NftExpr::Accept],
        ),
        ("all others", vec![NftExpr::Jump(judge)]),
        ("its mark has another use", vec![is_taken, NftExpr::Accept]),
        ("allowed until the next change", vec![allow]),
    ];
    rules.map(|(why, terms)| NftRule { why, terms }).into()
}

impl NftTablePatch {
    /// Changes nothing but the generation, so that each connection is judged again.
    pub fn new_generation_bump(layout: NftTable) -> Self {
        Self::from_diff(
            layout,
            &NftTableSnapshot::default(),
            DesiredChainsAndElements::default(),
        )
    }

    /// A new key in a set must only ever allow more. Sets of ranges may forbid, and are emptied by each change.
    fn may_deny_allowed_flows(&self) -> bool {
        let mut values = self.edit.new.iter().flat_map(|it| &it.value);
        self.is_empty()
            || self.has_deletions()
            || !self.written.is_empty()
            || values.any(|it| matches!(it, NftValue::Verdict(_)))
    }

    /// The same patch with the next generation, if it needs one.
    pub(super) fn with_next_generation(
        &self,
        nf: &mut NfnetlinkSocket,
    ) -> KernelResult<Option<Self>> {
        let base = self.table.chains.iter().find(|it| !it.rules.is_empty());
        let Some(base) = base.filter(|_| self.may_deny_allowed_flows()) else {
            return Ok(None);
        };
        let mut patch = self.clone();
        if !self.written.iter().any(|(name, _)| name == base.name) {
            // The table of an earlier release skips nothing, and lacks the chain that these rules jump to.
            if !self
                .table
                .has_rule_in_kernel(nf, base.name, &base.rules[0])?
            {
                return Ok(None);
            }
            patch.flushed.insert(base.name.into());
            patch.written.push((base.name.into(), base.rules.clone()));
        }
        // The kernel counts all batches for as long as the namespace and its connections exist, unlike the table.
        patch.generation =
            GENERATION_FLAG_BIT | (nf.get_ruleset_generation()? % GENERATION_FLAG_BIT);
        Ok(Some(patch))
    }

    /// A term as the kernel gets it.
    pub(super) fn expr_with_generation_mark(&self, term: &NftExpr) -> NftExpr {
        match term {
            NftExpr::Connection(HasMark(GENERATION_FLAG_BIT)) => {
                NftExpr::Connection(HasMark(self.generation))
            }
            NftExpr::Connection(SetMark(GENERATION_FLAG_BIT)) => {
                NftExpr::Connection(SetMark(self.generation))
            }
            other => other.clone(),
        }
    }
}

impl NftTable {
    fn has_rule_in_kernel(
        &self,
        nf: &mut NfnetlinkSocket,
        chain: &str,
        rule: &NftRule,
    ) -> KernelResult<bool> {
        let wanted = self.rule_comments_with_digest(chain, std::slice::from_ref(rule));
        let found = nf
            .table_reader(self.layer as u8, self.name)
            .list_rules(chain, &|it| {
                let comment = it.find(NFTA_RULE_USERDATA).and_then(parse_userdata_comment);
                (comment? == wanted[0]).then_some(())
            });
        Ok(!found?.is_empty())
    }
}
