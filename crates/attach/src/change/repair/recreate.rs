//! Recreates an attachment's link from its record, as after its container has restarted. `record`
//! is the attachment as stored, and `pending` is the record that the new link will have.

use std::net::IpAddr;

use crate::change::transaction::{self, AttachmentReservation};
use crate::inspect::{HostSideState, find_link_ignoring_name, find_missing_bridge_accept_rules};
use crate::link::{displaced_config, mtu, names, nic, physical_nic, steps, veth};
use crate::services::health;
use crate::{dhcp, inherited_settings};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::old_netns;
use netpipe_context::targets::open_target::{OpenTarget, OpenVethPeerTarget};
use netpipe_host::address::neighbour_probe;
use netpipe_host::bridge::host_paths::host_vlans;
use netpipe_host::bridge::vlan_filtering;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::link_kind::ovs;
use netpipe_plan::update::find_freed_addresses;
use netpipe_plan::{Step, default_routes, port_security, teardown};
use netpipe_registry::record::{AttachmentRecord, RecordState};
use netpipe_spec::LinkKind;
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_sys::lock::FileLock;

/// Removes the record's link from the target's snapshot, even if its name or MAC has changed,
/// because the repair deletes that link. Returns the link's current addresses.
fn remove_link_from_snapshot(
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<Vec<IpAddr>> {
    let index =
        find_link_ignoring_name(record, &mut open_target.host_netlink, &open_target.netns_state)?
            .map(|link| link.index);
    let netns_state = &mut open_target.netns_state;

    let mut addresses = Vec::new();
    if let Some(index) = index {
        addresses.extend(netns_state.addresses_on_link(index).map(|address| address.ip.ip()));
        netns_state.remove_link_by_index(index);
    }
    // Any other link with the recorded name is dropped from the snapshot too, unless the container
    // manages its own links and may have made that one itself.
    if !netns_state.is_self_managed {
        netns_state.remove_link(&record.owner.ifname);
    }
    Ok(addresses)
}

fn resolve_and_check_attach_point(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    pending: &mut AttachmentRecord,
) -> Result<AttachPoint> {
    let mut attach_point =
        nic::resolve_recorded_attach_point(ctx, &mut open_target.host_netlink, record)?;
    netpipe_host::ownership::save_link_owners_or_reject_if_awaited(ctx, &attach_point)?;
    nic::refresh_record_parent_and_mac(pending, &attach_point)?;
    mtu::choose_for_recreated_link(ctx, &mut open_target.host_netlink, &attach_point, pending)?;
    nic::validate_parent_and_load_shim(
        ctx,
        &mut open_target.host_netlink,
        &mut attach_point,
        pending,
    )?;
    if record.vlan.is_some() {
        vlan_filtering::check_filtering_repair_or_set_ports_down(
            ctx,
            &mut open_target.host_netlink,
            &attach_point,
            record,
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
        AttachPoint::Bridge(bridge) => find_missing_bridge_accept_rules(
            record,
            bridge.name(),
            bridge.bridge_netfilter_call_flags(),
        )?,
        _ => Vec::new(),
    };

    pending.rules.extend(rules.iter().cloned());
    pending.rules.sort();
    pending.rules.dedup();
    Ok(rules)
}

/// Returns the steps that remove the remains of the link. A moved NIC is instead returned to the
/// host immediately.
fn plan_teardown_and_return_moved_nic(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    pending: &mut AttachmentRecord,
) -> Result<Vec<Step>> {
    let mut steps = Vec::from_iter(ovs::plan_deleting_ovs_port(record));
    match record.kind {
        LinkKind::Phys => physical_nic::return_nic_to_host(ctx, open_target, record, pending)?,
        _ => steps.push(teardown::delete_link_step(record)),
    }
    steps.extend(port_security::plan_deleting_port_security_table(record));
    Ok(steps)
}

/// Recreates a record's link. The link keeps its addresses, unless its network has changed.
pub(super) fn recreate_link(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    host_side: &HostSideState,
) -> Result<AttachmentRecord> {
    let bridge_lock = ctx.lock_bridge(&record.link)?;
    let mut pending = build_record_for_current_netns(ctx, open_target, record)?;
    // The network may have changed while the container was stopped.
    inherited_settings::merge_network_for_link_rebuild(ctx, &mut pending)?;
    let mut steps = plan_teardown_and_return_moved_nic(ctx, open_target, record, &mut pending)?;
    let attach_point = resolve_and_check_attach_point(ctx, open_target, record, &mut pending)?;

    // In the same namespace, the old link may still be there with its addresses. Take it out of the
    // snapshot, so that the new link does not conflict with it.
    let is_same_netns = record.is_in_netns(ctx.boot_id()?, open_target.netns_state.cookie);
    let mut old_link_ips = Vec::new();
    if is_same_netns {
        old_link_ips = remove_link_from_snapshot(open_target, record)?;
    } else {
        // A container asks for all its names again at each start.
        pending.withheld_names.clear();
    }
    check_addresses_of_new_link(ctx, open_target, record, &pending, &attach_point, &old_link_ips)?;

    let missing_rules = add_missing_accept_rules_to_pending(record, &attach_point, &mut pending)?;
    // Remove the remains of the veth peer first: one end of a broken pair is useless.
    steps.extend(plan_stale_veth_peer_teardown(open_target, record)?);
    steps.extend(plan_new_link(open_target, &pending, records, &attach_point, &missing_rules)?);
    let netlink = &mut open_target.host_netlink;
    super::port_vlans::add_admin_set_vlans_to_repair_steps(netlink, record, host_side, &mut steps)?;
    host_vlans::insert_host_vlan_steps_before_filtering(ctx, &mut steps)?;
    // If the DHCP server does not answer, the new link may fall back on the recorded leases.
    dhcp::lease_fallback::let_dhcp_steps_reuse_recorded_leases(ctx, record, &mut steps);
    add_displaced_config_to_record(&mut pending, record, is_same_netns, &steps);

    create_new_link_and_activate_record(
        ctx,
        open_target,
        record,
        &pending,
        &steps,
        bridge_lock,
        is_same_netns,
    )
}

/// `records` are all attachments of the target.
fn plan_new_link(
    open_target: &OpenTarget<'_>,
    pending: &AttachmentRecord,
    records: &[AttachmentRecord],
    attach_point: &AttachPoint,
    rules: &[BridgeAcceptRule],
) -> Result<Vec<Step>> {
    let defaults = default_routes::list_not_displaced_by_other_attachment(pending, records);
    let peer_end = open_target.peer.as_ref().map(OpenVethPeerTarget::as_peer_end);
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
fn create_new_link_and_activate_record(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    pending: &AttachmentRecord,
    steps: &[Step],
    lock: FileLock,
    same_netns: bool,
) -> Result<AttachmentRecord> {
    let reservation = AttachmentReservation {
        pending,
        previous: Some(record),
        // Reserve the recorded addresses that the store no longer lists for this attachment. This
        // fails if another attachment has taken one meanwhile.
        new_ips: ctx.registry()?.find_recorded_ips_not_owned_in_store(pending)?,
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
        ctx.registry()?.free_ips_no_longer_in_attachment(&active, &freed)?;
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
        netns_state.reject_address_or_subnet_in_use(
            *address,
            &record.owner.ifname,
            record.same_subnet,
        )?;
    }
    Ok(())
}

/// Removes a veth pair's peer end from the peer's snapshot, and checks that its addresses are free.
/// Returns the steps that delete the remains of that end.
fn plan_stale_veth_peer_teardown(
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
            peer_target.netns_state.reject_address_or_subnet_in_use(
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
    pending.saved = displaced_config::collect_settings_overwritten_by_steps(pending, steps);
    if same_netns {
        let newly_displaced = std::mem::take(&mut pending.saved);
        pending.saved =
            displaced_config::merge_saved_netns_settings(&record.saved, newly_displaced);
    }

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

fn build_record_for_current_netns(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let cookie = open_target.netns_state.cookie;
    let mut pending = record.clone();
    set_host_end_name_and_mac_for_netns(&mut pending, cookie)?;

    // A pending record with `restoring` tells crash recovery that this is a repair, so that an
    // interruption removes the partial link but keeps the attachment.
    pending.state = RecordState::Pending;
    pending.restoring = true;
    pending.detaching = false;
    pending.iproute_edits.has_changed_qdiscs = false;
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
fn set_host_end_name_and_mac_for_netns(record: &mut AttachmentRecord, cookie: u64) -> Result<()> {
    if !record.kind.is_kind_with_veth_end_on_host() {
        return Ok(());
    }

    let old_derived_name = names::derive_host_ifname(&record.owner, record.netns_cookie)?;
    if record.host_ifname == Some(old_derived_name) {
        record.host_ifname = Some(names::derive_host_ifname(&record.owner, cookie)?);
    }
    record.host_mac = Some(names::derive_host_end_mac(&record.owner, cookie));
    Ok(())
}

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
        pending.stateful.clone_from(&target.stateful);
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
    // The store's id is part of the owner mark. Update the id only for a new namespace, because in
    // the old namespace the link may still exist with its old mark.
    pending.store = Some(ctx.store_id()?);
    // Drop the DNS settings that refer to a process of the old namespace, because it has exited.
    // They are recorded again for the container's next process.
    pending.dns.take_if(|dns| dns.process.is_some());
    // Clear the container details that the discovery API shows: they describe an earlier run or
    // another container. The agent writes new ones.
    pending.listing = None;
    health::set_initial_backend_health(ctx, open_target.resolved_target, pending);
    Ok(())
}
