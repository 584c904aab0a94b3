//! Operations for the checkers' own tests.

use crate::history::{
    Event, ObservedKeyValue, ObservedResponse, Op, RunNanos, TxnCondition, TxnStep, TxnStepResult,
};

/// A key that was put once.
pub fn key_value(key: &str, value: &str, revision: i64) -> ObservedKeyValue {
    ObservedKeyValue {
        key: key.into(),
        value: value.into(),
        create: revision,
        modified: revision,
        version: 1,
        lease: 0,
    }
}

/// A put event of a new key.
pub fn create_event(key: &str, value: &str, revision: i64) -> Event {
    Event { revision, key: key.into(), now: Some(key_value(key, value, revision)) }
}

/// A put event of a key that was put before.
pub fn update_event(key: &str, value: &str, revision: i64, create: i64, version: i64) -> Event {
    let mut event = create_event(key, value, revision);
    if let Some(now) = &mut event.now {
        (now.create, now.version) = (create, version);
    }
    event
}

pub fn delete_event(key: &str, revision: i64) -> Event {
    Event { revision, key: key.into(), now: None }
}

pub fn with_times(call: RunNanos, back: RunNanos, op: Op) -> Op {
    Op { call, back: Some(back), ..op }
}

fn answered(steps: Vec<TxnStep>, revision: i64, outcomes: Vec<TxnStepResult>) -> Op {
    let answer = ObservedResponse { revision, succeeded: true, outcomes };
    Op { answer: Some(answer), ..Op::new(0, steps) }
}

/// An operation whose outcome is not known.
pub fn unanswered_op(call: RunNanos, steps: Vec<TxnStep>) -> Op {
    Op { call, ..Op::new(0, steps) }
}

/// A put that was answered.
pub fn put_op(key: &str, value: &str, revision: i64) -> Op {
    let step = TxnStep::Put(key.into(), value.into(), 0);
    answered(vec![step], revision, vec![TxnStepResult::Put])
}

/// A get that found a key as it was created at a revision, or nothing.
pub fn get_op(key: &str, found: Option<(&str, i64)>, revision: i64) -> Op {
    let found = found.map(|(value, created)| key_value(key, value, created));
    let outcome = TxnStepResult::Got(found.into_iter().collect());
    answered(vec![TxnStep::Get(key.into())], revision, vec![outcome])
}

/// A compare-and-swap that succeeded.
pub fn compare_and_swap_op(key: &str, from: Option<&str>, to: &str, revision: i64) -> Op {
    Op {
        when: vec![TxnCondition::Value(key.into(), from.map(Into::into))],
        ..put_op(key, to, revision)
    }
}
