//! Connections whose first request survives a restart, so that the next process can answer it.
//!
//! Keeping the socket open is not enough, because the old process would have read the request. So a
//! connection first *peeks*: it reads with `MSG_PEEK` while systemd holds a copy of the socket (see
//! `fd_store`). When the response begins, the request is drained, and it becomes an ordinary
//! stream.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use nix::sys::socket::{MsgFlags, getsockopt, recv, setsockopt, sockopt::Priority};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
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
    /// Keeps the socket in the descriptor store while the connection is peeking; `None` afterwards.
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
        Self::from_stored_fd(fd_store::store_fd_for_next_process(&name, socket.as_fd()), socket)
    }

    /// Takes over the connections that the previous process stored under names with this prefix.
    /// Closes those that have exceeded `MAX_RESTARTS_PER_REQUEST`.
    pub fn claim_inherited_connections(prefix: &str) -> impl Iterator<Item = Self> + use<> {
        fd_store::list_unclaimed_inherited_fd_names(prefix)
            .into_iter()
            .filter_map(|name| Self::claim_and_count_restart(&name))
    }

    /// Takes over one connection from systemd's descriptor store. Returns `None` if that fails, or
    /// after too many restarts.
    fn claim_and_count_restart(name: &str) -> Option<Self> {
        let (socket, guard) = fd_store::claim_inherited_fd(name)?;

        // Count restarts in SO_PRIORITY: the count must outlive the process, and the priority has
        // no effect on a Unix socket. For TCP, it only affects how packets are queued.
        let restarts = getsockopt(&socket, Priority).ok()? + 1;
        setsockopt(&socket, Priority, &restarts).ok()?;

        let connection = Self::from_stored_fd(guard, socket).ok()?;
        (restarts <= MAX_RESTARTS_PER_REQUEST).then_some(connection)
    }

    fn from_stored_fd(guard: StoredFdGuard, socket: OwnedFd) -> io::Result<Self> {
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        let socket = UnixStream::from_std(socket)?;
        Ok(Self { socket, store_guard: Some(guard), peeked_bytes: 0 })
    }

    /// Returns whether the next read must leave its bytes in the socket.
    fn must_leave_request_bytes_in_socket(&self) -> bool {
        self.store_guard.is_some() && self.peeked_bytes < MAX_PRESERVED_REQUEST_BYTES
    }

    /// Returns whether the peer has closed its sending side. Does not wait.
    fn is_read_closed(&self) -> io::Result<bool> {
        match self.socket.ready(Interest::READABLE).now_or_never() {
            Some(readiness) => Ok(readiness?.is_read_closed()),
            None => Ok(false),
        }
    }

    /// Copies the request bytes that have not been seen yet into `buffer`, and leaves them in the
    /// socket. Fails with `WouldBlock` if there are none, unless the connection `is_closed`: then
    /// an empty read marks the end of the stream.
    fn peek_new_bytes(&mut self, buffer: &mut ReadBuf<'_>, is_closed: bool) -> io::Result<()> {
        // A peek always starts at the beginning of the request, so only the bytes after
        // `peeked_bytes` are new.
        let mut peeked = vec![0; self.peeked_bytes + buffer.remaining()];
        let peek = || match recv(self.socket.as_raw_fd(), &mut peeked, MsgFlags::MSG_PEEK) {
            Ok(count) if count > self.peeked_bytes => Ok(count),
            _ if is_closed => Ok(self.peeked_bytes),
            _ => Err(io::ErrorKind::WouldBlock.into()),
        };
        let count = self.socket.try_io(Interest::READABLE, peek)?;

        buffer.put_slice(&peeked[self.peeked_bytes..count]);
        self.peeked_bytes = count;
        Ok(())
    }

    /// Drains the request bytes that have so far only been peeked at. Dropping the returned guard
    /// removes the socket from systemd's descriptor store. Returns `None` if the request was already
    /// drained.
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
        while self.must_leave_request_bytes_in_socket() {
            ready!(self.socket.poll_read_ready(cx))?;
            let is_closed = self.is_read_closed()?;
            // A peek that finds nothing new fails and clears the socket's readiness, so the next
            // round of the loop waits for more of the request.
            if self.peek_new_bytes(buffer, is_closed).is_ok() {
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
        // Hold the guard, so that systemd is told to remove the socket only after this write.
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
