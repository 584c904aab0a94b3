//! Lists beside release 0.2.0, which does not know them.

use nix::sys::signal::Signal;

use crate::checkout::{self, provided};
use crate::fabric::scene::Scene;
use crate::support::{Host, needs};

#[test]
fn the_old_release_attaches_nothing_to_a_network_with_lists() {
    if !needs("nftables") {
        return;
    }
    let old = provided("NETPIPE_TEST_RELEASE_0_2");
    let host = Host::new();
    host.container("web");
    host.netpipe("network add shop --in none").status(0);
    host.netpipe("network add blog").status(0);
    let attach = |network| {
        host.call_as(&old, format!("attach netns:web net:{network}"))
            .run()
    };
    attach("shop").status(1).stderr_has("is of version 2");
    attach("blog").status(0);
    host.sh("ip link add vpn0 type veth peer name vpn1");
    host.netpipe("network add shop --no-in --exit vpn0")
        .status(0);
    attach("shop").status(1).stderr_has("is of version 2");
    host.netpipe("network add shop --no-exit").status(0);
    attach("shop").status(0);
}

#[test]
fn a_fabric_has_either_older_hosts_or_default_lists() {
    if !needs("nftables") {
        return;
    }
    let old = provided("NETPIPE_TEST_RELEASE_0_2");
    let scene = Scene::new(3);
    scene.install(2, &old);
    scene.install(3, &old);
    let token = scene.init("");
    scene.start_agent(1);
    scene.join(2, &token);
    scene.tenant(1, "acme", "");
    let (near, far) = (scene.guest(1, "acme", 5), scene.guest(2, "acme", 6));
    let named = "host `h2` runs an earlier release";

    for line in [
        "network add acme --in none",
        "network add emca --out none",
        "tenant set acme --exit wg0",
    ] {
        scene
            .answered(1, line)
            .status(3)
            .stderr_has("upgrade netpipe on `h2`");
    }
    scene.answered(1, "doctor").stdout_has(named);
    // A container's own list holds, and knows the older host's containers by name.
    scene
        .does(1, "attach netns:acme-5 net:acme --in acme-6")
        .stderr_has(named);
    far.reaches(&near);

    scene.install(2, checkout::program());
    let attach = "attach netns:acme-6 net:acme --in acme-5";
    scene.answered(2, attach).status(3).stderr_has("restart it");
    scene.stop_agent(2, Signal::SIGTERM);
    scene.start_agent(2);
    scene.does(2, attach);
    scene.does(1, "network add acme --in none");
    near.reaches(&far);

    let join = format!("fabric join {token}");
    scene
        .answered(3, &join)
        .status(3)
        .stderr_has("upgrade netpipe on `h3`");
    // A host brings its networks along with their lists.
    scene.install(3, checkout::program());
    scene.does(
        3,
        "network add own --subnet 10.7.0.0/24 --tenant own --out none",
    );
    scene.does(3, &join);
    assert_eq!(
        scene.does(1, "network show own --json").json()["out"],
        "none"
    );
}

#[test]
fn a_host_with_default_lists_joins_no_older_manager() {
    if !needs("nftables") {
        return;
    }
    let old = provided("NETPIPE_TEST_RELEASE_0_2");
    let scene = Scene::new(2);
    scene.install(1, &old);
    let token = scene.init("");
    scene.start_agent(1);
    scene.tenant(2, "acme", "--in none");
    let refused = scene.answered(2, &format!("fabric join {token}"));
    refused
        .status(3)
        .stderr_has("manager runs an earlier release");
}
