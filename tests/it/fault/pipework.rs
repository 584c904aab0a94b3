//! Faults in a pipework command.

use super::{Collected, Failed, Plan};
use crate::support::fixtures;

#[test]
fn pipework_with_an_off_subnet_gateway_survives_faults() {
    Plan {
        setup: |host| {
            fixtures::add_default_uplink(&host.add_container("blue"));
            fixtures::add_docker_firewall(host);
        },
        command: "pipework br0 netns:blue 10.0.0.5/24@10.9.0.1 U:web",
        reset: |host| {
            host.netpipe("detach netns:blue").status(0);
        },
        // Steps: bridge 3, rules, pair 2, address, up, the gateway's route, the old default route,
        // the new one, announcement, reservation and commit.
        least: 12,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}
