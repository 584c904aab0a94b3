//! Checks the responses against the log of changes, at the revision that each response names.

use std::collections::{HashMap, HashSet};

use super::log::EventLog;
use crate::history::{Event, ObservedKeyValue, Op, Revision, TxnCondition, TxnStep, TxnStepResult};

/// Checks all operations against the log, and returns the violations. Only these operations write
/// below the prefixes in `complete`.
pub fn check(ops: &[Op], log: &EventLog, complete: &[&str]) -> Vec<String> {
    let mut faults: Vec<String> = ops.iter().filter_map(|op| one(op, log)).collect();
    faults.extend(time(ops));
    faults.extend(claimed(ops, log, complete));
    faults
}

/// Whether a response has exactly the expected keys.
fn same(found: &[ObservedKeyValue], wanted: &[&ObservedKeyValue]) -> bool {
    found.len() == wanted.len() && found.iter().zip(wanted).all(|(found, want)| found == *want)
}

/// Checks one answer: its conditions and reads against the state before it, its writes against
/// the changes of its revision.
fn one(op: &Op, log: &EventLog) -> Option<String> {
    let answer = op.answer.as_ref()?;
    let changed = op.has_written();
    if answer.revision > log.last_revision() {
        return Some(format!("{} in the answer to {op:?}: later than all", answer.revision));
    }
    let before = answer.revision - i64::from(changed);
    let hold = |when: &TxnCondition| when.holds(log.get_at(when.key(), before));
    if op.when.iter().all(hold) != answer.succeeded {
        return Some(format!("the conditions were not so at {before}: {op:?}"));
    }
    let mut writes = HashMap::new();
    for (step, outcome) in op.executed_steps()? {
        let (wanted, found) = match (step, outcome) {
            (TxnStep::Get(key), TxnStepResult::Got(found)) => {
                (log.get_at(key, before).into_iter().collect(), found)
            }
            (TxnStep::Prefix(prefix), TxnStepResult::Got(found)) => {
                (log.get_prefix_at(prefix, before), found)
            }
            (TxnStep::Delete(key), TxnStepResult::Deleted(found)) => {
                if !found.is_empty() {
                    writes.insert(key.as_str(), None);
                }
                (log.get_at(key, before).into_iter().collect(), found)
            }
            (TxnStep::Put(key, value, _), TxnStepResult::Put) => {
                writes.insert(key, Some(value));
                continue;
            }
            _ => return Some(format!("another answer than was asked for: {op:?}")),
        };
        if !same(found, &wanted) {
            return Some(format!("at {before} there was {wanted:?}: {op:?}"));
        }
    }
    let events = log.events_at(answer.revision).map(|event| {
        let value = event.now.as_ref().map(|pair| &pair.value);
        (event.key.as_str(), value)
    });
    let events: HashMap<_, _> = events.collect();
    let made = !changed || events == writes;
    (!made).then(|| {
        format!(
            "an answered write is not in the log: at {} there is {events:?}, written was {op:?}",
            answer.revision
        )
    })
}

/// Checks that a later operation never saw an earlier revision.
fn time(ops: &[Op]) -> Vec<String> {
    let mut faults = Vec::new();
    let known = || ops.iter().filter_map(|op| Some((op, op.answer.as_ref()?)));
    let mut calls: Vec<_> = known().filter(|(op, _)| !op.stale).collect();
    let mut ends: Vec<_> = known().collect();
    calls.sort_by_key(|(op, _)| op.call);
    ends.sort_by_key(|(op, _)| op.back);
    let mut ends = ends.into_iter().peekable();
    let (mut highest, mut by): (Revision, Option<&Op>) = (0, None);
    for (op, answer) in calls {
        while let Some((earlier, told)) = ends.next_if(|(end, _)| end.back < Some(op.call)) {
            if told.revision > highest {
                (highest, by) = (told.revision, Some(earlier));
            }
        }
        if answer.revision < highest + i64::from(op.has_written()) {
            faults.push(format!("{op:?}\n  saw the past of {by:?}"));
        }
    }
    faults
}

/// Checks that each change of the log was made by one operation, and each operation once.
fn claimed(ops: &[Op], log: &EventLog, complete: &[&str]) -> Vec<String> {
    let mut faults = Vec::new();
    let (mut made, mut written) = (HashMap::new(), HashSet::new());
    for op in ops.iter().filter(|op| op.has_written()) {
        if let Some(other) = made.insert(op.answer.as_ref().map_or(0, |a| a.revision), op) {
            faults.push(format!("one revision for two: {op:?}\n  and {other:?}"));
        }
    }
    let unknown = ops.iter().filter(|op| op.answer.is_none());
    let steps: HashSet<&TxnStep> = unknown.flat_map(|op| &op.then).collect();
    let mine = |event: &&Event| complete.iter().any(|prefix| event.key.starts_with(prefix));
    for event in log.events_with_prefix("").filter(mine) {
        if let Some(now) = &event.now
            && !written.insert((&event.key, &now.value))
        {
            faults.push(format!("written twice: {event:?}"));
        }
        let step = match &event.now {
            Some(now) => TxnStep::Put(event.key.clone(), now.value.clone(), now.lease),
            None => TxnStep::Delete(event.key.clone()),
        };
        let by_known = made.get(&event.revision);
        if !by_known.is_some_and(|op| op.then.contains(&step)) && !steps.contains(&step) {
            faults.push(format!("nobody did this: {event:?}"));
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::check::log::log_from_events;
    use crate::check::sample::{
        compare_and_swap_op, create_event, delete_event, get_op, put_op, unanswered_op,
        update_event, with_times,
    };
    use crate::history::{Event, Op, TxnStep, TxnStepResult};

    fn faults(ops: &[Op], events: &[Event]) -> Vec<String> {
        check(ops, &log_from_events(events), &["r/"])
    }

    fn right() -> (Vec<Op>, Vec<Event>) {
        let ops = vec![
            with_times(1, 2, put_op("r/a", "1", 2)),
            with_times(3, 9, compare_and_swap_op("r/a", Some("1"), "2", 3)),
            with_times(4, 5, get_op("r/a", Some(("1", 2)), 2)),
            unanswered_op(6, vec![TxnStep::Delete("r/a".into())]),
            with_times(10, 11, get_op("r/a", None, 4)),
        ];
        let events = vec![
            create_event("r/a", "1", 2),
            update_event("r/a", "2", 3, 2, 2),
            delete_event("r/a", 4),
        ];
        (ops, events)
    }

    #[test]
    fn valid_history_passes() {
        let (ops, events) = right();
        assert_eq!(faults(&ops, &events), [""; 0]);
    }

    #[test]
    fn lost_write_is_detected() {
        let (ops, events) = right();
        let faults = faults(&ops[..2], &events[..1]);
        assert!(faults[0].contains("later than all"), "{faults:?}");
        let other = [create_event("r/a", "1", 2), create_event("s", "x", 3)];
        let faults = check(&ops[..2], &log_from_events(&other), &["r/"]);
        assert!(faults[0].contains("not in the log"), "{faults:?}");
    }

    #[test]
    fn change_that_no_client_requested_is_detected() {
        let (ops, events) = right();
        let faults = faults(&ops[..3], &events);
        assert_eq!(faults.len(), 1, "{faults:?}");
        assert!(faults[0].starts_with("nobody did this"));
    }

    #[test]
    fn write_applied_twice_is_detected() {
        let ops = [with_times(1, 2, put_op("r/a", "1", 2))];
        let events = [create_event("r/a", "1", 2), update_event("r/a", "1", 3, 2, 2)];
        assert!(faults(&ops, &events).iter().any(|f| f.contains("twice")));
    }

    #[test]
    fn stale_read_is_detected() {
        let (mut ops, events) = right();
        ops.push(with_times(12, 13, get_op("r/a", Some(("1", 2)), 2)));
        assert_eq!(faults(&ops, &events).len(), 1);
        ops.last_mut().unwrap().stale = true;
        assert_eq!(faults(&ops, &events), [""; 0]);
    }

    #[test]
    fn response_that_matches_no_revision_is_detected() {
        let (mut ops, events) = right();
        let Some(answer) = &mut ops[2].answer else { unreachable!() };
        let TxnStepResult::Got(found) = &mut answer.outcomes[0] else { unreachable!() };
        found[0].version = 2;
        assert_eq!(faults(&ops, &events).len(), 1);
    }

    #[test]
    fn swap_that_succeeded_despite_a_false_compare_is_detected() {
        let (mut ops, events) = right();
        ops[1] = with_times(3, 9, compare_and_swap_op("r/a", None, "2", 3));
        assert_eq!(faults(&ops, &events).len(), 1);
    }

    #[test]
    fn two_writes_with_one_revision_are_detected() {
        let ops =
            [with_times(1, 2, put_op("r/a", "1", 2)), with_times(1, 2, put_op("r/b", "2", 2))];
        let events = [create_event("r/a", "1", 2), create_event("r/b", "2", 2)];
        let faults = faults(&ops, &events);
        assert!(faults.iter().any(|fault| fault.contains("one revision")), "{faults:?}");
    }
}
