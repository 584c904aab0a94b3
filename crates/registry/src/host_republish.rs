//! Writes a host's records back into a shared store that has lost them: the host *republishes* its
//! local copy, the *snapshot*. For records that belong to one host, the snapshot wins.
//!
//! The store may by now have another owner for an address. An entry written up to the snapshot's
//! `position` predates the loss, and may be outdated. With a later one, both containers really use
//! the address. So each host restores just its own owners, and leaves those of other hosts alone
//! unless they are known to be outdated, or merely keep the address for a stopped container.

use std::collections::{BTreeMap, BTreeSet};

use crate::host_records::{self, KeyValueMap};
use crate::record::{AddressRecord, decode};
use crate::{MAX_CAS_ATTEMPTS, address_conflict, concurrent_change_error, keys};
use netpipe_base::Result;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Kv, Op, Revision, Txn};

/// A host's local copy of its own records, from which the host writes them back to the shared
/// store.
#[derive(Clone, Copy)]
pub struct LocalRecordSnapshot<'a> {
    pub host: &'a str,
    pub pairs: &'a KeyValueMap,
    /// Whether the host has seen all of its own records in the store. If so, a stored record that
    /// is missing from `pairs` has been deleted by the host.
    pub is_complete: bool,
    /// The revision of this host's latest change that is present in the store, or the revision at
    /// which the store was restored.
    pub position: Revision,
    /// If `fabric restore` created the store from a backup, whether that backup is outdated.
    pub restored: Option<BackupFreshness>,
}

#[derive(Clone, Copy)]
pub struct BackupFreshness {
    /// Whether the backup is older than the host's last read of the store.
    pub is_outdated: bool,
}

type StoredKeyValues = BTreeMap<Vec<u8>, KeyValue>;

/// Each write comes with a comparison, so a batch takes only half of a transaction's limit.
const MAX_WRITES_PER_BATCH: usize = MAX_TXN_OPS / 2;

struct PlannedWrite {
    key: Vec<u8>,
    op: Op,
}

/// Updates the host's records and addresses in the store to match the host's `snapshot`. Returns
/// the number of changed keys.
pub fn republish_host_records(kv: &dyn Kv, snapshot: &LocalRecordSnapshot<'_>) -> Result<usize> {
    let mut changed_count = 0;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let stored = read_addresses_and_host_records(kv, snapshot.host)?;

        let writes = snapshot.plan_store_changes(&stored)?;
        let batches =
            netpipe_store::split_into_txn_batches(&writes, MAX_WRITES_PER_BATCH, |write| {
                write.op.put_value_len()
            });

        // If another process has changed a key of some batch, plan again.
        let mut all_committed = true;
        for batch in batches {
            if commit_writes_if_keys_unchanged(kv, batch, &stored)? {
                changed_count += batch.len();
            } else {
                all_committed = false;
            }
        }

        if all_committed {
            return Ok(changed_count);
        }
    }
    Err(concurrent_change_error())
}

/// Performs the writes of `batch`, unless one of their keys has changed since `stored` was read.
/// Returns whether they were performed.
fn commit_writes_if_keys_unchanged(
    kv: &dyn Kv,
    batch: &[PlannedWrite],
    stored: &StoredKeyValues,
) -> Result<bool> {
    // The revision 0 matches a key that does not exist.
    let unchanged = batch.iter().map(|write| {
        let revision = stored.get(&write.key).map_or(0, |pair| pair.mod_revision);
        Compare::mod_revision_equals(write.key.clone(), revision)
    });
    let txn = Txn::when(unchanged).then(batch.iter().map(|write| write.op.clone()));
    Ok(kv.txn(&txn)?.succeeded)
}

fn read_addresses_and_host_records(kv: &dyn Kv, host: &str) -> Result<StoredKeyValues> {
    let prefixes =
        std::iter::once(keys::all_addresses_prefix()).chain(keys::host_record_prefixes(host));
    let mut stored = StoredKeyValues::new();
    for prefix in prefixes {
        for pair in kv.get_prefix(&prefix)? {
            stored.insert(pair.key.clone(), pair);
        }
    }
    Ok(stored)
}

impl LocalRecordSnapshot<'_> {
    /// Returns whether this host's local records are newer than the `stored` value.
    ///
    /// They are if the value comes unchanged from a restored backup, and the host has read the
    /// store since that backup was taken.
    pub fn is_newer_than_stored(&self, stored: &KeyValue) -> bool {
        self.restored.is_some_and(|backup| backup.is_outdated)
            && stored.mod_revision <= self.position
    }

    /// Plans the writes that bring the store in line with the snapshot. Addresses come first,
    /// because other hosts may allocate them meanwhile.
    fn plan_store_changes(&self, stored: &StoredKeyValues) -> Result<Vec<PlannedWrite>> {
        let host_prefixes = keys::host_record_prefixes(self.host);
        let all_keys: BTreeSet<_> = self.pairs.keys().chain(stored.keys()).collect();
        let mut address_changes = Vec::new();
        let mut record_changes = Vec::new();

        for key in all_keys {
            let local_value = self.pairs.get(key);
            let stored_pair = stored.get(key);
            if local_value == stored_pair.map(|pair| &pair.value) {
                continue;
            }

            // An address can have owners on several hosts, so its record is merged. A record of
            // this host is overwritten. Any other key, such as a network's, is left alone.
            if keys::parse_network_and_ip(key).is_some() {
                if let Some(op) = self.plan_address_record_merge(key, stored_pair)? {
                    address_changes.push(PlannedWrite { key: key.clone(), op });
                }
            } else if host_prefixes.iter().any(|prefix| key.starts_with(prefix)) {
                // If only the store has a record, this host has deleted that record since. This
                // conclusion is safe only if the snapshot is known to be complete.
                let op = match local_value {
                    Some(value) => Op::put(key.clone(), value.clone()),
                    None if self.is_complete => Op::delete(key.clone()),
                    None => continue,
                };
                record_changes.push(PlannedWrite { key: key.clone(), op });
            }
        }

        Ok(address_changes.into_iter().chain(record_changes).collect())
    }

    /// Plans the write that merges this host's knowledge into the address record at `key`. Returns
    /// `None` if nothing changes.
    fn plan_address_record_merge(
        &self,
        key: &[u8],
        stored_pair: Option<&KeyValue>,
    ) -> Result<Option<Op>> {
        let stored_owners = decode_address_owners(key, stored_pair.map(|pair| &pair.value));
        // Leave an unreadable record unchanged, so that the address stays in use.
        let (Ok(local_owners), Ok(stored_owners)) =
            (decode_address_owners(key, self.pairs.get(key)), stored_owners)
        else {
            return Ok(None);
        };

        let predates_data_loss = stored_pair.is_some_and(|pair| pair.mod_revision <= self.position);
        let merged =
            self.merged_address_owners(local_owners, stored_owners.clone(), predates_data_loss);
        if merged == stored_owners {
            return Ok(None);
        }
        address_conflict::build_set_owners_op(key, merged).map(Some)
    }

    /// Merges the owners of an address: this host's owners come from `local`, and other hosts'
    /// owners from `stored`.
    ///
    /// `predates_data_loss` says that the stored entry is no newer than the snapshot's `position`.
    /// If the snapshot gives the address to `web` on this host, each stored owner is treated as
    /// follows:
    ///
    /// - An owner on this host, such as an earlier container, is replaced by `web`.
    /// - An owner on another host stays beside `web`, unless the store was restored from a backup.
    ///   Then `drop_losing_address_claims_after_restore` decides.
    /// - A reservation that belongs to no host is dropped if it predates the loss, or if `web` got
    ///   the address from a reservation. Otherwise it stays.
    fn merged_address_owners(
        &self,
        mut local: Vec<AddressRecord>,
        mut stored: Vec<AddressRecord>,
        predates_data_loss: bool,
    ) -> Vec<AddressRecord> {
        if !local.iter().any(|owner| self.is_own(owner)) {
            return self.merge_owners_of_ip_unused_on_this_host(local, stored);
        }
        // The snapshot may also list owners on other hosts. For those, the store's version counts.
        local.retain(|owner| self.is_own(owner));

        if let Some(backup) = self.restored {
            let is_from_outdated_backup = predates_data_loss && backup.is_outdated;
            self.drop_losing_address_claims_after_restore(
                &mut local,
                &mut stored,
                is_from_outdated_backup,
            );
        }

        // The store may have a reservation that belongs to no host, as from `netpipe ip reserve`.
        // Drop the reservation if an owner on this host is using it, because that owner's
        // `reserved` flag already records it. Also drop a reservation from before the data loss,
        // because it must have ended before this host took the address.
        let is_borrowed_here = local.iter().any(|owner| owner.reserved);
        if predates_data_loss || is_borrowed_here {
            stored.retain(|owner| owner.owner_host().is_some());
        }

        self.with_this_hosts_address_owners_replaced(stored, local)
    }

    /// Decides between this host's claims to an address (`local`) and those of other hosts (in
    /// `stored`), and removes the claims that lose. A *claim* is one owner's entry.
    fn drop_losing_address_claims_after_restore(
        &self,
        local: &mut Vec<AddressRecord>,
        stored: &mut Vec<AddressRecord>,
        is_from_outdated_backup: bool,
    ) {
        // If the stored owners come from a backup that is older than this host's knowledge, this
        // host has taken the address since then. So the owners on other hosts have released it.
        if is_from_outdated_backup {
            stored.retain(|owner| !self.is_on_other_host(owner));
            return;
        }

        // An owner that merely keeps the address for a stopped container loses to one that uses the
        // address. If both this host's and the other host's container are stopped, the other host's
        // stays. If both use the address, both stay.
        let is_in_use_here = !local.iter().all(AddressRecord::is_for_stopped_container);
        if is_in_use_here {
            stored.retain(|owner| {
                !(self.is_on_other_host(owner) && owner.is_for_stopped_container())
            });
        } else if stored.iter().any(|owner| self.is_on_other_host(owner)) {
            local.clear();
        }
    }

    /// Replaces this host's owners in `stored` by `local`. The new owners go where the first old
    /// one was in the list, or to the end if there was none.
    fn with_this_hosts_address_owners_replaced(
        &self,
        mut stored: Vec<AddressRecord>,
        local: Vec<AddressRecord>,
    ) -> Vec<AddressRecord> {
        let insert_at = stored.iter().position(|owner| self.is_own(owner)).unwrap_or(stored.len());
        stored.retain(|owner| !self.is_own(owner));
        stored.splice(insert_at..insert_at, local);
        stored
    }

    fn is_own(&self, owner: &AddressRecord) -> bool {
        owner.owner_host() == Some(self.host)
    }

    /// Returns whether `owner` is on another host. This is not the opposite of `is_own`: a
    /// reservation from `netpipe ip reserve` is on no host, so both return `false`.
    fn is_on_other_host(&self, owner: &AddressRecord) -> bool {
        owner.owner_host().is_some_and(|host| host != self.host)
    }

    /// Merges the owners of an address that has no owner on this host in `local`.
    fn merge_owners_of_ip_unused_on_this_host(
        &self,
        mut local: Vec<AddressRecord>,
        stored: Vec<AddressRecord>,
    ) -> Vec<AddressRecord> {
        if stored.is_empty() {
            // Restore the reservations that belong to no host. Skip service addresses: they are
            // republished only together with the service's record.
            local.retain(|owner| owner.owner_host().is_none() && owner.service_name().is_none());
            return local;
        }

        // Keep the stored owners if the local snapshot is incomplete. The address may be missing
        // from the snapshot although this host has not released it.
        if !self.is_complete {
            return stored;
        }
        // This host has released the address since the store's entry was written, so its owners are
        // removed. If an owner got the address from a reservation that belongs to no host, the
        // address becomes reserved again.
        stored.into_iter().filter_map(|owner| owner.without_owner_on_host(self.host)).collect()
    }
}

fn decode_address_owners(key: &[u8], value: Option<&Vec<u8>>) -> Result<Vec<AddressRecord>> {
    match value {
        Some(value) => Ok(decode::<AddressRecord>(key, value)?.into_owners()),
        None => Ok(Vec::new()),
    }
}

/// Reads the host's part of a store, for republishing.
///
/// The result also has the address records at `address_keys`, or all address records if that is
/// `None`, so that it includes the host's reservations.
pub fn read_records_to_republish(
    kv: &dyn Kv,
    host: &str,
    address_keys: Option<Vec<Vec<u8>>>,
) -> Result<KeyValueMap> {
    // The empty set names no candidate keys for reserved addresses, because the address records are
    // read separately below.
    let (_, mut pairs) = host_records::read_records_for_local_copy(kv, host, &BTreeSet::new())?;
    let address_pairs = match address_keys {
        Some(keys) => host_records::get_given_keys_in_batches(kv, &keys)?,
        None => kv.get_prefix(&keys::all_addresses_prefix())?,
    };
    pairs.extend(address_pairs.into_iter().map(|pair| (pair.key, pair.value)));
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::{AddressRecord, BackupFreshness, KeyValueMap, LocalRecordSnapshot};
    use crate::record::AttachmentId;

    /// Parses owners from a compact notation. `HOST:NAME` is an attachment, with a trailing `+` if
    /// it borrows a reservation. `-` is an unused reservation, and `HOST:stopped` is a stopped
    /// Docker container.
    fn parse_owners(text: &str) -> Vec<AddressRecord> {
        let parse_owner = |word: &str| {
            let reservation = AddressRecord::new_reservation(None);
            let Some((host, name)) = word.trim_end_matches('+').split_once(':') else {
                return reservation;
            };
            if name == "stopped" {
                let note = format!("netpipe:{host}/docker-stopped/db/4f/7f");
                return AddressRecord::new_reservation(Some(note));
            }

            let owner = AttachmentId {
                host: host.into(),
                target: name.parse().unwrap(),
                ifname: "eth1".parse().unwrap(),
            };
            if word.ends_with('+') {
                reservation.with_attachment_using_reservation(&owner)
            } else {
                AddressRecord::new_address_record_for_owner(&owner)
            }
        };
        text.split_whitespace().map(parse_owner).collect()
    }

    #[test]
    fn a_host_replaces_only_its_own_owners_of_an_address() {
        let snapshot = LocalRecordSnapshot {
            host: "h",
            pairs: &KeyValueMap::new(),
            is_complete: true,
            position: 0,
            restored: None,
        };

        for (local, stored, predates_data_loss, expected) in [
            ("h:web", "", false, "h:web"),
            ("h:web", "h:old", true, "h:web"),
            ("h:web", "other:db", true, "other:db h:web"),
            ("h:web", "h:old other:db", true, "h:web other:db"),
            ("other:db h:web", "", false, "h:web"),
            ("other:db", "", false, ""),
            ("", "h:old", true, ""),
            ("", "h:old other:db", true, "other:db"),
            ("", "h:old+", true, "-"),
            ("-", "", false, "-"),
            ("-", "other:db", false, "other:db"),
            ("h:web", "-", true, "h:web"),
            ("h:web", "-", false, "- h:web"),
            ("h:web+", "-", false, "h:web+"),
        ] {
            let actual = snapshot.merged_address_owners(
                parse_owners(local),
                parse_owners(stored),
                predates_data_loss,
            );
            assert_eq!(actual, parse_owners(expected), "{local} | {stored}");
        }
    }

    #[test]
    fn after_a_restore_only_running_containers_compete() {
        for (local, stored, predates_data_loss, is_outdated, expected) in [
            ("h:web", "other:db", true, true, "h:web"),
            ("h:web", "other:db", true, false, "other:db h:web"),
            ("h:web", "other:db", false, true, "other:db h:web"),
            ("h:web", "other:stopped", false, true, "h:web"),
            ("h:stopped", "other:db", true, true, "h:stopped"),
            ("h:stopped", "other:db", false, true, "other:db"),
            ("h:stopped", "other:stopped", true, false, "other:stopped"),
        ] {
            let snapshot = LocalRecordSnapshot {
                host: "h",
                pairs: &KeyValueMap::new(),
                is_complete: true,
                position: 0,
                restored: Some(BackupFreshness { is_outdated }),
            };
            let actual = snapshot.merged_address_owners(
                parse_owners(local),
                parse_owners(stored),
                predates_data_loss,
            );
            assert_eq!(actual, parse_owners(expected), "{local} | {stored}");
        }
    }
}
