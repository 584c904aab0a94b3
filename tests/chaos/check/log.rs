//! The store's own history, reconstructed from the watchers' events.

use std::collections::{BTreeMap, HashMap};

use crate::history::{Event, ObservedKeyValue, Revision, WatchHistory};

#[derive(Debug, Default)]
pub struct EventLog {
    /// Each revision's events, in order.
    by_revision: BTreeMap<Revision, Vec<Event>>,
    by_key: HashMap<String, Vec<Event>>,
}

impl EventLog {
    /// Builds the log from watchers of all keys. Also reports where they disagree, where a revision
    /// is missing, and where a change does not follow from the one before.
    pub fn new(watched: &[WatchHistory]) -> (Self, Vec<String>) {
        let mut faults = Vec::new();
        let mut log = Self::default();
        for watcher in watched.iter().filter(|watcher| watcher.prefix.is_empty()) {
            let told: Vec<&Event> = watcher.batches.iter().flat_map(|b| &b.events).collect();
            for whole in told.chunk_by(|a, b| a.revision == b.revision) {
                let whole: Vec<Event> = whole.iter().copied().cloned().collect();
                let revision = log.by_revision.entry(whole[0].revision);
                let known = revision.or_insert_with(|| whole.clone());
                if *known != whole {
                    let name = &watcher.name;
                    faults.push(format!("{name} was told {whole:?}, another {known:?}"));
                }
            }
        }
        for (at, revision) in (2..).zip(log.by_revision.keys()) {
            if at != *revision {
                faults.push(format!("no watcher was told of revision {at}, but of {revision}"));
                break;
            }
        }
        for event in log.by_revision.values().flatten() {
            let earlier = log.by_key.entry(event.key.clone()).or_default();
            if let Some(fault) = misfit(earlier.last(), event) {
                faults.push(fault);
            }
            earlier.push(event.clone());
        }
        (log, faults)
    }

    pub fn last_revision(&self) -> Revision {
        self.by_revision.keys().next_back().copied().unwrap_or(1)
    }

    pub fn events_at(&self, revision: Revision) -> impl Iterator<Item = &Event> {
        self.by_revision.get(&revision).into_iter().flatten()
    }

    /// All changes of keys with this prefix, in order.
    pub fn events_with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Event> {
        let all = self.by_revision.values().flatten();
        all.filter(move |event| event.key.starts_with(prefix))
    }

    /// A key as of a revision.
    pub fn get_at(&self, key: &str, revision: Revision) -> Option<&ObservedKeyValue> {
        let events = self.by_key.get(key)?;
        let count = events.partition_point(|event| event.revision <= revision);
        events[..count].last()?.now.as_ref()
    }

    /// The keys with this prefix as of a revision, sorted.
    pub fn get_prefix_at(&self, prefix: &str, revision: Revision) -> Vec<&ObservedKeyValue> {
        let keys = self.by_key.keys().filter(|key| key.starts_with(prefix));
        let mut pairs: Vec<_> = keys.filter_map(|key| self.get_at(key, revision)).collect();
        pairs.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        pairs
    }
}

/// Why a change of a key cannot have followed on the one before.
fn misfit(before: Option<&Event>, event: &Event) -> Option<String> {
    let earlier = before.and_then(|event| event.now.as_ref());
    let Some(now) = &event.now else {
        let nothing = earlier.is_none();
        return nothing.then(|| format!("{event:?} deleted what was not there"));
    };
    let fits = now.modified == event.revision
        && now.version == earlier.map_or(0, |pair| pair.version) + 1
        && now.create == earlier.map_or(event.revision, |pair| pair.create);
    (!fits).then(|| format!("{event:?} does not follow on {before:?}"))
}

/// A log of these changes, for tests.
#[cfg(test)]
pub fn log_from_events(events: &[Event]) -> EventLog {
    let (log, faults) = EventLog::new(&[sample_watch_history("all", "", events)]);
    assert_eq!(faults, [""; 0]);
    log
}

/// A watcher that received these events one at a time, for tests.
#[cfg(test)]
pub fn sample_watch_history(name: &str, prefix: &str, events: &[Event]) -> WatchHistory {
    let batch = |event: &Event| crate::history::ObservedWatchResponse {
        at: 0,
        revision: event.revision,
        events: vec![event.clone()],
        before: None,
    };
    WatchHistory {
        name: name.into(),
        prefix: prefix.into(),
        from: 1,
        batches: events.iter().map(batch).collect(),
        gaps: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::{EventLog, log_from_events, sample_watch_history};
    use crate::check::sample::{create_event, delete_event, update_event};

    #[test]
    fn log_returns_the_value_at_each_revision() {
        let log = log_from_events(&[
            create_event("a", "1", 2),
            update_event("a", "2", 3, 2, 2),
            delete_event("a", 4),
            create_event("a", "3", 5),
        ]);
        let value = |revision| log.get_at("a", revision).map(|pair| pair.value.as_str());
        assert_eq!([1, 2, 3, 4, 5].map(value), [None, Some("1"), Some("2"), None, Some("3")]);
    }

    #[test]
    fn disagreeing_watchers_are_detected() {
        let (_, faults) = EventLog::new(&[
            sample_watch_history("x", "", &[create_event("a", "1", 2)]),
            sample_watch_history("y", "", &[create_event("a", "2", 2)]),
        ]);
        assert_eq!(faults.len(), 1);
    }

    #[test]
    fn missing_revision_is_detected() {
        let (_, faults) = EventLog::new(&[sample_watch_history(
            "x",
            "",
            &[create_event("a", "1", 2), create_event("b", "2", 4)],
        )]);
        assert_eq!(faults.len(), 1);
    }

    #[test]
    fn event_inconsistent_with_the_previous_state_is_detected() {
        for wrong in [
            vec![delete_event("a", 2)],
            vec![create_event("a", "1", 2), create_event("a", "2", 3)],
            vec![create_event("a", "1", 2), update_event("a", "2", 3, 2, 3)],
            vec![create_event("a", "1", 2), delete_event("a", 3), update_event("a", "2", 4, 2, 2)],
        ] {
            let (_, faults) = EventLog::new(&[sample_watch_history("x", "", &wrong)]);
            assert_eq!(faults.len(), 1, "{wrong:?}");
        }
    }
}
