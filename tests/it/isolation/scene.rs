//! Builds the hosts, the machines around them, and the containers.

use std::fs;
use std::os::unix::fs::symlink;

use nix::sys::signal::{Signal, kill};
use serde_json::json;

use super::groups::{
    DOCKER_HOST, DOCKER_NETWORKS, EntryPoint, GATEWAY_BRIDGE_SUBNET, Member, NETPIPE_NETWORKS,
    draw_members,
};
use super::party::{Party, Role};
use crate::checkout::repo_root;
use crate::dhcp::server::LoggingProcess;
use crate::docker::compose::project::{Project, import_image};
use crate::docker::engine::{Engine, PrivateEngine};
use crate::fabric::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::plugin::cni::FakeCniRuntime;
use crate::plugin::netavark;
use crate::support::poll::until_within;
use crate::support::server::{Etcd35, TestKvServer};
use crate::support::{Host, IntoArgs, Namespaces, RunOutput, TestCommand};
use crate::tenants::sockets::dual_stack_ips;

const HOSTS: [usize; 3] = [1, 2, 3];
const HOST_WITHOUT_FABRIC: usize = 3;

pub const ETCD_ENDPOINTS: [&str; 2] = ["192.168.7.5:2379", "[fd00:192:168:7::5]:2379"];

pub struct IsolationScene {
    pub parties: Vec<Party>,
    agents: Vec<LoggingProcess>,
    etcd: Option<TestKvServer>,
    /// Its router is the LAN's switch and gateway.
    fabric: FabricFixture,
    engine: Engine,
    /// Dropped last, because h1 lives in its namespaces.
    private_engine: PrivateEngine,
}

impl IsolationScene {
    pub fn build(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let private_engine = PrivateEngine::start(None);
        let mut scene = Self {
            parties: Vec::new(),
            agents: Vec::new(),
            etcd: None,
            fabric: FabricFixture::new(HOSTS.len()),
            engine: Engine::in_directory(&private_engine.directory()),
            private_engine,
        };

        scene.create_lan();
        // Docker leaves this policy if forwarding was on before it started.
        if seed % 2 == 1 {
            let accept = "iptables -P FORWARD ACCEPT && ip6tables -P FORWARD ACCEPT";
            scene.host(DOCKER_HOST).sh(accept);
        }
        scene.start_hosts();
        scene.add_networks(&mut random);
        for member in draw_members(&mut random) {
            eprintln!("{} on h{}: {:?}", member.name, member.host, member.entry_point);
            let place = scene.start_container(&member);
            let role = Role::Container { host: member.host };
            let party = Party::new(&member.name, member.group.name, role, place);
            scene.parties.push(party);
        }

        scene.docker("network connect other db").status(0);
        scene.remove_tunnel_peer();
        scene.route_printer_to_containers();
        scene
    }

    fn host(&self, number: usize) -> &Host {
        self.fabric.host(number)
    }

    fn party(&self, name: &str) -> &Party {
        self.parties.iter().find(|it| it.name == name).unwrap()
    }

    fn with_host_settings<'a>(&self, number: usize, call: TestCommand<'a>) -> TestCommand<'a> {
        let call = call.env("NETPIPE_HOST", format!("h{number}"));
        match number {
            DOCKER_HOST => call.env("NETPIPE_ENGINE", &self.engine.url),
            HOST_WITHOUT_FABRIC => {
                call.env("NETPIPE_KV", etcd_urls()).env("NETPIPE_KV_PREFIX", "/alone")
            }
            _ => call,
        }
    }

    fn command(&self, number: usize, args: impl IntoArgs) -> TestCommand<'_> {
        self.with_host_settings(number, self.host(number).command(args))
    }

    #[track_caller]
    fn netpipe(&self, number: usize, args: impl IntoArgs) -> RunOutput {
        self.command(number, args).run().status(0)
    }

    fn docker(&self, args: impl IntoArgs) -> RunOutput {
        let call = TestCommand::new(self.engine.namespaces(), "docker", args);
        call.env("DOCKER_HOST", &self.engine.url).run()
    }

    fn create_lan(&mut self) {
        self.fabric.wan.router_sh(
            "set -e; for n in 1 2 3; do ip link del to$n; done
            ip link add lan up type bridge mcast_snooping 0
            for ip in 192.168.7.1/24 fd00:192:168:7::1/64 198.51.100.1/24 2001:db8:7::1/64; do
              ip address add $ip dev lan
            done",
        );
        // The namespaces of Docker's containers are among the engine's mounts.
        let keeper = fs::read_to_string(self.private_engine.directory().join("keeper")).unwrap();
        self.fabric.wan.hosts[DOCKER_HOST - 1].host =
            Host::in_namespaces(Namespaces::of_process(keeper.trim()));

        let public = ["198.51.100.1", "2001:db8:7::1"];
        let private = ["192.168.7.1", "fd00:192:168:7::1"];
        for (number, name) in HOSTS.into_iter().zip(["h1", "h2", "h3"]) {
            let place = Namespaces::open(&self.host(number).namespaces().netns_path());
            let mut addresses = with_prefixes(&format!("192.168.7.1{number}"));
            if number == DOCKER_HOST {
                addresses.extend(["198.51.100.11/24".into(), "2001:db8:7::11/64".into()]);
            }
            self.plug_into_lan(name, &place, &addresses, private);
            let party = Party::new(name, name, Role::Host { number }, place);
            self.parties.push(party);
        }

        let etcd_place = Namespaces::new_container();
        self.plug_into_lan("etcd", &etcd_place, &with_prefixes("192.168.7.5"), private);
        let etcd = TestKvServer::new(Etcd35, &etcd_urls()).in_namespaces(&etcd_place);
        self.etcd = Some(etcd.with_options("--unsafe-no-fsync").spawn_and_await_serving());

        for (name, addresses, gateways) in [
            ("printer", &["192.168.7.9/24", "fd00:192:168:7::9/64"][..], private),
            ("neighbour", &["198.51.100.77/24", "2001:db8:7::77/64"], public),
        ] {
            let place = Namespaces::new_container();
            self.plug_into_lan(name, &place, addresses, gateways);
            self.parties.push(Party::new(name, name, Role::Machine, place));
        }

        let internet = Namespaces::new_container();
        self.fabric.wan.router_sh(&format!(
            "set -e; ip link add internet up type veth peer name eth0 netns {}
            ip address add 203.0.113.1/24 dev internet; ip address add 2001:db8:113::1/64 dev internet",
            internet.netns_path()
        ));
        let addresses = ["203.0.113.2/24", "2001:db8:113::2/64"];
        configure_eth0(&internet, &addresses, ["203.0.113.1", "2001:db8:113::1"]);
        let party = Party::new("internet", "internet", Role::Machine, internet);
        self.parties.push(party);
    }

    fn plug_into_lan(
        &self,
        name: &str,
        place: &Namespaces,
        addresses: &[impl AsRef<str>],
        gateways: [&str; 2],
    ) {
        self.fabric.wan.router_sh(&format!(
            "ip link add {name} up master lan type veth peer name eth0 netns {}",
            place.netns_path()
        ));
        configure_eth0(place, addresses, gateways);
    }

    fn start_hosts(&mut self) {
        let docker_host = self.host(DOCKER_HOST);
        docker_host.start_ovs();
        let root = docker_host.directory().join("root");
        fs::create_dir_all(root.join("etc")).unwrap();
        symlink(self.private_engine.directory().join("cdi"), root.join("etc/cdi")).unwrap();

        let init = format!("fabric init --json --transport vxlan --kv {}", etcd_urls());
        let token = self.netpipe(1, init).json()["token"].take();
        self.netpipe(DOCKER_HOST, format!("setup --root {}", root.display()));
        self.start_agent(1, "--docker-plugin /run/docker/plugins/netpipe.sock");
        let join = format!("fabric join {}", token.as_str().unwrap());
        self.fabric.run_until_ok(2, &join);
        self.start_agent(2, "");
        self.start_agent(3, "");
    }

    fn start_agent(&mut self, number: usize, options: &str) {
        let agent = LoggingProcess::start(self.command(number, format!("agent {options}")));
        self.agents.push(agent);
        until_within(FAILOVER_TIMEOUT, "the agent does not respond", || {
            self.command(number, "agent status").run().into_result()
        });
    }

    fn add_networks(&self, random: &mut fastrand::Rng) {
        self.netpipe(DOCKER_HOST, "bridge add ovs0 --datapath netdev");
        // These are Docker's own options. It would create the network only for the first container that needs it.
        let option = "-o com.docker.network.bridge";
        self.docker(format!(
            "network create docker_gwbridge --subnet {GATEWAY_BRIDGE_SUBNET}.0/24 \
             {option}.name=docker_gwbridge {option}.enable_icc=false"
        ))
        .status(0);

        let of_netpipe = NETPIPE_NETWORKS.iter().map(|(host, line)| (Some(*host), line));
        let mut steps =
            Vec::from_iter(of_netpipe.chain(DOCKER_NETWORKS.iter().map(|it| (None, it))));
        random.shuffle(&mut steps);
        for (host, line) in steps {
            let line = expand_subnets(line);
            match host {
                Some(host) => self.netpipe(host, line),
                None => self.docker(format!("network create {line}")).status(0),
            };
        }
    }

    fn start_container(&self, member: &Member) -> Namespaces {
        let Member { name, group, .. } = member;
        let ip = group.subnet.map(|start| format!("{start}.{}", member.number));
        let mut addresses = ip.as_deref().map_or_default(with_prefixes);
        if group.link.starts_with("macvlan:") {
            addresses[0] += "@192.168.7.1";
            addresses[1] += "@fd00:192:168:7::1";
        }
        if matches!(member.entry_point, EntryPoint::Device | EntryPoint::DockerRun) {
            return self.run_docker_container(member, &addresses);
        }

        if member.entry_point == EntryPoint::ComposeHook {
            return self.run_compose_project(member, &addresses);
        }

        let host = self.host(member.host);
        let container = host.add_container(name);
        let mut keys = json!({ "link": group.link, "address": addresses });
        for (key, value) in group.options {
            keys[key] = json!(value);
        }
        let call = match member.entry_point {
            EntryPoint::Apply => {
                let topology =
                    json!({ "version": 1, "attachments": { format!("netns:{name}"): [keys] } });
                let file = host.directory().join(format!("{name}.json"));
                fs::write(&file, topology.to_string()).unwrap();
                host.command(format!("apply -f {}", file.display()))
            }
            EntryPoint::Cni => {
                keys["name"] = json!(group.name);
                FakeCniRuntime::new(host, &keys).call(
                    "netpipe",
                    "ADD",
                    name,
                    &container.netns_path(),
                )
            }
            EntryPoint::Netavark => {
                let network = group.link.trim_start_matches("net:");
                let network = json!({
                    "name": network, "id": "f00d", "driver": "netpipe", "ipv6_enabled": true,
                    "options": { "network": network }, "ipam_options": { "driver": "netpipe" },
                });
                let ips = json!(dual_stack_ips(&ip.unwrap()));
                let request = netavark::build_request(&network, (name, name), &ips);
                netavark::plugin_command(
                    host,
                    &format!("setup {}", container.netns_path()),
                    &request,
                )
            }
            _ => {
                let mut words = vec!["attach".into(), format!("netns:{name}"), group.link.into()];
                words.extend(addresses);
                words.extend(group.options.iter().map(|(key, value)| format!("--{key}={value}")));
                host.command(words.as_slice())
            }
        };
        self.with_host_settings(member.host, call).run().status(0);
        Namespaces::open(&container.netns_path())
    }

    fn run_docker_container(&self, member: &Member, addresses: &[String]) -> Namespaces {
        let Member { name, group, .. } = member;
        let mut words = format!("run -d --name {name}").into_args();
        if member.entry_point == EntryPoint::Device {
            words.extend("--network none --device netpipe/net=label".into_args());
            let (link, addresses) = (group.link, addresses.join(" "));
            words.push(format!("--label=netpipe.attach={link} {addresses}").into());
        } else {
            let network = group.link.trim_start_matches("net:");
            until_within(FAILOVER_TIMEOUT, "Docker lacks a network", || {
                self.docker(["network", "inspect", network]).into_result()
            });
            words.push(format!("--network={network}").into());
            for (option, address) in ["--ip", "--ip6"].into_iter().zip(addresses) {
                words.extend([option, address.split('/').next().unwrap()].into_args());
            }
        }
        for (key, value) in group.options {
            words.push(format!("--label=netpipe.{key}={value}").into());
        }
        words.push("local/busybox".into());
        self.docker(words.as_slice()).status(0);
        self.open_docker_container(name)
    }

    fn run_compose_project(&self, member: &Member, addresses: &[String]) -> Namespaces {
        let host = self.host(DOCKER_HOST);
        import_image(&self.engine, host);
        let sidecar = repo_root().join("examples/compose/provider/netpipe.yaml");
        let hook = format!("netpipe attach web {} {}", member.group.link, addresses.join(" "));
        let services = json!({ "services": {
            "web": { "image": "local/busybox", "network_mode": "none", "container_name": member.name },
            "netpipe": {
                "extends": { "file": sidecar, "service": "netpipe" },
                "depends_on": ["web"],
                "post_start": [{ "command": hook }],
            },
        }});
        let project = Project::new(&self.engine, host, &services.to_string());
        let up = project.compose("up -d");
        assert_eq!(up.code(), Some(0), "{}{}", up.err, project.compose("logs").out);
        // The containers end with the scene's engine.
        std::mem::forget(project);
        self.open_docker_container(&member.name)
    }

    fn open_docker_container(&self, name: &str) -> Namespaces {
        let pid = self.docker(["inspect", "-f", "{{.State.Pid}}", name]).status(0).out;
        Namespaces::open(&format!("/proc/{}/ns/net", pid.trim()))
    }

    /// h1 has been a peer of h2, and never one of h3. It keeps sending to both.
    fn remove_tunnel_peer(&self) {
        let stray = self.host(1).get_container("stray-1");
        let wire_ip = self.party("wire-1").main_ips[0].to_string();
        until_within(FAILOVER_TIMEOUT, "h1's tunnel does not work", || stray.reaches(&wire_ip));
        self.netpipe(2, "tunnel peer del wire 192.168.7.11");
    }

    /// Any machine of the LAN can use a host as its router.
    fn route_printer_to_containers(&self) {
        let mut routes = String::new();
        for party in self.parties.iter().filter(|it| it.group != "macvlan") {
            let Role::Container { host } = party.role else {
                continue;
            };
            let gateways = dual_stack_ips(&format!("192.168.7.1{host}"));
            for ip in party.read_global_ips() {
                routes +=
                    &format!("route replace {ip} via {}\n", gateways[usize::from(ip.is_ipv6())]);
            }
        }
        let batch = TestCommand::new(&self.party("printer").place, "ip", "-batch -");
        batch.stdin_text(&routes).run().status(0);
    }

    /// Runs `work` while the hosts have no rules and nothing can restore them. Afterwards, Docker's rules are back,
    /// and the agents repair netpipe's.
    pub fn with_flushed_firewalls(&self, work: impl FnOnce()) {
        let signal_agents = |signal| {
            for pid in HOSTS.into_iter().flat_map(|it| self.fabric.host_pids(it)) {
                _ = kill(pid, signal);
            }
        };
        let docker_host = self.host(DOCKER_HOST);
        let saved = docker_host.directory().join("rules");
        let saved = saved.display();
        docker_host.sh(&format!("iptables-save >{saved}4 && ip6tables-save >{saved}6"));
        signal_agents(Signal::SIGSTOP);
        for number in HOSTS {
            self.host(number).sh("nft flush ruleset");
        }

        work();

        docker_host.sh(&format!("iptables-restore {saved}4 && ip6tables-restore {saved}6"));
        signal_agents(Signal::SIGCONT);
        self.await_repairs();
    }

    pub fn await_repairs(&self) {
        for number in HOSTS {
            until_within(FAILOVER_TIMEOUT, "a host differs from its records", || {
                self.command(number, "check").run().into_result()
            });
        }
    }
}

fn etcd_urls() -> String {
    ETCD_ENDPOINTS.map(|it| format!("http://{it}")).join(",")
}

/// An IPv4 address and its twin, each with the length of its subnet's prefix.
fn with_prefixes(ip: &str) -> Vec<String> {
    let ips = dual_stack_ips(ip);
    vec![format!("{}/24", ips[0]), format!("{}/64", ips[1])]
}

fn expand_subnets(line: &str) -> String {
    let words = line.split(' ').map(|word| match word.strip_prefix('@') {
        Some(start) => {
            format!("--subnet {}", with_prefixes(&format!("{start}.0")).join(" --subnet "))
        }
        None => word.to_owned(),
    });
    Vec::from_iter(words).join(" ")
}

fn configure_eth0(place: &Namespaces, addresses: &[impl AsRef<str>], gateways: [&str; 2]) {
    let addresses = Vec::from_iter(addresses.iter().map(AsRef::as_ref)).join(" ");
    let script = format!(
        "echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad; ip link set lo up; ip link set eth0 up
        for ip in {addresses}; do ip address add $ip dev eth0; done
        for ip in {}; do ip route add default via $ip; done",
        gateways.join(" ")
    );
    TestCommand::new(place, "sh", ["-ec", &script]).run().status(0);
}
