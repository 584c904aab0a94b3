//! Writes the changes that a host made during an outage to the shared store. Start at
//! `replay_offline_changes`.
//!
//! A record that somebody else has changed too is merged field by field, and the other writer wins
//! a field that both have changed. A change that cannot be merged is dropped. Only the deletions
//! that `must_delete_attachment_despite_conflict` describes are written regardless.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::local_copy::{LocalStoreCopy, has_offline_changes, put_or_delete_op};
use super::offline::{PRE_OUTAGE_VALUE_PREFIX, lock_local_copy};
use netpipe_base::Result;
use netpipe_registry::{Registry, attachment_list, host_records, keys};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, Kv, LocalKv, Op, Txn};

/// The maximum number of changes per transaction, leaving room for the client's own operations.
const MAX_CHANGES_PER_TXN: usize = MAX_TXN_OPS - 2;

/// A record that was changed while the shared store was unreachable.
pub(super) struct OfflineChange {
    pub key: Vec<u8>,
    /// The value before the outage, or `None` if the key did not exist.
    pub before: Option<Vec<u8>>,
    /// The value in the local copy, or `None` if the key was deleted.
    pub now: Option<Vec<u8>>,
}

impl OfflineChange {
    fn differs_from_pre_outage_value(&self) -> bool {
        self.before != self.now
    }

    fn key_of_saved_pre_outage_value(&self) -> Vec<u8> {
        [PRE_OUTAGE_VALUE_PREFIX, &self.key].concat()
    }

    fn unchanged_precondition(&self) -> Compare {
        match &self.before {
            Some(value) => Compare::value_equals(self.key.clone(), value.clone()),
            None => Compare::key_missing_txn_guard(self.key.clone()),
        }
    }
}

impl LocalStoreCopy {
    /// Replays the offline changes to the shared store. Returns the number of transactions that met
    /// a conflict, or `None` if there was nothing to replay.
    pub(super) fn replay_offline_changes(&self, shared: &dyn Kv) -> Result<Option<usize>> {
        let Some((copy, _)) = self.open()?.filter(|(copy, _)| has_offline_changes(copy)) else {
            return Ok(None);
        };

        let _lock = lock_local_copy(&self.state_dir)?;
        let mut conflicts = 0;
        // The registry serves just to build the records of freed addresses, so its host name is
        // left empty.
        let registry =
            Registry::new(shared, "").with_freed_address_tracking(self.source.fabric.is_some());
        // Replay the changes of one attachment or link together, so that a record and its addresses
        // change in one transaction.
        for changes in read_offline_changes(&copy)?
            .values()
            .flat_map(|record_changes| record_changes.chunks(MAX_CHANGES_PER_TXN))
        {
            let freed_address_ops = build_freed_address_record_ops(&registry, changes)?;
            let is_replayed =
                write_offline_changes_to_shared_store(shared, changes, freed_address_ops)?;
            if !is_replayed {
                conflicts += 1;
            }

            // Forget the saved values even after a conflict, so that each change is replayed once.
            let clear_pre_outage_values =
                changes.iter().map(|change| Op::delete(change.key_of_saved_pre_outage_value()));
            copy.txn_unsynced(&Txn::unconditional(clear_pre_outage_values))?;
        }
        Ok(Some(conflicts))
    }
}

/// Reads the offline changes, grouped by the attachment or link record that they belong to.
fn read_offline_changes(copy: &LocalKv) -> Result<BTreeMap<Vec<u8>, Vec<OfflineChange>>> {
    let mut by_record: BTreeMap<_, Vec<OfflineChange>> = BTreeMap::new();
    for pair in copy.get_prefix(PRE_OUTAGE_VALUE_PREFIX)? {
        let key = pair.key[PRE_OUTAGE_VALUE_PREFIX.len()..].to_vec();
        // A saved value starts with `=` if the key existed before the outage.
        let before = pair.value.strip_prefix(b"=").map(<[u8]>::to_vec);
        let now = copy.get(&key)?.map(|pair| pair.value);

        // Finding the record that a key belongs to may need the key's value, such as the owner
        // named in an address record.
        let last_known_value = before.as_ref().or(now.as_ref());
        let record_key = host_records::owning_attachment_or_link_key(
            &key,
            last_known_value.map_or(&[], Vec::as_slice),
        );
        let change = OfflineChange { key, before, now };
        by_record.entry(record_key).or_default().push(change);
    }
    Ok(by_record)
}

/// Builds the operations that record which addresses an attachment released or passed on during the
/// outage.
fn build_freed_address_record_ops(
    registry: &Registry<'_>,
    changes: &[OfflineChange],
) -> Result<Vec<Op>> {
    // Find the attachment's own record among the changes, as it was before the outage. Without one,
    // as for a bridge or a new attachment, there is nothing to record.
    let previous_record =
        changes.iter().filter(|change| keys::parse_attachment_id(&change.key).is_some()).find_map(
            |change| attachment_list::decode_attachment(&change.key, change.before.as_ref()?).ok(),
        );
    let Some(record) = previous_record else {
        return Ok(Vec::new());
    };

    let changed_keys = changes
        .iter()
        .filter(|change| change.differs_from_pre_outage_value())
        .map(|change| &change.key);
    registry.build_freed_address_put_ops(&record, changed_keys)
}

/// Applies changes to the shared store: atomically if possible, and otherwise one by one. Returns
/// whether the store now has all of them unchanged.
fn write_offline_changes_to_shared_store(
    shared: &dyn Kv,
    changes: &[OfflineChange],
    freed_address_ops: Vec<Op>,
) -> Result<bool> {
    let effective: Vec<_> =
        changes.iter().filter(|change| change.differs_from_pre_outage_value()).collect();
    // There is nothing to write if each key is back at its value from before the outage.
    if effective.is_empty() || try_commit_offline_changes(shared, &effective, &freed_address_ops)? {
        return Ok(true);
    }

    // The store's records have changed since the outage began, so handle each change separately.
    for op in freed_address_ops {
        shared.txn(&Txn::unconditional([op]))?;
    }
    let mut are_all_replayed = true;
    for change in effective {
        if merge_change_into_store_if_missing(shared, change)? == ReplayOutcome::Conflict {
            are_all_replayed = false;
        }
    }
    Ok(are_all_replayed)
}

/// Writes the changes in one transaction, with as many `freed_address_ops` as fit into it. Returns
/// false, and writes nothing, if a record has changed in the store, unless its change
/// `must_delete_attachment_despite_conflict`.
fn try_commit_offline_changes(
    shared: &dyn Kv,
    changes: &[&OfflineChange],
    freed_address_ops: &[Op],
) -> Result<bool> {
    let mut preconditions = Vec::new();
    let mut ops = Vec::new();
    for change in changes {
        if !must_delete_attachment_despite_conflict(shared, change) {
            preconditions.push(change.unchanged_precondition());
        }
        ops.push(put_or_delete_op(&change.key, change.now.as_deref()));
    }
    ops.extend_from_slice(freed_address_ops);
    ops.truncate(MAX_CHANGES_PER_TXN);

    Ok(shared.txn(&Txn::when(preconditions).then(ops))?.succeeded)
}

/// Returns whether a change deletes an attachment that must go even if its record has changed in
/// the store.
fn must_delete_attachment_despite_conflict(shared: &dyn Kv, change: &OfflineChange) -> bool {
    let (Some(before), None) = (&change.before, &change.now) else {
        return false;
    };
    let Ok(previous) = attachment_list::decode_attachment(&change.key, before) else {
        return false;
    };

    // A placeholder is the record of a link that Docker has yet to move into its container. Delete
    // it even if its health has changed in the store, because Docker never uses the placeholder
    // again.
    if previous.awaits_engine_move() {
        return true;
    }

    // Also delete a pending record that has only been marked active in the store since. The outage
    // may have lost just the response to that write.
    let was_being_created = previous.is_unfinished() && !previous.detaching;
    if !was_being_created {
        return false;
    }
    let Ok(Some(stored)) = shared.get(&change.key) else {
        return false;
    };
    attachment_list::decode_attachment(&change.key, &stored.value)
        .is_ok_and(|record| record == previous.to_active())
}

#[derive(PartialEq, Eq)]
enum ReplayOutcome {
    /// The store already had the change, as when a process died after replaying it.
    AlreadyStored,
    /// The store has another value. The change has been merged into it, or dropped.
    Conflict,
}

/// Checks whether the shared store already has an offline change.
///
/// If not, merges the change into the store's record where `three_way_merge` can, and otherwise
/// drops it. Fields that another writer has changed win. This host's remaining changes are kept,
/// because only this host knows the link's namespace and boot ID.
fn merge_change_into_store_if_missing(
    shared: &dyn Kv,
    change: &OfflineChange,
) -> Result<ReplayOutcome> {
    let stored = shared.get(&change.key)?;
    if stored.as_ref().map(|pair| &pair.value) == change.now.as_ref() {
        return Ok(ReplayOutcome::AlreadyStored);
    }

    if let Some(stored) = stored
        && let Some(merged) = three_way_merge(change, &stored.value)
    {
        let unchanged = Compare::mod_revision_equals(stored.key.clone(), stored.mod_revision);
        shared.txn(&Txn::when([unchanged]).then([Op::put(stored.key, merged)]))?;
    }
    Ok(ReplayOutcome::Conflict)
}

/// Returns the `stored` record with the fields that only this host changed merged in. Returns
/// `None` if the record was created or deleted offline, or cannot be merged.
pub(super) fn three_way_merge(change: &OfflineChange, stored: &[u8]) -> Option<Vec<u8>> {
    // An address has one owner, so two records of an address cannot be merged.
    if keys::parse_network_and_ip(&change.key).is_some() {
        return None;
    }

    let parse = |text: &[u8]| serde_json::from_slice::<Map<String, Value>>(text).ok();
    let before = parse(change.before.as_ref()?)?;
    let now = parse(change.now.as_ref()?)?;
    let mut merged = parse(stored)?;

    for field in before.keys().chain(now.keys()) {
        let old_value = before.get(field);
        let new_value = now.get(field);
        if old_value != new_value && merged.get(field) == old_value {
            match new_value {
                Some(new_value) => merged.insert(field.clone(), new_value.clone()),
                None => merged.remove(field),
            };
        }
    }
    serde_json::to_vec(&merged).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placeholder_is_deleted_even_if_the_store_has_changed_it() {
        let directory = tempfile::tempdir().unwrap();
        let shared = LocalKv::open(directory.path()).unwrap();
        for sandbox in [Some("/proc/7/ns/net"), None] {
            let record = serde_json::json!({
                "version": 1, "host": "h", "target": "web", "ifname": "eth0", "boot_id": "now", "kind": "bridge",
                "state": "active", "netns_cookie": 1, "link": "br0", "mac": "02:00:00:00:00:01", "mtu": 1500,
                "addresses": [], "sandbox": sandbox, "engine_network": {"name": "Docker network lan", "container": "4f"},
            });
            let before = Some(record.to_string().into_bytes());
            let now = None;
            let key = keys::attachment_key(&serde_json::from_value(record).unwrap());
            shared.txn(&Txn::unconditional([Op::put(key.clone(), "changed")])).unwrap();

            let changes = [OfflineChange { key, before, now }];
            write_offline_changes_to_shared_store(&shared, &changes, Vec::new()).unwrap();
            assert_eq!(shared.get(&changes[0].key).unwrap().is_some(), sandbox.is_some());
        }
    }

    #[test]
    fn a_pending_record_is_deleted_even_if_the_store_has_activated_it() {
        let directory = tempfile::tempdir().unwrap();
        let shared = LocalKv::open(directory.path()).unwrap();
        let record = |state, cookie| {
            serde_json::json!({
                "version": 1, "host": "h", "target": "web", "ifname": "eth0", "boot_id": "now", "kind": "bridge",
                "state": state, "netns_cookie": cookie, "link": "br0", "mac": "02:00:00:00:00:01", "mtu": 1500,
                "addresses": [],
            })
        };
        for (cookie, stays) in [(1, false), (2, true)] {
            let pending = record("pending", 1);
            let stored = record("active", cookie);
            let before = Some(pending.to_string().into_bytes());
            let now = None;
            let key = keys::attachment_key(&serde_json::from_value(pending).unwrap());
            shared.txn(&Txn::unconditional([Op::put(key.clone(), stored.to_string())])).unwrap();

            let changes = [OfflineChange { key, before, now }];
            write_offline_changes_to_shared_store(&shared, &changes, Vec::new()).unwrap();
            assert_eq!(shared.get(&changes[0].key).unwrap().is_some(), stays);
        }
    }

    fn merge_json(before: &str, now: &str, stored: &str) -> Option<String> {
        let change =
            OfflineChange { key: Vec::new(), before: Some(before.into()), now: Some(now.into()) };
        let merged = three_way_merge(&change, stored.as_bytes())?;
        Some(String::from_utf8(merged).unwrap())
    }

    #[test]
    fn what_somebody_else_changed_stays() {
        let before = r#"{"boot":"a","mtu":1500,"saved":1}"#;
        let now = r#"{"boot":"b","mtu":1300,"new":true}"#;
        let stored = r#"{"boot":"a","mtu":1400,"saved":1}"#;
        let expected = r#"{"boot":"b","mtu":1400,"new":true}"#;
        assert_eq!(merge_json(before, now, stored).as_deref(), Some(expected));
        assert_eq!(merge_json(before, now, "x"), None);
    }
}
