//! Echo servers that report their name and the client's address, and their clients. All are sockets
//! of the test process, so hundreds of probes can run at once.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, Shutdown, SockFlag, SockProtocol, SockType, SockaddrStorage, bind,
    connect, recv, setsockopt, shutdown, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::support::Namespaces;

/// The longest wait for an answer that has to come.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// An IPv4 address, and its twin: 10.1.0.5 has fd00:10:1:0::5. Loopback and link-local addresses have none.
pub fn dual_stack_ips(address: &str) -> Vec<IpAddr> {
    let IpAddr::V4(four) = address.parse().unwrap() else {
        return vec![address.parse().unwrap()];
    };
    let [a, b, c, d] = four.octets();
    let mut all = vec![four.into()];
    if !four.is_loopback() && !four.is_link_local() {
        all.push(format!("fd00:{a}:{b}:{c}::{d}").parse().unwrap());
    }
    all
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
}

pub const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

/// Servers that answer each line with `NAME ADDRESS LINE`, where ADDRESS is the client's. They stop
/// on drop.
#[derive(Default)]
pub struct EchoServers {
    sockets: Vec<OwnedFd>,
    heard: Arc<Mutex<BTreeSet<String>>>,
    ended: Arc<AtomicBool>,
}

impl EchoServers {
    /// Adds a server for TCP and UDP.
    pub fn add(&mut self, name: &str, place: &Namespaces, at: SocketAddr) {
        let (tcp, udp) = place.run(|| (TcpListener::bind(at), UdpSocket::bind(at)));
        let (tcp, udp) = (tcp.unwrap(), udp.unwrap());
        self.sockets.push(tcp.try_clone().unwrap().into());
        self.sockets.push(udp.try_clone().unwrap().into());
        let (name, heard) = (name.to_owned(), Arc::clone(&self.heard));
        let answer = move |client: SocketAddr, line: &str| {
            heard.lock().unwrap().insert(line.to_owned());
            format!("{name} {} {line}\n", client.ip().to_canonical())
        };
        let (of_udp, ended) = (answer.clone(), Arc::clone(&self.ended));
        thread::spawn(move || {
            let mut buffer = [0; 512];
            while !ended.load(Ordering::SeqCst) {
                if let Ok((size, client)) = udp.recv_from(&mut buffer) {
                    let line = String::from_utf8_lossy(&buffer[..size]);
                    let _ = udp.send_to(of_udp(client, line.trim()).as_bytes(), client);
                }
            }
        });
        thread::spawn(move || {
            while let Ok((stream, client)) = tcp.accept() {
                let answer = answer.clone();
                thread::spawn(move || {
                    for line in BufReader::new(&stream).lines().map_while(Result::ok) {
                        let _ = (&stream).write_all(answer(client, &line).as_bytes());
                    }
                });
            }
        });
    }

    /// Whether any server received this line, even if the reply was lost.
    pub fn have_received(&self, line: &str) -> bool {
        self.heard.lock().unwrap().contains(line)
    }
}

impl Drop for EchoServers {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::SeqCst);
        for socket in &self.sockets {
            // The shutdown wakes the blocked thread, even on an unconnected socket.
            let _ = shutdown(socket.as_raw_fd(), Shutdown::Both);
        }
    }
}

/// The server's name, and the client address that it saw.
pub type EchoReply = (String, IpAddr);

pub struct EchoClient(TcpStream);

impl EchoClient {
    /// Connects, optionally from a given address. `wait` is the timeout of every operation.
    pub fn connect(
        place: &Namespaces,
        protocol: Protocol,
        own: Option<SocketAddr>,
        to: SocketAddr,
        wait: Duration,
    ) -> io::Result<Self> {
        let family = match to {
            SocketAddr::V4(_) => AddressFamily::Inet,
            SocketAddr::V6(_) => AddressFamily::Inet6,
        };
        let kind = match protocol {
            Protocol::Tcp => SockType::Stream,
            Protocol::Udp => SockType::Datagram,
        };
        let socket = place.run(|| socket(family, kind, SockFlag::SOCK_CLOEXEC, None))?;
        let wait = TimeVal::milliseconds(wait.as_millis().try_into().unwrap());
        setsockopt(&socket, sockopt::SendTimeout, &wait)?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &wait)?;
        if let Some(own) = own {
            setsockopt(&socket, sockopt::ReuseAddr, &true)?;
            bind(socket.as_raw_fd(), &SockaddrStorage::from(own))?;
        }
        connect(socket.as_raw_fd(), &SockaddrStorage::from(to))?;
        // Reading and writing are the same for a datagram socket that is connected.
        Ok(Self(socket.into()))
    }

    pub fn send_line(&self, line: &str) -> io::Result<()> {
        (&self.0).write_all(format!("{line}\n").as_bytes())
    }

    /// Sends a line, and waits for the reply to that line.
    pub fn round_trip(&self, line: &str) -> io::Result<EchoReply> {
        self.send_line(line)?;
        for answer in BufReader::new(&self.0).lines() {
            if let [name, saw, said] = answer?.splitn(3, ' ').collect::<Vec<_>>()[..]
                && said == line
            {
                return Ok((name.to_owned(), saw.parse().unwrap()));
            }
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// Captures every frame of a namespace.
pub struct FrameCapture(OwnedFd);

impl FrameCapture {
    pub fn start(place: &Namespaces) -> Self {
        let (family, flags) = (AddressFamily::Packet, SockFlag::SOCK_CLOEXEC);
        let socket = place.run(|| socket(family, SockType::Raw, flags, SockProtocol::EthAll));
        let socket = socket.unwrap();
        setsockopt(&socket, sockopt::RcvBufForce, &(32 << 20)).unwrap();
        Self(socket)
    }

    pub fn frames(&self) -> Vec<Vec<u8>> {
        let (mut frames, mut buffer) = (Vec::new(), [0; 2048]);
        loop {
            match recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(size) => frames.push(buffer[..size].to_vec()),
                Err(Errno::EAGAIN) => return frames,
                Err(error) => panic!("cannot read frames: {error}"),
            }
        }
    }
}
