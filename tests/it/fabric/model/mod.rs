//! Seeded commands and faults on a fabric of three to five hosts, judged by the packets between its containers.
//! A run that fails is shrunk to a few steps. docs/design/testing.md has the rules and the variables.

mod beacons;
mod choose;
mod judge;
mod play;
mod state;
mod step;
mod world;

use std::time::{Duration, Instant};

use play::play;
use step::Plan;

use crate::model::shrink;
use crate::support::setting;

/// The seconds after which no further attempt to shrink starts, unless NETPIPE_TEST_SHRINKING gives others.
const SHRINKING: u64 = 240;

#[test]
fn a_fabric_of_members_keeps_its_promises() {
    try_seed(1);
}

/// Runs the steps in NETPIPE_TEST_STEPS, or else the seeds from NETPIPE_TEST_SEED on for NETPIPE_TEST_SECONDS.
#[test]
#[ignore = "it replays a failure, or looks for new ones"]
fn explore() {
    if let Ok(steps) = std::env::var("NETPIPE_TEST_STEPS") {
        return try_plan("the given steps", &Plan::parse(&steps));
    }
    let end = Instant::now() + Duration::from_secs(setting("NETPIPE_TEST_SECONDS").unwrap_or(0));
    let mut failed = Vec::new();
    for seed in setting("NETPIPE_TEST_SEED").unwrap_or_else(crate::support::now).. {
        failed.extend(
            std::panic::catch_unwind(|| try_seed(seed))
                .is_err()
                .then_some(seed),
        );
        if Instant::now() > end {
            break;
        }
    }
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
}

fn try_seed(seed: u64) {
    try_plan(&format!("NETPIPE_TEST_SEED={seed}"), &choose::plan(seed));
}

fn try_plan(origin: &str, plan: &Plan) {
    eprintln!("{origin}: {plan}");
    let Err(mut last) = play(plan, true) else {
        return;
    };
    let rule = last.broken.rule;
    eprintln!("{origin} breaks: {rule}\n{}\nshrinking", last.broken.detail);
    let time = Duration::from_secs(setting("NETPIPE_TEST_SHRINKING").unwrap_or(SHRINKING));
    let end = Instant::now() + time;
    // The last step is the one that has shown the fault, so it stays.
    let (before, closing) = (&plan.steps[..last.length - 1], plan.steps[last.length - 1]);
    let with = |steps: &[step::Step]| Plan {
        steps: [steps, &[closing]].concat(),
        ..*plan
    };
    let shrunk = shrink(before.to_vec(), |fewer| {
        let again = (Instant::now() < end).then(|| play(&with(fewer), false));
        let same = again.and_then(Result::err);
        let same = same.filter(|failure| failure.broken.rule == rule);
        same.map(|failure| last = failure).is_some()
    });
    let (story, detail, shrunk) = (last.story, last.broken.detail, with(&shrunk));
    panic!("{story}\n{origin} breaks: {rule}\n{detail}\nNETPIPE_TEST_STEPS='{shrunk}'");
}
