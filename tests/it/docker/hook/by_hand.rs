//! Manual attachments of a container that also has the hook.

use super::HookFixture;

#[test]
fn manual_attachments_return_at_restart_beside_new_docker_networks() {
    let ready = HookFixture::new();
    ready.run_container("web", "label", &[]).status(0);
    let (name, network) = (ready.container_name("web"), ready.container_name("net"));
    ready.netpipe(&format!("attach {name} {} 10.7.0.5/24", ready.class)).stdout_has("np0");
    ready.docker(&["network", "create", &network]).status(0);
    ready.docker(&["stop", "-t", "2", &name]).status(0);
    ready.docker(&["network", "connect", &network, &name]).status(0);
    ready.docker(&["start", &name]).status(0);
    let words = ready.first_words("web");
    let own = words.lines().find(|line| line.contains("10.7.0.5/24"));
    assert!(own.is_some_and(|line| line.contains(" np0 ")), "{words}");
    assert!(words.contains(" eth0 ") && words.contains(" eth1 "), "{words}");
    ready.netpipe("check");
    ready.docker(&["rm", "-f", &name]).status(0);
    ready.docker(&["network", "rm", &network]).status(0);
}

/// The container's start did not request these links, so their failure must not block it.
#[test]
fn failing_manual_attachment_does_not_block_the_container_start() {
    let ready = HookFixture::new();
    ready.run_container("web", "label", &[]).status(0);
    let name = ready.container_name("web");
    ready.netpipe(&format!("bridge add {}x", ready.class));
    ready.netpipe(&format!("attach {name} {}x 10.7.0.5/24", ready.class));
    ready.docker(&["stop", "-t", "2", &name]).status(0);
    // Another link has taken the bridge's name.
    let bridge = format!("{}x", ready.class);
    ready
        .host
        .sh(&format!("ip link del {bridge}; ip link add {bridge} type veth peer name {bridge}p"));
    ready.docker(&["start", &name]).status(0);
    ready.first_words("web");
    ready.try_netpipe("check").status(1);
    ready.host.sh(&format!("ip link del {bridge}"));
}

#[test]
fn a_start_takes_no_address_from_a_namespace_that_the_engine_does_not_see() {
    let ready = HookFixture::new();
    let name = ready.container_name("lab");
    let lab = ready.host.add_container(&name);
    ready.netpipe(&format!("attach netns:{name} net:lan 10.7.0.5/24"));
    ready.host.remove_container(lab.clone());
    let options = ["--network", "none", "--label", "netpipe.address=10.7.0.5/24"];
    let refused = ready.run_container("early", "lan", &options).status(125);
    refused.stderr_has(&format!("netpipe detach netns:{name} eth1"));
    assert!(lab.sh("ip address show dev eth1").contains("10.7.0.5/24"));

    lab.sh("ip link del eth1");
    ready.run_container("late", "lan", &options).status(0);
    assert_eq!(ready.address("late"), "10.7.0.5/24");
}
