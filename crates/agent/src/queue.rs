//! The agent's work queue, whose caller loops over `take_next_key_and_mark_running` and `finish_run`.
//!
//! A *key* names something to check, and a *run* checks it and repairs what it finds. Duplicate keys are
//! merged, and keys run in the order of their *rank*, so that containers wait for their bridge.
//!
//! The rest of the file keeps the agent from spinning. What follows a run depends on its outcome:
//!
//! - It found nothing to do, which is called an *idle* run. After several of these in a row, as
//!   with constant unrelated route changes, the key is throttled.
//! - It repaired something. The key runs once more to confirm the repair.
//! - It repaired something many times over, because another program such as a network manager
//!   undoes each repair. The key becomes *contested*, and the agent backs off instead of fighting.
//! - It failed, as when a NIC is missing. The key is retried with a growing delay.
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

/// The reduced limit on concurrent runs after a slow run has ended. A slow run that finishes was
/// not hung, so more parallel runs would only compete for the same resource.
const MAX_RUNS_AFTER_SLOW_RUN: usize = 16;
const SLOW_RUN_COOLDOWN: Duration = Duration::from_secs(3);

/// The maximum time that a key waits for keys of a lower rank.
const RANK_ORDER_TIMEOUT: Duration = Duration::from_secs(1);

/// A delay that starts at `min`, and doubles each time until it reaches `max`.
struct Backoff {
    min: Duration,
    max: Duration,
}

impl Backoff {
    /// More doublings than this would only risk an overflow.
    const MAX_DOUBLINGS: u32 = 16;

    fn delay(&self, count: u32) -> Duration {
        let doublings = count.saturating_sub(1).min(Self::MAX_DOUBLINGS);
        self.max.min(self.min * (1 << doublings))
    }
}

const FAILURE_BACKOFF: Backoff =
    Backoff { min: Duration::from_secs(1), max: Duration::from_mins(1) };

/// How long events are ignored after a failed run that may have changed links, because the run's
/// own rollback probably caused them. A container engine's events are never ignored.
const SELF_CAUSED_EVENT_WINDOW: Duration = Duration::from_millis(250);

/// A key counts as contested after this many identical repairs in a row.
const CONTESTED_IDENTICAL_REPAIRS: u32 = 10;
/// A key also counts as contested after this many repairs of any kind.
const CONTESTED_TOTAL_REPAIRS: u32 = 50;

/// A key's repair history is forgotten after this long without a repair.
const REPAIR_HISTORY_EXPIRY: Duration = Duration::from_mins(2);

/// The delay between repairs of a contested key.
const CONTESTED_BACKOFF: Backoff =
    Backoff { min: Duration::from_secs(1), max: Duration::from_mins(10) };

/// A key is throttled after this many consecutive runs with nothing to do. Without the throttle,
/// constant route changes would keep the agent busy. An engine event lifts the throttle, because a
/// container is waiting.
const IDLE_RUNS_BEFORE_THROTTLE: u32 = 5;
/// The minimum time between two runs of a throttled key.
const THROTTLE_INTERVAL: Duration = Duration::from_secs(1);

pub trait RankedWorkKey: Ord + Clone {
    const MAX_CONCURRENT_RUNS: usize = DEFAULT_MAX_CONCURRENT_RUNS;

    /// Returns the key's rank. Keys that are due together run in ascending rank order. A key
    /// without a rank changes no link, so it neither waits for other keys nor delays them.
    fn rank(&self) -> Option<u8>;
}

/// How urgent a key is. The most urgent variant comes first, so `min` picks the more urgent of two.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkPriority {
    /// Queued by a container engine's event: a container is waiting, and no repair can have caused
    /// the event.
    Engine,
    /// Queued by any other event, or as a retry or repetition of an earlier run.
    Event,
    /// Queued by the periodic check of everything, or by another check that is not urgent.
    Background,
}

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

/// Decides which key runs when. The caller does the running, and reports each outcome.
pub struct WorkQueue<K> {
    entries: BTreeMap<K, QueueEntry>,
    /// When the latest slow run ended.
    slow_end: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum NextWork<K> {
    Run(K),
    /// No key is ready until the given time. With `None`, no key is ready until one is added or a
    /// run finishes.
    Wait(Option<Instant>),
}

impl<K: RankedWorkKey> WorkQueue<K> {
    pub fn new() -> Self {
        Self { entries: BTreeMap::new(), slow_end: None }
    }

    /// Schedules `key` to run after `delay`, unless it is already due earlier. A key that is
    /// running will run again.
    ///
    /// A backoff or the throttle may postpone the run, and an event right after a failed run may be
    /// ignored.
    pub fn add(&mut self, key: K, delay: Duration, priority: WorkPriority, now: Instant) {
        let entry = self.entries.entry(key).or_default();
        // An engine's event means that a container is waiting, so it lifts the throttle. Any other
        // request is dropped right after a failed run, whose own changes may have caused it.
        if priority == WorkPriority::Engine {
            entry.idle_runs = None;
        } else if entry.ignore_events_until.is_some_and(|until| now < until) {
            return;
        }

        // Something has changed since the key last failed, so the next failure starts again with
        // the shortest delay. An event during a run does not count.
        if priority != WorkPriority::Background && entry.started.is_none() {
            entry.failures = 0;
        }
        entry.schedule(now + delay, priority);
    }

    /// Returns the lowest rank among the keys that have just started or are about to start.
    fn lowest_active_rank(&self, now: Instant) -> Option<u8> {
        let active =
            self.entries.iter().filter(|(_, entry)| entry.is_just_started_or_about_to_start(now));
        active.filter_map(|(key, _)| key.rank()).min()
    }

    /// Takes the next key to run. The key counts as running until [`WorkQueue::finish_run`].
    pub fn take_next_key_and_mark_running(&mut self, now: Instant) -> NextWork<K> {
        self.entries.retain(|_, entry| entry.has_state_to_keep(now));

        let Some(key) = self.find_ready_key(now).cloned() else {
            return NextWork::Wait(self.next_queue_wakeup_time(now));
        };
        let entry = self.entries.entry(key.clone()).or_default();
        entry.due = None;
        entry.started = Some(now);
        NextWork::Run(key)
    }

    fn waiting_keys(&self) -> impl Iterator<Item = (&K, Due)> {
        self.entries
            .iter()
            .filter(|(_, entry)| entry.started.is_none())
            .filter_map(|(key, entry)| Some((key, entry.due?)))
    }

    /// Returns the most urgent key that is due, is not waiting for a key of a lower rank, and for
    /// which a slot is free.
    fn find_ready_key(&self, now: Instant) -> Option<&K> {
        let slots = self.count_occupied_run_slots(now);
        let active_rank = self.lowest_active_rank(now);
        let ready = self.waiting_keys().filter(|(key, due)| {
            // A key waits while one of a lower rank is active, as a container waits for its bridge,
            // but for at most `RANK_ORDER_TIMEOUT`.
            // `None` is less than any rank, so a key without a rank always has its turn.
            let has_turn = key.rank() <= active_rank || now >= due.at + RANK_ORDER_TIMEOUT;
            due.at <= now && has_turn && slots.has_free_run_slot_for_priority(due.priority)
        });
        let (key, _) = ready.min_by_key(|(key, due)| (due.priority, key.rank(), due.at))?;
        Some(key)
    }

    fn count_occupied_run_slots(&self, now: Instant) -> RunSlots {
        let start_times = self.entries.values().filter_map(|entry| entry.started);
        let is_cooling_down = self.slow_end.is_some_and(|at| now < at + SLOW_RUN_COOLDOWN);
        RunSlots {
            running: start_times.clone().count(),
            busy: start_times.filter(|at| now < *at + SLOW_RUN_THRESHOLD).count(),
            max_running: if is_cooling_down {
                MAX_RUNS_AFTER_SLOW_RUN
            } else {
                K::MAX_CONCURRENT_RUNS
            },
        }
    }

    /// Returns when to look for a ready key again. A key that is due but held back is retried
    /// shortly.
    fn next_queue_wakeup_time(&self, now: Instant) -> Option<Instant> {
        let shortly = now + EVENT_COALESCE_DELAY;
        self.waiting_keys().map(|(_, due)| if due.at > now { due.at } else { shortly }).min()
    }

    /// Records the outcome of a run. Returns the change in the key's health, if there is one to
    /// report.
    pub fn finish_run(
        &mut self,
        key: &K,
        outcome: WorkOutcome,
        now: Instant,
    ) -> Option<WorkHealthChange> {
        let entry = self.entries.get_mut(key)?;
        let was_slow = entry.started.take().is_some_and(|at| now >= at + SLOW_RUN_THRESHOLD);
        if was_slow {
            self.slow_end = Some(now);
        }

        // Only a key with a rank may change links, and so cause kernel events.
        let may_cause_events = key.rank().is_some();
        let problem = entry.reschedule_after_run_outcome(outcome, now, may_cause_events);
        let previous = std::mem::replace(&mut entry.problem, problem.clone());
        find_unreported_work_health_change(previous.as_ref(), problem)
    }
}

/// The recent repairs of a key, used to detect that another program keeps undoing them.
struct RepairHistory {
    /// When the last repair happened, or when its backoff ends if that is later.
    quiet_since: Instant,
    /// The description of the differences that the last repair fixed.
    differences: String,
    identical_in_a_row: u32,
    total: u32,
    /// The number of repairs since the key became contested; 0 if it is not contested.
    contested_repairs: u32,
}

impl RepairHistory {
    fn empty(now: Instant) -> Self {
        Self {
            quiet_since: now,
            differences: String::new(),
            identical_in_a_row: 0,
            total: 0,
            contested_repairs: 0,
        }
    }

    fn are_repairs_repeatedly_undone(&self) -> bool {
        self.contested_repairs > 0
    }

    fn expiry(&self) -> Instant {
        self.quiet_since + REPAIR_HISTORY_EXPIRY
    }

    fn count_repair(&mut self, differences: String) {
        if differences != self.differences {
            self.identical_in_a_row = 0;
        }
        self.differences = differences;
        self.identical_in_a_row += 1;
        self.total += 1;

        if self.are_repairs_repeatedly_undone()
            || self.identical_in_a_row >= CONTESTED_IDENTICAL_REPAIRS
            || self.total >= CONTESTED_TOTAL_REPAIRS
        {
            self.contested_repairs += 1;
        }
    }
}

#[derive(Clone, Copy)]
struct Due {
    at: Instant,
    priority: WorkPriority,
}

#[derive(Clone, Copy)]
struct IdleRuns {
    count: u32,
    last_end: Instant,
}

#[derive(Default)]
struct QueueEntry {
    /// `None` if the key is not scheduled.
    due: Option<Due>,
    /// When the current run began, or `None` if the key is not running.
    started: Option<Instant>,
    /// The end of the key's backoff after a failure or a contested repair. No event makes the key
    /// run earlier.
    not_before: Option<Instant>,
    /// Until this time, events are assumed to come from the key's own failed run.
    ignore_events_until: Option<Instant>,
    /// The number of consecutive failures, which determines the backoff. An event resets it, unless
    /// the key is running.
    failures: u32,
    idle_runs: Option<IdleRuns>,
    repairs: Option<RepairHistory>,
    /// The key's current failure or contested state, as last recorded.
    problem: Option<WorkHealthChange>,
}

impl QueueEntry {
    /// Makes the key due at `at`, or later if a backoff or the throttle applies.
    fn schedule(&mut self, mut at: Instant, mut priority: WorkPriority) {
        if let Some(backoff_end) = self.not_before {
            at = at.max(backoff_end);
        }
        if let Some(idle_runs) = self.idle_runs
            && idle_runs.count >= IDLE_RUNS_BEFORE_THROTTLE
        {
            at = at.max(idle_runs.last_end + THROTTLE_INTERVAL);
        }

        if let Some(due) = self.due {
            at = at.min(due.at);
            priority = priority.min(due.priority);
        }
        self.due = Some(Due { at, priority });
    }

    /// Schedules the retry after a failed run. `may_cause_events` says whether the run may have
    /// changed links, and so may itself have queued the key again.
    fn back_off_after_failure(&mut self, now: Instant, may_cause_events: bool) {
        self.idle_runs = None;
        self.failures += 1;
        // Forget earlier repairs unless the key is contested. With a flapping NIC, failures and
        // repairs alternate, which must not look like another program undoing the repairs.
        self.repairs.take_if(|history| !history.are_repairs_repeatedly_undone());
        // The retry below waits for the full backoff. A later event may bring it forward, but not
        // to before the shortest backoff has passed.
        self.not_before = Some(now + FAILURE_BACKOFF.min);
        self.ignore_events_until = may_cause_events.then(|| now + SELF_CAUSED_EVENT_WINDOW);

        let queued_during_run = self.due.take();
        self.schedule(now + FAILURE_BACKOFF.delay(self.failures), WorkPriority::Event);
        // An event that came during the run brings the retry forward, unless the run may have caused it.
        if let Some(due) = queued_during_run
            && (!may_cause_events || due.priority == WorkPriority::Engine)
        {
            self.schedule(due.at, due.priority);
        }
    }

    /// Returns the number of consecutive runs that found nothing to do, or 0 if the last one is too
    /// long ago to count.
    fn recent_no_op_run_count(&self, now: Instant) -> u32 {
        match self.idle_runs {
            Some(runs) if now < runs.last_end + THROTTLE_INTERVAL * 2 => runs.count,
            _ => 0,
        }
    }

    /// Counts a run that found nothing to do, and applies the throttle to a run that is already
    /// scheduled.
    fn count_no_op_run_and_throttle(&mut self, now: Instant) {
        self.idle_runs =
            Some(IdleRuns { count: self.recent_no_op_run_count(now) + 1, last_end: now });
        if let Some(due) = self.due.take() {
            self.schedule(due.at, due.priority);
        }
    }

    /// Returns whether the key has just started, or is about to start. Keys of a higher rank wait
    /// for an active key.
    fn is_just_started_or_about_to_start(&self, now: Instant) -> bool {
        if let Some(started) = self.started {
            return now < started + RANK_ORDER_TIMEOUT;
        }
        // A key that an event has queued already counts during the short delay in which events are
        // collected. A background key counts once it is due.
        match self.due {
            Some(due) if due.priority == WorkPriority::Background => due.at <= now,
            Some(due) => due.at <= now + EVENT_COALESCE_DELAY,
            None => false,
        }
    }

    /// Returns whether the entry has any state that the queue must keep.
    fn has_state_to_keep(&self, now: Instant) -> bool {
        let is_queued = self.due.is_some() || self.started.is_some();
        is_queued || self.repairs.is_some() || self.recent_no_op_run_count(now) > 0
    }

    fn record_repair(&mut self, now: Instant, differences: String) {
        self.idle_runs = None;
        let mut history = match self.repairs.take() {
            Some(history) if now < history.expiry() => history,
            _ => RepairHistory::empty(now),
        };
        history.count_repair(differences);
        if history.are_repairs_repeatedly_undone() {
            self.not_before = Some(now + CONTESTED_BACKOFF.delay(history.contested_repairs));
            // Drop a run that is already scheduled, because `schedule` would keep its earlier time
            // and so bypass the backoff.
            self.due = None;
        }

        // Count the history's expiry from the end of the backoff. No repair runs before then, so
        // another program cannot undo one.
        history.quiet_since = self.not_before.map_or(now, |backoff_end| backoff_end.max(now));
        self.repairs = Some(history);

        // Run again to confirm the repair, and to subscribe to the object's current dependencies.
        self.schedule(now + EVENT_COALESCE_DELAY, WorkPriority::Event);
    }

    /// Forgets the key's repair history if it has expired. If the key is still contested, schedules a
    /// run for the time of expiry and returns `Contested`.
    fn expire_repair_history_or_reschedule(&mut self, now: Instant) -> Option<WorkHealthChange> {
        self.repairs.take_if(|history| now >= history.expiry());
        let history = self.repairs.as_ref()?;
        if !history.are_repairs_repeatedly_undone() {
            return None;
        }

        let expiry = history.expiry();
        let differences = history.differences.clone();
        self.schedule(expiry, WorkPriority::Background);
        Some(WorkHealthChange::Contested(differences))
    }

    /// Schedules whatever follows a run with this outcome. Returns the key's current problem, if any.
    fn reschedule_after_run_outcome(
        &mut self,
        outcome: WorkOutcome,
        now: Instant,
        may_cause_events: bool,
    ) -> Option<WorkHealthChange> {
        match outcome {
            WorkOutcome::Done => self.count_no_op_run_and_throttle(now),
            WorkOutcome::Again(delay) => {
                self.count_no_op_run_and_throttle(now);
                self.schedule(now + delay, WorkPriority::Event);
            }
            WorkOutcome::Repaired(differences) => self.record_repair(now, differences),
            WorkOutcome::Failed(reason) => {
                self.back_off_after_failure(now, may_cause_events);
                return Some(WorkHealthChange::Failed(reason));
            }
        }
        self.failures = 0;
        self.expire_repair_history_or_reschedule(now)
    }
}

struct RunSlots {
    running: usize,
    /// The runs that are not yet assumed to be blocked.
    busy: usize,
    max_running: usize,
}

impl RunSlots {
    /// Returns whether a key of this priority may start. Background keys get half of each limit,
    /// which leaves room for urgent ones.
    fn has_free_run_slot_for_priority(&self, priority: WorkPriority) -> bool {
        if priority == WorkPriority::Background {
            return self.busy < MAX_BUSY_RUNS / 2 && self.running < self.max_running / 2;
        }
        self.busy < MAX_BUSY_RUNS && self.running < self.max_running
    }
}

/// Compares a key's `previous` and `current` problem, and returns the change to report, or `None`
/// if there is nothing new.
fn find_unreported_work_health_change(
    previous: Option<&WorkHealthChange>,
    current: Option<WorkHealthChange>,
) -> Option<WorkHealthChange> {
    use WorkHealthChange::{Contested, Failed, Healthy, StillFailing};

    if current.as_ref() == previous {
        return None;
    }
    match (previous, current) {
        (Some(Failed(_)), Some(Failed(reason))) => Some(StillFailing(reason)),
        // The key is still contested, just with other differences, which is not worth another
        // report.
        (Some(Contested(_)), Some(Contested(_))) => None,
        (_, Some(problem)) => Some(problem),
        (_, None) => Some(Healthy),
    }
}
