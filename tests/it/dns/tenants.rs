//! Each tenant has names of its own, at the gateways in its router.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use simple_dns::Packet;
use simple_dns::rdata::RData;

use super::{
    NXDOMAIN, PATIENCE, REFUSED, Scene, build_a_query, libcs, receive, send, start_dnsmasq,
};
use crate::support::{Container, Host, TestCommand};

pub(super) const A: u8 = 1;
pub(super) const PTR: u8 = 12;
pub(super) const TXT: u8 = 16;
pub(super) const AAAA: u8 = 28;

const SHOP: &str = "10.1.0.1";

pub(super) fn build_query(name: &str, kind: u8) -> Vec<u8> {
    let mut bytes = build_a_query(7, name);
    let at = bytes.len() - 3;
    bytes[at] = kind;
    bytes
}

/// The data of a response's records, or else its response code.
pub(super) fn summarize_response(response: &[u8]) -> String {
    let packet = Packet::parse(response).unwrap();
    let each = packet.answers.iter();
    let each = each.filter(|record| !matches!(record.rdata, RData::CNAME(_)));
    let each = each.map(|record| match &record.rdata {
        RData::A(it) => Ipv4Addr::from(it.address).to_string(),
        RData::AAAA(it) => Ipv6Addr::from(it.address).to_string(),
        RData::PTR(it) => it.0.to_string(),
        RData::TXT(_) => "text".into(),
        other => panic!("{other:?}"),
    });
    let mut all: Vec<_> = each.collect();
    all.sort();
    if all.is_empty() { (response[3] & 15).to_string() } else { all.join(" ") }
}

fn at(server: &str) -> SocketAddr {
    (server.parse::<IpAddr>().unwrap(), 53).into()
}

fn socket(
    client: &Container,
    server: &str,
    patience: Option<Duration>,
) -> std::io::Result<UdpSocket> {
    let any = if at(server).is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = client.namespaces().run(|| UdpSocket::bind(any))?;
    socket.connect(at(server))?;
    socket.set_read_timeout(patience)?;
    Ok(socket)
}

pub(super) fn query_udp(
    client: &Container,
    server: &str,
    question: &[u8],
) -> std::io::Result<String> {
    let socket = socket(client, server, Some(Duration::from_secs(2)))?;
    socket.send(question)?;
    let mut response = [0; 4096];
    let length = socket.recv(&mut response)?;
    Ok(summarize_response(&response[..length]))
}

/// Retries until the response is as expected, because the agent learns of records shortly after
/// they are written.
#[track_caller]
fn told(
    client: &Container,
    server: &str,
    (name, kind): (&str, u8),
    wanted: impl std::fmt::Display,
) {
    let end = Instant::now() + PATIENCE.unwrap();
    loop {
        let found = query_udp(client, server, &build_query(name, kind));
        if found.as_ref().is_ok_and(|found| *found == wanted.to_string()) {
            return;
        }
        assert!(Instant::now() < end, "{name} at {server}: {found:?}, not {wanted}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub(super) fn connect_tcp(client: &Container, server: &str) -> TcpStream {
    let stream = client.namespaces().run(|| TcpStream::connect(at(server))).unwrap();
    stream.set_read_timeout(PATIENCE).unwrap();
    stream
}

/// The scene's own `web` and `db` are on a plain bridge.
fn populate(host: &Host) {
    for line in [
        "shop --tenant acme --subnet 10.1.0.0/24 --subnet fd01::/64",
        "back --tenant acme --subnet 10.2.0.0/24",
        "vault --tenant acme --subnet 10.3.0.0/24 --internal",
        "blog --tenant emca --subnet 10.1.0.0/24",
    ] {
        host.netpipe(format!("network add {line}")).status(0);
    }
    for name in ["app", "twin", "both", "safe", "page"] {
        host.add_container(name);
    }
    for line in [
        "app net:shop 10.1.0.5/24 fd01::5/64 --alias www --alias pool",
        "twin net:back 10.2.0.6/24 --alias pool --alias site.test",
        "both net:vault 10.3.0.7/24 --alias keeper",
        "both net:back 10.2.0.7/24",
        "safe net:vault 10.3.0.8/24",
        "page net:blog 10.1.0.5/24 --alias www --alias web",
    ] {
        host.netpipe(format!("attach netns:{line}")).status(0);
    }
}

fn names_stay_within_their_tenant(scene: &Scene) {
    let [app, twin, safe, page] =
        ["app", "twin", "safe", "page"].map(|it| scene.host.get_container(it));
    // Once the agent knows the last record, it knows all the others.
    told(&page, SHOP, ("web", A), "10.1.0.5");
    for (name, kind, wanted) in [
        ("twin", A, "10.2.0.6"),
        ("twin.back", A, "10.2.0.6"),
        ("twin.netpipe.internal", A, "10.2.0.6"),
        ("WWW", AAAA, "fd01::5"),
        // Another network of the tenant may be another project's, with the same service names.
        ("pool", A, "10.1.0.5"),
        ("pool.back", A, "10.2.0.6"),
        ("5.0.1.10.in-addr.arpa", PTR, "app.shop"),
        // The default route of `both` is in `back`, and its replies leave there.
        ("both", A, "10.2.0.7"),
        ("keeper", A, "10.2.0.7"),
        ("both.vault", A, "10.3.0.7"),
        ("example.test", A, "192.0.2.7"),
        ("site.test", A, "10.2.0.6"),
        ("site.test", TXT, "text"),
        ("twin.back", TXT, "0"),
    ] {
        for server in [SHOP, "fd01::1"] {
            told(&app, server, (name, kind), wanted);
            let mut stream = connect_tcp(&app, server);
            send(&mut stream, &build_query(name, kind));
            assert_eq!(summarize_response(&receive(&mut stream)), wanted, "{name} at {server}");
        }
    }
    told(&twin, "10.2.0.1", ("app", A), "10.1.0.5");
    told(&page, SHOP, ("5.0.1.10.in-addr.arpa", PTR), "page.blog");
    told(&page, SHOP, ("www", AAAA), 0);
    for (client, server, names) in [
        (&app, SHOP, "page page.blog web db db.br0"),
        (&page, SHOP, "app app.shop twin pool db"),
        (&scene.db, "10.0.0.1", "app page www www.shop"),
    ] {
        for name in names.split(' ') {
            told(client, server, (name, A), NXDOMAIN);
        }
    }
    told(&scene.db, "10.0.0.1", ("web", A), "10.0.0.5");
    told(&app, SHOP, ("6.0.0.10.in-addr.arpa", PTR), NXDOMAIN);
    told(&scene.db, "10.0.0.1", ("5.0.1.10.in-addr.arpa", PTR), NXDOMAIN);

    told(&safe, "10.3.0.1", ("pool", A), "10.1.0.5 10.2.0.6");
    told(&safe, "10.3.0.1", ("both", A), "10.3.0.7");
    told(&safe, "10.3.0.1", ("example.test", A), REFUSED);
    let both = scene.host.get_container("both");
    told(&both, "10.3.0.1", ("example.test", A), "192.0.2.7");

    // The host names the agent as its own first server.
    scene.set_resolv_conf("nameserver 10.0.0.1\nnameserver 127.0.0.2\n");
    told(&app, SHOP, ("db", A), NXDOMAIN);
    scene.set_resolv_conf("nameserver 127.0.0.2\n");
}

/// The two tenants' subnets differ, as they must in one container.
fn a_container_in_two_tenants_has_one_view(host: &Host) {
    host.netpipe("network add side --tenant mace --subnet 10.5.0.0/24").status(0);
    let (dual, aside) = (host.add_container("dual"), host.add_container("Aside"));
    for line in
        ["Aside net:side 10.5.0.5/24", "dual net:shop 10.1.0.9/24", "dual net:side 10.5.0.9/24"]
    {
        host.netpipe(format!("attach netns:{line}")).status(0);
    }
    for server in [SHOP, "10.5.0.1"] {
        told(&dual, server, ("aside", A), "10.5.0.5");
        told(&dual, server, ("app", A), "10.1.0.5");
        told(&dual, server, ("5.0.5.10.in-addr.arpa", PTR), "Aside.side");
        told(&dual, server, ("page", A), NXDOMAIN);
    }
    told(&aside, "10.5.0.1", ("app", A), NXDOMAIN);
    told(&host.get_container("app"), SHOP, ("aside", A), NXDOMAIN);
    // An address on a bridge does not prove the client's identity.
    host.netpipe("attach netns:dual br0 10.0.0.9/24").status(0);
    told(&dual, SHOP, ("db", A), "10.0.0.6");
    told(&dual, "10.0.0.1", ("db", A), "10.0.0.6");
    told(&dual, "10.0.0.1", ("app", A), NXDOMAIN);
    told(&dual, "10.0.0.1", ("5.0.1.10.in-addr.arpa", PTR), NXDOMAIN);
    host.netpipe("detach netns:dual eth2").status(0);
    told(&dual, SHOP, ("aside", A), NXDOMAIN);
    host.netpipe("network add flat --tenant mace --layer2 --subnet 10.6.0.0/24").status(0);
    host.netpipe("attach netns:dual net:flat 10.6.0.9/24 -i flat").status(0);
    told(&dual, "10.6.0.1", ("aside", A), "10.5.0.5");
    told(&dual, "10.6.0.1", ("app", A), NXDOMAIN);
}

fn the_command_knows_tenants(host: &Host) {
    let all = host.netpipe("dns www --json").status(0).json();
    let tenants = all.as_array().unwrap().iter().map(|one| &one["tenant"]);
    assert_eq!(tenants.collect::<Vec<_>>(), ["acme", "acme", "emca"]);
    assert_eq!(all[2]["alias_of"], "netns:page");
    let listed = host.netpipe("dns --tenant emca").status(0).out;
    assert!(listed.contains("served for emca at 10.1.0.1") && !listed.contains("app"), "{listed}");
    host.netpipe("dns app --tenant emca").status(4);
    host.netpipe("dns --tenant nobody").status(4).stderr_has("no such tenant: nobody");
}

fn both_libcs_find_them(host: &Host) {
    let directory = host.directory().display();
    std::fs::write(format!("{directory}/find.c"), libcs::GETADDRINFO_C_SOURCE).unwrap();
    host.sh(&format!("cd {directory} && gcc -o glibc find.c && musl-gcc -static -o musl find.c"));
    let line = format!(
        "cd {directory} && echo nameserver {SHOP} >app.conf && mount --bind app.conf /etc/resolv.conf && \
         for libc in glibc musl; do for name in twin pool example.test page; do ./$libc $name; done; done"
    );
    let (app, words) =
        (host.get_container("app"), ["--mount", "--propagation", "private", "sh", "-c", &line]);
    let found = TestCommand::new(app.namespaces(), "unshare", words).run();
    assert_eq!(found.status(0).out, "12101210");
}

fn the_agent_follows_the_router(host: &Host) {
    let (safe, page) = (host.get_container("safe"), host.get_container("page"));
    let mut open = connect_tcp(&page, SHOP);
    send(&mut open, &build_query("web", A));
    receive(&mut open);
    // The witness link vanishes with the namespace, which no socket of the agent's may keep alive.
    let delete = |tenant: &str, how: &str| {
        host.sh(&format!(
            "router=$(basename /run/netns/netpipe-{tenant}-*) && \
             ip link add witness type veth peer name witness netns $router && {how}"
        ));
    };
    let is_gone = "timeout 60 sh -c 'while ip link show witness; do sleep 0.02; done'";
    delete("emca", "ip netns del $router");
    host.sh(is_gone);
    // The agent also repairs the router, and may be faster.
    host.netpipe("check --repair");
    told(&page, SHOP, ("web", A), "10.1.0.5");

    host.netpipe("detach netns:page").status(0);
    delete("emca", "true");
    host.netpipe("network del blog").status(0);
    host.sh(is_gone);
    host.netpipe("detach netns:twin").status(0);
    told(&safe, "10.3.0.1", ("pool", A), "10.1.0.5");
}

#[test]
fn each_tenant_has_names_of_its_own() {
    let mut scene = Scene::new("nameserver 127.0.0.2\n");
    let options = "--listen-address=127.0.0.2 --local=/#/ --host-record=example.test,192.0.2.7 \
                   --txt-record=site.test,public";
    let _server = start_dnsmasq(&scene.host, options);
    populate(&scene.host);
    names_stay_within_their_tenant(&scene);
    a_container_in_two_tenants_has_one_view(&scene.host);
    the_command_knows_tenants(&scene.host);
    both_libcs_find_them(&scene.host);
    the_agent_follows_the_router(&scene.host);

    // Without the server, libc goes to its next server at once, also after the kernel's usual six replies.
    scene.agent.kill();
    super::process::wait_for_dns_exit(&scene.host);
    let app = scene.host.get_container("app");
    for server in [SHOP, "fd01::1"].repeat(10) {
        let socket = socket(&app, server, PATIENCE).unwrap();
        socket.send(&build_query("app", A)).unwrap();
        let failure = socket.recv(&mut [0; 512]).unwrap_err();
        assert_eq!(failure.kind(), std::io::ErrorKind::ConnectionRefused);
    }
}

#[test]
fn answers_omit_containers_in_a_vlan_that_reuses_the_bridges_subnet() {
    if !crate::support::needs("vlan_filtering") {
        return;
    }
    let scene = Scene::new("");
    for (name, words) in [
        ("a", "10.0.0.6/24 fd20::6/64 --vlan 20 --alias db"),
        ("b", "10.0.0.5/24 --vlan 20 --alias db"),
        ("routed", "10.30.0.5/24 --vlan 30"),
    ] {
        scene.host.add_container(name);
        let line = format!("attach netns:{name} br0 {words} --vlan-filtering");
        scene.host.netpipe(line).status(0);
    }
    for (question, answer) in [
        (("routed", A), "10.30.0.5"),
        (("db", A), "10.0.0.6"),
        (("db", AAAA), "0"),
        (("6.0.0.10.in-addr.arpa", PTR), "db.br0"),
    ] {
        told(&scene.web, "10.0.0.1", question, answer);
    }
}
