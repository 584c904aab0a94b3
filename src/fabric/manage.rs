//! The work of the one manager that acts: it takes the steps of `roles`, and tells where the managers are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use super::admin::Admin;
use super::member::peer_url;
use super::roles::{self, Host, Member, Step};
use super::wire::{self, Channel, Request};
use crate::error::Result;
use crate::registry::fabric::{FabricRecord, Hosts, NodeRecord};
use crate::registry::keys;
use crate::sys::reach::{self, Connection};

/// How long after its agent's lease a manager counts as lost. A reboot may be quicker.
const LOST: Duration = Duration::from_secs(20);

/// The time in which a new member has to start, and that for which a host whose member did not is passed over.
const START: (Duration, Duration) = (Duration::from_mins(1), Duration::from_mins(10));

/// The time between two words to a silent host, and how many hosts get one at a time.
const TELL: (Duration, usize) = (Duration::from_secs(5), 16);

/// What the acting manager remembers. Another one that takes over begins to count anew.
#[derive(Default)]
pub struct Memory {
    silent_since: BTreeMap<String, Instant>,
    told: BTreeMap<String, Instant>,
    /// The hosts whose members were added, and have not started.
    unstarted_since: BTreeMap<String, Instant>,
}

/// Whether this manager is the one to act: the first whose agent runs, or the first of all if none does.
pub fn acts(own: &str, hosts: &Hosts, live: &BTreeSet<String>) -> bool {
    let managers = hosts.0.iter().filter(|(_, (node, _))| node.manager);
    let first = managers.min_by_key(|(name, (node, _))| (!live.contains(*name), node.number));
    first.is_some_and(|(name, _)| name == own)
}

impl Memory {
    /// Takes one step, and returns whether more may follow soon.
    pub fn act(
        &mut self,
        admin: &Admin,
        (state_dir, own): (&Path, &str),
        live: &BTreeSet<String>,
    ) -> Result<bool> {
        let (fabric, records) = (admin.fabric()?, admin.hosts()?);
        self.silent_since
            .retain(|name, _| records.0.contains_key(name) && !live.contains(name));
        let members = admin.has_members.then(|| admin.members()).transpose()?;
        let members: Option<Vec<_>> = members.map(|all| {
            let member = |one: netpipe_store::proto::etcdserverpb::Member| Member {
                id: one.id,
                url: one.peer_ur_ls.join(","),
                votes: !one.is_learner,
                has_started: !one.name.is_empty()
                    && (!one.is_learner || is_open(&fabric, &records, one.id)),
            };
            all.into_iter().map(member).collect()
        });
        let hosts = self.judge((&fabric, &records), members.as_deref(), (own, live));
        let managers = answering(&records, members.as_deref());
        if managers != fabric.managers && !managers.is_empty() {
            admin.change(&keys::fabric(), |it: &mut FabricRecord| {
                it.managers.clone_from(&managers);
                it.generation += 1;
            })?;
            self.told.clear();
            return Ok(true);
        }
        self.tell(state_dir, &fabric, &records);
        let Some(step) = roles::next(&hosts, members.as_deref()) else {
            let has_learner = members.iter().flatten().any(|member| !member.votes);
            return Ok(has_learner && hosts.iter().all(|it| it.is_live || !it.is_manager));
        };
        tracing::info!(?step, "the managers change");
        take(admin, step).map(|()| true)
    }

    /// The hosts in the order of their numbers. One whose member does not work counts as lost.
    fn judge(
        &mut self,
        (fabric, records): (&FabricRecord, &Hosts),
        members: Option<&[Member]>,
        (own, live): (&str, &BTreeSet<String>),
    ) -> Vec<Host> {
        let mut hosts = Vec::new();
        for (name, (node, vtep)) in &records.0 {
            let is_live = name == own || live.contains(name);
            let is_lost = !is_live && since(&mut self.silent_since, name) >= LOST;
            let mut all = members.into_iter().flatten();
            let is_stuck = if all.any(|it| Some(it.id) == node.member && !it.has_started) {
                since(&mut self.unstarted_since, name) >= START.0
            } else {
                let counts =
                    |at: &Instant| !node.manager && (START.0..START.1).contains(&at.elapsed());
                let before = self.unstarted_since.remove(name).filter(counts);
                self.unstarted_since
                    .extend(before.map(|at| (name.clone(), at)));
                before.is_some()
            };
            let is_broken = is_stuck || vtep.member_fails;
            hosts.push(Host {
                name: name.clone(),
                number: node.number,
                is_manager: node.manager,
                is_eligible: !vtep.behind_nat && !vtep.leaving,
                is_live: is_live && !is_broken,
                is_lost: is_lost || is_broken,
                member: node.member,
                url: peer_url(fabric, vtep.address),
            });
        }
        hosts.sort_by_key(|host| host.number);
        hosts
    }

    /// Tells silent hosts where the managers are: all that they knew may have moved or been replaced.
    fn tell(&mut self, state_dir: &Path, fabric: &FabricRecord, hosts: &Hosts) {
        self.told
            .retain(|name, _| self.silent_since.contains_key(name));
        let mut due: Vec<_> = self
            .silent_since
            .keys()
            .map(|name| (self.told.get(name).copied(), name))
            .collect();
        due.retain(|(at, _)| at.is_none_or(|at| at.elapsed() >= TELL.0));
        due.sort_unstable();
        for (_, name) in due.into_iter().take(TELL.1) {
            self.told.insert(name.clone(), Instant::now());
            let Some((_, vtep)) = hosts.0.get(name).filter(|(_, vtep)| !vtep.behind_nat) else {
                continue;
            };
            let (to, state_dir) = (
                SocketAddr::new(vtep.address, fabric.control_port),
                state_dir.to_owned(),
            );
            let request = Request::Managers(fabric.clone());
            // It is no secret, so whoever is there may hear it.
            let tell = move || Channel::open(to, &wire::identity(&state_dir)?)?.ask::<()>(&request);
            let _ = std::thread::Builder::new().spawn(tell);
        }
    }
}

/// Whether a member's host takes connections at the ports that a voter needs besides that for its peers.
fn is_open(fabric: &FabricRecord, hosts: &Hosts, id: u64) -> bool {
    let mut all = hosts.0.values();
    all.find(|(node, _)| node.member == Some(id))
        .is_some_and(|(_, vtep)| {
            let takes =
                |port| reach::connect(SocketAddr::new(vtep.address, port)) == Connection::Accepted;
            takes(fabric.control_port) && takes(fabric.client_port())
        })
}

/// The time since a host was first noted.
fn since(all: &mut BTreeMap<String, Instant>, name: &str) -> Duration {
    all.entry(name.into())
        .or_insert_with(Instant::now)
        .elapsed()
}

/// The addresses of the managers, and with members only of those that vote.
fn answering(hosts: &Hosts, members: Option<&[Member]>) -> Vec<IpAddr> {
    let votes = |node: &NodeRecord| {
        members.is_none_or(|all| all.iter().any(|it| Some(it.id) == node.member && it.votes))
    };
    let all = hosts
        .0
        .values()
        .filter(|(node, _)| node.manager && votes(node));
    all.map(|(_, vtep)| vtep.address).collect()
}

fn take(admin: &Admin, step: Step) -> Result<()> {
    let change =
        |name: &str, change: &dyn Fn(&mut NodeRecord)| admin.change(&keys::node(name), change);
    match step {
        Step::Appoint(all) => all
            .iter()
            .try_for_each(|name| change(name, &|node| node.manager = true)),
        Step::Dismiss(name) => change(&name, &|node| node.manager = false),
        Step::Forget(name) => change(&name, &|node| node.member = None),
        Step::AddMember(name, url) => {
            let id = admin.add_member(url)?;
            change(&name, &|node| node.member = id)
        }
        Step::MoveMember(id, url) => admin.move_member(id, url),
        Step::Promote(id) => admin.promote_member(id),
        Step::RemoveMember(id) => admin.remove_member(id),
    }
}
