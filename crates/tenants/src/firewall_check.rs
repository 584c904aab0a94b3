//! Says what the host's firewall has to allow for the outbound access and the published ports of served networks.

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

/// Warns of what stops a network's bridge or its outbound access.
pub fn warn_if_network_blocked(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) {
    if spec.bridge.is_some() || spec.has_outbound_nat() {
        warn_of_blocking_rules(ctx, |survey| {
            if let Some(bridge) = &spec.bridge {
                survey.check_bridge(bridge.as_str(), &spec.subnets)?;
            }
            if spec.has_outbound_nat() {
                check_outbound_access(survey, &read_managed_network(ctx, name)?, name)?;
            }
            Ok(())
        });
    }
    if spec.nat {
        warn_nat_networks_unreachable_by_route(ctx);
    }
}

/// One registered network, as far as it is served.
pub fn read_managed_network(ctx: &Context, name: &NetworkName) -> Result<ManagedNetworks> {
    let record = ctx.registry()?.network_record(name)?;
    let named = record.map(|record| (name.clone(), record));
    Ok(ManagedNetworks {
        uplinks: tenant_snat_range::read_or_default(ctx),
        ..ManagedNetworks::from_records(named)
    })
}

/// A served network's traffic to the outside as the host sees it, for each subnet.
fn build_outbound_test_flows(
    survey: &mut FirewallBlockerCollector<'_>,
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
    for &own in &spec.subnets {
        let ipv6 = own.is_ipv6();
        // One rule serves all tenants.
        let (who, (link, sample), (links, subnet)) = match (number, &spec.bridge) {
            (Some(number), _) => (
                "tenants".to_owned(),
                (
                    names::host_uplink_ifname(number),
                    managed_networks.uplinks.tenant_address(number, ipv6),
                ),
                (
                    names::UPLINK_IFNAME_PATTERN,
                    managed_networks.uplinks.subnet(ipv6),
                ),
            ),
            (None, Some(bridge)) => (
                format!("network `{name}`"),
                (bridge.clone(), sample_address_in_subnet(own)),
                (bridge.as_str(), own),
            ),
            (None, None) => continue,
        };
        let family = usize::from(ipv6);
        if survey.exits[family].is_none() {
            survey.exits[family] = Some(survey.look_up_route(sample_external_address(ipv6))?.0);
        }
        let exit = survey.exits[family].as_deref().unwrap_or_default();
        flows.push(SimulatedFlow {
            what: format!(
                "{} from {who} to an external network",
                IpFamily::from_ip(sample)
            ),
            scope: AllowRuleLinksAndSubnets {
                input: Some(links.to_owned()),
                source: Some(subnet),
                ..AllowRuleLinksAndSubnets::default()
            },
            gets_rule: true,
            ..SimulatedFlow::new_routed(link.as_str(), sample, exit, sample_external_address(ipv6))
        });
    }
    Ok(flows)
}

/// A network's outbound access, if netpipe provides it.
pub fn check_outbound_access(
    survey: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    name: &NetworkName,
) -> Result<()> {
    for flow in build_outbound_test_flows(survey, managed_networks, name)? {
        let found = survey.find_blocking_rules(&flow)?;
        let is_closed = !found.is_empty();
        survey.add_findings(found);
        survey.check_flow(&flow.reply_flow())?;
        // An engine shows no warning when it publishes a port, so that rule comes with the others.
        if is_closed {
            survey.check_flow(&build_published_port_test_flow(&flow, name))?;
        }
    }
    Ok(())
}

/// Connections to any published port of the network with this outbound traffic.
fn build_published_port_test_flow(outbound: &SimulatedFlow, name: &NetworkName) -> SimulatedFlow {
    let family = IpFamily::from_ip(outbound.source);
    let what = format!("{family} to the published ports of network `{name}`");
    SimulatedFlow {
        is_translated: true,
        ..build_reverse_flow(outbound.clone(), what, FilterHook::Forward)
    }
}

/// Connections from other hosts to the ports that an attachment publishes.
pub fn check_published_ports(
    survey: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
) -> Result<()> {
    let Some(name) = record.network.as_ref().filter(|_| record.firewall) else {
        return Ok(());
    };
    // On this host, a port on every host meets the same rules as any other.
    let mut record = record.clone();
    for port in &mut record.publish {
        port.fabric = false;
    }
    collect_port_forward_blockers(
        survey,
        managed_networks,
        name,
        managed_networks.build_port_forwards(&[record]),
    )
}

/// The same for the ports that this host opens for the backends of all hosts.
pub fn check_ports_published_on_all_hosts(
    survey: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    open: &BTreeSet<PortForward>,
) -> Result<()> {
    for (name, spec) in &managed_networks.networks {
        let number = managed_networks.tenant_number_of(spec);
        let is_its = |port: &PortForward| {
            number.is_some_and(|it| {
                managed_networks
                    .uplinks
                    .tenant_address(it, port.to.is_ipv6())
                    == port.to.ip()
            })
        };
        let own = PortForwardMaps {
            host: open.iter().copied().filter(is_its).collect(),
            ..PortForwardMaps::default()
        };
        if !own.host.is_empty() {
            collect_port_forward_blockers(survey, managed_networks, name, own)?;
        }
    }
    Ok(())
}

fn collect_port_forward_blockers(
    survey: &mut FirewallBlockerCollector<'_>,
    managed_networks: &ManagedNetworks,
    name: &NetworkName,
    all: PortForwardMaps,
) -> Result<()> {
    let outbound = build_outbound_test_flows(survey, managed_networks, name)?;
    let open = all
        .host
        .into_iter()
        .filter(|port| !port.address.is_some_and(|own| own.is_loopback()));
    for forward in open.take(MAX_CHECKED_PORTS) {
        let to = forward.to.ip();
        let port = forward.to.port();
        let is_its =
            |flow: &&SimulatedFlow| flow.scope.source.is_some_and(|subnet| subnet.contains(to));
        let Some(flow) = outbound.iter().find(is_its) else {
            continue;
        };
        let flow = SimulatedFlow {
            destination: to,
            service: firewall_bypass::translated_protocol_and_port(&forward),
            ..build_published_port_test_flow(flow, name)
        };
        let mut found = survey.find_blocking_rules(&flow)?;
        let is_next = |next: &&PortForward| {
            (next.transport, next.port, next.to.is_ipv6())
                == (forward.transport, port, to.is_ipv6())
        };
        let shared = all.shared.values().flatten().map(|(_, forward)| forward);
        let next = all.routers.values().flatten().chain(shared).find(is_next);
        if let Some(next) = next.filter(|_| found.is_empty()) {
            let chain =
                firewall_bypass::find_chain_with_bypassed_rule(&mut survey.probe, &flow, next)?;
            found.extend(chain.map(|chain| {
                FirewallBlockerAdvice::from_bypassed_rule(&flow, &chain, forward.port)
            }));
        }
        survey.add_findings(found);
    }
    Ok(())
}
