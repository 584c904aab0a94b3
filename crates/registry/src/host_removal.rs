//! The store's side of `netpipe host del`, which forgets a host that is gone for good.
//!
//! Doing that to a live host would free addresses that are in use, so the deletion is conditional
//! on the key of its agent being absent.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::record::{AddressRecord, decode};
use crate::{Registry, host, keys};
use netpipe_base::{Error, Result, command};
use netpipe_spec::{NetworkName, escape_and_truncate};
use netpipe_store::{Compare, Op, Txn};

const MAX_HOST_DEL_HINTS: usize = 3;

#[derive(Debug, Default)]
pub struct HostRecordsToRemove {
    /// The kind and the name of each record.
    pub records: Vec<(String, String)>,
    pub addresses: BTreeSet<(NetworkName, IpAddr)>,
    address_keys: Vec<Vec<u8>>,
    /// Whether the store has a key that ties the host's name to a machine ID.
    pub has_name: bool,
}

impl HostRecordsToRemove {
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.addresses.is_empty() && !self.has_name
    }
}

fn host_running_error(host: &str) -> Error {
    let name = escape_and_truncate(host);
    Error::conflict(format!("host `{name}` is running: its agent holds a lease"))
        .with_hint("shut it down first; a lease ends 10 seconds after its agent")
        .with_hint(format!(
            "in a fabric, this shuts out a running host: {}",
            command!("netpipe host del").append_operand_with_options(host, &command!("--force"))
        ))
}

pub fn host_del_hint(host: &str) -> String {
    let name = escape_and_truncate(host);
    format!(
        "if host `{name}` was removed permanently, free all that it had: {}",
        command!("netpipe host del").operand(host)
    )
}

impl Registry<'_> {
    /// Lists the records that [`Registry::delete_host_records`] would remove for a host whose agent
    /// is not running.
    ///
    /// # Errors
    /// A usage error if `host` is this host, and a conflict if the host's agent is running.
    pub fn list_records_if_host_is_stopped(&self, host: &str) -> Result<HostRecordsToRemove> {
        // For this host, skip the check: `records_of_other_host` returns the usage error.
        if host != self.host && self.kv.get(&keys::running_agent_key(host))?.is_some() {
            return Err(host_running_error(host));
        }
        self.records_of_other_host(host)
    }

    /// Lists the records of another host, whether or not its agent is running.
    pub fn records_of_other_host(&self, host: &str) -> Result<HostRecordsToRemove> {
        if host == self.host {
            return Err(Error::usage(format!("`{}` is this host", escape_and_truncate(host)))
                .with_hint(
                    "run this on another host once this one is off; `netpipe detach` frees one \
                     link",
                ));
        }

        let mut to_remove = HostRecordsToRemove {
            has_name: self.kv.get(&keys::host_machine_id_key(host))?.is_some(),
            ..HostRecordsToRemove::default()
        };
        for prefix in keys::host_record_prefixes(host) {
            let records = self
                .kv
                .get_prefix(&prefix)?
                .into_iter()
                .filter(|pair| !keys::is_index_key(&pair.key))
                .filter_map(|pair| keys::parse_record_kind_and_name(&pair.key));
            to_remove.records.extend(records);
        }

        self.collect_addresses_and_drain_to_remove(host, &mut to_remove)?;
        Ok(to_remove)
    }

    fn collect_addresses_and_drain_to_remove(
        &self,
        host: &str,
        to_remove: &mut HostRecordsToRemove,
    ) -> Result<()> {
        for pair in self.kv.get_prefix(&keys::all_addresses_prefix())? {
            if keys::parse_drained_host(&pair.key).is_some_and(|drained| drained == host) {
                to_remove.records.push(("drains".into(), host.into()));
            }
            if let Ok(address_record) = decode::<AddressRecord>(&pair.key, &pair.value)
                && let Some((space, ip)) = keys::parse_network_and_ip(&pair.key)
                && address_record.has_owner_on_host(host)
            {
                to_remove.addresses.insert((address_record.actual_network.unwrap_or(space), ip));
                to_remove.address_keys.push(pair.key);
            }
        }

        Ok(())
    }

    /// Deletes a host's records, and then removes the host from the owners of its addresses. Fails
    /// if the host's agent is running.
    ///
    /// The key that marks the host's last write is deleted too. If the host returns after all, it
    /// therefore sees that the store lacks its changes, and writes them back.
    pub fn delete_host_records(&self, host: &str, to_remove: &HostRecordsToRemove) -> Result<()> {
        let records = keys::host_record_prefixes(host).map(Op::delete_prefix);
        let single_keys = [
            keys::host_machine_id_key,
            keys::host_last_write_key,
            keys::host_last_non_record_write_key,
            keys::applied_revisions_key,
            keys::drained_host_key,
        ]
        .map(|key| Op::delete(key(host)));

        let if_agent_stopped =
            Txn::when([Compare::key_missing_txn_guard(keys::running_agent_key(host))]);
        let txn = if_agent_stopped.then(records.into_iter().chain(single_keys));
        if !self.kv.txn(&txn)?.succeeded {
            return Err(host_running_error(host));
        }

        // In a fabric, some hosts may still associate an address with its previous owner, so each
        // address is also recorded as freed.
        let is_fabric = self.kv.get(&keys::fabric_settings_key())?.is_some();
        let tracking_registry = self.with_freed_address_tracking(is_fabric);
        for key in &to_remove.address_keys {
            tracking_registry.record_ip_freed_by_unknown_owner(key)?;
            self.update_address_owners(key, |owners| {
                let remaining =
                    owners.drain(..).filter_map(|owner| owner.without_owner_on_host(host));
                *owners = remaining.collect::<Vec<AddressRecord>>();
            })?;
        }
        Ok(())
    }

    /// Adds a `host del` hint to `error` for up to three hosts that have addresses in `network` but
    /// no running agent.
    ///
    /// If the store cannot be read, `error` is returned unchanged.
    pub fn add_offline_host_del_hints_to_error(
        &self,
        network: &NetworkName,
        error: Error,
    ) -> Error {
        let (Ok(used_addresses), Ok(agents)) = (
            self.list_used_addresses_with_decode_errors(Some(network)),
            host::list_running_agents(self.kv),
        ) else {
            return error;
        };

        let offline_hosts: BTreeSet<_> = used_addresses
            .iter()
            .flatten()
            .filter_map(|(.., address_record)| address_record.owner_host())
            .filter(|host| *host != self.host && !agents.contains_key(*host))
            .collect();

        let mut error = error;
        for hint in offline_hosts.into_iter().take(MAX_HOST_DEL_HINTS).map(host_del_hint) {
            if !error.hints().contains(&hint) {
                error = error.with_hint(hint);
            }
        }
        error
    }
}
