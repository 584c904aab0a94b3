//! Random commands by every way in, among outside changes, kills and restored backups. After each step,
//! [`judge`] compares the kernel with what has been promised. A run that fails is shrunk to a few steps.
//!
//! Names and addresses are few, so that the steps collide. After each step:
//! - No address exists twice on a segment or in a tenant, and no published port leads to two.
//! - A success has had its effect, and no other container has lost an address, segment or port.
//! - Unless a repair is pending, a failure has changed nothing, and no port or router is left over.
//! - `check` succeeds only if the kernel has all that was promised, and fails only after damage or a kill.
//!
//! NETPIPE_TEST_SEED gives the first seed, and NETPIPE_TEST_ROUNDS the number of runs, one for each seed.

mod choose;
mod judge;
mod kernel;
mod scene;
mod served;
mod step;

use std::time::{Duration, Instant};

use judge::AddressModel;
use scene::ModelFixture;
use step::ModelStep;

use crate::support::{env_number, needs};

const STEPS: usize = 40;

/// Shrinking ends after this time, so that the test reports before the runner's limit ends it.
const SHRINKING: Duration = Duration::from_mins(3);

#[test]
fn random_commands_and_plugin_calls_match_the_model() {
    try_seeds(3, choose::random_step_without_engine, ModelFixture::without_engine);
}

#[test]
fn random_tenant_and_port_changes_match_the_model() {
    try_seeds(2, served::random_step, ModelFixture::with_tenants);
}

#[test]
fn random_commands_match_the_model_beside_docker_and_the_agent() {
    try_seeds(1, choose::random_step_with_docker, ModelFixture::with_docker);
}

fn try_seeds(runs: u64, choose: fn(&mut fastrand::Rng) -> ModelStep, scene: fn() -> ModelFixture) {
    if !needs("vxlan") || !needs("macvlan") {
        return;
    }
    let first = env_number("NETPIPE_TEST_SEED").unwrap_or(1);
    for seed in first..first + env_number("NETPIPE_TEST_ROUNDS").unwrap_or(runs) {
        let mut random = fastrand::Rng::with_seed(seed);
        let steps: Vec<ModelStep> = (0..STEPS).map(|_| choose(&mut random)).collect();
        let Err(fault) = play(scene(), &steps, |told| eprintln!("{told}")) else {
            continue;
        };
        let (rule, end) = (fault.rule, Instant::now() + SHRINKING);
        eprintln!("NETPIPE_TEST_SEED={seed}: {rule}\n{}\nshrinking", fault.detail);
        let mut last = fault;
        let length = last.story.len();
        shrink_failing_steps(steps[..length].to_vec(), |fewer| {
            let again = (Instant::now() < end).then(|| play(scene(), fewer, |_| {}));
            let again = again.and_then(Result::err);
            let same = again.filter(|fault| fault.rule == rule);
            same.map(|fault| last = fault).is_some()
        });
        let (story, detail) = (last.story.join("\n"), last.detail);
        panic!("NETPIPE_TEST_SEED={seed}: {rule}\n{story}\n{detail}");
    }
}

/// A rule that is broken, and each step that led there with its output.
struct Fault {
    rule: &'static str,
    detail: String,
    story: Vec<String>,
}

fn play(mut scene: ModelFixture, steps: &[ModelStep], tell: fn(&str)) -> Result<(), Fault> {
    let mut model = AddressModel::new(&scene);
    let mut story = Vec::new();
    for step in steps {
        let outcome = scene.run_step(step);
        let told = format!("$ {step}{outcome}");
        tell(&told);
        story.push(told);
        if let Err((rule, detail)) = model.verify_step(&scene, step, &outcome) {
            return Err(Fault { rule, detail, story });
        }
    }
    Ok(())
}

/// Drops ever smaller parts while the rest still fails, until no single item can be dropped.
pub fn shrink_failing_steps<T: Clone>(
    mut items: Vec<T>,
    mut fails: impl FnMut(&[T]) -> bool,
) -> Vec<T> {
    let mut size = items.len().div_ceil(2).max(1);
    loop {
        let (length, mut start) = (items.len(), 0);
        while start < items.len() {
            let mut fewer = items.clone();
            fewer.drain(start..items.len().min(start + size));
            if fails(&fewer) {
                items = fewer;
            } else {
                start += size;
            }
        }
        if size == 1 && items.len() == length {
            return items;
        }
        size = size.div_ceil(2);
    }
}

#[test]
fn shrinking_keeps_only_the_steps_that_cause_the_failure() {
    let fails = |items: &[u32]| [3, 17, 38].iter().all(|item| items.contains(item));
    assert_eq!(shrink_failing_steps((0..40).collect(), fails), [3, 17, 38]);
}
