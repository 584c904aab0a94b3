//! Mistakes in the tunnels between hosts, and what `status` and `trace` say of them.

use crate::support::poll::until;
use crate::support::wan::Wan;
use crate::support::{RunOutput, needs};

struct Tunnelled {
    wan: Wan,
    /// Whether all hosts use the store of the first.
    is_shared: bool,
}

impl Tunnelled {
    fn new(hosts: usize, is_shared: bool) -> Self {
        Self { wan: Wan::new(hosts, 1500), is_shared }
    }

    fn run(&self, nth: usize, line: &str) -> RunOutput {
        let store = &self.wan.hosts[if self.is_shared { 0 } else { nth - 1 }];
        let call =
            self.wan.hosts[nth - 1].host.command(line).env("NETPIPE_HOST", format!("h{nth}"));
        call.env("NETPIPE_STATE_DIR", store.host.state_dir()).run()
    }

    #[track_caller]
    fn ok(&self, nth: usize, line: &str) {
        self.run(nth, line).status(0);
    }

    fn sh(&self, nth: usize, line: &str) -> String {
        self.wan.hosts[nth - 1].host.sh(line)
    }

    /// Attaches a container whose name and address end with the host's number.
    fn guest(&self, nth: usize, name: &str, link: &str) {
        self.wan.hosts[nth - 1].host.add_container(&format!("{name}{nth}"));
        self.ok(nth, &format!("attach netns:{name}{nth} {link} 10.0.0.{nth}/24"));
    }

    #[track_caller]
    fn tunnel(&self, from: usize, to: usize, options: &str) {
        self.ok(from, &format!("tunnel add {options} --remote 192.0.{to}.2"));
    }

    /// The `problems` or `warnings` of `status` about tunnels.
    fn findings(&self, nth: usize, kinds: &[&str]) -> Vec<serde_json::Value> {
        let status = self.run(nth, "status --json").json();
        let all = kinds.iter().flat_map(|kind| status[kind].as_array().unwrap());
        all.filter(|it| it["check"] == "tunnels").cloned().collect()
    }

    #[track_caller]
    fn is_well(&self) {
        for nth in 1..=self.wan.hosts.len() {
            let all = self.findings(nth, &["problems", "warnings"]);
            assert!(all.is_empty(), "h{nth}: {all:?}");
        }
    }

    /// Asserts a finding on the first host, and returns its remedy.
    #[track_caller]
    fn tells(&self, kind: &str, piece: &str) -> String {
        let all = self.findings(1, &[kind]);
        let found = all.iter().find(|it| it["what"].as_str().unwrap().contains(piece));
        assert!(found.is_some(), "no `{piece}` in {all:?}");
        found.unwrap()["hint"].as_str().unwrap().to_owned()
    }

    #[track_caller]
    fn stops(&self, to: &str, piece: &str) {
        self.run(1, &format!("trace netns:a1 {to}")).status(1).stdout_has(piece);
    }

    /// Asserts a problem whose remedy is to recreate `wan` with a setting, and follows it.
    #[track_caller]
    fn recreate(&self, problem: &str, setting: &str, options: &str) {
        let hint = self.tells("problems", problem);
        assert!(
            hint.contains(&format!("on `h1`: add `wan` again with {setting} and --exact,")),
            "{hint}"
        );
        self.ok(1, "tunnel del wan");
        self.ok(1, &format!("tunnel add {options}"));
    }

    /// Runs the command of a remedy on the host that it names.
    #[track_caller]
    fn follow(&self, fix: &str) {
        let (nth, line) = fix.split_once("on `h").unwrap().1.split_once("`: ").unwrap();
        self.ok(nth.parse().unwrap(), line.strip_prefix("netpipe ").unwrap());
    }
}

const PAIR: [(usize, usize); 2] = [(1, 2), (2, 1)];

#[test]
fn the_remedies_for_a_key_an_mtu_and_a_member_lead_to_a_healthy_mesh() {
    let site = Tunnelled::new(3, true);
    (1..=3).for_each(|nth| site.guest(nth, "a", "br0"));
    site.tunnel(1, 2, "vxlan wan --vni 7001 --bridge br0");
    site.tells("problems", "192.0.2.2 refuses the packets of tunnel `wan`");
    site.tunnel(2, 1, "vxlan wan --vni 7010 --bridge br0 --mtu 1400");
    let options = "vxlan wan --vni 7010 --bridge br0 --remote 192.0.2.2";
    site.recreate("has key 7001, and `wan` of host `h2` has 7010", "key 7010", options);
    site.recreate(
        "has the MTU 1450, and `wan` of host `h2` has 1400",
        "--mtu 1400",
        &format!("{options} --mtu 1400"),
    );
    site.tunnel(3, 2, "vxlan wan --vni 7010 --bridge br0 --mtu 1400");
    site.ok(2, "tunnel peer add wan 192.0.3.2");
    site.follow(&site.tells("warnings", "does not have host `h3`"));
    site.follow(&site.tells("problems", "of host `h3` does not have host `h1`"));
    site.is_well();
    site.run(1, "trace netns:a1 netns:a3").status(0).stdout_has("tunnel to 192.0.3.2");
    site.wan.router_sh("iptables -w 10 -A FORWARD -p udp -d 192.0.3.2 -j DROP");
    site.tells("warnings", "192.0.3.2 replies, but nothing comes back");
}

#[test]
fn absent_remote_is_a_problem_but_a_peer_that_drops_pings_is_not() {
    let site = Tunnelled::new(2, false);
    site.guest(1, "a", "br0");
    // Nobody has these addresses, in the host's LAN and behind its router.
    for remote in ["192.0.1.29", "fd00:1::29", "192.0.2.29"] {
        site.ok(1, &format!("tunnel add vxlan wan --vni 7 --bridge br0 --remote {remote}"));
        site.tells("problems", &format!("tunnel `wan`, {remote}, answers neither"));
        site.ok(1, "tunnel del wan");
    }

    // The peer answers neither pings nor ARP inside the tunnel.
    site.sh(
        2,
        "echo 1 > /proc/sys/net/ipv4/icmp_echo_ignore_all; echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore",
    );
    for (from, to) in PAIR {
        site.tunnel(from, to, "vxlan wan --vni 7 --bridge br0");
    }
    site.is_well();
}

/// Makes a host answer nothing but the packets of tunnels, and no ARP through them.
const STEALTH: &str = "for it in iptables ip6tables; do $it -w 10 -A INPUT -i up0 -p tcp -j DROP; done && \
    iptables -w 10 -A INPUT -i up0 -p icmp -j DROP && ip6tables -w 10 -A INPUT -p icmpv6 --icmpv6-type echo-request -j DROP && \
    echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore";

impl Tunnelled {
    /// Drops the second host's packets at the router, and asserts that `status` reports it.
    #[track_caller]
    fn loses_second_host(&self, remote: &str) -> String {
        let length = if remote.contains(':') { 128 } else { 32 };
        self.wan.router_sh(&format!("ip route add blackhole {remote}/{length}"));
        self.tells("problems", &format!("tunnel `wan`, {remote}, answers neither"))
    }
}

#[test]
fn a_routed_peer_is_a_problem_only_once_nothing_behind_it_answers() {
    for over_ipv6 in [false, true] {
        let site = Tunnelled::new(2, false);
        for (from, to) in PAIR {
            site.guest(from, "a", "br0");
            let remote = site.wan.hosts[to - 1].underlay_ip(over_ipv6);
            site.ok(from, &format!("tunnel add vxlan wan --vni 7 --bridge br0 --remote {remote}"));
        }
        site.sh(1, "ip netns exec a1 ping -c 1 -w 10 10.0.0.2");
        site.sh(2, STEALTH);
        // The tunnel has been idle for long.
        let forget = "ip link set wan type bridge_slave fdb_flush";
        site.sh(1, forget);
        let findings = site.findings(1, &["problems", "warnings"]);
        assert!(findings.is_empty(), "{findings:?}");

        site.sh(2, "ip link set wan down");
        site.sh(1, forget);
        let hint = site.loses_second_host(&site.wan.hosts[1].underlay_ip(over_ipv6));
        site.ok(1, hint.rsplit_once(": netpipe ").unwrap().1);
    }
}

#[test]
fn lost_routed_mesh_peer_is_reported_although_another_responds() {
    let site = Tunnelled::new(3, false);
    site.guest(1, "a", "br0");
    site.tunnel(3, 1, "vxlan wan --vni 7 --bridge br0");
    site.tunnel(1, 3, "vxlan wan --vni 7 --bridge br0 --remote 192.0.2.2");
    let hint = site.loses_second_host("192.0.2.2");
    site.ok(1, hint.rsplit_once(": netpipe ").unwrap().1);
    assert!(site.findings(1, &["problems", "warnings"]).is_empty());
}

#[test]
fn quiet_routed_peer_is_probed_although_another_is_busy() {
    if !needs("nftables") {
        return;
    }
    let site = Tunnelled::new(3, false);
    (1..=3).for_each(|nth| site.guest(nth, "a", "br0"));
    for from in [2, 3] {
        site.tunnel(from, 1, "vxlan wan --vni 7 --bridge br0");
    }
    site.tunnel(1, 3, "vxlan wan --vni 7 --bridge br0 --remote 192.0.2.2");
    site.sh(2, STEALTH);
    // Only ARP replies leave the second host's tunnel, and what was learned from it has aged out.
    site.sh(
        2,
        "nft 'add table ip quiet; add chain ip quiet out { type filter hook output priority 0; }; \
                add rule ip quiet out udp dport 4789 @th,224,16 0x0806 @th,288,16 2 accept; \
                add rule ip quiet out udp dport 4789 drop'",
    );
    site.sh(
        1,
        "ip -n a1 neigh replace 10.0.0.2 lladdr 02:00:00:00:00:02 dev eth1 nud stale && \
                bridge fdb show dev wan | grep 'dst 192.0.2.2' | grep -v permanent | \
                while read -r mac _; do bridge fdb del $mac dev wan self; done",
    );
    site.sh(1, "ip netns exec a1 ping -c 1 -w 10 10.0.0.3");
    let findings = site.findings(1, &["problems", "warnings"]);
    assert!(findings.is_empty(), "{findings:?}");
}

#[test]
fn routed_gre_peer_is_probed_through_the_tunnel() {
    if !needs("gre") {
        return;
    }
    let site = Tunnelled::new(2, false);
    for (from, to) in PAIR {
        site.tunnel(from, to, &format!("gre wan --key 7 --address 10.255.0.{from}/30"));
    }
    // Only the tunnel's packets find their way back.
    site.sh(2, "ip rule add to 192.0.1.2 ipproto icmp blackhole && ip rule add to 192.0.1.2 ipproto tcp blackhole");
    assert!(site.findings(1, &["problems", "warnings"]).is_empty());
    site.loses_second_host("192.0.2.2");
}

#[test]
fn lost_routed_ovs_peer_is_reported_although_the_lan_responds() {
    let site = Tunnelled::new(2, false);
    let host = &site.wan.hosts[0].host;
    host.start_ovs();
    let lan = host.add_container("lan");
    site.sh(1, "ip link add eth0 up type veth peer name eth0 netns lan");
    lan.sh("ip link set eth0 up && ip address add 10.0.0.9/24 dev eth0");
    site.ok(1, "bridge add ovs0 --port eth0");
    site.guest(1, "a", "ovs0");
    site.tunnel(1, 2, "vxlan wan --vni 7 --bridge ovs0");
    assert!(host.get_container("a1").eventually_reaches("10.0.0.9"));
    site.loses_second_host("192.0.2.2");
}

#[test]
fn differing_bridge_names_and_silent_containers_are_only_warnings() {
    let site = Tunnelled::new(2, true);
    for (from, to) in PAIR {
        site.guest(from, "a", &format!("br{from}"));
        site.tunnel(from, to, &format!("vxlan wan --vni 1 --bridge br{from}"));
    }
    site.wan.hosts[1].host.add_container("other");
    site.ok(2, "attach netns:other br1 10.0.0.9/24");
    site.tells("warnings", "joins `br1` with `br2`");
    site.ok(1, "trace netns:a1 netns:a2");
    site.stops("netns:other", "joins `br1` with `br2`");
    site.sh(
        2,
        "echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore; ip -n a2 address flush to 10.0.0.2",
    );
    site.tells("warnings", "unless its containers are stopped");
}

#[test]
fn networks_sharing_a_subnet_are_distinguished_and_swapped_keys_reported() {
    let site = Tunnelled::new(2, true);
    for (name, vni) in [("a", 1), ("b", 2)] {
        for (from, to) in PAIR {
            site.ok(from, &format!("network add {name} --bridge br-{name} --subnet 10.0.0.0/24"));
            site.tunnel(from, to, &format!("vxlan vx-{name} --vni {vni} --bridge br-{name}"));
            site.guest(from, name, &format!("net:{name}"));
        }
    }
    site.is_well();
    site.ok(1, "trace netns:a1 netns:a2");
    site.stops("netns:b2", "are in separate networks");
    site.ok(2, "tunnel del vx-a");
    site.ok(2, "tunnel del vx-b");
    site.tunnel(2, 1, "vxlan vx-a --vni 2 --bridge br-a");
    site.tunnel(2, 1, "vxlan vx-b --vni 1 --bridge br-b");
    let joins = "joins network `a` on `br-a` with network `b` on `br-b`";
    site.tells("problems", joins);
    site.stops("netns:a2", joins);
}

#[test]
fn star_of_tunnels_is_healthy_and_a_triangle_is_a_loop() {
    let site = Tunnelled::new(3, true);
    let options = |from, to| format!("vxlan to{to} --vni {} --bridge br0", from + to);
    (1..=3).for_each(|nth| site.guest(nth, "a", "br0"));
    for (from, to) in [(1, 2), (2, 1), (2, 3), (3, 2)] {
        site.tunnel(from, to, &options(from, to));
    }
    site.is_well();
    site.ok(1, "trace netns:a1 netns:a3");
    site.tunnel(1, 3, &options(1, 3));
    site.tells("problems", "no other end of tunnel `to3` on host `h3`");
    let last = format!("tunnel add {} --remote 192.0.1.2", options(3, 1));
    site.sh(2, "ip link set to3 down");
    let paths = "two paths to other hosts, the tunnel `to2` and the tunnel `to1`";
    site.run(3, &last).status(3).stderr_has(paths);
    // The store has lost a record for a while.
    let key = "/netpipe/v1/tunnels/h2/to3";
    let record = site.run(1, &format!("kv get --print-value-only {key}")).out;
    site.ok(1, &format!("kv del {key}"));
    site.ok(3, &last);
    let first = &site.wan.hosts[0].host;
    first.netpipe(["kv", "put", key, record.trim()]).status(0);
    site.tells("warnings", "form a loop once all of them work");
    site.sh(2, "ip link set to3 up");
    site.tells("problems", "there is a loop");
    site.stops("netns:a3", "there is a loop");
    site.sh(2, "ip link del to3");
    site.run(2, "check --repair").status(1);
    assert!(!site.sh(2, "ip -br link").contains("to3"));
}

#[test]
fn without_a_shared_store_status_reports_only_probe_results() {
    if !needs("gretap") || !needs("ip6gretap") {
        return;
    }
    for over_ipv6 in [false, true] {
        let site = Tunnelled::new(2, false);
        let add = |from: usize, key: u32| {
            let remote = site.wan.hosts[2 - from].underlay_ip(over_ipv6);
            site.ok(
                from,
                &format!("tunnel add gretap wan --key {key} --remote {remote} --bridge br0"),
            );
        };
        (1..=2).for_each(|nth| site.guest(nth, "a", "br0"));
        add(1, 7);
        add(2, 8);
        site.tells("problems", "it has no tunnel with key 7");
        site.stops("10.0.0.2", "it has no tunnel with key 7");
        site.ok(2, "tunnel del wan");
        add(2, 7);
        site.sh(2, "echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore");
        site.is_well();
        site.wan.router_sh("ip link set to2 mtu 1400");
        if over_ipv6 {
            let hint = site.tells("problems", "carries only 1400");
            let mtu = hint.split_once("--mtu ").unwrap().1.split_once(" and --exact").unwrap().0;
            let remote = site.wan.hosts[1].underlay_ip(true);
            site.ok(1, "tunnel del wan");
            site.ok(
                1,
                &format!(
                    "tunnel add gretap wan --key 7 --remote {remote} --bridge br0 --mtu {mtu}"
                ),
            );
        } else {
            assert!(site.tells("problems", "carries only 1400").contains("repeat `tunnel add`"));
            site.sh(2, "ip route add 192.0.1.2 via 192.0.2.1 mtu 1400");
            (1..=2).for_each(|nth| add(nth, 7));
            site.is_well();
        }
        site.ok(1, "trace netns:a1 10.0.0.2");
    }
}

#[test]
fn trunk_that_lacks_a_vlan_or_its_record_is_reported() {
    if !needs("gretap") || !needs("vlan_filtering") {
        return;
    }
    let site = Tunnelled::new(2, true);
    for (from, to, trunk) in [(1, 2, "20"), (2, 1, "10,20")] {
        site.tunnel(from, to, &format!("gretap wan --key 7 --bridge br0 --trunk {trunk}"));
        site.guest(from, "a", "br0 --vlan 10");
        site.guest(from, "b", "br0 --vlan 20");
    }
    site.stops("netns:a2", "no tunnel or uplink of `br0` carries VLAN 10");
    let fix = site.tells("problems", "VLAN 10 does not cross tunnel `wan`");
    site.sh(1, "bridge vlan add dev wan vid 10");
    site.tells("warnings", "which a reboot loses: 10");
    assert!(site.findings(2, &["problems"]).is_empty());
    site.follow(&fix);
    site.sh(1, "bridge vlan add dev wan vid 30 pvid untagged");
    site.follow(&format!("on `h1`: {}", site.tells("warnings", "a reboot loses: 30")));
    assert!(site.sh(1, "bridge vlan show dev wan").contains("30 PVID Egress Untagged"));
    site.ok(2, "tunnel del wan");
    site.ok(2, "tunnel add gretap other --key 9 --remote 192.0.2.1");
    let fix = site.tells("problems", "no other end of tunnel `wan`");
    assert!(fix.ends_with("--trunk 10,20,native=30"), "{fix}");
    site.follow(&fix);
    site.ok(2, "tunnel del other");
    site.is_well();
    site.ok(1, "trace netns:a1 netns:a2");
    site.stops("netns:b2", "are in separate networks");
    let second = "gretap second --key 8 --bridge br0 --vlan 20";
    site.tunnel(2, 1, second);
    let run = site.run(1, &format!("tunnel add {second} --remote 192.0.2.2"));
    run.status(3).stderr_has("VLAN 20 of `br0` on host `h1` has two paths");
    site.sh(1, "for it in $(ip -br link show master br0 | sed 's/[@ ].*//'); do bridge link set dev $it isolated on; done");
    site.stops("netns:a2", "are both isolated");
}

#[test]
fn status_reports_stp_blocking_a_vlans_only_tunnel() {
    if !needs("vlan_filtering") {
        return;
    }
    let site = Tunnelled::new(2, false);
    // The second host is the root of the tree, and its tunnels are not netpipe's.
    site.sh(2, "ip link add br0 up type bridge stp_state 1 priority 0 hello_time 100");
    site.ok(1, "bridge add br0 --stp");
    for id in [10, 20] {
        site.sh(
            2,
            &format!(
                "ip link add t{id} up master br0 type vxlan id {id} remote 192.0.1.2 dstport 4789"
            ),
        );
        site.tunnel(1, 2, &format!("vxlan t{id} --vni {id} --bridge br0 --vlan {id}"));
    }
    until("no port is blocked", || site.sh(1, "bridge link").contains("blocking"));
    site.tells("problems", "blocks `t20`, the only tunnel or uplink of VLAN 20");
}

#[test]
fn key_mismatches_and_loops_are_detected_on_open_vswitch() {
    if !needs("openvswitch") || !needs("gretap") {
        return;
    }
    let site = Tunnelled::new(2, true);
    for (from, to) in PAIR {
        site.wan.hosts[from - 1].host.start_ovs();
        site.guest(from, "a", "ovs0 --vlan 10");
        site.tunnel(from, to, &format!("gretap wan --key {from} --bridge ovs0 --trunk 10"));
    }
    site.recreate(
        "has key 1, and `wan` of host `h2` has 2",
        "key 2",
        "gretap wan --key 2 --bridge ovs0 --trunk 10 --remote 192.0.2.2",
    );
    until("the switch does not forward", || site.run(1, "trace netns:a1 netns:a2").into_result());
    site.is_well();
    site.wan.router_sh("ip link set to2 mtu 1400");
    let hint = site.tells("problems", "carries only 1400");
    let (_, options) = hint.split_once("`attach` command with ").unwrap();
    site.ok(1, &format!("attach netns:a1 ovs0 10.0.0.1/24 --vlan 10 --ifname eth1 {options}"));
    assert!(site.findings(1, &["problems"]).is_empty());
    let second = "gretap second --key 8 --bridge ovs0 --vlan 10";
    site.tunnel(2, 1, second);
    let run = site.run(1, &format!("tunnel add {second} --remote 192.0.2.2"));
    run.status(3).stderr_has("VLAN 10 of `ovs0` on host `h1` has two paths");
}
