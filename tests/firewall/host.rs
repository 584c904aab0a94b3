//! Helpers: a private network namespace as the host, programs run in it, and Docker's chains.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::process::{Command, Output, Stdio};
use std::slice::from_ref;
use std::thread;

use netpipe_base::Result;
use netpipe_sys::firewall::{
    self, BridgeAcceptRule, FirewallBackend, IpFamily, IptablesChainName, IptablesFilterTable,
    IptablesSafeBridgeName,
};
use netpipe_sys::link::BridgeNfCallFlags;
use nix::sched::{CloneFlags, setns, unshare};

use crate::sysctls;

/// Runs a test in a new network namespace, on a temporary thread. The namespace ends with the thread.
pub fn run_in_new_netns(test: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let host = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("these tests need root");
            sysctls::reset_to_defaults();
            sh("ip link set lo up");
            test();
        });
        if let Err(panic) = host.join() {
            std::panic::resume_unwind(panic);
        }
    });
}

pub fn open_current_netns() -> File {
    File::open("/proc/thread-self/ns/net").unwrap()
}

/// Runs `work` on a new thread inside a namespace.
pub fn run_in_netns<T: Send>(namespace: &File, work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let thread = scope.spawn(|| {
            setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        });
        thread.join().unwrap()
    })
}

/// Runs a command of plain words in the calling thread's namespace.
pub fn try_sh(line: &str) -> Output {
    let mut words = line.split_whitespace();
    let program = words.next().unwrap();
    Command::new(program)
        .args(words)
        .stdin(Stdio::null())
        .env("LC_ALL", "C")
        .output()
        .unwrap_or_else(|error| panic!("cannot run `{line}`: {error}"))
}

/// Like `try_sh`, but asserts success, and returns stdout and stderr together.
pub fn sh(line: &str) -> String {
    let output = try_sh(line);
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(output.status.success(), "`{line}` failed: {}", text.concat());
    text.concat()
}

pub fn run_shell_script(script: &str) {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// A new namespace whose `eth0` is the peer of `link`.
fn behind(link: &str) -> File {
    let namespace = thread::scope(|scope| {
        let made = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            sysctls::reset_to_defaults();
            open_current_netns()
        });
        made.join().unwrap()
    });
    let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
    sh(&format!("ip link add {link} type veth peer name eth0"));
    sh(&format!("ip link set eth0 netns {path}"));
    namespace
}

/// A namespace at 10.N.0.2 and fd0N::2, for which the host, at .1 and ::1 on `link`, is the router.
pub fn create_routed_netns(link: &str, n: u8) -> File {
    let end = |link: &str, own: u8| {
        format!(
            "echo 0 >/proc/sys/net/ipv6/conf/{link}/accept_dad; ip link set {link} up; \
             ip addr add 10.{n}.0.{own}/24 dev {link}; ip addr add fd0{n}::{own}/64 dev {link} nodad"
        )
    };
    let namespace = behind(link);
    run_shell_script(&end(link, 1));
    run_in_netns(&namespace, || {
        run_shell_script(&end("eth0", 2));
        run_shell_script(&format!(
            "ip route add default via 10.{n}.0.1; ip route add default via fd0{n}::1"
        ));
    });
    for key in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        fs::write(format!("/proc/sys/net/{key}"), "1").unwrap();
    }
    namespace
}

/// Asserts whether a namespace's pings are answered: tried for 30 s if they should be, for 0.1 s if not.
pub fn assert_pings(from: &File, peers: &[&str], expected: bool) {
    let tries = if expected { 300 } else { 1 };
    for peer in peers {
        let ping = |_| try_sh(&format!("ping -n -q -c 1 -W 0.1 {peer}")).status.success();
        assert_eq!(run_in_netns(from, || (0..tries).any(ping)), expected, "{peer}");
    }
}

/// A netns that is a container: `eth0` wired to `bridge`, both families' addresses.
pub struct Container(File);

impl Container {
    pub fn new(bridge: &str, number: u8) -> Self {
        let namespace = behind(&format!("v{number}"));
        sh(&format!("ip link set v{number} master {bridge} up"));
        run_in_netns(&namespace, || {
            sh(&format!("ip addr add 10.9.0.{number}/24 dev eth0"));
            sh(&format!("ip -6 addr add fd09::{number}/64 dev eth0 nodad"));
            sh("ip link set eth0 up");
        });
        Self(namespace)
    }

    /// Whether an echo request comes back: tried for 3 s if it should, for 0.3 s if not.
    pub fn reaches(&self, family: IpFamily, number: u8, expected: bool) -> bool {
        let peer = match family {
            IpFamily::V4 => format!("10.9.0.{number}"),
            IpFamily::V6 => format!("fd09::{number}"),
        };
        let patience = if expected { "-i 0.05 -w 3" } else { "-W 0.3" };
        run_in_netns(&self.0, || {
            try_sh(&format!("ping -n -q -c 1 {patience} {peer}")).status.success()
        })
    }
}

/// Whether br_netfilter hands bridged packets to the family's filter, in this namespace.
pub fn set_bridge_netfilter(on: bool) {
    for name in ["bridge-nf-call-iptables", "bridge-nf-call-ip6tables"] {
        let value = if on { "1" } else { "0" };
        fs::write(format!("/proc/sys/net/bridge/{name}"), value).unwrap();
    }
}

/// Both families' programs of one flavour.
pub fn iptables_programs(backend: FirewallBackend) -> [&'static str; 2] {
    match backend {
        FirewallBackend::Nft => ["iptables-nft", "ip6tables-nft"],
        FirewallBackend::Legacy => ["iptables-legacy", "ip6tables-legacy"],
    }
}

/// Sets up the chains as dockerd 28 leaves them.
pub fn add_docker_chains(backend: FirewallBackend) {
    set_bridge_netfilter(true);
    for program in iptables_programs(backend) {
        for args in [
            "-N DOCKER-USER",
            "-A DOCKER-USER -j RETURN",
            "-N DOCKER-FORWARD",
            "-A DOCKER-FORWARD -i docker0 -j ACCEPT",
            "-A FORWARD -j DOCKER-USER",
            "-A FORWARD -j DOCKER-FORWARD",
            "-P FORWARD DROP",
        ] {
            sh(&format!("{program} -w 10 {args}"));
        }
    }
}

/// The rules of every table and family as both flavours of programs save them, without
/// counters and dates.
pub fn dump_rules() -> String {
    let mut text = sh("nft list ruleset");
    for program in ["iptables-nft-save", "ip6tables-nft-save"] {
        text += &sh(program);
    }
    let kept = text.lines().filter(|line| !line.starts_with("# "));
    let mut out = String::new();
    for line in kept {
        let line = line.split_once(" [").map_or(line, |(chain, _)| chain);
        let words: Vec<_> = line.split(' ').collect();
        let counter = words.windows(4).position(|w| w[0] == "packets" && w[2] == "bytes");
        let words = words.iter().enumerate();
        let plain = words.filter(|(at, _)| counter.is_none_or(|c| !(c..c + 4).contains(at)));
        out += &plain.map(|(_, word)| *word).collect::<Vec<_>>().join(" ");
        out.push('\n');
    }
    out
}

pub fn bridge_rule(
    family: IpFamily,
    backend: FirewallBackend,
    chain: IptablesChainName,
    bridge: &str,
) -> BridgeAcceptRule {
    let bridge = IptablesSafeBridgeName::new(bridge).unwrap();
    BridgeAcceptRule { family, backend, table: IptablesFilterTable::Filter, chain, bridge }
}

/// The rules that a bridge needs if its own bridge-nf-call flags are off.
pub fn needed_rules(bridge: &str) -> Result<Vec<BridgeAcceptRule>> {
    firewall::missing_bridge_accept_rules(bridge, BridgeNfCallFlags::default())
}

pub fn add_rule(rule: &BridgeAcceptRule) -> Result<()> {
    firewall::ensure_forward_accept_rules(from_ref(rule))
}

pub fn remove_rule(rule: &BridgeAcceptRule) -> Result<()> {
    firewall::remove_forward_accept_rules(from_ref(rule))
}

/// Whether the rule is there, with netpipe's mark.
pub fn is_rule_present(rule: &BridgeAcceptRule) -> Result<bool> {
    Ok(firewall::list_own_bridge_accept_rules(None)?.contains(rule))
}
