//! The checks of `netpipe status` for this host's tunnels, and for the VLANs of its bridge ports.
//!
//! A tunnel's link is up even if nothing gets through, so each remote address is probed. So is each
//! bridge, for loops.

use std::collections::BTreeSet;
use std::thread;

use crate::finding::{Finding, FindingCode};
use crate::tunnels::compare::TunnelFault;
use crate::tunnels::probe::TunnelProber;
use crate::tunnels::topology::DEFAULT_VLAN;
use crate::tunnels::{TunnelTopologySnapshot, find_vlan_cut_off_by_stp, probe_for_loop};
use netpipe_base::{Result, command};
use netpipe_context::Context;
use netpipe_host::bridge::mtu_refit;
use netpipe_host::loop_detection::BridgeForwardingSnapshot;
use netpipe_host::recorded_loops::{self, RecordedLoop};
use netpipe_host::{tunnel, vlan};
use netpipe_plan::loops::fabric_vlan_of;

/// The maximum number of remotes that are probed concurrently. Each probe takes two threads and
/// three sockets.
const MAX_PARALLEL_PROBES: usize = 64;

pub fn find_tunnel_faults_and_unrecorded_vlans(ctx: &Context) -> Result<Vec<Finding>> {
    let mut snapshot = TunnelTopologySnapshot::default();
    let mut recorded_loops = Vec::new();
    if !tunnel::list_recorded_and_unrecorded_ovs(ctx)?.is_empty() {
        snapshot = TunnelTopologySnapshot::read(ctx)?;
        recorded_loops = recorded_loops::list_recorded_loops_through_this_host(ctx)?;
    }
    add_fabric_vlan_bridges_to_snapshot(ctx, &mut snapshot)?;
    let mut faults = probe_for_loops_and_broken_tunnels(ctx, &snapshot, recorded_loops);
    // Several remotes of a tunnel, or several tunnels of a bridge, may report the same fault.
    faults.dedup();

    let mut findings: Vec<_> = faults.into_iter().map(fault_to_finding).collect();
    findings.extend(find_tunnels_lowering_bridge_mtu(ctx)?);
    findings.extend(find_manually_added_port_vlans(ctx)?);
    Ok(findings)
}

/// Adds the bridges in which the fabric carries a VLAN, where a cable can close a loop.
fn add_fabric_vlan_bridges_to_snapshot(
    ctx: &Context,
    snapshot: &mut TunnelTopologySnapshot,
) -> Result<()> {
    if ctx.local_fabric_overlay_config().is_none() {
        return Ok(());
    }
    let networks = ctx.registry()?.list_decodable_networks()?;
    let places = networks.iter().filter_map(|(_, spec)| fabric_vlan_of(spec));
    for name in BTreeSet::from_iter(places.map(|(bridge, _)| bridge)) {
        if let Some(mut bridge) = BridgeForwardingSnapshot::read(ctx, name.as_str()) {
            bridge.tag_fabric_router_ports_in_snapshot(ctx)?;
            snapshot.bridges.insert(name, bridge);
        }
    }
    Ok(())
}

/// No command plugs such a tunnel in, but it may be older than that check or than its card's MTU.
fn find_tunnels_lowering_bridge_mtu(ctx: &Context) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for (tunnel, bridge) in mtu_refit::list_unfixable_tunnels_lowering_bridge_mtu(ctx)? {
        let name = &tunnel.name;
        let mtu = tunnel.port_mtu();
        let detail =
            format!("`{name}` has --dev, so its MTU of {mtu} holds that of `{bridge}` down");
        let fix = format!(
            "no repair will plug it in again; run `{}`, and {}",
            command!("netpipe tunnel del", name),
            mtu_refit::RIGID_TUNNEL_ADVICE
        );
        let finding = FindingCode::TunnelAtRisk.finding(name.as_str(), detail);
        findings.push(finding.with_fix(fix));
    }
    Ok(findings)
}

fn fault_to_finding(fault: TunnelFault) -> Finding {
    let finding = if let Some(silent_host) = fault.lost_host {
        let code =
            if fault.is_risk { FindingCode::TunnelSilent } else { FindingCode::HostUnreachable };
        code.finding("", fault.detail).with_default_host(&silent_host)
    } else {
        let code =
            if fault.is_risk { FindingCode::TunnelAtRisk } else { FindingCode::TunnelBroken };
        code.finding(fault.subject, fault.detail)
    };
    finding.with_check_name("tunnels").with_fix(fault.hint)
}

/// Finds VLANs that someone has added to a bridge port by hand. They work now, but netpipe cannot
/// restore them after a reboot.
fn find_manually_added_port_vlans(ctx: &Context) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for (bridge, port, unrecorded) in vlan::list_unrecorded_port_vlans(ctx)? {
        // Tagged and untagged VLANs need different commands, so each kind gets its own finding.
        for (vlan_ids, option) in
            [(unrecorded.tagged, None), (unrecorded.untagged, Some("--untagged"))]
        {
            if vlan_ids.is_empty() {
                continue;
            }
            let detail =
                format!("`{port}` has VLANs without a record, which a reboot loses: {vlan_ids}");
            let hint = command!("netpipe vlan add", bridge, port, vlan_ids, ..option).to_string();
            let finding = FindingCode::TunnelAtRisk.finding(&port, detail);
            findings.push(finding.with_fix(hint));
        }
    }
    Ok(findings)
}

/// Downgrades the findings of silent tunnels to warnings, because a tunnel is also silent if the
/// remote host's containers are merely stopped. A finding stays a problem only if the remote host
/// is in `examined_hosts`, and reports no link that is unused or differs from its record.
pub fn downgrade_unproven_silent_tunnels(
    findings: &mut [Finding],
    mut examined_hosts: Vec<Option<String>>,
) {
    // Keep only the hosts whose containers are known to run. A finding with an unknown code
    // (`Other`) may be about stopped containers too.
    for finding in &*findings {
        let may_have_stopped_containers = matches!(
            finding.code,
            Some(FindingCode::LinkUnused | FindingCode::LinkDiffers | FindingCode::Other)
        );
        if may_have_stopped_containers {
            examined_hosts.retain(|host| *host != finding.host);
        }
    }
    let hosts_with_running_containers = examined_hosts;

    for finding in findings {
        let is_proven = hosts_with_running_containers.contains(&finding.host);
        if finding.code == Some(FindingCode::TunnelSilent) && !is_proven {
            finding.code = Some(FindingCode::TunnelAtRisk);
            finding.is_risk = true;
        }
    }
}

fn probe_for_loops_and_broken_tunnels(
    ctx: &Context,
    snapshot: &TunnelTopologySnapshot,
    mut recorded_loops: Vec<RecordedLoop>,
) -> Vec<TunnelFault> {
    let mut probers = snapshot.build_prober_per_tunnel_remote(ctx);
    // Skip the tunnels that are missing or down. The check that compares the records with the
    // kernel reports those.
    probers.retain(is_tunnel_present_and_up);

    let bridges = Vec::from_iter(snapshot.bridges.values());
    let interrupt = &ctx.interrupt;
    let (mut faults, loops) = thread::scope(|scope| {
        let loop_thread = scope.spawn(|| {
            run_fault_probes_in_threads(&bridges, |bridge| probe_for_loop(bridge, interrupt))
        });
        let faults = run_fault_probes_in_threads(&probers, probe_tunnel_peer_for_fault);
        (faults, loop_thread.join().unwrap_or_default())
    });

    // If there are loops, report only those: a broadcast storm makes the other probes fail.
    if !loops.is_empty() {
        return loops;
    }

    // Of a bridge's loops of tunnels, one is enough: they have the same remedy.
    recorded_loops.dedup_by(|a, b| a.bridge == b.bridge && !a.has_fabric && !b.has_fabric);
    faults.extend(recorded_loops.into_iter().map(recorded_loop_to_fault));

    // The probers of one tunnel are adjacent. Keep one for each tunnel.
    probers.dedup_by_key(|prober| &prober.local_end.record.name);
    for prober in &probers {
        faults.extend(find_tunnel_vlan_blocked_by_stp(snapshot, prober));
    }
    faults
}

fn is_tunnel_present_and_up(prober: &TunnelProber<'_>) -> bool {
    match prober.port {
        // A port that has no kernel link counts as up.
        Some((_bridge, port)) => port.link.as_ref().is_none_or(|link| link.up),
        // Only a tunnel that belongs to no bridge may lack a bridge port.
        None => prober.local_end.record.bridge.is_none(),
    }
}

fn probe_tunnel_peer_for_fault(prober: &TunnelProber<'_>) -> Option<TunnelFault> {
    let fault = prober.find_fault()?;
    Some(fault.with_subject(prober.local_end.record.name.as_str()))
}

/// Returns the first of a tunnel's VLANs that the spanning tree cuts off, which no probe shows.
fn find_tunnel_vlan_blocked_by_stp(
    snapshot: &TunnelTopologySnapshot,
    prober: &TunnelProber<'_>,
) -> Option<TunnelFault> {
    let (bridge, _port) = prober.port.filter(|(bridge, _)| bridge.link.stp)?;
    let tunnel = prober.local_end;

    // Check the VLANs that have containers. Also check one VLAN that the tunnel carries, so that a
    // bridge without containers is checked too.
    let mut vlans = snapshot.topology.used_vlans(tunnel);
    vlans.insert(tunnel.vlan_ids().last().unwrap_or(DEFAULT_VLAN));

    let fault = vlans.into_iter().find_map(|vlan| find_vlan_cut_off_by_stp(bridge, vlan))?;
    Some(fault.with_subject(&bridge.link.name))
}

/// Runs `probe` on each item in a thread of its own, `MAX_PARALLEL_PROBES` at a time, and returns
/// the faults. A probe that panics reports nothing.
fn run_fault_probes_in_threads<T: Sync>(
    items: &[T],
    probe: impl Fn(&T) -> Option<TunnelFault> + Sync,
) -> Vec<TunnelFault> {
    let run_batch = |batch: &[T]| {
        thread::scope(|scope| {
            let threads = Vec::from_iter(batch.iter().map(|item| scope.spawn(|| probe(item))));
            Vec::from_iter(threads.into_iter().filter_map(|thread| thread.join().ok()?))
        })
    };
    items.chunks(MAX_PARALLEL_PROBES).flat_map(run_batch).collect()
}

/// Describes a loop that only the records have, because a host is off or the fabric has stepped back.
fn recorded_loop_to_fault(found: RecordedLoop) -> TunnelFault {
    let consequence = if found.has_fabric {
        "to prevent a loop, the fabric does not carry it here"
    } else {
        "they form a loop once all of them work"
    };
    TunnelFault::new(format!("{}; {consequence}", found.description), found.hint)
        .with_warning_only_flag(!found.has_fabric)
        .with_subject(&found.bridge)
}

#[cfg(test)]
mod tests {
    use super::FindingCode;

    #[test]
    fn silent_tunnel_is_a_problem_only_if_the_remote_containers_are_known_to_run() {
        // The tunnel to `h2` is silent. Each case has another finding of `h2`, the host that was
        // examined, and whether the silence is a problem.
        for (other, examined, expected) in [
            (FindingCode::HostSetup, "h2", true),
            (FindingCode::LinkUnused, "h2", false),
            (FindingCode::HostSetup, "h1", false),
        ] {
            let mut findings = [FindingCode::TunnelSilent, other]
                .map(|code| code.finding("", "").with_default_host("h2"));
            super::downgrade_unproven_silent_tunnels(&mut findings, vec![Some(examined.into())]);
            assert_eq!(findings[0].is_problem(), expected);
        }
    }
}
