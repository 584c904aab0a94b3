//! Queries for netpipe's names never leak to a public DNS server, whichever process has stopped.
//! The host has no systemd.

use nix::sys::signal::Signal;

use super::table::PrivateHookFixture;
use super::tenant_names::{
    build_lookup_script, format_expected_lookups, run_docker, start_agent, start_fixture,
    start_fixture_with_docker,
};
use crate::checkout::require_env_var;
use crate::dhcp::server::LoggingProcess;
use crate::dns::process::{dns_pid, signal_dns, wait_for_dns_exit};
use crate::dns::{start_dnsmasq, start_dnsmasq_in};
use crate::support::poll::until;
use crate::support::{Namespaces, TestCommand, needs};

/// The upstream server's answer for every name.
const PUBLIC: &str = "192.0.2.7";

pub(super) fn kill_agent_and_dns(site: &PrivateHookFixture, agent: &mut LoggingProcess) {
    agent.kill();
    signal_dns(&site.host, Signal::SIGKILL);
    wait_for_dns_exit(&site.host);
}

#[track_caller]
fn assert_resolves(site: &PrivateHookFixture, client: &str, names: &str, addresses: &str) {
    let told = run_docker(site, &format!("exec {client}"), Some(&build_lookup_script(names)));
    assert_eq!(told, format_expected_lookups("127.0.0.11", addresses), "{client}: {names}");
}

fn place(site: &PrivateHookFixture, name: &str) -> Namespaces {
    let pid = run_docker(site, &format!("inspect -f {{{{.State.Pid}}}} {name}"), None);
    Namespaces::open(&format!("/proc/{}/ns/net", pid.trim()))
}

/// Runs the host's programs in a container's network namespace.
#[track_caller]
fn run_inside(site: &PrivateHookFixture, name: &str, script: &str) -> String {
    TestCommand::new(&place(site, name), "sh", ["-ec", script]).run().status(0).out
}

/// Docker's rules for DNS, without their random ports.
fn dockers_rules(site: &PrivateHookFixture, name: &str) -> String {
    run_inside(site, name, "iptables -t nat -S | sed -E 's/[0-9]{5}/PORT/'")
}

fn count_servers(site: &PrivateHookFixture, name: &str) -> usize {
    let text = run_docker(site, &format!("exec {name} cat /etc/resolv.conf"), None);
    text.lines().filter(|it| it.starts_with("nameserver")).count()
}

fn a_containers_own_firewall_changes_nothing(site: &PrivateHookFixture) {
    let script = "nft flush ruleset; for chain in INPUT OUTPUT; do iptables -P $chain DROP; \
                  for end in s d; do iptables -A $chain -p udp --${end}port 53 -j ACCEPT; done; done";
    run_inside(site, "admin", script);
    assert_resolves(site, "admin", "tasks.app example.app", "10.1.0.9 192.0.2.7");
}

/// A sidecar adds such a rule, after netpipe has removed Docker's.
fn a_redirect_gets_the_external_names(site: &PrivateHookFixture) {
    until("Docker's rules are removed", || !dockers_rules(site, "one").contains("NAT"));
    let _own = start_dnsmasq_in(&place(site, "one"), "--port=15353 --address=/#/192.0.2.99");
    run_inside(
        site,
        "one",
        "iptables -t nat -I OUTPUT -p udp --dport 53 -j REDIRECT --to-ports 15353",
    );
    assert_resolves(site, "one", "proxy example.app", "10.1.0.8 192.0.2.99");
}

fn removed_names_stay_private(
    site: &PrivateHookFixture,
    mut running: LoggingProcess,
) -> LoggingProcess {
    let names = "tasks.app tasks.app.shop one app api.example.com";
    assert_resolves(site, "proxy", names, "10.1.0.9 10.1.0.9 10.1.0.9 10.1.0.254 10.1.0.9");
    run_docker(site, "rm -f one", None);
    until("the service's removal", || {
        site.netpipe("gc");
        let listed = site.netpipe("service list").status(0).out;
        (!listed.contains("app")).ok_or(listed)
    });
    kill_agent_and_dns(site, &mut running);
    // Docker's rules are still there in `kind`.
    for client in ["proxy", "kind"] {
        let ask = "timeout 1 nslookup -type=a tasks.app. 2>&1; true";
        let told = run_docker(site, &format!("exec {client}"), Some(ask));
        assert!(!told.contains(PUBLIC), "{client}: {told}");
    }
    let running = start_agent(site);
    until("the DNS server's return", || {
        run_docker(site, "exec proxy", Some(&build_lookup_script("example.app"))).contains(PUBLIC)
    });
    assert_resolves(site, "proxy", names, "none none none none 192.0.2.7");
    let unknown =
        "one.shop tasks.dev tasks.dev.shop db.netpipe.internal db.netpipe.internal.example.com";
    assert_resolves(site, "proxy", unknown, "none none none none none");
    assert_resolves(
        site,
        "proxy",
        "other.shop tasks.org tasks.lan tasks.example.com",
        &[PUBLIC; 4].join(" "),
    );
    running
}

#[test]
fn names_never_leak_upstream_until_dockers_dns_is_restored() {
    if !needs("nftables") {
        return;
    }
    let site = start_fixture();
    site.netpipe("network add shop --tenant acme --subnet 10.1.0.0/24").status(0);
    let mut running = start_agent(&site);
    let _upstream =
        start_dnsmasq(&site.host, &format!("--listen-address=127.0.0.53 --address=/#/{PUBLIC}"));
    until("Docker has the network", || site.docker(&["network", "inspect", "shop"]).into_result());
    for (name, options) in [
        ("one", "shop --ip 10.1.0.9 -l netpipe.service=app --network-alias api.example.com"),
        ("proxy", "shop --ip 10.1.0.8"),
        ("admin", "shop --cap-add NET_ADMIN"),
        ("kind", "shop --cap-add NET_ADMIN"),
    ] {
        run_docker(&site, &format!("run -d --name {name} --network {options} local/busybox"), None);
        running.wait_for_line(&format!("attached: {name} "));
    }
    run_docker(
        &site,
        "run -d --name device --network none --device netpipe/net=shop local/busybox",
        None,
    );
    until("the other servers are hidden", || count_servers(&site, "device") == 1);
    until("Docker's rules are removed", || !dockers_rules(&site, "proxy").contains("NAT"));
    let original = dockers_rules(&site, "kind");
    assert_eq!(original.matches("NAT").count(), 4, "{original}");
    until("the backend", || {
        run_docker(&site, "exec proxy", Some(&build_lookup_script("tasks.app")))
            .contains("10.1.0.9")
    });
    a_containers_own_firewall_changes_nothing(&site);
    a_redirect_gets_the_external_names(&site);

    let server = dns_pid(&site.host);
    running.send_signal(Signal::SIGTERM);
    running.assert_exits_with(0);
    assert_resolves(&site, "proxy", "tasks.app example.app", "10.1.0.9 192.0.2.7");
    running = start_agent(&site);
    assert_eq!(dns_pid(&site.host), server);
    removed_names_stay_private(&site, running).kill();

    let socket = site.private.directory().join("plugins/netpipe.sock");
    let call =
        site.host.command(["agent", "--no-dns", "--docker-plugin", socket.to_str().unwrap()]);
    let _running = LoggingProcess::start(call.env("NETPIPE_ENGINE", &site.engine.url));
    until("netpipe's tables go", || {
        dns_pid(&site.host).is_none()
            && !run_inside(&site, "proxy", "nft list tables").contains("netpipe")
    });
    assert_eq!(dockers_rules(&site, "proxy"), original);
    assert_resolves(&site, "proxy", "proxy example.app", "10.1.0.8 192.0.2.7");
    assert!(count_servers(&site, "device") > 1);
    run_docker(&site, "rm -f proxy admin kind device", None);
}

#[test]
fn first_query_usually_reaches_netpipe_before_docker_28() {
    if !needs("nftables") {
        return;
    }
    let site = start_fixture_with_docker(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
    site.netpipe("network add shop --tenant acme --subnet 10.1.0.0/24").status(0);
    let _running = start_agent(&site);
    let _upstream =
        start_dnsmasq(&site.host, &format!("--listen-address=127.0.0.53 --address=/#/{PUBLIC}"));
    until("Docker has the network", || site.docker(&["network", "inspect", "shop"]).into_result());
    let is_public = |options: &str| {
        let run = format!("run --rm --network shop {options} local/busybox");
        run_docker(&site, &run, Some(&build_lookup_script("tasks.app"))).contains(PUBLIC)
    };
    // Docker does not wait for netpipe, which may be late on a crowded machine.
    let leaks = (0..6).filter(|_| is_public("")).count();
    assert!(leaks < 3, "{leaks} of 6");
    assert!(is_public("-l netpipe.dns=false"));
}
