//! History that is forgotten by itself, when `--auto-compaction-retention` says so. The times are
//! etcd's (`server/etcdserver/api/v3compactor`).

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};

use super::RaftNode;
use crate::config::AutoCompactionPolicy;
use crate::{EtcdError, RaftCommand, StateMachineOperation};
use netpipe_store::Revision;

/// How often old revisions are looked for, if a number of them is kept.
const REVISION_MODE_INTERVAL: Duration = Duration::from_secs(300);

/// The longest time between two compactions, if a length of time is kept.
const MAX_COMPACTION_INTERVAL: Duration = Duration::from_secs(3600);

/// The shortest time between two looks, however little is kept.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

impl RaftNode {
    /// Has the leader compact what is older than is to be kept. The others look on, so that the
    /// next leader knows how old revisions are.
    pub(super) async fn run_auto_compaction(self) {
        let Some(pause) = revision_sample_interval(self.inner.config.compaction) else {
            return;
        };
        let mut history = RevisionHistory::new(self.inner.config.compaction);
        let mut clock = tokio::time::interval(pause);
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            clock.tick().await;
            let machine = &self.inner.machine;
            let known =
                machine.with_reader(|reader| Ok((reader.revision(), reader.compacted_revision())));
            let Ok((revision, compacted)) = known else {
                continue;
            };
            let old = history.record_and_get_due_revision(Instant::now(), revision);
            let Some(old) = old.filter(|old| *old > compacted && self.is_leader()) else {
                continue;
            };
            let done = self
                .propose(RaftCommand::with_internal_identity(
                    StateMachineOperation::Compact(old),
                ))
                .await;
            match done.and_then(|outcome| outcome.result) {
                Ok(_) | Err(EtcdError::Compacted) => {
                    tracing::info!("compacted up to revision {old}");
                    history.compacted = Some(Instant::now());
                }
                Err(error) => tracing::warn!("cannot compact up to revision {old}: {error}"),
            }
        }
    }
}

/// The time between two looks; none if everything is kept.
fn revision_sample_interval(keep: AutoCompactionPolicy) -> Option<Duration> {
    match keep {
        AutoCompactionPolicy::Off | AutoCompactionPolicy::Periodic(Duration::ZERO) => None,
        AutoCompactionPolicy::Periodic(length) => {
            Some((length.min(MAX_COMPACTION_INTERVAL) / 10).max(MIN_SAMPLE_INTERVAL))
        }
        AutoCompactionPolicy::Revisions(_) => Some(REVISION_MODE_INTERVAL),
    }
}

struct RevisionHistory {
    keep: AutoCompactionPolicy,
    /// The revisions at each look, from the last one that is old enough on.
    seen: VecDeque<(Instant, Revision)>,
    compacted: Option<Instant>,
}

impl RevisionHistory {
    fn new(keep: AutoCompactionPolicy) -> Self {
        Self {
            keep,
            seen: VecDeque::new(),
            compacted: None,
        }
    }

    /// Takes a look; returns up to which revision is to be compacted, if it is time to.
    fn record_and_get_due_revision(
        &mut self,
        now: Instant,
        revision: Revision,
    ) -> Option<Revision> {
        let length = match self.keep {
            AutoCompactionPolicy::Off => return None,
            AutoCompactionPolicy::Revisions(count) => {
                return Some(revision - count).filter(|old| *old > 0);
            }
            AutoCompactionPolicy::Periodic(length) => length,
        };
        self.seen.push_back((now, revision));
        let is_old = |(at, _): &(Instant, Revision)| now.duration_since(*at) >= length;
        while self.seen.get(1).is_some_and(is_old) {
            self.seen.pop_front();
        }
        let rested = |at| now.duration_since(at) >= length.min(MAX_COMPACTION_INTERVAL);
        let first = self.seen.front().filter(|first| is_old(first));
        let due = first.filter(|_| self.compacted.is_none_or(rested));
        due.map(|(_, revision)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// When a member that looks every so often compacts what, in minutes: there is a new revision
    /// each minute.
    fn simulate_compactions(keep: AutoCompactionPolicy, minutes: u32) -> Vec<(u32, Revision)> {
        let begin = Instant::now();
        let pause = revision_sample_interval(keep).unwrap();
        let mut history = RevisionHistory::new(keep);
        let mut found = Vec::new();
        for look in 0.. {
            let passed = pause * look;
            let minute = (passed.as_secs() / 60) as u32;
            if minute > minutes {
                break;
            }
            let now = begin + passed;
            if let Some(old) = history.record_and_get_due_revision(now, minute.into()) {
                history.compacted = Some(now);
                found.push((minute, old));
            }
        }
        found
    }

    #[test]
    fn what_is_older_than_a_time_is_compacted_at_the_pace_of_etcd() {
        let keep = |minutes| AutoCompactionPolicy::Periodic(MINUTE * minutes);
        assert_eq!(
            simulate_compactions(keep(10), 35),
            [(10, 0), (20, 10), (30, 20)]
        );
        assert_eq!(
            simulate_compactions(keep(180), 310),
            [(180, 0), (240, 60), (300, 120)],
            "once an hour at the least"
        );
        assert_eq!(revision_sample_interval(keep(10)), Some(MINUTE));
        assert_eq!(revision_sample_interval(keep(180)), Some(6 * MINUTE));
        assert_eq!(revision_sample_interval(keep(0)), None);
        assert_eq!(revision_sample_interval(AutoCompactionPolicy::Off), None);
    }

    #[test]
    fn a_compaction_that_failed_is_tried_again_at_the_next_look() {
        let begin = Instant::now();
        let mut history = RevisionHistory::new(AutoCompactionPolicy::Periodic(10 * MINUTE));
        let mut at = |minute: u32| {
            history.record_and_get_due_revision(begin + MINUTE * minute, minute.into())
        };
        assert_eq!(
            [at(0), at(9), at(10), at(11)],
            [None, None, Some(0), Some(0)]
        );
        assert_eq!(at(19), Some(9));
    }

    #[test]
    fn the_last_revisions_are_kept() {
        let keep = AutoCompactionPolicy::Revisions(7);
        assert_eq!(simulate_compactions(keep, 16), [(10, 3), (15, 8)]);
    }
}
