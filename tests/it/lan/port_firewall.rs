//! Firewall rules that name the interface whose addresses move.

use std::net::{TcpListener, TcpStream};

use crate::support::{Host, fixtures};

const ADD: &str = "bridge port add br0 eth0 --take-address";

fn host() -> Host {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.netpipe("bridge add br0").status(0);
    host
}

fn filter(host: &Host, hook: &str, rules: &str) {
    host.sh(&format!(
        "nft 'flush ruleset; table inet f {{ chain c {{ \
         type filter hook {hook} priority 0; {rules}; }}; }}'"
    ));
}

#[test]
fn a_move_that_changes_a_firewall_verdict_is_refused() {
    let host = host();
    let bound = ["[::]:22", "127.0.0.1:25"];
    let bind = || bound.map(|at| TcpListener::bind(at).unwrap());
    host.sh("ip link set lo up");
    let _listeners = host.namespaces().run(bind);
    let other = host.get_container("other");
    let connect = || TcpStream::connect("192.168.7.2:22").unwrap();
    let _client = other.namespaces().run(connect);
    for (hook, rules, said) in [
        ("input", "policy drop; iifname eth0 accept", "be cut off"),
        ("input", "iif eth0 drop", "be more open: chain `c` of"),
        ("output", "policy drop; oifname eth0 accept", "be cut off"),
        ("input", "iifname eth0 tcp dport 22 drop", "TCP port 22"),
        (
            "input",
            "policy drop; iifname eth0 ip saddr 192.168.7.9 accept",
            "from 192.168.7.9 to 192.168.7.2 on `br0` by its policy, but not on `eth0`",
        ),
    ] {
        filter(&host, hook, rules);
        let before = host.snapshot();
        host.netpipe(ADD).status(3).stderr_has(said);
        host.netpipe(format!("{ADD} --dry-run")).status(3);
        before.assert_same(&host.snapshot());
    }
    let rules = "policy drop; iifname eth0 tcp dport 25 drop; iifname { eth0, br0 } accept";
    filter(&host, "input", rules);
    host.netpipe(ADD).status(0);
    assert!(other.eventually_reaches("192.168.7.2"));
}

#[test]
fn no_firewall_allows_the_move_and_repair_restores_the_port() {
    let host = host();
    filter(&host, "input", "iifname eth0 drop");
    let file = host.directory().join("lan.yaml");
    let text = "{version: 1, bridges: {br0: {port: [{name: eth0, take-address: true}]}}}";
    std::fs::write(&file, text).unwrap();
    let apply = format!("apply -f {}", file.display());
    host.netpipe(apply.as_str()).status(1).stderr_has("--no-firewall");
    host.netpipe(format!("{ADD} --no-firewall")).status(0);
    host.netpipe(apply).status(0);
    host.sh("ip link set eth0 nomaster");
    host.netpipe("check --repair").status(0);
    host.sh("ip link show eth0 | grep 'master br0'");
}
