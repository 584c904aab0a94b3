//! The store's cache, on a real etcd and on netpipe's members.

use netpipe_store::etcd::KvClientConfig;
use netpipe_store::{Kv, StoreLocation};

use super::cluster::Cluster;
use super::proxy::{FaultProxy, ProxyMode};
use super::{open, unique};
use crate::conformance::cache::{self, ObservedCache};
use crate::server::{Etcd34, Etcd35, NetpipeAsEtcd, ServerProgram};

const ALL: [ServerProgram; 3] = [Etcd34, Etcd35, NetpipeAsEtcd];

pub fn shared_store_location(access: KvClientConfig, prefix: &str) -> StoreLocation {
    StoreLocation::Shared {
        client_config: Box::new(access),
        prefix: prefix.to_owned(),
        marker_key: b"mark".to_vec(),
    }
}

fn follow(urls: &str) -> ObservedCache {
    let followed = ObservedCache::start(shared_store_location(
        KvClientConfig::parse_endpoints(urls).unwrap(),
        "",
    ));
    followed.expect_events(&["Listed"]);
    followed
}

#[test]
fn the_cache_conforms_on_every_server() {
    for release in ALL {
        let cluster = Cluster::start(release, 1);
        cache::run_all_cases(|| {
            let prefix = format!("case/{}/", unique());
            let access = KvClientConfig::parse_endpoints(&cluster.urls()).unwrap();
            let store = open(&cluster.urls()).with_key_prefix(prefix.as_str());
            (shared_store_location(access, &prefix), store)
        });
    }
}

#[test]
fn a_cache_resumes_after_a_break_and_lists_again_after_a_compaction() {
    for release in ALL {
        let cluster = Cluster::start(release, 1);
        let (store, proxy) =
            (open(&cluster.urls()), FaultProxy::start(cluster.members[0].address()));
        store.put(b"a/1", b"1").unwrap();
        let followed = follow(&format!("http://{}", proxy.address));

        proxy.set_mode(ProxyMode::Mute);
        store.put(b"a/1", b"2").unwrap();
        proxy.close_connections();
        followed.expect_event_after_outage("a/1 1 2");

        proxy.set_mode(ProxyMode::Mute);
        store.delete(b"a/1").unwrap();
        store.compact(store.put(b"a/2", b"3").unwrap()).unwrap();
        proxy.close_connections();
        followed.expect_event_after_outage("Listed");
        followed.assert_matches_store(&store);
    }
}

#[test]
fn cache_fails_over_and_detects_a_missing_leader() {
    for &release in ServerProgram::NEWEST_ETCD_AND_NETPIPE {
        let mut cluster = Cluster::start(release, 3);
        let followed = follow(&cluster.urls());
        cluster.members[0].kill();
        let rest = format!("{},{}", cluster.url(1), cluster.url(2));
        cluster.wait_for_leader(&KvClientConfig::parse_endpoints(&rest).unwrap());
        open(&rest).put(b"a/1", b"1").unwrap();
        followed.expect_event_after_outage("a/1 - 1");

        // The member that is left takes connections, but has no majority.
        cluster.members[2].kill();
        followed.expect_events(&["Lost"]);
        assert!(!followed.cache.is_current());
        assert_eq!(followed.cache.get(b"a/1").unwrap().unwrap().value, b"1");
    }
}

/// The second server simulates the first one after a restore, with the same number of changes since.
#[test]
fn a_cache_lists_again_when_the_store_has_another_history() {
    for later in [0, 3] {
        let mut first = Cluster::start(NetpipeAsEtcd, 1);
        let second = Cluster::start(NetpipeAsEtcd, 1);
        open(&first.urls()).put(b"a/1", b"lost").unwrap();
        let store = open(&second.urls());
        for _ in 0..later {
            store.put(b"a/1", b"other").unwrap();
        }
        let followed = follow(&format!("{},{}", first.urls(), second.urls()));
        first.members[0].kill();
        followed.expect_event_after_outage("Listed");
        followed.assert_matches_store(&store);
    }
}
