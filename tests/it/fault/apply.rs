//! Faults in `apply`: a target gets all of its attachments or none, and repeating a killed `apply`
//! completes it.

use super::{Collected, Failed, Plan};
use crate::support::Host;

/// Writes a file into the host's private /run.
fn write(host: &Host, name: &str, text: &str) {
    let path = format!("/run/{name}");
    host.namespaces().run(|| std::fs::write(path, text).unwrap());
}

fn scene(host: &Host, file: &str) {
    host.add_container("blue");
    write(host, "t.yaml", &format!("version: 1\nname: shop\n{file}"));
    write(host, "none.yaml", "version: 1\nname: shop\n");
    // Create the store first, so that it exists in both snapshots.
    host.netpipe("network add other --subnet 10.99.0.0/24").status(0);
}

fn prune(host: &Host) {
    host.netpipe("apply -f /run/none.yaml --prune").status(0);
}

const APPLY: &str = "apply -f /run/t.yaml";

#[test]
fn apply_of_links_in_one_batch_survives_faults() {
    Plan {
        setup: |host| {
            scene(
                host,
                "attachments:\n  netns:blue:\n    - {link: br0, address: [10.0.0.5/24, fd00::5/64], \
                 ifname: eth1}\n    - {link: br0, address: 10.0.1.5/24@10.0.1.1, ifname: eth2}\n",
            );
            host.netpipe("bridge add br0").status(0);
        },
        command: APPLY,
        reset: prune,
        // Steps: reservation, and for each link pair, mark, router's advertisements, address, up,
        // announcement; a second address and a default route.
        least: 14,
        failed: Failed::Undone,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn apply_of_links_one_by_one_survives_faults() {
    Plan {
        setup: |host| {
            scene(
                host,
                "attachments:\n  netns:blue:\n    - {link: br0, address: 10.0.0.5/24, ifname: eth1}\n    \
                 - {link: br1, address: auto, subnet: 10.0.1.0/24, ifname: eth2}\n",
            );
        },
        command: APPLY,
        reset: prune,
        least: 18,
        failed: Failed::Undone,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn apply_of_changed_links_survives_faults() {
    Plan {
        setup: |host| {
            scene(
                host,
                "attachments:\n  netns:blue:\n    - {link: br0, address: [10.0.0.5/24, 10.0.0.6/24], \
                 ifname: eth1}\n    - {link: br0, address: 10.0.1.5/24, ifname: eth2, mac: \"02:00:00:00:00:99\"}\n    \
                 - {link: br0, address: 10.0.2.5/24, ifname: eth3}\n",
            );
            write(
                host,
                "before.yaml",
                "version: 1\nname: shop\nattachments:\n  netns:blue:\n    - {link: br0, address: \
                 10.0.0.5/24, ifname: eth1}\n    - {link: br0, address: 10.0.1.5/24, ifname: eth2}\n",
            );
            host.netpipe("bridge add br0").status(0);
            host.netpipe("apply -f /run/before.yaml").status(0);
        },
        command: APPLY,
        reset: |host| {
            prune(host);
            host.netpipe("apply -f /run/before.yaml").status(0);
        },
        least: 15,
        failed: Failed::Undone,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_faults_at(&[1, 2, 3, 5, 8, 11, 14, 17, 19]);
}

#[test]
fn apply_of_a_bridge_survives_faults() {
    Plan {
        setup: |host| scene(host, "bridges:\n  br0: {address: 10.0.0.1/24, mtu: 1400}\n"),
        command: APPLY,
        reset: prune,
        least: 5,
        failed: Failed::Undone,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn killed_prune_is_completed_by_the_next_one() {
    let host = Host::new();
    scene(
        &host,
        "networks: {lab: {subnet: 10.0.0.0/24, bridge: br0}, spare: {subnet: 10.0.9.0/24}}\n\
         bridges: {br1: {}, br0: {address: \
         10.0.0.1/24}}\nattachments:\n  netns:blue:\n    - {link: \"net:lab\", address: auto, ifname: \
         eth1}\n    - {link: br0, address: 10.0.1.5/24, ifname: eth2}\n  netns:red: \
         [{link: br0, address: 10.0.1.6/24}]\n",
    );
    host.add_container("red");
    let before = host.snapshot();
    for nth in 1.. {
        host.netpipe(APPLY).status(0);
        let run = host
            .command("apply -f /run/none.yaml --prune")
            .inject_fault(&format!("kill:{nth}"))
            .run();
        if run.code() == Some(0) {
            assert!(nth > 5, "only {nth} points");
            return;
        }
        run.assert_killed();
        prune(&host);
        host.netpipe("gc").status(0);
        before.assert_same(&host.snapshot());
    }
}
