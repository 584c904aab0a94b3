//! Changes of access lists and names, and repairs of a damaged table.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;

use super::scene::{AccessFixture, HeldConnections};
use crate::converge::agent::Agent;
use crate::support::poll::until;
use crate::support::{TestCommand, needs};
use crate::tenants::sockets::REPLY_TIMEOUT;

const TABLE: &str = "inet netpipe-access";

#[test]
fn list_change_closes_only_forbidden_connections() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.attach("db", "shop", &["-p", "8080:80"]);
    scene.attach("api", "shop", &[]);
    scene.attach("web", "shop", &[]);
    let kept = ["api db:80", "lan host:8080/tcp", "db world:80", "db web:80"]
        .map(|it| scene.open_connections(it));
    let ended =
        ["web db:80/tcp", "world host:8080/tcp", "db lan:80"].map(|it| scene.open_connections(it));
    let listener = scene.container("db").namespaces().run(|| TcpListener::bind("[::]:82"));
    let listener = listener.unwrap();
    let talks = scene.ips("db").map(|ip| {
        let to = SocketAddr::new(ip, 82);
        let client = scene.container("web").namespaces().run(|| TcpStream::connect(to));
        (client.unwrap(), listener.accept().unwrap().0)
    });

    scene.attach("db", "shop", &["--in", "api, 80 from lan", "--out", "internet"]);
    // A server that sends first must not be mistaken for a client of the other end, which has no list.
    for (mut client, mut server) in talks {
        server.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
        server.write_all(b"secret").unwrap();
        assert_eq!(server.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        client.set_nonblocking(true).unwrap();
        assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    }
    for it in &ended {
        it.assert_closed();
    }
    for it in &kept {
        it.assert_alive();
    }

    // A change of the network's list does not affect a container that has its own.
    scene.add_network("shop", &["--in", "none"]);
    kept[..3].iter().for_each(|it| it.assert_alive());
    scene.assert_reachability("db web:80 no \n api db:80 yes");
    scene.host.netpipe("check").status(0);
}

/// `db` allows `api` by its name, and `web` by its alias `pool`.
fn with_pool() -> AccessFixture {
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.attach("db", "shop", &["--in", "pool api"]);
    scene.attach("api", "shop", &[]);
    scene.attach("web", "shop", &["--alias", "pool"]);
    scene
}

/// Removes the alias `pool` from `web`, which keeps its address.
fn leave_pool(scene: &AccessFixture) {
    scene.host.rewrite_store_values(|value| value.replace("\"pool\"", "\"idle\""));
    scene.host.netpipe("check --repair").status(0);
}

#[test]
fn established_connection_is_rechecked_only_after_a_list_change() {
    if !needs("nftables") {
        return;
    }
    let mut scene = with_pool();
    scene.attach("other", "shop", &[]);
    let nft = |scene: &AccessFixture, line: &str| scene.router_sh("acme", &format!("nft '{line}'"));
    let [api, web] = ["api db:80", "web db:80"].map(|it| scene.open_connections(it));

    // Another start keeps the generation, so a list that has lost its names stops only new connections.
    scene.attach("late", "shop", &[]);
    nft(&scene, &format!("flush set {TABLE} names4; flush set {TABLE} names6"));
    scene.assert_reachability("api db:80 no");
    [&api, &web].into_iter().for_each(HeldConnections::assert_alive);
    scene.host.netpipe("check --repair").status(0);

    leave_pool(&scene);
    web.assert_closed();

    // A repair that only adds elements also ends the connections that the damage let in.
    nft(&scene, &format!("flush map {TABLE} lists-in4; flush map {TABLE} lists-in6"));
    let intruder = scene.open_connections("other db:80");
    scene.host.netpipe("check --repair").status(0);
    intruder.assert_closed();

    // Connections keep their marks when the table is lost, so a new table must not count from the start.
    api.assert_alive();
    nft(&scene, &format!("delete table {TABLE}"));
    scene.attach("db", "shop", &["--in", "none"]);
    api.assert_closed();
}

#[test]
fn table_goes_with_the_last_list_and_reused_address_inherits_no_access() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    let has_table =
        |scene: &AccessFixture| scene.router_sh("acme", "nft list tables").contains(TABLE);
    scene.add_network("shop", &[]);
    scene.attach("api", "shop", &[]);
    assert!(!has_table(&scene));

    // The first list and other starts run at once, and each start's name gets into the table.
    let clients = ["c1", "c2", "c3", "c4"];
    for name in clients.iter().chain(&["db"]) {
        scene.ensure_container(name, "shop");
    }
    let starts = clients.map(|name| scene.attach_args(name, "shop", &["--alias", "pool"]));
    let first = scene.attach_args("db", "shop", &["--in", "api pool"]);
    let starts = starts.iter().chain([&first]);
    for mut start in Vec::from_iter(starts.map(|it| scene.host.command(&it[..]).spawn())) {
        assert!(start.wait().unwrap().success());
    }
    scene.host.netpipe("check").status(0);

    scene.attach("api", "shop", &["--in", "none"]);
    scene.host.netpipe("detach netns:api").status(0);
    let heir = scene.host.add_container("heir");
    scene.add_endpoint("heir", heir, scene.ips("api"));
    scene.attach("heir", "shop", &[]);
    scene.assert_reachability("c1 db:80 yes \n c4 db:80 yes \n heir db:80 no \n c1 heir:80 yes");

    // Simulate a crash that left a name in the table without its record.
    scene.host.rewrite_store_values(|value| value.replace("\"pool\"", "\"other\""));
    scene.host.netpipe("check").stdout_has("the names of 10.1.0.11");
    scene.host.netpipe("detach netns:c1").status(0);
    scene.attach("c1", "shop", &[]);
    scene.attach("heir", "shop", &["--alias", "pool"]);
    scene.assert_reachability("heir db:80 yes \n c1 db:80 no");

    scene.host.netpipe("detach netns:db").status(0);
    assert!(!has_table(&scene));
    scene.host.netpipe("check").status(0);
}

#[test]
fn check_reports_and_repairs_a_damaged_access_table() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &["--out", "internet"]);
    scene.attach("db", "shop", &["--in", "80 from api"]);
    scene.attach("api", "shop", &[]);
    scene.attach("web", "shop", &[]);
    let table = "api db:80/tcp yes \n web db:80 no \n web world:80 yes \n web lan:80 no";
    scene.assert_reachability(table);
    let noted = || scene.router_sh("acme", &format!("nft list set {TABLE} noted4"));
    for (damage, keeps_notes) in [
        (format!("flush table {TABLE}"), true),
        (format!("insert rule {TABLE} in-10.1.0.10 accept"), true),
        (format!("flush set {TABLE} names6"), true),
        (format!("flush map {TABLE} lists-in4"), true),
        (format!("add element {TABLE} lan4 {{ 203.0.113.0/24 }}"), true),
        (format!("delete chain {TABLE} forward"), true),
        (format!("add table {TABLE} {{ flags dormant; }}"), false),
        (format!("delete table {TABLE}"), false),
    ] {
        scene.router_sh("acme", &format!("nft '{damage}'"));
        let found = scene.host.netpipe("check").stdout_has("netpipe-access");
        assert_ne!(found.code(), Some(0), "{damage}");
        scene.host.netpipe("check --repair").status(0);
        scene.host.netpipe("check").status(0);
        assert_eq!(noted().contains("10.1.0.12 . 10.1.0.10"), keeps_notes, "{damage}");
    }

    // Saving and reloading the ruleset with nft causes no drift.
    let again = "sh -ec 'nft list table inet netpipe-access >/run/saved; nft delete table inet netpipe-access; nft -f /run/saved'";
    scene.router_sh("acme", again);
    scene.host.netpipe("check").status(0);
    scene.assert_reachability(table);

    // An attach does not trust a table that has been flushed.
    scene.router_sh("acme", &format!("nft flush table {TABLE}"));
    scene.attach("late", "shop", &[]);
    scene.assert_reachability("late lan:80 no \n late world:80 yes");

    scene.host.sh(&format!("ip netns del {}", scene.router_netns_name("acme")));
    until("the router is not repaired", || {
        scene.host.netpipe("check --repair").into_result()?;
        scene.host.netpipe("check").into_result()
    });
    scene.assert_reachability(table);
}

#[test]
fn the_agent_restores_the_table_and_follows_the_addresses_of_the_host() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.attach("db", "shop", &["--in", "api", "--out", "internet"]);
    scene.attach("api", "shop", &[]);
    scene.attach("web", "shop", &[]);
    let agent = Agent::start_settled(&scene.host);
    assert_eq!(agent.events_about("repaired", "netpipe-access").len(), 0);
    let is_repaired = || {
        until("the table differs", || scene.host.netpipe("check").into_result());
    };
    scene.router_sh("acme", "nft flush ruleset");
    is_repaired();
    scene.assert_reachability("api db:80 yes \n web db:80 no \n db world:80 yes");

    let subnets = |verb| {
        scene.host.sh(&format!(
            "ip address {verb} 203.0.113.99/24 dev eth0 noprefixroute
             ip address {verb} 2001:db8:ff::99/64 dev eth0 noprefixroute nodad"
        ));
        is_repaired();
    };
    subnets("add");
    scene.assert_reachability("db world:80 no \n api world:80 yes");
    subnets("del");
    scene.assert_reachability("db world:80 yes");
}

#[test]
fn attach_fails_if_the_kernel_rejects_the_access_list() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.ensure_container("db", "shop");
    // Only the process that owns a table may change it, and the table ends with that process.
    let words = format!("netns exec {} nft -i", scene.router_netns_name("acme"));
    let mut owner =
        TestCommand::new(scene.host.namespaces(), "ip", words).stdin(Stdio::piped()).spawn();
    let mut input = owner.stdin.take().unwrap();
    writeln!(input, "add table {TABLE} {{ flags owner; }}").unwrap();
    until("nft has no table", || scene.router_sh("acme", "nft list tables").contains(TABLE));

    let words = scene.attach_args("db", "shop", &["--in", "none"]);
    scene.host.netpipe(&words[..]).status(1).stderr_has("netpipe-access");
    assert!(!scene.container("db").sh("ip link").contains("eth1"));
    scene.host.netpipe("list").status(0).stdout_lacks("netns:db");
    drop(input);
    owner.wait().unwrap();
    scene.host.netpipe(&words[..]).status(0);
}
