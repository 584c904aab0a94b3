//! Keeps a new container from being mistaken for the container that had its address before.
//!
//! A host that has not yet applied the address's release is *lagging*. Waiting for it would let one
//! dead machine use up a subnet. So the container starts at once, and its router drops all packets
//! between the address and that host until the host catches up. See `docs/design/access.md`.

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

type HostNumber = u16;

struct AddressRelease {
    owners: FreedIpPreviousOwners,
    /// The store revision that a host must apply to learn of the release.
    revision: Revision,
}

impl AddressRelease {
    /// Returns whether `record` is the previous owner coming back, as a restarted container does.
    fn was_ip_released_by_same_container(&self, record: &AttachmentRecord) -> bool {
        self.owners.is_previous_owner(record)
    }
}

/// A lagging host that must not exchange packets with a tenant's reused address.
struct Block<'r> {
    tenant: &'r TenantName,
    ip: IpAddr,
    host: HostNumber,
}

/// Blocks traffic between each reused address in `records` and the hosts that may still associate
/// the address with its previous owner. Runs before the attachments' links are created. Returns
/// whether anything was blocked.
pub(crate) fn block_reused_ips_from_lagging_hosts(
    ctx: &Context,
    records: &[&AttachmentRecord],
) -> Result<bool> {
    if ctx.local_fabric_overlay_config().is_none() {
        return Ok(false);
    }

    let mut new_blocks = Vec::new();
    for record in records {
        new_blocks.extend(sync_services_and_plan_ip_reuse_blocks(ctx, record)?);
    }
    if new_blocks.is_empty() {
        return Ok(false);
    }
    install_reused_ip_traffic_blocks(ctx, new_blocks)?;

    // Check the blocked hosts again now: one may have caught up since its progress was read, and
    // the agent would not check that host again.
    unblock_caught_up_hosts(ctx)?;
    Ok(true)
}

/// Returns the traffic blocks for the addresses that `record` takes over from other containers.
/// Also updates this host's services if they may still point to a previous owner.
fn sync_services_and_plan_ip_reuse_blocks<'r>(
    ctx: &Context,
    record: &'r AttachmentRecord,
) -> Result<Vec<Block<'r>>> {
    // When an attachment replaces an earlier one, the addresses that both have do not change hands.
    let kept_addresses = match &record.replaces {
        Some(replaced) => Vec::from_iter(replaced.tenant_addresses()),
        None => Vec::new(),
    };

    let mut blocks = Vec::new();
    for (tenant, ip) in record.tenant_addresses() {
        if kept_addresses.contains(&(tenant, ip)) {
            continue;
        }
        let Some(release) = find_last_release_of_ip(ctx, record, tenant, ip)? else {
            continue;
        };
        // If the previous owner is back, as after `docker restart`, what other hosts believe about
        // the address is still right.
        if release.was_ip_released_by_same_container(record) {
            continue;
        }

        let progress = AppliedRevisionsByHost::read(ctx.records.kv()?)?;
        update_services_if_this_host_lags(ctx, &progress, &release)?;

        let lagging_hosts = hosts_behind_revision(ctx, &progress, release.revision)?;
        // Until the engine has moved the link into the container, the container's names are
        // unknown. Do not warn yet, because the container may turn out to be the previous owner.
        if !record.awaits_engine_move() {
            warn_of_blocked_agentless_hosts(ctx, ip, &progress, &lagging_hosts);
        }
        blocks.extend(lagging_hosts.into_keys().map(|host| Block { tenant, ip, host }));
    }
    Ok(blocks)
}

/// Updates the services in this host's routers if another host has freed the address (`release`),
/// and this host has not applied that change yet.
///
/// A service here could otherwise still send the previous owner's clients to the address.
fn update_services_if_this_host_lags(
    ctx: &Context,
    progress: &AppliedRevisionsByHost,
    release: &AddressRelease,
) -> Result<()> {
    // A release on this host needs no update, because this host has carried out the release itself.
    if release.owners.host != ctx.host && is_behind(progress, &ctx.host, release.revision) {
        services::converge_all_routers(ctx)?;
    }
    Ok(())
}

/// Cuts each lagging host off from a reused address, in the blocklist file and in the routers. An
/// entry that is already listed keeps its cause.
fn install_reused_ip_traffic_blocks(ctx: &Context, blocks: Vec<Block<'_>>) -> Result<()> {
    let cause = if ctx.records.is_offline() {
        AddressReuseCause::Outage
    } else {
        AddressReuseCause::Release
    };
    edit_blocklist_file_and_sync_routers(ctx, |blocklist| {
        for Block { tenant, ip, host } in blocks {
            hosts_cut_off_from_ip_mut(blocklist, tenant, ip).entry(host).or_insert(cause);
        }
        Ok(())
    })?;
    Ok(())
}

/// Returns who last freed `ip` and at which revision, or `None` if the address counts as never
/// used.
///
/// There are three cases, which differ in the revision that other hosts must reach:
///
/// - The store is unreachable: `Revision::MAX`, so every host counts as lagging.
/// - The store has a record of the release: that record's revision.
/// - The store has no such record, but has just been restored: `FIRST_REVISION`.
fn find_last_release_of_ip(
    ctx: &Context,
    record: &AttachmentRecord,
    tenant: &TenantName,
    ip: IpAddr,
) -> Result<Option<AddressRelease>> {
    if ctx.records.is_offline() {
        // During a store outage, no other host learns that an address has moved between containers.
        // So take the owner from the records as they were before the outage.
        let Some(attachment) = read_pre_outage_owner(ctx, record, ip) else {
            return Ok(None);
        };
        return Ok(Some(AddressRelease {
            owners: FreedIpPreviousOwners::from_attachment(&attachment),
            revision: Revision::MAX,
        }));
    }

    let is_store_restored = ctx.records.is_awaiting_hosts_after_restore()?;
    if let Some((owners, revision)) =
        ctx.registry()?.read_previous_owners_of_freed_ip(tenant, ip)?
    {
        return Ok(Some(AddressRelease { owners, revision }));
    }

    // A restored store may lack the record of the release, so treat every host as lagging until it
    // has reported progress again.
    let by_unknown_owners =
        AddressRelease { owners: FreedIpPreviousOwners::default(), revision: FIRST_REVISION };
    Ok(is_store_restored.then_some(by_unknown_owners))
}

/// Returns the previous owner of `ip`, or `None` if there was none or its records are unreadable.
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

/// Returns whether `host` has yet to learn how the containers of other hosts have changed, up to
/// the store revision `revision`.
fn is_behind(progress: &AppliedRevisionsByHost, host: &str, revision: Revision) -> bool {
    // `members` is the revision up to which the host has applied the changes to other hosts'
    // containers.
    progress.revisions_reported_by(host).members < revision
}

/// Returns the names of the other hosts that have yet to apply the store revision `revision`.
fn hosts_behind_revision(
    ctx: &Context,
    progress: &AppliedRevisionsByHost,
    revision: Revision,
) -> Result<BTreeMap<HostNumber, String>> {
    let mut lagging_hosts = BTreeMap::new();
    for (name, number) in read_host_numbers(ctx)? {
        if name != ctx.host && is_behind(progress, &name, revision) {
            lagging_hosts.insert(number, name);
        }
    }
    Ok(lagging_hosts)
}

fn read_host_numbers(ctx: &Context) -> Result<BTreeMap<String, HostNumber>> {
    let records_by_name = mesh::read_fabric_hosts(ctx)?.0;
    Ok(records_by_name.into_iter().map(|(name, (node, _vtep))| (name, node.number)).collect())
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
    hosts: &BTreeMap<HostNumber, String>,
) {
    for host in hosts.values().filter(|host| !progress.has_agent(host)) {
        ctx.warn_once(format!(
            "{}; see `netpipe fabric status`",
            format_ip_cut_off_from_host(ip, host)
        ));
    }
}

/// Returns a message for each reused address on this host and each host that is blocked from it.
pub fn describe_ips_cut_off_from_hosts(ctx: &Context) -> Result<Vec<String>> {
    let host_numbers = read_host_numbers(ctx)?;

    let mut lines = Vec::new();
    for (tenant, blocked_by_ip) in read_reused_ip_blocklist_file(ctx)? {
        for ip in list_attached_ips(ctx, &tenant)? {
            let Some(blocked_hosts) = blocked_by_ip.get(&ip) else {
                continue;
            };
            let blocked_names =
                host_numbers.iter().filter(|(_, number)| blocked_hosts.contains_key(*number));
            lines.extend(blocked_names.map(|(name, _)| {
                format!("in tenant `{tenant}`, {}", format_ip_cut_off_from_host(ip, name))
            }));
        }
    }
    Ok(lines)
}

fn list_attached_ips(ctx: &Context, tenant: &TenantName) -> Result<Vec<IpAddr>> {
    let records = ctx.registry()?.find_attachments(&[AttachmentFilter::Tenant(tenant)])?;
    let mut ips = Vec::new();
    for record in records {
        ips.extend(record.tenant_addresses().map(|(_, ip)| ip));
    }
    Ok(ips)
}

fn hosts_cut_off_from_ip_mut<'b>(
    blocklist: &'b mut BlockedHostsByReusedIp,
    tenant: &TenantName,
    ip: IpAddr,
) -> &'b mut BTreeMap<HostNumber, AddressReuseCause> {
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
    let blocklist = read_reused_ip_blocklist_file(ctx)?;
    let mut regained_addresses = Vec::new();
    for (tenant, ip) in record.tenant_addresses() {
        let is_blocked = blocklist.get(tenant).is_some_and(|addresses| addresses.contains_key(&ip));
        if !is_blocked {
            continue;
        }

        let Some(release) = find_last_release_of_ip(ctx, record, tenant, ip)? else {
            continue;
        };
        if release.was_ip_released_by_same_container(record) {
            regained_addresses.push((tenant, ip));
        } else {
            // The container's names show that it is a new owner, so its blocks stay. The warning
            // that was held back while the names were unknown is due now.
            let progress = AppliedRevisionsByHost::read(ctx.records.kv()?)?;
            let lagging_hosts = hosts_behind_revision(ctx, &progress, release.revision)?;
            warn_of_blocked_agentless_hosts(ctx, ip, &progress, &lagging_hosts);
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
                // Without a record of the release, as in a restored store, a host stays blocked
                // until it has reported any progress at all.
                let revision = registry
                    .read_previous_owners_of_freed_ip(tenant, *ip)?
                    .map_or(FIRST_REVISION, |(_, revision)| revision);
                let lagging_hosts = hosts_behind_revision(ctx, &progress, revision)?;
                // A host that has left the fabric is not in `lagging_hosts`, so it is unblocked
                // too.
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

    if dry_run::is_enabled() {
        return Ok(false);
    }
    // Write an unchanged blocklist too, because an earlier write may not have reached the disk.
    let has_changed = blocklist != before;
    write_reused_ip_blocklist_file(ctx, &blocklist, has_changed)?;
    if !has_changed {
        return Ok(false);
    }

    // A router's table is planned as a whole, so the published ports are needed too, although they
    // have not changed.
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let forwards =
        managed_networks.build_port_forwards(&ctx.registry()?.attachments_publishing_ports()?);
    let mut changes = Vec::new();
    // Include the tenants of the old list too, because their last block may just have been lifted.
    for tenant in BTreeSet::from_iter(before.keys().chain(blocklist.keys())) {
        changes.extend(router::compare::plan_main_nft_table_if_router_exists(
            ctx,
            &managed_networks,
            tenant,
            &forwards,
        )?);
    }

    // With `None`, a planning failure is an error for every network.
    ConvergePlan::from(changes).apply(ctx, None)?;
    Ok(true)
}
