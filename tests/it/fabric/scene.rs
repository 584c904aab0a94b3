//! The fixture for fabric tests: hosts h1, h2… behind a router, and the containers on them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::checkout;
use crate::support::poll::until_within;
use crate::support::server::{Etcd35, TestKvServer};
use crate::support::wan::Wan;
use crate::support::{Container, Host, IntoArgs, RunOutput, TestCommand};
use crate::tenants::sockets::{EchoClient, EchoServers, Protocol, dual_stack_ips};

/// Long enough for a voter to be found lost and replaced, on a busy machine.
pub const FAILOVER_TIMEOUT: Duration = Duration::from_secs(150);

/// The port at which each container replies with its name.
pub const NAME_ECHO_PORT: u16 = 7;

/// A tenant's container, which replies with its name at [`NAME_ECHO_PORT`].
pub struct TenantContainer {
    pub name: String,
    pub tenant: String,
    pub ips: Vec<IpAddr>,
    pub container: Container,
    _servers: EchoServers,
}

pub struct FabricFixture {
    agents: RefCell<BTreeMap<usize, Child>>,
    /// The hosts that run another netpipe than the one under test.
    programs: RefCell<BTreeMap<usize, String>>,
    pub wan: Wan,
}

impl FabricFixture {
    /// Hosts that are in no fabric, and run nothing.
    pub fn new(hosts: usize) -> Self {
        Self {
            agents: RefCell::default(),
            programs: RefCell::default(),
            wan: Wan::new(hosts, 1500),
        }
    }

    /// Creates `hosts` hosts, of which the first `joined` form a fabric with these options and run
    /// their agents.
    #[track_caller]
    pub fn with_joined_hosts(hosts: usize, joined: usize, options: &str) -> Self {
        let scene = Self::new(hosts);
        let token = scene.init_fabric(options);
        scene.start_agent(1);
        (2..=joined).for_each(|number| scene.join_fabric(number, &token));
        scene
    }

    pub fn host(&self, number: usize) -> &Host {
        &self.wan.hosts[number - 1].host
    }

    /// Gives a host another netpipe, for its next commands and its next agent.
    pub fn set_netpipe_binary(&self, number: usize, program: &str) {
        self.programs.borrow_mut().insert(number, program.into());
    }

    fn program(&self, number: usize) -> String {
        let installed = self.programs.borrow().get(&number).cloned();
        installed.unwrap_or_else(|| checkout::netpipe_binary().into())
    }

    pub fn call(&self, number: usize, args: impl IntoArgs) -> TestCommand<'_> {
        let call = self.host(number).command_as(self.program(number), args);
        call.env("NETPIPE_HOST", format!("h{number}"))
    }

    #[track_caller]
    pub fn netpipe(&self, number: usize, args: impl IntoArgs) -> RunOutput {
        self.call(number, args).run()
    }

    /// Repeats a command while the store elects or changes its voters.
    #[track_caller]
    pub fn run_until_ok(&self, number: usize, line: &str) -> RunOutput {
        until_within(FAILOVER_TIMEOUT, line, || {
            let run = self.netpipe(number, line);
            match run.code() {
                Some(0) => Ok(run),
                _ => Err(run),
            }
        })
    }

    /// Retries a command only while it times out on the store. After the agent has had a late
    /// response, commands wait just half a second, which an emulated machine may miss.
    #[track_caller]
    pub fn run_until_store_responds(&self, number: usize, line: &str) -> RunOutput {
        until_within(FAILOVER_TIMEOUT, line, || {
            let run = self.netpipe(number, line);
            if run.err.contains("does not respond") { Err(run) } else { Ok(run) }
        })
    }

    /// Begins a fabric on h1, and returns a token for all hosts. Unless `options` name a transport, it is VXLAN, which
    /// every kernel has.
    #[track_caller]
    pub fn init_fabric(&self, options: &str) -> String {
        let transport = if options.contains("--transport") { "" } else { "--transport vxlan" };
        self.netpipe(1, format!("fabric init {transport} {options}")).status(0);
        let token = self.run_until_ok(1, "fabric token --uses 100");
        token.out.trim().to_owned()
    }

    /// Creates a token on the first host that is allowed to.
    #[track_caller]
    pub fn create_join_token(&self, options: &str) -> String {
        until_within(FAILOVER_TIMEOUT, "no host makes a token", || {
            let all = (1..=self.wan.hosts.len()).filter(|it| self.agents.borrow().contains_key(it));
            let mut all = all.map(|number| self.netpipe(number, format!("fabric token {options}")));
            all.find(|run| run.code() == Some(0))
                .map(|run| run.out.trim().to_owned())
                .ok_or("refused")
        })
    }

    #[track_caller]
    pub fn join_fabric(&self, number: usize, token: &str) {
        self.run_until_ok(number, &format!("fabric join {token}"));
        self.start_agent(number);
    }

    pub fn fabric_file_path(&self, number: usize, name: &str) -> PathBuf {
        self.host(number).state_dir().join("fabric").join(name)
    }

    fn agents_log(&self, number: usize) -> PathBuf {
        self.host(number).directory().join("agent.log")
    }

    /// Starts a host's agent, unless it runs.
    #[track_caller]
    pub fn start_agent(&self, number: usize) {
        let (program, log) = (self.program(number), self.agents_log(number));
        let line = format!("exec {program} agent >> {} 2>&1", log.display());
        let start = || {
            let call = self.host(number).command_as("sh", ["-c", &line]);
            call.env("NETPIPE_HOST", format!("h{number}")).spawn()
        };
        self.agents.borrow_mut().entry(number).or_insert_with(start);
        until_within(FAILOVER_TIMEOUT, "the agent does not respond", || {
            self.netpipe(number, "agent status").into_result()
        });
    }

    /// Ends a host's agent as `systemctl stop` does, or as a crash.
    pub fn stop_agent(&self, number: usize, signal: Signal) {
        if let Some(mut agent) = self.agents.borrow_mut().remove(&number) {
            let _ = kill(Pid::from_raw(agent.id().cast_signed()), signal);
            let _ = agent.wait();
        }
    }

    /// Starts an empty etcd on a host, and does not wait for it.
    pub fn spawn_etcd(&self, number: usize, url: &str) -> TestKvServer {
        let host = self.host(number);
        let etcd = TestKvServer::new(Etcd35, url).in_namespaces(host.namespaces());
        let mut etcd = etcd.with_options("--log-level fatal --bcrypt-cost 4");
        // By this variable, `kill_host_processes` finds it among the host's processes.
        etcd.spawn_with(|command| command.env("NETPIPE_STATE_DIR", host.state_dir()));
        etcd
    }

    /// The processes that were started with a host's state directory, in its namespace or in any other.
    pub fn host_pids(&self, number: usize) -> Vec<Pid> {
        let own = format!("NETPIPE_STATE_DIR={}", self.host(number).state_dir().display());
        let all = fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let variables = fs::read(entry.path().join("environ")).ok()?;
            let mut variables = variables.split(|byte| *byte == 0);
            variables.any(|one| one == own.as_bytes()).then(|| Pid::from_raw(pid))
        });
        all.collect()
    }

    /// Waits until all of a host's processes have exited. An unused DNS server exits shortly after
    /// its agent.
    #[track_caller]
    pub fn await_no_process(&self, number: usize) {
        until_within(FAILOVER_TIMEOUT, "processes are left", || {
            let all = self.host_pids(number);
            all.is_empty().ok_or(all)
        });
    }

    /// Kills all of netpipe's processes on a host. The kernel's state stays.
    pub fn kill_host_processes(&self, number: usize) {
        self.stop_agent(number, Signal::SIGKILL);
        until_within(FAILOVER_TIMEOUT, "processes are left", || {
            let all = self.host_pids(number);
            for pid in &all {
                _ = kill(*pid, Signal::SIGKILL);
            }
            all.is_empty().ok_or(all)
        });
    }

    /// Kills a host's processes, and removes netpipe's kernel state. The containers' namespaces stay.
    pub fn cut_power(&self, number: usize) {
        self.kill_host_processes(number);
        self.host(number).sh(
            "for one in /run/netns/netpipe*; do [ ! -e $one ] || ip netns del ${one##*/}; done; \
             nft flush ruleset; rm -rf /run/netpipe",
        );
    }

    /// A tenant's router on a host, if it has one.
    pub fn find_router_netns(&self, number: usize, tenant: &str) -> Option<String> {
        let all = self.host(number).sh("ls /run/netns");
        let own = format!("netpipe-{tenant}-");
        all.lines().find(|name| name.starts_with(&own)).map(Into::into)
    }

    /// Adds a tenant's network of its name, with 10.1.0.0/24 and its twin.
    #[track_caller]
    pub fn add_tenant_network(&self, number: usize, tenant: &str, options: &str) {
        let subnets = "--subnet 10.1.0.0/24 --subnet fd00:10:1:0::/64";
        self.run_until_ok(
            number,
            &format!("network add {tenant} --tenant {tenant} {subnets} {options}"),
        );
    }

    /// Starts a container `TENANT-LAST` at 10.1.0.LAST and its twin, in the network of that name.
    #[track_caller]
    pub fn start_container(&self, number: usize, tenant: &str, last: u8) -> TenantContainer {
        let (name, ips) = (format!("{tenant}-{last}"), dual_stack_ips(&format!("10.1.0.{last}")));
        let container = self.host(number).add_container(&name);
        self.run_until_ok(
            number,
            &format!("attach netns:{name} net:{tenant} {}/24,{}/64", ips[0], ips[1]),
        );
        let mut servers = EchoServers::default();
        servers.add(
            &name,
            container.namespaces(),
            format!("[::]:{NAME_ECHO_PORT}").parse().unwrap(),
        );
        TenantContainer { name, tenant: tenant.into(), ips, container, _servers: servers }
    }

    #[track_caller]
    pub fn fabric_status(&self, number: usize) -> Value {
        let run = self.netpipe(number, "fabric status --json");
        serde_json::from_str(&run.out).unwrap_or_default()
    }

    /// Waits until a host sees no fault, and the voters are these.
    #[track_caller]
    pub fn await_healthy_with_voters(&self, number: usize, voters: &str) {
        until_within(FAILOVER_TIMEOUT, "the fabric does not settle", || {
            let status = self.fabric_status(number);
            let is_whole = status["faults"].as_array().is_some_and(Vec::is_empty);
            (is_whole && host_names_with_role(&status, "voter") == voters).ok_or(status)
        });
    }

    /// The keys of the store, as a manager reads them.
    #[track_caller]
    pub fn list_store_keys(&self, number: usize, prefix: &str) -> Vec<String> {
        let all = self.netpipe(number, format!("kv get --prefix --keys-only /netpipe/v1/{prefix}"));
        all.status(0).out.split_whitespace().map(Into::into).collect()
    }
}

/// The names of the hosts with a role.
pub fn host_names_with_role(status: &Value, role: &str) -> String {
    let all = status["hosts"].as_array().into_iter().flatten();
    let names = all.filter(|host| host["role"] == role).filter_map(|host| host["name"].as_str());
    names.collect::<Vec<_>>().join(" ")
}

impl TenantContainer {
    /// The name of the container that answers at `ip`, if any does within a second.
    pub fn query_responder_name(&self, ip: IpAddr) -> Option<String> {
        let (to, wait) = (SocketAddr::new(ip, NAME_ECHO_PORT), Duration::from_secs(1));
        let client =
            EchoClient::connect(self.container.namespaces(), Protocol::Tcp, None, to, wait).ok()?;
        let (name, saw) = client.round_trip("who").ok()?;
        assert!(self.ips.contains(&saw), "{} appears at {ip} as {saw}", self.name);
        Some(name)
    }

    /// Waits until that container, and never another, answers at each of its addresses.
    #[track_caller]
    pub fn assert_reaches(&self, other: &Self) {
        for ip in &other.ips {
            let what = format!("{} does not reach {} at {ip}", self.name, other.name);
            assert_eq!(
                until_within(FAILOVER_TIMEOUT, &what, || self
                    .query_responder_name(*ip)
                    .ok_or("silence")),
                other.name
            );
        }
    }
}

/// Asserts that each container reaches all of its tenant, and no address that only other tenants have.
#[track_caller]
pub fn assert_reachability_matrix(all: &[TenantContainer]) {
    for from in all {
        let (own, others): (Vec<_>, Vec<_>) = all.iter().partition(|it| it.tenant == from.tenant);
        let peers = own.iter().filter(|to| to.name != from.name);
        peers.for_each(|to| from.assert_reaches(to));
        let is_own = |ip: &&IpAddr| own.iter().any(|it| it.ips.contains(ip));
        let foreign: Vec<_> =
            others.iter().flat_map(|it| &it.ips).filter(|ip| !is_own(ip)).collect();
        std::thread::scope(|scope| {
            for ip in foreign {
                let (place, name) = (from.container.namespaces(), &from.name);
                scope.spawn(move || {
                    let (to, wait) =
                        (SocketAddr::new(*ip, NAME_ECHO_PORT), Duration::from_millis(200));
                    assert!(
                        EchoClient::connect(place, Protocol::Tcp, None, to, wait).is_err(),
                        "{name} reaches {ip}"
                    );
                });
            }
        });
    }
}

impl Drop for FabricFixture {
    fn drop(&mut self) {
        for number in 1..=self.wan.hosts.len() {
            self.kill_host_processes(number);
            let logs = [self.agents_log(number), self.fabric_file_path(number, "controller.log")];
            for log in logs.iter().filter(|log| {
                std::thread::panicking() && log.metadata().is_ok_and(|it| it.size() > 0)
            }) {
                let text = fs::read_to_string(log).unwrap_or_default();
                let lines: Vec<_> = text.lines().collect();
                let last = lines[lines.len().saturating_sub(40)..].join("\n");
                eprintln!("--- h{number}: {}\n{last}", log.display());
            }
        }
    }
}
