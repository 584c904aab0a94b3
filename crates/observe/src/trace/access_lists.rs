//! Finds the access lists on a path, and what they do with the traced connection and with its probes.

use std::net::{IpAddr, SocketAddr};

use serde::Serialize;

use super::endpoint::TraceEndpointNetns;
use super::host_topology::HostTopology;
use super::published_port::attachment_dnat_address;
use super::{Blockage, PathWalker, dns_client};
use crate::access::AccessVerdict;
use crate::access::probe_log::{self, SentTraceProbe};
use crate::access::tenant_attachments::{
    AttachmentWithAccessLists, ExternalClientZone, FlowClientOrDestination,
};
use netpipe_base::unix_now_secs;
use netpipe_context::Context;
use netpipe_dns::lookup_report;
use netpipe_host::dns::server::is_dns_enabled_on_host;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::{
    IMAGE_LABEL_NARROWS_HINT, OutboundPeer, PortRange, TrafficProtocolPort,
};
use netpipe_spec::{AccessLists, DnsAlias, PortProtocol, escape_and_truncate, join_with_commas};
use netpipe_sys::reachability;
use netpipe_tenants::access::desired::{
    AccessDirection, HOST_LOOPBACK_SNAT_ADDRESS, HostLanAddresses,
};
use netpipe_tenants::{access, mesh};

/// The most packets of a probe that passes, in both directions: a connection that is greeted and closed at once.
const MAX_TCP_PROBE_PACKETS: u64 = 8;

/// A list that has no entry for the traced connection.
#[derive(Debug, Serialize)]
pub struct MissingAccessEntry {
    pub list: AccessDirection,
    /// The container or service that has the list.
    pub of: String,
    pub host: String,
    pub state: AccessVerdict,
    /// The entry that would allow the connection.
    pub entry: String,
}

/// A container whose list judges the connection, with the ends and the traffic as that list sees them.
struct AccessListCheck<'a> {
    member: &'a AttachmentWithAccessLists,
    peer: FlowClientOrDestination,
    ends: (IpAddr, IpAddr),
    traffic: TrafficProtocolPort,
}

impl AccessListCheck<'_> {
    fn verdict(&self) -> AccessVerdict {
        self.member.verdict_for(&self.peer, self.traffic)
    }

    fn describe_list(&self) -> String {
        let member = self.member;
        let direction = self.peer.direction();
        let record = &member.record;
        let inbound = member.inbound.clone();
        let outbound = member.outbound.clone();
        let own = record.own_access_lists().text_by_direction();
        let now = AccessLists { inbound, outbound }.text_by_direction();
        let (is_own, is_in_force) = match direction {
            AccessDirection::In => (record.inbound.is_some(), own[0] == now[0]),
            AccessDirection::Out => (record.outbound.is_some(), own[1] == now[1]),
        };
        let default = match record.network.as_ref().filter(|_| !is_in_force) {
            Some(_) if is_own => Some(format!(" ({IMAGE_LABEL_NARROWS_HINT})")),
            network => network.map(|name| format!(" (the default of network `{name}`)")),
        };
        format!(
            "the list `{}` of `{}` on host `{}`{}",
            direction.as_str(),
            member.label,
            escape_and_truncate(member.host()),
            default.unwrap_or_default()
        )
    }

    fn describe_peer(&self) -> String {
        match &self.peer {
            FlowClientOrDestination::Client(client) => {
                format!("from `{}`", client.preferred_source())
            }
            FlowClientOrDestination::Destination(to) => {
                format!("to `{}`", join_with_commas(to.preferred_destinations()))
            }
        }
    }

    fn missing_entry_message(&self) -> String {
        let what = match self.traffic {
            TrafficProtocolPort::Ping => "pings".to_owned(),
            port => format!("port {port}"),
        };
        let list = self.describe_list();
        let other = self.describe_peer();
        format!("{list} has no entry for {what} {other}")
    }

    /// The ports of the entries for the other end; none if an entry has all ports.
    fn ports_allowed_for_peer(&self) -> Option<Vec<PortRange>> {
        match &self.peer {
            FlowClientOrDestination::Client(client) => {
                let entries = self.member.inbound.as_ref()?.entries_for_client(client);
                let each = entries.map(|it| (!it.ports.is_empty()).then(|| it.ports.clone()));
                Some(each.collect::<Option<Vec<_>>>()?.concat())
            }
            FlowClientOrDestination::Destination(to) => {
                let entries = self.member.outbound.as_ref()?.entries_for_destination(to);
                entries.map(|entry| entry.ports).collect()
            }
        }
    }

    /// With DNS names, the kernel allows addresses that the records do not show.
    fn has_dns_names(&self) -> bool {
        let mut domains = self.member.outbound.iter().flat_map(|list| list.domains());
        self.peer.direction() == AccessDirection::Out && domains.next().is_some()
    }

    /// The facts that the outcome of the probes does not show.
    fn explanatory_note(&self, has_passed: bool) -> Option<String> {
        let list = self.describe_list();
        let other = self.describe_peer();
        let is_named =
            matches!(&self.peer, FlowClientOrDestination::Destination(to) if !to.names.is_empty());
        let ports = self
            .ports_allowed_for_peer()
            .filter(|ports| !ports.is_empty());
        match self.verdict() {
            AccessVerdict::Watched => Some(format!(
                "{}, and only `watch` lets that pass; the entry would be `{}`",
                self.missing_entry_message(),
                self.peer.format_allow_entry(self.traffic)
            )),
            AccessVerdict::Denied if has_passed && !self.has_dns_names() => Some(format!(
                "{}, but the packets have passed; on that host, run: netpipe check --repair",
                self.missing_entry_message()
            )),
            _ if self.traffic == TrafficProtocolPort::Ping => ports.map(|ports| {
                let ports = join_with_commas(ports);
                format!("only pings were sent; {list} has only these ports {other}: {ports}")
            }),
            AccessVerdict::Allowed if is_named => {
                let is_refused = self
                    .member
                    .verdict_for(&self.peer, TrafficProtocolPort::Lookup)
                    == AccessVerdict::Denied;
                is_refused.then(|| format!("{list} allows the address, but not the name"))
            }
            _ => None,
        }
    }

    /// The probes that the list notes. A denied path gets only one kind of them.
    fn probe_log_entries(&self, is_denied: bool) -> Vec<SentTraceProbe> {
        let pings = (!is_denied && self.traffic != TrafficProtocolPort::Ping)
            .then_some(TrafficProtocolPort::Ping);
        let probe = |traffic: TrafficProtocolPort| {
            let packets = match (self.member.verdict_for(&self.peer, traffic), traffic) {
                (AccessVerdict::Allowed, _) => return None,
                (AccessVerdict::Watched, TrafficProtocolPort::Ping) => {
                    2 * reachability::ECHO_ATTEMPTS
                }
                (AccessVerdict::Watched, _) => MAX_TCP_PROBE_PACKETS,
                (AccessVerdict::Denied, TrafficProtocolPort::Ping) => reachability::ECHO_ATTEMPTS,
                // The router refuses an outbound connection at once.
                (AccessVerdict::Denied, _) if self.peer.direction() == AccessDirection::Out => 1,
                (AccessVerdict::Denied, _) => reachability::TCP_PROBE_SYN_COUNT,
            };
            Some(SentTraceProbe {
                tenant: self.member.tenant.clone(),
                from: self.ends.0,
                to: self.ends.1,
                traffic,
                packets,
                at: unix_now_secs(),
            })
        };
        let all = [self.traffic].into_iter().chain(pings);
        all.filter_map(probe).collect()
    }
}

/// The lists of a path in their order. There are two if it leaves a tenant and enters a published port.
#[derive(Default)]
pub(super) struct AccessListsOnPath<'a>(Vec<AccessListCheck<'a>>);

impl<'a> AccessListsOnPath<'a> {
    fn first_with_verdict(&self, state: AccessVerdict) -> Option<&AccessListCheck<'a>> {
        self.0.iter().find(|gate| gate.verdict() == state)
    }

    pub fn first_denial(&self) -> Option<Blockage> {
        let gate = self.first_with_verdict(AccessVerdict::Denied)?;
        let entry = gate.peer.format_allow_entry(gate.traffic);
        let hint = format!("to allow that, add this entry to the list: {entry}");
        let at = format!("router of {}", gate.member.tenant);
        Some(Blockage::new(at, gate.missing_entry_message(), hint).without_drift_repair_hint())
    }

    /// Whether pings can test the path. An entry of `out` with a port allows none.
    pub fn allow_pings(&self) -> bool {
        let denies = |gate: &AccessListCheck<'_>| {
            gate.member
                .verdict_for(&gate.peer, TrafficProtocolPort::Ping)
                == AccessVerdict::Denied
        };
        !self.0.iter().any(denies)
    }

    /// The list that has stopped the connection, or else one that would without `watch`.
    pub fn find_missing_entry(&self, has_passed: bool) -> Option<MissingAccessEntry> {
        let denying = self
            .first_with_verdict(AccessVerdict::Denied)
            .filter(|_| !has_passed);
        let gate = denying.or_else(|| self.first_with_verdict(AccessVerdict::Watched))?;
        Some(MissingAccessEntry {
            list: gate.peer.direction(),
            of: gate.member.label.clone(),
            host: gate.member.host().to_owned(),
            state: gate.verdict(),
            entry: gate.peer.format_allow_entry(gate.traffic),
        })
    }

    pub fn explanatory_notes(&self, ctx: &Context, has_passed: bool) -> Vec<String> {
        let mut all = Vec::from_iter(
            self.0
                .iter()
                .filter_map(|gate| gate.explanatory_note(has_passed)),
        );
        if !has_passed
            && self.0.iter().any(AccessListCheck::has_dns_names)
            && !is_dns_enabled_on_host(ctx)
        {
            all.push(
                "netpipe's DNS is off, so the DNS names in a list `out` allow no address".into(),
            );
        }
        all
    }

    /// Writes down the probes, so that `denied` tells them from the containers' own traffic.
    pub fn append_to_probe_log(&self, topology: &HostTopology<'_>) {
        let mut all = Vec::new();
        let is_denied = self.first_with_verdict(AccessVerdict::Denied).is_some();
        for gate in &self.0 {
            all.extend(gate.probe_log_entries(is_denied));
            if gate.verdict() == AccessVerdict::Denied {
                break;
            }
        }
        probe_log::append_sent_trace_probes(topology.ctx, all);
    }
}

impl<'a> PathWalker<'a> {
    /// `published` is the attachment and the address behind a port of this host, and `name` the DNS name that was
    /// traced.
    pub(super) fn find_access_lists_on_path(
        &self,
        published: Option<(&AttachmentRecord, SocketAddr)>,
        name: Option<&str>,
        port: Option<u16>,
    ) -> AccessListsOnPath<'a> {
        let wiring = self.wiring;
        let ip = self.address;
        let members = &wiring.members;
        if members.tenants_with_access_lists().is_empty() {
            return AccessListsOnPath::default();
        }
        let leaving = self.from.look_up_route(ip, self.to, wiring).ok();
        let Some((leaving, source)) = leaving.and_then(|it| it.source.map(|ip| (it, ip))) else {
            return AccessListsOnPath::default();
        };
        let traffic = port.map_or(TrafficProtocolPort::Ping, |port| {
            TrafficProtocolPort::Port(PortProtocol::Tcp, port)
        });
        let gate = |member: &'a AttachmentWithAccessLists, peer| AccessListCheck {
            member,
            peer,
            ends: (source, ip),
            traffic,
        };
        let mut gates = Vec::new();
        let lan = access::read_host_lan_addresses_by_netlink().unwrap_or_default();
        if let Some(tenant) = self
            .source_attachment_via_router(&leaving)
            .map(|own| own.tenant)
        {
            if wiring.served.find_by_address(tenant, ip).is_some() {
                let holder = members.find_by_address(tenant, ip).filter(|_| source != ip);
                gates.extend(holder.map(|it| gate(it, members.client_by_address(tenant, source))));
                return AccessListsOnPath(gates);
            }
            let looked_up = || {
                let mut links =
                    lookup_report::query_resolved_and_refused_names(&self.ctx.state_dir)
                        .into_iter();
                let own = links.find(|it| it.tenant == *tenant && it.clients.contains(&source));
                let names = own.and_then(|mut link| link.resolved.remove(&ip));
                Vec::from_iter(names.unwrap_or_default())
            };
            let to = FlowClientOrDestination::Destination(OutboundPeer {
                address: Some(ip),
                names: name
                    .and_then(normalize_dns_name)
                    .map_or_else(looked_up, |name| vec![name]),
                is_lan: lan.contains(ip),
            });
            gates.extend(
                members
                    .find_by_address(tenant, source)
                    .map(|it| gate(it, to)),
            );
        }
        gates.extend(match published {
            Some((record, inner)) => self.find_list_behind_local_port(record, source, inner, &lan),
            None => port.and_then(|port| self.find_list_behind_remote_port(port)),
        });
        AccessListsOnPath(gates)
    }

    fn find_list_behind_local_port(
        &self,
        record: &AttachmentRecord,
        source: IpAddr,
        inner: SocketAddr,
        lan: &HostLanAddresses,
    ) -> Option<AccessListCheck<'a>> {
        let wiring = self.wiring;
        let client = if !self.from.is_host {
            // The host masquerades its containers as its own end of the uplink.
            let [own, _] = names::uplink_address_pair(
                wiring.managed_network_of(record)?.router?,
                inner.is_ipv6(),
            );
            own.ip()
        } else if source.is_loopback() {
            HOST_LOOPBACK_SNAT_ADDRESS.into()
        } else {
            source
        };
        let member = wiring
            .members
            .find_by_address(record.tenant.as_ref()?, inner.ip())?;
        Some(build_published_port_check(member, client, inner, lan))
    }

    /// The list behind a port that another host of the fabric publishes. That host sees this host as the client.
    fn find_list_behind_remote_port(&self, port: u16) -> Option<AccessListCheck<'a>> {
        let wiring = self.wiring;
        let ip = self.address;
        self.ctx.fabric_overlay()?;
        let mut hosts = mesh::read_fabric_hosts(self.ctx).ok()?.0.into_iter();
        let (host, (_, vtep)) = hosts.find(|(name, (_, vtep))| {
            *name != self.ctx.host && (vtep.address == ip || vtep.addresses.contains(&ip))
        })?;
        let client = wiring.host.look_up_route(ip, None, wiring).ok()?.source?;
        let mut members = wiring.members.all.iter().filter(|it| it.host() == host);
        let outer = SocketAddr::new(ip, port);
        let (member, inner) =
            members.find_map(|it| Some((it, attachment_dnat_address(&it.record, outer)?)))?;
        Some(build_published_port_check(
            member,
            client,
            inner,
            &HostLanAddresses::new(vtep.subnets),
        ))
    }
}

fn build_published_port_check<'a>(
    member: &'a AttachmentWithAccessLists,
    client: IpAddr,
    inner: SocketAddr,
    lan: &HostLanAddresses,
) -> AccessListCheck<'a> {
    AccessListCheck {
        member,
        peer: FlowClientOrDestination::external_client(
            client,
            &ExternalClientZone::all_containing(lan, client),
        ),
        ends: (client, inner.ip()),
        traffic: TrafficProtocolPort::Port(PortProtocol::Tcp, inner.port()),
    }
}

/// A name as a list `out` has it.
fn normalize_dns_name(name: &str) -> Option<DnsAlias> {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    name.parse().ok().filter(|_| name.contains('.'))
}

/// Resolves a name that the source's list `out` names as the source itself would, because only the agent's answer
/// opens its addresses. The result is empty for other names.
pub(super) fn resolve_listed_name_via_tenant_dns(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Vec<IpAddr> {
    let server = |name: &DnsAlias| {
        topology.attachments_of(from).find_map(|record| {
            let spec = &topology.managed_network_of(record)?.spec;
            let list = record.effective_outbound_list(spec)?;
            let mut domains = list.domains();
            let is_listed = domains.any(|domain| domain.matches_name(name.as_str()));
            let own = record.static_and_leased_addresses().first()?.ip();
            let mut gateways = spec.gateways.iter().copied();
            let gateway = gateways.find(|ip| ip.is_ipv4() == own.is_ipv4())?;
            is_listed.then_some(gateway)
        })
    };
    let Some((server, name)) = normalize_dns_name(name).and_then(|it| Some((server(&it)?, it)))
    else {
        return Vec::new();
    };
    dns_client::resolve_name_in_source_netns(from, &[server], name.as_str()).unwrap_or_default()
}
