//! One SSH connection by which `netpipe fabric add` or `netpipe fabric upgrade` changes a host.
//!
//! The remote command is `sh`, which every login shell can start. Its stdin carries
//! `BECOME_ROOT_SCRIPT`, `STAGE_BINARIES_SCRIPT` with the binaries, and then the installer's
//! requests. A shell that read ahead would swallow data, so each script prints a marker line (a
//! *message*) before it waits for input, and that input is sent only after the marker.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::host_facts::DeployHostFacts;
use super::protocol::{InstallerReply, InstallerRequest, InterruptibleLineReader, MESSAGE_PREFIX};
use super::release::{AvailableReleases, ReleaseBinaries, VERSION};
use super::ssh_destination::SshDestination;
use super::sudo_password;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_spec::escape_and_truncate;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::sudo_user;
use netpipe_sys::wait_notice::print;

/// The script that replaces the remote shell with a root shell. It reports each stage in a line
/// that starts with `@netpipe`. sudo's password prompt is such a line too, so no script handles the
/// password.
///
/// The script spells `@netpipe root` in two parts: when sudo refuses, it quotes the command, and
/// that quote must not look like success.
const BECOME_ROOT_SCRIPT: &str = r#"{
echo "@netpipe connected $SSH_CONNECTION"
root='echo "@netpipe"" root $(uname -s) $(uname -m)"; exec sh'
[ "$(id -u)" != 0 ] || exec sh -c "$root" 2>&1
command -v sudo >/dev/null || { echo "@netpipe no-sudo"; exit 1; }
exec sudo -S -p '@netpipe password
' sh -c "$root" 2>&1
}
"#;

/// The script that receives the binaries into a directory with enough space and execute permission,
/// runs the installer, and cleans up.
///
/// After the marker `total`, it reads the size of all files in KiB. For each of the three files, it
/// reads the size in bytes after `size`, and the contents after `data`. After `version`, it reads
/// an empty line and starts the installer. It gives up with `no-room` if no directory is suitable,
/// and with `broken` if the programs do not run.
const STAGE_BINARIES_SCRIPT: &str = r#"{
PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin stage=
umask 022; cd /
trap 'rm -rf "$stage"' EXIT; trap 'exit 1' HUP INT TERM PIPE
echo "@netpipe total"; read -r total || exit 1
for above in /var/tmp /usr/local/lib /run; do
  set -- $(df -Pk "$above" | tail -n 1); [ "${4:-$total}" -lt "$total" ] && continue
  stage=$(mktemp -d "$above/.netpipe-install.XXXXXX") && touch "$stage/netpipe" &&
    chmod 700 "$stage/netpipe" && [ -x "$stage/netpipe" ] && break
  rm -rf "$stage"; stage=
done
[ -n "$stage" ] || { echo "@netpipe no-room"; exit 1; }
for name in netpipe netpipe-member netpipe.deb; do
  echo "@netpipe size"; read -r size || exit 1
  echo "@netpipe data"; head -c "$size" >"$stage/$name" || exit 1
  [ "$(wc -c <"$stage/$name")" -eq "$size" ] && chmod 700 "$stage/$name" || exit 1
done
"$stage/netpipe-member" --version >/dev/null && version=$("$stage/netpipe" --version) ||
  { echo "@netpipe broken"; exit 1; }
echo "@netpipe version $version"; read -r start || exit 1
env -i PATH="$PATH" HOME="$HOME" "$stage/netpipe" fabric installer
exit
}
"#;

/// SSH options that keep the user's settings from adding a terminal, a command or port forwardings,
/// and that detect a lost connection. Authentication and host key checking follow the user's
/// settings.
const SSH_OPTIONS: [&str; 4] =
    ["-T", "-oRemoteCommand=none", "-oClearAllForwardings=yes", "-oServerAliveInterval=15"];

const SSH_LOGIN_HINT: &str = "check that `ssh` alone can log in there from this shell";

const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a host may send nothing, or accept no input. The slowest step is a dpkg installation on
/// a memory card.
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);

/// How long a host may take to commit an installation, which only deletes two backup files.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The number of bytes that are uploaded between two checks for a signal.
const UPLOAD_CHUNK_BYTES: usize = 1 << 16;

/// The number of characters kept of an output line that may explain a failure.
const MAX_QUOTED_LINE_CHARS: usize = 300;

/// A connection to the installer on one host. When it ends, the host undoes uncommitted changes.
pub struct InstallerSession {
    /// The host's name in messages.
    pub label: String,
    pub facts: DeployHostFacts,
    /// The address at which this host reached the remote SSH server.
    pub server: Option<IpAddr>,
    /// The client address that the remote SSH server saw: this host's, a NAT's, or a jump host's.
    pub client: Option<IpAddr>,
    /// Whether the binaries were extracted from a Debian package.
    pub is_package: bool,
    /// The warnings already shown, so that each is printed only once.
    warnings: BTreeSet<String>,
    shell: RemoteShell,
}

impl InstallerSession {
    /// Connects to `destination`, or to this host if it is `None`, and starts the installer there.
    pub fn open(
        label: &str,
        destination: Option<&SshDestination>,
        releases: &AvailableReleases,
        interrupt: &Interrupt,
    ) -> Result<Self> {
        print(&format!("{label}: connecting"));

        // Run `sh` over SSH, or locally for this host. Shield the shell from Ctrl-C, because the
        // connection is needed to roll back the changes.
        let mut command = Command::new(destination.map_or("sh", |_| "ssh"));
        if let Some(destination) = destination {
            command.args(SSH_OPTIONS);
            command.args(["--", &destination.to_string(), "sh"]);
            sudo_user::set_command_to_run_as_invoker(&mut command)?;
        } else {
            command.process_group(0);
        }

        let mut shell = RemoteShell::start(command, interrupt)?;
        let Login { machine, client, server } = shell.become_root(label)?;
        let release = releases.for_architecture(&machine)?;
        shell.upload_and_start_installer(label, release)?;

        print(&format!("{label}: checking the host"));
        let facts = match shell.receive_reply()? {
            InstallerReply::Facts(facts) => *facts,
            InstallerReply::Failed(failure) => return Err(failure.into()),
            _ => return Err(unexpected_reply_error()),
        };

        Ok(Self {
            label: label.into(),
            facts,
            server,
            client,
            is_package: release.is_package,
            shell,
            warnings: BTreeSet::new(),
        })
    }

    fn send_request(&mut self, request: &InstallerRequest) -> Result<()> {
        let line =
            serde_json::to_string(request).or_fail_with(|| "cannot write a request".into())?;
        self.shell.send(format!("{line}\n").as_bytes());
        Ok(())
    }

    fn receive_final_reply(&mut self) -> Result<InstallerReply> {
        loop {
            match self.shell.receive_reply()? {
                InstallerReply::Progress(text) => print(&format!("{}: {text}", self.label)),
                InstallerReply::Warning(text) => {
                    if self.warnings.insert(text.clone()) {
                        print(&format!("warning: {}: {text}", self.label));
                    }
                }
                reply => return Ok(reply),
            }
        }
    }

    pub fn send_and_expect_done(&mut self, request: &InstallerRequest) -> Result<()> {
        match self.send_and_receive(request)? {
            InstallerReply::Done => Ok(()),
            _ => Err(unexpected_reply_error()),
        }
    }

    /// Sends `request`, and returns the installer's final reply. A `Failed` reply becomes an error.
    pub fn send_and_receive(&mut self, request: &InstallerRequest) -> Result<InstallerReply> {
        self.send_request(request)?;
        match self.receive_final_reply()? {
            InstallerReply::Failed(failure) => Err(failure.into()),
            reply => Ok(reply),
        }
    }

    /// Makes the installation permanent. Signals are ignored meanwhile, because interrupting would
    /// leave the outcome unknown.
    pub fn commit(&mut self) -> Result<()> {
        // For the duration of the request, use a default `Interrupt`, which no signal triggers.
        let interrupt = std::mem::take(&mut self.shell.interrupt);
        self.shell.read_timeout = Some(COMMIT_TIMEOUT);
        let result = self.send_and_expect_done(&InstallerRequest::Commit);
        self.shell.interrupt = interrupt;

        let hint = "the host may have kept or undone the changes; see `netpipe fabric status`";
        result.map_err(|error| error.with_hint(hint))
    }

    /// Rolls back the installation after `error`, and returns `error` with a hint about the
    /// outcome. `success_hint` is used if the rollback succeeds.
    pub fn undo(&mut self, error: Error, success_hint: &str) -> Error {
        print(&format!("{}: undoing the changes", self.label));
        // Clear the first signal, so that only a second one aborts the rollback.
        self.shell.interrupt.clear_received_signal();

        let outcome = self.request_undo();

        let label = &self.label;
        error.with_hint(match outcome {
            Ok(None) => success_hint.into(),
            Ok(Some(undo_error)) => {
                format!("not all changes on `{label}` were undone: {undo_error}")
            }
            Err(_) => format!(
                "`{label}` has not confirmed the undo: it undoes the changes when the \
                 connection ends, but after a power cut it keeps them; run the same command \
                 again in a minute"
            ),
        })
    }

    /// Asks the installer to roll back, and waits for its confirmation. Returns the installer's
    /// error if the rollback was incomplete.
    fn request_undo(&mut self) -> Result<Option<Error>> {
        self.send_request(&InstallerRequest::Undo)?;
        loop {
            // Skip the reply to an interrupted request, which arrives first.
            if let InstallerReply::Undone(failure) = self.receive_final_reply()? {
                return Ok(failure.map(Error::from));
            }
        }
    }
}

struct Login {
    /// The output of `uname -m`.
    machine: String,
    /// The client's address as the SSH server sees it.
    client: Option<IpAddr>,
    server: Option<IpAddr>,
}

struct RemoteShell {
    child: Child,
    /// The shell's input. `None` once it has been closed, or a write has failed.
    input: Option<ChildStdin>,
    output: InterruptibleLineReader<ChildStdout>,
    /// The last output line without a marker, which is used to explain a failure.
    last_line: String,
    /// How long to wait for output. `None` until login completes, because ssh may be prompting the
    /// user.
    read_timeout: Option<Duration>,
    interrupt: Interrupt,
}

impl RemoteShell {
    fn start(mut command: Command, interrupt: &Interrupt) -> Result<Self> {
        let program = command.get_program().display().to_string();
        let error_context = || format!("cannot run {program}");
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = spawned.or_fail_with(error_context)?;
        let output = child.stdout.take().ok_or_else(|| Error::failed(error_context()))?;

        Ok(Self {
            input: child.stdin.take(),
            output: InterruptibleLineReader::new(output),
            child,
            last_line: String::new(),
            read_timeout: None,
            interrupt: interrupt.clone(),
        })
    }

    /// Writes `bytes` to the shell. Write failures are ignored, because the next read reports the
    /// signal or why the shell exited.
    fn send(&mut self, bytes: &[u8]) {
        // A writable pipe accepts `PIPE_BUF` bytes without blocking (pipe(7)).
        for chunk in bytes.chunks(libc::PIPE_BUF) {
            let Some(input) = &mut self.input else { return };
            match self.interrupt.wait_writable(input, IDLE_TIMEOUT) {
                Ok(true) => {
                    if input.write_all(chunk).is_err() {
                        self.input = None;
                    }
                }
                // The host has accepted no input for too long, so give up the connection.
                Ok(false) => self.close_stdin_to_trigger_rollback(),
                // A signal has arrived, or the wait has failed.
                Err(_) => return,
            }
        }
    }

    /// Closes the shell's input, which makes the host roll back its changes. If the login has
    /// completed, also sets the read timeout to zero, so that later reads do not wait.
    fn close_stdin_to_trigger_rollback(&mut self) {
        self.input = None;
        if self.has_logged_in() {
            self.read_timeout = Some(Duration::ZERO);
        }
    }

    fn has_logged_in(&self) -> bool {
        self.read_timeout.is_some()
    }

    /// Reads output up to the next marker line, and returns the text after the marker.
    fn receive_message(&mut self) -> Result<String> {
        while let Some(line) = self.output.read_line(&self.interrupt, self.read_timeout)? {
            // Other output, such as an error from the shell, is kept in case it explains a later
            // failure.
            match line.split_once(MESSAGE_PREFIX) {
                Some((_, message)) => return Ok(message.trim_end().into()),
                None if line.trim().is_empty() => {}
                None => self.last_line = line.trim().chars().take(MAX_QUOTED_LINE_CHARS).collect(),
            }
        }

        self.close_stdin_to_trigger_rollback();
        Err(self.connection_ended_error())
    }

    /// Builds the error for a shell whose output has ended, quoting its last line if there is one.
    fn connection_ended_error(&self) -> Error {
        let line = &self.last_line;
        if !self.has_logged_in() {
            let error = if line.is_empty() {
                Error::unreachable("ssh has failed")
            } else {
                Error::unreachable(format!("ssh has failed, and the host reports: {line}"))
            };
            return error.with_hint(SSH_LOGIN_HINT);
        }

        if line.is_empty() {
            Error::unreachable("the connection was lost, or the host is not responding")
        } else {
            Error::unreachable(format!("the connection has ended after: {line}"))
        }
    }

    /// Receives the next marker line, which must start with `keyword`, and returns the rest of it.
    fn expect_message(&mut self, keyword: &str) -> Result<String> {
        let message = self.receive_message()?;
        let rest = message.strip_prefix(keyword).ok_or_else(unexpected_reply_error)?;
        Ok(rest.trim().into())
    }

    fn become_root(&mut self, label: &str) -> Result<Login> {
        self.send(BECOME_ROOT_SCRIPT.as_bytes());
        let connection = self.expect_message("connected")?;
        // `SSH_CONNECTION` has the fields client address, client port, server address, server port.
        let parse_field = |index: usize| connection.split(' ').nth(index)?.parse::<IpAddr>().ok();
        let client = parse_field(0);
        let server = parse_field(2);

        // The login is complete, so the host must now answer in time. Forget the host's last output
        // line, because a greeting explains no later failure.
        self.read_timeout = Some(IDLE_TIMEOUT);
        self.last_line.clear();

        let mut prompt = format!("Password for sudo on {label}: ");
        loop {
            let message =
                self.receive_message().map_err(|error| self.explain_sudo_refusal(error))?;
            match Vec::from_iter(message.split(' '))[..] {
                ["root", "Linux", machine] => {
                    return Ok(Login { machine: machine.into(), client, server });
                }
                ["root", ..] => return Err(Error::failed("it does not run Linux")),
                ["password"] => {
                    let password = sudo_password::prompt_on_terminal(&prompt, &self.interrupt)?;
                    self.send(format!("{password}\n").as_bytes());
                    prompt = format!("Try again. Password for sudo on {label}: ");
                }
                ["no-sudo"] => {
                    let message = "the user there is not root, and sudo is not installed";
                    return Err(
                        Error::failed(message).with_hint("log in as root, or install sudo there")
                    );
                }
                _ => return Err(unexpected_reply_error()),
            }
        }
    }

    /// Replaces a lost connection with sudo's refusal, if sudo printed a line before the end.
    fn explain_sudo_refusal(&self, error: Error) -> Error {
        if error.kind() != ErrorKind::Unreachable || self.last_line.is_empty() {
            return error;
        }
        Error::failed(format!("sudo has refused: {}", self.last_line)).with_hint(
            "log in as root, or as a user who may run any command with sudo, \
                 without `requiretty`",
        )
    }

    fn upload_and_start_installer(&mut self, label: &str, release: &ReleaseBinaries) -> Result<()> {
        self.last_line.clear();
        self.send(STAGE_BINARIES_SCRIPT.as_bytes());

        let files = [&release.netpipe, &release.member, &release.package];
        let total: usize = files.iter().map(|file| file.len()).sum();
        let size = format!("{} MiB", total.div_ceil(1 << 20));
        print(&format!("{label}: copying the programs ({size})"));
        self.expect_message("total")?;
        // The script compares the total with the output of `df -k`, so send it in KiB.
        self.send(format!("{}\n", total.div_ceil(1 << 10)).as_bytes());

        let mut sent = 0;
        let mut last_progress = Instant::now();
        for file in files {
            // The marker is `size` unless the script has given up.
            if self.receive_message()? == "no-room" {
                let message = format!(
                    "it has no room for {size} of programs in /var/tmp, /usr/local/lib or /run"
                );
                return Err(Error::failed(message)
                    .with_hint("free some space in one of these that is not mounted `noexec`"));
            }
            self.send(format!("{}\n", file.len()).as_bytes());
            self.expect_message("data")?;
            for chunk in file.chunks(UPLOAD_CHUNK_BYTES) {
                self.interrupt.fail_if_interrupted()?;
                self.send(chunk);
                sent += chunk.len();
                if last_progress.elapsed() > PROGRESS_INTERVAL {
                    print(&format!("{label}: copied {} %", sent * 100 / total));
                    last_progress = Instant::now();
                }
            }
        }
        self.check_version_and_start_installer(release)
    }

    /// Tells the host to start the installer, if the uploaded binaries run there and have this
    /// program's version.
    fn check_version_and_start_installer(&mut self, release: &ReleaseBinaries) -> Result<()> {
        let source = &release.source;
        let message = self.receive_message()?;
        let hint = format!("pass a release archive of netpipe {VERSION} with --from");

        let problem = match message.strip_prefix("version netpipe ") {
            // The version is right. The script waits for an empty line before it starts the
            // installer.
            Some(VERSION) => {
                self.send(b"\n");
                return Ok(());
            }
            Some(remote_version) => format!(
                "{source} has version {}, and this program has {VERSION}",
                escape_and_truncate(remote_version)
            ),
            None => format!("the programs of {source} do not run there: {}", self.last_line),
        };
        Err(Error::failed(problem).with_hint(hint))
    }

    fn receive_reply(&mut self) -> Result<InstallerReply> {
        serde_json::from_str(&self.receive_message()?).map_err(|_| unexpected_reply_error())
    }
}

impl Drop for RemoteShell {
    fn drop(&mut self) {
        // Closing the input makes the installer exit. Give the host time to clean up, unless the
        // login never completed.
        self.input = None;
        let timer = Interrupt::default()
            .new_interruptible_retry_timer(CLEANUP_TIMEOUT, Duration::from_millis(10));
        while matches!(self.child.try_wait(), Ok(None)) {
            if !self.has_logged_in() || !timer.sleep_before_retry().unwrap_or(false) {
                // Use SIGTERM rather than SIGKILL, so that ssh can restore the terminal after a
                // prompt.
                let _ = kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGTERM);
                return;
            }
        }
    }
}

pub fn unexpected_reply_error() -> Error {
    Error::failed("it has sent an unexpected response")
}
