//! Records from before this start: the container's own, or those of the one whose name it has now.

use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::attachment::check;
use crate::ops::attachment::link::names;
use crate::registry::record::AttachmentRecord;
use crate::resolve::{Place, starting};
use crate::spec::Target;

/// A record that another container had until this start.
pub(super) struct Moved {
    before: AttachmentRecord,
    now: AttachmentRecord,
}

/// The records under the container's name. Those of an earlier container of that name are the new
/// one's from now on, and `moved` tells them: it is gone, or was put aside under another name, perhaps to be removed once this
/// one runs. Its links go when the new ones are made.
pub(super) fn records(
    ctx: &Context,
    place: &Place,
    asks: bool,
    moved: &mut Vec<Moved>,
) -> Result<Vec<AttachmentRecord>> {
    follow_rename(ctx, place)?;
    let registry = ctx.registry()?;
    let mut own = Vec::new();
    for record in registry.of_target(&place.target)? {
        if record.sandbox.is_some() {
            // Its engine sees to it.
            continue;
        }
        if record.container == place.container {
            own.push(record);
            continue;
        }
        if is_of_other_engine(&record, place) {
            refuse_other_engine(&record, asks)?;
            continue;
        }
        let now = AttachmentRecord {
            container: place.container.clone(),
            engine: place.engine.clone(),
            described_in: place.described_in.clone(),
            ..record.clone()
        };
        registry.update(&record, &now)?;
        own.push(now.clone());
        moved.push(Moved {
            before: record,
            now,
        });
    }
    Ok(own)
}

/// Whether another engine has the recorded container. Two of one kind may be recorded at one socket,
/// but each has a directory of its own, which describes the container as long as there is one.
fn is_of_other_engine(record: &AttachmentRecord, place: &Place) -> bool {
    match (&record.described_in, &place.described_in) {
        (Some(made), Some(own)) => {
            let id = record.container.as_deref().unwrap_or_default();
            made != own && !matches!(starting::described(made, id), Ok(None))
        }
        _ => record.engine.is_some() && record.engine != place.engine,
    }
}

/// Two engines may have containers of one name, and records know them by their names.
fn refuse_other_engine(record: &AttachmentRecord, asks: bool) -> Result<()> {
    if !asks {
        return Ok(());
    }
    let target = &record.owner.target;
    let engine = match (&record.described_in, &record.engine) {
        (Some(directory), _) => format!("with its containers in {}", directory.display()),
        (None, engine) => format!("at {}", engine.as_deref().unwrap_or_default()),
    };
    Err(Error::conflict(format!(
        "the engine {engine} has a container `{target}` too, with links of netpipe's"
    ))
    .hint("give this one another name; if the other one is gone: netpipe gc"))
}

/// Puts the records of a container that was renamed under its new name.
fn follow_rename(ctx: &Context, place: &Place) -> Result<()> {
    let registry = ctx.registry()?;
    let is_new = ctx
        .starting
        .as_ref()
        .is_some_and(|starting| starting.is_new);
    // A copy of a shared store takes no new names.
    if is_new || ctx.silence().is_some() || registry.knows(&place.target)? {
        return Ok(());
    }
    let is_its = |record: &AttachmentRecord| {
        // The other end of a veth pair knows this one by the old name.
        record.container.is_some() && record.container == place.container && record.peer.is_none()
    };
    let naming = registry.attachments_naming(place.container.as_deref().as_slice())?;
    for record in naming.into_iter().filter(is_its) {
        let Some(_lock) = ctx.try_lock_target(&record.owner.target)? else {
            continue;
        };
        registry.rename(&record, &under(&record, &place.target)?)?;
    }
    Ok(())
}

fn under(record: &AttachmentRecord, target: &Target) -> Result<AttachmentRecord> {
    let mut after = record.clone();
    after.owner.target.clone_from(target);
    // Its links are made anew, and another container may get its old name, and what follows from that.
    if record.mac == names::mac(&record.owner) {
        after.mac = names::mac(&after.owner);
    }
    let cookie = record.netns_cookie;
    if record.host_ifname == Some(names::host_ifname(&record.owner, cookie)?) {
        after.host_ifname = Some(names::host_ifname(&after.owner, cookie)?);
    }
    Ok(after)
}

/// Gives back what a container took over that does not start after all. The one before it may still
/// run, under another name.
pub(super) fn give_back(ctx: &Context, moved: &[Moved]) -> Result<()> {
    let registry = ctx.registry()?;
    for Moved { before, now } in moved {
        let current = registry.attachment(&before.owner)?;
        let back = AttachmentRecord {
            container: before.container.clone(),
            engine: before.engine.clone(),
            described_in: before.described_in.clone(),
            ..current.as_ref().unwrap_or(before).clone()
        };
        match &current {
            Some(current) => registry.update(current, &back)?,
            // It was removed, for the new container did not ask for it.
            None => {
                let ips: Vec<_> = back.all_addresses().map(|ip| ip.ip()).collect();
                registry.reserve(&back, None, &ips)??;
            }
        }
        if current.as_ref() != Some(now)
            && let Err(error) = check::repair(ctx, &back, true)
        {
            tracing::info!(%error, owner = %back.owner, "not given back");
        }
    }
    Ok(())
}
