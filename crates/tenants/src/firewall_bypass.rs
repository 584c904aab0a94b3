//! Finds a firewall rule that would guard a published port on Docker's bridge, but misses a tenant's.
//!
//! The host forwards a connection for Docker's container to the container's own address and port. For a tenant's, it
//! sees only the router's uplink and the published port, because tenants may have the same addresses.

use std::net::{IpAddr, Ipv4Addr};

use netpipe_base::Result;
use netpipe_plan::router::PortForward;
use netpipe_sys::firewall::{FirewallSimulator, FlowProtocol, L4Protocol, SimulatedFlow};

/// The first container of Docker's default bridge.
const SAMPLE_DOCKER_CONTAINER_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 0, 2));

/// A link that no rule names.
const PLACEHOLDER_LINK_NAME: &str = "?";

/// The protocol and port of a forwarded connection, after its translation.
pub(crate) fn translated_protocol_and_port(forward: &PortForward) -> FlowProtocol {
    match forward.transport {
        L4Protocol::Tcp => FlowProtocol::Tcp(forward.to.port()),
        L4Protocol::Udp => FlowProtocol::Udp(forward.to.port()),
    }
}

/// The chain of such a rule. `flow` is the connection as the host sees it, and `next` is the router's translation.
///
/// A rule for the uplinks that may stop this port shows that the administrator has thought of it.
pub(crate) fn find_chain_with_bypassed_rule(
    probe: &mut FirewallSimulator,
    flow: &SimulatedFlow,
    next: &PortForward,
) -> Result<Option<String>> {
    let flow = SimulatedFlow {
        has_any_source: true,
        ..flow.clone()
    };
    let met = probe.find_chains_that_may_drop(&flow, false)?;
    let matched = probe.find_chains_that_may_drop(&flow, true)?;
    let own = next.to.ip();
    for destination in [own]
        .into_iter()
        .chain(own.is_ipv4().then_some(SAMPLE_DOCKER_CONTAINER_IP))
    {
        let direct = SimulatedFlow {
            destination,
            service: translated_protocol_and_port(next),
            ..flow.clone()
        };
        // A rule that matches both, such as a final REJECT, is not missed because an earlier one lets the port pass.
        if find_chain_not_in_others(probe.find_chains_that_may_drop(&direct, false)?, &met)
            .is_some()
            && let Some(chain) =
                find_chain_not_in_others(probe.find_chains_that_may_drop(&direct, true)?, &matched)
        {
            let output = PLACEHOLDER_LINK_NAME.to_owned();
            let of_any_link =
                probe.find_chains_that_may_drop(&SimulatedFlow { output, ..flow }, true)?;
            return Ok(find_chain_not_in_others(matched, &of_any_link)
                .is_none()
                .then_some(chain));
        }
    }
    Ok(None)
}

/// A chain that is more often in `all` than in `others`.
fn find_chain_not_in_others(mut all: Vec<String>, others: &[String]) -> Option<String> {
    for other in others {
        if let Some(at) = all.iter().position(|chain| chain == other) {
            all.swap_remove(at);
        }
    }
    all.pop()
}
