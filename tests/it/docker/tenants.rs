//! Docker containers in managed networks: those of tenants, and those with NAT.

use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;

use super::compose::project::Project;
use super::engine::Container;
use super::network::DriverFixture;
use crate::plugin::cni::FakeCniRuntime;
use crate::plugin::netavark;
use crate::support::poll::until;
use crate::support::{Host, Namespaces, RunOutput, TestCommand};

const PATIENCE: Duration = Duration::from_secs(30);

/// A host that shares the engine's mounts, among which are the namespaces of its containers.
pub(super) fn start_fixture() -> DriverFixture {
    start_fixture_with_docker(None)
}

pub(super) fn start_fixture_with_docker(programs: Option<String>) -> DriverFixture {
    DriverFixture::with_host(programs, |engine| {
        let keeper = engine.url["unix://".len()..].replace("docker.sock", "keeper");
        let keeper = std::fs::read_to_string(keeper).unwrap();
        Host::in_namespaces(Namespaces::of_process(keeper.trim()))
    })
}

/// A machine beyond the host, with no route to the containers.
pub(super) fn create_external_netns(site: &DriverFixture) -> Namespaces {
    let world = Namespaces::new_container();
    site.host.sh(&format!(
        "ip link add out0 type veth peer name eth0 netns {} && ip link set out0 up && \
         ip address add 192.0.2.1/24 dev out0 && ip address add 2001:db8::1/64 dev out0 nodad",
        world.netns_path()
    ));
    let up = "ip link set eth0 up && ip address add 192.0.2.2/24 dev eth0 && \
              ip address add 2001:db8::2/64 dev eth0 nodad";
    TestCommand::new(&world, "sh", ["-c", up]).run().status(0);
    world
}

pub(super) fn add_network(site: &DriverFixture, words: &str) {
    site.host.netpipe(format!("network add {words}")).status(0);
}

pub(super) fn start_container<'a>(
    site: &'a DriverFixture,
    name: &str,
    options: &str,
) -> Container<'a> {
    let made = site.engine.create_named(name, options);
    made.run_cli("start");
    made
}

/// Runs a script as the first instruction of a new container.
pub(super) fn run_in_new_container(site: &DriverFixture, options: &str, script: &str) -> RunOutput {
    let mut words = vec!["-H", &site.engine.url, "run", "--rm"];
    words.extend(options.split(' '));
    words.extend(["local/busybox", "sh", "-ec", script]);
    let words: Vec<std::ffi::OsString> = words.into_iter().map(Into::into).collect();
    TestCommand::new(site.host.namespaces(), "docker", words.as_slice()).run()
}

/// The source address that a container's port sees for a connection to `to`.
#[track_caller]
pub(super) fn probe_source_address(
    from: &Namespaces,
    to: &str,
    at: &Container<'_>,
    port: u16,
) -> IpAddr {
    let listener = at.namespaces().run(|| TcpListener::bind(("::", port))).unwrap();
    listener.set_nonblocking(true).unwrap();
    let connect = || TcpStream::connect_timeout(&to.parse().unwrap(), PATIENCE);
    let _client = until(to, || from.run(connect));
    until(to, || listener.accept()).1.ip().to_canonical()
}

#[track_caller]
pub(super) fn assert_datagram_arrives(from: &Namespaces, to: &str, at: &Container<'_>, port: u16) {
    let server = at.namespaces().run(|| UdpSocket::bind(("::", port))).unwrap();
    server.set_nonblocking(true).unwrap();
    let client = from.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    until(to, || {
        client.send_to(b"hello", to)?;
        server.recv(&mut [0; 8])
    });
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[track_caller]
fn comes_to_reach(from: &Container<'_>, address: &str) {
    until(address, || from.can_ping(address).ok_or(()));
}

fn networks(site: &DriverFixture) -> Vec<String> {
    let line = "network ls --filter type=custom --format {{.Name}}";
    let all = site.engine.run_cli(line).status(0).out;
    all.lines().map(Into::into).collect()
}

/// The ports of a container's interfaces, as netpipe has recorded them.
pub(super) fn read_published_ports(site: &DriverFixture, name: &str) -> Vec<String> {
    let store = site.host.dump_store().into_iter();
    let records = store.filter_map(|(_, text)| serde_json::from_str(&text).ok());
    let own = records.filter(|one: &serde_json::Value| one["target"] == name);
    let all = own.flat_map(|one| one["publish"].as_array().cloned().unwrap_or_default());
    all.map(|one| one.as_str().unwrap().to_owned()).collect()
}

#[test]
fn tenants_share_a_subnet_and_publish_ports() {
    let mut site = start_fixture();
    let world = create_external_netns(&site);
    let subnets = "--subnet 10.1.0.0/24 --subnet fd01::/64";
    add_network(&site, &format!("shop --tenant acme {subnets}"));
    add_network(&site, &format!("blog --tenant emca {subnets}"));
    let all = "-p 8080:80 -p 192.0.2.1:5300:53/udp -p 7000-7002:9000-9002 -p 8080-8081:81/udp \
               -p 8080-8081:82 --expose 83 -P";
    let web = start_container(&site, "web", &format!("--network shop --ip 10.1.0.9 {all}"));
    let other = start_container(&site, "other", "--network blog --ip 10.1.0.9 -p 8090:80");
    let script = "ping -c 1 -W 20 web; ping -c 1 -W 20 fd01::2; ping -c 1 -W 20 192.0.2.2; \
                  ping -c 1 -W 20 2001:db8::2; ip link show eth1 && exit 1; ! ping -c 1 -W 1 other";
    run_in_new_container(&site, "--network shop", script).status(0);
    assert_eq!(networks(&site), ["blog", "shop"]);

    assert_eq!(probe_source_address(&world, "192.0.2.1:8080", &web, 80), ip("192.0.2.2"));
    let by_ipv6 = probe_source_address(&world, "[2001:db8::1]:8090", &other, 80);
    assert_eq!(by_ipv6, ip("2001:db8::2"));
    probe_source_address(site.host.namespaces(), "127.0.0.1:7002", &web, 9002);
    probe_source_address(&world, "192.0.2.1:8081", &web, 82);
    assert_datagram_arrives(&world, "192.0.2.1:5300", &web, 53);
    let told = until("web is recorded", || {
        Some(read_published_ports(&site, "web")).filter(|all| !all.is_empty()).ok_or(())
    });
    assert!(told.contains(&"7000-7002:9000-9002/tcp".into()), "{told:?}");
    let chosen = told.iter().find_map(|one| one.strip_suffix(":83/tcp"));
    probe_source_address(&world, &format!("192.0.2.1:{}", chosen.unwrap()), &web, 83);

    for (port, why) in [("8080:80", "`web`"), ("9:9/sctp", "SCTP")] {
        let refused = run_in_new_container(&site, &format!("--network blog -p {port}"), "true");
        refused.status(125).stderr_has(why);
    }
    web.run_cli("restart -t 2");
    probe_source_address(&world, "192.0.2.1:8080", &web, 80);
    until("web is recorded again", || read_published_ports(&site, "web").pop().ok_or(()));

    // Deleting the router also deletes the containers' links.
    site.host.sh("ip netns del $(basename /run/netns/netpipe-acme-*)");
    until("the router is back", || site.host.netpipe("check").into_result());
    probe_source_address(&world, "192.0.2.1:8080", &web, 80);
    comes_to_reach(&web, "2001:db8::2");

    site.agent.send_signal(Signal::SIGKILL);
    probe_source_address(&world, "192.0.2.1:8090", &other, 80);
    // The containers borrow the engine, which the new agent needs.
    std::mem::forget((web, other));
    site.agent.wait_for_exit();
    let alone = site.host.command("network add late --tenant acme");
    let alone = alone.env("NETPIPE_ENGINE", &site.engine.url).run();
    alone.status(0).stderr_has("no agent is running");
    site.restart_agent("");
    until("the agent catches up", || networks(&site).contains(&"late".into()).ok_or(()));

    let refused = site.host.netpipe("network del shop");
    refused.status(3).stderr_has("`web`");
    site.engine.run_cli("stop -t 2 web").status(0);
    site.engine.run_cli("rm -f other").status(0);
    site.host.netpipe("tenant del acme").status(0).stderr("");
    site.host.netpipe("network del blog").status(0).stderr("");
    assert_eq!(networks(&site), [""; 0]);
}

#[test]
fn trace_and_ip_list_know_replicas_and_stopped_containers() {
    let site = start_fixture();
    add_network(&site, "shop --tenant acme --subnet 10.1.0.0/24");
    let _client = start_container(&site, "client", "--network shop");
    let replicas = ["shop-app-1", "shop-app-2"];
    let replicas =
        replicas.map(|name| start_container(&site, name, "--network shop --network-alias app"));
    let shows = |line: &str, text: &str| {
        until(text, || {
            let run = site.host.netpipe(line);
            let said = format!("{}{}", run.out, run.err);
            said.contains(text).then_some(run).ok_or(said)
        })
    };
    shows("trace client app", "reached: 2 of 2 addresses").status(0);
    let _server = replicas[0].namespaces().run(|| TcpListener::bind("0.0.0.0:80").unwrap());
    shows("trace client app:80", "reached: 1 of 2 addresses").status(1);
    shows("ip ls", "/shop-app-2/").stdout_lacks("reserved");
    for one in &replicas {
        one.run_cli("stop -t 0");
    }
    shows("ip ls", "/shop-app-2 (stopped)").stdout_lacks("reserved");
    shows("trace client app", "is stopped, on host").status(4);
}

#[test]
fn outbound_access_depends_on_the_containers_networks() {
    let site = start_fixture();
    let world = create_external_netns(&site);
    add_network(&site, "shop --tenant mall --subnet 10.1.0.0/24");
    add_network(&site, "back --tenant mall --internal --subnet 10.2.0.0/24 --subnet fd02::/64");
    add_network(&site, "lan --nat --bridge br9 --subnet 10.3.0.0/24");
    let web = start_container(&site, "web", "--network shop --ip 10.1.0.9 -p 8080:80");
    let script = "ping -c 1 -W 20 10.1.0.9; ! ping -c 1 -W 1 192.0.2.2";
    run_in_new_container(&site, "--network back", script).status(0);

    // Docker would prefer a network with gateways of both families for the default route.
    site.engine.run_cli("network connect back web").status(0);
    assert!(web.sh("ip route get 192.0.2.2").contains("via 10.1.0.1"));
    probe_source_address(&world, "192.0.2.1:8080", &web, 80);
    // Of equal networks, Docker takes the first by name.
    site.engine.run_cli("network connect lan web").status(0);
    assert!(web.sh("ip route get 192.0.2.2").contains("via 10.3.0.1"));
    assert_eq!(probe_source_address(&world, "192.0.2.1:8080", &web, 80), ip("192.0.2.2"));
    site.engine.run_cli("network disconnect lan web").status(0);
    probe_source_address(&world, "192.0.2.1:8080", &web, 80);
    until("all is in order", || site.host.netpipe("check").into_result());

    let text = "services:
  app: {image: local/busybox, networks: [shop], ports: ['8081:80'], stop_grace_period: 0s}
networks:
  shop: {external: true}
";
    let project = Project::new(&site.engine, &site.host, text);
    project.compose_ok("up -d");
    project.assert_reaches("app", "web");
    project.assert_reaches("app", "192.0.2.2");
    drop((project, web));
    assert_eq!(networks(&site), ["back", "lan", "shop"]);
    site.host.netpipe("tenant del mall").status(0);
}

/// Ansible's `docker_network: {name: shop}` does that, because it means the driver `bridge`.
#[test]
fn agent_warns_when_a_bridge_network_replaces_a_tenants_network() {
    let site = start_fixture();
    let docker = |line: &str| site.engine.run_cli(line).status(0);
    site.host.netpipe("network add shop").status(0);
    // The agent must not get between the two calls.
    site.host.netpipe("agent pause").status(0);
    docker("network rm shop");
    docker("network create shop");
    site.host.netpipe("agent resume").status(0);
    site.agent.wait_for_line("docker network rm shop");
    let warnings = || site.host.netpipe("agent status --json").json()["warnings"].clone();
    let all = warnings();
    assert_eq!([&all[0]["kind"], &all[0]["name"]], ["network", "shop"]);
    until("status has the remedy", || {
        let said = site.host.netpipe("status").out;
        said.contains("docker network rm shop").ok_or(said)
    });

    docker("network rm shop");
    until("the warning ends", || {
        let all = warnings();
        all[0].is_null().ok_or(all)
    });
    docker("network inspect -f {{.Driver}} shop").stdout("netpipe\n");
}

#[test]
fn every_managed_network_is_mirrored_in_docker() {
    let mut site = start_fixture();
    site.host.start_ovs();
    site.restart_agent("");
    site.agent.wait_for_line("connected: ");
    let taken = "network create --label netpipe.kept=copied taken";
    site.engine.run_cli(taken).status(0);
    let added = site.host.netpipe("network add taken --tenant lab");
    added.status(0).stderr_has("docker network rm taken");
    site.agent.wait_for_line("docker network rm taken");

    site.host.netpipe("bridge add ovs0 --ovs").status(0);
    let file = "version: 1
name: lab
networks:
  red: {tenant: lab, bridge: ovs0, vlan: 10, subnet: 10.4.0.0/24}
";
    let apply = |file: &str| site.host.command("apply -f -").stdin_text(file).run().status(0);
    apply(file);
    run_in_new_container(&site, "--network red", "ping -c 1 -W 20 10.4.0.1").status(0);

    // The network for `ipMasq` gets no mirror, which would keep it after its last container.
    let pod = site.host.add_container("pod");
    let ipam = serde_json::json!({ "type": "netpipe", "subnet": "10.6.0.0/24" });
    let options = serde_json::json!({ "bridge": "cni0", "ipMasq": true, "ipam": ipam });
    let runtime = FakeCniRuntime::new(&site.host, &options);
    runtime.add("pod", &pod);

    site.engine.run_cli("network prune -f").status(0);
    let line = "network ls --filter driver=netpipe --format {{.Name}}";
    until("both are made", || {
        let all = site.engine.run_cli(line).out;
        (all == "red\ntaken\n").ok_or(all)
    });

    let foreign = "network create --ipam-driver netpipe --subnet 10.4.0.0/24 foreign";
    let refused = site.engine.run_cli(foreign);
    refused.status(1).stderr_has("--ipam-opt network=red");

    let by_hand = "network create -d netpipe -o network=red --ipam-driver netpipe \
                   --ipam-opt network=red --subnet 10.4.0.0/24";
    for (option, why) in [
        ("--internal", "has outbound access"),
        ("--gateway 10.4.0.7", "is not the gateway"),
        ("-o publish=80:80", "docker run -p"),
    ] {
        let refused = site.engine.run_cli(&format!("{by_hand} {option} mine"));
        refused.status(1).stderr_has(why);
    }
    site.engine.run_cli(&format!("{by_hand} mine")).status(0);
    let routes = run_in_new_container(&site, "--network mine", "ip route").status(0);
    routes.stdout_has("default via 10.4.0.1 dev eth0");
    site.engine.run_cli("network rm mine").status(0);

    apply(&file.replace("10.4.0.0/24", "10.5.0.0/24"));
    run_in_new_container(&site, "--network red", "ping -c 1 -W 20 10.5.0.1").status(0);
    site.host.netpipe("tenant del lab").status(0);
    assert_eq!(networks(&site), [""; 0]);
    runtime.run("DEL", "pod", &pod.netns_path()).status(0);
    let left = site.host.netpipe("network list --json").status(0).json();
    assert_eq!(left, serde_json::json!([]));
}

#[test]
fn podman_and_docker_containers_may_share_a_name() {
    let site = start_fixture();
    add_network(&site, "shop --tenant acme --subnet 10.1.0.0/24");
    add_network(&site, "blog --tenant emca --subnet 10.1.0.0/24");
    let podmans = site.host.add_container("podmans");
    let network = serde_json::json!({ "name": "blog", "options": { "network": "blog" } });
    let id = "1f".repeat(32);
    let request = netavark::build_request(&network, (&id, "web"), &serde_json::Value::Null);
    let call = |verb: &str| {
        netavark::run_plugin(&site.host, &format!("{verb} {}", podmans.netns_path()), &request)
            .status(0)
    };
    call("setup");

    let dockers = start_container(&site, "web", "--network shop");
    until("both are recorded", || {
        let all = site.host.netpipe("list").out;
        let has = |name| all.lines().any(|line| line.starts_with(name));
        (has("1f1f1f1f1f1f ") && has("web ")).ok_or(all)
    });
    assert!(podmans.reaches("10.1.0.1"));
    site.host.netpipe("check").status(0);

    call("teardown");
    assert!(dockers.can_ping("10.1.0.1"));
    site.host.netpipe("check").status(0);
}

/// Docker returns the link to the host, and gives up on the driver after a minute.
#[test]
fn a_container_that_is_removed_without_the_agent_leaves_no_link() {
    let mut site = start_fixture();
    add_network(&site, "shop");
    let links = |site: &DriverFixture| site.host.sh("ip -o link | grep -c ' npi' || true");
    let line = "run -d --name web --network shop local/busybox";
    site.engine.run_cli(line).status(0);
    site.agent.wait_for_line("attached: web eth0");

    site.agent.kill();
    let line = format!("-H {} rm -f web", site.engine.url);
    let removal = TestCommand::new(site.engine.namespaces(), "docker", line).spawn_piped();
    assert!(removal.wait_with_output().unwrap().status.success());
    assert_eq!(links(&site), "1\n");

    site.restart_agent("");
    site.agent.wait_for_line("connected: ");
    let gc = site.host.command("gc").env("NETPIPE_ENGINE", &site.engine.url);
    gc.run().status(0);
    assert_eq!(links(&site), "0\n");
    site.host.netpipe("check").status(0);
}

#[test]
fn a_network_grows_once_dockers_containers_are_stopped() {
    let site = start_fixture();
    add_network(&site, "shop --tenant acme --subnet 10.1.0.0/24");
    let web = start_container(&site, "web", "--network shop --ip 10.1.0.9");
    let others = ["db", "api"].map(|name| start_container(&site, name, "--network shop"));
    let grown = "shop --tenant acme --subnet 10.1.0.0/23 --exact";
    let refused = site.host.netpipe(format!("network add {grown}"));
    refused.status(3).stderr_has("hint: stop it").stderr_has("cannot be updated either");

    for container in others.iter().chain([&web]) {
        container.run_cli("stop -t 0");
    }
    for option in ["", "--dry-run"] {
        let shrunk = grown.replace("/23", "/29");
        site.host
            .netpipe(format!("network add {shrunk} {option}"))
            .stderr_has("--ip: 10.1.0.9 of")
            .status(3);
    }
    let without_tenant = "network add shop --subnet 10.1.0.0/23 --exact";
    site.host.netpipe(without_tenant).status(3).stderr_has("add --tenant acme");
    add_network(&site, grown);
    web.run_cli("start");
    web.sh("ip address | grep 10.1.0.9/23");
    for (container, address) in others.iter().zip(["10.1.0.2/23", "10.1.0.3/23"]).rev() {
        container.run_cli("start");
        container.sh(&format!("ip address | grep {address}"));
    }
}
