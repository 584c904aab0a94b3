//! `netpipe vlan`: the VLANs of bridges and their ports.

use serde_json::json;

use crate::support::{Host, needs, needs_no};

/// A host with a bridge of netpipe's that has two ports, `port0` and `port1`.
fn host(options: &str) -> Host {
    let host = Host::new();
    host.sh("for n in 0 1; do ip link add port$n type veth peer name far$n; done");
    host.netpipe(format!("bridge add br0 --port port0 --port port1 {options}")).status(0);
    host
}

/// A port's VLANs as the kernel reports them, on one line.
fn vlans(host: &Host, port: &str) -> String {
    let text = host.sh(&format!("bridge -compressvlans vlan show dev {port}"));
    let words = text.lines().skip(1).map(|line| {
        let words: Vec<_> = line.split_whitespace().collect();
        words.join(" ").replace(&format!("{port} "), "")
    });
    words.collect::<Vec<_>>().join("; ")
}

#[test]
fn a_kernel_without_vlan_filtering_is_reported_and_nothing_changes() {
    let host = Host::new();
    host.netpipe("bridge add br0").status(0);
    if !needs_no("vlan_filtering") {
        return;
    }
    let before = host.snapshot();
    for command in [
        "bridge add br0 --vlan-filtering",
        "bridge add br1 --vlan-filtering",
        "bridge add br1 --vlan-filtering --vlan-protocol 802.1ad",
        "vlan add br0 br0 10",
    ] {
        host.netpipe(command)
            .status(1)
            .stderr_has("kernel has no bridge VLAN filtering")
            .stderr_has("CONFIG_BRIDGE_VLAN_FILTERING");
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn bridge_add_creates_a_vlan_filtering_bridge() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    let before = host.snapshot();
    host.netpipe("bridge add br0 --vlan-filtering --vlan-protocol 802.1ad --dry-run")
        .status(0)
        .stdout_has("ip link set br0 type bridge vlan_protocol 802.1ad\n")
        .stdout_has("ip link set br0 type bridge vlan_filtering 1\n");
    before.assert_same(&host.snapshot());
    host.netpipe("bridge add br0 --vlan-filtering").status(0);
    host.netpipe("bridge add br1 --vlan-filtering --vlan-protocol 802.1ad").status(0);
    for (name, protocol) in [("br0", "802.1Q"), ("br1", "802.1ad")] {
        let shown = host.netpipe(format!("bridge show {name} --json")).json();
        assert_eq!(shown["vlan_filtering"], true);
        assert_eq!(shown["vlan_protocol"], protocol);
        assert_eq!(shown["default_pvid"], 1);
        host.netpipe(format!("bridge show {name}"))
            .stdout_has(&format!("vlans       {protocol}\n"));
    }
    host.netpipe("bridge add br0 --vlan-filtering").status(0).stdout("there already: bridge br0\n");
    host.netpipe("bridge add br0 --vlan-filtering --vlan-protocol 802.1ad")
        .status(0)
        .stdout_has("its VLAN filtering is 802.1Q, not 802.1ad");
    host.netpipe("bridge add br0 --vlan-filtering").status(0).stdout("there already: bridge br0\n");
}

#[test]
fn enabling_filtering_later_keeps_ports_connected() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = host("--address 10.0.0.1/24");
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    for (nth, container) in [&blue, &red].into_iter().enumerate() {
        host.sh(&format!(
            "ip link set port{nth} up; ip link set far{nth} netns {}",
            container.netns_path()
        ));
        container.sh(&format!(
            "ip link set far{nth} up; ip address add 10.0.0.{}/24 dev far{nth}",
            nth + 2
        ));
    }
    assert!(blue.eventually_reaches("10.0.0.3") && blue.eventually_reaches("10.0.0.1"));
    host.netpipe("bridge add br0 --vlan-filtering").status(0);
    assert_eq!(vlans(&host, "port0"), "1 PVID Egress Untagged");
    assert!(blue.eventually_reaches("10.0.0.3") && red.eventually_reaches("10.0.0.1"));
}

#[test]
fn a_port_that_would_be_cut_off_is_named() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = host("");
    for port in ["port0", "port1"] {
        host.sh(&format!("bridge vlan del dev {port} vid 1"));
    }
    let before = host.snapshot();
    host.netpipe("bridge add br0 --vlan-filtering")
        .status(3)
        .stderr_has("its port `port0` would be cut off: it is not in VLAN 1, untagged")
        .stderr_has("hint: add it to a VLAN: netpipe vlan add br0 port0 1 --pvid --untagged");
    before.assert_same(&host.snapshot());
    // Following the hint works, one port at a time.
    host.netpipe("vlan add br0 port0 1 --pvid --untagged")
        .status(0)
        .stderr_has("warning: VLAN filtering stays off")
        .stderr_has("`port1` would be cut off");
    let filtering = || host.netpipe("bridge show br0 --json").json()["vlan_filtering"].clone();
    assert_eq!(filtering(), false);
    host.netpipe("vlan add br0 port1 1 --pvid --untagged").status(0).stderr("");
    assert_eq!(filtering(), true);
}

#[test]
fn add_and_del_change_vlans_and_are_idempotent() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = host("--vlan-filtering");
    let before = host.snapshot();
    host.netpipe("vlan add br0 port0 10,20-29 --dry-run").status(0).stdout(
        "bridge vlan add dev port0 vid 10\n\
             bridge vlan add dev port0 vid 20-29\n",
    );
    before.assert_same(&host.snapshot());
    host.netpipe("vlan add br0 port0 10,20-29")
        .status(0)
        .stdout("added: port0 of br0, VLANs 10,20-29\n");
    assert_eq!(vlans(&host, "port0"), "1 PVID Egress Untagged; 10; 20-29");
    let added = host.snapshot();
    host.netpipe("vlan add br0 port0 25,10")
        .status(0)
        .stdout("unchanged: port0 of br0, VLANs 10,25\n");
    added.assert_same(&host.snapshot());
    host.netpipe("vlan add br0 port0 5 --pvid --untagged --json").status(0);
    assert_eq!(vlans(&host, "port0"), "5 PVID Egress Untagged; 10; 20-29");
    host.netpipe("vlan del br0 port0 1,5").status(0);
    host.netpipe("vlan del br0 port0 20-25").status(0);
    assert_eq!(vlans(&host, "port0"), "10; 26-29");
    host.netpipe("vlan del br0 port0 1-4094 --dry-run").status(0).stdout(
        "bridge vlan del dev port0 vid 10\n\
             bridge vlan del dev port0 vid 26-29\n",
    );
    host.netpipe("vlan del br0 port0 1-4094")
        .status(0)
        .stdout("removed: port0 of br0, VLANs 1-4094\n");
    host.netpipe("vlan del br0 port0 10").status(0).stdout("unchanged: port0 of br0, VLANs 10\n");
    host.netpipe("vlan add br0 port0 1 --pvid --untagged").status(0);
    before.assert_same_kernel(&host.snapshot());
    // All VLANs at once, including the PVID.
    host.netpipe("vlan add br0 port0 1-4094 --untagged").status(0);
    assert_eq!(vlans(&host, "port0"), "1 PVID Egress Untagged; 2-4094 Egress Untagged");
}

#[test]
fn add_does_not_silently_drop_the_untagged_flag() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = host("--vlan-filtering");
    let before = host.snapshot();
    host.netpipe("vlan add br0 port0 1-10")
        .status(3)
        .stderr_has("it is already in VLAN 1, untagged")
        .stderr_has(
            "hint: pass --untagged too, or remove the VLAN first: netpipe vlan del br0 port0 1",
        );
    before.assert_same(&host.snapshot());
}

#[test]
fn vlans_can_be_added_to_the_bridge_itself() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = host("--vlan-filtering");
    let before = host.snapshot();
    host.netpipe("vlan add br0 br0 10,20").status(0).stdout("added: br0 of br0, VLANs 10,20\n");
    assert_eq!(vlans(&host, "br0"), "1 PVID Egress Untagged; 10; 20");
    host.netpipe("vlan add br0 br0 10,20 --dry-run").status(0).stdout("");
    host.netpipe("vlan del br0 br0 10,20 --dry-run").status(0).stdout(
        "bridge vlan del dev br0 vid 10 self\n\
             bridge vlan del dev br0 vid 20 self\n",
    );
    host.netpipe("vlan del br0 br0 10,20").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_foreign_bridge_gets_only_explicitly_requested_changes() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    host.sh("ip link add br9 type bridge && ip link add port0 type veth peer name far0 && \
         ip link set port0 master br9");
    let before = host.snapshot();
    host.netpipe("vlan add br9 port0 10")
        .status(3)
        .stderr_has("`br9` has VLAN filtering off, and it is not managed by netpipe")
        .stderr_has("hint: turn it on yourself: ip link set br9 type bridge vlan_filtering 1");
    before.assert_same(&host.snapshot());
    host.sh("ip link set br9 type bridge vlan_filtering 1");
    host.netpipe("vlan add br9 port0 10").status(0);
    assert_eq!(vlans(&host, "port0"), "1 PVID Egress Untagged; 10");
    let before = host.snapshot();
    host.netpipe("vlan del br9 port0 1-10")
        .status(3)
        .stderr_has("VLAN 1 is its PVID, and the bridge is not managed by netpipe")
        .stderr_has("hint: pass --pvid to remove it anyway");
    before.assert_same(&host.snapshot());
    host.netpipe("vlan del br9 port0 1-10 --pvid").status(0);
    assert_eq!(vlans(&host, "port0"), "");
}

#[test]
fn list_shows_the_vlans_of_each_port() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = host("--vlan-filtering");
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24 --host-ifname blue0").status(0);
    host.netpipe("vlan add br0 port0 10,20-29").status(0);
    host.netpipe("vlan del br0 port1 1").status(0);
    let table = host.netpipe("vlan list").status(0).stderr("").out;
    let words = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    let rows: Vec<_> = table.lines().map(words).collect();
    let expected = [
        "BRIDGE PORT VLANS PVID UNTAGGED TARGET IFNAME",
        "br0 br0 1 1 1 - -",
        "br0 port0 1,10,20-29 1 1 - -",
        "br0 port1 - - - - -",
        "br0 blue0 1 1 1 netns:blue eth1",
    ];
    assert_eq!(rows, expected.map(words));
    let listed = host.netpipe("vlan list br0 --json").status(0).json();
    let blue = json!({
        "bridge": "br0", "filtering": true, "port": "blue0", "own": false, "vlans": "1",
        "pvid": 1, "untagged": "1", "target": "netns:blue", "ifname": "eth1",
    });
    assert_eq!(listed[3], blue);
    // A bridge without VLAN filtering is listed only if it is named.
    host.netpipe("bridge add br1").status(0);
    host.netpipe("vlan list").stdout_lacks("br1");
    host.netpipe("vlan list br1")
        .status(0)
        .stdout_has("br1")
        .stderr_has("warning: `br1` has VLAN filtering off");
    host.netpipe("vlan add br0 blue0 10")
        .status(3)
        .stderr_has("the port belongs to the attachment `eth1` of `netns:blue`")
        .stderr_has("--ifname eth1 --vlan N --exact");
}

#[test]
fn first_vlan_enables_filtering_on_netpipes_bridge() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = host("");
    host.netpipe("vlan add br0 port0 10 --dry-run").status(0).stdout(
        "bridge vlan add dev port0 vid 10\n\
             ip link set br0 type bridge vlan_filtering 1\n",
    );
    // A failure half-way is rolled back, and repeating the command completes it after a crash.
    let before = host.snapshot();
    for fault in ["fail:1", "fail:2", "int:1", "int:2"] {
        let run = host.command("vlan add br0 port0 10").inject_fault(fault).run();
        assert!([Some(1), Some(130)].contains(&run.code()), "{run:?}");
        before.assert_same(&host.snapshot());
    }
    host.netpipe("vlan add br0 port0 10").status(0);
    let after = host.snapshot();
    for fault in ["kill:1", "kill:2"] {
        host.sh("bridge vlan del dev port0 vid 10; ip link set br0 type bridge vlan_filtering 0");
        before.assert_same_kernel(&host.snapshot());
        host.command("vlan add br0 port0 10").inject_fault(fault).run().assert_killed();
        host.netpipe("gc").status(0);
        host.netpipe("vlan add br0 port0 10").status(0);
        after.assert_same(&host.snapshot());
    }
}
