//! Network definitions for Docker's own drivers work when only the driver's name is changed to netpipe.

use super::compose::project::Project;
use super::network::DriverFixture;
use crate::checkout;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::until;
use crate::support::{Container, Host};

/// A LAN on `lan0` with a router at its first address.
fn lan(site: &DriverFixture) -> Container {
    let router = site.host.add_container("router");
    site.host.sh(&format!(
        "ip link add lan0 type veth peer name eth0 netns {} && ip link set lan0 up",
        router.netns_path()
    ));
    router.sh("ip link set eth0 up && ip address add 10.120.0.1/24 dev eth0 && \
         until ip link show eth0 | grep -q 'state UP'; do sleep 0.05; done");
    router
}

/// Runs the agent with Docker's mounts, as on a real host, so that it sees the files of the namespaces.
fn share_mounts(site: &mut DriverFixture) {
    let directory = site.private.directory();
    let pid = std::fs::read_to_string(directory.join("docker.pid")).unwrap();
    let line = format!(
        "--mount=/proc/{}/ns/mnt {} agent --docker-plugin {}/plugins/netpipe.sock",
        pid.trim(),
        checkout::netpipe_binary(),
        directory.display()
    );
    site.agent.kill();
    let call = site.host.command_as("nsenter", line);
    site.agent = LoggingProcess::start(call.env("NETPIPE_ENGINE", &site.engine.url));
    site.agent.wait_for_line("connected: ");
}

fn renames_links_that_are_up(host: &Host) -> bool {
    let tried = "ip link add a0 up type bridge && ip link set a0 name a1";
    host.try_sh(tried).code() == Some(0)
}

/// The addresses and routes that a container has at its first instruction.
#[track_caller]
fn first_look(site: &DriverFixture, network: &str) -> String {
    let line = format!("run --rm --network {network} local/busybox ip route");
    site.engine.run_cli(&line).status(0).out
}

#[test]
fn a_macvlan_network_keeps_its_options() {
    let mut site = DriverFixture::new(None);
    share_mounts(&mut site);
    let (host, engine) = (&site.host, &site.engine);
    let _router = lan(&site);
    let on_lan = "-o parent=lan0 --subnet 10.120.0.0/24";
    site.create_network(&format!("{on_lan} -o macvlan_mode=bridge lan"));
    let named = |name| format!("name=lan,driver-opt=com.docker.network.endpoint.ifname={name}");
    let routes = first_look(&site, &named("wan0"));
    assert!(routes.contains("default via 10.120.0.1 dev wan0"), "{routes}");
    assert!(routes.contains("src 10.120.0.2") && !routes.contains("eth"), "{routes}");
    // Docker cannot assign this interface name, but must still find the link.
    if renames_links_that_are_up(host) {
        let routes = first_look(&site, &named("wan"));
        assert!(routes.contains("default via 10.120.0.1 dev wan "), "{routes}");
        let web = engine.run(&format!("--network {}", named("eth7")));
        site.agent.wait_for_line(&format!("attached: {} eth7", web.name));
        host.netpipe("check").status(0);
        web.run_cli("network disconnect lan");
        assert!(!web.sh("ip link").contains("eth7"));
    }
    let line = "run --rm --network name=lan,driver-opt=vlan=10 local/busybox true";
    let refused = engine.run_cli(line).status(125);
    refused.stderr_has("`vlan` is not an");
    engine.run_cli("network rm lan").status(0);

    // A gateway that Docker invents becomes the default route only if it is the router.
    for (more, way) in [
        ("10.120.0.0/24 --ip-range 10.120.0.100/30", "172."),
        ("10.120.0.0/24 --ipam-driver netpipe", "172."),
        ("10.123.0.0/24", "172."),
        ("10.123.0.0/24 --gateway 10.123.0.200", "10.123.0.200"),
    ] {
        site.create_network(&format!("-o parent=lan0 --subnet {more} lan"));
        let routes = first_look(&site, "lan");
        let wanted = format!("default via {way}");
        assert!(routes.contains(&wanted), "{more}: {routes}");
        engine.run_cli("network rm lan").status(0);
    }

    host.sh("ip address add 10.120.0.10/24 dev lan0");
    host.netpipe("network add home --bridge br0 --subnet 10.121.0.0/24").status(0);
    for (options, why) in [
        ("-o network=home", "--ipam-driver netpipe --subnet 10.121.0.0/24"),
        ("--subnet 10.120.0.0/24", "pass `-o parent=lan0`"),
        ("-o parent=lan0 -o dhcp=true", "macvlan:eth0 dhcp"),
        ("-o parent=lan0 --ipam-driver netpipe", "macvlan:eth0 dhcp"),
        ("-o com.docker.network.bridge.enable_icc=false", "enable_icc=false"),
    ] {
        let line = format!("network create -d netpipe {options} lan");
        engine.run_cli(&line).status(1).stderr_has(why);
    }
}

#[test]
fn project_on_a_plain_bridge_keeps_its_addresses_when_recreated() {
    let site = DriverFixture::new(None);
    let text = "services:
  a: &service {image: local/busybox, networks: [back]}
  b: *service
  c: {image: local/busybox, networks: [back, default]}
networks:
  default: {driver: netpipe}
  back:
    driver: netpipe
    driver_opts:
      com.docker.network.bridge.name: shop
      com.docker.network.bridge.enable_icc: 'true'
      com.docker.network.container_iface_prefix: back
      com.docker.network.driver.mtu: 1400
    ipam: {driver: netpipe, config: [{subnet: 10.122.0.0/24}]}
";
    let project = Project::new(&site.engine, &site.host, text);
    let addresses = || {
        let own = |service| {
            let seen = project.exec(service, "ip -o -4 address show back0");
            let seen = seen.status(0).out;
            seen.split_whitespace().nth(3).unwrap().to_owned()
        };
        ["a", "b", "c"].map(own)
    };
    project.compose_ok("up -d");
    let before = addresses();
    project.assert_reaches("a", "10.122.0.1");
    project.exec("a", "ip link").stdout_has("mtu 1400");
    // Wait until the agent has recorded the right owner for each address.
    until("an address has another's name", || {
        let all = site.host.dump_store();
        let is_named = |(service, address): (&str, &String)| {
            let (ip, name) = (address.replace("/24", ""), format!("-{service}-1/"));
            let mut own = all.iter().filter(|(key, _)| key.ends_with(&format!("/{ip}")));
            own.any(|(_, value)| value.contains(&name))
        };
        let are_named = ["a", "b", "c"].into_iter().zip(&before).all(is_named);
        are_named.ok_or(all)
    });
    // Before version 29, Docker does not say which of several starting containers asks.
    project.compose_ok("up --no-start -t 2 --force-recreate");
    for service in ["a", "b", "c"] {
        project.compose_ok(format!("start {service}"));
    }
    assert_eq!(addresses(), before);
    project.compose_ok("down -t 0");
    let links = site.host.try_sh("ip link");
    links.stdout_lacks("shop").stdout_lacks("npb");
    assert_eq!(site.host.dump_store(), []);
}
