//! Docker networks that create their tenant's network or join it (`-o tenant=NAME`).

use std::collections::BTreeSet;
use std::time::Duration;

use super::engine::{Engine, PrivateEngine, skip_unless_docker_28};
use crate::checkout::require_env_var;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::until_within;
use crate::support::{Host, Namespaces, RunOutput, TestCommand};

const PATIENCE: Duration = Duration::from_secs(90);

/// The variables that name the two versions of Compose.
const COMPOSE: [&str; 2] = ["NETPIPE_TEST_COMPOSE", "NETPIPE_TEST_COMPOSE5"];

const PROJECT: &str = "
services:
  app:
    image: local/busybox
    stop_signal: SIGKILL
    networks:
      front: {}
      back: {}
networks:
  front: {driver: netpipe, driver_opts: {tenant: acme}, enable_ipv6: true}
  back:
    driver: netpipe
    driver_opts: {tenant: acme}
    internal: true
    ipam: {config: [{subnet: 10.5.0.0/24}]}
";

/// A host with an engine of its own.
struct Machine {
    name: &'static str,
    agent: Option<LoggingProcess>,
    engine: Engine,
    host: Host,
    private: PrivateEngine,
}

impl Machine {
    fn new(name: &'static str) -> Self {
        let private = PrivateEngine::start(None);
        let keeper = std::fs::read_to_string(private.directory().join("keeper")).unwrap();
        Self {
            name,
            agent: None,
            engine: Engine::in_directory(&private.directory()),
            host: Host::in_namespaces(Namespaces::of_process(keeper.trim())),
            private,
        }
    }

    fn call(&self, line: &str) -> TestCommand<'_> {
        let call = self.host.command(line).env("NETPIPE_HOST", self.name);
        call.env("NETPIPE_ENGINE", &self.engine.url)
    }

    fn start_agent(&mut self) {
        let socket = self.private.directory().join("plugins/netpipe.sock");
        let line = format!("agent --docker-plugin {}", socket.display());
        let agent = LoggingProcess::start(self.call(&line));
        agent.wait_for_line("connected: ");
        self.agent = Some(agent);
    }

    #[track_caller]
    fn docker(&self, line: &str) -> String {
        self.engine.run_cli(line).status(0).out.trim().to_owned()
    }

    fn compose(&self, version: &str, text: &str, line: &str) -> RunOutput {
        let file = self.host.directory().join("compose.yaml");
        std::fs::write(&file, text).unwrap();
        let line = format!("-p shop -f {} {line}", file.display());
        let call = TestCommand::new(self.host.namespaces(), require_env_var(version), line);
        let call = call.env("DOCKER_HOST", &self.engine.url);
        call.env("HOME", self.host.directory()).run()
    }

    /// The global addresses of a container.
    fn addresses(&self, container: &str) -> Vec<String> {
        let all = self.docker(&format!("exec {container} ip -o address show scope global"));
        let all = all.lines().filter_map(|line| line.split_whitespace().nth(3));
        all.map(|ip| ip.split('/').next().unwrap().into()).collect()
    }

    #[track_caller]
    fn reaches(&self, container: &str, ip: &str) {
        let line = format!("exec {container} ping -c 1 -W 2 {ip}");
        until_within(PATIENCE, &line, || self.engine.run_cli(&line).into_result());
    }

    /// The address that Docker's API shows.
    fn shown(&self, container: &str, network: &str) -> String {
        let all = self.engine.run_cli(&format!("inspect {container}")).json();
        let ip = &all[0]["NetworkSettings"]["Networks"][network]["IPAddress"];
        ip.as_str().unwrap().into()
    }

    fn has(&self, network: &str) -> bool {
        let code = self.call(&format!("network show {network}")).run().code();
        std::assert_matches!(code, Some(0 | 4));
        code == Some(0)
    }

    #[track_caller]
    fn comes_to_have(&self, network: &str, has: bool) {
        until_within(PATIENCE, network, || (self.has(network) == has).ok_or(!has));
    }

    #[track_caller]
    fn refuses(&self, options: &str, name: &str, cause: &str) {
        self.docker(&format!("network create -d netpipe {options} {name}"));
        let run = format!("run --rm --network {name} local/busybox true");
        self.engine.run_cli(&run).status(125).stderr_has(cause);
        self.docker(&format!("network rm {name}"));
    }
}

fn fabric() -> [Machine; 2] {
    let (mut one, mut two) = (Machine::new("h1"), Machine::new("h2"));
    let far = two.host.namespaces().netns_path();
    one.host.sh(&format!("ip link add up0 type veth peer name up0 netns {far}"));
    for (machine, last) in [(&one, 1), (&two, 2)] {
        let up = format!("ip address add 192.0.2.{last}/24 dev up0 && ip link set up0 up");
        machine.host.sh(&up);
    }
    let begun = one.call("fabric init --transport vxlan --json --advertise 192.0.2.1").run();
    let token = begun.status(0).json()["token"].as_str().unwrap().to_owned();
    one.start_agent();
    let join = format!("fabric join {token} --advertise 192.0.2.2");
    until_within(PATIENCE, "join", || two.call(&join).run().into_result());
    two.start_agent();
    [one, two]
}

#[test]
fn compose_project_creates_its_tenant_on_two_hosts() {
    let [one, mut two] = fabric();
    let (app, both) = ("shop-app-1", [(&one, COMPOSE[0]), (&two, COMPOSE[1])]);
    let at_once = |line: &str| {
        let file = |machine: &Machine| machine.host.directory().join("compose.yaml");
        let all = both.map(|(machine, version)| {
            std::fs::write(file(machine), PROJECT).unwrap();
            let line = format!("-p shop -f {} {line}", file(machine).display());
            let call = TestCommand::new(machine.host.namespaces(), require_env_var(version), line);
            call.env("DOCKER_HOST", &machine.engine.url).spawn_piped()
        });
        for child in all {
            RunOutput::wait(child, line, PATIENCE).status(0);
        }
    };
    at_once("up -d");
    let is_own = |ip: &String| !ip.starts_with("172.");
    let [here, there] =
        [&one, &two].map(|it| Vec::from_iter(it.addresses(app).into_iter().filter(is_own)));
    assert_eq!(BTreeSet::from_iter(here.iter().chain(&there)).len(), 6, "{here:?} {there:?}");
    assert!(there.iter().any(|ip| ip.starts_with("10.5.0.")), "{there:?}");
    for ip in &there {
        one.reaches(app, ip);
    }
    let named = two.docker(&format!("exec {app} hostname -i"));
    assert!(named.split(' ').all(|ip| there.iter().any(|own| own == ip)), "{named}");
    two.docker("run -d --name proxy --network shop_front local/busybox");
    two.reaches("proxy", &two.shown(app, "shop_front"));
    // Both hosts' allocators offer the same address, and the name leads to the one that the container has.
    for (machine, name) in [(&one, "first"), (&two, "second")] {
        machine.docker(&format!("run -d --name {name} --network shop_back local/busybox"));
    }
    let second = two.addresses("second");
    assert_ne!(one.addresses("first"), second);
    for machine in [&one, &two] {
        machine.reaches(app, "second");
        let said = machine.docker(&format!("exec {app} ping -c 1 second"));
        assert!(said.contains(&format!("({})", second[0])), "{said}");
    }
    one.docker("rm -f first");
    two.docker("rm -f second");
    two.call("check").run().status(0);
    two.docker("rm -f proxy");
    one.docker("run -d --name fixed --network shop_back --ip 10.5.0.77 local/busybox");
    let again =
        two.engine.run_cli("run --rm --network shop_back --ip 10.5.0.77 local/busybox true");
    again.status(125).stderr_has("10.5.0.77 is in use");
    one.docker("rm -f fixed");
    at_once("down");
    one.comes_to_have("shop_front", false);
    one.comes_to_have("shop_back", false);

    other_allocators_and_a_removed_host(&one, &mut two);
}

#[test]
fn a_network_without_options_spans_the_hosts_of_a_fabric() {
    skip_unless_docker_28();
    let [one, two] = fabric();
    for (machine, name, ipam) in [(&one, "db", "default"), (&two, "app", "netpipe")] {
        machine.docker(&format!("network create -d netpipe --ipam-driver {ipam} shop"));
        machine.docker(&format!("run -d --name {name} --network shop local/busybox"));
    }
    two.reaches("app", "db");

    for (machine, name) in [(&one, "db"), (&two, "app")] {
        assert!(one.has("shop"));
        machine.docker(&format!("rm -f {name}"));
        machine.docker("network rm shop");
    }
    one.comes_to_have("shop", false);
}

fn other_allocators_and_a_removed_host(one: &Machine, two: &mut Machine) {
    // Docker shows the addresses that it gets from netpipe.
    let mut shown = BTreeSet::new();
    for (machine, driver) in [(one, "netpipe"), (&*two, "null")] {
        machine.docker(&format!(
            "network create -d netpipe --ipam-driver {driver} -o tenant=acme lan"
        ));
        machine.docker("run -d --name web --network lan local/busybox");
        assert_eq!(machine.addresses("web"), [machine.shown("web", "lan")]);
        assert!(shown.insert(machine.shown("web", "lan")));
    }
    two.reaches("web", &one.shown("web", "lan"));
    one.docker("rm -f web");
    one.docker("network rm lan");
    assert!(one.has("lan"));
    let refusal = one.call("network del lan").run().status(3);
    refusal.stderr_has("on `h2`: docker network rm lan");
    for (options, cause) in [
        ("-o tenant=emca", "belongs to tenant `acme`"),
        ("-o tenant=acme --internal", "is not internal"),
        ("-o tenant=acme --subnet 10.6.0.0/24", "not 10.6.0.0/24"),
    ] {
        one.refuses(options, "lan", cause);
    }

    // The last host is removed without a `down`.
    two.docker("rm -f web");
    two.agent.take().unwrap().kill();
    until_within(PATIENCE, "host del", || one.call("host del h2 --force").run().into_result());
    one.comes_to_have("lan", false);
}

#[test]
fn network_is_removed_with_dockers_unless_created_by_network_add() {
    let mut machine = Machine::new("h1");
    machine.start_agent();
    let world = Namespaces::new_container();
    machine.host.sh(&format!(
        "ip link add out0 type veth peer name eth0 netns {} && ip link set out0 up && \
         ip address add 192.0.2.1/24 dev out0",
        world.netns_path()
    ));
    let up = "ip link set eth0 up && ip address add 192.0.2.2/24 dev eth0";
    TestCommand::new(&world, "sh", ["-c", up]).run().status(0);
    machine.docker("network create -d netpipe -o tenant=acme --subnet 172.28.0.0/16 open");
    machine.docker("network create -d netpipe -o tenant=acme --internal vault");
    machine.comes_to_have("vault", true);
    machine.docker("run -d --name web --network open local/busybox");
    machine.docker("run -d --name db --network vault local/busybox");
    assert_eq!(machine.addresses("web"), ["172.28.0.2"]);
    machine.reaches("web", "192.0.2.2");
    machine.reaches("db", "172.28.0.2");
    let own = machine.addresses("db");
    assert_eq!(own.last(), Some(&machine.shown("db", "vault")));
    for source in own {
        let line = format!("exec db ping -c 1 -W 1 -I {source} 192.0.2.2");
        machine.engine.run_cli(&line).status(1).stdout_has("0 packets received");
    }
    machine.docker("rm -f web db");
    machine.call("network add open --tenant acme").run().status(0);
    machine.docker("network rm open");
    assert!(machine.has("open"));

    // Docker gives up on a driver that does not answer, and removes its network all the same.
    machine.agent.take().unwrap().kill();
    machine.docker("network rm vault");
    machine.start_agent();
    machine.comes_to_have("vault", false);
}

#[test]
fn compose_joins_an_added_network_only_in_its_tenant() {
    let mut machine = Machine::new("h1");
    machine.start_agent();
    let add = "network add shop_default --tenant acme --subnet 10.7.0.0/24";
    machine.call(add).run().status(0);
    let project = |tenant: &str| {
        format!(
            "services: {{app: {{image: local/busybox, stop_signal: SIGKILL}}}}\n\
             networks: {{default: {{driver: netpipe, driver_opts: {{tenant: {tenant}}}}}}}"
        )
    };
    for version in COMPOSE {
        for (tenant, is_its) in [("emca", false), ("acme", true)] {
            let kept = "network inspect shop_default";
            until_within(PATIENCE, kept, || machine.engine.run_cli(kept).into_result());
            let up = machine.compose(version, &project(tenant), "up -d");
            if is_its {
                up.status(0);
                assert!(machine.addresses("shop-app-1")[0].starts_with("10.7.0."));
            } else {
                up.status(1).stderr_has("belongs to tenant `acme`");
            }
            machine.compose(version, &project(tenant), "down").status(0);
            assert!(machine.has("shop_default"));
        }
    }
}

#[test]
fn driver_options_give_the_network_its_default_lists() {
    let mut machine = Machine::new("h1");
    machine.start_agent();
    let project = "services:
  app: {image: local/busybox, stop_signal: SIGKILL}
networks:
  default: {driver: netpipe, driver_opts: {tenant: acme, in: '80 from app, 22 from lan', out: none}}";
    machine.compose(COMPOSE[0], project, "up -d").status(0);
    let shown = machine.call("ls --json").run().json();
    assert_eq!(shown[0]["network_in"], "80 from app, 22 from lan");
    assert_eq!(shown[0]["network_out"], "none");

    // A later change of the defaults keeps no container from starting, but a new Docker network has to agree.
    let change = "network add shop_default --in none";
    machine.call(change).run().status(0);
    machine.docker("restart shop-app-1");
    machine.compose(COMPOSE[0], project, "down").status(0);
    let kept = "network inspect shop_default";
    until_within(PATIENCE, kept, || machine.engine.run_cli(kept).into_result());
    let refused = machine.compose(COMPOSE[0], project, "up -d").status(1);
    refused.stderr_has("netpipe network add shop_default --in '80 from app, 22 from lan'");

    for (options, cause) in [
        ("-o in=none", "needs the option `tenant`"),
        ("-o network=shop_default -o out=none", "needs the option"),
        ("-o tenant=acme -o out=db", "is not a destination"),
    ] {
        let line = format!("network create -d netpipe {options} other");
        machine.engine.run_cli(&line).status(1).stderr_has(cause);
    }
}

#[test]
fn two_tenants_have_one_subnet_with_netpipes_allocator() {
    skip_unless_docker_28();
    let mut machine = Machine::new("h1");
    machine.start_agent();
    for tenant in ["acme", "emca"] {
        machine.docker(&format!(
            "network create -d netpipe --ipam-driver netpipe --subnet 10.8.0.0/24 -o tenant={tenant} {tenant}"
        ));
        machine.docker(&format!("run -d --name {tenant} --network {tenant} local/busybox"));
        assert_eq!(machine.addresses(tenant), ["10.8.0.2"]);
        assert_eq!(machine.shown(tenant, tenant), "10.8.0.2");
    }
    // A stopped container's address does not keep the network.
    machine.docker("kill acme");
    machine.docker("network rm acme");
    machine.comes_to_have("acme", false);
    assert!(machine.has("emca"));
    machine.docker("rm -f emca");
}

#[test]
fn network_del_refuses_a_network_created_by_docker() {
    skip_unless_docker_28();
    let mut machine = Machine::new("h1");
    machine.start_agent();
    let assert_refused = |line: &str, network: &str| {
        let hint = format!("hint: run: docker network rm {network}\n");
        machine.call(line).run().status(3).stderr_has(&hint);
    };

    machine.docker("network create -d netpipe -o tenant=acme --subnet 10.5.0.0/24 vault");
    assert_refused("network del vault", "vault");
    machine.docker("run --rm --network vault local/busybox true");
    assert_refused("network del vault", "vault");
    assert_refused("tenant del acme", "vault");
    assert!(machine.has("vault"));

    machine.docker("network create -d netpipe -o bridge=br7 --subnet 10.6.0.0/24 plain");
    assert_refused("network del plain", "plain");

    // Once it is permanent, the network outlasts Docker's, and has a mirror that goes with it.
    machine.call("network add vault --tenant acme").run().status(0);
    assert_refused("network del vault", "vault");
    machine.docker("network rm vault plain");
    machine.call("network del vault").run().status(0);
    assert!(!machine.has("vault"));
}

#[test]
fn name_in_several_networks_resolves_in_dockers_order() {
    let mut machine = Machine::new("h1");
    machine.start_agent();
    // The last name exceeds netpipe's limit for network names.
    let long = "z".repeat(70);
    for (name, options) in [
        ("own", ""),
        ("m", "-d netpipe --ipam-driver netpipe -o tenant=acme"),
        (&long, "-d netpipe --ipam-driver netpipe -o tenant=acme"),
    ] {
        machine.docker(&format!("network create {options} {name}"));
        let db = format!("--name db-{name:.1} --network {name} --network-alias db");
        machine.docker(&format!("run -d {db} local/busybox"));
    }
    for (first, second) in [("own", "m"), ("m", "own"), (&long, "m")] {
        let networks = format!("--network name={first},gw-priority=1 --network {second}");
        machine.docker(&format!("run -d --name app {networks} local/busybox"));
        let wanted = format!("({})", machine.addresses(&format!("db-{first:.1}"))[0]);
        until_within(PATIENCE, first, || {
            let run = machine.engine.run_cli("exec app ping -c 1 db");
            run.out.contains(&wanted).ok_or(run)
        });
        machine.docker("rm -f app");
    }
    let own = machine.docker("exec db-m hostname -i");
    assert_eq!(machine.addresses("db-m"), [own]);
    assert!(!machine.docker("exec db-m cat /etc/hosts").contains("ffff"));
}

#[test]
fn service_keeps_its_port_and_name_after_a_docker_crash() {
    let mut machine = Machine::new("h1");
    machine.start_agent();
    let project = "services: {web: {image: local/busybox, stop_signal: SIGKILL, restart: always, ports: ['8080:80'],
        networks: {default: {ipv4_address: 10.9.0.77}}}}
networks: {default: {driver: netpipe, driver_opts: {tenant: acme}, ipam: {config: [{subnet: 10.9.0.0/24}]}}}";
    machine.compose(COMPOSE[1], project, "up -d").status(0);
    let is_published = || {
        until_within(PATIENCE, "the port", || {
            let run = machine.call("show shop-web-1").run();
            run.out.contains("8080:80").ok_or(run)
        });
    };
    is_published();
    machine.private.run_engine_script(&["restart", "--kill"]);
    assert_eq!(machine.addresses("shop-web-1"), ["10.9.0.77"]);
    machine.reaches("shop-web-1", "web");
    is_published();
}

#[test]
fn address_reused_during_an_outage_inherits_no_name() {
    skip_unless_docker_28();
    let [one, two] = fabric();
    let shop = one.call("network add shop --tenant acme --subnet 10.1.0.0/24");
    shop.run().status(0);
    let start = |machine: &Machine, name: &str, options: &str| {
        until_within(PATIENCE, "shop", || {
            machine.engine.run_cli("network inspect shop").into_result()
        });
        let line = format!("run -d --name {name} --network shop {options} local/busybox");
        machine.docker(&line);
        let agent = machine.agent.as_ref().unwrap();
        agent.wait_for_line(&format!("attached: {name} "));
    };
    start(&one, "db", "--ip 10.1.0.200 -l netpipe.in=api");
    start(&one, "open", "--ip 10.1.0.201");
    start(&two, "near", "--ip 10.1.0.202");
    start(&two, "api", "--ip 10.1.0.50");
    two.reaches("api", "10.1.0.200");

    two.host.sh(
        "nft 'add table inet cut; add chain inet cut store { type filter hook output priority 0; };
        add rule inet cut store tcp dport 7471-7473 reject with tcp reset'",
    );
    two.agent.as_ref().unwrap().wait_for_line("does not respond");
    two.docker("rm -f api");
    start(&two, "heir", "--ip 10.1.0.50");
    let is_kept_out = || {
        let ping = "exec heir ping -c 2 -W 1 10.1.0.200";
        two.engine.run_cli(ping).status(1);
    };
    two.reaches("heir", "10.1.0.202");
    is_kept_out();
    two.host.sh("nft delete table inet cut");
    two.reaches("heir", "10.1.0.201");
    is_kept_out();
    one.docker("rm -f db open");
    two.docker("rm -f near heir");
}
