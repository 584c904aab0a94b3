//! Each way to break a network, and what `netpipe trace` says of it.

use std::net::TcpListener;

use crate::docker::engine::Engine;
use crate::support::wan::Wan;
use crate::support::{Container, Host, RunOutput, checkout, fixtures, needs};

/// Containers `a` and `b` on one bridge, which is their gateway, and `c` on another one.
struct Site {
    host: Host,
    a: Container,
    b: Container,
    c: Container,
}

impl Site {
    fn new() -> Self {
        let host = Host::new();
        host.sh("echo 1 > /proc/sys/net/ipv4/ip_forward");
        for (bridge, net) in [("br0", 0), ("br1", 1)] {
            host.netpipe(format!("bridge add {bridge} --address 10.0.{net}.1/24")).status(0);
        }
        let container = |name: &str, bridge: &str, address: &str, gateway: &str| {
            let container = host.add_container(name);
            host.netpipe(format!("attach netns:{name} {bridge} {address}/24@{gateway}")).status(0);
            container
        };
        let a = container("a", "br0", "10.0.0.5", "10.0.0.1");
        let b = container("b", "br0", "10.0.0.6", "10.0.0.1");
        let c = container("c", "br1", "10.0.1.7", "10.0.1.1");
        Self { host, a, b, c }
    }

    /// Breaks something, asserts what a trace from `a` reports, and repairs it.
    #[track_caller]
    fn says(&self, place: &Container, broken: &str, right: &str, to: &str, piece: &str) {
        place.sh(broken);
        let run = self.host.netpipe(format!("trace netns:a {to}")).status(1);
        run.stdout_has(piece).stdout_has("\nhint: ");
        place.sh(right);
    }

    #[track_caller]
    fn reaches(&self, to: &str) {
        self.host
            .netpipe(format!("trace netns:a {to}"))
            .status(0)
            .stdout_has("reaches: netns:a to ");
    }

    /// The host's end of a container's interface.
    fn port(&self, container: &str) -> String {
        let all = self.host.netpipe("list --json").json();
        let mut all = all.as_array().unwrap().iter();
        let found = all.find(|one| one["target"] == format!("netns:{container}"));
        found.unwrap()["host_ifname"].as_str().unwrap().to_owned()
    }
}

/// Prints the MAC of an interface.
const MAC: &str = "ip -o link show eth1 | sed 's/.*ether //;s/ .*//'";

#[test]
fn trace_reports_different_subnets() {
    let site = Site::new();
    site.host.add_container("d");
    site.host.netpipe("attach netns:d br0 10.0.9.8/24").status(0);
    let why = "are in different subnets";
    // Through a gateway that has no route there, and without a gateway.
    site.says(&site.a, "true", "true", "netns:d", why);
    site.says(&site.a, "ip route delete default", "true", "netns:d", why);
}

#[test]
fn trace_reports_faults_between_containers_on_one_bridge() {
    let site = Site::new();
    site.reaches("netns:b");
    let (a, b, c) = (&site.a, &site.b, &site.c);
    let up = "ip link set eth1 up";
    site.says(b, "ip link set eth1 down", up, "netns:b", "`eth1` is down");
    site.says(
        b,
        "ip address flush dev eth1",
        "ip address add 10.0.0.6/24 dev eth1 && ip route add default via 10.0.0.1",
        "netns:b",
        "it does not have the address 10.0.0.6",
    );
    let back = "ip route add 10.0.0.0/24 dev eth1 && ip route add default via 10.0.0.1";
    let flush = "ip route flush dev eth1";
    site.says(a, flush, back, "netns:b", "its route to its own subnet 10.0.0.0/24 is missing");
    site.says(
        a,
        "ip neighbour replace 10.0.0.6 lladdr 02:00:00:00:00:77 dev eth1",
        "ip neighbour delete 10.0.0.6 dev eth1",
        "netns:b",
        "it sends packets for 10.0.0.6 to 02:00:00:00:00:77, and ",
    );
    site.says(
        a,
        "ip address add 10.0.0.6/24 dev eth1",
        "ip address delete 10.0.0.6/24 dev eth1",
        "netns:b",
        "it has the address 10.0.0.6 of `netns:b` itself",
    );
    site.reaches("netns:a");
    site.reaches(&a.netns_path());
    let port = "nothing listens on port 80";
    site.says(a, "ip link set lo up", "true", "netns:a --port 80", port);
    site.says(a, flush, back, "192.0.2.9", "it has no route to 192.0.2.9");
    site.says(
        b,
        "ip link set eth1 mtu 1400",
        "ip link set eth1 mtu 1500",
        "netns:b",
        "packets of 1500 bytes are lost: `eth1` has the MTU 1400",
    );
    site.says(a, "true", "true", "10.0.0.99", "no ARP reply from 10.0.0.99 on `eth1`");
    site.says(a, "true", "true", "netns:b --port 80", "nothing listens on port 80");
    let mac = a.sh(MAC);
    let own = b.sh(MAC);
    let take = |mac: &str| format!("ip link set eth1 address {}", mac.trim());
    site.says(b, &take(&mac), &take(&own), "netns:b", "have the same MAC");

    // With a duplicate address, the first reply wins.
    site.host.netpipe("detach netns:c").status(0);
    site.host.netpipe("attach netns:c br0 10.0.0.7/24").status(0);
    site.says(
        c,
        "ip address add 10.0.0.6/24 dev eth1",
        "ip address delete 10.0.0.6/24 dev eth1",
        "netns:b",
        "two machines have the address 10.0.0.6",
    );
    a.sh("ip neighbour flush all");
    site.reaches("netns:b");
}

#[test]
fn duplicate_address_wait_is_short_only_without_foreign_ports() {
    let site = Site::new();
    // The longest poll that timed out, in milliseconds.
    let longest_wait = || -> u32 {
        let program = checkout::netpipe_binary();
        let line = format!("-e trace=poll {program} trace netns:a netns:b");
        let calls = site.host.command_as("strace", line).run().status(0).err;
        let timeouts = calls.lines().filter(|call| call.contains("(Timeout)"));
        let waits = timeouts.filter_map(|call| call.split(')').next()?.rsplit(' ').next());
        waits.filter_map(|wait| wait.parse().ok()).max().unwrap_or(0)
    };
    assert!(longest_wait() <= 10);

    site.host.sh("ip link add nic0 up master br0 type veth peer name nic1");
    assert!(longest_wait() > 10);
}

#[test]
fn trace_reports_a_port_that_stp_keeps_from_forwarding() {
    let site = Site::new();
    // The spanning tree listens for a while before a port forwards.
    let tree = |on: u8| format!("ip link set br0 type bridge stp_state {on}");
    let port = site.port("b");
    site.host.sh(&format!("{} && ip link set {port} down && ip link set {port} up", tree(1)));
    let told = site.host.netpipe("trace netns:a netns:b --json").status(1).json();
    let why = told["stop"]["why"].as_str().unwrap();
    assert!(why.contains("is listening, not forwarding"), "{told}");
    assert_eq!((&told["reached"], &told["address"]), (&false.into(), &"10.0.0.6".into()));
    site.host.sh(&tree(0));
    site.host.sh(&format!("bridge link set dev {port} state 3"));
    site.reaches("netns:b");
}

#[test]
fn trace_reports_different_vlans() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    for (name, vlan) in [("a", 10), ("b", 20)] {
        host.add_container(name);
        host.netpipe(format!("attach netns:{name} br0 10.0.0.{vlan}/24 --vlan {vlan}")).status(0);
    }
    host.netpipe("trace netns:a netns:b")
        .status(1)
        .stdout_has("`netns:a` and `netns:b` are in different VLANs: ");
}

#[test]
fn trace_reports_drops_in_the_hosts_firewall() {
    if !needs("br_netfilter") {
        return;
    }
    let site = Site::new();
    fixtures::add_docker_firewall(&site.host);
    let says = |to: &str, piece: &str| {
        site.host.netpipe(format!("trace netns:a {to}")).status(1).stdout_has(piece);
    };
    says("netns:b", "br_netfilter passes frames on `br0` to the FORWARD chain");
    site.host.netpipe("check --repair").status(0);
    site.reaches("netns:b");
    // A rejecting rule replies with the destination's address.
    for target in ["DROP", "REJECT"] {
        let rule = format!("FORWARD -s 10.0.0.5 -j {target}");
        site.host.sh(&format!("iptables -w 10 -I {rule}"));
        says("netns:b", "a rule of chain `FORWARD` of table `filter` drops packets to 10.0.0.6");
        site.host.sh(&format!("iptables -w 10 -D {rule}"));
    }
    // A rule for one port alone.
    let listen = || TcpListener::bind("0.0.0.0:8080").unwrap();
    let _listener = site.b.namespaces().run(listen);
    let rule = "FORWARD -p tcp --dport 8080 -j DROP";
    site.host.sh(&format!("iptables -w 10 -I {rule}"));
    says("netns:b --port 8080", "nft delete rule ip filter FORWARD handle ");
    site.host.sh(&format!("iptables -w 10 -D {rule}"));
    site.reaches("netns:b --port 8080");
    site.reaches("netns:b");
}

#[test]
fn trace_reports_faults_in_the_hosts_routing() {
    let site = Site::new();
    site.reaches("netns:c");
    site.host.netpipe("trace netns:a netns:c").status(0).stdout_has("routed from br0 to br1");
    let says = |broken: &str, right: &str, piece: &str| {
        site.host.sh(broken);
        site.host.netpipe("trace netns:a netns:c").status(1).stdout_has(piece);
        site.host.sh(right);
    };
    let forward = "/proc/sys/net/ipv4/ip_forward";
    says(
        &format!("echo 0 > {forward}"),
        &format!("echo 1 > {forward}"),
        "this host does not forward packets",
    );
    says(
        "iptables -w 10 -P FORWARD DROP",
        "iptables -w 10 -P FORWARD ACCEPT",
        "iptables -I FORWARD -i br0 -o br1 -j ACCEPT",
    );
    let filter = "/proc/sys/net/ipv4/conf/br0/rp_filter";
    says(
        &format!("echo 1 > {filter} && ip route add 10.0.0.5/32 dev br1"),
        &format!("echo 0 > {filter} && ip route delete 10.0.0.5/32 dev br1"),
        "rp_filter drops ",
    );
    site.reaches("netns:c");
}

#[test]
fn trace_reports_faults_in_a_tunnel() {
    let wan = Wan::new(2, 1500);
    let [one, two] = &wan.hosts[..] else { panic!() };
    // Both hosts share the store of the first.
    let store = one.host.state_dir();
    let netpipe = |nth: usize, line: &str| {
        let call = wan.hosts[nth - 1].host.command(line);
        let call = call.env("NETPIPE_HOST", format!("h{nth}"));
        call.env("NETPIPE_STATE_DIR", &store).run()
    };
    for (nth, site, vni) in [(1, one, 100), (2, two, 200)] {
        let other = if nth == 1 { two } else { one };
        let name = format!("c{nth}");
        site.host.add_container(&name);
        netpipe(nth, &format!("attach netns:{name} br0 10.0.0.{nth}/24")).status(0);
        let ends = site.tunnel_endpoint_args(other, false);
        netpipe(nth, &format!("tunnel add vxlan vx0 --vni {vni} {ends} --bridge br0")).status(0);
    }
    netpipe(1, "trace netns:c1 netns:c2")
        .status(1)
        .stdout_has("tunnel `vx0` has key 100, and `vx0` of host `h2` has 200");
    netpipe(2, "tunnel del vx0").status(0);
    let ends = two.tunnel_endpoint_args(one, false);
    netpipe(2, &format!("tunnel add vxlan vx0 --vni 100 {ends} --bridge br0")).status(0);
    netpipe(1, "trace netns:c1 netns:c2").status(0).stdout_has("tunnel to 192.0.2.2");
    wan.router_sh("ip link set to2 down");
    netpipe(1, "trace netns:c1 netns:c2")
        .status(1)
        .stdout_has("the other end of tunnel `vx0`, 192.0.2.2, does not respond");
}

/// Runs the command of a trace's hint on the host.
#[track_caller]
fn follow(host: &Host, run: &RunOutput) {
    let hint = run.out.lines().find_map(|line| line.strip_prefix("hint: "));
    let hint = hint.unwrap();
    match hint.split_once("netpipe ") {
        Some((_, lines)) => {
            let lines = lines.split(" # ").next().unwrap();
            for line in lines.split(" && netpipe ") {
                host.netpipe(line).status(0);
            }
        }
        None => drop(host.sh(hint)),
    }
}

#[test]
fn trace_reports_faults_on_the_outbound_path() {
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.add_container("a");
    host.sh("echo 1 > /proc/sys/net/ipv4/ip_forward");
    // A public subnet is meant to be routed, so `--nat` is not advised for it.
    host.netpipe("bridge add br0 --address 203.0.113.1/24").status(0);
    host.netpipe("attach netns:a br0 203.0.113.2/24").status(0);
    host.sh("iptables -w 10 -P FORWARD DROP");
    let trace = || host.netpipe("trace netns:a 192.0.1.1");
    for why in [
        "it has no route to 192.0.1.1",
        "`FORWARD` of `table ip filter` drops traffic that is routed from `br0` to `up0`",
        "nothing masquerades 203.0.113.0/24 on `up0`",
    ] {
        follow(host, &trace().status(1).stdout_has(why));
    }
    trace().status(0);
    host.sh("iptables -w 10 -D FORWARD 1");
    trace().status(1).stdout_has("drops the answers to traffic");
    // The traffic is masqueraded now, so missing NAT must not be blamed.
    host.sh("iptables -w 10 -P FORWARD ACCEPT");
    wan.router_sh(
        "iptables -w 10 -A INPUT -m ttl --ttl-lt 64 -j DROP || nft 'add table t; \
        add chain t c { type filter hook input priority 0; }; add rule t c ip ttl < 64 drop'",
    );
    trace().status(1).stdout_lacks("masquerade");
}

#[test]
fn first_hint_gives_a_bridge_outbound_access() {
    if !needs("nftables") {
        return;
    }
    let bridge = "bridge add br0 --address 10.7.0.9/24";
    let network = "network add br0 --bridge br0 --subnet 10.7.0.0/24";
    let routed = "10.7.0.2/24@10.7.0.9";
    let forward = "echo 1 > /proc/sys/net/ipv4/ip_forward";
    let closed = format!("{forward}; iptables -w 10 -P FORWARD DROP");
    let no_forward = "echo 0 > /proc/sys/net/ipv4/ip_forward";
    for (prepare, addresses, script, why) in [
        ("list", "10.7.0.1/24 fd07::1/64", "true", "it has no route"),
        ("list", routed, "true", "no ARP reply from 10.7.0.9"),
        (network, "10.7.0.2/24", "true", "it has no route"),
        (network, routed, "true", "no ARP reply from 10.7.0.9"),
        (bridge, routed, no_forward, "does not forward"),
        (bridge, routed, &closed, "by its policy"),
        (bridge, routed, forward, "nothing masquerades"),
    ] {
        let wan = Wan::new(1, 1500);
        let host = &wan.hosts[0].host;
        let _container = host.add_container("a");
        host.sh(script);
        host.netpipe(prepare).status(0);
        host.netpipe(format!("attach netns:a br0 {addresses}")).status(0);

        let trace = || host.netpipe("trace netns:a 192.0.1.1");
        let run = trace().status(1).stdout_has(why);
        follow(host, &run.stdout_has("hint: netpipe network add br0 --nat"));
        trace().status(0);
        host.netpipe("check").status(0);
    }
}

#[test]
fn route_hint_says_how_to_make_the_route_permanent() {
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    let _container = host.add_container("a");
    host.netpipe("attach netns:a br0 10.7.0.2/24").status(0);
    host.netpipe("trace netns:a 192.0.1.1")
        .status(1)
        .stdout_has("repeat its attach with --gateway 10.7.0.1 --exact");
}

#[test]
fn nat_is_not_advised_in_the_place_of_another_router() {
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    let _container = host.add_container("a");
    host.netpipe("attach netns:a br0 10.7.0.2/24@10.7.0.1").status(0);
    host.sh("ip link add lan0 master br0 up type veth peer name lan1");
    host.netpipe("trace netns:a 192.0.1.1")
        .status(1)
        .stdout_has("hint: check that the router is running");
}

#[test]
fn nat_is_not_advised_if_it_would_harm_a_neighbour() {
    for neighbour in ["br0 203.0.113.5/24", "br0 none", "br1 10.8.0.5/24 --network br0"] {
        let wan = Wan::new(1, 1500);
        let host = &wan.hosts[0].host;
        let _containers = ["a", "b"].map(|name| host.add_container(name));
        host.netpipe("attach netns:a br0 10.7.0.2/24").status(0);
        host.netpipe(format!("attach netns:b {neighbour}")).status(0);

        host.netpipe("trace netns:a 192.0.1.1").status(1).stdout_lacks("--nat --");
    }
}

#[test]
fn trace_distinguishes_networks_that_share_an_address() {
    let host = Host::new();
    for (name, bridge, last) in [("a", 1, 2), ("b", 2, 2), ("c", 2, 3), ("d", 1, 4)] {
        host.add_container(name);
        host.netpipe(format!("attach netns:{name} br{bridge} 10.0.0.{last}/24")).status(0);
    }
    host.netpipe("trace netns:a netns:b")
        .status(1)
        .stdout_has("are in separate networks")
        .stdout_lacks("another address");
    host.netpipe("trace netns:c 10.0.0.2").status(0).stdout_has("reaches: netns:c to netns:b");
    host.netpipe("trace 10.0.0.2 netns:c")
        .status(2)
        .stderr_has("several targets: netns:a, netns:b");
    follow(&host, &host.netpipe("trace netns:c netns:d").status(1));
    host.netpipe("trace netns:c netns:d").status(0);
}

#[test]
fn trace_reports_different_vlans_on_open_vswitch() {
    let host = Host::new();
    host.start_ovs();
    for (name, vlan) in [("a", 10), ("b", 20)] {
        host.add_container(name);
        host.netpipe(format!("attach netns:{name} ovs0 10.0.0.{vlan}/24 --vlan {vlan}")).status(0);
    }
    let trace = || host.netpipe("trace netns:a netns:b");
    follow(&host, &trace().status(1).stdout_has("are in different VLANs"));
    trace().status(0).stdout_has("ovs0");

    host.add_container("c");
    host.netpipe("attach netns:c ovs0 10.0.0.30/24").status(0);
    host.netpipe("trace netns:c netns:a")
        .status(1)
        .stdout_has("different VLANs: untagged on a trunk, and ");
}

#[test]
fn trace_reports_a_missing_tunnel_peer_or_blocked_udp_port() {
    let wan = Wan::new(2, 1500);
    let [one, two] = &wan.hosts[..] else { panic!() };
    let netpipe = |nth: usize, line: &str| {
        let call = wan.hosts[nth - 1].host.command(line);
        let call = call.env("NETPIPE_HOST", format!("h{nth}"));
        call.env("NETPIPE_STATE_DIR", one.host.state_dir()).run()
    };
    let _containers = [one.host.add_container("a"), two.host.add_container("b")];
    netpipe(1, "attach netns:a br0 10.0.0.1/24").status(0);
    netpipe(2, "attach netns:b br0 10.0.0.2/24").status(0);
    netpipe(1, "tunnel add vxlan vx0 --vni 7 --remote 192.0.1.1 --bridge br0").status(0);
    let trace = || netpipe(1, "trace netns:a netns:b").status(1);
    let theirs = "tunnel add vxlan vx0 --remote 192.0.1.2 --vni 7 --bridge br0";
    trace().stdout_has(&format!("on `h2`: netpipe {theirs}"));
    netpipe(2, theirs).status(0);
    let peer = "tunnel peer add vx0 192.0.2.2";
    trace().stdout_has(peer).stdout_lacks("tunnel to");
    netpipe(1, peer).status(0);
    let rule = "iptables -w 10 -A INPUT -p udp --dport 4789 -j DROP";
    two.host.sh(rule);
    trace().stdout_has("UDP port 4789 may be blocked");
    one.host.sh(rule);
    trace().stdout_has("UDP port 4789 is blocked: chain `INPUT`");
}

#[test]
fn trace_reports_dockers_isolation_between_networks() {
    let engine = Engine::docker();
    let host = engine.host();
    let names = ["one", "two"].map(|name| format!("trace-{name}-{}", std::process::id()));
    for (nth, name) in names.iter().enumerate() {
        let line = format!("network create --subnet 10.{}.0.0/24 {name}", 188 + nth);
        engine.run_cli(&line).status(0);
    }
    let [one, two] = names.each_ref().map(|name| engine.run(&format!("--network {name}")));
    let call = host.command(format!("trace {} {}", one.name, two.name));
    let run = call.env("NETPIPE_ENGINE", &engine.url).run();
    run.status(1).stdout_has("Docker keeps its networks apart");
    drop((one, two));
    for name in &names {
        engine.run_cli(&format!("network rm {name}")).status(0);
    }
}
