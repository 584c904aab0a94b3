//! What `status` says of VLANs that do not pass a bridge's uplink.

use crate::support::{Container, Host, needs};

/// A host whose `eth0` leads to a switch with the gateways 10.10.0.1 and 10.20.0.1, in the VLANs 10 and 20.
fn host_at_switch() -> Host {
    let host = Host::new();
    let switch = host.add_container("switch");
    host.sh("ip link add eth0 up type veth peer name eth0 netns switch");
    switch.sh(
        "ip link set eth0 up && for id in 10 20; do \
         ip link add link eth0 name v$id up type vlan id $id && ip address add 10.$id.0.1/24 dev v$id; done",
    );
    host
}

fn attach(host: &Host, name: &str, arguments: &str) -> Container {
    let container = host.add_container(name);
    host.netpipe(format!("attach netns:{name} {arguments}")).status(0);
    container
}

/// Returns the text and the remedy of each problem with a VLAN.
fn list_problems(host: &Host) -> Vec<(String, String)> {
    let status = host.netpipe("status --json").json();
    let problems = status["problems"].as_array().unwrap().iter();
    let text = |problem: &serde_json::Value, key: &str| problem[key].as_str().unwrap().to_owned();
    problems
        .filter(|problem| problem["check"] == "bridges")
        .map(|problem| (text(problem, "what"), text(problem, "hint")))
        .collect()
}

const FILTERING_BRIDGE: &str = "ip link add br0 up type bridge vlan_filtering 1 mcast_snooping 0 && ip link set eth0 master br0";

#[test]
fn a_vlan_that_the_uplink_lacks_is_a_problem_unless_it_stays_on_the_host() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    let host = host_at_switch();
    host.sh(FILTERING_BRIDGE);
    // No gateway; a gateway with a record; one that has configured itself.
    attach(&host, "alone", "br0 10.30.0.5/24 --vlan 30");
    attach(&host, "router", "br0 10.40.0.1/24 --vlan 40");
    attach(&host, "client", "br0 10.40.0.5/24@10.40.0.1 --vlan 40");
    attach(&host, "own-router", "br0 none --vlan 50").sh("ip address add 10.50.0.1/24 dev eth1");
    attach(&host, "own-client", "br0 10.50.0.5/24@10.50.0.1 --vlan 50");
    attach(&host, "db", "br0 10.20.0.6/24 --vlan 20");
    let web = attach(&host, "web", "br0 10.20.0.5/24@10.20.0.1 --vlan 20");

    let [(what, fix)] = &list_problems(&host)[..] else {
        panic!("{:?}", list_problems(&host));
    };
    assert!(what.contains("`eth0`, the uplink of `br0`, lacks VLAN 20"), "{what}");
    host.netpipe(fix.strip_prefix("netpipe ").unwrap()).status(0);
    assert!(web.eventually_reaches("10.20.0.1"));
    assert_eq!(list_problems(&host), []);
}

#[test]
fn vlan_captured_by_a_subinterface_of_the_uplink_is_a_problem() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    let host = host_at_switch();
    host.sh(&format!(
        "{FILTERING_BRIDGE} && for id in 10 20; do ip link add link eth0 name eth0.$id up type vlan id $id; done"
    ));
    host.netpipe("vlan add br0 eth0 10,20").status(0);
    let web = attach(&host, "web", "br0 10.10.0.5/24 --vlan 10");

    let [(what, fix)] = &list_problems(&host)[..] else {
        panic!("{:?}", list_problems(&host));
    };
    assert!(what.contains("`eth0.10` takes VLAN 10 from `eth0`"), "{what}");
    host.sh(fix.rsplit_once(": ").unwrap().1);
    assert!(web.eventually_reaches("10.10.0.1"));
    assert_eq!(list_problems(&host), []);
}

#[test]
fn a_vlan_that_a_trunk_of_open_vswitch_lacks_is_a_problem() {
    let host = Host::new();
    host.start_ovs();
    host.sh("ip link add eth0 up type veth peer name far0 && ip link set far0 up");
    host.netpipe("bridge add ovs0 --port eth0").status(0);
    host.vsctl("set port eth0 trunks=10");
    attach(&host, "alone", "ovs0 10.30.0.5/24 --vlan 30");
    attach(&host, "web", "ovs0 10.20.0.5/24@10.20.0.1 --vlan 20");

    let [(what, fix)] = &list_problems(&host)[..] else {
        panic!("{:?}", list_problems(&host));
    };
    assert!(what.contains("`eth0`, the uplink of `ovs0`, lacks VLAN 20"), "{what}");
    host.vsctl(fix.strip_prefix("ovs-vsctl ").unwrap());
    assert_eq!(list_problems(&host), []);
}

#[test]
fn a_tagged_local_port_of_open_vswitch_raises_no_alarm() {
    let host = Host::new();
    host.start_ovs();
    host.sh("ip link add eth0 up type veth peer name far0 && ip link set far0 up");
    host.netpipe("bridge add ovs0 --port eth0").status(0);
    host.vsctl("set port eth0 trunks=10");
    attach(&host, "router", "ovs0 none --vlan 50").sh("ip address add 10.50.0.1/24 dev eth1");
    let client = attach(&host, "client", "ovs0 10.50.0.5/24@10.50.0.1 --vlan 50");
    host.vsctl("set port ovs0 tag=10");

    assert!(client.eventually_reaches("10.50.0.1"));
    assert_eq!(list_problems(&host), []);
}

#[test]
fn a_vlan_interface_of_the_host_that_its_bridge_cuts_off_is_a_problem() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    let host = host_at_switch();
    host.sh(FILTERING_BRIDGE);
    attach(&host, "web", "br0 10.30.0.5/24 --vlan 30");
    host.netpipe("vlan add br0 br0 30,40").status(0);
    host.sh("for id in 20 30 40; do ip link add link br0 name br0.$id up type vlan id $id && \
         ip address add 10.$id.0.2/24 dev br0.$id; done");
    // The administrator has turned filtering on, so the VLANs are the administrator's too.
    host.netpipe("check --repair").status(0);

    let [(what, fix)] = &list_problems(&host)[..] else {
        panic!("{:?}", list_problems(&host));
    };
    assert!(what.contains("`br0.20` gets no traffic"), "{what}");
    for command in fix.split(" && ") {
        host.netpipe(command.strip_prefix("netpipe ").unwrap()).status(0);
    }
    assert!(host.get_container("switch").eventually_reaches("10.20.0.2"));
    assert_eq!(list_problems(&host), []);
}
