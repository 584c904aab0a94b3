//! Traces a connection to a service: to its address, or to a port of a host that its backends publish.
//!
//! The router picks a backend at random, so one probe proves little. Each healthy backend is therefore examined by
//! itself, and the service's own address is tried only when all of them pass.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::end::End;
use super::far::{self, Destination};
use super::published::translated;
use super::wiring::Wiring;
use super::{Spot, Stop, Trace, Tracer, Walk, named};
use crate::service::{Backend, Service, lack};
use netpipe_base::{Error, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Protocol, Target, listed};
use netpipe_sys::reach::{self, Connection};
use netpipe_tenants::ports::every_host;
use netpipe_tenants::services::wanted::Front as InRouter;
use netpipe_tenants::{mesh, services};

impl Tracer<'_> {
    /// The traces to a service's name or address; none if the destination is no service of the source's tenants.
    pub(super) fn to_service(&self, to: &Spot) -> Result<Vec<Trace>> {
        let (wiring, from) = (self.wiring, self.from);
        if wiring.services.all.is_empty() {
            return Ok(Vec::new());
        }
        let addresses = match to {
            Spot::Address(ip) => vec![*ip],
            Spot::Target(Target::Container(name)) => named::addresses(wiring, name.as_str(), from)?,
            _ => Vec::new(),
        };
        let mut all = Vec::new();
        for ip in addresses {
            let tenant = wiring.tenant_towards(from, ip);
            let mut services = wiring.services.all.iter();
            let is_its =
                |one: &&Service| Some(&one.tenant) == tenant && one.addresses.contains(&ip);
            if let Some(service) = services.find(is_its) {
                all.extend(self.to_backends(service, ip)?);
            }
        }
        Ok(all)
    }

    fn to_backends(&self, service: &Service, ip: IpAddr) -> Result<Vec<Trace>> {
        let Self { wiring, from, port } = *self;
        let of_family = |one: &Backend| {
            let mut own = one.addresses.iter().copied();
            own.find(|own| own.is_ipv4() == ip.is_ipv4())
        };
        let mut all = Vec::new();
        for (backend, own) in service
            .healthy()
            .filter_map(|it| Some((it, of_family(it)?)))
        {
            wiring.ctx.interrupt.check()?;
            let mut found = far::at_address(wiring, own, from)?;
            found.name.clone_from(&backend.target);
            all.push(self.follow(&Spot::Address(own), found)?);
        }
        if all.iter().all(|one| one.reached) {
            let front = Front {
                wiring,
                from,
                service,
                address: ip,
            };
            let stop = if all.is_empty() {
                let backends = service.backends.iter().filter(|it| of_family(it).is_some());
                Some(front.refusal(&lack(backends), port)?)
            } else if let Some(stop) = front.outdated(&all.iter().map(|one| one.address).collect())
            {
                Some(stop)
            } else {
                let why =
                    "the backends answer at their own addresses, but not at the service address";
                front.connects(port)?.err().map(|proof| {
                    let drift = wiring.drift(wiring.records_of(from));
                    let stop = drift.unwrap_or_else(|| Stop::broken(front.router(), why));
                    stop.proven(proof)
                })
            };
            all.insert(0, front.trace(None, stop));
        }
        Ok(with_service(all, service))
    }
}

/// The traces to a port that the backends of a service publish; none if it is no such port.
pub(super) fn at_port(wiring: &Wiring<'_>, from: &End, outer: SocketAddr) -> Result<Vec<Trace>> {
    let (here, ip, port) = (wiring.ctx.host.as_str(), outer.ip(), outer.port());
    if wiring.services.all.is_empty() {
        return Ok(Vec::new());
    }
    let Some(host) = host_with(wiring, from, ip) else {
        return Ok(Vec::new());
    };
    // A port that is not on every host leads only to the backends of its own host.
    let publishes = |one: &&Backend| {
        let mut ports = one.ports.iter().filter(|it| it.protocol == Protocol::Tcp);
        let is_there =
            ports.any(|it| it.host_ports().contains(&port) && (it.fabric || one.host == host));
        is_there && behind(one, outer).is_some()
    };
    let mut services = wiring.services.all.iter();
    let Some(service) = services.find(|it| it.backends.iter().any(|one| publishes(&one))) else {
        return Ok(Vec::new());
    };
    let front = Front {
        wiring,
        from,
        service,
        address: ip,
    };
    let backends = Vec::from_iter(service.backends.iter().filter(publishes));
    let healthy = Vec::from_iter(backends.iter().copied().filter(|one| one.is_healthy()));
    let denied = Vec::from_iter(
        healthy
            .iter()
            .filter_map(|it| front.denied(it, &host, port)),
    );
    let stop = if let Some(stop) = (host == here).then(|| front.taken(port)).flatten() {
        Some(stop)
    } else if healthy.is_empty() {
        Some(front.refusal(&lack(backends), Some(port))?)
    } else if !denied.is_empty() {
        return Ok(with_service(denied, service));
    } else {
        let failed = front.connects(Some(port))?.err();
        failed.map(|proof| front.unanswered(&healthy, outer).proven(proof))
    };
    let trace = front.trace(Some((&host, port)), stop);
    Ok(with_service(vec![trace], service))
}

/// The host that the source means by an address. Other hosts count only from this host itself, because their lists
/// see no other source's own address.
fn host_with(wiring: &Wiring<'_>, from: &End, ip: IpAddr) -> Option<String> {
    if wiring.is_hosts(from, ip) {
        return Some(wiring.ctx.host.clone());
    }
    wiring.ctx.overlay().filter(|_| from.is_host)?;
    let mut hosts = mesh::hosts(wiring.ctx).ok()?.0.into_iter();
    let found = hosts.find(|(_, (_, vtep))| vtep.address == ip || vtep.addresses.contains(&ip));
    found.map(|(name, _)| name)
}

fn behind(backend: &Backend, outer: SocketAddr) -> Option<SocketAddr> {
    translated(&backend.ports, &backend.addresses, outer)
}

fn with_service(mut all: Vec<Trace>, service: &Service) -> Vec<Trace> {
    if let Some(first) = all.first_mut() {
        first.service = Some(service.clone());
    }
    all
}

/// Explains a name that was not found by the service of a tenant that the source is not in.
pub(super) fn or_foreign(wiring: &Wiring<'_>, from: &End, to: &Spot, error: Error) -> Error {
    let Spot::Target(target) = to else {
        return error;
    };
    let (name, mut services) = (target.to_string(), wiring.services.all.iter());
    let is_in = |one: &Service| {
        wiring
            .records_of(from)
            .any(|it| it.tenant.as_ref() == Some(&one.tenant))
    };
    match services.find(|one| one.name.as_str().eq_ignore_ascii_case(&name) && !is_in(one)) {
        Some(service) => error.hint(format!(
            "`{name}` is a service of tenant `{}`, which `{}` is not in: trace from a container of that tenant",
            service.tenant, from.name
        )),
        None => error,
    }
}

/// An address at which a source reaches a service.
struct Front<'a> {
    wiring: &'a Wiring<'a>,
    from: &'a End,
    service: &'a Service,
    address: IpAddr,
}

impl Front<'_> {
    fn router(&self) -> String {
        format!("router of {}", self.service.tenant)
    }

    fn record(&self, backend: &Backend) -> Option<&AttachmentRecord> {
        let members = &self.wiring.members;
        Some(
            &members
                .at(&self.service.tenant, *backend.addresses.first()?)?
                .record,
        )
    }

    /// The stop at a router whose backends for the service address are not these, as without an agent.
    fn outdated(&self, healthy: &BTreeSet<IpAddr>) -> Option<Stop> {
        let mut all = services::in_force(self.wiring.ctx, &self.service.tenant).ok()?;
        let used = all
            .remove(&InRouter::Address(self.address))
            .unwrap_or_default();
        let used = BTreeSet::from_iter(used.iter().map(SocketAddr::ip));
        let text = match used.is_empty() {
            true => "no backend".to_owned(),
            false => listed(&used),
        };
        let why = format!(
            "it sends connections to {text}, but the healthy backends are {}",
            listed(healthy)
        );
        (used != *healthy).then(|| Stop::broken(self.router(), why))
    }

    /// Tries a connection, or a ping without a port. The inner error is the proof of a failure.
    fn connects(&self, port: Option<u16>) -> Result<Result<(), &'static str>> {
        let address = self.address;
        let Some(port) = port else {
            let is_answered = self.from.netns.run(|| reach::echoes(address, 8))?;
            return Ok(is_answered
                .then_some(())
                .ok_or("the pings were not answered"));
        };
        let to = SocketAddr::new(address, port);
        Ok(match self.from.netns.run(|| reach::connect(to))? {
            Connection::Accepted => Ok(()),
            Connection::Refused => Err("the connection was refused"),
            Connection::Silence => Err("the connection got no answer"),
        })
    }

    fn refusal(&self, lack: &str, port: Option<u16>) -> Result<Stop> {
        let why = format!("service `{}` has {lack}", self.service.name);
        let hint = match self.service.backends.is_empty() {
            true => "start a container of the service".to_owned(),
            false => self.service.show_command(),
        };
        let stop = Stop::new(self.router(), why, hint).apart();
        Ok(match self.connects(port)? {
            Err(proof) => stop.proven(proof),
            Ok(()) => Stop::broken(
                stop.at,
                format!("{}, but its address still answers", stop.why),
            ),
        })
    }

    /// The stop at a port on every host that this host has left to another holder.
    fn taken(&self, port: u16) -> Option<Stop> {
        let ctx = self.wiring.ctx;
        let mut all = every_host::conflicts(ctx).ok()?.into_iter();
        let found =
            all.find(|one| one.protocol == Protocol::Tcp && one.port == port && !one.is_open)?;
        let (name, holder) = (&self.service.name, found.holder);
        let why =
            format!("port {port} does not lead to service `{name}` here: it is taken by {holder}");
        Some(Stop::new(&ctx.host, why, "free the port, or use another host").apart())
    }

    /// The trace to a backend behind a host's port, if an access list stops it.
    fn denied(&self, backend: &Backend, host: &str, port: u16) -> Option<Trace> {
        let inner = behind(backend, SocketAddr::new(self.address, port))?;
        let found = self.destination();
        let walk = Walk::new(self.wiring, self.from, &found, true);
        let gates = walk.gates(Some((self.record(backend)?, inner)), None, Some(port));
        Some(Trace {
            to: backend.target.clone(),
            access: gates.unlisted(false),
            ..self.trace(Some((host, port)), Some(gates.denial()?))
        })
    }

    /// Explains a port that does not answer, by trying each backend from this host's router.
    fn unanswered(&self, healthy: &[&Backend], outer: SocketAddr) -> Stop {
        let ctx = self.wiring.ctx;
        for backend in healthy.iter().filter(|one| one.host == ctx.host) {
            let router = self
                .record(backend)
                .and_then(|it| End::router(ctx, it).ok()?);
            let Some((router, inner)) = router.zip(behind(backend, outer)) else {
                continue;
            };
            if matches!(
                router.netns.run(|| reach::connect(inner)),
                Ok(Connection::Refused)
            ) {
                let why = format!("nothing listens on port {} of {}", inner.port(), inner.ip());
                let hint = format!(
                    "see what listens there: netpipe exec {} -- ss -ltn",
                    backend.target
                );
                return Stop::new(&backend.target, why, hint).apart();
            }
        }
        let inner = healthy.iter().find_map(|one| behind(one, outer));
        let (name, port) = (&self.service.name, inner.unwrap_or(outer).port());
        let why = format!("service `{name}` has healthy backends, but {outer} does not answer");
        let hint = format!(
            "try each backend from a container of the tenant: netpipe trace CONTAINER {name}:{port}"
        );
        let drift = self
            .wiring
            .drift(healthy.iter().filter_map(|one| self.record(one)));
        drift.unwrap_or_else(|| Stop::new(self.router(), why, hint).apart())
    }

    fn destination(&self) -> Destination {
        Destination {
            name: format!("service {}", self.service.name),
            address: self.address,
            end: None,
            far: None,
        }
    }

    /// `published` is the host and its port, unless the address is the service's own.
    fn trace(&self, published: Option<(&str, u16)>, stop: Option<Stop>) -> Trace {
        let (from, found) = (self.from, self.destination());
        let mut walk = Walk::new(self.wiring, from, &found, true);
        let leaving = from.leave(self.address, None, self.wiring).ok();
        let source = leaving.as_ref().and_then(|it| it.source);
        if let Some(leaving) = &leaving {
            walk.departs(leaving);
        }
        if let Some((host, port)) = published {
            walk.passes(
                host,
                "",
                format!("port {port} is published: NAT to the router"),
            );
        }
        let at_host = published
            .zip(stop.as_ref())
            .is_some_and(|((host, _), it)| it.at == host);
        if !at_host {
            let detail = format!("{}, {}", found.name, self.service.health());
            walk.passes(&self.router(), "", detail);
        }
        walk.into_trace(&found, source, stop)
    }
}
