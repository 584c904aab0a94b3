//! Sends the probes, and records where each arrives. All sockets belong to the test process.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::thread;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, connect, listen, setsockopt,
    socket, sockopt,
};

use super::party::Party;
use super::probes::{PORT, Probe};
use crate::tenants::sockets::{FrameCapture, Protocol};

/// The time between two sweeps over all sockets. Limits count sweeps, so they grow on a slow machine.
const SWEEP_INTERVAL: Duration = Duration::from_millis(30);

/// A round outlasts the second after which TCP and ARP repeat a lost packet.
const SWEEPS: usize = 40;

/// The groups on Open vSwitch. Their kernels would drop another VLAN's frames unseen, so these capture frames too.
const CAPTURING_GROUPS: [&str; 4] = ["office", "red", "green", "untagged"];

/// The indexes of a probe and of the party that received it (`None` for the etcd).
pub type Arrival = (usize, Option<usize>);

/// A mark of the round, and the probe's index.
type Message = [u8; 12];

struct Receiver {
    listener: TcpListener,
    accepted: Vec<TcpStream>,
    datagrams: UdpSocket,
    capture: Option<FrameCapture>,
}

impl Receiver {
    fn start(party: &Party) -> Self {
        let address = (Ipv6Addr::UNSPECIFIED, PORT);
        let (listener, datagrams) =
            party.place.run(|| (TcpListener::bind(address), UdpSocket::bind(address)));
        let (listener, datagrams) = (listener.unwrap(), datagrams.unwrap());
        listen(&listener, Backlog::MAXCONN).unwrap();
        listener.set_nonblocking(true).unwrap();
        setsockopt(&datagrams, sockopt::RcvBufForce, &(8 << 20)).unwrap();
        datagrams.set_nonblocking(true).unwrap();
        let captures = CAPTURING_GROUPS.contains(&party.group);
        Self {
            listener,
            accepted: Vec::new(),
            datagrams,
            capture: captures.then(|| FrameCapture::start(&party.place)),
        }
    }

    fn receive(&mut self) -> Vec<Message> {
        let (mut messages, mut message) = (Vec::new(), Message::default());
        while let Ok((stream, _)) = self.listener.accept() {
            stream.set_nonblocking(true).unwrap();
            self.accepted.push(stream);
        }
        self.accepted.retain_mut(|stream| {
            let has_spoken = stream.read_exact(&mut message).is_ok();
            messages.extend(has_spoken.then_some(message));
            !has_spoken
        });
        while self.datagrams.recv(&mut message).is_ok() {
            messages.push(message);
        }
        messages
    }

    /// The ends of all broadcasts and multicasts. Other frames may be ICMP errors, which quote a message.
    fn captured_broadcasts(&self) -> Vec<Message> {
        let frames = self.capture.iter().flat_map(FrameCapture::frames);
        let broadcasts = frames.filter(|frame| frame[0] & 1 == 1);
        broadcasts.filter_map(|frame| frame.last_chunk().copied()).collect()
    }
}

/// Starts to connect a socket in the thread's namespace, unless there is no route. `TcpStream` also
/// serves for a connected UDP socket.
fn dial(probe: &Probe) -> Option<TcpStream> {
    let family = match probe.target.address {
        SocketAddr::V4(_) => AddressFamily::Inet,
        SocketAddr::V6(_) => AddressFamily::Inet6,
    };
    let kind = match probe.protocol {
        Protocol::Tcp => SockType::Stream,
        Protocol::Udp => SockType::Datagram,
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(family, kind, flags, None).unwrap();
    setsockopt(&socket, sockopt::Broadcast, &true).unwrap();
    if let Some(interface) = &probe.interface {
        setsockopt(&socket, sockopt::BindToDevice, &interface.into()).unwrap();
    }
    match connect(socket.as_raw_fd(), &SockaddrStorage::from(probe.target.address)) {
        Ok(()) | Err(nix::errno::Errno::EINPROGRESS) => Some(socket.into()),
        Err(_) => None,
    }
}

/// Sends each probe once. A datagram counts even if no answer could come back.
pub fn send_probes(parties: &[Party], probes: &[Probe]) -> BTreeSet<Arrival> {
    let (_, most_files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most_files, most_files).unwrap();
    let mark = fastrand::u64(..).to_be_bytes();
    let mut receivers = Vec::from_iter(parties.iter().map(Receiver::start));
    let mut arrivals = BTreeSet::new();

    // Returns whether the socket is still connecting.
    let mut speak = |nth: usize, socket: &mut TcpStream| {
        let message = [&mark[..], &u32::try_from(nth).unwrap().to_be_bytes()].concat();
        let result = socket.write_all(&message);
        if result.is_ok() && probes[nth].target.owner.is_none() {
            arrivals.insert((nth, None));
        }
        result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    let mut clients = Vec::new();
    for (sender, party) in parties.iter().enumerate() {
        party.place.run(|| {
            for (nth, probe) in probes.iter().enumerate().filter(|it| it.1.sender == sender) {
                if let Some(mut socket) = dial(probe)
                    && speak(nth, &mut socket)
                {
                    clients.push((nth, socket));
                }
            }
        });
    }

    let mut messages = vec![Vec::new(); parties.len()];
    for _ in 0..SWEEPS {
        clients.retain_mut(|(nth, socket)| speak(*nth, socket));
        thread::sleep(SWEEP_INTERVAL);
        for (receiver, received) in receivers.iter_mut().zip(&mut messages) {
            received.extend(receiver.receive());
        }
    }

    for (place, (receiver, received)) in receivers.iter().zip(messages).enumerate() {
        for message in received.into_iter().chain(receiver.captured_broadcasts()) {
            if let Some(number) = message.strip_prefix(&mark) {
                let nth = u32::from_be_bytes(number.try_into().unwrap());
                arrivals.insert((usize::try_from(nth).unwrap(), Some(place)));
            }
        }
    }
    arrivals
}
