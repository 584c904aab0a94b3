//! Explains what is wrong with one host of a fabric, as `netpipe fabric status` reports it.
//!
//! The first probe that failed points to the cause. If nothing passes, the host may be off or a
//! firewall closed. If only small packets pass, the path's MTU is too low. If only TCP fails, a
//! network card may be corrupting checksums. `overlay` is this host's own end of the tunnels.

use super::faults::{SEE_AGENT_LOG_HINT, START_AGENT_HINT, new_finding_for_host};
use super::{FabricHostStatus, HostTunnelProbeResult};
use crate::finding::{Finding, FindingCode};
use netpipe_base::command;
use netpipe_plan::router::LocalOverlayConfig;

/// The packet loss at which a tunnel counts as faulty. TCP is hardly usable at this rate, and
/// random loss in one burst of probes is unlikely to reach it.
const LOSS_THRESHOLD_PERCENT: u16 = 15;

/// Returns a finding with a fix if the host's status shows a failed probe, a failing store member
/// or a missing agent. Packet loss is left to `packet_loss_finding`.
pub fn explain_fault_in_host_status(
    overlay: &LocalOverlayConfig,
    host: &FabricHostStatus,
) -> Option<Finding> {
    let Some(probe) = host.probe.filter(|probe| !probe.all_tunnel_probes_passed()) else {
        return explain_store_member_or_agent_fault(host);
    };
    if host.this_host {
        return None;
    }

    let Explanation { detail, hint } = if !probe.small {
        explain_dead_tunnel(overlay, host)
    } else if !probe.full {
        explain_lost_full_size_packets(overlay, host, probe)
    } else {
        explain_ping_works_but_tcp_fails()
    };
    let code = if probe.small { FindingCode::PacketsLost } else { FindingCode::HostUnreachable };
    Some(new_finding_for_host(code, &host.name, &detail, &hint))
}

pub fn packet_loss_finding(host: &FabricHostStatus) -> Option<Finding> {
    let lost = host.probe?.lost_percent.filter(|lost| *lost >= LOSS_THRESHOLD_PERCENT)?;
    let detail = format!("{lost} % of the packets through the tunnel are lost");
    let hint = format!("test the network between the hosts: {}", command!("ping", host.address));
    Some(new_finding_for_host(FindingCode::PacketsLost, &host.name, &detail, &hint))
}

/// Returns a finding if a host whose tunnel has no known fault has a failing store member, or no
/// agent.
fn explain_store_member_or_agent_fault(host: &FabricHostStatus) -> Option<Finding> {
    let name = &host.name;
    let is_agent_down = host.agent == Some(false);

    let (detail, hint) = if host.member_fails {
        ("its copy of the store keeps failing, or lags", SEE_AGENT_LOG_HINT.to_owned())
    // Without an agent, a lagging copy is no surprise, so it is not reported.
    } else if host.member_keeps_up == Some(false) && !is_agent_down {
        (
            "its copy of the store does not answer with the latest data",
            format!(
                "a manager that lags is replaced within a minute; if this lasts, open the \
                     store's TCP ports, or {SEE_AGENT_LOG_HINT}"
            ),
        )
    } else if is_agent_down && !host.this_host {
        (
            "its agent is not running or cannot reach the store, so it applies no changes",
            format!(
                "on {name}, `netpipe status` shows which; if the agent is not running, \
                     {START_AGENT_HINT}"
            ),
        )
    } else {
        return None;
    };

    let code = if is_agent_down { FindingCode::AgentDown } else { FindingCode::StoreLags };
    Some(new_finding_for_host(code, name, detail, &hint))
}

struct Explanation {
    detail: String,
    hint: String,
}

fn explain_dead_tunnel(overlay: &LocalOverlayConfig, host: &FabricHostStatus) -> Explanation {
    let name = &host.name;
    let address = host.address;
    // The agent reaches the store without the tunnel. If both are silent, the whole host is
    // probably gone.
    if host.agent == Some(false) {
        let detail = "no packet passes, and its agent is silent: it may be off, or cut off from the \
                          network";
        let hint = format!(
            "power it on, try `{}`, and run `netpipe status` there; if it is permanently lost, on \
             a manager: {}",
            command!("ping", address),
            command!("netpipe host del").operand(name)
        );
        return Explanation { detail: detail.into(), hint };
    }

    let transport_traffic = match overlay.port.zip(host.port) {
        None => "IP protocol 47 (GRE)".into(),
        Some((local_port, remote_port)) if local_port == remote_port => {
            format!("UDP port {local_port}")
        }
        Some((local_port, remote_port)) => format!("UDP ports {local_port} and {remote_port}"),
    };
    let are_both_behind_nat = host.behind_nat && overlay.behind_nat;
    if !are_both_behind_nat {
        let hint = format!(
            "run `netpipe status` on {name}; if `{}` fails, check its power and its provider's \
             network; if it answers, let {transport_traffic} through between the two hosts, in \
             both directions",
            command!("ping", address)
        );
        let detail = format!("no packet passes the tunnel to {address}");
        return Explanation { detail, hint };
    }

    match &host.relay {
        Some(relay) => Explanation {
            detail: format!(
                "no packet passes through `{relay}`, which relays between hosts behind NAT"
            ),
            hint: format!("run `netpipe fabric status` on `{relay}`, which must reach both"),
        },
        None => Explanation {
            detail: "no packet passes, because both hosts are behind NAT".into(),
            hint: format!(
                "in one LAN, allow {transport_traffic} between them; for a relay, upgrade \
                         netpipe on both and on a host that they reach"
            ),
        },
    }
}

fn explain_lost_full_size_packets(
    overlay: &LocalOverlayConfig,
    host: &FabricHostStatus,
    probe: HostTunnelProbeResult,
) -> Explanation {
    let name = &host.name;
    // The probe measures packets inside the tunnel, but `--mtu` takes the size on the network
    // between the hosts.
    let overhead = overlay.transport.total_overhead(host.address.is_ipv6());
    let (largest_text, path_mtu) = match probe.largest {
        Some(size) => (format!(", and {size} pass"), (size + overhead).to_string()),
        None => (String::new(), "BYTES".into()),
    };

    let detail = format!("packets of {} bytes are lost{largest_text}", host.mtu);
    let hint = format!(
        "on this host, or on {name} if all others report it, set the path's MTU: {}",
        command!("netpipe fabric init --mtu", path_mtu)
    );
    Explanation { detail, hint }
}

fn explain_ping_works_but_tcp_fails() -> Explanation {
    let hint = "a network interface may corrupt the checksums in tunnels; on both hosts: ethtool \
                    -K INTERFACE tx-checksum-ip-generic off";
    Explanation { detail: "pings pass, and TCP does not".into(), hint: hint.into() }
}
