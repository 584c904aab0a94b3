//! Tunnels between the Open vSwitches of two hosts, behind a router.

use crate::support::wan::{Wan, WanHost, assert_path_mtu};
use crate::support::{Host, ovs, tcp_transfer};

/// Two hosts with an Open vSwitch each. The userspace datapath encapsulates only if the route to
/// the peer leaves through one of its bridges; the kernel's datapath uses the kernel's routes.
pub(super) fn setup_two_ovs_hosts() -> Wan {
    let wan = Wan::new(2, 1500);
    for (nth, site) in (1..).zip(&wan.hosts) {
        site.host.start_ovs();
        if ovs::has_kernel_datapath() {
            continue;
        }
        site.host.vsctl(&format!(
            "add-br phy -- set Bridge phy datapath_type=netdev \
             other_config:hwaddr='\"02:00:00:00:00:0{nth}\"' -- add-port phy up0"
        ));
        site.host.sh(&format!(
            "ip address flush dev up0 && ip address add 192.0.{nth}.2/24 dev phy && \
             ip -6 address add fd00:{nth}::2/64 dev phy nodad && \
             ip link set phy up && ip route replace default via 192.0.{nth}.1 && \
             ip -6 route replace default via fd00:{nth}::1 dev phy"
        ));
    }
    wan
}

/// Joins containers of two hosts by a tunnel, and asserts that packets of `mtu` bytes and a
/// transfer pass both ways.
fn joins(kind: &str, mtu: u32) {
    let wan = setup_two_ovs_hosts();
    let [one, two] = &wan.hosts[..] else {
        panic!("two hosts");
    };
    let add = |from: &WanHost, to: &WanHost| {
        let line = format!("tunnel add {kind} --remote {} --bridge ovs0", to.underlay_ip(false));
        from.netpipe(&line)
            .status(0)
            .stdout(&format!("created: tunnel {}, MTU {mtu}\n", name(kind)));
        from.netpipe(&line).status(0).stdout_has("there already");
    };
    add(one, two);
    add(two, one);
    let (blue, red) = (one.host.add_container("blue"), two.host.add_container("red"));
    one.netpipe("attach netns:blue ovs0 10.0.0.1/24").status(0).stderr("");
    two.netpipe("attach netns:red ovs0 10.0.0.2/24").status(0).stderr("");
    // ovs-vswitchd drops packets while it resolves the next hop.
    blue.sh("ping -n -q -c 1 -w 10 10.0.0.2");
    red.sh("ping -n -q -c 1 -w 10 10.0.0.1");
    assert_path_mtu(&blue, "10.0.0.2", mtu);
    assert_path_mtu(&red, "10.0.0.1", mtu);
    tcp_transfer::assert_transfers(blue.namespaces(), red.namespaces(), "10.0.0.2");
    tcp_transfer::assert_transfers(red.namespaces(), blue.namespaces(), "10.0.0.1");
}

fn name(kind: &str) -> &str {
    kind.split_whitespace().nth(1).unwrap()
}

#[test]
fn gre_with_a_key_joins_two_hosts() {
    // The outer header 20, GRE 8 with its key, the inner Ethernet header 14, a tag 4.
    joins("gre gre1 --key 100", 1454);
}

#[test]
fn vxlan_joins_two_hosts() {
    joins("vxlan vx1 --vni 100", 1446);
}

#[test]
fn geneve_joins_two_hosts() {
    joins("geneve gnv1 --vni 100", 1446);
}

#[test]
fn vlans_stay_apart_in_one_tunnel() {
    let wan = setup_two_ovs_hosts();
    let [one, two] = &wan.hosts[..] else {
        panic!("two hosts");
    };
    for (from, to) in [(one, two), (two, one)] {
        from.netpipe(format!(
            "tunnel add vxlan vx1 --vni 100 --remote {} --bridge ovs0",
            to.underlay_ip(false)
        ))
        .status(0);
    }
    let a10 = one.host.add_container("a10");
    let a20 = one.host.add_container("a20");
    for (name, vlan) in [("a10", 10), ("a20", 20)] {
        one.netpipe(format!("attach netns:{name} ovs0 10.0.0.1/24 --vlan {vlan} --no-register"))
            .status(0);
    }
    let b10 = two.host.add_container("b10");
    two.netpipe("attach netns:b10 ovs0 10.0.0.2/24 --vlan 10").status(0);
    a10.sh("ping -n -q -c 1 -w 10 10.0.0.2");
    assert!(!a20.reaches("10.0.0.2"));
    assert_path_mtu(&a10, "10.0.0.2", 1446);
    tcp_transfer::assert_transfers(b10.namespaces(), a10.namespaces(), "10.0.0.1");
}

fn lone() -> Host {
    let host = Host::new();
    host.start_ovs();
    host.sh("ip link add up0 type veth peer name up1 && ip address add 192.0.2.1/24 dev up0 && \
         ip link set up0 up && ip link set up1 up");
    host
}

#[test]
fn a_tunnel_port_is_added_shown_and_removed_cleanly() {
    let host = lone();
    let before = host.snapshot();
    let line =
        "tunnel add vxlan vx1 --vni 7 --remote 192.0.2.2 --bridge ovs0 --vlan 30 --ttl inherit";
    let dry = host.netpipe(format!("{line} --dry-run")).status(0).out;
    assert!(dry.contains("type=vxlan options:key=7 options:remote_ip=192.0.2.2"), "{dry}");
    before.assert_same(&host.snapshot());
    host.netpipe(line).status(0);
    let shown = host.netpipe("tunnel show vx1 --json").json();
    for (field, value) in [
        ("kind", "vxlan".into()),
        ("remote", "192.0.2.2".into()),
        ("vni", 7.into()),
        ("vlan", 30.into()),
        ("ttl", 0.into()),
        ("bridge", "ovs0".into()),
        ("mtu", 1446.into()),
        ("owned", true.into()),
        ("switch", true.into()),
        ("state", serde_json::Value::from("up")),
    ] {
        assert_eq!(shown[field], value, "{field}");
    }
    host.netpipe("tunnel list").status(0).stdout_has("vx1");
    host.netpipe("bridge show ovs0").status(0).stdout_has("vx1 (vxlan; VLAN 30; netpipe)");
    host.netpipe("gc").status(0).stdout("nothing to collect\n");
    host.netpipe("bridge del ovs0")
        .status(3)
        .stderr_has("its port `vx1`, of type vxlan, would be deleted with it")
        .stderr_has("hint: remove it from the bridge first: netpipe tunnel del vx1");
    for other in ["--vni 8", "--vni 7 --ttl 9"] {
        host.netpipe(format!(
            "tunnel add vxlan vx1 {other} --remote 192.0.2.2 --bridge ovs0 --vlan 30"
        ))
        .status(0)
        .stdout_has("its VNI is ");
    }
    let dry = host.netpipe("tunnel del vx1 --dry-run").status(0).out;
    assert!(dry.contains(" del-port vx1"), "{dry}");
    host.netpipe("tunnel del vx1").status(0).stdout("removed: tunnel vx1\n");
    before.assert_same(&host.snapshot());
    host.netpipe("tunnel del vx1").status(0).stdout("not there: tunnel vx1\n");
}

#[test]
fn a_bridge_stays_while_a_container_or_a_tunnel_uses_it() {
    let host = lone();
    host.add_container("blue");
    let before = host.snapshot();
    let add = "tunnel add gre gre1 --key 7 --remote 192.0.2.2 --bridge ovs0";
    host.netpipe(add).status(0);
    host.netpipe("attach netns:blue ovs0 10.0.0.5/24").status(0);
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(host.vsctl("list-br"), "ovs0\n");
    host.netpipe("attach netns:blue ovs0 10.0.0.5/24").status(0);
    host.netpipe("tunnel del gre1").status(0);
    assert_eq!(host.vsctl("list-br"), "ovs0\n");
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn only_a_mesh_needs_the_protected_ports_of_version_2_7() {
    let host = lone();
    host.add_container("blue");
    host.netpipe("bridge add ovs0").status(0);
    // Today's daemon cannot use the old schema, so the database itself reports changes as applied, and numbers ports.
    host.set_vswitchd_running(false);
    host.vsctl("set Open_vSwitch . cur_cfg=1000");
    host.sh(&format!(
        r#"cd {} && jq 'del(.cksum, .tables.Port.columns.protected) | .tables.Interface.columns.ofport.type = "integer"' \
           /usr/share/openvswitch/vswitch.ovsschema >old && ovsdb-client convert unix:$PWD/db.sock old"#,
        host.ovs_rundir().unwrap().display()
    ));
    let before = host.snapshot();
    let add = "tunnel add gre gre1 --key 7 --remote 192.0.2.2 --bridge ovs0";
    host.netpipe(format!("{add} --remote 192.0.2.3")).status(1).stderr_has("protected");
    before.assert_same(&host.snapshot());
    host.netpipe(add).status(0);
    host.netpipe("attach netns:blue ovs0 10.0.0.5/24").status(0);
    host.vsctl("set Interface gre1 options:key=8");
    host.netpipe("check --repair").status(0);
    assert_eq!(host.vsctl("get Interface gre1 options:key"), "\"7\"\n");
}

#[test]
fn tunnel_add_warns_about_ports_with_a_larger_mtu() {
    let host = lone();
    host.add_container("blue");
    host.netpipe("attach netns:blue ovs0 10.0.0.5/24 --host-ifname blue0").status(0);
    host.sh("ip link add wire0 type veth peer name wire1");
    host.vsctl("add-port ovs0 wire0");
    host.netpipe("tunnel add vxlan vx1 --vni 7 --remote 192.0.2.2 --bridge ovs0")
        .status(0)
        .stderr_has("these ports of `ovs0` have a larger MTU than the tunnel's 1446: `wire0`");
    let own = host.get_container("blue").sh("ip -o link show eth1");
    assert!(own.contains(" mtu 1446 "), "{own}");
}

#[test]
fn a_tunnel_that_ovs_rejects_is_reported_and_rolled_back() {
    let host = lone();
    let add = |name: &str| {
        host.netpipe(format!("tunnel add vxlan {name} --vni 7 --remote 192.0.2.2 --bridge ovs0"))
    };
    add("vx1").status(0);
    let before = host.snapshot();
    // The same tunnel under another name.
    add("vx2")
        .status(1)
        .stderr_has("cannot add `vx2` to `ovs0`: ")
        .stderr_has("hint: see the log of ovs-vswitchd");
    before.assert_same(&host.snapshot());
}

#[test]
fn check_reports_and_repairs_a_tunnel_with_an_ovs_error() {
    let host = lone();
    host.netpipe("tunnel add vxlan vx1 --vni 7 --remote 192.0.2.2 --bridge ovs0").status(0);
    host.netpipe("check").status(0).stdout_has("tunnel vx1: ok");
    host.vsctl("set Interface vx1 options:remote_ip=nowhere.invalid");
    let told = host.netpipe("check --json").status(1).json();
    assert_eq!(told[0]["tunnel"], "vx1");
    assert_eq!(told[0]["kind"], "vxlan");
    let drift = told[0]["drift"][0].as_str().unwrap();
    assert!(drift.starts_with("Open vSwitch: "), "{drift}");
    host.netpipe("check --repair").status(0).stdout_has("tunnel vx1: repaired");
}

#[test]
fn options_that_ovs_tunnels_lack_are_refused() {
    let host = lone();
    host.netpipe("bridge add ovs0").status(0);
    host.vsctl("add-port ovs0 inner0 -- set Interface inner0 type=internal");
    let before = host.snapshot();
    let add = "tunnel add vxlan vx1 --vni 7 --bridge ovs0";
    for (options, status, says) in [
        ("--local 192.0.2.1", 2, "an Open vSwitch tunnel needs --remote"),
        ("--remote 192.0.2.2 --dev up0", 2, "an Open vSwitch tunnel takes no --dev"),
        ("--remote 192.0.2.2 --mtu 1400", 2, "an Open vSwitch tunnel has no MTU of its own"),
        ("--remote 192.0.2.2 --no-learning", 2, "so --no-learning has no effect"),
        ("--remote 192.0.2.1", 2, "is an address of this host"),
        ("--remote 198.51.100.1", 1, "there is no route to 198.51.100.1"),
        ("--remote 192.0.2.2 --local 192.0.2.9", 4, "is not an address of this host"),
    ] {
        host.netpipe(format!("{add} {options}"))
            .status(status)
            .stderr_has(says)
            .stderr_has("hint: ");
    }
    host.netpipe("tunnel add vxlan inner0 --vni 7 --remote 192.0.2.2 --bridge ovs0")
        .status(3)
        .stderr_has("`inner0` is a port of the Open vSwitch bridge `ovs0`, and not this tunnel")
        .stderr_has("hint: specify another name");
    host.netpipe("tunnel add vxlan up1 --vni 7 --remote 192.0.2.2 --bridge ovs0")
        .status(3)
        .stderr_has("link `up1` already exists as a veth, and is not this tunnel");
    host.netpipe("tunnel del inner0")
        .status(3)
        .stderr_has("it is not managed by netpipe, so it was not removed");
    before.assert_same_kernel(&host.snapshot());
}
