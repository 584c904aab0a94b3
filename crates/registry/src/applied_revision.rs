//! Tells how far each host has caught up with the changes in a shared store.
//!
//! A change takes a moment to reach every host's routers, so each agent reports the revisions that
//! it has applied. If an access list changed at revision 120 and a host reports 118 for
//! `networks`, that host may still enforce the old list.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::record::{RECORD_VERSION, decode};
use crate::{host, keys};
use netpipe_base::Result;
use netpipe_store::{Kv, Revision};

/// The store revisions up to which a host has applied all changes to its routers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedRevisions {
    version: u32,
    /// The revision up to which the host has applied changes to other hosts' containers, such as
    /// their names and service backends. The host has also saved that state for its next boot.
    pub members: Revision,
    /// The store revision up to which the host has applied changes to network settings, including
    /// access lists, `--exit` and limits.
    pub networks: Revision,
}

impl AppliedRevisions {
    pub fn new(members: Revision, networks: Revision) -> Self {
        Self { version: RECORD_VERSION, members, networks }
    }
}

pub struct AppliedRevisionsByHost {
    applied: BTreeMap<String, AppliedRevisions>,
    agents: BTreeMap<String, host::AgentRecord>,
}

impl AppliedRevisionsByHost {
    pub fn read(kv: &dyn Kv) -> Result<Self> {
        let mut applied = BTreeMap::new();
        for pair in kv.get_prefix(&keys::all_hosts_marks_and_queries_prefix())? {
            let Some(host) = keys::parse_host_from_applied_revisions_key(&pair.key) else {
                continue;
            };
            let Ok(report) = decode::<AppliedRevisions>(&pair.key, &pair.value) else {
                continue;
            };

            // A host can only have applied revisions from before it wrote its report. A restored
            // store reuses revisions, so a report with higher ones refers to the old store.
            let is_from_before_restore = report.members.max(report.networks) >= pair.mod_revision;
            if !is_from_before_restore {
                applied.insert(host, AppliedRevisions::new(report.members, report.networks));
            }
        }

        Ok(Self { applied, agents: host::list_running_agents(kv)? })
    }

    /// Returns the revisions that `host` last reported, or zeros if it has no usable report.
    pub fn revisions_reported_by(&self, host: &str) -> AppliedRevisions {
        self.applied.get(host).copied().unwrap_or_default()
    }

    pub fn has_agent(&self, host: &str) -> bool {
        self.agents.contains_key(host)
    }
}
