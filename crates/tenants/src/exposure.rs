//! Finds a firewall rule that would guard a published port on Docker's bridge, but misses a tenant's.
//!
//! The host forwards a connection for Docker's container to the container's own address and port. For a tenant's, it
//! sees only the router's uplink and the published port, because tenants may have the same addresses.

use std::net::{IpAddr, Ipv4Addr};

use netpipe_base::Result;
use netpipe_plan::router::Forward;
use netpipe_sys::firewall::{Flow, Probe, Service, Transport};

/// The first container of Docker's default bridge.
const DOCKERS: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 0, 2));

/// A link that no rule names.
const UNNAMED: &str = "?";

/// The protocol and port of a forwarded connection, after its translation.
pub(crate) fn service(forward: &Forward) -> Service {
    match forward.transport {
        Transport::Tcp => Service::Tcp(forward.to.port()),
        Transport::Udp => Service::Udp(forward.to.port()),
    }
}

/// The chain of such a rule. `flow` is the connection as the host sees it, and `next` is the router's translation.
///
/// A rule for the uplinks that may stop this port shows that the administrator has thought of it.
pub(crate) fn missed_rule(
    probe: &mut Probe,
    flow: &Flow,
    next: &Forward,
) -> Result<Option<String>> {
    let flow = Flow {
        has_any_source: true,
        ..flow.clone()
    };
    let (met, matched) = (probe.hazards(&flow, false)?, probe.hazards(&flow, true)?);
    let own = next.to.ip();
    for destination in [own].into_iter().chain(own.is_ipv4().then_some(DOCKERS)) {
        let direct = Flow {
            destination,
            service: service(next),
            ..flow.clone()
        };
        // A rule that matches both, such as a final REJECT, is not missed because an earlier one lets the port pass.
        if surplus(probe.hazards(&direct, false)?, &met).is_some()
            && let Some(chain) = surplus(probe.hazards(&direct, true)?, &matched)
        {
            let output = UNNAMED.to_owned();
            let of_any_link = probe.hazards(&Flow { output, ..flow }, true)?;
            return Ok(surplus(matched, &of_any_link).is_none().then_some(chain));
        }
    }
    Ok(None)
}

/// A chain that is more often in `all` than in `others`.
fn surplus(mut all: Vec<String>, others: &[String]) -> Option<String> {
    for other in others {
        if let Some(at) = all.iter().position(|chain| chain == other) {
            all.swap_remove(at);
        }
    }
    all.pop()
}
