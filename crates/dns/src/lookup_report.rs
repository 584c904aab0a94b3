//! The names that containers with an outbound access list have looked up, as the DNS server reports
//! them to `netpipe denied`. The field names are a stable interface.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{DnsAlias, TenantName};

/// The DNS lookups of one attachment. Each name is in lower case, and is valid in an outbound
/// access list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientLookupReport {
    pub tenant: TenantName,
    pub clients: Vec<IpAddr>,
    /// The names that were refused and that the outbound list still does not allow, each with its
    /// number of queries.
    pub refused: BTreeMap<DnsAlias, u64>,
    /// For each external address, the names that resolved to it.
    pub resolved: BTreeMap<IpAddr, BTreeSet<DnsAlias>>,
    /// The refused names that may only be a resolver's attempts with its search domains appended.
    #[serde(default)]
    pub searched: BTreeSet<DnsAlias>,
    /// Whether the outbound list is in `watch` mode, so that the refused names were resolved
    /// anyway.
    #[serde(default)]
    pub is_watched: bool,
}

/// Queries the DNS server for the last attachment record of each local address that is now free, as
/// far as the server remembers them.
pub fn query_last_owners_of_freed_ips(state_dir: &Path) -> Vec<AttachmentRecord> {
    let answer =
        agent::call_dns_control_socket(state_dir, &DnsControlRequest::Ended).unwrap_or_default();
    serde_json::from_slice(&answer).unwrap_or_default()
}

/// Queries this host's DNS server for each attachment's lookups. Returns an empty list if no server
/// is running.
pub fn query_client_lookup_reports(state_dir: &Path) -> Vec<ClientLookupReport> {
    let answer =
        agent::call_dns_control_socket(state_dir, &DnsControlRequest::Lookups).unwrap_or_default();
    serde_json::from_slice(&answer).unwrap_or_default()
}
