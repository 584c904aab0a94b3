//! Tenants' isolation and connectivity are restored after damage.

use super::ports::PUBLISHED_PORT_REACHABILITY;
use super::reach::{ACME_REACHABILITY, NON_ACME_REACHABILITY};
use super::site::TenantFixture;
use super::sockets::{EchoClient, Protocol, REPLY_TIMEOUT};
use crate::converge::agent::Agent;
use crate::support::TestCommand;
use crate::support::poll::until;

#[track_caller]
fn is_whole(site: &TenantFixture, port: u16) {
    site.assert_reachability(
        &[ACME_REACHABILITY, NON_ACME_REACHABILITY, PUBLISHED_PORT_REACHABILITY].concat(),
    );
    site.assert_same_source_port_works(&["a1", "b1", "c1"], port);
}

#[test]
fn agent_repairs_tenants_and_traffic_continues_without_the_agent() {
    let site = TenantFixture::with_tenants();
    let host = &site.host;
    let agent = Agent::start_settled(host);
    let far = "203.0.113.1:80".parse().unwrap();
    let lasting = EchoClient::connect(
        host.get_container("b1").namespaces(),
        Protocol::Tcp,
        None,
        far,
        REPLY_TIMEOUT,
    );
    let lasting = lasting.unwrap();
    let router = site.router_netns_name("acme");
    for (damage, port) in
        [("nft flush ruleset".to_owned(), 20001), (format!("ip netns del {router}"), 20002)]
    {
        host.sh(&damage);
        until(&damage, || host.netpipe("check").into_result());
        is_whole(&site, port);
    }
    agent.wait_for_no_problems();
    drop(agent);
    is_whole(&site, 20003);
    assert_eq!(lasting.round_trip("still there").unwrap().0, "far");
}

#[test]
fn check_finds_and_repairs_without_an_agent() {
    let site = TenantFixture::with_tenants();
    let host = &site.host;
    let [acme, emca, mace] = ["acme", "emca", "mace"].map(|tenant| site.router_netns_name(tenant));
    for damage in [
        "nft flush ruleset".to_owned(),
        format!("ip netns del {emca}"),
        format!("ip netns exec {acme} nft flush ruleset"),
        format!("ip -n {acme} route flush table main"),
        format!("ip netns exec {acme} sysctl -w net.ipv4.ip_forward=0"),
        format!("ip -n {mace} link del uplink"),
        format!("ip -n {mace} address flush dev lo"),
        "ip -n a1 link del eth1".to_owned(),
    ] {
        host.sh(&damage);
        assert_ne!(host.netpipe("check").code(), Some(0), "{damage}");
        host.netpipe("check --repair").status(0);
        host.netpipe("check").status(0);
    }
    is_whole(&site, 20000);
}

/// Only the NAT table keeps an uplink from reaching the host's services.
#[test]
fn a_killed_removal_leaves_no_uplink_without_nats_table() {
    let site = TenantFixture::new();
    let host = &site.host;
    site.add_network("back", "10.2.0.0", "--tenant acme --internal");
    for step in 1.. {
        site.add_network("front", "10.1.0.0", "--tenant acme");
        let removal = host.command("network del front");
        let removal = removal.env("NETPIPE_FAULT", format!("kill:{step}")).run();
        let has_uplink = host.sh("ip -o link").contains(" npr");
        let has_table = host.sh("nft list tables").contains("netpipe-nat");
        assert!(has_table || !has_uplink, "killed at step {step}");
        if removal.code().is_some() {
            removal.status(0);
            assert!(step > 2 && !has_table && !has_uplink);
            break;
        }
    }
}

/// An exit and an outbound list need tables inside the containers. An exit applies to both networks.
#[test]
fn a_repeat_finishes_a_killed_change_inside_the_containers() {
    let site = TenantFixture::new();
    let host = &site.host;
    let members = [("a1", "shop", "10.1.0"), ("a2", "back", "10.2.0")];
    let containers = members.map(|(name, network, subnet)| {
        host.netpipe(format!("network add {network} --tenant acme --subnet {subnet}.0/24"))
            .status(0);
        let container = host.add_container(name);
        host.netpipe(format!("attach netns:{name} net:{network}")).status(0);
        container
    });
    let count_tables =
        || containers.each_ref().map(|inside| inside.sh("nft list tables").lines().count());

    for (command, add, remove, tables) in [
        ("network add shop", "--exit eth1", "--no-exit", [2, 2]),
        ("tenant set acme", "--exit eth1", "--no-exit", [2, 2]),
        ("network add shop", "--out none", "--no-out", [2, 0]),
    ] {
        for step in 1.. {
            let mut was_killed = false;
            for (options, expected) in [(add, tables), (remove, [0, 0])] {
                let line = format!("{command} {options}");
                let run = host.command(&line).inject_fault(&format!("kill:{step}")).run();
                if run.code().is_none() {
                    was_killed = true;
                    host.netpipe(&line).status(0);
                }
                assert_eq!(count_tables(), expected, "`{line}`, killed at step {step}");
                host.netpipe("check").status(0);
            }
            if !was_killed {
                assert!(step > 2, "`{add}` has no steps");
                break;
            }
        }
    }
}

/// A repair compares the whole router, whose other ports may go at any moment with their containers.
#[test]
fn a_repair_succeeds_while_other_containers_end() {
    let site = TenantFixture::new();
    let host = &site.host;
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    let attach = |number: u8| {
        let line = format!("attach netns:c{number} net:shop 10.1.0.{number}/24");
        host.netpipe(line).status(0);
    };
    for number in 2..60 {
        host.add_container(&format!("c{number}"));
        attach(number);
    }
    let script = "for n in $(seq 3 59); do ip -n c$n link del eth1; done";
    let mut ending = TestCommand::new(host.namespaces(), "sh", ["-ec", script]).spawn_piped();
    while ending.try_wait().unwrap().is_none() {
        host.add_container("c2");
        attach(2);
    }
    assert!(ending.wait().unwrap().success());
}
