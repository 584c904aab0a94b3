//! `netpipe fabric init --recover`: revives a fabric's store after most of its voters are lost.
//!
//! This host's member continues with its own data, as the only voter. That would split a healthy
//! store in two, so the command first makes sure that no member responds. The member belongs to the
//! controller, so the command leaves a request file for it, and then checks the outcome.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::enrolment::LockedLocalHost;
use crate::{controller_process, member_process};
use netpipe_base::{Error, Result};
use netpipe_context::records::membership::{
    FabricFileName, FabricMembership, backup_dir_path, format_restore_hint,
};
use netpipe_spec::join_with_commas;
use netpipe_sys::signal::Interrupt;

/// How long a store must be unresponsive to count as down. This is longer than a Raft election. The
/// time is doubled if the controller was just started, because its store member must start too.
const STORE_DOWN_TIMEOUT: Duration = Duration::from_secs(4);

/// How long the store member may take to restart as the only voter.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the controller may take to move the member's data, once it has dropped the request.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts the controller, and returns whether any member of the fabric's own store responds. The
/// membership is reread on each attempt, because the controller may find that the store has moved.
pub(super) fn start_controller_and_probe_store(host: &LockedLocalHost<'_>) -> Result<bool> {
    let state_dir = host.state_dir();
    let was_running = controller_process::running_pid(state_dir).is_some();
    controller_process::start(state_dir)?;

    let timeout = if was_running { STORE_DOWN_TIMEOUT } else { 2 * STORE_DOWN_TIMEOUT };

    let retry_timer =
        host.standalone_ctx.interrupt.new_interruptible_retry_timer(timeout, POLL_INTERVAL);
    loop {
        let membership =
            FabricMembership::read(state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
        let responses = membership.probe_store_members_in_parallel(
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
    if membership.etcd.is_some() {
        return Err(Error::failed("this fabric is in an etcd, so no host has a copy of the store")
            .with_hint("bring the etcd back: see `netpipe kv status`")
            .with_hint(format_restore_hint(state_dir, "if the etcd has lost its data")));
    }

    if start_controller_and_probe_store(host)? {
        return Err(Error::conflict("the store has its majority, so there is nothing to recover")
            .with_hint("to remove a host that no longer exists: netpipe host del HOST"));
    }
    // The controller may have learnt of a newer store during the probe.
    let membership = &FabricMembership::read(state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
    let earlier_archives = list_member_archives(state_dir);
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
    let retry_timer =
        Interrupt::default().new_interruptible_retry_timer(RECOVERY_TIMEOUT, POLL_INTERVAL);
    while FabricFileName::Recover.path(state_dir).exists() {
        // A request without data would make the host's next member split off from its store.
        if !member_process::has_raft_member_data(state_dir) {
            FabricFileName::Recover.remove(state_dir)?;
            break;
        }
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

    // The controller also deletes the request when it gives up the member. It begins an epoch only
    // after the member has listed itself as the only voter.
    let after = FabricMembership::read(state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
    let has_own_epoch = after.fabric.epoch() > membership.fabric.epoch() && after.votes;
    if has_own_epoch && !after.is_member_superseded {
        return Ok(());
    }
    Err(build_recovery_not_performed_error(state_dir, &earlier_archives))
}

/// Builds the error for a recovery that the controller has not carried out, with the place of the
/// member's data if that has moved.
fn build_recovery_not_performed_error(
    state_dir: &Path,
    earlier_archives: &BTreeSet<PathBuf>,
) -> Error {
    let retry_timer =
        Interrupt::default().new_interruptible_retry_timer(ARCHIVE_TIMEOUT, POLL_INTERVAL);
    while member_process::has_raft_member_data(state_dir)
        && retry_timer.sleep_before_retry().unwrap_or(false)
    {}

    let archives = list_member_archives(state_dir);
    let error = match archives.difference(earlier_archives).last() {
        Some(path) => Error::failed(format!(
            "the store is not recovered: this host's member has stopped, and its data is now in `{}`",
            path.display()
        ))
        .with_hint("another host may have recovered the store: see `netpipe fabric status`"),
        None => Error::failed("the store is not recovered: this host's member is not its only voter")
            .with_hint("run the same command again"),
    };
    error.with_hint(format_restore_hint(state_dir, "if the store stays down"))
}

fn list_member_archives(state_dir: &Path) -> BTreeSet<PathBuf> {
    let entries = std::fs::read_dir(backup_dir_path(state_dir));
    let paths = entries.into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.is_dir()).collect()
}

fn add_recovery_hints(error: Error, state_dir: &Path, membership: &FabricMembership) -> Error {
    let others: Vec<_> = membership.other_manager_addresses().collect();
    if others.is_empty() {
        return error
            .with_hint(format_restore_hint(state_dir, "no other host has one, so use a backup"));
    }

    error
        .with_hint(format!(
            "run this on a manager that still has its data: {}",
            join_with_commas(&others)
        ))
        .with_hint(format_restore_hint(state_dir, "if no manager has its data"))
}
