//! Repairs HTTP/2 requests whose `:authority` is a URL.
//!
//! etcdctl 3.4 sends its endpoint as written, such as `http://127.0.0.1:2379` or a socket's path.
//! Go servers ignore that, but the `h2` crate rejects it (RFC 3986, section 3.2). gRPC does not
//! need the authority, so the raw bytes are overwritten with filler of the same length.

use std::io;
use std::ops::Range;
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

/// The Huffman code of `/`, and its length.
const HUFFMAN_SLASH: u8 = 0b01_1000;
const HUFFMAN_SLASH_BITS: u32 = 6;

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
    /// With 0, the next byte starts a frame.
    Frames(usize),
    /// Nothing more is scanned, because the connection is not HTTP/2 or has ended.
    PassThrough,
}

impl AuthorityRewriter {
    pub(super) fn poll_read(
        &mut self,
        mut stream: Pin<&mut (impl AsyncRead + ?Sized)>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            // Bytes that were held back and have since been scanned go first.
            if self.ready_len > 0 {
                self.pass_on_scanned_bytes(buf);
                return Poll::Ready(Ok(()));
            }

            // Nothing is held back, which is the usual case, so no copy is needed.
            if self.buffer.is_empty() {
                let is_done = ready!(self.poll_read_into_caller_buffer(stream.as_mut(), cx, buf))?;
                if is_done {
                    return Poll::Ready(Ok(()));
                }
            }

            // Just the start of a frame is at hand. Returning no bytes would signal the end of the
            // stream, so read on until there is something to pass on.
            ready!(self.poll_extend_incomplete_frame(stream.as_mut(), cx))?;
        }
    }

    fn pass_on_scanned_bytes(&mut self, buf: &mut ReadBuf<'_>) {
        let count = self.ready_len.min(buf.remaining());
        buf.put_slice(&self.buffer[..count]);
        self.buffer.drain(..count);
        self.ready_len -= count;
    }

    /// Reads directly into the caller's buffer, and holds back any incomplete frame at its end.
    /// Returns whether the caller's read is done: it has got some bytes, or the stream has ended.
    fn poll_read_into_caller_buffer(
        &mut self,
        stream: Pin<&mut (impl AsyncRead + ?Sized)>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<bool>> {
        let filled_before = buf.filled().len();
        ready!(stream.poll_read(cx, buf))?;
        let received = &mut buf.filled_mut()[filled_before..];
        let at_eof = received.is_empty();

        // The bytes that could not be scanned yet move to `self.buffer`, and are taken back from
        // the caller's buffer.
        let scanned_len = self.scan_state.rewrite_authority_in_frames(received);
        self.buffer.extend_from_slice(&received[scanned_len..]);
        buf.set_filled(filled_before + scanned_len);
        Poll::Ready(Ok(scanned_len > 0 || at_eof))
    }

    fn poll_extend_incomplete_frame(
        &mut self,
        stream: Pin<&mut (impl AsyncRead + ?Sized)>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let mut space = [0; 1024];
        let mut chunk = ReadBuf::new(&mut space);
        ready!(stream.poll_read(cx, &mut chunk))?;
        if chunk.filled().is_empty() {
            // The stream ended inside a frame. Pass the rest on, and let `h2` report it.
            self.scan_state = FrameScanState::PassThrough;
        }

        self.buffer.extend_from_slice(chunk.filled());
        self.ready_len = self.scan_state.rewrite_authority_in_frames(&mut self.buffer);
        Poll::Ready(Ok(()))
    }
}

impl FrameScanState {
    /// Scans the next bytes, and overwrites any `:authority` that is a URL. Returns how many bytes
    /// can be passed on; an incomplete preface, frame header or HEADERS frame is held back.
    fn rewrite_authority_in_frames(&mut self, bytes: &mut [u8]) -> usize {
        if matches!(self, Self::Unknown) {
            *self = Self::detect_protocol(bytes);
        }

        match self {
            Self::Unknown => 0,
            Self::Frames(remaining) => rewrite_url_authority_in_next_frames(bytes, remaining),
            Self::PassThrough => bytes.len(),
        }
    }

    fn detect_protocol(bytes: &[u8]) -> Self {
        if bytes.starts_with(HTTP2_PREFACE) {
            // The preface is skipped like the rest of a frame.
            Self::Frames(HTTP2_PREFACE.len())
        } else if HTTP2_PREFACE.starts_with(bytes) {
            // What has arrived so far could still turn out to be the preface.
            Self::Unknown
        } else {
            Self::PassThrough
        }
    }
}

/// Skips the `unseen_frame_bytes` that remain of the previous frame, and rewrites the frames that
/// follow.
///
/// Updates `unseen_frame_bytes` for the next call, and returns how many bytes can be passed on.
fn rewrite_url_authority_in_next_frames(bytes: &mut [u8], unseen_frame_bytes: &mut usize) -> usize {
    let mut frame_start = *unseen_frame_bytes;
    while frame_start <= bytes.len() {
        // The frame's header, or the payload of a `HEADERS` frame, is incomplete. The caller
        // presents those bytes again, so the next scan starts at a frame boundary.
        let Some(frame_len) = rewrite_url_authority_in_one_frame(&mut bytes[frame_start..]) else {
            *unseen_frame_bytes = 0;
            return frame_start;
        };
        frame_start += frame_len;
    }

    // The last frame continues in the next read. It needs no rewriting, so it is not held back.
    *unseen_frame_bytes = frame_start - bytes.len();
    bytes.len()
}

/// Overwrites any `:authority` that is a URL in the frame at the start of `bytes`. Returns the
/// frame's total length, or `None` if more bytes are needed to scan the frame.
fn rewrite_url_authority_in_one_frame(bytes: &mut [u8]) -> Option<usize> {
    // The header starts with the payload's length in three bytes.
    let [high, middle, low, frame_type, flags, ..] = *bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
    let payload_len = u32::from_be_bytes([0, high, middle, low]) as usize;
    let frame_len = FRAME_HEADER_BYTES + payload_len;

    // A frame of another type needs no rewriting, so its length is returned without waiting for its
    // payload.
    if frame_type == HEADERS_FRAME_TYPE && payload_len <= MAX_FRAME_BYTES {
        let payload = bytes.get_mut(FRAME_HEADER_BYTES..frame_len)?;
        // The header fields come after an optional byte with the padding's length, and optional
        // priority fields.
        let pad_length_bytes = usize::from(flags & PADDED_FLAG != 0);
        let priority_bytes = if flags & PRIORITY_FLAG != 0 { PRIORITY_BYTES } else { 0 };
        if let Some(fields) = payload.get_mut(pad_length_bytes + priority_bytes..) {
            overwrite_authority_if_url(fields);
        }
    }
    Some(frame_len)
}

fn overwrite_authority_if_url(fields: &mut [u8]) {
    let mut reader = HpackReader { fields, offset: 0 };
    if let Some(authority) = reader.find_authority()
        && authority.is_huffman
        && let Some(value) = fields.get_mut(authority.range)
        && is_huffman_url_or_path(value)
    {
        value.fill(HUFFMAN_FILLER_BYTE);
    }
}

/// Returns whether the Huffman-coded `value` starts with `/` or with a URL scheme. The codes are
/// compared as they are, without decoding.
fn is_huffman_url_or_path(value: &[u8]) -> bool {
    let is_path =
        value.first().is_some_and(|byte| byte >> (u8::BITS - HUFFMAN_SLASH_BITS) == HUFFMAN_SLASH);
    is_path || HUFFMAN_URL_SCHEMES.iter().any(|scheme| value.starts_with(scheme))
}

/// A cursor in a header block. Its methods return `None` if the block ends too early.
struct HpackReader<'f> {
    fields: &'f [u8],
    offset: usize,
}

/// Where a string is in a header block. The range may extend beyond a truncated block.
struct HpackString {
    is_huffman: bool,
    range: Range<usize>,
}

impl HpackReader<'_> {
    /// Returns the first literal value of `:authority`.
    fn find_authority(&mut self) -> Option<HpackString> {
        loop {
            // A field's name is an index into HPACK's tables. The index 0 means that the name is
            // spelled out before the value, and such a name is skipped.
            let name_index = self.read_name_index_of_next_literal()?;
            let has_literal_name = name_index == 0;
            if has_literal_name {
                self.read_string()?;
            }

            let value = self.read_string()?;
            if name_index == HPACK_AUTHORITY_INDEX {
                return Some(value);
            }
        }
    }

    /// Skips to the next field that has a literal value, and returns the index of its name.
    fn read_name_index_of_next_literal(&mut self) -> Option<usize> {
        loop {
            // The first bits select the representation, and the other bits of that byte start an
            // integer (RFC 7541, section 6).
            match self.peek()? {
                // An indexed field.
                0x80.. => self.read_integer(7)?,
                // A literal that is added to the table.
                0x40.. => return self.read_integer(6),
                // An update of the table's size.
                0x20.. => self.read_integer(5)?,
                // A literal that is not added to the table.
                _ => return self.read_integer(4),
            };
        }
    }

    fn read_string(&mut self) -> Option<HpackString> {
        let is_huffman = self.peek()? & HPACK_HUFFMAN_FLAG != 0;
        let length = self.read_integer(HPACK_LENGTH_PREFIX_BITS)?;
        let range = self.offset..self.offset + length;
        self.offset = range.end;
        Some(HpackString { is_huffman, range })
    }

    /// Reads an integer that starts in the low `prefix_bits` of the next byte (RFC 7541, section
    /// 5.1).
    fn read_integer(&mut self, prefix_bits: u32) -> Option<usize> {
        // A prefix with all bits set means that the number continues in further bytes, seven bits
        // at a time.
        let prefix_max = (1 << prefix_bits) - 1;
        let mut value = usize::from(self.read_byte()?) & prefix_max;
        if value < prefix_max {
            return Some(value);
        }

        // Read at most three continuation bytes: a larger value would exceed any frame's length.
        for shift in [0, 7, 14] {
            let byte = self.read_byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    fn read_byte(&mut self) -> Option<u8> {
        let byte = self.peek()?;
        self.offset += 1;
        Some(byte)
    }

    fn peek(&self) -> Option<u8> {
        self.fields.get(self.offset).copied()
    }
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
            // `:method: POST`, `:scheme: http`, `:path: /a`, and the name `:authority`.
            b"\x83\x86\x45\x02/a\x41",
            &[0x80 | length][..],
            authority,
            // An empty `te` header.
            b"\x40\x02te\0",
        ]
        .concat();
        [
            HTTP2_PREFACE,
            // An empty SETTINGS frame.
            b"\0\0\0\x04\0\0\0\0\0",
            // A HEADERS frame on stream 1: its length, the rest of its header, and its fields.
            &[0, 0, u8::try_from(fields.len()).unwrap()],
            b"\x01\x04\0\0\0\x01",
            &fields,
            // A DATA frame with an empty gRPC message, which ends stream 1.
            b"\0\0\x05\0\x01\0\0\0\x01\0\0\0\0\0",
            // A HEADERS frame on stream 3, with only indexed fields.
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
