//! Blocks traffic between a reused address and the hosts that still associate the address with its
//! previous owner.
//!
//! A lagging host is a host of the fabric that has not yet applied the address's release from the
//! store. Such a host would apply the old container's access rules to the new container, and send
//! the old container's clients to the new container. So this host's router drops all packets
//! between the address and the lagging host until that host has caught up. docs/design/access.md
//! explains the design.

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

/// The lowest store revision: every host that has reported any progress has applied it. Restoring
/// the store deletes the progress reports.
const FIRST_REVISION: Revision = 1;

/// Returns the previous owner of `ip`, and the store revision that a host must apply to learn of
/// the address's release. During a store outage, the revision is `Revision::MAX`, so every host
/// counts as lagging. Returns `None` if no previous owner is on record.
fn find_previous_owner_of_ip(
    ctx: &Context,
    record: &AttachmentRecord,
    tenant: &TenantName,
    ip: IpAddr,
) -> Result<Option<(FreedIpPreviousOwners, Revision)>> {
    if !ctx.records.is_offline() {
        // A restored store may lack the record of the release, so treat every host as lagging until
        // it has reported progress again.
        let unknown_owner = ctx
            .records
            .is_awaiting_hosts_after_restore()?
            .then(|| (FreedIpPreviousOwners::default(), FIRST_REVISION));
        return Ok(ctx
            .registry()?
            .freed_address_record(tenant, ip)?
            .or(unknown_owner));
    }

    // During a store outage, no other host learns that an address has moved between containers. So
    // take the owner from the records as they were before the outage.
    let Some(attachment) = read_pre_outage_owner(ctx, record, ip) else {
        return Ok(None);
    };
    let previous_owner = FreedIpPreviousOwners::from_attachment(&attachment);
    Ok(Some((previous_owner, Revision::MAX)))
}

/// Returns the attachment that had `ip` in the network of `record` before the store outage.
fn read_pre_outage_owner(
    ctx: &Context,
    record: &AttachmentRecord,
    ip: IpAddr,
) -> Option<AttachmentRecord> {
    let address_key = keys::address_key(record.network.as_ref()?, ip);
    let address_value = read_pre_outage_value(ctx, &address_key)?;
    let address = decode::<AddressRecord>(&address_key, &address_value).ok()?;

    let attachment_key = keys::attachment_key(&address.owner?);
    let attachment_value = read_pre_outage_value(ctx, &attachment_key)?;
    attachment_list::decode_attachment(&attachment_key, &attachment_value).ok()
}

fn read_pre_outage_value(ctx: &Context, key: &[u8]) -> Option<Vec<u8>> {
    ctx.records.read_pre_outage_values(key).ok()?.remove(key)
}

/// Returns the other hosts that have not yet applied the changes to containers' names up to the
/// store revision `revision`, as a map from host number to host name.
fn hosts_behind_revision(
    ctx: &Context,
    progress: &AppliedRevisionsByHost,
    revision: Revision,
) -> Result<BTreeMap<u16, String>> {
    let hosts = mesh::read_fabric_hosts(ctx)?.0;
    Ok(hosts
        .into_iter()
        .filter(|(name, _)| {
            *name != ctx.host && progress.revisions_of_host(name).members < revision
        })
        .map(|(name, (node, _))| (node.number, name))
        .collect())
}

fn format_ip_cut_off_from_host(ip: IpAddr, host: &str) -> String {
    format!(
        "{ip} is unreachable from host `{}` until that host learns that the address has a new \
         owner",
        escape_and_truncate(host)
    )
}

/// Warns about each blocked host that runs no agent. A host with an agent catches up within
/// moments, so it needs no warning.
fn warn_of_blocked_agentless_hosts(
    ctx: &Context,
    ip: IpAddr,
    progress: &AppliedRevisionsByHost,
    hosts: &BTreeMap<u16, String>,
) {
    for host in hosts.values().filter(|host| !progress.has_agent(host)) {
        ctx.warn_once(format!(
            "{}; see `netpipe fabric status`",
            format_ip_cut_off_from_host(ip, host)
        ));
    }
}

/// Returns a message for each reused address on this host whose traffic with another host is
/// blocked, because that host may not know the address's new owner yet. There is one message per
/// address and host.
pub fn describe_ips_cut_off_from_hosts(ctx: &Context) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    let hosts = mesh::read_fabric_hosts(ctx)?.0;

    for (tenant, blocked_by_ip) in read_reused_ip_blocklist_file(ctx)? {
        for record in ctx
            .registry()?
            .find_attachments(&[AttachmentFilter::Tenant(&tenant)])?
        {
            let addresses = record.tenant_addresses();
            for (ip, blocked_hosts) in
                addresses.filter_map(|(_, ip)| blocked_by_ip.get_key_value(&ip))
            {
                for (name, (node, _)) in &hosts {
                    if blocked_hosts.contains_key(&node.number) {
                        lines.push(format!(
                            "in tenant `{tenant}`, {}",
                            format_ip_cut_off_from_host(*ip, name)
                        ));
                    }
                }
            }
        }
    }

    Ok(lines)
}

/// Blocks traffic between each reused address in `records` and the hosts that may still associate
/// the address with its previous owner. Runs before the attachments' links are created. Returns
/// whether anything was blocked.
pub(crate) fn block_for_lagging_hosts(
    ctx: &Context,
    records: &[&AttachmentRecord],
) -> Result<bool> {
    if ctx.fabric_overlay().is_none() {
        return Ok(false);
    }

    // For each newly assigned address, find the hosts that may not have learnt of its release yet.
    let mut new_blocks = Vec::new();
    for record in records {
        let kept_addresses = Vec::from_iter(
            record
                .replaces
                .iter()
                .flat_map(|replaced| replaced.tenant_addresses()),
        );
        let new_addresses = record
            .tenant_addresses()
            .filter(|address| !kept_addresses.contains(address));
        for (tenant, ip) in new_addresses {
            for host in prepare_reuse_and_list_lagging_hosts(ctx, record, tenant, ip)? {
                new_blocks.push((tenant, ip, host));
            }
        }
    }
    if new_blocks.is_empty() {
        return Ok(false);
    }

    let cause = if ctx.records.is_offline() {
        AddressReuseCause::Outage
    } else {
        AddressReuseCause::Release
    };
    edit_blocklist_file_and_sync_routers(ctx, |blocklist| {
        for (tenant, ip, host) in new_blocks {
            hosts_cut_off_from_ip_mut(blocklist, tenant, ip)
                .entry(host)
                .or_insert(cause);
        }
        Ok(())
    })?;

    // Check the blocked hosts again now: one may have caught up since its progress was read, and
    // the agent would not check that host again.
    unblock_caught_up_hosts(ctx)?;
    Ok(true)
}

/// Returns the numbers of the other hosts that may still associate `ip` with an owner other than
/// `record`, and warns about those without an agent. If this host lags too, first updates the
/// services in its routers.
fn prepare_reuse_and_list_lagging_hosts(
    ctx: &Context,
    record: &AttachmentRecord,
    tenant: &TenantName,
    ip: IpAddr,
) -> Result<Vec<u16>> {
    let Some((previous_owner, revision)) = find_previous_owner_of_ip(ctx, record, tenant, ip)?
    else {
        return Ok(Vec::new());
    };
    if previous_owner.is_previous_owner(record) {
        return Ok(Vec::new());
    }

    let progress = AppliedRevisionsByHost::read(ctx.records.kv()?)?;
    let is_this_host_lagging =
        previous_owner.host != ctx.host && progress.revisions_of_host(&ctx.host).members < revision;
    if is_this_host_lagging {
        services::converge_all_routers(ctx)?;
    }

    let hosts = hosts_behind_revision(ctx, &progress, revision)?;
    // Do not warn before the engine has reported the container's names: the container may turn out
    // to be the previous owner.
    if !record.awaits_engine_move() {
        warn_of_blocked_agentless_hosts(ctx, ip, &progress, &hosts);
    }
    Ok(hosts.into_keys().collect())
}

fn hosts_cut_off_from_ip_mut<'b>(
    blocklist: &'b mut BlockedHostsByReusedIp,
    tenant: &TenantName,
    ip: IpAddr,
) -> &'b mut BTreeMap<u16, AddressReuseCause> {
    let addresses = blocklist.entry(tenant.clone()).or_default();
    addresses.entry(ip).or_default()
}

/// Unblocks each address of `record` that has returned to its previous owner, and returns whether
/// the blocklist changed. A container can only be recognised as the previous owner once the engine
/// has reported the container's names.
pub(crate) fn unblock_ip_traffic_if_same_owner(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<bool> {
    let blocked = read_reused_ip_blocklist_file(ctx)?;
    let mut regained_addresses = Vec::new();
    for (tenant, ip) in record.tenant_addresses() {
        let is_blocked = blocked
            .get(tenant)
            .is_some_and(|addresses| addresses.contains_key(&ip));
        if !is_blocked {
            continue;
        }

        match find_previous_owner_of_ip(ctx, record, tenant, ip)? {
            Some((previous_owner, _)) if previous_owner.is_previous_owner(record) => {
                regained_addresses.push((tenant, ip));
            }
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

    if regained_addresses.is_empty() {
        return Ok(false);
    }

    // During a store outage, the release records cannot be checked, so lift only the blocks that
    // the outage caused.
    let stays_blocked =
        |cause: AddressReuseCause| ctx.records.is_offline() && cause == AddressReuseCause::Release;
    edit_blocklist_file_and_sync_routers(ctx, |blocklist| {
        for (tenant, ip) in &regained_addresses {
            hosts_cut_off_from_ip_mut(blocklist, tenant, *ip)
                .retain(|_, cause| stays_blocked(*cause));
        }
        Ok(())
    })
}

/// Unblocks the hosts that have applied the release of a reused address, or have left the fabric.
/// Returns whether anything changed. Does nothing unless up-to-date records are available.
pub fn unblock_caught_up_hosts(ctx: &Context) -> Result<bool> {
    if read_reused_ip_blocklist_file(ctx)?.is_empty() {
        return Ok(false);
    }
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        return Ok(false);
    };

    edit_blocklist_file_and_sync_routers(ctx, |blocklist| {
        let progress = AppliedRevisionsByHost::read(ctx.records.kv()?)?;
        for (tenant, addresses) in blocklist {
            for (ip, hosts) in addresses {
                let revision = registry
                    .freed_address_record(tenant, *ip)?
                    .map_or(FIRST_REVISION, |(_, revision)| revision);
                let lagging_hosts = hosts_behind_revision(ctx, &progress, revision)?;
                hosts.retain(|host, _| lagging_hosts.contains_key(host));
            }
        }
        Ok(())
    })
}

/// Applies `edit` to the blocklist file, and then updates the nftables tables of the affected
/// routers. Returns whether the blocklist changed, which is never the case in a dry run.
fn edit_blocklist_file_and_sync_routers(
    ctx: &Context,
    edit: impl FnOnce(&mut BlockedHostsByReusedIp) -> Result<()>,
) -> Result<bool> {
    let _lock = ctx.lock_routes()?;
    let before = read_reused_ip_blocklist_file(ctx)?;
    let mut blocklist = before.clone();
    edit(&mut blocklist)?;
    blocklist.retain(|_, addresses| {
        addresses.retain(|_, hosts| !hosts.is_empty());
        !addresses.is_empty()
    });

    if !dry_run::is_enabled() {
        write_reused_ip_blocklist_file(ctx, &blocklist, blocklist != before)?;
    }
    if blocklist == before || dry_run::is_enabled() {
        return Ok(false);
    }

    let managed_networks = lookup::read_managed_networks(ctx)?;
    let forwards =
        managed_networks.build_port_forwards(&ctx.registry()?.attachments_publishing_ports()?);
    let mut changes = Vec::new();
    for tenant in BTreeSet::from_iter(before.keys().chain(blocklist.keys())) {
        changes.extend(router::compare::plan_table_if_router_exists(
            ctx,
            &managed_networks,
            tenant,
            &forwards,
        )?);
    }

    ConvergePlan::from(changes).apply(ctx, None)?;
    Ok(true)
}
