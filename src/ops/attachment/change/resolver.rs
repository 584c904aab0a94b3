//! The agent's line in the resolv.conf of a container that loses a link.

use std::io::ErrorKind;
use std::path::PathBuf;

use crate::exec::resolver::ResolvConf;
use crate::ops::Context;
use crate::registry::record::AttachmentRecord;
use crate::resolve::starting;
use crate::spec::LinkKind;

/// Takes the agent out of the resolv.conf of a container that has reached it only by an attachment
/// that is removed or replaced. Each of its questions would wait for the agent first.
pub fn forget(ctx: &Context, former: &AttachmentRecord) {
    let is_listed = |file: &PathBuf| ResolvConf::read(file).is_ok_and(|conf| conf.listed.is_some());
    let Some(file) = file_of(ctx, former).filter(is_listed) else {
        return;
    };
    let done = ResolvConf::edit(&file, |conf| {
        conf.listed.take_if(|listed| {
            let left = || ctx.registry()?.of_target(&former.owner.target);
            let reaches = |record: &AttachmentRecord| {
                let own = record.own_addresses();
                own.iter().any(|own| own.contains(listed.server))
            };
            reaches(former) && left().is_ok_and(|left| !left.iter().any(reaches))
        });
    });
    if let Err(error) = done
        && error.kind() != ErrorKind::NotFound
    {
        ctx.warn(format!("`{}` is as before: {error}", file.display()));
    }
}

fn file_of(ctx: &Context, record: &AttachmentRecord) -> Option<PathBuf> {
    // On an engine's network, the engine or the agent names the next server.
    if record.kind != LinkKind::Bridge || record.engine_network.is_some() {
        return None;
    }
    let id = record.container.as_ref()?;
    match &record.described_in {
        Some(all) => starting::resolv_conf(all, id),
        // The engine keeps a container locked while it calls netpipe.
        None if ctx.starting.is_some() || ctx.called.is_some() => None,
        // A link that was added later may be the last way to the agent.
        None => {
            let mut engine = ctx.engine_of(record).ok()?;
            engine.resolver(id, &ctx.interrupt).ok()?.file
        }
    }
}
