//! Finds the local user at the other end of a TCP connection, as `SO_PEERCRED` does for a Unix
//! socket. Source: sock_diag(7), linux/inet_diag.h.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use libc::NETLINK_SOCK_DIAG;
use nix::unistd::Uid;

use crate::firewall::L4Protocol;
use crate::listeners::{INET_DIAG_MSG_BYTES, SOCK_DIAG_BY_FAMILY, build_inet_diag_request};
use crate::netlink::attribute::parse_u32;
use crate::netlink::{KernelResult, NetlinkRequest, NetlinkSocket};
use netpipe_base::{Error, Result};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

const ANY_TCP_STATE: u32 = u32::MAX;
const INET_DIAG_NOCOOKIE: [u8; 8] = [0xff; 8];
const ANY_IFINDEX: [u8; 4] = [0; 4];

/// The offset of `id` in `struct inet_diag_req_v2`.
const REQUEST_SOCKET_ID_OFFSET: usize = 8;

// The positions of fields in `struct inet_diag_msg`.
const REMOTE_PORT_FIELD: std::ops::Range<usize> = 6..8;
const UID_FIELD: std::ops::Range<usize> = 64..68;
const INODE_FIELD: std::ops::Range<usize> = 68..72;

/// Returns the owner of the socket at the other end of `stream`. Returns `None` if that socket is
/// closed, or is not in the calling thread's network namespace.
pub fn find_uid_of_local_tcp_peer(stream: &TcpStream) -> KernelResult<Option<Uid>> {
    let (Ok(local), Ok(peer)) = (stream.local_addr(), stream.peer_addr()) else {
        return Ok(None);
    };

    let family = match peer.ip().to_canonical() {
        IpAddr::V4(_) => libc::AF_INET,
        IpAddr::V6(_) => libc::AF_INET6,
    };
    let mut body = build_inet_diag_request(family as u8, L4Protocol::Tcp, ANY_TCP_STATE);
    body[REQUEST_SOCKET_ID_OFFSET..].copy_from_slice(&encode_socket_id(peer, local));
    let request = NetlinkRequest::new(SOCK_DIAG_BY_FAMILY, 0, &body);
    let reply = NetlinkSocket::open_protocol(NETLINK_SOCK_DIAG)?
        .send_request(request, |message| parse_socket_uid_from_inet_diag(message, local.port()));
    let owner = match reply {
        Err(error) if error.is_not_found() => None,
        reply => reply?.pop(),
    };

    // After a reset, the same addresses and ports may belong to another user's connection.
    Ok(owner.filter(|_| stream.peer_addr().is_ok()))
}

/// Fails if the kernel names no owners. Without `tcp_diag` it answers `ENOENT`, as it does for a
/// closed socket, so only a connection that is known to be open can tell.
pub fn require_kernel_reports_socket_uids() -> Result<()> {
    // Without a working loopback, there is nothing to test.
    let Ok((_client, accepted)) = open_loopback_tcp_pair() else {
        return Ok(());
    };
    require_peer_uid_is_reported(&accepted)
}

fn open_loopback_tcp_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let client = TcpStream::connect_timeout(&listener.local_addr()?, PROBE_TIMEOUT)?;
    listener.set_nonblocking(true)?;
    loop {
        let (accepted, peer) = listener.accept()?;
        if peer == client.local_addr()? {
            return Ok((client, accepted));
        }
    }
}

fn require_peer_uid_is_reported(stream: &TcpStream) -> Result<()> {
    let error = Error::failed(
        "cannot admit only root: the kernel does not name a connection's user",
    )
    .with_hint(
        "load its modules with `modprobe -a inet_diag tcp_diag`, or require client certificates",
    );
    match find_uid_of_local_tcp_peer(stream) {
        Ok(Some(_)) => Ok(()),
        Ok(None) => Err(error),
        Err(cause) => Err(error.with_cause(cause)),
    }
}

/// Encodes a `struct inet_diag_sockid`.
fn encode_socket_id(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let encode_ip = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    [
        &source.port().to_be_bytes()[..],
        &destination.port().to_be_bytes(),
        &encode_ip(source),
        &encode_ip(destination),
        &ANY_IFINDEX,
        &INET_DIAG_NOCOOKIE,
    ]
    .concat()
}

fn parse_socket_uid_from_inet_diag(message: &[u8], remote_port: u16) -> Option<Uid> {
    let header = message.first_chunk::<INET_DIAG_MSG_BYTES>()?;
    // Without such a connection, the kernel describes the listener on that port.
    let is_connection = header[REMOTE_PORT_FIELD] == remote_port.to_be_bytes();
    // A closed socket has no inode, and the kernel may report it as root's.
    let is_open = parse_u32(&header[INODE_FIELD])? != 0;
    let owner = Uid::from_raw(parse_u32(&header[UID_FIELD])?);
    (is_connection && is_open).then_some(owner)
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener};

    use super::{
        TcpStream, Uid, find_uid_of_local_tcp_peer, open_loopback_tcp_pair,
        require_peer_uid_is_reported,
    };

    #[test]
    fn a_lookup_that_finds_nobody_names_the_modules() {
        let (client, accepted) = open_loopback_tcp_pair().unwrap();
        require_peer_uid_is_reported(&accepted).unwrap();

        // A closed socket gets the answer that every socket gets without the modules.
        drop(client);
        let error = (0..10_000).find_map(|_| require_peer_uid_is_reported(&accepted).err());
        assert!(format!("{error:?}").contains("inet_diag tcp_diag"));
    }

    #[test]
    fn a_client_has_an_owner_until_it_closes_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        assert_eq!(find_uid_of_local_tcp_peer(&accepted).unwrap(), Some(Uid::effective()));

        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(find_uid_of_local_tcp_peer(&accepted).unwrap(), Some(Uid::effective()));

        drop(client);
        // Another test's fork may hold the socket for a moment.
        assert!((0..10_000).any(|_| find_uid_of_local_tcp_peer(&accepted).unwrap().is_none()));
    }
}
