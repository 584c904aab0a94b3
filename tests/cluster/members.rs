//! Membership changes: members join as learners, become voters, and leave.

use netpipe_store::proto::etcdserverpb as pb;
use tonic::Code;

use crate::support::{Cluster, until};

#[tokio::test]
async fn a_learner_is_promoted_once_it_has_caught_up() {
    let mut cluster = Cluster::start_new(1).await;
    for number in 0..50 {
        cluster.members[0].put(&format!("k{number}"), "v").await.unwrap();
    }
    let new = cluster.add_unstarted_member("late");
    let peer = cluster.members[new].peer.clone();
    let id = cluster.members[0].add_member(&peer, true).await.unwrap();
    let again = cluster.members[0].add_member(&peer, true).await.unwrap_err();
    assert_eq!(again.message(), "etcdserver: Peer URLs already exists");
    let early = cluster.members[0].promote_member(id).await.unwrap_err();
    assert_eq!(
        early.message(),
        "etcdserver: can only promote a learner member which is in sync with leader"
    );
    cluster.start_member(new, &["--initial-cluster-state", "existing"]);
    cluster.wait_ready().await;
    until("it can be promoted", || async { cluster.members[0].promote_member(id).await.ok() })
        .await;
    let twice = cluster.members[0].promote_member(id).await.unwrap_err();
    assert_eq!(twice.code(), Code::FailedPrecondition);
    assert_eq!(twice.message(), "etcdserver: can only promote a learner member");
    assert_eq!(cluster.members[new].id().await, id);
    assert_eq!(cluster.members[new].count_keys().await.unwrap(), 50);
    let listed = cluster.members[new].list_members().await.unwrap();
    assert!(listed.iter().all(|member| !member.is_learner));
    assert_eq!(listed.len(), 2);
}

#[tokio::test]
async fn member_that_lost_its_data_rejoins_with_a_new_id_from_a_snapshot() {
    let mut cluster = Cluster::new(3);
    cluster.flags.extend(["--snapshot-count=20".into(), "--snapshot-catchup-entries=5".into()]);
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let lost = (leader + 1) % 3;
    let old = cluster.members[lost].id().await;
    cluster.members[lost].kill();
    std::fs::remove_dir_all(&cluster.members[lost].data).unwrap();
    for number in 0..100 {
        cluster.members[leader].put(&format!("k{number}"), "v").await.unwrap();
    }
    // A member that lost its data must not rejoin with its old identity, which would break its
    // promises.
    cluster.start_member(lost, &[]);
    assert!(!cluster.members[lost].wait_for_exit().success());
    let log = cluster.members[lost].read_log();
    assert!(log.contains("has already been bootstrapped"), "{log}");
    let _ = std::fs::remove_dir_all(&cluster.members[lost].data);

    cluster.members[leader].remove_member(old).await.unwrap();
    let unknown = cluster.members[leader].remove_member(old).await.unwrap_err();
    assert_eq!(unknown.message(), "etcdserver: member not found");
    let peer = cluster.members[lost].peer.clone();
    let new = until("the others are healthy", || async {
        cluster.members[leader].add_member(&peer, false).await.ok()
    })
    .await;
    assert_ne!(new, old);
    cluster.start_member(lost, &["--initial-cluster-state", "existing"]);
    cluster.wait_ready().await;
    assert_eq!(cluster.members[lost].id().await, new);
    assert_eq!(cluster.members[lost].count_keys().await.unwrap(), 100);
    // The member votes again, so the cluster survives the loss of another.
    until("it votes", || async {
        let status = cluster.members[lost].status().await.ok()?;
        (!status.is_learner).then_some(())
    })
    .await;
    // Until the change of voters is committed, the cluster needs both earlier voters.
    cluster.members[leader].put("before", "v").await.unwrap();
    let other = (leader + 2) % 3;
    cluster.members[other].kill();
    cluster.members[leader].put("after", "v").await.unwrap();
}

#[tokio::test]
async fn removed_member_exits() {
    let mut cluster = Cluster::start_with_fast_elections().await;
    let leader = cluster.leader().await;
    let gone = (leader + 1) % 3;
    let id = cluster.members[gone].id().await;
    until("all are healthy", || async { cluster.members[leader].remove_member(id).await.ok() })
        .await;
    assert!(cluster.members[gone].wait_for_exit().success());
    let log = cluster.members[gone].read_log();
    assert!(log.contains("the member has been permanently removed from the cluster"), "{log}");
    until("the others go on", || async { cluster.members[leader].put("k", "v").await.ok() }).await;
    // A removed member that is restarted learns of its removal again, and exits.
    cluster.start_member(gone, &[]);
    assert!(cluster.members[gone].wait_for_exit().success());
    // The leader can be removed too. It may exit before its own response arrives.
    let id = cluster.members[leader].id().await;
    until("the leader is removed", || async {
        let last = &cluster.members[(leader + 2) % 3];
        let _ = last.remove_member(id).await;
        let all = last.list_members().await.ok()?;
        all.iter().all(|member| member.id != id).then_some(())
    })
    .await;
    assert!(cluster.members[leader].wait_for_exit().success());
    until("one is left", || async { cluster.members[(leader + 2) % 3].put("k", "w").await.ok() })
        .await;
}

#[tokio::test]
async fn move_leader_transfers_leadership_to_the_requested_member() {
    let cluster = Cluster::start_new(3).await;
    let leader = cluster.leader().await;
    let to = (leader + 1) % 3;
    let target_id = cluster.members[to].id().await;
    let request = || pb::MoveLeaderRequest { target_id };
    let elsewhere = cluster.members[to].maintenance_client().move_leader(request()).await;
    assert_eq!(elsewhere.unwrap_err().message(), "etcdserver: not leader");
    let nobody = pb::MoveLeaderRequest { target_id: 1 };
    let bad = cluster.members[leader].maintenance_client().move_leader(nobody).await;
    assert_eq!(bad.unwrap_err().message(), "etcdserver: bad leader transferee");
    let mut leading = cluster.members[leader].maintenance_client();
    leading.move_leader(request()).await.unwrap();
    assert_eq!(cluster.leader().await, to);
}
