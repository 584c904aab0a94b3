//! Connections whose first request outlives this process, so that the next one answers it.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use nix::sys::socket::{MsgFlags, getsockopt, recv, setsockopt, sockopt::Priority};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::net::UnixStream;

use crate::fd_store::{self, StoredFdGuard};

/// A longer request is consumed, because its rest might not fit into the socket.
const MAX_PRESERVED_REQUEST_BYTES: usize = 64 << 10;

/// How many later processes get a request, which may be what ends them.
const MAX_RESTARTS_PER_REQUEST: i32 = 6;

/// Until the answer begins, the request stays in the socket, and the socket in systemd's descriptor store.
pub struct ConnectionKeptAcrossRestart {
    /// It may be a TCP socket, which is read and written in the same way.
    pub socket: UnixStream,
    kept: Option<StoredFdGuard>,
    seen: usize,
}

impl ConnectionKeptAcrossRestart {
    pub fn register_in_fd_store(prefix: &str, socket: impl Into<OwnedFd>) -> io::Result<Self> {
        let socket = socket.into();
        let name = format!("{prefix}{:x}", nix::sys::stat::fstat(&socket)?.st_ino);
        Self::from_stored_fd(
            fd_store::store_fd_for_next_process(&name, socket.as_fd()),
            socket,
        )
    }

    /// The connections that the former process has left with this prefix.
    pub fn claim_inherited(prefix: &str) -> impl Iterator<Item = Self> + use<> {
        fd_store::list_unclaimed_names(prefix)
            .into_iter()
            .filter_map(|name| {
                let (socket, kept) = fd_store::claim_inherited_fd(&name)?;
                // The count must outlive the process too, and the priority means nothing to a local socket.
                let heirs = getsockopt(&socket, Priority).ok()? + 1;
                setsockopt(&socket, Priority, &heirs).ok()?;
                Self::from_stored_fd(kept, socket)
                    .ok()
                    .filter(|_| heirs <= MAX_RESTARTS_PER_REQUEST)
            })
    }

    fn from_stored_fd(kept: StoredFdGuard, socket: OwnedFd) -> io::Result<Self> {
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        let socket = UnixStream::from_std(socket)?;
        let kept = Some(kept);
        let seen = 0;
        Ok(Self { socket, kept, seen })
    }

    fn consume_peeked_request(&mut self) -> Option<StoredFdGuard> {
        let kept = self.kept.take()?;
        let mut request = vec![0; self.seen];
        let _ = recv(self.socket.as_raw_fd(), &mut request, MsgFlags::empty());
        Some(kept)
    }
}

type IoPoll<T = ()> = Poll<io::Result<T>>;

impl AsyncRead for ConnectionKeptAcrossRestart {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> IoPoll {
        while self.kept.is_some() && self.seen < MAX_PRESERVED_REQUEST_BYTES {
            ready!(self.socket.poll_read_ready(cx))?;
            let state = self.socket.ready(Interest::READABLE).now_or_never();
            let is_closed = state.transpose()?.is_some_and(Ready::is_read_closed);
            let mut all = vec![0; self.seen + to.remaining()];
            let peek = || match recv(self.socket.as_raw_fd(), &mut all, MsgFlags::MSG_PEEK) {
                Ok(count) if count > self.seen => Ok(count),
                _ if is_closed => Ok(self.seen),
                _ => Err(io::ErrorKind::WouldBlock.into()),
            };
            if let Ok(count) = self.socket.try_io(Interest::READABLE, peek) {
                to.put_slice(&all[std::mem::replace(&mut self.seen, count)..count]);
                return Poll::Ready(Ok(()));
            }
        }
        self.consume_peeked_request();
        Pin::new(&mut self.socket).poll_read(cx, to)
    }
}

impl AsyncWrite for ConnectionKeptAcrossRestart {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> IoPoll<usize> {
        let _kept = self.consume_peeked_request();
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> IoPoll {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> IoPoll {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
