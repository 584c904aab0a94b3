//! A cluster's life cycle: bootstrap, the loss of a leader, and a member's shutdown and restart.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use netpipe_store::proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use tempfile::tempdir;

use crate::checkout;
use crate::support::{Cluster, until};

#[tokio::test]
async fn clusters_of_one_three_and_five_members_start() {
    for count in [1, 3, 5] {
        let cluster = Cluster::start_new(count).await;
        for (number, member) in cluster.members.iter().enumerate() {
            member.put(&format!("k{number}"), "v").await.unwrap();
            for other in &cluster.members {
                // A write that one member has acknowledged is visible on all.
                let found = other.get(&format!("k{number}")).await.unwrap();
                assert_eq!(found.as_deref(), Some("v"));
            }
        }
    }
}

#[tokio::test]
async fn no_acknowledged_write_is_lost_with_its_leader() {
    let mut cluster = Cluster::start_with_fast_elections().await;
    let leader = cluster.leader().await;
    let (next, after) = ((leader + 1) % 3, (leader + 2) % 3);
    let going = Arc::new(AtomicBool::new(true));
    let (kv, goes_on) = (cluster.members[next].kv_client(), going.clone());
    let writer = tokio::spawn(async move {
        let mut done = Vec::new();
        for number in 0.. {
            let key = format!("k{number}");
            let request = pb::PutRequest { key: key.clone().into(), ..Default::default() };
            if kv.clone().put(request).await.is_ok() {
                done.push(key);
            }
            if !goes_on.load(Ordering::Relaxed) {
                return done;
            }
        }
        done
    });
    until("writes", || async {
        (cluster.members[next].count_keys().await.ok()? > 20).then_some(())
    })
    .await;
    cluster.members[leader].kill();
    let new = cluster.leader().await;
    assert_ne!(new, leader);
    let before = cluster.members[next].count_keys().await.unwrap();
    until("writes under the new leader", || async {
        (cluster.members[next].count_keys().await.ok()? > before + 20).then_some(())
    })
    .await;
    going.store(false, Ordering::Relaxed);
    for key in writer.await.unwrap() {
        let found = cluster.members[after].get(&key).await.unwrap();
        assert!(found.is_some(), "{key} was acknowledged");
    }
    cluster.start_member(leader, &[]);
    cluster.wait_ready().await;
    let all = cluster.members[next].count_keys().await.unwrap();
    assert_eq!(cluster.members[leader].count_keys().await.unwrap(), all);
}

#[tokio::test]
async fn terminated_leader_transfers_leadership() {
    let mut cluster = Cluster::new(3);
    cluster.flags = ["--heartbeat-interval=100", "--election-timeout=10000"].map(Into::into).into();
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let next = (leader + 1) % 3;
    cluster.members[next].put("k", "1").await.unwrap();
    let lease = pb::LeaseGrantRequest { ttl: 1000, id: 7 };
    let mut leases = cluster.members[next].lease_client();
    leases.lease_grant(lease).await.unwrap();
    // An election would hold a call up for ten seconds at the least.
    let soon = Duration::from_secs(9);
    // The signal interrupts writes, reads and lease requests at every stage.
    let members = &cluster.members;
    let clients = (0..8).map(|client| async move {
        let member = &members[(leader + 1 + client % 2) % 3];
        let key = format!("k{client}");
        for round in 1..=10 {
            if (client, round) == (0, 3) {
                members[leader].send_signal(Signal::SIGTERM);
            }
            let since = Instant::now();
            member.put(&key, "v").await.unwrap();
            let read = pb::RangeRequest { key: key.clone().into(), ..Default::default() };
            let read = member.kv_client().range(read).await.unwrap().into_inner();
            assert_eq!(read.kvs[0].version, round, "each write is made once");
            let left = pb::LeaseTimeToLiveRequest { id: 7, keys: false };
            let left = member.lease_client().lease_time_to_live(left).await.unwrap();
            assert!(left.into_inner().ttl > 0);
            assert!(since.elapsed() < soon, "{:?}", since.elapsed());
        }
    });
    futures_util::future::join_all(clients).await;
    assert!(cluster.members[leader].wait_for_exit().success());
    let since = Instant::now();
    cluster.members[next].put("k", "2").await.unwrap();
    assert!(since.elapsed() < soon, "{:?}", since.elapsed());
}

#[tokio::test]
async fn a_restart_keeps_everything() {
    let mut cluster = Cluster::start_new(1).await;
    for number in 0..30 {
        cluster.members[0].put(&format!("k{number}"), "v").await.unwrap();
    }
    let id = cluster.members[0].id().await;
    for round in 0..2 {
        match round {
            0 => cluster.members[0].kill(),
            _ => cluster.members[0].stop(),
        }
        cluster.start_member(0, &[]);
        cluster.wait_ready().await;
        assert_eq!(cluster.members[0].count_keys().await.unwrap(), 30);
        assert_eq!(cluster.members[0].id().await, id);
    }
}

#[tokio::test]
async fn every_member_reports_a_leases_remaining_ttl() {
    let cluster = Cluster::start_new(3).await;
    let granted = pb::LeaseGrantRequest { ttl: 1000, id: 7 };
    cluster.members[0].lease_client().lease_grant(granted).await.unwrap();
    for member in &cluster.members {
        until("the time runs", || async {
            let asked = pb::LeaseTimeToLiveRequest { id: 7, keys: false };
            let told = member.lease_client().lease_time_to_live(asked).await;
            let told = told.unwrap().into_inner();
            assert_eq!(told.granted_ttl, 1000);
            (told.ttl < 1000).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn revisions_older_than_the_retention_are_compacted() {
    let mut cluster = Cluster::new(3);
    cluster.flags.push("--auto-compaction-retention=1s".into());
    cluster.start_all();
    cluster.wait_ready().await;
    let member = &cluster.members[0];
    member.put("k", "1").await.unwrap();
    member.put("k", "2").await.unwrap();
    let old = pb::RangeRequest { key: "k".into(), revision: 2, ..Default::default() };
    let refused = until("the first value is gone", || async {
        member.kv_client().range(old.clone()).await.err()
    })
    .await;
    assert!(refused.message().contains("compacted"), "{refused}");
    assert_eq!(member.get("k").await.unwrap().as_deref(), Some("2"));
}

#[tokio::test]
async fn foreign_member_garbage_frames_and_another_members_data_are_refused() {
    let mut cluster = Cluster::start_new(1).await;
    let peer = cluster.members[0].peer.clone();
    let mut other = Cluster::new(1);
    let initial = format!("m0={},x={peer}", other.members[0].peer);
    other.members[0].start(|command| {
        command.args(["--initial-cluster-token", "another", "--initial-cluster", &initial])
    });
    assert!(!other.members[0].wait_for_exit().success());
    let log = other.members[0].read_log();
    assert!(log.contains("cluster ID mismatch"), "{log}");
    // Bytes that are not frames, a frame that never ends, and one that is far too long.
    let address = peer.strip_prefix("http://").unwrap();
    for bytes in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0xff; 4096],
        &[0xff, 0xff, 0xff, 0x7f, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
        &[64, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
    ] {
        TcpStream::connect(address).unwrap().write_all(bytes).unwrap();
    }
    cluster.members[0].put("k", "v").await.unwrap();
    // One member's data directory cannot be used by another.
    cluster.members[0].stop();
    let thief = cluster.add_unstarted_member("thief");
    cluster.members[thief].data = cluster.members[0].data.clone();
    cluster.start_member(thief, &[]);
    assert!(!cluster.members[thief].wait_for_exit().success());
    let log = cluster.members[thief].read_log();
    assert!(log.contains("belongs to the member m0"), "{log}");
}

#[tokio::test]
async fn embedded_store_converts_to_a_member_and_back() {
    use netpipe_store::{Kv as _, LocalKv};
    let state = tempdir().unwrap();
    LocalKv::open(state.path()).unwrap().put(b"local", b"1").unwrap();
    let mut cluster = Cluster::new(1);
    let member = &mut cluster.members[0];
    let data = state.path().join("cluster");
    let serve = |member: &mut crate::support::Member| {
        member.start_on_host(state.path());
    };
    serve(member);
    member.wait_ready().await;
    assert_eq!(member.get("local").await.unwrap().as_deref(), Some("1"));
    member.put("shared", "2").await.unwrap();
    // This host's commands now use the member without a flag, and create no second store.
    assert!(LocalKv::open(state.path()).map_or(true, |kv| kv.get(b"local").is_err()));
    let asked = std::process::Command::new(checkout::netpipe_binary())
        .args(["kv", "get", "--print-value-only", "shared", "--state-dir"])
        .arg(state.path())
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&asked.stdout).trim(), "2", "{asked:?}");
    // An explicitly named server takes precedence.
    let elsewhere = std::process::Command::new(checkout::netpipe_binary())
        .args(["kv", "get", "shared", "--kv", "http://127.0.0.1:9", "--state-dir"])
        .arg(state.path())
        .output()
        .unwrap();
    assert!(!elsewhere.status.success(), "{elsewhere:?}");
    member.kill();
    serve(member);
    member.wait_ready().await;
    assert_eq!(member.get("shared").await.unwrap().as_deref(), Some("2"));
    member.stop();
    let back = std::process::Command::new(checkout::netpipe_binary())
        .args(["kv", "take-back", "--state-dir"])
        .arg(state.path())
        .output()
        .unwrap();
    assert!(back.status.success(), "{back:?}");
    let store = LocalKv::open(state.path()).unwrap();
    for (key, value) in [("local", "1"), ("shared", "2")] {
        let found = store.get(key.as_bytes()).unwrap().unwrap();
        assert_eq!(found.value, value.as_bytes());
    }
    assert!(!data.exists());
}

#[tokio::test]
async fn member_notifies_systemd_and_protects_its_data_directory() {
    use std::os::unix::fs::PermissionsExt as _;
    let mut cluster = Cluster::new(1);
    let path = cluster.path("notify");
    let socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(crate::support::WAIT_TIMEOUT)).unwrap();
    let heard = || {
        let mut text = [0; 100];
        let length = socket.recv(&mut text).unwrap();
        String::from_utf8(text[..length].to_vec()).unwrap()
    };
    let member = &mut cluster.members[0];
    member.start(|command| command.env("NOTIFY_SOCKET", &path));
    assert_eq!(heard(), "READY=1");
    let mode = std::fs::metadata(&member.data).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    member.stop();
    assert_eq!(heard(), "STOPPING=1");

    // Data from a newer netpipe is left alone.
    let identity = member.data.join("member.json");
    let text = std::fs::read_to_string(&identity).unwrap();
    let newer = text.replace("\"format\": 1", "\"format\": 2");
    assert_ne!(newer, text);
    std::fs::write(&identity, newer).unwrap();
    member.start(|command| command);
    assert!(!member.wait_for_exit().success());
    assert!(member.read_log().contains("is of format 2"), "{}", member.read_log());
}

#[tokio::test]
async fn separate_wal_dir_is_remembered_and_reported_when_missing() {
    let mut cluster = Cluster::new(1);
    let disk = cluster.path("disk");
    let flag = format!("--wal-dir={}", disk.display());
    cluster.start_member(0, &[&flag]);
    cluster.wait_ready().await;
    cluster.members[0].put("key", "value").await.unwrap();
    cluster.members[0].kill();
    // The member restarts whether or not that option is repeated.
    cluster.start_member(0, &[]);
    cluster.wait_ready().await;
    let found = cluster.members[0].get("key").await.unwrap();
    assert_eq!(found.as_deref(), Some("value"));
    cluster.members[0].kill();
    std::fs::rename(&disk, cluster.path("away")).unwrap();
    cluster.start_member(0, &[&flag]);
    let member = &mut cluster.members[0];
    assert!(!member.wait_for_exit().success());
    assert!(member.read_log().contains("is mounted"), "{}", member.read_log());
}

#[test]
fn refused_server_start_keeps_the_hosts_embedded_store() {
    use netpipe_store::{Kv as _, LocalKv};
    let state = tempdir().unwrap();
    let store = LocalKv::open(state.path()).unwrap();
    store.put(b"key", b"value").unwrap();
    drop(store);
    let taken = state.path().join("disk");
    std::fs::create_dir_all(taken.join("log/1")).unwrap();
    let refused = std::process::Command::new(checkout::netpipe_binary())
        .args(["kv", "serve", "--listen-client", "http://127.0.0.1:0"])
        .args(["--listen-peer", "http://127.0.0.1:0", "--state-dir"])
        .arg(state.path())
        .arg("--wal-dir")
        .arg(&taken)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("there is a log already"), "{said}");
    let store = LocalKv::open(state.path()).unwrap();
    assert_eq!(store.get(b"key").unwrap().unwrap().value, b"value");
}
