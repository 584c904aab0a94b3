//! The part of `netpipe gc` that frees this host's addresses that no record accounts for.

use std::collections::HashSet;
use std::net::IpAddr;

use super::warn_orphan_kept_while_in_use;
use crate::object::PruneReport;
use netpipe_attach::stray_links;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::Registry;
use netpipe_registry::host_address::{HostAddress, HostLinkId};
use netpipe_registry::record::AttachmentId;
use netpipe_spec::NetworkName;

/// Frees this host's addresses whose attachment has no record. Keeps the addresses of attachments
/// whose record is unreadable, and of unrecorded links that are in use.
pub fn free_orphan_addresses(ctx: &Context, report: &mut PruneReport) -> Result<()> {
    let registry = ctx.registry()?;
    let kept_owners = list_owners_to_keep_and_warn(ctx, &registry)?;

    let in_any_network = None;
    for result in registry.list_used_addresses_with_decode_errors(in_any_network)? {
        ctx.interrupt.fail_if_interrupted()?;
        let (network, ip, address_record) = match result {
            Ok(entry) => entry,
            Err(error) => {
                report.errors.push(error);
                continue;
            }
        };

        // An address belongs either to one of the host's own links, or to an attachment.
        if let Some(link_id) = address_record.host_link
            && link_id.host == ctx.host
        {
            free_stale_host_link_address(&registry, link_id, ip, report);
        }
        if let Some(attachment_id) = address_record.owner
            && attachment_id.host == ctx.host
            && !kept_owners.contains(&attachment_id)
        {
            let description =
                format!("address {ip} of {network}: freed, its attachment no longer exists");
            let freed =
                free_address_of_missing_attachment(ctx, &registry, &network, ip, &attachment_id);
            report.record_prune_action_or_error(description, freed);
        }
    }
    Ok(())
}

/// Returns the attachments that keep their addresses without a readable record: those whose record
/// is unreadable, and those of stray links. Warns about each stray link.
fn list_owners_to_keep_and_warn(
    ctx: &Context,
    registry: &Registry<'_>,
) -> Result<HashSet<AttachmentId>> {
    let unreadable = registry.attachments()?.unreadable.into_iter();
    let mut kept_owners: HashSet<AttachmentId> =
        unreadable.filter_map(|record| record.owner).collect();
    for stray in stray_links::find_all(ctx)? {
        warn_orphan_kept_while_in_use(ctx, &stray.display_name());
        if let Some(attachment_id) = stray.owner {
            kept_owners.insert(attachment_id);
        }
    }
    Ok(kept_owners)
}

/// Frees an address of one of this host's own links, if the link's record no longer has it.
fn free_stale_host_link_address(
    registry: &Registry<'_>,
    link_id: HostLinkId,
    ip: IpAddr,
    report: &mut PruneReport,
) {
    let description = format!("address {ip} of {}: freed, no record has it", link_id.name);
    let address = HostAddress { owner: link_id, ip };
    let free_if_stale = true;
    let freed = registry.find_or_free_stale_address(&address, free_if_stale);
    report.record_prune_action_or_error(description, freed);
}

/// Frees an attachment's address under its target's lock, unless the attachment has a record that
/// lists the address. Returns whether it was freed.
fn free_address_of_missing_attachment(
    ctx: &Context,
    registry: &Registry<'_>,
    network: &NetworkName,
    ip: IpAddr,
    attachment_id: &AttachmentId,
) -> Result<bool> {
    let _target_lock = ctx.lock_target(&attachment_id.target)?;
    registry.free_orphan_address(network, ip, attachment_id)
}
