//! Updates a router's access list table when a single container starts, stops or is renamed. Only
//! the entries of its addresses are read and patched, so the cost does not grow with the table.
//!
//! Addresses are reused, and a container's cleanup may run when another already has its address. So
//! the table records each address's owner, and a late removal leaves another owner's entries alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::desired::{AddressOwnerHash, HashedAddressOwnership};
use super::full_sync;
use super::kernel_table::{ACCESS_TABLE, router_has_access_table};
use crate::change_plan::ConvergePlan;
use crate::incremental_table::group_attachments_by_tenant;
use crate::managed_network::ManagedNetworks;
use crate::mesh::member::AccessListIdentity;
use crate::mesh::model::IncrementalRouterUpdate;
use crate::{access, lookup, router_snapshot};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_exec::dry_run;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{DesiredTableContents, NftTableSnapshot, OpenNftTable};
use netpipe_sys::netlink::KernelResult;

const ON_THIS_HOST: bool = true;
const ON_OTHER_HOST: bool = false;

/// Converges the access lists and names of `records`, and of the attachments that they replace.
/// `are_new` says whether the attachments are being created. Returns whether a table changed.
pub(crate) fn converge_attachment_access_lists(
    ctx: &Context,
    records: &[&AttachmentRecord],
    are_new: bool,
) -> Result<bool> {
    let mut changed = false;
    for (tenant, tenant_records) in group_attachments_by_tenant(records) {
        // If the router has a table, even a container without lists gets entries, because other
        // containers' lists may name it.
        if router_has_access_table(ctx, tenant)?
            || needs_access_table(ctx, &tenant_records, are_new)?
        {
            let _lock = ctx.lock_routes()?;
            changed |= patch_table_for_attachments(ctx, tenant, &tenant_records)?;
        } else {
            delete_conntrack_of_detached_ips(ctx, tenant, &tenant_records)?;
        }
    }
    Ok(changed)
}

/// Deletes the conntrack entries of detached attachments' addresses, so that the next owner of an
/// address receives no replies meant for the previous owner. In a router with access lists, the
/// table's patch does this instead.
fn delete_conntrack_of_detached_ips(
    ctx: &Context,
    tenant: &TenantName,
    records: &[&AttachmentRecord],
) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }

    let mut vacated_ips = BTreeSet::new();
    for record in records.iter().filter(|record| record.detaching) {
        // Skip addresses that the record still lists, but no longer owns.
        let lost_ips = ctx.registry()?.find_recorded_ips_not_owned_in_store(record)?;
        vacated_ips.extend(
            record.addresses.iter().map(|address| address.ip()).filter(|ip| !lost_ips.contains(ip)),
        );
    }

    if !vacated_ips.is_empty()
        && let Some(router) = lookup::open_router_netns(ctx, tenant)?
    {
        router.run_inside(|| {
            netpipe_exec::access_lists::delete_conntrack_flows_of_ips(&vacated_ips)
        })??;
    }
    Ok(())
}

/// Updates the access list table for an attachment whose record has changed, if its names or its
/// owner differ.
pub(crate) fn converge_renamed_attachment(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<bool> {
    // A detaching attachment may still have its link, and so still needs its access lists.
    if after.detaching
        || AccessListIdentity::from_record(before) == AccessListIdentity::from_record(after)
    {
        return Ok(false);
    }
    let are_new = false;
    converge_attachment_access_lists(ctx, &[before, after], are_new)
}

/// Returns whether any of `records` has access lists and is not being detached.
///
/// If `are_new`, the default lists of their networks count too, because the agent may not have
/// written those yet.
fn needs_access_table(ctx: &Context, records: &[&AttachmentRecord], are_new: bool) -> Result<bool> {
    let has_own_lists =
        |record: &&AttachmentRecord| record.inbound.is_some() || record.outbound.is_some();
    if records.iter().filter(|record| !record.detaching).any(has_own_lists) {
        return Ok(true);
    }

    if !are_new {
        return Ok(false);
    }

    let networks = records.iter().filter_map(|record| record.network.as_ref());
    for name in BTreeSet::from_iter(networks) {
        let spec = ctx.registry()?.network(name)?;
        if spec.is_some_and(|spec| spec.inbound.is_some() || spec.outbound.is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Rereads `records` from the store. Leaves out attachments that are being detached, and
/// attachments of other tenants.
fn read_current_attachment_records(
    ctx: &Context,
    tenant: &TenantName,
    records: &[&AttachmentRecord],
) -> Result<Vec<AttachmentRecord>> {
    // An attachment may appear twice, as before and after a change. It is gone if either record
    // says so.
    let is_detached = |owner: &AttachmentId| {
        records.iter().any(|record| record.detaching && record.owner == *owner)
    };
    let owners = records.iter().map(|record| &record.owner).filter(|owner| !is_detached(owner));

    let mut current = Vec::new();
    for owner in BTreeSet::from_iter(owners) {
        current.extend(ctx.registry()?.attachment(owner)?);
    }
    current.retain(|record| record.tenant.as_ref() == Some(tenant));
    Ok(current)
}

/// Updates the table's entries for the addresses of `records`, and deletes the table if no access
/// list remains. Converges the whole table instead if it is missing or its base ruleset is damaged.
/// The caller must hold the routes lock.
fn patch_table_for_attachments(
    ctx: &Context,
    tenant: &TenantName,
    records: &[&AttachmentRecord],
) -> Result<bool> {
    let Some(mut table) = ACCESS_TABLE.open_nft_table_in_tenant_router(ctx, tenant)? else {
        return full_sync::converge_tenant_access_table(ctx, tenant);
    };

    let current_records = read_current_attachment_records(ctx, tenant, records)?;
    // Only current records need the networks, to build their entries.
    let managed_networks = if current_records.is_empty() {
        ManagedNetworks::default()
    } else {
        lookup::read_managed_networks(ctx)?
    };
    // Patching single entries cannot repair the shared chains and sets, so converge the whole table
    // if those are damaged. This test is skipped if the networks were not read above.
    if managed_networks.tenants.contains_key(tenant)
        && !full_sync::is_base_ruleset_intact(ctx, &mut table, &managed_networks, tenant)?
    {
        return full_sync::converge_tenant_access_table(ctx, tenant);
    }

    let entries = read_actual_and_build_desired_entries(
        ctx,
        &mut table,
        &managed_networks,
        records,
        &current_records,
    )?;
    let removes_last_list = removes_last_access_list(&table, &entries, records);
    drop(table);

    // Apply the patch even if the table is about to be deleted, because the patch deletes the
    // tracked connections of its addresses.
    let store = ctx.store_id()?;
    let mut changes =
        Vec::from_iter(ACCESS_TABLE.plan_patch(store, tenant, &entries.actual, entries.desired));
    // The table's size is just a quick hint, so confirm from the records that no list remains.
    if removes_last_list && tenant_has_no_access_lists(ctx, tenant)? {
        changes.push(ACCESS_TABLE.plan_deletion(store, tenant));
    }
    ConvergePlan::from(changes).apply(ctx, None)
}

#[derive(Default)]
struct ComparedEntries {
    actual: NftTableSnapshot,
    desired: DesiredTableContents,
}

/// Returns whether patching `entries`, which belong to `records`, removes the table's last list.
fn removes_last_access_list(
    table: &OpenNftTable,
    entries: &ComparedEntries,
    records: &[&AttachmentRecord],
) -> bool {
    // Consult the old records too, because an interrupted change may have removed the chains but
    // not the table.
    let records_had_lists = records
        .iter()
        .filter_map(|record| record.record_before_update())
        .any(|record| !record.own_access_lists().is_empty());
    let had_lists = records_had_lists || !entries.actual.chains.is_empty();

    // The table's size counts its chains and sets, so a list of another address would add to it.
    let size_without_other_lists =
        access::desired::base_chain_and_set_count() + entries.actual.chains.len();
    // The addresses had lists, they get none now, and the table has no chain of any other list.
    had_lists && entries.desired.chains.is_empty() && table.size <= size_without_other_lists
}

/// Returns the entries for the addresses in `former_records`, the records as the caller knows them,
/// and in `current_records`, as reread from the store. Skips addresses that now belong to other
/// attachments.
fn read_actual_and_build_desired_entries(
    ctx: &Context,
    table: &mut OpenNftTable,
    managed_networks: &ManagedNetworks,
    former_records: &[&AttachmentRecord],
    current_records: &[AttachmentRecord],
) -> Result<ComparedEntries> {
    let mut compared = ComparedEntries::default();
    for (ip, current_record) in current_record_by_address(former_records, current_records) {
        let AddressEntries { ownership, mut entries } = read_nft_entries_for_ip(table, ip)
            .or_fail_with(ACCESS_TABLE.build_table_read_error_context())?;
        // Leave the entries alone if another container has taken the address over.
        if let Some(ownership) = ownership
            && has_ip_passed_to_other_attachment(
                ctx,
                ip,
                ownership.owner,
                former_records,
                current_record,
            )?
        {
            continue;
        }

        // Without a current record, nothing is desired, so the patch deletes the address's entries.
        if let Some(record) = current_record {
            add_desired_entries_for_ip(&mut compared.desired, managed_networks, record, ip);
            exempt_kept_ip_entries_from_deletion(&mut entries, managed_networks, record, ip);
        }
        compared.actual.chains.extend(entries.chains);
        compared.actual.elements.extend(entries.elements);
    }
    Ok(compared)
}

/// Returns whether `table_owner`, whom the table names as the owner of `ip`, has taken the address
/// over from `former_records`. `current_record` is the record that still lists `ip`, if any.
fn has_ip_passed_to_other_attachment(
    ctx: &Context,
    ip: IpAddr,
    table_owner: AddressOwnerHash,
    former_records: &[&AttachmentRecord],
    current_record: Option<&AttachmentRecord>,
) -> Result<bool> {
    let is_table_owner =
        |record: &&AttachmentRecord| table_owner.matches_attachment(&record.owner, ON_THIS_HOST);
    if former_records.iter().any(is_table_owner) {
        return Ok(false);
    }
    match current_record {
        // The table names another attachment, but a current record lists the address too. Let the
        // store decide.
        Some(record) => store_confirms_ip_has_other_owner(ctx, record, ip, table_owner),
        // No current record lists the address, and the table names somebody else: a new container
        // has it already.
        None => Ok(true),
    }
}

/// An address that only `former_records` have maps to `None`.
fn current_record_by_address<'r>(
    former_records: &[&AttachmentRecord],
    current_records: &'r [AttachmentRecord],
) -> BTreeMap<IpAddr, Option<&'r AttachmentRecord>> {
    let mut by_address = BTreeMap::new();
    for record in former_records {
        for address in record.addresses_routed_by_tenant_router() {
            by_address.insert(address.ip(), None);
        }
    }
    for record in current_records {
        for address in record.addresses_routed_by_tenant_router() {
            by_address.insert(address.ip(), Some(record));
        }
    }
    by_address
}

fn add_desired_entries_for_ip(
    desired: &mut DesiredTableContents,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
    ip: IpAddr,
) {
    let member = AccessListIdentity::from_record(record);
    let ownership = HashedAddressOwnership::new(&member, ON_THIS_HOST);
    desired.elements.extend(ownership.build_set_elements(ip));
    access::desired::add_desired_chains_for_attachment_ip(desired, managed_networks, record, ip);
}

/// Removes from `actual` the entries of `ip` that must stay. A patch deletes only what it sees.
fn exempt_kept_ip_entries_from_deletion(
    actual: &mut NftTableSnapshot,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
    ip: IpAddr,
) {
    access::desired::exempt_lost_network_chains_from_patch(actual, managed_networks, record, ip);
}

/// Returns whether the router's access lists or names for an attachment differ from its record.
/// Takes no lock.
pub fn attachment_has_access_list_drift(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(tenant) = &record.tenant else {
        return Ok(false);
    };
    let store = ctx.store_id()?;
    // A missing table is a fault only if the attachment has lists of its own.
    let Some(mut table) = ACCESS_TABLE.open_nft_table_in_tenant_router(ctx, tenant)? else {
        let are_new = false;
        return needs_access_table(ctx, &[record], are_new);
    };

    let managed_networks = lookup::read_managed_networks(ctx)?;
    for address in record.addresses_routed_by_tenant_router() {
        let ip = address.ip();
        let mut actual = read_nft_entries_for_ip(&mut table, ip)
            .or_fail_with(ACCESS_TABLE.build_table_read_error_context())?
            .entries;
        let mut desired = DesiredTableContents::default();
        add_desired_entries_for_ip(&mut desired, &managed_networks, record, ip);
        exempt_kept_ip_entries_from_deletion(&mut actual, &managed_networks, record, ip);

        let patch = ACCESS_TABLE.plan_patch(store, tenant, &actual, desired);
        if patch.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether the store has assigned `ip`, which `record` still lists, to the attachment that
/// the table names as the owner.
fn store_confirms_ip_has_other_owner(
    ctx: &Context,
    record: &AttachmentRecord,
    ip: IpAddr,
    table_owner: AddressOwnerHash,
) -> Result<bool> {
    let Some(network) = &record.network else {
        return Ok(false);
    };
    let owner = ctx
        .registry()?
        .address_record(network, ip)?
        .and_then(|address_record| address_record.owner);
    // The owner's hash also covers whether the attachment is on this host.
    Ok(owner.is_some_and(|owner| table_owner.matches_attachment(&owner, owner.host == ctx.host)))
}

/// Returns whether neither the tenant's networks nor its remaining attachments on this host have a
/// list.
fn tenant_has_no_access_lists(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let has_router = true;
    let routed = router_snapshot::list_routed_attachments(
        ctx,
        managed_networks.for_tenant(tenant),
        has_router,
    )?;
    let remaining = routed.iter().filter(|record| !record.detaching);
    Ok(!access::desired::has_access_lists(&managed_networks, tenant, remaining)
        && !full_sync::any_vlan_container_has_own_acl(ctx, &managed_networks, tenant)?)
}

/// Applies other hosts' changes of container names to a tenant's router, in order, and returns
/// whether the table changed. Fails afterwards if a change gives names to the address of a local
/// attachment, because only a full comparison can decide which owner is right.
pub(crate) fn apply_remote_container_name_changes(
    ctx: &Context,
    tenant: &TenantName,
    changes: &[IncrementalRouterUpdate],
) -> Result<bool> {
    let is_name_change = |change: &IncrementalRouterUpdate| {
        matches!(change, IncrementalRouterUpdate::Named(..) | IncrementalRouterUpdate::Unnamed(..))
    };
    if !changes.iter().any(is_name_change) || !router_has_access_table(ctx, tenant)? {
        return Ok(false);
    }

    // Take the lock, so that a concurrent sync of the whole table finishes first. That sync may
    // have read the store before these changes were made.
    let _lock = ctx.lock_routes()?;
    let Some(mut table) = ACCESS_TABLE.open_nft_table_in_tenant_router(ctx, tenant)? else {
        return Ok(false);
    };

    let replay = replay_name_changes_in_memory(&mut table, changes)?;
    drop(table);

    // An address that has ended up without an owner gets no elements, so the patch deletes its old
    // ones.
    let mut desired = DesiredTableContents::default();
    for (ip, ownership) in replay.ownerships {
        if let Some(ownership) = ownership {
            desired.elements.extend(ownership.build_set_elements(ip));
        }
    }

    let change = ACCESS_TABLE.plan_patch(ctx.store_id()?, tenant, &replay.actual, desired);
    let changed = ConvergePlan::from(Vec::from_iter(change)).apply(ctx, None)?;
    match replay.first_disputed_ip {
        Some(ip) => Err(Error::conflict(format!("this host has {ip} too"))),
        None => Ok(changed),
    }
}

#[derive(Default)]
struct NameReplay {
    /// The table's set elements for the addresses in `ownerships`.
    actual: NftTableSnapshot,
    /// Each changed address with its ownership after the changes. `None` if it has no owner.
    ownerships: BTreeMap<IpAddr, Option<HashedAddressOwnership>>,
    /// The first address of a local attachment to which another host gives names.
    first_disputed_ip: Option<IpAddr>,
}

/// Replays the name changes in memory. Skips the addresses of local attachments.
fn replay_name_changes_in_memory(
    table: &mut OpenNftTable,
    changes: &[IncrementalRouterUpdate],
) -> Result<NameReplay> {
    let mut replay = NameReplay::default();
    for change in changes {
        let (IncrementalRouterUpdate::Named(ip, _) | IncrementalRouterUpdate::Unnamed(ip, _)) =
            change
        else {
            continue;
        };

        // An address's first change starts from what the table records.
        if !replay.ownerships.contains_key(ip) {
            let in_table = read_nft_entries_for_ip(table, *ip)
                .or_fail_with(ACCESS_TABLE.build_table_read_error_context())?;
            // If the address belongs to a container of this host, another host's removal must not
            // touch its names, and another host's claim to the address is reported.
            if in_table.is_local_address() {
                if matches!(change, IncrementalRouterUpdate::Named(..)) {
                    replay.first_disputed_ip.get_or_insert(*ip);
                }
                continue;
            }
            replay.actual.elements.extend(in_table.entries.elements);
            replay.ownerships.insert(*ip, in_table.ownership);
        }

        apply_name_change_to_ip_ownership(replay.ownerships.entry(*ip).or_default(), change);
    }
    Ok(replay)
}

fn apply_name_change_to_ip_ownership(
    ownership: &mut Option<HashedAddressOwnership>,
    change: &IncrementalRouterUpdate,
) {
    match change {
        IncrementalRouterUpdate::Named(_, member) => {
            *ownership = Some(HashedAddressOwnership::new(member, ON_OTHER_HOST));
        }
        IncrementalRouterUpdate::Unnamed(_, owner) => {
            // Clear the names only if this attachment still owns the address: a renamed record is
            // written before its former key is deleted.
            let is_owner = ownership
                .as_ref()
                .is_some_and(|entry| entry.owner.matches_attachment(owner, ON_OTHER_HOST));
            if is_owner {
                *ownership = None;
            }
        }
        _ => {}
    }
}

struct AddressEntries {
    ownership: Option<HashedAddressOwnership>,
    /// The address's chains and set elements, including those that record `ownership`.
    entries: NftTableSnapshot,
}

impl AddressEntries {
    /// Returns whether the address belongs to this host. Only such addresses have chains.
    fn is_local_address(&self) -> bool {
        !self.entries.chains.is_empty()
            || self.ownership.as_ref().is_some_and(|ownership| ownership.owner.is_local())
    }
}

/// Reads the table's entries for `ip` by looking up single keys, without listing any set.
fn read_nft_entries_for_ip(table: &mut OpenNftTable, ip: IpAddr) -> KernelResult<AddressEntries> {
    // The owner map stores an ownership in several elements, at consecutive positions from 0.
    let mut entries = NftTableSnapshot::default();
    for position in 0.. {
        let (set, key) = access::desired::owner_map_key_at_position(ip, position);
        let Some(element) = table.get_element(&set, &key)? else {
            break;
        };
        entries.elements.insert(element);
    }

    // The ownership says which names the address has, and so which keys to look up in the set of
    // names.
    let ownership =
        HashedAddressOwnership::parse_owner_map_into_ip_ownerships(&entries.elements).remove(&ip);
    let name_keys = ownership.iter().flat_map(|ownership| ownership.name_hash_and_ip_set_keys(ip));
    for (set, key) in name_keys.chain(access::desired::nft_set_keys_for_address(ip)) {
        if let Some(element) = table.get_element(&set, &key)? {
            entries.elements.insert(element);
        }
    }

    for chain in access::desired::chain_names_for_address(ip) {
        if let Some(comments) = table.read_rule_comments_if_chain_exists(&chain)? {
            entries.chains.insert(chain, comments);
        }
    }

    Ok(AddressEntries { ownership, entries })
}
