//! The process between `netpipe kv lock` and its command, which stops the command before the lease
//! can end. It is a process of its own, so that this also holds if `kv lock` hangs or is killed.
//!
//! `kv lock` writes each renewal's deadlines to a pipe. The guard stops the command and all its
//! descendants when a deadline passes, or when the pipe is closed.

use std::ffi::OsString;
use std::io::{self, PipeReader, PipeWriter, Write as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitStatus};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid, waitpid};
use nix::unistd::{Pid, setpgid};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::net::unix::pipe::Receiver;
use tokio::signal::unix::{SignalKind, signal};

use super::child_process::{SignalableChild, SpawnedCommand, exit_status_to_shell_code};
use super::descendants::Descendants;
use super::lease_deadlines::{LeaseDeadlines, read_time_since_boot};
use super::session::TerminationSignals;
use netpipe_base::{Error, Result, ResultExt as _};

/// The program name under which netpipe is the guard. Its arguments are the pipe's descriptor and the
/// command. The name lacks `netpipe`, so that one `pkill` does not kill both processes.
pub const LOCK_GUARD_NAME: &str = "lock-guard";

/// The exit status if the command was stopped because of the lease.
pub const LOCK_LOST_STATUS: u8 = 1;

/// A shell's exit status after Ctrl-C, which the guard does not get itself.
const INTERRUPTED_STATUS: i32 = 130;

/// `kv lock`'s end of the pipe. Dropping it stops the command.
pub struct DeadlineSender {
    writer: PipeWriter,
    /// Keeps a write from failing after the guard's exit.
    _reader: PipeReader,
}

impl DeadlineSender {
    pub fn send(&self, deadlines: LeaseDeadlines) {
        // After a failure, the earlier deadlines apply.
        let _ = (&self.writer).write_all(format!("{deadlines}\n").as_bytes());
    }
}

/// Starts the guard, which starts `command` when it gets the first deadlines.
pub fn spawn_lock_guard_process(
    command: &[OsString],
    variables: &[(&str, OsString)],
) -> Result<(SignalableChild, DeadlineSender)> {
    let error_message = || "cannot start the command's guard".into();
    let (reader, writer) = io::pipe().or_fail_with(error_message)?;
    fcntl(&reader, FcntlArg::F_SETFD(FdFlag::empty())).or_fail_with(error_message)?;

    let mut guard = Command::new("/proc/self/exe");
    guard
        .arg0(LOCK_GUARD_NAME)
        .arg(reader.as_raw_fd().to_string())
        .args(command)
        .envs(variables.iter().cloned());
    let sender = DeadlineSender { writer, _reader: reader };
    Ok((SpawnedCommand::spawn(&mut guard)?.into(), sender))
}

/// The guard's main function. Returns the command's status as a shell reports it.
pub fn run_lock_guard(args: &[OsString]) -> Result<u8> {
    let usage_error = || Error::usage("only `netpipe kv lock` runs this program");
    let [descriptor, program, arguments @ ..] = args else {
        return Err(usage_error());
    };
    let descriptor = descriptor.to_string_lossy().parse();
    let pipe = take_inherited_pipe(descriptor.map_err(|_| usage_error())?)
        .or_fail_with(|| "cannot use the pipe of `netpipe kv lock`".into())?;
    // Without this, `ps` shows `exe`.
    let _ = prctl::set_name(c"lock-guard");

    let mut command = Command::new(program);
    command.args(arguments);
    set_parent_death_signal_for_command(&mut command);
    netpipe_sys::watch::new_current_thread_runtime()?
        .block_on(run_command_until_lease_deadline(command, pipe))
}

#[allow(unsafe_code)]
fn take_inherited_pipe(descriptor: u16) -> io::Result<OwnedFd> {
    std::fs::symlink_metadata(format!("/proc/self/fd/{descriptor}"))?;
    // SAFETY: the descriptor is open, and this process has not opened any itself yet.
    let pipe = unsafe { OwnedFd::from_raw_fd(descriptor.into()) };
    fcntl(&pipe, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    Ok(pipe)
}

/// The last resort, if both the guard and `kv lock` are killed.
#[allow(unsafe_code)]
fn set_parent_death_signal_for_command(command: &mut Command) {
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(prctl::set_pdeathsig(Signal::SIGKILL)?)) };
}

async fn run_command_until_lease_deadline(mut command: Command, pipe: OwnedFd) -> Result<u8> {
    let error_message = || "cannot watch the command".into();
    let pipe = Receiver::from_owned_fd(pipe).or_fail_with(error_message)?;
    let mut renewals = BufReader::new(pipe).lines();
    let first_deadlines = read_lease_deadlines_from_pipe(&mut renewals).await;
    let Some(mut deadlines) = first_deadlines.filter(|deadlines| !deadlines.is_overdue()) else {
        return Ok(LOCK_LOST_STATUS);
    };

    let descendants = Descendants::adopt()?;
    let mut signals = TerminationSignals::install_handlers()?;
    let mut exits = signal(SignalKind::child()).or_fail_with(error_message)?;
    let mut command = SpawnedCommand::spawn(&mut command)?;
    // The command stays in the terminal's process group. The guard leaves it, and so outlasts a
    // signal that stops or kills the whole group.
    let _ = setpgid(Pid::this(), Pid::this());

    let mut was_signalled = false;
    // The status of an interrupted command, whose children keep the lock while they end.
    let mut final_status = None;
    loop {
        tokio::select! {
            biased;
            renewal = read_lease_deadlines_from_pipe(&mut renewals) => match renewal {
                Some(renewal) => deadlines = renewal,
                None => break,
            },
            () = deadlines.wait_until_overdue() => break,
            signal = signals.wait_for_signal() => {
                was_signalled = true;
                if final_status.is_some() {
                    descendants.send_signal(signal);
                } else {
                    let _ = kill(command.pid(), signal);
                }
            }
            status = async {
                descendants.wait_until_all_ended().await;
                final_status.unwrap_or(LOCK_LOST_STATUS)
            }, if final_status.is_some() => return Ok(status),
            _ = exits.recv(), if final_status.is_none() => {
                let Some(status) = reap_children(&mut command) else { continue };
                // A command that ends by itself may have started a daemon on purpose.
                if !was_signalled && !was_interrupted(status) {
                    return Ok(exit_status_to_shell_code(status));
                }
                final_status = Some(exit_status_to_shell_code(status));
                descendants.send_signal(Signal::SIGTERM);
            }
        }
    }

    let kill_time = deadlines.choose_kill_time(read_time_since_boot());
    descendants.stop(kill_time).await;
    Ok(LOCK_LOST_STATUS)
}

fn was_interrupted(status: ExitStatus) -> bool {
    status.signal().is_some() || status.code() == Some(INTERRUPTED_STATUS)
}

async fn read_lease_deadlines_from_pipe(
    renewals: &mut Lines<BufReader<Receiver>>,
) -> Option<LeaseDeadlines> {
    LeaseDeadlines::parse(&renewals.next_line().await.ok()??)
}

/// Reaps the adopted children too. Returns the status of `command`, if it has exited.
fn reap_children(command: &mut SpawnedCommand) -> Option<ExitStatus> {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    while let Ok(Some(orphan)) = waitid(Id::All, flags).map(|status| status.pid())
        && orphan != command.pid()
    {
        let _ = waitpid(orphan, None);
    }
    command.poll_exit_status()
}
