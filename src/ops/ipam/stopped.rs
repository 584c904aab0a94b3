//! The addresses that Docker's stopped containers keep in a served network. They do not prevent its removal,
//! as they would not with Docker's own, and Docker's network goes with it.

use std::net::IpAddr;

use crate::error::{Error, Result};
use crate::ops::Context;
use crate::registry::note::Holder;
use crate::spec::{NetworkName, shown};

/// Frees the addresses of these networks that would be lost, if stopped containers have them all. The registry
/// refuses to lose any others.
///
/// # Errors
/// A conflict if a container of Docker's runs with one.
pub(super) fn make_way(
    ctx: &Context,
    names: &[&NetworkName],
    is_lost: impl Fn(IpAddr) -> bool,
) -> Result<()> {
    let registry = ctx.registry()?;
    let (mut kept, mut has_others) = (Vec::new(), false);
    for name in names {
        let taken = registry.taken(Some(name))?.into_iter();
        for (name, ip, held) in taken.filter(|(_, ip, _)| is_lost(*ip)) {
            let note = held.note.unwrap_or_default();
            match Holder::of(&ctx.host, &note) {
                Some(holder) if holder.uses => return Err(runs(&name, ip, &holder)),
                Some(_) if held.owner.is_none() => kept.push((name, ip, note)),
                _ => has_others = true,
            }
        }
    }
    for (name, ip, note) in kept.iter().filter(|_| !has_others) {
        registry.free_noted(name, *ip, note)?;
    }
    Ok(())
}

fn runs(network: &NetworkName, ip: IpAddr, holder: &Holder) -> Error {
    let who = match holder.name.as_str() {
        "" => "a container of Docker's".into(),
        name => format!("Docker's container `{}`", shown(name)),
    };
    Error::conflict(format!("{who} runs with {ip} in network `{network}`")).hint(format!(
        "stop or disconnect the containers of `docker ps --filter network={network}`"
    ))
}
