//! Acquiring a DHCP lease, and what happens to it on a repair, a change or a detach.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::channel;

use super::server::{
    ACK, DECLINE, DISCOVER, DhcpLan, NAK, NO_RENEWAL_WARNING, OFFER, RELEASE, REQUEST,
    ScriptedDhcpServer, encode_option, fixed_lease_responder, valid_lease_options,
};

const RANGE: &str = "--dhcp-range=10.9.0.50,10.9.0.60,120";

#[test]
fn attach_gets_a_lease_from_udhcpd_and_applies_its_options() {
    let lan = DhcpLan::new();
    let before = lan.host.snapshot();
    let server = lan.start_udhcpd(
        (20, 30),
        "opt dns 10.9.0.1\nopt domain lan.test\nopt lease 60\nopt mtu 1400",
    );
    lan.netpipe("attach netns:blue br0 dhcp --dry-run")
        .status(0)
        .stdout_has("udhcpc -i eth1 -n -q")
        .stdout_has("-x hostname:blue");
    before.assert_same(&lan.host.snapshot());
    lan.netpipe("attach netns:blue br0 dhcp")
        .status(0)
        .stderr(NO_RENEWAL_WARNING)
        .stdout_has("attached: netns:blue eth1 in br0 with 10.9.0.2");
    server.wait_for_line("sending ACK");
    let leases = lan.leases();
    assert_eq!(leases[0]["server"], "10.9.0.1");
    assert_eq!(leases[0]["seconds"], 60);
    assert_eq!(leases[0]["dns"][0], "10.9.0.1");
    assert_eq!(leases[0]["domain"], "lan.test");
    assert_eq!(leases[0]["mtu"], 1400);
    let shown = lan.blue.sh("ip address show eth1 && ip route");
    assert!(shown.contains("mtu 1400"), "{shown}");
    assert!(shown.contains("dynamic eth1"), "{shown}");
    assert!(shown.contains("default via 10.9.0.1 dev eth1"), "{shown}");
    assert!(lan.blue.eventually_reaches("10.9.0.1"));
    let after = lan.host.snapshot();
    lan.netpipe("detach netns:blue --dry-run").status(0).stdout_has("dhclient -4 -r eth1");
    lan.netpipe("attach netns:blue br0 dhcp").status(0).stdout_has("unchanged");
    lan.netpipe("check").status(0);
    lan.netpipe("show netns:blue").status(0).stdout_has("lan.test");
    after.assert_same(&lan.host.snapshot());
    lan.netpipe("detach netns:blue").status(0).stderr("");
    before.assert_same_kernel(&lan.host.snapshot());
}

#[test]
fn a_leased_address_is_registered_and_detach_releases_it() {
    let lan = DhcpLan::new();
    let server = lan.start_dnsmasq(RANGE);
    lan.netpipe("attach netns:blue br0 dhcp 10.8.0.5/24").status(0);
    let address = lan.leases()[0]["address"].as_str().unwrap().to_owned();
    let line = server.wait_for_line("DHCPACK");
    assert!(line.ends_with(" blue"), "{line}");
    let ip = address.trim_end_matches("/24");
    assert!(line.contains(ip), "{line}");
    // The leased address is reserved against other attachments.
    lan.host.add_container("red");
    lan.netpipe(&format!("attach netns:red br0 {address}"))
        .status(3)
        .stderr_has("belongs to `eth1` on `netns:blue`");
    lan.netpipe("detach netns:blue").status(0).stderr("");
    server.wait_for_line(&format!("DHCPRELEASE(eth0) {ip}"));
    lan.netpipe(&format!("attach netns:red br0 {address}")).status(0);
}

#[test]
fn another_containers_address_is_declined_and_attach_fails() {
    let lan = DhcpLan::new();
    lan.host.add_container("red");
    lan.netpipe("attach netns:red br0 10.9.0.77/24").status(0);
    let before = lan.host.snapshot();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 77], valid_lease_options(60)),
    );
    lan.netpipe("attach netns:blue br0 dhcp --dhcp-timeout 5")
        .status(3)
        .stderr_has("a DHCP server offered `10.9.0.77`, which is already in use")
        .stderr_has("belongs to `eth1` on `netns:red`");
    let declined = server.wait_for_message(DECLINE);
    assert_eq!(declined.option(50), Some(&[10, 9, 0, 77][..]));
    before.assert_same(&lan.host.snapshot());
}

#[test]
fn without_a_server_nothing_is_attached() {
    let lan = DhcpLan::new();
    let before = lan.host.snapshot();
    lan.netpipe("attach netns:blue br0 dhcp --dhcp-timeout 1")
        .status(1)
        .stderr_has("no DHCP server answered on `eth1` in ")
        .stderr_has("--dhcp-timeout");
    before.assert_same(&lan.host.snapshot());
    // Ctrl-C while netpipe waits for a lease.
    let asked = ScriptedDhcpServer::start(&lan.srv, |_| Vec::new());
    let waiting = lan.spawn_netpipe("attach netns:blue br0 dhcp");
    asked.wait_for_message(DISCOVER);
    waiting.send_signal(nix::sys::signal::Signal::SIGINT);
    waiting.assert_exits_with(130);
    before.assert_same(&lan.host.snapshot());
}

#[test]
fn classless_routes_take_precedence_over_the_router_option() {
    let lan = DhcpLan::new();
    let routes = "--dhcp-option=121,10.77.0.0/16,10.9.0.9,0.0.0.0/0,10.9.0.2";
    let _server = lan.start_dnsmasq(&format!("{RANGE} {routes} --dhcp-option=3,10.9.0.1"));
    lan.netpipe("attach netns:blue br0 dhcp").status(0).stderr(NO_RENEWAL_WARNING);
    let shown = lan.blue.sh("ip route");
    assert!(shown.contains("default via 10.9.0.2 dev eth1"), "{shown}");
    assert!(shown.contains("10.77.0.0/16 via 10.9.0.9 dev eth1"), "{shown}");
    assert!(!shown.contains("default via 10.9.0.1"), "{shown}");
    lan.netpipe("check").status(0);
}

#[test]
fn an_existing_default_route_is_replaced_only_on_request() {
    let lan = DhcpLan::new();
    let _server = lan.start_dnsmasq(RANGE);
    crate::support::fixtures::add_default_uplink(&lan.blue);
    let default = || lan.blue.sh("ip route show default");
    let before = default();
    lan.netpipe("attach netns:blue br0 dhcp").status(0);
    assert_eq!(default(), before);
    lan.netpipe("attach netns:blue br0 dhcp --default-route -i eth1").status(0);
    assert!(default().contains("via 10.9.0.1 dev eth1"), "{}", default());
    lan.netpipe("detach netns:blue").status(0).stderr("");
    assert_eq!(default(), before);
    lan.netpipe("attach netns:blue br0 dhcp --metric 50").status(0);
    assert!(default().contains("via 10.9.0.1 dev eth1 proto static metric 50"));
    assert!(default().contains(before.trim()), "{}", default());
}

#[test]
fn client_id_and_hostname_are_stable_unless_overridden() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(60)),
    );
    let mut seen = Vec::new();
    for args in ["", "", "--dhcp-client-id 01:02:00:00:00:00:07 --dhcp-hostname web.lan"] {
        lan.netpipe(&format!("attach netns:blue br0 dhcp {args}")).status(0);
        let asked = server.wait_for_message(REQUEST);
        let name = String::from_utf8(asked.option(12).unwrap().to_vec()).unwrap();
        seen.push((asked.option(61).unwrap().to_vec(), name));
        lan.netpipe("detach netns:blue").status(0);
        let back = server.wait_for_message(RELEASE);
        assert_eq!(back.option(61), Some(&seen.last().unwrap().0[..]));
    }
    assert_eq!(seen[0], seen[1]);
    assert_eq!(seen[0].1, "blue");
    assert_eq!(seen[2], (vec![1, 2, 0, 0, 0, 0, 7], "web.lan".into()));
}

#[test]
fn lost_messages_are_repeated_and_a_second_server_is_ignored() {
    let lan = DhcpLan::new();
    let mut grant = fixed_lease_responder([10, 9, 0, 70], valid_lease_options(60));
    let (note, heard) = channel();
    let mut previous_kind = 0;
    let _server = ScriptedDhcpServer::start(&lan.srv, move |asked| {
        note.send(asked.kind).unwrap();
        let is_repeated = std::mem::replace(&mut previous_kind, asked.kind) == asked.kind;
        match asked.kind {
            _ if is_repeated => grant(asked),
            REQUEST => {
                vec![asked.build_reply(NAK, [0; 4].into(), &encode_option(54, &[10, 9, 0, 2]))]
            }
            _ => Vec::new(),
        }
    });

    lan.netpipe("attach netns:blue br0 dhcp --no-probe").status(0).stdout_has("10.9.0.70/24");
    let mut kinds: Vec<u8> = heard.try_iter().collect();
    // A busy machine may add repetitions.
    assert!(kinds.len() >= 4, "{kinds:?}");
    kinds.dedup();
    assert_eq!(kinds, [DISCOVER, REQUEST]);
}

#[test]
fn client_switches_to_a_second_server_if_the_first_sends_no_ack() {
    let lan = DhcpLan::new();
    // One server offers first and never acknowledges; the other does both.
    let mut first = true;
    let options = |server: u8| {
        let mut all = valid_lease_options(60);
        all[5] = server;
        all
    };
    let server = ScriptedDhcpServer::start(&lan.srv, move |asked| match asked.kind {
        DISCOVER => {
            let who = if first { 7 } else { 1 };
            first = false;
            vec![asked.build_reply(OFFER, [10, 9, 0, 70 + who].into(), &options(who))]
        }
        REQUEST if asked.option(54) == Some(&[10, 9, 0, 1]) => {
            vec![asked.build_reply(ACK, [10, 9, 0, 71].into(), &options(1))]
        }
        _ => Vec::new(),
    });
    lan.netpipe("attach netns:blue br0 dhcp").status(0).stdout_has("10.9.0.71/24");
    drop(server);
}

#[test]
fn repair_requests_the_same_address_and_accepts_another() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(60)),
    );
    lan.netpipe("attach netns:blue br0 dhcp").status(0);
    server.wait_for_message(REQUEST);
    lan.blue.sh("ip address flush dev eth1");
    lan.netpipe("check").status(1).stdout_has("address 10.9.0.70/24 is missing");
    lan.netpipe("check --repair").status(0).stdout_has("repaired");
    let asked = server.wait_for_message(REQUEST);
    // The request is in the INIT-REBOOT form, without a server ID (RFC 2131 section 4.3.2).
    assert_eq!(asked.option(50), Some(&[10, 9, 0, 70][..]));
    assert_eq!(asked.option(54), None);
    // After the container's restart, the server has another address for it.
    server.set_responder(|asked| match (asked.kind, asked.option(54)) {
        (REQUEST, None) => {
            vec![asked.build_reply(NAK, [0; 4].into(), &encode_option(54, &[10, 9, 0, 1]))]
        }
        (DISCOVER, _) => {
            vec![asked.build_reply(OFFER, [10, 9, 0, 80].into(), &valid_lease_options(60))]
        }
        (REQUEST, _) => {
            vec![asked.build_reply(ACK, [10, 9, 0, 80].into(), &valid_lease_options(60))]
        }
        _ => Vec::new(),
    });
    let blue = lan.host.get_container("blue");
    lan.host.remove_container(blue);
    let blue = lan.host.add_container("blue");
    lan.netpipe("check --repair").status(0);
    assert!(blue.sh("ip -4 address show eth1").contains("10.9.0.80/24"));
    assert_eq!(lan.leases()[0]["address"], "10.9.0.80/24");
    // The previous address is free again.
    lan.host.add_container("red");
    lan.netpipe("attach netns:red br0 10.9.0.70/24").status(0);
}

#[test]
fn an_expired_lease_is_reported_and_renewed() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(60)),
    );
    lan.netpipe("attach netns:blue br0 dhcp").status(0);
    lan.host.rewrite_store_values(|value| value.replace("\"seconds\":60", "\"seconds\":0"));
    lan.netpipe("check").status(1).stdout_has("the lease of 10.9.0.70/24 expired");
    lan.netpipe("dhcp list").status(0).stdout_has("over");
    lan.netpipe("dhcp renew netns:blue")
        .status(0)
        .stdout("renewed: netns:blue eth1 with 10.9.0.70/24\n");
    server.wait_for_message(REQUEST);
    let renewal = server.wait_for_message(REQUEST);
    assert_eq!(renewal.ciaddr.octets(), [10, 9, 0, 70]);
    assert_eq!((renewal.option(50), renewal.option(54)), (None, None));
    lan.netpipe("check").status(0);
    lan.netpipe("dhcp release netns:blue eth1").status(0);
    assert_eq!(lan.leases(), serde_json::json!([]));
    assert_eq!(lan.blue.sh("ip -4 address show eth1"), "");
    lan.netpipe("check").status(1).stdout_has("dhcp: it has no lease");
}

#[test]
fn an_attachment_is_extended_by_a_lease() {
    let lan = DhcpLan::new();
    let before = {
        lan.netpipe("attach netns:blue br0 10.8.0.5/24").status(0);
        lan.host.snapshot()
    };
    lan.netpipe("attach netns:blue br0 dhcp -i eth1 --dhcp-timeout 1").status(1);
    before.assert_same(&lan.host.snapshot());
    let _server = lan.start_dnsmasq(RANGE);
    lan.netpipe("attach netns:blue br0 dhcp -i eth1")
        .status(0)
        .stdout_has("extended: netns:blue eth1 in br0 with 10.8.0.5/24,10.9.0.5");
    lan.netpipe("attach netns:blue br0 dhcp 10.8.0.5/24").status(0).stdout_has("unchanged");
    lan.netpipe("check").status(0);
}

#[test]
fn a_replacement_releases_the_lease_that_it_no_longer_needs() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(600)),
    );
    lan.netpipe("attach netns:blue br0 dhcp").status(0);
    let dry = "attach netns:blue br0 dhcp -i eth1 --host-ifname b0 --dry-run";
    let kept = lan.netpipe(dry).status(0);
    assert!(!kept.out.contains("dhclient -4 -r"), "{}", kept.out);
    let fixed = "attach netns:blue br0 10.9.0.5/24 -i eth1 --mtu 1400 --exact";
    lan.netpipe(&format!("{fixed} --dry-run")).status(0).stdout_has("dhclient -4 -r eth1");
    // A failed change restores the lease that it had released.
    lan.host.add_container("red");
    lan.netpipe("attach netns:red br0 10.9.0.6/24").status(0);
    lan.netpipe("attach netns:blue br0 10.9.0.6/24 -i eth1 --mtu 1400 --exact")
        .status(3)
        .stderr_has("the previous attachment has been restored");
    assert_eq!(server.wait_for_message(RELEASE).ciaddr.octets(), [10, 9, 0, 70]);
    server.wait_for_message(REQUEST);
    lan.netpipe("check").status(0);
    assert_eq!(lan.leases()[0]["address"], "10.9.0.70/24");
    lan.netpipe(fixed).status(0);
    assert_eq!(server.wait_for_message(RELEASE).ciaddr.octets(), [10, 9, 0, 70]);
    assert_eq!(lan.leases(), serde_json::json!([]));
    lan.netpipe("attach netns:red br0 10.9.0.70/24 -i eth1").status(0);
    lan.netpipe("check").status(0);
}

#[test]
fn client_backs_off_after_repeated_naks() {
    let lan = DhcpLan::new();
    let count = Arc::new(AtomicU32::new(0));
    let counted = count.clone();
    let _server = ScriptedDhcpServer::start(&lan.srv, move |asked| {
        counted.fetch_add(1, Ordering::SeqCst);
        vec![asked.build_reply(NAK, [0; 4].into(), &encode_option(54, &[10, 9, 0, 1]))]
    });
    lan.netpipe("attach netns:blue br0 dhcp --dhcp-timeout 5")
        .status(1)
        .stderr_has("it refused the address");
    let count = count.load(Ordering::SeqCst);
    assert!(count < 10, "asked {count} times");
}
