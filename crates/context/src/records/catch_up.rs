//! Keeps the local copy as new as the journal while a request works on it.
//!
//! A refresh needs the store, so the copy lacks what was written just before an outage. It also lacks what other
//! requests write once the store is back. Without those changes, a repair would restore a link that was detached.

use std::sync::Mutex;

use super::copy::{SOURCE, set, source, write_in_parts};
use super::journal::{Journal, LOST};
use super::offline::{OfflineStore, lock_copy, previous_entry};
use super::replay::{Changed, merged};
use netpipe_base::{Context as _, locked};
use netpipe_registry::{own, record::encode};
use netpipe_store::{Kv, Op, RangeRequest, RangeResponse, Result, Revision, Txn, TxnResponse};

pub(super) struct CaughtUpCopy {
    pub store: OfflineStore,
    pub journal: Journal,
    /// The journal's position and length at the last comparison. A late append changes only the length.
    pub compared: Mutex<(Revision, u64)>,
}

impl CaughtUpCopy {
    /// Runs before each access, because the request may have waited for the lock of another one's change. A failure
    /// is only logged, so that containers still start with a full disk.
    fn catch_up(&self) -> &OfflineStore {
        let mut compared = locked(&self.compared);
        if let Some(head) = self.journal.await_head().filter(|it| it.position != LOST)
            && let Ok(length) = self.journal.length()
            && *compared != (head.position, length)
        {
            match self.copy_changes(head.position) {
                Ok(()) => *compared = (head.position, length),
                Err(error) => {
                    tracing::info!(%error, "cannot add the last changes to the local copy");
                }
            }
        }
        &self.store
    }

    fn copy_changes(&self, position: Revision) -> netpipe_base::Result<()> {
        // A replay holds the lock while it waits for the store.
        if self.plan_changes(position)?.is_empty() {
            return Ok(());
        }
        let _lock = lock_copy(&self.store.state_dir)?;
        write_in_parts(&self.store.copy, &self.plan_changes(position)?)
    }

    /// What the copy lacks of the changes since its refresh. Other hosts may have overwritten earlier ones.
    fn plan_changes(&self, position: Revision) -> netpipe_base::Result<Vec<Op>> {
        let (kv, mut ops) = (&self.store.copy, Vec::new());
        let Some(mut source) = source(kv)?.filter(|it| it.complete_at() < position) else {
            return Ok(ops);
        };
        let changes = self.journal.lock().and_then(|_lock| self.journal.latest());
        for (revision, key, value) in changes.or_failed(|| "cannot read the journal".into())? {
            if revision > source.revision || value.is_none() && revision > source.complete_at() {
                let value = value.filter(|value| own::includes(&source.host, &key, value));
                ops.extend(plan_change(kv, key, value)?);
            }
        }
        if !ops.is_empty() {
            source.position = source.position.max(position);
            ops.push(Op::put(SOURCE, encode(&source)?));
        }
        Ok(ops)
    }
}

/// Gives a key the value that it has in the store. As in a replay, that wins over an offline change.
fn plan_change(copy: &dyn Kv, key: Vec<u8>, stored: Option<Vec<u8>>) -> Result<Vec<Op>> {
    let now = copy.get(&key)?.map(|pair| pair.value);
    let (note_key, new_note) = previous_entry(&key, stored.as_deref());
    Ok(match (copy.get(&note_key)?, stored) {
        (None, stored) => Vec::from_iter((now != stored).then(|| set(&key, stored.as_deref()))),
        (Some(note), _) if note.value == new_note => Vec::new(),
        (Some(_), None) => [key, note_key].map(Op::delete).into(),
        (Some(note), Some(stored)) => {
            let before = note.value.strip_prefix(b"=").map(<[u8]>::to_vec);
            let change = Changed { key, before, now };
            let is_undone = change.before == change.now;
            // A record is created or deleted together with its addresses, so the replay decides for all of them.
            let Some(both) = merged(&change, &stored).or(is_undone.then_some(stored)) else {
                return Ok(Vec::new());
            };
            vec![Op::put(change.key, both), Op::put(note_key, new_note)]
        }
    })
}

impl Kv for CaughtUpCopy {
    fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        self.catch_up().range(request)
    }

    fn txn(&self, txn: &Txn) -> Result<TxnResponse> {
        self.catch_up().txn(txn)
    }

    fn inner(&self) -> Result<&dyn Kv> {
        self.store.inner()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::copy::{HostCopy, has_offline_changes, tests::copy_in};
    use super::super::journal::tests::header;
    use super::*;
    use netpipe_registry::keys;
    use netpipe_store::LocalKv;

    /// A request that works on the copy of the records `a` and `b`, while others reach the store.
    struct Outage {
        shared: LocalKv,
        copy: HostCopy,
        request: CaughtUpCopy,
        _directory: tempfile::TempDir,
    }

    fn key(name: &str) -> Vec<u8> {
        [&keys::of_host("h")[1], name.as_bytes()].concat()
    }

    impl Outage {
        fn begin() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let shared = LocalKv::open(&directory.path().join("shared")).unwrap();
            let puts = ["a", "b"].map(|name| Op::put(key(name), "old"));
            shared.txn(&Txn::all(puts)).unwrap();
            let copy = copy_in(directory.path(), false);
            copy.refresh(&shared, &BTreeSet::new()).unwrap();
            let journal = Journal::create(&directory.path().join("journal")).unwrap();
            journal.write(&header(), 0, own::Pairs::new()).unwrap();
            let store = OfflineStore {
                is_store_full: false,
                copy: copy.open().unwrap().unwrap().0,
                state_dir: directory.path().into(),
                members: String::new(),
            };
            let request = CaughtUpCopy {
                store,
                journal,
                compared: Mutex::default(),
            };
            Self {
                shared,
                copy,
                request,
                _directory: directory,
            }
        }

        fn write_to_store(&self, op: Op) {
            let txn = Txn::all([op]);
            let at = self.shared.txn(&txn).unwrap().revision;
            self.request
                .journal
                .append(&header(), at, at, &txn.success)
                .unwrap();
        }

        fn read_values(&self) -> Vec<String> {
            let all = self.request.prefix(b"/").unwrap().into_iter();
            all.map(|pair| String::from_utf8(pair.value).unwrap())
                .collect()
        }
    }

    #[test]
    fn each_read_has_what_the_host_has_written_to_the_store() {
        let outage = Outage::begin();
        outage.write_to_store(Op::put(key("c"), "new"));
        outage.write_to_store(Op::put(keys::of_host("other")[1].clone(), "foreign"));
        assert_eq!(outage.read_values(), ["old", "old", "new"]);
        outage.write_to_store(Op::delete(key("a")));
        assert_eq!(outage.read_values(), ["old", "new"]);
        assert!(!has_offline_changes(&outage.request.store.copy));
    }

    #[test]
    fn a_change_that_reaches_the_journal_late_is_not_skipped() {
        let outage = Outage::begin();
        let late = Txn::all([Op::delete(key("a"))]);
        let at = outage.shared.txn(&late).unwrap().revision;
        outage.write_to_store(Op::put(key("b"), "new"));
        assert_eq!(outage.read_values(), ["old", "new"]);
        let journal = &outage.request.journal;
        journal.append(&header(), at, at, &late.success).unwrap();
        assert_eq!(outage.read_values(), ["new"]);
    }

    #[test]
    fn offline_changes_stay_unless_the_store_has_later_ones() {
        let outage = Outage::begin();
        for name in ["a", "b", "c"] {
            outage.write_to_store(Op::put(key(name), "{}"));
            let offline = Txn::all([Op::put(key(name), r#"{"x":1}"#)]);
            outage.request.txn(&offline).unwrap();
        }
        outage.write_to_store(Op::delete(key("a")));
        outage.write_to_store(Op::put(key("b"), r#"{"w":2}"#));
        assert_eq!(outage.read_values(), [r#"{"w":2,"x":1}"#, r#"{"x":1}"#]);
        assert_eq!(outage.copy.replay(&outage.shared).unwrap(), Some(0));
    }

    #[test]
    fn an_offline_deletion_of_a_changed_record_is_left_to_the_replay() {
        let outage = Outage::begin();
        outage
            .request
            .txn(&Txn::all([Op::delete(key("a"))]))
            .unwrap();
        outage.write_to_store(Op::put(key("a"), "new"));
        assert_eq!(outage.read_values(), ["old"]);
        assert_eq!(outage.copy.replay(&outage.shared).unwrap(), Some(1));
    }

    #[test]
    fn half_a_refresh_hides_no_deletion_and_keeps_another_hosts_change() {
        let outage = Outage::begin();
        outage.write_to_store(Op::delete(key("a")));
        outage.write_to_store(Op::put(key("b"), "new"));
        outage
            .shared
            .txn(&Txn::all([Op::put(key("b"), "theirs")]))
            .unwrap();
        let missed = outage.copy.update(&outage.shared, &BTreeSet::new());
        assert_eq!(missed.unwrap(), Some([key("a")].into()));
        assert_eq!(outage.read_values(), ["theirs"]);
    }
}
