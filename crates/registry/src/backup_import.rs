//! Writes the records of a backup into a store.
//!
//! The store may be an etcd that has lost its data, and whose running hosts have already
//! *republished* their records from their local copies. So the import overwrites nothing below
//! netpipe's prefix, and adds nothing to such a host's records: the host would recreate a detached
//! link, and claim an address that another container may have by now.

use std::collections::BTreeSet;

use crate::record::{AddressRecord, decode, encode};
use crate::{MAX_CAS_ATTEMPTS, concurrent_change_error, keys};
use netpipe_base::Result;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, Kv, Op, RangeRequest, Txn};

/// Each put comes with a comparison for its key, and with one for each of its hosts. Only a
/// disputed address has more than one host.
const MAX_PUTS_PER_TXN: usize = MAX_TXN_OPS / 4;

struct BackedUpHost<'a> {
    name: &'a str,
    record_prefixes: Vec<Vec<u8>>,
    drain_key: Vec<u8>,
    /// The key that the host writes with each change. No backup has it.
    last_write_key: Vec<u8>,
    /// Whether the store has that key. The host has then republished its records, or is doing so.
    has_republished: bool,
}

/// A record that the store lacks.
struct PlannedPut<'a> {
    key: &'a [u8],
    value: Vec<u8>,
    /// The hosts that the record belongs to. None of them has republished its records.
    hosts: Vec<&'a BackedUpHost<'a>>,
}

/// Writes those of a backup's `pairs` that the store lacks, except the records of those `hosts`
/// that have republished theirs.
pub fn import_missing_records(kv: &dyn Kv, pairs: &[(&[u8], &[u8])], hosts: &[&str]) -> Result<()> {
    // Plan again whenever a host has republished a record of the plan in the meantime.
    for _ in 0..MAX_CAS_ATTEMPTS {
        let stored_keys = read_stored_keys(kv)?;
        let hosts: Vec<_> =
            hosts.iter().map(|name| BackedUpHost::new(name, &stored_keys)).collect();

        let mut puts = Vec::new();
        for (key, value) in pairs {
            if !stored_keys.contains(*key) {
                puts.extend(plan_backup_record_write(key, value, &hosts)?);
            }
        }

        if commit_backup_writes_in_batches(kv, &puts)? {
            return Ok(());
        }
    }
    Err(concurrent_change_error())
}

impl<'a> BackedUpHost<'a> {
    fn new(name: &'a str, stored_keys: &BTreeSet<Vec<u8>>) -> Self {
        let last_write_key = keys::host_last_write_key(name);
        Self {
            name,
            record_prefixes: keys::host_record_prefixes(name).into(),
            drain_key: keys::drained_host_key(name),
            has_republished: stored_keys.contains(&last_write_key),
            last_write_key,
        }
    }

    fn owns_key(&self, key: &[u8]) -> bool {
        let mut prefixes = self.record_prefixes.iter();
        key == self.drain_key || prefixes.any(|prefix| key.starts_with(prefix))
    }
}

fn read_stored_keys(kv: &dyn Kv) -> Result<BTreeSet<Vec<u8>>> {
    let response = kv.range(&RangeRequest {
        keys_only: true,
        ..RangeRequest::for_prefix(keys::root_prefix())
    })?;
    Ok(response.kvs.into_iter().map(|pair| pair.key).collect())
}

/// Plans the put of one record. Returns `None` if it belongs only to hosts that have republished.
fn plan_backup_record_write<'a>(
    key: &'a [u8],
    value: &[u8],
    hosts: &'a [BackedUpHost<'a>],
) -> Result<Option<PlannedPut<'a>>> {
    // An unreadable address record is imported as it is, so that the address stays in use.
    if keys::parse_network_and_ip(key).is_some()
        && let Ok(record) = decode::<AddressRecord>(key, value)
    {
        return plan_address_put(key, value, record, hosts);
    }

    let host = hosts.iter().find(|host| host.owns_key(key));
    if host.is_some_and(|host| host.has_republished) {
        return Ok(None);
    }
    Ok(Some(PlannedPut { key, value: value.to_vec(), hosts: Vec::from_iter(host) }))
}

/// Plans the put of an address `record` without its owners on hosts that have republished. A
/// reservation that such an owner had borrowed stays.
fn plan_address_put<'a>(
    key: &'a [u8],
    value: &[u8],
    record: AddressRecord,
    hosts: &'a [BackedUpHost<'a>],
) -> Result<Option<PlannedPut<'a>>> {
    let (republished_hosts, other_hosts): (Vec<_>, Vec<_>) = hosts
        .iter()
        .filter(|host| record.has_owner_on_host(host.name))
        .partition(|host| host.has_republished);

    let value = if republished_hosts.is_empty() {
        value.to_vec()
    } else {
        let mut owners = record.into_owners();
        for host in republished_hosts {
            owners = owners
                .into_iter()
                .filter_map(|owner| owner.without_owner_on_host(host.name))
                .collect();
        }
        match AddressRecord::from_owners(owners) {
            Some(record) => encode(&record)?,
            None => return Ok(None),
        }
    };

    Ok(Some(PlannedPut { key, value, hosts: other_hosts }))
}

/// Performs `puts` in batches. Returns `false` at the first batch that the store has outdated.
fn commit_backup_writes_in_batches(kv: &dyn Kv, puts: &[PlannedPut<'_>]) -> Result<bool> {
    let value_len = |put: &PlannedPut<'_>| put.value.len();
    for batch in netpipe_store::split_into_txn_batches(puts, MAX_PUTS_PER_TXN, value_len) {
        let mut missing_keys = BTreeSet::new();
        for put in batch {
            // Other keys, such as the announcements of services, are overwritten.
            if put.key.starts_with(&keys::root_prefix()) {
                missing_keys.insert(put.key);
            }
            missing_keys.extend(put.hosts.iter().map(|host| host.last_write_key.as_slice()));
        }

        let still_missing = missing_keys.into_iter().map(Compare::key_missing_txn_guard);
        let ops = batch.iter().map(|put| Op::put(put.key, put.value.clone()));
        if !kv.txn(&Txn::when(still_missing).then(ops))?.succeeded {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::AttachmentId;
    use netpipe_store::LocalKv;

    const ADDRESS_KEY: &[u8] = b"/netpipe/v1/addresses/lan/10.0.0.5";

    fn open_store() -> (LocalKv, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(&directory.path().join("store")).unwrap();
        (kv, directory)
    }

    fn web_on(host: &str) -> AttachmentId {
        AttachmentId {
            host: host.into(),
            target: "web".parse().unwrap(),
            ifname: "eth1".parse().unwrap(),
        }
    }

    fn record_key_of(host: &str) -> Vec<u8> {
        [&keys::host_record_prefixes(host)[0], b"web".as_slice()].concat()
    }

    fn read_value(kv: &LocalKv, key: &[u8]) -> Option<Vec<u8>> {
        kv.get(key).unwrap().map(|pair| pair.value)
    }

    #[test]
    fn a_host_that_has_republished_gets_no_record_back() {
        let (kv, _directory) = open_store();
        let network = keys::network_key(&"lan".parse().unwrap());
        kv.put(&keys::host_last_write_key("h1"), b"").unwrap();
        kv.put(&network, b"new").unwrap();

        let expected = [
            (record_key_of("h1"), None),
            (keys::drained_host_key("h1"), None),
            (record_key_of("h10"), Some(b"old".to_vec())),
            (keys::drained_host_key("h10"), Some(b"old".to_vec())),
            (network, Some(b"new".to_vec())),
        ];
        let pairs = Vec::from_iter(expected.iter().map(|(key, _)| (&key[..], &b"old"[..])));
        import_missing_records(&kv, &pairs, &["h1", "h10"]).unwrap();

        for (key, value) in expected {
            assert_eq!(read_value(&kv, &key), value, "{}", key.escape_ascii());
        }
    }

    #[test]
    fn an_address_returns_without_its_owners_on_such_a_host() {
        let owned_on = |host| AddressRecord::new_address_record_for_owner(&web_on(host));
        let reservation = AddressRecord::new_reservation(Some("printer".into()));
        let borrowed = reservation.clone().with_attachment_using_reservation(&web_on("h1"));

        for (owners, expected) in [
            (vec![owned_on("h1")], None),
            (vec![owned_on("h2")], Some(owned_on("h2"))),
            (vec![owned_on("h1"), owned_on("h2")], Some(owned_on("h2"))),
            (vec![borrowed], Some(reservation)),
        ] {
            let (kv, _directory) = open_store();
            kv.put(&keys::host_last_write_key("h1"), b"").unwrap();
            let value = encode(&AddressRecord::from_owners(owners).unwrap()).unwrap();

            import_missing_records(&kv, &[(ADDRESS_KEY, &value)], &["h1", "h2"]).unwrap();

            let expected = expected.map(|record| encode(&record).unwrap());
            assert_eq!(read_value(&kv, ADDRESS_KEY), expected);
        }
    }

    #[test]
    fn a_plan_is_dropped_if_a_host_republishes_before_it_is_committed() {
        let key = record_key_of("h1");
        for written_key in [keys::host_last_write_key("h1"), key.clone()] {
            let (kv, _directory) = open_store();
            let hosts = [BackedUpHost::new("h1", &BTreeSet::new())];
            let put = plan_backup_record_write(&key, b"old", &hosts).unwrap().unwrap();
            kv.put(&written_key, b"new").unwrap();

            assert!(!commit_backup_writes_in_batches(&kv, &[put]).unwrap());
            assert_ne!(read_value(&kv, &key), Some(b"old".to_vec()));
        }
    }
}
