//! Addresses that a DHCP server offers although they are in use.

use super::server::{
    ACK, DECLINE, DISCOVER, DhcpClientMessage, DhcpLan, OFFER, REQUEST, ScriptedDhcpServer,
    fixed_lease_responder, valid_lease_options,
};

/// Offers .70 until that is declined, and then .71.
fn learns() -> impl FnMut(&DhcpClientMessage) -> Vec<Vec<u8>> + Send {
    let mut last = 70;
    move |asked| {
        if asked.kind == DECLINE {
            last = 71;
        }
        fixed_lease_responder([10, 9, 0, last], valid_lease_options(600))(asked)
    }
}

/// A machine on the bridge of which netpipe has no record.
fn stranger(lan: &DhcpLan) {
    let other = lan.host.add_container("other");
    lan.host
        .sh("ip link add o0 type veth peer name eth0 netns other && ip link set o0 master br0 up");
    other.sh("ip link set eth0 address 02:00:00:00:00:70 && ip link set eth0 up && \
         ip address add 10.9.0.70/24 dev eth0");
}

#[test]
fn a_neighbours_address_is_declined_and_another_is_leased() {
    let lan = DhcpLan::new();
    stranger(&lan);
    let server = ScriptedDhcpServer::start(&lan.srv, learns());
    lan.netpipe("attach netns:blue br0 dhcp").status(0).stdout_has("with 10.9.0.71/24");
    let declined = server.wait_for_message(DECLINE);
    // RFC 2131, table 5.
    assert!(declined.ciaddr.is_unspecified());
    assert_eq!(declined.option(50), Some(&[10, 9, 0, 70][..]));
    assert_eq!(declined.option(54), Some(&[10, 9, 0, 1][..]));
    lan.netpipe("check").status(0);
    // A repair first requests the same address, which may be in use by then.
    lan.blue.sh("ip address flush dev eth1");
    lan.host.get_container("other").sh("ip address add 10.9.0.71/24 dev eth0");
    server.set_responder({
        let mut declined = false;
        move |asked| {
            declined |= asked.kind == DECLINE;
            fixed_lease_responder(
                [10, 9, 0, if declined { 72 } else { 71 }],
                valid_lease_options(600),
            )(asked)
        }
    });
    lan.netpipe("check --repair").status(0);
    assert_eq!(lan.leases()[0]["address"], "10.9.0.72/24");
}

#[test]
fn repeated_offers_of_a_used_address_fail_and_name_its_mac() {
    let lan = DhcpLan::new();
    stranger(&lan);
    let before = lan.host.snapshot();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(600)),
    );
    lan.netpipe("attach netns:blue br0 dhcp --dhcp-timeout 5")
        .status(3)
        .stderr_has(
            "a DHCP server offered `10.9.0.70`, which is already in use by 02:00:00:00:00:70",
        )
        .stderr_has("--no-probe");
    server.wait_for_message(DECLINE);
    before.assert_same(&lan.host.snapshot());
    lan.netpipe("attach netns:blue br0 dhcp --no-probe").status(0).stdout_has("with 10.9.0.70/24");
}

#[test]
fn a_registered_address_is_declined_even_without_an_arp_reply() {
    let lan = DhcpLan::new();
    lan.host.add_container("red");
    lan.netpipe("attach netns:red br0 10.9.0.70/24").status(0);
    lan.host.get_container("red").sh("ip link set eth1 down");
    let server = ScriptedDhcpServer::start(&lan.srv, learns());
    lan.netpipe("attach netns:blue br0 dhcp").status(0).stdout_has("with 10.9.0.71/24");
    server.wait_for_message(DECLINE);
}

#[test]
fn renewer_declines_a_used_address_and_renews_the_next_one() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 60], valid_lease_options(6)),
    );
    let held = lan.spawn_netpipe("attach netns:blue br0 dhcp --hold");
    held.wait_for_line("holding");
    stranger(&lan);
    let mut learned = learns();
    server.set_responder(move |asked| match asked.kind {
        // Renewals of .60 are not answered.
        REQUEST if asked.ciaddr.octets() == [10, 9, 0, 60] => Vec::new(),
        DISCOVER | REQUEST => {
            learned(asked).into_iter().map(|reply| short(asked, &reply)).collect()
        }
        _ => learned(asked),
    });
    held.wait_for_line("changed: eth1: 10.9.0.71 for 6 s");
    held.wait_for_line("renewed: eth1: 10.9.0.71 for 6 s");
}

/// Rewrites `reply` to a lease of six seconds.
fn short(asked: &DhcpClientMessage, reply: &[u8]) -> Vec<u8> {
    let kind = if asked.kind == DISCOVER { OFFER } else { ACK };
    let ip: [u8; 4] = reply[16..20].try_into().unwrap();
    asked.build_reply(kind, ip.into(), &valid_lease_options(6))
}
