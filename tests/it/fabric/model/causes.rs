//! Each fault of the model, alone on a healthy fabric: `netpipe status` on another host names the
//! fault and its host.

use super::judge::ContainerTag;
use super::step::ModelStoreKind;
use super::world::SimulatedFabric;
use crate::checkout::netpipe_binary;
use crate::fabric::scene::FAILOVER_TIMEOUT;
use crate::support::poll::until_within;

/// Hosts with a container each, in one network.
fn whole(store: ModelStoreKind, hosts: usize) -> SimulatedFabric {
    let mut world = SimulatedFabric::new(store, hosts, netpipe_binary());
    let token = world.scene.run_until_ok(1, "fabric token --uses 100").out;
    for host in 2..=hosts {
        world.scene.run_until_ok(host, &format!("fabric join {}", token.trim()));
    }
    world.scene.run_until_ok(1, "network add a1 --tenant a --subnet 10.1.0.0/28");
    for (host, name) in (1..=hosts).zip(1..) {
        let tenant = 'a';
        world.start_container(ContainerTag { name, tenant, host });
        world.scene.run_until_ok(host, &format!("attach netns:c{name} net:a1"));
    }
    world.scene.run_until_ok(1, "status");
    world
}

/// Waits until `status` on the host `on` reports a problem of the host `of` that contains `words`,
/// and the other views agree.
#[track_caller]
fn names(world: &SimulatedFabric, on: usize, of: usize, words: &str) {
    until_within(FAILOVER_TIMEOUT, words, || {
        let run = world.scene.netpipe(on, "status --json");
        let status = serde_json::from_str::<serde_json::Value>(&run.out).unwrap();
        let mut all = status["problems"].as_array().unwrap().iter();
        let is_named = all.any(|it| {
            it["host"] == format!("h{of}") && it["what"].as_str().unwrap().contains(words)
        });
        (is_named && run.code() == Some(1) && status["ok"] == false).ok_or(run)
    });
}

#[track_caller]
fn all_views_say(world: &SimulatedFabric, on: usize, words: &str) {
    for view in ["doctor", "check", "fabric status"] {
        let run = world.scene.netpipe(on, view);
        assert!(run.out.contains(words) || run.err.contains(words), "{view}: {run:?}");
    }
}

fn heal(world: &mut SimulatedFabric) {
    world.clear_faults();
    world.scene.run_until_ok(1, "status");
}

#[test]
fn status_names_each_fault_of_another_host() {
    let mut world = whole(ModelStoreKind::Members, 3);
    world.fill_disk(3);
    names(&world, 1, 3, "the disk is almost full");
    all_views_say(&world, 1, "the disk is almost full");
    heal(&mut world);

    world.block_host_traffic(2, "tunnel");
    names(&world, 1, 2, "no packet passes the tunnel");
    heal(&mut world);
    let between = "ip saddr 192.0.2.2 ip daddr 192.0.3.2 meta l4proto udp drop";
    world.scene.wan.router_sh(&format!("nft 'table ip pair {{ chain lost {{ type filter hook forward priority 0; {between}; }}; }}'"));
    names(&world, 1, 2, "to host `h3`, no packet passes");
    all_views_say(&world, 1, "to host `h3`");
    let half = between.replace("drop", "numgen inc mod 2 == 0 drop");
    let replace = format!("nft 'flush chain ip pair lost; add rule ip pair lost {half}'");
    world.scene.wan.router_sh(&replace);
    names(&world, 1, 2, "% of the packets");
    world.scene.wan.router_sh("nft delete table ip pair");

    // The tunnel's packets are untracked, so a rule for new connections does not admit them.
    for (rules, undo) in [
        (
            "nft 'table ip own { chain in { type filter hook input priority 0; ct state new accept; meta l4proto udp drop; }; }'",
            "nft delete table ip own",
        ),
        (
            "iptables-nft -A INPUT -m conntrack --ctstate NEW -j ACCEPT; iptables-nft -A INPUT -p udp -j DROP",
            "iptables-nft -F INPUT",
        ),
    ] {
        world.sh(2, rules);
        names(&world, 2, 2, "drops the fabric's vxlan");
        world.sh(2, undo);
    }

    world.scene.run_until_ok(2, "agent pause");
    world.sh(2, "ip -n c2 route flush dev eth1");
    names(&world, 1, 2, "netns:c2 eth1");
    world.scene.run_until_ok(2, "agent resume");
    heal(&mut world);

    world.freeze_agent(2);
    names(&world, 1, 2, "its agent is not");
    names(&world, 2, 2, "the agent hangs");
    heal(&mut world);
    world.kill_host_processes(2);
    names(&world, 1, 2, "its agent is not running");
    names(&world, 2, 2, "no agent is running");
    heal(&mut world);
    world.block_host_traffic(2, "store");
    names(&world, 1, 2, "cannot reach the store");
    names(&world, 2, 2, "the store does not respond");
    heal(&mut world);
    world.power_off(2);
    names(&world, 1, 2, "it may be off");
    heal(&mut world);
}

#[test]
fn status_names_a_store_that_has_stopped() {
    let mut world = whole(ModelStoreKind::Etcd, 2);
    world.stop_etcd();
    names(&world, 2, 2, "the store does not respond");
    heal(&mut world);
}
