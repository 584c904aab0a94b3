//! A new address of the host must not conflict with its LAN, its routes or its other containers.

use serde_json::json;

use crate::plugin::cni::FakeCniRuntime;
use crate::support::{Host, fixtures, needs};

/// A host that reaches 172.20.0.1 and fd20::1 by routes of their own.
fn host_with_routes() -> Host {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.get_container("gateway").sh("ip address add 172.20.0.1/32 dev lo");
    host.sh("ip route add 172.20.0.0/16 via 192.168.7.1 && ip route add fd20::/48 via fd07::1");
    host
}

#[test]
fn an_address_that_shadows_the_lan_a_gateway_or_a_route_is_refused() {
    let host = host_with_routes();
    let pod = host.add_container("pod");
    host.netpipe("bridge add br0 --address 10.1.0.1/24").status(0);
    host.sh("ip link add foreign up address 02:00:00:00:00:07 type bridge");
    let file = host.directory().join("topology.yaml");
    let topology = "{version: 1, name: t, bridges: {br1: {address: 172.20.0.254/24}}}";
    std::fs::write(&file, topology).unwrap();
    let before = host.snapshot();

    let tunnel = "tunnel add vxlan vx --vni 7 --remote 192.168.7.9 --address";
    let route = "route to 172.20.0.0/16 on `eth0`";
    for (command, shadowed) in [
        ("bridge add br1 --address 192.168.7.129/25", "network 192.168.7.0/24 on `eth0`"),
        ("bridge add br1 --address 192.168.7.1/24 --dry-run", "gateway 192.168.7.1"),
        ("bridge add br0 --address fd20::1/64 --exact", "route to fd20::/48"),
        (&format!("{tunnel} 192.168.7.5/25"), "gateway 192.168.7.1"),
        (&format!("{tunnel} 172.20.0.9/24"), route),
        ("network add n --nat --bridge br2 --subnet 172.20.0.0/24", route),
    ] {
        host.netpipe(command).status(3).stderr_has(shadowed);
    }
    let applied = host.netpipe(format!("apply -f {}", file.display()));
    assert_ne!(applied.code(), Some(0));
    assert!(format!("{}{}", applied.out, applied.err).contains(route), "{applied:?}");
    for bridge in ["cni0", "foreign"] {
        let ipam = json!({ "type": "netpipe", "subnet": "172.20.0.0/24" });
        let options =
            json!({ "bridge": bridge, "isGateway": true, "promiscMode": true, "ipam": ipam });
        let refused = FakeCniRuntime::new(&host, &options).run("ADD", "pod", &pod.netns_path());
        refused.status(1).stdout_has(route);
    }

    assert!(!host.sh("ip link show foreign").contains("PROMISC"));
    before.assert_same(&host.snapshot());
    host.sh("ping -c 1 -w 10 172.20.0.1");
}

#[test]
fn a_subnet_may_overlap_a_catch_all_route() {
    let host = host_with_routes();
    host.sh(
        "for to in 0.0.0.0/1 128.0.0.0/1 10.0.0.0/8; do ip route add $to via 192.168.7.1; done",
    );
    for command in [
        "bridge add br0 --address 10.1.0.1/24 --address 172.21.0.1/24",
        "bridge add br1 --address fd07::1:0:0:1/80",
        "direct-route add 10.2.0.0/24 via 192.168.7.9",
    ] {
        host.netpipe(command).status(0);
    }

    // A recorded address returns, even if a route has come since.
    host.sh("ip link del br0 && ip route add 10.1.0.0/16 via 192.168.7.1");
    host.netpipe("check --repair").status(0);
    host.sh("ip address del 10.1.0.1/24 dev br0");
    host.netpipe("bridge add br0 --address 10.1.0.1/24").status(0);
    assert!(host.sh("ip route get 10.1.0.5").contains("dev br0"));
}

#[test]
fn nat_does_not_cut_off_the_vms_of_a_foreign_bridge() {
    if !needs("nftables") {
        return;
    }
    let host = host_with_routes();
    let vm = host.add_container("vm");
    host.sh("ip link add virbr0 up type bridge && ip address add 192.168.122.1/24 dev virbr0 && \
         ip link add vnet0 up master virbr0 type veth peer name eth0 netns vm && \
         echo 1 >/proc/sys/net/ipv4/ip_forward");
    vm.sh("ip link set eth0 up && ip address add 192.168.122.50/24 dev eth0 && \
         ip route add default via 192.168.122.1");
    let other = host.get_container("other");
    other.sh("ip route add 192.168.122.0/24 via 192.168.7.2");

    let add = "network add n --nat --bridge virbr0 --subnet";
    host.netpipe(format!("{add} 192.168.122.0/24")).status(3).stderr_has("behind its port `vnet0`");
    host.netpipe(format!("{add} 10.7.0.0/24")).status(0);
    assert!(other.eventually_reaches("192.168.122.50"));
}

#[test]
fn a_foreign_bridge_is_promiscuous_only_while_a_container_asks_for_it() {
    let host = Host::new();
    let pods = ["web", "db"].map(|name| (name, host.add_container(name)));
    host.sh("ip link add foreign up type bridge");
    let options = json!({ "bridge": "foreign", "promiscMode": true, "ipam": {} });
    let runtime = FakeCniRuntime::new(&host, &options);
    let is_promiscuous = || host.sh("ip link show foreign").contains("PROMISC");

    for was_promiscuous in [false, true] {
        if was_promiscuous {
            host.sh("ip link set foreign promisc on");
        }
        for (name, pod) in &pods {
            runtime.add(name, pod);
        }
        for (name, pod) in &pods {
            assert!(is_promiscuous());
            runtime.run("DEL", name, &pod.netns_path()).status(0);
        }
        assert_eq!(is_promiscuous(), was_promiscuous);
    }
}
