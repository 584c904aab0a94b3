//! Decides whether problems have lasted long enough to count. No state is stored, so each command
//! observes the problems itself.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::finding::{Finding, FindingCode, FindingId};

/// The time and the number of check rounds during which a new problem extends the wait. The limit
/// applies once both have passed. Without it, one transient problem after another could prolong the
/// wait on a busy host.
const NEW_PROBLEM_WINDOW: (Duration, usize) = (Duration::from_secs(10), 4);

/// Tracks how long each problem has persisted across rounds of checks.
#[derive(Default)]
pub struct ProblemDebouncer {
    /// When each current problem was first seen, as the time since the first round. A problem's
    /// entry is removed when the problem clears.
    first_seen: BTreeMap<FindingId, Duration>,
    rounds: usize,
    /// The time of the latest round in which a new problem still extends the wait.
    last_admitted_round: Duration,
}

impl ProblemDebouncer {
    /// Records a round of checks, and returns the pause before the next round, or `None` if the
    /// result is final. If the final round has only problems that are too new to count, they become
    /// warnings.
    pub fn record_check_round(
        &mut self,
        findings: &mut [Finding],
        now: Duration,
    ) -> Option<Duration> {
        // A round with a failed check is incomplete: it cannot show that a problem has cleared, and
        // must not be the last round of a successful run.
        let incomplete_codes = [
            FindingCode::CheckFailed,
            FindingCode::AgentHangs,
            FindingCode::EngineDown,
        ]
        .map(Some);
        let is_partial = findings
            .iter()
            .any(|finding| incomplete_codes.contains(&finding.code));
        self.rounds += 1;
        if is_partial || now <= NEW_PROBLEM_WINDOW.0 || self.rounds <= NEW_PROBLEM_WINDOW.1 {
            self.last_admitted_round = now;
        }

        (self.first_seen).retain(|id, _| {
            is_partial
                || findings
                    .iter()
                    .any(|finding| finding.is_problem() && finding.id() == *id)
        });
        for problem in findings.iter().filter(|finding| finding.is_problem()) {
            let since = *self.first_seen.entry(problem.id()).or_insert(now);
            if problem.has_lasted || since + problem.code?.definition().min_duration <= now {
                return None;
            }
        }

        if self
            .first_seen
            .values()
            .any(|since| *since <= self.last_admitted_round)
        {
            return Some(now.clamp(Duration::from_millis(300), Duration::from_secs(2)));
        }

        for finding in findings.iter_mut() {
            finding.is_risk |= finding.is_problem();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates rounds of checks, one second apart. Each word of `rounds` is a round, with a
    /// letter for each problem's subject, `-` for none, or `?` for a failed check. Returns the
    /// number of rounds needed, and whether a problem counted.
    fn simulate_check_rounds(code: FindingCode, rounds: &str) -> (u64, bool) {
        let mut debouncer = ProblemDebouncer::default();
        for (second, round) in (0..).zip(rounds.split(' ')) {
            let subjects = round.chars().filter(|subject| *subject != '-');
            let mut findings = Vec::from_iter(subjects.map(|subject| {
                code.replaced_if(subject == '?', FindingCode::CheckFailed)
                    .finding(subject, format!("at {second}"))
            }));
            if debouncer
                .record_check_round(&mut findings, Duration::from_secs(second))
                .is_none()
            {
                return (second + 1, findings.iter().any(Finding::is_problem));
            }
        }
        unreachable!("undecided after {rounds}")
    }

    #[test]
    fn a_problem_counts_once_it_has_lasted() {
        assert_eq!(simulate_check_rounds(FindingCode::DiskFull, "a"), (1, true));
        assert_eq!(
            simulate_check_rounds(FindingCode::HostDrained, "a"),
            (1, false)
        );
        assert_eq!(
            simulate_check_rounds(FindingCode::PacketsLost, "a a a -"),
            (4, false)
        );
        assert_eq!(
            simulate_check_rounds(FindingCode::PacketsLost, "a ? a ? a"),
            (5, true)
        );
        assert_eq!(
            simulate_check_rounds(FindingCode::PacketsLost, "a ab ac a"),
            (4, true)
        );
        assert_eq!(
            simulate_check_rounds(FindingCode::PacketsLost, "a b a a a a"),
            (6, true)
        );
        assert_eq!(
            simulate_check_rounds(FindingCode::PacketsLost, "a a b b c c a a b b c c d"),
            (13, false)
        );
    }
}
