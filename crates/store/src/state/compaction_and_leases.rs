//! The store's writes other than transactions: compactions, and the grants, renewals and
//! revocations of leases.

use std::ops::Bound;

use crate::{KvError, KvResult, LeaseGrant, LeaseId, Revision};

use super::codec::{encode_change_log_key, encode_history_key};
use super::events::ChangeLogRow;
use super::lease::{self, LeaseRow};
use super::tables::MvccTables;
use super::write::MvccWriter;
use super::{MAX_LEASE_TTL_SECS, MIN_LEASE_TTL_SECS};

/// Marks all but the last `retained` revisions as compacted. [`super::purge_compacted_rows`]
/// deletes their rows later.
pub fn mark_old_revisions_compacted(tables: &mut MvccTables, retained: Revision) -> KvResult<()> {
    // No lease has expired at the time 0.
    let time_before_any_expiry = 0;
    let mut writer = MvccWriter::begin_and_expire_leases(tables, time_before_any_expiry)?;
    let oldest = writer.meta.revision - retained;
    if oldest > writer.meta.compacted {
        writer.set_compacted_revision_without_purging(oldest)?;
    }
    writer.finish();
    Ok(())
}

impl MvccWriter<'_> {
    /// Compacts at `revision`: deletes the changes before it, with the versions that they
    /// superseded. Returns the current revision. The events of `revision` itself stay available.
    pub fn compact(&mut self, revision: Revision) -> KvResult<Revision> {
        let current = self.set_compacted_revision_without_purging(revision)?;
        let end = encode_change_log_key(revision, 0);
        let bounds = (Bound::Unbounded, Bound::Excluded(end.as_slice()));

        // Collect the keys first, because a table cannot change while it is being scanned.
        let mut obsolete_keys = Vec::new();
        for entry in self.tables.changes.range(bounds)? {
            let (change_key, row) = entry?;
            let change = ChangeLogRow::decode(row.value())?;
            let history_key = encode_history_key(change.key, change.previous_mod_revision()?);
            obsolete_keys.push((change_key.value().to_vec(), history_key));
        }

        for (change_key, history_key) in obsolete_keys {
            self.tables.changes.remove(&change_key);
            self.tables.history.remove(&history_key);
        }
        Ok(current)
    }

    /// Like [`MvccWriter::compact`], but only records `revision`, so that readers refuse earlier
    /// ones. The obsolete rows are left for [`super::purge_compacted_rows`].
    pub fn set_compacted_revision_without_purging(
        &mut self,
        revision: Revision,
    ) -> KvResult<Revision> {
        if revision <= self.meta.compacted {
            return Err(KvError::Compacted);
        }
        if revision > self.meta.revision {
            return Err(KvError::FutureRevision);
        }
        self.meta.compacted = revision;
        Ok(self.meta.revision)
    }

    /// Grants a lease with the id `id`. The caller must choose the id, because a replicated store
    /// has to pick it before replicating the request.
    ///
    /// # Errors
    /// Fails like [`crate::Kv::lease_grant`], and with [`KvError::LeaseNotFound`] if `id` is 0.
    pub fn lease_grant(&mut self, ttl: i64, id: LeaseId) -> KvResult<LeaseGrant> {
        if id == 0 {
            return Err(KvError::LeaseNotFound);
        }
        if ttl > MAX_LEASE_TTL_SECS {
            return Err(KvError::LeaseTtlTooLarge);
        }
        if lease::find(&self.tables.leases, id)?.is_some() {
            return Err(KvError::LeaseExists);
        }

        let ttl = ttl.max(MIN_LEASE_TTL_SECS);
        self.tables.put_lease(id, LeaseRow::starting_at(ttl, self.now))?;
        self.touched = true;
        Ok(LeaseGrant { id, ttl, revision: self.meta.revision })
    }

    /// Revokes a lease and deletes its keys in one revision. Returns the current revision.
    pub fn lease_revoke(&mut self, id: LeaseId) -> KvResult<Revision> {
        if lease::find(&self.tables.leases, id)?.is_none() {
            return Err(KvError::LeaseNotFound);
        }

        for key in lease::list_attached_keys(&self.tables.leases, id)? {
            if let Some(kv) = self.find_key(&key)? {
                self.delete(&kv);
            }
        }
        self.tables.delete_lease(id)?;
        self.touched = true;
        self.advance_revision_if_anything_changed();
        Ok(self.meta.revision)
    }

    /// Restarts a lease's TTL from now. Returns the TTL in seconds, or 0 if the lease does not
    /// exist.
    pub fn lease_keepalive(&mut self, id: LeaseId) -> KvResult<i64> {
        let Some(lease) = lease::find(&self.tables.leases, id)? else {
            return Ok(0);
        };

        self.tables.put_lease(id, LeaseRow::starting_at(lease.ttl, self.now))?;
        self.touched = true;
        Ok(lease.ttl)
    }
}
