//! The labels `netpipe.service` and `netpipe.publish` on Docker's containers, and their health.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;

use super::access::{docker, netpipe, remove_all_containers, set_up_devices};
use super::compose::project::Project;
use super::network::DriverFixture;
use super::tenants::{
    add_network, create_external_netns, read_published_ports, start_fixture,
    start_fixture_with_docker,
};
use crate::checkout::{repo_root, require_env_var};
use crate::support::poll::until;
use crate::support::{Namespaces, RunOutput, TestCommand, needs};

const API: &str = "-l netpipe.service=api";

/// A health check that passes while the container has the file /ok.
const CHECK: &str = "--health-cmd 'test -e /ok' --health-interval 100ms --health-retries 1";

/// Starts a container that answers with its name. As the first process, the server ignores all signals but SIGKILL.
fn try_start(site: &DriverFixture, name: &str, options: &str) -> RunOutput {
    let own = format!("--name {name} --hostname {name} --stop-timeout 0");
    docker(site, &format!("run -d {own} {options} local/busybox httpd -f -h /etc"))
}

#[track_caller]
fn start(site: &DriverFixture, name: &str, options: &str) {
    try_start(site, name, options).status(0);
}

#[track_caller]
fn does(site: &DriverFixture, line: &str) {
    docker(site, line).status(0);
}

/// Waits until a container is a backend in exactly these networks, each as `NETWORK:HEALTH`.
#[track_caller]
fn becomes(site: &DriverFixture, name: &str, wanted: &str) {
    until(&format!("`{name}` is `{wanted}`"), || {
        let store = site.host.dump_store().into_iter();
        let records = store.filter_map(|(_, text)| serde_json::from_str::<Value>(&text).ok());
        let own = records.filter(|it| it["target"] == name);
        let states = own.filter_map(|it| {
            let (network, health) = (it["network"].as_str()?, it["backend"]["health"].as_str()?);
            Some(format!("{network}:{health}"))
        });
        let found = Vec::from_iter(BTreeSet::from_iter(states)).join(" ");
        (found == wanted).ok_or(found)
    });
}

/// Waits until exactly the backends in `wanted` answer at `url`. `client` runs a shell script.
#[track_caller]
fn answers(client: impl Fn(&str) -> RunOutput, url: &str, wanted: &str) {
    let once = format!("busybox timeout 3 busybox wget -qO- {url} || {{ echo none; break; }}");
    let script = format!("for n in $(busybox seq 40); do {once}; done");
    until(&format!("`{wanted}` at {url}"), || {
        let out = client(&script).out;
        let found = Vec::from_iter(BTreeSet::from_iter(out.lines())).join(" ");
        (found == wanted).ok_or(found)
    });
}

#[track_caller]
fn serve(site: &DriverFixture, client: &str, wanted: &str) {
    let exec = |script: &str| docker(site, &format!("exec {client} sh -c '{script}'"));
    answers(exec, "http://api/hostname", wanted);
}

#[track_caller]
fn serve_at(world: &Namespaces, port: u16, wanted: &str) {
    let sh = |script: &str| TestCommand::new(world, "sh", ["-c", script]).run();
    answers(sh, &format!("http://192.0.2.1:{port}/hostname"), wanted);
}

#[test]
fn only_healthy_backends_get_connections() {
    if !needs("nftables") {
        return;
    }
    let mut site = start_fixture();
    // With this setting, containers outlast the next restart of Docker.
    fs::write(site.private.directory().join("runtime/live-restore"), "").unwrap();
    site.private.run_engine_script(&["restart"]);
    let world = create_external_netns(&site);
    add_network(&site, "shop --tenant acme --subnet 10.1.0.0/24");
    set_up_devices(&site);
    start(&site, "client", "--network shop");
    let replica = format!("--network shop {API} -p 8080:80 -l netpipe.publish=fabric:443:80");
    start(&site, "one", &format!("{replica} --stop-signal QUIT"));
    start(&site, "two", &format!("{replica} {CHECK}"));
    let slow = "--health-cmd true --health-interval 1h";
    let device = "--network none --device netpipe/net=shop";
    start(&site, "slow", &format!("{device} {API} {slow}"));
    becomes(&site, "two", "shop:unhealthy");
    becomes(&site, "slow", "shop:starting");
    serve(&site, "client", "one");
    does(&site, "exec two touch /ok");
    serve(&site, "client", "one two");
    serve_at(&world, 8080, "one two");
    serve_at(&world, 443, "one two");

    // Events arrive in order, so the pause shows that these signals have been seen.
    does(&site, "kill -s HUP one");
    does(&site, "kill -s USR1 one");
    // Other containers that stop hold this lock while their ports are removed.
    let routes = crate::support::lock::acquire(&site.host, "routes", "all");
    does(&site, "pause two");
    becomes(&site, "two", "shop:paused");
    serve(&site, "client", "one");
    drop(routes);
    does(&site, "unpause two");
    becomes(&site, "two", "shop:healthy");
    does(&site, "kill -s QUIT one");
    becomes(&site, "one", "shop:stopping");
    serve_at(&world, 8080, "two");

    // A new agent keeps what the last one recorded, and detects the signal that it missed.
    does(&site, "restart one");
    becomes(&site, "one", "shop:healthy");
    site.agent.kill();
    does(&site, "kill -s INT two");
    site.restart_agent("");
    becomes(&site, "two", "shop:stopping");
    does(&site, "exec two rm /ok");
    let awaits = |status: &str| {
        let line = "inspect -f {{.State.Health.Status}} two";
        until(status, || docker(&site, line).out.trim() == status);
    };
    awaits("unhealthy");
    does(&site, "exec two touch /ok");
    awaits("healthy");
    does(&site, "stop slow");
    becomes(&site, "slow", "shop:stopped");
    becomes(&site, "two", "shop:stopping");
    serve(&site, "client", "one");
    does(&site, "start slow");
    becomes(&site, "slow", "shop:starting");

    site.private.run_engine_script(&["restart"]);
    serve(&site, "client", "one");
    attached_backends_are_followed(&site);
    site.agent.kill();
    start(&site, "alone", &format!("--network none {slow}"));
    let attached = netpipe(&site, "attach alone net:shop --service api");
    attached.status(0).stderr_has("no agent monitors");
    becomes(&site, "alone", "shop:healthy");
    site.restart_agent("");
    remove_all_containers(&site);
}

fn attached_backends_are_followed(site: &DriverFixture) {
    start(site, "hand", &format!("--network none {CHECK}"));
    netpipe(site, "attach hand net:shop --service api").status(0);
    becomes(site, "hand", "shop:unhealthy");
    does(site, "exec hand touch /ok");
    serve(site, "client", "hand one");
    does(site, "stop hand");
    becomes(site, "hand", "shop:stopped");
    does(site, "start hand");
    serve(site, "client", "hand one");

    netpipe(site, "netns add box").status(0);
    netpipe(site, "attach netns:box net:shop --service api").status(0);
    becomes(site, "netns:box", "shop:healthy");
    site.host.sh("ip netns delete box");
    becomes(site, "netns:box", "shop:stopped");
}

#[test]
fn a_container_with_several_networks_is_one_backend_in_each_tenant() {
    if !needs("nftables") {
        return;
    }
    let site = start_fixture();
    let world = create_external_netns(&site);
    for network in [
        "back --tenant acme --subnet 10.2.0.0/24 --internal",
        "flat --tenant acme --subnet 10.3.0.0/24 --layer2",
        "shop --tenant acme --subnet 10.1.0.0/24",
        "side --tenant acme --subnet 10.4.0.0/24 --subnet fd04::/64",
        "blog --tenant emca --subnet 10.5.0.0/24 --subnet fd05::/64",
    ] {
        add_network(&site, network);
    }
    set_up_devices(&site);
    for network in ["back", "side", "blog"] {
        start(&site, &format!("in-{network}"), &format!("--network {network}"));
    }
    // The service gets its address in `back`, and the backends must not reach it by their links there.
    start(&site, "first", &format!("--network back {API}"));
    site.agent.wait_for_line("attached: first ");
    does(&site, "rm -f first");
    // Docker connects them in any order, and in the end gives the ports of `-p` to `side`, which has both families.
    let networks = "--network back --network flat --network name=shop,gw-priority=1 --network side";
    let offer = format!("{API} -l netpipe.publish=8081:80");
    for name in ["one", "two"] {
        start(&site, name, &format!("{networks} {offer} -p 8080:80"));
        becomes(&site, name, "side:healthy");
    }
    serve(&site, "in-back", "one two");
    serve(&site, "two", "one two");
    serve_at(&world, 8080, "one two");

    does(&site, "network disconnect back two");
    does(&site, "network connect back two");
    serve(&site, "two", "one two");

    // The default route goes to another tenant, and Docker revokes the ports of `-p` in this one.
    does(&site, "rm -f two");
    does(&site, "network connect --gw-priority 2 blog one");
    becomes(&site, "one", "blog:healthy side:healthy");
    for client in ["in-back", "in-side", "in-blog"] {
        serve(&site, client, "one");
    }
    serve_at(&world, 8081, "one");
    does(&site, "network disconnect side one");
    becomes(&site, "one", "blog:healthy shop:healthy");
    serve(&site, "in-side", "one");
    serve_at(&world, 8081, "one");
    until("no drift", || netpipe(&site, "check").into_result());

    mistakes_fail_the_start(&site);
    other_containers_start(&site);
    a_project_takes_its_service_down(&site);
    remove_all_containers(&site);
}

fn mistakes_fail_the_start(site: &DriverFixture) {
    let driver = [("shop -l netpipe.service=new -p 8081:80", "8081/tcp is already in use")];
    let both = [
        ("shop -l netpipe.service=a.b", "a service name"),
        ("flat -l netpipe.service=new", "layer 2"),
        ("shop -l netpipe.service=new -l netpipe.publish=8081:80", "8081/tcp is already in use"),
        ("shop -l netpipe.publish=fabric:444:80", "service"),
    ];
    let driver = driver.iter().chain(&both).map(|it| ("--network ", it));
    let hook = both.iter().map(|it| ("--network none --device netpipe/net=", it));
    for (way, (options, why)) in driver.chain(hook) {
        let refused = try_start(site, "wrong", &format!("--rm {way}{options}"));
        refused.status(125).stderr_has(why);
        until("the container is gone", || docker(site, "inspect wrong").code() != Some(0));
        let store = site.host.dump_store();
        assert!(store.iter().all(|(key, _)| !key.ends_with("/new")), "{options}: {store:#?}");
    }
}

fn other_containers_start(site: &DriverFixture) {
    start(site, "plain", "--network shop -l netpipe.publish=8082:80,8083:80 -p 8083:80");
    until("the label's port", || {
        read_published_ports(site, "plain") == ["8083:80/tcp", "8082:80/tcp"]
    });
    try_start(site, "twin", "--rm --network shop -l netpipe.publish=8082:80")
        .status(125)
        .stderr_has("8082");
    start(site, "lost", API);
    site.agent.wait_for_line("`lost`: its label netpipe.service has no effect");
    does(site, "commit --pause=false -c 'LABEL netpipe.service=api' in-side local/own");
    does(site, "run -d --name copy --network shop local/own");
    site.agent.wait_for_line("`copy`: its label `netpipe.service` has no effect");
    becomes(site, "copy", "");
}

fn a_project_takes_its_service_down(site: &DriverFixture) {
    let text = "services:
  job: {image: local/busybox, stop_grace_period: 0s, labels: {netpipe.service: job}}
networks:
  default: {driver: netpipe, driver_opts: {tenant: jobs}, ipam: {config: [subnet: 10.9.0.0/24]}}
";
    let project = Project::new(&site.engine, &site.host, text);
    let is_recorded = || site.host.dump_store().iter().any(|(key, _)| key.ends_with("/job"));
    project.compose_ok("up -d");
    assert!(is_recorded());
    project.compose_ok("down");
    until("the service goes with its network", || !is_recorded());
}

#[test]
fn before_docker_28_a_container_is_a_backend_from_the_start_event() {
    if !needs("nftables") {
        return;
    }
    let site = DriverFixture::new(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
    let world = create_external_netns(&site);
    add_network(&site, "shop --tenant acme --subnet 10.1.0.0/24");
    let replica = format!("--network shop {API} -l netpipe.publish=8080:80");
    start(&site, "one", &replica);
    start(&site, "two", &format!("{replica} {CHECK}"));
    becomes(&site, "two", "shop:unhealthy");
    does(&site, "exec two touch /ok");
    serve_at(&world, 8080, "one two");
    does(&site, "kill -s TERM one");
    serve_at(&world, 8080, "two");
    start(&site, "typo", "--network shop -l netpipe.service=a.b");
    site.agent.wait_for_line("a service name");
    remove_all_containers(&site);
}

#[test]
fn the_compose_example_spreads_connections_over_its_replicas() {
    if !needs("nftables") {
        return;
    }
    let site = start_fixture();
    let world = create_external_netns(&site);
    let text =
        fs::read_to_string(repo_root().join("examples/compose/service/compose.yaml")).unwrap();
    let mut lines = text.lines();
    let line = lines.find_map(|line| line.strip_prefix("#   netpipe "));
    netpipe(&site, line.unwrap()).status(0);
    does(&site, &format!("import {} apps", require_env_var("NETPIPE_TEST_APPS")));
    let project = Project::new(&site.engine, &site.host, &text).with_env("IMAGE", "apps");
    project.compose_ok("up -d --wait");
    let replicas = |client: &str| {
        let all = project.container_ids().into_iter();
        Vec::from_iter(all.map(|id| format!("{id:.12} {client}"))).join(" ")
    };
    let sh = |script: &str| TestCommand::new(&world, "sh", ["-c", script]).run();
    answers(sh, "http://192.0.2.1:443/", &replicas("192.0.2.2"));
    let found = project.exec("api", "dig +short api").status(0);
    found.stdout("10.1.0.254\n");

    // The one-off container has the labels too, and would refuse its share of the connections if it were a backend.
    let wanted = replicas("");
    let script = "sleep 1; for n in $(seq 60); do curl -fsS http://api:8000/ || exit; done";
    let out = project.compose_ok(["run", "--rm", "api", "sh", "-c", script]).out;
    let names = out.lines().filter_map(|line| line.split(' ').next());
    assert_eq!(BTreeSet::from_iter(names), wanted.split_whitespace().collect());
}

/// snapd lets no mount out of a snap, so the files of Docker's namespaces are empty on the host.
#[test]
fn replicas_share_a_port_and_labels_are_checked_with_dockers_snap() {
    use std::os::unix::fs::PermissionsExt as _;
    if !needs("nftables") {
        return;
    }
    let snap = tempfile::tempdir().unwrap();
    let others = std::env::var("NETPIPE_ENGINE_PATH").unwrap_or_default();
    let (dockerd, path) = (snap.path().join("dockerd"), "${PATH#*:}");
    let script = format!(
        "#!/bin/sh\nPATH={others}:{path} exec unshare --mount --propagation slave dockerd \"$@\"\n"
    );
    fs::write(&dockerd, script).unwrap();
    fs::set_permissions(dockerd, fs::Permissions::from_mode(0o755)).unwrap();
    let site = start_fixture_with_docker(Some(snap.path().display().to_string()));
    let world = create_external_netns(&site);
    add_network(&site, "shop --tenant acme --subnet 10.1.0.0/24");
    for name in ["one", "two"] {
        start(&site, name, &format!("--network shop {API} -p 8080:80"));
        becomes(&site, name, "shop:healthy");
    }
    site.host
        .sh("for file in /run/docker/netns/*; do if mountpoint -q $file; then exit 1; fi; done");
    serve_at(&world, 8080, "one two");
    try_start(&site, "typo", "--network shop -l 'netpipe.in=80 form web'").status(125);
    remove_all_containers(&site);
}
