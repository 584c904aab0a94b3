//! Writes an attachment's record: as pending together with the claims on its addresses, and later
//! as active or changed.

use std::net::IpAddr;

use crate::guarded_write::{DiskSyncMode, RecordUnchangedCondition};
use crate::record::{AddressRecord, AttachmentRecord, encode};
use crate::segment::count_free_compare_slots_in_txn;
use crate::{Registry, ReservationOutcome, concurrent_change_error, keys, veth_index};
use netpipe_base::{Error, Result};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, Op, Txn};

impl Registry<'_> {
    /// Writes a pending record and reserves the addresses in `new_ips`, atomically. `previous` is
    /// the stored record as the caller last read it, or `None` for a new attachment. An address
    /// that is taken gives the outcome `AddressInUse`.
    ///
    /// # Errors
    /// The stored record no longer matches `previous`, or `new_ips` do not fit into one
    /// transaction.
    pub fn reserve_attachment(
        &self,
        record: &AttachmentRecord,
        previous: Option<&AttachmentRecord>,
        new_ips: &[IpAddr],
    ) -> Result<ReservationOutcome<()>> {
        let mut reserve_txn = ReservationTxn::default();
        reserve_txn.add_record_writes(record, previous)?;
        self.add_address_claims_to_txn(record, new_ips, &mut reserve_txn)?;
        // The store limits the number of writes in a transaction.
        if reserve_txn.txn.success.len() > MAX_TXN_OPS {
            return Err(too_many_addresses_error(new_ips.len()));
        }
        self.add_segment_ip_uniqueness_to_txn(record, new_ips, &mut reserve_txn)?;

        let sync_mode = disk_sync_mode_for_attachments(&[record]);
        if self.commit_if_unchanged(&reserve_txn.guards, reserve_txn.txn, sync_mode)? {
            return Ok(ReservationOutcome::Reserved(()));
        }

        // A condition failed, and nothing was written. Either an address is taken, or another
        // process has changed the records.
        self.explain_failed_reservation(record, new_ips)
    }

    /// Requires `new_ips` to be free in the other address spaces of the layer 2 segment. Also records
    /// the addresses there, if those writes fit into the transaction.
    fn add_segment_ip_uniqueness_to_txn(
        &self,
        record: &AttachmentRecord,
        new_ips: &[IpAddr],
        reserve_txn: &mut ReservationTxn,
    ) -> Result<()> {
        let spare_compares = count_free_compare_slots_in_txn(reserve_txn);
        // `build_ip_uniqueness_txn_guards` returns `None` if two records want the same address, which
        // cannot happen with the single record here.
        let uniqueness = self
            .build_ip_uniqueness_txn_guards(&[(record, new_ips)], spare_compares)?
            .unwrap_or_default();

        reserve_txn.txn.compares.extend(uniqueness.compares);
        let writes_fit = reserve_txn.txn.success.len() + uniqueness.ops.len() < MAX_TXN_OPS;
        if writes_fit {
            reserve_txn.txn.success.extend(uniqueness.ops);
        }
        Ok(())
    }

    /// Claims each of `new_ips` for `record`. An address must be free, or have a reservation that the
    /// attachment may borrow.
    fn add_address_claims_to_txn(
        &self,
        record: &AttachmentRecord,
        new_ips: &[IpAddr],
        reserve_txn: &mut ReservationTxn,
    ) -> Result<()> {
        // An attachment made with `--no-register` has no network, and claims no addresses.
        let Some(network) = &record.network else {
            return Ok(());
        };

        let owned_value = encode(&AddressRecord::new_address_record_for_owner(&record.owner))?;
        for ip in new_ips {
            let key = keys::address_key(network, *ip);
            // A reserved address is borrowed, provided that its record stays unchanged. A rollback
            // may have reserved one for this attachment. Any other must have no record yet.
            let (condition, value) = match self.find_usable_reservation(record, *ip, &key)? {
                Some(reservation) => (
                    reservation.revision_unchanged_txn_guard(),
                    encode(&reservation.record.with_attachment_using_reservation(&record.owner))?,
                ),
                None if record.replaces.is_some()
                    && self.is_attachment_sole_owner_of_ip(record, *ip)? =>
                {
                    (Compare::value_equals(key.clone(), owned_value.clone()), owned_value.clone())
                }
                None => (Compare::key_missing_txn_guard(key.clone()), owned_value.clone()),
            };
            reserve_txn.txn.compares.push(condition);
            reserve_txn.txn.success.push(Op::put(key, value));
        }
        Ok(())
    }

    /// Finds the address among `new_ips` that made a reservation fail. If all of them are free,
    /// fails with the error for a concurrent change.
    fn explain_failed_reservation(
        &self,
        record: &AttachmentRecord,
        new_ips: &[IpAddr],
    ) -> Result<ReservationOutcome<()>> {
        // Without a network no address was claimed, so it is the attachment's own record that has
        // changed.
        let Some(network) = &record.network else {
            return Err(concurrent_change_error());
        };

        // Look for a conflict in the segment's other address spaces first. The loop below checks
        // this network's own addresses, and could wrongly report a reservation that the attachment
        // is allowed to use.
        if let Some(conflict) =
            self.find_ip_conflict_in_other_address_space(&[(record, new_ips)])?
        {
            return Ok(ReservationOutcome::AddressInUse(Box::new(conflict)));
        }
        for ip in new_ips {
            if let Some(existing) = self.address_record(network, *ip)? {
                let conflict = self.build_address_conflict(existing, network, *ip);
                return Ok(ReservationOutcome::AddressInUse(Box::new(conflict)));
            }
        }
        Err(concurrent_change_error())
    }

    /// Reserves several new attachments in one transaction, all or none.
    ///
    /// Returns `false` if a record already exists, an address is taken or requested twice on one
    /// layer 2 segment, or the writes do not fit. The caller must limit the number of records, with
    /// the help of `reservation_op_count`.
    pub fn reserve_attachments(&self, records: &[&AttachmentRecord]) -> Result<bool> {
        let ips_by_record: Vec<Vec<IpAddr>> = records
            .iter()
            .map(|record| record.addresses.iter().map(|ip| ip.ip()).collect())
            .collect();
        let records_with_ips: Vec<_> =
            records.iter().copied().zip(ips_by_record.iter().map(Vec::as_slice)).collect();

        let mut reserve_txn = ReservationTxn::default();
        for (record, new_ips) in &records_with_ips {
            let previous = None;
            reserve_txn.add_record_writes(record, previous)?;
            self.add_address_claims_to_txn(record, new_ips, &mut reserve_txn)?;
        }

        // Require the addresses to be free in the segment's other address spaces too. `None` means
        // that two of the records want the same address.
        let Some(uniqueness) = self.build_ip_uniqueness_txn_guards(
            &records_with_ips,
            count_free_compare_slots_in_txn(&reserve_txn),
        )?
        else {
            return Ok(false);
        };
        reserve_txn.txn.compares.extend(uniqueness.compares);
        // Unlike in `reserve_attachment`, the extra writes to those address spaces are not dropped
        // to make the transaction fit.
        reserve_txn.txn.success.extend(uniqueness.ops);
        if reserve_txn.txn.success.len() > MAX_TXN_OPS {
            return Ok(false);
        }

        self.commit_if_unchanged(
            &reserve_txn.guards,
            reserve_txn.txn,
            disk_sync_mode_for_attachments(records),
        )
    }

    /// Marks several pending records as active in one transaction, without a disk sync. Unlike
    /// [`Registry::activate_attachment`], this does not free anything that the records replace.
    pub fn activate_attachments(
        &self,
        records: &[&AttachmentRecord],
    ) -> Result<Vec<AttachmentRecord>> {
        let mut guards = Vec::new();
        let mut ops = Vec::new();
        let mut active_records = Vec::with_capacity(records.len());
        for record in records {
            let active = record.to_active();
            let key = keys::attachment_key(&record.owner);
            guards.push(RecordUnchangedCondition::new(key.clone(), *record)?);
            ops.push(Op::put(key, encode(&active)?));
            active_records.push(active);
        }

        if !self.commit_if_unchanged(&guards, Txn::unconditional(ops), DiskSyncMode::Later)? {
            return Err(concurrent_change_error());
        }
        Ok(active_records)
    }

    /// Replaces the stored record `before` with `after`, and fails if the stored record has
    /// changed. No address is reserved or freed.
    pub fn update_attachment(
        &self,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
    ) -> Result<()> {
        let (guard, txn) = build_attachment_update_txn(before, after)?;
        if !self.commit_if_unchanged(&[guard], txn, DiskSyncMode::Now)? {
            return Err(concurrent_change_error());
        }
        Ok(())
    }

    /// Marks a pending record as active, frees whatever the attachment replaces, and returns the
    /// active record.
    ///
    /// The write does not wait for the disk. A power cut destroys the attachment anyway. The
    /// reservation is already on disk, unless the link is still waiting for its engine to move it.
    pub fn activate_attachment(&self, record: &AttachmentRecord) -> Result<AttachmentRecord> {
        let active = record.to_active();
        let (guard, mut txn) = build_attachment_update_txn(record, &active)?;
        // If this attachment replaces an earlier one, the same transaction frees the old addresses
        // that are no longer needed.
        let superseded = self.build_txn_freeing_replaced_attachment_ips(record)?;
        txn.compares.extend(superseded.compares);
        txn.success.extend(superseded.success);

        if !self.commit_if_unchanged(&[guard], txn, DiskSyncMode::Later)? {
            return Err(concurrent_change_error());
        }
        Ok(active)
    }
}

#[derive(Default)]
pub(super) struct ReservationTxn {
    /// The conditions that existing attachment records are unchanged.
    pub(super) guards: Vec<RecordUnchangedCondition>,
    /// The other conditions (`compares`), and the writes (`success`).
    pub(super) txn: Txn,
}

impl ReservationTxn {
    /// Writes `record` and its index entries, on condition that the stored record is still
    /// `previous`, or is missing if that is `None`.
    fn add_record_writes(
        &mut self,
        record: &AttachmentRecord,
        previous: Option<&AttachmentRecord>,
    ) -> Result<()> {
        let key = keys::attachment_key(&record.owner);
        match previous {
            None => self.txn.compares.push(Compare::key_missing_txn_guard(key.clone())),
            Some(previous) => {
                self.guards.push(RecordUnchangedCondition::new(key.clone(), previous)?);
            }
        }

        let writes = &mut self.txn.success;
        writes.push(Op::put(key, encode(record)?));
        writes.push(build_link_user_put_op(record));
        if let Some(previous) = previous
            && previous.parent_link() != record.parent_link()
        {
            let old_key = keys::link_user_key(&previous.owner, previous.parent_link());
            writes.push(Op::delete(old_key));
        }
        writes.extend(veth_index::build_update_ops(previous, record)?);
        Ok(())
    }
}

/// Returns how many transaction operations are needed to reserve `record`; etcd allows 128. The
/// count omits the extra writes to other address spaces on the same layer 2 segment.
pub fn reservation_op_count(record: &AttachmentRecord) -> usize {
    // Two writes are always needed: the attachment's record, and its entry in the index of
    // attachments by link.
    const FIXED_OPS: usize = 2;
    let veth_index_ops = usize::from(record.peer.is_some());
    FIXED_OPS + record.addresses_of_both_link_ends().count() + veth_index_ops
}

/// Returns whether writing these records must wait for a disk sync.
///
/// No sync is needed if every link is still waiting for its container engine to move it into the
/// container. A power cut removes such a link, and its record is written again after the move.
fn disk_sync_mode_for_attachments(records: &[&AttachmentRecord]) -> DiskSyncMode {
    if records.iter().all(|record| record.awaits_engine_move()) {
        DiskSyncMode::Later
    } else {
        DiskSyncMode::Now
    }
}

/// Builds the error for addresses that exceed the transaction limit. The number of explicit
/// addresses is limited, so only `auto` in a network with very many subnets can cause it.
fn too_many_addresses_error(count: usize) -> Error {
    let message = format!("{count} addresses are more than one attach can reserve");
    let hint = "pass --subnet to choose from fewer of the network's subnets";
    Error::usage(message).with_hint(hint)
}

pub(super) fn build_link_user_put_op(record: &AttachmentRecord) -> Op {
    Op::put(keys::link_user_key(&record.owner, record.parent_link()), Vec::new())
}

/// Builds the writes that replace `before` with `after` and update the indexes, and the guard that
/// checks that `before` is still stored. Address records are not changed.
fn build_attachment_update_txn(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<(RecordUnchangedCondition, Txn)> {
    let key = keys::attachment_key(&after.owner);
    let guard = RecordUnchangedCondition::new(key.clone(), before)?;
    let mut ops = vec![Op::put(key, encode(after)?)];

    if before.parent_link() != after.parent_link() {
        ops.push(Op::delete(keys::link_user_key(&before.owner, before.parent_link())));
        ops.push(build_link_user_put_op(after));
    }
    if before.peer != after.peer {
        ops.extend(veth_index::build_update_ops(Some(before), after)?);
    }

    Ok((guard, Txn::unconditional(ops)))
}
