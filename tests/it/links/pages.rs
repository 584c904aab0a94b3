//! Runs the documentation's examples for each kind of link that the kernel supports.

use crate::checkout::require_env_var;
use crate::docs::scenes::run_page_script;
use crate::docs::{list_page_features, run_feature_examples};
use crate::support::needs;

/// Defines a test for each page and feature, and one that checks that none is missing.
macro_rules! features {
    ($($test:ident: $page:literal $feature:literal),* $(,)?) => {
        $(#[test]
        fn $test() {
            if needs($feature) {
                run_feature_examples($page, $feature);
            }
        })*

        #[test]
        fn every_feature_of_a_page_has_its_test() {
            let known = [$(($page, $feature)),*];
            let known = known.map(|(page, feature)| (page.to_owned(), feature.to_owned()));
            assert_eq!(list_page_features(), known.into());
        }
    };
}

features! {
    firewall: "docs/firewall.md" "vxlan",
    lan: "docs/lan.md" "bridge",
    tenants: "docs/tenants.md" "iptables",
    topology: "docs/topology.md" "vxlan",
    troubleshooting: "docs/troubleshooting.md" "iptables",
    tunnel_gre: "docs/tunnel.md" "gre",
}

#[test]
fn sh_blocks_for_several_hosts_run() {
    if needs("vxlan") && needs("nftables") {
        run_page_script("hosts.sh");
    }
}

#[test]
fn sh_blocks_for_vlans_gre_and_netem_run() {
    if needs("vlan_filtering") && needs("vlan") && needs("gretap") && needs("netem") {
        run_page_script("links.sh");
    }
}

#[test]
fn sh_block_for_a_tenant_on_a_trunk_runs() {
    if needs("vlan_filtering") && needs("vlan") && needs("nftables") {
        run_page_script("trunk.sh");
    }
}

/// Without nftables, the scene leaves out port security and DNS.
#[test]
fn the_site_of_a_trunk_survives_an_update_and_a_reboot() {
    require_env_var("NETPIPE_TEST_COMPOSE");
    if needs("vlan_filtering") && needs("gretap") {
        run_page_script("trunk-site.sh");
    }
}

#[test]
fn the_site_carries_fragments_and_ipv6_with_br_netfilter() {
    require_env_var("NETPIPE_TEST_COMPOSE");
    if needs("vlan_filtering") && needs("gretap") && needs("br_netfilter") {
        run_page_script("trunk-site-beside-docker.sh");
    }
}

#[test]
fn the_site_raises_no_alarm_during_ordinary_work() {
    require_env_var("NETPIPE_TEST_COMPOSE");
    if needs("vlan_filtering") && needs("gretap") {
        run_page_script("trunk-site-alarms.sh");
    }
}

#[test]
fn the_site_lasts_for_years() {
    require_env_var("NETPIPE_TEST_COMPOSE");
    if needs("own_clock") && needs("nftables") {
        run_page_script("site-years.sh");
    }
}

#[test]
fn the_site_of_the_guide_runs_as_in_the_demo() {
    require_env_var("NETPIPE_TEST_COMPOSE");
    if needs("vlan_filtering") && needs("gre") && needs("nftables") {
        run_page_script("site.sh");
    }
}
