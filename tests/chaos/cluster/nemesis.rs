//! Injects faults chosen by the seed, one at a time or two at once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Cluster;
use super::member::format_exit_status;
use super::network::Network;
use super::wire::LinkImpairment;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// SIGKILL to some members, and a restart.
    Kill,
    /// SIGKILL to all members at once.
    KillAll,
    /// SIGTERM, and a restart.
    Stop,
    /// SIGSTOP for a while.
    Pause,
    /// A member is cut off.
    Isolate,
    /// A member receives nothing.
    Deaf,
    /// Nothing that a member sends arrives.
    Mute,
    /// The link between two members is cut.
    Bridge,
    /// Frames are delayed and reordered.
    Delay,
    /// Frames are lost or duplicated.
    Drop,
    FullDisk,
    /// A member's clocks are shifted.
    Clock,
    /// A member is removed, and a new one added in its place.
    Replace,
    /// The history is compacted, and files are defragmented.
    Compact,
    MoveLeader,
    /// All members lose their disks and start anew. Acknowledged writes are lost, which the
    /// checkers must detect.
    Forget,
}

pub const FAULT_KINDS: [(&str, FaultKind); 16] = [
    ("kill", FaultKind::Kill),
    ("kill-all", FaultKind::KillAll),
    ("stop", FaultKind::Stop),
    ("pause", FaultKind::Pause),
    ("isolate", FaultKind::Isolate),
    ("deaf", FaultKind::Deaf),
    ("mute", FaultKind::Mute),
    ("bridge", FaultKind::Bridge),
    ("delay", FaultKind::Delay),
    ("drop", FaultKind::Drop),
    ("full-disk", FaultKind::FullDisk),
    ("clock", FaultKind::Clock),
    ("replace", FaultKind::Replace),
    ("compact", FaultKind::Compact),
    ("move-leader", FaultKind::MoveLeader),
    ("forget", FaultKind::Forget),
];

/// The fault injector.
#[derive(Debug)]
pub struct Nemesis {
    rng: fastrand::Rng,
    kinds: Vec<(&'static str, FaultKind)>,
    deck: Vec<(&'static str, FaultKind)>,
    begin: Instant,
    /// How often each kind of fault was injected.
    pub made: BTreeMap<&'static str, u32>,
    /// Server failures that no injected fault explains.
    pub faults: Vec<String>,
}

impl Nemesis {
    /// Injects the kinds in `only`, named as in [`FAULT_KINDS`]. If that is empty, all kinds that a
    /// cluster must survive.
    pub fn new(seed: u64, only: &[&str]) -> Self {
        let kinds = FAULT_KINDS.into_iter();
        let kinds = kinds.filter(|(name, kind)| {
            if only.is_empty() { *kind != FaultKind::Forget } else { only.contains(name) }
        });
        Self {
            rng: fastrand::Rng::with_seed(seed),
            kinds: kinds.collect(),
            deck: Vec::new(),
            begin: Instant::now(),
            made: BTreeMap::new(),
            faults: Vec::new(),
        }
    }

    /// Injects faults for `time`, and heals them all.
    pub async fn run(&mut self, cluster: &mut Cluster, time: Duration) {
        self.begin = Instant::now();
        while self.begin.elapsed() < time && !self.kinds.is_empty() {
            if self.deck.is_empty() {
                // Each kind in its turn, so that a short run meets all of them.
                self.deck = self.kinds.clone();
                self.rng.shuffle(&mut self.deck);
            }
            let Some((name, kind)) = self.deck.pop() else {
                break;
            };
            *self.made.entry(name).or_default() += 1;
            self.one(cluster, name, kind).await;
            self.mend(cluster, kind).await;
            self.sleep(200, 1200).await;
        }
        if self.kinds.is_empty() {
            tokio::time::sleep(time).await;
        }
    }

    async fn sleep(&mut self, least: u64, most: u64) {
        tokio::time::sleep(Duration::from_millis(self.rng.u64(least..=most))).await;
    }

    fn say(&self, what: &str) {
        eprintln!("{:7.2} s  {what}", self.begin.elapsed().as_secs_f64());
    }

    /// Picks a member, often the leader.
    async fn victim(&mut self, cluster: &Cluster) -> usize {
        let any = self.rng.usize(0..cluster.members.len());
        if self.rng.bool() {
            return any;
        }
        let leader = tokio::time::timeout(Duration::from_secs(1), cluster.leader());
        leader.await.ok().flatten().unwrap_or(any)
    }

    async fn one(&mut self, cluster: &mut Cluster, name: &str, kind: FaultKind) {
        let count = cluster.members.len();
        let victim = self.victim(cluster).await;
        let other = (victim + self.rng.usize(1..count)) % count;
        // With five members two may fail.
        let may = [FaultKind::Kill, FaultKind::Pause, FaultKind::FullDisk];
        let may = may.contains(&kind)
            || [FaultKind::Isolate, FaultKind::Deaf, FaultKind::Mute].contains(&kind);
        let both = may && count > 3 && self.rng.bool();
        let victims = if both { vec![victim, other] } else { vec![victim] };
        let names = victims.iter().map(|i| cluster.members[*i].name.as_str());
        self.say(&format!("{name}: {}", names.collect::<Vec<_>>().join(", ")));
        let network = &cluster.network;
        match kind {
            FaultKind::Kill => victims.iter().for_each(|i| cluster.members[*i].kill()),
            FaultKind::KillAll => cluster.members.iter_mut().for_each(|m| m.kill()),
            FaultKind::Stop => {
                let status = cluster.members[victim].stop().await;
                let status = status.map_or("killed after 20 s".into(), format_exit_status);
                if status != "status 0" && status != "signal 15" {
                    self.fault(cluster, victim, &status);
                }
            }
            FaultKind::Pause => victims.iter().for_each(|i| cluster.members[*i].set_paused(true)),
            FaultKind::Isolate => cut(network, count, &victims, true, true),
            FaultKind::Deaf => cut(network, count, &victims, true, false),
            FaultKind::Mute => cut(network, count, &victims, false, true),
            FaultKind::Bridge => network.update_faults(|faults| {
                faults.cut = vec![(victim + 1, other + 1), (other + 1, victim + 1)];
            }),
            FaultKind::Delay => self.delay(network, count, victim),
            FaultKind::Drop => self.lose(network, count),
            FaultKind::FullDisk => {
                for victim in &victims {
                    cluster.members[*victim].set_disk_full(true);
                }
            }
            FaultKind::Clock => self.clock(cluster, victim),
            FaultKind::Forget => {
                self.sleep(3000, 3000).await;
                cluster.members.iter_mut().for_each(|member| {
                    member.kill();
                    member.delete_data();
                });
            }
            FaultKind::Replace => return self.replace(cluster, victim).await,
            FaultKind::Compact => return self.compact(cluster, victim).await,
            FaultKind::MoveLeader => return self.move_leader(cluster, other).await,
        }
        if matches!(kind, FaultKind::Delay | FaultKind::Drop | FaultKind::Bridge) && self.rng.bool()
        {
            self.sleep(300, 1500).await;
            self.say(&format!("and kill: {}", cluster.members[other].name));
            cluster.members[other].kill();
        }
        self.sleep(500, 3500).await;
    }

    fn delay(&mut self, network: &Network, count: usize, victim: usize) {
        let all = self.rng.bool();
        let delay = Duration::from_millis(self.rng.u64(20..150));
        let quality = LinkImpairment { delay, jitter: delay / 2, ..LinkImpairment::default() };
        network.update_faults(|faults| {
            let of = |host| {
                if all || host == victim + 1 { quality } else { LinkImpairment::default() }
            };
            faults.quality = (0..=count).map(of).collect();
        });
    }

    fn lose(&mut self, network: &Network, count: usize) {
        let (loss, twice) = (self.rng.u8(3..25), self.rng.u8(0..20));
        let quality = LinkImpairment { loss, twice, ..LinkImpairment::default() };
        network.update_faults(|faults| faults.quality = vec![quality; count + 1]);
    }

    /// Shifts a member's clocks: the monotonic one for its next process, the wall clock at once.
    fn clock(&mut self, cluster: &mut Cluster, victim: usize) {
        let member = &mut cluster.members[victim];
        member.set_wall_clock(self.rng.i64(-7200..7200));
        if !member.can_set_wall_clock() || self.rng.bool() {
            member.kill();
            member.steady_clock = self.rng.u32(0..100_000);
        }
    }

    /// Ends all faults, and restarts the members that have exited.
    async fn mend(&mut self, cluster: &mut Cluster, kind: FaultKind) {
        cluster.network.clear_faults();
        for number in 0..cluster.members.len() {
            let member = &mut cluster.members[number];
            member.set_paused(false);
            member.set_disk_full(false);
            if let Some(status) = member.exit_status() {
                // A server may exit on a full disk, and must exit when it is removed.
                if !matches!(kind, FaultKind::FullDisk | FaultKind::Replace) {
                    self.fault(cluster, number, &format_exit_status(status));
                }
                cluster.members[number].kill();
            }
            if !cluster.members[number].is_running() {
                cluster.start_member(number);
            }
        }
        if kind == FaultKind::FullDisk {
            // A server may raise the alarm for its full disk late.
            let url = cluster.members[self.rng.usize(0..cluster.members.len())].client_url();
            let _ = super::AdminClient::new(&url).disarm_nospace_alarm().await;
        }
    }

    fn fault(&mut self, cluster: &Cluster, number: usize, status: &str) {
        let member = &cluster.members[number];
        let (name, log) = (&member.name, member.log_path());
        let fault = format!("member {name} ended by itself, {status}: {}", log.display());
        self.say(&fault);
        self.faults.push(fault);
    }

    async fn compact(&mut self, cluster: &Cluster, victim: usize) {
        let admin = super::AdminClient::new(&cluster.members[victim].client_url());
        if let Some(revision) = admin.revision().await {
            let to = revision - self.rng.i64(0..100).min(revision - 1);
            let compacted = admin.compact(to).await;
            self.say(&format!("compacted to {to}: {compacted:?}"));
        }
        let tidied = admin.defragment().await;
        self.say(&format!("defragmented: {tidied:?}"));
    }

    async fn move_leader(&mut self, cluster: &Cluster, to: usize) {
        let Some(leader) = cluster.leader().await else {
            return;
        };
        let target = super::AdminClient::new(&cluster.members[to].client_url());
        if let Some((id, _)) = target.own_and_leader_ids().await {
            let admin = super::AdminClient::new(&cluster.members[leader].client_url());
            let moved = admin.move_leader(id).await;
            self.say(&format!("the lead to {}: {moved:?}", cluster.members[to].name));
        }
    }

    /// Removes a member, wipes its disk, and adds it again under another name.
    async fn replace(&mut self, cluster: &mut Cluster, victim: usize) {
        let peer_url = cluster.members[victim].peer_url();
        let asked = cluster.members[(victim + 1) % cluster.members.len()].client_url();
        let admin = super::AdminClient::new(&asked);
        // A new member does not count as healthy for five seconds.
        let mut tries = 0..40;
        let removed = loop {
            let members = admin.members().await.unwrap_or_default();
            let mut members = members.iter();
            match members.find(|member| member.peer_ur_ls.contains(&peer_url)) {
                Some(member) if admin.remove_member(member.id).await.is_ok() => break true,
                None if members.len() > 0 => break true,
                _ if tries.next().is_none() => break false,
                _ => tokio::time::sleep(Duration::from_millis(250)).await,
            }
        };
        if !removed {
            return self.say("not removed: the cluster would not have it");
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.members[victim].kill();
        cluster.members[victim].delete_data_and_rename();
        let begin = Instant::now();
        let mut started = false;
        while begin.elapsed() < Duration::from_secs(60) {
            let members = admin.members().await.unwrap_or_default();
            let own = members.iter().find(|m| m.peer_ur_ls.contains(&peer_url));
            match own {
                None if members.is_empty() => (),
                None => drop(admin.add_learner(&peer_url).await),
                Some(_) if !started => {
                    let known = members.iter().filter(|member| !member.name.is_empty());
                    let entry = |m: &netpipe_store::proto::etcdserverpb::Member| {
                        format!("{}={}", m.name, m.peer_ur_ls[0])
                    };
                    let mut entries: Vec<_> = known.map(entry).collect();
                    entries.push(cluster.members[victim].initial_cluster_entry());
                    cluster.members[victim].cluster = (entries.join(","), true);
                    cluster.start_member(victim);
                    started = true;
                }
                Some(own) if !own.is_learner => {
                    let name = &cluster.members[victim].name;
                    return self.say(&format!("{name} is a member"));
                }
                Some(own) => drop(admin.promote(own.id).await),
            }
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        let name = cluster.members[victim].name.clone();
        self.faults.push(format!("member {name} did not become one within a minute"));
    }
}

/// Cuts `victims` off from the other members, inbound (`hear`) or outbound (`say`). Two victims
/// still reach each other.
fn cut(network: &Network, count: usize, victims: &[usize], hear: bool, say: bool) {
    network.update_faults(|faults| {
        let others = (0..count).filter(|i| !victims.contains(i));
        for other in others {
            for victim in victims {
                if hear {
                    faults.cut.push((other + 1, victim + 1));
                }
                if say {
                    faults.cut.push((victim + 1, other + 1));
                }
            }
        }
    });
}
