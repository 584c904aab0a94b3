//! Hosts as members of a tenant's network, across a fabric.

use std::net::SocketAddr;
use std::time::Duration;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, NAME_ECHO_PORT, TenantContainer};
use crate::support::poll::until_within;
use crate::tenants::sockets::{EchoClient, EchoServers, Protocol, dual_stack_ips};

/// Waits until a host reaches a container at each of its addresses.
#[track_caller]
fn reaches(scene: &FabricFixture, number: usize, guest: &TenantContainer) {
    for ip in &guest.ips {
        let (place, to) = (scene.host(number).namespaces(), SocketAddr::new(*ip, NAME_ECHO_PORT));
        let what = format!("h{number} does not reach {} at {ip}", guest.name);
        let (name, _) = until_within(FAILOVER_TIMEOUT, &what, || {
            EchoClient::connect(place, Protocol::Tcp, None, to, Duration::from_secs(1))?
                .round_trip("who")
        });
        assert_eq!(name, guest.name);
    }
}

/// Waits until a container gets this address for a name, and no other.
#[track_caller]
fn resolves(guest: &TenantContainer, name: &str, address: &str) {
    let asked = format!("busybox nslookup -type=a {name} 10.1.0.1 | grep '^Address: 10.1.0.2'");
    until_within(FAILOVER_TIMEOUT, &asked, || {
        let told = guest.container.try_sh(&asked).out;
        let is_right = told.trim() == format!("Address: {address}");
        is_right.ok_or(told)
    });
}

#[test]
fn attached_hosts_reach_all_containers_and_local_containers_find_them() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let all = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    let mut servers = EchoServers::default();
    let anywhere = format!("[::]:{NAME_ECHO_PORT}").parse().unwrap();
    servers.add("h2", scene.host(2).namespaces(), anywhere);
    for number in [1, 2] {
        let own = format!("10.1.0.20{number}/24,fd00:10:1::20{number}/64");
        scene.run_until_ok(number, &format!("attach host net:acme {own}"));
    }
    let list = format!("{NAME_ECHO_PORT} from acme-5");
    let opened = scene.netpipe(2, ["attach", "host", "net:acme", "--in", &list]);
    opened.status(0);
    scene.run_until_ok(1, "attach netns:acme-5 net:acme --in host --out none");
    for (guest, own) in all.iter().zip(["10.1.0.201", "10.1.0.202"]) {
        reaches(&scene, 1, guest);
        reaches(&scene, 2, guest);
        resolves(guest, "host.docker.internal", own);
        resolves(guest, "host.containers.internal", own);
    }
    let holds = || {
        for ip in dual_stack_ips("10.1.0.202") {
            until_within(FAILOVER_TIMEOUT, "h2 does not respond", || {
                all[0].query_responder_name(ip).ok_or("silence")
            });
            assert_eq!(all[1].query_responder_name(ip), None);
        }
    };
    holds();
    assert_eq!(all[1].query_responder_name(all[0].ips[0]), None, "a container is no host");
    accepts_printed_names(&scene);
    // Other hosts must not take the member's address for one of the host's LAN.
    let vteps = scene.run_until_ok(1, "kv get --prefix /netpipe/v1/fabric/vteps/");
    vteps.stdout_has("192.0.2.2").stdout_lacks("10.1.0.");

    // The host follows a network that another host adds.
    scene.run_until_ok(1, "network add back --tenant acme --subnet 10.2.0.0/24");
    until_within(FAILOVER_TIMEOUT, "h2 has no route to the new network", || {
        let asked = "ip route get 10.2.0.5 | grep nph";
        scene.host(2).try_sh(asked).into_result()
    });
    until_within(FAILOVER_TIMEOUT, "the agent saves no mesh", || {
        let saved =
            std::fs::read_to_string(scene.fabric_file_path(2, "mesh.json")).unwrap_or_default();
        saved.contains("acme-5").ok_or(saved)
    });
    scene.kill_host_processes(1);
    scene.cut_power(2);
    scene.start_agent(2);
    reaches(&scene, 2, &all[0]);
    reaches(&scene, 2, &all[1]);
    holds();

    scene.start_agent(1);
    scene.await_healthy_with_voters(2, "h1");
    scene.run_until_ok(2, "fabric leave");
    reaches(&scene, 2, &all[1]);
    until_within(FAILOVER_TIMEOUT, "h2 has drift", || scene.netpipe(2, "check").into_result());
}

/// `denied` calls a member `host@NAME`, and `trace` calls its own host `NAME`.
fn accepts_printed_names(scene: &FabricFixture) {
    scene.run_until_ok(1, "denied host@h2").stdout_has("in of host@h2");
    for command in ["show", "list --all-hosts"] {
        for (name, own, other) in [("h1", ".0.201", ".0.202"), ("h2", ".0.202", ".0.201")] {
            let run = scene.run_until_ok(1, &format!("{command} host@{name}"));
            run.stdout_has(own).stdout_lacks(other);
        }
    }
    scene.run_until_ok(1, &format!("trace netns:acme-5 host@h2:{NAME_ECHO_PORT}"));
    for own in ["host@h2", "h2"] {
        scene.run_until_ok(2, &format!("trace {own} netns:acme-6 {NAME_ECHO_PORT}"));
        let denied = scene.netpipe(2, format!("trace netns:acme-6 {own}:{NAME_ECHO_PORT}"));
        denied.status(1).stdout_has("from acme-6");
    }
    scene.run_until_ok(1, "attach host@h1 net:acme").stdout_has("unchanged");
    for line in ["check host@h2", "trace host@h2 netns:acme-5"] {
        scene.netpipe(1, line).status(4).stderr_has("run the command there");
    }
    scene.netpipe(1, "denied host@h3").status(4);
}

/// Makes a host a member of `acme`, and asserts that it reaches these containers, whatever their
/// hosts' releases.
pub(super) fn attach_host_and_assert_reach(
    scene: &FabricFixture,
    number: usize,
    guests: &[TenantContainer],
) {
    scene.run_until_ok(number, "attach host net:acme");
    for guest in guests {
        reaches(scene, number, guest);
    }
}
