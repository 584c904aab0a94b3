//! The host on which the steps run: in a LAN, with the network `lab` and a bystander container in it.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::symlink;
use std::{fmt, fs};

use super::kernel::{self, NIC, ObservedAddress};
use super::served::{NETWORKS, PORTS};
use super::step::{LinkSelector, ModelAction, ModelStep};
use crate::checkout;
use crate::docker::network::DriverFixture;
use crate::support::{Host, Namespaces, RunOutput, Snapshot, TestCommand, fixtures, routers};

/// Namespaces, which commands and plugins connect.
pub const CONTAINERS: [&str; 3] = ["a", "b", "c"];
pub const DOCKER_CONTAINERS: [&str; 2] = ["web", "db"];

const REFERENCE_PLUGINS: &str = "/usr/lib/cni";

pub struct ModelFixture {
    of_docker: BTreeMap<&'static str, Namespaces>,
    ground: Ground,
    backup: Option<Vec<u8>>,
}

enum Ground {
    Alone(Box<Host>),
    Docker(Box<DriverFixture>),
}

pub enum ModelStepOutcome {
    Done(String),
    Failed(String),
    Killed,
    /// The step was an outside change, not one of netpipe's.
    Outside,
}

impl ModelFixture {
    pub fn without_engine() -> Self {
        Self::on(Ground::Alone(Box::new(Host::new())))
    }

    /// The bystander is in `shop` too, with a port.
    pub fn with_tenants() -> Self {
        let scene = Self::without_engine();
        for network in [NETWORKS[0], NETWORKS[1], NETWORKS[3]] {
            scene.netpipe(&network.format_add_command()).status(0);
        }
        let port = PORTS[3];
        let line = format!("attach netns:still net:shop 10.5.0.3/24 --publish {port}:80");
        scene.netpipe(&line).status(0);
        scene
    }

    pub fn with_docker() -> Self {
        let site = DriverFixture::with_host(None, |engine| {
            Host::in_namespaces(engine.namespaces().with_mounts_of(&Namespaces::new_host()))
        });
        let root = site.host.directory().to_owned();
        fs::create_dir(root.join("etc")).unwrap();
        symlink(site.private.directory().join("cdi"), root.join("etc/cdi")).unwrap();
        let scene = Self::on(Ground::Docker(Box::new(site)));
        scene.netpipe(&format!("setup --root {}", root.display())).status(0);
        scene
    }

    fn on(ground: Ground) -> Self {
        let scene = Self { of_docker: BTreeMap::new(), ground, backup: None };
        let host = scene.host();
        fixtures::create_lan(host);
        for name in CONTAINERS.into_iter().chain(["still"]) {
            host.add_container(name);
        }
        for directory in ["cni", "netavark"].map(|name| host.directory().join(name)) {
            fs::create_dir(&directory).unwrap();
            symlink(checkout::netpipe_binary(), directory.join("netpipe")).unwrap();
        }
        for line in [
            "bridge add br2",
            "network add lab --bridge br0 --subnet 10.0.0.0/24",
            "attach netns:still br0 10.0.0.3/24",
        ] {
            scene.netpipe(line).status(0);
        }
        scene
    }

    pub fn host(&self) -> &Host {
        match &self.ground {
            Ground::Alone(host) => host,
            Ground::Docker(site) => &site.host,
        }
    }

    pub fn docker_fixture(&self) -> Option<&DriverFixture> {
        match &self.ground {
            Ground::Alone(_) => None,
            Ground::Docker(site) => Some(site),
        }
    }

    fn finish(&self, call: TestCommand<'_>, fault: Option<&str>) -> RunOutput {
        let engine = self.docker_fixture().map(|site| ("NETPIPE_ENGINE", &site.engine.url));
        call.envs(engine).inject_fault(fault.unwrap_or("")).run()
    }

    pub fn netpipe(&self, line: &str) -> RunOutput {
        self.finish(self.host().command(line), None)
    }

    pub fn snapshot(&self) -> Snapshot {
        routers::add_to_snapshot(self.host().snapshot(), self.host())
    }

    pub fn read_addresses(&self) -> BTreeSet<ObservedAddress> {
        let host = self.host();
        let names = CONTAINERS.into_iter().chain(["still"]);
        let own: Vec<_> = names.map(|name| (name, host.get_container(name))).collect();
        let own = own.iter().map(|(name, one)| (*name, one.namespaces()));
        let of_docker = self.of_docker.iter().map(|(name, place)| (*name, place));
        let mut all = kernel::read_addresses(host, &own.chain(of_docker).collect::<Vec<_>>());
        all.extend(["192.168.7.1", "fd07::1"].map(|ip| ObservedAddress {
            place: "gateway".into(),
            ifname: NIC.into(),
            ip: ip.parse().unwrap(),
            segment: Some(NIC.into()),
            port: None,
        }));
        all
    }

    pub fn run_step(&mut self, step: &ModelStep) -> ModelStepOutcome {
        let host = self.host();
        let call = match &step.action {
            ModelAction::Netpipe(line, input) => host.command(line).stdin_text(input),
            ModelAction::Cni(verb, LinkSelector(name, ifname), config) => {
                let own = host.directory().join("cni");
                let plugin = match config["type"].as_str().unwrap() {
                    "netpipe" => own.join("netpipe"),
                    other => format!("{REFERENCE_PLUGINS}/{other}").into(),
                };
                host.command_as(plugin, "")
                    .env("CNI_COMMAND", verb)
                    .env("CNI_CONTAINERID", format!("cni-{name}"))
                    .env("CNI_NETNS", host.get_container(name).netns_path())
                    .env("CNI_IFNAME", ifname.unwrap())
                    .env("CNI_PATH", own)
                    .stdin_text(&config.to_string())
            }
            ModelAction::Netavark(verb, name, call) => {
                let plugin = host.directory().join("netavark/netpipe");
                let words =
                    [verb, host.get_container(name).netns_path().as_str()].map(str::to_owned);
                host.command_as(plugin, words).stdin_text(&call.to_string())
            }
            ModelAction::Docker(name, line) => return self.docker(name, line),
            outside => {
                self.change(outside);
                return ModelStepOutcome::Outside;
            }
        };
        let outcome = ModelStepOutcome::of(&self.finish(call, step.fault.as_deref()));
        if step.fault.is_some() && outcome.is_unfinished() {
            return ModelStepOutcome::Killed;
        }
        if let (ModelAction::Cni("ADD", links, config), ModelStepOutcome::Failed(why)) =
            (&step.action, &outcome)
            && config["type"] != "netpipe"
            && !why.contains("already exists")
        {
            // Send DEL as runtimes do, because the reference plugin cleans up only on request.
            self.run_step(&ModelStep::new(ModelAction::Cni("DEL", *links, config.clone())));
        }
        outcome
    }

    fn docker(&mut self, name: &'static str, line: &str) -> ModelStepOutcome {
        // An open namespace would outlive its container.
        self.of_docker.remove(name);
        let engine = &self.docker_fixture().unwrap().engine;
        if line.starts_with("run ") {
            engine.run_cli(&format!("rm -f {name}"));
        }
        let outcome = ModelStepOutcome::of(&engine.run_cli(line));
        let pid = engine.run_cli(&format!("inspect -f {{{{.State.Pid}}}} {name}"));
        match pid.out.trim() {
            "" => {}
            "0" => drop(engine.run_cli(&format!("rm {name}"))),
            pid => {
                let place = Namespaces::open(&format!("/proc/{pid}/ns/net"));
                self.of_docker.insert(name, place);
            }
        }
        outcome
    }

    fn change(&mut self, action: &ModelAction) {
        let host = self.host();
        let store = host.state_dir().join("kv.redb");
        match action {
            ModelAction::Damage(line) => drop(host.try_sh(line)),
            ModelAction::Foreign(bridge, address) => {
                let is_it = |one: &ObservedAddress| address.starts_with(&format!("{}/", one.ip));
                if !self.read_addresses().iter().any(is_it) {
                    let nodad = if address.contains(':') { "nodad" } else { "" };
                    host.try_sh(&format!("ip address add {address} dev {bridge} {nodad}"));
                }
            }
            ModelAction::Restart(name) => {
                // The kernel removes the links of a dead namespace later, in the middle of another step.
                let links = r"ip -o link | sed -n 's/^[0-9]*: \([^:]*\)@.*/\1/p'";
                let line = format!("for link in $({links}); do ip link del $link; done");
                host.get_container(name).sh(&line);
                host.add_container(name);
            }
            ModelAction::Backup => self.backup = Some(fs::read(store).unwrap()),
            ModelAction::Restore => {
                if let Some(backup) = &self.backup {
                    fs::write(store, backup).unwrap();
                }
            }
            _ => unreachable!("a step of netpipe's"),
        }
    }
}

impl ModelStepOutcome {
    /// Whether a fault hit a part that cannot be rolled back, and the command reported that.
    fn is_unfinished(&self) -> bool {
        let (Self::Done(text) | Self::Failed(text)) = self else {
            return false;
        };
        let words = [
            "is not detached",
            "not be restored",
            "the rollback was incomplete",
            "cannot update the host",
        ];
        words.iter().any(|words| text.contains(words))
    }

    fn of(run: &RunOutput) -> Self {
        let text = format!("{}{}", run.out, run.err);
        match run.code() {
            Some(0) => Self::Done(text),
            // The reference plugin outlives the plugin that it has called.
            _ if run.signal() == Some(libc::SIGKILL) || text.contains("signal: killed") => {
                Self::Killed
            }
            _ => Self::Failed(text),
        }
    }
}

impl fmt::Display for ModelStepOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (word, text) = match self {
            Self::Done(text) => ("done", text.as_str()),
            Self::Failed(text) => ("failed", text.as_str()),
            Self::Killed => ("killed", ""),
            Self::Outside => return Ok(()),
        };
        write!(f, "  # {word}")?;
        text.lines().take(8).try_for_each(|line| write!(f, "\n    {line}"))
    }
}
