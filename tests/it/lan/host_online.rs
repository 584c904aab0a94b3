//! No command cuts the host off: it keeps the host reachable from its LAN, or refuses.

mod repairs;

use std::fs;

use crate::support::poll::until;
use crate::support::{Container, Host, fixtures, needs};

const HOST_IP: &str = "192.168.7.2";

/// A host whose `eth0` leads to a `switch`, and which has the spare NIC `eth1` with a lower MAC.
struct Server {
    host: Host,
    switch: Container,
}

impl Server {
    fn new() -> Self {
        let host = Host::new();
        let switch = host.add_container("switch");
        host.add_container("web");
        let elsewhere = host.add_container("elsewhere");
        host.sh(
            "ip link add eth0 up address 02:00:00:00:00:10 type veth peer name eth0 netns switch && \
             ip link add eth1 up address 02:00:00:00:00:01 type veth peer name eth1 netns elsewhere",
        );
        switch.sh("ip link set eth0 up");
        elsewhere.sh("ip link set eth1 up");
        Self { host, switch }
    }

    /// Gives the host its address and default route on `link`, and the switch the gateway's address.
    fn go_online(&self, link: &str, vlan: Option<u16>) {
        self.switch.sh(&match vlan {
            Some(id) => format!(
                "ip link add link eth0 name far up type vlan id {id} && ip address add 192.168.7.1/24 dev far"
            ),
            None => "ip address add 192.168.7.1/24 dev eth0".into(),
        });
        self.host.sh(&format!(
            "ip address replace {HOST_IP}/24 dev {link} && ip route add default via 192.168.7.1"
        ));
        assert!(self.switch.eventually_reaches(HOST_IP));
    }

    /// Asserts that the command succeeds, and that the switch reaches the host without a new ARP
    /// request.
    #[track_caller]
    fn allows(&self, command: &str) {
        self.host.netpipe(command).status(0);
        assert!(
            self.switch.try_sh(&format!("ping -c 1 -w 4 {HOST_IP}")).code() == Some(0),
            "{command}"
        );
    }

    /// Asserts that each command is refused because of the host's address on `link`. Returns the
    /// last one's first hint.
    #[track_caller]
    fn refuses(&self, link: &str, commands: &[&str]) -> String {
        let before = self.host.snapshot();
        let mut hint = String::new();
        for command in commands {
            let run = self.host.netpipe(*command).status(3);
            let run = run.stderr_has(&format!("{HOST_IP}/24 on `{link}` would be cut off"));
            hint = run.err.lines().find(|line| line.starts_with("hint")).unwrap().into();
        }
        before.assert_same(&self.host.snapshot());
        assert!(self.switch.eventually_reaches(HOST_IP));
        hint
    }

    /// Runs the commands at the end of a hint.
    #[track_caller]
    fn follow(&self, hint: &str) {
        for command in hint.rsplit_once(": ").unwrap().1.split(" && ") {
            self.allows(command.strip_prefix("netpipe ").unwrap());
        }
    }
}

const FOREIGN_BRIDGE: &str = "ip link add br0 up type bridge && ip link set eth0 master br0";
const VLAN_ON_BRIDGE: &str = "ip link add link br0 name br0.20 up type vlan id 20";

#[test]
fn a_nic_with_the_hosts_address_joins_a_bridge_only_with_take_address() {
    let server = Server::new();
    server.go_online("eth0", None);
    server.allows("bridge add br0");
    let hint = server.refuses(
        "eth0",
        &[
            "attach netns:web eth0 192.168.7.5/24 --mode passthru",
            "bridge add br1 --port eth0",
            "bridge add br0 --port eth0 --exact",
            "bridge add br0 --port eth0 --dry-run",
        ],
    );
    server.follow(&hint);
    server.allows("bridge port del br0 eth0");
}

#[test]
fn repair_skips_a_port_that_now_has_the_hosts_address() {
    for command in ["bridge add br0 --port eth0", "bridge port add br0 eth0"] {
        let server = Server::new();
        server.host.netpipe("bridge add br0").status(0);
        server.host.netpipe(command).status(0);
        // A SLAAC address does not prevent a NIC from becoming a port.
        server.host.sh("ip link set eth0 nomaster && ip address add fd07::2/64 dev eth0 nodad valid_lft 600 preferred_lft 600");
        server.host.netpipe("check --repair").status(0);
        assert!(server.host.sh("ip link show eth0").contains("master br0"));

        server.host.sh("ip link set eth0 nomaster");
        server.go_online("eth0", None);

        let run = server.host.netpipe("check --repair");
        assert!(format!("{}{}", run.out, run.err).contains("would be cut off"), "{run:?}");
        assert!(server.switch.eventually_reaches(HOST_IP));
    }
}

#[test]
fn the_hosts_bridge_keeps_its_uplink_and_its_mac() {
    let server = Server::new();
    server.host.sh(FOREIGN_BRIDGE);
    server.go_online("br0", None);

    server.allows("bridge port add br0 eth1");
    assert!(server.host.sh("ip link show br0").contains("02:00:00:00:00:10"));
    server.allows("tunnel add vxlan wan --vni 7 --remote 192.168.7.1 --bridge br0");
    // netpipe has to rediscover which port the gateway is behind.
    server.host.sh("ip neighbour flush dev br0");
    server.refuses("br0", &["bridge port del br0 eth0", "bridge port del br0 eth0 --dry-run"]);
    server.allows("bridge port del br0 eth1");
    server.allows("tunnel del wan");

    server.host.sh("ip route del default");
    server.refuses("br0", &["bridge port del br0 eth0"]);
}

#[test]
fn netpipes_bridge_stays_while_the_hosts_route_needs_it() {
    let server = Server::new();
    let file = server.host.directory().join("site.yaml");
    let apply = format!("apply --prune -f {}", file.display());
    let write = |bridges: &str| {
        fs::write(&file, format!("{{version: 1, name: site, bridges: {{{bridges}}}}}")).unwrap();
    };
    write("br0: {address: 192.168.7.2/24, ports: [eth0]}");
    server.host.netpipe(&*apply).status(0);
    server.go_online("br0", None);

    server.refuses(
        "br0",
        &[
            "bridge del br0",
            "bridge port del br0 eth0",
            "bridge add br0 --exact --port eth0",
            "bridge add br0 --exact --address 192.168.7.2/24",
        ],
    );
    for bridges in ["", "br0: {address: 192.168.7.2/24}"] {
        write(bridges);
        let run = server.host.netpipe(&*apply);
        assert!(format!("{}{}", run.out, run.err).contains("would be cut off"), "{run:?}");
        assert!(server.switch.eventually_reaches(HOST_IP));
    }
    // Ports that forward go on doing so, and the new MAC is announced.
    server.allows(
        "bridge add br0 --exact --address 192.168.7.2/24 --port eth0 --stp --mac 02:00:00:00:00:77",
    );

    server.host.sh("ip route del default");
    server.host.netpipe("bridge del br0").status(0);
}

#[test]
fn a_tunnel_stays_while_the_hosts_route_needs_it() {
    let server = Server::new();
    server.host.sh("ip address add 10.9.0.2/24 dev eth0");
    server.switch.sh(
        "ip address add 10.9.0.1/24 dev eth0 && \
         ip link add wan up type vxlan id 7 remote 10.9.0.2 dstport 4789 && ip address add 192.168.7.1/24 dev wan",
    );
    let add = "tunnel add vxlan wan --vni 7 --remote 10.9.0.1";
    server.host.netpipe(format!("{add} --address {HOST_IP}/24")).status(0);
    server.host.sh("ip route add default via 192.168.7.1");

    let exact = format!("{add} --exact");
    server.refuses("wan", &["tunnel del wan", "tunnel del wan --dry-run", &exact]);
    server.host.sh("ip route del default");
    server.host.netpipe("tunnel del wan").status(0);
}

#[test]
fn open_vswitch_keeps_the_host_online() {
    let server = Server::new();
    server.host.start_ovs();
    let add = "bridge add ovs0 --address 192.168.7.2/24";
    server.host.netpipe(format!("{add} --port eth0")).status(0);
    server.go_online("ovs0", None);

    let stp = format!("{add} --port eth0 --stp --exact");
    let no_port = format!("{add} --exact");
    server.refuses("ovs0", &["bridge del ovs0", "bridge port del ovs0 eth0", &stp, &no_port]);

    // A second NIC does not stand in for the uplink.
    server.refuses("ovs0", &["bridge add ovs0 --port eth1"]);
    let both_ports = "bridge add ovs0 --port eth0 --port eth1";
    server.allows(both_ports);
    server.refuses("ovs0", &["bridge port del ovs0 eth0"]);
    server.host.vsctl("del-port eth1");
    server.allows("bridge port del ovs0 eth1");

    server.host.sh("ip address add 10.9.0.2/24 dev eth1");
    let run = server.host.netpipe(both_ports).status(3);
    run.stderr_has("10.9.0.2/24 on `eth1` would be cut off");
}

#[test]
fn filtering_on_a_foreign_bridge_is_refused_until_the_hosts_vlan_passes() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    let server = Server::new();
    server.host.sh(&format!("{FOREIGN_BRIDGE} && {VLAN_ON_BRIDGE}"));
    let attach = "attach netns:web br0 10.10.0.5/24 --vlan 10";
    let with_filtering = format!("{attach} --vlan-filtering");
    let tunnel = "tunnel add vxlan wan --vni 7 --remote 192.168.7.1 --bridge br0 --trunk 10";
    let run = server.host.netpipe("vlan add br0 eth0 10").status(3);
    run.stderr_has("the host's interface `br0.20` would be cut off");

    server.go_online("br0.20", Some(20));
    let hint = server.refuses(
        "br0.20",
        &["attach netns:web macvlan:eth0 10.10.0.5/24 --vlan 20", "vlan add br0 eth0 10", tunnel],
    );
    server.follow(&hint);
    server.allows(&with_filtering);

    server.allows("vlan add br0 eth0 10");
    server.allows("vlan add br0 eth0 5 --pvid --untagged");
    server.refuses(
        "br0.20",
        &["vlan del br0 eth0 20", "vlan del br0 br0 10-30", "vlan add br0 eth0 20 --untagged"],
    );
    server.allows("vlan del br0 eth0 10");
}

#[test]
fn filtering_on_netpipes_bridge_is_refused_until_the_hosts_vlan_passes() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    let server = Server::new();
    server.host.netpipe("bridge add br0 --port eth0").status(0);
    server.host.sh(VLAN_ON_BRIDGE);
    server.go_online("br0.20", Some(20));

    server.allows("vlan add br0 eth0 10");
    let attach = "attach netns:web br0 10.10.0.5/24 --vlan 10";
    let hint =
        server.refuses("br0.20", &["bridge del br0", "bridge add br0 --vlan-filtering", attach]);
    server.follow(&hint);
    server.allows(attach);

    // To such a bridge, the host's tag is payload.
    server.allows("bridge add br0 --port eth0 --vlan-filtering --vlan-protocol 802.1ad --exact");
    server.allows("bridge add br0 --port eth0 --vlan-filtering --mac 02:00:00:00:00:77 --exact");
}

#[test]
fn a_nic_with_recorded_vlans_gives_the_bridge_its_address_again() {
    if !needs("vlan_filtering") {
        return;
    }
    let server = Server::new();
    server.go_online("eth0", None);
    server.allows("bridge add br0 --vlan-filtering");
    server.allows("bridge port add br0 eth0 --take-address");
    for port in ["eth0", "br0 self"] {
        let commands = format!(
            "bridge vlan add vid 5 pvid untagged dev {port} && bridge vlan del vid 1 dev {port}"
        );
        server.host.sh(&commands);
    }
    server.allows("vlan add br0 eth0 5 --pvid --untagged");
    server.allows("vlan add br0 br0 5 --pvid --untagged");

    // As after a reboot.
    server.host.sh(&format!("ip link del br0 && ip address add {HOST_IP}/24 dev eth0"));
    fixtures::set_stale_boot_id_in_records(&server.host);
    server.allows("check --repair");
    assert!(server.host.sh("ip address show br0").contains(HOST_IP));
}

#[test]
fn the_hosts_untagged_frames_stay_in_their_vlan() {
    if !needs("vlan_filtering") {
        return;
    }
    let server = Server::new();
    server.host.sh(&format!("{FOREIGN_BRIDGE} && ip link set br0 type bridge vlan_filtering 1"));
    server.go_online("br0", None);

    server.refuses(
        "br0",
        &[
            "vlan add br0 eth0 5 --pvid --untagged",
            "vlan add br0 br0 5 --pvid",
            "vlan del br0 eth0 1 --pvid",
        ],
    );
    server.allows("bridge port add br0 eth1");
    server.allows("vlan add br0 eth1 5 --pvid --untagged");
}

#[test]
fn a_peer_stays_while_the_hosts_gateway_answers_behind_it() {
    let server = Server::new();
    server.host.sh("ip address add 10.9.0.2/24 dev eth0");
    server.switch.sh(
        "ip address add 10.9.0.1/24 dev eth0 && \
         ip link add wan up type vxlan id 7 remote 10.9.0.2 dstport 4789 && ip address add 192.168.7.1/24 dev wan",
    );
    let add = format!("tunnel add vxlan wan --vni 7 --address {HOST_IP}/24 --exact --remote");
    server.host.netpipe(format!("{add} 10.9.0.3")).status(0);
    server.allows("tunnel peer add wan 10.9.0.1");
    server.allows("tunnel peer add wan 10.9.0.4");
    server.host.sh("ip route add default via 192.168.7.1");

    let moved = format!("{add} 10.9.0.5");
    server.refuses("wan", &["tunnel peer del wan 10.9.0.1", &moved]);
    server.allows("tunnel peer del wan 10.9.0.4");
    server.allows(&format!("{add} 10.9.0.1"));
    server.refuses("wan", &[&moved]);

    // The peer has moved, so the host has nothing to lose.
    server.switch.sh("ip address del 10.9.0.1/24 dev eth0 && ip address add 10.9.0.5/24 dev eth0");
    server.allows(&moved);
}

#[test]
fn a_tunnels_route_takes_neither_the_lan_nor_the_default_route() {
    let server = Server::new();
    server.go_online("eth0", None);
    server.host.sh("ip route del default && ip route add default via 192.168.7.1 metric 100");
    let add = "tunnel add gre wan --remote 192.168.7.1 --route";

    for part in ["0/24", "128/25", "1/32"] {
        server.refuses("eth0", &[&format!("{add} 192.168.7.{part}")]);
    }
    for everything in ["0.0.0.0/0", "128.0.0.0/1"] {
        let run = server.host.netpipe(format!("{add} {everything}")).status(3);
        run.stderr_has("default route on `eth0` would be cut off");
    }
    server.allows(&format!("{add} 192.168.0.0/16 --route 192.168.7.64/28 --dry-run"));
}

#[test]
fn a_recorded_port_stays_while_the_administrators_address_needs_it() {
    let server = Server::new();
    server.switch.sh("ip address add 192.168.7.1/24 dev eth0");
    server.host.sh("ip link add br0 up type bridge && ip address add 172.17.0.1/16 dev br0");
    server.host.netpipe("bridge port add br0 eth0").status(0);
    server.host.sh(&format!("ip address add {HOST_IP}/24 dev br0"));
    server.refuses("br0", &["bridge port del br0 eth0"]);

    // An address that is only the gateway of an engine's containers does not keep the port from
    // being removed.
    server.host.sh(&format!("ip address del {HOST_IP}/24 dev br0"));
    server.host.netpipe("bridge port del br0 eth0").status(0);
}

#[test]
fn a_port_stays_for_an_address_or_route_that_would_not_move_back() {
    for (taken, later) in [
        ("10.9.0.2", "ip address add 192.168.7.2/24 dev br0"),
        (HOST_IP, "ip route add default via 192.168.7.1"),
    ] {
        let server = Server::new();
        server.switch.sh("ip address add 192.168.7.1/24 dev eth0");
        server.host.sh(&format!("ip address add {taken}/24 dev eth0"));
        server.host.netpipe("bridge add br0").status(0);
        server.host.netpipe("bridge port add br0 eth0 --take-address").status(0);

        server.host.sh(later);
        server.refuses("br0", &["bridge port del br0 eth0"]);
        server.host.sh(&later.replace(" add ", " del "));
        server.host.netpipe("bridge port del br0 eth0").status(0);
    }
}

#[test]
fn a_repair_leaves_filtering_off_until_the_hosts_vlan_passes() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    let server = Server::new();
    server.host.netpipe("bridge add br0 --port eth0 --vlan-filtering").status(0);
    let filters = || server.host.sh("ip -d link show br0").contains("vlan_filtering 1");
    let stop_filtering = "ip link set br0 type bridge vlan_filtering 0";
    server.host.sh(&format!("{stop_filtering} && {VLAN_ON_BRIDGE}"));
    server.go_online("br0.20", Some(20));

    let run = server.host.netpipe("check --repair");
    assert!(format!("{}{}", run.out, run.err).contains("would be cut off"), "{run:?}");
    assert!(!filters() && server.switch.eventually_reaches(HOST_IP));

    server.allows("vlan add br0 eth0 20");
    server.allows("vlan add br0 br0 20");
    server.host.sh(&format!("{stop_filtering} && bridge vlan del dev eth0 vid 20"));
    server.allows("check --repair");
    assert!(filters());
}

#[test]
fn a_host_only_vlan_is_restored_after_its_bridge_is_recreated() {
    if !needs("vlan_filtering") || !needs("vlan") || !needs("vxlan") {
        return;
    }
    let host_in_vlan = format!("{VLAN_ON_BRIDGE} && ip address add 10.20.0.1/24 dev br0.20");
    for commands in [
        &["attach netns:web br0 10.20.0.5/24 --vlan 20 --vlan-filtering"][..],
        &[
            "tunnel add vxlan wan --vni 7 --remote 192.168.7.1 --bridge br0 --trunk 20",
            "attach netns:web br0 10.20.0.5/24 --vlan 20",
        ],
    ] {
        let server = Server::new();
        let host = &server.host;
        host.sh(FOREIGN_BRIDGE);
        server.go_online("br0", None);
        if commands.len() > 1 {
            host.sh("ip link set br0 type bridge vlan_filtering 1");
        }
        for command in commands.iter().chain(&["vlan add br0 br0 20"]) {
            server.allows(command);
        }
        host.sh(&host_in_vlan);

        host.sh(&format!(
            "ip link del br0 && {FOREIGN_BRIDGE} && ip address add {HOST_IP}/24 dev br0 && \
             ip route add default via 192.168.7.1 && {host_in_vlan}"
        ));
        server.allows("check --repair");
        host.sh("ip -d link show br0 | grep 'vlan_filtering 1'");
        assert!(host.get_container("web").eventually_reaches("10.20.0.1"));
    }
}

#[test]
fn repair_readds_a_vlan_port_that_has_only_a_slaac_address() {
    if !needs("vlan") {
        return;
    }
    let server = Server::new();
    let host = &server.host;
    host.sh("ip link add link eth0 name eth0.7 up type vlan id 7");
    host.netpipe("bridge add br0 --port eth0.7").status(0);
    host.sh("ip link set eth0.7 nomaster && ip address add fd07::2/64 dev eth0.7 nodad valid_lft 600 preferred_lft 600");
    host.netpipe("check --repair").status(0);
    assert!(host.sh("ip link show eth0.7").contains("master br0"));
}

#[test]
fn a_tunnel_can_be_deleted_while_the_uplink_has_no_carrier() {
    let server = Server::new();
    server.host.sh(FOREIGN_BRIDGE);
    server.go_online("br0", None);
    server.allows("tunnel add vxlan wan --vni 7 --remote 192.168.7.99 --bridge br0");
    server.switch.sh("ip link set eth0 down");
    until("the port still forwards", || {
        server.host.sh("bridge link show dev eth0").contains("state disabled")
    });
    server.host.netpipe("tunnel del wan").status(0);
}
