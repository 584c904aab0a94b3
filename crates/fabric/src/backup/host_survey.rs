//! Brings a backup's list of hosts up to date, by asking the running hosts who has joined and left
//! since. Otherwise a restore would let a removed host back in, and lock a new one out.
//!
//! The answers are not taken on trust, because a removed host may lie. A host that no list names
//! can return later, through `readmit_host_after_restore`.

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
use netpipe_registry::trust::{HostRemovalRecord, RemovedHosts};
use netpipe_spec::{HexBytes32, escape_and_truncate, is_valid_name};
use netpipe_store::{Compare, Kv as _, Op, Revision, Txn};
use netpipe_tenants::mesh::restore_pending::MeshStateFileContents;

/// How many seconds a fabric's epoch may be ahead of this host's clock.
const MAX_EPOCH_LEAD_SECS: u64 = 365 * 24 * 60 * 60;

const MAX_PARALLEL_QUERIES: usize = 64;

/// The limit on the total number of hosts to query, however many hosts the responses name.
const MAX_QUERIED_HOSTS: usize = 1024;

/// The maximum length of a host's name, which is that of a DNS name (RFC 1035).
const MAX_HOST_NAME_LEN: usize = 253;

/// The characters that a host's name may have besides letters and digits, also at its start.
const HOST_NAME_SYMBOLS: &str = "._-";

/// What one host, or a backup, knows about the fabric's hosts.
#[derive(Clone, Serialize, Deserialize)]
pub struct HostListSnapshot {
    pub fabric: FabricRecord,
    /// When `hosts` was read from the store, as the time of the store's last restore and the
    /// store's revision. Of two lists, the one with the greater pair is more recent.
    pub moment: (u64, Revision),
    pub hosts: FabricHosts,
    /// The hosts that were removed from the fabric, by the digest of their key.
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

    fn find_host_removal_record(&self, key: &HexBytes32) -> Option<&HostRemovalRecord> {
        let RemovedHosts(removals) = &self.removed;
        removals.get(key)
    }

    fn lists_host_as_removed(&self, key: &HexBytes32) -> bool {
        self.find_host_removal_record(key).is_some()
    }

    fn hosts_by_name(&self) -> &BTreeMap<String, (NodeRecord, VtepRecord)> {
        &self.hosts.0
    }
}

/// The host lists that other hosts returned, keyed by each responder's key digest.
pub type HostListsByRespondingHost = BTreeMap<HexBytes32, HostListSnapshot>;

struct HostResponse {
    /// The digest of the responding host's key.
    key: HexBytes32,
    host_list: HostListSnapshot,
}

/// Who issued a queried host's certificate.
enum CertificateIssuer {
    /// The CA that the restore uses.
    RestoredCa,
    /// A CA that chains to the restored CA, and so has replaced it.
    LaterCa,
    /// The certificate is missing, invalid or from an unrelated CA.
    Unknown,
}

/// Fetches the host lists of the hosts that the backup or another response names, except hosts
/// behind NAT. Stops once `MAX_QUERIED_HOSTS` have been queried. `responses` holds the lists that
/// are already known. `staging_dir` is a state directory with a manager certificate issued by `ca`.
/// The result leaves out the responses of removed hosts.
pub fn fetch_all_host_lists(
    staging_dir: &Path,
    ca: &FabricCa,
    backup: &HostListSnapshot,
    mut responses: HostListsByRespondingHost,
) -> Result<HostListsByRespondingHost> {
    // Query in rounds, because each response may name hosts that nobody has mentioned before.
    let mut queried_addresses = BTreeSet::new();
    while queried_addresses.len() < MAX_QUERIED_HOSTS {
        let batch = take_next_addresses_to_query(backup, &responses, &mut queried_addresses);
        if batch.is_empty() {
            break;
        }
        for response in fetch_host_lists_in_parallel(staging_dir, ca, &backup.fabric, &batch)? {
            responses.insert(response.key, response.host_list);
        }
    }

    filter_out_removed_responders(backup, responses)
}

/// Returns the addresses to query next, and adds them to `queried_addresses`. Includes hosts that
/// another host reports as removed, because that report may be false.
fn take_next_addresses_to_query(
    backup: &HostListSnapshot,
    responses: &HostListsByRespondingHost,
    queried_addresses: &mut BTreeSet<IpAddr>,
) -> Vec<IpAddr> {
    let mut batch = Vec::new();
    for host_list in responses.values().chain([backup]) {
        for (node, vtep) in host_list.hosts_by_name().values() {
            // A host behind NAT cannot be reached from here, and one whose list is known need not
            // be asked.
            if vtep.behind_nat || responses.contains_key(&node.key) {
                continue;
            }
            let is_new = queried_addresses.insert(vtep.address);
            if is_new {
                batch.push(vtep.address);
            }
            if batch.len() == MAX_PARALLEL_QUERIES {
                return batch;
            }
        }
    }
    batch
}

fn fetch_host_lists_in_parallel(
    staging_dir: &Path,
    ca: &FabricCa,
    fabric: &FabricRecord,
    addresses: &[IpAddr],
) -> Result<Vec<HostResponse>> {
    let results: Vec<_> = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for &ip in addresses {
            threads.push(scope.spawn(move || fetch_host_list(staging_dir, ca, fabric, ip)));
        }
        threads.into_iter().filter_map(|thread| thread.join().ok()).collect()
    });

    let mut responses = Vec::new();
    for result in results {
        if let Some(response) = result? {
            responses.push(response);
        }
    }
    Ok(responses)
}

/// Fetches the host list from the host at `ip`. Returns `None` if no host of this fabric gives a
/// plausible answer there. Fails if that host would reject the restored manager.
fn fetch_host_list(
    staging_dir: &Path,
    ca: &FabricCa,
    fabric: &FabricRecord,
    ip: IpAddr,
) -> Result<Option<HostResponse>> {
    let address = SocketAddr::new(ip, fabric.control_port);
    let Ok(mut channel) = connect_to_host(staging_dir, address) else {
        return Ok(None);
    };

    let chain = channel.peer_certificate_chain();
    match classify_certificate_issuer(&chain, ca) {
        CertificateIssuer::RestoredCa => Ok(request_host_list(&mut channel, &chain, fabric)),
        CertificateIssuer::LaterCa => Err(ca_replaced_error()),
        CertificateIssuer::Unknown => Ok(None),
    }
}

/// Connects with the identity in `staging_dir`. The caller must check the host's certificate.
fn connect_to_host(staging_dir: &Path, address: SocketAddr) -> Result<ControlChannel> {
    ControlChannel::connect_unverified(address, &protocol::read_tls_identity(staging_dir)?)
}

fn classify_certificate_issuer(chain: &CertificateChain, ca: &FabricCa) -> CertificateIssuer {
    let Ok(restored_ca) = pki::pem_to_der(&ca.certificate) else {
        return CertificateIssuer::Unknown;
    };
    let Some((certificate, issuers)) = chain.split_first() else {
        return CertificateIssuer::Unknown;
    };

    // The host's name does not matter here. If the chain is valid, its first issuer tells whether
    // the restored CA has signed the certificate itself, or a successor has.
    let any_name = None;
    if pki::verify_certificate(certificate, issuers, &restored_ca, unix_now_secs(), any_name)
        .is_err()
    {
        CertificateIssuer::Unknown
    } else if issuers.first() == Some(&restored_ca) {
        CertificateIssuer::RestoredCa
    } else {
        CertificateIssuer::LaterCa
    }
}

/// Asks a host with the verified certificate `chain` for its list. Returns `None` if the request
/// fails, or the list is implausible or belongs to another fabric.
fn request_host_list(
    channel: &mut ControlChannel,
    chain: &CertificateChain,
    fabric: &FabricRecord,
) -> Option<HostResponse> {
    channel.use_authenticated_limits();
    let key = PublicKey::from_certificate(chain.first()?)?.digest();
    let host_list: HostListSnapshot = channel.send_and_receive(&ControlRequest::Knowledge).ok()?;

    // Reject an epoch from the far future, because no later epoch could follow it.
    let is_plausible = host_list.fabric.epoch() < unix_now_secs() + MAX_EPOCH_LEAD_SECS;
    let is_same_fabric = host_list.fabric.id == fabric.id;
    (is_same_fabric && is_plausible).then_some(HostResponse { key, host_list })
}

pub fn ca_replaced_error() -> Error {
    Error::conflict("the fabric's CA was replaced after this backup, so its hosts would refuse it")
        .with_hint("use a later backup, or run this on a host that was a manager until now")
}

/// Drops the responses of hosts that the backup or any response reports as removed, because such
/// hosts may lie.
fn filter_out_removed_responders(
    backup: &HostListSnapshot,
    mut responses: HostListsByRespondingHost,
) -> Result<HostListsByRespondingHost> {
    // The backup is trusted, so apply its removals first. A host that it lists as removed then
    // cannot accuse others.
    responses.retain(|key, _| !backup.lists_host_as_removed(key));
    require_no_mutual_removals(&responses)?;

    let mut removed_responders = BTreeSet::new();
    for key in responses.keys() {
        if responses.values().any(|list| list.lists_host_as_removed(key)) {
            removed_responders.insert(*key);
        }
    }
    responses.retain(|key, _| !removed_responders.contains(key));
    Ok(responses)
}

/// Fails if two hosts report each other's removal, because only the administrator knows which is
/// right.
fn require_no_mutual_removals(responses: &HostListsByRespondingHost) -> Result<()> {
    for (first_key, first_list) in responses {
        for (second_key, second_list) in responses {
            if first_key != second_key
                && let Some(second_removal) = first_list.find_host_removal_record(second_key)
                && let Some(first_removal) = second_list.find_host_removal_record(first_key)
            {
                return Err(mutual_removal_error(&second_removal.name, &first_removal.name));
            }
        }
    }
    Ok(())
}

fn mutual_removal_error(host: &str, other_host: &str) -> Error {
    Error::conflict(format!(
        "the hosts `{}` and `{}` each report that the other was removed",
        escape_and_truncate(host),
        escape_and_truncate(other_host)
    ))
    .with_hint("block the one that you have removed in this host's firewall, and try again")
}

/// Returns the hosts of the restored fabric, and the removed hosts. If two sources have a record of
/// one host, the more recent source wins.
pub fn merge_backup_and_peer_host_lists(
    backup: &HostListSnapshot,
    responses: &HostListsByRespondingHost,
) -> (FabricHosts, RemovedHosts) {
    // A removal counts whichever list reports it, even an old one.
    let RemovedHosts(mut removals) = backup.removed.clone();
    for response in responses.values() {
        let RemovedHosts(reported_removals) = response.removed.clone();
        removals.extend(reported_removals);
    }

    // Go through the lists from newest to oldest. The first to claim a name, a number or a key
    // keeps it.
    let mut hosts = FabricHosts::default();
    for host_list in host_lists_since_backup_newest_first(backup, responses) {
        for (name, (node, vtep)) in host_list.hosts_by_name() {
            if !removals.contains_key(&node.key)
                && is_host_entry_valid_and_unique(&hosts, name, node)
            {
                hosts.0.insert(name.clone(), without_manager_role(node, vtep));
            }
        }
    }
    (hosts, RemovedHosts(removals))
}

/// Returns the backup's list and the responses, newest first. Omits lists older than the backup: a
/// host that has been off since then may still list a host that left long ago.
fn host_lists_since_backup_newest_first<'a>(
    backup: &'a HostListSnapshot,
    responses: &'a HostListsByRespondingHost,
) -> Vec<&'a HostListSnapshot> {
    let mut lists: Vec<_> =
        responses.values().filter(|response| response.moment >= backup.moment).collect();
    lists.push(backup);
    lists.sort_by_key(|list| std::cmp::Reverse(list.moment));
    lists
}

fn is_host_entry_valid_and_unique(hosts: &FabricHosts, name: &str, node: &NodeRecord) -> bool {
    let FabricHosts(hosts_by_name) = hosts;
    let mut other_nodes = hosts_by_name.values().map(|(other, _)| other);
    is_valid_name(name, MAX_HOST_NAME_LEN, HOST_NAME_SYMBOLS, HOST_NAME_SYMBOLS)
        && (1..=MAX_HOSTS).contains(&node.number)
        && !hosts_by_name.contains_key(name)
        && !other_nodes.any(|other| other.number == node.number || other.key == node.key)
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
        let txn = Txn::when([Compare::key_missing_txn_guard(keys::node_enrolment_key(name))])
            .then(records);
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
        ca_pem: &str,
        name: &str,
        (node, vtep): &(NodeRecord, VtepRecord),
    ) -> Result<()> {
        let hosts = self.read_hosts()?;
        let is_entitled = self.was_certified_between_backup_and_restore(chain, ca_pem, node.key)?
            && self.kv.get(&keys::removed_host_key(node.key))?.is_none();
        if !is_entitled {
            return Err(removed_hosts::host_removed_error());
        }

        if let Some((registered_name, _)) = hosts.find_host_by_public_key_digest(node.key) {
            // Grant access again, because an earlier attempt may have stopped after registering the
            // host but before granting access.
            return self.grant_host_access(registered_name, node.key);
        }
        if !is_host_entry_valid_and_unique(&hosts, name, node) {
            return Err(removed_hosts::host_removed_error());
        }
        self.add_host_if_missing(name, &without_manager_role(node, vtep))
    }

    /// Returns whether `chain` starts with a certificate for `key` that `ca_pem` issued between the
    /// last restore and its backup, allowing for clock skew. False if the store was never restored.
    fn was_certified_between_backup_and_restore(
        &self,
        chain: &CertificateChain,
        ca_pem: &str,
        key: HexBytes32,
    ) -> Result<bool> {
        let ca = pki::pem_to_der(ca_pem)?;
        let Some(certificate) = chain.first() else {
            return Ok(false);
        };
        if PublicKey::from_certificate(certificate).is_none_or(|public| public.digest() != key) {
            return Ok(false);
        }

        let last_restore: Option<RestoreRecord> =
            fabric::get_and_decode_by_key(&self.kv, &keys::last_restore_key())?;
        let Some(restore) = last_restore else {
            return Ok(false);
        };
        // Widen the period by the allowed clock skew at both ends: issued since the backup, but not
        // since the restore.
        let earliest = restore.backup_at.saturating_sub(MAX_CLOCK_SKEW_SECS);
        Ok(pki::is_valid_and_issued_since(certificate, &ca, earliest)
            && !pki::is_valid_and_issued_since(certificate, &ca, restore.at + MAX_CLOCK_SKEW_SECS))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn key_digest_from_name(name: &str) -> HexBytes32 {
        HexBytes32::sha256(name.as_bytes())
    }

    /// Builds the host list of revision `at`. `hosts` has `NAME:NUMBER` words, and `removed` has
    /// names. A `'` after a name gives that name a different key. Each host's MTU is set to `at`,
    /// so that a merged record shows which list it came from.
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

    /// A responder's name, followed by the arguments of `build_host_list`.
    type Response<'a> = (&'a str, u64, &'a str, &'a str);

    /// Merges `responses` into a backup of revision 1000, in which `x` is removed. Returns the
    /// resulting hosts as `NAME:NUMBER@REVISION` words, or the error's text.
    fn merged(responses: &[Response<'_>]) -> String {
        let backup = build_host_list(1000, "a:1 b:2 c:3", "x");
        let mut lists = HostListsByRespondingHost::new();
        for &(responder, at, hosts, removed) in responses {
            lists.insert(key_digest_from_name(responder), build_host_list(at, hosts, removed));
        }

        let (hosts, _) = match filter_out_removed_responders(&backup, lists) {
            Ok(lists) => merge_backup_and_peer_host_lists(&backup, &lists),
            Err(error) => return error.to_string(),
        };
        assert_eq!(hosts.managers().count(), 0);
        let words = hosts
            .0
            .iter()
            .map(|(name, (node, vtep))| format!("{name}:{}@{}", node.number, vtep.mtu));
        Vec::from_iter(words).join(" ")
    }

    #[test]
    fn only_lists_newer_than_the_backup_change_its_hosts() {
        assert_eq!(merged(&[]), "a:1@1000 b:2@1000 c:3@1000");
        assert_eq!(merged(&[("b", 2000, "a:1 b:2 d:3", "c")]), "a:1@2000 b:2@2000 d:3@2000");
        assert_eq!(merged(&[("b", 2000, "b:2 c':4", "c")]), "a:1@1000 b:2@2000 c:4@2000");
        assert_eq!(merged(&[("b", 10, "b:2 old:9", "")]), "a:1@1000 b:2@1000 c:3@1000");
    }

    #[test]
    fn responses_of_removed_hosts_are_ignored_and_mutual_removals_fail() {
        let lie = ("c", 9000, "c:3 friend:7", "a");
        let dispute = merged(&[("b", 2000, "b:2", "c"), ("c", 9000, "c:3", "b")]);
        assert!(dispute.contains("each report"), "{dispute}");
        assert_eq!(merged(&[("b", 2000, "a:1 b:2", "c"), lie]), "a:1@2000 b:2@2000");
        assert_eq!(merged(&[("x", 9000, "x:8", "a b c")]), "a:1@1000 b:2@1000 c:3@1000");
    }
}
