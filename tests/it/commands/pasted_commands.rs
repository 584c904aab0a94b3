//! A printed command does what it says when it is pasted into a shell, whatever names it has.

use crate::checkout::netpipe_binary;
use crate::support::Host;

/// Runs `script` in bash, where `netpipe` is the program under test.
#[track_caller]
fn paste(host: &Host, script: &str) {
    let script = format!("set -e; netpipe() {{ \"$PROGRAM\" \"$@\"; }}\n{script}");
    let shell = host.command_as("bash", ["-c", &script]);
    shell.env("PROGRAM", netpipe_binary()).run().status(0);
}

/// Mounts a new container's namespace at a file with this name, and returns the file's path.
fn add_namespace_file(host: &Host, container: &str, name: &str) -> String {
    let source = host.add_container(container).netns_path();
    let path = host.directory().join(name).display().to_string();
    std::fs::write(&path, "").unwrap();
    host.command_as("mount", ["--bind", &source, &path]).run().status(0);
    path
}

const AWKWARD_NAMES: [&str; 3] = ["web;old", "web$(true) 'a'", "a=b &c"];

#[test]
fn a_hint_detaches_the_container_that_it_names() {
    let host = Host::new();
    host.add_container("new");
    for (index, name) in AWKWARD_NAMES.into_iter().enumerate() {
        let container = format!("c{index}");
        let path = add_namespace_file(&host, &container, name);
        host.netpipe(["attach", &path, "br0", "10.0.0.5/24", "-i", "lan;2"]).status(0);

        let refusal = host.netpipe("attach netns:new br0 10.0.0.5/24").status(3).err;
        let hint = &refusal[refusal.find("netpipe detach").unwrap()..];
        paste(&host, hint.split(['`', '\n']).next().unwrap());
        assert!(!host.get_container(&container).sh("ip link").contains("lan;2"), "{hint}");
    }
}

#[test]
fn pasted_dry_run_commands_work_with_special_characters() {
    let host = Host::new();
    for (index, name) in AWKWARD_NAMES.into_iter().enumerate() {
        let container = format!("c{index}");
        let path = add_namespace_file(&host, &container, name);
        let bridge = format!("br({index})");
        let attach = [
            "attach",
            &path,
            &bridge,
            "10.0.0.5/24",
            "-i",
            "a&b",
            "--route",
            "10.9.0.0/16,via=10.0.0.1",
            "--no-announce",
            "--no-firewall",
            "--dry-run",
        ];
        paste(&host, &host.netpipe(attach).status(0).out);

        let routes = host.get_container(&container).sh("ip route");
        assert!(routes.contains("10.9.0.0/16 via 10.0.0.1 dev a&b"), "{routes}");
    }
}

#[test]
fn a_hint_names_a_host_that_begins_with_a_dash() {
    let host = Host::new();
    let run = |line| host.command(line).env("NETPIPE_HOST", "-h1").run().status(0);
    run("network add lan --tenant acme --subnet 10.1.0.0/24");

    let drained = run("host drain -- -h1").out;
    let hint = drained[drained.find("netpipe host drain").unwrap()..].trim();
    assert_eq!(hint, "netpipe host drain --undo -- -h1");
    paste(&host, &format!("export NETPIPE_HOST=-h1; {hint}"));
}

/// Hints print these names as they are, without `--`.
#[test]
fn other_names_cannot_begin_with_a_dash() {
    let host = Host::new();
    host.add_container("web");
    for (line, refusal) in [
        ("netns add -- -a", "-a"),
        ("attach netns:-a br0 none", "the name of a network namespace"),
        ("attach docker:-a br0 none", "a container name"),
        ("attach path:-a br0 none", "a kind of target"),
        ("attach netns:web bridge:-a none", "it starts with '-'"),
        ("attach netns:web br0 none --ifname=-a", "it starts with '-'"),
        ("attach netns:web br0 none --service=-a", "a service name"),
        ("network add --subnet 10.1.0.0/24 -- -a", "a network name"),
        ("network add lan --tenant=-a", "a tenant's name"),
    ] {
        host.netpipe(line).status(2).stderr_has(refusal);
    }
}

#[test]
fn a_hint_keeps_a_long_name_with_a_quote_whole() {
    let host = Host::new();
    let path = format!("/run/it's/{}", "x".repeat(70));
    let quoted = format!(r"netpipe attach '/run/it'\''s/{}' br0", "x".repeat(70));
    host.netpipe(["attach", "br0", &path]).status(2).stderr_has(&quoted);
}
