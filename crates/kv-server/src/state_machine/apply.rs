//! Applies Raft commands to the state.
//!
//! A command succeeds or is rejected identically on every member. A disk error is local, so it
//! stops this member, whose state would otherwise diverge.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use super::alarms;
use super::state::{ALARMS_KEY, AUTH_KEY_PREFIX, AppliedStoreData, DOWNGRADE_KEY};
use crate::auth::{AuthCommand, UserIdentity};
use crate::error::EtcdResult;
use crate::{ApplyOutcome, ApplyResponse, EtcdError, RaftCommand, StateMachineOperation, stats};
use netpipe_store::state::{KvEvent, MvccWriter};
use netpipe_store::{KvError, KvResult};

type ApplyResult = EtcdResult<ApplyResponse>;

impl AppliedStoreData {
    /// Applies the command at log index `index`. After a storage failure, this and all later calls
    /// fail.
    pub(super) fn apply(&mut self, index: u64, command: &RaftCommand) -> io::Result<ApplyOutcome> {
        self.check_not_failed()?;
        let result = match self.try_apply(index, command) {
            Ok(result) => result,
            Err(error) => {
                let reason = error.to_string();
                self.failure = Some(reason.clone());
                return Err(io::Error::other(reason));
            }
        };

        if self.auth.enabled() {
            self.auth.set_applied_index(index);
        }
        Ok(ApplyOutcome {
            revision: self.revision,
            result,
        })
    }

    /// Applies a command. The outer error is a storage failure, and the inner error is a rejection
    /// that is returned to the client.
    fn try_apply(&mut self, index: u64, command: &RaftCommand) -> KvResult<ApplyResult> {
        if let Err(error) = self.check_permissions_and_alarms(command)? {
            return Ok(Err(error));
        }

        match &*command.change {
            StateMachineOperation::Auth(change) => {
                Ok(self.apply_auth_command(index, &command.identity, change))
            }
            StateMachineOperation::Alarm(request) => {
                let (affected, changed) = alarms::apply_alarm_request(&mut self.alarms, *request);
                if changed {
                    let row = alarms::encode_alarm_set(&self.alarms)?;
                    self.tables.set_system_row(ALARMS_KEY, Some(&row));
                }
                Ok(Ok(ApplyResponse::Alarms(affected)))
            }
            StateMachineOperation::Downgrade(enabled) => {
                self.tables
                    .set_system_row(DOWNGRADE_KEY, enabled.then_some(&[1]));
                Ok(Ok(ApplyResponse::Done))
            }
            change => match self.apply_kv_change(change) {
                Ok(response) => {
                    self.track_lease_or_compaction(change, &response);
                    Ok(Ok(response))
                }
                Err(KvError::Storage(error)) => Err(KvError::Storage(error)),
                Err(error) => Ok(Err(error.into())),
            },
        }
    }

    fn apply_auth_command(
        &mut self,
        index: u64,
        identity: &UserIdentity,
        command: &AuthCommand,
    ) -> ApplyResult {
        let updates = self.auth.apply(index, identity, command)?;
        for (key, row) in &updates.rows {
            self.tables
                .set_system_row(&[AUTH_KEY_PREFIX, key].concat(), row.as_deref());
        }
        Ok(updates
            .token
            .map_or(ApplyResponse::Done, ApplyResponse::Token))
    }

    /// Checks whether a command may be applied. The inner error is the rejection.
    fn check_permissions_and_alarms(&self, command: &RaftCommand) -> KvResult<EtcdResult> {
        if self.auth.enabled()
            && let Err(rejection) = self.check_permissions(command)?
        {
            return Ok(Err(rejection));
        }
        Ok(alarms::reject_write_blocked_by_alarm(
            &self.alarms,
            &command.change,
        ))
    }

    fn check_permissions(&self, command: &RaftCommand) -> KvResult<EtcdResult> {
        // The `lease_keys` callback can only return an `EtcdError`, which would count as rejecting
        // the command. Save any storage error here instead, and return it as a failure after the
        // check.
        let storage_error = Cell::new(None);
        let lease_keys = |id| match self
            .reader()
            .and_then(|reader| reader.lease_time_to_live(id, true))
        {
            Ok(lease) => Ok(lease.keys),
            Err(error) => {
                let etcd_error = EtcdError::internal(&error);
                storage_error.set(Some(error));
                Err(etcd_error)
            }
        };

        let auth = self.auth.state();
        let result = auth.check_change(&command.identity, &command.change, &lease_keys);
        match storage_error.take() {
            Some(error) => Err(error),
            None => Ok(result),
        }
    }

    /// Applies a change to keys or leases atomically, and notifies the observer of its events.
    fn apply_kv_change(&mut self, change: &StateMachineOperation) -> KvResult<ApplyResponse> {
        let observer = self
            .observer
            .clone()
            .filter(|observer| observer.needs_events());
        // Pass 0 as the current time, so that no lease expires here. Only the leader expires
        // leases, by proposing `LeaseRevoke`.
        let mut writer = MvccWriter::begin_and_expire_leases(&mut self.tables, 0)?;
        if observer.is_some() {
            writer.start_collecting_events();
        }

        let response = apply_txn_compact_or_lease_op(&mut writer, change)?;
        if let ApplyResponse::Txn(txn_response) = &response {
            stats::count_txn_and_its_ops(&txn_response.responses);
        }

        let events = writer.take_events();
        self.revision = writer.revision();
        if alarms::needs_storage_space(change) {
            self.last_growth_revision = self.revision;
        }
        writer.finish();

        if let Some(observer) = observer
            && !events.is_empty()
        {
            observer.on_events_applied(self.revision, &Arc::<[KvEvent]>::from(events));
        }
        Ok(response)
    }

    /// Updates the lease timers after a lease grant or revoke. After a compaction, marks the
    /// compacted rows for deletion by the following checkpoints.
    fn track_lease_or_compaction(
        &mut self,
        change: &StateMachineOperation,
        response: &ApplyResponse,
    ) {
        match (change, response) {
            (_, ApplyResponse::Lease(lease)) => {
                self.lessor.grant(lease.id, lease.ttl, Instant::now());
            }
            (StateMachineOperation::LeaseRevoke(id), _) => {
                self.lessor.revoke(*id);
                self.lease_ended.notify_waiters();
            }
            (StateMachineOperation::Compact(_), _) => self.needs_sweep = true,
            _ => {}
        }
    }
}

/// Executes a transaction, compaction or lease operation. All checks run before anything is
/// changed.
fn apply_txn_compact_or_lease_op(
    writer: &mut MvccWriter<'_>,
    change: &StateMachineOperation,
) -> KvResult<ApplyResponse> {
    Ok(match change {
        StateMachineOperation::Txn(txn) => ApplyResponse::Txn(writer.txn(txn)?),
        StateMachineOperation::Compact(revision) => {
            writer.mark_compacted(*revision)?;
            ApplyResponse::Done
        }
        StateMachineOperation::LeaseGrant { id, ttl } => {
            ApplyResponse::Lease(writer.lease_grant(*ttl, *id)?)
        }
        StateMachineOperation::LeaseRevoke(id) => {
            writer.lease_revoke(*id)?;
            ApplyResponse::Done
        }
        // `try_apply` handles these operations, which affect neither keys nor leases.
        StateMachineOperation::Auth(_)
        | StateMachineOperation::Alarm(_)
        | StateMachineOperation::Downgrade(_) => ApplyResponse::Done,
    })
}
