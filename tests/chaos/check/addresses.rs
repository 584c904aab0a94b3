//! Checks that each address has one owner at a time.

use std::collections::HashMap;

use super::log::EventLog;
use crate::history::{ObservedKeyValue, ReservationAttempt};

/// Checks that no address changed its owner without being free, that each successful reservation is
/// in the log, and that no two overlap. Returns the violations.
pub fn check(claims: &[ReservationAttempt], prefix: &str, log: &EventLog) -> Vec<String> {
    let mut faults = Vec::new();
    let mut before: HashMap<&str, &str> = HashMap::new();
    for event in log.events_with_prefix(prefix) {
        let Some(now) = &event.now else {
            before.remove(event.key.as_str());
            continue;
        };
        if let Some(other) = before.insert(&event.key, &now.value) {
            faults.push(format!("taken from {other}: {event:?}"));
        }
    }
    for (i, claim) in claims.iter().enumerate() {
        let note = format!("\"{}\"", claim.note);
        let key = format!("{prefix}{}", claim.address);
        let has = |pair: &&ObservedKeyValue| pair.key == key && pair.value.contains(&note);
        let mut puts = log.events_with_prefix(&key).filter_map(|event| event.now.as_ref());
        let got = puts.any(|pair| has(&pair));
        if got && claim.refused {
            faults.push(format!("was refused and is there: {claim:?}"));
        }
        let Some(from) = claim.from else { continue };
        if !got {
            faults.push(format!("not in the log: {claim:?}"));
        }
        let kept = log.get_at(&key, log.last_revision()).filter(has).is_some();
        if kept == claim.freed {
            faults.push(match kept {
                true => format!("was given back and is still there: {claim:?}"),
                false if claim.until.is_none() => format!("was lost: {claim:?}"),
                false => continue,
            });
        }
        let until = claim.until.unwrap_or(u64::MAX);
        let others = claims[..i].iter().filter(|o| o.address == claim.address);
        let at_once = others.filter(|other| {
            let theirs = other.from.map(|from| (from, other.until.unwrap_or(u64::MAX)));
            theirs.is_some_and(|(begin, end)| from < end && begin < until)
        });
        faults.extend(at_once.map(|other| format!("two owners: {claim:?}\n  and {other:?}")));
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::check::log::{EventLog, log_from_events};
    use crate::check::sample::{create_event, delete_event, update_event};
    use crate::history::ReservationAttempt;

    fn claim(note: &str, from: u64, until: Option<u64>) -> ReservationAttempt {
        ReservationAttempt {
            address: "1".into(),
            note: note.into(),
            refused: false,
            from: Some(from),
            until,
            freed: until.is_some(),
        }
    }

    fn log() -> EventLog {
        log_from_events(&[
            create_event("ip/1", "{\"note\":\"a\"}", 2),
            delete_event("ip/1", 3),
            create_event("ip/1", "{\"note\":\"b\"}", 4),
        ])
    }

    #[test]
    fn successive_owners_of_an_address_pass() {
        let claims = [claim("a", 1, Some(2)), claim("b", 3, None)];
        assert_eq!(check(&claims, "ip/", &log()), [""; 0]);
    }

    #[test]
    fn two_simultaneous_owners_are_detected() {
        let claims = [claim("a", 1, Some(4)), claim("b", 3, None)];
        assert_eq!(check(&claims, "ip/", &log()).len(), 1);
    }

    #[test]
    fn address_taken_from_its_owner_is_detected() {
        let log = log_from_events(&[
            create_event("ip/1", "{\"note\":\"a\"}", 2),
            update_event("ip/1", "{\"note\":\"b\"}", 3, 2, 2),
        ]);
        assert_eq!(check(&[], "ip/", &log).len(), 1);
        // The previous owner's loss is a second violation.
        assert_eq!(check(&[claim("a", 1, None)], "ip/", &log).len(), 2);
    }

    #[test]
    fn claim_missing_from_the_log_is_detected() {
        assert_eq!(check(&[claim("c", 1, Some(2))], "ip/", &log()).len(), 1);
    }

    #[test]
    fn refused_claim_that_was_stored_is_detected() {
        let mut refused = claim("a", 1, Some(2));
        (refused.refused, refused.from) = (true, None);
        assert_eq!(check(&[refused], "ip/", &log()).len(), 1);
    }

    #[test]
    fn released_address_that_stays_stored_is_detected() {
        assert_eq!(check(&[claim("b", 3, Some(4))], "ip/", &log()).len(), 1);
    }
}
