//! The part of `netpipe trace` that follows a connection to a load-balanced service.
//!
//! The router picks a backend at random, so a single probe would prove little. Each healthy backend
//! is therefore traced separately, and the service's own address only if all are reachable. A
//! *frontend* is that address, or a port that the backends publish on a host.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::endpoint::TraceEndpointNetns;
use super::endpoint_lookup::{self, TraceDestination};
use super::host_topology::HostTopology;
use super::published_port::find_dnat_address;
use super::{Blockage, PathWalker, TraceEndpointArg, TraceResult, Tracer, name_lookup};
use crate::service::{BackendView, ServiceView, no_healthy_backend_message};
use netpipe_base::{Error, Result, command};
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{PortProtocol, Target, join_with_commas};
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_tenants::ports::fabric_ports;
use netpipe_tenants::services::desired::Frontend;
use netpipe_tenants::{mesh, services};

/// A ping payload size, in bytes, that fits every MTU.
const SMALL_PING_BYTES: usize = 8;

struct TracedFrontend<'a> {
    topology: &'a HostTopology<'a>,
    from: &'a TraceEndpointNetns,
    service: &'a ServiceView,
    address: IpAddr,
}

#[derive(Clone, Copy)]
struct HostPort<'h> {
    host: &'h str,
    port: u16,
}

enum ProbeOutcome {
    Answered,
    Failed { proof: &'static str },
}

impl Tracer<'_> {
    /// Traces to a service's name or address. Returns an empty list if the destination is not a
    /// service of the source's tenants.
    pub(super) fn trace_service(&self, to: &TraceEndpointArg) -> Result<Vec<TraceResult>> {
        let topology = self.topology;
        let from = self.from;
        if topology.services.all.is_empty() {
            return Ok(Vec::new());
        }

        let addresses = match to {
            TraceEndpointArg::Address(ip) => vec![*ip],
            TraceEndpointArg::Target(Target::Container(name)) => {
                name_lookup::resolve_tenant_addresses(topology, name.as_str(), from)?
            }
            _ => Vec::new(),
        };

        let mut traces = Vec::new();
        for ip in addresses {
            // Another tenant may have a service at the same address, so the tenant on the source's
            // route has to match too.
            let tenant = topology.tenant_on_route_to(from, ip);
            let mut services = topology.services.all.iter();
            let has_address = |service: &&ServiceView| {
                Some(&service.tenant) == tenant && service.addresses.contains(&ip)
            };
            if let Some(service) = services.find(has_address) {
                traces.extend(self.trace_backends(service, ip)?);
            }
        }
        Ok(traces)
    }

    /// Traces to each healthy backend of `service` in the IP family of `service_ip`, the service's
    /// own address. If all are reached, puts the trace to that address first.
    fn trace_backends(
        &self,
        service: &ServiceView,
        service_ip: IpAddr,
    ) -> Result<Vec<TraceResult>> {
        let Self { topology, from, port } = *self;

        let mut traces = Vec::new();
        for backend in service.healthy_backends() {
            let Some(backend_ip) = backend_address_in_family_of(backend, service_ip) else {
                continue;
            };
            topology.ctx.interrupt.fail_if_interrupted()?;
            let mut destination =
                endpoint_lookup::destination_for_address(topology, backend_ip, from)?;
            destination.name.clone_from(&backend.target);
            traces
                .push(self.trace_destination(&TraceEndpointArg::Address(backend_ip), destination)?);
        }

        let has_failed_backend = traces.iter().any(|trace| !trace.reached);
        // Check the service's own address unless a backend has failed. That includes a service
        // without any healthy backend, which `check_service_address` then reports.
        if !has_failed_backend {
            let frontend = TracedFrontend { topology, from, service, address: service_ip };
            let healthy_ips = traces.iter().map(|trace| trace.address).collect();
            let blockage = frontend.check_service_address(&healthy_ips, port)?;
            let no_host_port = None;
            traces.insert(0, frontend.build_trace_result(no_host_port, blockage));
        }
        Ok(tag_first_trace_with_service(traces, service))
    }
}

fn backend_address_in_family_of(backend: &BackendView, ip: IpAddr) -> Option<IpAddr> {
    backend.addresses.iter().copied().find(|address| address.is_ipv4() == ip.is_ipv4())
}

/// Traces to `outer`, a host's address and port, if a service's backends publish that port. Returns
/// an empty list if no service does.
pub(super) fn trace_published_service_port(
    topology: &HostTopology<'_>,
    from: &TraceEndpointNetns,
    outer: SocketAddr,
) -> Result<Vec<TraceResult>> {
    if topology.services.all.is_empty() {
        return Ok(Vec::new());
    }
    let Some(host) = find_host_by_address(topology, from, outer.ip()) else {
        return Ok(Vec::new());
    };

    for service in &topology.services.all {
        let backends: Vec<_> = service
            .backends
            .iter()
            .filter(|backend| is_backend_behind_published_port(backend, &host, outer))
            .collect();
        if !backends.is_empty() {
            let frontend = TracedFrontend { topology, from, service, address: outer.ip() };
            let host_port = HostPort { host: &host, port: outer.port() };
            let traces = frontend.trace_host_port(host_port, &backends)?;
            return Ok(tag_first_trace_with_service(traces, service));
        }
    }
    Ok(Vec::new())
}

/// Returns whether connections to `outer` on `host` may be forwarded to `backend`.
fn is_backend_behind_published_port(backend: &BackendView, host: &str, outer: SocketAddr) -> bool {
    let is_published = backend.ports.iter().any(|mapping| {
        // A port that is not published on every host (`fabric`) leads only to the backends on its
        // host.
        let is_open_on_host = mapping.fabric || backend.host == host;
        mapping.protocol == PortProtocol::Tcp
            && mapping.host_ports().contains(&outer.port())
            && is_open_on_host
    });
    is_published && backend_dnat_address(backend, outer).is_some()
}

/// Returns the name of the host that the source reaches at `ip`. For a container as the source,
/// only this host is considered, because another host's access lists would not see the container's
/// own address.
fn find_host_by_address(
    topology: &HostTopology<'_>,
    from: &TraceEndpointNetns,
    ip: IpAddr,
) -> Option<String> {
    if topology.address_reaches_this_host(from, ip) {
        return Some(topology.ctx.host.clone());
    }
    if topology.ctx.local_fabric_overlay_config().is_none() || !from.is_host {
        return None;
    }

    let FabricHosts(fabric_hosts) = mesh::read_fabric_hosts(topology.ctx).ok()?;
    for (name, (_, tunnel_endpoint)) in fabric_hosts {
        if tunnel_endpoint.address == ip || tunnel_endpoint.addresses.contains(&ip) {
            return Some(name);
        }
    }
    None
}

fn backend_dnat_address(backend: &BackendView, outer: SocketAddr) -> Option<SocketAddr> {
    find_dnat_address(&backend.ports, &backend.addresses, outer)
}

/// Attaches the service's status to the first trace, from which it is taken for the command's
/// result.
fn tag_first_trace_with_service(
    mut traces: Vec<TraceResult>,
    service: &ServiceView,
) -> Vec<TraceResult> {
    if let Some(first) = traces.first_mut() {
        first.service = Some(service.clone());
    }
    traces
}

/// Adds a hint to `error` if the destination's name is a service of a tenant that the source is not
/// in.
pub(super) fn add_other_tenant_hint(
    topology: &HostTopology<'_>,
    from: &TraceEndpointNetns,
    to: &TraceEndpointArg,
    error: Error,
) -> Error {
    let TraceEndpointArg::Target(target) = to else {
        return error;
    };
    let name = target.to_string();
    let mut services = topology.services.all.iter();
    let is_in_source_tenant = |service: &ServiceView| {
        topology.attachments_of(from).any(|record| record.tenant.as_ref() == Some(&service.tenant))
    };
    match services.find(|service| {
        service.name.as_str().eq_ignore_ascii_case(&name) && !is_in_source_tenant(service)
    }) {
        Some(service) => error.with_hint(format!(
            "`{name}` is a service of tenant `{}`, which `{}` is not in: trace from a container \
             of that tenant",
            service.tenant, from.name
        )),
        None => error,
    }
}

impl TracedFrontend<'_> {
    /// Checks the service's own address, given the addresses of the `healthy` backends, all of which have
    /// been reached.
    fn check_service_address(
        &self,
        healthy: &BTreeSet<IpAddr>,
        port: Option<u16>,
    ) -> Result<Option<Blockage>> {
        if healthy.is_empty() {
            let backends =
                self.service.backends.iter().filter(|backend| {
                    backend_address_in_family_of(backend, self.address).is_some()
                });
            let problem = no_healthy_backend_message(backends);
            return self.diagnose_no_healthy_backend(&problem, port).map(Some);
        }
        if let Some(blockage) = self.check_stale_router_backends(healthy) {
            return Ok(Some(blockage));
        }
        self.check_service_address_answers(port)
    }

    /// Traces to a host's port that leads to `backends`. Looks for a port conflict, a lack of healthy
    /// backends, or denying access lists, and otherwise probes the port.
    fn trace_host_port(
        &self,
        host_port: HostPort<'_>,
        backends: &[&BackendView],
    ) -> Result<Vec<TraceResult>> {
        let HostPort { host, port } = host_port;
        let single_trace = |blockage| Ok(vec![self.build_trace_result(Some(host_port), blockage)]);
        let healthy_backends: Vec<_> =
            backends.iter().copied().filter(|backend| backend.is_healthy()).collect();
        let denials: Vec<_> = healthy_backends
            .iter()
            .filter_map(|backend| self.trace_access_list_denial(backend, host_port))
            .collect();

        // Check the causes in the order in which a connection would meet them. A port conflict is
        // checked only if the port is on this host.
        if host == self.topology.ctx.host
            && let Some(blockage) = self.check_host_port_conflict(port)
        {
            return single_trace(Some(blockage));
        }
        if healthy_backends.is_empty() {
            let problem = no_healthy_backend_message(backends.iter().copied());
            return single_trace(Some(self.diagnose_no_healthy_backend(&problem, Some(port))?));
        }
        if !denials.is_empty() {
            return Ok(denials);
        }

        let blockage = match self.probe(Some(port))? {
            ProbeOutcome::Answered => None,
            ProbeOutcome::Failed { proof } => {
                let outer = SocketAddr::new(self.address, port);
                Some(self.diagnose_silent_port(&healthy_backends, outer).with_proof(proof))
            }
        };
        single_trace(blockage)
    }

    fn router_label(&self) -> String {
        format!("router of {}", self.service.tenant)
    }

    fn backend_attachment(&self, backend: &BackendView) -> Option<&AttachmentRecord> {
        let address = *backend.addresses.first()?;
        let attachment =
            self.topology.tenant_attachments.find_by_address(&self.service.tenant, address)?;
        Some(&attachment.record)
    }

    /// Returns a blockage if the router's backends for the service address differ from `healthy`,
    /// as happens when no agent is running.
    fn check_stale_router_backends(&self, healthy: &BTreeSet<IpAddr>) -> Option<Blockage> {
        let mut active_backends =
            services::read_active_backends(self.topology.ctx, &self.service.tenant).ok()?;
        let router_backends =
            active_backends.remove(&Frontend::Address(self.address)).unwrap_or_default();
        let router_backends = BTreeSet::from_iter(router_backends.iter().map(SocketAddr::ip));

        let router_backends_text = if router_backends.is_empty() {
            "no backend".to_owned()
        } else {
            join_with_commas(&router_backends)
        };
        let reason = format!(
            "it sends connections to {router_backends_text}, but the healthy backends are {}",
            join_with_commas(healthy)
        );
        (router_backends != *healthy)
            .then(|| Blockage::new_with_host_repair_hint(self.router_label(), reason))
    }

    /// Returns a blockage if the service's address does not answer, although all its backends do.
    fn check_service_address_answers(&self, port: Option<u16>) -> Result<Option<Blockage>> {
        let ProbeOutcome::Failed { proof } = self.probe(port)? else {
            return Ok(None);
        };

        let reason = "the backends answer at their own addresses, but not at the service address";
        let attachments = self.topology.attachments_of(self.from);
        let drift = self.topology.check_router_and_nat_drift(attachments);
        let blockage = drift
            .unwrap_or_else(|| Blockage::new_with_host_repair_hint(self.router_label(), reason));
        Ok(Some(blockage.with_proof(proof)))
    }

    fn probe(&self, port: Option<u16>) -> Result<ProbeOutcome> {
        let address = self.address;
        let netns = &self.from.netns;
        let proof = if let Some(port) = port {
            match netns
                .run_inside(|| reachability::probe_tcp_port(SocketAddr::new(address, port)))?
            {
                TcpProbeResult::Accepted => return Ok(ProbeOutcome::Answered),
                TcpProbeResult::Refused => "the connection was refused",
                TcpProbeResult::NoReply => "the connection got no response",
            }
        } else {
            if netns.run_inside(|| reachability::answers_ping(address, SMALL_PING_BYTES))? {
                return Ok(ProbeOutcome::Answered);
            }
            "the pings were not answered"
        };
        Ok(ProbeOutcome::Failed { proof })
    }

    /// Returns the blockage for a service without a healthy backend. If its address answers anyway,
    /// the router is out of date, and the hint is a repair.
    fn diagnose_no_healthy_backend(&self, problem: &str, port: Option<u16>) -> Result<Blockage> {
        let reason = format!("service `{}` has {problem}", self.service.name);
        let hint = if self.service.backends.is_empty() {
            "start a container of the service".to_owned()
        } else {
            self.service.format_service_show_command()
        };

        let blockage = Blockage::new(self.router_label(), reason, hint).with_hint_marked_final();
        Ok(match self.probe(port)? {
            ProbeOutcome::Failed { proof } => blockage.with_proof(proof),
            ProbeOutcome::Answered => Blockage::new_with_host_repair_hint(
                blockage.at,
                format!("{}, but its address still answers", blockage.why),
            ),
        })
    }

    /// Returns a blockage if a port that the service publishes on every host is used by something
    /// else on this host.
    fn check_host_port_conflict(&self, port: u16) -> Option<Blockage> {
        let ctx = self.topology.ctx;
        let mut conflicts = fabric_ports::find_ports_taken_on_this_host(ctx).ok()?.into_iter();
        // Skip a conflict with `is_open`: the service had that port first and keeps it.
        let conflict = conflicts.find(|conflict| {
            conflict.protocol == PortProtocol::Tcp && conflict.port == port && !conflict.is_open
        })?;

        let name = &self.service.name;
        let owner = conflict.holder;
        let reason = format!(
            "port {port} does not lead to service `{name}` here: it is already in use by \
                 {owner}"
        );
        Some(
            Blockage::new(&ctx.host, reason, "free the port, or use another host")
                .with_hint_marked_final(),
        )
    }

    /// Returns the trace to a backend behind a host's port, if an access list denies the
    /// connection.
    fn trace_access_list_denial(
        &self,
        backend: &BackendView,
        host_port: HostPort<'_>,
    ) -> Option<TraceResult> {
        let port = host_port.port;
        let inner = backend_dnat_address(backend, SocketAddr::new(self.address, port))?;
        let destination = self.to_destination();
        let walker = self.new_walker(&destination);
        let published = Some((self.backend_attachment(backend)?, inner));
        let dns_name = None;
        let access_lists = walker.find_access_lists_on_path(published, dns_name, Some(port));

        let denial = access_lists.blockage_of_first_denying_list()?;
        let has_passed = false;
        Some(TraceResult {
            to: backend.target.clone(),
            access: access_lists.find_allow_entry_needed_for_traffic(has_passed),
            ..self.build_trace_result(Some(host_port), Some(denial))
        })
    }

    fn new_walker<'w>(&'w self, destination: &'w TraceDestination) -> PathWalker<'w> {
        // The destination is a service's address or published port, which no single container has.
        let is_address_only = true;
        PathWalker::new(self.topology, self.from, destination, is_address_only)
    }

    /// Explains a published port that does not respond, by probing each local backend from this
    /// host's router.
    fn diagnose_silent_port(&self, healthy: &[&BackendView], outer: SocketAddr) -> Blockage {
        let ctx = self.topology.ctx;
        for backend in healthy.iter().filter(|backend| backend.host == ctx.host) {
            let router = self
                .backend_attachment(backend)
                .and_then(|record| TraceEndpointNetns::open_tenant_router(ctx, record).ok()?);
            let Some((router, inner)) = router.zip(backend_dnat_address(backend, outer)) else {
                continue;
            };
            let outcome = router.netns.run_inside(|| reachability::probe_tcp_port(inner));
            if matches!(outcome, Ok(TcpProbeResult::Refused)) {
                let reason = format!("nothing listens on port {} of {}", inner.port(), inner.ip());
                let hint = format!(
                    "see what listens there: {}",
                    command!("netpipe exec", backend.target, "-- ss -ltn")
                );
                return Blockage::new(&backend.target, reason, hint).with_hint_marked_final();
            }
        }

        // No local backend has refused the connection. The hint names the backends' own port, which
        // is the one to try from inside the tenant.
        let inner = healthy.iter().find_map(|backend| backend_dnat_address(backend, outer));
        let name = &self.service.name;
        let port = inner.unwrap_or(outer).port();
        let reason = format!("service `{name}` has healthy backends, but {outer} does not respond");
        let hint = format!(
            "try each backend from a container of the tenant: {}",
            command!("netpipe trace CONTAINER", format!("{name}:{port}"))
        );

        let drift = self.topology.check_router_and_nat_drift(
            healthy.iter().filter_map(|backend| self.backend_attachment(backend)),
        );
        drift.unwrap_or_else(|| {
            Blockage::new(self.router_label(), reason, hint).with_hint_marked_final()
        })
    }

    /// Describes the frontend as a destination, which has no namespace or attachment of its own.
    fn to_destination(&self) -> TraceDestination {
        TraceDestination {
            name: format!("service {}", self.service.name),
            address: self.address,
            netns: None,
            remote_attachment: None,
        }
    }

    /// Builds the trace to this frontend. `published` is the host and its port, or `None` for the
    /// service's own address.
    fn build_trace_result(
        &self,
        published: Option<HostPort<'_>>,
        blockage: Option<Blockage>,
    ) -> TraceResult {
        let from = self.from;
        let destination = self.to_destination();
        let mut walker = self.new_walker(&destination);
        let egress = from.look_up_route(self.address, None, self.topology).ok();
        let source = egress.as_ref().and_then(|egress| egress.source);

        if let Some(egress) = &egress {
            walker.append_source_hop_to_trace(egress);
        }
        if let Some(HostPort { host, port }) = published {
            walker.add_hop(host, "", format!("port {port} is published: NAT to the router"));
        }

        // If the packets stop at the host's port, they never reach the router, so the router's hop
        // is left out.
        let is_blocked_at_host = published
            .zip(blockage.as_ref())
            .is_some_and(|(published, blockage)| blockage.at == published.host);
        if !is_blocked_at_host {
            let detail = format!("{}, {}", destination.name, self.service.format_healthy_count());
            walker.add_hop(&self.router_label(), "", detail);
        }
        walker.into_trace(&destination, source, blockage)
    }
}
