//! What the steps so far have promised, and which steps make sense next. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::services;
use super::step::{Action, Name, Network, Store, Verb};

/// The addresses that each container has in the kernel.
pub type Addresses = BTreeMap<Name, BTreeSet<IpAddr>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    Done,
    /// The command has named a conflict, or something that does not exist.
    Refused,
    /// It has failed in another way. The store may have taken a request whose answer was lost.
    Failed,
    Killed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    Outside,
    Member,
    /// The fabric has removed it, and it has not left yet.
    Removed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    On,
    Crashed,
    /// The agent may hold a lock, so no command runs there.
    Frozen,
    Off,
}

#[derive(Debug, Clone)]
pub struct Machine {
    pub standing: Standing,
    /// A command about its standing that has failed or was killed. Healing repeats it.
    pub unfinished: Option<Verb>,
    pub power: Power,
    /// Whether no packet of its containers may reach a member any more.
    pub is_shut_out: bool,
    /// Whether the last command about its drain has begun one.
    pub is_drained: bool,
    /// Whether the store may not agree with that. Healing repeats the command.
    is_drain_in_doubt: bool,
    was_ever_drained: bool,
    image: Option<Image>,
}

/// What was so when a disk's image was taken.
#[derive(Debug, Clone, Copy)]
struct Image {
    time: usize,
    members: usize,
}

#[derive(Debug, Clone)]
pub struct Guest {
    pub host: usize,
    pub network: Network,
    pub ips: BTreeSet<IpAddr>,
    /// Whether its `attach` has succeeded, and nothing has put that in doubt.
    pub is_promised: bool,
    since: usize,
}

#[derive(Debug, Clone)]
pub struct State {
    pub store: Store,
    pub hosts: BTreeMap<usize, Machine>,
    pub guests: BTreeMap<Name, Guest>,
    /// The tenants that may have got a service.
    pub served: BTreeSet<char>,
    /// The tenants whose service may not have [`services::ADDRESSES`], because a container has got them first.
    pub displaced: BTreeSet<char>,
    /// The faults since the last healing. Those of etcd have host 0.
    faults: BTreeSet<(Verb, usize)>,
    /// Whether the store may have lost writes since the last healing, and so have given an address out again.
    pub may_have_forgotten: bool,
    /// Whether it may ever have. From then on, `auto` takes the highest free address while an agent is missing.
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

impl State {
    pub fn new(store: Store, hosts: usize) -> Self {
        let machine = |number| Machine {
            standing: match number {
                1 => Standing::Member,
                _ => Standing::Outside,
            },
            unfinished: None,
            power: Power::On,
            is_shut_out: number != 1,
            is_drained: false,
            is_drain_in_doubt: false,
            was_ever_drained: false,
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
        machine.standing == Standing::Member && machine.unfinished.is_none()
    }

    pub fn members(&self) -> Vec<usize> {
        let all = self.hosts.keys().copied();
        all.filter(|host| self.is_member(*host)).collect()
    }

    pub fn has_power(&self, host: usize) -> bool {
        matches!(self.hosts[&host].power, Power::On | Power::Crashed)
    }

    /// Whether a host has had a fault since the last healing.
    pub fn is_faulty(&self, host: usize) -> bool {
        self.faults.iter().any(|(_, other)| *other == host)
    }

    /// Whether a host has a fault now that keeps it from a manager's work.
    pub fn is_impaired(&self, host: usize) -> bool {
        let has = |verb| self.faults.contains(&(verb, host));
        self.hosts[&host].power != Power::On || has(Verb::CutStore) || has(Verb::FillDisk)
    }

    /// Whether nothing but this host has had a fault since the last healing.
    pub fn is_sound_but_for(&self, host: usize) -> bool {
        self.faults.iter().all(|(_, other)| *other == host) && self.unfinished().is_empty()
    }

    pub fn needs_healing(&self) -> bool {
        !self.faults.is_empty() || self.changed > self.healed
    }

    fn has_had(&self, verb: Verb) -> bool {
        self.faults.iter().any(|(other, _)| *other == verb)
    }

    pub fn unfinished(&self) -> Vec<Action> {
        let all = self.hosts.iter();
        all.filter_map(|(host, machine)| Some(Action::On(machine.unfinished?, *host)))
            .collect()
    }

    /// The commands that end all doubt about the members' drains.
    pub fn doubtful_drains(&self) -> Vec<Action> {
        let all = self.members().into_iter();
        let all = all.filter(|host| self.hosts[host].is_drain_in_doubt);
        let verb = |host| match self.hosts[&host].is_drained {
            true => Verb::Drain,
            false => Verb::UndoDrain,
        };
        all.map(|host| Action::On(verb(host), host)).collect()
    }

    /// The containers that must be reachable.
    pub fn promised(&self) -> impl Iterator<Item = (Name, &Guest)> + Clone {
        let all = self.guests.iter().map(|(name, guest)| (*name, guest));
        all.filter(|(_, guest)| guest.is_promised && self.is_member(guest.host))
    }

    pub fn allows(&self, action: Action) -> bool {
        let runs = |name| (self.guests.get(&name)).is_some_and(|it| self.has_power(it.host));
        match action {
            Action::AddNetwork(host, _) | Action::DelNetwork(host, _) => self.has_power(host),
            Action::DelTenant(host, _) => self.has_power(host),
            Action::Attach(host, name, ..) => {
                self.has_power(host) && !self.guests.contains_key(&name)
            }
            Action::Detach(name) => runs(name),
            Action::Move(host, name) => {
                runs(name) && self.has_power(host) && self.guests[&name].host != host
            }
            Action::On(verb, host) => self.allows_on(verb, host),
            Action::Strike(host, ..) => self.is_member(host) && !self.is_impaired(host),
            Action::StopEtcd => self.store == Store::Etcd && !self.is_faulty(0),
            Action::Heal => true,
        }
    }

    fn allows_on(&self, verb: Verb, host: usize) -> bool {
        let (machine, members) = (&self.hosts[&host], self.members().len());
        let (is_member, has_power) = (self.is_member(host), self.has_power(host));
        let is_new = !self.faults.contains(&(verb, host));
        let is_at_rest = machine.unfinished.is_none();
        // The voters are chosen, and have all records.
        let is_settled = self.changed <= self.healed;
        match verb {
            Verb::Join => has_power && is_at_rest && machine.standing == Standing::Outside,
            Verb::Leave if machine.standing == Standing::Removed => has_power && is_at_rest,
            Verb::Leave => has_power && is_member && members > 2,
            Verb::Remove | Verb::Expel => is_member && members > 2,
            Verb::RotateCa | Verb::Backup => has_power && is_member && self.unfinished().is_empty(),
            Verb::Restore | Verb::Rebuild => {
                let is_free = machine.standing != Standing::Removed && !self.is_faulty(host);
                let has_voters = verb == Verb::Restore || self.store == Store::Members;
                self.has_backup && has_voters && is_free && self.unfinished().is_empty()
            }
            Verb::Drain | Verb::UndoDrain => is_member,
            Verb::LoseStore | Verb::Destroy => false,
            Verb::Recover => {
                let has_voters = self.store == Store::Members && members > 2 && is_settled;
                has_voters && is_member && !self.is_faulty(host)
            }
            Verb::Status => has_power && is_member,
            Verb::Crash | Verb::Freeze => machine.power == Power::On,
            Verb::PowerOff => has_power,
            Verb::Boot => machine.power != Power::On,
            Verb::CutStore | Verb::CutTunnel | Verb::FillDisk => is_new,
            Verb::Image => is_member && is_settled,
            // Raft does not survive it if a majority forgets.
            Verb::Revert => machine.image.is_some_and(|image| {
                let has_copies = self.store == Store::Etcd || members.min(image.members) > 2;
                let is_known = self.changed < image.time || has_copies || !is_member;
                let has_room = !self.faults.contains(&(Verb::FillDisk, host));
                is_known && has_room && is_settled && !self.has_had(Verb::Revert)
            }),
            // Hosts that all move at once have no way to find each other.
            Verb::Readdress => !self.has_had(Verb::Readdress),
        }
    }

    /// The losses that `Recover`, `Restore` or `Rebuild` begins with, and the commands that the manual gives for them.
    pub fn disaster(&self, verb: Verb, host: usize, voters: &[usize]) -> [Vec<Action>; 2] {
        let others = Vec::from_iter(voters.iter().copied().filter(|it| *it != host));
        let on =
            |verb, hosts: &[usize]| Vec::from_iter(hosts.iter().map(|it| Action::On(verb, *it)));
        let own = match (self.is_member(host), voters.contains(&host)) {
            (false, _) => vec![
                Action::On(Verb::Destroy, host),
                Action::On(Verb::Boot, host),
            ],
            (true, true) => on(Verb::LoseStore, &[host]),
            (true, false) => Vec::new(),
        };
        let (restore, removals) = (on(Verb::Restore, &[host]), on(Verb::Remove, &others));
        let parts = match (verb, self.store) {
            (Verb::Recover, _) => [
                [on(Verb::PowerOff, &others), vec![]],
                [on(verb, &[host]), removals],
            ],
            (Verb::Rebuild, _) => {
                // Perhaps no machine is left that knows which hosts have left since the backup.
                let mut gone = self.backed_up.clone();
                gone.retain(|it| *it != host && !self.is_member(*it));
                let removals = [removals, on(Verb::Remove, &gone)].concat();
                [[on(Verb::Destroy, &others), own], [restore, removals]]
            }
            (_, Store::Members) => [[on(Verb::LoseStore, &others), own], [restore, vec![]]],
            (_, Store::Etcd) => [[on(Verb::LoseStore, &[0]), own], [restore, vec![]]],
        };
        parts.map(|part| part.concat())
    }

    /// Takes note of a step that has ended, after which the containers have these addresses.
    pub fn learn(&mut self, action: Action, ended: Ended, addresses: &Addresses) {
        self.time += 1;
        let of = |name| addresses.get(&name).cloned().unwrap_or_default();
        if let Action::Attach(_, name, network, _) = action {
            self.learn_service(name, network, &of(name));
        }
        match (action, ended) {
            (Action::Attach(_, name, ..), Ended::Refused | Ended::Failed)
                if of(name).is_empty() => {}
            (Action::Attach(host, name, network, _), _) => {
                let is_removed = self.hosts[&host].standing == Standing::Removed;
                let guest = Guest {
                    host,
                    network,
                    ips: of(name),
                    is_promised: ended == Ended::Done && !is_removed,
                    since: self.time,
                };
                self.guests.insert(name, guest);
            }
            (Action::Detach(name), Ended::Done) => drop(self.guests.remove(&name)),
            (Action::Detach(name), _) => {
                let guest = self.guests.get_mut(&name).unwrap();
                guest.is_promised &= ended != Ended::Killed && of(name) == guest.ips;
            }
            (
                Action::On(verb @ (Verb::Join | Verb::Leave | Verb::Remove | Verb::Expel), host),
                _,
            ) => {
                self.has_backup &= verb != Verb::Expel;
                self.change(verb, host, ended, addresses);
            }
            (Action::On(verb @ (Verb::Drain | Verb::UndoDrain), host), _) => {
                let machine = self.machine(host);
                (machine.is_drained, machine.was_ever_drained) = (verb == Verb::Drain, true);
                machine.is_drain_in_doubt = ended != Ended::Done;
            }
            (Action::On(Verb::Recover, _), _) => self.forget(),
            (Action::On(Verb::Restore, host), _) => {
                self.forget();
                self.changed = self.time;
                let machine = self.machine(host);
                (machine.standing, machine.is_shut_out) = (Standing::Member, false);
            }
            (Action::On(Verb::Backup, _), Ended::Done) => {
                (self.has_backup, self.backed_up) = (true, self.members());
            }
            (Action::On(Verb::RotateCa, _), _) => self.has_backup = false,
            (Action::On(Verb::Status | Verb::Backup, _), _) => {}
            (Action::On(Verb::Image, host), _) => {
                let (time, members) = (self.time, self.members().len());
                self.machine(host).image = Some(Image { time, members });
            }
            (Action::On(verb, host), _) => self.suffer(verb, host),
            (Action::StopEtcd, _) => drop(self.faults.insert((Verb::Crash, 0))),
            (Action::Heal, _) => self.heal(addresses),
            _ => {}
        }
    }

    /// Notes what a new container with these addresses means for its tenant's service.
    fn learn_service(&mut self, name: Name, network: Network, ips: &BTreeSet<IpAddr>) {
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

    fn machine(&mut self, host: usize) -> &mut Machine {
        self.hosts.get_mut(&host).unwrap()
    }

    fn guests_of(&mut self, host: usize) -> impl Iterator<Item = (&Name, &mut Guest)> {
        let all = self.guests.iter_mut();
        all.filter(move |(_, guest)| guest.host == host)
    }

    fn change(&mut self, verb: Verb, host: usize, ended: Ended, addresses: &Addresses) {
        self.changed = self.time;
        let machine = self.machine(host);
        let before = machine.standing;
        machine.unfinished = matches!(ended, Ended::Failed | Ended::Killed).then_some(verb);
        if verb == Verb::Join {
            // An image of an earlier membership has another key, and would be another host at this one's address.
            (machine.is_shut_out, machine.image) = (false, None);
        }
        machine.standing = match (verb, ended) {
            (Verb::Join, Ended::Done) => Standing::Member,
            (Verb::Leave, Ended::Done) => Standing::Outside,
            (_, Ended::Done) if before == Standing::Member => Standing::Removed,
            _ => before,
        };
        machine.is_drained &= machine.standing == Standing::Member;
        // `leave` drains first, and cannot undo that if it is killed or has no store.
        machine.is_drain_in_doubt |= verb == Verb::Leave && ended != Ended::Done;
        // A removed host has lost its addresses. It brings along those that its containers still have.
        if before == Standing::Removed {
            for (name, guest) in self.guests_of(host) {
                guest.is_promised &= addresses.get(name) == Some(&guest.ips);
            }
        }
    }

    fn suffer(&mut self, verb: Verb, host: usize) {
        match verb {
            Verb::Crash => self.machine(host).power = Power::Crashed,
            Verb::Freeze => self.machine(host).power = Power::Frozen,
            Verb::PowerOff => self.machine(host).power = Power::Off,
            Verb::Boot => self.machine(host).power = Power::On,
            Verb::LoseStore if host != 0 => self.machine(host).power = Power::On,
            Verb::Revert => self.revert(host),
            Verb::Destroy => {
                self.guests.retain(|_, guest| guest.host != host);
                let machine = self.machine(host);
                (machine.standing, machine.power) = (Standing::Outside, Power::Off);
                (machine.image, machine.is_drained) = (None, false);
            }
            _ => {}
        }
        self.faults.insert((verb, host));
    }

    fn revert(&mut self, host: usize) {
        let (image, is_member) = (self.hosts[&host].image.unwrap(), self.is_member(host));
        let is_only_copy = self.members().len() < 3 || !self.is_sound_but_for(host);
        let forgets = self.store == Store::Members && is_member && is_only_copy;
        if forgets {
            self.forget();
        }
        for (_, guest) in self.guests_of(host) {
            guest.is_promised &= is_member && (!forgets || guest.since < image.time);
        }
        self.machine(host).power = Power::On;
        if !is_member {
            self.machine(host).standing = Standing::Removed;
        } else if self.changed > image.time {
            // The image lets in the hosts of its time, until it hears from the store.
            (self.hosts.values_mut()).for_each(|machine| machine.is_shut_out = false);
        }
    }

    /// Takes note that the members have heard of a host's removal.
    pub fn shut_out(&mut self, host: usize) {
        self.machine(host).is_shut_out = true;
    }

    fn heal(&mut self, addresses: &Addresses) {
        for machine in self.hosts.values_mut() {
            machine.power = Power::On;
            machine.is_shut_out = machine.standing != Standing::Member;
        }
        // The judge has let these go, because another container had been given the same address.
        let members = self.members();
        for (name, guest) in &mut self.guests {
            let has_lost = addresses.get(name).is_some_and(|ips| *ips != guest.ips);
            guest.is_promised &= !(has_lost && members.contains(&guest.host));
        }
        (self.faults, self.healed) = (BTreeSet::new(), self.time);
        self.may_have_forgotten = false;
    }
}
