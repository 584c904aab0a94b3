//! Renumbers the networks that a host brings into a store, at a join or after a restore, so that
//! they do not clash with the store's networks.

use std::collections::{BTreeMap, BTreeSet};

use super::{allocation, names};
use netpipe_base::Result;
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord, decode, encode};
use netpipe_registry::tenant_numbers::UsedOrRetiredTenantNumbers;
use netpipe_spec::{LinkKind, NetworkName};

/// Returns the network's record with tenant and segment numbers that clash with none of `networks`.
/// Keeps the record's numbers where possible.
pub fn with_free_tenant_and_segment_numbers(
    name: &NetworkName,
    mut record: NetworkRecord,
    networks: &[(NetworkName, NetworkRecord)],
    tenant_numbers: &UsedOrRetiredTenantNumbers,
) -> Result<NetworkRecord> {
    let Some(tenant) = &record.spec.tenant else {
        return Ok(record);
    };

    let others = networks.iter().map(|(_, other)| other);
    let (same_tenant, other_tenants): (Vec<_>, Vec<_>) =
        others.partition(|other| other.spec.tenant.as_ref() == Some(tenant));
    let is_free = |number| {
        other_tenants
            .iter()
            .all(|other| other.router != Some(number))
    };
    if !same_tenant.is_empty() || !record.router.is_some_and(is_free) {
        record.router = Some(allocation::choose_tenant_number(
            tenant,
            networks,
            tenant_numbers,
        )?);
    }

    let used_segments = BTreeSet::from_iter(same_tenant.iter().filter_map(|other| other.segment));
    if record
        .segment
        .is_none_or(|segment| used_segments.contains(&segment))
    {
        record.segment = allocation::choose_layer2_segment_number(name, &record.spec, networks);
    }
    Ok(record)
}

/// Updates the name of the tenant's uplink, which contains the tenant's number, in a routed
/// attachment's record or index entry. Returns any other entry unchanged. `numbers` maps each
/// tenant's old number to its new one.
pub fn store_entry_with_new_uplink_name(
    key: &[u8],
    value: &[u8],
    numbers: &BTreeMap<u16, u16>,
) -> Result<(Vec<u8>, Vec<u8>)> {
    let renamed_uplinks = numbers
        .iter()
        .filter(|(before, after)| before != after)
        .map(|(before, after)| {
            (
                names::host_uplink_ifname(*before),
                names::host_uplink_ifname(*after),
            )
        });

    if let Some(owner) = keys::parse_link_user(key)
        && let Some((_, after)) = renamed_uplinks
            .clone()
            .find(|(link, _)| keys::is_user_key_of_link(key, link))
    {
        return Ok((keys::link_user_key(&owner, &after), value.into()));
    }

    if keys::parse_attachment_id(key).is_some()
        && let Ok(mut record) = decode::<AttachmentRecord>(key, value)
        && record.kind == LinkKind::Routed
        && let Some((_, after)) = renamed_uplinks
            .clone()
            .find(|(link, _)| *link == record.link)
    {
        record.link = after;
        return Ok((key.into(), encode(&record)?));
    }
    Ok((key.into(), value.into()))
}
