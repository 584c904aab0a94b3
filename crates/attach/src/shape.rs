//! Sets, clears, lists and shows the traffic shaping of attachments.

use crate::change::recover;
use crate::inspect::drift::Drift;
use crate::{check, inspect};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_context::messages::{commands, while_doing};
use netpipe_context::targets::site::{Far, Site};
use netpipe_context::targets::target_state;
use netpipe_context::undo::commit_or_undo;
use netpipe_exec::fault;
use netpipe_exec::shape::foreign;
use netpipe_plan::shape::{difference, step, wanted};
use netpipe_plan::{Step, veth_step};
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_resolve::{Inside, Place};
use netpipe_spec::{IfName, Shape, Target};
use netpipe_sys::qdisc::Root;

/// An attachment, seen from one of its ends.
#[derive(Debug, Clone)]
struct End {
    record: AttachmentRecord,
    far: bool,
}

impl End {
    fn view(&self) -> Result<AttachmentRecord> {
        let view = if self.far {
            self.record.far()
        } else {
            Some(self.record.clone())
        };
        view.ok_or_else(|| Error::failed("its record names no other end"))
    }

    fn shaped(&self, shape: Option<Shape>) -> Self {
        let mut end = self.clone();
        match &mut end.record.peer {
            Some(peer) if self.far => peer.shape = shape,
            _ => end.record.shape = shape,
        }
        end
    }
}

fn find(ctx: &Context, target: &Target, ifname: &IfName) -> Result<End> {
    let registry = ctx.registry()?;
    let name = ctx.recorded(target)?;
    if let Some(record) = registry.attachment(&ctx.owner(&name, ifname))? {
        return Ok(End { record, far: false });
    }
    let is_end = |record: &AttachmentRecord| {
        let peer = record.peer.as_ref();
        peer.is_some_and(|peer| peer.ifname == *ifname)
    };
    let veth = registry.veth_records_to(&name)?.into_iter().find(is_end);
    veth.map(|record| End { record, far: true }).ok_or_else(|| {
        let what = format!("nothing of netpipe's is attached to `{target}` as `{ifname}`");
        Error::not_found(what).hint(format!(
            "`netpipe list` shows all attachments; to shape another link: netpipe tc {target} \
             qdisc add dev {ifname} …"
        ))
    })
}

/// The result of a change.
#[derive(Debug)]
pub struct Outcome {
    pub record: AttachmentRecord,
    pub changed: bool,
}

/// A planned change: the new record, and the steps.
struct Change {
    end: End,
    after: End,
    steps: Vec<Step>,
}

/// Shapes an attachment's outgoing traffic, or clears the shape if it is none.
pub fn set(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    shape: Option<Shape>,
) -> Result<Outcome> {
    while_doing(&doing(target, ifname), || {
        let seen = find(ctx, target, ifname)?;
        // Keep the same end, even if the record has changed by the time it is locked.
        let locked = target_state::locked(ctx, &seen.record)?;
        let locked = locked.ok_or_else(|| Error::not_found("it was detached meanwhile"))?;
        let (record, _locks) = (locked.record, locked.locks);
        let place = locked.target_state.or_refuse(&record.owner.target)?;
        let end = End { record, ..seen };
        let end = recovered(ctx, &place, end)?;
        let (mut site, change) = plan(ctx, &place, end, shape)?;
        run(ctx, &mut site, change)
    })
}

fn doing(target: &Target, ifname: &IfName) -> String {
    format!("cannot shape `{ifname}` of `{target}`")
}

/// The steps [`set`] would run, as commands. Nothing is changed.
pub fn dry_run(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    shape: Option<Shape>,
) -> Result<Vec<String>> {
    while_doing(&doing(target, ifname), || {
        let end = find(ctx, target, ifname)?;
        let target_state = target_state::of(ctx, &end.record)?;
        let place = target_state.or_refuse(&end.record.owner.target)?;
        let (_, change) = plan(ctx, &place, end, shape)?;
        Ok(commands(&change.steps, &place.enter()))
    })
}

/// Recovers the record first if a crash left it unfinished.
fn recovered(ctx: &Context, place: &Place, end: End) -> Result<End> {
    if !end.record.is_unfinished() {
        return Ok(end);
    }
    match recover::recover(ctx, Some(place), &end.record)?.remaining() {
        Some(record) => Ok(End { record, ..end }),
        None => Err(Error::not_found(
            "the command that created or removed it did not finish, and now it no longer exists",
        )),
    }
}

fn missing(Owner { target, ifname, .. }: &Owner) -> Error {
    Error::failed(format!("`{ifname}` is missing in the target"))
        .hint(format!("repair it: netpipe check {target} --repair"))
}

fn plan<'p>(
    ctx: &Context,
    place: &'p Place,
    end: End,
    shape: Option<Shape>,
) -> Result<(Site<'p>, Change)> {
    let mut site = Site::recorded(ctx, place, &end.record)?;
    site.far = Far::recorded(ctx, &end.record)?;
    let after = end.shaped(shape);
    let view = after.view()?;
    let wanted = wanted(&view)?;
    let far = site.far.as_ref().filter(|_| end.far);
    let inside = far.map_or(&site.inside, |far| &far.inside);
    let dev = &view.owner.ifname;
    let is_same = view.is_of(ctx.boot_id()?, inside.cookie);
    let link = inside.link(dev);
    let link = link.filter(|link| is_same && inspect::is_its(&view, link));
    let link = link.ok_or_else(|| missing(&view.owner))?;
    let root = inside.root(link.index);
    if matches!(root, Root::Foreign(..)) && !wanted.is_empty() {
        return Err(foreign(dev, &root));
    }
    let mut steps = Vec::new();
    if !wanted.has_become(&root.ours()) {
        let step = step(dev, wanted, root.ours());
        steps.push(match far {
            Some(far) => veth_step::far(&far.enter, step),
            None => step,
        });
    }
    Ok((site, Change { end, after, steps }))
}

/// Writes the record, then runs the steps. A crash in between leaves drift, which the same command
/// or a repair fixes.
fn run(ctx: &Context, site: &mut Site<'_>, change: Change) -> Result<Outcome> {
    let Change { end, after, steps } = change;
    let registry = ctx.registry()?;
    let recorded = after.record != end.record;
    if recorded {
        ctx.interrupt.check()?;
        registry.update(&end.record, &after.record)?;
    }
    let mut executor = site.executor(ctx);
    let outcome = fault::point("the record").and_then(|()| executor.run(&steps));
    commit_or_undo(executor, outcome, || match recorded {
        true => registry.update(&after.record, &end.record),
        false => Ok(()),
    })?;
    let changed = recorded || !steps.is_empty();
    let record = after.view()?;
    Ok(Outcome { record, changed })
}

/// The interface of a target that has one attachment.
pub fn only_interface(ctx: &Context, target: &Target) -> Result<IfName> {
    let (found, name) = (check::records(ctx, Some(target))?, ctx.recorded(target)?);
    let ends = found.records.into_iter();
    let ends = ends
        .flat_map(|record| [record.far(), Some(record)])
        .flatten();
    let own = ends.map(|end| end.owner).filter(|end| end.target == name);
    match &own.map(|end| end.ifname).collect::<Vec<_>>()[..] {
        [only] => Ok(only.clone()),
        [] => Err(Error::not_found(format!("`{target}` has no attachment"))
            .hint("`netpipe list` shows those that can be shaped")),
        all @ [first, ..] => {
            let why = format!(
                "`{target}` has several interfaces: {}",
                netpipe_spec::listed(all)
            );
            Err(Error::usage(why).hint(format!("specify one: netpipe shape {target} {first} …")))
        }
    }
}

/// The shaped ends of this host's attachments, or of one target's, each as seen from that end.
/// Warns about unreadable records.
pub fn list(ctx: &Context, target: Option<&Target>) -> Result<Vec<AttachmentRecord>> {
    let found = check::records(ctx, target)?;
    let name = target.map(|target| ctx.recorded(target)).transpose()?;
    for broken in &found.broken {
        ctx.warn(broken.to_string());
    }
    let mut ends = Vec::new();
    for record in found.records {
        ends.extend(record.far());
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
pub fn show(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
) -> Result<(AttachmentRecord, Option<String>)> {
    let view = find(ctx, target, ifname)?.view()?;
    let found = match target_state::of(ctx, &view) {
        Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => return Err(error),
        Err(error) => Err(error.to_string()),
        Ok(target_state) => target_state.or_why(&view.owner.target),
    };
    let place = match found {
        Ok(place) => place,
        Err(why) => return Ok((view, Some(why))),
    };
    let (inside, _) = Inside::read(&place.netns, |_| Vec::new())?;
    let missing = || Some(format!("`{}` is missing in the target", view.owner.ifname));
    let differs = match inside.link(&view.owner.ifname) {
        Some(link) => difference(&view, link, &inside)
            .map(|differ| Drift::Shape(view.owner.ifname.clone(), differ).to_string()),
        None => missing(),
    };
    Ok((view, differs))
}
