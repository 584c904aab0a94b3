//! Restores the recorded state that the kernel has lost.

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
use netpipe_spec::LinkKind;
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_tenants::ConvergeScope;

/// If a missing firewall rule is to be restored, warns about other rules that drop the same
/// packets.
fn warn_if_firewall_blocks(ctx: &Context, found: &[Drift]) {
    if let Some(Drift::NoRule(rule)) = found.iter().find(|one| matches!(one, Drift::NoRule(_))) {
        firewall_check::warn_of_blocking_rules(ctx, |survey| {
            survey.check_bridge(rule.bridge.as_str(), &[])
        });
    }
}

/// What a repair changes in a container with `NET_ADMIN`. In other targets it restores everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetAdminRepairMode {
    /// Nothing but a missing link, because netpipe has configured the link before.
    Skip,
    /// The routes and settings that the engine does not apply. The container's programs run already.
    AddMissing,
    /// Everything, because the request itself has changed the link.
    Restore,
}

impl NetAdminRepairMode {
    fn find_drift(
        self,
        ctx: &Context,
        open_target: &mut OpenTarget<'_>,
        record: &AttachmentRecord,
        all: &[AttachmentRecord],
        host: &HostSideState,
    ) -> Result<Vec<Drift>> {
        let whole = |netns_state: &NetnsSnapshot| {
            Ok(find_attachment_drift(
                ctx.boot_id()?,
                record,
                all,
                host,
                netns_state,
            ))
        };
        if self == Self::Restore {
            return whole(&open_target.inside);
        }

        let processes = open_target.place.container_processes();
        let inside = &mut open_target.inside;
        let found = self_managed::find_drift_unless_self_managed(
            ctx,
            processes.as_ref(),
            record,
            all,
            host,
            inside,
        )?;
        if self == Self::Skip || !inside.is_self_managed {
            return Ok(found);
        }

        inside.is_self_managed = false;
        let mut missing = whole(inside)?;
        let dev = &record.owner.ifname;
        let is_unusable = |one: &Drift| match one {
            Drift::Down(name) | Drift::NoLink(name) => name == dev,
            one => matches!(one, Drift::NoAddress(_)),
        };
        if missing.iter().any(is_unusable) {
            // Routes cannot be added to a link that the container has taken over.
            inside.is_self_managed = true;
            return Ok(found);
        }
        missing.retain(|one| match one {
            Drift::Mtu(name, ..) | Drift::Mac(name) => name != dev,
            one => !matches!(one, Drift::Overtaken(_)),
        });
        Ok(missing)
    }
}

/// Makes the kernel match a record, one of the target's `all`. Returns the updated record, or none
/// if there was no drift.
///
/// # Errors
/// The failed step; everything was rolled back.
pub fn repair_attachment(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    all: &[AttachmentRecord],
    inside_repair: NetAdminRepairMode,
) -> Result<Option<AttachmentRecord>> {
    let labelled = labels::save_lists_of_recreated_container(ctx, open_target.place, record)?;
    let record = labelled.as_ref().unwrap_or(record);
    let claimed = record.backend.is_some();
    let claimed = claimed
        .then(|| backend::restore_lost_service_records(ctx, &record.owner))
        .transpose()?;
    let record = claimed.as_ref().unwrap_or(record);
    netpipe_tenants::converge(ctx, ConvergeScope::ForRecord(record))?;
    let is_in_place = !record.awaits_engine_move()
        && record.is_in_netns(ctx.boot_id()?, open_target.inside.cookie);
    if is_in_place && bypass_guard::sync_docker_dns_block(ctx, record, &open_target.place.netns)? {
        bypass_guard::hide_or_show_resolv_conf_servers(ctx, record);
    }
    let repaired = loop {
        let outcome = try_repair_once(ctx, open_target, record, all, inside_repair);
        // What the caller goes on to do is a user's request, which applies in any container.
        open_target.inside.is_self_managed = false;
        match outcome {
            Err(_) if neighbour_probe::send_queued_address_probes(ctx)? => {}
            done => break done?,
        }
    };
    if repaired.is_some() {
        netpipe_tenants::converge(ctx, ConvergeScope::Linked(&[record]))?;
        // Check this last, since the attachment is useful without that route.
        policy_routing_step::reject_route_held_by_other_link(record, &open_target.inside)?;
    }
    Ok(repaired)
}

/// One repair attempt. It fails if probes are due, which are sent while no link is locked.
fn try_repair_once(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    all: &[AttachmentRecord],
    inside_repair: NetAdminRepairMode,
) -> Result<Option<AttachmentRecord>> {
    let host = read_host_side(ctx, &mut open_target.host, record)?;
    let found = inside_repair.find_drift(ctx, open_target, record, all, &host)?;
    if found.is_empty() {
        return Ok(None);
    }
    warn_if_firewall_blocks(ctx, &found);
    if open_target.far.is_none() {
        open_target.far = OpenVethPeerTarget::open_for_record(ctx, record)?;
    }
    if needs_new_link(record, &found) {
        let renamed = name_clash::rename_if_ifname_taken(ctx, open_target, record, all)?;
        return recreate_link(ctx, open_target, renamed.as_ref().unwrap_or(record), all).map(Some);
    }
    // Compare again under the lock of the bridge, which may have to be created.
    let lock = ctx.lock_bridge(&record.link)?;
    let host = read_host_side(ctx, &mut open_target.host, record)?;
    let found = inside_repair.find_drift(ctx, open_target, record, all, &host)?;
    if needs_new_link(record, &found) {
        // The link vanished while we waited for the lock. Both ends go together.
        drop(lock);
        return recreate_link(ctx, open_target, record, all).map(Some);
    }
    if found.iter().any(|one| matches!(one, Drift::NoFiltering(_))) {
        let bridge = nic::resolve_recorded_attach_point(ctx, &mut open_target.host, record)?;
        vlan_filtering::check_can_enable(&mut open_target.host, &bridge, record.filters)?;
    }
    check_lost_addresses_free(ctx, open_target, record, &found)?;
    let mut steps = plan_repair_steps(record, all, &found, &host, &open_target.inside)?;
    steps.extend(plan_peer_repair_steps(record, &found, open_target)?);
    let mended = apply_repair_steps(ctx, open_target, record, &steps)?;
    drop(lock);
    reacquire_leases(ctx, open_target, mended, &found).map(Some)
}

/// Refuses to restore addresses that a neighbour has taken meanwhile. A moved NIC is not on the
/// host, so it cannot probe.
fn check_lost_addresses_free(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    found: &[Drift],
) -> Result<()> {
    let lacks = found.iter().filter_map(|one| match one {
        Drift::NoAddress(ip) | Drift::Duplicate(ip) => Some(ip.ip()),
        _ => None,
    });
    let mut lacks = lacks.peekable();
    let no_bridge = found.iter().any(|one| matches!(one, Drift::NoBridge(_)));
    if lacks.peek().is_none() || no_bridge || record.kind == LinkKind::Phys {
        return Ok(());
    }
    let on = nic::resolve_recorded_attach_point(ctx, &mut open_target.host, record)?;
    neighbour_probe::reject_ips_taken_before_restore(ctx, &mut open_target.host, record, &on, lacks)
}

/// Repairs an attachment in place, atomically. Returns its record with what the steps displaced.
fn apply_repair_steps(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    steps: &[Step],
) -> Result<AttachmentRecord> {
    let mut displaced = displaced_config::collect_from_steps(record, steps);
    // A changed route of the link itself is not put back.
    displaced
        .routes
        .retain(|route| route.dev != record.owner.ifname);
    // Save what is displaced before running the steps. After a crash in between, a detach finds it
    // still in place and leaves it alone.
    let mut mended = AttachmentRecord {
        saved: displaced_config::merge_saved_routes_and_sysctls(&record.saved, displaced),
        ..record.clone()
    };
    if let Some(peer) = &mut mended.peer {
        let displaced = displaced_config::original_peer_sysctls_from_steps(peer, steps);
        displaced_config::merge_sysctls_keeping_oldest(&mut peer.saved, displaced);
    }
    if mended != *record {
        ctx.registry()?.update_attachment(record, &mended)?;
    }
    let mut executor = open_target.executor(ctx);
    let outcome = executor.run_steps(steps);
    keep_or_roll_back_steps(executor, outcome, || {
        if mended == *record {
            Ok(())
        } else {
            ctx.registry()?.update_attachment(&mended, record)
        }
    })?;
    Ok(mended)
}

/// Requests missing or expired leases again, once the link is repaired.
fn reacquire_leases(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: AttachmentRecord,
    found: &[Drift],
) -> Result<AttachmentRecord> {
    let kinds = found.iter().filter_map(|one| match one {
        Drift::Lease(kind, _) => Some(*kind),
        _ => None,
    });
    let mut kinds: Vec<_> = kinds.collect();
    kinds.dedup();
    if kinds.is_empty() {
        return Ok(record);
    }
    let mut questions = lease::dhcp_or_slaac_request_steps(&record, &kinds, &open_target.inside);
    dhcp::lease_fallback::allow_fallback_in_steps(ctx, &record, &mut questions);
    dhcp::obtain_and_apply_leases(ctx, open_target, &record, &questions, None)
}

/// Removes a record's link from the snapshot, whatever name and MAC it has by now, because the repair deletes it.
/// Returns the addresses that it has.
fn remove_link_from_snapshot(
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<Vec<IpAddr>> {
    let index = find_link_ignoring_name(record, &mut open_target.host, &open_target.inside)?
        .map(|link| link.index);
    let inside = &mut open_target.inside;
    let addresses = index
        .iter()
        .flat_map(|index| inside.addresses_on_link(*index));
    let addresses = addresses.map(|held| held.ip.ip()).collect();
    if let Some(index) = index {
        inside.remove_link_by_index(index);
    }
    if !inside.is_self_managed {
        inside.remove_link(&record.owner.ifname);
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
    let mut found = nic::resolve_recorded_attach_point(ctx, &mut open_target.host, record)?;
    nic::refresh_record_parent_and_mac(pending, &found)?;
    nic::validate_parent_and_load_shim(ctx, &mut open_target.host, &mut found, pending)?;
    if record.vlan.is_some() {
        vlan_filtering::check_can_enable(&mut open_target.host, &found, record.filters)?;
    }
    Ok(found)
}

/// Returns the missing firewall rules, and adds them to the pending record.
fn add_missing_accept_rules_to_draft(
    record: &AttachmentRecord,
    found: &AttachPoint,
    pending: &mut AttachmentRecord,
) -> Result<Vec<BridgeAcceptRule>> {
    let rules = match found {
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

/// The steps that remove what is left of the link. A moved NIC is returned to the host right away.
fn plan_teardown_and_return_nic(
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

/// Recreates a record's link, keeping its addresses.
fn recreate_link(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    all: &[AttachmentRecord],
) -> Result<AttachmentRecord> {
    let lock = ctx.lock_bridge(&record.link)?;
    let mut pending = build_record_for_current_netns(ctx, open_target, record)?;
    // The network may have changed while the container was stopped.
    inherited_settings::merge_network_for_link_rebuild(ctx, &mut pending)?;
    let mut steps = plan_teardown_and_return_nic(ctx, open_target, record, &mut pending)?;
    let found = resolve_and_check_attach_point(ctx, open_target, record, &mut pending)?;
    let same_netns = record.is_in_netns(ctx.boot_id()?, open_target.inside.cookie);
    let mut unheld = Vec::from_iter(pending.addresses.iter().map(|ip| ip.ip()));
    if same_netns {
        // The old link would answer a probe itself, perhaps with another MAC.
        let held = remove_link_from_snapshot(open_target, record)?;
        unheld.retain(|ip| !held.contains(ip));
    }
    neighbour_probe::reject_ips_taken_before_restore(
        ctx,
        &mut open_target.host,
        record,
        &found,
        unheld.into_iter(),
    )?;
    for address in &pending.addresses {
        open_target.inside.check_address_free(
            *address,
            &record.owner.ifname,
            record.same_subnet,
        )?;
    }
    let rules = add_missing_accept_rules_to_draft(record, &found, &mut pending)?;
    // First remove what is left of the link: one end of a broken pair is useless.
    steps.extend(plan_peer_cleanup(open_target, record)?);
    let defaults = default_routes::list_not_displaced_by_other_attachment(&pending, all);
    let inside = &open_target.inside;
    let far = open_target
        .far
        .as_ref()
        .map(OpenVethPeerTarget::as_peer_end);
    let anew = steps::plan_attachment(&pending, &defaults, &found, &rules, inside, far)?;
    steps.extend(anew);
    dhcp::lease_fallback::allow_fallback_in_steps(ctx, record, &mut steps);
    add_displaced_config_to_record(&mut pending, record, same_netns, &steps);
    let reservation = PendingRecordAndNewIps {
        pending: &pending,
        known: Some(record),
        // Lost addresses are reserved again, which fails if another attachment has them by now.
        fresh: ctx.registry()?.find_lost_addresses(&pending)?,
    };
    if !same_netns {
        // The old link would answer for the same MAC and addresses.
        old_netns::delete_stale_link(ctx, record)?;
    }
    let active = transaction::reserve_apply_and_commit_one(
        ctx,
        open_target,
        &steps,
        reservation,
        Some(lock),
    )??;

    let freed = find_freed_addresses(record, &pending);
    if !freed.is_empty() {
        ctx.registry()?.free_addresses(&active, &freed)?;
    }
    Ok(active)
}

/// Frees the name and addresses of a veth pair's far end. Returns the steps that remove its
/// remains.
fn plan_peer_cleanup(
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<Vec<Step>> {
    let Some(far) = &mut open_target.far else {
        return Ok(Vec::new());
    };
    let remains = veth::plan_stale_peer_deletion(record, far);
    if let Some(peer) = &record.peer {
        far.inside.remove_link(&peer.ifname);
        for address in &peer.addresses {
            far.inside
                .check_address_free(*address, &peer.ifname, record.same_subnet)?;
        }
    }
    Ok(remains.into_iter().collect())
}

/// Saves in a recreated link's record what the steps displace. In the same namespace, a detach
/// still restores what was displaced first.
fn add_displaced_config_to_record(
    pending: &mut AttachmentRecord,
    record: &AttachmentRecord,
    same_netns: bool,
    steps: &[Step],
) {
    pending.saved = displaced_config::collect_from_steps(pending, steps);
    if same_netns {
        let now = std::mem::take(&mut pending.saved);
        pending.saved = displaced_config::merge_saved_routes_and_sysctls(&record.saved, now);
    }
    if let (Some(peer), Some(before)) = (&mut pending.peer, &record.peer) {
        let displaced = displaced_config::original_peer_sysctls_from_steps(peer, steps);
        peer.saved = if peer.netns_cookie == before.netns_cookie {
            before.saved.clone()
        } else {
            Vec::new()
        };
        displaced_config::merge_sysctls_keeping_oldest(&mut peer.saved, displaced);
    }
}

/// The pending record for the target's current namespace.
fn build_record_for_current_netns(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let mut pending = record.clone();
    let cookie = open_target.inside.cookie;
    if record.kind.has_host_end() {
        let chosen = names::derive_host_ifname(&record.owner, record.netns_cookie)?;
        if record.host_ifname == Some(chosen) {
            pending.host_ifname = Some(names::derive_host_ifname(&record.owner, cookie)?);
        }
        pending.host_mac = Some(names::derive_host_end_mac(&record.owner, cookie));
    }
    pending.state = RecordState::Pending;
    pending.restoring = true;
    pending.detaching = false;
    pending.boot_id = ctx.boot_id()?.to_owned();
    // An engine's socket does not report the container's directory, so keep the known one.
    if pending.container != open_target.place.container || open_target.place.described_in.is_some()
    {
        pending
            .described_in
            .clone_from(&open_target.place.described_in);
    }
    pending.container.clone_from(&open_target.place.container);
    pending.engine.clone_from(&open_target.place.engine);
    pending.service.clone_from(&open_target.place.service);
    if open_target.place.container.is_some() {
        pending.compose.clone_from(&open_target.place.compose);
    }
    pending.netns_cookie = cookie;
    if let (Some(peer), Some(far)) = (&mut pending.peer, &open_target.far) {
        peer.netns_cookie = far.inside.cookie;
        if peer.container != far.place.container || far.place.described_in.is_some() {
            peer.described_in.clone_from(&far.place.described_in);
        }
        peer.container.clone_from(&far.place.container);
        peer.engine.clone_from(&far.place.engine);
    }
    pending.host_cookie = ctx.host_cookie;
    if !record.is_in_netns(ctx.boot_id()?, cookie) {
        // In the same namespace the link may still exist with its old mark.
        pending.store = Some(ctx.store_id()?);
        // That process has ended. The servers are noted again with the next one.
        pending.dns.take_if(|dns| dns.process.is_some());
        // The listing is of an earlier run, or of another container. The agent writes a new one.
        pending.listing = None;
        health::set_initial_status(ctx, open_target.place, &mut pending);
    }
    Ok(pending)
}
