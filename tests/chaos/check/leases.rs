//! Checks that leases last for their TTL, and then expire.

use std::collections::HashMap;

use super::log::EventLog;
use crate::history::{LeaseHistory, RunNanos, WatchHistory};

const SECOND: RunNanos = 1_000_000_000;

/// Checks that no key was deleted before its lease could have expired, and that none remains at the
/// end of the log, when all have had time to expire. Returns the violations.
pub fn check(leases: &[LeaseHistory], watched: &[WatchHistory], log: &EventLog) -> Vec<String> {
    let mut told: HashMap<&str, RunNanos> = HashMap::new();
    for batch in watched.iter().flat_map(|watched| &watched.batches) {
        for event in batch.events.iter().filter(|event| event.now.is_none()) {
            let at = told.entry(&event.key).or_insert(batch.at);
            *at = batch.at.min(*at);
        }
    }
    let mut faults = Vec::new();
    for lease in leases {
        let ttl = RunNanos::try_from(lease.ttl).unwrap_or(0) * SECOND;
        let least = lease.renewed + ttl;
        let least = lease.revoked.map_or(least, |revoked| revoked.min(least));
        match told.get(lease.key.as_str()) {
            // A watcher's event proves that the deletion happened before then.
            Some(at) if *at < least => faults.push(format!(
                "ended {:.3} s early: {lease:?}, gone at {at}",
                (least - at) as f64 / SECOND as f64
            )),
            None if log.get_at(&lease.key, log.last_revision()).is_some() => {
                faults.push(format!("has not ended: {lease:?}"));
            }
            _ => (),
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::check::log::{EventLog, sample_watch_history};
    use crate::check::sample::{create_event, delete_event};
    use crate::history::{LeaseHistory, RunNanos};

    const SECOND: RunNanos = 1_000_000_000;

    fn faults(gone_at: Option<RunNanos>, revoked: Option<RunNanos>) -> usize {
        let mut events = vec![create_event("lease/1", "", 2)];
        events.extend(gone_at.map(|_| delete_event("lease/1", 3)));
        let mut told = sample_watch_history("w", "", &events);
        if let (Some(batch), Some(at)) = (told.batches.get_mut(1), gone_at) {
            batch.at = at;
        }
        let watched = [told];
        let (log, _) = EventLog::new(&watched);
        let lease = LeaseHistory { key: "lease/1".into(), renewed: SECOND, ttl: 3, revoked };
        check(&[lease], &watched, &log).len()
    }

    #[test]
    fn lease_that_ends_too_early_is_detected() {
        assert_eq!(faults(Some(4 * SECOND), None), 0);
        assert_eq!(faults(Some(4 * SECOND - 1), None), 1);
        assert_eq!(faults(Some(2 * SECOND), Some(2 * SECOND)), 0);
        assert_eq!(faults(Some(2 * SECOND - 1), Some(2 * SECOND)), 1);
    }

    #[test]
    fn lease_that_never_ends_is_detected() {
        assert_eq!(faults(None, None), 1);
    }
}
