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

/// What the restored store gets.
pub struct BackupWithCurrentHostsAndCa<'b> {
    pub backup: &'b FabricBackup,
    /// The hosts as they are now, the restoring one included.
    pub hosts: FabricHosts,
    pub removed: RemovedHosts,
    /// The digest of the CA that the restoring host has.
    pub ca: HexBytes32,
    /// The records of a restoring host that was in no fabric.
    pub newcomer: Option<JoinRequest>,
}

impl FabricAdminClient {
    /// Makes `own` the manager of the backup's fabric in this store. An etcd that still has the fabric keeps its
    /// records, which are later than the backup's. The fabric's settings come last, so a repeated call finishes an
    /// interrupted one.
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
        let is_lost = fabric::read_fabric_record(&self.kv)?.is_none();
        if is_lost {
            self.put_missing_keys(backup)?;
        }
        let mut own_key = None;
        if let Some((node, vtep)) = hosts.0.get(&membership.name) {
            let member = self.has_members.then(|| self.list_members()).transpose()?;
            let member = member.and_then(|all| all.first().map(|member| member.id));
            let mut node = node.clone();
            node.member = member;
            self.kv.txn(&Txn::unconditional(build_host_put_ops(
                &membership.name,
                &node,
                vtep,
            )?))?;
            self.grant_host_access(&membership.name, node.key)?;
            own_key = Some(node.key);
        }
        if let Some((application, key)) = contents.newcomer.as_ref().zip(own_key) {
            // The entry names the machine that had this name before.
            self.kv
                .delete(&keys::host_machine_id_key(&membership.name))?;
            let applicant = JoiningHost {
                name: &membership.name,
                key,
                token: None,
            };
            self.add_joining_host(&applicant, application)?;
        }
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
        let changed = self.update_ca_record(|record| {
            (record.digest, record.maker) = (contents.ca, None);
            // Any host may have been a manager since the backup.
            if is_lost {
                let all = hosts.0.values().map(|(node, _)| node.key);
                record.holders.extend(all);
            }
            record.holders.extend(own_key);
        });
        changed.and_then(|_| self.revoke_removed_managers(removed))
    }

    /// Registers the hosts, and frees the records of those that were removed after the backup, even if a later host has
    /// the same name. A new machine that restores under a host's name takes over that host's records.
    fn restore_hosts(&self, contents: &BackupWithCurrentHostsAndCa<'_>, own: &str) -> Result<()> {
        for (name, records) in &contents.hosts.0 {
            self.add_host_if_missing(name, records)?;
        }
        let registry = Registry::new(&self.kv, "");
        for (name, (node, _)) in &contents.backup.hosts().0 {
            let is_taken_over = name == own && contents.newcomer.is_some();
            if contents.hosts.find_by_key_digest(node.key).is_none() && !is_taken_over {
                self.delete_host_records(&registry, name)?;
                self.kv.delete(&keys::host_machine_id_key(name))?;
            }
        }
        Ok(())
    }

    /// Writes the backup's keys, except the lists of hosts. Running hosts may have given records back to an etcd
    /// that lost its data, and those stay.
    fn put_missing_keys(&self, backup: &FabricBackup) -> Result<()> {
        let there = self.kv.range(&RangeRequest {
            keys_only: true,
            ..RangeRequest::for_prefix(keys::root_prefix())
        })?;
        let there: BTreeSet<_> = there.kvs.into_iter().map(|pair| pair.key).collect();
        let is_rebuilt = |key: &[u8]| {
            key == keys::fabric_settings_key() || keys::parse_node_or_vtep(key).is_some()
        };
        let missing = backup.key_values();
        let missing = missing.filter(|(key, _)| !is_rebuilt(key) && !there.contains(*key));
        let puts = Vec::from_iter(missing.map(|(key, value)| Op::put(key, value)));
        for part in netpipe_store::split_into_txn_batches(&puts, MAX_TXN_OPS / 2, Op::put_value_len)
        {
            self.kv.txn(&Txn::unconditional(part.to_vec()))?;
        }
        Ok(())
    }
}
