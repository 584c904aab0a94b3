//! Default routes and further ones.

use crate::support::{Container, Host, fixtures};

fn defaults(container: &Container, family: &str) -> String {
    container.sh(&format!("ip {family} route show default"))
}

#[test]
fn a_gateway_replaces_the_default_route_and_detach_restores_it() {
    for gateway in ["10.0.0.5/24@10.0.0.1", "10.0.0.5/24 --gateway 10.0.0.1"] {
        let host = Host::new();
        let blue = host.add_container("blue");
        fixtures::add_default_uplink(&blue);
        let before = host.snapshot();
        let v6 = defaults(&blue, "-6");
        host.netpipe(format!("attach netns:blue br0 {gateway}")).status(0);
        assert!(defaults(&blue, "").starts_with("default via 10.0.0.1 dev eth1"));
        // The other family's is left alone.
        assert_eq!(defaults(&blue, "-6"), v6);
        host.netpipe("detach netns:blue").status(0);
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn an_ipv6_gateway_leaves_the_ipv4_default_route_alone() {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    let before = host.snapshot();
    let v4 = defaults(&blue, "");
    host.netpipe("attach netns:blue br0 fd00::5/64@fd00::1").status(0);
    assert!(defaults(&blue, "-6").starts_with("default via fd00::1 dev eth1"));
    assert_eq!(defaults(&blue, ""), v4);
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_gateway_may_be_a_link_local_address() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 fd00::5/64@fe80::1").status(0);
    assert!(defaults(&blue, "-6").starts_with("default via fe80::1 dev eth1"));
}

#[test]
fn the_networks_gateway_may_be_link_local() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("network add lan6 --bridge br0 --subnet fd00:5::/64 --gateway fe80::1").status(0);
    host.netpipe("attach netns:blue net:lan6 auto --default-route").status(0);
    assert!(defaults(&blue, "-6").starts_with("default via fe80::1 dev eth1"));
    host.netpipe("check").status(0);
}

#[test]
fn a_gateway_may_be_outside_the_addresses_subnet() {
    for (addresses, family, gateway) in [
        ("198.51.100.9/32@203.0.113.1", "", "203.0.113.1"),
        ("198.51.100.9/32 --gateway 203.0.113.1", "", "203.0.113.1"),
        ("fd00:9::9/128@fd00:1::1", "-6", "fd00:1::1"),
    ] {
        let host = Host::new();
        let blue = host.add_container("blue");
        fixtures::add_default_uplink(&blue);
        let before = host.snapshot();
        let line = format!("attach netns:blue br0 {addresses}");
        host.netpipe(line.as_str()).status(0);
        let through = format!("default via {gateway} dev eth1");
        assert!(defaults(&blue, family).starts_with(&through));
        let attached = host.snapshot();
        host.netpipe(line.as_str()).status(0).stdout_has("unchanged");
        host.netpipe("check").status(0);
        // The route to the gateway has to come first again.
        blue.sh(&format!("ip {family} route flush dev eth1 proto static"));
        host.netpipe("check").status(1).stdout_has(gateway);
        host.netpipe("check --repair").status(0);
        attached.assert_same(&host.snapshot());
        host.netpipe("detach netns:blue").status(0);
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn default_route_on_a_veth_pair_needs_no_gateway() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.add_container("red");
    host.netpipe("attach netns:blue veth:netns:red 10.0.0.5/24 fd00::5/64 --default-route")
        .status(0);
    assert!(defaults(&blue, "").starts_with("default dev eth1"));
    assert!(defaults(&blue, "-6").starts_with("default dev eth1"));
}

#[test]
fn a_default_route_on_a_bridge_needs_a_gateway() {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    host.netpipe("bridge add br0 --address 10.1.0.1/24").status(0);
    let before = host.snapshot();
    for link in ["br0", "br9"] {
        host.netpipe(format!("attach netns:blue {link} 10.0.0.5/24 --default-route"))
            .status(2)
            .stderr_has("--default-route requires a gateway")
            .stderr_has("hint: specify it with --gateway IP");
    }
    before.assert_same(&host.snapshot());
    host.netpipe("attach netns:blue br0 10.1.0.5/24 --default-route").status(0);
    assert!(defaults(&blue, "").starts_with("default via 10.1.0.1 dev eth1"));
    host.netpipe("check").status(0);
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_default_route_on_a_moved_virtual_link_needs_a_gateway() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.sh("ip link add nic0 type veth peer name nic1; ip link add lan0 link nic0 type macvlan");
    let before = host.snapshot();
    let attach = "attach netns:blue phys:lan0 10.0.0.5/24 --default-route";
    host.netpipe(attach).status(2).stderr_has("--default-route requires a gateway");
    before.assert_same(&host.snapshot());

    host.netpipe(format!("{attach} --gateway 10.0.0.1")).status(0);
    assert!(defaults(&blue, "").starts_with("default via 10.0.0.1 "));
}

#[test]
fn attach_warns_about_two_default_routes_with_one_metric() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1 --metric 50").status(0).stderr("");
    host.netpipe("attach netns:blue br1 10.1.0.5/24@10.1.0.1 --metric 50")
        .status(0)
        .stderr_has("its default route replaces `default via 10.0.0.1 metric 50 dev eth1`");
}

#[test]
fn default_route_uses_the_networks_gateway() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("network add br0 --subnet 10.0.0.0/24 --gateway 10.0.0.254").status(0);
    host.netpipe("attach netns:blue br0 10.0.0.5/24 --default-route").status(0);
    assert!(defaults(&blue, "").starts_with("default via 10.0.0.254 dev eth1"));
}

#[test]
fn a_metric_adds_a_default_route_without_replacing_others() {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1 --metric 50").status(0);
    let both = defaults(&blue, "");
    assert!(both.contains("default via 192.168.7.1 dev up0"), "{both}");
    assert!(both.contains("default via 10.0.0.1 dev eth1"), "{both}");
    assert!(both.contains("metric 50"), "{both}");
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn route_option_adds_routes_with_gateway_and_metric() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe(
        "attach netns:blue br0 10.0.0.5/24 fd00::5/64 --route 10.9.0.0/16,via=10.0.0.2,metric=7 \
         --route 10.8.0.0/16 --route fd09::/48,via=fd00::2",
    )
    .status(0);
    for (family, destination, shown) in [
        ("-4", "10.9.0.0/16", "10.9.0.0/16 via 10.0.0.2 dev eth1"),
        ("-4", "10.8.0.0/16", "10.8.0.0/16 dev eth1"),
        ("-6", "fd09::/48", "fd09::/48 via fd00::2 dev eth1"),
    ] {
        let route = blue.sh(&format!("ip {family} route show {destination}"));
        assert!(route.starts_with(shown), "{route}");
    }
    assert!(blue.sh("ip route show 10.9.0.0/16").contains("metric 7"));
}

#[test]
fn a_route_that_cannot_be_added_undoes_everything() {
    let host = Host::new();
    host.add_container("blue");
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.5/24 --route 10.9.0.0/16,via=192.168.1.1")
        .status(1)
        .stderr_has("cannot add the route `10.9.0.0/16 via 192.168.1.1")
        .stderr_has("hint: the gateway must be in a subnet of this link");
    before.assert_same(&host.snapshot());
}

#[test]
fn a_replaced_route_is_not_restored_if_its_link_is_down() {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1").status(0);
    blue.sh("ip link set up0 down");
    host.netpipe("detach netns:blue").status(0).stderr("");
    assert_eq!(defaults(&blue, ""), "");
}

#[test]
fn detach_keeps_a_default_route_that_was_set_later() {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1").status(0);
    blue.sh("ip route replace default via 192.168.7.7");
    host.netpipe("detach netns:blue").status(0);
    assert!(defaults(&blue, "").starts_with("default via 192.168.7.7 dev up0"));
}

#[test]
fn a_replaced_route_is_restored_with_all_its_attributes() {
    for (family, line, address) in [
        (
            "-4",
            "default via 192.168.7.1 dev up0 proto 77 src 192.168.7.2 mtu 1400 initcwnd 20 \
             advmss lock 1300 realms 5",
            "10.0.0.5/24@10.0.0.1",
        ),
        ("-4", "default via 192.168.7.1 dev up0 tos 0x10", "10.0.0.5/24@10.0.0.1"),
        ("-6", "default via fd07::1 dev up0 pref high mtu 1400 hoplimit 9", "fd00::5/64@fd00::1"),
    ] {
        let host = Host::new();
        let blue = host.add_container("blue");
        fixtures::add_default_uplink(&blue);
        blue.sh(&format!("ip {family} route del default && ip {family} route add {line}"));
        let before = defaults(&blue, family);
        host.netpipe(format!("attach netns:blue br0 {address}")).status(0);
        assert!(!defaults(&blue, family).contains("up0"), "{line}");
        host.netpipe("detach netns:blue").status(0);
        assert_eq!(defaults(&blue, family), before);
    }
}

#[test]
fn a_route_with_a_nexthop_object_is_not_replaced() {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    blue.sh("ip route del default && ip nexthop add id 7 via 192.168.7.1 dev up0 && \
             ip route add default nhid 7");
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1")
        .status(3)
        .stderr_has("has several next hops or a next-hop object");
    before.assert_same(&host.snapshot());
}
