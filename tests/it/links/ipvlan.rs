//! ipvlan links, which share their NIC's MAC.

use super::nic_scene::{assert_two_way_transfer, setup_host_with_nic};
use crate::support::needs;

#[test]
fn l2_mode_connects_containers_to_each_other_and_the_lan() {
    if !needs("ipvlan") {
        return;
    }
    let (host, lan) = setup_host_with_nic();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    let before = host.snapshot();
    let attach = "attach netns:blue ipvlan:nic0 10.0.0.5/24 fd00::5/64";
    host.netpipe(attach).status(0).stderr("");
    host.netpipe("attach netns:red ipvlan:nic0 10.0.0.6/24 --mode l2").status(0);
    assert_two_way_transfer((&blue, "10.0.0.5"), (&lan, "10.0.0.1"));
    assert_two_way_transfer((&blue, "10.0.0.5"), (&red, "10.0.0.6"));
    assert!(blue.eventually_reaches("fd00::1"));
    let shown = host.netpipe("show netns:blue --json").status(0).json();
    assert_eq!(shown[0]["mac"], "02:00:00:00:00:10");
    assert_eq!(shown[0]["mode"], "l2");
    host.netpipe(attach).status(0).stdout_has("unchanged");
    host.netpipe("check").status(0);
    // The links follow a change of the NIC's MAC.
    host.sh("ip link set nic0 address 02:00:00:00:00:11");
    host.netpipe("check").status(0);
    host.sh("ip link set nic0 address 02:00:00:00:00:10");
    blue.sh("ip link del eth1");
    host.netpipe("check --repair").status(0);
    assert_two_way_transfer((&blue, "10.0.0.5"), (&lan, "10.0.0.1"));
    host.netpipe("detach netns:blue").status(0);
    host.netpipe("detach netns:red").status(0).stderr("");
    before.assert_same(&host.snapshot());
}

fn routed(mode: &str) {
    if !needs("ipvlan") {
        return;
    }
    let (host, lan) = setup_host_with_nic();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    // Nothing answers ARP in this mode, so the LAN needs static entries for the host's NIC.
    lan.sh("ip route add 10.1.0.0/24 dev eth0 && ip route add 10.2.0.0/24 dev eth0 && \
         ip neigh add 10.1.0.5 lladdr 02:00:00:00:00:10 dev eth0 && \
         ip neigh add 10.2.0.6 lladdr 02:00:00:00:00:10 dev eth0");
    let before = host.snapshot();
    let attach = format!("attach netns:blue ipvlan:nic0 10.1.0.5/24 --mode {mode} --default-route");
    let steps = host.netpipe(format!("{attach} --dry-run")).status(0).out;
    assert!(!steps.contains("arping"), "{steps}");
    host.netpipe(&attach).status(0).stderr("");
    host.netpipe(format!("attach netns:red ipvlan:nic0 10.2.0.6/24 --mode {mode} --default-route"))
        .status(0);
    // The host routes for the containers, so it needs a route to the LAN.
    host.sh("ip address add 10.0.0.2/24 dev nic0");
    assert_two_way_transfer((&blue, "10.1.0.5"), (&red, "10.2.0.6"));
    assert_two_way_transfer((&blue, "10.1.0.5"), (&lan, "10.0.0.1"));
    assert!(blue.sh("ip route").starts_with("default dev eth1"));
    host.netpipe(&attach).status(0).stdout_has("unchanged");
    host.netpipe("check").status(0);
    host.netpipe("attach netns:red ipvlan:nic0 none --mode l2")
        .status(3)
        .stderr_has("all ipvlans on a network interface have the same mode");
    // The mode is shared by all of a NIC's ipvlans, so a change and its repair affect them all.
    blue.sh("ip link set eth1 type ipvlan mode l2");
    host.netpipe("check").status(1).stdout_has(&format!("the mode of `eth1` is l2, not {mode}"));
    host.netpipe("check --repair").status(0);
    host.netpipe("check").status(0);
    host.sh("ip address del 10.0.0.2/24 dev nic0");
    host.netpipe("detach netns:blue").status(0);
    host.netpipe("detach netns:red").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn l3_mode_routes_container_traffic() {
    routed("l3");
}

#[test]
fn l3s_mode_routes_container_traffic() {
    routed("l3s");
}

#[test]
fn mixing_macvlan_and_ipvlan_is_refused_and_names_the_other_link() {
    if !needs("ipvlan") || !needs("macvlan") {
        return;
    }
    let (host, _lan) = setup_host_with_nic();
    let blue = host.add_container("blue");
    host.add_container("red");
    host.netpipe("attach netns:blue nic0 none").status(0);
    let before = host.snapshot();
    host.netpipe("attach netns:red ipvlan:nic0 10.0.0.6/24")
        .status(3)
        .stderr_has(
            "`nic0` has a macvlan (`eth1 of netns:blue`), and a network interface can have either \
             macvlans or ipvlans",
        )
        .stderr_has("netpipe detach netns:blue eth1");
    before.assert_same(&host.snapshot());
    // A removed container's link causes no conflict.
    host.remove_container(blue);
    host.netpipe("attach netns:red ipvlan:nic0 10.0.0.6/24").status(0);
    host.netpipe("detach netns:red").status(0);
    host.sh("ip link add mv0 link nic0 type macvlan");
    host.netpipe("attach netns:red ipvlan:nic0 10.0.0.6/24")
        .status(3)
        .stderr_has("`nic0` has a macvlan (`mv0 of the host`)");
    host.sh("ip link del mv0 && ip link add iv0 link nic0 type ipvlan");
    host.netpipe("attach netns:red nic0 10.0.0.6/24")
        .status(3)
        .stderr_has("`nic0` has an ipvlan (`iv0 of the host`)");
    host.netpipe("attach netns:red iv0 10.0.0.6/24")
        .status(3)
        .stderr_has("`iv0` is a link of kind ipvlan");
}

#[test]
fn repair_picks_the_right_one_of_two_ipvlans_in_a_container() {
    if !needs("ipvlan") {
        return;
    }
    let (host, _lan) = setup_host_with_nic();
    let blue = host.add_container("blue");
    for address in ["10.0.0.5/24", "10.0.1.5/24"] {
        host.netpipe(format!("attach netns:blue ipvlan:nic0 {address}")).status(0);
    }
    let before = host.snapshot();
    blue.sh("ip link set eth2 down && ip link set eth2 name other && ip link set other up");
    host.netpipe("check --repair").status(0);
    before.assert_same(&host.snapshot());
    host.netpipe("detach netns:blue eth1").status(0);
    assert!(blue.sh("ip address show eth2").contains("10.0.1.5/24"));
}
