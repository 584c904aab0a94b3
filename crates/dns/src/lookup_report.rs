//! The names that containers with a list `out` have looked up, as the DNS server reports them to `netpipe denied`.
//! Field names are stable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{DnsAlias, TenantName};

/// The lookups of one link of a container. Each name is in lower case, and is valid in a list `out`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientResolvedAndRefusedNames {
    pub tenant: TenantName,
    /// The link's own addresses.
    pub clients: Vec<IpAddr>,
    /// The names that were refused and that the list still does not allow, each with the number of queries.
    pub refused: BTreeMap<DnsAlias, u64>,
    /// For each outside address, the names whose answers had it.
    pub resolved: BTreeMap<IpAddr, BTreeSet<DnsAlias>>,
    /// The refused names that may only be a resolver's tries with its search domains.
    #[serde(default)]
    pub searched: BTreeSet<DnsAlias>,
    /// Whether the list has `watch`, so that the refused names were resolved all the same.
    #[serde(default)]
    pub is_watched: bool,
}

/// The last records of this host's addresses that are free now, as far as the DNS server remembers them.
pub fn query_last_owners_of_freed_ips(state_dir: &Path) -> Vec<AttachmentRecord> {
    let answer = agent::call_dns_server(state_dir, &DnsControlRequest::Ended).unwrap_or_default();
    serde_json::from_slice(&answer).unwrap_or_default()
}

/// Asks this host's DNS server. The list is empty if none runs.
pub fn query_resolved_and_refused_names(state_dir: &Path) -> Vec<ClientResolvedAndRefusedNames> {
    let answer = agent::call_dns_server(state_dir, &DnsControlRequest::Lookups).unwrap_or_default();
    serde_json::from_slice(&answer).unwrap_or_default()
}
