//! Saves the address range that tenants' traffic is source-NATed to on its way to the host.
//!
//! The range is saved so that a reboot does not change it. It was chosen to suit the host's
//! firewall rules and routes, which at boot may come up after netpipe. The administrator's rules
//! may also refer to it.

use std::path::PathBuf;

use crate::Context;
use netpipe_base::{Result, file};
use netpipe_exec::dry_run;
use netpipe_plan::router::tenant_snat_range::TenantSnatRange;
use netpipe_sys::firewall::IpFamily;

/// Returns the path of the state file, a symlink whose target text is the SNAT range.
pub fn state_file_path(ctx: &Context) -> PathBuf {
    ctx.state_dir.join("uplinks")
}

pub fn read_saved(ctx: &Context) -> Option<TenantSnatRange> {
    std::fs::read_link(state_file_path(ctx)).ok()?.to_str()?.parse().ok()
}

pub fn read_or_default(ctx: &Context) -> TenantSnatRange {
    read_saved(ctx).unwrap_or_default()
}

pub fn save(ctx: &Context, range: TenantSnatRange) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }
    file::replace_symlink(&state_file_path(ctx), range.subnet(IpFamily::V4).to_string())
}

pub fn delete_saved(ctx: &Context) -> Result<()> {
    if dry_run::is_enabled() { Ok(()) } else { file::remove_if_exists(&state_file_path(ctx)) }
}
