//! Gives a store that has lost changes the networks and services that this host knows, and the host's own records.
//!
//! Networks belong to all hosts. So the store's record wins, unless this host has seen a later one. No two tenants get
//! one number, and no tenant gets two.

use std::collections::{BTreeMap, BTreeSet};

use netpipe_base::{Error, Result};
use netpipe_plan::router::{allocation, renumber};
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::host_republish::{self, LocalRecordSnapshot};
use netpipe_registry::record::{NetworkRecord, decode, encode};
use netpipe_registry::tenant_numbers::UsedOrRetiredTenantNumbers;
use netpipe_registry::{MAX_CAS_ATTEMPTS, Registry, keys, prefix_unchanged_since_guard};
use netpipe_spec::NetworkName;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{KeyValue, Kv, Op, RangeRequest, Revision, Txn, prefix_range_end};

type NamedNetwork = (NetworkName, NetworkRecord);

/// Returns the number of changed keys, and the conflicts in words.
pub(super) fn republish_records_lost_by_store(
    kv: &dyn Kv,
    known: &LocalRecordSnapshot<'_>,
) -> Result<(usize, Vec<String>)> {
    let mut count = 0;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let stored = kv.range(&RangeRequest::for_prefix(keys::networks_prefix()))?;
        let plan = RepublishPlan::new(known, &stored.kvs)?;
        // The addresses come first, so that nobody gives them out in a network that has just come back.
        let pairs = &plan.renumbered_host_records(known.pairs)?;
        count +=
            host_republish::republish_host_records(kv, &LocalRecordSnapshot { pairs, ..*known })?;
        if write_if_networks_unchanged(kv, &plan.changes, stored.revision)? {
            count += Registry::new(kv, known.host).republish_services(known)?;
            return Ok((count + plan.changes.len(), plan.conflicts));
        }
    }
    Err(Error::failed("other hosts keep changing the networks").with_hint("try again"))
}

/// Makes the changes if nobody else has changed a network after the revision; returns whether it did.
fn write_if_networks_unchanged(kv: &dyn Kv, changes: &[Op], mut since: Revision) -> Result<bool> {
    for part in changes.chunks(MAX_TXN_OPS / 2) {
        let txn = Txn::when([prefix_unchanged_since_guard(keys::networks_prefix(), since)]);
        let answer = kv.txn(&txn.then(part.to_vec()))?;
        if !answer.succeeded {
            return Ok(false);
        }
        since = answer.revision;
    }
    Ok(true)
}

#[derive(Default)]
struct RepublishPlan {
    changes: Vec<Op>,
    /// The store's number for each tenant's number on this host.
    numbers: BTreeMap<u16, u16>,
    /// The names that another tenant's network has in the store.
    foreign: BTreeSet<NetworkName>,
    conflicts: Vec<String>,
}

fn check_network_conflict(record: &NetworkRecord, all: &[NamedNetwork]) -> Result<()> {
    let others = all.iter().map(|(name, other)| (name, &other.spec));
    allocation::reject_subnet_or_vlan_conflict(&record.spec, others)
}

impl RepublishPlan {
    fn new(known: &LocalRecordSnapshot<'_>, stored: &[KeyValue]) -> Result<Self> {
        let own = known.pairs.iter();
        let own = Vec::from_iter(
            own.filter_map(|(key, value)| NetworkRecord::from_key_value(key, value)),
        );
        let due = own
            .iter()
            .filter(|one| should_republish_network(known, one, stored));
        let due: BTreeMap<_, _> = due.cloned().collect();
        // The backup's networks that were removed after it are kept, but yield to those that are in use.
        let mut all = Vec::new();
        let mut removed = Vec::new();
        for pair in stored {
            match NetworkRecord::from_key_value(&pair.key, &pair.value) {
                Some((name, _)) if due.contains_key(&name) => {}
                Some(one)
                    if known.is_newer_than_stored(pair) && !known.pairs.contains_key(&pair.key) =>
                {
                    removed.push(one);
                }
                one => all.extend(one),
            }
        }
        let (before, mut numbers) = compute_used_tenant_numbers(known, stored);
        let mut plan = Self::default();
        for (name, record) in due {
            if let Err(error) = check_network_conflict(&record, &all)
                && list_local_ips_in_network(known, &name).next().is_none()
            {
                let line = format!("network `{name}` is not restored to the store: {error}");
                plan.conflicts.push(line);
                continue;
            }
            let record =
                renumber::with_free_tenant_and_segment_numbers(&name, record, &all, &numbers)?;
            plan.changes
                .push(Op::put(keys::network_key(&name), encode(&record)?));
            all.push((name, record));
        }
        // A removed network must have made way before another one takes its number.
        let given = std::mem::take(&mut plan.changes);
        for (name, record) in removed {
            if check_network_conflict(&record, &all).is_err() {
                plan.changes.push(Op::delete(keys::network_key(&name)));
                continue;
            }
            let fitted = renumber::with_free_tenant_and_segment_numbers(
                &name,
                record.clone(),
                &all,
                &numbers,
            )?;
            if fitted != record {
                plan.changes
                    .push(Op::put(keys::network_key(&name), encode(&fitted)?));
            }
            all.push((name, fitted));
        }
        plan.changes.extend(given);
        if let Some(before) = before {
            numbers.mark_used(all.iter().filter_map(|(_, record)| record.router));
            let put = Op::put(keys::tenant_numbers_key(), encode(&numbers)?);
            plan.changes.extend((numbers != before).then_some(put));
        }
        plan.collect_network_differences(known, &own, &all);
        Ok(plan)
    }

    /// Notes how the networks that this host uses differ from the store's.
    fn collect_network_differences(
        &mut self,
        known: &LocalRecordSnapshot<'_>,
        own: &[NamedNetwork],
        all: &[NamedNetwork],
    ) {
        for (name, before) in own {
            let Some((_, now)) = all.iter().find(|(other, _)| other == name) else {
                continue;
            };
            let is_same_tenant = now.spec.tenant == before.spec.tenant;
            if is_same_tenant {
                self.numbers.extend(before.router.zip(now.router));
            } else {
                self.foreign.insert(name.clone());
            }
            let is_used = list_local_ips_in_network(known, name).next().is_some();
            if is_used && (!is_same_tenant || known.restored.is_some() && now.spec != before.spec) {
                self.conflicts.push(format!(
                    "the store has another network `{name}` than this host had, and keeps it"
                ));
            }
        }
    }

    /// The host's records as they fit the store's networks.
    fn renumbered_host_records(&self, pairs: &KeyValueMap) -> Result<KeyValueMap> {
        let is_foreign = |key: &[u8]| {
            keys::parse_network_and_ip(key)
                .is_some_and(|(network, _)| self.foreign.contains(&network))
        };
        let own = pairs.iter().filter(|(key, _)| !is_foreign(key));
        own.map(|(key, value)| {
            renumber::store_entry_with_new_uplink_name(key, value, &self.numbers)
        })
        .collect()
    }
}

/// The store's record of spent numbers, unless neither side has one, and all numbers that either side has given out.
fn compute_used_tenant_numbers(
    known: &LocalRecordSnapshot<'_>,
    stored: &[KeyValue],
) -> (
    Option<UsedOrRetiredTenantNumbers>,
    UsedOrRetiredTenantNumbers,
) {
    let key = keys::tenant_numbers_key();
    let there = stored.iter().find(|pair| pair.key == key);
    let [there, own] = [there.map(|pair| &pair.value), known.pairs.get(&key)]
        .map(|value| decode::<UsedOrRetiredTenantNumbers>(&key, value?).ok());
    let mut all = there.clone().unwrap_or_default();
    own.iter().for_each(|own| all.merge(own));
    let stored = stored.iter().map(|pair| (&pair.key, &pair.value));
    let networks = stored.chain(known.pairs);
    all.mark_used(
        networks.filter_map(|(key, value)| NetworkRecord::from_key_value(key, value)?.1.router),
    );
    (
        there.or(own.map(|_| UsedOrRetiredTenantNumbers::default())),
        all,
    )
}

/// The addresses that the host knows in a network.
fn list_local_ips_in_network<'k>(
    known: &LocalRecordSnapshot<'k>,
    name: &NetworkName,
) -> impl Iterator<Item = std::net::IpAddr> + use<'k> {
    let prefix = keys::network_addresses_prefix(name);
    let all = known.pairs.range(prefix.clone()..prefix_range_end(&prefix));
    all.filter_map(|(key, _)| Some(keys::parse_network_and_ip(key)?.1))
}

/// Whether the store gets a network as this host knows it.
fn should_republish_network(
    known: &LocalRecordSnapshot<'_>,
    (name, record): &NamedNetwork,
    stored: &[KeyValue],
) -> bool {
    let key = keys::network_key(name);
    let mut used = list_local_ips_in_network(known, name);
    let has = |record: &NetworkRecord, ip| record.spec.subnets.iter().any(|it| it.contains(ip));
    let read = |pair: &KeyValue| Some(NetworkRecord::from_key_value(&pair.key, &pair.value)?.1);
    let there = stored.iter().find(|pair| pair.key == key);
    match (there, known.restored) {
        (Some(there), _) if known.pairs.get(&key) == Some(&there.value) => false,
        (Some(there), Some(_)) => known.is_newer_than_stored(there),
        (Some(there), None) => {
            let lacks = |now: NetworkRecord| {
                now.spec.tenant == record.spec.tenant
                    && used.any(|ip| has(record, ip) && !has(&now, ip))
            };
            there.mod_revision <= known.position || read(there).is_some_and(lacks)
        }
        (None, Some(restored)) => restored.is_outdated || used.next().is_some(),
        (None, None) => {
            // An unused one may have made way for another.
            let others = stored
                .iter()
                .filter(|it| !known.pairs.contains_key(&it.key));
            let mut subnets = others.filter_map(read).flat_map(|other| other.spec.subnets);
            used.next().is_some()
                || known.is_whole && !subnets.any(|subnet| has(record, subnet.network()))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use netpipe_registry::host_republish::BackupFreshness;
    use netpipe_store::LocalKv;

    /// `NAME:TENANT:NUMBER` is a network, and with `+` the host has a container in it.
    fn parse_test_records(text: &str) -> KeyValueMap {
        let mut all = KeyValueMap::new();
        let mut add = |key: String, value: serde_json::Value| {
            let key = format!("/netpipe/v1/{key}");
            all.insert(key.into(), value.to_string().into());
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
                let held = json!({ "version": 1, "owner": owner });
                add(format!("addresses/{name}/10.{net}.0.5"), held);
                add(format!("users/h/npr{number}/{name}/eth1"), json!(null));
            }
        }
        all
    }

    /// The store's networks after the host has given back, and the number of conflicts.
    fn run_republish([backup, since, own]: [&str; 3], is_outdated: bool) -> (String, usize) {
        let directory = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(directory.path()).unwrap();
        let put = |text| {
            let ops = parse_test_records(text)
                .into_iter()
                .map(|(key, it)| Op::put(key, it));
            let ops = ops.chain([Op::put("revision", "")]);
            kv.txn(&Txn::unconditional(ops)).unwrap().revision
        };
        let (position, _) = (put(backup), put(since));
        let known = LocalRecordSnapshot {
            host: "h",
            pairs: &parse_test_records(own),
            is_whole: true,
            position,
            restored: Some(BackupFreshness { is_outdated }),
        };
        let (_, conflicts) = republish_records_lost_by_store(&kv, &known).unwrap();
        let registry = Registry::new(&kv, "h");
        let word = |(name, record): NamedNetwork| {
            let tenant = record.spec.tenant.unwrap();
            let number = record.router.unwrap();
            let is_used = !registry.used_addresses(Some(&name)).unwrap().is_empty();
            let user = format!("/netpipe/v1/users/h/npr{number}/{name}/eth1");
            assert!(!is_used || kv.get(user.as_bytes()).unwrap().is_some());
            format!("{name}:{tenant}:{number}{}", if is_used { "+" } else { "" })
        };
        let all = registry
            .networks_with_revision()
            .unwrap()
            .1
            .into_iter()
            .map(word);
        (Vec::from_iter(all).join(" "), conflicts.len())
    }

    #[test]
    fn each_tenant_has_one_number_of_its_own() {
        for (backup, since, own, wanted, conflicts) in [
            ("a:a:1", "", "a:a:1 b:b:2+ c:c:3", "a:a:1 b:b:2+ c:c:3", 0),
            // The tenants that are in use keep their numbers.
            ("a:a:1", "", "b:b:1+", "a:a:2 b:b:1+", 0),
            ("a:t:1", "", "b:t:2+", "a:t:2 b:t:2+", 0),
            ("a:a:1", "", "a:b:2+", "a:b:2+", 0),
            ("a1:t:1", "", "a2:t:1+", "a2:t:1+", 0),
            // The store's later records win.
            ("", "a:a:1", "b:b:1+ c:c:2+", "a:a:1 b:b:3+ c:c:2+", 0),
            ("", "a:t:7", "b:t:1+", "a:t:7 b:t:7+", 0),
            ("", "a:a:7", "a:b:1+", "a:a:7", 1),
            ("", "a1:t:7", "a2:t:1", "a1:t:7", 1),
        ] {
            let found = run_republish([backup, since, own], true);
            assert_eq!(found, (wanted.into(), conflicts), "{backup}|{since}|{own}");
        }
    }

    #[test]
    fn a_host_that_knows_less_than_the_backup_gives_only_what_it_uses() {
        let found = run_republish(["a:x:4 d:d:2", "", "a:a:1 b:b:2+ c:c:3"], false);
        assert_eq!(found, ("a:x:4 b:b:5+ d:d:2".into(), 0));
    }
}
