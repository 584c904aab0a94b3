//! An index that finds a veth pair between two containers from its far end.
//!
//! Such a pair has one record, filed under one target. The other end, the *peer*, gets an index
//! entry such as `peers/h1/db/eth1`, whose value names the attachment.

use crate::record::{AddressRecord, AttachmentId, AttachmentRecord, decode, encode};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{IfName, Target};
use netpipe_store::{Op, Revision};

/// Returns the key of the index entry for the record's peer, or `None` if the record is not a veth
/// pair between two targets.
pub(super) fn peer_index_key(record: &AttachmentRecord) -> Option<Vec<u8>> {
    let peer = record.peer.as_ref()?;
    Some(keys::veth_peer_key(&record.owner.host, &peer.target, &peer.ifname))
}

pub(super) fn build_update_ops(
    before: Option<&AttachmentRecord>,
    after: &AttachmentRecord,
) -> Result<Vec<Op>> {
    let old_key = before.and_then(peer_index_key);
    let new_key = peer_index_key(after);

    let mut ops = Vec::new();
    if let Some(new_key) = &new_key {
        // An index entry reuses the format of an address record, with only the owner set.
        let entry = AddressRecord::new_address_record_for_owner(&after.owner);
        ops.push(Op::put(new_key.clone(), encode(&entry)?));
    }
    if old_key != new_key
        && let Some(old_key) = old_key
    {
        ops.push(Op::delete(old_key));
    }
    Ok(ops)
}

impl Registry<'_> {
    /// Returns the attachments whose veth peer is in `target`, each with the peer's interface name.
    pub fn veth_peers_in_target(&self, target: &Target) -> Result<Vec<(IfName, AttachmentId)>> {
        let prefix = keys::target_veth_peers_prefix(self.host, target);
        let mut peers = Vec::new();
        for pair in self.kv.get_prefix(&prefix)? {
            let entry: AddressRecord = decode(&pair.key, &pair.value)?;
            let name = String::from_utf8_lossy(&pair.key[prefix.len()..]).parse()?;
            if let Some(owner) = entry.owner {
                peers.push((name, owner));
            }
        }
        Ok(peers)
    }

    /// Returns the records of the attachments whose veth peer is in `target`. Unreadable records
    /// are skipped, because a command on the attachment's own target reports them.
    pub fn attachments_with_peer_in(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let mut records = Vec::new();
        for (_, owner) in self.veth_peers_in_target(target)? {
            if let Ok(Some(record)) = self.attachment(&owner) {
                records.push(record);
            }
        }
        Ok(records)
    }

    /// Returns the IDs of the attachments, on all hosts, that are veth pairs between two targets.
    pub fn list_veth_pair_attachment_ids(&self) -> Result<Vec<AttachmentId>> {
        let pairs = self.kv.get_prefix(&keys::all_veth_peers_prefix())?;
        Ok(pairs
            .iter()
            .filter_map(|pair| decode::<AddressRecord>(&pair.key, &pair.value).ok())
            .filter_map(|entry| entry.owner)
            .collect())
    }

    /// Returns the key and revision of the index entry for a record's veth peer, if that entry
    /// still names this record.
    pub(super) fn find_peer_index_entry(
        &self,
        record: &AttachmentRecord,
    ) -> Result<Option<(Vec<u8>, Revision)>> {
        let Some(key) = peer_index_key(record) else {
            return Ok(None);
        };
        let Some(pair) = self.kv.get(&key)? else {
            return Ok(None);
        };

        let entry: AddressRecord = decode(&pair.key, &pair.value)?;
        let is_own_entry = entry.owner.as_ref() == Some(&record.owner);
        Ok(is_own_entry.then_some((key, pair.mod_revision)))
    }
}
