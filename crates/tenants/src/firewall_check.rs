//! Finds out whether the host's firewall lets through a network's outbound traffic and published
//! ports, by running sample flows through a simulation of the firewall.
//!
//! A sample flow must look as the host sees it: a tenant's packets arrive on the uplink from one
//! address, and those of a bridge with `--nat` on that bridge with the containers' own addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::firewall_bypass;
use crate::managed_network::ManagedNetworks;
use crate::ports::desired::PortForwardMaps;
use ipnetwork::IpNetwork;
use netpipe_base::Result;
use netpipe_context::{Context, tenant_snat_range};
use netpipe_host::firewall_check::{
    FirewallBlockerCollector, MAX_CHECKED_PORTS, build_reverse_flow, sample_address_in_subnet,
    sample_external_address, warn_nat_networks_unreachable_by_route, warn_of_blocking_rules,
};
use netpipe_plan::router::{PortForward, names};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, NetworkName, NetworkSpec};
use netpipe_sys::firewall::{
    AllowRuleScope, FilterHook, FirewallBlockerAdvice, IpFamily, SimulatedFlow,
};

pub fn warn_if_network_blocked(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) {
    if spec.bridge.is_some() || spec.has_outbound_nat() {
        warn_of_blocking_rules(ctx, |collector| {
            if let Some(bridge) = &spec.bridge {
                collector.check_bridge(bridge.as_str(), &spec.subnets)?;
            }
            if spec.has_outbound_nat() {
                collect_outbound_firewall_blockers(
                    collector,
                    &read_managed_network(ctx, name)?,
                    name,
                )?;
            }
            Ok(())
        });
    }

    if spec.nat {
        warn_nat_networks_unreachable_by_route(ctx);
    }
}

/// Returns a `ManagedNetworks` that contains only the network `name`, or no network if `name` is
/// not a managed network.
pub fn read_managed_network(ctx: &Context, name: &NetworkName) -> Result<ManagedNetworks> {
    let record = ctx.registry()?.network_record(name)?;
    let named_record = record.map(|record| (name.clone(), record));
    Ok(ManagedNetworks {
        snat_range: tenant_snat_range::read_or_default(ctx),
        ..ManagedNetworks::from_records(named_record)
    })
}

pub fn collect_outbound_firewall_blockers(
    collector: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    name: &NetworkName,
) -> Result<()> {
    for flow in build_outbound_sample_flows(collector, managed_networks, name)? {
        let findings = collector.find_blocking_rules(&flow)?;
        let is_blocked = !findings.is_empty();
        collector.add_blocking_rules_to_report(findings);
        collector.collect_rules_blocking_flow(&flow.reply_flow())?;

        // A warning about the inbound direction would go unseen when a container engine later
        // publishes a port. So suggest the rule for published ports now, together with the outbound
        // rules.
        if is_blocked {
            collector
                .collect_rules_blocking_flow(&build_published_port_sample_flow(&flow, name))?;
        }
    }
    Ok(())
}

/// Checks that the host's firewall allows connections from other hosts to the ports that an
/// attachment publishes. Does nothing if the attachment was made with `--no-firewall`.
pub fn check_published_ports(
    collector: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
) -> Result<()> {
    if !record.firewall {
        return Ok(());
    }
    let Some(name) = &record.network else {
        return Ok(());
    };

    // On this host, a port that is published on all hosts passes the same firewall rules as an
    // ordinary published port, so check it as an ordinary port.
    let mut local_record = record.clone();
    for port in &mut local_record.publish {
        port.fabric = false;
    }

    collect_blockers_of_port_forwards(
        collector,
        managed_networks,
        name,
        &managed_networks.build_port_forwards(&[local_record]),
    )
}

/// Checks that the host's firewall allows connections to the fabric-wide ports, which this host
/// forwards to backends on any host.
pub fn collect_blockers_of_fabric_wide_ports(
    collector: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    open_ports: &BTreeSet<PortForward>,
) -> Result<()> {
    for (name, spec) in &managed_networks.networks {
        let Some(tenant_number) = managed_networks.tenant_number_of(spec) else {
            continue;
        };
        // The host forwards a fabric-wide port to a tenant's address, which shows whose port it is.
        let leads_to_tenant = |port: &PortForward| {
            let family = IpFamily::from_ip(port.to.ip());
            port.to.ip() == managed_networks.snat_range.tenant_address(tenant_number, family)
        };

        let forwards = PortForwardMaps {
            host: open_ports.iter().copied().filter(leads_to_tenant).collect(),
            ..PortForwardMaps::default()
        };
        if !forwards.host.is_empty() {
            collect_blockers_of_port_forwards(collector, managed_networks, name, &forwards)?;
        }
    }
    Ok(())
}

/// Returns, for each subnet of a managed network, a sample outbound flow as the host's firewall
/// sees it. Returns no flows if the network has no outbound NAT.
fn build_outbound_sample_flows(
    collector: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    name: &NetworkName,
) -> Result<Vec<SimulatedFlow>> {
    let Some(spec) = managed_networks.networks.get(name).filter(|spec| spec.has_outbound_nat())
    else {
        return Ok(Vec::new());
    };

    let tenant_number = managed_networks.tenant_number_of(spec);
    let mut flows = Vec::new();
    for &network_subnet in &spec.subnets {
        let ipv6 = network_subnet.is_ipv6();
        let family = IpFamily::from_is_ipv6(ipv6);
        let source = match (tenant_number, &spec.bridge) {
            // All tenants share the uplink name pattern and subnet, so one firewall rule allows
            // them all.
            (Some(tenant_number), _) => OutboundSource {
                description: "tenants".to_owned(),
                link: names::host_uplink_ifname(tenant_number),
                address: managed_networks.snat_range.tenant_address(tenant_number, family),
                rule_link_pattern: names::UPLINK_IFNAME_PATTERN,
                rule_subnet: managed_networks.snat_range.subnet(family),
            },
            (None, Some(bridge)) => OutboundSource {
                description: format!("network `{name}`"),
                link: bridge.clone(),
                address: sample_address_in_subnet(network_subnet),
                rule_link_pattern: bridge.as_str(),
                rule_subnet: network_subnet,
            },
            (None, None) => continue,
        };
        flows.push(build_outbound_flow(collector, &source, ipv6)?);
    }
    Ok(flows)
}

struct OutboundSource<'a> {
    description: String,
    link: IfName,
    address: IpAddr,
    /// The links that a suggested firewall rule should allow.
    rule_link_pattern: &'a str,
    /// The source addresses that a suggested firewall rule should allow.
    rule_subnet: IpNetwork,
}

fn build_outbound_flow(
    collector: &mut FirewallBlockerCollector<'_>,
    source: &OutboundSource<'_>,
    ipv6: bool,
) -> Result<SimulatedFlow> {
    let destination = sample_external_address(ipv6);
    let output = look_up_default_route_link(collector, ipv6)?;

    let source_description = &source.description;
    Ok(SimulatedFlow {
        description: format!(
            "{} from {source_description} to an external network",
            IpFamily::from_ip(source.address)
        ),
        // `scope` has the conditions of the accept rule that netpipe would suggest.
        scope: AllowRuleScope {
            input: Some(source.rule_link_pattern.to_owned()),
            source: Some(source.rule_subnet),
            ..AllowRuleScope::default()
        },
        // netpipe adds its own accept rule for this flow if the FORWARD policy is DROP.
        gets_rule: true,
        ..SimulatedFlow::new_routed(source.link.as_str(), source.address, &output, destination)
    })
}

fn look_up_default_route_link(
    collector: &mut FirewallBlockerCollector<'_>,
    ipv6: bool,
) -> Result<String> {
    let cache_index = usize::from(ipv6);
    if let Some(link) = &collector.default_route_links[cache_index] {
        return Ok(link.clone());
    }

    let (link, _) = collector.look_up_route(sample_external_address(ipv6))?;
    collector.default_route_links[cache_index] = Some(link.clone());
    Ok(link)
}

fn build_published_port_sample_flow(outbound: &SimulatedFlow, name: &NetworkName) -> SimulatedFlow {
    let family = IpFamily::from_ip(outbound.source);
    let description = format!("{family} to the published ports of network `{name}`");
    SimulatedFlow {
        is_translated: true,
        ..build_reverse_flow(outbound.clone(), description, FilterHook::Forward)
    }
}

/// Adds a finding for each rule that blocks one of the host's `forwards` to the network `name`, or
/// that seems meant to block it but misses. Checks at most `MAX_CHECKED_PORTS` forwards, and skips
/// those on a loopback address.
fn collect_blockers_of_port_forwards(
    collector: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    name: &NetworkName,
    forwards: &PortForwardMaps,
) -> Result<()> {
    let outbound_flows = build_outbound_sample_flows(collector, managed_networks, name)?;
    let public_forwards = forwards
        .host
        .iter()
        .filter(|forward| !forward.address.is_some_and(|address| address.is_loopback()));
    for forward in public_forwards.take(MAX_CHECKED_PORTS) {
        let Some(flow) = build_sample_flow_for_port_forward(&outbound_flows, forward, name) else {
            continue;
        };
        let mut findings = collector.find_blocking_rules(&flow)?;
        // If nothing blocks the port, look for the opposite mistake: a rule that was meant to block
        // the port, but misses it.
        if findings.is_empty() {
            findings.extend(find_drop_rule_bypassed_by_dnat(collector, &flow, forwards, forward)?);
        }
        collector.add_blocking_rules_to_report(findings);
    }
    Ok(())
}

/// Returns a sample flow through `forward`. It is the reverse of the outbound flow whose source
/// subnet contains the forward's destination. Returns `None` if there is no such outbound flow.
fn build_sample_flow_for_port_forward(
    outbound_flows: &[SimulatedFlow],
    forward: &PortForward,
    name: &NetworkName,
) -> Option<SimulatedFlow> {
    let destination = forward.to.ip();
    for outbound in outbound_flows {
        if let Some(source_subnet) = outbound.scope.source
            && source_subnet.contains(destination)
        {
            return Some(SimulatedFlow {
                destination,
                service: firewall_bypass::translated_protocol_and_port(forward),
                ..build_published_port_sample_flow(outbound, name)
            });
        }
    }
    None
}

/// Returns a finding if a rule seems meant to block `flow`, the flow through `host_forward`, but
/// does not match it.
fn find_drop_rule_bypassed_by_dnat(
    collector: &mut FirewallBlockerCollector<'_>,
    flow: &SimulatedFlow,
    forwards: &PortForwardMaps,
    host_forward: &PortForward,
) -> Result<Option<FirewallBlockerAdvice>> {
    let Some(router_forward) = find_router_dnat_behind_host_dnat(forwards, host_forward) else {
        return Ok(None);
    };
    let chain = firewall_bypass::find_chain_with_bypassed_rule(
        &mut collector.simulator,
        flow,
        router_forward,
    )?;
    Ok(chain.map(|chain| {
        FirewallBlockerAdvice::advice_for_rule_missing_published_port(
            flow,
            &chain,
            host_forward.port,
        )
    }))
}

fn find_router_dnat_behind_host_dnat<'f>(
    forwards: &'f PortForwardMaps,
    host_forward: &PortForward,
) -> Option<&'f PortForward> {
    let container_forwards = forwards.routers.values().flatten();
    let backend_forwards = forwards.backends.values().flatten().map(|(_, forward)| forward);
    // The router's entry listens on the port to which the host's entry leads.
    container_forwards.chain(backend_forwards).find(|forward| {
        forward.transport == host_forward.transport
            && forward.port == host_forward.to.port()
            && forward.to.is_ipv6() == host_forward.to.is_ipv6()
    })
}
