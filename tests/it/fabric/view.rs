//! `ls`, `tenant`, `doctor`, `check` and `trace` see all hosts.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::support::poll::until_within;
use crate::support::{Container, RunOutput};
use crate::tenants::sockets::EchoServers;

/// A name as long as Compose's get.
const REPLICA: &str = "customer-portal-background-worker";

fn attached(scene: &FabricFixture, number: usize, name: &str, words: &str) -> Container {
    let container = scene.host(number).add_container(name);
    scene.run_until_ok(number, &format!("attach netns:{name} {words}"));
    container
}

/// The fields of the output line whose first field is `first`.
#[track_caller]
fn line<'a>(run: &'a RunOutput, first: &str) -> Vec<&'a str> {
    let mut all = run.out.lines().map(|it| Vec::from_iter(it.split_whitespace()));
    let found = all.find(|fields| fields.first() == Some(&first));
    found.unwrap_or_else(|| panic!("no line for {first} in\n{}", run.out))
}

fn lists(scene: &FabricFixture) {
    let (one, two) = (format!("netns:{REPLICA}-1"), format!("netns:{REPLICA}-2"));
    scene.run_until_ok(1, "ls").stdout_lacks(&two).stdout_lacks("HOST");
    let all = scene.run_until_ok(1, "ls --all-hosts --tenant acme").stderr("");
    let expected = "h2 eth1 net:acme 10.1.0.7/24 acme active - acme 8081:80/tcp app";
    assert_eq!(line(&all, &two)[1..].join(" "), expected);
    assert_eq!(line(&all, &one)[7], "up");
    all.stdout_lacks("namesake");
    let only = scene.run_until_ok(3, &format!("ls --all-hosts --json {two}")).json();
    assert_eq!(only.as_array().unwrap().len(), 1);
    let fields = ["host", "kernel", "publish"].map(|name| &only[0][name]);
    assert_eq!(json!(fields), json!(["h2", "unknown", ["8081:80/tcp"]]));

    let shown = scene.run_until_ok(3, "tenant show acme");
    let summary = line(&shown, "acme");
    assert_eq!(summary[2..4], ["3", "1"]);
    assert_eq!(summary[6..], ["elsewhere", "h1,h2"]);
    assert_eq!(line(&shown, &two)[4..], ["8081:80/tcp", "h2"]);
    assert_eq!(line(&scene.run_until_ok(3, "tenant ls"), "unused")[6], "idle");
    let acme = scene.run_until_ok(1, "tenant show acme --json").json();
    assert_eq!(acme["attachments"].as_array().unwrap().len(), 2);
    let other = &acme["other_hosts"][0];
    let fields = ["host", "agent", "ports"].map(|name| &other[name]);
    assert_eq!(json!(fields), json!(["h2", true, ["8081:80/tcp"]]));

    for (command, whole) in [
        ("ls --all-hosts", &*two),
        ("ls --all-hosts", "8081:80/tcp"),
        ("tenant show acme", &two),
        ("tenant ls", "h1,h2"),
        ("ip ls", &two),
        ("network ls", "10.1.0.0/24"),
        ("dns", &format!("{REPLICA}-2")),
        ("fabric status", "192.0.2.2"),
    ] {
        let run = scene.call(1, command).env("COLUMNS", "80").run();
        let text = run.stdout_has(whole).out;
        let fits = text.lines().all(|line| line.chars().count() <= 80);
        assert!(fits, "{command}:\n{text}");
    }
}

fn traces(scene: &FabricFixture, replicas: &[Container; 2]) {
    let mut servers = EchoServers::default();
    let mut serve = |nth: usize| {
        let at = "0.0.0.0:80".parse().unwrap();
        servers.add("app", replicas[nth].namespaces(), at);
    };
    scene
        .run_until_ok(1, "trace netns:client app")
        .stdout_has("reached: 2 of 2 addresses")
        .stdout_lacks("namesake");
    serve(0);
    let half = scene.netpipe(1, "trace netns:client app:80").status(1);
    half.stdout_has(&format!("fails: netns:client to netns:{REPLICA}-2"))
        .stdout_has("nothing listens on port 80 of 10.1.0.7")
        .stdout_has("on h2: netpipe exec")
        .stdout_has("reached: 1 of 2 addresses");
    let half = scene.netpipe(1, "trace netns:client app.acme:80 --json");
    let half = half.status(1).json();
    let reached = [&half["reached"], &half["others"][0]["reached"]];
    assert_eq!(json!(reached), json!([false, true]));
    serve(1);
    scene.run_until_ok(1, "trace netns:client app:80");

    scene
        .netpipe(3, "trace netns:client app")
        .status(4)
        .stderr_has("host `h1` has `netns:client`: run the command there");
    // This is all that the store has of a container that Docker has stopped.
    let record = json!({ "version": 1, "note": "netpipe:h2/docker-stopped/shop-db-1/4f/7f" });
    let keys = scene.list_store_keys(1, "addresses/acme/");
    let key = keys.iter().find(|key| key.ends_with("10.1.0.7")).unwrap();
    let key = key.replace("10.1.0.7", "10.1.0.8");
    scene.run_until_ok(1, &format!("kv put {key} {record}"));
    for name in ["shop-db-1", "db:5432", "db.acme"] {
        let run = scene.netpipe(1, format!("trace netns:client {name}"));
        run.status(4).stderr_has("container `shop-db-1` is stopped, on host `h2`");
    }
    scene.run_until_ok(3, "ip ls").stdout_has("h2/shop-db-1 (stopped)");
}

fn faults(scene: &FabricFixture) {
    let healthy = scene.run_until_ok(1, "doctor");
    healthy.stdout_has("packets pass to all 3 hosts");
    scene.run_until_ok(1, "check").stderr("");
    scene.wan.router_sh(
        "nft 'add table inet t; add chain inet t f { type filter hook forward priority 0; }; \
         add rule inet t f ip daddr 192.0.2.2 udp dport 4789 drop'",
    );
    let closed = "host `h2`: no packet passes the tunnel";
    let doctor = scene.netpipe(1, "doctor").status(0);
    doctor
        .stdout_has(closed)
        .stdout_has("if it answers, let UDP port 4789 through")
        .stdout_lacks("`h3`")
        .stdout_lacks("no problems");
    scene.netpipe(1, "check").status(0).stderr_has(closed);
    scene.netpipe(1, "check --host").status(0).stderr("");
    let half = scene.netpipe(1, "trace netns:client app").status(1);
    half.stdout_has("ends at fabric to h2").stdout_has("reached: 1 of 2 addresses");

    scene.stop_agent(2, Signal::SIGTERM);
    until_within(FAILOVER_TIMEOUT, "h2 still counts as running", || {
        let run = scene.netpipe(1, "doctor");
        run.out.contains("it may be off").ok_or(run)
    });
    for command in ["ls --all-hosts", "tenant show acme"] {
        let run = scene.run_until_ok(1, command);
        run.stderr_has("no agent is running on host `h2`");
    }
}

#[test]
fn lists_and_diagnostics_cover_every_host() {
    let scene = FabricFixture::with_joined_hosts(3, 3, "");
    // The second and third voters are still joining.
    let first = scene.netpipe(3, "fabric status");
    // On a busy machine, the voters may take longer than the command waits, which counts from this
    // file's change.
    let changed = scene.fabric_file_path(3, "membership.json").metadata().unwrap().modified();
    if changed.unwrap().elapsed().unwrap_or_default() < Duration::from_secs(5) {
        first.status(0);
    }
    scene.await_healthy_with_voters(1, "h1 h2 h3");
    for tenant in ["acme", "emca", "unused"] {
        scene.add_tenant_network(1, tenant, "");
    }
    let _client = attached(&scene, 1, "client", "net:acme 10.1.0.5/24");
    let _namesake = attached(&scene, 1, "namesake", "net:emca 10.1.0.9/24 --alias app");
    let replicas = [(1, "10.1.0.6/24"), (2, "10.1.0.7/24 --publish 8081:80")];
    let replicas = replicas.map(|(number, words)| {
        let words = format!("net:acme {words} --alias app");
        attached(&scene, number, &format!("{REPLICA}-{number}"), &words)
    });
    lists(&scene);
    traces(&scene, &replicas);
    faults(&scene);
}
