//! Random moves between stores never resurrect a deleted record, or lose a live one.
//!
//! NETPIPE_TEST_SEED gives the first seed, and NETPIPE_TEST_ROUNDS the number of seeds.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

use super::store_move::{run_on_other_host, setup_line};
use crate::support::{Host, TestEtcd, env_number};

const MOVES_PER_SEED: usize = 10;
const CONTAINERS: [&str; 2] = ["web", "db"];
const NETWORK_COUNT: u8 = 3;

/// An index into the etcds, or `None` for the embedded store.
type Store = Option<usize>;

struct History {
    random: Rng,
    etcds: [TestEtcd; 2],
    host: Host,
    store: Store,
    attached: BTreeSet<&'static str>,
    /// The numbers of the networks beside `lan`, which always exists.
    networks: BTreeSet<u8>,
    /// Whether the host has each reservation that was ever made, by its last byte. `None` if it has
    /// stayed behind in a store that was down.
    reservations: BTreeMap<u8, Option<bool>>,
}

impl History {
    fn new(seed: u64) -> Self {
        let host = Host::new();
        for name in CONTAINERS {
            host.add_container(name);
        }
        host.netpipe("network add lan --bridge br0 --subnet 10.0.0.0/24").status(0);
        Self {
            random: Rng::with_seed(seed),
            etcds: [(); 2].map(|()| TestEtcd::start(host.namespaces())),
            host,
            store: None,
            attached: BTreeSet::new(),
            networks: BTreeSet::new(),
            reservations: BTreeMap::new(),
        }
    }

    fn run(&self, line: &str) -> String {
        eprintln!("netpipe {line}");
        self.host.netpipe(line).status(0).out
    }

    fn toggle_container(&mut self, name: &'static str) {
        if self.attached.remove(name) {
            self.run(&format!("detach netns:{name}"));
        } else {
            self.attached.insert(name);
            self.run(&format!("attach netns:{name} net:lan --no-announce"));
        }
    }

    fn toggle_network(&mut self) {
        let number = self.random.u8(..NETWORK_COUNT);
        if self.networks.remove(&number) {
            self.run(&format!("network del extra{number}"));
        } else {
            self.networks.insert(number);
            // A former store may have this name with another subnet.
            let subnet = format!("10.{}.{}.0/24", number + 1, self.random.u8(..2));
            self.run(&format!("network add extra{number} --bridge brx{number} --subnet {subnet}"));
        }
    }

    fn reserve_or_release(&mut self) {
        let held = self.reservations.iter().find(|(_, has)| **has == Some(true));
        let (verb, last) = match held {
            Some((last, _)) if self.random.bool() => ("release", *last),
            _ => ("reserve", 100 + u8::try_from(self.reservations.len()).unwrap()),
        };
        self.run(&format!("ip {verb} lan 10.0.0.{last}"));
        self.reservations.insert(last, Some(verb == "reserve"));
    }

    fn change_records(&mut self) {
        for _ in 0..self.random.usize(..4) {
            match self.random.usize(..4) {
                index @ 0..2 => self.toggle_container(CONTAINERS[index]),
                2 => self.toggle_network(),
                _ => self.reserve_or_release(),
            }
        }
    }

    fn choose_other_store(&mut self) -> (Store, String) {
        let mut others = vec![None, Some(0), Some(1)];
        others.retain(|store| *store != self.store);
        let store = self.random.choice(others).unwrap();
        let url = store.map_or("embedded", |index| &self.etcds[index].url);
        (store, setup_line(&self.host, url))
    }

    fn kill_move(&mut self) {
        let (_, line) = self.choose_other_store();
        eprintln!("killed: netpipe {line}");
        let command = self.host.command(line).inject_fault("kill:1");
        command.run().assert_killed();
    }

    fn move_on(&mut self) {
        let dead = self.store.filter(|_| self.random.bool());
        if let Some(index) = dead {
            eprintln!("etcd {index} stops");
            self.etcds[index].stop();
            let held = self.reservations.values_mut();
            held.filter(|has| **has == Some(true)).for_each(|has| *has = None);
        }

        let (store, line) = self.choose_other_store();
        self.run(&line);
        self.store = store;
        if let Some(index) = dead {
            self.etcds[index].start_again();
        }
    }

    fn assert_records(&mut self) {
        self.run("check --repair");
        let lists = ["list", "ip list", "network list"].map(|line| self.run(line));
        let text = lists.concat();
        for name in CONTAINERS {
            let is_listed = text.contains(&format!("netns:{name}"));
            assert_eq!(is_listed, self.attached.contains(name), "{name}: {text}");
        }
        for number in 0..NETWORK_COUNT {
            let is_listed = text.contains(&format!("extra{number}"));
            assert_eq!(is_listed, self.networks.contains(&number), "{number}: {text}");
        }
        for (last, has) in &mut self.reservations {
            let is_listed = text.contains(&format!("10.0.0.{last}"));
            assert_eq!(is_listed, has.unwrap_or(is_listed), "{last}: {text}");
            if is_listed {
                *has = Some(true);
            }
        }
    }
}

fn list_seeds() -> impl Iterator<Item = u64> {
    let first_seed = env_number("NETPIPE_TEST_SEED").unwrap_or(1);
    let rounds = env_number("NETPIPE_TEST_ROUNDS").unwrap_or(1);
    (first_seed..first_seed + rounds).inspect(|seed| eprintln!("NETPIPE_TEST_SEED={seed}"))
}

#[test]
fn random_store_moves_never_resurrect_deleted_records() {
    for seed in list_seeds() {
        let mut history = History::new(seed);
        for _ in 0..MOVES_PER_SEED {
            history.change_records();
            if history.random.u8(..4) == 0 {
                history.kill_move();
                history.change_records();
            }
            history.move_on();
            history.assert_records();
        }
    }
}

/// A network, or a reservation in `lan`. No number is used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Record {
    Network(u8),
    Reservation(u8),
}

impl Record {
    fn add_line(self) -> String {
        match self {
            Self::Network(n) => format!("network add extra{n} --subnet 10.{n}.0.0/24"),
            Self::Reservation(n) => format!("ip reserve lan 10.0.0.{n}"),
        }
    }

    fn delete_line(self) -> String {
        match self {
            Self::Network(n) => format!("network del extra{n}"),
            Self::Reservation(n) => format!("ip release lan 10.0.0.{n}"),
        }
    }

    fn is_listed_in(self, text: &str) -> bool {
        match self {
            Self::Network(n) => text.contains(&format!("extra{n}")),
            Self::Reservation(n) => text.contains(&format!("10.0.0.{n}")),
        }
    }
}

/// A history in which a second host stays in the first etcd, and changes records there.
struct SharedHistory {
    base: History,
    created: BTreeSet<Record>,
    /// What the first etcd has had, apart from unfinished moves.
    shared: BTreeSet<Record>,
    deleted_by_mover: BTreeSet<Record>,
    deleted_by_other: BTreeSet<Record>,
    /// The networks in which the second host has an address.
    used: BTreeSet<Record>,
}

impl SharedHistory {
    fn new(seed: u64) -> Self {
        let mut base = History::new(seed);
        // With an address in `lan`, the host always takes that network along.
        base.toggle_container("web");
        base.run(&setup_line(&base.host, &base.etcds[0].url));
        base.store = Some(0);
        run_on_other_host(&base.host, &base.etcds[0], "bridge add br9");
        Self {
            base,
            created: BTreeSet::new(),
            shared: BTreeSet::new(),
            deleted_by_mover: BTreeSet::new(),
            deleted_by_other: BTreeSet::new(),
            used: BTreeSet::new(),
        }
    }

    fn is_together(&self) -> bool {
        self.base.store == Some(0)
    }

    fn choose_new_record(&mut self) -> Record {
        let number = 100 + u8::try_from(self.created.len()).unwrap();
        let record = if self.base.random.bool() {
            Record::Network(number)
        } else {
            Record::Reservation(number)
        };
        self.created.insert(record);
        record
    }

    fn list_records(&self) -> BTreeSet<Record> {
        let text = ["ip list", "network list"].map(|line| self.base.run(line)).concat();
        let created = self.created.iter().copied();
        created.filter(|record| record.is_listed_in(&text)).collect()
    }

    fn list_live_records(&self) -> BTreeSet<Record> {
        let deleted = &self.deleted_by_mover | &self.deleted_by_other;
        &(&self.created - &deleted) | &self.used
    }

    fn change_on_mover(&mut self) {
        let mut deletable = self.list_records();
        if self.is_together() {
            deletable = &deletable - &self.used;
        }

        match self.base.random.choice(deletable) {
            Some(record) if self.base.random.bool() => {
                self.base.run(&record.delete_line());
                self.deleted_by_mover.insert(record);
            }
            _ => {
                let record = self.choose_new_record();
                self.base.run(&record.add_line());
                if self.is_together() {
                    self.shared.insert(record);
                }
            }
        }
    }

    fn change_on_other_host(&mut self) {
        let idle = &(&self.shared & &self.list_live_records()) - &self.used;
        let line = match (self.base.random.choice(idle), self.base.random.u8(..4)) {
            (Some(record @ Record::Network(n)), 0) => {
                self.used.insert(record);
                format!("ip reserve extra{n} 10.{n}.0.9")
            }
            (Some(record), 0..2) => {
                self.deleted_by_other.insert(record);
                record.delete_line()
            }
            _ => {
                let record = self.choose_new_record();
                self.shared.insert(record);
                record.add_line()
            }
        };
        eprintln!("h2: netpipe {line}");
        run_on_other_host(&self.base.host, &self.base.etcds[0], &line);
    }

    fn change_records(&mut self) {
        for _ in 0..self.base.random.usize(1..6) {
            if self.base.random.bool() {
                self.change_on_mover();
            } else {
                self.change_on_other_host();
            }
        }
    }

    fn move_on(&mut self) {
        let is_outage = self.is_together() && self.base.random.bool();
        if is_outage {
            self.base.run("check --repair");
            eprintln!("etcd 0 stops");
            self.base.etcds[0].stop();
        }
        let (store, line) = self.base.choose_other_store();
        self.base.run(&line);
        self.base.store = store;
        if is_outage {
            self.base.etcds[0].start_again();
        }
    }

    fn assert_records(&mut self) {
        let listed = self.list_records();
        if self.is_together() {
            assert_eq!(listed, self.list_live_records());
            self.shared.extend(listed);
        } else {
            let deleted = &self.deleted_by_mover - &self.used;
            assert_eq!(&listed & &deleted, BTreeSet::new());
        }
    }
}

#[test]
fn random_store_moves_of_two_hosts_never_resurrect_or_lose_records() {
    for seed in list_seeds() {
        let mut history = SharedHistory::new(seed);
        for _ in 0..MOVES_PER_SEED {
            history.change_records();
            if history.base.random.u8(..4) == 0 {
                history.base.kill_move();
                history.change_records();
            }
            history.move_on();
            history.assert_records();
        }
    }
}
