//! Address management. This file serves engines that create the links themselves: their addresses
//! are reservations whose note names the holder.

pub mod neighbours;
pub mod network;
pub mod occupied;

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::Context;
use crate::error::{Error, Kind, Result};
use crate::registry::record::{AddressRecord, decode};
use crate::registry::{keys, pool};
use crate::spec::{MARK, NetworkName, NetworkSpec};

/// The number of attempts when another process takes the chosen address first.
const TRIES: u32 = 64;

/// The note on an address that this host's engine reserved for `holder`.
fn note(ctx: &Context, holder: &str) -> String {
    format!("{MARK}{}/{holder}", ctx.host)
}

/// A registered network; an error if there is none of that name.
pub fn network(ctx: &Context, name: &NetworkName) -> Result<NetworkSpec> {
    network::find(ctx, name)?.ok_or_else(|| {
        Error::not_found(format!("there is no network `{name}`")).hint(format!(
            "register it: netpipe network add {name} --subnet 10.0.0.0/24"
        ))
    })
}

/// Returns a holder's addresses in a network. If it has none, reserves those `wanted`, or else one
/// from each subnet.
pub fn take(
    ctx: &Context,
    name: &NetworkName,
    wanted: &[IpAddr],
    holder: &str,
) -> Result<Vec<IpNetwork>> {
    let spec = network(ctx, name)?;
    let note = note(ctx, holder);
    let held = of(ctx, name, |held| held == note)?;
    if !held.is_empty() {
        return held
            .into_iter()
            .map(|(ip, _)| in_subnet(&spec, name, ip))
            .collect();
    }
    let wanted = match wanted {
        [] => &given_back(ctx, name, &note)?,
        wanted => wanted,
    };
    if !wanted.is_empty() {
        let wanted: Result<Vec<_>> = wanted
            .iter()
            .map(|ip| in_subnet(&spec, name, *ip))
            .collect();
        let wanted = wanted?;
        reserve(ctx, name, &wanted, &note)?;
        return Ok(wanted);
    }
    let registry = ctx.registry()?;
    network::learn(ctx, name, Some(&spec))?;
    let used = occupied::of_host(ctx, &mut ctx.host_netlink()?)?;
    let pool = pool::Pool::new(name, &spec, used);
    for lost in 0..TRIES {
        let chosen = pool.choose(&registry, lost)?;
        match reserve(ctx, name, &chosen, &note) {
            Err(error) if error.kind() == Kind::Conflict => {}
            done => return done.map(|()| chosen),
        }
    }
    Err(Error::failed("other processes keep taking the chosen addresses").hint("try again"))
}

/// The addresses that a holder gave back while the shared store is silent, which still has them as its.
fn given_back(ctx: &Context, name: &NetworkName, note: &str) -> Result<Vec<IpAddr>> {
    let before = ctx.before_silence(&keys::addresses(name))?.into_iter();
    let own = before.filter_map(|(key, value)| {
        let held: AddressRecord = decode(&key, &value).ok()?;
        let (_, ip) = keys::parse_address(&key)?;
        (held.note? == note).then_some(ip)
    });
    Ok(own.collect())
}

/// Reserves all addresses or none.
fn reserve(ctx: &Context, name: &NetworkName, all: &[IpNetwork], note: &str) -> Result<()> {
    for (nth, ip) in all.iter().enumerate() {
        if let Err(error) = network::reserve(ctx, name, ip.ip(), Some(note)) {
            for before in &all[..nth] {
                network::release(ctx, name, before.ip())?;
            }
            return Err(error);
        }
    }
    Ok(())
}

pub fn in_subnet(spec: &NetworkSpec, name: &NetworkName, ip: IpAddr) -> Result<IpNetwork> {
    let mut subnets = spec.subnets.iter();
    let subnet = subnets.find(|subnet| subnet.contains(ip));
    let subnet = subnet.and_then(|subnet| IpNetwork::new(ip, subnet.prefix()).ok());
    subnet.ok_or_else(|| {
        Error::usage(format!("{ip} is in no subnet of network `{name}`"))
            .hint(format!("see `netpipe network show {name}`"))
    })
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
