//! Containers find each other by name.

use std::net::UdpSocket;
use std::time::Duration;

use crate::checkout;
use crate::dhcp::server::{DhcpLan, LoggingProcess};
use crate::support::poll::{RECONNECT_TIMEOUT, until_within};
use crate::support::{Host, TestCommand};

/// The query by which a container's start tests whether it reaches the agent.
const PROBE: &[u8] = b"np\0\0\0\x01\0\0\0\0\0\0\x07netpipe\0\0\x01\0\x01";

/// Runs `nslookup` in a container, and returns the output.
fn asked(host: &Host, container: &str, line: &str) -> String {
    let place = host.get_container(container);
    let run = place.try_sh(&format!("busybox nslookup {line}"));
    run.out
}

#[test]
fn the_agent_answers_on_the_bridge() {
    let host = Host::new();
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/24 --subnet fd00::/64").status(0);
    for (name, addresses) in [("web", "10.0.0.5/24 fd00::5/64"), ("db", "10.0.0.6/24")] {
        host.add_container(name);
        host.netpipe(format!("attach netns:{name} net:lab {addresses}")).status(0);
    }
    // The host's upstream server, which knows an external name.
    let world = host.add_container("world");
    host.sh(&format!(
        "ip link add up0 type veth peer name eth0 netns {} && ip link set up0 up && \
         ip address add 192.0.2.1/24 dev up0",
        world.netns_path()
    ));
    world.sh("ip link set eth0 up && ip address add 192.0.2.53/24 dev eth0");
    let dnsmasq = "--keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts \
                   --address=/example.test/192.0.2.7 --log-facility=- --log-queries";
    let upstream = LoggingProcess::start(TestCommand::new(world.namespaces(), "dnsmasq", dnsmasq));
    upstream.wait_for_line("started");
    let servers = host.directory().join("resolv.conf");
    std::fs::write(&servers, "nameserver 192.0.2.53\n").unwrap();
    let bind = format!(
        "mount --bind {} /etc/resolv.conf && exec {} agent",
        servers.display(),
        checkout::netpipe_binary()
    );
    let words = ["--mount", "--propagation", "private", "sh", "-c", &bind];
    let call = host.command_as("unshare", words).env("NETPIPE_LOG", "netpipe=info");
    let _agent = {
        let agent = LoggingProcess::start(call);
        agent.wait_for_line("DNS is answered");
        agent
    };
    for (line, address) in [
        ("web 10.0.0.1", "10.0.0.5"),
        ("WEB.lab 10.0.0.1", "10.0.0.5"),
        ("web 10.0.0.1", "fd00::5"),
        ("10.0.0.5 10.0.0.1", "web.lab"),
        ("example.test 10.0.0.1", "192.0.2.7"),
    ] {
        let told = asked(&host, "db", line);
        assert!(told.contains(address), "{line}: {told}");
    }
    // netpipe's own names resolve without the upstream server.
    assert!(!asked(&host, "db", "db 10.0.0.1").contains("NXDOMAIN"));
    until_within(RECONNECT_TIMEOUT, "`dns` finds the agent", || {
        let listed = host.netpipe("dns").status(0);
        listed.out.contains("served at 10.0.0.1")
    });
    host.netpipe("dns web.lab").status(0).stdout_has("10.0.0.5");
    host.netpipe("dns nosuch").status(4).stderr_has("no DNS record for `nosuch`");
    // A new container that the agent does not know yet still gets a response to its probe.
    let db = host.get_container("db");
    db.sh("ip address add 10.0.0.99/24 dev eth1");
    let answer = db.namespaces().run(|| {
        let socket = UdpSocket::bind("10.0.0.99:0")?;
        socket.set_read_timeout(Some(Duration::from_secs(30)))?;
        socket.send_to(PROBE, "10.0.0.1:53")?;
        socket.recv(&mut [0; 512])
    });
    assert!(answer.unwrap() > PROBE.len());
    // A client outside the bridge gets no response.
    let far = world.try_sh(
        "ip route add default via 192.0.2.1; busybox timeout 2 busybox nslookup web 10.0.0.1",
    );
    assert!(!far.out.contains("10.0.0.5"), "{}", far.out);
}

#[test]
fn a_leased_address_resolves_forward_and_in_reverse() {
    let lan = DhcpLan::new();
    let _server = lan.start_dnsmasq("--dhcp-range=10.9.0.50,10.9.0.50,120");
    lan.netpipe("attach netns:blue br0 dhcp").status(0);
    lan.netpipe("dns blue").status(0).stdout_has("10.9.0.50");
    lan.netpipe("dns 10.9.0.50").status(0).stdout_has("blue");
}
