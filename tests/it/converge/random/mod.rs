//! Random damage to all of netpipe's objects on a host. Each time, a kernel snapshot, traffic and
//! `check` must show a full repair. While no agent runs, `status` must name the damage.
//!
//! NETPIPE_TEST_SEED repeats a run, and NETPIPE_TEST_ROUNDS makes it longer.

mod damage;
mod scene;

use super::agent::Agent;
use super::{Leased, until_same};
use crate::docker::engine::{Engine, PrivateEngine};
use crate::support::poll::until;
use crate::support::{env_number, needs};
use scene::ConvergeFixture;

const ROUNDS: u64 = 30;

/// The agent is restarted after at most this many damages, because it backs off at the tenth repair
/// of one object.
const MOST_FOR_ONE_AGENT: usize = 7;

#[test]
fn host_recovers_from_random_damage() {
    let seed = env_number("NETPIPE_TEST_SEED").unwrap_or_else(|| fastrand::u64(..1_000_000));
    eprintln!("NETPIPE_TEST_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    play_rounds(MOST_FOR_ONE_AGENT, |all| {
        let choose_round = |_| {
            let count = [1, 1, 2, 3, 4][random.usize(..5)];
            Vec::from_iter((0..count).map(|_| all[random.usize(..all.len())].clone()))
        };
        let rounds = env_number("NETPIPE_TEST_ROUNDS").unwrap_or(ROUNDS);
        (0..rounds).map(choose_round).collect()
    });
}

/// A damage that no longer has any effect would otherwise fail only a rare seed.
#[test]
fn status_names_each_damage() {
    play_rounds(0, |all| Vec::from_iter(all.chunks(1).map(<[_]>::to_vec)));
}

fn play_rounds(
    most_for_one_agent: usize,
    choose_rounds: impl FnOnce(&[String]) -> Vec<Vec<String>>,
) {
    if !needs("vxlan") || !needs("macvlan") || !needs("br_netfilter") {
        return;
    }
    let private = PrivateEngine::start(None);
    let engine = Engine::in_directory(&private.directory());
    let scene = ConvergeFixture::new(&engine, &private.directory().join("cdi"));
    let _leased = Leased(&scene.host, "netns:leased");
    let whole = scene.snapshot();
    scene.wait_for_connectivity("nothing");
    let all = damage::list_commands(&scene);
    let start = || Agent::start_with(&scene.host, &[("NETPIPE_ENGINE", &engine.url)]);
    let (mut agent, mut suffered) = (start(), 0);
    for (round, chosen) in (1..).zip(choose_rounds(&all)) {
        let is_away = suffered + chosen.len() > most_for_one_agent;
        let what = chosen.join("; ");
        eprintln!("{round}{}: {what}", if is_away { ", no agent" } else { "" });
        let damage = || {
            scene.host.sh(&chosen[0]);
            // An earlier damage may have removed what these act on.
            for line in &chosen[1..] {
                scene.host.try_sh(line);
            }
        };
        if is_away {
            drop(agent);
            damage();
            assert_ne!(scene.snapshot(), whole, "no snapshot shows `{what}`");
            let status = scene.netpipe("status --json").status(1).json();
            let mut problems = status["problems"].as_array().unwrap().iter();
            assert!(
                problems.any(|it| it["check"] == "records"),
                "`status` misses `{what}`: {status:#}"
            );
            (agent, suffered) = (start(), 1);
        } else {
            damage();
            suffered += chosen.len();
        }
        until_same(&what, &whole, || scene.snapshot());
        until(&format!("check after `{what}`"), || scene.netpipe("check").into_result());
        scene.wait_for_connectivity(&what);
        agent.wait_for_no_problems();
        whole.assert_same(&scene.snapshot());
    }
}
