//! Repairs HTTP/2 requests whose `:authority` is a URL.
//!
//! etcd's 3.4 client sends its endpoint as written in `:authority`: with the scheme, or as a
//! socket's path. Go servers ignore that, but the `h2` crate always rejects such a request (RFC
//! 3986, section 3.2). gRPC does not need the authority, so it is overwritten with filler of equal
//! length before `h2` sees it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// The connection preface that an HTTP/2 client sends first (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The size of a frame header: length, type, flags and stream id (RFC 9113, section 4.1).
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS_FRAME_TYPE: u8 = 1;
const PADDED_FLAG: u8 = 8;
const PRIORITY_FLAG: u8 = 0x20;
/// The size of the priority fields in a HEADERS frame (RFC 9113, section 6.2).
const PRIORITY_BYTES: usize = 5;

/// The default maximum frame size, above which `h2` rejects a frame anyway.
const MAX_FRAME_BYTES: usize = 16 << 10;

/// The index of `:authority` in HPACK's static table (RFC 7541, appendix A).
const HPACK_AUTHORITY_INDEX: usize = 1;

/// An HPACK string starts with a flag for Huffman coding, and its length in the other seven bits
/// (RFC 7541, section 5.2).
const HPACK_HUFFMAN_FLAG: u8 = 0x80;
const HPACK_LENGTH_PREFIX_BITS: u32 = 7;

/// The six-bit Huffman code of `/`.
const HUFFMAN_SLASH: u8 = 0b01_1000;

/// The URL prefixes `http:/`, `https:/` and `unix:/` in HPACK's Huffman code (RFC 7541, appendix
/// B). Go uses that code whenever it is shorter than plain text.
const HUFFMAN_URL_SCHEMES: [[u8; 5]; 3] = [
    [0x9d, 0x29, 0xae, 0xe3, 0x0c],
    [0x9d, 0x29, 0xad, 0x17, 0x18],
    [0xb6, 0xa3, 0x79, 0xb8, 0xc3],
];

/// The 8-bit Huffman code of `X`. Filling with it never lengthens the decoded value, so the
/// client's and the server's HPACK dynamic tables stay in step.
const HUFFMAN_FILLER_BYTE: u8 = 0xfc;

/// A filter for a connection's incoming bytes, which overwrites an `:authority` that is a
/// Huffman-coded URL or path, and changes nothing else.
#[derive(Debug, Default)]
pub(super) struct AuthorityRewriter {
    scan_state: FrameScanState,
    /// Bytes not yet passed on: `ready_len` scanned bytes, then the start of an incomplete frame.
    buffer: Vec<u8>,
    /// The number of bytes at the start of `buffer` that are scanned and can be passed on.
    ready_len: usize,
}

#[derive(Debug, Default, Clone, Copy)]
enum FrameScanState {
    /// Too few bytes have arrived to tell whether the connection is HTTP/2.
    #[default]
    Unknown,
    /// The connection is HTTP/2, and this many bytes remain of the most recently scanned frame.
    Frames(usize),
    NotHttp2,
}

impl AuthorityRewriter {
    pub(super) fn poll_read(
        &mut self,
        mut stream: Pin<&mut (impl AsyncRead + ?Sized)>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            // Pass on the buffered bytes that are already scanned.
            if self.ready_len > 0 {
                let count = self.ready_len.min(buf.remaining());
                buf.put_slice(&self.buffer[..count]);
                self.buffer.drain(..count);
                self.ready_len -= count;
                return Poll::Ready(Ok(()));
            }

            // If no bytes are held back, read directly into the caller's buffer. Move any
            // incomplete frame at its end to `self.buffer`.
            if self.buffer.is_empty() {
                let filled_before = buf.filled().len();
                ready!(stream.as_mut().poll_read(cx, buf))?;
                let received = &mut buf.filled_mut()[filled_before..];
                let ready_len = self.scan_state.rewrite_authority_in_frames(received);
                let at_eof = received.is_empty();
                self.buffer.extend_from_slice(&received[ready_len..]);
                buf.set_filled(filled_before + ready_len);
                if ready_len > 0 || at_eof {
                    return Poll::Ready(Ok(()));
                }
            }

            // Read more of the incomplete frame.
            let mut chunk = [0; 1024];
            let mut chunk = ReadBuf::new(&mut chunk);
            ready!(stream.as_mut().poll_read(cx, &mut chunk))?;
            if chunk.filled().is_empty() {
                // The stream ended inside a frame. Pass the rest on, and let `h2` report it.
                self.scan_state = FrameScanState::NotHttp2;
            }
            self.buffer.extend_from_slice(chunk.filled());
            self.ready_len = self
                .scan_state
                .rewrite_authority_in_frames(&mut self.buffer);
        }
    }
}

impl FrameScanState {
    /// Scans the next bytes, and overwrites any `:authority` that is a URL. Returns how many bytes
    /// can be passed on; an incomplete frame header or HEADERS frame is held back.
    fn rewrite_authority_in_frames(&mut self, bytes: &mut [u8]) -> usize {
        let mut offset = 0;
        loop {
            match self {
                Self::Unknown if bytes.starts_with(HTTP2_PREFACE) => {
                    *self = Self::Frames(HTTP2_PREFACE.len());
                }
                Self::Unknown if HTTP2_PREFACE.starts_with(bytes) => return 0,
                Self::Unknown => *self = Self::NotHttp2,
                Self::NotHttp2 => return bytes.len(),
                Self::Frames(0) => {
                    let Some(frame_len) = rewrite_frame(&mut bytes[offset..]) else {
                        return offset;
                    };
                    *self = Self::Frames(frame_len);
                }
                Self::Frames(remaining) => {
                    let count = (*remaining).min(bytes.len() - offset);
                    *remaining -= count;
                    offset += count;
                    if *remaining > 0 {
                        return offset;
                    }
                }
            }
        }
    }
}

/// Overwrites any `:authority` that is a URL in the frame at the start of `bytes`. Returns the
/// frame's total length, or `None` if more bytes are needed to scan the frame.
fn rewrite_frame(bytes: &mut [u8]) -> Option<usize> {
    let [high, middle, low, frame_type, flags, ..] = *bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
    let payload_len = u32::from_be_bytes([0, high, middle, low]) as usize;
    let frame_len = FRAME_HEADER_BYTES + payload_len;

    if frame_type == HEADERS_FRAME_TYPE && payload_len <= MAX_FRAME_BYTES {
        let payload = bytes.get_mut(FRAME_HEADER_BYTES..frame_len)?;
        let pad_length_bytes = usize::from(flags & PADDED_FLAG != 0);
        let priority_bytes = if flags & PRIORITY_FLAG != 0 {
            PRIORITY_BYTES
        } else {
            0
        };
        let _ = overwrite_authority_if_url(payload, pad_length_bytes + priority_bytes);
    }
    Some(frame_len)
}

/// Scans a header block for `:authority`, from `offset` on, and overwrites its value if that is a
/// Huffman-coded URL or path. Returns `None` if the block ends before an authority is found.
fn overwrite_authority_if_url(fields: &mut [u8], mut offset: usize) -> Option<()> {
    loop {
        // The first bits select the HPACK representation (RFC 7541, section 6).
        let (prefix_bits, has_value) = match *fields.get(offset)? {
            0x80.. => (7, false), // indexed field
            0x40.. => (6, true),  // literal, added to the table
            0x20.. => (5, false), // table size update
            _ => (4, true),       // literal, not added to the table
        };
        let name_index = read_hpack_integer(fields, &mut offset, prefix_bits)?;
        if !has_value {
            continue;
        }

        if name_index == 0 {
            // Skip the literal name.
            offset += read_hpack_integer(fields, &mut offset, HPACK_LENGTH_PREFIX_BITS)?;
        }
        let is_huffman = fields.get(offset)? & HPACK_HUFFMAN_FLAG != 0;
        let length = read_hpack_integer(fields, &mut offset, HPACK_LENGTH_PREFIX_BITS)?;
        let value = fields.get_mut(offset..offset + length)?;

        if name_index == HPACK_AUTHORITY_INDEX {
            let is_path = value.first()? >> 2 == HUFFMAN_SLASH;
            let is_url = HUFFMAN_URL_SCHEMES
                .iter()
                .any(|scheme| value.starts_with(scheme));
            if is_huffman && (is_path || is_url) {
                value.fill(HUFFMAN_FILLER_BYTE);
            }
            return Some(());
        }
        offset += length;
    }
}

/// Reads an HPACK integer whose prefix is the low `prefix_bits` of the first byte (RFC 7541,
/// section 5.1).
fn read_hpack_integer(fields: &[u8], offset: &mut usize, prefix_bits: u32) -> Option<usize> {
    let prefix_max = (1 << prefix_bits) - 1;
    let mut value = usize::from(*fields.get(*offset)?) & prefix_max;
    *offset += 1;
    if value < prefix_max {
        return Some(value);
    }

    // Read at most three continuation bytes: a larger value would exceed any frame's length.
    for shift in [0, 7, 14] {
        let byte = *fields.get(*offset)?;
        *offset += 1;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    /// Builds a client's bytes: SETTINGS, a request with this authority and its data, and a second
    /// request that refers to the first request's fields by index.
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

    /// Returns the rewriter's output when `input` arrives split at `split`, and is read with a
    /// buffer of `size` bytes.
    async fn read_in_two_parts(input: &[u8], split: usize, size: usize) -> Vec<u8> {
        let (first, second) = input.split_at(split);
        let mut stream = first.chain(second);
        let mut rewriter = AuthorityRewriter::default();
        let mut output = Vec::new();

        loop {
            let mut space = vec![0; size];
            let mut buf = ReadBuf::new(&mut space);
            let read =
                |cx: &mut Context<'_>| rewriter.poll_read(Pin::new(&mut stream), cx, &mut buf);
            std::future::poll_fn(read).await.unwrap();
            if buf.filled().is_empty() {
                return output;
            }
            output.extend_from_slice(buf.filled());
        }
    }

    /// Asserts that `input` is rewritten to `expected` at every split point and with several buffer
    /// sizes.
    async fn assert_output_at_every_split(input: &[u8], expected: &[u8]) {
        for split in 0..input.len() {
            for size in [1, 24, 4096] {
                let output = read_in_two_parts(input, split, size).await;
                assert_eq!(output, expected, "cut at {split}, read by {size}");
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
        // The valid authority `127.0.0.1:37939`, whole and then cut off inside a frame.
        let valid = build_client_frames(b"\x08\x9d\x5c\x0b\x81\x70\xdc\x65\xd7\xd9\x7f");
        assert_output_at_every_split(&valid, &valid).await;
        assert_output_at_every_split(&valid[..60], &valid[..60]).await;
        for text in [&b"POST /v3/kv/range HTTP/1.1\r\n\r\n"[..], b"PRI", b"\0\0"] {
            assert_output_at_every_split(text, text).await;
        }
    }
}
