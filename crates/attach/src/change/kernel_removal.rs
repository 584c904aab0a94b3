//! Removes an attachment from the kernel: its leases, its link, and the host objects that nothing
//! else needs. Puts back the routes and sysctls that it had displaced.
//!
//! Some leftovers cause just a warning, because `netpipe gc` finds them by their owner mark. A record
//! that is `restoring` keeps its leases, its bridge's record and VLAN filtering.

use crate::link::{displaced_config, nic_side, physical_nic, veth};
use crate::publish;
use netpipe_base::{Error, ErrorKind, NsenterPrefix, Result, ResultExt as _};
use netpipe_context::targets::old_netns::{self, OldNetns};
use netpipe_context::targets::target_state::TargetPresence;
use netpipe_context::undo::first_error_with_rest_as_hints;
use netpipe_context::{Context, links};
use netpipe_exec::{Executor, FailedSteps, fault_injection};
use netpipe_host::bridge::{bridge_record, linux_bridge, mtu, vlan_filtering};
use netpipe_lookup::ResolvedTarget;
use netpipe_plan::link_kind::ovs as plan;
use netpipe_plan::{NetnsSide, Step, lease, port_security, teardown};
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, EngineNetworkName};
use netpipe_spec::LinkKind;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{addr, firewall, link};
use netpipe_tenants::{ConvergeScope, converge};

/// The caller holds the locks of the attachment's target and its link.
pub(super) fn tear_down_kernel_state(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<()> {
    tear_down_link(ctx, presence, record)?;
    delete_unused_host_links_and_rules(ctx, std::slice::from_ref(record))
}

/// Removes from the kernel what belongs to this attachment alone.
pub(super) fn tear_down_link(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<()> {
    let registry = ctx.registry()?;
    let mut host_netlink = ctx.open_host_netlink()?;
    let mut link_netns = find_link_netns(ctx, presence, record)?;

    // Withdraw the attachment from its router and firewall first. Ignore errors, so that they
    // cannot prevent the link's removal: `withdraw_ports_and_access_lists` later converges again
    // and reports any error.
    let _ = converge(ctx, ConvergeScope::Leaving(record));
    let lease_failures =
        release_dhcp_leases_best_effort(ctx, presence, record, &record.leasing.requested_kinds);
    // Remove the port from Open vSwitch before the link, or Open vSwitch would keep looking for the
    // missing link.
    let delete_port = plan::plan_deleting_ovs_port(record);
    let mut ovs_failures = run_ovs_removal(ctx, &mut host_netlink, delete_port.as_slice());
    let mut link_failures = remove_link(ctx, &mut host_netlink, &mut link_netns, presence, record)?;
    link_failures = physical_nic::keep_retryable_nic_failures_warn_rest(
        ctx,
        &mut host_netlink,
        record,
        link_failures,
    )?;

    // If a step has failed and the link is still there, give up and leave the attachment in place.
    // If the link is gone despite the failure, go on with the cleanup.
    if !link_failures.is_empty()
        && link_exists_or_lookup_fails(&mut host_netlink, &mut link_netns, record)
    {
        let last_failure = link_failures.pop();
        if let Some((_step, error)) = last_failure {
            // The link was not removed, so clear the `detaching` flag: there is no detach left to
            // finish.
            let before = AttachmentRecord { detaching: false, ..record.clone() };
            registry.update_attachment(record, &before)?;
            return Err(publish::roll_back_published_ports(ctx, &[&before], error));
        }
    }

    link_failures.append(&mut ovs_failures);
    clean_up_after_link_removal(
        ctx,
        &mut host_netlink,
        presence,
        record,
        link_failures,
        lease_failures,
    )
}

/// Cleans up what a removed link leaves behind. Fails with all failures, including the earlier ones.
fn clean_up_after_link_removal(
    ctx: &Context,
    host: &mut NetlinkSocket,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
    link_failures: FailedSteps,
    lease_failures: FailedSteps,
) -> Result<()> {
    let mut failed = link_failures;
    failed.extend(delete_engine_returned_links(ctx, host, record)?);
    failed.extend(lease_failures);
    failed.extend(veth::restore_peer_sysctls(ctx, record)?);
    failed.extend(restore_target_routes_and_sysctls(ctx, presence, record)?);
    if failed.is_empty() {
        let table_step = port_security::plan_deleting_port_security_table(record);
        failed = run_host_steps_best_effort(ctx, host, table_step.as_slice());
    }
    fail_if_any_step_failed(failed)
}

fn fail_if_any_step_failed(failed: FailedSteps) -> Result<()> {
    if failed.is_empty() {
        return Ok(());
    }
    let errors = failed.into_iter().map(|(_step, error)| error).collect();
    Err(first_error_with_rest_as_hints(errors))
}

fn run_host_steps_best_effort(
    ctx: &Context,
    host: &mut NetlinkSocket,
    steps: &[Step],
) -> FailedSteps {
    let no_target = None;
    Executor::new(host, no_target, &ctx.interrupt).run_steps_best_effort(steps)
}

fn has_veth_end_on_host(record: &AttachmentRecord) -> bool {
    record.host_end().is_ok()
}

/// The namespace in which an attachment's link is deleted.
enum LinkNetns {
    /// The host's namespace: deleting the host end of a veth pair deletes both ends.
    Host,
    Target(NetlinkSocket),
    /// The target's previous namespace.
    Old(OldNetns),
    /// No namespace: the link was deleted together with its namespace.
    Gone,
}

fn find_link_netns(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<LinkNetns> {
    if has_veth_end_on_host(record) {
        return Ok(LinkNetns::Host);
    }

    match presence {
        TargetPresence::Unknown => return Err(engine_unreachable_error()),
        TargetPresence::Here(resolved_target) => {
            let netlink = resolved_target.open_netlink()?;
            if record.is_in_netns(ctx.boot_id()?, netlink.netns_cookie()) {
                return Ok(LinkNetns::Target(netlink));
            }
        }
        TargetPresence::Gone => {}
    }

    // The target is gone or has a new namespace, but its old namespace may live on with the link
    // inside.
    let old = old_netns::find_netns_with_stale_link(ctx, record)?;
    Ok(old.map_or(LinkNetns::Gone, LinkNetns::Old))
}

/// Removes the attachment's link from whichever namespace it is in. If that namespace is gone,
/// restores a moved NIC on the host, or deletes a remaining veth peer. Returns the failed steps.
fn remove_link(
    ctx: &Context,
    host: &mut NetlinkSocket,
    link_netns: &mut LinkNetns,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let target_netns = match (link_netns, presence) {
        (LinkNetns::Gone, _) if record.kind == LinkKind::Phys => {
            return physical_nic::restore_nic_on_host(ctx, host, record);
        }
        (LinkNetns::Gone, _) => return veth::delete_peer_end(ctx, host, record),
        (LinkNetns::Old(old), _) => Some((&old.netns, &mut old.netlink)),
        (LinkNetns::Target(netlink), TargetPresence::Here(resolved_target)) => {
            Some((&resolved_target.netns, netlink))
        }
        _ => None,
    };

    let steps = match target_netns {
        Some(_) => teardown::plan_removing_attachment_link(record)?,
        None => vec![teardown::delete_link_step(record)],
    };
    Ok(Executor::new(host, target_netns, &ctx.interrupt).run_steps_best_effort(&steps))
}

/// Deletes links that an engine has moved back to the host.
///
/// An engine that moves links itself, as Docker does, returns them before calling its driver, which
/// normally deletes them. If that call was missed, only the owner mark identifies the link.
fn delete_engine_returned_links(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let missed_driver_call =
        record.engine_network.is_some() && ctx.origin.as_network_driver_call().is_none();
    // Only a missed call leaves such a link. A veth pair with a host end was deleted already, and a
    // real NIC must not be deleted.
    if !missed_driver_call || has_veth_end_on_host(record) || record.kind == LinkKind::Phys {
        return Ok(FailedSteps::new());
    }

    let mark = Some(record.owner_mark());
    let mut steps = Vec::new();
    for link in links::list(host)?.into_iter().filter(|link| link.alias == mark) {
        steps.push(Step::DelLink {
            side: NetnsSide::Host,
            name: link.name.parse()?,
            mac: None,
            mark: link.alias,
        });
    }
    Ok(run_host_steps_best_effort(ctx, host, &steps))
}

/// Restores the routes and sysctls that an attachment displaced in its target.
///
/// Failed steps become warnings, because a route whose gateway has moved away must not block the
/// detach forever. Only steps that failed through fault injection are returned.
fn restore_target_routes_and_sysctls(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let resolved_target = match presence {
        TargetPresence::Here(resolved_target) => resolved_target,
        TargetPresence::Unknown if displaced_config::has_routes_or_sysctls_to_restore(record) => {
            return Err(Error::unreachable(
                "the container engine does not respond, so the target's previous settings \
                 cannot be restored",
            )
            .with_hint(
                "repeat the command when the engine is up; the link itself no longer exists",
            ));
        }
        TargetPresence::Unknown | TargetPresence::Gone => return Ok(FailedSteps::new()),
    };

    let failed = displaced_config::restore_routes_and_sysctls(ctx, resolved_target, record)?;
    Ok(downgrade_failures_to_warnings(ctx, resolved_target, "not restored", failed))
}

/// Logs a warning for each step that failed in a target. Steps that failed through fault injection
/// are returned instead, so that they stay errors.
fn downgrade_failures_to_warnings(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    prefix: &str,
    mut failed: FailedSteps,
) -> FailedSteps {
    for (step, error) in
        failed.extract_if(.., |(_, error)| !fault_injection::is_injected_error(error))
    {
        let command = step.to_shell_command(&resolved_target.build_nsenter_command_prefix());
        ctx.warn(format!("{prefix}: `{command}`: {error}"));
    }
    failed
}

/// Removes the host objects of attachments whose links have been deleted, unless other attachments
/// use them. All `records` have the same kind and the same `link`.
pub(super) fn delete_unused_host_links_and_rules(
    ctx: &Context,
    records: &[AttachmentRecord],
) -> Result<()> {
    let Some(last) = records.last() else {
        return Ok(());
    };
    let registry = ctx.registry()?;
    let host = &mut ctx.open_host_netlink()?;
    let owners = Vec::from_iter(records.iter().map(|record| &record.owner));

    let mut failed = FailedSteps::new();
    // A link that is about to be recreated will need VLAN filtering again.
    let mut leaving = records.iter().filter(|record| !record.restoring);
    if let Some(record) = leaving.find(|record| record.enabled_vlan_filtering) {
        let steps = vlan_filtering::plan_disable_after_detach(ctx, host, record, records)?;
        failed = run_host_steps_best_effort(ctx, host, &steps);
    }

    // Remove the bridge and its rules before the record, so that after any interruption the record
    // still shows what is left to do. After a failure, nothing more is removed.
    let are_last_users = || registry.is_link_used_only_by_given_attachments(&owners, &last.link);
    match last.kind {
        LinkKind::Ovs if failed.is_empty() && are_last_users()? => {
            let delete_bridge = plan::plan_deleting_unused_ovs_bridge(last);
            failed = run_ovs_removal(ctx, host, delete_bridge.as_slice());
        }
        LinkKind::Bridge => {
            if failed.is_empty() && are_last_users()? {
                failed = clean_up_unused_bridge(ctx, host, last)?;
            }
            // The bridge's MTU rises when its lowest-MTU port is removed, which can re-enable IPv6
            // with default settings.
            let port_mtus = records.iter().map(AttachmentRecord::port_mtu);
            let lowest_mtu = port_mtus.fold(u32::MAX, u32::min);
            mtu::disable_accept_ra_again(&ctx.to_uninterruptible(), &last.link, lowest_mtu)?;
        }
        _ => {}
    }

    // A macvlan or ipvlan may have had a host shim and VLAN links created for it.
    for record in records {
        if failed.is_empty() && record.nic.is_some() {
            let steps = shim_and_vlan_deletion_steps(ctx, host, record, &owners)?;
            failed = run_host_steps_best_effort(ctx, host, &steps);
        }
    }
    fail_if_any_step_failed(failed)
}

/// Removes netpipe's rules for a bridge that has lost its last attachment, and the bridge itself if
/// netpipe created it automatically. Returns the failed steps.
fn clean_up_unused_bridge(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let mut rules = firewall::list_own_bridge_accept_rules(Some(record.link.as_str()))?;
    if !rules.is_empty() && linux_bridge::has_attachment_ports(host, record.link.as_str())? {
        // The bridge still has ports of attachments that are recorded under another host name or in
        // another store, so keep its firewall rules.
        rules.clear();
    }

    let bridge_existed = links::find(host, &record.link)?.is_some();
    let steps = teardown::plan_unused_bridge_cleanup(record, rules);
    let failed = run_host_steps_best_effort(ctx, host, &steps);

    // Delete the bridge's record if the bridge was just removed. A bridge that is missing only
    // because of a reboot keeps its record and VLANs.
    if bridge_existed && !record.restoring {
        bridge_record::delete_if_auto_bridge_gone(ctx, &record.link)?;
    }
    Ok(failed)
}

/// Releases the DHCP leases while the link still exists. A failure must not block the detach,
/// because leases expire anyway. Only steps that failed through fault injection are returned.
pub fn release_dhcp_leases_best_effort(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
) -> FailedSteps {
    let TargetPresence::Here(resolved_target) = presence else {
        return FailedSteps::new();
    };
    let steps = plan_lease_release(ctx, record, kinds);
    if steps.is_empty() {
        return FailedSteps::new();
    }

    match run_steps_if_netns_unchanged(ctx, resolved_target, record, &steps) {
        Ok(failed) => downgrade_failures_to_warnings(ctx, resolved_target, "not done", failed),
        Err(error) => {
            ctx.warn(format!("no lease was released: {error}"));
            FailedSteps::new()
        }
    }
}

/// Runs `steps` in the target, unless its namespace is no longer the recorded one. Returns the
/// failed steps.
fn run_steps_if_netns_unchanged(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
    steps: &[Step],
) -> Result<FailedSteps> {
    let mut netlink = resolved_target.open_netlink()?;
    if !record.is_in_netns(ctx.boot_id()?, netlink.netns_cookie()) {
        return Ok(FailedSteps::new());
    }

    let target = Some((&resolved_target.netns, &mut netlink));
    let mut host = ctx.open_host_netlink()?;
    Ok(Executor::new(&mut host, target, &ctx.interrupt).run_steps_best_effort(steps))
}

/// Returns the steps that release DHCP leases. Returns no steps if the container is likely to
/// request the same leases again.
pub fn plan_lease_release(
    ctx: &Context,
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
) -> Vec<Step> {
    // Keep the leases under Podman: it disconnects a container at each stop, and the container
    // expects its address back at the next start.
    let network = ctx.origin.engine_network().map(|membership| &membership.name);
    let may_return = matches!(network, Some(EngineNetworkName::Podman(_)));
    // Also keep the leases that a recreated container inherited from its predecessor: the script
    // that calls `pipework` will request them again.
    let is_inherited = record
        .pipework_for
        .as_ref()
        .zip(record.container.as_ref())
        .is_some_and(|(original, current)| original != current);

    if record.restoring || may_return || is_inherited {
        return Vec::new();
    }
    lease::plan_lease_release_and_ip_removal(record, kinds)
}

/// Returns the steps that delete the host shim and the VLAN links that were created for an
/// attachment on a NIC.
fn shim_and_vlan_deletion_steps(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
    leaving: &[&AttachmentId],
) -> Result<Vec<Step>> {
    // If the parent is not the link that the user named, the parent is a VLAN link on that NIC.
    let may_have_created_links =
        *record.parent_link() != record.link || record.host_shim()?.is_some();
    let error_message = || "cannot list the host's links".to_owned();
    let parent = link::find(host, record.parent_link().as_str()).or_fail_with(error_message)?;
    let is_parent_a_vlan = parent.is_some_and(|link| link.vlan.is_some());
    if !may_have_created_links && !is_parent_a_vlan {
        return Ok(Vec::new());
    }

    let links = link::list(host).or_fail_with(error_message)?;
    let addresses = addr::list(host).or_fail_with(error_message)?;
    nic_side::plan_shim_and_vlan_cleanup(ctx, record, leaving, &links, &addresses)
}

/// Runs removal steps in Open vSwitch. If Open vSwitch is unreachable, only warns, so that the
/// detach is not blocked: `gc` later finds the leftovers by their owner mark.
fn run_ovs_removal(ctx: &Context, host: &mut NetlinkSocket, steps: &[Step]) -> FailedSteps {
    let mut failed = run_host_steps_best_effort(ctx, host, steps);
    let unreachable = failed.extract_if(.., |(_, error)| error.kind() == ErrorKind::Unreachable);
    for (step, error) in unreachable {
        ctx.warn(format!(
            "not done: `{}`: {error}; `netpipe gc` does it once Open vSwitch answers",
            step.to_shell_command(NsenterPrefix::NONE)
        ));
    }
    failed
}

pub(crate) fn engine_unreachable_error() -> Error {
    Error::unreachable("the container engine does not respond, and the link is in the target")
        .with_hint("repeat the command when the engine is up")
}

/// Returns whether the link may still exist after a failed removal. A failed lookup counts as yes,
/// to be safe.
fn link_exists_or_lookup_fails(
    host: &mut NetlinkSocket,
    link_netns: &mut LinkNetns,
    record: &AttachmentRecord,
) -> bool {
    let netlink = match link_netns {
        LinkNetns::Host => host,
        LinkNetns::Target(netlink) => netlink,
        LinkNetns::Old(old) => &mut old.netlink,
        LinkNetns::Gone => return false,
    };

    // For a moved NIC, also check the owner mark: the NIC may already be back on the host, and the
    // failure may have come from another step.
    let (_side, name, ..) = record.primary_link();
    let mark = record.owner_mark();
    match link::find(netlink, name.as_str()) {
        Ok(Some(link)) => record.kind != LinkKind::Phys || link.alias == Some(mark),
        Ok(None) => false,
        Err(_) => true,
    }
}
