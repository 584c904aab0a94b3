//! Determines whether a firewall table needs connection tracking to filter a packet correctly.
//!
//! netpipe exempts the frames of bridged VLANs from connection tracking, so that the host's NAT
//! does not catch them. That is unsafe if the user's firewall relies on tracking. Take
//! `ct state established accept`, followed by a drop policy: an untracked reply would miss the
//! first rule, and be dropped.
//!
//! A rule is *stateful* if one of its conditions asks connection tracking. The table needs tracking
//! if it may drop the packet in such a rule, or anywhere after one. Each chain is reduced to a
//! small summary, which is folded into the summaries of the chains that jump to it.

use std::collections::BTreeMap;

use super::chain_walk::{NO_VERDICT_JUMP_TARGET, SimulatedRuleMatch};
use crate::firewall::NftVerdict;
use netpipe_base::Result;

/// What may happen to a packet in a chain, including the chains that it jumps to.
#[derive(Clone, Copy, Default)]
struct StatefulDropSummary {
    has_stateful_rule: bool,
    may_drop: bool,
    /// Whether the packet may be dropped by a stateful rule, or by a rule after one.
    may_drop_by_state: bool,
    may_return: bool,
}

impl StatefulDropSummary {
    /// Adds one rule of the chain. `effect` is what may happen to a packet that matches the rule.
    fn fold_rule_into_stateful_summary(&mut self, rule: &SimulatedRuleMatch, effect: Self) {
        self.has_stateful_rule |= rule.is_stateful;
        self.may_drop |= effect.may_drop;
        // A drop depends on state if this rule or an earlier one is stateful.
        self.may_drop_by_state |= self.has_stateful_rule && effect.may_drop;
        self.may_drop_by_state |= effect.may_drop_by_state;

        // For later rules, the stateful rules of a called chain count too.
        self.has_stateful_rule |= effect.has_stateful_rule;
        // A rule that lets a port through counts as stateful too. A datagram's later fragments have
        // no port, so they match that rule only if connection tracking has reassembled the
        // datagram.
        self.has_stateful_rule |= rule.reads_transport_header && !effect.may_drop;
    }
}

/// Returns whether dropping the simulated packet may depend on connection tracking. That is the
/// case if a stateful rule in the chain `base` may drop it, or if a later rule or the chain's
/// policy may.
pub(super) fn drops_depend_on_conntrack(
    mut read_rules: impl FnMut(&str) -> Result<Vec<SimulatedRuleMatch>>,
    base: &str,
    policy_drops: bool,
) -> Result<bool> {
    // A rule without a verdict is represented as a jump to a placeholder, which is an empty chain.
    let empty_chain = StatefulDropSummary { may_return: true, ..StatefulDropSummary::default() };
    let mut summaries = BTreeMap::from([(NO_VERDICT_JUMP_TARGET.to_owned(), empty_chain)]);
    let summary = summarize_stateful_drops_of_chain(&mut read_rules, base, &mut summaries)?;

    // The packet may fall off the end of the base chain into a drop policy, after passing a
    // stateful rule that might have accepted it.
    let policy_drops_by_state = policy_drops && summary.may_return && summary.has_stateful_rule;
    Ok(summary.may_drop_by_state || policy_drops_by_state)
}

/// Summarizes `chain` and the chains that it calls. `summaries` caches the results by chain name.
fn summarize_stateful_drops_of_chain(
    read_rules: &mut impl FnMut(&str) -> Result<Vec<SimulatedRuleMatch>>,
    chain: &str,
    summaries: &mut BTreeMap<String, StatefulDropSummary>,
) -> Result<StatefulDropSummary> {
    if let Some(summary) = summaries.get(chain) {
        return Ok(*summary);
    }

    // Insert a placeholder to end the recursion: chains that change while being read may appear to
    // form a loop.
    let mut summary = StatefulDropSummary::default();
    summaries.insert(chain.to_owned(), summary);

    for rule in read_rules(chain)? {
        let effect = match &rule.verdict {
            NftVerdict::Jump(target_chain) | NftVerdict::Goto(target_chain) => {
                summarize_stateful_drops_of_chain(read_rules, target_chain, summaries)?
            }
            verdict => StatefulDropSummary {
                may_drop: *verdict == NftVerdict::Drop,
                may_return: *verdict == NftVerdict::Return,
                ..StatefulDropSummary::default()
            },
        };

        summary.fold_rule_into_stateful_summary(&rule, effect);

        // Returning from a jump leads to the next rule. Any other return leaves this chain.
        if effect.may_return {
            if matches!(rule.verdict, NftVerdict::Jump(_)) {
                continue;
            }
            summary.may_return = true;
        }
        // The packet never gets past a rule that certainly matches. Go on after a stateful rule,
        // because its match is certain only for the simulated connection state.
        if rule.is_certain && !rule.is_stateful {
            break;
        }
    }

    summaries.insert(chain.to_owned(), summary);
    Ok(summary)
}
