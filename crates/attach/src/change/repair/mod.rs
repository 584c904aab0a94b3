//! Gives a container back the interface that its record describes.
//!
//! An existing link is repaired in place, and a missing one is recreated with the same addresses.
//! Before an address is restored, netpipe checks that no neighbour has taken it meanwhile. A repair
//! may displace routes and sysctls as the first attach did: the record saves them for the detach.
//!
//! Throughout, `record` is the attachment as stored, and `records` are all attachments of its
//! target. Start at `repair_attachment`.

mod in_place;
mod name_clash;
mod port_vlans;
mod recreate;

use crate::access::labels;
use crate::dhcp;
use crate::inspect::drift::{Drift, needs_new_link};
use crate::inspect::{
    HostSideState, awaited_link, find_attachment_drift, read_host_side, self_managed,
};
use crate::link::{displaced_config, mtu, nic};
use crate::services::backend;
use in_place::{plan_peer_repair_steps, plan_repair_steps};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::open_target::{OpenTarget, OpenVethPeerTarget};
use netpipe_context::undo::keep_or_roll_back_steps;
use netpipe_host::address::neighbour_probe;
use netpipe_host::bridge::host_paths::host_vlans;
use netpipe_host::bridge::vlan_filtering;
use netpipe_host::dns::bypass_guard;
use netpipe_host::firewall_check;
use netpipe_host::ownership::{self, UnavailableForeignLink};
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::{Step, lease};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind};
use netpipe_tenants::ConvergeScope;
use netpipe_tenants::access::container_guard;
use recreate::recreate_link;

/// How much a repair changes in a container with `NET_ADMIN`. In other targets, a repair always
/// restores everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetAdminContainerRepairMode {
    /// Leave the container's configuration alone, apart from recreating a missing link: netpipe has
    /// already configured the link once, and the container may have changed it since.
    Skip,
    /// Add the routes and settings that the engine does not apply. The container's programs are
    /// already running.
    AddMissing,
    /// Restore everything, because the current request itself has changed the link.
    Restore,
}

impl NetAdminContainerRepairMode {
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
            Ok(find_attachment_drift(ctx.boot_id()?, record, records, host_side, netns_state))
        };
        if self == Self::Restore {
            return find_all_drift(&open_target.netns_state);
        }

        // `limited_drift` leaves out the changes of a container that manages its own network.
        let processes = open_target.resolved_target.container_processes();
        let netns_state = &mut open_target.netns_state;
        let limited_drift = self_managed::find_drift_allowing_self_managed_config(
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

        all_drift.retain(|item| !is_drift_allowed_for_net_admin(item, dev));
        Ok(all_drift)
    }
}

fn makes_link_unusable(drift: &Drift, dev: &IfName) -> bool {
    match drift {
        Drift::Down(name) | Drift::NoLink(name) => name == dev,
        Drift::NoAddress(_) => true,
        _ => false,
    }
}

/// Returns whether the drift is a choice that a container which manages its own network may make:
/// the MTU or MAC of the link `dev`, or its own default route.
fn is_drift_allowed_for_net_admin(drift: &Drift, dev: &IfName) -> bool {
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
    net_admin_mode: NetAdminContainerRepairMode,
) -> Result<Option<AttachmentRecord>> {
    // First bring the record and the shared objects up to date, because the link depends on them.
    let mut record = refresh_access_lists_and_services(ctx, open_target, record)?;
    if record.is_in_netns(ctx.boot_id()?, open_target.netns_state.cookie) {
        let fitted =
            mtu::recompute_and_store_link_mtus(ctx, &mut open_target.host_netlink, &record)?;
        record = fitted.unwrap_or(record);
    }
    let record = &record;
    netpipe_tenants::converge(ctx, ConvergeScope::ForRecord(record))?;
    repair_docker_dns_block(ctx, open_target, record)?;

    let repair_result =
        repair_link_retrying_after_ip_probes(ctx, open_target, record, records, net_admin_mode);
    // The table names the link by its index, and is needed even if the link cannot be repaired.
    let current = repair_result.as_ref().ok().and_then(Option::as_ref);
    let guard_result =
        apply_access_lists_to_other_interfaces(ctx, open_target, current.unwrap_or(record));
    let repaired = repair_result?;
    guard_result?;

    // The link has changed, so update what refers to it on the host.
    if repaired.is_some() {
        netpipe_tenants::converge(ctx, ConvergeScope::Linked(&[record]))?;
        // Check for a conflicting route last, because the attachment is usable without that route.
        policy_routing_step::reject_route_held_by_other_link(record, &open_target.netns_state)?;
    }
    Ok(repaired)
}

fn refresh_access_lists_and_services(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let relabelled =
        labels::save_label_access_lists_if_recreated(ctx, open_target.resolved_target, record)?;
    let record = relabelled.unwrap_or_else(|| record.clone());
    if record.backend.is_some() {
        return backend::restore_lost_service_records(ctx, &record.owner);
    }
    Ok(record)
}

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

/// Applies the access lists to the container's other interfaces, if the link belongs in the target's
/// current namespace.
fn apply_access_lists_to_other_interfaces(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<()> {
    if !record.is_in_netns(ctx.boot_id()?, open_target.netns_state.cookie) {
        return Ok(());
    }
    container_guard::sync_container_filter_table(
        ctx,
        &[(record, None)],
        &open_target.resolved_target.netns,
    )
}

fn repair_link_retrying_after_ip_probes(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    net_admin_mode: NetAdminContainerRepairMode,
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
    net_admin_mode: NetAdminContainerRepairMode,
) -> Result<Option<AttachmentRecord>> {
    let host_side = read_host_side(ctx, &mut open_target.host_netlink, record)?;
    let drift = net_admin_mode.find_drift(ctx, open_target, record, records, &host_side)?;
    let drift = exclude_drift_of_foreign_host_link(ctx, record, &host_side, drift)?;
    if drift.is_empty() {
        return Ok(None);
    }

    warn_if_firewall_blocks(ctx, &drift);
    if open_target.peer.is_none() {
        open_target.peer = OpenVethPeerTarget::open_for_record(ctx, record)?;
    }
    if needs_new_link(record, &drift) {
        let renamed = name_clash::rename_if_ifname_taken(ctx, open_target, record, records)?;
        return recreate_link(
            ctx,
            open_target,
            renamed.as_ref().unwrap_or(record),
            records,
            &host_side,
        )
        .map(Some);
    }

    // Compare again while holding the bridge's lock, because the bridge may have to be created.
    let bridge_lock = ctx.lock_bridge(&record.link)?;
    let host_side = read_host_side(ctx, &mut open_target.host_netlink, record)?;
    let drift = net_admin_mode.find_drift(ctx, open_target, record, records, &host_side)?;
    let drift = exclude_drift_of_foreign_host_link(ctx, record, &host_side, drift)?;
    if needs_new_link(record, &drift) {
        // The link was deleted while this process waited for the lock. A veth pair's ends are
        // deleted together, so recreate the whole link.
        drop(bridge_lock);
        return recreate_link(ctx, open_target, record, records, &host_side).map(Some);
    }

    // Repair the existing link. Leases are slow, so request them after the lock is released.
    check_can_restore_vlan_filtering(ctx, open_target, record, &drift)?;
    check_lost_addresses_free(ctx, open_target, record, &drift)?;

    let mut steps =
        plan_repair_steps(record, records, &drift, &host_side, &open_target.netns_state)?;
    port_vlans::add_admin_set_vlans_to_repair_steps(
        &mut open_target.host_netlink,
        record,
        &host_side,
        &mut steps,
    )?;
    host_vlans::insert_host_vlan_steps_before_filtering(ctx, &mut steps)?;
    steps.extend(plan_peer_repair_steps(record, &drift, open_target)?);
    let repaired = apply_repair_steps(ctx, open_target, record, &steps)?;
    drop(bridge_lock);
    reacquire_leases(ctx, open_target, repaired, &drift).map(Some)
}

/// Returns the drift that netpipe may repair. Fails while a foreign link is missing.
fn exclude_drift_of_foreign_host_link(
    ctx: &Context,
    record: &AttachmentRecord,
    host_side: &HostSideState,
    mut drift: Vec<Drift>,
) -> Result<Vec<Drift>> {
    if drift.is_empty() {
        return Ok(drift);
    }

    match awaited_link::find(ctx, record, host_side)? {
        Some(awaited @ UnavailableForeignLink::Missing(_)) => return Err(awaited.to_error()),
        Some(UnavailableForeignLink::Down(name)) => {
            ctx.warn_once(format!("`{name}` is down"));
            drift.retain(|item| !matches!(item, Drift::Down(link) if *link == name));
        }
        None => {}
    }
    // The bridge may have been replaced by another of its name.
    if let HostSideState::Bridge(side) = host_side
        && let Some(bridge) = &side.bridge
    {
        ownership::detect_and_save_link_owner(ctx, bridge)?;
    }
    Ok(drift)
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
    if !drift.iter().any(|item| matches!(item, Drift::NoFiltering(_))) {
        return Ok(());
    }

    let host = &mut open_target.host_netlink;
    let bridge = nic::resolve_recorded_attach_point(ctx, host, record)?;
    vlan_filtering::check_filtering_repair_or_set_ports_down(ctx, host, &bridge, record)?;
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
    let mut displaced = displaced_config::collect_settings_overwritten_by_steps(record, steps);
    // Save only other links' routes for the detach to restore. A route of this link that the repair
    // replaces is drift, and must not come back.
    displaced.routes.retain(|route| route.dev != record.owner.ifname);

    // Save the routes and sysctls that the steps replace before running the steps. After a crash in
    // between, a detach finds those settings still in place and leaves them alone.
    let mut repaired = AttachmentRecord {
        saved: displaced_config::merge_saved_netns_settings(&record.saved, displaced),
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
        lease::plan_dhcp_or_slaac_requests(&record, &kinds, &open_target.netns_state);
    dhcp::lease_fallback::let_dhcp_steps_reuse_recorded_leases(ctx, &record, &mut request_steps);
    dhcp::obtain_and_apply_leases(ctx, open_target, &record, &request_steps, None)
}
