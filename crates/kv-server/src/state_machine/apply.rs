//! Applies one command from the Raft log.
//!
//! A *rejected* command, such as a put with an unknown lease, fails identically on every member,
//! and the client gets the error. A disk error is local, so it stops this member, whose data would
//! otherwise diverge.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use super::alarms::{self, AlarmRequest};
use super::state::{ALARMS_KEY, AUTH_KEY_PREFIX, AppliedStoreData, DOWNGRADE_KEY};
use crate::auth::{AuthCommand, UserIdentity};
use crate::error::EtcdResult;
use crate::{ApplyOutcome, ApplyResponse, EtcdError, RaftCommand, StateMachineOperation, stats};
use netpipe_store::state::{KvEvent, MvccWriter};
use netpipe_store::{KvError, KvResult, LeaseId};

/// The value of the row that is stored under `DOWNGRADE_KEY` while a downgrade is in progress. Only
/// the row's presence matters.
const DOWNGRADE_ROW: &[u8] = &[1];

enum ApplyError {
    /// The command is invalid or not allowed. The client gets this error.
    Rejected(EtcdError),
    Storage(KvError),
}

impl AppliedStoreData {
    /// Applies the command at log index `index`. After a storage failure, this and all later calls
    /// fail.
    pub(super) fn apply(&mut self, index: u64, command: &RaftCommand) -> io::Result<ApplyOutcome> {
        self.check_not_failed()?;
        let result = match self.authorize_and_apply_raft_command(index, command) {
            Ok(response) => Ok(response),
            Err(ApplyError::Rejected(error)) => Err(error),
            Err(ApplyError::Storage(error)) => {
                let reason = error.to_string();
                self.failure = Some(reason.clone());
                return Err(io::Error::other(reason));
            }
        };

        if self.auth.enabled() {
            self.auth.set_applied_index(index);
        }
        Ok(ApplyOutcome { revision: self.revision, result })
    }

    fn authorize_and_apply_raft_command(
        &mut self,
        index: u64,
        command: &RaftCommand,
    ) -> Result<ApplyResponse, ApplyError> {
        if self.auth.enabled() {
            self.check_permissions(command)?;
        }
        alarms::reject_write_blocked_by_alarm(&self.alarms, &command.change)
            .map_err(ApplyError::Rejected)?;

        match &*command.change {
            StateMachineOperation::Auth(change) => self
                .apply_auth_command(index, &command.identity, change)
                .map_err(ApplyError::Rejected),
            StateMachineOperation::Alarm(request) => {
                self.apply_alarm_request(*request).map_err(ApplyError::Storage)
            }
            StateMachineOperation::Downgrade(is_downgrading) => {
                let row = is_downgrading.then_some(DOWNGRADE_ROW);
                self.tables.set_system_row(DOWNGRADE_KEY, row);
                Ok(ApplyResponse::Done)
            }
            change => {
                let response =
                    self.apply_kv_change(change).map_err(kv_error_to_rejection_or_storage_error)?;
                self.update_lease_timers_or_request_sweep(change, &response);
                Ok(response)
            }
        }
    }

    fn check_permissions(&self, command: &RaftCommand) -> Result<(), ApplyError> {
        // The `lease_keys` callback can only return an `EtcdError`, which would count as rejecting
        // the command. Save any storage error here instead, and return it after the check.
        let storage_error = Cell::new(None);
        let lease_keys = |id| match self.read_lease_keys(id) {
            Ok(keys) => Ok(keys),
            Err(error) => {
                let etcd_error = EtcdError::internal(&error);
                storage_error.set(Some(error));
                Err(etcd_error)
            }
        };

        let auth = self.auth.state();
        let result =
            auth.check_state_change_permission(&command.identity, &command.change, &lease_keys);
        match storage_error.take() {
            Some(error) => Err(ApplyError::Storage(error)),
            None => result.map_err(ApplyError::Rejected),
        }
    }

    fn read_lease_keys(&self, id: LeaseId) -> KvResult<Vec<Vec<u8>>> {
        let with_keys = true;
        Ok(self.reader()?.lease_time_to_live(id, with_keys)?.keys)
    }

    fn apply_auth_command(
        &mut self,
        index: u64,
        identity: &UserIdentity,
        command: &AuthCommand,
    ) -> EtcdResult<ApplyResponse> {
        let updates = self.auth.apply(index, identity, command)?;
        for (key, row) in &updates.rows {
            self.tables.set_system_row(&[AUTH_KEY_PREFIX, key].concat(), row.as_deref());
        }
        Ok(updates.token.map_or(ApplyResponse::Done, ApplyResponse::Token))
    }

    fn apply_alarm_request(&mut self, request: AlarmRequest) -> KvResult<ApplyResponse> {
        let (affected, changed) = alarms::apply_alarm_request(&mut self.alarms, request);
        if changed {
            let row = alarms::encode_alarm_set(&self.alarms)?;
            self.tables.set_system_row(ALARMS_KEY, Some(&row));
        }
        Ok(ApplyResponse::Alarms(affected))
    }

    /// Applies a change to keys or leases atomically, and passes its events to the observer, which
    /// serves watches.
    fn apply_kv_change(&mut self, change: &StateMachineOperation) -> KvResult<ApplyResponse> {
        // Collecting events takes time, so skip it while nobody watches.
        let observer = self.observer.clone().filter(|observer| observer.needs_events());
        // The tables can expire leases by the clock, but the members' clocks differ. So pass a time
        // before every deadline. The leader expires leases instead, by proposing `LeaseRevoke`.
        let before_any_expiry = 0;
        let mut writer = MvccWriter::begin_and_expire_leases(&mut self.tables, before_any_expiry)?;
        if observer.is_some() {
            writer.start_collecting_events();
        }

        let response = apply_txn_compact_or_lease_op(&mut writer, change)?;
        if let ApplyResponse::Txn(txn_response) = &response {
            stats::increment_txn_and_op_metrics(&txn_response.responses);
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

    fn update_lease_timers_or_request_sweep(
        &mut self,
        change: &StateMachineOperation,
        response: &ApplyResponse,
    ) {
        if let ApplyResponse::Lease(lease) = response {
            self.lessor.grant(lease.id, lease.ttl, Instant::now());
        }
        match change {
            StateMachineOperation::LeaseRevoke(id) => {
                self.lessor.revoke(*id);
                self.lease_ended.notify_waiters();
            }
            StateMachineOperation::Compact(_) => self.needs_sweep = true,
            _ => {}
        }
    }
}

fn kv_error_to_rejection_or_storage_error(error: KvError) -> ApplyError {
    match error {
        KvError::Storage(_) => ApplyError::Storage(error),
        _ => ApplyError::Rejected(error.into()),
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
            writer.set_compacted_revision_without_purging(*revision)?;
            ApplyResponse::Done
        }
        StateMachineOperation::LeaseGrant { id, ttl } => {
            ApplyResponse::Lease(writer.lease_grant(*ttl, *id)?)
        }
        StateMachineOperation::LeaseRevoke(id) => {
            writer.lease_revoke(*id)?;
            ApplyResponse::Done
        }
        // `authorize_and_apply_raft_command` handles these operations, which affect neither keys nor leases.
        StateMachineOperation::Auth(_)
        | StateMachineOperation::Alarm(_)
        | StateMachineOperation::Downgrade(_) => ApplyResponse::Done,
    })
}
