//! Sets, clears, lists and shows the traffic shaping of attachments.

use crate::change::recover;
use crate::inspect::drift::Drift;
use crate::{check, inspect};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_context::targets::open_target::{OpenTarget, OpenVethPeerTarget};
use netpipe_context::targets::target_state;
use netpipe_context::undo::keep_or_roll_back_steps;
use netpipe_exec::fault_injection;
use netpipe_exec::shaping::foreign_qdisc_error;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::Step;
use netpipe_plan::shaping::{desired_qdiscs, find_qdisc_mismatch, set_qdiscs_step};
use netpipe_plan::step::veth_step;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{IfName, Target, TrafficShape};
use netpipe_sys::qdisc::RootQdiscOwnership;

/// An attachment, seen from one of its ends.
#[derive(Debug, Clone)]
struct AttachmentEnd {
    record: AttachmentRecord,
    far: bool,
}

impl AttachmentEnd {
    fn to_record(&self) -> Result<AttachmentRecord> {
        let view = if self.far {
            self.record.peer_view()
        } else {
            Some(self.record.clone())
        };
        view.ok_or_else(|| Error::failed("its record names no other end"))
    }

    fn with_shape(&self, shape: Option<TrafficShape>) -> Self {
        let mut end = self.clone();
        match &mut end.record.peer {
            Some(peer) if self.far => peer.shape = shape,
            _ => end.record.shape = shape,
        }
        end
    }
}

fn find_attachment_or_veth_peer(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
) -> Result<AttachmentEnd> {
    let registry = ctx.registry()?;
    let name = ctx.recorded_target_name(target)?;
    if let Some(record) = registry.attachment(&ctx.attachment_id(&name, ifname))? {
        return Ok(AttachmentEnd { record, far: false });
    }
    let is_end = |record: &AttachmentRecord| {
        let peer = record.peer.as_ref();
        peer.is_some_and(|peer| peer.ifname == *ifname)
    };
    let veth = registry
        .attachments_with_peer_in(&name)?
        .into_iter()
        .find(is_end);
    veth.map(|record| AttachmentEnd { record, far: true })
        .ok_or_else(|| {
            let what = format!("nothing of netpipe's is attached to `{target}` as `{ifname}`");
            Error::not_found(what).with_hint(format!(
                "`netpipe list` shows all attachments; to shape another link: netpipe tc {target} \
             qdisc add dev {ifname} …"
            ))
        })
}

/// The result of a change.
#[derive(Debug)]
pub struct ShapingOutcome {
    pub record: AttachmentRecord,
    pub changed: bool,
}

/// A planned change: the new record, and the steps.
struct PlannedChange {
    end: AttachmentEnd,
    after: AttachmentEnd,
    steps: Vec<Step>,
}

/// Shapes an attachment's outgoing traffic, or clears the shape if it is none.
pub fn set_or_clear_shaping(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    shape: Option<TrafficShape>,
) -> Result<ShapingOutcome> {
    with_error_context(&format_error_context(target, ifname), || {
        let seen = find_attachment_or_veth_peer(ctx, target, ifname)?;
        // Keep the same end, even if the record has changed by the time it is locked.
        let locked = target_state::query_and_lock_attachment(ctx, &seen.record)?;
        let locked = locked.ok_or_else(|| Error::not_found("it was detached meanwhile"))?;
        let record = locked.record;
        let _locks = locked.locks;
        let place = locked
            .target_state
            .into_resolved_or_error(&record.owner.target)?;
        let end = AttachmentEnd { record, ..seen };
        let end = recover_interrupted_attach_or_detach(ctx, &place, end)?;
        let (mut site, change) = plan_qdisc_change(ctx, &place, end, shape)?;
        write_record_and_set_qdiscs(ctx, &mut site, change)
    })
}

fn format_error_context(target: &Target, ifname: &IfName) -> String {
    format!("cannot shape `{ifname}` of `{target}`")
}

/// The steps [`set_or_clear_shaping`] would run, as commands. Nothing is changed.
pub fn dry_run_shaping(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    shape: Option<TrafficShape>,
) -> Result<Vec<String>> {
    with_error_context(&format_error_context(target, ifname), || {
        let end = find_attachment_or_veth_peer(ctx, target, ifname)?;
        let target_state = target_state::query_for_record(ctx, &end.record)?;
        let place = target_state.into_resolved_or_error(&end.record.owner.target)?;
        let (_, change) = plan_qdisc_change(ctx, &place, end, shape)?;
        Ok(steps_to_shell_commands(
            &change.steps,
            &place.nsenter_command(),
        ))
    })
}

/// Recovers the record first if a crash left it unfinished.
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
        .with_hint(format!("repair it: netpipe check {target} --repair"))
}

fn plan_qdisc_change<'p>(
    ctx: &Context,
    resolved_target: &'p ResolvedTarget,
    end: AttachmentEnd,
    shape: Option<TrafficShape>,
) -> Result<(OpenTarget<'p>, PlannedChange)> {
    let mut site = OpenTarget::open_for_record(ctx, resolved_target, &end.record)?;
    site.far = OpenVethPeerTarget::open_for_record(ctx, &end.record)?;
    let after = end.with_shape(shape);
    let view = after.to_record()?;
    let wanted = desired_qdiscs(&view)?;
    let far = site.far.as_ref().filter(|_| end.far);
    let inside = far.map_or(&site.inside, |far| &far.inside);
    let dev = &view.owner.ifname;
    let is_same = view.is_in_netns(ctx.boot_id()?, inside.cookie);
    let link = inside.link(dev);
    let link = link.filter(|link| is_same && inspect::is_attachment_link(&view, link));
    let link = link.ok_or_else(|| missing_link_error(&view.owner))?;
    let root = inside.root_qdisc(link.index);
    if matches!(root, RootQdiscOwnership::Foreign(..)) && !wanted.is_empty() {
        return Err(foreign_qdisc_error(dev, &root));
    }
    let mut steps = Vec::new();
    if !wanted.matches_within_rounding(&root.netpipe_shaping()) {
        let step = set_qdiscs_step(dev, wanted, root.netpipe_shaping());
        steps.push(match far {
            Some(far) => veth_step::step_in_peer_netns(&far.enter, step),
            None => step,
        });
    }
    Ok((site, PlannedChange { end, after, steps }))
}

/// Writes the record, then runs the steps. A crash in between leaves drift, which the same command
/// or a repair fixes.
fn write_record_and_set_qdiscs(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    change: PlannedChange,
) -> Result<ShapingOutcome> {
    let PlannedChange { end, after, steps } = change;
    let registry = ctx.registry()?;
    let recorded = after.record != end.record;
    if recorded {
        ctx.interrupt.fail_if_interrupted()?;
        registry.update_attachment(&end.record, &after.record)?;
    }
    let mut executor = open_target.executor(ctx);
    let outcome =
        fault_injection::inject_if_due("the record").and_then(|()| executor.run_steps(&steps));
    keep_or_roll_back_steps(executor, outcome, || {
        if recorded {
            registry.update_attachment(&after.record, &end.record)
        } else {
            Ok(())
        }
    })?;
    let changed = recorded || !steps.is_empty();
    let record = after.to_record()?;
    Ok(ShapingOutcome { record, changed })
}

/// The interface of a target that has one attachment.
pub fn require_only_ifname_of_target(ctx: &Context, target: &Target) -> Result<IfName> {
    let found = check::load_attachments_to_check(ctx, Some(target))?;
    let name = ctx.recorded_target_name(target)?;
    let ends = found.records.into_iter();
    let ends = ends
        .flat_map(|record| [record.peer_view(), Some(record)])
        .flatten();
    let own = ends.map(|end| end.owner).filter(|end| end.target == name);
    match &own.map(|end| end.ifname).collect::<Vec<_>>()[..] {
        [only] => Ok(only.clone()),
        [] => Err(Error::not_found(format!("`{target}` has no attachment"))
            .with_hint("`netpipe list` shows those that can be shaped")),
        all @ [first, ..] => {
            let why = format!(
                "`{target}` has several interfaces: {}",
                netpipe_spec::join_with_commas(all)
            );
            Err(Error::usage(why)
                .with_hint(format!("specify one: netpipe shape {target} {first} …")))
        }
    }
}

/// The shaped ends of this host's attachments, or of one target's, each as seen from that end.
/// Warns about unreadable records.
pub fn list_shaped_interfaces(
    ctx: &Context,
    target: Option<&Target>,
) -> Result<Vec<AttachmentRecord>> {
    let found = check::load_attachments_to_check(ctx, target)?;
    let name = target
        .map(|target| ctx.recorded_target_name(target))
        .transpose()?;
    for broken in &found.broken {
        ctx.warn(broken.to_string());
    }
    let mut ends = Vec::new();
    for record in found.records {
        ends.extend(record.peer_view());
        ends.push(record);
    }
    let is_asked = |end: &AttachmentRecord| {
        let named = name.as_ref();
        end.shape.is_some() && named.is_none_or(|name| end.owner.target == *name)
    };
    ends.retain(is_asked);
    ends.sort_by(|one, other| one.owner.cmp(&other.owner));
    Ok(ends)
}

/// One end of an attachment, with a description of its shape's drift, if any.
pub fn read_shaping_with_drift(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
) -> Result<(AttachmentRecord, Option<String>)> {
    let view = find_attachment_or_veth_peer(ctx, target, ifname)?.to_record()?;
    let found = match target_state::query_for_record(ctx, &view) {
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => return Err(error),
        Err(error) => Err(error.to_string()),
        Ok(target_state) => target_state.into_resolved_or_reason(&view.owner.target),
    };
    let place = match found {
        Ok(place) => place,
        Err(why) => return Ok((view, Some(why))),
    };
    let (inside, _) = NetnsSnapshot::read(&place.netns, |_| Vec::new())?;
    let missing = || Some(format!("`{}` is missing in the target", view.owner.ifname));
    let differs = match inside.link(&view.owner.ifname) {
        Some(link) => find_qdisc_mismatch(&view, link, &inside)
            .map(|differ| Drift::Shape(view.owner.ifname.clone(), differ).to_string()),
        None => missing(),
    };
    Ok((view, differs))
}
