//! The OCI hook: containers request links, which exist before their first instruction.

mod absence;
mod agent;
mod by_hand;
mod compose;
mod dhcp;
mod engines;
mod entry_points;
mod image;
mod labels;
mod lifecycle;
mod names;
mod other_hosts;
mod podman;
mod projects;
mod random;
mod sandbox;
mod served;
mod setup;
mod states;
mod store_down;
mod table;
mod tenant_names;

use std::fs;
use std::path::Path;

use super::engine::Engine;
use crate::checkout::require_env_var;
use crate::support::{Host, RunOutput, TestCommand};

/// A container's command that first prints the addresses that it started with.
const TELL: &str = "ip -o -4 address; trap : TERM; sleep 1000000 & wait";

/// The shared engine and its host, set up for one network and for labels. Other tests set up the
/// same engine, so each fixture has its own CDI device class.
pub struct HookFixture {
    pub engine: Engine,
    pub host: Host,
    /// Also the name of the network's bridge, and the start of the containers' names.
    pub class: String,
    /// The shared store, if the host uses one.
    kv: Option<String>,
}

impl HookFixture {
    pub fn new() -> Self {
        Self::with_store(None)
    }

    pub fn with_store(kv: Option<String>) -> Self {
        let engine = Engine::docker();
        let host = engine.host();
        // The name must be short enough for a bridge, and be recognised as one.
        let class = Engine::unique_name().replace("it-", "br");
        let ready = Self { engine, host, class, kv };
        let bridge = &ready.class;
        ready.netpipe(&format!("network add lan --bridge {bridge} --subnet 10.7.0.0/24"));
        ready.netpipe(&format!("setup --root {}", ready.host.directory().display()));
        let devices = ready.host.directory().join("etc/cdi/netpipe.json");
        let text = fs::read_to_string(devices).unwrap();
        let text = text.replace("netpipe/net", &format!("netpipe/{}", ready.class));
        fs::write(ready.devices(), text).unwrap();
        ready
    }

    fn devices(&self) -> std::path::PathBuf {
        Path::new(&require_env_var("NETPIPE_TEST_CDI")).join(format!("{}.json", self.class))
    }

    #[track_caller]
    pub fn netpipe(&self, line: &str) -> RunOutput {
        self.try_netpipe(line).status(0)
    }

    fn try_netpipe(&self, line: &str) -> RunOutput {
        self.host
            .command(line)
            .env("NETPIPE_ENGINE", &self.engine.url)
            .envs(self.kv.iter().map(|url| ("NETPIPE_KV", url)))
            .run()
    }

    pub fn container_name(&self, short: &str) -> String {
        format!("{}-{short}", self.class)
    }

    /// Runs `docker` with arguments that may contain spaces.
    pub fn docker(&self, words: &[&str]) -> RunOutput {
        let all = [&["-H", self.engine.url.as_str()], words].concat();
        TestCommand::new(self.host.namespaces(), "docker", all.as_slice()).run()
    }

    /// Starts a new container with the device of that name, and these options.
    pub fn run_container(&self, short: &str, device: &str, options: &[&str]) -> RunOutput {
        let (name, device) =
            (self.container_name(short), format!("netpipe/{}={device}", self.class));
        let start = ["run", "-d", "--name", &name, "--device", &device];
        let end = ["local/busybox", "sh", "-c", TELL];
        self.docker(&[&start, options, &end].concat())
    }

    /// The addresses that the container printed first after its latest start.
    #[track_caller]
    fn first_words(&self, short: &str) -> String {
        let name = self.container_name(short);
        let at = ["inspect", "--format", "{{.State.StartedAt}}", &name];
        let at = self.docker(&at).status(0).out;
        for _ in 0..100 {
            let told = self.docker(&["logs", "--since", at.trim(), &name]).status(0).out;
            if told.contains("127.0.0.1") {
                return told;
            }
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        panic!("{name} says nothing")
    }

    /// The interface's address, as the container's first instruction saw it.
    #[track_caller]
    fn address(&self, short: &str) -> String {
        let words = self.first_words(short);
        let mut words = words.split_whitespace();
        let found = words.find(|word| word.starts_with("10.7.0."));
        found.unwrap_or_else(|| panic!("{short} has no address")).to_owned()
    }
}

impl Drop for HookFixture {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.devices());
        let list = format!("name=^{}-", self.class);
        let all = self.docker(&["ps", "-aq", "--filter", &list]).out;
        for id in all.split_whitespace() {
            self.docker(&["rm", "-f", id]);
        }
        self.host.try_sh(&format!("ip link del {}", self.class));
    }
}
