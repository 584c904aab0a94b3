//! Disconnects a container that has lost its address or its network while this host was cut off
//! from the other hosts.
//!
//! A host of a fabric that cannot reach the store keeps its containers running, and meanwhile one
//! of their addresses may go to another host. The store's record wins, because all other hosts
//! route by it, and the local container is *evicted*: its interface and record are removed. The
//! same happens if the network was removed, or now belongs to another tenant.

use crate::change::remove;
use crate::disconnected;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_plan::router::names;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, NetworkRecord};
use netpipe_spec::LinkKind;
use netpipe_tenants::ipam::member_settings::can_attachment_adopt_tenant_change;

/// Removes the attachment if it is on a tenant's network, and that network was deleted or another
/// host now owns its address. Both conditions are checked under the attachment's lock.
pub fn detach_if_evictable(ctx: &Context, owner: &AttachmentId) -> Result<()> {
    let Some(record) = ctx.registry()?.attachment(owner)? else {
        return Ok(());
    };
    let Some(locked) = target_state::query_and_lock_attachment(ctx, &record)? else {
        return Ok(());
    };
    let Some(reason) = find_eviction_reason(ctx, &locked.record)? else {
        return Ok(());
    };

    // A container that is running carries on without its network, so a marker file is left for
    // `netpipe status` to report.
    let presence = match &locked.target_state {
        TargetState::Here(resolved_target) => {
            disconnected::write_eviction_marker(ctx, &locked.record, reason)?;
            TargetPresence::Here(resolved_target)
        }
        _ => TargetPresence::Gone,
    };
    remove::remove_attachment(ctx, presence, &locked.record)
}

/// Returns whether the stored network still belongs to the tenant that the attachment joined.
fn is_network_still_in_attachment_tenant(
    network: &NetworkRecord,
    record: &AttachmentRecord,
) -> bool {
    // A network without a router belongs to no tenant. So it is not the network that the attachment
    // joined, but a new one with the same name.
    let Some(tenant_number) = network.router else {
        return false;
    };
    if network.spec.tenant != record.tenant {
        return false;
    }

    // The tenant may have been deleted and created again under the same name, which gives it a
    // different number. A routed attachment reveals the old number, because its link is named after
    // it.
    if record.kind == LinkKind::Routed {
        return names::host_uplink_ifname(tenant_number) == record.link;
    }
    true
}

/// Returns the reason why an attachment must be removed, or `None` if it may stay. Also returns
/// `None` outside a fabric, for another host's attachment, and while the store is unreachable.
pub fn find_eviction_reason_by_attachment_id(
    ctx: &Context,
    owner: &AttachmentId,
) -> Result<Option<String>> {
    if ctx.local_fabric_overlay_config().is_none()
        || owner.host != ctx.host
        || ctx.records.is_offline()
    {
        return Ok(None);
    }

    match ctx.registry()?.attachment(owner)? {
        Some(record) => find_eviction_reason(ctx, &record),
        None => Ok(None),
    }
}

fn find_eviction_reason(ctx: &Context, record: &AttachmentRecord) -> Result<Option<String>> {
    let (Some(tenant), Some(name)) = (&record.tenant, &record.network) else {
        return Ok(None);
    };

    let registry = ctx.registry()?;
    let network = registry.network_record(name)?;
    // After the rollback of a VLAN's first tenant, the attachment follows in place.
    let may_stay = |network: NetworkRecord| {
        is_network_still_in_attachment_tenant(&network, record)
            || can_attachment_adopt_tenant_change(record, &network.spec)
    };
    if !network.is_some_and(may_stay) {
        let reason = format!("network `{name}` of tenant `{tenant}` was removed");
        return Ok(Some(reason));
    }

    // An address that another host keeps only for a stopped container does not count.
    for address in &record.addresses {
        if let Some(address_record) = registry.address_record(name, address.ip())?
            && address_record.owner_host().is_some_and(|host| host != ctx.host)
            && !address_record.is_for_stopped_container()
        {
            return Ok(Some(format!("it belongs to {}", address_record.describe_owner())));
        }
    }
    Ok(None)
}
