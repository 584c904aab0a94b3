//! The steps of an attach, as commands.

use std::borrow::Cow;
use std::time::Duration;

use super::compare::{conflict, counterpart};
use super::draft::{Common, Draft, Segment};
use super::extend::extension;
use super::in_place_of;
use super::open::open;
use crate::link::{steps, veth};
use crate::{access, detach, dhcp};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::locks::Links;
use netpipe_context::messages::commands;
use netpipe_context::targets::site::Site;
use netpipe_host::address;
use netpipe_plan::{Step, lease};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::host::AttachPoint;
use netpipe_spec::{Attachment, LinkKind};
use netpipe_tenants::services;

/// The steps an attach would run, as commands. Nothing is changed or reserved.
pub fn dry_run(ctx: &Context, request: &Attachment, wait: Option<Duration>) -> Result<Vec<String>> {
    preview(ctx, request, wait, false, Common::read(ctx, Links::new())?)
}

/// Like [`dry_run`], among these networks and links; with `anew`, an existing attachment is recreated.
pub fn preview(
    ctx: &Context,
    request: &Attachment,
    wait: Option<Duration>,
    anew: bool,
    mut common: Common,
) -> Result<Vec<String>> {
    let (place, far) = veth::places(ctx, request, wait)?;
    let request = &veth::canonical(request, far.as_ref());
    let records = ctx.registry()?.of_target(&place.target)?;
    let mut site = open(ctx, &place, far, &[request], &records)?;
    let steps = match counterpart(request, &records) {
        Some((record, difference)) if difference.conflicts.is_empty() && !anew => {
            if let Some(lists) = &difference.lists {
                ctx.origin.may_change(record)?;
                access::admit(ctx, lists, record.network.as_ref())?;
            }
            if let Some(services) = &difference.services {
                ctx.origin.may_change(record)?;
                let network = common.network(record.network.as_ref())?;
                let network = record.network.as_ref().zip(network.as_ref());
                services::admit::foresee(ctx, services, network, &[])?;
            }
            if difference.is_same_link() {
                return Ok(Vec::new());
            }
            extension(ctx, &mut site, request, record, &difference)?.steps
        }
        Some((record, difference)) if !request.replace && !anew => {
            return Err(conflict(record, &difference));
        }
        Some((record, _)) => {
            // The request, with the shape of the existing attachment unless `anew` is set.
            let wanted = match anew {
                true => Cow::Borrowed(request),
                false => Cow::Owned(in_place_of(request, record)),
            };
            replacement(ctx, &mut site, &mut common, &wanted, record, &records)?
        }
        None => {
            let segment = common.segment(ctx, &mut site.host, request)?;
            let draft = Draft::new(ctx, &mut site, request, &records, segment, &common)?;
            let mut planned = draft.finish(ctx, &mut site, request)?;
            address::foresee(ctx, &planned.record, &common.networks, |_| false)?;
            services::admit::foresee_record(ctx, &planned.record, &common.networks)?;
            let foreseen = lease::foreseen(&planned.record, &site.inside)?;
            planned.steps.extend(foreseen);
            planned.steps
        }
    };
    Ok(commands(&steps, &place.enter()))
}

/// The steps that take an attachment down for a replacement, without releasing the leases that it
/// continues.
fn taking_down(
    ctx: &Context,
    site: &Site<'_>,
    record: &AttachmentRecord,
    wanted: &Attachment,
) -> Result<Vec<Step>> {
    let mut steps = detach::steps(ctx, record, &site.inside)?;
    let given_up = dhcp::given_up(record, wanted);
    let mut kept = record.leasing.asks.clone();
    kept.retain(|kind| !given_up.contains(kind));
    let kept = lease::give_back(record, &kept);
    steps.retain(|step| !kept.contains(step));
    Ok(steps)
}

/// The steps that take a recorded attachment down and create its replacement.
fn replacement(
    ctx: &Context,
    site: &mut Site<'_>,
    common: &mut Common,
    wanted: &Attachment,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
) -> Result<Vec<Step>> {
    let mut steps = taking_down(ctx, site, record, wanted)?;
    site.inside.forget(&record.owner.ifname);
    steps::foresee(&mut site.inside, &steps);
    if let (Some(far), Some(peer)) = (&mut site.far, &record.peer)
        && far.place.target == peer.target
    {
        far.inside.forget(&peer.ifname);
    }
    let others = records.iter().filter(|one| *one != record);
    let others: Vec<_> = others.cloned().collect();
    // The old host end's name will be free by then.
    let same = wanted.host_ifname == record.host_ifname;
    let mut anew = wanted.clone();
    anew.host_ifname.take_if(|_| same);
    let keep = record.host_ifname.clone().filter(|_| same);
    // The same NIC will be back on the host by then.
    let own = anew.link.kind == Some(LinkKind::Phys) && anew.link.name == record.link;
    let home = record.home.as_ref().filter(|_| own);
    let segment = match home {
        Some(home) => Segment::bare(AttachPoint::Nic(record.kind, home.link(&record.link))),
        None => common.segment(ctx, &mut site.host, &anew)?,
    };
    let mut draft = Draft::new(ctx, site, &anew, &others, segment, common)?;
    draft.record.host_ifname = keep.or(draft.record.host_ifname);
    draft.record.home = home.cloned().or(draft.record.home);
    draft.record.replaces = Some(Box::new(record.clone()));
    let planned = draft.finish(ctx, site, &anew)?;
    services::admit::foresee_record(ctx, &planned.record, &common.networks)?;
    steps.extend(planned.steps);
    steps.extend(lease::foreseen(&planned.record, &site.inside)?);
    Ok(steps)
}
