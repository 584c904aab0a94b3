//! The containers that hold Docker's addresses, as recorded in the reservations' notes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use super::pool::{self, DockerPool};
use netpipe_base::{Error, Result};
use netpipe_containers::Container;
use netpipe_containers::ListedContainer;
use netpipe_containers::networks::DRIVER_NAME;
use netpipe_containers::{engine_status, runc_init};
use netpipe_context::Context;
use netpipe_registry::reservation_note::DockerContainerReservation;
use netpipe_spec::{NetworkName, escape_and_truncate};
use netpipe_tenants::ipam::network;

/// An address of one of this host's containers. Its methods change nothing if a link has the
/// address, or if it has another holder by now.
#[derive(Debug, PartialEq, Eq)]
pub struct ContainerIpReservation {
    pub network: NetworkName,
    pub ip: IpAddr,
    pub holder: DockerContainerReservation,
}

impl ContainerIpReservation {
    /// Gives the address to another holder, and returns whether that worked.
    pub fn transfer_to_owner(
        &self,
        ctx: &Context,
        to: &DockerContainerReservation,
    ) -> Result<bool> {
        let before = self.holder.to_note(&ctx.host);
        let after = to.to_note(&ctx.host);
        let registry = ctx.registry()?;
        registry.replace_reservation_note(&self.network, self.ip, &before, &after)
    }

    /// Keeps the address for its container's next start, or frees it if the container is unknown.
    pub fn retain_for_restart_or_free(&self, ctx: &Context) -> Result<()> {
        if self.holder.has_id_or_name() {
            self.transfer_to_owner(ctx, &self.holder.with_in_use(false))
                .map(drop)
        } else {
            self.free(ctx)
        }
    }

    pub(super) fn free(&self, ctx: &Context) -> Result<()> {
        let registry = ctx.registry()?;
        let note = self.holder.to_note(&ctx.host);
        registry
            .free_reservation_with_note(&self.network, self.ip, &note)
            .map(drop)
    }

    /// Whether a container in Docker's list has the address now.
    fn is_used_by_any_container(&self, containers: &[ListedContainer]) -> bool {
        let has_address = |container: &ListedContainer| container.addresses.contains(&self.ip);
        containers.iter().any(has_address)
    }

    fn belongs_to_container(&self, id: &str) -> bool {
        !self.holder.id.is_empty() && id.starts_with(&self.holder.id)
    }
}

fn list_reservations_in_networks(
    ctx: &Context,
    networks: &[NetworkName],
) -> Result<Vec<ContainerIpReservation>> {
    ctx.records.with_allocated_addresses(|addresses| {
        let mut held = Vec::new();
        for name in networks {
            held.extend(addresses.own_reservations(name).filter_map(|(ip, note)| {
                let holder = DockerContainerReservation::from_note(&ctx.host, note)?;
                let network = name.clone();
                Some(ContainerIpReservation {
                    network,
                    ip,
                    holder,
                })
            }));
        }
        held
    })
}

pub(super) fn list_container_ip_reservations(ctx: &Context) -> Result<Vec<ContainerIpReservation>> {
    let names = network::list(ctx)?.into_iter().map(|(name, _)| name);
    list_reservations_in_networks(ctx, &names.collect::<Vec<_>>())
}

/// The token of an address whose pool is being replaced. Its container's next start gives it the new one.
const NEXT_POOL_TOKEN: &str = "next";

fn is_reservation_for_pool(holder: &DockerContainerReservation, token: &str) -> bool {
    holder.token == token || holder.token == NEXT_POOL_TOKEN
}

/// Lets stopped containers keep their addresses while Docker's copy of a network is recreated.
pub(super) fn retain_ips_for_replacement_pool(ctx: &Context, network: &NetworkName) -> Result<()> {
    for held in list_reservations_in_networks(ctx, std::slice::from_ref(network))? {
        if !held.holder.uses && held.holder.token != NEXT_POOL_TOKEN {
            let mut holder = held.holder.clone();
            holder.token = NEXT_POOL_TOKEN.into();
            held.transfer_to_owner(ctx, &holder)?;
        }
    }
    Ok(())
}

pub(super) fn list_pool_reservations(
    ctx: &Context,
    pool: &DockerPool,
) -> Result<Vec<ContainerIpReservation>> {
    let mut held = list_reservations_in_networks(ctx, std::slice::from_ref(&pool.network))?;
    held.retain(|held| {
        is_reservation_for_pool(&held.holder, &pool.token) && pool.subnet.contains(held.ip)
    });
    Ok(held)
}

pub fn list_reservations_of_container(
    ctx: &Context,
    id: &str,
) -> Result<Vec<ContainerIpReservation>> {
    let mut held = list_container_ip_reservations(ctx)?;
    held.retain(|held| held.belongs_to_container(id));
    Ok(held)
}

/// `ReleasePool`: frees the addresses kept for a removed network's containers.
pub(super) fn free_ips_and_unregister_pool(ctx: &Context, pool: &DockerPool) -> Result<()> {
    for held in list_pool_reservations(ctx, pool)? {
        if held.holder.token != NEXT_POOL_TOKEN {
            held.free(ctx)?;
        }
    }
    pool.unregister(ctx)
}

/// Frees the addresses of the pools with these tokens.
pub(super) fn free_addresses_of_pools(
    ctx: &Context,
    network: &NetworkName,
    tokens: &[String],
) -> Result<()> {
    let held = list_reservations_in_networks(ctx, std::slice::from_ref(network))?;
    let mut own = held
        .iter()
        .filter(|held| tokens.contains(&held.holder.token));
    own.try_for_each(|held| held.free(ctx))
}

/// Records an address's container, once Docker has reported it.
pub(super) fn record_container_as_owner(
    ctx: &Context,
    space: &NetworkName,
    ip: IpAddr,
    found: &Container,
) -> Result<()> {
    ctx.registry()?.edit_reservation_note(space, ip, |note| {
        let holder = DockerContainerReservation {
            uses: true,
            id: found.id.get(..runc_init::SHORT_ID_LEN)?.into(),
            name: found.name.clone(),
            ..DockerContainerReservation::from_note(&ctx.host, note)?
        };
        Some(holder.to_note(&ctx.host))
    })?;
    // Free its previous address: before Docker 28, that is unknown when the container starts.
    let now = ctx.registry()?.address_record(space, ip)?;
    let now = now.and_then(|held| DockerContainerReservation::from_note(&ctx.host, &held.note?));
    let Some(now) = now else { return Ok(()) };
    let is_old = |holder: &DockerContainerReservation| {
        !holder.uses && holder.id == now.id && is_reservation_for_pool(holder, &now.token)
    };
    let mut old = list_reservations_in_networks(ctx, std::slice::from_ref(space))?;
    old.retain(|old| old.ip.is_ipv4() == ip.is_ipv4() && old.ip != ip && is_old(&old.holder));
    old.iter().try_for_each(|old| old.free(ctx))
}

/// The holder of an address that Docker has just been given; none if a link has it already.
pub(super) fn find_owner_of_unattached_address(
    ctx: &Context,
    network: &NetworkName,
    ip: IpAddr,
) -> Result<Option<DockerContainerReservation>> {
    let held = ctx.registry()?.address_record(network, ip)?;
    let unused = held.filter(|held| held.owner.is_none());
    let holder =
        unused.and_then(|held| DockerContainerReservation::from_note(&ctx.host, &held.note?));
    Ok(holder.filter(|holder| holder.uses))
}

/// Docker's containers, or those with one of these ids or names. A busy Docker is asked up to four
/// times while it `is_running`: without the answer, a replaced container loses its address.
pub(super) fn list_containers_with_retries(
    ctx: &Context,
    filter: Option<(&str, &[String])>,
    is_running: impl Fn() -> bool,
) -> Result<Vec<ListedContainer>> {
    let mut engine = ctx.connect_engine()?;
    let mut attempts =
        (0..4).take_while(|_| is_running() && ctx.interrupt.fail_if_interrupted().is_ok());
    let found = attempts.find_map(|_| match filter {
        Some((key, values)) => engine.try_list_matching_containers(key, values, &ctx.interrupt),
        None => engine.try_list_containers(&ctx.interrupt),
    });
    ctx.interrupt.fail_if_interrupted()?;
    found.ok_or_else(docker_unreachable_error)
}

fn docker_unreachable_error() -> Error {
    Error::unreachable("Docker does not answer")
}

/// Whether the engine can tell which of Docker's containers exist. One that has started with an empty
/// data directory knows none of them.
fn is_container_list_reliable(ctx: &Context) -> Result<bool> {
    let abilities = ctx.connect_engine()?.query_info(&ctx.interrupt)?;
    Ok(!abilities.is_podman() && !abilities.has_no_images_or_containers())
}

/// Frees a removed container's addresses, and returns them. A new container of its name that has not
/// started yet gets them instead: Compose may wait long for what that one depends on.
pub fn free_or_pass_to_successor(
    ctx: &Context,
    addresses: Vec<ContainerIpReservation>,
) -> Result<Vec<ContainerIpReservation>> {
    let mut names = Vec::from_iter(addresses.iter().map(|held| held.holder.name.clone()));
    names.retain(|name| !name.is_empty());
    let listed = if addresses.iter().any(|held| held.holder.uses) {
        list_containers_with_retries(ctx, None, || true)?
    } else if names.is_empty() {
        Vec::new()
    } else {
        list_containers_with_retries(ctx, Some(("name", &names)), || true)?
    };
    let mut freed = Vec::new();
    for held in addresses {
        let mut holder = held.holder.clone();
        let mut waiting = listed.iter().filter(|new| new.addresses.is_empty());
        let heir =
            waiting.find(|new| new.name == holder.name && !held.belongs_to_container(&new.id));
        let heir = heir.and_then(|heir| heir.id.get(..runc_init::SHORT_ID_LEN));
        if let Some(id) = heir.filter(|_| !holder.uses && !holder.fixed) {
            holder.id = id.into();
            held.transfer_to_owner(ctx, &holder)?;
        } else if !(holder.uses && held.is_used_by_any_container(&listed)) {
            // An address that Docker has not released may belong to a new container by now.
            held.free(ctx)?;
            freed.push(held);
        }
    }
    Ok(freed)
}

/// Frees the addresses that no container has, and marks those of stopped containers as kept.
///
/// Docker may be about to use an address, or to replace a container. So only those change that were
/// unused `before`, and with `at_once` all whose holder is known. Returns the other unused ones.
pub fn free_or_retain_unused_addresses(
    ctx: &Context,
    before: &[ContainerIpReservation],
    at_once: bool,
) -> Result<Vec<ContainerIpReservation>> {
    // Ask Docker after reading the addresses: a container exists before it has one.
    let addresses = list_container_ip_reservations(ctx)?;
    let mut unused = Vec::new();
    if addresses.is_empty() || !is_container_list_reliable(ctx)? {
        return Ok(unused);
    }
    // Read the starting containers before and after, since one may start meanwhile.
    let mut starting = runc_init::list_starting_container_ids();
    let listed = list_containers_with_retries(ctx, None, || true)?;
    starting.extend(runc_init::list_starting_container_ids());
    for held in addresses
        .into_iter()
        .filter(|held| !held.is_used_by_any_container(&listed))
    {
        let holder = &held.holder;
        let exists = listed
            .iter()
            .any(|found| held.belongs_to_container(&found.id));
        let is_gone = !exists && !listed.iter().any(|found| found.name == holder.name);
        let is_stopped = exists && holder.uses && !starting.contains(&holder.id);
        let is_due = before.contains(&held) || at_once && holder.has_id_or_name();
        if is_due && is_gone {
            held.free(ctx)?;
        } else if is_due && is_stopped {
            held.retain_for_restart_or_free(ctx)?;
        } else if is_gone || is_stopped {
            unused.push(held);
        }
    }
    pool::remove_unused_networks(ctx)?;
    Ok(unused)
}

/// Frees the addresses that removed containers keep, without the agent's grace, and adds a line for
/// each to `done`. Only a running Docker that has networks of netpipe's is asked: a command may be
/// given any engine.
pub fn gc_removed_container_addresses(ctx: &Context, done: &mut Vec<String>) -> Result<()> {
    let holders = list_container_ip_reservations(ctx)?
        .into_iter()
        .map(|held| held.holder);
    let kept = holders.filter(|holder| !holder.uses && !holder.id.is_empty());
    let mut ids: BTreeSet<_> = kept.map(|holder| holder.id).collect();
    let Some(mut engine) = ctx.connect_engine().ok().filter(|_| !ids.is_empty()) else {
        return Ok(());
    };
    if !engine_status::is_engine_running(Path::new(&engine.canonical_socket_path()))
        || !is_container_list_reliable(ctx)?
    {
        return Ok(());
    }
    let networks = engine.list_networks_using_plugin(DRIVER_NAME, &ctx.interrupt);
    if networks.ok_or_else(docker_unreachable_error)?.is_empty() {
        return Ok(());
    }
    // No container waits for this answer, so a slow Docker gets the full timeout.
    let listed = engine.list_containers(&[], &ctx.interrupt)?;
    ids.retain(|id| !listed.iter().any(|container| container.id.starts_with(id)));
    for id in ids {
        for held in free_or_pass_to_successor(ctx, list_reservations_of_container(ctx, &id)?)? {
            let ip = held.ip;
            let network = held.network;
            let name = escape_and_truncate(&held.holder.name);
            done.push(format!(
                "address {ip} of {network}: freed, its container {name} no longer exists"
            ));
        }
    }
    Ok(())
}
