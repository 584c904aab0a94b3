//! An attachment whose interface gets another name, which all its records are under.

use crate::as_read::{AsRead, Disk};
use crate::record::{AttachmentRecord, encode};
use crate::release::held;
use crate::{Registry, keys, rival, was_faster};
use netpipe_base::Result;
use netpipe_store::{Compare, Op, Txn};

impl Registry<'_> {
    /// Puts `after`, which differs in the interface's name, in the place of `before`; its
    /// addresses stay its own.
    pub fn rename(&self, before: &AttachmentRecord, after: &AttachmentRecord) -> Result<()> {
        let (old, new) = (&before.owner, &after.owner);
        let mut txn = Txn::when([Compare::missing(keys::attachment(new))]).then([
            // First, so that watchers do not take the deletion for a disconnection.
            Op::put(keys::attachment(new), encode(after)?),
            Op::delete(keys::attachment(old)),
            Op::delete(keys::user(old, before.uplink())),
            crate::user_entry(after),
        ]);
        for seen in self.owned(&held(before), old)? {
            txn.compares.push(seen.unchanged());
            let mut holders = seen.held.holders();
            for one in &mut holders {
                if one.owner.as_ref() == Some(old) {
                    one.owner = Some(new.clone());
                }
            }
            txn.success.push(rival::written(&seen.key, holders)?);
        }
        let read = AsRead::new(keys::attachment(old), before)?;
        let done = self.change(&[read], txn, Disk::Now)?;
        done.then_some(()).ok_or_else(was_faster)
    }
}
