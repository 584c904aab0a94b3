//! To the agent, each step of a running command looks like damage, and it must not undo any.

use std::fs;

use super::agent::{Agent, SENTINEL_TARGET};
use super::wired;
use crate::support::{Host, needs};

const ROUNDS: usize = 8;

/// Runs these lines several times beside the agent. `N` is the round, because an object with a new
/// name escapes the agent's back-off. Asserts that the agent does nothing, and that nothing is
/// left.
#[track_caller]
fn leaves_nothing(host: &Host, lines: &[&str]) {
    let agent = Agent::start_settled(host);
    let keys = || Vec::from_iter(host.dump_store().into_iter().map(|(key, _)| key));
    let before = (host.kernel_snapshot(), keys());
    for round in 0..ROUNDS {
        for line in lines {
            let line = line.replace('N', &round.to_string());
            let call = host.command(line).current_dir(host.directory());
            call.run().status(0);
        }
    }
    agent.settle();
    let mut events = agent.events();
    events.retain(|event| event["event"].is_string() && event["target"] != SENTINEL_TARGET);
    events.retain(|event| event["event"] != "attached" && event["event"] != "detached");
    assert!(events.is_empty(), "{events:#?}");
    before.0.assert_same(&host.kernel_snapshot());
    assert_eq!(keys(), before.1);
    agent.wait_for_no_problems();
}

#[test]
fn agent_does_not_interfere_with_attach_and_detach() {
    let host = Host::new();
    host.add_container("web");
    host.add_container("db");
    leaves_nothing(
        &host,
        &[
            "attach netns:web brN 10.0.0.5/24@10.0.0.1 -i eN",
            "attach netns:web brN 10.0.0.6/24 -i eN --host-ifname hN --exact",
            "attach netns:web veth:netns:db 10.1.0.1/30 -i pN --peer-address 10.1.0.2/30",
            "detach netns:web --all",
        ],
    );
}

#[test]
fn agent_does_not_interfere_with_bridge_port_and_route_commands() {
    let host = wired();
    host.sh("ip link add nic0 type veth peer name nic1");
    leaves_nothing(
        &host,
        &[
            "bridge add brN --address 10.0.0.1/24",
            "bridge port add brN nic0",
            "direct-route add 10.2.N.0/24 via 192.168.7.9",
            "direct-route del 10.2.N.0/24",
            "bridge port del brN nic0",
            "bridge del brN",
        ],
    );
}

#[test]
fn agent_does_not_interfere_with_tunnel_and_peer_commands() {
    if !needs("vxlan") {
        return;
    }
    leaves_nothing(
        &wired(),
        &[
            "tunnel add vxlan vxN --vni 7 --remote 192.168.7.9 --bridge brN",
            "tunnel peer add vxN 192.168.7.30",
            "tunnel peer del vxN 192.168.7.30",
            "tunnel del vxN",
        ],
    );
}

#[test]
fn agent_does_not_interfere_with_apply_and_prune() {
    if !needs("vxlan") {
        return;
    }
    let host = wired();
    host.add_container("web");
    host.add_container("db");
    let head = "version: 1\nname: shop\n";
    let write = |name: &str, text: &str| fs::write(host.directory().join(name), text).unwrap();
    write("none.yaml", head);
    for n in 0..ROUNDS {
        let text = format!(
            "{head}bridges: {{br{n}: {{address: 10.0.0.1/24}}}}\n\
             tunnels: {{vx{n}: {{kind: vxlan, remote: 192.168.7.9, vni: 7, bridge: br{n}}}}}\n\
             attachments:\n  \
             netns:web: [{{link: br{n}, ifname: e{n}, address: 10.0.0.5/24}}]\n  \
             netns:db: [{{link: br{n}, ifname: e{n}, address: 10.0.0.6/24}}]\n"
        );
        write(&format!("{n}.yaml"), &text);
    }
    leaves_nothing(&host, &["apply -f N.yaml", "apply -f none.yaml --prune"]);
}

/// The tunnels' table is written once, after the last of them is gone.
#[test]
fn agent_does_not_interfere_with_pruning_many_tunnels() {
    if !needs("vxlan") {
        return;
    }
    let host = wired();
    for (name, count) in [("many", 15), ("one", 1), ("none", 0)] {
        let tunnels = (1..=count).map(|n| {
            format!("vx{n}: {{kind: vxlan, remote: 192.168.7.9, vni: {n}, bridge: br{n}}}")
        });
        let tunnels = Vec::from_iter(tunnels).join(", ");
        let text = format!("version: 1\nname: shop\ntunnels: {{{tunnels}}}\n");
        fs::write(host.directory().join(format!("{name}.yaml")), text).unwrap();
    }
    let prune_to = |name| format!("apply -f {name}.yaml --prune");
    let lines = ["many", "one", "none"].map(prune_to);
    leaves_nothing(&host, &lines.each_ref().map(String::as_str));
}
