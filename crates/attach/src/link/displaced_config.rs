//! Default routes and sysctls that attachments displace in their targets. They are saved in the
//! records, passed from one attachment to the next, and restored by the last.

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::{Executor, FailedSteps};
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::{NetnsSide, RouteWithIfName, Step, VethStep, teardown};
use netpipe_registry::link_ends::VethPeerRecord;
use netpipe_registry::record::{
    AttachmentId, AttachmentRecord, LO_DISABLE_IPV6_SYSCTL, SavedRoutesAndSysctls,
};
use netpipe_spec::Sysctl;

/// What the steps displace, for a later detach: deleted routes, and changed namespace-wide sysctls.
pub fn collect_from_steps(record: &AttachmentRecord, steps: &[Step]) -> SavedRoutesAndSysctls {
    let mut saved = SavedRoutesAndSysctls::default();
    for step in steps {
        match step {
            Step::DelRoute(route) => saved.routes.push(route.clone()),
            Step::SetSysctl {
                side: NetnsSide::Target,
                setting,
                before,
            } if !setting.belongs_to_interface(&record.owner.ifname) => {
                saved
                    .sysctls
                    .push(Sysctl::new(setting.key.clone(), before.clone()));
            }
            _ => {}
        }
    }
    saved
}

/// The namespace-wide sysctls that the steps change at the far end.
pub fn original_peer_sysctls_from_steps(peer: &VethPeerRecord, steps: &[Step]) -> Vec<Sysctl> {
    let changed = |step: &Step| match step {
        Step::Veth(VethStep::Far { step, .. }) => match &**step {
            Step::SetSysctl {
                setting, before, ..
            } if !setting.belongs_to_interface(&peer.ifname) => {
                Some(Sysctl::new(setting.key.clone(), before.clone()))
            }
            _ => None,
        },
        _ => None,
    };
    steps.iter().filter_map(changed).collect()
}

/// Merges earlier and new displacements. For a sysctl the oldest value wins, because netpipe found
/// it; for a route the newest, because another program added it after netpipe removed the first.
pub fn merge_saved_routes_and_sysctls(
    before: &SavedRoutesAndSysctls,
    now: SavedRoutesAndSysctls,
) -> SavedRoutesAndSysctls {
    let mut all = before.clone();
    for new in now.routes {
        let same_place = |old: &&mut RouteWithIfName| {
            old.route.destination == new.route.destination && old.route.metric == new.route.metric
        };
        match all.routes.iter_mut().find(same_place) {
            Some(old) => *old = new,
            None => all.routes.push(new),
        }
    }
    merge_sysctls_keeping_oldest(&mut all.sysctls, now.sysctls);
    all
}

/// Adds newly displaced sysctls, keeping the oldest value of each.
pub fn merge_sysctls_keeping_oldest(saved: &mut Vec<Sysctl>, now: Vec<Sysctl>) {
    for new in now {
        if !saved.iter().any(|old| old.key == new.key) {
            saved.push(new);
        }
    }
}

pub fn list_saved_sysctl_keys(record: &AttachmentRecord) -> Vec<String> {
    let saved = record.saved.sysctls.iter();
    saved.map(|setting| setting.key.clone()).collect()
}

/// The sysctls that it changed and that the target's other attachments need too.
pub fn load_shared_sysctl_keys(ctx: &Context, record: &AttachmentRecord) -> Result<Vec<String>> {
    let registry = ctx.registry()?;
    let mut all = registry
        .attachment_list_of_target(&record.owner.target)?
        .records;
    // Other targets' veth pairs that end here need them too.
    let veths = registry.attachments_with_peer_in(&record.owner.target)?;
    all.extend(veths.iter().filter_map(AttachmentRecord::peer_view));
    Ok(find_shared_sysctl_keys(&all, record))
}

/// Like [`load_shared_sysctl_keys`], with the target's attachments supplied by the caller.
pub fn find_shared_sysctl_keys(all: &[AttachmentRecord], record: &AttachmentRecord) -> Vec<String> {
    let others = all.iter().filter(|other| other.owner != record.owner);
    let mut shared = list_saved_sysctl_keys(record);
    shared.retain(|key| {
        others
            .clone()
            .any(|other| other.required_sysctl_value(key).is_some())
    });
    shared
}

/// Whether the attachment displaced something that the target needs back. IPv6 on loopback is not
/// worth blocking a detach for.
pub fn has_routes_or_sysctls_to_restore(record: &AttachmentRecord) -> bool {
    let mut settings = record.saved.sysctls.iter();
    !record.saved.routes.is_empty() || settings.any(|setting| setting.key != LO_DISABLE_IPV6_SYSCTL)
}

/// Restores what an attachment displaced, if the namespace is still the same.
pub fn restore_routes_and_sysctls(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let mut failed = restore_record_routes_and_sysctls(ctx, resolved_target, record)?;
    if let Some(before) = record.record_before_update() {
        failed.extend(restore_record_routes_and_sysctls(
            ctx,
            resolved_target,
            before,
        )?);
    }
    Ok(failed)
}

fn restore_record_routes_and_sysctls(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let has_rules = record.routes.iter().any(|route| route.table.is_some());
    if record.saved == SavedRoutesAndSysctls::default() && !has_rules {
        return Ok(FailedSteps::new());
    }
    let (inside, mut target) =
        NetnsSnapshot::read(&resolved_target.netns, |_| list_saved_sysctl_keys(record))?;
    if !record.is_in_netns(ctx.boot_id()?, inside.cookie) {
        return Ok(FailedSteps::new());
    }
    let steps = teardown::restore_routes_and_sysctls_steps(
        record,
        &load_shared_sysctl_keys(ctx, record)?,
        &inside,
    );
    let mut host = ctx.open_host_netlink()?;
    let target = Some((&resolved_target.netns, &mut target));
    Ok(Executor::new(&mut host, target, &ctx.interrupt).run_steps_best_effort(&steps))
}

/// Passes what this attachment displaced to those that displaced its own default route or sysctl,
/// whose saved state is now obsolete. So attachments can be detached in any order, and the last one
/// restores the original state.
pub fn transfer_to_other_attachments(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    transfer_to_records_of_same_target(ctx, record, &record.owner)?;
    match record.peer_view() {
        Some(far) => transfer_to_records_of_same_target(ctx, &far, &record.owner),
        None => Ok(()),
    }
}

/// Does so in one target. `gone` is the end that the attachment `owner` had there.
fn transfer_to_records_of_same_target(
    ctx: &Context,
    gone: &AttachmentRecord,
    owner: &AttachmentId,
) -> Result<()> {
    let registry = ctx.registry()?;
    let target = &gone.owner.target;
    // An unreadable record inherits nothing, and does not prevent the detach.
    let near = registry
        .attachment_list_of_target(target)?
        .records
        .into_iter();
    let near = near.map(|heir| {
        let saved = compute_inherited_routes_and_sysctls(&heir, gone);
        let after = AttachmentRecord {
            saved,
            ..heir.clone()
        };
        (heir, after)
    });
    let far = registry
        .attachments_with_peer_in(target)?
        .into_iter()
        .filter_map(|heir| {
            let saved = compute_inherited_routes_and_sysctls(&heir.peer_view()?, gone);
            let mut after = heir.clone();
            after.peer.as_mut()?.saved = saved.sysctls;
            Some((heir, after))
        });
    for (heir, after) in near.chain(far) {
        if heir.owner != *owner && after != heir {
            registry.update_attachment(&heir, &after)?;
        }
    }
    Ok(())
}

/// The state that `heir` must restore once `gone` is detached.
pub fn compute_inherited_routes_and_sysctls(
    heir: &AttachmentRecord,
    gone: &AttachmentRecord,
) -> SavedRoutesAndSysctls {
    let mut saved = heir.saved.clone();
    for v4 in [true, false] {
        let of_family = |route: &RouteWithIfName| route.route.destination.is_ipv4() == v4;
        let before = saved.routes.len();
        saved
            .routes
            .retain(|route| !(of_family(route) && route.dev == gone.owner.ifname));
        if saved.routes.len() < before {
            saved.routes.extend(
                gone.saved
                    .routes
                    .iter()
                    .filter(|route| of_family(route))
                    .cloned(),
            );
        }
    }
    for setting in &gone.saved.sysctls {
        if heir.required_sysctl_value(&setting.key).is_some() {
            saved.sysctls.retain(|held| held.key != setting.key);
            saved.sysctls.push(setting.clone());
        }
    }
    saved
}
