//! Test helpers: random command logs, and ways to open and compare state machines.

use std::sync::Arc;

use futures_util::stream;
use netpipe_kv_server::state_machine::{
    AlarmKind, AlarmRequest, MemberAlarm, StateMachine, StateMachineConfig,
};
use netpipe_kv_server::{ApplyOutcome, RaftCommand, StateMachineOperation, TypeConfig};
use netpipe_store::state::{EventHistoryRequest, StoreHash};
use netpipe_store::{Compare, Op, PutRequest, RangeRequest, Txn};
use openraft::alias::EntryOf;
use openraft::entry::RaftEntry as _;
use openraft::storage::RaftStateMachine as _;
use openraft::testing::log_id;

use crate::dice::seeded_rng;
use crate::disk::FaultDisk;

pub struct RandomCommandLog {
    rng: Box<dyn FnMut() -> u64>,
    pub changes: Vec<StateMachineOperation>,
    /// The store's revision after the last `apply_range`; random compactions stay at or below it.
    revision: i64,
}

impl RandomCommandLog {
    pub fn new(seed: u64) -> Self {
        Self { rng: Box::new(seeded_rng(seed)), changes: Vec::new(), revision: 1 }
    }

    pub fn with_length(seed: u64, length: usize) -> Self {
        let mut log = Self::new(seed);
        for _ in 0..length {
            log.push_random_command();
        }
        log
    }

    fn random_below(&mut self, bound: u64) -> u64 {
        (self.rng)() % bound
    }

    fn random_key(&mut self) -> Vec<u8> {
        let number = self.random_below(60);
        // Mix in keys with zero bytes, and keys that are prefixes of other keys.
        match number % 3 {
            0 => format!("key/{number}").into_bytes(),
            1 => vec![0; number as usize / 2],
            _ => format!("key/{number}\0more").into_bytes(),
        }
    }

    fn random_put(&mut self) -> Op {
        let key = [&b"k"[..], &self.random_key()].concat();
        let value = vec![self.random_below(256) as u8; self.random_below(700) as usize];
        let lease = if self.random_below(4) == 0 { self.random_below(5) as i64 } else { 0 };
        Op::Put(PutRequest {
            key,
            value,
            lease,
            prev_kv: self.random_below(3) == 0,
            ..PutRequest::default()
        })
    }

    /// Appends a random command. Some commands are invalid and will be rejected.
    pub fn push_random_command(&mut self) {
        let change = match self.random_below(20) {
            0 => StateMachineOperation::LeaseGrant { id: 1 + self.random_below(4) as i64, ttl: 60 },
            1 => StateMachineOperation::LeaseRevoke(1 + self.random_below(4) as i64),
            2 => {
                let max_revision = self.revision.max(2) as u64;
                StateMachineOperation::Compact(1 + self.random_below(max_revision) as i64)
            }
            3 | 4 => {
                let put_op = self.random_put();
                let range_end = self.random_key();
                let Op::Put(PutRequest { key, .. }) = put_op else { unreachable!() };
                StateMachineOperation::Txn(Txn::unconditional([Op::delete_range(key, range_end)]))
            }
            5 | 6 => {
                let first = self.random_put();
                let second = self.random_put();
                let Op::Put(put) = &first else { unreachable!() };
                let read = Op::Range(RangeRequest::for_prefix("k").with_limit(3));
                let compare = Compare::key_exists(put.key.clone());
                StateMachineOperation::Txn(
                    Txn::when([compare]).then([first, read]).otherwise([second]),
                )
            }
            7 => StateMachineOperation::Alarm(AlarmRequest::Raise(MemberAlarm {
                kind: AlarmKind::NoSpace,
                member: 1,
            })),
            8 | 9 => StateMachineOperation::Alarm(AlarmRequest::End(MemberAlarm {
                kind: AlarmKind::NoSpace,
                member: 1,
            })),
            _ => StateMachineOperation::Txn(Txn::unconditional([self.random_put()])),
        };
        self.changes.push(change);
    }

    /// Applies the entries `first_index..=last_index`, counted from 1. Returns a stand-in outcome
    /// for each, as `try_apply_change` does.
    pub async fn apply_range(
        &mut self,
        machine: &StateMachine,
        first_index: u64,
        last_index: u64,
    ) -> Vec<ApplyOutcome> {
        let mut outcomes = Vec::new();
        for index in first_index..=last_index {
            let change = self.changes[index as usize - 1].clone();
            outcomes.push(apply_change(machine, index, change).await);
        }
        self.revision = machine.revision();
        outcomes
    }
}

pub async fn apply_change(
    machine: &StateMachine,
    index: u64,
    change: StateMachineOperation,
) -> ApplyOutcome {
    try_apply_change(machine, index, change).await.unwrap()
}

/// Applies one command at `index`. Fails if the disk fails. The returned outcome is a stand-in,
/// whose `revision` is the number of revisions added.
pub async fn try_apply_change(
    machine: &StateMachine,
    index: u64,
    change: StateMachineOperation,
) -> std::io::Result<ApplyOutcome> {
    let revision_before = machine.revision();
    let entry = EntryOf::<TypeConfig>::new_normal(
        log_id::<TypeConfig>(1, 1, index),
        RaftCommand::with_internal_identity(change),
    );

    // The command's real outcome is only available through openraft's responder, which is not used
    // here. Report by how much the revision advanced instead.
    machine.clone().apply(stream::iter([Ok((entry, None))])).await?;
    Ok(ApplyOutcome {
        revision: machine.revision() - revision_before,
        result: Ok(netpipe_kv_server::ApplyResponse::Done),
    })
}

pub fn open_in_memory() -> StateMachine {
    open_on_disk(&FaultDisk::default())
}

pub fn open_on_disk(disk: &FaultDisk) -> StateMachine {
    StateMachine::open_on_disk(Arc::new(disk.clone()), &StateMachineConfig::default()).unwrap()
}

pub fn open_in_dir(dir: &std::path::Path) -> StateMachine {
    StateMachine::open(dir, &StateMachineConfig::default()).unwrap()
}

pub fn applied_index(machine: &StateMachine) -> u64 {
    machine.applied_log_id_and_membership().applied.map_or(0, |id| id.index)
}

pub fn hash_state(machine: &StateMachine) -> StoreHash {
    machine.with_reader(|reader| reader.hash_replicated_state()).unwrap()
}

pub fn format_full_state(machine: &StateMachine) -> String {
    let lines = machine.with_reader(|reader| {
        let mut lines =
            vec![format!("{:?} {:?}", reader.hash_replicated_state()?, reader.list_leases()?)];
        for id in reader.list_leases()? {
            lines.push(format!("{:?}", reader.lease_time_to_live(id, true)?));
        }

        for revision in
            [reader.compacted_revision(), (reader.compacted_revision() + reader.revision()) / 2, 0]
        {
            let request = RangeRequest::for_prefix("").at_revision(revision);
            lines.push(format!("{:?}", reader.range(&request)?));
            lines.push(format!("{:?}", reader.hash_kv(revision)?));
        }

        let request = EventHistoryRequest {
            key: vec![0],
            range_end: vec![0],
            start_revision: reader.compacted_revision(),
            prev_kv: true,
            limit: usize::MAX,
        };
        lines.push(format!("{:?}", reader.read_events(&request)?));
        Ok(lines)
    });

    format!("{:#?} {:?}", lines.unwrap(), machine.alarms())
}
