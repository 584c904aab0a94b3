//! The DNS server (RFC 1035), and the names of containers and services that it serves. This crate
//! must not know about the agent's queue, or how containers are attached.
//!
//! After `netpipe attach web br0 10.0.0.5/24`, other containers can resolve `web`, or `web.br0`
//! with the name of its network. The names come from netpipe's records, so all hosts that share a
//! store serve the same ones. Each tenant has a separate set of names, and all networks without a
//! tenant share one set. Queries for other names are forwarded, for example to the container
//! engine's server or to the host's.
//!
//! Start reading at the `server` module, and at `name_table::NameTable` for the names.

mod bounded_map;
mod container;
mod directory;
mod endpoint_files;
mod host_liveness;
mod hosts_file;
mod inspect;
mod joined_endpoints;
pub mod lookup_report;
mod message;
mod multimap;
mod name_owners;
mod name_record;
mod name_table;
pub mod netns_upstreams;
mod network_servers;
mod outbound_policy;
mod persistent_line_set;
mod query_history;
pub mod quota;
mod reserved_names;
mod resource_record;
mod response;
mod segment_id;
pub mod server;
mod service_tasks;
mod services;
mod throttled_cache;
mod view;

pub use directory::NameTablesByTenant;
pub use endpoint_files::DockerEndpointFiles;
pub use host_liveness::HostLiveness;
pub use name_record::NameRecord;
pub use name_table::NameTable;
pub use netpipe_host::dns::server::{
    find_usable_netpipe_nameserver, is_netpipe_dns_at, list_listen_addresses, needs_netpipe_dns,
};

use std::net::IpAddr;

use bounded_map::BoundedMap;
use container::{AttachmentsByNetns, ContainerDnsAttachments};
use hosts_file::HostsFileCache;
use inspect::{
    DnsQueryKind, classify_query_by_record_type, copy_as_type_a_query, extract_answer_addresses,
    is_netpipe_detection_query, lowercase_qname,
};
use joined_endpoints::{ContainerChangeNotice, JoinedDockerEndpoints};
use message::{DnsMessage, MAX_EDNS_UDP_BYTES, MAX_PLAIN_UDP_BYTES, UpstreamResponseQuality};
use multimap::MapEditKind;
use name_table::ClientQuotaKey;
use netpipe_host::dns::server::build_probe_query;
use netpipe_host::dns::upstream::UpstreamDnsConfig;
use netpipe_sys::netlink::attribute::ip_to_bytes;
use netpipe_sys::procfile;
use outbound_policy::{NamePolicyVerdict, OutboundDnsPolicy};
use query_history::DnsQueryHistory;
use response::{
    DnsQueryDecision, DnsQueryOrigin, answer_from_local_names, build_blocked_name_response,
    build_hosts_file_response, build_servfail_response,
};
use service_tasks::ExcludedBackendHosts;
use throttled_cache::CpuCostBasedTtlCache;
use view::NamesVisibleToClient;

/// Returns whether a UDP socket on this host is bound to port 53 at `server`, or at the wildcard
/// address.
fn is_port_53_bound_on_host(server: IpAddr) -> bool {
    // /proc/net/udp prints an address as 32-bit words in native byte order (proc_net(5)).
    let bytes = ip_to_bytes(server);
    let (words, _) = bytes.as_chunks();
    let server_hex = words
        .iter()
        .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)))
        .collect::<Vec<_>>()
        .concat();

    let matches_server =
        |local: &String| *local == server_hex || local.bytes().all(|digit| digit == b'0');
    PORT_53_LISTENER_CACHE.get_or_compute(read_port_53_listeners).iter().any(matches_server)
}

/// Caches the addresses of the port 53 sockets. The kernel's socket list grows with the number of
/// pending queries, and would otherwise be read for each query that finds no name.
static PORT_53_LISTENER_CACHE: CpuCostBasedTtlCache<Vec<String>> = CpuCostBasedTtlCache::new();

/// Returns the local addresses of this host's UDP sockets on port 53, in the hex format of
/// /proc/net/udp.
fn read_port_53_listeners() -> Vec<String> {
    let read = |file| procfile::read(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
    let tables = ["udp", "udp6"].map(read).concat();
    // The second column is the local address and port. Port 53 is 0035 in hex.
    tables
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1)?.strip_suffix(":0035"))
        .map(ToOwned::to_owned)
        .collect()
}

#[cfg(test)]
mod properties;
