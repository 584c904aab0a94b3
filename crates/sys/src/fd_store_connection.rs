//! Connections whose first request survives a restart, so that the next process can answer it.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use nix::sys::socket::{MsgFlags, getsockopt, recv, setsockopt, sockopt::Priority};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::net::UnixStream;

use crate::fd_store::{self, StoredFdGuard};

/// The size of the largest request that is left unread in the socket across a restart. A longer
/// request is read normally, because its remainder might not fit into the socket's buffer.
const MAX_PRESERVED_REQUEST_BYTES: usize = 64 << 10;

/// How many restarts a request survives. The limit exists because the request itself may be what
/// crashes the process.
const MAX_RESTARTS_PER_REQUEST: i32 = 6;

/// A connection that survives a restart. Until the response begins, the request is only peeked at,
/// and the socket stays in systemd's descriptor store.
pub struct ConnectionKeptAcrossRestart {
    /// The connection's socket. It may actually be a TCP socket, which is read and written with the
    /// same system calls.
    pub socket: UnixStream,
    /// Keeps the socket in the descriptor store; `None` once the request has been consumed.
    store_guard: Option<StoredFdGuard>,
    /// How many bytes of the request were read with MSG_PEEK, and so are still queued in the
    /// socket.
    peeked_bytes: usize,
}

impl ConnectionKeptAcrossRestart {
    /// Wraps a new connection, and stores its socket under `prefix` followed by its inode number.
    pub fn register_in_fd_store(prefix: &str, socket: impl Into<OwnedFd>) -> io::Result<Self> {
        let socket = socket.into();
        let name = format!("{prefix}{:x}", nix::sys::stat::fstat(&socket)?.st_ino);
        Self::from_stored_fd(
            fd_store::store_fd_for_next_process(&name, socket.as_fd()),
            socket,
        )
    }

    /// Claims the connections that the previous process stored under names with this prefix. Closes
    /// those that have exceeded `MAX_RESTARTS_PER_REQUEST`.
    pub fn claim_inherited(prefix: &str) -> impl Iterator<Item = Self> + use<> {
        fd_store::list_unclaimed_names(prefix)
            .into_iter()
            .filter_map(|name| {
                let (socket, guard) = fd_store::claim_inherited_fd(&name)?;

                // Count restarts in SO_PRIORITY: the count must outlive the process, and the
                // priority has no effect on a Unix socket. For TCP, it only affects how packets are
                // queued.
                let restarts = getsockopt(&socket, Priority).ok()? + 1;
                setsockopt(&socket, Priority, &restarts).ok()?;

                let connection = Self::from_stored_fd(guard, socket).ok()?;
                (restarts <= MAX_RESTARTS_PER_REQUEST).then_some(connection)
            })
    }

    fn from_stored_fd(guard: StoredFdGuard, socket: OwnedFd) -> io::Result<Self> {
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        let socket = UnixStream::from_std(socket)?;
        Ok(Self {
            socket,
            store_guard: Some(guard),
            peeked_bytes: 0,
        })
    }

    /// Drains the request bytes that have so far only been peeked at. Returns the guard that keeps
    /// the socket in systemd's descriptor store, or `None` if the request was already drained.
    fn consume_peeked_request(&mut self) -> Option<StoredFdGuard> {
        let guard = self.store_guard.take()?;
        let mut request = vec![0; self.peeked_bytes];
        let _ = recv(self.socket.as_raw_fd(), &mut request, MsgFlags::empty());
        Some(guard)
    }
}

type IoPoll<T = ()> = Poll<io::Result<T>>;

impl AsyncRead for ConnectionKeptAcrossRestart {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> IoPoll {
        while self.store_guard.is_some() && self.peeked_bytes < MAX_PRESERVED_REQUEST_BYTES {
            ready!(self.socket.poll_read_ready(cx))?;
            let state = self.socket.ready(Interest::READABLE).now_or_never();
            let is_closed = state.transpose()?.is_some_and(Ready::is_read_closed);

            // A peek always starts at the beginning of the request, so only the bytes after
            // `peeked_bytes` are new. No new bytes on a closed connection mean the end of the
            // stream.
            let mut peeked = vec![0; self.peeked_bytes + buffer.remaining()];
            let peek = || match recv(self.socket.as_raw_fd(), &mut peeked, MsgFlags::MSG_PEEK) {
                Ok(count) if count > self.peeked_bytes => Ok(count),
                _ if is_closed => Ok(self.peeked_bytes),
                _ => Err(io::ErrorKind::WouldBlock.into()),
            };
            if let Ok(count) = self.socket.try_io(Interest::READABLE, peek) {
                buffer.put_slice(&peeked[self.peeked_bytes..count]);
                self.peeked_bytes = count;
                return Poll::Ready(Ok(()));
            }
        }

        // The response has begun, or the request is too long to preserve: read normally.
        self.consume_peeked_request();
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ConnectionKeptAcrossRestart {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> IoPoll<usize> {
        let _guard = self.consume_peeked_request();
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> IoPoll {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> IoPoll {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
