//! A tunnel takes packets only from its peers, and sends them only through the interface that led there.

use std::fs;
use std::net::{Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd;

use etherparse::PacketBuilder;
use nix::sys::socket::{
    self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn6,
};

use crate::converge::agent::Agent;
use crate::support::wan::Wan;
use crate::support::{Container, Host, RunOutput, needs, poll};

fn attach(host: &Host, number: usize) -> Container {
    let web = host.add_container(&format!("web{number}"));
    host.netpipe(format!("attach netns:web{number} br0 10.0.0.{number}/24 --no-probe")).status(0);
    web
}

/// Returns whether an ARP request of `from` arrives at `to`, whether or not the answer returns.
fn is_heard(from: (&Container, &str), to: (&Container, &str)) -> bool {
    to.0.sh("ip neigh flush all");
    from.0.try_sh(&format!("ip neigh flush all; ping -n -q -c 1 -W 0.5 {}", to.1));
    !to.0.sh(&format!("ip neigh show {}", from.1)).is_empty()
}

fn forget_paths_as_0_6_0(host: &Host) {
    host.rewrite_store_values(|value| value.replace("\"paths\"", "\"unknown\""));
    host.sh("nft flush ruleset");
}

/// Saves and reloads the ruleset with nft, after which netpipe must see no drift.
#[track_caller]
fn reload_rules(host: &Host) {
    host.sh("rules=$(nft list ruleset) && nft flush ruleset && echo \"$rules\" | nft -f -");
    host.netpipe("check").status(0);
}

fn assert_only_peers_are_heard(kind: &str, over_ipv6: bool) {
    let wan = Wan::new(3, 1500);
    let [first, second, third] = [0, 1, 2].map(|nth| wan.hosts[nth].underlay_ip(over_ipv6));
    let remotes = [&format!("{second},{third}"), &first, &first];
    let mut webs = Vec::new();
    for (nth, (site, remotes)) in wan.hosts.iter().zip(remotes).enumerate() {
        site.host.netpipe(format!("tunnel add {kind} --remote {remotes} --bridge br0")).status(0);
        webs.push(attach(&site.host, nth + 1));
    }
    let host = &wan.hosts[0].host;
    let hears = |number: usize| {
        is_heard((&webs[number - 1], &format!("10.0.0.{number}")), (&webs[0], "10.0.0.1"))
    };

    for (number, peer, other) in [(3, &third, 2), (2, &second, 3)] {
        poll::until("a peer is heard", || hears(number));
        host.netpipe(format!("tunnel peer del wan {peer}")).status(0);
        assert!(!hears(number), "{peer}");
        poll::until("the other peer is heard", || hears(other));
        host.netpipe(format!("tunnel peer add wan {peer}")).status(0);
        host.netpipe("check").status(0);
    }
}

#[test]
fn vxlan_shuts_out_a_removed_peer() {
    if needs("vxlan") && needs("nftables") {
        assert_only_peers_are_heard("vxlan wan --vni 70000", false);
        assert_only_peers_are_heard("vxlan wan --vni 7 --port 4790", true);
    }
}

/// Sends a frame with VNI 7 in two fragments, of which the first ends among the extension headers.
fn send_with_hidden_port(host: &Host, from: Ipv6Addr, to: Ipv6Addr) {
    let vxlan = [&[8, 0, 0, 0, 0, 0, 7, 0][..], &[0xff; 6], &[2; 58]].concat();
    let mut whole = Vec::new();
    let builder = PacketBuilder::ipv6(from.octets(), to.octets(), 64).udp(4789, 4789);
    builder.write(&mut whole, &vxlan).unwrap();
    let (header, udp) = whole.split_at(40);

    let options = |next_header| [next_header, 0, 1, 4, 0, 0, 0, 0];
    let first = [&[60, 0, 0, 1, 0, 0, 0, 9][..], &options(60)].concat();
    let second = [&[60, 0, 0, 8, 0, 0, 0, 9][..], &options(17), udp].concat();
    let open = || {
        socket::socket(AddressFamily::Inet6, SockType::Raw, SockFlag::empty(), SockProtocol::Raw)
    };
    let raw = host.namespaces().run(open).unwrap();
    for fragment in [first, second] {
        let mut packet = [header, &fragment].concat();
        packet[4..7].copy_from_slice(&[0, u8::try_from(fragment.len()).unwrap(), 44]);
        let address = SockaddrIn6::from(SocketAddrV6::new(to, 0, 0, 0));
        socket::sendto(raw.as_raw_fd(), &packet, &address, MsgFlags::empty()).unwrap();
    }
}

#[test]
fn no_fragment_hides_a_strangers_port() {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    let wan = Wan::new(3, 1500);
    let [own, peer, stranger] = [0, 1, 2].map(|nth| wan.hosts[nth].underlay_ip(true));
    let (host, sender) = (&wan.hosts[0].host, &wan.hosts[2].host);
    host.netpipe(format!("tunnel add vxlan wan --vni 7 --remote {peer} --bridge br0")).status(0);
    reload_rules(host);
    let is_heard = || {
        let ping = format!("ping -n -q -c 1 -w 30 {own}");
        sender.sh(&ping);
        send_with_hidden_port(sender, stranger.parse().unwrap(), own.parse().unwrap());
        sender.sh(&ping); // It follows the fragments.
        host.sh("bridge fdb show dev wan").contains("02:02:02:02:02:02")
    };
    assert!(!is_heard());

    host.sh("nft flush ruleset");
    poll::until("without the rules, the stranger is heard, unless the kernel is strict", || {
        is_heard()
            || host.try_sh(r"grep -E 'Ip6InHdrErrors\s+[1-9]' /proc/net/snmp6").code() == Some(0)
    });
}

#[test]
fn gre_and_geneve_shut_out_a_removed_peer() {
    if needs("gretap") && needs("geneve") {
        assert_only_peers_are_heard("gretap wan --key 7", false);
        assert_only_peers_are_heard("geneve wan --vni 7", false);
    }
}

#[test]
fn a_container_behind_foreign_nat_cannot_spoof_its_hosts_tunnel() {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    let wan = Wan::new(2, 1500);
    let [one, two] = [0, 1].map(|nth| &wan.hosts[nth].host);
    for (host, peer) in [(one, "192.0.2.2"), (two, "192.0.1.2")] {
        host.netpipe(format!("tunnel add vxlan wan --vni 7 --remote {peer} --bridge br0"))
            .status(0);
    }
    let (near, far) = (attach(one, 1), attach(two, 2));
    let forger = one.add_container("forger");
    one.sh("set -e; ip link add engine0 up type veth peer name eth0 netns forger
        ip address add 172.17.0.1/24 dev engine0; echo 1 >/proc/sys/net/ipv4/ip_forward
        nft 'table ip engine { chain out { type nat hook postrouting priority srcnat;
            ip saddr 172.17.0.0/24 masquerade; }; }'");
    forger.sh("set -e; ip link set eth0 up; ip address add 172.17.0.2/24 dev eth0
        ip route add default via 172.17.0.1
        ip link add forged up type vxlan id 7 remote 192.0.2.2 dstport 4789
        ip address add 10.0.0.66/24 dev forged");
    let is_forger_heard = || is_heard((&forger, "10.0.0.66"), (&far, "10.0.0.2"));

    poll::until("the peer is heard", || is_heard((&near, "10.0.0.1"), (&far, "10.0.0.2")));
    assert!(forger.eventually_reaches("192.0.2.2"));
    assert!(!is_forger_heard());

    one.sh("nft list tables | grep netpipe-tunnels | xargs nft delete");
    poll::until("the forger is heard without the rules", is_forger_heard);
}

#[test]
fn a_peer_of_one_tunnel_cannot_send_into_another() {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    let wan = Wan::new(2, 1500);
    let [one, two] = [0, 1].map(|nth| &wan.hosts[nth].host);
    for (host, options) in [
        (one, "other --vni 8 --remote 192.0.2.2"),
        (one, "wan --vni 7 --local 192.0.1.2 --bridge br0"),
        (two, "wan --vni 7 --remote 192.0.1.2 --bridge br0"),
    ] {
        host.netpipe(format!("tunnel add vxlan {options}")).status(0);
    }
    let (near, far) = (attach(one, 1), attach(two, 2));
    let is_open = || is_heard((&far, "10.0.0.2"), (&near, "10.0.0.1"));
    assert!(!is_open());

    reload_rules(one);
    assert!(!is_open());

    forget_paths_as_0_6_0(one);
    poll::until("the stranger is heard without the rules", is_open);
    one.netpipe("check").status(1);
    let _agent = Agent::start_settled(one);
    assert!(!is_open());
    one.sh("nft flush ruleset");
    poll::until("the agent restores the rules", || {
        one.sh("nft list tables").contains("netpipe-tunnels")
    });

    one.netpipe("tunnel peer add wan 192.0.2.2").status(0);
    poll::until("the peer is heard", is_open);
}

/// Two hosts, whose default routes lead to a router, and a link between them that stands for a VPN.
struct VpnScene {
    wan: Wan,
    /// The start of the VPN's addresses, and their prefix length.
    subnet: (&'static str, u8),
}

impl VpnScene {
    fn new(over_ipv6: bool) -> Self {
        let wan = Wan::new(2, 1500);
        wan.router_sh(
            "nft 'add table inet t; add chain inet t c { type filter hook prerouting priority 0; };
             add rule inet t c meta l4proto { udp, gre } counter'",
        );
        let subnet = if over_ipv6 { ("fd70::", 64) } else { ("100.70.0.", 24) };
        let scene = Self { wan, subnet };
        scene.start_vpn(1);
        scene
    }

    fn host(&self, nth: usize) -> &Host {
        &self.wan.hosts[nth].host
    }

    fn start_vpn(&self, own_number: u8) {
        let (start, prefix) = self.subnet;
        let far = self.host(1).namespaces().netns_path();
        self.host(0).sh(&format!("ip link add vpn0 type veth peer name vpn0 netns {far}"));
        for (nth, number) in [(0, own_number), (1, 2)] {
            self.host(nth).sh(&format!(
                "ip address add {start}{number}/{prefix} dev vpn0 nodad && ip link set vpn0 up"
            ));
        }
    }

    fn add_tunnel(&self, nth: usize, kind: &str, peer_number: u8) -> RunOutput {
        let start = self.subnet.0;
        self.host(nth).netpipe(format!(
            "tunnel add {kind} --remote {start}{peer_number} --bridge br0 --exact"
        ))
    }

    #[track_caller]
    fn assert_nothing_leaks(&self, web: &Container) {
        web.try_sh("ping -n -q -c 1 -W 0.2 10.0.0.2; ping -n -q -c 1 -W 0.2 -b 10.0.0.255");
        let rules = self.wan.router_sh("nft list ruleset");
        assert!(rules.contains("packets 0 "), "{rules}");
    }
}

fn assert_tunnel_stays_in_its_vpn(kind: &str, over_ipv6: bool) {
    let scene = VpnScene::new(over_ipv6);
    let host = scene.host(0);
    scene.add_tunnel(0, kind, 2).status(0);
    scene.add_tunnel(1, kind, 1).status(0);
    let (web, _far) = (attach(host, 1), attach(scene.host(1), 2));
    assert!(web.eventually_reaches("10.0.0.2"));
    reload_rules(host);

    // The VPN loses its routes, and then its interface.
    host.sh("ip route flush dev vpn0; ip -6 route flush dev vpn0");
    scene.assert_nothing_leaks(&web);
    host.netpipe("check").status(1).stdout_has("through `up0`, not `vpn0`");
    host.sh("ip link del vpn0");
    scene.assert_nothing_leaks(&web);
    host.netpipe("check --repair").status(1);
    scene.add_tunnel(0, kind, 2).stderr_has("not `vpn0`");
    scene.assert_nothing_leaks(&web);

    // The host boots before the VPN starts.
    host.sh("ip link del wan && nft flush ruleset");
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    host.rewrite_store_values(|value| {
        if value.contains("\"paths\"") {
            value.replace(boot.trim(), "earlier")
        } else {
            value.into()
        }
    });
    host.netpipe("check --repair").status(1);
    scene.assert_nothing_leaks(&web);
    scene.start_vpn(1);
    assert!(web.eventually_reaches("10.0.0.2"));

    // The VPN returns with another address.
    host.sh("ip link del vpn0");
    scene.start_vpn(3);
    host.netpipe("check --repair").status(0);
    scene.add_tunnel(1, kind, 3).status(0);
    web.sh("ip neigh flush all");
    assert!(web.eventually_reaches("10.0.0.2"));
    scene.assert_nothing_leaks(&web);
}

#[test]
fn vxlan_stays_in_its_vpn() {
    if needs("vxlan") && needs("nftables") {
        assert_tunnel_stays_in_its_vpn("vxlan wan --vni 7", false);
        assert_tunnel_stays_in_its_vpn("vxlan wan --vni 7", true);
    }
}

#[test]
fn gre_and_geneve_stay_in_their_vpn() {
    if needs("gretap") && needs("ip6gretap") && needs("geneve") && needs("nftables") {
        assert_tunnel_stays_in_its_vpn("gretap wan", false);
        assert_tunnel_stays_in_its_vpn("gretap wan --key 7", true);
        assert_tunnel_stays_in_its_vpn("geneve wan --vni 7", false);
    }
}

#[test]
fn a_tunnel_of_0_6_0_waits_for_its_vpn() {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    let scene = VpnScene::new(true);
    let host = scene.host(0);
    scene.add_tunnel(0, "vxlan wan --vni 7", 2).status(0);
    scene.add_tunnel(1, "vxlan wan --vni 7", 1).status(0);
    let (web, _far) = (attach(host, 1), attach(scene.host(1), 2));

    host.sh("ip link del vpn0");
    host.rewrite_store_values(|value| value.replace("\"paths\"", "\"unknown\""));
    let agent = Agent::start(host);
    agent.wait_for_problem("wan");
    scene.assert_nothing_leaks(&web);

    scene.start_vpn(1);
    agent.wait_for_no_problems();
    assert!(web.eventually_reaches("10.0.0.2"));
}

#[test]
fn a_tunnel_follows_its_address_into_a_bridge_and_back() {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    let wan = Wan::new(2, 1500);
    let [one, two] = [0, 1].map(|nth| &wan.hosts[nth].host);
    for (host, remote) in [(one, "192.0.2.2"), (two, "192.0.1.2")] {
        host.netpipe(format!("tunnel add vxlan wan --vni 7 --remote {remote} --bridge br0"))
            .status(0);
    }
    let (web, _far) = (attach(one, 1), attach(two, 2));

    one.netpipe("bridge add lan").status(0);
    for line in ["bridge port add lan up0 --take-address", "bridge port del lan up0"] {
        one.netpipe(line).status(0);
        assert!(web.eventually_reaches("10.0.0.2"), "{line}");
        one.netpipe("check").status(0);
    }
}

#[test]
fn routing_rules_and_a_loopback_address_choose_the_interface() {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    let scene = VpnScene::new(false);
    let [one, two] = [0, 1].map(|nth| scene.host(nth));
    one.sh("ip address add 10.9.9.1/32 dev lo && ip route add default via 100.70.0.2 table 7 && \
            ip rule add from 100.70.0.1 table 7");
    for (number, local) in [(7, "100.70.0.1"), (8, "10.9.9.1")] {
        let add = format!("tunnel add vxlan t{number} --vni {number} --address 10.{number}.0");
        one.netpipe(format!("{add}.1/24 --local {local} --remote 192.0.2.2")).status(0);
        two.sh("ip route replace 10.9.9.1 via 100.70.0.1");
        two.netpipe(format!("{add}.2/24 --local 192.0.2.2 --remote {local}")).status(0);
    }

    one.sh("ping -n -q -c 1 -w 10 10.7.0.2");
    one.sh("ip route add 192.0.2.2 via 100.70.0.2 && ping -n -q -c 1 -w 10 10.8.0.2");
    one.netpipe("check").status(0);
}

/// Gives the first host a second uplink, `up1`.
fn add_second_uplink(wan: &Wan) {
    let host = &wan.hosts[0].host;
    wan.router_sh(&format!(
        "ip link add also1 type veth peer name up1 netns {} && ip link set also1 up && \
         ip address add 192.0.9.1/24 dev also1 && ip address add fd00:9::1/64 dev also1 nodad",
        host.namespaces().netns_path()
    ));
    host.sh("ip address add 192.0.9.2/24 dev up1 && ip address add fd00:9::2/64 dev up1 nodad && ip link set up1 up");
}

/// Joins two hosts with a tunnel, and returns their containers.
fn join_hosts(wan: &Wan, first: &str, second: &str) -> [Container; 2] {
    [(0, second), (1, first)].map(|(nth, remote)| {
        let host = &wan.hosts[nth].host;
        host.netpipe(format!("tunnel add vxlan wan --vni 7 --remote {remote} --bridge br0"))
            .status(0);
        attach(host, nth + 1)
    })
}

#[test]
fn a_tunnel_uses_every_next_hop() {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    for (over_ipv6, gateways) in
        [(false, ["192.0.1.1", "192.0.9.1"]), (true, ["fd00:1::1", "fd00:9::1"])]
    {
        let wan = Wan::new(2, 1500);
        let host = &wan.hosts[0].host;
        let [first, second] = [0, 1].map(|nth| wan.hosts[nth].underlay_ip(over_ipv6));
        let [web, _far] = join_hosts(&wan, &first, &second);
        add_second_uplink(&wan);
        let [one, two] = gateways;
        host.sh(&format!("ip route add {second} nexthop via {one} nexthop via {two}"));
        forget_paths_as_0_6_0(host);
        host.netpipe("check --repair").status(0);

        // The kernel's hash cannot be steered, so each next hop takes all flows in turn.
        for gateway in gateways {
            host.sh(&format!("ip route del {second} && ip route add {second} via {gateway}"));
            assert!(web.eventually_reaches("10.0.0.2"), "{gateway}");
            host.netpipe("check").status(0);
        }
    }
}

#[test]
fn a_route_from_a_loopback_address_may_change_its_uplink() {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    let wan = Wan::new(2, 1500);
    let host = &wan.hosts[0].host;
    add_second_uplink(&wan);
    wan.router_sh("ip route add 10.9.9.1 via 192.0.1.2");
    host.sh(
        "ip address add 10.9.9.1/32 dev lo && ip route add 192.0.2.2 via 192.0.1.1 src 10.9.9.1",
    );
    let [web, _far] = join_hosts(&wan, "10.9.9.1", "192.0.2.2");

    host.sh("ip route replace 192.0.2.2 via 192.0.9.1 src 10.9.9.1");

    assert!(web.eventually_reaches("10.0.0.2"));
    host.netpipe("check").status(0);
}

#[test]
fn an_unbound_peer_does_not_free_the_peer_behind_a_vpn() {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    let scene = VpnScene::new(false);
    let host = scene.host(0);
    // `vpn0` counts as an uplink here, and `vpn1` is of a kind that may be a VPN.
    host.sh("set -e; ip address add 10.9.9.1/32 dev lo
        ip link add vpn1 up type vxlan id 99 dstport 9999
        ip route add 192.0.2.2 dev vpn1 src 10.9.9.1
        ip route add 100.70.0.2 dev vpn0 src 10.9.9.1");
    scene.host(1).sh("ip route add 10.9.9.1 via 100.70.0.1");
    host.netpipe("tunnel add vxlan wan --vni 7 --remote 100.70.0.2,192.0.2.2 --bridge br0")
        .status(0);
    scene.host(1).netpipe("tunnel add vxlan wan --vni 7 --remote 10.9.9.1 --bridge br0").status(0);
    let (web, _far) = (attach(host, 1), attach(scene.host(1), 2));
    reload_rules(host);

    host.sh("ip link del vpn1");
    host.netpipe("check --repair").status(1);

    assert!(web.eventually_reaches("10.0.0.2"));
    scene.assert_nothing_leaks(&web);
}
