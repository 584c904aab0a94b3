//! A tenant with an exit leaves by that address or link, or not at all.

use std::net::{SocketAddr, TcpListener, TcpStream};

use nix::sys::socket::{getsockopt, sockopt};
use serde_json::{Value, json};

use super::site::{PROBE_TIMEOUT, TenantFixture, publish_tcp_udp_args};
use super::sockets::{EchoClient, Protocol, REPLY_TIMEOUT, dual_stack_ips};
use crate::dhcp::server::LoggingProcess;
use crate::fabric::scene::{FabricFixture, assert_reachability_matrix};
use crate::support::poll::until;
use crate::support::{TestCommand, needs};

const ADDRESSES: &str = "192.168.7.3,fd00:192:168:7::3";

/// `a1` of acme and `b1` of emca publish a port each. Both `far` and `side` have 203.0.113.1, with a server at port 82.
fn site() -> TenantFixture {
    let mut site = TenantFixture::new();
    site.host.get_container("side").sh("set -e; ip link set lo up
        ip address add 203.0.113.1/32 dev lo; ip address add fd00:203:0:113::1/128 dev lo nodad");
    for name in ["far", "side"] {
        for ip in dual_stack_ips("203.0.113.1") {
            site.servers.add(name, site.host.get_container(name).namespaces(), (ip, 82).into());
        }
    }
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("blog", "10.1.0.0", "--tenant emca");
    site.attach("a1", "shop", "10.1.0.5", &publish_tcp_udp_args("8080:80"));
    site.attach("b1", "blog", "10.1.0.5", &publish_tcp_udp_args("8081:80"));
    site
}

/// The connections that an exit of acme must not affect.
const OTHERS: &str = "
    b1  203.0.113.1:82   far 192.168.7.2
    far 192.168.7.2:8080 a1  192.168.7.9
    b1  192.168.7.2:8080 a1
    a1  192.168.7.2:8081 b1
    host 127.0.0.1:8080  a1
";

const CLOSED: &str = "a1 203.0.113.1:82 -\n a1 192.168.7.9:80 -";

/// Simulates the reload of a firewall that masquerades everything itself.
const FLUSH: &str = "nft flush ruleset; nft 'table inet mine { chain out { type nat hook postrouting priority srcnat; masquerade; }; }'";

const FLUSH_RULES: &str = "for family in -4 -6; do ip $family rule flush; ip $family rule add priority 32766 table main; done";

/// The host's routing rules, and all that it has for exits.
fn leftovers(site: &TenantFixture) -> String {
    site.host.sh("ip -4 rule; ip -6 rule; ip route show table all | grep ' table 711'; nft list tables | grep exit
        grep . /proc/sys/net/ipv4/conf/eth*/src_valid_mark")
}

fn repair(site: &TenantFixture) {
    site.host.netpipe("check").status(1);
    site.host.netpipe("check --repair").status(0);
    site.host.netpipe("check").status(0);
}

fn open(site: &TenantFixture, protocol: Protocol) -> EchoClient {
    let to = "203.0.113.1:82".parse().unwrap();
    let client = EchoClient::connect(
        site.host.get_container("a1").namespaces(),
        protocol,
        None,
        to,
        2 * PROBE_TIMEOUT,
    );
    client.unwrap()
}

#[test]
fn exit_address_is_the_tenants_only_source_address() {
    if !needs("nftables") {
        return;
    }
    let site = site();
    let (host, before) = (&site.host, leftovers(&site));
    site.assert_reachability("a1 203.0.113.1:82 far 192.168.7.2");
    let [stream, flow] = [Protocol::Tcp, Protocol::Udp].map(|it| open(&site, it));
    until("no answer", || stream.round_trip("before").and(flow.round_trip("before")));

    let set = host.netpipe(format!("network add shop --exit {ADDRESSES}")).status(0);
    set.stdout_has("updated: network shop").stdout_has(ADDRESSES);
    assert!(
        stream.round_trip("old connection").is_err()
            && !site.servers.have_received("old connection")
    );
    assert_eq!(until("no answer", || flow.round_trip("after")).1.to_string(), "192.168.7.3");
    site.assert_reachability(&format!("a1 203.0.113.1:82 far 192.168.7.3 {OTHERS}"));
    let traced = host.netpipe("trace netns:a1 203.0.113.1").status(0);
    traced.stdout_has("NAT to 192.168.7.3, the exit of acme");

    // Saving and reloading the ruleset yields the same table.
    host.sh(
        "set -e; saved=$(nft list ruleset); printf 'flush ruleset\\n%s\\n' \"$saved\" | nft -f -",
    );
    host.netpipe("check").status(0);
    site.assert_reachability("a1 203.0.113.1:82 far 192.168.7.3");

    host.sh(FLUSH);
    site.assert_reachability(CLOSED);
    host.sh("nft delete table inet mine");
    repair(&site);
    site.assert_reachability("a1 203.0.113.1:82 far 192.168.7.3");

    host.sh("ip address del 192.168.7.3/24 dev eth0; ip address del fd00:192:168:7::3/64 dev eth0");
    site.assert_reachability(&format!("{CLOSED} {OTHERS}"));
    let why = "tenant `acme` has no outbound access over IPv4: this host has none of the exit's \
               addresses";
    host.netpipe("check --repair").status(0).stderr_has(why);
    host.netpipe("doctor").stdout_has("no outbound access over IPv6");
    host.netpipe("trace netns:a1 203.0.113.1").status(1).stdout_has("no outbound access over IPv4");

    let set = host.netpipe("tenant set acme --exit 192.168.7.2").status(0);
    set.stderr_has("has no outbound access over IPv6: the exit has no address");
    site.assert_reachability("a1 4 203.0.113.1:82 far 192.168.7.2\n a1 fd00:203:0:113::1:82 -");

    host.netpipe("network add shop --no-exit").status(0);
    site.assert_reachability(&format!("a1 203.0.113.1:82 far 192.168.7.2 {OTHERS}"));
    host.netpipe("check").status(0);
    assert_eq!(leftovers(&site), before);
}

#[test]
fn exit_link_with_a_gateway_is_the_tenants_only_outbound_route() {
    if !needs("nftables") {
        return;
    }
    let site = site();
    let (host, before) = (&site.host, leftovers(&site));
    host.netpipe("tenant set acme --exit eth1").status(0).stderr_has("has no gateway for IPv4");
    host.sh("ip route add default via 192.168.8.9 metric 9; ip route add default via fd00:192:168:8::9 metric 9999");
    repair(&site);
    let works = "a1 203.0.113.1:82 side 192.168.8.2";
    site.assert_reachability(&format!("{works}\n a1 192.168.7.9:80 - {OTHERS}"));
    let traced = host.netpipe("trace netns:a1 203.0.113.1").status(0);
    traced.stdout_has("to eth1, NAT to 192.168.8.2, the exit of acme");

    // Replies to a client that came in through the exit leave through it, although the host's route
    // differs.
    let ends = dual_stack_ips("203.0.113.1").into_iter().zip(dual_stack_ips("192.168.8.2"));
    for (own, port) in ends {
        let (own, to) = (Some((own, 0).into()), (port, 8080).into());
        let client = EchoClient::connect(
            host.get_container("side").namespaces(),
            Protocol::Tcp,
            own,
            to,
            REPLY_TIMEOUT,
        );
        assert_eq!(client.unwrap().round_trip("by the exit").unwrap().0, "a1");
    }

    let flow = open(&site, Protocol::Udp);
    until("no answer", || flow.round_trip("before"));
    for damage in [FLUSH_RULES, FLUSH] {
        host.sh(damage);
        let _ = flow.send_line(damage.split(' ').next().unwrap());
        site.assert_reachability(CLOSED);
    }
    assert!(!site.servers.have_received("for") && !site.servers.have_received("nft"));
    repair(&site);
    site.assert_reachability(works);

    // An address of the second link takes that link too.
    host.netpipe("tenant set acme --exit 192.168.8.2 --exit fd00:192:168:8::2").status(0);
    site.assert_reachability(works);
    host.sh("ip link set eth1 down");
    site.assert_reachability(CLOSED);
    host.netpipe("tenant set acme --no-exit").status(0);
    host.sh("ip rule add priority 32767 table default");
    assert_eq!(leftovers(&site), before);
}

/// Copies packets between two tun devices that it has created, one on the host and one in `side`.
const TUNNEL: &str = r#"
import fcntl, os, select, struct
ends = [os.open("/dev/net/tun", os.O_RDWR) for _ in range(2)]
for end, name in zip(ends, [b"vpn0", b"vpn1"]):
    fcntl.ioctl(end, 0x400454CA, struct.pack("16sH22x", name, 0x1001))
os.system("""ip link set vpn1 netns side; ip link set vpn0 mtu 1400 up; ip -n side link set vpn1 up
    ip address add 10.8.0.2/32 dev vpn0; ip address add fd00:10:8::2/128 dev vpn0 nodad
    ip -n side route add 10.8.0.2 dev vpn1; ip -n side route add fd00:10:8::2 dev vpn1; echo connected >&2""")
while True:
    for end in select.select(ends, [], [])[0]:
        packet = os.read(end, 9999)
        try:
            os.write(ends[1 - ends.index(end)], packet)
        except OSError:
            pass
"#;

fn tunnel(site: &TenantFixture) -> LoggingProcess {
    let program =
        LoggingProcess::start(TestCommand::new(site.host.namespaces(), "python3", ["-c", TUNNEL]));
    program.wait_for_line("connected");
    program
}

#[test]
fn the_agent_follows_a_vpn_that_comes_and_goes_beside_other_rules() {
    if !needs("nftables") || !needs("tun") {
        return;
    }
    let site = site();
    let (host, mut vpn) = (&site.host, tunnel(&site));
    host.netpipe("network add shop --exit vpn0").status(0);
    let works = "a1 203.0.113.1:82 side 10.8.0.2";
    site.assert_reachability(&format!("{works} {OTHERS}"));

    // The server sends no segment that the tunnel cannot carry.
    let at: SocketAddr = "203.0.113.1:83".parse().unwrap();
    let listener = host.get_container("side").namespaces().run(|| TcpListener::bind(at)).unwrap();
    let _client = host.get_container("a1").namespaces().run(|| TcpStream::connect(at)).unwrap();
    assert!(getsockopt(&listener.accept().unwrap().0, sockopt::TcpMaxSeg).unwrap() <= 1360);

    vpn.kill();
    site.assert_reachability(CLOSED);
    let _agent = LoggingProcess::start(host.command("agent"));
    until("the agent keeps the rules", || !leftovers(&site).contains("fwmark"));
    let _vpn = tunnel(&site);
    site.assert_reachability(works);

    // Another VPN takes all the host's traffic: first with Tailscale's rule, then with those of wg-quick.
    host.sh("set -e; ip route add default via 192.168.7.9 table 52; ip route add default via fd00:192:168:7::9 table 52
        for family in -4 -6; do ip $family rule add priority 5270 table 52; done");
    site.assert_reachability(works);
    host.sh("set -e; for family in -4 -6; do ip $family rule add not fwmark 51820 table 52
        ip $family rule add table main suppress_prefixlength 0; done");
    site.assert_reachability(&format!("{works} {OTHERS}"));
    host.sh(&format!("{FLUSH_RULES}; nft flush ruleset"));
    site.assert_reachability(works);
}

#[test]
fn wg_quick_carries_a_tenant_again_after_a_restart() {
    if !needs("nftables") || !needs("wireguard") {
        return;
    }
    let site = site();
    let (host, directory) = (&site.host, site.host.directory().display());
    host.sh(&format!(
        r#"set -e; cd {directory}; umask 077; wg genkey >own; wg genkey >far
        ip -n side link add wg1 type wireguard
        ip netns exec side wg set wg1 private-key far listen-port 51820 peer "$(wg pubkey <own)" allowed-ips 10.8.0.2,fd00:10:8::2
        ip -n side link set wg1 up; ip -n side route add 10.8.0.2 dev wg1; ip -n side route add fd00:10:8::2 dev wg1
        printf '%s\n' '[Interface]' "PrivateKey = $(cat own)" 'Address = 10.8.0.2/32, fd00:10:8::2/128' 'Table = off' \
            '[Peer]' "PublicKey = $(wg pubkey <far)" 'Endpoint = 192.168.8.9:51820' 'AllowedIPs = 0.0.0.0/0, ::/0' >wg0.conf
        wg-quick up ./wg0.conf"#
    ));
    host.netpipe("network add shop --exit wg0").status(0);
    let works = "a1 203.0.113.1:82 side 10.8.0.2";
    site.assert_reachability(&format!("{works} {OTHERS}"));
    host.sh(&format!("wg-quick down {directory}/wg0.conf"));
    site.assert_reachability(CLOSED);
    let _agent = LoggingProcess::start(host.command("agent"));
    host.sh(&format!("wg-quick up {directory}/wg0.conf"));
    site.assert_reachability(works);
}

#[test]
fn each_host_of_a_fabric_uses_the_address_that_it_has() {
    if !needs("nftables") || !needs("vxlan") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let guests = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    scene.host(2).sh("ip address add 198.51.100.2/32 dev lo");
    let set = scene.run_until_ok(1, "tenant set acme --exit 198.51.100.1,198.51.100.2");
    set.stderr_has("this host has none of the exit's addresses");
    scene.host(1).sh("ip address add 198.51.100.1/32 dev lo");
    for number in [1, 2] {
        until("the agent does not follow", || {
            let table = scene.host(number).try_sh("nft list table inet netpipe-exit");
            table.out.contains(&format!("snat ip to 198.51.100.{number}"))
        });
        until("drift", || scene.netpipe(number, "check").into_result());
    }
    assert_reachability_matrix(&guests);
}

fn exits(site: &TenantFixture) -> Vec<Value> {
    let all = site.host.netpipe("network list --json").json();
    Vec::from_iter(all.as_array().unwrap().iter().map(|it| it["exit"].clone()))
}

#[test]
fn exit_applies_to_the_whole_tenant_and_an_invalid_one_changes_nothing() {
    if !needs("nftables") {
        return;
    }
    let site = TenantFixture::new();
    let host = &site.host;
    host.netpipe("network add shop --tenant acme").status(0);
    host.netpipe("network add back --tenant acme --exit eth1").status(0);
    host.netpipe("network add more --tenant acme").status(0);
    assert_eq!(exits(&site), vec![json!(["eth1"]); 3]);
    assert_eq!(host.netpipe("tenant show acme --json").json()["exit"], json!(["eth1"]));
    host.netpipe("tenant list").stdout_has("EXIT");
    host.netpipe("network show shop").stdout_has("exit eth1");
    host.netpipe("network add shop --tenant acme").status(0).stdout_has("--exit eth1");

    let before = host.snapshot();
    for (line, status, text) in [
        ("network add shop --exit eht0", 4, "these links: eth0, eth1"),
        ("network add new --exit 192.168.7.4", 4, "192.168.7.2, 192.168.7.3, 192.168.8.2"),
        ("network add new --exit 192.168.7.400", 2, "neither an address nor"),
        ("network add new --exit eth0 --exit 192.168.7.2", 2, "cannot be combined"),
        ("network add new --exit npr1", 2, "leads into a tenant"),
        ("network add new --nat --bridge br0 --exit eth0", 2, "applies only to a tenant's network"),
        ("network add new --tenant acme --exit eth0", 3, "tenant set acme --exit eth0"),
        ("network add new --tenant acme --no-exit", 3, "tenant set acme --no-exit"),
        ("tenant set amce --exit eth0", 4, "no such tenant"),
    ] {
        host.netpipe(line).status(status).stderr_has(text);
    }
    before.assert_same(&host.snapshot());
    for step in [1, 2, 4, 6] {
        let call = host.command("tenant set acme --exit eth0");
        let failed = call.env("NETPIPE_FAULT", format!("fail:{step}")).run();
        failed.status(1).stderr_has("nothing has changed");
        assert_eq!(exits(&site), vec![json!(["eth1"]); 3]);
        host.netpipe("check").status(0);
    }
}

#[test]
fn a_topology_names_an_exit_once_and_keeps_it_until_it_is_pruned() {
    if !needs("nftables") {
        return;
    }
    let site = TenantFixture::new();
    let (host, empty) = (&site.host, leftovers(&site));
    for name in ["shop", "back", "more"] {
        host.netpipe(format!("network add {name} --tenant acme --exit eth1")).status(0);
    }
    let file = host.directory().join("topology.yaml");
    let apply = |text: &str, options: &str| {
        std::fs::write(&file, text).unwrap();
        host.netpipe(format!("apply -f {} {options}", file.display()))
    };
    let exported = host.netpipe("export").status(0).out;
    assert_eq!(exported.matches("exit: eth1").count(), 3, "{exported}");
    let two = exported.replacen("exit: eth1", "exit: eth0", 1);
    apply(&two, "").status(2).stderr_has("specify it once");
    let without = |text: &str| {
        text.lines()
            .filter(|it| !it.contains("exit: eth1"))
            .map(|it| format!("{it}\n"))
            .collect::<String>()
    };
    apply(&without(&two), "").status(0);
    apply(&without(&exported), "").status(0);
    assert_eq!(exits(&site), vec![json!(["eth0"]); 3]);
    apply(&without(&exported), "--prune=all").status(0);
    assert_eq!(exits(&site), vec![json!(null); 3]);

    apply(&exported, "").status(0);
    host.sh("nft flush ruleset");
    host.netpipe("tenant del acme").status(0);
    assert_eq!(leftovers(&site), empty);
}

#[test]
fn a_second_network_does_not_bypass_the_exit() {
    if !needs("nftables") {
        return;
    }
    let site = site();
    let host = &site.host;
    // As an engine's bridge does, this link takes the default route.
    host.sh("ip link add side1 netns side up type veth peer name side1 netns a1");
    for (name, last) in [("side", 1), ("a1", 2)] {
        host.get_container(name).sh(&format!(
            "set -e; ip link set side1 up; ip address add 192.168.20.{last}/24 dev side1
            ip address add fd00:192:168:20::{last}/64 dev side1 nodad"
        ));
    }
    host.get_container("a1").sh("set -e; ip route add 203.0.113.1 via 192.168.20.1
        ip route add fd00:203:0:113::1 via fd00:192:168:20::1");
    site.assert_reachability("a1 203.0.113.1:82 side");

    // The IPv6 twin of 203.0.113.1 is a private address, so only IPv4 is blocked.
    host.netpipe(format!("tenant set acme --exit {ADDRESSES}")).status(0);
    site.assert_reachability(
        "a1 4 203.0.113.1:82 -\n a1 192.168.20.1:80 side\n side 192.168.20.2:80 a1",
    );
    host.netpipe("trace netns:a1 203.0.113.1").stdout_has("its tenant has an exit");
    host.get_container("a1").sh("set -e; nft list ruleset | nft --check --file -
        ip route del 203.0.113.1; ip route del fd00:203:0:113::1");
    site.assert_reachability("a1 203.0.113.1:82 far 192.168.7.3");
    host.netpipe("check").status(0);

    host.netpipe("tenant set acme --no-exit").status(0);
    assert_eq!(host.get_container("a1").sh("nft list ruleset"), "");
}
