//! Tracks which Docker container owns each reserved address, and frees the addresses of containers
//! that are gone.
//!
//! A stopped container's address is *retained* for its next start. Each reservation's note
//! describes its *holder*: the container's ID and name, whether the address is in use, and a
//! *token*, which identifies the Docker pool.
//!
//! Docker does not call its IPAM driver when a stopped container is removed, so netpipe compares
//! the holders with Docker's containers. A new container of the same name, such as Compose creates,
//! inherits the address.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use super::pool::{self, DockerPool};
use netpipe_base::{Error, Result};
use netpipe_containers::Container;
use netpipe_containers::ListedContainer;
use netpipe_containers::{engine_status, runc_init};
use netpipe_context::Context;
use netpipe_registry::reservation_note::{DockerContainerReservation, NEXT_POOL_TOKEN};
use netpipe_spec::{NetworkName, escape_and_truncate};
use netpipe_tenants::ipam::network;

/// An address reserved for a container on this host. The methods change nothing if the address is
/// attached to a link, or if its owner has changed meanwhile.
#[derive(Debug, PartialEq, Eq)]
pub struct ContainerIpReservation {
    pub network: NetworkName,
    pub ip: IpAddr,
    pub holder: DockerContainerReservation,
}

impl ContainerIpReservation {
    /// Transfers the address to `new_owner`. Returns whether the transfer happened.
    pub fn transfer_to_owner(
        &self,
        ctx: &Context,
        new_owner: &DockerContainerReservation,
    ) -> Result<bool> {
        let old_note = self.holder.to_note(&ctx.host);
        let new_note = new_owner.to_note(&ctx.host);
        let registry = ctx.registry()?;
        registry.replace_reservation_note(&self.network, self.ip, &old_note, &new_note)
    }

    /// Keeps the address for its container's next start, or frees it if the container is unknown.
    pub fn retain_for_restart_or_free(&self, ctx: &Context) -> Result<()> {
        if self.holder.has_id_or_name() {
            self.transfer_to_owner(ctx, &self.holder.with_in_use(false)).map(drop)
        } else {
            self.free(ctx)
        }
    }

    pub(super) fn free(&self, ctx: &Context) -> Result<()> {
        let registry = ctx.registry()?;
        let note = self.holder.to_note(&ctx.host);
        registry.free_unused_reservation_if_note_matches(&self.network, self.ip, &note).map(drop)
    }

    fn is_used_by_any_container(&self, containers: &[ListedContainer]) -> bool {
        let has_address = |container: &ListedContainer| container.addresses.contains(&self.ip);
        containers.iter().any(has_address)
    }

    /// Returns whether the address is reserved for the container `id`. The reservation has only the
    /// start of the container's ID.
    fn belongs_to_container(&self, id: &str) -> bool {
        !self.holder.id.is_empty() && id.starts_with(&self.holder.id)
    }

    /// Returns the short ID of the container that inherits this address: a new container that has
    /// the old container's name, and no address yet.
    ///
    /// Returns `None` if there is no such container, or if the address is in use or was fixed with
    /// `--ip`.
    fn find_container_id_inheriting_address<'a>(
        &self,
        docker_containers: &'a [ListedContainer],
    ) -> Option<&'a str> {
        if self.holder.in_use || self.holder.fixed {
            return None;
        }
        let successor = docker_containers.iter().find(|container| {
            container.addresses.is_empty()
                && container.name == self.holder.name
                && !self.belongs_to_container(&container.id)
        })?;
        successor.id.get(..runc_init::SHORT_ID_LEN)
    }

    /// Returns why the reservation is out of date, given Docker's containers and the short IDs of
    /// those that are starting. Returns `None` if it needs no change.
    fn find_why_reservation_is_stale(
        &self,
        docker_containers: &[ListedContainer],
        starting_ids: &[String],
    ) -> Option<Staleness> {
        if self.is_used_by_any_container(docker_containers) {
            return None;
        }

        let holder = &self.holder;
        if docker_containers.iter().any(|container| self.belongs_to_container(&container.id)) {
            // The container exists, but does not have the address. That is normal if the address is
            // being kept for the container's next start, or if the container is just starting.
            let has_stopped = holder.in_use && !starting_ids.contains(&holder.id);
            return has_stopped.then_some(Staleness::ContainerStopped);
        }
        // The container was removed. A new container with the same name may still inherit the
        // address.
        let has_namesake = docker_containers.iter().any(|container| container.name == holder.name);
        (!has_namesake).then_some(Staleness::ContainerDeleted)
    }
}

/// Why a reservation that no container uses is out of date.
enum Staleness {
    /// No container has the ID or the name that the reservation records.
    ContainerDeleted,
    /// The container has stopped, but its address is still marked as in use.
    ContainerStopped,
}

fn list_reservations_in_networks(
    ctx: &Context,
    networks: &[NetworkName],
) -> Result<Vec<ContainerIpReservation>> {
    ctx.records.read_used_ips_via_callback(|addresses| {
        let mut reservations = Vec::new();
        for name in networks {
            for (ip, note) in addresses.own_reservations(name) {
                if let Some(holder) = DockerContainerReservation::from_note(&ctx.host, note) {
                    reservations.push(ContainerIpReservation { network: name.clone(), ip, holder });
                }
            }
        }
        reservations
    })
}

pub(super) fn list_container_ip_reservations(ctx: &Context) -> Result<Vec<ContainerIpReservation>> {
    let names = network::list(ctx)?.into_iter().map(|(name, _)| name);
    list_reservations_in_networks(ctx, &names.collect::<Vec<_>>())
}

/// Returns whether the address belongs to the pool `token`, or waits for whichever pool replaces
/// its old one.
fn is_reservation_for_pool(holder: &DockerContainerReservation, token: &str) -> bool {
    holder.token == token || holder.token == NEXT_POOL_TOKEN
}

/// Lets stopped containers keep their addresses while netpipe recreates the Docker network that it
/// provides for `network`.
pub(super) fn retain_ips_for_replacement_pool(ctx: &Context, network: &NetworkName) -> Result<()> {
    for reservation in list_reservations_in_networks(ctx, std::slice::from_ref(network))? {
        if !reservation.holder.in_use && reservation.holder.token != NEXT_POOL_TOKEN {
            let mut holder = reservation.holder.clone();
            holder.token = NEXT_POOL_TOKEN.into();
            reservation.transfer_to_owner(ctx, &holder)?;
        }
    }
    Ok(())
}

/// Returns the reservations of one Docker pool, including those that wait for a replacement pool in
/// its subnet.
pub(super) fn list_pool_reservations(
    ctx: &Context,
    pool: &DockerPool,
) -> Result<Vec<ContainerIpReservation>> {
    let mut reservations = list_reservations_in_networks(ctx, std::slice::from_ref(&pool.network))?;
    reservations.retain(|reservation| {
        is_reservation_for_pool(&reservation.holder, &pool.token)
            && pool.subnet.contains(reservation.ip)
    });
    Ok(reservations)
}

pub fn list_reservations_of_container(
    ctx: &Context,
    id: &str,
) -> Result<Vec<ContainerIpReservation>> {
    let mut reservations = list_container_ip_reservations(ctx)?;
    reservations.retain(|reservation| reservation.belongs_to_container(id));
    Ok(reservations)
}

/// Handles `ReleasePool`: frees the pool's addresses, except those kept for a replacement pool, and
/// unregisters the pool.
pub(super) fn free_ips_and_unregister_pool(ctx: &Context, pool: &DockerPool) -> Result<()> {
    for reservation in list_pool_reservations(ctx, pool)? {
        if reservation.holder.token != NEXT_POOL_TOKEN {
            reservation.free(ctx)?;
        }
    }
    pool.unregister(ctx)
}

pub(super) fn free_addresses_of_pools(
    ctx: &Context,
    network: &NetworkName,
    tokens: &[String],
) -> Result<()> {
    for reservation in list_reservations_in_networks(ctx, std::slice::from_ref(network))? {
        if tokens.contains(&reservation.holder.token) {
            reservation.free(ctx)?;
        }
    }
    Ok(())
}

/// Records `container` as the owner of an address, once Docker has reported the container, and
/// frees the address that it had before.
pub(super) fn record_container_as_owner(
    ctx: &Context,
    network: &NetworkName,
    ip: IpAddr,
    container: &Container,
) -> Result<()> {
    ctx.registry()?.edit_reservation_note(network, ip, |note| {
        let holder = DockerContainerReservation {
            in_use: true,
            id: container.id.get(..runc_init::SHORT_ID_LEN)?.into(),
            name: container.name.clone(),
            ..DockerContainerReservation::from_note(&ctx.host, note)?
        };
        Some(holder.to_note(&ctx.host))
    })?;
    free_previous_address_of_holder(ctx, network, ip)
}

/// Frees any other address of the same IP family that is still kept for the container that now has
/// `ip`.
///
/// Before Docker 28, netpipe cannot identify a container at its start. The container then gets a
/// new address, and would otherwise have two.
fn free_previous_address_of_holder(ctx: &Context, network: &NetworkName, ip: IpAddr) -> Result<()> {
    let record = ctx.registry()?.address_record(network, ip)?;
    let Some(current_holder) =
        record.and_then(|record| DockerContainerReservation::from_note(&ctx.host, &record.note?))
    else {
        return Ok(());
    };

    let is_retained_for_same_container = |holder: &DockerContainerReservation| {
        !holder.in_use
            && holder.id == current_holder.id
            && is_reservation_for_pool(holder, &current_holder.token)
    };
    for reservation in list_reservations_in_networks(ctx, std::slice::from_ref(network))? {
        if reservation.ip.is_ipv4() == ip.is_ipv4()
            && reservation.ip != ip
            && is_retained_for_same_container(&reservation.holder)
        {
            reservation.free(ctx)?;
        }
    }
    Ok(())
}

/// Returns the container for which an address was just reserved. Returns `None` if the address is
/// already attached to a link, or is not in use by a Docker container on this host.
pub(super) fn find_owner_of_unattached_address(
    ctx: &Context,
    network: &NetworkName,
    ip: IpAddr,
) -> Result<Option<DockerContainerReservation>> {
    Ok(ctx
        .registry()?
        .address_record(network, ip)?
        // A record's `owner` is the link that has the address. A mere reservation has only a note.
        .filter(|record| record.owner.is_none())
        .and_then(|record| DockerContainerReservation::from_note(&ctx.host, &record.note?))
        .filter(|holder| holder.in_use))
}

const MAX_LIST_ATTEMPTS: usize = 4;

/// Lists Docker's containers, optionally filtered by IDs or names.
///
/// Makes up to `MAX_LIST_ATTEMPTS` attempts while `is_running` holds, because without the list a
/// recreated container would lose its address.
pub(super) fn list_containers_with_retries(
    ctx: &Context,
    filter: Option<(&str, &[String])>,
    is_running: impl Fn() -> bool,
) -> Result<Vec<ListedContainer>> {
    let mut engine = ctx.connect_engine()?;
    let mut containers = None;
    for _ in 0..MAX_LIST_ATTEMPTS {
        if !is_running() || ctx.interrupt.fail_if_interrupted().is_err() {
            break;
        }
        containers = match filter {
            Some((key, values)) => engine.try_list_matching_containers(key, values, &ctx.interrupt),
            None => engine.try_list_containers(&ctx.interrupt),
        };
        if containers.is_some() {
            break;
        }
    }

    ctx.interrupt.fail_if_interrupted()?;
    containers.ok_or_else(docker_unreachable_error)
}

pub(super) fn list_all_containers(ctx: &Context) -> Result<Vec<ListedContainer>> {
    list_containers_with_retries(ctx, None, || true)
}

fn docker_unreachable_error() -> Error {
    Error::unreachable("Docker does not respond")
}

/// Returns whether the engine's container list can be trusted to show which Docker containers
/// exist.
///
/// It cannot if the engine is Podman. Nor can it if the engine has no images or containers, like a
/// Docker that started with an empty data directory.
fn is_container_list_reliable(ctx: &Context) -> Result<bool> {
    let info = ctx.connect_engine()?.query_info(&ctx.interrupt)?;
    Ok(!info.is_podman() && !info.has_no_images_or_containers())
}

/// Frees a removed container's addresses, and returns the freed reservations.
///
/// If there is a new container with the same name and no address yet, it inherits the retained
/// addresses that are not fixed. Compose may wait a long time before it starts that container.
pub fn free_or_pass_to_successor(
    ctx: &Context,
    reservations: Vec<ContainerIpReservation>,
) -> Result<Vec<ContainerIpReservation>> {
    let docker_containers = list_containers_that_may_use_addresses(ctx, &reservations)?;

    let mut freed = Vec::new();
    for reservation in reservations {
        if let Some(successor_id) =
            reservation.find_container_id_inheriting_address(&docker_containers)
        {
            let mut successor = reservation.holder.clone();
            successor.id = successor_id.into();
            reservation.transfer_to_owner(ctx, &successor)?;
            continue;
        }

        // An address that Docker has not released may belong to a new container by now.
        let is_still_used =
            reservation.holder.in_use && reservation.is_used_by_any_container(&docker_containers);
        if !is_still_used {
            reservation.free(ctx)?;
            freed.push(reservation);
        }
    }
    Ok(freed)
}

/// Lists the containers that may use or inherit the reserved addresses. If any of the addresses is
/// in use, lists all containers. Otherwise lists only those named like the owner of a reservation.
fn list_containers_that_may_use_addresses(
    ctx: &Context,
    reservations: &[ContainerIpReservation],
) -> Result<Vec<ListedContainer>> {
    if reservations.iter().any(|reservation| reservation.holder.in_use) {
        return list_all_containers(ctx);
    }

    let names: Vec<_> = reservations
        .iter()
        .map(|reservation| reservation.holder.name.clone())
        .filter(|name| !name.is_empty())
        .collect();
    if names.is_empty() {
        return Ok(Vec::new());
    }
    list_containers_with_retries(ctx, Some(("name", &names)), || true)
}

/// Frees the addresses of containers that no longer exist, and marks the addresses of stopped
/// containers as retained. Then removes the pools' networks that have become unused.
///
/// An address may only seem unused, because Docker is about to use it or to recreate its container.
/// A reservation is therefore changed only if the previous call found it unused too, as
/// `previously_unused` tells, or if `at_once` is set and its owner is known. Returns the unused
/// reservations that were left unchanged, for the next call.
pub fn free_or_retain_unused_addresses(
    ctx: &Context,
    previously_unused: &[ContainerIpReservation],
    at_once: bool,
) -> Result<Vec<ContainerIpReservation>> {
    // Read the reservations before querying Docker: a container always exists before it gets an
    // address.
    let reservations = list_container_ip_reservations(ctx)?;
    let mut unused_for_next_call = Vec::new();
    // Without a reliable list, every container would seem to be deleted.
    if reservations.is_empty() || !is_container_list_reliable(ctx)? {
        return Ok(unused_for_next_call);
    }

    // List the starting containers both before and after the query, because a container may start
    // meanwhile.
    let mut starting_ids = runc_init::list_starting_container_ids();
    let docker_containers = list_all_containers(ctx)?;
    starting_ids.extend(runc_init::list_starting_container_ids());

    for reservation in reservations {
        let Some(staleness) =
            reservation.find_why_reservation_is_stale(&docker_containers, &starting_ids)
        else {
            continue;
        };
        let is_due = previously_unused.contains(&reservation)
            || (at_once && reservation.holder.has_id_or_name());
        if !is_due {
            unused_for_next_call.push(reservation);
            continue;
        }

        match staleness {
            Staleness::ContainerDeleted => reservation.free(ctx)?,
            Staleness::ContainerStopped => reservation.retain_for_restart_or_free(ctx)?,
        }
    }

    pool::remove_unused_networks(ctx)?;
    Ok(unused_for_next_call)
}

/// Frees the addresses retained for removed containers, for `netpipe gc`, and appends a line for
/// each to `report`.
///
/// Unlike the agent, this allows no grace period. It frees nothing unless the engine is a running
/// Docker with netpipe networks, because a command may be pointed at any engine.
pub fn gc_removed_container_addresses(ctx: &Context, report: &mut Vec<String>) -> Result<()> {
    let mut ids = list_ids_with_retained_addresses(ctx)?;
    let Ok(mut engine) = ctx.connect_engine() else {
        return Ok(());
    };
    if ids.is_empty() {
        return Ok(());
    }

    let is_running_docker =
        engine_status::is_engine_running(Path::new(&engine.canonical_socket_path()))
            && is_container_list_reliable(ctx)?;
    if !is_running_docker {
        return Ok(());
    }
    let netpipe_networks =
        engine.list_networks_using_plugin(&ctx.interrupt).ok_or_else(docker_unreachable_error)?;
    if netpipe_networks.is_empty() {
        return Ok(());
    }

    // Use the full timeout for a slow Docker, because this query does not delay any container's
    // start.
    let filters = [];
    let docker_containers = engine.list_containers(&filters, &ctx.interrupt)?;
    ids.retain(|id| !docker_containers.iter().any(|container| container.id.starts_with(id)));
    for id in ids {
        let reservations = list_reservations_of_container(ctx, &id)?;
        for reservation in free_or_pass_to_successor(ctx, reservations)? {
            let ip = reservation.ip;
            let network = reservation.network;
            let name = escape_and_truncate(&reservation.holder.name);
            report.push(format!(
                "address {ip} of {network}: freed, its container {name} no longer exists"
            ));
        }
    }
    Ok(())
}

fn list_ids_with_retained_addresses(ctx: &Context) -> Result<BTreeSet<String>> {
    let mut ids = BTreeSet::new();
    for ContainerIpReservation { holder, .. } in list_container_ip_reservations(ctx)? {
        if !holder.in_use && !holder.id.is_empty() {
            ids.insert(holder.id);
        }
    }
    Ok(ids)
}
