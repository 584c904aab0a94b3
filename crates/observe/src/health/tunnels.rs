//! The findings about this host's own tunnels, and about the VLANs of its ports.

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

/// How many remotes are probed at a time. Each takes two threads and three sockets.
const MAX_PARALLEL_PROBES: usize = 64;

pub fn find_tunnel_faults_and_unrecorded_vlans(ctx: &Context) -> Result<Vec<Finding>> {
    let mut all = Vec::new();
    if !tunnel::list_recorded_and_unrecorded_ovs(ctx)?.is_empty() {
        all = probe_for_loops_and_broken_tunnels(ctx, &TunnelAndBridgeSnapshot::read(ctx)?);
    }
    // The remotes of a tunnel, and the tunnels of a bridge, may share a fault.
    all.dedup();
    let convert = |it: TunnelFault| {
        let found = match (it.is_risk, it.lost_host) {
            (true, Some(host)) => FindingCode::TunnelSilent
                .finding("", it.what)
                .with_default_host(&host),
            (true, None) => FindingCode::TunnelAtRisk.finding(it.subject, it.what),
            (_, None) => FindingCode::TunnelBroken.finding(it.subject, it.what),
            (_, Some(host)) => FindingCode::HostUnreachable
                .finding("", it.what)
                .with_default_host(&host),
        };
        found.with_check_name("tunnels").with_fix(it.hint)
    };
    let mut all = Vec::from_iter(all.into_iter().map(convert));
    for (bridge, port, lost) in vlan::list_unrecorded_port_vlans(ctx)? {
        for (ids, option) in [(lost.tagged, ""), (lost.untagged, " --untagged")] {
            let what = format!("`{port}` has VLANs without a record, which a reboot loses: {ids}");
            let hint = format!("netpipe vlan add {bridge} {port} {ids}{option}");
            all.extend((!ids.is_empty()).then(|| {
                FindingCode::TunnelAtRisk
                    .finding(&port, what)
                    .with_fix(hint)
            }));
        }
    }
    Ok(all)
}

/// Silence proves a fault only if the other host is among the `examined` ones, and all its links are in use.
pub fn downgrade_unproven_silent_tunnels(all: &mut [Finding], mut examined: Vec<Option<String>>) {
    let doubts = [
        FindingCode::LinkUnused,
        FindingCode::LinkDiffers,
        FindingCode::Other,
    ]
    .map(Some);
    for one in all.iter().filter(|it| doubts.contains(&it.code)) {
        examined.retain(|host| *host != one.host);
    }
    for one in all {
        if one.code == Some(FindingCode::TunnelSilent) && !examined.contains(&one.host) {
            (one.code, one.is_risk) = (Some(FindingCode::TunnelAtRisk), true);
        }
    }
}

fn probe_for_loops_and_broken_tunnels(
    ctx: &Context,
    seen: &TunnelAndBridgeSnapshot,
) -> Vec<TunnelFault> {
    let mut crossings = seen.local_tunnels_per_remote(ctx);
    // A link that is missing or down is among the differences from the records.
    crossings.retain(|it| match it.port {
        Some((_, port)) => port.link.iter().all(|link| link.up),
        None => it.ours.record.bridge.is_none(),
    });
    let bridges = Vec::from_iter(seen.bridges.values());
    let interrupt = &ctx.interrupt;
    let (mut all, loops) = thread::scope(|scope| {
        let loops = scope
            .spawn(|| run_fault_probes_in_threads(&bridges, |it| probe_for_loop(it, interrupt)));
        let faults = run_fault_probes_in_threads(&crossings, |it| {
            Some(it.find_fault()?.with_subject(it.ours.record.name.as_str()))
        });
        (faults, loops.join().unwrap_or_default())
    });
    // In a storm, the other probes are lost.
    if !loops.is_empty() {
        return loops;
    }
    crossings.dedup_by_key(|it| &it.ours.record.name);
    for (ours, (bridge, _)) in crossings.iter().filter_map(|it| Some((it.ours, it.port?))) {
        let mut vlans = seen.site.used_vlans(ours);
        vlans.insert(ours.vlan_ids().last().unwrap_or(DEFAULT_VLAN));
        let fault = vlans.into_iter().find_map(|vlan| {
            if bridge.link.stp {
                find_vlan_cut_off_by_stp(bridge, vlan)
            } else {
                predict_loop_from_records(ctx, seen, ours.host_bridge_vlan(vlan))
            }
        });
        all.extend(fault.map(|it| it.with_subject(&bridge.link.name)));
    }
    all
}

fn run_fault_probes_in_threads<T: Sync>(
    all: &[T],
    probe: impl Fn(&T) -> Option<TunnelFault> + Sync,
) -> Vec<TunnelFault> {
    let run = |some: &[T]| {
        thread::scope(|scope| {
            let threads = Vec::from_iter(some.iter().map(|it| scope.spawn(|| probe(it))));
            Vec::from_iter(threads.into_iter().filter_map(|it| it.join().ok()?))
        })
    };
    all.chunks(MAX_PARALLEL_PROBES).flat_map(run).collect()
}

/// Detects a loop that is only in the records, as it is while one of its hosts is off.
fn predict_loop_from_records(
    ctx: &Context,
    seen: &TunnelAndBridgeSnapshot,
    start: HostBridgeVlan<'_>,
) -> Option<TunnelFault> {
    let reached = Some(seen.site.simulate_broadcast(start)).filter(|all| all.contains(&start))?;
    let registry = ctx.registry().ok()?;
    let made = |it: &HostBridgeVlan<'_>| {
        let key = keys::bridge_key(it.0, it.1?);
        registry.get_record::<BridgeRecord>(&key).ok()??.made
    };
    let hosts = join_with_commas(BTreeSet::from_iter(reached.iter().map(|it| it.0)));
    let what = format!(
        "the tunnels of `{}` form a loop once all of them work, among the hosts {hosts}",
        start.1?
    );
    let has_tree = reached.iter().filter_map(made).any(|it| it.stp);
    (!has_tree).then(|| TunnelFault::new(what, loop_detection::LOOP_FIX_HINT).warning_only_if(true))
}

#[cfg(test)]
mod tests {
    use super::FindingCode;

    #[test]
    fn silence_is_a_problem_only_if_the_other_hosts_containers_run() {
        for (other, examined, wanted) in [
            (FindingCode::HostSetup, "h2", true),
            (FindingCode::LinkUnused, "h2", false),
            (FindingCode::HostSetup, "h1", false),
        ] {
            let mut all = [FindingCode::TunnelSilent, other]
                .map(|it| it.finding("", "").with_default_host("h2"));
            super::downgrade_unproven_silent_tunnels(&mut all, vec![Some(examined.into())]);
            assert_eq!(all[0].is_problem(), wanted);
        }
    }
}
