//! The etcd client fails over when members die or hang.

use std::time::{Duration, Instant};

use netpipe_store::etcd::{EtcdKv, KvClientConfig};
use netpipe_store::proto::etcdserverpb::StatusRequest;
use netpipe_store::{Compare, Kv, Op, Txn};
use nix::sys::signal::Signal;

use super::cluster::Cluster;
use crate::server::{Etcd34, ServerProgram};

fn number(kv: &EtcdKv) -> (u64, i64) {
    let found = kv.get(b"counter").unwrap();
    found.map_or((0, 0), |pair| {
        let text = String::from_utf8(pair.value).unwrap();
        (text.parse().unwrap(), pair.mod_revision)
    })
}

/// Increments a counter by compare-and-swap. There is no other writer.
fn increment(kv: &EtcdKv) {
    let (found, revision) = number(kv);
    let next = Op::put("counter", (found + 1).to_string());
    let txn = Txn::when([Compare::mod_revision_equals("counter", revision)]).then([next]);
    assert!(kv.txn(&txn).unwrap().succeeded, "at {found}");
}

fn open(cluster: &Cluster, patience: Duration) -> EtcdKv {
    let mut access = KvClientConfig::parse_endpoints(&cluster.urls()).unwrap();
    access.request_timeout = patience;
    EtcdKv::open(&access).unwrap().with_txn_commit_marker_key("mark")
}

/// The index of the leader.
fn leader(cluster: &Cluster) -> usize {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let leads = |member: &usize| {
        runtime.block_on(async {
            let access = KvClientConfig::parse_endpoints(&cluster.url(*member)).unwrap();
            let connection = access.connect().await.unwrap();
            let mut maintenance = connection.maintenance();
            let status = maintenance.status(StatusRequest {});
            let status = status.await.unwrap().into_inner();
            status.leader == status.header.unwrap().member_id
        })
    };
    (0..cluster.members.len()).find(leads).expect("a leader")
}

/// The client is connected to the leader, so an election is needed during the failover.
#[test]
fn client_fails_over_from_a_killed_leader() {
    for &release in ServerProgram::NEWEST_ETCD_AND_NETPIPE {
        let mut cluster = Cluster::start(release, 3);
        let leader = leader(&cluster);
        cluster.members.swap(0, leader);
        let kv = open(&cluster, Duration::from_secs(5));
        (0..20).for_each(|_| increment(&kv));
        cluster.members[0].kill();
        (0..20).for_each(|_| increment(&kv));
        assert_eq!(number(&kv).0, 40);
        assert_eq!(kv.get(b"counter").unwrap().unwrap().version, 40, "none twice");
        let lease = kv.lease_grant(60, 0).unwrap().id;
        assert_eq!(kv.lease_keepalive(lease).unwrap(), 60);
    }
}

#[test]
fn client_fails_over_from_a_hung_member() {
    for &release in ServerProgram::NEWEST_ETCD_AND_NETPIPE {
        let cluster = Cluster::start(release, 3);
        // If this member was the leader, an election takes place while the client tries the next ones.
        let kv = open(&cluster, Duration::from_secs(3));
        increment(&kv);
        cluster.members[0].send_signal(Signal::SIGSTOP);
        let start = Instant::now();
        increment(&kv);
        assert!(start.elapsed() < Duration::from_secs(20), "{:?}", start.elapsed());
        cluster.members[0].send_signal(Signal::SIGCONT);
        assert_eq!(number(&kv).0, 2);
        assert_eq!(kv.get(b"counter").unwrap().unwrap().version, 2, "none twice");
    }
}

#[test]
fn dead_store_causes_an_error_in_bounded_time() {
    let mut cluster = Cluster::start(Etcd34, 1);
    let kv = open(&cluster, Duration::from_millis(500));
    increment(&kv);
    cluster.members[0].kill();
    let start = Instant::now();
    let error = kv.get(b"counter").unwrap_err();
    assert!(start.elapsed() < Duration::from_secs(10));
    let text = error.to_string();
    assert!(text.contains("does not respond") && text.contains("refused"), "{text}");
    let refused = kv.put(b"a", b"").unwrap_err().to_string();
    assert!(!refused.contains("may or may not"), "nothing was sent: {refused}");
}
