//! Says what the host's firewall has to allow for the outbound access and the published ports of served networks.

use std::collections::BTreeSet;

use crate::exposure;
use crate::ports::wanted::Forwards;
use crate::served::Networks;
use netpipe_base::Result;
use netpipe_context::{Context, uplink_range};
use netpipe_host::firewall::{
    PORTS, Survey, anybody, host_of, reversed, warn, warn_of_routes_to_nat,
};
use netpipe_plan::router::{Forward, names};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkName, NetworkSpec};
use netpipe_sys::firewall::{Family, Flow, Hook, Obstacle, Scope};

/// Warns of what stops a network's bridge or its outbound access.
pub fn warn_of_network(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) {
    if spec.bridge.is_some() || spec.has_way_out() {
        warn(ctx, |survey| {
            if let Some(bridge) = &spec.bridge {
                survey.bridge(bridge.as_str(), &spec.subnets)?;
            }
            if spec.has_way_out() {
                outbound_access(survey, &served(ctx, name)?, name)?;
            }
            Ok(())
        });
    }
    if spec.nat {
        warn_of_routes_to_nat(ctx);
    }
}

/// One registered network, as far as it is served.
pub fn served(ctx: &Context, name: &NetworkName) -> Result<Networks> {
    let record = ctx.registry()?.network_record(name)?;
    let named = record.map(|record| (name.clone(), record));
    Ok(Networks {
        uplinks: uplink_range::current(ctx),
        ..Networks::from_records(named)
    })
}

/// A served network's traffic to the outside as the host sees it, for each subnet.
fn outbound_flows(
    survey: &mut Survey<'_>,
    served: &Networks,
    name: &NetworkName,
) -> Result<Vec<Flow>> {
    let Some(spec) = served.networks.get(name).filter(|spec| spec.has_way_out()) else {
        return Ok(Vec::new());
    };
    let number = served.number_of(spec);
    let mut flows = Vec::new();
    for &own in &spec.subnets {
        let ipv6 = own.is_ipv6();
        // One rule serves all tenants.
        let (who, (link, sample), (links, subnet)) = match (number, &spec.bridge) {
            (Some(number), _) => (
                "tenants".to_owned(),
                (names::uplink(number), served.uplinks.address(number, ipv6)),
                (names::UPLINKS, served.uplinks.subnet(ipv6)),
            ),
            (None, Some(bridge)) => (
                format!("network `{name}`"),
                (bridge.clone(), host_of(own)),
                (bridge.as_str(), own),
            ),
            (None, None) => continue,
        };
        let family = usize::from(ipv6);
        if survey.exits[family].is_none() {
            survey.exits[family] = Some(survey.way(anybody(ipv6))?.0);
        }
        let exit = survey.exits[family].as_deref().unwrap_or_default();
        flows.push(Flow {
            what: format!("{} from {who} to an external network", Family::of(sample)),
            scope: Scope {
                input: Some(links.to_owned()),
                source: Some(subnet),
                ..Scope::default()
            },
            gets_rule: true,
            ..Flow::routed(link.as_str(), sample, exit, anybody(ipv6))
        });
    }
    Ok(flows)
}

/// A network's outbound access, if netpipe provides it.
pub fn outbound_access(
    survey: &mut Survey<'_>,
    served: &Networks,
    name: &NetworkName,
) -> Result<()> {
    for flow in outbound_flows(survey, served, name)? {
        let found = survey.obstacles(&flow)?;
        let is_closed = !found.is_empty();
        survey.keep(found);
        survey.check(&flow.answers())?;
        // An engine shows no warning when it publishes a port, so that rule comes with the others.
        if is_closed {
            survey.check(&inbound(&flow, name))?;
        }
    }
    Ok(())
}

/// Connections to any published port of the network with this outbound traffic.
fn inbound(outbound: &Flow, name: &NetworkName) -> Flow {
    let family = Family::of(outbound.source);
    let what = format!("{family} to the published ports of network `{name}`");
    Flow {
        is_translated: true,
        ..reversed(outbound.clone(), what, Hook::Forward)
    }
}

/// Connections from other hosts to the ports that an attachment publishes.
pub fn ports(survey: &mut Survey<'_>, served: &Networks, record: &AttachmentRecord) -> Result<()> {
    let Some(name) = record.network.as_ref().filter(|_| record.firewall) else {
        return Ok(());
    };
    // On this host, a port on every host meets the same rules as any other.
    let mut record = record.clone();
    for port in &mut record.publish {
        port.fabric = false;
    }
    forwards(survey, served, name, served.forwards(&[record]))
}

/// The same for the ports that this host opens for the backends of all hosts.
pub fn fabric_ports(
    survey: &mut Survey<'_>,
    served: &Networks,
    open: &BTreeSet<Forward>,
) -> Result<()> {
    for (name, spec) in &served.networks {
        let number = served.number_of(spec);
        let is_its = |port: &Forward| {
            number.is_some_and(|it| served.uplinks.address(it, port.to.is_ipv6()) == port.to.ip())
        };
        let own = Forwards {
            host: open.iter().copied().filter(is_its).collect(),
            ..Forwards::default()
        };
        if !own.host.is_empty() {
            forwards(survey, served, name, own)?;
        }
    }
    Ok(())
}

fn forwards(
    survey: &mut Survey<'_>,
    served: &Networks,
    name: &NetworkName,
    all: Forwards,
) -> Result<()> {
    let outbound = outbound_flows(survey, served, name)?;
    let open = all
        .host
        .into_iter()
        .filter(|port| !port.address.is_some_and(|own| own.is_loopback()));
    for forward in open.take(PORTS) {
        let (to, port) = (forward.to.ip(), forward.to.port());
        let is_its = |flow: &&Flow| flow.scope.source.is_some_and(|subnet| subnet.contains(to));
        let Some(flow) = outbound.iter().find(is_its) else {
            continue;
        };
        let flow = Flow {
            destination: to,
            service: exposure::service(&forward),
            ..inbound(flow, name)
        };
        let mut found = survey.obstacles(&flow)?;
        let is_next = |next: &&Forward| {
            (next.transport, next.port, next.to.is_ipv6())
                == (forward.transport, port, to.is_ipv6())
        };
        let shared = all.shared.values().flatten().map(|(_, forward)| forward);
        let next = all.routers.values().flatten().chain(shared).find(is_next);
        if let Some(next) = next.filter(|_| found.is_empty()) {
            let chain = exposure::missed_rule(&mut survey.probe, &flow, next)?;
            found.extend(chain.map(|chain| Obstacle::missed(&flow, &chain, forward.port)));
        }
        survey.keep(found);
    }
    Ok(())
}
