//! Alarms: what a member has found out that all must heed.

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
    /// A member's store has grown to its quota: nothing more is stored.
    NoSpace,
    /// A member's state is not that of the others: nothing is answered.
    Corrupt,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberAlarm {
    pub kind: AlarmKind,
    pub member: MemberId,
}

/// A request about the alarms (etcd: `AlarmRequest`). The answer has the alarms concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlarmRequest {
    /// Tell those of a kind; of `None` all.
    Get(Option<AlarmKind>),
    Raise(MemberAlarm),
    End(MemberAlarm),
}

pub(super) type AlarmSet = BTreeSet<MemberAlarm>;

pub(super) fn encode_alarm_set(alarms: &AlarmSet) -> KvResult<Vec<u8>> {
    postcard::to_stdvec(alarms).map_err(|cause| {
        KvError::from_storage_error(Error::failed("cannot write the alarms").with_cause(cause))
    })
}

impl MemberAlarm {
    /// Reads etcd's message; `None` if it is of a kind that means nothing.
    pub(super) fn from_proto(message: &pb::AlarmMember) -> Option<Self> {
        let kind = match message.alarm() {
            pb::AlarmType::None => return None,
            pb::AlarmType::Nospace => AlarmKind::NoSpace,
            pb::AlarmType::Corrupt => AlarmKind::Corrupt,
        };
        Some(Self {
            kind,
            member: message.member_id,
        })
    }
}

impl From<MemberAlarm> for pb::AlarmMember {
    fn from(alarm: MemberAlarm) -> Self {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => pb::AlarmType::Nospace,
            AlarmKind::Corrupt => pb::AlarmType::Corrupt,
        };
        Self {
            member_id: alarm.member,
            alarm: kind.into(),
        }
    }
}

/// Answers, and changes the alarms; returns whether they did.
pub(super) fn apply_alarm_request(
    alarms: &mut AlarmSet,
    request: AlarmRequest,
) -> (Vec<MemberAlarm>, bool) {
    match request {
        AlarmRequest::Get(kind) => {
            let asked = alarms
                .iter()
                .filter(|alarm| kind.is_none_or(|k| k == alarm.kind));
            (asked.copied().collect(), false)
        }
        AlarmRequest::Raise(alarm) => (vec![alarm], alarms.insert(alarm)),
        AlarmRequest::End(alarm) if alarms.remove(&alarm) => (vec![alarm], true),
        AlarmRequest::End(_) => (Vec::new(), false),
    }
}

/// Refuses a change that the alarms do not allow (etcd: `applierV3Capped`, `applierV3Corrupt`).
pub(super) fn reject_write_blocked_by_alarm(
    alarms: &AlarmSet,
    change: &StateMachineOperation,
) -> EtcdResult {
    if alarms.is_empty() {
        return Ok(());
    }
    let on = |kind| alarms.iter().any(|alarm| alarm.kind == kind);
    match change {
        StateMachineOperation::Txn(_)
        | StateMachineOperation::Compact(_)
        | StateMachineOperation::LeaseGrant { .. }
        | StateMachineOperation::LeaseRevoke(_)
            if on(AlarmKind::Corrupt) =>
        {
            Err(EtcdError::Corrupt)
        }
        change if needs_storage_space(change) && on(AlarmKind::NoSpace) => Err(EtcdError::NoSpace),
        _ => Ok(()),
    }
}

/// Whether a change adds something that takes room.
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
