//! Gives an attachment what its network serves: a tenant, a default route, and ports. Every way in drafts its
//! record here, so all give the same container.

use ipnetwork::IpNetwork;

use crate::error::{Error, Result};
use crate::fabric;
use crate::ops::attachment::link::names;
use crate::ops::attachment::publish;
use crate::registry::record::AttachmentRecord;
use crate::spec::{LinkKind, NetworkName, NetworkSpec};

/// The metric of the default routes of an internal network. They lead to the tenant's other networks, and
/// stand behind those of a network with a way out.
const INTERNAL: u32 = 2048;

type Network<'n> = Option<(&'n NetworkName, &'n NetworkSpec)>;

/// Makes a record a member of its network, before it has addresses.
pub fn join(record: &mut AttachmentRecord, spec: Option<&NetworkSpec>) -> Result<()> {
    let Some((name, spec)) = record
        .network
        .as_ref()
        .zip(spec)
        .filter(|(_, spec)| spec.is_served())
    else {
        return match record.kind {
            LinkKind::Routed => {
                Err(Error::usage("a routed link needs its network").hint("leave --no-register out"))
            }
            _ => Ok(()),
        };
    };
    let is_there = match &spec.bridge {
        None => record.kind == LinkKind::Routed,
        Some(bridge) => {
            record.kind.has_host_end()
                && record.link == *bridge
                && record.access_vlan() == spec.vlan
        }
    };
    if !is_there {
        return Err(Error::conflict(format!(
            "the addresses would be of network `{name}`, whose gateway is not on this link"
        ))
        .hint(format!(
            "attach to `net:{name}`, or name another network with --network"
        )));
    }
    if spec.is_routed() {
        if let Some(kind) = record.leasing.asks.first() {
            return Err(Error::usage(format!(
                "`{kind}` needs broadcasts, and network `{name}` is routed"
            ))
            .hint("leave the address out, or give a fixed one"));
        }
        record.router_port = Some(names::host_ifname(&record.owner, record.netns_cookie)?);
    }
    record.tenant.clone_from(&spec.tenant);
    Ok(())
}

/// Refuses addresses that the router would not route, or that would take others' packets.
pub fn check_addresses(record: &AttachmentRecord, network: Network<'_>) -> Result<()> {
    let Some((name, spec)) = network.filter(|(_, spec)| spec.is_routed()) else {
        return Ok(());
    };
    let is_in = |own: &&IpNetwork| {
        let mut subnets = spec.subnets.iter();
        subnets.any(|subnet| subnet.contains(own.ip()) && subnet.prefix() == own.prefix())
    };
    let subnets = crate::spec::listed(&spec.subnets);
    let why = if let Some(own) = record.addresses.iter().find(|own| !is_in(own)) {
        format!("{own} is not an address of network `{name}`, which has {subnets}")
    } else if let Some(own) = record
        .addresses
        .iter()
        .find(|own| spec.gateways.contains(&own.ip()))
    {
        format!("{} is the gateway of network `{name}`", own.ip())
    } else if let Some(other) = record
        .gateways
        .iter()
        .find(|one| !spec.gateways.contains(one))
    {
        format!("{other} is not the gateway of network `{name}`, which is routed and has no other")
    } else if record.addresses.is_empty() || !record.leasing.asks.is_empty() {
        format!("network `{name}` is routed, so a container needs one of its addresses")
    } else {
        return Ok(());
    };
    Err(Error::usage(why).hint("leave the address and the gateway out: netpipe chooses them"))
}

/// Adds the routes and checks the ports, once the addresses are chosen. With `own_routes` it adds no
/// default route.
pub fn route(
    record: &mut AttachmentRecord,
    spec: Option<&NetworkSpec>,
    own_routes: bool,
) -> Result<()> {
    let name = record.network.clone();
    check_addresses(record, name.as_ref().zip(spec))?;
    publish::fit(record, spec)?;
    let Some(spec) = spec.filter(|spec| spec.is_served()) else {
        return Ok(());
    };
    for own in record.addresses.iter().filter(|_| !own_routes) {
        let is_known = record
            .gateways
            .iter()
            .any(|one| one.is_ipv4() == own.is_ipv4());
        record
            .gateways
            .extend(spec.gateway_for(*own).filter(|_| !is_known));
    }
    if spec.internal && !record.gateways.is_empty() {
        record.metric.get_or_insert(INTERNAL);
    }
    let is_used = |to: IpNetwork| record.addresses.iter().any(|own| own.contains(to.ip()));
    let mut routes = fabric::routes_inside(spec);
    routes.retain(|route| is_used(route.destination) && !record.routes.contains(route));
    record.routes.splice(..0, routes);
    Ok(())
}
