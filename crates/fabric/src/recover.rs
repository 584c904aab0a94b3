//! `netpipe fabric init --recover`: revives a fabric's store after most of its servers have been
//! lost for good.
//!
//! A *fabric* is a group of hosts with a shared store. Some hosts, the *managers*, each run a
//! server (*member*) of that store, and a majority of the voting members is needed for it to work.
//! Suppose that `h1` and `h2` are destroyed and only `h3` is left. The user runs this command on
//! `h3`, whose member then continues with its own copy of the data, as the only voter.
//!
//! Doing that to a healthy store would split it in two, so the command first makes sure that no
//! member responds. The member belongs to the host's *controller*, the process that keeps the host
//! in its fabric. The command therefore just leaves a request file for the controller, and waits
//! until that file is gone.

use std::path::Path;
use std::time::Duration;

use crate::enrolment::LockedLocalHost;
use crate::{controller_process, member_process};
use netpipe_base::{Error, Result};
use netpipe_context::records::membership::{FabricFileName, FabricMembership, format_restore_hint};
use netpipe_spec::join_with_commas;
use netpipe_sys::signal::Interrupt;

/// How long a store must be unresponsive to count as down. This is longer than a Raft election. The
/// time is doubled if the controller was just started, because its store member must start too.
const STORE_DOWN_TIMEOUT: Duration = Duration::from_secs(4);

/// How long the store member may take to restart as the only voter.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts the controller, and returns whether any member of the fabric's own store responds. The
/// membership is reread on each attempt, because the controller may find that the store has moved.
pub(super) fn start_controller_and_probe_store(host: &LockedLocalHost<'_>) -> Result<bool> {
    let state_dir = host.state_dir();
    let was_running = controller_process::running_pid(state_dir).is_some();
    controller_process::start(state_dir)?;

    let timeout = if was_running {
        STORE_DOWN_TIMEOUT
    } else {
        2 * STORE_DOWN_TIMEOUT
    };

    let retry_timer = host
        .standalone_ctx
        .interrupt
        .retry_timer(timeout, POLL_INTERVAL);
    loop {
        let membership =
            FabricMembership::read(state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
        let responses = membership.probe_store_members(
            state_dir,
            FabricFileName::Certificate,
            &membership.manager_addresses(),
        );
        let is_up = responses.contains(&true);
        if is_up || !retry_timer.sleep_before_retry()? {
            return Ok(is_up);
        }
    }
}

/// Asks the controller to restart this host's store member as the only voter, and waits for that.
/// Fails if the store still works, or if this host has no copy of it.
pub(super) fn recover_as_sole_voter(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
) -> Result<()> {
    let state_dir = host.state_dir();
    // The fabric uses an external etcd, so no host runs a member that could be recovered.
    if membership.etcd.is_some() {
        return Err(
            Error::failed("this fabric is in an etcd, so no host has a copy of the store")
                .with_hint("bring the etcd back: see `netpipe kv status`")
                .with_hint(format_restore_hint(
                    state_dir,
                    "if the etcd has lost its data",
                )),
        );
    }

    if start_controller_and_probe_store(host)? {
        return Err(
            Error::conflict("the store has its majority, so there is nothing to recover")
                .with_hint("to remove a host that no longer exists: netpipe host del HOST"),
        );
    }
    if !membership.votes || !member_process::has_raft_member_data(state_dir) {
        let error = Error::failed(if membership.votes {
            "this host has lost its copy of the store"
        } else {
            "this host is not a manager with a copy of the store"
        });
        return Err(add_recovery_hints(error, state_dir, membership));
    }

    FabricFileName::Recover.write(state_dir, "")?;
    // Ignore signals from here on: the member may already be the only voter, so the request cannot
    // be withdrawn.
    let retry_timer = Interrupt::default().retry_timer(RECOVERY_TIMEOUT, POLL_INTERVAL);
    // The controller deletes the request file once the member runs as the only voter. It also
    // deletes the file when it archives the member, which this loop mistakes for success.
    while FabricFileName::Recover.path(state_dir).exists() {
        if !retry_timer.sleep_before_retry()? {
            // Time out, but leave the recovery request file in place. If the store member is merely
            // slow to start, it must still tell the former voters to stop.
            let error = Error::failed(
                "this host's member of the store has not started yet, and the agent keeps trying",
            )
            .with_hint("see why: `journalctl -u netpipe-agent`, or the agent's output");
            return Err(add_recovery_hints(error, state_dir, membership));
        }
    }
    Ok(())
}

fn add_recovery_hints(error: Error, state_dir: &Path, membership: &FabricMembership) -> Error {
    let others: Vec<_> = membership.other_manager_addresses().collect();
    if others.is_empty() {
        return error.with_hint(format_restore_hint(
            state_dir,
            "no other host has one, so use a backup",
        ));
    }

    error
        .with_hint(format!(
            "run this on a manager that still has its data: {}",
            join_with_commas(&others)
        ))
        .with_hint(format_restore_hint(state_dir, "if no manager has its data"))
}
