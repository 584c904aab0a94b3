//! Writes and deletes the records of networks, and has the host follow those that it serves. If it cannot, the
//! records are put back, and the host follows again.

use super::{served, stopped};
use crate::{Scope, exit};
use netpipe_base::{Error, Result, now};
use netpipe_context::Context;
use netpipe_exec::fault;
use netpipe_host::dns::guard;
use netpipe_host::setup;
use netpipe_plan::router::{choose, renumber};
use netpipe_registry::fabric::Hosts;
use netpipe_registry::numbers::Numbers;
use netpipe_registry::record::NetworkRecord;
use netpipe_registry::{TRIES, host};
use netpipe_spec::{NetworkName, NetworkRequest, NetworkSpec, TenantName};
use netpipe_sys::capability::{self, Capability};

type Named = (NetworkName, NetworkRecord);

/// What [`put`] found.
pub(super) enum Put {
    Written(Box<NetworkSpec>),
    /// Another record than the expected one is there. The request came to the second network.
    Found(Box<(NetworkSpec, NetworkSpec)>),
}

/// Writes `record` with the network that a request comes to, in the place of `before`. The choices and checks
/// hold, because the transaction requires that no network has changed since. The tenant's other networks get the
/// same exit. `update_members` runs once the host has followed, and again if the change is undone.
pub(super) fn put(
    ctx: &Context,
    name: &NetworkName,
    request: &NetworkRequest,
    before: Option<&NetworkRecord>,
    record: &NetworkRecord,
    admit: impl Fn(&NetworkSpec) -> Result<()>,
    update_members: &dyn Fn(&Context) -> Result<()>,
) -> Result<Put> {
    let registry = ctx.registry()?;
    for _ in 0..TRIES {
        let (revision, all) = registry.networks_now()?;
        let mut spec = served::complete(ctx, name, request.clone(), &all)?;
        let known = registry.network_record(name)?;
        // The change of another network of the tenant may have brought the wanted exit along.
        let with_exit = before.map(|one| exit::admit::with(one, spec.exit.as_ref()));
        match &known {
            _ if known.as_ref() == before || known == with_exit => {}
            Some(known) if before.is_none() => {
                return Ok(Put::Found(Box::new((known.spec.clone(), spec))));
            }
            _ => {
                return Err(
                    Error::failed(format!("another process has changed network `{name}`"))
                        .hint("try again"),
                );
            }
        }
        if spec.is_served() || before.is_some_and(|one| one.spec.is_served()) {
            refuse_unprivileged()?;
        }
        admit(&spec)?;
        let siblings = exit::admit::share(name, &mut spec, before, &all);
        let chosen = spec.tenant.as_ref().map(|it| number(ctx, it, &all));
        let (router, numbers) = chosen.transpose()?.unzip();
        let record = NetworkRecord {
            segment: choose::segment(name, &spec, &all),
            max_connections: all
                .iter()
                .filter(|(_, other)| other.spec.tenant == spec.tenant)
                .find_map(|(_, other)| other.max_connections),
            spec,
            router,
            ..record.clone()
        };
        ctx.interrupt.check()?;
        let mut written = vec![(name.clone(), record.clone())];
        for (name, sibling) in &siblings {
            let sibling = exit::admit::with(sibling, record.spec.exit.as_ref());
            written.push((name.clone(), sibling));
        }
        if !registry.put_networks(&written, numbers.flatten().as_ref(), revision)? {
            continue;
        }
        let old = Vec::from_iter(known.map(|one| (name.clone(), one)));
        follow_or_undo(ctx, &old, &written[..1], &siblings, update_members)?;
        exit::admit::warn(ctx, &record.spec);
        let restricts = !record.spec.lists().is_empty() || record.spec.exit.is_some();
        if let Some(tenant) = record.spec.tenant.as_ref().filter(|_| restricts)
            && (before.is_some() || !siblings.is_empty())
        {
            crate::lagging::warn(ctx, tenant);
        }
        return Ok(Put::Written(Box::new(record.spec)));
    }
    Err(Error::failed("other processes keep changing the networks").hint("try again"))
}

/// Chooses a tenant's number. In a fabric it also returns the record of spent numbers, if that has to be written.
fn number(ctx: &Context, tenant: &TenantName, all: &[Named]) -> Result<(u16, Option<Numbers>)> {
    if ctx.overlay().is_none() {
        return Ok((choose::number(tenant, all, &Numbers::default())?, None));
    }
    let (registry, kv) = (ctx.registry()?, ctx.records.kv()?);
    let used = all.iter().filter_map(|(_, one)| one.router).collect();
    let recycle = |numbers: &mut Numbers| {
        numbers.recycle(&used, now(), || {
            let (hosts, agents) = (Hosts::read(kv)?, host::agents(kv)?);
            Ok(hosts.0.keys().all(|name| agents.contains_key(name)))
        })
    };
    let before = registry.numbers()?;
    let mut numbers = before.clone();
    recycle(&mut numbers)?;
    // If no number is free, the time until one is must start now.
    let number = choose::number(tenant, all, &numbers)
        .or_else(|error| registry.change_numbers(recycle).and(Err(error)))?;
    numbers.spend([number]);
    Ok((number, (numbers != before).then_some(numbers)))
}

/// Deletes networks in which no address is taken, all or none.
pub(super) fn delete(ctx: &Context, all: &[Named]) -> Result<()> {
    if all.iter().any(|(_, one)| one.spec.is_served()) {
        refuse_unprivileged()?;
    }
    ctx.interrupt.check()?;
    let names: Vec<_> = all.iter().map(|(name, _)| name).collect();
    stopped::changing(ctx, |freed| {
        if all.iter().all(|(_, one)| one.spec.is_served()) {
            freed.make_way(&names, |_| true)?;
        }
        spend_numbers(ctx, all)?;
        ctx.registry()?.del_networks(&names)?;
        follow_or_undo(ctx, all, &[], &[], &|_| Ok(()))
    })
}

/// Deletes a network with its services.
///
/// # Errors
/// A conflict if its record has changed, an address is taken in it, or one of its services has a backend.
pub(super) fn delete_unchanged(ctx: &Context, network: Named) -> Result<()> {
    let all = [network];
    let [(name, record)] = &all;
    stopped::changing(ctx, |freed| {
        freed.remove_services(&[name], |_| true)?;
        spend_numbers(ctx, &all)?;
        match ctx.registry()?.drop_network(name, record)? {
            true => Ok(()),
            false => Err(Error::conflict(format!("network `{name}` is in use again"))),
        }
    })?;
    follow(ctx, &all, &[])
}

/// Makes a network outlast its Docker networks, because `network add` has asked for it too.
pub(super) fn keep(ctx: &Context, name: &NetworkName) -> Result<()> {
    let registry = ctx.registry()?;
    let record = registry.network_record(name)?;
    let Some(before) = record.filter(NetworkRecord::is_declared) else {
        return Ok(());
    };
    let after = NetworkRecord {
        users: Vec::new(),
        ..before.clone()
    };
    registry.change_network(name, &before, &after)?;
    setup::refresh(ctx);
    Ok(())
}

/// Notes the tenants' numbers as spent in a fabric. A join or an earlier release may have brought the tenants.
fn spend_numbers(ctx: &Context, all: &[Named]) -> Result<()> {
    if ctx.overlay().is_some() {
        ctx.registry()?.change_numbers(|numbers| {
            numbers.spend(all.iter().filter_map(|(_, one)| one.router));
            Ok(())
        })?;
    }
    Ok(())
}

/// Refuses a caller who could write a served network's record, but could neither apply it nor take it back.
pub(super) fn refuse_unprivileged() -> Result<()> {
    if capability::effective()?.contains(&Capability::NetAdmin) {
        return Ok(());
    }
    Err(
        Error::failed("a network with a tenant or NAT changes the host, which is not permitted")
            .hint("run as root, or with CAP_SYS_ADMIN and CAP_NET_ADMIN"),
    )
}

/// Has the host follow the step from the `old` records to the `new` ones, which are of one tenant or of none.
fn follow(ctx: &Context, old: &[Named], new: &[Named]) -> Result<()> {
    let spec = |(name, record): &Named| (name.clone(), record.spec.clone());
    let [before, after] = &[old, new].map(|records| Vec::from_iter(records.iter().map(spec)));
    let converge = || crate::converge(ctx, Scope::Networks(before, after)).map(drop);
    match (before.as_slice(), after.as_slice()) {
        ([(_, old)], [(name, new)]) if old.outbound != new.outbound => {
            guard::change_network(ctx, name, new, converge)
        }
        _ => converge(),
    }
}

/// `siblings` are the earlier records of the tenant's other networks, if their exit has changed too.
fn follow_or_undo(
    ctx: &Context,
    old: &[Named],
    new: &[Named],
    siblings: &[Named],
    update_members: &dyn Fn(&Context) -> Result<()>,
) -> Result<()> {
    let is_change = !old.is_empty() && !new.is_empty();
    if !is_change && !old.iter().chain(new).any(|(_, one)| one.spec.is_served()) {
        return Ok(());
    }
    let spec = new.first().map(|(_, one)| &one.spec);
    let has_other_exit = |(_, one): &Named| spec.is_some_and(|spec| spec.exit != one.spec.exit);
    let with_new_exit = spec.and_then(|spec| spec.tenant.as_ref());
    let with_new_exit = with_new_exit.filter(|_| old.iter().chain(siblings).any(has_other_exit));
    let follow = |ctx: &Context, from: &[Named], to: &[Named]| {
        follow(ctx, from, to)?;
        update_members(ctx)?;
        with_new_exit.map_or(Ok(()), |tenant| guard::change_tenant(ctx, tenant))
    };
    let Err(error) = fault::point("the record").and_then(|()| follow(ctx, old, new)) else {
        return Ok(());
    };
    let ctx = ctx.uninterruptible();
    let undone = ctx.registry().and_then(|registry| {
        match old.is_empty() {
            true => registry.del_networks(&new.iter().map(|(name, _)| name).collect::<Vec<_>>())?,
            false => old.iter().try_for_each(|one| put_back(&ctx, one))?,
        }
        siblings.iter().try_for_each(|one| put_back(&ctx, one))?;
        follow(&ctx, new, old)
    });
    Err(match undone {
        Ok(()) => error.hint("nothing has changed"),
        Err(why) => error.hint(format!(
            "not all was taken back ({why}): netpipe check --repair"
        )),
    })
}

/// A new tenant may have taken the number meanwhile.
fn put_back(ctx: &Context, (name, record): &Named) -> Result<()> {
    let registry = ctx.registry()?;
    for _ in 0..TRIES {
        let (revision, mut all) = registry.networks_now()?;
        all.retain(|(other, _)| other != name);
        let record = renumber::fitted(name, record.clone(), &all, &registry.numbers()?)?;
        if registry.put_networks(&[(name.clone(), record)], None, revision)? {
            return Ok(());
        }
    }
    Err(Error::failed("other processes keep changing the networks"))
}
