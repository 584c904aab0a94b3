//! Detection of members whose states have diverged.

use std::path::Path;
use std::time::Duration;

use futures_util::stream;
use netpipe_kv_server::openraft::alias::EntryOf;
use netpipe_kv_server::openraft::entry::RaftEntry as _;
use netpipe_kv_server::openraft::storage::RaftStateMachine as _;
use netpipe_kv_server::state_machine::{StateMachine, StateMachineConfig};
use netpipe_kv_server::{RaftCommand, StateMachineOperation, TypeConfig};
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::{Op, PutRequest, Txn};

use crate::support::{Cluster, until};

/// Changes a stopped member's state, so that it differs from all others.
async fn tamper(data: &Path) {
    let machine = StateMachine::open(data, &StateMachineConfig::default()).unwrap();
    // Use the log index at which the others have applied something else.
    let mut next = machine.applied_log_id_and_membership().applied.unwrap();
    next.index += 1;
    let put = Op::Put(PutRequest { key: "nobody else's".into(), ..PutRequest::default() });
    let command =
        RaftCommand::with_internal_identity(StateMachineOperation::Txn(Txn::unconditional([put])));
    let entry = EntryOf::<TypeConfig>::new_normal(next, command);
    let entries = stream::iter([Ok((entry, None))]);
    machine.clone().apply(entries).await.unwrap();
    machine.defragment().await.unwrap();
}

#[tokio::test]
async fn leader_detects_a_diverged_member_and_writes_stop() {
    let mut cluster = Cluster::new(3);
    cluster.flags.push("--corrupt-check-time=100ms".into());
    cluster.start_all();
    cluster.wait_ready().await;
    let odd = (cluster.leader().await + 1) % 3;
    let (id, here) = (cluster.members[odd].id().await, (odd + 1) % 3);
    cluster.members[here].put("a", "v").await.unwrap();
    // If the member were behind, the difference would be found before the next write.
    assert!(cluster.members[odd].get("a").await.unwrap().is_some());
    let mut maintenance = cluster.members[odd].maintenance_client();
    let all_written = maintenance.defragment(pb::DefragmentRequest::default());
    all_written.await.unwrap();
    cluster.members[odd].stop();
    tamper(&cluster.members[odd].data).await;
    cluster.start_member(odd, &[]);
    cluster.wait_ready().await;
    cluster.members[here].put("b", "v").await.unwrap();
    let alarms = until("nobody finds it", || async {
        let status = cluster.members[here].status().await.unwrap();
        (!status.errors.is_empty()).then_some(status.errors)
    });
    assert_eq!(alarms.await, [format!("memberID:{id} alarm:CORRUPT ")]);
    let refused = cluster.members[here].put("c", "v").await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: corrupt cluster");

    cluster.members[odd].stop();
    cluster.start_member(odd, &["--initial-corrupt-check"]);
    assert_eq!(cluster.members[odd].wait_for_exit().code(), Some(3));
    let log = cluster.members[odd].read_log();
    assert!(log.contains("found data inconsistency with peers"), "{log}");
}

#[tokio::test]
async fn consistent_members_pass_the_corruption_checks() {
    let mut cluster = Cluster::new(3);
    let flags = ["--corrupt-check-time=10ms", "--initial-corrupt-check"];
    cluster.flags.extend(flags.map(Into::into));
    cluster.start_all();
    cluster.wait_ready().await;
    let end = tokio::time::Instant::now() + Duration::from_secs(2);
    for number in 0.. {
        let member = &cluster.members[number % 3];
        member.put(&format!("k{}", number % 50), "v").await.unwrap();
        if number % 100 == 99 {
            let revision = member.status().await.unwrap().header.unwrap().revision;
            let compaction = pb::CompactionRequest { revision: revision - 10, physical: false };
            member.kv_client().compact(compaction).await.unwrap();
        }
        if tokio::time::Instant::now() > end {
            break;
        }
    }
    cluster.members[0].stop();
    cluster.start_member(0, &[]);
    cluster.wait_ready().await;
    assert_eq!(cluster.members[0].status().await.unwrap().errors, [""; 0]);
}
