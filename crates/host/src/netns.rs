//! Creates, removes and lists named network namespaces.

use std::path::Path;

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::undo::run_or_undo;
use netpipe_plan::Step;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NETNS_DIR, Target, listed};
use netpipe_sys::netns::Netns;
use netpipe_sys::netns_file;

/// A name in /run/netns.
#[derive(Debug)]
pub struct Named {
    pub name: String,
    /// Whether the name refers to a namespace that can be opened.
    pub namespace: bool,
    pub attachments: Vec<AttachmentRecord>,
}

/// Creates a named network namespace, as `ip netns add` does.
pub fn add(ctx: &Context, name: &str) -> Result<()> {
    let step = Step::AddNetns { name: name.into() };
    run_or_undo(ctx, &mut ctx.host_netlink()?, &[step])
        .map_err(|error| error.while_doing(&format!("cannot add network namespace `{name}`")))
}

/// Removes a name, as `ip netns del` does.
pub fn del(ctx: &Context, name: &str) -> Result<()> {
    let doing = format!("cannot remove network namespace `{name}`");
    del_inner(ctx, name).map_err(|error| error.while_doing(&doing))
}

fn del_inner(ctx: &Context, name: &str) -> Result<()> {
    let target = Target::Netns(name.to_owned());
    let _lock = ctx.lock_target(&target)?;
    if !netns_file::exists(name) {
        return Err(
            Error::not_found(format!("there is none at `{NETNS_DIR}/{name}`"))
                .hint("`netpipe netns list` shows the existing ones"),
        );
    }
    let attached = ctx.registry()?.of_target(&target)?;
    if !attached.is_empty() {
        let names = listed(attached.iter().map(|record| &record.owner.ifname));
        return Err(
            Error::conflict(format!("netpipe has attached {names} to it"))
                .hint(format!("detach first: netpipe detach {target} --all")),
        );
    }
    let step = Step::DelNetns { name: name.into() };
    run_or_undo(ctx, &mut ctx.host_netlink()?, &[step])
}

/// All names, whichever program created them.
pub fn list(ctx: &Context) -> Result<Vec<Named>> {
    let mut records = ctx.registry()?.attachments()?.records;
    let named = netns_file::names()?.into_iter().map(|name| {
        let target = Target::Netns(name.clone());
        let (attachments, others) = std::mem::take(&mut records)
            .into_iter()
            .partition(|record| record.owner.target == target);
        records = others;
        Named {
            namespace: Netns::open(&Path::new(NETNS_DIR).join(&name)).is_ok(),
            name,
            attachments,
        }
    });
    Ok(named.collect())
}
