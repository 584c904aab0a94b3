//! The denied and watched traffic that one host has logged, in the form that is sent to other
//! hosts. Reading the log needs neither the store nor the records.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::probe_log::{self, SentTraceProbe};
use super::tenant_attachments::ExternalClientZone;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::records::host_query::HostQueryKind;
use netpipe_dns::lookup_report::{self, ClientResolvedAndRefusedNames};
use netpipe_registry::record::{AttachmentRecord, RECORD_VERSION, encode};
use netpipe_spec::access::TrafficProtocolPort;
use netpipe_spec::{DnsAlias, TenantName};
use netpipe_tenants::access::desired::{
    AccessDirection, DENY_LOG_BURST, DeniedFlowLogEntry, HostLanAddresses, MAX_DENY_LOG_ENTRIES,
};
use netpipe_tenants::{access, lookup};

/// The maximum size of the encoded flows in a host's response to a deny log query. The size is
/// limited because every agent receives each response through its watch of the store.
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// The maximum number of exited containers' records in a response.
const MAX_ENDED_ATTACHMENTS: usize = 64;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HostDenyLog {
    version: u32,
    #[serde(rename = "pairs")]
    pub flows: Vec<LoggedFlow>,
    /// The probes that `netpipe trace` has recently sent from this host.
    pub probes: Vec<SentTraceProbe>,
    /// The logging limits that were reached, each with its tenant. The address identifies a
    /// container whose access list hit the rate limit; `None` means that the router's log is full.
    #[serde(rename = "full")]
    pub limit_hits: BTreeSet<(TenantName, Option<IpAddr>)>,
    /// The number of flows that did not fit into the response.
    pub left_out: usize,
    /// The records of exited containers that were the last owners of addresses that are now free.
    /// Outside a fabric, only tenants with access lists are included.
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
    pub packets: u64,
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
    /// A client outside the tenant, connecting to a published port.
    Outside(IpAddr, Vec<ExternalClientZone>),
    /// The destination of outbound traffic, with the names that the container has resolved to it.
    /// `address` is `None` for a DNS lookup.
    Destination {
        address: Option<IpAddr>,
        names: Vec<DnsAlias>,
        is_lan: bool,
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
    ctx.records
        .publish_query_response(HostQueryKind::Denied, value)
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
        let routers = lookup::list_tenants_with_router(ctx)?;
        if routers.is_empty() {
            return Ok(log);
        }

        let lan = access::read_host_lan_addresses_by_netlink()?;
        let lookups = lookup_report::query_resolved_and_refused_names(&ctx.state_dir);
        for tenant in routers {
            let entries = access::read_deny_log(ctx, &tenant)?;
            log.add_router_entries(&tenant, &entries, &lan, &lookups);
        }
        log.add_refused_lookups(&lookups);

        for record in lookup_report::query_last_owners_of_freed_ips(&ctx.state_dir) {
            if let Some(tenant) = &record.tenant
                && (ctx.fabric_overlay().is_some() || access::router_has_access_table(ctx, tenant)?)
            {
                log.ended.push(record);
            }
        }
        Ok(log)
    }

    /// Adds the flows that one tenant's router has logged, and the logging limits that it reached.
    fn add_router_entries(
        &mut self,
        tenant: &TenantName,
        entries: &[DeniedFlowLogEntry],
        lan: &HostLanAddresses,
        lookups: &[ClientResolvedAndRefusedNames],
    ) {
        for container_ip in find_log_limit_hits(entries) {
            self.limit_hits.insert((tenant.clone(), container_ip));
        }

        let lookups_by_client: BTreeMap<_, _> = lookups
            .iter()
            .filter(|lookup| lookup.tenant == *tenant)
            .flat_map(|lookup| lookup.clients.iter().map(move |ip| (*ip, lookup)))
            .collect();
        for entry in entries {
            let client_lookups = lookups_by_client.get(&entry.from).copied();
            self.flows
                .push(log_entry_to_flow(tenant, entry, lan, client_lookups));
        }
    }

    /// Adds a flow for each DNS lookup that an outbound access list does not allow. If the list has
    /// `watch` (it logs instead of blocking), skips names that already appear as the destination of
    /// a logged connection.
    fn add_refused_lookups(&mut self, lookups: &[ClientResolvedAndRefusedNames]) {
        let mut connected_names = BTreeSet::new();
        for flow in &self.flows {
            for name in flow.destination_names() {
                connected_names.insert((flow.tenant.clone(), flow.container_ip, name.clone()));
            }
        }

        for lookup in lookups {
            let is_connected_name = |name: &DnsAlias| {
                lookup
                    .clients
                    .iter()
                    .any(|ip| connected_names.contains(&(lookup.tenant.clone(), *ip, name.clone())))
            };
            for flow in refused_lookups_to_flows(lookup) {
                let is_redundant =
                    lookup.is_watched && flow.destination_names().iter().any(is_connected_name);
                if !is_redundant {
                    self.flows.push(flow);
                }
            }
        }
    }

    /// Drops the flows and exited containers that do not fit into a response.
    ///
    /// Flows are kept round-robin, one from each access list, so that a port scan of one container
    /// does not crowd out the other containers. Within a list, flows from clients inside the tenant
    /// come first, and then busier flows come before quieter ones.
    fn truncate_for_response(mut self) -> Self {
        let priority = |flow: &LoggedFlow| {
            let is_outside = !matches!(flow.peer, LoggedPeer::Member(_));
            (is_outside, Reverse(flow.packets))
        };
        self.flows.sort_by_key(priority);

        // Number the flows of each list, and then interleave the lists by those numbers.
        let mut counts = BTreeMap::new();
        let mut turns = Vec::new();
        for flow in std::mem::take(&mut self.flows) {
            let is_outbound = matches!(flow.peer, LoggedPeer::Destination { .. });
            let list = (flow.tenant.clone(), flow.container_ip, is_outbound);
            let count = counts.entry(list).or_insert(0_usize);
            *count += 1;
            turns.push((*count, flow));
        }
        turns.sort_by_key(|(turn, _)| *turn);

        self.ended.truncate(MAX_ENDED_ATTACHMENTS);
        let total = turns.len();
        let mut bytes = 0;
        for (_, flow) in turns {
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

/// Returns the address of each container whose list has logged enough flows to be rate-limited,
/// plus `None` if one of the router's nftables log sets is full.
fn find_log_limit_hits(entries: &[DeniedFlowLogEntry]) -> Vec<Option<IpAddr>> {
    let mut set_sizes = BTreeMap::new();
    let mut list_sizes = BTreeMap::new();
    for entry in entries {
        let container_ip = match entry.direction {
            AccessDirection::In => entry.to,
            AccessDirection::Out => entry.from,
        };
        let list = (
            container_ip,
            entry.direction,
            entry.is_watched,
            entry.is_from_outside,
        );
        *list_sizes.entry(list).or_insert(0) += 1;
        // Count the entries of each nftables log set. The router has four: IPv4 and IPv6, each for
        // traffic with and without a port.
        let is_portless = entry.port == 0;
        let log_set = (container_ip.is_ipv6(), is_portless);
        *set_sizes.entry(log_set).or_insert(0) += 1;
    }

    list_sizes.retain(|_, count| *count >= DENY_LOG_BURST);
    let is_full = set_sizes
        .values()
        .any(|count| *count >= MAX_DENY_LOG_ENTRIES);

    let mut hits: Vec<_> = list_sizes
        .into_keys()
        .map(|(container_ip, ..)| Some(container_ip))
        .collect();
    if is_full {
        hits.push(None);
    }
    hits
}

/// Converts an entry of a router's log. `lookups` has the DNS lookups of the entry's source, which
/// give names to an outbound destination.
fn log_entry_to_flow(
    tenant: &TenantName,
    entry: &DeniedFlowLogEntry,
    lan: &HostLanAddresses,
    lookups: Option<&ClientResolvedAndRefusedNames>,
) -> LoggedFlow {
    let from = entry.from;
    let to = entry.to;
    let (container_ip, peer) = match entry.direction {
        AccessDirection::In if entry.is_from_outside => (
            to,
            LoggedPeer::Outside(from, ExternalClientZone::all_containing(lan, from)),
        ),
        AccessDirection::In => (to, LoggedPeer::Member(from)),
        AccessDirection::Out => {
            let names = lookups.and_then(|lookup| lookup.resolved.get(&to));
            let peer = LoggedPeer::Destination {
                address: Some(to),
                names: names.into_iter().flatten().cloned().collect(),
                is_lan: lan.contains(to),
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
    lookup: &ClientResolvedAndRefusedNames,
) -> impl Iterator<Item = LoggedFlow> {
    lookup.refused.iter().filter_map(|(name, queries)| {
        Some(LoggedFlow {
            tenant: lookup.tenant.clone(),
            container_ip: *lookup.clients.first()?,
            peer: LoggedPeer::Destination {
                address: None,
                names: vec![name.clone()],
                is_lan: false,
            },
            traffic: TrafficProtocolPort::Lookup,
            packets: *queries,
            is_watched: lookup.is_watched,
            age: None,
            is_searched: !lookup.is_watched && lookup.searched.contains(name),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_registry::record::decode;

    #[test]
    fn a_scan_of_one_container_leaves_room_for_the_others_in_an_answer() {
        let flow = |container_ip: &str, port, packets| LoggedFlow {
            tenant: "shop".parse().unwrap(),
            container_ip: container_ip.parse().unwrap(),
            peer: LoggedPeer::Outside(
                "203.0.113.1".parse().unwrap(),
                vec![ExternalClientZone::Internet],
            ),
            traffic: TrafficProtocolPort::from_protocol_and_port(6, port),
            packets,
            is_watched: false,
            age: Some(0),
            is_searched: false,
        };

        let mut flows = Vec::from_iter((1..=10_000).map(|port| flow("10.1.0.5", port, 100)));
        flows.push(flow("10.1.0.6", 80, 1));
        let log = HostDenyLog {
            version: RECORD_VERSION,
            flows,
            ..HostDenyLog::default()
        };

        let value = encode(&log.truncate_for_response()).unwrap();
        assert!(value.len() < MAX_RESPONSE_BYTES + 100);
        let decoded: HostDenyLog = decode(b"answer", &value).unwrap();
        assert_eq!(decoded.flows.len() + decoded.left_out, 10_001);
        assert!(decoded.flows.iter().any(|flow| flow.packets == 1));
    }
}
