//! The model's state: what the steps so far guarantee, and which steps are valid next. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::services;
use super::step::{ContainerNumber, HostAction, ModelAction, ModelNetwork, ModelStoreKind};

/// The addresses that each container has in the kernel.
pub type AddressesByContainer = BTreeMap<ContainerNumber, BTreeSet<IpAddr>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelCommandOutcome {
    Done,
    /// The command has named a conflict, or something that does not exist.
    Refused,
    /// The command failed in another way. The store may have applied a request whose response was lost.
    Failed,
    Killed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelMembership {
    Outside,
    Member,
    /// The fabric has removed the host, which has not left yet.
    Removed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerState {
    On,
    Crashed,
    /// The agent may hold a lock, so no command runs there.
    Frozen,
    Off,
}

#[derive(Debug, Clone)]
pub struct ModelHost {
    pub standing: ModelMembership,
    /// A membership command for this host that failed or was killed. Healing repeats it.
    pub unfinished: Option<HostAction>,
    pub power: PowerState,
    /// Whether its containers' packets must no longer reach any member.
    pub is_shut_out: bool,
    /// Whether the last drain command started a drain.
    pub is_drained: bool,
    /// Whether the store may disagree with `is_drained`. Healing repeats the command.
    is_drain_in_doubt: bool,
    was_ever_drained: bool,
    /// Whether a backup or an old disk may have given it the records of containers that no longer exist. That
    /// happens only outside the fabric. `status` rightly reports them, and healing runs `gc` as it advises.
    has_outdated_records: bool,
    image: Option<Image>,
}

/// The state at the time when a disk image was taken.
#[derive(Debug, Clone, Copy)]
struct Image {
    time: usize,
    members: usize,
}

#[derive(Debug, Clone)]
pub struct ModelContainer {
    pub host: usize,
    pub network: ModelNetwork,
    pub ips: BTreeSet<IpAddr>,
    /// Whether its `attach` has succeeded, and nothing has put that in doubt.
    pub is_promised: bool,
    since: usize,
}

#[derive(Debug, Clone)]
pub struct ModelState {
    pub store: ModelStoreKind,
    pub hosts: BTreeMap<usize, ModelHost>,
    pub guests: BTreeMap<ContainerNumber, ModelContainer>,
    /// The tenants that may have got a service.
    pub served: BTreeSet<char>,
    /// The tenants whose service may not have [`services::ADDRESSES`], because a container has got them first.
    pub displaced: BTreeSet<char>,
    /// The faults since the last healing. Those of etcd have host 0.
    faults: BTreeSet<(HostAction, usize)>,
    /// Whether the store may have lost writes since the last healing, and so have given an address out again.
    pub may_have_forgotten: bool,
    /// Whether the store may ever have lost writes. From then on, `auto` takes the highest free
    /// address while an agent is missing.
    has_lost_writes: bool,
    /// Whether there is a backup whose CA the hosts still trust.
    pub has_backup: bool,
    /// The hosts that the backup has.
    backed_up: Vec<usize>,
    /// The number of steps so far, and that number at the last healing and the last change of the members.
    time: usize,
    healed: usize,
    changed: usize,
}

impl ModelState {
    pub fn new(store: ModelStoreKind, hosts: usize) -> Self {
        let machine = |number| ModelHost {
            standing: match number {
                1 => ModelMembership::Member,
                _ => ModelMembership::Outside,
            },
            unfinished: None,
            power: PowerState::On,
            is_shut_out: number != 1,
            is_drained: false,
            is_drain_in_doubt: false,
            was_ever_drained: false,
            has_outdated_records: false,
            image: None,
        };
        Self {
            store,
            hosts: (1..=hosts).map(|it| (it, machine(it))).collect(),
            guests: BTreeMap::new(),
            served: BTreeSet::new(),
            displaced: BTreeSet::new(),
            faults: BTreeSet::new(),
            may_have_forgotten: false,
            has_lost_writes: false,
            has_backup: false,
            backed_up: Vec::new(),
            time: 0,
            healed: 0,
            changed: 0,
        }
    }

    pub fn is_member(&self, host: usize) -> bool {
        let machine = &self.hosts[&host];
        machine.standing == ModelMembership::Member && machine.unfinished.is_none()
    }

    pub fn members(&self) -> Vec<usize> {
        let all = self.hosts.keys().copied();
        all.filter(|host| self.is_member(*host)).collect()
    }

    pub fn has_power(&self, host: usize) -> bool {
        matches!(self.hosts[&host].power, PowerState::On | PowerState::Crashed)
    }

    /// Whether a host has had a fault since the last healing.
    pub fn is_faulty(&self, host: usize) -> bool {
        self.faults.iter().any(|(_, other)| *other == host)
    }

    /// Whether a host has a fault now that keeps it from a manager's work.
    pub fn is_impaired(&self, host: usize) -> bool {
        let has = |verb| self.faults.contains(&(verb, host));
        self.hosts[&host].power != PowerState::On
            || has(HostAction::CutStore)
            || has(HostAction::FillDisk)
    }

    /// Whether nothing but this host has had a fault since the last healing.
    pub fn is_healthy_except(&self, host: usize) -> bool {
        self.faults.iter().all(|(_, other)| *other == host) && self.unfinished_actions().is_empty()
    }

    pub fn needs_healing(&self) -> bool {
        !self.faults.is_empty() || self.changed > self.healed
    }

    fn has_had(&self, verb: HostAction) -> bool {
        self.faults.iter().any(|(other, _)| *other == verb)
    }

    pub fn unfinished_actions(&self) -> Vec<ModelAction> {
        let all = self.hosts.iter();
        all.filter_map(|(host, machine)| Some(ModelAction::On(machine.unfinished?, *host)))
            .collect()
    }

    /// The commands that end all doubt about the members' drains.
    pub fn drain_actions_to_repeat(&self) -> Vec<ModelAction> {
        let all = self.members().into_iter();
        let all = all.filter(|host| self.hosts[host].is_drain_in_doubt);
        let verb = |host| {
            if self.hosts[&host].is_drained { HostAction::Drain } else { HostAction::UndoDrain }
        };
        all.map(|host| ModelAction::On(verb(host), host)).collect()
    }

    pub fn members_with_outdated_records(&self) -> Vec<usize> {
        let mut members = self.members();
        members.retain(|host| self.hosts[host].has_outdated_records);
        members
    }

    /// The containers that must be reachable.
    pub fn expected_reachable(
        &self,
    ) -> impl Iterator<Item = (ContainerNumber, &ModelContainer)> + Clone {
        let all = self.guests.iter().map(|(name, guest)| (*name, guest));
        all.filter(|(_, guest)| guest.is_promised && self.is_member(guest.host))
    }

    pub fn is_action_possible(&self, action: ModelAction) -> bool {
        let runs = |name| (self.guests.get(&name)).is_some_and(|it| self.has_power(it.host));
        match action {
            ModelAction::AddNetwork(host, _) | ModelAction::DelNetwork(host, _) => {
                self.has_power(host)
            }
            ModelAction::DelTenant(host, _) => self.has_power(host),
            ModelAction::Attach(host, name, ..) => {
                self.has_power(host) && !self.guests.contains_key(&name)
            }
            ModelAction::Detach(name) => runs(name),
            ModelAction::Move(host, name) => {
                runs(name) && self.has_power(host) && self.guests[&name].host != host
            }
            ModelAction::On(verb, host) => self.allows_on(verb, host),
            ModelAction::Strike(host, ..) => self.is_member(host) && !self.is_impaired(host),
            ModelAction::StopEtcd => self.store == ModelStoreKind::Etcd && !self.is_faulty(0),
            ModelAction::Heal => true,
        }
    }

    fn allows_on(&self, verb: HostAction, host: usize) -> bool {
        let (machine, members) = (&self.hosts[&host], self.members().len());
        let (is_member, has_power) = (self.is_member(host), self.has_power(host));
        let is_new = !self.faults.contains(&(verb, host));
        let is_at_rest = machine.unfinished.is_none();
        // The voters are chosen, and have all records.
        let is_settled = self.changed <= self.healed;
        match verb {
            HostAction::Join => {
                has_power && is_at_rest && machine.standing == ModelMembership::Outside
            }
            HostAction::Leave if machine.standing == ModelMembership::Removed => {
                has_power && is_at_rest
            }
            HostAction::Leave => has_power && is_member && members > 2,
            HostAction::Remove | HostAction::Expel => is_member && members > 2,
            HostAction::RotateCa | HostAction::Backup => {
                has_power && is_member && self.unfinished_actions().is_empty()
            }
            HostAction::Restore | HostAction::Rebuild => {
                let is_free = machine.standing != ModelMembership::Removed && !self.is_faulty(host);
                let has_voters =
                    verb == HostAction::Restore || self.store == ModelStoreKind::Members;
                self.has_backup && has_voters && is_free && self.unfinished_actions().is_empty()
            }
            HostAction::Drain | HostAction::UndoDrain => is_member,
            HostAction::LoseStore | HostAction::Destroy => false,
            HostAction::Recover => {
                let has_voters = self.store == ModelStoreKind::Members && members > 2 && is_settled;
                has_voters && is_member && !self.is_faulty(host)
            }
            HostAction::Status => has_power && is_member,
            HostAction::Crash | HostAction::Freeze => machine.power == PowerState::On,
            HostAction::PowerOff => has_power,
            HostAction::Boot => machine.power != PowerState::On,
            HostAction::CutStore | HostAction::CutTunnel | HostAction::FillDisk => is_new,
            HostAction::Image => is_member && is_settled,
            // Raft does not survive a majority losing its state.
            HostAction::Revert => machine.image.is_some_and(|image| {
                let has_copies =
                    self.store == ModelStoreKind::Etcd || members.min(image.members) > 2;
                let is_known = self.changed < image.time || has_copies || !is_member;
                let has_room = !self.faults.contains(&(HostAction::FillDisk, host));
                is_known && has_room && is_settled && !self.has_had(HostAction::Revert)
            }),
            // Hosts that all move at once have no way to find each other.
            HostAction::Readdress => !self.has_had(HostAction::Readdress),
        }
    }

    /// The losses that `Recover`, `Restore` or `Rebuild` begins with, and the commands that the manual gives for them.
    pub fn plan_disaster_and_recovery(
        &self,
        verb: HostAction,
        host: usize,
        voters: &[usize],
    ) -> [Vec<ModelAction>; 2] {
        let others = Vec::from_iter(voters.iter().copied().filter(|it| *it != host));
        let on = |verb, hosts: &[usize]| {
            Vec::from_iter(hosts.iter().map(|it| ModelAction::On(verb, *it)))
        };
        let own = match (self.is_member(host), voters.contains(&host)) {
            (false, _) => vec![
                ModelAction::On(HostAction::Destroy, host),
                ModelAction::On(HostAction::Boot, host),
            ],
            (true, true) => on(HostAction::LoseStore, &[host]),
            (true, false) => Vec::new(),
        };
        let (restore, removals) =
            (on(HostAction::Restore, &[host]), on(HostAction::Remove, &others));
        let parts = match (verb, self.store) {
            (HostAction::Recover, _) => {
                [[on(HostAction::PowerOff, &others), vec![]], [on(verb, &[host]), removals]]
            }
            (HostAction::Rebuild, _) => {
                // Perhaps no machine is left that knows which hosts have left since the backup.
                let mut gone = self.backed_up.clone();
                gone.retain(|it| *it != host && !self.is_member(*it));
                let removals = [removals, on(HostAction::Remove, &gone)].concat();
                [[on(HostAction::Destroy, &others), own], [restore, removals]]
            }
            (_, ModelStoreKind::Members) => {
                [[on(HostAction::LoseStore, &others), own], [restore, vec![]]]
            }
            (_, ModelStoreKind::Etcd) => {
                [[on(HostAction::LoseStore, &[0]), own], [restore, vec![]]]
            }
        };
        parts.map(|part| part.concat())
    }

    /// Records a finished step, after which the containers have these addresses.
    pub fn record_step_result(
        &mut self,
        action: ModelAction,
        ended: ModelCommandOutcome,
        addresses: &AddressesByContainer,
    ) {
        self.time += 1;
        let of = |name| addresses.get(&name).cloned().unwrap_or_default();
        if let ModelAction::Attach(_, name, network, _) = action {
            self.learn_service(name, network, &of(name));
        }
        match (action, ended) {
            (
                ModelAction::Attach(_, name, ..),
                ModelCommandOutcome::Refused | ModelCommandOutcome::Failed,
            ) if of(name).is_empty() => {}
            (ModelAction::Attach(host, name, network, _), _) => {
                let is_removed = self.hosts[&host].standing == ModelMembership::Removed;
                let guest = ModelContainer {
                    host,
                    network,
                    ips: of(name),
                    is_promised: ended == ModelCommandOutcome::Done && !is_removed,
                    since: self.time,
                };
                self.guests.insert(name, guest);
            }
            (ModelAction::Detach(name), ModelCommandOutcome::Done) => {
                drop(self.guests.remove(&name));
            }
            (ModelAction::Detach(name), _) => {
                let guest = self.guests.get_mut(&name).unwrap();
                guest.is_promised &= ended != ModelCommandOutcome::Killed && of(name) == guest.ips;
            }
            (
                ModelAction::On(
                    verb @ (HostAction::Join
                    | HostAction::Leave
                    | HostAction::Remove
                    | HostAction::Expel),
                    host,
                ),
                _,
            ) => {
                self.has_backup &= verb != HostAction::Expel;
                self.change(verb, host, ended, addresses);
            }
            (ModelAction::On(verb @ (HostAction::Drain | HostAction::UndoDrain), host), _) => {
                let machine = self.machine(host);
                (machine.is_drained, machine.was_ever_drained) = (verb == HostAction::Drain, true);
                machine.is_drain_in_doubt = ended != ModelCommandOutcome::Done;
            }
            (ModelAction::On(HostAction::Recover, _), _) => self.forget(),
            (ModelAction::On(HostAction::Restore, host), _) => {
                self.forget();
                self.changed = self.time;
                let machine = self.machine(host);
                machine.has_outdated_records |= machine.standing != ModelMembership::Member;
                (machine.standing, machine.is_shut_out) = (ModelMembership::Member, false);
            }
            (ModelAction::On(HostAction::Backup, _), ModelCommandOutcome::Done) => {
                (self.has_backup, self.backed_up) = (true, self.members());
            }
            (ModelAction::On(HostAction::RotateCa, _), _) => self.has_backup = false,
            (ModelAction::On(HostAction::Status | HostAction::Backup, _), _) => {}
            (ModelAction::On(HostAction::Image, host), _) => {
                let (time, members) = (self.time, self.members().len());
                self.machine(host).image = Some(Image { time, members });
            }
            (ModelAction::On(verb, host), _) => self.suffer(verb, host),
            (ModelAction::StopEtcd, _) => drop(self.faults.insert((HostAction::Crash, 0))),
            (ModelAction::Heal, _) => self.heal(addresses),
            _ => {}
        }
    }

    /// Notes what a new container with these addresses means for its tenant's service.
    fn learn_service(
        &mut self,
        name: ContainerNumber,
        network: ModelNetwork,
        ips: &BTreeSet<IpAddr>,
    ) {
        if services::is_backend(name, network) {
            self.served.insert(network.tenant);
        }
        if self.has_lost_writes
            && ips.contains(&services::ADDRESSES[0])
            && !services::has_backend(self, network.tenant)
        {
            self.displaced.insert(network.tenant);
        }
    }

    /// The store may have lost writes.
    fn forget(&mut self) {
        self.may_have_forgotten = true;
        self.has_lost_writes = true;
        for machine in self.hosts.values_mut() {
            machine.is_drain_in_doubt |= machine.was_ever_drained;
        }
    }

    fn machine(&mut self, host: usize) -> &mut ModelHost {
        self.hosts.get_mut(&host).unwrap()
    }

    fn guests_of(
        &mut self,
        host: usize,
    ) -> impl Iterator<Item = (&ContainerNumber, &mut ModelContainer)> {
        let all = self.guests.iter_mut();
        all.filter(move |(_, guest)| guest.host == host)
    }

    fn change(
        &mut self,
        verb: HostAction,
        host: usize,
        ended: ModelCommandOutcome,
        addresses: &AddressesByContainer,
    ) {
        self.changed = self.time;
        let machine = self.machine(host);
        let before = machine.standing;
        machine.unfinished =
            matches!(ended, ModelCommandOutcome::Failed | ModelCommandOutcome::Killed)
                .then_some(verb);
        if verb == HostAction::Join {
            // An image of an earlier membership has another key, and would be another host at this one's address.
            (machine.is_shut_out, machine.image) = (false, None);
        }
        machine.standing = match (verb, ended) {
            (HostAction::Join, ModelCommandOutcome::Done) => ModelMembership::Member,
            (HostAction::Leave, ModelCommandOutcome::Done) => ModelMembership::Outside,
            (_, ModelCommandOutcome::Done) if before == ModelMembership::Member => {
                ModelMembership::Removed
            }
            _ => before,
        };
        machine.is_drained &= machine.standing == ModelMembership::Member;
        // `leave` drains first, and cannot undo that if it is killed or has no store.
        machine.is_drain_in_doubt |=
            verb == HostAction::Leave && ended != ModelCommandOutcome::Done;
        // A removed host has lost its addresses. It brings along those that its containers still have.
        if before == ModelMembership::Removed {
            for (name, guest) in self.guests_of(host) {
                guest.is_promised &= addresses.get(name) == Some(&guest.ips);
            }
        }
    }

    fn suffer(&mut self, verb: HostAction, host: usize) {
        match verb {
            HostAction::Crash => self.machine(host).power = PowerState::Crashed,
            HostAction::Freeze => self.machine(host).power = PowerState::Frozen,
            HostAction::PowerOff => self.machine(host).power = PowerState::Off,
            HostAction::Boot => self.machine(host).power = PowerState::On,
            HostAction::LoseStore if host != 0 => self.machine(host).power = PowerState::On,
            HostAction::Revert => self.revert(host),
            HostAction::Destroy => {
                self.guests.retain(|_, guest| guest.host != host);
                let machine = self.machine(host);
                (machine.standing, machine.power) = (ModelMembership::Outside, PowerState::Off);
                (machine.image, machine.is_drained) = (None, false);
            }
            _ => {}
        }
        self.faults.insert((verb, host));
    }

    fn revert(&mut self, host: usize) {
        let (image, is_member) = (self.hosts[&host].image.unwrap(), self.is_member(host));
        let is_only_copy = self.members().len() < 3 || !self.is_healthy_except(host);
        let forgets = self.store == ModelStoreKind::Members && is_member && is_only_copy;
        if forgets {
            self.forget();
        }
        for (_, guest) in self.guests_of(host) {
            guest.is_promised &= is_member && (!forgets || guest.since < image.time);
        }
        self.machine(host).power = PowerState::On;
        if !is_member {
            self.machine(host).standing = ModelMembership::Removed;
            self.machine(host).has_outdated_records = true;
        } else if self.changed > image.time {
            // The image admits the hosts of its time, until it reaches the store.
            (self.hosts.values_mut()).for_each(|machine| machine.is_shut_out = false);
        }
    }

    /// Records that the members have learnt of a host's removal.
    pub fn mark_blocked(&mut self, host: usize) {
        self.machine(host).is_shut_out = true;
    }

    /// Records that all hosts run again, so that healing can repeat its commands on any of them.
    pub fn mark_all_running(&mut self) {
        for machine in self.hosts.values_mut() {
            machine.power = PowerState::On;
        }
    }

    fn heal(&mut self, addresses: &AddressesByContainer) {
        self.mark_all_running();
        for machine in self.hosts.values_mut() {
            machine.is_shut_out = machine.standing != ModelMembership::Member;
            machine.has_outdated_records &= machine.standing != ModelMembership::Member;
        }
        // The checks excused these containers, because another one had been given the same address.
        let members = self.members();
        for (name, guest) in &mut self.guests {
            let has_lost = addresses.get(name).is_some_and(|ips| *ips != guest.ips);
            guest.is_promised &= !(has_lost && members.contains(&guest.host));
        }
        (self.faults, self.healed) = (BTreeSet::new(), self.time);
        self.may_have_forgotten = false;
    }
}
