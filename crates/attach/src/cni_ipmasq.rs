//! Provides outbound NAT for containers whose CNI configuration sets `ipMasq`.
//!
//! In netpipe, NAT is a property of a registered network, but CNI has no call for creating or
//! deleting a network. So a network named after the bridge is registered along with the first
//! container, grows by the subnet of each later gateway, and is removed after the last container. A
//! network that the user has registered is used as it is.

use ipnetwork::IpNetwork;

use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{IfName, NetworkName, NetworkSpec};
use netpipe_sys::lock::{self, FileLock};
use netpipe_tenants::ipam::{network, network_update};

/// Takes the lock that keeps an `ipMasq` network from being removed between its registration and
/// its first address allocation.
pub fn lock_ipmasq_networks(ctx: &Context) -> Result<FileLock> {
    lock::acquire_exclusive(&ctx.state_dir, "cni", "ipMasq", &ctx.interrupt)
}

pub fn is_ipmasq_network(ctx: &Context, name: &NetworkName) -> Result<bool> {
    let record = ctx.registry()?.network_record(name)?;
    Ok(record.as_ref().is_some_and(NetworkRecord::is_network_used_by_cni))
}

/// Ensures that a network exists and does NAT for the subnets of `gateways`, each of which is an
/// address with its prefix length. The caller must hold [`lock_ipmasq_networks()`].
///
/// # Errors
/// A conflict if the network was not registered for `ipMasq` and lacks NAT for these subnets, or if
/// the network is new and the store has records of other hosts.
pub fn create_or_extend_network(
    ctx: &Context,
    name: &NetworkName,
    bridge: &IfName,
    gateways: &[IpNetwork],
) -> Result<()> {
    match ctx.registry()?.network_record(name)? {
        Some(existing) => extend_network(ctx, name, &existing, gateways),
        None => register_network(ctx, name, bridge, gateways),
    }
}

/// Registers a new NAT network on `bridge`, and notes CNI as its user so that it can be removed
/// later.
fn register_network(
    ctx: &Context,
    name: &NetworkName,
    bridge: &IfName,
    gateways: &[IpNetwork],
) -> Result<()> {
    // Several hosts share the store, and each of them would give the new network's gateway address
    // to its own bridge. That decision is left to the user.
    if ctx.records.is_store_assumed_to_have_all_hosts() {
        let message = format!("network `{name}` would get its gateway on every host of the store");
        return Err(Error::conflict(message).with_hint(format!(
            "if that is intended: {}",
            command!("netpipe network add", name, "--bridge", bridge, "--nat --subnet SUBNET")
        )));
    }

    let mut spec =
        NetworkSpec { bridge: Some(bridge.clone()), nat: true, ..NetworkSpec::default() };
    add_missing_subnets(&mut spec, gateways);
    network::register_network_for_container_engine(ctx, name, spec, &[NetworkRecord::CNI_USER])
        .map(drop)
}

fn extend_network(
    ctx: &Context,
    name: &NetworkName,
    existing: &NetworkRecord,
    gateways: &[IpNetwork],
) -> Result<()> {
    let mut spec = existing.spec.clone();
    add_missing_subnets(&mut spec, gateways);
    if spec == existing.spec && spec.has_outbound_nat() {
        return Ok(());
    }
    // A container's start must not change a network that was not registered for `ipMasq`.
    if !existing.is_network_used_by_cni() {
        let message = format!("network `{name}` is registered without NAT for these addresses");
        return Err(Error::conflict(message).with_hint(format!(
            "set it to false, or register the network with --nat: see `{}`",
            command!("netpipe network show", name)
        )));
    }

    let updated = NetworkRecord { spec: spec.validated()?, ..existing.clone() };
    let no_moving_members = &[];
    let leave_members_unchanged = |_: &Context| Ok(());
    network_update::replace_network_and_update_members(
        ctx,
        name,
        existing,
        &updated,
        no_moving_members,
        &leave_members_unchanged,
    )
}

fn add_missing_subnets(spec: &mut NetworkSpec, gateways: &[IpNetwork]) {
    for gateway in gateways {
        if spec.subnets.iter().any(|subnet| subnet.contains(gateway.ip())) {
            continue;
        }
        if let Ok(subnet) = IpNetwork::new(gateway.network(), gateway.prefix()) {
            spec.subnets.push(subnet);
        }
        spec.gateways.push(gateway.ip());
    }
}

/// Deletes the `ipMasq` networks that have no allocated address. A network stays if it is also
/// registered for someone other than CNI, such as a container engine.
pub fn unregister_unused_networks(ctx: &Context) -> Result<()> {
    // Do nothing while a shared store is unreachable: the local copy does not show other hosts'
    // addresses.
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        return Ok(());
    };

    let mut ipmasq_networks = registry.list_networks_with_decode_errors()?;
    ipmasq_networks.retain(|(_, record)| {
        record.as_ref().is_ok_and(|record| record.users == [NetworkRecord::CNI_USER])
    });
    if ipmasq_networks.is_empty() {
        return Ok(());
    }

    let _lock = lock_ipmasq_networks(ctx)?;
    for (name, _) in ipmasq_networks {
        if registry.used_addresses(Some(&name))?.is_empty() {
            network::delete(ctx, &name)?;
        }
    }
    Ok(())
}
