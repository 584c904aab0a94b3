//! Checks that the host's firewall lets the traffic of bridges, tunnels, routes and NAT pass.

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;

use crate::finding::{Finding, FindingCode};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::firewall_check::FirewallBlockerCollector;
use netpipe_host::{bridge, direct_route};
use netpipe_spec::LinkKind;
use netpipe_tenants::ports::fabric_ports::{self, LocalFabricPorts};
use netpipe_tenants::{firewall_check, lookup, mesh};

/// The records are read only if the store `answers`.
pub fn find_blocked_traffic(ctx: &Context, answers: bool) -> Result<Vec<Finding>> {
    let mut survey = FirewallBlockerCollector::new(ctx)?;
    let mut bridges = BTreeMap::new();
    let own = bridge::list(ctx)?.into_iter();
    bridges.extend(
        own.filter(bridge::LinuxBridge::is_owned_by_netpipe)
            .map(|one| (one.link.name, Vec::new())),
    );
    if answers {
        check_traffic_of_recorded_objects(ctx, &mut survey, &mut bridges)?;
    }
    // Without a bridge, the further findings concern only a bridge that may be added later.
    let real = bridges.is_empty().then(|| survey.found.clone());
    if bridges.is_empty() {
        bridges.insert("BRIDGE".to_owned(), Vec::new());
    }
    for (name, subnets) in bridges {
        survey.check_bridge(&name, &subnets)?;
        survey.check_dhcp(&name)?;
    }
    let checks = survey.found.into_iter().map(|one| {
        let is_used = real.as_ref().is_none_or(|real| real.contains(&one));
        let check = FindingCode::FirewallBlocks
            .finding("", one.detail)
            .with_fix(one.fix);
        check.hidden_unless_used(is_used)
    });
    let conflicts = answers
        .then(|| fabric_ports::find_ports_taken_on_this_host(ctx))
        .transpose()?;
    let conflicts = conflicts.into_iter().flatten().map(|conflict| {
        let found = FindingCode::PortTaken.finding(conflict.port, conflict.to_string());
        found.with_fix("move the holder of the port, or publish the service at another one")
    });
    Ok(checks.chain(conflicts).collect())
}

/// Checks the recorded ways out, ports, tunnels and routes, and adds the bridges that are in use, with their subnets.
fn check_traffic_of_recorded_objects(
    ctx: &Context,
    survey: &mut FirewallBlockerCollector<'_>,
    bridges: &mut BTreeMap<String, Vec<IpNetwork>>,
) -> Result<()> {
    let registry = ctx.registry()?;
    for record in registry.attachments()?.records {
        if record.kind == LinkKind::Bridge && record.firewall {
            let subnets = bridges.entry(record.link.to_string()).or_default();
            subnets.extend(record.static_and_leased_addresses());
        }
        survey.check_host_inbound_ports(&record)?;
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
        survey.check_fabric(mesh::read_fabric_hosts(ctx)?)?;
    }
    let served = lookup::read_managed_networks(ctx)?;
    for name in served.networks.keys() {
        firewall_check::check_outbound_access(survey, &served, name)?;
    }
    for record in ctx.registry()?.attachments_publishing_ports()? {
        firewall_check::check_published_ports(survey, &served, &record)?;
    }
    firewall_check::check_ports_published_on_all_hosts(
        survey,
        &served,
        &LocalFabricPorts::read_for_host(ctx)?.forwards,
    )?;
    for tunnel in netpipe_host::tunnel::list_recorded_and_unrecorded_ovs(ctx)? {
        let name = tunnel.name.as_str();
        survey.check_tunnel(name, &tunnel.encap, &tunnel.peers)?;
        tunnel
            .routes
            .iter()
            .try_for_each(|subnet| survey.check_routed_subnet(name, *subnet))?;
    }
    for route in direct_route::list_readable_records(ctx)?
        .iter()
        .filter(|route| route.firewall)
    {
        survey.check_routed_subnet(route.dev.as_str(), route.subnet)?;
    }
    Ok(())
}
