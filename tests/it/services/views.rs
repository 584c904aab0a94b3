//! Services in `service list` and `show`, `trace`, `graph`, `events`, the metrics and `doctor`.

use std::net::{SocketAddr, TcpListener};

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::access::scene::AccessFixture;
use crate::fabric::scene::{FAILOVER_TIMEOUT, FabricFixture as Fabric, NAME_ECHO_PORT};
use crate::support::poll::until_within;
use crate::support::{Container, needs};
use crate::tenants::sockets::{EchoClient, Protocol, REPLY_TIMEOUT};

/// Opens a connection that has carried data.
fn hold(from: &Container, protocol: Protocol, address: &Value, port: u16) -> (EchoClient, String) {
    let to = SocketAddr::new(address.as_str().unwrap().parse().unwrap(), port);
    let client = EchoClient::connect(from.namespaces(), protocol, None, to, REPLY_TIMEOUT).unwrap();
    let (name, _) = client.round_trip("who").unwrap();
    (client, name)
}

/// These fields of each backend.
fn backends(service: &Value, fields: &[&str]) -> Value {
    let all = service["backends"].as_array().into_iter().flatten();
    all.map(|one| Value::from_iter(fields.iter().map(|field| one[field].clone()))).collect()
}

/// A client `web`, and the backends `a` and `b` of the service `api`, which share a port.
fn scene() -> AccessFixture {
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.host.netpipe("service list").status(0).stdout("");
    scene.attach("web", "shop", &[]);
    let backend = ["-i", "eth0", "--service", "api", "-p", "8080:80"];
    scene.attach("a", "shop", &backend);
    scene.attach("b", "shop", &[&backend[..], &["--in", "80 from any"]].concat());
    scene
}

#[test]
fn one_host_shows_its_services_without_an_agent() {
    if !needs("nftables") {
        return;
    }
    let mut scene = scene();
    let show =
        |scene: &AccessFixture| scene.host.netpipe("service show API --json").status(0).json();
    let api = show(&scene);
    assert_eq!((&api["tenant"], &api["ports"]), (&json!("acme"), &json!(["8080:80/tcp"])));
    let idle = json!([["netns:a", "healthy", 0], ["netns:b", "healthy", 0]]);
    assert_eq!(backends(&api, &["target", "state", "connections"]), idle);
    assert_eq!(scene.host.netpipe("service list --json").json(), json!([api]));

    let (client, name) = hold(&scene.container("web"), Protocol::Tcp, &api["addresses"][1], 80);
    let counts = json!(["a", "b"].map(|it| [u8::from(it == name)]));
    assert_eq!(backends(&show(&scene), &["connections"]), counts);
    let metrics = scene.host.netpipe("metrics").status(0);
    metrics
        .stdout_has(r#"netpipe_service_backends{tenant="acme",service="api",state="healthy"} 2"#)
        .stdout_has(&format!(r#"service="api",target="netns:{name}",ifname="eth0"}} 1"#))
        .stdout_has("netpipe_host_drained 0");
    drop(client);
    until_within(REPLY_TIMEOUT, "a closed connection counts", || {
        backends(&show(&scene), &["connections"]) == json!([[0], [0]])
    });

    let host = &scene.host;
    let address = api["address"].as_str().unwrap();
    host.netpipe("service list").stdout_has(address).stdout_has("netns:b");
    host.netpipe("show netns:a").stdout_has(&format!("api {address}"));
    let own = &host.netpipe("list netns:a --json").json()[0];
    assert_eq!((&own["services"], &own["backend"]), (&json!(["api"]), &json!("healthy")));
    for format in ["svg", "dot", "mermaid"] {
        let drawing = host.netpipe(format!("graph --format {format}")).status(0);
        drawing.stdout_has("service api: healthy").stdout_has("2 of 2 healthy").stdout_has(address);
    }
    host.netpipe("graph --access --format dot").stdout_has("service api");
    host.netpipe("service show apj").status(4).stderr_has("did you mean `api`");
    host.netpipe("service list --tenant nobody").status(4);

    scene.add_network("lab", &["--tenant", "other"]);
    scene.attach("c", "lab", &["--service", "api"]);
    let host = &scene.host;
    host.netpipe("service show api").status(2).stderr_has("acme, other");
    host.netpipe("service show api --tenant other").stdout_has("netns:c").stdout_lacks("netns:a");
    accepts_the_names_of_top(host);
}

fn accepts_the_names_of_top(host: &crate::support::Host) {
    for command in ["service show", "service list", "show", "list", "check", "stats"] {
        let run = host.netpipe(format!("{command} api.other")).status(0);
        run.stdout_has("netns:c").stdout_lacks("netns:a");
    }
    host.netpipe("service show api.lab").stdout_has("netns:c");
    host.netpipe("denied api.other").status(0);
    host.netpipe("trace netns:a api.acme").stdout_has("reaches");
    host.netpipe("service show api.nobody").status(4);
    host.netpipe("service show api.other --tenant acme").status(4);
    host.netpipe("service show 80").status(2);
}

#[test]
fn a_trace_examines_each_backend() {
    if !needs("nftables") {
        return;
    }
    let scene = scene();
    let host = &scene.host;
    let found = host.netpipe("trace netns:web api:80 --json").status(0).json();
    assert_eq!(
        (&found["to"], &found["service"]["service"]),
        (&json!("service api"), &json!("api"))
    );
    assert_eq!(found["others"].as_array().unwrap().len(), 5, "{found}");
    let address = found["address"].as_str().unwrap();
    scene.container("b").sh("ip link set lo up");
    host.netpipe(format!("trace netns:b {address}:81")).status(0);
    host.netpipe("trace netns:web api").status(0);
    host.netpipe("trace host api:80").stderr_has("`api` is a service of tenant `acme`");
    host.netpipe("trace host host:8080").status(0).stdout_has("service api, 2 of 2 healthy");
    let denied = host.netpipe("trace netns:web api:81").status(1);
    denied.stdout_has("the list `in` of `b`").stdout_has("reaches: netns:web to netns:a");

    // Nobody records that these links are gone.
    scene.container("b").sh("ip link del eth0");
    host.netpipe("service show api").stdout_has("1 of 2 healthy").stdout_has("stopped");
    let outdated = host.netpipe("trace netns:web api:80").status(1);
    outdated.stdout_has("but the healthy backends are 10.1.0.11");
    host.netpipe("detach netns:b").status(0);
    host.netpipe("host drain --no-wait").status(0);
    for to in ["netns:web api:80", "host host:8080"] {
        let refused = host.netpipe(format!("trace {to}")).status(1);
        refused
            .stdout_has("service `api` has no healthy backend (1 drained)")
            .stdout_has("proof: the connection was refused");
    }
    let doctor = host.netpipe("doctor");
    doctor.stdout_has("service `api` of tenant `acme`").stdout_has("is drained");
    host.netpipe("metrics")
        .stdout_has(r#"state="healthy"} 0"#)
        .stdout_has("netpipe_host_drained 1");
}

#[test]
fn service_views_include_connections_on_other_hosts() {
    if !needs("nftables") {
        return;
    }
    let scene = Fabric::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "shop", "");
    let (web, backend) = (scene.start_container(2, "shop", 5), scene.start_container(1, "shop", 6));
    let own = scene.start_container(2, "shop", 7);
    scene.run_until_ok(1, "attach netns:shop-6 net:shop 10.1.0.6/24 --service api");
    web.assert_reaches(&backend);
    until_within(FAILOVER_TIMEOUT, "the trace fails", || {
        scene.netpipe(2, "trace netns:shop-5 api:7").into_result()
    });
    let api = scene.run_until_ok(2, "service show api --json").json();
    let (tcp, _) = hold(&web.container, Protocol::Tcp, &api["address"], NAME_ECHO_PORT);
    let (udp, _) = hold(&web.container, Protocol::Udp, &api["address"], NAME_ECHO_PORT);
    let shows = |wanted: Value| {
        until_within(FAILOVER_TIMEOUT, "the backends differ", || {
            let _ = udp.send_line("again");
            let run = scene.netpipe(2, "service list api --json");
            let found: Value = serde_json::from_str(&run.out).unwrap_or_default();
            let found = backends(&found[0], &["host", "state", "connections"]);
            if found == wanted { Ok(run) } else { Err(run) }
        })
    };
    shows(json!([["h1", "healthy", 2]]));
    drop(tcp);
    until_within(FAILOVER_TIMEOUT, "no event is counted", || {
        scene.run_until_ok(2, "agent status --json").json()["events"]["backend"] == 1
    });

    // A port on every host, which a program has on h2.
    let holder = scene.host(2).namespaces().run(|| TcpListener::bind("[::]:8443")).unwrap();
    scene.run_until_ok(
        1,
        "attach netns:shop-6 net:shop 10.1.0.6/24,fd00:10:1::6/64 --service api -p fabric:8443:7",
    );
    until_within(FAILOVER_TIMEOUT, "the conflict is not shown", || {
        let run = scene.run_until_ok(1, "service show api");
        run.out.contains("port 8443/tcp is taken on host `h2`").ok_or(run)
    });
    let taken = scene.run_until_store_responds(2, "trace host host:8443").status(1);
    taken.stdout_has("port 8443 does not lead to service `api` here");
    drop(holder);
    scene.run_until_ok(2, "check --repair");
    scene.run_until_ok(2, "trace host host:8443").stdout_has("service api, 1 of 1 healthy");

    // An announced address keeps its line and its fields.
    scene.run_until_ok(1, "kv put services/old/10.9.0.1:80/1 x");
    let both = scene.run_until_ok(2, "service list");
    assert!(both.out.starts_with("old 10.9.0.1:80\n\nSERVICE"), "{}", both.out);
    let announced = json!([{"service": "old", "address": "10.9.0.1:80"}]);
    assert_eq!(scene.run_until_ok(2, "service list old --json").json(), announced);

    scene.run_until_ok(2, "attach netns:shop-7 net:shop 10.1.0.7/24 --service db");
    scene.stop_agent(2, Signal::SIGKILL);
    let silent = scene.run_until_ok(1, "service show db").stdout_has("unknown");
    silent.stderr_has("host `h2` does not respond");

    // The store ends with the agent of its only voter. The copy and the saved mesh still have both services.
    scene.start_agent(2);
    until_within(FAILOVER_TIMEOUT, "the backend is not saved", || {
        let saved = std::fs::read(scene.fabric_file_path(2, "mesh.json")).unwrap_or_default();
        let saved: Value = serde_json::from_slice(&saved).unwrap_or_default();
        saved["services"]["backends"][0]["owner"]["host"] == "h1"
    });
    scene.stop_agent(1, Signal::SIGTERM);
    until_within(FAILOVER_TIMEOUT, "the copy is not used", || {
        let run = scene.netpipe(2, "service list");
        let has_both = run.out.contains(&own.name) && run.out.contains(&backend.name);
        let is_warned = run.err.contains("the store is not responding");
        (has_both && is_warned).ok_or(run)
    });
}
