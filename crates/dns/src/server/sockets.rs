//! The UDP socket and the TCP socket on one listen address of the DNS server.
//!
//! If the sockets closed whenever the server restarts, containers' queries would be refused in that
//! moment. So a copy of each socket is kept, under a name, in systemd's file descriptor store.
//! Queries then wait in the socket's buffer until the next server takes it over by that name.

use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;
use std::{io, thread};

use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};
use tokio::net::{TcpListener, UdpSocket};

use netpipe_sys::fd_store::{self, StoredFdGuard};

/// How long systemd takes to close its descriptor of a socket that was removed from its file
/// descriptor store.
pub(super) const SYSTEMD_FD_CLOSE_DELAY: Duration = Duration::from_millis(50);

pub(super) struct DnsListenerSockets {
    udp: OwnedFd,
    tcp: OwnedFd,
    stored_fds: [StoredFdGuard; 2],
}

impl DnsListenerSockets {
    /// Takes over the sockets that the previous server has stored under `name`, or binds new
    /// sockets in this thread's network namespace.
    ///
    /// The address need not be on any link: a command may be about to add it, or may have just
    /// removed it.
    pub(super) fn inherit_or_bind(name: &str, address: SocketAddr) -> io::Result<Self> {
        let name = name.replace(':', "-");
        let open = |letter, kind| {
            fd_store::claim_or_create_fd(&format!("{name}{letter}"), || bind_socket(address, kind))
        };
        let (udp, udp_guard) = open('u', SockType::Datagram)?;
        let (tcp, tcp_guard) = open('t', SockType::Stream)?;
        Ok(Self { udp, tcp, stored_fds: [udp_guard, tcp_guard] })
    }

    pub(super) fn into_tokio_sockets(
        self,
    ) -> io::Result<(UdpSocket, TcpListener, [StoredFdGuard; 2])> {
        Ok((
            UdpSocket::from_std(self.udp.into())?,
            TcpListener::from_std(self.tcp.into())?,
            self.stored_fds,
        ))
    }
}

/// Closes the sockets that the previous server has stored under names starting with `prefix`, and
/// that this server has not taken over.
pub(super) fn close_unused_inherited_sockets(prefix: &str) {
    for name in fd_store::list_unclaimed_inherited_fd_names(prefix) {
        close_in_background(fd_store::claim_inherited_fd(&name), Duration::ZERO);
    }
}

/// Closes a socket on a background thread after `delay`, because closing the netlink socket of an
/// nftables table blocks for some milliseconds.
///
/// With a delay, this process closes the socket after systemd has closed its copy, so that systemd
/// does not block.
pub(super) fn close_in_background(socket: Option<(OwnedFd, StoredFdGuard)>, delay: Duration) {
    if let Some((socket, _store_guard)) = socket {
        // The guard is dropped at the end of this block, without waiting for `delay`.
        let _ = thread::Builder::new().spawn(move || {
            thread::sleep(delay);
            drop(socket);
        });
    }
}

fn bind_socket(address: SocketAddr, kind: SockType) -> nix::Result<OwnedFd> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::Inet,
        SocketAddr::V6(_) => AddressFamily::Inet6,
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket::socket(family, kind, flags, None)?;
    socket::setsockopt(&fd, sockopt::IpFreebind, &true)?;
    // Set `SO_REUSEADDR` for TCP, because an earlier server's connections may be in TIME-WAIT.
    socket::setsockopt(&fd, sockopt::ReuseAddr, &(kind == SockType::Stream))?;
    socket::bind(fd.as_raw_fd(), &SockaddrStorage::from(address))?;

    // Listen before the socket is stored: systemd drops a TCP socket that is not listening.
    if kind == SockType::Stream {
        socket::listen(&fd, socket::Backlog::MAXCONN)?;
    }
    Ok(fd)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_that_no_link_has_is_bound() {
        let unassigned: SocketAddr = "203.0.113.77:0".parse().unwrap();
        let (udp, tcp, _) = DnsListenerSockets::inherit_or_bind("gone", unassigned)
            .unwrap()
            .into_tokio_sockets()
            .unwrap();
        assert_eq!(udp.local_addr().unwrap().ip(), unassigned.ip());
        assert_eq!(tcp.local_addr().unwrap().ip(), unassigned.ip());
    }
}
