//! IP address management: networks, their subnets, and who has which address.
//!
//! This file serves engines that create a container's link themselves. No attachment owns such an
//! address, so it is a reservation, whose `note` names this host and the owner.

pub mod container_addresses;
pub mod docker_declared;
pub mod guard_setters;
mod idle_reservations;
mod late_members;
mod link_settings;
pub mod member_settings;
mod nat_gateways;
pub mod network;
mod network_records;
mod network_rollback;
pub mod network_update;
pub mod own_router;
pub mod resolve_request;
pub mod shared_vlan;
pub mod tenant;
mod update_blockers;
mod vlan_gateway;

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use container_addresses::ContainerAddressRequest;
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, decode};
use netpipe_spec::{NetworkName, NetworkSpec, OWNER_MARK_PREFIX};
pub use network::ip_with_prefix_len_of_its_subnet;

/// Returns the value of a reservation's `note` field for an address that an engine on this host has
/// reserved for `owner`.
fn format_reservation_owner_tag(ctx: &Context, owner: &str) -> String {
    format!("{OWNER_MARK_PREFIX}{}/{owner}", ctx.host)
}

pub fn get_network_spec_or_fail(ctx: &Context, name: &NetworkName) -> Result<NetworkSpec> {
    network::find(ctx, name)?.ok_or_else(|| {
        Error::not_found(format!("no such network: {name}")).with_hint(format!(
            "see `netpipe network list`, or register it: {}",
            command!("netpipe network add", name, "--subnet SUBNET")
        ))
    })
}

/// Returns the addresses that `owner` has reserved in a network, and reserves some if there are
/// none. The network need not be registered.
///
/// The new addresses are the `requested` ones. Without a request, they are those that `owner` had
/// before a store outage, or else one address from each subnet of `spec`.
pub fn get_or_reserve_addresses(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    requested: &[IpAddr],
    owner: &str,
) -> Result<Vec<IpNetwork>> {
    let note = format_reservation_owner_tag(ctx, owner);
    let reserved = find_unattached_reservations_by_note(ctx, name, |other| other == note)?;
    if !reserved.is_empty() {
        return reserved
            .into_iter()
            .map(|(ip, _)| ip_with_prefix_len_of_its_subnet(spec, name, ip))
            .collect();
    }

    let requested = match requested {
        [] => &addresses_owned_before_outage(ctx, name, &note)?,
        requested => requested,
    };
    let request = ContainerAddressRequest::new(ctx, name, spec, &note)?;
    if requested.is_empty() {
        request.reserve_free_addresses(&[], &[])
    } else {
        request.reserve_addresses(requested)
    }
}

/// Returns the addresses that were reserved with this `note` before the shared store became
/// unreachable. The shared store still assigns them to that owner, even if they were released
/// during the outage.
fn addresses_owned_before_outage(
    ctx: &Context,
    name: &NetworkName,
    note: &str,
) -> Result<Vec<IpAddr>> {
    let entries = ctx.records.read_pre_outage_values(&keys::network_addresses_key_prefix(name))?;
    Ok(entries
        .into_iter()
        .filter_map(|(key, value)| {
            let record: AddressRecord = decode(&key, &value).ok()?;
            let (_, ip) = keys::parse_network_and_ip(&key)?;
            (record.note? == note).then_some(ip)
        })
        .collect())
}

fn find_unattached_reservations_by_note(
    ctx: &Context,
    name: &NetworkName,
    note_matches: impl Fn(&str) -> bool,
) -> Result<Vec<(IpAddr, String)>> {
    Ok(ctx
        .registry()?
        .used_addresses(Some(name))?
        .into_iter()
        .filter(|(.., record)| record.owner.is_none())
        .filter_map(|(_, ip, record)| Some((ip, record.note?)))
        .filter(|(_, note)| note_matches(note))
        .collect())
}

/// Frees the addresses that `owner` has reserved, except those that an attachment uses. Succeeds if
/// there are none.
pub fn release_addresses_of_owner(ctx: &Context, name: &NetworkName, owner: &str) -> Result<()> {
    let note = format_reservation_owner_tag(ctx, owner);
    release_matching_reservations(ctx, name, |other| other == note)
}

/// Frees the reservations of owners whose name starts with `prefix`, unless `is_valid` accepts the
/// rest of the name.
pub fn release_stale_reservations(
    ctx: &Context,
    name: &NetworkName,
    prefix: &str,
    is_valid: impl Fn(&str) -> bool,
) -> Result<()> {
    let prefix = format_reservation_owner_tag(ctx, prefix);
    release_matching_reservations(ctx, name, |note| {
        note.strip_prefix(&prefix).is_some_and(|rest| !is_valid(rest))
    })
}

fn release_matching_reservations(
    ctx: &Context,
    name: &NetworkName,
    note_matches: impl Fn(&str) -> bool,
) -> Result<()> {
    for (ip, note) in find_unattached_reservations_by_note(ctx, name, note_matches)? {
        // Free the address only if its note is unchanged, since it may have a new owner by now.
        ctx.registry()?.free_unused_reservation_if_note_matches(name, ip, &note)?;
    }
    Ok(())
}

/// Returns whether `owner` has reserved any address in the network that no attachment uses.
pub fn owner_has_unattached_reservation(
    ctx: &Context,
    name: &NetworkName,
    owner: &str,
) -> Result<bool> {
    let note = format_reservation_owner_tag(ctx, owner);
    Ok(!find_unattached_reservations_by_note(ctx, name, |other| other == note)?.is_empty())
}
