//! Reserved addresses, and the attachments that may use them.
//!
//! An address has one record throughout. While an attachment uses it, the record has the owner, the
//! flag `reserved` and the note. A detach removes only the owner. If the reservation ends first,
//! only the flag is removed, and the address is freed with its owner.

use std::net::IpAddr;

use crate::guarded_write::DiskSyncMode;
use crate::record::{
    AddressRecord, AttachmentId, AttachmentRecord, RECORD_VERSION, decode, encode,
};
use crate::reservation_note::ReservationNote;
use crate::{MAX_CAS_ATTEMPTS, Registry, address_conflict, concurrent_change_error};
use netpipe_base::Result;
use netpipe_spec::OWNER_MARK_PREFIX;
use netpipe_store::{Compare, Op, Revision, Txn};

impl AddressRecord {
    pub fn new_reservation(note: Option<String>) -> Self {
        Self {
            version: RECORD_VERSION,
            owner: None,
            reserved: false,
            note,
            of: None,
            rival: None,
            holder: None,
        }
    }

    pub fn new_owned_by(owner: &AttachmentId) -> Self {
        Self {
            owner: Some(owner.clone()),
            ..Self::new_reservation(None)
        }
    }

    pub fn is_reservation(&self) -> bool {
        self.owner.is_none() && self.holder.is_none() || self.reserved
    }

    /// Whether it is an unused reservation of `ip reserve`, which only keeps containers from the address.
    pub fn is_manual_reservation(&self) -> bool {
        let is_own = self
            .note
            .as_deref()
            .is_some_and(|it| it.starts_with(OWNER_MARK_PREFIX));
        self.owner.is_none() && self.holder.is_none() && !is_own
    }

    /// Whether an engine has reserved it for a container.
    pub fn is_engine_reservation(&self) -> bool {
        let note = self
            .note
            .as_deref()
            .filter(|note| note.starts_with(OWNER_MARK_PREFIX));
        note.is_some_and(|note| {
            !matches!(
                ReservationNote::from(note),
                ReservationNote::Compose(_) | ReservationNote::Service(_)
            )
        })
    }

    #[must_use]
    pub fn with_borrower(mut self, owner: &AttachmentId) -> Self {
        self.owner = Some(owner.clone());
        self.reserved = true;
        self
    }

    /// The record after its owner has gone.
    fn without_owner(self) -> Option<Self> {
        let left = Self {
            owner: None,
            reserved: false,
            of: None,
            ..self
        };
        self.reserved.then_some(left)
    }

    /// The record after its reservation has ended: an owner keeps it. The note stays, so that
    /// whoever reserved the address finds it again.
    fn without_reservation(self) -> Option<Self> {
        let left = Self {
            reserved: false,
            ..self
        };
        left.owner.is_some().then_some(left)
    }
}

pub(super) struct VersionedAddressRecord {
    pub key: Vec<u8>,
    pub revision: Revision,
    pub held: AddressRecord,
}

impl VersionedAddressRecord {
    pub fn unchanged_guard(&self) -> Compare {
        Compare::mod_revision_equals(self.key.clone(), self.revision)
    }

    pub fn into_set_note_op(self, note: Option<String>) -> Result<Op> {
        let after = AddressRecord { note, ..self.held };
        Ok(Op::put(self.key, encode(&after)?))
    }

    /// The change by which one of its holders, who may be a rival, leaves the address.
    pub fn into_remove_owner_op(self, owner: &AttachmentId) -> Result<Op> {
        let left = |one: AddressRecord| {
            if one.owner.as_ref() == Some(owner) {
                one.without_owner()
            } else {
                Some(one)
            }
        };
        let holders = self.held.into_owners().into_iter().filter_map(left);
        address_conflict::build_set_owners_op(&self.key, holders.collect())
    }

    /// Ends the holder's reservation. If nothing is left of it, its rival has the address.
    pub fn into_end_reservation_op(self) -> Result<Op> {
        let mut holders = self.held.into_owners().into_iter();
        let first = holders.next().and_then(AddressRecord::without_reservation);
        address_conflict::build_set_owners_op(&self.key, first.into_iter().chain(holders).collect())
    }
}

impl Registry<'_> {
    pub(super) fn read_versioned_address(
        &self,
        key: &[u8],
    ) -> Result<Option<VersionedAddressRecord>> {
        let pair = self.kv.get(key)?;
        let seen = pair.map(|pair| {
            Ok(VersionedAddressRecord {
                held: decode(&pair.key, &pair.value)?,
                revision: pair.mod_revision,
                key: pair.key,
            })
        });
        seen.transpose()
    }

    /// The reservation of an address, if there is one and the attachment may use it.
    pub(super) fn find_usable_reservation(
        &self,
        record: &AttachmentRecord,
        ip: IpAddr,
        key: &[u8],
    ) -> Result<Option<VersionedAddressRecord>> {
        if !record.reserved.contains(&ip) {
            return Ok(None);
        }
        // An engine's reservation is a container's address, whose link only an engine asks for.
        let may_lend = |held: &AddressRecord| {
            held.owner.is_none()
                && held.service_name().is_none()
                && (!held.is_engine_reservation() || record.engine_network.is_some())
        };
        Ok(self
            .read_versioned_address(key)?
            .filter(|seen| may_lend(&seen.held)))
    }

    /// Changes an address record by compare-and-swap if `mine` accepts it, and returns the earlier record.
    pub(super) fn update_address_if(
        &self,
        key: &[u8],
        mine: impl Fn(&AddressRecord) -> bool,
        change: impl Fn(VersionedAddressRecord) -> Result<Op>,
        disk: DiskSyncMode,
    ) -> Result<Option<AddressRecord>> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let Some(seen) = self
                .read_versioned_address(key)?
                .filter(|seen| mine(&seen.held))
            else {
                return Ok(None);
            };
            let was = seen.held.clone();
            let txn = Txn::when([seen.unchanged_guard()]).then([change(seen)?]);
            if self.commit_txn(&txn, disk)? {
                return Ok(Some(was));
            }
        }
        Err(concurrent_change_error())
    }
}
