//! How the agent forwards queries to the host's DNS servers, and which responses it accepts.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::Shutdown;

use serde_json::json;

use super::{
    Client, FORMERR, NOERROR, NOTIMP, NXDOMAIN, PATIENT, REFUSED, SERVFAIL, Scene, build_a_query,
    connect, gist, receive, response, send,
};
use crate::checkout;

#[test]
fn upstream_servers_are_tried_in_order() {
    // The first two servers, the agent's own address and a closed port, yield no response.
    let scene = Scene::new(&format!(
        "nameserver 10.0.0.1\nnameserver 127.0.0.9\nnameserver 127.0.0.3\n{PATIENT}"
    ));
    let [first, second] = ["127.0.0.2", "127.0.0.3"].map(|address| scene.server(address));
    let client = Client::new(&scene.web);
    client.ask(1, "loop.test");
    second.answer(NOERROR, 1);
    assert_eq!(gist(&client.told()), (1, NOERROR, 1));
    scene.set_resolv_conf("nameserver 10.0.0.1");
    client.ask(2, "only-a-loop.test");
    assert_eq!(gist(&client.told()), (2, SERVFAIL, 0));

    scene.set_resolv_conf(&format!("nameserver 127.0.0.2\nnameserver 127.0.0.3\n{PATIENT}"));
    for code in [REFUSED, SERVFAIL, NOTIMP] {
        client.ask(3, "refused.test");
        first.answer(code, 0);
        second.answer(NOERROR, 1);
        assert_eq!(gist(&client.told()), (3, NOERROR, 1), "{code}");
    }
    client.ask(4, "silent.test");
    first.asked();
    second.answer(NOERROR, 1);
    assert_eq!(gist(&client.told()), (4, NOERROR, 1));
    // A slow server may be the only one that knows the name.
    client.ask(5, "slow.test");
    second.answer(NXDOMAIN, 0);
    client.ask(6, "db");
    assert_eq!(gist(&client.told()), (6, NOERROR, 1));
    first.answer(NOERROR, 2);
    assert_eq!(gist(&client.told()), (5, NOERROR, 2));
    // The agent does not wait for a silent server beyond the client's timeout.
    scene.set_resolv_conf("nameserver 127.0.0.2\nnameserver 127.0.0.3\noptions timeout:1");
    client.ask(7, "absent.test");
    second.answer(NXDOMAIN, 0);
    assert_eq!(gist(&client.told()), (7, NXDOMAIN, 0));
}

#[test]
fn only_a_response_that_matches_the_query_is_accepted() {
    let scene = Scene::new(&format!("nameserver 127.0.0.2\n{PATIENT}"));
    let [server, other] = ["127.0.0.2", "127.0.0.3"].map(|address| scene.server(address));
    let client = Client::new(&scene.web);
    let (mut ids, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for _ in 0..8 {
        client.ask(1, "Example.test");
        let (asked, by) = server.asked();
        let id = gist(&asked).0;
        ids.insert(id);
        ports.insert(by.port());
        other.say(by, &response(&asked, NXDOMAIN, 0));
        for stray in [build_a_query(id ^ 1, "example.test"), build_a_query(id, "other.test")] {
            server.say(by, &response(&stray, NXDOMAIN, 0));
        }
        server.say(by, &asked);
        server.say(by, &response(&build_a_query(id, "example.test"), NOERROR, 1));
        let right = response(&build_a_query(1, "Example.test"), NOERROR, 1);
        assert_eq!(client.told(), right);
    }
    assert!(ids.len() > 4 && ports.len() > 4, "{ids:?} {ports:?}");

    // A repeated query, as from a forwarding loop, waits for the first one's response.
    for (id, name) in [(2, "twice.test"), (3, "TWICE.test"), (4, "db")] {
        client.ask(id, name);
    }
    assert_eq!(gist(&client.told()).0, 4);
    server.answer(NOERROR, 1);
    let both = BTreeSet::from([client.told(), client.told()].map(|told| gist(&told)));
    assert_eq!(both, [(2, NOERROR, 1), (3, NOERROR, 1)].into());

    // A server without EDNS support.
    let mut with_edns = build_a_query(5, "old.test");
    with_edns[11] = 1;
    with_edns.extend([0, 0, 41, 4, 0, 0, 0, 0, 0, 0, 0]);
    client.0.send(&with_edns).unwrap();
    server.answer(FORMERR, 0);
    server.answer(NOERROR, 1);
    assert_eq!(gist(&client.told()), (5, NOERROR, 1));

    // A server that truncates to an empty response: a client without TCP still gets addresses.
    let listener = scene.listener("127.0.0.2");
    client.ask(6, "many.test");
    let (asked, by) = server.asked();
    let mut truncated = response(&asked, NOERROR, 0);
    truncated[2] |= 2;
    server.say(by, &truncated);
    let (mut stream, _) = listener.accept().unwrap();
    let asked = receive(&mut stream);
    send(&mut stream, &response(&asked, NOERROR, 100));
    let told = client.told();
    assert_eq!((gist(&told), told[2] & 2), ((6, NOERROR, 30), 2));
}

#[test]
fn pipelined_tcp_queries_do_not_block_each_other() {
    let scene = Scene::new(&format!("nameserver 127.0.0.2\n{PATIENT}"));
    let server = scene.server("127.0.0.2");
    let mut stream = connect(&scene.web);
    send(&mut stream, &build_a_query(1000, "slow.test"));
    send(&mut stream, &response(&build_a_query(1001, "db"), NOERROR, 0));
    (0..300).for_each(|id| send(&mut stream, &build_a_query(id, "db")));
    let told: BTreeSet<_> = (0..300).map(|_| gist(&receive(&mut stream))).collect();
    assert_eq!(told, (0..300).map(|id| (id, NOERROR, 1)).collect());
    stream.shutdown(Shutdown::Write).unwrap();
    server.answer(NOERROR, 1);
    assert_eq!(gist(&receive(&mut stream)), (1000, NOERROR, 1));
    assert_eq!(stream.read(&mut [0]).unwrap(), 0, "a response gets none");
}

#[test]
fn internal_podman_network_resolves_no_external_names() {
    let scene = Scene::new(&format!("nameserver 127.0.0.2\n{PATIENT}"));
    let (host, server) = (&scene.host, scene.server("127.0.0.2"));
    let inside = host.add_container("inside");
    let plugin = host.directory().join("netavark/netpipe");
    std::fs::create_dir(plugin.parent().unwrap()).unwrap();
    std::os::unix::fs::symlink(checkout::netpipe_binary(), &plugin).unwrap();
    let request = json!({
        "container_id": "1f", "container_name": "inside", "port_mappings": [],
        "network": {
            "name": "lan", "internal": true, "subnets": [{ "subnet": "10.0.0.0/24" }],
            "options": { "bridge": "br0" },
        },
        "network_options": { "interface_name": "eth0", "static_ips": ["10.0.0.7"] },
    });
    let setup = host.command_as(&plugin, format!("setup {}", inside.netns_path()));
    setup.stdin_text(&request.to_string()).run().status(0);
    let client = Client::new(&inside);
    for (name, code, addresses) in [("db", NOERROR, 1), ("secret.test", NXDOMAIN, 0)] {
        client.ask(1, name);
        assert_eq!(gist(&client.told()), (1, code, addresses), "{name}");
    }
    Client::new(&scene.web).ask(1, "open.test");
    assert_eq!(server.asked().0[2..], build_a_query(1, "open.test")[2..]);
}
