//! A stream wrapper that tries to send the HTTP/2 frames of one message in one packet.
//!
//! The `h2` crate flushes after a request's headers, and again between a response and its trailers,
//! so one small gRPC call becomes several packets. Each packet wakes the receiver, which costs more
//! than everything else that `netpipe kv proxy` does for a call.
//!
//! `WriteCoalescingStream` buffers the writes, and answers a flush with `Pending` while asking to
//! be polled again at once. That gives the task with the next frame a chance to add it. No timer is
//! involved, so a lone frame is hardly delayed.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};
use tonic::transport::server::Connected;

/// The maximum number of bytes buffered while waiting for further frames.
const WRITE_BUFFER_BYTES: usize = 4096;

/// A stream whose flush first yields to other runnable tasks, which may have more to write.
#[derive(Debug)]
pub struct WriteCoalescingStream<S: AsyncWrite + Unpin> {
    stream: BufWriter<S>,
    written_since_flush: bool,
}

impl<S: AsyncWrite + Unpin> WriteCoalescingStream<S> {
    pub fn new(stream: S) -> Self {
        Self {
            stream: BufWriter::with_capacity(WRITE_BUFFER_BYTES, stream),
            written_since_flush: false,
        }
    }
}

impl<S: AsyncWrite + Unpin> Drop for WriteCoalescingStream<S> {
    /// Flushes the buffer if that does not block, because the TLS layer writes its final alert
    /// without flushing.
    fn drop(&mut self) {
        let mut cx = Context::from_waker(Waker::noop());
        let _ = Pin::new(&mut self.stream).poll_flush(&mut cx);
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for WriteCoalescingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteCoalescingStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.written_since_flush = true;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // After a write, yield once, so that other tasks can add their frames. The flush goes
        // ahead when a poll finds that nothing was written since the previous poll.
        let has_new_bytes = std::mem::take(&mut self.written_since_flush);
        if has_new_bytes && !self.stream.buffer().is_empty() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: AsyncWrite + Connected + Unpin> Connected for WriteCoalescingStream<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.stream.get_ref().connect_info()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Waker};

    use tokio::io::AsyncWrite as _;

    use super::WriteCoalescingStream;

    #[test]
    fn a_flush_waits_until_the_writes_pause() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut stream = WriteCoalescingStream::new(Vec::new());
        for frame in ["head", "message"] {
            let written = Pin::new(&mut stream).poll_write(&mut cx, frame.as_bytes());
            assert!(written.is_ready());
            assert!(Pin::new(&mut stream).poll_flush(&mut cx).is_pending());
        }

        assert_eq!(stream.stream.get_ref(), b"");
        assert!(Pin::new(&mut stream).poll_flush(&mut cx).is_ready());
        assert_eq!(stream.stream.get_ref(), b"headmessage");
    }

    #[test]
    fn dropping_the_stream_flushes_it() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut sent = Vec::new();
        let mut stream = WriteCoalescingStream::new(&mut sent);
        assert!(Pin::new(&mut stream).poll_write(&mut cx, b"alert").is_ready());
        drop(stream);
        assert_eq!(sent, b"alert");
    }
}
