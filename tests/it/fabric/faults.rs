//! Seeded random faults. After each, every container reaches its own tenant and no other, and no
//! address is assigned twice. NETPIPE_FABRIC_SEED and NETPIPE_FABRIC_FAULTS choose another run.

use std::collections::BTreeSet;

use super::recovery::change_host_address;
use super::scene::{
    FAILOVER_TIMEOUT, FabricFixture, TenantContainer, assert_reachability_matrix,
    host_names_with_role,
};
use crate::support::env_number;
use crate::support::poll::until_within;

const HOSTS: usize = 4;

#[derive(Debug, Clone, Copy)]
enum Fault {
    PowerCut,
    Partition,
    KilledLeader,
    FlushedRules,
    NewAddress,
    Move,
    LeaveAndJoin,
}

const FAULTS: [Fault; 7] = [
    Fault::PowerCut,
    Fault::Partition,
    Fault::KilledLeader,
    Fault::FlushedRules,
    Fault::NewAddress,
    Fault::Move,
    Fault::LeaveAndJoin,
];

struct Run {
    scene: FabricFixture,
    guests: Vec<TenantContainer>,
    /// The host number of each guest.
    places: Vec<usize>,
    random: fastrand::Rng,
}

impl Run {
    /// Moves a container to a host, unless it is on the one that is `away`.
    fn move_one(&mut self, to: usize, away: Option<usize>) {
        let movable = (0..self.guests.len()).filter(|nth| Some(self.places[*nth]) != away);
        let Some(nth) = self.random.choice(Vec::from_iter(movable)) else {
            return;
        };
        let (from, old) = (self.places.remove(nth), self.guests.remove(nth));
        until_within(FAILOVER_TIMEOUT, "it is not detached", || {
            let run = self.scene.netpipe(from, format!("detach netns:{}", old.name));
            matches!(run.code(), Some(0 | 4)).ok_or(run)
        });
        let last = old.name.rsplit('-').next().unwrap().parse().unwrap();
        self.guests.push(self.scene.start_container(to, &old.tenant, last));
        self.places.push(to);
    }

    fn leader(&self) -> usize {
        until_within(FAILOVER_TIMEOUT, "there is no leader", || {
            let all = (1..=HOSTS).filter(|it| self.scene.fabric_file_path(*it, "member").exists());
            let mut all = all.map(|it| (it, self.scene.netpipe(it, "kv endpoint status")));
            let is_leader =
                |line: &str| line.contains("127.0.0.1") && line.split(", ").nth(4) == Some("true");
            all.find(|(_, run)| run.out.lines().any(is_leader)).map(|it| it.0).ok_or("none")
        })
    }

    fn does(&mut self, fault: Fault, host: usize, round: u8) {
        let other = host % HOSTS + 1;
        match fault {
            Fault::PowerCut => {
                self.scene.cut_power(host);
                self.move_one(other, Some(host));
                self.scene.start_agent(host);
            }
            Fault::Partition => {
                self.scene.wan.router_sh(&format!("ip route add blackhole 192.0.{host}.0/25"));
                self.move_one(other, Some(host));
                self.scene.wan.router_sh(&format!("ip route del blackhole 192.0.{host}.0/25"));
            }
            Fault::KilledLeader => {
                let leader = self.leader();
                self.scene.kill_host_processes(leader);
                assert_reachability_matrix(&self.guests);
                self.move_one(leader % HOSTS + 1, Some(leader));
                self.scene.start_agent(leader);
            }
            Fault::FlushedRules => drop(self.scene.host(host).sh("nft flush ruleset")),
            Fault::NewAddress => change_host_address(&self.scene, host, 10 + round % 100),
            Fault::Move => self.move_one(host, None),
            Fault::LeaveAndJoin => {
                self.scene.run_until_ok(host, "fabric leave");
                self.scene.join_fabric(host, &self.scene.create_join_token(""));
            }
        }
    }

    fn is_whole(&self) {
        assert_reachability_matrix(&self.guests);
        for host in 1..=HOSTS {
            until_within(FAILOVER_TIMEOUT, "the fabric does not settle", || {
                let status = self.scene.fabric_status(host);
                let is_whole = status["faults"].as_array().is_some_and(Vec::is_empty);
                (is_whole && host_names_with_role(&status, "voter").split(' ').count() == 3)
                    .ok_or(status)
            });
            self.scene.run_until_ok(host, "check");
        }
        let listed = until_within(FAILOVER_TIMEOUT, "no list", || {
            let run = self.scene.netpipe(1, "ip list --json");
            serde_json::from_str::<Vec<serde_json::Value>>(&run.out).map_err(|_| run)
        });
        let distinct: BTreeSet<_> =
            listed.iter().map(|it| format!("{} {}", it["network"], it["address"])).collect();
        assert_eq!([listed.len(), distinct.len()], [2 * self.guests.len(); 2], "{listed:#?}");
    }
}

#[test]
fn tenants_stay_connected_and_isolated_after_each_fault() {
    let seed = env_number("NETPIPE_FABRIC_SEED").unwrap_or(1);
    let scene = FabricFixture::with_joined_hosts(HOSTS, HOSTS, "");
    for tenant in ["acme", "emca"] {
        scene.add_tenant_network(1, tenant, "");
    }
    let all = [(1, "acme", 5), (2, "acme", 6), (3, "acme", 7), (4, "emca", 5), (1, "emca", 8)];
    let mut run = Run {
        guests: all
            .iter()
            .map(|(host, tenant, last)| scene.start_container(*host, tenant, *last))
            .collect(),
        places: all.iter().map(|it| it.0).collect(),
        random: fastrand::Rng::with_seed(seed),
        scene,
    };
    run.is_whole();
    let mut faults = FAULTS;
    for round in 0..env_number("NETPIPE_FABRIC_FAULTS").unwrap_or(FAULTS.len() as u64) as usize {
        if round % faults.len() == 0 {
            run.random.shuffle(&mut faults);
        }
        let (fault, host) = (faults[round % faults.len()], run.random.usize(1..=HOSTS));
        eprintln!("seed {seed}, round {round}: {fault:?} at h{host}");
        run.does(fault, host, round as u8);
        run.is_whole();
    }
}
