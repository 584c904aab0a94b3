//! All that one host has noted, in the form in which it tells other hosts. It needs neither the store nor the records.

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

/// The most bytes of the pairs in an answer. Every agent's watch of the store receives it.
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// The most records in an answer.
const MAX_ENDED_ATTACHMENTS: usize = 64;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HostDenyLog {
    version: u32,
    pub pairs: Vec<LoggedFlow>,
    pub probes: Vec<SentTraceProbe>,
    /// The routers that note no new pairs, and the addresses of containers whose lists note few.
    pub full: BTreeSet<(TenantName, Option<IpAddr>)>,
    /// The number of pairs that did not fit into the answer.
    pub left_out: usize,
    /// The last holders of free addresses, in the tenants with lists.
    pub ended: Vec<AttachmentRecord>,
}

/// The traffic between a container of this host and one other end, at one port.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LoggedFlow {
    pub tenant: TenantName,
    /// The address of the container whose list has noted it.
    pub own: IpAddr,
    pub other: LoggedPeer,
    pub traffic: TrafficProtocolPort,
    pub packets: u64,
    pub is_watched: bool,
    /// The seconds since its last packet; not known for lookups.
    pub age: Option<u64>,
    /// Whether it is a lookup that may only be a resolver's try with a search domain.
    #[serde(default)]
    pub is_searched: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum LoggedPeer {
    /// A client inside the tenant.
    Member(IpAddr),
    /// A client at a published port.
    Outside(IpAddr, Vec<ExternalClientZone>),
    Destination {
        address: Option<IpAddr>,
        names: Vec<DnsAlias>,
        is_lan: bool,
    },
}

impl LoggedFlow {
    fn destination_names(&self) -> &[DnsAlias] {
        match &self.other {
            LoggedPeer::Destination { names, .. } => names,
            _ => &[],
        }
    }
}

/// Tells the hosts that ask.
pub fn publish_deny_log(ctx: &Context) -> Result<()> {
    let value = encode(&HostDenyLog::read(ctx)?.truncate_for_response())?;
    ctx.records
        .publish_query_response(HostQueryKind::Denied, value)
}

impl HostDenyLog {
    pub fn read(ctx: &Context) -> Result<Self> {
        let mut notes = Self {
            version: RECORD_VERSION,
            probes: probe_log::read_recent_trace_probes(ctx),
            ..Self::default()
        };
        let routers = lookup::list_tenants_with_router(ctx)?;
        if routers.is_empty() {
            return Ok(notes);
        }
        let lan = access::read_host_lan_addresses_by_netlink()?;
        let lookups = lookup_report::query_resolved_and_refused_names(&ctx.state_dir);
        for tenant in routers {
            let noted = access::read_deny_log(ctx, &tenant)?;
            let limits = find_log_limit_hits(&noted).into_iter();
            notes.full.extend(limits.map(|own| (tenant.clone(), own)));
            let own = lookups.iter().filter(|link| link.tenant == tenant);
            let by_client = own.flat_map(|link| link.clients.iter().map(move |ip| (*ip, link)));
            let by_client = BTreeMap::from_iter(by_client);
            let pair = |one: &DeniedFlowLogEntry| {
                log_entry_to_flow(&tenant, one, &lan, by_client.get(&one.from).copied())
            };
            notes.pairs.extend(noted.iter().map(pair));
        }
        // With `watch`, the row of a connection stands for the lookup before it.
        let used = BTreeSet::from_iter(notes.pairs.iter().flat_map(|pair| {
            pair.destination_names()
                .iter()
                .map(|name| (pair.tenant.clone(), pair.own, name.clone()))
        }));
        for link in &lookups {
            let is_used = |name: &DnsAlias| {
                link.clients
                    .iter()
                    .any(|ip| used.contains(&(link.tenant.clone(), *ip, name.clone())))
            };
            notes.pairs.extend(
                refused_lookups_to_flows(link)
                    .filter(|it| !link.is_watched || !it.destination_names().iter().any(is_used)),
            );
        }
        for record in lookup_report::query_last_owners_of_freed_ips(&ctx.state_dir) {
            if let Some(tenant) = &record.tenant
                && (ctx.fabric_overlay().is_some() || access::router_has_access_table(ctx, tenant)?)
            {
                notes.ended.push(record);
            }
        }
        Ok(notes)
    }

    /// Leaves out the pairs that do not fit into an answer. The lists take turns, each with its pairs inside the
    /// tenant and its busiest first, so that a scan of one container hides no other.
    fn truncate_for_response(mut self) -> Self {
        let order = |pair: &LoggedFlow| {
            let is_outside = !matches!(pair.other, LoggedPeer::Member(_));
            (is_outside, Reverse(pair.packets))
        };
        self.pairs.sort_by_key(order);
        let mut counts = BTreeMap::new();
        let mut turns = Vec::new();
        for pair in std::mem::take(&mut self.pairs) {
            let is_out = matches!(pair.other, LoggedPeer::Destination { .. });
            let list = (pair.tenant.clone(), pair.own, is_out);
            let count = counts.entry(list).or_insert(0_usize);
            *count += 1;
            turns.push((*count, pair));
        }
        turns.sort_by_key(|(turn, _)| *turn);
        self.ended.truncate(MAX_ENDED_ATTACHMENTS);
        let total = turns.len();
        let mut bytes = 0;
        let fits = |pair: &LoggedFlow| {
            bytes += encode(pair).map_or(MAX_RESPONSE_BYTES, |text| text.len() + 1);
            bytes <= MAX_RESPONSE_BYTES
        };
        let pairs = turns.into_iter().map(|(_, pair)| pair);
        self.pairs = pairs.take_while(fits).collect();
        self.left_out = total - self.pairs.len();
        self
    }
}

/// The address of each container whose list has used up its share of new pairs, and none for a set that is full.
fn find_log_limit_hits(noted: &[DeniedFlowLogEntry]) -> Vec<Option<IpAddr>> {
    let mut sets = BTreeMap::new();
    let mut lists = BTreeMap::new();
    for one in noted {
        let own = match one.direction {
            AccessDirection::In => one.to,
            AccessDirection::Out => one.from,
        };
        let list = (own, one.direction, one.is_watched, one.is_from_outside);
        *lists.entry(list).or_insert(0) += 1;
        *sets.entry((own.is_ipv6(), one.port == 0)).or_insert(0) += 1;
    }
    lists.retain(|_, count| *count >= DENY_LOG_BURST);
    let is_full = sets.values().any(|count| *count >= MAX_DENY_LOG_ENTRIES);
    let busy = lists.into_keys().map(|(own, ..)| Some(own));
    busy.chain(is_full.then_some(None)).collect()
}

fn log_entry_to_flow(
    tenant: &TenantName,
    noted: &DeniedFlowLogEntry,
    lan: &HostLanAddresses,
    lookups: Option<&ClientResolvedAndRefusedNames>,
) -> LoggedFlow {
    let from = noted.from;
    let to = noted.to;
    let (own, other) = match noted.direction {
        AccessDirection::In if noted.is_from_outside => (
            to,
            LoggedPeer::Outside(from, ExternalClientZone::all_containing(lan, from)),
        ),
        AccessDirection::In => (to, LoggedPeer::Member(from)),
        AccessDirection::Out => {
            let names = lookups.and_then(|link| link.resolved.get(&to));
            let other = LoggedPeer::Destination {
                address: Some(to),
                names: names.into_iter().flatten().cloned().collect(),
                is_lan: lan.contains(to),
            };
            (from, other)
        }
    };
    LoggedFlow {
        tenant: tenant.clone(),
        own,
        other,
        traffic: TrafficProtocolPort::from_protocol_and_port(noted.protocol, noted.port),
        packets: noted.packets,
        is_watched: noted.is_watched,
        age: Some(noted.age.as_secs()),
        is_searched: false,
    }
}

fn refused_lookups_to_flows(
    link: &ClientResolvedAndRefusedNames,
) -> impl Iterator<Item = LoggedFlow> {
    link.refused.iter().filter_map(|(name, queries)| {
        Some(LoggedFlow {
            tenant: link.tenant.clone(),
            own: *link.clients.first()?,
            other: LoggedPeer::Destination {
                address: None,
                names: vec![name.clone()],
                is_lan: false,
            },
            traffic: TrafficProtocolPort::Lookup,
            packets: *queries,
            is_watched: link.is_watched,
            age: None,
            is_searched: !link.is_watched && link.searched.contains(name),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_registry::record::decode;

    #[test]
    fn a_scan_of_one_container_leaves_room_for_the_others_in_an_answer() {
        let pair = |own: &str, port, packets| LoggedFlow {
            tenant: "shop".parse().unwrap(),
            own: own.parse().unwrap(),
            other: LoggedPeer::Outside(
                "203.0.113.1".parse().unwrap(),
                vec![ExternalClientZone::Internet],
            ),
            traffic: TrafficProtocolPort::from_protocol_and_port(6, port),
            packets,
            is_watched: false,
            age: Some(0),
            is_searched: false,
        };
        let mut pairs = Vec::from_iter((1..=10_000).map(|port| pair("10.1.0.5", port, 100)));
        pairs.push(pair("10.1.0.6", 80, 1));
        let notes = HostDenyLog {
            version: RECORD_VERSION,
            pairs,
            ..HostDenyLog::default()
        };
        let value = encode(&notes.truncate_for_response()).unwrap();
        assert!(value.len() < MAX_RESPONSE_BYTES + 100);
        let read: HostDenyLog = decode(b"answer", &value).unwrap();
        assert_eq!(read.pairs.len() + read.left_out, 10_001);
        assert!(read.pairs.iter().any(|pair| pair.packets == 1));
    }
}
