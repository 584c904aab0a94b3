//! The UDP and the TCP socket at one address of the DNS server.

use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;
use std::{io, thread};

use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};
use tokio::net::{TcpListener, UdpSocket};

use netpipe_sys::inherited::{self, Kept};

/// The time in which systemd closes its descriptor of a socket that is no longer kept.
pub(super) const FORGETS: Duration = Duration::from_millis(50);

pub(super) struct Sockets {
    datagrams: OwnedFd,
    streams: OwnedFd,
    kept: [Kept; 2],
}

impl Sockets {
    /// Takes those that the former server has left under a name, or binds both in the network namespace of this
    /// thread. No link needs to have the address: a command may be about to add it, or may have just removed it.
    pub(super) fn bind(name: &str, at: SocketAddr) -> io::Result<Self> {
        let name = name.replace(':', "-");
        let open =
            |letter, kind| inherited::take_or_make(&format!("{name}{letter}"), || bind(at, kind));
        let ((datagrams, one), (streams, other)) =
            (open('u', SockType::Datagram)?, open('t', SockType::Stream)?);
        Ok(Self {
            datagrams,
            streams,
            kept: [one, other],
        })
    }

    /// Hands them to the runtime of this thread.
    pub(super) fn register(self) -> io::Result<(UdpSocket, TcpListener, [Kept; 2])> {
        Ok((
            UdpSocket::from_std(self.datagrams.into())?,
            TcpListener::from_std(self.streams.into())?,
            self.kept,
        ))
    }
}

/// Closes what the former server has left under names with this start, and nobody needs any more.
pub(super) fn close_unclaimed(start: &str) {
    for name in inherited::unclaimed(start) {
        close_aside(inherited::take(&name), Duration::ZERO);
    }
}

/// The kernel waits some milliseconds when a table's socket is closed. After a `delay`, that does not hold up systemd.
pub(super) fn close_aside(socket: Option<(OwnedFd, Kept)>, delay: Duration) {
    if let Some((socket, _kept)) = socket {
        let _ = thread::Builder::new().spawn(move || (thread::sleep(delay), drop(socket)));
    }
}

fn bind(at: SocketAddr, kind: SockType) -> nix::Result<OwnedFd> {
    let family = match at {
        SocketAddr::V4(_) => AddressFamily::Inet,
        SocketAddr::V6(_) => AddressFamily::Inet6,
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let made = socket::socket(family, kind, flags, None)?;
    socket::setsockopt(&made, sockopt::IpFreebind, &true)?;
    // The connections of an earlier server may be in TIME-WAIT.
    socket::setsockopt(&made, sockopt::ReuseAddr, &(kind == SockType::Stream))?;
    socket::bind(made.as_raw_fd(), &SockaddrStorage::from(at))?;
    // systemd drops a TCP socket that does not listen yet.
    if kind == SockType::Stream {
        socket::listen(&made, socket::Backlog::MAXCONN)?;
    }
    Ok(made)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_that_no_link_has_is_bound() {
        let gone: SocketAddr = "203.0.113.77:0".parse().unwrap();
        let (datagrams, streams, _) = Sockets::bind("gone", gone).unwrap().register().unwrap();
        assert_eq!(datagrams.local_addr().unwrap().ip(), gone.ip());
        assert_eq!(streams.local_addr().unwrap().ip(), gone.ip());
    }
}
