//! Admits a tenant's exit, and keeps it the same in the records of all the tenant's networks.

use std::collections::BTreeSet;

use super::diagnose;
use crate::access::validate::{find_hosts_on_older_release, reject_outdated_agent};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_plan::router::names;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{
    NetworkName, NetworkSpec, TenantExitSelector, TenantName, escape_and_truncate, join_with_commas,
};

/// The most links or addresses that a hint names.
const MAX_CANDIDATES_IN_HINT: usize = 12;

type NamedNetworkRecord = (NetworkName, NetworkRecord);

fn find_exit_in_networks<'a>(
    all: &'a [NamedNetworkRecord],
    tenant: Option<&TenantName>,
) -> Option<&'a TenantExitSelector> {
    let own = all
        .iter()
        .filter(|(_, it)| it.spec.tenant.as_ref() == tenant);
    own.map(|(_, it)| &it.spec).find_map(|it| it.exit.as_ref())
}

/// The exit that a tenant has now.
pub fn read_tenant_exit(ctx: &Context, tenant: &TenantName) -> Result<Option<TenantExitSelector>> {
    Ok(find_exit_in_networks(&ctx.registry()?.networks_with_revision()?.1, Some(tenant)).cloned())
}

/// Refuses to add a network with another exit than its tenant has, or with none if `wanted` is none.
pub fn reject_conflicting_exit(
    ctx: &Context,
    tenant: &TenantName,
    wanted: Option<&TenantExitSelector>,
) -> Result<()> {
    let Some(has) = read_tenant_exit(ctx, tenant)?.filter(|has| Some(has) != wanted) else {
        return Ok(());
    };
    let option = wanted.map_or("--no-exit".into(), |exit| format!("--exit {exit}"));
    Err(Error::conflict(format!(
        "tenant `{tenant}` has the exit `{has}`, which applies to all its networks"
    ))
    .with_hint(format!(
        "leave the exit out, or change it first: netpipe tenant set {tenant} {option}"
    )))
}

/// Refuses a network's exit if it is new to the tenant and cannot be enforced. Changes nothing.
pub(crate) fn validate_network_exit(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<()> {
    let Some((tenant, exit)) = spec.tenant.as_ref().zip(spec.exit.as_ref()) else {
        return Ok(());
    };
    if read_tenant_exit(ctx, tenant)?.as_ref() == Some(exit) {
        return Ok(());
    }
    FabricHosts::require_access_list_support(&find_hosts_on_older_release(ctx)?, name)?;
    reject_outdated_agent(ctx, "exits")?;
    require_host_has_exit_link_or_ip(ctx, exit)
}

fn is_tenant_link_name(name: &str) -> bool {
    name.starts_with(names::UPLINK_IFNAME_PATTERN.trim_end_matches('*'))
        || names::is_host_member_ifname(name)
}

/// Refuses an exit that this host lacks, unless the store has other hosts that it may be meant for.
pub fn require_host_has_exit_link_or_ip(ctx: &Context, exit: &TenantExitSelector) -> Result<()> {
    if let Some(name) = exit.link().filter(|it| is_tenant_link_name(it.as_str())) {
        let why = format!("`{name}` leads into a tenant, so it cannot be an exit");
        return Err(Error::usage(why)
            .with_hint("specify a link that leads to external networks, such as wg0"));
    }
    if ctx.fabric_overlay().is_some() || ctx.records.has_other_hosts_records() {
        return Ok(());
    }
    let mut host = ctx.open_host_netlink()?;
    let mut held = links::list_non_tenant_addresses(&mut host)?;
    held.retain(|it| {
        let ip = it.ip.ip();
        !it.link_scope && !ip.is_loopback() && !names::uplink_supernet(ip.is_ipv6()).contains(ip)
    });
    let (why, kind, candidates) = match exit {
        TenantExitSelector::Link(name) if links::find(&mut host, name)?.is_some() => return Ok(()),
        TenantExitSelector::Link(name) => {
            let mut all = links::list(&mut host)?;
            all.retain(|link| !link.is_loopback() && held.iter().any(|it| it.link == link.index));
            let all = BTreeSet::from_iter(all.iter().map(|link| escape_and_truncate(&link.name)));
            (format!("this host has no link `{name}`"), "links", all)
        }
        TenantExitSelector::Addresses(all) => {
            let is_missing = |ip: &&std::net::IpAddr| held.iter().all(|it| it.ip.ip() != **ip);
            let Some(ip) = all.iter().find(is_missing) else {
                return Ok(());
            };
            let alike = held.iter().filter(|it| it.ip.is_ipv6() == ip.is_ipv6());
            let alike = BTreeSet::from_iter(alike.map(|it| it.ip.ip().to_string()));
            (format!("this host has no address {ip}"), "addresses", alike)
        }
    };
    let hint = match join_with_commas(candidates.iter().take(MAX_CANDIDATES_IN_HINT)) {
        all if all.is_empty() => "add it to the host first".into(),
        all => format!("add it to the host first, or choose one of these {kind}: {all}"),
    };
    Err(Error::not_found(format!("cannot use the exit: {why}")).with_hint(hint))
}

/// Gives a network that joins a tenant the tenant's exit, unless it names one. Returns the tenant's other networks
/// whose exit differs then, as they are now.
pub(crate) fn inherit_exit_find_stale_networks(
    name: &NetworkName,
    spec: &mut NetworkSpec,
    before: Option<&NetworkRecord>,
    all: &[NamedNetworkRecord],
) -> Vec<NamedNetworkRecord> {
    if spec.exit.is_none() && before.is_none_or(|it| it.spec.tenant != spec.tenant) {
        spec.exit = find_exit_in_networks(all, spec.tenant.as_ref()).cloned();
    }
    let differs = |(other, record): &&NamedNetworkRecord| {
        other != name && record.spec.tenant == spec.tenant && record.spec.exit != spec.exit
    };
    all.iter().filter(differs).cloned().collect()
}

/// The same record with another exit.
pub(crate) fn clone_network_record_with_exit(
    record: &NetworkRecord,
    exit: Option<&TenantExitSelector>,
) -> NetworkRecord {
    let mut record = record.clone();
    record.spec.exit = exit.cloned();
    record
}

/// Warns about everything that keeps a network's exit from working on this host.
pub(crate) fn warn_of_exit_faults(ctx: &Context, spec: &NetworkSpec) {
    let tenant = spec.tenant.as_ref().filter(|_| spec.exit.is_some());
    let reports = tenant.and_then(|it| diagnose::diagnose_exits_on_this_host(ctx, Some(it)).ok());
    for report in reports.unwrap_or_default() {
        for fault in report.faults.iter().chain(&report.dns) {
            ctx.warn_once(fault.format_warning());
        }
    }
}
