//! The label `netpipe.discovery` on Docker's containers.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;

use serde_json::Value;

use super::access::{docker, netpipe, remove_all_containers, set_up_devices};
use super::engine::skip_unless_docker_28;
use super::network::DriverFixture;
use super::tenants::{add_network, run_in_new_container, start_fixture};
use crate::support::poll::until;
use crate::support::{Namespaces, needs};
use crate::tenants::sockets::REPLY_TIMEOUT;

const ASKS: &str = "-l netpipe.discovery=true";
const LIST: &str = "wget -qO- 127.0.0.11:2375/containers/json";

/// A health check that passes while the container has the file /ok.
const CHECK: &str = "--health-cmd 'test -e /ok' --health-interval 100ms --health-retries 1";

#[track_caller]
fn does(site: &DriverFixture, line: &str) -> String {
    docker(site, line).status(0).out.trim().to_owned()
}

/// Returns the container's network namespace.
#[track_caller]
fn start(site: &DriverFixture, name: &str, options: &str) -> Namespaces {
    let own = format!("--name {name} --stop-timeout 0");
    does(site, &format!("run -d {own} {options} local/busybox httpd -f -r top-secret"));
    namespace(site, name)
}

fn namespace(site: &DriverFixture, name: &str) -> Namespaces {
    let pid = does(site, &format!("inspect -f {{{{.State.Pid}}}} {name}"));
    let keeper = site.engine.url["unix://".len()..].replace("docker.sock", "keeper");
    let keeper = std::fs::read_to_string(keeper).unwrap();
    Namespaces::open(&format!("/proc/{}/root/proc/{pid}/ns/net", keeper.trim()))
}

fn connect(asker: &Namespaces) -> std::io::Result<TcpStream> {
    let stream = asker.run(|| TcpStream::connect("127.0.0.11:2375"))?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT)).map(|()| stream)
}

/// The whole response to a request, which is a method, a path and any headers.
fn exchange(mut stream: impl std::io::Read + std::io::Write, line: &str, headers: &str) -> String {
    write!(stream, "{line} HTTP/1.0\r\n{headers}\r\n").unwrap();
    let mut text = String::new();
    let _ = stream.read_to_string(&mut text);
    text
}

#[track_caller]
fn json(response: &str) -> Value {
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.contains(" 200 OK"), "{response}");
    serde_json::from_str(body).unwrap()
}

/// Only the connection is repeated, so the first answer must be right.
#[track_caller]
fn get(asker: &Namespaces, path: &str) -> Value {
    json(&exchange(until(path, || connect(asker)), &format!("GET {path}"), ""))
}

fn names(list: &Value) -> String {
    let all = list.as_array().unwrap().iter();
    let all = all.map(|it| &it["Names"][0].as_str().unwrap()[1..]);
    Vec::from_iter(BTreeSet::from_iter(all)).join(" ")
}

#[track_caller]
fn comes_to_list(asker: &Namespaces, wanted: &str) {
    until(wanted, || {
        let found = names(&get(asker, "/containers/json?all=1"));
        (found == wanted).ok_or(found)
    });
}

fn is_stored(site: &DriverFixture, text: &str) -> bool {
    site.host.dump_store().iter().any(|(_, value)| value.contains(text))
}

/// Asserts that each field of discovery's response has the same type in the engine's, unless either
/// is null.
#[track_caller]
fn has_the_shape(own: &Value, engines: &Value, path: &str) {
    match (own, engines) {
        (Value::Object(fields), Value::Object(others)) => {
            // On netpipe's networks, Docker itself leaves the exposed ports out.
            for (name, own) in fields.iter().filter(|(name, _)| *name != "Ports") {
                let other =
                    others.get(name).unwrap_or_else(|| panic!("Docker has no {path}.{name}"));
                has_the_shape(own, other, &format!("{path}.{name}"));
            }
        }
        (_, Value::Null) => {}
        _ => assert_eq!(std::mem::discriminant(own), std::mem::discriminant(engines), "{path}"),
    }
}

fn answers_like_the_engine(site: &DriverFixture, asker: &Namespaces) {
    let both = |path: &str| {
        let socket = UnixStream::connect(&site.engine.url["unix://".len()..]).unwrap();
        let path = format!("/v1.47{path}");
        (get(asker, &path), json(&exchange(socket, &format!("GET {path}"), "")))
    };
    for filters in [
        r#"{"label":["app=shop","netpipe.service"]}"#,
        r#"{"label":{"app=shop":true,"other":true}}"#,
        r#"{"name":["^/w.b$","^proxy"]}"#,
        r#"{"network":["shop"],"health":["none"],"status":["running"]}"#,
        r#"{"health":["healthy"],"ancestor":["local/busybox"]}"#,
    ] {
        let encoded = String::from_iter(filters.bytes().map(|byte| format!("%{byte:02x}")));
        let (own, engines) = both(&format!("/containers/json?filters={encoded}"));
        assert_eq!(names(&own), names(&engines), "{filters}");
    }
    let (own, engines) = both("/containers/json?filters=%7B%22name%22:[%22web%22]%7D");
    has_the_shape(&own[0], &engines[0], "list");
    assert_eq!(own[0]["Created"], engines[0]["Created"]);
    let (own, engines) = both("/containers/web/json");
    has_the_shape(&own, &engines, "inspect");
    let link = "/NetworkSettings/Networks/shop";
    let of_link = ["IPAddress", "IPPrefixLen", "MacAddress"].map(|it| format!("{link}/{it}"));
    let others = [
        "/Id",
        "/Name",
        "/Image",
        "/Config/Image",
        "/Config/Labels",
        "/Config/ExposedPorts",
        "/State/Health/Status",
    ];
    for field in of_link.iter().map(String::as_str).chain(others) {
        assert_eq!(own.pointer(field).unwrap(), engines.pointer(field).unwrap(), "{field}");
    }
    assert_eq!(own.pointer(&format!("{link}/NetworkID")), Some(&get(asker, "/networks")[0]["Id"]));
    let (own, engines) = both(&format!("/images/{}/json", &own["Image"].as_str().unwrap()[7..]));
    assert_eq!(own["RepoTags"][0], "local/busybox:latest");
    assert_eq!(own["Id"], engines["Id"]);
    for path in ["/version", "/info", "/networks/shop"] {
        let (own, engines) = both(path);
        has_the_shape(&own, &engines, path);
    }
}

fn gives_nothing_away(site: &DriverFixture, asker: &Namespaces, web: &Namespaces) {
    let paths =
        ["/containers/json?all=1", "/containers/web/json", "/networks", "/networks/shop", "/info"];
    for text in paths.map(|path| get(asker, path).to_string()) {
        assert!(!text.contains("secret") && !text.contains("10.2.0."), "{text}");
    }
    assert!(!is_stored(site, "top-secret"));
    let long = format!("X: {}\r\n", "x".repeat(20_000));
    for (line, headers, status) in [
        ("GET /containers/db/json", "", "404"),
        ("GET /networks/secret", "", "404"),
        ("GET /containers/web/logs", "", "404"),
        ("POST /containers/web/kill", "", "403"),
        ("GET /containers/json", "X-Forwarded-For: 192.0.2.7\r\n", "403"),
        ("GET /containers/json", &long, "431"),
    ] {
        let response = exchange(connect(asker).unwrap(), line, headers);
        assert_eq!(response.split(' ').nth(1), Some(status), "{line}: {response}");
    }
    let held = Vec::from_iter((0..64).map(|_| connect(asker).unwrap()));
    let refusal = exchange(connect(asker).unwrap(), "GET /_ping", "");
    assert!(refusal.contains(" 429 ") && refusal.contains("64 connections"), "{refusal}");
    drop(held);
    until("a place is free", || {
        exchange(connect(asker).unwrap(), "GET /_ping", "").ends_with("\r\nOK")
    });
    assert!(connect(web).is_err());

    does(site, "commit -c 'LABEL netpipe.discovery=true' db local/asking");
    does(site, "run -d --name pretender --network secret --stop-timeout 0 local/asking sleep 999");
    site.agent.wait_for_line("`pretender`: its label `netpipe.discovery` has no effect");
    docker(site, &format!("exec pretender {LIST}")).status(1).stderr_has("refused");
    let large = format!("-l large={}", "x".repeat(70_000));
    start(site, "large", &format!("--network shop {large}"));
    site.agent.wait_for_line("does not list container `large`");
    netpipe(site, "doctor").stdout_has("discovery does not list `large`");
    start(site, "outside", ASKS);
    site.agent.wait_for_line("`outside`: its label netpipe.discovery has no effect");
    does(site, "rm -f pretender large outside");
}

/// Opens connections that each carry a request and its response, and in two cases the next request
/// at once. Returns both ends.
fn reused_connections(asker: &Namespaces, web: &Namespaces, ip: &str) -> impl Sized + use<> {
    let listener = web.run(|| TcpListener::bind("0.0.0.0:81")).unwrap();
    let all = [&[9, 9][..], &[9, 9, 9], &[9, 9, 4000]].map(|sizes| {
        let client = asker.run(|| TcpStream::connect((ip, 81))).unwrap();
        let mut ends = [client, listener.accept().unwrap().0];
        for size in sizes {
            let mut data = vec![0; *size];
            ends[0].write_all(&data).unwrap();
            ends[1].read_exact(&mut data).unwrap();
            ends.reverse();
        }
        ends
    });
    (listener, all)
}

/// A discovery client keeps idle connections, and some whose request has no response yet.
fn only_a_request_holds_up_a_drain(site: &DriverFixture, asker: &Namespaces) {
    let link = &get(asker, "/containers/web/json")["NetworkSettings"]["Networks"]["shop"];
    let server = (link["IPAddress"].as_str().unwrap(), 80);
    let web = namespace(site, "web");
    // The router forgets the connections after a second.
    let sysctl = "cd /run/netns; ip netns exec netpipe-acme-* busybox sysctl";
    let key = "net.netfilter.nf_conntrack_tcp_timeout_established";
    let usual = site.host.sh(&format!("{sysctl} -n {key}"));
    site.host.sh(&format!("{sysctl} -w {key}=1"));
    let [idle, mut busy] = [(); 2].map(|()| asker.run(|| TcpStream::connect(server)).unwrap());
    busy.write_all(b"GET /").unwrap();
    let _reused = reused_connections(asker, &web, server.0);
    let failed = netpipe(site, "host drain --timeout 11").status(1);
    site.host.sh(&format!("{sysctl} -w {key}={usual}"));
    // This write makes the router track the connection again, so that a reset passes.
    busy.write_all(b"x").unwrap();
    failed.stderr_has("within 11 s: 3 connections are open").stderr_has("raise --timeout");
    let closed = netpipe(site, "host drain --timeout 0 --close --json").status(0);
    assert_eq!(closed.json()["closed"], 3);
    assert!(busy.write_all(b"x").is_err());
    let answer = exchange(idle, "GET /", "");
    assert!(answer.starts_with("HTTP/1."), "{answer}");
    netpipe(site, "host drain --undo").status(0);
}

#[test]
fn discovery_lists_only_ready_containers_in_the_clients_networks() {
    if !needs("nftables") {
        return;
    }
    skip_unless_docker_28();
    let mut site = start_fixture();
    add_network(&site, "shop --tenant acme --subnet 10.1.0.0/24");
    add_network(&site, "secret --tenant acme --subnet 10.2.0.0/24");
    add_network(&site, "blog --tenant globex --subnet 10.3.0.0/24");
    set_up_devices(&site);
    let secrets = "-e KEY=top-secret -v /top-secret -l app=shop -l netpipe.service=web";
    let web = start(
        &site,
        "web",
        &format!("--network shop --network secret --expose 80 {secrets} {CHECK}"),
    );
    start(&site, "db", "--network secret -l app=top-secret");
    start(&site, "www", "--network none --device netpipe/net=blog -l app=blog");
    does(&site, "exec web touch /ok");
    until("web is healthy", || netpipe(&site, "dns tasks.web").into_result());
    assert!(!is_stored(&site, "\"app\""));

    // The first instruction gets a complete list, also if a list `out` closes Docker's DNS server.
    let guarded = format!("--name once --network shop -l netpipe.out=none {ASKS}");
    assert_eq!(names(&run_in_new_container(&site, &guarded, LIST).status(0).json()), "once web");
    let asker = start(&site, "proxy", &format!("--network shop {ASKS}"));
    comes_to_list(&asker, "proxy web");
    answers_like_the_engine(&site, &asker);
    gives_nothing_away(&site, &asker, &web);

    let mut events = connect(&asker).unwrap();
    let filters =
        "%7B%22container%22:[%22web%22],%22event%22:[%22start%22,%22die%22,%22health_status%22]%7D";
    write!(events, "GET /events?filters={filters} HTTP/1.0\r\n\r\n").unwrap();
    let mut lines = BufReader::new(events).lines().map(Result::unwrap);
    lines.find(String::is_empty).unwrap();
    let (left, joined) = (&["die"][..], &["start", "health_status: healthy"][..]);
    for (line, actions) in [
        ("exec web rm /ok", &["health_status: unhealthy", "die"][..]),
        ("exec web touch /ok", joined),
        ("netpipe host drain --no-wait", left),
        ("netpipe host drain --undo", joined),
        ("kill -s INT web", left),
        ("restart web", joined),
    ] {
        match line.strip_prefix("netpipe ") {
            Some(line) => netpipe(&site, line).status(0),
            None => docker(&site, line).status(0),
        };
        for action in actions {
            let event: Value = serde_json::from_str(&lines.next().unwrap()).unwrap();
            assert_eq!(event["Action"], *action, "{line}");
        }
        let listed = names(&get(&asker, "/containers/json"));
        assert_eq!(listed.contains("web"), actions == joined, "{line}");
    }

    only_a_request_holds_up_a_drain(&site, &asker);
    does(&site, "network connect blog proxy");
    comes_to_list(&asker, "proxy web www");
    site.restart_agent("");
    assert_eq!(names(&get(&asker, "/containers/json")), "proxy web www");
    let hooked =
        start(&site, "hooked", &format!("--network none --device netpipe/net=blog {ASKS}"));
    comes_to_list(&hooked, "hooked proxy www");
    netpipe(&site, "check").status(0);

    drop((asker, hooked));
    does(&site, "rm -f proxy hooked");
    until("the labels leave the store", || !is_stored(&site, "\"app\""));
    remove_all_containers(&site);
}

#[test]
fn discovery_lists_sidecars_and_on_request_unhealthy_containers() {
    if !needs("nftables") {
        return;
    }
    skip_unless_docker_28();
    let mut site = start_fixture();
    add_network(&site, "shop");
    start(&site, "vpn", "--network shop -p 8080:80");
    let sidecar = "run -d --network container:vpn --stop-timeout 0";
    does(&site, &format!("{sidecar} --name app {CHECK} local/busybox"));
    let asker = start(&site, "proxy", &format!("--network shop {ASKS}"));
    let list = |query: &str| names(&get(&asker, &format!("/containers/json?{query}")));
    let only = |name, value| list(&format!("filters=%7B%22{name}%22:[%22{value}%22]%7D"));
    comes_to_list(&asker, "app proxy vpn");
    until("app fails", || only("health", "unhealthy") == "app");
    assert_eq!(list("all=0"), "proxy vpn");
    let [app, vpn] = ["app", "vpn"].map(|it| get(&asker, &format!("/containers/{it}/json")));
    assert_eq!(app["State"]["Health"]["Status"], "unhealthy");
    let mode = does(&site, "inspect -f {{.HostConfig.NetworkMode}} app");
    assert_eq!(app["HostConfig"]["NetworkMode"], mode);
    let links = "/NetworkSettings/Networks/shop";
    assert_eq!(app.pointer(links).unwrap()["IPAddress"], "");
    assert_eq!(list("all=1&filters=%7B%22status%22:[%22running%22]%7D"), "proxy vpn");

    does(&site, "exec app touch /ok");
    does(&site, &format!("{sidecar} --name late local/busybox"));
    until("all are ready", || list("") == "app late proxy vpn");
    let app = get(&asker, "/containers/app/json");
    assert_eq!(app.pointer(links).unwrap(), vpn.pointer(links).unwrap());
    assert_eq!(only("publish", "8000-8080"), "vpn");
    assert_eq!(only("publish", "8080/udp"), "");

    site.agent.kill();
    does(&site, "rm -f late");
    site.restart_agent("");
    until("only late goes", || {
        let all = list("");
        assert!(all.contains("app"), "{all}");
        all == "app proxy vpn"
    });
    // The sidecar stays in the former namespace.
    does(&site, "restart vpn");
    comes_to_list(&asker, "proxy vpn");
    does(&site, "restart app");
    comes_to_list(&asker, "app proxy vpn");
    does(&site, "rm -f app");
    comes_to_list(&asker, "proxy vpn");
    remove_all_containers(&site);
}
