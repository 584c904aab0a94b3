//! An agent on an etcd with users.

use std::time::Duration;

use super::Scene;
use crate::support::poll::until_within;
use crate::support::server::Etcd34;
use crate::support::{IntoArgs, TestCommand};

/// Long enough for a failing watch to be reported, on a busy machine.
const PATIENCE: Duration = Duration::from_mins(1);

fn as_user(scene: &Scene, number: usize, args: impl IntoArgs) -> TestCommand<'_> {
    let call = scene.call(number, args).env("NETPIPE_KV_USER", "host");
    call.env("NETPIPE_KV_PASSWORD", "secret")
}

#[test]
fn the_agent_reports_a_watch_that_fails_and_logs_in_again_after_a_restart() {
    let mut scene = Scene::new(Etcd34, 2);
    // The gap between the two ranges has no record, but the agent's watch spans it.
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "user add host:secret",
        "role add host",
        "role grant-permission host readwrite / /netpipe/v1/i",
        "role grant-permission host readwrite /netpipe/v1/j ~",
        "user grant-role host host",
        "auth enable",
    ] {
        scene.etcdctl(line);
    }
    let mut agents = vec![as_user(&scene, 1, "agent").spawn()];
    let shows = |scene: &Scene, is_wanted: fn(&str) -> bool| {
        until_within(PATIENCE, "the agent has another status", || {
            let status = as_user(scene, 1, "agent status --json").run();
            is_wanted(&status.out).ok_or(status)
        });
    };
    shows(&scene, |status| status.contains("its watch fails"));
    scene.etcdctl("--user root:secret role grant-permission host readwrite / ~");
    shows(&scene, |status| status.contains(r#""problems": []"#));

    scene.stop();
    scene.etcd.get_mut().spawn();
    until_within(PATIENCE, "etcd does not respond", || {
        scene.try_etcdctl("--user root:secret get any").into_result()
    });
    agents.push(as_user(&scene, 2, "agent").spawn());
    shows(&scene, |status| status.contains("host-joined"));
    for mut agent in agents {
        agent.kill().unwrap();
        agent.wait().unwrap();
    }
}
