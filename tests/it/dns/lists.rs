//! Names in an outbound list: which of them resolve, and which addresses they open.

use std::fs;
use std::io::Write as _;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use super::tenants::{A, AAAA, PTR, TXT, build_query, connect_tcp, query_udp, summarize_response};
use super::{NXDOMAIN, libcs, receive, send, start_dnsmasq};
use crate::access::scene::AccessFixture;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::until;
use crate::support::{TestCommand, needs};

const GATEWAY: &str = "10.1.0.1";

/// The host's server. No name below `secret.test` may ever reach it.
const RECORDS: &str = "--listen-address=127.0.0.2 --local=/#/ --log-queries \
    --host-record=edge.cdn.test,203.0.113.1,2001:db8:ff::1 --cname=api.test,edge.cdn.test \
    --host-record=b.a.wild.test,203.0.113.2,2001:db8:ff::2 --host-record=wild.test,203.0.113.1 \
    --host-record=nas.test,inner.wild.test,192.168.7.9,fd77:7::9 --host-record=old.test,192.168.7.9 \
    --srv-host=_http._tcp.api.test,mirror.far.test,80 --host-record=mirror.far.test,203.0.113.1 \
    --address=/secret.test/203.0.113.2";

fn agent(scene: &AccessFixture) -> LoggingProcess {
    let agent =
        LoggingProcess::start(scene.host.command("agent").env("NETPIPE_LOG", "netpipe=info"));
    // One line for each gateway.
    (0..4).for_each(|_| drop(agent.wait_for_line("DNS is answered")));
    agent
}

/// The response to a single query, without retries.
#[track_caller]
fn told(scene: &AccessFixture, client: &str, name: &str, kind: u8) -> String {
    let mut stream = connect_tcp(&scene.container(client), GATEWAY);
    send(&mut stream, &build_query(name, kind));
    summarize_response(&receive(&mut stream))
}

#[track_caller]
fn resolves(scene: &AccessFixture, client: &str, name: &str) -> bool {
    [A, AAAA].map(|kind| told(scene, client, name, kind))[0].contains('.')
}

fn is_guarded(scene: &AccessFixture, name: &str) -> bool {
    let rules = scene.container(name).sh("nft list ruleset");
    rules.contains("netpipe-dns-guard")
}

fn only_listed_names_resolve(scene: &AccessFixture) {
    scene.assert_reachability("box world:80/tcp no");
    let client = scene.container("box");
    for server in [GATEWAY, "fd00:1::1", "10.2.0.1"] {
        for (name, kind, wanted) in [
            ("API.test", A, "203.0.113.1"),
            ("api.test", AAAA, "2001:db8:ff::1"),
            ("free", A, "10.1.0.11"),
            ("11.0.1.10.in-addr.arpa", PTR, "free.shop"),
            ("a.secret.test", A, "3"),
            ("a.secret.test", TXT, "3"),
            ("api.test.secret.test", A, "3"),
            ("wild.test", A, "3"),
            ("file.test", A, "3"),
            ("2.113.0.203.in-addr.arpa", PTR, "3"),
        ] {
            let told = until(name, || query_udp(&client, server, &build_query(name, kind)));
            assert_eq!(told, wanted, "{name} at {server}");
        }
    }
    scene.assert_reachability(
        "box world:80/tcp yes \n box world:81 no \n box world2:80 no \n twin world:80 no",
    );
    assert!(resolves(scene, "box", "b.a.wild.test") && resolves(scene, "box", "inner.wild.test"));
    scene.assert_reachability("box world2:81/tcp yes \n box world2:80 no \n box lan:81 no");
    // This name is in the host's /etc/hosts.
    assert!(resolves(scene, "twin", "file.test"));
    scene.assert_reachability("twin lan:80 yes");
}

/// Netty and apt follow such records themselves.
fn a_client_follows_cname_and_srv_itself(scene: &AccessFixture) {
    const SRV: u8 = 33;
    assert!(resolves(scene, "box", "edge.cdn.test") && !resolves(scene, "twin", "edge.cdn.test"));
    assert!(!resolves(scene, "twin", "mirror.far.test"));
    let mut stream = connect_tcp(&scene.container("twin"), GATEWAY);
    send(&mut stream, &build_query("_http._tcp.api.test", SRV));
    receive(&mut stream);
    assert!(
        resolves(scene, "twin", "mirror.far.test") && !resolves(scene, "box", "mirror.far.test")
    );
    let twin = scene.container("twin");
    let connects = |port| {
        twin.try_sh(&format!("busybox nc -w 1 203.0.113.1 {port} -e true")).into_result().is_ok()
    };
    assert!(connects(80) && !connects(81));
}

fn both_libcs_pass_their_search_list_at_once(scene: &AccessFixture) {
    let directory = scene.host.directory().display();
    fs::write(format!("{directory}/find.c"), libcs::GETADDRINFO_C_SOURCE).unwrap();
    scene
        .host
        .sh(&format!("cd {directory} && gcc -o glibc find.c && musl-gcc -static -o musl find.c"));
    let line = format!(
        "cd {directory} && printf 'nameserver {GATEWAY}\\nsearch secret.test\\noptions ndots:5 timeout:30\\n' >box.conf && \
         mount --bind box.conf /etc/resolv.conf && \
         for libc in glibc musl; do for name in api.test free b.secret.test; do ./$libc $name; done; done"
    );
    let words = ["--mount", "--propagation", "private", "sh", "-c", &line];
    let (client, start) = (scene.container("box"), Instant::now());
    TestCommand::new(client.namespaces(), "unshare", words).run().status(0).stdout("220220");
    assert!(start.elapsed() < Duration::from_secs(30), "a libc has waited for its timeout");
}

/// The names of the search list, the reverse names and the tenant's names are left out.
fn the_agent_remembers_the_names(scene: &AccessFixture) {
    let mut stream = UnixStream::connect(scene.host.state_dir().join("dns.sock")).unwrap();
    stream.write_all(b"\"lookups\"").unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let all: serde_json::Value = serde_json::from_reader(stream).unwrap();
    let refused = all[0]["refused"].as_object().unwrap();
    assert!(refused.contains_key("b.secret.test"), "{all}");
    let is_noise = |name: &String| name.ends_with(".arpa") || name.starts_with("b.secret.test.");
    assert!(!refused.keys().any(is_noise), "{all}");
    assert_eq!(all[0]["resolved"]["203.0.113.1"][0], "api.test");
}

fn changes_count_at_once(scene: &mut AccessFixture) {
    scene.attach("twin", "shop", &["--out", "lan"]);
    assert!(resolves(scene, "twin", "nas.test") && !resolves(scene, "twin", "api.test"));
    assert_eq!(told(scene, "twin", "old.test", AAAA), "0");
    assert_eq!(told(scene, "twin", "a.secret.test", TXT), "0");
    assert!(told(scene, "twin", "9.7.168.192.in-addr.arpa", PTR).ends_with(".test"));

    // A list that `denied --suggest` has written ends no connection to its names.
    scene.attach("twin", "shop", &["--out", "watch"]);
    assert!(!is_guarded(scene, "twin") && resolves(scene, "twin", "b.a.wild.test"));
    let held = scene.open_connections("twin world2:80/tcp");
    scene.attach("twin", "shop", &["--out", "b.a.wild.test:80"]);
    held.assert_alive();
    assert!(is_guarded(scene, "twin") && !resolves(scene, "twin", "c.secret.test"));

    assert!(!is_guarded(scene, "free") && resolves(scene, "free", "api.test"));
    scene.add_network("shop", &["--out", "none"]);
    assert_eq!(told(scene, "free", "d.secret.test", A), NXDOMAIN.to_string());
    assert!(is_guarded(scene, "free"));
    scene.add_network("shop", &["--out", "internet"]);
    assert!(!is_guarded(scene, "free") && resolves(scene, "free", "api.test"));
}

fn the_oldest_addresses_make_room(scene: &AccessFixture) {
    let line =
        |nth: usize| format!("198.18.{}.{} n{}.wild.test\n", nth / 256, nth % 256, nth / 600);
    let file = scene.host.directory().join("hosts");
    fs::write(file, Vec::from_iter((0..1200).map(line)).concat()).unwrap();
    assert!(resolves(scene, "box", "n0.wild.test") && resolves(scene, "box", "n1.wild.test"));
    let rules = scene.router_sh("acme", "nft list set inet netpipe-access learnt4");
    assert_eq!(rules.matches("10.1.0.10 . 198.18.").count(), 1024);
    // Another name's address stays, and so does one that is in use. Using them has extended both to
    // a month.
    for used in ["203.0.113.1", "203.0.113.2"] {
        let (_, rest) = rules.split_once(&format!("10.1.0.10 . {used} ")).unwrap();
        let (_, left) = rest.split_once("expires ").unwrap();
        assert!(left.starts_with("29d") || left.starts_with("30d"), "{left:.20}");
    }
    scene.assert_reachability(
        "box world:80/tcp yes \n box world2:81/tcp yes \n twin world2:80/tcp yes",
    );
}

#[test]
fn unregistered_machine_resolves_the_names_in_its_networks_list() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.host.sh(&format!(
        "cd {} && echo nameserver 127.0.0.2 >resolv.conf && mount --bind resolv.conf /etc/resolv.conf",
        scene.host.directory().display()
    ));
    let server = start_dnsmasq(&scene.host, RECORDS);
    scene.add_network("flat", &["--layer2", "--out", "api.test:80"]);
    scene.add_network("back", &[]);
    scene.attach("box", "flat", &[]);
    scene.attach("free", "back", &[]);
    let _running = agent(&scene);

    let machine = scene.container("box");
    machine.sh("set -e; ip address flush dev eth1 scope global
        ip address add 10.1.0.200/24 dev eth1; ip route add default via 10.1.0.1
        ip route add fd00:1::1 dev eth1");
    // The machine's only IPv6 address is link-local now.
    let question = build_query("b.secret.test", A);
    let answer = until("no answer", || query_udp(&machine, "fd00:1::1", &question));
    assert_eq!(answer, "3");

    machine.sh("ip address add fd00:1::200/64 dev eth1 nodad");
    let ips = ["10.1.0.200", "fd00:1::200"].map(|ip| ip.parse().unwrap());
    scene.add_addresses("machine", machine, ips);
    scene.assert_reachability("machine world:80/tcp no");
    assert!(!resolves(&scene, "machine", "a.secret.test") && resolves(&scene, "machine", "free"));
    assert!(resolves(&scene, "machine", "api.test"));
    resolves(&scene, "free", "last.test");
    server.assert_no_line_before("secret", "last.test");

    let machine = scene.container("machine");
    let connects = |port| {
        let line = format!("busybox nc -w 1 203.0.113.1 {port} -e true");
        machine.try_sh(&line).into_result().is_ok()
    };
    assert!(connects(80) && !connects(81));
}

#[test]
fn listed_names_open_their_addresses_and_others_do_not_resolve() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.host.sh(&format!(
        "cd {} && echo nameserver 127.0.0.2 >resolv.conf && mount --bind resolv.conf /etc/resolv.conf && \
         printf '192.168.7.9 file.test\\nfd77:7::9 file.test\\n' >hosts && mount --bind hosts /etc/hosts",
        scene.host.directory().display()
    ));
    let server = start_dnsmasq(&scene.host, RECORDS);
    scene.add_network("shop", &[]);
    scene.add_network("back", &[]);
    scene.attach("box", "shop", &["--out", "api.test:80, *.wild.test:81"]);
    scene.attach("free", "shop", &[]);
    scene.attach("twin", "shop", &["--out", "api.test:80, file.test"]);
    let mut running = agent(&scene);
    only_listed_names_resolve(&scene);
    a_client_follows_cname_and_srv_itself(&scene);
    both_libcs_pass_their_search_list_at_once(&scene);
    the_agent_remembers_the_names(&scene);
    changes_count_at_once(&mut scene);
    the_oldest_addresses_make_room(&scene);
    resolves(&scene, "free", "last.test");
    server.assert_no_line_before("secret", "last.test");

    running.kill();
    super::process::wait_for_dns_exit(&scene.host);
    scene.assert_reachability("box world:80/tcp yes");
    let client = scene.container("box");
    client.sh("nft flush ruleset");
    scene.host.netpipe("check").stdout_has("netpipe-dns-guard");
    scene.host.netpipe("check --repair").status(0);
    assert!(is_guarded(&scene, "box"));
    let _running = agent(&scene);
    scene.assert_reachability("box world:80/tcp yes \n box world2:80 no");
    assert!(resolves(&scene, "box", "edge.cdn.test"));
    scene.host.netpipe("detach netns:box").status(0);
    let learnt = scene.router_sh("acme", "nft list set inet netpipe-access learnt4");
    assert!(!learnt.contains("10.1.0.10 "), "{learnt}");
    assert_eq!(client.sh("nft list ruleset"), "");
}
