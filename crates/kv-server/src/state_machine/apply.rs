//! Applies commands.
//!
//! A command is refused or done, and the result is the same on every member. An error of the disk
//! is different: then this member must stop, or it would have another state than the others.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use super::alarms;
use super::state::{ALARMS_KEY, AUTH_KEY_PREFIX, AppliedStoreData, DOWNGRADE_KEY};
use crate::error::EtcdResult;
use crate::{ApplyOutcome, ApplyResponse, EtcdError, RaftCommand, StateMachineOperation, stats};
use netpipe_store::state::{KvEvent, MvccWriter};
use netpipe_store::{KvError, KvResult};

type ApplyResult = EtcdResult<ApplyResponse>;

impl AppliedStoreData {
    pub(super) fn apply(&mut self, index: u64, command: &RaftCommand) -> io::Result<ApplyOutcome> {
        self.check_not_failed()?;
        let result = match self.try_apply(index, command) {
            Ok(result) => result,
            Err(error) => {
                let why = error.to_string();
                self.broken = Some(why.clone());
                return Err(io::Error::other(why));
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

    fn try_apply(&mut self, index: u64, command: &RaftCommand) -> KvResult<ApplyResult> {
        if let Err(refused) = self.check_permissions_and_alarms(command)? {
            return Ok(Err(refused));
        }
        match &*command.change {
            StateMachineOperation::Auth(change) => {
                let applied = match self.auth.apply(index, &command.identity, change) {
                    Ok(applied) => applied,
                    Err(refused) => return Ok(Err(refused)),
                };
                for (key, row) in &applied.rows {
                    self.tables
                        .set_system_row(&[AUTH_KEY_PREFIX, key].concat(), row.as_deref());
                }
                Ok(Ok(applied
                    .token
                    .map_or(ApplyResponse::Done, ApplyResponse::Token)))
            }
            StateMachineOperation::Alarm(request) => {
                let (told, changed) = alarms::apply_alarm_request(&mut self.alarms, *request);
                if changed {
                    let row = alarms::encode_alarm_set(&self.alarms)?;
                    self.tables.set_system_row(ALARMS_KEY, Some(&row));
                }
                Ok(Ok(ApplyResponse::Alarms(told)))
            }
            StateMachineOperation::Downgrade(on) => {
                self.tables
                    .set_system_row(DOWNGRADE_KEY, on.then_some(&[1]));
                Ok(Ok(ApplyResponse::Done))
            }
            change => match self.apply_kv_change(change) {
                Ok(reply) => {
                    self.track_lease_or_compaction(change, &reply);
                    Ok(Ok(reply))
                }
                Err(KvError::Storage(error)) => Err(KvError::Storage(error)),
                Err(refused) => Ok(Err(refused.into())),
            },
        }
    }

    fn check_permissions_and_alarms(&self, command: &RaftCommand) -> KvResult<EtcdResult> {
        if self.auth.enabled() {
            let failed = Cell::new(None);
            let keys = |id| {
                let reader = self.reader();
                let lease = reader.and_then(|reader| reader.lease_time_to_live(id, true));
                lease.map(|lease| lease.keys).map_err(|error| {
                    let told = EtcdError::internal(&error);
                    failed.set(Some(error));
                    told
                })
            };
            let auth = self.auth.state();
            let checked = auth.check_change(&command.identity, &command.change, &keys);
            if let Some(error) = failed.take() {
                return Err(error);
            }
            if checked.is_err() {
                return Ok(checked);
            }
        }
        Ok(alarms::reject_write_blocked_by_alarm(
            &self.alarms,
            &command.change,
        ))
    }

    /// Changes keys and leases, all of it or nothing.
    fn apply_kv_change(&mut self, asked: &StateMachineOperation) -> KvResult<ApplyResponse> {
        let observer = self
            .observer
            .clone()
            .filter(|observer| observer.needs_events());
        let mut writer = MvccWriter::begin_and_expire_leases(&mut self.tables, 0)?;
        if observer.is_some() {
            writer.start_collecting_events();
        }
        let reply = apply_txn_compact_or_lease_op(&mut writer, asked)?;
        if let ApplyResponse::Txn(done) = &reply {
            stats::count_txn_and_its_ops(&done.responses);
        }
        let events = writer.take_events();
        self.revision = writer.revision();
        if alarms::needs_storage_space(asked) {
            self.stored = self.revision;
        }
        writer.finish();
        if let Some(observer) = observer.filter(|_| !events.is_empty()) {
            observer.on_events_applied(self.revision, &Arc::<[KvEvent]>::from(events));
        }
        Ok(reply)
    }

    /// Lets the lessor know, and the next checkpoint.
    fn track_lease_or_compaction(&mut self, change: &StateMachineOperation, reply: &ApplyResponse) {
        match (change, reply) {
            (_, ApplyResponse::Lease(lease)) => {
                self.lessor.grant(lease.id, lease.ttl, Instant::now());
            }
            (StateMachineOperation::LeaseRevoke(id), _) => {
                self.lessor.revoke(*id);
                self.lease_ended.notify_waiters();
            }
            (StateMachineOperation::Compact(_), _) => self.unswept = true,
            _ => {}
        }
    }
}

/// Makes a change of keys or leases. All reasons for a refusal are checked before anything is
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
        // Not of keys and leases.
        StateMachineOperation::Auth(_)
        | StateMachineOperation::Alarm(_)
        | StateMachineOperation::Downgrade(_) => ApplyResponse::Done,
    })
}
