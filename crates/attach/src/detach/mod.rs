//! Detaching: removes links, rules, addresses and records, and restores displaced routes.

pub mod dry_run;
pub mod select;

pub use netpipe_context::undo::first_error_with_rest_as_hints;

use crate::change::remove;
use crate::link::displaced_config::load_shared_sysctl_keys;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::hints::spelling;
use netpipe_context::locks::TargetLock;
use netpipe_context::messages::with_error_context;
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_context::undo::first_failed_step_error;
use netpipe_exec::Executor;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::{Step, lease, teardown};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{IfName, Target, join_with_commas};
use netpipe_sys::link;
use netpipe_tenants::compose_provider;

#[derive(Debug, Default)]
pub struct DetachOutcome {
    pub removed: Vec<AttachmentRecord>,
    /// If the named interface is not attached, those that are.
    pub others: Vec<IfName>,
}

/// Which of a target's interfaces to detach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InterfaceSelector {
    Named(IfName),
    /// The only one; an error if there are several.
    Only,
    All,
}

/// Detaches one or all interfaces of a target. A missing interface is success. It works from the
/// records, so the target may be gone.
///
/// # Errors
/// A usage error if `Only` finds several; otherwise one error that lists every failure.
pub fn detach_interfaces(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<DetachOutcome> {
    let outcome = with_error_context(&format!("cannot detach `{target}`"), || {
        let (own, veths) = select_own_links_and_incoming_veths(ctx, target, selector)?;
        let mut outcome = DetachOutcome::default();
        if own {
            outcome.removed = lock_target_and_detach_links(ctx, target, selector)?;
        }
        // A veth pair is detached by its near end, under the locks of both targets.
        for owner in veths {
            let near = lock_target_and_detach_links(
                ctx,
                &owner.target,
                &InterfaceSelector::Named(owner.ifname),
            )?;
            outcome.removed.extend(near);
        }
        crate::disconnected::delete_eviction_markers(ctx, target)?;
        if outcome.removed.is_empty() {
            reject_mistyped_names(ctx, target, selector)?;
            outcome.others = list_target_ifnames(ctx, target)?;
        }
        Ok(outcome)
    })?;
    // With the locks released, remove objects of stopped Compose services that it was the last to
    // use.
    if !outcome.removed.is_empty()
        && let Err(error) = compose_provider::delete_all_stopped_service_leftovers(ctx)
    {
        ctx.warn(format!("{error}; `netpipe gc` tries again"));
    }
    Ok(outcome)
}

/// A target's interfaces: its own attachments, and the far ends of other targets' veth pairs.
pub fn list_target_ifnames(ctx: &Context, target: &Target) -> Result<Vec<IfName>> {
    let registry = ctx.registry()?;
    let name = ctx.recorded_target_name(target)?;
    let own = registry
        .attachment_list_of_target(&name)?
        .records
        .into_iter();
    let far = registry
        .veth_peers_in_target(&name)?
        .into_iter()
        .map(|(end, _)| end);
    Ok(own.map(|record| record.owner.ifname).chain(far).collect())
}

/// Refuses a detach that found nothing because a name was mistaken.
pub(crate) fn reject_mistyped_names(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<()> {
    reject_target_as_ifname(ctx, target, selector)?;
    spelling::reject_misspelled_target(ctx, target)
}

/// Refuses the name of another target instead of an interface's name: the user would think that
/// both were detached.
fn reject_target_as_ifname(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<()> {
    let InterfaceSelector::Named(ifname) = selector else {
        return Ok(());
    };
    let other = match target {
        Target::Netns(_) => Target::Netns(ifname.to_string()),
        _ => Target::Container(ifname.to_string()),
    };
    match ctx.resolve_target(&other, None) {
        Ok(_) => Err(Error::not_found(format!(
            "netpipe attached no interface `{ifname}` to it, and `{other}` is a target of its own"
        ))
        .with_hint(format!(
            "detach one after the other: netpipe detach {target}; netpipe detach {other}"
        ))),
        Err(_) => Ok(()),
    }
}

/// Whether the target's own attachments are selected, and the owners of the veth pairs that are
/// selected by their far end in it.
pub(crate) fn select_own_links_and_incoming_veths(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<(bool, Vec<AttachmentId>)> {
    let registry = ctx.registry()?;
    let name = ctx.recorded_target_name(target)?;
    let mut veths = registry.veth_peers_in_target(&name)?;
    if veths.is_empty() {
        return Ok((true, Vec::new()));
    }
    let own = registry
        .attachment_list_of_target(&name)?
        .records
        .into_iter();
    let own: Vec<IfName> = own.map(|record| record.owner.ifname).collect();
    match selector {
        InterfaceSelector::All => {}
        InterfaceSelector::Named(ifname) => veths.retain(|(end, _)| end == ifname),
        InterfaceSelector::Only if own.len() + veths.len() > 1 => {
            let ends = veths.iter().map(|(end, _)| end);
            return Err(ambiguous_interface_error(own.iter().chain(ends)));
        }
        InterfaceSelector::Only => {}
    }
    let owners: Vec<AttachmentId> = veths.into_iter().map(|(_, owner)| owner).collect();
    let is_own = match selector {
        InterfaceSelector::Named(ifname) => own.contains(ifname) || owners.is_empty(),
        InterfaceSelector::Only => owners.is_empty(),
        InterfaceSelector::All => true,
    };
    Ok((is_own, owners))
}

fn ambiguous_interface_error<'n>(names: impl Iterator<Item = &'n IfName>) -> Error {
    let names = join_with_commas(names);
    Error::usage(format!("it has several interfaces: {names}"))
        .with_hint("specify one, or pass --all")
}

/// Locks a target and the far ends of its selected veth pairs.
fn lock_target_and_peers(
    ctx: &Context,
    name: &Target,
    selector: &InterfaceSelector,
) -> Result<Vec<TargetLock>> {
    let registry = ctx.registry()?;
    let mut targets = vec![name.clone()];
    for record in registry.attachment_list_of_target(name)?.records {
        let meant = match selector {
            InterfaceSelector::Named(ifname) => record.owner.ifname == *ifname,
            InterfaceSelector::Only | InterfaceSelector::All => true,
        };
        targets.extend(record.peer.filter(|_| meant).map(|peer| peer.target));
    }
    ctx.lock_targets(&targets)
}

fn lock_target_and_detach_links(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<Vec<AttachmentRecord>> {
    let mut found = ctx.resolve_target(target, None);
    let mut name = recorded_target_name(ctx, target, &found)?;
    let mut lock = lock_target_and_peers(ctx, &name, selector)?;
    if found
        .as_ref()
        .is_ok_and(|place| !place.still_has_same_netns())
    {
        // The target restarted or vanished while we waited for the lock.
        drop(lock);
        found = ctx.resolve_target(target, None);
        name = recorded_target_name(ctx, target, &found)?;
        lock = lock_target_and_peers(ctx, &name, selector)?;
    }
    let _lock = lock;
    let (found, records) = load_and_check_records_to_detach(ctx, found, &name, selector)?;
    match target_lookup_to_presence(&found, &records) {
        Some(presence) => remove_attachments(ctx, presence, records),
        None => found.map(|_| Vec::new()),
    }
}

/// The selected records, and the target that they belong to.
pub fn load_and_check_records_to_detach(
    ctx: &Context,
    found: Result<ResolvedTarget>,
    name: &Target,
    selector: &InterfaceSelector,
) -> Result<(Result<ResolvedTarget>, Vec<AttachmentRecord>)> {
    let records = load_selected_interface_records(ctx, name, selector)?;
    for record in &records {
        target_state::reject_other_host_netns(ctx, record)?;
        ctx.origin.reject_engine_managed_link(record)?;
    }
    Ok((
        resolve_target_by_recorded_id(ctx, found, &records)?,
        records,
    ))
}

/// A target's presence, from the result of its look-up; none if the error is fatal.
pub fn target_lookup_to_presence<'p>(
    found: &'p Result<ResolvedTarget>,
    records: &[AttachmentRecord],
) -> Option<TargetPresence<'p>> {
    match found {
        Ok(place) => Some(TargetPresence::Here(place)),
        Err(error) if error.kind() == ErrorKind::Unreachable => Some(TargetPresence::Unknown),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Failed) => {
            Some(TargetPresence::Gone)
        }
        // The name no longer resolves to a valid target, so the recorded one is gone.
        Err(error) if error.kind() == ErrorKind::Usage && !records.is_empty() => {
            Some(TargetPresence::Gone)
        }
        Err(_) => None,
    }
}

/// Resolves the target by its recorded container id. The name may now belong to another container
/// or to none, and an id prefix may match several.
fn resolve_target_by_recorded_id(
    ctx: &Context,
    found: Result<ResolvedTarget>,
    records: &[AttachmentRecord],
) -> Result<Result<ResolvedTarget>> {
    let Some(record) = records.iter().find(|record| record.container.is_some()) else {
        return Ok(found);
    };
    match &found {
        Ok(place) if place.container != record.container => {
            target_state::reject_if_container_exists(ctx, record)?;
            Ok(Err(Error::not_found("its container no longer exists")))
        }
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Usage) => {
            match target_state::query_for_record(ctx, record) {
                Ok(TargetState::Here(place) | TargetState::Renewed(place)) => Ok(Ok(*place)),
                Ok(TargetState::Recreated(_) | TargetState::Stopped | TargetState::Gone(_)) => {
                    Ok(found)
                }
                // An engine that is not the container's cannot prove it gone.
                Err(error) => Ok(Err(Error::unreachable(error.to_string()))),
            }
        }
        _ => Ok(found),
    }
}

/// The name under which a target is recorded, whether it exists or not.
pub fn recorded_target_name(
    ctx: &Context,
    target: &Target,
    found: &Result<ResolvedTarget>,
) -> Result<Target> {
    match found {
        Ok(place) => ctx.recorded_name_of_resolved(place),
        Err(_) => ctx.recorded_target_name(target),
    }
}

fn load_selected_interface_records(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    if let InterfaceSelector::Named(ifname) = selector {
        // Read only this record, so that a broken one of another interface does not matter.
        let named = registry.attachment(&ctx.attachment_id(target, ifname))?;
        return Ok(named.into_iter().collect());
    }
    let records = registry.attachments_of_target(target)?;
    match selector {
        InterfaceSelector::Only if records.len() > 1 => Err(ambiguous_interface_error(
            records.iter().map(|record| &record.owner.ifname),
        )),
        InterfaceSelector::Named(_) | InterfaceSelector::Only | InterfaceSelector::All => {
            Ok(records)
        }
    }
}

/// The steps that remove an attachment from a target in this state.
pub fn plan_teardown(
    ctx: &Context,
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let mut steps = lease::release_and_delete_address_steps(record, &record.leasing.asks);
    steps.extend(teardown::detach_link_steps(record)?);
    let shared = load_shared_sysctl_keys(ctx, record)?;
    steps.extend(teardown::restore_routes_and_sysctls_steps(
        record,
        &shared,
        netns_state,
    ));
    Ok(steps)
}

/// Detaches these attachments of one target, whose lock the caller holds.
fn remove_attachments(
    ctx: &Context,
    presence: TargetPresence<'_>,
    records: Vec<AttachmentRecord>,
) -> Result<Vec<AttachmentRecord>> {
    let mut errors: Vec<Error> = Vec::new();
    // The last check for a signal: once the records are marked, the detach runs to its end.
    ctx.interrupt.fail_if_interrupted()?;
    let records = if records.len() > 1 {
        let owners: Vec<_> = records.iter().map(|record| &record.owner).collect();
        let marked = ctx.registry()?.mark_detaching(&owners)?;
        errors.extend(delete_links_in_batch(ctx, &marked).err());
        marked
    } else {
        records
    };
    let mut removed = Vec::new();
    for record in records {
        match remove::remove_attachment(ctx, presence, &record) {
            Ok(()) => removed.push(record),
            Err(error) => {
                let owner = &record.owner;
                errors.push(error.with_prefix(&format!("`{}` is not detached", owner.ifname)));
            }
        }
    }
    if errors.is_empty() {
        Ok(removed)
    } else {
        Err(first_error_with_rest_as_hints(errors))
    }
}

/// Deletes the links of many attachments together, which pays the kernel's wait of some 20 ms once
/// instead of for each link.
fn delete_links_in_batch(ctx: &Context, records: &[AttachmentRecord]) -> Result<()> {
    let mut netlink = ctx.open_host_netlink()?;
    let mut names = Vec::new();
    // A link must release its leases before it is deleted.
    for record in records.iter().filter(|it| it.leasing.leases.is_empty()) {
        // Links without a host end are deleted one by one.
        let Ok((name, mac)) = record.host_end() else {
            continue;
        };
        let found = link::find(&mut netlink, name.as_str());
        let mark = record.owner_mark();
        let ours = matches!(&found, Ok(Some(link)) if link.matches_mac_or_owner_mark(Some(mac), Some(&mark)));
        if ours {
            names.push(name.clone());
        }
    }
    if names.is_empty() {
        return Ok(());
    }
    let steps = [Step::DelLinks { names }];
    first_failed_step_error(
        Executor::new(&mut netlink, None, &ctx.interrupt).run_steps_best_effort(&steps),
    )
}
