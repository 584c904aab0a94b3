//! Containers on a Docker network resolve both Docker's names and netpipe's.

use std::net::UdpSocket;

use super::engine::Container;
use super::network::DriverFixture;
use crate::checkout::{self, require_env_var};
use crate::dhcp::server::LoggingProcess;
use crate::dns::process::wait_for_dns_exit;
use crate::dns::start_dnsmasq;
use crate::support::poll::until;

/// Looks up `name` at the container's first name server.
fn asked(container: &Container<'_>, name: &str) -> String {
    let line = format!("exec {} nslookup -type=a {name}.", container.name);
    container.engine.run_cli(&line).out
}

fn servers(container: &Container<'_>) -> Vec<String> {
    let line = format!("exec {} cat /etc/resolv.conf", container.name);
    let text = container.engine.run_cli(&line).status(0).out;
    let all = text.lines().filter_map(|line| line.strip_prefix("nameserver "));
    all.map(ToOwned::to_owned).collect()
}

fn both_are_asked(programs: Option<String>) {
    let site = DriverFixture::new(programs);
    // `far` is as unknown to Docker as a container of another host; `db` and `log` are in another network.
    let _others = ["far", "db", "log"].map(|name| site.host.add_container(name));
    assert!(!std::path::Path::new("/run/netns/log").exists(), "other sites see it");
    for line in [
        "bridge add br92 --address 10.92.0.1/24",
        "attach netns:far br92 10.92.0.50/24",
        "attach netns:db br93 10.93.0.50/24",
        "attach netns:log br93 10.93.0.51/24 fd93::51/64",
    ] {
        site.host.netpipe(line).status(0);
    }
    site.create_network("--internal --subnet 10.92.0.0/24 --gateway 10.92.0.1 -o bridge=br92 lan");
    let run = |options: &str| {
        let container = site.engine.run(&format!("--network lan {options}"));
        site.wait_until_recorded(&container);
        container
    };
    let (web, _db) = (run(""), run("--network-alias db --ip 10.92.0.9"));
    assert_eq!(servers(&web), ["127.0.0.11"]);
    for (name, address) in [
        ("far", "10.92.0.50"),
        ("db", "10.92.0.9"),
        ("db.br93", "10.93.0.50"),
        ("log", "10.93.0.51"),
    ] {
        for server in ["127.0.0.11", "10.92.0.1"] {
            let line = format!("exec {} nslookup -type=a {name}. {server}", web.name);
            site.engine.run_cli(&line).stdout_has(&format!("Address: {address}\n"));
        }
    }
    // With `ndots`, Docker answers every unknown name with an empty result.
    let dotted = run("--dns-option ndots:1");
    let line = format!("exec {} nslookup -type=aaaa log.", dotted.name);
    site.engine.run_cli(&line).stdout_has("fd93::51");
    let in_lan = format!("dns {}.lan", web.name);
    site.host.netpipe(&in_lan).status(0).stdout_has("10.92.0.");
    // Another host's Docker may have another network of that name.
    let elsewhere = site.host.command(&in_lan).env("NETPIPE_HOST", "h2");
    elsewhere.run().status(4);
    web.run_cli("restart -t 2");
    site.wait_until_recorded(&web);
    assert_eq!(servers(&web), ["127.0.0.11"]);
    assert!(asked(&web, "far").contains("10.92.0.50"));
    let refused = run("--label netpipe.dns=false");
    assert_eq!(servers(&refused), ["127.0.0.11"]);
    assert!(!asked(&refused, "far").contains("10.92.0.50"));
    let own = site.host.directory().join("resolv.conf");
    std::fs::write(&own, "nameserver 127.0.0.11\n").unwrap();
    let mounted = run(&format!("-v {}:/etc/resolv.conf:ro", own.display()));
    assert_eq!(servers(&mounted), ["127.0.0.11"]);
    assert!(asked(&mounted, "far").contains("10.92.0.50"));

    // Docker forwards queries to the agent, which must not forward them back in a loop.
    let given = run("--dns 10.92.0.1");
    assert_eq!(servers(&given), ["127.0.0.11"]);
    assert!(asked(&given, "far").contains("10.92.0.50"));
    assert!(asked(&given, "nosuch").contains("can't find nosuch"));

    let leave = format!("network disconnect lan {}", web.name);
    site.engine.run_cli(&leave).status(0);
    until("the agent stays in the container", || !web.sh("ss -Hltn").contains(":61053"));
    the_gateway_is_listed_if_the_agent_cannot_listen_inside(&site);
}

fn the_gateway_is_listed_if_the_agent_cannot_listen_inside(site: &DriverFixture) {
    let docker = |line: &str| site.engine.run_cli(line).status(0);
    docker("network create --subnet 10.94.0.0/24 own");
    let busy = site.engine.run("--network own");
    let _taken = busy.namespaces().run(|| UdpSocket::bind("0.0.0.0:61053")).unwrap();
    docker(&format!("network connect lan {}", busy.name));
    site.wait_until_recorded(&busy);
    assert_eq!(servers(&busy), ["10.92.0.1", "127.0.0.11"]);
    assert!(asked(&busy, "far").contains("10.92.0.50"));
    docker(&format!("network disconnect lan {}", busy.name));
    until("the gateway stays listed", || servers(&busy) == ["127.0.0.11"]);
}

#[test]
fn dockers_and_netpipes_names_resolve_with_current_docker() {
    both_are_asked(None);
}

#[test]
fn dockers_and_netpipes_names_resolve_with_docker_20_10() {
    both_are_asked(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
}

/// Starts an agent whose upstream DNS server is on the loopback interface.
fn agent_with_local_server(site: &DriverFixture) -> LoggingProcess {
    let host = &site.host;
    let line = format!(
        "cd {} && echo nameserver 127.0.0.2 >resolv.conf && mount --bind resolv.conf /etc/resolv.conf && \
         echo 192.0.2.8 nas >hosts && mount --bind hosts /etc/hosts && \
         exec {} agent --docker-plugin {}/plugins/netpipe.sock",
        host.directory().display(),
        checkout::netpipe_binary(),
        site.private.directory().display()
    );
    let words = ["--mount", "--propagation", "private", "sh", "-c", &line];
    let call = host.command_as("unshare", words);
    let agent = LoggingProcess::start(call.env("NETPIPE_ENGINE", &site.engine.url));
    agent.wait_for_line("connected: ");
    agent
}

/// Docker's own server resolves no external name here, because the engine's namespace has no uplink.
#[test]
fn hosts_dns_servers_resolve_external_names_except_on_internal_networks() {
    let mut site = DriverFixture::new(None);
    site.agent.kill();
    // The next agent would keep a running DNS server, which has the first agent's resolv.conf.
    wait_for_dns_exit(&site.host);
    site.agent = agent_with_local_server(&site);
    let options = "--listen-address=127.0.0.2 --address=/example.test/192.0.2.7";
    let _server = start_dnsmasq(&site.host, options);
    // The host has no address in the third network.
    for line in ["br92 --address 10.92.0.1/24", "br93 --address 10.93.0.1/24", "br94"] {
        site.host.netpipe(format!("bridge add {line}")).status(0);
    }
    for (n, option, finds) in [(92, "", true), (93, "--internal", false), (94, "", false)] {
        site.create_network(&format!(
            "{option} --subnet 10.{n}.0.0/24 --gateway 10.{n}.0.1 -o bridge=br{n} lan{n}"
        ));
        let web = site.engine.run(&format!("--network lan{n}"));
        site.wait_until_recorded(&web);
        let told = asked(&web, "example.test");
        assert!(told.contains("127.0.0.11:53"), "{told}");
        assert_eq!(told.contains("192.0.2.7"), finds, "{option}: {told}");
        let told = asked(&web, "nas");
        assert_eq!(told.contains("192.0.2.8"), finds, "{option}: {told}");
    }
}

#[test]
fn vlans_with_one_subnet_have_their_own_names() {
    let mut site = DriverFixture::new(None);
    site.host.start_ovs();
    site.restart_agent("");
    let _databases = [("acme", 10), ("emca", 20)].map(|(name, vlan)| {
        site.create_network(&format!(
            "--internal --ipam-driver netpipe --subnet 10.94.0.0/24 -o ovs=ovs0 -o vlan={vlan} {name}"
        ));
        let db = site.engine.run(&format!(
            "--network {name} --network-alias db --network-alias {name}-db --ip 10.94.0.{vlan}"
        ));
        site.wait_until_recorded(&db);
        db
    });
    let web = site.engine.run("--network emca");
    site.wait_until_recorded(&web);
    site.host.netpipe("check").status(0);
    // Only the agent knows these containers of another host, whose switch has another name.
    for vlan in [10, 20] {
        site.host.add_container(&format!("far{vlan}"));
        let line = format!(
            "attach netns:far{vlan} ovs1 10.94.0.1{vlan}/24 --vlan {vlan} --network docker-10.94.0.0-24 --alias db"
        );
        site.host.command(&line).env("NETPIPE_HOST", "h2").run().status(0);
    }
    until("the replica", || asked(&web, "db").contains("10.94.0.120"));
    let found = asked(&web, "db");
    assert!(found.contains("10.94.0.20") && found.matches("10.94.0.").count() == 2, "{found}");
    assert!(!asked(&web, "acme-db").contains("10.94.0."));
    let ports = || site.host.vsctl("list-ports ovs0").lines().count();
    let before = ports();
    drop(web);
    until("the port's removal", || ports() == before - 1);
}
