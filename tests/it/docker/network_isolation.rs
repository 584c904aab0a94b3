//! A network of netpipe's driver is at least as isolated as one of Docker's bridge driver.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use super::compose::project::Project;
use super::engine::{Container, skip_unless_docker_28};
use super::network::DriverFixture;
use super::tenants::{
    add_network, create_external_netns, probe_source_address, start_container, start_fixture,
    start_fixture_with_docker,
};
use crate::checkout::require_env_var;
use crate::dhcp::server::LoggingProcess;
use crate::plugin::packets::probe_tcp_source_ip;
use crate::support::poll::until;
use crate::support::{Namespaces, TestCommand};
use crate::tenants::site::PROBE_TIMEOUT;

/// A listening port that the clients must not reach.
struct ClosedPort<'a> {
    server: &'a Namespaces,
    ip: &'a str,
    clients: &'a [&'a Namespaces],
}

fn closed<'a>(
    server: &'a Namespaces,
    ip: &'a str,
    clients: &'a [&'a Namespaces],
) -> ClosedPort<'a> {
    ClosedPort { server, ip, clients }
}

#[track_caller]
fn assert_closed(ports: &[ClosedPort<'_>]) {
    std::thread::scope(|scope| {
        for port in ports {
            let listener = port.server.run(|| TcpListener::bind("[::]:0")).unwrap();
            let ip: IpAddr = port.ip.parse().unwrap();
            let to = SocketAddr::new(ip, listener.local_addr().unwrap().port());
            for (nth, client) in port.clients.iter().enumerate() {
                let listener = listener.try_clone().unwrap();
                scope.spawn(move || {
                    let connected = client.run(|| TcpStream::connect_timeout(&to, PROBE_TIMEOUT));
                    assert!(connected.is_err(), "client {nth} reaches {to}");
                    drop(listener);
                });
            }
        }
    });
}

fn sh(place: &Namespaces, script: &str) -> String {
    let run = TestCommand::new(place, "sh", ["-ec", script]).run();
    run.status(0).out.trim().to_owned()
}

/// Makes the host forward for everyone, as if forwarding had been on before Docker started.
fn route_lan_through_host(site: &DriverFixture, lan: &Namespaces) {
    site.host.sh("iptables -P FORWARD ACCEPT && ip6tables -P FORWARD ACCEPT");
    sh(lan, "ip route add default via 192.0.2.1; ip route add default via 2001:db8::1");
}

fn start_tenant_container(site: &DriverFixture) -> Container<'_> {
    add_network(site, "customer");
    until("Docker lacks the tenant's network", || {
        site.engine.run_cli("network inspect customer").into_result()
    });
    start_container(site, "guest", "--network customer")
}

fn gateway_bridge_ip(container: &Container<'_>) -> String {
    let script = "ip route get 192.0.2.2 | grep -oP 'src \\K[0-9.]+'";
    container.sh(script).trim().to_owned()
}

#[test]
fn a_project_that_changes_only_its_driver_gets_tenants() {
    skip_unless_docker_28();
    let site = start_fixture();
    let lan = create_external_netns(&site);
    let text = "services:
  app: {image: local/busybox, container_name: app, ports: ['8080:80'], networks: [default, back]}
  web: {image: local/busybox, container_name: web}
  db: {image: local/busybox, container_name: db, networks: [back]}
networks:
  default: {driver: netpipe, enable_ipv6: true}
  back: {driver: netpipe, internal: true}
";
    let project = Project::new(&site.engine, &site.host, text);
    project.compose_ok("up -d");
    let guest = start_tenant_container(&site);
    // Using an existing tenant's name gives no access to that tenant.
    add_network(&site, "vault --tenant acme");
    site.create_network("acme");
    let namesake = start_container(&site, "namesake", "--network acme");
    let plain = start_container(&site, "plain", "");
    route_lan_through_host(&site, &lan);

    let inspect = |name: &str| site.engine.run_cli(&format!("inspect {name}")).json()[0].clone();
    let open =
        |name: &str| Namespaces::open(&format!("/proc/{}/ns/net", inspect(name)["State"]["Pid"]));
    let shown = |name: &str, field: &str| {
        let networks = inspect(name)["NetworkSettings"]["Networks"].clone();
        let network = networks.as_object().unwrap().values().next().unwrap();
        network[field].as_str().unwrap().to_owned()
    };
    let [app, web, db] = ["app", "web", "db"].map(open);
    let (web_ip, web_ipv6) = (shown("web", "IPAddress"), shown("web", "GlobalIPv6Address"));
    let db_ip = shown("db", "IPAddress");
    for to in ["web", "db", &web_ip, &web_ipv6, &db_ip, "192.0.2.2", "2001:db8::2"] {
        project.assert_reaches("app", to);
    }
    assert_eq!(probe_tcp_source_ip(&lan, "192.0.2.1:8080", (&app, 80)), "192.0.2.2");
    assert_eq!(probe_tcp_source_ip(&lan, "[2001:db8::1]:8080", (&app, 80)), "2001:db8::2");
    site.host.netpipe("network show acme").stdout_has("acme.docker");

    let [guest_ns, namesake_ns, plain_ns] = [&guest, &namesake, &plain].map(Container::namespaces);
    let strangers = &[&guest_ns, &namesake_ns, &plain_ns, &lan, &db];
    let own_ip = sh(&web, "ip route get 192.0.2.2 | grep -oP 'src \\K[0-9.]+'");
    assert_closed(&[
        closed(&web, &web_ip, strangers),
        closed(&web, &own_ip, strangers),
        closed(&web, &web_ipv6, &[&lan]),
        closed(&db, &db_ip, &[&web]),
        closed(&plain_ns, &shown("plain", "IPAddress"), &[&web]),
        closed(&lan, "192.0.2.2", &[&db]),
    ]);

    drop((guest, namesake, plain));
    project.compose_ok("down -t 2");
    site.engine.run_cli("network rm acme").status(0);
    until("a tenant outlives its network", || {
        let tenants = site.host.netpipe("tenant list --json").status(0).json();
        (tenants.as_array().unwrap().len() == 2).ok_or(tenants)
    });
}

/// Replaces the agent with that of the last release, if NETPIPE_TEST_OLD_PROGRAM names one.
fn start_old_agent(site: &mut DriverFixture) {
    let Ok(program) = std::env::var("NETPIPE_TEST_OLD_PROGRAM") else {
        return;
    };
    let socket = site.private.directory().join("plugins/netpipe.sock");
    site.agent.kill();
    let call = site.host.command_as(program, format!("agent --docker-plugin {}", socket.display()));
    site.agent = LoggingProcess::start(call.env("NETPIPE_ENGINE", &site.engine.url));
    site.agent.wait_for_line("connected: ");
}

/// Before Docker 28, a network without options has a bridge, which only a table of the host isolates.
#[test]
fn upgrade_isolates_a_networks_bridge_while_its_containers_run() {
    let mut site = start_fixture_with_docker(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
    let lan = create_external_netns(&site);
    start_old_agent(&mut site);
    site.create_network("--subnet 10.5.0.0/24 shop");
    site.create_network("--subnet 10.6.0.0/24 -o com.docker.network.bridge.name=blog blog");
    let [app, db, blog, plain] = [
        ("app", "--network shop --ip 10.5.0.8 -p 8080:80"),
        ("db", "--network shop --ip 10.5.0.9"),
        ("blog", "--network blog --ip 10.6.0.9"),
        ("plain", ""),
    ]
    .map(|(name, options)| {
        let line = format!("run -d --name {name} {options} local/busybox");
        site.engine.run_cli(&line).status(0);
        if !options.is_empty() {
            site.agent.wait_for_line(&format!("attached: {name} "));
        }
        let pid = site.engine.run_cli(&format!("inspect -f {{{{.State.Pid}}}} {name}"));
        Namespaces::open(&format!("/proc/{}/ns/net", pid.out.trim()))
    });
    route_lan_through_host(&site, &lan);

    site.agent.kill();
    site.host.try_sh("nft delete table inet netpipe-drivers");
    probe_tcp_source_ip(&lan, "10.5.0.9:81", (&db, 81));
    let check = || site.host.command("check").env("NETPIPE_ENGINE", &site.engine.url).run();
    check().status(1).stdout_has("`netpipe-drivers` is missing");

    site.restart_agent("");
    site.agent.wait_for_line("`netpipe-drivers` is missing");
    let guest = start_tenant_container(&site);
    let guest_ns = guest.namespaces();
    assert_closed(&[
        closed(&db, "10.5.0.9", &[&lan, &plain, &blog, &guest_ns]),
        closed(&blog, "10.6.0.9", &[&lan, &plain, &db, &guest_ns]),
    ]);
    probe_tcp_source_ip(&app, "10.5.0.9:81", (&db, 81));
    probe_tcp_source_ip(site.host.namespaces(), "10.5.0.9:81", (&db, 81));
    probe_tcp_source_ip(&db, "192.0.2.2:81", (&lan, 81));
    probe_tcp_source_ip(&lan, "192.0.2.1:8080", (&app, 80));

    site.engine.run_cli("rm -f app db blog plain").status(0);
    site.engine.run_cli("network rm shop blog").status(0);
    site.host.try_sh("nft list tables").stdout_lacks("netpipe-drivers");
}

#[test]
fn vlans_are_isolated_from_each_other_and_the_host_on_docker_gwbridge() {
    let mut site = start_fixture();
    site.host.start_ovs();
    site.restart_agent("");
    site.agent.wait_for_line("connected: ");
    let lan = create_external_netns(&site);
    site.create_network("--subnet 10.10.0.0/24 -o ovs=ovs0 -o vlan=10 red");
    site.create_network("--subnet 10.20.0.0/24 -o ovs=ovs0 -o vlan=20 blue");
    // The driver's calls must suffice, so that nothing is open when a container starts.
    site.host.netpipe("agent pause").status(0);
    let red = start_container(&site, "red", "--network red -p 8080:80");
    let blue = start_container(&site, "blue", "--network blue");
    let plain = start_container(&site, "plain", "");

    // What `"iptables": false` leaves, with an administrator's own NAT.
    route_lan_through_host(&site, &lan);
    site.host.sh("iptables -F && iptables -t raw -F");
    site.host.try_sh("sysctl -w net.bridge.bridge-nf-call-iptables=0");

    let (red_ip, blue_ip) = (gateway_bridge_ip(&red), gateway_bridge_ip(&blue));
    let gateway = red.sh("ip route show default | grep -oP 'via \\K[0-9.]+'");
    let [red_ns, blue_ns, plain_ns] = [&red, &blue, &plain].map(Container::namespaces);
    probe_tcp_source_ip(&blue_ns, "192.0.2.2:81", (&lan, 81));
    probe_source_address(&lan, "192.0.2.1:8080", &red, 80);
    probe_source_address(site.host.namespaces(), "127.0.0.1:8080", &red, 80);

    // One direction is bridged, and the other goes through the host's routing.
    blue.sh(&format!("ip route add {red_ip} via {gateway}"));
    let host = site.host.namespaces();
    assert_closed(&[
        closed(&red_ns, &red_ip, &[&blue_ns, &plain_ns, &lan]),
        closed(host, gateway.trim(), &[&red_ns]),
        closed(host, "192.0.2.1", &[&blue_ns]),
    ]);
    blue.sh(&format!("ip route del {red_ip}"));
    assert_closed(&[closed(&blue_ns, &blue_ip, &[&red_ns])]);

    // The ports of containers that an earlier release has started.
    site.wait_until_recorded(&blue);
    site.host.sh(
        "for port in $(ip -o link show master docker_gwbridge | grep -oP 'veth[0-9a-f]+'); do \
         bridge link set dev $port isolated off; done",
    );
    probe_source_address(&red_ns, &format!("{blue_ip}:81"), &blue, 81);
    site.host.netpipe("agent resume").status(0);
    site.agent.wait_for_line("is not isolated");
    assert_closed(&[closed(&blue_ns, &blue_ip, &[&red_ns])]);
}
