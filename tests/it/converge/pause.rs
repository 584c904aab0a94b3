//! `agent pause` and `agent resume`.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;

use super::agent::Agent;
use super::{make, undoes, until_same, wired};
use crate::support::poll::until;
use crate::support::{Host, needs};

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap().as_secs()
}

fn with_web() -> Host {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("attach netns:web br0 10.0.0.5/24").status(0);
    host
}

/// Asserts that a paused object stays damaged while others are repaired, and is repaired on resume.
#[track_caller]
fn is_left_alone(host: &Host, thing: &str, damage: &str) {
    let agent = Agent::start_settled(host);
    let whole = host.kernel_snapshot();
    host.netpipe(["agent", "pause", thing]).status(0);
    let paused = agent.status_list("paused");
    assert!(paused.len() == 1 && paused[0]["name"] == thing, "{paused:?}");
    host.sh(damage);
    let damaged = host.kernel_snapshot();
    assert_ne!(damaged, whole);
    agent.settle();
    damaged.assert_same(&host.kernel_snapshot());
    host.netpipe(["agent", "resume", thing]).status(0);
    until_same(damage, &whole, || host.kernel_snapshot());
    assert!(agent.status_list("paused").is_empty());
}

#[test]
fn pause_suspends_repairs_of_a_target() {
    is_left_alone(&with_web(), "netns:web", "ip -n web link del eth1");
}

#[test]
fn pause_suspends_repairs_of_a_bridge() {
    let host = Host::new();
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    is_left_alone(&host, "br0", "ip address del 10.0.0.1/24 dev br0");
}

/// Repairing an attachment also creates its missing bridge.
#[test]
fn pause_suspends_repairs_of_a_bridge_that_a_container_needs() {
    let host = Host::new();
    host.add_container("web");
    let bridge = "bridge add br0 --address 10.0.0.1/24";
    make(&host, &[bridge, "attach netns:web br0 10.0.0.5/24"]);
    is_left_alone(&host, "br0", "ip link del br0");
}

#[test]
fn pause_suspends_repairs_of_a_port() {
    let host = Host::new();
    host.sh("ip link add nic0 type veth peer name nic1");
    host.netpipe("bridge add br0 --port nic0").status(0);
    is_left_alone(&host, "nic0", "ip link set nic0 nomaster");
}

#[test]
fn pause_suspends_repairs_of_a_tunnel() {
    if !needs("vxlan") {
        return;
    }
    let host = wired();
    host.netpipe("tunnel add vxlan vx0 --vni 7 --remote 192.168.7.9").status(0);
    is_left_alone(&host, "vx0", "ip link del vx0");
}

#[test]
fn pause_suspends_repairs_of_a_direct_route() {
    let host = wired();
    host.netpipe("direct-route add 10.2.0.0/24 via 192.168.7.9").status(0);
    is_left_alone(&host, "10.2.0.0/24", "ip route del 10.2.0.0/24");
}

#[test]
fn host_wide_pause_survives_agent_restart_and_allows_manual_repair() {
    let host = with_web();
    let agent = Agent::start_settled(&host);
    let whole = host.kernel_snapshot();
    let begin = now();
    host.netpipe("agent pause --for 1h").status(0);
    let paused = agent.status_list("paused");
    assert_eq!((paused.len(), &paused[0]["name"]), (1, &Value::Null));
    let left = paused[0]["until"].as_u64().unwrap() - 3600;
    assert!((begin..=now() + 1).contains(&left), "{paused:?}");
    let damage = "ip -n web link del eth1";
    host.sh(damage);
    drop(agent);

    let agent = Agent::start(&host);
    assert_eq!(agent.status_list("paused"), paused);
    host.netpipe("check").status(1);
    host.netpipe("check --repair").status(0).stdout_has("netns:web eth1: repaired");
    host.sh(damage);
    host.netpipe("check").status(1);
    assert!(agent.events_about("repaired", "netns:web").is_empty());
    host.netpipe("agent resume").status(0);
    until_same(damage, &whole, || host.kernel_snapshot());
    assert!(agent.status_list("paused").is_empty());
}

#[test]
fn pause_of_a_target_survives_agent_restart() {
    let host = with_web();
    let agent = Agent::start_settled(&host);
    host.netpipe("agent pause netns:web").status(0);
    drop(agent);
    host.sh("ip -n web link del eth1");
    Agent::start(&host).settle();
    host.netpipe("check netns:web").status(1);
}

#[test]
fn timed_pause_expires_on_time() {
    let host = with_web();
    let agent = Agent::start_settled(&host);
    for thing in ["", "netns:web"] {
        let (begin, before) = (now(), agent.events_about("repaired", "netns:web").len());
        host.netpipe(format!("agent pause {thing} --for 3s")).status(0);
        undoes(&host, &["ip -n web link del eth1"]);
        agent.wait_for_more_events(before, "repaired", "netns:web");
        let repaired = agent.events_about("repaired", "netns:web").pop().unwrap();
        assert!(repaired["time"].as_u64() >= Some(begin + 3), "{repaired}");
        until("the pause goes on", || {
            let paused = agent.status_list("paused");
            paused.is_empty().ok_or(paused)
        });
    }
}

#[test]
fn bad_input_pauses_nothing() {
    let host = with_web();
    let agent = Agent::start(&host);
    host.netpipe("agent pause --for soon").status(2).stderr_has("soon");
    host.netpipe("agent pause nosuch").status(4).stderr_has("nosuch");
    assert!(agent.status_list("paused").is_empty());
}
