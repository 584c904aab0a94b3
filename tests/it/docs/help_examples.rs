//! Each example in `--help` runs as printed, beside a real Docker.
//!
//! The examples are read from the manual pages, which have the same text. tests/pages/help.sh runs
//! them, and tests/pages/help-fixtures.bash prepares what they need. The unit tests of
//! src/cli/help.rs check that every example parses and fits 80 columns.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use super::scenes::run_page_script_with;
use crate::checkout::{netpipe_binary, require_env_var};
use crate::support::needs;

/// Texts of the examples that are only parsed, each with the reason.
const NOT_RUN: [(&str, &str); 8] = [
    ("ipoib:", "needs InfiniBand hardware"),
    ("fabric add", "needs SSH and systemd; see boot::ssh"),
    ("fabric upgrade", "needs SSH and systemd; see boot::ssh"),
    ("h2# docker run", "needs the hosts of `fabric add`"),
    ("systemctl ", "needs systemd"),
    ("--vlan auto", "needs the emulated machine"),
    ("add acme --vlan 10", "needs VLANs and NAT; see boot::site"),
    ("podman run", "needs Podman; see docker::hook::podman"),
];

/// Texts of the examples that need one of `KERNEL_FEATURES`.
const NEEDS_KERNEL_FEATURE: [&str; 8] =
    ["--vlan", "vlan add", "web@10", "add gre", "ipvlan:", " dummy ", "--delay", "--trunk"];

const KERNEL_FEATURES: [&str; 6] =
    ["vlan_filtering", "802.1ad", "gretap", "ipvlan", "dummy", "netem"];

/// Texts of the examples for the store and the fabric, which have a test of their own.
const STORE_COMMANDS: [&str; 4] = ["netpipe kv ", "etcdctl ", "netpipe fabric ", "netpipe host "];

/// Which test runs an example.
#[derive(PartialEq)]
enum Runner {
    Containers,
    Store,
    OtherKernel,
    ParserOnly,
}

fn choose_runner(example: &str) -> Runner {
    if NOT_RUN.iter().any(|(text, _)| example.contains(text)) {
        Runner::ParserOnly
    } else if NEEDS_KERNEL_FEATURE.iter().any(|it| example.contains(it)) {
        Runner::OtherKernel
    } else if STORE_COMMANDS.iter().any(|it| example.contains(it)) {
        Runner::Store
    } else {
        Runner::Containers
    }
}

/// Returns the commands in the sections "Example" and "Examples" of a manual page.
fn parse_examples(page: &str) -> Vec<String> {
    let mut examples: Vec<String> = Vec::new();
    for section in page.split(" \"EXAMPLE").skip(1) {
        // The first two lines are the rest of the heading, and `.nf`.
        for line in section.lines().skip(2).take_while(|line| *line != ".fi") {
            let line = line.replace("\\-", "-").replace("\\e", "\\");
            match examples.last_mut() {
                Some(last) if last.ends_with('\\') => *last = format!("{last}\n{line}"),
                _ if line.starts_with('#') => {}
                // The prompt names the first of several hosts, which is the one of the test.
                _ => examples.push(line.trim_start_matches("h1# ").to_owned()),
            }
        }
    }
    examples
}

fn list_examples() -> BTreeSet<String> {
    let directory = tempfile::tempdir().unwrap();
    let status =
        Command::new(netpipe_binary()).args(["man", "--dir"]).arg(directory.path()).status();
    assert!(status.unwrap().success());

    let mut examples = BTreeSet::new();
    for page in fs::read_dir(directory.path()).unwrap() {
        let text = fs::read_to_string(page.unwrap().path()).unwrap();
        examples.extend(parse_examples(&text));
    }
    examples
}

fn run_examples(runner: &Runner) {
    require_env_var("NETPIPE_TEST_COMPOSE");
    let mut examples = Vec::from_iter(list_examples());
    examples.retain(|example| choose_runner(example) == *runner);
    assert!(examples.len() >= 10, "too few examples: {examples:?}");
    run_page_script_with("help.sh", &examples);
}

#[test]
fn examples_run_for_containers_and_links() {
    if needs("nftables") && needs("macvlan") && needs("vxlan") && needs("ovs") {
        run_examples(&Runner::Containers);
    }
}

#[test]
fn examples_run_for_the_store_and_the_fabric() {
    require_env_var("NETPIPE_TEST_ETCD35");
    if needs("nftables") && needs("vxlan") {
        run_examples(&Runner::Store);
    }
}

#[test]
fn examples_run_for_vlans_gre_and_netem() {
    if KERNEL_FEATURES.into_iter().all(needs) {
        run_examples(&Runner::OtherKernel);
    }
}

#[test]
fn each_exception_is_still_needed() {
    let examples = list_examples();
    for (text, reason) in NOT_RUN {
        let is_used = examples.iter().any(|example| example.contains(text));
        assert!(is_used, "no example has `{text}`, which {reason}");
    }
}
