//! The records of what a fabric no longer trusts: the keys of removed hosts, and its earlier CAs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::fabric::{self, FabricRecord};
use crate::keys;
use crate::record::{RECORD_VERSION, decode};
use netpipe_base::Result;
use netpipe_spec::HexBytes32;
use netpipe_store::Kv;

/// The number of removals that are remembered. A host that was removed before those is still unknown to the fabric,
/// but is not told why.
const MAX_REMOVED_HOSTS: usize = 1024;

/// A host that has left or was removed. The record's key has the digest of the host's key, which is never admitted
/// again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRemovalRecord {
    pub version: u32,
    pub name: String,
    /// The host's last address.
    pub address: Option<IpAddr>,
    /// Seconds since 1970.
    pub at: u64,
}

/// The removed hosts by the digests of their keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedHosts(pub BTreeMap<HexBytes32, HostRemovalRecord>);

impl RemovedHosts {
    pub fn read(kv: &dyn Kv) -> Result<Self> {
        let all = kv.get_prefix(&keys::removed_hosts_prefix())?;
        Ok(Self::from_key_values(
            all.iter().map(|it| (&it.key[..], &it.value)),
        ))
    }

    /// Other keys, and records that cannot be read, are left out.
    pub fn from_key_values<'k>(pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>) -> Self {
        let all = pairs.filter_map(|(key, value)| {
            Some((
                keys::parse_removed_host_digest(key)?,
                decode(key, value.as_ref()).ok()?,
            ))
        });
        Self(all.collect())
    }

    /// Forgets the oldest removals if there are too many, and returns their keys.
    pub fn evict_oldest(&mut self) -> Vec<HexBytes32> {
        let mut all = Vec::from_iter(self.0.iter().map(|(key, record)| (record.at, *key)));
        all.sort_unstable();
        all.truncate(all.len().saturating_sub(MAX_REMOVED_HOSTS));
        let oldest = Vec::from_iter(all.into_iter().map(|(_, key)| key));
        self.0.retain(|key, _| !oldest.contains(key));
        oldest
    }
}

/// The state of the fabric's CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRecord {
    pub version: u32,
    /// The digest of the certificate of the CA that all hosts are to use.
    pub digest: HexBytes32,
    /// The manager that made this CA; none for the first CA.
    pub maker: Option<String>,
    /// The keys of the hosts that may have this CA's key: all that have been managers since it was made.
    pub holders: BTreeSet<HexBytes32>,
    /// Whether the CA is to be replaced.
    pub due: bool,
}

impl CaRecord {
    /// The state of a fabric that has no such record yet.
    pub fn initial(fabric: &FabricRecord) -> Self {
        Self {
            version: RECORD_VERSION,
            digest: fabric.id,
            maker: None,
            holders: BTreeSet::new(),
            due: false,
        }
    }

    pub fn read(kv: &dyn Kv, fabric: &FabricRecord) -> Result<Self> {
        Ok(fabric::get_and_decode_by_key(kv, &keys::ca_record_key())?
            .unwrap_or_else(|| Self::initial(fabric)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_removals_are_forgotten() {
        let entry = |at: u64| {
            let record = HostRemovalRecord {
                version: RECORD_VERSION,
                name: "h".into(),
                address: None,
                at,
            };
            (HexBytes32::sha256(&at.to_be_bytes()), record)
        };
        let mut all = RemovedHosts((0..MAX_REMOVED_HOSTS as u64 + 2).map(entry).collect());
        assert_eq!(all.evict_oldest(), [entry(0).0, entry(1).0]);
        assert_eq!(
            (all.evict_oldest(), all.0.len()),
            (Vec::new(), MAX_REMOVED_HOSTS)
        );
    }
}
