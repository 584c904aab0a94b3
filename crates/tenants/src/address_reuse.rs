//! Keeps the new holder of an address apart from the hosts that still know its previous one.
//!
//! Such a host would admit the new container under the old one's names, and send it the old one's clients. So this
//! host's router blocks all packets between the address and that host until the host has applied the release.
//! docs/design/access.md has the reasons.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::change_plan::ConvergePlan;
use crate::mesh::blocked_addresses::{
    AddressReuseCause, BlockedHostsByReusedIp, read_reused_ip_blocklist_file,
    write_reused_ip_blocklist_file,
};
use crate::{lookup, mesh, router, services};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::dry_run;
use netpipe_registry::applied_revision::AppliedRevisionsByHost;
use netpipe_registry::freed_address::FreedIpPreviousOwners;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AddressRecord, AttachmentRecord, decode};
use netpipe_registry::{attachment_list, keys};
use netpipe_spec::{TenantName, escape_and_truncate};
use netpipe_store::Revision;

/// The revision that each host has applied which has reported at all. A restore deletes the reports.
const FIRST_REVISION: Revision = 1;

/// The previous holder of an address, and the revision at which a host has forgotten it.
fn find_previous_owner_of_ip(
    ctx: &Context,
    record: &AttachmentRecord,
    tenant: &TenantName,
    ip: IpAddr,
) -> Result<Option<(FreedIpPreviousOwners, Revision)>> {
    if !ctx.records.is_offline() {
        // A restored store may lack the release, and no host has applied anything of it at first.
        let lost = ctx
            .records
            .is_awaiting_hosts_after_restore()?
            .then(|| (FreedIpPreviousOwners::default(), FIRST_REVISION));
        return Ok(ctx.registry()?.freed_address_record(tenant, ip)?.or(lost));
    }
    // No other host hears of what passes from one container to another during an outage.
    let stored = |key: Vec<u8>| {
        Some((
            ctx.records
                .read_pre_outage_values(&key)
                .ok()?
                .remove(&key)?,
            key,
        ))
    };
    let holder = || {
        let (value, key) = stored(keys::address_key(record.network.as_ref()?, ip))?;
        let (value, key) = stored(keys::attachment_key(
            &decode::<AddressRecord>(&key, &value).ok()?.owner?,
        ))?;
        attachment_list::decode_attachment(&key, &value).ok()
    };
    Ok(holder().map(|it| (FreedIpPreviousOwners::from_attachment(&it), Revision::MAX)))
}

/// The other hosts that have not applied a revision: their names by their numbers.
fn hosts_behind_revision(
    ctx: &Context,
    progress: &AppliedRevisionsByHost,
    revision: Revision,
) -> Result<BTreeMap<u16, String>> {
    let hosts = mesh::read_fabric_hosts(ctx)?.0.into_iter();
    let behind = hosts.filter(|(name, _)| {
        *name != ctx.host && progress.revisions_of_host(name).members < revision
    });
    Ok(behind
        .map(|(name, (node, _))| (node.number, name))
        .collect())
}

fn format_ip_cut_off_from_host(ip: IpAddr, host: &str) -> String {
    format!(
        "{ip} is cut off from host `{}` until that host learns that the address has a new holder",
        escape_and_truncate(host)
    )
}

/// A host with an agent catches up in a moment.
fn warn_of_blocked_agentless_hosts(
    ctx: &Context,
    ip: IpAddr,
    progress: &AppliedRevisionsByHost,
    hosts: &BTreeMap<u16, String>,
) {
    for host in hosts.values().filter(|it| !progress.has_agent(it)) {
        ctx.warn_once(format!(
            "{}; see `netpipe fabric status`",
            format_ip_cut_off_from_host(ip, host)
        ));
    }
}

/// The blocks of addresses that are in use on this host, in words.
pub fn describe_ips_cut_off_from_hosts(ctx: &Context) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    let hosts = mesh::read_fabric_hosts(ctx)?.0;
    for (tenant, blocked) in read_reused_ip_blocklist_file(ctx)? {
        for record in ctx
            .registry()?
            .find_attachments(&[AttachmentFilter::Tenant(&tenant)])?
        {
            let own = record.tenant_addresses();
            for (ip, numbers) in own.filter_map(|(_, ip)| blocked.get_key_value(&ip)) {
                for (name, (node, _)) in &hosts {
                    let line = || {
                        format!(
                            "in tenant `{tenant}`, {}",
                            format_ip_cut_off_from_host(*ip, name)
                        )
                    };
                    lines.extend(numbers.contains_key(&node.number).then(line));
                }
            }
        }
    }
    Ok(lines)
}

/// Blocks the reused addresses of new attachments, before their links exist.
pub(crate) fn block_for_lagging_hosts(
    ctx: &Context,
    records: &[&AttachmentRecord],
) -> Result<bool> {
    let mut new = Vec::new();
    for record in records.iter().filter(|_| ctx.fabric_overlay().is_some()) {
        let kept = Vec::from_iter(record.replaces.iter().flat_map(|it| it.tenant_addresses()));
        for (tenant, ip) in record.tenant_addresses().filter(|it| !kept.contains(it)) {
            let previous = find_previous_owner_of_ip(ctx, record, tenant, ip)?;
            let Some((holder, revision)) = previous.filter(|(it, _)| !it.is_previous_owner(record))
            else {
                continue;
            };
            let progress = AppliedRevisionsByHost::read(ctx.records.kv()?)?;
            if holder.host != ctx.host && progress.revisions_of_host(&ctx.host).members < revision {
                services::converge_all_routers(ctx)?;
            }
            let hosts = hosts_behind_revision(ctx, &progress, revision)?;
            // An engine has not told the container's names yet, so it may be the previous holder.
            if !record.awaits_engine_move() {
                warn_of_blocked_agentless_hosts(ctx, ip, &progress, &hosts);
            }
            new.extend(hosts.into_keys().map(|host| (tenant, ip, host)));
        }
    }
    if new.is_empty() {
        return Ok(false);
    }
    let since = if ctx.records.is_offline() {
        AddressReuseCause::Outage
    } else {
        AddressReuseCause::Release
    };
    edit_blocklist_file_and_sync_routers(ctx, |all| {
        for (tenant, ip, host) in new {
            hosts_cut_off_from_ip_mut(all, tenant, ip)
                .entry(host)
                .or_insert(since);
        }
        Ok(())
    })?;
    // A host may have caught up meanwhile, and the agent would not look again.
    unblock_caught_up_hosts(ctx).map(|_| true)
}

fn hosts_cut_off_from_ip_mut<'b>(
    all: &'b mut BlockedHostsByReusedIp,
    tenant: &TenantName,
    ip: IpAddr,
) -> &'b mut BTreeMap<u16, AddressReuseCause> {
    let addresses = all.entry(tenant.clone()).or_default();
    addresses.entry(ip).or_default()
}

/// Unblocks an address whose holder has turned out to be the previous one, once an engine has told its names.
pub(crate) fn unblock_ip_traffic_if_same_owner(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<bool> {
    let blocked = read_reused_ip_blocklist_file(ctx)?;
    let mut back = Vec::new();
    for (tenant, ip) in record.tenant_addresses() {
        if !blocked.get(tenant).is_some_and(|it| it.contains_key(&ip)) {
            continue;
        }
        match find_previous_owner_of_ip(ctx, record, tenant, ip)? {
            Some((holder, _)) if holder.is_previous_owner(record) => back.push((tenant, ip)),
            Some((_, revision)) => {
                let progress = AppliedRevisionsByHost::read(ctx.records.kv()?)?;
                warn_of_blocked_agentless_hosts(
                    ctx,
                    ip,
                    &progress,
                    &hosts_behind_revision(ctx, &progress, revision)?,
                );
            }
            None => {}
        }
    }
    let stays =
        |since: AddressReuseCause| ctx.records.is_offline() && since == AddressReuseCause::Release;
    let unblock = |all: &mut BlockedHostsByReusedIp| {
        for (tenant, ip) in &back {
            hosts_cut_off_from_ip_mut(all, tenant, *ip).retain(|_, since| stays(*since));
        }
        Ok(())
    };
    Ok(!back.is_empty() && edit_blocklist_file_and_sync_routers(ctx, unblock)?)
}

/// Unblocks the hosts that have caught up or were removed.
pub fn unblock_caught_up_hosts(ctx: &Context) -> Result<bool> {
    if read_reused_ip_blocklist_file(ctx)?.is_empty() {
        return Ok(false);
    }
    let Some(current) = ctx.records.up_to_date_registry()? else {
        return Ok(false);
    };
    edit_blocklist_file_and_sync_routers(ctx, |all| {
        let progress = AppliedRevisionsByHost::read(ctx.records.kv()?)?;
        for (tenant, addresses) in all {
            for (ip, hosts) in addresses {
                let revision = current
                    .freed_address_record(tenant, *ip)?
                    .map_or(FIRST_REVISION, |it| it.1);
                let behind = hosts_behind_revision(ctx, &progress, revision)?;
                hosts.retain(|host, _| behind.contains_key(host));
            }
        }
        Ok(())
    })
}

/// Changes the file, and then the routers that differ from it.
fn edit_blocklist_file_and_sync_routers(
    ctx: &Context,
    edit: impl FnOnce(&mut BlockedHostsByReusedIp) -> Result<()>,
) -> Result<bool> {
    let _lock = ctx.lock_routes()?;
    let before = read_reused_ip_blocklist_file(ctx)?;
    let mut all = before.clone();
    edit(&mut all)?;
    all.retain(|_, addresses| {
        addresses.retain(|_, hosts| !hosts.is_empty());
        !addresses.is_empty()
    });
    if !dry_run::is_enabled() {
        write_reused_ip_blocklist_file(ctx, &all, all != before)?;
    }
    if all == before || dry_run::is_enabled() {
        return Ok(false);
    }
    let served = lookup::read_managed_networks(ctx)?;
    let forwards = served.build_port_forwards(&ctx.registry()?.attachments_publishing_ports()?);
    let mut changes = Vec::new();
    for tenant in BTreeSet::from_iter(before.keys().chain(all.keys())) {
        changes.extend(router::compare::plan_table_if_router_exists(
            ctx, &served, tenant, &forwards,
        )?);
    }
    ConvergePlan::from(changes).apply(ctx, None).map(|_| true)
}
