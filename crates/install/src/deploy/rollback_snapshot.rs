//! Remembers how a host was before an installation, so that a failed `netpipe fabric add` or
//! `netpipe fabric upgrade` can put it back.
//!
//! A host that was in the fabric already gets its previous programs back. Any other host leaves the
//! fabric, and netpipe is uninstalled from one that had never used it.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use crate::uninstall::Uninstaller;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::records::membership::{self, FabricFileName};
use netpipe_context::{HostGlobalOptions, StoreAccessMode, agent};
use netpipe_host::setup::{SetupPaths, SetupRollbackSnapshot};
use netpipe_plugins::docker::mirrored_network;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::drain::DrainWaitOptions;

pub struct PreInstallSnapshot {
    options: HostGlobalOptions,
    /// The part of the state that belongs to `netpipe setup`.
    snapshot: SetupRollbackSnapshot,
    was_in_fabric: bool,
    had_agent: bool,
    /// The store's backup directory and its entries, as far as they existed.
    backups: BTreeSet<PathBuf>,
    /// Whether the host had neither a state directory nor a settings file, and no custom state
    /// directory is configured.
    pub was_unused: bool,
}

/// Returns whether the executable of the process `pid` has been deleted or replaced. The kernel
/// then appends ` (deleted)` to the target of `/proc/<PID>/exe`.
fn is_running_deleted_binary(pid: u32) -> bool {
    let program = fs::read_link(format!("/proc/{pid}/exe"));
    program.is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"))
}

fn list_existing_store_backups(options: &HostGlobalOptions) -> BTreeSet<PathBuf> {
    let directory = membership::backup_dir_path(&options.state_dir_or_default());
    fs::read_dir(&directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .chain([directory])
        .filter(|path| path.exists())
        .collect()
}

/// Leaves the fabric without waiting for open connections to finish. `force` leaves without
/// contacting the fabric's managers.
pub fn leave_fabric_without_drain(options: &HostGlobalOptions, force: bool) -> Result<()> {
    let progress = &|_: &str| ();
    let wait = DrainWaitOptions { timeout: Duration::ZERO, progress };
    netpipe_fabric::leave(options, force, wait, &Interrupt::default()).map(drop)
}

impl PreInstallSnapshot {
    pub fn capture(options: &HostGlobalOptions) -> Result<Self> {
        let options = options.with_settings_file_defaults()?;
        let state_dir = options.state_dir_or_default();
        Ok(Self {
            snapshot: SetupRollbackSnapshot::capture(SetupPaths::for_this_host(), &state_dir)?,
            was_in_fabric: FabricFileName::Membership.path(&state_dir).exists(),
            had_agent: agent::running_pid(&state_dir).is_some(),
            backups: list_existing_store_backups(&options),
            was_unused: options.custom_state_dir().is_none()
                && !state_dir.exists()
                && !options.read_settings_file()?.path.exists(),
            options,
        })
    }

    /// Deletes the store backups created since the snapshot. A host that has been a voter keeps a
    /// backup of the store when it leaves.
    fn remove_new_backups(&self) -> Result<()> {
        let current_backups = list_existing_store_backups(&self.options);
        // Iterate in reverse, because a directory sorts before its entries.
        let entries_first = current_backups.iter().rev();
        for path in entries_first.filter(|path| !self.backups.contains(*path)) {
            let removed =
                if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.or_file_error("remove", path)?;
        }
        Ok(())
    }

    /// Restores the host's previous state, running every step even if one fails. `restore_programs`
    /// is called after netpipe's new services have stopped.
    pub fn restore(&self, restore_programs: impl FnOnce() -> Result<()>) -> Result<()> {
        let options = &self.options;
        let interrupt = Interrupt::default();
        // Leave the fabric first, while the new programs are still in place. `outcome` keeps the
        // first error, so that the later steps run regardless.
        let mut outcome = self.leave_newly_joined_fabric();
        // This lock keeps the agent from recreating its Docker networks until the rollback is over.
        let mut _suspend_lock = None;

        if self.was_unused && options.state_dir_or_default().exists() {
            let removed = Uninstaller::new(options, SetupPaths::for_this_host())
                .and_then(|uninstaller| uninstaller.run(&interrupt, &|_| ()));
            outcome = outcome.and(removed.map(drop));
        } else if !self.had_agent && agent::running_pid(&options.state_dir_or_default()).is_some() {
            // The installation has started the agent. Remove its Docker networks now, because
            // Docker can remove them only while the agent is running.
            let ctx = options.build_context(StoreAccessMode::Claim, interrupt);
            _suspend_lock = ctx
                .and_then(|ctx| mirrored_network::suspend_mirroring_and_remove_unused(&ctx))
                .ok();
        }

        outcome = outcome.and(self.snapshot.restore(restore_programs));

        outcome.and(self.stop_outdated_controller())
    }

    /// Leaves the fabric if the host has joined it since the snapshot, by force if necessary.
    fn leave_newly_joined_fabric(&self) -> Result<()> {
        let options = &self.options;
        // The fabric's directory shows that a join has at least begun.
        if self.was_in_fabric
            || !membership::fabric_dir_path(&options.state_dir_or_default()).exists()
        {
            return Ok(());
        }

        // Try an orderly leave, which needs the fabric's managers. If that fails, leave without
        // them.
        let force = false;
        if leave_fabric_without_drain(options, force).is_ok() {
            return self.remove_new_backups();
        }

        let force = true;
        leave_fabric_without_drain(options, force)?;
        // A host that used netpipe before keeps the backup that a forced leave makes: it may
        // contain that host's earlier records.
        if self.was_unused {
            self.remove_new_backups()?;
        }
        Ok(())
    }

    /// Stops a controller that still runs the removed executable: a crashed agent leaves it
    /// running, and the next agent would keep it instead of starting a new one.
    fn stop_outdated_controller(&self) -> Result<()> {
        let state_dir = self.options.state_dir_or_default();
        let controller_pid = netpipe_fabric::controller_process::running_pid(&state_dir);
        if controller_pid.is_some_and(is_running_deleted_binary) {
            netpipe_fabric::controller_process::stop(&state_dir)?;
        }
        Ok(())
    }
}
