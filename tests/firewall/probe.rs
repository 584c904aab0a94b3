//! The probe's verdicts equal what the kernel does to packets, and its advice works.

use netpipe_sys::firewall::{
    FirewallBlockerAdvice, FirewallSimulator, FlowProtocol, IpFamily, SimulatedFlow,
};
use netpipe_sys::link::BridgeNfCallFlags;

use crate::host::{Container, run_in_new_netns, run_shell_script, set_bridge_netfilter, sh};

fn obstacles(flow: &SimulatedFlow) -> Vec<FirewallBlockerAdvice> {
    let mut probe = FirewallSimulator::open().unwrap();
    probe.find_blockers(flow, BridgeNfCallFlags::default()).unwrap()
}

const CLEAR: &str = "nft flush ruleset; iptables-legacy -w 10 -F; iptables-legacy -w 10 -X; \
    iptables-legacy -w 10 -P FORWARD ACCEPT; iptables-legacy -w 10 -P INPUT ACCEPT";

/// Other tests may hold the lock of the legacy tables, which all namespaces share.
fn run_fix(fix: &str) {
    run_shell_script(&fix.replace("tables-legacy ", "tables-legacy -w 10 "));
}

fn table(family: &str, hook: &str, policy: &str, rules: &str) -> String {
    format!(
        "nft 'table {family} mine {{ chain other {{ ; }}; chain base {{ \
         type filter hook {hook} priority 0; policy {policy}; {rules}; }}; }}'"
    )
}

#[test]
fn simulator_predicts_bridged_packets_and_its_fix_lets_them_pass() {
    let inet = |policy, rules| table("inet", "forward", policy, rules);
    let mut cases = vec![
        (inet("drop", "ct state established,related accept"), true),
        (inet("accept", "iif lo accept; counter reject"), true),
        (inet("drop", "iifname { br0, br1 } oifname \"br*\" accept"), false),
        (inet("drop", "iifname . oifname { br0 . br1 } accept"), true),
        (inet("drop", "iifname vmap { br0 : accept, br1 : drop }"), false),
        (inet("accept", "ct state vmap { new : drop }"), true),
        (inet("drop", "ip saddr { 9.0.0.0/8, 10.0.0.0/9 } accept"), false),
        (inet("drop", "ip saddr { 9.0.0.0/8, 11.0.0.0/9 } accept"), true),
        (inet("drop", "ip daddr != 10.0.0.0-10.99.0.0 accept"), true),
        (inet("drop", "goto other; accept"), true),
        (inet("drop", "jump other; limit rate 1000/second accept"), false),
        (table("bridge", "forward", "drop", "ether type arp accept"), true),
        (table("ip6", "forward", "drop", "counter"), false),
    ];
    for program in ["iptables-nft", "iptables-legacy -w 10"] {
        let rules = |first: &str| {
            format!("{program} -A FORWARD {first} -j ACCEPT; {program} -A FORWARD -j REJECT")
        };
        cases.extend([
            (rules("-m conntrack --ctstate RELATED,ESTABLISHED"), true),
            (rules("-m conntrack ! --ctstate INVALID"), false),
            (rules("-p icmp --icmp-type 3"), true),
            (rules("-i br+ -s 10.0.0.0/8"), false),
        ]);
    }
    run_in_new_netns(|| {
        sh("ip link add br0 type bridge");
        sh("ip link set br0 up");
        set_bridge_netfilter(true);
        let (one, _two) = (Container::new("br0", 1), Container::new("br0", 2));
        let ends = ["10.9.0.1", "10.9.0.2"].map(|ip| ip.parse().unwrap());
        let flow = SimulatedFlow {
            service: FlowProtocol::Ping,
            ..SimulatedFlow::new_bridged("br0", ends[0], ends[1])
        };
        for (rules, stops) in &cases {
            run_shell_script(&format!("{CLEAR}; {rules}"));
            let found = obstacles(&flow);
            assert_eq!(found.len(), usize::from(*stops), "{rules}: {found:?}");
            assert_eq!(one.reaches(IpFamily::V4, 2, !stops), !stops, "{rules}");
            for obstacle in found.iter().filter(|it| it.is_command) {
                run_fix(&obstacle.fix);
                assert_eq!(obstacles(&flow), [], "{rules}");
                assert!(one.reaches(IpFamily::V4, 2, true), "{rules}");
            }
        }
        run_shell_script(&format!("{CLEAR}; {}", cases[0].0));
        set_bridge_netfilter(false);
        assert_eq!(obstacles(&flow), []);
    });
}

#[test]
fn simulator_understands_every_port_match_syntax() {
    let inet = |rules| table("inet", "input", "drop", rules);
    let mut cases = vec![
        (inet("tcp dport 53 accept; udp dport { 50, 60-70 } accept"), true),
        (inet("udp dport { 7, 50-60 } accept"), false),
        (inet("fib daddr type != local accept"), true),
    ];
    for program in ["iptables-nft", "iptables-legacy -w 10"] {
        let rules =
            |rule: &str| format!("{program} -P INPUT DROP; {program} -A INPUT {rule} -j ACCEPT");
        cases.extend([
            (rules("-p udp -m multiport --dports 7,50:60"), false),
            (rules("-p udp -m multiport --dports 7,60:70,80"), true),
            (rules("-p udp --sport 53"), true),
            (rules("-m addrtype --dst-type LOCAL"), false),
            (rules("-m addrtype --dst-type BROADCAST"), true),
        ]);
    }
    run_in_new_netns(|| {
        let (from, to) = ("10.0.0.2".parse().unwrap(), "10.0.0.1".parse().unwrap());
        let flow = SimulatedFlow::new_to_host("DNS".into(), "br0", from, to, FlowProtocol::Dns);
        for (rules, stops) in &cases {
            run_shell_script(&format!("{CLEAR}; {rules}"));
            let found = obstacles(&flow);
            assert_eq!(found.len(), usize::from(*stops), "{rules}: {found:?}");
            for obstacle in &found {
                run_fix(&obstacle.fix);
            }
            assert_eq!(obstacles(&flow), [], "{rules}");
        }
    });
}

#[test]
fn only_a_drop_that_depends_on_a_connection_needs_tracking() {
    let inet = |policy, rules| table("inet", "forward", policy, rules);
    let mut cases = vec![
        (inet("drop", "ct state established accept; udp dport 53 accept"), true),
        (
            inet(
                "drop",
                "ct state vmap { established : accept, invalid : drop }; iifname br0 accept",
            ),
            false,
        ),
        (inet("accept", "ct mark 7 drop"), true),
        (inet("accept", "ct state new meta mark set 7; meta mark 7 drop"), true),
        (inet("drop", "udp dport 5060 accept"), true),
        (inet("accept", "udp dport 53 drop; udp dport 54 drop"), false),
        (table("ip", "prerouting", "accept", "ct state new drop"), true),
        (inet("accept", "ct state established accept; ip saddr vmap { 10.1.1.1 : drop }"), true),
        (inet("accept", "ip saddr 10.1.1.1 drop; ct state established accept"), false),
    ];
    let answers = "-m conntrack --ctstate RELATED,ESTABLISHED -j RETURN";
    for program in ["iptables-nft", "iptables-legacy -w 10"] {
        let rules = |first: &str, second: &str| {
            format!(
                "{program} -N USER; {program} -A FORWARD -j USER; {program} -A USER {first}; {program} -A USER {second}"
            )
        };
        cases.extend([
            (rules(answers, "-d 10.1.1.1 -p udp --dport 53 -j DROP"), true),
            (rules(answers, "-i eth0 -j DROP"), false),
            (rules(answers, "-m conntrack --ctstate INVALID -j DROP"), false),
            (rules("-i eth0 -j DROP", "-m state --state NEW -j REJECT"), true),
            (rules("-i br0 -o br0 -j ACCEPT", "-m state --state NEW -j REJECT"), false),
        ]);
    }
    run_in_new_netns(|| {
        for (rules, is_stateful) in &cases {
            run_shell_script(&format!("{CLEAR}; {rules}"));
            let found = FirewallSimulator::open()
                .unwrap()
                .is_conntrack_needed_by_bridge_rules("br0", IpFamily::V4);
            assert_eq!(found.unwrap(), *is_stateful, "{rules}");
        }
    });
}
