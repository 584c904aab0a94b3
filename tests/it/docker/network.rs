//! Networks of Docker whose links netpipe makes (`docker network create -d netpipe`).

use std::time::{Duration, Instant};

use super::compose::project::Project;
use super::engine::{Container, Engine, Private};
use crate::checkout::provided;
use crate::dhcp::server::Talker;
use crate::support::poll::until;
use crate::support::{Call, Host, Namespaces};

/// An engine of its own, with an agent that serves it.
pub struct Site {
    pub agent: Talker,
    pub engine: Engine,
    pub host: Host,
    /// Last, for the others are in it.
    pub private: Private,
}

impl Site {
    /// The host has a /run of its own, because other sites run at the same time and have the same names there.
    pub fn new(programs: Option<String>) -> Self {
        Self::within(programs, |engine| {
            Host::within(engine.place().seen_from(&Namespaces::host()))
        })
    }

    /// The same with another view of the engine's host.
    pub fn within(programs: Option<String>, host: fn(&Engine) -> Host) -> Self {
        let private = Private::start(programs);
        let engine = Engine::in_directory(&private.directory());
        let host = host(&engine);
        let agent = agent(&private, &engine, &host, "");
        agent.awaits("connected: ");
        Self {
            agent,
            engine,
            host,
            private,
        }
    }

    /// Another agent in the place of this one, which is killed. At its Nth step it has the `fault`.
    pub fn renew_agent(&mut self, fault: &str) {
        self.agent.kill();
        self.agent = agent(&self.private, &self.engine, &self.host, fault);
    }

    #[track_caller]
    pub fn network(&self, options: &str) {
        let line = format!("network create -d netpipe {options}");
        self.engine.client(&line).status(0);
    }

    /// Waits until a container is recorded under its name.
    pub fn recorded(&self, web: &Container<'_>) {
        self.agent.awaits(&format!("attached: {} ", web.name));
    }
}

fn agent(private: &Private, engine: &Engine, host: &Host, fault: &str) -> Talker {
    let socket = private.directory().join("plugins/netpipe.sock");
    let call = host.call(["agent", "--docker-plugin", socket.to_str().unwrap()]);
    Talker::start(
        call.env("NETPIPE_ENGINE", &engine.url)
            .env("NETPIPE_FAULT", fault),
    )
}

/// All that a network is for, on one version of Docker.
fn a_network_does_what_people_expect(programs: Option<String>) {
    let site = Site::new(programs);
    let before = site.host.snapshot();
    site.network("--internal --ipam-driver netpipe --subnet 10.92.0.0/24 -o bridge=br92 lan");
    let look = "run --rm --network lan --ip 10.92.0.5 local/busybox ip -o address show eth0";
    let first = site.engine.client(look).status(0).out;
    assert!(first.contains("10.92.0.5/24"), "{first}");

    let web = site.engine.create_as("web", "--network lan --ip 10.92.0.9");
    web.client("start");
    site.recorded(&web);
    let db = site.engine.run("--network lan");
    site.recorded(&db);
    assert!(db.reaches("10.92.0.9"));
    let listed = site.host.netpipe("list").status(0).out;
    assert!(listed.contains("web"), "{listed}");
    site.host.netpipe("check").status(0);
    site.host
        .netpipe("detach web eth0")
        .status(3)
        .stderr_has("docker network disconnect lan web");

    web.client("restart -t 2");
    site.recorded(&web);
    assert!(db.reaches("10.92.0.9"));
    site.engine.client("network disconnect lan web").status(0);
    assert!(!db.reaches("10.92.0.9"));
    site.engine
        .client("network connect --ip 10.92.0.9 lan web")
        .status(0);
    site.recorded(&web);
    assert!(db.reaches("10.92.0.9"));
    drop((web, db));
    site.engine.client("network rm lan").status(0);
    before.assert_same(&site.host.snapshot());
}

/// A machine beyond the host, with no route to the containers, reaches the port and answers `web`.
fn the_world_sees_only_the_host(site: &Site) {
    let world = Namespaces::container();
    site.host.sh(&format!(
        "ip link add out92 type veth peer name eth0 netns {} && ip link set out92 up && \
         ip address add 192.0.2.1/24 dev out92",
        world.path()
    ));
    let asks = "ip link set eth0 up && ip address add 192.0.2.2/24 dev eth0 && \
                busybox wget -q -O - http://192.0.2.1:8092/passwd";
    let told = Call::new(&world, "sh", ["-c", asks]).run();
    told.status(0).stdout_has("root:");
    site.engine
        .client("exec web ping -c 1 -W 20 192.0.2.2")
        .status(0);
}

/// The host and others reach what is published, and containers reach the world, by Docker's own
/// gateway network. A router in the LAN is the containers' own way out, and then nothing is published.
fn ports_are_published(programs: Option<String>) {
    let site = Site::new(programs);
    site.host
        .netpipe("bridge add br92 --address 10.92.0.1/24")
        .status(0);
    site.network(
        "--ipam-driver netpipe --subnet 10.92.0.0/24 --gateway 10.92.0.1 -o bridge=br92 lan",
    );
    let serve = "run -d --name web --network lan -p 8092:80 local/busybox httpd -f -p 80 -h /etc";
    site.engine.client(serve).status(0);
    site.agent.awaits("attached: web eth0");
    let listens = "until netstat -ltn | grep -q :80; do usleep 20000; done";
    let line = ["-H", &site.engine.url, "exec", "web", "sh", "-c", listens];
    Call::new(site.host.place(), "docker", line).run().status(0);
    for address in ["127.0.0.1:8092", "10.92.0.2:80"] {
        let got = site
            .host
            .sh(&format!("busybox wget -q -O - http://{address}/hostname"));
        assert!(got.len() > 1, "{address}");
    }
    the_world_sees_only_the_host(&site);
    // Its interface in `docker_gwbridge` is not in `lan`.
    let stats = site.host.call("stats web --json");
    let stats = stats.env("NETPIPE_ENGINE", &site.engine.url).run().json();
    let all = stats["containers"][0]["interfaces"].as_array().unwrap();
    let named = all.iter().filter(|one| !one["network"].is_null());
    assert_eq!((all.len(), named.count()), (2, 1), "{stats}");

    // A machine of the LAN.
    site.host.sh(
        "ip link add up92 type veth peer name far92 && ip link set up92 up && ip link set far92 up",
    );
    site.network("--subnet 10.93.0.0/24 --gateway 10.93.0.1 -o parent=up92 -o mode=bridge far");
    let db = site.engine.run("--network far");
    assert!(db.sh("ip route").contains("default via 10.93.0.1 dev eth0"));
    site.recorded(&db);
    // Docker takes the way out from one network to another as it sees fit.
    let connect = format!("network connect bridge {}", db.name);
    site.engine.client(&connect).status(0);
    let way = db.sh("ip route show default");
    site.host.netpipe("check --repair").status(0);
    assert_eq!(db.sh("ip route show default"), way);
    let line = "run -d --network far -p 8093:80 local/busybox";
    site.engine
        .client(line)
        .status(125)
        .stderr_has("ports cannot be published");
    site.engine.client("rm -f web").status(0);
}

#[test]
fn ports_are_published_of_todays_docker() {
    ports_are_published(None);
}

#[test]
fn ports_are_published_of_docker_20_10() {
    ports_are_published(Some(provided("NETPIPE_TEST_DOCKER20")));
}

fn two_networks_at_once(programs: Option<String>) {
    let site = Site::new(programs);
    site.network(
        "--internal --ipam-driver netpipe --subnet 10.92.0.0/24 --ipv6 --subnet fd92::/64 -o bridge=br92 lan",
    );
    site.network("--internal --ipam-driver netpipe --subnet 10.93.0.0/24 -o bridge=br93 -o mtu=1400 -o sysctl=net.ipv4.ip_forward=1 back");
    let web = site.engine.create_as("web", "--network lan --ip6 fd92::9");
    site.engine.client("network connect back web").status(0);
    web.client("start");
    site.agent.awaits("attached: web ");
    site.agent.awaits("attached: web ");
    let all = web.sh("ip -o address");
    for part in ["fd92::9/64", "10.92.0.2/24", "10.93.0.2/24"] {
        assert!(all.contains(part), "{all}");
    }
    assert!(web.sh("ip link").contains("mtu 1400"));
    assert_eq!(web.sh("cat /proc/sys/net/ipv4/ip_forward"), "1\n");
    let db = site.engine.run("--network lan");
    site.recorded(&db);
    assert!(db.reaches("fd92::9"));
    site.host.netpipe("check").status(0);
}

#[test]
fn two_networks_at_once_of_todays_docker() {
    two_networks_at_once(None);
}

#[test]
fn two_networks_at_once_of_docker_20_10() {
    two_networks_at_once(Some(provided("NETPIPE_TEST_DOCKER20")));
}

/// Networks with the same addresses in two VLANs of one switch.
#[test]
fn vlans_of_a_switch_never_meet() {
    let mut site = Site::new(None);
    site.host.start_ovs();
    site.renew_agent("");
    for (name, vlan) in [("red", 10), ("blue", 20)] {
        site.host
            .netpipe(format!("network add {name} --subnet 10.94.0.0/24"))
            .status(0);
        site.network(&format!(
            "--internal --ipam-driver netpipe --ipam-opt network={name} --subnet 10.94.0.0/24 \
             -o ovs=ovs0 -o vlan={vlan} {name}"
        ));
    }
    let of = |network: &str, ip: u8| {
        site.engine
            .run(&format!("--network {network} --ip 10.94.0.{ip}"))
    };
    let (red, other, blue) = (of("red", 5), of("red", 6), of("blue", 5));
    let _far = of("blue", 7);
    assert!(red.reaches("10.94.0.6") && blue.reaches("10.94.0.7"));
    assert!(!red.reaches("10.94.0.7") && !blue.reaches("10.94.0.6"));
    drop(other);
}

#[test]
fn a_project_of_compose_has_a_network_with_fixed_addresses() {
    let site = Site::new(None);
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
    project.does("up -d");
    for name in ["web", "10.95.0.9"] {
        project.does(format!("exec -T db ping -c 1 -w 8 {name}"));
    }
    project.does("restart -t 2 web");
    project.does("exec -T db ping -c 1 -w 8 10.95.0.9");
    project.does("down -t 0");
    assert_eq!(site.host.store(), []);
}

/// Who replaces a container puts the old one aside, and removes it once the new one runs.
#[test]
fn a_renamed_container_keeps_its_link() {
    let mut site = Site::new(None);
    site.network("--internal --ipam-driver netpipe --subnet 10.98.0.0/24 -o bridge=br98 lan");
    let docker = |line: &str| site.engine.client(line).status(0).out;
    let run = "run -d --name web --network lan local/busybox";
    docker(run);
    site.agent.awaits("attached: web eth0");
    docker("rename web old");
    docker(run);
    site.agent.awaits("attached: web eth0");
    docker("exec web ping -c 1 -w 8 old");
    let targets = |host: &Host| {
        let all = host.netpipe("list --json").json();
        let all = all.as_array().unwrap().iter();
        let names = all.map(|one| one["target"].as_str().unwrap().to_owned());
        names.collect::<Vec<_>>()
    };
    until("the old one is not renamed", || {
        let all = targets(&site.host);
        (all == ["old", "web"]).then_some(()).ok_or(all)
    });

    // What Docker does while no agent listens holds all the same.
    site.agent.kill();
    let docker = |line: &str| site.engine.client(line).status(0).out;
    docker("rename web newer");
    docker("rename old web");
    site.renew_agent("");
    site.agent.awaits("attached: ");
    site.agent.awaits("attached: ");
    assert_eq!(targets(&site.host), ["newer", "web"]);
    site.host.netpipe("check").status(0);
    let docker = |line: &str| site.engine.client(line).status(0).out;
    docker("exec newer ping -c 1 -w 8 web");
    docker("rm -f newer web");
}

/// Machines in the LAN, and attachments by hand, have addresses too.
#[test]
fn free_addresses_are_free_everywhere() {
    let site = Site::new(None);
    let router = site.host.container("router");
    site.host.sh(&format!(
        "ip link add up99 type veth peer name eth0 netns {} && ip link set up99 up",
        router.path()
    ));
    // The kernel may take a second to let a new link send.
    router.sh(
        "ip link set eth0 up && ip address add 10.99.0.2/24 dev eth0 && \
         until ip link show eth0 | grep -q 'state UP'; do sleep 0.05; done",
    );
    site.network("--internal --ipam-driver netpipe --subnet 10.99.0.0/24 -o parent=up99 lan");
    let db = site.engine.run("--network lan");
    let own = db.sh("ip -o address");
    let is_free = own.contains(" 10.99.0.") && !own.contains(" 10.99.0.2/");
    assert!(is_free, "{own}");
    let line = "run -d --network lan --ip 10.99.0.2 local/busybox";
    site.engine
        .client(line)
        .status(125)
        .stderr_has("10.99.0.2 is in use");
    site.host.sh("ip address add 10.99.0.77/24 dev up99");
    site.engine
        .client(&line.replace(".2 ", ".77 "))
        .status(125)
        .stderr_has("10.99.0.77 is an address of this host itself");

    site.network("--internal --ipam-driver netpipe --subnet 10.100.0.0/24 -o bridge=br100 own");
    site.host.container("hand");
    site.host.netpipe("attach netns:hand br100 auto").status(0);
    let web = site.engine.run("--network own");
    assert!(web.sh("ip -o address").contains(" 10.100.0.2/24 "));
    assert!(web.reaches("10.100.0.1"));

    // The register that was made for the network goes with the last who has an address there.
    drop(web);
    site.engine.client("network rm own").status(0);
    site.host.netpipe("detach netns:hand").status(0);
    drop(db);
    site.engine.client("network rm lan").status(0);
    let left = site.host.netpipe("network list --json").json();
    assert_eq!(left, serde_json::json!([]));
}

#[test]
fn a_container_that_ends_at_once_keeps_its_address_and_a_used_bridge_stays() {
    let site = Site::new(None);
    site.network("--internal --ipam-driver netpipe --subnet 10.105.0.0/24 -o bridge=br105 lan");
    let look = "run --name quick --network lan local/busybox ip -o -4 address show eth0";
    let first = site.engine.client(look).status(0).out;
    let db = site.engine.run("--network lan");
    let again = site.engine.client("start -a quick").status(0).out;
    let address = |text: &str| text.split_whitespace().nth(3).map(str::to_owned);
    assert_eq!(address(&again), address(&first), "{first}{again}");
    drop(db);
    site.engine.client("rm quick").status(0);

    site.host
        .netpipe("bridge add br105 --address 10.105.0.1/24")
        .status(0);
    site.engine.client("network rm lan").status(0);
    site.host
        .netpipe("bridge list")
        .status(0)
        .stdout_has("10.105.0.1/24");
}

#[test]
fn a_registered_network_and_dockers_macvlan_have_netpipes_addresses() {
    let site = Site::new(None);
    let (host, engine) = (&site.host, &site.engine);
    host.netpipe("network add lab --bridge br108 --subnet 10.108.0.0/24")
        .status(0);
    site.network("--internal --ipam-driver netpipe --subnet 10.108.0.0/24 -o network=lab lan");
    let web = engine.create_as("web", "--network lan --ip 10.108.0.9");
    web.client("start");
    site.recorded(&web);
    assert!(engine.run("--network lan").reaches("10.108.0.9"));
    let told = engine.client("network inspect lan").status(0);
    told.stdout_has("10.108.0.9/24");
    for line in ["show web", "graph", "ip list lab"] {
        host.netpipe(line).status(0).stdout_has("web");
    }

    host.sh("ip link add up0 type veth peer name up1 && ip link set up0 up && ip link set up1 up");
    let options = "-o parent=up0 --ipam-driver netpipe --subnet 10.109.0.0/24 far";
    let line = format!("network create -d macvlan {options}");
    engine.client(&line).status(0);
    let _db = engine.run("--network far --ip 10.109.0.9");
    assert!(engine.run("--network far").reaches("10.109.0.9"));
    // Docker does not say who asks for this one, and no link of netpipe's tells.
    let line = "network connect --ip 10.109.0.7 far web";
    engine.client(line).status(0);
    let is_named = |line: &str| line.contains("10.109.0.7") && line.contains("container web of");
    let end = Instant::now() + Duration::from_secs(30);
    while !host.netpipe("ip list").out.lines().any(is_named) {
        assert!(Instant::now() < end, "{}", host.netpipe("ip list").out);
    }
}

#[test]
fn wrong_options_are_refused_when_a_network_is_created() {
    let site = Site::new(None);
    for (options, why) in [
        ("-o macvlan_mode=private lan", "needs a network interface"),
        ("-o bridge=br0 -o vlann=10 lan", "did you mean `vlan`?"),
        ("-o bridge=br0 -o mtu=x lan", "`x` is not an MTU"),
        ("-o parent=nosuch0 lan", "nosuch0"),
        ("-o network=nosuch lan", "nosuch"),
        (
            "-o bridge=br0 -o gateway=10.0.0.1 lan",
            "docker network create --gateway",
        ),
    ] {
        let line = format!("network create -d netpipe {options}");
        site.engine.client(&line).status(1).stderr_has(why);
    }
    assert_eq!(site.host.store(), []);
}

#[test]
fn a_network_of_todays_docker() {
    a_network_does_what_people_expect(None);
}

#[test]
fn a_network_of_docker_20_10() {
    a_network_does_what_people_expect(Some(provided("NETPIPE_TEST_DOCKER20")));
}
