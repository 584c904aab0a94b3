//! DHCPv6 and SLAAC addresses.

use super::server::{DhcpLan, NO_RENEWAL_WARNING};

const STATEFUL: &str = "--dhcp-range=fd09::100,fd09::200,64,120 --enable-ra \
    --ra-param=eth0,10,300 --dhcp-option=option6:dns-server,[fd09::53]";
const ADVERTISED: &str = "--dhcp-range=fd09::,ra-only,64,600 --enable-ra --ra-param=eth0,10,300";

#[test]
fn a_dhcpv6_address_is_leased_and_released() {
    let lan = DhcpLan::new();
    let before = lan.host.snapshot();
    let server = lan.start_dnsmasq(STATEFUL);
    lan.netpipe("attach netns:blue br0 dhcp6")
        .status(0)
        .stderr(NO_RENEWAL_WARNING)
        .stdout_has("with fd09::");
    let leases = lan.leases();
    assert_eq!(leases[0]["kind"], "dhcp6");
    assert_eq!(leases[0]["dns"][0], "fd09::53");
    assert_eq!(leases[0]["seconds"], 120);
    let address = leases[0]["address"].as_str().unwrap().to_owned();
    let ip = address.trim_end_matches("/128");
    let shown = lan.blue.sh("ip -6 address show eth1");
    assert!(shown.contains(&address), "{shown}");
    assert!(lan.blue.eventually_reaches("fd09::1"));
    lan.netpipe("check").status(0);
    lan.netpipe("dhcp renew netns:blue").status(0).stdout_has(ip);
    let client = leases[0]["client"].clone();
    assert_eq!(lan.leases()[0]["client"], client);
    lan.netpipe("detach netns:blue").status(0).stderr("");
    server.wait_for_line("DHCPRELEASE(eth0)");
    before.assert_same_kernel(&lan.host.snapshot());
}

#[test]
fn slaac_configures_an_address_from_an_advertised_prefix() {
    let lan = DhcpLan::new();
    let before = lan.host.snapshot();
    lan.netpipe("attach netns:blue br0 slaac --dhcp-timeout 3")
        .status(1)
        .stderr_has("no router advertised a prefix for addresses on `eth1`");
    before.assert_same(&lan.host.snapshot());
    let _server = lan.start_dnsmasq(ADVERTISED);
    lan.netpipe("attach netns:blue br0 slaac --dry-run")
        .status(0)
        .stdout_has("sysctl -w net.ipv6.conf.eth1.accept_ra=2");
    lan.netpipe("attach netns:blue br0 slaac 10.8.0.5/24").status(0).stderr("");
    let leases = lan.leases();
    assert_eq!(leases[0]["kind"], "slaac");
    let address = leases[0]["address"].as_str().unwrap().to_owned();
    assert!(address.starts_with("fd09::") && address.ends_with("/64"), "{address}");
    assert!(lan.blue.eventually_reaches("fd09::1"));
    assert!(lan.blue.sh("ip -6 route show default").contains("dev eth1 proto ra"));
    lan.netpipe("check").status(0);
    // The address is reserved as any other.
    lan.host.add_container("red");
    lan.netpipe(&format!("attach netns:red br0 {address}")).status(3);
    lan.netpipe("attach netns:blue br0 slaac").status(0).stdout_has("unchanged");
    lan.netpipe("detach netns:blue").status(0).stderr("");
}

#[test]
fn every_advertised_prefix_is_recorded() {
    let lan = DhcpLan::new();
    lan.srv.sh("ip -6 address add fd08::1/64 dev eth0 nodad && \
         ip -6 address add fd07::1/64 dev eth0 nodad");
    let more = "--dhcp-range=fd08::,ra-only,64,600 --dhcp-range=fd07::,ra-only,64,600";
    let _server = lan.start_dnsmasq(&format!("{ADVERTISED} {more}"));
    lan.netpipe("attach netns:blue br0 slaac").status(0);
    let leases = lan.leases();
    let leases = leases.as_array().unwrap().iter();
    let of = |lease: &serde_json::Value| lease["address"].as_str().unwrap()[..6].to_owned();
    let mut prefixes: Vec<_> = leases.map(of).collect();
    prefixes.sort();
    assert_eq!(prefixes, ["fd07::", "fd08::", "fd09::"]);
}

#[test]
fn renewer_renews_a_dhcpv6_lease() {
    let lan = DhcpLan::new();
    let server = lan.start_dnsmasq(STATEFUL);
    lan.netpipe("attach netns:blue br0 dhcp6").status(0);
    // Make the renewal due in two seconds, because this server's shortest lease is 120.
    lan.host.rewrite_store_values(|value| value.replace("\"renew\":60", "\"renew\":2"));
    let held = lan.spawn_netpipe("dhcp hold netns:blue");
    held.wait_for_line("holding");
    server.wait_for_line("DHCPRENEW(eth0)");
    held.wait_for_line("renewed: eth1: fd09::");
    held.send_signal(nix::sys::signal::Signal::SIGINT);
    held.assert_exits_with(0);
    server.wait_for_line("DHCPRELEASE(eth0)");
}
