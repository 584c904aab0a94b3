//! Follows a packet through the chains of one table.
//!
//! If a condition cannot be decided, both outcomes are followed, and the packet counts as dropped
//! only if no path accepts it. An unknown condition can therefore hide a warning, but does not
//! cause a false one.

use std::collections::BTreeMap;

use crate::firewall::NftVerdict;
use netpipe_base::Result;

/// The iptables match modules that depend on connection tracking (iptables-extensions(8)).
pub(super) const STATEFUL_MATCHES: [&str; 7] = [
    "conntrack",
    "state",
    "connbytes",
    "connlabel",
    "connlimit",
    "connmark",
    "helper",
];

/// The iptables match modules that read the transport header, which only a datagram's first
/// fragment has.
pub(super) const TRANSPORT_HEADER_MATCHES: [&str; 5] = ["tcp", "udp", "multiport", "icmp", "icmp6"];

/// The placeholder jump target for a stateful rule without a verdict. Such a rule matters because
/// it may mark a packet for a later rule.
pub(super) const NO_VERDICT_JUMP_TARGET: &str = "";

/// The verdict of a rule that the simulated packet may match, and whether the match is certain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RuleVerdictWithCertainty {
    pub(super) verdict: NftVerdict,
    pub(super) is_certain: bool,
    pub(super) has_condition: bool,
    /// Whether any of the rule's conditions depends on connection tracking.
    pub(super) is_stateful: bool,
    pub(super) reads_transport_header: bool,
    /// The 1-based number of the last earlier rule in this chain that may drop some packet, not
    /// necessarily the simulated one. 0 if there is no such rule.
    pub(super) last_drop_rule: usize,
}

impl RuleVerdictWithCertainty {
    pub(super) fn new_unconditional(verdict: NftVerdict) -> Self {
        Self {
            verdict,
            is_certain: true,
            has_condition: false,
            is_stateful: false,
            reads_transport_header: false,
            last_drop_rule: 0,
        }
    }

    /// Returns the rules of a chain that the simulated packet may match, followed by the implicit
    /// final `return`. `rules` has one pair per rule. The first part is the verdict, or `None` if
    /// the packet cannot match. The second says whether the rule may drop any packet at all.
    pub(super) fn collect_for_chain(
        rules: impl Iterator<Item = (Option<Self>, bool)>,
    ) -> Vec<Self> {
        let mut matching_rules = Vec::new();
        let mut last_drop_rule = 0;
        let end = (Some(Self::new_unconditional(NftVerdict::Return)), false);

        for ((matched, may_drop), number) in rules.chain([end]).zip(1..) {
            if let Some(matched) = matched {
                matching_rules.push(Self {
                    last_drop_rule,
                    ..matched
                });
            }
            if may_drop {
                last_drop_rule = number;
            }
        }
        matching_rules
    }

    /// Records one condition of the rule; `matches` is `None` if the condition cannot be decided.
    /// Returns `None` if the condition is certainly false.
    pub(super) fn add_condition(&mut self, matches: Option<bool>) -> Option<()> {
        self.has_condition = true;
        if matches.is_none() {
            self.is_certain = false;
        }
        (matches != Some(false)).then_some(())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropCause {
    /// The packet is dropped by the base chain's default policy.
    Policy,
    /// The packet is dropped by an unconditional rule, which drops everything that reaches it.
    LastRule,
    /// The packet is dropped by a rule whose conditions it matches.
    Rule,
    /// The packet is dropped by one of the rules with which Docker isolates its networks.
    Docker,
    /// No rule drops the flow, although a rule would drop it if the container were on Docker's
    /// bridge.
    Missed,
}

/// The chain in which a packet is dropped, and why.
#[derive(Clone)]
pub(super) struct DropLocation {
    pub(super) chain: String,
    pub(super) cause: DropCause,
    /// Where to insert an `accept` rule to prevent this drop: a chain, and the number of the rule
    /// to insert after, or 0 for the top. The position is after the chain's earlier drop rules, so
    /// that they still apply.
    pub(super) accept_position: (String, usize),
}

impl DropLocation {
    fn new(chain: &str, cause: DropCause, last_drop_rule: usize) -> Self {
        Self {
            chain: chain.to_owned(),
            cause,
            accept_position: (chain.to_owned(), last_drop_rule),
        }
    }

    /// Returns whether the drop is unconditional, and no earlier rule of its chain may drop a packet.
    fn is_only_drop_of_chain(&self) -> bool {
        let (_, earlier_drop_rule) = self.accept_position;
        self.cause == DropCause::LastRule && earlier_drop_rule == 0
    }
}

/// The possible outcomes for the simulated packet in one chain.
#[derive(Clone, Default)]
struct ChainOutcome {
    may_pass: bool,
    /// `Some` if the packet may return to the calling chain. The value is the number of the last
    /// drop rule before the first possible return, or 0 if there is no such rule.
    returns: Option<usize>,
    drop_location: Option<DropLocation>,
}

/// The recursion limit for chains. The kernel allows only 16 nested jumps (`NFT_JUMP_STACK_SIZE`),
/// but does not count `goto`.
const MAX_JUMP_DEPTH: usize = 64;

pub(super) struct ChainWalker<F> {
    /// A function that returns the rules of the named chain that the packet may match.
    pub(super) rules: F,
    /// The outcome of each chain visited so far.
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

    /// Returns where a packet that enters at the chain `base` is dropped, or `None` if it may pass.
    pub(super) fn find_drop_location(
        &mut self,
        base: &str,
        policy_drops: bool,
    ) -> Result<Option<DropLocation>> {
        let outcome = self.evaluate_chain(base, 0)?;
        Ok(match (outcome.may_pass, outcome.returns) {
            (true, _) => None,
            (false, Some(last_drop_rule)) => {
                policy_drops.then(|| DropLocation::new(base, DropCause::Policy, last_drop_rule))
            }
            (false, None) => outcome.drop_location,
        })
    }

    /// Returns the chain name of each drop rule that the packet may reach from `base` on any path,
    /// assuming that no earlier rule has dropped it. With `past_accepts`, continues after rules
    /// that accept the packet.
    pub(super) fn find_chains_that_may_drop(
        &mut self,
        base: &str,
        past_accepts: bool,
    ) -> Result<Vec<String>> {
        let mut pending = vec![base.to_owned()];
        let mut dropping_chains = Vec::new();

        while let Some(chain) = pending.pop() {
            let was_visited = self
                .seen
                .insert(chain.clone(), ChainOutcome::default())
                .is_some();
            if was_visited {
                continue;
            }

            for rule in (self.rules)(&chain)? {
                let is_last = match rule.verdict {
                    NftVerdict::Drop | NftVerdict::Jump(_) => false,
                    NftVerdict::Accept if past_accepts => false,
                    _ => rule.is_certain,
                };
                match rule.verdict {
                    NftVerdict::Drop => dropping_chains.push(chain.clone()),
                    NftVerdict::Jump(target) | NftVerdict::Goto(target) => pending.push(target),
                    NftVerdict::Accept | NftVerdict::Return => {}
                }
                if is_last {
                    break;
                }
            }
        }
        Ok(dropping_chains)
    }

    /// Returns what may happen to the packet in `chain`, stopping as soon as it may be accepted. A
    /// chain nested deeper than `MAX_JUMP_DEPTH` is assumed to accept the packet.
    fn evaluate_chain(&mut self, chain: &str, depth: usize) -> Result<ChainOutcome> {
        if let Some(cached) = self.seen.get(chain) {
            return Ok(cached.clone());
        }

        let mut outcome = ChainOutcome {
            may_pass: depth > MAX_JUMP_DEPTH,
            ..ChainOutcome::default()
        };
        for rule in (self.rules)(chain)? {
            if outcome.may_pass {
                break;
            }
            let may_come_back = self.follow_rule(chain, &rule, depth, &mut outcome)?;
            if rule.is_certain && !may_come_back {
                break;
            }
        }

        self.seen.insert(chain.to_owned(), outcome.clone());
        Ok(outcome)
    }

    /// Adds to `outcome` what happens to a packet that matches `rule`. Returns whether the packet may
    /// come back from a jump, and so reach the next rule of `chain`.
    fn follow_rule(
        &mut self,
        chain: &str,
        rule: &RuleVerdictWithCertainty,
        depth: usize,
        outcome: &mut ChainOutcome,
    ) -> Result<bool> {
        let mut leaves_chain = false;
        let mut may_come_back = false;
        match &rule.verdict {
            NftVerdict::Accept => outcome.may_pass = true,
            NftVerdict::Return => leaves_chain = true,
            NftVerdict::Drop => {
                let cause = if rule.has_condition {
                    DropCause::Rule
                } else {
                    DropCause::LastRule
                };
                outcome.drop_location = Some(DropLocation::new(chain, cause, rule.last_drop_rule));
            }
            NftVerdict::Jump(target) => {
                may_come_back = self.enter_chain(target, chain, rule, depth, outcome)?;
            }
            // After a `goto`, returning from the target also returns from this chain.
            NftVerdict::Goto(target) => {
                leaves_chain = self.enter_chain(target, chain, rule, depth, outcome)?;
            }
        }

        if leaves_chain && outcome.returns.is_none() {
            outcome.returns = Some(rule.last_drop_rule);
        }
        Ok(may_come_back)
    }

    /// Follows `rule` from `chain` into `target`, and adds the accepts and drops there to `outcome`.
    /// Returns whether the packet may return from `target`.
    fn enter_chain(
        &mut self,
        target: &str,
        chain: &str,
        rule: &RuleVerdictWithCertainty,
        depth: usize,
        outcome: &mut ChainOutcome,
    ) -> Result<bool> {
        let target_outcome = self.evaluate_chain(target, depth + 1)?;
        if target_outcome.may_pass {
            outcome.may_pass = true;
        }

        if let Some(mut drop_location) = target_outcome.drop_location {
            // If the target chain just drops everything, suggest adding the accept rule to the
            // calling chain instead. Other rules may share such a log-and-drop chain.
            if drop_location.is_only_drop_of_chain() {
                drop_location.accept_position = (chain.to_owned(), rule.last_drop_rule);
            }
            outcome.drop_location = Some(drop_location);
        }
        Ok(target_outcome.returns.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::NftVerdict::{Accept, Drop, Goto, Jump, Return};
    use super::*;

    fn find_drop_location(
        base: &[RuleVerdictWithCertainty],
        inner: &[RuleVerdictWithCertainty],
        policy_drops: bool,
    ) -> Option<(String, DropCause)> {
        let collect_chain = |rules: &[RuleVerdictWithCertainty]| {
            RuleVerdictWithCertainty::collect_for_chain(
                rules.iter().map(|rule| (Some(rule.clone()), true)),
            )
        };
        let rules = |chain: &str| Ok(collect_chain(if chain == "base" { base } else { inner }));
        let drop_location = ChainWalker::new(rules)
            .find_drop_location("base", policy_drops)
            .unwrap()?;
        Some((drop_location.chain, drop_location.cause))
    }

    #[test]
    fn every_rule_that_may_stop_a_packet_is_a_hazard() {
        let certain = RuleVerdictWithCertainty::new_unconditional;
        let mut maybe = certain(Accept);
        maybe.add_condition(None);
        let jump = certain(Jump("inner".into()));
        let base = [maybe, jump.clone(), jump, certain(Return), certain(Drop)];
        let inner = [certain(Drop), certain(Accept), certain(Drop)];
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
        let certain = RuleVerdictWithCertainty::new_unconditional;
        let maybe = |verdict| {
            let mut rule = certain(verdict);
            rule.add_condition(None);
            rule
        };
        let dropped_at = |chain: &str, cause| Some((chain.to_owned(), cause));
        let jump = certain(Jump("inner".into()));
        let goto = certain(Goto("inner".into()));

        assert_eq!(
            find_drop_location(&[], &[], true),
            dropped_at("base", DropCause::Policy)
        );
        assert_eq!(find_drop_location(&[maybe(Accept)], &[], true), None);
        assert_eq!(find_drop_location(&[maybe(Drop)], &[], false), None);
        let calls = [jump.clone(), certain(Accept)];
        assert_eq!(
            find_drop_location(&calls, &[certain(Return), certain(Drop)], true),
            None
        );
        assert_eq!(
            find_drop_location(&calls, &[certain(Drop)], false),
            dropped_at("inner", DropCause::LastRule)
        );
        assert_eq!(
            find_drop_location(&[goto, certain(Accept)], &[], true),
            dropped_at("base", DropCause::Policy)
        );
        assert_eq!(find_drop_location(&calls, &[jump], true), None);
    }
}
