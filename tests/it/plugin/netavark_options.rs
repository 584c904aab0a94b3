//! Network definitions for Podman's own drivers work when only the driver's name is changed to netpipe.

use serde_json::{Value, json};

use super::netavark::{build_request, run_plugin};
use crate::dhcp::server::{DhcpLan, LoggingProcess};
use crate::support::{Container, Host, RunOutput, fixtures};

/// Creates a network with these fields, as Podman has them.
fn create(host: &Host, fields: &Value) -> RunOutput {
    let mut network = json!({ "name": "lan", "id": "f0".repeat(32), "dns_enabled": true });
    let fields = fields.as_object().unwrap().clone();
    network.as_object_mut().unwrap().extend(fields);
    run_plugin(host, "create", &network)
}

/// The answer to `setup`, and the container's links, addresses and routes before `teardown`.
#[track_caller]
fn visit(host: &Host, blue: &Container, request: &Value) -> (RunOutput, String) {
    let told = run_plugin(host, &format!("setup {}", blue.netns_path()), request).status(0);
    let seen = blue.sh("ip -d address; ip route");
    run_plugin(host, &format!("teardown {}", blue.netns_path()), request).status(0);
    (told, seen)
}

#[test]
fn a_network_without_a_link_is_a_bridge_with_the_host_as_its_gateway() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let before = host.snapshot();
    let made = create(&host, &json!({ "ipv6_enabled": true })).status(0);
    let network = made.stderr_has("no NAT").json();
    let gateways = [0, 1].map(|nth| network["subnets"][nth]["gateway"].as_str().unwrap());
    let mut web = build_request(&network, ("1f", "web"), &Value::Null);
    web["port_mappings"] = json!([{ "container_port": 80, "host_port": 8080 }]);
    web["network_options"]["options"] = json!({ "host_interface_name": "to-web", "foo": "1" });
    let told = run_plugin(&host, &format!("setup {}", blue.netns_path()), &web);
    let told = told.status(0).stderr_has("publishes no ports");
    told.stderr_has("`foo` has no effect");
    assert!(gateways.iter().all(|ip| blue.eventually_reaches(ip)));
    assert!(blue.sh("ip route show default").contains("metric 200"));
    assert!(host.sh("ip link show to-web").contains("npbf0f0f0f0f0f0"));
    run_plugin(&host, &format!("teardown {}", blue.netns_path()), &web).status(0);

    web["network_options"]["static_ips"] = json!(["192.0.2.1"]);
    run_plugin(&host, &format!("setup {}", blue.netns_path()), &web).status(1);
    before.assert_same(&host.snapshot());

    host.sh("ip link add br9 type bridge");
    let old = json!({ "network_interface": "br9", "subnets": [{ "subnet": "10.9.0.0/24" }] });
    let made = create(&host, &old).status(0);
    made.stderr_has("the host is not the gateway");
}

#[test]
fn a_network_without_a_link_is_closed_to_other_networks_and_the_lan() {
    let host = Host::new();
    fixtures::create_lan(&host);
    let lan = host.get_container("other");
    lan.sh("ip route add default via 192.168.7.2 && ip route add default via fd07::2");
    host.sh("sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
    let create_network = |net: u8| {
        let subnets = [format!("10.{net}.0.0/24"), format!("fd0{net}::/64")];
        let subnets = subnets.map(|subnet| json!({ "subnet": subnet }));
        let fields = json!({ "id": net.to_string().repeat(64), "subnets": subnets });
        create(&host, &fields).status(0).json()
    };
    let start = |network: &Value, name: &str, ips: [&str; 2]| {
        let container = host.add_container(name);
        let request = build_request(network, (name, name), &json!(ips));
        run_plugin(&host, &format!("setup {}", container.netns_path()), &request).status(0);
        container
    };
    let shop = create_network(5);
    let app = start(&shop, "app", ["10.5.0.8", "fd05::8"]);
    let db = start(&shop, "db", ["10.5.0.9", "fd05::9"]);
    let blog = start(&create_network(6), "blog", ["10.6.0.9", "fd06::9"]);
    let assert_isolated = || {
        for ip in ["10.5.0.9", "fd05::9"] {
            assert!(app.eventually_reaches(ip));
            assert!(!blog.reaches(ip) && !lan.reaches(ip), "{ip}");
        }
    };
    assert_isolated();

    // As an earlier release leaves the host.
    host.sh("nft delete table inet netpipe-drivers");
    assert!(lan.eventually_reaches("fd05::9") && db.eventually_reaches("10.6.0.9"));
    host.netpipe("check").status(1);
    host.netpipe("check --repair").status(0);
    assert_isolated();
}

#[test]
fn podmans_macvlan_options_are_applied() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.sh(
        "ip link add up0 type veth peer name up1 && ip link set up0 up && ip link set up1 up && \
         ip address add 10.6.0.10/24 dev up0 && ip route add default via 10.6.0.254",
    );
    let subnet = json!([{ "subnet": "10.6.0.0/24" }]);
    let both = json!([
        { "subnet": "10.6.0.0/24", "gateway": "10.6.0.1" },
        { "subnet": "fd06::/64", "lease_range": { "start_ip": "fd06::80" } },
    ]);
    let routes = json!([{ "destination": "0.0.0.0/0", "gateway": "10.6.0.9", "metric": 7 }]);
    let none = json!({ "no_default_route": "1", "metric": "5", "mtu": "0", "mode": "vepa" });
    for (fields, has, lacks) in [
        (json!({ "subnets": subnet }), "default via 10.6.0.254", "veth"),
        (json!({ "subnets": subnet, "options": none }), "macvlan mode vepa", "default via"),
        (json!({ "subnets": both, "network_interface": "up0" }), "fd06::80/64", "metric 200"),
        (json!({ "subnets": both, "routes": routes }), "default via 10.6.0.9", "via 10.6.0.1"),
    ] {
        let mut fields = fields;
        fields["options"]["no-probe"] = "true".into();
        let network = create(&host, &fields).status(0).json();
        let web = build_request(&network, ("1f", "web"), &json!(["10.6.0.5"]));
        let (_, seen) = visit(&host, &blue, &web);
        assert!(seen.contains(has) && !seen.contains(lacks), "{fields}: {seen}");
    }
}

#[test]
fn ipam_drivers_dhcp_and_none_work() {
    let lan = DhcpLan::new();
    let host = &lan.host;
    let _server =
        lan.start_dnsmasq("--dhcp-range=10.9.0.50,10.9.0.50,1h --dhcp-option=6,10.9.0.53");
    // Otherwise a background process would renew the lease.
    let _agent = LoggingProcess::start(host.command("agent"));
    while host.netpipe("agent status").code() != Some(0) {}
    let web = |fields: Value| {
        let network = create(host, &fields).status(0).json();
        visit(host, &lan.blue, &build_request(&network, ("1f", "web"), &Value::Null))
    };
    let (told, seen) =
        web(json!({ "network_interface": "br0", "options": { "mode": "unmanaged" } }));
    assert!(seen.contains("10.9.0.50/24"), "{seen}");
    assert_eq!(told.json()["dns_server_ips"], json!(["10.9.0.53"]));
    let (_, seen) =
        web(json!({ "network_interface": "br0", "ipam_options": { "driver": "none" } }));
    assert!(seen.contains("eth0") && !seen.contains("inet 10."), "{seen}");
}

#[test]
fn unsupported_options_are_refused_by_name() {
    let host = Host::new();
    host.netpipe("network add home --bridge br0 --subnet 10.7.0.0/24").status(0);
    let other = json!([{ "subnet": "10.8.0.0/24" }]);
    let hole = json!([{ "destination": "10.9.0.0/16", "route_type": "blackhole" }]);
    for (fields, why) in [
        (json!({ "options": { "isolate": "strict" } }), "isolate=strict"),
        (json!({ "options": { "vrf": "red" } }), "vrf=red"),
        (json!({ "options": { "bclim": "-1" } }), "bclim=-1"),
        (json!({ "options": { "mode": "l2" } }), "-o parent=eth0"),
        (json!({ "routes": hole }), "route_type=blackhole"),
        (json!({ "subnets": other, "ipam_options": { "driver": "dhcp" } }), "--ipam-driver dhcp"),
        (json!({ "subnets": other, "options": { "network": "home" } }), "--subnet 10.7.0.0/24"),
    ] {
        create(&host, &fields).status(1).stdout_has(why);
    }
}
