//! The UDP and the TCP socket at one address of the DNS server.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};
use tokio::net::{TcpListener, UdpSocket};

pub(super) struct Sockets {
    datagrams: OwnedFd,
    streams: OwnedFd,
}

impl Sockets {
    /// Binds both in the network namespace of this thread. No link needs to have the address: a command may be
    /// about to add it, or may have removed it since it was listed.
    pub(super) fn bind(at: SocketAddr) -> io::Result<Self> {
        let (datagrams, streams) = (bind(at, SockType::Datagram)?, bind(at, SockType::Stream)?);
        socket::listen(&streams, socket::Backlog::MAXCONN)?;
        Ok(Self { datagrams, streams })
    }

    /// Hands them to the runtime of this thread.
    pub(super) fn register(self) -> io::Result<(UdpSocket, TcpListener)> {
        Ok((
            UdpSocket::from_std(self.datagrams.into())?,
            TcpListener::from_std(self.streams.into())?,
        ))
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
    // The connections of an earlier agent may be in TIME-WAIT.
    socket::setsockopt(&made, sockopt::ReuseAddr, &(kind == SockType::Stream))?;
    socket::bind(made.as_raw_fd(), &SockaddrStorage::from(at))?;
    Ok(made)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_that_no_link_has_is_bound() {
        let gone: SocketAddr = "203.0.113.77:0".parse().unwrap();
        let (datagrams, streams) = Sockets::bind(gone).unwrap().register().unwrap();
        assert_eq!(datagrams.local_addr().unwrap().ip(), gone.ip());
        assert_eq!(streams.local_addr().unwrap().ip(), gone.ip());
    }
}
