//! The agent repairs damage on the host: to bridges, ports, tunnels, routes, the firewall and the
//! CDI file.

use std::fs;

use super::agent::Agent;
use super::{host_end, make, plug, undoes, until_same, until_sh, wired};
use crate::checkout;
use crate::support::poll::until;
use crate::support::{Host, fixtures, needs};

const TUNNEL: &str = "tunnel add vxlan vx0 --vni 7 --remote 192.168.7.9 --bridge br0";
const ROUTE: &str = "direct-route add 10.2.0.0/24 via 192.168.7.9";
/// The first reload also creates the empty chains, so it must come before any snapshot.
const RELOAD: &str = "iptables-save | grep -v netpipe | iptables-restore -w 10";

#[test]
fn agent_restores_a_bridge() {
    let host = Host::new();
    let web = host.add_container("web");
    host.netpipe("bridge add br0 --address 10.0.0.1/24 --address fd00::1/64").status(0);
    host.netpipe("attach netns:web br0 10.0.0.5/24").status(0);
    let agent = Agent::start_settled(&host);
    undoes(
        &host,
        &[
            "ip link del br0",
            "ip link set br0 down",
            "ip address del 10.0.0.1/24 dev br0",
            "ip address del fd00::1/64 dev br0",
        ],
    );
    agent.wait_for_event("repaired", "br0");
    assert!(web.eventually_reaches("10.0.0.1"));
}

#[test]
fn agent_restores_the_host_end_of_a_veth() {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("attach netns:web br0 10.0.0.5/24").status(0);
    let _agent = Agent::start_settled(&host);
    let end = host_end(&host, "netns:web");
    let damages = ["down", "nomaster", "master br-mark", "mtu 1400"];
    let damages = damages.map(|how| format!("ip link set {end} {how}"));
    undoes(&host, &damages.each_ref().map(String::as_str));
}

#[test]
fn agent_restores_trunks_and_a_mesh() {
    if !needs("gretap") || !needs("vlan_filtering") {
        return;
    }
    let host = wired();
    host.sh("ip link add eth7 type veth peer name switch7");
    make(
        &host,
        &[
            "bridge add br7 --port eth7",
            "vlan add br7 eth7 10",
            "tunnel add gretap wan --remote 192.168.7.9,192.168.7.30 --bridge br7 --trunk 10",
        ],
    );
    let _agent = Agent::start_settled(&host);
    for damage in [
        "bridge vlan del dev eth7 vid 10",
        "ip link set eth7 nomaster",
        "bridge link set dev wan isolated off",
        "ip link del $(ip -br link | grep -o '^wan-[0-9a-f]*')",
        "ip link del br7",
    ] {
        host.sh(damage);
        until_sh(
            &host,
            "[ $(bridge vlan | grep -c ' 10$') = 3 ] && [ $(bridge -d link | grep -c 'isolated on') = 2 ]",
        );
    }
}

#[test]
fn agent_restores_a_tunnel() {
    if !needs("vxlan") {
        return;
    }
    let host = wired();
    make(&host, &[TUNNEL, "tunnel peer add vx0 192.168.7.30"]);
    let agent = Agent::start_settled(&host);
    let peer = "bridge fdb show dev vx0 | grep 'dst 192.168.7.30'";
    undoes(
        &host,
        &[
            "ip link del vx0",
            "ip link set vx0 down",
            "ip link set vx0 nomaster",
            "ip link set vx0 mtu 1300",
        ],
    );
    agent.wait_for_event("repaired", "vx0");
    host.sh(peer);
    host.sh("bridge fdb del 00:00:00:00:00:00 dev vx0 dst 192.168.7.30");
    until_sh(&host, peer);
    host.sh("ip link set vx0 type vxlan remote 192.168.7.77");
    until_sh(&host, "ip -d link show vx0 | grep 'remote 192.168.7.9 '");
}

/// Simulates a DHCP server that gives the host another address.
const RENUMBER: &str =
    "ip address del 192.168.7.2/24 dev eth0 && ip address add 192.168.7.3/24 dev eth0";

#[test]
fn a_tunnel_without_a_local_address_follows_the_host() {
    if !needs("vxlan") {
        return;
    }
    let host = wired();
    let (web, far) = (host.add_container("web"), host.get_container("far"));
    let answer_to = |address: &str| {
        far.sh(&format!(
            "ip link del vx; ip link add vx address 02:00:00:00:00:09 type vxlan id 7 \
             dstport 4789 remote {address} && ip address add 10.0.0.9/24 dev vx && \
             ip link set vx up"
        ))
    };
    make(&host, &[TUNNEL, "attach netns:web br0 10.0.0.5/24"]);
    answer_to("192.168.7.2");
    assert!(web.eventually_reaches("10.0.0.9"));
    let _agent = Agent::start_settled(&host);
    host.sh(RENUMBER);
    answer_to("192.168.7.3");
    until_sh(&host, "ip netns exec web ping -n -q -c 1 -W 1 10.0.0.9");
    host.netpipe("check").status(0);
}

#[test]
fn tunnel_whose_explicit_local_address_is_gone_is_reported() {
    if !needs("vxlan") {
        return;
    }
    let host = wired();
    host.netpipe(format!("{TUNNEL} --local 192.168.7.2")).status(0);
    let agent = Agent::start_settled(&host);
    host.sh(RENUMBER);
    host.netpipe("check").status(1).stdout_has("192.168.7.2");
    agent.wait_for_problem("vx0");
    host.sh("ip -d link show vx0 | grep 'local 192.168.7.2 '");
    host.sh("ip address add 192.168.7.2/24 dev eth0");
    agent.wait_for_no_problems();
    host.netpipe("check").status(0);
}

#[test]
fn agent_restores_a_macvlan_when_its_nic_returns() {
    if !needs("macvlan") {
        return;
    }
    let host = wired();
    let web = host.add_container("web");
    host.netpipe("attach netns:web eth0 192.168.7.50/24 --host-shim").status(0);
    let agent = Agent::start_settled(&host);
    let whole = host.kernel_snapshot();
    host.sh("ip link del eth0");
    agent.settle();
    plug(&host);
    until_same("the card's return", &whole, || host.kernel_snapshot());
    assert!(web.eventually_reaches("192.168.7.9"));
    assert!(web.eventually_reaches("192.168.7.2"));
}

#[test]
fn shim_route_uses_a_host_address_added_later_as_its_source() {
    if !needs("macvlan") {
        return;
    }
    let host = wired();
    host.add_container("web");
    host.sh("ip -4 address flush dev eth0");
    host.netpipe("attach netns:web eth0 192.168.7.50/24 --host-shim").status(0);
    let _agent = Agent::start_settled(&host);
    host.sh("ip address add 192.168.7.2/24 dev eth0");
    until_sh(&host, "ip route | grep '^192.168.7.50 .*src 192.168.7.2'");
}

#[test]
fn a_direct_route_waits_for_the_hosts_address() {
    let host = wired();
    host.netpipe(ROUTE).status(0);
    // A boot, at which the DHCP server has not answered yet.
    host.sh("ip -4 address flush dev eth0");
    fixtures::set_stale_boot_id_in_records(&host);
    host.netpipe("check --host --repair");
    let _agent = Agent::start_settled(&host);
    host.sh("ip address add 192.168.7.2/24 dev eth0");
    until_sh(&host, "ip route | grep '^10.2.0.0/24 via 192.168.7.9'");
}

/// systemd-networkd takes the links that it manages out of bridges that it does not know, and removes the routes
/// that are not its own (`ManageForeignRoutes=` in networkd.conf(5)).
#[test]
fn agent_restores_ports_and_routes_after_a_network_manager_restart() {
    let host = wired();
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic0 up");
    make(&host, &["bridge add br0 --port nic0", ROUTE]);
    let agent = Agent::start_settled(&host);
    undoes(
        &host,
        &[
            "ip link set nic0 nomaster; ip route del 10.2.0.0/24",
            // The kernel removes these routes without an event.
            "ip link set eth0 down && ip link set eth0 up",
            "ip -4 address flush dev eth0 && ip address add 192.168.7.2/24 dev eth0",
            "echo 0 > /proc/sys/net/ipv4/conf/eth0/forwarding",
        ],
    );
    agent.wait_for_event("repaired", "nic0");
    agent.wait_for_event("repaired", "10.2.0.0/24");
}

#[test]
fn agent_restores_a_port_added_with_take_address() {
    let host = wired();
    let port = "bridge port add br0 eth0 --take-address";
    make(&host, &["bridge add br0", port]);
    let _agent = Agent::start_settled(&host);
    undoes(&host, &["ip link set eth0 nomaster", "ip link del br0"]);
    assert!(host.get_container("far").eventually_reaches("192.168.7.2"));
}

fn two_on_a_bridge(host: &Host) {
    for (name, address) in [("web", "10.0.0.5/24"), ("db", "10.0.0.6/24")] {
        host.add_container(name);
        host.netpipe(format!("attach netns:{name} br0 {address}")).status(0);
    }
}

#[test]
fn agent_restores_rules_after_a_firewall_reload() {
    if !needs("br_netfilter") {
        return;
    }
    let host = wired();
    fixtures::add_docker_firewall(&host);
    host.sh(RELOAD);
    two_on_a_bridge(&host);
    host.netpipe(ROUTE).status(0);
    let _agent = Agent::start_settled(&host);
    let rules = || host.sh("iptables-save | grep -c netpipe");
    let before = rules();
    let flush = "iptables -w 10 -F FORWARD && iptables -w 10 -I FORWARD -j DOCKER-USER";
    undoes(&host, &[RELOAD, flush]);
    assert_eq!(rules(), before);
    assert!(host.get_container("web").eventually_reaches("10.0.0.6"));
}

/// Legacy iptables sends no events.
#[test]
fn agent_restores_its_rule_in_legacy_iptables() {
    if !needs("br_netfilter") {
        return;
    }
    let host = Host::new();
    host.sh("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables");
    host.sh("iptables-legacy -w 10 -P FORWARD ACCEPT");
    two_on_a_bridge(&host);
    let _agent = Agent::start_settled(&host);
    for change in ["-P FORWARD DROP", "-F FORWARD"] {
        host.sh(&format!("iptables-legacy -w 10 {change}"));
        // `-S` would take the xtables lock, and the agent waits until that lock is idle.
        until_sh(&host, "iptables-legacy-save | grep netpipe:br0");
    }
}

#[test]
fn agent_restores_an_ovs_port_with_its_vlan() {
    let host = Host::new();
    host.start_ovs();
    host.add_container("web");
    make(&host, &["attach netns:web ovs0 10.0.0.5/24 --vlan 10"]);
    let agent = Agent::start_settled(&host);
    let end = host_end(&host, "netns:web");
    for damage in [format!("set Port {end} tag=20"), format!("del-port {end}")] {
        let before = agent.events_about("repaired", "netns:web").len();
        host.vsctl(&damage);
        agent.wait_for_more_events(before, "repaired", "netns:web");
        assert_eq!(host.vsctl(&format!("get Port {end} tag")).trim(), "10");
    }
}

/// As `ufw enable` does.
#[test]
fn agent_adds_its_rule_to_a_firewall_enabled_later() {
    if !needs("br_netfilter") {
        return;
    }
    let host = Host::new();
    host.sh("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables");
    two_on_a_bridge(&host);
    let _agent = Agent::start_settled(&host);
    host.sh("iptables -w 10 -P FORWARD DROP");
    until_sh(&host, "ip netns exec web ping -n -q -c 1 -W 1 10.0.0.6");
}

#[test]
fn agent_restores_the_cdi_device_file() {
    let host = Host::new();
    let setup = format!("setup --root {}", host.directory().display());
    make(&host, &["network add lan --subnet 10.7.0.0/24", &setup]);
    let path = host.directory().join("etc/cdi/netpipe.json");
    let whole = fs::read_to_string(&path).unwrap();
    // Release 47bf2135 kept no copy.
    fs::remove_file(host.state_dir().join("devices.json")).unwrap();
    let agent = Agent::start_settled(&host);
    for damage in ["rm FILE", "echo '{}' > FILE", "rm FILE"] {
        host.sh(&damage.replace("FILE", path.to_str().unwrap()));
        until(damage, || match fs::read_to_string(&path) {
            Ok(text) if text == whole => Ok(()),
            other => Err(other),
        });
    }
    host.netpipe(format!("{setup} --undo")).status(0);
    agent.settle();
    assert!(!path.exists(), "the agent has undone `setup --undo`");
}

#[test]
fn agent_repairs_existing_drift_at_startup() {
    if !needs("vxlan") || !needs("br_netfilter") {
        return;
    }
    let host = wired();
    fixtures::add_docker_firewall(&host);
    host.sh(RELOAD);
    host.sh("ip link add nic0 type veth peer name nic1");
    let bridge = "bridge add br0 --address 10.0.0.1/24 --port nic0";
    make(&host, &[bridge, TUNNEL, ROUTE]);
    two_on_a_bridge(&host);
    let whole = host.kernel_snapshot();
    let damage = format!(
        "ip link del br0 && ip link del vx0 && ip route del 10.2.0.0/24 && \
         ip -n web link del eth1 && ip -n db address flush dev eth1 && {RELOAD}"
    );
    host.sh(&damage);
    let _agent = Agent::start(&host);
    until_same(&damage, &whole, || host.kernel_snapshot());
    super::until_checked(&host);
    assert!(host.get_container("web").eventually_reaches("10.0.0.6"));
}

#[test]
fn one_repair_restores_the_port_of_an_automatic_bridge() {
    let host = Host::new();
    host.add_container("web");
    host.sh("ip link add nic0 type veth peer name nic1");
    make(&host, &["attach netns:web br0 10.0.0.5/24", "bridge port add br0 nic0"]);
    host.sh("ip link del br0");
    make(&host, &["check --repair", "check"]);
    host.sh("ip link show master br0 | grep nic0");
}

#[test]
fn repair_restores_a_bridges_mac() {
    let host = Host::new();
    host.add_container("web");
    make(&host, &["bridge add br0", "bridge add br1 --mac 02:00:00:00:00:01"]);
    make(&host, &["attach netns:web br2 10.0.0.5/24"]);
    let macs = || host.sh("for b in br0 br1; do ip -br link show $b | awk '{print $3}'; done");
    let before = macs();
    // As if the repair of an attachment had made br0, right after somebody deleted it.
    let plain = host.sh("ip -o link show br2 | grep -o 'netpipe:bridge:auto:[0-9a-z]*'");
    host.sh(&format!("ip link set br0 address 02:00:00:00:00:77 alias {plain}"));
    host.sh("ip link set br1 address 02:00:00:00:00:78");
    make(&host, &["check --repair", "check"]);
    assert_eq!(macs(), before);
}

/// ufw does not wait for the lock of the legacy tables.
#[test]
fn agent_never_blocks_a_legacy_iptables_reload() {
    if !needs("br_netfilter") {
        return;
    }
    let host = Host::new();
    host.sh("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables");
    host.sh("iptables-legacy -w 10 -P FORWARD DROP");
    two_on_a_bridge(&host);
    let agent = Agent::start_settled(&host);
    // With the lock taken for all that time, a program that needs it would fail after 10 seconds.
    let program = checkout::netpipe_binary();
    let line = ["/run/xtables.lock", program, "check"];
    let check = host.command_as("flock", line);
    check.env("XTABLES_LOCKFILE", line[0]).run().status(0);
    host.sh("for i in $(seq 200); do iptables-legacy -A INPUT -p tcp --dport $i || exit 1; done");
    agent.wait_for_no_problems();
}

#[test]
fn agent_restores_subnet_routes_and_a_tunnels_remote_fdb_entry() {
    if !needs("vxlan") {
        return;
    }
    let host = wired();
    host.add_container("web");
    make(
        &host,
        &[
            "bridge add br0 --address 10.0.0.1/24 --address fd00::1/64",
            "attach netns:web br0 10.0.0.5/24@10.0.0.1 fd00::5/64 --route 10.5.0.0/24,via=10.0.0.7",
            "tunnel add vxlan vx1 --vni 8 --remote 192.168.7.9 --address 10.8.0.1/24",
        ],
    );
    let _agent = Agent::start_settled(&host);
    undoes(
        &host,
        &[
            "ip route flush dev br0",
            "ip -6 route del fd00::/64",
            "ip route flush dev vx1",
            "ip -n web route flush dev eth1",
            "ip -n web -6 route del fd00::/64",
            "ip -n web route change default via 10.0.0.77",
            "ip -n web route change 10.5.0.0/24 via 10.0.0.77",
        ],
    );
    host.sh("bridge fdb del 00:00:00:00:00:00 dev vx1 dst 192.168.7.9");
    until_sh(&host, "bridge fdb show dev vx1 | grep 'dst 192.168.7.9 '");
}

#[test]
fn repair_moves_the_shim_to_a_new_nic_with_the_same_name() {
    let host = wired();
    host.add_container("web");
    make(&host, &["attach netns:web eth0 192.168.7.50/24 --host-shim"]);
    host.sh("ip link set eth0 down && ip link set eth0 name old0 && ip address flush dev old0");
    host.sh("ip link add eth0 type veth peer name far0 && ip link set far0 up");
    host.sh("ip address add 192.168.7.2/24 dev eth0 && ip link set eth0 up");
    make(&host, &["check --repair", "check"]);
    until_sh(&host, "ping -n -q -c 1 -W 1 192.168.7.50");
}
