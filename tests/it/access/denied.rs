//! `denied`, and what `trace`, `metrics` and `graph` say about access lists.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::scene::AccessFixture;
use crate::dhcp::server::LoggingProcess;
use crate::dns::{build_a_query, start_dnsmasq};
use crate::fabric::scene::{FAILOVER_TIMEOUT, FabricFixture as Fabric};
use crate::support::poll::{until, until_within};
use crate::support::{RunOutput, needs};
use crate::tenants::sockets::{EchoClient, Protocol, REPLY_TIMEOUT};

/// The rows of `denied --json` as `FROM > TO PORT STATE: ENTRY`, sorted.
#[track_caller]
fn rows(run: RunOutput) -> Vec<String> {
    let all = run.status(0).json();
    let line = |row: &Value| {
        let [from, to, protocol, state, entry] =
            ["from", "to", "protocol", "state", "entry"].map(|it| row[it].as_str().unwrap());
        assert!(row["packets"].as_u64().unwrap() > 0, "{row}");
        let port = row["port"].as_u64().map(|port| format!("{port}/"));
        let trace = if row["only_trace"] == true { " trace" } else { "" };
        let port = port.unwrap_or_default();
        format!("{from} > {to} {port}{protocol} {state}{trace}: {entry}")
    };
    let mut rows = Vec::from_iter(all["traffic"].as_array().unwrap().iter().map(line));
    rows.sort();
    rows
}

#[track_caller]
fn denied(scene: &AccessFixture, args: &str) -> RunOutput {
    scene.host.netpipe(format!("denied {args}")).status(0)
}

/// A proxy, an application and a database, whose lists have each denied something.
fn shop() -> AccessFixture {
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    let ports = ["-p", "8080:80", "-p", "8081:81"];
    let list = ["--in", "80 from any, 81 from lan"];
    scene.attach("proxy", "shop", &[&ports[..], &list].concat());
    denied(&scene, "").stdout_has("nothing was denied in the last 24 hours");
    let lists = ["--in", "80 from proxy", "--out", "203.0.113.1:80"];
    scene.attach("api", "shop", &lists);
    scene.attach("db", "shop", &["--in", "80 from api", "--out", "none"]);
    scene.assert_reachability(
        "proxy api:80/tcp yes
         api db:80/tcp yes
         lan host:8081/tcp yes
         proxy db:80/tcp no
         api db:81/udp no
         db api:ping no
         world host:8081/tcp no
         host loopback:8081/tcp no
         db world:80/tcp no",
    );
    scene
}

fn the_metrics_count_lists_and_packets(scene: &AccessFixture) {
    let metrics = scene.host.netpipe("metrics").status(0).out;
    let value = |series: &str| {
        let start = format!("netpipe_access_{series} ");
        let value = metrics.lines().find_map(|line| line.strip_prefix(&start));
        value.and_then(|text| text.parse::<u64>().ok())
    };
    let containers = r#"containers{tenant="acme",list="in",mode="enforce"}"#;
    assert_eq!(value(containers), Some(3), "{metrics}");
    assert!(value(r#"denied_packets_total{tenant="acme",list="in"}"#) >= Some(9));
    assert!(value(r#"denied_packets_total{tenant="acme",list="out"}"#) >= Some(2));
    assert_eq!(value(r#"watched_packets_total{tenant="acme"}"#), Some(0));
}

fn the_graph_has_allowed_and_denied_paths(scene: &AccessFixture) {
    let graph = |args: &str| scene.host.netpipe(format!("graph --access {args}"));
    for format in ["svg", "dot", "mermaid"] {
        let drawn = graph(&format!("--format {format}")).status(0);
        drawn.stdout_has("81/udp denied").stdout_has("out: none");
    }
    let paths = &graph("--json").json()["tenants"][0];
    let name = |index: &Value| &paths["nodes"][index.as_u64().unwrap() as usize]["name"];
    let edge = |it: &Value| json!([name(&it["from"]), name(&it["to"]), it["state"], it["ports"]]);
    let edges = Vec::from_iter(paths["edges"].as_array().unwrap().iter().map(edge));
    for expected in [
        json!(["lan", "proxy", "allowed", ["81"]]),
        json!(["internet", "proxy", "denied", ["81"]]),
        json!(["api", "db", "allowed", ["80"]]),
        json!(["api", "203.0.113.1", "allowed", ["80"]]),
        json!(["proxy", "db", "denied", ["80"]]),
    ] {
        assert!(edges.contains(&expected), "{expected} in {paths}");
    }
    graph("--tenant nobody").status(4);
}

#[test]
fn denied_shows_each_blocked_path_until_allowed() {
    if !needs("nftables") {
        return;
    }
    let mut scene = shop();
    let of_db = [
        "api > db 81/udp denied: 81/udp from api",
        "db > 2001:db8:ff::1 80/tcp denied: [2001:db8:ff::1]:80",
        "db > 203.0.113.1 80/tcp denied: 203.0.113.1:80",
        "db > api icmp denied: db",
        "proxy > db 80/tcp denied: 80 from proxy",
    ];
    let of_proxy = [
        "2001:db8:ff::1 > proxy 81/tcp denied: 81 from 2001:db8:ff::1",
        "203.0.113.1 > proxy 81/tcp denied: 81 from 203.0.113.1",
        "host > proxy 81/tcp denied: 81 from host",
    ];
    let mut all = [&of_db[..], &of_proxy].concat();
    all.sort_unstable();
    assert_eq!(rows(denied(&scene, "--json")), all);
    assert_eq!(rows(denied(&scene, "db --json")), of_db);
    assert_eq!(rows(denied(&scene, "netns:db --json")), of_db);
    let table = denied(&scene, "").stderr("");
    let table = table.stdout_has("STATE   LIST         ALLOW WITH\n");
    table.stdout_has("denied  in of db     80 from proxy\n");
    let mistyped = scene.host.netpipe("denied prox").status(4);
    mistyped.stderr_has("did you mean `proxy`?");
    denied(&scene, "--suggest proxy").stdout_has("# denied so far: 81 from 2001:db8:ff::1, ");
    the_metrics_count_lists_and_packets(&scene);
    the_graph_has_allowed_and_denied_paths(&scene);

    scene.attach("db", "shop", &["--in", "80 81/udp from api proxy"]);
    assert_eq!(rows(denied(&scene, "db --json")), of_db[1..4]);

    let (db, api) = (scene.container("db"), scene.ips("api")[0]);
    let scan = db.namespaces().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    until("a list that is full is not named", || {
        (1..=600).for_each(|port| _ = scan.send_to(b"", (api, port)));
        let warnings = denied(&scene, "").err;
        warnings.contains("512 pairs or more for a list of `api`")
    });
}

#[test]
fn trace_names_the_list_and_its_probes_are_marked() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &["--in", "80 from api"]);
    scene.attach("db", "shop", &["-p", "8080:80"]);
    let lists = ["--in", "watch", "--out", "203.0.113.1:80, lan:8080"];
    scene.attach("api", "shop", &lists);
    scene.assert_reachability("api db:80/tcp yes");
    let trace = |args: &str| scene.host.netpipe(format!("trace {args}"));
    let of_db = "ends at router of acme: the list `in` of `db` on host `";
    for (ends, list, entry) in [
        ("netns:api netns:db:81", of_db, "81 from api"),
        ("host 127.0.0.1:8080", of_db, "80 from host"),
        ("netns:api 192.168.7.2:8080", of_db, "80 from internet"),
        ("netns:api 203.0.113.2:80", "`out` of `api`", "203.0.113.2:80"),
    ] {
        let run = trace(ends).status(1).stdout_has(list);
        run.stdout_has(&format!("add this entry to the list: {entry}\n"));
    }
    let found = trace("netns:api 203.0.113.1 --json").status(1).json();
    assert_eq!(found["access"]["entry"], "203.0.113.1", "{found}");
    assert!(found["notes"][0].as_str().unwrap().ends_with(": 80"));
    for to in ["netns:db:80", "203.0.113.1:80"] {
        let allowed = trace(&format!("netns:api {to}")).status(0);
        allowed.stdout_lacks("note");
    }
    let pinged = trace("netns:api netns:db").status(0);
    pinged.stdout_has("(the default of network `shop`) has only these ports from `api`: 80\n");
    let watched = trace("netns:db netns:api:80").status(0);
    watched.stdout_has("only `watch` lets that pass; the entry would be `80 from db`");

    let all = rows(denied(&scene, "--json"));
    let are_marked = all.iter().all(|row| row.contains(" trace: "));
    assert!(all.len() == 7 && are_marked, "{all:#?}");
    let suggested = denied(&scene, "--suggest api").stdout_has("netpipe.in: \"none\"\n");
    suggested.stdout_has("# left out, because only `netpipe trace` has sent it: ");
    scene.assert_reachability("db api:80/tcp yes");
    let suggested = denied(&scene, "--suggest api").stdout_lacks("  db:");
    suggested.stdout_has("netpipe.in: \"80 from db\"\n");
}

const SUGGESTED: &str = r#"# project shop
services:
  api:
    labels:
      netpipe.in: "80 from proxy"
      netpipe.out: "203.0.113.1:81, [2001:db8:ff::1]:81"
---
# tenant acme
services:
  db:
    labels:
      # port 7 stands for the pings of monitor
      netpipe.in: "81/udp from proxy, 7 from monitor, 80 from api"
      netpipe.out: "none"
  monitor:
    labels:
      netpipe.in: "none"
      netpipe.out: "none"
  proxy:
    labels:
      netpipe.in: "80 from lan"
      netpipe.out: "none"
"#;

#[test]
fn the_suggested_labels_allow_the_traffic_seen_and_nothing_else() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    denied(&scene, "").stdout_has("there is no access list");
    scene.add_network("shop", &["--in", "watch", "--out", "watch"]);
    scene.attach("proxy", "shop", &["-p", "8080:80", "-p", "8081:81"]);
    scene.attach("shop-api-1", "shop", &[]);
    scene.attach("shop-api-2", "shop", &[]);
    scene.attach("db", "shop", &["--in", "81/udp from proxy, watch"]);
    scene.attach("monitor", "shop", &[]);
    // As Docker's driver records the replicas of a Compose service.
    scene.host.rewrite_store_values(|value| {
        let is_replica = value.contains("\"netns_cookie\"") && value.contains("shop-api-");
        value.replacen(',', ",\"service\":\"api\",", is_replica.into())
    });
    scene.host.netpipe("check --repair").status(0);
    let seen = "lan host:8080/tcp yes
        proxy shop-api-1:80/tcp yes
        shop-api-2 db:80/tcp yes
        shop-api-1 world:81/tcp yes
        monitor db:ping yes
        proxy db:81/udp yes\n";
    scene.assert_reachability(seen);
    let watched = "api > db 80/tcp watched: 80 from api".to_owned();
    assert!(rows(denied(&scene, "api --json")).contains(&watched));
    let labels = denied(&scene, "--suggest").stdout(SUGGESTED).out;
    let lists = Vec::from_iter(labels.split('"').skip(1).step_by(2));
    let services = ["shop-api-1 shop-api-2", "db", "monitor", "proxy"];
    for (names, lists) in services.into_iter().zip(lists.chunks(2)) {
        for name in names.split(' ') {
            let start = ["attach", &format!("netns:{name}"), "net:shop"];
            let words = [&start[..], &["--in", lists[0], "--out", lists[1]]].concat();
            scene.host.netpipe(&words[..]).status(0);
        }
    }
    denied(&scene, "").stdout_has("nothing was denied");
    assert_eq!(denied(&scene, "--suggest --json").json()["suggestions"], serde_json::json!([]));
    denied(&scene, "--suggest db").stdout_has("# nothing to suggest");
    // A second override file must not take a service's lists away.
    denied(&scene, "--suggest shop").stdout_has(&format!("netpipe.in: \"{}\"", lists[0]));
    scene.assert_reachability(&format!(
        "{seen} shop-api-1 db:80/tcp yes
         world host:8080/tcp no
         lan host:8081/tcp no
         proxy db:80 no
         proxy shop-api-1:81 no
         monitor db:80 no
         db proxy:80 no
         db world:81 no
         shop-api-1 world:80 no
         shop-api-1 world2:81 no"
    ));
}

#[test]
fn dns_names_are_shown_suggested_and_traced() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.host.sh(&format!(
        "cd {} && echo nameserver 127.0.0.2 >resolv.conf && mount --bind resolv.conf /etc/resolv.conf",
        scene.host.directory().display()
    ));
    let records = "--listen-address=127.0.0.2 --local=/#/ \
        --host-record=api.test,203.0.113.1 --host-record=other.test,203.0.113.2";
    let _server = start_dnsmasq(&scene.host, records);
    scene.add_network("shop", &[]);
    scene.attach("box", "shop", &["--out", "api.test:80"]);
    scene.attach("new", "shop", &["--out", "watch"]);
    let agent =
        LoggingProcess::start(scene.host.command("agent").env("NETPIPE_LOG", "netpipe=info"));
    // One line for each gateway.
    (0..2).for_each(|_| drop(agent.wait_for_line("DNS is answered")));
    for (client, name) in [("box", "other.test"), ("new", "api.test")] {
        let client = scene.container(client);
        let socket = client.namespaces().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        socket.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
        socket.send_to(&build_a_query(1, name), "10.1.0.1:53").unwrap();
        socket.recv(&mut [0; 512]).unwrap();
    }
    scene.assert_reachability("new world:81/tcp yes");
    let expected = [
        "box > other.test dns denied: other.test",
        "new > 2001:db8:ff::1 81/tcp watched: [2001:db8:ff::1]:81",
        "new > api.test 81/tcp watched: api.test:81",
    ];
    assert_eq!(rows(denied(&scene, "--json")), expected);
    let suggested = denied(&scene, "--suggest").stdout_has(", api.test:81\"\n");
    let suggested = suggested.stdout_has("netpipe.out: \"api.test:80, other.test\"\n");
    suggested.stdout_has("# only the name was seen, so add the port: other.test\n");

    // The container itself has not looked this name up.
    let trace = |to: &str| scene.host.netpipe(format!("trace netns:box {to}"));
    trace("api.test:80").status(0);
    trace("203.0.113.1:80").status(0).stdout_lacks("note");
    for to in ["api.test:81", "other.test:80"] {
        let hint = format!("add this entry to the list: {to}\n");
        trace(to).status(1).stdout_has(&hint);
    }
}

#[test]
fn denied_queries_every_fabric_host_and_names_unreachable_ones() {
    if !needs("nftables") || !needs("vxlan") {
        return;
    }
    let fabric = Fabric::with_joined_hosts(2, 2, "");
    fabric.add_tenant_network(1, "shop", "");
    let (web, db) = (fabric.start_container(1, "shop", 5), fabric.start_container(2, "shop", 6));
    web.assert_reaches(&db);
    fabric.host(2).add_container("api");
    fabric.run_until_ok(2, "attach netns:api net:shop 10.1.0.7/24 -p 8080:80 --in none");
    fabric.run_until_ok(2, "attach netns:shop-6 net:shop --in none --out none");
    assert_eq!(web.query_responder_name(db.ips[0]), None);
    let (outside, wait) = (SocketAddr::from(([192, 0, 1, 1], 80)), Duration::from_secs(1));
    assert!(
        EchoClient::connect(db.container.namespaces(), Protocol::Tcp, None, outside, wait).is_err()
    );
    for (to, entry) in [("shop-6:80", "80 from shop-5"), ("192.0.2.2:8080", "80 from 192.0.1.2")] {
        let found = fabric.run_until_store_responds(1, &format!("trace netns:shop-5 {to} --json"));
        let found = found.status(1).json();
        let access = ["host", "list", "entry"].map(|field| found["access"][field].as_str());
        assert_eq!(access, ["h2", "in", entry].map(Some), "{found}");
    }
    let expected = [
        "192.0.1.2 > api 80/tcp denied trace: 80 from 192.0.1.2",
        "shop-5 > shop-6 7/tcp denied: 7 from shop-5",
        "shop-5 > shop-6 80/tcp denied trace: 80 from shop-5",
        "shop-6 > 192.0.1.1 80/tcp denied: 192.0.1.1:80",
    ];
    let mark = || fabric.run_until_ok(1, "kv get /netpipe/v1/marks/h2").out;
    let before = mark();
    for host in [1, 2] {
        until_within(FAILOVER_TIMEOUT, "rows are missing", || {
            let all = rows(fabric.netpipe(host, "denied --json"));
            (all == expected).ok_or(all)
        });
    }
    // A host's mark has to agree with its journal, which leaves out health requests and responses.
    assert!(!before.is_empty() && mark() == before);
    until_within(FAILOVER_TIMEOUT, "the drawing lacks the other host's paths", || {
        let drawn = fabric.netpipe(1, "graph --access --format mermaid").out;
        drawn.contains("|\"7 denied\"|").ok_or(drawn)
    });

    fabric.stop_agent(2, Signal::SIGKILL);
    let run = fabric.netpipe(1, "denied --suggest").status(0);
    run.stderr_has("host `h2` ").stdout_has("# incomplete: host `h2` ");
    fabric.kill_host_processes(1);
    fabric.kill_host_processes(2);
    let run = fabric.netpipe(2, "denied").status(0);
    let run = run.stderr_has("host `h1` was not queried, because the store does not respond");
    run.stdout_has("in of shop-6").stdout_has("192.0.1.1:80\n");
}
