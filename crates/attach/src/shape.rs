//! The work behind `netpipe shape`, which shapes the outgoing traffic of an interface that netpipe
//! gave to a container, for example by limiting its rate.
//!
//! The wanted shaping is kept in the record, so that a repair can set it up again. A qdisc that
//! another program has installed is not replaced. Each end of a veth pair between two targets is
//! shaped separately: the record's own by `record.shape`, and the other by `record.peer`.

use std::mem::replace;

use crate::change::recover;
use crate::inspect::drift::Drift;
use crate::{check, inspect};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::Context;
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_context::targets::open_target::{OpenTarget, OpenVethPeerTarget};
use netpipe_context::targets::target_state::{self, LockedAttachment};
use netpipe_context::undo::keep_or_roll_back_steps;
use netpipe_exec::fault_injection;
use netpipe_exec::shaping::foreign_qdisc_error;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::Step;
use netpipe_plan::shaping::{build_qdisc_change_step, desired_qdiscs, find_qdisc_mismatch};
use netpipe_plan::step::veth_step;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::guard::{Guard, GuardSetter};
use netpipe_spec::{IfName, Target, TrafficShape};
use netpipe_sys::link::Link;
use netpipe_sys::qdisc::RootQdiscOwnership;

/// An attachment's record, and the interface in it that is meant. A veth pair between two targets
/// has one record for both of its ends.
#[derive(Debug, Clone)]
struct AttachmentEnd {
    record: AttachmentRecord,
    /// Whether this is the peer end of a veth pair, instead of the end in the record's own target.
    is_peer: bool,
}

impl AttachmentEnd {
    /// Returns a copy of the record. For the peer end of a veth pair, the copy has the two ends
    /// swapped.
    fn to_record(&self) -> Result<AttachmentRecord> {
        let view = if self.is_peer {
            self.record.attachment_seen_from_veth_peer()
        } else {
            Some(self.record.clone())
        };
        view.ok_or_else(|| Error::failed("its record has no veth peer"))
    }

    /// Returns a copy in which `setter` has given this end `shape`.
    fn with_traffic_shaping(&self, shape: Option<TrafficShape>, setter: &GuardSetter) -> Self {
        let mut end = self.clone();
        let (guard, old_shape) = match &mut end.record.peer {
            Some(peer) if self.is_peer => (Guard::PeerLimit, replace(&mut peer.shape, shape)),
            _ => {
                end.record.iproute_edits.has_changed_qdiscs = false;
                (Guard::Limit, replace(&mut end.record.shape, shape))
            }
        };

        let setters = &mut end.record.guard_setters;
        match shape {
            Some(_) => setters.record_who_set_guard(guard, setter, shape != old_shape),
            None => setters.forget(guard),
        }
        end
    }
}

#[derive(Debug)]
pub struct ShapingOutcome {
    /// The new record, as seen from the end that was shaped.
    pub record: AttachmentRecord,
    /// Whether the record or the kernel changed.
    pub changed: bool,
}

struct PlannedChange {
    before: AttachmentEnd,
    after: AttachmentEnd,
    steps: Vec<Step>,
}

/// Shapes an attachment's outgoing traffic, or clears the shaping if `shape` is `None`.
pub fn set_or_clear_shaping(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    shape: Option<TrafficShape>,
) -> Result<ShapingOutcome> {
    with_error_context(&format_error_context(target, ifname), || {
        lock_attachment_and_set_shaping(ctx, target, ifname, shape)
    })
}

fn lock_attachment_and_set_shaping(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    shape: Option<TrafficShape>,
) -> Result<ShapingOutcome> {
    // Find the record first, to know what to lock.
    let unlocked_end = find_attachment_or_veth_peer(ctx, target, ifname)?;
    let Some(LockedAttachment { record, locks: _locks, target_state }) =
        target_state::query_and_lock_attachment(ctx, &unlocked_end.record)?
    else {
        return Err(Error::not_found("it was detached in the meantime"));
    };
    let resolved_target = target_state.into_resolved_or_error(&record.owner.target)?;

    // Use the record that was read under the locks, but keep the end that was found before.
    let end = AttachmentEnd { record, is_peer: unlocked_end.is_peer };
    let end = recover_interrupted_attach_or_detach(ctx, &resolved_target, end)?;
    let mut open_target = open_both_ends(ctx, &resolved_target, &end.record)?;
    let change = plan_qdisc_change(ctx, &open_target, end, shape)?;
    write_record_and_set_qdiscs(ctx, &mut open_target, change)
}

fn format_error_context(target: &Target, ifname: &IfName) -> String {
    format!("cannot shape `{ifname}` of `{target}`")
}

/// Returns the steps that [`set_or_clear_shaping`] would run, as shell commands. Nothing is
/// changed.
pub fn dry_run_shaping(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    shape: Option<TrafficShape>,
) -> Result<Vec<String>> {
    with_error_context(&format_error_context(target, ifname), || {
        let end = find_attachment_or_veth_peer(ctx, target, ifname)?;
        let target_state = target_state::query_for_record(ctx, &end.record)?;
        let resolved_target = target_state.into_resolved_or_error(&end.record.owner.target)?;
        let open_target = open_both_ends(ctx, &resolved_target, &end.record)?;
        let change = plan_qdisc_change(ctx, &open_target, end, shape)?;
        drop(open_target);

        Ok(steps_to_shell_commands(&change.steps, &resolved_target.build_nsenter_command_prefix()))
    })
}

fn find_attachment_or_veth_peer(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
) -> Result<AttachmentEnd> {
    let registry = ctx.registry()?;
    let recorded_target = ctx.recorded_target_name(target)?;
    if let Some(record) = registry.attachment(&ctx.attachment_id(&recorded_target, ifname))? {
        return Ok(AttachmentEnd { record, is_peer: false });
    }

    let has_peer_ifname = |record: &AttachmentRecord| {
        let peer = record.peer.as_ref();
        peer.is_some_and(|peer| peer.ifname == *ifname)
    };
    let veths = registry.attachments_with_peer_in(&recorded_target)?;
    if let Some(record) = veths.into_iter().find(has_peer_ifname) {
        return Ok(AttachmentEnd { record, is_peer: true });
    }

    let message = format!("`{target}` has no netpipe attachment `{ifname}`");
    Err(Error::not_found(message).with_hint(format!(
        "`netpipe list` shows all attachments; to shape another link: {}",
        command!("netpipe tc", target, "qdisc add dev", ifname, "…")
    )))
}

fn recover_interrupted_attach_or_detach(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    end: AttachmentEnd,
) -> Result<AttachmentEnd> {
    if !end.record.is_unfinished() {
        return Ok(end);
    }
    match recover::complete_or_roll_back(ctx, Some(resolved_target), &end.record)?
        .into_remaining_record()
    {
        Some(record) => Ok(AttachmentEnd { record, ..end }),
        None => Err(Error::not_found(
            "the command that created or removed it did not finish, and now it no longer exists",
        )),
    }
}

fn missing_link_error(AttachmentId { target, ifname, .. }: &AttachmentId) -> Error {
    Error::failed(format!("`{ifname}` is missing in the target"))
        .with_hint(format!("repair it: {}", command!("netpipe check", target, "--repair")))
}

fn open_both_ends<'p>(
    ctx: &Context,
    resolved_target: &'p ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<OpenTarget<'p>> {
    let mut open_target = OpenTarget::open_for_record(ctx, resolved_target, record)?;
    open_target.peer = OpenVethPeerTarget::open_for_record(ctx, record)?;
    Ok(open_target)
}

/// Returns the link of one end of an attachment. Fails if the namespace or the link was replaced.
fn require_interface_of_attachment_end<'s>(
    ctx: &Context,
    end_record: &AttachmentRecord,
    netns_state: &'s NetnsSnapshot,
) -> Result<&'s Link> {
    let is_same_netns = end_record.is_in_netns(ctx.boot_id()?, netns_state.cookie);
    match netns_state.link(&end_record.owner.ifname) {
        Some(link) if is_same_netns && inspect::is_attachment_link(end_record, link) => Ok(link),
        _ => Err(missing_link_error(&end_record.owner)),
    }
}

/// Plans the step that gives the end `before` the qdiscs for `shape`. Plans no step if the link
/// already has them.
fn plan_qdisc_change(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    before: AttachmentEnd,
    shape: Option<TrafficShape>,
) -> Result<PlannedChange> {
    let after = before.with_traffic_shaping(shape, &ctx.origin.guard_setter());
    let end_record = after.to_record()?;
    let desired = desired_qdiscs(&end_record)?;

    // `peer` is set only if the end that is being shaped is in the peer target.
    let peer = if before.is_peer { open_target.peer.as_ref() } else { None };
    let netns_state = peer.map_or(&open_target.netns_state, |peer| &peer.netns_state);
    let link = require_interface_of_attachment_end(ctx, &end_record, netns_state)?;
    let ifname = &end_record.owner.ifname;

    // Refuse to replace a root qdisc that another program has installed. Clearing the shaping
    // installs no qdisc, so that is still allowed.
    let root = netns_state.classify_root_qdisc_owner(link.index);
    if matches!(root, RootQdiscOwnership::Foreign(..)) && !desired.is_empty() {
        return Err(foreign_qdisc_error(ifname, &root));
    }

    let mut steps = Vec::new();
    if !desired.matches_within_rounding(&root.netpipe_shaping()) {
        let step = build_qdisc_change_step(ifname, desired, root.netpipe_shaping());
        steps.push(match peer {
            Some(peer) => veth_step::wrap_step_for_peer_netns(&peer.exec_prefix, step),
            None => step,
        });
    }
    Ok(PlannedChange { before, after, steps })
}

/// Writes the record, then runs the steps. After a crash in between, the qdiscs differ from the
/// record until the command is repeated or a repair runs.
fn write_record_and_set_qdiscs(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    change: PlannedChange,
) -> Result<ShapingOutcome> {
    let PlannedChange { before, after, steps } = change;
    let registry = ctx.registry()?;
    let record_changed = after.record != before.record;
    if record_changed {
        ctx.interrupt.fail_if_interrupted()?;
        registry.update_attachment(&before.record, &after.record)?;
    }

    let mut executor = open_target.executor(ctx);
    let outcome =
        fault_injection::inject_if_due("the record").and_then(|()| executor.run_steps(&steps));
    keep_or_roll_back_steps(executor, outcome, || {
        if record_changed {
            registry.update_attachment(&after.record, &before.record)
        } else {
            Ok(())
        }
    })?;

    let record = after.to_record()?;
    let changed = !steps.is_empty()
        || record.shape != before.to_record()?.shape
        || after.record.iproute_edits != before.record.iproute_edits;
    Ok(ShapingOutcome { record, changed })
}

/// Returns one record per interface: `records`, and for each veth pair between two targets also a
/// copy with the two ends swapped.
fn list_records_with_veth_peer_views(records: Vec<AttachmentRecord>) -> Vec<AttachmentRecord> {
    let mut ends = Vec::new();
    for record in records {
        ends.extend(record.attachment_seen_from_veth_peer());
        ends.push(record);
    }
    ends
}

/// Returns the interface name of a target's only attachment. Fails if the target has no attachment
/// or several.
pub fn require_only_ifname_of_target(ctx: &Context, target: &Target) -> Result<IfName> {
    let list = check::load_attachments_to_check(ctx, Some(target))?;
    let recorded_target = ctx.recorded_target_name(target)?;
    // A veth pair yields two ends, and one of them may be in another target.
    let ifnames: Vec<_> = list_records_with_veth_peer_views(list.records)
        .into_iter()
        .filter(|end| end.owner.target == recorded_target)
        .map(|end| end.owner.ifname)
        .collect();

    match &ifnames[..] {
        [sole_ifname] => Ok(sole_ifname.clone()),
        [] => Err(Error::not_found(format!("`{target}` has no attachment"))
            .with_hint("`netpipe list` shows those that can be shaped")),
        ifnames @ [first, ..] => {
            let message = format!(
                "`{target}` has several interfaces: {}",
                netpipe_spec::join_with_commas(ifnames)
            );
            Err(Error::usage(message).with_hint(format!(
                "specify one: {}",
                command!("netpipe shape", target, first, "…")
            )))
        }
    }
}

/// Returns the shaped interfaces of this host's attachments, or of one target's attachments.
///
/// A shaped veth peer is returned as a record seen from the peer's side. Warns about unreadable
/// records.
pub fn list_shaped_interfaces(
    ctx: &Context,
    target: Option<&Target>,
) -> Result<Vec<AttachmentRecord>> {
    let list = check::load_attachments_to_check(ctx, target)?;
    let recorded_target = target.map(|target| ctx.recorded_target_name(target)).transpose()?;
    for unreadable_record in &list.unreadable {
        ctx.warn(unreadable_record.to_string());
    }

    let mut ends = list_records_with_veth_peer_views(list.records);
    ends.retain(|end| end.shape.is_some());
    if let Some(recorded_target) = recorded_target {
        ends.retain(|end| end.owner.target == recorded_target);
    }
    ends.sort_by(|a, b| a.owner.cmp(&b.owner));
    Ok(ends)
}

/// Returns the record of one end of an attachment, and a description of how its shaping differs in
/// the kernel, or of why the link cannot be read. The description is `None` if the shaping matches.
pub fn read_shaping_with_drift(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
) -> Result<(AttachmentRecord, Option<String>)> {
    let end_record = find_attachment_or_veth_peer(ctx, target, ifname)?.to_record()?;
    let drift = describe_shaping_drift(ctx, &end_record)?;
    Ok((end_record, drift))
}

/// Describes how the kernel's shaping differs from the record, or why it cannot be read. Returns
/// `None` if the shaping matches.
fn describe_shaping_drift(ctx: &Context, end_record: &AttachmentRecord) -> Result<Option<String>> {
    // A target that cannot be read is described instead of failing, unless a signal has interrupted
    // the command.
    let target_state = match target_state::query_for_record(ctx, end_record) {
        Ok(target_state) => target_state,
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => return Err(error),
        Err(error) => return Ok(Some(error.to_string())),
    };
    let resolved_target = match target_state.into_resolved_or_reason(&end_record.owner.target) {
        Ok(resolved_target) => resolved_target,
        Err(reason) => return Ok(Some(reason)),
    };

    let (netns_state, _) = NetnsSnapshot::read(&resolved_target.netns, |_| Vec::new())?;
    let ifname = &end_record.owner.ifname;
    let Some(link) = netns_state.link(ifname) else {
        return Ok(Some(format!("`{}` is missing in the target", end_record.owner.ifname)));
    };
    let mismatch = find_qdisc_mismatch(end_record, link, &netns_state);
    Ok(mismatch.map(|mismatch| Drift::Shape(ifname.clone(), mismatch).to_string()))
}
