//! Address management. This file serves engines that create the links themselves: their addresses
//! are reservations whose note names the holder.

pub mod change;
pub mod container;
pub mod declared;
pub mod defaults;
pub mod members;
pub mod network;
mod obstacle;
mod register;
pub mod served;
mod stopped;
pub mod tenant;

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use container::Request;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::unshared;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, decode};
use netpipe_registry::segment::Segment;
use netpipe_spec::{MARK, NetworkName, NetworkSpec};
pub use network::in_subnet;

/// The note on an address that this host's engine reserved for `holder`.
fn note(ctx: &Context, holder: &str) -> String {
    format!("{MARK}{}/{holder}", ctx.host)
}

/// A registered network; an error if there is none of that name.
pub fn network(ctx: &Context, name: &NetworkName) -> Result<NetworkSpec> {
    network::find(ctx, name)?.ok_or_else(|| {
        Error::not_found(format!("there is no network `{name}`")).hint(format!(
            "see `netpipe network list`, or register it: netpipe network add {name} --subnet SUBNET"
        ))
    })
}

/// Returns a holder's addresses in a network. If it has none, reserves those `wanted`, or else one
/// from each subnet of `spec`. The network need not be registered.
pub fn take(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    wanted: &[IpAddr],
    holder: &str,
) -> Result<Vec<IpNetwork>> {
    let note = note(ctx, holder);
    let held = of(ctx, name, |held| held == note)?;
    if !held.is_empty() {
        return held
            .into_iter()
            .map(|(ip, _)| in_subnet(spec, name, ip))
            .collect();
    }
    let wanted = match wanted {
        [] => &given_back(ctx, name, &note)?,
        wanted => wanted,
    };
    let request = Request::new(ctx, name, spec, &note)?;
    match wanted.is_empty() {
        true => request.choose(&[], &[]).inspect(|_| {
            if let Some(segment) =
                Segment::of_network(name, Some(spec)).filter(|it| it.vlan.is_some())
            {
                unshared::warn(ctx, &segment, spec);
            }
        }),
        false => request.take(wanted),
    }
}

/// The addresses that a holder gave back while the shared store is unreachable, which still has them as its.
fn given_back(ctx: &Context, name: &NetworkName, note: &str) -> Result<Vec<IpAddr>> {
    let before = ctx
        .records
        .before_outage(&keys::addresses(name))?
        .into_iter();
    let own = before.filter_map(|(key, value)| {
        let held: AddressRecord = decode(&key, &value).ok()?;
        let (_, ip) = keys::parse_address(&key)?;
        (held.note? == note).then_some(ip)
    });
    Ok(own.collect())
}

/// The unused reservations whose note matches, with their notes.
fn of(
    ctx: &Context,
    name: &NetworkName,
    is_meant: impl Fn(&str) -> bool,
) -> Result<Vec<(IpAddr, String)>> {
    let taken = ctx.registry()?.taken(Some(name))?.into_iter();
    let unused = taken.filter(|(.., held)| held.owner.is_none());
    let noted = unused.filter_map(|(_, ip, held)| Some((ip, held.note?)));
    Ok(noted.filter(|(_, note)| is_meant(note)).collect())
}

/// Frees a holder's addresses, and succeeds if it has none.
pub fn give_back(ctx: &Context, name: &NetworkName, holder: &str) -> Result<()> {
    let note = note(ctx, holder);
    free(ctx, name, |held| held == note)
}

/// Frees the addresses of holders that have the prefix `begin` and are no longer valid.
pub fn collect(
    ctx: &Context,
    name: &NetworkName,
    begin: &str,
    is_valid: impl Fn(&str) -> bool,
) -> Result<()> {
    let begin = note(ctx, begin);
    free(ctx, name, |held| {
        held.strip_prefix(&begin)
            .is_some_and(|rest| !is_valid(rest))
    })
}

fn free(ctx: &Context, name: &NetworkName, is_meant: impl Fn(&str) -> bool) -> Result<()> {
    for (ip, note) in of(ctx, name, is_meant)? {
        // Compare the note, since the address may have a new holder by now.
        ctx.registry()?.free_noted(name, ip, &note)?;
    }
    Ok(())
}

/// Whether a holder has any address in the network.
pub fn has(ctx: &Context, name: &NetworkName, holder: &str) -> Result<bool> {
    let note = note(ctx, holder);
    Ok(!of(ctx, name, |held| held == note)?.is_empty())
}
