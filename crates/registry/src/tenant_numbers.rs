//! Keeps the number of a removed tenant from being given to a new tenant too early.
//!
//! A tenant's number determines its VNIs. A host that is cut off from the store still has a removed
//! tenant's containers, so a new tenant with the same number would receive their packets.
//!
//! Numbers therefore stay `spent` after their tenant is gone. Once more than half of all numbers
//! are spent, those without a tenant start `cooling`. They become free after 15 minutes, provided
//! that every host is then following the store, and so knows of the removals.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::record::{RECORD_VERSION, encode};
use crate::{MAX_CAS_ATTEMPTS, Registry, concurrent_change_error, keys};
use netpipe_base::Result;
use netpipe_store::{Compare, Op, Txn};

pub const MAX_TENANT_NUMBER: u16 = 8191;

/// How many seconds to wait before a removed tenant's number is reused.
///
/// By then, every host whose daemon still holds its lease in the store has seen the removal. The
/// delay is far longer than a lease, and than the expected difference between clocks.
pub const REUSE_DELAY_SECS: u64 = 15 * 60;

/// A set of tenant numbers, stored as a list of inclusive ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u16, u16)>", into = "Vec<(u16, u16)>")]
struct NumberSet(BTreeSet<u16>);

impl From<Vec<(u16, u16)>> for NumberSet {
    fn from(mut ranges: Vec<(u16, u16)>) -> Self {
        ranges.sort_unstable();
        let mut numbers = BTreeSet::new();
        for (first, last) in ranges {
            // Clamp each range, so that overlapping or huge ranges cost no extra time.
            let next = numbers.last().map_or(1, |highest: &u16| *highest + 1);
            numbers.extend(first.max(next)..=last.min(MAX_TENANT_NUMBER));
        }
        Self(numbers)
    }
}

impl From<NumberSet> for Vec<(u16, u16)> {
    fn from(set: NumberSet) -> Self {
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

/// The record of the tenant numbers that are taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakenTenantNumbers {
    version: u32,
    /// The numbers that must not be given to a new tenant.
    spent: NumberSet,
    /// The numbers in `spent` that no tenant had at the time `since`, and that are waiting to be
    /// freed.
    cooling: NumberSet,
    /// When the unused tenant numbers in `cooling` began to wait for reuse, in seconds since 1970.
    since: u64,
}

impl Default for TakenTenantNumbers {
    fn default() -> Self {
        Self {
            version: RECORD_VERSION,
            spent: NumberSet::default(),
            cooling: NumberSet::default(),
            since: 0,
        }
    }
}

impl TakenTenantNumbers {
    pub fn is_used(&self, number: u16) -> bool {
        self.spent.0.contains(&number)
    }

    pub fn mark_used(&mut self, used: impl IntoIterator<Item = u16>) {
        for number in used.into_iter().filter(|number| (1..=MAX_TENANT_NUMBER).contains(number)) {
            self.spent.0.insert(number);
            self.cooling.0.remove(&number);
        }
    }

    /// Marks as used all numbers that another copy of the record has used.
    pub fn merge(&mut self, other: &Self) {
        self.mark_used(other.spent.0.iter().copied());
    }

    /// Marks the next `count` free numbers as used, but at most half of all free numbers.
    pub(super) fn mark_next_free_numbers_used(&mut self, count: usize) {
        let free = Vec::from_iter((1..=MAX_TENANT_NUMBER).filter(|number| !self.is_used(*number)));
        self.mark_used(free.iter().copied().take(count.min(free.len() / 2)));
    }

    /// Makes the numbers of removed tenants reusable, but only if more than half of all numbers are
    /// taken. `used` holds the numbers of the existing tenants.
    ///
    /// One call starts a waiting period of [`REUSE_DELAY_SECS`]. A later call frees the numbers, if
    /// `all_hosts_follow` confirms that every host receives the store's changes.
    pub fn recycle_numbers_of_removed_tenants(
        &mut self,
        used: &BTreeSet<u16>,
        now: u64,
        all_hosts_follow: impl FnOnce() -> Result<bool>,
    ) -> Result<()> {
        self.mark_used(used.iter().copied());
        self.free_numbers_after_reuse_delay(now, all_hosts_follow)?;
        self.start_reuse_delay_if_numbers_run_low(used, now);
        Ok(())
    }

    fn free_numbers_after_reuse_delay(
        &mut self,
        now: u64,
        all_hosts_follow: impl FnOnce() -> Result<bool>,
    ) -> Result<()> {
        let is_due =
            !self.cooling.0.is_empty() && now >= self.since.saturating_add(REUSE_DELAY_SECS);
        if is_due && all_hosts_follow()? {
            let freed = std::mem::take(&mut self.cooling.0);
            self.spent.0.retain(|number| !freed.contains(number));
        }
        Ok(())
    }

    fn start_reuse_delay_if_numbers_run_low(&mut self, used: &BTreeSet<u16>, now: u64) {
        let is_running_out = self.spent.0.len() > usize::from(MAX_TENANT_NUMBER / 2);
        if self.cooling.0.is_empty() && is_running_out {
            self.cooling.0 = &self.spent.0 - used;
            self.since = now;
        }
    }
}

impl Registry<'_> {
    pub fn used_tenant_numbers(&self) -> Result<TakenTenantNumbers> {
        Ok(self.get_decoded(&keys::tenant_numbers_key())?.unwrap_or_default())
    }

    /// Applies `change` to the record of tenant numbers, retrying by compare-and-swap.
    pub fn update_tenant_numbers(
        &self,
        change: impl Fn(&mut TakenTenantNumbers) -> Result<()>,
    ) -> Result<()> {
        let key = keys::tenant_numbers_key();
        for _ in 0..MAX_CAS_ATTEMPTS {
            let pair = self.kv.get(&key)?;
            let before: TakenTenantNumbers = match &pair {
                Some(pair) => crate::record::decode(&key, &pair.value)?,
                None => TakenTenantNumbers::default(),
            };

            let mut after = before.clone();
            change(&mut after)?;
            if after == before {
                return Ok(());
            }

            // A key that does not exist has the revision 0.
            let revision = pair.map_or(0, |pair| pair.mod_revision);
            let unchanged = Compare::mod_revision_equals(key.clone(), revision);
            let txn = Txn::when([unchanged]).then([Op::put(key.clone(), encode(&after)?)]);
            if self.kv.txn(&txn)?.succeeded {
                return Ok(());
            }
        }
        Err(concurrent_change_error())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_free_again_only_when_every_host_has_heard_of_its_removal() {
        let mut numbers = TakenTenantNumbers::default();
        let recycle = |numbers: &mut TakenTenantNumbers, used: &[u16], now, follow| {
            let used = used.iter().copied().collect();
            numbers.recycle_numbers_of_removed_tenants(&used, now, || Ok(follow)).unwrap();
            [1, 2, 3].map(|number| numbers.is_used(number))
        };

        recycle(&mut numbers, &[1, 2, 3], 0, true);
        recycle(&mut numbers, &[], REUSE_DELAY_SECS, true);
        assert_eq!(recycle(&mut numbers, &[], 2 * REUSE_DELAY_SECS, true), [true; 3]);

        numbers.mark_used(1..=MAX_TENANT_NUMBER);
        let start = 3 * REUSE_DELAY_SECS;
        assert_eq!(recycle(&mut numbers, &[2], start, true), [true; 3]);
        // A returning host brings back tenant 3, and tenant 2 was removed too recently to be freed.
        assert_eq!(recycle(&mut numbers, &[3], start + 1, true), [true; 3]);

        let end = start + REUSE_DELAY_SECS;
        assert_eq!(recycle(&mut numbers, &[], end, false), [true; 3]);
        assert_eq!(recycle(&mut numbers, &[], end, true), [false, true, true]);
    }

    #[test]
    fn the_record_has_ranges_and_only_valid_numbers() {
        let set: NumberSet = serde_json::from_str("[[8190,65535],[0,2],[2,3],[9,7]]").unwrap();
        assert_eq!(serde_json::to_string(&set).unwrap(), "[[1,3],[8190,8191]]");
    }

    #[test]
    fn skipping_takes_at_most_half_of_the_free_numbers() {
        let mut numbers = TakenTenantNumbers::default();
        numbers.mark_used(1..=MAX_TENANT_NUMBER - 4);
        numbers.mark_next_free_numbers_used(1000);
        assert!(numbers.is_used(MAX_TENANT_NUMBER - 2) && !numbers.is_used(MAX_TENANT_NUMBER - 1));
    }
}
