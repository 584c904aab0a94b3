//! Address management. This file serves engines that create the links themselves: their addresses
//! are reservations whose note names the holder.

pub mod container_addresses;
pub mod docker_declared;
mod idle_reservations;
pub mod member_settings;
pub mod network;
pub mod network_defaults;
mod network_records;
pub mod network_update;
pub mod resolve_request;
pub mod tenant;
mod update_blockers;

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use container_addresses::ContainerAddressRequest;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::ipam_warning;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, decode};
use netpipe_registry::segment::Segment;
use netpipe_spec::{NetworkName, NetworkSpec, OWNER_MARK_PREFIX};
pub use network::address_with_subnet_prefix;

/// The note on an address that this host's engine reserved for `holder`.
fn format_reservation_owner_tag(ctx: &Context, holder: &str) -> String {
    format!("{OWNER_MARK_PREFIX}{}/{holder}", ctx.host)
}

/// A registered network; an error if there is none of that name.
pub fn get_network_spec_or_fail(ctx: &Context, name: &NetworkName) -> Result<NetworkSpec> {
    network::find(ctx, name)?.ok_or_else(|| {
        Error::not_found(format!("there is no network `{name}`")).with_hint(format!(
            "see `netpipe network list`, or register it: netpipe network add {name} --subnet SUBNET"
        ))
    })
}

/// Returns a holder's addresses in a network. If it has none, reserves those `wanted`, or else one
/// from each subnet of `spec`. The network need not be registered.
pub fn get_or_reserve_addresses(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    wanted: &[IpAddr],
    holder: &str,
) -> Result<Vec<IpNetwork>> {
    let note = format_reservation_owner_tag(ctx, holder);
    let held = find_unattached_reservations_by_note(ctx, name, |held| held == note)?;
    if !held.is_empty() {
        return held
            .into_iter()
            .map(|(ip, _)| address_with_subnet_prefix(spec, name, ip))
            .collect();
    }
    let wanted = match wanted {
        [] => &addresses_owned_before_outage(ctx, name, &note)?,
        wanted => wanted,
    };
    let request = ContainerAddressRequest::new(ctx, name, spec, &note)?;
    if wanted.is_empty() {
        request.reserve_free_addresses(&[], &[]).inspect(|_| {
            if let Some(segment) =
                Segment::from_network(name, Some(spec)).filter(|it| it.vlan.is_some())
            {
                ipam_warning::warn_if_tunnel_peers_may_reuse_ip(ctx, &segment, spec);
            }
        })
    } else {
        request.reserve_addresses(wanted)
    }
}

/// The addresses that a holder gave back while the shared store is unreachable, which still has them as its.
fn addresses_owned_before_outage(
    ctx: &Context,
    name: &NetworkName,
    note: &str,
) -> Result<Vec<IpAddr>> {
    let before = ctx
        .records
        .read_pre_outage_values(&keys::network_addresses_prefix(name))?
        .into_iter();
    let own = before.filter_map(|(key, value)| {
        let held: AddressRecord = decode(&key, &value).ok()?;
        let (_, ip) = keys::parse_network_and_ip(&key)?;
        (held.note? == note).then_some(ip)
    });
    Ok(own.collect())
}

/// The unused reservations whose note matches, with their notes.
fn find_unattached_reservations_by_note(
    ctx: &Context,
    name: &NetworkName,
    is_meant: impl Fn(&str) -> bool,
) -> Result<Vec<(IpAddr, String)>> {
    let taken = ctx.registry()?.used_addresses(Some(name))?.into_iter();
    let unused = taken.filter(|(.., held)| held.owner.is_none());
    let noted = unused.filter_map(|(_, ip, held)| Some((ip, held.note?)));
    Ok(noted.filter(|(_, note)| is_meant(note)).collect())
}

/// Frees a holder's addresses, and succeeds if it has none.
pub fn release_addresses_of_owner(ctx: &Context, name: &NetworkName, holder: &str) -> Result<()> {
    let note = format_reservation_owner_tag(ctx, holder);
    release_matching_reservations(ctx, name, |held| held == note)
}

/// Frees the addresses of holders that have the prefix `begin` and are no longer valid.
pub fn release_stale_reservations(
    ctx: &Context,
    name: &NetworkName,
    begin: &str,
    is_valid: impl Fn(&str) -> bool,
) -> Result<()> {
    let begin = format_reservation_owner_tag(ctx, begin);
    release_matching_reservations(ctx, name, |held| {
        held.strip_prefix(&begin)
            .is_some_and(|rest| !is_valid(rest))
    })
}

fn release_matching_reservations(
    ctx: &Context,
    name: &NetworkName,
    is_meant: impl Fn(&str) -> bool,
) -> Result<()> {
    for (ip, note) in find_unattached_reservations_by_note(ctx, name, is_meant)? {
        // Compare the note, since the address may have a new holder by now.
        ctx.registry()?
            .free_reservation_with_note(name, ip, &note)?;
    }
    Ok(())
}

/// Whether a holder has any address in the network.
pub fn has_reserved_address(ctx: &Context, name: &NetworkName, holder: &str) -> Result<bool> {
    let note = format_reservation_owner_tag(ctx, holder);
    Ok(!find_unattached_reservations_by_note(ctx, name, |held| held == note)?.is_empty())
}
