//! Repairs do not interfere with DHCP leases that start and expire.

use super::agent::Agent;
use super::{make, undoes, wired};
use crate::dhcp::server::{
    DhcpLan, ScriptedDhcpServer, fixed_lease_responder, valid_lease_options,
};
use crate::support::Host;

/// A host whose bridge has taken a leased address and a default route from `eth0`.
fn bridged(lifetime: &str, route: &str) -> Host {
    let host = wired();
    host.sh(&format!(
        "ip address change 192.168.7.2/24 dev eth0 {lifetime} && \
         ip route add default via 192.168.7.9 {route}"
    ));
    let port = "bridge port add br0 eth0 --take-address";
    make(&host, &["bridge add br0", port]);
    host
}

const LEASED: &str = "valid_lft 500 preferred_lft 500";

#[test]
fn agent_does_not_restore_the_hosts_expired_or_changed_lease() {
    // Some clients set no lifetime, and others do not mark their routes.
    for (lifetime, route) in [(LEASED, ""), ("", "proto dhcp src 192.168.7.2")] {
        let host = bridged(lifetime, route);
        let agent = Agent::start_settled(&host);
        for change in ["del 192.168.7.2/24", "add 192.168.7.3/24"] {
            host.sh(&format!("ip address {change} dev br0"));
            agent.break_sentinel_and_wait();
            host.netpipe("check").status(0);
            assert!(!host.sh("ip -4 address").contains("192.168.7.2/"));
            assert_eq!(host.sh("ip route show default"), "");
        }
    }
}

#[test]
fn agent_restores_a_deleted_default_route_but_not_a_replaced_one() {
    let host = bridged(LEASED, "proto dhcp");
    let agent = Agent::start_settled(&host);
    undoes(&host, &["ip route del default"]);
    host.sh("ip route replace default via 192.168.7.8");
    agent.settle();
    host.netpipe("check").status(0);
    assert!(!host.sh("ip route show default").contains("192.168.7.9"));
}

#[test]
fn repair_moves_a_lease_renewed_on_the_port_to_the_bridge() {
    let host = bridged(LEASED, "");
    host.sh("ip address del 192.168.7.2/24 dev br0 && \
         ip address add 192.168.7.2/24 dev eth0 valid_lft 9500 preferred_lft 9500");
    host.netpipe("check --repair").status(0);
    host.sh("ip -o -4 address show br0 | grep -E '192.168.7.2/24.*valid_lft 9[0-9]{3}sec'");
    assert_eq!(host.sh("ip -4 address show eth0"), "");
}

#[test]
fn a_released_lease_stays_released() {
    let DhcpLan { host, srv, .. } = DhcpLan::new();
    let _server = ScriptedDhcpServer::start(
        &srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(3600)),
    );
    host.netpipe("attach netns:blue br0 dhcp").status(0);
    let agent = Agent::start_settled(&host);
    host.netpipe("dhcp release netns:blue").status(0);
    agent.settle();
    host.netpipe("check").status(1).stdout_has("it has no lease");
    assert!(agent.events_about("repaired", "netns:blue").is_empty());
    agent.wait_for_no_problems();
}

#[test]
fn repair_restores_the_default_route_despite_a_backup_route() {
    let host = bridged("", "");
    host.sh("ip route add default via 192.168.7.8 metric 500");
    host.sh("ip route del default via 192.168.7.9");
    host.netpipe("check").status(1);
    host.netpipe("check --repair").status(0);
    host.sh("ip route show default | grep 192.168.7.9");
}
