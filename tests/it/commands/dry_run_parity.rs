//! `--dry-run` has the same outcome as the real command, also after a crash, a reboot or a manual
//! change.

use crate::support::{Host, RunOutput, fixtures, needs};

const ADD_TUNNEL: &str = "tunnel add vxlan vx10 --remote 192.168.7.9 --vni 10";
const ADD_PORT: &str = "bridge port add br0 eth0 --take-address";
const ADD_ROUTE: &str = "direct-route add 10.2.0.0/24 via 192.168.7.9";

fn host_in_lan() -> Host {
    let host = Host::new();
    fixtures::create_lan(&host);
    host
}

/// Runs the dry run of `line`, which must change nothing.
#[track_caller]
fn dry_run(host: &Host, line: &str) -> RunOutput {
    let before = host.snapshot();
    let run = host.netpipe(format!("{line} --dry-run"));
    before.assert_same(&host.snapshot());
    run
}

#[track_caller]
fn assert_same_error(host: &Host, line: &str, code: i32, piece: &str) {
    let predicted = dry_run(host, line).status(code);
    let real = host.netpipe(line).status(code).stderr_has(piece);
    assert_eq!(predicted.err, real.err);
}

fn kill_at(host: &Host, line: &str, nth: u32) -> RunOutput {
    host.command(line).inject_fault(&format!("kill:{nth}")).run()
}

#[test]
fn a_tunnel_recreates_its_recorded_bridge() {
    if !needs("vxlan") {
        return;
    }
    for (bridge, is_tunnel_recorded) in [("lan0", false), ("br0", false), ("lan0", true)] {
        let host = host_in_lan();
        let add_bridge = format!("bridge add {bridge} --address 10.1.0.1/24 --mtu 1490");
        let add_tunnel = format!("{ADD_TUNNEL} --bridge {bridge}");
        let bridge_commands = host.netpipe(format!("{add_bridge} --dry-run")).status(0);
        host.netpipe(&add_bridge).status(0);
        let tunnel_commands = dry_run(&host, &add_tunnel).status(0);
        if is_tunnel_recorded {
            host.netpipe(&add_tunnel).status(0);
            host.sh("ip link del vx10");
        }
        host.sh(&format!("ip link del {bridge}"));

        dry_run(&host, &add_tunnel)
            .status(0)
            .stdout(&format!("{}{}", bridge_commands.out, tunnel_commands.out));
        host.netpipe(add_tunnel).status(0);
    }
}

#[test]
fn a_killed_removal_of_a_tunnel_frees_its_name() {
    if !needs("vxlan") {
        return;
    }
    let host = host_in_lan();
    host.netpipe(format!("{ADD_TUNNEL} --bridge br0")).status(0);
    kill_at(&host, "tunnel del vx10", 1).assert_killed();
    let add = "tunnel add vxlan vx10 --remote 192.168.7.9 --vni 11 --bridge br0";

    let commands = dry_run(&host, add).status(0).out;

    assert!(commands.starts_with("ip link del vx10\n"), "{commands}");
    host.sh(&format!("set -e\n{commands}"));
    let link = host.sh("ip -d link show vx10 master br0");
    assert!(link.contains("vxlan id 11 "), "{link}");
    host.netpipe(add).status(0);
}

#[test]
fn a_killed_move_of_addresses_can_be_repeated() {
    let host = host_in_lan();
    host.netpipe("bridge add br0").status(0);
    let mut outcomes = Vec::new();

    for nth in 1.. {
        if kill_at(&host, ADD_PORT, nth).code() == Some(0) {
            break;
        }
        let predicted = host.netpipe(format!("{ADD_PORT} --dry-run")).status(0);
        let real = host.netpipe(format!("{ADD_PORT} --json")).status(0).json();
        let is_unchanged = predicted.out.is_empty();
        assert_eq!(real["made"], !is_unchanged, "{nth}: {real}");
        outcomes.push(is_unchanged);
        host.netpipe("bridge port del br0 eth0").status(0);
    }

    // The record is active at the last point, and complete but pending at the one before.
    assert!(outcomes.starts_with(&[false, false]), "{outcomes:?}");
    assert!(outcomes.ends_with(&[true, true]), "{outcomes:?}");
}

#[test]
fn a_refused_removal_names_the_tunnel() {
    if !needs("vxlan") {
        return;
    }
    let host = host_in_lan();
    host.netpipe("gc").status(0);
    host.sh("ip link add vx10 type vxlan id 10 dstport 4789");
    assert_same_error(&host, "tunnel del vx10", 3, "cannot remove tunnel `vx10`");
}

#[test]
fn records_of_another_namespace_are_refused() {
    if !needs("vxlan") {
        return;
    }
    let host = host_in_lan();
    host.sh("ip link add nic0 type veth peer name nic1");
    host.netpipe("bridge add br0").status(0);
    let add_port = "bridge port add br0 nic0";
    for line in [ADD_TUNNEL, ADD_ROUTE, add_port] {
        host.netpipe(line).status(0);
    }
    // A leading digit makes each cookie that of another namespace.
    host.rewrite_store_values(|value| value.replace("\"host_cookie\":", "\"host_cookie\":1"));

    for line in [
        ADD_TUNNEL,
        ADD_ROUTE,
        add_port,
        "tunnel del vx10",
        "direct-route del 10.2.0.0/24",
        "bridge port del br0 nic0",
    ] {
        assert_same_error(&host, line, 1, "created in another network namespace");
    }
}

#[test]
fn apply_fails_for_a_missing_port_only_if_the_file_has_it() {
    let host = Host::new();
    let file = host.directory().join("site.yaml");
    let apply = format!("apply -f {}", file.display());
    let write_bridge = |settings: &str| {
        std::fs::write(&file, format!("version: 1\nbridges:\n  lan0: {settings}\n")).unwrap();
    };
    host.sh("ip link add port0 type veth peer name port1");
    write_bridge("{ports: [port0]}");
    host.netpipe(&apply).status(0);
    host.sh("ip link del port0 && ip link del lan0");

    let error = "cannot repair bridge lan0: its port `port0` no longer exists";
    for run in [dry_run(&host, &apply), host.netpipe(&apply)] {
        let run = run.status(1);
        assert!(run.out.contains(error) || run.err.contains(error), "{run:?}");
    }
    // The real command has repaired what it could.
    host.sh("ip link show lan0");

    write_bridge("{}");
    dry_run(&host, &apply).status(0);
    host.netpipe(apply).status(0);
}

#[test]
fn nothing_is_torn_down_for_a_record_from_before_a_reboot() {
    let host = host_in_lan();
    host.sh("ip link add nic0 type veth peer name nic1");
    for line in ["bridge add br0", "bridge port add br0 nic0", ADD_ROUTE] {
        host.netpipe(line).status(0);
    }
    fixtures::set_stale_boot_id_in_records(&host);
    let before = host.kernel_snapshot();

    for line in ["direct-route del 10.2.0.0/24", "bridge port del br0 nic0"] {
        dry_run(&host, line).status(0).stdout("");
        host.netpipe(line).status(0);
        before.assert_same(&host.kernel_snapshot());
    }
}

#[test]
fn a_container_with_ipv6_keeps_its_mtu() {
    if !needs("vxlan") {
        return;
    }
    let host = host_in_lan();
    host.add_container("blue");
    host.add_container("red");
    host.netpipe(format!("{ADD_TUNNEL} --bridge br0")).status(0);
    host.netpipe("attach netns:blue br0 fd00::5/64").status(0);
    host.netpipe("attach netns:red br0 10.0.0.6/24").status(0);
    let change = format!("{ADD_TUNNEL} --bridge br0 --mtu 1200 --exact");
    let warning = "`eth1` of `netns:blue` keeps its MTU of 1450";

    host.netpipe(format!("{change} --dry-run"))
        .status(0)
        .stdout_has("netns:red ip link set eth1 mtu 1200")
        .stdout_lacks("netns:blue")
        .stderr_has(warning);
    host.netpipe(change).status(0).stderr_has(warning);
}
