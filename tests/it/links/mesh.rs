//! Tunnels to several hosts, trunks in them, and loops.

use std::fs;

use crate::support::wan::{Wan, WanHost, assert_path_mtu};
use crate::support::{Container, RunOutput, needs, tcp_transfer};

fn has_trunks() -> bool {
    needs("gretap") && needs("vlan_filtering")
}

fn attach(site: &WanHost, name: &str, link: &str) -> Container {
    let container = site.host.add_container(name);
    site.netpipe(format!("attach netns:{name} {link}")).status(0);
    container
}

fn apply(site: &WanHost, options: &str, file: &str) -> RunOutput {
    let path = site.host.directory().join("site.yaml");
    fs::write(&path, file).unwrap();
    site.netpipe(format!("apply {options} -f {}", path.display()))
}

/// Joins three hosts with these bridges in a mesh, and then removes tunnels from the first and the
/// second.
fn joins_three(kind: &str, bridges: [&str; 3], ipv6: bool, mtu: u32) {
    let wan = Wan::new(3, 1500);
    let mut webs = Vec::new();
    for (nth, (site, bridge)) in wan.hosts.iter().zip(bridges).enumerate() {
        if bridge == "ovs0" {
            site.host.start_ovs();
        }
        webs.push(attach(site, "web", &format!("{bridge} 10.0.0.1{nth}/24 --vlan 10")));
        let [next, last] = [1, 2].map(|step| wan.hosts[(nth + step) % 3].underlay_ip(ipv6));
        let added = site.netpipe(format!(
            "tunnel add {kind} --remote {next} --remote {last} --bridge {bridge} --trunk 10,20"
        ));
        let added = added.stdout(&format!("created: tunnel wan, MTU {mtu}\n"));
        if kind.starts_with("vxlan") && bridge != "ovs0" {
            added.stderr_has("--no-learning");
        } else {
            added.stderr("");
        }
    }
    let all_reach = || {
        for (nth, web) in webs.iter().enumerate() {
            assert_path_mtu(web, &format!("10.0.0.1{}", (nth + 1) % 3), mtu);
        }
    };
    all_reach();
    for (site, bridge) in wan.hosts.iter().zip(bridges).take(2) {
        match bridge {
            "ovs0" => site.host.vsctl("del-port wan"),
            _ => site.host.sh("ip link del wan"),
        };
        site.netpipe("check").status(1).stdout_has("`wan`");
        site.netpipe("check --repair").status(0);
    }
    all_reach();
    // No host forwards between its peers, which prevents loops.
    wan.hosts[0]
        .netpipe(format!("tunnel peer del wan {}", wan.hosts[1].underlay_ip(ipv6)))
        .status(0);
    assert_path_mtu(&webs[0], "10.0.0.12", mtu);
    assert!(!webs[0].reaches("10.0.0.11"));
}

#[test]
fn gre_joins_three_linux_bridges() {
    if has_trunks() {
        joins_three("gretap wan --key 7", ["br0"; 3], false, 1454);
    }
}

#[test]
fn gre_over_ipv6_joins_open_vswitch_and_linux_bridges() {
    if has_trunks() && needs("ip6gretap") && needs("openvswitch") {
        joins_three("gretap wan --key 7", ["ovs0", "br0", "ovs0"], true, 1434);
    }
}

#[test]
fn vxlan_over_ipv6_joins_open_vswitch_and_linux_bridges() {
    if needs("vlan_filtering") && needs("vxlan") && needs("openvswitch") {
        joins_three("vxlan wan --vni 7", ["ovs0", "br0", "br0"], true, 1426);
    }
}

#[test]
fn a_triangle_of_single_tunnels_is_refused_and_its_star_forwards() {
    if !needs("gretap") {
        return;
    }
    let wan = Wan::new(3, 1500);
    let add = |from: usize, to: usize| {
        wan.hosts[from - 1]
            .netpipe(format!("tunnel add gretap to{to} --remote 192.0.{to}.2 --bridge br0"))
    };
    let web = attach(&wan.hosts[1], "web", "br0 10.0.0.2/24");
    attach(&wan.hosts[2], "web", "br0 10.0.0.3/24");
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3)] {
        add(from, to).status(0).stderr("");
    }
    let before = wan.hosts[2].host.snapshot();
    add(3, 2).status(3).stderr_has("loop");
    before.assert_same(&wan.hosts[2].host.snapshot());
    assert_path_mtu(&web, "10.0.0.3", 1462);
}

#[test]
fn full_frames_pass_a_trunk_added_last_and_a_fragmenting_tunnel() {
    if !has_trunks() {
        return;
    }
    for (option, mtu) in [
        ("", 1454),
        ("--bridge br0", 1454),
        ("--bridge br0 --mtu 1458", 1454),
        ("--bridge br0 --mtu 1500", 1500),
    ] {
        let wan = Wan::new(2, 1500);
        let [one, two] = [1, 2].map(|nth| {
            let site = &wan.hosts[nth - 1];
            let add =
                format!("tunnel add gretap wan --remote 192.0.{}.2 --key 7 {option}", 3 - nth);
            site.netpipe(&add).status(0);
            site.netpipe("bridge add br0 --port wan").status(0);
            let web = attach(site, "web", &format!("br0 10.0.0.{nth}/24 --vlan 10"));
            site.netpipe("vlan add br0 wan 10").status(0);
            site.netpipe(&add).status(0).stdout_has("there already");
            web
        });
        assert_path_mtu(&one, "10.0.0.2", mtu);
        tcp_transfer::assert_transfers(two.namespaces(), one.namespaces(), "10.0.0.1");
    }
}

#[test]
fn unworkable_tunnel_options_are_refused_or_get_a_warning() {
    if !has_trunks() {
        return;
    }
    let wan = Wan::new(1, 1500);
    let site = &wan.hosts[0];
    site.netpipe("bridge add br1 --stp").status(0);
    site.netpipe("tunnel add gretap acme --remote 192.0.2.2 --key 10 --bridge br1 --vlan 10")
        .status(0)
        .stderr("");
    site.netpipe("tunnel add gretap emca --remote 192.0.2.2 --key 20 --bridge br1 --vlan 20")
        .status(0)
        .stderr_has("use one tunnel with --trunk");
    let before = site.host.snapshot();
    for (options, status, says) in [
        ("192.0.2.2,192.0.3.2 --bridge br1", 3, "spanning tree"),
        ("192.0.2.2,192.0.3.2", 2, "without a bridge has no peers"),
        ("192.0.2.2,fd00:3::2 --bridge br0", 2, "address families"),
        ("192.0.2.2,192.0.1.2 --bridge br0", 2, "an address of this host"),
        ("192.0.3.2,192.0.2.2 --key 10 --bridge br0", 3, "already in use by the link `acme`"),
        ("192.0.2.2 --trunk 10", 2, "--trunk requires --bridge"),
    ] {
        site.netpipe(format!("tunnel add gretap wan --remote {options}"))
            .status(status)
            .stderr_has(says);
    }
    site.netpipe("tunnel peer add acme 192.0.3.2").status(3).stderr_has("spanning tree");
    before.assert_same(&site.host.snapshot());
    let too_wide = "tunnel add gretap wan --remote fd00:2::2 --mtu 1500 --bridge br0";
    site.netpipe(too_wide).status(0).stderr_has("instead of 1500, because GRE over IPv6 drops");
    site.netpipe(too_wide).status(0);
    site.netpipe("check").status(0);
}

/// The command, a topology and the Compose provider build the same mesh.
fn every_way_builds_the_same(site: &WanHost, bridge: &str) {
    // The link that Open vSwitch makes for all its GRE ports has a random MAC.
    let state = || site.host.kernel_snapshot().without_lines_containing("gre_sys");
    site.netpipe(format!("bridge add {bridge}")).status(0);
    let add = format!("tunnel add gretap wan --key 7 --bridge {bridge} --remote 192.0.2.2");
    site.netpipe(format!("{add} --trunk 10")).status(0);
    let single = state();
    site.netpipe(format!("{add} --remote 192.0.3.2 --trunk 10,20")).status(0);
    let mesh = state();
    let listed = site.netpipe("tunnel list --json").json();
    assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
    assert_eq!(listed[0]["trunk"], "10,20");
    assert_eq!(listed[0]["peers"][0], "192.0.3.2");
    site.netpipe("gc").stdout("nothing to collect\n");
    apply(site, "", &site.netpipe("export").out).stdout_has("0 added, 0 changed");
    site.netpipe("tunnel peer del wan 192.0.3.2").status(0);
    site.netpipe(format!("vlan del {bridge} wan 20")).status(0);
    single.assert_same_kernel(&state());
    site.netpipe("tunnel del wan").status(0);

    site.netpipe(format!(
        "compose --project-name=site up --bridge={bridge} --tunnel=wan --key=7 --remote=192.0.2.2 \
         --remote=192.0.3.2 --vlan=10 --trunk=10 --trunk=20 net"
    ))
    .status(0);
    mesh.assert_same_kernel(&state());
    site.netpipe("compose --project-name=site down net").status(0);

    let file = |keys: &str| {
        format!(
            "version: 1\nname: site\ntunnels: {{wan: {{kind: gretap, key: 7, bridge: {bridge}, {keys}}}}}"
        )
    };
    apply(site, "", &file("remote: [192.0.2.2, 192.0.3.2], trunk: [10, 20]")).stdout_has("1 added");
    let less = file("remote: 192.0.2.2, trunk: 10");
    apply(site, "", &less).stdout_has("1 unchanged");
    mesh.assert_same_kernel(&state());
    for ttl in [9, 64] {
        apply(site, "", &file(&format!("ttl: {ttl}, remote: 192.0.2.2"))).stdout_has("1 changed");
        apply(site, "", &less).stdout_has("1 unchanged");
    }
    mesh.assert_same_kernel(&state());
    apply(site, "--prune", &less).stdout_has("1 changed");
    single.assert_same_kernel(&state());
}

#[test]
fn cli_compose_and_apply_build_the_same_mesh_on_a_linux_bridge() {
    if has_trunks() {
        every_way_builds_the_same(&Wan::new(1, 1500).hosts[0], "br0");
    }
}

#[test]
fn cli_compose_and_apply_build_the_same_mesh_on_open_vswitch() {
    let wan = Wan::new(1, 1500);
    wan.hosts[0].host.start_ovs();
    every_way_builds_the_same(&wan.hosts[0], "ovs0");
}

#[test]
fn a_mesh_that_has_lost_its_record_is_recorded_as_one_tunnel() {
    if !has_trunks() {
        return;
    }
    let wan = Wan::new(1, 1500);
    let site = &wan.hosts[0];
    attach(site, "web", "br0 10.0.0.1/24 --vlan 10");
    let add = "tunnel add gretap wan --remote 192.0.2.2,192.0.3.2 --bridge br0 --trunk 10";
    let commands = site.netpipe(format!("{add} --dry-run")).status(0).out;
    site.host.sh(&format!("set -e\n{commands}"));
    site.netpipe("check --repair").status(0);
    site.netpipe(add).status(0).stdout_has("there already");
}

#[test]
fn an_old_ovs_tunnel_is_repaired_and_keeps_its_settings() {
    let wan = Wan::new(1, 1500);
    let site = &wan.hosts[0];
    site.host.start_ovs();
    site.netpipe("bridge add ovs0").status(0);
    site.host.vsctl(
        "add-port ovs0 wan trunks=30 external_ids:netpipe-mark='\"netpipe:tunnel\"' -- \
         set Interface wan type=gre options:remote_ip='\"fd00:2::2\"' options:csum=true",
    );
    site.netpipe("export").stdout_has("fd00:2::2");
    site.netpipe("check").status(1).stdout_has("ip6gre");
    site.netpipe("check --repair").status(0);
    let settings = "get Interface wan type options:csum -- get Port wan trunks";
    assert_eq!(site.host.vsctl(settings), "ip6gre\n\"true\"\n[30]\n");
    site.host.vsctl("del-port wan");
    site.netpipe("check --repair").status(0);
    assert_eq!(site.host.vsctl("list-ports ovs0"), "wan\n");
}

#[test]
fn a_new_peer_keeps_the_recorded_bridge_and_the_mtu() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.netpipe("bridge add br0 --stp").status(0);
    host.netpipe("tunnel add vxlan wan --vni 7 --remote 192.0.2.2 --bridge br0").status(0);
    host.sh("ip link del wan && ip link del br0 && ip route add 192.0.3.2 via 192.0.1.1 mtu 1300");
    host.netpipe("tunnel peer add wan 192.0.3.2")
        .status(0)
        .stderr_has("1450 bytes will be fragmented");
    host.sh("ip -d -o link show br0 | grep 'mtu 1450 .* stp_state 1'");
}

#[test]
fn a_repair_finds_the_tunnels_own_switch_and_does_not_widen_a_trunk() {
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.start_ovs();
    let database = host.ovs_rundir().unwrap().join("db.sock");
    host.netpipe(format!(
        "--ovs-db unix:{} tunnel add gretap wan --remote 192.0.2.2,192.0.3.2 --bridge ovs0",
        database.display()
    ))
    .status(0);
    host.netpipe("bridge add ovs0 --stp").status(3);
    host.vsctl("del-port wan");
    host.vsctl(&format!("set Port {} trunks=10", host.vsctl("list-ports ovs0").trim()));
    host.command("check --repair").env("OVS_RUNDIR", "/nowhere").run().status(0);
    assert_eq!(host.vsctl("get Port wan trunks"), "[10]\n");
}
