//! Repairs of attachments on foreign bridges, VLAN links and port VLANs.

use serde_json::json;

use super::agent::Agent;
use super::{host_end, make, until_checked, until_sh, wired};
use crate::plugin::cni::FakeCniRuntime;
use crate::support::{Host, needs};

pub(super) const ADD_BRIDGE: &str = "ip link add br0 address 02:00:00:00:00:01 up type bridge && \
     ip address add 10.0.0.1/24 dev br0";
pub(super) const ADD_SWITCH: &str = "add-br ovs0 -- set bridge ovs0 datapath_type=netdev";
pub(super) const WAITS: &str = "waits for `br0`, which is missing";

/// Makes the records look as after a boot.
fn age_records(host: &Host) {
    let boot_id = host.sh("cat /proc/sys/kernel/random/boot_id");
    host.rewrite_store_values(|value| value.replace(boot_id.trim(), "an-earlier-boot"));
}

#[track_caller]
fn assert_no_link(host: &Host, name: &str) {
    host.sh(&format!("! ip link show {name}"));
}

#[test]
fn agent_waits_for_a_foreign_bridge_and_reconnects_its_ports() {
    let host = wired();
    let web = host.add_container("web");
    host.sh(ADD_BRIDGE);
    make(
        &host,
        &[
            "attach netns:web br0 10.0.0.5/24",
            "tunnel add vxlan vx0 --vni 7 --remote 192.168.7.9 --bridge br0",
        ],
    );
    let end = host_end(&host, "netns:web");
    let agent = Agent::start_settled(&host);

    host.sh("ip link del br0");
    until_sh(&host, &format!("! ip link show up | grep -E ' ({end}@|vx0)'"));
    assert_no_link(&host, "br0");
    host.netpipe("status").status(1).stdout_has(WAITS);
    agent.wait_for_no_problems();

    host.sh(ADD_BRIDGE);
    until_checked(&host);
    assert!(web.eventually_reaches("10.0.0.1"));
    host.sh("ip link show up master br0 | grep vx0");

    host.sh("ip link set br0 down");
    agent.settle();
    host.netpipe("check --repair")
        .status(1)
        .stdout_has("waits for `br0`, which is down")
        .stderr_has("ip link set br0 up");
    host.netpipe("attach netns:web br0 10.0.0.5/24").status(0);
    assert_eq!(host.sh("ip link show up dev br0"), "");
}

#[test]
fn no_command_creates_a_missing_foreign_bridge() {
    for user in [
        "attach netns:web br0 10.0.0.5/24",
        "tunnel add vxlan vx0 --vni 7 --remote 192.168.7.9 --bridge br0",
        "network add lan --bridge br0 --subnet 10.7.0.0/24 --nat",
        "bridge port add br0 eth7",
    ] {
        let host = wired();
        host.add_container("web");
        host.add_container("db");
        host.sh(&format!("{ADD_BRIDGE} && ip link add eth7 type veth peer name switch7"));
        host.netpipe(user).status(0);

        host.sh("ip link del br0");
        host.netpipe("gc").status(0);
        host.netpipe("check --repair").status(1).stdout_has(WAITS);
        host.sh("ip -n web link del eth1 || true");
        age_records(&host);
        host.netpipe("check --repair").status(1).stdout_has(WAITS);
        for command in [
            "attach netns:db br0 10.0.0.6/24",
            "attach netns:db br0 10.0.0.6/24 --dry-run",
            "tunnel add vxlan vx1 --vni 8 --remote 192.168.7.9 --bridge br0",
        ] {
            let refused = host.netpipe(command).status(3);
            refused.stderr_has(WAITS).stderr_has("netpipe bridge add br0");
        }
        assert_no_link(&host, "br0");

        host.sh(ADD_BRIDGE);
        make(&host, &["check --repair", "check"]);
    }
}

#[test]
fn bridge_created_by_attach_is_recreated_after_a_reboot() {
    let host = Host::new();
    host.add_container("web");
    // The bridge's name has belonged to a foreign bridge before.
    host.sh(ADD_BRIDGE);
    make(&host, &["attach netns:web br0 10.0.0.5/24", "detach netns:web --all"]);
    host.sh("ip link del br0");
    make(&host, &["attach netns:web br0 10.0.0.5/24"]);

    host.sh("ip link del br0 && ip -n web link del eth1");
    age_records(&host);
    make(&host, &["check --repair", "check"]);
    host.sh("ip link show br0 | grep 'alias netpipe:bridge:auto'");
}

#[test]
fn bridge_add_replaces_a_missing_foreign_bridge() {
    let host = Host::new();
    let web = host.add_container("web");
    host.sh(ADD_BRIDGE);
    make(&host, &["attach netns:web br0 10.0.0.5/24"]);
    host.sh("ip link del br0");
    let before = host.snapshot();
    host.netpipe("attach netns:web br0 10.0.0.6/24 --exact").status(3);
    assert!(before.difference(&host.snapshot()).is_empty());

    make(&host, &["bridge add br0 --address 10.0.0.1/24", "check --repair"]);
    assert!(web.eventually_reaches("10.0.0.1"));
}

#[test]
fn foreign_bridges_used_by_an_earlier_release_are_recorded() {
    let host = Host::new();
    host.add_container("web");
    host.sh(ADD_BRIDGE);
    make(&host, &["attach netns:web br0 10.0.0.5/24"]);
    let notes = host.state_dir().join("foreign-links");
    let assert_waits = || {
        host.sh("ip link del br0");
        host.netpipe("check --repair").status(1).stdout_has(WAITS);
        host.sh(ADD_BRIDGE);
        make(&host, &["check --repair"]);
    };

    std::fs::remove_dir_all(&notes).unwrap();
    make(&host, &["check --repair"]);
    assert_waits();

    std::fs::remove_dir_all(&notes).unwrap();
    let agent = Agent::start(&host);
    until_sh(&host, &format!("test -e {}/br0", notes.display()));
    drop(agent);
    assert_waits();
}

#[test]
fn a_repair_waits_for_a_bridge_of_open_vswitch() {
    let host = wired();
    host.start_ovs();
    host.add_container("web");
    host.vsctl(ADD_SWITCH);
    make(
        &host,
        &[
            "attach netns:web ovs0 10.0.0.5/24",
            "tunnel add vxlan vx0 --vni 7 --remote 192.168.7.9 --bridge ovs0",
            "network add office --tenant acme --bridge ovs0 --vlan 10 --subnet 10.7.0.0/24",
        ],
    );

    host.vsctl("del-br ovs0");
    let report = host.netpipe("check --repair").status(1).out;
    assert_eq!(report.matches("waits for `ovs0`").count(), 3, "{report}");
    let agent = Agent::start_settled(&host);
    assert_eq!(host.vsctl("list-br"), "");

    host.vsctl(ADD_SWITCH);
    until_checked(&host);
    assert_eq!(host.vsctl("list-ports ovs0").lines().count(), 3);
    agent.wait_for_no_problems();
}

#[test]
fn repairs_keep_an_administrators_vlans_on_an_ovs_port() {
    let host = Host::new();
    host.start_ovs();
    host.add_container("web");
    host.vsctl(ADD_SWITCH);
    make(&host, &["attach netns:web ovs0 10.0.0.5/24 --host-ifname web0"]);

    for settings in ["tag=10", "tag=20 vlan_mode=native-tagged trunks=30,40"] {
        host.vsctl(&format!("set port web0 {settings}"));
        let read_vlans = || host.vsctl("get port web0 tag trunks vlan_mode");
        let vlans = read_vlans();
        make(&host, &["check", "check --repair"]);
        assert_eq!(read_vlans(), vlans);

        host.sh("ip link del web0");
        make(&host, &["gc", "check --repair", "check"]);
        assert_eq!(read_vlans(), vlans);
    }
}

#[test]
fn repairs_keep_an_administrators_vlans_on_a_linux_bridge() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = wired();
    host.add_container("web");
    host.sh(&format!("{ADD_BRIDGE} && ip link set br0 type bridge vlan_filtering 1"));
    make(
        &host,
        &[
            "attach netns:web br0 10.0.0.5/24 --host-ifname web0",
            "tunnel add vxlan vx0 --vni 7 --remote 192.168.7.9 --bridge br0 --trunk 10",
        ],
    );
    host.sh("bridge vlan del dev web0 vid 1 && bridge vlan add dev web0 vid 10 pvid untagged");
    let vlans = host.sh("bridge vlan show dev web0");

    let read_index = || host.sh("ip -o link show web0 | cut -d: -f1");
    let index = read_index();
    let damages = [
        "ip link set web0 down",
        "ip link set web0 mtu 1300",
        "ip -n web link set eth1 down",
        "ip -n web address flush dev eth1",
    ];
    for damage in damages {
        host.sh(damage);
        make(&host, &["check --repair"]);
    }
    let agent = Agent::start_settled(&host);
    for damage in damages {
        host.sh(damage);
        until_checked(&host);
    }
    drop(agent);
    make(&host, &["attach netns:web br0 10.0.0.5/24"]);
    assert_eq!(read_index(), index);
    assert_eq!(host.sh("bridge vlan show dev web0"), vlans);

    // A port in no VLAN at all is cut off on purpose.
    for change in ["true", "bridge vlan del dev web0 vid 10"] {
        host.sh(change);
        let vlans = host.sh("bridge vlan show dev web0");
        host.sh("ip -n web link set eth1 down name other");
        make(&host, &["check --repair"]);
        assert_eq!(host.sh("bridge vlan show dev web0"), vlans, "{change}");
    }

    host.sh("ip link set br0 type bridge vlan_filtering 0");
    host.netpipe("check --repair").status(1);
    host.sh("ip -d link show br0 | grep 'vlan_filtering 0'");
}

#[test]
fn a_repair_waits_for_a_vlan_link() {
    if !needs("vlan") {
        return;
    }
    let add_vlan = "ip link add link eth0 name vlan10 up type vlan id 10";
    let host = wired();
    host.add_container("web");
    host.sh(add_vlan);
    make(&host, &["attach netns:web eth0 10.0.0.5/24 --vlan 10"]);

    for (damage, state) in [("set vlan10 down", "down"), ("del vlan10", "missing")] {
        host.sh(&format!("ip link {damage}"));
        let wait = format!("waits for `vlan10`, which is {state}");
        host.netpipe("check --repair").status(1).stdout_has(&wait);
        assert_eq!(host.sh("ip link show up type vlan").trim(), "");
    }
    // A link `eth0.10` would keep `vlan10` from returning.
    host.add_container("db");
    host.netpipe("attach netns:db eth0 10.0.0.6/24 --vlan 10")
        .status(3)
        .stderr_has("waits for `vlan10`");

    host.sh(&add_vlan.replace("vlan10", "office"));
    make(&host, &["check --repair", "check"]);
}

#[test]
fn gc_stops_waiting_for_a_vlan_link_that_only_cni_used() {
    if !needs("vlan") {
        return;
    }
    let host = wired();
    let web = host.add_container("web");
    host.sh("ip link add link eth0 name vlan10 up type vlan id 10");
    let config = json!({ "link": "eth0", "vlan": 10, "address": "10.0.0.5/24" });
    let lan = FakeCniRuntime::new(&host, &config);
    lan.add("web", &web);
    lan.run("DEL", "web", &web.netns_path()).status(0);

    host.sh("ip link del vlan10");
    lan.run("ADD", "web", &web.netns_path()).status(1).stdout_has("waits for `vlan10`");
    assert_no_link(&host, "eth0.10");

    make(&host, &["gc"]);
    let notes = std::fs::read_dir(host.state_dir().join("foreign-links"));
    assert_eq!(notes.unwrap().count(), 0);
    lan.add("web", &web);
    host.sh("ip link show eth0.10");
}

#[test]
fn repair_waits_for_a_network_managers_bridge_until_bridge_add() {
    let host = wired();
    let web = host.add_container("web");
    host.add_container("db");
    make(
        &host,
        &[
            "bridge add br0",
            "bridge port add br0 eth0 --take-address",
            "attach netns:web br0 192.168.7.5/24",
        ],
    );
    let boot = || {
        host.sh("ip link del br0 && ip -n web link del eth1");
        age_records(&host);
    };
    let manager_up = "ip link add br0 address 02:00:00:00:07:02 up type bridge && \
         ip link set eth0 master br0 && ip address add 192.168.7.2/24 dev br0";

    // So far, only netpipe has created the bridge.
    boot();
    make(&host, &["check --repair", "check"]);

    boot();
    host.sh(manager_up);
    make(&host, &["check --repair", "check --repair", "check"]);

    let agent = Agent::start_settled(&host);
    host.sh("ip link set br0 down");
    agent.settle();
    host.netpipe("check --repair").status(1).stdout_has("waits for `br0`, which is down");
    assert_eq!(host.sh("ip link show up dev br0"), "");

    host.sh("ip link del br0");
    agent.settle();
    drop(agent);
    make(&host, &["detach netns:mark --all", "gc"]);
    let report = host.netpipe("check --repair").status(1).out;
    assert_eq!(report.matches(WAITS).count(), 3, "{report}");
    host.netpipe("attach netns:db br0 192.168.7.6/24").status(3).stderr_has(WAITS);
    let file = "version: 1\nbridges: {br0: {}}\n";
    let applied = host.command("apply -f -").stdin_text(file).run();
    applied.status(1).stderr_has(WAITS);
    assert_no_link(&host, "br0");

    host.sh(manager_up);
    make(&host, &["check --repair", "check"]);
    assert!(web.eventually_reaches("192.168.7.9"));

    make(&host, &["bridge add br0"]);
    boot();
    make(&host, &["check --repair", "check"]);
}

#[test]
fn cni_add_fails_while_its_foreign_bridge_is_missing_even_after_gc() {
    let host = Host::new();
    let web = host.add_container("web");
    host.sh(ADD_BRIDGE);
    let lan = FakeCniRuntime::new(&host, &json!({ "link": "br0", "address": "10.0.0.5/24" }));
    lan.add("web", &web);
    lan.run("DEL", "web", &web.netns_path()).status(0);
    host.sh("ip link del br0");
    make(&host, &["gc"]);

    let before = host.snapshot();
    lan.run("ADD", "web", &web.netns_path()).status(1).stdout_has(WAITS);
    host.netpipe("attach netns:web br0 10.0.0.6/24").status(3).stderr_has(WAITS);
    before.assert_same(&host.snapshot());

    make(&host, &["bridge add br0"]);
    lan.add("web", &web);
    host.sh("ip link del br0");
    make(&host, &["check --repair", "check"]);
}

#[test]
fn repair_waits_for_a_foreign_outer_vlan_link() {
    if !needs("vlan") {
        return;
    }
    for name in ["eth0.100", "provider"] {
        let add_outer =
            format!("ip link add link eth0 name {name} up type vlan protocol 802.1ad id 100");
        let host = wired();
        host.add_container("web");
        host.add_container("db");
        host.sh(&add_outer);
        make(&host, &["attach netns:web eth0 10.0.0.5/24 --svlan 100 --vlan 10"]);
        // Release 0.6.0 wrote no state files for foreign links.
        std::fs::remove_dir_all(host.state_dir().join("foreign-links")).unwrap();
        make(&host, &["check --repair"]);

        host.sh(&format!("ip link set {name} down"));
        let wait = format!("waits for `{name}`, which is down");
        host.netpipe("check --repair").status(1).stdout_has(&wait);

        host.sh(&format!("ip link del {name}"));
        let wait = format!("waits for `{name}`, which is missing");
        make(&host, &["gc"]);
        host.netpipe("attach netns:db eth0 10.0.1.5/24 --svlan 100 --vlan 20")
            .status(3)
            .stderr_has(&wait);
        host.netpipe("check --repair").status(1).stdout_has(&wait);
        let _agent = Agent::start_settled(&host);
        assert_no_link(&host, "eth0.100");

        host.sh(&add_outer);
        until_checked(&host);
    }
}
