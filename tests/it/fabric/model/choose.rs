//! The steps that follow from a seed. No I/O.
//!
//! Commands and faults are cards of a shuffled deck, so a short run has many kinds. The state in which all steps
//! have succeeded tells which hosts and containers a card can be played on.

use std::collections::BTreeSet;

use fastrand::Rng;
use nix::sys::signal::Signal;

use super::services;
use super::state::{Addresses, Ended, Standing, State};
use super::step::{Action, Kill, Name, Network, Plan, STRIKES, Step, Store, Struck, Verb};

/// Commands and faults about hosts. Each is followed by some work with containers.
const DECK: [Verb; 15] = [
    Verb::Join,
    Verb::Leave,
    Verb::Remove,
    Verb::Expel,
    Verb::RotateCa,
    Verb::Restore,
    Verb::Rebuild,
    Verb::Recover,
    Verb::Crash,
    Verb::PowerOff,
    Verb::CutStore,
    Verb::CutTunnel,
    Verb::FillDisk,
    Verb::Revert,
    Verb::Readdress,
];

/// More containers make no new case, and fill the kernel's table of neighbours, which all tests share.
const MOST_GUESTS: usize = 9;

struct Draw {
    random: Rng,
    /// Drains and strikes have their own, so they do not change a seed's other steps.
    drains: Rng,
    strikes: Rng,
    state: State,
    networks: BTreeSet<Network>,
    names: Name,
    steps: Vec<Step>,
}

/// Three seeds in a row share a deck. The first plays half of it on etcd, and the others a half each on members.
pub fn plan(seed: u64) -> Plan {
    let mut deck = DECK;
    Rng::with_seed(!(seed / 3)).shuffle(&mut deck);
    let (store, cards) = match seed % 3 {
        0 => (Store::Etcd, Vec::from_iter(deck.into_iter().step_by(2))),
        1 => (Store::Members, deck[..DECK.len() / 2].to_vec()),
        _ => (Store::Members, deck[DECK.len() / 2..].to_vec()),
    };
    let mut random = Rng::with_seed(seed);
    // Some hosts must outlive the voters.
    let least = if cards.contains(&Verb::Rebuild) { 5 } else { 3 };
    let (hosts, etcd_stops) = (random.usize(least..=5), random.usize(..cards.len()));
    let mut draw = Draw {
        random,
        drains: Rng::with_seed(!seed),
        strikes: Rng::with_seed(seed.rotate_left(32)),
        state: State::new(store, hosts),
        networks: BTreeSet::new(),
        names: 0,
        steps: Vec::new(),
    };
    draw.open();
    for (nth, verb) in cards.into_iter().enumerate() {
        if draw.card(verb) {
            draw.go_on();
        }
        if nth == etcd_stops && draw.push(Action::StopEtcd, None) {
            draw.go_on();
        }
    }
    draw.push(Action::Heal, None);
    let steps = draw.steps;
    Plan {
        store,
        hosts,
        steps,
    }
}

impl Draw {
    fn push(&mut self, action: Action, kill: Option<Kill>) -> bool {
        let is_repeated = action == Action::Heal && self.steps.last() == Some(&action.into());
        if is_repeated || !self.state.allows(action) {
            return false;
        }
        self.steps.push(Step { action, kill });
        let parts = match action {
            Action::On(verb @ (Verb::Recover | Verb::Restore | Verb::Rebuild), host) => {
                self.state.disaster(verb, host, &self.voters()).concat()
            }
            _ => vec![action],
        };
        for part in parts {
            self.state.learn(part, Ended::Done, &Addresses::new());
        }
        if let Action::Move(host, name) = action {
            self.state.guests.get_mut(&name).unwrap().host = host;
        }
        true
    }

    /// A guess. Where it is wrong, some later steps are passed over.
    fn voters(&self) -> Vec<usize> {
        let mut all = self.state.members();
        all.truncate(match self.state.store {
            Store::Etcd => 0,
            Store::Members if all.len() < 3 => 1,
            Store::Members => 3,
        });
        all
    }

    fn one_in(&mut self, cases: u8) -> bool {
        self.random.u8(..cases) == 0
    }

    /// A fabric with containers of two tenants on each host. Some machines may stay outside.
    fn open(&mut self) {
        let hosts = self.state.hosts.len();
        for host in 2..=self.random.usize((hosts - 1).max(3)..=hosts) {
            self.push(Action::On(Verb::Join, host), None);
        }
        for tenant in ['a', 'b'] {
            let number = self.random.u8(1..=2);
            self.add(1, Network { tenant, number }, None);
            for host in 1..=3 {
                let host = host + usize::from(tenant == 'b' && self.state.is_member(4.min(hosts)));
                self.attach(host.min(hosts), Network { tenant, number }, None);
            }
        }
        self.push(Action::Heal, None);
        (0..3).for_each(|_| self.strike());
        self.reuse();
        self.push(Action::Heal, None);
        if self.random.bool() {
            self.on_any(Verb::Backup);
        }
    }

    /// Plays a command or fault, after the steps that it needs.
    fn card(&mut self, verb: Verb) -> bool {
        let is_possible = |draw: &Self| !draw.candidates(verb).is_empty();
        match verb {
            Verb::Recover | Verb::Rebuild if self.state.store == Store::Etcd => return false,
            Verb::Join if !is_possible(self) => drop(self.card(Verb::Leave)),
            Verb::Join => {}
            _ if self.state.members().len() < 3 => self.rejoin(),
            _ => {}
        }
        if matches!(verb, Verb::Recover | Verb::Revert) && self.state.needs_healing() {
            self.push(Action::Heal, None);
        }
        let copy = match verb {
            Verb::Revert => Some(Verb::Image),
            Verb::Restore | Verb::Rebuild if !self.state.has_backup => Some(Verb::Backup),
            _ => None,
        };
        if let Some(copy) = copy {
            if self.state.needs_healing() {
                self.push(Action::Heal, None);
            }
            self.on_any(copy);
            (0..3).for_each(|_| self.work());
            // The copy may also lack a host, or have one that is gone.
            if let Some(change) = [Verb::Join, Verb::Leave].get(self.random.usize(..4))
                && self.on_any(*change)
            {
                self.push(Action::Heal, None);
            }
        }
        if !is_possible(self) {
            self.push(Action::Heal, None);
        }
        self.on_any(verb)
    }

    fn candidates(&self, verb: Verb) -> Vec<usize> {
        let mut all = Vec::from_iter(self.state.hosts.keys().copied());
        all.retain(|host| self.state.allows(Action::On(verb, *host)));
        all.retain(|host| verb != Verb::Recover || self.voters().contains(host));
        all
    }

    fn on_any(&mut self, verb: Verb) -> bool {
        let mut all = self.candidates(verb);
        let is_for_all = matches!(verb, Verb::Restore | Verb::Rebuild) || self.one_in(6);
        if !is_for_all && all.iter().any(|host| self.state.is_member(*host)) {
            all.retain(|host| self.state.is_member(*host));
        }
        let Some(host) = self.random.choice(all) else {
            return false;
        };
        // Without force, its agent must be gone. With force, it may run, and perhaps never hear of its removal.
        let before = match verb {
            Verb::Remove => [Verb::Crash, Verb::PowerOff].get(self.random.usize(..2)),
            Verb::Expel => [Verb::Crash, Verb::CutStore].get(self.random.usize(..4)),
            _ => None,
        };
        if let Some(fault) = before {
            self.push(Action::On(*fault, host), None);
        }
        let time = 20 << self.random.u8(..7) | self.random.u64(..20);
        let is_killed = verb.is_command() && verb != Verb::Backup && self.one_in(3);
        self.push(
            Action::On(verb, host),
            is_killed.then_some(Kill::After(time)),
        )
    }

    /// Brings back the hosts that have left or were removed.
    fn rejoin(&mut self) {
        if self.state.needs_healing() {
            self.push(Action::Heal, None);
        }
        for host in 1..=self.state.hosts.len() {
            if self.state.hosts[&host].standing == Standing::Removed {
                self.push(Action::On(Verb::Leave, host), None);
            }
            self.push(Action::On(Verb::Join, host), None);
        }
    }

    /// Perhaps drains a host with a backend, or ends its drain. A drain that lasts meets the next cards.
    fn drain(&mut self) {
        let all = self.state.promised();
        let all = all.filter(|(name, it)| services::is_backend(*name, it.network));
        let chosen = self
            .drains
            .choice(Vec::from_iter(all.map(|(_, it)| it.host)));
        let mut members = self.state.members().into_iter();
        let action = match members.find(|host| self.state.hosts[host].is_drained) {
            Some(host) => Some(Action::On(Verb::UndoDrain, host)),
            None => chosen.map(|host| Action::On(Verb::Drain, host)),
        };
        let kill = (self.drains.u8(..4) == 0).then(|| Kill::After(self.drains.u64(10..200)));
        if let Some(action) = action.filter(|_| self.drains.bool()) {
            self.push(action, kill);
        }
    }

    /// Strikes a process. A freeze takes up to half a minute, so it is rare.
    fn strike(&mut self) {
        let (signal, process, _) = self.strikes.choice(STRIKES).unwrap();
        let hosts = match process {
            Struck::Store => self.voters(),
            Struck::Agent | Struck::Dns => self.state.members(),
        };
        if let Some(host) = self.strikes.choice(hosts)
            && (signal != Signal::SIGSTOP || self.strikes.u8(..8) == 0)
        {
            self.push(Action::Strike(host, signal, process), None);
        }
    }

    /// Replaces a container of a routed network while a host does not follow. The newcomer gets the freed address,
    /// unless a lower one is free.
    fn reuse(&mut self) {
        let members = self.state.members();
        if !members.iter().any(|host| self.state.is_impaired(*host)) {
            let fault = [Verb::Freeze, Verb::Freeze, Verb::CutStore][self.random.usize(..3)];
            let host = members[self.random.usize(..members.len())];
            self.push(Action::On(fault, host), None);
        }
        let all = self
            .state
            .promised()
            .filter(|(_, it)| it.network.number == 1 && self.state.has_power(it.host));
        let all = Vec::from_iter(all.map(|(name, it)| (name, it.host, it.network)));
        if let Some((name, host, network)) = self.random.choice(all) {
            self.push(Action::Detach(name), None);
            let others = members.into_iter().filter(|it| self.state.has_power(*it));
            let other = self
                .random
                .choice(Vec::from_iter(others))
                .filter(|_| self.one_in(3));
            // It belongs to the other group.
            self.names += 1 + (self.names + name) % 2;
            self.push(
                Action::Attach(other.unwrap_or(host), self.names, network, None),
                None,
            );
        }
    }

    /// What follows a card: work, and perhaps the end of some faults or of all.
    fn go_on(&mut self) {
        self.drain();
        self.strike();
        if self.one_in(3) {
            self.reuse();
        }
        (0..self.random.u8(1..=3)).for_each(|_| self.work());
        match self.random.u8(..6) {
            0 => drop(self.on_any(Verb::Boot)),
            1 => drop(self.on_any(Verb::Status)),
            2 | 3 => drop(self.push(Action::Heal, None)),
            _ => {}
        }
    }

    /// A command about tenants, networks or containers. Most are on a member.
    fn work(&mut self) {
        let anywhere = self.one_in(5);
        let all = self.state.hosts.keys().copied();
        let all =
            all.filter(|it| self.state.has_power(*it) && (anywhere || self.state.is_member(*it)));
        let Some(host) = self.random.choice(Vec::from_iter(all)) else {
            return;
        };
        let kill = self.one_in(4).then(|| Kill::Point(self.random.u64(1..=6)));
        let guest = self.random.choice(self.state.guests.keys().copied());
        let known = self.random.choice(self.networks.iter().copied());
        let new = Network {
            tenant: self.random.char('a'..='d'),
            number: self.random.u8(1..=2),
        };
        let has_room = self.state.guests.len() < MOST_GUESTS;
        match (self.random.u8(..10), guest, known) {
            (0..=2, _, Some(network)) if has_room && self.state.is_member(host) => {
                self.attach(host, network, kill);
            }
            (0..=4, ..) if has_room => {
                self.add(host, new, kill);
                self.attach(host, new, None);
                let other = self.random.choice(self.state.members());
                other.into_iter().for_each(|it| self.attach(it, new, None));
            }
            (5..=7, Some(name), _) => drop(self.push(Action::Move(host, name), kill)),
            (8, _, Some(network)) => self.delete(host, network, kill),
            (_, Some(name), _) => drop(self.push(Action::Detach(name), kill)),
            _ => self.add(host, new, kill),
        }
    }

    fn add(&mut self, host: usize, network: Network, kill: Option<Kill>) {
        self.networks.insert(network);
        self.push(Action::AddNetwork(host, network), kill);
    }

    fn attach(&mut self, host: usize, network: Network, kill: Option<Kill>) {
        self.names += 1;
        let last = self.one_in(4).then(|| self.random.u8(2..=7));
        self.push(Action::Attach(host, self.names, network, last), kill);
    }

    /// Deletes a network or its tenant: mostly after its containers, and otherwise in the hope of a refusal.
    fn delete(&mut self, host: usize, network: Network, kill: Option<Kill>) {
        let is_all = self.random.bool();
        let goes = |it: &Network| *it == network || is_all && it.tenant == network.tenant;
        if !self.one_in(4) {
            for (name, guest) in self.state.guests.clone() {
                if goes(&guest.network) && self.state.is_member(guest.host) {
                    self.push(Action::Detach(name), None);
                }
            }
            self.networks.retain(|it| !goes(it));
        }
        let action = match is_all {
            true => Action::DelTenant(host, network.tenant),
            false => Action::DelNetwork(host, network),
        };
        self.push(action, kill);
    }
}

#[test]
fn a_seed_has_one_plan_which_is_read_back_from_its_text() {
    for seed in 0..200 {
        let drawn = plan(seed);
        assert_eq!(drawn, plan(seed));
        assert_eq!(drawn, Plan::parse(&drawn.to_string()));
    }
}
