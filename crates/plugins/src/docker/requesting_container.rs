//! Works out which container has requested an address, which Docker before 29 does not say: by a
//! guess from the starting runc processes, and later from the connected container's addresses.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use super::DockerDriver;
use super::address_owner::{self, ContainerIpReservation};
use super::pool::DockerPool;
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_containers::Container;
use netpipe_containers::ListedContainer;
use netpipe_containers::runc_init;
use netpipe_context::Context;
use netpipe_registry::reservation_note::DockerContainerReservation;
use netpipe_spec::Mac;

pub(super) struct RequestingContainer<'a> {
    /// The fixed address (`--ip`).
    pub ip: Option<IpAddr>,
    pub name: Option<&'a str>,
    pub mac: Option<Mac>,
}

/// A container's short ID and name. Each is empty if it is unknown.
#[derive(Default)]
struct ContainerIdentity {
    id: String,
    name: String,
}

/// Identifies the requesting container as far as possible, and describes it in the form that a
/// reservation stores.
pub(super) fn identify_reservation_owner_for_request(
    driver: &DockerDriver,
    ctx: &Context,
    pool: &DockerPool,
    reservations: &[ContainerIpReservation],
    requester: &RequestingContainer<'_>,
) -> DockerContainerReservation {
    let candidate_ids = list_candidate_container_ids(reservations, requester);
    let ContainerIdentity { id, name } =
        identify_requesting_container(driver, ctx, &candidate_ids, reservations, requester);
    DockerContainerReservation {
        in_use: true,
        fixed: requester.ip.is_some(),
        id,
        name,
        token: pool.token.clone(),
        mac: requester.mac,
    }
}

fn list_candidate_container_ids(
    reservations: &[ContainerIpReservation],
    requester: &RequestingContainer<'_>,
) -> Vec<String> {
    // A container that already has its address is not the one that is asking. Neither is a
    // container with a fixed address, if the request names neither an address nor a container.
    let is_anonymous_request = requester.ip.is_none() && requester.name.is_none();
    let is_ruled_out = |holder: &DockerContainerReservation| {
        holder.in_use || (holder.fixed && is_anonymous_request)
    };

    let mut ids = runc_init::list_starting_container_ids();
    let holders = || reservations.iter().map(|reservation| &reservation.holder);
    ids.retain(|id| !holders().any(|holder| holder.id == *id && is_ruled_out(holder)));
    ids
}

/// Identifies the container that Docker is starting. `ids` are the short IDs of the candidates.
///
/// Docker 29 and later send the name. Otherwise the result is certain only if a single container is
/// starting. Among several, a container that was in this network before is preferred. If the
/// container remains unknown, both fields of the result are empty.
fn identify_requesting_container(
    driver: &DockerDriver,
    ctx: &Context,
    ids: &[String],
    reservations: &[ContainerIpReservation],
    requester: &RequestingContainer<'_>,
) -> ContainerIdentity {
    // A starting container that already holds a reservation can be identified without asking
    // Docker.
    if let Some(known) = find_candidate_with_ip_reservation(ids, reservations, requester) {
        return known;
    }
    if let Some(name) = requester.name {
        let id = query_short_id(driver, ctx, name).unwrap_or_default();
        return ContainerIdentity { id, name: name.to_owned() };
    }

    if let Some(listed) = list_containers_or_mark_api_down(driver, ctx, "id", ids) {
        return pick_likeliest_container(&listed, ids, reservations, requester).unwrap_or_default();
    }
    // Without Docker's list, only a single candidate is accepted, and its name stays unknown.
    match ids {
        [only_id] => ContainerIdentity { id: only_id.clone(), name: String::new() },
        _ => ContainerIdentity::default(),
    }
}

fn find_candidate_with_ip_reservation(
    ids: &[String],
    reservations: &[ContainerIpReservation],
    requester: &RequestingContainer<'_>,
) -> Option<ContainerIdentity> {
    for id in ids {
        for ContainerIpReservation { holder, .. } in reservations {
            if holder.id == *id && requester.name.is_none_or(|name| holder.name == name) {
                return Some(ContainerIdentity {
                    id: holder.id.clone(),
                    name: holder.name.clone(),
                });
            }
        }
    }
    None
}

fn query_short_id(driver: &DockerDriver, ctx: &Context, name: &str) -> Option<String> {
    let listed = list_containers_or_mark_api_down(driver, ctx, "name", &[name.to_owned()])?;
    let container = listed.iter().find(|container| container.name == name)?;
    container.id.get(..runc_init::SHORT_ID_LEN).map(str::to_owned)
}

/// Lists the containers that match one of `values` in Docker's filter `key`. Docker serves this
/// list even while it starts a container.
///
/// Returns `None` if there are no values, or if the API does not respond. After a failure, the API
/// counts as not responding, so that later requests do not wait for it.
fn list_containers_or_mark_api_down(
    driver: &DockerDriver,
    ctx: &Context,
    key: &str,
    values: &[String],
) -> Option<Vec<ListedContainer>> {
    let api_responds = || driver.api_responds.load(Ordering::Relaxed);
    if values.is_empty() || !api_responds() {
        return None;
    }

    let result =
        address_owner::list_containers_with_retries(ctx, Some((key, values)), api_responds);
    if result.is_err() {
        driver.api_responds.store(false, Ordering::Relaxed);
    }
    result.ok()
}

/// Returns the only one of `ids` that Docker has `listed`, or else the first for whose name an
/// address was kept while it was stopped.
///
/// Docker may not list all of `ids`, because Podman, Kubernetes and other daemons use runc too.
/// `None` means that no candidate stands out.
fn pick_likeliest_container(
    listed: &[ListedContainer],
    ids: &[String],
    reservations: &[ContainerIpReservation],
    requester: &RequestingContainer<'_>,
) -> Option<ContainerIdentity> {
    let mut candidates = Vec::new();
    for id in ids {
        if let Some(container) = listed.iter().find(|container| container.id.starts_with(id)) {
            candidates.push(ContainerIdentity { id: id.clone(), name: container.name.clone() });
        }
    }

    if candidates.len() == 1 {
        return candidates.pop();
    }
    candidates
        .into_iter()
        .find(|candidate| has_retained_address(&candidate.name, reservations, requester.ip))
}

/// Returns whether the container `name` has a retained address that suits the request:
/// `requested_ip`, or without one, any address that is not fixed.
fn has_retained_address(
    name: &str,
    reservations: &[ContainerIpReservation],
    requested_ip: Option<IpAddr>,
) -> bool {
    reservations.iter().any(|ContainerIpReservation { ip, holder, .. }| {
        let suits_request = match requested_ip {
            Some(requested_ip) => requested_ip == *ip,
            None => !holder.fixed,
        };
        holder.name == name && !holder.in_use && suits_request
    })
}

impl DockerDriver {
    /// Returns whether any recently allocated address may still lack its container's name.
    pub fn has_addresses_without_owner(&self) -> bool {
        !lock_ignoring_poison(&self.recent_allocations).is_empty()
    }

    /// Writes a container's name into its address reservations that still lack a name. If another
    /// network driver creates the link, nothing else shows who owns the address.
    pub fn record_address_owners(&self, ctx: &Context, container: &str) -> Result<()> {
        let recent = lock_ignoring_poison(&self.recent_allocations).clone();
        let mut cached_inspection = None;
        for (network, ip) in recent {
            // An ID without a name is only a guess, made while Docker's API did not respond.
            if address_owner::find_owner_of_unattached_address(ctx, &network, ip)?
                .is_some_and(|holder| holder.name.is_empty())
            {
                // Inspect the container instead of listing it: Docker sends the connect event
                // before its list shows the address, whereas an inspect call waits.
                let inspected: &Container = match &cached_inspection {
                    Some(inspected) => inspected,
                    None => cached_inspection.insert(
                        ctx.connect_engine()?.inspect_container(container, &ctx.interrupt)?,
                    ),
                };
                // The address belongs to another container, so keep its entry for a later call.
                if !inspected.addresses.contains(&ip) {
                    continue;
                }
                address_owner::record_container_as_owner(ctx, &network, ip, inspected)?;
            }

            // Remove only one entry, since the address may have been allocated again meanwhile.
            let mut remaining = lock_ignoring_poison(&self.recent_allocations);
            let handled = (network, ip);
            if let Some(index) = remaining.iter().position(|entry| *entry == handled) {
                remaining.remove(index);
            }
        }
        Ok(())
    }
}
