//! Reads and writes the record of a bridge: its options (`config`), from which a repair recreates
//! it; the topology that owns it; and the VLANs of its ports. An *automatic* bridge, which netpipe
//! creates for a container and removes with the last one, has a record only for those VLANs.
//!
//! Most functions change the record first and then call a closure that changes the kernel, so that
//! after a kill the record already says what the user wanted. If the closure fails, the old record
//! is put back.

use ipnetwork::IpNetwork;

use super::DesiredBridgeConfig;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_exec::fault_injection;
use netpipe_registry::bridge::{BridgeRecord, RecordedBridgeConfig};
use netpipe_registry::keys;
use netpipe_registry::port::NicPortRecord;
use netpipe_spec::{IfName, NetworkSpec};

pub fn find(ctx: &Context, name: &IfName) -> Result<Option<BridgeRecord>> {
    ctx.registry()?.get_record(&keys::bridge_key(&ctx.host, name))
}

/// Records a bridge's options, then calls `create`. Unless `is_new`, the options are merged with
/// the recorded ones.
pub fn record_then_create<T>(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    is_new: bool,
    create: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let before = find(ctx, &desired.name)?;
    let mut record = clone_or_build_bridge_record(ctx, &desired.name, is_new, before.as_ref());
    let mut requested = desired_to_recorded_config(ctx, desired)?;
    record.config = Some(match record.config {
        Some(recorded) if !is_new => recorded.merged_with(requested),
        Some(recorded) if recorded.boot_id == requested.boot_id => {
            // A killed command may have brought a port up already.
            let found_down = [recorded.ports_found_down, requested.ports_found_down].concat();
            requested.ports_found_down = requested.ports.clone();
            requested.ports_found_down.retain(|port| found_down.contains(port));
            requested
        }
        _ => requested,
    });
    write_record_then_apply(ctx, before.as_ref(), &record, create)
}

/// Deletes addresses from a bridge's record, then calls `remove`. Restores the record if `remove`
/// fails.
pub fn unrecord_then_remove_addresses(
    ctx: &Context,
    name: &IfName,
    to_remove: &[IpNetwork],
    remove: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let before = find(ctx, name)?;
    let is_new = false;
    let mut record = clone_or_build_bridge_record(ctx, name, is_new, before.as_ref());
    if let Some(config) = &mut record.config {
        config.addresses.retain(|ip| !to_remove.contains(ip));
    }
    write_record_then_apply(ctx, before.as_ref(), &record, remove)
}

/// Returns a copy of `before`, or an empty record. If `claim_for_topology`, the record names the
/// file that `netpipe apply` is applying, if any, as the bridge's owner.
pub(super) fn clone_or_build_bridge_record(
    ctx: &Context,
    name: &IfName,
    claim_for_topology: bool,
    before: Option<&BridgeRecord>,
) -> BridgeRecord {
    let new_record = || BridgeRecord::new(&ctx.host, name);
    let mut record = before.cloned().unwrap_or_else(new_record);
    if claim_for_topology && let Some(topology) = ctx.origin.topology_name() {
        record.topology = Some(topology.clone());
    }
    record
}

pub(super) fn desired_to_recorded_config(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<RecordedBridgeConfig> {
    Ok(RecordedBridgeConfig {
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
        ovs: desired.ovs,
        datapath: desired.datapath,
        addresses: desired.addresses.clone(),
        mtu: desired.mtu,
        mac: desired.mac,
        stp: desired.stp,
        vlans: desired.vlans,
        ports: desired.ports.clone(),
        ports_found_down: list_down_nics(ctx, &desired.ports)?,
        compose: ctx.origin.is_compose_provider(),
        replaces: None,
    })
}

fn list_down_nics(ctx: &Context, ports: &[IfName]) -> Result<Vec<IfName>> {
    let mut down_nics = Vec::new();
    for port in ports {
        let link = links::find(&mut ctx.open_host_netlink()?, port)?;
        if link.is_some_and(|link| !link.up && !links::has_owner_mark(&link)) {
            down_nics.push(port.clone());
        }
    }
    Ok(down_nics)
}

/// Writes the record, or deletes it if it is empty, and then calls `apply`. Restores the previous
/// record if `apply` fails.
pub(crate) fn write_record_then_apply<T>(
    ctx: &Context,
    before: Option<&BridgeRecord>,
    record: &BridgeRecord,
    apply: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let is_empty = !record.has_bridge_config_or_topology() && record.port_vlans.is_empty();
    // No record and an empty record mean the same, so neither has to be written over the other.
    let is_unchanged = match before {
        Some(before) => before == record,
        None => is_empty,
    };
    if is_unchanged {
        return apply();
    }

    let registry = ctx.registry()?;
    if is_empty {
        registry.delete_record(record)?;
    } else {
        registry.upsert_record(before, record)?;
    }

    let result = fault_injection::inject_if_due("the record").and_then(|()| apply());
    if result.is_err() {
        let written = record;
        registry.roll_back_record(written, before)?;
    }
    result
}

/// Changes a bridge's recorded options, if the bridge has any. The caller holds the bridge's lock.
pub fn update_recorded_options(
    ctx: &Context,
    name: &IfName,
    change: impl FnOnce(&mut RecordedBridgeConfig),
) -> Result<()> {
    let Some(before) = find(ctx, name)? else {
        return Ok(());
    };

    let mut after = before.clone();
    if let Some(config) = &mut after.config {
        change(config);
        // An unfinished change still has to set its leaving ports down.
        if config.replaces.is_none() {
            config.drop_down_flags_of_removed_ports();
        }
    }

    if after == before { Ok(()) } else { ctx.registry()?.update_record(&before, &after) }
}

/// Deletes a bridge's record and then calls `remove` to delete the bridge, so that no repair
/// recreates the bridge if this process is killed. Restores the record on failure. Returns whether
/// the record had the bridge's options, and not only an owning topology or port VLANs.
pub fn delete_record_then_bridge(
    ctx: &Context,
    name: &IfName,
    remove: impl FnOnce() -> Result<()>,
) -> Result<bool> {
    let Some(record) = find(ctx, name)? else {
        return remove().map(|()| false);
    };

    let registry = ctx.registry()?;
    registry.delete_record(&record)?;
    if let Err(error) = remove() {
        let record_to_restore = Some(&record);
        registry.roll_back_record(&record, record_to_restore)?;
        return Err(error);
    }
    Ok(record.config.is_some())
}

/// Deletes a bridge's record, but not the bridge. Returns whether the record had the bridge's
/// options, and not only an owning topology or port VLANs.
pub fn delete(ctx: &Context, name: &IfName) -> Result<bool> {
    delete_record_then_bridge(ctx, name, || Ok(()))
}

/// Returns whether `name` is the bridge of a tenant's VLAN, or will be that of the next one.
pub(super) fn is_for_tenant_vlans(ctx: &Context, name: &IfName) -> Result<bool> {
    let is_on_bridge =
        |spec: &NetworkSpec| spec.is_tenant_vlan() && spec.bridge.as_ref() == Some(name);
    Ok(*name == IfName::default_vlan_bridge()
        || ctx.registry()?.list_decodable_networks()?.iter().any(|(_, spec)| is_on_bridge(spec)))
}

/// Deletes the record of a bridge that no longer exists, if the record has only port VLANs, as for
/// a bridge that `netpipe attach` created. That is done so that a later bridge of that name does
/// not inherit the recorded port VLANs.
pub fn delete_if_auto_bridge_gone(ctx: &Context, name: &IfName) -> Result<()> {
    let record = find(ctx, name)?.filter(|record| !record.has_bridge_config_or_topology());
    if record.is_none() || links::find(&mut ctx.open_host_netlink()?, name)?.is_some() {
        return Ok(());
    }
    // The repair of a port brings the bridge of tenants' VLANs back.
    let returns_with_port =
        !list_nic_port_records_of_bridge(ctx, name)?.is_empty() && is_for_tenant_vlans(ctx, name)?;
    if !returns_with_port {
        delete(ctx, name)?;
    }
    Ok(())
}

pub fn list_nic_port_records_of_bridge(
    ctx: &Context,
    bridge: &IfName,
) -> Result<Vec<NicPortRecord>> {
    let results = ctx.registry()?.list_records(&keys::bridge_ports_prefix(&ctx.host, bridge))?;
    results.into_iter().collect()
}

/// Returns whether a NIC has moved its addresses to the bridge, which then also has the NIC's MAC
/// and MTU.
pub(crate) fn bridge_has_taken_over_nic_addresses(ctx: &Context, bridge: &IfName) -> Result<bool> {
    Ok(list_nic_port_records_of_bridge(ctx, bridge)?.iter().any(|port| port.moved.is_some()))
}
