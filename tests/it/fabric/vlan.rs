//! A tenant's VLAN from one command, and whether the fabric or a trunk carries it between the hosts.

use nix::sys::signal::Signal;

use super::layer2::floods;
use super::scene::{FAILOVER_TIMEOUT, FabricFixture, TenantContainer, assert_reachability_matrix};
use crate::support::poll::until_within;
use crate::support::{has_feature, needs};

const SUBNETS: &str = "--subnet 10.1.0.0/24 --subnet fd00:10:1::/64";
const OUTSIDE: &str = "192.0.1.1";

/// Two hosts, whose `netpipe0` is of Open vSwitch if the kernel cannot filter VLANs.
fn create_two_hosts() -> FabricFixture {
    let scene = FabricFixture::new(2);
    if !has_feature("vlan_filtering") {
        for number in [1, 2] {
            scene.host(number).start_ovs();
            scene.run_until_ok(number, "bridge add netpipe0 --ovs --datapath netdev");
        }
    }
    scene
}

fn start_two_hosts() -> FabricFixture {
    let scene = create_two_hosts();
    let token = scene.init_fabric("");
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene
}

fn read_stored_network(scene: &FabricFixture, name: &str) -> serde_json::Value {
    let line = format!("kv get /netpipe/v1/networks/{name} --print-value-only");
    scene.run_until_ok(1, &line).json()
}

/// Waits until the tenant's router on each host has a tunnel for the VLAN, or has none.
#[track_caller]
fn await_carried(scene: &FabricFixture, tenant: &str, is_carried: bool) {
    for number in [1, 2] {
        until_within(FAILOVER_TIMEOUT, "the router's tunnels differ", || {
            let router = scene.find_router_netns(number, tenant).unwrap_or_default();
            let list = format!("ip -n '{router}' -br link show type vxlan || true");
            let tunnels = scene.host(number).sh(&list);
            let expected = 1 + usize::from(is_carried);
            (tunnels.lines().count() == expected).ok_or(tunnels)
        });
    }
}

/// A container that had missed the announcement would keep the old MAC for half a minute.
#[track_caller]
fn assert_knows_gateway(scene: &FabricFixture, number: usize, guest: &TenantContainer) {
    let router = scene.find_router_netns(number, &guest.tenant).unwrap();
    let mac = scene.host(number).sh(&format!(
        "set -- $(ip -n {router} -br address show to 10.1.0.1); \
         ip netns exec {router} cat /sys/class/net/${{1%@*}}/address"
    ));
    until_within(FAILOVER_TIMEOUT, "the gateway's MAC is old", || {
        let entry = guest.container.sh("ip neigh show 10.1.0.1");
        entry.contains(mac.trim()).ok_or(entry)
    });
}

#[test]
fn no_tenant_gets_a_vlan_that_a_container_of_another_host_is_in() {
    let scene = create_two_hosts();
    let _strays = [1, 2].map(|number| scene.host(number).add_container("stray"));
    scene.run_until_ok(1, "attach netns:stray netpipe0 none --vlan 3");
    scene.run_until_ok(2, "attach netns:stray netpipe0 none --vlan 2");
    let taken = |host: usize, vlan: u16| {
        format!("`netns:stray` on host `h{host}` is on `netpipe0` in VLAN {vlan} already")
    };

    scene.run_until_ok(1, "network add acme --vlan 2");
    scene.run_until_ok(2, "network add emca --vlan 3");
    let token = scene.init_fabric("");
    scene
        .netpipe(2, format!("fabric join {token}"))
        .status(3)
        .stderr_has(&format!("network `acme`: {}", taken(2, 2)))
        .stderr_has(&format!("network `emca`: {}", taken(1, 3)));

    scene.run_until_ok(1, "tenant del acme");
    scene.run_until_ok(2, "tenant del emca");
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene
        .run_until_store_responds(1, "network add acme --vlan 2")
        .status(3)
        .stderr_has(&taken(2, 2));
    scene.run_until_ok(1, "network add acme --vlan auto").stdout_has("in VLAN 4");
}

#[test]
fn one_command_creates_a_vlan_whose_carrier_changes_in_place() {
    let scene = start_two_hosts();
    for (tenant, vlan) in [("acme", "10"), ("emca", "auto")] {
        scene
            .run_until_ok(1, &format!("network add {tenant} --vlan {vlan} {SUBNETS}"))
            .stdout_has(&format!("of tenant {tenant} in VLAN"))
            .stdout_has("carried by the fabric");
    }
    let guests = [(1, "acme", 5), (2, "acme", 6), (1, "emca", 7), (2, "emca", 6)]
        .map(|(number, tenant, last)| scene.start_container(number, tenant, last));
    assert_reachability_matrix(&guests);
    floods(&guests[0], &[&guests[1], &guests[2], &guests[3]]);
    guests[1].container.sh("ip address add 10.1.0.200/24 dev eth1");
    assert!(guests[0].container.eventually_reaches("10.1.0.200"));

    let web = scene.host(2).add_container("web");
    scene.run_until_ok(2, "attach netns:web acme -p 8080:80");
    assert!(web.eventually_reaches("10.1.0.5"));
    for guest in &guests[..2] {
        assert!(guest.container.eventually_reaches(OUTSIDE));
    }

    for (carrier, is_carried) in [("trunk", false), ("fabric", true)] {
        scene
            .run_until_ok(1, &format!("network add acme --carried-by {carrier}"))
            .stdout_has("updated: network acme");
        await_carried(&scene, "acme", is_carried);
        for (number, guest) in [1, 2].into_iter().zip(&guests) {
            scene.run_until_ok(number, "check");
            assert_knows_gateway(&scene, number, guest);
            assert!(guest.container.eventually_reaches(OUTSIDE));
        }

        let stored = read_stored_network(&scene, "acme");
        assert_eq!(stored["carried_by"], carrier, "{stored}");
        assert_eq!(stored["segment"].is_number(), is_carried, "{stored}");
        guests[2].assert_reaches(&guests[3]);
    }
    guests[0].assert_reaches(&guests[1]);
}

#[test]
fn a_tagged_port_needs_no_container_and_survives_a_reboot() {
    if !needs("vlan_filtering") || !needs("nftables") {
        return;
    }
    let scene = start_two_hosts();
    scene.run_until_ok(1, &format!("network add acme --vlan 10 {SUBNETS}"));
    let guest = scene.start_container(1, "acme", 5);

    let host = scene.host(2);
    let machine = host.add_container("box");
    host.sh("ip link add eth1 type veth peer name eth0 netns box");
    machine.sh("set -e; ip link set eth0 up; ip link add lan link eth0 up type vlan id 10
        ip address add 10.1.0.200/24 dev lan; ip route add default via 10.1.0.1");
    let assert_connected = || {
        assert!(machine.eventually_reaches("10.1.0.5"));
        assert!(machine.eventually_reaches(OUTSIDE));
        assert!(guest.container.eventually_reaches("10.1.0.200"));
    };
    scene.run_until_ok(2, "bridge port add netpipe0 eth1");
    scene.run_until_ok(2, "vlan add netpipe0 eth1 10");
    assert!(scene.find_router_netns(2, "acme").is_some());
    assert_connected();

    scene.cut_power(2);
    host.sh("ip link del netpipe0; ip link set eth1 down");
    scene.start_agent(2);
    scene.run_until_ok(2, "check");
    assert_connected();

    scene.run_until_ok(2, "bridge port del netpipe0 eth1");
    assert_eq!(scene.find_router_netns(2, "acme"), None);
    assert!(!host.sh("ip -br link").contains("netpipe0"));
}

#[test]
fn a_deleted_tenant_leaves_no_bridge_on_other_hosts() {
    if !needs("vlan_filtering") || !needs("nftables") {
        return;
    }
    let scene = start_two_hosts();
    scene.run_until_ok(1, "network add acme --vlan 10");
    let host = scene.host(2);
    let _web = host.add_container("web");
    scene.run_until_ok(2, "attach netns:web acme");
    // Otherwise the agent would remove the idle router while it still knows the network.
    scene.run_until_ok(2, "agent pause");
    scene.run_until_ok(2, "detach netns:web");
    scene.run_until_ok(1, "tenant del acme");
    assert!(host.sh("ip -br link").contains("netpipe0"));

    scene.run_until_ok(2, "agent resume");
    until_within(FAILOVER_TIMEOUT, "the bridge or its rules stay", || {
        let state = host.sh("ip -br link; nft list ruleset");
        (!state.contains("netpipe0") && !state.contains("netpipe-vlans")).ok_or(state)
    });
}

#[test]
fn bridge_add_keeps_connectivity_also_in_a_last_release_network() {
    if !needs("vlan_filtering") || !needs("nftables") {
        return;
    }
    let scene = start_two_hosts();
    scene.add_tenant_network(1, "acme", "--bridge br0 --vlan 10");
    scene.add_tenant_network(1, "emca", "--bridge br0 --vlan 20");
    let guests = [(1, "acme", 5), (2, "acme", 6), (1, "emca", 5), (2, "emca", 6)]
        .map(|(number, tenant, last)| scene.start_container(number, tenant, last));
    store_without_carrier(&scene, "emca");

    for number in [1, 2] {
        scene.run_until_ok(number, "bridge add br0 --vlan-filtering");
        scene.run_until_ok(number, "check --repair");
    }
    for tenant in ["acme", "emca"] {
        assert_eq!(read_stored_network(&scene, tenant)["carried_by"], "fabric");
        await_carried(&scene, tenant, true);
    }
    assert_reachability_matrix(&guests);
}

/// Takes the carrier out of a network's record, which then is as 0.6.0 writes it.
fn store_without_carrier(scene: &FabricFixture, name: &str) {
    let mut stored = read_stored_network(scene, name);
    let fields = stored.as_object_mut().unwrap();
    fields.retain(|key, _| key != "carried_by");
    fields.insert("segment".into(), 1.into());
    let put = scene.call(1, format!("kv put /netpipe/v1/networks/{name}"));
    put.stdin_text(&stored.to_string()).run().status(0);
}

#[test]
fn an_old_vlan_on_user_bridges_stays_carried_by_the_trunk() {
    let scene = start_two_hosts();
    if has_feature("vlan_filtering") {
        for number in [1, 2] {
            scene.run_until_ok(number, "bridge add netpipe0 --vlan-filtering");
        }
    }
    scene.run_until_ok(1, "network add acme --vlan 10 --carried-by trunk");
    store_without_carrier(&scene, "acme");

    for number in [1, 2] {
        scene.stop_agent(number, Signal::SIGTERM);
        scene.start_agent(number);
        until_within(FAILOVER_TIMEOUT, "the agent reports nothing", || {
            let stored = read_stored_network(&scene, "acme");
            let has_reported = stored["bridge_reports"][format!("h{number}")] == "of-user";
            (has_reported && stored["carried_by"] == "trunk").ok_or(stored)
        });
        await_carried(&scene, "acme", false);
    }
}

/// A batch plans its links without the router, as an attach does whose router has just gone as idle.
#[test]
fn an_attach_shares_the_missing_bridge_with_the_router() {
    let scene = FabricFixture::new(2);
    let mut bridge = "netpipe0";
    if !has_feature("vlan_filtering") {
        bridge = "ovs0";
        scene.host(2).start_ovs();
        scene.host(1).start_ovs();
    }
    let token = scene.init_fabric("");
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene.add_tenant_network(1, "acme", &format!("--bridge {bridge} --vlan 10"));
    scene.run_until_ok(2, "network show acme");

    let guests = ["a", "b"].map(|name| scene.host(2).add_container(name));
    let file = "version: 1\nattachments:\n\
        - {target: 'netns:a', link: 'net:acme', address: 10.1.0.5/24}\n\
        - {target: 'netns:b', link: 'net:acme', address: 10.1.0.6/24}\n";
    scene.call(2, "apply -f -").stdin_text(file).run().status(0);
    assert!(guests[0].eventually_reaches("10.1.0.6"));
    assert!(guests[1].eventually_reaches("10.1.0.1"));
}
