//! Lists and names that change, and a table that others have damaged.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;

use super::scene::{Held, Scene};
use crate::converge::agent::Agent;
use crate::support::poll::until;
use crate::support::{Call, needs};
use crate::tenants::sockets::PATIENCE;

const TABLE: &str = "inet netpipe-access";

#[test]
fn a_change_ends_the_connections_that_it_forbids_and_no_others() {
    if !needs("nftables") {
        return;
    }
    let mut scene = Scene::new();
    scene.network("shop", &[]);
    scene.attach("db", "shop", &["-p", "8080:80"]);
    scene.attach("api", "shop", &[]);
    scene.attach("web", "shop", &[]);
    let kept =
        ["api db:80", "lan host:8080/tcp", "db world:80", "db web:80"].map(|it| scene.hold(it));
    let ended = ["web db:80/tcp", "world host:8080/tcp", "db lan:80"].map(|it| scene.hold(it));
    let listener = scene
        .container("db")
        .place()
        .run(|| TcpListener::bind("[::]:82"));
    let listener = listener.unwrap();
    let talks = scene.ips("db").map(|ip| {
        let to = SocketAddr::new(ip, 82);
        let client = scene
            .container("web")
            .place()
            .run(|| TcpStream::connect(to));
        (client.unwrap(), listener.accept().unwrap().0)
    });

    scene.attach(
        "db",
        "shop",
        &["--in", "api, 80 from lan", "--out", "internet"],
    );
    // A server that speaks first must not be taken for a client of the other end, which has no list.
    for (mut client, mut server) in talks {
        server.set_read_timeout(Some(PATIENCE)).unwrap();
        server.write_all(b"secret").unwrap();
        assert_eq!(
            server.read(&mut [0]).unwrap_err().kind(),
            ErrorKind::ConnectionReset
        );
        client.set_nonblocking(true).unwrap();
        assert_eq!(
            client.read(&mut [0]).unwrap_err().kind(),
            ErrorKind::WouldBlock
        );
    }
    ended.iter().for_each(|it| it.has_ended());
    kept.iter().for_each(|it| it.goes_on());

    // The same for a network's list, which does not concern a container with its own.
    scene.network("shop", &["--in", "none"]);
    kept[..3].iter().for_each(|it| it.goes_on());
    scene.holds("db web:80 no \n api db:80 yes");
    scene.host.netpipe("check").status(0);
}

/// `db` allows `api` by its name, and `web` by its alias `pool`.
fn with_pool() -> Scene {
    let mut scene = Scene::new();
    scene.network("shop", &[]);
    scene.attach("db", "shop", &["--in", "pool api"]);
    scene.attach("api", "shop", &[]);
    scene.attach("web", "shop", &["--alias", "pool"]);
    scene
}

/// `web` loses that alias, and keeps its address.
fn leave_pool(scene: &Scene) {
    scene
        .host
        .rewrite(|value| value.replace("\"pool\"", "\"idle\""));
    scene.host.netpipe("check --repair").status(0);
}

#[test]
fn an_allowed_connection_skips_its_list_until_a_change_could_forbid_it() {
    if !needs("nftables") {
        return;
    }
    let mut scene = with_pool();
    scene.attach("other", "shop", &[]);
    let nft = |scene: &Scene, line: &str| scene.in_router("acme", &format!("nft '{line}'"));
    let [api, web] = ["api db:80", "web db:80"].map(|it| scene.hold(it));

    // Another start keeps the generation, so a list that has lost its names stops only new connections.
    scene.attach("late", "shop", &[]);
    nft(
        &scene,
        &format!("flush set {TABLE} names4; flush set {TABLE} names6"),
    );
    scene.holds("api db:80 no");
    [&api, &web].into_iter().for_each(Held::goes_on);
    scene.host.netpipe("check --repair").status(0);

    leave_pool(&scene);
    web.has_ended();

    // A repair that only adds elements ends what the damage has let in.
    nft(
        &scene,
        &format!("flush map {TABLE} lists-in4; flush map {TABLE} lists-in6"),
    );
    let intruder = scene.hold("other db:80");
    scene.host.netpipe("check --repair").status(0);
    intruder.has_ended();

    // Connections keep their marks when the table is lost, so a new table must not count from the start.
    api.goes_on();
    nft(&scene, &format!("delete table {TABLE}"));
    scene.attach("db", "shop", &["--in", "none"]);
    api.has_ended();
}

#[test]
fn a_starting_agent_ends_a_connection_that_an_older_one_has_left_open() {
    if !needs("nftables") {
        return;
    }
    let scene = with_pool();
    let [api, web] = ["api db:80", "web db:80"].map(|it| scene.hold(it));
    leave_pool(&scene);

    // Release 0.3.0 removes the name alone, so both connections still have the table's generation.
    let generation = || {
        let read = format!("nft list chain {TABLE} forward | grep -o 'ct mark set 0x[0-9a-f]*'");
        scene.in_router("acme", &read).trim().to_owned()
    };
    let before = generation();
    let marks = format!("chain marks {{ type filter hook prerouting priority 0; {before}; }}");
    scene.in_router("acme", &format!("nft 'table inet older {{ {marks}; }}'"));
    web.goes_on();
    scene.in_router("acme", "nft delete table inet older");
    web.goes_on();

    let agent = Agent::settled(&scene.host);
    until("the generation stays", || generation() != before);
    web.has_ended();
    api.goes_on();
    assert_eq!(agent.told("repaired", "netpipe-access").len(), 0);
}

#[test]
fn the_table_lasts_as_long_as_a_list_and_an_address_passes_on_nothing() {
    if !needs("nftables") {
        return;
    }
    let mut scene = Scene::new();
    let has_table = |scene: &Scene| scene.in_router("acme", "nft list tables").contains(TABLE);
    scene.network("shop", &[]);
    scene.attach("api", "shop", &[]);
    assert!(!has_table(&scene));

    // The first list and other starts run at once, and each start's name gets into the table.
    let clients = ["c1", "c2", "c3", "c4"];
    for name in clients.iter().chain(&["db"]) {
        scene.prepare(name, "shop");
    }
    let starts = clients.map(|name| scene.attaching(name, "shop", &["--alias", "pool"]));
    let first = scene.attaching("db", "shop", &["--in", "api pool"]);
    let starts = starts.iter().chain([&first]);
    for mut start in Vec::from_iter(starts.map(|it| scene.host.call(&it[..]).spawn())) {
        assert!(start.wait().unwrap().success());
    }
    scene.host.netpipe("check").status(0);

    scene.attach("api", "shop", &["--in", "none"]);
    scene.host.netpipe("detach netns:api").status(0);
    let heir = scene.host.container("heir");
    scene.add_place("heir", heir, scene.ips("api"));
    scene.attach("heir", "shop", &[]);
    scene.holds("c1 db:80 yes \n c4 db:80 yes \n heir db:80 no \n c1 heir:80 yes");

    // The same after a crash that has left a name without its record.
    scene
        .host
        .rewrite(|value| value.replace("\"pool\"", "\"other\""));
    scene
        .host
        .netpipe("check")
        .stdout_has("the names of 10.1.0.11");
    scene.host.netpipe("detach netns:c1").status(0);
    scene.attach("c1", "shop", &[]);
    scene.attach("heir", "shop", &["--alias", "pool", "--replace"]);
    scene.holds("heir db:80 yes \n c1 db:80 no");

    scene.host.netpipe("detach netns:db").status(0);
    assert!(!has_table(&scene));
    scene.host.netpipe("check").status(0);
}

#[test]
fn a_damaged_table_is_found_and_repaired() {
    if !needs("nftables") {
        return;
    }
    let mut scene = Scene::new();
    scene.network("shop", &["--out", "internet"]);
    scene.attach("db", "shop", &["--in", "80 from api"]);
    scene.attach("api", "shop", &[]);
    scene.attach("web", "shop", &[]);
    let table = "api db:80/tcp yes \n web db:80 no \n web world:80 yes \n web lan:80 no";
    scene.holds(table);
    let noted = || scene.in_router("acme", &format!("nft list set {TABLE} noted4"));
    for (damage, keeps_notes) in [
        (format!("flush table {TABLE}"), true),
        (format!("insert rule {TABLE} in-10.1.0.10 accept"), true),
        (format!("flush set {TABLE} names6"), true),
        (format!("flush map {TABLE} lists-in4"), true),
        (
            format!("add element {TABLE} lan4 {{ 203.0.113.0/24 }}"),
            true,
        ),
        (format!("delete chain {TABLE} forward"), true),
        (format!("add table {TABLE} {{ flags dormant; }}"), false),
        (format!("delete table {TABLE}"), false),
    ] {
        scene.in_router("acme", &format!("nft '{damage}'"));
        let found = scene.host.netpipe("check").stdout_has("netpipe-access");
        assert_ne!(found.code(), Some(0), "{damage}");
        scene.host.netpipe("check --repair").status(0);
        scene.host.netpipe("check").status(0);
        assert_eq!(
            noted().contains("10.1.0.12 . 10.1.0.10"),
            keeps_notes,
            "{damage}"
        );
    }

    // A ruleset that nft has saved and loaded is the same.
    let again = "sh -ec 'nft list table inet netpipe-access >/run/saved; nft delete table inet netpipe-access; nft -f /run/saved'";
    scene.in_router("acme", again);
    scene.host.netpipe("check").status(0);
    scene.holds(table);

    // A start does not rely on a table that stops nothing.
    scene.in_router("acme", &format!("nft flush table {TABLE}"));
    scene.attach("late", "shop", &[]);
    scene.holds("late lan:80 no \n late world:80 yes");

    scene
        .host
        .sh(&format!("ip netns del {}", scene.router("acme")));
    until("the router is not repaired", || {
        scene.host.netpipe("check --repair").succeeded()?;
        scene.host.netpipe("check").succeeded()
    });
    scene.holds(table);
}

#[test]
fn the_agent_restores_the_table_and_follows_the_addresses_of_the_host() {
    if !needs("nftables") {
        return;
    }
    let mut scene = Scene::new();
    scene.network("shop", &[]);
    scene.attach("db", "shop", &["--in", "api", "--out", "internet"]);
    scene.attach("api", "shop", &[]);
    scene.attach("web", "shop", &[]);
    let agent = Agent::settled(&scene.host);
    assert_eq!(agent.told("repaired", "netpipe-access").len(), 0);
    let is_repaired = || {
        until("the table differs", || {
            scene.host.netpipe("check").succeeded()
        });
    };
    scene.in_router("acme", "nft flush ruleset");
    is_repaired();
    scene.holds("api db:80 yes \n web db:80 no \n db world:80 yes");

    let subnets = |verb| {
        scene.host.sh(&format!(
            "ip address {verb} 203.0.113.99/24 dev eth0 noprefixroute
             ip address {verb} 2001:db8:ff::99/64 dev eth0 noprefixroute nodad"
        ));
        is_repaired();
    };
    subnets("add");
    scene.holds("db world:80 no \n api world:80 yes");
    subnets("del");
    scene.holds("db world:80 yes");
}

#[test]
fn a_start_fails_if_the_kernel_refuses_its_list() {
    if !needs("nftables") {
        return;
    }
    let mut scene = Scene::new();
    scene.network("shop", &[]);
    scene.prepare("db", "shop");
    // Only the process that owns a table may change it, and the table ends with that process.
    let words = format!("netns exec {} nft -i", scene.router("acme"));
    let mut owner = Call::new(scene.host.place(), "ip", words)
        .stdin(Stdio::piped())
        .spawn();
    let mut input = owner.stdin.take().unwrap();
    writeln!(input, "add table {TABLE} {{ flags owner; }}").unwrap();
    until("nft has no table", || {
        scene.in_router("acme", "nft list tables").contains(TABLE)
    });

    let words = scene.attaching("db", "shop", &["--in", "none"]);
    scene
        .host
        .netpipe(&words[..])
        .status(1)
        .stderr_has("netpipe-access");
    assert!(!scene.container("db").sh("ip link").contains("eth1"));
    scene
        .host
        .netpipe("list")
        .status(0)
        .stdout_lacks("netns:db");
    drop(input);
    owner.wait().unwrap();
    scene.host.netpipe(&words[..]).status(0);
}
