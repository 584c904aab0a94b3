//! The note of the range in which the host sees its tenants.
//!
//! It outlasts a reboot, because the firewall and the routes that decided it may come up after netpipe, and because
//! the administrator's rules may name the range.

use std::path::PathBuf;

use crate::Context;
use netpipe_base::{Result, file};
use netpipe_exec::dry_run;
use netpipe_plan::router::tenant_snat_range::TenantSnatRange;

/// A symbolic link whose text is the range.
pub fn state_file_path(ctx: &Context) -> PathBuf {
    ctx.state_dir.join("uplinks")
}

pub fn read_saved(ctx: &Context) -> Option<TenantSnatRange> {
    std::fs::read_link(state_file_path(ctx))
        .ok()?
        .to_str()?
        .parse()
        .ok()
}

/// The range in use: the link-local one until another is chosen.
pub fn read_or_default(ctx: &Context) -> TenantSnatRange {
    read_saved(ctx).unwrap_or_default()
}

pub fn save(ctx: &Context, range: TenantSnatRange) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }
    file::replace_symlink(&state_file_path(ctx), range.subnet(false).to_string())
}

pub fn delete_saved(ctx: &Context) -> Result<()> {
    if dry_run::is_enabled() {
        Ok(())
    } else {
        file::remove_if_exists(&state_file_path(ctx))
    }
}
