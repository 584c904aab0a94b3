//! `netpipe bridge` on Open vSwitch, with a private database and daemon.

use crate::support::{Host, needs};

fn host() -> Host {
    let host = Host::new();
    host.start_ovs();
    host
}

/// Adds leftover ports of ovs-docker and of pipework, whose containers are gone.
fn ports_of_others(host: &Host) {
    host.sh("ip link add 0123456789abc_l type veth peer name x0 && \
         ip link add veth1pl4242 type veth peer name x1");
    host.vsctl(
        "add-br ovs9 -- set Bridge ovs9 datapath_type=netdev \
         -- add-port ovs9 0123456789abc_l -- set Interface 0123456789abc_l \
         external_ids:container_id=web external_ids:container_iface=eth1 \
         -- add-port ovs9 veth1pl4242 tag=30",
    );
    host.sh("ip link del 0123456789abc_l && ip link del veth1pl4242");
}

#[test]
fn a_bridge_is_created_shown_and_removed() {
    let host = host();
    let before = host.snapshot();
    host.netpipe("bridge add ovs0 --address 10.0.0.1/24 --mtu 1400")
        .status(0)
        .stdout("created: bridge ovs0\n");
    let shown = host.netpipe("bridge show ovs0 --json").json();
    assert_eq!(shown["kind"], "ovs");
    assert_eq!(shown["owned"], true);
    assert_eq!(shown["up"], true);
    assert_eq!(shown["mtu"], 1400);
    assert_eq!(shown["addresses"][0], "10.0.0.1/24");
    let mac = shown["mac"].clone();
    host.netpipe("bridge add ovs0 --address 10.0.0.1/24 --mtu 1400")
        .status(0)
        .stdout("there already: bridge ovs0\n");
    let table = host.netpipe("bridge list").status(0).out;
    assert!(table.contains("ovs0    ovs "), "{table}");
    host.netpipe("bridge show ovs0").status(0).stdout_has("Open vSwitch, datapath");
    host.netpipe("bridge del ovs0").status(0).stdout("removed: bridge ovs0\n");
    before.assert_same(&host.snapshot());
    host.netpipe("bridge del ovs0").status(0).stdout("not there: bridge ovs0\n");
    host.netpipe("bridge add ovs0").status(0);
    assert_eq!(host.netpipe("bridge show ovs0 --json").json()["mac"], mac);
}

#[test]
fn an_explicit_bridge_kind_overrides_the_name() {
    let host = host();
    host.netpipe("bridge add ovs:lan").status(0);
    host.netpipe("bridge add wan --ovs --datapath netdev").status(0);
    host.netpipe("bridge add bridge:ovs5").status(0);
    let kind = |name: &str| host.netpipe(["bridge", "show", name, "--json"]).json()["kind"].clone();
    assert_eq!(kind("lan"), "ovs");
    assert_eq!(kind("wan"), "ovs");
    assert_eq!(kind("ovs5"), "bridge");
    let shown = host.netpipe("bridge show wan --json").json();
    assert_eq!(shown["datapath"], "netdev");
    host.netpipe("bridge add wan --ovs --datapath netdev").status(0);
}

#[test]
fn ports_are_added_and_released_unchanged() {
    let host = host();
    host.sh("ip link add port0 type veth peer name x");
    let before = host.snapshot();
    host.netpipe("bridge add ovs0 --port port0").status(0);
    assert_eq!(host.vsctl("list-ports ovs0"), "port0\n");
    host.netpipe("bridge add ovs1 --port port0")
        .status(3)
        .stderr_has("`port0` is already a port of the Open vSwitch bridge `ovs0`")
        .stderr_has("hint: remove it from the bridge first: ovs-vsctl del-port port0");
    host.netpipe("bridge del ovs0").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn add_and_del_refuse_a_foreign_bridge() {
    let host = host();
    host.vsctl("add-br ovs0 -- set Bridge ovs0 datapath_type=netdev");
    let before = host.snapshot();
    host.netpipe("bridge add ovs0")
        .status(3)
        .stderr_has("Open vSwitch bridge `ovs0` already exists, and is not managed by netpipe");
    host.netpipe("bridge del ovs0")
        .status(3)
        .stderr_has("it is not managed by netpipe, so it was not removed")
        .stderr_has("hint: remove it yourself: ovs-vsctl del-br ovs0");
    before.assert_same(&host.snapshot());
}

#[test]
fn del_refuses_a_bridge_with_a_foreign_internal_port() {
    let host = host();
    host.netpipe("bridge add ovs0").status(0);
    host.vsctl("add-port ovs0 inner0 -- set Interface inner0 type=internal");
    host.netpipe("bridge del ovs0")
        .status(3)
        .stderr_has("its port `inner0`, of type internal, would be deleted with it")
        .stderr_has("hint: remove it from the bridge first: ovs-vsctl del-port inner0");
}

#[test]
fn show_names_the_tool_that_created_each_port() {
    let host = host();
    ports_of_others(&host);
    host.netpipe("bridge show ovs9")
        .status(0)
        .stdout_has("0123456789abc_l (ovs-docker: eth1 of container web; its link no longer exists")
        .stdout_has(
            "veth1pl4242 (VLAN 30; pipework: eth1 of process 4242; its link no longer exists",
        );
    let shown = host.netpipe("bridge show ovs9 --json").json();
    assert_eq!(shown["owned"], false);
    assert_eq!(shown["port_details"][1]["tool"], "pipework");
    assert_eq!(shown["port_details"][1]["gone"], true);
    assert_eq!(shown["port_details"][1]["tag"], 30);
}

#[test]
fn dry_run_commands_create_the_same_bridge() {
    let host = host();
    let before = host.snapshot();
    let out = host.netpipe("bridge add ovs0 --dry-run").status(0).out;
    before.assert_same(&host.snapshot());
    assert!(out.contains(" add-br ovs0 -- set Bridge ovs0"), "{out}");
    host.sh(&out);
    let by_hand = host.snapshot();
    host.vsctl("del-br ovs0");
    host.netpipe("bridge add ovs0").status(0);
    by_hand.assert_same_kernel(&host.snapshot());
}

#[test]
fn kernel_datapath_is_used_if_available() {
    if !needs("openvswitch") {
        return;
    }
    let host = host();
    host.netpipe("bridge add ovs0").status(0);
    let shown = host.netpipe("bridge show ovs0 --json").json();
    assert_eq!(shown["datapath"], "system");
    host.sh("ip -d link show ovs0 | grep -q openvswitch");
}

#[test]
fn a_stopped_vswitchd_is_reported_and_add_is_rolled_back() {
    let host = Host::new();
    host.start_ovsdb();
    let before = host.snapshot();
    host.netpipe("bridge add ovs0")
        .status(1)
        .stderr_has("ovs-vswitchd has not configured `ovs0` within 10 s")
        .stderr_has("hint: check that ovs-vswitchd is running");
    before.assert_same(&host.snapshot());
    // The restarted daemon catches up, and does not block a removal for ever.
    host.set_vswitchd_running(true);
    host.netpipe("bridge add ovs0").status(0);
    host.set_vswitchd_running(false);
    host.netpipe("bridge del ovs0").status(0);
    assert_eq!(host.vsctl("list-br"), "");
}

#[test]
fn doctor_reports_the_state_of_open_vswitch() {
    let host = Host::new();
    let told = |host: &Host| {
        let all =
            serde_json::from_str::<serde_json::Value>(&host.netpipe("doctor --json").out).unwrap();
        let all = all.as_array().unwrap().clone();
        let mut of_it = all.into_iter().filter(|one| one["check"] == "Open vSwitch");
        of_it.next().unwrap()
    };
    assert_eq!(told(&host)["status"], "info");
    host.start_ovsdb();
    assert_eq!(told(&host)["fix"], "start ovs-vswitchd");
    host.set_vswitchd_running(true);
    assert_eq!(told(&host)["status"], "ok");
    std::fs::remove_file(host.directory().join("ovs/db.sock")).unwrap();
    std::fs::write(host.directory().join("ovs/db.sock"), "").unwrap();
    assert_eq!(told(&host)["status"], "warn");
}
