//! Creates a service when its first backend arrives, and removes services that have none left.
//!
//! A service outlives its last backend, so that its address stays the same when the containers are
//! recreated. It is removed later, such as by `netpipe gc` or when its network is full. Code that
//! makes an attachment a backend must call `ensure_backend_services`.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::converge::{ConvergeScope, converge};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::pool::AddressPool;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, RECORD_VERSION};
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_registry::service::{ServiceId, ServiceMembership, ServiceRecord};
use netpipe_spec::{NetworkName, NetworkSpec, ServiceName};

type NamedNetworkRef<'n> = (&'n NetworkName, &'n NetworkSpec);

/// The services that a change has created, or, before the change, those that it would create.
#[derive(Debug, Default)]
pub struct CreatedServiceIds(Vec<ServiceId>);

impl CreatedServiceIds {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn merge(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Removes the created services after the change has been rolled back, unless they have gained
    /// other backends. The caller must not hold a link lock.
    pub fn remove_if_unused(&self, ctx: &Context) {
        if self.is_empty() {
            return;
        }
        // Clean up even if the user has interrupted the command. The empty slice means that no
        // recorded backend is to be disregarded.
        if let Err(error) =
            remove_unused_services(&ctx.to_uninterruptible(), |id| self.0.contains(id), &[])
        {
            ctx.warn(format!("a new service without backends is left for `netpipe gc`: {error}"));
        }
    }
}

/// Finds or creates each service of a backend, and fills in the services' addresses in `record`.
///
/// If the store has lost a service, it is recreated with the addresses in `record`, provided that
/// they are free. On failure, tries to remove the new services again.
///
/// The caller writes the record, and then calls [`recreate_services_if_removed`].
pub fn ensure_backend_services(
    ctx: &Context,
    record: &mut AttachmentRecord,
) -> Result<CreatedServiceIds> {
    let mut created = CreatedServiceIds::default();
    // A service without addresses is one that the attachment is just joining, so check that it can
    // be a backend at all.
    if record.services().any(|service| service.addresses.is_empty()) {
        if record.is_host_target() {
            return Err(Error::usage("the host cannot be a backend of a service")
                .with_hint("give the service to a container"));
        }
        check_named_network_allows_backends(ctx, &record.service_names(), record.network.as_ref())?;
    }

    let mut service_addresses = Vec::new();
    for (id, service) in record.service_ids().zip(record.services()) {
        match find_or_create_service(ctx, record, id, service, &mut created) {
            Ok(addresses) => service_addresses.push(addresses),
            Err(error) => {
                // No router has the new services yet, so deleting their records is enough.
                let is_new = |id: &ServiceId, _: &ServiceRecord| created.0.contains(id);
                if !created.is_empty() {
                    let _ = ctx.registry()?.remove_unused_services(is_new, &[]);
                }
                return Err(error);
            }
        }
    }

    // Copy the addresses into the record only now that every service has them.
    let services = record.backend.iter_mut().flat_map(|backend| &mut backend.services);
    for (service, addresses) in services.zip(service_addresses) {
        service.addresses = addresses;
    }
    Ok(created)
}

/// Recreates a backend's services if `netpipe gc` has removed them before the backend's record was
/// written. Once that record exists, `gc` keeps the services.
pub fn recreate_services_if_removed(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    if record.backend.is_none() {
        return Ok(());
    }

    // Find or create the services again, on a copy of the record. If that gives a service other
    // addresses, the record that was just written is wrong.
    let mut refreshed_record = record.clone();
    ensure_backend_services(ctx, &mut refreshed_record)?;
    let mut pairs = record.services().zip(refreshed_record.services());
    match pairs.find(|(recorded, current)| recorded != current) {
        None => Ok(()),
        Some((service, _)) => Err(Error::conflict(format!(
            "another process has given service `{}` other addresses",
            service.name
        ))
        .with_hint("try again")),
    }
}

/// Returns the addresses of one service. Creates the service if necessary, and then adds it to
/// `created`.
fn find_or_create_service(
    ctx: &Context,
    backend: &AttachmentRecord,
    id: ServiceId,
    service: &ServiceMembership,
    created: &mut CreatedServiceIds,
) -> Result<Vec<IpAddr>> {
    let name = &service.name;
    // The record of a backend that is just joining does not have the service's addresses yet.
    let is_new_backend = service.addresses.is_empty();
    let registry = ctx.registry()?;
    // During an outage, trust the addresses in the record: the local copy of the store may be
    // older.
    if ctx.records.is_offline() && !is_new_backend {
        return Ok(service.addresses.clone());
    }

    let (tenant, _) = &id;
    for lost_races in 0..MAX_CAS_ATTEMPTS {
        if let Some(existing) = registry.service(tenant, name)? {
            return Ok(existing.addresses);
        }
        if let Some(outage) = ctx.records.outage_error() {
            return Err(outage.with_prefix(&format!("cannot create service `{name}`")));
        }
        if is_new_backend {
            ctx.records.reject_outdated_agents()?;
        }

        let networks = registry.list_decodable_networks()?;
        // Reuse the service addresses in the backend's record only on the first attempt. After a
        // conflict, choose new ones, because the recorded addresses may be taken.
        let service_record = if lost_races == 0
            && let Some(restored) =
                ServiceRecord::from_addresses(&networks, tenant, &service.addresses)
        {
            restored
        } else {
            choose_service_ips_in_backend_network(ctx, backend, name, &networks, lost_races)?
        };

        // The write fails if another process has created the service or taken one of the addresses
        // meanwhile. The next round then looks again.
        if registry.add_service(&id, &service_record)? {
            created.0.push(id);
            return Ok(service_record.addresses);
        }
    }
    Err(Error::failed("other processes keep taking the chosen addresses").with_hint("try again"))
}

/// Chooses addresses for the service `name` in the network of `backend`. If that network is full,
/// first removes its unused services.
fn choose_service_ips_in_backend_network(
    ctx: &Context,
    backend: &AttachmentRecord,
    name: &ServiceName,
    networks: &NamedNetworkSpecs,
    lost_races: u32,
) -> Result<ServiceRecord> {
    let network = find_attachment_network(backend, networks)
        .filter(|(_, spec)| spec.tenant == backend.tenant);
    let Some((network_name, spec)) = network else {
        let reason = format!("service `{name}` cannot be created: its network was removed");
        return Err(Error::conflict(reason).with_hint("see `netpipe network list`"));
    };

    let backend_ips = Vec::from_iter(backend.addresses.iter().map(IpNetwork::ip));
    // The backend's other services may still look unused, because its record may not have been
    // written yet. Keep them when making room.
    let backend_services = Vec::from_iter(backend.service_ids());
    retry_after_reclaiming_addresses(ctx, network_name, &backend_services, || {
        choose_service_addresses(ctx, name, (network_name, spec), &backend_ips, lost_races)
    })
}

/// Returns the services among `names` that do not exist yet, and that a backend in `network` would
/// therefore create. A change with several steps calls this first, so that a rollback knows which
/// services to remove.
pub fn find_missing_services(
    ctx: &Context,
    network: Option<&NetworkName>,
    names: &[ServiceName],
) -> Result<CreatedServiceIds> {
    let mut missing = CreatedServiceIds::default();
    let Some(network) = network else {
        return Ok(missing);
    };
    if names.is_empty() {
        return Ok(missing);
    }

    let registry = ctx.registry()?;
    if let Some(tenant) = registry.network(network)?.and_then(|spec| spec.tenant) {
        for name in names {
            if registry.service(&tenant, name)?.is_none() {
                missing.0.push((tenant.clone(), name.clone()));
            }
        }
    }
    Ok(missing)
}

pub fn check_network_allows_backends(
    names: &[ServiceName],
    network: Option<NamedNetworkRef<'_>>,
) -> Result<()> {
    let Some(first) = names.first() else {
        return Ok(());
    };
    ServiceName::check_count_and_duplicates(names)?;

    // A service is balanced in the tenant's router, so the network's traffic must pass through that
    // router.
    let reason = match network {
        Some((name, spec)) => {
            spec.router_bypass_reason().map(|reason| format!("network `{name}` {reason}"))
        }
        None => Some("this link belongs to no tenant".into()),
    };
    if let Some(reason) = reason {
        let no_network = NetworkSpec::default();
        let spec = network.map_or(&no_network, |(_, spec)| spec);
        let message = format!("service `{first}` cannot have a backend here: {reason}");
        return Err(Error::usage(message).with_hint(spec.hint_to_use_routed_network("services")));
    }
    Ok(())
}

pub fn check_named_network_allows_backends(
    ctx: &Context,
    names: &[ServiceName],
    network: Option<&NetworkName>,
) -> Result<()> {
    let spec = match network {
        Some(name) if !names.is_empty() => ctx.registry()?.network(name)?,
        _ => None,
    };
    check_network_allows_backends(names, network.zip(spec.as_ref()))
}

/// Checks, for a dry run, that [`ensure_backend_services`] could create the missing services in
/// `network`.
pub fn check_services_can_be_allocated(
    ctx: &Context,
    names: &[ServiceName],
    network: Option<NamedNetworkRef<'_>>,
    backend_addresses: &[IpNetwork],
) -> Result<()> {
    check_network_allows_backends(names, network)?;
    let Some(network @ (network_name, spec)) = network else {
        return Ok(());
    };
    let Some(tenant) = &spec.tenant else {
        return Ok(());
    };

    let mut taken_ips = Vec::from_iter(backend_addresses.iter().map(IpNetwork::ip));
    for name in names {
        if ctx.registry()?.service(tenant, name)?.is_none() {
            ctx.records.reject_outdated_agents()?;
            let lost_races = 0;
            let chosen = choose_service_addresses(ctx, name, network, &taken_ips, lost_races);
            // Do not fail the dry run if the full network has unused services: a real run would
            // free their addresses.
            if is_full(&chosen) && has_unused_services(ctx, network_name)? {
                continue;
            }
            taken_ips.extend(chosen?.addresses);
        }
    }
    Ok(())
}

pub fn check_record_services_allocatable(
    ctx: &Context,
    record: &AttachmentRecord,
    networks: &NamedNetworkSpecs,
) -> Result<()> {
    let network = find_attachment_network(record, networks);
    check_services_can_be_allocated(ctx, &record.service_names(), network, &record.addresses)
}

fn find_attachment_network<'n>(
    record: &AttachmentRecord,
    networks: &'n NamedNetworkSpecs,
) -> Option<NamedNetworkRef<'n>> {
    networks
        .iter()
        .map(|(name, spec)| (name, spec))
        .find(|(name, _)| record.network.as_ref() == Some(*name))
}

/// Chooses a service's addresses: one free address of each IP family, from the top of its subnet.
///
/// That is far from the addresses that `auto` and most users choose. `taken_ips` are avoided,
/// besides those in the store. `lost_races` counts the earlier choices that another process took
/// first.
fn choose_service_addresses(
    ctx: &Context,
    service: &ServiceName,
    (network_name, spec): NamedNetworkRef<'_>,
    taken_ips: &[IpAddr],
    lost_races: u32,
) -> Result<ServiceRecord> {
    let registry = ctx.registry()?;
    let choose_in_subnet = |subnet: IpNetwork| {
        let network = NetworkSpec { subnets: vec![subnet], ..spec.clone() };
        let pool =
            AddressPool { from_top: true, ..AddressPool::new(network_name, &network, taken_ips) };
        pool.choose_one_free_ip_per_subnet(&registry, lost_races)
    };

    let (ipv4_subnets, ipv6_subnets): (Vec<_>, Vec<_>) =
        spec.subnets.iter().copied().partition(IpNetwork::is_ipv4);
    let mut addresses = Vec::new();
    for subnets in [ipv4_subnets, ipv6_subnets] {
        let chosen =
            choose_in_first_subnet_with_room(&subnets, choose_in_subnet).map_err(|error| {
                error.with_prefix(&format!("cannot give service `{service}` an address"))
            })?;
        addresses.extend(chosen.iter().map(IpNetwork::ip));
    }
    Ok(ServiceRecord { version: RECORD_VERSION, network: network_name.clone(), addresses })
}

/// Returns the result of `choose` for the first of `subnets` that is not full, or else for the last.
/// Without subnets, chooses nothing.
fn choose_in_first_subnet_with_room(
    subnets: &[IpNetwork],
    choose: impl Fn(IpNetwork) -> Result<Vec<IpNetwork>>,
) -> Result<Vec<IpNetwork>> {
    let Some((&last, earlier)) = subnets.split_last() else {
        return Ok(Vec::new());
    };
    for &subnet in earlier {
        let chosen = choose(subnet);
        if !is_full(&chosen) {
            return chosen;
        }
    }
    choose(last)
}

fn is_full<T>(choice: &Result<T>) -> bool {
    choice.as_ref().is_err_and(|error| error.kind() == ErrorKind::Conflict)
}

/// Runs `choose`. If it fails because the network is full, removes the network's unused services,
/// except those in `kept`, and runs `choose` again if that has freed any address.
pub fn retry_after_reclaiming_addresses<T>(
    ctx: &Context,
    network: &NetworkName,
    kept: &[ServiceId],
    choose: impl Fn() -> Result<T>,
) -> Result<T> {
    let result = choose();
    if is_full(&result) && reclaim_unused_service_addresses(ctx, network, kept)? {
        return choose();
    }
    result
}

/// Frees addresses in a full network by removing its services without backends, except the services
/// in `kept`. Returns whether any were removed.
pub fn reclaim_unused_service_addresses(
    ctx: &Context,
    network: &NetworkName,
    kept: &[ServiceId],
) -> Result<bool> {
    let mut unused = list_unused_services(ctx, network)?;
    unused.retain(|id| !kept.contains(id));
    if unused.is_empty() {
        return Ok(false);
    }
    Ok(!remove_unused_services(ctx, |id| unused.contains(id), &[])?.is_empty())
}

/// Returns whether [`reclaim_unused_service_addresses`] would free an address.
pub fn has_unused_services(ctx: &Context, network: &NetworkName) -> Result<bool> {
    Ok(!list_unused_services(ctx, network)?.is_empty())
}

/// Returns the services in `network` that have no backend on any host.
fn list_unused_services(ctx: &Context, network: &NetworkName) -> Result<Vec<ServiceId>> {
    // Report no unused services during a store outage or just after a restore: neither the local
    // copy nor a restored store has all backends of other hosts.
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        return Ok(Vec::new());
    };

    let mut services = registry.services()?;
    services.retain(|_, record| record.network == *network);
    if services.is_empty() || ctx.records.is_awaiting_hosts_after_restore()? {
        return Ok(Vec::new());
    }

    let backends = registry.backends_by_service()?;
    Ok(services.into_keys().filter(|id| backends.for_service(id).is_empty()).collect())
}

/// Removes the services that `is_selected` accepts and that have no backends other than
/// `removed_backends`, from the store and from this host's routers. Returns the removed services.
pub fn remove_unused_services(
    ctx: &Context,
    is_selected: impl Fn(&ServiceId) -> bool,
    removed_backends: &[AttachmentId],
) -> Result<Vec<(ServiceId, ServiceRecord)>> {
    // Remove nothing while offline, because the local copy lacks the backends of other hosts.
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        return Ok(Vec::new());
    };

    let removed = registry.remove_unused_services(|id, _| is_selected(id), removed_backends)?;
    if !removed.is_empty() {
        converge(ctx, ConvergeScope::Services)?;
    }
    Ok(removed)
}
