//! Traces a connection to a service: to its address, or to a port of a host that its backends publish.
//!
//! The router picks a backend at random, so one probe proves little. Each healthy backend is therefore examined by
//! itself, and the service's own address is tried only when all of them pass.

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
    /// The traces to a service's name or address; none if the destination is no service of the source's tenants.
    pub(super) fn trace_service(&self, to: &TraceEndpointArg) -> Result<Vec<TraceResult>> {
        let wiring = self.wiring;
        let from = self.from;
        if wiring.services.all.is_empty() {
            return Ok(Vec::new());
        }
        let addresses = match to {
            TraceEndpointArg::Address(ip) => vec![*ip],
            TraceEndpointArg::Target(Target::Container(name)) => {
                name_lookup::resolve_tenant_addresses(wiring, name.as_str(), from)?
            }
            _ => Vec::new(),
        };
        let mut all = Vec::new();
        for ip in addresses {
            let tenant = wiring.tenant_on_route_to(from, ip);
            let mut services = wiring.services.all.iter();
            let is_its =
                |one: &&ServiceView| Some(&one.tenant) == tenant && one.addresses.contains(&ip);
            if let Some(service) = services.find(is_its) {
                all.extend(self.trace_backends(service, ip)?);
            }
        }
        Ok(all)
    }

    fn trace_backends(&self, service: &ServiceView, ip: IpAddr) -> Result<Vec<TraceResult>> {
        let Self { wiring, from, port } = *self;
        let of_family = |one: &BackendView| {
            let mut own = one.addresses.iter().copied();
            own.find(|own| own.is_ipv4() == ip.is_ipv4())
        };
        let mut all = Vec::new();
        for (backend, own) in service
            .healthy_backends()
            .filter_map(|it| Some((it, of_family(it)?)))
        {
            wiring.ctx.interrupt.fail_if_interrupted()?;
            let mut found = endpoint_lookup::destination_for_address(wiring, own, from)?;
            found.name.clone_from(&backend.target);
            all.push(self.trace_destination(&TraceEndpointArg::Address(own), found)?);
        }
        if all.iter().all(|one| one.reached) {
            let front = TracedFrontend {
                wiring,
                from,
                service,
                address: ip,
            };
            let stop = if all.is_empty() {
                let backends = service.backends.iter().filter(|it| of_family(it).is_some());
                Some(
                    front
                        .diagnose_no_healthy_backend(&no_healthy_backend_message(backends), port)?,
                )
            } else if let Some(stop) =
                front.check_stale_router_backends(&all.iter().map(|one| one.address).collect())
            {
                Some(stop)
            } else {
                let why =
                    "the backends answer at their own addresses, but not at the service address";
                front.probe_reachability(port)?.err().map(|proof| {
                    let drift = wiring.check_router_and_nat_drift(wiring.attachments_of(from));
                    let stop = drift
                        .unwrap_or_else(|| Blockage::with_repair_hint(front.router_label(), why));
                    stop.with_proof(proof)
                })
            };
            all.insert(0, front.build_trace_result(None, stop));
        }
        Ok(tag_first_trace_with_service(all, service))
    }
}

/// The traces to a port that the backends of a service publish; none if it is no such port.
pub(super) fn trace_published_service_port(
    topology: &HostTopology<'_>,
    from: &TraceEndpointNetns,
    outer: SocketAddr,
) -> Result<Vec<TraceResult>> {
    let here = topology.ctx.host.as_str();
    let ip = outer.ip();
    let port = outer.port();
    if topology.services.all.is_empty() {
        return Ok(Vec::new());
    }
    let Some(host) = find_host_by_address(topology, from, ip) else {
        return Ok(Vec::new());
    };
    // A port that is not on every host leads only to the backends of its own host.
    let publishes = |one: &&BackendView| {
        let mut ports = one
            .ports
            .iter()
            .filter(|it| it.protocol == PortProtocol::Tcp);
        let is_there =
            ports.any(|it| it.host_ports().contains(&port) && (it.fabric || one.host == host));
        is_there && backend_dnat_address(one, outer).is_some()
    };
    let mut services = topology.services.all.iter();
    let Some(service) = services.find(|it| it.backends.iter().any(|one| publishes(&one))) else {
        return Ok(Vec::new());
    };
    let front = TracedFrontend {
        wiring: topology,
        from,
        service,
        address: ip,
    };
    let backends = Vec::from_iter(service.backends.iter().filter(publishes));
    let healthy = Vec::from_iter(backends.iter().copied().filter(|one| one.is_healthy()));
    let denied = Vec::from_iter(
        healthy
            .iter()
            .filter_map(|it| front.trace_access_list_denial(it, &host, port)),
    );
    let stop = if let Some(stop) = (host == here)
        .then(|| front.check_host_port_conflict(port))
        .flatten()
    {
        Some(stop)
    } else if healthy.is_empty() {
        Some(front.diagnose_no_healthy_backend(&no_healthy_backend_message(backends), Some(port))?)
    } else if !denied.is_empty() {
        return Ok(tag_first_trace_with_service(denied, service));
    } else {
        let failed = front.probe_reachability(Some(port))?.err();
        failed.map(|proof| {
            front
                .diagnose_silent_port(&healthy, outer)
                .with_proof(proof)
        })
    };
    let trace = front.build_trace_result(Some((&host, port)), stop);
    Ok(tag_first_trace_with_service(vec![trace], service))
}

/// The host that the source means by an address. Other hosts count only from this host itself, because their lists
/// see no other source's own address.
fn find_host_by_address(
    topology: &HostTopology<'_>,
    from: &TraceEndpointNetns,
    ip: IpAddr,
) -> Option<String> {
    if topology.address_reaches_this_host(from, ip) {
        return Some(topology.ctx.host.clone());
    }
    topology.ctx.fabric_overlay().filter(|_| from.is_host)?;
    let mut hosts = mesh::read_fabric_hosts(topology.ctx).ok()?.0.into_iter();
    let found = hosts.find(|(_, (_, vtep))| vtep.address == ip || vtep.addresses.contains(&ip));
    found.map(|(name, _)| name)
}

fn backend_dnat_address(backend: &BackendView, outer: SocketAddr) -> Option<SocketAddr> {
    find_dnat_address(&backend.ports, &backend.addresses, outer)
}

fn tag_first_trace_with_service(
    mut all: Vec<TraceResult>,
    service: &ServiceView,
) -> Vec<TraceResult> {
    if let Some(first) = all.first_mut() {
        first.service = Some(service.clone());
    }
    all
}

/// Explains a name that was not found by the service of a tenant that the source is not in.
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
    let is_in = |one: &ServiceView| {
        topology
            .attachments_of(from)
            .any(|it| it.tenant.as_ref() == Some(&one.tenant))
    };
    match services.find(|one| one.name.as_str().eq_ignore_ascii_case(&name) && !is_in(one)) {
        Some(service) => error.with_hint(format!(
            "`{name}` is a service of tenant `{}`, which `{}` is not in: trace from a container of that tenant",
            service.tenant, from.name
        )),
        None => error,
    }
}

/// An address at which a source reaches a service.
struct TracedFrontend<'a> {
    wiring: &'a HostTopology<'a>,
    from: &'a TraceEndpointNetns,
    service: &'a ServiceView,
    address: IpAddr,
}

impl TracedFrontend<'_> {
    fn router_label(&self) -> String {
        format!("router of {}", self.service.tenant)
    }

    fn backend_attachment(&self, backend: &BackendView) -> Option<&AttachmentRecord> {
        let members = &self.wiring.members;
        Some(
            &members
                .find_by_address(&self.service.tenant, *backend.addresses.first()?)?
                .record,
        )
    }

    /// The stop at a router whose backends for the service address are not these, as without an agent.
    fn check_stale_router_backends(&self, healthy: &BTreeSet<IpAddr>) -> Option<Blockage> {
        let mut all = services::read_active_backends(self.wiring.ctx, &self.service.tenant).ok()?;
        let used = all
            .remove(&Frontend::Address(self.address))
            .unwrap_or_default();
        let used = BTreeSet::from_iter(used.iter().map(SocketAddr::ip));
        let text = if used.is_empty() {
            "no backend".to_owned()
        } else {
            join_with_commas(&used)
        };
        let why = format!(
            "it sends connections to {text}, but the healthy backends are {}",
            join_with_commas(healthy)
        );
        (used != *healthy).then(|| Blockage::with_repair_hint(self.router_label(), why))
    }

    /// Tries a connection, or a ping without a port. The inner error is the proof of a failure.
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
        Ok(
            match self
                .from
                .netns
                .run_inside(|| reachability::probe_tcp_port(to))?
            {
                TcpProbeResult::Accepted => Ok(()),
                TcpProbeResult::Refused => Err("the connection was refused"),
                TcpProbeResult::Silence => Err("the connection got no answer"),
            },
        )
    }

    fn diagnose_no_healthy_backend(&self, lack: &str, port: Option<u16>) -> Result<Blockage> {
        let why = format!("service `{}` has {lack}", self.service.name);
        let hint = if self.service.backends.is_empty() {
            "start a container of the service".to_owned()
        } else {
            self.service.show_command_hint()
        };
        let stop = Blockage::new(self.router_label(), why, hint).without_drift_repair_hint();
        Ok(match self.probe_reachability(port)? {
            Err(proof) => stop.with_proof(proof),
            Ok(()) => Blockage::with_repair_hint(
                stop.at,
                format!("{}, but its address still answers", stop.why),
            ),
        })
    }

    /// The stop at a port on every host that this host has left to another holder.
    fn check_host_port_conflict(&self, port: u16) -> Option<Blockage> {
        let ctx = self.wiring.ctx;
        let mut all = fabric_ports::find_ports_taken_on_this_host(ctx)
            .ok()?
            .into_iter();
        let found =
            all.find(|one| one.protocol == PortProtocol::Tcp && one.port == port && !one.is_open)?;
        let name = &self.service.name;
        let holder = found.holder;
        let why =
            format!("port {port} does not lead to service `{name}` here: it is taken by {holder}");
        Some(
            Blockage::new(&ctx.host, why, "free the port, or use another host")
                .without_drift_repair_hint(),
        )
    }

    /// The trace to a backend behind a host's port, if an access list stops it.
    fn trace_access_list_denial(
        &self,
        backend: &BackendView,
        host: &str,
        port: u16,
    ) -> Option<TraceResult> {
        let inner = backend_dnat_address(backend, SocketAddr::new(self.address, port))?;
        let found = self.to_destination();
        let walk = PathWalker::new(self.wiring, self.from, &found, true);
        let gates = walk.find_access_lists_on_path(
            Some((self.backend_attachment(backend)?, inner)),
            None,
            Some(port),
        );
        Some(TraceResult {
            to: backend.target.clone(),
            access: gates.find_missing_entry(false),
            ..self.build_trace_result(Some((host, port)), Some(gates.first_denial()?))
        })
    }

    /// Explains a port that does not answer, by trying each backend from this host's router.
    fn diagnose_silent_port(&self, healthy: &[&BackendView], outer: SocketAddr) -> Blockage {
        let ctx = self.wiring.ctx;
        for backend in healthy.iter().filter(|one| one.host == ctx.host) {
            let router = self
                .backend_attachment(backend)
                .and_then(|it| TraceEndpointNetns::open_tenant_router(ctx, it).ok()?);
            let Some((router, inner)) = router.zip(backend_dnat_address(backend, outer)) else {
                continue;
            };
            if matches!(
                router
                    .netns
                    .run_inside(|| reachability::probe_tcp_port(inner)),
                Ok(TcpProbeResult::Refused)
            ) {
                let why = format!("nothing listens on port {} of {}", inner.port(), inner.ip());
                let hint = format!(
                    "see what listens there: netpipe exec {} -- ss -ltn",
                    backend.target
                );
                return Blockage::new(&backend.target, why, hint).without_drift_repair_hint();
            }
        }
        let inner = healthy
            .iter()
            .find_map(|one| backend_dnat_address(one, outer));
        let name = &self.service.name;
        let port = inner.unwrap_or(outer).port();
        let why = format!("service `{name}` has healthy backends, but {outer} does not answer");
        let hint = format!(
            "try each backend from a container of the tenant: netpipe trace CONTAINER {name}:{port}"
        );
        let drift = self.wiring.check_router_and_nat_drift(
            healthy
                .iter()
                .filter_map(|one| self.backend_attachment(one)),
        );
        drift.unwrap_or_else(|| {
            Blockage::new(self.router_label(), why, hint).without_drift_repair_hint()
        })
    }

    fn to_destination(&self) -> TraceDestination {
        TraceDestination {
            name: format!("service {}", self.service.name),
            address: self.address,
            end: None,
            far: None,
        }
    }

    /// `published` is the host and its port, unless the address is the service's own.
    fn build_trace_result(
        &self,
        published: Option<(&str, u16)>,
        stop: Option<Blockage>,
    ) -> TraceResult {
        let from = self.from;
        let found = self.to_destination();
        let mut walk = PathWalker::new(self.wiring, from, &found, true);
        let leaving = from.look_up_route(self.address, None, self.wiring).ok();
        let source = leaving.as_ref().and_then(|it| it.source);
        if let Some(leaving) = &leaving {
            walk.add_first_hop(leaving);
        }
        if let Some((host, port)) = published {
            walk.add_hop(
                host,
                "",
                format!("port {port} is published: NAT to the router"),
            );
        }
        let at_host = published
            .zip(stop.as_ref())
            .is_some_and(|((host, _), it)| it.at == host);
        if !at_host {
            let detail = format!("{}, {}", found.name, self.service.format_healthy_count());
            walk.add_hop(&self.router_label(), "", detail);
        }
        walk.into_trace(&found, source, stop)
    }
}
