//! Keeps netpipe from fighting with containers that manage their own network, such as VPN clients
//! and routers.
//!
//! A VPN client runs with `NET_ADMIN`, and moves the default route from `np0` to its tunnel. To
//! netpipe that looks like damage, and a repair would send the traffic around the VPN. So a
//! container with that capability is *self-managed*: it may change its interfaces and routes, as it
//! may on Docker's macvlan networks.
//!
//! netpipe configures a link in such a container once, and afterwards compares and repairs only the
//! host side, the leases and the link's existence. That costs no security, because all isolation is
//! enforced on the host side.

use std::path::PathBuf;

use super::drift::Drift;
use super::{HostSideState, find_attachment_drift, find_attachment_link};
use netpipe_base::{Result, file};
use netpipe_context::Context;
use netpipe_context::agent::per_boot_state_dir_path;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_lookup::NetnsSnapshot;
use netpipe_lookup::net_admin::ContainerProcessSelector;
use netpipe_plan::update::default_routes_from_record;
use netpipe_registry::record::AttachmentRecord;

/// Returns whether the container manages the record's link itself: it has or had `NET_ADMIN`, and
/// netpipe has finished configuring the link in this namespace.
///
/// Always `false` if the request forces a repair inside the container. `processes` leads to the
/// container's processes, and is `None` if the target is not a container.
pub fn is_self_managed(
    ctx: &Context,
    processes: Option<&ContainerProcessSelector>,
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<bool> {
    if ctx.origin.may_repair_even_net_admin_container()
        || record.is_unfinished()
        || !record.is_in_netns(ctx.boot_id()?, netns_state.cookie)
    {
        return Ok(false);
    }
    Ok(processes.is_some_and(|processes| has_or_had_net_admin(ctx, processes, record)))
}

/// Remembers a `true` for as long as the namespace lasts. When a VPN sidecar ends, its tunnel's
/// default route goes with it, and restoring netpipe's would send the traffic in the clear.
fn has_or_had_net_admin(
    ctx: &Context,
    processes: &ContainerProcessSelector,
    record: &AttachmentRecord,
) -> bool {
    // One link for each container, which leads to the cookie of its namespace.
    let directory = per_boot_state_dir_path(&ctx.state_dir, "self-managed");
    let mark = directory.join(record.owner.target.to_string().replace('/', "_"));
    let cookie = PathBuf::from(record.netns_cookie.to_string());
    if std::fs::read_link(&mark).is_ok_and(|marked| marked == cookie) {
        return true;
    }

    let has_net_admin = processes.has_net_admin();
    if has_net_admin && file::create_private_dir(&directory).is_ok() {
        // Without the mark, the answer is still right while the capability lasts.
        let _ = file::replace_symlink(&mark, cookie);
    }
    has_net_admin
}

pub fn is_target_self_managed(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<bool> {
    let processes = open_target.resolved_target.container_processes();
    is_self_managed(ctx, processes.as_ref(), record, &open_target.netns_state)
}

/// Returns whether a self-managed container has a default route on another link, although netpipe
/// gave it a default route on the record's link.
pub fn has_container_moved_default_route(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<bool> {
    let leases = &record.leasing.leases;
    let had_default_route = !default_routes_from_record(record).is_empty()
        || leases.iter().any(|lease| lease.default_via.is_some());
    let own_link = find_attachment_link(record, &open_target.netns_state).map(|link| link.index);
    let mut routes = open_target.netns_state.routes.iter();
    let has_other_default = routes.any(|route| route.is_default() && Some(route.link) != own_link);
    Ok(had_default_route && has_other_default && is_target_self_managed(ctx, open_target, record)?)
}

/// Compares a record with the kernel. `others` are the target's other records.
///
/// Reading the container's capabilities is needed only if there is drift, so the first comparison
/// treats it as an ordinary container. If there is drift and the container is self-managed, sets
/// [`NetnsSnapshot::is_self_managed`], which makes a second comparison ignore the container's own
/// changes.
pub fn find_drift_allowing_self_managed_config(
    ctx: &Context,
    processes: Option<&ContainerProcessSelector>,
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    host: &HostSideState,
    netns_state: &mut NetnsSnapshot,
) -> Result<Vec<Drift>> {
    netns_state.is_self_managed = false;
    let drifts = find_attachment_drift(ctx.boot_id()?, record, others, host, netns_state);
    if drifts.is_empty() || !is_self_managed(ctx, processes, record, netns_state)? {
        return Ok(drifts);
    }

    netns_state.is_self_managed = true;
    Ok(find_attachment_drift(ctx.boot_id()?, record, others, host, netns_state))
}
