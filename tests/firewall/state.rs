//! The firewall state that `netpipe doctor` reads.

use netpipe_sys::firewall::{
    ChainPolicy, FilterTableForwardPolicy, FirewallBackend, ForwardFilterState, IpFamily,
};

use crate::host::{add_docker_chains, run_in_new_netns, set_bridge_netfilter, sh};

#[test]
fn empty_host_reports_no_filters() {
    run_in_new_netns(|| {
        set_bridge_netfilter(false);
        let state = ForwardFilterState::read().unwrap();
        let families: Vec<_> = state.families.iter().map(|state| state.family).collect();
        assert_eq!(families, IpFamily::ALL);
        for family in &state.families {
            assert!(!family.bridge_netfilter);
            assert!(family.filters.is_empty());
            assert_eq!(family.unread, None);
        }
    });
}

#[test]
fn dockers_chains_are_reported_per_backend() {
    run_in_new_netns(|| {
        add_docker_chains(FirewallBackend::Nft);
        sh("iptables-legacy -w 10 -P FORWARD ACCEPT");
        let state = ForwardFilterState::read().unwrap();
        let nft = FilterTableForwardPolicy {
            backend: FirewallBackend::Nft,
            forward_policy: Some(ChainPolicy::Drop),
            docker_user: true,
        };
        let legacy = FilterTableForwardPolicy {
            backend: FirewallBackend::Legacy,
            forward_policy: Some(ChainPolicy::Accept),
            docker_user: false,
        };
        assert_eq!(state.families[0].filters, [nft.clone(), legacy]);
        assert_eq!(state.families[1].filters, [nft]);
        assert!(state.families.iter().all(|family| family.bridge_netfilter));
    });
}
