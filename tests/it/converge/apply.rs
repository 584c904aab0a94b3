//! `plan` shows the drift that `check` reports for a file's objects, and `apply` repairs it.

use super::agent::Agent;
use super::wired;
use crate::support::{Host, RunOutput, needs};

fn run(host: &Host, verb: &str, file: &str) -> RunOutput {
    host.command(format!("{verb} -f -")).stdin_text(file).run()
}

/// Applies each damage, and asserts that `plan` reports all that `check` does, and that `apply`
/// repairs it.
#[track_caller]
fn repairs(host: &Host, file: &str, damages: &[(&str, &str)]) {
    run(host, "apply", file).status(0);
    let whole = host.kernel_snapshot();
    for (damage, words) in damages {
        host.sh(damage);
        let checked = host.netpipe("check").status(1).out;
        let plan = run(host, "plan --exit-code", file);
        let plan = plan.status(5).stdout_has(words).out;
        for line in checked.lines().filter_map(|line| line.strip_prefix("  ")) {
            assert!(plan.contains(line), "{damage}: `{line}` is not in\n{plan}");
        }
        run(host, "apply", file).status(0);
        whole.assert_same(&host.kernel_snapshot());
        host.netpipe("check").status(0);
        run(host, "plan --exit-code", file).status(0);
    }
}

#[test]
fn a_bridge_and_an_attachment_are_repaired() {
    let host = Host::new();
    host.add_container("web");
    host.sh("ip link add nic0 mtu 1400 type veth peer name nic1");
    let file = "version: 1\nbridges:\n  br0: {address: 10.0.0.1/24, mtu: 1400, ports: [nic0]}\n  \
                br1: {stp: true}\nattachments: {netns:web: {link: br0, address: 10.0.0.5/24}}\n";
    repairs(
        &host,
        file,
        &[
            ("ip link set br0 mtu 1300", "# its MTU is 1300, not 1400"),
            ("ip link set br1 type bridge stp_state 0", "stp_state 1"),
            ("ip link set nic0 nomaster", "ip link set nic0 master br0"),
            ("ip link del br0", "  + br0 with 10.0.0.1/24"),
            ("ip -n web link set eth1 mtu 1300", "  ~ netns:web eth1"),
            ("ip -n web link del eth1", "`eth1` is missing"),
        ],
    );
}

#[test]
fn a_port_with_the_hosts_address_is_repaired() {
    let file = "version: 1\nbridges: {br0: {ports: [{name: eth0, take-address: true}]}}\n";
    repairs(
        &wired(),
        file,
        &[
            ("ip link set eth0 nomaster", "ip link set eth0 master br0"),
            ("ip link del br0", "ip address add 192.168.7.2/24"),
        ],
    );
}

#[test]
fn a_tunnel_is_repaired_and_follows_the_host() {
    if !needs("vxlan") {
        return;
    }
    let host = wired();
    // The tunnel lowers the MTU of its bridge, which is no difference from the file.
    let file = "version: 1\nbridges: {br0: {mtu: 1500}}\ntunnels:\n  vx0: {kind: vxlan, vni: 7, \
                remote: 192.168.7.9, peers: [192.168.7.30], bridge: br0}\n";
    let peer = "bridge fdb del 00:00:00:00:00:00 dev vx0 dst 192.168.7.30";
    repairs(
        &host,
        file,
        &[
            ("ip link del vx0", "# the link `vx0` is missing"),
            ("ip link set vx0 nomaster", "ip link set vx0 master br0"),
            (peer, "192.168.7.30"),
        ],
    );
    host.sh("ip address del 192.168.7.2/24 dev eth0 && ip address add 192.168.7.3/24 dev eth0");
    run(&host, "plan", file)
        .status(0)
        .stdout_has("# it sends from 192.168.7.2, but the host's address is 192.168.7.3")
        .stdout_has("local 192.168.7.3");
    run(&host, "apply", file).status(0).stdout_has("1 changed");
    host.sh("ip -d link show vx0 | grep 'local 192.168.7.3 '");
    host.netpipe("check").status(0);
}

#[test]
fn prune_moves_a_bridges_address_within_its_subnet() {
    let host = Host::new();
    let file =
        |n: u8| format!("{{version: 1, name: t, bridges: {{br0: {{address: 10.0.0.{n}/24}}}}}}");
    run(&host, "apply", &file(1)).status(0);
    let promotes = "/proc/sys/net/ipv4/conf/br0/promote_secondaries";
    host.sh(&format!(
        "echo 0 > {promotes} && echo 0 > /proc/sys/net/ipv4/conf/all/promote_secondaries && \
         ip route add 10.9.0.0/24 via 10.0.0.99"
    ));
    let agent = Agent::start_settled(&host);
    for n in 2..8 {
        run(&host, "apply --prune", &file(n)).status(0);
        let held = host.sh("ip -o -4 address show br0 | awk '{print $4}'");
        assert_eq!(held.trim(), format!("10.0.0.{n}/24"));
    }
    agent.settle();
    assert!(agent.events_about("repaired", "br0").is_empty());
    host.sh(&format!("ip route | grep ^10.9.0.0/24 && grep 0 {promotes}"));
    host.netpipe("check").status(0);
}

#[test]
fn apply_restores_a_flushed_firewall_rule() {
    if !needs("br_netfilter") {
        return;
    }
    let host = Host::new();
    host.add_container("web");
    host.sh("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables");
    host.sh("iptables -w 10 -P FORWARD DROP");
    let file = "version: 1\nattachments: {netns:web: {link: br0, address: 10.0.0.5/24}}\n";
    repairs(&host, file, &[("iptables -w 10 -F FORWARD", "firewall")]);
}

#[test]
fn apply_drops_the_old_record_of_a_renamed_port() {
    let host = Host::new();
    let file = |nic| format!("version: 1\nbridges: {{br0: {{ports: [{nic}]}}}}\n");
    host.sh("ip link add nic0 type veth peer name far0");
    run(&host, "apply", &file("nic0")).status(0);
    host.sh("ip link del nic0 && ip link add nic1 type veth peer name far0");
    run(&host, "plan", &file("nic1")).status(0).stdout_has("netpipe bridge port del br0 nic0");
    run(&host, "apply", &file("nic1")).status(0);
    host.sh("ip link show master br0 | grep nic1");
    host.netpipe("check").status(0);
    run(&host, "plan --exit-code", &file("nic1")).status(0);
}

#[test]
fn apply_records_all_addresses_of_a_bridge_that_lost_its_owner_mark() {
    let host = Host::new();
    let file = |all| format!("version: 1\nbridges: {{br0: {{address: [{all}]}}}}\n");
    run(&host, "apply", &file("10.0.0.1/24")).status(0);
    host.sh("ip link set br0 alias ''");
    run(&host, "apply", &file("10.0.0.1/24, 10.1.0.1/24")).status(0);
    host.sh("ip link del br0");
    host.netpipe("check --repair").status(0);
    host.sh("ip address show br0 | grep 10.0.0.1/24 && ip address show br0 | grep 10.1.0.1/24");
}
