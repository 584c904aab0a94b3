//! Address probes wait concurrently, and no address is assigned without a probe.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::fixtures::create_lan;
use crate::support::{Host, RunOutput, TestCommand, needs};

/// Makes netpipe log each wait, with the addresses that did not answer.
pub const PROBE_LOG: (&str, &str) = ("NETPIPE_LOG", "netpipe_host::address=debug");

const CONTAINERS: [&str; 4] = ["a", "b", "c", "d"];

/// The LAN's other machine has .9, .101, .103 and .104.
fn on_lan() -> Host {
    let host = Host::new();
    create_lan(&host);
    host.get_container("other")
        .sh("for n in 101 103 104; do ip address add 192.168.7.$n/24 dev eth0; done");
    host.netpipe("network add lan --subnet 192.168.7.0/24 --range 192.168.7.100-192.168.7.120")
        .status(0);
    for name in CONTAINERS {
        host.add_container(name);
    }
    host
}

const LOWEST_FREE: [&str; 4] = ["192.168.7.100", "192.168.7.102", "192.168.7.105", "192.168.7.106"];

fn logged<'h>(host: &'h Host, line: &str) -> TestCommand<'h> {
    host.command(line).env(PROBE_LOG.0, PROBE_LOG.1)
}

fn run_with_file(host: &Host, command: &str, text: &str) -> RunOutput {
    let file = host.directory().join("input");
    std::fs::write(&file, text).unwrap();
    logged(host, &format!("{command} {}", file.display())).run()
}

fn attach_line(name: &str, address: &str) -> String {
    format!("attach netns:{name} macvlan:eth0 {address} --network lan -i eth1\n")
}

/// Returns the silent addresses of each wait that had any.
fn list_waits(run: &RunOutput) -> Vec<Vec<&str>> {
    let lists = run.err.lines().filter_map(|line| {
        let (_, rest) = line.split_once("silent=[")?;
        Some(rest.split_once(']')?.0).filter(|list| !list.is_empty())
    });
    lists.map(|list| list.split(", ").collect()).collect()
}

fn list_addresses(host: &Host) -> [String; 4] {
    CONTAINERS.map(|name| {
        let shown = host.get_container(name).sh("ip -o -4 address show eth1");
        let address = shown.split_whitespace().nth(3).unwrap();
        address.trim_end_matches("/24").to_owned()
    })
}

#[test]
fn a_batch_waits_once_for_the_lowest_free_addresses() {
    if !needs("macvlan") {
        return;
    }
    let host = on_lan();
    let batch = CONTAINERS.map(|name| attach_line(name, "auto")).concat();
    let run = run_with_file(&host, "batch", &batch).status(0);
    assert_eq!(list_waits(&run), [LOWEST_FREE], "{}", run.err);
    assert_eq!(list_addresses(&host), LOWEST_FREE);

    let repeat = run_with_file(&host, "batch", &batch).status(0);
    assert!(!repeat.err.contains("waited for probes"), "{}", repeat.err);
}

#[test]
fn a_shared_wait_still_refuses_a_used_address() {
    if !needs("macvlan") {
        return;
    }
    let host = on_lan();
    let lines = [("a", 20), ("b", 9), ("c", 21)]
        .map(|(name, last)| attach_line(name, &format!("192.168.7.{last}/24")));
    let run = run_with_file(&host, "batch", &lines.concat())
        .status(1)
        .stderr_has("192.168.7.9 is in use");
    assert_eq!(list_waits(&run), [["192.168.7.20", "192.168.7.21"]]);
}

#[test]
fn an_apply_waits_once_for_all_links() {
    if !needs("macvlan") {
        return;
    }
    let host = on_lan();
    host.sh("for n in 1 2; do ip link add br$n up type bridge && \
         ip link add up$n up master br$n type veth peer name far$n && ip link set far$n up; done");
    host.netpipe("network add two --bridge br2 --subnet 10.2.0.0/24").status(0);
    let file = "version: 1\nattachments:\n\
         \x20 netns:a: [{link: 'macvlan:eth0', network: lan, address: auto, ifname: eth1}]\n\
         \x20 netns:b: [{link: 'macvlan:eth0', network: lan, address: auto, ifname: eth1}]\n\
         \x20 netns:c: [{link: br1, address: 10.1.0.5/24, ifname: eth1}]\n\
         \x20 netns:d: [{link: br2, address: auto, ifname: eth1}]\n";
    let run = run_with_file(&host, "apply -f", file).status(0);

    let addresses = ["192.168.7.100", "192.168.7.102", "10.1.0.5", "10.2.0.1"];
    assert_eq!(list_waits(&run), [addresses], "{}", run.err);
    assert_eq!(list_addresses(&host), addresses);
}

#[test]
fn concurrent_commands_probe_different_addresses() {
    if !needs("macvlan") {
        return;
    }
    let host = on_lan();
    let children = CONTAINERS.map(|name| logged(&host, &attach_line(name, "auto")).spawn_piped());
    let runs =
        children.map(|child| RunOutput::wait(child, "attach", Duration::from_secs(60)).status(0));

    let addresses = list_addresses(&host);
    for (run, address) in runs.iter().zip(&addresses) {
        assert_eq!(list_waits(run), [[address.as_str()]], "{}", run.err);
    }
    assert_eq!(BTreeSet::from(addresses), BTreeSet::from(LOWEST_FREE.map(String::from)));
}

#[test]
fn a_killed_command_leaves_its_address_to_the_next() {
    if !needs("macvlan") {
        return;
    }
    let host = on_lan();
    logged(&host, &attach_line("a", "auto")).inject_fault("kill:1").run();
    host.netpipe("gc").status(0);
    host.netpipe(attach_line("b", "auto")).status(0).stdout_has("192.168.7.100/24");
}
