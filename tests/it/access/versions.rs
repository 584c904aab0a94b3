//! Lists beside release 0.2.0, which does not know them.

use nix::sys::signal::Signal;

use crate::checkout::{self, require_env_var};
use crate::fabric::scene::FabricFixture;
use crate::support::{Host, needs};

#[test]
fn the_old_release_attaches_nothing_to_a_network_with_lists() {
    if !needs("nftables") {
        return;
    }
    let old = require_env_var("NETPIPE_TEST_RELEASE_0_2");
    let host = Host::new();
    host.add_container("web");
    host.netpipe("network add shop --in none").status(0);
    host.netpipe("network add blog").status(0);
    let attach = |network| {
        host.command_as(&old, format!("attach netns:web net:{network}"))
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
    let old = require_env_var("NETPIPE_TEST_RELEASE_0_2");
    let scene = FabricFixture::new(3);
    scene.set_netpipe_binary(2, &old);
    scene.set_netpipe_binary(3, &old);
    let token = scene.init_fabric("");
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene.add_tenant_network(1, "acme", "");
    let (near, far) = (
        scene.start_container(1, "acme", 5),
        scene.start_container(2, "acme", 6),
    );
    let named = "host `h2` runs an earlier release";

    for line in [
        "network add acme --in none",
        "network add emca --out none",
        "tenant set acme --exit wg0",
    ] {
        scene
            .run_until_store_responds(1, line)
            .status(3)
            .stderr_has("upgrade netpipe on `h2`");
    }
    scene
        .run_until_store_responds(1, "doctor")
        .stdout_has(named);
    // A container's own list holds, and knows the older host's containers by name.
    scene
        .run_until_ok(1, "attach netns:acme-5 net:acme --in acme-6")
        .stderr_has(named);
    far.assert_reaches(&near);

    scene.set_netpipe_binary(2, checkout::netpipe_binary());
    let attach = "attach netns:acme-6 net:acme --in acme-5";
    scene
        .run_until_store_responds(2, attach)
        .status(3)
        .stderr_has("restart it");
    scene.stop_agent(2, Signal::SIGTERM);
    scene.start_agent(2);
    scene.run_until_ok(2, attach);
    scene.run_until_ok(1, "network add acme --in none");
    near.assert_reaches(&far);

    let join = format!("fabric join {token}");
    scene
        .run_until_store_responds(3, &join)
        .status(3)
        .stderr_has("upgrade netpipe on `h3`");
    // A host brings its networks along with their lists.
    scene.set_netpipe_binary(3, checkout::netpipe_binary());
    scene.run_until_ok(
        3,
        "network add own --subnet 10.7.0.0/24 --tenant own --out none",
    );
    scene.run_until_ok(3, &join);
    assert_eq!(
        scene.run_until_ok(1, "network show own --json").json()["out"],
        "none"
    );
}

#[test]
fn a_host_with_default_lists_joins_no_older_manager() {
    if !needs("nftables") {
        return;
    }
    let old = require_env_var("NETPIPE_TEST_RELEASE_0_2");
    let scene = FabricFixture::new(2);
    scene.set_netpipe_binary(1, &old);
    let token = scene.init_fabric("");
    scene.start_agent(1);
    scene.add_tenant_network(2, "acme", "--in none");
    let refused = scene.run_until_store_responds(2, &format!("fabric join {token}"));
    refused
        .status(3)
        .stderr_has("manager runs an earlier release");
}
