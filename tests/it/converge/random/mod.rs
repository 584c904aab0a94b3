//! Damage at random to all that netpipe has made on a host with containers. The host must become whole each time:
//! by a snapshot of the kernel and by traffic, which netpipe has no part in, and by `check`. While no agent
//! repairs it, `status` must name the damage.
//!
//! NETPIPE_TEST_SEED repeats the damages of a run, and NETPIPE_TEST_ROUNDS makes it longer.

mod damage;
mod scene;

use super::agent::Agent;
use super::{Leased, until_same};
use crate::docker::engine::{Engine, PrivateEngine};
use crate::support::poll::until;
use crate::support::{env_number, needs};
use scene::ConvergeFixture;

const ROUNDS: u64 = 30;

/// One agent gets at most so many damages, so that none of its repairs is a tenth of the same thing.
const MOST_FOR_ONE_AGENT: usize = 7;

#[test]
fn the_host_becomes_whole_again() {
    if !needs("vxlan") || !needs("macvlan") || !needs("br_netfilter") {
        return;
    }
    let seed = env_number("NETPIPE_TEST_SEED").unwrap_or_else(|| fastrand::u64(..1_000_000));
    eprintln!("NETPIPE_TEST_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let private = PrivateEngine::start(None);
    let engine = Engine::in_directory(&private.directory());
    let scene = ConvergeFixture::new(&engine, &private.directory().join("cdi"));
    let _leased = Leased(&scene.host, "netns:leased");
    let whole = scene.snapshot();
    scene.wait_for_connectivity("nothing");
    let all = damage::list_commands(&scene);
    let start = || Agent::start_with(&scene.host, &[("NETPIPE_ENGINE", &engine.url)]);
    let (mut agent, mut suffered) = (start(), 0);
    for round in 1..=env_number("NETPIPE_TEST_ROUNDS").unwrap_or(ROUNDS) {
        let count = [1, 1, 2, 3, 4][random.usize(..5)];
        let chosen = (0..count).map(|_| all[random.usize(..all.len())].as_str());
        let chosen: Vec<&str> = chosen.collect();
        let is_away = suffered + count > MOST_FOR_ONE_AGENT;
        let what = chosen.join("; ");
        eprintln!("{round}{}: {what}", if is_away { ", no agent" } else { "" });
        let damage = || {
            scene.host.sh(chosen[0]);
            // An earlier one may have taken away what these are to damage.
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
            suffered += count;
        }
        until_same(&what, &whole, || scene.snapshot());
        until(&format!("check after `{what}`"), || {
            scene.netpipe("check").into_result()
        });
        scene.wait_for_connectivity(&what);
        agent.wait_for_no_problems();
        whole.assert_same(&scene.snapshot());
    }
}
