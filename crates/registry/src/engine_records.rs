//! Reads and writes the records that say who uses a network, bridge or tunnel.

use crate::as_read::{AsRead, Disk};
use crate::compose::ComposeRecord;
use crate::docker::DockerNetwork;
use crate::networks::removal;
use crate::record::{NetworkRecord, decode, encode};
use crate::single::Single;
use crate::{Registry, keys, unchanged_since};
use netpipe_base::Result;
use netpipe_spec::NetworkName;
use netpipe_store::{Compare, Op, RangeRequest, Txn};

/// The records of Compose services and Docker networks.
#[derive(Debug, Default)]
pub struct EngineRecords {
    pub services: Vec<ComposeRecord>,
    pub docker_networks: Vec<DockerNetwork>,
    /// Another host may have a newer netpipe.
    unreadable: Vec<String>,
    /// The conditions under which none was written since.
    unchanged: Vec<Compare>,
}

impl EngineRecords {
    pub fn is_named_in_unreadable(&self, name: &str) -> bool {
        let forms = [format!("\"{name}\""), format!(":{name}\"")];
        self.unreadable
            .iter()
            .any(|text| forms.iter().any(|form| text.contains(form)))
    }

    fn read_all<T: Single>(&mut self, registry: &Registry<'_>, prefix: Vec<u8>) -> Result<Vec<T>> {
        let found = registry.kv.range(&RangeRequest::prefix(prefix.clone()))?;
        self.unchanged.push(unchanged_since(prefix, found.revision));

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
    pub fn engine_records(&self, host: Option<&str>) -> Result<EngineRecords> {
        let mut all = EngineRecords::default();
        all.services = all.read_all(self, host.map_or_else(keys::all_compose, keys::compose))?;
        let prefix = host.map_or_else(keys::all_docker_networks, keys::docker_networks);
        all.docker_networks = all.read_all(self, prefix)?;
        Ok(all)
    }

    /// Removes a network, unless it or any of the `seen` records has changed. Returns whether it did.
    ///
    /// # Errors
    /// A conflict while an address is taken in it.
    pub fn drop_unused_network(
        &self,
        name: &NetworkName,
        record: &NetworkRecord,
        seen: &EngineRecords,
    ) -> Result<bool> {
        let mut txn = removal(&[name]);
        txn.compares.extend(seen.unchanged.iter().cloned());
        if self.change(&[AsRead::new(keys::network(name), record)?], txn, Disk::Now)? {
            return Ok(true);
        }
        self.refuse_taken(&[name]).map(|()| false)
    }

    /// Replaces a record by one that differs only in its users. Returns false if it is no longer `before`.
    pub fn swap_users<T: Single>(&self, before: &T, after: &T) -> Result<bool> {
        let txn = Txn::all([Op::put(before.key(), encode(after)?)]);
        self.change(&[AsRead::new(before.key(), before)?], txn, Disk::Now)
    }

    /// The same for a network.
    pub fn swap_network_users(
        &self,
        name: &NetworkName,
        before: &NetworkRecord,
        after: &NetworkRecord,
    ) -> Result<bool> {
        let txn = Txn::all([Op::put(keys::network(name), encode(after)?)]);
        self.change(&[AsRead::new(keys::network(name), before)?], txn, Disk::Now)
    }
}
