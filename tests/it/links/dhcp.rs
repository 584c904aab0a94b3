//! DHCP leases on links that depend on their parent NIC, or on kernel features that may be missing.

use super::nic_scene::setup_host_with_nic;
use crate::dhcp::server::{LoggingProcess, NO_RENEWAL_WARNING, start_dnsmasq};
use crate::support::needs;

/// An ipvlan has the NIC's MAC, and gets no answer before it has an address.
#[test]
fn an_ipvlan_gets_a_lease_through_its_parent_nic() {
    if !needs("ipvlan") {
        return;
    }
    let (host, lan) = setup_host_with_nic();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    let server = start_dnsmasq(&host, &lan, "--dhcp-range=10.0.0.50,10.0.0.60,120");
    let before = host.snapshot();
    host.netpipe("attach netns:blue ipvlan:nic0 dhcp").status(0).stderr(NO_RENEWAL_WARNING);
    host.netpipe("attach netns:red ipvlan:nic0 dhcp").status(0).stderr(NO_RENEWAL_WARNING);
    let of = |name: &str| {
        let leases = host.netpipe(format!("dhcp list netns:{name} --json"));
        leases.status(0).json()[0]["address"].clone()
    };
    // Two clients on one NIC get different addresses.
    assert_ne!(of("blue"), of("red"));
    assert!(blue.eventually_reaches("10.0.0.1"));
    assert!(red.eventually_reaches("10.0.0.1"));
    host.netpipe("check").status(0);
    host.netpipe("detach netns:blue").status(0).stderr("");
    server.wait_for_line("DHCPRELEASE(eth0)");
    host.netpipe("detach netns:red").status(0).stderr("");
    before.assert_same_kernel(&host.snapshot());
}

#[test]
fn no_lease_has_the_hosts_own_address() {
    if !needs("ipvlan") || !needs("macvlan") {
        return;
    }
    let (host, lan) = setup_host_with_nic();
    let blue = host.add_container("blue");
    host.sh("ip address add 10.0.0.50/24 dev nic0");
    let reserved = "--dhcp-host=02:00:00:00:00:10,10.0.0.49 --dhcp-sequential-ip";
    let server =
        start_dnsmasq(&host, &lan, &format!("--dhcp-range=10.0.0.50,10.0.0.60 {reserved}"));
    host.netpipe("attach netns:blue nic0 dhcp --no-probe").status(0);
    server.wait_for_line("DHCPDECLINE(eth0) 10.0.0.50");
    assert!(!blue.sh("ip address").contains("10.0.0.50/"));
    host.netpipe("detach netns:blue").status(0);

    host.sh("ip address add 10.0.0.49/24 dev nic0");
    host.netpipe("attach netns:blue ipvlan:nic0 dhcp --dhcp-timeout 5")
        .status(1)
        .stderr_has("this host's own 10.0.0.49");
    assert!(
        !host.sh(&format!("cat {}/dnsmasq.leases", host.directory().display())).contains("0.49")
    );
}

#[test]
fn an_ipvlan_replaces_a_lost_lease_but_not_with_the_hosts_address() {
    if !needs("ipvlan") {
        return;
    }
    let (host, lan) = setup_host_with_nic();
    let blue = host.add_container("blue");
    let server = start_dnsmasq(&host, &lan, "--dhcp-range=10.0.0.70,10.0.0.70 -O option:T1,5");
    let held = LoggingProcess::start(host.command("attach netns:blue ipvlan:nic0 dhcp --hold"));
    held.wait_for_line("holding");
    server.wait_for_line("DHCPACK");
    blue.sh("ip -4 address flush dev eth1");
    host.sh("ip address add 10.0.0.70/24 dev nic0");
    server.wait_for_line("DHCPOFFER");
    assert!(server.wait_for_line("DHCP").contains("DHCPDISCOVER"));
    host.sh("ip address del 10.0.0.70/24 dev nic0");
    held.wait_for_line("eth1: 10.0.0.70 for");
}

#[test]
fn a_macvlan_gets_a_lease_from_the_lan() {
    if !needs("macvlan") {
        return;
    }
    let (host, lan) = setup_host_with_nic();
    let blue = host.add_container("blue");
    let server = start_dnsmasq(&host, &lan, "--dhcp-range=10.0.0.50,10.0.0.60,120");
    host.netpipe("attach netns:blue nic0 dhcp").status(0).stderr(NO_RENEWAL_WARNING);
    assert!(blue.eventually_reaches("10.0.0.1"));
    host.netpipe("check").status(0);
    host.netpipe("detach netns:blue").status(0).stderr("");
    server.wait_for_line("DHCPRELEASE(eth0)");
}
