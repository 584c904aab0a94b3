//! Docker's addresses after a reboot. If Docker could not release them, as in a power cut, they are
//! still noted as used, and their containers would get others.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use super::{holder, links};
use crate::error::{Context as _, Result};
use crate::ops::Context;
use crate::ops::attachment::change::recover;

/// A symbolic link in the state directory. Its text is the last boot in which Docker was served.
const LAST_BOOT: &str = "docker-boot";

static IS_NEW_BOOT: AtomicBool = AtomicBool::new(false);

/// Whether this process is the first to serve Docker after a reboot.
pub fn is_new_boot() -> bool {
    IS_NEW_BOOT.load(Ordering::Relaxed)
}

/// Keeps the addresses of an earlier boot for their containers. It works once in a boot, and must have
/// succeeded before Docker gets an address: a note does not say of which boot it is.
pub fn keep_addresses(ctx: &Context) -> Result<()> {
    static IS_DONE: Mutex<bool> = Mutex::new(false);
    let mut is_done = IS_DONE.lock().unwrap_or_else(PoisonError::into_inner);
    if *is_done {
        return Ok(());
    }
    let (file, now) = (ctx.state_dir.join(LAST_BOOT), ctx.boot_id()?);
    match fs::read_link(&file) {
        Ok(last) if last == Path::new(now) => {}
        Ok(_) => {
            IS_NEW_BOOT.store(true, Ordering::Relaxed);
            release_all(ctx, now)?;
            note(&file, now)?;
        }
        // An earlier release has served Docker, perhaps in this boot.
        Err(_) => note(&file, now)?,
    }
    *is_done = true;
    Ok(())
}

/// Does what Docker's calls would have done at the shutdown.
fn release_all(ctx: &Context, boot_id: &str) -> Result<()> {
    let records = links::all(ctx)?;
    for record in records.iter().filter(|one| one.boot_id != boot_id) {
        // One record must not keep all containers from starting.
        if let Err(error) = recover::release_gone(ctx, record) {
            tracing::warn!(%error, owner = %record.owner, "its container gets another address");
        }
    }
    for (network, held) in holder::all_held(ctx)? {
        for one in held.iter().filter(|(_, holder)| holder.uses) {
            holder::release(ctx, &network, one)?;
        }
    }
    Ok(())
}

fn note(file: &Path, boot_id: &str) -> Result<()> {
    let new = file.with_extension("new");
    let _ = fs::remove_file(&new);
    let directory = file.parent().map_or(Ok(()), fs::create_dir_all);
    directory
        .and_then(|()| symlink(boot_id, &new))
        .and_then(|()| fs::rename(&new, file))
        .or_failed(|| format!("cannot write `{}`", file.display()))
}
