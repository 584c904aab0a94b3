//! Handles IP addresses that have ended up with more than one owner.
//!
//! After an older backup is restored, another host may give out an address that a container still
//! has. Nothing here disconnects either container. The returning one is recorded as the `rival`, and
//! becomes the owner when the other releases the address, so the address is never free while anyone
//! uses it. Owners are searched in all address spaces of a segment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::record::{
    AddressRecord, AttachmentId, AttachmentRecord, RECORD_VERSION, RecordState, decode, encode,
};
use crate::reservation_note::ReservationNote;
use crate::{MAX_CAS_ATTEMPTS, Registry, concurrent_change_error, keys, veth_index};
use netpipe_base::Result;
use netpipe_spec::{IfName, LinkKind, NetworkName, OWNER_MARK_PREFIX, escape_and_truncate};
use netpipe_store::{Compare, Op, RangeRequest, Txn};
use netpipe_sys::link::Link;

/// The revision at which etcd compares a key that does not exist.
const REVISION_OF_MISSING_KEY: i64 = 0;

impl AddressRecord {
    /// Returns one record per owner of the address, in order. An address that is claimed more than
    /// once stores its further owners in the chain of `rival` fields.
    pub fn into_owners(mut self) -> Vec<Self> {
        let rival = self.rival.take();
        let mut owners = vec![self];
        if let Some(rival) = rival {
            owners.extend(rival.into_owners());
        }
        owners
    }

    /// Chains the `owners` into one record, reversing [`AddressRecord::into_owners`]. Returns
    /// `None` if there are no owners.
    pub(super) fn from_owners(owners: Vec<Self>) -> Option<Self> {
        owners.into_iter().rev().fold(None, |rival, owner| {
            let rival = rival.map(Box::new);
            Some(Self { rival, ..owner })
        })
    }

    /// Returns the host of the address's first owner, or `None` if the owner belongs to no host, as
    /// with a reservation by `ip reserve`.
    pub fn owner_host(&self) -> Option<&str> {
        let attachment_host = self.owner.as_ref().map(|owner| owner.host.as_str());
        let link_host = self.host_link.as_ref().map(|link| link.host.as_str());
        attachment_host.or(link_host).or_else(|| self.host_named_in_reservation_note())
    }

    /// Returns the host whose container engine reserved the address, as named in the record's note.
    fn host_named_in_reservation_note(&self) -> Option<&str> {
        let note = self.note.as_deref()?;
        // In netpipe's own notes, the host comes first, up to the first `/`.
        let owner_path = match ReservationNote::from(note) {
            ReservationNote::Compose(service) => service,
            _ => note.strip_prefix(OWNER_MARK_PREFIX)?,
        };
        let (host, _) = owner_path.split_once('/')?;
        Some(host)
    }

    /// Returns whether the address is only being kept for the next start of a stopped Docker
    /// container.
    pub fn is_for_stopped_container(&self) -> bool {
        let note = self.note.as_deref().map(ReservationNote::from);
        self.owner.is_none()
            && matches!(note, Some(ReservationNote::Docker(_, reservation)) if !reservation.in_use)
    }

    pub fn has_owner_on_host(&self, host: &str) -> bool {
        self.owner_host() == Some(host)
            || self.rival.as_ref().is_some_and(|rival| rival.has_owner_on_host(host))
    }

    pub(super) fn has_owner(&self, owner: &AttachmentId) -> bool {
        self.owner.as_ref() == Some(owner)
            || self.rival.as_ref().is_some_and(|rival| rival.has_owner(owner))
    }

    /// Removes the address's owner if that owner is on `host`, and returns what remains of the
    /// record.
    ///
    /// `None` means that nothing remains. If the owner had borrowed a reservation that is not tied
    /// to `host`, the reservation remains. `self` must have a single owner.
    pub(super) fn without_owner_on_host(self, host: &str) -> Option<Self> {
        if self.owner_host() != Some(host) {
            return Some(self);
        }
        let keeps_reservation =
            self.reserved && self.host_named_in_reservation_note() != Some(host);
        keeps_reservation.then(|| Self::new_reservation(self.note))
    }

    pub fn describe_owner(&self) -> String {
        if let Some(link) = &self.host_link {
            return link.to_string();
        }

        if let Some(attachment) = &self.owner {
            return format!(
                "`{}` on `{}` of host `{}`",
                attachment.ifname,
                attachment.target,
                escape_and_truncate(&attachment.host)
            );
        }
        self.describe_reservation()
    }

    /// Describes whom an unused reservation is for, going by its note. netpipe's own notes start with
    /// `OWNER_MARK_PREFIX`; any other note is a user's.
    fn describe_reservation(&self) -> String {
        let note = self.note.as_deref().unwrap_or_default();
        let parsed_note = ReservationNote::from(note);
        if let ReservationNote::Docker(host, container) = &parsed_note {
            return format!(
                "the container `{}` of Docker on host `{}`",
                escape_and_truncate(&container.name),
                escape_and_truncate(host)
            );
        }
        if let ReservationNote::Service(name) = parsed_note {
            return format!("the service `{}`", escape_and_truncate(name));
        }

        let Some(owner_name) = note.strip_prefix(OWNER_MARK_PREFIX) else {
            return "a reservation of `netpipe ip reserve`".into();
        };
        if self.is_engine_reservation() {
            format!("`{}` of CNI", escape_and_truncate(owner_name))
        } else {
            format!("`{}`", escape_and_truncate(owner_name))
        }
    }
}

impl AttachmentRecord {
    /// Builds a minimal record for [`Registry::adopt_attachment`] from the existing `interface` in
    /// the target. All optional fields have their defaults.
    pub fn from_existing_link(
        owner: &AttachmentId,
        kind: LinkKind,
        link: &IfName,
        interface: &Link,
    ) -> Result<Self> {
        // Decoding JSON lets serde fill in the defaults of the many other fields.
        let fields = serde_json::json!({
            "version": RECORD_VERSION, "state": RecordState::Active, "boot_id": "", "netns_cookie": 0,
            "host": owner.host, "target": owner.target, "ifname": owner.ifname,
            "kind": kind, "link": link, "mac": interface.mac, "mtu": interface.mtu,
        });
        decode(&keys::attachment_key(owner), fields.to_string().as_bytes())
    }
}

/// Builds the operation that stores exactly these owners for an address, or deletes the address's
/// key if there are no owners.
pub(super) fn build_set_owners_op(key: &[u8], owners: Vec<AddressRecord>) -> Result<Op> {
    Ok(match AddressRecord::from_owners(owners) {
        Some(record) => Op::put(key, encode(&record)?),
        None => Op::delete(key),
    })
}

/// An address on this host that has several owners, or whose records do not list the attachment
/// that uses it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisputedAddress {
    pub network: NetworkName,
    pub ip: IpAddr,
    /// The address's recorded owners, from all address spaces of its segment.
    pub owners: Vec<AddressRecord>,
    /// The attachment that uses the address but is missing from `owners`, if any.
    pub unlisted_owner: Option<AttachmentId>,
}

/// An address that an attachment uses, with its keys in all address spaces of its segment.
struct AddressInUse<'r> {
    record: &'r AttachmentRecord,
    network: &'r NetworkName,
    ip: IpAddr,
    keys: Vec<Vec<u8>>,
}

impl Registry<'_> {
    /// Applies `change` to the list of owners of the address at `key`, retrying by
    /// compare-and-swap. An empty list frees the address.
    pub fn update_address_owners(
        &self,
        key: &[u8],
        change: impl Fn(&mut Vec<AddressRecord>),
    ) -> Result<()> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let stored = self.read_versioned_address(key)?;
            let revision =
                stored.as_ref().map_or(REVISION_OF_MISSING_KEY, |stored| stored.revision);
            let before = stored.map_or_default(|stored| stored.record.into_owners());

            let mut after = before.clone();
            change(&mut after);
            if after == before {
                return Ok(());
            }

            // Write only if nobody has changed the key since it was read. Otherwise read it again.
            let guard = Compare::mod_revision_equals(key, revision);
            let txn = Txn::when([guard]).then([build_set_owners_op(key, after)?]);
            if self.kv.txn(&txn)?.succeeded {
                return Ok(());
            }
        }
        Err(concurrent_change_error())
    }

    /// Adds an attachment to the owners of each of its addresses, after any existing owners.
    ///
    /// If an address was requested with `--reserved` and has an unused reservation, the attachment
    /// borrows that reservation instead of becoming a further owner.
    pub fn add_as_address_owner(&self, record: &AttachmentRecord) -> Result<()> {
        let Some(network) = &record.network else {
            return Ok(());
        };
        let attachment_id = &record.owner;

        for ip in record.addresses_of_both_link_ends().map(ipnetwork::IpNetwork::ip) {
            self.update_address_owners(&keys::address_key(network, ip), |owners| {
                let is_listed =
                    owners.iter().any(|entry| entry.owner.as_ref() == Some(attachment_id));
                if is_listed {
                    return;
                }

                let is_borrowable =
                    |entry: &AddressRecord| record.reserved.contains(&ip) && entry.owner.is_none();
                match owners.iter_mut().find(|entry| is_borrowable(entry)) {
                    Some(reservation) => {
                        *reservation =
                            reservation.clone().with_attachment_using_reservation(attachment_id);
                    }
                    None => owners.push(AddressRecord::new_address_record_for_owner(attachment_id)),
                }
            })?;
        }
        Ok(())
    }

    /// Writes the record of an attachment that already exists in the kernel, even if its addresses
    /// have other owners. Fails if the attachment already has a record.
    pub fn adopt_attachment(&self, record: &AttachmentRecord) -> Result<()> {
        let key = keys::attachment_key(&record.owner);
        let mut ops = veth_index::build_update_ops(None, record)?;
        ops.push(Op::put(key.clone(), encode(record)?));
        ops.push(crate::build_link_user_put_op(record));

        let txn = Txn::when([Compare::key_missing_txn_guard(key)]).then(ops);
        if self.kv.txn(&txn)?.succeeded {
            self.add_as_address_owner(record)
        } else {
            Err(concurrent_change_error())
        }
    }

    /// Returns the disputed addresses among the addresses of `records`, and among `other_keys`. These
    /// are the store keys of further address records to check.
    pub fn find_disputed_addresses(
        &self,
        records: &[AttachmentRecord],
        mut other_keys: BTreeSet<Vec<u8>>,
    ) -> Result<Vec<DisputedAddress>> {
        let used_addresses = self.list_addresses_in_use(records)?;
        let used_keys = || used_addresses.iter().flat_map(|address| &address.keys);
        // An address that one of `records` uses is checked against that record, and need not be
        // checked by its key as well.
        for key in used_keys() {
            other_keys.remove(key);
        }
        let stored = self.read_stored_addresses(used_keys().chain(&other_keys))?;

        let mut disputes = Vec::new();
        // Two attachments that share an address can yield the same dispute, which is reported once.
        for address in &used_addresses {
            if let Some(dispute) = stored.find_dispute_of_attachment(address)
                && !disputes.contains(&dispute)
            {
                disputes.push(dispute);
            }
        }
        for key in &other_keys {
            disputes.extend(stored.find_dispute_at_key(key, self.host));
        }
        Ok(disputes)
    }

    fn read_stored_addresses<'k>(
        &self,
        address_keys: impl Iterator<Item = &'k Vec<u8>>,
    ) -> Result<StoredAddresses> {
        let mut stored = StoredAddresses::default();
        for pair in self.read_ranges(address_keys.cloned().map(RangeRequest::for_key))? {
            let entry = match decode::<AddressRecord>(&pair.key, &pair.value) {
                Ok(record) => StoredAddress::Readable(Box::new(record)),
                Err(_) => StoredAddress::Unreadable,
            };
            stored.by_key.insert(pair.key, entry);
        }
        Ok(stored)
    }

    /// Returns the registered addresses of the attachments in `records`, skipping any attachment
    /// with a change in progress.
    fn list_addresses_in_use<'r>(
        &self,
        records: &'r [AttachmentRecord],
    ) -> Result<Vec<AddressInUse<'r>>> {
        let mut spaces_by_network: BTreeMap<&NetworkName, Vec<NetworkName>> = BTreeMap::new();
        let mut addresses = Vec::new();
        for record in records.iter().filter(|record| !record.is_unfinished()) {
            let Some(network) = &record.network else {
                continue;
            };
            if !spaces_by_network.contains_key(network) {
                spaces_by_network
                    .insert(network, self.address_spaces_on_segment_of_network(network)?);
            }
            let spaces = &spaces_by_network[network];

            // `record.addresses` leaves out leased addresses. That is intended, because an expired
            // lease may belong to another attachment by now.
            for ip in record.addresses.iter().map(ipnetwork::IpNetwork::ip) {
                let keys = spaces.iter().map(|space| keys::address_key(space, ip)).collect();
                addresses.push(AddressInUse { record, network, ip, keys });
            }
        }
        Ok(addresses)
    }
}

enum StoredAddress {
    Readable(Box<AddressRecord>),
    /// A record that cannot be decoded. No dispute is reported for its address, because `gc` and
    /// `ip list` report the record.
    Unreadable,
}

#[derive(Default)]
struct StoredAddresses {
    by_key: BTreeMap<Vec<u8>, StoredAddress>,
}

impl StoredAddresses {
    fn find_dispute_of_attachment(&self, address: &AddressInUse<'_>) -> Option<DisputedAddress> {
        let mut entries = Vec::new();
        for key in &address.keys {
            match self.by_key.get(key) {
                Some(StoredAddress::Readable(entry)) => entries.push(AddressRecord::clone(entry)),
                Some(StoredAddress::Unreadable) => return None,
                None => {}
            }
        }
        detect_address_dispute(address.record, address.network, address.ip, entries)
    }

    fn find_dispute_at_key(&self, key: &[u8], host: &str) -> Option<DisputedAddress> {
        let StoredAddress::Readable(entry) = self.by_key.get(key)? else {
            return None;
        };
        let (network, ip) = keys::parse_network_and_ip(key)?;
        if entry.rival.is_none() || !entry.has_owner_on_host(host) {
            return None;
        }
        Some(DisputedAddress {
            network,
            ip,
            owners: AddressRecord::clone(entry).into_owners(),
            unlisted_owner: None,
        })
    }
}

/// Checks an attachment's address against the `entries` stored for that address on its segment.
/// Returns a dispute if there are several owners, or the attachment is not among them. A
/// reservation that the attachment may borrow does not count as an owner.
fn detect_address_dispute(
    record: &AttachmentRecord,
    network: &NetworkName,
    ip: IpAddr,
    entries: Vec<AddressRecord>,
) -> Option<DisputedAddress> {
    let mut distinct_owners: Vec<AddressRecord> = Vec::new();
    for entry in entries.into_iter().flat_map(AddressRecord::into_owners) {
        // With `--reserved`, the attachment was meant to use the reserved address, so the
        // reservation is no rival.
        let is_own_reservation = entry.owner.is_none() && record.reserved.contains(&ip);
        // The same attachment can be recorded in several address spaces of the segment, and counts
        // once.
        let is_duplicate =
            entry.owner.is_some() && distinct_owners.iter().any(|other| other.owner == entry.owner);
        if !is_own_reservation && !is_duplicate {
            distinct_owners.push(entry);
        }
    }

    let is_listed = distinct_owners.iter().any(|entry| entry.owner.as_ref() == Some(&record.owner));
    if is_listed && distinct_owners.len() == 1 {
        return None;
    }

    Some(DisputedAddress {
        network: network.clone(),
        ip,
        owners: distinct_owners,
        unlisted_owner: (!is_listed).then(|| record.owner.clone()),
    })
}
