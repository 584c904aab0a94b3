//! `netpipe agent` on a host without an engine.

use std::time::{Duration, Instant};

use crate::checkout;
use crate::dhcp::server::LoggingProcess;
use crate::support::Host;

/// Starts the agent, and waits until it watches links.
fn start(host: &Host) -> LoggingProcess {
    let agent = LoggingProcess::start(host.command("agent"));
    while host.netpipe("agent status").code() != Some(0) {}
    agent
}

#[test]
fn agent_recreates_a_deleted_bridge_with_its_ports() {
    let host = Host::new();
    let web = host.add_container("web");
    host.add_container("db");
    host.sh("ip link add nic0 type veth peer name nic1");
    for line in [
        "bridge add br0 --address 10.0.0.1/24 --port nic0",
        "attach netns:web br0 10.0.0.5/24",
        "attach netns:db br1 10.1.0.5/24",
    ] {
        host.netpipe(line).status(0);
    }
    host.netpipe("list").status(0).stdout_lacks("unplugged");
    host.sh("ip link del br0");
    host.netpipe("list netns:web").status(0).stdout_has("unplugged");
    host.netpipe("check --repair").status(0);

    let agent = start(&host);
    host.sh("ip link del br0");
    // Whichever repair comes first, the bridge's or its port's, recreates the bridge.
    agent.wait_for_line("repaired: netns:web eth1 ");
    assert!(web.eventually_reaches("10.0.0.1"));
    host.sh("ip address del 10.0.0.1/24 dev br0");
    agent.wait_for_line("repaired: bridge br0: ");
    assert!(web.eventually_reaches("10.0.0.1"));
    // A bridge that an attachment created is repaired too.
    host.sh("ip link del br1");
    agent.wait_for_line("repaired: netns:db eth1 bridge `br1` is missing");
    host.netpipe("check").status(0);
    host.sh("ip link show master br0 | grep -q nic0");
}

#[test]
fn agent_registers_once_the_store_runs_as_a_kv_member() {
    let host = Host::new();
    host.netpipe("network add lan --subnet 10.1.0.0/16").status(0);
    let _agent = start(&host);
    let _member = LoggingProcess::start(host.command("kv serve"));
    let end = Instant::now() + Duration::from_secs(60);
    let keys = || host.netpipe("kv get --prefix --keys-only /netpipe/").out;
    while !keys().contains("/agents/h1") {
        assert!(Instant::now() < end, "{}", keys());
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn agent_logs_json_by_default() {
    let host = Host::new();
    host.netpipe("bridge add br0").status(0);
    let program = checkout::netpipe_binary();
    let words = ["-u", "NETPIPE_LOG_FORMAT", program, "agent"];
    let agent = LoggingProcess::start(host.command_as("env", words));
    while host.netpipe("agent status").code() != Some(0) {}
    host.sh("ip link del br0");
    let told: serde_json::Value = serde_json::from_str(&agent.wait_for_line("br0")).unwrap();
    assert!(told["time"].is_u64(), "{told}");
    assert_eq!(told["event"], "repaired");
}
