//! Replaces all that a router's table has for single addresses. The cost does not grow with the table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::desired::{AddressOwnerAndNames, AddressOwnerHash};
use super::full_sync;
use super::kernel_table::{ACCESS_TABLE, router_has_access_table};
use crate::change_plan::ConvergePlan;
use crate::incremental_table::group_attachments_by_tenant;
use crate::managed_network::ManagedNetworks;
use crate::mesh::member::AttachmentIdAndAccessListNames;
use crate::mesh::model::MeshChange;
use crate::{access, lookup, router_snapshot};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_exec::dry_run;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{DesiredChainsAndElements, NftTableSnapshot, OpenNftTable};
use netpipe_sys::netlink::KernelResult;

/// The holder of an address, and the chains and elements that the table has for it.
fn read_nft_entries_for_ip(
    table: &mut OpenNftTable,
    ip: IpAddr,
) -> KernelResult<(Option<AddressOwnerAndNames>, NftTableSnapshot)> {
    let mut seen = NftTableSnapshot::default();
    for (set, key) in (0..).map(|position| access::desired::owner_map_key_at_position(ip, position))
    {
        let Some(element) = table.get_element(&set, &key)? else {
            break;
        };
        seen.elements.insert(element);
    }
    let holding = AddressOwnerAndNames::parse_map_elements(&seen.elements).remove(&ip);
    let names = holding.iter().flat_map(|it| it.name_set_keys(ip));
    for (set, key) in names.chain(access::desired::nft_set_keys_for_address(ip)) {
        seen.elements.extend(table.get_element(&set, &key)?);
    }
    for chain in access::desired::chain_names_for_address(ip) {
        seen.chains.extend(
            table
                .read_rule_comments(&chain)?
                .map(|found| (chain, found)),
        );
    }
    Ok((holding, seen))
}

/// Converges the lists and names of these attachments, and of those that they replace.
pub(crate) fn converge_attachment_access_lists(
    ctx: &Context,
    records: &[&AttachmentRecord],
    are_new: bool,
) -> Result<bool> {
    let mut changed = false;
    for (tenant, records) in group_attachments_by_tenant(records) {
        if router_has_access_table(ctx, tenant)? || needs_access_table(ctx, &records, are_new)? {
            let _lock = ctx.lock_routes()?;
            changed |= patch_table_for_attachments(ctx, tenant, &records)?;
        } else {
            delete_flows_of_detached(ctx, tenant, &records)?;
        }
    }
    Ok(changed)
}

/// The next holder of an address would get its previous holder's answers. With lists, the table's patch sees to that.
fn delete_flows_of_detached(
    ctx: &Context,
    tenant: &TenantName,
    records: &[&AttachmentRecord],
) -> Result<()> {
    let mut vacated = BTreeSet::new();
    for record in records
        .iter()
        .filter(|it| it.detaching && !dry_run::is_enabled())
    {
        let lost = ctx.registry()?.find_lost_addresses(record)?;
        vacated.extend(
            record
                .addresses
                .iter()
                .map(|it| it.ip())
                .filter(|ip| !lost.contains(ip)),
        );
    }
    if !vacated.is_empty()
        && let Some(router) = lookup::open_router_netns(ctx, tenant)?
    {
        router
            .run_inside(|| netpipe_exec::access_lists::delete_conntrack_flows_of_ips(&vacated))??;
    }
    Ok(())
}

/// Converges an attachment whose record has been changed or renamed, if its names or its owner differ.
pub(crate) fn converge_renamed_attachment(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<bool> {
    // A record that is detaching may still have its link, and so needs its lists.
    if after.detaching
        || AttachmentIdAndAccessListNames::from_record(before)
            == AttachmentIdAndAccessListNames::from_record(after)
    {
        return Ok(false);
    }
    converge_attachment_access_lists(ctx, &[before, after], false)
}

/// A new attachment also looks at its network, whose lists the agent may not have written yet.
fn needs_access_table(ctx: &Context, records: &[&AttachmentRecord], are_new: bool) -> Result<bool> {
    let has_own = |it: &&AttachmentRecord| it.inbound.is_some() || it.outbound.is_some();
    if records.iter().filter(|it| !it.detaching).any(has_own) {
        return Ok(true);
    }
    let networks = records.iter().filter_map(|it| it.network.as_ref());
    for name in BTreeSet::from_iter(networks.filter(|_| are_new)) {
        let spec = ctx.registry()?.network(name)?;
        if spec.is_some_and(|it| it.inbound.is_some() || it.outbound.is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The records as they are now, without those whose links a detach has removed.
fn read_current_attachment_records(
    ctx: &Context,
    tenant: &TenantName,
    given: &[&AttachmentRecord],
) -> Result<Vec<AttachmentRecord>> {
    let is_gone = |owner: &AttachmentId| given.iter().any(|it| it.detaching && it.owner == *owner);
    let owners = given.iter().map(|it| &it.owner).filter(|it| !is_gone(it));
    let mut all = Vec::new();
    for owner in BTreeSet::from_iter(owners) {
        all.extend(ctx.registry()?.attachment(owner)?);
    }
    all.retain(|record| record.tenant.as_ref() == Some(tenant));
    Ok(all)
}

fn patch_table_for_attachments(
    ctx: &Context,
    tenant: &TenantName,
    given: &[&AttachmentRecord],
) -> Result<bool> {
    let Some(mut table) = ACCESS_TABLE.open_for_tenant(ctx, tenant)? else {
        return full_sync::converge_tenant_access_table(ctx, tenant);
    };
    let now = read_current_attachment_records(ctx, tenant, given)?;
    let mut served = ManagedNetworks::default();
    if !now.is_empty() {
        served = lookup::read_managed_networks(ctx)?;
        if served.tenants.contains_key(tenant)
            && !full_sync::is_base_ruleset_intact(ctx, &mut table, &served, tenant)?
        {
            return full_sync::converge_tenant_access_table(ctx, tenant);
        }
    }
    let mut addresses = BTreeMap::new();
    let former = given.iter().map(|record| (*record, None));
    for (record, holder) in former.chain(now.iter().map(|record| (record, Some(record)))) {
        for own in record.routed_addresses() {
            addresses.insert(own.ip(), holder);
        }
    }
    let mut seen = NftTableSnapshot::default();
    let mut wanted = DesiredChainsAndElements::default();
    for (ip, record) in addresses {
        let (found, mut pieces) = read_nft_entries_for_ip(&mut table, ip)
            .or_fail_with(ACCESS_TABLE.read_error_message())?;
        let is_given = |holder: &AddressOwnerHash| {
            given
                .iter()
                .any(|it| holder.matches_attachment(&it.owner, true))
        };
        let other = found.map(|it| it.holder).filter(|it| !is_given(it));
        match (other, record) {
            // The address has passed to another attachment.
            (Some(_), None) => continue,
            (Some(other), Some(record))
                if store_confirms_ip_has_other_owner(ctx, record, ip, other)? =>
            {
                continue;
            }
            (_, Some(record)) => {
                collect_desired_nft_entries_for_ip(&mut wanted, &mut pieces, &served, record, ip);
            }
            (None, None) => {}
        }
        seen.chains.extend(pieces.chains);
        seen.elements.extend(pieces.elements);
    }
    // An interrupted change may have removed the chains, but not the table.
    let had_lists = given
        .iter()
        .filter_map(|it| it.record_before_update())
        .any(|it| !it.own_access_lists().is_empty());
    let is_last = wanted.chains.is_empty()
        && (had_lists || !seen.chains.is_empty())
        && table.size <= access::desired::base_chain_and_set_count() + seen.chains.len();
    drop(table);
    // The last patch is applied too, because it deletes the tracked connections of its addresses.
    let store = ctx.store_id()?;
    let mut changes = Vec::from_iter(ACCESS_TABLE.plan_patch(store, tenant, &seen, wanted));
    if is_last && tenant_has_no_access_lists(ctx, tenant)? {
        changes.push(ACCESS_TABLE.plan_deletion(store, tenant));
    }
    ConvergePlan::from(changes).apply(ctx, None)
}

/// Adds the wanted pieces for an address of a local attachment. Pieces that must not be deleted are removed from `seen`.
fn collect_desired_nft_entries_for_ip(
    wanted: &mut DesiredChainsAndElements,
    snapshot: &mut NftTableSnapshot,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
    ip: IpAddr,
) {
    let holding =
        AddressOwnerAndNames::new(&AttachmentIdAndAccessListNames::from_record(record), true);
    wanted.elements.extend(holding.build_set_elements(ip));
    access::desired::add_desired_chains_for_attachment_ip(wanted, managed_networks, record, ip);
    access::desired::preserve_lost_network_chains(snapshot, managed_networks, record, ip);
}

/// Whether the router has other lists or names for an attachment than its record. It takes no lock.
pub fn attachment_has_access_list_drift(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(tenant) = &record.tenant else {
        return Ok(false);
    };
    let store = ctx.store_id()?;
    let Some(mut table) = ACCESS_TABLE.open_for_tenant(ctx, tenant)? else {
        return needs_access_table(ctx, &[record], false);
    };
    let served = lookup::read_managed_networks(ctx)?;
    for ip in record.routed_addresses().into_iter().map(|own| own.ip()) {
        let (_, mut seen) = read_nft_entries_for_ip(&mut table, ip)
            .or_fail_with(ACCESS_TABLE.read_error_message())?;
        let mut wanted = DesiredChainsAndElements::default();
        collect_desired_nft_entries_for_ip(&mut wanted, &mut seen, &served, record, ip);
        if ACCESS_TABLE
            .plan_patch(store, tenant, &seen, wanted)
            .is_some()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the registry has given a recorded address to the attachment that the table has for it.
fn store_confirms_ip_has_other_owner(
    ctx: &Context,
    record: &AttachmentRecord,
    ip: IpAddr,
    other: AddressOwnerHash,
) -> Result<bool> {
    let Some(network) = &record.network else {
        return Ok(false);
    };
    let owner = ctx
        .registry()?
        .address_record(network, ip)?
        .and_then(|held| held.owner);
    Ok(owner.is_some_and(|owner| other.matches_attachment(&owner, owner.host == ctx.host)))
}

fn tenant_has_no_access_lists(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    let served = lookup::read_managed_networks(ctx)?;
    let routed = router_snapshot::list_routed_attachments(ctx, served.for_tenant(tenant), true)?;
    let staying = routed.iter().filter(|it| !it.detaching);
    Ok(!access::desired::has_access_lists(&served, tenant, staying))
}

/// Applies the changes of other hosts' names to a tenant's router, in their order. It fails if an attachment of this
/// host has one of the addresses: only a whole comparison can tell which of the two is right.
pub(crate) fn apply_remote_container_name_changes(
    ctx: &Context,
    tenant: &TenantName,
    all: &[MeshChange],
) -> Result<bool> {
    let is_about_name =
        |it: &MeshChange| matches!(it, MeshChange::Named(..) | MeshChange::Unnamed(..));
    if !all.iter().any(is_about_name) || !router_has_access_table(ctx, tenant)? {
        return Ok(false);
    }
    // A whole comparison that has read the store before these changes ends first.
    let _lock = ctx.lock_routes()?;
    let Some(mut table) = ACCESS_TABLE.open_for_tenant(ctx, tenant)? else {
        return Ok(false);
    };
    let mut seen = NftTableSnapshot::default();
    let mut holdings = BTreeMap::new();
    let mut disputed = None;
    for change in all {
        let (MeshChange::Named(ip, _) | MeshChange::Unnamed(ip, _)) = change else {
            continue;
        };
        if !holdings.contains_key(ip) {
            let (found, pieces) = read_nft_entries_for_ip(&mut table, *ip)
                .or_fail_with(ACCESS_TABLE.read_error_message())?;
            if !pieces.chains.is_empty() || found.as_ref().is_some_and(|it| it.holder.is_local()) {
                disputed = disputed.or(matches!(change, MeshChange::Named(..)).then_some(ip));
                continue;
            }
            seen.elements.extend(pieces.elements);
            holdings.insert(*ip, found);
        }
        let holding = holdings.entry(*ip).or_default();
        match change {
            MeshChange::Named(_, member) => {
                *holding = Some(AddressOwnerAndNames::new(member, false));
            }
            // A renamed record is written before its former key is deleted.
            MeshChange::Unnamed(_, owner) => {
                drop(holding.take_if(|it| it.holder.matches_attachment(owner, false)));
            }
            _ => {}
        }
    }
    drop(table);
    let mut wanted = DesiredChainsAndElements::default();
    for (ip, holding) in holdings {
        wanted
            .elements
            .extend(holding.iter().flat_map(|it| it.build_set_elements(ip)));
    }
    let change = ACCESS_TABLE.plan_patch(ctx.store_id()?, tenant, &seen, wanted);
    let changed = ConvergePlan::from(Vec::from_iter(change)).apply(ctx, None)?;
    disputed.map_or(Ok(changed), |ip| {
        Err(Error::conflict(format!("this host has {ip} too")))
    })
}
