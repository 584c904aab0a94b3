//! `netpipe fabric installer`: the staged program, which inspects and changes its host on a session's requests.

use std::fs;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::fcntl::{Flock, FlockArg};

use super::baseline::{self, Baseline};
use super::facts::{Facts, is_outdated};
use super::programs::{Method, Programs};
use super::protocol::{Lines, MARK, Reply, Request};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::records::membership::File;
use netpipe_context::{HostOptions, Purpose, agent};
use netpipe_host::setup::{systemd, units};
use netpipe_sys::signal::Interrupt;

/// The state directory may not exist yet, so the lock is elsewhere.
const LOCK: &str = "/run/netpipe-install.lock";

struct Lock {
    _held: Flock<fs::File>,
}

impl Lock {
    fn take() -> Result<Self> {
        let mut options = fs::File::options();
        let file = options.append(true).create(true).mode(0o600).open(LOCK);
        let file = file.or_failed(|| format!("cannot create `{LOCK}`"))?;
        let held = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| {
            Error::conflict("another `fabric add` or `fabric upgrade` is changing it")
                .hint("run the command again when that one has finished; after a lost connection, it stops within a few minutes")
        });
        held.map(|_held| Self { _held })
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = fs::remove_file(LOCK);
    }
}

/// A change that the session has not confirmed yet.
struct Pending {
    baseline: Baseline,
    programs: Programs,
    _lock: Lock,
}

struct Installer<'a> {
    options: &'a HostOptions,
    write: &'a dyn Fn(&str),
    pending: Option<Pending>,
}

/// Answers the requests on stdin. If stdin ends or a signal arrives, a change that is not confirmed is undone.
pub fn run(options: &HostOptions, write: &dyn Fn(&str)) -> Result<()> {
    let interrupt = Interrupt::install()?;
    let input = std::io::stdin().as_fd().try_clone_to_owned();
    let mut input = Lines::new(fs::File::from(
        input.or_failed(|| "cannot read stdin".into())?,
    ));
    let mut installer = Installer {
        options,
        write,
        pending: None,
    };
    // An installer that has lost its connection may still undo its changes, so the facts would not last.
    let ctx = Lock::take().and_then(|_| options.context(Purpose::Report, interrupt.clone()));
    installer.send(&match ctx.and_then(|ctx| Facts::read(&ctx)) {
        Ok(facts) => Reply::Facts(facts.into()),
        Err(error) => Reply::Failed(error.into()),
    });
    let mut limit = None;
    while let Ok(Some(line)) = input.read(&interrupt, limit.take())
        && let Ok(request) = serde_json::from_str(&line)
    {
        let ctx = || options.context(Purpose::Report, Interrupt::default());
        let reply = match request {
            Request::Check(needs) => ctx()
                .and_then(|ctx| needs.check_host(&ctx))
                .map(Reply::Address),
            Request::Firewall(needs, peers) => {
                ctx().map(|ctx| Reply::Closed(needs.check_firewall(&ctx, &peers)))
            }
            Request::Connect(needs) => needs.check_managers().map(|()| Reply::Done),
            Request::Install {
                method,
                token,
                advertise,
                patience,
            } => {
                limit = Some(patience);
                installer
                    .install(&method, token.as_deref(), advertise)
                    .map(|()| Reply::Done)
            }
            Request::Commit => {
                let pending = installer.pending.take();
                pending.into_iter().for_each(|it| it.programs.commit());
                Ok(Reply::Done)
            }
            Request::Undo => Ok(Reply::Undone(installer.undo().err().map(Into::into))),
        };
        installer.send(&reply.unwrap_or_else(|error| Reply::Failed(error.into())));
    }
    installer.undo()
}

impl Installer<'_> {
    fn send(&self, reply: &Reply) {
        if let Ok(line) = serde_json::to_string(reply) {
            (self.write)(&format!("{MARK}{line}\n"));
        }
    }

    fn progress(&self, text: &str) {
        self.send(&Reply::Progress(text.into()));
    }

    fn install(
        &mut self,
        method: &Method,
        token: Option<&str>,
        advertise: Option<IpAddr>,
    ) -> Result<()> {
        let _lock = Lock::take()?;
        let state_dir = self.options.completed()?.directory();
        if token.is_some() && File::Membership.path(&state_dir).exists() {
            self.progress("leaving the fabric, which has removed it");
            baseline::leave(self.options, false)?;
        }
        let (baseline, programs) = (Baseline::take(self.options)?, Programs::default());
        if !matches!(method, Method::Keep(_)) {
            self.progress("installing the programs");
        }
        let pending = self.pending.insert(Pending {
            baseline,
            programs,
            _lock,
        });
        pending.programs.install(method)?;
        let program = method.program();
        if let Some(pid) = agent::process(&state_dir) {
            self.progress("restarting the services");
            // The package has done its own setup, which leaves disabled services alone.
            if *method != Method::Package {
                self.call(program, &["setup"], "")?;
            }
            if is_outdated(pid, program) {
                systemd::restart(units::AGENT)?;
            }
            // The agent starts the controller again, and the controller its member.
            if netpipe_fabric::process::running(&state_dir)
                .is_some_and(|pid| is_outdated(pid, program))
            {
                netpipe_fabric::process::stop(&state_dir)?;
            }
        }
        let Some(token) = token else {
            return Ok(());
        };
        self.progress("joining the fabric");
        let advertise = advertise.map(|address| format!("--advertise={address}"));
        let words = ["fabric", "join", "-"]
            .into_iter()
            .chain(advertise.as_deref());
        self.call(program, &Vec::from_iter(words), token)
    }

    /// Runs the installed program, because the units and hooks that a program writes contain its own path.
    fn call(&self, program: &Path, words: &[&str], input: &str) -> Result<()> {
        let mut command = Command::new(program);
        command.args(words).stdin(Stdio::piped());
        let started = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut child = started.or_cannot("run", program)?;
        let _ = (child.stdin.take()).map(|mut pipe| pipe.write_all(input.as_bytes()));
        let ended = child.wait_with_output().or_cannot("run", program)?;
        let printed = String::from_utf8_lossy(&ended.stderr);
        for text in printed
            .lines()
            .filter_map(|it| it.strip_prefix("warning: "))
        {
            self.send(&Reply::Warning(text.into()));
        }
        match ended.status.code() {
            Some(0) => Ok(()),
            code => Err(error_in(&printed, code)),
        }
    }

    fn undo(&mut self) -> Result<()> {
        let Some(Pending {
            baseline,
            programs,
            _lock,
        }) = self.pending.take()
        else {
            return Ok(());
        };
        baseline.restore(|| programs.undo(baseline.was_unused))
    }
}

/// The error that a failed netpipe has printed. Its hints that nothing has changed are left out, because the session
/// reports that for the whole installation.
fn error_in(printed: &str, code: Option<i32>) -> Error {
    let message = printed.split_once("error: ").map(|(_, rest)| rest);
    let mut parts = message
        .unwrap_or("netpipe has crashed")
        .trim_end()
        .split("\nhint: ");
    let message = parts.next().unwrap_or_default();
    let error = match code {
        Some(3) => Error::conflict(message),
        _ => Error::failed(message),
    };
    let hints = parts.filter(|hint| !hint.starts_with("nothing"));
    hints.fold(error, Error::hint)
}

#[cfg(test)]
mod tests {
    use super::error_in;

    #[test]
    fn the_error_of_the_installed_program_keeps_its_lines_hints_and_status() {
        let printed =
            "warning: w\nerror: two\n  conflicts\nhint: rename\nhint: nothing has changed\n";
        let error = error_in(printed, Some(3));
        assert_eq!(error.to_string(), "two\n  conflicts");
        assert_eq!(error.hints(), ["rename"]);
        assert_eq!(error.exit_code(), 3);
        assert_eq!(error_in("", None).to_string(), "netpipe has crashed");
    }
}
