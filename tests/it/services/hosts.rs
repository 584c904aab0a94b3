//! A host's backends leave their services when the host is drained, cannot be reached, or has just booted.

use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Child;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use super::scene::probe_backend_names;
use crate::access;
use crate::fabric::outage::{block_tcp_ports, unblock_tcp_ports};
use crate::fabric::scene::{FAILOVER_TIMEOUT, FabricFixture, NAME_ECHO_PORT, TenantContainer};
use crate::support::poll::until_within;
use crate::support::{Namespaces, RunOutput, lock};
use crate::tenants::sockets::{EchoClient, Protocol, REPLY_TIMEOUT};

const API: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 254));

/// The backend `shop-N` of the service `api` on each host N, and a client on h1.
fn with_backends(scene: &FabricFixture) -> (Vec<TenantContainer>, TenantContainer) {
    scene.add_tenant_network(1, "shop", "");
    let backend = |number: usize| {
        let guest = scene.start_container(number, "shop", 10 + u8::try_from(number).unwrap());
        let (name, [four, six]) = (&guest.name, [guest.ips[0], guest.ips[1]]);
        let line = format!("attach netns:{name} net:shop {four}/24,{six}/64 --service api");
        scene.run_until_ok(number, &line);
        guest
    };
    let all = (1..=scene.wan.hosts.len()).map(backend).collect();
    (all, scene.start_container(1, "shop", 99))
}

/// Probes by TCP only, because a drain would wait for UDP flows to expire.
#[track_caller]
fn spreads(place: &Namespaces, port: u16, names: &str) {
    until_within(FAILOVER_TIMEOUT / 3, names, || {
        let found = probe_backend_names(place, Protocol::Tcp, SocketAddr::new(API, port));
        (found == names).ok_or(found)
    });
}

#[track_caller]
fn is_served_by(client: &TenantContainer, names: &str) {
    spreads(client.container.namespaces(), NAME_ECHO_PORT, names);
}

/// An open connection to this backend through the service's address.
fn hold(client: &TenantContainer, backend: &str) -> EchoClient {
    until_within(FAILOVER_TIMEOUT, "the backend gets no connection", || {
        let to = SocketAddr::new(API, NAME_ECHO_PORT);
        let open = EchoClient::connect(
            client.container.namespaces(),
            Protocol::Tcp,
            None,
            to,
            REPLY_TIMEOUT,
        );
        let is_it = |it: &EchoClient| it.round_trip("who").is_ok_and(|(name, _)| name == backend);
        open.ok().filter(is_it).ok_or("another one")
    })
}

/// Starts a command, and returns once it waits for a connection of `shop-12`.
#[track_caller]
fn waiting(scene: &FabricFixture, number: usize, line: &str) -> Child {
    let mut child = scene.call(number, line).spawn_piped();
    let mut lines = BufReader::new(child.stderr.as_mut().unwrap()).lines();
    let found = lines.any(|it| it.unwrap().contains("open (1 to `netns:shop-12`)"));
    assert!(found, "`{line}` does not wait");
    child
}

fn interrupt(child: Child) -> RunOutput {
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT).unwrap();
    RunOutput::wait(child, "an interrupted command", FAILOVER_TIMEOUT)
}

/// The names of the hosts for which `host list` on h1 has this flag.
fn flagged(scene: &FabricFixture, flag: &str) -> String {
    let all = scene.run_until_ok(1, "host list --json").json();
    let all = all.as_array().unwrap().iter().filter(|it| it[flag] == true);
    Vec::from_iter(all.map(|it| it["host"].as_str().unwrap())).join(" ")
}

/// The hosts in the events of this name that the agents of h1 have logged.
fn events(scene: &FabricFixture, name: &str) -> Vec<String> {
    let log = std::fs::read_to_string(scene.host(1).directory().join("agent.log")).unwrap();
    let host = |line: &str| {
        let rest = line.strip_prefix(name)?.strip_prefix(": ")?;
        rest.split(' ').next().map(String::from)
    };
    log.lines().filter_map(host).collect()
}

/// Gives a host whose power was cut a new boot id, and runs what `netpipe-boot.service` runs.
fn boot(scene: &FabricFixture, number: usize) {
    scene.host(number).sh("new=$(mktemp -p /run); cat /proc/sys/kernel/random/uuid > $new; \
         mount --bind $new /proc/sys/kernel/random/boot_id");
    until_within(FAILOVER_TIMEOUT, "an uplink is left", || {
        !scene.host(number).sh("ip -o link").contains(": npr")
    });
    scene.run_until_ok(number, "check --host --repair");
}

#[test]
fn a_single_host_is_drained_without_an_agent() {
    let mut scene = access::scene::AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.attach("api1", "shop", &["--service", "api"]);
    scene.attach("web", "shop", &[]);
    let (web, host) = (scene.container("web"), &scene.host);
    let open =
        EchoClient::connect(web.namespaces(), Protocol::Tcp, None, (API, 80).into(), REPLY_TIMEOUT);
    let open = open.unwrap();
    open.round_trip("before").unwrap();

    host.netpipe("host drain --timeout 0")
        .status(1)
        .stderr_has("service `api` of tenant `acme` has no healthy backend on another host")
        .stderr_has("1 connection is open (1 to `netns:api1`)")
        .stderr_has("the host stays drained");
    spreads(web.namespaces(), 80, "refused");
    open.round_trip("after").unwrap();
    drop(open);
    let done = host.netpipe("host drain --json").status(0).json();
    let facts = ["changed", "backends", "connections"].map(|it| done[it].clone());
    assert_eq!(facts, [json!(false), json!(1), json!(0)]);
    assert_eq!(done["unserved"], json!([{ "tenant": "acme", "service": "api" }]));
    host.netpipe("host list").stdout_has("drained");

    host.netpipe("host drain --undo").status(0).stdout_has("undone");
    spreads(web.namespaces(), 80, "api1");
    for line in ["host drain --undo", "host drain --shutdown"] {
        host.netpipe(line).status(0).stdout_has("unchanged");
    }
    host.netpipe("host drain --undo --no-wait").status(2);

    let other = host.command("host drain --no-wait").env("NETPIPE_HOST", "old");
    other.run().status(0).stdout("draining: host old\n");
    host.netpipe("host list").stdout_has("drained");
    host.netpipe("host del old").status(0);
    host.netpipe("host list").stdout_lacks("drained");
}

#[test]
fn drain_waits_for_connections_survives_a_reboot_and_precedes_a_leave() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    let (_backends, client) = with_backends(&scene);
    let open = hold(&client, "shop-12");
    let refused = scene.netpipe(1, "host drain H2").status(4);
    refused.stderr_has("did you mean `h2`?");

    let stopped = interrupt(waiting(&scene, 1, "host drain h2"));
    stopped.stderr_has("the host stays drained");
    is_served_by(&client, "shop-11");
    assert_eq!(flagged(&scene, "drained"), "h2");
    scene.netpipe(2, "fabric status").stdout_has("(drained)");
    let command = waiting(&scene, 1, "host drain h2");
    open.round_trip("still there").unwrap();
    drop(open);
    let done = RunOutput::wait(command, "host drain h2", FAILOVER_TIMEOUT);
    done.status(0).stdout_has("drained: host h2");

    // A drain reports a connection that stays open, and closes it only on request.
    scene.run_until_ok(2, "host drain --undo");
    let open = hold(&client, "shop-12");
    let failed = scene.netpipe(1, "host drain h2 --timeout 1").status(1);
    let why = "1 from `netns:shop-99` on host `h1` to `netns:shop-12`: ";
    failed.stderr_has(why).stderr_has("--close");
    open.round_trip("still there").unwrap();
    let closed = scene.run_until_ok(1, "host drain h2 --timeout 1 --close --json").json();
    assert_eq!((&closed["closed"], &closed["connections"]), (&json!(1), &json!(0)));
    assert!(open.round_trip("still there").is_err());

    // The shutdown leaves the administrator's drain alone.
    scene.run_until_ok(2, "host drain --shutdown").stdout_has("drained");
    scene.cut_power(2);
    boot(&scene, 2);
    scene.start_agent(2);
    scene.run_until_ok(2, "check");
    assert_eq!(flagged(&scene, "drained"), "h2");
    scene.run_until_ok(2, "host drain --undo");
    is_served_by(&client, "shop-11 shop-12");

    let open = hold(&client, "shop-12");
    interrupt(waiting(&scene, 2, "fabric leave"));
    assert_eq!(flagged(&scene, "drained"), "");
    is_served_by(&client, "shop-11 shop-12");
    let command = waiting(&scene, 2, "fabric leave");
    is_served_by(&client, "shop-11");
    open.round_trip("still there").unwrap();
    drop(open);
    RunOutput::wait(command, "fabric leave", FAILOVER_TIMEOUT).status(0);
    assert!(scene.list_store_keys(1, "addresses/:hosts").is_empty());
    is_served_by(&scene.start_container(2, "shop", 98), "shop-12");
}

#[test]
fn a_backend_that_was_queued_before_a_drain_is_never_added() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    let (_backends, client) = with_backends(&scene);
    is_served_by(&client, "shop-11 shop-12");
    let (host, router) = (scene.host(1), scene.find_router_netns(1, "shop").unwrap());
    let log = host.directory().join("monitor.log");
    let line = format!("exec ip netns exec {router} nft monitor > {}", log.display());
    let mut monitor = host.command_as("sh", ["-c", &line]).spawn();
    let _late = scene.host(2).add_container("late");

    let held = lock::acquire(host, "services", "all");
    scene.run_until_ok(2, "attach netns:late net:shop 10.1.0.77/24 --service api");
    scene.run_until_ok(2, "host drain --no-wait");
    until_within(FAILOVER_TIMEOUT, "h1 does not hear of the drain", || {
        events(&scene, "host-drained") == ["h2"]
    });
    drop(held);
    is_served_by(&client, "shop-11");
    let changes = until_within(FAILOVER_TIMEOUT, "nft does not report the removal", || {
        let text = std::fs::read_to_string(&log).unwrap();
        let is_removed = text.contains("10.1.0.12");
        is_removed.then_some(text.clone()).ok_or(text)
    });
    monitor.kill().unwrap();
    monitor.wait().unwrap();
    assert!(!changes.contains("10.1.0.77"), "{changes}");
}

#[test]
fn only_an_unreachable_or_just_booted_host_loses_its_backends() {
    let scene = FabricFixture::with_joined_hosts(3, 3, "");
    scene.await_healthy_with_voters(1, "h1 h2 h3");
    let (_backends, client) = with_backends(&scene);
    is_served_by(&client, "shop-11 shop-12 shop-13");

    // The store is gone, h2 runs no process of netpipe, and h3 is off the network.
    block_tcp_ports(&scene, "7471-7473");
    scene.kill_host_processes(2);
    scene.wan.router_sh("nft 'add rule inet cut store iifname to3 drop'");
    let began = Instant::now();
    // Some of these connections go to h3, and their entries in the router must not outlast its backend.
    let is_answered = |port: u16, wait| {
        let (own, to) = (Some((client.ips[0], port).into()), (API, NAME_ECHO_PORT).into());
        EchoClient::connect(client.container.namespaces(), Protocol::Tcp, own, to, wait).is_ok()
    };
    let moment = Duration::from_millis(30);
    let lost = Vec::from_iter((20_000..20_030).filter(|port| !is_answered(*port, moment)));
    until_within(FAILOVER_TIMEOUT, "h3 is not missed", || {
        !events(&scene, "host-unreachable").is_empty()
    });
    let took = began.elapsed();
    assert!((Duration::from_secs(3)..Duration::from_secs(10)).contains(&took), "{took:?}");
    is_served_by(&client, "shop-11 shop-12");
    for port in lost {
        until_within(FAILOVER_TIMEOUT / 5, "a client's port still leads to h3", || {
            is_answered(port, Duration::from_secs(1))
        });
    }
    // A new agent knows without the store that h3 is unreachable, and notices its return.
    scene.stop_agent(1, Signal::SIGTERM);
    scene.start_agent(1);
    is_served_by(&client, "shop-11 shop-12");
    unblock_tcp_ports(&scene);
    scene.start_agent(2);
    is_served_by(&client, "shop-11 shop-12 shop-13");
    assert_eq!(events(&scene, "host-unreachable"), ["h3"]);
    assert_eq!(events(&scene, "host-reachable"), ["h3"]);

    // After a boot the hub answers again, while the store still has the backend of the last boot.
    // The connections that were half open at the cut would keep the drain waiting for a minute.
    let shutdown = scene.run_until_ok(3, "host drain --shutdown --timeout 0");
    shutdown.stdout_has("drained");
    is_served_by(&client, "shop-11 shop-12");
    scene.cut_power(3);
    boot(&scene, 3);
    until_within(FAILOVER_TIMEOUT, "h3 is trusted", || flagged(&scene, "unreachable") == "h3");
    let in_hub = "ip netns exec $(cd /run/netns; echo netpipe.fabric-*) cat /proc/sys/net/ipv4/ip_default_ttl";
    assert_eq!(scene.host(3).sh(in_hub).trim(), "128");
    assert_eq!(flagged(&scene, "drained"), "h3");
    scene.start_agent(3);
    is_served_by(&client, "shop-11 shop-12 shop-13");
    assert_eq!(flagged(&scene, "drained"), "");
}
