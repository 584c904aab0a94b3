//! Removes an attachment from the kernel: its link and the host objects that only it needed.
//! Restores what it displaced in the target.

use crate::link::{displaced, nic_side, phys, veth};
use crate::publish;
use netpipe_base::{Context as _, Error, Kind, Result};
use netpipe_context::targets::old_netns::{self, OldNetns};
use netpipe_context::targets::site::Site;
use netpipe_context::targets::target_state::{self, Presence, TargetState};
use netpipe_context::undo::collected;
use netpipe_context::{Context, links};
use netpipe_exec::{Executor, Leftover, fault};
use netpipe_host::bridge::{filtering, host_bridge, mtu, owner};
use netpipe_host::dns::guard;
use netpipe_plan::kind::ovs as plan;
use netpipe_plan::{Side, Step, lease, port_security, teardown};
use netpipe_registry::ends::moved_from;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkName, Owner, State};
use netpipe_resolve::Place;
use netpipe_spec::{Attachment, LinkKind, Target};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{addr, firewall};
use netpipe_tenants::{Scope, converge};

/// Removes the link itself, wherever it is. Returns the failed steps.
fn take_down(
    ctx: &Context,
    host: &mut NetlinkSocket,
    site: &mut LinkSite,
    presence: Presence<'_>,
    record: &AttachmentRecord,
) -> Result<Leftover> {
    let there = match (site, presence) {
        (LinkSite::Gone, _) if record.kind == LinkKind::Phys => {
            return phys::restore_on_host(ctx, host, record);
        }
        (LinkSite::Gone, _) => return veth::cut(ctx, host, record),
        (LinkSite::Old(old), _) => Some((&old.netns, &mut old.netlink)),
        (LinkSite::Target(netlink), Presence::Here(place)) => Some((&place.netns, netlink)),
        _ => None,
    };
    let steps = match there {
        Some(_) => teardown::leave(record)?,
        None => vec![teardown::link(record)],
    };
    Ok(Executor::new(host, there, &ctx.interrupt).run_all(&steps))
}

/// Removes an attachment from the kernel. The caller holds the locks of its target and its link.
pub fn unplug(ctx: &Context, presence: Presence<'_>, record: &AttachmentRecord) -> Result<()> {
    let registry = ctx.registry()?;
    let mut host = ctx.host_netlink()?;
    let mut site = link_site(ctx, presence, record)?;
    // A failure here must not keep the link. The removal of the record's ports tries again, and reports it.
    let _ = converge(ctx, Scope::Leaving(record));
    let broken = give_back(ctx, presence, record, &record.leasing.asks);
    // Remove the port from Open vSwitch first, which would otherwise look for a missing link.
    let mut switch = plug_out(ctx, &mut host, plan::plug_out(record));
    let mut failed = take_down(ctx, &mut host, &mut site, presence, record)?;
    failed = phys::excuse(ctx, &mut host, record, failed)?;
    if let Some((_, error)) = failed.pop_if(|_| is_there(&mut host, &mut site, record)) {
        // Nothing was removed, so there is no detach to finish.
        let before = AttachmentRecord {
            detaching: false,
            ..record.clone()
        };
        registry.update(record, &before)?;
        return Err(publish::undo(ctx, &[&before], error));
    }
    failed.append(&mut switch);
    failed.extend(remove_returned(ctx, &mut host, record)?);
    failed.extend(broken);
    failed.extend(veth::restore(ctx, record)?);
    failed.extend(put_back_displaced(ctx, presence, record)?);
    if failed.is_empty() {
        failed = leave_host(ctx, &mut host, record)?;
    }
    match failed.is_empty() {
        true => Ok(()),
        false => Err(collected(
            failed.into_iter().map(|(_, error)| error).collect(),
        )),
    }
}

/// An engine that moves links itself returns them to the host before it calls its driver, which deletes them
/// there. If that call was missed, only the mark tells which link it is.
fn remove_returned(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<Leftover> {
    let is_missed = record.engine_network.is_some() && ctx.origin.call().is_none();
    if !is_missed || record.host_end().is_ok() || record.kind == LinkKind::Phys {
        return Ok(Leftover::new());
    }
    let mark = Some(record.mark());
    let mut steps = Vec::new();
    for link in links::list(host)?
        .into_iter()
        .filter(|link| link.alias == mark)
    {
        steps.push(Step::DelLink {
            side: Side::Host,
            name: link.name.parse()?,
            mac: None,
            mark: link.alias,
        });
    }
    Ok(Executor::new(host, None, &ctx.interrupt).run_all(&steps))
}

/// Restores the routes and sysctls that an attachment displaced in its target. Returns only
/// injected faults: a route whose gateway has moved away must not block the detach for ever.
fn put_back_displaced(
    ctx: &Context,
    presence: Presence<'_>,
    record: &AttachmentRecord,
) -> Result<Leftover> {
    let place = match presence {
        Presence::Here(place) => place,
        Presence::Unknown if displaced::is_missed(record) => {
            return Err(Error::unreachable(
                "the container engine does not answer, so the target's previous settings cannot be \
                 restored",
            )
            .hint("repeat the command when the engine is up; the link itself no longer exists"));
        }
        Presence::Unknown | Presence::Gone => return Ok(Leftover::new()),
    };
    let failed = displaced::restore(ctx, place, record)?;
    Ok(warn_of(ctx, place, "not restored", failed))
}

/// Warns of each failed step in a target. Returns the injected faults instead, which stay errors.
fn warn_of(ctx: &Context, place: &Place, what: &str, mut failed: Leftover) -> Leftover {
    for (step, why) in failed.extract_if(.., |(_, why)| !fault::is_injected(why)) {
        let command = step.command(&place.enter());
        ctx.warn(format!("{what}: `{command}`: {why}"));
    }
    failed
}

/// Removes the host's objects for an attachment whose link is gone, unless others use them; returns
/// the steps that failed.
fn leave_host(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<Leftover> {
    let registry = ctx.registry()?;
    let table = port_security::forget(record);
    let mut failed = Executor::new(host, None, &ctx.interrupt).run_all(table.as_slice());
    if !record.restoring {
        let steps = filtering::last_user(ctx, host, record, std::slice::from_ref(record))?;
        failed.extend(Executor::new(host, None, &ctx.interrupt).run_all(&steps));
    }
    // Remove the bridge and its rules before the record, so that after any interruption the record
    // still shows what is left to do.
    let is_last = || registry.are_only_users(&[&record.owner], &record.link);
    if failed.is_empty() && record.kind == LinkKind::Ovs && is_last()? {
        failed.extend(plug_out(ctx, host, plan::last_user(record)));
    }
    if failed.is_empty() && record.kind == LinkKind::Bridge && is_last()? {
        let mut rules = firewall::owned(Some(record.link.as_str()))?;
        if !rules.is_empty() && host_bridge::has_attachments(host, record.link.as_str())? {
            // Attachments of another host name or store still need the rules.
            rules.clear();
        }
        // A bridge that a reboot has removed keeps its VLANs.
        let was_there = links::find(host, &record.link)?.is_some();
        let steps = teardown::last_user(record, rules);
        failed.extend(Executor::new(host, None, &ctx.interrupt).run_all(&steps));
        if was_there && !record.restoring {
            owner::forget_automatic(ctx, &record.link)?;
        }
    }
    if record.kind == LinkKind::Bridge {
        // The bridge's MTU rises when its narrowest port goes.
        mtu::restore_ra_guard(&ctx.uninterruptible(), &record.link, record.port_mtu())?;
    }
    if failed.is_empty() && record.nic.is_some() {
        let steps = leaving(ctx, host, record)?;
        failed.extend(Executor::new(host, None, &ctx.interrupt).run_all(&steps));
    }
    Ok(failed)
}

/// Releases the leases while the link still exists. A failure must not block the detach, since
/// leases expire anyway. Returns only injected faults.
pub fn give_back(
    ctx: &Context,
    presence: Presence<'_>,
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
) -> Leftover {
    let Presence::Here(place) = presence else {
        return Leftover::new();
    };
    let steps = lease::give_back(record, kinds);
    // Podman disconnects a container at each stop, and the container expects its address back.
    let network = ctx.origin.network().map(|it| &it.name);
    let may_return = matches!(network, Some(EngineNetworkName::Podman(_)));
    // A script that calls `pipework` for a recreated container asks for its other leases again.
    let is_inherited = record
        .pipework_for
        .as_ref()
        .zip(record.container.as_ref())
        .is_some_and(|(first, now)| first != now);
    if steps.is_empty() || record.restoring || may_return || is_inherited {
        return Leftover::new();
    }
    let work = || {
        let mut netlink = place.netlink()?;
        if !record.is_of(ctx.boot_id()?, netlink.cookie()) {
            return Ok(Leftover::new());
        }
        let target = Some((&place.netns, &mut netlink));
        let mut host = ctx.host_netlink()?;
        Ok::<_, Error>(Executor::new(&mut host, target, &ctx.interrupt).run_all(&steps))
    };
    match work() {
        Ok(failed) => warn_of(ctx, place, "not done", failed),
        Err(why) => {
            ctx.warn(format!("no lease was released: {why}"));
            Leftover::new()
        }
    }
}

/// The steps that remove the shim and VLANs that were created for a link on a NIC.
fn leaving(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<Vec<Step>> {
    let plain = *record.uplink() == record.link && record.shim()?.is_none();
    let cannot = || "cannot look at the host's links".to_owned();
    let uplink = link::find(host, record.uplink().as_str()).or_failed(cannot)?;
    if plain && uplink.is_none_or(|link| link.vlan.is_none()) {
        // The link is directly on the NIC, so nothing was created for it.
        return Ok(Vec::new());
    }
    let links = link::list(host).or_failed(cannot)?;
    let addresses = addr::list(host).or_failed(cannot)?;
    nic_side::leaving(ctx, record, &[&record.owner], &links, &addresses)
}

/// Runs a removal in Open vSwitch. An unreachable one must not block the detach: `gc` later finds
/// the leftovers by their mark.
fn plug_out(ctx: &Context, host: &mut NetlinkSocket, step: Option<Step>) -> Leftover {
    let steps: Vec<_> = step.into_iter().collect();
    let mut failed = Executor::new(host, None, &ctx.interrupt).run_all(&steps);
    failed.retain(|(step, why)| {
        let silent = why.kind() == Kind::Unreachable;
        if silent {
            ctx.warn(format!(
                "not done: `{}`: {why}; `netpipe gc` does it once Open vSwitch answers",
                step.command("")
            ));
        }
        !silent
    });
    failed
}

/// The namespace in which an attachment's link is deleted.
enum LinkSite {
    /// The host's: deleting one end of a veth pair deletes both.
    Host,
    Target(NetlinkSocket),
    /// The target's previous namespace.
    Old(OldNetns),
    /// None: the link went with its namespace.
    Gone,
}

fn link_site(ctx: &Context, presence: Presence<'_>, record: &AttachmentRecord) -> Result<LinkSite> {
    if record.host_end().is_ok() {
        return Ok(LinkSite::Host);
    }
    match presence {
        Presence::Unknown => return Err(unreachable_link()),
        Presence::Here(place) => {
            let netlink = place.netlink()?;
            if record.is_of(ctx.boot_id()?, netlink.cookie()) {
                return Ok(LinkSite::Target(netlink));
            }
        }
        Presence::Gone => {}
    }
    let old = old_netns::find(ctx, record)?;
    Ok(old.map_or(LinkSite::Gone, LinkSite::Old))
}

/// The error for a link in a target that cannot be looked up.
pub(crate) fn unreachable_link() -> Error {
    Error::unreachable("the container engine does not answer, and the link is in the target")
        .hint("repeat the command when the engine is up")
}

fn is_there(host: &mut NetlinkSocket, site: &mut LinkSite, record: &AttachmentRecord) -> bool {
    let netlink = match site {
        LinkSite::Host => host,
        LinkSite::Target(netlink) => netlink,
        LinkSite::Old(old) => &mut old.netlink,
        LinkSite::Gone => return false,
    };
    // A NIC may already be back on the host, and another step may have failed.
    let name = record.handle().1;
    let mark = record.mark();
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
pub fn record(ctx: &Context, presence: Presence<'_>, record: &AttachmentRecord) -> Result<()> {
    let registry = ctx.registry()?;
    let _ends = ctx.lock_ends(record)?;
    let _lock = match record.detaching {
        // The detach has begun, so a signal must not end the wait.
        true => ctx.lock_bridge_uninterruptibly(&record.link)?,
        false => ctx.lock_bridge(&record.link)?,
    };
    // Use the current record: an earlier detach may have passed it something to restore.
    let Some(record) = registry.mark_detaching(&[&record.owner])?.pop() else {
        return Ok(());
    };
    unplug(ctx, presence, &record)?;
    publish::withdraw(ctx, &[&record])?;
    if let Presence::Here(place) = presence {
        guard::release(&record, &place.netns)?;
    }
    displaced::bequeath(ctx, &record)?;
    registry.release(&record)?;
    // An engine writes the file anew for a container that starts again.
    if !matches!(presence, Presence::Gone) {
        super::resolver::forget(ctx, &record);
    }
    Ok(())
}

/// Removes an attachment from the kernel ahead of its replacement. Its record stays as `restoring`,
/// which keeps its addresses, and is returned.
pub fn make_room(
    ctx: &Context,
    place: &Place,
    record: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let _lock = ctx.lock_bridge(&record.link)?;
    ctx.interrupt.check()?;
    let mut leaving = record.clone();
    leaving.state = State::Pending;
    leaving.restoring = true;
    ctx.registry()?.update(record, &leaving)?;
    unplug(ctx, Presence::Here(place), &leaving)?;
    Ok(leaving)
}

/// Rolls back an unfinished replacement to the previous record, whose link is still to be created.
pub fn take_back(
    ctx: &Context,
    presence: Presence<'_>,
    record: &AttachmentRecord,
    before: &AttachmentRecord,
) -> Result<()> {
    let _ends = ctx.lock_ends(record)?;
    let _lock = ctx.lock_bridge(&record.link)?;
    unplug(ctx, presence, record)?;
    let registry = ctx.registry()?;
    registry.update(record, before)?;
    publish::withdraw(ctx, &[record])?;
    let mut gone: Vec<_> = record.all_addresses().copied().collect();
    gone.retain(|ip| !before.holds(record.network.as_ref(), ip.ip()));
    registry.free(record, &gone)
}

/// Whether a request may name a NIC that an attachment to a vanished target has not returned yet.
/// `found` is the host's link of that name.
pub fn may_be_away(request: &Attachment, found: Option<&Option<Link>>) -> bool {
    let marked = |link: &Link| link.alias.as_deref().and_then(moved_from).is_some();
    let may_move = matches!(request.link.kind, None | Some(LinkKind::Phys));
    may_move && found.is_some_and(|found| found.as_ref().is_none_or(marked))
}

/// Calls [`recall`] if the request's NIC may be away.
pub fn recall_if_away(ctx: &Context, site: &mut Site<'_>, request: &Attachment) -> Result<()> {
    let found = links::find(&mut site.host, &request.link.name)?;
    match may_be_away(request, Some(&found)) {
        true => recall(ctx, request, &site.place.target),
        false => Ok(()),
    }
}

/// Brings back a requested NIC that was moved into a target which is gone.
pub fn recall(ctx: &Context, request: &Attachment, target: &Target) -> Result<()> {
    let name = &request.link.name;
    let registry = ctx.registry()?;
    for owner in registry.owners_using(name)? {
        let Some(found) = registry.attachment(&owner)? else {
            continue;
        };
        if found.kind != LinkKind::Phys || owner.target == *target {
            continue;
        }
        let target_state = target_state::ahead(ctx, &found);
        let Some(_lock) = ctx.try_lock_target(&owner.target)? else {
            continue;
        };
        // A real NIC proves the end of its namespace by coming home; a virtual one ends with it.
        let is_virtual = found.home.as_ref().is_some_and(|home| home.kind.is_some());
        match target_state {
            Ok(TargetState::Renewed(_) | TargetState::Recreated(_)) => {}
            Ok(ref gone @ TargetState::Gone(_))
                if !is_virtual || target_state::is_abandoned(ctx, &found, gone)? => {}
            Err(error) if error.kind() == Kind::Unreachable => return Err(error),
            _ => {
                let Owner { target, ifname, .. } = &owner;
                return Err(
                    Error::conflict(format!("`{name}` is in `{target}`, as `{ifname}`"))
                        .hint(format!("detach it first: netpipe detach {target} {ifname}")),
                );
            }
        }
        phys::await_home(ctx, &found)?;
        record(ctx, Presence::Gone, &found)?;
    }
    Ok(())
}
