//! Earlier releases recorded the addresses of bridges, ports and tunnels without entries.
//!
//! A host adds those of all hosts before it first gives an address out: the others may be idle, or not
//! upgraded yet. The symbolic link `owners` in the state directory names the store for which that is
//! done, so later commands pay one system call.

use std::fs;
use std::path::Path;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::pretend;

const NOTE: &str = "owners";

fn store(ctx: &Context) -> String {
    match ctx.records.remote() {
        Some(remote) => format!("{} {} {}", ctx.host, remote.members(), remote.prefix),
        None => ctx.host.clone(),
    }
}

/// [`run`], unless it has been done for this store.
pub(super) fn once(ctx: &Context) -> Result<()> {
    let noted = fs::read_link(ctx.state_dir.join(NOTE));
    match noted.is_ok_and(|noted| noted == Path::new(&store(ctx))) {
        true => Ok(()),
        false => run(ctx),
    }
}

/// Adds the entries that this host's records lack. Repairs do so each time, since an earlier release
/// may have been at work in between.
pub fn run(ctx: &Context) -> Result<()> {
    let writes = !ctx.records.purpose().is_read_only() && !pretend::is_on();
    let Some(registry) = ctx.records.current()?.filter(|_| writes) else {
        return Ok(());
    };
    let (note, store) = (ctx.state_dir.join(NOTE), store(ctx));
    let is_first = !fs::read_link(&note).is_ok_and(|noted| noted == Path::new(&store));
    registry.add_missing_entries(is_first)?;
    if is_first {
        // Without the note, the next command only looks again.
        let _ = netpipe_base::file::replace_link(&note, store);
    }
    Ok(())
}
