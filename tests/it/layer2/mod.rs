//! Random bridges, VLANs, tunnels and attachments on three hosts, among reboots, repairs and
//! rebuilds from exports. After each step, frames must arrive exactly where [`model`] says:
//! broadcasts once and with the right tag, and packets of the full MTU. With `--all`, this also
//! runs with Docker's rules. NETPIPE_TEST_SEED gives the first seed, NETPIPE_TEST_ROUNDS the number
//! of seeds, and NETPIPE_TEST_PROGRAM another netpipe.

mod choose;
mod frames;
mod model;
mod packets;
mod scene;
mod step;

use std::time::{Duration, Instant};

use model::{Layer2Model, VxlanSenders};
use scene::BridgedHosts;
use step::{HOST_COUNT, HostStep};

use crate::checkout;
use crate::model::shrink_failing_steps;
use crate::support::{Host, env_number, needs, poll};

/// Only even seeds have Open vSwitch.
const SEEDS: [u64; 4] = [111, 84, 118, 308];

/// The time limit for shrinking, in seconds, so that the test reports before the runner kills it.
const SHRINKING: u64 = 180;

/// A rule, and how it is broken.
type BrokenRule = (&'static str, String);

#[derive(Clone, Copy, PartialEq, Eq)]
enum HostKind {
    Bare,
    /// With br_netfilter, connection tracking and Docker's rules. Stations also send fragments, IPv6 and multicast queries.
    WithDocker,
}

#[test]
fn frames_arrive_exactly_where_the_model_predicts() {
    play_seeds(HostKind::Bare);
}

#[test]
fn fragments_and_multicast_match_the_model_beside_docker() {
    if needs("br_netfilter") {
        play_seeds(HostKind::WithDocker);
    }
}

fn play_seeds(kind: HostKind) {
    let features = ["vlan_filtering", "gretap", "ip6gretap", "vxlan", "geneve", "openvswitch"];
    if !features.into_iter().all(needs) {
        return;
    }
    let program = std::env::var("NETPIPE_TEST_PROGRAM");
    let program = program.as_deref().unwrap_or_else(|_| checkout::netpipe_binary());
    let seeds = match (env_number("NETPIPE_TEST_SEED"), env_number("NETPIPE_TEST_ROUNDS")) {
        // The emulated machine needs minutes for each.
        (None, None) if kind == HostKind::WithDocker => SEEDS[..1].to_vec(),
        (None, None) => SEEDS.to_vec(),
        (first, rounds) => {
            Vec::from_iter((first.unwrap_or(1)..).take(rounds.unwrap_or(1) as usize))
        }
    };
    for seed in seeds {
        eprintln!("NETPIPE_TEST_SEED={seed}");
        let (ovs, steps) = choose::generate_random_steps(seed);
        let Err((length, (rule, mut story))) =
            play(program, kind, ovs, &steps, poll::REPAIR_TIMEOUT)
        else {
            continue;
        };
        eprintln!("{story}\nshrinking");
        let seconds = env_number("NETPIPE_TEST_SHRINKING").unwrap_or(SHRINKING);
        let end = Instant::now() + Duration::from_secs(seconds);
        shrink_failing_steps(steps[..length].to_vec(), |fewer| {
            let again = (Instant::now() < end)
                .then(|| play(program, kind, ovs, fewer, Duration::from_secs(3)));
            let same = again.and_then(Result::err).filter(|(_, it)| it.0 == rule);
            same.map(|(_, it)| story = it.1).is_some()
        });
        panic!("NETPIPE_TEST_SEED={seed}\n{story}");
    }
}

/// A failure has the number of steps that led to it. `patience` is the time that a frame may take.
fn play(
    program: &str,
    kind: HostKind,
    ovs: [bool; HOST_COUNT],
    steps: &[HostStep],
    patience: Duration,
) -> Result<(), (usize, BrokenRule)> {
    let (mut scene, mut model) = (BridgedHosts::new(program, kind, ovs), Layer2Model::new(ovs));
    if Host::new().try_sh("nft add table inet probe").code() != Some(0) {
        model.1 = VxlanSenders::All;
    }
    for (length, step) in (1..).zip(steps) {
        if !model.try_apply_step(step) {
            continue;
        }
        let judged = scene
            .run_step(&model.with_whole_lists(step))
            .and_then(|()| scene.verify_against_model(step.host, &model, patience));
        if let Err((rule, detail)) = judged {
            let story = format!("{}\n{rule}: {detail}", scene.story.join("\n"));
            return Err((length, (rule, story)));
        }
    }
    Ok(())
}

/// The commands of a seed without which other frames would pass between hosts in the end.
fn lines_that_matter(seed: u64) -> Vec<String> {
    let (ovs, steps) = choose::generate_random_steps(seed);
    let reach_without = |left_out: usize| {
        let mut model = Layer2Model::new(ovs);
        // As under the light kernel, which runs these seeds in CI.
        model.1 = VxlanSenders::All;
        for (_, step) in steps.iter().enumerate().filter(|(nth, _)| *nth != left_out) {
            model.try_apply_step(step);
        }
        let pairs = model
            .expected_broadcast_receivers()
            .into_iter()
            .flat_map(|(from, all)| all.into_iter().map(move |to| (from, to)));
        Vec::from_iter(pairs.filter(|(from, to)| from.host != to.host))
    };
    let whole = reach_without(steps.len());
    let matter = (0..steps.len()).filter(|nth| reach_without(*nth) != whole);
    matter.filter_map(|nth| steps[nth].command_line(ovs[steps[nth].host])).collect()
}

/// After a change in [`choose`], other seeds may be needed.
#[test]
fn ci_seeds_exercise_each_kind_of_command() {
    let lines = SEEDS.map(lines_that_matter).concat();
    for kind in [
        "gretap br0 --remote --remote --trunk",
        "gretap ovs0 --remote --remote",
        "vxlan br0 --remote --remote",
        "vxlan ovs0",
        "gretap br0 fd00",
        "gretap ovs0 fd00",
        "vxlan fd00",
        "tunnel br0 --vlan",
        "tunnel ovs0 --trunk",
        "gretap --mtu 1500",
        "peer add",
        "peer del",
        "tunnel del",
        "vlan add br0 t",
        "vlan add ovs0",
        "vlan add nic0",
        "vlan del",
        "geneve",
        "detach",
    ] {
        let is_one = |line: &String| {
            let mut words = line.split(' ');
            kind.split(' ').all(|start| words.any(|word| word.starts_with(start)))
        };
        assert!(lines.iter().any(is_one), "no `{kind}` in {lines:#?}");
    }
}
