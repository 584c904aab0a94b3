//! Follows a packet through the chains of one table.
//!
//! A condition that cannot be decided is followed both ways, and a packet counts as stopped only if
//! no way lets it pass. So an unknown kind of rule costs a warning at worst, and never causes one.

use std::collections::BTreeMap;

use crate::firewall::NftVerdict;
use netpipe_base::Result;

/// The matches of iptables that read a packet's connection (iptables-extensions(8)).
pub(super) const STATEFUL_MATCHES: [&str; 7] = [
    "conntrack",
    "state",
    "connbytes",
    "connlabel",
    "connlimit",
    "connmark",
    "helper",
];

/// The matches that read a header of a datagram, which later fragments lack.
pub(super) const TRANSPORT_HEADER_MATCHES: [&str; 5] = ["tcp", "udp", "multiport", "icmp", "icmp6"];

/// The target of a stateful rule without a verdict, which may mark a packet for a later rule.
pub(super) const NO_VERDICT_JUMP_TARGET: &str = "";

/// A rule with a verdict that the packet may match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RuleVerdictWithCertainty {
    pub(super) verdict: NftVerdict,
    pub(super) is_certain: bool,
    pub(super) has_condition: bool,
    /// Whether a condition reads the packet's connection.
    pub(super) is_stateful: bool,
    pub(super) reads_transport_header: bool,
    /// The number of the last earlier rule of its chain that may stop any packet, or 0.
    pub(super) behind: usize,
}

impl RuleVerdictWithCertainty {
    pub(super) fn new_unconditional(verdict: NftVerdict) -> Self {
        Self {
            verdict,
            is_certain: true,
            has_condition: false,
            is_stateful: false,
            reads_transport_header: false,
            behind: 0,
        }
    }

    /// Those of a chain, and its end. Each rule comes with whether it may stop any packet.
    pub(super) fn collect_for_chain(
        rules: impl Iterator<Item = (Option<Self>, bool)>,
    ) -> Vec<Self> {
        let mut all = Vec::new();
        let mut behind = 0;
        let end = (Some(Self::new_unconditional(NftVerdict::Return)), false);
        for ((met, may_stop), number) in rules.chain([end]).zip(1..) {
            all.extend(met.map(|met| Self { behind, ..met }));
            behind = if may_stop { number } else { behind };
        }
        all
    }

    /// Adds a condition, of which `holds` is none if it cannot be decided. Returns none if it fails.
    pub(super) fn add_condition(&mut self, holds: Option<bool>) -> Option<()> {
        self.has_condition = true;
        self.is_certain &= holds.is_some();
        (holds != Some(false)).then_some(())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropCause {
    Policy,
    /// A rule for all packets that get this far.
    LastRule,
    Rule,
    /// A rule by which Docker isolates its networks.
    Docker,
    /// No rule stops it, although one would if the container were on Docker's bridge.
    Missed,
}

/// Where a packet is stopped.
#[derive(Clone)]
pub(super) struct DropLocation {
    pub(super) chain: String,
    pub(super) cause: DropCause,
    /// The chain, and the number of the rule, behind which an `accept` undoes this and no earlier rule.
    pub(super) remedy: (String, usize),
}

impl DropLocation {
    fn new(chain: &str, cause: DropCause, behind: usize) -> Self {
        Self {
            chain: chain.to_owned(),
            cause,
            remedy: (chain.to_owned(), behind),
        }
    }
}

/// What can become of the packet in a chain.
#[derive(Clone, Default)]
struct ChainOutcome {
    may_pass: bool,
    /// [`RuleVerdictWithCertainty::behind`] of the first rule at which it may return.
    returns: Option<usize>,
    stop: Option<DropLocation>,
}

/// The kernel's `NFT_JUMP_STACK_SIZE` is 16, and a `goto` does not count there.
const MAX_JUMP_DEPTH: usize = 64;

pub(super) struct ChainWalker<F> {
    /// The rules of a chain that the packet may match.
    pub(super) rules: F,
    /// The chains that were entered.
    seen: BTreeMap<String, ChainOutcome>,
}

impl<F: FnMut(&str) -> Result<Vec<RuleVerdictWithCertainty>>> ChainWalker<F> {
    pub(super) fn new(rules: F) -> Self {
        let seen = BTreeMap::new();
        Self { rules, seen }
    }

    pub(super) fn into_visited_chains(self) -> Vec<String> {
        self.seen.into_keys().collect()
    }

    /// The chain that stops the packet, if it enters at `base`.
    pub(super) fn find_drop_location(
        &mut self,
        base: &str,
        drops: bool,
    ) -> Result<Option<DropLocation>> {
        let fate = self.evaluate_chain(base, 0)?;
        Ok(match (fate.may_pass, fate.returns) {
            (true, _) => None,
            (false, Some(behind)) => {
                drops.then(|| DropLocation::new(base, DropCause::Policy, behind))
            }
            (false, None) => fate.stop,
        })
    }

    /// The chain of each rule that may stop the packet, on any of its ways from `base`, if no other has.
    pub(super) fn find_chains_that_may_drop(
        &mut self,
        base: &str,
        past_accepts: bool,
    ) -> Result<Vec<String>> {
        let mut due = vec![base.to_owned()];
        let mut found = Vec::new();
        while let Some(chain) = due.pop() {
            if self
                .seen
                .insert(chain.clone(), ChainOutcome::default())
                .is_some()
            {
                continue;
            }
            for rule in (self.rules)(&chain)? {
                let is_last = match rule.verdict {
                    NftVerdict::Drop | NftVerdict::Jump(_) => false,
                    NftVerdict::Accept if past_accepts => false,
                    _ => rule.is_certain,
                };
                match rule.verdict {
                    NftVerdict::Drop => found.push(chain.clone()),
                    NftVerdict::Jump(other) | NftVerdict::Goto(other) => due.push(other),
                    NftVerdict::Accept | NftVerdict::Return => {}
                }
                if is_last {
                    break;
                }
            }
        }
        Ok(found)
    }

    fn evaluate_chain(&mut self, chain: &str, depth: usize) -> Result<ChainOutcome> {
        if let Some(known) = self.seen.get(chain) {
            return Ok(known.clone());
        }
        let mut fate = ChainOutcome {
            may_pass: depth > MAX_JUMP_DEPTH,
            ..ChainOutcome::default()
        };
        let mut goes_on = !fate.may_pass;
        for rule in (self.rules)(chain)? {
            if !goes_on || fate.may_pass {
                break;
            }
            goes_on = !rule.is_certain;
            match &rule.verdict {
                NftVerdict::Accept => fate.may_pass = true,
                NftVerdict::Return => fate.returns = fate.returns.or(Some(rule.behind)),
                NftVerdict::Drop if rule.has_condition => {
                    fate.stop = Some(DropLocation::new(chain, DropCause::Rule, rule.behind));
                }
                NftVerdict::Drop => {
                    fate.stop = Some(DropLocation::new(chain, DropCause::LastRule, rule.behind));
                }
                NftVerdict::Jump(other) | NftVerdict::Goto(other) => {
                    let mut inner = self.evaluate_chain(other, depth + 1)?;
                    // Other rules may use a chain that only logs and drops.
                    if let Some(halt) = &mut inner.stop
                        && (halt.cause, halt.remedy.1) == (DropCause::LastRule, 0)
                    {
                        halt.remedy = (chain.to_owned(), rule.behind);
                    }
                    fate.may_pass |= inner.may_pass;
                    fate.stop = inner.stop.or(fate.stop);
                    match rule.verdict {
                        NftVerdict::Jump(_) => goes_on |= inner.returns.is_some(),
                        _ => fate.returns = fate.returns.or(inner.returns.and(Some(rule.behind))),
                    }
                }
            }
        }
        self.seen.insert(chain.to_owned(), fate.clone());
        Ok(fate)
    }
}

#[cfg(test)]
mod tests {
    use super::NftVerdict::{Accept, Drop, Goto, Jump, Return};
    use super::*;

    fn find_drop_location(
        base: &[RuleVerdictWithCertainty],
        inner: &[RuleVerdictWithCertainty],
        drops: bool,
    ) -> Option<(String, DropCause)> {
        let of = |all: &[RuleVerdictWithCertainty]| {
            RuleVerdictWithCertainty::collect_for_chain(
                all.iter().map(|it| (Some(it.clone()), true)),
            )
        };
        let rules = |chain: &str| Ok(of(if chain == "base" { base } else { inner }));
        let halt = ChainWalker::new(rules)
            .find_drop_location("base", drops)
            .unwrap()?;
        Some((halt.chain, halt.cause))
    }

    #[test]
    fn every_rule_that_may_stop_a_packet_is_a_hazard() {
        let sure = RuleVerdictWithCertainty::new_unconditional;
        let mut maybe = sure(Accept);
        maybe.add_condition(None);
        let jump = sure(Jump("inner".into()));
        let base = [maybe, jump.clone(), jump, sure(Return), sure(Drop)];
        let inner = [sure(Drop), sure(Accept), sure(Drop)];
        let rules = |chain: &str| Ok(if chain == "base" { &base[..] } else { &inner }.to_vec());
        assert_eq!(
            ChainWalker::new(rules)
                .find_chains_that_may_drop("base", false)
                .unwrap(),
            ["inner"]
        );
        assert_eq!(
            ChainWalker::new(rules)
                .find_chains_that_may_drop("base", true)
                .unwrap()
                .len(),
            2
        );
    }

    #[test]
    fn a_packet_is_stopped_only_if_no_way_lets_it_pass() {
        let sure = RuleVerdictWithCertainty::new_unconditional;
        let maybe = |verdict| {
            let mut rule = sure(verdict);
            rule.add_condition(None);
            rule
        };
        let at = |chain: &str, cause| Some((chain.to_owned(), cause));
        let jump = sure(Jump("inner".into()));
        let goto = sure(Goto("inner".into()));
        assert_eq!(
            find_drop_location(&[], &[], true),
            at("base", DropCause::Policy)
        );
        assert_eq!(find_drop_location(&[maybe(Accept)], &[], true), None);
        assert_eq!(find_drop_location(&[maybe(Drop)], &[], false), None);
        let calls = [jump.clone(), sure(Accept)];
        assert_eq!(
            find_drop_location(&calls, &[sure(Return), sure(Drop)], true),
            None
        );
        assert_eq!(
            find_drop_location(&calls, &[sure(Drop)], false),
            at("inner", DropCause::LastRule)
        );
        assert_eq!(
            find_drop_location(&[goto, sure(Accept)], &[], true),
            at("base", DropCause::Policy)
        );
        assert_eq!(find_drop_location(&calls, &[jump], true), None);
    }
}
