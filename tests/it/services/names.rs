//! The DNS names of services.

use nix::sys::signal::Signal;

use crate::fabric::outage::block_tcp_ports;
use crate::fabric::scene::FabricFixture;
use crate::support::poll::until;
use crate::support::{Container, needs};

/// Waits until a query has these addresses or this name as its answer.
#[track_caller]
fn finds(from: &Container, query: &str, wanted: &str) {
    let asked = format!(
        "busybox nslookup -type={query} 10.1.0.1 | sed -n 's/^Address: //p; s/.*name = //p' | sort | xargs"
    );
    until(&format!("{query} is not `{wanted}`"), || {
        let found = from.try_sh(&asked).out;
        (found.trim() == wanted).ok_or(found)
    });
}

#[test]
fn service_name_resolves_within_its_tenant_on_every_host() {
    if !needs("nftables") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    scene.add_tenant_network(1, "emca", "");
    scene.run_until_ok(1, "network add back --tenant acme --subnet 10.2.0.0/24");
    let attach = |name: &str, rest: &str| {
        scene.host(1).add_container(name);
        scene.run_until_ok(1, &format!("attach netns:{name} {rest}"));
    };
    attach("api", "net:acme 10.1.0.10/24");
    attach("one", "net:acme 10.1.0.11/24 --alias api --service api");
    attach("two", "net:back 10.2.0.12/24 --alias api --service api");
    let clients = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    let stranger = scene.start_container(1, "emca", 5);
    for client in &clients {
        for (query, wanted) in [
            ("a API.", "10.1.0.254"),
            ("aaaa api.", "fd00:10:1::1:0"),
            ("a api.acme.", "10.1.0.254"),
            ("a api.back.netpipe.internal.", "10.1.0.254"),
            ("ptr 254.0.1.10.in-addr.arpa.", "api.acme"),
            ("a one.", "10.1.0.11"),
            ("a tasks.api.", "10.1.0.11 10.2.0.12"),
            ("a Tasks.api.back.", "10.1.0.11 10.2.0.12"),
        ] {
            finds(&client.container, query, wanted);
        }
    }
    finds(&stranger.container, "a emca-5.", "10.1.0.5");
    finds(&stranger.container, "a api.netpipe.internal.", "");
    finds(&stranger.container, "a tasks.api.netpipe.internal.", "");
    for (drain, tasks) in [("--no-wait", ""), ("--undo", "10.1.0.11 10.2.0.12")] {
        scene.run_until_ok(1, &format!("host drain {drain}"));
        finds(&clients[1].container, "a tasks.api.", tasks);
    }
    scene.run_until_ok(2, "dns tasks.api").stdout_has("10.2.0.12");
    let listed = scene.run_until_ok(2, "dns api").stdout_has("(service)");
    listed.stdout_has("10.1.0.254").stdout_lacks("10.1.0.10");
    assert_eq!(scene.run_until_ok(2, "dns 10.1.0.254 --json").json()[0]["service"], true);

    // Without backends, the name resolves to a container of that name, or else still to the service.
    let far = &clients[1].container;
    scene.run_until_ok(1, "detach netns:one");
    scene.run_until_ok(1, "detach netns:two");
    finds(far, "a api.", "10.1.0.10");
    scene.run_until_ok(1, "detach netns:api");
    finds(far, "a api.", "10.1.0.254");

    // An agent that starts without the store has the services of its local copy.
    scene.run_until_ok(2, "attach netns:acme-6 net:acme --alias www");
    // The agent saves changes at intervals, and the latest ones when it stops.
    attach("early", "net:acme 10.1.0.13/24");
    attach("late", "net:acme 10.1.0.14/24");
    finds(far, "a late.", "10.1.0.14");
    scene.stop_agent(2, Signal::SIGTERM);
    block_tcp_ports(&scene, "7471-7473");
    scene.start_agent(2);
    finds(far, "a api.", "10.1.0.254");
    finds(far, "a late.", "10.1.0.14");
    scene.run_until_ok(1, "gc");
    finds(&clients[0].container, "a api.netpipe.internal.", "");
}
