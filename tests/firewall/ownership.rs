//! netpipe adds its firewall rule once, and removes only its own.

use std::slice::from_ref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use netpipe_sys::firewall::{
    FirewallBackend, IpFamily, IptablesChainName, ensure_forward_accept_rules,
    list_own_bridge_accept_rules, remove_forward_accept_rules,
};

use crate::host::{
    add_docker_chains, add_rule, bridge_rule, dump_rules, iptables_programs, is_rule_present,
    needed_rules, open_current_netns, remove_rule, run_in_netns, run_in_new_netns, sh,
};

#[test]
fn removing_leaves_the_rules_as_they_were() {
    run_in_new_netns(|| {
        add_docker_chains(FirewallBackend::Nft);
        sh("nft add table inet mine");
        sh("iptables-nft -I DOCKER-USER -i br0 -o eth0 -j DROP");
        let before = dump_rules();
        let rules: Vec<_> = ["br0", "br1"].iter().flat_map(|b| needed_rules(b).unwrap()).collect();
        assert_eq!(rules.len(), 4);
        ensure_forward_accept_rules(&[rules.clone(), rules.clone()].concat()).unwrap();
        assert_ne!(dump_rules(), before);
        assert_eq!(list_own_bridge_accept_rules(Some("br1")).unwrap().len(), 2);
        assert_eq!(list_own_bridge_accept_rules(None).unwrap().len(), 4);
        remove_forward_accept_rules(&rules).unwrap();
        assert_eq!(dump_rules(), before);
    });
}

#[test]
fn adding_twice_makes_one_rule() {
    run_in_new_netns(|| {
        add_docker_chains(FirewallBackend::Nft);
        let ours =
            bridge_rule(IpFamily::V4, FirewallBackend::Nft, IptablesChainName::Forward, "br0");
        add_rule(&ours).unwrap();
        let once = dump_rules();
        add_rule(&ours).unwrap();
        assert_eq!(dump_rules(), once);
    });
}

#[test]
fn eight_concurrent_adds_create_one_rule() {
    run_in_new_netns(|| {
        add_docker_chains(FirewallBackend::Nft);
        let ours =
            bridge_rule(IpFamily::V4, FirewallBackend::Nft, IptablesChainName::Forward, "br0");
        let (host, busy) = (open_current_netns(), AtomicBool::new(true));
        thread::scope(|scope| {
            // Another program changes the rules meanwhile.
            let other = scope.spawn(|| {
                run_in_netns(&host, || {
                    while busy.load(Ordering::Relaxed) {
                        sh("iptables-nft -A DOCKER-FORWARD -i eth7 -j DROP");
                    }
                });
            });
            for _ in 0..20 {
                thread::scope(|adders| {
                    for _ in 0..8 {
                        adders.spawn(|| run_in_netns(&host, || add_rule(&ours).unwrap()));
                    }
                });
                let chain = sh("iptables-nft -S FORWARD");
                assert_eq!(chain.matches("netpipe:br0").count(), 1, "{chain}");
                remove_rule(&ours).unwrap();
                assert!(!is_rule_present(&ours).unwrap());
            }
            busy.store(false, Ordering::Relaxed);
            other.join().unwrap();
        });
    });
}

#[test]
fn rules_that_only_look_like_netpipes_stay() {
    run_in_new_netns(|| {
        for backend in [FirewallBackend::Nft, FirewallBackend::Legacy] {
            add_docker_chains(backend);
            let [program, _] = iptables_programs(backend);
            let ours = bridge_rule(IpFamily::V4, backend, IptablesChainName::Forward, "br0");
            for foreign in [
                "-i br0 -o br0 -j ACCEPT",
                "-i br0 -o br0 -m comment --comment mine -j ACCEPT",
                "-i br0 -o br0 -m comment --comment netpipe:br -j ACCEPT",
                "-i br0 -o br0 -m comment --comment netpipe:br01 -j ACCEPT",
                "-i br0 -o br1 -m comment --comment netpipe:br0 -j ACCEPT",
                "-i br+ -o br+ -m comment --comment netpipe:br0 -j ACCEPT",
                "-i br0 ! -o br0 -m comment --comment netpipe:br0 -j ACCEPT",
                "-i br0 -o br0 -m comment --comment netpipe:br0 -j DROP",
                "-i br0 -o br0 -m comment --comment netpipe:br0",
                "-i br0 -o br0 -p tcp -m comment --comment netpipe:br0 -j ACCEPT",
                "-i br0 -o br0 -s 10.0.0.1 -m comment --comment netpipe:br0 -j ACCEPT",
                "-i br0 -m comment --comment netpipe:br0 -j ACCEPT",
            ] {
                sh(&format!("{program} -w 10 -I DOCKER-USER {foreign}"));
            }
            sh(&format!("{program} -w 10 -I FORWARD -i br0 -o br0 -j ACCEPT"));
            let before = sh(&format!("{program} -w 10 -S"));
            assert!(list_own_bridge_accept_rules(None).unwrap().is_empty());
            remove_rule(&ours).unwrap();
            assert!(needed_rules("br0").unwrap().contains(&ours));
            add_rule(&ours).unwrap();
            assert_eq!(list_own_bridge_accept_rules(None).unwrap(), from_ref(&ours));
            remove_rule(&ours).unwrap();
            assert_eq!(sh(&format!("{program} -w 10 -S")), before);
        }
    });
}

#[test]
fn removing_a_missing_rule_succeeds() {
    run_in_new_netns(|| {
        let everywhere = |check: &dyn Fn(&netpipe_sys::firewall::BridgeAcceptRule)| {
            for backend in [FirewallBackend::Nft, FirewallBackend::Legacy] {
                for (family, chain) in IpFamily::ALL.into_iter().zip(IptablesChainName::ALL) {
                    check(&bridge_rule(family, backend, chain, "br0"));
                }
            }
        };
        everywhere(&|rule| {
            remove_rule(rule).unwrap();
            assert!(!is_rule_present(rule).unwrap());
        });
        sh("iptables-nft -P FORWARD DROP");
        everywhere(&|rule| remove_rule(rule).unwrap());
        add_docker_chains(FirewallBackend::Legacy);
        everywhere(&|rule| remove_rule(rule).unwrap());
    });
}

#[test]
fn adding_to_a_missing_chain_fails_with_a_hint() {
    run_in_new_netns(|| {
        let ours =
            bridge_rule(IpFamily::V4, FirewallBackend::Nft, IptablesChainName::Forward, "br0");
        let error = add_rule(&ours).unwrap_err();
        assert!(error.to_string().contains("iptables -A FORWARD -i br0"), "{error}");
        assert!(error.to_string().contains("No such file or directory"), "{error}");
        assert!(error.hints()[0].contains("no longer exists"), "{:?}", error.hints());
    });
}
