//! Takes a failed change out of the networks' records, and keeps what others have changed meanwhile.

use std::collections::BTreeMap;

use super::late_members::EarlyMembers;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_plan::router::renumber;
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::record::NetworkRecord;
use netpipe_registry::undo::record_with_own_change_reverted;
use netpipe_spec::NetworkName;

pub(super) type NamedNetworkRecord = (NetworkName, NetworkRecord);

/// A change of network records that has been written to the store. The networks belong to one
/// tenant, or to none.
pub(super) struct RecordChange<'a> {
    /// The records before the change. Empty if the network was created.
    pub old: &'a [NamedNetworkRecord],
    /// The records after the change. Empty if the networks were deleted.
    pub new: &'a [NamedNetworkRecord],
    /// The earlier records of the tenant's other networks, whose exit has changed too.
    pub siblings: &'a [NamedNetworkRecord],
    pub early_members: EarlyMembers,
}

/// Undoes `change` in the store. Returns the records that take the place of `change.old`.
///
/// # Errors
/// Fails, and the change stays, if another process has come to rely on it.
pub(super) fn roll_back_network_records_in_store(
    ctx: &Context,
    change: &RecordChange<'_>,
) -> Result<Vec<NamedNetworkRecord>> {
    let registry = ctx.registry()?;
    if let ([], [(name, created)]) = (change.old, change.new)
        && !registry.delete_network_if_unchanged(name, created)?
    {
        return Err(used_by_other_process_error(name));
    }

    for _ in 0..MAX_CAS_ATTEMPTS {
        let (revision, mut networks) = registry.list_networks_with_store_revision()?;
        let mut to_write = BTreeMap::from_iter(list_networks_with_former_exit(change, &networks));
        let mut restored = Vec::new();
        for (name, old) in change.old {
            let index = networks.iter().position(|(other, _)| other == name);
            let stored = index.map(|index| networks.swap_remove(index).1);
            let record = match (change.new, stored) {
                ([], None) => old.clone(),
                ([(_, written)], Some(stored)) => {
                    build_reverted_record_and_reserve_ips(ctx, change, name, &stored, written, old)?
                }
                _ => return Err(used_by_other_process_error(name)),
            };

            // A new tenant may have taken the number meanwhile.
            let numbers = registry.used_tenant_numbers()?;
            let record =
                renumber::with_free_tenant_and_segment_numbers(name, record, &networks, &numbers)?;
            networks.push((name.clone(), record.clone()));
            restored.push((name.clone(), record));
        }

        to_write.extend(restored.iter().cloned());
        if to_write.is_empty()
            || registry.put_networks_if_unchanged_since(
                &Vec::from_iter(to_write),
                None,
                revision,
            )?
        {
            return Ok(restored);
        }
    }
    Err(Error::failed("other processes keep changing the networks"))
}

/// Returns `stored` without the change from `old` to `written`, and reserves the addresses that the
/// members lost through that change.
fn build_reverted_record_and_reserve_ips(
    ctx: &Context,
    change: &RecordChange<'_>,
    name: &NetworkName,
    stored: &NetworkRecord,
    written: &NetworkRecord,
    old: &NetworkRecord,
) -> Result<NetworkRecord> {
    let record = record_with_own_change_reverted(stored, written, old)?;
    if record.spec != old.spec && record.spec.clone().validated().is_err() {
        return Err(used_by_other_process_error(name));
    }
    change.early_members.require_late_attachments_can_migrate(ctx, name, stored, &record.spec)?;

    // Nobody allocates in a subnet before it returns, so the addresses are still free.
    let mut returning = record.spec.subnets.clone();
    returning.retain(|subnet| !stored.spec.subnets.contains(subnet));
    if !returning.is_empty() {
        ctx.registry()?.reassign_free_ips_to_former_owners(name, &returning)?;
    }
    Ok(record)
}

/// Returns the tenant's networks that have the exit which `change` has set, each with the tenant's
/// former exit. That includes networks that were added meanwhile.
fn list_networks_with_former_exit(
    change: &RecordChange<'_>,
    networks: &[NamedNetworkRecord],
) -> Vec<NamedNetworkRecord> {
    let [(_, NetworkRecord { spec: new, .. })] = change.new else {
        return Vec::new();
    };
    let mut earlier_specs =
        change.siblings.iter().chain(change.old).map(|(_, record)| &record.spec);
    let Some(former) = earlier_specs.find(|old| old.tenant == new.tenant && old.exit != new.exit)
    else {
        return Vec::new();
    };

    let mut networks = networks.to_vec();
    networks.retain(|(_, record)| record.spec.tenant == new.tenant && record.spec.exit == new.exit);
    for (_, record) in &mut networks {
        record.spec.exit.clone_from(&former.exit);
    }
    networks
}

fn used_by_other_process_error(name: &NetworkName) -> Error {
    Error::conflict(format!("another process has changed or used network `{name}` meanwhile"))
}
