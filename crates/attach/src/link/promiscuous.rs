//! Takes back CNI's `promiscMode` after the last container that asked for it. A bridge that netpipe
//! has found without the flag has a file in the state directory; any other keeps the flag.

use std::path::PathBuf;

use netpipe_base::{Result, ResultExt as _, file};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_plan::Step;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::BridgeOrPortFlag::Promiscuous;
use netpipe_spec::{AttachRequest, IfName};

/// Notes whether `request` is about to make an existing bridge promiscuous.
pub(crate) fn write_marker_if_enabling_promiscuous(
    ctx: &Context,
    request: &AttachRequest,
) -> Result<()> {
    if !request.bridge_flags.contains(&Promiscuous) {
        return Ok(());
    }

    let name = &request.link.name;
    let _lock = ctx.lock_bridge(name)?;
    let path = promiscuous_marker_dir_path(ctx).join(name.as_str());
    match links::find(&mut ctx.open_host_netlink()?, name)? {
        Some(bridge) if !bridge.flags.contains(&Promiscuous) => {
            file::create_private_dir(&promiscuous_marker_dir_path(ctx))
                .and_then(|()| file::private_open_options().write(true).create(true).open(&path))
                .map(drop)
                .or_file_error("write", &path)
        }
        // Somebody else has set the flag since its last user left.
        Some(_) if path.exists() && !any_attachment_needs_promiscuous(ctx, name)? => {
            file::remove_if_exists(&path)
        }
        _ => Ok(()),
    }
}

/// The caller holds the bridge's lock, and has deleted `removed`. A failure is only a warning.
pub(crate) fn disable_promiscuous_after_last_user(ctx: &Context, removed: &AttachmentRecord) {
    if removed.bridge_flags.contains(&Promiscuous)
        && let Err(error) = clear_flag_if_unused(&ctx.to_uninterruptible(), &removed.link)
    {
        ctx.warn(format!("`{}` stays promiscuous: {error}", removed.link));
    }
}

fn clear_flag_if_unused(ctx: &Context, bridge: &IfName) -> Result<()> {
    if !promiscuous_marker_dir_path(ctx).join(bridge.as_str()).exists()
        || any_attachment_needs_promiscuous(ctx, bridge)?
    {
        return Ok(());
    }

    let netlink = &mut ctx.open_host_netlink()?;
    if links::find(netlink, bridge)?.is_none() {
        return Ok(());
    }
    let step = Step::SetFlag { name: bridge.clone(), flag: Promiscuous, on: false };
    run_steps_or_roll_back(ctx, netlink, &[step])
}

fn any_attachment_needs_promiscuous(ctx: &Context, bridge: &IfName) -> Result<bool> {
    let attachments = ctx.registry()?.attachments_on_link(bridge)?;
    Ok(attachments.iter().any(|record| record.bridge_flags.contains(&Promiscuous)))
}

fn promiscuous_marker_dir_path(ctx: &Context) -> PathBuf {
    ctx.state_dir.join("promiscuous-bridges")
}
