//! Faults while traffic shaping is set and cleared.

use super::{Collected, Failed, Plan};
use crate::support::{Host, needs};

fn attached(host: &Host) {
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
}

fn clear(host: &Host) {
    host.netpipe("shape netns:blue eth1 --clear").status(0);
}

fn shape(host: &Host) {
    host.netpipe("shape netns:blue eth1 --rate 8mbit").status(0);
}

#[test]
fn setting_a_rate_survives_faults() {
    if !needs("tbf") {
        return;
    }
    Plan {
        setup: attached,
        command: "shape netns:blue eth1 --rate 8mbit",
        reset: clear,
        // Steps: record and step.
        least: 2,
        failed: Failed::Undone,
        collected: Collected::Recorded,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn changing_a_rate_survives_faults() {
    if !needs("tbf") {
        return;
    }
    Plan {
        setup: |host| {
            attached(host);
            shape(host);
        },
        command: "shape netns:blue eth1 --rate 4mbit --burst 20kb",
        reset: shape,
        least: 2,
        failed: Failed::Undone,
        collected: Collected::Recorded,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn clearing_a_rate_survives_faults() {
    if !needs("tbf") {
        return;
    }
    Plan {
        setup: |host| {
            attached(host);
            shape(host);
        },
        command: "shape netns:blue eth1 --clear",
        reset: shape,
        least: 2,
        failed: Failed::Undone,
        collected: Collected::Recorded,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn recreating_a_shaped_link_survives_faults() {
    if !needs("tbf") {
        return;
    }
    Plan {
        setup: |host| {
            attached(host);
            shape(host);
            host.sh("nsenter --net=/run/netns/blue ip link del eth1");
        },
        command: "check --repair",
        reset: |host| {
            host.sh("nsenter --net=/run/netns/blue ip link del eth1");
        },
        // Steps: reservation, pair, alias, shape, address, up, announce, commit.
        least: 8,
        failed: Failed::Undone,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn detach_of_a_shaped_link_survives_faults() {
    if !needs("tbf") {
        return;
    }
    Plan {
        setup: |host| {
            attached(host);
            shape(host);
        },
        command: "detach netns:blue",
        reset: |host| {
            host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
            shape(host);
        },
        least: 2,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}
