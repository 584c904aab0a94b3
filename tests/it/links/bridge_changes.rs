//! A bridge changes its options while containers use it.

use std::fs;

use crate::support::poll::until;
use crate::support::{Container, Host, needs};

pub(super) fn attach_container(host: &Host, name: &str, options: &str) -> Container {
    let container = host.add_container(name);
    host.netpipe(format!("attach netns:{name} {options} -i eth1 --host-ifname {name}0")).status(0);
    container
}

#[track_caller]
pub(super) fn assert_mtu(host: &Host, container: &str, mtu: u32) {
    let ends = [format!("{container}/eth1"), format!("{container}0")];
    let [inner, outer] = super::mtu::read_mtus(host, [&ends[0], &ends[1]]);
    assert_eq!(inner, mtu, "{container}");
    assert!(outer >= mtu, "{container}: {outer}");
}

#[test]
fn a_bridge_in_use_follows_its_topology_file() {
    let host = Host::new();
    let apply = |options: &str| {
        let path = host.directory().join("site.yaml");
        fs::write(&path, format!("{{version: 1, name: site, bridges: {{br0: {{{options}}}}}}}"))
            .unwrap();
        host.netpipe(format!("apply --prune -f {}", path.display())).status(0);
        host.netpipe("check").status(0);
        host.sh("ip -d link show br0")
    };
    apply("mtu: 1500");
    attach_container(&host, "web", "br0 10.0.0.5/24");
    attach_container(&host, "db", "br0 10.0.0.6/24 --mtu 1500");

    assert!(apply("stp: true").contains("stp_state 1"));
    assert!(apply("stp: false").contains("stp_state 0"));
    // The topology still owns the bridge after a command has changed it.
    host.netpipe("bridge add br0 --mtu 1300 --exact").status(0);
    for (options, mtu) in [("mtu: 1400", 1400), ("mtu: 9000", 9000), ("", 1500)] {
        assert!(apply(options).contains(&format!(" mtu {mtu} ")));
        assert_mtu(&host, "web", mtu);
        assert_mtu(&host, "db", 1500);
    }
}

#[test]
fn named_addresses_and_ports_replace_the_recorded_ones() {
    let host = Host::new();
    host.sh("ip link add nic0 type veth peer name far0; ip link add nic1 type veth peer name far1");
    let replace = |option: &str, removed: &str| {
        for flag in ["--dry-run", ""] {
            host.netpipe(format!("bridge add br0 {option} {flag}")).status(0).stdout_has(removed);
        }
    };
    host.netpipe("bridge add br0 --port nic0 --mtu 1400").status(0);
    replace("--port nic1", "it has the port `nic0`");
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    host.sh("ip address add 10.7.0.1/24 dev br0");
    replace("--address 10.0.0.2/24", "it has the address 10.0.0.1/24");

    let shown = host.netpipe("bridge show br0").stdout_has("1400").stdout_has("nic1");
    let shown = shown.stdout_has("10.0.0.2/24").stdout_has("10.7.0.1/24");
    shown.stdout_lacks("10.0.0.1/24").stdout_lacks("nic0");
}

#[test]
fn a_file_without_prune_changes_a_value_and_keeps_the_rest() {
    let host = Host::new();
    for options in ["mtu: 1400, address: 10.0.0.1/24", "mtu: 1300"] {
        let file = format!("{{version: 1, name: site, bridges: {{br0: {{{options}}}}}}}");
        host.command("apply -f -").stdin_text(&file).run().status(0);
    }
    host.netpipe("bridge show br0").stdout_has("1300").stdout_has("10.0.0.1/24");
}

#[test]
fn exact_keeps_added_nics_and_gateways() {
    let host = Host::new();
    host.sh("ip link add nic0 up type veth peer name wire0 && ip link set wire0 up && ip address add 192.0.2.1/24 dev nic0");
    for line in [
        "bridge add lan0",
        "bridge port add lan0 nic0 --take-address",
        "bridge add br0",
        "network add lab --bridge br0 --subnet 10.9.0.0/24 --nat",
    ] {
        host.netpipe(line).status(0);
    }
    let before = host.snapshot();

    for bridge in ["lan0", "br0"] {
        host.netpipe(format!("bridge add {bridge} --address 10.0.0.1/24 --exact")).status(0);
        host.netpipe(format!("bridge add {bridge} --exact")).status(0);
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn a_refused_change_changes_nothing() {
    let host = Host::new();
    host.sh("ip link add lan0 type bridge stp_state 1 && ip address add 192.0.2.1/24 dev lan0");
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    attach_container(&host, "web", "br0 fd00::5/64");
    let before = host.snapshot();

    for (options, why) in [
        ("lan0", "not managed by netpipe"),
        ("br0 --mtu 1200", "IPv6"),
        ("br0 --port nic9", "nic9"),
    ] {
        let run = host.netpipe(format!("bridge add {options} --exact"));
        assert!(run.stderr_has(why).into_result().is_err());
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn exact_keeps_a_leased_address() {
    let host = Host::new();
    host.netpipe("bridge add br0").status(0);
    host.sh("ip address add 192.0.2.1/24 dev br0 valid_lft 600 preferred_lft 600");

    host.netpipe("bridge add br0 --stp --exact").status(0);
    assert!(host.sh("ip address show br0").contains("192.0.2.1/24"));
}

#[test]
fn stp_stays_on_while_it_blocks_a_port() {
    let host = Host::new();
    let bridge = "bridge add br0 --port nic0 --port nic1";
    host.sh("ip link add nic0 up type veth peer name nic1 && ip link set nic1 up");
    host.netpipe(format!("{bridge} --stp")).status(0);
    until("STP blocks no port", || host.sh("bridge link").contains("blocking"));

    host.netpipe(format!("{bridge} --exact")).status(3).stderr_has("would close a loop");
}

#[test]
fn a_new_address_is_announced() {
    let host = Host::new();
    let bridge = "bridge add br0 --mac 02:00:00:00:00:01 --exact --address";
    host.netpipe(format!("{bridge} 10.0.0.1/24")).status(0);
    let web = attach_container(&host, "web", "br0 10.0.0.5/24");
    assert!(web.eventually_reaches("10.0.0.1"));
    web.sh("ip neighbour add 10.0.0.2 lladdr 02:00:00:00:00:99 dev eth1 nud stale");

    host.netpipe(format!("{bridge} 10.0.0.2/24")).status(0);
    until("the container keeps the earlier owner's MAC", || {
        web.sh("ip neighbour show 10.0.0.2").contains("02:00:00:00:00:01")
    });
}

#[test]
fn a_routers_link_follows_the_mtu() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    // Open vSwitch's VLANs need no kernel feature.
    host.start_ovs();
    host.netpipe("bridge add ovs0 --mtu 1400").status(0);
    host.netpipe("network add lab --tenant acme --bridge ovs0 --vlan 10 --subnet 10.9.0.0/24")
        .status(0);
    let web = attach_container(&host, "web", "net:lab");

    for mtu in [1480, 1300] {
        host.netpipe(format!("bridge add ovs0 --mtu {mtu} --exact")).status(0);
        let ports = host.sh("ip -o link show type veth");
        assert_eq!(ports.matches(&format!(" mtu {mtu} ")).count(), 2, "{ports}");
        crate::support::wan::assert_path_mtu(&web, "10.9.0.1", mtu);
        host.netpipe("check").status(0);
    }
}

#[test]
fn port_del_removes_a_listed_port_from_open_vswitch() {
    let host = Host::new();
    host.start_ovs();
    host.sh("ip link add nic0 type veth peer name wire0");
    host.netpipe("bridge add ovs0 --port nic0").status(0);
    host.netpipe("bridge show ovs0").stdout_has("nic0");

    host.netpipe("bridge port del ovs0 nic0 --dry-run").status(0).stdout_has("del-port");
    host.netpipe("bridge port del ovs0 nic0").status(0);

    host.netpipe("bridge show ovs0").stdout_lacks("nic0");
    host.netpipe("check").status(0);
}

#[test]
fn a_new_ipv6_prefix_length_keeps_the_source_address_of_routes() {
    let host = Host::new();
    let set_prefix =
        |length: u8| host.command(format!("bridge add br0 --address fd00::1/{length} --exact"));
    set_prefix(64).run().status(0);
    until("the address stays tentative", || {
        !host.sh("ip address show tentative").contains("fd00::1")
    });
    host.sh("ip link add nic0 up type veth peer name wire0");
    for route in [
        "fd01::/64 via fd00::1:2 mtu 1300 table 1000",
        "fd02::/64 nexthop via fd00::2 weight 3 nexthop via fd00::3",
        "fd03::/64 dev br0",
        "fd03::/64 dev nic0",
        "fd04::/64 dev br0 expires 900",
    ] {
        host.sh(&format!("ip -6 route append src fd00::1 {route}"));
    }
    let list_routes = || {
        host.sh(
            "ip -o -6 route show table all | grep '^fd0[1-4]' | sed -E 's/ linkdown|[0-9]+sec//g'",
        )
    };
    let before = list_routes();

    set_prefix(48).inject_fault("fail:2").run().status(1);
    assert_eq!(list_routes(), before);
    set_prefix(120).run().stderr_has("gateway is outside");
    assert_eq!(list_routes(), before);
    assert!(host.sh("ip address show br0").contains("fd00::1/64"));

    set_prefix(48).run().status(0);
    assert_eq!(list_routes(), before);
    host.netpipe("check").status(0);
}

#[test]
fn a_topology_prunes_only_the_nic_that_it_added() {
    let host = Host::new();
    host.sh("ip link add nic0 up type veth peer name wire0 && ip link set wire0 up && ip address add 192.0.2.1/24 dev nic0");
    let apply = |option: &str, ports: &str| {
        let path = host.directory().join("site.yaml");
        fs::write(&path, format!("{{version: 1, name: site, bridges: {{br0: {{{ports}}}}}}}"))
            .unwrap();
        host.netpipe(format!("apply {option} -f {}", path.display())).status(0)
    };
    let is_taken = || host.sh("ip address show br0").contains("192.0.2.1/24");
    let port = "port: [{name: nic0, take-address: true}]";

    apply("", port);
    apply("", "");
    apply("--prune --dry-run", "").stdout_has("port del br0 nic0");
    assert!(is_taken());
    apply("--prune", "");
    assert!(!is_taken() && host.sh("ip address show nic0").contains("192.0.2.1/24"));
    assert_eq!(host.sh("ip link show master br0"), "");

    apply("", port);
    host.netpipe("bridge port add br0 nic0 --take-address").status(0);
    apply("--prune", "");
    assert!(is_taken());
    apply("--prune=all", "");
    assert!(is_taken());
}

#[test]
fn a_pruned_port_returns_if_its_bridge_cannot_change() {
    let host = Host::new();
    host.sh("ip link add nic0 up type veth peer name wire0 && ip link set wire0 up && ip address add 192.0.2.1/24 dev nic0");
    let apply = |options: &str| {
        let file = format!("{{version: 1, name: site, bridges: {{br0: {{{options}}}}}}}");
        host.command("apply --prune -f -").stdin_text(&file)
    };
    let is_taken = || host.sh("ip address show br0").contains("192.0.2.1/24");
    apply("port: [{name: nic0, take-address: true}]").run().status(0);

    let mut step = 1;
    while apply("stp: true").inject_fault(&format!("fail:{step}")).run().code() != Some(0) {
        assert!(is_taken() && step < 50, "after a failure of step {step}");
        step += 1;
    }
    assert!(step > 1 && !is_taken());
}

#[test]
fn only_exact_removes_an_address_that_is_a_containers_gateway() {
    let host = Host::new();
    let add = |options: &str| host.netpipe(format!("bridge add br0 --address {options}"));
    add("10.0.0.1/24,10.0.0.2/24,10.0.0.3/24").status(0);
    let web = attach_container(&host, "web", "br0 10.0.0.5/24@10.0.0.1");
    attach_container(&host, "db", "br0 10.0.0.6/24 --route 10.7.0.0/24,via=10.0.0.2");

    let before = host.snapshot();
    let keep = "--address 10.0.0.1/24,10.0.0.2/24";
    for flag in ["--dry-run", ""] {
        add(&format!("fd00::1/64 {flag}"))
            .status(3)
            .stderr_has("10.0.0.1/24 is the gateway of `netns:web`")
            .stderr_has(&format!("to keep it, add {keep}\n"));
    }
    before.assert_same(&host.snapshot());

    add(&format!("fd00::1/64 {keep}")).status(0).stdout_has("10.0.0.3/24");
    assert!(web.eventually_reaches("10.0.0.1"));
    add("fd00::1/64 --exact").status(0);
    host.try_sh("ip address show br0").stdout_lacks("10.0.0.");
}

#[test]
fn a_new_address_in_a_file_counts_as_no_change_of_a_tenants_network() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    let apply = |address: &str, flag: &str| {
        let file = format!(
            "version: 1\nname: site\nbridges: {{br0: {{address: {address}}}}}\n\
             networks: {{shop: {{tenant: acme, subnet: 10.0.0.0/24, out: lan}}}}\n"
        );
        let call = host.command(format!("apply -f - --prune --json {flag}"));
        call.stdin_text(&file).run().status(0).json()
    };
    apply("10.2.0.1/24", "");
    host.add_container("web");
    host.netpipe("attach netns:web net:shop").status(0);

    for flag in ["--dry-run", ""] {
        let report = apply("10.3.0.1/24", flag);
        assert_eq!(report["changes"].as_array().unwrap().len(), 1, "{report}");
    }
    host.netpipe("check").status(0);
}
