//! The records with which a fabric shuts out a removed host.
//!
//! The host's certificate is still validly signed, so `RemovedHosts` lists its key as one to
//! refuse. A manager also has the CA's private key, and could issue itself a new certificate.
//! `CaRecord` therefore tracks who may have that key, and whether the CA is due to be replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::fabric::{self, FabricRecord};
use crate::keys;
use crate::record::{RECORD_VERSION, decode};
use netpipe_base::Result;
use netpipe_spec::HexBytes32;
use netpipe_store::Kv;

/// The maximum number of host removals kept. A host that was removed earlier is still rejected as
/// unknown, but without the reason.
const MAX_REMOVED_HOSTS: usize = 1024;

/// The record of a host that has left or was removed. The record's key contains the digest of the
/// host's public key, which is never accepted again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRemovalRecord {
    pub version: u32,
    pub name: String,
    /// The host's last known address.
    pub address: Option<IpAddr>,
    /// When the host was removed, in seconds since 1970.
    pub at: u64,
}

/// The removed hosts, by the digest of their public key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedHosts(pub BTreeMap<HexBytes32, HostRemovalRecord>);

impl RemovedHosts {
    pub fn read(kv: &dyn Kv) -> Result<Self> {
        let pairs = kv.get_prefix(&keys::removed_hosts_prefix())?;
        Ok(Self::from_key_values(pairs.iter().map(|pair| (&pair.key[..], &pair.value))))
    }

    /// Builds the list from key-value pairs, skipping other keys and unreadable records.
    pub fn from_key_values<'k>(pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>) -> Self {
        let removals = pairs.filter_map(|(key, value)| {
            Some((keys::parse_removed_host_digest(key)?, decode(key, value.as_ref()).ok()?))
        });
        Self(removals.collect())
    }

    /// Drops the oldest removals beyond `MAX_REMOVED_HOSTS`, and returns their key digests.
    pub fn drop_oldest_host_removals_over_limit(&mut self) -> Vec<HexBytes32> {
        let mut by_age = Vec::from_iter(self.0.iter().map(|(key, record)| (record.at, *key)));
        by_age.sort_unstable();
        by_age.truncate(by_age.len().saturating_sub(MAX_REMOVED_HOSTS));

        let oldest = Vec::from_iter(by_age.into_iter().map(|(_, key)| key));
        self.0.retain(|key, _| !oldest.contains(key));
        oldest
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRecord {
    pub version: u32,
    /// The digest of the certificate of the CA that all hosts must use.
    pub digest: HexBytes32,
    /// The manager that created this CA. `None` for the fabric's first CA.
    pub maker: Option<String>,
    /// The key digests of the hosts that may have this CA's private key: every host that has been a
    /// manager since the CA was created.
    pub holders: BTreeSet<HexBytes32>,
    pub due: bool,
}

impl CaRecord {
    /// Returns the CA state of a fabric that has no CA record yet, and so still uses its first CA.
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
            let record =
                HostRemovalRecord { version: RECORD_VERSION, name: "h".into(), address: None, at };
            (HexBytes32::sha256(&at.to_be_bytes()), record)
        };

        let mut removed = RemovedHosts((0..MAX_REMOVED_HOSTS as u64 + 2).map(entry).collect());
        assert_eq!(removed.drop_oldest_host_removals_over_limit(), [entry(0).0, entry(1).0]);
        assert_eq!(
            (removed.drop_oldest_host_removals_over_limit(), removed.0.len()),
            (Vec::new(), MAX_REMOVED_HOSTS)
        );
    }
}
