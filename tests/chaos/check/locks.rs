//! Checks that each lock has one holder at a time.

use super::log::EventLog;
use crate::history::{LockHold, ObservedKeyValue, Op, Revision, TxnCondition};

/// Checks the granted locks against the queue in the log, the holders' times against each other,
/// and each write that a lock guards. Returns the violations.
pub fn check(holds: &[LockHold], ops: &[Op], log: &EventLog) -> Vec<String> {
    let mut faults: Vec<String> = holds
        .iter()
        .filter_map(|hold| {
            let first = holder(&hold.name, hold.revision, log);
            let is_first = first.is_some_and(|pair| pair.key == hold.key);
            (!is_first).then(|| format!("given to another than the first, {first:?}: {hold:?}"))
        })
        .collect();
    for (i, hold) in holds.iter().enumerate() {
        let same = |other: &&LockHold| other.name == hold.name && other.key != hold.key;
        let at_once = |other: &&LockHold| hold.from < other.until && other.from < hold.until;
        let others = holds[..i].iter();
        faults.extend(
            others
                .filter(same)
                .filter(at_once)
                .map(|other| format!("two hold one lock: {hold:?}\n  and {other:?}")),
        );
    }
    faults.extend(ops.iter().filter_map(|op| guarded(op, log)));
    faults
}

/// The first in the queue of a lock.
fn holder<'a>(name: &str, revision: Revision, log: &'a EventLog) -> Option<&'a ObservedKeyValue> {
    let queue = log.get_prefix_at(&format!("{name}/"), revision).into_iter();
    queue.min_by_key(|pair| pair.create)
}

/// Checks that a write that was conditional on the client's queue key succeeded only while it held
/// the lock.
fn guarded(op: &Op, log: &EventLog) -> Option<String> {
    let answer = op.answer.as_ref().filter(|answer| answer.succeeded)?;
    let place = op.when.iter().find_map(|when| match when {
        TxnCondition::Created(key, _) => Some(key),
        TxnCondition::Value(..) => None,
    })?;
    let (name, _) = place.rsplit_once('/')?;
    let first = holder(name, answer.revision - 1, log);
    let is_first = first.is_some_and(|pair| pair.key == *place);
    (!is_first).then(|| format!("written by another than the holder, {first:?}: {op:?}"))
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::check::log::{EventLog, log_from_events};
    use crate::check::sample::{create_event, delete_event, put_op, with_times};
    use crate::history::{LockHold, Op, TxnCondition};

    fn hold(key: &str, revision: i64, from: u64, until: u64) -> LockHold {
        LockHold { client: 0, name: "l".into(), key: key.into(), revision, from, until }
    }

    fn write(key: &str, created: i64, revision: i64) -> Op {
        Op {
            when: vec![TxnCondition::Created(key.into(), created)],
            ..with_times(1, 2, put_op("guard", "1", revision))
        }
    }

    fn log() -> EventLog {
        log_from_events(&[
            create_event("l/2", "", 2),
            create_event("l/1", "", 3),
            create_event("guard", "1", 4),
            delete_event("l/2", 5),
            create_event("x", "", 6),
        ])
    }

    #[test]
    fn successive_lock_holders_pass() {
        let holds = [hold("l/2", 2, 10, 20), hold("l/1", 5, 20, 30)];
        assert_eq!(check(&holds, &[write("l/2", 2, 4)], &log()), [""; 0]);
    }

    #[test]
    fn holder_that_is_not_first_in_the_queue_is_detected() {
        assert_eq!(check(&[hold("l/1", 4, 10, 20)], &[], &log()).len(), 1);
        assert_eq!(check(&[hold("l/2", 6, 10, 20)], &[], &log()).len(), 1);
    }

    #[test]
    fn two_simultaneous_holders_are_detected() {
        let holds = [hold("l/2", 2, 10, 21), hold("l/1", 5, 20, 30)];
        assert_eq!(check(&holds, &[], &log()).len(), 1);
    }

    #[test]
    fn write_by_a_non_holder_is_detected() {
        assert_eq!(check(&[], &[write("l/1", 3, 4)], &log()).len(), 1);
    }
}
