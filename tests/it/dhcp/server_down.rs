//! Recorded attachments are restored while their DHCP server is down.

use super::server::{DhcpLan, NAK, ScriptedDhcpServer, encode_option};
use crate::support::Container;

const V4: &str = "--dhcp-range=10.9.0.50,10.9.0.50,1h \
    --dhcp-option=121,10.50.0.0/16,10.9.0.20,0.0.0.0/0,10.9.0.1";
const V6: &str = "--dhcp-range=fd09::100,fd09::100,64,1h";

/// Attaches `blue`, and ends it and the server as a power cut does. Returns the new `blue`.
fn cut(lan: &DhcpLan, range: &str, address: &str) -> Container {
    let _server = lan.start_dnsmasq(range);
    lan.netpipe(&format!("attach netns:blue br0 {address}")).status(0);
    lan.host.remove_container(lan.host.get_container("blue"));
    lan.host.add_container("blue")
}

fn is_kept_until_the_server_returns(range: &str, address: &str, wanted: &[&str]) {
    let lan = DhcpLan::new();
    let blue = cut(&lan, range, address);
    let before = lan.leases();
    lan.netpipe("check --repair").status(0).stderr_has("it keeps its lease");
    let shown = blue.sh("ip address show eth1; ip route");
    assert!(wanted.iter().all(|one| shown.contains(one)), "{shown}");
    for field in ["address", "obtained", "seconds"] {
        assert_eq!(lan.leases()[0][field], before[0][field], "{field}");
    }
    lan.netpipe("check").status(0);
    let held = lan.spawn_netpipe("dhcp hold netns:blue");
    held.wait_for_line("holding");
    let _server = lan.start_dnsmasq(range);
    held.wait_for_line("renewed: eth1");
}

#[test]
fn a_valid_lease_is_kept_with_its_routes() {
    let routes = ["default via 10.9.0.1", "10.50.0.0/16 via 10.9.0.20"];
    is_kept_until_the_server_returns(V4, "dhcp", &["10.9.0.50/24", routes[0], routes[1]]);
}

#[test]
fn a_valid_dhcpv6_lease_is_kept() {
    is_kept_until_the_server_returns(V6, "dhcp6", &["fd09::100/128"]);
}

#[test]
fn a_refused_or_expired_lease_is_not_used() {
    let lan = DhcpLan::new();
    let blue = cut(&lan, V4, "dhcp --dhcp-timeout 7");
    let server = ScriptedDhcpServer::start(&lan.srv, |asked| {
        vec![asked.build_reply(NAK, [0; 4].into(), &encode_option(54, &[10, 9, 0, 1]))]
    });
    lan.netpipe("check --repair").status(1);
    drop(server);
    lan.host.rewrite_store_values(|value| value.replace("\"seconds\":3600", "\"seconds\":1"));
    lan.netpipe("check --repair").status(1);
    assert!(!blue.sh("ip address").contains("10.9.0.50"));
}
