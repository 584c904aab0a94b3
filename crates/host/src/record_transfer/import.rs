//! Writes a host's records into another store, and undoes the writes after a failure.

use std::collections::BTreeMap;

use super::merge::plan_merge;
use netpipe_base::{Error, Result};
use netpipe_registry::host_records::{self, KeyValueMap};
use netpipe_registry::{MAX_CAS_ATTEMPTS, keys, prefix_unchanged_since_guard};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Kv, Op, RangeRequest, Revision, Txn, prefix_range_end};

/// Maps each key to its last modification revision and its value.
type VersionedKeyValues = BTreeMap<Vec<u8>, (Revision, Vec<u8>)>;

/// The keys that an import has changed, with their previous values.
#[derive(Default)]
pub struct ImportUndoLog {
    /// Each changed key, in the order of the changes, with its previous value. `None` for a new
    /// key.
    before: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// For each overwritten record that other hosts also write, the revision of the import's write.
    shared_write_revisions: BTreeMap<Vec<u8>, Revision>,
}

impl ImportUndoLog {
    /// Returns whether the import has created at least one key, and has changed no existing key.
    pub fn has_only_new_keys(&self) -> bool {
        !self.before.is_empty() && self.before.iter().all(|(_, value)| value.is_none())
    }

    /// Deletes a key and logs its value, unless the key has changed since it was read.
    pub(crate) fn delete_key(&mut self, kv: &dyn Kv, pair: &KeyValue) -> Result<()> {
        let unchanged = Txn::when([Compare::mod_revision_equals(
            pair.key.clone(),
            pair.mod_revision,
        )]);
        let response = kv.txn_unsynced(&unchanged.then([Op::delete(pair.key.clone())]))?;
        if response.succeeded {
            self.before
                .push((pair.key.clone(), Some(pair.value.clone())));
        }
        Ok(())
    }

    /// Logs that the import has replaced `before` under `key`, at `revision`.
    fn log_write(&mut self, key: &[u8], before: Option<Vec<u8>>, revision: Revision) {
        let is_shared = keys::parse_network_name(key).is_some() || key == keys::fabric_ports_key();
        if is_shared && before.is_some() {
            self.shared_write_revisions.insert(key.to_vec(), revision);
        }
        self.before.push((key.to_vec(), before));
    }

    /// Restores the logged values, the newest first. Skips a network or shared record that another
    /// host has used or changed since.
    pub fn undo(&self, kv: &dyn Kv) -> Result<()> {
        for (key, value) in self.before.iter().rev() {
            let op = match value {
                Some(value) => Op::put(key.clone(), value.clone()),
                None => Op::delete(key.clone()),
            };

            let mut guards = Vec::new();
            // Delete a newly imported network only if it has no addresses: another host may use it
            // by now.
            if value.is_none()
                && let Some(name) = keys::parse_network_name(key)
            {
                let prefix = keys::network_addresses_prefix(&name);
                guards.push(
                    Compare::key_missing(prefix.clone()).with_range_end(prefix_range_end(&prefix)),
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

/// Reads the records of the destination store that [`plan_merge`] needs.
pub fn read_destination_records(kv: &dyn Kv, host_records: &KeyValueMap) -> Result<KeyValueMap> {
    let (_, stored) = read_destination_with_revisions(kv, host_records)?;
    Ok(stored
        .into_iter()
        .map(|(key, (_, value))| (key, value))
        .collect())
}

/// Reads all networks and the keys in `host_records` from the destination. Also returns the
/// revision at which the networks were read.
fn read_destination_with_revisions(
    kv: &dyn Kv,
    host_records: &KeyValueMap,
) -> Result<(Revision, VersionedKeyValues)> {
    let networks = kv.range(&RangeRequest::for_prefix(keys::networks_prefix()))?;
    let existing =
        host_records::get_given_keys_in_batches(kv, &Vec::from_iter(host_records.keys().cloned()))?;
    let stored = existing
        .into_iter()
        .chain(networks.kvs)
        .map(|pair| (pair.key, (pair.mod_revision, pair.value)))
        .collect();
    Ok((networks.revision, stored))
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
    'again: for _ in 0..MAX_CAS_ATTEMPTS {
        let (mut revision, stored) = read_destination_with_revisions(kv, host_records)?;
        let stored_values: KeyValueMap = stored
            .iter()
            .map(|(key, (_, value))| (key.clone(), value.clone()))
            .collect();
        let mut writes =
            Vec::from_iter(plan_merge(host, host_records, &stored_values, destination)?);
        writes.sort_by_key(|(key, _)| !key.starts_with(&keys::networks_prefix()));

        let batches =
            netpipe_store::split_into_txn_batches(&writes, MAX_TXN_OPS / 2, |(_, value)| {
                value.len()
            });
        for batch in batches {
            let response = kv.txn(&build_batch_txn(batch, &stored, revision))?;
            if !response.succeeded {
                continue 'again;
            }

            revision = response.revision;
            for (key, _) in batch {
                log.log_write(key, stored_values.get(key).cloned(), revision);
            }
        }
        return Ok(());
    }
    Err(Error::failed("other hosts keep changing the store").with_hint("try again"))
}

/// Builds the transaction that writes `batch`. It succeeds only if the batch's keys are still as in
/// `stored`, and no network has changed since `networks_revision`.
fn build_batch_txn(
    batch: &[(Vec<u8>, Vec<u8>)],
    stored: &VersionedKeyValues,
    networks_revision: Revision,
) -> Txn {
    let mut guards = Vec::new();
    for (key, _) in batch {
        // Do not compare the revisions of index entries: renumbering a tenant may have given them
        // new keys, which were not read.
        if !keys::is_index_key(key) {
            let read_revision = stored.get(key).map_or(0, |(revision, _)| *revision);
            guards.push(Compare::mod_revision_equals(key.clone(), read_revision));
        }
    }
    guards.push(prefix_unchanged_since_guard(
        keys::networks_prefix(),
        networks_revision,
    ));

    let puts = batch
        .iter()
        .cloned()
        .map(|(key, value)| Op::put(key, value));
    Txn::when(guards).then(puts)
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

        assert_eq!(
            kv.get(&quiet).unwrap().unwrap().value,
            encode_network("first")
        );
        assert_eq!(
            kv.get(&busy).unwrap().unwrap().value,
            encode_network("later")
        );
    }
}
