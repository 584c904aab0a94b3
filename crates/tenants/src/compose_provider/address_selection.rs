//! Chooses the addresses for a Compose service's `address` options, and says which reservations
//! `up` has to add and to free for them.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::ipam::network;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::address::{AddressRequesterKind, ip_and_mac_in_use};
use netpipe_registry::compose::{ComposeServiceRecord, NetworkAndIp};
use netpipe_registry::{Registry, pool};
use netpipe_spec::{DeclaredNetworkResources, NetworkName, NetworkSpec};

/// The addresses chosen for a service.
#[derive(Default)]
pub(super) struct AddressSelection {
    /// All of the service's addresses with their labels, in the order of the request.
    pub addresses: Vec<(Option<String>, IpAddr)>,
    /// The addresses to reserve, each with the annotation to store in its reservation.
    pub to_reserve: Vec<(NetworkAndIp, String)>,
    pub to_free: Vec<NetworkAndIp>,
}

/// Returns the addresses that `auto` must not choose: the bridge's addresses, and the service's
/// fixed addresses.
fn addresses_excluded_from_auto(declared: &DeclaredNetworkResources) -> Vec<IpAddr> {
    let on_bridge = declared
        .bridge
        .iter()
        .flat_map(|bridge| &bridge.addresses)
        .map(|address| address.ip.ip());
    let fixed = declared.addresses.iter().filter_map(|address| address.ip);
    on_bridge.chain(fixed).collect()
}

impl AddressSelection {
    /// Chooses an address for each of the service's `address` options in the network `name`.
    ///
    /// Each gets the first of these that applies:
    ///
    /// - An existing reservation that matches it, so that a repeated `up` keeps its addresses.
    /// - Its fixed address, if that is free or can be reclaimed.
    /// - For `auto`, a free address of the network.
    pub(super) fn choose_for_service(
        ctx: &Context,
        record: &ComposeServiceRecord,
        name: &NetworkName,
        spec: &NetworkSpec,
        declared: &DeclaredNetworkResources,
    ) -> Result<Self> {
        let registry = &ctx.registry()?;
        let mut unmatched_reservations =
            ExistingReservations::read(registry, record, name, declared)?;
        let mut excluded_ips = addresses_excluded_from_auto(declared);
        excluded_ips.extend(ip_and_mac_in_use::list_host_and_gateway_ips(
            ctx,
            &mut ctx.open_host_netlink()?,
        )?);

        let mut chosen = Self::default();
        for request in &declared.addresses {
            let label = request.label.as_deref();
            let ip = if let Some(reserved_ip) =
                unmatched_reservations.take_matching(request.ip, label)
            {
                reserved_ip
            } else {
                let new_ip = match request.ip {
                    Some(fixed_ip) => {
                        reclaim_and_require_ip_free(ctx, record, name, spec, fixed_ip)?
                    }
                    None => find_free_address(registry, name, spec, &excluded_ips)?,
                };
                chosen.to_reserve.push((
                    NetworkAndIp::new(name, new_ip),
                    record.reservation_note(label),
                ));
                new_ip
            };
            // Nothing is reserved before the commit, so keep the next `auto` from choosing this
            // address too.
            excluded_ips.push(ip);
            chosen.addresses.push((request.label.clone(), ip));
        }

        // The reservations that no request has matched belong to addresses that the user has
        // removed from the options.
        for Reservation { ip, .. } in unmatched_reservations.reservations {
            // An address whose label changed is overwritten, not freed.
            let is_reserved_anew = chosen.to_reserve.iter().any(|(key, _)| key.ip == ip);
            if !is_reserved_anew {
                chosen.to_free.push(NetworkAndIp::new(name, ip));
            }
        }
        Ok(chosen)
    }
}

/// An address that a service has reserved.
struct Reservation {
    ip: IpAddr,
    label: Option<String>,
}

/// The reservations that a service already has, from which its requests are satisfied first.
struct ExistingReservations {
    reservations: Vec<Reservation>,
    /// The addresses that the service requests explicitly, which an `auto` request never takes.
    fixed_ips: Vec<IpAddr>,
}

impl ExistingReservations {
    fn read(
        registry: &Registry<'_>,
        record: &ComposeServiceRecord,
        network: &NetworkName,
        declared: &DeclaredNetworkResources,
    ) -> Result<Self> {
        let reserved = registry.compose_reservations(record, network)?;
        Ok(Self {
            reservations: reserved
                .into_iter()
                .map(|(ip, label)| Reservation { ip, label })
                .collect(),
            fixed_ips: declared
                .addresses
                .iter()
                .filter_map(|request| request.ip)
                .collect(),
        })
    }

    /// Removes the reservation that satisfies a request, and returns its address, or `None` if the
    /// request needs a new reservation. `requested_ip` is `None` for `auto`.
    fn take_matching(
        &mut self,
        requested_ip: Option<IpAddr>,
        requested_label: Option<&str>,
    ) -> Option<IpAddr> {
        let position = self.reservations.iter().position(|reservation| {
            // A fixed address needs its own reservation. `auto` takes any that no fixed address
            // asks for. The label must match in both cases.
            let ip_matches = match requested_ip {
                Some(requested_ip) => requested_ip == reservation.ip,
                None => !self.fixed_ips.contains(&reservation.ip),
            };
            ip_matches && reservation.label.as_deref() == requested_label
        })?;
        Some(self.reservations.swap_remove(position).ip)
    }
}

/// Returns a free address of the network `name` that is not in `excluded_ips`.
fn find_free_address(
    registry: &Registry<'_>,
    name: &NetworkName,
    spec: &NetworkSpec,
    excluded_ips: &[IpAddr],
) -> Result<IpAddr> {
    let mut other_spaces = registry.network_address_spaces(name)?;
    other_spaces.retain(|space| space != name);
    let pool = pool::AddressPool {
        sibling_spaces: &other_spaces,
        ..pool::AddressPool::new(name, spec, excluded_ips)
    };

    let lost_races = 0;
    let free = pool.find_free_addresses(registry, lost_races)?;
    let no_free_address = || Error::conflict(format!("network `{name}` has no free address"));
    free.first().map(IpNetwork::ip).ok_or_else(no_free_address)
}

/// Returns `ip` if it is free or can be reclaimed. Fails if another owner has it.
fn reclaim_and_require_ip_free(
    ctx: &Context,
    record: &ComposeServiceRecord,
    name: &NetworkName,
    spec: &NetworkSpec,
    ip: IpAddr,
) -> Result<IpAddr> {
    // Only the service's reservation in this very network exempts `ip` from the check. Its
    // reservation in another network on the same layer 2 segment still counts as taken: either that
    // address is in use, or a separate change frees it.
    let address_record = ctx.registry()?.address_record(name, ip)?;
    let is_reserved_by_service = address_record
        .is_some_and(|address_record| record.reservation_label(&address_record).is_some());
    if !is_reserved_by_service {
        network::reclaim_and_require_ips_free(
            ctx,
            name,
            Some(spec),
            AddressRequesterKind::Service,
            &[ip],
        )?;
    }
    Ok(ip)
}
