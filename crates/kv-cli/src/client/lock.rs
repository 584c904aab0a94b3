//! `netpipe kv lock`: holds a distributed lock while a command runs, or until a signal arrives.
//!
//! The server's lock service does the queueing. The lock is tied to a lease that this process keeps
//! alive, and `lock_guard` stops the command before that lease can end.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::time::Duration;

use clap::Args;

use super::child_process::exit_status_to_shell_code;
use super::descendants::Descendants;
use super::lock_guard::{self, LOCK_LOST_STATUS};
use super::prelude::*;
use super::session::{LeaseSession, SessionStopReason};
use super::value_format::os_string_into_bytes;
use netpipe_store::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};

/// Acquire a lock, and hold it while a command runs
///
/// The command gets the key of the lock in ETCD_LOCK_KEY and its revision in ETCD_LOCK_REV, and
/// its exit status becomes that of `lock`. Without a COMMAND, `lock` prints the key and holds the
/// lock until SIGINT or SIGTERM. If the holder dies, the lock is released after --ttl.
///
/// If the lock is not renewed for two thirds of --ttl, or if `lock` is killed, the command and all
/// its children get SIGTERM, and a sixth of --ttl later SIGKILL. The exit status is then 1. After
/// a signal has ended the command, its children get SIGTERM, and keep the lock until they end.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe kv lock nightly
  netpipe kv lock nightly -- backup --all")]
pub struct KvLockArgs {
    /// The name of the lock
    name: OsString,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
    /// The time after which a dead holder loses the lock
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    ttl: i64,
}

impl KvLockArgs {
    pub async fn run(self, remote: KvServerConnection, printer: ResponsePrinter<'_>) -> Result<()> {
        let name = os_string_into_bytes(self.name);
        let acquire = |lease| {
            let name = name.clone();
            let remote = &remote;
            // Use no timeout: the call blocks for as long as another client holds the lock.
            async move { call_rpc!(remote.call_at_most_once(lock.lock(LockRequest { name, lease }))) }
        };

        let (mut session, lock_response) =
            LeaseSession::start_and_acquire(&remote, self.ttl, acquire).await?;
        let has_command = !self.command.is_empty();
        let outcome =
            hold_then_unlock(&self.command, lock_response, &remote, &mut session, printer).await;
        if session.is_lost() {
            return outcome;
        }

        let released = session.revoke_lease().await;
        outcome.and(if has_command { warn_if_unlock_failed(released, printer) } else { released })
    }
}

async fn hold_then_unlock(
    command: &[OsString],
    lock_response: LockResponse,
    remote: &KvServerConnection,
    session: &mut LeaseSession<'_>,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let outcome = match command {
        [] => print_key_and_wait_for_signal(&lock_response, remote, session, printer).await,
        _ => run_command_under_lock(command, &lock_response, session, printer).await,
    };
    // The exit tells others that the lock is lost, so it must not wait for the store.
    if session.is_lost() {
        return outcome;
    }

    let request = UnlockRequest { key: lock_response.key };
    let unlocked = call_rpc!(remote.call_at_most_once(lock.unlock(request))).map(drop);
    outcome.and(match command {
        [] => unlocked,
        _ => warn_if_unlock_failed(unlocked, printer),
    })
}

/// Turns a failure to release the lock into a warning, because the exit status must be the
/// command's.
fn warn_if_unlock_failed(released: Result<()>, printer: ResponsePrinter<'_>) -> Result<()> {
    if let Err(error) = released {
        let text = format!("cannot release the lock, which will expire automatically: {error}");
        printer.out.print_warning(&text);
    }
    Ok(())
}

async fn print_key_and_wait_for_signal(
    lock_response: &LockResponse,
    remote: &KvServerConnection,
    session: &mut LeaseSession<'_>,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let request = pb::RangeRequest::from(RangeRequest::for_key(lock_response.key.clone()));
    let response = call_rpc!(remote.call_at_most_once(kv.range(request)))?;
    if response.kvs.is_empty() {
        return Err(Error::failed("the lock was lost right after it was acquired"));
    }

    printer.print_stream_item(&response)?;
    match session.keep_lease_until_signal_or_deadline(drop).await {
        SessionStopReason::Signal(_) => Ok(()),
        SessionStopReason::Lost(error) => Err(error),
    }
}

async fn run_command_under_lock(
    command: &[OsString],
    lock_response: &LockResponse,
    session: &mut LeaseSession<'_>,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let revision = header_revision(lock_response.header);
    let key = OsString::from_vec(lock_response.key.clone());
    let variables = [("ETCD_LOCK_KEY", key), ("ETCD_LOCK_REV", revision.to_string().into())];
    let descendants = Descendants::adopt()?;
    let (mut guard, sender) = lock_guard::spawn_lock_guard_process(command, &variables)?;

    let mut sender = Some(sender);
    let status = loop {
        let send_deadlines = |deadlines| {
            if let Some(sender) = &sender {
                sender.send(deadlines);
            }
        };
        tokio::select! {
            biased;
            stop = session.keep_lease_until_signal_or_deadline(send_deadlines) => match stop {
                SessionStopReason::Signal(signal) => guard.forward_signal(signal),
                SessionStopReason::Lost(error) => {
                    sender = None;
                    printer.out.print_warning(&format!("lost the lock, so the command is told to stop: {error}"));
                }
            },
            status = guard.wait_for_exit_status() => break status?,
        }
    };

    // The guard itself may have been killed.
    if status.signal().is_some() {
        let mut stopped = pin!(descendants.stop(Duration::ZERO));
        // The lease is renewed meanwhile, because another user's process cannot be killed.
        loop {
            tokio::select! {
                () = &mut stopped => break,
                _ = session.keep_lease_until_signal_or_deadline(drop) => {}
            }
        }
    }
    let status =
        if session.is_lost() { LOCK_LOST_STATUS } else { exit_status_to_shell_code(status) };
    printer.out.set_exit_status(status);
    Ok(())
}
