//! Records which machine is behind each host name, and on which hosts the agent runs.
//!
//! Two machines with one name would garbage-collect each other's records, so the store notes a
//! machine ID for each name. One machine may run under several host names, which then share its
//! links, so a link's users are searched under all names that may be this machine's.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::record::{AttachmentId, MAX_NETWORK_VERSION, RECORD_VERSION, decode, encode};
use crate::{Registry, host_records, keys};
use netpipe_base::{Result, unix_now_secs};
use netpipe_spec::IfName;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Kv, RangeRequest, RangeResponse, prefix_range_end};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HostMachineIdRecord {
    pub version: u32,
    /// The identity of the machine; see `sys::boot::hashed_machine_id`.
    pub machine: String,
}

/// The record of a host's running agent. Its key is attached to the agent's lease, and so
/// disappears when the lease of a stopped agent expires.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AgentRecord {
    version: u32,
    /// When the agent started, in seconds since 1970. 0 if the record cannot be read.
    pub since: u64,
    /// The netpipe version that the agent runs.
    pub release: String,
    /// The ID of the boot in which the agent runs.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    boot: Option<String>,
    /// Whether the agent is being asked to show that it is alive, which it does by rewriting this
    /// record. A process sets the flag if it wants this host name but runs in another boot.
    #[serde(rename = "asked", skip_serializing_if = "std::ops::Not::not", default)]
    pub is_probed: bool,
    /// The highest version of a network's record that the agent reads. Without it, 0.7.0 refuses
    /// `--rate` and the other options that need version 4.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    network_version: Option<u32>,
}

impl AgentRecord {
    pub fn new(since: u64, release: String) -> Self {
        Self { version: RECORD_VERSION, since, release, ..Self::default() }
    }

    /// Returns whether the agent is known to run in a boot other than `boot`.
    pub fn is_from_other_boot(&self, boot: &str) -> bool {
        self.boot.as_ref().is_some_and(|agent_boot| agent_boot != boot)
    }

    #[must_use]
    pub(super) fn with_liveness_probe_flag_set(self) -> Self {
        Self { is_probed: true, ..self }
    }
}

/// Builds the key and value that announce an agent that is starting now.
pub fn build_running_agent_key_value(host: &str, boot: &str) -> Result<(Vec<u8>, Vec<u8>)> {
    let record = AgentRecord {
        boot: Some(boot.to_owned()),
        network_version: Some(MAX_NETWORK_VERSION),
        ..AgentRecord::new(unix_now_secs(), env!("CARGO_PKG_VERSION").into())
    };
    Ok((keys::running_agent_key(host), encode(&record)?))
}

pub fn list_running_agents(kv: &dyn Kv) -> Result<BTreeMap<String, AgentRecord>> {
    let pairs = kv.get_prefix(&keys::running_agents_prefix())?.into_iter();
    let agents = pairs.filter_map(|pair| {
        let host = keys::parse_agent_key_host(&pair.key)?;
        // The key's existence shows that the agent runs, even if a later release wrote a value that
        // cannot be decoded.
        let agent = decode(&pair.key, &pair.value).unwrap_or_default();
        Some((host, agent))
    });
    Ok(agents.collect())
}

/// Returns the names of all hosts that have records in the store, sorted.
pub fn list_host_names(kv: &dyn Kv) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for prefix in keys::per_host_kind_prefixes() {
        let mut request = RangeRequest::for_prefix(prefix.clone()).with_limit(1);
        // Read one key per host, and then skip to the end of that host's prefix.
        while let Some(pair) = kv.range(&request)?.kvs.into_iter().next() {
            let Some((host, host_prefix)) =
                keys::parse_host_name_and_its_key_prefix(&prefix, &pair.key)
            else {
                break;
            };
            names.insert(host);
            request.key = prefix_range_end(&host_prefix);
        }
    }
    Ok(names)
}

enum HostLocation {
    ThisMachine { host: String },
    OtherMachine,
}

/// Reads the ranges of `batch` in one request, which is a transaction only if there are several.
fn read_range_batch(kv: &dyn Kv, batch: &[RangeRequest]) -> Result<Vec<RangeResponse>> {
    if let [request] = batch {
        return Ok(vec![kv.range(request)?]);
    }
    let (_revision, responses) = host_records::read_ranges_atomically(kv, batch.to_vec())?;
    Ok(responses)
}

impl Registry<'_> {
    /// Returns the attachments that use `link` under any host name that may be on this machine.
    /// Several host names may share one network namespace.
    pub fn list_link_attachments_on_this_machine(
        &self,
        link: &IfName,
    ) -> Result<Vec<AttachmentId>> {
        let ranges = self.link_index_key_ranges_for_this_machine(link)?;

        let mut owners = Vec::new();
        for batch in ranges.chunks(MAX_TXN_OPS) {
            let responses = read_range_batch(self.kv, batch)?;
            let link_users = responses
                .iter()
                .flat_map(|range| &range.kvs)
                .filter(|pair| keys::is_user_key_of_link(&pair.key, link))
                .filter_map(|pair| keys::parse_attachment_from_link_user_key(&pair.key));
            owners.extend(link_users);
        }
        Ok(owners)
    }

    /// Returns the key ranges in which the index of attachments by link may list users of `link` on
    /// this machine. The index is sorted by host:
    ///
    /// ```text
    /// | machine unknown | other machine | machine unknown | this machine     |
    /// | read everything | skip          | read everything | read only `link` |
    /// ```
    ///
    /// The skipped ranges hold most of the keys.
    fn link_index_key_ranges_for_this_machine(&self, link: &IfName) -> Result<Vec<RangeRequest>> {
        let index_prefix = keys::all_link_users_prefix();
        let mut gap_start = index_prefix.clone();
        let mut ranges = Vec::new();

        for (host_prefix, location) in self.classify_hosts_as_this_or_other_machine()? {
            let host_end = prefix_range_end(&host_prefix);
            ranges.push(RangeRequest::for_range(gap_start, host_prefix));
            if let HostLocation::ThisMachine { host } = location {
                ranges.push(RangeRequest::for_prefix(keys::link_users_prefix(&host, link)));
            }
            gap_start = host_end;
        }

        ranges.push(RangeRequest::for_range(gap_start, prefix_range_end(&index_prefix)));
        Ok(ranges)
    }

    /// Returns the location of each host that has a recorded machine ID, by the host's prefix in the
    /// index of attachments by link. The map is empty if this host has no recorded ID.
    fn classify_hosts_as_this_or_other_machine(&self) -> Result<BTreeMap<Vec<u8>, HostLocation>> {
        let mut locations = BTreeMap::new();
        let Some(own_machine_id) = self.machine_id_of_host(self.host)? else {
            return Ok(locations);
        };

        let ids_prefix = keys::host_machine_ids_prefix();
        for pair in self.kv.get_prefix(&ids_prefix)? {
            let Some((host, _)) = keys::parse_host_name_and_its_key_prefix(&ids_prefix, &pair.key)
            else {
                continue;
            };
            let Ok(record) = decode::<HostMachineIdRecord>(&pair.key, &pair.value) else {
                continue;
            };

            let index_prefix = keys::host_link_users_prefix(&host);
            let location = if record.machine == own_machine_id {
                HostLocation::ThisMachine { host }
            } else {
                HostLocation::OtherMachine
            };
            locations.insert(index_prefix, location);
        }
        Ok(locations)
    }

    pub fn link_is_used_on_machine(&self, link: &IfName) -> Result<bool> {
        Ok(self.is_link_used_by_attachment(link)?
            || !self.list_link_attachments_on_this_machine(link)?.is_empty())
    }

    pub fn machine_id_of_host(&self, host: &str) -> Result<Option<String>> {
        let stored = self.kv.get(&keys::host_machine_id_key(host))?;
        let record =
            stored.and_then(|pair| decode::<HostMachineIdRecord>(&pair.key, &pair.value).ok());
        Ok(record.map(|record| record.machine))
    }
}
