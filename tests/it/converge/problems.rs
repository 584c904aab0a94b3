//! How the agent handles a repair that fails, and one that another program undoes.

use std::time::{Duration, Instant};

use super::agent::Agent;
use super::{plug, wired};
use crate::support::poll::until;
use crate::support::{Host, needs};

/// The sum of the metric's samples.
fn counted(host: &Host) -> u64 {
    let text = host.netpipe("metrics").status(0).out;
    let samples = text.lines().filter(|line| line.starts_with("netpipe_agent_problems"));
    let values = samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
    let sum = values.reduce(|sum, value| sum + value);
    sum.unwrap_or_else(|| panic!("no netpipe_agent_problems in {text}"))
}

#[test]
fn agent_status_has_all_fields_and_no_problems_on_a_healthy_host() {
    let host = Host::new();
    let agent = Agent::start_settled(&host);
    agent.wait_for_no_problems();
    assert!(agent.status_list("paused").is_empty());
    assert_eq!(counted(&host), 0);
    let status = host.netpipe("agent status --json").status(0).json();
    for field in "pid since version engines connected events dns".split(' ') {
        assert!(!status[field].is_null(), "no `{field}` in {status}");
    }
}

#[test]
fn unrepairable_drift_is_listed_and_counted_until_repaired() {
    if !needs("macvlan") {
        return;
    }
    let host = wired();
    host.add_container("web");
    host.netpipe("attach netns:web eth0 192.168.7.50/24").status(0);
    let agent = Agent::start_settled(&host);
    host.sh("ip link del eth0");
    let problem = agent.wait_for_problem("netns:web");
    assert!(problem["kind"].is_string(), "{problem}");
    assert!(problem["since"].is_u64(), "{problem}");
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains("eth0"), "{problem}");
    host.netpipe("agent status").status(0).stdout_has("netns:web");
    agent.settle();
    assert_eq!(counted(&host), 1);
    assert_eq!(agent.status_list("problems"), [problem]);

    plug(&host);
    agent.wait_for_event("repaired", "netns:web");
    agent.wait_for_no_problems();
    assert_eq!(counted(&host), 0);
    assert_eq!(agent.events_about("failed", "netns:web").len(), 1);
}

#[test]
fn problem_is_cleared_when_its_record_is_deleted() {
    let host = wired();
    host.netpipe("direct-route add 10.2.0.0/24 via 192.168.7.9").status(0);
    let agent = Agent::start_settled(&host);
    host.sh("ip link del eth0");
    agent.wait_for_problem("10.2.0.0/24");
    host.netpipe("direct-route del 10.2.0.0/24").status(0);
    agent.wait_for_no_problems();
}

/// No event announces that another machine has given up an address.
#[test]
fn failed_repair_is_retried_and_reported_once() {
    if !needs("macvlan") {
        return;
    }
    let host = wired();
    let (_web, far) = (host.add_container("web"), host.get_container("far"));
    host.netpipe("attach netns:web eth0 192.168.7.50/24").status(0);
    let agent = Agent::start_settled(&host);
    far.sh("echo 1 > /proc/sys/net/ipv6/conf/eth0/disable_ipv6 && \
            ip address add 192.168.7.50/24 dev eth0");
    // `far` sends nothing but replies to the agent's probes.
    let answers = || far.sh("awk '$1 == \"eth0:\" {print $11}' /proc/net/dev");
    host.sh("ip -n web link del eth1");
    agent.wait_for_event("failed", "netns:web");
    for _ in 0..2 {
        let before = answers();
        until("no further try", || (answers() != before).ok_or(&before));
    }
    far.sh("ip address del 192.168.7.50/24 dev eth0");
    agent.wait_for_event("repaired", "netns:web");
    assert_eq!(agent.events_about("failed", "netns:web").len(), 1);
    agent.wait_for_no_problems();
}

#[test]
fn agent_backs_off_when_another_program_undoes_its_repairs() {
    let host = Host::new();
    host.sh("ip link add nic0 type veth peer name nic1");
    host.netpipe("bridge add br0 --port nic0").status(0);
    let agent = Agent::start_settled(&host);
    let undo = || {
        let (begin, before) = (Instant::now(), agent.events_about("repaired", "nic0").len());
        host.sh("ip link set nic0 nomaster");
        agent.wait_for_more_events(before, "repaired", "nic0");
        begin
    };
    for _ in 0..9 {
        undo();
    }
    agent.settle();
    assert!(agent.events_about("contested", "nic0").is_empty());
    let tenth = undo();
    agent.wait_for_event("contested", "nic0");
    let problem = agent.wait_for_problem("br0");
    assert!(problem["detail"].as_str().unwrap().contains("nic0"));
    assert_eq!(counted(&host), 1);
    // The agent waits a second before the next repair, and then twice as long each time.
    undo();
    undo();
    assert!(tenth.elapsed() >= Duration::from_secs(3), "it fights on");
    host.sh("ip link set nic0 nomaster");
    agent.settle();
    assert_eq!(agent.events_about("contested", "nic0").len(), 1);
    // A repair by hand does not wait.
    host.netpipe("check --repair").status(0);
    host.sh("ip link show master br0 | grep nic0");
}
