//! The UDP and the TCP socket at one address of the DNS server.

use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;
use std::{io, thread};

use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};
use tokio::net::{TcpListener, UdpSocket};

use netpipe_sys::fd_store::{self, StoredFdGuard};

/// The time in which systemd closes its descriptor of a socket that is no longer kept.
pub(super) const SYSTEMD_FD_CLOSE_DELAY: Duration = Duration::from_millis(50);

pub(super) struct UdpAndTcpSockets {
    datagrams: OwnedFd,
    streams: OwnedFd,
    kept: [StoredFdGuard; 2],
}

impl UdpAndTcpSockets {
    /// Takes those that the former server has left under a name, or binds both in the network namespace of this
    /// thread. No link needs to have the address: a command may be about to add it, or may have just removed it.
    pub(super) fn inherit_or_bind(name: &str, at: SocketAddr) -> io::Result<Self> {
        let name = name.replace(':', "-");
        let open = |letter, kind| {
            fd_store::claim_or_create_fd(&format!("{name}{letter}"), || bind_socket(at, kind))
        };
        let (datagrams, one) = open('u', SockType::Datagram)?;
        let (streams, other) = open('t', SockType::Stream)?;
        Ok(Self {
            datagrams,
            streams,
            kept: [one, other],
        })
    }

    /// Hands them to the runtime of this thread.
    pub(super) fn into_tokio_sockets(
        self,
    ) -> io::Result<(UdpSocket, TcpListener, [StoredFdGuard; 2])> {
        Ok((
            UdpSocket::from_std(self.datagrams.into())?,
            TcpListener::from_std(self.streams.into())?,
            self.kept,
        ))
    }
}

/// Closes what the former server has left under names with this start, and nobody needs any more.
pub(super) fn close_unused_inherited_sockets(start: &str) {
    for name in fd_store::list_unclaimed_names(start) {
        close_in_background(fd_store::claim_inherited_fd(&name), Duration::ZERO);
    }
}

/// The kernel waits some milliseconds when a table's socket is closed. After a `delay`, that does not hold up systemd.
pub(super) fn close_in_background(socket: Option<(OwnedFd, StoredFdGuard)>, delay: Duration) {
    if let Some((socket, _kept)) = socket {
        let _ = thread::Builder::new().spawn(move || (thread::sleep(delay), drop(socket)));
    }
}

fn bind_socket(at: SocketAddr, kind: SockType) -> nix::Result<OwnedFd> {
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
        let (datagrams, streams, _) = UdpAndTcpSockets::inherit_or_bind("gone", gone)
            .unwrap()
            .into_tokio_sockets()
            .unwrap();
        assert_eq!(datagrams.local_addr().unwrap().ip(), gone.ip());
        assert_eq!(streams.local_addr().unwrap().ip(), gone.ip());
    }
}
