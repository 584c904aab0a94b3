//! Addresses that a port lacks after a boot, or gets while it is a port.

use crate::support::{Host, fixtures, poll};

const ADD: &str = "bridge port add br0 eth0 --take-address";
const LEASE: &str = "192.168.8.2/24 dev eth0 noprefixroute";

fn bridged(before: &str) -> Host {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.sh(before);
    host.netpipe("bridge add br0").status(0);
    host
}

/// A boot after which nothing has configured eth0.
fn reboot(host: &Host) {
    host.sh("ip link del br0 && ip address flush dev eth0 && ip link set eth0 down");
    fixtures::set_stale_boot_id_in_records(host);
}

#[test]
fn the_port_is_added_without_an_address_and_takes_a_late_one() {
    let host = bridged("true");
    host.netpipe(ADD).status(0).stderr("");
    reboot(&host);
    host.netpipe("check --host --repair").status(0);
    host.sh("ip link show eth0 | grep 'UP.* master br0 '");
    host.sh("ip -br link | grep -E '^(br0|eth0)' | awk '{print $3}' | uniq -d | grep .");
    assert_eq!(host.sh("ip -4 -br address show br0"), "");

    host.sh("ip address add 192.168.7.2/24 dev eth0");
    host.netpipe("check").status(1);
    host.netpipe("check --repair").status(0);
    host.sh("ip route add default via 192.168.7.1 dev eth0 onlink");
    host.netpipe("check --repair").status(0);
    host.sh("ip route | grep '^default via 192.168.7.1 dev br0'");
    assert!(host.get_container("other").eventually_reaches("192.168.7.2"));

    host.netpipe("bridge port del br0 eth0").status(0);
    host.sh("ip route | grep '^default via 192.168.7.1 dev eth0'");
}

#[test]
fn a_learned_path_mtu_does_not_become_a_route() {
    let host = bridged("true");
    host.get_container("gateway").sh("set -e; ip link add far mtu 1300 up type veth peer name end
        ip link set end up; sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
        ip route add 198.51.100.7 dev far; ip route add 2001:db8:7::7 dev far");
    for far in ["198.51.100.7", "2001:db8:7::7"] {
        poll::until("the path MTU is learned", || {
            let ask = format!("ping -c 1 -W 1 -M do -s 1340 {far}; ip route get {far}");
            host.sh(&ask).contains("mtu 1300")
        });
    }

    host.netpipe(ADD).status(0);
    let routes = host.sh("ip route; ip -6 route");
    assert!(!routes.contains("mtu 1300"), "{routes}");
}

#[test]
fn a_bridge_that_the_network_manager_created_first_is_accepted() {
    let host = bridged("true");
    host.netpipe(ADD).status(0);
    reboot(&host);
    host.sh("ip link add br0 up type bridge && ip link set eth0 master br0 up && \
         ip address add 192.168.7.2/24 dev br0");
    host.netpipe("check --host --repair").status(0);
    host.netpipe("check").status(0);
    assert!(host.get_container("other").eventually_reaches("192.168.7.2"));
}

/// systemd-networkd waits for the link-local address, and the boot waits for networkd.
#[test]
fn a_network_managers_bridge_keeps_ipv6_while_it_waits_for_its_lease() {
    let host = bridged("true");
    host.netpipe(ADD).status(0);
    reboot(&host);
    host.sh("ip link add br0 up type bridge && ip link set eth0 master br0 up");
    let settings = || {
        host.sh("cd /proc/sys/net; grep . ipv4/conf/br0/rp_filter ipv6/conf/br0/accept_ra ipv6/conf/br0/addr_gen_mode")
    };
    let before = settings();

    host.netpipe("check --host --repair").status(0).stdout_has("has lost its netpipe alias");
    assert_eq!(settings(), before);
    host.sh("ip -6 address show br0 | grep fe80::");
    host.netpipe("check").status(0);
}

#[test]
fn a_leased_address_gets_a_warning_and_its_renewal_reaches_the_bridge() {
    let host = bridged(&format!("ip address add {LEASE} valid_lft 500 preferred_lft 500"));
    host.netpipe(ADD).status(0).stderr_has("unless the host's DHCP client runs on `br0`");
    host.sh(&format!("ip address add {LEASE} valid_lft 9900 preferred_lft 9900"));
    host.netpipe("check --repair").status(0);
    host.sh("ip -o address show br0 | grep '192.168.8.2/24.* valid_lft 9...sec'");
    // The port keeps the address, because dhcpcd would request it again after each deletion.
    host.sh("ip address show eth0 | grep 192.168.8.2/24");
    host.netpipe("check").status(0);
}
