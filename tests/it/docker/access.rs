//! The labels `netpipe.in` and `netpipe.out` on Docker's containers. A probe is a container's first instruction.

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use super::compose::project::Project;
use super::engine::skip_unless_docker_28;
use super::network::DriverFixture;
use super::tenants::{add_network, create_external_netns, start_fixture};
use crate::checkout::require_env_var;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::until;
use crate::support::{Namespaces, RunOutput, TestCommand, TestEtcd, needs};

/// `yes` fails if its connection needed a second SYN, and `no` if it gets one at all.
const PROBES: &str = r#"yes() { nc -w 20 "$@" -e true; awk '/^Tcp: [0-9]/ { exit $13 }' /proc/net/snmp; }
no() { if nc -w 1 "$@" -e true; then echo "reached $*" >&2; exit 1; fi; }"#;

const SERVE: &str = "httpd -p 81; exec httpd -f -p 80";

/// Runs Docker's client with a line that is quoted as for a shell.
pub(super) fn docker(site: &DriverFixture, line: &str) -> RunOutput {
    let mut words = vec!["-H".to_owned(), site.engine.url.clone()];
    words.extend(shlex::split(line).unwrap());
    TestCommand::new(site.host.namespaces(), "docker", words.as_slice()).run()
}

fn script(site: &DriverFixture, verb: &str, script: &str) -> RunOutput {
    let script = format!("{PROBES}\n{script}");
    let script = shlex::try_quote(&script).unwrap();
    docker(site, &format!("{verb} sh -ec {script}"))
}

fn first(site: &DriverFixture, options: &str, probes: &str) -> RunOutput {
    script(site, &format!("run --rm {options} local/busybox"), probes)
}

/// Starts a container that runs `probes` and then serves on the ports 80 and 81.
#[track_caller]
fn serve(site: &DriverFixture, name: &str, options: &str, probes: &str) {
    let verb = format!("run -d --stop-timeout 0 --name {name} {options} local/busybox");
    script(site, &verb, &format!("{probes}\n{SERVE}")).status(0);
    listens(site, name);
}

#[track_caller]
fn listens(site: &DriverFixture, name: &str) {
    until(name, || docker(site, &format!("exec {name} nc 127.0.0.1 80 -e true")).into_result());
}

#[track_caller]
fn comes_to(site: &DriverFixture, name: &str, probes: &str) {
    // The retransmission counter covers the container's whole life, so `yes` cannot be used here.
    let probes = probes.replace("yes ", "reach ");
    let probes = format!("reach() {{ nc -w 1 \"$@\" -e true; }}\n{probes}");
    until(&probes, || script(site, &format!("exec {name}"), &probes).into_result());
}

/// The network `shop`, and a machine 192.0.2.2 beyond the host that answers at the ports 443 and 444.
fn shop(site: &DriverFixture) -> (Namespaces, [TcpListener; 2]) {
    add_network(site, "shop --tenant acme --subnet 10.1.0.0/24");
    let world = create_external_netns(site);
    let servers = [443, 444].map(|port| world.run(|| TcpListener::bind(("::", port)).unwrap()));
    (world, servers)
}

pub(super) fn netpipe(site: &DriverFixture, line: &str) -> RunOutput {
    let call = site.host.command(shlex::split(line).unwrap().as_slice());
    call.env("NETPIPE_ENGINE", &site.engine.url).run()
}

/// Gives the engine a device for each network.
pub(super) fn set_up_devices(site: &DriverFixture) {
    let root = site.host.directory().join("root");
    let devices = site.private.directory().join("cdi");
    std::fs::create_dir_all(root.join("etc")).unwrap();
    std::os::unix::fs::symlink(devices, root.join("etc/cdi")).unwrap();
    netpipe(site, &format!("setup --root {}", root.display())).status(0);
}

pub(super) fn remove_all_containers(site: &DriverFixture) {
    let all = docker(site, "ps -aq").status(0).out;
    docker(site, &format!("rm -f {all}")).status(0);
}

const OUT: &str = "-l netpipe.out=192.0.2.2:443";
const KEPT_IN: &str = "no 192.0.2.2 444; yes 192.0.2.2 443";
const DB: &str = "--ip 10.1.0.9 -l 'netpipe.in=80 from api'";

#[test]
fn list_labels_are_enforced_before_the_first_instruction() {
    let mut site = start_fixture();
    let _world = shop(&site);
    add_network(&site, "back --tenant acme --subnet 10.2.0.0/24");
    serve(&site, "db", &format!("--network shop {DB} {OUT}"), KEPT_IN);
    for client in [
        "--network shop --name api",
        "--network shop --hostname api",
        "--network name=back,alias=api --network name=shop,alias=api",
    ] {
        first(&site, client, "yes 10.1.0.9 80; no 10.1.0.9 81").status(0);
    }
    docker(&site, "restart db").status(0);
    listens(&site, "db");

    // The container loses its old name in access lists only when it is renamed.
    serve(&site, "web", "--network shop", "no 10.1.0.9 80");
    docker(&site, "rename web api").status(0);
    comes_to(&site, "api", "yes 10.1.0.9 80");
    site.restart_agent("");
    site.agent.wait_for_line("connected: ");
    comes_to(&site, "api", "yes 10.1.0.9 80; no 10.1.0.9 81");
    docker(&site, "rename api web").status(0);
    comes_to(&site, "web", "no 10.1.0.9 80");

    // The newest processes in the namespace are a sidecar's, and a child of the container's own.
    serve(&site, "late", &format!("{OUT} -l netpipe.in=none"), "");
    site.agent.wait_for_line("none of its networks is netpipe's");
    docker(&site, "exec -d late sh -c 'sleep 1000; true'").status(0);
    let sidecar = "--network container:late -l netpipe.in=any";
    docker(&site, &format!("run -d --name side {sidecar} local/busybox")).status(0);
    site.agent.wait_for_line("`side`: its access lists cannot be enforced");
    docker(&site, "network connect --ip 10.1.0.8 shop late").status(0);
    script(&site, "exec web", "no 10.1.0.8 80").status(0);
    let doctor = netpipe(&site, "doctor").stdout_has("`side`: its");
    doctor.stdout_lacks("`db`: its");

    // An image's list restricts the container. Its other labels have no effect, and cause a warning.
    let labels = "-c 'LABEL netpipe.out=none' -c 'LABEL netpipe.inn=x'";
    docker(&site, &format!("commit --pause=false {labels} web local/own")).status(0);
    let run = "run -d --name copy --network shop local/own";
    script(&site, run, &format!("no 192.0.2.2 444; {SERVE}")).status(0);
    listens(&site, "copy");
    site.agent.wait_for_line("its image has the same label");
    docker(&site, "commit --pause=false -c 'LABEL netpipe.out=any' web local/wide").status(0);
    add_network(&site, "back --out none");
    let run = "run -d --name wide --network back local/wide";
    script(&site, run, &format!("no 192.0.2.2 444; {SERVE}")).status(0);
    listens(&site, "wide");
    site.agent.wait_for_line("attached: wide ");
    for line in ["show wide", "trace wide 192.0.2.2:444"] {
        netpipe(&site, line).stdout_has("can only narrow the network's default");
    }
    netpipe(&site, "check").status(0);
    mistakes_fail_the_start(&site);
    the_hook_and_attach_obey(&site);
    remove_all_containers(&site);
}

/// The table inside a container must tell its links from other interfaces as soon as Docker has moved them.
#[test]
fn layer_2_links_reach_their_tenant_from_the_first_instruction() {
    let site = start_fixture();
    let _world = shop(&site);
    add_network(&site, "flat --tenant acme --layer2 --subnet 10.3.0.0/24 --out none");
    add_network(&site, "wide --tenant acme --layer2 --subnet 10.4.0.0/24 --out none");
    serve(&site, "db", "--network shop --ip 10.1.0.9", "");

    first(&site, "--network flat", "yes 10.1.0.9 80; no 192.0.2.2 443").status(0);
    let gateways = "ping -c 1 -W 20 10.3.0.1; ping -c 1 -W 20 10.4.0.1";
    first(&site, "--network flat --network wide", gateways).status(0);
    remove_all_containers(&site);
}

#[test]
fn vlan_accepts_the_outbound_label_and_refuses_the_inbound_one() {
    if !needs("vlan_filtering") || !needs("nftables") {
        return;
    }
    let site = start_fixture();
    let _world = shop(&site);
    add_network(&site, "flat --tenant acme --vlan 10 --subnet 10.3.0.0/24");
    set_up_devices(&site);
    serve(&site, "db", &format!("--network shop {DB}"), "");
    let borrows = "ip address add 10.3.0.200/24 dev $(ip -o link | grep -o 'eth[0-9]' | head -n 1)
        if ping -c 1 -W 1 -I 10.3.0.200 192.0.2.2; then exit 1; fi";
    for way in ["--network ", "--network none --device netpipe/net="] {
        let options = format!("{way}flat --name api --cap-add NET_ADMIN {OUT}");
        first(&site, &options, &format!("{KEPT_IN}; yes 10.1.0.9 80; {borrows}")).status(0);
        first(&site, &format!("{way}flat"), "no 10.1.0.9 80").status(0);
        for label in ["netpipe.in=none", "netpipe.service=web"] {
            let refused = first(&site, &format!("{way}flat -l {label}"), "true");
            refused.stderr_has("netpipe network add NAME --tenant acme");
        }
    }
    remove_all_containers(&site);
}

fn mistakes_fail_the_start(site: &DriverFixture) {
    add_network(site, "flat --tenant acme --layer2 --subnet 10.3.0.0/24");
    add_network(site, "lan --nat --bridge br9 --subnet 10.4.0.0/24");
    set_up_devices(site);
    let before = netpipe(site, "list").out;
    let optional = "--network none -l netpipe.optional=true --device netpipe/net=";
    for way in ["--network ", optional] {
        for (options, why) in [
            ("shop -l netpipe-in=api", "`netpipe.in=api`"),
            ("shop -l netpipe.in=api:80", "`80 from api`"),
            ("shop -l 'netpipe.in=80 from a, b'", "`b, 80 from a`"),
            ("flat -l netpipe.in=none", "layer 2"),
        ] {
            let run = first(site, &format!("{way}{options}"), "true");
            run.status(125).stderr_has(why);
        }
    }
    for (network, why) in [
        ("bridge", "none of its networks is netpipe's"),
        ("container:db", "the network of another container"),
        ("host", "the host's own network"),
    ] {
        let options = format!("--network {network} --device netpipe/net=label {OUT}");
        first(site, &options, "true").status(125).stderr_has(why);
    }
    assert_eq!(netpipe(site, "list").out, before);
}

fn the_hook_and_attach_obey(site: &DriverFixture) {
    let device = "--network none --name api --device netpipe/net=shop";
    let probes = format!("{KEPT_IN}; yes 10.1.0.9 80");
    first(site, &format!("{device} {OUT}"), &probes).status(0);
    // The next container of that name gets the link, with its own labels.
    let changed = format!("{device} -l netpipe.out=192.0.2.2:444");
    first(site, &changed, "no 192.0.2.2 443; yes 192.0.2.2 444").status(0);
    first(site, device, "yes 192.0.2.2 443").status(0);
    let line = "--network none --device netpipe/net=label -l 'netpipe.attach=net:shop auto'";
    first(site, &format!("{line} {OUT}"), KEPT_IN).status(0);

    let run = "run -d --stop-timeout 0 --name hand --network none";
    docker(site, &format!("{run} {OUT} local/busybox")).status(0);
    let refused = netpipe(site, "attach hand net:lan").status(2);
    refused.stderr_has("no tenant");
    netpipe(site, "attach hand net:shop").status(0);
    script(site, "exec hand", KEPT_IN).status(0);
    // The agent gives the link to the next container of that name.
    docker(site, "rm -f hand").status(0);
    docker(site, &format!("{run} -l netpipe.out=192.0.2.2:444 local/busybox")).status(0);
    comes_to(site, "hand", "yes 192.0.2.2 444; no 192.0.2.2 443");
}

/// Asserts that the access lists of a container on the network `shop` also apply on a Docker bridge.
fn lists_hold_on_dockers_bridge(site: &DriverFixture) {
    docker(site, "network create --subnet 10.8.0.0/24 other").status(0);
    serve(site, "stranger", "--network other --ip 10.8.0.9", "");
    let lists = format!("{OUT} -l 'netpipe.in=80 from api, 81 from any'");
    let create =
        format!("create --stop-timeout 0 --name both --network shop {lists} local/busybox");
    script(site, &create, &format!("no 10.8.0.9 80\n{SERVE}")).status(0);
    docker(site, "network connect --ip 10.8.0.5 other both").status(0);
    docker(site, "start both").status(0);
    listens(site, "both");
    comes_to(site, "stranger", "yes 10.8.0.5 81");
    script(site, "exec stranger", "no 10.8.0.5 80").status(0);
    until("the lists", || netpipe(site, "check").into_result());

    docker(site, "network disconnect shop both").status(0);
    script(site, "exec stranger", "no 10.8.0.5 80").status(0);
    script(site, "exec both", "no 10.8.0.9 80").status(0);
    comes_to(site, "stranger", "yes 10.8.0.5 81");

    // The kernel refuses the sysctl after the link has replaced the labels' table.
    netpipe(site, "attach both net:shop --sysctl net.ipv4.tcp_syncookies=x");
    assert!(!netpipe(site, "list").out.contains("both"));
    script(site, "exec stranger", "no 10.8.0.5 80").status(0);

    docker(site, "network connect shop both").status(0);
    comes_to(site, "both", "yes 192.0.2.2 443");
    script(site, "exec stranger", "no 10.8.0.5 80").status(0);
    until("the lists", || netpipe(site, "check").into_result());
}

#[test]
fn lists_are_enforced_on_dockers_networks_even_without_the_agent() {
    let mut site = start_fixture();
    let _world = shop(&site);
    lists_hold_on_dockers_bridge(&site);

    serve(&site, "db", &format!("--network shop {DB} {OUT}"), "");
    site.agent.wait_for_line("attached: db ");
    // Docker would need the agent to move the default route, which stays with the first network by name.
    docker(&site, "network create --subnet 10.9.0.0/24 side").status(0);
    docker(&site, "network connect --ip 10.9.0.9 side stranger").status(0);
    site.agent.kill();
    docker(&site, "network connect --ip 10.9.0.6 side db").status(0);
    script(&site, "exec stranger", "no 10.9.0.6 80").status(0);
    script(&site, "exec db", "no 10.9.0.9 80").status(0);
    site.restart_agent("");
    site.agent.wait_for_line("connected: ");
    remove_all_containers(&site);
}

#[test]
fn name_in_an_image_label_keeps_the_networks_wildcard_restriction() {
    let site = start_fixture();
    let (world, _servers) = shop(&site);
    add_network(&site, "shop --out *.corp.example");
    TestCommand::new(&world, "ip", "address add 203.0.113.1/32 dev eth0").run().status(0);
    site.host.sh("ip route add 203.0.113.1 via 192.0.2.2");
    docker(&site, "create --name base local/busybox").status(0);
    let label = "-c 'LABEL netpipe.out=nas.corp.example'";
    docker(&site, &format!("commit {label} base local/nas")).status(0);
    let run = "run -d --stop-timeout 0 --name app --network shop --ip 10.1.0.9 local/nas";
    docker(&site, run).status(0);
    site.agent.wait_for_line("attached: app ");

    // netpipe's DNS server writes the same elements.
    site.host.sh(r#"set -e; digest=$(printf nas.corp.example | sha256sum)
        name="0x$(echo "$digest" | cut -c 1-8) . 0x$(echo "$digest" | cut -c 9-16) . 10.1.0.9"
        ip netns exec $(cd /run/netns; ls netpipe-acme-*) \
            nft "add element inet netpipe-access learnt4 { $name . 192.0.2.2, $name . 203.0.113.1 }""#);
    comes_to(&site, "app", "yes 203.0.113.1 443; no 192.0.2.2 443");
    remove_all_containers(&site);
}

#[test]
fn compose_project_starts_with_its_lists_and_names_in_place() {
    skip_unless_docker_28();
    let site = start_fixture();
    let (world, _servers) = shop(&site);
    let service = |probes: &str| {
        let script = format!("{PROBES}\n{probes}\n{SERVE}").replace('$', "$$");
        let command = serde_json::json!(["sh", "-ec", script]);
        format!("image: local/busybox, stop_grace_period: 0s, command: {command}")
    };
    let healthy = "healthcheck: {test: 'nc 127.0.0.1 80 -e true', interval: 200ms, retries: 500}";
    let text = format!(
        "services:
  proxy: {{{}, ports: ['443:80', '8080:81'], depends_on: {{api: {{condition: service_healthy}}}},
    labels: {{netpipe.in: '80 from any, 81 from host'}}}}
  api: {{{}, {healthy}, depends_on: {{db: {{condition: service_healthy}}}},
    labels: {{netpipe.in: 80 from proxy, netpipe.out: '192.0.2.2:443'}}}}
  db: {{{}, {healthy}, labels: {{netpipe.in: 80 from api, netpipe.out: none}}}}
networks: {{default: {{name: shop, external: true}}}}
",
        service("yes api 80; no db 80"),
        service(&format!("yes db 80; {KEPT_IN}")),
        service("no 192.0.2.2 443"),
    );
    let project = Project::new(&site.engine, &site.host, &text);
    project.compose_ok("up -d");
    listens(&site, &format!("{}-proxy-1", project.name));
    let connect = |to: &str| {
        world.run(|| TcpStream::connect_timeout(&to.parse().unwrap(), Duration::from_secs(1)))
    };
    until("the open port", || connect("192.0.2.1:443"));
    assert!(connect("192.0.2.1:8080").is_err());
    // A suggestion has to fit the Compose file, which knows services and not containers.
    until("the suggestion names containers", || {
        let labels = netpipe(&site, "denied --suggest db").out;
        labels.starts_with(&format!("# project {}\n", project.name))
            && labels.contains("\n  db:\n")
            && labels.contains("proxy")
            && !labels.contains("proxy-1")
    });
}

#[test]
fn denied_suggests_dns_names_for_a_short_lived_job() {
    skip_unless_docker_28();
    let site = start_fixture();
    let (_world, _servers) = shop(&site);
    add_network(&site, "shop --out none");
    let text = |labels: &str| {
        format!(
            "services:
  fetch: {{image: local/busybox, labels: {{{labels}}},
    command: [sh, -c, 'nc 192.0.2.2 443 -e true; timeout 1 nslookup -type=a files.example; true']}}
networks: {{default: {{name: shop, external: true}}}}
"
        )
    };
    let project = Project::new(&site.engine, &site.host, &text(""));
    let suggests = || {
        until("the job's labels", || {
            let run = netpipe(&site, &format!("denied --suggest {}", project.name));
            let words = ["\n  fetch:\n", "192.0.2.2:443", "files.example"];
            let is_whole = words.iter().all(|it| run.out.contains(it));
            is_whole.ok_or(run)
        });
    };
    project.compose_ok("up");
    suggests();
    project.write_yaml(&text("netpipe.out: '192.0.2.2:443, files.example'"));
    project.compose_ok("up");
    suggests();
}

#[test]
fn labels_are_enforced_when_docker_restarts_during_a_store_outage() {
    let mut site = start_fixture();
    let mut etcd = TestEtcd::start(site.engine.namespaces());
    site.agent.kill();
    let variables = [("NETPIPE_ENGINE", site.engine.url.clone()), ("NETPIPE_KV", etcd.url.clone())];
    let call = |line: &str| site.host.command(line).envs(variables.clone());
    let socket = site.private.directory().join("plugins/netpipe.sock");
    let agent = LoggingProcess::start(call(&format!("agent --docker-plugin {}", socket.display())));
    agent.wait_for_line("connected: ");
    let added = call("network add shop --tenant acme --subnet 10.1.0.0/24").run();
    added.status(0);
    let world = create_external_netns(&site);
    let _servers = [443, 444].map(|port| world.run(|| TcpListener::bind(("::", port)).unwrap()));
    // A failed probe leaves /tried behind, so that every later start fails too.
    let probes = "test ! -e /tried; touch /tried; no 192.0.2.2 444; rm /tried";
    let always = "--restart always --network shop";
    serve(&site, "db", &format!("{always} {DB} {OUT}"), probes);
    let client = format!("{always} --ip 10.1.0.7 --network-alias api");
    serve(&site, "client", &client, "yes 10.1.0.9 80");
    agent.wait_for_line("attached: client ");

    etcd.stop();
    agent.wait_for_line("does not respond");
    let holds = || {
        listens(&site, "db");
        comes_to(&site, "client", "yes 10.1.0.9 80; no 10.1.0.9 81");
    };
    docker(&site, "restart db").status(0);
    holds();
    std::fs::write(site.private.directory().join("runtime/live-restore"), "").unwrap();
    // The first restart starts the containers again, and the second leaves them running.
    for _ in 0..2 {
        site.private.run_engine_script(&["restart"]);
        holds();
    }
    remove_all_containers(&site);
}

#[test]
fn labels_are_enforced_from_the_first_instruction_before_docker_28() {
    let site = DriverFixture::new(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
    let _world = shop(&site);
    serve(&site, "db", &format!("--network shop {DB} {OUT}"), KEPT_IN);
    serve(&site, "api", "--network shop", "");
    comes_to(&site, "api", "yes 10.1.0.9 80; no 10.1.0.9 81");
    comes_to(&site, "db", KEPT_IN);
    lists_hold_on_dockers_bridge(&site);
    serve(&site, "typo", "--network shop --ip 10.1.0.8 -l netpipe.In=any", "");
    site.agent.wait_for_line("from container `typo` are blocked");
    comes_to(&site, "api", "no 10.1.0.8 80");
    comes_to(&site, "typo", "no 192.0.2.2 443");

    add_network(&site, "shop --in none --out none");
    serve(&site, "safe", &format!("--network shop {OUT}"), "no 192.0.2.2 444");
    comes_to(&site, "safe", KEPT_IN);
    remove_all_containers(&site);
}

/// This agent does not see Docker's mounts, among which are the namespaces of containers.
#[test]
fn unidentified_container_starts_with_its_traffic_blocked() {
    let site = DriverFixture::new(None);
    let _world = shop(&site);
    serve(&site, "db", &format!("--network shop {OUT}"), "no 192.0.2.2 444");
    site.agent.wait_for_line("its traffic is blocked");
    comes_to(&site, "db", KEPT_IN);
    serve(&site, "plain", "--network shop", "");
    comes_to(&site, "plain", "yes 192.0.2.2 444");
    remove_all_containers(&site);
}
