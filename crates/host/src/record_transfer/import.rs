//! Copies a host's records into another store, and takes them out again if the move fails.
//!
//! `merge::plan_merge` decides what to write to the *destination*. The records may not fit into one
//! transaction, so each write is noted in an `ImportUndoLog`. Other hosts keep using the
//! destination meanwhile, so each batch is written on the condition that nothing relevant has
//! changed since it was read, and the undo spares a network that another host has begun to use.

use std::collections::{BTreeMap, BTreeSet};

use super::merge::plan_merge;
use netpipe_base::{Error, Result};
use netpipe_registry::host_records::{self, KeyValueMap};
use netpipe_registry::record::NetworkRecord;
use netpipe_registry::vlan_user::VlanUser;
use netpipe_registry::{MAX_CAS_ATTEMPTS, keys, prefix_unchanged_since_guard};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Kv, Op, RangeRequest, Revision, Txn, prefix_range_end};

/// The modification revision that the store reports for a key that does not exist.
const MISSING_KEY_REVISION: Revision = 0;

/// The maximum number of records in one transaction. A record may need a comparison as well as a write.
const MAX_BATCH_RECORDS: usize = MAX_TXN_OPS / 2;

struct DestinationSnapshot {
    values: KeyValueMap,
    /// The revision at which each key was last modified.
    mod_revisions: BTreeMap<Vec<u8>, Revision>,
    /// The store's revision when the networks were read.
    networks_revision: Revision,
}

struct UndoEntry {
    key: Vec<u8>,
    /// `None` for a new key.
    previous_value: Option<Vec<u8>>,
}

#[derive(Default)]
pub struct ImportUndoLog {
    entries: Vec<UndoEntry>,
    /// For each overwritten record that other hosts also write, the revision of the import's write.
    shared_write_revisions: BTreeMap<Vec<u8>, Revision>,
}

impl ImportUndoLog {
    /// Returns whether the import has created at least one key, and has changed no existing key.
    pub fn has_only_new_keys(&self) -> bool {
        !self.entries.is_empty() && self.entries.iter().all(|entry| entry.previous_value.is_none())
    }

    /// Deletes a key and logs its value, unless the key has changed since it was read.
    pub(crate) fn delete_key(&mut self, kv: &dyn Kv, pair: &KeyValue) -> Result<()> {
        self.delete_key_if(kv, pair, Vec::new())
    }

    /// Like `delete_key`, but also spares a network that has got an address after `revision`.
    pub(crate) fn delete_key_unless_changed_or_newly_used(
        &mut self,
        kv: &dyn Kv,
        pair: &KeyValue,
        revision: Revision,
    ) -> Result<()> {
        let guard = keys::parse_network_name(&pair.key).map(|name| {
            prefix_unchanged_since_guard(keys::network_addresses_key_prefix(&name), revision)
        });
        self.delete_key_if(kv, pair, Vec::from_iter(guard))
    }

    fn delete_key_if(
        &mut self,
        kv: &dyn Kv,
        pair: &KeyValue,
        mut guards: Vec<Compare>,
    ) -> Result<()> {
        guards.push(Compare::mod_revision_equals(pair.key.clone(), pair.mod_revision));
        let unchanged = Txn::when(guards);
        let response = kv.txn_unsynced(&unchanged.then([Op::delete(pair.key.clone())]))?;
        if response.succeeded {
            self.entries.push(UndoEntry {
                key: pair.key.clone(),
                previous_value: Some(pair.value.clone()),
            });
        }
        Ok(())
    }

    fn add_write_to_undo_log(&mut self, key: &[u8], before: Option<Vec<u8>>, revision: Revision) {
        // Networks and the list of ports that all hosts publish are written by other hosts too, so
        // the undo must be able to tell whether they have changed since.
        let is_shared = keys::parse_network_name(key).is_some() || key == keys::fabric_ports_key();
        if is_shared && before.is_some() {
            self.shared_write_revisions.insert(key.to_vec(), revision);
        }
        self.entries.push(UndoEntry { key: key.to_vec(), previous_value: before });
    }

    /// Restores the logged values, the newest first. Skips a network or shared record that another
    /// host has used or changed since.
    pub fn undo(&self, kv: &dyn Kv) -> Result<()> {
        for UndoEntry { key, previous_value } in self.entries.iter().rev() {
            let op = match previous_value {
                Some(value) => Op::put(key.clone(), value.clone()),
                None => Op::delete(key.clone()),
            };

            let mut guards = Vec::new();
            // Delete a newly imported network only if it has no addresses: another host may use it
            // by now.
            if previous_value.is_none()
                && let Some(name) = keys::parse_network_name(key)
            {
                let prefix = keys::network_addresses_key_prefix(&name);
                guards.push(
                    Compare::key_missing_txn_guard(prefix.clone())
                        .with_range_end(prefix_range_end(&prefix)),
                );
            }
            // Restore a shared record only if it is unchanged, or the previous value would erase
            // another host's update.
            if let Some(revision) = self.shared_write_revisions.get(key) {
                guards.push(Compare::mod_revision_equals(key.clone(), *revision));
            }
            kv.txn(&Txn::when(guards).then([op]))?;
        }
        Ok(())
    }
}

/// Merges the host's records into the store and writes them in batches, networks first. If a
/// batch's keys or any network have changed since they were read, the merge is repeated.
/// `destination` describes the store in error messages.
pub fn import_records(
    kv: &dyn Kv,
    host: &str,
    host_records: &KeyValueMap,
    destination: &str,
    log: &mut ImportUndoLog,
) -> Result<()> {
    for _ in 0..MAX_CAS_ATTEMPTS {
        let stored = read_destination(kv, host_records)?;
        let writes = plan_merge(host, host_records, &stored.values, destination)?;
        let is_complete = write_in_batches(kv, writes, &stored, log)?;
        if is_complete {
            return Ok(());
        }
    }
    Err(Error::failed("other hosts keep changing the store").with_hint("try again"))
}

/// Writes and logs `writes`, networks first. Stops and returns false if the store no longer matches
/// `stored`.
fn write_in_batches(
    kv: &dyn Kv,
    writes: KeyValueMap,
    stored: &DestinationSnapshot,
    log: &mut ImportUndoLog,
) -> Result<bool> {
    let (network_writes, other_writes): (Vec<_>, Vec<_>) =
        writes.into_iter().partition(|(key, _)| key.starts_with(&keys::networks_prefix()));
    let ordered_writes = Vec::from_iter(network_writes.into_iter().chain(other_writes));
    let batches =
        netpipe_store::split_into_txn_batches(&ordered_writes, MAX_BATCH_RECORDS, |(_, value)| {
            value.len()
        });

    let mut networks_revision = stored.networks_revision;
    for batch in batches {
        let response = kv.txn(&build_batch_txn(batch, stored, networks_revision))?;
        if !response.succeeded {
            return Ok(false);
        }

        // The next batch must not mistake this batch's networks for another host's change.
        networks_revision = response.revision;
        for (key, _) in batch {
            log.add_write_to_undo_log(key, stored.values.get(key).cloned(), response.revision);
        }
    }
    Ok(true)
}

/// Builds the transaction that writes `batch`. It succeeds only if the batch's keys, apart from
/// index entries, are still as in `stored`, and no network has changed since `networks_revision`.
fn build_batch_txn(
    batch: &[(Vec<u8>, Vec<u8>)],
    stored: &DestinationSnapshot,
    networks_revision: Revision,
) -> Txn {
    let mut guards = Vec::new();
    for (key, _) in batch {
        // Do not compare the revisions of index entries, which only point to records. Their keys
        // may contain a tenant's number, so if the merge has given the tenant a new number, they
        // were not read.
        if !keys::is_index_key(key) {
            let read_revision =
                stored.mod_revisions.get(key).copied().unwrap_or(MISSING_KEY_REVISION);
            guards.push(Compare::mod_revision_equals(key.clone(), read_revision));
        }
    }
    guards.push(prefix_unchanged_since_guard(keys::networks_prefix(), networks_revision));

    let puts = batch.iter().cloned().map(|(key, value)| Op::put(key, value));
    Txn::when(guards).then(puts)
}

pub fn read_destination_records(kv: &dyn Kv, host_records: &KeyValueMap) -> Result<KeyValueMap> {
    Ok(read_destination(kv, host_records)?.values)
}

/// Reads all networks, the keys in `imported`, and the users of a new network's VLAN.
fn read_destination(kv: &dyn Kv, imported: &KeyValueMap) -> Result<DestinationSnapshot> {
    let networks = kv.range(&RangeRequest::for_prefix(keys::networks_prefix()))?;
    let existing =
        host_records::get_given_keys_in_batches(kv, &Vec::from_iter(imported.keys().cloned()))?;

    let mut snapshot = DestinationSnapshot {
        values: KeyValueMap::new(),
        mod_revisions: BTreeMap::new(),
        networks_revision: networks.revision,
    };
    for pair in existing.into_iter().chain(networks.kvs) {
        snapshot.mod_revisions.insert(pair.key.clone(), pair.mod_revision);
        snapshot.values.insert(pair.key, pair.value);
    }

    let user_prefixes: BTreeSet<_> = imported
        .iter()
        .filter(|(key, _)| !snapshot.values.contains_key(*key))
        .filter_map(|(key, value)| NetworkRecord::from_key_value(key, value))
        .flat_map(|(_, record)| VlanUser::key_prefixes_of_possible_vlan_users(&record.spec))
        .collect();
    for prefix in user_prefixes {
        for pair in kv.get_prefix(&prefix)? {
            snapshot.values.entry(pair.key).or_insert(pair.value);
        }
    }
    Ok(snapshot)
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_store::LocalKv;

    fn encode_network(user: &str) -> Vec<u8> {
        format!(r#"{{"version":1,"subnets":[],"gateways":[],"ranges":[],"exclude":[],"users":["{user}"]}}"#).into()
    }

    #[test]
    fn an_undo_spares_what_another_host_has_changed_since() {
        let directory = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(directory.path()).unwrap();
        let [quiet, busy] = ["quiet", "busy"].map(|name| keys::network_key(&name.parse().unwrap()));
        let mut host_records = KeyValueMap::new();
        for key in [&quiet, &busy] {
            kv.put(key, &encode_network("first")).unwrap();
            host_records.insert(key.clone(), encode_network("own"));
        }

        let mut log = ImportUndoLog::default();
        import_records(&kv, "h", &host_records, "the store", &mut log).unwrap();
        kv.put(&busy, &encode_network("later")).unwrap();
        log.undo(&kv).unwrap();

        assert_eq!(kv.get(&quiet).unwrap().unwrap().value, encode_network("first"));
        assert_eq!(kv.get(&busy).unwrap().unwrap().value, encode_network("later"));
    }
}
