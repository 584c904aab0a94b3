//! Faults in operations on NICs. `links::faults` covers the kinds that need other kernels.

use super::{Collected, Failed, Plan};
use crate::support::{Host, needs};

fn nic(host: &Host) {
    host.add_container("blue");
    host.sh("ip link add nic0 address 02:00:00:00:00:10 type veth peer name nic1 && \
         ip link set nic0 up && ip address add 10.0.0.2/24 dev nic0 && \
         ip address add fd00::2/64 dev nic0 nodad");
}

fn detach(host: &Host) {
    host.netpipe("detach netns:blue --all").status(0);
}

/// Injects a fault at each point of an attach, and detaches between runs.
fn attach(command: &'static str, least: u32) {
    Plan {
        setup: nic,
        command,
        reset: detach,
        least,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

/// Injects faults into the detach of what `setup` attached. `reset` attaches it again.
fn detached(setup: fn(&Host), reset: fn(&Host), least: u32) {
    Plan {
        setup,
        command: "detach netns:blue --all",
        reset,
        least,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}

/// Defines the fault tests for an attach and for its detach.
macro_rules! both {
    ($attach:ident, $detach:ident: $command:literal, $needs:expr, $least:expr, $less:expr) => {
        #[test]
        fn $attach() {
            if needs($needs) {
                attach($command, $least);
            }
        }

        #[test]
        fn $detach() {
            if needs($needs) {
                let again = |host: &Host| drop(host.netpipe($command).status(0));
                detached(
                    |host| {
                        nic(host);
                        host.netpipe($command).status(0);
                    },
                    again,
                    $less,
                );
            }
        }
    };
}

both!(attach_in_mode_passthru, detach_in_mode_passthru:
    "attach netns:blue nic1 10.0.0.5/24 --mode passthru", "macvlan", 6, 1);

both!(attach_in_mode_source, detach_in_mode_source:
    "attach netns:blue nic0 10.0.0.5/24 --mode source --source-mac 02:00:00:00:00:01",
    "macvlan", 6, 1);

// Steps: reservation, link, mark, shim, mark, sysctls 5, up, proxy, routes 2, and the usual.
both!(attach_with_a_shim, detach_with_a_shim:
    "attach netns:blue nic0 10.0.0.5/24 fd00::5/64 --host-shim", "macvlan", 18, 2);

#[test]
fn adding_an_address_with_a_shim_survives_faults() {
    if !needs("macvlan") {
        return;
    }
    fn first(host: &Host) {
        host.netpipe("attach netns:blue nic0 10.0.0.5/24 --host-shim").status(0);
    }
    Plan {
        setup: |host| {
            nic(host);
            first(host);
        },
        command: "attach netns:blue nic0 10.0.0.6/24 -i eth1",
        reset: |host| {
            detach(host);
            first(host);
        },
        // Steps: reservation, address, announcement, route, commit.
        least: 5,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

/// Deletes the host's shim, and changes the container's link.
fn damage(host: &Host) {
    host.sh("for name in $(ip -br link | cut -d@ -f1 | grep ^nh); do ip link del $name; done");
    host.sh("nsenter --net=/run/netns/blue ip link set eth1 type macvlan mode vepa");
}

#[test]
fn repair_of_a_shim_and_a_macvlan_mode_survives_faults() {
    if !needs("macvlan") {
        return;
    }
    Plan {
        setup: |host| {
            nic(host);
            host.netpipe("attach netns:blue nic0 10.0.0.5/24 fd00::5/64 --host-shim").status(0);
            damage(host);
        },
        command: "check --repair",
        reset: damage,
        least: 9,
        failed: Failed::Undone,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}
