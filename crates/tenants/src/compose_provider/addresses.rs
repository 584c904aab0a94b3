//! Reserves the addresses of a service's `address` options.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::ipam::network;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::address::{AddressRequesterKind, ip_and_mac_in_use};
use netpipe_registry::compose::{ComposeServiceRecord, NetworkScopedIp};
use netpipe_registry::{Registry, pool};
use netpipe_spec::{DeclaredNetworkResources, IpReservationSpec, NetworkName, NetworkSpec};

/// Returns the service's `address` options, with each `auto` replaced by the address that it has reserved, if any.
pub fn replace_auto_with_reserved_ips(
    ctx: &Context,
    record: &ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
) -> Result<Vec<IpReservationSpec>> {
    let mut requests = declared.addresses.clone();
    let Some((name, _)) = &declared.network else {
        return Ok(requests);
    };

    let mut reservations = ctx.registry()?.list_compose_reserved_addresses(record, name)?;
    reservations.retain(|(ip, _)| requests.iter().all(|fixed| fixed.ip != Some(*ip)));
    for request in requests.iter_mut().filter(|request| request.ip.is_none()) {
        let position = reservations.iter().position(|(_, label)| *label == request.label);
        request.ip = position.map(|position| reservations.remove(position).0);
    }
    Ok(requests)
}

pub fn list_reserved_addresses(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<Vec<NetworkScopedIp>> {
    let Some(claim) = &record.network else {
        return Ok(Vec::new());
    };
    let reservations = ctx.registry()?.list_compose_reserved_addresses(record, &claim.name)?;
    let to_address = |(ip, _)| NetworkScopedIp::new(&claim.name, ip);
    Ok(reservations.into_iter().map(to_address).collect())
}

/// Frees the service's reservations that would keep its network from getting `spec`.
pub fn free_reserved_ips_invalid_in_new_spec(
    ctx: &Context,
    record: &ComposeServiceRecord,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<()> {
    let registry = ctx.registry()?;
    for (ip, _) in registry.list_compose_reserved_addresses(record, name)? {
        if !is_non_gateway_ip_in_subnets(spec, ip) {
            registry.free_compose_reservation(record, name, ip)?;
        }
    }
    Ok(())
}

pub fn is_non_gateway_ip_in_subnets(spec: &NetworkSpec, ip: IpAddr) -> bool {
    !spec.gateways.contains(&ip) && spec.subnets.iter().any(|subnet| subnet.contains(ip))
}

/// Saves `record`, reserves the declared addresses and frees its others, in one transaction.
pub fn commit_record_and_addresses(
    ctx: &Context,
    record: &ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
) -> Result<ReservationChanges> {
    // A round fails if another process has taken one of the addresses. The next one chooses another, or
    // rejects a fixed address.
    loop {
        ctx.interrupt.fail_if_interrupted()?;
        let stored = super::find_service_record(ctx, &record.project, &record.service)?;
        let changes = plan_reservations(ctx, record, declared)?;
        let is_committed = ctx.registry()?.commit_compose_record_with_addresses(
            stored.as_ref().unwrap_or(record),
            record,
            &changes.to_reserve,
            &changes.to_free,
        )?;
        if is_committed {
            return Ok(changes);
        }
    }
}

#[derive(Default)]
pub struct ReservationChanges {
    /// Each address with its note.
    pub to_reserve: Vec<(NetworkScopedIp, String)>,
    pub to_free: Vec<NetworkScopedIp>,
}

fn plan_reservations(
    ctx: &Context,
    record: &ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
) -> Result<ReservationChanges> {
    let mut changes = ReservationChanges::default();
    let Some((name, spec)) = &declared.network else {
        return Ok(changes);
    };
    let registry = &ctx.registry()?;
    let mut unmatched = registry.list_compose_reserved_addresses(record, name)?;
    let requests = replace_auto_with_reserved_ips(ctx, record, declared)?;

    let netlink = &mut ctx.open_host_netlink()?;
    let mut taken = ip_and_mac_in_use::list_host_and_gateway_ips(ctx, netlink)?.to_vec();
    let on_bridge = declared.bridge.iter().flat_map(|bridge| &bridge.addresses);
    taken.extend(on_bridge.map(|address| address.ip.ip()));
    taken.extend(requests.iter().filter_map(|request| request.ip));

    for request in requests {
        let ip = match request.ip {
            Some(ip) => ip,
            None => find_free_address(registry, name, spec, &taken)?,
        };
        taken.push(ip);

        // An address whose label has changed gets a new note, and is not freed.
        let reservation = unmatched.extract_if(.., |(reserved, _)| *reserved == ip).next();
        match reservation {
            Some((_, label)) if label == request.label => continue,
            None if request.ip.is_some() => {
                reclaim_and_require_ip_free(ctx, record, name, spec, ip)?;
            }
            _ => {}
        }
        let note = record.reservation_note(request.label.as_deref());
        changes.to_reserve.push((NetworkScopedIp::new(name, ip), note));
    }

    changes.to_free =
        Vec::from_iter(unmatched.iter().map(|(ip, _)| NetworkScopedIp::new(name, *ip)));
    Ok(changes)
}

fn find_free_address(
    registry: &Registry<'_>,
    name: &NetworkName,
    spec: &NetworkSpec,
    excluded_ips: &[IpAddr],
) -> Result<IpAddr> {
    let mut other_spaces = registry.address_spaces_on_segment_of_network(name)?;
    other_spaces.retain(|space| space != name);
    let pool = pool::AddressPool {
        sibling_spaces: &other_spaces,
        ..pool::AddressPool::new(name, spec, excluded_ips)
    };

    let lost_races = 0;
    let free = pool.choose_one_free_ip_per_subnet(registry, lost_races)?;
    let no_free_address = || Error::conflict(format!("network `{name}` has no free address"));
    free.first().map(IpNetwork::ip).ok_or_else(no_free_address)
}

fn reclaim_and_require_ip_free(
    ctx: &Context,
    record: &ComposeServiceRecord,
    name: &NetworkName,
    spec: &NetworkSpec,
    ip: IpAddr,
) -> Result<()> {
    // An address that `down` has left to an attachment still has the service's note, and returns to the service.
    let address = ctx.registry()?.address_record(name, ip)?;
    if address.is_some_and(|address| record.reservation_label(&address).is_some()) {
        return Ok(());
    }
    network::reclaim_and_require_ips_free(
        ctx,
        name,
        Some(spec),
        AddressRequesterKind::Service,
        &[ip],
    )
}
