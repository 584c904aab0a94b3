//! Faults in DHCP attachments: a lease that a fault leaves behind is released or requested again.

use std::cell::RefCell;

use super::{Collected, Failed, Plan};
use crate::dhcp::server::{
    DhcpLan, LoggingProcess, ScriptedDhcpServer, create_bridge_and_containers,
    fixed_lease_responder, start_dnsmasq, valid_lease_options,
};
use crate::support::Host;

thread_local! {
    /// The test's DHCP server, which stops when the test's thread ends.
    static SERVER: RefCell<Option<LoggingProcess>> = const { RefCell::new(None) };
}

fn served(host: &Host) {
    let (_, srv) = create_bridge_and_containers(host);
    let server = start_dnsmasq(host, &srv, "--dhcp-range=10.9.0.50,10.9.0.50,120");
    SERVER.set(Some(server));
}

fn detach(host: &Host) {
    host.netpipe("detach netns:blue --all").status(0);
}

#[test]
fn attach_with_dhcp_survives_faults() {
    Plan {
        setup: served,
        command: "attach netns:blue br0 dhcp",
        reset: detach,
        // Steps: reservation, pair and mark, sysctls, up, DHCP request, address, route,
        // announcement, commit.
        least: 8,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn adding_dhcp_to_an_attachment_survives_faults() {
    Plan {
        setup: |host| {
            served(host);
            host.netpipe("attach netns:blue br0 10.8.0.5/24").status(0);
        },
        command: "attach netns:blue br0 dhcp -i eth1",
        reset: |host| {
            detach(host);
            host.netpipe("attach netns:blue br0 10.8.0.5/24").status(0);
        },
        least: 4,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn detach_with_a_lease_survives_faults() {
    Plan {
        setup: |host| {
            served(host);
            host.netpipe("attach netns:blue br0 dhcp").status(0);
        },
        command: "detach netns:blue",
        reset: |host| {
            host.netpipe("attach netns:blue br0 dhcp").status(0);
        },
        least: 3,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn a_release_succeeds_although_the_address_is_not_freed() {
    for nth in 1..=40 {
        let lan = DhcpLan::new();
        let lease = fixed_lease_responder([10, 9, 0, 70], valid_lease_options(600));
        let _server = ScriptedDhcpServer::start(&lan.srv, lease);
        lan.netpipe("attach netns:blue br0 dhcp").status(0);

        let call = lan.host.command("dhcp release netns:blue");
        let run = call.inject_fault(&format!("fail:{nth}")).run();
        if !run.err.contains("after the change of the lease") {
            continue;
        }

        run.status(0).stderr_has("stays reserved");
        lan.netpipe("gc").status(0);
        lan.host.add_container("red");
        lan.netpipe("attach netns:red br0 10.9.0.70/24").status(0);
        return;
    }
    panic!("no fault was injected after the change of the lease");
}

#[test]
fn a_repair_succeeds_although_the_previous_address_is_not_freed() {
    let lease = |last_byte| fixed_lease_responder([10, 9, 0, last_byte], valid_lease_options(600));
    for nth in 1..=40 {
        let lan = DhcpLan::new();
        let server = ScriptedDhcpServer::start(&lan.srv, lease(70));
        lan.netpipe("attach netns:blue br0 dhcp").status(0);
        lan.blue.sh("ip link del eth1");
        server.set_responder(lease(80));

        let call = lan.host.command("check --repair");
        let run = call.inject_fault(&format!("fail:{nth}")).run();
        if !run.err.contains("after the change of the lease") {
            continue;
        }

        run.status(0).stderr_has("stays reserved");
        assert_eq!(lan.leases()[0]["address"], "10.9.0.80/24");
        lan.netpipe("gc").status(0);
        lan.host.add_container("red");
        lan.netpipe("attach netns:red br0 10.9.0.70/24").status(0);
        return;
    }
    panic!("no fault was injected after the change of the lease");
}
