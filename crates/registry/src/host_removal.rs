//! Removes all that the store has of a host that will not return.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::record::{AddressRecord, decode};
use crate::{Registry, host, keys};
use netpipe_base::{Error, Result};
use netpipe_spec::{NetworkName, escape_and_truncate};
use netpipe_store::{Compare, Op, Txn};

/// What the store has of a host.
#[derive(Debug, Default)]
pub struct HostRecordsToRemove {
    /// The kind and the name of each record.
    pub records: Vec<(String, String)>,
    pub addresses: BTreeSet<(NetworkName, IpAddr)>,
    /// The keys of those addresses.
    keys: Vec<Vec<u8>>,
    /// Whether a machine has the host's name.
    pub has_name: bool,
}

impl HostRecordsToRemove {
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.addresses.is_empty() && !self.has_name
    }
}

fn host_running_error(host: &str) -> Error {
    let host = escape_and_truncate(host);
    Error::conflict(format!("host `{host}` is running: its agent holds a lease"))
        .with_hint("shut it down first; a lease ends 10 seconds after its agent")
        .with_hint(format!(
            "in a fabric, this shuts out a running host: netpipe host del {host} --force"
        ))
}

/// The hint for what another host holds.
pub fn host_del_hint(host: &str) -> String {
    let host = escape_and_truncate(host);
    format!(
        "if host `{host}` was removed permanently, free all that it had: netpipe host del {host}"
    )
}

impl Registry<'_> {
    /// What [`Registry::delete_host_records`] removes.
    ///
    /// # Errors
    /// A usage error for this host, a conflict for one whose agent runs.
    pub fn records_of_stopped_host(&self, host: &str) -> Result<HostRecordsToRemove> {
        if host != self.host && self.kv.get(&keys::running_agent_key(host))?.is_some() {
            return Err(host_running_error(host));
        }
        self.records_of_other_host(host)
    }

    /// The same, whether or not the host's agent runs.
    pub fn records_of_other_host(&self, host: &str) -> Result<HostRecordsToRemove> {
        if host == self.host {
            return Err(Error::usage(format!("`{}` is this host", escape_and_truncate(host)))
                .with_hint("run this on another host once this one is off; `netpipe detach` frees one link"));
        }
        let mut estate = HostRecordsToRemove {
            has_name: self.kv.get(&keys::host_machine_id_key(host))?.is_some(),
            ..HostRecordsToRemove::default()
        };
        for prefix in keys::host_record_prefixes(host) {
            let pairs = self.kv.get_prefix(&prefix)?.into_iter();
            let records = pairs.filter(|pair| !keys::is_index_key(&pair.key));
            let named = records.filter_map(|pair| keys::parse_record_kind_and_name(&pair.key));
            estate.records.extend(named);
        }
        for pair in self.kv.get_prefix(&keys::all_addresses_prefix())? {
            if keys::parse_drained_host(&pair.key).is_some_and(|drained| drained == host) {
                estate.records.push(("drains".into(), host.into()));
            }
            if let Ok(held) = decode::<AddressRecord>(&pair.key, &pair.value)
                && let Some((space, ip)) = keys::parse_network_and_ip(&pair.key)
                && held.has_owner_on_host(host)
            {
                estate.addresses.insert((held.of.unwrap_or(space), ip));
                estate.keys.push(pair.key);
            }
        }
        Ok(estate)
    }

    /// Removes a host's records, and then frees its addresses. Without its mark, a host that returns
    /// finds that the store lacks its changes, and brings them back.
    pub fn delete_host_records(&self, host: &str, estate: &HostRecordsToRemove) -> Result<()> {
        let records = keys::host_record_prefixes(host).map(Op::delete_prefix);
        let own = [
            keys::host_machine_id_key,
            keys::host_last_write_key,
            keys::agent_last_write_key,
            keys::applied_revisions_key,
            keys::drained_host_key,
        ]
        .map(|key| Op::delete(key(host)));
        let is_off = Txn::when([Compare::key_missing(keys::running_agent_key(host))]);
        let txn = is_off.then(records.into_iter().chain(own));
        if !self.kv.txn(&txn)?.succeeded {
            return Err(host_running_error(host));
        }
        let noting =
            self.with_freed_address_tracking(self.kv.get(&keys::fabric_settings_key())?.is_some());
        for key in &estate.keys {
            noting.record_freed_without_owner(key)?;
            self.update_address_owners(key, |all| {
                let left = all
                    .drain(..)
                    .filter_map(|one| one.without_owner_on_host(host));
                *all = left.collect::<Vec<AddressRecord>>();
            })?;
        }
        Ok(())
    }

    /// Adds to an error about a network the hosts without an agent that have addresses in it.
    pub fn add_offline_host_hints(&self, network: &NetworkName, error: Error) -> Error {
        let (Ok(taken), Ok(agents)) = (
            self.used_address_results(Some(network)),
            host::list_running_agents(self.kv),
        ) else {
            return error;
        };
        let holders = taken
            .iter()
            .flatten()
            .filter_map(|(.., held)| held.owner_host());
        let absent = holders.filter(|host| *host != self.host && !agents.contains_key(*host));
        let some = absent.collect::<BTreeSet<_>>().into_iter().take(3);
        let mut hints: Vec<_> = some.map(host_del_hint).collect();
        hints.retain(|hint| !error.hints().contains(hint));
        hints.into_iter().fold(error, Error::with_hint)
    }
}
