//! Detects kernel features, so that tests can skip themselves.

use super::{Host, Namespaces, TestCommand};
use crate::checkout;

/// Probes the kernel for a feature: `br_netfilter`, `iptables`, `nftables`, `vlan_filtering`,
/// `spare_cards`, or a kind of link such as `macvlan`. On `false`, the test must return at once.
/// The skip is recorded in the file that NETPIPE_TEST_SKIPS names, because the test has to run
/// elsewhere then.
pub fn needs(feature: &str) -> bool {
    let has = has_feature(feature);
    if !has {
        record_skipped_test(feature);
    }
    has
}

/// The opposite of [`needs`], for a test of the message about a missing feature.
pub fn needs_no(feature: &str) -> bool {
    let has = has_feature(feature);
    if has {
        checkout::record_skip_reason("absence", feature);
    }
    !has
}

/// Whether the kernel has a feature, for a test that proves the same thing either way.
pub fn has_feature(feature: &str) -> bool {
    // Only the emulated machine has NICs that a test may move.
    if feature == "spare_cards" {
        let has = std::env::var_os("NETPIPE_TEST_CARDS").is_some();
        if !has {
            record_skipped_test(feature);
        }
        return has;
    }
    // Only in scripts/vm may a test set the clock.
    if feature == "own_clock" {
        return std::env::var_os("NETPIPE_TEST_GUEST").is_some();
    }
    if feature == "cgroup_v1" {
        let host = Host::new();
        let mount = "mkdir /run/devices && mount -t cgroup -o devices none /run/devices";
        return host.try_sh(mount).code() == Some(0);
    }
    let place = Namespaces::new_container();
    let question = match feature {
        "iptables" => IPTABLES_PROBE_COMMAND.into(),
        "nftables" => "nft add table inet probe0".into(),
        "nftables_netdev" => {
            "nft 'table netdev t { chain c { type filter hook ingress device lo priority 0; }; }'"
                .into()
        }
        // br_netfilter has no effect without firewall rules.
        "br_netfilter" => {
            format!(
                "test -e /proc/sys/net/bridge/bridge-nf-call-iptables && {IPTABLES_PROBE_COMMAND}"
            )
        }
        // ovs-vswitchd switches in userspace if the kernel cannot.
        "ovs" => "command -v ovs-vswitchd".into(),
        // The kernel's datapath, which ovs-vswitchd does not need.
        "openvswitch" => "test -d /sys/module/openvswitch".into(),
        // A kernel without VLAN filtering accepts the option and ignores it.
        "vlan_filtering" => "ip link add probe0 type bridge vlan_filtering 1 && \
             ip -d link show probe0 | grep -q 'vlan_filtering 1'"
            .into(),
        // Some kinds need a parent link. Tunnels need an endpoint, or they would collide with the
        // kernel's fallback device.
        "macvlan" | "ipvlan" => {
            format!(
                "{CREATE_PARENT_COMMAND} && ip link add link parent0 name probe0 type {feature}"
            )
        }
        "vlan" => format!(
            "{CREATE_PARENT_COMMAND} && ip link add link parent0 name probe0 type vlan id 2"
        ),
        "802.1ad" => {
            format!(
                "{CREATE_PARENT_COMMAND} && ip link add link parent0 name probe0 type vlan proto 802.1ad id 2"
            )
        }
        "gre" | "gretap" => format!("ip link add probe0 type {feature} remote 127.0.0.1"),
        "ip6gre" | "ip6gretap" => format!("ip link add probe0 type {feature} remote ::1"),
        "vxlan" => "ip link add probe0 type vxlan id 2 dstport 4789".into(),
        "geneve" => "ip link add probe0 type geneve id 2 remote 127.0.0.1".into(),
        // Linux 6.17 added a forwarding sysctl for each link.
        "global_ipv6_switch" => "! test -e /proc/sys/net/ipv6/conf/all/force_forwarding".into(),
        "tun" => "ip tuntap add probe0 mode tun".into(),
        "vrf" => "ip link add probe0 type vrf table 10".into(),
        "tbf" => "tc qdisc add dev lo root tbf rate 1mbit burst 10kb latency 50ms".into(),
        "fq_codel" => "tc qdisc add dev lo root fq_codel".into(),
        "netem" => "tc qdisc add dev lo root netem delay 1ms".into(),
        kind => format!("ip link add probe0 type {kind}"),
    };
    let answer = TestCommand::new(&place, "sh", ["-c", question.as_str()]).run();
    answer.code() == Some(0)
}

const CREATE_PARENT_COMMAND: &str = "ip link add parent0 type veth peer name parent1";

const IPTABLES_PROBE_COMMAND: &str = "iptables -N probe0 && ip6tables -N probe0";

fn record_skipped_test(feature: &str) {
    let thread = std::thread::current();
    let test = thread.name().expect("a test's thread has its name");
    eprintln!("skipped: {test} needs {feature}");
    checkout::record_skip_reason(test, feature);
}
