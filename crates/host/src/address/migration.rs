//! Brings the address entries in netpipe's database (the *store*) up to date after an upgrade.
//!
//! When the bridge `br0` has `10.0.0.1`, the store has an entry for that address, which keeps
//! containers from getting it. Earlier releases recorded bridges, ports and tunnels without such
//! entries, so their addresses would look free.
//!
//! Before a host first allocates an address, it therefore adds the missing entries. It does so for
//! all hosts that share the store, because the others may be idle or not yet upgraded. The symbolic
//! link `owners` in the state directory names the store for which this has been done, so later
//! commands need only one system call.

use std::fs;
use std::path::Path;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::dry_run;

const DONE_MARKER_FILE: &str = "owners";

/// Returns the text that identifies this host and its store in the marker symlink, which records
/// that the address migration is done.
fn format_store_identity(ctx: &Context) -> String {
    match ctx.records.shared_store_config() {
        Some(store_config) => format!(
            "{} {} {}",
            ctx.host,
            store_config.format_member_urls(),
            store_config.prefix
        ),
        None => ctx.host.clone(),
    }
}

/// Returns whether the address migration is done for the current store, according to the marker
/// symlink in the state directory.
fn is_backfill_done(ctx: &Context) -> bool {
    let Ok(marked_store) = fs::read_link(ctx.state_dir.join(DONE_MARKER_FILE)) else {
        return false;
    };
    marked_store == Path::new(&format_store_identity(ctx))
}

/// Calls [`backfill_host_addresses`], unless that has already been done for this store.
pub(super) fn backfill_host_addresses_once(ctx: &Context) -> Result<()> {
    if is_backfill_done(ctx) {
        return Ok(());
    }
    backfill_host_addresses(ctx)
}

/// Adds to the store the missing ownership entries for the addresses of this host's links. The
/// first run does so for all hosts. Does nothing in a read-only command or dry run.
///
/// A repair calls this again, since an earlier release may have written records in the meantime.
pub fn backfill_host_addresses(ctx: &Context) -> Result<()> {
    let may_write = !ctx.records.purpose().is_read_only() && !dry_run::is_enabled();
    // With only a lagging cache or a local copy of the store, the entries cannot be trusted to be
    // current, so the migration waits for a later command.
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        return Ok(());
    };
    if !may_write {
        return Ok(());
    }

    let is_first_run = !is_backfill_done(ctx);
    registry.add_missing_host_addresses(is_first_run)?;

    if is_first_run {
        // Ignore a failure to write the "done" marker: the next command then merely repeats the
        // migration.
        let marker_path = ctx.state_dir.join(DONE_MARKER_FILE);
        let _ = netpipe_base::file::replace_symlink(&marker_path, format_store_identity(ctx));
    }
    Ok(())
}
