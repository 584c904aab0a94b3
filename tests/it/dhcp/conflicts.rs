//! Addresses that a server gives although somebody else has them.

use super::server::{ACK, Asked, DECLINE, DISCOVER, Lan, OFFER, REQUEST, Script, gives, good};

/// Gives .70 until that is declined, and then .71.
fn learns() -> impl FnMut(&Asked) -> Vec<Vec<u8>> + Send {
    let mut last = 70;
    move |asked| {
        if asked.kind == DECLINE {
            last = 71;
        }
        gives([10, 9, 0, last], good(600))(asked)
    }
}

/// A machine on the bridge of which netpipe has no record.
fn stranger(lan: &Lan) {
    let other = lan.host.container("other");
    lan.host
        .sh("ip link add o0 type veth peer name eth0 netns other && ip link set o0 master br0 up");
    other.sh(
        "ip link set eth0 address 02:00:00:00:00:70 && ip link set eth0 up && \
         ip address add 10.9.0.70/24 dev eth0",
    );
}

#[test]
fn what_a_neighbour_has_is_declined_and_another_taken() {
    let lan = Lan::new();
    stranger(&lan);
    let server = Script::start(&lan.srv, learns());
    lan.netpipe("attach netns:blue br0 dhcp")
        .status(0)
        .stdout_has("with 10.9.0.71/24");
    let declined = server.awaits(DECLINE);
    // RFC 2131, table 5.
    assert!(declined.ciaddr.is_unspecified());
    assert_eq!(declined.option(50), Some(&[10, 9, 0, 70][..]));
    assert_eq!(declined.option(54), Some(&[10, 9, 0, 1][..]));
    lan.netpipe("check").status(0);
    // A repair asks for the same address first, and it may be somebody's by then.
    lan.blue.sh("ip address flush dev eth1");
    lan.host
        .known("other")
        .sh("ip address add 10.9.0.71/24 dev eth0");
    server.now({
        let mut declined = false;
        move |asked| {
            declined |= asked.kind == DECLINE;
            gives([10, 9, 0, if declined { 72 } else { 71 }], good(600))(asked)
        }
    });
    lan.netpipe("check --repair").status(0);
    assert_eq!(lan.leases()[0]["address"], "10.9.0.72/24");
}

#[test]
fn a_server_that_insists_is_given_up_and_the_holder_named() {
    let lan = Lan::new();
    stranger(&lan);
    let before = lan.host.snapshot();
    let server = Script::start(&lan.srv, gives([10, 9, 0, 70], good(600)));
    lan.netpipe("attach netns:blue br0 dhcp --dhcp-timeout 5")
        .status(3)
        .stderr_has("a server gave `10.9.0.70`, which is taken by 02:00:00:00:00:70")
        .stderr_has("--no-probe");
    server.awaits(DECLINE);
    before.assert_same(&lan.host.snapshot());
    lan.netpipe("attach netns:blue br0 dhcp --no-probe")
        .status(0)
        .stdout_has("with 10.9.0.70/24");
}

#[test]
fn what_the_registry_has_for_another_is_declined_though_nobody_answers() {
    let lan = Lan::new();
    lan.host.container("red");
    lan.netpipe("attach netns:red br0 10.9.0.70/24").status(0);
    lan.host.known("red").sh("ip link set eth1 down");
    let server = Script::start(&lan.srv, learns());
    lan.netpipe("attach netns:blue br0 dhcp")
        .status(0)
        .stdout_has("with 10.9.0.71/24");
    server.awaits(DECLINE);
}

#[test]
fn a_holder_declines_too_and_keeps_what_it_gets_then() {
    let lan = Lan::new();
    let server = Script::start(&lan.srv, gives([10, 9, 0, 60], good(6)));
    let held = lan.start("attach netns:blue br0 dhcp --hold");
    held.awaits("holding");
    stranger(&lan);
    let mut learned = learns();
    server.now(move |asked| match asked.kind {
        // Renewals of .60 are not answered.
        REQUEST if asked.ciaddr.octets() == [10, 9, 0, 60] => Vec::new(),
        DISCOVER | REQUEST => learned(asked)
            .into_iter()
            .map(|reply| short(asked, &reply))
            .collect(),
        _ => learned(asked),
    });
    held.awaits("changed: eth1: 10.9.0.71 for 6 s");
    held.awaits("renewed: eth1: 10.9.0.71 for 6 s");
}

/// The same reply with a lease of six seconds.
fn short(asked: &Asked, reply: &[u8]) -> Vec<u8> {
    let kind = if asked.kind == DISCOVER { OFFER } else { ACK };
    let ip: [u8; 4] = reply[16..20].try_into().unwrap();
    asked.reply(kind, ip.into(), &good(6))
}
