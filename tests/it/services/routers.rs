//! The routers' tables of services: who gets a connection, and how the table follows the records.

use std::net::{IpAddr, SocketAddr};

use netpipe_store::{Kv, LocalKv};
use nix::sys::signal::Signal;

use super::scene::{await_backends, check_backends, query_backend};
use crate::access::scene::AccessFixture;
use crate::converge::agent::Agent;
use crate::fabric::outage::{block_tcp_ports, unblock_tcp_ports};
use crate::fabric::scene::{
    FAILOVER_TIMEOUT, FabricFixture as Fabric, NAME_ECHO_PORT, TenantContainer,
};
use crate::support::poll::{until, until_within};
use crate::support::{Namespaces, needs};
use crate::tenants::sockets::{EchoClient, PROTOCOLS, Protocol, REPLY_TIMEOUT};

const TABLE: &str = "inet netpipe-services";

/// The addresses of the first service in the store.
fn addresses(values: &str) -> Vec<IpAddr> {
    let record: serde_json::Value = serde_json::from_str(values.lines().next().unwrap()).unwrap();
    serde_json::from_value(record["addresses"].clone()).unwrap()
}

fn service_of(scene: &AccessFixture) -> Vec<IpAddr> {
    let mut all = scene.host.dump_store().into_iter();
    addresses(&all.find(|(key, _)| key.contains("/:services/")).unwrap().1)
}

/// A connection of each family.
fn hold(place: &Namespaces, protocol: Protocol, ips: &[IpAddr], port: u16) -> Vec<EchoClient> {
    let open =
        |ip: &IpAddr| EchoClient::connect(place, protocol, None, (*ip, port).into(), REPLY_TIMEOUT);
    ips.iter().map(|ip| open(ip).unwrap()).collect()
}

#[track_caller]
fn are_answered(all: &[EchoClient], name: &str) {
    for client in all {
        assert_eq!(client.round_trip("again").unwrap().0, name);
    }
}

#[test]
fn a_service_spreads_connections_and_follows_its_backends() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.attach("web", "shop", &[]);
    let tables = |scene: &AccessFixture| scene.router_sh("acme", "nft list tables");
    assert!(!tables(&scene).contains(TABLE));
    scene.attach("a", "shop", &["--service", "api"]);
    let (web, api) = (scene.container("web"), service_of(&scene));
    let is = |wanted| check_backends(web.namespaces(), &api, 80, wanted).unwrap();
    let [tcp, udp] = PROTOCOLS.map(|protocol| hold(web.namespaces(), protocol, &api, 81));
    are_answered(&tcp, "a");
    are_answered(&udp, "a");

    // A backend sees its client, and for its own connections the service.
    for (nth, ip) in api.iter().enumerate() {
        for protocol in PROTOCOLS {
            let to = SocketAddr::new(*ip, 80);
            let saw = |name: &str| {
                query_backend(scene.container(name).namespaces(), protocol, to).unwrap().1
            };
            assert_eq!(saw("web"), scene.ips("web")[nth]);
            assert_eq!(saw("a"), *ip);
        }
    }
    scene.attach("b", "shop", &["--service", "api"]);
    scene.attach("c", "shop", &["--service", "api"]);
    is("a b c");
    are_answered(&udp, "a");
    scene.host.netpipe("check").status(0);

    scene.host.netpipe("detach netns:c").status(0);
    scene.attach("a", "shop", &["--no-service"]);
    is("b");
    are_answered(&tcp, "a");
    are_answered(&udp, "b");

    scene.attach("b", "shop", &["--no-service"]);
    is("refused");
    assert!(udp.iter().all(|it| it.round_trip("nobody").is_err()));
    scene.attach("a", "shop", &["--service", "api"]);
    are_answered(&udp, "a");
    scene.host.netpipe("check").status(0);

    // The router lets in whatever is translated, so it must not translate these.
    let uplink = scene.router_sh("acme", "ip -4 -o address show uplink");
    let uplink = uplink.split([' ', '/']).find(|it| it.starts_with("169."));
    let route = format!("ip route add {} via {}", api[0], uplink.unwrap());
    scene.host.sh(&route);
    assert!(query_backend(scene.host.namespaces(), Protocol::Udp, (api[0], 80).into()).is_err());

    scene.host.netpipe("detach netns:a").status(0);
    scene.host.netpipe("gc").status(0);
    assert!(!tables(&scene).contains(TABLE));
    assert!(!scene.router_sh("acme", "ip route").contains("dev lo"));
}

#[test]
fn check_reports_and_repairs_a_changed_service_table() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.attach("web", "shop", &[]);
    scene.attach("a", "shop", &["--service", "api", "--publish", "8080:80"]);
    scene.attach("b", "shop", &["--service", "api"]);
    let (web, api) = (scene.container("web"), service_of(&scene));
    let again = format!(
        "sh -ec 'nft list table {TABLE} >/run/saved; nft delete table {TABLE}; nft -f /run/saved; nft -j list ruleset'"
    );
    scene.router_sh("acme", &again);
    scene.host.netpipe("check").status(0);
    check_backends(web.namespaces(), &api, 80, "a b").unwrap();

    let damages = [
        format!("nft flush table {TABLE}"),
        format!("nft flush map {TABLE} backends6"),
        format!("nft flush map {TABLE} chains"),
        format!("nft delete table {TABLE}"),
        format!("ip route del {}", api[0]),
    ];
    for damage in &damages {
        scene.router_sh("acme", damage);
        assert_ne!(scene.host.netpipe("check").code(), Some(0), "{damage}");
        scene.host.netpipe("check --repair").status(0);
        scene.host.netpipe("check").status(0);
    }
    // A new backend does not trust a table that no longer balances.
    scene.router_sh("acme", &damages[0]);
    scene.attach("c", "shop", &["--service", "api"]);
    check_backends(web.namespaces(), &api, 80, "a b c").unwrap();

    let log = [("NETPIPE_LOG", "netpipe_tenants=debug")];
    let agent = Agent::start_settled_with(&scene.host, &log);
    for damage in [&damages[1], &damages[4]] {
        scene.router_sh("acme", damage);
        until(damage, || scene.host.netpipe("check").into_result());
    }
    check_backends(web.namespaces(), &api, 80, "a b c").unwrap();

    // The comparisons after the last repair may fall into the first tries.
    let comparisons = || agent.count_log_lines("comparing all services");
    assert!(comparisons() > 0);
    until("each change of a backend has all compared", || {
        let before = comparisons();
        for options in [&["--no-service"][..], &["--service", "api"]] {
            let words = scene.attach_args("b", "shop", options);
            scene.host.netpipe(&words[..]).status(0);
        }
        agent.break_sentinel_and_wait();
        comparisons() == before
    });

    // A backend whose namespace has ended still has a healthy record.
    scene.host.sh("ip netns add short");
    let short = "attach netns:short net:shop --service api";
    scene.host.netpipe(short).status(0);
    scene.host.sh("ip netns del short");
    await_backends(web.namespaces(), &api, 80, "a b c");
}

#[test]
fn a_backends_port_is_refused_while_its_host_is_drained() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    let ports = ["--publish", "8080:80", "--publish", "8080:81/udp"];
    scene.attach("a", "shop", &[&["--service", "api"], &ports[..]].concat());
    let (lan, host) = (scene.container("lan"), scene.ips("host"));
    await_backends(lan.namespaces(), &host, 8080, "a");
    let [tcp, udp] = PROTOCOLS.map(|protocol| hold(lan.namespaces(), protocol, &host, 8080));
    are_answered(&tcp, "a");
    are_answered(&udp, "a");

    let _agent = Agent::start(&scene.host);
    let (key, _) =
        scene.host.dump_store().into_iter().find(|it| it.0.contains("/attachments/")).unwrap();
    let drain = format!("/netpipe/v1/addresses/:hosts/drained/{}", key.split('/').nth(4).unwrap());
    let store = LocalKv::open(&scene.host.state_dir()).unwrap();
    store.put(drain.as_bytes(), br#"{"version":1,"since":1}"#).unwrap();
    await_backends(lan.namespaces(), &host, 8080, "refused");
    are_answered(&tcp, "a");
    until("UDP keeps its backend", || udp.iter().all(|it| it.round_trip("nobody").is_err()));
    store.delete(drain.as_bytes()).unwrap();
    await_backends(lan.namespaces(), &host, 8080, "a");
    are_answered(&udp, "a");
}

/// Starts a backend of `api` in the network of that tenant.
fn backend(scene: &Fabric, host: usize, tenant: &str, last: u8) -> TenantContainer {
    let guest = scene.start_container(host, tenant, last);
    offer(scene, host, &guest, "--service api");
    guest
}

fn offer(scene: &Fabric, host: usize, guest: &TenantContainer, option: &str) {
    let TenantContainer { name, tenant, ips, .. } = guest;
    let line = format!("attach netns:{name} net:{tenant} {}/24,{}/64 {option}", ips[0], ips[1]);
    scene.run_until_ok(host, &line);
}

#[test]
fn other_hosts_follow_and_keep_the_backends_without_the_store() {
    let scene = Fabric::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "shop", "");
    scene.add_tenant_network(1, "blog", "");
    let (client, reader) =
        (scene.start_container(2, "shop", 9), scene.start_container(2, "blog", 9));
    let far = backend(&scene, 1, "shop", 5);
    let _others = [backend(&scene, 2, "shop", 6), backend(&scene, 1, "blog", 7)];
    let of = |tenant: &str| {
        let line =
            format!("kv get --print-value-only /netpipe/v1/addresses/:services/{tenant}/api");
        addresses(&scene.run_until_ok(1, &line).out)
    };
    let (api, place) = (of("shop"), client.container.namespaces());
    await_backends(place, &api, NAME_ECHO_PORT, "shop-5 shop-6");
    await_backends(far.container.namespaces(), &api, NAME_ECHO_PORT, "shop-5 shop-6");
    await_backends(reader.container.namespaces(), &of("blog"), NAME_ECHO_PORT, "blog-7");

    offer(&scene, 1, &far, "--no-service");
    await_backends(place, &api, NAME_ECHO_PORT, "shop-6");
    offer(&scene, 1, &far, "--service api");
    await_backends(place, &api, NAME_ECHO_PORT, "shop-5 shop-6");
    (1..=2).for_each(|host| drop(scene.run_until_ok(host, "check")));

    // An agent that starts without the store removes no backend, and restores a table from the saved mesh.
    until_within(FAILOVER_TIMEOUT, "the mesh is not saved", || {
        let saved = std::fs::read_to_string(scene.fabric_file_path(2, "mesh.json")).unwrap();
        let saved: serde_json::Value = serde_json::from_str(&saved).unwrap();
        saved["services"]["backends"].as_array().map(Vec::len) == Some(2)
    });
    scene.stop_agent(2, Signal::SIGKILL);
    block_tcp_ports(&scene, "7471-7473");
    let router = scene.find_router_netns(2, "blog").unwrap();
    scene.host(2).sh(&format!("ip netns exec {router} nft delete table {TABLE}"));
    let blog = of("blog");
    scene.start_agent(2);
    await_backends(reader.container.namespaces(), &blog, NAME_ECHO_PORT, "blog-7");
    check_backends(place, &api, NAME_ECHO_PORT, "shop-5 shop-6").unwrap();

    scene.run_until_ok(1, "detach netns:shop-5");
    unblock_tcp_ports(&scene);
    await_backends(place, &api, NAME_ECHO_PORT, "shop-6");
}
