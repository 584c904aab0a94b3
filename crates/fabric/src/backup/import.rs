//! Writes a backup into a store.

use std::collections::BTreeSet;

use super::file::Backup;
use super::survey::put_host;
use crate::admin::Admin;
use crate::admit::Applicant;
use crate::wire::Application;
use netpipe_base::Result;
use netpipe_context::records::membership::Membership;
use netpipe_registry::fabric::{self, Hosts};
use netpipe_registry::record::encode;
use netpipe_registry::trust::Removed;
use netpipe_registry::{Registry, keys, restored};
use netpipe_spec::Hex32;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Kv as _, Op, RangeRequest, Txn};

/// What the restored store gets.
pub struct Contents<'b> {
    pub backup: &'b Backup,
    /// The hosts as they are now, the restoring one included.
    pub hosts: Hosts,
    pub removed: Removed,
    /// The digest of the CA that the restoring host has.
    pub ca: Hex32,
    /// The records of a restoring host that was in no fabric.
    pub newcomer: Option<Application>,
}

impl Admin {
    /// Makes `own` the manager of the backup's fabric in this store. An etcd that still has the fabric keeps its
    /// records, which are later than the backup's. The fabric's settings come last, so a repeated call finishes an
    /// interrupted one.
    pub(super) fn import(&self, contents: &Contents<'_>, own: &Membership) -> Result<()> {
        let Contents {
            backup,
            hosts,
            removed,
            ..
        } = contents;
        let is_lost = fabric::record(&self.kv)?.is_none();
        if is_lost {
            self.put_missing(backup)?;
        }
        let mut own_key = None;
        if let Some((node, vtep)) = hosts.0.get(&own.name) {
            let member = self.has_members.then(|| self.members()).transpose()?;
            let member = member.and_then(|all| all.first().map(|member| member.id));
            let mut node = node.clone();
            node.member = member;
            self.kv.txn(&Txn::all(put_host(&own.name, &node, vtep)?))?;
            self.grant(&own.name, node.key)?;
            own_key = Some(node.key);
        }
        if let Some((application, key)) = contents.newcomer.as_ref().zip(own_key) {
            // The entry names the machine that had this name before.
            self.kv.delete(&keys::host(&own.name))?;
            let applicant = Applicant {
                name: &own.name,
                key,
                token: None,
            };
            self.admit(&applicant, application)?;
        }
        for (key, record) in &removed.0 {
            self.kv.put(&keys::removal(*key), &encode(record)?)?;
        }
        if is_lost {
            self.restore_hosts(contents, &own.name)?;
            restored::note(&self.kv, backup.taken, backup.revision)?;
        }
        self.kv.put(&keys::fabric(), &encode(&own.fabric)?)?;
        let changed = self.change_ca(|record| {
            (record.digest, record.maker) = (contents.ca, None);
            // Any host may have been a manager since the backup.
            if is_lost {
                let all = hosts.0.values().map(|(node, _)| node.key);
                record.holders.extend(all);
            }
            record.holders.extend(own_key);
        });
        changed.and_then(|_| self.revoke_managers(removed))
    }

    /// Registers the hosts, and frees the records of those that were removed after the backup, even if a later host has
    /// the same name. A new machine that restores under a host's name takes over that host's records.
    fn restore_hosts(&self, contents: &Contents<'_>, own: &str) -> Result<()> {
        for (name, records) in &contents.hosts.0 {
            self.add_host(name, records)?;
        }
        let registry = Registry::new(&self.kv, "");
        for (name, (node, _)) in &contents.backup.hosts().0 {
            let is_taken_over = name == own && contents.newcomer.is_some();
            if contents.hosts.with_key(node.key).is_none() && !is_taken_over {
                self.retire(&registry, name)?;
                self.kv.delete(&keys::host(name))?;
            }
        }
        Ok(())
    }

    /// Writes the backup's keys, except the lists of hosts. Running hosts may have given records back to an etcd
    /// that lost its data, and those stay.
    fn put_missing(&self, backup: &Backup) -> Result<()> {
        let there = self.kv.range(&RangeRequest {
            keys_only: true,
            ..RangeRequest::prefix(keys::all())
        })?;
        let there: BTreeSet<_> = there.kvs.into_iter().map(|pair| pair.key).collect();
        let is_rebuilt = |key: &[u8]| key == keys::fabric() || keys::parse_of_fabric(key).is_some();
        let missing = backup.pairs();
        let missing = missing.filter(|(key, _)| !is_rebuilt(key) && !there.contains(*key));
        let puts = Vec::from_iter(missing.map(|(key, value)| Op::put(key, value)));
        for part in netpipe_store::batches(&puts, MAX_TXN_OPS / 2, Op::size) {
            self.kv.txn(&Txn::all(part.to_vec()))?;
        }
        Ok(())
    }
}
