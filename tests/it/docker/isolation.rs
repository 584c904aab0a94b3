//! Two tenants beside the networks of each supported Docker.

use std::net::{TcpListener, TcpStream};

use super::tenants::{
    add_network, create_external_netns, probe_source_address, start_container,
    start_fixture_with_docker,
};
use crate::checkout::require_env_var;
use crate::tenants::site::PROBE_TIMEOUT;

fn only_published_ports_are_reached(programs: &str) {
    let site = start_fixture_with_docker(Some(require_env_var(programs)));
    let _world = create_external_netns(&site);
    let create = |words| site.engine.run_cli(&format!("network create {words}")).status(0);
    // One network is older than netpipe's rules, and one is newer.
    create("plain");
    for (name, subnet) in [("shop", "10.1.0.0/24"), ("blog", "10.2.0.0/24")] {
        add_network(&site, &format!("{name} --tenant {name} --subnet {subnet}"));
        crate::support::poll::until(name, || {
            site.engine.run_cli(&format!("network inspect {name}")).into_result()
        });
    }
    create("-o com.docker.network.bridge.name=wiki named");
    let networks = ["shop", "blog", "bridge", "plain", "named"].into_iter();
    let all = Vec::from_iter(networks.zip(8080..).map(|(name, port)| {
        let one = start_container(
            &site,
            &format!("in-{name}"),
            &format!("--network {name} -p {port}:80"),
        );
        (one, format!("192.0.2.1:{port}"))
    }));
    let pairs = all[1..].iter().flat_map(|other| [(&all[0], other), (other, &all[0])]);
    let mut closed = Vec::new();
    for (((from, _), (to, published)), port) in pairs.zip(7000..) {
        probe_source_address(&from.namespaces(), published, to, 80);
        let ip = to.sh("ip -4 -o address show scope global | grep -oP 'inet \\K[0-9.]+'");
        let listener = to.namespaces().run(|| TcpListener::bind((ip.trim(), port))).unwrap();
        closed.push((&from.name, from.namespaces(), listener));
    }
    std::thread::scope(|scope| {
        for (name, place, listener) in &closed {
            let to = listener.local_addr().unwrap();
            let connect = move || TcpStream::connect_timeout(&to, PROBE_TIMEOUT);
            scope.spawn(move || assert!(place.run(connect).is_err(), "{name} reaches {to}"));
        }
    });
}

#[test]
fn only_published_ports_are_reachable_with_docker_20() {
    only_published_ports_are_reached("NETPIPE_TEST_DOCKER20");
}

#[test]
fn only_published_ports_are_reachable_with_docker_26() {
    only_published_ports_are_reached("NETPIPE_TEST_DOCKER26");
}

#[test]
fn only_published_ports_are_reachable_with_docker_28() {
    only_published_ports_are_reached("NETPIPE_TEST_DOCKER28");
}
