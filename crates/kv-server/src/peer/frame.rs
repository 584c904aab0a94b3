//! The frames on a connection between members, each with its length and a checksum.
//!
//! ```text
//! length of the body (4), kind (1), 3 zeroes, id (4), checksum of all that follows it and of
//! kind and id (4), body
//! ```
//!
//! Numbers are little-endian.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The longest body. A batch of entries is far shorter, for the log reads it in pieces.
pub(super) const MAX_BODY_BYTES: usize = 64 << 20;

/// The longest body before the other side has identified itself.
pub(super) const MAX_HANDSHAKE_BODY_BYTES: usize = 16 << 10;

/// How much of the writer's backlog goes to the kernel at once.
const WRITE_BATCH_BYTES: usize = 256 << 10;

/// How much memory is taken for a body before any of it has come.
const MAX_PREALLOCATED_BODY_BYTES: usize = 64 << 10;

const HEADER_BYTES: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum PeerFrameKind {
    /// The first one of each side: who it is.
    Hello = 1,
    /// Entries of the leader's log, one of a stream.
    Append,
    Vote,
    /// Whether a vote would be given.
    PreVote,
    /// The receiver is to become the leader.
    Transfer,
    Snapshot,
    /// A piece of it; an empty one is the end.
    Chunk,
    /// Anything else that is asked.
    Ask,
    /// The answer to the frame with the same id.
    Answer,
    /// Why nothing came of it.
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
        Self::Ask,
        Self::Answer,
        Self::Failed,
    ];

    fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }
}

#[derive(Debug)]
pub(super) struct PeerFrame {
    pub(super) kind: PeerFrameKind,
    /// Which question, or which stream, this is of.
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

pub(super) fn encode(kind: PeerFrameKind, id: u32, body: &impl Serialize) -> io::Result<Vec<u8>> {
    let frame = postcard::to_extend(body, vec![0; HEADER_BYTES]).map_err(io::Error::other)?;
    fill_header(kind, id, frame)
}

pub(super) fn encode_raw(kind: PeerFrameKind, id: u32, body: &[u8]) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; HEADER_BYTES];
    frame.extend_from_slice(body);
    fill_header(kind, id, frame)
}

fn fill_header(kind: PeerFrameKind, id: u32, mut frame: Vec<u8>) -> io::Result<Vec<u8>> {
    let (head, body) = frame.split_at_mut(HEADER_BYTES);
    if body.len() > MAX_BODY_BYTES {
        return Err(io::Error::other(format!(
            "a frame of {} bytes is too long",
            body.len()
        )));
    }
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    head[0..4].copy_from_slice(&length.to_le_bytes());
    head[4] = kind as u8;
    head[8..12].copy_from_slice(&id.to_le_bytes());
    head[12..16].copy_from_slice(&compute_xxh3_checksum(kind as u8, id, body).to_le_bytes());
    Ok(frame)
}

fn compute_xxh3_checksum(kind: u8, id: u32, body: &[u8]) -> u32 {
    let seed = u64::from(id) << 8 | u64::from(kind);
    (xxh3_64_with_seed(body, seed) >> 32) as u32
}

/// Receives a frame with a body of at most `longest`; none if the other side closed between two.
pub(super) async fn receive(
    from: &mut (impl AsyncRead + Unpin),
    longest: usize,
) -> io::Result<Option<PeerFrame>> {
    let mut head = [0; HEADER_BYTES];
    if from.read(&mut head[..1]).await? == 0 {
        return Ok(None);
    }
    from.read_exact(&mut head[1..]).await?;
    let number = |at: usize| {
        let bytes = head[at..at + 4].first_chunk().copied();
        u32::from_le_bytes(bytes.unwrap_or_default())
    };
    let length = number(0) as usize;
    let id = number(8);
    let sum = number(12);
    let wrong = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
    let kind = PeerFrameKind::from_byte(head[4])
        .ok_or_else(|| wrong("not a frame of netpipe's members"))?;
    if length > longest {
        return Err(wrong("a frame is too long"));
    }
    let mut body = Vec::with_capacity(length.min(MAX_PREALLOCATED_BODY_BYTES));
    let read = from.take(length as u64).read_to_end(&mut body).await?;
    if read < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if compute_xxh3_checksum(kind as u8, id, &body) != sum {
        return Err(wrong("a frame is damaged"));
    }
    Ok(Some(PeerFrame { kind, id, body }))
}

/// Sends what comes through the channel until that or the connection ends.
pub(super) async fn send_queued_frames(
    mut to: impl AsyncWrite + Unpin,
    mut frames: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    while let Some(mut bytes) = frames.recv().await {
        while bytes.len() < WRITE_BATCH_BYTES {
            match frames.try_recv() {
                Ok(more) => bytes.extend_from_slice(&more),
                Err(_) => break,
            }
        }
        to.write_all(&bytes).await?;
        to.flush().await?;
    }
    to.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn receive_from_bytes(bytes: &[u8]) -> io::Result<Option<PeerFrame>> {
        receive(&mut &*bytes, 1000).await
    }

    #[tokio::test]
    async fn a_frame_comes_as_it_went() {
        let bytes = encode(PeerFrameKind::Ask, 7, &("what", 5_u64)).unwrap();
        let frame = receive_from_bytes(&bytes).await.unwrap().unwrap();
        assert_eq!((frame.kind, frame.id), (PeerFrameKind::Ask, 7));
        assert_eq!(
            frame.decode_body::<(String, u64)>().unwrap(),
            ("what".into(), 5)
        );
        assert!(receive_from_bytes(&[]).await.unwrap().is_none());
    }

    #[tokio::test]
    async fn a_flipped_bit_or_a_piece_is_no_frame() {
        let bytes = encode_raw(PeerFrameKind::Chunk, 1, b"some bytes").unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut other = bytes.clone();
            other[bit / 8] ^= 1 << (bit % 8);
            let spare = (5..8).contains(&(bit / 8));
            assert_eq!(receive_from_bytes(&other).await.is_ok(), spare, "bit {bit}");
        }
        for length in 1..bytes.len() {
            assert!(
                receive_from_bytes(&bytes[..length]).await.is_err(),
                "{length} bytes"
            );
        }
        let long = encode_raw(PeerFrameKind::Chunk, 1, &[0; 1001]).unwrap();
        assert!(receive_from_bytes(&long).await.is_err());
        assert!(
            receive_from_bytes(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
                .await
                .is_err()
        );
    }
}
