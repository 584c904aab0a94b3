//! Tries many connections at once. Clients and servers are sockets of the test's own process.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::thread;
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, setsockopt, socket, sockopt,
};

use super::Namespaces;
use super::draw::PORTS;
use super::model::{MatrixConnection, MatrixNetns};

/// The time between two sweeps over all sockets. Limits count sweeps, so they grow on a slow machine.
pub const SWEEP_INTERVAL: Duration = Duration::from_millis(20);

/// The sweeps after which a connection counts as stopped.
const MOST_SWEEPS: usize = 75;

/// The sweeps that denied packets get after the last allowed connection was answered.
pub const GRACE_SWEEPS: usize = 10;

/// What a client sends: the attempt's number, and the connection's index.
type Message = [u8; 8];

/// Connections are given by their indexes.
#[derive(Default)]
pub struct MatrixProbeOutcome {
    /// The server that has got the client's message, even if the answer was lost.
    pub heard: BTreeMap<usize, MatrixNetns>,
    pub answered: BTreeSet<usize>,
}

#[derive(Default)]
pub struct EchoServers {
    listeners: Vec<(MatrixNetns, TcpListener)>,
    accepted: Vec<(MatrixNetns, TcpStream)>,
    datagrams: Vec<(MatrixNetns, UdpSocket)>,
}

impl EchoServers {
    pub fn listen(&mut self, place: MatrixNetns, addresses: &[IpAddr]) {
        for ip in addresses {
            for port in PORTS {
                let tcp = TcpListener::bind((*ip, port)).unwrap();
                let udp = UdpSocket::bind((*ip, port)).unwrap();
                tcp.set_nonblocking(true).unwrap();
                udp.set_nonblocking(true).unwrap();
                self.listeners.push((place, tcp));
                self.datagrams.push((place, udp));
            }
        }
    }

    /// Echoes each message, and returns them all. A new TCP connection is returned with its first
    /// message.
    pub fn receive_and_echo(&mut self) -> Vec<(MatrixNetns, Message, Option<TcpStream>)> {
        let (mut all, mut message) = (Vec::new(), Message::default());
        for (place, listener) in &self.listeners {
            while let Ok((stream, _)) = listener.accept() {
                stream.set_nonblocking(true).unwrap();
                self.accepted.push((*place, stream));
            }
        }
        for (place, mut stream) in std::mem::take(&mut self.accepted) {
            if stream.read_exact(&mut message).is_ok() {
                let _ = stream.write_all(&message);
                all.push((place, message, Some(stream)));
            } else {
                self.accepted.push((place, stream));
            }
        }
        for (place, socket) in &self.datagrams {
            while let Ok((_, client)) = socket.recv_from(&mut message) {
                all.push((*place, message, None));
                let _ = socket.send_to(&message, client);
            }
        }
        all
    }
}

/// Starts to connect a socket in the thread's namespace. `TcpStream` also serves for a connected
/// UDP socket.
pub fn dial(connection: &MatrixConnection) -> TcpStream {
    let family = match connection.from {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    };
    let kind = if connection.is_udp { SockType::Datagram } else { SockType::Stream };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(family, kind, flags, None).unwrap();
    // A closed socket that lingers would keep the namespace of a machine that reboots.
    let reset = libc::linger { l_onoff: 1, l_linger: 0 };
    setsockopt(&socket, sockopt::Linger, &reset).unwrap();
    if connection.client == MatrixNetns::Outside {
        let own = SockaddrStorage::from(SocketAddr::new(connection.from, 0));
        bind(socket.as_raw_fd(), &own).unwrap();
    }
    // A client without a route is just not answered.
    let to = SockaddrStorage::from(SocketAddr::from(connection.to));
    let _ = connect(socket.as_raw_fd(), &to);
    socket.into()
}

/// Tries each connection once. It ends soon after the `awaited` ones are answered, and otherwise after a few seconds.
pub fn probe_connections(
    places: &BTreeMap<MatrixNetns, Namespaces>,
    outside: &[IpAddr],
    connections: &[MatrixConnection],
    awaited: &BTreeSet<usize>,
) -> MatrixProbeOutcome {
    let attempt = fastrand::u32(..);
    let mut servers = EchoServers::default();
    for (place, namespace) in places {
        match place {
            MatrixNetns::Guest(_) => {
                namespace.run(|| servers.listen(*place, &[Ipv6Addr::UNSPECIFIED.into()]));
            }
            // A datagram's answer has to come from the address that was asked.
            MatrixNetns::Outside => namespace.run(|| servers.listen(*place, outside)),
            MatrixNetns::Host(_) => {}
        }
    }
    let mut clients = Vec::new();
    for (place, namespace) in places {
        let own = connections.iter().enumerate().filter(|it| it.1.client == *place);
        namespace.run(|| clients.extend(own.map(|(nth, it)| (nth, dial(it), false))));
    }
    let (mut outcome, mut end, mut sweep) = (MatrixProbeOutcome::default(), MOST_SWEEPS, 0);
    while sweep < end {
        clients.retain_mut(|(nth, socket, has_spoken)| {
            if !*has_spoken {
                let message = u64::from(attempt) << 32 | u64::try_from(*nth).unwrap();
                *has_spoken = socket.write_all(&message.to_be_bytes()).is_ok();
                return true;
            }
            let is_answered = socket.read_exact(&mut Message::default()).is_ok();
            outcome.answered.extend(is_answered.then_some(*nth));
            !is_answered
        });
        for (place, message, _) in servers.receive_and_echo() {
            let message = u64::from_be_bytes(message);
            if message >> 32 == u64::from(attempt) {
                let nth = usize::try_from(message & 0xffff_ffff).unwrap();
                outcome.heard.insert(nth, place);
            }
        }
        if outcome.answered.is_superset(awaited) {
            end = end.min(sweep + GRACE_SWEEPS);
        }
        sweep += 1;
        thread::sleep(SWEEP_INTERVAL);
    }
    outcome
}
