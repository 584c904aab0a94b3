//! Disconnects a container whose address or tenant was removed or reassigned in the fabric while
//! this host was cut off from the store. The store's record wins, because all other hosts route by
//! it.

use crate::change::remove;
use crate::disconnected;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_plan::router::names;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::LinkKind;

/// Returns the reason why an attachment with a disputed address must be removed, or `None` if it
/// may stay. Also returns `None` outside a fabric, for another host's attachment, and while the
/// store is unreachable.
pub fn explain_lost_address_or_network(
    ctx: &Context,
    owner: &AttachmentId,
) -> Result<Option<String>> {
    if ctx.fabric_overlay().is_none() || owner.host != ctx.host || ctx.records.is_offline() {
        return Ok(None);
    }

    match ctx.registry()?.attachment(owner)? {
        Some(record) => explain_if_record_lost_ip_or_network(ctx, &record),
        None => Ok(None),
    }
}

/// Returns the reason for an eviction if the attachment's tenant network was removed, or if another
/// host now owns one of its addresses.
fn explain_if_record_lost_ip_or_network(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<String>> {
    let (Some(tenant), Some(name)) = (&record.tenant, &record.network) else {
        return Ok(None);
    };

    let registry = ctx.registry()?;
    let network = registry.network_record(name)?;
    let tenant_network = network.filter(|network| network.spec.tenant.as_ref() == Some(tenant));
    // Compare the router number too: a tenant that was recreated with the same name has a different
    // number.
    let is_records_router = |router_number| {
        record.kind != LinkKind::Routed || names::host_uplink_ifname(router_number) == record.link
    };
    if !tenant_network
        .and_then(|network| network.router)
        .is_some_and(is_records_router)
    {
        let reason = format!("network `{name}` of tenant `{tenant}` was removed");
        return Ok(Some(reason));
    }

    // An address that another host keeps only for a stopped container does not count.
    for address in &record.addresses {
        if let Some(address_record) = registry.address_record(name, address.ip())?
            && address_record
                .owner_host()
                .is_some_and(|host| host != ctx.host)
            && !address_record.is_for_stopped_container()
        {
            return Ok(Some(format!(
                "it belongs to {}",
                address_record.describe_owner()
            )));
        }
    }
    Ok(None)
}

/// Removes the attachment if its network was deleted or another host now owns its address. Both
/// conditions are checked under the attachment's lock.
pub fn detach_if_evictable(ctx: &Context, owner: &AttachmentId) -> Result<()> {
    let Some(record) = ctx.registry()?.attachment(owner)? else {
        return Ok(());
    };
    let Some(locked) = target_state::query_and_lock_attachment(ctx, &record)? else {
        return Ok(());
    };
    let Some(reason) = explain_if_record_lost_ip_or_network(ctx, &locked.record)? else {
        return Ok(());
    };

    if matches!(locked.target_state, TargetState::Here(_)) {
        disconnected::write_eviction_marker(ctx, &locked.record, reason)?;
    }
    let presence = match &locked.target_state {
        TargetState::Here(resolved_target) => TargetPresence::Here(resolved_target),
        _ => TargetPresence::Gone,
    };
    remove::remove_attachment(ctx, presence, &locked.record)
}
