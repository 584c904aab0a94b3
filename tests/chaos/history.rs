//! The history that is checked: the clients' requests, and the responses that they received.

use serde::Serialize;

/// Nanoseconds since the run began, on one clock.
pub type RunNanos = u64;

pub type Revision = i64;

/// One key as a response or an event shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ObservedKeyValue {
    pub key: String,
    pub value: String,
    /// The revision that created it.
    pub create: Revision,
    /// The revision of its last change.
    pub modified: Revision,
    /// How often it was put since it was created.
    pub version: i64,
    /// Its lease, or 0.
    pub lease: i64,
}

/// A condition of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum TxnCondition {
    /// The key has this value, or with `None` does not exist.
    Value(String, Option<String>),
    /// The key was created at this revision.
    Created(String, Revision),
}

impl TxnCondition {
    /// Whether the condition holds for the key's current state.
    pub fn holds(&self, found: Option<&ObservedKeyValue>) -> bool {
        match self {
            Self::Value(_, value) => found.map(|pair| &pair.value) == value.as_ref(),
            Self::Created(_, revision) => found.map_or(0, |pair| pair.create) == *revision,
        }
    }

    pub fn key(&self) -> &str {
        let (Self::Value(key, _) | Self::Created(key, _)) = self;
        key
    }
}

/// One step of an operation. Reads come before writes.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
pub enum TxnStep {
    Get(String),
    /// Reads all keys with this prefix.
    Prefix(String),
    /// Writes a key: its value, which no other operation writes, and its lease.
    Put(String, String, i64),
    Delete(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum TxnStepResult {
    Got(Vec<ObservedKeyValue>),
    Put,
    /// The deleted keys, with their previous values.
    Deleted(Vec<ObservedKeyValue>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ObservedResponse {
    /// The revision in its header.
    pub revision: Revision,
    /// Whether the conditions held.
    pub succeeded: bool,
    /// The result of each step of the branch that ran.
    pub outcomes: Vec<TxnStepResult>,
}

/// One operation: a transaction, or a call that equals one.
#[derive(Debug, Clone, Serialize)]
pub struct Op {
    /// The client, which runs one operation at a time.
    pub client: usize,
    /// When the request was sent.
    pub call: RunNanos,
    /// When the response arrived. With `None`, the operation may have happened at any time after
    /// the call, or never.
    pub back: Option<RunNanos>,
    /// A serializable read, which may return old data.
    pub stale: bool,
    pub when: Vec<TxnCondition>,
    /// The steps if the conditions hold.
    pub then: Vec<TxnStep>,
    /// The steps otherwise, which only read.
    pub other: Vec<TxnStep>,
    pub answer: Option<ObservedResponse>,
}

impl Op {
    /// An operation without conditions that has not been sent yet.
    pub fn new(client: usize, then: Vec<TxnStep>) -> Self {
        Self {
            client,
            call: 0,
            back: None,
            stale: false,
            when: Vec::new(),
            then,
            other: Vec::new(),
            answer: None,
        }
    }

    /// The steps that ran, with their results, or `None` if the outcome is unknown.
    pub fn executed_steps(&self) -> Option<impl Iterator<Item = (&TxnStep, &TxnStepResult)>> {
        let answer = self.answer.as_ref()?;
        let steps = if answer.succeeded { &self.then } else { &self.other };
        Some(steps.iter().zip(&answer.outcomes))
    }

    /// Whether it is known to have changed something.
    pub fn has_written(&self) -> bool {
        let changes = |(step, outcome): (&TxnStep, &TxnStepResult)| match (step, outcome) {
            (TxnStep::Put(..), _) => true,
            (TxnStep::Delete(_), TxnStepResult::Deleted(gone)) => !gone.is_empty(),
            _ => false,
        };
        self.executed_steps().is_some_and(|mut ran| ran.any(changes))
    }
}

/// A change that a watch reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Event {
    pub revision: Revision,
    pub key: String,
    /// The key's new state, or `None` if it was deleted.
    pub now: Option<ObservedKeyValue>,
}

/// One response on a watch.
#[derive(Debug, Clone, Serialize)]
pub struct ObservedWatchResponse {
    /// When the response arrived.
    pub at: RunNanos,
    /// The revision in its header.
    pub revision: Revision,
    /// Empty for a progress report.
    pub events: Vec<Event>,
    /// Each key's previous state, if that was requested.
    pub before: Option<Vec<Option<ObservedKeyValue>>>,
}

/// Everything that one watcher received, over all its connections.
#[derive(Debug, Clone, Serialize)]
pub struct WatchHistory {
    /// Its name in reports.
    pub name: String,
    pub prefix: String,
    /// The revision it began at.
    pub from: Revision,
    pub batches: Vec<ObservedWatchResponse>,
    /// The first and last revision of each range that was missed because of a compaction.
    pub gaps: Vec<(Revision, Revision)>,
}

/// A lock that a client acquired.
#[derive(Debug, Clone, Serialize)]
pub struct LockHold {
    pub client: usize,
    pub name: String,
    /// The client's key in the lock's queue.
    pub key: String,
    /// The revision in the response's header.
    pub revision: Revision,
    /// When the client received the response.
    pub from: RunNanos,
    /// When the client released the lock, or when its lease may have expired.
    pub until: RunNanos,
}

/// A lease with one key.
#[derive(Debug, Clone, Serialize)]
pub struct LeaseHistory {
    /// The key that is deleted with the lease.
    pub key: String,
    /// When the last acknowledged renewal, or the grant, was sent.
    pub renewed: RunNanos,
    /// The TTL that was granted, in seconds.
    pub ttl: i64,
    /// When the client asked to revoke it.
    pub revoked: Option<RunNanos>,
}

/// A reservation of an address by one client.
#[derive(Debug, Clone, Serialize)]
pub struct ReservationAttempt {
    pub address: String,
    /// The note that distinguishes this reservation from all others.
    pub note: String,
    /// Whether the reservation was refused.
    pub refused: bool,
    /// When the reservation was confirmed.
    pub from: Option<RunNanos>,
    /// When the client asked to release the address.
    pub until: Option<RunNanos>,
    /// Whether the release was confirmed.
    pub freed: bool,
}

#[derive(Debug, Default, Serialize)]
pub struct History {
    pub ops: Vec<Op>,
    pub watched: Vec<WatchHistory>,
    pub holds: Vec<LockHold>,
    pub leases: Vec<LeaseHistory>,
    pub claims: Vec<ReservationAttempt>,
}
