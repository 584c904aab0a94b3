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
    may_drop_by_state: bool,
    may_return: bool,
}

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

    Ok(
        summary.may_drop_by_state
            || policy_drops && summary.may_return && summary.has_stateful_rule,
    )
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

        summary.has_stateful_rule |= rule.is_stateful;
        summary.may_drop_by_state |=
            target.may_drop_by_state || summary.has_stateful_rule && target.may_drop;
        summary.has_stateful_rule |= target.has_stateful_rule;
        // A rule that exempts a port applies to a datagram's later fragments only if connection
        // tracking has reassembled it.
        summary.has_stateful_rule |= rule.reads_transport_header && !target.may_drop;
        summary.may_drop |= target.may_drop;

        if target.may_return && matches!(rule.verdict, NftVerdict::Jump(_)) {
            continue;
        }
        summary.may_return |= target.may_return;
        if rule.is_certain && !rule.is_stateful {
            break;
        }
    }

    summaries.insert(chain.to_owned(), summary);
    Ok(summary)
}
