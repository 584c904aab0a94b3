//! The noted pairs that the lists still do not allow, with the containers behind their addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::CollectedDenyLogs;
use super::deny_log::{LoggedFlow, LoggedPeer};
use super::tenant_attachments::{
    AccessVerdict, AttachmentWithAccessLists, FlowClientOrDestination,
};
use netpipe_spec::access::{InboundSource, OutboundPeer, TrafficProtocolPort};
use netpipe_spec::{Target, TenantName};

pub(super) struct DeniedFlowWithContainers<'s> {
    pub host: &'s str,
    pub pair: &'s LoggedFlow,
    /// The container whose list has noted it, if that still has the address.
    pub owner: Option<&'s AttachmentWithAccessLists>,
    pub owner_name: String,
    pub peer: FlowClientOrDestination,
    pub peer_name: String,
    /// The client, if it is a container of the tenant.
    pub client: Option<&'s AttachmentWithAccessLists>,
    /// Whether the client's address is of the tenant, and no container has it any more.
    pub is_client_gone: bool,
    /// The most packets that `trace` has sent itself.
    pub probes: u64,
}

impl DeniedFlowWithContainers<'_> {
    pub fn verdict(&self) -> AccessVerdict {
        if self.pair.is_watched {
            AccessVerdict::Watched
        } else {
            AccessVerdict::Denied
        }
    }

    pub fn is_only_trace_probes(&self) -> bool {
        self.probes > 0 && self.pair.packets <= self.probes
    }

    /// The addresses of the client and of the destination.
    pub fn source_and_destination(&self) -> (IpAddr, Option<IpAddr>) {
        match &self.peer {
            FlowClientOrDestination::Client(client) => (client.address, Some(self.pair.own)),
            FlowClientOrDestination::Destination(to) => (self.pair.own, to.address),
        }
    }

    pub fn involves_target(&self, target: &Target) -> bool {
        let word = target.to_string();
        let mut members = self.owner.into_iter().chain(self.client);
        members.any(|member| member.matches_target(target))
            || self.owner_name.eq_ignore_ascii_case(&word)
            || self.peer_name.eq_ignore_ascii_case(&word)
    }
}

impl CollectedDenyLogs {
    pub(super) fn still_denied_flows(&self) -> Vec<DeniedFlowWithContainers<'_>> {
        let mut probes: BTreeMap<(&TenantName, IpAddr, IpAddr, TrafficProtocolPort), u64> =
            BTreeMap::new();
        for probe in self.notes.values().flat_map(|notes| &notes.probes) {
            let key = (&probe.tenant, probe.from, probe.to, probe.traffic);
            let sum = probes.entry(key).or_default();
            *sum = sum.saturating_add(probe.packets);
        }
        let mut all = Vec::new();
        for (host, notes) in &self.notes {
            for pair in &notes.pairs {
                let mut seen = self.resolve_flow_names(host, pair);
                let (from, to) = seen.source_and_destination();
                let sent = to.and_then(|to| probes.get(&(&pair.tenant, from, to, pair.traffic)));
                seen.probes = sent.copied().unwrap_or_default();
                let now = seen
                    .owner
                    .map(|it| it.verdict_for(&seen.peer, pair.traffic));
                if now != Some(AccessVerdict::Allowed) {
                    all.push(seen);
                }
            }
        }
        all
    }

    fn resolve_flow_names<'s>(
        &'s self,
        host: &'s str,
        pair: &'s LoggedFlow,
    ) -> DeniedFlowWithContainers<'s> {
        let members = &self.members;
        let tenant = &pair.tenant;
        let name = |ip: IpAddr| members.name_or_address(tenant, ip);
        let (peer, peer_name) = match pair.other.clone() {
            LoggedPeer::Member(ip) => (members.client_by_address(tenant, ip), name(ip)),
            LoggedPeer::Outside(ip, zones) => {
                let peer = FlowClientOrDestination::external_client(ip, &zones);
                let is_host = matches!(&peer, FlowClientOrDestination::Client(it) if it.preferred_source() == InboundSource::Host);
                let name = is_host.then(|| InboundSource::Host.to_string());
                (peer, name.unwrap_or_else(|| ip.to_string()))
            }
            LoggedPeer::Destination {
                address,
                names,
                is_lan,
            } => {
                let to = OutboundPeer {
                    address,
                    names,
                    is_lan,
                };
                let name = to.preferred_destinations().first().map(ToString::to_string);
                (
                    FlowClientOrDestination::Destination(to),
                    name.unwrap_or_default(),
                )
            }
        };
        let inside = match pair.other {
            LoggedPeer::Member(ip) => Some(ip),
            _ => None,
        };
        DeniedFlowWithContainers {
            host,
            pair,
            owner: members.find_by_address(tenant, pair.own),
            owner_name: name(pair.own),
            peer,
            peer_name,
            client: inside.and_then(|ip| members.find_by_address(tenant, ip)),
            is_client_gone: inside.is_some_and(|ip| members.name_by_address(tenant, ip).is_none()),
            probes: 0,
        }
    }
}
