//! Checks that each key by itself is linearizable, ignoring the revisions that the server reports.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::linear::{self, LinearizabilityError, TimedOp};
use crate::history::{Op, TxnCondition, TxnStep, TxnStepResult};

type Value = Option<String>;

/// What an operation did with one key.
#[derive(Debug, Clone, Default)]
struct Touch {
    /// The value that it read, if it read.
    saw: Option<Value>,
    /// The value that it wrote, if it wrote.
    sets: Option<Value>,
}

fn apply(state: &Value, touch: &Touch) -> Option<Value> {
    let fits = touch.saw.as_ref().is_none_or(|saw| saw == state);
    fits.then(|| touch.sets.clone().unwrap_or_else(|| state.clone()))
}

/// What an operation did with each key. For an unknown outcome, what it would have done.
fn touches(op: &Op, keys: &BTreeSet<&str>) -> BTreeMap<String, Touch> {
    let mut all: BTreeMap<String, Touch> = BTreeMap::new();
    let may_have_succeeded = op.answer.as_ref().is_none_or(|answer| answer.succeeded);
    if may_have_succeeded {
        for when in &op.when {
            if let TxnCondition::Value(key, value) = when {
                all.entry(key.clone()).or_default().saw = Some(value.clone());
            }
        }
    }
    for (step, outcome) in op.executed_steps().into_iter().flatten() {
        for (key, saw) in seen(step, outcome, keys) {
            all.entry(key).or_default().saw = Some(saw);
        }
    }
    // The failure branch only reads.
    for step in op.then.iter().filter(|_| may_have_succeeded) {
        let (key, sets) = match step {
            TxnStep::Put(key, value, _) => (key, Some(value.clone())),
            TxnStep::Delete(key) => (key, None),
            TxnStep::Get(_) | TxnStep::Prefix(_) => continue,
        };
        all.entry(key.clone()).or_default().sets = Some(sets);
    }
    all
}

/// What a step found at each key that it looked at.
fn seen(step: &TxnStep, outcome: &TxnStepResult, keys: &BTreeSet<&str>) -> Vec<(String, Value)> {
    let (TxnStepResult::Got(pairs) | TxnStepResult::Deleted(pairs)) = outcome else {
        return Vec::new();
    };
    let found = |key: &str| {
        let pair = pairs.iter().find(|pair| pair.key == key);
        (key.to_owned(), pair.map(|pair| pair.value.clone()))
    };
    match step {
        TxnStep::Get(key) | TxnStep::Delete(key) => vec![found(key)],
        TxnStep::Prefix(prefix) => {
            let under = keys.iter().filter(|key| key.starts_with(prefix.as_str()));
            under.map(|key| found(key)).collect()
        }
        TxnStep::Put(..) => Vec::new(),
    }
}

/// The keys that the operations name.
fn keys_of(ops: &[Op]) -> BTreeSet<&str> {
    let steps = ops.iter().flat_map(|op| op.then.iter().chain(&op.other));
    steps
        .filter_map(|step| match step {
            TxnStep::Get(key) | TxnStep::Put(key, ..) | TxnStep::Delete(key) => Some(key.as_str()),
            TxnStep::Prefix(_) => None,
        })
        .collect()
}

/// Checks the history of each key with `prefix`, and returns the violations. Adds the number of
/// checked operations to `looked`.
pub fn check(ops: &[Op], prefix: &str, looked: &mut usize) -> Vec<String> {
    let keys: BTreeSet<_> =
        keys_of(ops).into_iter().filter(|key| key.starts_with(prefix)).collect();
    let mut by_key: BTreeMap<String, Vec<(TimedOp<Touch>, &Op)>> = BTreeMap::new();
    for op in ops.iter().filter(|op| !op.stale) {
        for (key, touch) in touches(op, &keys) {
            if keys.contains(key.as_str()) {
                let (call, back) = (op.call, op.back);
                let span = TimedOp { call, back, op: touch };
                by_key.entry(key).or_default().push((span, op));
            }
        }
    }
    let faults = by_key.into_iter().filter_map(|(key, history)| {
        *looked += history.len();
        one(&key, history)
    });
    faults.collect()
}

/// Checks one key. A write of unknown outcome whose value nobody read is ignored, since no response
/// depends on it.
fn one(key: &str, history: Vec<(TimedOp<Touch>, &Op)>) -> Option<String> {
    let known = history.iter().filter(|(span, _)| span.back.is_some());
    let seen: HashSet<Value> = known.filter_map(|(span, _)| span.op.saw.clone()).collect();
    let matters = |span: &TimedOp<Touch>| {
        let sets = span.op.sets.as_ref();
        span.back.is_some() || sets.is_some_and(|value| seen.contains(value))
    };
    let (spans, ops): (Vec<_>, Vec<_>) =
        history.into_iter().filter(|(span, _)| matters(span)).unzip();
    match linear::check(&spans, None, apply) {
        Ok(()) => None,
        Err(LinearizabilityError::TooHard) => {
            Some(format!("{key}: no order found in time, and none ruled out"))
        }
        Err(LinearizabilityError::Stuck { ordered, at }) => {
            let mut told = format!(
                "{key} is not linearizable: {ordered} of {} operations can be ordered, but not\n  {:?}\naround it",
                spans.len(),
                ops[at]
            );
            let at = &spans[at];
            for (span, op) in spans.iter().zip(&ops) {
                let near = span.call <= at.back.unwrap_or(at.call) + 50_000_000
                    && span.back.is_none_or(|back| back + 50_000_000 >= at.call);
                if near && told.len() < 6000 {
                    told += &format!("\n  {} {:?} {:?}", op.call, op.back, span.op);
                }
            }
            Some(told)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::check::sample::{compare_and_swap_op, get_op, put_op, unanswered_op, with_times};
    use crate::history::{Op, TxnStep};

    fn faults(ops: &[Op]) -> Vec<String> {
        check(ops, "r/", &mut 0)
    }

    #[test]
    fn valid_histories_pass() {
        let ops = [
            with_times(1, 2, put_op("r/a", "1", 2)),
            with_times(3, 9, put_op("r/a", "2", 3)),
            with_times(4, 5, get_op("r/a", Some(("1", 2)), 2)),
            with_times(6, 7, get_op("r/a", Some(("2", 3)), 3)),
            with_times(10, 11, compare_and_swap_op("r/a", Some("2"), "3", 4)),
            with_times(12, 13, get_op("r/b", None, 4)),
        ];
        assert_eq!(faults(&ops), [""; 0]);
    }

    #[test]
    fn lost_write_is_detected_without_revisions() {
        let ops =
            [with_times(1, 2, put_op("r/a", "1", 2)), with_times(3, 4, get_op("r/a", None, 2))];
        assert_eq!(faults(&ops).len(), 1);
    }

    #[test]
    fn keys_are_checked_independently() {
        let ops = [
            with_times(1, 2, put_op("r/a", "1", 2)),
            with_times(3, 4, get_op("r/b", None, 2)),
            with_times(5, 6, get_op("r/a", Some(("1", 2)), 2)),
        ];
        assert_eq!(faults(&ops), [""; 0]);
    }

    #[test]
    fn a_write_of_unknown_outcome_may_be_seen_or_not() {
        let lost = unanswered_op(1, vec![TxnStep::Put("r/a".into(), "1".into(), 0)]);
        let not_seen = [lost.clone(), with_times(3, 4, get_op("r/a", None, 2))];
        assert_eq!(faults(&not_seen), [""; 0]);
        let seen = [
            lost.clone(),
            with_times(3, 4, get_op("r/a", None, 2)),
            with_times(5, 6, get_op("r/a", Some(("1", 2)), 2)),
        ];
        assert_eq!(faults(&seen), [""; 0]);
        let undone = [
            lost,
            with_times(3, 4, get_op("r/a", Some(("1", 2)), 2)),
            with_times(5, 6, get_op("r/a", None, 2)),
        ];
        assert_eq!(faults(&undone).len(), 1);
    }

    #[test]
    fn serializable_read_may_be_stale() {
        let mut late = with_times(3, 4, get_op("r/a", None, 1));
        late.stale = true;
        assert_eq!(faults(&[with_times(1, 2, put_op("r/a", "1", 2)), late]), [""; 0]);
    }

    #[test]
    fn read_of_a_never_written_value_is_detected() {
        assert_eq!(faults(&[with_times(1, 2, get_op("r/a", Some(("9", 2)), 2))]).len(), 1);
    }
}
