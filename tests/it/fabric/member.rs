//! Hosts as members of a tenant's network, across a fabric.

use std::net::SocketAddr;
use std::time::Duration;

use super::scene::{FAILOVER, Guest, PORT, Scene};
use crate::support::poll::until_within;
use crate::tenants::sockets::{Client, Protocol, Servers, twins};

/// Waits until a host reaches a container at each of its addresses.
#[track_caller]
fn reaches(scene: &Scene, number: usize, guest: &Guest) {
    for ip in &guest.ips {
        let (place, to) = (scene.host(number).place(), SocketAddr::new(*ip, PORT));
        let what = format!("h{number} does not reach {} at {ip}", guest.name);
        let (name, _) = until_within(FAILOVER, &what, || {
            Client::open(place, Protocol::Tcp, None, to, Duration::from_secs(1))?.ask("who")
        });
        assert_eq!(name, guest.name);
    }
}

/// Waits until a container gets this address for a name, and no other.
#[track_caller]
fn resolves(guest: &Guest, name: &str, address: &str) {
    let asked = format!("busybox nslookup -type=a {name} 10.1.0.1 | grep '^Address: 10.1.0.2'");
    until_within(FAILOVER, &asked, || {
        let told = guest.container.try_sh(&asked).out;
        let is_right = told.trim() == format!("Address: {address}");
        is_right.then_some(()).ok_or(told)
    });
}

#[test]
fn member_hosts_reach_all_containers_and_each_is_found_by_its_own() {
    let scene = Scene::joined(2, 2, "");
    scene.tenant(1, "acme", "");
    let all = [scene.guest(1, "acme", 5), scene.guest(2, "acme", 6)];
    let mut servers = Servers::default();
    let anywhere = format!("[::]:{PORT}").parse().unwrap();
    servers.add("h2", scene.host(2).place(), anywhere);
    for number in [1, 2] {
        let own = format!("10.1.0.20{number}/24,fd00:10:1::20{number}/64");
        scene.does(number, &format!("attach host net:acme {own}"));
    }
    let list = format!("{PORT} from acme-5");
    let opened = scene.netpipe(2, ["attach", "host", "net:acme", "--in", &list]);
    opened.status(0);
    scene.does(1, "attach netns:acme-5 net:acme --in host --out none");
    for (guest, own) in all.iter().zip(["10.1.0.201", "10.1.0.202"]) {
        reaches(&scene, 1, guest);
        reaches(&scene, 2, guest);
        resolves(guest, "host.docker.internal", own);
        resolves(guest, "host.containers.internal", own);
    }
    let holds = || {
        for ip in twins("10.1.0.202") {
            until_within(FAILOVER, "h2 does not answer", || {
                all[0].asks(ip).ok_or("silence")
            });
            assert_eq!(all[1].asks(ip), None);
        }
    };
    holds();
    assert_eq!(all[1].asks(all[0].ips[0]), None, "a container is no host");
    accepts_printed_names(&scene);
    // Other hosts must not take the member's address for one of the host's LAN.
    let vteps = scene.does(1, "kv get --prefix /netpipe/v1/fabric/vteps/");
    vteps.stdout_has("192.0.2.2").stdout_lacks("10.1.0.");

    // The host follows a network that another host adds.
    scene.does(1, "network add back --tenant acme --subnet 10.2.0.0/24");
    until_within(FAILOVER, "h2 has no route to the new network", || {
        let asked = "ip route get 10.2.0.5 | grep nph";
        scene.host(2).try_sh(asked).succeeded()
    });
    until_within(FAILOVER, "the agent saves no mesh", || {
        let saved = std::fs::read_to_string(scene.file(2, "mesh.json")).unwrap_or_default();
        saved.contains("acme-5").then_some(()).ok_or(saved)
    });
    scene.kill(1);
    scene.cut_power(2);
    scene.start_agent(2);
    reaches(&scene, 2, &all[0]);
    reaches(&scene, 2, &all[1]);
    holds();

    scene.start_agent(1);
    scene.settles(2, "h1");
    scene.does(2, "fabric leave");
    reaches(&scene, 2, &all[1]);
    until_within(FAILOVER, "h2 has drift", || {
        scene.netpipe(2, "check").succeeded()
    });
}

/// `denied` calls a member `host@NAME`, and `trace` calls its own host `NAME`.
fn accepts_printed_names(scene: &Scene) {
    scene.does(1, "denied host@h2").stdout_has("in of host@h2");
    for command in ["show", "list --all-hosts"] {
        for (name, own, other) in [("h1", ".0.201", ".0.202"), ("h2", ".0.202", ".0.201")] {
            let run = scene.does(1, &format!("{command} host@{name}"));
            run.stdout_has(own).stdout_lacks(other);
        }
    }
    scene.does(1, &format!("trace netns:acme-5 host@h2:{PORT}"));
    for own in ["host@h2", "h2"] {
        scene.does(2, &format!("trace {own} netns:acme-6 {PORT}"));
        let denied = scene.netpipe(2, format!("trace netns:acme-6 {own}:{PORT}"));
        denied.status(1).stdout_has("from acme-6");
    }
    scene
        .does(1, "attach host@h1 net:acme")
        .stdout_has("unchanged");
    for line in ["check host@h2", "trace host@h2 netns:acme-5"] {
        scene
            .netpipe(1, line)
            .status(4)
            .stderr_has("run the command there");
    }
    scene.netpipe(1, "denied host@h3").status(4);
}

/// Makes a host a member of `acme`, and claims that it reaches these containers, whatever their hosts' releases.
pub(super) fn joins_and_reaches(scene: &Scene, number: usize, guests: &[Guest]) {
    scene.does(number, "attach host net:acme");
    for guest in guests {
        reaches(scene, number, guest);
    }
}
