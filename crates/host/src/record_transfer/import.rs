//! Writes a host's records into another store, and takes them out again after a failure.

use std::collections::BTreeMap;

use super::merge::plan_merge;
use netpipe_base::{Error, Result};
use netpipe_registry::host_records::{self, KeyValueMap};
use netpipe_registry::{MAX_CAS_ATTEMPTS, keys, prefix_unchanged_since_guard};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Kv, Op, RangeRequest, Revision, Txn, prefix_range_end};

type VersionedKeyValues = BTreeMap<Vec<u8>, (Revision, Vec<u8>)>;

/// The keys that an import has changed, with their previous values.
#[derive(Default)]
pub struct ImportUndoLog {
    before: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// The revisions at which it has overwritten records that other hosts write too.
    merged: BTreeMap<Vec<u8>, Revision>,
}

impl ImportUndoLog {
    pub fn has_only_new_keys(&self) -> bool {
        !self.before.is_empty() && self.before.iter().all(|(_, value)| value.is_none())
    }

    /// Deletes a key unless it has changed since it was read.
    pub(crate) fn delete_key(&mut self, kv: &dyn Kv, pair: &KeyValue) -> Result<()> {
        let unchanged = Txn::when([Compare::mod_revision_equals(
            pair.key.clone(),
            pair.mod_revision,
        )]);
        if kv
            .txn_unsynced(&unchanged.then([Op::delete(pair.key.clone())]))?
            .succeeded
        {
            self.before
                .push((pair.key.clone(), Some(pair.value.clone())));
        }
        Ok(())
    }

    pub fn undo(&self, kv: &dyn Kv) -> Result<()> {
        for (key, value) in self.before.iter().rev() {
            let op = value.as_ref().map_or_else(
                || Op::delete(key.clone()),
                |value| Op::put(key.clone(), value.clone()),
            );
            // Another host may have an address in a new network by now.
            let network = keys::parse_network_name(key).filter(|_| value.is_none());
            let unused = network.map(|name| keys::network_addresses_prefix(&name));
            let unused = unused.map(|prefix| {
                Compare::key_missing(prefix.clone()).with_range_end(prefix_range_end(&prefix))
            });
            // The previous value would erase what another host has changed since.
            let unchanged = self
                .merged
                .get(key)
                .map(|revision| Compare::mod_revision_equals(key.clone(), *revision));
            kv.txn(&Txn::when(unused.into_iter().chain(unchanged)).then([op]))?;
        }
        Ok(())
    }
}

/// What [`plan_merge`] needs to know of the destination.
pub fn read_destination_records(kv: &dyn Kv, own: &KeyValueMap) -> Result<KeyValueMap> {
    let (_, stored) = read_destination_with_revisions(kv, own)?;
    Ok(stored
        .into_iter()
        .map(|(key, (_, value))| (key, value))
        .collect())
}

/// Reads all networks and the keys in `own`. Also returns the revision at which the networks were read.
fn read_destination_with_revisions(
    kv: &dyn Kv,
    own: &KeyValueMap,
) -> Result<(Revision, VersionedKeyValues)> {
    let networks = kv.range(&RangeRequest::for_prefix(keys::networks_prefix()))?;
    let own = host_records::get_given_keys_in_batches(kv, &Vec::from_iter(own.keys().cloned()))?;
    let all = own.into_iter().chain(networks.kvs);
    let all = all.map(|pair| (pair.key, (pair.mod_revision, pair.value)));
    Ok((networks.revision, all.collect()))
}

/// Writes the host's records in batches, networks first. A batch succeeds only if the inputs of the merge have
/// not changed.
pub fn import_records(
    kv: &dyn Kv,
    host: &str,
    own: &KeyValueMap,
    place: &str,
    log: &mut ImportUndoLog,
) -> Result<()> {
    'again: for _ in 0..MAX_CAS_ATTEMPTS {
        let (mut revision, stored) = read_destination_with_revisions(kv, own)?;
        let values = stored
            .iter()
            .map(|(key, (_, value))| (key.clone(), value.clone()));
        let mut all = Vec::from_iter(plan_merge(host, own, &values.collect(), place)?);
        all.sort_by_key(|(key, _)| !key.starts_with(&keys::networks_prefix()));
        for part in
            netpipe_store::split_into_txn_batches(&all, MAX_TXN_OPS / 2, |(_, value)| value.len())
        {
            // Renumbering may give an index entry a new key, which was not read.
            let read = part.iter().filter(|(key, _)| !keys::is_index_key(key));
            let as_read = read.map(|(key, _)| {
                Compare::mod_revision_equals(
                    key.clone(),
                    stored.get(key).map_or(0, |entry| entry.0),
                )
            });
            let txn = Txn::when(as_read.chain([prefix_unchanged_since_guard(
                keys::networks_prefix(),
                revision,
            )]));
            let puts = part.iter().cloned().map(|(key, value)| Op::put(key, value));
            let done = kv.txn(&txn.then(puts))?;
            if !done.succeeded {
                continue 'again;
            }
            revision = done.revision;
            for (key, _) in part {
                let before = stored.get(key).map(|entry| entry.1.clone());
                let is_shared =
                    keys::parse_network_name(key).is_some() || *key == keys::fabric_ports_key();
                if is_shared && before.is_some() {
                    log.merged.insert(key.clone(), revision);
                }
                log.before.push((key.clone(), before));
            }
        }
        return Ok(());
    }
    Err(Error::failed("other hosts keep changing the store").with_hint("try again"))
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
        let [quiet, busy] = ["quiet", "busy"].map(|it| keys::network_key(&it.parse().unwrap()));
        let mut own = KeyValueMap::new();
        for key in [&quiet, &busy] {
            kv.put(key, &encode_network("first")).unwrap();
            own.insert(key.clone(), encode_network("own"));
        }

        let mut log = ImportUndoLog::default();
        import_records(&kv, "h", &own, "the store", &mut log).unwrap();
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
