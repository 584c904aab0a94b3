//! A cluster of real etcd, or of netpipe's own members, as processes.

use netpipe_store::etcd::{EtcdKv, KvClientConfig};
use netpipe_store::{Kv, RangeRequest};

use crate::poll::until;
use crate::server::{Etcd35, ServerProgram, TestKvServer, free_loopback_addresses};

/// A cluster whose members are killed on drop.
pub struct Cluster {
    pub members: Vec<TestKvServer>,
}

impl Cluster {
    /// Starts a cluster and waits until each member answers.
    pub fn start(program: ServerProgram, count: usize) -> Self {
        Self::start_with_options(program, count, "http", |_| Vec::new())
    }

    /// Like `start`, with more options for each member, by its index. Does not wait for an `https`
    /// cluster.
    pub fn start_with_options(
        program: ServerProgram,
        count: usize,
        scheme: &str,
        options: impl Fn(usize) -> Vec<String>,
    ) -> Self {
        let all = free_loopback_addresses(count * 2);
        let urls =
            all.chunks(2).map(|at| [format!("{scheme}://{}", at[0]), format!("http://{}", at[1])]);
        let mut members = TestKvServer::new_cluster(program, &Vec::from_iter(urls));
        let quiet = ["--logger", "zap", "--log-level", "error"];
        let quick = (program == Etcd35).then_some("--unsafe-no-fsync");
        for (number, member) in members.iter_mut().enumerate() {
            member.spawn_with(|command| command.args(quiet).args(options(number)).args(quick));
        }
        let cluster = Self { members };
        // A member of etcd's that loses its majority before it has announced itself never answers.
        for member in (0..count).filter(|_| scheme == "http") {
            cluster
                .wait_for_leader(&KvClientConfig::parse_endpoints(&cluster.url(member)).unwrap());
        }
        cluster
    }

    /// Waits until the cluster answers a linearizable read.
    pub fn wait_for_leader(&self, access: &KvClientConfig) {
        until("no leader", || {
            EtcdKv::open(access).and_then(|kv| Ok(kv.range(&RangeRequest::for_key("any"))?))
        });
    }

    /// The members' URLs, as `--kv` takes them.
    pub fn urls(&self) -> String {
        let urls: Vec<_> = (0..self.members.len()).map(|one| self.url(one)).collect();
        urls.join(",")
    }

    pub fn url(&self, member: usize) -> String {
        self.members[member].client.clone()
    }
}
