//! netpipe's rules in the legacy tables, through `iptables-legacy`.

use std::fs;
use std::slice::from_ref;

use netpipe_sys::firewall::{
    FirewallBackend, ForwardFilterState, IpFamily, IptablesChainName, list_own_bridge_accept_rules,
};

use crate::host::{
    add_docker_chains, add_rule, bridge_rule, is_rule_present, needed_rules, remove_rule,
    run_in_new_netns, set_bridge_netfilter, sh,
};

fn saved() -> String {
    sh("iptables-legacy -w 10 -S") + &sh("ip6tables-legacy -w 10 -S")
}

#[test]
fn rule_is_appended_once_and_removed_exactly() {
    run_in_new_netns(|| {
        add_docker_chains(FirewallBackend::Legacy);
        let before = saved();
        let wanted = IpFamily::ALL
            .map(|f| bridge_rule(f, FirewallBackend::Legacy, IptablesChainName::Forward, "br0"));
        assert_eq!(needed_rules("br0").unwrap(), wanted);
        for rule in wanted.iter().chain(&wanted) {
            add_rule(rule).unwrap();
            assert!(is_rule_present(rule).unwrap());
        }
        assert!(needed_rules("br0").unwrap().is_empty());
        assert_eq!(list_own_bridge_accept_rules(None).unwrap(), wanted);
        for program in ["iptables-legacy", "ip6tables-legacy"] {
            let chain = sh(&format!("{program} -w 10 -S FORWARD"));
            let ours = "-A FORWARD -i br0 -o br0 -m comment --comment \"netpipe:br0\" -j ACCEPT";
            assert_eq!(chain.lines().last(), Some(ours));
            assert_eq!(chain.matches("netpipe:br0").count(), 1);
        }
        for rule in &wanted {
            remove_rule(rule).unwrap();
        }
        assert_eq!(saved(), before);
    });
}

#[test]
fn rules_work_for_names_that_iptables_quotes() {
    run_in_new_netns(|| {
        add_docker_chains(FirewallBackend::Legacy);
        let before = saved();
        for name in ["a23456789012345", "br-é", "a\"b", "x'y\\z", "a+b"] {
            let ours = bridge_rule(
                IpFamily::V4,
                FirewallBackend::Legacy,
                IptablesChainName::Forward,
                name,
            );
            add_rule(&ours).unwrap();
            add_rule(&ours).unwrap();
            assert_eq!(list_own_bridge_accept_rules(Some(name)).unwrap(), from_ref(&ours));
            remove_rule(&ours).unwrap();
            assert_eq!(saved(), before);
        }
    });
}

#[test]
fn rule_is_needed_only_for_a_drop_policy() {
    run_in_new_netns(|| {
        set_bridge_netfilter(true);
        sh("ip6tables-legacy -w 10 -A FORWARD -i eth7 -j DROP");
        assert!(needed_rules("br0").unwrap().is_empty());
        sh("ip6tables-legacy -w 10 -P FORWARD DROP");
        let wanted =
            bridge_rule(IpFamily::V6, FirewallBackend::Legacy, IptablesChainName::Forward, "br0");
        assert_eq!(needed_rules("br0").unwrap(), from_ref(&wanted));
        add_rule(&wanted).unwrap();
        let chain = sh("ip6tables-legacy -w 10 -S FORWARD");
        assert!(chain.lines().last().unwrap().contains("netpipe:br0"), "{chain}");
    });
}

#[test]
fn reading_does_not_create_the_legacy_tables() {
    run_in_new_netns(|| {
        add_docker_chains(FirewallBackend::Nft);
        let names = || {
            ["ip_tables_names", "ip6_tables_names"]
                .map(|name| fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap())
                .concat()
        };
        assert_eq!(names(), "");
        needed_rules("br0").unwrap();
        list_own_bridge_accept_rules(None).unwrap();
        ForwardFilterState::read().unwrap();
        remove_rule(&bridge_rule(
            IpFamily::V4,
            FirewallBackend::Legacy,
            IptablesChainName::Forward,
            "br0",
        ))
        .unwrap();
        assert_eq!(names(), "");
    });
}
