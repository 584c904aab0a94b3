//! How far each host of a fabric has applied the changes in the store to its routers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::record::{RECORD_VERSION, decode};
use crate::{host, keys};
use netpipe_base::Result;
use netpipe_store::{Kv, Revision};

/// The revisions up to which a host's routers have all changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedRevisions {
    version: u32,
    /// Those of other hosts' names and backends. The host has also saved them for its next boot.
    pub members: Revision,
    /// Those of networks, with their lists, exits and limits.
    pub networks: Revision,
}

impl AppliedRevisions {
    pub fn new(members: Revision, networks: Revision) -> Self {
        Self {
            version: RECORD_VERSION,
            members,
            networks,
        }
    }
}

/// The progress of all hosts.
pub struct AppliedRevisionsByHost {
    applied: BTreeMap<String, AppliedRevisions>,
    agents: BTreeMap<String, host::AgentRecord>,
}

impl AppliedRevisionsByHost {
    pub fn read(kv: &dyn Kv) -> Result<Self> {
        let read = kv
            .get_prefix(&keys::all_hosts_marks_and_queries_prefix())?
            .into_iter()
            .filter_map(|pair| {
                let host = keys::parse_applied_key_host(&pair.key)?;
                let own = pair.mod_revision;
                let AppliedRevisions {
                    members, networks, ..
                } = decode(&pair.key, &pair.value).ok()?;
                // A higher revision is one of the store before a restore.
                Some((host, AppliedRevisions::new(members, networks)))
                    .filter(|_| members.max(networks) < own)
            });
        Ok(Self {
            applied: read.collect(),
            agents: host::list_running_agents(kv)?,
        })
    }

    /// An agent of an earlier release reports nothing, and counts as up to date while it runs.
    pub fn revisions_of_host(&self, host: &str) -> AppliedRevisions {
        match self.agents.get(host) {
            Some(agent) if !agent.confirms => AppliedRevisions::new(Revision::MAX, Revision::MAX),
            _ => self.revisions_reported_by(host),
        }
    }

    pub fn revisions_reported_by(&self, host: &str) -> AppliedRevisions {
        self.applied.get(host).copied().unwrap_or_default()
    }

    pub fn has_agent(&self, host: &str) -> bool {
        self.agents.contains_key(host)
    }
}
