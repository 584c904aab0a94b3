//! Injects a fault at every point of link operations, and checks what remains. A short version of
//! the `fault` tests, for slow emulated kernels.

use super::nic_scene::setup_host_with_nic;
use crate::support::{Container, Host, needs};

/// The state to compare: the links and routes of the host and of the target, and the records.
fn seen(host: &Host, blue: &Container) -> (String, String, Vec<String>) {
    // The kernel updates a link's operational state asynchronously, so it is left out.
    let all = "ip -o -d link | sed 's/^[0-9]*: //; s/ promiscuity [0-9]*//; s/[<].*[>]//; \
         s/ state [A-Z]*//; s/@if[0-9]*//; s/ numtxqueues .*alias/ alias/; s/ numtxqueues .*//' | \
         grep -v -e ^lo: -e @NONE: | sort; ip -o address | grep -v fe80 | sed 's/^[0-9]*: //' | sort; \
         ip -o route; ip -6 -o route | grep -v -e fe80 -e ff00; true";
    let keys = host.dump_store().into_iter().map(|(key, _)| key).collect();
    (host.sh(all), blue.sh(all), keys)
}

/// Attaches and detaches with a fault at each point.
fn survives(command: &str, least: u32) {
    let (host, lan) = setup_host_with_nic();
    let blue = host.add_container("blue");
    host.sh("ip address add 10.0.0.2/24 dev nic0");
    let before = seen(&host, &blue);
    let mut points = 0;
    for nth in 1.. {
        let run = host.command(command).inject_fault(&format!("fail:{nth}")).run();
        if run.code() == Some(0) {
            points = nth - 1;
            break;
        }
        run.status(1);
        assert_eq!(seen(&host, &blue), before, "fail:{nth}");
    }
    assert!(points >= least, "only {points} points");
    let after = seen(&host, &blue);
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(seen(&host, &blue), before);
    // Only every third point, because each takes seconds in the emulated machine.
    for nth in (1..=points).step_by(3) {
        host.command(command).inject_fault(&format!("kill:{nth}")).run().assert_killed();
        // Alternate between gc and repeating the command.
        if nth % 2 == 0 {
            host.netpipe(command).status(0);
            assert_eq!(seen(&host, &blue), after, "kill:{nth}, repeated");
            host.netpipe("detach netns:blue").status(0);
        } else {
            host.netpipe("gc").status(0);
            if seen(&host, &blue) == after {
                host.netpipe("detach netns:blue").status(0);
            }
        }
        assert_eq!(seen(&host, &blue), before, "kill:{nth}");
    }
    for nth in 1.. {
        host.netpipe(command).status(0);
        let detach = "detach netns:blue";
        let run = host.command(detach).inject_fault(&format!("kill:{nth}")).run();
        if run.code() == Some(0) {
            break;
        }
        run.assert_killed();
        host.netpipe("gc").status(0);
        assert_eq!(seen(&host, &blue), before, "detach, kill:{nth}");
    }
    drop(lan);
}

#[test]
fn ipvlan_attach_and_detach_recover_from_injected_faults() {
    if needs("ipvlan") {
        survives("attach netns:blue ipvlan:nic0 10.0.0.5/24 --host-shim", 12);
    }
}

#[test]
fn dummy_attach_and_detach_recover_from_injected_faults() {
    if needs("dummy") {
        survives("attach netns:blue dummy 10.0.0.5/24", 6);
    }
}

#[test]
fn vlan_attach_and_detach_recover_from_injected_faults() {
    if needs("vlan") {
        survives("attach netns:blue nic0 10.0.0.5/24 --vlan 10", 9);
    }
}

#[test]
fn qinq_attach_and_detach_recover_from_injected_faults() {
    if needs("802.1ad") {
        survives("attach netns:blue nic0 10.0.0.5/24 --svlan 100 --vlan 10 --host-shim", 17);
    }
}

#[test]
fn vlan_repair_can_be_repeated_after_a_fault_at_every_step() {
    if !needs("vlan") {
        return;
    }
    let (host, _lan) = setup_host_with_nic();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue nic0 10.0.0.5/24 --vlan 10 --host-shim").status(0);
    let before = seen(&host, &blue);
    for fault in ["fail", "kill"] {
        for nth in 1.. {
            host.sh("ip link del nic0.10");
            let run = host.command("check --repair").inject_fault(&format!("{fault}:{nth}")).run();
            if run.code() == Some(0) {
                break;
            }
            host.netpipe("check --repair").status(0);
            assert_eq!(seen(&host, &blue), before, "{fault}:{nth}");
        }
    }
}

#[test]
fn macvlan_attach_and_detach_recover_from_injected_faults() {
    // A macvlan needs no emulated kernel, so this file also runs where it is fast.
    if needs("macvlan") {
        survives("attach netns:blue nic0 10.0.0.5/24 --host-shim", 12);
    }
}
