//! The check of `netpipe status` that the host's firewall lets the traffic of bridges, tunnels,
//! routes and NAT pass.
//!
//! A record's `firewall` is false if the user passed `--no-firewall`, and its subnets are then not
//! checked. A bridge that netpipe created is checked in any case.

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

type SubnetsByBridge = BTreeMap<String, Vec<IpNetwork>>;

/// Finds traffic that the host's firewall blocks, and conflicts of published ports. The records are
/// read only if `has_store` is true.
pub fn find_blocked_traffic(ctx: &Context, has_store: bool) -> Result<Vec<Finding>> {
    let mut collector = FirewallBlockerCollector::new(ctx)?;
    let mut bridges = SubnetsByBridge::new();
    for linux_bridge in bridge::list(ctx)? {
        if linux_bridge.is_owned_by_netpipe() {
            bridges.insert(linux_bridge.link.name, Vec::new());
        }
    }
    if has_store {
        check_host_ports_and_collect_bridges(ctx, &mut collector, &mut bridges)?;
        collect_fabric_and_tenant_blockers(ctx, &mut collector)?;
        collect_tunnel_and_route_blockers(ctx, &mut collector)?;
    }
    for (name, subnets) in &bridges {
        collect_bridge_and_dhcp_blockers(&mut collector, name, subnets)?;
    }
    let real_blockers = collector.blockers.clone();

    // If the host has no bridge, check a placeholder to see what the firewall would block on a
    // future bridge. Those findings are hidden by default.
    if bridges.is_empty() {
        collect_bridge_and_dhcp_blockers(&mut collector, "BRIDGE", &[])?;
    }

    let mut findings = Vec::new();
    for blocker in collector.blockers {
        let is_real = real_blockers.contains(&blocker);
        let finding = FindingCode::FirewallBlocks.finding("", blocker.detail).with_fix(blocker.fix);
        findings.push(finding.with_hidden_unless_feature_used(is_real));
    }
    if has_store {
        findings.extend(find_taken_service_ports(ctx)?);
    }
    Ok(findings)
}

fn collect_bridge_and_dhcp_blockers(
    collector: &mut FirewallBlockerCollector<'_>,
    name: &str,
    subnets: &[IpNetwork],
) -> Result<()> {
    collector.check_bridge(name, subnets)?;
    collector.check_dhcp(name)?;
    Ok(())
}

/// Adds the bridges of attachments and networks to `bridges`. If the host itself is attached to a
/// network, also checks the ports that its inbound access list allows.
fn check_host_ports_and_collect_bridges(
    ctx: &Context,
    collector: &mut FirewallBlockerCollector<'_>,
    bridges: &mut SubnetsByBridge,
) -> Result<()> {
    let registry = ctx.registry()?;
    for record in registry.attachments()?.records {
        if record.kind == LinkKind::Bridge && record.firewall {
            let subnets = bridges.entry(record.link.to_string()).or_default();
            subnets.extend(record.static_and_leased_addresses());
        }
        collector.collect_rules_blocking_host_inbound_ports(&record)?;
    }

    for (_, network) in registry.networks()? {
        if let Some(bridge) = network.bridge {
            bridges.entry(bridge.to_string()).or_default().extend(network.subnets);
        }
    }
    Ok(())
}

fn collect_fabric_and_tenant_blockers(
    ctx: &Context,
    collector: &mut FirewallBlockerCollector<'_>,
) -> Result<()> {
    let is_in_fabric = ctx.membership.is_some();
    if is_in_fabric {
        collector.collect_rules_blocking_fabric_hosts(mesh::read_fabric_hosts(ctx)?)?;
    }

    let managed_networks = lookup::read_managed_networks(ctx)?;
    for name in managed_networks.networks.keys() {
        firewall_check::collect_outbound_firewall_blockers(collector, &managed_networks, name)?;
    }

    for record in ctx.registry()?.attachments_publishing_ports()? {
        firewall_check::check_published_ports(collector, &managed_networks, &record)?;
    }
    let service_ports = LocalFabricPorts::read_for_host(ctx)?;
    firewall_check::collect_blockers_of_fabric_wide_ports(
        collector,
        &managed_networks,
        &service_ports.forwards,
    )?;
    Ok(())
}

fn collect_tunnel_and_route_blockers(
    ctx: &Context,
    collector: &mut FirewallBlockerCollector<'_>,
) -> Result<()> {
    for tunnel in netpipe_host::tunnel::list_recorded_and_unrecorded_ovs(ctx)? {
        let name = tunnel.name.as_str();
        collector.check_tunnel(name, &tunnel.encap, &tunnel.peers)?;
        for subnet in &tunnel.routes {
            collector.collect_rules_blocking_routed_subnet(name, *subnet)?;
        }
    }

    for route in direct_route::list_readable_records(ctx)? {
        if route.firewall {
            collector.collect_rules_blocking_routed_subnet(route.dev.as_str(), route.subnet)?;
        }
    }
    Ok(())
}

/// Finds the ports that every host publishes for a service, but that are already in use on this host.
fn find_taken_service_ports(ctx: &Context) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for conflict in fabric_ports::find_ports_taken_on_this_host(ctx)? {
        let finding = FindingCode::PortTaken.finding(conflict.port, conflict.to_string());
        let fix = "stop what uses the port, or publish the service on another port";
        findings.push(finding.with_fix(fix));
    }
    Ok(findings)
}
