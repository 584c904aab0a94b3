//! Compose services that request links only through `devices:` and `labels:`.

use super::HookFixture;
use crate::docker::compose::project::{COMPOSE_2_ENV_VAR, COMPOSE_5_ENV_VAR, Project};
use crate::docker::engine::skip_unless_docker_28;

fn text(ready: &HookFixture, more: &str) -> String {
    format!(
        "services:\n  web:\n    image: local/busybox\n    network_mode: none\n    \
         devices: [netpipe/{}=lan]\n{more}",
        ready.class
    )
}

/// The addresses of a project's containers, in the network.
fn addresses(ready: &HookFixture, project: &Project<'_>) -> Vec<String> {
    let ids = project.compose_ok("ps -q web").out;
    let mut all: Vec<String> = ids
        .split_whitespace()
        .map(|id| {
            let told = ready.docker(&["exec", id, "ip", "-o", "-4", "address"]).status(0).out;
            let mut words = told.split_whitespace();
            words.find(|word| word.starts_with("10.7.0.")).unwrap().to_owned()
        })
        .collect();
    all.sort();
    all
}

#[test]
fn a_project_is_scaled_and_updated_without_a_manual_step() {
    skip_unless_docker_28();
    scale_and_update(COMPOSE_2_ENV_VAR);
}

#[test]
fn compose_5_scales_and_updates_a_project_too() {
    scale_and_update(COMPOSE_5_ENV_VAR);
}

fn scale_and_update(compose: &'static str) {
    let ready = HookFixture::new();
    let project =
        Project::new(&ready.engine, &ready.host, &text(&ready, "")).with_compose_version(compose);
    project.compose_ok("up -d --scale web=3");
    let three = addresses(&ready, &project);
    assert_eq!(three.len(), 3);
    assert!(three[0] != three[1] && three[1] != three[2], "{three:?}");
    // Compose recreates the containers when their definition changes.
    project.write_yaml(&text(&ready, "    environment: {NEW: \"1\"}\n"));
    project.compose_ok("up -d --scale web=3");
    assert_eq!(addresses(&ready, &project), three);
    project.write_yaml(&text(&ready, "    labels: {netpipe.address: 10.7.0.77/24}\n"));
    project.compose_ok("up -d --scale web=1");
    assert_eq!(addresses(&ready, &project), ["10.7.0.77/24"]);
    ready.netpipe("gc");
    ready.netpipe("check");
    project.compose_ok("down -t 0");
    ready.netpipe("gc");
    assert_eq!(ready.netpipe("list --json").json(), serde_json::json!([]));
}
