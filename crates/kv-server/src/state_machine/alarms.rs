//! Alarms: replicated flags with which one member makes the whole cluster reject writes.
//!
//! A member that reaches its quota cannot just skip further puts, because its data would then
//! differ from the others'. So it raises an alarm through the Raft log, and from that entry on all
//! members reject puts alike.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::error::EtcdResult;
use crate::{EtcdError, MemberId, StateMachineOperation};
use netpipe_base::Error;
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::{KvError, KvResult, Op, Txn};

/// The reason of an alarm (etcd: `AlarmType`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AlarmKind {
    /// A member's database has reached its quota. Puts, transactions that contain a put, and lease
    /// grants are rejected.
    NoSpace,
    /// A member's data differs from the leader's. All changes to keys and leases are rejected.
    Corrupt,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberAlarm {
    pub kind: AlarmKind,
    pub member: MemberId,
}

/// A request to list, raise or disarm alarms (etcd: `AlarmRequest`). The response lists the
/// affected alarms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlarmRequest {
    /// Lists the alarms of one kind, or all alarms for `None`.
    Get(Option<AlarmKind>),
    Raise(MemberAlarm),
    End(MemberAlarm),
}

pub(super) type AlarmSet = BTreeSet<MemberAlarm>;

/// Applies an alarm request. Returns the alarms for the response, and whether the set changed.
pub(super) fn apply_alarm_request(
    alarms: &mut AlarmSet,
    request: AlarmRequest,
) -> (Vec<MemberAlarm>, bool) {
    match request {
        AlarmRequest::Get(kind) => {
            let matching = alarms
                .iter()
                .filter(|alarm| kind.is_none_or(|kind_filter| kind_filter == alarm.kind));
            (matching.copied().collect(), false)
        }
        AlarmRequest::Raise(alarm) => {
            let is_new = alarms.insert(alarm);
            (vec![alarm], is_new)
        }
        AlarmRequest::End(alarm) => {
            let was_raised = alarms.remove(&alarm);
            let affected = if was_raised { vec![alarm] } else { Vec::new() };
            (affected, was_raised)
        }
    }
}

/// Rejects a change that an active alarm blocks (etcd: `applierV3Capped`, `applierV3Corrupt`).
pub(super) fn reject_write_blocked_by_alarm(
    alarms: &AlarmSet,
    change: &StateMachineOperation,
) -> EtcdResult {
    if alarms.is_empty() {
        return Ok(());
    }

    let is_raised = |kind| alarms.iter().any(|alarm| alarm.kind == kind);
    let changes_keys_or_leases = matches!(
        change,
        StateMachineOperation::Txn(_)
            | StateMachineOperation::Compact(_)
            | StateMachineOperation::LeaseGrant { .. }
            | StateMachineOperation::LeaseRevoke(_)
    );
    if changes_keys_or_leases && is_raised(AlarmKind::Corrupt) {
        return Err(EtcdError::Corrupt);
    }
    if needs_storage_space(change) && is_raised(AlarmKind::NoSpace) {
        return Err(EtcdError::NoSpace);
    }
    Ok(())
}

/// Returns whether a change may add data: a put, or a lease grant.
pub fn needs_storage_space(change: &StateMachineOperation) -> bool {
    match change {
        StateMachineOperation::Txn(txn) => txn_contains_put(txn),
        StateMachineOperation::LeaseGrant { .. } => true,
        _ => false,
    }
}

fn txn_contains_put(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put(_) => true,
        Op::Txn(nested) => txn_contains_put(nested),
        Op::DeleteRange(_) | Op::Range(_) => false,
    })
}

pub(super) fn encode_alarm_set(alarms: &AlarmSet) -> KvResult<Vec<u8>> {
    postcard::to_vec(alarms).map_err(|cause| {
        KvError::from_storage_error(Error::failed("cannot write the alarms").with_cause(cause))
    })
}

impl MemberAlarm {
    /// Converts etcd's `AlarmMember` message. Returns `None` for the alarm type `NONE`.
    pub(super) fn from_proto(message: &pb::AlarmMember) -> Option<Self> {
        let kind = match message.alarm() {
            pb::AlarmType::None => return None,
            pb::AlarmType::Nospace => AlarmKind::NoSpace,
            pb::AlarmType::Corrupt => AlarmKind::Corrupt,
        };
        Some(Self { kind, member: message.member_id })
    }
}

impl From<MemberAlarm> for pb::AlarmMember {
    fn from(alarm: MemberAlarm) -> Self {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => pb::AlarmType::Nospace,
            AlarmKind::Corrupt => pb::AlarmType::Corrupt,
        };
        Self { member_id: alarm.member, alarm: kind.into() }
    }
}
