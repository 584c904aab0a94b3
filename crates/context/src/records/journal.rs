//! The *journal*: this host's own log of the records that it has written since boot, from which it
//! writes them back if the store loses them. Its *position* is the store revision of the host's
//! last change.
//!
//! The file is in `/run`, so restoring a backup of the store or of the state directory does not
//! roll it back. A reboot removes it together with the links that it describes. It is never synced.
//!
//! The file's lines are, in order:
//!
//! - The position, with a fixed width so that it can be overwritten in place.
//! - The `JournalStoreIdentity` (the *header*), and the size that the changes had right after the
//!   last rewrite. These first two lines are the *head*.
//! - One line for each change, with the revision at which it was committed.
//!
//! When the file has grown too much, it is rewritten with only the latest change of each key.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{ErrorKind, Result};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use md5::{Digest as _, Md5};
use serde::{Deserialize, Serialize};

use netpipe_registry::host_claim::StoredHostRegistration;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_spec::StoreId;
use netpipe_store::{Op, Revision};

const JOURNAL_DIR: &str = "/run/netpipe/journal";

/// A sentinel that replaces the journal's last revision (its position) while the store is known to
/// have lost changes of this host.
pub const CHANGES_LOST_POSITION: Revision = Revision::MAX;

const POSITION_DIGITS: usize = 20;

const MAX_HEAD_BYTES: usize = 4096;

/// The journal is compacted once it is larger than twice the size that its changes had after the
/// last rewrite, plus this many bytes.
const REWRITE_SLACK_BYTES: u64 = 256 << 10;

/// A rewrite keeps this many of the latest deletions, which the host's local copy of the shared
/// store may still lack.
const MAX_KEPT_DELETIONS: usize = 1000;

/// The store that a journal belongs to, and what the host knows about changes that the store has
/// lost, for example in a restore from a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalStoreIdentity {
    pub boot: String,
    pub id: StoreId,
    /// The key prefix of a shared store, or `None` for the embedded store.
    pub prefix: Option<String>,
    /// The members that a shared store had at first. The store may since have been restored at
    /// other addresses.
    pub members: Vec<String>,
    /// The highest revision of this host's changes that the store has lost in this boot.
    pub lost_at: Revision,
    /// When the last loss was noticed, in seconds since the Unix epoch, or 0 if there was none.
    #[serde(default)]
    pub lost_when: u64,
    /// The time of the last fabric restore after which this host republished its records, or 0 if
    /// there was none.
    #[serde(default)]
    pub restored: u64,
}

impl JournalStoreIdentity {
    pub fn is_same_boot_and_store(&self, other: &Self) -> bool {
        (&self.boot, self.id, &self.prefix) == (&other.boot, other.id, &other.prefix)
    }
}

/// The journal's first two lines.
pub struct JournalHead {
    /// The store revision of the host's last change, or `CHANGES_LOST_POSITION`.
    pub position: Revision,
    pub header: JournalStoreIdentity,
    /// The size in bytes that the changes had right after the last rewrite.
    rewritten_bytes: u64,
}

impl JournalHead {
    /// Returns whether the store lacks changes that this host's journal has.
    ///
    /// There are three signs of a loss:
    ///
    /// - The store's position is behind the journal's, as after restoring a backup.
    /// - The store is ahead, but within revisions that were lost before. Suppose that the host
    ///   wrote up to revision 90 (`lost_at`), a backup at 50 was restored, and the journal is now
    ///   at 55. A store at 70 may then be yet another backup.
    /// - The store's time of the last restore differs from the one in the journal.
    ///
    /// Otherwise, a store that is ahead just has a change that is not journaled yet.
    pub fn store_lacks_changes(&self, store: &StoredHostRegistration) -> bool {
        let store_position = store.position;
        let is_behind = store_position < self.position;
        let may_be_other_backup =
            store_position > self.position && store_position <= self.header.lost_at;
        is_behind || may_be_other_backup || store.restored_at() != self.header.restored
    }

    /// Returns whether the store is reusing revisions that it had already reached before a restore.
    pub fn store_reuses_revisions(&self) -> bool {
        self.position < self.header.lost_at
    }
}

/// One change: its revision, its key, and the new value (`None` for a deletion).
type JournalEntry<T> = (Revision, T, Option<T>);

const HEAD_LINES: usize = 2;

pub struct CommittedWritesJournal(File);

pub struct JournalLockGuard<'a>(&'a File);

impl Drop for JournalLockGuard<'_> {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// Returns the journal's path. The file name is a digest of the arguments, because several state
/// directories, host names and host namespaces may share one /run.
pub fn committed_writes_file_path(state_dir: &Path, host: &str, host_cookie: u64) -> PathBuf {
    // Normalise the path, so that a relative path or a trailing slash gives the same digest.
    let state_dir = std::path::absolute(state_dir).unwrap_or_default();
    let state_dir: PathBuf = state_dir.components().collect();
    let digest = Md5::new_with_prefix(format!("{host_cookie}/{host}/"));
    let digest = digest.chain_update(state_dir.as_os_str().as_bytes());
    let name = u128::from_be_bytes(digest.finalize().into());
    Path::new(JOURNAL_DIR).join(format!("{name:032x}"))
}

/// Appends one change to `text`, as a line with the JSON array `[revision, key, value]`.
fn serialize_committed_write(
    text: &mut Vec<u8>,
    revision: Revision,
    key: &[u8],
    value: Option<&[u8]>,
) -> Result<()> {
    let value = value.map(String::from_utf8_lossy);
    // Write the line break first, so that a torn line cannot corrupt the next line.
    text.push(b'\n');
    let change: JournalEntry<_> = (revision, String::from_utf8_lossy(key), value);
    Ok(serde_json::to_writer(text, &change)?)
}

impl CommittedWritesJournal {
    pub fn open(path: &Path) -> Result<Self> {
        File::open(path).map(Self)
    }

    pub fn open_or_create(path: &Path) -> Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).create(true).mode(0o600);
        match options.open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let mut directories = DirBuilder::new();
                directories.recursive(true).mode(0o755);
                directories.create(path.parent().unwrap_or(path))?;
                options.open(path).map(Self)
            }
            opened => opened.map(Self),
        }
    }

    /// Waits for the exclusive lock on the file. A signal does not end the wait.
    pub fn lock(&self) -> Result<JournalLockGuard<'_>> {
        loop {
            match self.0.lock() {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                locked => return locked.map(|()| JournalLockGuard(&self.0)),
            }
        }
    }

    /// Reads the journal's first two lines. Returns `None` if the journal is empty or being
    /// rewritten.
    pub fn read_header_lines(&self) -> Option<JournalHead> {
        let mut text = [0; MAX_HEAD_BYTES];
        let length = self.0.read_at(&mut text, 0).ok()?;
        let mut lines = text[..length].split(|byte| *byte == b'\n');
        let position = std::str::from_utf8(lines.next()?).ok()?.parse().ok()?;
        let (header, rewritten_bytes) = serde_json::from_slice(lines.next()?).ok()?;
        Some(JournalHead { position, header, rewritten_bytes })
    }

    /// Reads the journal's first two lines, waiting for a rewrite to end if necessary. The caller
    /// must not hold the lock.
    pub fn read_header_lines_waiting_for_rewrite(&self) -> Option<JournalHead> {
        self.read_header_lines()
            // A rewrite holds the lock, so after a failed read, taking the lock waits for any
            // rewrite to end.
            .or_else(|| self.lock().ok().and_then(|_lock| self.read_header_lines()))
    }

    pub fn file_size(&self) -> Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    pub fn write_last_change_revision(&self, position: Revision) -> Result<()> {
        let digits = format!("{position:0POSITION_DIGITS$}");
        self.0.write_all_at(digits.as_bytes(), 0)
    }

    /// Returns the records that result from all changes. The highest revision of each key wins,
    /// because two processes may have appended out of revision order.
    pub fn read_current_records(&self) -> Result<KeyValueMap> {
        Ok(self
            .read_latest_entry_per_key()?
            .into_iter()
            .filter_map(|(_, key, value)| Some((key, value?)))
            .collect())
    }

    pub fn read_latest_entry_per_key(&self) -> Result<Vec<JournalEntry<Vec<u8>>>> {
        let length = usize::try_from(self.file_size()?).unwrap_or_default();
        let mut text = vec![0; length];
        self.0.read_exact_at(&mut text, 0)?;

        let mut latest: BTreeMap<String, (Revision, Option<String>)> = BTreeMap::new();
        for line in text.split(|byte| *byte == b'\n').skip(HEAD_LINES) {
            let Ok((revision, key, value)) = serde_json::from_slice::<JournalEntry<String>>(line)
            else {
                continue;
            };
            let is_newer =
                latest.get(&key).is_none_or(|(known_revision, _)| revision > *known_revision);
            if is_newer {
                latest.insert(key, (revision, value));
            }
        }

        let mut entries = Vec::new();
        for (key, (revision, value)) in latest {
            entries.push((revision, key.into_bytes(), value.map(String::into_bytes)));
        }
        Ok(entries)
    }

    /// Replaces all contents. The caller must hold the lock.
    pub fn replace_contents(
        &self,
        header: &JournalStoreIdentity,
        position: Revision,
        pairs: KeyValueMap,
    ) -> Result<()> {
        // Give the records revision 0, so that any change that is appended later wins over them.
        let entries = pairs.into_iter().map(|(key, value)| (0, key, Some(value)));
        self.rewrite(header, position, entries.collect())
    }

    /// Replaces the file with `entries`, dropping all but the latest deletions. Empties the file if
    /// the write fails.
    fn rewrite(
        &self,
        header: &JournalStoreIdentity,
        position: Revision,
        mut entries: Vec<JournalEntry<Vec<u8>>>,
    ) -> Result<()> {
        // Sort the newest changes first, so that the limit on deletions drops the oldest ones.
        entries.sort_by_key(|(revision, ..)| Reverse(*revision));

        let mut changes = Vec::new();
        let mut kept_deletions = 0;
        for (revision, key, value) in entries {
            if value.is_none() {
                if kept_deletions == MAX_KEPT_DELETIONS {
                    continue;
                }
                kept_deletions += 1;
            }
            serialize_committed_write(&mut changes, revision, &key, value.as_deref())?;
        }

        let header_line = serde_json::to_string(&(header, changes.len()))?;
        let head = format!("{position:0POSITION_DIGITS$}\n{header_line}");
        self.0.set_len(0)?;
        let written = self.0.write_all_at(&[head.into_bytes(), changes].concat(), 0);
        written.inspect_err(|_| self.truncate())
    }

    /// Empties the journal, so that the next command starts a new one. Call this if a change could
    /// not be appended: an incomplete journal would later undo that change.
    pub fn truncate(&self) {
        let _ = self.0.set_len(0);
    }

    /// Appends the puts and deletions of a transaction that was committed at `revision`, and
    /// advances the journal to `position`. Does nothing if the journal is empty, or belongs to
    /// another boot or store.
    pub fn append(
        &self,
        header: &JournalStoreIdentity,
        revision: Revision,
        position: Revision,
        ops: &[Op],
    ) -> Result<()> {
        let mut new_lines = Vec::new();
        for op in ops {
            match op {
                Op::Put(put) => {
                    serialize_committed_write(
                        &mut new_lines,
                        revision,
                        &put.key,
                        Some(&put.value),
                    )?;
                }
                Op::DeleteRange(delete) => {
                    serialize_committed_write(&mut new_lines, revision, &delete.key, None)?;
                }
                Op::Range(_) | Op::Txn(_) => {}
            }
        }

        let _lock = self.lock()?;
        let Some(head) =
            self.read_header_lines().filter(|head| head.header.is_same_boot_and_store(header))
        else {
            return Ok(());
        };

        let old_file_size = self.file_size()?;
        // Two processes may append out of order, and the position must not move backwards.
        let position = position.max(head.position);
        self.0.write_all_at(&new_lines, old_file_size)?;
        // The rewrite writes the position too.
        if old_file_size > 2 * head.rewritten_bytes + REWRITE_SLACK_BYTES {
            return self.rewrite(&head.header, position, self.read_latest_entry_per_key()?);
        }
        self.write_last_change_revision(position)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::{
        CommittedWritesJournal, JournalStoreIdentity, KeyValueMap, Op, REWRITE_SLACK_BYTES,
    };

    pub fn sample_header() -> JournalStoreIdentity {
        JournalStoreIdentity {
            boot: "b".into(),
            id: "0123abcd".parse().unwrap(),
            prefix: None,
            members: Vec::new(),
            lost_at: 0,
            lost_when: 0,
            restored: 0,
        }
    }

    #[test]
    fn the_latest_change_counts_and_the_file_stays_small() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("below/journal");
        let journal = CommittedWritesJournal::open_or_create(&path).unwrap();
        assert!(journal.read_header_lines().is_none());

        let header = sample_header();
        let pairs = |entries: &[(&str, &str)]| -> KeyValueMap {
            let bytes = |text: &str| text.as_bytes().to_vec();
            entries.iter().map(|(key, value)| (bytes(key), bytes(value))).collect()
        };
        let first = pairs(&[("gone", "1"), ("kept", "a\n\"b\"")]);
        journal.replace_contents(&header, 3, first).unwrap();

        let append = |revision, op| journal.append(&header, revision, revision, &[op]).unwrap();
        append(4, Op::delete("early"));
        append(6, Op::put("passed", "on"));
        append(5, Op::delete("passed"));
        assert_eq!(journal.read_header_lines().unwrap().position, 6);
        for revision in 7..600 {
            append(revision, Op::put("gone", "x".repeat(1000)));
        }
        append(600, Op::delete("gone"));

        let expected = pairs(&[("kept", "a\n\"b\""), ("passed", "on")]);
        assert_eq!(journal.read_current_records().unwrap(), expected);
        let is_deletion =
            |(_, key, value): &super::JournalEntry<Vec<u8>>| key == b"early" && value.is_none();
        assert!(journal.read_latest_entry_per_key().unwrap().iter().any(is_deletion));
        assert!(path.metadata().unwrap().len() < REWRITE_SLACK_BYTES + 10_000);
    }
}
