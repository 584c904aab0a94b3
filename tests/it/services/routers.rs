//! The routers' tables of services: who gets a connection, and how the table follows the records.

use std::net::{IpAddr, SocketAddr};

use netpipe_store::{Kv, LocalKv};
use nix::sys::signal::Signal;

use super::scene::{ask, is_spread, spreads};
use crate::access::scene::Scene;
use crate::converge::agent::Agent;
use crate::fabric::outage::{cut_off, heal};
use crate::fabric::scene::{FAILOVER, Guest, PORT, Scene as Fabric};
use crate::support::poll::{until, until_within};
use crate::support::{Namespaces, needs};
use crate::tenants::sockets::{Client, PATIENCE, PROTOCOLS, Protocol};

const TABLE: &str = "inet netpipe-services";

/// The addresses of the first service in the store.
fn addresses(values: &str) -> Vec<IpAddr> {
    let record: serde_json::Value = serde_json::from_str(values.lines().next().unwrap()).unwrap();
    serde_json::from_value(record["addresses"].clone()).unwrap()
}

fn service_of(scene: &Scene) -> Vec<IpAddr> {
    let mut all = scene.host.store().into_iter();
    addresses(&all.find(|(key, _)| key.contains("/:services/")).unwrap().1)
}

/// A connection of each family.
fn hold(place: &Namespaces, protocol: Protocol, ips: &[IpAddr], port: u16) -> Vec<Client> {
    let open = |ip: &IpAddr| Client::open(place, protocol, None, (*ip, port).into(), PATIENCE);
    ips.iter().map(|ip| open(ip).unwrap()).collect()
}

#[track_caller]
fn are_answered(all: &[Client], name: &str) {
    for client in all {
        assert_eq!(client.ask("again").unwrap().0, name);
    }
}

#[test]
fn a_service_spreads_connections_and_follows_its_backends() {
    if !needs("nftables") {
        return;
    }
    let mut scene = Scene::new();
    scene.network("shop", &[]);
    scene.attach("web", "shop", &[]);
    let tables = |scene: &Scene| scene.in_router("acme", "nft list tables");
    assert!(!tables(&scene).contains(TABLE));
    scene.attach("a", "shop", &["--service", "api"]);
    let (web, api) = (scene.container("web"), service_of(&scene));
    let is = |wanted| is_spread(web.place(), &api, 80, wanted).unwrap();
    let [tcp, udp] = PROTOCOLS.map(|protocol| hold(web.place(), protocol, &api, 81));
    are_answered(&tcp, "a");
    are_answered(&udp, "a");

    // A backend sees its client, and for its own connections the service.
    for (nth, ip) in api.iter().enumerate() {
        for protocol in PROTOCOLS {
            let to = SocketAddr::new(*ip, 80);
            let saw = |name: &str| ask(scene.container(name).place(), protocol, to).unwrap().1;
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
    assert!(udp.iter().all(|it| it.ask("nobody").is_err()));
    scene.attach("a", "shop", &["--service", "api"]);
    are_answered(&udp, "a");
    scene.host.netpipe("check").status(0);

    // The router lets in whatever is translated, so it must not translate these.
    let uplink = scene.in_router("acme", "ip -4 -o address show uplink");
    let uplink = uplink.split([' ', '/']).find(|it| it.starts_with("169."));
    let route = format!("ip route add {} via {}", api[0], uplink.unwrap());
    scene.host.sh(&route);
    assert!(ask(scene.host.place(), Protocol::Udp, (api[0], 80).into()).is_err());

    scene.host.netpipe("detach netns:a").status(0);
    scene.host.netpipe("gc").status(0);
    assert!(!tables(&scene).contains(TABLE));
    assert!(!scene.in_router("acme", "ip route").contains("dev lo"));
}

#[test]
fn a_changed_table_is_found_and_repaired() {
    if !needs("nftables") {
        return;
    }
    let mut scene = Scene::new();
    scene.network("shop", &[]);
    scene.attach("web", "shop", &[]);
    scene.attach("a", "shop", &["--service", "api", "--publish", "8080:80"]);
    scene.attach("b", "shop", &["--service", "api"]);
    let (web, api) = (scene.container("web"), service_of(&scene));
    let again = format!(
        "sh -ec 'nft list table {TABLE} >/run/saved; nft delete table {TABLE}; nft -f /run/saved; nft -j list ruleset'"
    );
    scene.in_router("acme", &again);
    scene.host.netpipe("check").status(0);
    is_spread(web.place(), &api, 80, "a b").unwrap();

    let damages = [
        format!("nft flush table {TABLE}"),
        format!("nft flush map {TABLE} backends6"),
        format!("nft flush map {TABLE} chains"),
        format!("nft delete table {TABLE}"),
        format!("ip route del {}", api[0]),
    ];
    for damage in &damages {
        scene.in_router("acme", damage);
        assert_ne!(scene.host.netpipe("check").code(), Some(0), "{damage}");
        scene.host.netpipe("check --repair").status(0);
        scene.host.netpipe("check").status(0);
    }
    // A new backend does not rely on a table that spreads nothing.
    scene.in_router("acme", &damages[0]);
    scene.attach("c", "shop", &["--service", "api"]);
    is_spread(web.place(), &api, 80, "a b c").unwrap();

    let log = [("NETPIPE_LOG", "netpipe::ops::router=debug")];
    let agent = Agent::settled_with(&scene.host, &log);
    for damage in [&damages[1], &damages[4]] {
        scene.in_router("acme", damage);
        until(damage, || scene.host.netpipe("check").succeeded());
    }
    is_spread(web.place(), &api, 80, "a b c").unwrap();

    // The comparisons after the last repair may fall into the first tries.
    let comparisons = || agent.logged("comparing all services");
    assert!(comparisons() > 0);
    until("each change of a backend has all compared", || {
        let before = comparisons();
        for options in [&["--no-service"][..], &["--service", "api"]] {
            let words = scene.attaching("b", "shop", options);
            scene.host.netpipe(&words[..]).status(0);
        }
        agent.restores_mark();
        comparisons() == before
    });

    // A backend whose namespace has ended still has a healthy record.
    scene.host.sh("ip netns add short");
    let short = "attach netns:short net:shop --service api";
    scene.host.netpipe(short).status(0);
    scene.host.sh("ip netns del short");
    spreads(web.place(), &api, 80, "a b c");
}

#[test]
fn a_backends_port_is_refused_while_its_host_is_drained() {
    if !needs("nftables") {
        return;
    }
    let mut scene = Scene::new();
    scene.network("shop", &[]);
    let ports = ["--publish", "8080:80", "--publish", "8080:81/udp"];
    scene.attach("a", "shop", &[&["--service", "api"], &ports[..]].concat());
    let (lan, host) = (scene.container("lan"), scene.ips("host"));
    spreads(lan.place(), &host, 8080, "a");
    let [tcp, udp] = PROTOCOLS.map(|protocol| hold(lan.place(), protocol, &host, 8080));
    are_answered(&tcp, "a");
    are_answered(&udp, "a");

    let _agent = Agent::start(&scene.host);
    let (key, _) = scene
        .host
        .store()
        .into_iter()
        .find(|it| it.0.contains("/attachments/"))
        .unwrap();
    let drain = format!(
        "/netpipe/v1/addresses/:hosts/drained/{}",
        key.split('/').nth(4).unwrap()
    );
    let store = LocalKv::open(&scene.host.state_dir()).unwrap();
    store
        .put(drain.as_bytes(), br#"{"version":1,"since":1}"#)
        .unwrap();
    spreads(lan.place(), &host, 8080, "refused");
    are_answered(&tcp, "a");
    until("UDP keeps its backend", || {
        udp.iter().all(|it| it.ask("nobody").is_err())
    });
    store.delete(drain.as_bytes()).unwrap();
    spreads(lan.place(), &host, 8080, "a");
    are_answered(&udp, "a");
}

/// Starts a backend of `api` in the network of that tenant.
fn backend(scene: &Fabric, host: usize, tenant: &str, last: u8) -> Guest {
    let guest = scene.guest(host, tenant, last);
    offer(scene, host, &guest, "--service api");
    guest
}

fn offer(scene: &Fabric, host: usize, guest: &Guest, option: &str) {
    let Guest {
        name, tenant, ips, ..
    } = guest;
    let line = format!(
        "attach netns:{name} net:{tenant} {}/24,{}/64 {option}",
        ips[0], ips[1]
    );
    scene.does(host, &line);
}

#[test]
fn other_hosts_follow_and_keep_the_backends_without_the_store() {
    let scene = Fabric::joined(2, 2, "");
    scene.tenant(1, "shop", "");
    scene.tenant(1, "blog", "");
    let (client, reader) = (scene.guest(2, "shop", 9), scene.guest(2, "blog", 9));
    let far = backend(&scene, 1, "shop", 5);
    let _others = [backend(&scene, 2, "shop", 6), backend(&scene, 1, "blog", 7)];
    let of = |tenant: &str| {
        let line =
            format!("kv get --print-value-only /netpipe/v1/addresses/:services/{tenant}/api");
        addresses(&scene.does(1, &line).out)
    };
    let (api, place) = (of("shop"), client.container.place());
    spreads(place, &api, PORT, "shop-5 shop-6");
    spreads(far.container.place(), &api, PORT, "shop-5 shop-6");
    spreads(reader.container.place(), &of("blog"), PORT, "blog-7");

    offer(&scene, 1, &far, "--no-service");
    spreads(place, &api, PORT, "shop-6");
    offer(&scene, 1, &far, "--service api");
    spreads(place, &api, PORT, "shop-5 shop-6");
    (1..=2).for_each(|host| drop(scene.does(host, "check")));

    // An agent that starts without the store removes no backend, and restores a table from the saved mesh.
    until_within(FAILOVER, "the mesh is not saved", || {
        let saved = std::fs::read_to_string(scene.file(2, "mesh.json")).unwrap();
        let saved: serde_json::Value = serde_json::from_str(&saved).unwrap();
        saved["services"]["backends"].as_array().map(Vec::len) == Some(2)
    });
    scene.stop_agent(2, Signal::SIGKILL);
    cut_off(&scene, "7471-7473");
    let router = scene.router(2, "blog").unwrap();
    scene
        .host(2)
        .sh(&format!("ip netns exec {router} nft delete table {TABLE}"));
    let blog = of("blog");
    scene.start_agent(2);
    spreads(reader.container.place(), &blog, PORT, "blog-7");
    is_spread(place, &api, PORT, "shop-5 shop-6").unwrap();

    scene.does(1, "detach netns:shop-5");
    heal(&scene);
    spreads(place, &api, PORT, "shop-6");
}
