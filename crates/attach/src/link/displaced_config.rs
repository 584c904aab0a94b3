//! Remembers what a new interface has overwritten in a container, so that a detach can put it back.
//!
//! An attach may *displace* routes and namespace-wide sysctls, whose originals are *saved* in its
//! record. If a *sibling*, another attachment of the target, displaces them in turn, it *inherits*
//! the saved originals at the first one's detach. That way interfaces can be detached in any order,
//! and the last detach restores the original state.

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::{Executor, FailedSteps};
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::{InterfaceRoute, NetnsSide, Step, VethStep, teardown};
use netpipe_registry::link_ends::VethPeerRecord;
use netpipe_registry::record::{
    AttachmentId, AttachmentRecord, LO_DISABLE_IPV6_SYSCTL, SavedNetnsSettings,
};
use netpipe_spec::Sysctl;

/// Returns what the steps overwrite in the target, for a later detach to restore: deleted routes,
/// and the old values of namespace-wide sysctls.
pub fn collect_settings_overwritten_by_steps(
    record: &AttachmentRecord,
    steps: &[Step],
) -> SavedNetnsSettings {
    let mut saved = SavedNetnsSettings::default();
    for step in steps {
        match step {
            Step::DelRoute(route) => saved.routes.push(route.clone()),
            // A sysctl of the interface itself goes away with the link, and needs no saving.
            Step::SetSysctl { side: NetnsSide::Target, setting, before }
                if !setting.belongs_to_interface(&record.owner.ifname) =>
            {
                saved.sysctls.push(Sysctl::new(setting.key.clone(), before.clone()));
            }
            _ => {}
        }
    }
    saved
}

/// Returns the old values of the namespace-wide sysctls that the steps change in a veth pair's peer
/// target.
pub fn original_peer_sysctls_from_steps(peer: &VethPeerRecord, steps: &[Step]) -> Vec<Sysctl> {
    let mut originals = Vec::new();
    for step in steps {
        let Step::Veth(VethStep::InPeer { step: peer_step, .. }) = step else {
            continue;
        };
        if let Step::SetSysctl { setting, before, .. } = peer_step.as_ref()
            && !setting.belongs_to_interface(&peer.ifname)
        {
            originals.push(Sysctl::new(setting.key.clone(), before.clone()));
        }
    }
    originals
}

/// Merges newly displaced settings into the saved ones.
///
/// For a sysctl the oldest value wins, because it is the original. For a route the newest wins,
/// because another program added it after netpipe removed the earlier route.
pub fn merge_saved_netns_settings(
    saved: &SavedNetnsSettings,
    displaced: SavedNetnsSettings,
) -> SavedNetnsSettings {
    let mut merged = saved.clone();
    for new_route in displaced.routes {
        let has_same_key = |saved_route: &&mut InterfaceRoute| {
            saved_route.route.destination == new_route.route.destination
                && saved_route.route.metric == new_route.route.metric
        };
        match merged.routes.iter_mut().find(has_same_key) {
            Some(saved_route) => *saved_route = new_route,
            None => merged.routes.push(new_route),
        }
    }
    merge_sysctls_keeping_oldest(&mut merged.sysctls, displaced.sysctls);
    merged
}

pub fn merge_sysctls_keeping_oldest(saved: &mut Vec<Sysctl>, displaced: Vec<Sysctl>) {
    for new_sysctl in displaced {
        if !saved.iter().any(|saved_sysctl| saved_sysctl.key == new_sysctl.key) {
            saved.push(new_sysctl);
        }
    }
}

pub fn list_saved_sysctl_keys(record: &AttachmentRecord) -> Vec<String> {
    record.saved.sysctls.iter().map(|setting| setting.key.clone()).collect()
}

/// Returns the keys of the sysctls that this attachment changed and that the target's other
/// attachments also need.
pub fn load_shared_sysctl_keys(ctx: &Context, record: &AttachmentRecord) -> Result<Vec<String>> {
    let registry = ctx.registry()?;
    let mut records = registry.attachment_list_of_target(&record.owner.target)?.records;
    // Include other targets' veth pairs whose peer end is in this target.
    let incoming_veths = registry.attachments_with_peer_in(&record.owner.target)?;
    records
        .extend(incoming_veths.iter().filter_map(AttachmentRecord::attachment_seen_from_veth_peer));
    Ok(find_shared_sysctl_keys(&records, record))
}

/// Returns the keys of the sysctls that `record` changed and that other attachments among `records`
/// also need.
pub fn find_shared_sysctl_keys(
    records: &[AttachmentRecord],
    record: &AttachmentRecord,
) -> Vec<String> {
    let others = records.iter().filter(|other| other.owner != record.owner);
    let mut shared = list_saved_sysctl_keys(record);
    shared.retain(|key| others.clone().any(|other| other.required_sysctl_value(key).is_some()));
    shared
}

/// Returns whether the attachment displaced routes or sysctls that must be restored. `disable_ipv6`
/// on loopback is ignored, because it is not worth blocking a detach for.
pub fn has_routes_or_sysctls_to_restore(record: &AttachmentRecord) -> bool {
    let mut settings = record.saved.sysctls.iter();
    !record.saved.routes.is_empty() || settings.any(|setting| setting.key != LO_DISABLE_IPV6_SYSCTL)
}

/// Restores the routes and sysctls that an attachment displaced, if the target is still in the
/// recorded namespace. Returns the failed steps.
///
/// During an interrupted update, does so for the old record too.
pub fn restore_routes_and_sysctls(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let mut failed = run_restore_steps(ctx, resolved_target, record)?;
    if let Some(before) = record.record_before_update() {
        failed.extend(run_restore_steps(ctx, resolved_target, before)?);
    }
    Ok(failed)
}

fn run_restore_steps(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    // A route in a table of its own comes with a policy rule, which does not go away with the link.
    // So there may be work to do although nothing was saved.
    let has_policy_rules = record.routes.iter().any(|route| route.table.is_some());
    if record.saved == SavedNetnsSettings::default() && !has_policy_rules {
        return Ok(FailedSteps::new());
    }

    let (netns_state, mut target_netlink) =
        NetnsSnapshot::read(&resolved_target.netns, |_| list_saved_sysctl_keys(record))?;
    // A container that has restarted has a new namespace, in which nothing was displaced.
    if !record.is_in_netns(ctx.boot_id()?, netns_state.cookie) {
        return Ok(FailedSteps::new());
    }

    // Sysctls that another attachment of the target also needs are passed separately, so that they
    // keep their current value.
    let steps = teardown::plan_restoring_routes_and_sysctls(
        record,
        &load_shared_sysctl_keys(ctx, record)?,
        &netns_state,
    );
    let mut host = ctx.open_host_netlink()?;
    let target = Some((&resolved_target.netns, &mut target_netlink));
    Ok(Executor::new(&mut host, target, &ctx.interrupt).run_steps_best_effort(&steps))
}

/// Hands this attachment's saved routes and sysctls over to the target's other attachments that
/// have since overridden the same settings.
pub fn hand_saved_settings_to_sibling_links(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<()> {
    hand_saved_settings_to_target_records(ctx, record, &record.owner)?;
    match record.attachment_seen_from_veth_peer() {
        Some(peer_record) => {
            hand_saved_settings_to_target_records(ctx, &peer_record, &record.owner)
        }
        None => Ok(()),
    }
}

/// Hands the saved routes and sysctls of `detached` over to the other attachments of its target.
///
/// `stored_id` is the id under which that attachment is stored. It differs from `detached.owner` if
/// `detached` is the view from a veth pair's peer end.
fn hand_saved_settings_to_target_records(
    ctx: &Context,
    detached: &AttachmentRecord,
    stored_id: &AttachmentId,
) -> Result<()> {
    let registry = ctx.registry()?;
    let target = &detached.owner.target;

    // Plan all updates before writing any. Skip unreadable records, so that they do not prevent the
    // detach.
    let mut updates = Vec::new();
    for sibling in registry.attachment_list_of_target(target)?.records {
        let mut updated = sibling.clone();
        updated.saved = compute_inherited_routes_and_sysctls(&sibling, detached);
        updates.push((sibling, updated));
    }

    // Also update the veth pairs whose peer end is in this target. A peer end saves only sysctls,
    // no routes.
    for sibling in registry.attachments_with_peer_in(target)? {
        let mut updated = sibling.clone();
        if let (Some(peer_record), Some(peer)) =
            (sibling.attachment_seen_from_veth_peer(), &mut updated.peer)
        {
            peer.saved = compute_inherited_routes_and_sysctls(&peer_record, detached).sysctls;
            updates.push((sibling, updated));
        }
    }

    // The lists above include the detached attachment itself.
    for (sibling, updated) in updates {
        if sibling.owner != *stored_id && updated != sibling {
            registry.update_attachment(&sibling, &updated)?;
        }
    }
    Ok(())
}

/// Returns the routes and sysctls that `sibling` must restore once `detached` has been detached.
///
/// For example, `detached` displaced the engine's default route, and `sibling` then displaced that
/// of `detached`. `sibling` must now restore the engine's route.
pub fn compute_inherited_routes_and_sysctls(
    sibling: &AttachmentRecord,
    detached: &AttachmentRecord,
) -> SavedNetnsSettings {
    let mut saved = sibling.saved.clone();
    // `sibling` cannot restore a saved route on the detached link. In each IP family in which it
    // has such a route, give it the detached link's own saved routes instead.
    for is_ipv4 in [true, false] {
        let is_of_family = |route: &InterfaceRoute| route.route.destination.is_ipv4() == is_ipv4;
        let is_on_detached_link =
            |route: &InterfaceRoute| is_of_family(route) && route.dev == detached.owner.ifname;
        if !saved.routes.iter().any(is_on_detached_link) {
            continue;
        }

        saved.routes.retain(|route| !is_on_detached_link(route));
        let inherited = detached.saved.routes.iter().filter(|route| is_of_family(route));
        saved.routes.extend(inherited.cloned());
    }

    // Take over the original value of each sysctl that `sibling` also sets.
    for setting in &detached.saved.sysctls {
        if sibling.required_sysctl_value(&setting.key).is_some() {
            saved.sysctls.retain(|saved_setting| saved_setting.key != setting.key);
            saved.sysctls.push(setting.clone());
        }
    }
    saved
}
