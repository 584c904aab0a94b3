//! `netpipe fabric leave`: takes this host out of its fabric, while its containers keep running.
//!
//! The host is first drained, and a manager hands over its role. The host then moves its records to
//! its embedded store, and only afterwards asks a manager to remove it. `leaving.json` lets a later
//! command finish that. A forced leave, or a removed host, takes the records from the local copy.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::admin::{self, FabricAdminClient, update_record_with_cas};
use crate::backup::daily;
use crate::enrolment::{LockedLocalHost, wait_for_store};
use crate::protocol::{self, ControlRequest};
use crate::{controller_process, former_stores, member_process};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::records::membership::{FabricFileName, FabricMembership, STORE_SWITCH_LOCK};
use netpipe_context::{Context, EMBEDDED_STORE_KEYWORD, HostGlobalOptions, StoreAccessMode, agent};
use netpipe_exec::fault_injection;
use netpipe_host::record_transfer::select::retain_records_of_leaving_host;
use netpipe_registry::fabric::{FabricHosts, VtepRecord};
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::record::{RECORD_VERSION, decode, encode};
use netpipe_registry::{host_republish, keys};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Kv as _, LocalKv, Op, Txn};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::drain::{DrainWaitOptions, HostDrainImpactOnServices};
use netpipe_tenants::{drain, mesh};

/// How long to wait for another host to replace a leaving manager.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(40);

/// How long to wait for the agent to switch to the local store.
const AGENT_STORE_SWITCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Counts this host's containers that the fabric connects to other hosts.
pub fn count_containers_using_fabric(options: &HostGlobalOptions) -> Result<usize> {
    let ctx = options.build_context(StoreAccessMode::Report, Interrupt::default())?;
    if ctx.membership.is_none() || mesh::read_fabric_hosts(&ctx)?.0.len() < 2 {
        return Ok(0);
    }
    let records = ctx.registry()?.attachments()?.records;
    let boot_id = ctx.boot_id()?;
    let targets: BTreeSet<_> = records
        .iter()
        .filter(|record| record.tenant.is_some() && record.boot_id == boot_id)
        .map(|record| &record.owner.target)
        .collect();
    Ok(targets.len())
}

/// Leaves the fabric. Returns whether the host was in a fabric, and the warnings to show. With
/// `force`, no manager is contacted, so the host is not drained.
pub fn leave(
    options: &HostGlobalOptions,
    force: bool,
    wait: DrainWaitOptions<'_>,
    interrupt: &Interrupt,
) -> Result<(bool, Vec<String>)> {
    let host = LockedLocalHost::lock_host_and_read_membership(options, interrupt)?;
    let state_dir = host.state_dir();
    let was_in_fabric =
        host.membership.is_some() || FabricFileName::Leaving.path(state_dir).exists();

    // `is_removed` says whether the fabric has certainly stopped listing this host.
    let is_removed = match &host.membership {
        Some(membership) => {
            let ctx = options.build_context(StoreAccessMode::Claim, interrupt.clone())?;
            leave_fabric_gracefully_or_by_force(&host, membership, &ctx, force, wait)?;
            // A forced leave tells no manager.
            !force
        }
        // The membership is gone but `leaving.json` is there: an earlier `leave` was interrupted.
        None if was_in_fabric && !force => finish_interrupted_leave(&host)?,
        // The host is in no fabric. If an interrupted join has left its key file, though, a manager
        // may have admitted the host.
        None => !FabricFileName::Key.path(state_dir).exists(),
    };

    if !is_removed {
        host.standalone_ctx.warn(format!(
            "if the fabric still exists, it still lists this host; run this on a manager: {}",
            command!("netpipe host del").operand(&host.standalone_ctx.host)
        ));
    }

    let has_overruled_settings = host.membership.as_ref().is_some_and(|membership| {
        !membership.replaced_credentials.is_empty() || !membership.replaced_urls.is_empty()
    });
    if has_overruled_settings && host.standalone_ctx.records.is_shared() {
        host.standalone_ctx.warn(
            "this host's settings may have outdated URLs or credentials for its etcd: correct them \
             in netpipe's settings file"
                .into(),
        );
    }

    if force {
        stop_controller_and_archive_raft_data(&host)?;
    }

    host.delete_membership_and_use_local_store()?;
    // Delete a manager's daily backups, which contain the key of the fabric's certificate
    // authority. A forced leave keeps them.
    if !force && let Some(membership) = &host.membership {
        daily::remove_all(state_dir, membership)?;
    }
    Ok((was_in_fabric, host.standalone_ctx.take_warnings()))
}

/// Ends the membership: with the managers' consent, or else from the local copy alone.
fn leave_fabric_gracefully_or_by_force(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    ctx: &Context,
    force: bool,
    wait: DrainWaitOptions<'_>,
) -> Result<()> {
    if !force {
        let departure = drain_and_leave(host, membership, ctx, wait)
            .map_err(|error| add_force_hint(error, membership.votes))?;
        if departure == Departure::Completed {
            return Ok(());
        }
    }
    // The leave is forced, or the managers have removed this host already.
    switch_to_embedded_store(host, || save_local_copy_to_embedded_store(host, ctx))
}

/// Stops the controller, and archives its store member's data: after a forced leave, nothing has
/// confirmed that the store survives elsewhere.
fn stop_controller_and_archive_raft_data(host: &LockedLocalHost<'_>) -> Result<()> {
    controller_process::stop(host.state_dir())?;
    if let Some(path) = member_process::archive_data_dir(host.state_dir())? {
        host.standalone_ctx
            .warn(format!("this host's copy of the store is now in `{}`", path.display()));
    }
    Ok(())
}

fn add_force_hint(error: Error, is_voter: bool) -> Error {
    match error.kind() {
        ErrorKind::Unreachable if is_voter => error
            .with_hint(
                "if the other managers are permanently lost, first run: netpipe fabric init \
                --recover",
            )
            .with_hint(
                "to leave without contacting the fabric, and set this copy of its store aside: \
                 netpipe fabric leave --force",
            ),
        ErrorKind::Unreachable => {
            error.with_hint("to leave without contacting the fabric: netpipe fabric leave --force")
        }
        _ => error,
    }
}

/// Moves the records of this host's local copy of the fabric's store into the embedded store. An
/// earlier, failed `leave` may already have done so and deleted the copy.
fn save_local_copy_to_embedded_store(host: &LockedLocalHost<'_>, ctx: &Context) -> Result<()> {
    let pairs = match ctx.records.open_local_copy() {
        Some(kv) => kv.get_prefix(&keys::root_prefix())?,
        None if FabricFileName::Leaving.path(host.state_dir()).exists() => return Ok(()),
        None => Vec::new(),
    };
    let pairs = pairs.into_iter().map(|pair| (pair.key, pair.value));
    let all_networks = false;
    replace_embedded_store_records(host, pairs.collect(), all_networks)
}

/// Runs `save`, which puts the host's records into the local store, and then ends the fabric
/// membership. A lock blocks Docker's driver calls in between.
fn switch_to_embedded_store(
    host: &LockedLocalHost<'_>,
    save: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let state_dir = host.state_dir();
    let (class, name) = STORE_SWITCH_LOCK;
    let lock = lock::acquire_exclusive(state_dir, class, name, &host.standalone_ctx.interrupt)?;
    save()?;
    host.standalone_ctx.records.delete_fabric_membership()?;
    drop(lock);

    // Wait for the agent to switch to the local store. An agent that still used the fabric's store
    // would see this host's records deleted, and recreate the fabric's network namespace.
    let retry_timer = Interrupt::default()
        .new_interruptible_retry_timer(AGENT_STORE_SWITCH_TIMEOUT, Duration::from_millis(20));
    // There is nothing to wait for if no agent runs, or if the host's settings name a shared store,
    // which the host goes on using.
    let has_agent =
        !host.standalone_ctx.records.is_shared() && agent::running_pid(state_dir).is_some();
    let has_switched = || {
        agent::query_status(state_dir).is_ok_and(|status| status.store == EMBEDDED_STORE_KEYWORD)
    };
    while has_agent && !has_switched() {
        if !retry_timer.sleep_before_retry()? {
            break;
        }
    }
    Ok(())
}

#[derive(PartialEq, Eq)]
enum Departure {
    /// The host has left, and uses its local store.
    Completed,
    /// The managers had removed the host before, so it has yet to switch to its local store.
    AlreadyRemoved,
}

/// Drains this host and leaves with the managers' consent.
fn drain_and_leave(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    ctx: &Context,
    wait: DrainWaitOptions<'_>,
) -> Result<Departure> {
    let state_dir = host.state_dir();
    if ctx.records.is_host_removed() {
        return Ok(Departure::AlreadyRemoved);
    }
    // On a voter, also ask the managers whether this host was removed: a removed voter's own store
    // member may still respond with stale data.
    if membership.votes && crate::sync_ca_and_detect_own_removal(state_dir, membership).is_some() {
        return Ok(Departure::AlreadyRemoved);
    }

    // Read the fabric's hosts. If that fails, the reason may be that this host was removed.
    controller_process::start(state_dir)?;
    let hosts_and_ctx =
        wait_for_store(ctx).and_then(|ctx| Ok((FabricHosts::read(ctx.records.kv()?)?, ctx)));
    let (FabricHosts(hosts), ctx) = match hosts_and_ctx {
        Ok(hosts_and_ctx) => hosts_and_ctx,
        Err(_) if crate::query_removal_via_cert_renewal(state_dir, membership).is_some() => {
            return Ok(Departure::AlreadyRemoved);
        }
        Err(error) => return Err(error),
    };
    if !hosts.contains_key(&membership.name) {
        return Ok(Departure::AlreadyRemoved);
    }

    // The last host has no other host to take over its role, so it leaves directly.
    let is_last = hosts.len() == 1;
    if is_last {
        switch_store_and_deregister(host, &ctx, membership, is_last)?;
        return Ok(Departure::Completed);
    }

    // Drain the host if it has containers whose connections must end first (`awaited`). With no
    // boot ID (`None`), the drain lasts until it is ended explicitly.
    let impact = HostDrainImpactOnServices::read(&ctx, &membership.name)?;
    let has_begun_drain =
        !impact.awaited.is_empty() && drain::begin_host_drain(&ctx, &membership.name, None)?;
    hand_over_and_leave(host, &ctx, &impact, wait)
        .map_err(|error| cancel_leave(host, membership, has_begun_drain, error))?;
    Ok(Departure::Completed)
}

/// Waits until the other hosts no longer need this host, and then leaves.
fn hand_over_and_leave(
    host: &LockedLocalHost<'_>,
    ctx: &Context,
    impact: &HostDrainImpactOnServices,
    wait: DrainWaitOptions<'_>,
) -> Result<()> {
    wait_for_connection_drain(host, ctx, impact, wait)?;
    let (ctx, membership) = hand_over_manager_role(host, ctx)?;

    // Check that a manager is reachable first, because ending the membership removes the tunnels.
    protocol::call_known_managers::<protocol::CertRenewalResponse>(
        host.state_dir(),
        &membership,
        &ControlRequest::Renew,
    )?;
    let is_last = false;
    switch_store_and_deregister(host, &ctx, &membership, is_last)
}

/// Clears the leaving flag after `error`, and ends the drain if this command began it. Returns
/// `error`, with a hint if the host is still drained.
fn cancel_leave(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    has_begun_drain: bool,
    error: Error,
) -> Error {
    // Use a new context with a new `Interrupt`, so that the cleanup also runs after Ctrl-C.
    let reopen = || host.options.build_context(StoreAccessMode::Claim, Interrupt::default());
    let _ = reopen().and_then(|ctx| write_leaving_flag(&ctx, false));
    if !has_begun_drain {
        return error;
    }

    match reopen().and_then(|ctx| drain::end_host_drain_if(&ctx, &membership.name, |_| true)) {
        Ok(_) => error,
        Err(_) => error.with_hint("this host is still drained: netpipe host drain --undo"),
    }
}

/// Waits for this host's backend connections to drain. A timeout is only a warning, because an idle
/// connection must not keep a host in the fabric.
fn wait_for_connection_drain(
    host: &LockedLocalHost<'_>,
    ctx: &Context,
    impact: &HostDrainImpactOnServices,
    wait: DrainWaitOptions<'_>,
) -> Result<()> {
    for text in impact.warnings() {
        (wait.progress)(&format!("warning: {text}"));
    }

    let remaining = wait.wait_until_drained(ctx, &ctx.host, &impact.awaited)?;
    // The count is `None` if the connections are unknown, which gets the warning too.
    if remaining.count() != Some(0) {
        let remaining = remaining.describe();
        host.standalone_ctx.warn(format!("the drain has timed out: {remaining}"));
    }
    Ok(())
}

/// The file that records a `leave` in progress ([`FabricFileName::Leaving`]), so that an
/// interrupted one can be finished.
#[derive(Serialize, Deserialize)]
struct PendingLeave {
    version: u32,
    #[serde(rename = "own")]
    membership: FabricMembership,
    /// Whether this is the last host, so that the fabric ends with it.
    is_last: bool,
}

fn switch_store_and_deregister(
    host: &LockedLocalHost<'_>,
    ctx: &Context,
    membership: &FabricMembership,
    is_last: bool,
) -> Result<()> {
    let state_dir = host.state_dir();
    let pending_leave =
        PendingLeave { version: RECORD_VERSION, membership: membership.clone(), is_last };

    switch_to_embedded_store(host, || {
        // Read this host's records from the fabric's store. `None` includes all address records.
        let pairs =
            host_republish::read_records_to_republish(ctx.records.kv()?, &membership.name, None)?;
        // The last host keeps all networks and services, not just those that it uses.
        replace_embedded_store_records(host, pairs, is_last)?;
        FabricFileName::Leaving.write(state_dir, encode(&pending_leave)?)
    })?;

    let removal = fault_injection::inject_if_due("the membership")
        .and_then(|()| deregister_and_delete_key(host, &pending_leave));
    if removal.is_err() {
        // Restore the membership, because the fabric may still list this host.
        let _ = membership.write(state_dir);
    }
    removal
}

/// Finishes a `leave` that was killed, by removing this host from the fabric. Returns whether there
/// was an interrupted `leave`.
pub(super) fn finish_interrupted_leave(host: &LockedLocalHost<'_>) -> Result<bool> {
    let Some(text) = FabricFileName::Leaving.read_if_exists(host.state_dir())? else {
        return Ok(false);
    };
    // The host's key is deleted after the fabric has removed the host, so without it nothing is
    // left to tell the fabric.
    if !FabricFileName::Key.path(host.state_dir()).exists() {
        return Ok(true);
    }

    let pending_leave = decode(b"leaving.json", text.as_bytes());
    let removal =
        pending_leave.and_then(|pending_leave| deregister_and_delete_key(host, &pending_leave));
    let explain = |error: Error| {
        error
            .with_prefix("cannot finish an interrupted `fabric leave`")
            .with_hint("to leave without contacting the fabric: netpipe fabric leave --force")
    };
    removal.map(|()| true).map_err(explain)
}

/// Removes this host from the fabric's store, and then deletes its key. The last host instead
/// deletes the fabric's records from an external etcd; a store that the fabric runs itself ends
/// with that host.
fn deregister_and_delete_key(
    host: &LockedLocalHost<'_>,
    PendingLeave { membership, is_last, .. }: &PendingLeave,
) -> Result<()> {
    let state_dir = host.state_dir();
    // A host whose own settings name the shared store goes on using it, so its records stay there.
    let keeps_records = host.standalone_ctx.records.is_shared();
    if !is_last {
        match protocol::call_known_managers::<()>(
            state_dir,
            membership,
            &ControlRequest::Leave { keeps_records },
        ) {
            // The managers no longer know this host, which is the desired result.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => result?,
        }
    } else if membership.etcd.is_some() {
        delete_fabric_from_etcd(host, membership, keeps_records)?;
    }

    // Delete the host's key, so that no later join reuses it: the fabric refuses every key in its
    // list of removed hosts.
    FabricFileName::Key.remove(state_dir)
}

/// Removes the last host, and the fabric's own records, from an external etcd. With `keeps_records`,
/// the host's other records stay there.
fn delete_fabric_from_etcd(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    keeps_records: bool,
) -> Result<()> {
    let remote = admin::store_client_config_as_manager(
        host.state_dir(),
        membership,
        host.standalone_ctx.records.shared_store_config(),
    )?;
    let runs_own_store = false;
    let admin = FabricAdminClient::open(&remote, runs_own_store)?;
    admin.remove_host(&membership.name, |registry| {
        if keeps_records { Ok(()) } else { admin.delete_host_records(registry, &membership.name) }
    })?;

    admin.kv.txn(&Txn::unconditional([
        Op::delete_prefix(keys::fabric_prefix()),
        Op::delete_prefix(keys::join_tokens_prefix()),
        Op::delete(keys::tenant_numbers_key()),
    ]))?;
    Ok(())
}

fn write_leaving_flag(ctx: &Context, is_leaving: bool) -> Result<()> {
    let change = |vtep: &mut VtepRecord| vtep.leaving = is_leaving;
    update_record_with_cas(ctx.records.kv()?, &keys::vtep_key(&ctx.host), change)
}

/// Marks this host as leaving, and waits until it is no longer a manager and has no store member.
/// Returns its new context and membership.
fn hand_over_manager_role(
    host: &LockedLocalHost<'_>,
    ctx: &Context,
) -> Result<(Context, FabricMembership)> {
    write_leaving_flag(ctx, true)?;
    let retry_timer =
        (ctx.interrupt).new_interruptible_retry_timer(HAND_OVER_TIMEOUT, Duration::from_millis(50));
    // Rebuild the context and reread the membership on each attempt, because the hand-over changes
    // this host's files.
    loop {
        let ctx = host.options.build_context(StoreAccessMode::Claim, ctx.interrupt.clone())?;
        let membership =
            FabricMembership::read(host.state_dir())?.ok_or_else(crate::not_in_fabric_error)?;
        if has_given_up_manager_role(host.state_dir(), &ctx, &membership)? {
            return Ok((ctx, membership));
        }

        if !retry_timer.sleep_before_retry()? {
            return Err(Error::unreachable("no other host takes this manager's place").with_hint(
                "see `netpipe fabric status`: start the other managers' agents and open \
                     their ports, or remove lost hosts with `netpipe host del`",
            ));
        }
    }
}

/// Returns whether this host is neither a manager nor a store member, by its own files and by the
/// store.
fn has_given_up_manager_role(
    state_dir: &std::path::Path,
    ctx: &Context,
    membership: &FabricMembership,
) -> Result<bool> {
    let has_ca_key = FabricFileName::CaKey.path(state_dir).exists();
    if has_ca_key || membership.fabric.managers.contains(&membership.address) {
        return Ok(false);
    }

    let FabricHosts(hosts) = FabricHosts::read(ctx.records.kv()?)?;
    Ok(hosts.get(&membership.name).is_none_or(|(node, _)| !node.manager && node.member.is_none()))
}

/// Replaces the local store's contents with this host's part of `pairs`: its own records, the
/// services of its backends, and the networks that it uses or had before it joined. With
/// `all_networks`, keeps all networks and services.
fn replace_embedded_store_records(
    host: &LockedLocalHost<'_>,
    mut pairs: KeyValueMap,
    all_networks: bool,
) -> Result<()> {
    // If the host's settings name the external etcd, its records stay there.
    if host.standalone_ctx.records.is_shared() {
        return former_stores::mark_embedded_store_records_outdated(host);
    }

    let kv = LocalKv::open(host.state_dir())?;
    let name = &host.standalone_ctx.host;
    let old_keys = kv.get_prefix(&keys::root_prefix())?;
    let old_keys = BTreeSet::from_iter(old_keys.into_iter().map(|pair| pair.key));
    retain_records_of_leaving_host(&mut pairs, name, all_networks, &old_keys)?;
    former_stores::remember_departure_from_etcd(host, &pairs)?;

    let stale_keys = old_keys.iter().filter(|key| !pairs.contains_key(*key));
    let mut ops = Vec::from_iter(stale_keys.cloned().map(Op::delete));
    ops.extend(pairs.into_iter().map(|(key, value)| Op::put(key, value)));
    for batch in netpipe_store::split_into_txn_batches(&ops, MAX_TXN_OPS, Op::put_value_len) {
        kv.txn(&Txn::unconditional(batch.to_vec()))?;
    }

    // Save the name under which the records were written, unless one is saved already.
    let _ = netpipe_sys::saved_hostname::write_if_absent(host.state_dir(), name);
    Ok(())
}
