//! Gives a container back the interface that its record describes.
//!
//! This runs for `netpipe check --repair`, for a repeated `netpipe attach`, and when a container
//! has restarted. It starts from the *drift*, the list of differences between the record and the
//! kernel. `try_repair_once` has three cases:
//!
//! - There is no drift, and the link is left alone.
//! - The link exists, but someone has deleted `10.0.0.5` from it, say. The address is added again
//!   in place.
//! - The link is missing, as in the new namespace of a restarted container. `recreate_link` makes
//!   one with the same addresses.
//!
//! Before an address is restored, netpipe checks that no neighbour has taken it meanwhile.
//!
//! Not each difference is damage. A *self-managed* container has `NET_ADMIN` and may change its own
//! network configuration, as a VPN client does. `NetAdminRepairMode` says how much of that a repair
//! respects.
//!
//! A repair may *displace* routes and sysctls in the container, just as the first attach did. The
//! record saves them, and a detach restores them. A repair also *converges*, which brings the
//! host's routers and firewall rules in line with the records. Start at `repair_attachment`.
//!
//! Throughout this file, `record` is the attachment as stored, and `records` are all attachments of
//! its container, the *target*. While a link is recreated, `pending` is the record that it will
//! have.

mod in_place;
mod name_clash;

use std::net::IpAddr;

use super::transaction::{self, PendingRecordAndNewIps};
use crate::access::labels;
use crate::inspect::drift::{Drift, needs_new_link};
use crate::inspect::{
    HostSideState, find_attachment_drift, find_link_ignoring_name,
    find_missing_bridge_accept_rules, read_host_side, self_managed,
};
use crate::link::{displaced_config, names, nic, physical_nic, steps, veth};
use crate::services::{backend, health};
use crate::{dhcp, inherited_settings};
use in_place::{plan_peer_repair_steps, plan_repair_steps};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::old_netns;
use netpipe_context::targets::open_target::{OpenTarget, OpenVethPeerTarget};
use netpipe_context::undo::keep_or_roll_back_steps;
use netpipe_host::address::neighbour_probe;
use netpipe_host::bridge::vlan_filtering;
use netpipe_host::dns::bypass_guard;
use netpipe_host::firewall_check;
use netpipe_lookup::NetnsSnapshot;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::link_kind::ovs;
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::update::find_freed_addresses;
use netpipe_plan::{Step, default_routes, lease, port_security, teardown};
use netpipe_registry::record::{AttachmentRecord, RecordState};
use netpipe_spec::{IfName, LinkKind};
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_sys::lock::FileLock;
use netpipe_tenants::ConvergeScope;

/// How much a repair changes in a container with `NET_ADMIN`. In other targets, a repair always
/// restores everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetAdminRepairMode {
    /// Leave the container's configuration alone, apart from recreating a missing link: netpipe has
    /// already configured the link once, and the container may have changed it since.
    Skip,
    /// Add the routes and settings that the engine does not apply. The container's programs are
    /// already running.
    AddMissing,
    /// Restore everything, because the current request itself has changed the link.
    Restore,
}

impl NetAdminRepairMode {
    /// Returns the drift that a repair in this mode should fix.
    ///
    /// Also sets `is_self_managed` in the target's snapshot, which tells the planning functions to
    /// leave the container's configuration alone.
    fn find_drift(
        self,
        ctx: &Context,
        open_target: &mut OpenTarget<'_>,
        record: &AttachmentRecord,
        records: &[AttachmentRecord],
        host_side: &HostSideState,
    ) -> Result<Vec<Drift>> {
        let find_all_drift = |netns_state: &NetnsSnapshot| {
            Ok(find_attachment_drift(
                ctx.boot_id()?,
                record,
                records,
                host_side,
                netns_state,
            ))
        };
        if self == Self::Restore {
            return find_all_drift(&open_target.netns_state);
        }

        // Find out whether the container manages its own network configuration. If it does,
        // `limited_drift` leaves out the container's own changes. Return that drift, unless this
        // mode must add settings to such a container.
        let processes = open_target.resolved_target.container_processes();
        let netns_state = &mut open_target.netns_state;
        let limited_drift = self_managed::find_drift_unless_self_managed(
            ctx,
            processes.as_ref(),
            record,
            records,
            host_side,
            netns_state,
        )?;
        let adds_to_self_managed = self == Self::AddMissing && netns_state.is_self_managed;
        if !adds_to_self_managed {
            return Ok(limited_drift);
        }

        // Clear the flag, to find all drift as for an ordinary container.
        netns_state.is_self_managed = false;
        let mut all_drift = find_all_drift(netns_state)?;
        let dev = &record.owner.ifname;
        if all_drift.iter().any(|item| makes_link_unusable(item, dev)) {
            // The link is down, is missing or lacks an address, presumably by the container's
            // choice. Routes cannot be added then, so leave the container's configuration alone
            // after all.
            netns_state.is_self_managed = true;
            return Ok(limited_drift);
        }

        all_drift.retain(|item| !is_left_to_container(item, dev));
        Ok(all_drift)
    }
}

/// Returns whether the drift says that the link `dev` is down, is missing or lacks an address.
fn makes_link_unusable(drift: &Drift, dev: &IfName) -> bool {
    match drift {
        Drift::Down(name) | Drift::NoLink(name) => name == dev,
        Drift::NoAddress(_) => true,
        _ => false,
    }
}

/// Returns whether the drift is a choice that a container which manages its own network may make:
/// the MTU or MAC of the link `dev`, or its own default route.
fn is_left_to_container(drift: &Drift, dev: &IfName) -> bool {
    match drift {
        Drift::Mtu(name, ..) | Drift::Mac(name) => name == dev,
        Drift::DefaultRouteOverridden(_) => true,
        _ => false,
    }
}

/// Makes the kernel match `record`. Returns the updated record, or `None` if the link had no drift.
///
/// `records` are all attachments of the target. Shared objects on the host, such as the tenant's
/// router, are repaired in either case.
///
/// # Errors
/// Fails if a step fails, after rolling the repair's steps back. Also fails, with the repair kept,
/// if another link has one of the record's routes.
pub fn repair_attachment(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    net_admin_mode: NetAdminRepairMode,
) -> Result<Option<AttachmentRecord>> {
    // First bring the record and the shared objects up to date, because the link depends on them.
    let record = &refresh_lists_and_services(ctx, open_target, record)?;
    netpipe_tenants::converge(ctx, ConvergeScope::ForRecord(record))?;
    repair_docker_dns_block(ctx, open_target, record)?;

    let repaired = repair_link_with_probes(ctx, open_target, record, records, net_admin_mode)?;
    // The link has changed, so update what refers to it on the host.
    if repaired.is_some() {
        netpipe_tenants::converge(ctx, ConvergeScope::Linked(&[record]))?;
        // Check for a conflicting route last, because the attachment is usable without that route.
        policy_routing_step::reject_route_held_by_other_link(record, &open_target.netns_state)?;
    }
    Ok(repaired)
}

/// Stores the access lists from a recreated container's labels, and restores the missing services of
/// which the attachment is a backend. Returns the resulting record.
fn refresh_lists_and_services(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let relabelled =
        labels::save_lists_of_recreated_container(ctx, open_target.resolved_target, record)?;
    let record = relabelled.unwrap_or_else(|| record.clone());
    if record.backend.is_some() {
        return backend::restore_lost_service_records(ctx, &record.owner);
    }
    Ok(record)
}

/// Blocks or unblocks the container's access to Docker's DNS server, if the link is in the target's
/// current namespace.
fn repair_docker_dns_block(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<()> {
    if record.awaits_engine_move()
        || !record.is_in_netns(ctx.boot_id()?, open_target.netns_state.cookie)
    {
        return Ok(());
    }

    let netns = &open_target.resolved_target.netns;
    let has_changed = bypass_guard::sync_docker_dns_block(ctx, record, netns)?;
    if has_changed {
        bypass_guard::hide_or_show_resolv_conf_servers(ctx, record);
    }
    Ok(())
}

/// Repairs the link, and tries again after sending the address probes that an attempt has queued.
fn repair_link_with_probes(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    net_admin_mode: NetAdminRepairMode,
) -> Result<Option<AttachmentRecord>> {
    loop {
        let outcome = try_repair_once(ctx, open_target, record, records, net_admin_mode);
        // Reset `is_self_managed` for the caller: its next steps are a user's request, which
        // applies even in a container that manages its own network configuration.
        open_target.netns_state.is_self_managed = false;
        // An attempt may have failed just because it needs the results of address probes. If any
        // were queued, send them and try again.
        if outcome.is_ok() {
            return outcome;
        }

        let probes_were_sent = neighbour_probe::send_queued_address_probes(ctx)?;
        if !probes_were_sent {
            return outcome;
        }
    }
}

/// Makes one repair attempt. Fails if address probes are queued, because the caller must send them
/// while no link is locked.
fn try_repair_once(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    net_admin_mode: NetAdminRepairMode,
) -> Result<Option<AttachmentRecord>> {
    let host_side = read_host_side(ctx, &mut open_target.host_netlink, record)?;
    let drift = net_admin_mode.find_drift(ctx, open_target, record, records, &host_side)?;
    if drift.is_empty() {
        return Ok(None);
    }

    warn_if_firewall_blocks(ctx, &drift);
    // For a veth pair between two targets, also open the target at the other end.
    if open_target.peer.is_none() {
        open_target.peer = OpenVethPeerTarget::open_for_record(ctx, record)?;
    }
    if needs_new_link(record, &drift) {
        // Another link in the container may have taken the interface's name. The record is then
        // given a free one.
        let renamed = name_clash::rename_if_ifname_taken(ctx, open_target, record, records)?;
        return recreate_link(
            ctx,
            open_target,
            renamed.as_ref().unwrap_or(record),
            records,
        )
        .map(Some);
    }

    // Compare again while holding the bridge's lock, because the bridge may have to be created.
    let bridge_lock = ctx.lock_bridge(&record.link)?;
    let host_side = read_host_side(ctx, &mut open_target.host_netlink, record)?;
    let drift = net_admin_mode.find_drift(ctx, open_target, record, records, &host_side)?;
    if needs_new_link(record, &drift) {
        // The link was deleted while this process waited for the lock. A veth pair's ends are
        // deleted together, so recreate the whole link.
        drop(bridge_lock);
        return recreate_link(ctx, open_target, record, records).map(Some);
    }

    // Repair the existing link. Leases are slow, so request them after the lock is released.
    check_can_restore_vlan_filtering(ctx, open_target, record, &drift)?;
    check_lost_addresses_free(ctx, open_target, record, &drift)?;

    let mut steps = plan_repair_steps(
        record,
        records,
        &drift,
        &host_side,
        &open_target.netns_state,
    )?;
    steps.extend(plan_peer_repair_steps(record, &drift, open_target)?);
    let repaired = apply_repair_steps(ctx, open_target, record, &steps)?;
    drop(bridge_lock);
    reacquire_leases(ctx, open_target, repaired, &drift).map(Some)
}

/// Warns about other firewall rules that drop a bridge's packets, if the repair is about to restore
/// a missing accept rule for that bridge.
fn warn_if_firewall_blocks(ctx: &Context, drift: &[Drift]) {
    if let Some(Drift::NoRule(rule)) = drift.iter().find(|item| matches!(item, Drift::NoRule(_))) {
        firewall_check::warn_of_blocking_rules(ctx, |survey| {
            survey.check_bridge(rule.bridge.as_str(), &[])
        });
    }
}

/// Fails if the repair would turn the bridge's VLAN filtering on again, and that is not allowed.
fn check_can_restore_vlan_filtering(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    drift: &[Drift],
) -> Result<()> {
    if !drift
        .iter()
        .any(|item| matches!(item, Drift::NoFiltering(_)))
    {
        return Ok(());
    }

    let host = &mut open_target.host_netlink;
    let bridge = nic::resolve_recorded_attach_point(ctx, host, record)?;
    vlan_filtering::check_can_enable(host, &bridge, record.enabled_vlan_filtering)?;
    Ok(())
}

/// Fails if a neighbour has meanwhile taken an address that the repair would restore. Skipped if
/// the bridge is missing, and for a moved NIC, which is not on the host and so cannot send probes.
fn check_lost_addresses_free(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    drift: &[Drift],
) -> Result<()> {
    let mut lost_ips = drift
        .iter()
        .filter_map(|item| match item {
            Drift::NoAddress(ip) | Drift::Duplicate(ip) => Some(ip.ip()),
            _ => None,
        })
        .peekable();
    let no_bridge = drift.iter().any(|item| matches!(item, Drift::NoBridge(_)));
    if lost_ips.peek().is_none() || no_bridge || record.kind == LinkKind::Phys {
        return Ok(());
    }

    let attach_point =
        nic::resolve_recorded_attach_point(ctx, &mut open_target.host_netlink, record)?;
    neighbour_probe::reject_ips_taken_before_restore(
        ctx,
        &mut open_target.host_netlink,
        record,
        &attach_point,
        lost_ips,
    )
}

/// Repairs an attachment in place, atomically. Returns the record, which now saves the routes and
/// sysctls that the steps replaced, for a detach to restore.
fn apply_repair_steps(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    steps: &[Step],
) -> Result<AttachmentRecord> {
    let mut displaced = displaced_config::collect_from_steps(record, steps);
    // Save only other links' routes for the detach to restore. A route of this link that the repair
    // replaces is drift, and must not come back.
    displaced
        .routes
        .retain(|route| route.dev != record.owner.ifname);

    // Save the routes and sysctls that the steps replace before running the steps. After a crash in
    // between, a detach finds those settings still in place and leaves them alone.
    let mut repaired = AttachmentRecord {
        saved: displaced_config::merge_saved_routes_and_sysctls(&record.saved, displaced),
        ..record.clone()
    };
    if let Some(peer) = &mut repaired.peer {
        let displaced = displaced_config::original_peer_sysctls_from_steps(peer, steps);
        displaced_config::merge_sysctls_keeping_oldest(&mut peer.saved, displaced);
    }
    if repaired != *record {
        ctx.registry()?.update_attachment(record, &repaired)?;
    }

    let mut executor = open_target.executor(ctx);
    let outcome = executor.run_steps(steps);
    keep_or_roll_back_steps(executor, outcome, || {
        if repaired == *record {
            Ok(())
        } else {
            ctx.registry()?.update_attachment(&repaired, record)
        }
    })?;
    Ok(repaired)
}

/// Requests missing or expired leases again, once the link is repaired.
fn reacquire_leases(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: AttachmentRecord,
    drift: &[Drift],
) -> Result<AttachmentRecord> {
    let mut kinds: Vec<_> = drift
        .iter()
        .filter_map(|item| match item {
            Drift::Lease(kind, _) => Some(*kind),
            _ => None,
        })
        .collect();
    kinds.dedup();
    if kinds.is_empty() {
        return Ok(record);
    }

    let mut request_steps =
        lease::dhcp_or_slaac_request_steps(&record, &kinds, &open_target.netns_state);
    dhcp::lease_fallback::allow_fallback_in_steps(ctx, &record, &mut request_steps);
    dhcp::obtain_and_apply_leases(ctx, open_target, &record, &request_steps, None)
}

/// Removes the record's link from the target's snapshot, even if its name or MAC has changed,
/// because the repair deletes that link. Returns the link's current addresses.
fn remove_link_from_snapshot(
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<Vec<IpAddr>> {
    let index = find_link_ignoring_name(
        record,
        &mut open_target.host_netlink,
        &open_target.netns_state,
    )?
    .map(|link| link.index);
    let netns_state = &mut open_target.netns_state;

    let mut addresses = Vec::new();
    if let Some(index) = index {
        addresses.extend(
            netns_state
                .addresses_on_link(index)
                .map(|address| address.ip.ip()),
        );
        netns_state.remove_link_by_index(index);
    }
    // Any other link with the recorded name is dropped from the snapshot too, unless the container
    // manages its own links and may have made that one itself.
    if !netns_state.is_self_managed {
        netns_state.remove_link(&record.owner.ifname);
    }
    Ok(addresses)
}

/// Resolves and prepares the bridge or NIC for the recreated link.
fn resolve_and_check_attach_point(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    pending: &mut AttachmentRecord,
) -> Result<AttachPoint> {
    let mut attach_point =
        nic::resolve_recorded_attach_point(ctx, &mut open_target.host_netlink, record)?;
    nic::refresh_record_parent_and_mac(pending, &attach_point)?;
    nic::validate_parent_and_load_shim(
        ctx,
        &mut open_target.host_netlink,
        &mut attach_point,
        pending,
    )?;
    if record.vlan.is_some() {
        vlan_filtering::check_can_enable(
            &mut open_target.host_netlink,
            &attach_point,
            record.enabled_vlan_filtering,
        )?;
    }
    Ok(attach_point)
}

/// Returns the missing firewall rules, and adds them to the pending record.
fn add_missing_accept_rules_to_pending(
    record: &AttachmentRecord,
    attach_point: &AttachPoint,
    pending: &mut AttachmentRecord,
) -> Result<Vec<BridgeAcceptRule>> {
    let rules = match attach_point {
        AttachPoint::Bridge(bridge) => {
            find_missing_bridge_accept_rules(record, bridge.name(), bridge.nf_call_flags())?
        }
        _ => Vec::new(),
    };

    pending.rules.extend(rules.iter().cloned());
    pending.rules.sort();
    pending.rules.dedup();
    Ok(rules)
}

/// Returns the steps that remove the remains of the link. A moved NIC is instead returned to the
/// host immediately.
fn start_teardown(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    pending: &mut AttachmentRecord,
) -> Result<Vec<Step>> {
    let mut steps = Vec::from_iter(ovs::delete_port_step(record));
    match record.kind {
        LinkKind::Phys => physical_nic::return_nic_to_host(ctx, open_target, record, pending)?,
        _ => steps.push(teardown::delete_link_step(record)),
    }
    steps.extend(port_security::delete_nft_table_step(record));
    Ok(steps)
}

/// Recreates a record's link. The link keeps its addresses, unless its network has changed.
fn recreate_link(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
) -> Result<AttachmentRecord> {
    // Build the new record, and plan the removal of whatever is left of the old link.
    let bridge_lock = ctx.lock_bridge(&record.link)?;
    let mut pending = build_record_for_current_netns(ctx, open_target, record)?;
    // The network may have changed while the container was stopped.
    inherited_settings::merge_network_for_link_rebuild(ctx, &mut pending)?;
    let mut steps = start_teardown(ctx, open_target, record, &mut pending)?;
    let attach_point = resolve_and_check_attach_point(ctx, open_target, record, &mut pending)?;

    // In the same namespace, the old link may still be there with its addresses. Take it out of the
    // snapshot, so that the new link does not conflict with it.
    let is_same_netns = record.is_in_netns(ctx.boot_id()?, open_target.netns_state.cookie);
    let mut old_link_ips = Vec::new();
    if is_same_netns {
        old_link_ips = remove_link_from_snapshot(open_target, record)?;
    }
    check_addresses_of_new_link(
        ctx,
        open_target,
        record,
        &pending,
        &attach_point,
        &old_link_ips,
    )?;

    let missing_rules = add_missing_accept_rules_to_pending(record, &attach_point, &mut pending)?;
    // Remove the remains of the veth peer first: one end of a broken pair is useless.
    steps.extend(start_peer_teardown(open_target, record)?);
    steps.extend(plan_new_link(
        open_target,
        &pending,
        records,
        &attach_point,
        &missing_rules,
    )?);
    // If the DHCP server does not answer, the new link may fall back on the recorded leases.
    dhcp::lease_fallback::allow_fallback_in_steps(ctx, record, &mut steps);
    add_displaced_config_to_record(&mut pending, record, is_same_netns, &steps);

    commit_new_link(
        ctx,
        open_target,
        record,
        &pending,
        &steps,
        bridge_lock,
        is_same_netns,
    )
}

/// Plans the steps that create the link of `pending`. `records` are all attachments of the target.
fn plan_new_link(
    open_target: &OpenTarget<'_>,
    pending: &AttachmentRecord,
    records: &[AttachmentRecord],
    attach_point: &AttachPoint,
    rules: &[BridgeAcceptRule],
) -> Result<Vec<Step>> {
    let defaults = default_routes::list_not_displaced_by_other_attachment(pending, records);
    let peer_end = open_target
        .peer
        .as_ref()
        .map(OpenVethPeerTarget::as_peer_end);
    steps::plan_attachment(
        pending,
        &defaults,
        attach_point,
        rules,
        &open_target.netns_state,
        peer_end,
    )
}

/// Stores `pending` in place of `record`, runs the steps, and returns the active record. `same_netns`
/// says whether both records are for the same namespace.
fn commit_new_link(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    pending: &AttachmentRecord,
    steps: &[Step],
    lock: FileLock,
    same_netns: bool,
) -> Result<AttachmentRecord> {
    let reservation = PendingRecordAndNewIps {
        pending,
        previous: Some(record),
        // Reserve the recorded addresses that the store no longer lists for this attachment. This
        // fails if another attachment has taken one meanwhile.
        new_ips: ctx.registry()?.find_lost_addresses(pending)?,
    };
    if !same_netns {
        // Delete the link in the old namespace, which would otherwise answer for the same MAC and
        // addresses.
        old_netns::delete_stale_link(ctx, record)?;
    }
    let active = transaction::reserve_apply_and_commit_one(
        ctx,
        open_target,
        steps,
        reservation,
        Some(lock),
    )?
    .into_result()?;

    // Free the addresses that a change of the network has dropped.
    let freed = find_freed_addresses(record, pending);
    if !freed.is_empty() {
        ctx.registry()?.free_addresses(&active, &freed)?;
    }
    Ok(active)
}

/// Fails if a neighbour or another link of the target has an address of `pending`. `old_link_ips`
/// are the addresses that the old link still has.
fn check_addresses_of_new_link(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    pending: &AttachmentRecord,
    attach_point: &AttachPoint,
    old_link_ips: &[IpAddr],
) -> Result<()> {
    // Do not probe the old link's addresses: it would answer the probe itself, possibly with
    // another MAC.
    let mut ips_to_probe = Vec::from_iter(pending.addresses.iter().map(|ip| ip.ip()));
    ips_to_probe.retain(|ip| !old_link_ips.contains(ip));
    neighbour_probe::reject_ips_taken_before_restore(
        ctx,
        &mut open_target.host_netlink,
        record,
        attach_point,
        ips_to_probe.into_iter(),
    )?;

    let netns_state = &open_target.netns_state;
    for address in &pending.addresses {
        netns_state.check_address_free(*address, &record.owner.ifname, record.same_subnet)?;
    }
    Ok(())
}

/// Removes a veth pair's peer end from the peer's snapshot, and checks that its addresses are free.
/// Returns the steps that delete the remains of that end.
fn start_peer_teardown(
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<Vec<Step>> {
    let Some(peer_target) = &mut open_target.peer else {
        return Ok(Vec::new());
    };

    let deletion = veth::plan_stale_peer_deletion(record, peer_target);
    if let Some(peer) = &record.peer {
        peer_target.netns_state.remove_link(&peer.ifname);
        for address in &peer.addresses {
            peer_target.netns_state.check_address_free(
                *address,
                &peer.ifname,
                record.same_subnet,
            )?;
        }
    }
    Ok(deletion.into_iter().collect())
}

/// Saves, in a recreated link's record, the routes and sysctls that the steps delete or overwrite.
/// In the same namespace, the originally saved values take precedence, so that a detach still
/// restores them.
fn add_displaced_config_to_record(
    pending: &mut AttachmentRecord,
    record: &AttachmentRecord,
    same_netns: bool,
    steps: &[Step],
) {
    pending.saved = displaced_config::collect_from_steps(pending, steps);
    if same_netns {
        let newly_displaced = std::mem::take(&mut pending.saved);
        pending.saved =
            displaced_config::merge_saved_routes_and_sysctls(&record.saved, newly_displaced);
    }

    // Also save the sysctls that the steps overwrite at the other end of a veth pair.
    if let (Some(peer), Some(previous_peer)) = (&mut pending.peer, &record.peer) {
        let displaced = displaced_config::original_peer_sysctls_from_steps(peer, steps);
        peer.saved = if peer.netns_cookie == previous_peer.netns_cookie {
            previous_peer.saved.clone()
        } else {
            Vec::new()
        };
        displaced_config::merge_sysctls_keeping_oldest(&mut peer.saved, displaced);
    }
}

/// Builds the pending record for recreating the link in the target's current namespace.
fn build_record_for_current_netns(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let cookie = open_target.netns_state.cookie;
    let mut pending = record.clone();
    derive_host_end_for_cookie(&mut pending, cookie)?;

    // A pending record with `restoring` tells crash recovery that this is a repair, so that an
    // interruption removes the partial link but keeps the attachment.
    pending.state = RecordState::Pending;
    pending.restoring = true;
    pending.detaching = false;
    pending.boot_id = ctx.boot_id()?.to_owned();
    pending.netns_cookie = cookie;
    pending.host_cookie = ctx.host_cookie;
    copy_container_identities(&mut pending, open_target);

    if !record.is_in_netns(ctx.boot_id()?, cookie) {
        reset_state_of_previous_run(ctx, open_target, &mut pending)?;
    }
    Ok(pending)
}

/// Derives the MAC of the host end, and its name unless the user chose one, from the new namespace's
/// `cookie`. `record` must still have the old cookie.
fn derive_host_end_for_cookie(record: &mut AttachmentRecord, cookie: u64) -> Result<()> {
    if !record.kind.has_host_end() {
        return Ok(());
    }

    let old_derived_name = names::derive_host_ifname(&record.owner, record.netns_cookie)?;
    if record.host_ifname == Some(old_derived_name) {
        record.host_ifname = Some(names::derive_host_ifname(&record.owner, cookie)?);
    }
    record.host_mac = Some(names::derive_host_end_mac(&record.owner, cookie));
    Ok(())
}

/// Records which containers the target and its veth peer currently are.
fn copy_container_identities(pending: &mut AttachmentRecord, open_target: &OpenTarget<'_>) {
    // `described_in` is where the engine stores the container's metadata. A target resolved through
    // the engine's socket has none, so keep the recorded path for the same container.
    let target = open_target.resolved_target;
    if pending.container != target.container || target.described_in.is_some() {
        pending.described_in.clone_from(&target.described_in);
    }
    pending.container.clone_from(&target.container);
    pending.engine.clone_from(&target.engine);
    pending.service.clone_from(&target.service);
    if target.container.is_some() {
        pending.compose.clone_from(&target.compose);
    }

    if let (Some(peer), Some(open_peer)) = (&mut pending.peer, &open_target.peer) {
        let peer_target = &open_peer.resolved_target;
        peer.netns_cookie = open_peer.netns_state.cookie;
        if peer.container != peer_target.container || peer_target.described_in.is_some() {
            peer.described_in.clone_from(&peer_target.described_in);
        }
        peer.container.clone_from(&peer_target.container);
        peer.engine.clone_from(&peer_target.engine);
    }
}

/// Resets the parts of the record that held only for the target's previous namespace.
fn reset_state_of_previous_run(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    pending: &mut AttachmentRecord,
) -> Result<()> {
    // The store's id is part of the owner mark, the text by which netpipe recognises its own links.
    // Update the id only for a new namespace, because in the old namespace the link may still exist
    // with its old mark.
    pending.store = Some(ctx.store_id()?);
    // Drop the DNS settings that refer to a process of the old namespace, because it has exited.
    // They are recorded again for the container's next process.
    pending.dns.take_if(|dns| dns.process.is_some());
    // Clear the container details that the discovery API shows: they describe an earlier run or
    // another container. The agent writes new ones.
    pending.listing = None;
    health::set_initial_status(ctx, open_target.resolved_target, pending);
    Ok(())
}
