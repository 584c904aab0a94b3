//! `netpipe fabric init --recover`: continues with this host's member as the only voter.

use std::path::Path;
use std::time::Duration;

use crate::enter::Host;
use crate::{member, process};
use netpipe_base::{Error, Result};
use netpipe_context::records::membership::{File, Membership, restore_hint};
use netpipe_spec::listed;
use netpipe_sys::signal::Interrupt;

/// How long a store must stay silent to count as down: longer than an election. A controller that was just started
/// gets twice as long, because its member starts too.
const SILENCE: Duration = Duration::from_secs(4);

/// How long the member may take to come back alone.
const TIMEOUT: Duration = Duration::from_secs(30);

const PAUSE: Duration = Duration::from_millis(50);

/// Whether a member of the fabric's own store answers. The membership is read again each time, because the controller
/// may find that the store has moved.
pub(super) fn is_store_up(host: &Host<'_>) -> Result<bool> {
    let state_dir = host.state_dir();
    let was_running = process::running(state_dir).is_some();
    process::start(state_dir)?;
    let timeout = if was_running { SILENCE } else { 2 * SILENCE };
    let deadline = host.alone.interrupt.deadline(timeout, PAUSE);
    loop {
        let own = Membership::read(state_dir)?.ok_or_else(crate::no_fabric)?;
        let answers = own.members_answer(state_dir, File::Certificate, &own.managers());
        let is_up = answers.contains(&true);
        if is_up || !deadline.wait()? {
            return Ok(is_up);
        }
    }
}

pub(super) fn recover(host: &Host<'_>, own: &Membership) -> Result<()> {
    let state_dir = host.state_dir();
    if own.etcd.is_some() {
        return Err(
            Error::failed("this fabric is in an etcd, so no host has a copy of the store")
                .hint("bring the etcd back: see `netpipe kv status`")
                .hint(restore_hint(state_dir, "if the etcd has lost its data")),
        );
    }
    if is_store_up(host)? {
        return Err(
            Error::conflict("the store has its majority, so there is nothing to recover")
                .hint("to remove a host that no longer exists: netpipe host del HOST"),
        );
    }
    if !own.votes || !member::has_data(state_dir) {
        let error = Error::failed(if own.votes {
            "this host has lost its copy of the store"
        } else {
            "this host is not a manager with a copy of the store"
        });
        return Err(with_other_ways(error, state_dir, own));
    }
    File::Recover.write(state_dir, "")?;
    // The member may be the only one already, so a signal cannot take the request back.
    let deadline = Interrupt::default().deadline(TIMEOUT, PAUSE);
    // The controller removes the request when the member is the store.
    while File::Recover.path(state_dir).exists() {
        if !deadline.wait()? {
            // The request stays: a member that is merely slow must still tell the former voters to stop.
            let error = Error::failed(
                "this host's member of the store has not started yet, and the agent keeps trying",
            )
            .hint("see why: `journalctl -u netpipe-agent`, or the agent's output");
            return Err(with_other_ways(error, state_dir, own));
        }
    }
    Ok(())
}

fn with_other_ways(error: Error, state_dir: &Path, own: &Membership) -> Error {
    let others: Vec<_> = own.other_managers().collect();
    if others.is_empty() {
        return error.hint(restore_hint(
            state_dir,
            "no other host has one, so use a backup",
        ));
    }
    error
        .hint(format!(
            "run this on a manager that still has its data: {}",
            listed(&others)
        ))
        .hint(restore_hint(state_dir, "if no manager has its data"))
}
