//! README's blocks, a release's install.sh, and the Compose projects of examples/compose, as people follow them.

use std::fs;

use crate::checkout::{self, require_env_var};
use crate::machine::{Addressing, Machine, NetworkConfigTool};
use crate::release::{Release, VERSION};

const README: &str = include_str!("../../README.md");

/// The texts of a page's `sh` blocks.
pub fn sh_blocks(page: &str) -> Vec<&str> {
    let all = page.split("```").skip(1).step_by(2);
    all.filter_map(|block| block.strip_prefix("sh\n")).collect()
}

/// Serves the current programs on the machine, and checks their install.sh, including its refusals.
fn install_from_a_server(machine: &Machine) {
    let (release, name) = (Release::current(), format!("netpipe-{VERSION}-linux-amd64.tar.gz"));
    let archive = release.build_archive();
    release.sh(&format!(
        "ln netpipe.tar.gz {name}; echo other >netpipe-{VERSION}-linux-arm64.tar.gz
        '{}/scripts/installer' . http://127.0.0.1:8099/v1/ >install.sh",
        checkout::REPO_ROOT
    ));
    machine.copy_in(archive.with_file_name("install.sh"), "/srv/v1/install.sh");
    machine.sh("systemd-run -q -u files busybox httpd -f -p 127.0.0.1:8099 -h /srv");
    machine.until("curl -fs 127.0.0.1:8099/v1/install.sh");
    let install =
        |before: &str| machine.run(&format!("curl -fs 127.0.0.1:8099/v1/install.sh | {before} sh"));
    install("").status(1).stderr_has("cannot download");
    machine.copy_in(&archive, &format!("/srv/v1/{name}"));
    install("runuser -u nobody --").status(1).stderr_has("as root");
    for (processor, words) in
        [("aarch64", "arm64.tar.gz has a wrong checksum"), ("riscv64", "amd64 or arm64")]
    {
        machine.sh(&format!(
            "echo changed >/srv/v1/netpipe-{VERSION}-linux-arm64.tar.gz
            printf '#!/bin/sh\necho Linux {processor}' | install -D /dev/stdin /other/uname"
        ));
        install("PATH=/other:$PATH").status(1).stderr_has(words);
    }
    machine.sh("test ! -e /usr/local/bin/netpipe");
    install("").status(0);
}

/// Brings Compose and a project to a machine. Returns the commands at the top of its file, each for the
/// project's directory and with the image that the machine has.
pub fn install_compose_example(machine: &Machine, name: &str) -> Vec<String> {
    let root = checkout::REPO_ROOT;
    let text = fs::read_to_string(format!("{root}/examples/compose/{name}/compose.yaml")).unwrap();
    install_compose(machine);
    machine.write(&format!("/{name}/compose.yaml"), &text);
    machine.write(&format!("/{name}/.env"), "IMAGE=busybox\n");
    let lines = text.lines().filter_map(|line| line.strip_prefix("#   "));
    lines.map(str::to_owned).collect()
}

pub fn install_compose(machine: &Machine) {
    let plugin = "/usr/local/lib/docker/cli-plugins/docker-compose";
    machine.copy_in(require_env_var("NETPIPE_TEST_COMPOSE"), plugin);
}

/// Runs a project's commands, and returns what the last one prints.
fn follow(machine: &Machine, name: &str) -> String {
    let run = |line: String| machine.sh(&format!("cd /{name}; {line}"));
    let mut lines = install_compose_example(machine, name);
    let last = lines.pop().unwrap();
    for line in lines {
        drop(run(line));
    }
    // The project's servers may still be starting.
    let said = machine.until(&format!("cd /{name}; {last} </dev/null"));
    said.trim().to_owned()
}

#[test]
fn the_quick_start_and_the_projects_for_one_host_work() {
    let machine = Machine::start_with_programs(&[]);
    machine.configure_eth0(NetworkConfigTool::Networkd, Addressing::Static);
    machine.sh("images docker; echo 192.0.2.1 example.org >>/etc/hosts");
    install_compose(&machine);
    install_from_a_server(&machine);
    // The site and the demos have tests of their own, and the build would take as long as a suite.
    let [_site, _scripts, install, first, project] = sh_blocks(README)[..] else {
        panic!("README has other blocks");
    };
    machine.sh(install.split_once('\n').unwrap().1);
    machine.sh(first);
    machine.run(project).status(0).stdout_has("reaches: hello-api-1").stdout_has("ok: all is well");
    machine.until("curl -fsS -m 2 localhost:8080");
    machine.sh("docker compose -p hello down -t 0; netpipe shape cache --rate 10mbit
        netpipe tc cache qdisc | grep 10Mbit; netpipe check
        docker restart -t 0 cache; docker exec cache ping -c 1 example.org");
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
    machine.until_on_router(&format!("ping -c 1 -W 1 {address}"));
    machine.until(&format!("ping -c 1 -W 1 {address}"));
    machine.sh("docker exec pihole ip route | grep 'default via 192.0.2.1 '
        cd /pihole; docker compose up -d --force-recreate -t 0");
    assert_eq!(machine.sh(inside), address);
    machine.until("netpipe check");
}
