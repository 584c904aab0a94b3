//! The agent attaches and repairs containers that have no hook.

use std::io::{BufRead, BufReader};
use std::process::Child;
use std::time::{Duration, Instant};

use super::HookFixture;

/// A running agent, stopped on drop.
pub(super) struct Agent<'a> {
    ready: &'a HookFixture,
    process: Child,
    lines: BufReader<std::process::ChildStdout>,
}

impl<'a> Agent<'a> {
    pub(super) fn start(ready: &'a HookFixture) -> Self {
        Self::start_with_options(ready, "")
    }

    pub(super) fn start_with_options(ready: &'a HookFixture, options: &str) -> Self {
        let call = ready
            .host
            .command(format!("agent --json {options}").trim_end())
            .env("NETPIPE_ENGINE", &ready.engine.url)
            .envs(ready.kv.iter().map(|url| ("NETPIPE_KV", url)));
        let mut process = call.spawn_piped();
        let lines = BufReader::new(process.stdout.take().unwrap());
        let mut agent = Self { ready, process, lines };
        agent.wait_for_event("connected", "");
        agent
    }

    /// Reads the agent's output up to an event of this kind for `target`.
    pub(super) fn wait_for_event(&mut self, event: &str, target: &str) {
        let mut line = String::new();
        while self.lines.read_line(&mut line).unwrap() > 0 {
            let told: serde_json::Value = serde_json::from_str(&line).unwrap();
            if told["event"] == event && told["target"].as_str().unwrap_or_default() == target {
                return;
            }
            line.clear();
        }
        panic!("the agent has exited");
    }
}

impl Drop for Agent<'_> {
    fn drop(&mut self) {
        let pid = self.process.id();
        self.ready.host.try_sh(&format!("kill {pid}"));
        let _ = self.process.wait();
    }
}

#[test]
fn agent_restores_links_and_frees_addresses_of_removed_containers() {
    let ready = HookFixture::new();
    let name = ready.container_name("web");
    ready.docker(&["run", "-d", "--name", &name, "local/busybox"]).status(0);
    ready.netpipe(&format!("attach {name} {} 10.7.0.5/24", ready.class));
    let mut agent = Agent::start(&ready);
    ready.netpipe("agent status").stdout_has("pid");
    ready.docker(&["restart", "-t", "2", &name]).status(0);
    agent.wait_for_event("repaired", &name);
    ready.netpipe("check");
    // Delete the link behind netpipe's back.
    let shown = ready.netpipe(&format!("show {name} --json")).json();
    let end = shown[0]["host_ifname"].as_str().unwrap().to_owned();
    ready.host.sh(&format!("ip link del {end}"));
    agent.wait_for_event("repaired", &name);
    ready.netpipe("check");
    // The agent does not restore a detached link.
    ready.netpipe(&format!("detach {name}"));
    ready.netpipe(&format!("attach {name} {} 10.7.0.6/24", ready.class));
    let removed = Instant::now();
    ready.docker(&["rm", "-f", &name]).status(0);
    agent.wait_for_event("released", &name);
    assert!(removed.elapsed() >= Duration::from_secs(9), "a successor gets its addresses");
    assert_eq!(ready.netpipe("list --json").json(), serde_json::json!([]));
}

#[test]
fn second_agent_on_a_host_is_refused() {
    let ready = HookFixture::new();
    ready.try_netpipe("agent status").status(1).stderr_has("no agent is running");
    let _agent = Agent::start(&ready);
    ready.try_netpipe("agent").status(3).stderr_has("another agent is already running");
}
