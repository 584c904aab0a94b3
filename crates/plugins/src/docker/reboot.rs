//! Lets Docker's containers keep their addresses across a reboot.
//!
//! After a power cut, Docker has released no address, so all are still recorded as in use, and the
//! containers would get different ones. When the kernel's boot ID has changed, the driver
//! therefore does what Docker's calls would have done at a clean shutdown, before it hands out the
//! first address.

use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{address_owner, records};
use netpipe_attach::change::recover;
use netpipe_base::{Result, ResultExt as _, lock_ignoring_poison};
use netpipe_context::Context;
use netpipe_spec::Mac;

/// A symlink in the state directory whose target is the ID of the last boot in which the driver
/// ran.
const LAST_BOOT_ID_FILE: &str = "docker-boot";

#[derive(Default)]
pub struct PostRebootIpRetentionState {
    /// Whether this process is the first to serve Docker after a reboot.
    pub is_new: AtomicBool,
    /// The mutex is held during the work, so that address requests wait for it.
    progress: Mutex<RetentionProgress>,
}

#[derive(Default)]
enum RetentionProgress {
    #[default]
    NotBegun,
    /// The local copy may lack the last changes before the reboot, so the work is repeated in the
    /// shared store. The MACs of the requests since then tell this boot's reservations.
    DoneInLocalCopy {
        requesting_macs: Vec<Option<Mac>>,
    },
    Done,
}

impl PostRebootIpRetentionState {
    /// Keeps the addresses from an earlier boot reserved for their containers' next start.
    pub fn retain_previous_boot_addresses(&self, ctx: &Context) -> Result<()> {
        self.continue_retaining_previous_boot_ips(ctx, &mut lock_ignoring_poison(&self.progress))
    }

    /// Must succeed before Docker gets an address for the link with this MAC. Reservations do not
    /// record in which boot they were made, so a new one would be mistaken for a leftover.
    pub fn retain_old_ips_before_address_request(
        &self,
        ctx: &Context,
        mac: Option<Mac>,
    ) -> Result<()> {
        let mut progress = lock_ignoring_poison(&self.progress);
        self.continue_retaining_previous_boot_ips(ctx, &mut progress)?;
        if let RetentionProgress::DoneInLocalCopy { requesting_macs } = &mut *progress {
            requesting_macs.push(mac);
        }
        Ok(())
    }

    fn continue_retaining_previous_boot_ips(
        &self,
        ctx: &Context,
        progress: &mut RetentionProgress,
    ) -> Result<()> {
        match progress {
            RetentionProgress::NotBegun => {
                *progress = self.start_retaining_previous_boot_ips(ctx)?;
            }
            RetentionProgress::DoneInLocalCopy { requesting_macs } => {
                // Opening the store shows whether it is back.
                ctx.records.kv()?;
                if !ctx.records.is_offline() {
                    drop_old_endpoints_and_retain_ips(ctx, requesting_macs)?;
                    *progress = RetentionProgress::Done;
                }
            }
            RetentionProgress::Done => {}
        }
        Ok(())
    }

    fn start_retaining_previous_boot_ips(&self, ctx: &Context) -> Result<RetentionProgress> {
        let file = ctx.state_dir.join(LAST_BOOT_ID_FILE);
        let boot_id = ctx.boot_id()?;
        // If the file is missing, netpipe may still have served Docker during this boot. Its
        // addresses may be in use, so leave them unchanged.
        let Ok(last_boot_id) = fs::read_link(&file) else {
            write_boot_id(&file, boot_id)?;
            return Ok(RetentionProgress::Done);
        };
        if last_boot_id == Path::new(boot_id) {
            return Ok(RetentionProgress::Done);
        }

        self.is_new.store(true, Ordering::Relaxed);
        let requesting_macs = Vec::new();
        drop_old_endpoints_and_retain_ips(ctx, &requesting_macs)?;
        write_boot_id(&file, boot_id)?;
        Ok(if ctx.records.is_offline() {
            RetentionProgress::DoneInLocalCopy { requesting_macs }
        } else {
            RetentionProgress::Done
        })
    }
}

/// Removes the previous boot's endpoints and retains their addresses, as Docker's calls would have
/// done at a clean shutdown.
fn drop_old_endpoints_and_retain_ips(
    ctx: &Context,
    macs_of_this_boot: &[Option<Mac>],
) -> Result<()> {
    let boot_id = ctx.boot_id()?;
    let records = records::list_endpoint_attachments(ctx)?;
    for record in records.iter().filter(|record| record.boot_id != boot_id) {
        // Only warn: one bad record must not keep all containers from starting.
        if let Err(error) = recover::remove_orphaned_attachment(ctx, record) {
            tracing::warn!(%error, owner = %record.owner, "cannot keep a container's address after the reboot");
        }
    }
    for reservation in address_owner::list_container_ip_reservations(ctx)? {
        if reservation.holder.in_use && !macs_of_this_boot.contains(&reservation.holder.mac) {
            reservation.retain_for_restart_or_free(ctx)?;
        }
    }
    Ok(())
}

fn write_boot_id(file: &Path, boot_id: &str) -> Result<()> {
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory).or_file_error("write", file)?;
    }
    netpipe_base::file::replace_symlink(file, boot_id)
}
