//! No DNS client can starve the others, or exhaust the agent's file descriptors.

use std::io::Write as _;
use std::net::{TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::{
    AGENT, Client, NOERROR, NXDOMAIN, PATIENT, Scene, build_a_query, connect, gist, receive,
    response, send,
};

#[test]
fn client_that_exhausts_its_quota_does_not_starve_others() {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
    let scene = Scene::new(&format!("nameserver 127.0.0.2\n{PATIENT}"));
    let server = scene.server("127.0.0.2");
    let (client, greedy) = (Client::new(&scene.db), Client::new(&scene.web));
    let mut early = connect(&scene.db);
    send(&mut early, &build_a_query(1, "early.test"));
    let (waiting, by) = server.asked();

    // A burst of pending queries is within the limits.
    (0..200).for_each(|id| greedy.ask(id, &format!("n{id}.test")));
    let open: Vec<_> = (0..200).map(|_| server.asked()).collect();
    for (asked, by) in open {
        server.say(by, &response(&asked, NOERROR, 1));
        assert_eq!(gist(&greedy.told()).2, 1);
    }

    for id in 0..1100 {
        greedy.ask(id, &format!("never{id}.test"));
        server.asked();
    }
    // Half of the connections come from the container's address, the others from a hundred more.
    scene.web.sh(
        "for n in $(seq 100 199); do echo address add 10.0.0.$n/24 dev eth1; done | ip -batch -",
    );
    let _idle = scene.web.namespaces().run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
        runtime.unwrap().block_on(async {
            let mut all = Vec::new();
            for n in 0..1200 {
                let last = if n % 2 == 0 { 5 } else { 100 + n / 2 % 100 };
                let socket = tokio::net::TcpSocket::new_v4().unwrap();
                socket.bind(format!("10.0.0.{last}:0").parse().unwrap()).unwrap();
                let stream = socket.connect(AGENT.parse().unwrap()).await.unwrap();
                let mut stream = stream.into_std().unwrap();
                // Send only the start of a query.
                let _ = stream.write_all(&[0, 30, 0]);
                all.push(stream);
            }
            all
        })
    });
    let plugin = scene.host.directory().join("plugin");
    let _others = scene.host.namespaces().run(|| {
        let scrapers = (0..100).map(|_| TcpStream::connect("127.0.0.1:9273").unwrap());
        let callers = (0..700).map(|_| UnixStream::connect(&plugin).unwrap());
        (scrapers.collect::<Vec<_>>(), callers.collect::<Vec<_>>())
    });

    // The other container's pending query completes, and it can send more.
    server.say(by, &response(&waiting, NOERROR, 1));
    assert_eq!(gist(&receive(&mut early)), (1, NOERROR, 1));
    let mut late = connect(&scene.db);
    send(&mut late, &build_a_query(2, "web"));
    assert_eq!(gist(&receive(&mut late)), (2, NOERROR, 1));
    client.ask(3, "late.test");
    server.answer(NOERROR, 1);
    assert_eq!(gist(&client.told()), (3, NOERROR, 1));
    let metrics = scene.host.sh("curl -sf http://127.0.0.1:9273/metrics");
    assert!(metrics.contains("\nnetpipe_store_up 1\n"), "{metrics}");
}

#[test]
fn nxdomain_responses_do_not_each_read_the_socket_list() {
    let scene = Scene::new(&format!("nameserver 127.0.0.2\n{PATIENT}"));
    let (server, client) = (scene.server("127.0.0.2"), Client::new(&scene.web));
    let bind = |_| UdpSocket::bind("0.0.0.0:0").unwrap();
    let _sockets: Vec<_> = scene.host.namespaces().run(|| (0..400).map(bind).collect());
    let read = || {
        let text = std::fs::read_to_string(format!(
            "/proc/{}/io",
            super::process::dns_pid(&scene.host).unwrap()
        ))
        .unwrap();
        text.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    let before = read();
    (0..100).for_each(|id| client.ask(id, &format!("n{id}.test")));
    (0..100).for_each(|_| server.answer(NXDOMAIN, 0));
    (0..100).for_each(|_| drop(client.told()));
    // The kernel's list of sockets has 128 bytes for each.
    let lists = (read() - before) / (400 * 128);
    assert!(lists < 50, "{lists}");
}
