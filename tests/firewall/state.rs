//! What `netpipe doctor` is told.

use netpipe::sys::firewall::{Backend, Family, Filter, ForwardState, Policy};

use crate::host::{docker_chains, on_a_new_host, set_bridge_netfilter, sh};

#[test]
fn an_empty_host_has_nothing_to_tell() {
    on_a_new_host(|| {
        set_bridge_netfilter(false);
        let state = ForwardState::read().unwrap();
        let families: Vec<_> = state.families.iter().map(|state| state.family).collect();
        assert_eq!(families, Family::ALL);
        for family in &state.families {
            assert!(!family.bridge_netfilter);
            assert!(family.filters.is_empty());
            assert_eq!(family.unread, None);
        }
    });
}

#[test]
fn dockers_chains_are_told_per_backend() {
    on_a_new_host(|| {
        docker_chains(Backend::Nft);
        sh("iptables-legacy -w 10 -P FORWARD ACCEPT");
        let state = ForwardState::read().unwrap();
        let nft = Filter {
            backend: Backend::Nft,
            forward_policy: Some(Policy::Drop),
            docker_user: true,
        };
        let legacy = Filter {
            backend: Backend::Legacy,
            forward_policy: Some(Policy::Accept),
            docker_user: false,
        };
        assert_eq!(state.families[0].filters, [nft.clone(), legacy]);
        assert_eq!(state.families[1].filters, [nft]);
        assert!(state.families.iter().all(|family| family.bridge_netfilter));
    });
}
