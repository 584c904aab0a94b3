//! `netpipe kv snapshot`: saves, inspects and restores backups of a cluster's data.
//!
//! A failed backup never overwrites a good one: the file gets its name once the checksum is right.
//! `restore` needs the server's code, so it runs in the `netpipe-member` program.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use tokio_stream::StreamExt;

use super::prelude::*;
use super::value_format::format_byte_size;
use netpipe_base::create_private_dir;
use netpipe_base::file::{self, AtomicFile, Durability, FileMode};
#[cfg(feature = "cluster")]
use netpipe_console::output::ConsolePrinter;
use netpipe_store::bolt::{self, BoltReader, BoltScanItem, SnapshotChecksumVerifier};

/// Back up and restore the data of a cluster
#[derive(Debug, Subcommand)]
pub enum SnapshotSubcommand {
    /// Save the data of a member to a file
    ///
    /// The file appears only when it is complete, verified and synced to disk. There is no time
    /// limit without --command-timeout.
    #[command(after_long_help = "\
Examples:
  netpipe kv snapshot save /var/backups/kv.db
  netpipe kv snapshot save --keep 14 /var/backups/netpipe")]
    Save {
        /// The snapshot file, which is replaced if it exists; with --keep, the directory for the
        /// snapshots
        file: PathBuf,
        /// Name the file after its revision and hash, and keep only the newest COUNT such files
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
        keep: Option<u16>,
    },
    /// Show the hash, the revision, the number of keys and the size of a snapshot file
    #[command(after_long_help = "\
Example:
  netpipe kv snapshot status /var/backups/kv.db --write-out table")]
    Status {
        /// The snapshot file
        file: PathBuf,
    },
    #[cfg(feature = "cluster")]
    Restore(super::super::member::SnapshotRestoreArgs),
}

impl SnapshotSubcommand {
    /// Runs `snapshot restore`. Called only in the `netpipe-member` program.
    #[cfg(feature = "cluster")]
    pub fn restore(self, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::Restore(command) => command.run(out),
            _ => Err(Error::usage(
                "this program only runs members of the store; use netpipe instead",
            )),
        }
    }

    /// Runs the subcommand. `server` is called only if the subcommand needs a server.
    pub fn run(
        self,
        server: impl FnOnce() -> Result<KvServerConnector>,
        printer: ResponsePrinter<'_>,
    ) -> Result<()> {
        match self {
            #[cfg(feature = "cluster")]
            Self::Restore(_) => crate::member::exec_member_binary(),
            Self::Status { file } => printer.print(&SnapshotFileStatus::read_from_file(&file)?),
            Self::Save { file, keep } => server()?.connect_and_run(|remote| async move {
                let saved = match keep {
                    Some(count) => save_and_rotate(&remote, &file, count.into()).await?,
                    None => save_to_file(&remote, &file).await?,
                };
                printer.print(&saved)
            }),
        }
    }
}

struct SnapshotSaveOutput {
    file: PathBuf,
    size: u64,
    /// The server's version.
    version: String,
}

async fn save_to_file(remote: &KvServerConnection, path: &Path) -> Result<SnapshotSaveOutput> {
    let mut atomic_file =
        AtomicFile::create(path, FileMode::Private).or_file_error("write", path)?;
    let mut checksum = SnapshotChecksumVerifier::default();
    let mut size = 0;
    let mut version = String::new();

    let receive = async {
        let mut chunks =
            call_rpc!(remote.call_at_most_once(maintenance.snapshot(pb::SnapshotRequest {})))?;
        while let Some(chunk) = chunks.next().await {
            let chunk: pb::SnapshotResponse =
                chunk.map_err(|status| remote.status_to_error(&status))?;
            atomic_file.file.write_all(&chunk.blob).or_file_error("write", path)?;
            checksum.update(&chunk.blob);
            size += chunk.blob.len() as u64;
            version = chunk.version;
        }
        Ok::<(), Error>(())
    };
    remote.with_command_timeout_if_set(receive).await?;

    if !checksum.matches_trailer() {
        return Err(Error::failed("the snapshot arrived damaged: its checksum is wrong"));
    }
    atomic_file.commit(Durability::Synced).or_file_error("write", path)?;

    let file = path.to_owned();
    Ok(SnapshotSaveOutput { file, size, version })
}

/// Saves a snapshot into `directory`, and deletes the oldest snapshots so that at most `count`
/// remain.
async fn save_and_rotate(
    remote: &KvServerConnection,
    directory: &Path,
    count: usize,
) -> Result<SnapshotSaveOutput> {
    let error_message = || directory_error_message(directory);
    create_private_dir(directory).or_fail_with(error_message)?;
    let lock = File::open(directory).or_fail_with(error_message)?;
    if lock.try_lock().is_err() {
        let text = format!("another backup to `{}` is running", directory.display());
        return Err(Error::conflict(text));
    }

    let temporary_path = directory.join("new.db");
    let mut saved = save_to_file(remote, &temporary_path).await?;
    let SnapshotFileStatus { revision, hash, .. } =
        SnapshotFileStatus::read_from_file(&temporary_path)?;
    // Include the hash in the name: after a restore, the same revision can have different contents.
    saved.file = directory.join(format!("revision-{revision}-{hash:08x}.db"));
    fs::rename(&temporary_path, &saved.file).or_fail_with(error_message)?;
    file::sync_dir(directory).or_fail_with(error_message)?;

    delete_oldest_snapshots(directory, &saved.file, count)?;
    Ok(saved)
}

fn delete_oldest_snapshots(directory: &Path, newest: &Path, count: usize) -> Result<()> {
    let error_message = || directory_error_message(directory);
    let mut older_snapshots = Vec::new();
    for entry in fs::read_dir(directory).or_fail_with(error_message)? {
        let entry = entry.or_fail_with(error_message)?;
        let name = entry.file_name();
        if is_revision_hash_db_file_name(&name.to_string_lossy()) && entry.path() != newest {
            let modified = entry.metadata().and_then(|metadata| metadata.modified());
            older_snapshots.push((modified.or_fail_with(error_message)?, entry.path()));
        }
    }

    older_snapshots.sort_unstable();
    let excess = (older_snapshots.len() + 1).saturating_sub(count);
    for (_, path) in older_snapshots.drain(..excess) {
        fs::remove_file(&path).or_file_error("remove", &path)?;
    }
    Ok(())
}

fn directory_error_message(directory: &Path) -> String {
    format!("cannot use the directory `{}`", directory.display())
}

fn is_revision_hash_db_file_name(name: &str) -> bool {
    let parts = name.strip_prefix("revision-").and_then(|name| name.strip_suffix(".db"));
    parts.and_then(|parts| parts.split_once('-')).is_some_and(|(revision, hash)| {
        let is_hash = hash.len() == 8 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_hash && revision.parse::<u64>().is_ok()
    })
}

struct SnapshotFileStatus {
    hash: u32,
    revision: i64,
    /// The number of rows in all buckets, which includes old revisions and metadata.
    keys: u64,
    size: u64,
}

impl SnapshotFileStatus {
    fn read_from_file(path: &Path) -> Result<Self> {
        let database = BoltReader::open(path)?;
        bolt::verify_snapshot_sha256_if_present(path)?;

        let mut hash = !0;
        let mut revision = 0;
        let mut keys = 0;
        let mut is_history = false;
        database.for_each_row(&mut |row| {
            match row {
                BoltScanItem::Bucket(name) => {
                    is_history = name == b"key";
                    hash = update_crc32c(hash, name);
                }
                BoltScanItem::Pair(key, value) => {
                    keys += 1;
                    hash = update_crc32c(update_crc32c(hash, key), value);
                    // In etcd's bucket `key`, each key is a revision: the 8-byte main revision,
                    // `_`, and the sub-revision.
                    if is_history && let Some(main) = key.first_chunk() {
                        revision = i64::from_be_bytes(*main);
                    }
                }
            }
            Ok(())
        })?;

        Ok(Self { hash: !hash, revision, keys, size: database.size_bytes() })
    }
}

/// The Castagnoli polynomial, with its bits reversed.
const CRC32C_POLYNOMIAL: u32 = 0x82f6_3b78;

/// The CRC-32C remainder of each byte value.
const CRC32C_TABLE: [u32; 256] = {
    let mut table = [0; 256];
    let mut index = 0;
    while index < 256 {
        let mut value = index as u32;
        let mut bit = 0;
        while bit < 8 {
            value = match value & 1 {
                0 => value >> 1,
                _ => (value >> 1) ^ CRC32C_POLYNOMIAL,
            };
            bit += 1;
        }
        table[index] = value;
        index += 1;
    }
    table
};

/// Updates a CRC-32C (Castagnoli, RFC 3720 appendix B.4), the hash that etcd uses for snapshots.
/// Start with all bits set, and invert the final result.
fn update_crc32c(sum: u32, bytes: &[u8]) -> u32 {
    bytes.iter().fold(sum, |sum, byte| {
        (sum >> 8) ^ CRC32C_TABLE[((sum ^ u32::from(*byte)) & 0xff) as usize]
    })
}

impl PrintableResponse for SnapshotSaveOutput {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        output.push_line(format!("Snapshot saved at {}", self.file.display()));
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        self.write_simple_format(output);
    }

    fn to_json(&self) -> OrderedJson {
        let file = self.file.to_string_lossy().into_owned();
        json_object! { "file": file, "size": self.size, "server_version": &self.version }
    }
}

impl SnapshotFileStatus {
    fn to_table_row(&self) -> Vec<String> {
        vec![
            format!("{:x}", self.hash),
            self.revision.to_string(),
            self.keys.to_string(),
            format_byte_size(i64::try_from(self.size).unwrap_or(i64::MAX)),
        ]
    }
}

impl PrintableResponse for SnapshotFileStatus {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        output.push_line(self.to_table_row().join(", "));
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_field("Hash", self.hash);
        output.push_field("Revision", self.revision);
        output.push_field("Keys", self.keys);
        output.push_field("Size", self.size);
    }

    fn to_table(&self) -> Option<ResponseTable> {
        const TABLE_HEADER: &str = "HASH|REVISION|TOTAL KEYS|TOTAL SIZE";
        Some((TABLE_HEADER, vec![self.to_table_row()]))
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        json_object! {
            "hash": self.hash, "revision": self.revision,
            "totalKey": self.keys, "totalSize": self.size,
        }
    }

    fn to_json(&self) -> OrderedJson {
        json_object! {
            "hash": self.hash, "revision": self.revision, "keys": self.keys, "size": self.size,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::update_crc32c;

    #[test]
    fn the_hash_is_rfc_3720s() {
        assert_eq!(!update_crc32c(!0, &[0; 32]), 0x8a91_36aa);
        assert_eq!(!update_crc32c(update_crc32c(!0, b"1234"), b"56789"), 0xe306_9283);
    }
}
