//! Checks everything on which netpipe depends, and suggests fixes. It tests the kernel instead of
//! guessing, and changes nothing on the host.

mod kinds;
mod settings;
mod used;

use std::path::Path;

use crate::finding::{Code, Finding, Status};
use crate::health::{Health, host, store};
use netpipe_base::Result;
use netpipe_context::{HostOptions, Purpose};
use netpipe_host::setup::Places;
use netpipe_sys::signal::Interrupt;
use used::Used;

/// Runs all checks, in the order in which problems should be fixed. The files of `netpipe setup`
/// are looked up below `root`.
pub fn examine(given: &HostOptions, root: &Path, interrupt: Interrupt) -> Result<Vec<Finding>> {
    let (file, places) = (given.file()?, Places::below(root));
    let settings = given.over(&file.options).checked()?;
    let ctx = &settings.context(Purpose::Read, interrupt)?;
    let store = store::contents(ctx).essential();
    let used = (store.status == Status::Ok).then(|| Used::read(ctx).ok());
    let used = used.flatten().unwrap_or_default();
    let mut all = host::capabilities();
    all.extend(kinds::examine(&used));
    all.push(kinds::tenants());
    let guards = kinds::guards().into_iter();
    all.extend(guards.map(|check| check.if_used(used.has_tenants)));
    all.extend(host::namespaces());
    all.extend(settings::examine(ctx, given, &file, &places));
    all.extend(host::firewall());
    let mut reporting = settings.context(Purpose::Report, ctx.interrupt.clone())?;
    let mut health = Health::settled(given, &mut reporting, &places)?.causes();
    health.retain(|it| store.code.is_none() || it.code != store.code);
    all.push(store);
    // The risks of another host are for `doctor` there, but any host may need the backup.
    let is_far = |it: &Finding| {
        it.host.as_ref().is_some_and(|host| *host != ctx.host)
            && it.code != Some(Code::BackupMissing)
    };
    all.extend(health.into_iter().map(|it| Finding {
        matters: it.matters && !(it.is_risk && is_far(&it)),
        detail: it.seen_from(&ctx.host),
        ..it
    }));
    Ok(all)
}
