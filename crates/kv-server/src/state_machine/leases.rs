//! The state machine's interface to the lease timers.
//!
//! Only the leader runs them. It revokes an expired lease through the Raft log, so that all members
//! delete the keys at the same revision, whatever their clocks say.

use std::future::Future;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;

use super::StateMachine;
use super::lessor::{EXPIRY_CHECK_INTERVAL, KeepAliveOutcome};
use crate::EtcdError;
use crate::error::EtcdResult;
use netpipe_store::{KvResult, LeaseId, LeaseTtl};

/// The maximum number of concurrent revocations of expired leases (etcd: `maxPendingRevokes`).
const MAX_PENDING_REVOKES: usize = 16;

impl StateMachine {
    /// Starts the lease timers, each with its TTL plus `extension`. Call this on becoming leader, once
    /// all earlier leaders' entries are applied.
    pub fn start_lease_timers(&self, extension: Duration) {
        self.lock_state().lessor.start_all_timers(extension, Instant::now());
    }

    pub fn stop_lease_timers(&self) {
        let mut state = self.lock_state();
        state.lessor.stop_all_timers();
        state.lease_ended.notify_waiters();
    }

    pub fn is_running_lease_timers(&self) -> bool {
        self.lock_state().lessor.is_primary()
    }

    /// Renews a lease on the leader, without a log entry. Returns its TTL in seconds, or 0 if it
    /// does not exist. For an expired lease, waits until it has been revoked or this member has
    /// lost the leadership.
    ///
    /// # Errors
    ///
    /// [`EtcdError::NotLeader`] if this member's lease timers are not running.
    pub async fn lease_keepalive(&self, id: LeaseId) -> EtcdResult<i64> {
        loop {
            let lease_ended = {
                let mut state = self.lock_state();
                match state.lessor.renew(id, Instant::now()) {
                    KeepAliveOutcome::Renewed(ttl) => return Ok(ttl),
                    KeepAliveOutcome::Unknown => return Ok(0),
                    KeepAliveOutcome::NotLeader => return Err(EtcdError::NotLeader),
                    // Subscribe under the lock, so that a revocation right after it is not missed.
                    KeepAliveOutcome::Expired => state.lease_ended.clone().notified_owned(),
                }
            };
            lease_ended.await;
        }
    }

    /// Returns a lease's remaining time, and its keys if `with_keys` is set. The time is −1 if the
    /// lease does not exist. Only the leader tracks deadlines; other members report the granted
    /// TTL.
    pub fn lease_time_to_live(&self, id: LeaseId, with_keys: bool) -> KvResult<LeaseTtl> {
        let state = self.lock_state();
        let mut lease = state.reader()?.lease_time_to_live(id, with_keys)?;
        let exists = lease.ttl >= 0;
        if exists && let Some(remaining) = state.lessor.remaining_time(id, Instant::now()) {
            lease.ttl = i64::try_from(remaining.as_secs()).unwrap_or(i64::MAX);
        }
        Ok(lease)
    }

    /// Returns the ids of all leases: sorted by deadline on the leader, and otherwise by id.
    pub fn lease_ids(&self) -> Vec<LeaseId> {
        self.lock_state().lessor.ids_by_deadline()
    }

    /// Calls `revoke` for each lease that expires while this member leads, and retries failed
    /// revocations. `revoke` should propose [`crate::StateMachineOperation::LeaseRevoke`]. Never
    /// returns.
    pub async fn run_lease_expiry_loop<F: Future<Output = ()>>(
        &self,
        revoke: impl Fn(LeaseId) -> F,
    ) {
        let mut ticker = tokio::time::interval(EXPIRY_CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        loop {
            ticker.tick().await;
            let expired =
                self.lock_state().lessor.reschedule_and_return_expired_leases(Instant::now());
            futures_util::stream::iter(expired)
                .for_each_concurrent(MAX_PENDING_REVOKES, &revoke)
                .await;
        }
    }
}
