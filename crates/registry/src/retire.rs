//! Removes all that the store has of a host that will not return.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::record::{AddressRecord, decode};
use crate::{Registry, host, keys};
use netpipe_base::{Error, Result};
use netpipe_spec::{NetworkName, shown};
use netpipe_store::{Compare, Op, Txn};

/// What the store has of a host.
#[derive(Debug, Default)]
pub struct Estate {
    /// The kind and the name of each record.
    pub records: Vec<(String, String)>,
    pub addresses: BTreeSet<(NetworkName, IpAddr)>,
    /// The keys of those addresses.
    keys: Vec<Vec<u8>>,
    /// Whether a machine has the host's name.
    pub has_name: bool,
}

impl Estate {
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.addresses.is_empty() && !self.has_name
    }
}

fn runs(host: &str) -> Error {
    let host = shown(host);
    Error::conflict(format!("host `{host}` is running: its agent holds a lease"))
        .hint("shut it down first; a lease ends 10 seconds after its agent")
        .hint(format!(
            "in a fabric, this shuts out a running host: netpipe host del {host} --force"
        ))
}

/// The hint for what another host holds.
pub fn hint(host: &str) -> String {
    let host = shown(host);
    format!(
        "if host `{host}` was removed permanently, free all that it had: netpipe host del {host}"
    )
}

impl Registry<'_> {
    /// What [`Registry::retire`] removes.
    ///
    /// # Errors
    /// A usage error for this host, a conflict for one whose agent runs.
    pub fn estate(&self, host: &str) -> Result<Estate> {
        if host != self.host && self.kv.get(&keys::agent(host))?.is_some() {
            return Err(runs(host));
        }
        self.estate_of_running(host)
    }

    /// The same, whether or not the host's agent runs.
    pub fn estate_of_running(&self, host: &str) -> Result<Estate> {
        if host == self.host {
            return Err(Error::usage(format!("`{}` is this host", shown(host)))
                .hint("run this on another host once this one is off; `netpipe detach` frees one link"));
        }
        let mut estate = Estate {
            has_name: self.kv.get(&keys::host(host))?.is_some(),
            ..Estate::default()
        };
        for prefix in keys::of_host(host) {
            let pairs = self.kv.prefix(&prefix)?.into_iter();
            let records = pairs.filter(|pair| !keys::is_index(&pair.key));
            let named = records.filter_map(|pair| keys::kind_and_name(&pair.key));
            estate.records.extend(named);
        }
        for pair in self.kv.prefix(&keys::all_addresses())? {
            if keys::parse_drain(&pair.key).is_some_and(|drained| drained == host) {
                estate.records.push(("drains".into(), host.into()));
            }
            if let Ok(held) = decode::<AddressRecord>(&pair.key, &pair.value)
                && let Some((space, ip)) = keys::parse_address(&pair.key)
                && held.involves(host)
            {
                estate.addresses.insert((held.of.unwrap_or(space), ip));
                estate.keys.push(pair.key);
            }
        }
        Ok(estate)
    }

    /// Removes a host's records, and then frees its addresses. Without its mark, a host that returns
    /// finds that the store lacks its changes, and brings them back.
    pub fn retire(&self, host: &str, estate: &Estate) -> Result<()> {
        let records = keys::of_host(host).map(Op::delete_prefix);
        let own = [
            keys::host,
            keys::mark,
            keys::presence_mark,
            keys::applied,
            keys::drain,
        ]
        .map(|key| Op::delete(key(host)));
        let is_off = Txn::when([Compare::missing(keys::agent(host))]);
        let txn = is_off.then(records.into_iter().chain(own));
        if !self.kv.txn(&txn)?.succeeded {
            return Err(runs(host));
        }
        let noting = self.noting_freed(self.kv.get(&keys::fabric())?.is_some());
        for key in &estate.keys {
            noting.note_lost(key)?;
            self.change_holders(key, |all| {
                let left = all.drain(..).filter_map(|one| one.without_host(host));
                *all = left.collect::<Vec<AddressRecord>>();
            })?;
        }
        Ok(())
    }

    /// Adds to an error about a network the hosts without an agent that have addresses in it.
    pub fn hint_at_absent(&self, network: &NetworkName, error: Error) -> Error {
        let (Ok(taken), Ok(agents)) = (self.each_taken(Some(network)), host::agents(self.kv))
        else {
            return error;
        };
        let holders = taken.iter().flatten().filter_map(|(.., held)| held.host());
        let absent = holders.filter(|host| *host != self.host && !agents.contains_key(*host));
        let some = absent.collect::<BTreeSet<_>>().into_iter().take(3);
        let mut hints: Vec<_> = some.map(hint).collect();
        hints.retain(|hint| !error.hints().contains(hint));
        hints.into_iter().fold(error, Error::hint)
    }
}
