//! Writes the local copy's offline changes to the shared store, each only if the record still has its previous value.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::local_copy::{LocalStoreCopy, has_offline_changes, put_or_delete_op};
use super::offline::{PRE_OUTAGE_VALUE_PREFIX, build_pre_outage_value_entry, lock_local_copy};
use netpipe_base::Result;
use netpipe_registry::{Registry, attachment_list, host_records, keys};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, Kv, LocalKv, Op, Txn};

/// The maximum number of changes per transaction, leaving room for the client's own operations.
const MAX_CHANGES_PER_TXN: usize = MAX_TXN_OPS - 2;

/// A record that was changed while the shared store was unreachable.
pub(super) struct OfflineChange {
    pub key: Vec<u8>,
    pub before: Option<Vec<u8>>,
    pub now: Option<Vec<u8>>,
}

impl OfflineChange {
    fn unchanged_precondition(&self) -> Compare {
        match &self.before {
            Some(value) => Compare::value_equals(self.key.clone(), value.clone()),
            None => Compare::key_missing(self.key.clone()),
        }
    }
}

impl LocalStoreCopy {
    /// Replays the offline changes to the shared store. Returns the number of conflicts, or none if
    /// there was nothing to replay.
    pub(super) fn replay_offline_changes(&self, shared: &dyn Kv) -> Result<Option<usize>> {
        let Some((kv, _)) = self.open()?.filter(|(kv, _)| has_offline_changes(kv)) else {
            return Ok(None);
        };
        let _lock = lock_local_copy(&self.state_dir)?;
        let mut refused = 0;
        let registry =
            Registry::new(shared, "").with_freed_address_tracking(self.source.fabric.is_some());
        for changes in read_offline_changes(&kv)?
            .values()
            .flat_map(|all| all.chunks(MAX_CHANGES_PER_TXN))
        {
            if !replay_offline_changes_in_one_txn(
                shared,
                changes,
                build_freed_address_record_ops(&registry, changes)?,
            )? {
                refused += 1;
            }
            let notes = changes
                .iter()
                .map(|change| Op::delete(build_pre_outage_value_entry(&change.key, None).0));
            kv.txn_unsynced(&Txn::unconditional(notes))?;
        }
        Ok(Some(refused))
    }
}

/// The changes, grouped by the record that they belong to.
fn read_offline_changes(kv: &LocalKv) -> Result<BTreeMap<Vec<u8>, Vec<OfflineChange>>> {
    let mut all: BTreeMap<_, Vec<OfflineChange>> = BTreeMap::new();
    for pair in kv.get_prefix(PRE_OUTAGE_VALUE_PREFIX)? {
        let key = pair.key[PRE_OUTAGE_VALUE_PREFIX.len()..].to_vec();
        let before = pair.value.strip_prefix(b"=").map(<[u8]>::to_vec);
        let now = kv.get(&key)?.map(|pair| pair.value);
        let known = before.as_ref().or(now.as_ref());
        let whole =
            host_records::owning_attachment_or_link_key(&key, known.map_or(&[], Vec::as_slice));
        let changed = OfflineChange { key, before, now };
        all.entry(whole).or_default().push(changed);
    }
    Ok(all)
}

/// The operations that note the addresses which an attachment has given up or passed on during the outage.
fn build_freed_address_record_ops(
    registry: &Registry<'_>,
    changes: &[OfflineChange],
) -> Result<Vec<Op>> {
    let changed = changes.iter().filter(|it| it.before != it.now);
    let attachments = changes
        .iter()
        .filter(|it| keys::parse_attachment_id(&it.key).is_some());
    let mut before = attachments
        .filter_map(|it| attachment_list::decode_attachment(&it.key, it.before.as_ref()?).ok());
    let notes = before
        .next()
        .map(|record| registry.freed_address_put_ops(&record, changed.map(|it| &it.key)));
    notes.unwrap_or_else(|| Ok(Vec::new()))
}

/// Applies changes to the shared store atomically, with the `notes` that fit. Returns whether it has them now.
fn replay_offline_changes_in_one_txn(
    shared: &dyn Kv,
    changes: &[OfflineChange],
    notes: Vec<Op>,
) -> Result<bool> {
    let real = || changes.iter().filter(|change| change.before != change.now);
    if real().next().is_none() {
        return Ok(true);
    }
    // Docker never uses an endpoint's placeholder again, so it goes even if its health has changed in the store.
    let before =
        |it: &OfflineChange| attachment_list::decode_attachment(&it.key, it.before.as_ref()?).ok();
    let is_placeholder = |it| before(it).is_some_and(|it| it.awaits_engine_move());
    // The outage may have lost only the answer to a record's activation.
    let was_activated = |it: &OfflineChange| {
        let pending = before(it).filter(|it| it.is_unfinished() && !it.detaching)?;
        let stored = shared.get(&it.key).ok()??;
        Some(
            attachment_list::decode_attachment(&it.key, &stored.value).ok()? == pending.to_active(),
        )
    };
    let goes_anyway = |it| is_placeholder(it) || was_activated(it) == Some(true);
    let compared = real().filter(|it| it.now.is_some() || !goes_anyway(*it));
    let txn = Txn::when(compared.map(OfflineChange::unchanged_precondition));
    let ops = real().map(|change| put_or_delete_op(&change.key, change.now.as_deref()));
    if shared
        .txn(&txn.then(ops.chain(notes.clone()).take(MAX_CHANGES_PER_TXN)))?
        .succeeded
    {
        return Ok(true);
    }
    for note in notes {
        shared.txn(&Txn::unconditional([note]))?;
    }
    let mut are_replayed = true;
    for change in real() {
        are_replayed &= confirm_replayed_or_merge(shared, change)?;
    }
    Ok(are_replayed)
}

/// Whether the shared store already has a change, because a process died after replaying it. If
/// someone else changed the record, their change wins and only the other fields are merged: only
/// this host knows the link's namespace and boot.
fn confirm_replayed_or_merge(shared: &dyn Kv, change: &OfflineChange) -> Result<bool> {
    let theirs = shared.get(&change.key)?;
    if theirs.as_ref().map(|pair| &pair.value) == change.now.as_ref() {
        return Ok(true);
    }
    if let Some(theirs) = theirs
        && let Some(both) = three_way_merge(change, &theirs.value)
    {
        let same = Compare::mod_revision_equals(theirs.key.clone(), theirs.mod_revision);
        shared.txn(&Txn::when([same]).then([Op::put(theirs.key, both)]))?;
    }
    Ok(false)
}

/// Their record with the fields that only this host changed; none if it was created or deleted.
pub(super) fn three_way_merge(change: &OfflineChange, theirs: &[u8]) -> Option<Vec<u8>> {
    // An address has one holder: two records of it cannot be merged.
    if keys::parse_network_and_ip(&change.key).is_some() {
        return None;
    }
    let read = |text: &[u8]| serde_json::from_slice::<Map<String, Value>>(text).ok();
    let before = read(change.before.as_ref()?)?;
    let now = read(change.now.as_ref()?)?;
    let mut both = read(theirs)?;
    for name in before.keys().chain(now.keys()) {
        let old = before.get(name);
        let new = now.get(name);
        if old != new && both.get(name) == old {
            match new {
                Some(new) => both.insert(name.clone(), new.clone()),
                None => both.remove(name),
            };
        }
    }
    serde_json::to_vec(&both).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placeholder_goes_even_if_the_store_has_changed_it() {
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
            shared
                .txn(&Txn::unconditional([Op::put(key.clone(), "changed")]))
                .unwrap();
            let changes = [OfflineChange { key, before, now }];
            replay_offline_changes_in_one_txn(&shared, &changes, Vec::new()).unwrap();
            assert_eq!(
                shared.get(&changes[0].key).unwrap().is_some(),
                sandbox.is_some()
            );
        }
    }

    #[test]
    fn a_record_goes_even_if_the_store_has_activated_it() {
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
            shared
                .txn(&Txn::unconditional([Op::put(
                    key.clone(),
                    stored.to_string(),
                )]))
                .unwrap();
            let changes = [OfflineChange { key, before, now }];
            replay_offline_changes_in_one_txn(&shared, &changes, Vec::new()).unwrap();
            assert_eq!(shared.get(&changes[0].key).unwrap().is_some(), stays);
        }
    }

    fn merge_json(before: &str, now: &str, theirs: &str) -> Option<String> {
        let changed = OfflineChange {
            key: Vec::new(),
            before: Some(before.into()),
            now: Some(now.into()),
        };
        let both = three_way_merge(&changed, theirs.as_bytes())?;
        Some(String::from_utf8(both).unwrap())
    }

    #[test]
    fn what_somebody_else_changed_stays() {
        let before = r#"{"boot":"a","mtu":1500,"saved":1}"#;
        let now = r#"{"boot":"b","mtu":1300,"new":true}"#;
        let theirs = r#"{"boot":"a","mtu":1400,"saved":1}"#;
        let want = r#"{"boot":"b","mtu":1400,"new":true}"#;
        assert_eq!(merge_json(before, now, theirs).as_deref(), Some(want));
        assert_eq!(merge_json(before, now, "x"), None);
    }
}
