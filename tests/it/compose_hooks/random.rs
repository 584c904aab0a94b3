//! Random edits of a Compose file among random commands, run by tests/hooks/random.sh. After `up`,
//! the host must equal a fresh one with that file, apart from default interface names, MACs and
//! assigned addresses. Containers outside the project must not change. NETPIPE_TEST_SEED gives the
//! first seed, NETPIPE_TEST_ROUNDS the number of seeds, and NETPIPE_TEST_PROGRAM another netpipe.

use std::env;
use std::time::{Duration, Instant};

use super::choose::{HookTargets, ProjectStep, generate_random_steps};
use super::{COMPOSE_2_ENV_VAR, COMPOSE_5_ENV_VAR, ScenarioPrograms};
use crate::checkout;
use crate::model::shrink_failing_steps;
use crate::support::{RunOutput, env_number, needs};

/// This seed removes a tunnel, options and a service, between a `stop` and a `restart`.
const SHORT_SEED: u64 = 10;
const SHORT_COMPARISONS: usize = 2;
const LONG_COMPARISONS: usize = 10;

/// The time limit for shrinking, in seconds, so that the test reports before the runner kills it.
const SHRINKING: u64 = 300;

#[test]
fn short_random_run_matches_a_fresh_host() {
    check_seeds(COMPOSE_5_ENV_VAR, HookTargets::Services, SHORT_SEED, SHORT_COMPARISONS);
}

#[test]
fn long_random_run_with_compose_2_matches_a_fresh_host() {
    check_seeds(COMPOSE_2_ENV_VAR, HookTargets::Services, 2, LONG_COMPARISONS);
}

#[test]
fn long_random_run_with_compose_5_matches_a_fresh_host() {
    check_seeds(COMPOSE_5_ENV_VAR, HookTargets::Services, 3, LONG_COMPARISONS);
}

#[test]
fn long_random_run_with_container_names_matches_a_fresh_host() {
    check_seeds(COMPOSE_2_ENV_VAR, HookTargets::Containers, 4, LONG_COMPARISONS);
}

fn check_seeds(compose: &'static str, targets: HookTargets, default_seed: u64, comparisons: usize) {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    let netpipe =
        env::var("NETPIPE_TEST_PROGRAM").unwrap_or_else(|_| checkout::netpipe_binary().into());
    let programs = ScenarioPrograms { netpipe, compose, downloads: &[] };
    let play = |steps: &[ProjectStep]| programs.run_scene("random", &write_script(steps, targets));

    let first = env_number("NETPIPE_TEST_SEED").unwrap_or(default_seed);
    for seed in first..first + env_number("NETPIPE_TEST_ROUNDS").unwrap_or(1) {
        let steps = generate_random_steps(seed, comparisons);
        eprintln!("NETPIPE_TEST_SEED={seed}\n{}", write_script(&steps, targets).join("\n"));
        let run = play(&steps);
        if run.code() != Some(0) {
            let shortest = shrink_failure(steps, run, play);
            panic!("NETPIPE_TEST_SEED={seed}\n{}{}", shortest.out, shortest.err);
        }
    }
}

/// Returns the shortest run that breaks the same rule.
fn shrink_failure(
    mut steps: Vec<ProjectStep>,
    mut failed: RunOutput,
    play: impl Fn(&[ProjectStep]) -> RunOutput,
) -> RunOutput {
    let Some(rule) = find_broken_rule(&failed).map(str::to_owned) else {
        return failed;
    };
    steps.truncate(failed.out.matches("step: ").count());

    let seconds = env_number("NETPIPE_TEST_SHRINKING").unwrap_or(SHRINKING);
    let end = Instant::now() + Duration::from_secs(seconds);
    shrink_failing_steps(steps, |fewer| {
        let again = (Instant::now() < end).then(|| play(fewer));
        let same = again.filter(|run| find_broken_rule(run) == Some(&rule));
        same.map(|run| failed = run).is_some()
    });
    failed
}

fn find_broken_rule(run: &RunOutput) -> Option<&str> {
    run.out.lines().find_map(|line| line.strip_prefix("broken rule: "))
}

/// Leaves out the steps before the first file, which shrinking may have removed.
fn write_script(steps: &[ProjectStep], targets: HookTargets) -> Vec<String> {
    let mut links = 0;
    let steps = steps.iter().skip_while(|step| !matches!(step, ProjectStep::Edit(_)));
    let lines = steps.map(|step| match step {
        ProjectStep::Edit(file) => {
            links = file.count_links(targets);
            file.to_step(targets)
        }
        ProjectStep::Command(command) => command.clone(),
        ProjectStep::UpAndCompare => format!("up_and_compare {links}"),
    });
    lines.collect()
}
