//! DHCP through a bridge port that does not forward yet.

use super::server::{
    DISCOVER, DhcpLan, ScriptedDhcpServer, fixed_lease_responder, valid_lease_options,
};

/// A bridge whose ports take twice `seconds` to start forwarding.
fn learning(seconds: u32) -> DhcpLan {
    let lan = DhcpLan::new();
    lan.host
        .sh(&format!("ip link set br0 type bridge forward_delay {} stp_state 1", seconds * 100));
    lan
}

#[test]
fn dhcp_request_waits_until_the_port_forwards() {
    // The port's delay equals the DHCP timeout, and must not count against it.
    let lan = learning(10);
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(600)),
    );
    lan.netpipe("attach netns:blue br0 dhcp").status(0).stdout_has("with 10.9.0.70/24");
    server.wait_for_message(DISCOVER);
}

#[test]
fn dhcp_timeout_includes_the_wait_for_forwarding() {
    let lan = learning(10);
    let before = lan.host.snapshot();
    for address in ["dhcp", "dhcp6", "slaac"] {
        lan.netpipe(&format!("attach netns:blue br0 {address} --dhcp-timeout 1"))
            .status(1)
            .stderr_has("is not forwarding after 1 s")
            .stderr_has("pass a longer --dhcp-timeout");
        before.assert_same(&lan.host.snapshot());
    }
}
