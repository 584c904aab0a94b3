//! netpipe's rule lets real packets pass between two containers on one bridge.

use netpipe_sys::firewall::{
    FirewallBackend, IpFamily, IptablesChainName, ensure_forward_accept_rules,
    list_own_bridge_accept_rules, remove_forward_accept_rules,
};

use crate::host::{
    Container, add_docker_chains, iptables_programs, needed_rules, run_in_new_netns,
    set_bridge_netfilter, sh,
};

/// Dropped before the rule, passed with it, dropped after; in both families.
fn round(backends: &[FirewallBackend]) {
    sh("ip link add br0 type bridge");
    sh("ip link set br0 up");
    set_bridge_netfilter(true);
    let (one, _two) = (Container::new("br0", 1), Container::new("br0", 2));
    let check = |expected: bool| {
        for family in IpFamily::ALL {
            assert_eq!(one.reaches(family, 2, expected), expected, "{family} {backends:?}");
        }
    };
    check(true);
    backends.iter().copied().for_each(add_docker_chains);
    check(false);
    let rules = needed_rules("br0").unwrap();
    assert_eq!(rules.len(), 2 * backends.len());
    ensure_forward_accept_rules(&rules).unwrap();
    check(true);
    remove_forward_accept_rules(&rules).unwrap();
    check(false);
}

#[test]
fn accept_rule_passes_bridged_traffic_under_docker_on_nf_tables() {
    run_in_new_netns(|| round(&[FirewallBackend::Nft]));
}

#[test]
fn accept_rule_passes_bridged_traffic_under_docker_on_legacy_tables() {
    run_in_new_netns(|| round(&[FirewallBackend::Legacy]));
}

#[test]
fn both_filters_at_once_need_a_rule_each() {
    run_in_new_netns(|| round(&[FirewallBackend::Nft, FirewallBackend::Legacy]));
}

/// Adds what is missing, as an attach or a repair does.
fn settle() {
    ensure_forward_accept_rules(&needed_rules("br0").unwrap()).unwrap();
    assert!(needed_rules("br0").unwrap().is_empty());
}

fn what_an_administrator_drops_stays_dropped(backend: FirewallBackend) {
    sh("ip link add br0 type bridge");
    sh("ip link set br0 up");
    let (one, _two) = (Container::new("br0", 1), Container::new("br0", 2));
    add_docker_chains(backend);
    settle();
    let [v4, v6] = iptables_programs(backend);
    let reach = |expected: bool| {
        for family in IpFamily::ALL {
            assert_eq!(one.reaches(family, 2, expected), expected, "{family}");
        }
    };
    reach(true);
    for rule in ["DOCKER-USER 1 -i br0 -o br0", "FORWARD 1 -i br+", "FORWARD 3 -o br0"] {
        sh(&format!("{v4} -w 10 -I {rule} -p icmp -j DROP"));
        sh(&format!("{v6} -w 10 -I {rule} -j DROP"));
        assert!(needed_rules("br0").unwrap().is_empty(), "{rule}");
        reach(false);
        let deleted = rule.replacen(" 1", "", 1).replacen(" 3", "", 1);
        sh(&format!("{v4} -w 10 -D {deleted} -p icmp -j DROP"));
        sh(&format!("{v6} -w 10 -D {deleted} -j DROP"));
        reach(true);
    }
    // A rule that is appended after netpipe's takes effect once netpipe's is last again.
    sh(&format!("{v4} -w 10 -A FORWARD -s 10.9.0.0/24 -j DROP"));
    sh(&format!("{v6} -w 10 -A FORWARD -s fd09::/64 -j REJECT"));
    assert_eq!(needed_rules("br0").unwrap().len(), 2);
    settle();
    assert_eq!(list_own_bridge_accept_rules(None).unwrap().len(), 2);
    reach(false);
}

#[test]
fn administrators_drop_rules_still_apply_on_nf_tables() {
    run_in_new_netns(|| what_an_administrator_drops_stays_dropped(FirewallBackend::Nft));
}

#[test]
fn administrators_drop_rules_still_apply_on_legacy_tables() {
    run_in_new_netns(|| what_an_administrator_drops_stays_dropped(FirewallBackend::Legacy));
}

#[test]
fn earlier_releases_rule_is_moved_behind_an_administrators_drop() {
    run_in_new_netns(|| {
        for backend in [FirewallBackend::Nft, FirewallBackend::Legacy] {
            add_docker_chains(backend);
            let earlier = "-i br0 -o br0 -m comment --comment netpipe:br0 -j ACCEPT";
            for program in iptables_programs(backend) {
                sh(&format!("{program} -w 10 -I DOCKER-USER {earlier}"));
            }
        }
        // No rule after netpipe's would stop the bridge's packets.
        assert!(needed_rules("br0").unwrap().is_empty());
        for backend in [FirewallBackend::Nft, FirewallBackend::Legacy] {
            for program in iptables_programs(backend) {
                sh(&format!("{program} -w 10 -I DOCKER-USER 2 -i br0 -j DROP"));
            }
        }
        settle();
        let rules = list_own_bridge_accept_rules(None).unwrap();
        assert_eq!(rules.len(), 4);
        assert!(rules.iter().all(|rule| rule.chain == IptablesChainName::Forward));
        remove_forward_accept_rules(&rules).unwrap();
        assert!(list_own_bridge_accept_rules(None).unwrap().is_empty());
    });
}
