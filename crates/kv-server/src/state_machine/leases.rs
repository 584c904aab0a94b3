//! Leases as the services and the leader see them.

use std::future::Future;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;

use super::StateMachine;
use super::lessor::{EXPIRY_CHECK_INTERVAL, KeepAliveOutcome};
use crate::EtcdError;
use crate::error::EtcdResult;
use netpipe_store::{KvResult, LeaseId, LeaseTtl};

/// How many ends of leases are under way at once (etcd: `maxPendingRevokes`).
const MAX_PENDING_REVOKES: usize = 16;

impl StateMachine {
    /// This member leads from now on: leases run, `extend` longer than they were granted for.
    /// To be called when all of the earlier leaders' entries are applied.
    pub fn start_lease_timers(&self, extend: Duration) {
        self.lock_state()
            .lessor
            .start_all_timers(extend, Instant::now());
    }

    pub fn stop_lease_timers(&self) {
        let mut state = self.lock_state();
        state.lessor.stop_all_timers();
        state.lease_ended.notify_waiters();
    }

    /// Whether [`StateMachine::start_lease_timers`] was called, and [`StateMachine::stop_lease_timers`] was not since.
    pub fn is_primary_lessor(&self) -> bool {
        self.lock_state().lessor.is_primary()
    }

    /// Renews a lease, for the leader alone; returns its TTL in seconds, or 0 if there is none. It
    /// enters no log. The end of a lease that has expired is waited for.
    ///
    /// # Errors
    /// [`EtcdError::NotLeader`]: the leader is to be asked.
    pub async fn lease_keepalive(&self, id: LeaseId) -> EtcdResult<i64> {
        loop {
            let ended = {
                let mut state = self.lock_state();
                match state.lessor.renew(id, Instant::now()) {
                    KeepAliveOutcome::Renewed(ttl) => return Ok(ttl),
                    KeepAliveOutcome::Unknown => return Ok(0),
                    KeepAliveOutcome::NotLeader => return Err(EtcdError::NotLeader),
                    KeepAliveOutcome::Ending => state.lease_ended.clone().notified_owned(),
                }
            };
            ended.await;
        }
    }

    /// Returns the remaining time of a lease, −1 for an unknown one, with its keys if `keys` is
    /// set. Only the leader's answer is exact: the others do not know when a lease was renewed, and
    /// tell the TTL that was granted.
    pub fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> KvResult<LeaseTtl> {
        let state = self.lock_state();
        let mut lease = state.reader()?.lease_time_to_live(id, keys)?;
        if lease.ttl >= 0
            && let Some(left) = state.lessor.remaining_time(id, Instant::now())
        {
            lease.ttl = i64::try_from(left.as_secs()).unwrap_or(i64::MAX);
        }
        Ok(lease)
    }

    /// Returns the ids of the leases; those of the leader are sorted by their ends.
    pub fn lease_ids(&self) -> Vec<LeaseId> {
        self.lock_state().lessor.ids_by_deadline()
    }

    /// Has the leases that expire while this member leads revoked, for as long as the future is
    /// polled: `revoke` proposes [`crate::StateMachineOperation::LeaseRevoke`]. Failed revocations are tried
    /// again.
    pub async fn run_lease_expiry_loop<F: Future<Output = ()>>(
        &self,
        revoke: impl Fn(LeaseId) -> F,
    ) {
        let mut clock = tokio::time::interval(EXPIRY_CHECK_INTERVAL);
        clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            clock.tick().await;
            let expired = self.lock_state().lessor.take_expired(Instant::now());
            futures_util::stream::iter(expired)
                .for_each_concurrent(MAX_PENDING_REVOKES, &revoke)
                .await;
        }
    }
}
