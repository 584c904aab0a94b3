//! Docker's addresses after a reboot. If Docker could not release them, as in a power cut, they are
//! still noted as used, and their containers would get others.

use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{address_owner, records};
use netpipe_attach::change::recover;
use netpipe_base::{Result, ResultExt as _, lock_ignoring_poison};
use netpipe_context::Context;

/// A symbolic link in the state directory. Its text is the last boot in which Docker was served.
const LAST_BOOT_ID_FILE: &str = "docker-boot";

#[derive(Default)]
pub struct PostRebootIpRetentionFlags {
    /// Whether this process is the first to serve Docker after a reboot.
    pub is_new: AtomicBool,
    /// Locked while the addresses are being kept, so that requests wait for that.
    is_done: Mutex<bool>,
}

impl PostRebootIpRetentionFlags {
    /// Keeps the addresses of an earlier boot for their containers. It works once in a boot, and must have
    /// succeeded before Docker gets an address: a note does not say of which boot it is.
    pub fn retain_previous_boot_addresses(&self, ctx: &Context) -> Result<()> {
        let mut is_done = lock_ignoring_poison(&self.is_done);
        if *is_done {
            return Ok(());
        }
        let file = ctx.state_dir.join(LAST_BOOT_ID_FILE);
        let now = ctx.boot_id()?;
        // Without the file, an earlier release has served Docker, perhaps in this boot.
        let last = fs::read_link(&file).ok();
        if last.as_deref() != Some(Path::new(now)) {
            if last.is_some() {
                self.is_new.store(true, Ordering::Relaxed);
                drop_old_endpoints_and_retain_ips(ctx, now)?;
            }
            write_boot_id(&file, now)?;
        }
        *is_done = true;
        Ok(())
    }
}

/// Does what Docker's calls would have done at the shutdown.
fn drop_old_endpoints_and_retain_ips(ctx: &Context, boot_id: &str) -> Result<()> {
    let records = records::list_endpoint_attachments(ctx)?;
    for record in records.iter().filter(|record| record.boot_id != boot_id) {
        // One record must not keep all containers from starting.
        if let Err(error) = recover::remove_orphaned_attachment(ctx, record) {
            tracing::warn!(%error, owner = %record.owner, "cannot keep a container's address after the reboot");
        }
    }
    let mut used = address_owner::list_container_ip_reservations(ctx)?
        .into_iter()
        .filter(|held| held.holder.uses);
    used.try_for_each(|held| held.retain_for_restart_or_free(ctx))
}

fn write_boot_id(file: &Path, boot_id: &str) -> Result<()> {
    let directory = file.parent().map_or(Ok(()), fs::create_dir_all);
    directory.or_file_error("write", file)?;
    netpipe_base::file::replace_symlink(file, boot_id)
}
