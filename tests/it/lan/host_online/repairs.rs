//! Repairs keep the host online too, and leave no VLANs joined.

use super::{FOREIGN_BRIDGE, HOST_IP, Server, VLAN_ON_BRIDGE};
use crate::converge::agent::Agent;
use crate::support::needs;
use crate::support::poll::until;

const ATTACH: &str = "attach netns:web br0 10.10.0.5/24 --vlan 10 --vlan-filtering";
const STOP_FILTERING: &str = "ip link set br0 type bridge vlan_filtering 0";

impl Server {
    fn filters(&self) -> bool {
        self.host.sh("ip -d link show br0").contains("vlan_filtering 1")
    }

    /// Creates `br0.20` with the host's address and route, as a network manager does.
    fn create_vlan_interface(&self) {
        self.host.sh(&format!(
            "{VLAN_ON_BRIDGE} && ip address add {HOST_IP}/24 dev br0.20 && ip route add default via 192.168.7.1"
        ));
    }

    fn recreate_bridge(&self) {
        self.host.sh(&format!("ip link del br0 && {FOREIGN_BRIDGE}"));
        self.switch.sh("ip neighbour flush all");
    }
}

#[test]
fn filtering_keeps_the_hosts_vlans_and_detach_restores_the_vlan_table() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    let server = Server::new();
    let host = &server.host;
    host.sh(&format!("{FOREIGN_BRIDGE} && {VLAN_ON_BRIDGE}"));
    server.go_online("br0.20", Some(20));
    let vlans_before = host.sh("bridge vlan show");

    server.allows(ATTACH);
    assert!(server.filters());
    server.allows("detach netns:web");
    assert!(!server.filters());
    assert_eq!(host.sh("bridge vlan show"), vlans_before);

    // Recorded VLANs stay until the user deletes them.
    server.follow(&server.refuses("br0.20", &["vlan add br0 eth0 10"]));
    server.allows(ATTACH);
    server.allows("detach netns:web");
    server.allows("vlan del br0 eth0 20");
    server.allows("vlan del br0 br0 20");
    assert_eq!(host.sh("bridge vlan show"), vlans_before);
}

#[test]
fn filtering_keeps_untagged_traffic_of_a_bridge_without_a_vlan() {
    if !needs("vlan_filtering") {
        return;
    }
    let server = Server::new();
    let host = &server.host;
    let as_network_manager = "bridge vlan del dev br0 vid 1 self";
    host.sh(&format!("{FOREIGN_BRIDGE} && {as_network_manager}"));
    server.go_online("br0", None);
    let vlans_before = host.sh("bridge vlan show");
    server.allows(ATTACH);
    server.allows("detach netns:web");
    assert_eq!(host.sh("bridge vlan show"), vlans_before);
    server.allows(ATTACH);

    server.recreate_bridge();
    host.sh(as_network_manager);
    host.netpipe("check --repair").status(0);
    host.sh(&format!("ip address add {HOST_IP}/24 dev br0"));
    assert!(server.filters() && server.switch.eventually_reaches(HOST_IP));
    server.allows("detach netns:web");
    assert!(!server.filters());
    assert_eq!(host.sh("bridge vlan show"), vlans_before);
}

#[test]
fn a_host_that_was_taken_out_of_the_default_vlan_stays_out() {
    if !needs("vlan_filtering") {
        return;
    }
    let server = Server::new();
    let host = &server.host;
    host.sh(FOREIGN_BRIDGE);
    host.netpipe(ATTACH).status(0);
    host.netpipe("vlan del br0 br0 1 --pvid").status(0);
    let vlans_before = host.sh("bridge vlan show");

    host.sh(STOP_FILTERING);
    host.netpipe("check --repair").status(0);
    assert!(server.filters());
    assert_eq!(host.sh("bridge vlan show"), vlans_before);
}

#[test]
fn the_last_detach_removes_only_the_vlans_that_netpipe_added() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    let server = Server::new();
    let host = &server.host;
    host.sh(&format!("{FOREIGN_BRIDGE} && {VLAN_ON_BRIDGE}"));
    server.go_online("br0.20", Some(20));
    for by_hand in
        ["true", "bridge vlan add dev eth0 vid 20", "bridge vlan add dev br0 vid 20 self"]
    {
        host.sh(by_hand);
        let vlans_before = host.sh("bridge vlan show");
        server.allows(ATTACH);

        // An interface that comes and goes meanwhile leaves nothing either.
        host.sh("ip link add link br0 name br0.21 up type vlan id 21");
        server.allows("check --repair");
        assert!(host.sh("bridge vlan show dev eth0").contains("21"));
        host.sh("ip link del br0.21");

        server.allows("detach netns:web");
        assert!(!server.filters(), "{by_hand}");
        assert_eq!(host.sh("bridge vlan show"), vlans_before, "{by_hand}");
    }
}

#[test]
fn filtering_names_the_foreign_ports_that_lose_their_tags() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    let server = Server::new();
    let host = &server.host;
    host.sh(FOREIGN_BRIDGE);
    host.netpipe(ATTACH).status(0).stderr("");
    host.netpipe("detach netns:web").status(0);

    let guest = host.add_container("guest");
    host.sh("ip link add veth7 up master br0 type veth peer name eth0 netns guest");
    let tag = "ip link set eth0 up && ip link add link eth0 name far up type vlan id 30 && ip address add dev far";
    guest.sh(&format!("{tag} 10.30.0.2/24"));
    server.switch.sh(&format!("{tag} 10.30.0.1/24"));
    host.netpipe(ATTACH)
        .status(0)
        .stderr_has("tagged frames of `eth0`, `veth7`")
        .stderr_has("`netpipe vlan add br0 veth7 30`");
    host.netpipe("vlan add br0 veth7 30").status(0);
    host.netpipe("vlan add br0 eth0 30").status(0);
    assert!(guest.eventually_reaches("10.30.0.1"));
}

#[test]
fn a_vlan_interface_that_comes_after_filtering_gets_its_traffic() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    let server = Server::new();
    let host = &server.host;
    server.switch.sh("ip link add link eth0 name far up type vlan id 20 && ip address add 192.168.7.1/24 dev far");
    host.sh(FOREIGN_BRIDGE);
    host.netpipe(ATTACH).status(0);

    // The interface is there before the repair.
    server.recreate_bridge();
    server.create_vlan_interface();
    server.allows("check --repair");
    assert!(server.filters());

    server.recreate_bridge();
    let agent = Agent::start_settled(host);
    until("filtering stays off", || server.filters());
    server.create_vlan_interface();
    assert!(server.switch.eventually_reaches(HOST_IP));

    // The container's VLAN stays on the host, also before the user has said so.
    host.sh("ip link add link br0 name br0.10 up type vlan id 10");
    agent.settle();
    host.netpipe("check --repair").status(0);
    host.netpipe("vlan add br0 br0 10").status(0);
    agent.settle();
    assert!(!host.sh("bridge vlan show dev eth0").contains("10"));
}

#[test]
fn a_host_vlan_shared_with_a_container_works_when_recreated_late() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    let server = Server::new();
    server.host.sh(&format!("{FOREIGN_BRIDGE} && {VLAN_ON_BRIDGE}"));
    server.go_online("br0.20", Some(20));
    server.allows("attach netns:web br0 10.10.0.5/24 --vlan 20 --vlan-filtering");

    server.recreate_bridge();
    server.host.netpipe("check --repair").status(0);
    assert!(server.filters());
    server.create_vlan_interface();
    server.allows("check --repair");
}

#[test]
fn vlans_stay_apart_while_filtering_stays_off() {
    if !needs("vlan_filtering") || !needs("vlan") {
        return;
    }
    for bridge in ["bridge add br0 --port eth0", "bridge add br0 --port eth0 --vlan-filtering"] {
        let server = Server::new();
        let host = &server.host;
        let web = host.get_container("web");
        host.add_container("db");
        host.add_container("stranger");
        for command in [
            bridge,
            "attach netns:web br0 10.10.0.5/24 --vlan 10",
            "attach netns:db br0 10.10.0.6/24 --vlan 10",
            "attach netns:stranger br0 10.10.0.7/24 --vlan 11",
        ] {
            host.netpipe(command).status(0);
        }
        host.sh(&format!("{STOP_FILTERING} && {VLAN_ON_BRIDGE}"));
        server.go_online("br0.20", Some(20));
        assert!(web.eventually_reaches("10.10.0.7"));

        for _ in 0..2 {
            host.netpipe("check --repair").status(1);
            assert_ne!(web.try_sh("ping -c 1 -w 1 10.10.0.7").code(), Some(0));
        }
        assert!(!server.filters() && server.switch.eventually_reaches(HOST_IP));

        server.allows("vlan add br0 eth0 20");
        server.allows("vlan add br0 br0 20");
        server.allows("check --repair");
        assert!(server.filters() && web.eventually_reaches("10.10.0.6"));
    }
}

#[test]
fn repair_restores_a_trunk_that_carries_the_hosts_gateway() {
    if !needs("vlan_filtering") || !needs("vlan") || !needs("vxlan") {
        return;
    }
    let server = Server::new();
    let host = &server.host;
    server.switch.sh(
        "ip address add 10.9.0.1/24 dev eth0 && ip link add wan up type vxlan id 7 remote 10.9.0.2 dstport 4789 && \
         ip link add link wan name far up type vlan id 20 && ip address add 192.168.7.1/24 dev far",
    );
    let underlay = "ip address add 10.9.0.2/24 dev br0";
    host.sh(&format!(
        "{FOREIGN_BRIDGE} && {underlay} && ip link set br0 type bridge vlan_filtering 1"
    ));
    host.netpipe("tunnel add vxlan wan --vni 7 --remote 10.9.0.1 --bridge br0 --trunk 20")
        .status(0);
    host.netpipe("vlan add br0 br0 20").status(0);

    server.recreate_bridge();
    host.sh(&format!("ip link del wan && {underlay}"));
    server.create_vlan_interface();
    server.allows("check --repair");
    assert!(!host.sh("bridge vlan show dev eth0").contains("20"));
}

#[test]
fn repair_restores_a_tunnel_without_routes_that_shadow_the_hosts_lan() {
    if !needs("gre") {
        return;
    }
    let server = Server::new();
    let host = &server.host;
    host.sh("ip address add 10.9.0.2/24 dev eth1");
    host.netpipe("tunnel add gre wan --remote 10.9.0.1 --route 192.168.7.0/25 --route 0.0.0.0/1 --route 172.30.0.0/16")
        .status(0);
    host.sh("ip link del wan");
    server.go_online("eth0", None);

    let run = host.netpipe("check --repair").status(1);
    assert!(format!("{}{}", run.out, run.err).contains("would be cut off"), "{run:?}");
    assert!(server.switch.eventually_reaches(HOST_IP));
    let routes = host.sh("ip route show dev wan");
    assert!(routes.starts_with("172.30.0.0/16") && routes.lines().count() == 1, "{routes}");
}

#[test]
fn open_vswitch_keeps_the_tunnel_peer_that_leads_to_the_gateway() {
    if !needs("openvswitch") || !needs("vxlan") {
        return;
    }
    let server = Server::new();
    let host = &server.host;
    host.start_ovs();
    host.sh("ip address add 10.9.0.2/24 dev eth0");
    server.switch.sh(
        "ip address add 10.9.0.1/24 dev eth0 && \
         ip link add wan up type vxlan id 7 remote 10.9.0.2 dstport 4789 && ip address add 192.168.7.1/24 dev wan",
    );
    host.netpipe(format!("bridge add ovs0 --address {HOST_IP}/24 --port eth1")).status(0);
    let add = "tunnel add vxlan wan --vni 7 --bridge ovs0 --exact --remote";
    host.netpipe(format!("{add} 10.9.0.3")).status(0);
    server.allows("tunnel peer add wan 10.9.0.1");
    host.sh("ip route add default via 192.168.7.1");

    let moved = format!("{add} 10.9.0.5");
    server.refuses("ovs0", &["tunnel peer del wan 10.9.0.1", &moved]);
    server.allows(&format!("{add} 10.9.0.1"));
    server.refuses("ovs0", &[&moved, "tunnel del wan"]);
    server.allows("bridge port del ovs0 eth1");

    server.switch.sh("ip address del 10.9.0.1/24 dev eth0 && ip address add 10.9.0.5/24 dev eth0");
    server.allows(&moved);
}
