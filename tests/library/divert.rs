//! The nftables table that diverts a container's DNS queries to netpipe.

use std::io::Read as _;
use std::net::UdpSocket;
use std::process::{Command, Stdio};
use std::time::Duration;

use netpipe_sys::netns::Netns;

/// Docker's `userns-remap` makes such namespaces.
#[test]
fn queries_are_diverted_in_a_user_namespace() {
    let mut command = Command::new("unshare");
    command.args(["-Urn", "sh", "-c", "ip link set lo up && echo && exec cat"]);
    let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    holder.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let netns = Netns::open(format!("/proc/{}/ns/net", holder.id()).as_ref()).unwrap();
    let answerer = netns.run_inside(|| {
        let _table = netpipe_exec::dns::divert::create_dns_divert_table().unwrap();
        let [server, client] = ["127.0.0.11:61053", "127.0.0.1:0"].map(|at| {
            let socket = UdpSocket::bind(at).unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(40))).unwrap();
            socket
        });
        client.send_to(b"?", "127.0.0.11:53").unwrap();
        server.send_to(b"!", server.recv_from(&mut [0]).unwrap().1).unwrap();
        client.recv_from(&mut [0]).unwrap().1
    });
    holder.wait().unwrap();
    assert_eq!(answerer.unwrap().to_string(), "127.0.0.11:53");
}
