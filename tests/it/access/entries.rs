//! The packets that each kind of entry allows.

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::scene::AccessFixture;
use crate::support::needs;
use crate::support::poll::until;
use crate::tenants::sockets::{EchoClient, Protocol, REPLY_TIMEOUT};

#[test]
fn inbound_list_allows_only_its_clients_and_ports() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.add_network("back", &["--in", "net:shop"]);
    scene.add_network("flat", &["--layer2"]);
    // These two have their names before the router has any list of an attachment.
    scene.attach("api", "shop", &["--alias", "App"]);
    scene.attach("old", "flat", &[]);
    let list = "80 81/udp from app, 79-80/udp from old, 81 from 10.2.0.0/24 fd00:2::/64";
    scene.attach("db", "shop", &["--in", list]);
    scene.attach("web", "shop", &[]);
    scene.attach("job", "back", &[]);
    scene.attach("open", "back", &["--in", "any"]);
    scene.attach("shut", "shop", &["--in", "none"]);
    scene.attach("seen", "shop", &["--in", "80 from api, watch"]);
    scene.assert_reachability(
        "api db:80/tcp yes \n api db:81/udp yes \n api db:80/udp no \n api db:81/tcp no \n api db:ping yes
         old db:80/udp yes \n old db:80/tcp no \n old db:81 no
         job db:81/tcp yes \n job db:80 no
         web db:80 no \n web db:81 no \n web db:ping no
         web job:80 yes \n open job:80 no \n old job:80 no    # the network's list
         job open:80 yes \n old open:80 yes                   # replaced by its own
         api shut:80 no \n api shut:ping no
         shut api:80 yes \n shut world:80 yes \n db web:80 yes # answers need no entry
         web seen:81 yes",
    );
    scene.router_sh("acme", "nft list ruleset");
    scene.host.netpipe("check").status(0);
}

#[test]
fn lan_internet_and_host_keywords_match_only_their_addresses() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.add_network("blog", &["--tenant", "other"]);
    scene.attach("guest", "blog", &[]);
    let subnets = "198.51.100.0/24 2001:db8:7::/64";
    let one = "203.0.113.1:80 [2001:db8:ff::1]:80";
    for (name, port, inbound, outbound) in [
        ("a", 8001, "80 80/udp from lan", "lan"),
        ("b", 8002, "internet", "internet"),
        ("c", 8003, "host", "none"),
        ("d", 8004, "203.0.113.1 2001:db8:ff::1, a", one),
        ("e", 8005, subnets, subnets),
    ] {
        let [tcp, udp] = ["tcp", "udp"].map(|protocol| format!("{port}:80/{protocol}"));
        let options = ["--in", inbound, "--out", outbound, "-p", &tcp, "-p", &udp];
        scene.attach(name, "shop", &options);
    }
    scene.assert_reachability(
        "lan host:8001 yes \n world host:8001 no \n host loopback:8001 no \n guest host:8001 no
         lan host:8002 no \n world host:8002 yes \n host loopback:8002 no \n guest host:8002 yes
         lan host:8003 no \n world host:8003 no \n host loopback:8003 yes \n guest host:8003 no
         host host:8003 yes \n host host:8002 no \n a host:8003 no
         world host:8004 yes \n world2 host:8004 no \n lan host:8004 no
         b a:80 no \n a b:80 no \n a c:80 no \n a d:80 yes    # members are neither `lan` nor `internet`
         a lan:80 yes \n a world:80 no
         b lan:80 no \n b lan:ping no \n b world:80 yes \n b world:ping yes \n b host:8002 no
         near host:8001 no \n near host:8002 yes \n near host:8005 yes    # a public subnet of the host
         a near:80 no \n b near:80 no \n e near:80 yes
         c lan:80 no \n c world:80 no
         d world:80/tcp yes \n d world:80/udp no \n d world:81 no \n d world2:80 no",
    );
    let to = "127.0.0.1:8003".parse().unwrap();
    let client =
        EchoClient::connect(scene.host.namespaces(), Protocol::Tcp, None, to, REPLY_TIMEOUT)
            .unwrap();
    assert_eq!(client.round_trip("who").unwrap().1.to_string(), "169.254.64.0");
    let to = SocketAddr::new(scene.ips("world")[0], 80);
    let refused = EchoClient::connect(
        scene.container("c").namespaces(),
        Protocol::Tcp,
        None,
        to,
        REPLY_TIMEOUT,
    );
    assert_eq!(refused.err().unwrap().kind(), std::io::ErrorKind::ConnectionRefused);
    scene.host.netpipe("check").status(0);
}

#[test]
fn no_packet_passes_while_a_container_is_attached_or_detached() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.attach("web", "shop", &[]);
    scene.assert_reachability("web world:80 yes");
    scene.ensure_container("db", "shop");
    let (scene, is_over) = (&scene, &AtomicBool::new(false));
    thread::scope(|scope| {
        for (from, to) in [("web", "db"), ("db", "world")] {
            let socket = scene.container(from).namespaces().run(|| UdpSocket::bind("0.0.0.0:0"));
            let (socket, to) = (socket.unwrap(), SocketAddr::new(scene.ips(to)[0], 80));
            let end = std::time::Instant::now() + REPLY_TIMEOUT;
            scope.spawn(move || {
                while !is_over.load(Ordering::SeqCst) && std::time::Instant::now() < end {
                    let _ = socket.send_to(b"early", to);
                    thread::sleep(Duration::from_micros(200));
                }
            });
        }
        let words = scene.attach_args("db", "shop", &["--in", "none", "--out", "none"]);
        for _ in 0..3 {
            scene.host.netpipe(&words[..]).status(0);
            until("no packet has met the lists", || {
                let noted = scene.router_sh("acme", "nft list set inet netpipe-access noted4");
                noted.contains("203.0.113.1") && noted.contains("10.1.0.10")
            });
            scene.host.netpipe("detach netns:db").status(0);
        }
        is_over.store(true, Ordering::SeqCst);
    });
    assert!(!scene.servers.have_received("early"));
}

#[test]
fn resolved_address_opens_per_client_and_connections_outlive_the_entry() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &["--out", "pay.example:80 *.cdn.example"]);
    scene.attach("api", "shop", &[]);
    scene.attach("web", "shop", &[]);
    // netpipe's DNS server writes the same elements.
    for (domain, place) in [
        ("pay.example", "world"),
        ("*.cdn.example", "world2"),
        ("*.cdn.example", "lan"),
        ("*.cdn.example", "near"),
    ] {
        let digest = scene.host.sh(&format!("printf %s '{domain}' | sha256sum"));
        for (family, (client, ip)) in
            [4, 6].iter().zip(scene.ips("api").iter().zip(scene.ips(place)))
        {
            let key = format!("0x{} . 0x{} . {client} . {ip}", &digest[..8], &digest[8..16]);
            scene.router_sh(
                "acme",
                &format!("nft 'add element inet netpipe-access learnt{family} {{ {key} }}'"),
            );
        }
    }
    scene.assert_reachability(
        "api world:80/tcp yes \n api world:81 no \n api world2:81 yes \n api lan:80 no \n api near:80 no
         web world:80 no",
    );
    let held = scene.open_connections("api world:80/tcp");
    scene.add_network("shop", &["--out", "pay.example:80-81"]);
    scene.assert_reachability("api world:81/tcp yes \n api world2:81 no");
    for family in [4, 6] {
        scene.router_sh("acme", &format!("nft flush set inet netpipe-access learnt{family}"));
    }
    scene.assert_reachability("api world:80 no");
    held.assert_alive();
    scene.host.netpipe("check").status(0);
}

#[test]
fn port_scan_does_not_crowd_out_denials_of_other_lists() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &["--in", "none"]);
    for name in ["scan", "db", "api"] {
        scene.attach(name, "shop", &[]);
    }
    let socket = scene.container("scan").namespaces().run(|| UdpSocket::bind("0.0.0.0:0"));
    let (socket, db) = (socket.unwrap(), scene.ips("db")[0]);
    let noted = || scene.router_sh("acme", "nft list set inet netpipe-access noted4");
    let most = 512;
    until("the scan is not noted", || {
        (1000..3000).for_each(|port| drop(socket.send_to(b"scan", (db, port))));
        noted().matches(" . udp . ").count() >= most
    });
    scene.assert_reachability("db api:80/tcp no \n scan db:80 no");
    let noted = noted();
    assert!(noted.matches(" . udp . ").count() < most + 10, "{noted}");
    assert!(noted.contains("10.1.0.11 . 10.1.0.12 . tcp . 80"), "{noted}");
}
