//! The part of `netpipe trace` that finds the access lists on a path, and works out their verdicts
//! from the records. The verdicts also decide which probes make sense, because a list can allow a
//! TCP port but no pings.
//!
//! A published port leads from the host's *outer* address to the container's *inner* one.

use std::net::{IpAddr, SocketAddr};

use serde::Serialize;

use super::endpoint::TraceEndpointNetns;
use super::host_topology::HostTopology;
use super::published_port::attachment_dnat_address;
use super::{Blockage, PathWalker, dns_client};
use crate::access::AccessVerdict;
use crate::access::probe_log::{self, SentTraceProbe};
use crate::access::tenant_attachments::{AttachmentAccessProfile, ExternalClientZone, FlowPeer};
use netpipe_base::unix_now_secs;
use netpipe_context::Context;
use netpipe_dns::lookup_report;
use netpipe_host::dns::server::is_dns_enabled_on_host;
use netpipe_plan::router::names;
use netpipe_registry::fabric::{FabricHosts, VtepRecord};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::{
    IMAGE_LABEL_NARROWS_HINT, OutboundPeer, PortRange, TrafficProtocolPort,
};
use netpipe_spec::{
    AccessLists, DnsAlias, PortProtocol, TenantName, escape_and_truncate, join_with_commas,
};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::reachability;
use netpipe_tenants::access::desired::{
    AccessDirection, HOST_LOOPBACK_SNAT_ADDRESS, HostLanAddresses,
};
use netpipe_tenants::{access, mesh};

/// An upper bound of the packets, in both directions, of a successful TCP probe. The probe
/// connects, receives a greeting, and closes the connection at once.
const MAX_TCP_PROBE_PACKETS: u64 = 8;

/// An access list that has no entry for the traced connection.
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

impl<'a> PathWalker<'a> {
    /// Finds the access lists that apply to the path. `published` is the attachment and address
    /// behind a published port of this host, and `dns_name` is the traced DNS name.
    pub(super) fn find_access_lists_on_path(
        &self,
        published: Option<(&AttachmentRecord, SocketAddr)>,
        dns_name: Option<&str>,
        port: Option<u16>,
    ) -> AccessListsOnPath<'a> {
        let topology = self.topology;
        let destination_ip = self.address;
        let attachments = &topology.tenant_attachments;
        if attachments.tenants_with_access_lists().is_empty() {
            return AccessListsOnPath::default();
        }

        // Without a route or a source address, no packet is sent, so no list can be in the way.
        let Ok(egress) = self.from.look_up_route(destination_ip, self.to, topology) else {
            return AccessListsOnPath::default();
        };
        let Some(source_ip) = egress.source else {
            return AccessListsOnPath::default();
        };

        let traffic = port.map_or(TrafficProtocolPort::Ping, |port| {
            TrafficProtocolPort::Port(PortProtocol::Tcp, port)
        });
        let new_check = |attachment: &'a AttachmentAccessProfile, peer| AccessListCheck {
            attachment,
            peer,
            source: source_ip,
            destination: destination_ip,
            traffic,
        };

        let mut checks = Vec::new();
        let lan_addresses = access::read_host_lan_addresses_by_netlink().unwrap_or_default();
        if let Some(source_attachment) = self.source_attachment_via_router(&egress) {
            let tenant = source_attachment.tenant;

            // Within a tenant, only the destination's inbound list applies.
            if topology.managed_networks.find_by_address(tenant, destination_ip).is_some() {
                // A container's traffic to its own address passes no list, and neither does traffic
                // to an address that no container has.
                if source_ip != destination_ip
                    && let Some(destination) = attachments.find_by_address(tenant, destination_ip)
                {
                    checks.push(new_check(
                        destination,
                        attachments.build_inbound_client_from_ip(tenant, source_ip),
                    ));
                }
                return AccessListsOnPath { checks };
            }

            // Traffic that leaves the tenant passes the source's outbound list.
            let peer = OutboundPeer {
                address: Some(destination_ip),
                names: self.list_destination_names(dns_name, tenant, source_ip),
                is_nearby: lan_addresses.is_nearby(destination_ip),
            };
            if let Some(attachment) = attachments.find_by_address(tenant, source_ip) {
                checks.push(new_check(attachment, FlowPeer::Destination(peer)));
            }
        }

        if let Some((record, inner)) = published {
            checks.extend(self.find_acl_behind_local_published_port(
                record,
                source_ip,
                inner,
                &lan_addresses,
            ));
        } else if let Some(port) = port {
            checks.extend(self.find_acl_behind_remote_published_port(port));
        }
        AccessListsOnPath { checks }
    }

    /// Returns the names by which an outbound list can match the destination: the traced `dns_name`, or
    /// else the names that the container with the address `source` has resolved to the destination.
    fn list_destination_names(
        &self,
        dns_name: Option<&str>,
        tenant: &TenantName,
        source: IpAddr,
    ) -> Vec<DnsAlias> {
        if let Some(name) = dns_name.and_then(normalize_dns_name) {
            return vec![name];
        }
        for mut lookups in lookup_report::query_client_lookup_reports(&self.ctx.state_dir) {
            if lookups.tenant == *tenant && lookups.clients.contains(&source) {
                return Vec::from_iter(lookups.resolved.remove(&self.address).unwrap_or_default());
            }
        }
        Vec::new()
    }

    /// Finds the inbound list behind a published port of this host. `inner` is the container's
    /// address and port.
    fn find_acl_behind_local_published_port(
        &self,
        record: &AttachmentRecord,
        source: IpAddr,
        inner: SocketAddr,
        lan: &HostLanAddresses,
    ) -> Option<AccessListCheck<'a>> {
        let topology = self.topology;
        let client = if !self.from.is_host {
            // The host masquerades connections from its containers, so the access list sees the
            // address of the host's end of the tenant's uplink as the client.
            let [uplink_address, _] = names::uplink_address_pair(
                topology.managed_network_of(record)?.tenant_number?,
                IpFamily::from_ip(inner.ip()),
            );
            uplink_address.ip()
        } else if source.is_loopback() {
            // The host itself connects from a loopback address, which is replaced by a fixed
            // address on the way to the container.
            HOST_LOOPBACK_SNAT_ADDRESS.into()
        } else {
            source
        };

        let attachment =
            topology.tenant_attachments.find_by_address(record.tenant.as_ref()?, inner.ip())?;
        Some(build_acl_query_for_published_port(attachment, client, inner, lan))
    }

    /// Finds the access list behind a port that another host of the fabric publishes. The other
    /// host sees this host as the client.
    fn find_acl_behind_remote_published_port(&self, port: u16) -> Option<AccessListCheck<'a>> {
        let topology = self.topology;
        let destination_ip = self.address;
        let (host, tunnel_endpoint) = self.find_other_fabric_host_at_destination()?;
        // The client is the source address of this host's own route to the other host.
        let client = topology.host.look_up_route(destination_ip, None, topology).ok()?.source?;

        let outer = SocketAddr::new(destination_ip, port);
        // What counts as `host` is judged by the other host's addresses.
        for attachment in &topology.tenant_attachments.all {
            if attachment.host() == host
                && let Some(inner) = attachment_dnat_address(&attachment.record, outer)
            {
                let lan = HostLanAddresses::new(tunnel_endpoint.subnets);
                return Some(build_acl_query_for_published_port(attachment, client, inner, &lan));
            }
        }
        None
    }

    fn find_other_fabric_host_at_destination(&self) -> Option<(String, VtepRecord)> {
        let is_in_fabric = self.ctx.local_fabric_overlay_config().is_some();
        if !is_in_fabric {
            return None;
        }

        let FabricHosts(hosts) = mesh::read_fabric_hosts(self.ctx).ok()?;
        for (name, (_, tunnel_endpoint)) in hosts {
            let has_address = tunnel_endpoint.address == self.address
                || tunnel_endpoint.addresses.contains(&self.address);
            if name != self.ctx.host && has_address {
                return Some((name, tunnel_endpoint));
            }
        }
        None
    }
}

/// A container whose access list applies to the connection, with the addresses and traffic as that
/// list sees them.
struct AccessListCheck<'a> {
    attachment: &'a AttachmentAccessProfile,
    peer: FlowPeer,
    source: IpAddr,
    destination: IpAddr,
    traffic: TrafficProtocolPort,
}

impl AccessListCheck<'_> {
    fn verdict(&self) -> AccessVerdict {
        self.attachment.access_list_verdict_for_traffic(&self.peer, self.traffic)
    }

    /// Names the list for messages, and says if it is the network's default or was narrowed by the
    /// image's labels.
    fn format_access_list_name(&self) -> String {
        let attachment = self.attachment;
        let origin = self.format_access_list_origin_remark();
        format!(
            "the list `{}` of `{}` on host `{}`{}",
            self.peer.direction().as_str(),
            attachment.label,
            escape_and_truncate(attachment.host()),
            origin.unwrap_or_default()
        )
    }

    /// Returns a remark if the effective list differs from the container's own list.
    fn format_access_list_origin_remark(&self) -> Option<String> {
        let attachment = self.attachment;
        let name = attachment.record.network.as_ref()?;
        let direction = self.peer.direction();
        let effective_lists = AccessLists {
            inbound: attachment.inbound.clone(),
            outbound: attachment.outbound.clone(),
        };
        if format_access_list_of_direction(&attachment.record.own_access_lists(), direction)
            == format_access_list_of_direction(&effective_lists, direction)
        {
            return None;
        }

        let has_own_list = match direction {
            AccessDirection::In => attachment.record.inbound.is_some(),
            AccessDirection::Out => attachment.record.outbound.is_some(),
        };
        let is_narrowed_in_vlan = attachment.record.router_port.is_none()
            && attachment
                .record
                .own_access_lists()
                .without_lists_from_image_labels()
                .outbound
                .is_some();
        Some(if is_narrowed_in_vlan {
            format!(" (in a VLAN, it only narrows the list of network `{name}`)")
        } else if has_own_list {
            format!(" ({IMAGE_LABEL_NARROWS_HINT})")
        } else {
            format!(" (the default of network `{name}`)")
        })
    }

    fn describe_peer(&self) -> String {
        match &self.peer {
            FlowPeer::Client(client) => {
                format!("from `{}`", client.client_name_or_address_for_new_entry())
            }
            FlowPeer::Destination(to) => {
                format!("to `{}`", join_with_commas(to.dns_names_or_address_for_new_entries()))
            }
        }
    }

    fn missing_entry_message(&self) -> String {
        let traffic = match self.traffic {
            TrafficProtocolPort::Ping => "pings".to_owned(),
            port => format!("port {port}"),
        };
        let list = self.format_access_list_name();
        let peer = self.describe_peer();
        format!("{list} has no entry for {traffic} {peer}")
    }

    /// Returns the ports that the list's entries allow for the peer. Returns `None` if the ports are not
    /// restricted, because there is no list or an entry allows all ports.
    fn ports_allowed_for_peer(&self) -> Option<Vec<PortRange>> {
        let mut ports = Vec::new();
        match &self.peer {
            FlowPeer::Client(client) => {
                for entry in self.attachment.inbound.as_ref()?.entries_for_client(client) {
                    if entry.ports.is_empty() {
                        return None;
                    }
                    ports.extend_from_slice(&entry.ports);
                }
            }
            FlowPeer::Destination(to) => {
                for entry in self.attachment.outbound.as_ref()?.entries_for_destination(to) {
                    // An entry without a port allows all ports, and `?` then returns `None`.
                    ports.push(entry.ports?);
                }
            }
        }
        Some(ports)
    }

    /// Returns whether this is an outbound list with DNS names. For such a list, the kernel also
    /// allows the addresses that the names have resolved to, which the records do not show.
    fn is_outbound_list_with_dns_names(&self) -> bool {
        let mut domains = self.attachment.outbound.iter().flat_map(|list| list.domains());
        self.peer.direction() == AccessDirection::Out && domains.next().is_some()
    }

    /// Returns a note about an effect of the access list that the result of the probes does not
    /// show. `has_passed` says whether the probes reached the destination.
    fn explanatory_note(&self, has_passed: bool) -> Option<String> {
        let verdict = self.verdict();
        if verdict == AccessVerdict::Watched {
            Some(format!(
                "{}, and only `watch` lets that pass; the entry would be `{}`",
                self.missing_entry_message(),
                self.peer.format_allow_entry(self.traffic)
            ))
        // The recorded list denies the traffic, yet the probes passed, so the rules in the kernel
        // are out of date. A list with DNS names may allow addresses that the records do not show.
        } else if verdict == AccessVerdict::Denied
            && has_passed
            && !self.is_outbound_list_with_dns_names()
        {
            Some(format!(
                "{}, but the packets have passed; on that host, run: netpipe check --repair",
                self.missing_entry_message()
            ))
        } else if self.traffic == TrafficProtocolPort::Ping {
            self.note_on_restricted_ports()
        } else if verdict == AccessVerdict::Allowed {
            self.note_on_refused_dns_lookup()
        } else {
            None
        }
    }

    /// Returns a note that the peer may use only some ports, which pings do not show.
    fn note_on_restricted_ports(&self) -> Option<String> {
        let ports = self.ports_allowed_for_peer().filter(|ports| !ports.is_empty())?;
        let ports = join_with_commas(ports);
        let list = self.format_access_list_name();
        let peer = self.describe_peer();
        Some(format!("only pings were sent; {list} has only these ports {peer}: {ports}"))
    }

    fn note_on_refused_dns_lookup(&self) -> Option<String> {
        // The list may allow the connection by its address, and still refuse the DNS lookup of the
        // destination's name.
        let is_named = matches!(&self.peer, FlowPeer::Destination(to) if !to.names.is_empty());
        let lookup_verdict = self
            .attachment
            .access_list_verdict_for_traffic(&self.peer, TrafficProtocolPort::Lookup);
        if !is_named || lookup_verdict != AccessVerdict::Denied {
            return None;
        }
        let list = self.format_access_list_name();
        Some(format!("{list} allows the address, but not the name"))
    }

    /// Returns an entry for each probe that this access list will log, so that `netpipe denied` can
    /// recognise the probes. Pings are included in addition to the traced traffic, unless an access
    /// list denies the path (`is_denied`).
    fn predict_logged_trace_probes(&self, is_denied: bool) -> Vec<SentTraceProbe> {
        let mut probes = vec![self.traffic];
        if !is_denied && self.traffic != TrafficProtocolPort::Ping {
            probes.push(TrafficProtocolPort::Ping);
        }

        let mut entries = Vec::new();
        for traffic in probes {
            if let Some(packets) = self.max_logged_packets_of_probe(traffic) {
                entries.push(SentTraceProbe {
                    tenant: self.attachment.tenant.clone(),
                    from: self.source,
                    to: self.destination,
                    traffic,
                    packets,
                    at: unix_now_secs(),
                });
            }
        }
        entries
    }

    /// Returns how many packets of a probe the list may log, or `None` if it allows the probe.
    fn max_logged_packets_of_probe(&self, traffic: TrafficProtocolPort) -> Option<u64> {
        let is_ping = traffic == TrafficProtocolPort::Ping;
        Some(match self.attachment.access_list_verdict_for_traffic(&self.peer, traffic) {
            AccessVerdict::Allowed => return None,
            // A watched ping is answered, and the replies may be logged too.
            AccessVerdict::Watched if is_ping => 2 * reachability::ECHO_ATTEMPTS,
            AccessVerdict::Watched => MAX_TCP_PROBE_PACKETS,
            AccessVerdict::Denied if is_ping => reachability::ECHO_ATTEMPTS,
            // Only one packet is logged, because the router rejects an outbound connection at once
            // and the client does not retry.
            AccessVerdict::Denied if self.peer.direction() == AccessDirection::Out => 1,
            AccessVerdict::Denied => reachability::TCP_PROBE_SYN_COUNT,
        })
    }
}

fn format_access_list_of_direction(
    lists: &AccessLists,
    direction: AccessDirection,
) -> Option<String> {
    let [(_, inbound), (_, outbound)] = lists.format_access_list_per_direction();
    match direction {
        AccessDirection::In => inbound,
        AccessDirection::Out => outbound,
    }
}

/// The access lists on a path, in order. A path has two lists if it leaves a tenant and enters a
/// published port.
#[derive(Default)]
pub(super) struct AccessListsOnPath<'a> {
    checks: Vec<AccessListCheck<'a>>,
}

impl<'a> AccessListsOnPath<'a> {
    fn first_access_list_with_verdict(&self, state: AccessVerdict) -> Option<&AccessListCheck<'a>> {
        self.checks.iter().find(|check| check.verdict() == state)
    }

    pub fn blockage_of_first_denying_list(&self) -> Option<Blockage> {
        let check = self.first_access_list_with_verdict(AccessVerdict::Denied)?;
        let entry = check.peer.format_allow_entry(check.traffic);
        let hint = format!("to allow that, add this entry to the list: {entry}");
        let at = format!("router of {}", check.attachment.tenant);
        Some(Blockage::new(at, check.missing_entry_message(), hint).with_hint_marked_final())
    }

    /// Returns whether all access lists on the path let pings pass. For example, an outbound entry
    /// that names a port does not allow pings.
    pub fn do_all_lists_allow_pings(&self) -> bool {
        let denies = |check: &AccessListCheck<'_>| {
            check.attachment.access_list_verdict_for_traffic(&check.peer, TrafficProtocolPort::Ping)
                == AccessVerdict::Denied
        };
        !self.checks.iter().any(denies)
    }

    /// Returns the access list entry that would have to be added to allow the connection. The first
    /// list that denied the connection is used, or else the first list that only logged it because
    /// of `watch`. If the probes got through (`has_passed`), only lists with `watch` are
    /// considered.
    pub fn find_allow_entry_needed_for_traffic(
        &self,
        has_passed: bool,
    ) -> Option<MissingAccessEntry> {
        let denying = if has_passed {
            None
        } else {
            self.first_access_list_with_verdict(AccessVerdict::Denied)
        };
        let check =
            denying.or_else(|| self.first_access_list_with_verdict(AccessVerdict::Watched))?;
        Some(MissingAccessEntry {
            list: check.peer.direction(),
            of: check.attachment.label.clone(),
            host: check.attachment.host().to_owned(),
            state: check.verdict(),
            entry: check.peer.format_allow_entry(check.traffic),
        })
    }

    pub fn explanatory_notes(&self, ctx: &Context, has_passed: bool) -> Vec<String> {
        let mut notes = Vec::from_iter(
            self.checks.iter().filter_map(|check| check.explanatory_note(has_passed)),
        );
        if !has_passed
            && self.checks.iter().any(AccessListCheck::is_outbound_list_with_dns_names)
            && !is_dns_enabled_on_host(ctx)
        {
            notes.push(
                "netpipe's DNS is off, so the DNS names in a list `out` allow no address".into(),
            );
        }
        notes
    }

    /// Logs the probes, so that `netpipe denied` can distinguish them from the containers' own
    /// traffic.
    pub fn append_to_probe_log(&self, topology: &HostTopology<'_>) {
        let mut probes = Vec::new();
        let is_denied = self.first_access_list_with_verdict(AccessVerdict::Denied).is_some();
        for check in &self.checks {
            probes.extend(check.predict_logged_trace_probes(is_denied));
            // The lists behind a denial never see the probes.
            if check.verdict() == AccessVerdict::Denied {
                break;
            }
        }
        probe_log::append_sent_trace_probes(topology.ctx, probes);
    }
}

/// Describes a connection from the outside address `client` through a published port, as the list
/// of the container at `inner` sees it.
fn build_acl_query_for_published_port<'a>(
    attachment: &'a AttachmentAccessProfile,
    client: IpAddr,
    inner: SocketAddr,
    lan: &HostLanAddresses,
) -> AccessListCheck<'a> {
    AccessListCheck {
        attachment,
        peer: FlowPeer::external_client(
            client,
            &ExternalClientZone::zones_containing_client_ip(lan, client),
        ),
        source: client,
        destination: inner.ip(),
        traffic: TrafficProtocolPort::Port(PortProtocol::Tcp, inner.port()),
    }
}

/// Normalises a DNS name to the form used in outbound lists. Returns `None` for a name without a
/// dot.
fn normalize_dns_name(name: &str) -> Option<DnsAlias> {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    name.parse().ok().filter(|_| name.contains('.'))
}

/// Resolves a name from the source's outbound list through the tenant's DNS server, as the source
/// would: only a lookup at that server opens the name's addresses in the firewall. Returns an empty
/// list if the name is not in the outbound list, or the lookup fails.
pub(super) fn resolve_allowed_name_via_tenant_dns(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Vec<IpAddr> {
    // The DNS server is at the gateway of the source's network. Take the first attachment whose
    // outbound list has the name, and its gateway of the same IP family.
    let find_server = |name: &DnsAlias| {
        topology.attachments_of(from).find_map(|record| {
            let spec = &topology.managed_network_of(record)?.spec;
            let list = record.effective_outbound_list(spec)?;
            let mut domains = list.domains();
            let is_listed = domains.any(|domain| domain.matches_name(name.as_str()));
            let source_ip = record.static_and_leased_addresses().first()?.ip();
            let mut gateways = spec.gateways.iter().copied();
            let gateway = gateways.find(|ip| ip.is_ipv4() == source_ip.is_ipv4())?;
            is_listed.then_some(gateway)
        })
    };

    let Some(name) = normalize_dns_name(name) else {
        return Vec::new();
    };
    let Some(server) = find_server(&name) else {
        return Vec::new();
    };
    dns_client::resolve_name_in_source_netns(from, &[server], name.as_str()).unwrap_or_default()
}
