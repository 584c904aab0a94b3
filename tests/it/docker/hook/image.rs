//! The image that `Dockerfile` builds can run the agent.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;

use super::HookFixture;
use crate::checkout::repo_root;
use crate::support::Host;
use crate::support::poll::until;
use crate::support::rootfs::create;

/// Creates a root file system for both build stages: a shell, and stubs for the programs that would
/// take 15 minutes or need a registry. The `cargo` stub provides the existing build.
fn base(host: &Host) -> String {
    let root = create(host, &host.directory().join("base"));
    host.sh(&format!(
        r#"set -e
        cd {}
        mkdir -p sbin usr/bin
        printf '#!/bin/sh\n[ "$*" = "add --no-cache iptables-legacy" ]\n' >sbin/apk
        printf '#!/bin/sh\nset -e\n[ "$*" = "build --release --locked" ]\n[ -e Cargo.lock ]\n' >usr/bin/cargo
        printf 'mkdir -p target/release\ncp /programs/* target/release\n' >>usr/bin/cargo
        chmod 755 sbin/apk usr/bin/cargo
        tar -c . >../base.tar"#,
        root.display()
    ));
    root.with_file_name("base.tar").display().to_string()
}

/// Builds the image from local base images that have the real ones' names.
fn build(ready: &HookFixture, image: &str) {
    let text = fs::read_to_string(repo_root().join("Dockerfile")).unwrap();
    let stages = text.lines().filter_map(|line| line.strip_prefix("FROM "));
    let names: Vec<&str> = stages.filter_map(|line| line.split(' ').next()).collect();
    ready.docker(&["import", &base(&ready.host), names[0]]).status(0);
    ready.docker(&["tag", names[0], names[1]]).status(0);
    // The legacy builder needs no buildx plugin.
    let (url, root) = (&ready.engine.url, repo_root().display());
    let line = format!("DOCKER_BUILDKIT=0 docker -H {url} build --network none -t {image} {root}");
    ready.host.sh(&line);
    ready.docker(&["rmi", names[0], names[1]]);
}

/// The options of the command in docs/agent.md, with this test's paths.
fn options(ready: &HookFixture) -> Vec<String> {
    let page = fs::read_to_string(repo_root().join("docs/agent.md")).unwrap();
    let (_, block) = page.split_once("docker run -d --name netpipe-agent ").unwrap();
    let (options, _) = block.split_once("  netpipe netpipe agent\n").unwrap();
    let state = ready.host.state_dir().display().to_string();
    let etc = ready.host.directory().join("etc").display().to_string();
    let words = options.split_whitespace().filter(|word| *word != "\\");
    let mut words: Vec<String> = words
        .map(|word| word.replace("/var/lib/netpipe", &state))
        .map(|word| match word.strip_prefix("/etc/") {
            Some(rest) => format!("{etc}/{rest}"),
            None => word,
        })
        .collect();
    let socket = ready.engine.url.trim_start_matches("unix://");
    let engine = Path::new(socket).parent().unwrap().display().to_string();
    words.extend(["-v".to_owned(), format!("{engine}:{engine}")]);
    words
}

#[test]
fn the_agent_restores_links_from_a_container() {
    let ready = HookFixture::new();
    let image = format!("local/{}", ready.class);
    build(&ready, &image);
    for (program, says) in [("netpipe", "netpipe "), ("netpipe-member", "member\n")] {
        let run = ["run", "--rm", "--network", "none", &image, program, "--version"];
        ready.docker(&run).status(0).stdout_has(says);
    }
    // `netpipe-runc` is in the image, but runc is not.
    let run = ["run", "--rm", "--network", "none", &image, "netpipe-runc", "--version"];
    ready.docker(&run).status(1).stderr_has("cannot run `runc`");

    let (web, agent) = (ready.container_name("web"), ready.container_name("agent"));
    ready.docker(&["run", "-d", "--name", &web, "local/busybox"]).status(0);
    ready.netpipe(&format!("attach {web} {} 10.7.0.5/24", ready.class));
    let options = options(&ready);
    let mut words = vec!["run", "-d", "--name", &agent];
    words.extend(options.iter().map(String::as_str));
    words.extend([image.as_str(), "netpipe", "agent"]);
    ready.docker(&words).status(0);
    ready.host.sh(&format!(
        "for i in $(seq 100); do [ -S {}/agent.sock ] && exit; sleep 0.1; done; exit 1",
        ready.host.state_dir().display()
    ));
    ready.netpipe("agent status").stdout_has("pid");

    let mut events = ready.host.command("events --json").spawn_piped();
    let mut lines = BufReader::new(events.stdout.take().unwrap()).lines();
    let connected = format!("ss -xpH state established | grep -q pid={},", events.id());
    until("`events` does not connect", || ready.host.try_sh(&connected).into_result());
    // The agent replays no events. It serves clients in order, so once this returns, the earlier
    // client is subscribed.
    ready.netpipe("agent status");
    let shown = ready.netpipe(&format!("show {web} --json")).json();
    let end = shown[0]["host_ifname"].as_str().unwrap();
    ready.host.sh(&format!("ip link del {end}"));
    let repaired = lines.find(|line| line.as_ref().unwrap().contains("\"repaired\""));
    assert!(repaired.unwrap().unwrap().contains(&web));
    ready.netpipe("check");
    events.kill().unwrap();
    events.wait().unwrap();
    ready.docker(&["rm", "-f", &agent]).status(0);
    ready.docker(&["rmi", &image]);
}
