//! A container that was stopped on one host of a fabric, and starts on this one.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::error::Result;
use crate::ops::Context;
use crate::registry::keys;
use crate::registry::note::{Holder, Note};
use crate::registry::record::{AddressRecord, decode};
use crate::spec::NetworkName;

/// Takes the address that a stopped container of another host has kept: the one that is asked for, or else
/// that of the same name.
pub(super) fn take(
    ctx: &Context,
    (network, subnet): (&NetworkName, IpNetwork),
    (asked, starting): (Option<IpAddr>, &Holder),
) -> Result<Option<IpAddr>> {
    let (kv, name) = (ctx.kv()?, starting.name.as_str());
    let all = match asked {
        Some(ip) => Vec::from_iter(kv.get(&keys::address(network, ip))?),
        None if name.is_empty() => return Ok(None),
        None => kv.prefix(&keys::addresses(network))?,
    };
    let may_be = |value: &[u8]| asked.is_some() || String::from_utf8_lossy(value).contains(name);
    for pair in all.iter().filter(|pair| may_be(&pair.value)) {
        let held = decode::<AddressRecord>(&pair.key, &pair.value).ok();
        let both = keys::parse_address(&pair.key).zip(held.and_then(|it| it.note));
        if let Some(((_, ip), before)) = both
            && let Note::Docker(host, one) = Note::from(before.as_str())
            && host != ctx.host
            && !one.uses
            && subnet.contains(ip)
            && (asked.is_some() || one.name == name)
            && ctx
                .registry()?
                .change_note(network, ip, (&before, &starting.note(&ctx.host)))?
        {
            return Ok(Some(ip));
        }
    }
    Ok(None)
}
