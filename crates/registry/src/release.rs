//! Giving back what an attachment holds.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::guarded_write::DiskSyncMode;
use crate::record::{AddressRecord, AttachmentId, AttachmentRecord, decode, encode};
use crate::reservation::VersionedAddressRecord;
use crate::segment::attachment_address_spaces;
use crate::{MAX_CAS_ATTEMPTS, Registry, concurrent_change_error, keys};
use netpipe_base::Result;
use netpipe_store::{Compare, Op, Txn};

/// How many addresses one transaction frees. etcd allows 128 operations: two for each address, and a few for the
/// record and its entries in the indices.
const MAX_ADDRESSES_PER_TXN: usize = 62;

/// The keys of an attachment's addresses and of what it replaces, each once.
pub(super) fn attachment_address_keys(record: &AttachmentRecord) -> BTreeSet<Vec<u8>> {
    let own = attachment_address_spaces(record)
        .into_iter()
        .flat_map(|space| {
            let ips = record.all_addresses().map(ipnetwork::IpNetwork::ip);
            ips.map(move |ip| keys::address_key(&space, ip))
        });
    let before = record
        .replaces
        .iter()
        .flat_map(|before| attachment_address_keys(before));
    own.chain(before).collect()
}

impl Registry<'_> {
    /// Marks attachments as being taken down, all of them or none in each transaction, and
    /// gives them as they are then; those that are gone are left out. The mark need not
    /// survive a power cut, which takes the links along.
    pub fn mark_detaching(&self, owners: &[&AttachmentId]) -> Result<Vec<AttachmentRecord>> {
        let mut marked = Vec::with_capacity(owners.len());
        for owners in owners.chunks(MAX_ADDRESSES_PER_TXN) {
            marked.extend(self.mark_chunk_detaching(owners)?);
        }
        Ok(marked)
    }

    fn mark_chunk_detaching(&self, owners: &[&AttachmentId]) -> Result<Vec<AttachmentRecord>> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let mut marked = Vec::with_capacity(owners.len());
            let mut compares = Vec::new();
            let mut ops = Vec::new();
            for owner in owners {
                let Some(pair) = self.kv.get(&keys::attachment_key(owner))? else {
                    continue;
                };
                let mut record: AttachmentRecord = decode(&pair.key, &pair.value)?;
                if !record.detaching {
                    // So many listings would not fit into one transaction.
                    (record.detaching, record.listing) = (true, None);
                    compares.push(Compare::mod_revision_equals(
                        pair.key.clone(),
                        pair.mod_revision,
                    ));
                    ops.push(Op::put(pair.key, encode(&record)?));
                }
                marked.push(record);
            }
            if ops.is_empty()
                || self
                    .kv
                    .txn_unsynced(&Txn::when(compares).then(ops))?
                    .succeeded
            {
                return Ok(marked);
            }
        }
        Err(concurrent_change_error())
    }

    /// Forgets an attachment and frees those of its addresses it still owns, in one
    /// transaction: a record without its addresses would claim what others may have by
    /// now. A record that is gone already is success.
    pub fn delete_attachment(&self, record: &AttachmentRecord) -> Result<()> {
        let keys = attachment_address_keys(record);
        for _ in 0..MAX_CAS_ATTEMPTS {
            let mut owned = self.read_owned_addresses(&keys, &record.owner)?;
            // More than one transaction takes: the record stays until the last of them.
            let last = owned.len() <= MAX_ADDRESSES_PER_TXN;
            owned.truncate(MAX_ADDRESSES_PER_TXN);
            let txn = Txn::when(owned.iter().map(VersionedAddressRecord::unchanged_guard));
            let mut ops = self.freed_address_put_ops(record, owned.iter().map(|it| &it.key))?;
            for seen in owned {
                ops.push(seen.into_remove_owner_op(&record.owner)?);
            }
            if last {
                ops.push(Op::delete(keys::attachment_key(&record.owner)));
                ops.push(Op::delete(keys::link_user_key(
                    &record.owner,
                    record.parent_link(),
                )));
                if let Some((key, _)) = self.find_peer_index_entry(record)? {
                    ops.push(Op::delete(key));
                }
            }
            if self.kv.txn(&txn.then(ops))?.succeeded && last {
                return Ok(());
            }
        }
        Err(concurrent_change_error())
    }

    /// The keys of [`attachment_address_keys`] that the record needs. Its addresses are in the link's address space on
    /// this host only if its network is on another segment.
    fn needed_address_keys(&self, record: &AttachmentRecord) -> Result<BTreeSet<Vec<u8>>> {
        let mut keys = attachment_address_keys(record);
        if record.replaces.is_none() && !self.is_network_on_other_segment(record)? {
            keys.retain(|key| {
                let of = keys::parse_network_and_ip(key).map(|(network, _)| network);
                of == record.network
            });
        }
        Ok(keys)
    }

    /// The entries that list an attachment, as the holder or as a rival.
    pub(super) fn read_owned_addresses(
        &self,
        keys: &BTreeSet<Vec<u8>>,
        owner: &AttachmentId,
    ) -> Result<Vec<VersionedAddressRecord>> {
        let mut owned = Vec::with_capacity(keys.len());
        for key in keys {
            let seen = self.read_versioned_address(key)?;
            owned.extend(seen.filter(|seen| seen.held.has_owner(owner)));
        }
        Ok(owned)
    }

    /// The operations that release the addresses of the replaced attachment, as many as fit into
    /// one transaction; `gc` frees the rest.
    pub(super) fn build_free_replaced_txn(&self, record: &AttachmentRecord) -> Result<Txn> {
        let Some(before) = &record.replaces else {
            return Ok(Txn::default());
        };
        let mut kept = record.clone();
        kept.replaces = None;
        let gone = &attachment_address_keys(before) - &self.needed_address_keys(&kept)?;
        let mut owned = self.read_owned_addresses(&gone, &record.owner)?;
        owned.truncate(MAX_ADDRESSES_PER_TXN - 1);
        let mut changes = Txn::when(owned.iter().map(VersionedAddressRecord::unchanged_guard));
        changes.success = self.freed_address_put_ops(before, owned.iter().map(|it| &it.key))?;
        for seen in owned {
            changes
                .success
                .push(seen.into_remove_owner_op(&record.owner)?);
        }
        if before.peer.is_some()
            && crate::veth_index::peer_index_key(before)
                != crate::veth_index::peer_index_key(record)
        {
            let entry = self.find_peer_index_entry(before)?;
            if let Some((key, revision)) = entry {
                let unchanged = Compare::mod_revision_equals(key.clone(), revision);
                changes.compares.push(unchanged);
                changes.success.push(Op::delete(key));
            }
        }
        Ok(changes)
    }

    /// The recorded addresses that the attachment should own, but does not: they are free, or have
    /// another owner.
    pub fn find_lost_addresses(&self, record: &AttachmentRecord) -> Result<Vec<IpAddr>> {
        let Some(network) = &record.network else {
            return Ok(Vec::new());
        };
        let mut owned =
            self.read_owned_addresses(&attachment_address_keys(record), &record.owner)?;
        // A rival keeps the link that it has, but gets no new one beside the holder.
        owned.retain(|seen| seen.held.owner.as_ref() == Some(&record.owner));
        let ips = record.all_addresses().map(ipnetwork::IpNetwork::ip);
        Ok(ips
            .filter(|ip| {
                let key = keys::address_key(network, *ip);
                owned.iter().all(|seen| seen.key != key)
            })
            .collect())
    }

    /// Frees addresses of an attachment, each only if the attachment owns it, and does not hold it
    /// by what is recorded now.
    pub fn free_addresses(
        &self,
        record: &AttachmentRecord,
        addresses: &[ipnetwork::IpNetwork],
    ) -> Result<()> {
        let now = self.attachment(&record.owner)?;
        let kept = now.map(|now| self.needed_address_keys(&now)).transpose()?;
        let kept = kept.unwrap_or_default();
        for space in attachment_address_spaces(record) {
            for address in addresses {
                let key = keys::address_key(&space, address.ip());
                if !kept.contains(&key) {
                    self.remove_address_owner(&key, &record.owner)?;
                }
            }
        }
        Ok(())
    }

    /// Takes an address from an attachment that has no record any more, for a new owner.
    pub fn free_abandoned_address(&self, taken: &crate::AddressConflict) -> Result<()> {
        let key = keys::address_key(&taken.network, taken.ip);
        let Some(owner) = &taken.held.owner else {
            return Ok(());
        };
        self.remove_address_owner(&key, owner)?;
        if let Some(network) = &taken.held.of {
            self.remove_address_owner(&keys::address_key(network, taken.ip), owner)?;
        }
        Ok(())
    }

    /// Takes an address from one of its holders; whether it was one.
    pub(super) fn remove_address_owner(&self, key: &[u8], owner: &AttachmentId) -> Result<bool> {
        let mine = |held: &AddressRecord| held.has_owner(owner);
        if self.notes_freed
            && self
                .read_versioned_address(key)?
                .is_some_and(|it| mine(&it.held))
        {
            self.record_freed_without_owner(key)?;
        }
        let freed = self.update_address_if(
            key,
            mine,
            |seen| seen.into_remove_owner_op(owner),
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
        let addresses: Vec<String> = (0..addresses)
            .map(|n| format!("10.0.{}.{}/16", n / 256, n % 256))
            .collect();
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
        kv.range(&netpipe_store::RangeRequest::for_key(b"none".to_vec()))
            .unwrap()
            .revision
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
    fn only_the_one_previous_holder_is_back_at_its_address() {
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
        let back_after = |holder: &AttachmentRecord| {
            assert!(registry.reserve_attachments(&[holder]).unwrap());
            registry.delete_attachment(holder).unwrap();
            let (freed, at) = registry
                .freed_address_record(&tenant, holder.addresses[0].ip())
                .unwrap()
                .unwrap();
            assert_eq!(at, current_revision(&kv));
            [&recreated, &red].map(|it| freed.is_previous_owner(it))
        };
        assert_eq!(back_after(&blue), [true, false]);
        assert_eq!(back_after(&blue), [true, false]);
        assert_eq!(back_after(&red), [false; 2]);
        assert_eq!(back_after(&red), [false; 2]);
    }

    #[test]
    fn what_a_replacement_has_not_replaced_yet_is_no_orphan() {
        let (_dir, kv) = open_temp_store();
        let registry = Registry::new(&kv, "h");
        let before = sample_record(2);
        assert!(registry.reserve_attachments(&[&before]).unwrap());
        let mut after = sample_record(1);
        after.replaces = Some(Box::new(before.clone()));
        registry
            .reserve_attachment(&after, Some(&before), &[])
            .unwrap()
            .unwrap();
        let network = before.network.as_ref().unwrap();
        let freed = |nth: usize| {
            let ip = before.addresses[nth].ip();
            registry
                .free_orphan_address(network, ip, &before.owner)
                .unwrap()
        };
        assert!(!freed(0) && !freed(1));
        after.replaces = None;
        kv.put(
            &crate::keys::attachment_key(&after.owner),
            &crate::record::encode(&after).unwrap(),
        )
        .unwrap();
        assert!(!freed(0) && freed(1));
    }

    #[test]
    fn the_record_outlives_the_addresses_that_take_several_changes() {
        let (_dir, kv) = open_temp_store();
        let registry = Registry::new(&kv, "h");
        let mut all = sample_record(200);
        let first = sample_record(100);
        assert!(registry.reserve_attachments(&[&first]).unwrap());
        let fresh: Vec<_> = all.addresses[100..].iter().map(|ip| ip.ip()).collect();
        registry
            .reserve_attachment(&all, Some(&first), &fresh)
            .unwrap()
            .unwrap();
        registry.delete_attachment(&all).unwrap();
        assert!(kv.get_prefix(b"").unwrap().is_empty());
        all.addresses.truncate(1);
        assert_eq!(registry.find_lost_addresses(&all).unwrap().len(), 1);
    }
}
