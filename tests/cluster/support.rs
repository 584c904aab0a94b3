//! Members as processes, with helpers for client requests.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use netpipe_store::proto::etcdserverpb as pb;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tempfile::TempDir;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::server::{Netpipe, TestKvServer, free_loopback_addresses};

/// The timeout for any wait, on a busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Members that know of each other, each with an address of its own: nothing else listens there,
/// so a port that the kernel chose stays free until the member takes it.
pub struct Cluster {
    directory: TempDir,
    pub members: Vec<Member>,
    token: String,
    pub flags: Vec<String>,
}

/// A server, and the requests that a client sends to it.
pub struct Member(TestKvServer);

impl Deref for Member {
    type Target = TestKvServer;

    fn deref(&self) -> &TestKvServer {
        &self.0
    }
}

impl DerefMut for Member {
    fn deref_mut(&mut self) -> &mut TestKvServer {
        &mut self.0
    }
}

impl Cluster {
    /// A cluster of `count` members that are not started yet.
    pub fn new(count: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut cluster = Self {
            directory,
            members: Vec::new(),
            token: format!("test-{}", std::process::id()),
            // A write fails if the leader changes meanwhile, so a busy machine must cause no election.
            flags: ["--heartbeat-interval=50", "--election-timeout=3000"].map(Into::into).into(),
        };
        for number in 0..count {
            cluster.add_unstarted_member(&format!("m{number}"));
        }
        cluster
    }

    /// Starts `count` members, and waits until they serve.
    pub async fn start_new(count: usize) -> Self {
        let mut cluster = Self::new(count);
        cluster.start_all();
        cluster.wait_ready().await;
        cluster
    }

    /// Starts three members with a short election timeout, for tests that wait for an election.
    pub async fn start_with_fast_elections() -> Self {
        let mut cluster = Self::new(3);
        cluster.flags = vec!["--election-timeout=1000".into()];
        cluster.start_all();
        cluster.wait_ready().await;
        cluster
    }

    /// Adds a member without starting it, and returns its index.
    pub fn add_unstarted_member(&mut self, name: &str) -> usize {
        let url = || format!("http://{}", free_loopback_addresses(1)[0]);
        let server = TestKvServer::new(Netpipe, &url()).with_name_and_peer(name, &url());
        self.members.push(Member(server));
        self.members.len() - 1
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// `NAME=URL,…` of all members that there are now.
    pub fn initial_cluster_arg(&self) -> String {
        let named = self.members.iter().map(|m| format!("{}={}", m.name, m.peer));
        named.collect::<Vec<_>>().join(",")
    }

    pub fn start_all(&mut self) {
        for number in 0..self.members.len() {
            self.start_member(number, &[]);
        }
    }

    /// Starts a member with more flags.
    pub fn start_member(&mut self, number: usize, more: &[&str]) {
        let initial = self.initial_cluster_arg();
        self.members[number].start(|command| {
            command.args(["--initial-cluster-token", &self.token]);
            command.args(["--initial-cluster", &initial]);
            command.args(&self.flags).args(more)
        });
    }

    /// Waits until all started members serve.
    pub async fn wait_ready(&mut self) {
        for member in self.members.iter_mut().filter(|m| m.is_started()) {
            member.wait_ready().await;
        }
    }

    /// The index of the leader among the running members.
    pub async fn leader(&self) -> usize {
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            for (number, member) in self.members.iter().enumerate() {
                if !member.is_started() {
                    continue;
                }
                if let Ok(status) = member.status().await
                    && status.leader == status.header.unwrap().member_id
                {
                    return number;
                }
            }
            assert!(Instant::now() < end, "nobody leads: {}", self.logs());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn logs(&self) -> String {
        let logs = self.members.iter().map(|m| format!("{}: {}", m.name, m.read_log()));
        logs.collect()
    }
}

impl Member {
    pub fn start(&mut self, more: impl FnOnce(&mut Command) -> &mut Command) {
        self.spawn_with(|command| more(command.env("NETPIPE_LOG", "netpipe=info")));
    }

    /// Starts the member as a cluster of one, serving a host's state directory.
    pub fn start_on_host(&mut self, state: &Path) {
        let data = std::mem::take(&mut self.data);
        self.spawn_with(|command| command.arg("--state-dir").arg(state));
        self.data = data;
    }

    /// Sends SIGTERM, and asserts a clean exit.
    pub fn stop(&mut self) {
        self.send_signal(nix::sys::signal::Signal::SIGTERM);
        assert!(self.wait_for_exit().success(), "{}", self.read_log());
    }

    /// Waits until the member serves, without blocking the test's other tasks.
    pub async fn wait_ready(&mut self) {
        let end = Instant::now() + WAIT_TIMEOUT;
        while !self.is_serving() {
            assert!(Instant::now() < end, "it does not serve: {}", self.read_log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(self.client.clone()).unwrap();
        endpoint.timeout(Duration::from_secs(20)).connect_lazy()
    }

    pub fn cluster_client(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel())
    }

    pub fn maintenance_client(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel())
    }

    pub fn kv_client(&self) -> KvClient<Channel> {
        KvClient::new(self.channel())
    }

    pub fn lease_client(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel())
    }

    pub async fn status(&self) -> Result<pb::StatusResponse, Status> {
        let asked = self.maintenance_client().status(pb::StatusRequest::default()).await;
        asked.map(tonic::Response::into_inner)
    }

    pub async fn id(&self) -> u64 {
        self.status().await.unwrap().header.unwrap().member_id
    }

    pub async fn put(&self, key: &str, value: &str) -> Result<(), Status> {
        let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        self.kv_client().put(request).await.map(drop)
    }

    /// A linearizable read of one key.
    pub async fn get(&self, key: &str) -> Result<Option<String>, Status> {
        let request = pb::RangeRequest { key: key.into(), ..Default::default() };
        let response = self.kv_client().range(request).await?.into_inner();
        let value = response.kvs.into_iter().next();
        Ok(value.map(|kv| String::from_utf8(kv.value).unwrap()))
    }

    pub async fn count_keys(&self) -> Result<i64, Status> {
        let request = pb::RangeRequest {
            key: vec![0],
            range_end: vec![0],
            count_only: true,
            ..Default::default()
        };
        Ok(self.kv_client().range(request).await?.into_inner().count)
    }

    pub async fn add_member(&self, peer: &str, learner: bool) -> Result<u64, Status> {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![peer.into()], is_learner: learner };
        let added = self.cluster_client().member_add(request).await?.into_inner();
        Ok(added.member.unwrap().id)
    }

    pub async fn remove_member(&self, id: u64) -> Result<(), Status> {
        let request = pb::MemberRemoveRequest { id };
        self.cluster_client().member_remove(request).await.map(drop)
    }

    pub async fn promote_member(&self, id: u64) -> Result<(), Status> {
        let request = pb::MemberPromoteRequest { id };
        self.cluster_client().member_promote(request).await.map(drop)
    }

    pub async fn list_members(&self) -> Result<Vec<pb::Member>, Status> {
        let request = pb::MemberListRequest { linearizable: true };
        let listed = self.cluster_client().member_list(request).await?;
        Ok(listed.into_inner().members)
    }
}

/// Repeats `ask` until it returns `Some`.
pub async fn until<T, F: Future<Output = Option<T>>>(what: &str, ask: impl Fn() -> F) -> T {
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        assert!(Instant::now() < end, "{what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
