//! Bridges that are created and removed by explicit commands.

use serde_json::json;

use crate::support::Host;

#[test]
fn add_creates_the_requested_bridge_and_del_removes_it() {
    let host = Host::new();
    host.sh("ip link add port0 type veth peer name port1");
    let before = host.snapshot();
    host.netpipe(
        "bridge add lan0 --address 10.0.0.1/24 --address fd00::1/64 --mtu 1400 \
         --mac 02:00:00:00:00:07 --stp --port port0",
    )
    .status(0)
    .stdout("created: bridge lan0\n")
    .stderr("");
    let shown = host.netpipe("bridge show lan0 --json").status(0).json();
    let expected = json!({
        "name": "lan0", "kind": "bridge", "mac": "02:00:00:00:00:07", "mtu": 1400, "up": true, "stp": true,
        "owned": true, "vlan_filtering": false, "vlan_protocol": "802.1Q",
        // A kernel without VLAN filtering has no default PVID.
        "default_pvid": shown["default_pvid"].clone(),
        "addresses": ["10.0.0.1/24", "fd00::1/64"], "ports": ["port0"],
    });
    assert_eq!(shown, expected);
    host.netpipe("bridge show lan0")
        .status(0)
        .stdout_has("spanning tree")
        .stdout_has("10.0.0.1/24,fd00::1/64");
    host.netpipe("bridge del lan0").status(0).stdout("removed: bridge lan0\n");
    before.assert_same(&host.snapshot());
    host.netpipe("bridge del lan0").status(0).stdout("not there: bridge lan0\n");
}

#[test]
fn a_repeat_changes_only_the_options_that_it_names() {
    let host = Host::new();
    host.netpipe("bridge add lan0 --address 10.0.0.1/24 --mtu 1400").status(0);
    let before = host.snapshot();
    host.netpipe("bridge add lan0 --address 10.0.0.1/24 --mtu 1400")
        .status(0)
        .stdout("there already: bridge lan0\n");
    before.assert_same(&host.snapshot());

    for (options, difference) in [
        ("--mtu 9000", "its MTU is 1400, not 9000"),
        ("--mac 02:00:00:00:00:01", "its MAC is the default, not 02:00:00:00:00:01"),
        ("--stp", "its STP is off"),
    ] {
        host.netpipe(format!("bridge add lan0 {options}")).status(0).stdout_has(difference);
    }
    host.netpipe(
        "bridge add lan0 --address 10.0.0.1/24 --mtu 9000 --mac 02:00:00:00:00:01 --stp --exact",
    )
    .status(0)
    .stdout("there already: bridge lan0\n");
}

#[test]
fn add_turns_an_automatic_bridge_into_a_permanent_one() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.netpipe("bridge add br0").status(0);
    host.netpipe("detach netns:blue").status(0);
    host.sh("ip link show br0");
    host.netpipe("gc").status(0);
    host.sh("ip link show br0");
    host.netpipe("bridge del br0").status(0);
    host.try_sh("ip link show br0").status(1);
}

#[test]
fn del_refuses_a_bridge_in_use() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("bridge add lan0").status(0);
    host.netpipe("attach netns:blue lan0 10.0.0.5/24").status(0);
    let before = host.snapshot();
    host.netpipe("bridge del lan0")
        .status(3)
        .stderr_has("attachments use it")
        .stderr_has("hint: see `netpipe list`; detach them first");
    before.assert_same(&host.snapshot());
}

#[test]
fn add_and_del_refuse_a_foreign_bridge() {
    let host = Host::new();
    host.sh("ip link add br0 address 02:00:00:00:00:01 type bridge");
    let before = host.snapshot();
    host.netpipe("bridge del br0")
        .status(3)
        .stderr_has("it is not managed by netpipe, so it was not removed");
    host.netpipe("bridge add br0")
        .status(3)
        .stderr_has("bridge `br0` already exists, and is not managed by netpipe");
    before.assert_same(&host.snapshot());
    host.netpipe("bridge list --json").status(0).stdout_has("\"owned\": false");
}

#[test]
fn add_refuses_missing_ports_and_ports_of_another_bridge() {
    let host = Host::new();
    host.sh("ip link add br9 address 02:00:00:00:00:01 type bridge && \
         ip link add port0 type veth peer name x && ip link set port0 master br9");
    let before = host.snapshot();
    host.netpipe("bridge add lan0 --port none0")
        .status(4)
        .stderr_has("no such link on this host: none0");
    host.netpipe("bridge add lan0 --port port0")
        .status(3)
        .stderr_has("`port0` is already a port of another device")
        .stderr_has("hint: remove it from the bridge first: ip link set port0 nomaster");
    before.assert_same(&host.snapshot());
}

#[test]
fn default_mac_is_stable_and_independent_of_ports() {
    let host = Host::new();
    let mac = || host.netpipe("bridge show lan0 --json").json()["mac"].clone();
    host.netpipe("bridge add lan0").status(0);
    let first = mac();
    host.sh("ip link add port0 address 00:00:00:00:00:01 type veth peer name x && \
         ip link set port0 master lan0");
    assert_eq!(mac(), first);
    host.netpipe("bridge del lan0").status(0);
    host.netpipe("bridge add lan0").status(0);
    assert_eq!(mac(), first);
}

#[test]
fn a_ports_mtu_does_not_change_the_bridge_mtu() {
    let host = Host::new();
    host.sh("ip link add port0 mtu 1300 type veth peer name x");
    host.netpipe("bridge add lan0 --mtu 1400 --port port0").status(0);
    let shown = host.netpipe("bridge show lan0 --json").json();
    assert_eq!(shown["mtu"], 1400);
}

#[test]
fn list_prints_a_table() {
    let host = Host::new();
    host.netpipe("bridge add lan0 --address 10.0.0.1/24").status(0);
    let table = host.netpipe("bridge list").status(0).out;
    let head = table.lines().next().unwrap();
    let columns: Vec<_> = head.split_whitespace().collect();
    assert_eq!(
        columns,
        ["BRIDGE", "KIND", "MAC", "MTU", "STATE", "OWNER", "VLANS", "ADDRESSES", "PORTS"]
    );
    assert!(table.contains("10.0.0.1/24"), "{table}");
}

#[test]
fn add_refuses_the_address_of_an_attached_container() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.1/24").status(0);
    let before = host.snapshot();
    for option in ["", "--dry-run"] {
        host.netpipe(format!("bridge add br0 --address 10.0.0.1/24 {option}"))
            .status(3)
            .stderr_has("`eth1` of `netns:blue` has the address 10.0.0.1");
    }
    before.assert_same(&host.snapshot());
    host.netpipe("bridge add br0 --address 10.0.0.254/24").status(0);
}

#[test]
fn add_accepts_the_address_of_a_removed_container() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.1/24").status(0);
    blue.sh("ip link del eth1");
    host.remove_container(blue);
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
}

#[test]
fn apply_moves_an_address_from_a_container_to_its_bridge() {
    let host = Host::new();
    host.add_container("blue");
    let file = host.directory().join("lab.yaml");
    for (own, blue) in [("", 1), ("address: 10.0.0.1/24", 5)] {
        let text = format!(
            "version: 1\nname: lab\nbridges: {{br0: {{{own}}}}}\n\
             attachments:\n  netns:blue:\n    - {{link: br0, ifname: eth1, address: 10.0.0.{blue}/24}}\n"
        );
        std::fs::write(&file, text).unwrap();
        host.netpipe(format!("apply --prune -f {}", file.display())).status(0);
    }
    assert!(host.get_container("blue").reaches("10.0.0.1"));
}
