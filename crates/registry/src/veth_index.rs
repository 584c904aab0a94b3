//! The index from the far ends of veth pairs to the attachments that own them.

use crate::record::{AddressRecord, AttachmentId, AttachmentRecord, decode, encode};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{IfName, Target};
use netpipe_store::{Op, Revision};

pub(super) fn peer_index_key(record: &AttachmentRecord) -> Option<Vec<u8>> {
    let peer = record.peer.as_ref()?;
    Some(keys::veth_peer_key(
        &record.owner.host,
        &peer.target,
        &peer.ifname,
    ))
}

pub(super) fn build_update_ops(
    before: Option<&AttachmentRecord>,
    after: &AttachmentRecord,
) -> Result<Vec<Op>> {
    let old = before.and_then(peer_index_key);
    let new = peer_index_key(after);
    let mut ops = Vec::new();
    if let Some(new) = &new {
        let held = AddressRecord::new_owned_by(&after.owner);
        ops.push(Op::put(new.clone(), encode(&held)?));
    }
    ops.extend(old.filter(|old| Some(old) != new.as_ref()).map(Op::delete));
    Ok(ops)
}

impl Registry<'_> {
    /// The attachments whose far ends are in a target, each with the far end's name.
    pub fn veth_peers_in_target(&self, target: &Target) -> Result<Vec<(IfName, AttachmentId)>> {
        let prefix = keys::target_veth_peers_prefix(self.host, target);
        let mut found = Vec::new();
        for pair in self.kv.get_prefix(&prefix)? {
            let entry: AddressRecord = decode(&pair.key, &pair.value)?;
            let name = String::from_utf8_lossy(&pair.key[prefix.len()..]).parse()?;
            found.extend(entry.owner.map(|owner| (name, owner)));
        }
        Ok(found)
    }

    /// The attachments themselves. One that cannot be read is its own target's to tell of.
    pub fn attachments_with_peer_in(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let mut records = Vec::new();
        for (_, owner) in self.veth_peers_in_target(target)? {
            records.extend(self.attachment(&owner).ok().flatten());
        }
        Ok(records)
    }

    /// The attachments of all hosts that are veth pairs between two targets.
    pub fn list_veth_owners(&self) -> Result<Vec<AttachmentId>> {
        let entries = self
            .kv
            .get_prefix(&keys::all_veth_peers_prefix())?
            .into_iter();
        let entries = entries.filter_map(|it| decode::<AddressRecord>(&it.key, &it.value).ok());
        Ok(entries.filter_map(|entry| entry.owner).collect())
    }

    /// The entry of a record's far end, with its revision, if that is still this record's.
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
        let own = entry.owner.as_ref() == Some(&record.owner);
        Ok(own.then_some((key, pair.mod_revision)))
    }
}
