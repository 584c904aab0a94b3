//! Containers start, stop and are removed at random, while netpipe and its agent are killed.

use std::collections::BTreeSet;
use std::fs;
use std::process::Child;

use super::HookFixture;
use crate::support::TestCommand;

/// The number of groups of containers. One container of each group is operated on concurrently.
const AT_ONCE: usize = 4;
const OF_GROUP: usize = 5;
const ROUNDS: usize = 50;

/// A device whose hook is killed at its third step.
fn add_killer(ready: &HookFixture) {
    let text = fs::read_to_string(ready.devices()).unwrap();
    let mut devices: serde_json::Value = serde_json::from_str(&text).unwrap();
    let all = devices["devices"].as_array_mut().unwrap();
    let mut killed = all.iter().find(|one| one["name"] == "lan").unwrap().clone();
    killed["name"] = "killed".into();
    let hook = &mut killed["containerEdits"]["hooks"][0];
    hook["env"] = serde_json::json!(["NETPIPE_FAULT=kill:3"]);
    all.push(killed);
    fs::write(ready.devices(), devices.to_string()).unwrap();
}

/// Returns the arguments of a random docker command for a container.
fn chance(ready: &HookFixture, random: &mut fastrand::Rng, name: &str) -> Vec<String> {
    let device = |device: &str| format!("--device=netpipe/{}={device}", ready.class);
    let run = |options: [String; 2]| {
        let start = ["run", "-d", "--name", name].map(str::to_owned);
        let end = ["local/busybox".to_owned()];
        [&start[..], &options, &end].concat()
    };
    let by_label = "--label=netpipe.attach=net:lan auto".to_owned();
    let plain = |line: &str| line.split(' ').map(str::to_owned).collect();
    match random.u32(..10) {
        0..3 => run([device("lan"), "--network=none".into()]),
        3 => run([device("label"), by_label]),
        4 => run([device("killed"), "--network=none".into()]),
        5 => plain(&format!("kill {name}")),
        6 => plain(&format!("restart -t 2 {name}")),
        7 => plain(&format!("start {name}")),
        _ => plain(&format!("rm -f {name}")),
    }
}

/// Kills the previous agent, if any, and starts another.
fn agent(ready: &HookFixture, before: Option<Child>) -> Option<Child> {
    if let Some(mut before) = before {
        before.kill().unwrap();
        before.wait().unwrap();
    }
    let call = ready.host.command("agent").env("NETPIPE_ENGINE", &ready.engine.url);
    Some(call.spawn())
}

#[test]
fn engine_kernel_and_records_agree_after_random_starts_and_kills() {
    let ready = HookFixture::new();
    add_killer(&ready);
    let mut random = fastrand::Rng::with_seed(16);
    let mut running = None;
    for round in 0..ROUNDS {
        if round % 7 == 0 {
            running = agent(&ready, running);
        }
        let started = (0..AT_ONCE).map(|group| {
            let name = ready.container_name(&format!("{group}-{}", random.usize(..OF_GROUP)));
            let words = chance(&ready, &mut random, &name);
            let words = [vec!["-H".to_owned(), ready.engine.url.clone()], words].concat();
            TestCommand::new(ready.host.namespaces(), "docker", words.as_slice()).spawn_piped()
        });
        let started: Vec<Child> = started.collect();
        for child in started {
            // Most commands fail, because their container is missing or already exists.
            child.wait_with_output().unwrap();
        }
    }
    let mut running = running.unwrap();
    running.kill().unwrap();
    running.wait().unwrap();
    ready.netpipe("gc");
    let running = format!("name=^{}-", ready.class);
    let running =
        ready.docker(&["ps", "--format", "{{.Names}}", "--filter", &running]).status(0).out;
    let mut taken = BTreeSet::new();
    for name in running.lines() {
        let inside = ready.docker(&["exec", name, "ip", "-o", "-4", "address"]).status(0).out;
        let mut words = inside.split_whitespace();
        let own = words
            .find(|word| word.starts_with("10.7.0."))
            .unwrap_or_else(|| panic!("{name}: {inside}"));
        assert!(taken.insert(own.to_owned()), "{own} is there twice");
        ready.netpipe(&format!("check {name}"));
    }
    assert!(!taken.is_empty(), "nothing runs");
    // Removed containers have left nothing behind.
    let list = format!("name=^{}-", ready.class);
    let all =
        ready.docker(&["ps", "-a", "--format", "{{.Names}}", "--filter", &list]).status(0).out;
    let records = ready.netpipe("list --json").json();
    for record in records.as_array().unwrap() {
        let target = record["target"].as_str().unwrap();
        assert!(all.lines().any(|name| name == target), "a record of {target}");
    }
    let ports = ready.host.sh(&format!("ip -o link show master {} | wc -l", ready.class));
    assert_eq!(ports.trim(), taken.len().to_string());
}
