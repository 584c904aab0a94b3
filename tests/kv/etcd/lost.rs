//! Writes whose request or response is lost.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use netpipe_store::etcd::{EtcdKv, KvClientConfig};
use netpipe_store::proto::etcdserverpb::StatusRequest;
use netpipe_store::{
    Compare, Kv, KvResult, Op, OpResponse, PutRequest, RangeRequest, Txn, TxnResponse,
};
use tokio::runtime::Builder;

use super::cluster::Cluster;
use super::open;
use super::proxy::{FaultProxy, ProxyMode};
use crate::server::{Etcd34, Etcd35, NetpipeAsEtcd, ServerProgram};

/// A member, a lossy proxy to it, and a direct client.
struct Scene {
    cluster: Cluster,
    proxy: FaultProxy,
    /// Reads the real state.
    direct: EtcdKv,
}

impl Scene {
    fn new(release: ServerProgram) -> Self {
        let cluster = Cluster::start(release, 1);
        Self {
            proxy: FaultProxy::start(cluster.members[0].address()),
            direct: open(&cluster.urls()).with_key_prefix("p/"),
            cluster,
        }
    }

    /// A connected client that writes through the proxy.
    fn writer(&self) -> EtcdKv {
        let kv = open(&format!("http://{}", self.proxy.address));
        let kv = kv.with_key_prefix("p/").with_txn_commit_marker_key("mark");
        kv.get(b"any").unwrap();
        kv
    }

    fn revision(&self) -> i64 {
        self.direct.range(&RangeRequest::for_key("any")).unwrap().revision
    }

    /// Runs a transaction whose response is lost.
    fn lose_answer(&self, txn: Txn) -> KvResult<TxnResponse> {
        let kv = self.writer();
        let before = self.revision();
        self.proxy.set_mode(ProxyMode::Mute);
        let made = start(kv, txn);
        let end = Instant::now() + Duration::from_secs(20);
        while self.revision() == before {
            assert!(Instant::now() < end, "the change was not made");
        }
        self.proxy.close_connections();
        made.join().unwrap()
    }

    /// Runs a transaction whose request is lost. `meanwhile` runs before the client notices.
    fn lose_request(&self, txn: Txn, meanwhile: impl FnOnce()) -> KvResult<TxnResponse> {
        let kv = self.writer();
        self.proxy.set_mode(ProxyMode::Deaf);
        let made = start(kv, txn);
        meanwhile();
        // Whether or not the request was sent by now, it is lost with the connection.
        self.proxy.close_connections();
        made.join().unwrap()
    }

    /// How many entries of its log the member has applied.
    fn applied(&self) -> u64 {
        let access = KvClientConfig::parse_endpoints(&self.cluster.urls()).unwrap();
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let status = runtime.block_on(async {
            let connection = access.connect().await.unwrap();
            connection.maintenance().status(StatusRequest {}).await
        });
        status.unwrap().into_inner().raft_applied_index
    }

    fn version(&self, key: &str) -> i64 {
        let found = self.direct.get(key.as_bytes()).unwrap();
        found.map_or(0, |pair| pair.version)
    }
}

fn start(kv: EtcdKv, txn: Txn) -> JoinHandle<KvResult<TxnResponse>> {
    std::thread::spawn(move || kv.txn(&txn))
}

fn swap() -> Txn {
    Txn::when([Compare::key_missing_txn_guard("a")])
        .then([Op::put("a", "mine")])
        .otherwise([Op::get("a")])
}

#[test]
fn swap_with_a_lost_response_is_looked_up_not_repeated() {
    for release in [Etcd34, Etcd35] {
        let scene = Scene::new(release);
        let done = scene.lose_answer(swap()).unwrap();
        let found = scene.direct.get(b"a").unwrap().unwrap();
        assert!(done.succeeded);
        assert_eq!((done.revision, done.responses.len()), (found.mod_revision, 1));
        assert_eq!(found.version, 1, "not repeated");
    }
}

#[test]
fn write_with_a_lost_response_is_looked_up_not_repeated() {
    for &release in ServerProgram::NEWEST_ETCD_AND_NETPIPE {
        let scene = Scene::new(release);
        let done = scene.lose_answer(Txn::unconditional([Op::put("a", "1")])).unwrap();
        assert!(done.succeeded && scene.version("a") == 1);
        // The reconstructed response equals the lost one, including previous and deleted values.
        scene.direct.put(b"b", b"").unwrap();
        let put = PutRequest {
            key: b"a".to_vec(),
            value: b"2".to_vec(),
            prev_kv: true,
            ..PutRequest::default()
        };
        let ops = [Op::get("a"), Op::Put(put), Op::delete("b"), Op::get("a")];
        let done = scene.lose_answer(Txn::unconditional(ops)).unwrap();
        let [
            OpResponse::Range(before),
            OpResponse::Put(put),
            OpResponse::Delete(delete),
            OpResponse::Range(after),
        ] = &done.responses[..]
        else {
            panic!("{done:?}")
        };
        assert_eq!(before.kvs[0].value, b"1");
        assert_eq!(put.prev_kv.as_ref().unwrap().value, b"1");
        assert_eq!(delete.deleted, 1);
        assert_eq!(after.kvs[0].value, b"2");
        assert_eq!(scene.version("a"), 2, "not repeated");
    }
}

#[test]
fn delete_with_a_lost_response_is_looked_up_not_repeated() {
    let scene = Scene::new(Etcd35);
    let revision = scene.direct.put(b"a", b"1").unwrap();
    let delete = Txn::when([Compare::mod_revision_equals("a", revision)]).then([Op::delete("a")]);
    let done = scene.lose_answer(delete).unwrap();
    assert!(done.succeeded && scene.version("a") == 0);
    let failed = Txn::when([Compare::key_exists("a")]).otherwise([Op::put("b", "1")]);
    let done = scene.lose_answer(failed).unwrap();
    assert!(!done.succeeded && scene.version("b") == 1);
}

#[test]
fn lost_swap_request_is_retried() {
    let scene = Scene::new(Etcd35);
    let done = scene.lose_request(swap(), || ()).unwrap();
    assert!(done.succeeded && scene.version("a") == 1);
}

#[test]
fn identical_write_by_another_client_is_not_mistaken_for_ones_own() {
    let scene = Scene::new(Etcd35);
    let other = || assert!(scene.direct.txn(&swap()).unwrap().succeeded);
    let done = scene.lose_request(swap(), other).unwrap();
    assert!(!done.succeeded, "two have it");
    assert_eq!(scene.version("a"), 1);
}

#[test]
fn lost_unconditional_write_is_retried() {
    let scene = Scene::new(Etcd35);
    let blind = Txn::unconditional([Op::put("a", "blind")]);
    let other = || assert!(scene.direct.put(b"a", b"other").is_ok());
    assert!(scene.lose_request(blind, other).unwrap().succeeded);
    assert_eq!(scene.version("a"), 2);
}

/// The delayed request arrives after its retry was applied and then undone.
#[test]
fn delayed_swap_request_is_not_applied_twice() {
    for release in [Etcd34, Etcd35, NetpipeAsEtcd] {
        let scene = Scene::new(release);
        let kv = scene.writer();
        scene.proxy.set_mode(ProxyMode::Late);
        let made = start(kv, swap());
        scene.proxy.wait_for_delayed_request(b"mine");
        scene.proxy.close_client_sides();
        assert!(made.join().unwrap().unwrap().succeeded);
        scene.direct.txn(&Txn::unconditional([Op::delete("a")])).unwrap();
        let before = scene.applied();
        scene.proxy.deliver_delayed_requests();
        let end = Instant::now() + Duration::from_secs(20);
        while scene.applied() == before {
            assert!(Instant::now() < end, "the late request was not handled");
        }
        assert_eq!(scene.version("a"), 0, "made again");
    }
}

/// Nothing reads the connection between calls, so the client must check it before it sends.
#[test]
fn connection_closed_while_idle_loses_no_write() {
    let scene = Scene::new(Etcd35);
    let kv = scene.writer();
    scene.proxy.close_connections();
    std::thread::sleep(Duration::from_millis(1100));
    assert!(kv.txn(&Txn::unconditional([Op::put("a", "1")])).unwrap().succeeded);
    assert_eq!(scene.version("a"), 1);
}

#[test]
fn lease_grant_and_revoke_survive_a_lost_response() {
    for &release in ServerProgram::NEWEST_ETCD_AND_NETPIPE {
        let scene = Scene::new(release);
        let kv = scene.writer();
        scene.proxy.set_mode(ProxyMode::Mute);
        let granted = std::thread::spawn(move || kv.lease_grant(60, 0));
        let end = Instant::now() + Duration::from_secs(20);
        while scene.direct.list_leases().unwrap().is_empty() {
            assert!(Instant::now() < end, "no lease");
        }
        scene.proxy.close_connections();
        let lease = granted.join().unwrap().unwrap().id;
        assert_eq!(scene.direct.list_leases().unwrap(), [lease], "one alone");
        let kv = scene.writer();
        scene.proxy.set_mode(ProxyMode::Mute);
        let revoked = std::thread::spawn(move || kv.lease_revoke(lease));
        while !scene.direct.list_leases().unwrap().is_empty() {
            assert!(Instant::now() < end, "the lease stays");
        }
        scene.proxy.close_connections();
        revoked.join().unwrap().unwrap();
    }
}
