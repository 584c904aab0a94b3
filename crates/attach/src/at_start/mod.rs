//! Attaches a container while its engine starts it, before its first instruction.

mod inherit;
mod lists;

use ipnetwork::IpNetwork;

use crate::access::labels;
use crate::attach::compare::{counterpart, keep_lasting};
use crate::attach::{self, Change, Outcome};
use crate::change::remove;
use crate::check;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::while_doing;
use netpipe_context::targets::target_state::Presence;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::Place;
use netpipe_spec::{AddressRange, Attachment, Target};
use netpipe_tenants::services;
use netpipe_tenants::services::admit::Claimed;

/// Makes all attachments that the container requests, or none. Recorded attachments that were made
/// by hand are restored if possible, but do not block the start.
///
/// # Errors
/// A requested link could not be created. The container must not start then.
pub fn attach_all(
    ctx: &Context,
    target: &Target,
    mut requests: Vec<Attachment>,
) -> Result<Vec<Outcome>> {
    while_doing(&format!("cannot connect `{target}`"), || {
        let place = ctx.place(target, None)?;
        let _lock = ctx.lock_target(&place.target)?;
        let labelled = labels::lists_of(ctx, &place)?;
        for request in &mut requests {
            let lists = request.config.lists().or(labelled.clone());
            request.inbound = lists.inbound;
            request.outbound = lists.outbound;
        }
        refuse_new(ctx, &place, &requests)?;
        let mut moved = Vec::new();
        let made = inherit::records(ctx, &place, !requests.is_empty(), &mut moved)
            .and_then(|records| without_former(ctx, &place, &requests, records))
            .and_then(|records| lists::renew(ctx, &labelled, &requests, records))
            .and_then(|records| {
                match requests.is_empty() && records.is_empty() {
                    true => lists::refuse_unheld(ctx, &place, &labelled)?,
                    false => lists::warn_of_others(ctx, &place, &labelled),
                }
                all_or_none(ctx, &place, requests, &records)
            });
        if made.is_err()
            && let Err(error) = inherit::give_back(ctx, &moved)
        {
            ctx.warn(format!(
                "the previous container of this name has no links: {error}"
            ));
        }
        let outcomes = made?;
        if let Err(error) = by_hand(ctx, &place) {
            ctx.warn(format!("cannot check the manually attached links: {error}"));
        }
        Ok(outcomes)
    })
}

/// Refuses unrecorded requests while a shared store is unreachable. This comes before any change,
/// so that the container's records are intact at its next start.
fn refuse_new(ctx: &Context, place: &Place, requests: &[Attachment]) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(silent) = ctx.records.outage() else {
        return Ok(());
    };
    let records = registry.of_target(&place.target)?;
    let is_recorded = |request: &Attachment| {
        let mut words = records.iter().map(|record| &record.at_start);
        words.any(|words| *words == request.at_start) || counterpart(request, &records).is_some()
    };
    match requests.iter().all(is_recorded) {
        true => Ok(()),
        false => Err(silent),
    }
}

/// Removes the attachments that an earlier start requested and this one does not.
fn without_former(
    ctx: &Context,
    place: &Place,
    requests: &[Attachment],
    records: Vec<AttachmentRecord>,
) -> Result<Vec<AttachmentRecord>> {
    let is_former = |record: &AttachmentRecord| {
        let mut asked = requests.iter().map(|request| &request.at_start);
        // Its ports may have gone to another of the container's links.
        let is_in_way = requests.iter().any(|request| {
            let is_held = |port| record.publish.iter().any(|own| own.clash(port).is_some());
            request.at_start != record.at_start && request.publish.iter().any(is_held)
        });
        record.at_start.is_some() && (is_in_way || !asked.any(|words| *words == record.at_start))
    };
    let (former, kept): (Vec<_>, Vec<_>) = records.into_iter().partition(is_former);
    for record in former {
        remove::record(ctx, Presence::Here(place), &record)?;
    }
    Ok(kept)
}

fn all_or_none(
    ctx: &Context,
    place: &Place,
    requests: Vec<Attachment>,
    records: &[AttachmentRecord],
) -> Result<Vec<Outcome>> {
    let mut outcomes: Vec<Outcome> = Vec::with_capacity(requests.len());
    let mut new = Claimed::default();
    for request in &requests {
        new.add(services::admit::missing(
            ctx,
            request.network.as_ref(),
            &request.services,
        )?);
    }
    for request in requests {
        match one(ctx, named(request, records), records) {
            Ok(outcome) => outcomes.push(outcome),
            Err(error) => {
                ctx.interrupt.clear();
                let error = undone(ctx, place, &outcomes, error);
                new.undo(ctx);
                return Err(error);
            }
        }
    }
    Ok(outcomes)
}

/// Ports, aliases and services come from other labels than the words of a link, and `attach` keeps those that a
/// request omits. So a link is made anew if they have changed, with the addresses that it had.
fn one(ctx: &Context, mut request: Attachment, records: &[AttachmentRecord]) -> Result<Outcome> {
    let has_changed = |record: &&AttachmentRecord| {
        // `attach --exact` may have replaced the requested addresses.
        let lacks_address = request.wants_auto() && !record.auto
            || request
                .given_ips()
                .any(|ip| record.all_addresses().all(|own| own.ip() != ip));
        record.at_start == request.at_start
            && (lacks_address
                || record.publish != request.publish
                || record.aliases != request.aliases
                || record.service_names() != request.services)
    };
    let Some(before) = records.iter().find(has_changed) else {
        return attach::attach(ctx, &request, None);
    };
    request.ifname = Some(before.owner.ifname.clone());
    request.replace = true;
    let own = before.addresses.iter().map(IpNetwork::ip);
    if before.auto && (request.network.is_none() || request.network == before.network) {
        request.ranges = own.map(AddressRange::from).collect();
    }
    attach::anew(ctx, &keep_lasting(&request, before), None)
}

/// Pins a request to the interface that an earlier start created from the same options, even if
/// their network has changed.
fn named(mut request: Attachment, records: &[AttachmentRecord]) -> Attachment {
    if request.ifname.is_some() {
        return request;
    }
    let before = records
        .iter()
        .find(|record| record.at_start == request.at_start);
    if let Some(before) = before
        && counterpart(&request, std::slice::from_ref(before)).is_none()
    {
        request.ifname = Some(before.owner.ifname.clone());
        request.replace = true;
    }
    request
}

/// Rolls back the attachments that this start created. Those that were already recorded stay.
fn undone(ctx: &Context, place: &Place, outcomes: &[Outcome], mut error: Error) -> Error {
    let new = outcomes.iter().filter(|one| one.change == Change::Attached);
    for outcome in new {
        if let Err(why) = remove::record(ctx, Presence::Here(place), &outcome.record) {
            let ifname = &outcome.record.owner.ifname;
            error = error.hint(format!("`{ifname}` is left for `netpipe gc`: {why}"));
        }
    }
    error
}

/// Restores the container's other recorded attachments. A failure is a warning, and `netpipe check`
/// shows it.
fn by_hand(ctx: &Context, place: &Place) -> Result<()> {
    let cookie = place.netns.cookie()?;
    let registry = ctx.registry()?;
    let mut records = registry.all_of_target(&place.target)?.records;
    records.retain(|record| record.container == place.container);
    // Include other targets' veth pairs that end here.
    let is_old = |record: &AttachmentRecord| {
        let peer = record.peer.as_ref();
        peer.is_some_and(|peer| peer.netns_cookie != cookie)
    };
    records.extend(
        registry
            .veth_records_to(&place.target)?
            .into_iter()
            .filter(is_old),
    );
    for record in records {
        let is_there = record.owner.target == place.target && record.is_of(ctx.boot_id()?, cookie);
        if is_there {
            continue;
        }
        if let Err(error) = check::repair(ctx, &record, true) {
            let ifname = &record.owner.ifname;
            let target = &record.owner.target;
            ctx.warn(format!("`{ifname}` of `{target}` is missing: {error}"));
        }
    }
    Ok(())
}
