//! Frees the *idle* addresses that would block the removal or change of a network: those of stopped
//! containers and of services without backends. Docker's own networks can be removed despite
//! stopped containers, too. The change may still fail, so all that is freed goes into an undo log.

use std::cell::RefCell;
use std::net::IpAddr;

use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentId;
use netpipe_registry::reservation_note::{DockerContainerReservation, ReservationNote};
use netpipe_registry::service::{ServiceId, ServiceRecord};
use netpipe_spec::{NetworkName, escape_and_truncate};

pub(super) struct ReleasedReservationsUndoLog<'c> {
    ctx: &'c Context,
    reservations: RefCell<Vec<Reservation>>,
    services: RefCell<Vec<(ServiceId, ServiceRecord)>>,
}

struct Reservation {
    network: NetworkName,
    ip: IpAddr,
    note: String,
}

/// Runs a change to networks. If the change fails, restores the addresses of stopped containers and
/// the services that it has released.
pub(super) fn with_reservation_rollback<T>(
    ctx: &Context,
    change: impl FnOnce(&ReleasedReservationsUndoLog<'_>) -> Result<T>,
) -> Result<T> {
    let undo_log = ReleasedReservationsUndoLog {
        ctx,
        reservations: RefCell::default(),
        services: RefCell::default(),
    };
    change(&undo_log).map_err(|error| match undo_log.restore() {
        Ok(()) => error,
        Err(restore_error) => error.with_hint(format!(
            "Docker's stopped containers and services without backends may get other addresses: \
             {restore_error}"
        )),
    })
}

impl ReleasedReservationsUndoLog<'_> {
    /// Frees the addresses that a change removes from the networks `names`, provided that all of
    /// them belong to stopped containers or to services.
    ///
    /// If any of them has another owner, frees nothing, and the registry later rejects the change.
    ///
    /// # Errors
    /// Returns a conflict if a running Docker container, or a service with backends, has one of the
    /// addresses.
    pub(super) fn free_stopped_container_and_service_ips(
        &self,
        names: &[&NetworkName],
        is_removed: impl Fn(IpAddr) -> bool,
    ) -> Result<()> {
        let registry = self.ctx.registry()?;
        let mut idle = Vec::new();
        let mut has_other_owners = false;
        for name in names {
            for (network, ip, record) in registry.used_addresses(Some(name))? {
                if !is_removed(ip) {
                    continue;
                }
                let note = record.note.unwrap_or_default();
                let parsed_note = ReservationNote::from(note.as_str());
                self.reject_ip_of_running_container(&network, ip, &parsed_note).map_err(
                    |error| registry.add_offline_host_del_hints_to_error(&network, error),
                )?;

                let is_for_container_or_service = matches!(
                    parsed_note,
                    ReservationNote::Docker(..) | ReservationNote::Service(_)
                );
                if is_for_container_or_service && record.owner.is_none() {
                    idle.push(Reservation { network, ip, note });
                } else {
                    has_other_owners = true;
                }
            }
        }
        if has_other_owners {
            return Ok(());
        }

        self.delete_services_losing_their_ip(names, is_removed)?;
        for reservation in idle {
            let Reservation { network, ip, note } = &reservation;
            if registry.free_unused_reservation_if_note_matches(network, *ip, note)? {
                self.reservations.borrow_mut().push(reservation);
            }
        }
        Ok(())
    }

    fn reject_ip_of_running_container(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        note: &ReservationNote<'_>,
    ) -> Result<()> {
        match note {
            ReservationNote::Docker(host, container) if container.in_use => {
                let other_host = Some(*host).filter(|host| *host != self.ctx.host);
                Err(container_running_error(network, ip, container, other_host))
            }
            _ => Ok(()),
        }
    }

    /// Removes the services that would lose an address in the networks `names`.
    ///
    /// # Errors
    /// Returns a conflict if any of those services has a backend.
    pub(super) fn delete_services_losing_their_ip(
        &self,
        names: &[&NetworkName],
        is_removed: impl Fn(IpAddr) -> bool,
    ) -> Result<()> {
        let registry = self.ctx.registry()?;
        let is_affected = |record: &ServiceRecord| {
            names.contains(&&record.network) && record.addresses.iter().any(|ip| is_removed(*ip))
        };
        let mut affected = registry.services()?;
        affected.retain(|_, record| is_affected(record));
        if affected.is_empty() {
            return Ok(());
        }

        let backends = registry.backends_by_service()?;
        for (id, record) in &affected {
            if let Some(owner) = backends.for_service(id).first() {
                return Err(service_has_backend_error(id, record, owner));
            }
        }

        let removed = registry.remove_unused_services(|_, record| is_affected(record), &[])?;
        self.services.borrow_mut().extend(removed);
        Ok(())
    }

    fn restore(self) -> Result<()> {
        let reservations = self.reservations.into_inner();
        let services = self.services.into_inner();
        if reservations.is_empty() && services.is_empty() {
            return Ok(());
        }

        let ctx = self.ctx.to_uninterruptible();
        let registry = ctx.registry()?;
        for (id, record) in &services {
            registry.add_service(id, record)?;
        }
        for Reservation { network, ip, note } in reservations {
            // The rollback may have failed to restore the network, and with it the subnet.
            let spec = registry.network(&network)?;
            if spec.is_some_and(|spec| spec.subnets.iter().any(|subnet| subnet.contains(ip))) {
                registry.reserve_address_if_free(&network, ip, Some(&note))?;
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
        "remove the backends first; `{}` lists them",
        command!("netpipe service show", name)
    ))
}

fn container_running_error(
    network: &NetworkName,
    ip: IpAddr,
    container: &DockerContainerReservation,
    host: Option<&str>,
) -> Error {
    let on_host = host.map_or_default(|host| format!(" on host `{}`", escape_and_truncate(host)));
    let subject = match container.name.as_str() {
        "" => "a Docker container".into(),
        name => format!("Docker's container `{}`", escape_and_truncate(name)),
    };
    Error::conflict(format!("{subject} runs with {ip} in network `{network}`{on_host}")).with_hint(
        format!(
            "stop or disconnect the containers of `{}`{on_host}",
            command!("docker ps --filter", format!("network={network}"))
        ),
    )
}
