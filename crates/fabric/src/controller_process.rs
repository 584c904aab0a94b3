//! Starts, supervises and stops a host's controller, which outlives the command or agent that
//! started it. It holds a lock on a file with its PID, by which a later process finds it, and which
//! keeps a second controller from running.

use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::FabricFileName;
use netpipe_sys::lock::{self, PidFileLock};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{process, watch, watchdog};

const LOCK_CLASS: &str = "controller";

/// How long the controller may take to exit after each signal. A Raft leader first transfers its
/// leadership.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The minimum time between two starts of the controller.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The size above which the controller's log file is deleted when the log is next opened.
const MAX_LOG_BYTES: u64 = 1 << 20;

/// Takes the lock that marks this process as the controller. Returns `None` if another process
/// holds it.
pub(super) fn try_take_controller_pid_lock(state_dir: &Path) -> Result<Option<PidFileLock>> {
    lock::try_acquire_pid_lock(state_dir, LOCK_CLASS, "")
}

pub fn running_pid(state_dir: &Path) -> Option<u32> {
    lock::read_pid_lock_holder(state_dir, LOCK_CLASS, "")?.trim().parse().ok()
}

/// Opens the log for the controller and the store member: the journal if this process logs there,
/// otherwise a file.
pub(super) fn open_log(state_dir: &Path) -> Result<Stdio> {
    // systemd sets this variable for a service whose output goes to the journal.
    if std::env::var_os("JOURNAL_STREAM").is_some() {
        return Ok(Stdio::inherit());
    }

    let path = FabricFileName::Log.path(state_dir);
    if path.metadata().is_ok_and(|metadata| metadata.len() > MAX_LOG_BYTES) {
        FabricFileName::Log.remove(state_dir)?;
    }

    let file = std::fs::File::options().append(true).create(true).mode(0o600).open(&path);
    file.map(Into::into).or_file_error("write", &path)
}

/// Starts the controller unless it is running, and returns its PID. If two controllers start at
/// once, one of them exits.
pub fn start(state_dir: &Path) -> Result<u32> {
    if let Some(pid) = running_pid(state_dir) {
        return Ok(pid);
    }

    let context = || "cannot start the fabric's controller".to_owned();
    let state_dir = std::path::absolute(state_dir).or_fail_with(context)?;
    let mut command = process::set_cloexec_and_build_self_command(process::ParentDeathPolicy::None)
        .or_fail_with(context)?;
    command.args(["fabric", "controller", "--state-dir"]).arg(&state_dir);
    command.stdout(open_log(&state_dir)?).stderr(open_log(&state_dir)?);
    Ok(command.spawn().or_fail_with(context)?.id())
}

/// Waits for a process to exit, and reaps it if it is a child of this process. Returns whether it
/// exited in time.
fn wait_and_reap_with_timeout(pid: u32, pidfd: &OwnedFd, timeout: Duration) -> bool {
    let has_ended = Interrupt::default().wait_readable(pidfd, timeout).unwrap_or(false);
    let _ = waitpid(Pid::from_raw(pid.cast_signed()), Some(WaitPidFlag::WNOHANG));
    has_ended
}

/// Stops the controller, which also stops the local store member.
pub fn stop(state_dir: &Path) -> Result<()> {
    let Some(pid) = running_pid(state_dir) else {
        return Ok(());
    };
    let Ok(pidfd) = watch::open_pidfd(pid) else {
        return Ok(());
    };

    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        // Check the lock before signalling: while the controller holds it, its PID cannot have been
        // reused.
        if running_pid(state_dir) == Some(pid) {
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
        if wait_and_reap_with_timeout(pid, &pidfd, STOP_TIMEOUT) {
            return Ok(());
        }
    }
    Err(Error::failed(format!("the fabric's controller, process {pid}, does not stop")))
}

/// Starts a thread that keeps the controller running while the host is in a fabric, until this
/// process gets a signal. A hung controller is killed and restarted.
pub fn supervise(state_dir: PathBuf, interrupt: Interrupt) {
    std::thread::spawn(move || {
        while interrupt.fail_if_interrupted().is_ok()
            && FabricFileName::Membership.path(&state_dir).exists()
        {
            let started = Instant::now();
            match start(&state_dir) {
                Ok(pid) => kill_controller_if_hung_and_reap(pid),
                Err(error) => tracing::warn!("{error}"),
            }

            let remaining = RESTART_DELAY.saturating_sub(started.elapsed());
            std::thread::sleep(remaining.max(RESTART_DELAY / 10));
        }

        // During a leave, the agent restarts in the same process, whose child the controller still is.
        if let Some(pid) = running_pid(&state_dir) {
            kill_controller_if_hung_and_reap(pid);
        }
    });
}

fn kill_controller_if_hung_and_reap(pid: u32) {
    if let Ok(pidfd) = watch::open_pidfd(pid) {
        watchdog::watch_process_and_kill_if_hung(pid, &pidfd);
        wait_and_reap_with_timeout(pid, &pidfd, Duration::ZERO);
    }
}
