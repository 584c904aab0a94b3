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

/// Finds traffic that the host's firewall blocks, and conflicts of published ports. The records are
/// read only if `has_store` is true.
pub fn find_blocked_traffic(ctx: &Context, has_store: bool) -> Result<Vec<Finding>> {
    let mut collector = FirewallBlockerCollector::new(ctx)?;
    let mut bridges = BTreeMap::new();
    for linux_bridge in bridge::list(ctx)? {
        if linux_bridge.is_owned_by_netpipe() {
            bridges.insert(linux_bridge.link.name, Vec::new());
        }
    }
    if has_store {
        check_traffic_of_recorded_objects(ctx, &mut collector, &mut bridges)?;
    }

    // If the host has no bridge, check a placeholder to see what the firewall would block on a
    // future bridge. Those findings are hidden by default, so save the real blockers first to tell
    // the two apart.
    let blockers_without_bridge = bridges.is_empty().then(|| collector.blockers.clone());
    if bridges.is_empty() {
        bridges.insert("BRIDGE".to_owned(), Vec::new());
    }
    for (name, subnets) in bridges {
        collector.check_bridge(&name, &subnets)?;
        collector.check_dhcp(&name)?;
    }

    let mut findings = Vec::new();
    for blocker in collector.blockers {
        let is_used = blockers_without_bridge
            .as_ref()
            .is_none_or(|blockers| blockers.contains(&blocker));
        let finding = FindingCode::FirewallBlocks
            .finding("", blocker.detail)
            .with_fix(blocker.fix);
        findings.push(finding.hidden_unless_used(is_used));
    }

    if has_store {
        for conflict in fabric_ports::find_ports_taken_on_this_host(ctx)? {
            let finding = FindingCode::PortTaken.finding(conflict.port, conflict.to_string());
            let fix = "stop what uses the port, or publish the service on another port";
            findings.push(finding.with_fix(fix));
        }
    }
    Ok(findings)
}

/// Checks the recorded uplinks, ports, tunnels and routes against the firewall. Also adds each
/// bridge in use, with its subnets, to `bridges`.
fn check_traffic_of_recorded_objects(
    ctx: &Context,
    collector: &mut FirewallBlockerCollector<'_>,
    bridges: &mut BTreeMap<String, Vec<IpNetwork>>,
) -> Result<()> {
    let registry = ctx.registry()?;
    for record in registry.attachments()?.records {
        if record.kind == LinkKind::Bridge && record.firewall {
            let subnets = bridges.entry(record.link.to_string()).or_default();
            subnets.extend(record.static_and_leased_addresses());
        }
        collector.check_host_inbound_ports(&record)?;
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
        collector.check_fabric(mesh::read_fabric_hosts(ctx)?)?;
    }

    let managed_networks = lookup::read_managed_networks(ctx)?;
    for name in managed_networks.networks.keys() {
        firewall_check::check_outbound_access(collector, &managed_networks, name)?;
    }
    for record in ctx.registry()?.attachments_publishing_ports()? {
        firewall_check::check_published_ports(collector, &managed_networks, &record)?;
    }
    firewall_check::check_ports_published_on_all_hosts(
        collector,
        &managed_networks,
        &LocalFabricPorts::read_for_host(ctx)?.forwards,
    )?;

    for tunnel in netpipe_host::tunnel::list_recorded_and_unrecorded_ovs(ctx)? {
        let name = tunnel.name.as_str();
        collector.check_tunnel(name, &tunnel.encap, &tunnel.peers)?;
        for subnet in &tunnel.routes {
            collector.check_routed_subnet(name, *subnet)?;
        }
    }
    for route in direct_route::list_readable_records(ctx)?
        .iter()
        .filter(|route| route.firewall)
    {
        collector.check_routed_subnet(route.dev.as_str(), route.subnet)?;
    }
    Ok(())
}
