//! Follows a packet through the chains of one table.
//!
//! A condition that cannot be decided is followed both ways, and a packet counts as stopped only if
//! no way lets it pass. So an unknown kind of rule costs a warning at worst, and never causes one.

use std::collections::BTreeMap;

use crate::firewall::Verdict;
use netpipe_base::Result;

/// A rule with a verdict that the packet may match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Met {
    pub(super) verdict: Verdict,
    pub(super) is_certain: bool,
    pub(super) has_condition: bool,
}

impl Met {
    pub(super) fn unconditional(verdict: Verdict) -> Self {
        Self {
            verdict,
            is_certain: true,
            has_condition: false,
        }
    }

    /// Adds a condition, of which `holds` is none if it cannot be decided. Returns none if it fails.
    pub(super) fn given(&mut self, holds: Option<bool>) -> Option<()> {
        self.has_condition = true;
        self.is_certain &= holds.is_some();
        (holds != Some(false)).then_some(())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Policy,
    /// A rule for all packets that get this far.
    LastRule,
    Rule,
    /// A rule by which Docker isolates its networks.
    Docker,
    /// No rule stops it, although one would if the container were on Docker's bridge.
    Missed,
}

/// What can become of the packet in a chain.
#[derive(Clone, Default)]
struct Fate {
    may_pass: bool,
    may_return: bool,
    stop: Option<(String, Cause)>,
}

/// The kernel's `NFT_JUMP_STACK_SIZE` is 16, and a `goto` does not count there.
const DEEPEST: usize = 64;

pub(super) struct Walk<F> {
    /// The rules of a chain that the packet may match.
    pub(super) rules: F,
    /// The chains that were entered.
    seen: BTreeMap<String, Fate>,
}

impl<F: FnMut(&str) -> Result<Vec<Met>>> Walk<F> {
    pub(super) fn new(rules: F) -> Self {
        let seen = BTreeMap::new();
        Self { rules, seen }
    }

    pub(super) fn entered(self) -> Vec<String> {
        self.seen.into_keys().collect()
    }

    /// The chain that stops the packet, if it enters at `base`.
    pub(super) fn stop(&mut self, base: &str, drops: bool) -> Result<Option<(String, Cause)>> {
        let fate = self.follow(base, 0)?;
        Ok(match (fate.may_pass, fate.may_return) {
            (true, _) => None,
            (false, true) => drops.then(|| (base.to_owned(), Cause::Policy)),
            (false, false) => fate.stop,
        })
    }

    /// The chain of each rule that may stop the packet, on any of its ways from `base`.
    pub(super) fn hazards(&mut self, base: &str) -> Result<Vec<String>> {
        let (mut due, mut found) = (vec![base.to_owned()], Vec::new());
        while let Some(chain) = due.pop() {
            if self.seen.insert(chain.clone(), Fate::default()).is_some() {
                continue;
            }
            for rule in (self.rules)(&chain)? {
                let is_last = rule.is_certain && !matches!(rule.verdict, Verdict::Jump(_));
                match rule.verdict {
                    Verdict::Drop => found.push(chain.clone()),
                    Verdict::Jump(other) | Verdict::Goto(other) => due.push(other),
                    Verdict::Accept | Verdict::Return => {}
                }
                if is_last {
                    break;
                }
            }
        }
        Ok(found)
    }

    fn follow(&mut self, chain: &str, depth: usize) -> Result<Fate> {
        if let Some(known) = self.seen.get(chain) {
            return Ok(known.clone());
        }
        let mut fate = Fate {
            may_pass: depth > DEEPEST,
            ..Fate::default()
        };
        let mut goes_on = !fate.may_pass;
        for rule in (self.rules)(chain)? {
            if !goes_on || fate.may_pass {
                break;
            }
            goes_on = !rule.is_certain;
            match &rule.verdict {
                Verdict::Accept => fate.may_pass = true,
                Verdict::Return => fate.may_return = true,
                Verdict::Drop if rule.has_condition => {
                    fate.stop = Some((chain.to_owned(), Cause::Rule));
                }
                Verdict::Drop => fate.stop = Some((chain.to_owned(), Cause::LastRule)),
                Verdict::Jump(other) | Verdict::Goto(other) => {
                    let inner = self.follow(other, depth + 1)?;
                    fate.may_pass |= inner.may_pass;
                    fate.stop = inner.stop.or(fate.stop);
                    match rule.verdict {
                        Verdict::Jump(_) => goes_on |= inner.may_return,
                        _ => fate.may_return |= inner.may_return,
                    }
                }
            }
        }
        fate.may_return |= goes_on;
        self.seen.insert(chain.to_owned(), fate.clone());
        Ok(fate)
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Accept, Drop, Goto, Jump, Return};
    use super::*;

    fn stop(base: &[Met], inner: &[Met], drops: bool) -> Option<(String, Cause)> {
        let rules = |chain: &str| Ok(if chain == "base" { base } else { inner }.to_vec());
        Walk::new(rules).stop("base", drops).unwrap()
    }

    #[test]
    fn every_rule_that_may_stop_a_packet_is_a_hazard() {
        let sure = Met::unconditional;
        let mut maybe = sure(Accept);
        maybe.given(None);
        let jump = sure(Jump("inner".into()));
        let base = [maybe, jump.clone(), jump, sure(Return), sure(Drop)];
        let inner = [sure(Drop), sure(Drop)];
        let rules = |chain: &str| Ok(if chain == "base" { &base[..] } else { &inner }.to_vec());
        assert_eq!(Walk::new(rules).hazards("base").unwrap(), ["inner"]);
    }

    #[test]
    fn a_packet_is_stopped_only_if_no_way_lets_it_pass() {
        let sure = Met::unconditional;
        let maybe = |verdict| {
            let mut rule = sure(verdict);
            rule.given(None);
            rule
        };
        let at = |chain: &str, cause| Some((chain.to_owned(), cause));
        let (jump, goto) = (sure(Jump("inner".into())), sure(Goto("inner".into())));
        assert_eq!(stop(&[], &[], true), at("base", Cause::Policy));
        assert_eq!(stop(&[maybe(Accept)], &[], true), None);
        assert_eq!(stop(&[maybe(Drop)], &[], false), None);
        let calls = [jump.clone(), sure(Accept)];
        assert_eq!(stop(&calls, &[sure(Return), sure(Drop)], true), None);
        assert_eq!(
            stop(&calls, &[sure(Drop)], false),
            at("inner", Cause::LastRule)
        );
        assert_eq!(
            stop(&[goto, sure(Accept)], &[], true),
            at("base", Cause::Policy)
        );
        assert_eq!(stop(&calls, &[jump], true), None);
    }
}
