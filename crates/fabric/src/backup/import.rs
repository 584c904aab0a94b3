//! Writes a backup into a store, as one step of `netpipe fabric restore`.
//!
//! Hosts may have joined or left since the backup, so they come from the caller's current list, and
//! the records of those that are gone are deleted. The restoring host becomes a manager.

use std::net::IpAddr;

use super::file::FabricBackup;
use super::host_survey::build_host_put_ops;
use crate::admin::FabricAdminClient;
use crate::admission::JoiningHost;
use crate::protocol::JoinRequest;
use netpipe_base::Result;
use netpipe_context::records::membership::FabricMembership;
use netpipe_registry::fabric::{self, FabricHosts, FabricRecord};
use netpipe_registry::record::encode;
use netpipe_registry::reservation_note::{DockerContainerReservation, NEXT_POOL_TOKEN};
use netpipe_registry::restore_record::{self, RestoreRecord};
use netpipe_registry::trust::{CaRecord, RemovedHosts};
use netpipe_registry::{Registry, backup_import, keys};
use netpipe_spec::HexBytes32;
use netpipe_store::{Kv as _, Txn};
use netpipe_sys::boot;

pub struct RestoredStoreContents<'b> {
    pub backup: &'b FabricBackup,
    /// The fabric's current hosts, including the restoring host.
    pub hosts: FabricHosts,
    pub removed: RemovedHosts,
    /// The digest of the restoring host's CA.
    pub ca: HexBytes32,
    /// The restoring host's own records, if it was in no fabric before.
    pub newcomer: Option<JoinRequest>,
    /// The addresses that a newcomer's containers have now, if they are known.
    pub container_ips: Option<Vec<IpAddr>>,
    /// Whether to leave out the keys outside netpipe's prefix, to which the etcd's user has no right.
    pub is_limited_to_prefix: bool,
}

impl FabricAdminClient {
    /// Writes the backup into this store, with the host of `membership` as its manager. An etcd
    /// that still has the fabric keeps its records, which are newer than the backup's. The fabric's
    /// settings are written after the backup's records, so that a repeated call finishes an
    /// interrupted import.
    pub(super) fn import_backup(
        &self,
        contents: &RestoredStoreContents<'_>,
        membership: &FabricMembership,
    ) -> Result<()> {
        let local_host = &membership.name;
        let store_lacks_fabric = fabric::read_fabric_record(&self.kv)?.is_none();
        if store_lacks_fabric && !self.is_backup_already_imported(contents.backup)? {
            self.write_backup_keys_missing_from_store(contents, local_host)?;
        }

        let own_key = self.register_restoring_host(&contents.hosts, local_host)?;
        if let Some(key) = own_key
            && let Some(join_request) = &contents.newcomer
        {
            if let Some(container_ips) = &contents.container_ips {
                self.retain_docker_addresses_of_lost_machine(local_host, container_ips)?;
            }
            self.import_records_of_new_restoring_host(local_host, key, join_request)?;
        }
        self.put_removed_hosts(&contents.removed)?;

        if store_lacks_fabric {
            self.register_current_and_delete_gone_hosts(contents, local_host)?;
            let backup = contents.backup;
            restore_record::finalize_restored_store(&self.kv, backup.taken, backup.revision)?;
            // Any host may have been a manager since the backup, and so may have the CA's key.
            self.record_all_hosts_as_ca_key_holders(&membership.fabric, &contents.hosts)?;
        }

        self.kv.put(&keys::fabric_settings_key(), &encode(&membership.fabric)?)?;
        self.record_restored_ca(contents.ca, own_key)?;
        self.revoke_removed_managers(&contents.removed)
    }

    fn import_records_of_new_restoring_host(
        &self,
        name: &str,
        key: HexBytes32,
        join_request: &JoinRequest,
    ) -> Result<()> {
        // Delete the machine ID entry, which still names the machine that had this host name
        // before.
        self.kv.delete(&keys::host_machine_id_key(name))?;
        let joining_host = JoiningHost { name, key, token: None };
        self.add_joining_host(&joining_host, join_request)?;
        Ok(())
    }

    /// Keeps the addresses of a lost machine's Docker containers for new containers with their names.
    /// That machine's Docker has released none, and the new one's networks have other pools.
    fn retain_docker_addresses_of_lost_machine(
        &self,
        name: &str,
        container_ips: &[IpAddr],
    ) -> Result<()> {
        let registry = Registry::new(&self.kv, name);
        // A machine that has lost only its state directory still runs its containers.
        let boot_id = boot::read_boot_id()?;
        let attachments = registry.attachments()?.records;
        if attachments.iter().any(|record| record.boot_id == boot_id) {
            return Ok(());
        }

        let retain = |note: &str| {
            let mut holder = DockerContainerReservation::from_note(name, note)?.with_in_use(false);
            holder.token = NEXT_POOL_TOKEN.into();
            holder.has_id_or_name().then(|| holder.to_note(name))
        };
        for (network, ip, record) in
            registry.list_used_addresses_with_decode_errors(None)?.into_iter().flatten()
        {
            if !container_ips.contains(&ip) && record.note.as_deref().and_then(retain).is_some() {
                registry.edit_reservation_note(&network, ip, retain)?;
            }
        }
        Ok(())
    }

    fn put_removed_hosts(&self, RemovedHosts(removals): &RemovedHosts) -> Result<()> {
        for (key, record) in removals {
            self.kv.put(&keys::removed_host_key(*key), &encode(record)?)?;
        }
        Ok(())
    }

    /// Records that all `hosts` may have the CA's private key. Only for a store that lacks the
    /// fabric's settings: `update_ca_record` fails there, so no manager can change the record.
    fn record_all_hosts_as_ca_key_holders(
        &self,
        settings: &FabricRecord,
        hosts: &FabricHosts,
    ) -> Result<()> {
        let mut record = CaRecord::read(&self.kv, settings)?;
        let host_keys = hosts.0.values().map(|(node, _)| node.key);
        record.holders.extend(host_keys);
        self.kv.put(&keys::ca_record_key(), &encode(&record)?)?;
        Ok(())
    }

    /// Makes the CA with `digest` the one that all hosts must use, and adds `key_holder` to the
    /// hosts that may have its private key.
    fn record_restored_ca(&self, digest: HexBytes32, key_holder: Option<HexBytes32>) -> Result<()> {
        self.update_ca_record(|record| {
            record.digest = digest;
            // Name no manager as the CA's creator, because the other managers would wait for that
            // one to send them the CA.
            record.maker = None;
            record.holders.extend(key_holder);
        })?;
        Ok(())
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
        // The fabric's own store has just been created on this host, so its first Raft member is
        // this host's. An external etcd has no member that belongs to a host.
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

    /// Registers the current hosts, and then deletes the records of the backup's hosts that are
    /// gone. A host is identified by its key, so it is gone even if a later host has its name.
    fn register_current_and_delete_gone_hosts(
        &self,
        contents: &RestoredStoreContents<'_>,
        local_host: &str,
    ) -> Result<()> {
        let FabricHosts(current_hosts) = &contents.hosts;
        for (name, records) in current_hosts {
            self.add_host_if_missing(name, records)?;
        }

        // Give the registry an empty host name. None is needed, because each deletion below passes
        // its host explicitly.
        let registry = Registry::new(&self.kv, "");
        let FabricHosts(backed_up_hosts) = contents.backup.hosts();
        for (name, (node, _)) in &backed_up_hosts {
            // A new machine that restores under a host's name takes over that host's records.
            if name == local_host && contents.newcomer.is_some() {
                continue;
            }
            let is_gone = contents.hosts.find_host_by_public_key_digest(node.key).is_none();
            if is_gone {
                self.delete_host_records(&registry, name)?;
                self.kv.delete(&keys::host_machine_id_key(name))?;
            }
        }
        Ok(())
    }

    /// Returns whether an interrupted restore has written all records of `backup` already. Hosts
    /// have since deleted those that were outdated, and a second import would bring them back.
    fn is_backup_already_imported(&self, backup: &FabricBackup) -> Result<bool> {
        let pair = self.kv.get(&keys::last_restore_key())?;
        let record = pair.as_ref().and_then(RestoreRecord::from_key_value);
        Ok(record.is_some_and(|record| {
            record.backup_at == backup.taken && record.revision == backup.revision
        }))
    }

    /// Writes the backup's keys that the store lacks, except the fabric's settings and the hosts'
    /// node and VTEP records.
    fn write_backup_keys_missing_from_store(
        &self,
        contents: &RestoredStoreContents<'_>,
        local_host: &str,
    ) -> Result<()> {
        let is_settings_or_host_key = |key: &[u8]| {
            key == keys::fabric_settings_key()
                || keys::parse_kind_and_host_from_fabric_key(key).is_some()
        };
        let pairs: Vec<_> = contents
            .backup
            .key_values()
            .filter(|(key, _)| !is_settings_or_host_key(key))
            .filter(|(key, _)| {
                !contents.is_limited_to_prefix || key.starts_with(&keys::root_prefix())
            })
            .collect();

        // A new machine that restores under a host's name has nothing to republish. It gets that
        // host's records, even if it has written to the etcd.
        let FabricHosts(backed_up_hosts) = contents.backup.hosts();
        let hosts: Vec<_> = backed_up_hosts
            .keys()
            .map(String::as_str)
            .filter(|name| *name != local_host || contents.newcomer.is_none())
            .collect();

        backup_import::import_missing_records(&self.kv, &pairs, &hosts)
    }
}
