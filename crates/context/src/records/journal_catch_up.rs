//! Brings the local copy up to date from the journal before each access during an outage.
//!
//! Refreshing the copy needs the store, so the copy may lack this host's last changes, and a repair
//! would then restore a link that was just detached. The same happens if the store returns for
//! other requests while this one is still on the copy.

use std::sync::Mutex;

use super::journal::{CHANGES_LOST_POSITION, CommittedWritesJournal};
use super::local_copy::{
    COPY_SOURCE_KEY, put_or_delete_op, read_mirrored_store_cursor, write_in_batches,
};
use super::offline::{OfflineStore, build_pre_outage_value_entry, lock_local_copy};
use super::replay::{OfflineChange, three_way_merge};
use netpipe_base::{ResultExt as _, lock_ignoring_poison};
use netpipe_registry::{host_records, record::encode};
use netpipe_store::{Kv, KvResult, Op, RangeRequest, RangeResponse, Revision, Txn, TxnResponse};

/// The local copy, wrapped so that every read and write first applies the journal's new entries.
pub(super) struct JournalSyncedOfflineStore {
    pub store: OfflineStore,
    pub journal: CommittedWritesJournal,
    /// The journal's position (the revision of the host's last change) and file length when its
    /// entries were last applied to the copy. A process that appends an older revision after a
    /// newer one changes only the length.
    pub last_synced: Mutex<(Revision, u64)>,
}

impl JournalSyncedOfflineStore {
    /// Applies new journal entries to the copy. Runs before each access, because the request may
    /// have waited for a lock while another request made changes. A failure is only logged, so that
    /// containers still start on a full disk.
    fn sync_from_journal(&self) -> &OfflineStore {
        let mut last_synced = lock_ignoring_poison(&self.last_synced);
        if let Some(journal_state) = self.read_journal_revision_and_length()
            && journal_state != *last_synced
        {
            let (position, _length) = journal_state;
            match self.apply_journal_changes(position) {
                Ok(()) => *last_synced = journal_state,
                Err(error) => {
                    tracing::info!(%error, "cannot add the last changes to the local copy");
                }
            }
        }
        &self.store
    }

    /// Returns the revision of the host's last change and the journal's file length. Returns `None`
    /// if the journal is unreadable, or if the store is known to have lost changes.
    fn read_journal_revision_and_length(&self) -> Option<(Revision, u64)> {
        let head = self.journal.read_header_lines_waiting_for_rewrite()?;
        if head.position == CHANGES_LOST_POSITION {
            return None;
        }
        Some((head.position, self.journal.file_size().ok()?))
    }

    fn apply_journal_changes(&self, position: Revision) -> netpipe_base::Result<()> {
        // Check first without the copy's lock: a process that sends offline changes to the store
        // holds that lock while it waits for the store.
        if self.plan_journal_writes_missing_from_copy(position)?.is_empty() {
            return Ok(());
        }
        // Plan again under the lock, because another process may have changed the copy in the
        // meantime.
        let _lock = lock_local_copy(&self.store.state_dir)?;
        write_in_batches(&self.store.copy, &self.plan_journal_writes_missing_from_copy(position)?)
    }

    /// Plans the operations that add the journal's changes since the copy's last refresh. Earlier
    /// changes are skipped, because other hosts may have overwritten them.
    fn plan_journal_writes_missing_from_copy(
        &self,
        position: Revision,
    ) -> netpipe_base::Result<Vec<Op>> {
        let copy = &self.store.copy;
        let mut ops = Vec::new();
        // The cursor records the copy's last refresh. Without it, there is no revision from which
        // to catch up.
        let Some(mut cursor) = read_mirrored_store_cursor(copy)? else {
            return Ok(ops);
        };
        let is_up_to_date = cursor.last_complete_revision() >= position;
        if is_up_to_date {
            return Ok(ops);
        }

        let changes =
            self.journal.lock().and_then(|_lock| self.journal.read_latest_entry_per_key());
        for (revision, key, value) in changes.or_fail_with(|| "cannot read the journal".into())? {
            // Apply deletions from the last complete refresh onwards, because a later, partial
            // refresh of the local copy may have missed them.
            let is_missed_deletion = value.is_none() && revision > cursor.last_complete_revision();
            let is_after_last_refresh = revision > cursor.revision;
            if is_after_last_refresh || is_missed_deletion {
                // A record that does not belong in this host's copy, such as another host's, is
                // treated as deleted.
                let value = value
                    .filter(|value| host_records::belongs_in_local_copy(&cursor.host, &key, value));
                ops.extend(plan_merging_store_value_into_copy(copy, key, value)?);
            }
        }

        if !ops.is_empty() {
            cursor.position = cursor.position.max(position);
            ops.push(Op::put(COPY_SOURCE_KEY, encode(&cursor)?));
        }
        Ok(ops)
    }
}

/// Plans giving a key in the copy the value that it has in the store (`stored`, or `None` if it is
/// deleted there).
///
/// What happens depends on where the key has changed:
///
/// - Not offline: the copy takes the store's value.
/// - Offline, but not in the store: the offline change stands.
/// - Offline, and the store has deleted the key: the deletion wins.
/// - Offline and in the store: the two changes are merged if possible, and are otherwise left to
///   the replay of offline changes.
fn plan_merging_store_value_into_copy(
    copy: &dyn Kv,
    key: Vec<u8>,
    stored: Option<Vec<u8>>,
) -> KvResult<Vec<Op>> {
    let copy_value = copy.get(&key)?.map(|pair| pair.value);
    let (pre_outage_key, new_pre_outage_value) =
        build_pre_outage_value_entry(&key, stored.as_deref());

    let Some(pre_outage) = copy.get(&pre_outage_key)? else {
        if copy_value == stored {
            return Ok(Vec::new());
        }
        return Ok(vec![put_or_delete_op(&key, stored.as_deref())]);
    };
    if pre_outage.value == new_pre_outage_value {
        return Ok(Vec::new());
    }
    let Some(stored) = stored else {
        return Ok(vec![Op::delete(key), Op::delete(pre_outage_key)]);
    };

    let change =
        OfflineChange { key, before: decode_pre_outage_value(&pre_outage.value), now: copy_value };
    let Some(merged) = merge_offline_change(&change, stored) else {
        return Ok(Vec::new());
    };
    // The store's value becomes the new pre-outage value, so that the replay sees just the offline
    // part as a change.
    Ok(vec![Op::put(change.key, merged), Op::put(pre_outage_key, new_pre_outage_value)])
}

/// Returns the value that a key had before the outage, or `None` if it did not exist. A value is
/// saved with the prefix `=`.
fn decode_pre_outage_value(saved: &[u8]) -> Option<Vec<u8>> {
    saved.strip_prefix(b"=").map(<[u8]>::to_vec)
}

/// Returns the value that combines an offline change with the store's value. Returns `None` if the
/// change must wait until the offline changes are replayed to the store. A creation or deletion
/// must wait, because a record is created or deleted together with its addresses.
fn merge_offline_change(change: &OfflineChange, stored: Vec<u8>) -> Option<Vec<u8>> {
    if let Some(merged) = three_way_merge(change, &stored) {
        return Some(merged);
    }
    // If the offline changes have cancelled each other out, the store's value can simply be taken.
    let is_undone = change.before == change.now;
    is_undone.then_some(stored)
}

impl Kv for JournalSyncedOfflineStore {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        self.sync_from_journal().range(request)
    }

    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        self.sync_from_journal().txn(txn)
    }

    fn wrapped_store(&self) -> KvResult<&dyn Kv> {
        self.store.wrapped_store()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::journal::tests::sample_header;
    use super::super::local_copy::{LocalStoreCopy, has_offline_changes, tests::local_copy_in};
    use super::*;
    use netpipe_registry::keys;
    use netpipe_store::LocalKv;

    /// A request that works on a local copy of the records `a` and `b`, while other requests can
    /// reach the store.
    struct OutageFixture {
        shared: LocalKv,
        copy: LocalStoreCopy,
        request: JournalSyncedOfflineStore,
        _directory: tempfile::TempDir,
    }

    fn host_key(name: &str) -> Vec<u8> {
        [&keys::host_record_prefixes("h")[1], name.as_bytes()].concat()
    }

    impl OutageFixture {
        fn begin() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let shared = LocalKv::open(&directory.path().join("shared")).unwrap();
            let puts = ["a", "b"].map(|name| Op::put(host_key(name), "old"));
            shared.txn(&Txn::unconditional(puts)).unwrap();

            let in_fabric = false;
            let copy = local_copy_in(directory.path(), in_fabric);
            copy.refresh(&shared, &BTreeSet::new()).unwrap();
            let journal =
                CommittedWritesJournal::open_or_create(&directory.path().join("journal")).unwrap();
            journal
                .replace_contents(&sample_header(), 0, host_records::KeyValueMap::new())
                .unwrap();

            let store = OfflineStore {
                is_store_full: false,
                copy: copy.open().unwrap().unwrap().0,
                state_dir: directory.path().into(),
                members: String::new(),
            };
            let request =
                JournalSyncedOfflineStore { store, journal, last_synced: Mutex::default() };
            Self { shared, copy, request, _directory: directory }
        }

        fn write_to_store(&self, op: Op) {
            let txn = Txn::unconditional([op]);
            let revision = self.shared.txn(&txn).unwrap().revision;
            self.request
                .journal
                .append(&sample_header(), revision, revision, &txn.success)
                .unwrap();
        }

        fn read_values(&self) -> Vec<String> {
            self.request
                .get_prefix(b"/")
                .unwrap()
                .into_iter()
                .map(|pair| String::from_utf8(pair.value).unwrap())
                .collect()
        }
    }

    #[test]
    fn each_read_has_what_the_host_has_written_to_the_store() {
        let outage = OutageFixture::begin();
        outage.write_to_store(Op::put(host_key("c"), "new"));
        outage.write_to_store(Op::put(keys::host_record_prefixes("other")[1].clone(), "foreign"));
        assert_eq!(outage.read_values(), ["old", "old", "new"]);

        outage.write_to_store(Op::delete(host_key("a")));
        assert_eq!(outage.read_values(), ["old", "new"]);
        assert!(!has_offline_changes(&outage.request.store.copy));
    }

    #[test]
    fn a_change_that_reaches_the_journal_late_is_not_skipped() {
        let outage = OutageFixture::begin();
        let late = Txn::unconditional([Op::delete(host_key("a"))]);
        let revision = outage.shared.txn(&late).unwrap().revision;
        outage.write_to_store(Op::put(host_key("b"), "new"));
        assert_eq!(outage.read_values(), ["old", "new"]);

        let journal = &outage.request.journal;
        journal.append(&sample_header(), revision, revision, &late.success).unwrap();
        assert_eq!(outage.read_values(), ["new"]);
    }

    #[test]
    fn offline_changes_stay_unless_the_store_has_later_ones() {
        let outage = OutageFixture::begin();
        for name in ["a", "b", "c"] {
            outage.write_to_store(Op::put(host_key(name), "{}"));
            let offline = Txn::unconditional([Op::put(host_key(name), r#"{"x":1}"#)]);
            outage.request.txn(&offline).unwrap();
        }

        outage.write_to_store(Op::delete(host_key("a")));
        outage.write_to_store(Op::put(host_key("b"), r#"{"w":2}"#));
        assert_eq!(outage.read_values(), [r#"{"w":2,"x":1}"#, r#"{"x":1}"#]);
        assert_eq!(outage.copy.replay_offline_changes(&outage.shared).unwrap(), Some(0));
    }

    #[test]
    fn an_offline_deletion_of_a_changed_record_is_left_to_the_replay() {
        let outage = OutageFixture::begin();
        outage.request.txn(&Txn::unconditional([Op::delete(host_key("a"))])).unwrap();

        outage.write_to_store(Op::put(host_key("a"), "new"));
        assert_eq!(outage.read_values(), ["old"]);
        assert_eq!(outage.copy.replay_offline_changes(&outage.shared).unwrap(), Some(1));
    }

    #[test]
    fn a_deletion_that_a_partial_refresh_missed_comes_from_the_journal() {
        let outage = OutageFixture::begin();
        outage.write_to_store(Op::delete(host_key("a")));
        outage.write_to_store(Op::put(host_key("b"), "new"));
        outage.shared.txn(&Txn::unconditional([Op::put(host_key("b"), "theirs")])).unwrap();

        let missed = outage.copy.refresh_incrementally(&outage.shared, &BTreeSet::new());
        assert_eq!(missed.unwrap(), Some([host_key("a")].into()));
        assert_eq!(outage.read_values(), ["theirs"]);
    }
}
