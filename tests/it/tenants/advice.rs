//! The commands that netpipe prints open a firewall for its networks, and for nothing else.

use super::site::{TenantFixture, publish_tcp_udp_args};
use crate::support::needs;

/// The administrator's own rules block one destination for everybody, and all ports for one client.
const IPTABLES: &str =
    "for net in 'ip 192.168.7.9 192.168.8.9' 'ip6 fd00:192:168:7::9 fd00:192:168:8::9'; do
    set -- $net; ipt=\"$1tables-$backend -w\"
    $ipt -N DOCKER-USER; $ipt -N refuse; $ipt -A refuse -j REJECT
    $ipt -A FORWARD -j DOCKER-USER; $ipt -A DOCKER-USER -d $2 -m conntrack --ctstate NEW -j refuse
    $ipt -A FORWARD -s $3 -j DROP; $ipt $end
    done";

const NFTABLES: &str =
    "nft \"table inet mine { chain crossing { type filter hook forward priority 0; policy drop
    ct state new ip daddr 192.168.7.9 reject; ct state new ip6 daddr fd00:192:168:7::9 reject
    ip saddr 192.168.8.9 drop; ip6 saddr vmap { fd00:192:168:8::9 : drop }; $end; }; }\"";

/// Other tests may hold the lock of the legacy tables.
fn run(site: &TenantFixture, fix: &str) {
    site.host.sh(&fix.replace("-legacy ", "-legacy -w "));
}

fn is_followed(variables: &str, rules: &str) {
    if !needs("iptables") {
        return;
    }
    let mut site = TenantFixture::new();
    site.host.sh(&format!(
        "set -e; {variables}; {rules}
        cd /proc/sys/net; echo 1 >ipv4/ip_forward; echo 1 >ipv6/conf/all/forwarding"
    ));
    for network in [
        "shop --tenant acme --subnet 10.1.0.0/24 --subnet fd00:10:1::/64",
        "lan --bridge br0 --nat --subnet 10.5.0.0/24 --subnet fd00:10:5::/64",
    ] {
        let said = site.host.netpipe(format!("network add {network}")).status(0).err;
        for (_, fix) in said.lines().filter_map(|it| it.split_once("run: ")) {
            run(&site, fix);
        }
    }
    site.attach("a1", "shop", "10.1.0.5", &publish_tcp_udp_args("8080:80"));
    site.attach("n1", "lan", "10.5.0.5", &publish_tcp_udp_args("8081:80"));
    site.assert_reachability(
        "a1 203.0.113.1:80 far
        n1 203.0.113.1:80 far
        far 192.168.7.2:8080 a1
        far 192.168.7.2:8081 n1
        a1 192.168.7.9:80 -
        n1 192.168.7.9:80 -
        side 192.168.8.2:8080 -
        side 192.168.8.2:8081 -
        far 10.5.0.5:80 -
        far 192.168.8.9:80 -",
    );
    let _agent = crate::converge::agent::Agent::start_settled(&site.host);
    // The previous step added a bridge, for which `status` now prints a rule.
    let said = site.host.netpipe("status").out;
    let fixes = said.lines().filter_map(|it| it.strip_prefix("  fix: "));
    for fix in fixes.filter(|it| it.contains("br-mark")) {
        run(&site, fix);
    }
    let said = site.host.netpipe("status").status(0).out;
    assert!(!said.contains("chain"), "{said}");
}

#[test]
fn advice_opens_an_iptables_chain_with_a_final_reject() {
    is_followed("backend=nft end='-A FORWARD -j REJECT'", IPTABLES);
}

#[test]
fn advice_opens_a_legacy_chain_with_a_shared_final_jump() {
    is_followed("backend=legacy end='-A FORWARD -j refuse'", IPTABLES);
}

#[test]
fn advised_rule_at_the_chains_head_does_not_shift_those_at_its_end() {
    let rules = format!(
        "{IPTABLES}; iptables-nft -I FORWARD 2 -i npr+ -j DROP; ip6tables-nft -I FORWARD 2 -i npr+ -j DROP"
    );
    is_followed("backend=nft end='-A FORWARD -j REJECT'", &rules);
}

#[test]
fn advice_opens_an_iptables_chain_with_a_drop_policy() {
    is_followed("backend=nft end='-P FORWARD DROP'", IPTABLES);
}

#[test]
fn advice_opens_an_nftables_chain_with_a_drop_policy_or_final_reject() {
    is_followed("end=counter", NFTABLES);
    is_followed("end=reject", NFTABLES);
}

#[test]
fn attach_warns_of_a_rule_that_misses_a_port_despite_a_final_reject() {
    if !needs("nftables") {
        return;
    }
    let mut site = TenantFixture::new();
    site.host.sh("nft 'table inet mine { chain crossing { type filter hook forward priority 0
        ct state established accept; iifname \"npr*\" accept; tcp dport 5432 drop; ct status dnat accept; reject; }; }'");
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.start_container("db");
    site.host
        .netpipe("attach netns:db net:shop -p 15432:5432")
        .stderr_has("crossing")
        .stderr_has("15432");
}
