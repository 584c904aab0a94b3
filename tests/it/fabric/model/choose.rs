//! Generates the steps from a seed. No I/O.
//!
//! Commands and faults are cards of a shuffled deck, so a short run has many kinds. The state in
//! which all steps have succeeded decides which hosts and containers a card can be played on.

use std::collections::BTreeSet;

use fastrand::Rng;
use nix::sys::signal::Signal;

use super::services;
use super::state::{AddressesByContainer, ModelCommandOutcome, ModelMembership, ModelState};
use super::step::{
    ContainerNumber, HostAction, KillTrigger, ModelAction, ModelNetwork, ModelPlan, ModelStep,
    ModelStoreKind, SIGNAL_ACTIONS, SignalTarget,
};

/// Commands and faults about hosts. Each is followed by some work with containers.
const DECK: [HostAction; 15] = [
    HostAction::Join,
    HostAction::Leave,
    HostAction::Remove,
    HostAction::Expel,
    HostAction::RotateCa,
    HostAction::Restore,
    HostAction::Rebuild,
    HostAction::Recover,
    HostAction::Crash,
    HostAction::PowerOff,
    HostAction::CutStore,
    HostAction::CutTunnel,
    HostAction::FillDisk,
    HostAction::Revert,
    HostAction::Readdress,
];

/// More containers make no new case, and fill the kernel's table of neighbours, which all tests share.
const MOST_GUESTS: usize = 9;

struct Draw {
    random: Rng,
    /// Drains and signals have their own generators, so they do not change a seed's other steps.
    drains: Rng,
    strikes: Rng,
    state: ModelState,
    networks: BTreeSet<ModelNetwork>,
    names: ContainerNumber,
    steps: Vec<ModelStep>,
}

/// Three seeds in a row share a deck. The first plays half of it on etcd, and the others a half each on members.
pub fn generate_plan(seed: u64) -> ModelPlan {
    let mut deck = DECK;
    Rng::with_seed(!(seed / 3)).shuffle(&mut deck);
    let (store, cards) = match seed % 3 {
        0 => (ModelStoreKind::Etcd, Vec::from_iter(deck.into_iter().step_by(2))),
        1 => (ModelStoreKind::Members, deck[..DECK.len() / 2].to_vec()),
        _ => (ModelStoreKind::Members, deck[DECK.len() / 2..].to_vec()),
    };
    let mut random = Rng::with_seed(seed);
    // Some hosts must outlive the voters.
    let least = if cards.contains(&HostAction::Rebuild) { 5 } else { 3 };
    let (hosts, etcd_stops) = (random.usize(least..=5), random.usize(..cards.len()));
    let mut draw = Draw {
        random,
        drains: Rng::with_seed(!seed),
        strikes: Rng::with_seed(seed.rotate_left(32)),
        state: ModelState::new(store, hosts),
        networks: BTreeSet::new(),
        names: 0,
        steps: Vec::new(),
    };
    draw.open();
    for (nth, verb) in cards.into_iter().enumerate() {
        if draw.card(verb) {
            draw.go_on();
        }
        if nth == etcd_stops && draw.push(ModelAction::StopEtcd, None) {
            draw.go_on();
        }
    }
    draw.push(ModelAction::Heal, None);
    let steps = draw.steps;
    ModelPlan { store, hosts, steps }
}

impl Draw {
    fn push(&mut self, action: ModelAction, kill: Option<KillTrigger>) -> bool {
        let is_repeated = action == ModelAction::Heal && self.steps.last() == Some(&action.into());
        if is_repeated || !self.state.is_action_possible(action) {
            return false;
        }
        self.steps.push(ModelStep { action, kill });
        let parts = match action {
            ModelAction::On(
                verb @ (HostAction::Recover | HostAction::Restore | HostAction::Rebuild),
                host,
            ) => self.state.plan_disaster_and_recovery(verb, host, &self.voters()).concat(),
            _ => vec![action],
        };
        for part in parts {
            self.state.record_step_result(
                part,
                ModelCommandOutcome::Done,
                &AddressesByContainer::new(),
            );
        }
        if let ModelAction::Move(host, name) = action {
            self.state.guests.get_mut(&name).unwrap().host = host;
        }
        true
    }

    /// Guesses the voters. If the guess is wrong, some later steps are skipped.
    fn voters(&self) -> Vec<usize> {
        let mut all = self.state.members();
        all.truncate(match self.state.store {
            ModelStoreKind::Etcd => 0,
            ModelStoreKind::Members if all.len() < 3 => 1,
            ModelStoreKind::Members => 3,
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
            self.push(ModelAction::On(HostAction::Join, host), None);
        }
        for tenant in ['a', 'b'] {
            let number = self.random.u8(1..=2);
            self.add(1, ModelNetwork { tenant, number }, None);
            for host in 1..=3 {
                let host = host + usize::from(tenant == 'b' && self.state.is_member(4.min(hosts)));
                self.attach(host.min(hosts), ModelNetwork { tenant, number }, None);
            }
        }
        self.push(ModelAction::Heal, None);
        (0..3).for_each(|_| self.strike());
        self.reuse();
        self.push(ModelAction::Heal, None);
        if self.random.bool() {
            self.on_any(HostAction::Backup);
        }
    }

    /// Plays a command or fault, after the steps that it needs.
    fn card(&mut self, verb: HostAction) -> bool {
        let is_possible = |draw: &Self| !draw.candidates(verb).is_empty();
        match verb {
            HostAction::Recover | HostAction::Rebuild
                if self.state.store == ModelStoreKind::Etcd =>
            {
                return false;
            }
            HostAction::Join if !is_possible(self) => drop(self.card(HostAction::Leave)),
            HostAction::Join => {}
            _ if self.state.members().len() < 3 => self.rejoin(),
            _ => {}
        }
        if matches!(verb, HostAction::Recover | HostAction::Revert) && self.state.needs_healing() {
            self.push(ModelAction::Heal, None);
        }
        let copy = match verb {
            HostAction::Revert => Some(HostAction::Image),
            HostAction::Restore | HostAction::Rebuild if !self.state.has_backup => {
                Some(HostAction::Backup)
            }
            _ => None,
        };
        if let Some(copy) = copy {
            if self.state.needs_healing() {
                self.push(ModelAction::Heal, None);
            }
            self.on_any(copy);
            (0..3).for_each(|_| self.work());
            // The backup or image may also lack a host, or have one that is gone.
            if let Some(change) = [HostAction::Join, HostAction::Leave].get(self.random.usize(..4))
                && self.on_any(*change)
            {
                self.push(ModelAction::Heal, None);
            }
        }
        if !is_possible(self) {
            self.push(ModelAction::Heal, None);
        }
        self.on_any(verb)
    }

    fn candidates(&self, verb: HostAction) -> Vec<usize> {
        let mut all = Vec::from_iter(self.state.hosts.keys().copied());
        all.retain(|host| self.state.is_action_possible(ModelAction::On(verb, *host)));
        all.retain(|host| verb != HostAction::Recover || self.voters().contains(host));
        all
    }

    fn on_any(&mut self, verb: HostAction) -> bool {
        let mut all = self.candidates(verb);
        let is_for_all =
            matches!(verb, HostAction::Restore | HostAction::Rebuild) || self.one_in(6);
        if !is_for_all && all.iter().any(|host| self.state.is_member(*host)) {
            all.retain(|host| self.state.is_member(*host));
        }
        let Some(host) = self.random.choice(all) else {
            return false;
        };
        // Without force, the host's agent must be gone. With force, it may run, and may never learn
        // of the removal.
        let before = match verb {
            HostAction::Remove => {
                [HostAction::Crash, HostAction::PowerOff].get(self.random.usize(..2))
            }
            HostAction::Expel => {
                [HostAction::Crash, HostAction::CutStore].get(self.random.usize(..4))
            }
            _ => None,
        };
        if let Some(fault) = before {
            self.push(ModelAction::On(*fault, host), None);
        }
        let time = 20 << self.random.u8(..7) | self.random.u64(..20);
        let is_killed = verb.is_command() && verb != HostAction::Backup && self.one_in(3);
        self.push(ModelAction::On(verb, host), is_killed.then_some(KillTrigger::After(time)))
    }

    /// Brings back the hosts that have left or were removed.
    fn rejoin(&mut self) {
        if self.state.needs_healing() {
            self.push(ModelAction::Heal, None);
        }
        for host in 1..=self.state.hosts.len() {
            if self.state.hosts[&host].standing == ModelMembership::Removed {
                self.push(ModelAction::On(HostAction::Leave, host), None);
            }
            self.push(ModelAction::On(HostAction::Join, host), None);
        }
    }

    /// Perhaps drains a host with a backend, or ends its drain. A drain that lasts meets the next cards.
    fn drain(&mut self) {
        let all = self.state.expected_reachable();
        let all = all.filter(|(name, it)| services::is_backend(*name, it.network));
        let chosen = self.drains.choice(Vec::from_iter(all.map(|(_, it)| it.host)));
        let mut members = self.state.members().into_iter();
        let action = match members.find(|host| self.state.hosts[host].is_drained) {
            Some(host) => Some(ModelAction::On(HostAction::UndoDrain, host)),
            None => chosen.map(|host| ModelAction::On(HostAction::Drain, host)),
        };
        let kill = (self.drains.u8(..4) == 0).then(|| KillTrigger::After(self.drains.u64(10..200)));
        if let Some(action) = action.filter(|_| self.drains.bool()) {
            self.push(action, kill);
        }
    }

    /// Sends a signal to a process. A freeze takes up to half a minute, so it is rare.
    fn strike(&mut self) {
        let (signal, process, _) = self.strikes.choice(SIGNAL_ACTIONS).unwrap();
        let hosts = match process {
            SignalTarget::Store => self.voters(),
            SignalTarget::Agent | SignalTarget::Dns => self.state.members(),
        };
        if let Some(host) = self.strikes.choice(hosts)
            && (signal != Signal::SIGSTOP || self.strikes.u8(..8) == 0)
        {
            self.push(ModelAction::Strike(host, signal, process), None);
        }
    }

    /// Replaces a container of a routed network while a host does not follow. The newcomer gets the freed address,
    /// unless a lower one is free.
    fn reuse(&mut self) {
        let members = self.state.members();
        if !members.iter().any(|host| self.state.is_impaired(*host)) {
            let fault = [HostAction::Freeze, HostAction::Freeze, HostAction::CutStore]
                [self.random.usize(..3)];
            let host = members[self.random.usize(..members.len())];
            self.push(ModelAction::On(fault, host), None);
        }
        let all = self
            .state
            .expected_reachable()
            .filter(|(_, it)| it.network.number == 1 && self.state.has_power(it.host));
        let all = Vec::from_iter(all.map(|(name, it)| (name, it.host, it.network)));
        if let Some((name, host, network)) = self.random.choice(all) {
            self.push(ModelAction::Detach(name), None);
            let others = members.into_iter().filter(|it| self.state.has_power(*it));
            let other = self.random.choice(Vec::from_iter(others)).filter(|_| self.one_in(3));
            // Number the new container so that it belongs to the other group.
            self.names += 1 + (self.names + name) % 2;
            self.push(ModelAction::Attach(other.unwrap_or(host), self.names, network, None), None);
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
            0 => drop(self.on_any(HostAction::Boot)),
            1 => drop(self.on_any(HostAction::Status)),
            2 | 3 => drop(self.push(ModelAction::Heal, None)),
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
        let kill = self.one_in(4).then(|| KillTrigger::Point(self.random.u64(1..=6)));
        let guest = self.random.choice(self.state.guests.keys().copied());
        let known = self.random.choice(self.networks.iter().copied());
        let new =
            ModelNetwork { tenant: self.random.char('a'..='d'), number: self.random.u8(1..=2) };
        let has_room = self.state.guests.len() < MOST_GUESTS;
        match (self.random.u8(..10), guest, known) {
            (0..=2, _, Some(network)) if has_room && self.state.is_member(host) => {
                self.attach(host, network, kill);
            }
            (0..=4, ..) if has_room => {
                self.add(host, new, kill);
                self.attach(host, new, None);
                let other = self.random.choice(self.state.members());
                if let Some(it) = other {
                    self.attach(it, new, None);
                }
            }
            (5..=7, Some(name), _) => drop(self.push(ModelAction::Move(host, name), kill)),
            (8, _, Some(network)) => self.delete(host, network, kill),
            (_, Some(name), _) => drop(self.push(ModelAction::Detach(name), kill)),
            _ => self.add(host, new, kill),
        }
    }

    fn add(&mut self, host: usize, network: ModelNetwork, kill: Option<KillTrigger>) {
        self.networks.insert(network);
        self.push(ModelAction::AddNetwork(host, network), kill);
    }

    fn attach(&mut self, host: usize, network: ModelNetwork, kill: Option<KillTrigger>) {
        self.names += 1;
        let last = self.one_in(4).then(|| self.random.u8(2..=7));
        self.push(ModelAction::Attach(host, self.names, network, last), kill);
    }

    /// Deletes a network or its tenant: mostly after its containers, and otherwise in the hope of a refusal.
    fn delete(&mut self, host: usize, network: ModelNetwork, kill: Option<KillTrigger>) {
        let is_all = self.random.bool();
        let goes = |it: &ModelNetwork| *it == network || is_all && it.tenant == network.tenant;
        if !self.one_in(4) {
            for (name, guest) in self.state.guests.clone() {
                if goes(&guest.network) && self.state.is_member(guest.host) {
                    self.push(ModelAction::Detach(name), None);
                }
            }
            self.networks.retain(|it| !goes(it));
        }
        let action = if is_all {
            ModelAction::DelTenant(host, network.tenant)
        } else {
            ModelAction::DelNetwork(host, network)
        };
        self.push(action, kill);
    }
}

#[test]
fn plan_is_deterministic_per_seed_and_round_trips_through_text() {
    for seed in 0..200 {
        let drawn = generate_plan(seed);
        assert_eq!(drawn, generate_plan(seed));
        assert_eq!(drawn, ModelPlan::parse(&drawn.to_string()));
    }
}
