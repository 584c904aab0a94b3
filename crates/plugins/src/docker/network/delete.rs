//! Handles `docker network rm`, which releases the network's bridge and tunnel, and deletes the
//! networks that a crash has left unfinished.

use crate::bridge;
use crate::docker::{address_owner, records};
use netpipe_base::{ErrorKind, Result};
use netpipe_context::Context;
use netpipe_host::bridge::bridge_record;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_spec::IfName;
use netpipe_sys::lock::{self, FileLock};
use netpipe_tenants::driver_bridges::converge_driver_bridge_isolation;
use netpipe_tenants::ipam::docker_declared;
use netpipe_tenants::object_claims::{self, ObjectUsageReader, ObjectUser, SharedObjectName};

/// Handles `DeleteNetwork`: deletes the bridge and the tunnel unless they have other users, and
/// then the record. The caller must hold the lock from [`lock_networks_and_delete_unfinished()`].
pub fn delete(ctx: &Context, id: &str) -> Result<()> {
    let mut network = match records::load_network_record(ctx, id) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        result => result?,
    };
    // Flag the record as unfinished first, so that a crash from here on is cleaned up later.
    network.unfinished = true;
    records::write_network_record(ctx, &network)?;

    for (object, is_creator) in object_claims::links_and_networks_of_docker_network(ctx, &network)?
    {
        match release_bridge_tunnel_or_network(ctx, &network, &object, is_creator) {
            // Leave an object in place if another user has replaced it or attached to it.
            Err(error) if error.kind() == ErrorKind::Conflict => {
                ctx.warn(format!("cannot remove all of a Docker network: {error}"));
            }
            released => released?,
        }
    }

    if let Some((name, declaration)) =
        network.tenant_network_name().zip(network.declaration.as_ref())
    {
        // Free the addresses that stopped containers have retained.
        address_owner::free_addresses_of_pools(ctx, &name, &declaration.tokens)?;
    }
    ctx.registry()?.delete_record(&network)?;
    if network.declaration.is_some() {
        docker_declared::remove_unused_networks(ctx)?;
    } else {
        converge_driver_bridge_isolation(ctx)?;
    }
    Ok(())
}

/// Ends the Docker network's use of `object`, and deletes the object if nothing else needs it.
/// `is_creator` says whether this network created the object.
fn release_bridge_tunnel_or_network(
    ctx: &Context,
    network: &DockerNetworkRecord,
    object: &SharedObjectName,
    is_creator: bool,
) -> Result<()> {
    let _lock = object_claims::lock_all_claims_on_host(ctx)?;
    let user = ObjectUser::Driver(network.id.clone());
    if !would_release_delete_needed_object(ctx, network, object, &user, is_creator)? {
        object_claims::release_and_delete_if_last_user(ctx, object, &user, is_creator)?;
    }
    Ok(())
}

/// Returns whether releasing `object` now would delete something that is still needed.
///
/// There are two such cases:
/// - A bridge would be deleted, although it is in use, for example by a container that was attached
///   by hand.
/// - A tenant's network was declared by this Docker network, and may still have stopped containers.
fn would_release_delete_needed_object(
    ctx: &Context,
    network: &DockerNetworkRecord,
    object: &SharedObjectName,
    user: &ObjectUser,
    is_creator: bool,
) -> Result<bool> {
    match object {
        SharedObjectName::Bridge(name) => {
            let would_be_deleted = ObjectUsageReader::new(ctx)
                .read_usage(object)?
                .is_removed_when_released_by(user, is_creator);
            Ok(would_be_deleted && is_bridge_in_use(ctx, network, name, is_creator)?)
        }
        // `docker_declared::remove_unused_networks` deletes a tenant's network later, once no
        // stopped container remains in it. Only a network that a file of `netpipe apply` also uses
        // is released now.
        SharedObjectName::Network(name) if network.declaration.is_some() => {
            let record = ctx.registry()?.network_record(name)?;
            let is_used_by_topology =
                record.is_some_and(|record| !record.sharing.topologies.is_empty());
            Ok(!is_used_by_topology)
        }
        _ => Ok(false),
    }
}

/// Returns whether the network's bridge has ports, attachments, or addresses that were added since
/// its creation. Always false for a recorded Open vSwitch bridge that this network did not create.
fn is_bridge_in_use(
    ctx: &Context,
    network: &DockerNetworkRecord,
    name: &IfName,
    is_creator: bool,
) -> Result<bool> {
    let recorded_config = bridge_record::find(ctx, name)?.and_then(|record| record.config);
    // The addresses that the bridge was created with do not count as use. They are in the bridge's
    // own record, or else in this network's record.
    match recorded_config {
        Some(config) if !is_creator => {
            Ok(!config.ovs && bridge::is_in_use(ctx, name, &config.addresses)?)
        }
        _ => bridge::is_in_use(ctx, name, &network.bridge_addresses),
    }
}

pub(super) fn delete_incomplete_network_or_warn(ctx: &Context, id: &str) {
    if let Err(error) = delete(ctx, id) {
        ctx.warn(format!("cannot remove an incomplete network: {error}"));
    }
}

/// Takes the lock for creating and deleting Docker networks. Any unfinished network found under the
/// lock is left over from a crash, and is deleted.
pub fn lock_networks_and_delete_unfinished(ctx: &Context) -> Result<FileLock> {
    let lock = lock::acquire_exclusive(&ctx.state_dir, "docker", "networks", &ctx.interrupt)?;
    let networks = ctx.registry()?.docker_networks()?.into_iter();
    for network in networks.filter(|network| network.unfinished) {
        delete_incomplete_network_or_warn(ctx, &network.id);
    }
    Ok(lock)
}
