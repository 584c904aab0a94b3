//! The timers of the leases in `netpipe kv serve` (etcd: `server/lease/lessor.go`).
//!
//! Renewals are frequent, so they write nothing: the deadlines are in the memory of the leader's
//! `Lessor`, the *primary*, on a monotonic clock. A new leader does not know of earlier renewals,
//! so it restarts every lease with its full TTL.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use netpipe_store::LeaseId;

/// The maximum number of expired leases revoked per second.
const MAX_REVOKES_PER_SECOND: usize = 1000;

pub(super) const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The share of `MAX_REVOKES_PER_SECOND` for one check, of which there are two per second.
const MAX_REVOKES_PER_CHECK: usize = MAX_REVOKES_PER_SECOND / 2;

/// The delay before an expired lease that still exists is revoked again.
const REVOKE_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// A cap on timer durations that prevents `Instant` overflow. The longest TTL, 285 years, is well
/// below it.
const MAX_LEASE_DURATION: Duration = Duration::from_secs(20_000_000_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeepAliveOutcome {
    /// The lease was renewed, and expires after this many seconds.
    Renewed(i64),
    Unknown,
    /// The lease has expired, and is about to be revoked.
    Expired,
    NotLeader,
}

#[derive(Debug, Default)]
pub(super) struct Lessor {
    leases: HashMap<LeaseId, LeaseTimer>,
    /// The leases, ordered by when each is next due for revocation.
    due: BTreeSet<(Instant, LeaseId)>,
    /// Whether the timers are running, which they do only on the leader.
    is_primary: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct LeaseTimer {
    /// The granted TTL, in seconds.
    ttl: i64,
    /// When the lease expires; `None` while this member is not the leader.
    deadline: Option<Instant>,
    /// The time under which the lease is listed in `Lessor::due`: its deadline, or the next retry
    /// of its revocation.
    due: Option<Instant>,
}

impl LeaseTimer {
    fn from_ttl(ttl: i64) -> Self {
        Self { ttl, ..Self::default() }
    }
}

/// A period in which the expiring leases are counted, to limit their rate.
struct ExpiryWindow {
    start: Instant,
    end: Instant,
    lease_count: u32,
}

impl ExpiryWindow {
    const LENGTH: Duration = Duration::from_secs(1);
    const TARGET_LEASES: u32 = (MAX_REVOKES_PER_SECOND * 3 / 4) as u32;

    fn new_expiry_window_at(start: Instant) -> Self {
        Self { start, end: start + Self::LENGTH, lease_count: 0 }
    }

    /// Counts a lease, and returns how long to postpone it if the window is full. For example, the
    /// 1500th lease with the same deadline is postponed by 2 s, at 750 leases per second.
    fn count_lease_and_compute_postponement(&mut self, deadline: Instant) -> Option<Duration> {
        self.lease_count += 1;
        if self.lease_count <= Self::TARGET_LEASES {
            return None;
        }

        let offset_at_target_rate = Self::LENGTH * self.lease_count / Self::TARGET_LEASES;
        let current_offset = deadline - self.start;
        let delay = offset_at_target_rate.saturating_sub(current_offset);
        self.end = self.start + delay;
        Some(delay)
    }
}

impl Lessor {
    /// Replaces all leases with `leases`, which are pairs of id and TTL.
    pub(super) fn replace_leases(
        &mut self,
        leases: impl IntoIterator<Item = (LeaseId, i64)>,
        now: Instant,
    ) {
        self.due.clear();
        self.leases = leases.into_iter().map(|(id, ttl)| (id, LeaseTimer::from_ttl(ttl))).collect();
        if self.is_primary {
            self.start_all_timers(Duration::ZERO, now);
        }
    }

    pub(super) fn grant(&mut self, id: LeaseId, ttl: i64, now: Instant) {
        self.leases.insert(id, LeaseTimer::from_ttl(ttl));
        if self.is_primary {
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

    fn restart_timer(&mut self, id: LeaseId, extension: Duration, now: Instant) {
        let Some(lease) = self.leases.get_mut(&id) else {
            return;
        };

        let duration =
            Duration::from_secs(u64::try_from(lease.ttl).unwrap_or(0)).saturating_add(extension);
        let deadline = now + duration.min(MAX_LEASE_DURATION);
        if let Some(previous) = lease.due.replace(deadline) {
            self.due.remove(&(previous, id));
        }
        lease.deadline = Some(deadline);
        self.due.insert((deadline, id));
    }

    /// Restarts the timer of every lease, with its TTL plus `extension`. The extension gives clients
    /// time to find the new leader.
    pub(super) fn start_all_timers(&mut self, extension: Duration, now: Instant) {
        self.is_primary = true;
        let ids: Vec<_> = self.leases.keys().copied().collect();
        for id in ids {
            self.restart_timer(id, extension, now);
        }
        if self.leases.len() >= MAX_REVOKES_PER_SECOND {
            self.spread_deadlines(extension, now);
        }
    }

    /// Spreads out the deadlines, as etcd does, so that leases restarted together do not all expire
    /// together. If more than three quarters of `MAX_REVOKES_PER_SECOND` leases would expire in one
    /// second, the excess is postponed.
    fn spread_deadlines(&mut self, extension: Duration, now: Instant) {
        let sorted: Vec<_> = self.due.iter().copied().collect();
        let Some(&(first_deadline, _)) = sorted.first() else {
            return;
        };

        let mut window = ExpiryWindow::new_expiry_window_at(first_deadline);
        for (deadline, id) in sorted {
            if deadline > window.end {
                window = ExpiryWindow::new_expiry_window_at(deadline);
            }
            if let Some(delay) = window.count_lease_and_compute_postponement(deadline) {
                self.restart_timer(id, delay + extension, now);
            }
        }
    }

    pub(super) fn stop_all_timers(&mut self) {
        self.is_primary = false;
        self.due.clear();
        for lease in self.leases.values_mut() {
            lease.deadline = None;
            lease.due = None;
        }
    }

    pub(super) fn renew(&mut self, id: LeaseId, now: Instant) -> KeepAliveOutcome {
        if !self.is_primary {
            return KeepAliveOutcome::NotLeader;
        }
        let Some(lease) = self.leases.get(&id) else {
            return KeepAliveOutcome::Unknown;
        };
        // It is too late to renew: the revocation may already be on its way through the log.
        if lease.deadline.is_some_and(|deadline| deadline <= now) {
            return KeepAliveOutcome::Expired;
        }

        let ttl = lease.ttl;
        self.restart_timer(id, Duration::ZERO, now);
        KeepAliveOutcome::Renewed(ttl)
    }

    /// Returns a lease's remaining time, or `None` if the lease is unknown or this member is not
    /// the leader.
    pub(super) fn remaining_time(&self, id: LeaseId, now: Instant) -> Option<Duration> {
        let deadline = self.leases.get(&id)?.deadline?;
        Some(deadline.saturating_duration_since(now))
    }

    /// Returns the lease ids, earliest deadline first; ordered by id if this member is not the
    /// leader.
    pub(super) fn ids_by_deadline(&self) -> Vec<LeaseId> {
        let mut leases: Vec<_> = self.leases.iter().collect();
        leases.sort_unstable_by_key(|(id, lease)| (lease.deadline, **id));
        leases.into_iter().map(|(id, _)| *id).collect()
    }

    pub(super) fn is_primary(&self) -> bool {
        self.is_primary
    }

    /// Returns the expired leases, up to the rate limit for one check. Each is returned again after
    /// `REVOKE_RETRY_INTERVAL` unless it has been revoked.
    pub(super) fn reschedule_and_return_expired_leases(&mut self, now: Instant) -> Vec<LeaseId> {
        let mut expired = Vec::new();
        while let Some(&(due, id)) = self.due.first() {
            if due > now || expired.len() >= MAX_REVOKES_PER_CHECK {
                break;
            }
            self.due.remove(&(due, id));
            if let Some(lease) = self.leases.get_mut(&id) {
                let retry_at = now + REVOKE_RETRY_INTERVAL;
                lease.due = Some(retry_at);
                self.due.insert((retry_at, id));
                expired.push(id);
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const NO_LEASES: [LeaseId; 0] = [];

    /// Returns a leader's lessor with `leases`, which are pairs of id and TTL in seconds.
    fn build_primary_lessor(leases: &[(LeaseId, i64)], now: Instant) -> Lessor {
        let mut lessor = Lessor::default();
        lessor.start_all_timers(Duration::ZERO, now);
        for (id, ttl) in leases {
            lessor.grant(*id, *ttl, now);
        }
        lessor
    }

    #[test]
    fn an_expired_lease_is_returned_again_until_revoked() {
        let now = Instant::now();
        let mut lessor = build_primary_lessor(&[(1, 5), (2, 10)], now);

        assert_eq!(lessor.reschedule_and_return_expired_leases(now + SECOND * 4), NO_LEASES);
        assert_eq!(lessor.reschedule_and_return_expired_leases(now + SECOND * 5), [1]);
        assert_eq!(lessor.reschedule_and_return_expired_leases(now + SECOND * 6), NO_LEASES);
        assert_eq!(
            lessor.reschedule_and_return_expired_leases(now + SECOND * 8),
            [1],
            "it is still there"
        );
        lessor.revoke(1);
        assert_eq!(lessor.reschedule_and_return_expired_leases(now + SECOND * 20), [2]);
    }

    #[test]
    fn renewal_restarts_the_ttl_unless_the_lease_has_expired() {
        let now = Instant::now();
        let mut lessor = build_primary_lessor(&[(1, 5)], now);

        assert_eq!(lessor.renew(1, now + SECOND * 4), KeepAliveOutcome::Renewed(5));
        assert_eq!(lessor.remaining_time(1, now + SECOND * 6), Some(SECOND * 3));
        assert_eq!(lessor.reschedule_and_return_expired_leases(now + SECOND * 8), NO_LEASES);
        assert_eq!(lessor.renew(1, now + SECOND * 9), KeepAliveOutcome::Expired);
        assert_eq!(lessor.renew(7, now), KeepAliveOutcome::Unknown);
    }

    #[test]
    fn timers_run_only_on_the_leader_and_restart_on_a_new_leader() {
        let now = Instant::now();
        let mut lessor = build_primary_lessor(&[(1, 5)], now);

        lessor.stop_all_timers();
        assert_eq!(lessor.reschedule_and_return_expired_leases(now + SECOND * 100), NO_LEASES);
        assert_eq!(lessor.renew(1, now), KeepAliveOutcome::NotLeader);
        assert_eq!(lessor.remaining_time(1, now), None);

        lessor.grant(2, 3, now);
        let later = now + SECOND * 100;
        lessor.start_all_timers(SECOND, later);
        assert_eq!(lessor.remaining_time(1, later), Some(SECOND * 6));
        assert_eq!(lessor.reschedule_and_return_expired_leases(later + SECOND * 5), [2]);
        assert_eq!(lessor.reschedule_and_return_expired_leases(later + SECOND * 6), [1]);
        assert_eq!(lessor.ids_by_deadline(), [2, 1]);
    }

    #[test]
    fn equal_deadlines_are_spread_to_respect_the_revoke_rate() {
        let now = Instant::now();
        let mut lessor = Lessor::default();
        lessor.replace_leases((1..=5000).map(|id| (id, 10)), now);
        lessor.start_all_timers(Duration::ZERO, now);

        assert_eq!(
            lessor.reschedule_and_return_expired_leases(now + SECOND * 100).len(),
            MAX_REVOKES_PER_SECOND / 2
        );

        lessor.start_all_timers(Duration::ZERO, now);
        let count_due_between = |from: u32, to: u32| {
            lessor
                .due
                .iter()
                .map(|(due, _)| *due - now)
                .filter(|remaining| (SECOND * from..SECOND * to).contains(remaining))
                .count()
        };

        assert_eq!(count_due_between(0, 10), 0, "none ends early");
        assert!(
            count_due_between(10, 11) <= MAX_REVOKES_PER_SECOND,
            "{}",
            count_due_between(10, 11)
        );
        assert_eq!(count_due_between(10, 60), 5000);
    }

    #[test]
    fn the_maximum_ttl_does_not_overflow() {
        let now = Instant::now();
        let mut lessor =
            build_primary_lessor(&[(1, netpipe_store::state::MAX_LEASE_TTL_SECS)], now);
        lessor.start_all_timers(SECOND, now);
        assert!(lessor.remaining_time(1, now) > Some(SECOND * u32::MAX));
    }
}
