//! The Compose provider's commands, with a fault at every step.

use super::{Collected, Failed, Plan};
use crate::support::{Host, needs};

const UP: &str = "compose --project-name=lamp up --bridge=br-lamp --bridge-address=10.50.0.1/24 \
                  --network=lamp --subnet=10.50.0.0/24 --address=web=10.50.0.9 --address=auto net";
const DOWN: &str = "compose --project-name=lamp down net";
const USE: &str = "attach --reserved netns:blue net:lamp 10.50.0.9/24 --no-announce";
/// Another service, with a tunnel in the same bridge.
const OTHER: &str = "compose --project-name=wan up --bridge=br-lamp --tunnel=vx10 --kind=vxlan \
                     --vni=10 --remote=192.0.2.2 net";

fn underlay(host: &Host) {
    host.sh("ip link add up0 type veth peer name wire0 && ip link set wire0 up && \
         ip address add 192.0.1.2/24 dev up0 && ip link set up0 up && \
         ip route add default via 192.0.1.1");
}

fn up(host: &Host) {
    host.netpipe(UP).status(0);
}

fn down(host: &Host) {
    host.netpipe(DOWN).status(0);
}

#[test]
fn compose_up_survives_faults() {
    Plan {
        setup: |_| {},
        command: UP,
        reset: down,
        // Steps: bridge 4, three parts, reservation and commit.
        least: 8,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn compose_up_with_a_tunnel_survives_faults() {
    if !needs("vxlan") {
        return;
    }
    Plan {
        setup: underlay,
        command: "compose --project-name=wan up --bridge=br-wan --tunnel=vx10 --kind=vxlan --vni=10 \
                  --remote=192.0.2.2 net",
        reset: |host| drop(host.netpipe("compose --project-name=wan down net").status(0)),
        // Steps: bridge 4, tunnel 4, their reservations and commits.
        least: 12,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn compose_up_with_changed_addresses_survives_faults() {
    Plan {
        setup: up,
        command: "compose --project-name=lamp up --bridge=br-lamp --bridge-address=10.50.0.1/24 \
                  --network=lamp --subnet=10.50.0.0/24 --address=db=10.50.0.9 --address=10.50.0.8 net",
        reset: |host| {
            down(host);
            up(host);
        },
        // Steps: three parts, and the check of the record.
        least: 3,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn compose_down_survives_faults() {
    Plan {
        setup: up,
        command: DOWN,
        reset: up,
        // Steps: the mark, two addresses, network, bridge and commit.
        least: 6,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}

/// An address that an attachment uses is left to that attachment.
#[test]
fn compose_down_with_an_address_in_use_survives_faults() {
    Plan {
        setup: |host| {
            host.add_container("blue");
            up(host);
            host.netpipe(USE).status(0);
        },
        command: DOWN,
        reset: |host| {
            host.netpipe("detach netns:blue --all").status(0);
            up(host);
            host.netpipe(USE).status(0);
        },
        // Steps: the mark and two addresses; network and bridge are in use.
        least: 3,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn attach_with_a_reserved_address_survives_faults() {
    Plan {
        setup: |host| {
            host.add_container("blue");
            up(host);
        },
        command: USE,
        reset: |host| drop(host.netpipe("detach netns:blue").status(0)),
        least: 6,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

/// A detach returns a reserved address to its reservation, and does not free it.
#[test]
fn detach_from_a_reserved_address_survives_faults() {
    Plan {
        setup: |host| {
            host.add_container("blue");
            up(host);
            host.netpipe(USE).status(0);
        },
        command: "detach netns:blue",
        reset: |host| drop(host.netpipe(USE).status(0)),
        least: 2,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn compose_down_with_shared_objects_survives_faults() {
    if !needs("vxlan") {
        return;
    }
    Plan {
        setup: |host| {
            underlay(host);
            up(host);
            host.netpipe(OTHER).status(0);
        },
        command: DOWN,
        reset: |host| {
            host.netpipe("compose --project-name=wan down net").status(0);
            up(host);
            host.netpipe(OTHER).status(0);
        },
        // Steps: the mark, the hand-over, two addresses, network, the bridge's address and commit.
        least: 7,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}

fn edit_survives_every_fault(command: &'static str) {
    Plan {
        setup: |host| {
            underlay(host);
            up(host);
        },
        command,
        reset: up,
        least: 6,
        failed: Failed::Undone,
        collected: Collected::Recorded,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn edit_in_place_with_a_new_tunnel_survives_faults() {
    if needs("vxlan") {
        edit_survives_every_fault(
            "compose --project-name=lamp up --bridge=br-lamp --bridge-address=10.51.0.1/24 --network=lamp \
             --subnet=10.51.0.0/24 --address=auto --tunnel=vx10 --kind=vxlan --vni=10 --remote=192.0.2.2 net",
        );
    }
}

#[test]
fn edit_that_replaces_objects_survives_faults() {
    edit_survives_every_fault(
        "compose --project-name=lamp up --bridge=br-new --network=new --subnet=10.50.0.0/24 --address=auto net",
    );
}
