//! Detection of sockets that conflict with a published port.

use std::net::{TcpListener, TcpStream, UdpSocket};

use netpipe_sys::firewall::L4Protocol::{Tcp, Udp};
use netpipe_sys::listeners::find_first_used_port_and_process;

use crate::host::{run_in_new_netns, run_shell_script};

#[test]
fn socket_conflicts_with_a_port_only_on_its_bound_addresses() {
    run_in_new_netns(|| {
        let listen = |at| TcpListener::bind(at).unwrap();
        let _some = ["127.0.0.1:1", "0.0.0.0:2", "[::1]:3", "[::]:4"].map(listen);
        run_shell_script("echo 1 >/proc/sys/net/ipv6/bindv6only");
        let _only_ipv6 = listen("[::]:5");
        let server = listen("127.0.0.1:6");
        let _connection = (TcpStream::connect("127.0.0.1:6").unwrap(), server.accept().unwrap());
        drop(server);
        let [_waiting, connected] =
            ["0.0.0.0:7", "0.0.0.0:8"].map(|at| UdpSocket::bind(at).unwrap());
        connected.connect("127.0.0.1:7").unwrap();

        for (transport, address, ports) in [
            (Tcp, None, &[1, 2, 3, 4, 5][..]),
            (Tcp, Some("0.0.0.0"), &[1, 2, 4]),
            (Tcp, Some("127.0.0.1"), &[1, 2, 4]),
            (Tcp, Some("10.0.0.1"), &[2, 4]),
            (Tcp, Some("::"), &[3, 4, 5]),
            (Tcp, Some("fd00::1"), &[4, 5]),
            (Udp, None, &[7]),
            (Udp, Some("::"), &[]),
        ] {
            let address = address.map(|address| address.parse().unwrap());
            let held = (1..=9).filter(|port| {
                find_first_used_port_and_process(transport, address, *port..=*port).is_some()
            });
            assert_eq!(held.collect::<Vec<u16>>(), ports, "{transport:?} {address:?}");
        }
        let (port, words) = find_first_used_port_and_process(Tcp, None, 2..=100).unwrap();
        assert_eq!(port, 2);
        assert!(words.starts_with("process `") && words.contains("` (pid "), "{words}");
    });
}
