//! One host's log of denied traffic, in the form that is sent to the host that runs `netpipe
//! denied`.
//!
//! A flow comes from the router's nftables sets or, for a refused lookup, from the DNS server.
//! Reading the log needs no store. Sending it does, so the response is cut to a size limit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::probe_log::{self, SentTraceProbe};
use super::tenant_attachments::ExternalClientZone;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::records::host_query::HostQueryKind;
use netpipe_dns::lookup_report::{self, ClientLookupReport};
use netpipe_registry::record::{AttachmentRecord, RECORD_VERSION, encode};
use netpipe_spec::access::TrafficProtocolPort;
use netpipe_spec::{DnsAlias, TenantName};
use netpipe_tenants::access;
use netpipe_tenants::access::desired::{
    AccessDirection, DENY_LOG_BURST, DeniedFlowLogEntry, HostLanAddresses, MAX_DENY_LOG_ENTRIES,
};
use netpipe_tenants::lookup::list_tenants_with_router;

/// The maximum size of the encoded flows in a host's response to a deny log query. The size is
/// limited because every agent receives each response through its watch of the store.
const MAX_RESPONSE_BYTES: usize = 256 << 10;

const MAX_ENDED_ATTACHMENTS: usize = 64;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HostDenyLog {
    version: u32,
    #[serde(rename = "pairs")]
    pub flows: Vec<LoggedFlow>,
    pub probes: Vec<SentTraceProbe>,
    /// The logging limits that were reached, each with its tenant. The address identifies a
    /// container whose access list hit the rate limit; `None` means that the router's log is full.
    #[serde(rename = "full")]
    pub limit_hits: BTreeSet<(TenantName, Option<IpAddr>)>,
    /// The number of flows that did not fit into the response.
    pub left_out: usize,
    /// The records of exited containers whose addresses are now free, so that logged traffic can
    /// still be shown with the container's name. Outside a fabric, only tenants with access lists
    /// are included.
    pub ended: Vec<AttachmentRecord>,
}

/// The logged traffic between a container of this host and one peer, on one port.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LoggedFlow {
    pub tenant: TenantName,
    /// The address of the container whose access list logged the flow.
    #[serde(rename = "own")]
    pub container_ip: IpAddr,
    #[serde(rename = "other")]
    pub peer: LoggedPeer,
    pub traffic: TrafficProtocolPort,
    /// The number of logged packets, or of queries for a DNS lookup.
    pub packets: u64,
    /// Whether the list has `watch`, and so let the traffic pass.
    pub is_watched: bool,
    /// The seconds since the flow's last packet. `None` for DNS lookups.
    pub age: Option<u64>,
    /// Whether the flow is a DNS lookup that the container's resolver may have produced by
    /// appending a search domain to another name.
    #[serde(default)]
    pub is_searched: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum LoggedPeer {
    /// A client inside the tenant.
    Member(IpAddr),
    /// A client outside the tenant, connecting to a published port, with the groups of clients that
    /// it belongs to, such as `internet`.
    Outside(IpAddr, Vec<ExternalClientZone>),
    /// The destination of outbound traffic, with the names that the container has resolved to it.
    /// `address` is `None` for a DNS lookup.
    Destination {
        address: Option<IpAddr>,
        names: Vec<DnsAlias>,
        #[serde(rename = "is_lan")]
        is_nearby: bool,
    },
}

impl LoggedFlow {
    fn destination_names(&self) -> &[DnsAlias] {
        match &self.peer {
            LoggedPeer::Destination { names, .. } => names,
            _ => &[],
        }
    }
}

/// Publishes this host's deny log in the store, in response to another host's query.
pub fn publish_deny_log(ctx: &Context) -> Result<()> {
    let value = encode(&HostDenyLog::read(ctx)?.truncate_for_response())?;
    ctx.records.publish_query_response(HostQueryKind::Denied, value)
}

impl HostDenyLog {
    /// Reads this host's log from the tenants' routers, the DNS server and the file of trace
    /// probes.
    pub fn read(ctx: &Context) -> Result<Self> {
        let mut log = Self {
            version: RECORD_VERSION,
            probes: probe_log::read_recent_trace_probes(ctx),
            ..Self::default()
        };
        let tenants = list_tenants_with_router(ctx)?;
        if tenants.is_empty() {
            return Ok(log);
        }

        // The host's LAN addresses tell local peers from those on the internet, and the DNS lookups
        // give names to destinations.
        let lan_addresses = access::read_host_lan_addresses_by_netlink()?;
        let lookups = lookup_report::query_client_lookup_reports(&ctx.state_dir);
        for tenant in tenants {
            let entries = access::read_deny_log(ctx, &tenant)?;
            log.add_flows_from_router_deny_log(&tenant, &entries, &lan_addresses, &lookups);
        }
        log.add_flows_for_refused_dns_lookups(&lookups);

        for record in lookup_report::query_last_owners_of_freed_ips(&ctx.state_dir) {
            // In a fabric, a list on another host may have logged the exited container's traffic.
            // Outside a fabric, the container matters only if this host has access lists for its
            // tenant.
            if let Some(tenant) = &record.tenant
                && (ctx.local_fabric_overlay_config().is_some()
                    || access::router_has_access_table(ctx, tenant)?)
            {
                log.ended.push(record);
            }
        }
        Ok(log)
    }

    fn add_flows_from_router_deny_log(
        &mut self,
        tenant: &TenantName,
        entries: &[DeniedFlowLogEntry],
        lan: &HostLanAddresses,
        lookups: &[ClientLookupReport],
    ) {
        for container_ip in find_containers_at_log_rate_limit(entries) {
            self.limit_hits.insert((tenant.clone(), Some(container_ip)));
        }
        if is_any_log_set_full(entries) {
            let whole_router = None;
            self.limit_hits.insert((tenant.clone(), whole_router));
        }

        // The DNS server reports per container, and `clients` are that container's own addresses.
        let mut lookups_by_client = BTreeMap::new();
        for client_lookups in lookups {
            if client_lookups.tenant == *tenant {
                lookups_by_client
                    .extend(client_lookups.clients.iter().map(|ip| (*ip, client_lookups)));
            }
        }
        for entry in entries {
            let client_lookups = lookups_by_client.get(&entry.from).copied();
            self.flows.push(log_entry_to_flow(tenant, entry, lan, client_lookups));
        }
    }

    /// Adds a flow for each DNS lookup that an outbound access list does not allow.
    fn add_flows_for_refused_dns_lookups(&mut self, lookups: &[ClientLookupReport]) {
        let mut connected_names = BTreeSet::new();
        for flow in &self.flows {
            for name in flow.destination_names() {
                connected_names.insert((flow.tenant.clone(), flow.container_ip, name.clone()));
            }
        }

        for client_lookups in lookups {
            let is_connected_name = |name: &DnsAlias| {
                client_lookups.clients.iter().any(|ip| {
                    connected_names.contains(&(client_lookups.tenant.clone(), *ip, name.clone()))
                })
            };
            for flow in refused_lookups_to_flows(client_lookups) {
                // With `watch`, the name was resolved anyway, so a connection to it may already be
                // among the router's flows.
                let is_redundant = client_lookups.is_watched
                    && flow.destination_names().iter().any(is_connected_name);
                if !is_redundant {
                    self.flows.push(flow);
                }
            }
        }
    }

    fn truncate_for_response(mut self) -> Self {
        self.ended.truncate(MAX_ENDED_ATTACHMENTS);

        let total = self.flows.len();
        let mut bytes = 0;
        for flow in interleave_flows_across_access_lists(std::mem::take(&mut self.flows)) {
            // Each flow also needs a comma. A flow that cannot be encoded uses up the whole
            // response.
            bytes += encode(&flow).map_or(MAX_RESPONSE_BYTES, |text| text.len() + 1);
            if bytes > MAX_RESPONSE_BYTES {
                break;
            }
            self.flows.push(flow);
        }
        self.left_out = total - self.flows.len();
        self
    }
}

/// Orders the flows round-robin, one from each access list, so that a port scan of one container
/// does not crowd out the other containers. Within a list, flows from clients inside the tenant
/// come first, and then busier flows come before quieter ones.
fn interleave_flows_across_access_lists(mut flows: Vec<LoggedFlow>) -> Vec<LoggedFlow> {
    flows.sort_by_key(|flow| {
        let is_outside = !matches!(flow.peer, LoggedPeer::Member(_));
        (is_outside, Reverse(flow.packets))
    });

    let mut flow_counts = BTreeMap::new();
    let mut numbered_flows = Vec::new();
    for flow in flows {
        let is_outbound = matches!(flow.peer, LoggedPeer::Destination { .. });
        let list_key = (flow.tenant.clone(), flow.container_ip, is_outbound);
        let count = flow_counts.entry(list_key).or_insert(0_usize);
        *count += 1;
        numbered_flows.push((*count, flow));
    }
    // The sort is stable, so each round keeps the order from above.
    numbered_flows.sort_by_key(|(turn, _)| *turn);
    numbered_flows.into_iter().map(|(_, flow)| flow).collect()
}

/// The entries of a router's log that count towards the same rate limit.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RateLimitGroup {
    container_ip: IpAddr,
    direction: AccessDirection,
    is_watched: bool,
    is_from_outside: bool,
}

/// Returns the address of each container whose list has logged enough flows to be rate-limited.
///
/// The limit is inferred from the number of entries, so further flows of these containers may be
/// missing from the log.
fn find_containers_at_log_rate_limit(entries: &[DeniedFlowLogEntry]) -> Vec<IpAddr> {
    let mut group_sizes = BTreeMap::new();
    for entry in entries {
        let group = RateLimitGroup {
            container_ip: container_ip_of_entry(entry),
            direction: entry.direction,
            is_watched: entry.is_watched,
            is_from_outside: entry.is_from_outside,
        };
        *group_sizes.entry(group).or_insert(0) += 1;
    }

    group_sizes.retain(|_, count| *count >= DENY_LOG_BURST);
    group_sizes.into_keys().map(|group| group.container_ip).collect()
}

/// One of the four nftables sets that hold a router's log.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LogSet {
    is_ipv6: bool,
    has_ports: bool,
}

/// Returns whether one of the router's log sets has reached its size limit, so that new flows may
/// have been missed.
fn is_any_log_set_full(entries: &[DeniedFlowLogEntry]) -> bool {
    let mut set_sizes = BTreeMap::new();
    for entry in entries {
        let log_set =
            LogSet { is_ipv6: container_ip_of_entry(entry).is_ipv6(), has_ports: entry.port != 0 };
        *set_sizes.entry(log_set).or_insert(0) += 1;
    }
    set_sizes.values().any(|count| *count >= MAX_DENY_LOG_ENTRIES)
}

fn container_ip_of_entry(entry: &DeniedFlowLogEntry) -> IpAddr {
    match entry.direction {
        AccessDirection::In => entry.to,
        AccessDirection::Out => entry.from,
    }
}

/// Converts an entry of a router's log. `lookups` has the DNS lookups of the entry's source, which
/// give names to an outbound destination.
fn log_entry_to_flow(
    tenant: &TenantName,
    entry: &DeniedFlowLogEntry,
    lan: &HostLanAddresses,
    lookups: Option<&ClientLookupReport>,
) -> LoggedFlow {
    let from = entry.from;
    let to = entry.to;
    let (container_ip, peer) = match entry.direction {
        AccessDirection::In if entry.is_from_outside => (
            to,
            LoggedPeer::Outside(from, ExternalClientZone::zones_containing_client_ip(lan, from)),
        ),
        AccessDirection::In => (to, LoggedPeer::Member(from)),
        AccessDirection::Out => {
            let names = lookups.and_then(|lookup| lookup.resolved.get(&to));
            let peer = LoggedPeer::Destination {
                address: Some(to),
                names: names.into_iter().flatten().cloned().collect(),
                is_nearby: lan.is_nearby(to),
            };
            (from, peer)
        }
    };

    LoggedFlow {
        tenant: tenant.clone(),
        container_ip,
        peer,
        traffic: TrafficProtocolPort::from_protocol_and_port(entry.protocol, entry.port),
        packets: entry.packets,
        is_watched: entry.is_watched,
        age: Some(entry.age.as_secs()),
        is_searched: false,
    }
}

fn refused_lookups_to_flows(
    client_lookups: &ClientLookupReport,
) -> impl Iterator<Item = LoggedFlow> {
    client_lookups.refused.iter().filter_map(|(name, queries)| {
        Some(LoggedFlow {
            tenant: client_lookups.tenant.clone(),
            container_ip: *client_lookups.clients.first()?,
            peer: LoggedPeer::Destination {
                address: None,
                names: vec![name.clone()],
                is_nearby: false,
            },
            traffic: TrafficProtocolPort::Lookup,
            packets: *queries,
            is_watched: client_lookups.is_watched,
            age: None,
            is_searched: !client_lookups.is_watched && client_lookups.searched.contains(name),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_registry::record::decode;

    #[test]
    fn truncation_keeps_a_quiet_container_beside_a_scanned_one() {
        const TCP: u8 = 6;
        let flow = |container_ip: &str, port, packets| LoggedFlow {
            tenant: "shop".parse().unwrap(),
            container_ip: container_ip.parse().unwrap(),
            peer: LoggedPeer::Outside(
                "203.0.113.1".parse().unwrap(),
                vec![ExternalClientZone::Internet],
            ),
            traffic: TrafficProtocolPort::from_protocol_and_port(TCP, port),
            packets,
            is_watched: false,
            age: Some(0),
            is_searched: false,
        };

        let mut flows = Vec::from_iter((1..=10_000).map(|port| flow("10.1.0.5", port, 100)));
        flows.push(flow("10.1.0.6", 80, 1));
        let log = HostDenyLog { version: RECORD_VERSION, flows, ..HostDenyLog::default() };

        let value = encode(&log.truncate_for_response()).unwrap();
        // The limit applies to the flows. The other fields add a few bytes.
        assert!(value.len() < MAX_RESPONSE_BYTES + 100);
        let decoded: HostDenyLog = decode(b"answer", &value).unwrap();
        assert_eq!(decoded.flows.len() + decoded.left_out, 10_001);
        assert!(decoded.flows.iter().any(|flow| flow.packets == 1));
    }
}
