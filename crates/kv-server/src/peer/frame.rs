//! The *frames* in which members exchange messages. The header's id pairs a response with its
//! request, so that many requests can be under way at once:
//!
//! ```text
//! body length (4), kind (1), 3 zeroes, id (4), checksum of the body, kind and id (4), body
//! ```
//!
//! Numbers are little-endian.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The maximum size of a frame's body. Batches of entries are far smaller, because the log limits
/// them.
pub(super) const MAX_BODY_BYTES: usize = 64 << 20;

/// The maximum size of a frame's body before the peer has identified itself.
pub(super) const MAX_HANDSHAKE_BODY_BYTES: usize = 16 << 10;

/// The number of queued bytes at which the writer stops adding frames to one write.
const WRITE_BATCH_BYTES: usize = 256 << 10;

/// The maximum memory reserved for a frame's body before its bytes arrive.
const MAX_PREALLOCATED_BODY_BYTES: usize = 64 << 10;

const HEADER_BYTES: usize = 16;

const LENGTH_OFFSET: usize = 0;
const KIND_OFFSET: usize = 4;
const ID_OFFSET: usize = 8;
const CHECKSUM_OFFSET: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum PeerFrameKind {
    /// The handshake: the first frame in each direction.
    Hello = 1,
    /// A batch of the leader's log entries, or a heartbeat, as part of a stream.
    Append,
    Vote,
    /// Asks whether the receiver would grant a vote, without starting an election.
    PreVote,
    /// Asks the receiver to take over as leader.
    Transfer,
    /// Starts a snapshot transfer; `Chunk` frames follow.
    Snapshot,
    /// A chunk of a snapshot; an empty chunk ends the snapshot.
    Chunk,
    /// A `PeerRequest`, that is, any request other than openraft's.
    Request,
    /// The response to the request frame that has this frame's id.
    Response,
    /// An error message, sent instead of a response.
    Failed,
}

impl PeerFrameKind {
    const ALL: [Self; 10] = [
        Self::Hello,
        Self::Append,
        Self::Vote,
        Self::PreVote,
        Self::Transfer,
        Self::Snapshot,
        Self::Chunk,
        Self::Request,
        Self::Response,
        Self::Failed,
    ];

    fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }
}

#[derive(Debug)]
pub(super) struct PeerFrame {
    pub(super) kind: PeerFrameKind,
    pub(super) id: u32,
    pub(super) body: Vec<u8>,
}

impl PeerFrame {
    pub(super) fn decode_body<T: DeserializeOwned>(&self) -> io::Result<T> {
        decode_body(&self.body)
    }
}

pub(super) fn decode_body<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    postcard::from_bytes(body).map_err(|cause| io::Error::new(io::ErrorKind::InvalidData, cause))
}

/// Encodes a frame whose body is `body` in postcard's format.
pub(super) fn encode(kind: PeerFrameKind, id: u32, body: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; HEADER_BYTES];
    postcard::to_extend(body, &mut frame).map_err(io::Error::other)?;
    fill_header(kind, id, frame)
}

pub(super) fn encode_frame_from_body_bytes(
    kind: PeerFrameKind,
    id: u32,
    body: &[u8],
) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; HEADER_BYTES];
    frame.extend_from_slice(body);
    fill_header(kind, id, frame)
}

/// Completes `frame`, which is room for the header followed by the body.
fn fill_header(kind: PeerFrameKind, id: u32, mut frame: Vec<u8>) -> io::Result<Vec<u8>> {
    let (header, body) = frame.split_at_mut(HEADER_BYTES);
    if body.len() > MAX_BODY_BYTES {
        return Err(io::Error::other(format!("a frame of {} bytes is too long", body.len())));
    }

    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    let checksum = compute_xxh3_checksum(kind as u8, id, body);
    write_u32(header, LENGTH_OFFSET, length);
    header[KIND_OFFSET] = kind as u8;
    write_u32(header, ID_OFFSET, id);
    write_u32(header, CHECKSUM_OFFSET, checksum);
    Ok(frame)
}

fn write_u32(header: &mut [u8], offset: usize, value: u32) {
    header[offset..offset + size_of::<u32>()].copy_from_slice(&value.to_le_bytes());
}

fn read_u32(header: &[u8], offset: usize) -> u32 {
    let bytes = header[offset..].first_chunk().copied();
    u32::from_le_bytes(bytes.unwrap_or_default())
}

/// Returns the upper half of the body's 64-bit hash. The seed makes it cover `kind` and `id` too.
fn compute_xxh3_checksum(kind: u8, id: u32, body: &[u8]) -> u32 {
    let seed = (u64::from(id) << u8::BITS) | u64::from(kind);
    (xxh3_64_with_seed(body, seed) >> u32::BITS) as u32
}

/// Receives a frame whose body is at most `max_body_bytes`. Returns `None` if the peer closed the
/// connection between frames.
pub(super) async fn receive(
    reader: &mut (impl AsyncRead + Unpin),
    max_body_bytes: usize,
) -> io::Result<Option<PeerFrame>> {
    let mut header = [0; HEADER_BYTES];
    // Read the first byte alone, because only there is the end of the stream not an error.
    if reader.read(&mut header[..1]).await? == 0 {
        return Ok(None);
    }
    reader.read_exact(&mut header[1..]).await?;

    let length = read_u32(&header, LENGTH_OFFSET) as usize;
    let id = read_u32(&header, ID_OFFSET);
    let checksum = read_u32(&header, CHECKSUM_OFFSET);

    let invalid_data = |reason: &str| io::Error::new(io::ErrorKind::InvalidData, reason);
    let kind = PeerFrameKind::from_byte(header[KIND_OFFSET])
        .ok_or_else(|| invalid_data("not a frame of netpipe's members"))?;
    if length > max_body_bytes {
        return Err(invalid_data("a frame is too long"));
    }

    // The length is just the peer's claim, so let the buffer grow as the bytes really arrive.
    let mut body = Vec::with_capacity(length.min(MAX_PREALLOCATED_BODY_BYTES));
    let bytes_read = reader.take(length as u64).read_to_end(&mut body).await?;
    if bytes_read < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    if compute_xxh3_checksum(kind as u8, id, &body) != checksum {
        return Err(invalid_data("a frame is damaged"));
    }
    Ok(Some(PeerFrame { kind, id, body }))
}

pub(super) async fn send_queued_frames(
    mut writer: impl AsyncWrite + Unpin,
    mut frames: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    while let Some(mut bytes) = frames.recv().await {
        // Add the frames that are already waiting, so that they share one write.
        while bytes.len() < WRITE_BATCH_BYTES
            && let Ok(frame) = frames.try_recv()
        {
            bytes.extend_from_slice(&frame);
        }
        writer.write_all(&bytes).await?;
        writer.flush().await?;
    }
    writer.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn receive_from_bytes(bytes: &[u8]) -> io::Result<Option<PeerFrame>> {
        receive(&mut &*bytes, 1000).await
    }

    #[tokio::test]
    async fn a_frame_round_trips() {
        let bytes = encode(PeerFrameKind::Request, 7, &("what", 5_u64)).unwrap();
        let frame = receive_from_bytes(&bytes).await.unwrap().unwrap();
        assert_eq!((frame.kind, frame.id), (PeerFrameKind::Request, 7));
        assert_eq!(frame.decode_body::<(String, u64)>().unwrap(), ("what".into(), 5));
        assert!(receive_from_bytes(&[]).await.unwrap().is_none());
    }

    #[tokio::test]
    async fn damaged_truncated_and_foreign_frames_are_rejected() {
        let bytes = encode_frame_from_body_bytes(PeerFrameKind::Chunk, 1, b"some bytes").unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            // Only the three unused bytes of the header may change unnoticed.
            let in_padding = (KIND_OFFSET + 1..ID_OFFSET).contains(&(bit / 8));
            assert_eq!(receive_from_bytes(&flipped).await.is_ok(), in_padding, "bit {bit}");
        }

        for length in 1..bytes.len() {
            assert!(receive_from_bytes(&bytes[..length]).await.is_err(), "{length} bytes");
        }

        let too_long = encode_frame_from_body_bytes(PeerFrameKind::Chunk, 1, &[0; 1001]).unwrap();
        assert!(receive_from_bytes(&too_long).await.is_err());
        assert!(receive_from_bytes(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.is_err());
    }
}
