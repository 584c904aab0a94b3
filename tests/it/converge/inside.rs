//! Damage inside a container, which causes no event in the host's namespace.

use super::agent::Agent;
use super::{undoes, wired};
use crate::support::{Host, needs};

/// Asserts that the agent repairs each damage in a container that was attached with these arguments.
#[track_caller]
fn undoes_inside(host: &Host, attach: &str, damages: &[&str]) {
    host.add_container("web");
    host.netpipe(format!("attach netns:web {attach}")).status(0);
    let agent = Agent::start_settled(host);
    for damage in damages {
        undoes(host, &[&format!("ip netns exec web sh -c '{damage}'")]);
    }
    agent.wait_for_event("repaired", "netns:web");
}

#[test]
fn agent_restores_a_containers_interface() {
    undoes_inside(
        &Host::new(),
        "br0 10.0.0.5/24@10.0.0.1 fd00::5/64",
        &[
            "ip link set eth1 mtu 1400",
            "ip link set eth1 down",
            "ip link set eth1 address 02:00:00:00:00:99",
            "ip link del eth1",
        ],
    );
}

#[test]
fn agent_restores_a_containers_addresses() {
    undoes_inside(
        &Host::new(),
        "br0 10.0.0.5/24@10.0.0.1 fd00::5/64",
        &[
            "ip address del 10.0.0.5/24 dev eth1",
            "ip address del fd00::5/64 dev eth1",
            "ip address flush dev eth1",
        ],
    );
}

#[test]
fn agent_restores_a_containers_routes_and_rules() {
    undoes_inside(
        &Host::new(),
        "br0 10.0.0.5/24@10.0.0.1 --route 10.9.0.0/16,via=10.0.0.2 \
         --route default,via=10.0.0.3,table=100",
        &[
            "ip route del default",
            "ip route del 10.9.0.0/16",
            "ip route flush table 100",
            "ip rule del from 10.0.0.5",
        ],
    );
}

/// The kernel sends events only for the sysctls of `ip netconf`. The others wait for a full pass.
#[test]
fn agent_restores_a_containers_sysctl() {
    undoes_inside(
        &Host::new(),
        "br0 10.0.0.5/24 --sysctl net.ipv4.conf.eth1.rp_filter=2",
        &["echo 1 > /proc/sys/net/ipv4/conf/eth1/rp_filter"],
    );
}

#[test]
fn agent_restores_traffic_shaping() {
    if !needs("tbf") {
        return;
    }
    let host = Host::new();
    host.add_container("web");
    host.netpipe("attach netns:web br0 10.0.0.5/24").status(0);
    host.netpipe("shape netns:web eth1 --rate 10mbit").status(0);
    let _agent = Agent::start_settled(&host);
    undoes(&host, &["tc -n web qdisc del dev eth1 root"]);
}

#[test]
fn agent_restores_a_containers_macvlan() {
    if !needs("macvlan") {
        return;
    }
    let damages = ["ip link del eth1", "ip address flush dev eth1"];
    undoes_inside(&wired(), "eth0 192.168.7.50/24", &damages);
}

#[test]
fn agent_repairs_a_link_attached_after_its_start() {
    let host = Host::new();
    let _agent = Agent::start_settled(&host);
    host.add_container("web");
    host.add_container("db");
    host.netpipe("attach netns:web veth:netns:db 10.0.0.1/30 --peer-address 10.0.0.2/30").status(0);
    undoes(
        &host,
        &[
            "ip -n web address flush dev eth1",
            "ip -n db address flush dev eth1",
            "ip -n db link del eth1",
        ],
    );
}
