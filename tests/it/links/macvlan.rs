//! macvlan links, which have their own MACs on a NIC.

use super::nic_scene::{assert_two_way_transfer, setup_host_with_nic};
use crate::dhcp::server::LoggingProcess;
use crate::support::needs;

#[test]
fn attaching_to_a_nic_creates_a_macvlan() {
    if !needs("macvlan") {
        return;
    }
    let (host, lan) = setup_host_with_nic();
    let blue = host.add_container("blue");
    let before = host.snapshot();
    host.netpipe("attach netns:blue nic0 10.0.0.5/24")
        .status(0)
        .stderr("")
        .stdout("attached: netns:blue eth1 in nic0 with 10.0.0.5/24\n");
    assert_two_way_transfer((&blue, "10.0.0.5"), (&lan, "10.0.0.1"));
    host.netpipe("list").status(0).stdout_has("up");
    host.netpipe("check").status(0);
    host.netpipe("attach netns:blue nic0 10.0.0.5/24").status(0).stdout_has("unchanged");
    host.netpipe("attach netns:blue nic0 fd00::5/64 -i eth1").status(0).stdout_has("extended");
    blue.sh("ip link del eth1");
    host.netpipe("list").status(0).stdout_has("missing");
    host.netpipe("check --repair").status(0);
    assert!(blue.eventually_reaches("10.0.0.1"));
    blue.sh("ip link set eth1 down && ip link set eth1 name other");
    host.netpipe("check --repair").status(0);
    assert!(blue.eventually_reaches("10.0.0.1"));
    host.netpipe("detach netns:blue").status(0).stderr("");
    before.assert_same(&host.snapshot());
}

#[test]
fn a_mac_that_a_foreign_macvlan_holds_is_named_as_the_cause() {
    if !needs("macvlan") {
        return;
    }
    let (host, _lan) = setup_host_with_nic();
    host.add_container("blue");
    host.add_container("red");
    host.sh(
        "ip link add old link nic0 netns red address 02:00:00:00:00:55 type macvlan mode bridge",
    );
    host.sh("ip -n red link set old up");

    host.netpipe("attach netns:blue nic0 10.0.0.5/24 --mac 02:00:00:00:00:55")
        .status(1)
        .stderr_has("another macvlan on it, has this MAC address");
}

#[test]
fn a_nic_may_be_in_a_vrf() {
    if !needs("macvlan") || !needs("vrf") {
        return;
    }
    let (host, lan) = setup_host_with_nic();
    let blue = host.add_container("blue");
    host.sh("ip link add vrf1 type vrf table 10 && ip link set vrf1 up");
    host.sh("ip link set nic0 master vrf1");
    let before = host.snapshot();
    host.netpipe("attach netns:blue nic0 10.0.0.5/24").status(0);
    assert_two_way_transfer((&blue, "10.0.0.5"), (&lan, "10.0.0.1"));
    host.netpipe("check").status(0);
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn gc_cleans_up_the_macvlan_of_a_removed_container() {
    if !needs("macvlan") {
        return;
    }
    let (host, _lan) = setup_host_with_nic();
    let before = host.snapshot();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue macvlan:nic0 10.0.0.5/24").status(0);
    host.remove_container(blue);
    host.netpipe("gc").status(0).stderr("");
    before.assert_same(&host.snapshot());
}

#[test]
fn a_stale_macvlan_in_a_namespace_kept_alive_by_others_is_deleted() {
    if !needs("macvlan") {
        return;
    }
    for command in ["check --repair", "detach netns:vpn", "gc"] {
        let (host, lan) = setup_host_with_nic();
        let old = host.add_container("vpn");
        host.netpipe("attach netns:vpn nic0 10.0.0.5/24").status(0);
        // A sidecar keeps the old namespace, while the container restarts with a new one.
        host.sh(&format!("ln -s {} /run/netns/sidecar", old.netns_path()));
        let new = host.add_container("vpn");
        host.netpipe(command).status(0);
        assert!(!old.sh("ip -br link").contains("eth1"), "{command}");
        match command {
            "check --repair" => assert!(new.eventually_reaches("10.0.0.1")),
            _ => assert!(!lan.reaches("10.0.0.5"), "{command}"),
        }
    }
}

#[test]
fn repair_waits_for_the_macvlan_of_a_dying_namespace() {
    if !needs("macvlan") {
        return;
    }
    let (host, _lan) = setup_host_with_nic();
    let old = host.add_container("vpn");
    host.netpipe("attach netns:vpn nic0 10.0.0.5/24 --no-probe").status(0);
    // A namespace without a name or a process simulates one that the kernel has not cleaned up yet.
    let ending = std::fs::File::open(old.netns_path()).unwrap();
    host.remove_container(old);
    let new = host.add_container("vpn");
    let repair = LoggingProcess::start(host.command("check --repair -vv"));
    repair.wait_for_line("eth1 up");
    drop(ending);
    repair.assert_exits_with(0);
    assert!(new.eventually_reaches("10.0.0.1"));
}

#[test]
fn a_nic_is_found_by_its_mac_address() {
    if !needs("macvlan") {
        return;
    }
    let (host, _lan) = setup_host_with_nic();
    let blue = host.add_container("blue");
    // A bridge that inherited the NIC's MAC must not be selected by that MAC.
    host.sh("ip link add br9 type bridge && ip link add nic1 type veth peer name nic2 && \
         ip link set nic1 address 02:00:00:00:00:20 && ip link set nic1 master br9");
    host.netpipe("attach netns:blue mac:02:00:00:00:00:10 10.0.0.5/24")
        .status(0)
        .stdout_has("in nic0");
    assert!(blue.eventually_reaches("10.0.0.1"));
    host.netpipe("attach netns:blue macvlan:mac:02:00:00:00:00:10 10.0.0.5/24")
        .status(0)
        .stdout_has("unchanged");
    host.netpipe("attach netns:blue macvlan:mac:02:00:00:00:00:20 none --dry-run")
        .status(3)
        .stderr_has("`nic1` is a port of the bridge `br9`");
    host.sh("ip link set nic2 address 02:00:00:00:00:10");
    host.netpipe("attach netns:blue mac:02:00:00:00:00:10 none")
        .status(3)
        .stderr_has("nic0")
        .stderr_has("nic2");
}

#[test]
fn attach_warns_about_a_nic_that_is_down() {
    if !needs("macvlan") {
        return;
    }
    let (host, _lan) = setup_host_with_nic();
    host.add_container("blue");
    host.sh("ip link set nic0 down");
    host.netpipe("attach netns:blue nic0 10.0.0.5/24")
        .status(0)
        .stderr_has("`nic0` is down, so no traffic passes");
}

#[test]
fn a_macvlan_inherits_the_nics_mtu_and_cannot_exceed_it() {
    if !needs("macvlan") {
        return;
    }
    let (host, lan) = setup_host_with_nic();
    let blue = host.add_container("blue");
    host.sh("ip link set nic0 mtu 9000");
    lan.sh("ip link set eth0 mtu 9000");
    host.netpipe("attach netns:blue nic0 10.0.0.5/24").status(0);
    assert!(blue.sh("ip link show eth1").contains("mtu 9000"));
    blue.sh("ping -n -q -c 1 -W 2 -M do -s 8900 10.0.0.1");
    host.netpipe("detach netns:blue").status(0);
    let before = host.snapshot();
    host.netpipe("attach netns:blue nic0 10.0.0.5/24 --mtu 9001")
        .status(2)
        .stderr_has("an MTU of 9001 is larger than that of `nic0`, which is 9000");
    before.assert_same(&host.snapshot());
}
