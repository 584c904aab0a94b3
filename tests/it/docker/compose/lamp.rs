//! examples/compose/provider/lamp: a private network with fixed addresses.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use super::project::{Project, import_image};
use crate::converge::agent::Agent;
use crate::docker::engine::Engine;
use crate::support::poll::until;

const PATIENCE: Duration = Duration::from_secs(10);

/// Checks that `web` serves its page, which needs `app` and `db`.
#[track_caller]
fn answers(project: &Project<'_>) {
    project.wait_until_wired(3);
    let page = project.host.namespaces().run(|| {
        let web = "10.50.0.10:80".parse().unwrap();
        let mut stream = TcpStream::connect_timeout(&web, PATIENCE)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(b"GET /cgi-bin/index HTTP/1.0\r\n\r\n")?;
        let mut page = String::new();
        stream.read_to_string(&mut page).map(|_| page)
    });
    let page = page.unwrap();
    assert!(page.ends_with("row 1 of the table\n"), "{page}");
}

#[test]
fn private_network_is_created_and_removed_with_its_project() {
    let engine = Engine::docker();
    let host = engine.host();
    import_image(&engine, &host);
    let _agent = Agent::start_with(&host, &[("NETPIPE_ENGINE", &engine.url)]);
    let project = Project::from_example(&engine, &host, "lamp", &[]);
    project.compose_ok("up -d");
    answers(&project);
    // The services have no other network.
    for (service, address) in [("web", "10.50.0.10"), ("app", "10.50.0.11")] {
        let links = project.exec(service, "ip -o link show").status(0).out;
        assert_eq!(links.lines().count(), 2, "{links}");
        let inside = project.exec(service, "ip -o -4 address").status(0).out;
        assert!(inside.contains(&format!("eth1    inet {address}/24")), "{inside}");
    }
    let seen = project.exec("netpipe", "env").status(0).out;
    for variable in [
        "NET_BRIDGE=br-lamp",
        "NET_LINK=net:lamp",
        "NET_SUBNET=10.50.0.0/24",
        "NET_ADDRESS_ADMIN=10.50.0.9",
        "NET_ADDRESS_DB=10.50.0.12",
        "NET_ADDRESS_SPARE=10.50.0.100",
    ] {
        assert!(seen.lines().any(|line| line == variable), "{variable}: {seen}");
    }

    // A second `up` changes nothing.
    let (store, containers) = (host.dump_store(), project.container_ids());
    let links = host.sh("ip -o link show master br-lamp");
    project.compose_ok("up -d");
    assert_eq!(host.dump_store(), store);
    assert_eq!(project.container_ids(), containers);
    assert_eq!(host.sh("ip -o link show master br-lamp"), links);
    answers(&project);

    // A restart gives new namespaces, and the agent attaches them.
    project.compose_ok("restart -t 1 web");
    answers(&project);
    project.compose_ok("restart -t 1");
    answers(&project);
    assert_eq!(project.container_ids(), containers);

    // A stopped service's address stays reserved.
    project.netpipe("ip list lamp").status(0).stdout_has("-db-1/eth1 (reserved)  netpipe:compose");
    // Stopped services have no links, but the shared objects stay.
    project.compose_ok("stop -t 1");
    until("the bridge has ports", || host.sh("ip -o link show master br-lamp").is_empty());
    project.netpipe("compose list").status(0).stdout_has("br-lamp");
    project.compose_ok("up -d");
    answers(&project);
    assert_eq!(project.container_ids(), containers);

    project.compose_ok("down -t 1");
    until("records are left", || host.dump_store().is_empty());
    project.assert_gone();
    project.assert_no_link("br-lamp");
    project.compose_ok("down -t 1");
    project.assert_gone();
}
