//! Recreating a cluster from one member, or from a snapshot.

use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use netpipe_store::proto::etcdserverpb as pb;

use crate::checkout;
use crate::support::Cluster;

#[tokio::test]
async fn force_new_cluster_recovers_from_one_member() {
    let mut cluster = Cluster::start_new(3).await;
    for number in 0..20 {
        cluster.members[0].put(&format!("k{number}"), "v").await.unwrap();
    }
    // The other two members are a majority without member 1, so wait until it has all keys.
    assert_eq!(cluster.members[1].count_keys().await.unwrap(), 20);
    for member in &mut cluster.members {
        member.kill();
    }
    cluster.start_member(1, &["--force-new-cluster"]);
    cluster.wait_ready().await;
    assert_eq!(cluster.members[1].count_keys().await.unwrap(), 20);
    assert_eq!(cluster.members[1].list_members().await.unwrap().len(), 1);
    cluster.members[1].put("after", "v").await.unwrap();
    // The cluster grows again, and the new member gets the earlier data.
    let new = cluster.add_unstarted_member("new");
    let peer = cluster.members[new].peer.clone();
    cluster.members[1].add_member(&peer, false).await.unwrap();
    cluster.start_member(new, &["--initial-cluster-state", "existing"]);
    cluster.wait_ready().await;
    assert_eq!(cluster.members[new].count_keys().await.unwrap(), 21);
}

#[tokio::test]
async fn snapshot_restores_into_a_new_cluster() {
    let cluster = Cluster::start_new(1).await;
    for number in 0..20 {
        cluster.members[0].put(&format!("k{number}"), "v").await.unwrap();
    }
    let file = cluster.path("saved");
    let mut maintenance = cluster.members[0].maintenance_client();
    let pieces = maintenance.snapshot(pb::SnapshotRequest::default()).await;
    let mut pieces = pieces.unwrap().into_inner();
    let mut out = std::fs::File::create(&file).unwrap();
    while let Some(piece) = pieces.message().await.unwrap() {
        out.write_all(&piece.blob).unwrap();
    }
    cluster.members[0].put("later", "v").await.unwrap();
    let old = cluster.members[0].id().await;

    let mut made = Cluster::new(3);
    let restore_from = |file: &Path, made: &Cluster, number: usize| {
        let member = &made.members[number];
        Command::new(checkout::netpipe_binary())
            .args(["kv", "snapshot", "restore", "--skip-hash-check"])
            .arg(file)
            .args(["--name", &member.name, "--initial-cluster", &made.initial_cluster_arg()])
            .args(["--initial-advertise-peer-urls", &member.peer])
            .args(["--initial-cluster-token", "restored", "--data-dir"])
            .arg(&member.data)
            .output()
            .unwrap()
    };
    let damaged = cluster.path("damaged");
    let mut bytes = std::fs::read(&file).unwrap();
    for page in bytes.chunks_mut(4096).skip(3) {
        let end = page.len().min(64);
        page[..end].fill(0xff);
    }
    std::fs::write(&damaged, bytes).unwrap();
    let run = restore_from(&damaged, &made, 0);
    assert!(!run.status.success(), "{run:?}");
    assert!(!made.members[0].data.exists(), "it leaves nothing");

    let restore = |made: &Cluster, number| restore_from(&file, made, number);
    // The leftovers of a killed restore do not block the next one.
    std::fs::create_dir(&made.members[0].data).unwrap();
    for name in ["partial-made", "state"] {
        std::fs::write(made.members[0].data.join(name), "half").unwrap();
    }
    for number in 0..3 {
        let run = restore(&made, number);
        assert!(run.status.success(), "{run:?}");
    }
    let twice = restore(&made, 0);
    assert_eq!(twice.status.code(), Some(3), "{twice:?}");
    made.start_all();
    made.wait_ready().await;
    for member in &made.members {
        assert_eq!(member.count_keys().await.unwrap(), 20);
        assert_ne!(member.id().await, old);
    }
    made.members[2].put("after", "v").await.unwrap();
}
