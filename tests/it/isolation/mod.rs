//! Every kind of network and entry point at once: real packets from each party to every other, compared with
//! table.txt. `NETPIPE_TEST_SEED` selects other entry points and another order.
//!
//! The table says which packets must arrive and which may, also without the hosts' firewalls.

mod groups;
mod party;
mod probes;
mod scene;
mod table;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use self::party::Party;
use self::probes::{Probe, list_probes};
use self::scene::IsolationScene;
use self::table::{Reach, ReachTable};
use self::traffic::{Arrival, send_probes};
use crate::support::env_number;

/// The time in which each required probe must arrive once, on a busy machine.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Built,
    Flushed,
    Repaired,
}

/// The cells that differ from the table, each with the probes that show it in each phase.
type Differences = BTreeMap<String, BTreeMap<Phase, BTreeSet<String>>>;

struct Judge<'a> {
    table: &'a ReachTable,
    parties: &'a [Party],
    phase: Phase,
}

impl Judge<'_> {
    fn is_required(&self, probe: &Probe) -> bool {
        let (sender, target) = (&self.parties[probe.sender], &probe.target);
        let is_ipv6 = target.address.is_ipv6();
        let has_family = sender.main_ips.iter().any(|ip| ip.is_ipv6() == is_ipv6);
        let is_neighbour = target.word == sender.group
            && target.owner.is_some_and(|it| self.parties[it].role == sender.role);
        self.table.get(sender.group, &target.word) == Reach::Required
            && target.is_main
            && has_family
            && (self.phase != Phase::Flushed || is_neighbour)
    }

    /// The table's name for the party that received a probe, if the table forbids that. It need not
    /// be the address's owner.
    fn find_leak<'p>(&self, probe: &'p Probe, receiver: Option<usize>) -> Option<&'p str> {
        if receiver == Some(probe.sender) {
            return None;
        }
        let word = match receiver {
            Some(other) if receiver != probe.target.owner => self.parties[other].group,
            _ => &probe.target.word,
        };
        let group = self.parties[probe.sender].group;
        let is_allowed = match self.table.get(group, word) {
            Reach::Never => false,
            Reach::OnlyAfterFlush => self.phase == Phase::Flushed,
            Reach::Optional | Reach::Required => true,
        };
        (!is_allowed).then_some(word)
    }

    /// Repeats all probes until each required one has arrived, and then once more, so that the forbidden ones are
    /// tried while everything works. A leak counts in any round.
    fn compare(&self, differences: &mut Differences) {
        let deadline = Instant::now() + ARRIVAL_TIMEOUT;
        let mut note = |probe: &Probe, verb: &str, word: &str| {
            let sender = &self.parties[probe.sender];
            let cell = format!("{} {verb} {word}", sender.group);
            let way = probe.interface.as_deref().map_or_default(|it| format!(" on {it}"));
            let detail =
                format!("{} {:?} {}{way}", sender.name, probe.protocol, probe.target.address);
            let phases = differences.entry(cell).or_default();
            phases.entry(self.phase).or_default().insert(detail);
        };

        let probes = list_probes(self.parties);
        let required = probes.iter().enumerate().filter(|it| self.is_required(it.1));
        let mut missing =
            BTreeSet::<Arrival>::from_iter(required.map(|(nth, it)| (nth, it.target.owner)));
        eprintln!("{:?}: {} probes, {} of them required", self.phase, probes.len(), missing.len());
        loop {
            let is_last = missing.is_empty() || Instant::now() > deadline;
            for (nth, receiver) in send_probes(self.parties, &probes) {
                missing.remove(&(nth, receiver));
                if let Some(word) = self.find_leak(&probes[nth], receiver) {
                    note(&probes[nth], "reaches", word);
                }
            }
            if is_last {
                break;
            }
        }
        for (nth, _) in missing {
            note(&probes[nth], "does not reach", &probes[nth].target.word);
        }
    }
}

fn read_table() -> ReachTable {
    ReachTable::parse(include_str!("table.txt"))
}

#[test]
fn each_party_reaches_exactly_what_the_table_allows() {
    let seed = env_number("NETPIPE_TEST_SEED").unwrap_or(1);
    eprintln!("seed {seed}");
    let (table, scene) = (read_table(), IsolationScene::build(seed));
    let mut differences = Differences::new();
    let mut compare = |phase| {
        let judge = Judge { table: &table, parties: &scene.parties, phase };
        judge.compare(&mut differences);
    };

    scene.await_repairs();
    compare(Phase::Built);
    scene.with_flushed_firewalls(|| compare(Phase::Flushed));
    compare(Phase::Repaired);

    let mut report = String::new();
    for (cell, phases) in differences {
        report += &format!("{cell}\n");
        for (phase, probes) in phases {
            let examples = Vec::from_iter(probes.iter().take(6).map(String::as_str)).join(", ");
            report += &format!("  {phase:?}, {} probes: {examples}\n", probes.len());
        }
    }
    assert!(report.is_empty(), "seed {seed} differs from table.txt:\n{report}");
}

/// A misspelt name would be a cell that is never tried.
#[test]
fn reach_table_names_only_existing_parties() {
    let table = read_table();
    let machines = ["h1", "h2", "h3", "printer", "neighbour", "internet"];
    let senders = BTreeSet::from_iter(groups::GROUPS.iter().map(|it| it.name).chain(machines));
    assert_eq!(BTreeSet::from_iter(table.rows.keys().copied()), senders);
    for word in table.rows.values().flat_map(BTreeMap::keys) {
        let name = word.trim_end_matches(":published");
        assert!(senders.contains(name) || name == probes::ETCD, "{word}");
    }
}
