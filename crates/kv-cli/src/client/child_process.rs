//! Runs a program on behalf of a `netpipe kv` subcommand, without blocking the runtime, which may
//! have to keep a lease alive. Signals are passed on to the program, and its exit status is
//! reported as a shell would.

use std::cell::Cell;
use std::ffi::OsString;
use std::future::Future;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::ExitStatusExt;
use std::pin::Pin;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_spec::escape_and_truncate;

/// A shell reports a program that a signal has ended with this status plus the signal's number.
const SIGNAL_STATUS_BASE: u8 = 128;

#[derive(Debug)]
pub struct SpawnedCommand {
    name: String,
    pid: Pid,
    child: Child,
}

impl SpawnedCommand {
    pub fn start(
        (program, arguments): (&OsString, &[OsString]),
        variables: &[(&str, OsString)],
    ) -> Result<Self> {
        let mut command = Command::new(program);
        Self::spawn(command.args(arguments).envs(variables.iter().cloned()))
    }

    pub fn spawn(command: &mut Command) -> Result<Self> {
        let name = escape_and_truncate(&command.get_program().to_string_lossy());
        let child = command.spawn().map_err(|cause| {
            // Use the shell's exit codes for a program that is missing, or cannot be executed.
            let status = match cause.kind() {
                io::ErrorKind::NotFound => 127,
                _ => 126,
            };
            Error::exec_failed(status, format!("cannot run `{name}`")).with_cause(cause)
        })?;

        let pid = Pid::from_raw(i32::try_from(child.id()).unwrap_or(i32::MAX));
        Ok(Self { name, pid, child })
    }

    pub fn pid(&self) -> Pid {
        self.pid
    }

    pub fn poll_exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok()?
    }

    pub async fn wait_for_exit(self) -> Result<ExitStatus> {
        let Self { name, mut child, .. } = self;
        tokio::task::spawn_blocking(move || child.wait())
            .await
            .map_err(io::Error::other)
            .and_then(|status| status)
            .or_fail_with(|| format!("cannot wait for `{name}`"))
    }

    pub async fn wait_for_success(self) -> Result<()> {
        let name = self.name.clone();
        let status = self.wait_for_exit().await?;
        if status.success() {
            Ok(())
        } else {
            Err(Error::failed(format!("`{name}` failed: {status}")))
        }
    }
}

/// How long to wait for a new program to install a signal handler. No event reports the
/// installation, so `/proc` is polled.
const SIGNAL_HANDLER_TIMEOUT: Duration = Duration::from_secs(3);
const SIGNAL_HANDLER_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct SignalableChild {
    pid: Pid,
    /// Whether a SIGINT has already been received. On a terminal, the first SIGINT is not
    /// forwarded, because the terminal sends it to the program too.
    got_sigint: Cell<bool>,
    exit: Pin<Box<dyn Future<Output = Result<ExitStatus>>>>,
}

impl From<SpawnedCommand> for SignalableChild {
    fn from(running: SpawnedCommand) -> Self {
        Self {
            pid: running.pid,
            got_sigint: Cell::new(false),
            exit: Box::pin(running.wait_for_exit()),
        }
    }
}

impl SignalableChild {
    pub fn start(
        command: (&OsString, &[OsString]),
        variables: &[(&str, OsString)],
    ) -> Result<Self> {
        SpawnedCommand::start(command, variables).map(Self::from)
    }

    pub fn forward_signal(&self, signal: Signal) {
        let is_sigint = signal == Signal::SIGINT;
        let is_first_sigint = is_sigint && !self.got_sigint.get();
        if is_sigint {
            self.got_sigint.set(true);
        }

        let was_sent_by_terminal = is_first_sigint && io::stdin().is_terminal();
        if !was_sent_by_terminal {
            // Ignore errors: the child may have just exited.
            let _ = kill(self.pid, signal);
        }
    }

    /// Sends a signal once the child handles it, or after a timeout. Without a handler, the signal
    /// would kill a child that has just started.
    pub async fn send_signal_when_ready(&self, signal: Signal) {
        let start = Instant::now();
        while !self.has_signal_handler(signal) && start.elapsed() < SIGNAL_HANDLER_TIMEOUT {
            tokio::time::sleep(SIGNAL_HANDLER_POLL_INTERVAL).await;
        }
        let _ = kill(self.pid, signal);
    }

    /// Returns whether the child has a handler for `signal` (proc(5), `SigCgt`). Also returns
    /// `true` if the child's status cannot be read, as after its exit.
    fn has_signal_handler(&self, signal: Signal) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid));
        let status = status.unwrap_or_default();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
        let caught = caught.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
        let signal_bit = 1_u64 << (signal as i32 - 1);
        caught.is_none_or(|mask| mask & signal_bit != 0)
    }

    /// Waits for the program to exit, and returns its status as a shell reports it.
    pub async fn wait_for_exit(&mut self) -> Result<u8> {
        self.wait_for_exit_status().await.map(exit_status_to_shell_code)
    }

    pub async fn wait_for_exit_status(&mut self) -> Result<ExitStatus> {
        self.exit.as_mut().await
    }

    /// Waits for `program` to exit and returns its shell status, or waits forever if `program` is
    /// `None`.
    pub async fn wait_for_exit_if_started(program: &mut Option<Self>) -> Result<u8> {
        match program {
            Some(program) => program.wait_for_exit().await,
            None => std::future::pending().await,
        }
    }
}

/// Converts an exit status to the code that a shell reports: the program's exit code, or 128 plus
/// the signal number.
pub fn exit_status_to_shell_code(status: ExitStatus) -> u8 {
    let code = status
        .code()
        .unwrap_or_else(|| i32::from(SIGNAL_STATUS_BASE) + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(1)
}
