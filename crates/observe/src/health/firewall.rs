//! Checks that the host's firewall lets the traffic of bridges, tunnels, routes and NAT pass.

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;

use crate::finding::{Code, Finding};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::firewall::Survey;
use netpipe_host::{bridge, direct_route};
use netpipe_spec::LinkKind;
use netpipe_tenants::ports::every_host::{self, Share};
use netpipe_tenants::{firewall, lookup, mesh};

/// The records are read only if the store `answers`.
pub fn examine(ctx: &Context, answers: bool) -> Result<Vec<Finding>> {
    let (mut survey, mut bridges) = (Survey::new(ctx)?, BTreeMap::new());
    let own = bridge::list(ctx)?.into_iter();
    bridges.extend(
        own.filter(bridge::LinuxBridge::is_ours)
            .map(|one| (one.link.name, Vec::new())),
    );
    if answers {
        recorded(ctx, &mut survey, &mut bridges)?;
    }
    // Without a bridge, the further findings concern only a bridge that may be added later.
    let real = bridges.is_empty().then(|| survey.found.clone());
    if bridges.is_empty() {
        bridges.insert("BRIDGE".to_owned(), Vec::new());
    }
    for (name, subnets) in bridges {
        survey.bridge(&name, &subnets)?;
        survey.dhcp(&name)?;
    }
    let checks = survey.found.into_iter().map(|one| {
        let is_used = real.as_ref().is_none_or(|real| real.contains(&one));
        let check = Code::FirewallBlocks.about("", one.detail).fix(one.fix);
        check.if_used(is_used)
    });
    let conflicts = answers.then(|| every_host::conflicts(ctx)).transpose()?;
    let conflicts = conflicts.into_iter().flatten().map(|conflict| {
        let found = Code::PortTaken.about(conflict.port, conflict.to_string());
        found.fix("move the holder of the port, or publish the service at another one")
    });
    Ok(checks.chain(conflicts).collect())
}

/// Checks the recorded ways out, ports, tunnels and routes, and adds the bridges that are in use, with their subnets.
fn recorded(
    ctx: &Context,
    survey: &mut Survey<'_>,
    bridges: &mut BTreeMap<String, Vec<IpNetwork>>,
) -> Result<()> {
    let registry = ctx.registry()?;
    for record in registry.attachments()?.records {
        if record.kind == LinkKind::Bridge && record.firewall {
            let subnets = bridges.entry(record.link.to_string()).or_default();
            subnets.extend(record.own_addresses());
        }
        survey.member(&record)?;
    }
    for (_, network) in registry.networks()? {
        if let Some(bridge) = network.bridge {
            bridges
                .entry(bridge.to_string())
                .or_default()
                .extend(network.subnets);
        }
    }
    if ctx.membership.is_some() {
        survey.fabric(mesh::hosts(ctx)?)?;
    }
    let served = lookup::networks(ctx)?;
    for name in served.networks.keys() {
        firewall::outbound_access(survey, &served, name)?;
    }
    for record in ctx.registry()?.published()? {
        firewall::ports(survey, &served, &record)?;
    }
    firewall::fabric_ports(survey, &served, &Share::of_host(ctx)?.forwards)?;
    for tunnel in netpipe_host::tunnel::records(ctx)? {
        let name = tunnel.name.as_str();
        survey.tunnel(name, &tunnel.encap, &tunnel.peers)?;
        tunnel
            .routes
            .iter()
            .try_for_each(|subnet| survey.route(name, *subnet))?;
    }
    for route in direct_route::readable(ctx)?
        .iter()
        .filter(|route| route.firewall)
    {
        survey.route(route.dev.as_str(), route.subnet)?;
    }
    Ok(())
}
