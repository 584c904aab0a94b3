//! Makes an attachment exactly as requested: in place if possible, and otherwise with a new link.

use std::slice::from_ref;
use std::time::Duration;

use super::compare::{counterpart, difference};
use super::draft::{Common, Draft, Planned};
use super::omitted::{can_keep_link, describe_surplus};
use super::open::open;
use super::{Change, Outcome, fresh, in_target, preview, replace, until_free, with_holder};
use crate::change::{remove, repair, update};
use crate::link::{update_steps, veth};
use crate::multihomed;
use netpipe_base::{Kind, Result};
use netpipe_context::locks::Links;
use netpipe_context::messages::commands;
use netpipe_context::targets::site::Site;
use netpipe_context::{Context, Origin};
use netpipe_host::bridge::mtu::refuse_losing_ipv6;
use netpipe_host::bridge::owner;
use netpipe_plan::default_routes;
use netpipe_plan::update::{find_freed_addresses, keep_displaced};
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_resolve::host::AttachPoint;
use netpipe_spec::{Attachment, LEAST_MTU_OF_IPV6, LinkKind};
use netpipe_tenants::services;

/// Changes the attachment that the request refers to, and removes the settings that the request omits.
pub fn attach_exactly(
    ctx: &Context,
    request: &Attachment,
    wait: Option<Duration>,
) -> Result<Outcome> {
    let result = in_target(ctx, request, wait, |mut site, request, records| {
        let Some((record, _)) = counterpart(request, records) else {
            return fresh(ctx, &mut site, request, records, None);
        };
        ctx.origin.may_change(record)?;

        let mut record = record.clone();
        let mut common = Common::read(ctx, Links::new())?;
        if can_keep_link(request, &record, &common.networks)
            && update::has_link(ctx, &site, &record)?
        {
            match repair::record(ctx, &mut site, &record, records) {
                Ok(repaired) => {
                    let was_repaired = repaired.is_some();
                    record = ctx.registry()?.attachment(&record.owner)?.unwrap_or(record);
                    let changed =
                        change_in_place(ctx, &mut site, &mut common, request, &record, records)?;
                    if let Some(mut outcome) = changed {
                        if was_repaired && outcome.change == Change::Unchanged {
                            outcome.change = Change::Repaired;
                        }
                        return Ok(outcome);
                    }
                }
                Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => return Err(error),
                // The request may well remove the setting that cannot be restored.
                Err(error) => tracing::debug!(%error, "the link cannot be repaired"),
            }
        }

        remove::recall_if_away(ctx, &mut site, request)?;
        recreate_link(ctx, site, request, &record)
    });
    with_holder(ctx, request, result)
}

/// After a command, the new link still belongs to the topology or the container's label that has made the old one.
fn recreate_link(
    ctx: &Context,
    site: Site<'_>,
    request: &Attachment,
    record: &AttachmentRecord,
) -> Result<Outcome> {
    if !matches!(ctx.origin, Origin::Typed(_)) {
        return replace(ctx, site, request, record);
    }
    // A bridge without an MTU of its own falls to that of its narrowest port.
    let bridge = owner::of(ctx, &request.link.name)?.and_then(|it| it.made);
    if let Some((bridge, mtu)) = bridge.filter(|it| it.mtu.is_none()).zip(request.mtu) {
        refuse_losing_ipv6(&request.link.name, &bridge.addresses, mtu.0)?;
    }

    let mut request = request.clone();
    request.at_start.clone_from(&record.at_start);
    let origin = record
        .topology
        .clone()
        .map_or_else(|| ctx.origin.clone(), Origin::Topology);
    replace(&ctx.for_origin(origin), site, &request, record)
}

/// Returns none, with nothing changed, if the new record turns out to need a new link.
fn change_in_place(
    ctx: &Context,
    site: &mut Site<'_>,
    common: &mut Common,
    request: &Attachment,
    before: &AttachmentRecord,
    records: &[AttachmentRecord],
) -> Result<Option<Outcome>> {
    let change = classify_change(ctx, request, before, common);
    until_free(ctx, site, request, |site| {
        let Some(planned) = plan_change(ctx, site, common, request, before, records)? else {
            return Ok(Ok(None));
        };
        ctx.probes.complete()?;

        let updated = update::update_attachment(ctx, Some(site.place), before, planned.record)?;
        Ok(updated.map(|record| {
            Some(Outcome {
                change: if record == *before {
                    Change::Unchanged
                } else {
                    change
                },
                freed: find_freed_addresses(before, &record),
                warnings: planned.warnings,
                changed_in_place: Some(Box::new(before.clone())),
                record,
            })
        }))
    })
}

fn classify_change(
    ctx: &Context,
    request: &Attachment,
    record: &AttachmentRecord,
    common: &Common,
) -> Change {
    let found = difference(request, record);
    if !found.conflicts.is_empty()
        || !describe_surplus(ctx, request, record, &common.networks).is_empty()
    {
        Change::Replaced
    } else if found.addresses.is_empty() {
        Change::Updated
    } else {
        Change::Extended
    }
}

/// The new record and the steps to it; none if it needs a new link.
fn plan_change(
    ctx: &Context,
    site: &mut Site<'_>,
    common: &mut Common,
    request: &Attachment,
    before: &AttachmentRecord,
    records: &[AttachmentRecord],
) -> Result<Option<Planned>> {
    let attach_point = match &before.home {
        Some(home) => AttachPoint::Nic(before.kind, home.link(&before.link)),
        None => common.segment(ctx, &mut site.host, request)?.attach_point,
    };
    if attach_point.kind() != before.kind {
        return Ok(None);
    }
    let mut others = records.to_vec();
    others.retain(|other| other.owner != before.owner);
    let draft = Draft::revise(ctx, site, request, before, &others, attach_point, common)?;
    if needs_new_link(before, &draft.record)
        || needs_default_route_back(before, &draft.record, &others)
    {
        return Ok(None);
    }

    let mut warnings = draft.warn_of_revision(before);
    let mut record = draft.record;
    record.saved = keep_displaced(before, &record);
    let mut site = Site::open(ctx, site.place, |inside| {
        update_steps::list_sysctls(before, &record, inside)
    })?;
    let plan = update_steps::plan_update(ctx, &mut site, &draft.attach_point, before, &record)?;
    let steps = [plan.closing, plan.steps].concat();
    warnings.extend(multihomed::cut(&steps, &others));
    Ok(Some(Planned {
        record,
        steps,
        warnings,
    }))
}

fn needs_new_link(before: &AttachmentRecord, after: &AttachmentRecord) -> bool {
    // A lease records its router only if it provides the default route.
    let [old_default, new_default] =
        [before, after].map(|it| (&it.gateways, it.default_route, it.metric));
    let needs_new_lease = !before.leasing.asks.is_empty() && old_default != new_default;
    // Below this MTU, the kernel discards the link's IPv6 settings (`addrconf_notify` in net/ipv6/addrconf.c).
    let gains_ipv6 = before.mtu < LEAST_MTU_OF_IPV6 && after.mtu >= LEAST_MTU_OF_IPV6;
    let loses_ipv6 = before.mtu >= LEAST_MTU_OF_IPV6 && after.mtu < LEAST_MTU_OF_IPV6;
    let changes_far_end = before.kind == LinkKind::Veth && before.mtu != after.mtu;

    needs_new_lease || gains_ipv6 || loses_ipv6 || changes_far_end || before.tenant != after.tenant
}

/// Whether the first published ports need a default route that a later interface has taken. A new link takes it back.
fn needs_default_route_back(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    others: &[AttachmentRecord],
) -> bool {
    let [did, does] =
        [before, after].map(|it| multihomed::dependent(from_ref(it)).next().is_some());
    does && !did && default_routes::in_effect(before, others) != default_routes::recorded(before)
}

/// The steps of [`attach_exactly`], as commands. `may_leave` tells the addresses that will be free by then.
pub fn preview_exactly(
    ctx: &Context,
    request: &Attachment,
    mut common: Common,
    may_leave: impl Fn(&AddressRecord) -> bool,
) -> Result<Vec<String>> {
    let (place, far) = veth::places(ctx, request, None)?;
    let request = &veth::canonical(request, far.as_ref());
    let records = ctx.registry()?.of_target(&place.target)?;
    let mut site = open(ctx, &place, far, &[request], &records)?;

    if let Some((record, _)) = counterpart(request, &records)
        && can_keep_link(request, record, &common.networks)
        && update::has_link(ctx, &site, record)?
        && let Some(planned) = plan_change(
            ctx,
            &mut site,
            &mut common,
            request,
            &record.activated(),
            &records,
        )?
    {
        netpipe_host::address::foresee(ctx, &planned.record, &common.networks, may_leave)?;
        services::admit::foresee_record(ctx, &planned.record, &common.networks)?;
        return Ok(commands(&planned.steps, &place.enter()));
    }
    preview(ctx, request, None, true, common)
}
