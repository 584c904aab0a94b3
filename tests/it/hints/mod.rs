//! The command that a hint or tip prints does what the user wanted.
//!
//! Each test runs the table of the same name in tests/hints/scenes. tests/hints/scene.bash has the
//! words that scenes are written with, and `rules::hints` finds the advice that no scene follows.

use crate::checkout;
use crate::compose_hooks::ScenarioPrograms;
use crate::docker::compose::project::COMPOSE_2_ENV_VAR;
use crate::docker::engine::skip_unless_docker_28;
use crate::support::needs;

fn run_table(table: &str, features: &[&str]) {
    let programs = ScenarioPrograms {
        netpipe: checkout::netpipe_binary().into(),
        compose: COMPOSE_2_ENV_VAR,
        downloads: &[],
    };
    if features.iter().all(|feature| needs(feature)) {
        programs.run_script("tests/hints/run.sh", &[table.into()]).status(0);
    }
}

macro_rules! table_tests {
    ($($table:ident needs $($feature:literal)+,)+) => {
        $(#[test]
        fn $table() {
            run_table(stringify!($table), &[$($feature),+]);
        })+
    };
}

table_tests! {
    attach needs "nftables" "macvlan" "tbf",
    bridges needs "nftables" "iptables" "vxlan" "ovs",
    docker needs "nftables" "vxlan",
    fabric needs "nftables" "vxlan",
    managers needs "nftables" "vxlan" "tbf",
    networks needs "nftables" "macvlan" "ovs",
    other_tools needs "nftables" "vxlan" "tbf",
    quorum needs "nftables" "vxlan",
    repairs needs "nftables" "vxlan" "tbf",
    setup needs "nftables" "macvlan" "vxlan",
    store needs "nftables" "vxlan",
    tips needs "nftables" "macvlan" "vxlan" "tbf" "ovs",
    trace needs "nftables" "macvlan",
    tunnels needs "nftables" "vxlan",
    vlans needs "vlan_filtering" "vlan" "gretap" "netem",
}

#[test]
fn docker_networks() {
    skip_unless_docker_28();
    run_table("docker_networks", &["nftables"]);
}
