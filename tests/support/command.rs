//! Builds and runs a command of netpipe or of another program in a test's namespaces.

use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{setgid, setgroups, setuid};

use super::{Namespaces, RunOutput, RunningCommand};

/// No command of a test runs longer than this: a hang is a failure, not a wait.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// A command's arguments: one string to split into words, or a list.
pub trait IntoArgs {
    fn into_args(self) -> Vec<OsString>;
}

impl IntoArgs for &str {
    fn into_args(self) -> Vec<OsString> {
        self.split_whitespace().map(Into::into).collect()
    }
}

impl IntoArgs for &String {
    fn into_args(self) -> Vec<OsString> {
        self.as_str().into_args()
    }
}

impl IntoArgs for String {
    fn into_args(self) -> Vec<OsString> {
        self.as_str().into_args()
    }
}

impl<T: AsRef<OsStr>, const N: usize> IntoArgs for [T; N] {
    fn into_args(self) -> Vec<OsString> {
        self.iter().map(|word| word.as_ref().to_owned()).collect()
    }
}

impl<T: AsRef<OsStr>> IntoArgs for &[T] {
    fn into_args(self) -> Vec<OsString> {
        self.iter().map(|word| word.as_ref().to_owned()).collect()
    }
}

/// Chooses Docker's client. The current one takes 90 ms to start and 20.10 a third of that, so
/// 20.10 runs the subcommands that only pass a name to the engine.
fn docker_command(words: &[OsString]) -> Command {
    const OLD_CLIENT_SUBCOMMANDS: &str =
        "exec inspect kill logs ps rename restart rm start stop wait";
    let verb = words.get(if words.first().is_some_and(|first| first == "-H") { 2 } else { 0 });
    let is_plain =
        verb.is_some_and(|verb| OLD_CLIENT_SUBCOMMANDS.split(' ').any(|plain| verb == plain));
    let older = std::env::var_os("NETPIPE_TEST_DOCKER20").filter(|_| is_plain);
    let mut command = Command::new(Path::new(&older.unwrap_or_default()).join("docker"));
    // Go's garbage collector and threads take a third of the startup time.
    command.env("GOGC", "off").env("GOMAXPROCS", "1");
    command
}

pub(crate) fn clean_environment(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        let ours = ["NETPIPE_", "DOCKER_", "OVS_", "RUST_LOG"];
        if ours.iter().any(|start| text.starts_with(start)) {
            command.env_remove(&name);
        }
    }
    // Tests check the text that people see.
    command.env("LC_ALL", "C").env("NETPIPE_LOG_FORMAT", "text");
}

pub struct TestCommand<'a> {
    place: &'a Namespaces,
    command: Command,
}

impl<'a> TestCommand<'a> {
    /// A program in a namespace. It inherits no setting of netpipe's or Docker's.
    pub fn new(place: &'a Namespaces, program: impl AsRef<OsStr>, args: impl IntoArgs) -> Self {
        let words = args.into_args();
        let mut command = if program.as_ref() == "docker" {
            docker_command(&words)
        } else {
            Command::new(program)
        };
        command.args(words).stdin(Stdio::null());
        clean_environment(&mut command);
        Self { place, command }
    }

    #[must_use]
    pub fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.command.env(name, value);
        self
    }

    /// Sets several environment variables.
    #[must_use]
    pub fn envs<V: AsRef<OsStr>>(
        mut self,
        all: impl IntoIterator<Item = (&'static str, V)>,
    ) -> Self {
        self.command.envs(all);
        self
    }

    #[must_use]
    pub fn stdin_text(self, text: &str) -> Self {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(text.as_bytes()).unwrap();
        self.stdin(reader)
    }

    #[must_use]
    pub fn stdin(mut self, from: impl Into<Stdio>) -> Self {
        self.command.stdin(from);
        self
    }

    /// Arms a fault: `fail:3`, `kill:1`, `int:2`.
    #[must_use]
    pub fn inject_fault(self, fault: &str) -> Self {
        self.env("NETPIPE_FAULT", fault)
    }

    /// Runs the command as another user, without any capability.
    #[must_use]
    #[expect(unsafe_code, reason = "std changes the user before it looks for the program")]
    pub fn with_uid(mut self, id: u32) -> Self {
        // The capabilities stay until the program starts, because it may be below a closed home directory.
        let become_user = move || {
            let keep = libc::c_ulong::try_from(libc::SECBIT_NO_SETUID_FIXUP).unwrap();
            // SAFETY: this call takes only numbers.
            Errno::result(unsafe { libc::prctl(libc::PR_SET_SECUREBITS, keep) })?;
            setgroups(&[])?;
            setgid(id.into())?;
            Ok(setuid(id.into())?)
        };
        // SAFETY: the closure makes only system calls.
        unsafe { self.command.pre_exec(become_user) };
        self
    }

    #[must_use]
    pub fn current_dir(mut self, path: impl AsRef<Path>) -> Self {
        self.command.current_dir(path);
        self
    }

    /// Starts the command without capturing its output.
    #[track_caller]
    pub fn spawn(mut self) -> Child {
        let command = &mut self.command;
        self.place.run(move || command.spawn()).unwrap()
    }

    #[track_caller]
    pub fn spawn_piped(mut self) -> Child {
        self.command.stdout(Stdio::piped()).stderr(Stdio::piped());
        self.spawn()
    }

    /// Starts the command, and waits until it has stopped at its `nth` fault point.
    #[track_caller]
    pub fn spawn_stopped(self, nth: u32) -> RunningCommand {
        let command = RunningCommand(self.inject_fault(&format!("stop:{nth}")).spawn_piped());
        let stopped = waitpid(command.pid(), Some(WaitPidFlag::WUNTRACED)).unwrap();
        assert_eq!(stopped, WaitStatus::Stopped(command.pid(), Signal::SIGSTOP));
        command
    }

    #[track_caller]
    pub fn run(self) -> RunOutput {
        let line = format!("{:?}", self.command);
        RunOutput::wait(self.spawn_piped(), &line, COMMAND_TIMEOUT)
    }
}
