//! `netpipe fabric installer`: the remote half of `netpipe fabric add` and `netpipe fabric
//! upgrade`.
//!
//! An installation is provisional until the session sends `Commit` or `Undo`. If the connection is
//! lost, or the session stays silent for too long, nobody could ask for a rollback any more, so the
//! installer restores the host by itself.

use std::fs;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::fcntl::{Flock, FlockArg};

use super::binaries::{BinaryInstallUndoLog, InstallMethod};
use super::host_facts::{DeployHostFacts, is_running_old_binary};
use super::protocol::{InstallerReply, InstallerRequest, InterruptibleLineReader, MESSAGE_PREFIX};
use super::rollback_snapshot::{self, PreInstallSnapshot};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::FabricFileName;
use netpipe_context::{HostGlobalOptions, StoreAccessMode, agent};
use netpipe_host::setup::{systemd, units};
use netpipe_sys::lock::is_file_at_path;
use netpipe_sys::signal::Interrupt;

/// The lock file that prevents concurrent installations. It is in /run because the state directory
/// may not exist yet.
const LOCK_FILE: &str = "/run/netpipe-install.lock";

/// The exclusive lock on a lock file. Dropping it removes the file and releases the lock.
struct InstallLock {
    _lock: Flock<fs::File>,
    path: PathBuf,
}

impl InstallLock {
    fn acquire() -> Result<Self> {
        loop {
            let mut options = fs::File::options();
            let file = options.append(true).create(true).mode(0o600).open(LOCK_FILE);
            let file = file.or_fail_with(|| format!("cannot create `{LOCK_FILE}`"))?;

            if let Some(lock) = Self::lock_opened_file(file, Path::new(LOCK_FILE))? {
                return Ok(lock);
            }
        }
    }

    /// Locks `file`, which was opened at `path`. Returns `None` if the lock's previous holder has
    /// removed the file since, because a lock on a removed file excludes nobody.
    fn lock_opened_file(file: fs::File, path: &Path) -> Result<Option<Self>> {
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| {
            Error::conflict("another `fabric add` or `fabric upgrade` is changing it").with_hint(
                "run the command again when that one has finished; after a lost connection, \
                     it stops within a few minutes",
            )
        })?;
        if !is_file_at_path(&lock, path) {
            return Ok(None);
        }

        Ok(Some(Self { _lock: lock, path: path.to_owned() }))
    }
}

impl Drop for InstallLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// An installation that the session has not confirmed yet, with the state needed to roll it back.
struct UncommittedInstall {
    baseline: PreInstallSnapshot,
    programs: BinaryInstallUndoLog,
    _lock: InstallLock,
}

struct Installer<'a> {
    options: &'a HostGlobalOptions,
    /// Writes a line to the session.
    write: &'a dyn Fn(&str),
    /// The installation that awaits a commit or a rollback, if any.
    pending: Option<UncommittedInstall>,
}

/// Serves a session's requests on stdin, and passes the replies to `write`. If stdin closes, a
/// signal arrives or the commit timeout passes, any unconfirmed installation is rolled back.
pub fn serve_stdin_requests(options: &HostGlobalOptions, write: &dyn Fn(&str)) -> Result<()> {
    let interrupt = Interrupt::install_handlers()?;
    let input = std::io::stdin().as_fd().try_clone_to_owned();
    let mut input = InterruptibleLineReader::new(fs::File::from(
        input.or_fail_with(|| "cannot read stdin".into())?,
    ));

    let mut installer = Installer { options, write, pending: None };

    // The installer speaks first: it describes this host without being asked.
    installer.send_reply(&match read_host_facts(options, &interrupt) {
        Ok(facts) => InstallerReply::Facts(facts.into()),
        Err(error) => InstallerReply::Failed(error.into()),
    });

    let mut read_timeout = None;
    while let Ok(Some(line)) = input.read_line(&interrupt, read_timeout)
        && let Ok(request) = serde_json::from_str::<InstallerRequest>(&line)
    {
        // Only the request that follows an installation has a deadline.
        read_timeout = match &request {
            InstallerRequest::Install { commit_timeout, .. } => Some(*commit_timeout),
            _ => None,
        };
        let reply = installer.handle_request(request);
        installer.send_reply(&reply.unwrap_or_else(|error| InstallerReply::Failed(error.into())));
    }

    // The input has ended, timed out or become unreadable. After a commit, there is nothing left to
    // undo.
    installer.undo()
}

/// Reads this host's facts. Fails if an earlier installer holds the lock: it may have lost its
/// connection and still be rolling back, which would make the facts stale.
fn read_host_facts(options: &HostGlobalOptions, interrupt: &Interrupt) -> Result<DeployHostFacts> {
    let lock = InstallLock::acquire()?;
    let ctx = options.build_context(StoreAccessMode::Report, interrupt.clone())?;
    drop(lock);
    DeployHostFacts::read(&ctx)
}

impl Installer<'_> {
    fn handle_request(&mut self, request: InstallerRequest) -> Result<InstallerReply> {
        let options = self.options;
        let open_context = || options.build_context(StoreAccessMode::Report, Interrupt::default());
        match request {
            InstallerRequest::Check(requirements) => {
                let address = requirements.check_kernel_and_ports(&open_context()?)?;
                Ok(InstallerReply::Address(address))
            }
            InstallerRequest::Firewall(requirements, peers) => {
                let missing_rules = requirements.check_firewall(&open_context()?, &peers);
                Ok(InstallerReply::Closed(missing_rules))
            }
            InstallerRequest::Connect(requirements) => {
                requirements.check_manager_reachable()?;
                Ok(InstallerReply::Done)
            }
            InstallerRequest::Install { method, token, advertise, .. } => {
                self.install(&method, token.as_deref(), advertise)?;
                Ok(InstallerReply::Done)
            }
            InstallerRequest::Commit => {
                if let Some(install) = self.pending.take() {
                    install.programs.commit();
                }
                Ok(InstallerReply::Done)
            }
            InstallerRequest::Undo => {
                let failure = self.undo().err().map(Into::into);
                Ok(InstallerReply::Undone(failure))
            }
        }
    }

    fn send_reply(&self, reply: &InstallerReply) {
        if let Ok(line) = serde_json::to_string(reply) {
            (self.write)(&format!("{MESSAGE_PREFIX}{line}\n"));
        }
    }

    fn send_progress(&self, text: &str) {
        self.send_reply(&InstallerReply::Progress(text.into()));
    }

    /// Installs the binaries, restarts the services if an agent is running, and joins the fabric if
    /// there is a `token`. The changes stay in `pending` until they are committed or undone, even
    /// after an error.
    fn install(
        &mut self,
        method: &InstallMethod,
        token: Option<&str>,
        advertise: Option<IpAddr>,
    ) -> Result<()> {
        let lock = InstallLock::acquire()?;
        let state_dir = self.options.with_settings_file_defaults()?.state_dir_or_default();

        // A host that is told to join may still have the files of a membership that the fabric no
        // longer lists.
        if token.is_some() && FabricFileName::Membership.path(&state_dir).exists() {
            self.send_progress("leaving the fabric, which has removed it");
            let force = false;
            rollback_snapshot::leave_fabric_without_drain(self.options, force)?;
        }

        // Take the snapshot and set `pending` before anything is installed, so that a failure at
        // any later point can be undone. `Keep` leaves the existing executable in place.
        let baseline = PreInstallSnapshot::capture(self.options)?;
        let programs = BinaryInstallUndoLog::default();
        if !matches!(method, InstallMethod::Keep(_)) {
            self.send_progress("installing the programs");
        }
        let pending = self.pending.insert(UncommittedInstall { baseline, programs, _lock: lock });
        pending.programs.install(method)?;

        let program = method.program_path();
        if let Some(agent_pid) = agent::running_pid(&state_dir) {
            self.restart_services(method, agent_pid, &state_dir)?;
        }

        let Some(token) = token else {
            return Ok(());
        };

        self.send_progress("joining the fabric");
        // The `-` makes `fabric join` read the token from its standard input.
        let advertise_option = advertise.map(|address| format!("--advertise={address}"));
        let mut join_args = vec!["fabric", "join", "-"];
        if let Some(option) = &advertise_option {
            join_args.push(option);
        }
        self.run_installed_program(program, &join_args, token)
    }

    /// Runs `netpipe setup`, and restarts the agent and the controller if they still run the
    /// previous executable.
    fn restart_services(
        &self,
        method: &InstallMethod,
        agent_pid: u32,
        state_dir: &Path,
    ) -> Result<()> {
        let program = method.program_path();
        self.send_progress("restarting the services");

        // Skip `netpipe setup` for a Debian package: the package's scripts have already run it, and
        // they leave disabled services disabled.
        if *method != InstallMethod::Package {
            self.run_installed_program(program, &["setup"], "")?;
        }
        if is_running_old_binary(agent_pid, program) {
            systemd::restart(units::AGENT_UNIT)?;
        }

        // Stopping the controller is enough: the agent restarts it, and the controller restarts its
        // Raft member.
        let controller_pid = netpipe_fabric::controller_process::running_pid(state_dir);
        if controller_pid.is_some_and(|pid| is_running_old_binary(pid, program)) {
            netpipe_fabric::controller_process::stop(state_dir)?;
        }
        Ok(())
    }

    /// Runs a command with the installed executable rather than this uploaded copy, because netpipe
    /// writes its own path into the systemd units and hooks that it creates.
    fn run_installed_program(&self, program: &Path, args: &[&str], input: &str) -> Result<()> {
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::piped());
        let spawned = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut child = spawned.or_file_error("run", program)?;

        if let Some(mut stdin) = child.stdin.take() {
            let _ = stdin.write_all(input.as_bytes());
        }
        let output = child.wait_with_output().or_file_error("run", program)?;

        let stderr = String::from_utf8_lossy(&output.stderr);
        for text in stderr.lines().filter_map(|line| line.strip_prefix("warning: ")) {
            self.send_reply(&InstallerReply::Warning(text.into()));
        }

        match output.status.code() {
            Some(0) => Ok(()),
            code => Err(parse_error_from_stderr(&stderr, code)),
        }
    }

    /// Rolls back the pending installation, if there is one. Holds its lock until that is done.
    fn undo(&mut self) -> Result<()> {
        let Some(UncommittedInstall { baseline, programs, _lock }) = self.pending.take() else {
            return Ok(());
        };
        // The programs' package may be purged, with netpipe's records and settings, only if netpipe
        // was unused on this host before.
        baseline.restore(|| programs.undo(baseline.was_unused))
    }
}

/// Reconstructs the error that a failed netpipe printed. Drops its "nothing has changed" hints,
/// because the session reports that for the installation as a whole.
fn parse_error_from_stderr(stderr: &str, code: Option<i32>) -> Error {
    // The output has any warnings, then `error: ` with the message, and then one `hint: ` for each
    // hint.
    let message = stderr.split_once("error: ").map(|(_, rest)| rest);
    let mut parts = message.unwrap_or("netpipe has crashed").trim_end().split("\nhint: ");
    let message = parts.next().unwrap_or_default();

    let error = match code {
        // Exit code 3 means a conflict.
        Some(3) => Error::conflict(message),
        _ => Error::failed(message),
    };
    let hints = parts.filter(|hint| !hint.starts_with("nothing"));
    hints.fold(error, Error::with_hint)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::{InstallLock, parse_error_from_stderr};

    #[test]
    fn a_lock_file_that_its_holder_has_removed_grants_no_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        let open = || File::create(&path).unwrap();
        let lock = |file| InstallLock::lock_opened_file(file, &path);

        let first_holder = lock(open()).unwrap().unwrap();
        let removed_file = open();
        let replaced_file = open();
        drop(first_holder);
        assert!(lock(removed_file).unwrap().is_none());

        let _second_holder = lock(open()).unwrap().unwrap();
        assert!(lock(replaced_file).unwrap().is_none());
        assert!(lock(open()).is_err());
    }

    #[test]
    fn the_error_of_the_installed_program_keeps_its_lines_hints_and_status() {
        let stderr =
            "warning: w\nerror: two\n  conflicts\nhint: rename\nhint: nothing has changed\n";
        let error = parse_error_from_stderr(stderr, Some(3));
        assert_eq!(error.to_string(), "two\n  conflicts");
        assert_eq!(error.hints(), ["rename"]);
        assert_eq!(error.exit_code(), 3);
        assert_eq!(parse_error_from_stderr("", None).to_string(), "netpipe has crashed");
    }
}
