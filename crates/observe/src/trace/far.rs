//! Resolves the ends of a trace. Tenants may have the same addresses, so the source's networks decide
//! whose address is meant.

use std::net::IpAddr;

use super::Spot;
use super::end::End;
use super::named::{self, Answer};
use super::walls::has;
use super::wiring::Wiring;
use crate::tunnels::compare::is_like;
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, listed};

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
        Spot::Target(target) => {
            // The replicas of one service have the same lists, so the first stands for all.
            return End::of_target(ctx, target).or_else(|error| {
                match ctx.replica_here(target)? {
                    own if own.stored() == ctx.host && is_absent(ctx, &error) => End::host(ctx),
                    replica => End::of_target(ctx, &replica),
                }
            });
        }
        Spot::Address(ip) => *ip,
    };
    let here = holders(ctx, ip)?.into_iter().map(|record| record.owner);
    let here = here.filter(|owner| owner.host == ctx.host);
    let mut targets: Vec<Target> = here.map(|owner| owner.target).collect();
    targets.dedup();
    match &targets[..] {
        [target] => End::of_target(ctx, target),
        [] if wiring.host.link_with(ip).is_some() => End::host(ctx),
        [] => Err(Error::usage(format!(
            "{ip} is not an address of this host or its containers"
        ))
        .hint("trace from a container, or from `host`")),
        several => Err(Error::usage(format!(
            "{ip} is the address of several targets: {}",
            listed(several)
        ))
        .hint("give the name of one")),
    }
}

/// Whether an error leaves open that a target is somewhere else.
fn is_absent(ctx: &Context, error: &Error) -> bool {
    error.kind() == Kind::NotFound || ctx.engine().is_err()
}

/// Everything that `to` stands for, which is at least one destination.
pub(super) fn destinations(wiring: &Wiring<'_>, to: &Spot, from: &End) -> Result<Vec<Destination>> {
    match to {
        Spot::Address(ip) => Ok(vec![at_address(wiring, *ip, from)?]),
        Spot::Host => Ok(vec![of_end(wiring, End::host(wiring.ctx)?, from)?]),
        Spot::Target(target) => of_target(wiring, target, from),
    }
}

pub(super) fn at_address(wiring: &Wiring<'_>, ip: IpAddr, from: &End) -> Result<Destination> {
    let ctx = wiring.ctx;
    let mut all = holders(ctx, ip)?;
    all.retain(|record| wiring.is_meant(from, record, ip));
    let holder = nearest(wiring, from, all);
    let tenant = wiring.tenant_towards(from, ip);
    let is_tenants = tenant.is_some_and(|it| wiring.served.with(it, ip).is_some());
    let is_far = |record: &AttachmentRecord| record.owner.host != ctx.host;
    let end = match holder.as_ref().filter(|record| !is_far(record)) {
        Some(record) => End::of_target(ctx, &record.current_target()).ok(),
        None if is_tenants => None,
        None => Some(End::host(ctx)?).filter(|host| host.link_with(ip).is_some()),
    };
    Ok(Destination {
        name: end
            .as_ref()
            .map_or_else(|| ip.to_string(), |end| end.name.clone()),
        address: ip,
        far: holder.filter(|record| is_far(record) && end.is_none()),
        end,
    })
}

/// For a tenant's container, the tenant's names come first: a container of that name on this host may be another
/// customer's. Then come the targets of this host and of others, the names without a tenant, and the outside.
fn of_target(wiring: &Wiring<'_>, target: &Target, from: &End) -> Result<Vec<Destination>> {
    let (ctx, name) = (wiring.ctx, target.to_string());
    if matches!(target, Target::Container(_)) {
        let answers = named::in_tenants(wiring, &name, from)?;
        if !answers.is_empty() {
            return of_answers(ctx, answers);
        }
        let is_in_tenant = wiring.records_of(from).any(|own| own.tenant.is_some());
        if is_in_tenant && let Some(stopped) = named::stopped(wiring, target, from) {
            return Err(stopped);
        }
    }
    let error = match End::of_target(ctx, target) {
        Ok(end) => return Ok(vec![of_end(wiring, end, from)?]),
        Err(error) if is_absent(ctx, &error) => error,
        Err(error) => return Err(error),
    };
    if let Some(found) = elsewhere(wiring, target, from)? {
        return Ok(vec![found]);
    }
    let answers = named::in_plain(wiring, &name, from)?;
    if !answers.is_empty() {
        return of_answers(ctx, answers);
    }
    let called = ctx.all_called(target)?.into_iter();
    let answers = called.filter_map(|it| Some((it.own_addresses().first()?.ip(), it)));
    let answers = Vec::from_iter(answers.filter(|(ip, it)| wiring.is_meant(from, it, *ip)));
    if !answers.is_empty() {
        return of_answers(ctx, answers);
    }
    match &named::outside(wiring, &name, from)[..] {
        [] if let Some(stopped) = named::stopped(wiring, target, from) => Err(stopped),
        [] if name == ctx.host => destinations(wiring, &Spot::Host, from),
        [] if ctx.records.is_shared() => {
            Err(error.hint("no other host has it running either: see `netpipe ls --all-hosts`"))
        }
        [] => Err(error),
        all => all.iter().map(|ip| at_address(wiring, *ip, from)).collect(),
    }
}

/// A replica that has stopped and still has its name is a destination that fails. If all have stopped, the first
/// one's error says so.
fn of_answers(ctx: &Context, answers: Vec<Answer>) -> Result<Vec<Destination>> {
    let (mut all, mut errors) = (Vec::new(), Vec::new());
    for (address, record) in answers {
        let is_here = record.owner.host == ctx.host;
        let end = is_here.then(|| End::of_target(ctx, &record.current_target()));
        all.push(Destination {
            name: record.current_target().to_string(),
            address,
            end: end.and_then(|end| end.map_err(|error| errors.push(error)).ok()),
            far: (!is_here).then_some(record),
        });
    }
    let all_stopped = errors.len() == all.len();
    let error = errors.into_iter().next().filter(|_| all_stopped);
    error.map_or(Ok(all), Err)
}

/// The attachments that have an address, on any host.
fn holders(ctx: &Context, ip: IpAddr) -> Result<Vec<AttachmentRecord>> {
    let all = ctx.registry()?.everything()?.attachments.records;
    let both = all.into_iter().flat_map(|it| [it.far(), Some(it)]);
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
            !wiring.records_of(from).any(|own| is_like(own, record)),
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
        let is_outside = end.is_host && holder.is_none();
        (is_walled, is_uplink, is_outside, near.is_none(), is_apart)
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
