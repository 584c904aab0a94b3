//! The work queue: it merges keys, orders them, and backs off from failures and from fights.
//!
//! It has no clock and does no I/O; each call gets the time.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// The time for which events gather before their key runs: one change makes several.
pub const EVENT_COALESCE_DELAY: Duration = Duration::from_millis(50);

/// A run that takes longer is waiting for something, and gives its slot to the next key.
const SLOW_RUN_THRESHOLD: Duration = Duration::from_millis(100);

/// The slots, and the most runs including those that wait. Background keys get half of each.
const MAX_BUSY_RUNS: usize = 4;
const DEFAULT_MAX_CONCURRENT_RUNS: usize = 128;

/// The most runs for this time after a slow one has ended: they do not hang, so more would only share what they wait for.
const RUN_LIMIT_AFTER_SLOW_RUN: (usize, Duration) = (16, Duration::from_secs(3));

/// The longest time for which a key waits for one of a lower rank.
const RANK_ORDER_TIMEOUT: Duration = Duration::from_secs(1);

/// The backoff after failures doubles from the first to the last.
const FAILURE_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_mins(1));

/// A failed repair undoes its steps. Events for its key within this time count as its own echo.
const SELF_CAUSED_EVENT_WINDOW: Duration = Duration::from_millis(250);

/// A key is contested after so many equal repairs in a row, or so many of any sort...
const CONTESTED_REPAIR_THRESHOLDS: (u32, u32) = (10, 50);

/// ...without a pause of this length.
const REPAIR_HISTORY_EXPIRY: Duration = Duration::from_mins(2);

/// The pause between repairs of a contested key doubles from the first to the last.
const CONTESTED_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_mins(10));

/// After so many runs in a row that found nothing to do, a key runs once in this time: routes may
/// change all the time, in a container too. An engine's event ends that, because a container is waiting.
const IDLE_RUN_THROTTLE: (u32, Duration) = (5, Duration::from_secs(1));

pub trait RankedWorkKey: Ord + Clone {
    const MAX_CONCURRENT_RUNS: usize = DEFAULT_MAX_CONCURRENT_RUNS;

    /// Keys that are due together run in the order of their ranks. A key without a rank changes no
    /// link, and neither waits nor is waited for.
    fn rank(&self) -> Option<u8>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkPriority {
    /// An engine has named the key: a container is waiting, and no repair has caused that.
    Engine,
    /// Another event has.
    Event,
    /// A timer or a full pass has.
    Background,
}

/// The result of running a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WorkOutcome {
    Done,
    /// Done for now; run it again after this time.
    Again(Duration),
    /// These differences were repaired.
    Repaired(String),
    Failed(String),
}

/// A change of a key's health. Each is given once, however often the key runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WorkHealthChange {
    Failed(String),
    /// Another program keeps undoing the repair of these differences.
    Contested(String),
    /// The problem goes on for this other reason.
    Still(String),
    Healthy,
}

/// The repairs of a key since it was last calm.
struct RepairHistory {
    last: Instant,
    differences: String,
    equal: u32,
    total: u32,
    /// The repairs since it is contested.
    contested: u32,
}

#[derive(Default)]
struct QueueEntry {
    due: Option<(Instant, WorkPriority)>,
    started: Option<Instant>,
    /// The end of its backoff after a failure or in a fight. No event makes it run earlier.
    floor: Option<Instant>,
    echo_until: Option<Instant>,
    /// Failures since the last event.
    failures: u32,
    /// The number of recent runs that found nothing to do, and the end of the last one.
    idle: Option<(u32, Instant)>,
    repairs: Option<RepairHistory>,
    problem: Option<WorkHealthChange>,
}

fn exponential_backoff_delay((first, last): (Duration, Duration), count: u32) -> Duration {
    last.min(first * (1 << count.saturating_sub(1).min(16)))
}

impl QueueEntry {
    fn schedule(&mut self, at: Instant, priority: WorkPriority) {
        let churn = self.idle.filter(|(count, _)| *count >= IDLE_RUN_THROTTLE.0);
        let floor = self
            .floor
            .max(churn.map(|(_, last)| last + IDLE_RUN_THROTTLE.1));
        let at = floor.map_or(at, |floor| floor.max(at));
        let (before, had) = self.due.unwrap_or((at, priority));
        self.due = Some((at.min(before), priority.min(had)));
    }

    fn back_off_after_failure(&mut self, now: Instant, has_echo: bool) {
        self.failures += 1;
        // A NIC that goes down and up is nobody who fights: each repair follows a failure.
        self.repairs.take_if(|one| one.contested == 0);
        self.floor = Some(now + FAILURE_BACKOFF_RANGE.0);
        let events = self
            .due
            .take()
            .filter(|(_, by)| !has_echo || *by == WorkPriority::Engine);
        self.echo_until = has_echo.then(|| now + SELF_CAUSED_EVENT_WINDOW);
        self.schedule(
            now + exponential_backoff_delay(FAILURE_BACKOFF_RANGE, self.failures),
            WorkPriority::Event,
        );
        if let Some((at, priority)) = events {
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

    /// Whether the queue has anything to remember of its key.
    fn has_state_to_keep(&self, now: Instant) -> bool {
        let is_active = self.due.is_some() || self.started.is_some();
        is_active || self.repairs.is_some() || self.recent_idle_run_count(now) > 0
    }

    fn record_repair(&mut self, now: Instant, differences: String) {
        let before = self
            .repairs
            .take()
            .filter(|one| now < one.last + REPAIR_HISTORY_EXPIRY);
        let same = before.as_ref().filter(|one| one.differences == differences);
        let equal = same.map_or(0, |one| one.equal) + 1;
        let (total, mut contested) = before.map_or((1, 0), |one| (one.total + 1, one.contested));
        if contested > 0
            || equal >= CONTESTED_REPAIR_THRESHOLDS.0
            || total >= CONTESTED_REPAIR_THRESHOLDS.1
        {
            contested += 1;
            self.floor = Some(now + exponential_backoff_delay(CONTESTED_BACKOFF_RANGE, contested));
            self.due = None;
        }
        self.repairs = Some(RepairHistory {
            // The hold is no calm: the other program has nothing to undo meanwhile.
            last: self.floor.map_or(now, |floor| floor.max(now)),
            differences,
            equal,
            total,
            contested,
        });
        // The next run confirms the repair, and subscribes to what the object depends on now.
        self.schedule(now + EVENT_COALESCE_DELAY, WorkPriority::Event);
    }

    /// The fight that is going on; a calm ends it.
    fn update_contested_state(&mut self, now: Instant) -> Option<WorkHealthChange> {
        self.repairs
            .take_if(|one| now >= one.last + REPAIR_HISTORY_EXPIRY);
        let repairs = self.repairs.as_ref().filter(|one| one.contested > 0)?;
        let end = repairs.last + REPAIR_HISTORY_EXPIRY;
        let differences = repairs.differences.clone();
        self.schedule(end, WorkPriority::Background);
        Some(WorkHealthChange::Contested(differences))
    }
}

pub struct WorkQueue<K> {
    entries: BTreeMap<K, QueueEntry>,
    slow_end: Option<Instant>,
}

/// The queue's answer to the question what to run.
#[derive(Debug, PartialEq, Eq)]
pub enum NextWork<K> {
    Run(K),
    /// Nothing until this time; without one, until a key is added or has finished.
    Wait(Option<Instant>),
}

impl<K: RankedWorkKey> WorkQueue<K> {
    pub fn new() -> Self {
        let entries = BTreeMap::new();
        let slow_end = None;
        Self { entries, slow_end }
    }

    /// Has a key run after `delay`, or earlier if it was to. One that is running runs again.
    pub fn add(&mut self, key: K, delay: Duration, priority: WorkPriority, now: Instant) {
        let entry = self.entries.entry(key).or_default();
        if priority == WorkPriority::Engine {
            entry.idle = None;
        } else if entry.echo_until.is_some_and(|end| now < end) {
            return;
        }
        if priority != WorkPriority::Background && entry.started.is_none() {
            entry.failures = 0;
        }
        entry.schedule(now + delay, priority);
    }

    /// The lowest rank that has just started, or is about to for an event.
    fn lowest_active_rank(&self, now: Instant) -> Option<u8> {
        let in_turn = self.entries.iter().filter(|(_, entry)| match entry {
            QueueEntry {
                started: Some(at), ..
            } => now < *at + RANK_ORDER_TIMEOUT,
            QueueEntry { due, .. } => due.is_some_and(|(at, priority)| {
                at <= now + EVENT_COALESCE_DELAY
                    && (priority != WorkPriority::Background || at <= now)
            }),
        });
        in_turn.filter_map(|(key, _)| key.rank()).min()
    }

    /// Takes the next key; it counts as running until [`WorkQueue::finish_run`].
    pub fn start_next(&mut self, now: Instant) -> NextWork<K> {
        self.entries.retain(|_, entry| entry.has_state_to_keep(now));
        let starts = self.entries.values().filter_map(|entry| entry.started);
        let busy = starts
            .clone()
            .filter(|at| now < *at + SLOW_RUN_THRESHOLD)
            .count();
        let running = starts.count();
        let in_turn = self.lowest_active_rank(now);
        let idle = self.entries.iter().filter(|(_, one)| one.started.is_none());
        let waiting = idle.filter_map(|(key, entry)| Some((key, entry.due?)));
        let crowded = self
            .slow_end
            .filter(|at| now < *at + RUN_LIMIT_AFTER_SLOW_RUN.1);
        let most = crowded.map_or(K::MAX_CONCURRENT_RUNS, |_| RUN_LIMIT_AFTER_SLOW_RUN.0);
        let may_start = |(key, (at, priority)): &(&K, (Instant, WorkPriority))| {
            let share = 1 + usize::from(*priority == WorkPriority::Background);
            let is_turn = key.rank() <= in_turn || now >= *at + RANK_ORDER_TIMEOUT;
            *at <= now && is_turn && busy < MAX_BUSY_RUNS / share && running < most / share
        };
        let ready = waiting.clone().filter(may_start);
        let first = ready.min_by_key(|(key, (at, priority))| (*priority, key.rank(), *at));
        let Some(key) = first.map(|(key, _)| key.clone()) else {
            let later = |at: Instant| {
                if at > now {
                    at
                } else {
                    now + EVENT_COALESCE_DELAY
                }
            };
            return NextWork::Wait(waiting.map(|(_, (at, _))| later(at)).min());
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
        self.slow_end = was_slow.then_some(now).or(self.slow_end);
        let mut failure = None;
        match outcome {
            WorkOutcome::Done | WorkOutcome::Again(_) => entry.record_idle_run(now),
            WorkOutcome::Repaired(_) | WorkOutcome::Failed(_) => entry.idle = None,
        }
        match outcome {
            WorkOutcome::Done => {}
            WorkOutcome::Again(delay) => entry.schedule(now + delay, WorkPriority::Event),
            WorkOutcome::Repaired(differences) => entry.record_repair(now, differences),
            WorkOutcome::Failed(why) => failure = Some(WorkHealthChange::Failed(why)),
        }
        match failure {
            Some(_) => entry.back_off_after_failure(now, key.rank().is_some()),
            None => entry.failures = 0,
        }
        let problem = failure.or_else(|| entry.update_contested_state(now));
        let before = std::mem::replace(&mut entry.problem, problem.clone());
        match problem {
            _ if problem == before => None,
            Some(WorkHealthChange::Failed(why))
                if matches!(before, Some(WorkHealthChange::Failed(_))) =>
            {
                Some(WorkHealthChange::Still(why))
            }
            Some(WorkHealthChange::Contested(_))
                if matches!(before, Some(WorkHealthChange::Contested(_))) =>
            {
                None
            }
            problem => Some(problem.unwrap_or(WorkHealthChange::Healthy)),
        }
    }
}
