//! The rows of `netpipe denied`. Field names and values are those of `--json`, and are stable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;

use super::CollectedDenyLogs;
use super::denied_flow::DeniedFlowWithContainers;
use super::deny_log::{HostDenyLog, LoggedPeer};
use super::tenant_attachments::AccessVerdict;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::access::TrafficProtocolPort;
use netpipe_spec::{Target, TenantName};
use netpipe_tenants::access::desired::AccessDirection;

/// The traffic from one client to one destination and port. Replicas and address families are added up.
#[derive(Debug, Serialize)]
pub struct DeniedTrafficRow {
    pub tenant: TenantName,
    pub from: String,
    pub to: String,
    /// `tcp`, `udp`, `icmp`, `dns` for the lookup of a name, or a protocol's number.
    pub protocol: String,
    pub port: Option<u16>,
    #[serde(skip)]
    pub traffic: TrafficProtocolPort,
    pub packets: u64,
    pub state: AccessVerdict,
    pub list: AccessDirection,
    /// The container or service that has the list.
    pub of: String,
    /// The entry that would allow it.
    pub entry: String,
    /// The hosts that have noted it.
    pub hosts: BTreeSet<String>,
    pub from_addresses: BTreeSet<IpAddr>,
    pub to_addresses: BTreeSet<IpAddr>,
    /// The seconds since the last packet.
    pub age: Option<u64>,
    /// Whether the probes of `netpipe trace` explain all its packets.
    pub only_trace: bool,
    /// Whether the host has hidden the client's address, so that the entry would admit the whole internet.
    #[serde(rename = "masqueraded", skip_serializing_if = "std::ops::Not::not")]
    pub is_masqueraded: bool,
}

impl DeniedTrafficRow {
    /// The row that a pair belongs to, with nothing counted.
    fn empty_for_flow(seen: &DeniedFlowWithContainers<'_>) -> Self {
        let traffic = seen.pair.traffic;
        let list = seen.peer.direction();
        let own = seen.owner_name.clone();
        let other = seen.peer_name.clone();
        let (from, to) = match list {
            AccessDirection::In => (other, own),
            AccessDirection::Out => (own, other),
        };
        let (protocol, port) = match traffic {
            TrafficProtocolPort::Port(protocol, port) => (protocol.to_string(), Some(port)),
            TrafficProtocolPort::Ping => ("icmp".to_owned(), None),
            TrafficProtocolPort::Other(number) => (number.to_string(), None),
            TrafficProtocolPort::Lookup => ("dns".to_owned(), None),
        };
        Self {
            tenant: seen.pair.tenant.clone(),
            from,
            to,
            protocol,
            port,
            traffic,
            packets: 0,
            state: seen.verdict(),
            list,
            of: seen.owner_name.clone(),
            entry: seen.peer.format_allow_entry(traffic),
            hosts: BTreeSet::new(),
            from_addresses: BTreeSet::new(),
            to_addresses: BTreeSet::new(),
            age: None,
            only_trace: true,
            is_masqueraded: seen.peer.is_masqueraded(),
        }
    }

    fn add_flow(&mut self, seen: &DeniedFlowWithContainers<'_>) {
        let (from, to) = seen.source_and_destination();
        self.packets = self.packets.saturating_add(seen.pair.packets);
        self.hosts.insert(seen.host.to_owned());
        self.from_addresses.insert(from);
        self.to_addresses.extend(to);
        self.age = self.age.into_iter().chain(seen.pair.age).min();
        self.only_trace &= seen.is_only_trace_probes();
    }
}

impl CollectedDenyLogs {
    /// The rows that this host's lists have denied to their tenants' current containers within so many seconds.
    pub(crate) fn recent_intra_tenant_denials(
        ctx: &Context,
        seconds: u64,
    ) -> Result<Vec<DeniedTrafficRow>> {
        let mut notes = HostDenyLog::read(ctx)?;
        notes.pairs.retain(|it| {
            matches!(it.other, LoggedPeer::Member(_)) && !it.is_watched && it.age < Some(seconds)
        });
        if notes.pairs.is_empty() {
            return Ok(Vec::new());
        }
        let survey = Self::from_local_log(ctx, notes)?;
        Ok(survey
            .aggregate_rows(|it| it.owner.and(it.client).is_some() && !it.is_only_trace_probes()))
    }

    /// The rows in the order of their lists; with a target, those in which it is the client or the destination.
    pub fn build_denied_rows(&self, target: Option<&Target>) -> Vec<DeniedTrafficRow> {
        self.aggregate_rows(|seen| target.is_none_or(|target| seen.involves_target(target)))
    }

    fn aggregate_rows(
        &self,
        counts: impl Fn(&DeniedFlowWithContainers<'_>) -> bool,
    ) -> Vec<DeniedTrafficRow> {
        let mut rows = BTreeMap::new();
        for seen in self.still_denied_flows() {
            if counts(&seen) {
                let row = DeniedTrafficRow::empty_for_flow(&seen);
                let list = (row.tenant.clone(), row.of.clone(), row.list);
                let key = (list, seen.peer_name.clone(), row.traffic, row.state);
                rows.entry(key).or_insert(row).add_flow(&seen);
            }
        }
        rows.into_values().collect()
    }
}
