//! Implements `netpipe netns`, which creates, removes and lists the named network namespaces that
//! `ip netns` keeps in `/run/netns`.

use std::path::Path;

use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_plan::Step;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NETNS_DIR, Target, join_with_commas};
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::named_netns;

#[derive(Debug)]
pub struct NamedNetns {
    pub name: String,
    /// Whether the name refers to a namespace that can be opened.
    pub is_valid: bool,
    pub attachments: Vec<AttachmentRecord>,
}

/// Creates a named network namespace, as `ip netns add` does.
pub fn add(ctx: &Context, name: &str) -> Result<()> {
    let step = Step::AddNetns { name: name.into() };
    run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &[step])
        .map_err(|error| error.with_prefix(&format!("cannot add network namespace `{name}`")))
}

/// Removes a named network namespace, as `ip netns del` does. Fails if it still has attachments.
pub fn delete(ctx: &Context, name: &str) -> Result<()> {
    let error_prefix = format!("cannot remove network namespace `{name}`");
    lock_and_delete(ctx, name).map_err(|error| error.with_prefix(&error_prefix))
}

fn lock_and_delete(ctx: &Context, name: &str) -> Result<()> {
    let target = Target::Netns(name.to_owned());
    let _lock = ctx.lock_target(&target)?;
    if !named_netns::exists(name) {
        return Err(Error::not_found(format!("no such namespace: {NETNS_DIR}/{name}"))
            .with_hint("`netpipe netns list` shows the existing ones"));
    }

    let attachments = ctx.registry()?.attachments_of_target(&target)?;
    if !attachments.is_empty() {
        let names = join_with_commas(attachments.iter().map(|record| &record.owner.ifname));
        return Err(Error::conflict(format!("netpipe has attached {names} to it"))
            .with_hint(format!("detach first: {}", command!("netpipe detach", target, "--all"))));
    }

    let step = Step::DelNetns { name: name.into() };
    run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &[step])
}

/// Lists all named network namespaces, whichever program created them.
pub fn list(ctx: &Context) -> Result<Vec<NamedNetns>> {
    let mut records = ctx.registry()?.attachments()?.records;
    let mut namespaces = Vec::new();
    for name in named_netns::list_names()? {
        let target = Target::Netns(name.clone());
        let attachments = records.extract_if(.., |record| record.owner.target == target).collect();
        let is_valid = Netns::open(&Path::new(NETNS_DIR).join(&name)).is_ok();
        namespaces.push(NamedNetns { name, is_valid, attachments });
    }
    Ok(namespaces)
}
