//! netpipe as Docker's network driver (`docker network create -d netpipe`).

use std::time::{Duration, Instant};

use super::compose::project::Project;
use super::engine::{Container, Engine, PrivateEngine};
use crate::checkout::require_env_var;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::until;
use crate::support::{Host, Namespaces, TestCommand};

/// A private engine, with an agent as its network driver.
pub struct DriverFixture {
    pub agent: LoggingProcess,
    pub engine: Engine,
    pub host: Host,
    /// Dropped last, because the other fields depend on it.
    pub private: PrivateEngine,
}

impl DriverFixture {
    /// The host has a private /run, because concurrent tests use the same names there.
    pub fn new(programs: Option<String>) -> Self {
        Self::with_host(programs, |engine| {
            Host::in_namespaces(engine.namespaces().with_mounts_of(&Namespaces::new_host()))
        })
    }

    pub fn with_host(programs: Option<String>, host: fn(&Engine) -> Host) -> Self {
        let private = PrivateEngine::start(programs);
        let engine = Engine::in_directory(&private.directory());
        let host = host(&engine);
        let agent = agent(&private, &engine, &host, "");
        agent.wait_for_line("connected: ");
        Self { agent, engine, host, private }
    }

    /// Kills the agent, and starts another with `fault` injected.
    pub fn restart_agent(&mut self, fault: &str) {
        self.agent.kill();
        self.agent = agent(&self.private, &self.engine, &self.host, fault);
    }

    #[track_caller]
    pub fn create_network(&self, options: &str) {
        let line = format!("network create -d netpipe {options}");
        self.engine.run_cli(&line).status(0);
    }

    /// Waits until a container is recorded under its name.
    pub fn wait_until_recorded(&self, web: &Container<'_>) {
        self.agent.wait_for_line(&format!("attached: {} ", web.name));
    }
}

fn agent(private: &PrivateEngine, engine: &Engine, host: &Host, fault: &str) -> LoggingProcess {
    let socket = private.directory().join("plugins/netpipe.sock");
    let call = host.command(["agent", "--docker-plugin", socket.to_str().unwrap()]);
    LoggingProcess::start(call.env("NETPIPE_ENGINE", &engine.url).env("NETPIPE_FAULT", fault))
}

/// Tests a network's main features on one version of Docker.
fn a_network_does_what_people_expect(programs: Option<String>) {
    let site = DriverFixture::new(programs);
    let before = site.host.snapshot();
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.92.0.0/24 -o bridge=br92 lan",
    );
    let look = "run --rm --network lan --ip 10.92.0.5 local/busybox ip -o address show eth0";
    let first = site.engine.run_cli(look).status(0).out;
    assert!(first.contains("10.92.0.5/24"), "{first}");

    let web = site.engine.create_named("web", "--network lan --ip 10.92.0.9");
    web.run_cli("start");
    site.wait_until_recorded(&web);
    let db = site.engine.run("--network lan");
    site.wait_until_recorded(&db);
    assert!(db.can_ping("10.92.0.9"));
    let listed = site.host.netpipe("list").status(0).out;
    assert!(listed.contains("web"), "{listed}");
    site.host.netpipe("check").status(0);
    site.host.netpipe("detach web eth0").status(3).stderr_has("docker network disconnect lan web");
    site.host
        .netpipe("attach web br92 10.92.0.9/24 -i eth0 --alias www")
        .status(3)
        .stderr_has("network connect --alias");

    web.run_cli("restart -t 2");
    site.wait_until_recorded(&web);
    assert!(db.can_ping("10.92.0.9"));
    site.engine.run_cli("network disconnect lan web").status(0);
    assert!(!db.can_ping("10.92.0.9"));
    site.engine.run_cli("network connect --ip 10.92.0.9 lan web").status(0);
    site.wait_until_recorded(&web);
    assert!(db.can_ping("10.92.0.9"));
    drop((web, db));
    site.engine.run_cli("network rm lan").status(0);
    before.assert_same(&site.host.snapshot());
}

/// A machine beyond the host, with no route to the containers, reaches the port and answers `web`.
fn the_world_sees_only_the_host(site: &DriverFixture) {
    let world = Namespaces::new_container();
    site.host.sh(&format!(
        "ip link add out92 type veth peer name eth0 netns {} && ip link set out92 up && \
         ip address add 192.0.2.1/24 dev out92",
        world.netns_path()
    ));
    let asks = "ip link set eth0 up && ip address add 192.0.2.2/24 dev eth0 && \
                busybox wget -q -O - http://192.0.2.1:8092/passwd";
    let told = TestCommand::new(&world, "sh", ["-c", asks]).run();
    told.status(0).stdout_has("root:");
    site.engine.run_cli("exec web ping -c 1 -W 20 192.0.2.2").status(0);
}

/// Docker's gateway network carries published ports and outbound traffic. With a router in the LAN,
/// containers leave through that router instead, and nothing is published.
fn ports_are_published(programs: Option<String>) {
    let site = DriverFixture::new(programs);
    site.host.netpipe("bridge add br92 --address 10.92.0.1/24").status(0);
    site.create_network(
        "--ipam-driver netpipe --subnet 10.92.0.0/24 --gateway 10.92.0.1 -o bridge=br92 lan",
    );
    let serve = "run -d --name web --network lan -p 8092:80 local/busybox httpd -f -p 80 -h /etc";
    site.engine.run_cli(serve).status(0);
    site.agent.wait_for_line("attached: web eth0");
    let listens = "until netstat -ltn | grep -q :80; do usleep 20000; done";
    let line = ["-H", &site.engine.url, "exec", "web", "sh", "-c", listens];
    TestCommand::new(site.host.namespaces(), "docker", line).run().status(0);
    for address in ["127.0.0.1:8092", "10.92.0.2:80"] {
        let got = site.host.sh(&format!("busybox wget -q -O - http://{address}/hostname"));
        assert!(got.len() > 1, "{address}");
    }
    the_world_sees_only_the_host(&site);
    // The container's interface in `docker_gwbridge` does not count as part of `lan`.
    let stats = site.host.command("stats web --json");
    let stats = stats.env("NETPIPE_ENGINE", &site.engine.url).run().json();
    let all = stats["containers"][0]["interfaces"].as_array().unwrap();
    let named = all.iter().filter(|one| !one["network"].is_null());
    assert_eq!((all.len(), named.count()), (2, 1), "{stats}");

    // A machine of the LAN.
    site.host.sh(
        "ip link add up92 type veth peer name far92 && ip link set up92 up && ip link set far92 up",
    );
    site.create_network(
        "--subnet 10.93.0.0/24 --gateway 10.93.0.1 -o parent=up92 -o mode=bridge far",
    );
    let db = site.engine.run("--network far");
    assert!(db.sh("ip route").contains("default via 10.93.0.1 dev eth0"));
    site.wait_until_recorded(&db);
    // Docker may move the default route to another network.
    let connect = format!("network connect bridge {}", db.name);
    site.engine.run_cli(&connect).status(0);
    let way = db.sh("ip route show default");
    site.host.netpipe("check --repair").status(0);
    assert_eq!(db.sh("ip route show default"), way);
    let line = "run -d --network far -p 8093:80 local/busybox";
    site.engine.run_cli(line).status(125).stderr_has("ports cannot be published");
    site.engine.run_cli("rm -f web").status(0);
}

#[test]
fn ports_are_published_with_current_docker() {
    ports_are_published(None);
}

#[test]
fn ports_are_published_with_docker_20_10() {
    ports_are_published(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
}

fn two_networks_at_once(programs: Option<String>) {
    let site = DriverFixture::new(programs);
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.92.0.0/24 --ipv6 --subnet fd92::/64 -o bridge=br92 lan",
    );
    site.create_network("--internal --ipam-driver netpipe --subnet 10.93.0.0/24 -o bridge=br93 -o mtu=1400 -o sysctl=net.ipv4.ip_forward=1 back");
    let web = site.engine.create_named("web", "--network lan --ip6 fd92::9");
    site.engine.run_cli("network connect back web").status(0);
    web.run_cli("start");
    site.agent.wait_for_line("attached: web ");
    site.agent.wait_for_line("attached: web ");
    let all = web.sh("ip -o address");
    for part in ["fd92::9/64", "10.92.0.2/24", "10.93.0.2/24"] {
        assert!(all.contains(part), "{all}");
    }
    assert!(web.sh("ip link").contains("mtu 1400"));
    assert_eq!(web.sh("cat /proc/sys/net/ipv4/ip_forward"), "1\n");
    let db = site.engine.run("--network lan");
    site.wait_until_recorded(&db);
    assert!(db.can_ping("fd92::9"));
    site.host.netpipe("check").status(0);
}

#[test]
fn container_joins_two_networks_with_current_docker() {
    two_networks_at_once(None);
}

#[test]
fn container_joins_two_networks_with_docker_20_10() {
    two_networks_at_once(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
}

#[test]
fn vlans_of_one_ovs_bridge_are_isolated() {
    let mut site = DriverFixture::new(None);
    site.host.start_ovs();
    site.restart_agent("");
    for (name, vlan) in [("red", 10), ("blue", 20)] {
        site.host.netpipe(format!("network add {name} --subnet 10.94.0.0/24")).status(0);
        site.create_network(&format!(
            "--internal --ipam-driver netpipe --ipam-opt network={name} --subnet 10.94.0.0/24 \
             -o ovs=ovs0 -o vlan={vlan} {name}"
        ));
    }
    site.host
        .netpipe("network add green --bridge ovs0 --vlan 10 --subnet 10.95.0.0/24")
        .status(3)
        .stderr_has("in VLAN 10 already");
    site.engine
        .run_cli("network create -d netpipe -o ovs=ovs0 -o vlan=10 --subnet 10.95.0.0/24 green")
        .status(1)
        .stderr_has("in VLAN 10 already");
    let of =
        |network: &str, ip: u8| site.engine.run(&format!("--network {network} --ip 10.94.0.{ip}"));
    let (red, other, blue) = (of("red", 5), of("red", 6), of("blue", 5));
    let _far = of("blue", 7);
    assert!(red.can_ping("10.94.0.6") && blue.can_ping("10.94.0.7"));
    assert!(!red.can_ping("10.94.0.7") && !blue.can_ping("10.94.0.6"));
    drop(other);
}

#[test]
fn a_project_of_compose_has_a_network_with_fixed_addresses() {
    let site = DriverFixture::new(None);
    let text = "services:
  web:
    image: local/busybox
    networks: {lan: {ipv4_address: 10.95.0.9}}
  db:
    image: local/busybox
    networks: [lan]
networks:
  lan:
    driver: netpipe
    driver_opts: {bridge: br95}
    internal: true
    ipam: {driver: netpipe, config: [{subnet: 10.95.0.0/24}]}
";
    let project = Project::new(&site.engine, &site.host, text);
    project.compose_ok("up -d");
    for name in ["web", "10.95.0.9"] {
        project.compose_ok(format!("exec -T db ping -c 1 -w 8 {name}"));
    }
    project.compose_ok("restart -t 2 web");
    project.compose_ok("exec -T db ping -c 1 -w 8 10.95.0.9");
    project.compose_ok("down -t 0");
    assert_eq!(site.host.dump_store(), []);
}

/// Tools that replace a container rename the old one, and remove it once the new one runs.
#[test]
fn a_renamed_container_keeps_its_link() {
    let mut site = DriverFixture::new(None);
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.98.0.0/24 -o bridge=br98 lan",
    );
    let docker = |line: &str| site.engine.run_cli(line).status(0).out;
    let run = "run -d --name web --network lan local/busybox";
    docker(run);
    site.agent.wait_for_line("attached: web eth0");
    docker("rename web old");
    docker(run);
    site.agent.wait_for_line("attached: web eth0");
    docker("exec web ping -c 1 -w 8 old");
    let targets = |host: &Host| {
        let all = host.netpipe("list --json").json();
        let all = all.as_array().unwrap().iter();
        let names = all.map(|one| one["target"].as_str().unwrap().to_owned());
        names.collect::<Vec<_>>()
    };
    until("the old one is not renamed", || {
        let all = targets(&site.host);
        (all == ["old", "web"]).ok_or(all)
    });

    // Changes that Docker makes while no agent runs are picked up later.
    site.agent.kill();
    let docker = |line: &str| site.engine.run_cli(line).status(0).out;
    docker("rename web newer");
    docker("rename old web");
    site.restart_agent("");
    site.agent.wait_for_line("attached: ");
    site.agent.wait_for_line("attached: ");
    assert_eq!(targets(&site.host), ["newer", "web"]);
    site.host.netpipe("check").status(0);
    let docker = |line: &str| site.engine.run_cli(line).status(0).out;
    docker("exec newer ping -c 1 -w 8 web");
    docker("rm -f newer web");
}

#[test]
fn allocation_skips_addresses_used_in_the_lan_or_by_manual_attachments() {
    let site = DriverFixture::new(None);
    let router = site.host.add_container("router");
    site.host.sh(&format!(
        "ip link add up99 type veth peer name eth0 netns {} && ip link set up99 up",
        router.netns_path()
    ));
    // The kernel may take a second to let a new link send.
    router.sh("ip link set eth0 up && ip address add 10.99.0.2/24 dev eth0 && \
         until ip link show eth0 | grep -q 'state UP'; do sleep 0.05; done");
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.99.0.0/24 -o parent=up99 lan",
    );
    let db = site.engine.run("--network lan");
    let own = db.sh("ip -o address");
    let is_free = own.contains(" 10.99.0.") && !own.contains(" 10.99.0.2/");
    assert!(is_free, "{own}");
    let line = "run -d --network lan --ip 10.99.0.2 local/busybox";
    site.engine.run_cli(line).status(125).stderr_has("10.99.0.2 is in use");
    site.host.sh("ip address add 10.99.0.77/24 dev up99");
    site.engine
        .run_cli(&line.replace(".2 ", ".77 "))
        .status(125)
        .stderr_has("10.99.0.77 is an address of this host itself");

    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.100.0.0/24 -o bridge=br100 own",
    );
    site.host.add_container("hand");
    site.host.netpipe("attach netns:hand br100 auto").status(0);
    let web = site.engine.run("--network own");
    assert!(web.sh("ip -o address").contains(" 10.100.0.2/24 "));
    assert!(web.can_ping("10.100.0.1"));

    // The address records that were created for the network are removed with its last address.
    drop(web);
    site.engine.run_cli("network rm own").status(0);
    site.host.netpipe("detach netns:hand").status(0);
    drop(db);
    site.engine.run_cli("network rm lan").status(0);
    let left = site.host.netpipe("network list --json").json();
    assert_eq!(left, serde_json::json!([]));
}

#[test]
fn short_lived_container_keeps_its_address_and_a_used_bridge_stays() {
    let site = DriverFixture::new(None);
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.105.0.0/24 -o bridge=br105 lan",
    );
    let look = "run --name quick --network lan local/busybox ip -o -4 address show eth0";
    let first = site.engine.run_cli(look).status(0).out;
    let db = site.engine.run("--network lan");
    let again = site.engine.run_cli("start -a quick").status(0).out;
    let address = |text: &str| text.split_whitespace().nth(3).map(str::to_owned);
    assert_eq!(address(&again), address(&first), "{first}{again}");
    drop(db);
    site.engine.run_cli("rm quick").status(0);

    site.host.netpipe("bridge add br105 --address 10.105.0.1/24").status(0);
    site.engine.run_cli("network rm lan").status(0);
    site.host.netpipe("bridge list").status(0).stdout_has("10.105.0.1/24");
}

#[test]
fn registered_network_and_dockers_macvlan_get_addresses_from_netpipe() {
    let site = DriverFixture::new(None);
    let (host, engine) = (&site.host, &site.engine);
    host.netpipe("network add lab --bridge br108 --subnet 10.108.0.0/24").status(0);
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.108.0.0/24 -o network=lab lan",
    );
    let web = engine.create_named("web", "--network lan --ip 10.108.0.9");
    web.run_cli("start");
    site.wait_until_recorded(&web);
    assert!(engine.run("--network lan").can_ping("10.108.0.9"));
    let told = engine.run_cli("network inspect lan").status(0);
    told.stdout_has("10.108.0.9/24");
    for line in ["show web", "graph", "ip list lab"] {
        host.netpipe(line).status(0).stdout_has("web");
    }

    host.sh("ip link add up0 type veth peer name up1 && ip link set up0 up && ip link set up1 up");
    let options = "-o parent=up0 --ipam-driver netpipe --subnet 10.109.0.0/24 far";
    let line = format!("network create -d macvlan {options}");
    engine.run_cli(&line).status(0);
    let _db = engine.run("--network far --ip 10.109.0.9");
    assert!(engine.run("--network far").can_ping("10.109.0.9"));
    // Docker does not say which container requests this address, and no netpipe link identifies it.
    let line = "network connect --ip 10.109.0.7 far web";
    engine.run_cli(line).status(0);
    let is_named =
        |line: &str| line.contains("10.109.0.7") && line.contains("Docker container web");
    let end = Instant::now() + Duration::from_secs(30);
    while !host.netpipe("ip list").out.lines().any(is_named) {
        assert!(Instant::now() < end, "{}", host.netpipe("ip list").out);
    }
}

#[test]
fn wrong_options_are_refused_when_a_network_is_created() {
    let site = DriverFixture::new(None);
    for (options, why) in [
        ("-o macvlan_mode=private lan", "needs a network interface"),
        ("-o bridge=br0 -o vlann=10 lan", "did you mean `vlan`?"),
        ("-o bridge=br0 -o mtu=x lan", "`x` is not an MTU"),
        ("-o parent=nosuch0 lan", "nosuch0"),
        ("-o network=nosuch lan", "nosuch"),
        ("-o bridge=br0 -o gateway=10.0.0.1 lan", "docker network create --gateway"),
    ] {
        let line = format!("network create -d netpipe {options}");
        site.engine.run_cli(&line).status(1).stderr_has(why);
    }
    assert_eq!(site.host.dump_store(), []);
}

#[test]
fn network_lifecycle_works_with_current_docker() {
    a_network_does_what_people_expect(None);
}

#[test]
fn network_lifecycle_works_with_docker_20_10() {
    a_network_does_what_people_expect(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
}
