//! Finds and takes over the addresses that stay reserved for stopped containers.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use super::segments::find_bridge_of_network_containing_ip;
use crate::docker::DockerDriver;
use crate::docker::address_owner::ContainerIpReservation;
use crate::docker::pool::DockerPool;
use crate::docker::requesting_container::RequestingContainer;
use netpipe_base::{ErrorKind, Result};
use netpipe_containers::runc_init;
use netpipe_context::Context;
use netpipe_registry::reservation_note::DockerContainerReservation;
use netpipe_spec::NetworkSpec;
use netpipe_tenants::ipam::container_addresses;

/// An existing reservation that the requesting container may take over.
pub(super) struct ReusableReservation<'a> {
    pub reservation: &'a ContainerIpReservation,
    /// The container to record in the reservation.
    pub new_holder: DockerContainerReservation,
}

/// Checks that no other machine has taken an address while its container was stopped. The address
/// has just been transferred to `new_holder`.
///
/// Returns `true` if the container can have the address. If another machine answers for it, frees
/// the reservation and returns `false`, so that the caller tries another address. That is no option
/// for an address that the user has fixed with `--ip`. In that case, or if the probe itself fails,
/// the previous owner is restored and the error is returned.
pub(super) fn probe_retained_ip_and_free_if_taken(
    ctx: &Context,
    spec: &NetworkSpec,
    old_reservation: &ContainerIpReservation,
    new_holder: DockerContainerReservation,
) -> Result<bool> {
    // In a tenant's network without a bridge, every address has a record, so there is nothing to
    // probe for.
    if spec.is_routed() {
        return Ok(true);
    }

    let network = old_reservation.network.clone();
    let ip = old_reservation.ip;
    let note = new_holder.to_note(&ctx.host);
    let link = find_bridge_of_network_containing_ip(ctx, &network, spec, ip)?;
    let probe_request = container_addresses::ContainerAddressRequest::new_address_request_on_link(
        ctx,
        &network,
        spec,
        &note,
        link.as_ref(),
    );
    let Err(error) =
        probe_request.and_then(|probe_request| probe_request.reclaim_and_probe_reserved_ip(ip))
    else {
        return Ok(true);
    };

    let transferred_reservation = ContainerIpReservation { network, ip, holder: new_holder };
    if error.kind() != ErrorKind::Conflict || transferred_reservation.holder.fixed {
        transferred_reservation.transfer_to_owner(ctx, &old_reservation.holder)?;
        return Err(error);
    }

    let name = netpipe_spec::escape_and_truncate(&transferred_reservation.holder.name);
    ctx.warn(format!("container `{name}` gets a new address: {error}"));
    transferred_reservation.free(ctx)?;
    Ok(false)
}

pub(super) fn find_ip_retained_for_container<'a>(
    reservations: &'a [ContainerIpReservation],
    new_holder: &DockerContainerReservation,
    requester: &RequestingContainer<'_>,
) -> Option<ReusableReservation<'a>> {
    let reservation = reservations
        .iter()
        .find(|reservation| is_ip_retained_for_requester(reservation, new_holder, requester))?;

    let mut new_holder = new_holder.clone();
    if requester.ip.is_some() && requester.name.is_none() {
        // The fixed address identifies the container better than the guess from its process.
        new_holder.id.clone_from(&reservation.holder.id);
        new_holder.name.clone_from(&reservation.holder.name);
    }
    Some(ReusableReservation { reservation, new_holder })
}

fn is_ip_retained_for_requester(
    reservation: &ContainerIpReservation,
    new_holder: &DockerContainerReservation,
    requester: &RequestingContainer<'_>,
) -> bool {
    let holder = &reservation.holder;
    if let Some(requested_ip) = requester.ip {
        // Assume that a request for a stopped container's address comes from that container, unless
        // Docker names another container.
        let is_from_holder = requester.name.is_none() || holder.is_same_container(new_holder);
        return !holder.in_use && requested_ip == reservation.ip && is_from_holder;
    }

    // A named container may repeat its request if the first response was lost.
    let repeats_request =
        requester.name.is_some() && !holder.id.is_empty() && holder.id == new_holder.id;
    holder.is_same_container(new_holder) && (!holder.in_use || repeats_request)
}

/// Takes over an address that is retained for a stopped container on another host. Returns `None`
/// if there is no such address.
///
/// The address taken is `requested_ip`, or else the address of a container with the same name.
pub(super) fn take_ip_of_remote_stopped_container(
    ctx: &Context,
    pool: &DockerPool,
    requested_ip: Option<IpAddr>,
    new_holder: &DockerContainerReservation,
) -> Result<Option<IpAddr>> {
    let registry = ctx.registry()?;
    let network = &pool.network;
    let new_note = new_holder.to_note(&ctx.host);

    for (ip, old_note) in
        registry.ips_kept_for_remote_stopped_containers(network, requested_ip, &new_holder.name)?
    {
        // Replacing the note fails if someone else has changed the reservation meanwhile.
        if pool.subnet.contains(ip)
            && registry.replace_reservation_note(network, ip, &old_note, &new_note)?
        {
            return Ok(Some(ip));
        }
    }
    Ok(None)
}

/// Returns whether the requesting container may be an existing one whose address was given to
/// another container that started at the same time.
///
/// This is always possible while Docker itself is starting, because it then starts only existing
/// containers.
pub(super) fn may_have_lost_ip_to_concurrent_start(
    driver: &DockerDriver,
    reservations: &[ContainerIpReservation],
) -> bool {
    let ids = runc_init::list_starting_container_ids();
    let is_starting = |reservation: &ContainerIpReservation| {
        reservation.holder.in_use && ids.contains(&reservation.holder.id)
    };
    !driver.api_responds.load(Ordering::Relaxed) || reservations.iter().any(is_starting)
}

/// Takes a stopped container's address, unless it is fixed. That container gets another address at
/// its next start.
pub(super) fn take_ip_of_stopped_container(
    ctx: &Context,
    spec: &NetworkSpec,
    reservations: &[ContainerIpReservation],
    new_holder: &DockerContainerReservation,
) -> Result<Option<IpAddr>> {
    for reservation in reservations {
        if reservation.holder.in_use || reservation.holder.fixed {
            continue;
        }
        // The transfer fails if the reservation has changed since it was listed.
        if !reservation.transfer_to_owner(ctx, new_holder)? {
            continue;
        }
        if probe_retained_ip_and_free_if_taken(ctx, spec, reservation, new_holder.clone())? {
            return Ok(Some(reservation.ip));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_address_goes_back_only_to_its_container() {
        let parse = |state| {
            DockerContainerReservation::from_note("h", &format!("netpipe:h/docker{state}/7f"))
                .unwrap()
        };
        let ip = IpAddr::from([10, 0, 0, 5]);
        // Each row has the previous holder, the starting container, and whether it gets the
        // address. A holder is written as in its note, `STATE/NAME/ID`. The state is empty for an
        // address in use, `-stopped` for a retained one, and `-ip` for a request with `--ip`.
        for (previous, starting, is_returned) in [
            ("-stopped/web/4f", "//4f", true),
            ("-stopped/web/4f", "/web/9a", true),
            ("-stopped/web/4f", "/db/9a", false),
            ("-stopped/web/4f", "-ip//", true),
            ("-stopped/web/4f", "-ip/db/9a", false),
            ("/web/4f", "/web/4f", true),
            ("/web/4f", "/web/9a", false),
        ] {
            let network = "lan".parse().unwrap();
            let holder = parse(previous);
            let new = parse(starting);
            let reservations = [ContainerIpReservation { network, ip, holder }];
            let name = Some(new.name.as_str()).filter(|name| !name.is_empty());
            let ip = new.fixed.then_some(ip);
            let mac = None;

            let retained = find_ip_retained_for_container(
                &reservations,
                &new,
                &RequestingContainer { ip, name, mac },
            );
            assert_eq!(retained.is_some(), is_returned, "{previous} {starting}");
        }
    }
}
