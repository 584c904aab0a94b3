//! What happens to a reserved address when a container borrows it and gives it back.
//!
//! `netpipe ip reserve` writes an address record that has a note but no owner. An attachment with
//! `--reserved` borrows it: the record then also has an `owner`, and the flag `reserved`. A detach
//! removes the owner. If the reservation ends first, just the flag goes, and the detach frees the
//! address.
//!
//! Reservations for an engine's containers have notes that start with `netpipe:`. After the store
//! has lost records, an address can have further owners, which are chained in the field `rival`.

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
            actual_network: None,
            rival: None,
            host_link: None,
        }
    }

    pub fn new_address_record_for_owner(owner: &AttachmentId) -> Self {
        Self { owner: Some(owner.clone()), ..Self::new_reservation(None) }
    }

    /// Returns whether the address is reserved, whether or not an attachment is using it.
    pub fn is_reservation(&self) -> bool {
        self.is_unused() || self.reserved
    }

    fn is_unused(&self) -> bool {
        self.owner.is_none() && self.host_link.is_none()
    }

    /// Returns the note if netpipe wrote it, and `None` for a user's note.
    fn note_if_written_by_netpipe(&self) -> Option<&str> {
        self.note.as_deref().filter(|note| note.starts_with(OWNER_MARK_PREFIX))
    }

    /// Returns whether this is an unused reservation made by `ip reserve`, which only keeps
    /// containers from getting the address.
    pub fn is_unused_manual_reservation(&self) -> bool {
        self.is_unused() && self.note_if_written_by_netpipe().is_none()
    }

    /// Returns whether a container engine has reserved the address for a container.
    pub fn is_engine_reservation(&self) -> bool {
        self.note_if_written_by_netpipe().is_some_and(|note| {
            !matches!(
                ReservationNote::from(note),
                ReservationNote::Compose(_) | ReservationNote::Service(_)
            )
        })
    }

    /// Returns the reservation as used by the attachment `owner`, which gives it back when
    /// detached.
    #[must_use]
    pub fn with_attachment_using_reservation(mut self, owner: &AttachmentId) -> Self {
        self.owner = Some(owner.clone());
        self.reserved = true;
        self
    }

    fn can_attachment_use_reservation(&self, record: &AttachmentRecord) -> bool {
        // Refuse an address that an attachment is already using. Also refuse the address of a
        // load-balanced service, which no container may have.
        if self.owner.is_some() || self.service_name().is_some() {
            return false;
        }

        // An engine's reservation belongs to one of its containers, so only a link that an engine
        // requested may use it.
        !self.is_engine_reservation() || record.engine_network.is_some()
    }

    /// Returns the record that remains after the owner releases the address: the reservation, or
    /// `None` if it was not reserved.
    fn reservation_left_after_owner_release(self) -> Option<Self> {
        let remaining = Self { owner: None, reserved: false, actual_network: None, ..self };
        self.reserved.then_some(remaining)
    }

    /// Returns the record that remains after the reservation ends, or `None` if the address has no
    /// owner. The note is kept, so that whoever reserved the address can find it again.
    fn owned_record_left_after_unreserving(self) -> Option<Self> {
        let remaining = Self { reserved: false, ..self };
        remaining.owner.is_some().then_some(remaining)
    }
}

#[derive(Clone)]
pub(super) struct VersionedAddressRecord {
    pub key: Vec<u8>,
    pub revision: Revision,
    pub record: AddressRecord,
}

impl VersionedAddressRecord {
    fn from_pair(pair: netpipe_store::KeyValue) -> Result<Self> {
        Ok(Self {
            record: decode(&pair.key, &pair.value)?,
            revision: pair.mod_revision,
            key: pair.key,
        })
    }

    pub fn revision_unchanged_txn_guard(&self) -> Compare {
        Compare::mod_revision_equals(self.key.clone(), self.revision)
    }

    pub fn into_set_note_op(self, note: Option<String>) -> Result<Op> {
        let after = AddressRecord { note, ..self.record };
        Ok(Op::put(self.key, encode(&after)?))
    }

    /// Builds the operation that removes `owner` from the address, whether it is the first owner or
    /// a later one (`rival`).
    pub fn into_remove_owner_op(self, owner: &AttachmentId) -> Result<Op> {
        let release_if_owned = |entry: AddressRecord| {
            if entry.owner.as_ref() == Some(owner) {
                entry.reservation_left_after_owner_release()
            } else {
                Some(entry)
            }
        };
        let owners = self.record.into_owners().into_iter().filter_map(release_if_owned);
        address_conflict::build_set_owners_op(&self.key, owners.collect())
    }

    /// Builds the operation that ends the first owner's reservation. If that reservation was
    /// unused, the address passes to the next owner (`rival`), if any.
    pub fn into_end_reservation_op(self) -> Result<Op> {
        let mut owners = self.record.into_owners().into_iter();
        let first = owners.next().and_then(AddressRecord::owned_record_left_after_unreserving);
        address_conflict::build_set_owners_op(&self.key, first.into_iter().chain(owners).collect())
    }
}

impl Registry<'_> {
    pub(super) fn read_versioned_address(
        &self,
        key: &[u8],
    ) -> Result<Option<VersionedAddressRecord>> {
        self.kv.get(key)?.map(VersionedAddressRecord::from_pair).transpose()
    }

    pub(super) fn read_versioned_addresses(
        &self,
        address_keys: &std::collections::BTreeSet<Vec<u8>>,
    ) -> Result<Vec<VersionedAddressRecord>> {
        let requests = address_keys.iter().cloned().map(netpipe_store::RangeRequest::for_key);
        let pairs = self.read_ranges(requests)?;
        pairs.into_iter().map(VersionedAddressRecord::from_pair).collect()
    }

    /// Returns the reservation of `ip`, whose store key is `key`, if the attachment requested the
    /// address with `--reserved` and may use it.
    pub(super) fn find_usable_reservation(
        &self,
        record: &AttachmentRecord,
        ip: IpAddr,
        key: &[u8],
    ) -> Result<Option<VersionedAddressRecord>> {
        if !record.reserved.contains(&ip) {
            return Ok(None);
        }

        let stored = self.read_versioned_address(key)?;
        Ok(stored.filter(|stored| stored.record.can_attachment_use_reservation(record)))
    }

    /// Applies `change` to an address record by compare-and-swap, if the record satisfies
    /// `predicate`.
    ///
    /// Returns the record as it was before the change. `None` means that there is no record, or
    /// that it does not satisfy `predicate`.
    pub(super) fn update_address_if(
        &self,
        key: &[u8],
        predicate: impl Fn(&AddressRecord) -> bool,
        change: impl Fn(VersionedAddressRecord) -> Result<Op>,
        sync_mode: DiskSyncMode,
    ) -> Result<Option<AddressRecord>> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let Some(stored) =
                self.read_versioned_address(key)?.filter(|stored| predicate(&stored.record))
            else {
                return Ok(None);
            };

            let previous = stored.record.clone();
            let txn = Txn::when([stored.revision_unchanged_txn_guard()]).then([change(stored)?]);
            if self.commit_txn(&txn, sync_mode)? {
                return Ok(Some(previous));
            }
        }
        Err(concurrent_change_error())
    }
}
