//! netpipe's etcd client on a real etcd (`scripts/test` provides the binaries), and on netpipe's
//! own members.

mod auth;
mod cache;
pub mod cluster;
mod failover;
mod lost;
mod proxy;
mod rebased;
mod tls;

use std::sync::atomic::{AtomicU64, Ordering};

use netpipe_store::etcd::{EtcdKv, KvClientConfig};
use netpipe_store::{Kv, KvError, LeaseGrant};

use cluster::Cluster;
use rebased::RevisionOffsetKv;

use crate::server::{Etcd34, Etcd35, NetpipeAsEtcd};

fn open(urls: &str) -> EtcdKv {
    EtcdKv::open(&KvClientConfig::parse_endpoints(urls).unwrap()).unwrap()
}

/// A name that is unique within this process.
fn unique() -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    format!("{}", COUNT.fetch_add(1, Ordering::Relaxed))
}

/// Runs the conformance suite on a cluster, each case in a part of it that behaves like a new store.
fn conforms(cluster: &Cluster) {
    conforms_with(&KvClientConfig::parse_endpoints(&cluster.urls()).unwrap());
}

fn conforms_with(access: &KvClientConfig) {
    super::conformance::run_all_cases(|| {
        let kv = EtcdKv::open(access).unwrap();
        for lease in kv.list_leases().unwrap() {
            kv.lease_revoke(lease).unwrap();
        }
        RevisionOffsetKv::new(kv.with_key_prefix(format!("case/{}/", unique())))
    });
}

#[test]
fn the_store_conforms_on_etcd_3_4() {
    conforms(&Cluster::start(Etcd34, 1));
}

#[test]
fn the_store_conforms_on_etcd_3_5() {
    let cluster = Cluster::start(Etcd35, 1);
    let kv = open(&cluster.urls());
    let granted = kv.lease_grant(60, 7).unwrap();
    let (id, ttl, revision) = (7, 60, 1);
    assert_eq!(granted, LeaseGrant { id, ttl, revision });
    assert_eq!(kv.put(b"without a prefix", b"").unwrap(), 2);
    assert_eq!(kv.get_prefix(b"").unwrap()[0].key, b"without a prefix");
    conforms(&cluster);
}

#[test]
fn the_store_conforms_on_three_members_of_etcd_3_4() {
    conforms(&Cluster::start(Etcd34, 3));
}

#[test]
fn the_store_conforms_on_three_members_of_etcd_3_5() {
    conforms(&Cluster::start(Etcd35, 3));
}

#[test]
fn the_store_conforms_on_netpipes_members() {
    conforms(&Cluster::start(NetpipeAsEtcd, 1));
    conforms(&Cluster::start(NetpipeAsEtcd, 3));
}

#[test]
fn client_works_inside_a_tokio_runtime() {
    let cluster = Cluster::start(Etcd35, 1);
    let urls = cluster.urls();
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(async {
        let kv = open(&urls);
        kv.put(b"a", b"1").unwrap();
        assert_eq!(kv.get(b"a").unwrap().unwrap().value, b"1");
        drop(kv);
    });
}

#[test]
fn prefixes_keep_keys_apart() {
    let cluster = Cluster::start(Etcd35, 1);
    let within = |prefix: &str| open(&cluster.urls()).with_key_prefix(prefix);
    let (one, other, whole) = (within("/a"), within("/b"), within(""));
    one.put(b"/k", b"1").unwrap();
    assert!(other.get(b"/k").unwrap().is_none());
    assert!(other.get_prefix(b"").unwrap().is_empty());
    assert_eq!(whole.get(b"/a/k").unwrap().unwrap().value, b"1");
    std::assert_matches!(one.put(b"", b"").unwrap_err(), KvError::EmptyKey);
    let lease = one.lease_grant(60, 0).unwrap().id;
    let put = |kv: &EtcdKv| {
        let put = netpipe_store::Op::put_op_with_lease("/l", "", lease);
        kv.txn(&netpipe_store::Txn::unconditional([put])).unwrap();
    };
    put(&one);
    put(&other);
    assert_eq!(one.lease_time_to_live(lease, true).unwrap().keys, [b"/l"]);
}

#[test]
fn open_fails_with_a_hint_if_no_endpoint_responds() {
    // A port that was free a moment ago, on an address of this test's own.
    let cluster = Cluster::start(Etcd35, 1);
    let url = cluster.urls();
    drop(cluster);
    let error = EtcdKv::open(&KvClientConfig::parse_endpoints(&url).unwrap()).err().unwrap();
    assert_eq!(error.exit_code(), 1);
    let text = error.to_string();
    assert!(text.contains(&url) && text.contains("refused"), "{text}");
    assert!(error.hints()[0].contains("--kv"), "{:?}", error.hints());
}
