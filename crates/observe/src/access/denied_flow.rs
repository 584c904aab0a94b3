//! Finds the containers behind the addresses of logged flows, and drops the flows that the user has
//! allowed since they were logged.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::CollectedDenyLogs;
use super::deny_log::{LoggedFlow, LoggedPeer};
use super::tenant_attachments::{AccessVerdict, AttachmentAccessProfile, FlowPeer};
use netpipe_spec::access::{InboundSource, OutboundPeer, TrafficProtocolPort};
use netpipe_spec::{Target, TenantName};

pub(super) struct AttributedDeniedFlow<'s> {
    /// The host that logged the flow.
    pub host: &'s str,
    pub flow: &'s LoggedFlow,
    /// The container whose access list logged the flow, or `None` if no container has the logged
    /// address any more.
    pub owner: Option<&'s AttachmentAccessProfile>,
    /// The name of `owner`, or the logged address if no name is known.
    pub owner_name: String,
    /// The other end: the client of an inbound flow, or the destination of an outbound flow.
    pub peer: FlowPeer,
    pub peer_name: String,
    /// The client, if it is a container of the tenant.
    pub client: Option<&'s AttachmentAccessProfile>,
    /// Whether the client was a container that no longer exists: its address is in the tenant, but
    /// no container has that address now.
    pub is_client_removed: bool,
    /// The maximum number of this flow's packets that may be test packets from `netpipe trace`.
    pub probe_packets: u64,
}

impl AttributedDeniedFlow<'_> {
    pub fn verdict(&self) -> AccessVerdict {
        if self.flow.is_watched { AccessVerdict::Watched } else { AccessVerdict::Denied }
    }

    pub fn has_only_netpipe_trace_packets(&self) -> bool {
        self.probe_packets > 0 && self.flow.packets <= self.probe_packets
    }

    /// Returns the addresses of the client and the destination. A denied DNS lookup has no
    /// destination address.
    pub fn source_and_destination(&self) -> (IpAddr, Option<IpAddr>) {
        match &self.peer {
            FlowPeer::Client(client) => (client.address, Some(self.flow.container_ip)),
            FlowPeer::Destination(to) => (self.flow.container_ip, to.address),
        }
    }

    /// Returns whether `target` names either end of the flow. Names are compared too, because a
    /// stopped container or an outside peer has no attachment.
    pub fn involves_target(&self, target: &Target) -> bool {
        let name = target.to_string();
        let mut attachments = self.owner.into_iter().chain(self.client);
        attachments.any(|attachment| attachment.matches_target(target))
            || self.owner_name.eq_ignore_ascii_case(&name)
            || self.peer_name.eq_ignore_ascii_case(&name)
    }
}

impl CollectedDenyLogs {
    pub(super) fn still_denied_flows(&self) -> Vec<AttributedDeniedFlow<'_>> {
        let mut probes: BTreeMap<(&TenantName, IpAddr, IpAddr, TrafficProtocolPort), u64> =
            BTreeMap::new();
        for probe in self.logs.values().flat_map(|log| &log.probes) {
            let key = (&probe.tenant, probe.from, probe.to, probe.traffic);
            let sum = probes.entry(key).or_default();
            *sum = sum.saturating_add(probe.packets);
        }

        let mut still_denied = Vec::new();
        for (host, log) in &self.logs {
            for flow in &log.flows {
                let mut resolved = self.resolve_flow_names(host, flow);
                let (from, to) = resolved.source_and_destination();
                let probe_packets =
                    to.and_then(|to| probes.get(&(&flow.tenant, from, to, flow.traffic)));
                resolved.probe_packets = probe_packets.copied().unwrap_or_default();

                let current_verdict = resolved.owner.map(|owner| {
                    owner.access_list_verdict_for_traffic(&resolved.peer, flow.traffic)
                });
                // A flow whose container is gone has no list to check against, and is kept.
                if current_verdict != Some(AccessVerdict::Allowed) {
                    still_denied.push(resolved);
                }
            }
        }
        still_denied
    }

    /// Looks up the containers and names behind a flow's addresses. The caller fills in
    /// `probe_packets`.
    fn resolve_flow_names<'s>(
        &'s self,
        host: &'s str,
        flow: &'s LoggedFlow,
    ) -> AttributedDeniedFlow<'s> {
        let attachments = &self.attachments;
        let tenant = &flow.tenant;
        let name_of = |ip: IpAddr| attachments.container_name_or_ip_text(tenant, ip);
        let (peer, peer_name) = match flow.peer.clone() {
            LoggedPeer::Member(ip) => {
                (attachments.build_inbound_client_from_ip(tenant, ip), name_of(ip))
            }
            LoggedPeer::Outside(ip, zones) => {
                let peer = FlowPeer::external_client(ip, &zones);
                let is_host = match &peer {
                    FlowPeer::Client(client) => {
                        client.client_name_or_address_for_new_entry() == InboundSource::Host
                    }
                    FlowPeer::Destination(_) => false,
                };
                let name = if is_host { InboundSource::Host.to_string() } else { ip.to_string() };
                (peer, name)
            }
            LoggedPeer::Destination { address, names, is_nearby } => {
                let to = OutboundPeer { address, names, is_nearby };
                let name =
                    to.dns_names_or_address_for_new_entries().first().map(ToString::to_string);
                (FlowPeer::Destination(to), name.unwrap_or_default())
            }
        };

        let client_ip = match flow.peer {
            LoggedPeer::Member(ip) => Some(ip),
            _ => None,
        };
        AttributedDeniedFlow {
            host,
            flow,
            owner: attachments.find_by_address(tenant, flow.container_ip),
            owner_name: name_of(flow.container_ip),
            peer,
            peer_name,
            client: client_ip.and_then(|ip| attachments.find_by_address(tenant, ip)),
            is_client_removed: client_ip
                .is_some_and(|ip| attachments.name_by_address(tenant, ip).is_none()),
            probe_packets: 0,
        }
    }
}
