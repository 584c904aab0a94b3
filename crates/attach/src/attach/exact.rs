//! Makes an attachment exactly as requested: in place if possible, and otherwise with a new link.

use std::ops::ControlFlow::{Break, Continue};
use std::slice::from_ref;
use std::time::Duration;

use super::compare::{counterpart, difference};
use super::draft::{Common, Draft, Planned};
use super::neighbour_mtu::NeighbourResize;
use super::omitted::{can_keep_link, describe_surplus};
use super::open::open;
use super::{Change, Outcome, fresh, in_target, preview, replace, until_free, with_holder};
use crate::change::update_steps;
use crate::change::{remove, repair, update};
use crate::inspect::self_managed::is_site_self_managed;
use crate::link::veth;
use crate::multihomed;
use netpipe_base::{Kind, Result};
use netpipe_context::locks::Links;
use netpipe_context::messages::commands;
use netpipe_context::targets::site::Site;
use netpipe_context::{Context, Origin};
use netpipe_plan::default_routes;
use netpipe_plan::update::{find_freed_addresses, keep_displaced};
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_resolve::host::AttachPoint;
use netpipe_spec::{Attachment, LEAST_MTU_OF_IPV6, LinkKind};
use netpipe_tenants::services;

#[derive(Clone, Copy)]
struct RequestedEdit<'a> {
    request: &'a Attachment,
    before: &'a AttachmentRecord,
    /// All records of the target.
    records: &'a [AttachmentRecord],
}

/// Changes the attachment that the request refers to, and removes the settings that the request omits.
pub fn attach_exactly(
    ctx: &Context,
    request: &Attachment,
    wait: Option<Duration>,
) -> Result<Outcome> {
    let result = in_target(ctx, request, wait, |site, request, records| {
        if let Some(resize) = plan_neighbours(ctx, request, records)? {
            return Ok(Continue(resize));
        }
        create_or_change(ctx, site, request, records).map(Break)
    });

    // The neighbours are locked without this target, so that two such commands cannot block each other.
    let result = result.and_then(|progress| match progress {
        Break(outcome) => Ok(outcome),
        Continue(resize) => resize.run_before(ctx, || {
            in_target(ctx, request, wait, |site, request, records| {
                create_or_change(ctx, site, request, records)
            })
        }),
    });
    with_holder(ctx, request, result)
}

fn plan_neighbours(
    ctx: &Context,
    request: &Attachment,
    records: &[AttachmentRecord],
) -> Result<Option<NeighbourResize>> {
    match counterpart(request, records) {
        Some((record, _)) if ctx.origin.may_change(record).is_ok() => {
            NeighbourResize::plan(ctx, request, record)
        }
        _ => Ok(None),
    }
}

fn create_or_change(
    ctx: &Context,
    mut site: Site<'_>,
    request: &Attachment,
    records: &[AttachmentRecord],
) -> Result<Outcome> {
    let Some((record, _)) = counterpart(request, records) else {
        return fresh(ctx, &mut site, request, records, None);
    };
    ctx.origin.may_change(record)?;

    let mut record = record.clone();
    let mut common = Common::read(ctx, Links::new())?;
    if can_keep_link(request, &record, &common.networks) && update::has_link(ctx, &site, &record)? {
        match repair::record(ctx, &mut site, &record, records, repair::InsideRepair::Skip) {
            Ok(repaired) => {
                record = ctx.registry()?.attachment(&record.owner)?.unwrap_or(record);
                let edit = RequestedEdit {
                    request,
                    before: &record,
                    records,
                };
                if let Some(mut outcome) = change_in_place(ctx, &mut site, &mut common, edit)? {
                    if repaired.is_some() && outcome.change == Change::Unchanged {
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
    edit: RequestedEdit<'_>,
) -> Result<Option<Outcome>> {
    let RequestedEdit {
        request, before, ..
    } = edit;
    let change = classify_change(ctx, request, before, common);
    until_free(ctx, site, request, |site| {
        let Some(planned) = plan_change(ctx, site, common, edit)? else {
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
    edit: RequestedEdit<'_>,
) -> Result<Option<Planned>> {
    let RequestedEdit {
        request,
        before,
        records,
    } = edit;
    let attach_point = match &before.home {
        Some(home) => AttachPoint::Nic(before.kind, home.link(&before.link)),
        None => common.segment(ctx, &mut site.host, request)?.attach_point,
    };
    if attach_point.kind() != before.kind {
        return Ok(None);
    }
    let mut others = records.to_vec();
    others.retain(|other| other.owner != before.owner);
    site.inside.is_self_managed = is_site_self_managed(ctx, site, before)?;
    let draft = Draft::revise(ctx, site, request, before, &others, attach_point, common);
    site.inside.is_self_managed = false;
    let draft = draft?;
    let is_renamed = site.inside.link(&before.owner.ifname).is_none();
    if needs_new_link(before, &draft.record)
        || is_renamed && update_steps::changes_inside(before, &draft.record)
        || needs_default_route_back(before, &draft.record, &others)
    {
        return Ok(None);
    }

    let mut warnings = draft.list_revision_warnings(before);
    let mut record = draft.record;
    record.saved = keep_displaced(before, &record);
    let mut site = Site::open(ctx, site.place, |inside| {
        update_steps::list_sysctls(before, &record, inside)
    })?;
    let plan = update_steps::plan_update(ctx, &mut site, &draft.attach_point, before, &record)?;
    let steps = [plan.before_tables, plan.steps].concat();
    warnings.extend(multihomed::cut(&steps, &others));
    Ok(Some(Planned {
        record,
        steps,
        warnings,
    }))
}

pub(super) fn needs_new_link(before: &AttachmentRecord, after: &AttachmentRecord) -> bool {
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
    let [needed_route, needs_route] =
        [before, after].map(|it| multihomed::dependent(from_ref(it)).next().is_some());
    needs_route
        && !needed_route
        && default_routes::in_effect(before, others) != default_routes::recorded(before)
}

/// The steps of [`attach_exactly`], as commands. `may_leave` selects the addresses that will be free by then.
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
    let resize = plan_neighbours(ctx, request, &records)?;
    let mut lines = resize.map(|it| it.list_commands()).unwrap_or_default();

    if let Some((record, _)) = counterpart(request, &records)
        && can_keep_link(request, record, &common.networks)
        && update::has_link(ctx, &site, record)?
        && let Some(planned) = plan_change(
            ctx,
            &mut site,
            &mut common,
            RequestedEdit {
                request,
                before: &record.activated(),
                records: &records,
            },
        )?
    {
        netpipe_host::address::foresee(ctx, &planned.record, &common.networks, may_leave)?;
        services::admit::foresee_record(ctx, &planned.record, &common.networks)?;
        lines.extend(commands(&planned.steps, &place.enter()));
    } else {
        lines.extend(preview(ctx, request, None, true, common)?);
    }
    Ok(lines)
}
