//! Changes a container's interface from its old record to a new one, without recreating the
//! interface.
//!
//! The new record, `after`, is written first as `pending`, with the old record, `before`, in its
//! `replaces`. The old and the new addresses are reserved for as long as the interface may have
//! either. The record stays active, so other hosts keep using it. When the kernel matches,
//! `replaces` is dropped. If the link is not in its target, just the host's side is changed.
//!
//! A rollback is the same change with the two records swapped. After a crash, recovery finishes
//! whichever direction is recorded.

use std::collections::BTreeSet;

use super::resolv_conf;
use super::transaction::{self, AttachmentReservation};
use super::update_steps::{self, LinkUpdatePlan};
use crate::link::{displaced_config, nic};
use crate::{fabric_port, inspect, publish};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state;
use netpipe_context::undo::keep_or_roll_back_steps;
use netpipe_context::{Context, links};
use netpipe_exec::{Executor, dry_run, fault_injection};
use netpipe_host::bridge::mtu::recompute_and_set_kernel_bridge_mtu;
use netpipe_host::dns::bypass_guard;
use netpipe_lookup::ResolvedTarget;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::{NetnsSide, Step, port_security, update};
use netpipe_registry::ReservationOutcome;
use netpipe_registry::lifecycle::LifecyclePhase;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{LinkKind, Sysctl};
use netpipe_tenants::access::container_guard;
use netpipe_tenants::{ConvergeScope, converge, lookup, services};

/// Locks the target, edits its current record, and changes the link to match. Rolls back on
/// failure.
///
/// If the link does not exist, as in a stopped container, the settings apply when the link is
/// created. Returns `None` if the attachment no longer exists or is being detached.
///
/// The caller must not hold a link lock.
pub fn lock_and_update_attachment(
    ctx: &Context,
    owner: &AttachmentId,
    edit: impl FnOnce(&mut AttachmentRecord) -> Result<()>,
) -> Result<Option<AttachmentRecord>> {
    let Some(unlocked_record) = ctx.registry()?.attachment(owner)? else {
        return Ok(None);
    };
    let Some(locked) = target_state::query_and_lock_attachment(ctx, &unlocked_record)? else {
        return Ok(None);
    };

    let resolved_target = locked.target_state.into_resolved();
    // Start from a finished record. An interrupted update is finished here, but any other
    // interrupted command needs a repair first.
    let before = match locked.record.phase() {
        LifecyclePhase::Active => locked.record,
        LifecyclePhase::Updating => {
            resume_interrupted_update(ctx, resolved_target.as_deref(), &locked.record)?
        }
        LifecyclePhase::Leaving => return Ok(None),
        _ => {
            let AttachmentId { target, ifname, .. } = owner;
            let message = format!("a command for `{ifname}` of `{target}` was interrupted");
            return Err(Error::conflict(message).with_hint(format!(
                "first run: {}",
                command!("netpipe check", target, "--repair")
            )));
        }
    };

    let mut after = before.clone();
    edit(&mut after)?;
    update_attachment(ctx, resolved_target.as_deref(), &before, after)?.into_result().map(Some)
}

/// Changes an active attachment whose target is locked. `resolved_target` is `None` if the target
/// is not running. Returns the new record, or the conflict if a new address is in use.
pub fn update_attachment(
    ctx: &Context,
    resolved_target: Option<&ResolvedTarget>,
    before: &AttachmentRecord,
    mut after: AttachmentRecord,
) -> Result<ReservationOutcome<AttachmentRecord>> {
    if after == *before {
        return Ok(ReservationOutcome::Reserved(after));
    }

    after.saved = update::routes_and_sysctls_still_displaced(before, &after);
    let prepared = PreparedUpdate::new(ctx, resolved_target, before, &after)?;
    add_overwritten_settings_to_record(&mut after, &prepared.plan);

    ctx.interrupt.fail_if_interrupted()?;
    let name_claims = crate::name_claims::claim_names(ctx, [(&after, Some(before))])?;
    let created_services = services::allocate::ensure_backend_services(ctx, &mut after)
        .inspect_err(|_| name_claims.roll_back(ctx))?;
    let pending = AttachmentRecord { replaces: Some(Box::new(before.clone())), ..after };
    let result = reserve_and_apply_update(ctx, resolved_target, prepared, before, &pending);
    if !matches!(result, Ok(ReservationOutcome::Reserved(_))) {
        created_services.remove_if_unused(ctx);
        name_claims.roll_back(ctx);
    }
    result
}

/// Adds to `record.saved` the sysctl values and the other links' routes that the plan will overwrite,
/// so that a detach can restore them.
fn add_overwritten_settings_to_record(record: &mut AttachmentRecord, plan: &LinkUpdatePlan) {
    let steps = [&plan.steps[..], &plan.optional_steps].concat();
    let mut displaced = displaced_config::collect_settings_overwritten_by_steps(record, &steps);
    // The link's own routes go away with it, and a route that the plan deletes and adds again is
    // still there, so neither needs restoring.
    displaced.routes.retain(|route| {
        let is_also_added = steps.contains(&Step::AddRoute(route.clone()));
        route.dev != record.owner.ifname && !is_also_added
    });
    // Save a sysctl only if the new record requires a value for it.
    displaced.sysctls.retain(|sysctl| record.required_sysctl_value(&sysctl.key).is_some());
    record.saved = displaced_config::merge_saved_netns_settings(&record.saved, displaced);
}

/// Writes `pending` with its new addresses, and applies it. Changes back to `before` on failure.
fn reserve_and_apply_update(
    ctx: &Context,
    resolved_target: Option<&ResolvedTarget>,
    prepared: PreparedUpdate<'_>,
    before: &AttachmentRecord,
    pending: &AttachmentRecord,
) -> Result<ReservationOutcome<AttachmentRecord>> {
    // Write the record and reserve its new addresses in one go. The published ports stay locked
    // until that is done.
    let new_ips = AttachmentReservation::new(pending, Some(before)).new_ips;
    let ports_lock = publish::lock_and_check_ports(ctx, pending, Some(before))?;
    if let ReservationOutcome::AddressInUse(conflict) =
        ctx.registry()?.reserve_attachment(pending, Some(before), &new_ips)?
    {
        return Ok(ReservationOutcome::AddressInUse(conflict));
    }
    drop(ports_lock);

    let apply = || {
        fault_injection::inject_if_due("the reservation")?;
        // New addresses and settings came from the network as it was, and another process may have
        // changed it since.
        if !new_ips.is_empty()
            || transaction::has_newly_inherited_network_settings(pending, Some(before))
        {
            transaction::check_network_unchanged(ctx, pending, Some(before))?;
        }
        prepared.apply_update_and_activate_record(ctx, before, pending)
    };
    // The record is written now, so any failure must be undone.
    apply().map(ReservationOutcome::Reserved).map_err(|error| {
        match undo_update(ctx, resolved_target, before, pending) {
            Ok(_) => error.with_hint("the attachment has not changed"),
            Err(rollback_error) => error.with_hint(format!(
                "the change could not be undone ({rollback_error}); run: {}",
                command!("netpipe check", before.owner.target, "--repair")
            )),
        }
    })
}

/// Finishes an interrupted update, or rolls it back if finishing fails. The caller holds the
/// target's lock.
pub(super) fn resume_interrupted_update(
    ctx: &Context,
    resolved_target: Option<&ResolvedTarget>,
    pending: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let Some(before) = &pending.replaces else {
        return Ok(pending.clone());
    };

    let resume = || {
        let mut prepared = PreparedUpdate::new(ctx, resolved_target, before, pending)?;
        // The killed process may have left the sysctl `promote_secondaries` enabled while it was
        // changing addresses, so reset that sysctl.
        if before.addresses != pending.addresses {
            prepared.plan.steps.extend(prepared.promote_secondaries_reset_step(pending));
        }
        prepared.apply_update_and_activate_record(ctx, before, pending)
    };

    let error = match resume() {
        Ok(record) => return Ok(record),
        Err(error) => error,
    };
    // Leave the update for a later attempt if the failure is temporary.
    if matches!(error.kind(), ErrorKind::Interrupted(_) | ErrorKind::Unreachable) {
        return Err(error);
    }

    let restored = undo_update(ctx, resolved_target, before, pending)?;
    ctx.warn(format!("an interrupted change of {} was undone: {error}", pending.owner));
    Ok(restored)
}

/// Rolls an update back by running the update from `pending` to `before`. Returns the restored
/// record.
fn undo_update(
    ctx: &Context,
    resolved_target: Option<&ResolvedTarget>,
    before: &AttachmentRecord,
    pending: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    // The failure may have been a Ctrl-C, which must not stop the rollback as well.
    let ctx = &ctx.to_uninterruptible();
    // Swap the roles: the failed record becomes the old one, and `before` the new one.
    let failed = pending.to_active();
    let mut reverting = before.clone();
    reverting.replaces = Some(Box::new(failed.clone()));

    ctx.registry()?.update_attachment(pending, &reverting)?;
    PreparedUpdate::new(ctx, resolved_target, &failed, &reverting)?
        .apply_update_and_activate_record(ctx, &failed, &reverting)
}

struct PreparedUpdate<'p> {
    /// The open target, or `None` if the link is not in the target.
    open_target: Option<OpenTarget<'p>>,
    plan: LinkUpdatePlan,
}

impl<'p> PreparedUpdate<'p> {
    fn new(
        ctx: &Context,
        resolved_target: Option<&'p ResolvedTarget>,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
    ) -> Result<Self> {
        if let Some(resolved_target) = resolved_target {
            let open_target = OpenTarget::open(ctx, resolved_target, |netns_state| {
                update_steps::list_needed_sysctl_keys(before, after, netns_state)
            })?;
            if is_link_in_target(ctx, &open_target, before)? {
                return Self::plan_in_target(ctx, open_target, before, after);
            }
        }
        Self::plan_on_host_only(ctx, before, after)
    }

    fn plan_in_target(
        ctx: &Context,
        mut open_target: OpenTarget<'p>,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
    ) -> Result<Self> {
        let attach_point = match after.kind {
            LinkKind::Routed | LinkKind::Ovs => {
                nic::resolve_recorded_attach_point(ctx, &mut open_target.host_netlink, after)?
            }
            _ => AttachPoint::Nothing,
        };
        let plan = update_steps::plan_in_place_link_update(
            ctx,
            &mut open_target,
            &attach_point,
            before,
            after,
        )?;
        Ok(Self { open_target: Some(open_target), plan })
    }

    /// Plans the update of a link that is not in its target. Its host end may still exist: while an
    /// engine is about to move the link, or if the container has renamed the link.
    fn plan_on_host_only(
        ctx: &Context,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
    ) -> Result<Self> {
        let before_tables = if has_lost_host_end(ctx, after)? {
            Vec::from_iter(port_security::plan_deleting_port_security_table(before))
        } else {
            update::plan_host_side_attachment_update(Some(before), after)?
        };
        let plan = LinkUpdatePlan { before_tables, ..LinkUpdatePlan::default() };
        Ok(Self { open_target: None, plan })
    }

    /// Returns the step that resets `promote_secondaries` to its default, if an interrupted update
    /// left it enabled.
    ///
    /// An update enables it while deleting an IPv4 address, so that the subnet's other addresses
    /// stay.
    fn promote_secondaries_reset_step(&self, record: &AttachmentRecord) -> Option<Step> {
        let sysctls = &self.open_target.as_ref()?.netns_state.sysctls;
        let key = update::promote_secondaries_sysctl_key(record.owner.ifname.as_str());
        let default_value = sysctls.get(&update::promote_secondaries_sysctl_key("default"))?;
        let current_value = sysctls.get(&key)?;

        let was_left_enabled =
            current_value != default_value && record.required_sysctl_value(&key).is_none();
        was_left_enabled.then(|| {
            Step::build_set_sysctl_step(
                NetnsSide::Target,
                Sysctl::new(key, default_value.clone()),
                current_value,
            )
        })
    }

    /// Changes the host and the link from `before` to `pending`, and returns the activated record.
    fn apply_update_and_activate_record(
        mut self,
        ctx: &Context,
        before: &AttachmentRecord,
        pending: &AttachmentRecord,
    ) -> Result<AttachmentRecord> {
        // The executor does not roll these steps back. If the update fails, the plan of the reverse
        // update undoes them.
        let no_target = None;
        Executor::new(&mut ctx.open_host_netlink()?, no_target, &ctx.interrupt)
            .run_steps(&self.plan.before_tables)?;
        services::allocate::recreate_services_if_removed(ctx, pending)?;
        fabric_port::update_port_claims(ctx, before, pending)?;

        if let Some(open_target) = &mut self.open_target {
            update_router_and_dns(ctx, before, pending)?;
            change_link_in_target(ctx, open_target, &self.plan, pending)?;
        } else {
            converge(ctx, ConvergeScope::Attachments(&[pending]))?;
        }

        if before.mtu != pending.mtu && pending.kind == LinkKind::Bridge {
            recompute_and_set_kernel_bridge_mtu(ctx, &pending.link)?;
        }
        delete_flows_of_freed_ips(ctx, before, pending)?;
        resolv_conf::update_nameserver_to_new_gateway(ctx, before, pending);

        self.activate(ctx, before, pending)
    }

    /// Stores the changes to the target's other records, and activates `pending`.
    fn activate(
        &self,
        ctx: &Context,
        before: &AttachmentRecord,
        pending: &AttachmentRecord,
    ) -> Result<AttachmentRecord> {
        let registry = ctx.registry()?;
        for (other, updated) in &self.plan.sibling_updates {
            registry.update_attachment(other, updated)?;
        }
        let active = registry.activate_attachment(pending)?;

        // With its new addresses, the container may no longer reach netpipe's DNS server.
        if self.open_target.is_some() && before.addresses != active.addresses {
            resolv_conf::remove_netpipe_dns_if_unreachable(ctx, before);
        }
        Ok(active)
    }
}

/// Runs the plan's main steps. A failure of its optional steps only causes a warning.
fn change_link_in_target(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    plan: &LinkUpdatePlan,
    pending: &AttachmentRecord,
) -> Result<()> {
    let netns = &open_target.resolved_target.netns;
    container_guard::sync_container_filter_table(ctx, &[(pending, None)], netns)?;

    let mut executor = open_target.executor(ctx);
    let outcome = executor.run_steps(&plan.steps);
    let leave_record_to_caller = || Ok(());
    keep_or_roll_back_steps(executor, outcome, leave_record_to_caller)?;

    let failed = open_target.executor(ctx).run_steps_best_effort(&plan.optional_steps);
    if let Some((_step, error)) = failed.first() {
        update_steps::warn_settings_need_container_restart(ctx, pending, error);
    }
    converge(ctx, ConvergeScope::Linked(&[pending]))?;
    Ok(())
}

fn has_lost_host_end(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    // A kind of link that has no host end cannot lose one.
    let Ok((name, mac)) = record.host_end() else {
        return Ok(false);
    };
    let Some(port) = links::find(&mut ctx.open_host_netlink()?, name)? else {
        return Ok(true);
    };
    // A link with the host end's name exists. It belongs to another program, unless its MAC or its
    // owner mark matches the record.
    Ok(!port.matches_mac_or_owner_mark(Some(mac), Some(&record.owner_mark())))
}

/// Returns whether the record's link is in the target's current namespace. The link is also found
/// if a container with `NET_ADMIN` has renamed it.
pub(crate) fn is_link_in_target(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<bool> {
    if !record.is_in_netns(ctx.boot_id()?, open_target.netns_state.cookie) {
        return Ok(false);
    }

    let link = open_target.netns_state.link(&record.owner.ifname);
    if link.is_some_and(|link| inspect::is_attachment_link(record, link)) {
        return Ok(true);
    }

    // The link is not there under its name. Search further only in a container that may have
    // renamed it.
    if !inspect::self_managed::is_target_self_managed(ctx, open_target, record)? {
        return Ok(false);
    }
    let mut host = ctx.open_host_netlink()?;
    let renamed_link =
        inspect::find_link_ignoring_name(record, &mut host, &open_target.netns_state)?;
    Ok(renamed_link.is_some())
}

/// Applies the access lists, DNS names, services and published ports of a link that is in its target.
fn update_router_and_dns(
    ctx: &Context,
    before: &AttachmentRecord,
    pending: &AttachmentRecord,
) -> Result<()> {
    // Prepare the router as for a new attachment, because the link changes only afterwards.
    let update_router = || converge(ctx, ConvergeScope::NewAttachments(&[pending])).map(drop);

    // The DNS server applies a container's outbound list to the queries from its addresses.
    let is_tenant_container = pending.tenant.is_some() && !pending.is_host_target();
    let affects_dns = before.tenant != pending.tenant
        || before.outbound != pending.outbound
        || before.addresses != pending.addresses;
    if is_tenant_container && affects_dns {
        return bypass_guard::apply_attachment_acl_and_dns_block(ctx, pending, update_router);
    }
    update_router()
}

/// Deletes the tenant router's conntrack entries of the freed addresses, so that their next owner
/// does not receive replies to this container's connections.
fn delete_flows_of_freed_ips(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    let freed = update::find_freed_addresses(before, after);
    let freed = BTreeSet::from_iter(freed.iter().map(|address| address.ip()));
    if let Some(tenant) = &before.tenant
        && !freed.is_empty()
        && !dry_run::is_enabled()
        && let Some(router) = lookup::open_router_netns(ctx, tenant)?
    {
        let deletion = router
            .run_inside(|| netpipe_exec::access_lists::delete_conntrack_flows_of_ips(&freed))?;
        deletion?;
    }
    Ok(())
}
