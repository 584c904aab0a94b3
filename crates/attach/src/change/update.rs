//! Changes an attachment in place, from its old record to a new one.
//!
//! The new record is written first, with the old one in `replaces`, so that both hold their addresses. It stays
//! active, and other hosts go on using it. An undo is the same change in the other direction. After a crash, the
//! recorded direction is finished.

use std::collections::BTreeSet;

use super::resolv_conf;
use super::transaction::{self, PendingRecordAndNewIps};
use super::update_steps::{self, LinkUpdatePlan};
use crate::link::{displaced_config, nic};
use crate::{fabric_port, inspect, publish};
use netpipe_base::{Error, ErrorKind, Result};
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
use netpipe_registry::AddressConflict;
use netpipe_registry::lifecycle::LifecyclePhase;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{LinkKind, Sysctl};
use netpipe_tenants::{ConvergeScope, converge, lookup, services};

/// Locks the target, edits its current record, and changes the link to match: all or nothing. If the link does not
/// exist, as in a stopped container, it gets the settings when it is created. Returns none if the attachment is gone.
///
/// The caller holds no lock of a link.
pub fn lock_and_update_attachment(
    ctx: &Context,
    owner: &AttachmentId,
    edit: impl FnOnce(&mut AttachmentRecord) -> Result<()>,
) -> Result<Option<AttachmentRecord>> {
    let Some(seen) = ctx.registry()?.attachment(owner)? else {
        return Ok(None);
    };
    let Some(locked) = target_state::query_and_lock_attachment(ctx, &seen)? else {
        return Ok(None);
    };
    let place = locked.target_state.into_resolved();
    let before = match locked.record.phase() {
        LifecyclePhase::Active => locked.record,
        LifecyclePhase::Updating => {
            resume_interrupted_update(ctx, place.as_deref(), &locked.record)?
        }
        LifecyclePhase::Leaving => return Ok(None),
        _ => {
            let AttachmentId { target, ifname, .. } = owner;
            let why = format!("a command for `{ifname}` of `{target}` was interrupted");
            return Err(Error::conflict(why)
                .with_hint(format!("first run: netpipe check {target} --repair")));
        }
    };

    let mut after = before.clone();
    edit(&mut after)?;
    Ok(Some(update_attachment(
        ctx,
        place.as_deref(),
        &before,
        after,
    )??))
}

/// Changes an active attachment whose target is locked. Returns the new record, or the address that is taken.
pub fn update_attachment(
    ctx: &Context,
    place: Option<&ResolvedTarget>,
    before: &AttachmentRecord,
    mut after: AttachmentRecord,
) -> Result<Result<AttachmentRecord, AddressConflict>> {
    if after == *before {
        return Ok(Ok(after));
    }
    after.saved = update::routes_and_sysctls_still_displaced(before, &after);
    let prepared = PreparedUpdate::plan(ctx, place, before, &after)?;
    let steps = [&prepared.plan.steps[..], &prepared.plan.optional_steps].concat();
    let mut displaced = displaced_config::collect_from_steps(&after, &steps);
    displaced.routes.retain(|it| {
        let is_also_added = steps.contains(&Step::AddRoute(it.clone()));
        it.dev != after.owner.ifname && !is_also_added
    });
    displaced
        .sysctls
        .retain(|it| after.required_sysctl_value(&it.key).is_some());
    after.saved = displaced_config::merge_saved_routes_and_sysctls(&after.saved, displaced);

    ctx.interrupt.fail_if_interrupted()?;
    let claimed = services::allocate::ensure_backend_services(ctx, &mut after)?;
    after.replaces = Some(Box::new(before.clone()));
    let result = reserve_and_apply_update(ctx, place, prepared, before, &after);
    if !matches!(result, Ok(Ok(_))) {
        claimed.remove_if_unused(ctx);
    }
    result
}

fn reserve_and_apply_update(
    ctx: &Context,
    place: Option<&ResolvedTarget>,
    prepared: PreparedUpdate<'_>,
    before: &AttachmentRecord,
    pending: &AttachmentRecord,
) -> Result<Result<AttachmentRecord, AddressConflict>> {
    let fresh = PendingRecordAndNewIps::new(pending, Some(before)).fresh;
    let ports_lock = publish::lock_and_check_ports(ctx, pending, Some(before))?;
    if let Err(taken) = ctx
        .registry()?
        .reserve_attachment(pending, Some(before), &fresh)?
    {
        return Ok(Err(taken));
    }
    drop(ports_lock);

    let run = || {
        fault_injection::inject_if_due("the reservation")?;
        if !fresh.is_empty() {
            transaction::check_network_unchanged(ctx, pending)?;
        }
        prepared.apply_and_activate(ctx, before, pending)
    };
    run()
        .map(Ok)
        .map_err(|error| match undo_update(ctx, place, before, pending) {
            Ok(_) => error.with_hint("the attachment has not changed"),
            Err(why) => error.with_hint(format!(
                "the change could not be undone ({why}); run: netpipe check {} --repair",
                before.owner.target
            )),
        })
}

/// Finishes an interrupted change, or undoes it if it fails. The caller holds the target's lock.
pub(super) fn resume_interrupted_update(
    ctx: &Context,
    place: Option<&ResolvedTarget>,
    pending: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let Some(before) = &pending.replaces else {
        return Ok(pending.clone());
    };
    let resume = || {
        let mut prepared = PreparedUpdate::plan(ctx, place, before, pending)?;
        if before.addresses != pending.addresses {
            prepared
                .plan
                .steps
                .extend(prepared.promote_secondaries_reset_step(pending));
        }
        prepared.apply_and_activate(ctx, before, pending)
    };
    match resume() {
        Err(error)
            if !matches!(
                error.kind(),
                ErrorKind::Interrupted(_) | ErrorKind::Unreachable
            ) =>
        {
            let restored = undo_update(ctx, place, before, pending)?;
            ctx.warn(format!(
                "an interrupted change of {} was undone: {error}",
                pending.owner
            ));
            Ok(restored)
        }
        result => result,
    }
}

fn undo_update(
    ctx: &Context,
    place: Option<&ResolvedTarget>,
    before: &AttachmentRecord,
    pending: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let ctx = &ctx.to_uninterruptible();
    let failed = pending.to_active();
    let mut returning = before.clone();
    returning.replaces = Some(Box::new(failed.clone()));

    ctx.registry()?.update_attachment(pending, &returning)?;
    PreparedUpdate::plan(ctx, place, &failed, &returning)?
        .apply_and_activate(ctx, &failed, &returning)
}

struct PreparedUpdate<'p> {
    /// None if the link is not in the target.
    site: Option<OpenTarget<'p>>,
    plan: LinkUpdatePlan,
}

impl<'p> PreparedUpdate<'p> {
    fn plan(
        ctx: &Context,
        place: Option<&'p ResolvedTarget>,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
    ) -> Result<Self> {
        if let Some(place) = place {
            let mut site = OpenTarget::open(ctx, place, |inside| {
                update_steps::list_needed_sysctl_keys(before, after, inside)
            })?;
            if is_link_in_target(ctx, &site, before)? {
                let attach_point = match after.kind {
                    LinkKind::Routed | LinkKind::Ovs => {
                        nic::resolve_recorded_attach_point(ctx, &mut site.host, after)?
                    }
                    _ => AttachPoint::Nothing,
                };
                let plan = update_steps::plan_in_place_link_update(
                    ctx,
                    &mut site,
                    &attach_point,
                    before,
                    after,
                )?;
                return Ok(Self {
                    site: Some(site),
                    plan,
                });
            }
        }

        // The host's end exists while an engine is about to move the link, or if the container has renamed it.
        let has_lost_port = match after.host_end() {
            Ok((name, mac)) => {
                !links::find(&mut ctx.open_host_netlink()?, name)?.is_some_and(|port| {
                    port.matches_mac_or_owner_mark(Some(mac), Some(&after.owner_mark()))
                })
            }
            Err(_) => false,
        };
        let before_tables = if has_lost_port {
            Vec::from_iter(port_security::delete_nft_table_step(before))
        } else {
            update::host_side_update_steps(Some(before), after)?
        };
        let plan = LinkUpdatePlan {
            before_tables,
            ..LinkUpdatePlan::default()
        };
        Ok(Self { site: None, plan })
    }

    /// An interrupted change may have left this sysctl on.
    fn promote_secondaries_reset_step(&self, record: &AttachmentRecord) -> Option<Step> {
        let sysctls = &self.site.as_ref()?.inside.sysctls;
        let key = update::promote_secondaries_sysctl_key(record.owner.ifname.as_str());
        let default = sysctls.get(&update::promote_secondaries_sysctl_key("default"))?;
        let current = sysctls.get(&key)?;

        let is_left = current != default && record.required_sysctl_value(&key).is_none();
        is_left.then(|| {
            Step::new_set_sysctl(
                NetnsSide::Target,
                Sysctl::new(key, default.clone()),
                current,
            )
        })
    }

    fn apply_and_activate(
        mut self,
        ctx: &Context,
        before: &AttachmentRecord,
        pending: &AttachmentRecord,
    ) -> Result<AttachmentRecord> {
        // The plan for the other direction undoes these.
        Executor::new(&mut ctx.open_host_netlink()?, None, &ctx.interrupt)
            .run_steps(&self.plan.before_tables)?;
        update_lists_services_and_ports(ctx, before, pending, self.site.is_some())?;

        if let Some(site) = &mut self.site {
            let mut executor = site.executor(ctx);
            let outcome = executor.run_steps(&self.plan.steps);
            keep_or_roll_back_steps(executor, outcome, || Ok(()))?;
            let failed = site
                .executor(ctx)
                .run_steps_best_effort(&self.plan.optional_steps);
            if let Some((_, error)) = failed.first() {
                update_steps::warn_settings_need_container_restart(ctx, pending, error);
            }
            converge(ctx, ConvergeScope::Linked(&[pending]))?;
        }
        if before.mtu != pending.mtu && pending.kind == LinkKind::Bridge {
            recompute_and_set_kernel_bridge_mtu(ctx, &pending.link)?;
        }
        delete_flows_of_freed_ips(ctx, before, pending)?;
        resolv_conf::update_nameserver_to_new_gateway(ctx, before, pending);

        let registry = ctx.registry()?;
        for (other, heir) in &self.plan.heirs {
            registry.update_attachment(other, heir)?;
        }
        let active = registry.activate_attachment(pending)?;
        if self.site.is_some() && before.addresses != active.addresses {
            resolv_conf::remove_netpipe_dns_if_unreachable(ctx, before);
        }
        Ok(active)
    }
}

/// Whether the record's link is in the target's current namespace. A container with `NET_ADMIN` may have renamed it.
pub(crate) fn is_link_in_target(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<bool> {
    if !record.is_in_netns(ctx.boot_id()?, open_target.inside.cookie) {
        return Ok(false);
    }
    let link = open_target.inside.link(&record.owner.ifname);
    if link.is_some_and(|link| inspect::is_attachment_link(record, link)) {
        return Ok(true);
    }
    Ok(
        inspect::self_managed::is_target_self_managed(ctx, open_target, record)?
            && inspect::find_link_ignoring_name(
                record,
                &mut ctx.open_host_netlink()?,
                &open_target.inside,
            )?
            .is_some(),
    )
}

/// Updates the access lists, names, services and published ports.
fn update_lists_services_and_ports(
    ctx: &Context,
    before: &AttachmentRecord,
    pending: &AttachmentRecord,
    has_link: bool,
) -> Result<()> {
    services::allocate::recreate_services_if_removed(ctx, pending)?;
    fabric_port::update_port_claims(ctx, before, pending)?;
    if !has_link {
        return converge(ctx, ConvergeScope::Attachments(&[pending])).map(drop);
    }

    let update_router = || converge(ctx, ConvergeScope::NewAttachments(&[pending])).map(drop);
    let is_same_client =
        before.outbound == pending.outbound && before.addresses == pending.addresses;
    if is_same_client || pending.tenant.is_none() || pending.is_host_target() {
        return update_router();
    }
    bypass_guard::apply_attachment_acl_and_dns_block(ctx, pending, update_router)
}

/// The next holder of a freed address must not get the answers to this container's connections.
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
        router
            .run_inside(|| netpipe_exec::access_lists::delete_conntrack_flows_of_ips(&freed))??;
    }
    Ok(())
}
