//! A join token taken apart, so that a test can change a field and keep the checksum right.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};

const PREFIX: &str = "npf1-";
const CHECKSUM: usize = 4;

pub struct DecodedJoinToken {
    fabric: [u8; 32],
    pub secret: [u8; 16],
    pub expires: u64,
    pub port: u16,
    /// The managers' addresses, each prefixed with its length in one byte.
    pub managers: Vec<u8>,
}

impl DecodedJoinToken {
    pub fn parse(text: &str) -> Self {
        let encoded = text.trim().strip_prefix(PREFIX).unwrap();
        let bytes = URL_SAFE_NO_PAD.decode(encoded).unwrap();
        let (fabric, rest) = bytes.split_first_chunk().unwrap();
        let (secret, rest) = rest.split_first_chunk().unwrap();
        let (expires, rest) = rest.split_first_chunk().unwrap();
        let (port, rest) = rest.split_first_chunk().unwrap();
        Self {
            fabric: *fabric,
            secret: *secret,
            expires: u64::from_be_bytes(*expires),
            port: u16::from_be_bytes(*port),
            managers: rest[..rest.len() - CHECKSUM].to_vec(),
        }
    }

    pub fn encode(&self) -> String {
        let (expires, port) = (self.expires.to_be_bytes(), self.port.to_be_bytes());
        let mut bytes = [&self.fabric[..], &self.secret, &expires, &port, &self.managers].concat();
        let digest = Sha256::digest(&bytes);
        bytes.extend(&digest[..CHECKSUM]);
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}
