//! Which machine has a host's name in a store that many share. Two with one name would take each
//! other's records for their own: they would collect them, and give their addresses away.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::record::{AttachmentId, RECORD_VERSION, decode, encode};
use crate::{Registry, host_records, keys};
use netpipe_base::{Result, unix_now_secs};
use netpipe_spec::IfName;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Kv, RangeRequest, prefix_range_end};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HostMachineIdRecord {
    pub version: u32,
    /// The identity of the machine; see `sys::boot::hashed_machine_id`.
    pub machine: String,
}

/// The agent of a host. Its key lives as long as the agent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AgentRecord {
    version: u32,
    /// Seconds since 1970; 0 if it cannot be read.
    pub since: u64,
    /// The version of the program.
    pub release: String,
    /// The boot that it runs in; earlier releases do not say.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    boot: Option<String>,
    /// Whether another boot of the host has asked it for a sign of life.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub asked: bool,
    /// Whether it reports what it has [applied](crate::applied_revision).
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub(super) confirms: bool,
}

impl AgentRecord {
    pub fn new(since: u64, release: String) -> Self {
        Self {
            version: RECORD_VERSION,
            since,
            release,
            ..Self::default()
        }
    }

    pub fn is_from_other_boot(&self, boot: &str) -> bool {
        self.boot.as_ref().is_some_and(|own| own != boot)
    }

    #[must_use]
    pub(super) fn with_liveness_probe(self) -> Self {
        let asked = true;
        Self { asked, ..self }
    }
}

/// The key and the value by which others know of an agent that starts now.
pub fn build_running_agent_key_value(host: &str, boot: &str) -> Result<(Vec<u8>, Vec<u8>)> {
    let record = AgentRecord {
        boot: Some(boot.to_owned()),
        confirms: true,
        ..AgentRecord::new(unix_now_secs(), env!("CARGO_PKG_VERSION").into())
    };
    Ok((keys::running_agent_key(host), encode(&record)?))
}

/// The agents that run, by the names of their hosts.
pub fn list_running_agents(kv: &dyn Kv) -> Result<BTreeMap<String, AgentRecord>> {
    let found = kv.get_prefix(&keys::running_agents_prefix())?.into_iter();
    let agents = found.filter_map(|pair| {
        let host = keys::parse_agent_key_host(&pair.key)?;
        // It runs, whatever else a later release says of it.
        let agent = decode(&pair.key, &pair.value).unwrap_or_default();
        Some((host, agent))
    });
    Ok(agents.collect())
}

/// The names of all hosts that have records in a store, in order.
pub fn list_host_names(kv: &dyn Kv) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for prefix in keys::per_host_kind_prefixes() {
        let mut request = RangeRequest::for_prefix(prefix.clone()).with_limit(1);
        // From the first key of one host to the first of the next.
        while let Some(pair) = kv.range(&request)?.kvs.into_iter().next() {
            let Some((host, own)) = keys::parse_host_name_and_prefix(&prefix, &pair.key) else {
                break;
            };
            names.insert(host);
            request.key = prefix_range_end(&own);
        }
    }
    Ok(names)
}

impl Registry<'_> {
    /// The hosts whose attachments use a link of that name on this machine: hosts of several names
    /// may share a namespace.
    pub fn link_users_on_machine(&self, link: &IfName) -> Result<Vec<AttachmentId>> {
        let users = keys::all_link_users_prefix();
        let mut from = users.clone();
        let mut ranges = Vec::new();
        // All keys of the index but those of other machines, which are most.
        for (prefix, here) in self.link_user_prefixes_by_host()? {
            ranges.push(RangeRequest::for_range(from, prefix.clone()));
            from = prefix_range_end(&prefix);
            ranges.extend(
                here.map(|host| RangeRequest::for_prefix(keys::link_users_prefix(&host, link))),
            );
        }
        ranges.push(RangeRequest::for_range(from, prefix_range_end(&users)));
        let mut owners = Vec::new();
        for ranges in ranges.chunks(MAX_TXN_OPS) {
            let found = match ranges {
                [one] => vec![self.kv.range(one)?],
                many => host_records::read_ranges_atomically(self.kv, many.to_vec())?.1,
            };
            let pairs = found.iter().flat_map(|range| &range.kvs);
            let pairs = pairs.filter(|pair| keys::is_user_key_of_link(&pair.key, link));
            owners.extend(pairs.filter_map(|pair| keys::parse_link_user(&pair.key)));
        }
        Ok(owners)
    }

    /// The prefix in the index of users of each host with a recorded machine, sorted, with the
    /// host's name if it is on this machine. A host without a recorded machine may be on this one.
    fn link_user_prefixes_by_host(&self) -> Result<BTreeMap<Vec<u8>, Option<String>>> {
        let Some(own) = self.machine_id_of_host(self.host)? else {
            return Ok(BTreeMap::new());
        };
        let prefix = keys::host_machine_ids_prefix();
        let hosts = self.kv.get_prefix(&prefix)?.into_iter().filter_map(|pair| {
            let (host, _) = keys::parse_host_name_and_prefix(&prefix, &pair.key)?;
            let record: HostMachineIdRecord = decode(&pair.key, &pair.value).ok()?;
            Some((
                keys::host_link_users_prefix(&host),
                (record.machine == own).then_some(host),
            ))
        });
        Ok(hosts.collect())
    }

    pub fn link_is_used_on_machine(&self, link: &IfName) -> Result<bool> {
        Ok(self.link_is_used(link)? || !self.link_users_on_machine(link)?.is_empty())
    }

    /// The machine that has a host's name.
    pub fn machine_id_of_host(&self, host: &str) -> Result<Option<String>> {
        let found = self.kv.get(&keys::host_machine_id_key(host))?;
        let record =
            found.and_then(|pair| decode::<HostMachineIdRecord>(&pair.key, &pair.value).ok());
        Ok(record.map(|record| record.machine))
    }
}
