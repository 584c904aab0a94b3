//! Renumbers the networks that a host brings into a shared store, at a join or after a restore.
//!
//! The store may have given their tenant or segment numbers to others. A tenant's number is part of
//! its uplink's name, so the records and index keys that name the uplink are rewritten too.

use std::collections::{BTreeMap, BTreeSet};

use super::{allocation, names};
use netpipe_base::Result;
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord, decode, encode};
use netpipe_registry::tenant_numbers::TakenTenantNumbers;
use netpipe_spec::{IfName, LinkKind, NetworkName};

/// Returns the network's record with tenant and segment numbers that clash with none of `networks`.
/// Keeps the record's numbers where possible.
pub fn with_free_tenant_and_segment_numbers(
    name: &NetworkName,
    mut record: NetworkRecord,
    networks: &[(NetworkName, NetworkRecord)],
    tenant_numbers: &TakenTenantNumbers,
) -> Result<NetworkRecord> {
    let Some(tenant) = &record.spec.tenant else {
        return Ok(record);
    };

    let others = networks.iter().map(|(_, other)| other);
    let (same_tenant, other_tenants): (Vec<_>, Vec<_>) =
        others.partition(|other| other.spec.tenant.as_ref() == Some(tenant));
    // A tenant that the store already has keeps the store's number.
    let is_new_tenant = same_tenant.is_empty();
    let is_number_taken = other_tenants.iter().any(|other| other.router == record.router);
    let can_keep_number = is_new_tenant && record.router.is_some() && !is_number_taken;
    if !can_keep_number {
        record.router = Some(allocation::choose_tenant_number(tenant, networks, tenant_numbers)?);
    }

    let used_segments = BTreeSet::from_iter(same_tenant.iter().filter_map(|other| other.segment));
    if record.segment.is_none_or(|segment| used_segments.contains(&segment)) {
        record.segment = allocation::choose_layer2_segment_number(name, &record.spec, networks);
    }
    Ok(record)
}

/// Returns a store entry (key and value) with the tenant's new uplink name, if it is a routed
/// attachment's record or index entry. Returns any other entry unchanged. `numbers` maps each
/// tenant's old number to its new one.
pub fn store_entry_with_new_uplink_name(
    key: &[u8],
    value: &[u8],
    numbers: &BTreeMap<u16, u16>,
) -> Result<(Vec<u8>, Vec<u8>)> {
    if let Some(new_key) = rename_uplink_in_index_key(key, numbers) {
        return Ok((new_key, value.into()));
    }
    if let Some(record) = rename_uplink_in_record(key, value, numbers) {
        return Ok((key.into(), encode(&record)?));
    }
    Ok((key.into(), value.into()))
}

/// Returns the new key, if `key` lists an attachment as a user of a renamed uplink.
fn rename_uplink_in_index_key(key: &[u8], numbers: &BTreeMap<u16, u16>) -> Option<Vec<u8>> {
    let owner = keys::parse_attachment_from_link_user_key(key)?;
    let new_name =
        find_new_uplink_name(numbers, |old_name| keys::is_user_key_of_link(key, old_name))?;
    Some(keys::link_user_key(&owner, &new_name))
}

/// Returns the new record, if the entry is that of a routed attachment on a renamed uplink.
fn rename_uplink_in_record(
    key: &[u8],
    value: &[u8],
    numbers: &BTreeMap<u16, u16>,
) -> Option<AttachmentRecord> {
    let _attachment_id = keys::parse_attachment_id(key)?;
    let mut record = decode::<AttachmentRecord>(key, value).ok()?;
    if record.kind != LinkKind::Routed {
        return None;
    }

    let new_name = find_new_uplink_name(numbers, |old_name| *old_name == record.link)?;
    record.link = new_name;
    Some(record)
}

fn find_new_uplink_name(
    numbers: &BTreeMap<u16, u16>,
    is_wanted: impl Fn(&IfName) -> bool,
) -> Option<IfName> {
    for (&old_number, &new_number) in numbers {
        if old_number != new_number && is_wanted(&names::host_uplink_ifname(old_number)) {
            return Some(names::host_uplink_ifname(new_number));
        }
    }
    None
}
