//! The agent binds the published ports.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream, UdpSocket};

use super::site::{PROBE_TIMEOUT, TenantFixture, publish_tcp_udp_args};
use crate::converge::agent::Agent;
use crate::support::poll::until;
use crate::support::{Host, needs};

/// Whether a server can have this address, for TCP and for UDP.
fn free(host: &Host, at: &str) -> [bool; 2] {
    host.namespaces().run(|| [TcpListener::bind(at).is_ok(), UdpSocket::bind(at).is_ok()])
}

/// Waits without binding, which could take a port just before the agent does.
#[track_caller]
fn awaits_udp_sockets(host: &Host, port: u16, count: usize) {
    let line =
        format!("test $(cat /proc/net/udp /proc/net/udp6 | grep -c ':{port:04X} ') = {count}");
    until(&line, || host.try_sh(&line).into_result());
}

#[test]
fn no_host_process_can_bind_a_published_port() {
    if !needs("nftables") {
        return;
    }
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    // A former server leaves a connection in TIME_WAIT.
    site.host.namespaces().run(|| {
        let server = TcpListener::bind("0.0.0.0:8080").unwrap();
        let _client = TcpStream::connect("127.0.0.1:8080").unwrap();
        drop(server.accept());
    });
    let shared = format!("--service web{}", publish_tcp_udp_args("8080:80"));
    site.attach("one", "shop", "10.1.0.5", &shared);
    site.start_container("two");
    site.start_container("phone");
    let host = &site.host;
    let rival = host.namespaces().run(|| TcpListener::bind("0.0.0.0:8080")).unwrap();
    host.netpipe("status").stdout_has("has bound port 8080/tcp");
    drop(rival);
    let agent = Agent::start(host);
    awaits_udp_sockets(host, 8080, 2);
    host.netpipe(format!("attach netns:two net:shop {shared}")).status(0);
    host.netpipe("detach netns:one").status(0);
    host.netpipe("attach netns:one net:shop -p 10000-11100:10000-11100/udp").status(0);
    let ports = "-p 192.168.7.2:8081:80 -p [fd00:192:168:7::2]:8081:80 -p fabric:20000:80/udp";
    host.netpipe(format!("attach netns:phone net:shop --service phone {ports}")).status(0);
    awaits_udp_sockets(host, 20000, 2);
    for (at, expected) in [
        ("0.0.0.0:8080", [false, false]),
        ("127.0.0.1:8080", [false, false]),
        ("[::1]:8080", [false, false]),
        ("0.0.0.0:8081", [false, true]),
        ("[::]:8081", [false, true]),
        ("192.168.7.3:8081", [true, true]),
        ("0.0.0.0:10999", [true, false]),
        ("0.0.0.0:11100", [true, true]),
    ] {
        assert_eq!(free(host, at), expected, "{at}");
    }
    site.assert_reachability("far 192.168.7.2:8080 two");
    host.netpipe("check").status(0);
    host.netpipe("status").stdout_lacks("has bound");

    // Only a refusal makes a client of `localhost` try 127.0.0.1 at once.
    let client = host.namespaces().run(|| UdpSocket::bind("[::1]:0")).unwrap();
    client.set_read_timeout(Some(PROBE_TIMEOUT * 20)).unwrap();
    client.connect("[::1]:8080").unwrap();
    let answer = client.send(b"hello").and_then(|_| client.recv(&mut [0]));
    assert_eq!(answer.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    drop(client);

    host.netpipe("detach netns:two").status(0);
    awaits_udp_sockets(host, 8080, 0);
    assert_eq!(free(host, "[::]:8080"), [true, true]);
    agent.wait_for_no_problems();
}
