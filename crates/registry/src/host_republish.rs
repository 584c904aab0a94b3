//! Gives a store that has lost changes, such as one from a backup, the records of one host back.

use std::collections::{BTreeMap, BTreeSet};

use crate::host_records::{self, KeyValueMap};
use crate::record::{AddressRecord, decode, encode};
use crate::{MAX_CAS_ATTEMPTS, address_conflict, concurrent_change_error, host_address, keys};
use netpipe_base::Result;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Kv, Op, Revision, Txn};

/// What a host knows of its part of the store.
#[derive(Clone, Copy)]
pub struct LocalRecordSnapshot<'a> {
    pub host: &'a str,
    pub pairs: &'a KeyValueMap,
    /// Whether the store has no record of the host that the host never saw. Then one that is not among
    /// the pairs has been removed.
    pub is_whole: bool,
    /// The revision of the host's last change that the store has, or that of the restore.
    pub position: Revision,
    /// The backup, if `fabric restore` has made the store.
    pub restored: Option<BackupFreshness>,
}

#[derive(Clone, Copy)]
pub struct BackupFreshness {
    /// Whether the host has read the store after the backup was taken.
    pub is_outdated: bool,
}

type StoredKeyValues = BTreeMap<Vec<u8>, KeyValue>;

/// Makes the host's records and addresses in the store as the host knows them. Returns the number of changed keys.
pub fn republish_host_records(kv: &dyn Kv, known: &LocalRecordSnapshot<'_>) -> Result<usize> {
    let mut count = 0;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let shared = [keys::all_addresses_prefix()];
        let mut stored = StoredKeyValues::new();
        for prefix in shared
            .into_iter()
            .chain(keys::host_record_prefixes(known.host))
        {
            let pairs = kv.get_prefix(&prefix)?.into_iter();
            stored.extend(pairs.map(|pair| (pair.key.clone(), pair)));
        }
        let mut is_done = true;
        let changes = known.plan_store_changes(&stored)?;
        for part in netpipe_store::split_into_txn_batches(&changes, MAX_TXN_OPS / 2, |(_, op)| {
            op.put_value_len()
        }) {
            let as_read = part.iter().map(|(key, _)| {
                let revision = stored.get(key).map_or(0, |pair| pair.mod_revision);
                Compare::mod_revision_equals(key.clone(), revision)
            });
            let txn = Txn::when(as_read).then(part.iter().map(|(_, op)| op.clone()));
            if kv.txn(&txn)?.succeeded {
                count += part.len()
            } else {
                is_done = false
            }
        }
        if is_done {
            return Ok(count);
        }
    }
    Err(concurrent_change_error())
}

/// Adds the entries of the addresses that bridges, ports and tunnels list. An earlier release wrote none,
/// and another host may have added them.
pub fn insert_host_link_ips_into_map(pairs: &mut KeyValueMap) -> Result<()> {
    let listed = pairs.iter().flat_map(|(key, value)| {
        host_address::ips_in_bridge_port_or_tunnel_record(&KeyValue {
            key: key.clone(),
            value: value.clone(),
            ..KeyValue::default()
        })
    });
    let listed: Vec<_> = listed.collect();
    for one in listed {
        pairs.insert(one.key(), encode(&one.to_address_record())?);
    }
    Ok(())
}

/// The host's part of a store. Its reservations are looked for among `addresses`, or else among all.
pub fn read_records_to_republish(
    kv: &dyn Kv,
    host: &str,
    addresses: Option<Vec<Vec<u8>>>,
) -> Result<KeyValueMap> {
    let (_, mut pairs) = host_records::read_records_for_local_copy(kv, host, &BTreeSet::new())?;
    let more = match addresses {
        Some(keys) => host_records::get_given_keys_in_batches(kv, &keys)?,
        None => kv.get_prefix(&keys::all_addresses_prefix())?,
    };
    pairs.extend(more.into_iter().map(|pair| (pair.key, pair.value)));
    Ok(pairs)
}

fn decode_address_owners(key: &[u8], value: Option<&Vec<u8>>) -> Result<Vec<AddressRecord>> {
    let held = value.map(|value| decode::<AddressRecord>(key, value));
    Ok(held
        .transpose()?
        .map_or_else(Vec::new, AddressRecord::into_owners))
}

impl LocalRecordSnapshot<'_> {
    /// Whether a stored key is as a backup has it, and the host has seen the store since.
    pub fn is_newer_than_stored(&self, stored: &KeyValue) -> bool {
        self.restored.is_some_and(|backup| backup.is_outdated)
            && stored.mod_revision <= self.position
    }

    /// The changes by their keys. Addresses come first, because other hosts may take them.
    fn plan_store_changes(&self, stored: &StoredKeyValues) -> Result<Vec<(Vec<u8>, Op)>> {
        let own = keys::host_record_prefixes(self.host);
        let all: BTreeSet<_> = self.pairs.keys().chain(stored.keys()).collect();
        let mut first = Vec::new();
        let mut rest = Vec::new();
        for key in all {
            let known = self.pairs.get(key);
            let there = stored.get(key);
            if known == there.map(|pair| &pair.value) {
                continue;
            }
            let put = || known.map(|value| Op::put(key.clone(), value.clone()));
            if keys::parse_network_and_ip(key).is_some() {
                first.extend(
                    self.plan_address_change(key, there)?
                        .map(|op| (key.clone(), op)),
                );
            } else if own.iter().any(|prefix| key.starts_with(prefix)) {
                let op = put().or_else(|| self.is_whole.then(|| Op::delete(key.clone())));
                rest.extend(op.map(|op| (key.clone(), op)));
            }
        }
        first.append(&mut rest);
        Ok(first)
    }

    fn plan_address_change(&self, key: &[u8], there: Option<&KeyValue>) -> Result<Option<Op>> {
        let stored = decode_address_owners(key, there.map(|pair| &pair.value));
        // What cannot be read stays as it is, and keeps the address taken.
        let (Ok(known), Ok(stored)) = (decode_address_owners(key, self.pairs.get(key)), stored)
        else {
            return Ok(None);
        };
        let is_old = there.is_some_and(|pair| pair.mod_revision <= self.position);
        let merged = self.merged_address_owners(known, stored.clone(), is_old);
        let changed =
            (merged != stored).then(|| address_conflict::build_set_owners_op(key, merged));
        changed.transpose()
    }

    /// The holders of an address: this host's as it knows them, and the others as they are stored.
    fn merged_address_owners(
        &self,
        mut known: Vec<AddressRecord>,
        mut stored: Vec<AddressRecord>,
        is_old: bool,
    ) -> Vec<AddressRecord> {
        let is_own = |one: &AddressRecord| one.owner_host() == Some(self.host);
        if !known.iter().any(is_own) {
            if stored.is_empty() {
                // A service's addresses come back only together with its record.
                known.retain(|one| one.owner_host().is_none() && one.service_name().is_none());
                return known;
            }
            let left = |one: AddressRecord| {
                if self.is_whole {
                    one.without_owner_on_host(self.host)
                } else {
                    Some(one)
                }
            };
            return stored.into_iter().filter_map(left).collect();
        }
        known.retain(is_own);
        if let Some(backup) = self.restored {
            // A container has moved here since the backup. And one that runs goes before one that is stopped.
            let runs = !known.iter().all(AddressRecord::is_for_stopped_container);
            let is_other =
                |one: &AddressRecord| one.owner_host().is_some_and(|host| host != self.host);
            let yields = |one: &AddressRecord| {
                is_old && backup.is_outdated || runs && one.is_for_stopped_container()
            };
            stored.retain(|one| !is_other(one) || !yields(one));
            if !runs && stored.iter().any(is_other) {
                known.clear();
            }
        }
        // A reservation that this host has borrowed, or that had ended when it took the address.
        let ends = is_old || known.iter().any(|one| one.reserved);
        stored.retain(|one| one.owner_host().is_some() || !ends);
        let place = stored.iter().position(is_own).unwrap_or(stored.len());
        stored.retain(|one| !is_own(one));
        stored.splice(place..place, known);
        stored
    }
}

#[cfg(test)]
mod tests {
    use super::{AddressRecord, BackupFreshness, KeyValueMap, LocalRecordSnapshot};
    use crate::record::AttachmentId;

    /// `HOST:NAME` is an attachment, with `+` on a reservation; `-` is a reservation alone.
    /// `HOST:stopped` is a stopped container of Docker's.
    fn parse_owners(text: &str) -> Vec<AddressRecord> {
        let one = |word: &str| {
            let free = AddressRecord::new_reservation(None);
            let Some((host, name)) = word.trim_end_matches('+').split_once(':') else {
                return free;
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
                free.with_borrower(&owner)
            } else {
                AddressRecord::new_owned_by(&owner)
            }
        };
        text.split_whitespace().map(one).collect()
    }

    #[test]
    fn a_host_speaks_for_itself_alone() {
        let host = LocalRecordSnapshot {
            host: "h",
            pairs: &KeyValueMap::new(),
            is_whole: true,
            position: 0,
            restored: None,
        };
        for (known, stored, is_old, merged) in [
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
            let found =
                host.merged_address_owners(parse_owners(known), parse_owners(stored), is_old);
            assert_eq!(found, parse_owners(merged), "{known} | {stored}");
        }
    }

    #[test]
    fn after_a_restore_only_running_containers_compete() {
        for (known, stored, is_old, is_outdated, merged) in [
            ("h:web", "other:db", true, true, "h:web"),
            ("h:web", "other:db", true, false, "other:db h:web"),
            ("h:web", "other:db", false, true, "other:db h:web"),
            ("h:web", "other:stopped", false, true, "h:web"),
            ("h:stopped", "other:db", true, true, "h:stopped"),
            ("h:stopped", "other:db", false, true, "other:db"),
            ("h:stopped", "other:stopped", true, false, "other:stopped"),
        ] {
            let host = LocalRecordSnapshot {
                host: "h",
                pairs: &KeyValueMap::new(),
                is_whole: true,
                position: 0,
                restored: Some(BackupFreshness { is_outdated }),
            };
            let found =
                host.merged_address_owners(parse_owners(known), parse_owners(stored), is_old);
            assert_eq!(found, parse_owners(merged), "{known} | {stored}");
        }
    }
}
