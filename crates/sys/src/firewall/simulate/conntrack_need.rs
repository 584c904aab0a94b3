//! Determines whether a table needs connection tracking to filter a packet correctly: that is,
//! whether it may drop the packet in a stateful rule, or after one.

use std::collections::BTreeMap;

use super::chain_walk::{NO_VERDICT_JUMP_TARGET, RuleVerdictWithCertainty};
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
    /// Adds one rule of the chain. `target` is what may happen to a packet that matches the rule.
    fn add_rule(&mut self, rule: &RuleVerdictWithCertainty, target: Self) {
        let is_at_or_after_stateful_rule = self.has_stateful_rule || rule.is_stateful;
        if target.may_drop_by_state || (is_at_or_after_stateful_rule && target.may_drop) {
            self.may_drop_by_state = true;
        }
        if target.may_drop {
            self.may_drop = true;
        }

        // Count a rule that lets a port through as stateful. It can match a datagram's later
        // fragments, which have no port, only if connection tracking has reassembled the datagram.
        let exempts_port = rule.reads_transport_header && !target.may_drop;
        self.has_stateful_rule =
            is_at_or_after_stateful_rule || target.has_stateful_rule || exempts_port;
    }
}

/// Returns whether dropping the simulated packet may depend on connection tracking. That is the
/// case if a stateful rule in the chain `base` may drop it, or if a later rule or the chain's
/// policy may.
pub(super) fn drops_depend_on_conntrack(
    mut read_rules: impl FnMut(&str) -> Result<Vec<RuleVerdictWithCertainty>>,
    base: &str,
    policy_drops: bool,
) -> Result<bool> {
    let empty = StatefulDropSummary {
        may_return: true,
        ..StatefulDropSummary::default()
    };
    let summary = scan_chain_for_ct_state_drops(
        &mut read_rules,
        base,
        &mut [(NO_VERDICT_JUMP_TARGET.into(), empty)].into(),
    )?;

    let policy_drops_by_state = policy_drops && summary.may_return && summary.has_stateful_rule;
    Ok(summary.may_drop_by_state || policy_drops_by_state)
}

fn scan_chain_for_ct_state_drops(
    read_rules: &mut impl FnMut(&str) -> Result<Vec<RuleVerdictWithCertainty>>,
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
        let target = match &rule.verdict {
            NftVerdict::Jump(target_chain) | NftVerdict::Goto(target_chain) => {
                scan_chain_for_ct_state_drops(read_rules, target_chain, summaries)?
            }
            verdict => StatefulDropSummary {
                may_drop: *verdict == NftVerdict::Drop,
                may_return: *verdict == NftVerdict::Return,
                ..StatefulDropSummary::default()
            },
        };

        summary.add_rule(&rule, target);

        // Returning from a jump leads to the next rule. Any other return leaves this chain.
        if target.may_return {
            if matches!(rule.verdict, NftVerdict::Jump(_)) {
                continue;
            }
            summary.may_return = true;
        }
        if rule.is_certain && !rule.is_stateful {
            break;
        }
    }

    summaries.insert(chain.to_owned(), summary);
    Ok(summary)
}
