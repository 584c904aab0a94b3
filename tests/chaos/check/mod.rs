//! The checkers: each examines a whole history, and reports its violations.

pub mod addresses;
pub mod leases;
pub mod linear;
pub mod locks;
pub mod log;
pub mod registers;
pub mod replay;
#[cfg(test)]
pub mod sample;
pub mod watches;

use crate::history::History;
use log::EventLog;

/// The key prefix of the run's addresses.
pub const ADDRESS_KEY_PREFIX: &str = "/netpipe/v1/addresses/chaos/";

/// Returns each checker's violations, and a summary of how much was checked.
pub fn run_all_checkers(history: &History) -> (Vec<(&'static str, Vec<String>)>, String) {
    let (log, disagree) = EventLog::new(&history.watched);
    let mut looked = 0;
    let (ops, watched) = (&history.ops, &history.watched);
    let faults = vec![
        ("keys", registers::check(ops, "r/", &mut looked)),
        ("answers", replay::check(ops, &log, &["r/", "guard/"])),
        ("events", disagree),
        ("watches", watched.iter().flat_map(|w| watches::check(w, &log)).collect()),
        ("locks", locks::check(&history.holds, ops, &log)),
        ("leases", leases::check(&history.leases, watched, &log)),
        ("addresses", addresses::check(&history.claims, ADDRESS_KEY_PREFIX, &log)),
    ];
    let batches = watched.iter().flat_map(|watched| &watched.batches);
    let said = format!(
        "{looked} accesses of keys, {} revisions, {} events at {} watchers, {} locks, {} leases, \
         {} addresses",
        log.last_revision(),
        batches.map(|batch| batch.events.len()).sum::<usize>(),
        watched.len(),
        history.holds.len(),
        history.leases.len(),
        history.claims.len(),
    );
    (faults, said)
}
