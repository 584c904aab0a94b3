//! `attach` waits for the spanning tree of Open vSwitch.

use crate::support::Host;

/// A host whose `ovs0` runs the protocol `stp` or `rstp`, with the shortest forward delay.
fn host_with(protocol: &str) -> Host {
    let host = Host::new();
    host.start_ovs();
    host.netpipe("bridge add ovs0 --address 10.0.0.1/24").status(0);
    host.vsctl(&format!(
        "set bridge ovs0 {protocol}_enable=true other_config:{protocol}-max-age=6 \
         other_config:{protocol}-forward-delay=4"
    ));
    host
}

#[test]
fn the_port_forwards_when_attach_returns() {
    for (protocol, state) in [("stp", "status:stp_state"), ("rstp", "rstp_status:rstp_port_state")]
    {
        let host = host_with(protocol);
        let web = host.add_container("web");
        host.netpipe("attach netns:web ovs0 10.0.0.5/24 --host-ifname web0").status(0);

        let state = host.vsctl(&format!("get port web0 {state}"));
        assert_eq!(state.trim().to_lowercase(), "forwarding");
        assert!(web.eventually_reaches("10.0.0.1"));
    }
}

#[test]
fn a_lease_is_requested_only_once_the_port_forwards() {
    let host = host_with("stp");
    host.add_container("web");
    let before = host.snapshot();
    host.netpipe("attach netns:web ovs0 dhcp --dhcp-timeout 1")
        .status(1)
        .stderr_has("is not forwarding after 1 s");
    before.assert_same(&host.snapshot());
}
