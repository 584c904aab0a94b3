//! `bridge port add --take-address` rolls back if the gateways stop answering.

use super::port::setup_lan_host_with_bridge;
use crate::support::Host;

const ADD: &str = "bridge port add br0 eth0 --take-address --confirm 1";

/// Drops traffic on the bridge, as a switch or firewall might. `eth0` is affected only while it is
/// a port.
fn drop_on_bridge(host: &Host, what: &str) {
    host.sh(&format!(
        "nft add table bridge t && \
         nft add chain bridge t c '{{ type filter hook prerouting priority 0; }}' && \
         nft add rule bridge t c iifname eth0 {what} drop"
    ));
}

#[test]
fn a_gateway_that_stops_answering_undoes_the_move() {
    for (what, gateway) in [
        ("ether type arp", "gateway `192.168.7.1` does not respond through `br0` within 1 seconds"),
        (
            "icmpv6 type nd-neighbor-advert",
            "gateway `fd07::1` does not respond through `br0` within 1 seconds",
        ),
    ] {
        let (host, _blue) = setup_lan_host_with_bridge();
        drop_on_bridge(&host, what);
        let before = host.snapshot();
        host.netpipe(ADD)
            .status(1)
            .stdout("")
            .stderr_has(gateway)
            .stderr_has("hint: the network may allow only one MAC a port");
        before.assert_same(&host.snapshot());
        host.sh("ping -n -q -c 1 -W 2 203.0.113.1 && ping -n -q -c 1 -W 2 2001:db8::1");
    }
}

#[test]
fn sigint_during_the_gateway_wait_undoes_the_move() {
    let (host, _blue) = setup_lan_host_with_bridge();
    drop_on_bridge(&host, "ether type arp");
    let before = host.snapshot();
    let add = "bridge port add br0 eth0 --take-address --confirm 3600";
    let child = host.command(add).spawn_piped();
    // The command waits for the gateways once the bridge has the default route.
    host.sh("timeout 20 sh -c 'until ip route | grep -q \"default.*dev br0\"; do :; done'");
    let pid = nix::unistd::Pid::from_raw(child.id().cast_signed());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).unwrap();
    crate::support::RunOutput::wait(child, add, std::time::Duration::from_secs(20)).status(130);
    before.assert_same(&host.snapshot());
}

#[test]
fn confirm_skips_a_gateway_that_was_already_silent() {
    let (host, _blue) = setup_lan_host_with_bridge();
    host.sh("ip route add 10.60.0.0/16 via 192.168.7.77 dev eth0");
    let before = host.snapshot();
    host.netpipe(ADD).status(0).stderr(
        "warning: gateway `192.168.7.77` does not respond before the move, so netpipe does not \
         wait for it afterwards\n",
    );
    host.netpipe("bridge port del br0 eth0").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn without_a_gateway_there_is_nothing_to_confirm() {
    let (host, _blue) = setup_lan_host_with_bridge();
    host.sh("ip route del default && ip -6 route del default && ip route flush table 100");
    host.netpipe(ADD)
        .status(0)
        .stderr("warning: no route of `eth0` has a gateway: nothing to confirm\n");
}
