//! Finds out who still uses a network, bridge or tunnel, so that its last user can remove it.
//!
//! Topologies are listed in the object's own record. But a Compose service or a Docker network
//! names the object in a record of its own, so all of those *engine records* have to be read.
//! Another host may start to use the object just afterwards, so the read also yields conditions
//! that none has been written since, on which `delete_networks_if_unused` makes the deletion
//! depend.

use crate::compose::ComposeServiceRecord;
use crate::docker::DockerNetworkRecord;
use crate::guarded_write::{DiskSyncMode, RecordUnchangedCondition};
use crate::keyed_record::KeyedRecord;
use crate::networks::build_network_delete_txn;
use crate::record::{NetworkRecord, decode, encode};
use crate::{Registry, keys, prefix_unchanged_since_guard};
use netpipe_base::Result;
use netpipe_spec::NetworkName;
use netpipe_store::{Compare, Op, RangeRequest, Txn};

/// Each network takes two of the 128 comparisons that etcd allows in a transaction.
pub const MAX_NETWORKS_PER_DELETION: usize = 60;

#[derive(Debug, Default)]
pub struct ContainerEngineRecords {
    /// The records of Compose provider services.
    pub services: Vec<ComposeServiceRecord>,
    pub docker_networks: Vec<DockerNetworkRecord>,
    /// The raw text of records that could not be decoded, for example because another host runs a
    /// newer netpipe.
    unreadable: Vec<String>,
    /// Transaction comparisons that hold if none of these records has been written since it was
    /// read.
    unchanged_guards: Vec<Compare>,
}

impl ContainerEngineRecords {
    /// Returns whether an undecodable record may use the object `name`. That is assumed if its JSON
    /// has a string that is `name` or ends in `:<name>`, as in `net:<name>`.
    pub fn unreadable_records_mention(&self, name: &str) -> bool {
        let forms = [format!("\"{name}\""), format!(":{name}\"")];
        self.unreadable.iter().any(|text| forms.iter().any(|form| text.contains(form)))
    }

    /// Returns the decodable records under `prefix`. Keeps the text of the others in `unreadable`,
    /// and adds a guard for the prefix to `unchanged_guards`.
    fn read_records_and_guard_key_prefix<T: KeyedRecord>(
        &mut self,
        registry: &Registry<'_>,
        prefix: Vec<u8>,
    ) -> Result<Vec<T>> {
        let response = registry.kv.range(&RangeRequest::for_prefix(prefix.clone()))?;
        self.unchanged_guards.push(prefix_unchanged_since_guard(prefix, response.revision));

        let mut records = Vec::new();
        for pair in response.kvs.iter().filter(|pair| !keys::is_compose_hooks_key(&pair.key)) {
            match decode(&pair.key, &pair.value) {
                Ok(record) => records.push(record),
                Err(_) => self.unreadable.push(String::from_utf8_lossy(&pair.value).into_owned()),
            }
        }
        Ok(records)
    }
}

impl Registry<'_> {
    /// Reads the Compose service and Docker network records of one `host`, or of all hosts if
    /// `None`.
    pub fn engine_records(&self, host: Option<&str>) -> Result<ContainerEngineRecords> {
        let mut records = ContainerEngineRecords::default();
        records.services = records.read_records_and_guard_key_prefix(
            self,
            host.map_or_else(keys::all_compose_prefix, keys::one_host_compose_prefix),
        )?;

        let prefix = host
            .map_or_else(keys::all_docker_networks_prefix, keys::one_host_docker_networks_prefix);
        records.docker_networks = records.read_records_and_guard_key_prefix(self, prefix)?;
        Ok(records)
    }

    /// Deletes all `networks` or none: none if one of their records or of the `engine_records` has
    /// changed since being read. Returns whether they were deleted. The caller passes at most
    /// [`MAX_NETWORKS_PER_DELETION`].
    ///
    /// # Errors
    /// A conflict if an address in one of the networks is still in use.
    pub fn delete_networks_if_unused(
        &self,
        networks: &[(&NetworkName, &NetworkRecord)],
        engine_records: &ContainerEngineRecords,
    ) -> Result<bool> {
        let names = Vec::from_iter(networks.iter().map(|(name, _)| *name));
        let mut txn = build_network_delete_txn(&names);
        txn.compares.extend(engine_records.unchanged_guards.iter().cloned());

        let mut guards = Vec::new();
        for (name, record) in networks {
            guards.push(RecordUnchangedCondition::new(keys::network_key(name), *record)?);
        }
        if self.commit_if_unchanged(&guards, txn, DiskSyncMode::Now)? {
            return Ok(true);
        }

        // The transaction has failed. Report it as an error if an address in use was the cause.
        self.require_no_used_addresses(&names)?;
        Ok(false)
    }

    /// Replaces a record with a version that differs only in who uses the object. Returns `false`
    /// if the stored record no longer matches `before`.
    pub fn replace_record_if_unchanged<T: KeyedRecord>(
        &self,
        before: &T,
        after: &T,
    ) -> Result<bool> {
        let txn = Txn::unconditional([Op::put(before.key(), encode(after)?)]);
        self.commit_if_unchanged(
            &[RecordUnchangedCondition::new(before.key(), before)?],
            txn,
            DiskSyncMode::Now,
        )
    }

    /// Does the same as `replace_record_if_unchanged` for a network's record, which does not contain the
    /// name that its key needs.
    pub fn replace_network_record_if_unchanged(
        &self,
        name: &NetworkName,
        before: &NetworkRecord,
        after: &NetworkRecord,
    ) -> Result<bool> {
        let txn = Txn::unconditional([Op::put(keys::network_key(name), encode(after)?)]);
        self.commit_if_unchanged(
            &[RecordUnchangedCondition::new(keys::network_key(name), before)?],
            txn,
            DiskSyncMode::Now,
        )
    }
}
