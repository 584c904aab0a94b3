//! Checks a tenant's new exit, and keeps it identical in the records of all the tenant's networks.
//!
//! A tenant has no record of its own, so each of its networks stores the exit. A network that joins
//! the tenant inherits it, and a change has to be written to all of them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::diagnose;
use netpipe_base::{Error, Result, command};
use netpipe_context::{Context, links};
use netpipe_plan::router::names;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::guard::Guard;
use netpipe_spec::{
    IfName, NetworkName, NetworkSpec, TenantExitSelector, TenantName, escape_and_truncate,
    join_with_commas,
};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::netlink::NetlinkSocket;

const MAX_CANDIDATES_IN_HINT: usize = 12;

type NamedNetworkRecord = (NetworkName, NetworkRecord);

/// Rejects a network's exit if the exit cannot be enforced. An exit that the tenant already has is
/// accepted without a check. Changes nothing.
pub(crate) fn validate_network_exit(ctx: &Context, spec: &NetworkSpec) -> Result<()> {
    let Some((tenant, exit)) = spec.tenant.as_ref().zip(spec.exit.as_ref()) else {
        return Ok(());
    };
    if read_tenant_exit(ctx, tenant)?.as_ref() == Some(exit) {
        return Ok(());
    }

    require_host_has_exit_link_or_ip(ctx, exit)
}

/// Rejects an exit if this host lacks its link or address, or if its link leads into a tenant.
///
/// A missing link or address is accepted if the store is shared with other hosts, since the exit
/// may be meant for them.
pub fn require_host_has_exit_link_or_ip(ctx: &Context, exit: &TenantExitSelector) -> Result<()> {
    if let Some(name) = exit.link().filter(|name| is_tenant_link_name(name.as_str())) {
        let message = format!("`{name}` leads into a tenant, so it cannot be an exit");
        return Err(Error::usage(message)
            .with_hint("specify a link that leads to external networks, such as wg0"));
    }
    if ctx.local_fabric_overlay_config().is_some()
        || ctx.records.is_store_assumed_to_have_all_hosts()
    {
        return Ok(());
    }

    let mut host = ctx.open_host_netlink()?;
    let mut usable_addresses = links::list_non_tenant_addresses(&mut host)?;
    usable_addresses.retain(is_usable_as_egress_source_ip);

    match exit {
        TenantExitSelector::Link(name) => {
            require_exit_interface_exists(&mut host, name, &usable_addresses)
        }
        TenantExitSelector::Addresses(exit_ips) => {
            require_host_has_exit_ips(exit_ips, &usable_addresses)
        }
    }
}

fn is_usable_as_egress_source_ip(address: &InterfaceAddress) -> bool {
    let ip = address.ip.ip();
    !address.link_scope
        && !ip.is_loopback()
        && !names::uplink_supernet(IpFamily::from_ip(ip)).contains(ip)
}

fn require_exit_interface_exists(
    host: &mut NetlinkSocket,
    name: &IfName,
    usable_addresses: &[InterfaceAddress],
) -> Result<()> {
    if links::find(host, name)?.is_some() {
        return Ok(());
    }

    let has_address = |index| usable_addresses.iter().any(|address| address.link == index);
    let candidates = links::list(host)?
        .iter()
        .filter(|link| !link.is_loopback() && has_address(link.index))
        .map(|link| escape_and_truncate(&link.name))
        .collect();
    let message = format!("this host has no link `{name}`");
    Err(exit_link_or_ip_not_found_error(&message, "links", &candidates))
}

fn require_host_has_exit_ips(
    exit_ips: &[IpAddr],
    usable_addresses: &[InterfaceAddress],
) -> Result<()> {
    let host_ips = Vec::from_iter(usable_addresses.iter().map(|address| address.ip.ip()));
    let Some(ip) = exit_ips.iter().find(|ip| !host_ips.contains(ip)) else {
        return Ok(());
    };

    let candidates = host_ips
        .iter()
        .filter(|host_ip| host_ip.is_ipv6() == ip.is_ipv6())
        .map(ToString::to_string)
        .collect();
    let message = format!("this host has no address {ip}");
    Err(exit_link_or_ip_not_found_error(&message, "addresses", &candidates))
}

fn find_exit_in_networks<'a>(
    networks: &'a [NamedNetworkRecord],
    tenant: Option<&TenantName>,
) -> Option<&'a TenantExitSelector> {
    networks
        .iter()
        .filter(|(_, record)| record.spec.tenant.as_ref() == tenant)
        .find_map(|(_, record)| record.spec.exit.as_ref())
}

pub fn read_tenant_exit(ctx: &Context, tenant: &TenantName) -> Result<Option<TenantExitSelector>> {
    let (_, networks) = ctx.registry()?.list_networks_with_store_revision()?;
    Ok(find_exit_in_networks(&networks, Some(tenant)).cloned())
}

/// Fails if the tenant has an exit that differs from `requested`, the exit of a network that is
/// being added. `None` requests a network without an exit.
pub fn reject_conflicting_exit(
    ctx: &Context,
    tenant: &TenantName,
    requested: Option<&TenantExitSelector>,
) -> Result<()> {
    let Some(current) = read_tenant_exit(ctx, tenant)? else {
        return Ok(());
    };
    if requested == Some(&current) {
        return Ok(());
    }

    let option = requested.map_or(command!("--no-exit"), |exit| command!("--exit", exit));
    Err(Error::conflict(format!(
        "tenant `{tenant}` has the exit `{current}`, which applies to all its networks"
    ))
    .with_hint(format!(
        "omit the exit, or change it first: {}",
        command!("netpipe tenant set", tenant, ..option)
    )))
}

fn is_tenant_link_name(name: &str) -> bool {
    name.starts_with(names::UPLINK_IFNAME_PATTERN.trim_end_matches('*'))
        || names::is_host_member_ifname(name)
}

/// Returns the error for an exit that this host lacks. `kind` is the plural noun for `candidates`.
fn exit_link_or_ip_not_found_error(
    message: &str,
    kind: &str,
    candidates: &BTreeSet<String>,
) -> Error {
    let hint = match join_with_commas(candidates.iter().take(MAX_CANDIDATES_IN_HINT)) {
        list if list.is_empty() => "add it to the host first".into(),
        list => format!("add it to the host first, or choose one of these {kind}: {list}"),
    };
    Error::not_found(format!("cannot use the exit: {message}")).with_hint(hint)
}

/// Copies the tenant's exit into `spec` if the network is joining the tenant and has no exit.
/// Returns the records of the tenant's other networks whose exit differs from the resulting `spec`.
pub(crate) fn inherit_exit_and_list_outdated_networks(
    name: &NetworkName,
    spec: &mut NetworkSpec,
    before: Option<&NetworkRecord>,
    networks: &[NamedNetworkRecord],
) -> Vec<NamedNetworkRecord> {
    let is_joining_tenant = before.is_none_or(|record| record.spec.tenant != spec.tenant);
    if is_joining_tenant && spec.exit.is_none() {
        spec.exit = find_exit_in_networks(networks, spec.tenant.as_ref()).cloned();
    }

    let differs = |(other, record): &&NamedNetworkRecord| {
        other != name && record.spec.tenant == spec.tenant && record.spec.exit != spec.exit
    };
    networks.iter().filter(differs).cloned().collect()
}

pub(crate) fn clone_network_record_with_exit(
    record: &NetworkRecord,
    exit: Option<&TenantExitSelector>,
) -> NetworkRecord {
    let mut record = record.clone();
    if record.spec.exit.as_ref() != exit {
        record.spec.exit = exit.cloned();
        record.guard_setters.forget(Guard::Exit);
    }
    record
}

pub(crate) fn warn_of_exit_faults(ctx: &Context, spec: &NetworkSpec) {
    let (Some(tenant), Some(_)) = (&spec.tenant, &spec.exit) else {
        return;
    };

    for report in diagnose::diagnose_exits_on_this_host(ctx, Some(tenant)).unwrap_or_default() {
        for fault in report.faults.iter().chain(&report.dns) {
            ctx.warn_once(fault.format_warning());
        }
    }
}
