//! The cluster under test: its network, its members, and the faults injected into it.

mod admin;
pub mod member;
pub mod nemesis;
pub mod network;
pub mod proxy;
mod tap;
mod wire;

use std::path::Path;
use std::time::{Duration, Instant};

pub use admin::AdminClient;
use member::{Member, ServerUnderTest, format_exit_status};
use network::Network;

#[derive(Debug)]
pub struct Cluster {
    pub network: Network,
    pub members: Vec<Member>,
}

impl Cluster {
    /// Starts a cluster of `count` members, and waits until it accepts writes.
    pub async fn start(count: usize, server: &ServerUnderTest, dir: &Path, seed: u64) -> Self {
        let network = Network::new(count, seed);
        let members = (0..count).map(|number| Member::new(number, server, dir));
        let mut cluster = Self { network, members: members.collect() };
        let entries: Vec<_> = cluster.members.iter().map(Member::initial_cluster_entry).collect();
        for number in 0..count {
            cluster.members[number].cluster = (entries.join(","), false);
            cluster.start_member(number);
        }
        cluster.wait_for_all(Duration::from_secs(60)).await.unwrap();
        cluster
    }

    pub fn client_urls(&self) -> Vec<String> {
        self.members.iter().map(Member::client_url).collect()
    }

    pub fn start_member(&mut self, number: usize) {
        self.members[number].start(&self.network.places[number]);
    }

    /// Waits until every member serves a linearizable read.
    pub async fn wait_for_all(&mut self, longest: Duration) -> Result<(), String> {
        let begin = Instant::now();
        for member in &mut self.members {
            while !AdminClient::new(&member.client_url()).can_read().await {
                let (name, log) = (member.name.clone(), member.log_path());
                if begin.elapsed() > longest {
                    let log = log.display();
                    return Err(format!("member {name} does not respond after {longest:?}: {log}"));
                }
                if let Some(status) = member.exit_status() {
                    let (status, log) = (format_exit_status(status), log.display());
                    return Err(format!("member {name} ended with {status}: {log}"));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }

    /// The index of a reachable member that reports itself as leader.
    pub async fn leader(&self) -> Option<usize> {
        for member in &self.members {
            if let Some((own, leader)) =
                AdminClient::new(&member.client_url()).own_and_leader_ids().await
                && own == leader
            {
                return Some(member.number);
            }
        }
        None
    }
}
