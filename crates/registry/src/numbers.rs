//! The numbers that the tenants of a fabric have had.
//!
//! A tenant's number is its VNI. A host that is cut off from the store may still have a removed tenant, so a new
//! tenant with the same number would get that tenant's packets.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::record::{VERSION, encode};
use crate::{Registry, TRIES, keys, was_faster};
use netpipe_base::Result;
use netpipe_store::{Compare, Op, Txn};

/// The highest number of a tenant.
pub const MOST: u16 = 8191;

/// The seconds after which a host whose agent still has its lease has heard of a removal. That is far more than a
/// lease lasts and than two clocks may differ.
pub const COOLING: u64 = 15 * 60;

/// A set of numbers, which is stored as ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u16, u16)>", into = "Vec<(u16, u16)>")]
struct Set(BTreeSet<u16>);

impl From<Vec<(u16, u16)>> for Set {
    fn from(mut ranges: Vec<(u16, u16)>) -> Self {
        ranges.sort_unstable();
        let mut all = BTreeSet::new();
        for (first, last) in ranges {
            let next = all.last().map_or(1, |highest: &u16| *highest + 1);
            all.extend(first.max(next)..=last.min(MOST));
        }
        Self(all)
    }
}

impl From<Set> for Vec<(u16, u16)> {
    fn from(set: Set) -> Self {
        let mut ranges = Self::new();
        for number in set.0 {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == number => *last = number,
                _ => ranges.push((number, number)),
            }
        }
        ranges
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbers {
    version: u32,
    /// The numbers that no new tenant gets.
    spent: Set,
    /// The spent numbers that no tenant had at the time `since`, in seconds since 1970.
    cooling: Set,
    since: u64,
}

impl Default for Numbers {
    fn default() -> Self {
        Self {
            version: VERSION,
            spent: Set::default(),
            cooling: Set::default(),
            since: 0,
        }
    }
}

impl Numbers {
    pub fn is_spent(&self, number: u16) -> bool {
        self.spent.0.contains(&number)
    }

    /// Notes that tenants have these numbers.
    pub fn spend(&mut self, used: impl IntoIterator<Item = u16>) {
        for number in used.into_iter().filter(|one| (1..=MOST).contains(one)) {
            self.spent.0.insert(number);
            self.cooling.0.remove(&number);
        }
    }

    /// Adds the numbers that another copy of the record has.
    pub fn include(&mut self, other: &Self) {
        self.spend(other.spent.0.iter().copied());
    }

    /// Spends the numbers that are given out next, but at most half of the free ones.
    pub(super) fn skip(&mut self, count: usize) {
        let free = Vec::from_iter((1..=MOST).filter(|number| !self.is_spent(*number)));
        self.spend(free.iter().copied().take(count.min(free.len() / 2)));
    }

    /// Frees the numbers of removed tenants, once half of all are spent. That takes two calls, [`COOLING`] apart,
    /// and at the second one every host must follow the store.
    pub fn recycle(
        &mut self,
        used: &BTreeSet<u16>,
        now: u64,
        all_hosts_follow: impl FnOnce() -> Result<bool>,
    ) -> Result<()> {
        self.spend(used.iter().copied());
        let is_due = !self.cooling.0.is_empty() && now >= self.since.saturating_add(COOLING);
        if is_due && all_hosts_follow()? {
            self.spent.0 = &self.spent.0 - &std::mem::take(&mut self.cooling.0);
        }
        if self.cooling.0.is_empty() && self.spent.0.len() > usize::from(MOST / 2) {
            (self.cooling.0, self.since) = (&self.spent.0 - used, now);
        }
        Ok(())
    }
}

impl Registry<'_> {
    pub fn numbers(&self) -> Result<Numbers> {
        Ok(self.get(&keys::numbers())?.unwrap_or_default())
    }

    /// Changes the record by compare-and-swap.
    pub fn change_numbers(&self, change: impl Fn(&mut Numbers) -> Result<()>) -> Result<()> {
        let key = keys::numbers();
        for _ in 0..TRIES {
            let pair = self.kv.get(&key)?;
            let before: Numbers = match &pair {
                Some(pair) => crate::record::decode(&key, &pair.value)?,
                None => Numbers::default(),
            };
            let mut after = before.clone();
            change(&mut after)?;
            let same = Compare::mod_revision(key.clone(), pair.map_or(0, |it| it.mod_revision));
            let txn = Txn::when([same]).then([Op::put(key.clone(), encode(&after)?)]);
            if after == before || self.kv.txn(&txn)?.succeeded {
                return Ok(());
            }
        }
        Err(was_faster())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_free_again_only_when_every_host_has_heard_of_its_removal() {
        let mut numbers = Numbers::default();
        let recycle = |numbers: &mut Numbers, used: &[u16], now, follow| {
            let used = used.iter().copied().collect();
            numbers.recycle(&used, now, || Ok(follow)).unwrap();
            [1, 2, 3].map(|number| numbers.is_spent(number))
        };
        recycle(&mut numbers, &[1, 2, 3], 0, true);
        recycle(&mut numbers, &[], COOLING, true);
        assert_eq!(recycle(&mut numbers, &[], 2 * COOLING, true), [true; 3]);
        numbers.spend(1..=MOST);
        let start = 3 * COOLING;
        assert_eq!(recycle(&mut numbers, &[2], start, true), [true; 3]);
        // A host has come back with tenant 3, and tenant 2 was removed too recently.
        assert_eq!(recycle(&mut numbers, &[3], start + 1, true), [true; 3]);
        let end = start + COOLING;
        assert_eq!(recycle(&mut numbers, &[], end, false), [true; 3]);
        assert_eq!(recycle(&mut numbers, &[], end, true), [false, true, true]);
    }

    #[test]
    fn the_record_has_ranges_and_only_valid_numbers() {
        let set: Set = serde_json::from_str("[[8190,65535],[0,2],[2,3],[9,7]]").unwrap();
        assert_eq!(serde_json::to_string(&set).unwrap(), "[[1,3],[8190,8191]]");
    }

    #[test]
    fn a_skip_leaves_numbers() {
        let mut numbers = Numbers::default();
        numbers.spend(1..=MOST - 4);
        numbers.skip(1000);
        assert!(numbers.is_spent(MOST - 2) && !numbers.is_spent(MOST - 1));
    }
}
