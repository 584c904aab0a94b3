//! Tracks who uses a network, bridge or tunnel. Commands, topologies, Compose services and Docker
//! networks can all claim the same object, which is kept until its last user has released it. An
//! object that a command has claimed is kept until a command removes it.

pub use crate::object_usage::ownership::{
    NetworkBridgeOrTunnelName, ObjectUsage, ObjectUser, RecordedObjectUsers,
};
pub use crate::object_usage::query::{
    ObjectUsageReader, links_and_networks_of_docker_network, network_objects_of_compose_service,
};

use crate::ipam::network;
use crate::object_usage::query::NetworkBridgeOrTunnelRecord;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::bridge::{self, ovs_bridge};
use netpipe_host::setup;
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_sys::lock::{self, FileLock};

/// Takes the host-wide lock on changing who uses a network, bridge or tunnel. Take it before the
/// locks of targets, tunnels and bridges.
pub fn lock_all_claims_on_host(ctx: &Context) -> Result<FileLock> {
    // The lock is named `compose` because the Compose provider of earlier releases takes it under
    // that name.
    lock::acquire_exclusive(&ctx.state_dir, "compose", "all", &ctx.interrupt)
}

/// Records the topology that is being applied as a user of `objects`, no matter who created them.
/// If no topology is being applied, records that a command uses them instead. Skips objects that
/// have no record.
pub fn claim_for_topology_or_command(
    ctx: &Context,
    objects: &[NetworkBridgeOrTunnelName],
) -> Result<()> {
    let topology = ctx.origin.topology_name();
    let mut usage_reader = ObjectUsageReader::new(ctx);

    for object in objects {
        let Some(record) = NetworkBridgeOrTunnelRecord::find(ctx, object)? else {
            continue;
        };
        let usage = usage_reader.read_usage_for_record(object, Some(&record))?;
        if usage.users_after_claim(topology) == usage.recorded {
            continue;
        }

        // Claim the tunnel's bridge first: a retry after a crash skips a tunnel that is already
        // claimed.
        if let NetworkBridgeOrTunnelRecord::Tunnel(tunnel) = &record
            && let Some(bridge) = &tunnel.bridge
        {
            claim_for_topology_or_command(
                ctx,
                &[NetworkBridgeOrTunnelName::Bridge(bridge.clone())],
            )?;
        }
        let _lock = lock_all_claims_on_host(ctx)?;
        update_object_users_with_retry(ctx, object, |usage| usage.users_after_claim(topology))?;
    }
    Ok(())
}

/// Allows the last user of a temporary object to remove it, even if that user did not create it.
/// The caller must hold [`lock_all_claims_on_host`].
pub(crate) fn mark_removable_by_last_user(
    ctx: &Context,
    object: &NetworkBridgeOrTunnelName,
) -> Result<()> {
    if NetworkBridgeOrTunnelRecord::find(ctx, object)?.is_none() {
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
    object: &NetworkBridgeOrTunnelName,
    update: impl Fn(&ObjectUsage) -> RecordedObjectUsers,
) -> Result<()> {
    for _ in 0..MAX_CAS_ATTEMPTS {
        let Some(record) = NetworkBridgeOrTunnelRecord::find(ctx, object)? else {
            break;
        };
        let usage = ObjectUsageReader::new(ctx).read_usage_for_record(object, Some(&record))?;
        if write_object_users_if_unchanged(ctx, &record, update(&usage))? {
            return Ok(());
        }
    }
    Err(concurrent_change_error(object))
}

/// Releases one user's claim on an object, and removes the object if
/// [`ObjectUsage::is_removed_when_released_by`] says so. `is_creator` says whether `user` created
/// the object. Returns whether the object was removed.
///
/// The caller must hold [`lock_all_claims_on_host`], unless the object is a network. If `user` is a
/// Compose service or a Docker network, it must already be marked as leaving.
///
/// # Errors
/// Returns a conflict if attachments, ports or addresses prevent the removal, or if the object is a
/// network and the store does not respond.
pub fn release_and_delete_if_last_user(
    ctx: &Context,
    object: &NetworkBridgeOrTunnelName,
    user: &ObjectUser,
    is_creator: bool,
) -> Result<bool> {
    if let NetworkBridgeOrTunnelName::Network(name) = object
        && ctx.records.up_to_date_registry()?.is_none()
    {
        return Err(Error::conflict(format!(
            "another host may use network `{name}`, and the store does not respond"
        )));
    }

    for _ in 0..MAX_CAS_ATTEMPTS {
        // A user that did not create the object has nothing to release unless the object is shared.
        let record = NetworkBridgeOrTunnelRecord::find(ctx, object)?;
        let recorded_users = record
            .as_ref()
            .map(NetworkBridgeOrTunnelRecord::recorded_users)
            .unwrap_or_default();
        if !is_creator && recorded_users.sharing.is_empty() {
            return Ok(false);
        }

        let mut usage_reader = ObjectUsageReader::new(ctx);
        let usage = usage_reader.read_usage_for_record(object, record.as_ref())?;

        // If the object stays, only remove `user` from its record.
        if !usage.is_removed_when_released_by(user, is_creator) {
            let remaining_users = usage.users_after_release(user, is_creator);
            let Some(record) = record else {
                return Ok(false);
            };
            if remaining_users == recorded_users {
                return Ok(false);
            }
            // Loop again after the write, to notice a user on another host that has left in the
            // meantime.
            write_object_users_if_unchanged(ctx, &record, remaining_users)?;
            continue;
        }

        // An unmanaged network is only a record. Deleting it fails, and is retried, if any host has
        // started to use the network since its usage was read.
        let is_network = matches!(object, NetworkBridgeOrTunnelName::Network(_));
        match (record, usage_reader.all_hosts_records) {
            (
                Some(NetworkBridgeOrTunnelRecord::Network(name, record)),
                Some(usage_on_all_hosts),
            ) if !record.spec.is_managed() => {
                let is_deleted = ctx.registry()?.delete_network_if_unused(
                    &name,
                    &record,
                    &usage_on_all_hosts,
                )?;
                if is_deleted {
                    setup::sync_cdi_and_podman_networks_or_warn(ctx);
                    return Ok(true);
                }
            }
            (None, _) if is_network => return Ok(false),
            _ => return delete_object_despite_claims(ctx, object),
        }
    }
    Err(concurrent_change_error(object))
}

/// Removes an object regardless of who has claimed it, and returns whether it existed.
pub fn delete_object_despite_claims(
    ctx: &Context,
    object: &NetworkBridgeOrTunnelName,
) -> Result<bool> {
    match object {
        NetworkBridgeOrTunnelName::Network(name) => network::delete(ctx, name),
        NetworkBridgeOrTunnelName::Tunnel(name) => {
            crate::guarded_host_tunnel::delete_and_update_nat(ctx, name)
        }
        NetworkBridgeOrTunnelName::Bridge(name) => {
            bridge::delete(ctx, name, ovs_bridge::exists(ctx, name)?)
        }
    }
}

/// Writes `users` into the object's record. Returns false if the record has changed since it was
/// read.
fn write_object_users_if_unchanged(
    ctx: &Context,
    record: &NetworkBridgeOrTunnelRecord,
    users: RecordedObjectUsers,
) -> Result<bool> {
    let registry = ctx.registry()?;
    match record {
        NetworkBridgeOrTunnelRecord::Network(name, before) => {
            let mut after = before.clone();
            after.topology = users.owner;
            after.sharing = users.sharing;
            // The `compose` flag makes a Compose service of an earlier release remove the network
            // regardless of other users, so set it only if no command or topology uses the network.
            after.compose = after.sharing.inherited
                && !after.sharing.permanent
                && after.sharing.topologies.is_empty()
                && after.topology.is_none();

            // If a command or topology now uses a network that Docker declared, clear `users`,
            // which marks the network as Docker's. netpipe creates a matching Docker network only
            // for records without that mark.
            let needs_copy = after.is_declared_by_docker()
                && (after.sharing.permanent || after.topology.is_some());
            if needs_copy {
                after.users.clear();
            }

            let is_written = registry.update_network_users(name, before, &after)?;
            if needs_copy {
                setup::sync_cdi_and_podman_networks_or_warn(ctx);
            }
            Ok(is_written)
        }
        NetworkBridgeOrTunnelRecord::Bridge(before) => {
            let _lock = ctx.lock_bridge(&before.name)?;
            let mut after = before.clone();
            after.topology = users.owner;
            after.sharing = users.sharing;
            registry.update_record_users(&**before, &after)
        }
        NetworkBridgeOrTunnelRecord::Tunnel(before) => {
            let _lock = ctx.lock_tunnel(&before.name)?;
            let mut after = before.clone();
            after.topology = users.owner;
            after.sharing = users.sharing;
            registry.update_record_users(&**before, &after)
        }
    }
}

fn concurrent_change_error(object: &NetworkBridgeOrTunnelName) -> Error {
    Error::failed(format!("another process has changed or removed {object}")).with_hint("try again")
}
