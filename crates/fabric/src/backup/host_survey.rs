//! Updates a backup's list of hosts by querying the running hosts, which know which hosts have
//! joined and left since the backup.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::admin::FabricAdminClient;
use crate::admission::MAX_CLOCK_SKEW_SECS;
use crate::ca::FabricCa;
use crate::pki::{self, PublicKey};
use crate::protocol::{self, ControlChannel, ControlRequest};
use crate::tls::CertificateChain;
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::records::removed_hosts;
use netpipe_plan::router::names::MAX_HOSTS;
use netpipe_registry::fabric::{self, FabricHosts, FabricRecord, NodeRecord, VtepRecord};
use netpipe_registry::keys;
use netpipe_registry::record::encode;
use netpipe_registry::restore_record::RestoreRecord;
use netpipe_registry::trust::RemovedHosts;
use netpipe_spec::{HexBytes32, escape_and_truncate, is_valid_name};
use netpipe_store::{Compare, Kv as _, Op, Revision, Txn};
use netpipe_tenants::mesh::restore_pending::MeshStateFileContents;

/// How many seconds a fabric's epoch may be ahead of this host's clock.
const MAX_EPOCH_LEAD_SECS: u64 = 365 * 24 * 60 * 60;

/// The number of hosts that are queried at once.
const MAX_PARALLEL_QUERIES: usize = 64;

/// The limit on the total number of hosts to query, however many hosts the responses name.
const MAX_QUERIED_HOSTS: usize = 1024;

/// The maximum length of a host's name, which is that of a DNS name (RFC 1035).
const MAX_HOST_NAME_LEN: usize = 253;

/// What one host, or a backup, knows about the fabric's hosts.
#[derive(Clone, Serialize, Deserialize)]
pub struct HostListSnapshot {
    pub fabric: FabricRecord,
    /// When `hosts` was read from the store, as the time of the store's last restore and the
    /// store's revision.
    pub moment: (u64, Revision),
    pub hosts: FabricHosts,
    pub removed: RemovedHosts,
}

impl HostListSnapshot {
    /// Reads this host's own list from its state directory. A file that cannot be read counts as
    /// empty.
    pub fn read(state_dir: &Path, membership: &FabricMembership) -> Self {
        let saved = MeshStateFileContents::read(state_dir).unwrap_or_default();
        Self {
            fabric: membership.fabric.clone(),
            moment: saved.moment.unwrap_or_default(),
            hosts: saved.mesh.hosts,
            removed: removed_hosts::read_removed_hosts_file(state_dir).unwrap_or_default(),
        }
    }
}

/// The host lists that other hosts returned, keyed by each responder's key digest. Hosts that run
/// earlier releases return no list.
pub type HostListsByRespondingHost = BTreeMap<HexBytes32, HostListSnapshot>;

/// Fetches the host list of every host that the backup or another response names, except hosts
/// behind NAT. `responses` holds the lists that are already known. The directory `stage` has a
/// manager certificate issued by `ca`. The result leaves out the responses of removed hosts.
pub fn fetch_all_host_lists(
    stage: &Path,
    ca: &FabricCa,
    backup: &HostListSnapshot,
    mut responses: HostListsByRespondingHost,
) -> Result<HostListsByRespondingHost> {
    let mut queried = BTreeSet::new();
    while queried.len() < MAX_QUERIED_HOSTS {
        // Also ask hosts that another host reports as removed, because that report may be false.
        let candidates = responses
            .values()
            .chain([backup])
            .flat_map(|source| source.hosts.0.values())
            .filter(|(node, vtep)| !vtep.behind_nat && !responses.contains_key(&node.key));
        let mut to_query = Vec::new();
        for (_, vtep) in candidates {
            let is_new = queried.insert(vtep.address);
            if is_new {
                to_query.push(vtep.address);
            }
            if to_query.len() == MAX_PARALLEL_QUERIES {
                break;
            }
        }
        if to_query.is_empty() {
            break;
        }

        let results: Vec<_> = std::thread::scope(|scope| {
            let spawn_query =
                |ip| scope.spawn(move || fetch_host_list_from_host(stage, ca, &backup.fabric, ip));
            let threads: Vec<_> = to_query.into_iter().map(spawn_query).collect();
            threads
                .into_iter()
                .filter_map(|thread| thread.join().ok()?)
                .collect()
        });
        for response in results {
            let (key, host_list) = response?;
            responses.insert(key, host_list);
        }
    }

    filter_out_removed_responders(backup, responses)
}

/// Fetches the host list from the host at `ip`, and returns it with the digest of that host's key.
/// Returns `None` if no host of this fabric gives a plausible answer there, and an error if that
/// host would reject the restored manager.
fn fetch_host_list_from_host(
    stage: &Path,
    ca: &FabricCa,
    fabric: &FabricRecord,
    ip: IpAddr,
) -> Option<Result<(HexBytes32, HostListSnapshot)>> {
    let address = SocketAddr::new(ip, fabric.control_port);
    let mut channel =
        ControlChannel::connect_unverified(address, &protocol::read_tls_identity(stage).ok()?)
            .ok()?;

    // Check that the host's certificate chains to `ca`, and that `ca` itself issued it. Another
    // issuer means that the CA was replaced.
    let chain = channel.peer_certificate_chain();
    let trusted = pki::pem_to_der(&ca.certificate).ok()?;
    let (certificate, issuers) = chain.split_first()?;
    pki::verify_certificate(certificate, issuers, &trusted, unix_now_secs(), None).ok()?;
    if issuers.first() != Some(&trusted) {
        return Some(Err(ca_replaced_error()));
    }

    channel.use_authenticated_limits();
    let key = PublicKey::from_certificate(certificate)?.digest();
    let host_list: HostListSnapshot = channel.send_and_receive(&ControlRequest::Knowledge).ok()?;
    // Reject an epoch from the far future, because no later epoch could follow it.
    let is_plausible = host_list.fabric.epoch() < unix_now_secs() + MAX_EPOCH_LEAD_SECS;
    (host_list.fabric.id == fabric.id && is_plausible).then_some(Ok((key, host_list)))
}

pub fn ca_replaced_error() -> Error {
    Error::conflict("the fabric's CA was replaced after this backup, so its hosts would refuse it")
        .with_hint("use a later backup, or run this on a host that was a manager until now")
}

/// Drops the responses of removed hosts, which may lie. Fails if two hosts report each other's
/// removal, because only the administrator knows which is right.
fn filter_out_removed_responders(
    backup: &HostListSnapshot,
    mut responses: HostListsByRespondingHost,
) -> Result<HostListsByRespondingHost> {
    responses.retain(|key, _| !backup.removed.0.contains_key(key));

    let mut accused = BTreeSet::new();
    for (accuser, response) in &responses {
        for (key, accused_response) in &responses {
            let Some(record) = response.removed.0.get(key) else {
                continue;
            };
            if key != accuser
                && let Some(other) = accused_response.removed.0.get(accuser)
            {
                return Err(Error::conflict(format!(
                    "the hosts `{}` and `{}` each report that the other was removed",
                    escape_and_truncate(&record.name),
                    escape_and_truncate(&other.name)
                ))
                .with_hint(
                    "block the one that you have removed in this host's firewall, and try again",
                ));
            }
            accused.insert(*key);
        }
    }

    responses.retain(|key, _| !accused.contains(key));
    Ok(responses)
}

/// Returns the hosts of the restored fabric, and the removed hosts. If two sources have a record of
/// one host, the more recent source wins.
pub fn merge_backup_and_peer_host_lists(
    backup: &HostListSnapshot,
    responses: &HostListsByRespondingHost,
) -> (FabricHosts, RemovedHosts) {
    let mut removed = backup.removed.clone();
    for response in responses.values() {
        removed.0.extend(response.removed.0.clone());
    }

    // Ignore lists older than the backup: a host that has been off since then may still list a host
    // that left long ago.
    let sources = responses
        .values()
        .filter(|response| response.moment >= backup.moment);
    let mut sources: Vec<_> = sources.chain([backup]).collect();
    sources.sort_by_key(|source| std::cmp::Reverse(source.moment));

    let mut hosts = FabricHosts::default();
    for (name, (node, vtep)) in sources.into_iter().flat_map(|source| &source.hosts.0) {
        if !removed.0.contains_key(&node.key) && are_name_number_and_key_unused(&hosts, name, node)
        {
            hosts
                .0
                .insert(name.clone(), without_manager_role(node, vtep));
        }
    }
    (hosts, removed)
}

/// Returns whether a host's name, number and key are valid and unused.
fn are_name_number_and_key_unused(hosts: &FabricHosts, name: &str, node: &NodeRecord) -> bool {
    let clashes =
        |(other, _): &(NodeRecord, _)| other.number == node.number || other.key == node.key;
    is_valid_name(name, MAX_HOST_NAME_LEN, "._-", "._-")
        && (1..=MAX_HOSTS).contains(&node.number)
        && !hosts.0.contains_key(name)
        && !hosts.0.values().any(clashes)
}

/// Returns a host's records without the manager and store member roles that it had before the
/// restore.
fn without_manager_role(node: &NodeRecord, vtep: &VtepRecord) -> (NodeRecord, VtepRecord) {
    let mut node = node.clone();
    let mut vtep = vtep.clone();
    node.manager = false;
    node.member = None;
    vtep.leaving = false;
    vtep.member_fails = false;
    (node, vtep)
}

pub(super) fn build_host_put_ops(
    name: &str,
    node: &NodeRecord,
    vtep: &VtepRecord,
) -> Result<[Op; 2]> {
    let node = Op::put(keys::node_enrolment_key(name), encode(node)?);
    Ok([node, Op::put(keys::vtep_key(name), encode(vtep)?)])
}

impl FabricAdminClient {
    /// Registers a host under its existing number. Does nothing if the store already has a host of
    /// that name.
    pub(crate) fn add_host_if_missing(
        &self,
        name: &str,
        (node, vtep): &(NodeRecord, VtepRecord),
    ) -> Result<()> {
        let records = build_host_put_ops(name, node, vtep)?;
        let txn = Txn::when([Compare::key_missing(keys::node_enrolment_key(name))]).then(records);
        if self.kv.txn(&txn)?.succeeded {
            self.grant_host_access(name, node.key)?;
        }
        Ok(())
    }

    /// Readmits a host that joined after the backup from which the store was restored, and that no
    /// other host reported. The host must present a certificate that the CA issued between the
    /// backup and the restore.
    pub(crate) fn readmit_host_after_restore(
        &self,
        chain: &CertificateChain,
        ca: &str,
        name: &str,
        (node, vtep): &(NodeRecord, VtepRecord),
    ) -> Result<()> {
        let hosts = self.read_hosts()?;
        let ca = pki::pem_to_der(ca)?;
        let certificate = chain
            .first()
            .ok_or_else(removed_hosts::host_removed_error)?;
        if PublicKey::from_certificate(certificate).is_none_or(|key| key.digest() != node.key) {
            return Err(removed_hosts::host_removed_error());
        }

        let restored: Option<RestoreRecord> =
            fabric::get_and_decode_by_key(&self.kv, &keys::last_restore_key())?;
        let is_issued_since = |time| pki::was_issued_since(certificate, &ca, time);
        let is_between = |restored: RestoreRecord| {
            is_issued_since(restored.backup_at.saturating_sub(MAX_CLOCK_SKEW_SECS))
                && !is_issued_since(restored.at + MAX_CLOCK_SKEW_SECS)
        };
        if !restored.is_some_and(is_between)
            || self.kv.get(&keys::removed_host_key(node.key))?.is_some()
        {
            return Err(removed_hosts::host_removed_error());
        }

        if let Some((name, _)) = hosts.find_by_key_digest(node.key) {
            // Grant access again, because an earlier attempt may have stopped after registering the
            // host but before granting access.
            return self.grant_host_access(name, node.key);
        }
        if !are_name_number_and_key_unused(&hosts, name, node) {
            return Err(removed_hosts::host_removed_error());
        }
        self.add_host_if_missing(name, &without_manager_role(node, vtep))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn key_digest_from_name(name: &str) -> HexBytes32 {
        HexBytes32::sha256(name.as_bytes())
    }

    /// Builds a host list from `NAME:NUMBER` words. A `'` after the name gives that name a
    /// different key.
    fn build_host_list(at: u64, hosts: &str, removed: &str) -> HostListSnapshot {
        let host = |word: &str| {
            let (name, number) = word.split_once(':').unwrap();
            let node = json!({ "version": 1, "number": number.parse::<u16>().unwrap(), "key": key_digest_from_name(name), "manager": true });
            let vtep = json!({
                "version": 1, "address": "192.0.2.1", "mtu": at, "behind_nat": false, "leaving": false,
                "member_fails": false, "subnets": [],
            });
            (name.trim_end_matches('\'').to_owned(), json!([node, vtep]))
        };
        let removal = |name: &str| {
            (
                key_digest_from_name(name).to_string(),
                json!({ "version": 1, "name": name, "at": at }),
            )
        };

        let hosts: serde_json::Map<_, _> = hosts.split_whitespace().map(host).collect();
        let removed: serde_json::Map<_, _> = removed.split_whitespace().map(removal).collect();
        let fabric = json!({
            "version": 1, "id": key_digest_from_name(""), "transport": "vxlan", "control_port": 1, "managers": [], "generation": 1,
        });
        serde_json::from_value(
            json!({ "fabric": fabric, "moment": [0, at], "hosts": hosts, "removed": removed }),
        )
        .unwrap()
    }

    #[test]
    fn later_joins_and_removals_count_and_a_removed_host_vouches_for_nobody() {
        let backup = build_host_list(1000, "a:1 b:2 c:3", "x");
        let merged = |responses: &[(&str, u64, &str, &str)]| {
            let to_response = |&(name, at, hosts, removed): &(&str, _, &str, &str)| {
                (
                    key_digest_from_name(name),
                    build_host_list(at, hosts, removed),
                )
            };
            let responses =
                filter_out_removed_responders(&backup, responses.iter().map(to_response).collect());
            let (hosts, _) = match responses {
                Ok(responses) => merge_backup_and_peer_host_lists(&backup, &responses),
                Err(error) => return error.to_string(),
            };
            assert_eq!(hosts.managers().count(), 0);
            let shown = hosts
                .0
                .iter()
                .map(|(name, (node, vtep))| format!("{name}:{}@{}", node.number, vtep.mtu));
            Vec::from_iter(shown).join(" ")
        };

        assert_eq!(merged(&[]), "a:1@1000 b:2@1000 c:3@1000");
        assert_eq!(
            merged(&[("b", 2000, "a:1 b:2 d:3", "c")]),
            "a:1@2000 b:2@2000 d:3@2000"
        );
        assert_eq!(
            merged(&[("b", 2000, "b:2 c':4", "c")]),
            "a:1@1000 b:2@2000 c:4@2000"
        );
        assert_eq!(
            merged(&[("b", 10, "b:2 old:9", "")]),
            "a:1@1000 b:2@1000 c:3@1000"
        );
        let lie = ("c", 9000, "c:3 friend:7", "a");
        let dispute = merged(&[("b", 2000, "b:2", "c"), ("c", 9000, "c:3", "b")]);
        assert!(dispute.contains("each report"), "{dispute}");
        assert_eq!(
            merged(&[("b", 2000, "a:1 b:2", "c"), lie]),
            "a:1@2000 b:2@2000"
        );
        assert_eq!(
            merged(&[("x", 9000, "x:8", "a b c")]),
            "a:1@1000 b:2@1000 c:3@1000"
        );
    }
}
