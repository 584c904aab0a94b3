//! netpipe leaves a foreign bridge's MAC selection and link state alone.

use super::agent::Agent;
use super::foreign::ADD_SWITCH;
use super::{make, until_checked, wired};
use crate::support::{Host, needs};

const CARD_MAC: &str = "da:00:00:00:00:01";
const LOW_MAC: &str = "02:00:00:00:00:01";

#[track_caller]
fn assert_bridge_has_mac(host: &Host, mac: &str) {
    host.try_sh("ip link show br0").stdout_has(&format!("ether {mac}"));
}

/// Asserts that nothing has pinned the bridge's MAC.
#[track_caller]
fn assert_bridge_follows_its_ports(host: &Host) {
    let lowest = "00:00:00:00:00:02";
    host.sh(&format!("ip link add lowest address {lowest} master br0 type veth peer name other"));
    assert_bridge_has_mac(host, lowest);
}

#[test]
fn netpipes_ports_neither_change_nor_pin_a_foreign_bridges_mac() {
    if !needs("vxlan") {
        return;
    }
    let host = wired();
    host.add_container("web");
    host.sh(&format!(
        "ip link add br0 up type bridge && ip address add 10.0.0.1/24 dev br0 && \
         ip link add eth1 up address {CARD_MAC} master br0 type veth peer name switch1 && \
         ip link set switch1 up"
    ));
    // Release 0.6.0 gave a tunnel without a bridge a low MAC.
    make(&host, &["tunnel add vxlan vx8 --vni 8 --remote 192.168.7.9"]);
    host.rewrite_store_values(|value| value.replace("fe:ff:", "02:00:"));
    make(&host, &["check --repair"]);
    host.sh("ip link show vx8 | grep 'ether 02:00:'");

    for command in [
        "attach netns:web br0 10.0.0.5/24",
        "tunnel add vxlan vx7 --vni 7 --remote 192.168.7.9 --bridge br0",
        "tunnel add vxlan vx8 --vni 8 --remote 192.168.7.9 --bridge br0 --exact",
        "tunnel add vxlan vx9 --vni 9 --remote 192.168.7.9",
    ] {
        make(&host, &[command]);
        assert_bridge_has_mac(&host, CARD_MAC);
    }
    host.sh("ip link set vx9 master br0");
    assert_bridge_has_mac(&host, CARD_MAC);
    assert_bridge_follows_its_ports(&host);
}

#[test]
fn neighbours_learn_the_bridges_new_mac_when_a_nic_is_added_or_removed() {
    if !needs("vxlan") {
        return;
    }
    let host = wired();
    let web = host.add_container("web");
    host.sh(&format!(
        "ip link add br0 up type bridge && ip address add 10.0.0.1/24 dev br0 && \
         ip link add eth1 up address {LOW_MAC} type veth peer name switch1"
    ));
    make(
        &host,
        &[
            "tunnel add vxlan vx7 --vni 7 --remote 192.168.7.9 --bridge br0",
            "attach netns:web br0 10.0.0.5/24",
        ],
    );
    assert!(web.eventually_reaches("10.0.0.1"));

    for (command, mac) in
        [("bridge port add br0 eth1", LOW_MAC), ("bridge port del br0 eth1", "fe:ff:")]
    {
        make(&host, &[command]);
        assert_bridge_has_mac(&host, mac);
        super::until_sh(&host, &format!("ip -n web neighbour show 10.0.0.1 | grep 'lladdr {mac}'"));
    }
    assert_bridge_follows_its_ports(&host);
}

fn is_switch_up(host: &Host) -> bool {
    !host.sh("ip link show up dev ovs0").is_empty()
}

#[test]
fn nat_sets_the_ovs_bridge_link_up_only_once() {
    let host = Host::new();
    host.start_ovs();
    host.vsctl(ADD_SWITCH);
    make(&host, &["network add lan --bridge ovs0 --subnet 10.7.0.0/24 --subnet fd07::/64 --nat"]);
    assert!(is_switch_up(&host));

    let agent = Agent::start_settled(&host);
    host.sh("ip link set ovs0 down && ip address flush dev ovs0");
    agent.settle();
    host.netpipe("check --repair").status(1).stdout_has("waits for `ovs0`, which is down");
    assert!(!is_switch_up(&host));
    agent.wait_for_no_problems();

    host.sh("ip link set ovs0 up");
    until_checked(&host);
    host.sh("ip address show ovs0 | grep 10.7.0.1/24");

    // A new link starts down, as after a boot.
    host.vsctl("del-br ovs0");
    host.vsctl(ADD_SWITCH);
    until_checked(&host);
    assert!(is_switch_up(&host));

    drop(agent);
    make(&host, &["network del lan"]);
    assert!(!is_switch_up(&host));
}

#[test]
fn ovs_bridge_link_used_by_the_host_stays_up_after_nat_is_removed() {
    for (before, meanwhile) in
        [("ip link set ovs0 up", "true"), ("true", "ip address add 10.8.0.2/24 dev ovs0")]
    {
        let host = Host::new();
        host.start_ovs();
        host.vsctl(ADD_SWITCH);
        host.sh(before);
        make(&host, &["network add lan --bridge ovs0 --subnet 10.7.0.0/24 --nat"]);
        host.sh(meanwhile);
        make(&host, &["network del lan"]);
        assert!(is_switch_up(&host), "{before}, {meanwhile}");
    }
}
