//! Members whose disk is full.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;

use netpipe_store::proto::etcdserverpb as pb;
use tonic::Code;

use super::support::{Cluster, Member, until};
use crate::checkout;

/// Gives a member a small disk of its own, which only its process sees.
fn shrink(member: &mut Member) {
    fs::create_dir(&member.data).unwrap();
    let mount =
        format!("mount -t tmpfs -o size=32m none '{}' && exec \"$@\"", member.data.display());
    let around = [checkout::unshare_mounts_prefix(), &["sh", "-c", &mount, "sh"]].concat();
    member.prefix = around.into_iter().map(Into::into).collect();
}

/// Fills a member's disk completely, and returns the filler file.
fn fill(member: &Member) -> PathBuf {
    let data = member.data.strip_prefix("/").unwrap();
    let root = PathBuf::from(format!("/proc/{}/root", member.pid()));
    let path = root.join(data).join("filler");
    let mut file = File::create(&path).unwrap();
    let mut block = vec![0; 1 << 20];
    while !block.is_empty() {
        if file.write_all(&block).is_err() {
            block.truncate(block.len() / 2);
        }
    }
    path
}

#[tokio::test]
async fn a_full_disk_refuses_writes_and_answers_reads() {
    let mut cluster = Cluster::new(1);
    shrink(&mut cluster.members[0]);
    cluster.start_all();
    cluster.wait_ready().await;
    let member = &cluster.members[0];
    let filler = fill(member);
    let value = "v".repeat(64 << 10);
    let mut refused = None;
    for number in 0..1000 {
        refused = member.put(&format!("k{number}"), &value).await.err();
        if refused.is_some() {
            break;
        }
    }
    let refused = refused.expect("a full disk has room for everything");
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
    assert!(member.read_log().contains("the disk is full"), "{}", member.read_log());
    assert_eq!(member.get("k0").await.unwrap(), Some(value.clone()));
    // Requests that free space are accepted.
    let request = pb::DeleteRangeRequest { key: "k0".into(), ..Default::default() };
    member.kv_client().delete_range(request).await.unwrap();
    assert_eq!(member.get("k0").await.unwrap(), None);
    assert!(member.put("k0", &value).await.is_err());
    fs::remove_file(filler).unwrap();
    until("writes go on when there is room", || async { member.put("k0", &value).await.ok() })
        .await;
    assert_eq!(member.get("k0").await.unwrap(), Some(value));
}

#[tokio::test]
async fn reads_continue_when_most_disks_are_full() {
    let mut cluster = Cluster::new(3);
    cluster.members.iter_mut().for_each(shrink);
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let followers = [1, 2].map(|next| &cluster.members[(leader + next) % 3]);
    let leader = &cluster.members[leader];
    leader.put("k", "first").await.unwrap();
    let fillers = followers.map(fill);
    let value = "v".repeat(256 << 10);
    let mut done = 0;
    while leader.put("big", &value).await.is_ok() {
        done += 1;
        assert!(done < 100, "full disks have room for everything");
    }
    assert_eq!(leader.get("k").await.unwrap().as_deref(), Some("first"));
    for filler in fillers {
        fs::remove_file(filler).unwrap();
    }
    until("writes go on when there is room", || async { leader.put("k", "last").await.ok() }).await;
    assert_eq!(followers[0].get("k").await.unwrap().as_deref(), Some("last"));
}

#[tokio::test]
async fn member_with_a_full_disk_does_not_block_the_cluster() {
    let mut cluster = Cluster::new(3);
    cluster.members.iter_mut().for_each(shrink);
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let full = &cluster.members[(leader + 1) % 3];
    let leader = &cluster.members[leader];
    leader.put("k0", "first").await.unwrap();
    assert_eq!(full.get("k0").await.unwrap().as_deref(), Some("first"));
    let filler = fill(full);
    // Write more than the member's log has room for.
    let value = "v".repeat(256 << 10);
    for number in 1..=24 {
        leader.put(&format!("k{number}"), &value).await.unwrap();
    }
    until("it says that its disk is full", || async {
        full.read_log().contains("the disk is full").then_some(())
    })
    .await;
    let request = pb::RangeRequest { key: "k0".into(), serializable: true, ..Default::default() };
    let found = full.kv_client().range(request).await.unwrap().into_inner();
    assert_eq!(found.kvs[0].value, b"first");
    fs::remove_file(filler).unwrap();
    until("it has what it missed", || async {
        full.get("k24").await.ok().flatten().filter(|got| *got == value)
    })
    .await;
}
