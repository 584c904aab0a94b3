//! Uses connection marks to let an allowed connection skip the filter rules, until a change might
//! forbid the connection.
//!
//! Checking each packet against the access lists is slow, but accepting all established connections
//! would let one live on after its entry is removed. So a patched table's base chain marks each
//! allowed connection with the current *generation*, a number, and accepts packets with that mark
//! at once. Every patch that might forbid a connection rewrites that chain with a new generation in
//! the same batch, so callers need not do that themselves.
//!
//! The generation is stored in the rules rather than in a set, because a packet sees one consistent
//! version of the rules, but may see newer set elements.

use super::{NftChain, NftRule, NftTable, NftTablePatch};
use crate::firewall::accept_rule_codec::parse_userdata_comment;
use crate::firewall::nfnetlink::NfnetlinkSocket;
use crate::firewall::nft_expr::ConntrackExpr::{Answered, HasBits, HasMark, SetMark};
use crate::firewall::nft_expr::NftExpr;
use crate::firewall::set::NftValue;
use crate::firewall::uapi::NFTA_RULE_USERDATA;
use crate::netlink::KernelResult;

/// The bit that is set in the connection mark of every allowed connection.
const ALLOWED_FLAG: u32 = 1 << 27;

/// The lower bits of that mark, which hold the table's generation.
const GENERATION_MASK: u32 = ALLOWED_FLAG - 1;

/// Stands for the current mark in desired rules, until `substitute_allowed_connmark_in_expr` replaces it.
const MARK_PLACEHOLDER: u32 = ALLOWED_FLAG;

/// The connection mark bits that are used for other purposes. A connection with any of these bits
/// is never marked as allowed, so each of its packets goes through all filter rules.
const RESERVED_CONNMARK_BITS: u32 = 0xf000_0000;

/// Builds base chain rules that send packets to `filter_chain`, and mark the connection as allowed
/// if that chain returns. The connection's later packets then skip the chain if they match
/// `condition`.
///
/// `filter_chain` must therefore return only if it would allow all such packets. Otherwise it must
/// accept or drop the packet itself.
pub fn build_skip_if_allowed_nft_rules(
    filter_chain: &'static str,
    condition: NftExpr,
) -> Vec<NftRule> {
    // A connection skips the filter only if it is marked as allowed and has had a reply. The mark
    // is not enough: a related connection, such as FTP data, inherits the mark of its parent
    // connection.
    let is_allowed = NftExpr::Connection(HasMark(MARK_PLACEHOLDER));
    let is_answered = NftExpr::Connection(Answered);
    let has_reserved_bits = NftExpr::Connection(HasBits(RESERVED_CONNMARK_BITS));
    let mark_as_allowed = NftExpr::Connection(SetMark(MARK_PLACEHOLDER));

    // The first rule is the shortcut, and the second runs the filter. The last two see the packets
    // that come back from the filter, and mark the connection unless its mark has a reserved bit.
    let rules = [
        (
            "allowed since the last change",
            vec![is_allowed, is_answered, condition, NftExpr::Accept],
        ),
        ("all others", vec![NftExpr::Jump(filter_chain)]),
        ("its mark has another use", vec![has_reserved_bits, NftExpr::Accept]),
        ("allowed until the next change", vec![mark_as_allowed]),
    ];
    rules.map(|(description, terms)| NftRule { description, terms }).into()
}

impl NftTablePatch {
    /// Returns whether this patch might forbid a connection that was allowed. Only one kind of
    /// patch is assumed to be harmless: one that just adds set elements without verdicts. Interval
    /// sets may forbid traffic, but any change empties them first, and so counts as a deletion.
    fn may_deny_allowed_flows(&self) -> bool {
        // A new element of a verdict map may send packets to a drop, or to a chain that drops them.
        let added = self.element_changes.added.iter();
        let mut added_values = added.flat_map(|element| &element.value);
        self.has_deletions()
            || !self.written.is_empty()
            || added_values.any(|value| matches!(value, NftValue::Verdict(_)))
    }

    /// Returns a copy of this patch that also changes the mark for allowed connections, so that all
    /// connections are filtered again. Returns `None` if the table does not let marked connections
    /// skip its rules, or if the patch forbids nothing.
    pub(super) fn with_new_connmark_to_refilter_flows(
        &self,
        nf: &mut NfnetlinkSocket,
    ) -> KernelResult<Option<Self>> {
        if !self.may_deny_allowed_flows() {
            return Ok(None);
        }
        let Some(base_chain) = self.table.find_first_chain_with_rules() else {
            return Ok(None);
        };

        let mut patch = self.clone();
        // The generation is a constant in the base chain's rules, so the patch has to write that
        // chain.
        let rewrites_base = self.written.iter().any(|(name, _)| name == base_chain.name);
        if !rewrites_base {
            // Do not rewrite the base chain if the kernel's table lacks the rules that let marked
            // connections skip the filter. Such a table may also lack the chain that those rules
            // jump to.
            if !self.table.has_rule_in_kernel(nf, base_chain.name, &base_chain.rules[0])? {
                return Ok(None);
            }
            patch.flushed.insert(base_chain.name.into());
            patch.written.push((base_chain.name.into(), base_chain.rules.clone()));
        }

        // Derive the table's generation from the kernel's own counter of ruleset changes. The table
        // may be recreated, but that counter lasts as long as the namespace and its connections.
        let ruleset_change_count = nf.get_ruleset_generation()?;
        patch.generation = ALLOWED_FLAG | (ruleset_change_count & GENERATION_MASK);
        Ok(Some(patch))
    }

    /// Returns `term`, with any placeholder for the mark of allowed connections replaced by this
    /// patch's actual mark.
    pub(super) fn substitute_allowed_connmark_in_expr(&self, term: &NftExpr) -> NftExpr {
        match term {
            NftExpr::Connection(HasMark(MARK_PLACEHOLDER)) => {
                NftExpr::Connection(HasMark(self.generation))
            }
            NftExpr::Connection(SetMark(MARK_PLACEHOLDER)) => {
                NftExpr::Connection(SetMark(self.generation))
            }
            other => other.clone(),
        }
    }
}

impl NftTable {
    /// Returns the first chain that has rules. In a patched table's layout, that is the base chain
    /// with the rules of `build_skip_if_allowed_nft_rules`.
    fn find_first_chain_with_rules(&self) -> Option<&NftChain> {
        self.chains.iter().find(|chain| !chain.rules.is_empty())
    }

    /// Returns whether the kernel's `chain` contains `rule`, judged by the rule's comment and its
    /// digest.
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
