//! Docker's chains in nf_tables: what netpipe adds there, and how others see it.

use std::slice::from_ref;

use netpipe_sys::firewall::{
    FirewallBackend, IpFamily, IptablesChainName, list_own_bridge_accept_rules,
};

use crate::host::{
    add_docker_chains, add_rule, bridge_rule, dump_rules, is_rule_present, needed_rules,
    remove_rule, run_in_new_netns, set_bridge_netfilter, sh,
};

const LISTED: &str = "-A FORWARD -i br0 -o br0 -m comment --comment \"netpipe:br0\" -j ACCEPT";

#[test]
fn the_rule_goes_to_the_end_of_forward_in_both_families() {
    run_in_new_netns(|| {
        add_docker_chains(FirewallBackend::Nft);
        let wanted = IpFamily::ALL
            .map(|f| bridge_rule(f, FirewallBackend::Nft, IptablesChainName::Forward, "br0"));
        assert_eq!(needed_rules("br0").unwrap(), wanted);
        for rule in &wanted {
            assert!(!is_rule_present(rule).unwrap());
            add_rule(rule).unwrap();
            assert!(is_rule_present(rule).unwrap());
        }
        assert!(needed_rules("br0").unwrap().is_empty());
        assert_eq!(needed_rules("br1").unwrap().len(), 2);
        for program in ["iptables-nft", "ip6tables-nft"] {
            let chain = sh(&format!("{program} -S FORWARD"));
            let lines: Vec<_> = chain.lines().collect();
            let dockers = ["DOCKER-USER", "DOCKER-FORWARD"].map(|to| format!("-A FORWARD -j {to}"));
            assert_eq!(lines, ["-P FORWARD DROP", &dockers[0], &dockers[1], LISTED]);
        }
    });
}

#[test]
fn iptables_and_nft_still_work_on_the_table() {
    run_in_new_netns(|| {
        add_docker_chains(FirewallBackend::Nft);
        let ours =
            bridge_rule(IpFamily::V4, FirewallBackend::Nft, IptablesChainName::Forward, "br0");
        add_rule(&ours).unwrap();
        let listing = sh("iptables-nft -nvL");
        assert!(listing.contains("ACCEPT"), "{listing}");
        assert!(listing.contains("/* netpipe:br0 */"), "{listing}");
        assert!(!listing.contains("incompatible"), "{listing}");
        let nft = sh("nft list chain ip filter FORWARD");
        let line = "iifname \"br0\" oifname \"br0\" counter packets 0 bytes 0 accept \
                    comment \"netpipe:br0\"";
        assert!(nft.contains(line), "{nft}");
        assert!(sh("iptables-nft-save").contains(LISTED));
        // The command that netpipe prints deletes the rule if `-A` becomes `-D`.
        sh(&ours.to_string().replace("iptables -A", "iptables-nft -D"));
        assert!(!is_rule_present(&ours).unwrap());
        // The printed command creates the same rule.
        sh(&ours.to_string().replace("iptables ", "iptables-nft "));
        assert!(sh("iptables-nft -S").contains(LISTED));
    });
}

#[test]
fn a_saved_and_restored_table_keeps_the_mark() {
    run_in_new_netns(|| {
        add_docker_chains(FirewallBackend::Nft);
        let before = dump_rules();
        let ours =
            bridge_rule(IpFamily::V4, FirewallBackend::Nft, IptablesChainName::Forward, "br0");
        add_rule(&ours).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().display();
        sh(&format!("iptables-nft-save -f {path}"));
        sh(&format!("iptables-nft-restore {path}"));
        assert_eq!(list_own_bridge_accept_rules(None).unwrap(), from_ref(&ours));
        // `--noflush` doubles the rule; all copies are netpipe's.
        sh(&format!("iptables-nft-restore --noflush {path}"));
        remove_rule(&ours).unwrap();
        assert!(list_own_bridge_accept_rules(None).unwrap().is_empty());
        assert!(!dump_rules().contains("br0"));
        assert!(before.contains("DOCKER-USER"));
    });
}

#[test]
fn rule_is_needed_only_for_a_drop_policy() {
    run_in_new_netns(|| {
        set_bridge_netfilter(true);
        sh("iptables-nft -A FORWARD -i eth7 -j DROP");
        assert!(needed_rules("br0").unwrap().is_empty());
        sh("iptables-nft -P FORWARD DROP");
        let wanted =
            bridge_rule(IpFamily::V4, FirewallBackend::Nft, IptablesChainName::Forward, "br0");
        assert_eq!(needed_rules("br0").unwrap(), from_ref(&wanted));
        add_rule(&wanted).unwrap();
        let chain = sh("iptables-nft -S FORWARD");
        assert_eq!(chain.lines().last(), Some(LISTED));
        // If Docker starts later, netpipe adds no second rule.
        sh("iptables-nft -N DOCKER-USER");
        sh("iptables-nft -I FORWARD -j DOCKER-USER");
        assert!(needed_rules("br0").unwrap().is_empty());
        // Whatever is in DOCKER-USER must come first.
        sh("iptables-nft -D FORWARD -j DOCKER-USER");
        sh("iptables-nft -A FORWARD -j DOCKER-USER");
        assert_eq!(needed_rules("br0").unwrap(), from_ref(&wanted));
        add_rule(&wanted).unwrap();
        assert!(needed_rules("br0").unwrap().is_empty());
        sh("iptables-nft -P FORWARD ACCEPT");
        assert!(needed_rules("br1").unwrap().is_empty());
    });
}

#[test]
fn without_br_netfilter_or_chains_nothing_is_needed() {
    run_in_new_netns(|| {
        assert!(needed_rules("br0").unwrap().is_empty());
        add_docker_chains(FirewallBackend::Nft);
        set_bridge_netfilter(false);
        assert!(needed_rules("br0").unwrap().is_empty());
        // A bridge name that no rule can express matters only where a rule is needed.
        assert!(needed_rules("br+").unwrap().is_empty());
        std::fs::write("/proc/sys/net/bridge/bridge-nf-call-ip6tables", "1").unwrap();
        let wanted =
            bridge_rule(IpFamily::V6, FirewallBackend::Nft, IptablesChainName::Forward, "br0");
        assert_eq!(needed_rules("br0").unwrap(), [wanted]);
        assert!(needed_rules("br+").unwrap_err().to_string().contains("wildcard"));
    });
}

#[test]
fn rules_work_for_unusual_interface_names() {
    run_in_new_netns(|| {
        add_docker_chains(FirewallBackend::Nft);
        let before = dump_rules();
        for name in ["b", "a23456789012345", "br-é", "a\"b", "x'y\\z"] {
            let ours =
                bridge_rule(IpFamily::V6, FirewallBackend::Nft, IptablesChainName::Forward, name);
            add_rule(&ours).unwrap();
            assert_eq!(list_own_bridge_accept_rules(Some(name)).unwrap(), from_ref(&ours));
            assert!(!sh("ip6tables-nft -S").contains("incompatible"));
            remove_rule(&ours).unwrap();
        }
        assert_eq!(dump_rules(), before);
    });
}
