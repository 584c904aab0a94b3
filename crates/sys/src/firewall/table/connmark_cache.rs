//! Uses connection marks to let an allowed connection skip a patched table, until a patch might
//! forbid the connection.
//!
//! The base chain marks each allowed connection with the table's current generation. Every patch
//! that might forbid a connection rewrites that chain with a new generation in the same batch, so
//! callers need not do that themselves. The generation is stored in the rules rather than in a set,
//! because a packet sees one consistent version of the rules, but may see newer set elements.

use super::{DesiredChainsAndElements, NftRule, NftTable, NftTablePatch, NftTableSnapshot};
use crate::firewall::accept_rule_codec::parse_userdata_comment;
use crate::firewall::nfnetlink::NfnetlinkSocket;
use crate::firewall::nft_expr::ConntrackExpr::{Answered, HasBits, HasMark, SetMark};
use crate::firewall::nft_expr::NftExpr;
use crate::firewall::set::NftValue;
use crate::firewall::uapi::NFTA_RULE_USERDATA;
use crate::netlink::KernelResult;

/// The bit that is set in the connection mark of every allowed connection. The lower bits hold the
/// table's generation, a number that changes whenever a patch might forbid a connection. In desired
/// rules, this bit alone is a placeholder for the current mark.
const GENERATION_FLAG_BIT: u32 = 1 << 27;
/// The connection mark bits that are used for other purposes. A connection with any of these bits
/// is never marked as allowed, so each of its packets goes through all filter rules.
const RESERVED_CONNMARK_BITS: u32 = 0xf000_0000;

/// Builds base chain rules that mark allowed connections, so that their later packets skip
/// `filter_chain` if they match `condition`. `filter_chain` must return only if it allows all
/// packets of the connection that match `condition`. For any other packet, it must give a verdict.
pub fn build_skip_if_allowed_nft_rules(
    filter_chain: &'static str,
    condition: NftExpr,
) -> Vec<NftRule> {
    // A connection skips the filter only if it is marked as allowed and has had a reply. The mark
    // is not enough: a related connection, such as FTP data, inherits the mark of its parent
    // connection.
    let [is_allowed, is_answered, has_reserved_bits, allow] = [
        HasMark(GENERATION_FLAG_BIT),
        Answered,
        HasBits(RESERVED_CONNMARK_BITS),
        SetMark(GENERATION_FLAG_BIT),
    ]
    .map(NftExpr::Connection);

    let rules = [
        (
            "allowed since the last change",
            vec![is_allowed, is_answered, condition, NftExpr::Accept],
        ),
        ("all others", vec![NftExpr::Jump(filter_chain)]),
        (
            "its mark has another use",
            vec![has_reserved_bits, NftExpr::Accept],
        ),
        ("allowed until the next change", vec![allow]),
    ];
    rules
        .map(|(description, terms)| NftRule { description, terms })
        .into()
}

impl NftTablePatch {
    /// Builds a patch that only invalidates the marks of already allowed connections, so that every
    /// connection is filtered again.
    pub fn new_generation_bump(layout: NftTable) -> Self {
        Self::from_diff(
            layout,
            &NftTableSnapshot::default(),
            DesiredChainsAndElements::default(),
        )
    }

    /// Returns whether this patch might forbid a connection that was allowed. Only one kind of
    /// patch is assumed to be harmless: one that just adds set elements without verdicts. Interval
    /// sets may forbid traffic, but any change empties them first, and so counts as a deletion. An
    /// empty patch gives `true`, because it is the request to filter all connections again
    /// (`new_generation_bump`).
    fn may_deny_allowed_flows(&self) -> bool {
        let mut values = self
            .element_changes
            .added
            .iter()
            .flat_map(|element| &element.value);
        self.is_empty()
            || self.has_deletions()
            || !self.written.is_empty()
            || values.any(|value| matches!(value, NftValue::Verdict(_)))
    }

    /// Returns a copy of this patch that also changes the mark for allowed connections, so that all
    /// connections are filtered again. Returns `None` if the patch forbids nothing, or if the table
    /// does not let marked connections skip its rules.
    pub(super) fn with_next_generation(
        &self,
        nf: &mut NfnetlinkSocket,
    ) -> KernelResult<Option<Self>> {
        if !self.may_deny_allowed_flows() {
            return Ok(None);
        }
        let Some(base) = self
            .table
            .chains
            .iter()
            .find(|chain| !chain.rules.is_empty())
        else {
            return Ok(None);
        };

        let mut patch = self.clone();
        let rewrites_base = self.written.iter().any(|(name, _)| name == base.name);
        if !rewrites_base {
            // Do not rewrite the base chain if the kernel's table lacks the rules that let marked
            // connections skip the filter. An earlier release wrote such a table, and it also lacks
            // the chain that those rules jump to.
            if !self
                .table
                .has_rule_in_kernel(nf, base.name, &base.rules[0])?
            {
                return Ok(None);
            }
            patch.flushed.insert(base.name.into());
            patch.written.push((base.name.into(), base.rules.clone()));
        }

        // Derive the new connection mark from the kernel's ruleset generation counter. The table
        // may be recreated, but that counter lasts as long as the namespace and its connections.
        patch.generation =
            GENERATION_FLAG_BIT | (nf.get_ruleset_generation()? % GENERATION_FLAG_BIT);
        Ok(Some(patch))
    }

    /// Returns `term`, with any placeholder for the mark of allowed connections replaced by this
    /// patch's actual mark.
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
        let expected = self.rule_comments_with_digest(chain, std::slice::from_ref(rule));
        let mut table = nf.table_reader(self.family as u8, self.name);
        let comments = table.list_rules(chain, &|kernel_rule| {
            let comment = parse_userdata_comment(kernel_rule.find(NFTA_RULE_USERDATA)?)?;
            Some(comment.to_owned())
        })?;
        Ok(comments.contains(&expected[0]))
    }
}
