//! The steps that follow from a seed. No I/O.
//!
//! Commands and faults are cards of a shuffled deck, so a short run has many kinds. The state in which all steps
//! have succeeded tells which hosts and containers a card can be played on.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::state::{Addresses, Ended, Standing, State};
use super::step::{Action, Kill, Name, Network, Plan, Step, Store, VERBS, Verb};

/// The commands and faults about hosts in one run. Each is followed by some work with containers.
const CARDS: usize = 9;

/// More containers make no new case, and fill the kernel's table of neighbours, which all tests share.
const MOST_GUESTS: usize = 9;

struct Draw {
    random: Rng,
    state: State,
    networks: BTreeSet<Network>,
    names: Name,
    steps: Vec<Step>,
}

/// Each third seed is on etcd.
pub fn plan(seed: u64) -> Plan {
    let mut random = Rng::with_seed(seed);
    let store = [Store::Etcd, Store::Members, Store::Members][(seed % 3) as usize];
    let hosts = random.usize(3..=5);
    let mut deck: Vec<_> = VERBS.iter().map(|(verb, _)| Some(*verb)).collect();
    deck.retain(|card| !matches!(card, Some(Verb::Boot | Verb::Image | Verb::Status)));
    deck.push(None);
    random.shuffle(&mut deck);
    let mut draw = Draw {
        random,
        state: State::new(store, hosts),
        networks: BTreeSet::new(),
        names: 0,
        steps: Vec::new(),
    };
    draw.open();
    let mut played = 0;
    for card in deck {
        if played < CARDS && draw.card(card) {
            played += 1;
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
        self.state.learn(action, Ended::Done, &Addresses::new());
        match action {
            Action::Move(host, name) => self.state.guests.get_mut(&name).unwrap().host = host,
            Action::Heal => {}
            Action::On(Verb::Recover, host) => {
                let others = self.state.members().into_iter().filter(|it| *it != host);
                for other in others.take(2) {
                    for verb in [Verb::PowerOff, Verb::Remove] {
                        let action = Action::On(verb, other);
                        self.state.learn(action, Ended::Done, &Addresses::new());
                    }
                }
            }
            _ => {}
        }
        true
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
    }

    /// Plays a command or fault on any host that allows it. `None` stops etcd.
    fn card(&mut self, card: Option<Verb>) -> bool {
        let Some(verb) = card else {
            return self.push(Action::StopEtcd, None);
        };
        match verb {
            Verb::Recover if self.state.store == Store::Etcd => return false,
            Verb::Recover | Verb::Leave | Verb::Remove if self.state.members().len() < 3 => {
                self.rejoin();
            }
            _ => {}
        }
        if matches!(verb, Verb::Recover | Verb::Revert) && self.state.needs_healing() {
            self.push(Action::Heal, None);
        }
        if verb == Verb::Revert {
            self.on_any(Verb::Image);
            (0..3).for_each(|_| self.work());
        }
        self.on_any(verb)
    }

    fn on_any(&mut self, verb: Verb) -> bool {
        let all = self.state.hosts.keys().copied();
        let mut all = Vec::from_iter(all.filter(|it| self.state.allows(Action::On(verb, *it))));
        if all.iter().any(|host| self.state.is_member(*host)) && !self.one_in(6) {
            all.retain(|host| self.state.is_member(*host));
        }
        let Some(host) = self.random.choice(all) else {
            return false;
        };
        if verb == Verb::Remove {
            let end = [Verb::Crash, Verb::PowerOff][self.random.usize(..2)];
            self.push(Action::On(end, host), None);
        }
        let is_killed = matches!(verb, Verb::Join | Verb::Leave | Verb::Remove) && self.one_in(3);
        let kill =
            is_killed.then(|| Kill::After(20 << self.random.u8(..6) | self.random.u64(..20)));
        self.push(Action::On(verb, host), kill)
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

    /// What follows a card: work, and perhaps the end of some faults or of all.
    fn go_on(&mut self) {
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
