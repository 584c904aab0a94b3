//! The database side of `netpipe detach`: deletes an interface's record and frees its addresses.
//!
//! The record is first marked as detaching, so that the removal is finished even after a crash, and
//! is deleted once the link is gone.
//!
//! An address may meanwhile have gone to somebody else. So each address record is read first, and
//! is changed only if it still names this attachment and is unchanged since. An address may be
//! recorded both under its network and under its link (see `segment`), and both records have to go.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::guarded_write::DiskSyncMode;
use crate::record::{AddressRecord, AttachmentId, AttachmentRecord, decode, encode};
use crate::reservation::VersionedAddressRecord;
use crate::segment::attachment_address_spaces;
use crate::{MAX_CAS_ATTEMPTS, Registry, concurrent_change_error, keys};
use netpipe_base::Result;
use netpipe_store::{Compare, Op, RangeRequest, Txn};

/// The maximum number of addresses freed in one transaction. etcd allows 128 operations: each
/// address takes up to two, and the record and its index entries take a few more.
const MAX_ADDRESSES_PER_TXN: usize = 62;

const MAX_DELETION_OPS_PER_TXN: usize = 2 * MAX_ADDRESSES_PER_TXN;

fn key_of_put_or_delete_op(op: &Op) -> Option<&[u8]> {
    match op {
        Op::Put(put) => Some(&put.key),
        Op::DeleteRange(delete) => Some(&delete.key),
        _ => None,
    }
}

/// Returns the keys of an attachment's addresses, including the addresses of any record that it
/// replaces.
pub(super) fn attachment_address_keys(record: &AttachmentRecord) -> BTreeSet<Vec<u8>> {
    let current_keys = attachment_address_spaces(record).into_iter().flat_map(|space| {
        let ips = record.addresses_of_both_link_ends().map(ipnetwork::IpNetwork::ip);
        ips.map(move |ip| keys::address_key(&space, ip))
    });
    let replaced_keys =
        record.replaces.iter().flat_map(|replaced| attachment_address_keys(replaced));

    current_keys.chain(replaced_keys).collect()
}

impl Registry<'_> {
    /// Marks attachments as detaching, and returns the updated records.
    ///
    /// Each batch is marked atomically, and attachments without a record are skipped. The write
    /// does not wait for the disk, because a power cut destroys the links anyway.
    pub fn mark_detaching(
        &self,
        attachment_ids: &[&AttachmentId],
    ) -> Result<Vec<AttachmentRecord>> {
        let mut marked = Vec::with_capacity(attachment_ids.len());
        for batch in attachment_ids.chunks(MAX_ADDRESSES_PER_TXN) {
            marked.extend(self.mark_attachment_batch_as_detaching(batch)?);
        }
        Ok(marked)
    }

    /// Marks one batch of attachments as detaching in a single transaction, and starts over if
    /// another process changes one of their records meanwhile.
    fn mark_attachment_batch_as_detaching(
        &self,
        attachment_ids: &[&AttachmentId],
    ) -> Result<Vec<AttachmentRecord>> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let mut marked = Vec::with_capacity(attachment_ids.len());
            let mut compares = Vec::new();
            let mut ops = Vec::new();
            let record_keys = attachment_ids.iter().map(|id| keys::attachment_key(id));
            for pair in self.read_ranges(record_keys.map(RangeRequest::for_key))? {
                let mut record: AttachmentRecord = decode(&pair.key, &pair.value)?;
                if !record.detaching {
                    record.detaching = true;
                    // Drop the container's description for the discovery API. A whole batch of
                    // records with these descriptions would not fit into one transaction.
                    record.listing = None;
                    compares
                        .push(Compare::mod_revision_equals(pair.key.clone(), pair.mod_revision));
                    ops.push(Op::put(pair.key, encode(&record)?));
                }
                marked.push(record);
            }

            if ops.is_empty() {
                return Ok(marked);
            }
            let txn = Txn::when(compares).then(ops);
            if self.kv.txn_unsynced(&txn)?.succeeded {
                return Ok(marked);
            }
        }
        Err(concurrent_change_error())
    }

    /// Deletes an attachment's record and frees the addresses that it still owns. Succeeds if the
    /// record is already gone.
    ///
    /// Both happen in one transaction if they fit, because a leftover record would list addresses
    /// that others may have taken since.
    pub fn delete_attachment(&self, record: &AttachmentRecord) -> Result<()> {
        let address_keys = attachment_address_keys(record);
        // Each round reads which addresses are left. So a round continues after a committed batch, and
        // also repeats a batch that has lost a race.
        for _ in 0..MAX_CAS_ATTEMPTS {
            let mut owned = self.read_owned_addresses(&address_keys, &record.owner)?;
            let is_last_batch = owned.len() <= MAX_ADDRESSES_PER_TXN;
            owned.truncate(MAX_ADDRESSES_PER_TXN);

            let mut txn = self.build_txn_freeing_owned_addresses(record, &record.owner, owned)?;
            // The record is deleted together with the last of its addresses, so that after a crash
            // it still lists those that remain to be freed.
            if is_last_batch {
                txn.success.extend(self.build_delete_record_ops(record)?);
            }

            let is_committed = self.kv.txn(&txn)?.succeeded;
            if is_committed && is_last_batch {
                return Ok(());
            }
        }
        Err(concurrent_change_error())
    }

    /// Works like [`Registry::delete_attachment`] for each record, with as few transactions as fit.
    pub fn delete_attachments(&self, records: &[&AttachmentRecord]) -> Result<()> {
        if let [record] = records {
            return self.delete_attachment(record);
        }

        let address_keys = records.iter().flat_map(|record| attachment_address_keys(record));
        let mut entries = BTreeMap::new();
        for entry in self.read_versioned_addresses(&address_keys.collect())? {
            entries.insert(entry.key.clone(), entry);
        }

        let mut batches: Vec<(Txn, Vec<&AttachmentRecord>)> = Vec::new();
        let mut alone = Vec::new();
        let mut written_keys = BTreeSet::new();
        for &record in records {
            let record_keys = attachment_address_keys(record);
            let owned = record_keys.iter().filter_map(|key| entries.get(key));
            let owned = owned.filter(|entry| entry.record.has_owner(&record.owner));
            let mut txn = self.build_txn_freeing_owned_addresses(
                record,
                &record.owner,
                owned.cloned().collect(),
            )?;
            txn.success.extend(self.build_delete_record_ops(record)?);

            // Rivals share an address's key, which a transaction may write only once.
            let mut op_keys = txn.success.iter().filter_map(key_of_put_or_delete_op);
            let has_own_keys = op_keys.all(|key| written_keys.insert(key.to_vec()));
            let op_count = txn.success.len();
            match batches.last_mut() {
                _ if !has_own_keys || op_count > MAX_DELETION_OPS_PER_TXN => alone.push(record),
                Some((batch, members))
                    if batch.success.len() + op_count <= MAX_DELETION_OPS_PER_TXN =>
                {
                    batch.compares.extend(txn.compares);
                    batch.success.extend(txn.success);
                    members.push(record);
                }
                _ => batches.push((txn, vec![record])),
            }
        }

        for (txn, members) in batches {
            if !self.kv.txn(&txn)?.succeeded {
                alone.extend(members);
            }
        }
        alone.into_iter().try_for_each(|record| self.delete_attachment(record))
    }

    /// Builds the transaction that removes `owner` from the `owned` addresses, if they are unchanged.
    /// `last_user` is the record that has used them.
    fn build_txn_freeing_owned_addresses(
        &self,
        last_user: &AttachmentRecord,
        owner: &AttachmentId,
        owned: Vec<VersionedAddressRecord>,
    ) -> Result<Txn> {
        let mut txn =
            Txn::when(owned.iter().map(VersionedAddressRecord::revision_unchanged_txn_guard));
        // For a tenant's addresses, the transaction may also note who had them last, because other
        // hosts may still associate them with that attachment.
        txn.success =
            self.build_freed_address_put_ops(last_user, owned.iter().map(|entry| &entry.key))?;
        for entry in owned {
            txn.success.push(entry.into_remove_owner_op(owner)?);
        }
        Ok(txn)
    }

    fn build_delete_record_ops(&self, record: &AttachmentRecord) -> Result<Vec<Op>> {
        let mut ops = vec![
            Op::delete(keys::attachment_key(&record.owner)),
            Op::delete(keys::link_user_key(&record.owner, record.parent_link())),
        ];
        if let Some((key, _revision)) = self.find_peer_index_entry(record)? {
            ops.push(Op::delete(key));
        }
        Ok(ops)
    }

    /// Returns those keys from `attachment_address_keys` that the record still needs.
    ///
    /// Usually those are just the keys under its network's name. The record needs all keys while it
    /// replaces another record, or if its network is on another layer 2 segment than its link.
    fn address_keys_attachment_still_needs(
        &self,
        record: &AttachmentRecord,
    ) -> Result<BTreeSet<Vec<u8>>> {
        let mut address_keys = attachment_address_keys(record);
        if record.replaces.is_some() || self.is_network_on_other_segment_than_link(record)? {
            return Ok(address_keys);
        }

        address_keys.retain(|key| {
            let key_network = keys::parse_network_and_ip(key).map(|(network, _)| network);
            key_network == record.network
        });
        Ok(address_keys)
    }

    /// Returns the address entries among `address_keys` that list `owner`, either as the first
    /// owner or as a *rival*, which is a further owner of an address that was allocated twice.
    pub(super) fn read_owned_addresses(
        &self,
        address_keys: &BTreeSet<Vec<u8>>,
        owner: &AttachmentId,
    ) -> Result<Vec<VersionedAddressRecord>> {
        let mut entries = self.read_versioned_addresses(address_keys)?;
        entries.retain(|entry| entry.record.has_owner(owner));
        Ok(entries)
    }

    /// Builds the operations that free the addresses of the attachment that `record` replaces.
    /// Addresses that do not fit into one transaction are left for `gc` to free.
    pub(super) fn build_txn_freeing_replaced_attachment_ips(
        &self,
        record: &AttachmentRecord,
    ) -> Result<Txn> {
        let Some(replaced) = &record.replaces else {
            return Ok(Txn::default());
        };

        // The old addresses that the new attachment uses as well must stay. `replaces` is cleared
        // in this copy, since the old addresses would otherwise all count as needed.
        let mut record_without_replaced = record.clone();
        record_without_replaced.replaces = None;
        let mut unneeded_keys = attachment_address_keys(replaced);
        for key in &self.address_keys_attachment_still_needs(&record_without_replaced)? {
            unneeded_keys.remove(key);
        }

        let mut owned = self.read_owned_addresses(&unneeded_keys, &record.owner)?;
        // Leave room for the operations with which the caller activates the record.
        owned.truncate(MAX_ADDRESSES_PER_TXN - 1);

        let mut txn = self.build_txn_freeing_owned_addresses(replaced, &record.owner, owned)?;
        self.add_old_veth_index_delete_to_txn(replaced, record, &mut txn)?;
        Ok(txn)
    }

    /// Makes `txn` delete the index entry of the veth peer of `replaced`, unless `record` has taken
    /// that entry over.
    fn add_old_veth_index_delete_to_txn(
        &self,
        replaced: &AttachmentRecord,
        record: &AttachmentRecord,
        txn: &mut Txn,
    ) -> Result<()> {
        let has_same_peer = crate::veth_index::peer_index_key(replaced)
            == crate::veth_index::peer_index_key(record);
        if replaced.peer.is_none() || has_same_peer {
            return Ok(());
        }

        if let Some((key, revision)) = self.find_peer_index_entry(replaced)? {
            txn.compares.push(Compare::mod_revision_equals(key.clone(), revision));
            txn.success.push(Op::delete(key));
        }
        Ok(())
    }

    /// Returns the attachment's recorded addresses that it does not own in the store, because they
    /// are free or have another owner.
    pub fn find_recorded_ips_not_owned_in_store(
        &self,
        record: &AttachmentRecord,
    ) -> Result<Vec<IpAddr>> {
        // An attachment made with `--no-register` has no network, and so has no address records to
        // lose.
        let Some(network) = &record.network else {
            return Ok(Vec::new());
        };

        let mut owned =
            self.read_owned_addresses(&attachment_address_keys(record), &record.owner)?;
        // If an address was allocated twice, only its first owner counts as owning it. A later
        // owner keeps its existing link, but gets no new link.
        owned.retain(|entry| entry.record.owner.as_ref() == Some(&record.owner));

        let ips = record.addresses_of_both_link_ends().map(ipnetwork::IpNetwork::ip);
        Ok(ips
            .filter(|ip| {
                let key = keys::address_key(network, *ip);
                owned.iter().all(|entry| entry.key != key)
            })
            .collect())
    }

    /// Frees `addresses` of an attachment. Skips any address that the attachment does not own, or
    /// that its currently stored record still lists.
    pub fn free_ips_no_longer_in_attachment(
        &self,
        record: &AttachmentRecord,
        addresses: &[ipnetwork::IpNetwork],
    ) -> Result<()> {
        // `record` may be out of date, so the stored record decides which addresses are still
        // needed.
        let kept_keys = match self.attachment(&record.owner)? {
            Some(current) => self.address_keys_attachment_still_needs(&current)?,
            None => BTreeSet::new(),
        };

        for space in attachment_address_spaces(record) {
            for address in addresses {
                let key = keys::address_key(&space, address.ip());
                if !kept_keys.contains(&key) {
                    self.remove_address_owner(&key, &record.owner)?;
                }
            }
        }
        Ok(())
    }

    /// Frees the address of `conflict`, so that a new owner can take it. The caller must have
    /// checked that the owner no longer has an attachment record.
    pub fn free_abandoned_address(&self, conflict: &crate::AddressConflict) -> Result<()> {
        let key = keys::address_key(&conflict.network, conflict.ip);
        // An unused reservation, or an address of a host's link, has no attachment as its owner,
        // and stays.
        let Some(owner) = &conflict.existing.owner else {
            return Ok(());
        };

        self.remove_address_owner(&key, owner)?;
        // If the conflict was found in the address's extra record under its link, the main record
        // in its network has to go too.
        if let Some(network) = &conflict.existing.actual_network {
            self.remove_address_owner(&keys::address_key(network, conflict.ip), owner)?;
        }
        Ok(())
    }

    /// Removes `owner` from an address's owners. Returns whether `owner` was among them.
    pub(super) fn remove_address_owner(&self, key: &[u8], owner: &AttachmentId) -> Result<bool> {
        let is_owned = |record: &AddressRecord| record.has_owner(owner);
        // If several hosts share the network, they may still associate the address with its owner.
        // So the address is noted as freed before it becomes available.
        if self.records_freed_addresses
            && let Some(entry) = self.read_versioned_address(key)?
            && is_owned(&entry.record)
        {
            self.record_ip_freed_by_unknown_owner(key)?;
        }

        let freed = self.update_address_if(
            key,
            is_owned,
            |entry| entry.into_remove_owner_op(owner),
            DiskSyncMode::Now,
        )?;
        Ok(freed.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::{AttachmentRecord, Registry};
    use crate::record::decode;
    use netpipe_store::{Kv, LocalKv};

    fn sample_record(addresses: usize) -> AttachmentRecord {
        let addresses: Vec<String> =
            (0..addresses).map(|n| format!("10.0.{}.{}/16", n / 256, n % 256)).collect();
        let value = serde_json::json!({
            "version": 1, "host": "h", "target": "netns:blue", "ifname": "eth1",
            "state": "active", "boot_id": "b", "netns_cookie": 1, "kind": "bridge",
            "link": "br0", "host_ifname": "np1", "host_mac": "02:00:00:00:00:01",
            "mac": "02:00:00:00:00:02", "mtu": 1500, "network": "br0",
            "addresses": addresses,
        });
        decode(b"k", value.to_string().as_bytes()).unwrap()
    }

    fn open_temp_store() -> (tempfile::TempDir, LocalKv) {
        let dir = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(dir.path()).unwrap();
        (dir, kv)
    }

    fn current_revision(kv: &LocalKv) -> i64 {
        kv.range(&netpipe_store::RangeRequest::for_key(b"none".to_vec())).unwrap().revision
    }

    #[test]
    fn a_release_is_one_change_of_the_store() {
        let (_dir, kv) = open_temp_store();
        let registry = Registry::new(&kv, "h");
        let record = sample_record(5);
        assert!(registry.reserve_attachments(&[&record]).unwrap());
        let before = current_revision(&kv);

        registry.delete_attachment(&record).unwrap();
        assert_eq!(current_revision(&kv), before + 1);
        assert!(kv.get_prefix(b"").unwrap().is_empty());
    }

    #[test]
    fn many_attachments_are_deleted_in_few_changes_and_free_only_their_own_addresses() {
        let (_dir, kv) = open_temp_store();
        let registry = Registry::new(&kv, "h");
        let mut records = Vec::new();
        for (number, address) in sample_record(61).addresses.into_iter().enumerate() {
            let mut record = sample_record(0);
            record.owner.target = format!("netns:n{number}").parse().unwrap();
            record.addresses = vec![address];
            assert!(registry.reserve_attachments(&[&record]).unwrap());
            records.push(record);
        }
        let kept = records.pop().unwrap();
        records[0].addresses.extend(&kept.addresses);
        let before = current_revision(&kv);

        registry.delete_attachments(&Vec::from_iter(&records)).unwrap();
        assert_eq!(current_revision(&kv), before + 2);
        assert!(registry.find_recorded_ips_not_owned_in_store(&kept).unwrap().is_empty());
        registry.delete_attachment(&kept).unwrap();
        assert!(kv.get_prefix(b"").unwrap().is_empty());
    }

    #[test]
    fn a_freed_address_recognises_its_previous_owner_only_if_it_had_just_one() {
        let (_dir, kv) = open_temp_store();
        let registry = Registry::new(&kv, "h").with_freed_address_tracking(true);
        let tenant = "acme".parse().unwrap();
        let mut blue = sample_record(1);
        blue.tenant = Some("acme".parse().unwrap());
        let mut red = blue.clone();
        blue.aliases = vec!["8d4ad855e3a4".parse().unwrap()];
        let mut recreated = blue.clone();
        recreated.aliases = vec!["0123456789ab".parse().unwrap()];
        red.owner.target = "netns:red".parse().unwrap();

        // Lets `owner` take and free the address. Returns whether `recreated` and `red` then count
        // as its previous owner.
        let previous_owners_after = |owner: &AttachmentRecord| {
            assert!(registry.reserve_attachments(&[owner]).unwrap());
            registry.delete_attachment(owner).unwrap();
            let (freed, freed_revision) = registry
                .read_previous_owners_of_freed_ip(&tenant, owner.addresses[0].ip())
                .unwrap()
                .unwrap();
            assert_eq!(freed_revision, current_revision(&kv));
            [&recreated, &red].map(|record| freed.is_previous_owner(record))
        };

        assert_eq!(previous_owners_after(&blue), [true, false]);
        assert_eq!(previous_owners_after(&blue), [true, false]);
        assert_eq!(previous_owners_after(&red), [false; 2]);
        assert_eq!(previous_owners_after(&red), [false; 2]);
    }

    #[test]
    fn addresses_of_a_record_that_is_being_replaced_are_not_orphans() {
        let (_dir, kv) = open_temp_store();
        let registry = Registry::new(&kv, "h");
        let before = sample_record(2);
        assert!(registry.reserve_attachments(&[&before]).unwrap());
        let mut after = sample_record(1);
        after.replaces = Some(Box::new(before.clone()));
        registry.reserve_attachment(&after, Some(&before), &[]).unwrap().into_result().unwrap();

        let network = before.network.as_ref().unwrap();
        let try_free = |index: usize| {
            let ip = before.addresses[index].ip();
            registry.free_orphan_address(network, ip, &before.owner).unwrap()
        };
        assert!(!try_free(0) && !try_free(1));

        after.replaces = None;
        kv.put(&crate::keys::attachment_key(&after.owner), &crate::record::encode(&after).unwrap())
            .unwrap();
        assert!(!try_free(0) && try_free(1));
    }

    #[test]
    fn the_record_outlives_the_addresses_that_take_several_changes() {
        let (_dir, kv) = open_temp_store();
        let registry = Registry::new(&kv, "h");
        let mut extended = sample_record(200);
        let first = sample_record(100);
        assert!(registry.reserve_attachments(&[&first]).unwrap());
        let new_ips: Vec<_> = extended.addresses[100..].iter().map(|ip| ip.ip()).collect();
        registry
            .reserve_attachment(&extended, Some(&first), &new_ips)
            .unwrap()
            .into_result()
            .unwrap();

        registry.delete_attachment(&extended).unwrap();
        assert!(kv.get_prefix(b"").unwrap().is_empty());
        extended.addresses.truncate(1);
        assert_eq!(registry.find_recorded_ips_not_owned_in_store(&extended).unwrap().len(), 1);
    }
}
