//! The rules that let subnets behind NAT pass a FORWARD chain whose policy drops.

use netpipe_sys::firewall::{
    FirewallBackend, MatchDirection, SubnetTrafficMatch, accept_rules_not_yet_installed,
    ensure_forward_accept_rules, list_own_bridge_accept_rules, list_own_nat_subnet_accept_rules,
    list_own_route_accept_rules, missing_nat_subnet_accept_rules, remove_forward_accept_rules,
};

use crate::host::{
    add_docker_chains, assert_pings, create_routed_netns, iptables_programs, run_in_new_netns,
    run_shell_script, sh,
};

fn flows() -> Vec<SubnetTrafficMatch> {
    let both = |(link, subnet): (&str, &str)| {
        MatchDirection::BOTH.map(|direction| SubnetTrafficMatch {
            link: link.to_owned(),
            subnet: subnet.parse().unwrap(),
            direction,
        })
    };
    let all = [("npr*", "10.1.0.0/18"), ("npr7", "fd01::/64"), ("br0", "10.7.0.0/24")];
    all.into_iter().flat_map(both).collect()
}

fn round(backend: FirewallBackend) {
    let (near, _far) = (create_routed_netns("npr7", 1), create_routed_netns("out0", 2));
    let reach = |expected| assert_pings(&near, &["10.2.0.2", "fd02::2"], expected);
    let missing = || missing_nat_subnet_accept_rules(&flows()).unwrap();
    assert_eq!(missing(), []);
    add_docker_chains(backend);
    reach(false);
    let rules = missing();
    assert_eq!((rules.len(), &accept_rules_not_yet_installed(&rules).unwrap()), (6, &rules));
    ensure_forward_accept_rules(&rules).unwrap();
    reach(true);

    let [v4, v6] = iptables_programs(backend);
    let own = "-s 10.1.0.0/18 -i npr+ -m comment --comment \"netpipe:nat:10.1.0.0/18\" -j ACCEPT";
    assert!(sh(&format!("{v4} -w 10 -S FORWARD")).contains(own));
    for program in [v4, v6] {
        run_shell_script(&format!(
            r#"saved=$({program}-save); echo "$saved" | {program}-restore -w 10"#
        ));
    }
    assert_eq!((missing(), &list_own_nat_subnet_accept_rules().unwrap()), (vec![], &rules));
    assert!(
        list_own_bridge_accept_rules(None).unwrap().is_empty()
            && list_own_route_accept_rules(None).unwrap().is_empty()
    );

    // A later drop rule for other links is no obstacle, but one for these links must come first.
    sh(&format!("{v4} -w 10 -A FORWARD -i eth+ -o eth+ -j DROP"));
    assert_eq!(missing(), []);
    sh(&format!("{v4} -w 10 -A FORWARD -i npr7 -o out0 -j DROP"));
    sh(&format!("{v6} -w 10 -A FORWARD -i np+ -o out0 -j DROP"));
    let misplaced = missing();
    assert_eq!((misplaced.len(), accept_rules_not_yet_installed(&misplaced).unwrap()), (2, vec![]));
    ensure_forward_accept_rules(&misplaced).unwrap();
    assert_eq!((missing(), &list_own_nat_subnet_accept_rules().unwrap()), (vec![], &rules));
    reach(false);
    remove_forward_accept_rules(&rules).unwrap();
    assert_eq!(list_own_nat_subnet_accept_rules().unwrap(), []);

    let mut bad = flows();
    bad[0].link = "-j".into();
    assert!(missing_nat_subnet_accept_rules(&bad).is_err());
}

#[test]
fn nat_subnets_pass_a_drop_policy_on_nf_tables() {
    run_in_new_netns(|| round(FirewallBackend::Nft));
}

#[test]
fn nat_subnets_pass_a_drop_policy_on_legacy_tables() {
    run_in_new_netns(|| round(FirewallBackend::Legacy));
}
