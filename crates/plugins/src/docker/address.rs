//! Chooses a Docker container's IP address, in networks that use `--ipam-driver netpipe`. Start at
//! `handle_request_address`.
//!
//! Docker requests an address at each start, and releases it at each stop. A container should keep
//! its address, even if Compose replaces it. So a released address is *retained*: its `holder`,
//! stored as a text *note*, has `in_use` cleared, and it stays reserved until the container is
//! removed, unless no other address is available.
//!
//! Docker before 29 does not say for which container it asks. `requesting_container` then guesses
//! the `new_holder` among the starting containers, and this file has to recover from a wrong guess.
//!
//! Docker may request a tenant's *pool* (subnet) before netpipe knows the network's name, and the
//! pool then has a placeholder instead.

mod free;
mod retained;
mod segments;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Value, json};

use super::address_owner::{self, ContainerIpReservation};
use super::pool::DockerPool;
use super::requesting_container::{RequestingContainer, identify_reservation_owner_for_request};
use super::tenant::pending;
use super::{DockerCleanupTask, DockerDriver, parse_ip};
use free::FreeAddressConstraints;
use netpipe_base::{Error, ErrorKind, Result, lock_ignoring_poison};
use netpipe_containers::runc_init;
use netpipe_context::Context;
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::reservation_note::DockerContainerReservation;
use netpipe_spec::NetworkSpec;
use netpipe_tenants::ipam::{self, container_addresses, ip_with_prefix_len_of_its_subnet};
use retained::{
    ReusableReservation, find_ip_retained_for_container, may_have_lost_ip_to_concurrent_start,
    probe_retained_ip_and_free_if_taken, take_ip_of_remote_stopped_container,
    take_ip_of_stopped_container,
};
use segments::find_bridge_of_network_containing_ip;

const ADDRESS_TYPE_OPTION: &str = "RequestAddressType";
const GATEWAY_ADDRESS_TYPE: &str = "com.docker.network.gateway";
/// The option that holds the endpoint's MAC, present only in requests for containers. Docker sends
/// it because the driver sets `RequiresMACAddress`.
const ENDPOINT_MAC_OPTION: &str = "com.docker.network.endpoint.macaddress";
/// The option that holds the container's name, which Docker sends from version 29 on.
const ENDPOINT_NAME_OPTION: &str = "com.docker.network.endpoint.name";

/// The body of `RequestAddress`, `ReleaseAddress` or `ReleasePool`.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamAddressRequest {
    #[serde(rename = "PoolID")]
    pub pool: String,
    address: String,
    options: Option<BTreeMap<String, String>>,
}

impl IpamAddressRequest {
    fn option(&self, name: &str) -> Option<&str> {
        self.options.as_ref()?.get(name).map(String::as_str)
    }
}

/// Handles `RequestAddress`, for a gateway, an auxiliary address or a container.
///
/// `is_retry` means that an earlier attempt at this call may already have reserved an address.
pub fn handle_request_address(
    driver: &DockerDriver,
    ctx: &Context,
    request: &IpamAddressRequest,
    is_retry: bool,
) -> Result<Value> {
    let pool: DockerPool = request.pool.parse()?;
    let ip = parse_ip(&request.address)?;
    let is_for_gateway = request.option(ADDRESS_TYPE_OPTION) == Some(GATEWAY_ADDRESS_TYPE);
    let mac_text = request.option(ENDPOINT_MAC_OPTION);
    let is_for_container = mac_text.is_some();

    // Docker uses this one call for three purposes. A request with an address but without a MAC is
    // for an `--aux-address`.
    let address = if is_for_gateway {
        allocate_gateway(driver, ctx, &pool, ip)?
    } else if !is_for_container && let Some(ip) = ip {
        reserve_auxiliary_address(ctx, &pool, ip)?
    } else {
        let requester = RequestingContainer {
            ip,
            name: request.option(ENDPOINT_NAME_OPTION),
            mac: mac_text.and_then(|text| text.parse().ok()),
        };
        allocate_and_remember_container_ip(driver, ctx, &pool, &requester, is_retry)?
    };
    Ok(json!({ "Address": address, "Data": {} }))
}

/// Handles a request for the pool's gateway. `ip` is the address that the user chose, if any.
fn allocate_gateway(
    driver: &DockerDriver,
    ctx: &Context,
    pool: &DockerPool,
    ip: Option<IpAddr>,
) -> Result<IpNetwork> {
    if pool.has_placeholder_network() {
        return driver.pending.allocate_gateway(pool, ip);
    }
    // Docker asks for a gateway even if the user has not chosen one. Answer such a request with a
    // placeholder address, which is not recorded as the network's gateway.
    if ip.is_none()
        && let Some(placeholder) =
            driver.placeholder_gateways.allocate_placeholder_gateway(pool.subnet, Instant::now())
    {
        return Ok(placeholder);
    }
    pool.reserve_gateway(ctx, ip)
}

/// Allocates a container's address, and remembers it for `record_address_owners`.
fn allocate_and_remember_container_ip(
    driver: &DockerDriver,
    ctx: &Context,
    pool: &DockerPool,
    requester: &RequestingContainer<'_>,
    is_retry: bool,
) -> Result<IpNetwork> {
    // After a reboot, addresses of the previous boot may still be marked as in use. First mark them
    // as merely kept for their containers' next start.
    driver.boot.retain_old_ips_before_address_request(ctx, requester.mac)?;
    // A tenant's network may not exist yet when its first container starts, and is then created.
    let may_create_network = true;
    let pool = pending::resolve_or_create_pool_network(ctx, pool, may_create_network)?;

    let address = allocate_container_address(driver, ctx, &pool, requester, is_retry)?;
    lock_ignoring_poison(&driver.recent_allocations).push((pool.network, address.ip()));
    Ok(address)
}

/// Handles a request for an `--aux-address`, which no container may get.
fn reserve_auxiliary_address(ctx: &Context, pool: &DockerPool, ip: IpAddr) -> Result<IpNetwork> {
    // Skip the reservation if the pool has no real network yet. Docker passes the address again in
    // `CreateNetwork`.
    if pool.has_placeholder_network() {
        return Ok(IpNetwork::new(ip, pool.subnet.prefix()).unwrap_or(ip.into()));
    }

    let is_gateway = false;
    pool.exclude_address(ctx, ip, is_gateway)?;
    let spec = ipam::get_network_spec_or_fail(ctx, &pool.network)?;
    ip_with_prefix_len_of_its_subnet(&spec, &pool.network, ip)
}

/// Allocates a container's address. The sources are tried in this order:
///
/// - The address that an earlier attempt at this same call reserved.
/// - The address that was retained for the container on this host, as after `docker restart`.
/// - The address retained for it on another host of the fabric.
/// - The fixed address that it requests with `--ip`, or else a free address.
/// - Without `--ip`, the retained address of another container, if no free one can be reserved.
fn allocate_container_address(
    driver: &DockerDriver,
    ctx: &Context,
    pool: &DockerPool,
    requester: &RequestingContainer<'_>,
    is_retry: bool,
) -> Result<IpNetwork> {
    let spec = ipam::get_network_spec_or_fail(ctx, &pool.network)?;
    // Reservations change by compare-and-swap (CAS), so an attempt that loses a race starts over.
    for _ in 0..MAX_CAS_ATTEMPTS {
        let reservations = address_owner::list_pool_reservations(ctx, pool)?;
        let new_holder =
            identify_reservation_owner_for_request(driver, ctx, pool, &reservations, requester);

        let earlier_attempt = if is_retry {
            find_reservation_of_earlier_attempt(ctx, &reservations, requester)
        } else {
            None
        };
        let reusable = earlier_attempt
            .or_else(|| find_ip_retained_for_container(&reservations, &new_holder, requester));
        let Some(reusable) = reusable else {
            return allocate_ip_without_local_reservation(
                driver,
                ctx,
                pool,
                spec,
                &reservations,
                requester.ip,
                &new_holder,
            );
        };

        // The transfer fails if another starting container was mistaken for this one and got the
        // address first. The next attempt can tell the two apart. The loop also repeats if another
        // machine has taken the address while the container was stopped.
        let reservation = reusable.reservation;
        if reservation.transfer_to_owner(ctx, &reusable.new_holder)?
            && probe_retained_ip_and_free_if_taken(ctx, &spec, reservation, reusable.new_holder)?
        {
            return ip_with_prefix_len_of_its_subnet(&spec, &pool.network, reservation.ip);
        }
    }
    Err(Error::failed("the network's addresses keep changing").with_hint("try again"))
}

/// Allocates an address for a container that has no reservation on this host.
fn allocate_ip_without_local_reservation(
    driver: &DockerDriver,
    ctx: &Context,
    pool: &DockerPool,
    spec: NetworkSpec,
    reservations: &[ContainerIpReservation],
    requested_ip: Option<IpAddr>,
    new_holder: &DockerContainerReservation,
) -> Result<IpNetwork> {
    // The user may have stopped the container on another host of the fabric, and be starting it
    // here. The address is then retained for the container on that other host.
    let spans_hosts = ctx.local_fabric_overlay_config().is_some() && spec.tenant.is_some();
    if spans_hosts
        && let Some(ip) = take_ip_of_remote_stopped_container(ctx, pool, requested_ip, new_holder)?
    {
        return ip_with_prefix_len_of_its_subnet(&spec, &pool.network, ip);
    }

    match requested_ip {
        Some(ip) => reserve_requested_ip(ctx, pool, &spec, ip, new_holder),
        None => {
            reserve_free_or_stopped_container_ip(driver, ctx, pool, spec, reservations, new_holder)
        }
    }
}

/// Finds the reservation that an earlier attempt at the same request made. The container that is
/// recorded in it stays the same.
fn find_reservation_of_earlier_attempt<'a>(
    ctx: &Context,
    reservations: &'a [ContainerIpReservation],
    requester: &RequestingContainer<'_>,
) -> Option<ReusableReservation<'a>> {
    let reservation = reservations
        .iter()
        .find(|reservation| is_from_earlier_attempt(ctx, reservation, requester))?;
    Some(ReusableReservation { reservation, new_holder: reservation.holder.clone() })
}

/// Returns whether an earlier attempt at the same request made `reservation`.
///
/// The MAC and the name must match, and no link may have the address yet. Unless the request is for
/// a fixed address, the reservation's container must also be unknown or still be starting.
fn is_from_earlier_attempt(
    ctx: &Context,
    reservation: &ContainerIpReservation,
    requester: &RequestingContainer<'_>,
) -> bool {
    let ContainerIpReservation { network, ip, holder } = reservation;
    let is_same_container =
        holder.mac == requester.mac && requester.name.is_none_or(|name| holder.name == name);
    if !is_same_container {
        return false;
    }

    let fits_request = match requester.ip {
        Some(requested_ip) => requested_ip == *ip,
        None => {
            holder.id.is_empty() || runc_init::list_starting_container_ids().contains(&holder.id)
        }
    };
    fits_request
        // This lookup finds an owner only while the address is reserved but not yet on a link.
        && matches!(
            address_owner::find_owner_of_unattached_address(ctx, network, *ip),
            Ok(Some(_))
        )
}

fn reserve_requested_ip(
    ctx: &Context,
    pool: &DockerPool,
    spec: &NetworkSpec,
    ip: IpAddr,
    new_holder: &DockerContainerReservation,
) -> Result<IpNetwork> {
    let note = new_holder.to_note(&ctx.host);
    let link = find_bridge_of_network_containing_ip(ctx, &pool.network, spec, ip)?;
    container_addresses::ContainerAddressRequest::new_address_request_on_link(
        ctx,
        &pool.network,
        spec,
        &note,
        link.as_ref(),
    )?
    .reserve_addresses(&[ip])?;
    ip_with_prefix_len_of_its_subnet(spec, &pool.network, ip)
}

/// Reserves a free address of the pool. If there is none, or in some cases while the store is
/// offline, takes the address of a stopped container.
fn reserve_free_or_stopped_container_ip(
    driver: &DockerDriver,
    ctx: &Context,
    pool: &DockerPool,
    spec: NetworkSpec,
    reservations: &[ContainerIpReservation],
    new_holder: &DockerContainerReservation,
) -> Result<IpNetwork> {
    let choice = FreeAddressConstraints::new(ctx, pool, spec)?;
    let spec = &choice.spec;
    let note = new_holder.to_note(&ctx.host);
    let request = choice.build_request(ctx, &note)?;
    let error = match request.reserve_free_addresses(&choice.skipped_ips, &choice.other_networks) {
        Ok(chosen) => {
            let nothing_chosen =
                || Error::failed(format!("no address of {} was chosen", pool.subnet));
            return chosen.first().copied().ok_or_else(nothing_chosen);
        }
        Err(error) => error,
    };

    // Docker does not retry a failed start, so fall back on a stopped container's address in two
    // cases. A conflict means that the pool has no free address left. Or netpipe's database is
    // offline, and the container may have lost its own address to a concurrent start.
    let may_fall_back = error.kind() == ErrorKind::Conflict
        || (ctx.records.is_offline() && may_have_lost_ip_to_concurrent_start(driver, reservations));
    if may_fall_back
        && let Some(ip) = take_ip_of_stopped_container(ctx, spec, reservations, new_holder)?
    {
        return ip_with_prefix_len_of_its_subnet(spec, &pool.network, ip);
    }
    Err(error)
}

/// Handles `ReleaseAddress`. A stopped container keeps its address for its next start, if netpipe
/// knows the container's ID or name.
pub fn handle_release_address(driver: &DockerDriver, request: &IpamAddressRequest) -> Result<()> {
    let ip = parse_ip(&request.address)?.ok_or_else(|| Error::usage("no address is specified"))?;
    let pool: DockerPool = request.pool.parse()?;

    let released = driver.run_with_store_or_offline_copy(|ctx| {
        let may_create_network = false;
        let pool = match pending::resolve_or_create_pool_network(ctx, &pool, may_create_network) {
            // The pool's network was deleted, or never had a container.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            result => result?,
        };
        let reservations = address_owner::list_pool_reservations(ctx, &pool)?;
        match reservations.iter().find(|reservation| reservation.ip == ip) {
            Some(reservation) => reservation.retain_for_restart_or_free(ctx),
            None => Ok(()),
        }
    });
    // Docker does not repeat a failed release, so the daemon is asked to clean up later.
    released.inspect_err(|_| (driver.queue_cleanup)(DockerCleanupTask::Addresses))
}
