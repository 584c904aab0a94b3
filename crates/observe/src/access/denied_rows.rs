//! The rows of `netpipe denied`, each the sum of the flows with the same names, port and verdict.
//! Field names and values are the stable `--json` output.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;

use super::CollectedDenyLogs;
use super::denied_flow::AttributedDeniedFlow;
use super::deny_log::{HostDenyLog, LoggedPeer};
use super::tenant_attachments::AccessVerdict;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::access::TrafficProtocolPort;
use netpipe_spec::{Target, TenantName};
use netpipe_tenants::access::desired::AccessDirection;

/// The denied or watched traffic from one client to one destination and port, summed over replicas
/// and address families.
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
    /// Whether the inbound or the outbound list logged the traffic.
    pub list: AccessDirection,
    /// The name of the container or service whose access list logged the traffic.
    pub of: String,
    /// The access list entry that would allow this traffic.
    pub entry: String,
    pub hosts: BTreeSet<String>,
    pub from_addresses: BTreeSet<IpAddr>,
    pub to_addresses: BTreeSet<IpAddr>,
    /// The seconds since the last packet, or `None` for DNS lookups.
    pub age: Option<u64>,
    /// Whether probes of `netpipe trace` account for all packets of this row.
    pub only_trace: bool,
    /// Whether the host masqueraded the client's address. The narrowest keyword of an access list
    /// that allows such a client is `internet`, which also admits every other internet client.
    #[serde(rename = "masqueraded", skip_serializing_if = "std::ops::Not::not")]
    pub is_masqueraded: bool,
}

impl DeniedTrafficRow {
    fn empty_for_flow(flow: &AttributedDeniedFlow<'_>) -> Self {
        let traffic = flow.flow.traffic;
        let list = flow.peer.direction();
        let owner = flow.owner_name.clone();
        let peer = flow.peer_name.clone();
        let (from, to) = match list {
            AccessDirection::In => (peer, owner),
            AccessDirection::Out => (owner, peer),
        };

        let (protocol, port) = match traffic {
            TrafficProtocolPort::Port(protocol, port) => (protocol.to_string(), Some(port)),
            TrafficProtocolPort::Ping => ("icmp".to_owned(), None),
            TrafficProtocolPort::Other(number) => (number.to_string(), None),
            TrafficProtocolPort::Lookup => ("dns".to_owned(), None),
        };
        Self {
            tenant: flow.flow.tenant.clone(),
            from,
            to,
            protocol,
            port,
            traffic,
            packets: 0,
            state: flow.verdict(),
            list,
            of: flow.owner_name.clone(),
            entry: flow.peer.format_allow_entry(traffic),
            hosts: BTreeSet::new(),
            from_addresses: BTreeSet::new(),
            to_addresses: BTreeSet::new(),
            age: None,
            only_trace: true,
            is_masqueraded: flow.peer.is_masqueraded(),
        }
    }

    fn add_flow(&mut self, flow: &AttributedDeniedFlow<'_>) {
        let (from, to) = flow.source_and_destination();
        self.packets = self.packets.saturating_add(flow.flow.packets);
        self.hosts.insert(flow.host.to_owned());
        self.from_addresses.insert(from);
        if let Some(to) = to {
            self.to_addresses.insert(to);
        }
        self.age = [self.age, flow.flow.age].into_iter().flatten().min();
        if !flow.has_only_netpipe_trace_packets() {
            self.only_trace = false;
        }
    }
}

impl CollectedDenyLogs {
    /// Returns the traffic between a tenant's containers that this host denied in the last
    /// `seconds` seconds and that the lists still deny. Probes of `netpipe trace` are left out.
    pub(crate) fn recent_intra_tenant_denials(
        ctx: &Context,
        seconds: u64,
    ) -> Result<Vec<DeniedTrafficRow>> {
        let mut log = HostDenyLog::read(ctx)?;
        log.flows.retain(|flow| {
            matches!(flow.peer, LoggedPeer::Member(_))
                && !flow.is_watched
                && flow.age < Some(seconds)
        });
        if log.flows.is_empty() {
            return Ok(Vec::new());
        }

        let collected = Self::from_local_log(ctx, log)?;
        Ok(collected.sum_denied_flows_into_rows(|flow| {
            let is_between_containers = flow.owner.is_some() && flow.client.is_some();
            is_between_containers && !flow.has_only_netpipe_trace_packets()
        }))
    }

    /// Returns the rows of `netpipe denied`, sorted by tenant and access list. With a target,
    /// returns only the rows in which the target is the client or the destination.
    pub fn build_denied_rows(&self, target: Option<&Target>) -> Vec<DeniedTrafficRow> {
        self.sum_denied_flows_into_rows(|flow| {
            target.is_none_or(|target| flow.involves_target(target))
        })
    }

    fn sum_denied_flows_into_rows(
        &self,
        include: impl Fn(&AttributedDeniedFlow<'_>) -> bool,
    ) -> Vec<DeniedTrafficRow> {
        let mut rows = BTreeMap::new();
        for flow in self.still_denied_flows() {
            if include(&flow) {
                let row = DeniedTrafficRow::empty_for_flow(&flow);
                let list = (row.tenant.clone(), row.of.clone(), row.list);
                let key = (list, flow.peer_name.clone(), row.traffic, row.state);
                rows.entry(key).or_insert(row).add_flow(&flow);
            }
        }
        rows.into_values().collect()
    }
}
