//! Creates new attachments for one target, or for several in one transaction; each target gets all
//! or none. Each target is locked, entered and read once, and each plan sees the earlier ones.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::compare::{blocks_new_link, counterpart};
use super::draft::{Common, Draft};
use super::open::open;
use super::{Change, Outcome};
use crate::change::transaction::{self, Reservation, Work};
use crate::change::{recover, remove};
use crate::dhcp::silence;
use crate::link::steps;
use crate::multihomed;
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_context::targets::site::Site;
use netpipe_host::address::{neighbours, occupied};
use netpipe_plan::{Side, Step, VlanStep};
use netpipe_registry::record::{AttachmentRecord, Saved};
use netpipe_registry::{Taken, reservation_size};
use netpipe_resolve::{Inside, Place};
use netpipe_spec::{Attachment, Target, shown};
use netpipe_sys::link::Link;
use netpipe_sys::lock::Lock;
use netpipe_tenants::services;
use netpipe_tenants::services::admit::Claimed;

/// The maximum number of operations in a transaction (etcd's default of --max-txn-ops).
pub const OPERATIONS: usize = 128;

#[derive(Debug)]
pub struct Job<'a> {
    pub place: Place,
    /// The requests, in order.
    pub requests: Vec<&'a Attachment>,
}

/// Whether a request can be batched: it touches only its target and a bridge, and its addresses
/// need no allocation or lease.
pub fn is_plain(request: &Attachment) -> bool {
    !request.stands_alone() && !request.wants_auto()
}

/// The number of transaction operations for a plain request.
pub fn size(request: &Attachment) -> usize {
    2 + request.addresses.len()
}

/// Attaches to several targets, and returns each one's outcome. Returns none, with nothing changed,
/// if a request is not simply new or another process interfered.
pub fn attach(ctx: &Context, jobs: &[Job<'_>]) -> Option<Vec<Result<Vec<Outcome>>>> {
    match attempt(ctx, jobs) {
        None if neighbours::ask(ctx).is_ok_and(|asked| asked) => attempt(ctx, jobs),
        done => done,
    }
}

fn attempt(ctx: &Context, jobs: &[Job<'_>]) -> Option<Vec<Result<Vec<Outcome>>>> {
    let targets = jobs.iter().map(|job| &job.place.target);
    let _targets = ctx.lock_targets(targets).ok()?;
    if !jobs.iter().all(|job| job.place.is_current()) {
        return None;
    }
    let records = jobs.iter().map(|job| recover::target(ctx, &job.place));
    let records: Vec<_> = records.collect::<Result<_>>().ok()?;
    let sites = jobs
        .iter()
        .zip(&records)
        .map(|(job, records)| open(ctx, &job.place, None, &job.requests, records));
    let mut sites: Vec<_> = sites.collect::<Result<_>>().ok()?;
    let new = sites.iter_mut().zip(jobs).zip(&records);
    let new = new.map(|((site, job), records)| New {
        site,
        requests: &job.requests,
        records,
        replaced: None,
    });
    let done = make(ctx, new.collect(), false).ok()?.ok()?;
    let named = done.into_iter().zip(jobs).map(|(done, job)| {
        let target = &job.place.target;
        done.map_err(|error| match job.requests.as_slice() {
            [one] => error.while_doing(&format!("cannot attach `{target}` to `{}`", one.link.name)),
            all => error.while_doing(&format!(
                "cannot attach the {} links of `{target}`",
                all.len()
            )),
        })
    });
    Some(named.collect())
}

/// The record of a replaced attachment, before and after its link was taken down.
#[derive(Clone, Copy)]
pub struct ReplacedRecord<'a> {
    pub before: &'a AttachmentRecord,
    pub leaving: &'a AttachmentRecord,
}

/// The new attachments of an open, locked target.
pub struct New<'n, 'p> {
    pub site: &'n mut Site<'p>,
    pub requests: &'n [&'n Attachment],
    /// The existing records of the target.
    pub records: &'n [AttachmentRecord],
    pub replaced: Option<ReplacedRecord<'n>>,
}

/// Creates new attachments. Returns each target's outcome, or [`Taken`] if an address was taken.
/// Only one that runs `alone` may create shared objects and wait for them.
///
/// # Errors
/// The failure came before the reservation, so nothing has changed.
pub fn make(
    ctx: &Context,
    mut all: Vec<New<'_, '_>>,
    alone: bool,
) -> Result<Result<Vec<Result<Vec<Outcome>>>, Taken>> {
    // Held until the steps are done, so that no other process creates or removes these links
    // meanwhile.
    let (locks, mut common) = lock(ctx, &mut all, alone)?;
    let plans = all.iter_mut().map(|new| new.plan(ctx, &mut common, alone));
    let mut plans: Vec<Plan> = plans.collect::<Result<_>>()?;
    look_around(ctx, &mut all, &plans)?;
    let records = plans.iter().flat_map(|plan| &plan.records);
    if !alone && records.map(reservation_size).sum::<usize>() > OPERATIONS {
        return Err(not_together());
    }
    let mut claimed = Claimed::default();
    let mut records = plans.iter_mut().flat_map(|plan| &mut plan.records);
    let claim = |record: &mut AttachmentRecord| {
        services::admit::claim(ctx, record).map(|new| claimed.add(new))
    };
    let admitted = records.try_for_each(claim);
    let done = admitted.and_then(|()| run(ctx, all, plans, locks));
    if !matches!(&done, Ok(Ok(all)) if all.iter().all(Result::is_ok)) {
        claimed.undo(ctx);
    }
    done
}

/// Reserves and creates the planned attachments, and releases the locks.
fn run(
    ctx: &Context,
    all: Vec<New<'_, '_>>,
    plans: Vec<Plan>,
    locks: Vec<Lock>,
) -> Result<Result<Vec<Result<Vec<Outcome>>>, Taken>> {
    let works = all.into_iter().zip(&plans).map(|(new, plan)| {
        let leaving = new.replaced.map(|replaced| replaced.leaving);
        let reserve = |record| Reservation::new(record, leaving);
        Work {
            site: new.site,
            steps: &plan.steps,
            reservations: plan.records.iter().map(reserve).collect(),
        }
    });
    let done = transaction::run(ctx, works.collect(), locks)?;
    Ok(done.map(|done| {
        let warnings = plans.into_iter().map(|plan| plan.warnings);
        let ended = done.into_iter().zip(warnings);
        ended
            .map(|(records, warnings)| Ok(outcomes(records?, warnings)))
            .collect()
    }))
}

fn outcomes(records: Vec<AttachmentRecord>, warnings: Vec<Vec<String>>) -> Vec<Outcome> {
    let outcome = |(record, warnings)| Outcome {
        warnings,
        ..Outcome::new(Change::Attached, record)
    };
    records.into_iter().zip(warnings).map(outcome).collect()
}

/// Refuses plans that clash with a MAC on the segment, or that need probes which are still unsent.
fn look_around(ctx: &Context, all: &mut [New<'_, '_>], plans: &[Plan]) -> Result<()> {
    let requests = all.iter().flat_map(|new| new.requests).copied();
    let records = plans.iter().flat_map(|plan| &plan.records);
    let new: Vec<_> = requests.zip(records).collect();
    if let Some(New { site, .. }) = all.first_mut() {
        occupied::refuse_macs(ctx, &mut site.host, &new)?;
    }
    ctx.probes.complete()
}

/// Locks the host's links, and reads the facts that the plans share. A veth pair between targets is
/// covered by the targets' locks.
fn lock(ctx: &Context, all: &mut [New<'_, '_>], alone: bool) -> Result<(Vec<Lock>, Common)> {
    let requests = all.iter().flat_map(|new| new.requests);
    let names = requests.filter(|request| request.peer.is_none());
    let names: BTreeSet<_> = names.map(|request| &request.link.name).collect();
    let Some(New { site, requests, .. }) = all.first_mut() else {
        return Ok(Default::default());
    };
    let (mut locks, mut links) = ctx.lock_links(&mut site.host, &names)?;
    if let ([request], true) = (*requests, alone)
        && remove::may_be_away(request, links.get(&request.link.name))
    {
        // Recalling the NIC takes the same lock.
        drop(locks);
        remove::recall(ctx, request, &site.place.target)?;
        (locks, links) = ctx.lock_links(&mut site.host, &names)?;
    }
    Ok((locks, Common::read(ctx, links)?))
}

/// The planned attachments of one target.
#[derive(Default)]
struct Plan {
    records: Vec<AttachmentRecord>,
    warnings: Vec<Vec<String>>,
    steps: Vec<Step>,
}

impl New<'_, '_> {
    fn plan(&mut self, ctx: &Context, common: &mut Common, alone: bool) -> Result<Plan> {
        let site = &mut *self.site;
        let mut plan = Plan::default();
        let mut known = Cow::Borrowed(self.records);
        for request in self.requests {
            let segment = common.segment(ctx, &mut site.host, request)?;
            // Whether two links can share a NIC is known only once the first exists.
            if !alone && (segment.is_on_nic() || counterpart(request, &known).is_some()) {
                return Err(not_together());
            }
            let mut draft = Draft::new(ctx, site, request, &known, segment, common)?;
            let before = self.replaced.map(|replaced| replaced.before);
            draft.record.replaces = before.cloned().map(Box::new);
            let (boot_id, cookie) = (&draft.record.boot_id, draft.record.netns_cookie);
            let earlier = before.filter(|it| it.is_of(boot_id, cookie));
            if let Some(health) = earlier.and_then(AttachmentRecord::health) {
                draft.record.set_health(health);
            }
            let was_held = before.is_some_and(|before| before.leasing.held);
            // When an engine connects a container, no foreground process could renew the leases.
            let is_held = was_held || ctx.origin.network().is_some();
            draft.record.leasing.held |= is_held && !draft.record.leasing.asks.is_empty();
            let planned = draft.finish(ctx, site, request);
            let mut planned = planned.map_err(|error| suggest_ifname(error, request, &known))?;
            if let Some(earlier) = &site.earlier {
                silence::allow(ctx, earlier, &mut planned.steps);
            }
            if ctx.origin.leaves_link_on_host() {
                planned.steps.retain(is_for_host);
                planned.record.saved = Saved::default();
            }
            if !alone {
                if planned.steps.iter().any(is_shared) {
                    return Err(not_together());
                }
                foresee(&mut site.inside, &planned.record, &planned.steps);
                known.to_mut().push(planned.record.clone());
            }
            plan.records.push(planned.record);
            let mut warnings = planned.warnings;
            warnings.extend(multihomed::cut(&planned.steps, self.records));
            warnings.extend(past_the_vlan(site, request, &known));
            plan.warnings.push(warnings);
            plan.steps.extend(planned.steps);
        }
        Ok(plan)
    }
}

/// A warning for a container in a VLAN that is also on a network which is not netpipe's.
fn past_the_vlan(
    site: &Site<'_>,
    request: &Attachment,
    known: &[AttachmentRecord],
) -> Option<String> {
    let Target::Container(name) = &request.target else {
        return None;
    };
    request.port_vlan()?;
    let inside = &site.inside;
    let own = |link: &Link| {
        known
            .iter()
            .any(|one| one.owner.ifname.as_str() == link.name)
    };
    let mut others = inside
        .links
        .iter()
        .filter(|link| link.name != "lo" && !own(link));
    let other = others.find(|link| inside.addresses_of(link.index).next().is_some())?;
    Some(format!(
        "`{name}` is also on another network, through `{}`, where hosts reach it in spite of its \
         VLAN; to avoid that, start containers with `--network none`",
        shown(&other.name)
    ))
}

/// The error that makes the caller attach these one by one.
fn not_together() -> Error {
    Error::failed("these attachments cannot be made together")
}

/// Whether a step rules out batching. The first attachment creates shared objects alone, so that
/// the next group finds them, and waiting for a spanning tree port must not hold locks.
fn is_shared(step: &Step) -> bool {
    use Step::{AddBridge, AddRules, AwaitForwarding, Ovs, Vlan};
    matches!(
        step,
        AddBridge { .. }
            | AddRules(_)
            | AwaitForwarding { .. }
            | Ovs(_)
            | Step::SetSnooping { .. }
            | Vlan(VlanStep::SetFiltering { .. })
    )
}

/// Applies the steps to the target's snapshot, as far as the next attachment's plan needs it.
pub fn foresee(inside: &mut Inside, record: &AttachmentRecord, steps: &[Step]) {
    let dev = &record.owner.ifname;
    // A fake index that cannot collide: the kernel's have 31 bits.
    let index = u32::MAX - u32::try_from(inside.links.len()).unwrap_or_default();
    inside.links.push(Link {
        index,
        name: dev.to_string(),
        mac: Some(record.mac),
        mtu: record.mtu,
        up: true,
        ipv6: inside.has_ipv6() && record.mtu >= netpipe_spec::LEAST_MTU_OF_IPV6,
        ..Link::default()
    });
    steps::foresee(inside, steps);
}

/// Adds a hint to a conflict with another attachment's subnet: without `--ifname`, a request
/// creates a new attachment instead of extending that one.
fn suggest_ifname(error: Error, request: &Attachment, records: &[AttachmentRecord]) -> Error {
    let near = records
        .iter()
        .find(|record| blocks_new_link(request, record));
    match near {
        Some(record) if error.kind() == Kind::Conflict && request.ifname.is_none() => {
            let ifname = &record.owner.ifname;
            error
                .hint(format!("to add it to `{ifname}`, pass --ifname {ifname}"))
                .hint(format!(
                    "to make `{ifname}` match this command, pass --ifname {ifname} --exact"
                ))
        }
        _ => error,
    }
}

/// Whether a step also applies to a link that is left on the host.
fn is_for_host(step: &Step) -> bool {
    match step {
        Step::SetUp { side, .. }
        | Step::SetMtu { side, .. }
        | Step::SetSysctl { side, .. }
        | Step::AddAddress { side, .. }
        | Step::DelAddress { side, .. } => *side == Side::Host,
        Step::AddRoute(_)
        | Step::DelRoute(_)
        | Step::Announce { .. }
        | Step::AwaitForwarding { .. }
        | Step::Shape(_)
        | Step::Dhcp(_)
        | Step::Policy(_) => false,
        _ => true,
    }
}
