//! The port security table is updated, repaired and removed with its attachment.

use super::frames::{assert_secured, probe_allowed_sources};
use super::{SECURED, scene, tables};
use crate::converge::agent::Agent;
use crate::dhcp::server::{
    DhcpLan, ScriptedDhcpServer, fixed_lease_responder, valid_lease_options,
};
use crate::support::{fixtures::set_stale_boot_id_in_records, needs, poll::until};

#[test]
fn the_port_is_down_until_it_is_secured() {
    let Some((host, ..)) = scene() else { return };
    let before = host.snapshot();
    let command = format!("{SECURED} --host-ifname end0");
    let mut secured = 0;
    for nth in 2..8 {
        host.command(&command).inject_fault(&format!("kill:{nth}")).run().assert_killed();
        if host.sh("ip -br link show up").contains("end0") {
            assert_eq!(tables(&host), 1, "step {nth}");
            secured += 1;
        }
        host.netpipe("detach netns:web").status(0);
        host.command(&command).inject_fault(&format!("fail:{nth}")).run().status(1);
        before.assert_same(&host.snapshot());
    }
    assert!(secured > 0);
}

#[test]
fn repair_and_the_agent_restore_port_security() {
    let Some((host, web, peer)) = scene() else {
        return;
    };
    host.netpipe(format!("{SECURED} --host-ifname end0")).status(0);
    for damage in [
        "flush ruleset",
        "insert rule netdev netpipe-port-end0 sources accept",
        "add table netdev netpipe-port-end0 { flags dormant; }",
    ] {
        host.sh(&format!("nft '{damage}'"));
        host.netpipe("check").status(1).stdout_has("port security of `end0` is missing");
        host.netpipe("check --repair").status(0);
        assert_secured(&web, &peer);
    }
    let agent = Agent::start_settled(&host);
    host.sh("nft flush ruleset");
    // The attachment's own repair may come before that of all tables.
    until("the agent repairs it", || agent.count_log_lines("port security") > 0);
    assert_secured(&web, &peer);
}

/// Kernels differ in whether they keep the table, and in whether they hook it again.
#[test]
fn a_port_that_has_been_in_another_namespace_is_secured_again() {
    let Some((host, web, peer)) = scene() else {
        return;
    };
    host.netpipe(format!("{SECURED} --host-ifname end0")).status(0);
    let _elsewhere = host.add_container("elsewhere");
    host.sh("set -e; ip link set end0 netns elsewhere; ip -n elsewhere link set end0 netns $$
        ip link set end0 master br0 up");
    host.netpipe("check --repair").status(0);
    assert_secured(&web, &peer);
}

#[test]
fn port_security_is_restored_with_the_container_and_removed_with_its_port() {
    let Some((host, mut web, peer)) = scene() else {
        return;
    };
    host.netpipe(SECURED).status(0);
    for reboots in [false, true] {
        host.remove_container(web);
        if reboots {
            host.sh("nft flush ruleset");
            set_stale_boot_id_in_records(&host);
            peer.sh("ip link del eth1");
        }
        web = host.add_container("web");
        host.netpipe("check --repair").status(0);
        assert_secured(&web, &peer);
        assert_eq!(tables(&host), 1);
    }
    host.netpipe("gc").status(0);
    assert_eq!(tables(&host), 1);
    web.sh("ip link del eth1");
    host.netpipe("gc").status(0).stdout_has("the port no longer exists");
    assert_eq!(tables(&host), 0);
}

#[test]
fn new_port_with_the_same_name_inherits_no_rules() {
    let Some((host, web, _peer)) = scene() else {
        return;
    };
    host.netpipe(format!("{SECURED} --host-ifname end0")).status(0);
    web.sh("ip link del eth1");
    let next = host.add_container("next");
    host.netpipe("attach netns:next br0 10.0.0.7/24 --host-ifname end0").status(0);
    assert!(next.eventually_reaches("10.0.0.9"));
}

#[test]
fn added_addresses_pass_and_a_replacement_stays_secured() {
    let Some((host, web, peer)) = scene() else {
        return;
    };
    host.netpipe(SECURED).status(0);
    let all = ["10.0.0.5", "10.0.0.6", "10.0.0.7"];
    let command = "attach netns:web br0 10.0.0.6/24 -i eth1";
    host.command(command).inject_fault("fail:2").run().status(1);
    assert_secured(&web, &peer);
    host.command(command).inject_fault("kill:2").run().assert_killed();
    host.netpipe("gc").status(0);
    assert_secured(&web, &peer);
    for (options, passing) in [
        ("", &all[..2]),
        (" --port-security --host-ifname w0 --exact", &all[1..2]),
        (" --no-port-security", &all[..]),
    ] {
        host.netpipe(format!("{command}{options}")).status(0);
        assert_eq!(probe_allowed_sources(&web, "eth1", &peer, &all), passing, "{options}");
    }
}

#[test]
fn a_leased_address_passes_while_it_is_leased() {
    if !needs("nftables_netdev") {
        return;
    }
    let lan = DhcpLan::new();
    let passing =
        || probe_allowed_sources(&lan.blue, "eth1", &lan.srv, &["10.9.0.50", "10.9.0.60"]);
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 50], valid_lease_options(600)),
    );
    lan.netpipe("attach netns:blue br0 dhcp --port-security").status(0);
    assert_eq!(passing(), ["10.9.0.50"]);
    lan.netpipe("dhcp release netns:blue").status(0);
    server.wait_for_message(7);
    assert!(passing().is_empty());
    server.set_responder(fixed_lease_responder([10, 9, 0, 60], valid_lease_options(600)));
    lan.netpipe("dhcp renew netns:blue").status(0);
    assert_eq!(passing(), ["10.9.0.60"]);
    lan.netpipe("check").status(0);
}

#[test]
fn addresses_from_dhcpv6_and_slaac_pass() {
    if !needs("nftables_netdev") {
        return;
    }
    let lan = DhcpLan::new();
    let _server = lan.start_dnsmasq("--dhcp-range=fd09::100,fd09::200,slaac,64,600 --enable-ra");
    lan.netpipe("attach netns:blue br0 dhcp6 slaac --port-security").status(0);
    let leases = lan.leases();
    for lease in [&leases[0], &leases[1]] {
        let (ip, _) = lease["address"].as_str().unwrap().split_once('/').unwrap();
        assert!(lan.srv.eventually_reaches(ip), "{ip}");
    }
}
