//! Finds what the host's firewall must allow for managed networks' outbound traffic and published
//! ports.

use std::collections::BTreeSet;

use crate::firewall_bypass;
use crate::managed_network::ManagedNetworks;
use crate::ports::desired::PortForwardMaps;
use netpipe_base::Result;
use netpipe_context::{Context, tenant_snat_range};
use netpipe_host::firewall_check::{
    FirewallBlockerCollector, MAX_CHECKED_PORTS, build_reverse_flow, sample_address_in_subnet,
    sample_external_address, warn_nat_networks_unreachable_by_route, warn_of_blocking_rules,
};
use netpipe_plan::router::{PortForward, names};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkName, NetworkSpec};
use netpipe_sys::firewall::{
    AllowRuleLinksAndSubnets, FilterHook, FirewallBlockerAdvice, IpFamily, SimulatedFlow,
};

/// Warns about firewall rules that block a network's bridge or its outbound traffic.
pub fn warn_if_network_blocked(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) {
    if spec.bridge.is_some() || spec.has_outbound_nat() {
        warn_of_blocking_rules(ctx, |collector| {
            if let Some(bridge) = &spec.bridge {
                collector.check_bridge(bridge.as_str(), &spec.subnets)?;
            }
            if spec.has_outbound_nat() {
                check_outbound_access(collector, &read_managed_network(ctx, name)?, name)?;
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

/// Returns, for each subnet of a managed network, a sample outbound flow as the host's firewall
/// sees it.
fn build_outbound_test_flows(
    collector: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    name: &NetworkName,
) -> Result<Vec<SimulatedFlow>> {
    let Some(spec) = managed_networks
        .networks
        .get(name)
        .filter(|spec| spec.has_outbound_nat())
    else {
        return Ok(Vec::new());
    };

    let number = managed_networks.tenant_number_of(spec);
    let mut flows = Vec::new();
    for &network_subnet in &spec.subnets {
        let ipv6 = network_subnet.is_ipv6();
        // All tenants share the uplink name pattern and subnet, so one firewall rule allows them
        // all.
        let (source_description, (link, sample), (link_pattern, subnet)) =
            match (number, &spec.bridge) {
                (Some(number), _) => (
                    "tenants".to_owned(),
                    (
                        names::host_uplink_ifname(number),
                        managed_networks
                            .snat_range
                            .tenant_address(number, IpFamily::from_is_ipv6(ipv6)),
                    ),
                    (
                        names::UPLINK_IFNAME_PATTERN,
                        managed_networks
                            .snat_range
                            .subnet(IpFamily::from_is_ipv6(ipv6)),
                    ),
                ),
                (None, Some(bridge)) => (
                    format!("network `{name}`"),
                    (bridge.clone(), sample_address_in_subnet(network_subnet)),
                    (bridge.as_str(), network_subnet),
                ),
                (None, None) => continue,
            };

        let family = usize::from(ipv6);
        if collector.default_route_links[family].is_none() {
            collector.default_route_links[family] =
                Some(collector.look_up_route(sample_external_address(ipv6))?.0);
        }
        let exit = collector.default_route_links[family]
            .as_deref()
            .unwrap_or_default();

        flows.push(SimulatedFlow {
            description: format!(
                "{} from {source_description} to an external network",
                IpFamily::from_ip(sample)
            ),
            scope: AllowRuleLinksAndSubnets {
                input: Some(link_pattern.to_owned()),
                source: Some(subnet),
                ..AllowRuleLinksAndSubnets::default()
            },
            gets_rule: true,
            ..SimulatedFlow::new_routed(link.as_str(), sample, exit, sample_external_address(ipv6))
        });
    }
    Ok(flows)
}

/// Checks that the host's firewall allows a network's outbound traffic, if netpipe provides NAT for
/// the network.
pub fn check_outbound_access(
    collector: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    name: &NetworkName,
) -> Result<()> {
    for flow in build_outbound_test_flows(collector, managed_networks, name)? {
        let findings = collector.find_blocking_rules(&flow)?;
        let is_blocked = !findings.is_empty();
        collector.add_findings(findings);
        collector.check_flow(&flow.reply_flow())?;

        // A container engine shows no warning when it publishes a port, so suggest the rule for
        // published ports together with the outbound rules.
        if is_blocked {
            collector.check_flow(&build_published_port_test_flow(&flow, name))?;
        }
    }
    Ok(())
}

/// Returns a sample flow to any published port of a network, derived from the network's `outbound`
/// flow.
fn build_published_port_test_flow(outbound: &SimulatedFlow, name: &NetworkName) -> SimulatedFlow {
    let family = IpFamily::from_ip(outbound.source);
    let description = format!("{family} to the published ports of network `{name}`");
    SimulatedFlow {
        is_translated: true,
        ..build_reverse_flow(outbound.clone(), description, FilterHook::Forward)
    }
}

/// Checks that the host's firewall allows connections from other hosts to the ports that an
/// attachment publishes.
pub fn check_published_ports(
    collector: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
) -> Result<()> {
    let Some(name) = record.network.as_ref().filter(|_| record.firewall) else {
        return Ok(());
    };

    // On this host, a port that is published on all hosts passes the same firewall rules as an
    // ordinary published port, so check it as an ordinary port.
    let mut record = record.clone();
    for port in &mut record.publish {
        port.fabric = false;
    }

    collect_port_forward_blockers(
        collector,
        managed_networks,
        name,
        managed_networks.build_port_forwards(&[record]),
    )
}

/// Checks that the host's firewall allows connections to the fabric-wide ports, which this host
/// forwards to backends on any host.
pub fn check_ports_published_on_all_hosts(
    collector: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    open_ports: &BTreeSet<PortForward>,
) -> Result<()> {
    for (name, spec) in &managed_networks.networks {
        let number = managed_networks.tenant_number_of(spec);
        let leads_to_tenant = |port: &PortForward| {
            number.is_some_and(|number| {
                managed_networks
                    .snat_range
                    .tenant_address(number, IpFamily::from_ip(port.to.ip()))
                    == port.to.ip()
            })
        };

        let forwards = PortForwardMaps {
            host: open_ports.iter().copied().filter(leads_to_tenant).collect(),
            ..PortForwardMaps::default()
        };
        if !forwards.host.is_empty() {
            collect_port_forward_blockers(collector, managed_networks, name, forwards)?;
        }
    }
    Ok(())
}

fn collect_port_forward_blockers(
    collector: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    name: &NetworkName,
    forwards: PortForwardMaps,
) -> Result<()> {
    let outbound = build_outbound_test_flows(collector, managed_networks, name)?;
    let public_forwards = forwards
        .host
        .into_iter()
        .filter(|port| !port.address.is_some_and(|address| address.is_loopback()));
    for forward in public_forwards.take(MAX_CHECKED_PORTS) {
        let destination_ip = forward.to.ip();
        let port = forward.to.port();
        let covers_destination = |flow: &&SimulatedFlow| {
            flow.scope
                .source
                .is_some_and(|subnet| subnet.contains(destination_ip))
        };
        let Some(flow) = outbound.iter().find(covers_destination) else {
            continue;
        };

        let flow = SimulatedFlow {
            destination: destination_ip,
            service: firewall_bypass::translated_protocol_and_port(&forward),
            ..build_published_port_test_flow(flow, name)
        };
        let mut findings = collector.find_blocking_rules(&flow)?;

        let is_router_forward = |router_forward: &&PortForward| {
            (
                router_forward.transport,
                router_forward.port,
                router_forward.to.is_ipv6(),
            ) == (forward.transport, port, destination_ip.is_ipv6())
        };
        let fabric_forwards = forwards
            .backends
            .values()
            .flatten()
            .map(|(_, forward)| forward);
        let router_forward = forwards
            .routers
            .values()
            .flatten()
            .chain(fabric_forwards)
            .find(is_router_forward);
        if findings.is_empty()
            && let Some(router_forward) = router_forward
        {
            let chain = firewall_bypass::find_chain_with_bypassed_rule(
                &mut collector.simulator,
                &flow,
                router_forward,
            )?;
            findings.extend(chain.map(|chain| {
                FirewallBlockerAdvice::from_bypassed_rule(&flow, &chain, forward.port)
            }));
        }

        collector.add_findings(findings);
    }
    Ok(())
}
