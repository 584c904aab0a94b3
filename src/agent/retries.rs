//! Attachments that could not be put right, such as for want of a DHCP server after a power cut. They
//! are tried again, after longer and longer pauses.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::registry::record::Owner;

const FIRST: Duration = Duration::from_secs(10);
const LONGEST: Duration = Duration::from_mins(10);

struct Retry {
    at: Instant,
    pause: Duration,
    /// The engine that has the container.
    engine: Option<String>,
}

#[derive(Default)]
pub(super) struct Retries(RefCell<BTreeMap<Owner, Retry>>);

impl Retries {
    pub fn failed(&self, owner: &Owner, engine: Option<String>) {
        let mut all = self.0.borrow_mut();
        let pause = all
            .get(owner)
            .map_or(FIRST, |before| LONGEST.min(before.pause * 2));
        let retry = Retry {
            at: Instant::now() + pause,
            pause,
            engine,
        };
        all.insert(owner.clone(), retry);
    }

    pub fn forget(&self, owner: &Owner) {
        self.0.borrow_mut().remove(owner);
    }

    pub fn next(&self) -> Option<Instant> {
        self.0.borrow().values().map(|retry| retry.at).min()
    }

    /// Those whose time has come. Each is kept for the case that it fails again.
    pub fn due(&self) -> Vec<(Owner, Option<String>)> {
        let now = Instant::now();
        let mut all = self.0.borrow_mut();
        let due = all.iter_mut().filter(|(_, retry)| retry.at <= now);
        let taken = due.map(|(owner, retry)| {
            retry.at = now + LONGEST;
            (owner.clone(), retry.engine.clone())
        });
        taken.collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::{FIRST, Retries};
    use crate::registry::record::Owner;

    #[test]
    fn pauses_grow_until_it_is_forgotten() {
        let owner = Owner {
            host: "h1".into(),
            target: "web".parse().unwrap(),
            ifname: "eth1".parse().unwrap(),
        };
        let retries = Retries::default();
        assert_eq!(retries.next(), None);
        retries.failed(&owner, None);
        let first = retries.next().unwrap();
        assert!(first <= Instant::now() + FIRST);
        assert!(retries.due().is_empty());
        retries.failed(&owner, None);
        assert!(retries.next().unwrap() > first + FIRST / 2);
        retries.forget(&owner);
        assert_eq!(retries.next(), None);
    }
}
