//! CNI containers in managed networks.

use std::net::TcpListener;

use serde_json::{Value, json};

use super::cni::FakeCniRuntime;
use super::packets::{probe_tcp_source_ip, probe_udp_source_ip};
use crate::support::{Container, Host, fixtures, needs};

/// A host on a LAN, and another machine there.
fn on_lan() -> (Host, Container) {
    let host = Host::new();
    fixtures::create_lan(&host);
    let other = host.get_container("other");
    (host, other)
}

fn ports(host: u16) -> Value {
    json!([
        { "hostPort": host, "containerPort": 80, "protocol": "tcp", "hostIP": "" },
        // containerd's spelling
        { "HostPort": host, "ContainerPort": 53, "Protocol": "UDP", "HostIP": "192.168.7.3" },
        { "hostPort": 0, "containerPort": 9 },
    ])
}

#[test]
fn container_gets_its_networks_parent_nic_mtu_and_dns_servers() {
    if !needs("macvlan") {
        return;
    }
    let (host, _other) = on_lan();
    let blue = host.add_container("blue");
    host.netpipe("network add lan --parent eth0 --subnet 10.1.0.0/24 --mtu 1200 --dns 10.1.0.53")
        .status(0);
    let options = json!({ "network": "lan", "no-probe": true });
    let result = FakeCniRuntime::new(&host, &options).add("web", &blue);
    assert_eq!(result["dns"]["nameservers"], json!(["10.1.0.53"]));
    let link = blue.sh("ip -d link show type macvlan");
    assert!(link.contains("mtu 1200"), "{link}");

    host.netpipe("network add lan --dns 10.1.0.54")
        .status(3)
        .stderr_has("stop it, repeat this command, and start it again");
}

/// Tests the life cycle of two containers in the network that these options create.
fn serves(options: &str) {
    let (host, other) = on_lan();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    let subnets = "--subnet 10.1.0.0/24 --subnet fd01::/64";
    let add = format!("network add shop {subnets} {options}");
    host.netpipe(&add).status(0);
    let wishes = json!({ "portMappings": ports(8080), "aliases": ["www", "no name"] });
    let options = json!({ "network": "shop", "isGateway": true, "runtimeConfig": wishes });
    let mut shop = FakeCniRuntime::new(&host, &options);
    let result = shop.add("web", &blue);
    let ips = result["ips"].as_array().unwrap().iter();
    let ips: Vec<_> = ips.map(|ip| [&ip["address"], &ip["gateway"]]).collect();
    assert_eq!(ips, [["10.1.0.2/24", "10.1.0.1"], ["fd01::2/64", "fd01::1"]]);
    let routes = result["routes"].as_array().unwrap();
    for (dst, gw) in [("0.0.0.0/0", "10.1.0.1"), ("::/0", "fd01::1")] {
        assert!(routes.contains(&json!({ "dst": dst, "gw": gw })), "{result}");
    }
    let (outside, web) = (other.namespaces(), blue.namespaces());
    assert_eq!(probe_tcp_source_ip(web, "192.168.7.9:81", (outside, 81)), "192.168.7.2");
    assert_eq!(probe_tcp_source_ip(outside, "192.168.7.2:8080", (web, 80)), "192.168.7.9");
    assert_eq!(probe_tcp_source_ip(outside, "[fd07::2]:8080", (web, 80)), "fd07::9");
    assert_eq!(probe_udp_source_ip(outside, "192.168.7.3:8080", (web, 53)), "192.168.7.9");
    let has_alias = |(_, record): &(String, String)| record.contains(r#""aliases":["www"]"#);
    assert!(host.dump_store().iter().any(has_alias));

    let refused = shop.run("ADD", "db", &red.netns_path()).status(1);
    refused.stdout_has("8080").stdout_has("`web`");
    // As a second network it leaves the default route alone, and its ports still work.
    red.sh("ip link add first up type veth peer name far && ip link set far up && \
            ip address add 10.244.0.5/24 dev first && ip route add default via 10.244.0.1");
    shop.config["runtimeConfig"] = json!({ "portMappings": ports(8081) });
    shop.config["prevResult"] = shop.add("db", &red);
    assert!(red.sh("ip route get 203.0.113.1").contains("dev first"));
    assert_eq!(
        probe_tcp_source_ip(outside, "192.168.7.2:8081", (red.namespaces(), 80)),
        "192.168.7.9"
    );
    assert_eq!(probe_tcp_source_ip(web, "[fd01::3]:82", (red.namespaces(), 82)), "fd01::2");
    shop.run("CHECK", "db", &red.netns_path()).status(0);
    shop.run("STATUS", "", "").status(0);
    host.netpipe("check").status(0);
    red.sh("ip link set eth0 down");
    shop.run("CHECK", "db", &red.netns_path()).status(1);
    shop.run("DEL", "db", "").status(0);
    shop.run("GC", "", "").status(0);
    assert_eq!(host.netpipe("list --json").json(), json!([]));
    host.netpipe("network del shop").status(0);
}

#[test]
fn routed_network_has_outbound_access_and_published_ports() {
    serves("--tenant acme");
}

#[test]
fn nat_network_has_outbound_access_and_published_ports() {
    serves("--bridge br0 --nat");
}

#[test]
fn tenant_vlan_has_outbound_access_and_published_ports() {
    if needs("vlan_filtering") && needs("nftables") {
        serves("--tenant acme --bridge br0 --vlan 10");
    }
}

#[test]
fn ip_masq_creates_a_nat_network_until_the_last_container_leaves() {
    let (host, other) = on_lan();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    let networks = || host.netpipe("network list --json").status(0).json();
    let ipam =
        json!({ "type": "host-local", "dataDir": host.directory(), "subnet": "10.4.0.0/24" });
    let options = json!({ "cniVersion": "1.0.0", "isGateway": true, "ipMasq": true, "ipam": ipam });
    let mut lan = FakeCniRuntime::new(&host, &options);
    // As with the reference plugin, only the configuration gives routes.
    let result = lan.add("web", &blue);
    assert_eq!(result["routes"], json!([]));
    assert_eq!(blue.sh("ip route show default"), "");
    assert!(blue.reaches("10.4.0.1"));
    lan.run("DEL", "web", &blue.netns_path()).status(0);
    assert_eq!(networks(), json!([]));

    lan.config["isDefaultGateway"] = true.into();
    let result = lan.add("web", &blue);
    let (outside, web) = (other.namespaces(), blue.namespaces());
    assert_eq!(probe_tcp_source_ip(web, "192.168.7.9:81", (outside, 81)), "192.168.7.2");
    let port =
        json!({ "portMappings": [{ "hostPort": 8080, "containerPort": 80, "protocol": "tcp" }] });
    let chained = json!({
        "cniVersion": "1.0.0", "type": "portmap", "runtimeConfig": port, "prevResult": result,
    });
    let portmap = FakeCniRuntime::new(&host, &chained);
    portmap.call("portmap", "ADD", "web", &blue.netns_path()).run().status(0);
    assert_eq!(probe_tcp_source_ip(outside, "192.168.7.2:8080", (web, 80)), "192.168.7.9");

    // The other nodes of a cluster route to it.
    other.sh("ip route add 10.4.0.0/24 via 192.168.7.2");
    let own = result["ips"][0]["address"].as_str().unwrap();
    let own = own.replace("/24", ":82");
    assert_eq!(probe_tcp_source_ip(outside, &own, (web, 82)), "192.168.7.9");

    // Another configuration has another subnet on the same bridge.
    let ipam =
        json!({ "type": "netpipe", "subnet": "10.5.0.0/24", "routes": [{ "dst": "0.0.0.0/0" }] });
    let options = json!({
        "name": "more", "bridge": "cni0", "ipMasq": true, "ipam": ipam,
        "runtimeConfig": { "portMappings": ports(8081) },
    });
    let more = FakeCniRuntime::new(&host, &options);
    more.add("db", &red);
    assert_eq!(
        probe_tcp_source_ip(outside, "192.168.7.2:8081", (red.namespaces(), 80)),
        "192.168.7.9"
    );
    lan.run("DEL", "web", &blue.netns_path()).status(0);
    assert_eq!(
        probe_tcp_source_ip(red.namespaces(), "192.168.7.9:81", (outside, 81)),
        "192.168.7.2"
    );
    host.netpipe("check").status(0);
    more.run("GC", "", "").status(0);
    assert_eq!(networks(), json!([]));
}

/// nerdctl binds the ports, and passes all of them to each of a container's networks, in any order.
#[test]
fn ports_are_published_on_one_of_a_containers_networks() {
    let (host, other) = on_lan();
    let blue = host.add_container("blue");
    let _held = host.namespaces().run(|| TcpListener::bind("0.0.0.0:8080").unwrap());
    let port = |ip: &str| json!({ "hostPort": 8080, "containerPort": 80, "hostIP": ip });
    let wishes = json!({ "portMappings": [port("0.0.0.0"), port("::")] });
    for (nth, (name, option, warning)) in [
        ("vault", "--internal", "is internal"),
        ("shop", "", "no subnet of that family"),
        ("back", "", "no subnet of that family"),
    ]
    .into_iter()
    .enumerate()
    {
        let add = format!("network add {name} --tenant acme --subnet 10.{nth}.0.0/24 {option}");
        host.netpipe(&add).status(0);
        let options = json!({ "name": name, "network": name, "runtimeConfig": wishes });
        let call =
            FakeCniRuntime::new(&host, &options).call("netpipe", "ADD", "web", &blue.netns_path());
        let added = call.env("CNI_IFNAME", format!("eth{nth}")).run();
        added.status(0).stderr_has(warning);
    }
    let (outside, web) = (other.namespaces(), blue.namespaces());
    assert_eq!(probe_tcp_source_ip(web, "192.168.7.9:81", (outside, 81)), "192.168.7.2");
    assert_eq!(probe_tcp_source_ip(outside, "192.168.7.2:8080", (web, 80)), "192.168.7.9");
    host.netpipe("check").status(0);
}

#[test]
fn a_refused_call_leaves_no_network() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.sh("ip link add own type bridge && ip link add eth0 up type veth peer name far");
    host.netpipe("network add plain --bridge br1 --subnet 10.4.0.0/24").status(0);
    host.netpipe("network add inner --tenant acme --internal --subnet 10.4.0.0/24").status(0);
    let before = host.dump_store();
    let port = |protocol: &str| json!({ "portMappings": [{ "hostPort": 80, "containerPort": 80, "protocol": protocol }] });
    for (options, why) in [
        (json!({ "bridge": "br0", "vlan": 5 }), "--tenant"),
        (json!({ "master": "eth0" }), "NAT requires a bridge"),
        (json!({ "bridge": "own" }), "isGateway"),
        (json!({ "bridge": "br1" }), "`plain` is registered without NAT"),
        (json!({ "network": "inner" }), "internal"),
        (json!({ "bridge": "br0", "runtimeConfig": port("sctp") }), "sctp"),
    ] {
        let mut lan = FakeCniRuntime::new(&host, &options);
        lan.config["ipam"] = json!({ "type": "netpipe", "subnet": "10.6.0.0/24" });
        if options["network"].is_string() {
            lan.config["ipam"] = Value::Null;
        }
        lan.config["ipMasq"] = true.into();
        lan.run("ADD", "web", &blue.netns_path()).status(1).stdout_has(why);
        assert_eq!(host.dump_store(), before, "{options}");
    }
}
