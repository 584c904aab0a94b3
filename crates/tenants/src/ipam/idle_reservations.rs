//! The addresses that Docker's stopped containers keep in a served network, on any host. They do not prevent its removal,
//! as they would not with Docker's own, and Docker's network goes with it. Services without backends go with it too.

use std::cell::RefCell;
use std::net::IpAddr;

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentId;
use netpipe_registry::reservation_note::{DockerContainerReservation, ReservationNote};
use netpipe_registry::service::{ServiceId, ServiceRecord};
use netpipe_spec::{NetworkName, escape_and_truncate};

/// The reservations that a change of networks has freed so far, each with its note.
pub(super) struct ReleasedReservationsUndoLog<'c> {
    ctx: &'c Context,
    all: RefCell<Vec<(NetworkName, IpAddr, String)>>,
    services: RefCell<Vec<(ServiceId, ServiceRecord)>>,
}

/// Runs a change of networks. If it fails, stopped containers and services get back the addresses that it has freed.
pub(super) fn with_reservation_rollback<T>(
    ctx: &Context,
    change: impl FnOnce(&ReleasedReservationsUndoLog<'_>) -> Result<T>,
) -> Result<T> {
    let (all, services) = Default::default();
    let freed = ReleasedReservationsUndoLog { ctx, all, services };
    change(&freed).map_err(|error| match freed.restore() {
        Ok(()) => error,
        Err(why) => error.with_hint(format!(
            "Docker's stopped containers and services without backends may get other addresses: {why}"
        )),
    })
}

impl ReleasedReservationsUndoLog<'_> {
    /// Frees the addresses of these networks that would be lost, if stopped containers and services have them all.
    /// The registry refuses to lose any others.
    ///
    /// # Errors
    /// A conflict if a container of Docker's runs with one, or a service with backends has one.
    pub(super) fn release_idle_addresses(
        &self,
        names: &[&NetworkName],
        is_lost: impl Fn(IpAddr) -> bool,
    ) -> Result<()> {
        let registry = self.ctx.registry()?;
        let mut kept = Vec::new();
        let mut has_others = false;
        for name in names {
            let taken = registry.used_addresses(Some(name))?.into_iter();
            for (name, ip, held) in taken.filter(|(_, ip, _)| is_lost(*ip)) {
                let note = held.note.unwrap_or_default();
                match ReservationNote::from(note.as_str()) {
                    ReservationNote::Docker(host, holder) if holder.uses => {
                        let other = Some(host).filter(|host| *host != self.ctx.host);
                        let error = container_running_error(&name, ip, &holder, other);
                        return Err(registry.add_offline_host_hints(&name, error));
                    }
                    ReservationNote::Docker(..) | ReservationNote::Service(_)
                        if held.owner.is_none() =>
                    {
                        kept.push((name, ip, note));
                    }
                    _ => has_others = true,
                }
            }
        }
        if has_others {
            return Ok(());
        }
        self.remove_affected_services(names, is_lost)?;
        for (name, ip, note) in kept {
            if registry.free_reservation_with_note(&name, ip, &note)? {
                self.all.borrow_mut().push((name, ip, note));
            }
        }
        Ok(())
    }

    /// Removes the services that would lose an address in these networks.
    ///
    /// # Errors
    /// A conflict if one of them has a backend.
    pub(super) fn remove_affected_services(
        &self,
        names: &[&NetworkName],
        is_lost: impl Fn(IpAddr) -> bool,
    ) -> Result<()> {
        let registry = self.ctx.registry()?;
        let is_meant = |record: &ServiceRecord| {
            names.contains(&&record.network) && record.addresses.iter().any(|ip| is_lost(*ip))
        };
        let mut all = registry.services()?;
        all.retain(|_, record| is_meant(record));
        if all.is_empty() {
            return Ok(());
        }
        let backends = registry.backends_by_service()?;
        for (id, record) in &all {
            if let Some(owner) = backends.for_service(id).first() {
                return Err(service_has_backend_error(id, record, owner));
            }
        }
        let removed = registry.remove_unused_services(|_, record| is_meant(record), &[])?;
        self.services.borrow_mut().extend(removed);
        Ok(())
    }

    fn restore(self) -> Result<()> {
        let all = self.all.into_inner();
        let services = self.services.into_inner();
        if all.is_empty() && services.is_empty() {
            return Ok(());
        }
        let ctx = self.ctx.to_uninterruptible();
        let registry = ctx.registry()?;
        for (id, record) in &services {
            registry.add_service(id, record)?;
        }
        for (name, ip, note) in all {
            // The network may not have come back.
            let spec = registry.network(&name)?;
            if spec.is_some_and(|spec| spec.subnets.iter().any(|one| one.contains(ip))) {
                registry.add_reservation(&name, ip, Some(&note))?;
            }
        }
        Ok(())
    }
}

fn service_has_backend_error(
    (_, name): &ServiceId,
    service: &ServiceRecord,
    backend: &AttachmentId,
) -> Error {
    Error::conflict(format!(
        "service `{name}` has its address in network `{}`, and `{}` on host `{}` is its backend",
        service.network,
        backend.target,
        escape_and_truncate(&backend.host)
    ))
    .with_hint(format!(
        "remove the backends first; `netpipe service show {name}` lists them"
    ))
}

fn container_running_error(
    network: &NetworkName,
    ip: IpAddr,
    holder: &DockerContainerReservation,
    host: Option<&str>,
) -> Error {
    let place = host.map(|host| format!(" on host `{}`", escape_and_truncate(host)));
    let place = place.unwrap_or_default();
    let who = match holder.name.as_str() {
        "" => "a container of Docker's".into(),
        name => format!("Docker's container `{}`", escape_and_truncate(name)),
    };
    Error::conflict(format!(
        "{who} runs with {ip} in network `{network}`{place}"
    ))
    .with_hint(format!(
        "stop or disconnect the containers of `docker ps --filter network={network}`{place}"
    ))
}
