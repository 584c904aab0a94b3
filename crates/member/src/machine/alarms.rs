//! Alarms: what a member has found out that all must heed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::error::Checked;
use crate::{Change, EtcdError, MemberId};
use netpipe_base::Error;
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::{KvError, Op, Result, Txn};

/// The reason of an alarm (etcd: `AlarmType`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AlarmKind {
    /// A member's store has grown to its quota: nothing more is stored.
    NoSpace,
    /// A member's state is not that of the others: nothing is answered.
    Corrupt,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Alarm {
    pub kind: AlarmKind,
    pub member: MemberId,
}

/// A request about the alarms (etcd: `AlarmRequest`). The answer has the alarms concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlarmRequest {
    /// Tell those of a kind; of `None` all.
    Get(Option<AlarmKind>),
    Raise(Alarm),
    End(Alarm),
}

pub(super) type Alarms = BTreeSet<Alarm>;

pub(super) fn encode(alarms: &Alarms) -> Result<Vec<u8>> {
    postcard::to_stdvec(alarms)
        .map_err(|cause| KvError::storage(Error::failed("cannot write the alarms").because(cause)))
}

impl Alarm {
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

impl From<Alarm> for pb::AlarmMember {
    fn from(alarm: Alarm) -> Self {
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
pub(super) fn apply(alarms: &mut Alarms, request: AlarmRequest) -> (Vec<Alarm>, bool) {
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
pub(super) fn check(alarms: &Alarms, change: &Change) -> Checked {
    if alarms.is_empty() {
        return Ok(());
    }
    let on = |kind| alarms.iter().any(|alarm| alarm.kind == kind);
    match change {
        Change::Txn(_)
        | Change::Compact(_)
        | Change::LeaseGrant { .. }
        | Change::LeaseRevoke(_)
            if on(AlarmKind::Corrupt) =>
        {
            Err(EtcdError::Corrupt)
        }
        change if stores(change) && on(AlarmKind::NoSpace) => Err(EtcdError::NoSpace),
        _ => Ok(()),
    }
}

/// Whether a change adds something that takes room.
pub fn stores(change: &Change) -> bool {
    match change {
        Change::Txn(txn) => puts(txn),
        Change::LeaseGrant { .. } => true,
        _ => false,
    }
}

fn puts(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put(_) => true,
        Op::Txn(nested) => puts(nested),
        Op::DeleteRange(_) | Op::Range(_) => false,
    })
}
