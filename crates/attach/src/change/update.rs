//! Changes an attachment in place, from its old record to a new one.
//!
//! The new record is written first, with the old one in `replaces`, so that both hold their addresses. It stays
//! active, and other hosts go on using it. An undo is the same change in the other direction. After a crash, the
//! recorded direction is finished.

use std::collections::BTreeSet;

use super::resolver;
use super::transaction::{self, Reservation};
use super::update_steps::{self, LinkUpdate};
use crate::link::{displaced, nic};
use crate::{fabric_port, inspect, publish};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::targets::site::Site;
use netpipe_context::targets::target_state;
use netpipe_context::undo::commit_or_undo;
use netpipe_context::{Context, links};
use netpipe_exec::{Executor, fault, pretend};
use netpipe_host::bridge::mtu::resize_bridge;
use netpipe_host::dns::guard;
use netpipe_plan::{Side, Step, port_security, update};
use netpipe_registry::Taken;
use netpipe_registry::lifecycle::Phase;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_resolve::Place;
use netpipe_resolve::host::AttachPoint;
use netpipe_spec::{LinkKind, Sysctl};
use netpipe_tenants::{Scope, converge, lookup, services};

/// Locks the target, edits its current record, and changes the link to match: all or nothing. If the link does not
/// exist, as in a stopped container, it gets the settings when it is created. Returns none if the attachment is gone.
///
/// The caller holds no lock of a link.
pub fn edit_attachment(
    ctx: &Context,
    owner: &Owner,
    edit: impl FnOnce(&mut AttachmentRecord) -> Result<()>,
) -> Result<Option<AttachmentRecord>> {
    let Some(seen) = ctx.registry()?.attachment(owner)? else {
        return Ok(None);
    };
    let Some(locked) = target_state::locked(ctx, &seen)? else {
        return Ok(None);
    };
    let place = locked.target_state.place();
    let before = match locked.record.phase() {
        Phase::Active => locked.record,
        Phase::Updating => resume_update(ctx, place.as_deref(), &locked.record)?,
        Phase::Leaving => return Ok(None),
        _ => {
            let Owner { target, ifname, .. } = owner;
            let why = format!("a command for `{ifname}` of `{target}` was interrupted");
            return Err(
                Error::conflict(why).hint(format!("first run: netpipe check {target} --repair"))
            );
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
    place: Option<&Place>,
    before: &AttachmentRecord,
    mut after: AttachmentRecord,
) -> Result<Result<AttachmentRecord, Taken>> {
    if after == *before {
        return Ok(Ok(after));
    }
    after.saved = update::keep_displaced(before, &after);
    let prepared = PreparedUpdate::plan(ctx, place, before, &after)?;
    let steps = [&prepared.plan.steps[..], &prepared.plan.optional_steps].concat();
    let mut displaced = displaced::by_steps(&after, &steps);
    displaced.routes.retain(|it| {
        let is_also_added = steps.contains(&Step::AddRoute(it.clone()));
        it.dev != after.owner.ifname && !is_also_added
    });
    displaced
        .sysctls
        .retain(|it| after.needs(&it.key).is_some());
    after.saved = displaced::both(&after.saved, displaced);

    ctx.interrupt.check()?;
    let claimed = services::admit::claim(ctx, &mut after)?;
    after.replaces = Some(Box::new(before.clone()));
    let result = reserve_and_run(ctx, place, prepared, before, &after);
    if !matches!(result, Ok(Ok(_))) {
        claimed.undo(ctx);
    }
    result
}

fn reserve_and_run(
    ctx: &Context,
    place: Option<&Place>,
    prepared: PreparedUpdate<'_>,
    before: &AttachmentRecord,
    pending: &AttachmentRecord,
) -> Result<Result<AttachmentRecord, Taken>> {
    let fresh = Reservation::new(pending, Some(before)).fresh;
    let ports_lock = publish::admit(ctx, pending, Some(before))?;
    if let Err(taken) = ctx.registry()?.reserve(pending, Some(before), &fresh)? {
        return Ok(Err(taken));
    }
    drop(ports_lock);

    let run = || {
        fault::point("the reservation")?;
        if !fresh.is_empty() {
            transaction::confirm_network(ctx, pending)?;
        }
        prepared.run(ctx, before, pending)
    };
    run()
        .map(Ok)
        .map_err(|error| match undo_update(ctx, place, before, pending) {
            Ok(_) => error.hint("the attachment has not changed"),
            Err(why) => error.hint(format!(
                "the change could not be undone ({why}); run: netpipe check {} --repair",
                before.owner.target
            )),
        })
}

/// Finishes an interrupted change, or undoes it if it fails. The caller holds the target's lock.
pub(super) fn resume_update(
    ctx: &Context,
    place: Option<&Place>,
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
                .extend(prepared.reset_promotion(pending));
        }
        prepared.run(ctx, before, pending)
    };
    match resume() {
        Err(error) if !matches!(error.kind(), Kind::Interrupted(_) | Kind::Unreachable) => {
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
    place: Option<&Place>,
    before: &AttachmentRecord,
    pending: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let ctx = &ctx.uninterruptible();
    let failed = pending.activated();
    let mut returning = before.clone();
    returning.replaces = Some(Box::new(failed.clone()));

    ctx.registry()?.update(pending, &returning)?;
    PreparedUpdate::plan(ctx, place, &failed, &returning)?.run(ctx, &failed, &returning)
}

struct PreparedUpdate<'p> {
    /// None if the link is not in the target.
    site: Option<Site<'p>>,
    plan: LinkUpdate,
}

impl<'p> PreparedUpdate<'p> {
    fn plan(
        ctx: &Context,
        place: Option<&'p Place>,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
    ) -> Result<Self> {
        if let Some(place) = place {
            let mut site = Site::open(ctx, place, |inside| {
                update_steps::list_sysctls(before, after, inside)
            })?;
            if has_link(ctx, &site, before)? {
                let attach_point = match after.kind {
                    LinkKind::Routed | LinkKind::Ovs => {
                        nic::attach_point_of_record(ctx, &mut site.host, after)?
                    }
                    _ => AttachPoint::Nothing,
                };
                let plan = update_steps::plan_update(ctx, &mut site, &attach_point, before, after)?;
                return Ok(Self {
                    site: Some(site),
                    plan,
                });
            }
        }

        // The host's end exists while an engine is about to move the link, or if the container has renamed it.
        let has_lost_port = match after.host_end() {
            Ok((name, mac)) => !links::find(&mut ctx.host_netlink()?, name)?
                .is_some_and(|port| port.is_proven(Some(mac), Some(&after.mark()))),
            Err(_) => false,
        };
        let before_tables = if has_lost_port {
            Vec::from_iter(port_security::forget(before))
        } else {
            update::plan_host_side(Some(before), after)?
        };
        let plan = LinkUpdate {
            before_tables,
            ..LinkUpdate::default()
        };
        Ok(Self { site: None, plan })
    }

    /// An interrupted change may have left this sysctl on.
    fn reset_promotion(&self, record: &AttachmentRecord) -> Option<Step> {
        let sysctls = &self.site.as_ref()?.inside.sysctls;
        let key = update::format_promotion_key(record.owner.ifname.as_str());
        let default = sysctls.get(&update::format_promotion_key("default"))?;
        let current = sysctls.get(&key)?;

        let is_left = current != default && record.needs(&key).is_none();
        is_left.then(|| Step::set(Side::Target, Sysctl::new(key, default.clone()), current))
    }

    fn run(
        mut self,
        ctx: &Context,
        before: &AttachmentRecord,
        pending: &AttachmentRecord,
    ) -> Result<AttachmentRecord> {
        // The plan for the other direction undoes these.
        Executor::new(&mut ctx.host_netlink()?, None, &ctx.interrupt)
            .run(&self.plan.before_tables)?;
        update_tables(ctx, before, pending, self.site.is_some())?;

        if let Some(site) = &mut self.site {
            let mut executor = site.executor(ctx);
            let outcome = executor.run(&self.plan.steps);
            commit_or_undo(executor, outcome, || Ok(()))?;
            let failed = site.executor(ctx).run_all(&self.plan.optional_steps);
            if let Some((_, error)) = failed.first() {
                update_steps::warn_of_skipped_inside(ctx, pending, error);
            }
            converge(ctx, Scope::Linked(&[pending]))?;
        }
        if before.mtu != pending.mtu && pending.kind == LinkKind::Bridge {
            resize_bridge(ctx, &pending.link)?;
        }
        forget_connections(ctx, before, pending)?;
        resolver::follow_gateway(ctx, before, pending);

        let registry = ctx.registry()?;
        for (other, heir) in &self.plan.heirs {
            registry.update(other, heir)?;
        }
        let active = registry.activate(pending)?;
        if self.site.is_some() && before.addresses != active.addresses {
            resolver::forget(ctx, before);
        }
        Ok(active)
    }
}

/// Whether the record's link is in the target's current namespace. A container with `NET_ADMIN` may have renamed it.
pub(crate) fn has_link(ctx: &Context, site: &Site<'_>, record: &AttachmentRecord) -> Result<bool> {
    if !record.is_of(ctx.boot_id()?, site.inside.cookie) {
        return Ok(false);
    }
    let link = site.inside.link(&record.owner.ifname);
    if link.is_some_and(|link| inspect::is_its(record, link)) {
        return Ok(true);
    }
    Ok(
        inspect::self_managed::is_site_self_managed(ctx, site, record)?
            && inspect::find_moved_link(record, &mut ctx.host_netlink()?, &site.inside)?.is_some(),
    )
}

/// Updates the access lists, names, services and published ports.
fn update_tables(
    ctx: &Context,
    before: &AttachmentRecord,
    pending: &AttachmentRecord,
    has_link: bool,
) -> Result<()> {
    services::admit::confirm(ctx, pending)?;
    fabric_port::follow(ctx, before, pending)?;
    if !has_link {
        return converge(ctx, Scope::Attachments(&[pending])).map(drop);
    }

    let update_router = || converge(ctx, Scope::NewAttachments(&[pending])).map(drop);
    let is_same_client =
        before.outbound == pending.outbound && before.addresses == pending.addresses;
    if is_same_client || pending.tenant.is_none() || pending.is_host() {
        return update_router();
    }
    guard::change(ctx, pending, update_router)
}

/// The next holder of a freed address must not get the answers to this container's connections.
fn forget_connections(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    let freed = update::find_freed_addresses(before, after);
    let freed = BTreeSet::from_iter(freed.iter().map(|address| address.ip()));
    if let Some(tenant) = &before.tenant
        && !freed.is_empty()
        && !pretend::is_on()
        && let Some(router) = lookup::open_router(ctx, tenant)?
    {
        router.run(|| netpipe_exec::access::forget(&freed))??;
    }
    Ok(())
}
