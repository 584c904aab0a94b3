//! Follows a sample packet through the chains of one firewall table, to see whether it is dropped.
//!
//! The backends evaluate single rules, and the walker adds the control flow of jumps, returns and
//! the chain's policy.
//!
//! A condition such as `-m limit` cannot be decided. Both outcomes are then followed, and the
//! packet counts as dropped only if no path accepts it. So an unknown condition can hide a warning,
//! but does not cause a false one.
//!
//! The walker also notes each chain's last rule that may drop any packet at all. The suggested
//! accept rule goes after that rule, so that it does not override the user's earlier denials.

use std::collections::BTreeMap;

use crate::firewall::NftVerdict;
use netpipe_base::Result;

/// The iptables match modules that depend on connection tracking (iptables-extensions(8)).
pub(super) const STATEFUL_MATCHES: [&str; 7] =
    ["conntrack", "state", "connbytes", "connlabel", "connlimit", "connmark", "helper"];

/// The iptables match modules that read the transport header, which only a datagram's first
/// fragment has.
pub(super) const TRANSPORT_HEADER_MATCHES: [&str; 5] = ["tcp", "udp", "multiport", "icmp", "icmp6"];

/// The placeholder jump target for a rule that reads conntrack state but has no verdict. Such a
/// rule matters because it may set a firewall mark that a later rule tests.
pub(super) const NO_VERDICT_JUMP_TARGET: &str = "";

/// The 1-based number of a rule in its chain, or `NO_RULE`.
type RuleNumber = usize;

/// The `RuleNumber` of the position before a chain's first rule.
const NO_RULE: RuleNumber = 0;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SimulatedRuleMatch {
    pub(super) verdict: NftVerdict,
    /// Whether the packet matches for sure. This is `false` if some condition could not be decided.
    pub(super) is_certain: bool,
    /// Whether the rule has any condition, unlike a bare `-j DROP`.
    pub(super) has_condition: bool,
    /// Whether any of the rule's conditions depends on connection tracking.
    pub(super) is_stateful: bool,
    /// Whether a condition reads the transport header, as a match on a port does.
    pub(super) reads_transport_header: bool,
    /// The last earlier rule in this chain that may drop some packet, not necessarily the simulated
    /// one.
    pub(super) last_drop_rule: RuleNumber,
}

impl SimulatedRuleMatch {
    pub(super) fn new_unconditional(verdict: NftVerdict) -> Self {
        Self {
            verdict,
            is_certain: true,
            has_condition: false,
            is_stateful: false,
            reads_transport_header: false,
            last_drop_rule: NO_RULE,
        }
    }

    /// Returns the rules of a chain that the simulated packet may match, followed by the implicit
    /// final `return`.
    ///
    /// `rules` has one pair per rule. The first part is the verdict, or `None` if the packet cannot
    /// match. The second says whether the rule may drop any packet at all.
    pub(super) fn collect_matching_rules_plus_return(
        rules: impl Iterator<Item = (Option<Self>, bool)>,
    ) -> Vec<Self> {
        let mut matching_rules = Vec::new();
        let mut last_drop_rule = NO_RULE;
        let final_return = (Some(Self::new_unconditional(NftVerdict::Return)), false);

        for ((matched, may_drop), number) in rules.chain([final_return]).zip(1..) {
            if let Some(matched) = matched {
                matching_rules.push(Self { last_drop_rule, ..matched });
            }
            if may_drop {
                last_drop_rule = number;
            }
        }
        matching_rules
    }

    /// Records one condition of the rule; `matches` is `None` if the condition cannot be decided.
    /// Returns `None` if the condition is certainly false, so that the caller can abandon the rule
    /// with `?`.
    pub(super) fn record_condition_result(&mut self, matches: Option<bool>) -> Option<()> {
        self.has_condition = true;
        if matches.is_none() {
            self.is_certain = false;
        }
        (matches != Some(false)).then_some(())
    }
}

/// The reason for a firewall warning: what drops the packet or, for `Missed`, what fails to drop
/// it.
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

#[derive(Clone)]
pub(super) struct DropLocation {
    pub(super) chain: String,
    pub(super) cause: DropCause,
    /// Where to insert an `accept` rule to prevent this drop: a chain, and the rule to insert after.
    /// The position is after the chain's earlier drop rules, so that they still apply.
    pub(super) accept_position: (String, RuleNumber),
}

impl DropLocation {
    fn new(chain: &str, cause: DropCause, last_drop_rule: RuleNumber) -> Self {
        Self { chain: chain.to_owned(), cause, accept_position: (chain.to_owned(), last_drop_rule) }
    }

    /// Returns whether the drop is unconditional, and no earlier rule of its chain may drop a packet.
    fn is_sole_unconditional_drop_in_chain(&self) -> bool {
        let (_, earlier_drop_rule) = self.accept_position;
        self.cause == DropCause::LastRule && earlier_drop_rule == NO_RULE
    }
}

/// The possible outcomes for the simulated packet in one chain.
///
/// An undecided condition splits the packet's path in two, so several outcomes can hold at once.
#[derive(Clone, Default)]
struct ChainOutcome {
    may_pass: bool,
    /// The first point at which the packet may return to the calling chain.
    first_return: Option<ReturnPoint>,
    /// A place where the packet may be dropped, or `None` if no path through the chain drops it.
    drop_location: Option<DropLocation>,
}

/// A place where the packet leaves a chain undecided: a `return`, a `goto` that returns, or the
/// chain's end.
#[derive(Clone, Copy)]
struct ReturnPoint {
    last_drop_rule: RuleNumber,
}

/// Where a packet that matches a rule may go next, unless it is accepted or dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Continuation {
    /// Every path ends in an accept or a drop.
    Nowhere,
    /// The rule jumps to a chain from which the packet may come back.
    NextRule,
    /// The rule is a `return`, or a `goto` to a chain from which the packet may come back.
    CallingChain,
}

/// The recursion limit for chains. The kernel allows only 16 nested jumps (`NFT_JUMP_STACK_SIZE`),
/// but does not count `goto`.
const MAX_JUMP_DEPTH: usize = 64;

/// Walks the chains of one table for one packet. Use a walker for only one of its two searches,
/// because they fill `seen` differently.
pub(super) struct ChainWalker<F> {
    /// A function that returns the rules of the named chain that the packet may match.
    read_rules: F,
    /// The outcome of each chain visited so far.
    seen: BTreeMap<String, ChainOutcome>,
}

impl<F: FnMut(&str) -> Result<Vec<SimulatedRuleMatch>>> ChainWalker<F> {
    pub(super) fn new(read_rules: F) -> Self {
        let seen = BTreeMap::new();
        Self { read_rules, seen }
    }

    pub(super) fn into_visited_chains(self) -> Vec<String> {
        self.seen.into_keys().collect()
    }

    /// Returns where a packet that enters at the chain `base` is dropped, or `None` if it may pass.
    /// `policy_drops` says whether the policy of `base` is to drop.
    pub(super) fn find_drop_location(
        &mut self,
        base: &str,
        policy_drops: bool,
    ) -> Result<Option<DropLocation>> {
        let outcome = self.simulate_packet_through_chain(base, 0)?;
        if outcome.may_pass {
            return Ok(None);
        }
        // No path accepts the packet. If none returns from the base chain either, a rule drops it
        // on each path.
        let Some(ReturnPoint { last_drop_rule }) = outcome.first_return else {
            return Ok(outcome.drop_location);
        };
        // Returning from a base chain leaves the decision to its policy.
        Ok(policy_drops.then(|| DropLocation::new(base, DropCause::Policy, last_drop_rule)))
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
            if self.seen.contains_key(&chain) {
                continue;
            }
            // The search uses `seen` only to note visited chains, so the outcome is a dummy.
            self.seen.insert(chain.clone(), ChainOutcome::default());

            for rule in (self.read_rules)(&chain)? {
                // `ends_chain` says whether a packet that matches the rule skips the chain's later
                // rules. A drop does not count, so that the drops behind it are found too.
                let ends_chain = match rule.verdict {
                    NftVerdict::Drop => {
                        dropping_chains.push(chain.clone());
                        false
                    }
                    NftVerdict::Jump(target) => {
                        pending.push(target);
                        false
                    }
                    NftVerdict::Goto(target) => {
                        pending.push(target);
                        true
                    }
                    NftVerdict::Accept => !past_accepts,
                    NftVerdict::Return => true,
                };
                // If the match is uncertain, the packet may miss the rule and reach the later ones.
                if ends_chain && rule.is_certain {
                    break;
                }
            }
        }
        Ok(dropping_chains)
    }

    /// Returns what may happen to the packet in `chain`, stopping as soon as it may be accepted. A
    /// chain nested deeper than `MAX_JUMP_DEPTH` is assumed to accept the packet.
    fn simulate_packet_through_chain(&mut self, chain: &str, depth: usize) -> Result<ChainOutcome> {
        if let Some(cached) = self.seen.get(chain) {
            return Ok(cached.clone());
        }

        let mut outcome =
            ChainOutcome { may_pass: depth > MAX_JUMP_DEPTH, ..ChainOutcome::default() };
        for rule in (self.read_rules)(chain)? {
            if outcome.may_pass {
                break;
            }
            let continuation =
                self.simulate_verdict_of_matched_rule(chain, &rule, depth, &mut outcome)?;
            // Keep the earliest return. In a base chain, a suggested accept rule has to come before
            // that return.
            if continuation == Continuation::CallingChain && outcome.first_return.is_none() {
                outcome.first_return = Some(ReturnPoint { last_drop_rule: rule.last_drop_rule });
            }
            // The later rules are out of reach if the packet matches for sure and does not come
            // back. If the match is uncertain, the packet may also skip the rule.
            if rule.is_certain && continuation != Continuation::NextRule {
                break;
            }
        }

        self.seen.insert(chain.to_owned(), outcome.clone());
        Ok(outcome)
    }

    /// Adds to `outcome` the accepts and drops that a packet may meet if it matches `rule`. Returns
    /// where the packet may go on from there.
    fn simulate_verdict_of_matched_rule(
        &mut self,
        chain: &str,
        rule: &SimulatedRuleMatch,
        depth: usize,
        outcome: &mut ChainOutcome,
    ) -> Result<Continuation> {
        let (target, after_return) = match &rule.verdict {
            NftVerdict::Accept => {
                outcome.may_pass = true;
                return Ok(Continuation::Nowhere);
            }
            NftVerdict::Drop => {
                let cause = if rule.has_condition { DropCause::Rule } else { DropCause::LastRule };
                outcome.drop_location = Some(DropLocation::new(chain, cause, rule.last_drop_rule));
                return Ok(Continuation::Nowhere);
            }
            NftVerdict::Return => return Ok(Continuation::CallingChain),
            NftVerdict::Jump(target) => (target, Continuation::NextRule),
            // After a `goto`, returning from the target also returns from this chain.
            NftVerdict::Goto(target) => (target, Continuation::CallingChain),
        };

        let target_outcome = self.simulate_packet_through_chain(target, depth + 1)?;
        outcome.may_pass |= target_outcome.may_pass;
        if let Some(mut drop_location) = target_outcome.drop_location {
            // If the target chain just drops everything, suggest adding the accept rule to the
            // calling chain instead. Other rules may share such a log-and-drop chain.
            if drop_location.is_sole_unconditional_drop_in_chain() {
                drop_location.accept_position = (chain.to_owned(), rule.last_drop_rule);
            }
            outcome.drop_location = Some(drop_location);
        }

        Ok(match target_outcome.first_return {
            Some(_) => after_return,
            None => Continuation::Nowhere,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::NftVerdict::{Accept, Drop, Goto, Jump, Return};
    use super::*;

    const DROP_POLICY: bool = true;
    const ACCEPT_POLICY: bool = false;

    /// Walks a table with the chain `base`, in which every other name leads to the chain `inner`.
    fn find_drop_location(
        base: &[SimulatedRuleMatch],
        inner: &[SimulatedRuleMatch],
        policy_drops: bool,
    ) -> Option<(String, DropCause)> {
        let collect_chain = |rules: &[SimulatedRuleMatch]| {
            SimulatedRuleMatch::collect_matching_rules_plus_return(
                rules.iter().map(|rule| (Some(rule.clone()), true)),
            )
        };
        let rules = |chain: &str| Ok(collect_chain(if chain == "base" { base } else { inner }));
        let drop_location =
            ChainWalker::new(rules).find_drop_location("base", policy_drops).unwrap()?;
        Some((drop_location.chain, drop_location.cause))
    }

    #[test]
    fn every_rule_that_may_stop_a_packet_is_a_hazard() {
        let certain = SimulatedRuleMatch::new_unconditional;
        let mut maybe = certain(Accept);
        maybe.record_condition_result(None);
        let jump = certain(Jump("inner".into()));
        let base = [maybe, jump.clone(), jump, certain(Return), certain(Drop)];
        let inner = [certain(Drop), certain(Accept), certain(Drop)];
        let rules = |chain: &str| Ok(if chain == "base" { &base[..] } else { &inner }.to_vec());

        let find_dropping = |past_accepts: bool| {
            ChainWalker::new(rules).find_chains_that_may_drop("base", past_accepts).unwrap()
        };
        let before_accept = find_dropping(false);
        let also_past_accept = find_dropping(true);
        assert_eq!(before_accept, ["inner"]);
        assert_eq!(also_past_accept.len(), 2);
    }

    #[test]
    fn a_packet_is_stopped_only_if_no_way_lets_it_pass() {
        let certain = SimulatedRuleMatch::new_unconditional;
        let maybe = |verdict| {
            let mut rule = certain(verdict);
            rule.record_condition_result(None);
            rule
        };
        let dropped_at = |chain: &str, cause| Some((chain.to_owned(), cause));
        let jump = certain(Jump("inner".into()));
        let goto = certain(Goto("inner".into()));

        assert_eq!(
            find_drop_location(&[], &[], DROP_POLICY),
            dropped_at("base", DropCause::Policy)
        );
        assert_eq!(find_drop_location(&[maybe(Accept)], &[], DROP_POLICY), None);
        assert_eq!(find_drop_location(&[maybe(Drop)], &[], ACCEPT_POLICY), None);
        let calls = [jump.clone(), certain(Accept)];
        assert_eq!(
            find_drop_location(&calls, &[certain(Return), certain(Drop)], DROP_POLICY),
            None
        );
        assert_eq!(
            find_drop_location(&calls, &[certain(Drop)], ACCEPT_POLICY),
            dropped_at("inner", DropCause::LastRule)
        );
        // A `goto` skips the rest of the base chain.
        assert_eq!(
            find_drop_location(&[goto, certain(Accept)], &[], DROP_POLICY),
            dropped_at("base", DropCause::Policy)
        );
        // A loop of jumps counts as accepting.
        assert_eq!(find_drop_location(&calls, &[jump], DROP_POLICY), None);
    }
}
