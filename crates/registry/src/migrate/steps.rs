//! The numbered steps. Each covers the records of all hosts, because other hosts may be idle.
//!
//! A step may be killed, repeated, or run by several hosts at once, and 0.7.0 must read its result.

use std::collections::HashSet;

use crate::host_address::ips_in_bridge_port_or_tunnel_record;
use crate::host_records::{self, KeyValueMap};
use crate::keys;
use crate::record::encode;
use netpipe_base::Result;
use netpipe_store::{Compare, KeyValue, Kv, Op, RangeRequest, Txn};

/// Step N has the index N - 1. Markers count the finished steps, so only append to this list.
pub(super) const STEPS: &[MigrationStep] = &[MigrationStep {
    prefixes: &[
        keys::all_bridges_prefix,
        keys::all_nic_ports_prefix,
        keys::every_host_tunnels_prefix,
    ],
    plan_writes: plan_entries_for_host_link_addresses,
}];

pub(super) struct MigrationStep {
    /// The prefixes of the records that the step looks at.
    prefixes: &'static [fn() -> Vec<u8>],
    /// Returns the keys that must exist for one record, with the values for missing ones.
    plan_writes: fn(&KeyValue) -> Result<KeyValueMap>,
}

impl MigrationStep {
    pub(super) fn run_in_store(&self, kv: &dyn Kv) -> Result<()> {
        let requests = self.prefixes.iter().map(|prefix| RangeRequest::for_prefix(prefix()));
        let (_, ranges) = host_records::read_ranges_atomically(kv, requests)?;

        let mut writes = Vec::new();
        for record in ranges.iter().flat_map(|range| &range.kvs) {
            let planned = (self.plan_writes)(record)?;
            writes.extend(planned.into_iter().map(|(key, value)| (key, value, record)));
        }

        let planned_keys = Vec::from_iter(writes.iter().map(|(key, ..)| key.clone()));
        let stored_keys: HashSet<_> = host_records::get_given_keys_in_batches(kv, &planned_keys)?
            .into_iter()
            .map(|pair| pair.key)
            .collect();
        for (key, value, record) in writes {
            if stored_keys.contains(&key) {
                continue;
            }
            // If the record has changed meanwhile, what was planned from it is outdated.
            let unchanged = Compare::mod_revision_equals(record.key.clone(), record.mod_revision);
            kv.txn(&Txn::when([unchanged]).then([Op::put(key, value)]))?;
        }
        Ok(())
    }

    pub(super) fn apply_step_to_in_memory_records(&self, records: &mut KeyValueMap) -> Result<()> {
        let prefixes = Vec::from_iter(self.prefixes.iter().map(|prefix| prefix()));
        let mut writes = KeyValueMap::new();
        for (key, value) in records.iter() {
            if prefixes.iter().any(|prefix| key.starts_with(prefix)) {
                writes.extend((self.plan_writes)(&KeyValue {
                    key: key.clone(),
                    value: value.clone(),
                    ..KeyValue::default()
                })?);
            }
        }
        records.extend(writes);
        Ok(())
    }
}

/// Step 1: before 0.2.0, the addresses of bridges, ports and tunnels had no entries, and would look
/// free. Every owner keeps its address, and `check` reports a conflict.
fn plan_entries_for_host_link_addresses(record: &KeyValue) -> Result<KeyValueMap> {
    ips_in_bridge_port_or_tunnel_record(record)
        .iter()
        .map(|address| Ok((address.key(), encode(&address.to_address_record())?)))
        .collect()
}
