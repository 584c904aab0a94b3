//! Commands on one NIC wait for each other, by whichever name they call it.

use std::time::Duration;

use super::nic_scene::setup_host_with_nic;
use crate::commands::gc_races::{
    remove_matching_keys, run_gc_racing_with_write, wait_until_blocked_on_lock,
};
use crate::support::{Host, RunOutput, lock, needs};

/// Asserts that a command blocks on the NIC's lock, then releases the lock and returns the result.
#[track_caller]
fn waits(host: &Host, words: &str, nic: &str) -> RunOutput {
    let held = lock::acquire(host, "bridge", nic);
    let mut child = host.command(words).spawn_piped();
    wait_until_blocked_on_lock(&mut child, "bridge", nic);
    drop(held);
    RunOutput::wait(child, words, Duration::from_secs(60))
}

#[test]
fn commands_on_a_vlan_link_wait_for_its_nics_lock() {
    if !needs("vlan") {
        return;
    }
    let (host, _lan) = setup_host_with_nic();
    host.add_container("blue");
    host.sh("ip link add link nic0 name tenth type vlan id 10 && ip link set tenth up");
    let before = host.snapshot();
    waits(&host, "attach netns:blue tenth 10.0.0.5/24", "nic0").status(0);
    waits(&host, "detach netns:blue", "nic0").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn gc_keeps_a_vlan_with_a_truncated_name_during_an_attach() {
    if !needs("vlan") {
        return;
    }
    let (host, nic) = (Host::new(), "enp0s31f6u1u2");
    host.add_container("blue");
    host.sh(&format!("ip link add {nic} type veth peer name far0 && ip link set {nic} up"));
    host.netpipe(format!("attach netns:blue {nic} none --vlan 10")).status(0);
    let before = host.snapshot();
    // Simulate an attach that has inspected the NIC, but not written its record yet.
    let pairs = remove_matching_keys(&host, &["/attachments/", "/users/"]);
    run_gc_racing_with_write(&host, &pairs, "bridge", nic).status(0).stdout("nothing to collect\n");
    before.assert_same(&host.snapshot());
}
