//! The bridge of a tenant's VLAN. Any host knows it from the network's record, so a port can join it
//! before the first container does.

use super::bridge_record::{self, is_for_tenant_vlans};
use super::{linux_bridge, ovs_bridge, ownership};
use netpipe_base::{Error, Result};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_plan::Step;
use netpipe_plan::link_kind::bridge::create_bridge_steps;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::migrate::BridgeReport;
use netpipe_registry::record::{NetworkRecord, auto_bridge_owner_mark, is_auto_bridge_mark};
use netpipe_spec::{IfName, VlanId};

/// Stays below the store's limit on the operations of a transaction.
const MAX_REPORTS_PER_WRITE: usize = 100;

/// Returns whether `bridge add` or another program has created the bridge, also if a reboot has
/// taken it away. Any bridge of Open vSwitch counts, because its link has no mark.
pub fn is_bridge_created_explicitly(ctx: &Context, name: &IfName) -> Result<bool> {
    let Some(link) = links::find(&mut ctx.open_host_netlink()?, name)? else {
        return Ok(ownership::find_awaited_link_if_saved_as_foreign(ctx, name)?.is_some()
            || bridge_record::find(ctx, name)?.is_some_and(|record| record.config.is_some()));
    };
    match link.alias.as_deref() {
        Some(mark) => Ok(!is_auto_bridge_mark(mark)),
        None if link.is_bridge() => ownership::is_foreign(ctx, &link),
        None => Ok(true),
    }
}

/// Like [`is_bridge_created_explicitly`], but also counts the bridges from `bridge add` on other hosts, and reads
/// the mark of an Open vSwitch bridge.
pub fn is_bridge_created_explicitly_on_any_host(ctx: &Context, name: &IfName) -> Result<bool> {
    let records = ctx.registry()?.list_records::<BridgeRecord>(&keys::all_bridges_prefix())?;
    let mut records = records.into_iter().flatten();
    Ok(records.any(|record| record.name == *name && record.config.is_some())
        || (is_bridge_created_explicitly(ctx, name)? && !is_automatic_ovs_bridge(ctx, name)?))
}

fn is_automatic_ovs_bridge(ctx: &Context, name: &IfName) -> Result<bool> {
    if !ctx.has_host_link(name)? || !ovs_bridge::exists(ctx, name)? {
        return Ok(false);
    }
    let found = ovs_bridge::find(ctx, name)?;
    Ok(found.is_some_and(|state| state.bridge.owner_mark().is_some_and(is_auto_bridge_mark)))
}

/// Returns whether `vlan add` has put a port of the bridge into the VLAN.
pub fn has_port_in_vlan(ctx: &Context, name: &IfName, vlan: VlanId) -> Result<bool> {
    let record = bridge_record::find(ctx, name)?;
    let mut ports = record.iter().flat_map(|record| &record.port_vlans);
    Ok(ports.any(|port| port.edits.added.contains(vlan)))
}

pub fn has_tunnel_in_vlan(ctx: &Context, name: &IfName, vlan: VlanId) -> Result<bool> {
    let records = ctx.registry()?.list_tunnels_with_decode_errors()?;
    Ok(records.into_iter().flatten().any(|tunnel| {
        tunnel.bridge.as_ref() == Some(name)
            && (tunnel.vlan == Some(vlan) || tunnel.vlans.added.contains(vlan))
    }))
}

/// Plans creating the Linux bridge as an automatic one, if it is for tenants' VLANs and missing.
pub(super) fn plan_creation_if_missing(ctx: &Context, name: &IfName) -> Result<Vec<Step>> {
    if links::find(&mut ctx.open_host_netlink()?, name)?.is_some()
        || !is_for_tenant_vlans(ctx, name)?
        || ovs_bridge::name_refers_to_ovs(ctx, name)?
        || is_bridge_created_explicitly(ctx, name)?
    {
        return Ok(Vec::new());
    }
    let (store, mtu) = (Some(ctx.store_id()?), None);
    let accept_ra = linux_bridge::read_default_accept_ra();
    Ok(create_bridge_steps(name, store, &ctx.host, mtu, accept_ra.as_deref()))
}

/// Runs `add_port`, for which the bridge is created if it is for tenants' VLANs and missing. The
/// caller holds the bridge's lock.
pub(super) fn ensure_tenant_bridge_then_add_port<T>(
    ctx: &Context,
    name: &IfName,
    add_port: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let steps = plan_creation_if_missing(ctx, name)?;
    if steps.is_empty() {
        return add_port();
    }
    run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)?;
    add_port().inspect_err(|_| delete_if_unused_or_warn(&ctx.to_uninterruptible(), name))
}

/// Deletes an automatic bridge for tenants' VLANs that has no port and no user left. The caller holds
/// the bridge's lock.
pub(super) fn delete_if_unused_or_warn(ctx: &Context, name: &IfName) {
    let delete = || {
        if !is_for_tenant_vlans(ctx, name)? || ctx.is_link_used_by_any_attachment(name)? {
            return Ok(());
        }
        let step = Step::DelUnusedBridge {
            name: name.clone(),
            mac: None,
            mark: auto_bridge_owner_mark(Some(ctx.store_id()?)),
        };
        run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &[step])?;
        bridge_record::delete_if_auto_bridge_gone(ctx, name)
    };
    if let Err(error) = delete() {
        ctx.warn(format!("cannot remove the unused bridge `{name}`: {error}"));
    }
}

/// Returns the network with this host's report on its bridge, if it awaits one.
pub fn build_record_with_awaited_bridge_report(
    ctx: &Context,
    record: &NetworkRecord,
) -> Result<Option<NetworkRecord>> {
    let registry = ctx.registry()?;
    let bridge = record.spec.bridge.as_ref();
    let Some(bridge) = bridge.filter(|_| registry.awaits_this_hosts_vlan_bridge_report(record))
    else {
        return Ok(None);
    };

    let report = if is_bridge_created_explicitly(ctx, bridge)? {
        BridgeReport::OfUser
    } else if ctx.has_host_link(bridge)? || registry.is_link_used_by_attachment(bridge)? {
        BridgeReport::Automatic
    } else {
        BridgeReport::Missing
    };
    registry.network_with_this_hosts_bridge_report(record, report).map(Some)
}

/// Stores the reports that networks await from this host, so that no later change of a bridge
/// affects who carries their VLANs.
pub fn store_bridge_origin_in_waiting_networks(ctx: &Context) -> Result<()> {
    if !ownership::may_write_state_files(ctx) || ctx.records.is_offline() {
        return Ok(());
    }
    let registry = ctx.registry()?;
    let mut lost_races = 0;
    while lost_races < netpipe_registry::MAX_CAS_ATTEMPTS {
        let (revision, networks) = registry.list_networks_with_store_revision()?;
        let mut reported = Vec::new();
        for (name, record) in networks {
            reported.extend(
                build_record_with_awaited_bridge_report(ctx, &record)?.map(|record| (name, record)),
            );
            if reported.len() == MAX_REPORTS_PER_WRITE {
                break;
            }
        }
        if reported.is_empty() {
            return Ok(());
        }
        if !registry.put_networks_if_unchanged_since(&reported, None, revision)? {
            lost_races += 1;
        }
    }
    Err(Error::failed("other processes keep changing the networks").with_hint("try again"))
}
