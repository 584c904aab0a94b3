//! Decides whether a problem has lasted long enough for `netpipe status` to report it.
//!
//! No state is kept between commands, so the command watches a problem itself, by running all
//! health checks in rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::finding::{Finding, FindingCode, FindingId};

/// How long after the first round of checks a new problem still causes further rounds. New problems
/// in the first `NEW_PROBLEM_ROUNDS` rounds always do. Without this limit, a series of transient
/// problems on a busy host could keep the checks repeating.
const NEW_PROBLEM_WINDOW: Duration = Duration::from_secs(10);
const NEW_PROBLEM_ROUNDS: usize = 4;

/// The shortest pause between rounds of checks. The pause grows with the time already spent, up to
/// `MAX_PAUSE`.
const MIN_PAUSE: Duration = Duration::from_millis(300);
const MAX_PAUSE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct ProblemDebouncer {
    /// When each current problem was first seen, as the time since the first round. A problem's
    /// entry is removed when the problem clears.
    first_seen: BTreeMap<FindingId, Duration>,
    rounds: usize,
    /// The cutoff for new problems, as the time since the first round. Only problems first seen by
    /// this time cause further rounds of checks.
    new_problem_cutoff: Duration,
}

impl ProblemDebouncer {
    /// Records the findings of one round of checks; `now` is the time since the first round began.
    /// Returns the pause before the next round, or `None` if the result is final. If the last round
    /// has only problems that are too recent to be confirmed, downgrades them to warnings.
    pub fn track_problems_and_choose_retry_delay(
        &mut self,
        findings: &mut [Finding],
        now: Duration,
    ) -> Option<Duration> {
        let is_incomplete = findings.iter().any(finding_means_check_could_not_run);
        self.rounds += 1;
        let accepts_new_problems = now <= NEW_PROBLEM_WINDOW || self.rounds <= NEW_PROBLEM_ROUNDS;
        // If a check could not run, the round cannot show that a problem has cleared. Keep waiting
        // for all problems then, so that the command does not end with a success.
        if accepts_new_problems || is_incomplete {
            self.new_problem_cutoff = now;
        }
        if !is_incomplete {
            self.forget_cleared_problems(findings);
        }

        for problem in findings.iter().filter(|finding| finding.is_problem()) {
            let since = *self.first_seen.entry(problem.id()).or_insert(now);
            // The result is final as soon as one problem is confirmed.
            if problem.has_lasted || since + min_duration(problem) <= now {
                return None;
            }
        }

        let is_worth_waiting =
            self.first_seen.values().any(|since| *since <= self.new_problem_cutoff);
        if is_worth_waiting {
            return Some(now.clamp(MIN_PAUSE, MAX_PAUSE));
        }
        downgrade_problems_to_warnings(findings);
        None
    }

    fn forget_cleared_problems(&mut self, findings: &[Finding]) {
        let problems = findings.iter().filter(|finding| finding.is_problem());
        let current_ids: BTreeSet<_> = problems.map(Finding::id).collect();
        self.first_seen.retain(|id, _| current_ids.contains(id));
    }
}

fn finding_means_check_could_not_run(finding: &Finding) -> bool {
    matches!(
        finding.code,
        Some(FindingCode::CheckFailed | FindingCode::AgentHangs | FindingCode::EngineDown)
    )
}

/// Returns how long `problem` must be seen before it counts. Every problem has a code.
fn min_duration(problem: &Finding) -> Duration {
    problem.code.map_or(Duration::ZERO, |code| code.definition().min_duration)
}

fn downgrade_problems_to_warnings(findings: &mut [Finding]) {
    for finding in findings {
        if finding.is_problem() {
            finding.is_risk = true;
        }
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
                let code = if subject == '?' { FindingCode::CheckFailed } else { code };
                code.finding(subject, format!("at {second}"))
            }));
            if debouncer
                .track_problems_and_choose_retry_delay(&mut findings, Duration::from_secs(second))
                .is_none()
            {
                return (second + 1, findings.iter().any(Finding::is_problem));
            }
        }
        unreachable!("undecided after {rounds}")
    }

    #[test]
    fn a_problem_counts_once_it_has_lasted() {
        // Problems without a minimum duration, and warnings, need only one round.
        assert_eq!(simulate_check_rounds(FindingCode::DiskFull, "a"), (1, true));
        assert_eq!(simulate_check_rounds(FindingCode::HostDrained, "a"), (1, false));

        // Lost packets count after three seconds. A failed check does not reset that time.
        assert_eq!(simulate_check_rounds(FindingCode::PacketsLost, "a a a -"), (4, false));
        assert_eq!(simulate_check_rounds(FindingCode::PacketsLost, "a ? a ? a"), (5, true));
        assert_eq!(simulate_check_rounds(FindingCode::PacketsLost, "a ab ac a"), (4, true));
        assert_eq!(simulate_check_rounds(FindingCode::PacketsLost, "a b a a a a"), (6, true));

        // Ever-changing problems end the wait without counting.
        assert_eq!(
            simulate_check_rounds(FindingCode::PacketsLost, "a a b b c c a a b b c c d"),
            (13, false)
        );
    }
}
