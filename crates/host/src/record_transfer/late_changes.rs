//! Repeats in the new store what commands have changed in the former one while the host moved.

use std::collections::BTreeSet;

use super::departure::hash_record_without_store_specific_fields;
use super::import::{ImportUndoLog, import_records, read_destination_records};
use super::in_use::{self, KeySet};
use super::leftovers::{HostIndependentRecords, read_records_using_networks_or_services};
use super::merge::plan_merge;
use netpipe_base::Result;
use netpipe_registry::host_records::{KeyValueMap, get_given_keys_in_batches};
use netpipe_registry::keys;
use netpipe_store::{Kv, RangeRequest, Revision};

const STORE_LABEL: &str = "the new store";

/// The records that a host takes along, as read before and after their import.
pub struct RecordChangesDuringStoreMove<'a> {
    pub host: &'a str,
    pub before: &'a KeyValueMap,
    pub after: &'a KeyValueMap,
    /// The former store's networks, addresses and services. Such a record is not deleted, even if
    /// the host would no longer take it along.
    pub still_stored: &'a BTreeSet<Vec<u8>>,
    /// The new store's revision after the import. What was written there later is newer than both.
    pub import_revision: Revision,
}

impl RecordChangesDuringStoreMove<'_> {
    pub fn apply(&self, kv: &dyn Kv, log: &mut ImportUndoLog) -> Result<()> {
        if self.before == self.after {
            return Ok(());
        }
        let networks = read_destination_records(kv, &KeyValueMap::new())?;
        self.delete_records(kv, &networks, log)?;

        let mut records = self.after.clone();
        records.retain(|key, value| self.before.get(key) != Some(value));
        // Include the networks again, so that the records get the right number if their tenant was
        // renumbered.
        let mut needed_networks = KeySet::from_iter(networks.into_keys());
        for (key, value) in &records {
            needed_networks.extend(in_use::find_network_of_address(key, value));
        }
        for key in needed_networks {
            if let Some(value) = self.after.get(&key) {
                records.insert(key, value.clone());
            }
        }
        import_records(kv, self.host, &records, STORE_LABEL, log)
    }

    fn delete_records(
        &self,
        kv: &dyn Kv,
        networks: &KeyValueMap,
        log: &mut ImportUndoLog,
    ) -> Result<()> {
        let mut doomed = KeySet::new();
        for pair in get_given_keys_in_batches(kv, &self.list_deleted_keys(networks)?)? {
            let is_own = !in_use::is_host_independent_record_key(&pair.key)
                || in_use::belongs_only_to_host(&pair.key, &pair.value, self.host);
            if pair.mod_revision > self.import_revision {
                continue;
            }
            if is_own {
                log.delete_key(kv, &pair)?;
            } else if !in_use::has_owner(&pair.key, &pair.value) {
                doomed.insert(pair.key);
            }
        }
        if doomed.is_empty() {
            return Ok(());
        }

        let common = HostIndependentRecords::read(kv)?;
        in_use::exclude_used_records_from_deletion(
            &mut doomed,
            &common.to_map(),
            &read_records_using_networks_or_services(kv)?,
        );
        for pair in common.pairs.iter().filter(|pair| doomed.contains(&pair.key)) {
            log.delete_key_unless_changed_or_newly_used(kv, pair, common.revision)?;
        }
        Ok(())
    }

    /// Lists the keys that the deleted or redefined records have in the new store.
    fn list_deleted_keys(&self, networks: &KeyValueMap) -> Result<Vec<Vec<u8>>> {
        let mut deleted_keys = Vec::new();
        let mut host_records = KeyValueMap::new();
        for (key, value) in self.before {
            let is_network = keys::parse_network_name(key).is_some();
            let is_deleted = match self.after.get(key) {
                Some(later) => {
                    is_network
                        && hash_record_without_store_specific_fields(key, later)
                            != hash_record_without_store_specific_fields(key, value)
                }
                None => !self.still_stored.contains(key) || in_use::has_owner(key, value),
            };

            let is_common = in_use::is_host_independent_record_key(key);
            if is_deleted && is_common {
                deleted_keys.push(key.clone());
            }
            if (is_deleted && !is_common) || (is_network && networks.contains_key(key)) {
                host_records.insert(key.clone(), value.clone());
            }
        }

        // The import may have renumbered a tenant, whose number is in some keys.
        let renumbered = plan_merge(self.host, &host_records, networks, STORE_LABEL)?;
        deleted_keys.extend(
            renumbered.into_keys().filter(|key| !in_use::is_host_independent_record_key(key)),
        );
        Ok(deleted_keys)
    }
}

pub fn read_store_revision(kv: &dyn Kv) -> Result<Revision> {
    let any_key = keys::fabric_settings_key();
    Ok(kv.range(&RangeRequest::for_key(any_key))?.revision)
}
