//! The DNS server, and the names of containers and services that it serves (RFC 1035). It must not know the
//! agent's queue, or how containers are attached.
//!
//! All hosts that share a store know the same names. A name is `CONTAINER` or `CONTAINER.NETWORK`.
//! Each tenant has names of its own, and all networks without a tenant have theirs together.

mod bounded_map;
mod container;
mod directory;
mod endpoint_files;
mod host_liveness;
mod hosts_file;
mod joined_endpoints;
pub mod lookup_report;
mod message;
mod multimap;
mod name_owners;
mod name_record;
mod name_table;
pub mod netns_upstreams;
mod outbound_policy;
mod persistent_line_set;
mod query_history;
pub mod quota;
mod reserved_names;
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
    AnswerOrForwardDecision, DnsQueryKind, QueryAddressesAndTransport, answer_from_local_names,
    build_blocked_name_response, build_hosts_file_response, build_servfail_response,
    classify_query_by_record_type, copy_as_type_a_query, extract_answer_addresses,
    is_netpipe_detection_query, lowercase_qname,
};
use service_tasks::ExcludedBackendHosts;
use throttled_cache::CpuCostBasedTtlCache;
use view::NamesVisibleToClient;

/// Whether a socket of this host has port 53 at one of netpipe's addresses, or at all addresses.
fn is_port_53_bound_on_host(server: IpAddr) -> bool {
    // proc_net(5) has an address as words in the machine's order.
    let bytes = ip_to_bytes(server);
    let words = bytes.as_chunks().0.iter();
    let own = words.map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    let own = own.collect::<Vec<_>>().concat();
    let is_it = |local: &String| *local == own || local.bytes().all(|digit| digit == b'0');
    PORT_53_LISTENER_CACHE
        .get_or_compute(read_port_53_listeners)
        .iter()
        .any(is_it)
}

/// The list of sockets grows with the open questions, and is read for each that finds nothing.
static PORT_53_LISTENER_CACHE: CpuCostBasedTtlCache<Vec<String>> = CpuCostBasedTtlCache::new();

/// The addresses of this host's UDP sockets with port 53.
fn read_port_53_listeners() -> Vec<String> {
    let read = |file| procfile::read(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
    let all = ["udp", "udp6"].map(read).concat();
    let lines = all.lines();
    let locals = lines.filter_map(|line| line.split_whitespace().nth(1)?.strip_suffix(":0035"));
    locals.map(ToOwned::to_owned).collect()
}

#[cfg(test)]
mod properties;
