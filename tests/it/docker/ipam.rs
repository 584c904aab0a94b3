//! Docker's own networks with addresses from netpipe (`--ipam-driver netpipe`).

use super::engine::{Container, Engine, PrivateEngine, skip_unless_docker_28};
use crate::commands::probe_waits::PROBE_LOG;
use crate::dhcp::server::LoggingProcess;
use crate::support::Host;
use crate::support::poll::until;

/// A private engine that gets its addresses from the agent.
struct Site {
    private: PrivateEngine,
    engine: Engine,
    host: Host,
}

impl Site {
    fn new() -> Self {
        let private = PrivateEngine::start(None);
        let engine = Engine::in_directory(&private.directory());
        let host = engine.host();
        Self { private, engine, host }
    }

    fn agent(&self) -> LoggingProcess {
        self.agent_with_env(&[])
    }

    fn agent_with_env(&self, variables: &[(&'static str, &str)]) -> LoggingProcess {
        let socket = self.private.directory().join("plugins/netpipe.sock");
        let words = ["agent", "--docker-plugin", socket.to_str().unwrap()];
        let call = self.host.command(words).envs(variables.iter().copied());
        let agent = LoggingProcess::start(call.env("NETPIPE_ENGINE", &self.engine.url));
        agent.wait_for_line("connected: ");
        agent
    }

    #[track_caller]
    fn network(&self, options: &str) {
        let line = format!("network create --ipam-driver netpipe {options}");
        self.engine.run_cli(&line).status(0);
    }

    #[track_caller]
    fn address(&self, web: &Container<'_>) -> String {
        let all = web.sh("ip -o -4 address show eth0");
        let word = all.split_whitespace().nth(3);
        word.unwrap_or_else(|| panic!("{all}")).to_owned()
    }
}

#[test]
fn a_container_keeps_its_address_and_nobody_else_gets_it() {
    let site = Site::new();
    let agent = site.agent();
    // All the while, runc holds a container of another engine before its first instruction.
    let podman = Engine::podman();
    let waiting = podman.create("--network none");
    site.host.sh(&format!(
        "curl -fsS -X POST --unix-socket {} http://engine/v4.0.0/libpod/containers/{}/init",
        podman.url.trim_start_matches("unix://"),
        waiting.name
    ));
    site.host.netpipe("network add lab --subnet 10.91.0.0/24").status(0);
    site.host.netpipe("ip reserve lab 10.91.0.3 --note printer").status(0);
    let network = || site.host.netpipe("network show lab --json").status(0).out;
    let registered = network();
    site.network("--subnet 10.91.0.0/24 --gateway 10.91.0.1 --aux-address router=10.91.0.2 lan");
    let change = |subnet| site.host.netpipe(format!("network add lab --subnet {subnet} --exact"));
    change("10.91.0.0/24").stdout_has("there already");
    change("10.91.0.0/23").stderr_has("docker network rm");
    assert!(network().contains("10.91.0.2"));
    let web = site.engine.create_named("web", "--network lan");
    web.run_cli("start");
    let db = site.engine.run("--network lan");
    assert_eq!(site.address(&web), "10.91.0.4/24");
    assert_eq!(site.address(&db), "10.91.0.5/24");
    assert!(web.sh("ip route").contains("default via 10.91.0.1"));
    site.host.netpipe("ip list lab").status(0).stdout_has("Docker container web");

    // A stopped container keeps its address, also across a restart of the agent.
    web.run_cli("stop -t 2");
    drop(agent);
    let _agent = site.agent();
    let other = site.engine.run("--network lan");
    assert_eq!(site.address(&other), "10.91.0.6/24");
    web.run_cli("start");
    assert_eq!(site.address(&web), "10.91.0.4/24");
    drop(web);
    let web = site.engine.create_named("web", "--network lan");
    web.run_cli("start");
    assert_eq!(site.address(&web), "10.91.0.4/24");

    let line = "run -d --network lan --ip 10.91.0.5 local/busybox";
    let refused = site.engine.run_cli(line).status(125);
    refused.stderr_has("netpipe: ").stderr_has("10.91.0.5");
    let fixed = site.engine.run("--network lan --ip 10.91.0.77");
    assert_eq!(site.address(&fixed), "10.91.0.77/24");
    drop((web, db, other, fixed));
    site.engine.run_cli("network rm lan").status(0);
    let left = site.host.netpipe("ip list lab").status(0).out;
    assert_eq!(left.lines().count(), 2, "{left}");
    assert_eq!(network(), registered);
}

#[test]
fn gc_frees_the_address_of_a_removed_container_at_once() {
    skip_unless_docker_28();
    let site = Site::new();
    let _agent = site.agent();
    for line in ["network add lab --subnet 10.91.0.0/24", "agent pause"] {
        site.host.netpipe(line).status(0);
    }
    site.network("--subnet 10.91.0.0/24 --gateway 10.91.0.1 lan");
    let taken = || site.host.netpipe("ip list lab").status(0);
    let [web, db] = ["web", "db"].map(|name| {
        let container = site.engine.create_named(name, "--network lan");
        container.run_cli("start");
        let named = format!("Docker container {name}");
        until(&named, || taken().out.find(&named).ok_or(taken().out));
        container.run_cli("stop -t 2");
        container
    });
    drop(web);
    let gc = |options: &str, engine: &Engine| {
        let call = site.host.command(format!("gc {options}").trim());
        call.env("NETPIPE_ENGINE", &engine.url).run().status(0)
    };
    let freed = "address 10.91.0.2 of lab: freed, its container web no longer exists";
    // Another Docker knows neither container, but must not free their addresses.
    gc("", &Engine::docker()).stdout_has("nothing to collect");
    gc("--dry-run", &site.engine).stdout_has(freed);
    taken().stdout_has("10.91.0.2");

    assert_eq!(gc("", &site.engine).out.trim(), freed);
    let left = taken().stdout_has("10.91.0.3").out;
    assert!(!left.contains("10.91.0.2"), "{left}");
    db.run_cli("start");
    assert_eq!(site.address(&db), "10.91.0.3/24");
}

#[test]
fn invalid_network_is_refused_in_dockers_own_output() {
    let site = Site::new();
    let _agent = site.agent();
    for (options, why) in [
        ("lan", "no subnet is given for IPv4; pass --subnet"),
        ("--subnet 0.0.0.0/24 lan", "does not choose a subnet for 0.0.0.0/24"),
        ("--ipam-opt network=nosuch --subnet 10.1.0.0/24 lan", "no such network: nosuch"),
        ("--ipam-opt netwrk=lan --subnet 10.1.0.0/24 lan", "unknown option `netwrk`"),
    ] {
        let line = format!("network create --ipam-driver netpipe {options}");
        site.engine.run_cli(&line).status(1).stderr_has(why);
    }
    assert_eq!(site.host.dump_store(), []);
}

#[test]
fn a_kept_address_is_probed_again() {
    let site = Site::new();
    let _agent = site.agent();
    let lan = site.host.add_container("lan");
    site.host
        .sh("ip link add eth0 up type veth peer name eth0 netns lan && ip address add 10.91.0.200/24 dev eth0");
    lan.sh("ip link set eth0 up");
    site.network("-d netpipe -o parent=eth0 --subnet 10.91.0.0/24 --gateway 10.91.0.1 lan");
    let web = site.engine.run("--network lan");
    let fixed = site.engine.run("--network lan --ip 10.91.0.77");
    web.run_cli("restart -t 2");
    assert_eq!(site.address(&web), "10.91.0.2/24");
    web.run_cli("stop -t 2");
    fixed.run_cli("stop -t 2");

    lan.sh("ip address add 10.91.0.2/24 dev eth0 && ip address add 10.91.0.77/24 dev eth0");
    web.run_cli("start");
    assert_eq!(site.address(&web), "10.91.0.3/24");
    let refused = site.engine.run_cli(&format!("start {}", fixed.name));
    refused.status(1).stderr_has("10.91.0.77 is in use");
    lan.sh("ip address flush dev eth0");
    fixed.run_cli("start");
    site.host.netpipe("ip list").stdout_lacks("10.91.0.2 ");
}

#[test]
fn each_start_in_a_lan_gets_a_probe_of_its_own() {
    let site = Site::new();
    let filter = format!("info,{}", PROBE_LOG.1);
    let agent = site.agent_with_env(&[(PROBE_LOG.0, &filter)]);
    let lan = site.host.add_container("lan");
    site.host
        .sh("ip link add eth0 up type veth peer name eth0 netns lan && ip address add 10.91.0.200/24 dev eth0");
    lan.sh("ip link set eth0 up");
    site.network("-d netpipe -o parent=eth0 --subnet 10.91.0.0/24 --gateway 10.91.0.1 lan");
    let [web, db] = [(); 2].map(|()| site.engine.create("--network lan"));

    web.run_cli("start");
    agent.wait_for_line("silent=[10.91.0.2]");
    lan.sh("ip address add 10.91.0.3/24 dev eth0");
    db.run_cli("start");
    agent.wait_for_line("silent=[10.91.0.4]");
    assert_eq!(site.address(&db), "10.91.0.4/24");

    db.run_cli("restart -t 2");
    agent.wait_for_line("silent=[10.91.0.4]");
}
