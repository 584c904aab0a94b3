//! Starts, supervises and stops a host's controller, which outlives the command or agent that starts it.

use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use netpipe_base::{Context as _, Error, Result};
use netpipe_context::records::membership::File;
use netpipe_sys::lock::{self, OwnLock};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{process, watch, watchdog};

const CLASS: &str = "controller";

/// How long the controller may take to exit. A Raft leader first transfers its leadership.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The delay before a controller that has exited is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// A larger log file is deleted when the controller starts.
const MAX_LOG_SIZE: u64 = 1 << 20;

pub(super) fn claim(state_dir: &Path) -> Result<Option<OwnLock>> {
    lock::try_take_own(state_dir, CLASS, "")
}

/// The process id of the running controller.
pub fn running(state_dir: &Path) -> Option<u32> {
    lock::holder(state_dir, CLASS, "")?.trim().parse().ok()
}

/// The log of the controller and the member: the journal if this process logs there, and otherwise a file.
pub(super) fn log(state_dir: &Path) -> Result<Stdio> {
    if std::env::var_os("JOURNAL_STREAM").is_some() {
        return Ok(Stdio::inherit());
    }
    let path = File::Log.path(state_dir);
    if path
        .metadata()
        .is_ok_and(|about| about.len() > MAX_LOG_SIZE)
    {
        File::Log.remove(state_dir)?;
    }
    let file = std::fs::File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(&path);
    file.map(Into::into).or_cannot("write", &path)
}

/// Starts the controller unless it is running, and returns its process id. If two start at once, one exits.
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
    command.stdout(log(&state_dir)?).stderr(log(&state_dir)?);
    Ok(command.spawn().or_failed(cannot)?.id())
}

/// Waits for the process to exit, and reaps it if it is a child of this one.
fn await_exit(pid: u32, ended: &OwnedFd, timeout: Duration) -> bool {
    let has_ended = Interrupt::default()
        .wait_for(ended, timeout)
        .unwrap_or(false);
    let _ = waitpid(Pid::from_raw(pid.cast_signed()), Some(WaitPidFlag::WNOHANG));
    has_ended
}

/// Stops the controller, and with it the member.
pub fn stop(state_dir: &Path) -> Result<()> {
    let Some((pid, ended)) =
        running(state_dir).and_then(|pid| Some((pid, watch::process(pid).ok()?)))
    else {
        return Ok(());
    };
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        // While the controller holds the lock, its process id has not been reused.
        if running(state_dir) == Some(pid) {
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
        if await_exit(pid, &ended, STOP_TIMEOUT) {
            return Ok(());
        }
    }
    Err(Error::failed(format!(
        "the fabric's controller, process {pid}, does not stop"
    )))
}

/// Keeps the controller running while the host is in a fabric, until this process gets a signal.
pub fn supervise(state_dir: PathBuf, interrupt: Interrupt) {
    std::thread::spawn(move || {
        while interrupt.check().is_ok() && File::Membership.path(&state_dir).exists() {
            let started = Instant::now();
            match start(&state_dir).map(|pid| (pid, watch::process(pid))) {
                Ok((pid, Ok(ended))) => {
                    watchdog::guard(pid, &ended);
                    await_exit(pid, &ended, Duration::ZERO);
                }
                Ok(_) => {}
                Err(error) => tracing::warn!("{error}"),
            }
            let rest = RESTART_DELAY.saturating_sub(started.elapsed());
            std::thread::sleep(rest.max(RESTART_DELAY / 10));
        }
    });
}
