//! Checks this host's tunnels, and the VLANs of its bridge ports.

use std::collections::BTreeSet;
use std::thread;

use crate::finding::{Finding, FindingCode};
use crate::tunnels::compare::TunnelFault;
use crate::tunnels::topology::{DEFAULT_VLAN, HostBridgeVlan};
use crate::tunnels::{TunnelAndBridgeSnapshot, find_vlan_cut_off_by_stp, probe_for_loop};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::loop_detection;
use netpipe_host::{tunnel, vlan};
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_spec::join_with_commas;

/// The maximum number of remotes that are probed concurrently. Each probe takes two threads and
/// three sockets.
const MAX_PARALLEL_PROBES: usize = 64;

pub fn find_tunnel_faults_and_unrecorded_vlans(ctx: &Context) -> Result<Vec<Finding>> {
    let mut faults = Vec::new();
    if !tunnel::list_recorded_and_unrecorded_ovs(ctx)?.is_empty() {
        faults = probe_for_loops_and_broken_tunnels(ctx, &TunnelAndBridgeSnapshot::read(ctx)?);
    }
    // Several remotes of a tunnel, or several tunnels of a bridge, may report the same fault.
    faults.dedup();

    let mut findings: Vec<_> = faults.into_iter().map(fault_to_finding).collect();
    findings.extend(find_unrecorded_vlans(ctx)?);
    Ok(findings)
}

fn fault_to_finding(fault: TunnelFault) -> Finding {
    let finding = if let Some(host) = fault.lost_host {
        let code =
            FindingCode::HostUnreachable.replaced_if(fault.is_risk, FindingCode::TunnelSilent);
        code.finding("", fault.detail).with_default_host(&host)
    } else {
        let code = FindingCode::TunnelBroken.replaced_if(fault.is_risk, FindingCode::TunnelAtRisk);
        code.finding(fault.subject, fault.detail)
    };
    finding.with_check_name("tunnels").with_fix(fault.hint)
}

fn find_unrecorded_vlans(ctx: &Context) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for (bridge, port, unrecorded) in vlan::list_unrecorded_port_vlans(ctx)? {
        for (ids, option) in [
            (unrecorded.tagged, ""),
            (unrecorded.untagged, " --untagged"),
        ] {
            if ids.is_empty() {
                continue;
            }
            let detail =
                format!("`{port}` has VLANs without a record, which a reboot loses: {ids}");
            let hint = format!("netpipe vlan add {bridge} {port} {ids}{option}");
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
    let doubtful_codes = [
        FindingCode::LinkUnused,
        FindingCode::LinkDiffers,
        FindingCode::Other,
    ]
    .map(Some);
    for finding in findings
        .iter()
        .filter(|finding| doubtful_codes.contains(&finding.code))
    {
        examined_hosts.retain(|host| *host != finding.host);
    }

    for finding in findings {
        if finding.code == Some(FindingCode::TunnelSilent)
            && !examined_hosts.contains(&finding.host)
        {
            finding.code = Some(FindingCode::TunnelAtRisk);
            finding.is_risk = true;
        }
    }
}

/// Probes each bridge for loops, and each remote of each tunnel for faults.
fn probe_for_loops_and_broken_tunnels(
    ctx: &Context,
    snapshot: &TunnelAndBridgeSnapshot,
) -> Vec<TunnelFault> {
    let mut tunnel_remotes = snapshot.local_tunnels_per_remote(ctx);
    // Skip tunnels whose links are missing or down. The check that compares the records with the
    // kernel reports those.
    tunnel_remotes.retain(|remote| match remote.port {
        Some((_, port)) => port.link.iter().all(|link| link.up),
        None => remote.local_end.record.bridge.is_none(),
    });

    let bridges = Vec::from_iter(snapshot.bridges.values());
    let interrupt = &ctx.interrupt;
    let (mut faults, loops) = thread::scope(|scope| {
        let loops = scope.spawn(|| {
            run_fault_probes_in_threads(&bridges, |bridge| probe_for_loop(bridge, interrupt))
        });
        let faults = run_fault_probes_in_threads(&tunnel_remotes, |remote| {
            let fault = remote.find_fault()?;
            Some(fault.with_subject(remote.local_end.record.name.as_str()))
        });
        (faults, loops.join().unwrap_or_default())
    });

    // If there are loops, report only those: a broadcast storm makes the other probes fail.
    if !loops.is_empty() {
        return loops;
    }

    // For each tunnel in a bridge, check its VLANs for problems that no probe shows.
    tunnel_remotes.dedup_by_key(|remote| &remote.local_end.record.name);
    for (tunnel, (bridge, _)) in tunnel_remotes
        .iter()
        .filter_map(|remote| Some((remote.local_end, remote.port?)))
    {
        let mut vlans = snapshot.topology.used_vlans(tunnel);
        vlans.insert(tunnel.vlan_ids().last().unwrap_or(DEFAULT_VLAN));
        let fault = vlans.into_iter().find_map(|vlan| {
            if bridge.link.stp {
                find_vlan_cut_off_by_stp(bridge, vlan)
            } else {
                predict_loop_from_records(ctx, snapshot, tunnel.host_bridge_vlan(vlan))
            }
        });
        if let Some(fault) = fault {
            faults.push(fault.with_subject(&bridge.link.name));
        }
    }
    faults
}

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
    items
        .chunks(MAX_PARALLEL_PROBES)
        .flat_map(run_batch)
        .collect()
}

/// Detects a bridging loop by simulating a broadcast on the recorded topology. Unlike a probe, this
/// works while a host in the loop is off. Reports nothing if a bridge that the broadcast reaches
/// has STP enabled.
fn predict_loop_from_records(
    ctx: &Context,
    snapshot: &TunnelAndBridgeSnapshot,
    start: HostBridgeVlan<'_>,
) -> Option<TunnelFault> {
    // There is a loop if a broadcast returns to where it started.
    let reached = snapshot.topology.simulate_broadcast(start);
    if !reached.contains(&start) {
        return None;
    }

    let registry = ctx.registry().ok()?;
    let created_config = |segment: &HostBridgeVlan<'_>| {
        let key = keys::bridge_key(segment.0, segment.1?);
        registry.get_record::<BridgeRecord>(&key).ok()??.config
    };

    let hosts = join_with_commas(BTreeSet::from_iter(reached.iter().map(|segment| segment.0)));
    let detail = format!(
        "the tunnels of `{}` form a loop once all of them work, among the hosts {hosts}",
        start.1?
    );
    let has_stp = reached
        .iter()
        .filter_map(created_config)
        .any(|config| config.stp);
    if has_stp {
        return None;
    }
    Some(TunnelFault::new(detail, loop_detection::LOOP_FIX_HINT).warning_only_if(true))
}

#[cfg(test)]
mod tests {
    use super::FindingCode;

    #[test]
    fn silence_is_a_problem_only_if_the_other_hosts_containers_run() {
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
