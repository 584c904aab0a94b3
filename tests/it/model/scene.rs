//! The host on which the steps are done: in a LAN, with the network `lab` and a bystander in it.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::symlink;
use std::{fmt, fs};

use super::kernel::{self, Address, NIC};
use super::served::{NETWORKS, PORTS};
use super::step::{Action, Links, Step};
use crate::checkout;
use crate::docker::network::Site;
use crate::support::{Call, Host, Namespaces, Run, Snapshot, routers, scene};

/// Namespaces, which commands and plugins connect.
pub const CONTAINERS: [&str; 3] = ["a", "b", "c"];
pub const OF_DOCKER: [&str; 2] = ["web", "db"];

const REFERENCE_PLUGINS: &str = "/usr/lib/cni";

pub struct Scene {
    of_docker: BTreeMap<&'static str, Namespaces>,
    ground: Ground,
    backup: Option<Vec<u8>>,
}

enum Ground {
    Alone(Box<Host>),
    Docker(Box<Site>),
}

pub enum Outcome {
    Done(String),
    Failed(String),
    Killed,
    /// Not netpipe has acted.
    Outside,
}

impl Scene {
    pub fn without_engine() -> Self {
        Self::on(Ground::Alone(Box::new(Host::new())))
    }

    /// The bystander is in `shop` too, with a port.
    pub fn with_tenants() -> Self {
        let scene = Self::without_engine();
        for network in [NETWORKS[0], NETWORKS[1], NETWORKS[3]] {
            scene.netpipe(&network.add()).status(0);
        }
        let port = PORTS[3];
        let line = format!("attach netns:still net:shop 10.5.0.3/24 --publish {port}:80");
        scene.netpipe(&line).status(0);
        scene
    }

    pub fn with_docker() -> Self {
        let site = Site::within(None, |engine| {
            Host::within(engine.place().seen_from(&Namespaces::host()))
        });
        let root = site.host.directory().to_owned();
        fs::create_dir(root.join("etc")).unwrap();
        symlink(site.private.directory().join("cdi"), root.join("etc/cdi")).unwrap();
        let scene = Self::on(Ground::Docker(Box::new(site)));
        scene
            .netpipe(&format!("setup --root {}", root.display()))
            .status(0);
        let options =
            "--ipam-driver netpipe --ipam-opt network=lab --subnet 10.0.0.0/24 -o bridge=br0";
        scene
            .site()
            .unwrap()
            .network(&format!("--internal {options} lab"));
        scene
    }

    fn on(ground: Ground) -> Self {
        let scene = Self {
            of_docker: BTreeMap::new(),
            ground,
            backup: None,
        };
        let host = scene.host();
        scene::lan(host);
        for name in CONTAINERS.into_iter().chain(["still"]) {
            host.container(name);
        }
        for directory in ["cni", "netavark"].map(|name| host.directory().join(name)) {
            fs::create_dir(&directory).unwrap();
            symlink(checkout::program(), directory.join("netpipe")).unwrap();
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

    pub fn site(&self) -> Option<&Site> {
        match &self.ground {
            Ground::Alone(_) => None,
            Ground::Docker(site) => Some(site),
        }
    }

    fn finish(&self, call: Call<'_>, fault: Option<&str>) -> Run {
        let engine = self.site().map(|site| ("NETPIPE_ENGINE", &site.engine.url));
        call.envs(engine).fault(fault.unwrap_or("")).run()
    }

    pub fn netpipe(&self, line: &str) -> Run {
        self.finish(self.host().call(line), None)
    }

    pub fn snapshot(&self) -> Snapshot {
        routers::beside(self.host().snapshot(), self.host())
    }

    pub fn addresses(&self) -> BTreeSet<Address> {
        let host = self.host();
        let names = CONTAINERS.into_iter().chain(["still"]);
        let own: Vec<_> = names.map(|name| (name, host.known(name))).collect();
        let own = own.iter().map(|(name, one)| (*name, one.place()));
        let of_docker = self.of_docker.iter().map(|(name, place)| (*name, place));
        let mut all = kernel::read(host, &own.chain(of_docker).collect::<Vec<_>>());
        all.extend(["192.168.7.1", "fd07::1"].map(|ip| Address {
            place: "gateway".into(),
            ifname: NIC.into(),
            ip: ip.parse().unwrap(),
            segment: Some(NIC.into()),
            port: None,
        }));
        all
    }

    pub fn run(&mut self, step: &Step) -> Outcome {
        let host = self.host();
        let call = match &step.action {
            Action::Netpipe(line, input) => host.call(line).input(input),
            Action::Cni(verb, Links(name, ifname), config) => {
                let own = host.directory().join("cni");
                let plugin = match config["type"].as_str().unwrap() {
                    "netpipe" => own.join("netpipe"),
                    other => format!("{REFERENCE_PLUGINS}/{other}").into(),
                };
                host.call_as(plugin, "")
                    .env("CNI_COMMAND", verb)
                    .env("CNI_CONTAINERID", format!("cni-{name}"))
                    .env("CNI_NETNS", host.known(name).path())
                    .env("CNI_IFNAME", ifname.unwrap())
                    .env("CNI_PATH", own)
                    .input(&config.to_string())
            }
            Action::Netavark(verb, name, call) => {
                let plugin = host.directory().join("netavark/netpipe");
                let words = [verb, host.known(name).path().as_str()].map(str::to_owned);
                host.call_as(plugin, words).input(&call.to_string())
            }
            Action::Docker(name, line) => return self.docker(name, line),
            outside => {
                self.change(outside);
                return Outcome::Outside;
            }
        };
        let outcome = Outcome::of(&self.finish(call, step.fault.as_deref()));
        if step.fault.is_some() && outcome.is_unfinished() {
            return Outcome::Killed;
        }
        if let (Action::Cni("ADD", links, config), Outcome::Failed(why)) = (&step.action, &outcome)
            && config["type"] != "netpipe"
            && !why.contains("already exists")
        {
            // As runtimes do, for the reference plugin cleans up only when it is told to.
            self.run(&Step::new(Action::Cni("DEL", *links, config.clone())));
        }
        outcome
    }

    fn docker(&mut self, name: &'static str, line: &str) -> Outcome {
        // An open namespace would outlive its container.
        self.of_docker.remove(name);
        let engine = &self.site().unwrap().engine;
        if line.starts_with("run ") {
            engine.client(&format!("rm -f {name}"));
        }
        let outcome = Outcome::of(&engine.client(line));
        let pid = engine.client(&format!("inspect -f {{{{.State.Pid}}}} {name}"));
        match pid.out.trim() {
            "" => {}
            "0" => drop(engine.client(&format!("rm {name}"))),
            pid => {
                let place = Namespaces::open(&format!("/proc/{pid}/ns/net"));
                self.of_docker.insert(name, place);
            }
        }
        outcome
    }

    fn change(&mut self, action: &Action) {
        let host = self.host();
        let store = host.state_dir().join("kv.redb");
        match action {
            Action::Damage(line) => drop(host.try_sh(line)),
            Action::Foreign(bridge, address) => {
                let is_it = |one: &Address| address.starts_with(&format!("{}/", one.ip));
                if !self.addresses().iter().any(is_it) {
                    let nodad = if address.contains(':') { "nodad" } else { "" };
                    host.try_sh(&format!("ip address add {address} dev {bridge} {nodad}"));
                }
            }
            Action::Restart(name) => {
                // The kernel removes the links of a dead namespace later, in the middle of another step.
                let links = r"ip -o link | sed -n 's/^[0-9]*: \([^:]*\)@.*/\1/p'";
                let line = format!("for link in $({links}); do ip link del $link; done");
                host.known(name).sh(&line);
                host.container(name);
            }
            Action::Backup => self.backup = Some(fs::read(store).unwrap()),
            Action::Restore => {
                if let Some(backup) = &self.backup {
                    fs::write(store, backup).unwrap();
                }
            }
            _ => unreachable!("a step of netpipe's"),
        }
    }
}

impl Outcome {
    /// Whether a fault has hit a part that cannot be taken back, and the command says so.
    fn is_unfinished(&self) -> bool {
        let (Self::Done(text) | Self::Failed(text)) = self else {
            return false;
        };
        let words = [
            "is not detached",
            "not be restored",
            "not all was taken",
            "did not follow",
        ];
        words.iter().any(|words| text.contains(words))
    }

    fn of(run: &Run) -> Self {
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

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (word, text) = match self {
            Self::Done(text) => ("done", text.as_str()),
            Self::Failed(text) => ("failed", text.as_str()),
            Self::Killed => ("killed", ""),
            Self::Outside => return Ok(()),
        };
        write!(f, "  # {word}")?;
        text.lines()
            .take(8)
            .try_for_each(|line| write!(f, "\n    {line}"))
    }
}
