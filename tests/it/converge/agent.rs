//! A running agent, with its captured output.

use std::io::{BufRead, BufReader, Read};
use std::process::Child;
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::Value;

use crate::support::Host;
use crate::support::poll::until;

/// The target of the attachment that [`Agent::settle`] needs.
pub const SENTINEL_TARGET: &str = "netns:mark";

/// An agent that is killed on drop. If the test fails, its output is printed.
pub struct Agent<'a> {
    host: &'a Host,
    process: Child,
    lines: Arc<Mutex<Vec<String>>>,
}

impl<'a> Agent<'a> {
    /// Starts an agent that responds, but may still be in its first pass.
    #[track_caller]
    pub fn start(host: &'a Host) -> Self {
        Self::start_with(host, &[])
    }

    #[track_caller]
    pub fn start_with(host: &'a Host, variables: &[(&'static str, &str)]) -> Self {
        let call = host.command("agent --json").envs(variables.iter().copied());
        let mut process = call.spawn_piped();
        let lines = Arc::default();
        collect(process.stdout.take().unwrap(), Arc::clone(&lines));
        collect(process.stderr.take().unwrap(), Arc::clone(&lines));
        let agent = Self { host, process, lines };
        until("the agent does not respond", || host.netpipe("agent status").into_result());
        agent
    }

    /// Starts an agent and waits for its first pass, after which it acts only on events. Also
    /// attaches [`SENTINEL_TARGET`].
    #[track_caller]
    pub fn start_settled(host: &'a Host) -> Self {
        Self::start_settled_with(host, &[])
    }

    #[track_caller]
    pub fn start_settled_with(host: &'a Host, variables: &[(&'static str, &str)]) -> Self {
        host.add_container("mark");
        let attach = host.command(format!("attach {SENTINEL_TARGET} br-mark 10.99.0.5/24"));
        attach.envs(variables.iter().copied()).run().status(0);
        let agent = Self::start_with(host, variables);
        agent.settle();
        agent
    }

    /// Waits until the agent has handled everything so far: it must restore [`SENTINEL_TARGET`]
    /// twice in a row. After five calls, the agent would treat the repairs as a fight with another
    /// program.
    #[track_caller]
    pub fn settle(&self) {
        self.break_sentinel_and_wait();
        self.break_sentinel_and_wait();
    }

    #[track_caller]
    pub fn break_sentinel_and_wait(&self) {
        let before = self.events_about("repaired", SENTINEL_TARGET).len();
        self.host.sh("ip -n mark link del eth1");
        self.wait_for_more_events(before, "repaired", SENTINEL_TARGET);
    }

    pub fn pid(&self) -> u64 {
        self.process.id().into()
    }

    pub fn count_log_lines(&self, text: &str) -> usize {
        let lines = self.lines.lock().unwrap();
        lines.iter().filter(|line| line.contains(text)).count()
    }

    pub fn events(&self) -> Vec<Value> {
        let lines = self.lines.lock().unwrap();
        let all = lines.iter().flat_map(|line| serde_json::from_str(line));
        all.collect()
    }

    /// The agent's events of one kind about `thing`: a target, or an object that the detail names.
    pub fn events_about(&self, event: &str, thing: &str) -> Vec<Value> {
        let mut all = self.events();
        all.retain(|one| one["event"] == event && is_about(one, thing));
        all
    }

    #[track_caller]
    pub fn wait_for_event(&self, event: &str, thing: &str) {
        self.wait_for_more_events(0, event, thing);
    }

    /// Waits until there are more than `than` such events.
    #[track_caller]
    pub fn wait_for_more_events(&self, than: usize, event: &str, thing: &str) {
        until(&format!("no event `{event}` of {thing}"), || {
            let count = self.events_about(event, thing).len();
            (count > than).ok_or(count)
        });
    }

    /// The array `field` of `agent status --json`.
    #[track_caller]
    pub fn status_list(&self, field: &str) -> Vec<Value> {
        let status = self.host.netpipe("agent status --json").status(0).json();
        let list = status[field].as_array();
        list.unwrap_or_else(|| panic!("no `{field}` in {status}")).clone()
    }

    /// Waits until `agent status` lists `thing` as a problem.
    #[track_caller]
    pub fn wait_for_problem(&self, thing: &str) -> Value {
        until(&format!("{thing} is no problem"), || {
            let all = self.status_list("problems");
            let is_it = |one: &&Value| one["name"].as_str().unwrap().contains(thing);
            let found = all.iter().find(is_it).cloned();
            found.ok_or(all)
        })
    }

    #[track_caller]
    pub fn wait_for_no_problems(&self) {
        until("problems are left", || {
            let all = self.status_list("problems");
            all.is_empty().ok_or(all)
        });
    }
}

fn is_about(event: &Value, thing: &str) -> bool {
    match event["target"].as_str() {
        Some(target) => target == thing,
        None => event["detail"].as_str().unwrap_or("").contains(thing),
    }
}

fn collect(from: impl Read + Send + 'static, lines: Arc<Mutex<Vec<String>>>) {
    thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            lines.lock().unwrap().push(line);
        }
    });
}

impl Drop for Agent<'_> {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if let (true, Ok(lines)) = (thread::panicking(), self.lines.lock()) {
            eprintln!("--- the agent\n{}", lines.join("\n"));
        }
    }
}
