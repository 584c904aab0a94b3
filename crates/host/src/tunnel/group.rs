//! Adds several new tunnels with one reading of the host and one writing of its nftables tables.
//!
//! A group is planned before any of its tunnels exists, so they must not affect each other. Each
//! passes the checks and phases of [`add`](super::add), and succeeds or fails by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::draft::{self, TunnelDraft};
use super::footprint::Footprint;
use super::{ExistingTunnelPolicy, cannot_add_tunnel_error_prefix, hosts, normalise_and_validate};
use crate::lifecycle::{self, HostLifecycleRecord as _, WriteFirewallGuardsFn};
use crate::{bridge, tunnel_firewall};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec};
use netpipe_sys::netlink::NetlinkSocket;

/// Other commands wait for the bridges of a whole group.
const MAX_GROUP_TUNNELS: usize = 64;

/// A probe for a loop waits for its frames, so a group with probes gives up its locks after this long.
const GROUP_PROBING_TIMEOUT: Duration = Duration::from_secs(1);

type RecordsByName = BTreeMap<IfName, Result<TunnelRecord>>;

/// Adds the first of `specs` together with the next ones that it does not affect, and returns their
/// results. The others are left to another call or to [`add`](super::add), as are all if no group forms.
pub fn add_group<'a>(
    ctx: &Context,
    specs: impl Iterator<Item = &'a TunnelSpec>,
    write_guards: WriteFirewallGuardsFn,
) -> BTreeMap<IfName, Result<()>> {
    let candidates = take_leading_kernel_tunnel_requests(ctx, specs);
    if candidates.len() < 2 {
        return BTreeMap::new();
    }
    // `add` reports an error from before the first change.
    let mut records = lock_and_add_tunnel_batch(ctx, &candidates, write_guards).unwrap_or_default();

    // The finished tunnels stay after a signal, so the host must be fitted to them.
    let ctx = &ctx.clone_ignoring_signals();
    if records.values().any(Result::is_ok) {
        hosts::record_peer_hosts_of_tunnels_or_warn(ctx);
    }

    let _snapshot = ctx.records.take_snapshot();
    let mut results = BTreeMap::new();
    for spec in candidates {
        let result = match records.remove(&spec.name) {
            None => continue,
            Some(Ok(record)) => {
                super::adapt_mtus_and_forwarding_to_tunnel(ctx, &spec, &record);
                Ok(())
            }
            Some(Err(error)) => Err(error.with_prefix(&cannot_add_tunnel_error_prefix(&spec))),
        };
        results.insert(spec.name, result);
    }
    results
}

/// Returns the leading requests for kernel tunnels.
fn take_leading_kernel_tunnel_requests<'a>(
    ctx: &Context,
    specs: impl Iterator<Item = &'a TunnelSpec>,
) -> Vec<TunnelSpec> {
    specs
        .map_while(|spec| normalise_and_validate(ctx, spec).ok())
        .take_while(|request| !request.is_ovs)
        .take(MAX_GROUP_TUNNELS)
        .map(|request| request.spec)
        .collect()
}

fn lock_and_add_tunnel_batch(
    ctx: &Context,
    candidates: &[TunnelSpec],
    write_guards: WriteFirewallGuardsFn,
) -> Result<RecordsByName> {
    ctx.interrupt.fail_if_interrupted()?;
    let bridges = BTreeSet::from_iter(candidates.iter().filter_map(|spec| spec.bridge.as_ref()));
    for name in &bridges {
        bridge::repair::recreate_if_missing(ctx, name)?;
    }

    let netlink = &mut ctx.open_host_netlink()?;
    let names = Vec::from_iter(candidates.iter().map(|spec| &spec.name));
    let _tunnel_locks = ctx.lock_tunnels(&names)?;
    let (_bridge_locks, bridge_links) = ctx.lock_links(netlink, &bridges)?;
    let drafts = plan_tunnels_for_one_batch(ctx, netlink, candidates)?;

    let mut records = RecordsByName::new();
    let reserved = reserve(ctx, drafts, &mut records)?;
    let mut admitted = admit(ctx, netlink, reserved, &mut records).into_iter();
    let mut are_tables_written = false;
    let deadline = Instant::now() + GROUP_PROBING_TIMEOUT;

    for draft in admitted.by_ref() {
        let write_tables = || {
            if !are_tables_written {
                lifecycle::write_firewall_tables_before_install(ctx, &draft.record, write_guards)?;
                are_tables_written = true;
            }
            Ok(())
        };
        let TunnelDraft { record, steps, .. } = &draft;
        let creation = lifecycle::run_steps_and_activate_pending_record(
            ctx,
            netlink,
            None,
            record,
            steps,
            write_tables,
        );

        // A bridge that comes with its tunnel has no other port, and so no loop to wait for.
        let bridge_link = record.bridge.as_ref().and_then(|name| bridge_links.get(name));
        let is_overdue = bridge_link.is_some_and(Option::is_some) && Instant::now() >= deadline;

        let name = record.name.clone();
        let result = super::clear_stale_vlans_after_tunnel_creation(ctx, draft, creation);
        let ends_group = is_overdue || result.as_ref().is_err_and(is_interruption);
        records.insert(name, result);
        if ends_group {
            break;
        }
    }
    delete_records_of_unstarted_tunnels(ctx, admitted.as_slice());
    Ok(records)
}

/// Stops at the first tunnel that exists, cannot be planned, or may depend on an earlier one. If it
/// only has to wait for its bridge, the other bridges' tunnels go on.
fn plan_tunnels_for_one_batch(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    specs: &[TunnelSpec],
) -> Result<Vec<TunnelDraft>> {
    let _snapshot = ctx.records.take_snapshot()?;
    let is_ovs = false;
    let policy = ExistingTunnelPolicy::Respect;
    let mut drafts = Vec::new();
    let mut footprints: Vec<Footprint> = Vec::new();
    let mut deferred: Vec<&TunnelSpec> = Vec::new();
    for spec in specs {
        if deferred.iter().any(|other| other.bridge == spec.bridge) {
            deferred.push(spec);
            continue;
        }
        // A deferred tunnel keeps the first claim to its key or VNI.
        let has_same_key = |other: &&TunnelSpec| (other.key, other.vni) == (spec.key, spec.vni);
        if deferred.iter().any(has_same_key) {
            break;
        }
        if !matches!(ctx.registry()?.tunnel(&spec.name), Ok(None)) {
            break;
        }
        let Ok(draft) =
            draft::reclaim_ips_and_plan_tunnel(ctx, netlink, spec, is_ovs, policy, None)
        else {
            break;
        };
        let Some(footprint) = Footprint::read(netlink, &draft) else {
            break;
        };

        let is_dependent =
            |other: &Footprint| other.affects(&footprint) || footprint.affects(other);
        if footprints.iter().any(is_dependent) {
            break;
        }
        if footprints.iter().all(|other| other.has_no_bridge_mtu_conflict_with(&footprint)) {
            drafts.push(draft);
            footprints.push(footprint);
        } else {
            deferred.push(spec);
        }
    }
    Ok(drafts)
}

/// Writes the pending records, up to the first failure. Returns the drafts that have one.
fn reserve(
    ctx: &Context,
    drafts: Vec<TunnelDraft>,
    failures: &mut RecordsByName,
) -> Result<Vec<TunnelDraft>> {
    ctx.interrupt.fail_if_interrupted()?;
    let registry = ctx.registry()?;
    let mut reserved = Vec::new();
    for draft in drafts {
        if let Err(error) = registry.insert_record(&draft.record) {
            failures.insert(draft.record.name, Err(error));
            break;
        }
        reserved.push(draft);
    }
    Ok(reserved)
}

/// Repeats the checks that other hosts and commands may have raced, and rolls back what fails them.
fn admit(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    drafts: Vec<TunnelDraft>,
    failures: &mut RecordsByName,
) -> Vec<TunnelDraft> {
    let _snapshot = ctx.records.take_snapshot();
    let mut admitted = Vec::new();
    let mut waiting = drafts.into_iter();
    while let Some(draft) = waiting.next() {
        // Of two tunnels that close a loop together, the later one is refused.
        let later = Vec::from_iter(waiting.as_slice().iter().map(|draft| &draft.record));
        let record = &draft.record;
        let admission =
            lifecycle::recheck_ips_and_loops_of_pending_record(ctx, None, record, &later);
        if admission.is_ok() {
            admitted.push(draft);
        } else {
            let failure = lifecycle::run_steps_and_activate_pending_record(
                ctx,
                netlink,
                None,
                record,
                &[],
                || admission,
            );
            failures.insert(draft.record.name, failure);
        }
    }
    admitted
}

/// Deletes the records of tunnels for which no step has run.
fn delete_records_of_unstarted_tunnels(ctx: &Context, drafts: &[TunnelDraft]) {
    let mut bulk_ctx = ctx.clone();
    bulk_ctx.bulk_change.get_or_insert_default();
    for TunnelDraft { record, .. } in drafts {
        if let Err(error) = record.delete_record(&bulk_ctx) {
            let name = &record.name;
            ctx.warn(format!("cannot delete the record of `{name}`: {error}; run `netpipe gc`"));
        }
    }
    if !drafts.is_empty() {
        tunnel_firewall::sync_table_or_warn(ctx);
    }
}

fn is_interruption(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Interrupted(_))
}
