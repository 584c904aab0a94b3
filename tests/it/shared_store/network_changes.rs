//! One host changes a network that has members on another.

use super::Scene;
use crate::commands::network_changes::{LARGE, SMALL, is_large};
use crate::converge::agent::Agent;
use crate::support::Container;
use crate::support::poll::until;
use crate::support::server::Etcd35;

fn create_remote_member() -> (Scene, Container) {
    let scene = Scene::new(Etcd35, 2);
    let web = scene.site(2).host.container("web");
    scene.netpipe(1, SMALL).status(0);
    scene.netpipe(2, "attach netns:web net:n").status(0);
    (scene, web)
}

#[test]
fn the_agent_makes_its_members_follow() {
    let (scene, web) = create_remote_member();
    let variables = [("NETPIPE_HOST", "h2"), ("NETPIPE_KV", &scene.url())];
    let _agent = Agent::settled_with(&scene.site(2).host, &variables);

    scene.netpipe(1, LARGE).status(0);
    until("the member follows", || is_large(&web));
}

#[test]
fn check_finds_and_repairs_a_member_that_lags() {
    let (scene, web) = create_remote_member();
    scene
        .netpipe(1, LARGE.replace("br0", "br1"))
        .stderr_has("on host `h2` is in network `n`, and would stay behind");

    // The member misses two changes.
    scene
        .netpipe(1, LARGE.replace("10.0.1.1", "10.0.1.2"))
        .status(0);
    scene
        .netpipe(1, LARGE)
        .status(0)
        .stderr_has("check --repair");
    scene
        .netpipe(2, "check")
        .stdout_has("its network has changed");
    scene.netpipe(2, "check --repair").status(0);
    assert!(is_large(&web));
}

#[test]
fn a_member_that_starts_again_gets_the_new_settings() {
    let (scene, web) = create_remote_member();
    let host = &scene.site(2).host;
    host.remove(web);
    scene.netpipe(1, LARGE).status(0);

    let web = host.container("web");
    scene.netpipe(2, "attach netns:web net:n").status(0);
    assert!(is_large(&web));
}
