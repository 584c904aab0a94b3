//! The work queue: it merges keys, orders them, and backs off from failures and from fights.
//!
//! It has no clock and does no I/O; each call gets the time.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// The time for which events gather before their key runs: one change makes several.
pub const GATHER: Duration = Duration::from_millis(50);

/// A run that takes longer is waiting for something, and gives its slot to the next key.
const BUSY: Duration = Duration::from_millis(100);

/// The slots, and the most runs including those that wait. Background keys get half of each.
const SLOTS: usize = 4;
const MOST: usize = 128;

/// The most runs for this time after a slow one has ended: they do not hang, so more would only share what they wait for.
const CROWD: (usize, Duration) = (16, Duration::from_secs(3));

/// The longest time for which a key waits for one of a lower rank.
const ORDER: Duration = Duration::from_secs(1);

/// The backoff after failures doubles from the first to the last.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));

/// A failed repair undoes its steps. Events for its key within this time count as its own echo.
const ECHO: Duration = Duration::from_millis(250);

/// A key is contested after so many equal repairs in a row, or so many of any sort...
const FIGHT: (u32, u32) = (10, 50);

/// ...without a pause of this length.
const CALM: Duration = Duration::from_mins(2);

/// The pause between repairs of a contested key doubles from the first to the last.
const HOLD: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(10));

/// After so many runs in a row that found nothing to do, a key runs once in this time: routes may
/// change all the time, in a container too. An engine's event ends that, because a container is waiting.
const CHURN: (u32, Duration) = (5, Duration::from_secs(1));

pub trait Ranked: Ord + Clone {
    const MOST: usize = MOST;

    /// Keys that are due together run in the order of their ranks. A key without a rank changes no
    /// link, and neither waits nor is waited for.
    fn rank(&self) -> Option<u8>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// An engine has named the key: a container is waiting, and no repair has caused that.
    Engine,
    /// Another event has.
    Event,
    /// A timer or a full pass has.
    Background,
}

/// The result of running a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// Done for now; run it again after this time.
    Again(Duration),
    /// These differences were repaired.
    Repaired(String),
    Failed(String),
}

/// A change of a key's health. Each is given once, however often the key runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    Failed(String),
    /// Another program keeps undoing the repair of these differences.
    Contested(String),
    /// The problem goes on for this other reason.
    Still(String),
    Healthy,
}

/// The repairs of a key since it was last calm.
struct Repairs {
    last: Instant,
    differences: String,
    equal: u32,
    total: u32,
    /// The repairs since it is contested.
    contested: u32,
}

#[derive(Default)]
struct Entry {
    due: Option<(Instant, Priority)>,
    started: Option<Instant>,
    /// The end of its backoff after a failure or in a fight. No event makes it run earlier.
    floor: Option<Instant>,
    echo_until: Option<Instant>,
    /// Failures since the last event.
    failures: u32,
    /// The number of recent runs that found nothing to do, and the end of the last one.
    idle: Option<(u32, Instant)>,
    repairs: Option<Repairs>,
    problem: Option<Notice>,
}

fn doubled((first, last): (Duration, Duration), count: u32) -> Duration {
    last.min(first * (1 << count.saturating_sub(1).min(16)))
}

impl Entry {
    fn schedule(&mut self, at: Instant, priority: Priority) {
        let churn = self.idle.filter(|(count, _)| *count >= CHURN.0);
        let floor = self.floor.max(churn.map(|(_, last)| last + CHURN.1));
        let at = floor.map_or(at, |floor| floor.max(at));
        let (before, had) = self.due.unwrap_or((at, priority));
        self.due = Some((at.min(before), priority.min(had)));
    }

    fn fail(&mut self, now: Instant, has_echo: bool) {
        self.failures += 1;
        // A NIC that goes down and up is nobody who fights: each repair follows a failure.
        self.repairs.take_if(|one| one.contested == 0);
        self.floor = Some(now + RETRY.0);
        let events = self
            .due
            .take()
            .filter(|(_, by)| !has_echo || *by == Priority::Engine);
        self.echo_until = has_echo.then(|| now + ECHO);
        self.schedule(now + doubled(RETRY, self.failures), Priority::Event);
        if let Some((at, priority)) = events {
            self.schedule(at, priority);
        }
    }

    fn recent_idle_runs(&self, now: Instant) -> u32 {
        let recent = self.idle.filter(|(_, last)| now < *last + CHURN.1 * 2);
        recent.map_or(0, |(count, _)| count)
    }

    fn count_idle_run(&mut self, now: Instant) {
        self.idle = Some((self.recent_idle_runs(now) + 1, now));
        if let Some((at, priority)) = self.due.take() {
            self.schedule(at, priority);
        }
    }

    /// Whether the queue has anything to remember of its key.
    fn is_needed(&self, now: Instant) -> bool {
        let is_active = self.due.is_some() || self.started.is_some();
        is_active || self.repairs.is_some() || self.recent_idle_runs(now) > 0
    }

    fn count_repair(&mut self, now: Instant, differences: String) {
        let before = self.repairs.take().filter(|one| now < one.last + CALM);
        let same = before.as_ref().filter(|one| one.differences == differences);
        let equal = same.map_or(0, |one| one.equal) + 1;
        let (total, mut contested) = before.map_or((1, 0), |one| (one.total + 1, one.contested));
        if contested > 0 || equal >= FIGHT.0 || total >= FIGHT.1 {
            contested += 1;
            self.floor = Some(now + doubled(HOLD, contested));
            self.due = None;
        }
        self.repairs = Some(Repairs {
            // The hold is no calm: the other program has nothing to undo meanwhile.
            last: self.floor.map_or(now, |floor| floor.max(now)),
            differences,
            equal,
            total,
            contested,
        });
        // The next run confirms the repair, and subscribes to what the object depends on now.
        self.schedule(now + GATHER, Priority::Event);
    }

    /// The fight that is going on; a calm ends it.
    fn fight(&mut self, now: Instant) -> Option<Notice> {
        self.repairs.take_if(|one| now >= one.last + CALM);
        let repairs = self.repairs.as_ref().filter(|one| one.contested > 0)?;
        let (end, differences) = (repairs.last + CALM, repairs.differences.clone());
        self.schedule(end, Priority::Background);
        Some(Notice::Contested(differences))
    }
}

pub struct Queue<K> {
    entries: BTreeMap<K, Entry>,
    slow_end: Option<Instant>,
}

/// The queue's answer to the question what to run.
#[derive(Debug, PartialEq, Eq)]
pub enum Next<K> {
    Run(K),
    /// Nothing until this time; without one, until a key is added or has finished.
    Wait(Option<Instant>),
}

impl<K: Ranked> Queue<K> {
    pub fn new() -> Self {
        let (entries, slow_end) = (BTreeMap::new(), None);
        Self { entries, slow_end }
    }

    /// Has a key run after `delay`, or earlier if it was to. One that is running runs again.
    pub fn add(&mut self, key: K, delay: Duration, priority: Priority, now: Instant) {
        let entry = self.entries.entry(key).or_default();
        if priority == Priority::Engine {
            entry.idle = None;
        } else if entry.echo_until.is_some_and(|end| now < end) {
            return;
        }
        if priority != Priority::Background && entry.started.is_none() {
            entry.failures = 0;
        }
        entry.schedule(now + delay, priority);
    }

    /// The lowest rank that has just started, or is about to for an event.
    fn rank_in_turn(&self, now: Instant) -> Option<u8> {
        let in_turn = self.entries.iter().filter(|(_, entry)| match entry {
            Entry {
                started: Some(at), ..
            } => now < *at + ORDER,
            Entry { due, .. } => due.is_some_and(|(at, priority)| {
                at <= now + GATHER && (priority != Priority::Background || at <= now)
            }),
        });
        in_turn.filter_map(|(key, _)| key.rank()).min()
    }

    /// Takes the next key; it counts as running until [`Queue::finish`].
    pub fn next(&mut self, now: Instant) -> Next<K> {
        self.entries.retain(|_, entry| entry.is_needed(now));
        let starts = self.entries.values().filter_map(|entry| entry.started);
        let busy = starts.clone().filter(|at| now < *at + BUSY).count();
        let (running, in_turn) = (starts.count(), self.rank_in_turn(now));
        let idle = self.entries.iter().filter(|(_, one)| one.started.is_none());
        let waiting = idle.filter_map(|(key, entry)| Some((key, entry.due?)));
        let crowded = self.slow_end.filter(|at| now < *at + CROWD.1);
        let most = crowded.map_or(K::MOST, |_| CROWD.0);
        let may_start = |(key, (at, priority)): &(&K, (Instant, Priority))| {
            let share = 1 + usize::from(*priority == Priority::Background);
            let is_turn = key.rank() <= in_turn || now >= *at + ORDER;
            *at <= now && is_turn && busy < SLOTS / share && running < most / share
        };
        let ready = waiting.clone().filter(may_start);
        let first = ready.min_by_key(|(key, (at, priority))| (*priority, key.rank(), *at));
        let Some(key) = first.map(|(key, _)| key.clone()) else {
            let later = |at: Instant| if at > now { at } else { now + GATHER };
            return Next::Wait(waiting.map(|(_, (at, _))| later(at)).min());
        };
        let entry = self.entries.entry(key.clone()).or_default();
        (entry.due, entry.started) = (None, Some(now));
        Next::Run(key)
    }

    pub fn finish(&mut self, key: &K, outcome: Outcome, now: Instant) -> Option<Notice> {
        let entry = self.entries.get_mut(key)?;
        let was_slow = entry.started.take().is_some_and(|at| now >= at + BUSY);
        self.slow_end = was_slow.then_some(now).or(self.slow_end);
        let mut failure = None;
        match outcome {
            Outcome::Done | Outcome::Again(_) => entry.count_idle_run(now),
            Outcome::Repaired(_) | Outcome::Failed(_) => entry.idle = None,
        }
        match outcome {
            Outcome::Done => {}
            Outcome::Again(delay) => entry.schedule(now + delay, Priority::Event),
            Outcome::Repaired(differences) => entry.count_repair(now, differences),
            Outcome::Failed(why) => failure = Some(Notice::Failed(why)),
        }
        match failure {
            Some(_) => entry.fail(now, key.rank().is_some()),
            None => entry.failures = 0,
        }
        let problem = failure.or_else(|| entry.fight(now));
        let before = std::mem::replace(&mut entry.problem, problem.clone());
        match problem {
            _ if problem == before => None,
            Some(Notice::Failed(why)) if matches!(before, Some(Notice::Failed(_))) => {
                Some(Notice::Still(why))
            }
            Some(Notice::Contested(_)) if matches!(before, Some(Notice::Contested(_))) => None,
            problem => Some(problem.unwrap_or(Notice::Healthy)),
        }
    }
}
