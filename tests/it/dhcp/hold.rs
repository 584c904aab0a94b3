//! Renewing a DHCP lease, and the renewer process (`dhcp hold`).

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::server::{
    ACK, DISCOVER, DhcpLan, LoggingProcess, NAK, OFFER, RELEASE, REQUEST, ScriptedDhcpServer,
    encode_option, fixed_lease_responder, valid_lease_options,
};
use crate::checkout;

fn addresses(lan: &DhcpLan) -> String {
    lan.blue.sh("ip -4 -o address show eth1")
}

#[test]
fn renewer_renews_with_udhcpd_and_follows_it_to_another_range() {
    let lan = DhcpLan::new();
    let server = lan.start_udhcpd((20, 30), "opt lease 6");
    let held = lan.spawn_netpipe("attach netns:blue br0 dhcp --hold");
    held.wait_for_line("attached: netns:blue eth1 in br0 with 10.9.0.2");
    held.wait_for_line("holding: netns:blue eth1 with");
    held.wait_for_line("renewed: eth1: 10.9.0.2");
    lan.netpipe("check").status(0);
    // The server now has another range, so it refuses the renewal or offers another address.
    drop(server);
    std::fs::remove_file(lan.host.directory().join("udhcpd.leases")).unwrap();
    let _server = lan.start_udhcpd((120, 130), "opt lease 6");
    held.wait_for_line("changed: eth1: 10.9.0.12");
    assert!(addresses(&lan).contains("10.9.0.12"), "{}", addresses(&lan));
    assert!(!addresses(&lan).contains("inet 10.9.0.2"), "{}", addresses(&lan));
    lan.netpipe("check").status(0);
    held.send_signal(Signal::SIGTERM);
    held.wait_for_line("ended: netns:blue eth1: stopped");
    held.assert_exits_with(0);
    assert_eq!(addresses(&lan), "");
}

#[test]
fn renewals_name_neither_server_nor_address_in_options() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(8)),
    );
    let held = lan.spawn_netpipe("attach netns:blue br0 dhcp --hold");
    held.wait_for_line("holding");
    // The first request goes to the server that gave the lease, and the second to any server.
    let mut renewals = 0;
    server.set_responder(move |asked| {
        renewals += u32::from(!asked.ciaddr.is_unspecified());
        match renewals {
            2.. => fixed_lease_responder([10, 9, 0, 70], valid_lease_options(600))(asked),
            _ => Vec::new(),
        }
    });
    for _ in 0..2 {
        let asked = loop {
            let asked = server.wait_for_message(REQUEST);
            if !asked.ciaddr.is_unspecified() {
                break asked;
            }
        };
        // RFC 2131 section 4.3.2.
        assert_eq!(asked.ciaddr.octets(), [10, 9, 0, 70]);
        assert_eq!((asked.option(50), asked.option(54)), (None, None));
        assert!(asked.option(61).is_some() && asked.option(55).is_some());
    }
    held.wait_for_line("renewed: eth1: 10.9.0.70 for 600 s");
}

#[test]
fn renewer_rebinds_to_another_server() {
    let lan = DhcpLan::new();
    let range = "--dhcp-range=10.9.0.50,10.9.0.60,120";
    let server = lan.start_dnsmasq(range);
    lan.netpipe("attach netns:blue br0 dhcp").status(0);
    drop(server);
    lan.srv.sh("ip address add 10.9.0.2/24 dev eth0 && ip address del 10.9.0.1/24 dev eth0 && \
             ip address replace 10.9.0.2/24 dev eth0");
    let server = lan.start_dnsmasq(range);
    // Make the renewal due at once, and the rebinding soon after.
    lan.host.rewrite_store_values(|value| {
        let (before, rest) = value.split_once("\"renew\":").unwrap_or((value, ""));
        match rest.split_once("\"rebind\":") {
            Some((_, rest)) => {
                let rest = rest.trim_start_matches(|c: char| c.is_ascii_digit());
                format!("{before}\"renew\":1,\"rebind\":3{rest}")
            }
            None => value.to_owned(),
        }
    });
    let held = lan.spawn_netpipe("dhcp hold netns:blue");
    held.wait_for_line("renewed: eth1: 10.9.0.5");
    server.wait_for_line("DHCPACK");
    assert_eq!(lan.leases()[0]["server"], "10.9.0.2");
}

#[test]
fn background_renewer_restarts_with_its_target() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(8)),
    );
    lan.netpipe("attach netns:blue br0 dhcp --hold=background").status(0);
    let holder = |lan: &DhcpLan| lan.leases()[0]["holder"].as_u64();
    let first = holder(&lan).unwrap();
    let DhcpLan { host, blue, srv } = lan;
    host.remove_container(blue);
    ends(first);
    let blue = host.add_container("blue");
    let lan = DhcpLan { host, blue, srv };
    server.set_responder(fixed_lease_responder([10, 9, 0, 80], valid_lease_options(8)));
    lan.netpipe("check --repair").status(0).stdout_has("repaired");
    // A renewer is running again.
    while server.wait_for_message(REQUEST).ciaddr.octets() != [10, 9, 0, 80] {}
    // `check` notices a killed renewer, and a repair or a repeated attach restarts it.
    for again in ["check --repair", "attach netns:blue br0 dhcp"] {
        let pid = Pid::from_raw(i32::try_from(holder(&lan).unwrap()).unwrap());
        kill(pid, Signal::SIGKILL).unwrap();
        let end = Instant::now() + Duration::from_secs(20);
        while holder(&lan).is_some() {
            assert!(Instant::now() < end, "{pid} goes on");
        }
        lan.netpipe("check").status(1).stdout_has("no process renews its leases");
        lan.netpipe(again).status(0);
        lan.netpipe("check").status(0);
    }
    // A failed change leaves a renewer running.
    lan.host.add_container("red");
    lan.netpipe("attach netns:red br0 10.9.0.6/24").status(0);
    lan.netpipe("attach netns:blue br0 10.9.0.6/24 -i eth1 --exact").status(3);
    lan.netpipe("check netns:blue").status(0);
    let last = holder(&lan).unwrap();
    lan.netpipe("detach netns:blue").status(0);
    ends(last);
}

#[test]
fn a_refused_renewal_starts_over() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(6)),
    );
    let held = lan.spawn_netpipe("attach netns:blue br0 dhcp --hold");
    held.wait_for_line("holding");
    server.set_responder(|asked| match asked.kind {
        REQUEST if !asked.ciaddr.is_unspecified() => {
            vec![asked.build_reply(NAK, [0; 4].into(), &encode_option(54, &[10, 9, 0, 1]))]
        }
        DISCOVER => {
            vec![asked.build_reply(OFFER, [10, 9, 0, 80].into(), &valid_lease_options(600))]
        }
        REQUEST => vec![asked.build_reply(ACK, [10, 9, 0, 80].into(), &valid_lease_options(600))],
        _ => Vec::new(),
    });
    held.wait_for_line("the lease ended, requesting another one");
    held.wait_for_line("changed: eth1: 10.9.0.80 for 600 s");
    assert!(addresses(&lan).contains("10.9.0.80/24"), "{}", addresses(&lan));
    assert!(!addresses(&lan).contains("10.9.0.70"), "{}", addresses(&lan));
    assert_eq!(lan.leases()[0]["address"], "10.9.0.80/24");
}

#[test]
fn renewer_drops_an_expired_lease_and_waits_for_the_server() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(6)),
    );
    let held = lan.spawn_netpipe("attach netns:blue br0 dhcp --hold");
    held.wait_for_line("holding");
    server.set_responder(|_| Vec::new());
    held.wait_for_line("the lease ended, requesting another one");
    // An expired lease's address is removed.
    assert_eq!(addresses(&lan), "");
    lan.netpipe("check").status(1);
    server.set_responder(fixed_lease_responder([10, 9, 0, 70], valid_lease_options(600)));
    held.wait_for_line("changed: eth1: 10.9.0.70 for 600 s");
    lan.netpipe("check").status(0);
}

#[test]
fn renewer_applies_changed_options() {
    let lan = DhcpLan::new();
    let with = |router: u8, mtu: u16| {
        [
            valid_lease_options(if router == 1 { 6 } else { 600 }),
            encode_option(3, &[10, 9, 0, router]),
            encode_option(26, &mtu.to_be_bytes()),
            encode_option(121, &[24, 10, 66, router, 10, 9, 0, router]),
        ]
        .concat()
    };
    let with_default = |router: u8, mtu: u16| {
        let mut all = with(router, mtu);
        let route = [24, 10, 66, router, 10, 9, 0, router, 0, 10, 9, 0, router];
        let at = all.len() - 10;
        all.truncate(at);
        all.extend(encode_option(121, &route));
        all
    };
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], with_default(1, 1400)),
    );
    let held = lan.spawn_netpipe("attach netns:blue br0 dhcp --hold");
    held.wait_for_line("holding");
    server.set_responder(fixed_lease_responder([10, 9, 0, 70], with_default(2, 1300)));
    server.wait_for_message(REQUEST);
    held.wait_for_line("renewed: eth1: 10.9.0.70 for 600 s");
    let shown = lan.blue.sh("ip route && ip link show eth1");
    assert!(shown.contains("default via 10.9.0.2 dev eth1"), "{shown}");
    assert!(shown.contains("10.66.2.0/24 via 10.9.0.2"), "{shown}");
    assert!(!shown.contains("10.9.0.1 "), "{shown}");
    assert!(shown.contains("mtu 1300"), "{shown}");
    lan.netpipe("check").status(0);
}

#[test]
fn renewer_releases_the_lease_and_exits_when_its_target_is_removed() {
    let lan = DhcpLan::new();
    let server = lan.start_dnsmasq("--dhcp-range=10.9.0.50,10.9.0.60,120");
    lan.netpipe("attach netns:blue br0 dhcp").status(0);
    let held = lan.spawn_netpipe("dhcp hold netns:blue");
    held.wait_for_line("holding");
    lan.netpipe("dhcp hold netns:blue")
        .status(3)
        .stderr_has("another netpipe process renews the leases");
    // A release is refused while a renewer runs, because it would request the lease again.
    lan.netpipe("dhcp release netns:blue").status(3).stderr_has("renews them\nhint: `kill ");
    let DhcpLan { host, blue, srv } = lan;
    host.remove_container(blue);
    held.wait_for_line("ended: netns:blue eth1: its target no longer exists");
    held.assert_exits_with(0);
    server.wait_for_line("DHCPRELEASE(eth0) 10.9.0.5");
    host.netpipe("gc").status(0);
    assert_eq!(host.netpipe("list --json").status(0).json(), serde_json::json!([]));
    drop(srv);
}

/// Without the agent, each container has a renewer, and root has 128 inotify instances by default.
#[test]
fn renewer_of_a_mounted_namespace_needs_no_inotify_instance() {
    let lan = DhcpLan::new();
    let server = lan.start_dnsmasq("--dhcp-range=10.9.0.50,10.9.0.60,120");
    lan.host.sh("ip netns add red");
    let held = lan.spawn_netpipe("attach netns:red br0 dhcp --hold");
    held.wait_for_line("holding");
    lan.host.sh(&format!("! ls -l /proc/{}/fd | grep inotify", held.pid()));

    lan.host.sh("ip netns add green && ip netns del green && ip netns del red");
    held.wait_for_line("ended: netns:red eth1: its target no longer exists");
    held.assert_exits_with(0);
    server.wait_for_line("DHCPRELEASE(eth0) 10.9.0.");
}

#[test]
fn background_renewer_renews_until_detach() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(6)),
    );
    lan.netpipe("attach netns:blue br0 dhcp --hold=background")
        .status(0)
        .stdout_has("holding: netns:blue eth1 by process");
    let holder = lan.leases()[0]["holder"].as_u64().unwrap();
    // The renewer renews the lease without a further command.
    loop {
        let asked = server.wait_for_message(REQUEST);
        if !asked.ciaddr.is_unspecified() {
            break;
        }
    }
    lan.netpipe("detach netns:blue").status(0).stderr("");
    server.wait_for_message(RELEASE);
    ends(holder);
    lan.netpipe("dhcp hold netns:blue --background")
        .status(4)
        .stderr_has("has no attachment with leases");
}

/// Waits until a process has ended.
fn ends(process: u64) {
    let end = Instant::now() + Duration::from_secs(20);
    while std::fs::read_link(format!("/proc/{process}/exe")).is_ok() {
        assert!(Instant::now() < end, "{process} goes on");
        std::thread::yield_now();
    }
}

#[test]
fn background_renewer_inherits_no_pipes_from_its_caller() {
    let lan = DhcpLan::new();
    let _server = lan.start_udhcpd((20, 30), "opt lease 600");
    // The pipe's reader waits until every process has closed it, under any descriptor number.
    let line = format!(
        "exec 7>&1 8>&2 && cd {} && {} --state-dir state --host-name h --ovs-db unix:/none/db.sock \
         attach netns:blue br0 dhcp --hold=background",
        lan.host.directory().display(),
        checkout::netpipe_binary(),
    );
    lan.host.sh(&line);
    let list = format!(
        "cd {} && {} --state-dir state --host-name h dhcp list --json",
        lan.host.directory().display(),
        checkout::netpipe_binary(),
    );
    let list: serde_json::Value = serde_json::from_str(&lan.host.sh(&list)).unwrap();
    let holder = list[0]["holder"].as_u64().unwrap();
    let of = |what: &str| format!("/proc/{holder}/{what}");
    let stat = std::fs::read_to_string(of("stat")).unwrap();
    // The renewer leads its own session (proc(5)).
    let session = stat.rsplit(')').next().unwrap().split_whitespace().nth(3);
    assert_eq!(session, Some(holder.to_string().as_str()));
    assert_eq!(std::fs::read_link(of("cwd")).unwrap().to_str(), Some("/"));
    assert_eq!(std::fs::read_to_string(of("comm")).unwrap(), "netpipe\n");
    let words = std::fs::read_to_string(of("cmdline")).unwrap();
    assert!(words.starts_with("netpipe\0--state-dir\0/"), "{words}");
    assert!(words.contains("--ovs-db\0unix:/none/db.sock\0"), "{words}");
    for number in ["7", "8"] {
        let open = std::fs::read_link(of("fd").as_str().to_owned() + "/" + number);
        let text = open.unwrap_or_default().display().to_string();
        assert!(!text.starts_with("pipe:"), "{number}: {text}");
    }
    let DhcpLan { host, blue, .. } = lan;
    host.remove_container(blue);
    ends(holder);
}

#[test]
fn renewer_survives_link_down_and_a_flushed_address() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(6)),
    );
    let held = lan.spawn_netpipe("attach netns:blue br0 dhcp --hold");
    held.wait_for_line("holding");
    // Without its address, the interface cannot send a renewal.
    lan.blue.sh("ip address flush dev eth1");
    held.wait_for_line("eth1: 10.9.0.70 for 6 s");
    lan.blue.sh("ip link set eth1 down");
    held.wait_for_line("the lease ended, requesting another one");
    lan.blue.sh("ip link set eth1 up");
    server.set_responder(fixed_lease_responder([10, 9, 0, 70], valid_lease_options(600)));
    held.wait_for_line("eth1: 10.9.0.70 for 600 s");
    lan.netpipe("check").status(0);
}

#[test]
fn renewer_backs_off_after_repeated_naks() {
    let lan = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(6)),
    );
    let held = lan.spawn_netpipe("attach netns:blue br0 dhcp --hold");
    held.wait_for_line("holding");
    let (note, times) = std::sync::mpsc::channel();
    server.set_responder(move |asked| {
        let _ = note.send(Instant::now());
        vec![asked.build_reply(NAK, [0; 4].into(), &encode_option(54, &[10, 9, 0, 1]))]
    });
    held.wait_for_line("the lease ended, requesting another one");
    let times: Vec<_> = times.iter().take(4).collect();
    // After two immediate attempts, the renewer backs off.
    assert!(times[3] - times[0] > Duration::from_secs(4));
    server.set_responder(fixed_lease_responder([10, 9, 0, 70], valid_lease_options(600)));
    held.wait_for_line("changed: eth1: 10.9.0.70 for 600 s");
}

/// The agent starts renewers too, which get no more capabilities than its unit allows.
#[test]
fn renewer_works_with_the_agents_capabilities() {
    let unit = include_str!("../../../crates/host/src/setup/netpipe-agent.service");
    let may = unit.lines().find_map(|line| line.strip_prefix("CapabilityBoundingSet="));
    let may = may.unwrap().to_lowercase().replace("cap_", "+");
    let set = format!("-all,{}", may.replace(' ', ","));
    let lan = DhcpLan::new();
    let _server = ScriptedDhcpServer::start(
        &lan.srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(8)),
    );
    lan.netpipe("attach netns:blue br0 dhcp").status(0);
    let start = |set: &str| {
        let words = ["--bounding-set", set, checkout::netpipe_binary()];
        let words = [&words[..], &["dhcp", "hold", "netns:blue"]].concat();
        LoggingProcess::start(lan.host.command_as("setpriv", words.as_slice()))
    };
    let held = start(&set.replace("+net_bind_service,", ""));
    held.wait_for_line("cannot send from port 68");
    held.assert_exits_with(1);
    start(&set).wait_for_line("renewed: eth1: 10.9.0.70");
}
