//! Keeps a *local copy* of this host's records in a shared store, for the times when that store is
//! unreachable, as at boot. Start at `LocalStoreCopy::refresh`.
//!
//! A refresh must be cheap, so it reads only the records that changed after the last one, the
//! *delta*. A delta does not show what others have deleted. The numbers of keys are therefore
//! compared too, and if they differ, the missing keys are looked up. If that does not settle it, or
//! the store has been restored, everything is read again. A copy with *offline changes*, which were
//! made during an outage, stays as it is until they have been replayed to the store.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::journal::{CHANGES_LOST_POSITION, JournalHead};
use super::membership::{FabricFileName, FabricMembership, remove_dir_with_retries};
use super::offline::{PRE_OUTAGE_VALUE_PREFIX, lock_local_copy};
use super::{RecordStore, SharedStoreConfig, StoreConfig};
use netpipe_base::{Result, ResultExt as _};
use netpipe_registry::host_claim::StoredHostRegistration;
use netpipe_registry::host_records::{self, KeyValueMap, LocalCopyDelta};
use netpipe_registry::record::{AddressRecord, decode, encode};
use netpipe_registry::{keys, restore_record};
use netpipe_spec::HexBytes32;
use netpipe_store::local::STORE_FILE_NAME;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{KeyValue, Kv, LocalKv, Op, Revision, Txn};

const LOCAL_COPY_DIR: &str = "copy";

/// How often to try an incremental refresh. A second attempt covers the keys that the first missed.
const MAX_INCREMENTAL_REFRESHES: usize = 2;

/// The key of the [`MirroredStoreCursor`]. It cannot collide with a record, because records keep
/// their keys from the shared store, which begin with a slash.
pub(super) const COPY_SOURCE_KEY: &[u8] = b"source";

/// Identifies the store that the copy mirrors, and how far the copy is up to date.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MirroredStoreCursor {
    /// The addresses of the store's members, some of which may change.
    members: Vec<String>,
    /// The prefix of netpipe's keys in the store, from `--kv-prefix`.
    prefix: String,
    pub host: String,
    /// The store's revision at the last refresh.
    pub revision: Revision,
    /// The last revision whose deletions the copy has. `None` if the copy has all deletions up to
    /// `revision`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_at: Option<Revision>,
    /// The revision of the host's last change, as far as it is known.
    #[serde(default)]
    pub position: Revision,
    /// The ID of the store's fabric, which identifies the store even after a restore has changed
    /// all addresses.
    #[serde(default)]
    pub fabric: Option<HexBytes32>,
}

impl MirroredStoreCursor {
    pub(super) fn last_complete_revision(&self) -> Revision {
        self.complete_at.unwrap_or(self.revision)
    }

    /// Returns whether the copy already has everything that the store had at `revision`, or a later
    /// change of this host.
    fn supersedes(&self, revision: Revision) -> bool {
        self.revision >= revision || self.position > revision
    }

    /// Returns whether two cursors are for the same host and store. Servers come and go, so one
    /// common server, or the same fabric, is enough.
    fn is_same_store(&self, other: &Self) -> bool {
        let is_same_fabric = self.fabric.is_some() && self.fabric == other.fabric;
        let shares_member = self.members.iter().any(|member| other.members.contains(member));
        self.prefix == other.prefix && self.host == other.host && (is_same_fabric || shares_member)
    }
}

pub(super) fn put_or_delete_op(key: &[u8], value: Option<&[u8]>) -> Op {
    value.map_or_else(|| Op::delete(key), |value| Op::put(key, value))
}

pub(super) fn write_in_batches(copy: &LocalKv, ops: &[Op]) -> Result<()> {
    for batch in netpipe_store::split_into_txn_batches(ops, MAX_TXN_OPS, Op::put_value_len) {
        // Skip the sync: the next command refreshes whatever a power failure loses.
        copy.txn_unsynced(&Txn::unconditional(batch.to_vec()))?;
    }
    Ok(())
}

/// The location of the local copy, and the identity of the store that it should mirror. Each method
/// opens the copy anew.
pub(super) struct LocalStoreCopy {
    pub state_dir: PathBuf,
    directory: PathBuf,
    /// The cursor to write with the next refresh, apart from its revisions.
    pub source: MirroredStoreCursor,
    /// The time of the last restore after which the host republished its records. `None` without a
    /// journal.
    republished_restore_time: Option<u64>,
}

impl LocalStoreCopy {
    pub(super) fn new(config: &StoreConfig, remote: &SharedStoreConfig) -> Self {
        Self {
            state_dir: config.state_dir.clone(),
            directory: config.state_dir.join(LOCAL_COPY_DIR),
            republished_restore_time: None,
            source: MirroredStoreCursor {
                members: remote.urls(),
                prefix: remote.prefix.clone(),
                host: config.host.clone(),
                revision: 0,
                complete_at: None,
                position: 0,
                fabric: config.fabric,
            },
        }
    }

    /// Takes the journal's position (the revision of the host's last change) and restore time, for
    /// the next refresh.
    pub(super) fn with_journal_revision_and_restore_time(
        mut self,
        journal: Option<JournalHead>,
    ) -> Self {
        self.republished_restore_time = journal.as_ref().map(|head| head.header.restored);
        // `CHANGES_LOST_POSITION` is a marker, not a revision. Use 0 then, as without a journal.
        self.source.position = journal
            .map(|head| head.position)
            .filter(|position| *position != CHANGES_LOST_POSITION)
            .unwrap_or(0);
        self
    }

    /// Opens the copy if it belongs to this store. Also returns the revision of its last refresh.
    pub(super) fn open(&self) -> Result<Option<(LocalKv, Revision)>> {
        if !self.directory.join(STORE_FILE_NAME).exists() {
            return Ok(None);
        }

        let copy = LocalKv::open_read_only(&self.directory);
        let cursor =
            read_mirrored_store_cursor(&copy)?.filter(|cursor| cursor.is_same_store(&self.source));
        Ok(cursor.map(|cursor| (copy, cursor.revision)))
    }

    /// Reads the whole copy. Returns `None` if there is no copy of this store, or it cannot be
    /// read.
    pub(super) fn read_all(&self) -> Option<LocalCopySnapshot> {
        let (copy, revision) = self.open().ok()??;
        let position = read_mirrored_store_cursor(&copy).ok()??.position;
        let pairs = copy.get_prefix(b"/").ok()?.into_iter();
        Some(LocalCopySnapshot {
            pairs: pairs.map(|pair| (pair.key, pair.value)).collect(),
            revision,
            position,
            has_offline_changes: has_offline_changes(&copy),
        })
    }

    /// Returns the records in the copy. Deletes the copy if it is unreadable (such as one from
    /// another release), or if it belongs to another host or store, where its changes could never
    /// be replayed.
    fn read_records_or_delete_invalid_copy(&self, copy: &LocalKv) -> Result<Vec<KeyValue>> {
        // A copy that has no cursor yet is valid, because it belongs to no other store.
        let is_valid = read_mirrored_store_cursor(copy)
            .is_ok_and(|cursor| cursor.is_none_or(|cursor| cursor.is_same_store(&self.source)));
        if is_valid && let Ok(records) = copy.get_prefix(b"/") {
            return Ok(records);
        }

        tracing::info!("rebuilding the local copy of the shared store");
        let removed = fs::remove_file(copy.path());
        removed.or_fail_with(|| format!("cannot remove `{}`", copy.path().display()))?;
        Ok(Vec::new())
    }

    /// Updates the copy from the shared store, incrementally if possible. `touched` has the keys
    /// that this process has changed.
    pub(super) fn refresh(&self, shared: &dyn Kv, touched: &BTreeSet<Vec<u8>>) -> Result<()> {
        let mut touched = touched.clone();
        // An incremental refresh reports the keys in which the copy still differs. The next attempt
        // reads those keys explicitly, as if this process had changed them.
        for _ in 0..MAX_INCREMENTAL_REFRESHES {
            let Some(missed_keys) = self.refresh_incrementally(shared, &touched)? else {
                break;
            };
            if missed_keys.is_empty() {
                return Ok(());
            }
            touched.extend(missed_keys);
        }
        self.refresh_fully(shared, &touched)
    }

    /// Applies the store's changes since the last refresh, and returns the keys that still differ.
    ///
    /// An empty set means that nothing is left to do, which includes a copy that must stay as it is
    /// because it has offline changes. `None` means that a full refresh is needed.
    pub(super) fn refresh_incrementally(
        &self,
        shared: &dyn Kv,
        touched: &BTreeSet<Vec<u8>>,
    ) -> Result<Option<BTreeSet<Vec<u8>>>> {
        let needs_full_refresh = None;
        let is_done = Some(BTreeSet::new());

        // Read the delta before taking the copy's lock, so that the lock is not held while waiting
        // for the store. A missing or unreadable copy has to be built from scratch.
        let Ok(Some((copy, since))) = self.open() else {
            return Ok(needs_full_refresh);
        };
        let Some(delta) = self.read_store_changes_since_revision(shared, &copy, since, touched)?
        else {
            return Ok(needs_full_refresh);
        };

        let lock = lock_local_copy(&self.state_dir)?;
        let cursor = match self.classify_whether_delta_fits_copy(&copy, since, delta.revision) {
            DeltaVerdict::Apply(cursor) => cursor,
            DeltaVerdict::Unusable => return Ok(needs_full_refresh),
            DeltaVerdict::HasOfflineChanges => return Ok(is_done),
            DeltaVerdict::Overtaken => {
                self.refresh_changed_ip_reservations(&copy, shared, touched)?;
                return Ok(is_done);
            }
        };

        let DeltaWrites { ops, key_count_changes } = DeltaWrites::plan(&copy, &delta);
        let Ok(mismatched_ranges) = delta.find_key_count_mismatches(&copy, &key_count_changes)
        else {
            return Ok(needs_full_refresh);
        };
        // If the key counts differ, the copy has missed deletions, so mark it as incomplete. Should
        // the store become unreachable now, those deletions can then be taken from the journal.
        let complete_at = (!mismatched_ranges.is_empty()).then(|| cursor.last_complete_revision());
        if self.write_changes_and_cursor_to_copy(&copy, ops, delta.revision, complete_at).is_err() {
            return Ok(needs_full_refresh);
        }
        drop(lock);

        Ok(host_records::find_keys_only_in_copy_or_only_in_store(shared, &copy, mismatched_ranges)
            .ok())
    }

    /// Reads the store's changes after the revision `since`. Returns `None` if they cannot bring the
    /// copy up to date, for example because the store has been restored from a backup.
    fn read_store_changes_since_revision(
        &self,
        shared: &dyn Kv,
        copy: &LocalKv,
        since: Revision,
        touched: &BTreeSet<Vec<u8>>,
    ) -> Result<Option<LocalCopyDelta>> {
        let delta = LocalCopyDelta::read(shared, copy, &self.source.host, since, touched)?;
        // A change of the restore record means that the store has been restored since the last
        // refresh.
        Ok(delta.filter(|delta| !delta.pairs.contains_key(&keys::last_restore_key())))
    }

    /// Decides whether the changes from the revision `since` up to `until` still fit the copy, which
    /// another process may have changed meanwhile. The caller must hold the copy's lock.
    fn classify_whether_delta_fits_copy(
        &self,
        copy: &LocalKv,
        since: Revision,
        until: Revision,
    ) -> DeltaVerdict {
        let Ok(Some(cursor)) = read_mirrored_store_cursor(copy) else {
            return DeltaVerdict::Unusable;
        };
        // The copy has been replaced by one of another store, or by one that is older than the
        // delta's start.
        if !cursor.is_same_store(&self.source) || cursor.revision < since {
            return DeltaVerdict::Unusable;
        }
        if has_offline_changes(copy) {
            return DeltaVerdict::HasOfflineChanges;
        }

        let was_refreshed_meanwhile = cursor.revision != since;
        if was_refreshed_meanwhile && cursor.revision >= until {
            return DeltaVerdict::Overtaken;
        }
        // The journal may already have given the copy newer changes than the delta has.
        if cursor.position > until {
            return DeltaVerdict::Unusable;
        }
        DeltaVerdict::Apply(cursor)
    }

    pub(super) fn refresh_fully(&self, shared: &dyn Kv, touched: &BTreeSet<Vec<u8>>) -> Result<()> {
        let copy = LocalKv::open(&self.directory)?;
        let cursor_before = read_mirrored_store_cursor(&copy).unwrap_or_default();
        let address_keys = list_address_keys_to_read(&copy, touched);
        let (revision, records) =
            host_records::read_records_for_local_copy(shared, &self.source.host, &address_keys)?;
        // After a restore, keep the copy: it has the records that the host must republish.
        if self.is_republish_due_after_store_restore(&records) {
            return Ok(());
        }

        let _lock = lock_local_copy(&self.state_dir)?;
        // `copied` holds the records of the copy that are compared with the store's `records`. Any
        // of them that the store lacks is deleted.
        let mut copied = self.read_records_or_delete_invalid_copy(&copy)?;
        // Ignore addresses that another process has copied meanwhile, so that they are not deleted.
        copied.retain(|KeyValue { key, .. }| {
            let is_address = keys::parse_network_and_ip(key).is_some();
            let was_read = address_keys.contains(key) || records.contains_key(key);
            !is_address || was_read
        });

        // Write nothing over offline changes, or over a newer refresh by another process.
        let cursor_now = read_mirrored_store_cursor(&copy)?;
        if has_offline_changes(&copy) {
            return Ok(());
        }
        if cursor_now != cursor_before
            && cursor_now.is_some_and(|cursor| cursor.supersedes(revision))
        {
            return self.refresh_changed_ip_reservations(&copy, shared, touched);
        }

        // A full refresh misses no deletion, so the cursor needs no separate revision for that.
        let complete_at = None;
        self.write_changes_and_cursor_to_copy(
            &copy,
            diff_to_ops(copied, records),
            revision,
            complete_at,
        )
    }

    /// Returns whether the store's `records` show a restore after which the host has not yet
    /// republished its records.
    fn is_republish_due_after_store_restore(&self, records: &KeyValueMap) -> bool {
        let restored_at =
            restore_record::decode_restore_time(records.get(&keys::last_restore_key()));
        self.republished_restore_time.is_some_and(|time| time != restored_at)
    }

    /// Rereads the address reservations that this process changed. Needed if another process has
    /// refreshed the copy to a later revision without knowing of those changes. The caller must
    /// hold the copy's lock.
    fn refresh_changed_ip_reservations(
        &self,
        copy: &LocalKv,
        shared: &dyn Kv,
        touched: &BTreeSet<Vec<u8>>,
    ) -> Result<()> {
        let mut held_addresses =
            host_records::read_address_records_held_on_host(shared, &self.source.host, touched)?;
        // An address that this host no longer holds is missing from the store's answer, and is
        // deleted from the copy.
        let addresses = touched.iter().filter(|key| keys::parse_network_and_ip(key).is_some());
        let ops = addresses.map(|key| put_or_delete_op(key, held_addresses.remove(key).as_deref()));
        write_in_batches(copy, &Vec::from_iter(ops))
    }

    fn write_changes_and_cursor_to_copy(
        &self,
        copy: &LocalKv,
        mut ops: Vec<Op>,
        revision: Revision,
        complete_at: Option<Revision>,
    ) -> Result<()> {
        // Write nothing after the host has left its fabric: if the copy belonged to a store that is
        // not in the settings, all commands would refuse to work.
        if self.source.fabric.is_some()
            && !FabricFileName::Membership.path(&self.state_dir).exists()
        {
            return Ok(());
        }

        let cursor = MirroredStoreCursor { revision, complete_at, ..self.source.clone() };
        // Write the cursor last, because the update may take several transactions.
        ops.push(Op::put(COPY_SOURCE_KEY, encode(&cursor)?));
        write_in_batches(copy, &ops)
    }
}

/// Whether a delta, the store's changes since the last refresh, may be written to the copy.
enum DeltaVerdict {
    /// It may. Holds the copy's current cursor.
    Apply(MirroredStoreCursor),
    /// The copy must stay as it is until its offline changes have been replayed.
    HasOfflineChanges,
    /// Another process has refreshed the copy at least as far.
    Overtaken,
    /// The copy needs a full refresh.
    Unusable,
}

struct DeltaWrites<'a> {
    ops: Vec<Op>,
    /// For each key of the delta: 1 if it is new to the copy, -1 if it is deleted, and otherwise 0.
    key_count_changes: Vec<(&'a [u8], i64)>,
}

impl<'a> DeltaWrites<'a> {
    fn plan(copy: &LocalKv, delta: &'a LocalCopyDelta) -> Self {
        let mut ops = Vec::new();
        let mut key_count_changes = Vec::new();
        for (key, value) in &delta.pairs {
            let copied = copy.get(key).ok().flatten().map(|pair| pair.value);
            if copied != *value {
                ops.push(put_or_delete_op(key, value.as_deref()));
            }
            let count_change = i64::from(value.is_some()) - i64::from(copied.is_some());
            key_count_changes.push((&**key, count_change));
        }
        Self { ops, key_count_changes }
    }
}

fn list_address_keys_to_read(copy: &LocalKv, touched: &BTreeSet<Vec<u8>>) -> BTreeSet<Vec<u8>> {
    let copied_addresses = copy.get_prefix(&keys::all_addresses_prefix()).unwrap_or_default();
    let mut address_keys = touched.clone();
    address_keys.extend(copied_addresses.into_iter().map(|pair| pair.key));
    address_keys
}

impl RecordStore {
    pub fn delete_local_copy(&self) -> Result<()> {
        let _lock = lock_local_copy(&self.config.state_dir)?;
        remove_dir_with_retries(&self.config.state_dir.join(LOCAL_COPY_DIR))
    }

    /// Ends the host's membership of a fabric, and removes the copy unless the settings also name
    /// its store. Writers of the copy take the same lock, so none of them fills it again. A
    /// concurrent refresh can still recreate an empty copy.
    pub fn delete_fabric_membership(&self) -> Result<()> {
        let directory = self.config.state_dir.join(LOCAL_COPY_DIR);
        let _lock = lock_local_copy(&self.config.state_dir)?;
        // `config.remote` is the shared store that the settings name, if any.
        if self.config.remote.is_none() {
            remove_dir_with_retries(&directory)?;
        }
        FabricMembership::remove_file(&self.config.state_dir)
    }
}

/// Opens the copy in a state directory, if there is one. Also returns its store's members, and the
/// host's name in that store.
pub(super) fn open_if_present(
    state_dir: &std::path::Path,
) -> Option<(LocalKv, Vec<String>, String)> {
    let directory = state_dir.join(LOCAL_COPY_DIR);
    if !directory.exists() {
        return None;
    }

    let copy = LocalKv::open_read_only(&directory);
    let cursor = read_mirrored_store_cursor(&copy).ok()??;
    Some((copy, cursor.members, cursor.host))
}

pub(super) struct LocalCopySnapshot {
    pub pairs: KeyValueMap,
    revision: Revision,
    pub position: Revision,
    has_offline_changes: bool,
}

impl LocalCopySnapshot {
    /// Merges the local copy's records over those of the journal, whose last revision is
    /// `position`. The copy adds what the journal lacks: other hosts' changes to networks and
    /// services, and changes made while the journal could not be opened.
    pub(super) fn merge_copy_over_journal_records(
        mut self,
        mut journal: KeyValueMap,
        position: Revision,
    ) -> KeyValueMap {
        // If the copy is at least as new as the journal, a record that the copy lacks may have been
        // deleted by another host. So remove such records from `journal`: stopped containers'
        // addresses, services and unused networks.
        let has_hosts_last_change = self.position >= position;
        if has_hosts_last_change {
            self.drop_stopped_ips_missing_from_copy(&mut journal);
            drop_services_and_unused_networks(&mut journal);
        }

        // Use only networks and services from the copy if it is older than the journal, or if it
        // has offline changes. Offline changes are replayed afterwards.
        if self.revision < position || self.has_offline_changes {
            let networks = keys::networks_prefix();
            let services = keys::services_ports_and_drains_prefix();
            self.pairs.retain(|key, _| key.starts_with(&networks) || key.starts_with(&services));
        }

        journal.extend(self.pairs);
        journal
    }

    /// Drops the addresses of stopped containers from the journal's records, if the copy lacks them.
    /// Another host may have taken or freed such an address.
    fn drop_stopped_ips_missing_from_copy(&self, journal: &mut KeyValueMap) {
        let is_stopped = |key: &[u8], value: &[u8]| {
            decode::<AddressRecord>(key, value)
                .is_ok_and(|record| record.is_for_stopped_container())
        };
        journal.retain(|key, value| self.pairs.contains_key(key) || !is_stopped(key, value));
    }

    /// Returns the store's last restore time and its revision, as of the copy's last refresh.
    pub(super) fn restore_time_and_revision(&self) -> (u64, Revision) {
        let restored_at =
            restore_record::decode_restore_time(self.pairs.get(&keys::last_restore_key()));
        (restored_at, self.revision)
    }

    /// Returns whether the copy has changes that the store has lost, or comes from another restore
    /// of the store.
    pub(super) fn is_ahead_of_store(&self, store: &StoredHostRegistration) -> bool {
        let (restored_at, _) = self.restore_time_and_revision();
        self.position > store.position
            || self.revision > store.revision
            || restored_at != store.restored_at()
    }
}

/// Drops the services, and the networks that hold no address, from the journal's records. A copy with
/// the host's last change knows better which of these still exist.
fn drop_services_and_unused_networks(journal: &mut KeyValueMap) {
    let used_networks: BTreeSet<_> = journal
        .keys()
        .filter_map(|key| keys::parse_network_and_ip(key))
        .map(|(name, _)| keys::network_key(&name))
        .collect();

    let networks = keys::networks_prefix();
    let services = keys::services_ports_and_drains_prefix();
    journal.retain(|key, _| {
        let is_unused_network = key.starts_with(&networks) && !used_networks.contains(key);
        !is_unused_network && !key.starts_with(&services)
    });
}

/// Reads the copy's cursor. Returns `None` if it is missing or cannot be parsed.
pub(super) fn read_mirrored_store_cursor(copy: &LocalKv) -> Result<Option<MirroredStoreCursor>> {
    let pair = copy.get(COPY_SOURCE_KEY)?;
    Ok(pair.and_then(|pair| serde_json::from_slice(&pair.value).ok()))
}

/// Returns whether the copy has offline changes to replay. An unreadable copy has none.
pub(super) fn has_offline_changes(copy: &LocalKv) -> bool {
    copy.get_prefix(PRE_OUTAGE_VALUE_PREFIX).is_ok_and(|saved_values| !saved_values.is_empty())
}

fn diff_to_ops(current: Vec<KeyValue>, mut desired: KeyValueMap) -> Vec<Op> {
    let mut ops = Vec::new();
    for pair in current {
        match desired.remove(&pair.key) {
            Some(value) if value == pair.value => {}
            Some(value) => ops.push(Op::put(pair.key, value)),
            None => ops.push(Op::delete(pair.key)),
        }
    }
    ops.extend(desired.into_iter().map(|(key, value)| Op::put(key, value)));
    ops
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn local_copy_in(state_dir: &std::path::Path, in_fabric: bool) -> LocalStoreCopy {
        let source = MirroredStoreCursor {
            members: vec!["http://a:1".into()],
            prefix: String::new(),
            host: "h".into(),
            revision: 0,
            complete_at: None,
            position: 0,
            fabric: in_fabric.then_some(HexBytes32([0; 32])),
        };
        LocalStoreCopy {
            state_dir: state_dir.into(),
            directory: state_dir.join(LOCAL_COPY_DIR),
            source,
            republished_restore_time: None,
        }
    }

    #[test]
    fn the_deletion_of_another_process_is_found_by_its_key() {
        let directory = tempfile::tempdir().unwrap();
        let shared = LocalKv::open(&directory.path().join("shared")).unwrap();
        let copy = local_copy_in(directory.path(), false);
        let no_keys = BTreeSet::new();
        let [kept, deleted] =
            ["kept", "gone"].map(|name| keys::network_key(&name.parse().unwrap()));
        let puts = [&kept, &deleted].map(|key| Op::put(key.clone(), "{}"));
        shared.txn(&Txn::unconditional(puts)).unwrap();
        copy.refresh(&shared, &no_keys).unwrap();

        shared.txn(&Txn::unconditional([Op::delete(deleted.clone())])).unwrap();
        let missed = copy.refresh_incrementally(&shared, &no_keys).unwrap().unwrap();
        assert_eq!(missed, [deleted].into());
        assert_eq!(copy.refresh_incrementally(&shared, &missed).unwrap(), Some(no_keys));
        assert!(copy.read_all().unwrap().pairs.keys().eq([&kept]));
    }

    #[test]
    fn a_process_of_a_fabric_that_the_host_has_left_makes_no_copy() {
        let directory = tempfile::tempdir().unwrap();
        let state_dir = directory.path();
        let shared = directory.path().join("shared");
        let shared = LocalKv::open(&shared).unwrap();
        for in_fabric in [true, false] {
            let copy = local_copy_in(state_dir, in_fabric);
            copy.refresh_fully(&shared, &BTreeSet::new()).unwrap();
            assert_eq!(open_if_present(state_dir).is_none(), in_fabric);
        }
    }
}
