//! Fits the networks that a host brings, at a join or after a restore, among those of the store.

use std::collections::{BTreeMap, BTreeSet};

use super::{allocation, names};
use netpipe_base::Result;
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord, decode, encode};
use netpipe_registry::tenant_numbers::UsedOrRetiredTenantNumbers;
use netpipe_spec::{LinkKind, NetworkName};

/// Gives a network numbers that clash with none of `all`. It keeps its own if it can.
pub fn with_free_tenant_and_segment_numbers(
    name: &NetworkName,
    mut record: NetworkRecord,
    all: &[(NetworkName, NetworkRecord)],
    numbers: &UsedOrRetiredTenantNumbers,
) -> Result<NetworkRecord> {
    let Some(tenant) = &record.spec.tenant else {
        return Ok(record);
    };
    let others = all.iter().map(|(_, other)| other);
    let (siblings, strangers): (Vec<_>, Vec<_>) =
        others.partition(|other| other.spec.tenant.as_ref() == Some(tenant));
    let is_free = |number| strangers.iter().all(|other| other.router != Some(number));
    if !siblings.is_empty() || !record.router.is_some_and(is_free) {
        record.router = Some(allocation::choose_tenant_number(tenant, all, numbers)?);
    }
    let segments = BTreeSet::from_iter(siblings.iter().filter_map(|other| other.segment));
    if record.segment.is_none_or(|own| segments.contains(&own)) {
        record.segment = allocation::choose_layer2_segment_number(name, &record.spec, all);
    }
    Ok(record)
}

/// Updates the name of the tenant's uplink in a routed attachment or in its index entry. `numbers` has the new number
/// of each tenant by its old one.
pub fn store_entry_with_new_uplink_name(
    key: &[u8],
    value: &[u8],
    numbers: &BTreeMap<u16, u16>,
) -> Result<(Vec<u8>, Vec<u8>)> {
    let changed = numbers.iter().filter(|(before, after)| before != after);
    let changed = changed.map(|(before, after)| {
        (
            names::host_uplink_ifname(*before),
            names::host_uplink_ifname(*after),
        )
    });
    if let Some(owner) = keys::parse_link_user(key)
        && let Some((_, after)) = changed
            .clone()
            .find(|(link, _)| keys::is_user_key_of_link(key, link))
    {
        return Ok((keys::link_user_key(&owner, &after), value.into()));
    }
    if keys::parse_attachment_id(key).is_some()
        && let Ok(mut record) = decode::<AttachmentRecord>(key, value)
        && record.kind == LinkKind::Routed
        && let Some((_, after)) = changed.clone().find(|(link, _)| *link == record.link)
    {
        record.link = after;
        return Ok((key.into(), encode(&record)?));
    }
    Ok((key.into(), value.into()))
}
