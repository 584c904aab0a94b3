//! Checks that each watcher received every change once, in order, and whole.

use std::collections::HashSet;

use super::log::EventLog;
use crate::history::{Event, ObservedKeyValue, Revision, WatchHistory};

/// Checks one watcher against the log, and returns the violations.
pub fn check(watched: &WatchHistory, log: &EventLog) -> Vec<String> {
    let mut faults = order(watched);
    if faults.is_empty() {
        faults.extend(missing(watched, log));
        faults.extend(before(watched, log));
    }
    for fault in &mut faults {
        *fault = format!("watcher {}: {fault}", watched.name);
    }
    faults
}

/// Checks the order, and that no event repeats or follows a progress report that covers it.
fn order(watched: &WatchHistory) -> Vec<String> {
    let mut faults = Vec::new();
    let mut over: Revision = watched.from - 1;
    for batch in &watched.batches {
        let (mut last, mut keys) = (over, HashSet::new());
        for event in &batch.events {
            if event.revision <= over || event.revision < last {
                faults.push(format!("came after {}: {event:?}", last.max(over)));
            } else if event.revision > batch.revision {
                faults.push(format!("came with the header {}: {event:?}", batch.revision));
            }
            if event.revision > last {
                keys.clear();
            }
            if !keys.insert(&event.key) {
                faults.push(format!("came twice: {event:?}"));
            }
            last = event.revision;
        }
        // A revision's events are all in one response. An empty response reports progress up to its
        // revision.
        over = last;
        if batch.events.is_empty() {
            over = over.max(batch.revision);
        }
    }
    faults
}

/// Checks that the watcher received exactly the log's events.
fn missing(watched: &WatchHistory, log: &EventLog) -> Option<String> {
    let in_gap = |revision| {
        let mut gaps = watched.gaps.iter();
        gaps.any(|(first, last)| (*first..=*last).contains(&revision))
    };
    let wanted = log.events_with_prefix(&watched.prefix);
    let mut wanted = wanted.filter(|e| e.revision >= watched.from && !in_gap(e.revision));
    let mut told = watched.batches.iter().flat_map(|batch| &batch.events);
    loop {
        match (wanted.next(), told.next()) {
            (None, None) => return None,
            (wanted, told) if wanted == told => (),
            (wanted, told) => return Some(format!("was to be told {wanted:?}, was told {told:?}")),
        }
    }
}

/// Checks the previous values in the watcher's events.
fn before(watched: &WatchHistory, log: &EventLog) -> Option<String> {
    for batch in &watched.batches {
        let Some(before) = &batch.before else {
            continue;
        };
        for (event, before) in batch.events.iter().zip(before) {
            let wanted: Option<&ObservedKeyValue> = log.get_at(&event.key, event.revision - 1);
            if before.as_ref() != wanted {
                let event: &Event = event;
                return Some(format!("before {event:?} there was {wanted:?}, not {before:?}"));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::check::log::{log_from_events, sample_watch_history};
    use crate::check::sample::{create_event, delete_event, key_value, update_event};
    use crate::history::{Event, ObservedWatchResponse};

    fn events() -> Vec<Event> {
        vec![
            create_event("a", "1", 2),
            create_event("b", "2", 3),
            update_event("a", "3", 4, 2, 2),
            delete_event("b", 5),
        ]
    }

    fn faults(told: &[Event]) -> usize {
        check(&sample_watch_history("w", "", told), &log_from_events(&events())).len()
    }

    #[test]
    fn valid_watch_history_passes() {
        assert_eq!(faults(&events()), 0);
        let a: Vec<_> = events().into_iter().filter(|e| e.key == "a").collect();
        let log = log_from_events(&events());
        assert_eq!(check(&sample_watch_history("w", "a", &a), &log), [""; 0]);
    }

    #[test]
    fn missing_event_is_detected() {
        for i in 0..4 {
            let mut told = events();
            told.remove(i);
            assert_eq!(faults(&told), 1, "without {i}");
        }
    }

    #[test]
    fn duplicate_event_is_detected() {
        for i in 0..4 {
            let mut told = events();
            told.insert(i, told[i].clone());
            assert!(faults(&told) > 0, "{i} twice");
        }
    }

    #[test]
    fn reordered_events_are_detected() {
        let mut told = events();
        told.swap(1, 2);
        assert!(faults(&told) > 0);
    }

    #[test]
    fn event_after_a_later_progress_notification_is_detected() {
        let mut late = sample_watch_history("w", "", &events());
        let over =
            ObservedWatchResponse { events: Vec::new(), revision: 4, ..late.batches[0].clone() };
        late.batches.insert(2, over);
        assert_eq!(check(&late, &log_from_events(&events())).len(), 1);
    }

    #[test]
    fn revision_split_across_responses_is_detected() {
        let both = [create_event("a", "1", 2), create_event("b", "2", 2)];
        assert_eq!(check(&sample_watch_history("w", "", &both), &log_from_events(&both)).len(), 1);
    }

    #[test]
    fn only_events_in_a_declared_gap_may_be_missing() {
        let mut told = events();
        told.drain(..2);
        let mut gap = sample_watch_history("w", "", &told);
        gap.gaps = vec![(1, 3)];
        assert_eq!(check(&gap, &log_from_events(&events())), [""; 0]);
        gap.gaps = vec![(1, 2)];
        assert_eq!(check(&gap, &log_from_events(&events())).len(), 1);
    }

    #[test]
    fn wrong_prev_kv_is_detected() {
        let mut told = sample_watch_history("w", "", &events());
        told.batches[2].before = Some(vec![Some(key_value("a", "1", 2))]);
        assert_eq!(check(&told, &log_from_events(&events())), [""; 0]);
        told.batches[2].before = Some(vec![Some(key_value("a", "0", 2))]);
        assert_eq!(check(&told, &log_from_events(&events())).len(), 1);
        told.batches[2].before = Some(vec![None]);
        assert_eq!(check(&told, &log_from_events(&events())).len(), 1);
    }
}
