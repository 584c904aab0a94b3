//! User-specified routes and gateways in a subnet that is known only from the lease.

use super::server::{
    DhcpLan, NO_RENEWAL_WARNING, RELEASE, ScriptedDhcpServer, encode_option, fixed_lease_responder,
    valid_lease_options,
};

const OWN: &str = "attach netns:blue br0 dhcp --gateway 10.9.0.2 \
                   --route 10.50.0.0/16,via=10.9.0.20 --dhcp-timeout 5";

fn routes(lan: &DhcpLan) -> String {
    lan.host.get_container("blue").sh("ip route")
}

#[track_caller]
fn assert_own(lan: &DhcpLan) {
    let routes = routes(lan);
    assert!(routes.contains("default via 10.9.0.2 dev eth1"), "{routes}");
    assert!(routes.contains("10.50.0.0/16 via 10.9.0.20 dev eth1"), "{routes}");
    assert!(!routes.contains("10.9.0.1 "), "{routes}");
    lan.netpipe("check").status(0);
}

#[test]
fn user_routes_are_added_and_removed_with_the_lease() {
    let lan = DhcpLan::new();
    let with_router = [valid_lease_options(600), encode_option(3, &[10, 9, 0, 1])].concat();
    let _server =
        ScriptedDhcpServer::start(&lan.srv, fixed_lease_responder([10, 9, 0, 70], with_router));
    let before = lan.host.snapshot();
    lan.netpipe(&format!("{OWN} --dry-run"))
        .status(0)
        .stdout_has("default via 10.9.0.2")
        .stdout_has("10.50.0.0/16 via 10.9.0.20");
    lan.netpipe(OWN).status(0).stderr(NO_RENEWAL_WARNING);
    assert_own(&lan);
    lan.netpipe(OWN).status(0).stdout_has("unchanged");
    lan.netpipe("dhcp renew netns:blue").status(0).stderr("");
    assert_own(&lan);
    // Remove one route, then the address with all routes, then the whole link.
    for damage in [
        "ip route del 10.50.0.0/16",
        "ip address flush dev eth1",
        "ip link set eth1 down",
        "ip link del eth1",
    ] {
        lan.blue.sh(damage);
        lan.netpipe("check --repair").status(0);
        assert_own(&lan);
    }
    lan.netpipe("dhcp release netns:blue").status(0).stderr("");
    assert_eq!(routes(&lan), "");
    lan.netpipe("dhcp renew netns:blue").status(0).stderr("");
    assert_own(&lan);
    lan.netpipe("detach netns:blue").status(0).stderr("");
    before.assert_same_kernel(&lan.host.snapshot());
}

#[test]
fn a_gateway_outside_the_leased_subnet_is_reached_by_its_route() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(600)),
    );
    lan.netpipe("attach netns:blue br0 dhcp --gateway 10.1.0.1 --route 10.1.0.1/32").status(0);
    let is_there = || {
        let routes = routes(&lan);
        assert!(routes.contains("default via 10.1.0.1 dev eth1"), "{routes}");
        lan.netpipe("check").status(0);
    };
    is_there();
    // With another address the kernel drops all routes of the link.
    server.set_responder(fixed_lease_responder([10, 9, 0, 80], valid_lease_options(600)));
    lan.netpipe("dhcp renew netns:blue").status(0).stdout_has("10.9.0.80/24");
    is_there();
    lan.netpipe("dhcp release netns:blue").status(0);
    lan.netpipe("dhcp renew netns:blue").status(0);
    is_there();
}

#[test]
fn user_ipv6_routes_are_added_with_an_advertised_prefix() {
    let lan = DhcpLan::new();
    let _server = lan.start_dnsmasq("--dhcp-range=fd09::,ra-only,64,600 --enable-ra");
    let own = "--gateway fd09::2 --route fd50::/48,via=fd09::20";
    lan.netpipe(&format!("attach netns:blue br0 slaac {own}")).status(0).stderr("");
    let routes = lan.blue.sh("ip -6 route");
    assert!(routes.contains("default via fd09::2 dev eth1"), "{routes}");
    assert!(routes.contains("fd50::/48 via fd09::20"), "{routes}");
    lan.netpipe("check").status(0);
    lan.netpipe("detach netns:blue").status(0).stderr("");
}

#[test]
fn a_gateway_outside_the_leased_subnet_is_refused_without_a_route() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(600)),
    );
    let before = lan.host.snapshot();
    for option in ["--gateway 10.1.0.1", "--route 10.50.0.0/16,via=10.1.0.1"] {
        lan.netpipe(&format!("attach netns:blue br0 dhcp {option}"))
            .status(2)
            .stderr_has("gateway `10.1.0.1` is outside 10.9.0.0/24");
        server.wait_for_message(RELEASE);
        before.assert_same(&lan.host.snapshot());
    }
}

#[test]
fn renewer_keeps_user_routes_when_the_address_changes() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(6)),
    );
    let held = lan.spawn_netpipe(&format!("{OWN} --hold"));
    held.wait_for_line("holding");
    held.wait_for_line("renewed");
    assert_own(&lan);
    server.set_responder(fixed_lease_responder([10, 9, 0, 80], valid_lease_options(600)));
    held.wait_for_line("changed: eth1: 10.9.0.80");
    assert_own(&lan);
}
