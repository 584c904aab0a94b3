//! Admits a tenant's exit, and keeps it the same in the records of all the tenant's networks.

use std::collections::BTreeSet;

use super::faults;
use crate::access::admit::{older_hosts, refuse_outdated_agent};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_plan::router::names;
use netpipe_registry::fabric::Hosts;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{Exit, NetworkName, NetworkSpec, TenantName, listed, shown};

/// The most links or addresses that a hint names.
const MOST_CANDIDATES: usize = 12;

type Named = (NetworkName, NetworkRecord);

fn among<'a>(all: &'a [Named], tenant: Option<&TenantName>) -> Option<&'a Exit> {
    let own = all
        .iter()
        .filter(|(_, it)| it.spec.tenant.as_ref() == tenant);
    own.map(|(_, it)| &it.spec).find_map(|it| it.exit.as_ref())
}

/// The exit that a tenant has now.
pub fn of(ctx: &Context, tenant: &TenantName) -> Result<Option<Exit>> {
    Ok(among(&ctx.registry()?.networks_now()?.1, Some(tenant)).cloned())
}

/// Refuses to add a network with another exit than its tenant has, or with none if `wanted` is none.
pub fn refuse_other(ctx: &Context, tenant: &TenantName, wanted: Option<&Exit>) -> Result<()> {
    let Some(has) = of(ctx, tenant)?.filter(|has| Some(has) != wanted) else {
        return Ok(());
    };
    let option = wanted.map_or("--no-exit".into(), |exit| format!("--exit {exit}"));
    Err(Error::conflict(format!(
        "tenant `{tenant}` has the exit `{has}`, which applies to all its networks"
    ))
    .hint(format!(
        "leave the exit out, or change it first: netpipe tenant set {tenant} {option}"
    )))
}

/// Refuses a network's exit if it is new to the tenant and cannot be enforced. Changes nothing.
pub(crate) fn admit(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    let Some((tenant, exit)) = spec.tenant.as_ref().zip(spec.exit.as_ref()) else {
        return Ok(());
    };
    if of(ctx, tenant)?.as_ref() == Some(exit) {
        return Ok(());
    }
    Hosts::refuse_defaults(&older_hosts(ctx)?, name)?;
    refuse_outdated_agent(ctx, "exits")?;
    refuse_unknown(ctx, exit)
}

fn is_tenants_link(name: &str) -> bool {
    name.starts_with(names::UPLINKS.trim_end_matches('*')) || names::is_member(name)
}

/// Refuses an exit that this host lacks, unless the store has other hosts that it may be meant for.
pub fn refuse_unknown(ctx: &Context, exit: &Exit) -> Result<()> {
    if let Some(name) = exit.link().filter(|it| is_tenants_link(it.as_str())) {
        let why = format!("`{name}` leads into a tenant, so it cannot be an exit");
        return Err(
            Error::usage(why).hint("specify a link that leads to external networks, such as wg0")
        );
    }
    if ctx.overlay().is_some() || ctx.records.knows_other_hosts() {
        return Ok(());
    }
    let mut host = ctx.host_netlink()?;
    let mut held = links::outer_addresses(&mut host)?;
    held.retain(|it| {
        let ip = it.ip.ip();
        !it.link_scope && !ip.is_loopback() && !names::uplinks(ip.is_ipv6()).contains(ip)
    });
    let (why, kind, candidates) = match exit {
        Exit::Link(name) if links::find(&mut host, name)?.is_some() => return Ok(()),
        Exit::Link(name) => {
            let mut all = links::list(&mut host)?;
            all.retain(|link| !link.is_loopback() && held.iter().any(|it| it.link == link.index));
            let all = BTreeSet::from_iter(all.iter().map(|link| shown(&link.name)));
            (format!("this host has no link `{name}`"), "links", all)
        }
        Exit::Addresses(all) => {
            let is_missing = |ip: &&std::net::IpAddr| held.iter().all(|it| it.ip.ip() != **ip);
            let Some(ip) = all.iter().find(is_missing) else {
                return Ok(());
            };
            let alike = held.iter().filter(|it| it.ip.is_ipv6() == ip.is_ipv6());
            let alike = BTreeSet::from_iter(alike.map(|it| it.ip.ip().to_string()));
            (format!("this host has no address {ip}"), "addresses", alike)
        }
    };
    let hint = match listed(candidates.iter().take(MOST_CANDIDATES)) {
        all if all.is_empty() => "add it to the host first".into(),
        all => format!("add it to the host first, or choose one of these {kind}: {all}"),
    };
    Err(Error::not_found(format!("cannot use the exit: {why}")).hint(hint))
}

/// Gives a network that joins a tenant the tenant's exit, unless it names one. Returns the tenant's other networks
/// whose exit differs then, as they are now.
pub(crate) fn share(
    name: &NetworkName,
    spec: &mut NetworkSpec,
    before: Option<&NetworkRecord>,
    all: &[Named],
) -> Vec<Named> {
    if spec.exit.is_none() && before.is_none_or(|it| it.spec.tenant != spec.tenant) {
        spec.exit = among(all, spec.tenant.as_ref()).cloned();
    }
    let differs = |(other, record): &&Named| {
        other != name && record.spec.tenant == spec.tenant && record.spec.exit != spec.exit
    };
    all.iter().filter(differs).cloned().collect()
}

/// The same record with another exit.
pub(crate) fn with(record: &NetworkRecord, exit: Option<&Exit>) -> NetworkRecord {
    let mut record = record.clone();
    record.spec.exit = exit.cloned();
    record
}

/// Warns about everything that keeps a network's exit from working on this host.
pub(crate) fn warn(ctx: &Context, spec: &NetworkSpec) {
    let tenant = spec.tenant.as_ref().filter(|_| spec.exit.is_some());
    let reports = tenant.and_then(|it| faults::reports(ctx, Some(it)).ok());
    for report in reports.unwrap_or_default() {
        for fault in report.faults.iter().chain(&report.dns) {
            ctx.warn_once(fault.line());
        }
    }
}
