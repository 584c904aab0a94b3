//! Addresses from DHCP and SLAAC: requested during an attach, renewed, and released.

pub mod hold;
pub mod holding;
pub mod judge;
pub mod silence;
mod taken;

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::inspect::self_managed::is_site_self_managed;
use crate::link::{displaced, nic_side};
use judge::{Bench, judge};
use netpipe_base::{Error, Result, now};
use netpipe_context::Context;
use netpipe_context::locks::TargetLock;
use netpipe_context::messages::while_doing;
use netpipe_context::targets::site::Site;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::undo::with_leftover;
use netpipe_exec::Executor;
use netpipe_plan::{DhcpStep, Step, lease as plan, leased_routes, update};
use netpipe_registry::lease::{Lease, LeaseKind};
use netpipe_registry::record::{AttachmentRecord, Owner, State};
use netpipe_resolve::{Inside, Place};
use netpipe_spec::{Attachment, IfName, Target, listed};
use netpipe_sys::dhcp::Given;

/// Validates the servers' answers and turns them into leases.
fn judged(
    ctx: &Context,
    record: &AttachmentRecord,
    inside: &Inside,
    given: &[Given],
) -> Result<Vec<Lease>> {
    let bench = Bench {
        record,
        inside,
        defaults: plan::takes_defaults(record, inside),
    };
    let mut all: Vec<Lease> = Vec::new();
    for one in given {
        let (leases, left_out) = judge(&bench, one)?;
        left_out.into_iter().for_each(|text| ctx.warn(text));
        for lease in leases {
            // A DHCPv6 address may be in a prefix that routers advertise.
            let has = |other: &Lease| other.address.ip() == lease.address.ip();
            if !all.iter().any(has) {
                all.push(lease);
            }
        }
    }
    Ok(all)
}

/// The changes that new leases of some kinds cause.
struct Change {
    after: AttachmentRecord,
    steps: Vec<Step>,
    fresh: Vec<IpAddr>,
    gone: Vec<IpNetwork>,
    /// Whether only the addresses' lifetimes change, because the container manages the rest.
    is_lifetime_only: bool,
}

impl Change {
    fn of(
        record: &AttachmentRecord,
        kinds: &[LeaseKind],
        new: Vec<Lease>,
        inside: &Inside,
    ) -> Result<Self> {
        let all = record.leasing.leases.iter().cloned();
        let (old, kept): (Vec<Lease>, Vec<Lease>) =
            all.partition(|lease| kinds.contains(&lease.kind));
        let on_link = |lease: &Lease| plan::is_on(record, lease, inside);
        // A recreated link has none of the old leases yet.
        let there: Vec<Lease> = old.iter().filter(|lease| on_link(lease)).cloned().collect();
        let change = plan::LeaseChange {
            record,
            old: &there,
            new: &new,
            inside,
        };
        let is_lifetime_only = inside.is_self_managed
            && !record.is_unfinished()
            && is_renewal(&old, &new)
            && !has_new_router(record, &old, &new, inside);
        let mut steps = match is_lifetime_only {
            true => change.extend_lifetimes(now()),
            false => change.steps(now())?,
        };
        let mut after = record.clone();
        after.leasing.leases = kept;
        after.leasing.leases.extend(new);
        after.leasing.leases.sort_by_key(|lease| lease.kind);
        steps.splice(..0, update::plan_host_side(Some(record), &after)?);
        // The replaced attachment holds its addresses until the replacement is complete.
        let replaced = record.replaces.iter();
        let replaced = replaced.flat_map(|before| before.all_addresses());
        let had = record.all_addresses().chain(replaced);
        let had: Vec<IpAddr> = had.map(|ip| ip.ip()).collect();
        let has: Vec<IpAddr> = after.all_addresses().map(|ip| ip.ip()).collect();
        let fresh = has.iter().filter(|ip| !had.contains(ip)).copied().collect();
        let gone = old.iter().map(|lease| lease.address);
        Ok(Self {
            fresh,
            gone: gone.filter(|ip| !has.contains(&ip.ip())).collect(),
            after,
            steps,
            is_lifetime_only,
        })
    }

    /// Runs the steps once the addresses are reserved. Returns the updated record and the addresses
    /// to free.
    fn run(
        self,
        executor: &mut Executor<'_>,
        ways: &[Step],
    ) -> Result<(AttachmentRecord, Vec<IpNetwork>)> {
        executor.run(&self.steps)?;
        executor.run(ways)?;
        if let Some(step) = self.announcement() {
            executor.run(&[step])?;
        }
        Ok((self.after, self.gone))
    }

    fn announcement(&self) -> Option<Step> {
        let new: Vec<IpAddr> = self.after.leasing.addresses().map(|ip| ip.ip()).collect();
        let tell = self.after.announces() && !new.is_empty() && !self.is_lifetime_only;
        tell.then(|| Step::Announce {
            dev: self.after.owner.ifname.clone(),
            port: self.after.host_ifname.clone(),
            mac: self.after.mac,
            addresses: new,
        })
    }
}

/// Whether the server names another router, while the link still has its default route through the old one.
fn has_new_router(
    record: &AttachmentRecord,
    old: &[Lease],
    new: &[Lease],
    inside: &Inside,
) -> bool {
    let [before, now] = [old, new].map(|all| all.iter().find_map(|lease| lease.default_via));
    let link = inside.link(&record.owner.ifname).map(|link| link.index);
    let mut defaults = inside
        .routes
        .iter()
        .filter(|it| it.is_default() && Some(it.link) == link);
    before != now && defaults.any(|route| route.gateway == before)
}

/// Whether `new` extends leases that are still valid.
fn is_renewal(old: &[Lease], new: &[Lease]) -> bool {
    let valid = old.iter().filter(|lease| !lease.is_over(now()));
    let addresses = |lease: &Lease| lease.address;
    !new.is_empty() && valid.map(addresses).eq(new.iter().map(addresses))
}

/// Reserves and configures the leases that the executor obtained. If a DHCPv4 address is in use,
/// the server is asked for another. Adds the reserved addresses to `fresh`. Returns the updated
/// record, and the addresses to free after the commit.
///
/// # Errors
/// A conflict if an address is taken, or the failed step. The caller rolls back.
pub fn apply_leases(
    ctx: &Context,
    executor: &mut Executor<'_>,
    inside: &Inside,
    record: &AttachmentRecord,
    fresh: &mut Vec<IpAddr>,
) -> Result<(AttachmentRecord, Vec<IpNetwork>)> {
    let kept = silence::kept(ctx, executor);
    for times in 0.. {
        let given = executor.given();
        if given.is_empty() {
            break;
        }
        let refusal = match taken::on_segment(ctx, executor, record)? {
            Some(refusal) => refusal,
            None => {
                let (change, ways) = changed(ctx, executor, inside, record, &given, &kept)?;
                let reserved =
                    ctx.registry()?
                        .reserve(&change.after, Some(record), &change.fresh)?;
                let Err(taken) = reserved else {
                    fresh.extend(&change.fresh);
                    return change.run(executor, &ways);
                };
                taken::in_registry(ctx, taken)?
            }
        };
        taken::another(executor, record, refusal, times)?;
    }
    Ok((record.clone(), Vec::new()))
}

/// The changes that new leases cause, and the host's routes to them.
fn changed(
    ctx: &Context,
    executor: &mut Executor<'_>,
    inside: &Inside,
    record: &AttachmentRecord,
    given: &[Given],
    kept: &[Lease],
) -> Result<(Change, Vec<Step>)> {
    let kinds: Vec<LeaseKind> = given.iter().map(kind_of).collect();
    let mut new = judged(ctx, record, inside, given)?;
    silence::backdate(ctx, record, &mut new, kept);
    for error in leased_routes::unreached(record, &new) {
        // A new attachment is all or nothing; an existing one survives a move to another subnet.
        if record.state == State::Pending && !record.restoring {
            return Err(error);
        }
        ctx.warn(format!("left out: {error}"));
    }
    let mut change = Change::of(record, &kinds, new, inside)?;
    let added: Vec<IpNetwork> = change.after.leasing.addresses().copied().collect();
    let ways = nic_side::routes_to(executor.host(), &change.after, &added)?;
    let replaced = displaced::by_steps(record, &change.steps);
    change.after.saved = displaced::both(&record.saved, replaced);
    Ok((change, ways))
}

fn kind_of(given: &Given) -> LeaseKind {
    match given {
        Given::V4(_) => LeaseKind::Dhcp,
        Given::V6(_) => LeaseKind::Dhcp6,
        Given::Routers(_) => LeaseKind::Slaac,
    }
}

/// Changes the leases of an attachment whose link exists, atomically. The new leases are the answers
/// to `questions`, or the lease that the holder was `given`. Returns the updated record.
///
/// # Errors
/// The failed step; everything is as before.
pub fn change(
    ctx: &Context,
    site: &mut Site<'_>,
    record: &AttachmentRecord,
    questions: &[Step],
    given: Option<Given>,
) -> Result<AttachmentRecord> {
    site.inside.is_self_managed = is_site_self_managed(ctx, site, record)?;
    let registry = ctx.registry()?;
    let target = Some((&site.place.netns, &mut site.target));
    let mut executor = Executor::new(&mut site.host, target, &ctx.interrupt);
    let mut fresh = Vec::new();
    let done = executor.run(questions).and_then(|()| {
        if let Some(given) = given {
            executor.take(given);
        }
        apply_leases(ctx, &mut executor, &site.inside, record, &mut fresh)
    });
    match done {
        Ok((after, gone)) => {
            executor.commit();
            registry.free(&after, &gone)?;
            Ok(after)
        }
        Err(error) => {
            let leftover = executor.roll_back();
            let forgotten = match registry.attachment(&record.owner)? {
                Some(now) if now != *record => registry.update(&now, record).and_then(|()| {
                    let mut gone: Vec<_> = now.all_addresses().copied().collect();
                    gone.retain(|ip| fresh.contains(&ip.ip()));
                    registry.free(&now, &gone)
                }),
                _ => Ok(()),
            };
            Err(with_leftover(error, leftover, forgotten))
        }
    }
}

/// Removes leases from the link and the record. With `tell`, also releases them at the servers.
fn drop_leases(
    ctx: &Context,
    site: &mut Site<'_>,
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
    tell: bool,
) -> Result<AttachmentRecord> {
    let inside = &site.inside;
    let change = Change::of(record, kinds, Vec::new(), inside)?;
    let mut steps = Vec::new();
    if tell {
        // Release first, while the routes to the servers exist.
        let back = plan::give_back(record, kinds);
        let release = |step: &Step| matches!(step, Step::Dhcp(DhcpStep::Release(_)));
        steps.extend(back.into_iter().filter(release));
    }
    steps.extend(change.steps);
    // Continue despite failures: the end of a lease cannot be undone.
    let failed = site.executor(ctx).run_all(&steps);
    for (step, why) in failed {
        let command = step.command(&site.place.enter());
        ctx.warn(format!("not done: `{command}`: {why}"));
    }
    let registry = ctx.registry()?;
    registry.update(record, &change.after)?;
    registry.free(record, &change.gone)?;
    Ok(change.after)
}

/// The replaced attachment's leases that the new one does not continue. Another link has another
/// server, and another client id gets another lease.
pub fn given_up(record: &AttachmentRecord, request: &Attachment) -> Vec<LeaseKind> {
    let same = record.link == request.link.name
        && record.vlan == request.port_vlan()
        && record.leasing.told.client_id == request.dhcp_client_id;
    let asked: Vec<_> = request.addresses.iter().filter_map(LeaseKind::of).collect();
    let mut kinds = record.leasing.asks.clone();
    kinds.retain(|kind| !same || !asked.contains(kind));
    kinds
}

fn meant(record: &AttachmentRecord) -> Result<Vec<LeaseKind>> {
    match record.leasing.asks.is_empty() {
        false => Ok(record.leasing.asks.clone()),
        true => Err(Error::usage(format!(
            "`{}` of `{}` has fixed addresses only",
            record.owner.ifname, record.owner.target
        ))
        .hint("attach it with `dhcp`, `dhcp6` or `slaac` as ADDRESS")),
    }
}

/// The named attachment of a target, or else its only one with leases.
pub fn owner(ctx: &Context, target: &Target, ifname: Option<&IfName>) -> Result<Owner> {
    let name = ctx.recorded(target)?;
    if let Some(ifname) = ifname {
        return Ok(ctx.owner(&name, ifname));
    }
    let mut all = ctx.registry()?.of_target(&name)?;
    all.retain(|record| !record.leasing.asks.is_empty());
    match all.as_slice() {
        [one] => Ok(one.owner.clone()),
        [] => Err(
            Error::not_found(format!("`{target}` has no attachment with leases"))
                .hint("attach it with `dhcp`, `dhcp6` or `slaac` as ADDRESS"),
        ),
        several => {
            let names = listed(several.iter().map(|record| &record.owner.ifname));
            let why = format!("it has several interfaces with leases: {names}");
            Err(Error::usage(why).hint("name one"))
        }
    }
}

/// The record of an attachment of this host that has leases.
fn recorded(ctx: &Context, owner: &Owner) -> Result<AttachmentRecord> {
    let record = ctx.registry()?.attachment(owner)?;
    let record = record.ok_or_else(|| {
        Error::not_found(format!(
            "`{}` has no attachment `{}`",
            owner.target, owner.ifname
        ))
        .hint("`netpipe list` shows all attachments")
    })?;
    meant(&record)?;
    Ok(record)
}

/// An attachment's place; an error if its link is not there as recorded.
fn linked(ctx: &Context, record: &AttachmentRecord, target_state: TargetState) -> Result<Place> {
    let Owner { target, ifname, .. } = &record.owner;
    let place = target_state.or_refuse(target)?;
    if !record.is_of(ctx.boot_id()?, place.netns.cookie()?) || record.is_unfinished() {
        return Err(
            Error::failed(format!("`{ifname}` is not in `{target}` as it is recorded"))
                .hint(format!("restore it: netpipe check {target} --repair")),
        );
    }
    Ok(*place)
}

/// Records whether the leases are to be there at all times. The caller holds the target's lock.
fn set_held(ctx: &Context, record: &AttachmentRecord, held: bool) -> Result<AttachmentRecord> {
    let mut after = record.clone();
    after.leasing.held = held;
    if after != *record {
        ctx.registry()?.update(record, &after)?;
    }
    Ok(after)
}

/// An attachment's place and record, under the locks of its ends.
fn locked_record(
    ctx: &Context,
    owner: &Owner,
) -> Result<(Place, AttachmentRecord, Vec<TargetLock>)> {
    let locked = target_state::locked(ctx, &recorded(ctx, owner)?)?;
    let locked = locked.ok_or_else(|| Error::not_found("it was detached meanwhile"))?;
    let place = linked(ctx, &locked.record, locked.target_state)?;
    Ok((place, locked.record, locked.locks))
}

/// Renews all of an attachment's leases, keeping the addresses if the servers agree.
pub fn renew(ctx: &Context, owner: &Owner) -> Result<AttachmentRecord> {
    let doing = format!("cannot renew the leases of `{}`", owner.target);
    while_doing(&doing, || {
        let (place, record, _locks) = locked_record(ctx, owner)?;
        let mut site = Site::open(ctx, &place, |_| Vec::new())?;
        let questions = plan::questions(&record, &record.leasing.asks, &site.inside);
        change(ctx, &mut site, &record, &questions, None)
    })
}

/// Releases an attachment's leases. The attachment stays, without those addresses.
///
/// # Errors
/// Not found; a conflict if a holder is running, which would request them again; or a failure of
/// the store or the kernel.
pub fn release_all(ctx: &Context, owner: &Owner) -> Result<AttachmentRecord> {
    let doing = format!("cannot release the leases of `{}`", owner.target);
    while_doing(&doing, || {
        if let Some(pid) = hold::holder(ctx, owner) {
            return Err(Error::conflict(format!("process {pid} renews them"))
                .hint(format!("`kill {pid}` stops it, and it then releases them")));
        }
        let (place, record, _locks) = locked_record(ctx, owner)?;
        release_at(ctx, &place, &set_held(ctx, &record, false)?)
    })
}

/// Releases the leases in an open namespace. The caller holds the target's lock.
fn release_at(ctx: &Context, place: &Place, record: &AttachmentRecord) -> Result<AttachmentRecord> {
    let mut kinds = record.leasing.asks.clone();
    // SLAAC addresses cannot be released.
    kinds.retain(|kind| *kind != LeaseKind::Slaac);
    let mut site = Site::open(ctx, place, |_| Vec::new())?;
    drop_leases(ctx, &mut site, record, &kinds, true)
}

/// The attachments with DHCP or SLAAC, of one target or of all.
pub fn list(ctx: &Context, target: Option<&Target>) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let mut all = match target {
        Some(target) => registry.of_target(&ctx.recorded(target)?)?,
        None => registry.attachments()?.records,
    };
    all.retain(|record| !record.leasing.asks.is_empty());
    Ok(all)
}
