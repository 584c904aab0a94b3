//! Writes a backup into a store.

use std::collections::BTreeSet;

use super::file::FabricBackup;
use super::host_survey::build_host_put_ops;
use crate::admin::FabricAdminClient;
use crate::admission::JoiningHost;
use crate::protocol::JoinRequest;
use netpipe_base::Result;
use netpipe_context::records::membership::FabricMembership;
use netpipe_registry::fabric::{self, FabricHosts};
use netpipe_registry::record::encode;
use netpipe_registry::trust::RemovedHosts;
use netpipe_registry::{Registry, keys, restore_record};
use netpipe_spec::HexBytes32;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Kv as _, Op, RangeRequest, Txn};

/// The contents of a restored store: the backup, with the current hosts and CA.
pub struct BackupWithCurrentHostsAndCa<'b> {
    pub backup: &'b FabricBackup,
    /// The fabric's current hosts, including the restoring host.
    pub hosts: FabricHosts,
    pub removed: RemovedHosts,
    /// The digest of the restoring host's CA.
    pub ca: HexBytes32,
    /// The restoring host's own records, if it was in no fabric before.
    pub newcomer: Option<JoinRequest>,
}

impl FabricAdminClient {
    /// Writes the backup into this store, with the host of `membership` as its manager. An etcd
    /// that still has the fabric keeps its records, which are newer than the backup's. The fabric's
    /// settings are written after the backup's records, so that a repeated call finishes an
    /// interrupted import.
    pub(super) fn import_backup(
        &self,
        contents: &BackupWithCurrentHostsAndCa<'_>,
        membership: &FabricMembership,
    ) -> Result<()> {
        let BackupWithCurrentHostsAndCa {
            backup,
            hosts,
            removed,
            ..
        } = contents;
        // Only a store without the fabric's record needs the backup's keys.
        let is_lost = fabric::read_fabric_record(&self.kv)?.is_none();
        if is_lost {
            self.put_missing_keys(backup)?;
        }

        // Register this host, with its own records if it is new to the fabric.
        let own_key = self.register_restoring_host(hosts, &membership.name)?;

        if let Some((join_request, key)) = contents.newcomer.as_ref().zip(own_key) {
            // Delete the machine ID entry, which still names the machine that had this host name
            // before.
            self.kv
                .delete(&keys::host_machine_id_key(&membership.name))?;
            let joining_host = JoiningHost {
                name: &membership.name,
                key,
                token: None,
            };
            self.add_joining_host(&joining_host, join_request)?;
        }

        // Record the removed hosts, and then the other hosts.
        for (key, record) in &removed.0 {
            self.kv
                .put(&keys::removed_host_key(*key), &encode(record)?)?;
        }
        if is_lost {
            self.restore_hosts(contents, &membership.name)?;
            restore_record::finalize_restored_store(&self.kv, backup.taken, backup.revision)?;
        }

        self.kv
            .put(&keys::fabric_settings_key(), &encode(&membership.fabric)?)?;
        self.update_ca_record(|record| {
            record.digest = contents.ca;
            record.maker = None;
            // Treat every host as a holder of the CA's key, because any host may have been a
            // manager since the backup.
            if is_lost {
                record
                    .holders
                    .extend(hosts.0.values().map(|(node, _)| node.key));
            }
            if let Some(key) = own_key {
                record.holders.insert(key);
            }
        })?;
        self.revoke_removed_managers(removed)
    }

    /// Writes the records of the restoring host, `name`, and grants it access. Returns the digest
    /// of its key, or `None` if `hosts` does not list it.
    fn register_restoring_host(
        &self,
        hosts: &FabricHosts,
        name: &str,
    ) -> Result<Option<HexBytes32>> {
        let Some((node, vtep)) = hosts.0.get(name) else {
            return Ok(None);
        };

        let mut node = node.clone();
        node.member = if self.runs_own_store {
            self.list_members()?.first().map(|member| member.id)
        } else {
            None
        };
        let puts = build_host_put_ops(name, &node, vtep)?;
        self.kv.txn(&Txn::unconditional(puts))?;
        self.grant_host_access(name, node.key)?;
        Ok(Some(node.key))
    }

    /// Registers the current hosts, and deletes the records of hosts that were removed after the
    /// backup, even if a later host has the same name. A new machine that restores under a host's
    /// name takes over that host's records.
    fn restore_hosts(
        &self,
        contents: &BackupWithCurrentHostsAndCa<'_>,
        local_host: &str,
    ) -> Result<()> {
        for (name, records) in &contents.hosts.0 {
            self.add_host_if_missing(name, records)?;
        }

        // Give the registry an empty host name. None is needed, because each deletion below passes
        // its host explicitly.
        let registry = Registry::new(&self.kv, "");
        for (name, (node, _)) in &contents.backup.hosts().0 {
            let is_taken_over = name == local_host && contents.newcomer.is_some();
            if contents.hosts.find_by_key_digest(node.key).is_none() && !is_taken_over {
                self.delete_host_records(&registry, name)?;
                self.kv.delete(&keys::host_machine_id_key(name))?;
            }
        }
        Ok(())
    }

    /// Writes the backup's keys, except the fabric's settings and host records. Keys that already
    /// exist below netpipe's prefix are kept, because running hosts may have republished records to
    /// an etcd that lost its data.
    fn put_missing_keys(&self, backup: &FabricBackup) -> Result<()> {
        let response = self.kv.range(&RangeRequest {
            keys_only: true,
            ..RangeRequest::for_prefix(keys::root_prefix())
        })?;
        let existing_keys: BTreeSet<_> = response.kvs.into_iter().map(|pair| pair.key).collect();
        let is_rebuilt = |key: &[u8]| {
            key == keys::fabric_settings_key() || keys::parse_node_or_vtep(key).is_some()
        };
        let puts: Vec<_> = backup
            .key_values()
            .filter(|(key, _)| !is_rebuilt(key) && !existing_keys.contains(*key))
            .map(|(key, value)| Op::put(key, value))
            .collect();
        for batch in
            netpipe_store::split_into_txn_batches(&puts, MAX_TXN_OPS / 2, Op::put_value_len)
        {
            self.kv.txn(&Txn::unconditional(batch.to_vec()))?;
        }
        Ok(())
    }
}
