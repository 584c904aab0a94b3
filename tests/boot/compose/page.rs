//! Follows the walkthrough of docs/compose-networks.md as a reader does.

use std::time::Duration;

use crate::fabric::{EVERY_KERNELS_TRANSPORT, HOSTS_PAGE, parse_prompt_line};
use crate::machine::Machine;
use crate::poll::until_within;

const LONGEST_WAIT: Duration = Duration::from_secs(120);

/// The part of the walkthrough that needs only the first host, and the rest.
pub fn split_walkthrough(page: &str) -> (&str, &str) {
    page.split_once("\n## On three hosts").unwrap()
}

/// The commands of docs/hosts.md that join three hosts, to which the walkthrough refers.
pub fn fabric_join_section() -> &'static str {
    let (_, section) = HOSTS_PAGE.split_once("\n### Without SSH").unwrap();
    section.split_once("\n`init` and `join`").unwrap().0
}

/// Saves each YAML block on all hosts, under the last name in backticks before it, and runs all other blocks.
pub fn run_code_blocks(text: &str, hosts: &[Machine]) {
    let parts: Vec<_> = text.split("```").collect();
    assert!(parts.len() > 2, "no block in: {text}");
    let mut token = String::new();
    for [prose, fenced] in parts.as_chunks().0 {
        let (language, block) = fenced.split_once('\n').unwrap();
        if language == "yaml" {
            let name = prose.rsplit('`').nth(1).unwrap();
            for host in hosts {
                host.write(&format!("/shop/{name}"), block);
            }
            continue;
        }
        for (number, command, shown) in commands(block) {
            let init = format!("fabric init {EVERY_KERNELS_TRANSPORT}");
            let line = command.replace("TOKEN", &token).replace("fabric init", &init);
            let said = run(&hosts[number], &line, &shown);
            if command.contains("fabric init") || command.contains("fabric token") {
                let last = said.split_whitespace().last().unwrap();
                last.clone_into(&mut token);
            } else if command.contains("fabric join") {
                wait_for_fabric(&hosts[..=number]);
            } else if command.contains("network add") {
                hosts[number].until("docker network inspect shop");
            }
        }
    }
}

/// Each command of a block, with its host's index and the lines of output below it.
fn commands(block: &str) -> Vec<(usize, &str, Vec<&str>)> {
    let mut commands = Vec::new();
    for line in block.lines() {
        match parse_prompt_line(line) {
            Some((number, command)) => commands.push((number, command, Vec::new())),
            None => commands.last_mut().unwrap().2.push(line),
        }
    }
    commands
}

/// A command with output is a query, and is retried while servers start. A join is retried while a
/// new fabric chooses its managers. All other commands get one attempt.
fn run(host: &Machine, command: &str, shown: &[&str]) -> String {
    let line = format!("cd /shop; {command}");
    if command.starts_with("netpipe fabric") {
        return host.until(&line);
    } else if shown.is_empty() {
        return host.sh(&line);
    }
    until_within(LONGEST_WAIT, command, || {
        let run = host.run(&line);
        if run.code() == Some(0) && run.out.lines().eq(shown.iter().copied()) {
            Ok(run.out)
        } else {
            Err(format!("expected {shown:?}: {run:?}"))
        }
    })
}

/// The test types faster than a reader, so it waits until a join has had all its effects.
fn wait_for_fabric(hosts: &[Machine]) {
    if hosts.len() == 3 {
        hosts[0].until("netpipe fabric status | grep -c ' voter ' | grep -x 3");
    }
    for host in hosts {
        host.until("netpipe fabric status && docker network inspect shop");
    }
}
