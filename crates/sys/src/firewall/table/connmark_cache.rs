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

/// The bit that is set in every generation mark; the lower bits hold the generation number. In
/// desired rules, this bit alone is a placeholder for the current generation.
const GENERATION_FLAG_BIT: u32 = 1 << 27;
/// Connection mark bits that are used for other purposes. A connection with any of these bits keeps
/// its mark, so each of its packets goes through the full table.
const RESERVED_CONNMARK_BITS: u32 = 0xf000_0000;

/// Builds the base chain's rules for a patched table's layout, which let already allowed
/// connections skip `filter_chain`. That chain must return if all of the connection's packets that
/// match `condition` are allowed, and must give a verdict for any other packet.
pub fn build_skip_if_allowed_nft_rules(
    filter_chain: &'static str,
    condition: NftExpr,
) -> Vec<NftRule> {
    // Require a reply too: a connection that a helper expects inherits the mark of the connection
    // that announced it.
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
    /// Builds a patch that changes only the generation, so that every connection is filtered again.
    pub fn new_generation_bump(layout: NftTable) -> Self {
        Self::from_diff(
            layout,
            &NftTableSnapshot::default(),
            DesiredChainsAndElements::default(),
        )
    }

    /// Returns whether this patch might forbid a connection that was allowed. This assumes that
    /// adding a set element without a verdict only ever allows more. Interval sets may forbid
    /// traffic, but every change empties them, which counts as a deletion. An empty patch counts
    /// too, because it requests a new generation (`new_generation_bump`).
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

    /// Returns a copy of this patch that also advances the generation, or `None` if the patch
    /// forbids nothing or the table has no skip rules.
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
            // A table written by an earlier release has no skip rules, and lacks the chain that
            // they jump to.
            if !self
                .table
                .has_rule_in_kernel(nf, base.name, &base.rules[0])?
            {
                return Ok(None);
            }
            patch.flushed.insert(base.name.into());
            patch.written.push((base.name.into(), base.rules.clone()));
        }

        // Use the kernel's ruleset generation. Unlike the table, that counter lasts as long as the
        // namespace and its connections.
        patch.generation =
            GENERATION_FLAG_BIT | (nf.get_ruleset_generation()? % GENERATION_FLAG_BIT);
        Ok(Some(patch))
    }

    /// Returns `term` with the generation placeholder replaced by this patch's generation.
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
