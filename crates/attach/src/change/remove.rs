//! Removes an attachment from the kernel: its link and the host objects that only it needed.
//! Restores what it displaced in the target.

use crate::link::{displaced_config, nic_side, physical_nic, veth};
use crate::publish;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_context::targets::old_netns::{self, OldNetns};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_context::undo::first_error_with_rest_as_hints;
use netpipe_context::{Context, links};
use netpipe_exec::{Executor, FailedSteps, fault_injection};
use netpipe_host::bridge::{bridge_record, linux_bridge, mtu, vlan_filtering};
use netpipe_host::dns::bypass_guard;
use netpipe_lookup::ResolvedTarget;
use netpipe_plan::link_kind::ovs as plan;
use netpipe_plan::{NetnsSide, Step, lease, port_security, teardown};
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::link_ends::parse_original_nic_name;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, EngineNetworkName, RecordState};
use netpipe_spec::{AttachRequest, LinkKind, Target};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{addr, firewall};
use netpipe_tenants::{ConvergeScope, converge};

/// Removes the link itself, wherever it is. Returns the failed steps.
fn remove_link(
    ctx: &Context,
    host: &mut NetlinkSocket,
    site: &mut LinkNetns,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let there = match (site, presence) {
        (LinkNetns::Gone, _) if record.kind == LinkKind::Phys => {
            return physical_nic::restore_nic_on_host(ctx, host, record);
        }
        (LinkNetns::Gone, _) => return veth::delete_peer_end(ctx, host, record),
        (LinkNetns::Old(old), _) => Some((&old.netns, &mut old.netlink)),
        (LinkNetns::Target(netlink), TargetPresence::Here(place)) => Some((&place.netns, netlink)),
        _ => None,
    };
    let steps = match there {
        Some(_) => teardown::detach_link_steps(record)?,
        None => vec![teardown::delete_link_step(record)],
    };
    Ok(Executor::new(host, there, &ctx.interrupt).run_steps_best_effort(&steps))
}

/// Removes an attachment from the kernel. The caller holds the locks of its target and its link.
pub fn tear_down_kernel_state(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<()> {
    let registry = ctx.registry()?;
    let mut host = ctx.open_host_netlink()?;
    let mut site = find_link_netns(ctx, presence, record)?;
    // A failure here must not keep the link. The removal of the record's ports tries again, and reports it.
    let _ = converge(ctx, ConvergeScope::Leaving(record));
    let broken = release_dhcp_leases_best_effort(ctx, presence, record, &record.leasing.asks);
    // Remove the port from Open vSwitch first, which would otherwise look for a missing link.
    let mut switch = run_ovs_removal(ctx, &mut host, plan::delete_port_step(record));
    let mut failed = remove_link(ctx, &mut host, &mut site, presence, record)?;
    failed = physical_nic::filter_failures_to_retry(ctx, &mut host, record, failed)?;
    if let Some((_, error)) =
        failed.pop_if(|_| link_exists_or_lookup_fails(&mut host, &mut site, record))
    {
        // Nothing was removed, so there is no detach to finish.
        let before = AttachmentRecord {
            detaching: false,
            ..record.clone()
        };
        registry.update_attachment(record, &before)?;
        return Err(publish::roll_back_published_ports(ctx, &[&before], error));
    }
    failed.append(&mut switch);
    failed.extend(delete_engine_returned_links(ctx, &mut host, record)?);
    failed.extend(broken);
    failed.extend(veth::restore_peer_sysctls(ctx, record)?);
    failed.extend(restore_target_routes_and_sysctls(ctx, presence, record)?);
    if failed.is_empty() {
        failed = delete_unused_host_links_and_rules(ctx, &mut host, record)?;
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(first_error_with_rest_as_hints(
            failed.into_iter().map(|(_, error)| error).collect(),
        ))
    }
}

/// An engine that moves links itself returns them to the host before it calls its driver, which deletes them
/// there. If that call was missed, only the mark tells which link it is.
fn delete_engine_returned_links(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let is_missed = record.engine_network.is_some() && ctx.origin.driver_call().is_none();
    if !is_missed || record.host_end().is_ok() || record.kind == LinkKind::Phys {
        return Ok(FailedSteps::new());
    }
    let mark = Some(record.owner_mark());
    let mut steps = Vec::new();
    for link in links::list(host)?
        .into_iter()
        .filter(|link| link.alias == mark)
    {
        steps.push(Step::DelLink {
            side: NetnsSide::Host,
            name: link.name.parse()?,
            mac: None,
            mark: link.alias,
        });
    }
    Ok(Executor::new(host, None, &ctx.interrupt).run_steps_best_effort(&steps))
}

/// Restores the routes and sysctls that an attachment displaced in its target. Returns only
/// injected faults: a route whose gateway has moved away must not block the detach for ever.
fn restore_target_routes_and_sysctls(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let place = match presence {
        TargetPresence::Here(place) => place,
        TargetPresence::Unknown if displaced_config::has_routes_or_sysctls_to_restore(record) => {
            return Err(Error::unreachable(
                "the container engine does not answer, so the target's previous settings cannot be \
                 restored",
            )
            .with_hint(
                "repeat the command when the engine is up; the link itself no longer exists",
            ));
        }
        TargetPresence::Unknown | TargetPresence::Gone => return Ok(FailedSteps::new()),
    };
    let failed = displaced_config::restore_routes_and_sysctls(ctx, place, record)?;
    Ok(downgrade_failures_to_warnings(
        ctx,
        place,
        "not restored",
        failed,
    ))
}

/// Warns of each failed step in a target. Returns the injected faults instead, which stay errors.
fn downgrade_failures_to_warnings(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    what: &str,
    mut failed: FailedSteps,
) -> FailedSteps {
    for (step, why) in failed.extract_if(.., |(_, why)| !fault_injection::is_injected_error(why)) {
        let command = step.to_shell_command(&resolved_target.nsenter_command());
        ctx.warn(format!("{what}: `{command}`: {why}"));
    }
    failed
}

/// Removes the host's objects for an attachment whose link is gone, unless others use them; returns
/// the steps that failed.
fn delete_unused_host_links_and_rules(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let registry = ctx.registry()?;
    let table = port_security::delete_nft_table_step(record);
    let mut failed =
        Executor::new(host, None, &ctx.interrupt).run_steps_best_effort(table.as_slice());
    if !record.restoring {
        let steps = vlan_filtering::plan_disable_after_detach(
            ctx,
            host,
            record,
            std::slice::from_ref(record),
        )?;
        failed.extend(Executor::new(host, None, &ctx.interrupt).run_steps_best_effort(&steps));
    }
    // Remove the bridge and its rules before the record, so that after any interruption the record
    // still shows what is left to do.
    let is_last = || registry.are_only_link_users(&[&record.owner], &record.link);
    if failed.is_empty() && record.kind == LinkKind::Ovs && is_last()? {
        failed.extend(run_ovs_removal(
            ctx,
            host,
            plan::delete_unused_bridge_step(record),
        ));
    }
    if failed.is_empty() && record.kind == LinkKind::Bridge && is_last()? {
        let mut rules = firewall::list_own_bridge_accept_rules(Some(record.link.as_str()))?;
        if !rules.is_empty() && linux_bridge::has_attachment_ports(host, record.link.as_str())? {
            // Attachments of another host name or store still need the rules.
            rules.clear();
        }
        // A bridge that a reboot has removed keeps its VLANs.
        let was_there = links::find(host, &record.link)?.is_some();
        let steps = teardown::unused_bridge_cleanup_steps(record, rules);
        failed.extend(Executor::new(host, None, &ctx.interrupt).run_steps_best_effort(&steps));
        if was_there && !record.restoring {
            bridge_record::delete_if_auto_bridge_gone(ctx, &record.link)?;
        }
    }
    if record.kind == LinkKind::Bridge {
        // The bridge's MTU rises when its narrowest port goes.
        mtu::disable_accept_ra_again(&ctx.to_uninterruptible(), &record.link, record.port_mtu())?;
    }
    if failed.is_empty() && record.nic.is_some() {
        let steps = shim_and_vlan_deletion_steps(ctx, host, record)?;
        failed.extend(Executor::new(host, None, &ctx.interrupt).run_steps_best_effort(&steps));
    }
    Ok(failed)
}

/// Releases the leases while the link still exists. A failure must not block the detach, since
/// leases expire anyway. Returns only injected faults.
pub fn release_dhcp_leases_best_effort(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
) -> FailedSteps {
    let TargetPresence::Here(place) = presence else {
        return FailedSteps::new();
    };
    let steps = plan_lease_release(ctx, record, kinds);
    if steps.is_empty() {
        return FailedSteps::new();
    }
    let work = || {
        let mut netlink = place.open_netlink()?;
        if !record.is_in_netns(ctx.boot_id()?, netlink.netns_cookie()) {
            return Ok(FailedSteps::new());
        }
        let target = Some((&place.netns, &mut netlink));
        let mut host = ctx.open_host_netlink()?;
        Ok::<_, Error>(
            Executor::new(&mut host, target, &ctx.interrupt).run_steps_best_effort(&steps),
        )
    };
    match work() {
        Ok(failed) => downgrade_failures_to_warnings(ctx, place, "not done", failed),
        Err(why) => {
            ctx.warn(format!("no lease was released: {why}"));
            FailedSteps::new()
        }
    }
}

/// The steps that release leases; none if the container will ask for them again.
pub fn plan_lease_release(
    ctx: &Context,
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
) -> Vec<Step> {
    // Podman disconnects a container at each stop, and the container expects its address back.
    let network = ctx.origin.engine_network().map(|it| &it.name);
    let may_return = matches!(network, Some(EngineNetworkName::Podman(_)));
    // A script that calls `pipework` for a recreated container asks for its other leases again.
    let is_inherited = record
        .pipework_for
        .as_ref()
        .zip(record.container.as_ref())
        .is_some_and(|(first, now)| first != now);

    if record.restoring || may_return || is_inherited {
        return Vec::new();
    }
    lease::release_and_delete_address_steps(record, kinds)
}

/// The steps that remove the shim and VLANs that were created for a link on a NIC.
fn shim_and_vlan_deletion_steps(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<Vec<Step>> {
    let plain = *record.parent_link() == record.link && record.host_shim()?.is_none();
    let cannot = || "cannot look at the host's links".to_owned();
    let uplink = link::find(host, record.parent_link().as_str()).or_fail_with(cannot)?;
    if plain && uplink.is_none_or(|link| link.vlan.is_none()) {
        // The link is directly on the NIC, so nothing was created for it.
        return Ok(Vec::new());
    }
    let links = link::list(host).or_fail_with(cannot)?;
    let addresses = addr::list(host).or_fail_with(cannot)?;
    nic_side::plan_shim_and_vlan_cleanup(ctx, record, &[&record.owner], &links, &addresses)
}

/// Runs a removal in Open vSwitch. An unreachable one must not block the detach: `gc` later finds
/// the leftovers by their mark.
fn run_ovs_removal(ctx: &Context, host: &mut NetlinkSocket, step: Option<Step>) -> FailedSteps {
    let steps: Vec<_> = step.into_iter().collect();
    let mut failed = Executor::new(host, None, &ctx.interrupt).run_steps_best_effort(&steps);
    failed.retain(|(step, why)| {
        let silent = why.kind() == ErrorKind::Unreachable;
        if silent {
            ctx.warn(format!(
                "not done: `{}`: {why}; `netpipe gc` does it once Open vSwitch answers",
                step.to_shell_command("")
            ));
        }
        !silent
    });
    failed
}

/// The namespace in which an attachment's link is deleted.
enum LinkNetns {
    /// The host's: deleting one end of a veth pair deletes both.
    Host,
    Target(NetlinkSocket),
    /// The target's previous namespace.
    Old(OldNetns),
    /// None: the link went with its namespace.
    Gone,
}

fn find_link_netns(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<LinkNetns> {
    if record.host_end().is_ok() {
        return Ok(LinkNetns::Host);
    }
    match presence {
        TargetPresence::Unknown => return Err(engine_unreachable_error()),
        TargetPresence::Here(place) => {
            let netlink = place.open_netlink()?;
            if record.is_in_netns(ctx.boot_id()?, netlink.netns_cookie()) {
                return Ok(LinkNetns::Target(netlink));
            }
        }
        TargetPresence::Gone => {}
    }
    let old = old_netns::find_netns_with_stale_link(ctx, record)?;
    Ok(old.map_or(LinkNetns::Gone, LinkNetns::Old))
}

/// The error for a link in a target that cannot be looked up.
pub(crate) fn engine_unreachable_error() -> Error {
    Error::unreachable("the container engine does not answer, and the link is in the target")
        .with_hint("repeat the command when the engine is up")
}

fn link_exists_or_lookup_fails(
    host: &mut NetlinkSocket,
    site: &mut LinkNetns,
    record: &AttachmentRecord,
) -> bool {
    let netlink = match site {
        LinkNetns::Host => host,
        LinkNetns::Target(netlink) => netlink,
        LinkNetns::Old(old) => &mut old.netlink,
        LinkNetns::Gone => return false,
    };
    // A NIC may already be back on the host, and another step may have failed.
    let name = record.primary_link().1;
    let mark = record.owner_mark();
    match link::find(netlink, name.as_str()) {
        Ok(Some(link)) => record.kind != LinkKind::Phys || link.alias == Some(mark),
        Ok(None) => false,
        Err(_) => true,
    }
}

/// Detaches one attachment; the caller holds its target's lock. The record is marked first, so that
/// another command finishes the removal after a crash.
///
/// # Errors
/// Everything that could not be removed. The record stays, so that the command can be repeated.
pub fn remove_attachment(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<()> {
    let registry = ctx.registry()?;
    let _ends = ctx.lock_target_and_peer(record)?;
    let _lock = if record.detaching {
        // The detach has begun, so a signal must not end the wait.
        ctx.lock_bridge_uninterruptibly(&record.link)?
    } else {
        ctx.lock_bridge(&record.link)?
    };
    // Use the current record: an earlier detach may have passed it something to restore.
    let Some(record) = registry.mark_detaching(&[&record.owner])?.pop() else {
        return Ok(());
    };
    tear_down_kernel_state(ctx, presence, &record)?;
    publish::withdraw_ports_and_access_lists(ctx, &[&record])?;
    if let TargetPresence::Here(place) = presence {
        bypass_guard::release_docker_dns_block_of_link(&record, &place.netns)?;
    }
    displaced_config::transfer_to_other_attachments(ctx, &record)?;
    registry.delete_attachment(&record)?;
    // An engine writes the file anew for a container that starts again.
    if !matches!(presence, TargetPresence::Gone) {
        super::resolv_conf::remove_netpipe_dns_if_unreachable(ctx, &record);
    }
    Ok(())
}

/// Removes an attachment from the kernel ahead of its replacement. Its record stays as `restoring`,
/// which keeps its addresses, and is returned.
pub fn tear_down_for_replacement(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let _lock = ctx.lock_bridge(&record.link)?;
    ctx.interrupt.fail_if_interrupted()?;
    let mut leaving = record.clone();
    leaving.state = RecordState::Pending;
    leaving.restoring = true;
    ctx.registry()?.update_attachment(record, &leaving)?;
    tear_down_kernel_state(ctx, TargetPresence::Here(resolved_target), &leaving)?;
    Ok(leaving)
}

/// Rolls back an unfinished replacement to the previous record, whose link is still to be created.
pub fn roll_back_replacement(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
    before: &AttachmentRecord,
) -> Result<()> {
    let _ends = ctx.lock_target_and_peer(record)?;
    let _lock = ctx.lock_bridge(&record.link)?;
    tear_down_kernel_state(ctx, presence, record)?;
    let registry = ctx.registry()?;
    registry.update_attachment(record, before)?;
    publish::withdraw_ports_and_access_lists(ctx, &[record])?;
    let mut gone: Vec<_> = record.all_addresses().copied().collect();
    gone.retain(|ip| !before.has_address(record.network.as_ref(), ip.ip()));
    registry.free_addresses(record, &gone)
}

/// Whether a request may name a NIC that an attachment to a vanished target has not returned yet.
/// `found` is the host's link of that name.
pub fn may_gone_target_hold_nic(request: &AttachRequest, found: Option<&Option<Link>>) -> bool {
    let marked = |link: &Link| {
        link.alias
            .as_deref()
            .and_then(parse_original_nic_name)
            .is_some()
    };
    let may_move = matches!(request.link.kind, None | Some(LinkKind::Phys));
    may_move && found.is_some_and(|found| found.as_ref().is_none_or(marked))
}

/// Calls [`free_nic_held_by_gone_target`] if the request's NIC may be away.
pub fn free_nic_if_gone_target_holds_it(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
) -> Result<()> {
    let found = links::find(&mut open_target.host, &request.link.name)?;
    if may_gone_target_hold_nic(request, Some(&found)) {
        free_nic_held_by_gone_target(ctx, request, &open_target.place.target)
    } else {
        Ok(())
    }
}

/// Brings back a requested NIC that was moved into a target which is gone.
pub fn free_nic_held_by_gone_target(
    ctx: &Context,
    request: &AttachRequest,
    target: &Target,
) -> Result<()> {
    let name = &request.link.name;
    let registry = ctx.registry()?;
    for owner in registry.attachment_ids_on_link(name)? {
        let Some(found) = registry.attachment(&owner)? else {
            continue;
        };
        if found.kind != LinkKind::Phys || owner.target == *target {
            continue;
        }
        let target_state = target_state::query_both_ends_before_locking(ctx, &found);
        let Some(_lock) = ctx.try_lock_target(&owner.target)? else {
            continue;
        };
        // A real NIC proves the end of its namespace by coming home; a virtual one ends with it.
        let is_virtual = found.home.as_ref().is_some_and(|home| home.kind.is_some());
        match target_state {
            Ok(TargetState::Renewed(_) | TargetState::Recreated(_)) => {}
            Ok(ref gone @ TargetState::Gone(_))
                if !is_virtual
                    || target_state::may_reclaim_addresses_and_ports(ctx, &found, gone)? => {}
            Err(error) if error.kind() == ErrorKind::Unreachable => return Err(error),
            _ => {
                let AttachmentId { target, ifname, .. } = &owner;
                return Err(
                    Error::conflict(format!("`{name}` is in `{target}`, as `{ifname}`"))
                        .with_hint(format!("detach it first: netpipe detach {target} {ifname}")),
                );
            }
        }
        physical_nic::wait_for_nic_return_or_fail(ctx, &found)?;
        remove_attachment(ctx, TargetPresence::Gone, &found)?;
    }
    Ok(())
}
