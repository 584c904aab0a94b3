//! README's first screen, and the Compose projects of examples/compose, as people follow them.

use std::fs;

use crate::checkout::{self, provided};
use crate::machine::{Addressing, Machine, Manager};
use crate::release::{Release, VERSION};

pub const README: &str = include_str!("../../README.md");

/// Brings Compose and a project to a machine. Returns the commands at the top of its file, each for the
/// project's directory and with the image that the machine has.
pub fn example(machine: &Machine, name: &str) -> Vec<String> {
    let root = checkout::ROOT;
    let text = fs::read_to_string(format!("{root}/examples/compose/{name}/compose.yaml")).unwrap();
    install_compose(machine);
    machine.write(&format!("/{name}/compose.yaml"), &text);
    machine.write(&format!("/{name}/.env"), "IMAGE=busybox\n");
    let lines = text.lines().filter_map(|line| line.strip_prefix("#   "));
    lines.map(str::to_owned).collect()
}

pub fn install_compose(machine: &Machine) {
    let plugin = "/usr/local/lib/docker/cli-plugins/docker-compose";
    machine.copy(provided("NETPIPE_TEST_COMPOSE"), plugin);
}

/// Runs a project's commands, and returns what the last one prints.
fn follow(machine: &Machine, name: &str) -> String {
    let run = |line: String| machine.sh(&format!("cd /{name}; {line}"));
    let mut lines = example(machine, name);
    let last = lines.pop().unwrap();
    lines.into_iter().for_each(|line| drop(run(line)));
    // Its servers may still be starting.
    let said = machine.until(&format!("cd /{name}; {last} </dev/null"));
    said.trim().to_owned()
}

#[test]
fn the_quick_start_and_the_projects_for_one_host_work() {
    let machine = Machine::with(&[]);
    machine.configure(Manager::Networkd, Addressing::Static);
    machine.sh("images docker; echo 192.0.2.1 example.org >>/etc/hosts");
    let block = README.split("```").nth(1).unwrap().lines().skip(1);
    let lines: Vec<_> = block.collect();
    assert!(lines.len() > 4, "{lines:?}");
    let archive = format!("/root/netpipe-{VERSION}-linux-amd64.tar.gz");
    machine.copy(Release::current().archive(), &archive);
    for line in lines {
        machine.sh(&format!("cd; {line}"));
    }
    machine.until("netpipe shape db --rate 10mbit");
    machine.sh("netpipe tc db qdisc | grep 10Mbit; netpipe check
        docker restart -t 0 db; docker exec db ping -c 1 example.org");
    machine.sh("test -s /usr/local/share/man/man1/netpipe-attach.1
        test -s /usr/local/share/bash-completion/completions/netpipe");

    assert_eq!(follow(&machine, "tenants"), "db of acme");
    machine.until("cd /tenants; docker compose -p emca exec -T web wget -qO- db | grep emca");
    for (port, tenant) in [(8081, "acme"), (8082, "emca")] {
        machine.until(&format!(
            "curl -fsS --noproxy '*' -m 2 192.0.2.10:{port} | grep 'web of {tenant}'"
        ));
    }

    assert!(follow(&machine, "pihole").contains("192.0.2."));
    let inside = "docker exec pihole ip -o -4 address | grep -o '192.0.2.[0-9]*' | head -n 1";
    let address = machine.sh(inside);
    machine.until_on_lan(&format!("ping -c 1 -W 1 {address}"));
    machine.until(&format!("ping -c 1 -W 1 {address}"));
    machine.sh("docker exec pihole ip route | grep 'default via 192.0.2.1 '
        cd /pihole; docker compose up -d --force-recreate -t 0");
    assert_eq!(machine.sh(inside), address);
    machine.until("netpipe check");
}
