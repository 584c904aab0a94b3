//! Finds a firewall rule that would protect a published port on Docker's bridge, but does not match
//! a tenant's published port.
//!
//! For a Docker container, the host forwards a connection to the container's own address and port.
//! For a tenant's container, the host sees only the router's uplink address and the published port,
//! because tenants' addresses may overlap.

use std::net::{IpAddr, Ipv4Addr};

use netpipe_base::Result;
use netpipe_plan::router::PortForward;
use netpipe_sys::firewall::{FirewallSimulator, FlowProtocol, L4Protocol, SimulatedFlow};

/// The address of the first container on Docker's default bridge.
const SAMPLE_DOCKER_CONTAINER_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 0, 2));

/// A dummy link name that no firewall rule mentions.
const PLACEHOLDER_LINK_NAME: &str = "?";

/// Returns the protocol and destination port that a forwarded connection has after DNAT.
pub(crate) fn translated_protocol_and_port(forward: &PortForward) -> FlowProtocol {
    match forward.transport {
        L4Protocol::Tcp => FlowProtocol::Tcp(forward.to.port()),
        L4Protocol::Udp => FlowProtocol::Udp(forward.to.port()),
    }
}

/// Finds a firewall rule that a published port bypasses, and returns the rule's chain. Such a rule
/// may drop a connection addressed directly to the container, but does not match `flow`. `flow` is
/// the connection as the host sees it, and `router_forward` is the router's DNAT entry for it.
///
/// Returns `None` if a rule for the uplinks may drop `flow`, because the administrator has then
/// accounted for tenants.
pub(crate) fn find_chain_with_bypassed_rule(
    simulator: &mut FirewallSimulator,
    flow: &SimulatedFlow,
    router_forward: &PortForward,
) -> Result<Option<String>> {
    // Search for drop rules twice. With `false`, the search finds only the rules that the flow can
    // reach. With `true`, it also finds matching rules that come after a rule that accepts the
    // flow.
    let flow = SimulatedFlow {
        has_any_source: true,
        ..flow.clone()
    };
    let reached_chains = simulator.find_chains_that_may_drop(&flow, false)?;
    let matching_chains = simulator.find_chains_that_may_drop(&flow, true)?;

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
            ..flow.clone()
        };

        // Count a rule as bypassed only if it cannot match the published port at all. A final
        // REJECT matches both flows, even though an earlier rule accepts the published port.
        let reached_by_direct = simulator.find_chains_that_may_drop(&direct_flow, false)?;
        if find_chain_not_in_others(reached_by_direct, &reached_chains).is_none() {
            continue;
        }
        let matching_direct = simulator.find_chains_that_may_drop(&direct_flow, true)?;
        let Some(chain) = find_chain_not_in_others(matching_direct, &matching_chains) else {
            continue;
        };

        // Detect drop rules that are specific to the routers' uplinks: such a rule stops matching
        // when the flow's output link is replaced by a dummy name.
        let output = PLACEHOLDER_LINK_NAME.to_owned();
        let chains_for_any_link =
            simulator.find_chains_that_may_drop(&SimulatedFlow { output, ..flow }, true)?;
        let has_rule_for_uplinks =
            find_chain_not_in_others(matching_chains, &chains_for_any_link).is_some();
        return Ok(if has_rule_for_uplinks {
            None
        } else {
            Some(chain)
        });
    }
    Ok(None)
}

/// Returns a chain that occurs more often in `chains` than in `others`.
fn find_chain_not_in_others(mut chains: Vec<String>, others: &[String]) -> Option<String> {
    for other in others {
        if let Some(position) = chains.iter().position(|chain| chain == other) {
            chains.swap_remove(position);
        }
    }
    chains.pop()
}
