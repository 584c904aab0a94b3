//! Everything that netpipe could have changed, as text for comparing before and after. State that
//! changes by itself is left out: counters, indexes, carrier, and the kernel's link-local
//! addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use netpipe_store::{Kv, LocalKv};

use super::kernel_tables::KernelTableDump;
use super::{Namespaces, TestCommand};

/// Lines of state, by section, such as `blue routes`.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Snapshot(BTreeMap<String, Vec<String>>);

impl Snapshot {
    /// Adds a namespace's links, addresses, routes, rules, sysctls and firewall.
    #[track_caller]
    pub fn add_namespace(&mut self, name: &str, place: &Namespaces) {
        let mut put = |what: &str, lines: Vec<String>| {
            // An empty section must compare equal to a missing one.
            if !lines.is_empty() {
                self.0.insert(format!("{name} {what}"), lines);
            }
        };
        let (tables, settings) = place.run(|| (KernelTableDump::read(), place.settings.read()));
        for (what, lines) in tables.lines {
            put(what, lines);
        }
        if tables.has_queues {
            let mut all = run_and_collect_lines(place, "tc", "qdisc show");
            // The kernel's default qdisc has no handle, and appears when a link first goes up.
            all.retain(|line| line.split(' ').nth(2) != Some("0:"));
            put("queues", all);
        }
        if tables.has_nftables {
            let mut all =
                prefix_with_nft_table(run_and_collect_lines(place, "nft", "-s list ruleset"));
            // The table `netpipe-dns` exists only while the agent runs.
            all.retain(|line| !line.starts_with("table inet netpipe-dns "));
            put("nftables", all);
        }
        put("settings", settings);
    }

    /// Adds a custom section.
    pub fn add_lines(&mut self, name: &str, lines: Vec<String>) {
        self.0.insert(name.into(), lines);
    }

    pub fn add_store(&mut self, state_dir: &Path) {
        let lines = match dump_store(state_dir) {
            Ok(pairs) => pairs
                .iter()
                .map(|(key, value)| format!("{key} {}", mask_ifindex(&mask_lease_times(value))))
                .collect(),
            Err(unreadable) => vec![unreadable],
        };
        self.0.insert("store".into(), lines);
    }

    /// The lines that only one of the two snapshots has.
    pub fn difference(&self, now: &Self) -> Vec<String> {
        let mut found = Vec::new();
        for name in self.0.keys().chain(now.0.keys()).collect::<BTreeSet<_>>() {
            let (before, after) = (self.0.get(name), now.0.get(name));
            if before == after {
                continue;
            }
            let lines = |of: Option<&'_ Vec<String>>| -> BTreeSet<String> {
                of.into_iter().flatten().cloned().collect()
            };
            let (before, after) = (lines(before), lines(after));
            let lost = before.difference(&after);
            found.extend(lost.map(|line| format!("{name}: - {line}")));
            let new = after.difference(&before);
            found.extend(new.map(|line| format!("{name}: + {line}")));
        }
        found
    }

    pub fn without_lines_containing(&self, piece: &str) -> Self {
        let mut kept = self.clone();
        for lines in kept.0.values_mut() {
            lines.retain(|line| !line.contains(piece));
        }
        kept
    }

    /// Asserts that nothing has changed.
    #[track_caller]
    pub fn assert_same(&self, now: &Self) {
        let lines = self.difference(now);
        assert!(lines.is_empty(), "something is different:\n{}", lines.join("\n"));
    }

    /// Asserts that the namespaces have not changed, ignoring the store.
    #[track_caller]
    pub fn assert_same_kernel(&self, now: &Self) {
        let kernel = |one: &Self| {
            let mut kept = one.clone();
            kept.0.remove("store");
            kept
        };
        kernel(self).assert_same(&kernel(now));
    }
}

#[track_caller]
fn run_and_collect_lines(place: &Namespaces, program: &str, args: &str) -> Vec<String> {
    let run = TestCommand::new(place, program, args).run().status(0);
    run.out.lines().map(str::to_owned).collect()
}

/// Prefixes each line of a ruleset with its table, so that one family's rule cannot match another's.
fn prefix_with_nft_table(lines: Vec<String>) -> Vec<String> {
    let mut table = String::new();
    let named = lines.into_iter().map(|line| {
        if line.starts_with("table ") {
            table.clone_from(&line);
        }
        format!("{table} {line}")
    });
    named.collect()
}

/// Hides the times at which a record's leases were obtained.
fn mask_lease_times(value: &str) -> String {
    const OBTAINED_FIELD: &str = "\"obtained\":";
    let mut parts = value.split(OBTAINED_FIELD);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |all, part| {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        format!("{all}{OBTAINED_FIELD}0{rest}")
    })
}

/// Hides a record's link index, which differs for a recreated link.
fn mask_ifindex(value: &str) -> String {
    let Some((before, rest)) = value.split_once("\"index\":") else {
        return value.to_owned();
    };
    let rest = rest.trim_start_matches(|c: char| c.is_ascii_digit());
    format!("{before}\"index\":…{rest}")
}

pub fn dump_store(state_dir: &Path) -> Result<Vec<(String, String)>, String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let pairs = LocalKv::open_read_only(state_dir).get_prefix(b"");
    let pairs = pairs.map_err(|error| format!("unreadable: {error}"))?;
    Ok(pairs.iter().map(|pair| (text(&pair.key), text(&pair.value))).collect())
}
