//! Discards old versions of keys automatically, for `netpipe kv serve --auto-compaction-retention`.
//!
//! Revisions carry no timestamps, so in `periodic` mode each member samples its current revision
//! regularly. The intervals are etcd's (`server/etcdserver/api/v3compactor`).

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};

use super::RaftNode;
use crate::config::AutoCompactionPolicy;
use crate::{EtcdError, RaftCommand, StateMachineOperation};
use netpipe_store::Revision;

const REVISION_MODE_INTERVAL: Duration = Duration::from_secs(300);

const MAX_COMPACTION_INTERVAL: Duration = Duration::from_secs(3600);

/// The minimum interval between samples of the current revision, however short the retention is.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

const SAMPLES_PER_COMPACTION: u32 = 10;

impl RaftNode {
    /// Compacts revisions older than the retention while this member leads. Followers sample
    /// revisions too, so that a new leader knows their age.
    pub(super) async fn run_auto_compaction(self) {
        let Some(sample_interval) = revision_sample_interval(self.inner.config.compaction) else {
            return;
        };

        let mut history = RevisionHistory::new(self.inner.config.compaction);
        let mut ticker = tokio::time::interval(sample_interval);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            ticker.tick().await;
            let machine = &self.inner.state_machine;
            let revisions =
                machine.with_reader(|reader| Ok((reader.revision(), reader.compacted_revision())));
            let Ok((revision, compacted)) = revisions else {
                continue;
            };

            let due_revision =
                history.sample_and_pick_revision_to_compact(Instant::now(), revision);
            // A client may already have compacted that far. After a failure, the compaction is due
            // again at the next sample.
            if let Some(due_revision) = due_revision
                && due_revision > compacted
                && self.is_leader()
                && self.try_compact_to(due_revision).await
            {
                history.last_compaction = Some(Instant::now());
            }
        }
    }

    /// Returns whether the history is now compacted.
    async fn try_compact_to(&self, due_revision: Revision) -> bool {
        let compact = StateMachineOperation::Compact(due_revision);
        let result = self.propose(RaftCommand::with_internal_identity(compact)).await;
        match result.and_then(|outcome| outcome.result) {
            // `Compacted` means that somebody else got there first, which is just as good.
            Ok(_) | Err(EtcdError::Compacted) => {
                tracing::info!("compacted up to revision {due_revision}");
                true
            }
            Err(error) => {
                tracing::warn!("cannot compact up to revision {due_revision}: {error}");
                false
            }
        }
    }
}

/// Returns the interval between samples of the current revision, or `None` if auto-compaction is
/// off.
fn revision_sample_interval(policy: AutoCompactionPolicy) -> Option<Duration> {
    match policy {
        AutoCompactionPolicy::Off | AutoCompactionPolicy::Periodic(Duration::ZERO) => None,
        AutoCompactionPolicy::Periodic(retention) => {
            let compaction_interval = retention.min(MAX_COMPACTION_INTERVAL);
            Some((compaction_interval / SAMPLES_PER_COMPACTION).max(MIN_SAMPLE_INTERVAL))
        }
        AutoCompactionPolicy::Revisions(_) => Some(REVISION_MODE_INTERVAL),
    }
}

struct RevisionHistory {
    policy: AutoCompactionPolicy,
    /// The samples, oldest first. At most one is older than the retention.
    samples: VecDeque<Sample>,
    last_compaction: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Sample {
    time: Instant,
    revision: Revision,
}

impl RevisionHistory {
    fn new(policy: AutoCompactionPolicy) -> Self {
        Self { policy, samples: VecDeque::new(), last_compaction: None }
    }

    /// Records a sample of the current revision. Returns the revision to compact to, if a
    /// compaction is due.
    fn sample_and_pick_revision_to_compact(
        &mut self,
        now: Instant,
        revision: Revision,
    ) -> Option<Revision> {
        match self.policy {
            AutoCompactionPolicy::Off => None,
            AutoCompactionPolicy::Revisions(count) => {
                let due_revision = revision - count;
                (due_revision > 0).then_some(due_revision)
            }
            AutoCompactionPolicy::Periodic(retention) => {
                self.samples.push_back(Sample { time: now, revision });
                self.prune_samples_and_get_expired_revision(now, retention)
            }
        }
    }

    /// Returns the newest sampled revision that is older than `retention`, if a compaction is due.
    /// Forgets the samples before it.
    fn prune_samples_and_get_expired_revision(
        &mut self,
        now: Instant,
        retention: Duration,
    ) -> Option<Revision> {
        let is_old = |sample: &Sample| now.duration_since(sample.time) >= retention;
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
        }

        let oldest = self.samples.front()?;
        let interval = retention.min(MAX_COMPACTION_INTERVAL);
        let has_interval_elapsed =
            self.last_compaction.is_none_or(|time| now.duration_since(time) >= interval);
        (is_old(oldest) && has_interval_elapsed).then_some(oldest.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Simulates a store that gains one revision per minute. Returns the minute and the revision of
    /// each compaction.
    fn simulate_compactions(policy: AutoCompactionPolicy, minutes: u32) -> Vec<(u32, Revision)> {
        let start = Instant::now();
        let sample_interval = revision_sample_interval(policy).unwrap();
        let mut history = RevisionHistory::new(policy);
        let mut compactions = Vec::new();

        for sample in 0.. {
            let elapsed = sample_interval * sample;
            let minute = (elapsed.as_secs() / 60) as u32;
            if minute > minutes {
                break;
            }
            let now = start + elapsed;
            if let Some(due_revision) =
                history.sample_and_pick_revision_to_compact(now, minute.into())
            {
                history.last_compaction = Some(now);
                compactions.push((minute, due_revision));
            }
        }

        compactions
    }

    #[test]
    fn periodic_compaction_follows_the_schedule_of_etcd() {
        let policy = |minutes| AutoCompactionPolicy::Periodic(MINUTE * minutes);
        assert_eq!(simulate_compactions(policy(10), 35), [(10, 0), (20, 10), (30, 20)]);
        assert_eq!(
            simulate_compactions(policy(180), 310),
            [(180, 0), (240, 60), (300, 120)],
            "once an hour at the least"
        );

        assert_eq!(revision_sample_interval(policy(10)), Some(MINUTE));
        assert_eq!(revision_sample_interval(policy(180)), Some(6 * MINUTE));
        assert_eq!(revision_sample_interval(policy(0)), None);
        assert_eq!(revision_sample_interval(AutoCompactionPolicy::Off), None);
    }

    #[test]
    fn a_failed_compaction_is_due_again_at_the_next_sample() {
        let start = Instant::now();
        let mut history = RevisionHistory::new(AutoCompactionPolicy::Periodic(10 * MINUTE));
        let mut sample_at = |minute: u32| {
            history.sample_and_pick_revision_to_compact(start + MINUTE * minute, minute.into())
        };
        assert_eq!(
            [sample_at(0), sample_at(9), sample_at(10), sample_at(11)],
            [None, None, Some(0), Some(0)]
        );
        assert_eq!(sample_at(19), Some(9));
    }

    #[test]
    fn the_last_revisions_are_kept() {
        let policy = AutoCompactionPolicy::Revisions(7);
        assert_eq!(simulate_compactions(policy, 16), [(10, 3), (15, 8)]);
    }
}
