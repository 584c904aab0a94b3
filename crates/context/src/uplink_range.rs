//! The note of the range in which the host sees its tenants.
//!
//! It outlasts a reboot, because the firewall and the routes that decided it may come up after netpipe, and because
//! the administrator's rules may name the range.

use std::path::PathBuf;

use crate::Context;
use netpipe_base::{Result, file};
use netpipe_exec::pretend;
use netpipe_plan::router::uplinks::UplinkRange;

/// A symbolic link whose text is the range.
pub fn file(ctx: &Context) -> PathBuf {
    ctx.state_dir.join("uplinks")
}

pub fn stored(ctx: &Context) -> Option<UplinkRange> {
    std::fs::read_link(file(ctx)).ok()?.to_str()?.parse().ok()
}

/// The range in use: the link-local one until another is chosen.
pub fn current(ctx: &Context) -> UplinkRange {
    stored(ctx).unwrap_or_default()
}

pub fn store(ctx: &Context, range: UplinkRange) -> Result<()> {
    if pretend::is_on() {
        return Ok(());
    }
    file::replace_link(&file(ctx), range.subnet(false).to_string())
}

pub fn forget(ctx: &Context) -> Result<()> {
    match pretend::is_on() {
        true => Ok(()),
        false => file::remove(&file(ctx)),
    }
}
