//! A running agent renews every lease.

use nix::sys::signal::Signal;

use super::agent::Agent;
use super::{Leased, holder, host_end, until_sh};
use crate::checkout;
use crate::dhcp::server::{
    DhcpLan, LoggingProcess, NAK, NO_RENEWAL_WARNING, RELEASE, REQUEST, ScriptedDhcpServer,
    encode_option, fixed_lease_responder, valid_lease_options,
};
use crate::support::Host;
use crate::support::poll::until;

const FIRST: [u8; 4] = [10, 9, 0, 70];

/// Waits for a request that renews the lease of `address`. A request after an expiry has no client
/// address.
fn renews(server: &ScriptedDhcpServer, address: [u8; 4]) {
    while server.wait_for_message(REQUEST).ciaddr.octets() != address {}
}

#[track_caller]
fn until_lease(host: &Host, address: &str, seconds: u32) {
    until("no such lease", || {
        let all = host.netpipe("dhcp list --json").status(0).json();
        let is_it = all[0]["address"] == address && all[0]["seconds"] == seconds;
        is_it.ok_or(all)
    });
}

#[test]
fn lease_renewal_survives_agent_restarts_a_pause_and_a_nak() {
    let DhcpLan { host, srv, .. } = DhcpLan::new();
    let server =
        ScriptedDhcpServer::start(&srv, fixed_lease_responder(FIRST, valid_lease_options(8)));
    let agent = Agent::start(&host);
    host.netpipe("attach netns:blue br0 dhcp").status(0).stderr("");
    assert_eq!(holder(&host), Some(agent.pid()));
    host.netpipe("agent pause").status(0);
    renews(&server, FIRST);
    drop(agent);
    assert_eq!(holder(&host), None);
    host.netpipe("agent resume").status(0);
    let agent = Agent::start(&host);
    server.set_responder(fixed_lease_responder(FIRST, valid_lease_options(9)));
    until_lease(&host, "10.9.0.70/24", 9);

    // Only the second request for another address is answered.
    let (mut other, mut is_late) =
        (fixed_lease_responder([10, 9, 0, 80], valid_lease_options(600)), false);
    server.set_responder(move |asked| match asked.kind {
        REQUEST if asked.ciaddr.octets() == FIRST => {
            vec![asked.build_reply(NAK, [0; 4].into(), &encode_option(54, &[10, 9, 0, 1]))]
        }
        _ if !std::mem::replace(&mut is_late, true) => Vec::new(),
        _ => other(asked),
    });
    until_lease(&host, "10.9.0.80/24", 600);
    host.netpipe("dhcp release netns:blue").status(0);
    assert_eq!(holder(&host), None);
    agent.wait_for_no_problems();
}

#[test]
fn agent_takes_over_from_a_dead_renewer_and_yields_to_dhcp_hold() {
    let lan = DhcpLan::new();
    let host = &lan.host;
    let server =
        ScriptedDhcpServer::start(&lan.srv, fixed_lease_responder(FIRST, valid_lease_options(600)));
    lan.netpipe("attach netns:blue br0 dhcp --hold=background").status(0);
    let _leased = Leased(host, "netns:blue");
    let agent = Agent::start_settled(host);
    let process = holder(host).unwrap();
    assert_ne!(process, agent.pid());
    server.set_responder(fixed_lease_responder(FIRST, valid_lease_options(8)));
    lan.netpipe("dhcp renew netns:blue").status(0);
    host.sh(&format!("kill -9 {process}"));
    server.set_responder(fixed_lease_responder(FIRST, valid_lease_options(601)));
    until_lease(host, "10.9.0.70/24", 601);
    assert_eq!(holder(host), Some(agent.pid()));
    lan.netpipe("check").status(0);
    let children = format!("cat /proc/{}/task/*/children || true", agent.pid());
    until("the agent has children besides the DNS server", || {
        let all = host.sh(&children);
        let server = crate::dns::process::dns_pid(host).unwrap_or_default();
        (all.trim() == server.to_string()).ok_or(all)
    });

    let held = lan.spawn_netpipe("dhcp hold netns:blue");
    held.wait_for_line("holding");
    assert_ne!(holder(host), Some(agent.pid()));
    server.set_responder(fixed_lease_responder(FIRST, valid_lease_options(602)));
    held.send_signal(Signal::SIGTERM);
    held.assert_exits_with(0);
    server.wait_for_message(RELEASE);
    until_lease(host, "10.9.0.70/24", 602);
    // The agent's thread releases the lease when the target ends.
    agent.settle();
    // A renewer releases its lease only if it started before the namespace ended.
    until_sh(host, "ip netns exec blue grep -q '^[0-9a-f]' /proc/net/packet");
    host.sh("rm /run/netns/blue");
    server.wait_for_message(RELEASE);
}

#[test]
fn without_an_agent_attach_warns_and_list_shows_the_expired_lease() {
    let lan = DhcpLan::new();
    let _server =
        ScriptedDhcpServer::start(&lan.srv, fixed_lease_responder(FIRST, valid_lease_options(6)));
    let file = lan.host.directory().join("lan.yaml");
    let topology =
        "{version: 1, name: lan, attachments: {'netns:blue': [{link: br0, address: dhcp}]}}";
    std::fs::write(&file, topology).unwrap();
    lan.netpipe(&format!("apply -f {}", file.display())).status(0).stderr(NO_RENEWAL_WARNING);
    until("it has not expired", || {
        let list = lan.netpipe("list").status(0).out;
        let has_expired = list.contains("10.9.0.70/24(expired)");
        has_expired.ok_or(list)
    });
}

/// Root has 128 inotify instances by default.
#[test]
fn leases_share_one_inotify_instance_and_each_ends_with_its_namespace_file() {
    let lan = DhcpLan::new();
    let host = &lan.host;
    let _server = lan.start_dnsmasq("--dhcp-range=10.9.0.50,10.9.0.60,120");
    let agent = Agent::start_settled_with(host, &[("NETPIPE_LOG", "netpipe=info")]);
    let count_instances = || host.sh(&format!("ls -l /proc/{}/fd | grep -c inotify", agent.pid()));
    let instances = count_instances();

    host.sh("ip netns add red; ip netns add green");
    for name in ["blue", "red", "green"] {
        lan.netpipe(&format!("attach netns:{name} br0 dhcp")).status(0);
        until("no renewer", || agent.count_log_lines(&format!("holding: netns:{name} ")) == 1);
    }
    assert_eq!(count_instances(), instances);

    // A renewer keeps its namespace alive, and with it the host's end of the link.
    let red_end = host_end(host, "netns:red");
    host.sh("ip netns del red");
    until_sh(host, &format!("! ip link show {red_end}"));
    host.sh("ip netns exec green grep -q '^[0-9a-f]' /proc/net/packet");
}

/// A lease needs more than ten files, and without systemd a process may open 1,024 or at most 4,096.
#[test]
fn agent_raises_the_kernels_default_limit_on_open_files() {
    let host = Host::new();
    let may_raise =
        host.try_sh("prlimit --nofile=4096 prlimit --nofile=524288 true").code() == Some(0);
    let limit = if may_raise { 524_288 } else { 4096 };

    let words = ["--nofile=1024:4096", checkout::netpipe_binary(), "agent"];
    let agent = LoggingProcess::start(host.command_as("prlimit", words));
    until_sh(&host, &format!("grep 'open files  *{limit} ' /proc/{}/limits", agent.pid()));
}
