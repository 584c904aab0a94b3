//! An attachment whose interface gets another name, which all its records are under.

use crate::guarded_write::{DiskSyncMode, RecordGuard};
use crate::record::{AttachmentRecord, encode};
use crate::release::attachment_address_keys;
use crate::{Registry, address_conflict, concurrent_change_error, keys};
use netpipe_base::Result;
use netpipe_store::{Compare, Op, Txn};

impl Registry<'_> {
    /// Puts `after`, which differs in the interface's name, in the place of `before`; its
    /// addresses stay its own.
    pub fn rename_attachment(
        &self,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
    ) -> Result<()> {
        let old = &before.owner;
        let new = &after.owner;
        let mut txn = Txn::when([Compare::key_missing(keys::attachment_key(new))]).then([
            // First, so that watchers do not take the deletion for a disconnection.
            Op::put(keys::attachment_key(new), encode(after)?),
            Op::delete(keys::attachment_key(old)),
            Op::delete(keys::link_user_key(old, before.parent_link())),
            crate::build_link_user_put_op(after),
        ]);
        for seen in self.read_owned_addresses(&attachment_address_keys(before), old)? {
            txn.compares.push(seen.unchanged_guard());
            let mut holders = seen.held.into_owners();
            for one in &mut holders {
                if one.owner.as_ref() == Some(old) {
                    one.owner = Some(new.clone());
                }
            }
            txn.success
                .push(address_conflict::build_set_owners_op(&seen.key, holders)?);
        }
        let read = RecordGuard::new(keys::attachment_key(old), before)?;
        let done = self.commit_if_unchanged(&[read], txn, DiskSyncMode::Now)?;
        done.then_some(()).ok_or_else(concurrent_change_error)
    }
}
