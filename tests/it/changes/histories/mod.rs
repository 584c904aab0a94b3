//! Random histories of commands, files and hooks, with races and kills, checked against a model of
//! docs/changes.md while packets probe the guards. The host must end like a fresh one with the
//! final settings, no guard may be dropped implicitly, and `--dry-run` must predict each step.
//!
//! NETPIPE_TEST_SEED gives the first seed, and NETPIPE_TEST_ROUNDS the number of seeds.

mod choose;
mod compose;
mod judge;
mod model;
mod objects;
mod probes;
mod site;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::model::shrink_failing_steps;
use crate::support::{env_number, needs, unix_now};
use choose::{History, draw_history};
use judge::{BrokenRule, HistoryJudge};

/// The time limit for shrinking, in seconds, so that the test reports before the runner kills it.
const SHRINKING: u64 = 180;

#[test]
fn fixed_seed_history_of_commands_and_files_matches_the_model() {
    play_seeds(7, 1, 14, false);
}

#[test]
fn fixed_seed_history_with_hooks_matches_the_model() {
    play_seeds(3, 1, 6, true);
}

#[test]
fn random_histories_of_commands_and_files_match_the_model() {
    if let Some(open_guards) = play_seeds(unix_now(), 10, 25, false) {
        assert_eq!(
            open_guards.len(),
            probes::PROBE_COUNT,
            "only these probes arrive: {open_guards:?}"
        );
    }
}

#[test]
fn random_histories_with_hooks_match_the_model() {
    play_seeds(unix_now(), 4, 20, true);
}

/// Returns the guards whose probes have arrived while they were off, or nothing if the kernel cannot run the test.
fn play_seeds(
    first: u64,
    rounds: u64,
    length: usize,
    has_hooks: bool,
) -> Option<BTreeSet<&'static str>> {
    if !["vxlan", "nftables", "nftables_netdev"].into_iter().all(needs) {
        return None;
    }
    let first = env_number("NETPIPE_TEST_SEED").unwrap_or(first);
    let rounds = env_number("NETPIPE_TEST_ROUNDS").unwrap_or(rounds);
    let shrinking = Duration::from_secs(env_number("NETPIPE_TEST_SHRINKING").unwrap_or(SHRINKING));

    let (mut open_guards, mut failures) = (BTreeSet::new(), Vec::new());
    for seed in first..first + rounds {
        eprintln!("NETPIPE_TEST_SEED={seed}");
        let mut history = draw_history(seed, length, has_hooks);
        let mut judge = HistoryJudge::new(has_hooks);
        let verdict = judge.play(&history.start, &history.steps);
        open_guards.append(&mut judge.open_guards);

        if let Err(broken) = verdict {
            history.steps.truncate(judge.steps_played);
            let time = if failures.is_empty() { shrinking } else { Duration::ZERO };
            let report = shrink_failure(history, has_hooks, time, (judge.story, broken));
            failures.push(format!("NETPIPE_TEST_SEED={seed}\n{report}"));
        } else {
            eprint!("{}", judge.story);
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    Some(open_guards)
}

/// Describes the shortest history that breaks the same rule.
fn shrink_failure(
    history: History,
    has_hooks: bool,
    time: Duration,
    (mut story, mut broken): (String, BrokenRule),
) -> String {
    let end = Instant::now() + time;
    shrink_failing_steps(history.steps, |fewer| {
        if Instant::now() >= end {
            return false;
        }
        let mut judge = HistoryJudge::new(has_hooks);
        match judge.play(&history.start, fewer) {
            Err(again) if again.rule == broken.rule => (story, broken) = (judge.story, again),
            _ => return false,
        }
        true
    });
    format!("{story}broken rule: {}\n{}\n", broken.rule, broken.detail)
}
