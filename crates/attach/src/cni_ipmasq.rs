//! The networks with NAT that CNI's `ipMasq` asks for. No call tells of a CNI network's beginning or
//! end, so one is registered with the first container of its bridge, and removed after the last.

use ipnetwork::IpNetwork;

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{IfName, NetworkName, NetworkSpec};
use netpipe_sys::lock::{self, FileLock};
use netpipe_tenants::ipam::{network, network_update};

/// Keeps a network from being removed between its registration and its first address.
pub fn lock_ipmasq_networks(ctx: &Context) -> Result<FileLock> {
    lock::acquire_exclusive(&ctx.state_dir, "cni", "ipMasq", &ctx.interrupt)
}

/// Whether a network was registered for `ipMasq`.
pub fn is_ipmasq_network(ctx: &Context, name: &NetworkName) -> Result<bool> {
    let record = ctx.registry()?.network_record(name)?;
    Ok(record.as_ref().is_some_and(NetworkRecord::is_for_cni))
}

/// Sees to it that a network translates the subnets of these gateways. The caller has the [`lock_ipmasq_networks()`].
///
/// # Errors
/// A conflict if someone has registered the network, and it does not.
pub fn create_or_extend_network(
    ctx: &Context,
    name: &NetworkName,
    bridge: &IfName,
    gateways: &[IpNetwork],
) -> Result<()> {
    let before = ctx.registry()?.network_record(name)?;
    let fresh = || NetworkSpec {
        bridge: Some(bridge.clone()),
        nat: true,
        ..NetworkSpec::default()
    };
    let mut spec = before.as_ref().map_or_else(fresh, |it| it.spec.clone());
    for gateway in gateways {
        if !spec.subnets.iter().any(|one| one.contains(gateway.ip())) {
            let subnet = IpNetwork::new(gateway.network(), gateway.prefix());
            spec.subnets.extend(subnet.ok());
            spec.gateways.push(gateway.ip());
        }
    }
    let Some(before) = before else {
        if ctx.records.has_other_hosts_records() {
            let why = format!("network `{name}` would get its gateway on every host of the store");
            return Err(Error::conflict(why).with_hint(format!(
                "if that is meant: netpipe network add {name} --bridge {bridge} --nat --subnet SUBNET"
            )));
        }
        return network::add_on_behalf_of_engine(ctx, name, spec, &[NetworkRecord::CNI_USER])
            .map(drop);
    };
    if spec == before.spec && spec.has_outbound_nat() {
        return Ok(());
    }
    if !before.is_for_cni() {
        let why = format!("network `{name}` is registered without NAT for these addresses");
        return Err(Error::conflict(why).with_hint(format!(
            "write false, or register it with --nat: see `netpipe network show {name}`"
        )));
    }
    let after = NetworkRecord {
        spec: spec.validated()?,
        ..before.clone()
    };
    network_update::replace_network_and_update_members(ctx, name, &before, &after, &[], &|_| Ok(()))
}

/// Removes those without an address or another user.
pub fn unregister_unused_networks(ctx: &Context) -> Result<()> {
    // The copy of a shared store does not show the addresses of other hosts.
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        return Ok(());
    };
    let mut own = registry.network_record_results()?;
    own.retain(|(_, record)| {
        record
            .as_ref()
            .is_ok_and(|it| it.users == [NetworkRecord::CNI_USER])
    });
    if own.is_empty() {
        return Ok(());
    }
    let _lock = lock_ipmasq_networks(ctx)?;
    for (name, _) in own {
        if registry.used_addresses(Some(&name))?.is_empty() {
            network::delete(ctx, &name)?;
        }
    }
    Ok(())
}
