//! Writes this host's networks, services and own records back to a store that has lost changes, as
//! after a backup is restored.
//!
//! A host's own records can simply be written again. Networks are harder, because they belong to
//! all hosts, and each host remembers its own version. `RepublishPlan::new` sorts them into these
//! groups:
//!
//! - *Republished*: the store lacks the network or has an older version, so this host's is written.
//! - *Current*: the store's record wins, which is the normal case.
//! - *Removed*: the backup has the network, but this host knows that it was removed later. It
//!   stays, unless it conflicts with another network.
//! - *Foreign*: the store has a network of the same name for another tenant. This host's addresses
//!   in it are not written back.
//!
//! Tenant numbers can collide too. A tenant whose number the store has given to another is written
//! back with a free one, and this host's records are adjusted to match. Every tenant ends up with
//! exactly one number, which no other tenant has.

use std::collections::{BTreeMap, BTreeSet};

use netpipe_base::{Error, Result};
use netpipe_plan::router::{allocation, renumber};
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::host_republish::{self, LocalRecordSnapshot};
use netpipe_registry::record::{NetworkRecord, decode, encode};
use netpipe_registry::tenant_numbers::TakenTenantNumbers;
use netpipe_registry::{MAX_CAS_ATTEMPTS, Registry, keys, prefix_unchanged_since_guard};
use netpipe_spec::NetworkName;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{KeyValue, Kv, Op, RangeRequest, Revision, Txn, prefix_range_end};

type NamedNetwork = (NetworkName, NetworkRecord);

/// Republishes the records that the store has lost. Returns the number of changed keys, and a
/// message for each conflict.
pub(super) fn republish_records_lost_by_store(
    kv: &dyn Kv,
    local: &LocalRecordSnapshot<'_>,
) -> Result<(usize, Vec<String>)> {
    let mut changed_key_count = 0;
    // Other hosts may be republishing at the same time. Plan against the networks as they are now,
    // and start again if one changes before the plan is written.
    for _ in 0..MAX_CAS_ATTEMPTS {
        let stored = kv.range(&RangeRequest::for_prefix(keys::networks_prefix()))?;
        let plan = RepublishPlan::new(local, &stored.kvs)?;
        // Write the addresses first, so that no other host allocates them in a network that has
        // just been restored.
        let pairs = &plan.build_records_with_new_tenant_numbers(local.pairs)?;
        changed_key_count +=
            host_republish::republish_host_records(kv, &LocalRecordSnapshot { pairs, ..*local })?;
        if write_if_networks_unchanged(kv, &plan.changes, stored.revision)? {
            changed_key_count += Registry::new(kv, local.host).republish_services(local)?;
            return Ok((changed_key_count + plan.changes.len(), plan.conflicts));
        }
    }
    Err(Error::failed("other hosts keep changing the networks").with_hint("try again"))
}

/// Writes the changes unless another writer has changed a network after revision `since`. Returns
/// whether all changes were written.
fn write_if_networks_unchanged(kv: &dyn Kv, changes: &[Op], mut since: Revision) -> Result<bool> {
    for chunk in changes.chunks(MAX_TXN_OPS / 2) {
        let txn = Txn::when([prefix_unchanged_since_guard(keys::networks_prefix(), since)]);
        let response = kv.txn(&txn.then(chunk.to_vec()))?;
        if !response.succeeded {
            return Ok(false);
        }
        // The chunk just written has changed the networks itself, so the next chunk is checked from
        // that revision on.
        since = response.revision;
    }
    Ok(true)
}

/// The writes that bring the store's networks up to date, and what this host's own records must
/// adapt to.
#[derive(Default)]
struct RepublishPlan {
    changes: Vec<Op>,
    /// Maps each tenant's number on this host to its number in the store.
    renumbering: BTreeMap<u16, u16>,
    /// The network names that belong to a different tenant in the store.
    foreign_networks: BTreeSet<NetworkName>,
    conflicts: Vec<String>,
}

impl RepublishPlan {
    fn new(local: &LocalRecordSnapshot<'_>, stored: &[KeyValue]) -> Result<Self> {
        let local_networks: Vec<_> = local
            .pairs
            .iter()
            .filter_map(|(key, value)| NetworkRecord::from_key_value(key, value))
            .collect();
        let to_republish: BTreeMap<_, _> = local_networks
            .iter()
            .filter(|network| should_republish_network(local, network, stored))
            .cloned()
            .collect();
        let StoredNetworks { current: mut networks, removed } =
            StoredNetworks::classify(local, stored, &to_republish);
        let numbers = TenantNumbers::collect(local, stored);

        // `networks` starts with the store's current networks, and grows to the final list. This
        // host's networks are planned before the removed ones, so they get the first choice of
        // numbers.
        let mut plan = Self::default();
        let republish_ops = plan.plan_restoring_this_hosts_networks(
            local,
            to_republish,
            &mut networks,
            &numbers.used,
        )?;
        // Write the removed networks' changes first, so that a network has given up its number
        // before another network takes it.
        plan.changes =
            plan_delete_or_renumber_removed_networks(removed, &mut networks, &numbers.used)?;
        plan.changes.extend(republish_ops);
        plan.changes.extend(numbers.plan_tenant_numbers_record_update(&networks)?);

        plan.collect_network_differences(local, &local_networks, &networks);
        Ok(plan)
    }

    /// Plans restoring this host's networks with numbers that are free in the store, and adds them
    /// to `networks`. Skips a conflicting network unless this host has addresses in it.
    fn plan_restoring_this_hosts_networks(
        &mut self,
        local: &LocalRecordSnapshot<'_>,
        to_republish: BTreeMap<NetworkName, NetworkRecord>,
        networks: &mut Vec<NamedNetwork>,
        numbers: &TakenTenantNumbers,
    ) -> Result<Vec<Op>> {
        let mut ops = Vec::new();
        for (name, record) in to_republish {
            if let Err(error) = check_no_subnet_or_vlan_conflict(&record, networks)
                && !has_local_ips_in_network(local, &name)
            {
                let conflict = format!("network `{name}` is not restored to the store: {error}");
                self.conflicts.push(conflict);
                continue;
            }

            let record =
                renumber::with_free_tenant_and_segment_numbers(&name, record, networks, numbers)?;
            ops.push(Op::put(keys::network_key(&name), encode(&record)?));
            networks.push((name, record));
        }
        Ok(ops)
    }

    /// Records how this host's networks differ from the store's: renumbered tenants, network names
    /// that belong to another tenant in the store, and conflicts.
    fn collect_network_differences(
        &mut self,
        local: &LocalRecordSnapshot<'_>,
        local_networks: &[NamedNetwork],
        stored_networks: &[NamedNetwork],
    ) {
        for (name, local_record) in local_networks {
            let Some((_, stored_record)) = stored_networks.iter().find(|(other, _)| other == name)
            else {
                continue;
            };
            let is_same_tenant = stored_record.spec.tenant == local_record.spec.tenant;
            if is_same_tenant {
                // `router` is the tenant's number.
                self.renumbering.extend(local_record.router.zip(stored_record.router));
            } else {
                self.foreign_networks.insert(name.clone());
            }

            // Report a difference only if this host has addresses in the network. After a restore,
            // any difference in the settings counts, and otherwise just a different tenant.
            let is_used = has_local_ips_in_network(local, name);
            let differs_after_restore =
                local.restored.is_some() && stored_record.spec != local_record.spec;
            if is_used && (!is_same_tenant || differs_after_restore) {
                self.conflicts.push(format!(
                    "the store has a different network `{name}` than this host had, and keeps it"
                ));
            }
        }
    }

    /// Returns the host's records adjusted to the store's networks: with the tenants' new numbers,
    /// and without addresses in networks whose name belongs to another tenant in the store.
    fn build_records_with_new_tenant_numbers(&self, pairs: &KeyValueMap) -> Result<KeyValueMap> {
        let is_foreign = |key: &[u8]| {
            keys::parse_network_and_ip(key)
                .is_some_and(|(network, _)| self.foreign_networks.contains(&network))
        };
        pairs
            .iter()
            .filter(|(key, _)| !is_foreign(key))
            .map(|(key, value)| {
                renumber::store_entry_with_new_uplink_name(key, value, &self.renumbering)
            })
            .collect()
    }
}

fn check_no_subnet_or_vlan_conflict(
    record: &NetworkRecord,
    networks: &[NamedNetwork],
) -> Result<()> {
    let others = networks.iter().map(|(name, other)| (name, &other.spec));
    allocation::reject_subnet_or_vlan_conflict(&record.spec, others)
}

/// Plans deleting the `removed` networks that conflict with `networks`, and renumbering the others
/// where necessary. Adds those that stay to `networks`.
fn plan_delete_or_renumber_removed_networks(
    removed: Vec<NamedNetwork>,
    networks: &mut Vec<NamedNetwork>,
    numbers: &TakenTenantNumbers,
) -> Result<Vec<Op>> {
    let mut ops = Vec::new();
    for (name, record) in removed {
        let key = keys::network_key(&name);
        if check_no_subnet_or_vlan_conflict(&record, networks).is_err() {
            ops.push(Op::delete(key));
            continue;
        }

        let renumbered = renumber::with_free_tenant_and_segment_numbers(
            &name,
            record.clone(),
            networks,
            numbers,
        )?;
        if renumbered != record {
            ops.push(Op::put(key, encode(&renumbered)?));
        }
        networks.push((name, renumbered));
    }
    Ok(ops)
}

/// The store's networks, except those that this host republishes.
#[derive(Default)]
struct StoredNetworks {
    current: Vec<NamedNetwork>,
    /// The networks in the backup that were removed after it was taken. They are kept, unless they
    /// conflict with networks in use.
    removed: Vec<NamedNetwork>,
}

impl StoredNetworks {
    fn classify(
        local: &LocalRecordSnapshot<'_>,
        stored: &[KeyValue],
        to_republish: &BTreeMap<NetworkName, NetworkRecord>,
    ) -> Self {
        let mut networks = Self::default();
        for pair in stored {
            let Some((name, record)) = NetworkRecord::from_key_value(&pair.key, &pair.value) else {
                continue;
            };
            if to_republish.contains_key(&name) {
                continue;
            }

            // This host knows a later state than the store's record, and the network is not part of
            // that state, so the network must have been removed.
            let was_removed =
                local.is_newer_than_stored(pair) && !local.pairs.contains_key(&pair.key);
            if was_removed {
                networks.removed.push((name, record));
            } else {
                networks.current.push((name, record));
            }
        }
        networks
    }
}

/// The tenant numbers that have been handed out.
struct TenantNumbers {
    /// The store's record of the numbers, if it has one.
    stored: Option<TakenTenantNumbers>,
    has_local_record: bool,
    /// All numbers that the store or this host has assigned.
    used: TakenTenantNumbers,
}

impl TenantNumbers {
    fn collect(local: &LocalRecordSnapshot<'_>, stored: &[KeyValue]) -> Self {
        let key = keys::tenant_numbers_key();
        let decode_numbers = |value: &[u8]| decode::<TakenTenantNumbers>(&key, value).ok();
        let stored_pair = stored.iter().find(|pair| pair.key == key);
        let stored_numbers = stored_pair.and_then(|pair| decode_numbers(&pair.value));
        let local_numbers = local.pairs.get(&key).and_then(|value| decode_numbers(value));

        // Combine both lists of numbers, and add the number of each network that either side has,
        // in case a list lacks it.
        let mut used = stored_numbers.clone().unwrap_or_default();
        if let Some(local_numbers) = &local_numbers {
            used.merge(local_numbers);
        }
        let all_pairs = stored.iter().map(|pair| (&pair.key, &pair.value)).chain(local.pairs);
        let all_networks =
            all_pairs.filter_map(|(key, value)| NetworkRecord::from_key_value(key, value));
        used.mark_used(all_networks.filter_map(|(_, record)| record.router));

        Self { stored: stored_numbers, has_local_record: local_numbers.is_some(), used }
    }

    /// Plans bringing the store's record up to date with the final `networks`. Creates no record if
    /// neither the store nor this host has one.
    fn plan_tenant_numbers_record_update(
        mut self,
        networks: &[NamedNetwork],
    ) -> Result<Option<Op>> {
        if self.stored.is_none() && !self.has_local_record {
            return Ok(None);
        }

        self.used.mark_used(networks.iter().filter_map(|(_, record)| record.router));
        let put = Op::put(keys::tenant_numbers_key(), encode(&self.used)?);
        let has_changed = self.used != self.stored.unwrap_or_default();
        Ok(has_changed.then_some(put))
    }
}

fn has_local_ips_in_network(local: &LocalRecordSnapshot<'_>, name: &NetworkName) -> bool {
    list_local_ips_in_network(local, name).next().is_some()
}

fn list_local_ips_in_network<'k>(
    local: &LocalRecordSnapshot<'k>,
    name: &NetworkName,
) -> impl Iterator<Item = std::net::IpAddr> + use<'k> {
    let prefix = keys::network_addresses_key_prefix(name);
    local
        .pairs
        .range(prefix.clone()..prefix_range_end(&prefix))
        .filter_map(|(key, _)| Some(keys::parse_network_and_ip(key)?.1))
}

fn should_republish_network(
    local: &LocalRecordSnapshot<'_>,
    (name, record): &NamedNetwork,
    stored: &[KeyValue],
) -> bool {
    let key = keys::network_key(name);
    // The store lacks the network. Always write it back if this host has an address in it.
    let Some(stored_pair) = stored.iter().find(|pair| pair.key == key) else {
        return has_local_ips_in_network(local, name)
            || should_restore_unused_network(local, record, stored);
    };

    if local.pairs.get(&key) == Some(&stored_pair.value) {
        return false;
    }
    // The versions differ. After `fabric restore`, the host's version wins only if the host has
    // seen a later state than the backup's.
    if local.restored.is_some() {
        return local.is_newer_than_stored(stored_pair);
    }
    // If nobody has written the network since the last revision that the store shares with this
    // host, the host's differing version is the later one. It also wins if the store's version
    // would leave one of this host's addresses without a subnet.
    let is_stored_version_older = stored_pair.mod_revision <= local.position;
    is_stored_version_older || stored_version_lacks_used_subnet(local, name, record, stored_pair)
}

/// Returns whether to restore a network that the store lacks, and in which this host has no address.
fn should_restore_unused_network(
    local: &LocalRecordSnapshot<'_>,
    record: &NetworkRecord,
    stored: &[KeyValue],
) -> bool {
    // Restore the network only if the backup is older than what this host has seen. If a newer
    // backup lacks the network, it was deleted.
    if let Some(backup) = local.restored {
        return backup.is_outdated;
    }
    // The store may be a different one, which never had this network.
    if !local.is_complete {
        return false;
    }

    // Do not restore the network if another one, unknown to this host, now has a subnet within it.
    // The network may have been deleted to free that subnet.
    let unknown_pairs = stored.iter().filter(|pair| !local.pairs.contains_key(&pair.key));
    let mut unknown_subnets =
        unknown_pairs.filter_map(decode_network).flat_map(|other| other.spec.subnets);
    !unknown_subnets.any(|subnet| contains_ip(record, subnet.network()))
}

/// Returns whether the store's version of a network has the same tenant as this host's `record`, but
/// lacks a subnet in which this host has an address.
fn stored_version_lacks_used_subnet(
    local: &LocalRecordSnapshot<'_>,
    name: &NetworkName,
    record: &NetworkRecord,
    stored_pair: &KeyValue,
) -> bool {
    let Some(stored_record) = decode_network(stored_pair) else {
        return false;
    };
    stored_record.spec.tenant == record.spec.tenant
        && list_local_ips_in_network(local, name)
            .any(|ip| contains_ip(record, ip) && !contains_ip(&stored_record, ip))
}

fn decode_network(pair: &KeyValue) -> Option<NetworkRecord> {
    NetworkRecord::from_key_value(&pair.key, &pair.value).map(|(_name, record)| record)
}

fn contains_ip(record: &NetworkRecord, ip: std::net::IpAddr) -> bool {
    record.spec.subnets.iter().any(|subnet| subnet.contains(ip))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use netpipe_registry::host_republish::BackupFreshness;
    use netpipe_store::LocalKv;

    /// Parses test records. `NAME:TENANT:NUMBER` is a network; a trailing `+` means that the host
    /// has a container in it. The subnet follows from the first letter of the name, so `a1` and
    /// `a2` overlap.
    fn parse_test_records(text: &str) -> KeyValueMap {
        let mut records = KeyValueMap::new();
        let mut add = |key: String, value: serde_json::Value| {
            let key = format!("/netpipe/v1/{key}");
            records.insert(key.into(), value.to_string().into());
        };

        for word in text.split_whitespace() {
            let parts = Vec::from_iter(word.trim_end_matches('+').split(':'));
            let name = parts[0];
            let number = parts[2].parse::<u16>().unwrap();
            let net = name.as_bytes()[0];
            let subnets = [format!("10.{net}.0.0/24")];
            let record =
                json!({ "version": 1, "subnets": subnets, "tenant": parts[1], "router": number });
            add(format!("networks/{name}"), record);
            if word.ends_with('+') {
                let owner = json!({ "host": "h", "target": name, "ifname": "eth1" });
                let address_record = json!({ "version": 1, "owner": owner });
                add(format!("addresses/{name}/10.{net}.0.5"), address_record);
                add(format!("users/h/npr{number}/{name}/eth1"), json!(null));
            }
        }
        records
    }

    /// Republishes the `local` records to a store with the `backup` records and the records written
    /// `since`. Returns the store's networks afterwards, and the number of conflicts.
    fn run_republish(
        [backup, since, local_records]: [&str; 3],
        is_outdated: bool,
    ) -> (String, usize) {
        let directory = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(directory.path()).unwrap();
        let put = |text| {
            let ops = parse_test_records(text).into_iter().map(|(key, value)| Op::put(key, value));
            let ops = ops.chain([Op::put("revision", "")]);
            kv.txn(&Txn::unconditional(ops)).unwrap().revision
        };
        let (position, _) = (put(backup), put(since));

        let local = LocalRecordSnapshot {
            host: "h",
            pairs: &parse_test_records(local_records),
            is_complete: true,
            position,
            restored: Some(BackupFreshness { is_outdated }),
        };
        let (_, conflicts) = republish_records_lost_by_store(&kv, &local).unwrap();

        let registry = Registry::new(&kv, "h");
        let format_network = |(name, record): NamedNetwork| {
            let tenant = record.spec.tenant.unwrap();
            let number = record.router.unwrap();
            let is_used = !registry.used_addresses(Some(&name)).unwrap().is_empty();
            let user = format!("/netpipe/v1/users/h/npr{number}/{name}/eth1");
            assert!(!is_used || kv.get(user.as_bytes()).unwrap().is_some());
            format!("{name}:{tenant}:{number}{}", if is_used { "+" } else { "" })
        };
        let networks =
            registry.list_networks_with_store_revision().unwrap().1.into_iter().map(format_network);
        (Vec::from_iter(networks).join(" "), conflicts.len())
    }

    #[test]
    fn each_tenant_has_one_number_of_its_own() {
        for (backup, since, local, expected, conflicts) in [
            ("a:a:1", "", "a:a:1 b:b:2+ c:c:3", "a:a:1 b:b:2+ c:c:3", 0),
            // The tenants that are in use keep their numbers.
            ("a:a:1", "", "b:b:1+", "a:a:2 b:b:1+", 0),
            ("a:t:1", "", "b:t:2+", "a:t:2 b:t:2+", 0),
            ("a:a:1", "", "a:b:2+", "a:b:2+", 0),
            ("a1:t:1", "", "a2:t:1+", "a2:t:1+", 0),
            // Records that were written to the store after the backup win.
            ("", "a:a:1", "b:b:1+ c:c:2+", "a:a:1 b:b:3+ c:c:2+", 0),
            ("", "a:t:7", "b:t:1+", "a:t:7 b:t:7+", 0),
            ("", "a:a:7", "a:b:1+", "a:a:7", 1),
            ("", "a1:t:7", "a2:t:1", "a1:t:7", 1),
        ] {
            let result = run_republish([backup, since, local], true);
            assert_eq!(result, (expected.into(), conflicts), "{backup}|{since}|{local}");
        }
    }

    #[test]
    fn a_host_that_knows_less_than_the_backup_gives_only_what_it_uses() {
        let result = run_republish(["a:x:4 d:d:2", "", "a:a:1 b:b:2+ c:c:3"], false);
        assert_eq!(result, ("a:x:4 b:b:5+ d:d:2".into(), 0));
    }
}
