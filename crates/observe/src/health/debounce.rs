//! Decides whether problems have lasted long enough to count. Nothing is stored, so each run watches for itself.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::finding::{Finding, FindingCode, FindingId};

/// After this time and so many looks, no new problem is waited for: on a busy host one passing problem may follow another.
const NEW_PROBLEM_WINDOW: (Duration, usize) = (Duration::from_secs(10), 4);

/// The time of the first look since which all looks have had a problem.
#[derive(Default)]
pub struct ProblemDebouncer {
    since: BTreeMap<FindingId, Duration>,
    looks: usize,
    admitted: Duration,
}

impl ProblemDebouncer {
    /// Returns the pause before the next look, if one is needed. If the last look has only problems that are too new to
    /// count, they become warnings.
    pub fn record_check_round(&mut self, all: &mut [Finding], now: Duration) -> Option<Duration> {
        // A look that lacks an answer ends no problem, and must not be the last one of a run that succeeds.
        let lacks = [
            FindingCode::CheckFailed,
            FindingCode::AgentHangs,
            FindingCode::EngineDown,
        ]
        .map(Some);
        let is_partial = all.iter().any(|it| lacks.contains(&it.code));
        self.looks += 1;
        if is_partial || now <= NEW_PROBLEM_WINDOW.0 || self.looks <= NEW_PROBLEM_WINDOW.1 {
            self.admitted = now;
        }
        (self.since)
            .retain(|id, _| is_partial || all.iter().any(|it| it.is_problem() && it.id() == *id));
        for one in all.iter().filter(|it| it.is_problem()) {
            let since = *self.since.entry(one.id()).or_insert(now);
            if one.has_lasted || since + one.code?.definition().lasts <= now {
                return None;
            }
        }
        if self.since.values().any(|since| *since <= self.admitted) {
            return Some(now.clamp(Duration::from_millis(300), Duration::from_secs(2)));
        }
        all.iter_mut().for_each(|it| it.is_risk |= it.is_problem());
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a look, a second after the last, with a letter for each subject, or `?` for a failed check.
    /// Returns the number of looks that were needed, and whether a problem has counted.
    fn simulate_check_rounds(code: FindingCode, looks: &str) -> (u64, bool) {
        let mut ages = ProblemDebouncer::default();
        for (second, look) in (0..).zip(looks.split(' ')) {
            let subjects = look.chars().filter(|it| *it != '-');
            let mut all = Vec::from_iter(subjects.map(|it| {
                code.replaced_if(it == '?', FindingCode::CheckFailed)
                    .finding(it, format!("at {second}"))
            }));
            if ages
                .record_check_round(&mut all, Duration::from_secs(second))
                .is_none()
            {
                return (second + 1, all.iter().any(Finding::is_problem));
            }
        }
        unreachable!("undecided after {looks}")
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
