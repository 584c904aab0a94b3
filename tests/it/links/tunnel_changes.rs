//! A tunnel changes its options while it carries traffic.

use std::fs;
use std::net::UdpSocket;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;

use super::bridge_changes::{assert_mtu, attach_container};
use crate::support::poll::until;
use crate::support::wan::Wan;
use crate::support::{Container, RunOutput, needs};

const VXLAN: &str = "tunnel add vxlan wan --vni 7";

/// Sends datagrams back and forth during `change`, and fails if one is lost.
fn assert_no_loss(ends: [(&Container, &str); 2], change: impl FnOnce()) {
    let [near, far] = ends
        .map(|(container, ip)| container.namespaces().run(|| UdpSocket::bind((ip, 0)).unwrap()));
    let mut number = 0_u32;
    let mut exchange = move || {
        number += 1;
        for (from, to) in [(&near, &far), (&far, &near)] {
            to.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            from.send_to(&number.to_be_bytes(), to.local_addr().unwrap()).unwrap();
            // The duplicate of an earlier datagram must not hide a loss.
            let mut received = [0; 4];
            while received != number.to_be_bytes() {
                to.recv(&mut received).expect("a datagram is lost");
            }
        }
    };
    exchange();

    let (running, stopped) = channel::<()>();
    let traffic = thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_micros(200)) == Err(RecvTimeoutError::Timeout) {
            exchange();
        }
        exchange();
    });
    change();
    drop(running);
    traffic.join().unwrap();
}

/// Applies `changes` to the first host's tunnel, which must not disturb its second peer.
fn change_around_a_peer(tunnel: &str, vlan: &str, changes: &[&str]) {
    let wan = Wan::new(3, 1500);
    let mut webs = Vec::new();
    let remotes = ["192.0.9.2 --remote 192.0.2.2", "192.0.1.2", "192.0.1.2"];
    for ((site, remotes), number) in wan.hosts.iter().zip(remotes).zip(1..) {
        site.netpipe(format!("{tunnel} --bridge br0 --remote {remotes}")).status(0);
        webs.push(site.host.add_container("web"));
        site.netpipe(format!("attach netns:web br0 10.0.0.{number}/24 {vlan}")).status(0);
    }
    let site = &wan.hosts[0];
    let set_remotes = |remotes: &str| {
        site.netpipe(format!("{tunnel} --bridge br0 --remote {remotes} --exact")).status(0);
    };

    let ends = [(&webs[0], "10.0.0.1"), (&webs[1], "10.0.0.2")];
    assert_no_loss(ends, || {
        set_remotes("192.0.3.2 --remote 192.0.2.2");
        assert!(webs[0].eventually_reaches("10.0.0.3"));
        // VXLAN learns from any sender, so one more frame from that host would bring its address back.
        wan.hosts[2].netpipe("tunnel del wan").status(0);
        set_remotes("192.0.2.2 --mtu 1400");
        assert!(!site.host.sh("bridge fdb; ip -d link").contains("192.0.3.2"));
        set_remotes("192.0.9.2 --remote 192.0.2.2");
        site.netpipe("tunnel peer del wan 192.0.9.2").status(0);
        for line in changes {
            site.netpipe(*line).status(0);
        }
    });
    site.netpipe("check").status(0);
}

#[test]
fn the_other_peer_of_vxlan_loses_no_packet() {
    if needs("vxlan") {
        let bridge =
            "bridge add br0 --exact --mtu 1300 --address 10.0.0.9/24 --mac 02:00:00:00:00:01";
        change_around_a_peer(
            VXLAN,
            "",
            &[bridge, "bridge add br0 --exact --stp", "bridge add br0 --exact"],
        );
    }
}

#[test]
fn the_other_peer_of_a_gre_mesh_loses_no_packet() {
    if needs("gretap") && needs("vlan_filtering") {
        let trunk =
            "tunnel add gretap wan --key 7 --bridge br0 --remote 192.0.2.2 --trunk 10,30 --exact";
        change_around_a_peer("tunnel add gretap wan --key 7 --trunk 10,20", "--vlan 10", &[trunk]);
    }
}

#[test]
fn a_gre_mesh_keeps_its_links_when_it_starts_or_stops_fragmenting() {
    if !needs("gretap") {
        return;
    }
    let wan = Wan::new(2, 1500);
    let [near, far] = [0, 1].map(|nth| &wan.hosts[nth]);
    let tunnel = "tunnel add gretap wan --key 7 --bridge br0 --remote 192.0.9.2,192.0.2.2";
    near.netpipe(tunnel).status(0);
    far.netpipe("tunnel add gretap wan --key 7 --bridge br0 --remote 192.0.1.2").status(0);
    let [web, db] = [(near, 1), (far, 2)].map(|(site, number)| {
        let container = site.host.add_container("web");
        site.netpipe(format!("attach netns:web br0 10.0.0.{number}/24")).status(0);
        container
    });
    near.host.sh("ip link add lan0 type veth peer lan1");

    let list_indexes = || near.host.sh("ip -o link show master br0 type gretap | cut -d : -f 1");
    let indexes = list_indexes();
    let assert_fragmenting_links = |expected: usize| {
        let links = near.host.sh("ip -d link show master br0 type gretap");
        for flag in [" nopmtudisc ", " ignore-df "] {
            assert_eq!(links.matches(flag).count(), expected, "{links}");
        }
        assert_eq!(list_indexes(), indexes);
        near.netpipe("check").status(0);
    };
    assert_no_loss([(&web, "10.0.0.1"), (&db, "10.0.0.2")], || {
        near.netpipe(format!("{tunnel} --mtu 1500")).status(0);
        assert_fragmenting_links(2);
        near.netpipe(format!("{tunnel} --mtu 1400 --exact")).status(0);
        assert_fragmenting_links(0);

        // The machines behind a NIC send frames that exceed the tunnel's MTU.
        near.netpipe("bridge port add br0 lan0").status(0);
        assert_fragmenting_links(2);
        near.host.sh("ip link set wan type gretap noignore-df");
        near.netpipe("check").status(1).stdout_has("`wan` does not fragment large packets");
        near.netpipe("check --repair");
        assert_fragmenting_links(2);
    });
}

#[test]
fn the_other_peer_of_vxlan_loses_no_flooded_packet() {
    if needs("vxlan") {
        change_around_a_peer(&format!("{VXLAN} --no-learning"), "", &[]);
    }
}

#[test]
fn the_other_peer_of_a_geneve_mesh_loses_no_packet() {
    if needs("geneve") {
        replace_first_peer(
            &Wan::new(2, 1500),
            "geneve wan --vni 7",
            "br0",
            "192.0.9.2",
            Some("192.0.8.2"),
        );
    }
}

/// Replaces or removes the first of two peers while the second carries traffic.
fn replace_first_peer(
    wan: &Wan,
    options: &str,
    bridge: &str,
    first: &str,
    successor: Option<&str>,
) {
    let [near, far] = [0, 1].map(|nth| &wan.hosts[nth]);
    let ipv6 = first.contains(':');
    let tunnel = format!("tunnel add {options} --bridge {bridge} --remote");
    near.netpipe(format!("{tunnel} {first},{}", far.underlay_ip(ipv6))).status(0);
    far.netpipe(format!("{tunnel} {}", near.underlay_ip(ipv6))).status(0);
    let [web, db] = [(near, 1), (far, 2)].map(|(site, number)| {
        let container = site.host.add_container("web");
        site.netpipe(format!("attach netns:web {bridge} 10.0.0.{number}/24")).status(0);
        container
    });
    assert!(web.eventually_reaches("10.0.0.2"));

    assert_no_loss([(&web, "10.0.0.1"), (&db, "10.0.0.2")], || {
        near.netpipe(match successor {
            Some(new) => format!("{tunnel} {new},{} --exact", far.underlay_ip(ipv6)),
            None => format!("tunnel peer del wan {first}"),
        })
        .status(0);
    });
    near.netpipe("check").status(0);
    near.netpipe("tunnel list").stdout_lacks("wan-");
}

#[test]
fn the_other_peer_of_open_vswitch_loses_no_packet() {
    replace_first_peer(
        &super::ovs_tunnel::setup_two_ovs_hosts(),
        "gre wan --key 7",
        "ovs0",
        "192.0.9.2",
        None,
    );
}

/// From linux/personality.h.
const UNAME26: u32 = 0x2_0000;

/// Returns the thread's previous personality.
#[expect(unsafe_code, reason = "nix is built without this call")]
fn set_personality(persona: u32) -> u32 {
    // SAFETY: personality(2) takes and returns only numbers.
    let earlier = unsafe { libc::personality(persona.into()) };
    u32::try_from(earlier).unwrap()
}

#[test]
fn the_other_peer_loses_no_packet_before_linux_6_2() {
    if !needs("gretap") || !needs("ip6gretap") {
        return;
    }
    // This thread's children now see the kernel version as 2.6.
    let usual = set_personality(UNAME26);
    for (options, first) in [("", "192.0.9.2"), ("--dev up0", "192.0.9.2"), ("", "fd00:9::2")] {
        let wan = Wan::new(2, 1500);
        replace_first_peer(&wan, &format!("gretap wan --key 7 {options}"), "br0", first, None);
        let link = wan.hosts[0].host.sh("ip -d link show wan");
        assert!(link.contains(" port_no 0x1 "), "it was renamed: {link}");
        assert_eq!(link.contains("dev up0"), !options.is_empty(), "{link}");
    }
    set_personality(usual);
}

#[test]
fn geneve_without_a_bridge_changes_its_remote_in_place() {
    if !needs("geneve") {
        return;
    }
    let wan = Wan::new(2, 1500);
    let [near, far] = [0, 1].map(|nth| &wan.hosts[nth].host);
    let tunnel = "tunnel add geneve wan --vni 7 --exact --address";
    far.netpipe(format!("{tunnel} 10.0.0.2/24 --remote 192.0.1.2")).status(0);
    near.netpipe(format!("{tunnel} 10.0.0.1/24 --remote 192.0.9.2")).status(0);
    near.sh("ip route add 10.7.0.0/24 dev wan");

    near.netpipe(format!("{tunnel} 10.0.0.1/24 --remote 192.0.2.2")).status(0);
    near.sh("ping -n -q -c 1 -w 10 10.0.0.2");
    assert!(near.sh("ip route").contains("10.7.0.0/24"));
}

#[test]
fn vlan_add_refuses_a_half_changed_tunnel() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    let tunnel = format!("{VXLAN} --bridge br0 --exact --remote");
    host.netpipe(format!("{tunnel} 192.0.2.2")).status(0);
    host.command(format!("{tunnel} 192.0.3.2,192.0.2.2"))
        .inject_fault("kill:1")
        .run()
        .assert_killed();
    // As if the kill had come within the step that changes the remote.
    host.sh("bridge fdb append 00:00:00:00:00:00 dev wan dst 192.0.2.2 port 0 && ip link set wan type vxlan remote 192.0.3.2");

    host.netpipe("vlan add br0 wan 10").status(3).stderr_has("check --repair");
    host.netpipe("check --repair").status(0);
    host.sh("bridge fdb del 00:00:00:00:00:00 dev wan dst 192.0.2.2");
    assert!(!host.sh("bridge fdb").contains("192.0.2.2"));
}

#[test]
fn a_narrowed_tunnel_caps_an_explicit_container_mtu() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    attach_container(host, "web", "br0 10.0.0.5/24 --mtu 1400");

    for mtu in [1300, 1450, 1300] {
        host.netpipe(format!("{VXLAN} --remote 192.0.2.2 --bridge br0 --exact --mtu {mtu}"))
            .status(0);
        assert_mtu(host, "web", mtu.min(1400));
    }
}

#[test]
fn attachments_follow_a_tunnel_that_widens_moves_and_leaves() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    let tunnel = format!("{VXLAN} --remote 192.0.2.2 --exact --bridge");
    host.netpipe("bridge add br0 --mtu 9000").status(0);
    host.netpipe(format!("{tunnel} br0 --mtu 1300")).status(0);
    attach_container(host, "web", "br0 10.0.0.5/24");
    attach_container(host, "db", "br1 10.1.0.5/24");

    for (line, web, db) in [
        (format!("{tunnel} br0"), 1450, 1500),
        (format!("{tunnel} br1"), 9000, 1450),
        ("tunnel del wan".into(), 9000, 1500),
    ] {
        host.netpipe(line).status(0).stderr("");
        assert_mtu(host, "web", web);
        assert_mtu(host, "db", db);
        host.netpipe("check").status(0);
    }
}

#[test]
fn a_named_remote_replaces_the_peers() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    let add = |remotes: &str| host.netpipe(format!("{VXLAN} --remote {remotes}")).status(0);
    let peers = || {
        host.sh(
            "bridge fdb | sed -n 's/^00:00:00:00:00:00 .*dst //p' | cut -d' ' -f1 | sort | xargs",
        )
    };
    add("192.0.2.2,192.0.3.2 --bridge br0");

    add("192.0.2.2,192.0.4.2").stdout_has("it has the peer 192.0.3.2").stderr("");
    assert_eq!(peers(), "192.0.2.2 192.0.4.2\n");
    add("192.0.5.2").stdout_has("it has the peer 192.0.2.2");
    assert_eq!(peers(), "192.0.5.2\n");
    host.netpipe("tunnel list").stdout_has("br0");
    host.netpipe("check").status(0);
}

#[test]
fn a_named_trunk_replaces_the_vlans() {
    if !needs("gretap") || !needs("vlan_filtering") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    for (options, vlans) in [
        ("--remote 192.0.2.2 --key 7 --bridge br0 --trunk 10,20", "10 20"),
        ("--trunk 10,30", "10 30"),
        ("--remote 192.0.3.2", "10 30"),
        ("--vlan 20", "20"),
        ("--key 8", "20"),
        ("--trunk 40", "40"),
    ] {
        host.netpipe(format!("tunnel add gretap wan {options}")).status(0);
        let listed = host.sh("bridge vlan show dev wan | grep -oE '[0-9]+' | xargs");
        assert_eq!(listed.trim(), vlans, "{options}");
    }
    host.netpipe("check").status(0);
}

#[test]
fn no_fault_leaves_a_tunnel_without_its_guard() {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.netpipe("network add lab --bridge br0 --subnet 10.9.0.0/24 --nat").status(0);
    let before = host.snapshot();
    let add = |fault: String| {
        host.command(format!("{VXLAN} --remote 192.0.2.2")).inject_fault(&fault).run()
    };
    let is_guarded = || host.sh("nft list ruleset").contains("192.0.2.2");

    let mut has_guard_failed = false;
    for nth in 1.. {
        let run = add(format!("fail:{nth}"));
        if run.code() == Some(0) {
            break;
        }
        has_guard_failed |= run.err.contains("cannot keep containers out");
        before.assert_same(&host.snapshot());

        add(format!("kill:{nth}")).assert_killed();
        assert!(is_guarded() || !host.sh("ip link").contains(" wan:"));
        host.netpipe("tunnel del wan").status(0);
    }
    assert!(has_guard_failed && is_guarded());
}

#[test]
fn a_peer_that_became_the_first_can_be_removed() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;

    for remotes in ["192.0.2.2 --remote 192.0.3.2", "192.0.3.2", "192.0.4.2"] {
        host.netpipe(format!("{VXLAN} --dev up0 --exact --remote {remotes}")).status(0);
    }
    assert_eq!(host.sh("bridge fdb").matches(" dst ").count(), 1);
}

#[test]
fn an_mtu_below_1280_keeps_the_bridges_ipv6_addresses_and_accept_ra() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    let set_mtu = |mtu: u32| {
        host.netpipe(format!("{VXLAN} --remote 192.0.2.2 --bridge br0 --exact --mtu {mtu}"))
    };
    set_mtu(1200).status(0);

    set_mtu(1400).status(0);
    assert_eq!(host.sh("cat /proc/sys/net/ipv6/conf/br0/accept_ra").trim(), "0");
    host.netpipe("bridge add br0 --address fd01::1/64").status(0);
    set_mtu(1200).status(3).stderr_has("fd01::1/64");
}

#[test]
fn an_export_does_not_pin_the_tunnels_mtu() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.netpipe("bridge add br0").status(0);
    host.netpipe(format!("{VXLAN} --remote 192.0.2.2 --bridge br0")).status(0);

    let path = host.directory().join("site.yaml");
    fs::write(&path, host.netpipe("export").out).unwrap();
    host.netpipe(format!("apply --prune=all -f {}", path.display()))
        .status(0)
        .stdout_has("0 changed");
}

fn waits_for_a_lock(pid: u32) -> bool {
    let locks = fs::read_to_string("/proc/locks").unwrap();
    locks.lines().any(|line| line.contains("->") && line.contains(&format!(" {pid} ")))
}

#[test]
fn a_repair_waits_for_a_running_change() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    let tunnel = format!("{VXLAN} --remote 192.0.2.2 --bridge br0");
    host.netpipe("bridge add br0").status(0);
    host.netpipe(&tunnel).status(0);
    attach_container(host, "web", "br0 10.0.0.5/24");
    let finish = |child| RunOutput::wait(child, "netpipe", Duration::from_secs(60)).status(0);

    let mut mtu = 1450;
    for command in [tunnel.as_str(), "bridge add br0"] {
        for nth in 1.. {
            mtu -= 1;
            let change = host
                .command(format!("{command} --mtu {mtu} --exact"))
                .inject_fault(&format!("stop:{nth}"))
                .spawn_piped();
            let pid = Pid::from_raw(change.id().cast_signed());
            let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
            if !matches!(waitid(Id::Pid(pid), flags).unwrap(), WaitStatus::Stopped(..)) {
                finish(change);
                break;
            }

            let repair = host.command("check --repair").spawn_piped();
            until("the repair does not wait", || waits_for_a_lock(repair.id()));
            kill(pid, Signal::SIGCONT).unwrap();
            finish(change);
            finish(repair).stdout_lacks("did not finish");
            assert_mtu(host, "web", mtu);
        }
    }
}

#[test]
fn dropping_an_omitted_conflicting_option_needs_exact() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let add =
        |options: &str| wan.hosts[0].host.netpipe(format!("{VXLAN} --remote 192.0.2.2 {options}"));
    add("--address 10.8.0.1/24").status(0);

    add("--bridge br0").status(2).stderr_has("--exact");
    let contradiction = add("--bridge br0 --address 10.8.0.1/24").status(2).err;
    assert!(!contradiction.contains("--exact"), "{contradiction}");
    add("--bridge br0 --exact").status(0);
}
