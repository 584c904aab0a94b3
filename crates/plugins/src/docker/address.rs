//! The calls about a container's address, whichever driver creates its link.
//!
//! Docker does not say for which container it requests an address. netpipe recognises a starting
//! container by runc's process in it, and gives it its previous address, or that of the previous
//! container of that name. An address is kept until its container is removed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Instant;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Value, json};

use super::address_owner::{self, ContainerIpReservation};
use super::pool::DockerPool;
use super::tenant::pending;
use super::{DockerCleanupTask, DockerDriver, parse_ip};
use crate::builtin_driver_options::first_usable_ip_of_subnet;
use netpipe_base::{Error, ErrorKind, Result, lock_ignoring_poison};
use netpipe_containers::Container;
use netpipe_containers::ListedContainer;
use netpipe_containers::runc_init;
use netpipe_context::Context;
use netpipe_host::ipam_warning;
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::reservation_note::DockerContainerReservation;
use netpipe_registry::segment::Segment;
use netpipe_spec::{AddressRange, IfName, LinkArg, LinkKind, Mac, NetworkSpec};
use netpipe_tenants::ipam::{self, address_with_subnet_prefix, container_addresses, network};

/// Docker's options of a request for an address.
const ADDRESS_TYPE_OPTION: &str = "RequestAddressType";
const GATEWAY_ADDRESS_TYPE: &str = "com.docker.network.gateway";
/// Only requests for containers have it; Docker sends it because of `RequiresMACAddress`.
const ENDPOINT_MAC_OPTION: &str = "com.docker.network.endpoint.macaddress";
/// The name of the container, from Docker 29.
const ENDPOINT_NAME_OPTION: &str = "com.docker.network.endpoint.name";

/// In a subnet with more addresses than this, one is kept free for a router.
const SMALL_SUBNET_MAX_ADDRESSES: usize = 7;

/// A call about an address or its pool.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamAddressRequest {
    #[serde(rename = "PoolID")]
    pub pool: String,
    address: String,
    options: Option<BTreeMap<String, String>>,
}

/// What Docker says about the container in an address request.
struct RequestingContainer<'a> {
    /// The fixed address (`--ip`).
    ip: Option<IpAddr>,
    name: Option<&'a str>,
    mac: Option<Mac>,
}

/// `RequestAddress`: for a gateway, an auxiliary address or a container.
pub fn handle_request_address(
    driver: &DockerDriver,
    ctx: &Context,
    wanted: &IpamAddressRequest,
    is_again: bool,
) -> Result<Value> {
    let pool: DockerPool = wanted.pool.parse()?;
    let ip = parse_ip(&wanted.address)?;
    let option = |name: &str| wanted.options.as_ref().and_then(|all| all.get(name));
    let is_gateway = option(ADDRESS_TYPE_OPTION).is_some_and(|kind| kind == GATEWAY_ADDRESS_TYPE);
    let spared = || {
        driver
            .spared
            .allocate_for_subnet(pool.subnet, Instant::now())
    };
    let is_unnamed = pool.has_placeholder_network();
    let address = match ip {
        _ if is_unnamed && is_gateway => driver.pending.allocate_gateway(&pool, ip)?,
        // `CreateNetwork` has the auxiliary addresses too.
        Some(ip) if is_unnamed && option(ENDPOINT_MAC_OPTION).is_none() => {
            IpNetwork::new(ip, pool.subnet.prefix()).unwrap_or(ip.into())
        }
        None if is_gateway && let Some(spared) = spared() => spared,
        _ if is_gateway => pool.reserve_gateway(ctx, ip)?,
        Some(ip) if option(ENDPOINT_MAC_OPTION).is_none() => {
            // `--aux-address`
            pool.exclude_address(ctx, ip, false)?;
            address_with_subnet_prefix(
                &ipam::get_network_spec_or_fail(ctx, &pool.network)?,
                &pool.network,
                ip,
            )?
        }
        _ => {
            let name = option(ENDPOINT_NAME_OPTION).map(String::as_str);
            let mac = option(ENDPOINT_MAC_OPTION).and_then(|mac| mac.parse().ok());
            driver.boot.retain_previous_boot_addresses(ctx)?;
            let pool = pending::resolve_or_create_pool_network(ctx, &pool, true)?;
            let address = allocate_container_address(
                driver,
                ctx,
                &pool,
                &RequestingContainer { ip, name, mac },
                is_again,
            )?;
            lock_ignoring_poison(&driver.allocated).push((pool.network, address.ip()));
            address
        }
    };
    Ok(json!({ "Address": address, "Data": {} }))
}

/// A container's address: its previous one, the requested one, or a free one.
fn allocate_container_address(
    driver: &DockerDriver,
    ctx: &Context,
    pool: &DockerPool,
    asker: &RequestingContainer<'_>,
    is_again: bool,
) -> Result<IpNetwork> {
    let spec = ipam::get_network_spec_or_fail(ctx, &pool.network)?;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let held = address_owner::list_pool_reservations(ctx, pool)?;
        let ids = list_candidate_container_ids(&held, asker);
        let (id, name) = identify_requesting_container(driver, ctx, &ids, &held, asker);
        let starting = DockerContainerReservation {
            uses: true,
            fixed: asker.ip.is_some(),
            id,
            name,
            token: pool.token.clone(),
            mac: asker.mac,
        };
        // An earlier attempt at this call may have got an address.
        let is_given = |ContainerIpReservation { ip, holder, .. }: &&ContainerIpReservation| {
            let is_starting = || {
                holder.id.is_empty()
                    || runc_init::list_starting_container_ids().contains(&holder.id)
            };
            (is_again && holder.mac == asker.mac)
                && asker.name.is_none_or(|name| holder.name == name)
                && asker.ip.map_or_else(is_starting, |asked| asked == *ip)
                && matches!(
                    address_owner::find_owner_of_unattached_address(ctx, &pool.network, *ip),
                    Ok(Some(_))
                )
        };
        let given = held.iter().find(is_given).map(|it| (it, it.holder.clone()));
        let ip = match (
            given.or_else(|| find_ip_retained_for_container(&held, &starting, asker)),
            asker.ip,
        ) {
            (Some((own, holder)), _) if own.transfer_to_owner(ctx, &holder)? => {
                if probe_retained_ip_and_free_if_taken(ctx, &spec, own, holder)? {
                    own.ip
                } else {
                    continue;
                }
            }
            // A concurrently starting container was mistaken for the same one and won. The next
            // round tells them apart.
            (Some(_), _) => continue,
            _ if ctx.fabric_overlay().is_some()
                && spec.tenant.is_some()
                && let Some(ip) =
                    take_ip_of_remote_stopped_container(ctx, pool, asker.ip, &starting)? =>
            {
                ip
            }
            (None, None) => {
                return reserve_free_or_stopped_container_ip(
                    driver, ctx, pool, spec, &held, &starting,
                );
            }
            (None, Some(ip)) => {
                let note = starting.to_note(&ctx.host);
                let link = find_bridge_of_network_containing_ip(ctx, &spec, ip)?;
                container_addresses::ContainerAddressRequest::new_on_link(
                    ctx,
                    &pool.network,
                    &spec,
                    &note,
                    link.as_ref(),
                )?
                .reserve_addresses(&[ip])?;
                ip
            }
        };
        return address_with_subnet_prefix(&spec, &pool.network, ip);
    }
    Err(Error::failed("the addresses of the network change all the time").with_hint("try again"))
}

/// Probes a kept address that has just gone to `holder`, and returns whether it is still free. One that another
/// machine has taken is given up, unless the container asks for that very address.
fn probe_retained_ip_and_free_if_taken(
    ctx: &Context,
    spec: &NetworkSpec,
    before: &ContainerIpReservation,
    holder: DockerContainerReservation,
) -> Result<bool> {
    // A routed network has no machines without a record.
    if spec.is_routed() {
        return Ok(true);
    }
    let network = before.network.clone();
    let ip = before.ip;
    let note = holder.to_note(&ctx.host);
    let link = find_bridge_of_network_containing_ip(ctx, spec, ip)?;
    let request = container_addresses::ContainerAddressRequest::new_on_link(
        ctx,
        &network,
        spec,
        &note,
        link.as_ref(),
    );
    let Err(error) = request.and_then(|request| request.reclaim_and_probe_reserved_ip(ip)) else {
        return Ok(true);
    };
    let now = ContainerIpReservation {
        network,
        ip,
        holder,
    };
    if error.kind() != ErrorKind::Conflict || now.holder.fixed {
        now.transfer_to_owner(ctx, &before.holder)?;
        return Err(error);
    }
    let name = netpipe_spec::escape_and_truncate(&now.holder.name);
    ctx.warn(format!("container `{name}` gets a new address: {error}"));
    now.free(ctx).map(|()| false)
}

/// The short ids of the starting containers that may have made this request.
fn list_candidate_container_ids(
    held: &[ContainerIpReservation],
    asker: &RequestingContainer<'_>,
) -> Vec<String> {
    // A container with a fixed address would have requested it.
    let is_other = |holder: &DockerContainerReservation| {
        holder.uses || holder.fixed && asker.ip.is_none() && asker.name.is_none()
    };
    let mut ids = runc_init::list_starting_container_ids();
    let holders = || held.iter().map(|held| &held.holder);
    ids.retain(|id| !holders().any(|holder| holder.id == *id && is_other(holder)));
    ids
}

/// The short id and name of the container that Docker is starting; recent versions name it. Otherwise
/// it is certain only if just one is starting. Of several, one that was in this network before is
/// preferred.
fn identify_requesting_container(
    driver: &DockerDriver,
    ctx: &Context,
    ids: &[String],
    held: &[ContainerIpReservation],
    asker: &RequestingContainer<'_>,
) -> (String, String) {
    let holders = held.iter().map(|held| &held.holder);
    let named = holders.filter(|holder| asker.name.is_none_or(|name| holder.name == name));
    let previous = |id: &String| named.clone().find(|holder| holder.id == *id);
    if let Some(holder) = ids.iter().find_map(previous) {
        return (holder.id.clone(), holder.name.clone());
    }
    let responds = || driver.api_responds.load(Ordering::Relaxed);
    let list = |key, values: &[String]| {
        let is_asked = !values.is_empty() && responds();
        let found = is_asked.then(|| {
            address_owner::list_containers_with_retries(ctx, Some((key, values)), responds)
        })?;
        found
            .inspect_err(|_| driver.api_responds.store(false, Ordering::Relaxed))
            .ok()
    };
    let Some(name) = asker.name.map(str::to_owned) else {
        return pick_likeliest_container(list("id", ids), ids, held, asker).unwrap_or_default();
    };
    let listed = list("name", std::slice::from_ref(&name)).unwrap_or_default();
    let found = listed.iter().find(|container| container.name == name);
    let id = found.and_then(|container| container.id.get(..runc_init::SHORT_ID_LEN));
    (id.unwrap_or_default().into(), name)
}

/// The short id and name of the only Docker container among these ids, or else of the first that
/// replaces one of its name with a kept address. Podman, Kubernetes and other daemons use runc too.
/// Docker answers this query even while it starts a container.
fn pick_likeliest_container(
    known: Option<Vec<ListedContainer>>,
    ids: &[String],
    held: &[ContainerIpReservation],
    asker: &RequestingContainer<'_>,
) -> Option<(String, String)> {
    let Some(known) = known else {
        return (ids.len() == 1).then(|| (ids[0].clone(), String::new()));
    };
    let find = |id: &String| known.iter().find(|container| container.id.starts_with(id));
    let named = |id: &String| Some((id.clone(), find(id)?.name.clone()));
    let own: Vec<_> = ids.iter().filter_map(named).collect();
    let kept = held.iter().filter(|held| {
        !held.holder.uses && asker.ip.map_or(!held.holder.fixed, |ip| ip == held.ip)
    });
    let replaces = |name: &str| kept.clone().any(|held| held.holder.name == name);
    let is_alone = own.len() == 1;
    own.into_iter().find(|(_, name)| is_alone || replaces(name))
}

/// The address that a container has kept, with its old and new holder.
fn find_ip_retained_for_container<'h>(
    held: &'h [ContainerIpReservation],
    starting: &DockerContainerReservation,
    asker: &RequestingContainer<'_>,
) -> Option<(&'h ContainerIpReservation, DockerContainerReservation)> {
    let wanted = asker.ip;
    let named = asker.name;
    let is_again = |holder: &DockerContainerReservation| {
        named.is_some() && !holder.id.is_empty() && holder.id == starting.id
    };
    let is_own = |ContainerIpReservation { ip, holder, .. }: &&ContainerIpReservation| match wanted
    {
        // A request for a kept address comes from its holder, unless Docker names another
        // container.
        Some(wanted) => {
            !holder.uses && wanted == *ip && (named.is_none() || holder.is_same_container(starting))
        }
        // A named container may ask again if it missed the first answer.
        None => holder.is_same_container(starting) && (!holder.uses || is_again(holder)),
    };
    let own = held.iter().find(is_own)?;
    let mut holder = starting.clone();
    if wanted.is_some() && named.is_none() {
        (holder.id, holder.name) = (own.holder.id.clone(), own.holder.name.clone());
    }
    Some((own, holder))
}

/// Takes the address that a stopped container of another host has kept: the one that is asked for, or else
/// that of the same name.
fn take_ip_of_remote_stopped_container(
    ctx: &Context,
    pool: &DockerPool,
    asked: Option<IpAddr>,
    starting: &DockerContainerReservation,
) -> Result<Option<IpAddr>> {
    let registry = ctx.registry()?;
    let network = &pool.network;
    let after = starting.to_note(&ctx.host);
    for (ip, before) in registry.remote_stopped_container_ips(network, asked, &starting.name)? {
        if pool.subnet.contains(ip)
            && registry.replace_reservation_note(network, ip, &before, &after)?
        {
            return Ok(Some(ip));
        }
    }
    Ok(None)
}

/// Whether a request without a known holder may be an existing container's, whose own address has gone to another
/// one that started at the same time. A starting Docker starts only existing containers.
fn may_have_lost_ip_to_concurrent_start(
    driver: &DockerDriver,
    held: &[ContainerIpReservation],
) -> bool {
    let ids = runc_init::list_starting_container_ids();
    let is_starting =
        |held: &ContainerIpReservation| held.holder.uses && ids.contains(&held.holder.id);
    !driver.api_responds.load(Ordering::Relaxed) || held.iter().any(is_starting)
}

fn reserve_free_or_stopped_container_ip(
    driver: &DockerDriver,
    ctx: &Context,
    pool: &DockerPool,
    mut spec: NetworkSpec,
    held: &[ContainerIpReservation],
    starting: &DockerContainerReservation,
) -> Result<IpNetwork> {
    let note = starting.to_note(&ctx.host);
    spec.subnets = vec![pool.subnet];
    if let Some(range) = pool.range {
        let first = range.network();
        let last = range.broadcast();
        spec.ranges = vec![AddressRange { first, last }];
    }
    let mut used = Vec::new();
    // Attachments to links without a registered network may be in the subnet too.
    let mut beside = Vec::new();
    if spec.tenant.is_none() {
        let networks = ctx.registry()?.networks()?;
        beside = ctx.records.with_allocated_addresses(|all| {
            all.networks_using_subnet(pool.subnet).cloned().collect()
        })?;
        beside.retain(|space| !networks.iter().any(|(name, _)| name == space));
    }
    if !spec.gateways.iter().any(|ip| pool.subnet.contains(*ip)) {
        // Skip the first address, where most networks have their router.
        used.extend(
            first_usable_ip_of_subnet(pool.subnet)
                .filter(|_| pool.subnet.iter().nth(SMALL_SUBNET_MAX_ADDRESSES).is_some()),
        );
    }
    let link = find_bridge_of_network_containing_ip(ctx, &spec, pool.subnet.network())?;
    if link.is_none() && !spec.is_routed() {
        warn_if_no_shared_store(ctx, pool, &spec)?;
    }
    let request = container_addresses::ContainerAddressRequest::new_on_link(
        ctx,
        &pool.network,
        &spec,
        &note,
        link.as_ref(),
    )?;
    let full = match request.reserve_free_addresses(&used, &beside) {
        Err(full) if full.kind() == ErrorKind::Conflict => full,
        // No new address can be had without the store, and Docker does not try a failed start again.
        Err(error)
            if ctx.records.is_offline() && may_have_lost_ip_to_concurrent_start(driver, held) =>
        {
            error
        }
        chosen => {
            let none = || Error::failed(format!("no address of {} was chosen", pool.subnet));
            return chosen?.first().copied().ok_or_else(none);
        }
    };
    // Take a stopped container's address. That container gets another at its next start.
    for held in held {
        if !held.holder.uses
            && !held.holder.fixed
            && held.transfer_to_owner(ctx, starting)?
            && probe_retained_ip_and_free_if_taken(ctx, &spec, held, starting.clone())?
        {
            return address_with_subnet_prefix(&spec, &pool.network, held.ip);
        }
    }
    Err(full)
}

/// Docker does not say which of the networks with the pool's subnet is asking.
fn warn_if_no_shared_store(ctx: &Context, pool: &DockerPool, spec: &NetworkSpec) -> Result<()> {
    let mut segments = Vec::from_iter(Segment::from_network(&pool.network, Some(spec)));
    let all = ctx.registry()?.docker_networks()?.into_iter();
    for network in all.filter(|it| it.subnets.contains(&pool.subnet)) {
        if let (Ok(LinkArg::Link(link)), Ok(options)) = (network.link_arg(), network.link_config())
        {
            segments.push(Segment::new(&link.name, options.vlan));
        }
    }
    segments
        .iter()
        .for_each(|it| ipam_warning::warn_if_tunnel_peers_may_reuse_ip(ctx, it, spec));
    Ok(())
}

/// The host's link to the machines with which a Docker network shares an address's subnet.
fn find_bridge_of_network_containing_ip(
    ctx: &Context,
    spec: &NetworkSpec,
    ip: IpAddr,
) -> Result<Option<IfName>> {
    if spec.is_managed() {
        // It names its own bridge, and another tenant may have the same subnet.
        return Ok(None);
    }
    let is_near = |network: &DockerNetworkRecord| {
        network.subnets.iter().any(|subnet| subnet.contains(ip))
            && network
                .link_config()
                .is_ok_and(|all| all.vlan.is_none() && !all.vlan_filtering)
    };
    let near = ctx.registry()?.docker_networks()?.into_iter().find(is_near);
    Ok(match near.map(|network| network.link_arg()).transpose()? {
        Some(LinkArg::Network(name)) => network::find(ctx, &name)?
            .filter(|spec| spec.vlan.is_none())
            .and_then(|spec| spec.bridge),
        Some(LinkArg::Link(link)) if matches!(link.kind, None | Some(LinkKind::Bridge)) => {
            Some(link.name)
        }
        _ => None,
    })
}

/// `ReleaseAddress`: a stopped container keeps the address for its next start.
pub fn handle_release_address(driver: &DockerDriver, call: &IpamAddressRequest) -> Result<()> {
    let ip = parse_ip(&call.address)?.ok_or_else(|| Error::usage("no address is named"))?;
    let pool: DockerPool = call.pool.parse()?;
    let released = driver.run_with_store_or_copy(|ctx| {
        let pool = match pending::resolve_or_create_pool_network(ctx, &pool, false) {
            // Its network has gone, or has never had a container.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            named => named?,
        };
        let held = address_owner::list_pool_reservations(ctx, &pool)?;
        let held = held.iter().find(|held| held.ip == ip);
        held.map_or(Ok(()), |held| held.retain_for_restart_or_free(ctx))
    });
    released.inspect_err(|_| (driver.queue)(DockerCleanupTask::Addresses))
}

impl DockerDriver {
    /// Whether any address may still lack the name of its container.
    pub fn has_addresses_without_owner(&self) -> bool {
        !lock_ignoring_poison(&self.allocated).is_empty()
    }

    /// Adds a container's name to its addresses that were allocated without one. If netpipe creates no
    /// link for them, nothing else shows their owner.
    pub fn record_address_owners(&self, ctx: &Context, container: &str) -> Result<()> {
        let lately = lock_ignoring_poison(&self.allocated).clone();
        let mut found = None;
        for (network, ip) in lately {
            // An id without a name is a guess from when Docker's API did not respond.
            if address_owner::find_owner_of_unattached_address(ctx, &network, ip)?
                .is_some_and(|holder| holder.name.is_empty())
            {
                // Docker sends the connect event before its list has the address; an inspect call waits
                // for it.
                let found: &Container = match &found {
                    Some(found) => found,
                    None => found.insert(
                        ctx.connect_engine()?
                            .inspect_container(container, &ctx.interrupt)?,
                    ),
                };
                if !found.addresses.contains(&ip) {
                    continue;
                }
                address_owner::record_container_as_owner(ctx, &network, ip, found)?;
            }
            // Remove only one entry, since the address may have been allocated again meanwhile.
            let mut left = lock_ignoring_poison(&self.allocated);
            let done = (network, ip);
            if let Some(at) = left.iter().position(|entry| *entry == done) {
                left.remove(at);
            }
        }
        Ok(())
    }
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
        for (before, starting, is_returned) in [
            ("-stopped/web/4f", "//4f", true),
            ("-stopped/web/4f", "/web/9a", true),
            ("-stopped/web/4f", "/db/9a", false),
            ("-stopped/web/4f", "-ip//", true),
            ("-stopped/web/4f", "-ip/db/9a", false),
            ("/web/4f", "/web/4f", true),
            ("/web/4f", "/web/9a", false),
        ] {
            let network = "lan".parse().unwrap();
            let holder = parse(before);
            let new = parse(starting);
            let held = [ContainerIpReservation {
                network,
                ip,
                holder,
            }];
            let name = Some(new.name.as_str()).filter(|name| !name.is_empty());
            let ip = new.fixed.then_some(ip);
            let mac = None;
            let found =
                find_ip_retained_for_container(&held, &new, &RequestingContainer { ip, name, mac });
            assert_eq!(found.is_some(), is_returned, "{before} {starting}");
        }
    }
}
