//! Traces the path from one container, host or address to another, and finds where it is blocked.
//!
//! First, a `PathWalker` follows the kernel's configuration hop by hop without sending anything,
//! which may already predict a `Blockage`. Then probes test the prediction. The submodules add the
//! steps of the walk to `PathWalker`. Start reading at `trace_and_probe_path`.

mod access_lists;
mod blockage_report;
mod bridged;
mod dns_client;
mod drop_counters;
mod endpoint;
mod endpoint_lookup;
mod fabric_segment;
mod firewall_check;
mod host_routing;
mod host_topology;
mod isolation;
mod name_lookup;
mod nat_hint;
mod own_address;
mod port_security;
mod probing;
mod published_port;
mod route_lookup;
mod service;
mod tenant_exit;
mod tenant_router;
mod tunnels;
mod walk;

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::Serialize;

use crate::tunnels::probe::TunnelProber;
use access_lists::AccessListsOnPath;
use endpoint::{EgressRoute, TraceEndpointNetns};
use host_topology::HostTopology;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, TargetArg};
use netpipe_sys::firewall::SimulatedFlow;

pub use access_lists::MissingAccessEntry;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TraceEndpointArg {
    Host,
    Target(Target),
    Address(IpAddr),
}

impl FromStr for TraceEndpointArg {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(Self::Address(ip));
        }
        match text.parse()? {
            TargetArg::HostWord | TargetArg::Exact(Target::Host) => Ok(Self::Host),
            TargetArg::Exact(target) => Ok(Self::Target(target)),
        }
    }
}

#[derive(Debug, Serialize)]
pub struct TraceResult {
    pub from: String,
    pub to: String,
    /// The destination's host, or `None` if the destination is outside the known hosts and
    /// containers.
    pub host: Option<String>,
    /// The source address of the packets, or `None` if the trace found no route.
    pub source: Option<IpAddr>,
    pub address: IpAddr,
    pub reached: bool,
    #[serde(rename = "way")]
    pub hops: Vec<TraceHop>,
    #[serde(rename = "stop", skip_serializing_if = "Option::is_none")]
    pub blockage: Option<Blockage>,
    /// The access list that has no entry for the connection, if there is such a list on the path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access: Option<MissingAccessEntry>,
    /// Facts about access lists and NAT that the probes do not show.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<crate::service::ServiceView>,
    /// The traces to the destination's other addresses, or to the service's other backends.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<Self>,
}

#[derive(Debug, Clone, Serialize)]
pub struct TraceHop {
    /// Where the hop is: the name of a container, a router or a host.
    pub at: String,
    pub link: String,
    pub detail: String,
}

/// Where and why packets stop.
#[derive(Debug, Clone, Serialize)]
pub struct Blockage {
    /// Where packets stop: the name of a container, a router or a host.
    pub at: String,
    pub why: String,
    /// The measurement that confirms the cause, if one was needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
    /// A command that fixes the blockage.
    pub hint: String,
    /// Whether `hint` must be kept. Otherwise it is replaced by a repair command if an endpoint's
    /// attachment differs from its record.
    #[serde(skip)]
    keeps_own_hint: bool,
    /// Whether this explanation takes precedence over one derived from a firewall rule's drop
    /// counter. This is set for more specific causes, such as a default-deny firewall or a blocked
    /// tunnel port.
    #[serde(skip)]
    is_certain: bool,
    /// Whether a network with `--nat` would remove the blockage, if the destination is outside.
    #[serde(skip)]
    may_need_nat: bool,
}

impl Blockage {
    fn new(at: impl Into<String>, reason: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            at: at.into(),
            why: reason.into(),
            proof: None,
            hint: hint.into(),
            keeps_own_hint: false,
            is_certain: false,
            may_need_nat: false,
        }
    }

    fn with_may_need_nat_flag(self) -> Self {
        Self { may_need_nat: true, ..self }
    }

    /// Creates a blockage for a router or NAT setup that differs from the records. Its hint, a
    /// repair of the whole host, is final.
    fn new_with_host_repair_hint(at: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::new(at, reason, "netpipe check --repair").with_hint_marked_final()
    }

    fn with_hint_marked_final(self) -> Self {
        Self { keeps_own_hint: true, ..self }
    }

    fn with_proof(self, proof: impl Into<String>) -> Self {
        Self { proof: Some(proof.into()), ..self }
    }
}

fn describe_missing_reply(ip: IpAddr) -> String {
    let protocol = if ip.is_ipv4() { "ARP" } else { "NDP" };
    format!("no {protocol} reply from {ip}")
}

/// Follows one path hop by hop, and collects the hops and facts found so far.
struct PathWalker<'a> {
    // The first group of fields describes the trace, and does not change.
    ctx: &'a Context,
    topology: &'a HostTopology<'a>,
    from: &'a TraceEndpointNetns,
    /// The destination, if it is on this host.
    to: Option<&'a TraceEndpointNetns>,
    /// The destination's attachment, if it is on another host.
    remote_attachment: Option<&'a AttachmentRecord>,
    /// Whether the destination was given as an address, so that any machine may answer for it.
    is_address_only: bool,
    address: IpAddr,

    // The walk fills in the remaining fields.
    hops: Vec<TraceHop>,
    /// The traffic as the host's firewall sees it. `None` if the path does not pass that firewall.
    flow: Option<SimulatedFlow>,
    /// The host's outgoing route, if the host forwards the packets to another machine.
    host_egress: Option<EgressRoute>,
    /// The blockage to report if ARP or neighbour discovery for the next hop gets no reply.
    if_unanswered: Option<Blockage>,
    /// The tunnels that the path may take.
    tunnel_probers: Vec<TunnelProber<'a>>,
    /// The last tenant router on the path.
    router: Option<TraceEndpointNetns>,
    /// Whether the router answers ARP for all of the source's neighbours (proxy ARP), so that an
    /// ARP reply proves nothing.
    is_proxied: bool,
    /// Whether the path is blocked by design, as between tenants.
    is_blocked_by_design: bool,
    /// Whether the access lists on the path let pings pass.
    may_ping: bool,
}

impl<'a> PathWalker<'a> {
    fn new(
        topology: &'a HostTopology<'a>,
        from: &'a TraceEndpointNetns,
        destination: &'a endpoint_lookup::TraceDestination,
        is_address_only: bool,
    ) -> Self {
        Self {
            ctx: topology.ctx,
            topology,
            from,
            to: destination.netns.as_ref(),
            remote_attachment: destination.remote_attachment.as_ref(),
            is_address_only,
            address: destination.address,
            hops: Vec::new(),
            flow: None,
            host_egress: None,
            if_unanswered: None,
            tunnel_probers: Vec::new(),
            router: None,
            is_proxied: false,
            is_blocked_by_design: false,
            may_ping: true,
        }
    }

    /// Turns the finished walk into a result. The caller fills in the fields about access lists and
    /// services.
    fn into_trace(
        self,
        destination: &endpoint_lookup::TraceDestination,
        source: Option<IpAddr>,
        blockage: Option<Blockage>,
    ) -> TraceResult {
        TraceResult {
            from: self.from.name.clone(),
            to: destination.name.clone(),
            host: match (&destination.remote_attachment, &destination.netns) {
                (Some(remote), _) => Some(remote.owner.host.clone()),
                (None, local_netns) => local_netns.as_ref().map(|_| self.ctx.host.clone()),
            },
            source,
            address: destination.address,
            reached: blockage.is_none(),
            hops: self.hops,
            blockage,
            access: None,
            notes: Vec::new(),
            service: None,
            others: Vec::new(),
        }
    }

    /// Returns the network namespaces on the path: those of the source, the local destination and
    /// the tenant's router. A host that only forwards the packets is not included.
    fn namespaces_on_path(&self) -> impl Iterator<Item = &TraceEndpointNetns> {
        [Some(self.from), self.to, self.router.as_ref()].into_iter().flatten()
    }

    /// Returns the name in `to` if the destination is not on this host. Such a name may be a DNS
    /// name, which an outbound access list can match.
    fn destination_dns_name<'t>(&self, to: &'t TraceEndpointArg) -> Option<&'t str> {
        match to {
            TraceEndpointArg::Target(Target::Container(name)) if self.to.is_none() => {
                Some(name.as_str())
            }
            _ => None,
        }
    }

    fn append_source_hop_to_trace(&mut self, egress: &EgressRoute) {
        let source = egress.source.map_or_default(|ip| ip.to_string());
        self.add_hop(&self.from.name, &egress.link.name, source);
    }

    fn add_hop(&mut self, at: &str, link: &str, detail: impl Into<String>) {
        self.hops.push(TraceHop {
            at: at.to_owned(),
            link: link.to_owned(),
            detail: detail.into(),
        });
    }
}

/// Traces the path to every address of `to`. Returns the first trace that fails, or else the first
/// trace, with the remaining traces in `others`. The result's `reached` is therefore true only if
/// all addresses were reached.
pub fn trace_and_probe_path(
    ctx: &Context,
    from: &TraceEndpointArg,
    to: &TraceEndpointArg,
    port: Option<u16>,
) -> Result<TraceResult> {
    let topology = HostTopology::read(ctx)?;
    let from = endpoint_lookup::resolve_and_open_source_netns(&topology, from)?;
    let tracer = Tracer { topology: &topology, from: &from, port };

    // `trace_service` returns no traces if the destination is not a service.
    let mut traces = tracer.trace_service(to)?;
    if traces.is_empty() {
        traces = tracer.trace_each_address(to)?;
    }

    // Report the service only once, in the top-level result.
    let service = traces.iter().find_map(|trace| trace.service.clone());
    for trace in &mut traces {
        trace.service = None;
    }

    // The failed traces come first, so that the top-level result shows a failure if there is one.
    traces.sort_by_key(|trace| trace.reached);
    let mut traces = traces.into_iter();
    let mut main_trace =
        traces.next().ok_or_else(|| Error::not_found("the destination has no address"))?;

    // Packets reach every address, but the user's program connects by name, so the source must also
    // be able to resolve that name.
    if let TraceEndpointArg::Target(target) = to
        && main_trace.reached
    {
        main_trace.blockage = name_lookup::check_source_can_resolve(&topology, target, &from)?;
        main_trace.reached = main_trace.blockage.is_none();
    }
    Ok(TraceResult { service, others: traces.collect(), ..main_trace })
}

/// The parameters that all traces of one command share.
struct Tracer<'a> {
    topology: &'a HostTopology<'a>,
    from: &'a TraceEndpointNetns,
    port: Option<u16>,
}

impl Tracer<'_> {
    fn trace_each_address(&self, to: &TraceEndpointArg) -> Result<Vec<TraceResult>> {
        let Self { topology, from, port } = *self;
        let destinations = endpoint_lookup::resolve_destinations(topology, to, from)
            .map_err(|error| service::add_other_tenant_hint(topology, from, to, error))?;

        let mut results = Vec::new();
        for mut destination in destinations {
            topology.ctx.interrupt.fail_if_interrupted()?;
            let Some(port) = port else {
                results.push(self.trace_destination(to, destination)?);
                continue;
            };
            // For the destination `host`, the port decides which of the host's addresses is worth
            // tracing.
            if *to == TraceEndpointArg::Host {
                destination.address =
                    topology.choose_host_ip_for_published_port(from, destination.address, port);
            }
            results.extend(self.trace_to_port(to, destination, port)?);
        }
        Ok(results)
    }

    /// Traces to `port` of one address of the destination, or to wherever that port is forwarded.
    fn trace_to_port(
        &self,
        to: &TraceEndpointArg,
        destination: endpoint_lookup::TraceDestination,
        port: u16,
    ) -> Result<Vec<TraceResult>> {
        let Self { topology, from, .. } = *self;
        let socket_address = SocketAddr::new(destination.address, port);

        // A router may forward a port of its gateway address to this host.
        if let Some(host_address) =
            topology.find_host_ip_forwarded_from_gateway(from, socket_address)?
        {
            let host = endpoint_lookup::destination_for_address(topology, host_address, from)?;
            let mut trace = self.trace_destination(to, host)?;
            trace.notes.push(format!(
                "the router forwards {socket_address} to this host's address {host_address}"
            ));
            return Ok(vec![trace]);
        }

        // A published port may lead to a service, whose backends are then traced instead.
        let service_traces = service::trace_published_service_port(topology, from, socket_address)?;
        if !service_traces.is_empty() {
            return Ok(service_traces);
        }
        Ok(vec![self.trace_destination(to, destination)?])
    }

    fn trace_destination(
        &self,
        to: &TraceEndpointArg,
        mut destination: endpoint_lookup::TraceDestination,
    ) -> Result<TraceResult> {
        let Self { topology, from, port } = *self;

        // A port of this host may be published by a container, which is then the real destination.
        let is_host = destination.netns.as_ref().is_some_and(|netns| netns.is_host);
        let published_port = match port {
            Some(port) if is_host => {
                topology.find_published_port(from, SocketAddr::new(destination.address, port))
            }
            _ => None,
        };
        if let Some(published_port) = &published_port {
            destination.name = published_port.record.owner.target.to_string();
        }
        let is_address_only = matches!(to, TraceEndpointArg::Address(_));
        let mut walker = PathWalker::new(topology, from, &destination, is_address_only);

        // Find what blocks the path by design: separate tenants or networks, or else access lists.
        // A published port is reachable from other networks too.
        let isolation = walker.check_tenant_isolation(&destination.name, port);
        let isolation = isolation
            .or_else(|| walker.diagnose_two_networks_with_same_subnet(&destination.name))
            .filter(|_| published_port.is_none());
        // Between separated endpoints, the packets never get as far as an access list.
        let access_lists = if isolation.is_some() {
            AccessListsOnPath::default()
        } else {
            let container_port = published_port.as_ref().map(|port| (port.record, port.inner));
            let dns_name = walker.destination_dns_name(to);
            walker.find_access_lists_on_path(container_port, dns_name, port)
        };

        let source_route = from.look_up_route(destination.address, walker.to, topology);
        let (source, blockage) = if let Some(published_port) = &published_port {
            walker.trace_published_port(
                published_port,
                access_lists.blockage_of_first_denying_list(),
            )?
        } else if isolation.is_some() {
            (None, isolation)
        } else {
            walker.trace_route(source_route, &access_lists, port)?
        };

        access_lists.append_to_probe_log(topology);
        let blockage = blockage.map(|blockage| {
            walker.refine_blockage_hint_and_trim_hops(blockage, &destination.name, &access_lists)
        });
        let is_reached = blockage.is_none();
        Ok(TraceResult {
            access: access_lists.find_allow_entry_needed_for_traffic(is_reached),
            notes: access_lists.explanatory_notes(topology.ctx, is_reached),
            ..walker.into_trace(&destination, source, blockage)
        })
    }
}
