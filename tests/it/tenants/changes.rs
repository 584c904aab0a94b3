//! NAT and published ports while the host, a container or the records change.

use std::time::Duration;

use super::site::{PROBE_TIMEOUT, TenantFixture, publish_tcp_udp_args};
use super::sockets::{EchoClient, Protocol, dual_stack_ips};
use crate::commands::gc_races::wait_until_blocked_on_lock;
use crate::converge::agent::Agent;
use crate::support::poll::until;
use crate::support::{Host, RunOutput, lock};

/// A host that did not forward, with a container that has a port.
fn site() -> TenantFixture {
    let mut site = TenantFixture::new();
    site.host.sh("echo 0 >/proc/sys/net/ipv4/ip_forward");
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.attach("web", "shop", "10.1.0.5", &publish_tcp_udp_args("8080:80"));
    site
}

#[test]
fn forwarding_follows_changes_of_the_hosts_uplink() {
    let site = site();
    let host = &site.host;
    let both_ways = "web 4 203.0.113.1:80 far 192.168.7.2
        far 4 192.168.7.2:8080 web";
    // A deleted network's gateway does not count as an uplink.
    site.add_network("lan", "10.9.0.0", "--bridge br9 --nat");
    host.netpipe("network del lan").status(0);
    host.netpipe("check").status(0);

    host.netpipe("bridge add br0").status(0);
    for line in ["add br0 eth0 --take-address", "del br0 eth0"] {
        host.netpipe(format!("bridge port {line}")).status(0);
        host.netpipe("check").status(0);
        site.assert_reachability(both_ways);
    }

    let agent = Agent::start_settled(host);
    host.sh("for to in 1 0; do echo $to >/proc/sys/net/ipv4/ip_forward; done");
    site.assert_reachability(both_ways);
    // The uplink has no address of its own.
    host.sh("set -e; ip -4 address flush dev eth0; ip address add 192.168.7.2/32 dev lo
        ip route add 192.168.7.9 dev eth0; ip route replace default via 192.168.7.9");
    until("whole", || host.netpipe("check").into_result());
    site.assert_reachability(both_ways);
    agent.wait_for_no_problems();
}

#[test]
fn published_ports_keep_working_with_a_second_network() {
    let site = site();
    let host = &site.host;
    site.add_network("back", "10.2.0.0", "--tenant acme");
    host.netpipe("attach netns:web net:back").status(0).stderr("");
    site.assert_reachability("far 192.168.7.2:8080 web");
    host.netpipe("detach netns:web eth2").status(0);

    host.add_container("db");
    host.netpipe("attach netns:db net:shop -p 8080:80 --dry-run")
        .stdout("")
        .stderr_has("port 8080/tcp is already in use by `netns:web`");
    host.netpipe("attach netns:web net:shop -p 8080:81 --dry-run").status(0);

    // Another port is added to the existing attachment.
    let more = "attach netns:web net:shop -p 8081:80";
    host.netpipe(more).status(0).stdout_has("netns:web eth1");
    let route = "--route default,via=10.1.0.1,table=7";
    let second = "attach netns:web net:back -p 8082:80";
    host.netpipe(second)
        .status(0)
        .stderr_has("the published ports of `eth1` lose their default route");
    host.netpipe("detach netns:web eth2").status(0);
    host.netpipe(format!("{more} {route}")).status(0);
    host.netpipe(second).status(0).stderr("");
    site.assert_reachability(
        "far 4 192.168.7.2:8081/tcp web
        far 4 192.168.7.2:8082/tcp web",
    );
}

#[test]
fn attach_fails_if_its_network_is_removed_concurrently() {
    let host = Host::new();
    let web = host.add_container("web");
    let add = "network add shop --tenant acme";
    host.netpipe(add).status(0);
    // This lock blocks the attach before it reserves, and the removal after it has deleted the record.
    let held = lock::acquire(&host, "routes", "all");
    let lines = ["attach netns:web net:shop -p 8080:80", "network del shop"];
    let started = lines.map(|line| {
        let mut child = host.command(line).spawn_piped();
        wait_until_blocked_on_lock(&mut child, "routes", "all");
        (child, line)
    });
    drop(held);
    let [attach, del] =
        started.map(|(child, line)| RunOutput::wait(child, line, Duration::from_secs(60)));
    attach.stderr_has("another process has removed or changed network `shop`");
    del.status(0);
    web.sh("! ip link show eth1");
    host.netpipe(add).status(0);
}

#[test]
fn agent_does_not_withdraw_ports_during_a_running_detach() {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("network add shop --tenant acme").status(0);
    host.netpipe("attach netns:web net:shop -p 8080:80").status(0);
    // The test stands in for a detach that has marked its record, and has yet to withdraw the port.
    let held = lock::acquire(&host, "bridge", "npr1");
    host.rewrite_store_values(|text| {
        text.replace("\"publish\":", "\"detaching\":true,\"publish\":")
    });
    let agent = Agent::start(&host);
    let file = lock::lock_file_path("bridge", "npr1");
    until("the agent waits", || {
        let open = format!("ls -l /proc/{}/fd | grep -q {file}", agent.pid());
        host.try_sh(&open).into_result()
    });
    host.sh("nft list table inet netpipe-nat | grep -q 8080");
    drop(held);
    until("the port goes", || {
        host.try_sh("! nft list table inet netpipe-nat | grep -q 8080").into_result()
    });
}

#[test]
fn failed_removal_keeps_the_addresses_of_stopped_containers() {
    let host = Host::new();
    host.netpipe("network add shop --tenant acme --subnet 10.1.0.0/24").status(0);
    host.netpipe("ip reserve shop 10.1.0.9 --note STOPPED").status(0);
    let note = "netpipe:h1/docker-stopped/web/0123456789ab/1";
    host.rewrite_store_values(|text| text.replace("STOPPED", note));
    let before = host.dump_store();
    for line in ["network del shop", "tenant del acme"] {
        let failed = host.command(line).env("NETPIPE_FAULT", "fail:1").run();
        failed.status(1).stderr_has("nothing has changed");
        assert_eq!(host.dump_store(), before, "{line}");
    }
    host.netpipe("network del shop").status(0);
}

/// Each datagram renews the flow's first translation, so a stale one would last for ever.
#[test]
fn active_udp_flow_follows_a_subnet_added_to_the_tenant() {
    let mut site = site();
    let web = site.host.get_container("web");
    let open = |ip| {
        EchoClient::connect(web.namespaces(), Protocol::Udp, None, (ip, 80).into(), PROBE_TIMEOUT)
            .unwrap()
    };
    let clients = Vec::from_iter(dual_stack_ips("203.0.113.1").into_iter().map(open));
    let ask = |client: &EchoClient| until("an answer", || client.round_trip("who"));
    assert!(clients.iter().all(|it| ask(it).0 == "far"));

    let gateways = "--gateway 203.0.113.9 --gateway fd00:203:0:113::9";
    let options = format!("--tenant acme {gateways}");
    site.add_network("late", "203.0.113.0", &options);
    site.attach("inside", "late", "203.0.113.1", "");
    for (client, own) in clients.iter().zip(dual_stack_ips("10.1.0.5")) {
        assert_eq!(ask(client), ("inside".into(), own));
    }
}
