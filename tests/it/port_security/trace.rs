//! `trace` names port security as the cause.

use super::{SECURED, scene};

#[test]
fn trace_reports_a_spoofed_address_or_mac_in_both_directions() {
    let Some((host, web, _peer)) = scene() else {
        return;
    };
    host.netpipe(SECURED).status(0);
    host.netpipe("trace netns:web 10.0.0.9").status(0);
    let assert_dropped = |ends: &str, source: &str| {
        let run = host.netpipe(format!("trace {ends} --json")).status(1);
        run.stdout_has("port security drops").stdout_has(source);
    };

    web.sh("ip address add 10.0.0.77/24 dev eth1; ip route add 10.0.0.9 dev eth1 src 10.0.0.77");
    assert_dropped("netns:web 10.0.0.9", "the address 10.0.0.77");
    assert_dropped("netns:peer 10.0.0.77", "the address 10.0.0.77");

    web.sh("ip link set eth1 address 02:00:00:00:00:77");
    assert_dropped("netns:peer fd00::5", "the MAC 02:00:00:00:00:77");
}
