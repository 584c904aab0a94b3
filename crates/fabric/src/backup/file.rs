//! The file that `netpipe fabric backup` writes and `netpipe fabric restore` reads.
//!
//! It starts with the line `netpipe fabric backup FORMAT SHA256`, which is followed by a JSON body
//! whose digest is `SHA256`. The digest reveals a file that was damaged or cut short while it was
//! copied. The fixed first words let netpipe recognise a backup, so that it refuses to overwrite
//! some other file.

use std::fs;
use std::io::{self, Read as _};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::ca::FabricCa;
use crate::etcd_credentials::EtcdCredentials;
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_registry::fabric::{FabricHosts, FabricRecord};
use netpipe_registry::record::encode;
use netpipe_registry::trust::RemovedHosts;
use netpipe_registry::{keys, restore_record};
use netpipe_spec::HexBytes32;
use netpipe_store::Revision;

const MAGIC: &str = "netpipe fabric backup ";
const FORMAT_VERSION: &str = "1";

/// The size limit of a backup. The records of 10,000 containers take about 20 MiB.
const MAX_BACKUP_BYTES: u64 = 1 << 30;

#[derive(Serialize, Deserialize)]
pub struct FabricBackup {
    /// When the backup was taken, in seconds since the Unix epoch.
    pub taken: u64,
    pub revision: Revision,
    pub fabric: FabricRecord,
    pub ca: FabricCa,
    /// The credentials of the external etcd, or `None` if the fabric runs its own store.
    pub etcd: Option<EtcdCredentials>,
    /// The store's keys and values, sorted by key.
    pub pairs: Vec<(BackupByteString, BackupByteString)>,
}

/// A store key or value. netpipe's records are text, but `netpipe kv put` can store any bytes.
#[derive(Serialize)]
#[serde(untagged)]
pub enum BackupByteString {
    Text(String),
    Other(Vec<u8>),
}

/// The derived code for an untagged enum would first buffer each byte as a value of 32 bytes.
impl<'de> Deserialize<'de> for BackupByteString {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(BackupByteStringVisitor)
    }
}

struct BackupByteStringVisitor;

impl<'de> serde::de::Visitor<'de> for BackupByteStringVisitor {
    type Value = BackupByteString;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a text or a list of bytes")
    }

    fn visit_str<E>(self, text: &str) -> Result<BackupByteString, E> {
        Ok(BackupByteString::Text(text.to_owned()))
    }

    fn visit_seq<A: serde::de::SeqAccess<'de>>(
        self,
        bytes: A,
    ) -> Result<BackupByteString, A::Error> {
        Vec::deserialize(serde::de::value::SeqAccessDeserializer::new(bytes))
            .map(BackupByteString::Other)
    }
}

impl From<Vec<u8>> for BackupByteString {
    fn from(bytes: Vec<u8>) -> Self {
        String::from_utf8(bytes).map_or_else(|error| Self::Other(error.into_bytes()), Self::Text)
    }
}

impl AsRef<[u8]> for BackupByteString {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Other(bytes) => bytes,
        }
    }
}

impl FabricBackup {
    pub fn key_values(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.pairs.iter().map(|(key, value)| (key.as_ref(), value.as_ref()))
    }

    pub fn hosts(&self) -> FabricHosts {
        FabricHosts::from_key_values(self.key_values())
    }

    /// Returns the time of the store's last restore before this backup, and the backup's revision.
    pub fn restore_time_and_revision(&self) -> (u64, Revision) {
        let key = keys::last_restore_key();
        let record = self.key_values().find(|(stored_key, _)| *stored_key == key);
        let restore_time = restore_record::decode_restore_time(record.map(|(_, value)| value));
        (restore_time, self.revision)
    }

    pub fn removed_hosts(&self) -> RemovedHosts {
        RemovedHosts::from_key_values(self.key_values())
    }

    /// Writes the backup atomically and durably, readable only by its owner.
    pub fn write(&self, path: &Path) -> Result<()> {
        let bytes = prepend_checksum_header(&encode(self)?);
        if bytes.len() as u64 > MAX_BACKUP_BYTES {
            return Err(too_large_error());
        }
        file::write_atomically(path, &bytes, FileMode::Private, Durability::Synced)
    }

    /// Reads and verifies a backup. `path` may also be a pipe.
    pub fn read(path: &Path) -> Result<Self> {
        let read = || {
            let file = fs::File::open(path)?;
            let mut bytes = file::read_stream_truncated(&file, MAGIC.len() as u64)?;
            // Read the rest only of a file that starts like a backup.
            if bytes == MAGIC.as_bytes() {
                file.take(MAX_BACKUP_BYTES).read_to_end(&mut bytes)?;
            }
            io::Result::Ok(bytes)
        };
        let bytes = read().or_file_error("read", path)?;

        let parse =
            |body| serde_json::from_slice(body).or_fail_with(|| "the backup is damaged".into());
        verify_and_strip_header(&bytes)
            .and_then(parse)
            .map_err(|error| error.with_prefix(&format!("cannot use `{}`", path.display())))
    }
}

fn too_large_error() -> Error {
    Error::failed(format!("a backup has at most {} MiB", MAX_BACKUP_BYTES >> 20))
}

fn prepend_checksum_header(body: &[u8]) -> Vec<u8> {
    let header = format!("{MAGIC}{FORMAT_VERSION} {}\n", HexBytes32::sha256(body));
    [header.as_bytes(), body].concat()
}

fn verify_and_strip_header(bytes: &[u8]) -> Result<&[u8]> {
    let Some(rest) = bytes.strip_prefix(MAGIC.as_bytes()) else {
        return Err(Error::failed("it is not a backup of a fabric").with_hint(
            "specify a file of `netpipe fabric backup`, or a daily backup from `backups` in a \
             manager's state directory; for a file of `netpipe export`, run `netpipe apply -f FILE`",
        ));
    };
    if bytes.len() as u64 > MAX_BACKUP_BYTES {
        return Err(too_large_error());
    }

    let damaged = || {
        Error::failed("the backup is damaged or incomplete: its checksum is wrong")
            .with_hint("copy the file again, or use an earlier backup")
    };
    let end = rest.iter().position(|byte| *byte == b'\n').ok_or_else(damaged)?;

    let line = String::from_utf8_lossy(&rest[..end]);
    let body = &rest[end + 1..];
    match line.split_once(' ') {
        Some((FORMAT_VERSION, digest)) if digest == HexBytes32::sha256(body).to_string() => {
            Ok(body)
        }
        Some((format, _)) if format != FORMAT_VERSION && format.parse::<u16>().is_ok() => {
            Err(Error::failed(format!(
                "the backup has format {format}, and this netpipe knows format {FORMAT_VERSION}"
            ))
            .with_hint("use the netpipe that wrote it, or a newer one"))
        }
        _ => Err(damaged()),
    }
}

/// Fails unless `path` is missing, an earlier backup, or an empty file such as `mktemp` creates.
pub fn require_safe_to_overwrite(path: &Path) -> Result<()> {
    let Ok(metadata) = path.symlink_metadata() else {
        return Ok(());
    };

    let is_backup = |start: Vec<u8>| start.is_empty() || start == MAGIC.as_bytes();
    if metadata.is_file() && file::read_first_bytes(path, MAGIC.len() as u64).is_ok_and(is_backup) {
        return Ok(());
    }

    Err(Error::conflict(format!("`{}` exists, and is not a backup of a fabric", path.display()))
        .with_hint("specify the name of a new file"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_changed_or_missing_byte_is_noticed() {
        let whole = prepend_checksum_header(br#"{"some":"records"}"#);
        assert_eq!(verify_and_strip_header(&whole).unwrap(), br#"{"some":"records"}"#);
        for index in 0..whole.len() {
            let mut changed = whole.clone();
            changed[index] ^= 1;
            assert!(
                verify_and_strip_header(&changed).is_err()
                    && verify_and_strip_header(&whole[..index]).is_err(),
                "{index}"
            );
        }

        let cause = |bytes: &[u8]| verify_and_strip_header(bytes).unwrap_err().to_string();
        assert!(cause(b"").contains("not a backup"));
        assert!(cause(&whole[..whole.len() - 1]).contains("damaged"));
        assert!(cause(b"netpipe fabric backup 2 any\n").contains("format 2"));
    }

    #[test]
    fn bytes_that_are_no_text_are_kept() {
        for bytes in [&b"text"[..], b"", b"\xff\x00"] {
            let json = serde_json::to_vec(&BackupByteString::from(bytes.to_vec())).unwrap();
            assert_eq!(serde_json::from_slice::<BackupByteString>(&json).unwrap().as_ref(), bytes);
        }
    }
}
