//! Disconnects a container whose address or tenant a fabric has given up or given away, while this host was cut off
//! from the store. The store's record wins, because all other hosts route by it.

use crate::change::remove;
use crate::disconnected;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_plan::router::names;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::LinkKind;

/// Says why an attachment with a disputed address must go; none if it may stay.
pub fn explain_lost_address_or_network(
    ctx: &Context,
    owner: &AttachmentId,
) -> Result<Option<String>> {
    if ctx.fabric_overlay().is_none() || owner.host != ctx.host || ctx.records.is_offline() {
        return Ok(None);
    }
    let record = ctx.registry()?.attachment(owner)?;
    record.map_or(Ok(None), |record| {
        explain_if_record_lost_ip_or_network(ctx, &record)
    })
}

fn explain_if_record_lost_ip_or_network(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<String>> {
    let (Some(tenant), Some(name)) = (&record.tenant, &record.network) else {
        return Ok(None);
    };
    let registry = ctx.registry()?;
    let network = registry.network_record(name)?;
    let number = network.filter(|it| it.spec.tenant.as_ref() == Some(tenant));
    // A later tenant of the same name has another number.
    let is_its = |number| {
        record.kind != LinkKind::Routed || names::host_uplink_ifname(number) == record.link
    };
    if !number
        .and_then(|network| network.router)
        .is_some_and(is_its)
    {
        let why = format!("network `{name}` of tenant `{tenant}` was removed");
        return Ok(Some(why));
    }
    for address in &record.addresses {
        if let Some(held) = registry.address_record(name, address.ip())?
            && held.owner_host().is_some_and(|host| host != ctx.host)
            && !held.is_for_stopped_container()
        {
            return Ok(Some(format!("it belongs to {}", held.describe_owner())));
        }
    }
    Ok(None)
}

/// Removes the attachment if there is still a [`explain_lost_address_or_network`].
pub fn detach_if_evictable(ctx: &Context, owner: &AttachmentId) -> Result<()> {
    let seen = ctx.registry()?.attachment(owner)?;
    let locked = seen.map(|seen| target_state::query_and_lock_attachment(ctx, &seen));
    let Some(locked) = locked.transpose()?.flatten() else {
        return Ok(());
    };
    let Some(reason) = explain_if_record_lost_ip_or_network(ctx, &locked.record)? else {
        return Ok(());
    };
    if matches!(locked.target_state, TargetState::Here(_)) {
        disconnected::write_eviction_marker(ctx, &locked.record, reason)?;
    }
    let presence = match &locked.target_state {
        TargetState::Here(place) => TargetPresence::Here(place),
        _ => TargetPresence::Gone,
    };
    remove::remove_attachment(ctx, presence, &locked.record)
}
