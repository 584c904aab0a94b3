//! Traffic between containers, which shows whether a packet or a request was lost.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};

use super::scene::{FAILOVER_TIMEOUT, TenantContainer};
use crate::support::Namespaces;
use crate::support::poll::until_within;
use crate::tenants::sockets::{EchoClient, Protocol, REPLY_TIMEOUT};

/// The time between two packets of a stream.
const INTERVAL: Duration = Duration::from_millis(5);

/// Numbered datagrams from one container to another.
pub struct NumberedUdpStream {
    pub name: String,
    from: UdpSocket,
    to: UdpSocket,
    pub address: SocketAddr,
    arrived: BTreeSet<u32>,
}

impl NumberedUdpStream {
    /// Returns when a first datagram has arrived. With port 0, the receiver takes any.
    pub fn open(from: &TenantContainer, to: &TenantContainer, ip: IpAddr, port: u16) -> Self {
        let bind = |guest: &TenantContainer, port| {
            let place = guest.container.namespaces();
            let socket = place.run(|| UdpSocket::bind(("::", port))).unwrap();
            socket.set_nonblocking(true).unwrap();
            setsockopt(&socket, sockopt::RcvBufForce, &(8 << 20)).unwrap();
            socket
        };
        let receiver = bind(to, port);
        let mut stream = Self {
            name: format!("{} to {} at {ip}", from.name, to.name),
            from: bind(from, 0),
            address: SocketAddr::new(ip, receiver.local_addr().unwrap().port()),
            to: receiver,
            arrived: BTreeSet::new(),
        };
        until_within(FAILOVER_TIMEOUT, &stream.name.clone(), || {
            stream.pass(0);
            stream.arrived.contains(&0)
        });
        stream
    }

    /// A datagram that cannot be sent counts as lost.
    fn pass(&mut self, number: u32) {
        let _ = self.from.send_to(&number.to_be_bytes(), self.address);
        self.receive();
    }

    fn receive(&mut self) {
        let mut bytes = [0; 4];
        while self.to.recv(&mut bytes).is_ok() {
            self.arrived.insert(u32::from_be_bytes(bytes));
        }
    }
}

/// Streams that a background thread keeps sending.
pub struct BackgroundTraffic {
    stop: mpsc::Sender<()>,
    sender: JoinHandle<(Vec<NumberedUdpStream>, u32)>,
}

impl BackgroundTraffic {
    pub fn start(mut streams: Vec<NumberedUdpStream>) -> Self {
        let (stop, stopped) = mpsc::channel();
        let sender = thread::spawn(move || {
            let mut sent = 0;
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                sent += 1;
                for stream in &mut streams {
                    stream.pass(sent);
                }
            }
            (streams, sent)
        });
        Self { stop, sender }
    }

    #[track_caller]
    pub fn stop_and_assert_no_loss(self) {
        drop(self.stop);
        let (mut streams, sent) = self.sender.join().unwrap();
        assert!(sent > 100, "only {sent} datagrams were sent");
        until_within(Duration::from_secs(5), "datagrams are lost", || {
            let lost = streams.iter_mut().filter_map(|stream| {
                stream.receive();
                let lost = (1..=sent).filter(|number| !stream.arrived.contains(number));
                let lost: Vec<_> = lost.collect();
                let (name, count) = (&stream.name, lost.len());
                let (first, last) = (lost.first()?, lost.last()?);
                Some(format!("{name}: {count} of {sent}, {first} to {last}"))
            });
            let lost: Vec<_> = lost.collect();
            lost.is_empty().ok_or(lost)
        });
        eprintln!("{} streams of {sent} datagrams", streams.len());
    }
}

/// Runs `work` while each client sends requests to its echo server, over new TCP connections and a lasting one.
pub fn assert_no_request_fails(clients: &[(&TenantContainer, SocketAddr)], work: impl FnOnce()) {
    thread::scope(|scope| {
        let mut stops = Vec::new();
        for &(client, server) in clients {
            let (name, place) = (&client.name, client.container.namespaces());
            let lasting = until_within(FAILOVER_TIMEOUT, name, || send_request(place, server));
            let (stop, stopped) = mpsc::channel::<()>();
            stops.push(stop);

            scope.spawn(move || {
                let mut is_last = false;
                while !is_last {
                    is_last = stopped.recv_timeout(10 * INTERVAL) != Err(RecvTimeoutError::Timeout);
                    let answered =
                        send_request(place, server).and_then(|_| lasting.round_trip("again"));
                    assert!(answered.is_ok(), "{name} to {server}: {answered:?}");
                }
            });
        }
        work();
    });
}

fn send_request(place: &Namespaces, server: SocketAddr) -> io::Result<EchoClient> {
    let client = EchoClient::connect(place, Protocol::Tcp, None, server, REPLY_TIMEOUT)?;
    client.round_trip("request")?;
    Ok(client)
}
