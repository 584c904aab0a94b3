//! `--host-shim`: the link through which the host reaches its own containers on a NIC.

use super::nic_scene::setup_host_with_nic;
use crate::support::{Container, Host, needs, tcp_transfer};

/// A host with its own addresses on the NIC, and the LAN.
fn on_the_lan() -> (Host, Container) {
    let (host, lan) = setup_host_with_nic();
    host.sh("ip address add 10.0.0.2/24 dev nic0 && ip address add fd00::2/64 dev nic0 nodad");
    (host, lan)
}

fn reaches(host: &Host, address: &str) -> bool {
    let run = host.try_sh(&format!("ping -n -q -c 1 -W 1 {address}"));
    run.code() == Some(0)
}

fn shim(host: &Host) -> Option<String> {
    let shown = host.netpipe("show netns:blue --json").status(0).json();
    shown[0]["host_shim"].as_str().map(str::to_owned)
}

fn reaches_with_a_shim_alone(link: &str) {
    let (host, lan) = on_the_lan();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    let before = host.snapshot();
    let attach = format!("attach netns:blue {link} 10.0.0.5/24 fd00::5/64");
    host.netpipe(&attach).status(0);
    assert!(!reaches(&host, "10.0.0.5") && !blue.reaches("10.0.0.2"));
    host.netpipe(format!("{attach} -i eth1 --host-shim")).status(0).stderr("");
    for _ in 0..2 {
        for address in ["10.0.0.5", "fd00::5"] {
            assert!(reaches(&host, address), "{address}");
            tcp_transfer::assert_transfers(host.namespaces(), blue.namespaces(), address);
        }
        for address in ["10.0.0.2", "fd00::2"] {
            assert!(blue.eventually_reaches(address), "{address}");
            tcp_transfer::assert_transfers(blue.namespaces(), host.namespaces(), address);
        }
        // The container sends first, with empty neighbour caches.
        blue.sh("ip neigh flush all");
        host.sh("ip neigh flush all");
        assert!(blue.eventually_reaches("10.0.0.2") && blue.eventually_reaches("fd00::2"));
    }
    // The LAN still sees the host at the NIC's MAC.
    lan.sh("ip neigh flush all");
    assert!(lan.eventually_reaches("10.0.0.2") && lan.eventually_reaches("fd00::2"));
    let known = lan.sh("ip neigh show 10.0.0.2; ip neigh show fd00::2");
    assert_eq!(known.matches("02:00:00:00:00:10").count(), 2, "{known}");
    assert!(reaches(&host, "10.0.0.1") && blue.eventually_reaches("10.0.0.1"));
    let name = shim(&host).unwrap();
    assert!(name.len() <= 15);
    host.netpipe("check").status(0);
    host.netpipe(format!("attach netns:red {link} 10.0.0.6/24 --host-shim")).status(0);
    host.netpipe(format!("attach netns:red {link} 10.0.0.7/24 -i eth1"))
        .status(0)
        .stdout_has("extended");
    assert!(
        reaches(&host, "10.0.0.6")
            && reaches(&host, "10.0.0.7")
            && red.eventually_reaches("10.0.0.2")
    );
    host.netpipe("detach netns:blue").status(0).stderr("");
    assert!(!reaches(&host, "10.0.0.5") && reaches(&host, "10.0.0.6"));
    host.sh(&format!("ip link show {name}"));
    let printed = host.netpipe("detach netns:red --dry-run").status(0).out;
    assert!(printed.contains(&format!("ip link del {name}")), "{printed}");
    host.netpipe("detach netns:red").status(0).stderr("");
    before.assert_same(&host.snapshot());
}

#[test]
fn host_reaches_macvlans_only_with_a_shim() {
    if needs("macvlan") {
        reaches_with_a_shim_alone("nic0");
    }
}

#[test]
fn host_reaches_ipvlans_only_with_a_shim() {
    if needs("ipvlan") {
        reaches_with_a_shim_alone("ipvlan:nic0");
    }
}

#[test]
fn check_reports_and_repairs_shim_drift() {
    if !needs("macvlan") {
        return;
    }
    let (host, _lan) = on_the_lan();
    let _blue = host.add_container("blue");
    host.netpipe("attach netns:blue nic0 10.0.0.5/24 fd00::5/64 --host-shim").status(0);
    let name = shim(&host).unwrap();
    let before = host.snapshot();
    for (damage, says) in [
        (format!("ip link del {name}"), "is missing or down"),
        (format!("ip link set {name} down"), "is missing or down"),
        (format!("ip route del 10.0.0.5 dev {name}"), "no route to 10.0.0.5"),
        (format!("ip -6 route del fd00::5 dev {name}"), "no route to fd00::5"),
    ] {
        host.sh(&damage);
        host.netpipe("check").status(1).stdout_has(says);
        host.netpipe("check --repair").status(0);
        assert!(reaches(&host, "10.0.0.5") && reaches(&host, "fd00::5"), "{damage}");
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn shim_is_removed_with_the_last_container() {
    if !needs("macvlan") {
        return;
    }
    let (host, _lan) = on_the_lan();
    let before = host.snapshot();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    for (name, address) in [("blue", "10.0.0.5/24"), ("red", "10.0.0.6/24")] {
        host.netpipe(format!("attach netns:{name} nic0 {address} --host-shim")).status(0);
    }
    let name = shim(&host).unwrap();
    host.remove_container(blue);
    host.netpipe("gc").status(0);
    assert!(!host.sh("ip route").contains("10.0.0.5"));
    host.sh(&format!("ip link show {name}"));
    host.remove_container(red);
    host.netpipe("gc").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn gc_removes_an_unused_shim_without_records() {
    if !needs("macvlan") {
        return;
    }
    let (host, _lan) = on_the_lan();
    let blue = host.add_container("blue");
    let before = host.snapshot();
    host.netpipe("attach netns:blue nic0 10.0.0.5/24 --host-shim").status(0);
    let name = shim(&host).unwrap();
    for entry in std::fs::read_dir(host.state_dir()).unwrap().flatten() {
        if entry.file_name() != "id" && entry.file_type().unwrap().is_file() {
            std::fs::remove_file(entry.path()).unwrap();
        }
    }
    host.sh("rm -r /run/netpipe/journal");
    host.netpipe("gc").status(0).stdout("nothing to collect\n");
    blue.sh("ip link del eth1");
    host.netpipe("gc").status(0).stdout_has(&format!("link {name}: removed"));
    before.assert_same_kernel(&host.snapshot());
}
