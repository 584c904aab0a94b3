//! Seeded commands and faults on a fabric of three to five hosts, checked by its containers'
//! packets. Failing runs are shrunk. docs/design/testing.md has the rules and variables.
//!
//! All tenants have the same small subnets. Each datagram names its sender, so no address is trusted.

mod beacons;
mod causes;
mod choose;
mod judge;
mod lists;
mod lookups;
mod play;
mod services;
mod state;
mod step;
mod world;

use std::time::{Duration, Instant};

use play::run_plan;
use step::ModelPlan;

use crate::model::shrink_failing_steps;
use crate::support::env_number;

/// The time limit for shrinking in seconds, which also ends a running attempt.
/// NETPIPE_TEST_SHRINKING overrides it.
const SHRINKING: u64 = 240;

/// The seeds of CI. A change in `choose` gives them other steps.
const SEEDS: [u64; 3] = [15, 16, 17];

#[test]
fn random_run_on_etcd_keeps_the_invariants() {
    try_seed(SEEDS[0]);
}

#[test]
fn random_run_on_members_keeps_the_invariants() {
    try_seed(SEEDS[1]);
}

#[test]
fn random_run_with_the_remaining_faults_keeps_the_invariants() {
    try_seed(SEEDS[2]);
}

/// Signals each process of the only manager and of the other host, before and after a service is
/// removed.
#[test]
fn no_restart_kill_or_freeze_causes_a_wrong_dns_answer() {
    let strikes = step::SIGNAL_ACTIONS.map(|(.., word)| format!("{word} h1; {word} h2; heal"));
    let steps = format!(
        "members 3: join h2; add-network h1 a1; attach h1 c1 a1 auto; attach h2 c2 a1 auto; attach h1 c4 a1 auto; \
         attach h2 c8 a1 auto; heal; {}; detach c1; detach c2; heal; kill-dns h1; kill-agent h2; heal; \
         crash h1; kill-dns h2; status h2; heal; power-off h2; heal",
        strikes.join("; ")
    );
    try_plan("all strikes", &ModelPlan::parse(&steps));
}

#[test]
fn ci_seeds_cover_each_command_and_fault() {
    let all = SEEDS.map(|seed| choose::generate_plan(seed).to_string()).concat();
    let verbs = step::HOST_ACTION_NAMES.iter().map(|(_, word)| *word);
    let strikes = step::SIGNAL_ACTIONS.iter().map(|(.., word)| *word);
    let verbs = verbs.chain(strikes.filter(|word| !word.starts_with("freeze")));
    let others = "add-network del-network del-tenant attach detach move stop-etcd @point @ms";
    let mut missing = Vec::from_iter(verbs.chain(others.split(' ')));
    // The last two are parts of other steps.
    missing.retain(|word| {
        !all.contains(&format!(" {word}")) && !["lose-store", "destroy"].contains(word)
    });
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn ci_seeds_cover_containers_with_access_lists() {
    let steps = SEEDS.map(|seed| choose::generate_plan(seed).steps).concat();
    let guarded = steps.iter().filter(|step| {
        matches!(step.action, step::ModelAction::Attach(_, name, network, _)
            if !lists::is_allowed(0, (name, network), lists::CLOSED_PORT))
    });
    assert!(guarded.count() >= 9);
}

#[test]
fn ci_seeds_cover_backends_and_healing_while_a_host_is_drained() {
    let steps = SEEDS.map(|seed| choose::generate_plan(seed).steps).concat();
    let (mut backends, mut drained, mut heals) = (0, 0, 0);
    for step in steps {
        match step.action {
            step::ModelAction::Attach(_, name, network, _) => {
                backends += usize::from(services::is_backend(name, network));
            }
            step::ModelAction::On(step::HostAction::Drain, _) => drained += 1,
            step::ModelAction::On(step::HostAction::UndoDrain, _) => drained -= 1,
            step::ModelAction::Heal => heals += usize::from(drained > 0),
            _ => {}
        }
    }
    assert!(backends >= 9 && heals >= 3, "{backends}, {heals}");
}

/// Runs the steps in NETPIPE_TEST_STEPS, or else the seeds from NETPIPE_TEST_SEED on for NETPIPE_TEST_SECONDS.
#[test]
#[ignore = "it replays a failure, or looks for new ones"]
fn explore() {
    if let Ok(steps) = std::env::var("NETPIPE_TEST_STEPS") {
        return try_plan("the given steps", &ModelPlan::parse(&steps));
    }
    let end = Instant::now() + Duration::from_secs(env_number("NETPIPE_TEST_SECONDS").unwrap_or(0));
    let mut failed = Vec::new();
    for seed in env_number("NETPIPE_TEST_SEED").unwrap_or_else(crate::support::unix_now).. {
        failed.extend(std::panic::catch_unwind(|| try_seed(seed)).is_err().then_some(seed));
        if Instant::now() > end {
            break;
        }
    }
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
}

fn try_seed(seed: u64) {
    try_plan(&format!("NETPIPE_TEST_SEED={seed}"), &choose::generate_plan(seed));
}

fn try_plan(origin: &str, plan: &ModelPlan) {
    eprintln!("{origin}: {plan}");
    let other = std::env::var("NETPIPE_TEST_PROGRAM");
    let program = other.as_deref().unwrap_or(crate::checkout::netpipe_binary());
    let Err(mut last) = run_plan(plan, program, None) else {
        return;
    };
    let rule = last.broken.rule;
    // A race may not show again, and the run may be ended while it shrinks.
    let (detail, report) = (&last.broken.detail, &last.report);
    eprintln!("{origin} breaks: {rule}\n{detail}\n{report}\nshrinking");
    let time = Duration::from_secs(env_number("NETPIPE_TEST_SHRINKING").unwrap_or(SHRINKING));
    let end = Instant::now() + time;
    // The last step is the one that has shown the fault, so it stays.
    let (before, closing) = (&plan.steps[..last.length - 1], plan.steps[last.length - 1]);
    let with =
        |steps: &[step::ModelStep]| ModelPlan { steps: [steps, &[closing]].concat(), ..*plan };
    let shrunk = shrink_failing_steps(before.to_vec(), |fewer| {
        let again = (Instant::now() < end).then(|| run_plan(&with(fewer), program, Some(end)));
        let same = again.and_then(Result::err);
        let same = same.filter(|failure| failure.broken.rule == rule);
        same.map(|failure| last = failure).is_some()
    });
    let (story, detail, shrunk) = (last.story, last.broken.detail, with(&shrunk));
    let report = last.report;
    panic!("{story}\n{report}\n{origin} breaks: {rule}\n{detail}\nNETPIPE_TEST_STEPS='{shrunk}'");
}
