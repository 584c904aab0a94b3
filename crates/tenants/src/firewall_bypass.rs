//! Finds a firewall rule that would protect a published port on Docker's bridge, but misses the
//! same port in a tenant, where the host sees the router's address and the published port.
//!
//! The firewall is simulated for that *published* flow, and for a *direct* flow to the container's
//! own address and port. A rule that may drop only the direct flow is bypassed.

use std::net::{IpAddr, Ipv4Addr};

use netpipe_base::Result;
use netpipe_plan::router::PortForward;
use netpipe_sys::firewall::{FirewallSimulator, FlowProtocol, L4Protocol, SimulatedFlow};

/// The address of the first container on Docker's default bridge.
const SAMPLE_DOCKER_CONTAINER_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 0, 2));

const PLACEHOLDER_LINK_NAME: &str = "?";

pub(crate) fn translated_protocol_and_port(forward: &PortForward) -> FlowProtocol {
    match forward.transport {
        L4Protocol::Tcp => FlowProtocol::Tcp(forward.to.port()),
        L4Protocol::Udp => FlowProtocol::Udp(forward.to.port()),
    }
}

/// Finds a firewall rule that a published port bypasses, and returns the rule's chain.
///
/// Such a rule may drop a connection addressed directly to the container, but does not match
/// `flow`. `flow` is the connection as the host sees it, and `router_forward` is the router's DNAT
/// entry for it.
///
/// Returns `None` if a rule for the uplinks may drop `flow`, because the administrator has then
/// accounted for tenants.
pub(crate) fn find_chain_with_bypassed_rule(
    simulator: &mut FirewallSimulator,
    flow: &SimulatedFlow,
    router_forward: &PortForward,
) -> Result<Option<String>> {
    // Simulate any source address, so that a rule counts whichever clients it is meant for.
    let published_flow = SimulatedFlow { has_any_source: true, ..flow.clone() };
    let published_drops = DropRules {
        reachable: find_drop_chains_before_any_accept(simulator, &published_flow)?,
        matching: find_drop_chains_ignoring_accepts(simulator, &published_flow)?,
    };

    let Some(chain) = find_drop_rule_missing_published_flow(
        simulator,
        &published_flow,
        router_forward,
        &published_drops,
    )?
    else {
        return Ok(None);
    };
    if has_drop_rule_naming_router_uplinks(simulator, published_flow, published_drops.matching)? {
        return Ok(None);
    }
    Ok(Some(chain))
}

/// The rules that may drop a flow. Each list has the name of a rule's chain once per rule.
struct DropRules {
    /// The rules that the flow can reach.
    reachable: Vec<String>,
    /// The reachable rules, and those that come after a rule that accepts the flow.
    matching: Vec<String>,
}

/// Returns the chain of a rule that may drop a connection addressed directly to the container, but
/// is not among `published_drops`, the rules for `published_flow`.
fn find_drop_rule_missing_published_flow(
    simulator: &mut FirewallSimulator,
    published_flow: &SimulatedFlow,
    router_forward: &PortForward,
    published_drops: &DropRules,
) -> Result<Option<String>> {
    // The administrator's rule may name the container's address, or an address on Docker's bridge.
    let container_ip = router_forward.to.ip();
    let mut destinations = vec![container_ip];
    if container_ip.is_ipv4() {
        destinations.push(SAMPLE_DOCKER_CONTAINER_IP);
    }

    for destination in destinations {
        let direct_flow = SimulatedFlow {
            destination,
            service: translated_protocol_and_port(router_forward),
            ..published_flow.clone()
        };
        let reachable = find_drop_chains_before_any_accept(simulator, &direct_flow)?;
        if find_chain_with_extra_rule(reachable, &published_drops.reachable).is_none() {
            continue;
        }

        // Reachable rules alone would mislead. Only the direct flow reaches a final REJECT if an
        // earlier rule accepts the published port. That REJECT matches both flows, so it is not
        // bypassed.
        let matching = find_drop_chains_ignoring_accepts(simulator, &direct_flow)?;
        if let Some(chain) = find_chain_with_extra_rule(matching, &published_drops.matching) {
            return Ok(Some(chain));
        }
    }
    Ok(None)
}

/// Returns whether one of `matching_drops`, the rules for `flow`, is specific to the routers'
/// uplinks. Such a rule stops matching when the flow's output link is replaced by a dummy name.
fn has_drop_rule_naming_router_uplinks(
    simulator: &mut FirewallSimulator,
    flow: SimulatedFlow,
    matching_drops: Vec<String>,
) -> Result<bool> {
    let output = PLACEHOLDER_LINK_NAME.to_owned();
    let drops_for_any_link =
        find_drop_chains_ignoring_accepts(simulator, &SimulatedFlow { output, ..flow })?;
    Ok(find_chain_with_extra_rule(matching_drops, &drops_for_any_link).is_some())
}

fn find_drop_chains_before_any_accept(
    simulator: &mut FirewallSimulator,
    flow: &SimulatedFlow,
) -> Result<Vec<String>> {
    let past_accepts = false;
    simulator.find_chains_that_may_drop(flow, past_accepts)
}

fn find_drop_chains_ignoring_accepts(
    simulator: &mut FirewallSimulator,
    flow: &SimulatedFlow,
) -> Result<Vec<String>> {
    let past_accepts = true;
    simulator.find_chains_that_may_drop(flow, past_accepts)
}

/// Returns a chain that occurs more often in `chains` than in `baseline`. Both lists name a chain
/// once per rule, so `chains` has a rule in that chain that `baseline` lacks.
fn find_chain_with_extra_rule(mut chains: Vec<String>, baseline: &[String]) -> Option<String> {
    for baseline_chain in baseline {
        if let Some(position) = chains.iter().position(|chain| chain == baseline_chain) {
            chains.swap_remove(position);
        }
    }
    chains.pop()
}
