//! Bridges from `bridge add`: `check` reports their drift, and a repair restores them.

use crate::support::{Host, Snapshot, fixtures, needs};

const ADD: &str = "bridge add lan0 --address 10.0.0.1/24 --address fd00::1/64 --mtu 1400 --stp \
    --port port0";

/// A bridge with all options, and a container whose gateway is on it.
fn plugged() -> (Host, Snapshot) {
    let host = Host::new();
    host.sh("ip link add port0 mtu 1400 type veth peer name port1");
    host.netpipe(ADD).status(0);
    host.add_container("blue");
    // An announcement would wait until the spanning tree lets the port forward.
    host.netpipe("attach netns:blue lan0 10.0.0.5/24@10.0.0.1 --no-announce").status(0);
    let before = host.snapshot();
    (host, before)
}

#[test]
fn repair_after_a_reboot_recreates_the_bridge_before_its_attachments() {
    let (host, before) = plugged();
    host.sh("ip link del lan0 && ip link set port0 down");
    fixtures::set_stale_boot_id_in_records(&host);
    let blue = host.add_container("blue");
    host.netpipe("check")
        .status(1)
        .stdout_has("bridge lan0: drift\n  bridge `lan0` is missing\n")
        .stderr_has("2 of 2 attachments and bridges differ");
    host.netpipe("check --repair").status(0).stdout_has("bridge lan0: repaired\n");
    let bridge =
        |now: &Snapshot| now.without_lines_containing("np").without_lines_containing("blue");
    bridge(&before).assert_same_kernel(&bridge(&host.snapshot()));
    // With the spanning tree on, ports listen and learn for half a minute before they forward.
    host.sh("ip link set lan0 type bridge stp_state 0; ip -o link show master lan0 | \
         sed 's/^[0-9]*: \\([^@:]*\\).*/\\1/' | while read port; do \
         bridge link set dev $port state 3; done; true");
    assert!(blue.eventually_reaches("10.0.0.1"));
}

#[test]
fn repairing_one_target_also_repairs_its_bridge() {
    let (host, _) = plugged();
    host.sh("ip link del lan0");
    fixtures::set_stale_boot_id_in_records(&host);
    host.add_container("blue");
    host.netpipe("check netns:blue --repair").status(0).stdout_has("bridge lan0: repaired\n");
    assert!(host.sh("ip -br address show lan0").contains("10.0.0.1/24"));
    host.netpipe("check netns:blue").status(0).stdout("netns:blue eth1: ok\n");
}

#[test]
fn attach_after_a_reboot_recreates_the_recorded_bridge() {
    let (host, _) = plugged();
    host.sh("ip link del lan0");
    fixtures::set_stale_boot_id_in_records(&host);
    host.add_container("red");
    host.netpipe("attach netns:red bridge:lan0 10.0.0.6/24").status(0);
    assert!(host.sh("ip -br address show lan0").contains("10.0.0.1/24"));
}

#[test]
fn check_reports_and_repairs_bridge_drift() {
    let (host, before) = plugged();
    for (damage, drift) in [
        ("ip address del 10.0.0.1/24 dev lan0", "address 10.0.0.1/24 is missing"),
        ("ip link set lan0 type bridge stp_state 0", "`lan0` has STP off"),
        ("ip link set port0 nomaster", "`port0` is not a port of `lan0`"),
        ("ip link set lan0 mtu 1300", "its MTU is 1300, not 1400"),
    ] {
        host.sh(damage);
        host.netpipe("check").status(1).stdout_has(&format!("bridge lan0: drift\n  {drift}\n"));
        host.netpipe("check --repair").status(0);
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn repair_restores_vlan_filtering() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    host.netpipe("bridge add lan0 --vlan-filtering").status(0);
    let before = host.snapshot();
    for damage in ["ip link set lan0 type bridge vlan_filtering 0", "ip link del lan0"] {
        host.sh(damage);
        host.netpipe("check").status(1);
        host.netpipe("check --repair").status(0);
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn a_missing_port_does_not_block_other_repairs() {
    let (host, _) = plugged();
    host.sh("ip link del port0; ip address del 10.0.0.1/24 dev lan0");
    host.netpipe("check --repair")
        .status(1)
        .stdout_has("its port `port0` no longer exists")
        .stdout_has("netpipe bridge port del lan0 port0");
    assert!(host.sh("ip -br address show lan0").contains("10.0.0.1/24"));
    host.sh("ip link add port0 mtu 1400 type veth peer name port1");
    host.netpipe("check --repair").status(0);
    host.sh("ip link del port0");
    host.netpipe("bridge port del lan0 port0 --dry-run").status(0).stdout("");
    host.netpipe("bridge port del lan0 port0").status(0);
    host.netpipe("check").status(0);
}

#[test]
fn port_del_removes_a_tunnel_that_was_added_as_a_port() {
    if !needs("vxlan") {
        return;
    }
    let host = Host::new();
    host.sh("ip link add up0 type veth peer name up1 && ip link set up0 up && \
         ip address add 192.0.2.1/24 dev up0");
    host.netpipe("tunnel add vxlan vx0 --vni 7 --remote 192.0.2.2").status(0);
    host.netpipe("bridge add lan0 --port vx0").status(0);
    assert!(host.sh("ip link show vx0").contains("master lan0"));

    host.netpipe("bridge port del lan0 vx0").status(0);
    assert!(!host.sh("ip link show vx0").contains("master lan0"));
}

#[test]
fn del_removes_the_record_of_a_missing_bridge() {
    let host = Host::new();
    host.netpipe("bridge add lan0 --address 10.0.0.1/24").status(0);
    host.sh("ip link del lan0");
    host.netpipe("check").status(1);
    host.netpipe("bridge del lan0").status(0).stdout("removed: bridge lan0\n");
    assert_eq!(host.dump_store(), []);
    host.netpipe("check").status(0);
    // A foreign bridge has taken the name.
    host.netpipe("bridge add lan0").status(0);
    host.sh("ip link del lan0 && ip link add lan0 address 02:00:00:00:00:01 type bridge");
    host.netpipe("check --repair")
        .status(1)
        .stdout_has("bridge `lan0` already exists, and is not managed by netpipe");
    host.netpipe("bridge del lan0")
        .status(0)
        .stderr_has("is not managed by netpipe, so it was not removed");
    host.sh("ip link show lan0");
    assert_eq!(host.dump_store(), []);
}

#[test]
fn addresses_added_later_are_recorded_too() {
    let host = Host::new();
    host.netpipe("bridge add lan0 --address 10.0.0.1/24").status(0);
    host.netpipe("bridge add lan0 --address 10.0.0.1/24,10.1.0.1/24").status(0);
    host.sh("ip link del lan0");
    host.netpipe("check --repair").status(0);
    let addresses = host.sh("ip -br address show lan0");
    assert!(addresses.contains("10.0.0.1/24") && addresses.contains("10.1.0.1/24"));
}

#[test]
fn an_old_record_with_only_a_topology_name_still_works() {
    let host = Host::new();
    let file = host.directory().join("lab.yaml");
    std::fs::write(&file, "version: 1\nname: lab\nbridges: {br0: {}}\n").unwrap();
    host.netpipe(format!("apply -f {}", file.display())).status(0);
    // Earlier releases wrote the record without the field `made`.
    host.rewrite_store_values(|value| match value.split_once(r#","made":"#) {
        Some((start, _)) => format!("{start}}}"),
        None => value.to_owned(),
    });
    host.netpipe("check").status(0);
    host.netpipe("export --name lab").status(0).stdout_has("br0");
    host.netpipe("bridge del br0").status(0);
    assert_eq!(host.dump_store(), []);
}

#[test]
fn export_leaves_out_a_foreign_port_that_is_down() {
    let host = Host::new();
    host.sh("ip link add port0 type veth peer name port1");
    host.netpipe("bridge add br0 --port port0").status(0);
    host.sh("ip link add tap0 type veth peer name tap1 && ip link set tap0 master br0");

    let export = host.netpipe("export").status(0);
    let export = export.stderr_has("left out: the port `tap0`");
    let plan = host.command("plan --exit-code -f -");
    plan.stdin_text(&export.out).run().status(0);

    host.sh("ip link set port0 down");
    host.netpipe("export").status(0).stdout_has("port0");
}
