//! Stores which host has each DNS name of a stateful container.
//!
//! Each host writes only its own claims. Among the claims to one name, the one that the store
//! created first counts, so hosts that claim a name at the same moment agree on the winner.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::record::{AttachmentRecord, RECORD_VERSION, decode, encode};
use crate::{MAX_CAS_ATTEMPTS, Registry, concurrent_change_error, keys};
use netpipe_base::Result;
use netpipe_spec::stateful::StatefulContainer;
use netpipe_spec::{HexBytes32, NetworkName};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, Op, Txn};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameClaimRecord {
    pub version: u32,
    pub host: String,
    pub network: NetworkName,
    pub name: String,
    /// The host's containers that have the name. The claim ends with the last one.
    pub containers: Vec<StatefulContainer>,
}

/// Notes that a host has claimed the names of an engine's stopped containers.
#[derive(Serialize, Deserialize)]
struct NameAdoptionRecord {
    version: u32,
    /// A host takes its records along into its next fabric, where the note does not count.
    fabric: Option<HexBytes32>,
}

impl AttachmentRecord {
    /// Returns the names that DNS resolves to this attachment.
    pub fn dns_names_except_withheld(&self) -> BTreeSet<String> {
        let mut names = self.dns_names();
        names.retain(|name| !self.withheld_names.contains(name));
        names
    }

    /// Returns the names for which this attachment's host needs a claim.
    pub fn stateful_dns_names_to_claim(&self) -> BTreeSet<String> {
        if self.backend.is_some() {
            return BTreeSet::new();
        }
        let Some(container) = &self.stateful else {
            return BTreeSet::new();
        };

        let mut names = self.dns_names_except_withheld();
        names.retain(|name| {
            Some(name.as_str()) != self.short_container_id() || !container.id.starts_with(name)
        });
        names
    }
}

impl Registry<'_> {
    /// Returns the claims of all hosts in `network`, the earliest first.
    pub fn list_dns_name_claims_in_network(
        &self,
        network: &NetworkName,
    ) -> Result<Vec<NameClaimRecord>> {
        let mut pairs = self.kv.get_prefix(&keys::all_dns_name_claims_key_prefix())?;
        pairs.retain(|pair| {
            keys::parse_network_from_dns_claim_key(&pair.key).as_ref() == Some(network)
        });
        pairs.sort_by_key(|pair| pair.create_revision);
        pairs.iter().map(|pair| decode(&pair.key, &pair.value)).collect()
    }

    pub fn list_dns_name_claims_of_this_host(&self) -> Result<Vec<NameClaimRecord>> {
        let pairs = self.kv.get_prefix(&keys::one_host_dns_name_claims_prefix(self.host))?;
        Ok(pairs.iter().filter_map(|pair| decode(&pair.key, &pair.value).ok()).collect())
    }

    /// Edits the containers of this host's claims to `names`, and creates or deletes the claims as
    /// needed. New claims share one transaction, so that two hosts cannot each win some of them.
    pub fn update_dns_name_claims_in_store(
        &self,
        network: &NetworkName,
        names: &[String],
        edit: impl Fn(&mut Vec<StatefulContainer>),
    ) -> Result<()> {
        names
            .chunks(MAX_TXN_OPS / 2)
            .try_for_each(|batch| self.update_dns_name_claims_in_one_txn(network, batch, &edit))
    }

    fn update_dns_name_claims_in_one_txn(
        &self,
        network: &NetworkName,
        names: &[String],
        edit: &impl Fn(&mut Vec<StatefulContainer>),
    ) -> Result<()> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let mut txn = Txn::default();
            for name in names {
                let key = keys::dns_name_claim_key(self.host, network, name);
                let stored = self.kv.get(&key)?;
                let before = match &stored {
                    Some(pair) => decode::<NameClaimRecord>(&key, &pair.value)?.containers,
                    None => Vec::new(),
                };
                let mut containers = before.clone();
                edit(&mut containers);
                if containers == before {
                    continue;
                }

                txn.compares.push(match stored {
                    Some(pair) => Compare::value_equals(key.clone(), pair.value),
                    None => Compare::key_missing_txn_guard(key.clone()),
                });
                let claim = NameClaimRecord {
                    version: RECORD_VERSION,
                    host: self.host.into(),
                    network: network.clone(),
                    name: name.clone(),
                    containers,
                };
                txn.success.push(if claim.containers.is_empty() {
                    Op::delete(key)
                } else {
                    Op::put(key, encode(&claim)?)
                });
            }

            if txn.success.is_empty() || self.kv.txn(&txn)?.succeeded {
                return Ok(());
            }
        }
        Err(concurrent_change_error())
    }

    /// Returns whether this host has claimed the names of the stopped containers of `engine`.
    pub fn has_claimed_stopped_container_names(
        &self,
        engine: &str,
        fabric: Option<HexBytes32>,
    ) -> Result<bool> {
        let stored = self.kv.get(&keys::dns_names_adopted_marker_key(self.host, engine))?;
        let note = stored.and_then(|pair| decode(&pair.key, &pair.value).ok());
        Ok(note.is_some_and(|note: NameAdoptionRecord| note.fabric == fabric))
    }

    pub fn record_stopped_container_names_claimed(
        &self,
        engine: &str,
        fabric: Option<HexBytes32>,
    ) -> Result<()> {
        let note = encode(&NameAdoptionRecord { version: RECORD_VERSION, fabric })?;
        let mut txn = Txn::default();
        let key = keys::dns_names_adopted_marker_key(self.host, engine);
        txn.success.push(Op::put(key, note));
        self.kv.txn(&txn)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_store::LocalKv;

    #[test]
    fn the_earliest_claim_stays_first_until_its_last_container_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(dir.path()).unwrap();
        let shop: NetworkName = "shop".parse().unwrap();
        let set = |host: &str, network: &NetworkName, ids: &[&str]| {
            let parse = |id| serde_json::from_value(serde_json::json!({"id": id, "name": "db"}));
            let edit = |containers: &mut Vec<_>| {
                *containers = ids.iter().map(|id| parse(id).unwrap()).collect();
            };
            let registry = Registry::new(&kv, host);
            registry.update_dns_name_claims_in_store(network, &["db".into()], edit).unwrap();
            let claims = registry.list_dns_name_claims_in_network(&shop).unwrap();
            Vec::from_iter(claims.into_iter().map(|claim| claim.host)).join(" ")
        };

        assert_eq!(set("h3", &"blog".parse().unwrap(), &["a"]), "");
        assert_eq!(set("h2", &shop, &["b"]), "h2");
        assert_eq!(set("h1", &shop, &["c"]), "h2 h1");
        assert_eq!(set("h2", &shop, &["b", "d"]), "h2 h1");
        assert_eq!(set("h2", &shop, &[]), "h1");
        // The index of veth peers has the same prefix.
        assert_eq!(Registry::new(&kv, "h1").list_veth_pair_attachment_ids().unwrap(), []);
    }
}
