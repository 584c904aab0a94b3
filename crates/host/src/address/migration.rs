//! Earlier releases recorded the addresses of bridges, ports and tunnels without entries.
//!
//! A host adds those of all hosts before it first gives an address out: the others may be idle, or not
//! upgraded yet. The symbolic link `owners` in the state directory names the store for which that is
//! done, so later commands pay one system call.

use std::fs;
use std::path::Path;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::dry_run;

const DONE_MARKER_FILE: &str = "owners";

fn format_store_identity(ctx: &Context) -> String {
    match ctx.records.shared_store_config() {
        Some(remote) => format!(
            "{} {} {}",
            ctx.host,
            remote.format_member_urls(),
            remote.prefix
        ),
        None => ctx.host.clone(),
    }
}

/// [`backfill_host_addresses`], unless it has been done for this store.
pub(super) fn backfill_host_addresses_once(ctx: &Context) -> Result<()> {
    let noted = fs::read_link(ctx.state_dir.join(DONE_MARKER_FILE));
    if noted.is_ok_and(|noted| noted == Path::new(&format_store_identity(ctx))) {
        Ok(())
    } else {
        backfill_host_addresses(ctx)
    }
}

/// Adds the entries that this host's records lack. Repairs do so each time, since an earlier release
/// may have been at work in between.
pub fn backfill_host_addresses(ctx: &Context) -> Result<()> {
    let writes = !ctx.records.purpose().is_read_only() && !dry_run::is_enabled();
    let Some(registry) = ctx.records.up_to_date_registry()?.filter(|_| writes) else {
        return Ok(());
    };
    let note = ctx.state_dir.join(DONE_MARKER_FILE);
    let store = format_store_identity(ctx);
    let is_first = !fs::read_link(&note).is_ok_and(|noted| noted == Path::new(&store));
    registry.add_missing_host_addresses(is_first)?;
    if is_first {
        // Without the note, the next command only looks again.
        let _ = netpipe_base::file::replace_symlink(&note, store);
    }
    Ok(())
}
