//! Decides when a shared network, bridge or tunnel (an *object*) may be removed.
//!
//! Each user has a *claim* on it. When the creator leaves early, the object becomes *inherited*,
//! and whoever leaves last removes it. A plain command never leaves, so its claim is *permanent*.
//! No local lock stops other hosts, so a record is written only if it is unchanged since it was
//! read.

pub use crate::object_usage::ownership::{
    ObjectUsage, ObjectUser, RecordedObjectUsers, SharedObjectName,
};
pub use crate::object_usage::query::{
    ObjectUsageReader, links_and_networks_of_docker_network, network_objects_of_compose_service,
};

use crate::ipam::network;
use crate::object_usage::query::SharedObjectRecord;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::bridge::{self, ovs_bridge};
use netpipe_host::setup;
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::Registry;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::NetworkName;
use netpipe_sys::lock::{self, FileLock};

/// Takes the host-wide lock on changing who uses a network, bridge or tunnel. Take it before the
/// locks of targets, tunnels and bridges.
pub fn lock_all_claims_on_host(ctx: &Context) -> Result<FileLock> {
    // 0.7.0 takes the lock under this name.
    lock::acquire_exclusive(&ctx.state_dir, "compose", "all", &ctx.interrupt)
}

/// Records the topology that is being applied as a user of `objects`.
///
/// If no topology is being applied, records that a command uses them instead. Skips objects that
/// have no record, or that are not removed with their last user anyway.
pub fn record_topology_or_command_as_user(
    ctx: &Context,
    objects: &[SharedObjectName],
) -> Result<()> {
    let topology = ctx.origin.topology_name();
    let mut usage_reader = ObjectUsageReader::new(ctx);

    for object in objects {
        let Some(record) = SharedObjectRecord::find(ctx, object)? else {
            continue;
        };
        let usage = usage_reader.read_usage_for_record(object, Some(&record))?;
        if usage.users_after_claim(topology) == usage.recorded {
            continue;
        }

        // Whoever uses a tunnel also uses its bridge. The bridge is claimed first: after a crash
        // between the two, a retry would skip a tunnel that is already claimed, and never get to
        // its bridge.
        if let SharedObjectRecord::Tunnel(tunnel) = &record
            && let Some(bridge) = &tunnel.bridge
        {
            record_topology_or_command_as_user(ctx, &[SharedObjectName::Bridge(bridge.clone())])?;
        }
        let _lock = lock_all_claims_on_host(ctx)?;
        update_object_users_with_retry(ctx, object, |usage| usage.users_after_claim(topology))?;
    }
    Ok(())
}

/// Sets `inherited` in the record of a network, bridge or tunnel, so that its last user removes it
/// even if that user did not create it. The caller must hold [`lock_all_claims_on_host`].
pub fn mark_removable_by_last_user(ctx: &Context, object: &SharedObjectName) -> Result<()> {
    if SharedObjectRecord::find(ctx, object)?.is_none() {
        return Ok(());
    }
    update_object_users_with_retry(ctx, object, |usage| {
        let mut users = usage.recorded.clone();
        users.sharing.inherited = true;
        users
    })
}

/// Writes the users that `update` computes into the object's record, and retries if another process
/// changes the record meanwhile. Fails if the object has no record.
fn update_object_users_with_retry(
    ctx: &Context,
    object: &SharedObjectName,
    update: impl Fn(&ObjectUsage) -> RecordedObjectUsers,
) -> Result<()> {
    for _ in 0..MAX_CAS_ATTEMPTS {
        let Some(record) = SharedObjectRecord::find(ctx, object)? else {
            break;
        };
        let usage = ObjectUsageReader::new(ctx).read_usage_for_record(object, Some(&record))?;
        if write_object_users_if_unchanged(ctx, &record, update(&usage))? {
            return Ok(());
        }
    }
    Err(concurrent_change_error(object))
}

/// Ends one user's use of a network, bridge or tunnel, and returns whether that removed the object.
///
/// `is_creator` says whether `user` created the object. The cases are:
///
/// - `user` is the last user, and is the creator or uses an inherited object: the object is
///   removed.
/// - The creator leaves while others remain: the object stays, and becomes inherited unless it is
///   permanent.
/// - Another user leaves: the object stays. A topology is taken off the object's record.
///
/// The caller must hold [`lock_all_claims_on_host`], unless the object is a network. This does not
/// change the record of a Compose service or Docker network, which counts as a user until that
/// record is flagged for removal or no longer names the object.
///
/// # Errors
/// Returns a conflict if attachments, ports or addresses prevent the removal, or if the object is a
/// network and the store does not respond.
pub fn release_and_delete_if_last_user(
    ctx: &Context,
    object: &SharedObjectName,
    user: &ObjectUser,
    is_creator: bool,
) -> Result<bool> {
    // Networks are shared between hosts, so a cached or local copy of the records cannot show that
    // a network is unused.
    if let SharedObjectName::Network(name) = object
        && ctx.records.up_to_date_registry()?.is_none()
    {
        return Err(Error::conflict(format!(
            "another host may use network `{name}`, and the store does not respond"
        )));
    }

    for _ in 0..MAX_CAS_ATTEMPTS {
        match try_release_shared_object_claim(ctx, object, user, is_creator)? {
            ReleaseAttempt::Removed => return Ok(true),
            ReleaseAttempt::NothingRemoved => return Ok(false),
            ReleaseAttempt::ReadAgain => {}
        }
    }
    Err(concurrent_change_error(object))
}

enum ReleaseAttempt {
    Removed,
    /// The object stays, or did not exist.
    NothingRemoved,
    /// The records have changed, so another attempt must decide.
    ReadAgain,
}

/// Reads who uses `object`, and then removes either the object or only the claim of `user`.
fn try_release_shared_object_claim(
    ctx: &Context,
    object: &SharedObjectName,
    user: &ObjectUser,
    is_creator: bool,
) -> Result<ReleaseAttempt> {
    // A user that did not create the object has nothing to do if `sharing` is empty: the record
    // does not list that user, and only the creator removes such an object.
    let record = SharedObjectRecord::find(ctx, object)?;
    let recorded_users = record.as_ref().map_or_default(SharedObjectRecord::recorded_users);
    if !is_creator && recorded_users.sharing.is_empty() {
        return Ok(ReleaseAttempt::NothingRemoved);
    }

    let mut usage_reader = ObjectUsageReader::new(ctx);
    let usage = usage_reader.read_usage_for_record(object, record.as_ref())?;
    if usage.is_removed_when_released_by(user, is_creator) {
        return try_delete_unused_shared_object(ctx, object, record.as_ref(), &usage_reader);
    }

    let remaining_users = usage.users_after_release(user, is_creator);
    if let Some(record) = record
        && remaining_users != recorded_users
    {
        // Read again even if the write succeeds, to notice a user on another host that has left in
        // the meantime.
        write_object_users_if_unchanged(ctx, &record, remaining_users)?;
        return Ok(ReleaseAttempt::ReadAgain);
    }
    Ok(ReleaseAttempt::NothingRemoved)
}

/// Removes an object in which `usage_reader` has found no other user.
fn try_delete_unused_shared_object(
    ctx: &Context,
    object: &SharedObjectName,
    record: Option<&SharedObjectRecord>,
    usage_reader: &ObjectUsageReader<'_>,
) -> Result<ReleaseAttempt> {
    // A network without a record is already gone. A bridge or tunnel may still be in the kernel, so
    // those go on to be deleted.
    if record.is_none() && matches!(object, SharedObjectName::Network(_)) {
        return Ok(ReleaseAttempt::NothingRemoved);
    }

    // An unmanaged network is only a record. The deletion fails if a host has started to use the
    // network since `all_hosts_records` were read.
    if let Some(SharedObjectRecord::Network(name, network)) = record
        && !network.spec.is_managed()
        && let Some(usage_on_all_hosts) = &usage_reader.all_hosts_records
    {
        let is_deleted =
            ctx.registry()?.delete_networks_if_unused(&[(name, network)], usage_on_all_hosts)?;
        if !is_deleted {
            return Ok(ReleaseAttempt::ReadAgain);
        }
        setup::sync_cdi_and_podman_networks_or_warn(ctx);
        return Ok(ReleaseAttempt::Removed);
    }

    let existed = delete_object_despite_claims(ctx, object)?;
    Ok(if existed { ReleaseAttempt::Removed } else { ReleaseAttempt::NothingRemoved })
}

/// Removes a network, bridge or tunnel regardless of its recorded users, and returns whether it
/// existed.
pub fn delete_object_despite_claims(ctx: &Context, object: &SharedObjectName) -> Result<bool> {
    match object {
        SharedObjectName::Network(name) => network::delete(ctx, name),
        SharedObjectName::Tunnel(name) => {
            crate::guarded_host_tunnel::delete_and_update_nat(ctx, name)
        }
        SharedObjectName::Bridge(name) => bridge::delete(ctx, name, ovs_bridge::exists(ctx, name)?),
    }
}

/// Writes `users` into the object's record. Returns false if the record has changed since it was
/// read.
fn write_object_users_if_unchanged(
    ctx: &Context,
    record: &SharedObjectRecord,
    users: RecordedObjectUsers,
) -> Result<bool> {
    let registry = ctx.registry()?;
    match record {
        SharedObjectRecord::Network(name, before) => {
            write_network_users_if_unchanged(ctx, &registry, name, before, users)
        }
        SharedObjectRecord::Bridge(before) => {
            let _lock = ctx.lock_bridge(&before.name)?;
            let mut after = before.clone();
            after.topology = users.owner;
            after.sharing = users.sharing;
            registry.replace_record_if_unchanged(&**before, &after)
        }
        SharedObjectRecord::Tunnel(before) => {
            let _lock = ctx.lock_tunnel(&before.name)?;
            let mut after = before.clone();
            after.topology = users.owner;
            after.sharing = users.sharing;
            registry.replace_record_if_unchanged(&**before, &after)
        }
    }
}

fn write_network_users_if_unchanged(
    ctx: &Context,
    registry: &Registry<'_>,
    name: &NetworkName,
    before: &NetworkRecord,
    new_users: RecordedObjectUsers,
) -> Result<bool> {
    let mut after = before.clone();
    after.topology = new_users.owner;
    after.sharing = new_users.sharing;
    let is_permanent_or_owned = after.sharing.permanent || after.topology.is_some();

    // The record's field `users` lists the Docker networks that declared this network. netpipe
    // creates no matching engine networks for such a network, so clear the list once a command or a
    // topology has taken the network over.
    let is_taken_over_from_docker = after.is_declared_by_docker() && is_permanent_or_owned;
    if is_taken_over_from_docker {
        after.users.clear();
    }

    let is_written = registry.replace_network_record_if_unchanged(name, before, &after)?;
    // The Podman networks and CDI files may now have to include the network.
    if is_taken_over_from_docker {
        setup::sync_cdi_and_podman_networks_or_warn(ctx);
    }
    Ok(is_written)
}

fn concurrent_change_error(object: &SharedObjectName) -> Error {
    Error::failed(format!("another process has changed or removed {object}")).with_hint("try again")
}
