//! Keeps each tunnel's `PeerHistory` in the state directory. A writer holds the tunnel's lock.

use std::fs;
use std::path::PathBuf;

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_plan::tunnel_hosts::PeerHistory;
use netpipe_registry::record::encode;
use netpipe_spec::IfName;

const DIRECTORY: &str = "tunnel-hosts";

fn path(ctx: &Context, tunnel: &IfName) -> PathBuf {
    ctx.state_dir.join(DIRECTORY).join(format!("{tunnel}.json"))
}

/// A damaged file counts as empty, so that it gets replaced.
pub(super) fn read(ctx: &Context, tunnel: &IfName) -> Result<PeerHistory> {
    let path = path(ctx, tunnel);
    let bytes = file::none_if_not_found(fs::read(&path))
        .or_fail_with(|| format!("cannot read `{}`", path.display()))?;
    let history = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    Ok(history.unwrap_or_default())
}

pub(super) fn write(ctx: &Context, tunnel: &IfName, history: &PeerHistory) -> Result<()> {
    if read(ctx, tunnel)? == *history {
        return Ok(());
    }
    let directory = ctx.state_dir.join(DIRECTORY);
    file::create_private_dir(&directory)
        .or_fail_with(|| format!("cannot create `{}`", directory.display()))?;
    let bytes = encode(history)?;
    file::write_atomically(&path(ctx, tunnel), &bytes, FileMode::Private, Durability::Synced)
}
