//! The work behind `netpipe detach`: decides which of a container's interfaces are meant, locks
//! them, and has them removed.
//!
//! A detach must work after `docker rm`, so it works from the records. The *lookup*, the `Result`
//! of resolving the target, is passed around as a value until `target_lookup_to_presence` judges
//! it. If the engine does not respond, just what is reachable from the host is removed.
//!
//! Records are stored under the target's *recorded name*, which may differ from what the user
//! typed, and may belong to a new container by now. A veth pair is recorded under one of its
//! targets. For the other it is an *incoming* veth, as opposed to its *own* links, and can be
//! detached there too.
//!
//! Detaching something that is not attached succeeds, so that the command can be repeated, unless
//! the name looks mistyped.

mod batch;
pub mod dry_run;
pub mod select;

pub use batch::detach_from_targets;
pub use netpipe_context::undo::first_error_with_rest_as_hints;

use crate::disconnected::list_eviction_markers_ended_by_detach;
use crate::link::displaced_config::load_shared_sysctl_keys;
use netpipe_base::{Error, ErrorKind, Result, command, file};
use netpipe_context::Context;
use netpipe_context::hints::spelling;
use netpipe_context::locks::TargetLock;
use netpipe_context::messages::with_error_context;
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::{Step, lease, teardown};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{IfName, Target, join_with_commas};
use netpipe_tenants::compose_provider;

#[derive(Debug, Default)]
pub struct DetachOutcome {
    pub removed: Vec<AttachmentRecord>,
    /// The interfaces that are attached to the target, if nothing was removed; empty otherwise.
    pub others: Vec<IfName>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InterfaceSelector {
    Named(IfName),
    /// The target's only interface. It is an error if the target has several.
    Only,
    All,
}

impl InterfaceSelector {
    fn ifname(&self) -> Option<&IfName> {
        match self {
            Self::Named(ifname) => Some(ifname),
            Self::Only | Self::All => None,
        }
    }
}

/// # Errors
/// Fails with a usage error if `InterfaceSelector::Only` finds several interfaces, and with "not
/// found" if nothing is attached and a name looks mistyped. If several of the target's own links
/// fail, one error lists them all.
pub fn detach_interfaces(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<DetachOutcome> {
    let outcome = with_error_context(&format_error_prefix(target), || {
        let selection = select_own_links_and_incoming_veths(ctx, target, selector)?;
        detach_selected_links(ctx, target, selector, selection)
    })?;

    if !outcome.removed.is_empty() {
        delete_leftovers_of_stopped_services(ctx);
    }
    Ok(outcome)
}

fn format_error_prefix(target: &Target) -> String {
    format!("cannot detach `{target}`")
}

/// Deletes the objects of stopped Compose services that only detached targets were still using. No
/// target may be locked.
fn delete_leftovers_of_stopped_services(ctx: &Context) {
    if let Err(error) = compose_provider::delete_all_stopped_service_leftovers(ctx) {
        ctx.warn(format!("{error}; `netpipe gc` tries again"));
    }
}

fn detach_selected_links(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
    selection: SelectedLinks,
) -> Result<DetachOutcome> {
    let mut outcome = DetachOutcome::default();
    if selection.includes_own_links {
        outcome.removed = lock_target_and_detach_links(ctx, target, selector)?;
    }
    // A veth pair with its peer end in this target is detached through its other target, which has
    // the record.
    for owner in selection.incoming_veths {
        let veth_selector = InterfaceSelector::Named(owner.ifname);
        outcome.removed.extend(lock_target_and_detach_links(ctx, &owner.target, &veth_selector)?);
    }

    if outcome.removed.is_empty() {
        reject_mistyped_names(ctx, target, selector)?;
        outcome.others = list_target_ifnames(ctx, target)?;
    }

    delete_eviction_markers_on_detach(ctx, target, selector, &outcome.removed)?;
    Ok(outcome)
}

/// If netpipe itself had disconnected the container, a marker file makes `netpipe status` report
/// that. Deletes the markers of the interfaces that the user now wants detached.
fn delete_eviction_markers_on_detach(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
    removed: &[AttachmentRecord],
) -> Result<()> {
    for marker in list_eviction_markers_ended_by_detach(ctx, target, selector.ifname(), removed) {
        file::remove_if_exists(&marker)?;
    }
    Ok(())
}

/// Returns the interface names of a target's own attachments, and of the peer ends that other
/// targets' veth pairs have in it.
pub fn list_target_ifnames(ctx: &Context, target: &Target) -> Result<Vec<IfName>> {
    let registry = ctx.registry()?;
    let recorded_name = ctx.recorded_target_name(target)?;
    let own_records = registry.attachment_list_of_target(&recorded_name)?.records.into_iter();
    let peer_names =
        registry.veth_peers_in_target(&recorded_name)?.into_iter().map(|(ifname, _)| ifname);
    Ok(own_records.map(|record| record.owner.ifname).chain(peer_names).collect())
}

/// Fails if a detach found nothing because the user mistyped or confused a name.
pub(crate) fn reject_mistyped_names(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<()> {
    // The names of an evicted interface are right, although nothing is attached under them.
    if !list_eviction_markers_ended_by_detach(ctx, target, selector.ifname(), &[]).is_empty() {
        return Ok(());
    }

    reject_target_as_ifname(ctx, target, selector)?;
    spelling::reject_misspelled_target(ctx, target)
}

/// Fails if the interface argument is really the name of another target, as in
/// `netpipe detach web db`.
///
/// The user would otherwise think that both targets were detached.
fn reject_target_as_ifname(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<()> {
    let InterfaceSelector::Named(ifname) = selector else {
        return Ok(());
    };

    let ifname_as_target = match target {
        Target::Netns(_) => Target::Netns(ifname.to_string()),
        _ => Target::Container(ifname.to_string()),
    };
    match ctx.resolve_target(&ifname_as_target, None) {
        Ok(_) => Err(Error::not_found(format!(
            "it has no attached interface `{ifname}`, and `{ifname_as_target}` is a separate target"
        ))
        .with_hint(format!(
            "detach one after the other: {}",
            command!("netpipe detach", target, "; netpipe detach", ifname_as_target)
        ))),
        Err(_) => Ok(()),
    }
}

pub(crate) struct SelectedLinks {
    /// Whether to apply the selector to the attachments that are recorded under the target.
    includes_own_links: bool,
    /// The veth pairs whose peer end is in the target. They are recorded under their other target.
    incoming_veths: Vec<AttachmentId>,
}

pub(crate) fn select_own_links_and_incoming_veths(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<SelectedLinks> {
    let registry = ctx.registry()?;
    let recorded_name = ctx.recorded_target_name(target)?;
    let mut peer_ends = registry.veth_peers_in_target(&recorded_name)?;
    // In the usual case, no veth pair has its peer end in this target, so the selector can only
    // mean the target's own links.
    if peer_ends.is_empty() {
        return Ok(SelectedLinks { includes_own_links: true, incoming_veths: Vec::new() });
    }

    let own_ifnames: Vec<IfName> = registry
        .attachment_list_of_target(&recorded_name)?
        .records
        .into_iter()
        .map(|record| record.owner.ifname)
        .collect();
    let includes_own_links = match selector {
        InterfaceSelector::All => true,
        InterfaceSelector::Named(ifname) => {
            peer_ends.retain(|(peer_ifname, _)| peer_ifname == ifname);
            // The target's own links are skipped if the name belongs only to the peer end of
            // another target's veth pair.
            own_ifnames.contains(ifname) || peer_ends.is_empty()
        }
        InterfaceSelector::Only if own_ifnames.len() + peer_ends.len() > 1 => {
            let peer_ifnames = peer_ends.iter().map(|(peer_ifname, _)| peer_ifname);
            return Err(ambiguous_interface_error(own_ifnames.iter().chain(peer_ifnames)));
        }
        // The only interface is the peer end of another target's veth pair.
        InterfaceSelector::Only => false,
    };

    let incoming_veths = peer_ends.into_iter().map(|(_, owner)| owner).collect();
    Ok(SelectedLinks { includes_own_links, incoming_veths })
}

fn ambiguous_interface_error<'n>(names: impl Iterator<Item = &'n IfName>) -> Error {
    let names = join_with_commas(names);
    Error::usage(format!("it has several interfaces: {names}"))
        .with_hint("specify one, or pass --all")
}

fn lock_target_and_peers(
    ctx: &Context,
    recorded_name: &Target,
    selector: &InterfaceSelector,
) -> Result<Vec<TargetLock>> {
    let registry = ctx.registry()?;
    let mut targets = vec![recorded_name.clone()];
    for record in registry.attachment_list_of_target(recorded_name)?.records {
        let is_selected = match selector {
            InterfaceSelector::Named(ifname) => record.owner.ifname == *ifname,
            InterfaceSelector::Only | InterfaceSelector::All => true,
        };
        if is_selected && let Some(peer) = record.peer {
            targets.push(peer.target);
        }
    }
    ctx.lock_targets(&targets)
}

/// Detaches the selected links that are recorded under `target`, and returns their records.
fn lock_target_and_detach_links(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<Vec<AttachmentRecord>> {
    let mut locked = look_up_and_lock_detach_target(ctx, target, selector)?;
    if let Ok(resolved_target) = &locked.lookup
        && !resolved_target.still_has_same_netns()
    {
        // The target restarted or was removed while this process waited for the lock, so release the
        // locks and resolve it again.
        locked.locks.clear();
        locked = look_up_and_lock_detach_target(ctx, target, selector)?;
    }

    let LockedLookup { lookup, recorded_name, locks: _locks } = locked;
    let (lookup, records) =
        load_and_check_records_to_detach(ctx, lookup, &recorded_name, selector)?;
    let Some(presence) = target_lookup_to_presence(&lookup, &records) else {
        return lookup.map(|_| Vec::new());
    };
    batch::remove_attachments(ctx, presence, records)
}

struct LockedLookup {
    locks: Vec<TargetLock>,
    lookup: Result<ResolvedTarget>,
    recorded_name: Target,
}

/// Looks the target up without waiting for it, and locks it under its recorded name, even if the
/// lookup has failed.
fn look_up_and_lock_detach_target(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<LockedLookup> {
    let lookup = ctx.resolve_target(target, None);
    let recorded_name = recorded_target_name(ctx, target, &lookup)?;
    let locks = lock_target_and_peers(ctx, &recorded_name, selector)?;
    Ok(LockedLookup { locks, lookup, recorded_name })
}

/// Loads the selected records and checks that they may be detached.
///
/// Also returns `lookup`, corrected for the container that the records were made for. That
/// container may have been renamed, or may have lost its name to a new one.
pub fn load_and_check_records_to_detach(
    ctx: &Context,
    lookup: Result<ResolvedTarget>,
    recorded_name: &Target,
    selector: &InterfaceSelector,
) -> Result<(Result<ResolvedTarget>, Vec<AttachmentRecord>)> {
    let records = load_detachable_records(ctx, recorded_name, selector)?;

    // Records of a process or namespace have no container id by which the lookup could be
    // corrected.
    let Some(record) = records.iter().find(|record| record.container.is_some()) else {
        return Ok((lookup, records));
    };
    let corrected_lookup = match &lookup {
        // The name now belongs to another container.
        Ok(resolved_target) if resolved_target.container != record.container => {
            // If the recorded container lives on under another name, fail. Otherwise treat it as
            // gone, so that the new container is not touched.
            target_state::reject_if_container_exists(ctx, record)?;
            Err(Error::not_found("its container no longer exists"))
        }
        // The name belongs to no container, or is an id prefix that matches several.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Usage) => {
            resolve_target_by_recorded_id(ctx, record, lookup)
        }
        _ => lookup,
    };
    Ok((corrected_lookup, records))
}

fn load_detachable_records(
    ctx: &Context,
    recorded_name: &Target,
    selector: &InterfaceSelector,
) -> Result<Vec<AttachmentRecord>> {
    let records = load_selected_interface_records(ctx, recorded_name, selector)?;
    for record in &records {
        target_state::reject_other_host_netns(ctx, record)?;
        ctx.origin.reject_engine_managed_link(record)?;
    }
    Ok(records)
}

/// Converts the result of a target lookup to a `TargetPresence`. Returns `None` if the lookup's
/// error is fatal.
pub fn target_lookup_to_presence<'p>(
    lookup: &'p Result<ResolvedTarget>,
    records: &[AttachmentRecord],
) -> Option<TargetPresence<'p>> {
    let error = match lookup {
        Ok(resolved_target) => return Some(TargetPresence::Here(resolved_target)),
        Err(error) => error,
    };
    match error.kind() {
        ErrorKind::Unreachable => Some(TargetPresence::Unknown),
        ErrorKind::NotFound | ErrorKind::Failed => Some(TargetPresence::Gone),
        // The name no longer resolves to a valid target, so the recorded target no longer exists.
        ErrorKind::Usage if !records.is_empty() => Some(TargetPresence::Gone),
        _ => None,
    }
}

/// Resolves the record's target by its container id. Returns `failed_lookup` if that container is not
/// running.
fn resolve_target_by_recorded_id(
    ctx: &Context,
    record: &AttachmentRecord,
    failed_lookup: Result<ResolvedTarget>,
) -> Result<ResolvedTarget> {
    match target_state::query_for_record(ctx, record) {
        Ok(TargetState::Here(resolved_target) | TargetState::Renewed(resolved_target)) => {
            Ok(*resolved_target)
        }
        Ok(TargetState::Recreated(_) | TargetState::Stopped | TargetState::Gone(_)) => {
            failed_lookup
        }
        // The container's state is unknown, so report it as unreachable instead of gone.
        Err(error) => Err(Error::unreachable(error.to_string())),
    }
}

/// Returns the name under which a target is recorded, whether or not the target exists.
pub fn recorded_target_name(
    ctx: &Context,
    target: &Target,
    lookup: &Result<ResolvedTarget>,
) -> Result<Target> {
    match lookup {
        Ok(resolved_target) => ctx.find_name_target_is_recorded_under(resolved_target),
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
        // Read only this interface's record, so that an unreadable record of another interface does
        // not matter.
        let record = registry.attachment(&ctx.attachment_id(target, ifname))?;
        return Ok(record.into_iter().collect());
    }

    let records = registry.attachments_of_target(target)?;
    if *selector == InterfaceSelector::Only && records.len() > 1 {
        return Err(ambiguous_interface_error(records.iter().map(|record| &record.owner.ifname)));
    }
    Ok(records)
}

/// Plans the steps that release an attachment's leases, delete its link, and restore the routes and
/// sysctls that it replaced. `netns_state` is the state of its target.
pub fn plan_teardown(
    ctx: &Context,
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let mut steps =
        lease::plan_lease_release_and_ip_removal(record, &record.leasing.requested_kinds);
    steps.extend(teardown::plan_removing_attachment_link(record)?);
    let shared_sysctl_keys = load_shared_sysctl_keys(ctx, record)?;
    steps.extend(teardown::plan_restoring_routes_and_sysctls(
        record,
        &shared_sysctl_keys,
        netns_state,
    ));
    Ok(steps)
}
