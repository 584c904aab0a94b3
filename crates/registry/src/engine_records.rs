//! Reads and writes the records that say who uses a network, bridge or tunnel.

use crate::compose::ComposeServiceRecord;
use crate::docker::DockerNetworkRecord;
use crate::guarded_write::{DiskSyncMode, RecordGuard};
use crate::keyed_record::KeyedRecord;
use crate::networks::build_network_delete_txn;
use crate::record::{NetworkRecord, decode, encode};
use crate::{Registry, keys, prefix_unchanged_since_guard};
use netpipe_base::Result;
use netpipe_spec::NetworkName;
use netpipe_store::{Compare, Op, RangeRequest, Txn};

/// The records of Compose services and Docker networks.
#[derive(Debug, Default)]
pub struct ComposeAndDockerRecords {
    pub services: Vec<ComposeServiceRecord>,
    pub docker_networks: Vec<DockerNetworkRecord>,
    /// Another host may have a newer netpipe.
    unreadable: Vec<String>,
    /// The conditions under which none was written since.
    unchanged: Vec<Compare>,
}

impl ComposeAndDockerRecords {
    pub fn unreadable_records_mention(&self, name: &str) -> bool {
        let forms = [format!("\"{name}\""), format!(":{name}\"")];
        self.unreadable
            .iter()
            .any(|text| forms.iter().any(|form| text.contains(form)))
    }

    fn read_prefix<T: KeyedRecord>(
        &mut self,
        registry: &Registry<'_>,
        prefix: Vec<u8>,
    ) -> Result<Vec<T>> {
        let found = registry
            .kv
            .range(&RangeRequest::for_prefix(prefix.clone()))?;
        self.unchanged
            .push(prefix_unchanged_since_guard(prefix, found.revision));

        let mut records = Vec::new();
        for pair in &found.kvs {
            match decode(&pair.key, &pair.value) {
                Ok(record) => records.push(record),
                Err(_) => self
                    .unreadable
                    .push(String::from_utf8_lossy(&pair.value).into_owned()),
            }
        }
        Ok(records)
    }
}

impl Registry<'_> {
    /// Those of one host, or of all.
    pub fn engine_records(&self, host: Option<&str>) -> Result<ComposeAndDockerRecords> {
        let mut all = ComposeAndDockerRecords::default();
        all.services = all.read_prefix(
            self,
            host.map_or_else(keys::all_compose_prefix, keys::one_host_compose_prefix),
        )?;
        let prefix = host.map_or_else(
            keys::all_docker_networks_prefix,
            keys::one_host_docker_networks_prefix,
        );
        all.docker_networks = all.read_prefix(self, prefix)?;
        Ok(all)
    }

    /// Removes a network, unless it or any of the `seen` records has changed. Returns whether it did.
    ///
    /// # Errors
    /// A conflict while an address is taken in it.
    pub fn delete_network_if_unused(
        &self,
        name: &NetworkName,
        record: &NetworkRecord,
        seen: &ComposeAndDockerRecords,
    ) -> Result<bool> {
        let mut txn = build_network_delete_txn(&[name]);
        txn.compares.extend(seen.unchanged.iter().cloned());
        if self.commit_if_unchanged(
            &[RecordGuard::new(keys::network_key(name), record)?],
            txn,
            DiskSyncMode::Now,
        )? {
            return Ok(true);
        }
        self.require_no_used_addresses(&[name]).map(|()| false)
    }

    /// Replaces a record by one that differs only in its users. Returns false if it is no longer `before`.
    pub fn update_record_users<T: KeyedRecord>(&self, before: &T, after: &T) -> Result<bool> {
        let txn = Txn::unconditional([Op::put(before.key(), encode(after)?)]);
        self.commit_if_unchanged(
            &[RecordGuard::new(before.key(), before)?],
            txn,
            DiskSyncMode::Now,
        )
    }

    /// The same for a network.
    pub fn update_network_users(
        &self,
        name: &NetworkName,
        before: &NetworkRecord,
        after: &NetworkRecord,
    ) -> Result<bool> {
        let txn = Txn::unconditional([Op::put(keys::network_key(name), encode(after)?)]);
        self.commit_if_unchanged(
            &[RecordGuard::new(keys::network_key(name), before)?],
            txn,
            DiskSyncMode::Now,
        )
    }
}
