//! Resolves the ends of a trace. Tenants may have the same addresses, so the source's networks decide
//! whose address is meant.

use std::net::{IpAddr, ToSocketAddrs as _};

use super::Spot;
use super::end::End;
use super::walls::has;
use super::wiring::Wiring;
use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::ops::dns::{Directory, Names};
use crate::registry::record::AttachmentRecord;
use crate::router::names;
use crate::spec::{Target, listed};

pub(super) struct Destination {
    pub name: String,
    pub address: IpAddr,
    /// The namespace, if it is on this host.
    pub end: Option<End>,
    /// The attachment, if it is on another host.
    pub far: Option<AttachmentRecord>,
}

pub(super) fn source(wiring: &Wiring<'_>, spot: &Spot) -> Result<End> {
    let ctx = wiring.ctx;
    let ip = match spot {
        Spot::Host => return End::host(ctx),
        Spot::Target(target) => return End::of_target(ctx, target),
        Spot::Address(ip) => *ip,
    };
    let here = holders(ctx, ip)?.into_iter().map(|record| record.owner);
    let here = here.filter(|owner| owner.host == ctx.host);
    let mut targets: Vec<Target> = here.map(|owner| owner.target).collect();
    targets.dedup();
    match &targets[..] {
        [target] => End::of_target(ctx, target),
        [] if wiring.host.link_with(ip).is_some() => End::host(ctx),
        [] => Err(
            Error::usage(format!("{ip} is no address of this host or its containers"))
                .hint("trace from a container, or from `host`"),
        ),
        several => Err(Error::usage(format!(
            "{ip} is the address of several targets: {}",
            listed(several)
        ))
        .hint("give the name of one")),
    }
}

pub(super) fn destination(wiring: &Wiring<'_>, to: &Spot, from: &End) -> Result<Destination> {
    let ctx = wiring.ctx;
    match to {
        Spot::Address(ip) => {
            let mut all = holders(ctx, *ip)?;
            all.retain(|record| wiring.is_meant(from, record, *ip));
            let holder = nearest(wiring, from, all);
            let tenant = wiring.tenant_towards(from, *ip);
            let is_tenants = tenant.is_some_and(|it| wiring.served.with(it, *ip).is_some());
            let is_far = |record: &AttachmentRecord| record.owner.host != ctx.host;
            let end = match holder.as_ref().filter(|record| !is_far(record)) {
                Some(record) => End::of_target(ctx, &record.owner.target).ok(),
                None if is_tenants => None,
                None => Some(End::host(ctx)?).filter(|host| host.link_with(*ip).is_some()),
            };
            Ok(Destination {
                name: end
                    .as_ref()
                    .map_or_else(|| ip.to_string(), |end| end.name.clone()),
                address: *ip,
                far: holder.filter(|record| is_far(record) && end.is_none()),
                end,
            })
        }
        Spot::Host => of_end(wiring, End::host(ctx)?, from),
        Spot::Target(target) => match End::of_target(ctx, target) {
            Ok(end) => of_end(wiring, end, from),
            Err(_) if let Some(end) = in_tenants(wiring, target, from) => of_end(wiring, end, from),
            Err(error) if error.kind() == Kind::NotFound || ctx.engine().is_err() => {
                match elsewhere(wiring, target, from)? {
                    Some(found) => Ok(found),
                    // Try it as a DNS name, such as `db.lab`.
                    None => match address_of(wiring, target, from)? {
                        Some(ip) => destination(wiring, &Spot::Address(ip), from),
                        None => Err(error),
                    },
                }
            }
            Err(error) => Err(error),
        },
    }
}

/// The container that has this name in one of the source's tenants: an alias, or `NAME.NETWORK`.
fn in_tenants(wiring: &Wiring<'_>, target: &Target, from: &End) -> Option<End> {
    let asked = target.to_string();
    let is_near = |record: &&AttachmentRecord| {
        let mut own = wiring.records_of(from);
        record.tenant.is_some() && own.any(|own| own.tenant == record.tenant)
    };
    let is_named = |record: &&AttachmentRecord| {
        let suffix = record.network.as_ref().map(|network| format!(".{network}"));
        let name = suffix.and_then(|suffix| asked.strip_suffix(&suffix));
        let name = name.unwrap_or(&asked);
        let mut aliases = record.aliases.iter().chain(&record.service);
        record.owner.target.to_string() == name
            || aliases.any(|alias| alias.as_str().eq_ignore_ascii_case(name))
    };
    let all = || wiring.records.iter().filter(is_near);
    // A container's own name is not another's alias, even while it is stopped.
    if all().any(|record| record.owner.target == *target) {
        return None;
    }
    let mut named = all().filter(is_named);
    named.find_map(|record| End::of_target(wiring.ctx, &record.owner.target).ok())
}

/// A name as the source's DNS would answer it: of its tenants, of no tenant, or else of the outside.
fn address_of(wiring: &Wiring<'_>, target: &Target, from: &End) -> Result<Option<IpAddr>> {
    let (all, name) = (Directory::read(wiring.ctx)?, target.to_string());
    let is_near = |names: &&Names| {
        let mut own = wiring.records_of(from);
        names.tenant().is_none() || own.any(|own| own.tenant.as_ref() == names.tenant())
    };
    let found = all.all().filter(is_near);
    let found = found.flat_map(|names| names.find(&name, None).unwrap_or_default());
    if let Some(named) = found.min_by_key(|named| named.tenant.is_none()) {
        return Ok(Some(named.address));
    }
    let outside = name.contains('.').then(|| (&*name, 0).to_socket_addrs());
    let outside = outside.and_then(std::io::Result::ok).into_iter().flatten();
    let lacks_family = |ip: &IpAddr| from.addresses().all(|own| own.ip.is_ipv4() != ip.is_ipv4());
    Ok(outside.map(|one| one.ip()).min_by_key(lacks_family))
}

/// The attachments that have an address, on any host.
fn holders(ctx: &Context, ip: IpAddr) -> Result<Vec<AttachmentRecord>> {
    let all = ctx.registry()?.everything()?.attachments.records;
    let both = all
        .into_iter()
        .flat_map(|record| [record.far(), Some(record)]);
    Ok(both.flatten().filter(|one| has(one, ip)).collect())
}

/// The attachment in one of the source's networks, or else one of this host.
fn nearest(
    wiring: &Wiring<'_>,
    from: &End,
    all: Vec<AttachmentRecord>,
) -> Option<AttachmentRecord> {
    all.into_iter().min_by_key(|record| {
        let mut own = wiring.records_of(from);
        let is_shared = own.any(|own| own.network.is_some() && own.network == record.network);
        let is_on = |ip: IpAddr| {
            let leaving = from.leave(ip, None, wiring);
            leaving.is_ok_and(|leaving| leaving.link.name == record.link.as_str())
        };
        let is_routed = from.is_host && record.own_addresses().iter().any(|held| is_on(held.ip()));
        (
            !is_shared && !is_routed,
            record.owner.host != wiring.ctx.host,
        )
    })
}

/// Picks the address of `end` that `from` reaches most directly. Addresses from netpipe come first:
/// a container may also be on an engine's network, which rarely is the broken one.
fn of_end(wiring: &Wiring<'_>, end: End, from: &End) -> Result<Destination> {
    let mut all: Vec<IpAddr> = Vec::new();
    if !end.is_host {
        // Use the record, since the kernel may have lost the address.
        let records = wiring.ctx.registry()?.of_target(&end.name.parse()?)?;
        let meant = records.iter().flat_map(AttachmentRecord::own_addresses);
        all.extend(meant.map(|held| held.ip()));
    }
    all.extend(end.addresses().map(|held| held.ip.ip()));
    let distance = |ip: &IpAddr| {
        let near = from.addresses().find(|held| held.ip.contains(*ip));
        let ours = near.and_then(|held| from.link_with(held.ip.ip()));
        let [ours, theirs] = [ours, end.link_with(*ip)].map(|link| wiring.segment(link?));
        let is_apart = ours
            .zip(theirs)
            .is_some_and(|(ours, theirs)| !ours.reaches(&theirs));
        let holder = wiring.records_of(&end).find(|record| has(record, *ip));
        let is_walled = holder.is_some_and(|record| !wiring.is_meant(from, record, *ip));
        let is_uplink = end.is_host && names::uplinks(ip.is_ipv6()).contains(*ip);
        (is_walled, is_uplink, near.is_none(), is_apart)
    };
    let address = all.into_iter().min_by_key(distance).ok_or_else(|| {
        let hint = wiring.attach_command(&end.name, Some(from));
        Error::failed(format!("`{}` has no address", end.name)).hint(hint)
    })?;
    Ok(Destination {
        name: end.name.clone(),
        address,
        end: Some(end),
        far: None,
    })
}

/// A target of that name on another host that shares the store.
fn elsewhere(wiring: &Wiring<'_>, target: &Target, from: &End) -> Result<Option<Destination>> {
    let mut all = wiring.ctx.registry()?.everything()?.attachments.records;
    all.retain(|record| record.owner.target == *target && record.owner.host != wiring.ctx.host);
    all.retain(|record| !record.own_addresses().is_empty());
    Ok(nearest(wiring, from, all).and_then(|record| {
        Some(Destination {
            name: target.to_string(),
            address: record.own_addresses().first()?.ip(),
            end: None,
            far: Some(record),
        })
    }))
}
