//! Restores the recorded state that the kernel has lost.

mod in_place;
mod name_clash;

use std::net::IpAddr;

use super::transaction::{self, Reservation};
use crate::access::labels;
use crate::inspect::drift::{Drift, needs_rebuild};
use crate::inspect::{HostSide, drift, find_moved_link, host_side, missing_rules, self_managed};
use crate::link::{displaced, names, nic, phys, steps, veth};
use crate::services::{backend, health};
use crate::{dhcp, inherited};
use in_place::{mending, mending_far};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::old_netns;
use netpipe_context::targets::site::{Far, Site};
use netpipe_context::undo::commit_or_undo;
use netpipe_host::address::neighbours;
use netpipe_host::bridge::filtering;
use netpipe_host::dns::guard;
use netpipe_host::firewall;
use netpipe_plan::kind::ovs;
use netpipe_plan::update::find_freed_addresses;
use netpipe_plan::{Step, default_routes, lease, policy_step, port_security, teardown};
use netpipe_registry::record::{AttachmentRecord, State};
use netpipe_resolve::Inside;
use netpipe_resolve::host::AttachPoint;
use netpipe_spec::LinkKind;
use netpipe_sys::firewall::BridgeRule;
use netpipe_tenants::Scope;

/// If a missing firewall rule is to be restored, warns about other rules that drop the same
/// packets.
fn warn_of_stopped(ctx: &Context, found: &[Drift]) {
    if let Some(Drift::NoRule(rule)) = found.iter().find(|one| matches!(one, Drift::NoRule(_))) {
        firewall::warn(ctx, |survey| survey.bridge(rule.bridge.as_str(), &[]));
    }
}

/// What a repair changes in a container with `NET_ADMIN`. In other targets it restores everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InsideRepair {
    /// Nothing but a missing link, because netpipe has configured the link before.
    Skip,
    /// The routes and settings that the engine does not apply. The container's programs run already.
    AddMissing,
    /// Everything, because the request itself has changed the link.
    Restore,
}

impl InsideRepair {
    fn find_drift(
        self,
        ctx: &Context,
        site: &mut Site<'_>,
        record: &AttachmentRecord,
        all: &[AttachmentRecord],
        host: &HostSide,
    ) -> Result<Vec<Drift>> {
        let whole = |inside: &Inside| Ok(drift(ctx.boot_id()?, record, all, host, inside));
        if self == Self::Restore {
            return whole(&site.inside);
        }

        let processes = site.place.container_processes();
        let inside = &mut site.inside;
        let found = self_managed::find_drift(ctx, processes.as_ref(), record, all, host, inside)?;
        if self == Self::Skip || !inside.is_self_managed {
            return Ok(found);
        }

        inside.is_self_managed = false;
        let mut missing = whole(inside)?;
        let dev = &record.owner.ifname;
        let is_unusable = |one: &Drift| match one {
            Drift::Down(name) | Drift::NoLink(name) => name == dev,
            one => matches!(one, Drift::NoAddress(_)),
        };
        if missing.iter().any(is_unusable) {
            // Routes cannot be added to a link that the container has taken over.
            inside.is_self_managed = true;
            return Ok(found);
        }
        missing.retain(|one| match one {
            Drift::Mtu(name, ..) | Drift::Mac(name) => name != dev,
            one => !matches!(one, Drift::Overtaken(_)),
        });
        Ok(missing)
    }
}

/// Makes the kernel match a record, one of the target's `all`. Returns the updated record, or none
/// if there was no drift.
///
/// # Errors
/// The failed step; everything was rolled back.
pub fn record(
    ctx: &Context,
    site: &mut Site<'_>,
    record: &AttachmentRecord,
    all: &[AttachmentRecord],
    inside_repair: InsideRepair,
) -> Result<Option<AttachmentRecord>> {
    let labelled = labels::hand_over(ctx, site.place, record)?;
    let record = labelled.as_ref().unwrap_or(record);
    let claimed = record.backend.is_some();
    let claimed = claimed
        .then(|| backend::reclaim(ctx, &record.owner))
        .transpose()?;
    let record = claimed.as_ref().unwrap_or(record);
    netpipe_tenants::converge(ctx, Scope::ForRecord(record))?;
    let is_in_place = !record.awaits_engine() && record.is_of(ctx.boot_id()?, site.inside.cookie);
    if is_in_place && guard::set(ctx, record, &site.place.netns)? {
        guard::hide_others(ctx, record);
    }
    let repaired = loop {
        let outcome = attempt(ctx, site, record, all, inside_repair);
        // What the caller goes on to do is a user's request, which applies in any container.
        site.inside.is_self_managed = false;
        match outcome {
            Err(_) if neighbours::ask(ctx)? => {}
            done => break done?,
        }
    };
    if repaired.is_some() {
        netpipe_tenants::converge(ctx, Scope::Linked(&[record]))?;
        // Check this last, since the attachment is useful without that route.
        policy_step::refuse_clash(record, &site.inside)?;
    }
    Ok(repaired)
}

/// One repair attempt. It fails if probes are due, which are sent while no link is locked.
fn attempt(
    ctx: &Context,
    site: &mut Site<'_>,
    record: &AttachmentRecord,
    all: &[AttachmentRecord],
    inside_repair: InsideRepair,
) -> Result<Option<AttachmentRecord>> {
    let host = host_side(ctx, &mut site.host, record)?;
    let found = inside_repair.find_drift(ctx, site, record, all, &host)?;
    if found.is_empty() {
        return Ok(None);
    }
    warn_of_stopped(ctx, &found);
    if site.far.is_none() {
        site.far = Far::recorded(ctx, record)?;
    }
    if needs_rebuild(record, &found) {
        let renamed = name_clash::renamed(ctx, site, record, all)?;
        return rebuild(ctx, site, renamed.as_ref().unwrap_or(record), all).map(Some);
    }
    // Compare again under the lock of the bridge, which may have to be created.
    let lock = ctx.lock_bridge(&record.link)?;
    let host = host_side(ctx, &mut site.host, record)?;
    let found = inside_repair.find_drift(ctx, site, record, all, &host)?;
    if needs_rebuild(record, &found) {
        // The link vanished while we waited for the lock. Both ends go together.
        drop(lock);
        return rebuild(ctx, site, record, all).map(Some);
    }
    if found.iter().any(|one| matches!(one, Drift::NoFiltering(_))) {
        let bridge = nic::attach_point_of_record(ctx, &mut site.host, record)?;
        filtering::check(&mut site.host, &bridge, record.filters)?;
    }
    refuse_taken(ctx, site, record, &found)?;
    let mut steps = mending(record, all, &found, &host, &site.inside)?;
    steps.extend(mending_far(record, &found, site)?);
    let mended = run(ctx, site, record, &steps)?;
    drop(lock);
    lease_again(ctx, site, mended, &found).map(Some)
}

/// Refuses to restore addresses that a neighbour has taken meanwhile. A moved NIC is not on the
/// host, so it cannot probe.
fn refuse_taken(
    ctx: &Context,
    site: &mut Site<'_>,
    record: &AttachmentRecord,
    found: &[Drift],
) -> Result<()> {
    let lacks = found.iter().filter_map(|one| match one {
        Drift::NoAddress(ip) | Drift::Duplicate(ip) => Some(ip.ip()),
        _ => None,
    });
    let mut lacks = lacks.peekable();
    let no_bridge = found.iter().any(|one| matches!(one, Drift::NoBridge(_)));
    if lacks.peek().is_none() || no_bridge || record.kind == LinkKind::Phys {
        return Ok(());
    }
    let on = nic::attach_point_of_record(ctx, &mut site.host, record)?;
    neighbours::check_again(ctx, &mut site.host, record, &on, lacks)
}

/// Repairs an attachment in place, atomically. Returns its record with what the steps displaced.
fn run(
    ctx: &Context,
    site: &mut Site<'_>,
    record: &AttachmentRecord,
    steps: &[Step],
) -> Result<AttachmentRecord> {
    let mut displaced = displaced::by_steps(record, steps);
    // A changed route of the link itself is not put back.
    displaced
        .routes
        .retain(|route| route.dev != record.owner.ifname);
    // Save what is displaced before running the steps. After a crash in between, a detach finds it
    // still in place and leaves it alone.
    let mut mended = AttachmentRecord {
        saved: displaced::both(&record.saved, displaced),
        ..record.clone()
    };
    if let Some(peer) = &mut mended.peer {
        let displaced = displaced::at_far_end(peer, steps);
        displaced::keep_oldest(&mut peer.saved, displaced);
    }
    if mended != *record {
        ctx.registry()?.update(record, &mended)?;
    }
    let mut executor = site.executor(ctx);
    let outcome = executor.run(steps);
    commit_or_undo(executor, outcome, || match mended == *record {
        true => Ok(()),
        false => ctx.registry()?.update(&mended, record),
    })?;
    Ok(mended)
}

/// Requests missing or expired leases again, once the link is repaired.
fn lease_again(
    ctx: &Context,
    site: &mut Site<'_>,
    record: AttachmentRecord,
    found: &[Drift],
) -> Result<AttachmentRecord> {
    let kinds = found.iter().filter_map(|one| match one {
        Drift::Lease(kind, _) => Some(*kind),
        _ => None,
    });
    let mut kinds: Vec<_> = kinds.collect();
    kinds.dedup();
    if kinds.is_empty() {
        return Ok(record);
    }
    let mut questions = lease::questions(&record, &kinds, &site.inside);
    dhcp::silence::allow(ctx, &record, &mut questions);
    dhcp::change(ctx, site, &record, &questions, None)
}

/// Removes a record's link from the snapshot, whatever name and MAC it has by now, because the repair deletes it.
/// Returns the addresses that it has.
fn forget_link(site: &mut Site<'_>, record: &AttachmentRecord) -> Result<Vec<IpAddr>> {
    let index = find_moved_link(record, &mut site.host, &site.inside)?.map(|link| link.index);
    let inside = &mut site.inside;
    let addresses = index.iter().flat_map(|index| inside.addresses_of(*index));
    let addresses = addresses.map(|held| held.ip.ip()).collect();
    if let Some(index) = index {
        inside.forget_index(index);
    }
    if !inside.is_self_managed {
        inside.forget(&record.owner.ifname);
    }
    Ok(addresses)
}

/// Resolves and prepares the bridge or NIC for the recreated link.
fn attach_point(
    ctx: &Context,
    site: &mut Site<'_>,
    record: &AttachmentRecord,
    pending: &mut AttachmentRecord,
) -> Result<AttachPoint> {
    let mut found = nic::attach_point_of_record(ctx, &mut site.host, record)?;
    nic::renew(pending, &found)?;
    nic::prepare(ctx, &mut site.host, &mut found, pending)?;
    if record.vlan.is_some() {
        filtering::check(&mut site.host, &found, record.filters)?;
    }
    Ok(found)
}

/// Returns the missing firewall rules, and adds them to the pending record.
fn add_rules(
    record: &AttachmentRecord,
    found: &AttachPoint,
    pending: &mut AttachmentRecord,
) -> Result<Vec<BridgeRule>> {
    let rules = match found {
        AttachPoint::Bridge(bridge) => missing_rules(record, bridge.name(), bridge.nf_call())?,
        _ => Vec::new(),
    };
    pending.rules.extend(rules.iter().cloned());
    pending.rules.sort();
    pending.rules.dedup();
    Ok(rules)
}

/// The steps that remove what is left of the link. A moved NIC is returned to the host right away.
fn taking_down(
    ctx: &Context,
    site: &mut Site<'_>,
    record: &AttachmentRecord,
    pending: &mut AttachmentRecord,
) -> Result<Vec<Step>> {
    let mut steps = Vec::from_iter(ovs::plug_out(record));
    match record.kind {
        LinkKind::Phys => phys::call_back(ctx, site, record, pending)?,
        _ => steps.push(teardown::link(record)),
    }
    steps.extend(port_security::forget(record));
    Ok(steps)
}

/// Recreates a record's link, keeping its addresses.
fn rebuild(
    ctx: &Context,
    site: &mut Site<'_>,
    record: &AttachmentRecord,
    all: &[AttachmentRecord],
) -> Result<AttachmentRecord> {
    let lock = ctx.lock_bridge(&record.link)?;
    let mut pending = renewed(ctx, site, record)?;
    // The network may have changed while the container was stopped.
    inherited::update_for_rebuild(ctx, &mut pending)?;
    let mut steps = taking_down(ctx, site, record, &mut pending)?;
    let found = attach_point(ctx, site, record, &mut pending)?;
    let same_netns = record.is_of(ctx.boot_id()?, site.inside.cookie);
    let mut unheld = Vec::from_iter(pending.addresses.iter().map(|ip| ip.ip()));
    if same_netns {
        // The old link would answer a probe itself, perhaps with another MAC.
        let held = forget_link(site, record)?;
        unheld.retain(|ip| !held.contains(ip));
    }
    neighbours::check_again(ctx, &mut site.host, record, &found, unheld.into_iter())?;
    for address in &pending.addresses {
        site.inside
            .check_free(*address, &record.owner.ifname, record.same_subnet)?;
    }
    let rules = add_rules(record, &found, &mut pending)?;
    // First remove what is left of the link: one end of a broken pair is useless.
    steps.extend(make_way_at_far_end(site, record)?);
    let defaults = default_routes::in_effect(&pending, all);
    let (inside, far) = (&site.inside, site.far.as_ref().map(Far::end));
    let anew = steps::steps(&pending, &defaults, &found, &rules, inside, far)?;
    steps.extend(anew);
    dhcp::silence::allow(ctx, record, &mut steps);
    note_displaced(&mut pending, record, same_netns, &steps);
    let reservation = Reservation {
        pending: &pending,
        known: Some(record),
        // Lost addresses are reserved again, which fails if another attachment has them by now.
        fresh: ctx.registry()?.lost(&pending)?,
    };
    if !same_netns {
        // The old link would answer for the same MAC and addresses.
        old_netns::leave(ctx, record)?;
    }
    let active = transaction::install(ctx, site, &steps, reservation, Some(lock))??;

    let freed = find_freed_addresses(record, &pending);
    if !freed.is_empty() {
        ctx.registry()?.free(&active, &freed)?;
    }
    Ok(active)
}

/// Frees the name and addresses of a veth pair's far end. Returns the steps that remove its
/// remains.
fn make_way_at_far_end(site: &mut Site<'_>, record: &AttachmentRecord) -> Result<Vec<Step>> {
    let Some(far) = &mut site.far else {
        return Ok(Vec::new());
    };
    let remains = veth::remains(record, far);
    if let Some(peer) = &record.peer {
        far.inside.forget(&peer.ifname);
        for address in &peer.addresses {
            far.inside
                .check_free(*address, &peer.ifname, record.same_subnet)?;
        }
    }
    Ok(remains.into_iter().collect())
}

/// Saves in a recreated link's record what the steps displace. In the same namespace, a detach
/// still restores what was displaced first.
fn note_displaced(
    pending: &mut AttachmentRecord,
    record: &AttachmentRecord,
    same_netns: bool,
    steps: &[Step],
) {
    pending.saved = displaced::by_steps(pending, steps);
    if same_netns {
        let now = std::mem::take(&mut pending.saved);
        pending.saved = displaced::both(&record.saved, now);
    }
    if let (Some(peer), Some(before)) = (&mut pending.peer, &record.peer) {
        let displaced = displaced::at_far_end(peer, steps);
        peer.saved = match peer.netns_cookie == before.netns_cookie {
            true => before.saved.clone(),
            false => Vec::new(),
        };
        displaced::keep_oldest(&mut peer.saved, displaced);
    }
}

/// The pending record for the target's current namespace.
fn renewed(ctx: &Context, site: &Site<'_>, record: &AttachmentRecord) -> Result<AttachmentRecord> {
    let mut pending = record.clone();
    let cookie = site.inside.cookie;
    if record.kind.has_host_end() {
        let chosen = names::host_ifname(&record.owner, record.netns_cookie)?;
        if record.host_ifname == Some(chosen) {
            pending.host_ifname = Some(names::host_ifname(&record.owner, cookie)?);
        }
        pending.host_mac = Some(names::host_mac(&record.owner, cookie));
    }
    pending.state = State::Pending;
    pending.restoring = true;
    pending.detaching = false;
    pending.boot_id = ctx.boot_id()?.to_owned();
    // An engine's socket does not report the container's directory, so keep the known one.
    if pending.container != site.place.container || site.place.described_in.is_some() {
        pending.described_in.clone_from(&site.place.described_in);
    }
    pending.container.clone_from(&site.place.container);
    pending.engine.clone_from(&site.place.engine);
    pending.service.clone_from(&site.place.service);
    if site.place.container.is_some() {
        pending.compose.clone_from(&site.place.compose);
    }
    pending.netns_cookie = cookie;
    if let (Some(peer), Some(far)) = (&mut pending.peer, &site.far) {
        peer.netns_cookie = far.inside.cookie;
        if peer.container != far.place.container || far.place.described_in.is_some() {
            peer.described_in.clone_from(&far.place.described_in);
        }
        peer.container.clone_from(&far.place.container);
        peer.engine.clone_from(&far.place.engine);
    }
    pending.host_cookie = ctx.host_cookie;
    if !record.is_of(ctx.boot_id()?, cookie) {
        // In the same namespace the link may still exist with its old mark.
        pending.store = Some(ctx.store_id()?);
        // That process has ended. The servers are noted again with the next one.
        pending.dns.take_if(|dns| dns.process.is_some());
        // The listing is of an earlier run, or of another container. The agent writes a new one.
        pending.listing = None;
        health::begin(ctx, site.place, &mut pending);
    }
    Ok(pending)
}
