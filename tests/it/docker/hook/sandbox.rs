//! examples/compose/sandbox, and the other ways to join a tenant: no resolver bypasses an outbound
//! list.

use std::fs;
use std::mem::ManuallyDrop;
use std::net::TcpListener;

use super::absence::kill_agent_and_dns;
use super::table::PrivateHookFixture;
use super::tenant_names::{
    build_lookup_script, format_expected_lookups, run_docker, start_agent, start_fixture,
};
use crate::checkout::repo_root;
use crate::dns::{start_dnsmasq, start_dnsmasq_in};
use crate::docker::compose::project::Project;
use crate::support::poll::until;
use crate::support::{Container, needs};

/// Queries Docker's DNS server at its real port, which /proc shows to everybody.
const PAST_THE_AGENT: &str = "for port in $(grep -o ' 0B00007F:[0-9A-F]*' /proc/net/udp | cut -d: -f2); do \
                              timeout 2 nslookup -type=a port.secret.test. 127.0.0.11:$((0x$port)) & done; wait";

/// Prints which of the API's port, its other port and another machine take a connection.
const CONNECT: &str = "for to in '192.0.2.2 443' '192.0.2.2 444' '192.0.2.3 443'; do \
                       nc -w 20 $to -e true 2>/dev/null && echo $to; done; true";

/// A machine beyond the host, with the API at 192.0.2.2 and another site at 192.0.2.3.
fn world(site: &PrivateHookFixture) -> (Container, [TcpListener; 2]) {
    let world = site.host.add_container("world");
    site.host.sh(&format!(
        "ip link add out0 type veth peer name eth0 netns {} && ip link set out0 up && \
         ip address add 192.0.2.1/24 dev out0",
        world.netns_path()
    ));
    world.sh(
        "ip link set eth0 up && for last in 2 3; do ip address add 192.0.2.$last/24 dev eth0; done",
    );
    let listen = |port| world.namespaces().run(|| TcpListener::bind(("0.0.0.0", port))).unwrap();
    let listeners = [443, 444].map(listen);
    (world, listeners)
}

/// The script is each container's first instruction.
fn every_way_in_is_guarded(site: &PrivateHookFixture) {
    let script = format!(
        "for name in api.test first.secret.test; do \
         nslookup -type=a $name. | grep -A1 ^Name | grep ^Address || echo none; done; \
         ({PAST_THE_AGENT}) >/dev/null 2>&1; \
         until [ $(grep -c ^nameserver /etc/resolv.conf) = 1 ]; do usleep 20000; done"
    );
    let device = "--device netpipe/net=sandbox";
    // On Docker's own networks, the list does not filter connections.
    for (way, connect) in [
        ("--network sandbox --label netpipe.dns=false".to_owned(), CONNECT),
        (format!("--network none {device}"), CONNECT),
        (format!("--network own {device} --label netpipe.dns=false"), "echo 192.0.2.2 443"),
    ] {
        let run = format!("run --rm --label netpipe.out=api.test:443 {way} local/busybox");
        let told = run_docker(site, &run, Some(&format!("{script}; {connect}")));
        assert_eq!(told, "Address: 192.0.2.2\nnone\n192.0.2.2 443\n", "{way}");
    }
    run_docker(site, "run -d --name late --network own local/busybox", None);
    site.netpipe("attach late net:sandbox --out api.test:443").status(0);
    let told = run_docker(site, "exec late", Some(&script));
    assert_eq!(told, "Address: 192.0.2.2\nnone\n");
    site.netpipe("detach late").status(0);
    let told = run_docker(site, "exec late", Some(&build_lookup_script("other.test")));
    assert_eq!(told, format_expected_lookups("127.0.0.11", "192.0.2.3"));
    run_docker(site, "rm -f late", None);
}

/// `wiki.test` is known only to the server of `--dns`.
fn own_servers_count_as_the_list_allows(site: &PrivateHookFixture, world: &Container) {
    let options = "--local=/#/ --address=/wiki.test/192.0.2.3 --address=/api.test/192.0.2.2";
    let _server = start_dnsmasq_in(world.namespaces(), options);
    let script = format!("{}; {CONNECT}", build_lookup_script("wiki.test api.test"));
    let allowed = "wiki.test:443,192.0.2.2:53/udp";
    for (way, list, server, addresses, reached) in [
        ("sandbox", "wiki.test:443", "127.0.0.11", "none none", ""),
        ("sandbox", allowed, "127.0.0.11", "192.0.2.3 none", "192.0.2.3 443\n"),
        (
            "none --device netpipe/net=sandbox",
            allowed,
            "10.9.0.1",
            "192.0.2.3 none",
            "192.0.2.3 443\n",
        ),
    ] {
        let run = format!(
            "run --rm --dns 192.0.2.2 --label netpipe.out={list} --network {way} local/busybox"
        );
        let told = run_docker(site, &run, Some(&script));
        assert_eq!(told, format_expected_lookups(server, addresses) + reached, "{way} {list}");
    }
}

#[test]
fn a_sandbox_reaches_one_api_and_nothing_else() {
    if !needs("nftables") {
        return;
    }
    let site = start_fixture();
    let (world, _listeners) = world(&site);
    let text =
        fs::read_to_string(repo_root().join("examples/compose/sandbox/compose.yaml")).unwrap();
    let add = text.lines().find_map(|line| line.strip_prefix("#   netpipe "));
    site.netpipe(add.unwrap()).status(0);
    let mut running = start_agent(&site);
    // Docker's DNS server queries a loopback server from the host's namespace.
    let options = "--listen-address=127.0.0.53 --local=/#/ --host-record=api.test,192.0.2.2 \
                   --address=/other.test/secret.test/192.0.2.3 --log-queries";
    let server = start_dnsmasq(&site.host, options);
    until("Docker has the network", || {
        site.docker(&["network", "inspect", "sandbox"]).into_result()
    });
    run_docker(&site, "network create --subnet 10.8.0.0/24 own", None);
    let project = Project::new(&site.engine, &site.host, &text).with_env("API", "api.test:443");
    // After a failure, `down` would wait for a stopped agent.
    let project = ManuallyDrop::new(project);
    project.compose_ok("up -d");
    let inside = format!("exec {}-sandbox-1", project.name);
    let sh = |script: &str| run_docker(&site, &inside, Some(script));
    assert_eq!(sh(CONNECT), "");
    let names = build_lookup_script("api.test running.secret.test sandbox");
    assert_eq!(sh(&names), format_expected_lookups("127.0.0.11", "192.0.2.2 none 10.9.0.2"));
    assert_eq!(sh(CONNECT), "192.0.2.2 443\n");
    every_way_in_is_guarded(&site);
    own_servers_count_as_the_list_allows(&site, &world);

    kill_agent_and_dns(&site, &mut running);
    let told = sh(&format!("timeout 1 nslookup -type=a dead.secret.test.; {PAST_THE_AGENT}"));
    assert!(!told.contains("192.0.2.3"), "{told}");
    assert_eq!(sh(CONNECT), "192.0.2.2 443\n");
    let mut again = start_agent(&site);
    until("the agent answers again", || sh(&build_lookup_script("api.test")).contains("192.0.2.2"));
    // Docker's server is open again once the list allows all names.
    run_docker(&site, "run -d --name free --network sandbox local/busybox", None);
    again.wait_for_line("attached: free ");
    again.kill();
    site.netpipe("network add sandbox --out internet").status(0);
    let told = run_docker(&site, "exec free", Some(&build_lookup_script("last.other.test")));
    assert_eq!(told, format_expected_lookups("127.0.0.11", "192.0.2.3"));
    server.assert_no_line_before("secret", "last.other.test");
    // Docker would wait for the agent.
    let _running = start_agent(&site);
    run_docker(&site, "rm -f free", None);
    drop(ManuallyDrop::into_inner(project));
}
