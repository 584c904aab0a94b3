//! Refuses what would not work beside the customer's own router (`--default-route=IP`), as far as
//! the network's options alone do not show it.

use std::net::IpAddr;

use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_registry::outdated_hosts::require_agents_support_record_version;
use netpipe_registry::record::{AttachmentRecord, VERSION_WITH_OWN_ROUTER};
use netpipe_spec::{NetworkName, NetworkSpec};

pub(super) fn validate_network(
    ctx: &Context,
    name: &NetworkName,
    old: Option<&NetworkSpec>,
    new: &NetworkSpec,
) -> Result<()> {
    // An older agent would route its containers past the own router, or leave them without a tenant.
    let feature = if !new.default_route_via.is_empty() {
        Some("--default-route=IP")
    } else {
        old.filter(|old| old.is_same_vlan_gaining_tenant(new)).map(|_| "VLANs that gain a tenant")
    };
    if let Some(feature) = feature.filter(|_| old != Some(new)) {
        require_agents_support_record_version(ctx.records.kv()?, VERSION_WITH_OWN_ROUTER, feature)?;
    }
    reject_exit_beside_own_router(ctx, name, new)
}

/// Fails if the tenant of `spec` would have both an exit and a network with an own router. An exit
/// applies to all networks of its tenant, and a network that joins the tenant inherits it.
fn reject_exit_beside_own_router(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<()> {
    let Some(tenant) = &spec.tenant else {
        return Ok(());
    };
    if spec.exit.is_none() && spec.default_route_via.is_empty() {
        return Ok(());
    }

    let mut networks = ctx.registry()?.list_decodable_networks()?;
    networks.retain(|(_, other)| other.tenant == spec.tenant);
    let is_joining = networks.iter().all(|(other, _)| other != name);
    let inherits_exit = is_joining && networks.iter().any(|(_, other)| other.exit.is_some());
    if spec.exit.is_none() && !inherits_exit {
        return Ok(());
    }

    let others = networks.iter().filter(|(other, _)| other != name);
    let mut specs = others.map(|(name, spec)| (name, spec)).chain([(name, spec)]);
    let Some((network, router)) =
        specs.find_map(|(name, spec)| Some((name, spec.default_route_via.first()?)))
    else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "an exit of tenant `{tenant}` cannot hold while the default route of network `{network}` \
         leads through {router}"
    ))
    .with_hint(format!(
        "do without the exit (`{}`), or route through the tenant's router (`{}`)",
        command!("netpipe tenant set", tenant, "--no-exit"),
        command!("netpipe network add", network, "--default-route")
    )))
}

/// Returns the own router's address, if the attachment has it, and port security too. That would drop
/// every packet that the container forwards.
pub(super) fn find_router_ip_with_port_security(
    record: &AttachmentRecord,
    spec: &NetworkSpec,
) -> Option<IpAddr> {
    let mut ips = record.addresses.iter().map(|address| address.ip());
    ips.find(|ip| record.has_port_security() && spec.default_route_via.contains(ip))
}

pub fn reject_secured_router(record: &AttachmentRecord, spec: &NetworkSpec) -> Result<()> {
    match find_router_ip_with_port_security(record, spec) {
        Some(ip) => Err(Error::conflict(format!(
            "{ip} is the network's router, and port security would drop what it forwards"
        ))
        .with_hint("attach it with --no-port-security")),
        None => Ok(()),
    }
}
