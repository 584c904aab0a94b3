//! Requests whose authority is a URL.
//!
//! etcd's client 3.4 names the server in `:authority` as its endpoint is written: with the scheme,
//! or as the path of a socket. Go's servers do not look at that; the crate h2 refuses the request
//! (RFC 3986, section 3.2), and cannot be told not to. A gRPC service does not need the authority,
//! so one of that kind is overwritten, with as many bytes, before h2 sees it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// The first bytes of an HTTP/2 client (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A frame's length, kind, flags and stream (RFC 9113, section 4.1).
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS_FRAME_TYPE: u8 = 1;
const PADDED_FLAG: u8 = 8;
const PRIORITY_FLAG: u8 = 0x20;

/// The longest frame that h2 takes unless it is told otherwise.
const MAX_FRAME_BYTES: usize = 16 << 10;

/// The place of `:authority` in the table of known fields (RFC 7541, appendix A).
const HPACK_AUTHORITY_INDEX: usize = 1;

/// `http:/`, `https:/` and `unix:/` in the Huffman code (RFC 7541, appendix B), in which Go sends
/// whatever it makes shorter.
const HUFFMAN_URL_SCHEMES: [[u8; 5]; 3] = [
    [0x9d, 0x29, 0xae, 0xe3, 0x0c],
    [0x9d, 0x29, 0xad, 0x17, 0x18],
    [0xb6, 0xa3, 0x79, 0xb8, 0xc3],
];

/// `X`, which fills a byte in that code. So the value does not get longer, and the client's table
/// of earlier fields, by which it names them later, stays the server's.
const HUFFMAN_FILLER_BYTE: u8 = 0xfc;

/// The reading side of a connection. It changes only such an authority.
#[derive(Debug, Default)]
pub(super) struct AuthorityRewriter {
    protocol: FrameScanState,
    /// The beginning of a frame whose rest has not come yet, behind what is `ready`.
    held: Vec<u8>,
    /// So much of what is held can be handed on.
    ready: usize,
}

#[derive(Debug, Default, Clone, Copy)]
enum FrameScanState {
    #[default]
    Unknown,
    /// HTTP/2, with so many bytes to come of a frame that was looked at.
    Frames(usize),
    Other,
}

impl AuthorityRewriter {
    pub(super) fn poll_read(
        &mut self,
        mut from: Pin<&mut (impl AsyncRead + ?Sized)>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            if self.ready > 0 {
                let some = self.ready.min(buf.remaining());
                buf.put_slice(&self.held[..some]);
                self.held.drain(..some);
                self.ready -= some;
                return Poll::Ready(Ok(()));
            }
            if self.held.is_empty() {
                let before = buf.filled().len();
                ready!(from.as_mut().poll_read(cx, buf))?;
                let new = &mut buf.filled_mut()[before..];
                let ready = self.protocol.rewrite_authority_in_frames(new);
                let ended = new.is_empty();
                self.held.extend_from_slice(&new[ready..]);
                buf.set_filled(before + ready);
                if ready > 0 || ended {
                    return Poll::Ready(Ok(()));
                }
            }
            let mut more = [0; 1024];
            let mut more = ReadBuf::new(&mut more);
            ready!(from.as_mut().poll_read(cx, &mut more))?;
            if more.filled().is_empty() {
                // The end, within a frame: what that means, h2 says.
                self.protocol = FrameScanState::Other;
            }
            self.held.extend_from_slice(more.filled());
            self.ready = self.protocol.rewrite_authority_in_frames(&mut self.held);
        }
    }
}

impl FrameScanState {
    /// Mends what came next; returns how much of it can be handed on, which ends before a frame
    /// that has to be complete first.
    fn rewrite_authority_in_frames(&mut self, bytes: &mut [u8]) -> usize {
        let mut at = 0;
        loop {
            match self {
                Self::Unknown if bytes.starts_with(HTTP2_PREFACE) => {
                    *self = Self::Frames(HTTP2_PREFACE.len());
                }
                Self::Unknown if HTTP2_PREFACE.starts_with(bytes) => return 0,
                Self::Unknown => *self = Self::Other,
                Self::Other => return bytes.len(),
                Self::Frames(0) => {
                    let Some(&[high, middle, low, kind, flags, ..]) =
                        bytes.get(at..at + FRAME_HEADER_BYTES)
                    else {
                        return at;
                    };
                    let length = u32::from_be_bytes([0, high, middle, low]) as usize;
                    let end = at + FRAME_HEADER_BYTES + length;
                    if kind == HEADERS_FRAME_TYPE && length <= MAX_FRAME_BYTES {
                        let Some(fields) = bytes.get_mut(at + FRAME_HEADER_BYTES..end) else {
                            return at;
                        };
                        let padding = usize::from(flags & PADDED_FLAG != 0);
                        let priority = if flags & PRIORITY_FLAG != 0 { 5 } else { 0 };
                        let _ = overwrite_authority_if_url(fields, padding + priority);
                    }
                    *self = Self::Frames(end - at);
                }
                Self::Frames(rest) => {
                    let some = (*rest).min(bytes.len() - at);
                    *rest -= some;
                    at += some;
                    if *rest > 0 {
                        return at;
                    }
                }
            }
        }
    }
}

/// Goes through the fields of a request up to its authority, and overwrites that if it is a URL.
/// None if there is no more to see.
fn overwrite_authority_if_url(fields: &mut [u8], mut at: usize) -> Option<()> {
    loop {
        // The kinds of fields (RFC 7541, section 6).
        let (bits, has_value) = match *fields.get(at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = read_hpack_integer(fields, &mut at, bits)?;
        if !has_value {
            continue;
        }
        if name == 0 {
            at += read_hpack_integer(fields, &mut at, 7)?;
        }
        let is_coded = fields.get(at)? & 0x80 != 0;
        let length = read_hpack_integer(fields, &mut at, 7)?;
        let value = fields.get_mut(at..at + length)?;
        if name == HPACK_AUTHORITY_INDEX {
            // A `/` has six bits.
            let is_path = value.first()? >> 2 == 0x60 >> 2;
            if is_coded
                && (is_path
                    || HUFFMAN_URL_SCHEMES
                        .iter()
                        .any(|scheme| value.starts_with(scheme)))
            {
                value.fill(HUFFMAN_FILLER_BYTE);
            }
            return Some(());
        }
        at += length;
    }
}

/// Reads a number that begins in the last `bits` of a byte (RFC 7541, section 5.1).
fn read_hpack_integer(fields: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let most = (1 << bits) - 1;
    let mut found = usize::from(*fields.get(*at)?) & most;
    *at += 1;
    if found < most {
        return Some(found);
    }
    // More than three bytes are longer than any frame.
    for shift in [0, 7, 14] {
        let byte = *fields.get(*at)?;
        *at += 1;
        found += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(found);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    /// Settings; a request with this authority, and data; and a request that names the fields of
    /// the first one by their places.
    fn build_client_frames(authority: &[u8]) -> Vec<u8> {
        let length = u8::try_from(authority.len()).unwrap();
        let fields = [
            b"\x83\x86\x45\x02/a\x41",
            &[0x80 | length][..],
            authority,
            b"\x40\x02te\0",
        ]
        .concat();
        [
            HTTP2_PREFACE,
            b"\0\0\0\x04\0\0\0\0\0",
            &[0, 0, u8::try_from(fields.len()).unwrap()],
            b"\x01\x04\0\0\0\x01",
            &fields,
            b"\0\0\x05\0\x01\0\0\0\x01\0\0\0\0\0",
            b"\0\0\x04\x01\x04\0\0\0\x03\x83\x86\xbf\xbe",
        ]
        .concat()
    }

    /// The result if `sent` arrives in two parts, through a buffer of that size.
    async fn read_in_two_parts(sent: &[u8], cut: usize, size: usize) -> Vec<u8> {
        let (first, second) = sent.split_at(cut);
        let mut from = first.chain(second);
        let mut requests = AuthorityRewriter::default();
        let mut got = Vec::new();
        loop {
            let mut space = vec![0; size];
            let mut buf = ReadBuf::new(&mut space);
            let read = |cx: &mut Context<'_>| requests.poll_read(Pin::new(&mut from), cx, &mut buf);
            std::future::poll_fn(read).await.unwrap();
            if buf.filled().is_empty() {
                return got;
            }
            got.extend_from_slice(buf.filled());
        }
    }

    /// Compares what is read of `sent`, wherever it is cut and however small the buffer is.
    async fn assert_output_at_every_split(sent: &[u8], wanted: &[u8]) {
        for cut in 0..sent.len() {
            for size in [1, 24, 4096] {
                let got = read_in_two_parts(sent, cut, size).await;
                assert_eq!(got, wanted, "cut at {cut}, read by {size}");
            }
        }
    }

    #[tokio::test]
    async fn an_authority_that_is_a_url_is_overwritten() {
        for url in [
            // `http://127.0.0.1:37939`, `unix:///tmp/cap` and `/tmp/cap`, as etcdctl 3.4 sent them.
            &b"\x9d\x29\xae\xe3\x0c\x04\x4e\xae\x05\xc0\xb8\x6e\x32\xeb\xec\xbf"[..],
            b"\xb6\xa3\x79\xb8\xc3\x0c\x26\x9a\xd8\x20\xeb\x5f",
            b"\x61\x34\xd6\xc1\x07\x5f",
        ] {
            assert_output_at_every_split(
                &build_client_frames(url),
                &build_client_frames(&vec![HUFFMAN_FILLER_BYTE; url.len()]),
            )
            .await;
        }
    }

    #[tokio::test]
    async fn everything_else_stays_as_it_is() {
        // `127.0.0.1:37939`, and a frame that ends too early.
        let good = build_client_frames(b"\x08\x9d\x5c\x0b\x81\x70\xdc\x65\xd7\xd9\x7f");
        assert_output_at_every_split(&good, &good).await;
        assert_output_at_every_split(&good[..60], &good[..60]).await;
        for text in [&b"POST /v3/kv/range HTTP/1.1\r\n\r\n"[..], b"PRI", b"\0\0"] {
            assert_output_at_every_split(text, text).await;
        }
    }
}
