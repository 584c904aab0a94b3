//! Refuses what would not work beside the customer's own router (`--default-route=IP`), as far as
//! the network's options alone do not show it.

use std::net::IpAddr;

use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkName, NetworkSpec};

/// Fails if the tenant of `spec` would have both an exit and a network with an own router. An exit
/// applies to all networks of its tenant, and a network that joins the tenant inherits it.
pub(super) fn reject_exit_beside_own_router(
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
