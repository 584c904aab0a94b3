//! Regression tests for the bugs that etcd's robustness tests list (`tests/robustness/README.md`),
//! each with its etcd issue number.

use std::time::Duration;

use netpipe_store::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request};

use crate::support::{Cluster, Member, until};
use crate::watches::{TestWatchStream, summarize_event};

async fn revision(member: &Member) -> i64 {
    member.status().await.unwrap().header.unwrap().revision
}

async fn delete(member: &Member, key: &str) -> i64 {
    let request = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
    let deleted = member.kv_client().delete_range(request).await.unwrap();
    deleted.into_inner().header.unwrap().revision
}

async fn compact(member: &Member, revision: i64) {
    let request = pb::CompactionRequest { revision, physical: true };
    member.kv_client().compact(request).await.unwrap();
}

fn put_op(key: &str) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.into(), ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

async fn txn(
    member: &Member,
    success: Vec<pb::RequestOp>,
) -> Result<pb::TxnResponse, tonic::Status> {
    let request = pb::TxnRequest { success, ..Default::default() };
    Ok(member.kv_client().txn(request).await?.into_inner())
}

/// Asserts that all members converge to the same hash.
async fn alike(cluster: &Cluster) {
    let newest = revision(&cluster.members[cluster.leader().await]).await;
    let mut hashes = Vec::new();
    for member in &cluster.members {
        let hash = until("a member stays behind", || async {
            let request = pb::HashKvRequest { revision: newest };
            let hash = member.maintenance_client().hash_kv(request).await;
            hash.ok().map(tonic::Response::into_inner)
        });
        let hash = hash.await;
        hashes.push((hash.hash, hash.compact_revision));
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

/// Starts concurrent writers, each of which stops after `tries` failures. They return the
/// acknowledged keys.
fn load(
    member: &Member,
    clients: usize,
    tries: usize,
) -> Vec<tokio::task::JoinHandle<Vec<String>>> {
    let write = |client| {
        let mut kv = member.kv_client();
        tokio::spawn(async move {
            let (mut acknowledged, mut tries) = (Vec::new(), tries);
            for number in 0.. {
                let key = format!("{client}/{number}");
                let put = pb::PutRequest { key: key.clone().into(), ..Default::default() };
                if kv.put(put).await.is_ok() {
                    acknowledged.push(key);
                    continue;
                }
                tries -= 1;
                if tries == 0 {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            acknowledged
        })
    };
    (0..clients).map(write).collect()
}

/// Waits until a member's revision has grown by `more`.
async fn written(member: &Member, more: i64) {
    let begin = revision(member).await;
    until("nothing is written", || async {
        (revision(member).await >= begin + more).then_some(())
    })
    .await;
}

/// 13766: the state was written without its applied index.
#[tokio::test]
async fn crash_under_load_leaves_members_consistent() {
    let mut cluster = Cluster::start_new(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let writers = load(&cluster.members[leader], 8, usize::MAX);
    for _ in 0..3 {
        written(&cluster.members[leader], 100).await;
        cluster.members[follower].kill();
        cluster.start_member(follower, &[]);
        cluster.wait_ready().await;
    }
    writers.iter().for_each(tokio::task::JoinHandle::abort);
    alike(&cluster).await;
}

/// 14370: a single member acknowledged a write before it was on disk.
#[tokio::test]
async fn single_member_keeps_acknowledged_writes_after_a_crash() {
    let mut cluster = Cluster::start_new(1).await;
    for _ in 0..3 {
        let writers = load(&cluster.members[0], 8, 1);
        written(&cluster.members[0], 100).await;
        cluster.members[0].kill();
        // Join the writers before the restart, because one that reached the new process would never
        // end.
        let written = futures_util::future::join_all(writers).await;
        cluster.start_member(0, &[]);
        cluster.wait_ready().await;
        let lasts = written.into_iter().filter_map(|keys| keys.unwrap().pop());
        let lasts: Vec<_> = lasts.collect();
        assert!(!lasts.is_empty());
        for last in lasts {
            assert!(cluster.members[0].get(&last).await.unwrap().is_some());
        }
    }
}

/// Logs in at `member` as root, and builds a request with the token.
async fn as_root<T>(member: &Member, message: T) -> Request<T> {
    let login = pb::AuthenticateRequest { name: "root".into(), password: "pw".into() };
    let known = AuthClient::new(member.channel()).authenticate(login).await;
    let token = known.unwrap().into_inner().token;
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

/// 14571: members disagreed about permissions after authentication was enabled.
#[tokio::test]
async fn member_that_missed_auth_enable_requires_authentication_too() {
    let mut cluster = Cluster::start_new(3).await;
    let away = (cluster.leader().await + 1) % 3;
    cluster.members[away].kill();
    let here = &cluster.members[(away + 1) % 3];
    let mut auth = AuthClient::new(here.channel());
    let root =
        pb::AuthUserAddRequest { name: "root".into(), password: "pw".into(), ..Default::default() };
    auth.user_add(root).await.unwrap();
    let role = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    auth.user_grant_role(role).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    let put = pb::PutRequest { key: "a".into(), ..Default::default() };
    here.kv_client().put(as_root(here, put).await).await.unwrap();
    cluster.start_member(away, &[]);
    cluster.wait_ready().await;
    let late = &cluster.members[away];
    let read = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
    let refused =
        until("it tells everybody", || async { late.kv_client().range(read.clone()).await.err() });
    assert_eq!(refused.await.message(), "etcdserver: user name is empty");
    let known = late.kv_client().range(as_root(late, read).await).await.unwrap();
    assert_eq!(known.into_inner().count, 1);
}

/// 14685: a crash during defragmentation.
#[tokio::test]
async fn a_crash_during_defragmentation_loses_nothing() {
    let mut cluster = Cluster::start_new(1).await;
    for number in 0..200 {
        let key = format!("k{number}");
        cluster.members[0].put(&key, &"v".repeat(10_000)).await.unwrap();
    }
    let before = revision(&cluster.members[0]).await;
    for pause in [0, 2, 5, 10, 20] {
        let mut maintenance = cluster.members[0].maintenance_client();
        let asked = tokio::spawn(async move {
            let _ = maintenance.defragment(pb::DefragmentRequest::default()).await;
        });
        tokio::time::sleep(Duration::from_millis(pause)).await;
        cluster.members[0].kill();
        asked.await.unwrap();
        cluster.start_member(0, &[]);
        cluster.wait_ready().await;
        assert_eq!(revision(&cluster.members[0]).await, before);
        assert_eq!(cluster.members[0].count_keys().await.unwrap(), 200);
    }
}

/// The state is too large to be copied in one commit.
#[tokio::test]
async fn defragmentation_keeps_all_keys_and_reclaims_space() {
    let cluster = Cluster::start_new(1).await;
    let (member, value) = (&cluster.members[0], "v".repeat(250_000));
    for number in 0..40 {
        member.put(&format!("k{number}"), &value).await.unwrap();
    }
    let mut calls = member.maintenance_client();
    let before = calls.hash(pb::HashRequest {}).await.unwrap().into_inner();
    calls.defragment(pb::DefragmentRequest {}).await.unwrap();
    let after = calls.hash(pb::HashRequest {}).await.unwrap().into_inner();
    assert_eq!(before.hash, after.hash);
    let status = calls.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert!(status.db_size_in_use >= 10_000_000 && status.db_size < 13_000_000, "{status:?}");
}

/// 15220: a progress notification arrived before the events that it covered.
#[tokio::test]
async fn progress_notification_never_precedes_its_events() {
    let mut cluster = Cluster::start_new(1).await;
    let mut watches = TestWatchStream::watch_all_from(&cluster.members[0], 1).await;
    let writers = load(&cluster.members[0], 8, 1);
    let (mut last, mut told) = (1, 0);
    while told < 200 {
        let progress = pb::WatchProgressRequest {};
        watches.send(RequestUnion::ProgressRequest(progress)).await;
        let mut response = watches.next_response().await;
        while !response.events.is_empty() {
            for event in response.events {
                let (revision, ..) = summarize_event(event);
                assert_eq!(revision, last + 1, "each one, in order");
                last = revision;
            }
            response = watches.next_response().await;
        }
        assert_eq!(response.header.unwrap().revision, last);
        told += 1;
    }
    cluster.members[0].kill();
    drop(writers);
}

/// 15247: a returning leader revoked leases that were renewed at its successor.
#[tokio::test]
async fn returning_leader_does_not_revoke_a_renewed_lease() {
    let cluster = Cluster::start_with_fast_elections().await;
    let old = cluster.leader().await;
    let here = &cluster.members[(old + 1) % 3];
    let lease = pb::LeaseGrantRequest { ttl: 5, id: 7 };
    here.lease_client().lease_grant(lease).await.unwrap();
    let (asks, asked) = mpsc::channel(1);
    let mut leases = here.lease_client();
    let renewing = tokio::spawn(async move {
        let mut answers = leases.lease_keep_alive(ReceiverStream::new(asked)).await?;
        while let Some(answer) = answers.get_mut().message().await? {
            if answer.ttl == 0 {
                return Ok(());
            }
        }
        Err(tonic::Status::ok("it still lives"))
    });
    for moment in 0..120 {
        match moment {
            10 => cluster.members[old].send_signal(nix::sys::signal::Signal::SIGSTOP),
            85 => cluster.members[old].send_signal(nix::sys::signal::Signal::SIGCONT),
            _ => {}
        }
        let ask = pb::LeaseKeepAliveRequest { id: 7 };
        if asks.send(ask).await.is_err() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    drop(asks);
    let ended = renewing.await.unwrap().unwrap_err();
    assert_eq!(ended.message(), "it still lives");
}

/// 15271: a lagging member that got a snapshot sent a watch events from before its start.
#[tokio::test]
async fn watch_on_a_lagging_member_gets_no_events_before_its_start() {
    let mut cluster = Cluster::new(3);
    cluster.flags.extend(["--snapshot-count=100", "--snapshot-catchup-entries=10"].map(Into::into));
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.members[follower].send_signal(nix::sys::signal::Signal::SIGSTOP);
    for number in 0..1000 {
        let put = cluster.members[leader].put(&format!("k{number}"), "v").await;
        put.unwrap();
    }
    let start = revision(&cluster.members[leader]).await + 1;
    cluster.members[follower].send_signal(nix::sys::signal::Signal::SIGCONT);
    let mut watches = TestWatchStream::watch_all_from(&cluster.members[follower], start).await;
    cluster.members[leader].put("new", "v").await.unwrap();
    assert_eq!(watches.next_events(1).await, [(start, "new".into(), false)]);
}

/// 17247: a transaction's events arrived twice.
#[tokio::test]
async fn transaction_emits_each_event_once() {
    let cluster = Cluster::start_new(1).await;
    let mut watches = TestWatchStream::watch_all_from(&cluster.members[0], 1).await;
    txn(&cluster.members[0], vec![put_op("a"), put_op("b")]).await.unwrap();
    cluster.members[0].put("c", "v").await.unwrap();
    let told = [(2, "a"), (2, "b"), (3, "c")].map(|(at, key)| (at, key.to_owned(), false));
    assert_eq!(watches.next_events(3).await, told);
}

/// 17529: events were lost when a client read too slowly.
#[tokio::test]
async fn a_slow_watch_gets_all_events() {
    let cluster = Cluster::start_new(1).await;
    let mut watches = TestWatchStream::watch_all_from(&cluster.members[0], 1).await;
    let value = "v".repeat(100_000);
    for number in 0..500 {
        cluster.members[0].put(&format!("k{number}"), &value).await.unwrap();
    }
    let revisions = watches.next_events(500).await.into_iter().map(|(at, ..)| at);
    assert!(revisions.eq(2..502));
}

/// 17780: a compaction removed the last tombstone, and with it the revision.
#[tokio::test]
async fn a_crash_after_a_compaction_keeps_the_revision() {
    let mut cluster = Cluster::start_new(1).await;
    cluster.members[0].put("a", "v").await.unwrap();
    let last = delete(&cluster.members[0], "a").await;
    compact(&cluster.members[0], last).await;
    cluster.members[0].kill();
    cluster.start_member(0, &[]);
    cluster.wait_ready().await;
    assert_eq!(revision(&cluster.members[0]).await, last);
    cluster.members[0].put("b", "v").await.unwrap();
    assert_eq!(revision(&cluster.members[0]).await, last + 1);
}

/// 18089, 19179: a watch from the compacted revision missed a deletion at that revision.
#[tokio::test]
async fn watch_from_the_compacted_revision_sees_its_deletion() {
    let cluster = Cluster::start_new(1).await;
    let member = &cluster.members[0];
    member.put("a", "v").await.unwrap();
    member.put("b", "v").await.unwrap();
    let last = delete(member, "a").await;
    compact(member, last).await;
    member.put("a", "again").await.unwrap();
    let mut watches = TestWatchStream::watch_all_from(member, last).await;
    let told = [(last, "a".into(), true), (last + 1, "a".into(), false)];
    assert_eq!(watches.next_events(2).await, told);
}

/// 18667: a transaction that read a compacted revision was half applied.
#[tokio::test]
async fn transaction_that_reads_a_compacted_revision_changes_nothing() {
    let cluster = Cluster::start_new(3).await;
    let member = &cluster.members[0];
    member.put("a", "v").await.unwrap();
    member.put("a", "w").await.unwrap();
    compact(member, 3).await;
    let read = pb::RangeRequest { key: "a".into(), revision: 2, ..Default::default() };
    let read = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(read)) };
    let refused = txn(member, vec![put_op("b"), read]).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutOfRange, "{refused}");
    assert_eq!(member.get("b").await.unwrap(), None);
    assert_eq!(revision(member).await, 3);
    alike(&cluster).await;
}

/// 20221: a watch from a future revision received earlier events.
#[tokio::test]
async fn watch_from_a_future_revision_gets_no_earlier_events() {
    let cluster = Cluster::start_new(3).await;
    let mut watches = TestWatchStream::watch_all_from(&cluster.members[1], 12).await;
    for number in 0..12 {
        let member = &cluster.members[number % 3];
        member.put(&format!("k{number}"), "v").await.unwrap();
    }
    let told = [(12, "k10".into(), false), (13, "k11".into(), false)];
    assert_eq!(watches.next_events(2).await, told);
}

/// A member that receives a snapshot needs the log entries after it, while writers keep extending
/// the log.
#[tokio::test]
async fn member_receiving_a_snapshot_catches_up_with_writers() {
    let mut cluster = Cluster::new(3);
    cluster.flags.extend(["--snapshot-count=100", "--snapshot-catchup-entries=10"].map(Into::into));
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let late = (leader + 1) % 3;
    cluster.members[late].kill();
    let value = "v".repeat(100_000);
    for number in 0..200 {
        let key = format!("large{number}");
        cluster.members[leader].put(&key, &value).await.unwrap();
    }
    let writers = load(&cluster.members[leader], 4, usize::MAX);
    written(&cluster.members[leader], 1000).await;
    cluster.start_member(late, &[]);
    cluster.wait_ready().await;
    written(&cluster.members[late], 1000).await;
    writers.iter().for_each(tokio::task::JoinHandle::abort);
    alike(&cluster).await;
}
