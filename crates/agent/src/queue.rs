//! The agent's work queue. It merges duplicate keys, orders them, and backs off after failures and
//! when another program keeps undoing a repair.
//!
//! The queue has no clock and does no I/O; each call is passed the current time.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// How long events are collected before their key runs, because one change usually causes several
/// events.
pub const EVENT_COALESCE_DELAY: Duration = Duration::from_millis(50);

/// A run that takes longer than this is assumed to be blocked, and frees its slot for the next key.
const SLOW_RUN_THRESHOLD: Duration = Duration::from_millis(100);

/// The maximum number of concurrent runs, not counting slow runs that are assumed to be blocked.
/// Background keys start only below half of this limit.
const MAX_BUSY_RUNS: usize = 4;
/// The default maximum number of concurrent runs, including blocked runs. Background keys start
/// only below half of this limit.
const DEFAULT_MAX_CONCURRENT_RUNS: usize = 128;

/// A reduced limit on concurrent runs, and how long it applies after a slow run has ended. A slow
/// run that finishes was not hung, so more parallel runs would only compete for the same resource.
const RUN_LIMIT_AFTER_SLOW_RUN: (usize, Duration) = (16, Duration::from_secs(3));

/// The maximum time that a key waits for keys of a lower rank.
const RANK_ORDER_TIMEOUT: Duration = Duration::from_secs(1);

/// The minimum and maximum backoff after a failure. The delay doubles with each failure.
const FAILURE_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_mins(1));

/// Events within this time after a failed repair are ignored, because the repair's rollback
/// probably caused them.
const SELF_CAUSED_EVENT_WINDOW: Duration = Duration::from_millis(250);

/// A key counts as contested, meaning that another program keeps undoing its repair, after this
/// many identical repairs in a row (first value), or repairs of any kind (second value).
const CONTESTED_REPAIR_THRESHOLDS: (u32, u32) = (10, 50);

/// A key's repair history is forgotten after this long without a repair.
const REPAIR_HISTORY_EXPIRY: Duration = Duration::from_mins(2);

/// The minimum and maximum delay between repairs of a contested key. The delay doubles with each
/// repair.
const CONTESTED_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_mins(10));

/// After this many consecutive runs with nothing to do, a key runs at most once per this interval.
/// Without the throttle, constant route changes would keep the agent busy. An engine event lifts
/// the throttle, because a container is waiting.
const IDLE_RUN_THROTTLE: (u32, Duration) = (5, Duration::from_secs(1));

pub trait RankedWorkKey: Ord + Clone {
    const MAX_CONCURRENT_RUNS: usize = DEFAULT_MAX_CONCURRENT_RUNS;

    /// Returns the key's rank. Keys that are due together run in ascending rank order. A key
    /// without a rank changes no link, so it neither waits for other keys nor delays them.
    fn rank(&self) -> Option<u8>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkPriority {
    /// Queued by a container engine's event: a container is waiting, and no repair can have caused
    /// the event.
    Engine,
    /// Queued by any other event.
    Event,
    /// Queued by a timer or a full pass.
    Background,
}

/// The result of running a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WorkOutcome {
    Done,
    /// Done for now; run the key again after this delay.
    Again(Duration),
    /// The run repaired the differences that the text describes.
    Repaired(String),
    Failed(String),
}

/// A change in a key's health. Each change is reported once, however often the key runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WorkHealthChange {
    Failed(String),
    /// Another program keeps undoing the repair of these differences.
    Contested(String),
    /// The key still fails, but for this new reason.
    StillFailing(String),
    Healthy,
}

/// The recent repairs of a key, used to detect that another program keeps undoing them.
struct RepairHistory {
    last: Instant,
    differences: String,
    identical_in_a_row: u32,
    total: u32,
    /// The number of repairs since the key became contested; 0 if it is not contested.
    contested: u32,
}

#[derive(Default)]
struct QueueEntry {
    due: Option<(Instant, WorkPriority)>,
    started: Option<Instant>,
    /// The end of the key's backoff after a failure or a contested repair. No event makes the key
    /// run earlier.
    not_before: Option<Instant>,
    ignore_events_until: Option<Instant>,
    /// The number of consecutive failures, which determines the backoff. An event resets it.
    failures: u32,
    /// The number of recent runs that found nothing to do, and when the last of them ended.
    idle: Option<(u32, Instant)>,
    repairs: Option<RepairHistory>,
    problem: Option<WorkHealthChange>,
}

fn exponential_backoff_delay((min, max): (Duration, Duration), count: u32) -> Duration {
    max.min(min * (1 << count.saturating_sub(1).min(16)))
}

impl QueueEntry {
    fn schedule(&mut self, at: Instant, priority: WorkPriority) {
        let throttled = self.idle.filter(|(count, _)| *count >= IDLE_RUN_THROTTLE.0);
        let not_before = self
            .not_before
            .max(throttled.map(|(_, last)| last + IDLE_RUN_THROTTLE.1));
        let at = not_before.map_or(at, |not_before| not_before.max(at));

        let (due_at, due_priority) = self.due.unwrap_or((at, priority));
        self.due = Some((at.min(due_at), priority.min(due_priority)));
    }

    fn back_off_after_failure(&mut self, now: Instant, may_cause_events: bool) {
        self.failures += 1;
        // Forget earlier repairs unless the key is contested. With a flapping NIC, failures and
        // repairs alternate, which must not look like another program undoing the repairs.
        self.repairs.take_if(|history| history.contested == 0);
        self.not_before = Some(now + FAILURE_BACKOFF_RANGE.0);

        let pending = self
            .due
            .take()
            .filter(|(_, priority)| !may_cause_events || *priority == WorkPriority::Engine);
        self.ignore_events_until = may_cause_events.then(|| now + SELF_CAUSED_EVENT_WINDOW);

        self.schedule(
            now + exponential_backoff_delay(FAILURE_BACKOFF_RANGE, self.failures),
            WorkPriority::Event,
        );
        if let Some((at, priority)) = pending {
            self.schedule(at, priority);
        }
    }

    fn recent_idle_run_count(&self, now: Instant) -> u32 {
        let recent = self
            .idle
            .filter(|(_, last)| now < *last + IDLE_RUN_THROTTLE.1 * 2);
        recent.map_or(0, |(count, _)| count)
    }

    fn record_idle_run(&mut self, now: Instant) {
        self.idle = Some((self.recent_idle_run_count(now) + 1, now));
        if let Some((at, priority)) = self.due.take() {
            self.schedule(at, priority);
        }
    }

    /// Returns whether the entry has any state that the queue must keep.
    fn has_state_to_keep(&self, now: Instant) -> bool {
        let is_active = self.due.is_some() || self.started.is_some();
        is_active || self.repairs.is_some() || self.recent_idle_run_count(now) > 0
    }

    fn record_repair(&mut self, now: Instant, differences: String) {
        let previous = self
            .repairs
            .take()
            .filter(|history| now < history.last + REPAIR_HISTORY_EXPIRY);
        let identical = previous
            .as_ref()
            .filter(|history| history.differences == differences);
        let identical_in_a_row = identical.map_or(0, |history| history.identical_in_a_row) + 1;
        let (total, mut contested) =
            previous.map_or((1, 0), |history| (history.total + 1, history.contested));

        if contested > 0
            || identical_in_a_row >= CONTESTED_REPAIR_THRESHOLDS.0
            || total >= CONTESTED_REPAIR_THRESHOLDS.1
        {
            contested += 1;
            self.not_before =
                Some(now + exponential_backoff_delay(CONTESTED_BACKOFF_RANGE, contested));
            self.due = None;
        }

        self.repairs = Some(RepairHistory {
            // Measure the expiry from the end of the backoff: until then, the other program has
            // nothing to undo.
            last: self.not_before.map_or(now, |floor| floor.max(now)),
            differences,
            identical_in_a_row,
            total,
            contested,
        });

        // Run again to confirm the repair, and to subscribe to the object's current dependencies.
        self.schedule(now + EVENT_COALESCE_DELAY, WorkPriority::Event);
    }

    /// Expires an old repair history. If the key is still contested, schedules a run for the expiry
    /// and returns `Contested`.
    fn update_contested_state(&mut self, now: Instant) -> Option<WorkHealthChange> {
        self.repairs
            .take_if(|history| now >= history.last + REPAIR_HISTORY_EXPIRY);
        let repairs = self
            .repairs
            .as_ref()
            .filter(|history| history.contested > 0)?;

        let expiry = repairs.last + REPAIR_HISTORY_EXPIRY;
        let differences = repairs.differences.clone();
        self.schedule(expiry, WorkPriority::Background);
        Some(WorkHealthChange::Contested(differences))
    }
}

pub struct WorkQueue<K> {
    entries: BTreeMap<K, QueueEntry>,
    slow_end: Option<Instant>,
}

/// What the queue wants its caller to do next.
#[derive(Debug, PartialEq, Eq)]
pub enum NextWork<K> {
    Run(K),
    /// No key is ready until the given time. With `None`, no key is ready until one is added or a
    /// run finishes.
    Wait(Option<Instant>),
}

impl<K: RankedWorkKey> WorkQueue<K> {
    pub fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            slow_end: None,
        }
    }

    /// Schedules `key` to run after `delay`, unless it is already due earlier. A key that is
    /// running will run again.
    pub fn add(&mut self, key: K, delay: Duration, priority: WorkPriority, now: Instant) {
        let entry = self.entries.entry(key).or_default();
        if priority == WorkPriority::Engine {
            entry.idle = None;
        } else if entry.ignore_events_until.is_some_and(|until| now < until) {
            return;
        }

        if priority != WorkPriority::Background && entry.started.is_none() {
            entry.failures = 0;
        }
        entry.schedule(now + delay, priority);
    }

    /// Returns the lowest rank among the keys that have just started or are about to start.
    fn lowest_active_rank(&self, now: Instant) -> Option<u8> {
        let active = self.entries.iter().filter(|(_, entry)| match entry {
            QueueEntry {
                started: Some(at), ..
            } => now < *at + RANK_ORDER_TIMEOUT,
            QueueEntry { due, .. } => due.is_some_and(|(at, priority)| {
                at <= now + EVENT_COALESCE_DELAY
                    && (priority != WorkPriority::Background || at <= now)
            }),
        });
        active.filter_map(|(key, _)| key.rank()).min()
    }

    /// Takes the next key to run. The key counts as running until [`WorkQueue::finish_run`].
    pub fn start_next(&mut self, now: Instant) -> NextWork<K> {
        self.entries.retain(|_, entry| entry.has_state_to_keep(now));

        let starts = self.entries.values().filter_map(|entry| entry.started);
        let busy = starts
            .clone()
            .filter(|at| now < *at + SLOW_RUN_THRESHOLD)
            .count();
        let running = starts.count();
        let active_rank = self.lowest_active_rank(now);

        let not_running = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.started.is_none());
        let waiting = not_running.filter_map(|(key, entry)| Some((key, entry.due?)));

        let recent_slow_end = self
            .slow_end
            .filter(|at| now < *at + RUN_LIMIT_AFTER_SLOW_RUN.1);
        let max_runs =
            recent_slow_end.map_or(K::MAX_CONCURRENT_RUNS, |_| RUN_LIMIT_AFTER_SLOW_RUN.0);
        let may_start = |(key, (at, priority)): &(&K, (Instant, WorkPriority))| {
            let divisor = 1 + usize::from(*priority == WorkPriority::Background);
            let is_turn = key.rank() <= active_rank || now >= *at + RANK_ORDER_TIMEOUT;
            *at <= now && is_turn && busy < MAX_BUSY_RUNS / divisor && running < max_runs / divisor
        };

        let ready = waiting.clone().filter(may_start);
        let next = ready.min_by_key(|(key, (at, priority))| (*priority, key.rank(), *at));
        let Some(key) = next.map(|(key, _)| key.clone()) else {
            let next_check = |at: Instant| {
                if at > now {
                    at
                } else {
                    now + EVENT_COALESCE_DELAY
                }
            };
            return NextWork::Wait(waiting.map(|(_, (at, _))| next_check(at)).min());
        };

        let entry = self.entries.entry(key.clone()).or_default();
        (entry.due, entry.started) = (None, Some(now));
        NextWork::Run(key)
    }

    pub fn finish_run(
        &mut self,
        key: &K,
        outcome: WorkOutcome,
        now: Instant,
    ) -> Option<WorkHealthChange> {
        let entry = self.entries.get_mut(key)?;
        let was_slow = entry
            .started
            .take()
            .is_some_and(|at| now >= at + SLOW_RUN_THRESHOLD);
        if was_slow {
            self.slow_end = Some(now);
        }

        let mut failure = None;
        match outcome {
            WorkOutcome::Done | WorkOutcome::Again(_) => entry.record_idle_run(now),
            WorkOutcome::Repaired(_) | WorkOutcome::Failed(_) => entry.idle = None,
        }
        match outcome {
            WorkOutcome::Done => {}
            WorkOutcome::Again(delay) => entry.schedule(now + delay, WorkPriority::Event),
            WorkOutcome::Repaired(differences) => entry.record_repair(now, differences),
            WorkOutcome::Failed(reason) => failure = Some(WorkHealthChange::Failed(reason)),
        }
        match failure {
            Some(_) => entry.back_off_after_failure(now, key.rank().is_some()),
            None => entry.failures = 0,
        }

        let problem = failure.or_else(|| entry.update_contested_state(now));
        let previous = std::mem::replace(&mut entry.problem, problem.clone());
        match problem {
            _ if problem == previous => None,
            Some(WorkHealthChange::Failed(reason))
                if matches!(previous, Some(WorkHealthChange::Failed(_))) =>
            {
                Some(WorkHealthChange::StillFailing(reason))
            }
            Some(WorkHealthChange::Contested(_))
                if matches!(previous, Some(WorkHealthChange::Contested(_))) =>
            {
                None
            }
            problem => Some(problem.unwrap_or(WorkHealthChange::Healthy)),
        }
    }
}
