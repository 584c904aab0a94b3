//! A running fabric is upgraded host by host without losing a packet, and downgraded without losing
//! a request. Old and new hosts work together meanwhile.
//!
//! NETPIPE_TEST_OLD_PROGRAM names the last release's `netpipe`; by default, the hosts start with
//! the current one. NETPIPE_TEST_SEED gives the order of the hosts.

use std::net::SocketAddr;

use nix::sys::signal::Signal;

use super::scene::{
    FAILOVER_TIMEOUT, FabricFixture, NAME_ECHO_PORT, TenantContainer, host_names_with_role,
};
use super::traffic::{BackgroundTraffic, NumberedUdpStream, assert_no_request_fails};
use crate::checkout;
use crate::support::env_number;
use crate::support::poll::until_within;

/// The port that h2 publishes, and the container's port behind it.
const PUBLISHED: u16 = 8009;

/// Containers of a routed and a layer 2 network on h1 to h4, and streams in a ring of each, in both families.
/// One more stream leaves its host by NAT, and arrives at a published port.
fn traffic(scene: &FabricFixture) -> (Vec<TenantContainer>, BackgroundTraffic) {
    scene.add_tenant_network(1, "acme", "");
    scene.add_tenant_network(4, "emca", "--layer2");
    let ring =
        |tenant| Vec::from_iter((1..=4).map(|it| scene.start_container(it, tenant, 10 + it as u8)));
    let rings = [ring("acme"), ring("emca")];
    let addresses = "10.1.0.12/24,fd00:10:1::12/64";
    let port = format!("--publish {PUBLISHED}:{PUBLISHED}/udp --exact");
    scene.run_until_ok(2, &format!("attach netns:acme-12 net:acme {addresses} {port}"));
    let h2 = "192.0.2.2".parse().unwrap();
    let mut streams = vec![NumberedUdpStream::open(&rings[1][0], &rings[0][1], h2, PUBLISHED)];
    for ring in &rings {
        for (from, to) in ring.iter().zip(ring.iter().cycle().skip(1)) {
            streams.extend(to.ips.iter().map(|ip| NumberedUdpStream::open(from, to, *ip, 0)));
        }
    }
    (rings.into_iter().flatten().collect(), BackgroundTraffic::start(streams))
}

/// Joins a host with one manager's token, and keeps it from contacting any other.
fn join_through(scene: &FabricFixture, number: usize, preferred: usize) {
    // On a busy machine, a manager whose restart takes too long is replaced.
    let voters = host_names_with_role(&scene.fabric_status(preferred), "voter");
    let voters = voters.split(' ').filter_map(|it| it.strip_prefix('h'));
    let voters = voters.map(|it| it.parse::<usize>().unwrap());
    let manager = voters.min_by_key(|it| *it != preferred);
    let manager = manager.unwrap_or(preferred);
    let token = scene.run_until_ok(manager, "fabric token").out;
    scene.host(number).sh(&format!(
        "nft 'add table inet one; add chain inet one out {{ type filter hook output priority 0; }}; \
         add rule inet one out oifname up0 tcp dport 7471 ip daddr != 192.0.{manager}.2 reject'"
    ));
    scene.run_until_ok(number, &format!("fabric join {token}"));
    scene.host(number).sh("nft delete table inet one");
    scene.start_agent(number);
}

/// Starts a container on each host. Each must reach all of them, by name and address.
fn work_together(scene: &FabricFixture, hosts: usize, tens: u8) -> Vec<TenantContainer> {
    let start = |number| scene.start_container(number, "acme", 10 * tens + number as u8);
    let all: Vec<_> = (1..=hosts).map(start).collect();
    for from in &all {
        for to in all.iter().filter(|to| to.name != from.name) {
            from.assert_reaches(to);
            let (name, ip) = (&to.name, to.ips[0]);
            let asked = format!("busybox nslookup -type=a {name} 10.1.0.1 | grep -w {ip}");
            until_within(FAILOVER_TIMEOUT, &format!("{} finds no {name}", from.name), || {
                from.container.try_sh(&asked).into_result()
            });
        }
    }
    all
}

fn upgrade(scene: &FabricFixture, number: usize) {
    install_program(scene, number, checkout::netpipe_binary());
}

/// Installs `program` as the package does, and waits as the manual says.
fn install_program(scene: &FabricFixture, number: usize, program: &str) {
    eprintln!("h{number} gets {program}");
    scene.set_netpipe_binary(number, program);
    scene.stop_agent(number, Signal::SIGTERM);
    scene.await_no_process(number);
    scene.start_agent(number);
    scene.run_until_ok(number, "fabric status");
    scene.run_until_ok(number, "check");
}

fn upgrades(managers_first: bool) {
    let old = std::env::var("NETPIPE_TEST_OLD_PROGRAM");
    let old = old.as_deref().unwrap_or(checkout::netpipe_binary());
    let seed = env_number("NETPIPE_TEST_SEED").unwrap_or(1);
    eprintln!("NETPIPE_TEST_SEED={seed}, from {old}");
    let scene = FabricFixture::new(6);
    (1..=5).for_each(|number| scene.set_netpipe_binary(number, old));
    let token = scene.init_fabric("");
    scene.start_agent(1);
    for it in [2, 3] {
        scene.join_fabric(it, &token);
    }
    scene.await_healthy_with_voters(3, "h1 h2 h3");
    scene.join_fabric(4, &token);
    let (_senders, traffic) = traffic(&scene);

    let mut managers = [1, 2, 3];
    fastrand::Rng::with_seed(seed).shuffle(&mut managers);
    let [first, second, third] = managers;
    let (before, after) = if managers_first {
        (vec![first, second], vec![third, 4, 5])
    } else {
        (vec![4, first], vec![5, second, third])
    };
    for it in before {
        upgrade(&scene, it);
    }
    join_through(&scene, 5, first);
    join_through(&scene, 6, third);
    let mixed = work_together(&scene, 6, 2);
    super::member::attach_host_and_assert_reach(&scene, 6, &mixed);
    scene.run_until_ok(5, "ip list acme").stdout_has("/nph");
    for it in after {
        upgrade(&scene, it);
    }

    // The store's roles are still those that the old release has made.
    scene.add_tenant_network(4, "mace", "");
    scene.start_container(4, "mace", 5).assert_reaches(&scene.start_container(5, "mace", 6));
    (1..=6).for_each(|number| drop(scene.run_until_ok(number, "fabric status")));
    assert_eq!(host_names_with_role(&scene.fabric_status(1), "voter").split(' ').count(), 3);
    traffic.stop_and_assert_no_loss();
}

#[test]
fn no_packet_is_lost_with_the_managers_first() {
    upgrades(true);
}

#[test]
fn no_packet_is_lost_with_the_managers_last() {
    upgrades(false);
}

/// A file with a guard on each kind of object that has one.
const GUARDED_TOPOLOGY: &str = "
version: 1
name: site
networks:
  vault: {tenant: vault, subnet: 10.3.0.0/24, out: none}
  lan: {bridge: br0, subnet: 10.4.0.0/24, port-security: true}
bridges:
  br0: {address: 10.4.0.1/24}
attachments:
  netns:safe: [{link: 'net:vault', ifname: eth1, address: 10.3.0.5/24, in: none}]
";

/// Writes records in each way that can change them: by a new command, a repeated one, `--exact` and a file.
fn change_settings(scene: &FabricFixture, number: usize) {
    let host = scene.host(number);
    host.add_container("safe");
    let file = host.directory().join("site.yaml");
    std::fs::write(&file, GUARDED_TOPOLOGY).unwrap();

    let tunnel = "tunnel add vxlan wan --vni 7 --bridge br0";
    let attach = "attach netns:safe net:vault 10.3.0.5/24";
    for line in [
        &format!("apply -f {}", file.display()),
        &format!("{tunnel} --remote 192.0.1.2"),
        &format!("{tunnel} --remote 192.0.2.2"),
        &format!("{attach} --publish 7001:81"),
        &format!("{attach} --publish 7002:82 --in none --exact"),
        "network add vault --tenant vault --subnet 10.3.0.0/24 --in none",
    ] {
        scene.run_until_store_responds(number, line).status(0);
    }
}

#[test]
fn no_request_is_lost_during_upgrade_and_rollback() {
    let old = std::env::var("NETPIPE_TEST_OLD_PROGRAM");
    let old = old.as_deref().unwrap_or(checkout::netpipe_binary());
    let (scene, hosts) = (FabricFixture::new(3), [1, 2, 3]);
    for number in hosts {
        scene.set_netpipe_binary(number, old);
    }
    let token = scene.init_fabric("");
    scene.start_agent(1);
    for number in [2, 3] {
        scene.join_fabric(number, &token);
    }
    scene.await_healthy_with_voters(3, "h1 h2 h3");

    scene.add_tenant_network(1, "acme", "");
    scene.add_tenant_network(1, "emca", "--layer2");
    let rings = ["acme", "emca"]
        .map(|tenant| hosts.map(|number| scene.start_container(number, tenant, 10 + number as u8)));
    let attach = "attach netns:acme-12 net:acme 10.1.0.12/24,fd00:10:1::12/64";
    scene.run_until_ok(2, &format!("{attach} --publish {PUBLISHED}:{NAME_ECHO_PORT} --exact"));

    // The first client leaves its host by NAT.
    let mut clients = vec![(&rings[1][0], SocketAddr::from(([192, 0, 2, 2], PUBLISHED)))];
    for ring in &rings {
        for (from, to) in ring.iter().zip(ring.iter().cycle().skip(1)) {
            clients.extend(to.ips.iter().map(|ip| (from, SocketAddr::new(*ip, NAME_ECHO_PORT))));
        }
    }

    assert_no_request_fails(&clients, || {
        for number in hosts {
            upgrade(&scene, number);
        }
        change_settings(&scene, 3);
        let started_by_new = work_together(&scene, 3, 2);
        let read_settings = || {
            let export = scene.run_until_ok(3, "export --json").stderr("").json();
            ["networks", "bridges", "attachments"].map(|section| export[section].clone())
        };
        let written_by_new = read_settings();

        for number in [2, 3, 1] {
            install_program(&scene, number, old);
        }
        assert_eq!(read_settings(), written_by_new);
        scene.run_until_ok(3, "tunnel list").stdout_has("192.0.2.2").stdout_lacks("192.0.1.2");
        for (from, to) in work_together(&scene, 3, 3).iter().zip(started_by_new.iter().rev()) {
            from.assert_reaches(to);
        }
        for line in ["detach netns:safe", "tunnel del wan", "network del vault", "check"] {
            scene.run_until_ok(3, line);
        }
    });
}

/// The program is replaced, and its commands run before the agent is started again.
#[test]
fn new_commands_beside_the_old_agent_break_no_connectivity() {
    let old = std::env::var("NETPIPE_TEST_OLD_PROGRAM");
    let scene = FabricFixture::new(2);
    scene.set_netpipe_binary(1, old.as_deref().unwrap_or(checkout::netpipe_binary()));
    let token = scene.init_fabric("");
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene.add_tenant_network(1, "acme", "--layer2");
    let (near, far) = (scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6));
    scene.set_netpipe_binary(1, checkout::netpipe_binary());
    let late = scene.start_container(1, "acme", 7);
    // The agent restores the tables that it knows.
    if let Ok(old) = &old {
        scene.set_netpipe_binary(1, old);
    }
    scene.run_until_ok(1, "check --repair");
    far.assert_reaches(&near);
    far.assert_reaches(&late);
}

/// The routing rules and the tables of a host, its hub and its routers. With `--handle`, a table or rule that was
/// written again has another number. The tables that end with the agent, whose names end with a space, are left out.
fn rules(scene: &FabricFixture, number: usize, options: &str) -> String {
    let list = format!(
        "ip rule; ip -6 rule; nft list tables | grep -v ' $' | sort | while read -r it; do nft --stateless {options} list $it; done"
    );
    scene.host(number).sh(&format!(
        "{list}; for name in $(ls /run/netns | grep ^netpipe); do ip netns exec $name sh -c \"{}\"; done",
        list.replace('$', "\\$")
    ))
}

#[test]
fn upgrade_rewrites_no_nft_table_and_a_repair_writes_identical_ones() {
    let old = std::env::var("NETPIPE_TEST_OLD_PROGRAM");
    let scene = FabricFixture::new(2);
    let old = old.as_deref().unwrap_or(checkout::netpipe_binary());
    for it in [1, 2] {
        scene.set_netpipe_binary(it, old);
    }
    let token = scene.init_fabric("");
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene.add_tenant_network(1, "acme", "--out internet");
    scene.add_tenant_network(1, "emca", "--layer2");
    let _guests = [(1, "acme", 5), (2, "acme", 6), (1, "emca", 7)]
        .map(|(number, tenant, last)| scene.start_container(number, tenant, last));
    scene.host(1).sh("ip link add vpn0 up type veth peer name vpn1; ip link set vpn1 up; ip address add 198.51.100.1/24 dev vpn0");
    let lists = "--in acme-6,lan --out 192.0.2.0/24:53";
    let backend = "--service api --publish fabric:7000:80 --publish 7001:81";
    for line in [
        &format!("attach netns:acme-5 net:acme 10.1.0.5/24 --exact {lists} {backend}"),
        "attach host net:acme",
        "tenant set emca --exit vpn0",
    ] {
        scene.run_until_store_responds(1, line).status(0);
    }
    for number in [1, 2] {
        until_within(FAILOVER_TIMEOUT, "drift", || scene.netpipe(number, "check").into_result());
    }
    let read = |options| [1, 2].map(|number| rules(&scene, number, options));
    let (before, with_handles) = (read(""), read("--handle"));
    for table in ["nat", "router", "fabric", "access", "services", "ingress", "exit"] {
        assert!(before[0].contains(&format!("netpipe-{table} {{")), "{table}: {}", before[0]);
    }

    for number in [1, 2] {
        upgrade(&scene, number);
        scene.run_until_ok(number, "check --repair");
    }
    // Each start of the agent begins a generation of allowed connections.
    let kept = |all: &[String; 2]| {
        let is_changed = |it: &&str| it.starts_with("inet netpipe-access ");
        let tables = all.iter().flat_map(|it| it.split("\ntable "));
        String::from_iter(tables.filter(|it| !is_changed(it)))
    };
    assert_eq!(kept(&read("--handle")), kept(&with_handles));
    let before = read("");

    scene.host(1).sh("nft flush ruleset; for name in $(ls /run/netns | grep ^netpipe); do ip netns exec $name nft flush ruleset; done");
    scene.run_until_store_responds(1, "check --repair").status(0);
    // The kernel lists chains and elements in the order of their creation, or of their hashes. Each new table has
    // another generation of allowed connections.
    let parts = |text: &str| {
        let mut all = Vec::from_iter(
            text.split(['\n', ',', '{', '}'])
                .map(|it| it.split_whitespace().filter(|it| !it.starts_with("0x08")))
                .map(|words| Vec::from_iter(words).join(" ")),
        );
        all.retain(|it| !it.is_empty());
        all.sort();
        all
    };
    let [before, after] = [&before[0], &rules(&scene, 1, "")].map(|it| parts(it));
    let differing =
        before.iter().chain(&after).filter(|it| before.contains(it) != after.contains(it));
    assert!(before == after, "{:#?}", Vec::from_iter(differing));
}
