//! Replaces all that a router's table has for single addresses. The cost does not grow with the table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::table::{LISTS, has_table};
use super::wanted::{Holder, Holding};
use super::whole;
use crate::change::Plan;
use crate::mesh::member::MeshMember;
use crate::mesh::model::MeshChange;
use crate::patched::by_tenant;
use crate::served::Networks;
use crate::{access, lookup, site};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::Context;
use netpipe_exec::pretend;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{OpenTable, Pieces, SeenTable};
use netpipe_sys::netlink::KernelResult;

/// The holder of an address, and the chains and elements that the table has for it.
fn read(table: &mut OpenTable, ip: IpAddr) -> KernelResult<(Option<Holding>, SeenTable)> {
    let mut seen = SeenTable::default();
    for (set, key) in (0..).map(|position| access::wanted::index_key(ip, position)) {
        let Some(element) = table.get_element(&set, &key)? else {
            break;
        };
        seen.elements.insert(element);
    }
    let holding = Holding::read(&seen.elements).remove(&ip);
    let names = holding.iter().flat_map(|it| it.name_keys(ip));
    for (set, key) in names.chain(access::wanted::list_keys(ip)) {
        seen.elements.extend(table.get_element(&set, &key)?);
    }
    for chain in access::wanted::chains_of(ip) {
        seen.chains
            .extend(table.read_chain(&chain)?.map(|found| (chain, found)));
    }
    Ok((holding, seen))
}

/// Converges the lists and names of these attachments, and of those that they replace.
pub(crate) fn attachments(
    ctx: &Context,
    records: &[&AttachmentRecord],
    are_new: bool,
) -> Result<bool> {
    let mut changed = false;
    for (tenant, records) in by_tenant(records) {
        if has_table(ctx, tenant)? || need_table(ctx, &records, are_new)? {
            let _lock = ctx.lock_routes()?;
            changed |= update(ctx, tenant, &records)?;
        } else {
            forget_connections(ctx, tenant, &records)?;
        }
    }
    Ok(changed)
}

/// The next holder of an address would get its previous holder's answers. With lists, the table's patch sees to that.
fn forget_connections(
    ctx: &Context,
    tenant: &TenantName,
    records: &[&AttachmentRecord],
) -> Result<()> {
    let mut vacated = BTreeSet::new();
    for record in records
        .iter()
        .filter(|it| it.detaching && !pretend::is_on())
    {
        let lost = ctx.registry()?.lost(record)?;
        vacated.extend(
            record
                .addresses
                .iter()
                .map(|it| it.ip())
                .filter(|ip| !lost.contains(ip)),
        );
    }
    if !vacated.is_empty()
        && let Some(router) = lookup::open_router(ctx, tenant)?
    {
        router.run(|| netpipe_exec::access::forget(&vacated))??;
    }
    Ok(())
}

/// Converges an attachment whose record has been changed or renamed, if its names or its owner differ.
pub(crate) fn renamed(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<bool> {
    // A record that is detaching may still have its link, and so needs its lists.
    if after.detaching || MeshMember::of(before) == MeshMember::of(after) {
        return Ok(false);
    }
    attachments(ctx, &[before, after], false)
}

/// A new attachment also looks at its network, whose lists the agent may not have written yet.
fn need_table(ctx: &Context, records: &[&AttachmentRecord], are_new: bool) -> Result<bool> {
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
fn reread(
    ctx: &Context,
    tenant: &TenantName,
    given: &[&AttachmentRecord],
) -> Result<Vec<AttachmentRecord>> {
    let is_gone = |owner: &Owner| given.iter().any(|it| it.detaching && it.owner == *owner);
    let owners = given.iter().map(|it| &it.owner).filter(|it| !is_gone(it));
    let mut all = Vec::new();
    for owner in BTreeSet::from_iter(owners) {
        all.extend(ctx.registry()?.attachment(owner)?);
    }
    all.retain(|record| record.tenant.as_ref() == Some(tenant));
    Ok(all)
}

fn update(ctx: &Context, tenant: &TenantName, given: &[&AttachmentRecord]) -> Result<bool> {
    let Some(mut table) = LISTS.of_tenant(ctx, tenant)? else {
        return whole::converge(ctx, tenant);
    };
    let (now, mut served) = (reread(ctx, tenant, given)?, Networks::default());
    if !now.is_empty() {
        served = lookup::networks(ctx)?;
        if served.tenants.contains_key(tenant)
            && !whole::has_frame(ctx, &mut table, &served, tenant)?
        {
            return whole::converge(ctx, tenant);
        }
    }
    let mut addresses = BTreeMap::new();
    let former = given.iter().map(|record| (*record, None));
    for (record, holder) in former.chain(now.iter().map(|record| (record, Some(record)))) {
        for own in record.routed_addresses() {
            addresses.insert(own.ip(), holder);
        }
    }
    let (mut seen, mut wanted) = (SeenTable::default(), Pieces::default());
    for (ip, record) in addresses {
        let (found, mut pieces) = read(&mut table, ip).or_failed(LISTS.cannot_read())?;
        let is_given = |holder: &Holder| given.iter().any(|it| holder.is(&it.owner, true));
        let other = found.map(|it| it.holder).filter(|it| !is_given(it));
        match (other, record) {
            // The address has passed to another attachment.
            (Some(_), None) => continue,
            (Some(other), Some(record)) if is_lost_to(ctx, record, ip, other)? => continue,
            (_, Some(record)) => add_address(&mut wanted, &mut pieces, &served, record, ip),
            (None, None) => {}
        }
        seen.chains.extend(pieces.chains);
        seen.elements.extend(pieces.elements);
    }
    // An interrupted change may have removed the chains, but not the table.
    let had_lists = given
        .iter()
        .filter_map(|it| it.before_update())
        .any(|it| !it.lists().is_empty());
    let is_last = wanted.chains.is_empty()
        && (had_lists || !seen.chains.is_empty())
        && table.size <= access::wanted::bare_size() + seen.chains.len();
    drop(table);
    // The last patch is applied too, because it deletes the tracked connections of its addresses.
    let store = ctx.store_id()?;
    let mut changes = Vec::from_iter(LISTS.patch(store, tenant, &seen, wanted));
    if is_last && is_unneeded(ctx, tenant)? {
        changes.push(LISTS.removal(store, tenant));
    }
    Plan::from(changes).run(ctx, None)
}

/// Adds the wanted pieces for an address of a local attachment. Pieces that must not be deleted are removed from `seen`.
fn add_address(
    wanted: &mut Pieces,
    seen: &mut SeenTable,
    served: &Networks,
    record: &AttachmentRecord,
    ip: IpAddr,
) {
    let holding = Holding::new(&MeshMember::of(record), true);
    wanted.elements.extend(holding.elements(ip));
    access::wanted::add_lists(wanted, served, record, ip);
    access::wanted::keep_copies(seen, served, record, ip);
}

/// Whether the router has other lists or names for an attachment than its record. It takes no lock.
pub fn differs(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(tenant) = &record.tenant else {
        return Ok(false);
    };
    let store = ctx.store_id()?;
    let Some(mut table) = LISTS.of_tenant(ctx, tenant)? else {
        return need_table(ctx, &[record], false);
    };
    let served = lookup::networks(ctx)?;
    for ip in record.routed_addresses().into_iter().map(|own| own.ip()) {
        let (_, mut seen) = read(&mut table, ip).or_failed(LISTS.cannot_read())?;
        let mut wanted = Pieces::default();
        add_address(&mut wanted, &mut seen, &served, record, ip);
        if LISTS.patch(store, tenant, &seen, wanted).is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the registry has given a recorded address to the attachment that the table has for it.
fn is_lost_to(ctx: &Context, record: &AttachmentRecord, ip: IpAddr, other: Holder) -> Result<bool> {
    let Some(network) = &record.network else {
        return Ok(false);
    };
    let owner = ctx
        .registry()?
        .holder(network, ip)?
        .and_then(|held| held.owner);
    Ok(owner.is_some_and(|owner| other.is(&owner, owner.host == ctx.host)))
}

fn is_unneeded(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    let served = lookup::networks(ctx)?;
    let routed = site::routed(ctx, served.tenant(tenant), true)?;
    let staying = routed.iter().filter(|it| !it.detaching);
    Ok(!access::wanted::has_lists(&served, tenant, staying))
}

/// Applies the changes of other hosts' names to a tenant's router, in their order. It fails if an attachment of this
/// host has one of the addresses: only a whole comparison can tell which of the two is right.
pub(crate) fn follow(ctx: &Context, tenant: &TenantName, all: &[MeshChange]) -> Result<bool> {
    let is_about_name =
        |it: &MeshChange| matches!(it, MeshChange::Named(..) | MeshChange::Unnamed(..));
    if !all.iter().any(is_about_name) || !has_table(ctx, tenant)? {
        return Ok(false);
    }
    // A whole comparison that has read the store before these changes ends first.
    let _lock = ctx.lock_routes()?;
    let Some(mut table) = LISTS.of_tenant(ctx, tenant)? else {
        return Ok(false);
    };
    let (mut seen, mut holdings, mut disputed) = (SeenTable::default(), BTreeMap::new(), None);
    for change in all {
        let (MeshChange::Named(ip, _) | MeshChange::Unnamed(ip, _)) = change else {
            continue;
        };
        if !holdings.contains_key(ip) {
            let (found, pieces) = read(&mut table, *ip).or_failed(LISTS.cannot_read())?;
            if !pieces.chains.is_empty() || found.as_ref().is_some_and(|it| it.holder.is_local()) {
                disputed = disputed.or(matches!(change, MeshChange::Named(..)).then_some(ip));
                continue;
            }
            seen.elements.extend(pieces.elements);
            holdings.insert(*ip, found);
        }
        let holding = holdings.entry(*ip).or_default();
        match change {
            MeshChange::Named(_, member) => *holding = Some(Holding::new(member, false)),
            // A renamed record is written before its former key is deleted.
            MeshChange::Unnamed(_, owner) => drop(holding.take_if(|it| it.holder.is(owner, false))),
            _ => {}
        }
    }
    drop(table);
    let mut wanted = Pieces::default();
    for (ip, holding) in holdings {
        wanted
            .elements
            .extend(holding.iter().flat_map(|it| it.elements(ip)));
    }
    let change = LISTS.patch(ctx.store_id()?, tenant, &seen, wanted);
    let changed = Plan::from(Vec::from_iter(change)).run(ctx, None)?;
    disputed.map_or(Ok(changed), |ip| {
        Err(Error::conflict(format!("this host has {ip} too")))
    })
}
