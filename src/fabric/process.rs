//! Starts, watches and stops a host's controller. It outlasts the command or the agent that starts it.

use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use crate::error::{Context as _, Error, Result};
use crate::ops::context::membership::File;
use crate::sys::lock::{self, OwnLock};
use crate::sys::signal::Interrupt;
use crate::sys::{process, watch};

const CLASS: &str = "controller";

/// The time that it has to end: a leader hands over first.
const END: Duration = Duration::from_secs(15);

/// The pause before one that has ended is started again.
const AGAIN: Duration = Duration::from_secs(1);

/// A longer log is begun anew at a start.
const LONGEST_LOG: u64 = 1 << 20;

pub(super) fn claim(state_dir: &Path) -> Result<Option<OwnLock>> {
    lock::try_take_own(state_dir, CLASS, "")
}

/// The id of the one that runs.
pub fn running(state_dir: &Path) -> Option<u32> {
    lock::holder(state_dir, CLASS, "")?.trim().parse().ok()
}

/// Where it and the member write: to the journal if this process does, and otherwise to a file.
pub(super) fn log(state_dir: &Path) -> Result<Stdio> {
    if std::env::var_os("JOURNAL_STREAM").is_some() {
        return Ok(Stdio::inherit());
    }
    let path = File::Log.path(state_dir);
    if path.metadata().is_ok_and(|about| about.len() > LONGEST_LOG) {
        File::Log.remove(state_dir)?;
    }
    let file = std::fs::File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(&path);
    file.map(Into::into)
        .or_failed(|| format!("cannot write `{}`", path.display()))
}

/// Starts one unless one runs, and returns its id. Of two that start at once, one ends again.
pub fn start(state_dir: &Path) -> Result<u32> {
    if let Some(pid) = running(state_dir) {
        return Ok(pid);
    }
    let cannot = || "cannot start the fabric's controller".to_owned();
    let state_dir = std::path::absolute(state_dir).or_failed(cannot)?;
    let mut command = process::again(process::Tie::None).or_failed(cannot)?;
    command
        .args(["fabric", "controller", "--state-dir"])
        .arg(&state_dir);
    command.stdout(Stdio::null()).stderr(log(&state_dir)?);
    Ok(command.spawn().or_failed(cannot)?.id())
}

/// Waits for its end, and collects it if it is this process's child.
fn await_end(pid: u32, ended: &OwnedFd, patience: Duration) -> bool {
    let has_ended = Interrupt::default()
        .wait_for(ended, patience)
        .unwrap_or(false);
    let _ = waitpid(Pid::from_raw(pid.cast_signed()), Some(WaitPidFlag::WNOHANG));
    has_ended
}

/// Stops it, and with it the member.
pub fn stop(state_dir: &Path) -> Result<()> {
    let Some((pid, ended)) =
        running(state_dir).and_then(|pid| Some((pid, watch::process(pid).ok()?)))
    else {
        return Ok(());
    };
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        // The id is still its own while it has the lock.
        if running(state_dir) == Some(pid) {
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
        if await_end(pid, &ended, END) {
            return Ok(());
        }
    }
    Err(Error::failed(format!(
        "the fabric's controller, process {pid}, does not end"
    )))
}

/// Keeps it running while the host is in a fabric, until a signal stops this process.
pub fn supervise(state_dir: PathBuf, interrupt: Interrupt) {
    std::thread::spawn(move || {
        while interrupt.check().is_ok() && File::Membership.path(&state_dir).exists() {
            let began = Instant::now();
            match start(&state_dir).map(|pid| (pid, watch::process(pid))) {
                Ok((pid, Ok(ended))) => while !await_end(pid, &ended, Duration::from_hours(1)) {},
                Ok(_) => {}
                Err(error) => tracing::warn!("{error}"),
            }
            std::thread::sleep(AGAIN.saturating_sub(began.elapsed()).max(AGAIN / 10));
        }
    });
}
