//! The state of a host before it is set up or enters a fabric, and the way back to that state.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use crate::uninstall::Uninstall;
use netpipe_base::{Context as _, Result};
use netpipe_context::records::membership::{self, File};
use netpipe_context::{HostOptions, Purpose, agent};
use netpipe_engines::docker::kept;
use netpipe_host::setup::{Places, Snapshot};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::drain::Wait;

pub struct Baseline {
    options: HostOptions,
    snapshot: Snapshot,
    was_in_fabric: bool,
    had_agent: bool,
    backups: BTreeSet<PathBuf>,
    /// Whether the host had neither records nor settings.
    pub was_unused: bool,
}

fn runs_deleted_file(pid: u32) -> bool {
    let program = fs::read_link(format!("/proc/{pid}/exe"));
    program.is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"))
}

/// The directory of backups and its entries, if it exists.
fn backups(options: &HostOptions) -> BTreeSet<PathBuf> {
    let directory = membership::backups(&options.directory());
    let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path()).chain([directory]);
    paths.filter(|path| path.exists()).collect()
}

/// Leaves the fabric without waiting for connections to end.
pub fn leave(options: &HostOptions, force: bool) -> Result<()> {
    let (timeout, progress) = (Duration::ZERO, &|_: &str| ());
    let wait = Wait { timeout, progress };
    netpipe_fabric::leave(options, force, wait, &Interrupt::default()).map(drop)
}

impl Baseline {
    pub fn take(options: &HostOptions) -> Result<Self> {
        let options = options.completed()?;
        let state_dir = options.directory();
        Ok(Self {
            snapshot: Snapshot::take(Places::of_host(), &state_dir)?,
            was_in_fabric: File::Membership.path(&state_dir).exists(),
            had_agent: agent::process(&state_dir).is_some(),
            backups: backups(&options),
            was_unused: options.own_directory().is_none()
                && !state_dir.exists()
                && !options.file()?.path.exists(),
            options,
        })
    }

    /// A host that has been a voter keeps a copy of the store when it leaves.
    fn remove_new_backups(&self) -> Result<()> {
        let now = backups(&self.options);
        // A directory is sorted before its entries.
        for path in now.iter().rev().filter(|it| !self.backups.contains(*it)) {
            let removed = if path.is_dir() {
                fs::remove_dir_all(path)
            } else {
                fs::remove_file(path)
            };
            removed.or_cannot("remove", path)?;
        }
        Ok(())
    }

    /// Runs every step even if one fails. `restore_programs` is called when netpipe's new services have stopped.
    pub fn restore(&self, restore_programs: impl FnOnce() -> Result<()>) -> Result<()> {
        let (options, interrupt) = (&self.options, Interrupt::default());
        let (mut outcome, mut _suspended) = (Ok(()), None);
        if !self.was_in_fabric && membership::directory(&options.directory()).exists() {
            let leave = |force| leave(options, force);
            outcome = match leave(false) {
                Ok(()) => self.remove_new_backups(),
                Err(_) if self.was_unused => leave(true).and_then(|()| self.remove_new_backups()),
                // The copy that is set aside may have records that this host had before.
                Err(_) => leave(true),
            };
        }
        if self.was_unused && options.directory().exists() {
            let removed = Uninstall::new(options, Places::of_host())
                .and_then(|it| it.run(&interrupt, &|_| ()));
            outcome = outcome.and(removed.map(drop));
        } else if !self.had_agent && agent::process(&options.directory()).is_some() {
            // Docker can remove the networks that the agent has created only while the agent runs.
            let ctx = options.context(Purpose::Claim, interrupt);
            _suspended = ctx.and_then(|ctx| kept::remove_idle(&ctx)).ok();
        }
        outcome = outcome.and(self.snapshot.restore(restore_programs));
        // An agent that has crashed leaves its controller running, and the next agent would adopt it.
        let state_dir = options.directory();
        if netpipe_fabric::process::running(&state_dir).is_some_and(runs_deleted_file) {
            outcome = outcome.and(netpipe_fabric::process::stop(&state_dir));
        }
        outcome
    }
}
