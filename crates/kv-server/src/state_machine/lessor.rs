//! The deadlines of leases: kept in memory by the leader alone, by a monotonic clock (etcd:
//! `server/lease/lessor.go`).
//!
//! The tables know which leases there are and for how long each was granted. A leader lets them
//! run: a renewal moves the deadline and writes nothing, and a command in the log revokes expired
//! leases. A new leader does not know the renewals, so each lease starts again with its full time.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use netpipe_store::LeaseId;

/// How many leases end in a second at most.
const MAX_REVOKES_PER_SECOND: usize = 1000;

/// How often the leader looks for what has expired.
pub(super) const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// After how long the leader asks again for the end of a lease that is still there.
const REVOKE_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// A time that is too far away to come; a lease is granted for 285 years at most.
const MAX_LEASE_DURATION: Duration = Duration::from_secs(20_000_000_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeepAliveOutcome {
    /// It lives for so many seconds more.
    Renewed(i64),
    Unknown,
    /// It has expired, and its end is under way.
    Ending,
    NotLeader,
}

#[derive(Debug, Default)]
pub(super) struct Lessor {
    leases: HashMap<LeaseId, LeaseTimer>,
    /// The leases by the time at which something is to be done about each.
    due: BTreeSet<(Instant, LeaseId)>,
    leads: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct LeaseTimer {
    ttl: i64,
    /// When it ends; `None` while this member does not lead.
    deadline: Option<Instant>,
    /// Where it is in `due`.
    due: Option<Instant>,
}

impl LeaseTimer {
    fn from_ttl(ttl: i64) -> Self {
        Self {
            ttl,
            ..Self::default()
        }
    }
}

impl Lessor {
    /// Takes over the leases of the tables, with their TTLs.
    pub(super) fn replace_leases(
        &mut self,
        leases: impl IntoIterator<Item = (LeaseId, i64)>,
        now: Instant,
    ) {
        self.due.clear();
        let leases = leases.into_iter();
        self.leases = leases
            .map(|(id, ttl)| (id, LeaseTimer::from_ttl(ttl)))
            .collect();
        if self.leads {
            self.start_all_timers(Duration::ZERO, now);
        }
    }

    pub(super) fn grant(&mut self, id: LeaseId, ttl: i64, now: Instant) {
        self.leases.insert(id, LeaseTimer::from_ttl(ttl));
        if self.leads {
            self.restart_timer(id, Duration::ZERO, now);
        }
    }

    pub(super) fn revoke(&mut self, id: LeaseId) {
        if let Some(lease) = self.leases.remove(&id)
            && let Some(due) = lease.due
        {
            self.due.remove(&(due, id));
        }
    }

    /// Lets a lease run for its whole time, and `more`.
    fn restart_timer(&mut self, id: LeaseId, more: Duration, now: Instant) {
        let Some(lease) = self.leases.get_mut(&id) else {
            return;
        };
        let time = Duration::from_secs(u64::try_from(lease.ttl).unwrap_or(0)).saturating_add(more);
        let deadline = now + time.min(MAX_LEASE_DURATION);
        if let Some(old) = lease.due.replace(deadline) {
            self.due.remove(&(old, id));
        }
        lease.deadline = Some(deadline);
        self.due.insert((deadline, id));
    }

    /// This member leads: every lease begins anew, `extend` longer, for its holder may need that
    /// long to find the new leader.
    pub(super) fn start_all_timers(&mut self, extend: Duration, now: Instant) {
        self.leads = true;
        let ids: Vec<_> = self.leases.keys().copied().collect();
        for id in ids {
            self.restart_timer(id, extend, now);
        }
        if self.leases.len() >= MAX_REVOKES_PER_SECOND {
            self.spread_deadlines(extend, now);
        }
    }

    /// Keeps leases that all begin at once from all ending at once, as etcd does: of what ends
    /// within a second, what is above three quarters of the rate is put off.
    fn spread_deadlines(&mut self, extend: Duration, now: Instant) {
        const TARGET_EXPIRIES_PER_SECOND: u32 = (MAX_REVOKES_PER_SECOND * 3 / 4) as u32;
        const SECOND: Duration = Duration::from_secs(1);
        let sorted: Vec<_> = self.due.iter().copied().collect();
        let Some(first) = sorted.first() else { return };
        let mut base = first.0;
        let mut window = base + SECOND;
        let mut ending = 0;
        for (deadline, id) in sorted {
            if deadline > window {
                (base, window, ending) = (deadline, deadline + SECOND, 1);
                continue;
            }
            ending += 1;
            if ending > TARGET_EXPIRIES_PER_SECOND {
                let delay =
                    (SECOND * ending / TARGET_EXPIRIES_PER_SECOND).saturating_sub(deadline - base);
                window = base + delay;
                self.restart_timer(id, delay + extend, now);
            }
        }
    }

    /// Another member leads, or none.
    pub(super) fn stop_all_timers(&mut self) {
        self.leads = false;
        self.due.clear();
        for lease in self.leases.values_mut() {
            (lease.deadline, lease.due) = (None, None);
        }
    }

    pub(super) fn renew(&mut self, id: LeaseId, now: Instant) -> KeepAliveOutcome {
        if !self.leads {
            return KeepAliveOutcome::NotLeader;
        }
        let Some(lease) = self.leases.get(&id) else {
            return KeepAliveOutcome::Unknown;
        };
        if lease.deadline.is_some_and(|deadline| deadline <= now) {
            return KeepAliveOutcome::Ending;
        }
        let ttl = lease.ttl;
        self.restart_timer(id, Duration::ZERO, now);
        KeepAliveOutcome::Renewed(ttl)
    }

    /// The remaining time of a lease: `None` if this member does not know, because it does not lead
    /// or there is no such lease.
    pub(super) fn remaining_time(&self, id: LeaseId, now: Instant) -> Option<Duration> {
        let deadline = self.leases.get(&id)?.deadline?;
        Some(deadline.saturating_duration_since(now))
    }

    /// The leases, those that end first first; by their ids while this member does not lead.
    pub(super) fn ids_by_deadline(&self) -> Vec<LeaseId> {
        let mut all: Vec<_> = self.leases.iter().collect();
        all.sort_unstable_by_key(|(id, lease)| (lease.deadline, **id));
        all.into_iter().map(|(id, _)| *id).collect()
    }

    pub(super) fn is_primary(&self) -> bool {
        self.leads
    }

    /// Takes the leases that have expired, no more than may end between two looks. Each is told of
    /// again after a while, if it is still there.
    pub(super) fn take_expired(&mut self, now: Instant) -> Vec<LeaseId> {
        let mut found = Vec::new();
        while let Some(&(due, id)) = self.due.first() {
            if due > now || found.len() >= MAX_REVOKES_PER_SECOND / 2 {
                break;
            }
            self.due.remove(&(due, id));
            if let Some(lease) = self.leases.get_mut(&id) {
                let again = now + REVOKE_RETRY_INTERVAL;
                lease.due = Some(again);
                self.due.insert((again, id));
                found.push(id);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const NO_LEASES: [LeaseId; 0] = [];

    fn build_primary_lessor(leases: &[(LeaseId, i64)], now: Instant) -> Lessor {
        let mut lessor = Lessor::default();
        lessor.start_all_timers(Duration::ZERO, now);
        for (id, ttl) in leases {
            lessor.grant(*id, *ttl, now);
        }
        lessor
    }

    #[test]
    fn a_lease_ends_at_its_time_and_is_told_of_again() {
        let now = Instant::now();
        let mut lessor = build_primary_lessor(&[(1, 5), (2, 10)], now);
        assert_eq!(lessor.take_expired(now + SECOND * 4), NO_LEASES);
        assert_eq!(lessor.take_expired(now + SECOND * 5), [1]);
        assert_eq!(lessor.take_expired(now + SECOND * 6), NO_LEASES);
        assert_eq!(
            lessor.take_expired(now + SECOND * 8),
            [1],
            "it is still there"
        );
        lessor.revoke(1);
        assert_eq!(lessor.take_expired(now + SECOND * 20), [2]);
    }

    #[test]
    fn a_renewal_counts_from_now_and_comes_too_late_for_what_has_expired() {
        let now = Instant::now();
        let mut lessor = build_primary_lessor(&[(1, 5)], now);
        assert_eq!(
            lessor.renew(1, now + SECOND * 4),
            KeepAliveOutcome::Renewed(5)
        );
        assert_eq!(lessor.remaining_time(1, now + SECOND * 6), Some(SECOND * 3));
        assert_eq!(lessor.take_expired(now + SECOND * 8), NO_LEASES);
        assert_eq!(lessor.renew(1, now + SECOND * 9), KeepAliveOutcome::Ending);
        assert_eq!(lessor.renew(7, now), KeepAliveOutcome::Unknown);
    }

    #[test]
    fn only_the_leader_lets_leases_run_and_a_new_one_lets_them_begin_anew() {
        let now = Instant::now();
        let mut lessor = build_primary_lessor(&[(1, 5)], now);
        lessor.stop_all_timers();
        assert_eq!(lessor.take_expired(now + SECOND * 100), NO_LEASES);
        assert_eq!(lessor.renew(1, now), KeepAliveOutcome::NotLeader);
        assert_eq!(lessor.remaining_time(1, now), None);
        lessor.grant(2, 3, now);
        let later = now + SECOND * 100;
        lessor.start_all_timers(SECOND, later);
        assert_eq!(lessor.remaining_time(1, later), Some(SECOND * 6));
        assert_eq!(lessor.take_expired(later + SECOND * 5), [2]);
        assert_eq!(lessor.take_expired(later + SECOND * 6), [1]);
        assert_eq!(lessor.ids_by_deadline(), [2, 1]);
    }

    #[test]
    fn many_leases_of_one_time_end_no_faster_than_the_rate() {
        let now = Instant::now();
        let mut lessor = Lessor::default();
        lessor.replace_leases((1..=5000).map(|id| (id, 10)), now);
        lessor.start_all_timers(Duration::ZERO, now);
        assert_eq!(
            lessor.take_expired(now + SECOND * 100).len(),
            MAX_REVOKES_PER_SECOND / 2
        );
        lessor.start_all_timers(Duration::ZERO, now);
        let within = |from: u32, to: u32| {
            let times = lessor.due.iter().map(|(due, _)| *due - now);
            times
                .filter(|left| (SECOND * from..SECOND * to).contains(left))
                .count()
        };
        assert_eq!(within(0, 10), 0, "none ends early");
        assert!(
            within(10, 11) <= MAX_REVOKES_PER_SECOND,
            "{}",
            within(10, 11)
        );
        assert_eq!(within(10, 60), 5000);
    }

    #[test]
    fn the_longest_lease_of_all_ends_some_day() {
        let now = Instant::now();
        let mut lessor =
            build_primary_lessor(&[(1, netpipe_store::state::MAX_LEASE_TTL_SECS)], now);
        lessor.start_all_timers(SECOND, now);
        assert!(lessor.remaining_time(1, now) > Some(SECOND * u32::MAX));
    }
}
