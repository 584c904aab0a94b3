//! `netpipe kv lock`

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::Args;

use super::prelude::*;
use super::run::Program;
use super::session::{Session, Stop};
use super::value::bytes;
use netpipe_store::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};

/// Acquire a lock, and hold it while a command runs
///
/// The command gets the key of the lock in ETCD_LOCK_KEY and its revision in ETCD_LOCK_REV, and
/// its exit status becomes that of `lock`. Without a COMMAND, `lock` prints the key and holds the
/// lock until SIGINT or SIGTERM. If the holder dies, the lock is released after --ttl.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe kv lock nightly
  netpipe kv lock nightly -- backup --all")]
pub struct Lock {
    /// The name of the lock
    name: OsString,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
    /// The time after which a dead holder loses the lock
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    ttl: i64,
}

impl Lock {
    pub async fn run(self, remote: Remote, printer: Printer<'_>) -> Result<()> {
        let name = bytes(self.name);
        let ask = |lease| {
            let name = name.clone();
            let remote = &remote;
            // Without a timeout: another client may hold it.
            async move { rpc!(remote.call(lock.lock(LockRequest { name, lease }))) }
        };
        let (mut session, held) = Session::in_turn(&remote, self.ttl, ask).await?;
        let runs = !self.command.is_empty();
        let outcome = hold(&self.command, held, &remote, &mut session, printer).await;
        let ended = session.end().await;
        outcome.and(if runs { told(ended, printer) } else { ended })
    }
}

/// Holds the lock while the command runs or until a signal, then releases it.
async fn hold(
    command: &[OsString],
    held: LockResponse,
    remote: &Remote,
    session: &mut Session<'_>,
    printer: Printer<'_>,
) -> Result<()> {
    let outcome = match command.split_first() {
        Some(program) => work(program, &held, session, printer).await,
        None => wait(&held, remote, session, printer).await,
    };
    let request = UnlockRequest { key: held.key };
    let unlocked = rpc!(remote.call(lock.unlock(request))).map(drop);
    outcome.and(match command {
        [] => unlocked,
        _ => told(unlocked, printer),
    })
}

/// The exit status is the command's, so a failure to release the lock is only a warning.
fn told(ended: Result<()>, printer: Printer<'_>) -> Result<()> {
    if let Err(error) = ended {
        let text = format!("cannot release the lock, which will expire automatically: {error}");
        printer.out.warn(&text);
    }
    Ok(())
}

/// Prints the key, and waits for a signal.
async fn wait(
    held: &LockResponse,
    remote: &Remote,
    session: &mut Session<'_>,
    printer: Printer<'_>,
) -> Result<()> {
    let request = pb::RangeRequest::from(RangeRequest::key(held.key.clone()));
    let found = rpc!(remote.call(kv.range(request)))?;
    if found.kvs.is_empty() {
        return Err(Error::failed(
            "the lock was lost right after it was acquired",
        ));
    }
    printer.print_next(&found)?;
    match session.stop().await {
        Stop::Signal(_) => Ok(()),
        Stop::Lost(error) => Err(error),
    }
}

/// Runs the program, and passes signals on to it.
async fn work(
    program: (&OsString, &[OsString]),
    held: &LockResponse,
    session: &mut Session<'_>,
    printer: Printer<'_>,
) -> Result<()> {
    let revision = revision(held.header);
    let key = OsString::from_vec(held.key.clone());
    let variables = [
        ("ETCD_LOCK_KEY", key),
        ("ETCD_LOCK_REV", revision.to_string().into()),
    ];
    let mut program = Program::start(program, &variables)?;
    let mut lost = false;
    let status = loop {
        tokio::select! {
            status = program.end() => break status?,
            stop = session.stop() => match stop {
                Stop::Signal(signal) => program.signal(signal),
                Stop::Lost(error) => {
                    lost = true;
                    printer.out.warn(&format!("lost the lock while the command runs: {error}"));
                }
            },
        }
    };
    // Another client may have acquired the lock before the command ended.
    printer.out.exit_with(status.max(lost.into()));
    Ok(())
}
