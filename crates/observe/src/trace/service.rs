//! Traces a connection to a service: to the service's address, or to a port of a host that the
//! service's backends publish.
//!
//! The router picks a backend at random, so one probe proves little. For a service's address, each
//! healthy backend is therefore traced separately, and the address itself is probed only if all
//! backends are reachable. A frontend is an address at which a client reaches the service.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::endpoint::TraceEndpointNetns;
use super::endpoint_lookup::{self, TraceDestination};
use super::host_topology::HostTopology;
use super::published_port::find_dnat_address;
use super::{Blockage, PathWalker, TraceEndpointArg, TraceResult, Tracer, name_lookup};
use crate::service::{BackendView, ServiceView, no_healthy_backend_message};
use netpipe_base::{Error, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{PortProtocol, Target, join_with_commas};
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_tenants::ports::fabric_ports;
use netpipe_tenants::services::desired::Frontend;
use netpipe_tenants::{mesh, services};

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

    /// Traces to each healthy backend of `service` in the family of `ip`. If all are reached, puts
    /// the trace to the service's address `ip` first.
    fn trace_backends(&self, service: &ServiceView, ip: IpAddr) -> Result<Vec<TraceResult>> {
        let Self {
            topology,
            from,
            port,
        } = *self;
        let address_of = |backend: &BackendView| {
            backend
                .addresses
                .iter()
                .copied()
                .find(|address| address.is_ipv4() == ip.is_ipv4())
        };

        let mut traces = Vec::new();
        for (backend, address) in service
            .healthy_backends()
            .filter_map(|backend| Some((backend, address_of(backend)?)))
        {
            topology.ctx.interrupt.fail_if_interrupted()?;
            let mut destination =
                endpoint_lookup::destination_for_address(topology, address, from)?;
            destination.name.clone_from(&backend.target);
            traces.push(self.trace_destination(&TraceEndpointArg::Address(address), destination)?);
        }

        if traces.iter().all(|trace| trace.reached) {
            let frontend = TracedFrontend {
                topology,
                from,
                service,
                address: ip,
            };
            let blockage = if traces.is_empty() {
                let backends = service
                    .backends
                    .iter()
                    .filter(|backend| address_of(backend).is_some());
                Some(
                    frontend
                        .diagnose_no_healthy_backend(&no_healthy_backend_message(backends), port)?,
                )
            } else if let Some(blockage) = frontend
                .check_stale_router_backends(&traces.iter().map(|trace| trace.address).collect())
            {
                Some(blockage)
            } else {
                frontend.check_reachability(port)?
            };
            traces.insert(0, frontend.build_trace_result(None, blockage));
        }
        Ok(tag_first_trace_with_service(traces, service))
    }
}

/// Traces to a port that a service's backends publish. Returns an empty list if no service
/// publishes `outer`.
pub(super) fn trace_published_service_port(
    topology: &HostTopology<'_>,
    from: &TraceEndpointNetns,
    outer: SocketAddr,
) -> Result<Vec<TraceResult>> {
    let local_host = topology.ctx.host.as_str();
    let ip = outer.ip();
    let port = outer.port();
    if topology.services.all.is_empty() {
        return Ok(Vec::new());
    }
    let Some(host) = find_host_by_address(topology, from, ip) else {
        return Ok(Vec::new());
    };

    // A port that is not published on every host leads only to the backends on that host.
    let publishes = |backend: &&BackendView| {
        let is_published = backend.ports.iter().any(|mapping| {
            mapping.protocol == PortProtocol::Tcp
                && mapping.host_ports().contains(&port)
                && (mapping.fabric || backend.host == host)
        });
        is_published && backend_dnat_address(backend, outer).is_some()
    };
    let mut services = topology.services.all.iter();
    let Some(service) =
        services.find(|service| service.backends.iter().any(|backend| publishes(&backend)))
    else {
        return Ok(Vec::new());
    };

    // Look for a port conflict, a lack of healthy backends, or a denying access list. Otherwise
    // probe the port.
    let frontend = TracedFrontend {
        topology,
        from,
        service,
        address: ip,
    };
    let backends = Vec::from_iter(service.backends.iter().filter(publishes));
    let healthy = Vec::from_iter(
        backends
            .iter()
            .copied()
            .filter(|backend| backend.is_healthy()),
    );
    let denied = Vec::from_iter(
        healthy
            .iter()
            .filter_map(|backend| frontend.trace_access_list_denial(backend, &host, port)),
    );

    let blockage = if host == local_host
        && let Some(blockage) = frontend.check_host_port_conflict(port)
    {
        Some(blockage)
    } else if healthy.is_empty() {
        Some(
            frontend
                .diagnose_no_healthy_backend(&no_healthy_backend_message(backends), Some(port))?,
        )
    } else if !denied.is_empty() {
        return Ok(tag_first_trace_with_service(denied, service));
    } else {
        let failure = frontend.probe_reachability(Some(port))?.err();
        failure.map(|proof| {
            frontend
                .diagnose_silent_port(&healthy, outer)
                .with_proof(proof)
        })
    };

    let trace = frontend.build_trace_result(Some((&host, port)), blockage);
    Ok(tag_first_trace_with_service(vec![trace], service))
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
    if topology.ctx.fabric_overlay().is_none() || !from.is_host {
        return None;
    }

    let fabric_hosts = mesh::read_fabric_hosts(topology.ctx).ok()?.0;
    fabric_hosts
        .into_iter()
        .find(|(_, (_, vtep))| vtep.address == ip || vtep.addresses.contains(&ip))
        .map(|(name, _)| name)
}

fn backend_dnat_address(backend: &BackendView, outer: SocketAddr) -> Option<SocketAddr> {
    find_dnat_address(&backend.ports, &backend.addresses, outer)
}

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
        topology
            .attachments_of(from)
            .any(|record| record.tenant.as_ref() == Some(&service.tenant))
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

/// An address at which a source reaches a service.
struct TracedFrontend<'a> {
    topology: &'a HostTopology<'a>,
    from: &'a TraceEndpointNetns,
    service: &'a ServiceView,
    address: IpAddr,
}

impl TracedFrontend<'_> {
    fn router_label(&self) -> String {
        format!("router of {}", self.service.tenant)
    }

    fn backend_attachment(&self, backend: &BackendView) -> Option<&AttachmentRecord> {
        let address = *backend.addresses.first()?;
        let attachment = self
            .topology
            .tenant_attachments
            .find_by_address(&self.service.tenant, address)?;
        Some(&attachment.record)
    }

    /// Returns a blockage if the router's backends for the service address differ from `healthy`,
    /// as happens when no agent is running.
    fn check_stale_router_backends(&self, healthy: &BTreeSet<IpAddr>) -> Option<Blockage> {
        let mut active_backends =
            services::read_active_backends(self.topology.ctx, &self.service.tenant).ok()?;
        let router_backends = active_backends
            .remove(&Frontend::Address(self.address))
            .unwrap_or_default();
        let router_backends = BTreeSet::from_iter(router_backends.iter().map(SocketAddr::ip));

        let text = if router_backends.is_empty() {
            "no backend".to_owned()
        } else {
            join_with_commas(&router_backends)
        };
        let reason = format!(
            "it sends connections to {text}, but the healthy backends are {}",
            join_with_commas(healthy)
        );
        (router_backends != *healthy)
            .then(|| Blockage::with_repair_hint(self.router_label(), reason))
    }

    /// Returns a blockage if the service's address does not answer, although all its backends do.
    fn check_reachability(&self, port: Option<u16>) -> Result<Option<Blockage>> {
        let Err(proof) = self.probe_reachability(port)? else {
            return Ok(None);
        };

        let reason = "the backends answer at their own addresses, but not at the service address";
        let attachments = self.topology.attachments_of(self.from);
        let drift = self.topology.check_router_and_nat_drift(attachments);
        let blockage =
            drift.unwrap_or_else(|| Blockage::with_repair_hint(self.router_label(), reason));
        Ok(Some(blockage.with_proof(proof)))
    }

    /// Probes the service's address with a TCP connection, or with pings if there is no port. The
    /// inner error describes the evidence of a failure.
    fn probe_reachability(&self, port: Option<u16>) -> Result<Result<(), &'static str>> {
        let address = self.address;
        let Some(port) = port else {
            let is_answered = self
                .from
                .netns
                .run_inside(|| reachability::answers_ping(address, 8))?;
            return Ok(is_answered
                .then_some(())
                .ok_or("the pings were not answered"));
        };

        let to = SocketAddr::new(address, port);
        let outcome = self
            .from
            .netns
            .run_inside(|| reachability::probe_tcp_port(to))?;
        Ok(match outcome {
            TcpProbeResult::Accepted => Ok(()),
            TcpProbeResult::Refused => Err("the connection was refused"),
            TcpProbeResult::NoReply => Err("the connection got no response"),
        })
    }

    fn diagnose_no_healthy_backend(&self, problem: &str, port: Option<u16>) -> Result<Blockage> {
        let reason = format!("service `{}` has {problem}", self.service.name);
        let hint = if self.service.backends.is_empty() {
            "start a container of the service".to_owned()
        } else {
            self.service.show_command_hint()
        };

        let blockage = Blockage::new(self.router_label(), reason, hint).without_drift_repair_hint();
        Ok(match self.probe_reachability(port)? {
            Err(proof) => blockage.with_proof(proof),
            Ok(()) => Blockage::with_repair_hint(
                blockage.at,
                format!("{}, but its address still answers", blockage.why),
            ),
        })
    }

    /// Returns a blockage if a port that the service publishes on every host is used by something
    /// else on this host.
    fn check_host_port_conflict(&self, port: u16) -> Option<Blockage> {
        let ctx = self.topology.ctx;
        let mut conflicts = fabric_ports::find_ports_taken_on_this_host(ctx)
            .ok()?
            .into_iter();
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
                .without_drift_repair_hint(),
        )
    }

    /// Returns the trace to a backend behind a host's port, if an access list denies the
    /// connection.
    fn trace_access_list_denial(
        &self,
        backend: &BackendView,
        host: &str,
        port: u16,
    ) -> Option<TraceResult> {
        let inner = backend_dnat_address(backend, SocketAddr::new(self.address, port))?;
        let destination = self.to_destination();
        let walker = PathWalker::new(self.topology, self.from, &destination, true);
        let access_lists = walker.find_access_lists_on_path(
            Some((self.backend_attachment(backend)?, inner)),
            None,
            Some(port),
        );
        Some(TraceResult {
            to: backend.target.clone(),
            access: access_lists.find_missing_entry(false),
            ..self.build_trace_result(Some((host, port)), Some(access_lists.first_denial()?))
        })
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
            let outcome = router
                .netns
                .run_inside(|| reachability::probe_tcp_port(inner));
            if matches!(outcome, Ok(TcpProbeResult::Refused)) {
                let reason = format!("nothing listens on port {} of {}", inner.port(), inner.ip());
                let hint = format!(
                    "see what listens there: netpipe exec {} -- ss -ltn",
                    backend.target
                );
                return Blockage::new(&backend.target, reason, hint).without_drift_repair_hint();
            }
        }

        let inner = healthy
            .iter()
            .find_map(|backend| backend_dnat_address(backend, outer));
        let name = &self.service.name;
        let port = inner.unwrap_or(outer).port();
        let reason = format!("service `{name}` has healthy backends, but {outer} does not respond");
        let hint = format!(
            "try each backend from a container of the tenant: netpipe trace CONTAINER {name}:{port}"
        );

        let drift = self.topology.check_router_and_nat_drift(
            healthy
                .iter()
                .filter_map(|backend| self.backend_attachment(backend)),
        );
        drift.unwrap_or_else(|| {
            Blockage::new(self.router_label(), reason, hint).without_drift_repair_hint()
        })
    }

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
        published: Option<(&str, u16)>,
        blockage: Option<Blockage>,
    ) -> TraceResult {
        let from = self.from;
        let destination = self.to_destination();
        let mut walker = PathWalker::new(self.topology, from, &destination, true);
        let egress = from.look_up_route(self.address, None, self.topology).ok();
        let source = egress.as_ref().and_then(|egress| egress.source);

        if let Some(egress) = &egress {
            walker.add_first_hop(egress);
        }
        if let Some((host, port)) = published {
            walker.add_hop(
                host,
                "",
                format!("port {port} is published: NAT to the router"),
            );
        }

        let is_blocked_at_host = published
            .zip(blockage.as_ref())
            .is_some_and(|((host, _), blockage)| blockage.at == host);
        if !is_blocked_at_host {
            let detail = format!(
                "{}, {}",
                destination.name,
                self.service.format_healthy_count()
            );
            walker.add_hop(&self.router_label(), "", detail);
        }
        walker.into_trace(&destination, source, blockage)
    }
}
