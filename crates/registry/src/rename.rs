//! Gives an attachment another target name or interface name in the store. An attachment's keys
//! include both names, so the keys move.

use crate::guarded_write::{DiskSyncMode, RecordUnchangedCondition};
use crate::record::{AttachmentRecord, encode};
use crate::release::attachment_address_keys;
use crate::{Registry, address_conflict, concurrent_change_error, keys};
use netpipe_base::Result;
use netpipe_store::{Compare, Op, Txn};

impl Registry<'_> {
    /// Replaces the record `before` with `after`, which has another target or interface name, and
    /// transfers the addresses to the new ID. The index of veth peers is not updated. Fails if the
    /// new ID is taken or `before` is outdated.
    pub fn rename_attachment(
        &self,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
    ) -> Result<()> {
        let old_id = &before.owner;
        let new_id = &after.owner;
        let mut txn = Txn::when([Compare::key_missing_txn_guard(keys::attachment_key(new_id))])
            .then([
                // Write the new record first, so that watchers do not mistake the deletion for a
                // disconnection.
                Op::put(keys::attachment_key(new_id), encode(after)?),
                Op::delete(keys::attachment_key(old_id)),
                Op::delete(keys::link_user_key(old_id, before.parent_link())),
                crate::build_link_user_put_op(after),
            ]);

        for entry in self.read_owned_addresses(&attachment_address_keys(before), old_id)? {
            txn.compares.push(entry.revision_unchanged_txn_guard());
            let mut owners = entry.record.into_owners();
            for address_owner in &mut owners {
                if address_owner.owner.as_ref() == Some(old_id) {
                    address_owner.owner = Some(new_id.clone());
                }
            }
            txn.success.push(address_conflict::build_set_owners_op(&entry.key, owners)?);
        }

        let guard = RecordUnchangedCondition::new(keys::attachment_key(old_id), before)?;
        if !self.commit_if_unchanged(&[guard], txn, DiskSyncMode::Now)? {
            return Err(concurrent_change_error());
        }
        Ok(())
    }
}
