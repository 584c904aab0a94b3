//! The cache on real etcd and on netpipe's members.

use netpipe_store::etcd::Access;
use netpipe_store::{Kv, Location};

use super::cluster::Cluster;
use super::proxy::{Mode, Proxy};
use super::{open, unique};
use crate::conformance::cache::{self, Followed};
use crate::server::{Etcd34, Etcd35, NetpipeAsEtcd, Program};

const ALL: [Program; 3] = [Etcd34, Etcd35, NetpipeAsEtcd];

pub fn location(access: Access, prefix: &str) -> Location {
    Location::Shared {
        access: Box::new(access),
        prefix: prefix.to_owned(),
        mark: b"mark".to_vec(),
    }
}

fn follow(urls: &str) -> Followed {
    let followed = Followed::start(location(Access::parse(urls).unwrap(), ""));
    followed.hears(&["Listed"]);
    followed
}

#[test]
fn the_cache_conforms_on_every_server() {
    for release in ALL {
        let cluster = Cluster::start(release, 1);
        cache::run(|| {
            let prefix = format!("case/{}/", unique());
            let access = Access::parse(&cluster.urls()).unwrap();
            let store = open(&cluster.urls()).within(prefix.as_str());
            (location(access, &prefix), store)
        });
    }
}

#[test]
fn a_cache_resumes_after_a_break_and_lists_again_after_a_compaction() {
    for release in ALL {
        let cluster = Cluster::start(release, 1);
        let (store, proxy) = (
            open(&cluster.urls()),
            Proxy::to(cluster.members[0].address()),
        );
        store.put(b"a/1", b"1").unwrap();
        let followed = follow(&format!("http://{}", proxy.address));

        proxy.mode(Mode::Mute);
        store.put(b"a/1", b"2").unwrap();
        proxy.cut();
        followed.hears_after_a_break("a/1 1 2");

        proxy.mode(Mode::Mute);
        store.delete(b"a/1").unwrap();
        store.compact(store.put(b"a/2", b"3").unwrap()).unwrap();
        proxy.cut();
        followed.hears_after_a_break("Listed");
        followed.equals(&store);
    }
}

#[test]
fn a_cache_goes_on_at_another_member_and_knows_when_there_is_no_leader() {
    for &release in Program::NEWEST {
        let mut cluster = Cluster::start(release, 3);
        let followed = follow(&cluster.urls());
        cluster.members[0].kill();
        let rest = format!("{},{}", cluster.url(1), cluster.url(2));
        cluster.await_leader(&Access::parse(&rest).unwrap());
        open(&rest).put(b"a/1", b"1").unwrap();
        followed.hears_after_a_break("a/1 - 1");

        // The member that is left takes connections, but has no majority.
        cluster.members[2].kill();
        followed.hears(&["Lost"]);
        assert!(!followed.cache.is_current());
        assert_eq!(followed.cache.get(b"a/1").unwrap().unwrap().value, b"1");
    }
}

/// The second server stands for the first one after a restore, with as many changes since.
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
        followed.hears_after_a_break("Listed");
        followed.equals(&store);
    }
}
