//! Attaches a target to a link: resolve → reserve → plan → exec → commit.

pub mod addresses;
pub mod batch;
pub mod compare;
pub mod draft;
mod earlier_script;
mod exact;
mod extend;
mod gateway;
pub mod group;
mod leftovers;
pub mod member;
pub mod neighbour_mtu;
pub mod omitted;
pub mod open;
pub mod pipework;
mod preview;
mod request;
mod segment;
pub mod served;
#[cfg(test)]
mod tests;

pub use exact::{attach_exactly, preview_exactly};
pub use preview::{dry_run, preview};
pub use request::{request, resolve_network_name};

use std::time::Duration;

use ipnetwork::IpNetwork;

use crate::change::transaction::{self, Reservation};
use crate::change::{recover, remove, repair};
use crate::inspect::self_managed::has_own_default_route;
use crate::link::veth;
use crate::services::{backend, offer};
use crate::{access, dhcp};
use compare::{Difference, conflict, counterpart};
use earlier_script::without_inherited_links;
use extend::extension;
use group::{New, ReplacedRecord};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::messages::while_doing;
use netpipe_context::targets::site::Site;
use netpipe_context::targets::target_state::Presence;
use netpipe_context::{Context, Origin};
use netpipe_host::address::neighbours;
use netpipe_host::bridge::repair as bridge_upkeep;
use netpipe_host::firewall;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::{TRIES, Taken};
use netpipe_resolve::Place;
use netpipe_spec::Attachment;
use netpipe_tenants::{Scope, services};
use open::open;

/// The number of retries to restore a replaced attachment while the store is unreachable.
const RETURNS: u32 = 5;

const BY_LABEL: &str = "give the container the label netpipe.in or netpipe.out, or change the network's \
                        default: netpipe network add NAME --in LIST";

const BY_SERVICE_LABEL: &str = "give the container the label netpipe.service";

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Change {
    Attached,
    Extended,
    Repaired,
    Replaced,
    /// Only its traffic shaping has changed.
    Reshaped,
    /// Only its access lists or its services have changed.
    Updated,
    Unchanged,
}

impl Change {
    /// Whether the link may have been created or recreated.
    pub fn is_new_link(self) -> bool {
        matches!(self, Self::Attached | Self::Repaired | Self::Replaced)
    }
}

#[derive(Debug)]
pub struct Outcome {
    pub change: Change,
    pub record: AttachmentRecord,
    /// The replaced attachment's addresses that this one does not have.
    pub freed: Vec<IpNetwork>,
    pub warnings: Vec<String>,
    /// The previous record, if the link has stayed and only its settings were replaced.
    pub changed_in_place: Option<Box<AttachmentRecord>>,
}

impl Outcome {
    pub fn new(change: Change, record: AttachmentRecord) -> Self {
        Self {
            change,
            record,
            freed: Vec::new(),
            warnings: Vec::new(),
            changed_in_place: None,
        }
    }

    /// Whether the previous link's lease holder may still be running, about to exit. A repair has
    /// already waited for it.
    pub fn outlives_holder(&self) -> bool {
        let is_held = self.change == Change::Repaired && self.record.leasing.held;
        self.change.is_new_link() && !is_held && self.changed_in_place.is_none()
    }
}

/// Attaches a target to a link, atomically and idempotently.
pub fn attach(ctx: &Context, request: &Attachment, wait: Option<Duration>) -> Result<Outcome> {
    let plugged = plug(ctx, request, wait, None);
    with_holder(ctx, request, plugged)
}

/// Attaches an engine's container whose record of an earlier run was just removed, with its leases.
pub fn after(
    ctx: &Context,
    request: &Attachment,
    earlier: Option<&AttachmentRecord>,
) -> Result<Outcome> {
    with_holder(ctx, request, plug(ctx, request, None, earlier))
}

/// Restarts the background lease holder of the new attachment, or of the restored one.
fn with_holder(ctx: &Context, request: &Attachment, plugged: Result<Outcome>) -> Result<Outcome> {
    if plugged.is_err() && request.replace {
        dhcp::hold::resume_replaced(ctx, request);
    }
    let mut outcome = plugged?;
    crate::change::resolver::offer(ctx, &mut outcome.record);
    // `status` reports the same, so an engine that fails now costs only this warning.
    let bypasses = access::bypass::find_bypasses(ctx, &outcome.record);
    outcome.warnings.extend(bypasses.unwrap_or_default());
    if outcome.record.is_host() {
        firewall::warn(ctx, |survey| survey.member(&outcome.record));
    }
    let is_new = matches!(outcome.change, Change::Repaired | Change::Replaced)
        && outcome.changed_in_place.is_none();
    if outcome.record.leasing.held
        && let Err(error) = dhcp::hold::resume(ctx, &outcome.record.owner, is_new)
    {
        let why = format!("no process renews its leases: {error}");
        outcome.warnings.push(why);
    }
    Ok(outcome)
}

fn plug(
    ctx: &Context,
    request: &Attachment,
    wait: Option<Duration>,
    earlier: Option<&AttachmentRecord>,
) -> Result<Outcome> {
    in_target(ctx, request, wait, |mut site, request, records| {
        site.earlier = earlier.cloned().map(Box::new);
        let mut outcome = create_or_extend(ctx, site, request, records)?;
        if matches!(ctx.origin, Origin::Typed(_)) {
            let warning = leftovers::describe_leftovers(ctx, request, &outcome.record, records);
            outcome.warnings.extend(warning);
        }
        Ok(outcome)
    })
}

fn create_or_extend(
    ctx: &Context,
    mut site: Site<'_>,
    request: &Attachment,
    records: &[AttachmentRecord],
) -> Result<Outcome> {
    let Some((record, difference)) = counterpart(request, records) else {
        return fresh(ctx, &mut site, request, records, None);
    };
    if !difference.is_none() {
        let allowed = ctx.origin.may_change(record);
        allowed.map_err(|error| match difference.lists {
            Some(_) => error.hint_instead(BY_LABEL),
            None if difference.services.is_some() => error.hint_instead(BY_SERVICE_LABEL),
            None => error,
        })?;
    }
    if difference.conflicts.is_empty() {
        return in_place(ctx, &mut site, request, record, records, difference);
    }
    remove::recall_if_away(ctx, &mut site, request)?;
    if !request.replace {
        return Err(conflict(record, &difference));
    }
    replace(ctx, site, &in_place_of(request, record), record)
}

/// The request that replaces an attachment, pinned to its interface.
fn in_place_of(request: &Attachment, record: &AttachmentRecord) -> Attachment {
    let mut request = compare::keep_lists(compare::keep_lasting(request, record), record);
    request.config.services = compare::wanted_services(&request, record);
    request.ifname = Some(record.owner.ifname.clone());
    request
}

/// Recreates the attachment that the request refers to, even if the request is only a subset of it.
pub fn anew(ctx: &Context, request: &Attachment, wait: Option<Duration>) -> Result<Outcome> {
    let made = in_target(ctx, request, wait, |mut site, request, records| {
        let Some((record, _)) = counterpart(request, records) else {
            return fresh(ctx, &mut site, request, records, None);
        };
        remove::recall_if_away(ctx, &mut site, request)?;
        replace(ctx, site, request, record)
    });
    with_holder(ctx, request, made)
}

/// Locks, recovers and opens a request's target, and runs `work` with its records.
fn in_target<T>(
    ctx: &Context,
    request: &Attachment,
    wait: Option<Duration>,
    work: impl FnOnce(Site<'_>, &Attachment, &[AttachmentRecord]) -> Result<T>,
) -> Result<T> {
    let target = match ctx.origin.leaves_link_on_host() {
        true => "the container".to_owned(),
        false => format!("`{}`", request.target),
    };
    while_doing(
        &format!("cannot attach {target} to `{}`", request.plug()),
        || {
            // The repairs below come before the target is opened.
            ctx.require_kernel()?;
            let (place, far, _locks) = veth::locked(ctx, request, wait)?;
            let request = &veth::canonical(request, far.as_ref());
            let records = recover::target(ctx, &place)?;
            let link = &request.link.name;
            let revived = bridge_upkeep::revive(ctx, link)?;
            netpipe_tenants::converge(ctx, Scope::ForRequest(request))?;
            recover::free_ports(ctx, &place.target, request)?;
            let done = without_inherited_links(ctx, &place, request, records, |records| {
                work(
                    open(ctx, &place, far, &[request], records)?,
                    request,
                    records,
                )
            });
            done.map_err(|error| mended(error, revived, &format!("the bridge `{link}`")))
        },
    )
}

/// Tells of a repair that came before a failure. It stays, as `check --repair` would make it too.
fn mended(error: Error, did: bool, what: &str) -> Error {
    match did {
        true => error.hint(format!(
            "{what} differed from its record, and has been repaired"
        )),
        false => error,
    }
}

/// Retries while other processes take the addresses that `auto` chose.
fn until_free<T>(
    ctx: &Context,
    site: &mut Site<'_>,
    request: &Attachment,
    mut attempt: impl FnMut(&mut Site<'_>) -> Result<Result<T, Taken>>,
) -> Result<T> {
    // No link is locked between attempts: freeing an address may need the same lock, and probes are
    // slow.
    while site.lost < TRIES {
        match attempt(site) {
            Ok(Ok(outcome)) => return Ok(outcome),
            Ok(Err(taken)) => make_way(ctx, request, taken)?,
            Err(_) if neighbours::ask(ctx)? => continue,
            Err(_) if recover::make_room(ctx, &std::mem::take(&mut site.full))? => continue,
            Err(error) => return Err(error),
        }
        site.lost += 1;
    }
    Err(Error::failed("other processes keep taking the chosen addresses").hint("try again"))
}

/// Creates a new attachment, possibly in place of a removed one.
fn fresh(
    ctx: &Context,
    site: &mut Site<'_>,
    request: &Attachment,
    records: &[AttachmentRecord],
    replaced: Option<ReplacedRecord<'_>>,
) -> Result<Outcome> {
    until_free(ctx, site, request, |site| {
        let new = New {
            site,
            requests: &[request],
            records,
            replaced,
        };
        transaction::only(group::make(ctx, vec![new], true)?)
    })
}

/// Succeeds if a taken address is worth a retry: `auto` chose it, or a crashed netpipe on this host
/// had left it behind.
fn make_way(ctx: &Context, request: &Attachment, taken: Taken) -> Result<()> {
    let given = request.given_ips().any(|ip| ip == taken.ip);
    if !given || recover::free_abandoned(ctx, &taken)? {
        return Ok(());
    }
    if taken.held.holder.is_some()
        || taken.held.service().is_some()
        || (taken.held.is_engines() && ctx.origin.network().is_none())
    {
        return Err(taken.into());
    }
    match (&taken.held.owner, request.reserved) {
        // The reservation changed concurrently.
        (None, true) => Ok(()),
        (None, false) => Err(Error::from(taken).hint(
            "to use the reserved address, pass --reserved, or `reserved: true` in a topology",
        )),
        (Some(_), _) => Err(taken.into()),
    }
}

/// Updates `named`, `unprobed` and `own_port_security` from a repeated request. Returns the record if it changed.
fn told(
    ctx: &Context,
    site: &Site<'_>,
    request: &Attachment,
    record: &AttachmentRecord,
) -> Result<Option<AttachmentRecord>> {
    let mut told = record.clone();
    if request.ifname.is_some() && !record.is_of(ctx.boot_id()?, site.inside.cookie) {
        told.named = Some(true);
    }
    if request.is_from_pipework && told.pipework_for.is_some() {
        told.pipework_for = Some(site.place.container.clone().unwrap_or_default());
    }
    told.leasing.unprobed |= request.no_probe;
    if let Some(inherited) = &mut told.inherited {
        inherited.own_port_security |= request.port_security;
    }
    if told == *record {
        return Ok(None);
    }
    ctx.registry()?.update(record, &told)?;
    Ok(Some(told))
}

/// Changes an attachment that does not conflict with the request. Its access lists and services come first, so that
/// a link which is repaired or extended never has the earlier ones.
fn in_place(
    ctx: &Context,
    site: &mut Site<'_>,
    request: &Attachment,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    mut difference: Difference,
) -> Result<Outcome> {
    if !difference.is_update() {
        return extend_or_keep(ctx, site, request, record, records, &difference);
    }
    let (lists, services) = (difference.lists.take(), difference.services.take());
    let (network, names) = (
        record.network.as_ref(),
        services.as_deref().unwrap_or_default(),
    );
    services::admit::admit_in(ctx, names, network)?;
    let new = services::admit::missing(ctx, network, names)?;
    let mut updated = record.clone();
    let update = || {
        if let Some(lists) = lists {
            updated = access::set(ctx, record, lists, |_| {})?;
        }
        if let Some(services) = &services {
            updated = offer::with_services(ctx, site, record, services)?;
        }
        let current = |one: &AttachmentRecord| match one.owner == updated.owner {
            true => updated.clone(),
            false => one.clone(),
        };
        let records = Vec::from_iter(records.iter().map(current));
        extend_or_keep(ctx, site, request, &updated, &records, &difference)
    };
    match update() {
        Ok(outcome) if outcome.change == Change::Unchanged => Ok(Outcome {
            change: Change::Updated,
            ..outcome
        }),
        Ok(outcome) => Ok(outcome),
        Err(mut error) => {
            ctx.interrupt.clear();
            if updated.backend != record.backend
                && let Err(why) = backend::restore(ctx, record)
            {
                error = error.hint(format!("the new services stay: {why}"));
            }
            if let Err(why) = access::set(ctx, record, record.lists(), |_| {}) {
                error = error.hint(format!("the new access lists stay: {why}"));
            }
            new.undo(ctx);
            Err(error)
        }
    }
}

/// Repairs an existing attachment that does not conflict with the request, and adds what is
/// missing.
fn extend_or_keep(
    ctx: &Context,
    site: &mut Site<'_>,
    request: &Attachment,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    difference: &Difference,
) -> Result<Outcome> {
    let told = told(ctx, site, request, record)?;
    let record = told.as_ref().unwrap_or(record);
    let repaired = repair::record(ctx, site, record, records, repair::InsideRepair::Skip)?;
    let record = repaired.as_ref().unwrap_or(record);
    if difference.is_none() {
        let change = match repaired {
            Some(_) => Change::Repaired,
            None => Change::Unchanged,
        };
        return Ok(Outcome::new(change, record.clone()));
    }
    until_free(ctx, site, request, |site| {
        let extension = extension(ctx, site, request, record, difference)?;
        ctx.probes.complete()?;
        let reservation = Reservation {
            pending: &extension.pending,
            known: Some(record),
            fresh: extension.pending.adding.iter().map(|ip| ip.ip()).collect(),
        };
        let done = transaction::install(ctx, site, &extension.steps, reservation, None)?;
        Ok(done.map(|record| Outcome {
            warnings: extension.warnings,
            ..Outcome::new(Change::Extended, record)
        }))
    })
    .map_err(|error| {
        mended(
            error,
            repaired.is_some(),
            &format!("`{}`", record.owner.ifname),
        )
    })
}

/// Takes the old attachment down and creates the new one; restores the old one on failure. One of
/// them is always recorded, and the old addresses stay reserved until the new one is complete.
fn replace(
    ctx: &Context,
    site: Site<'_>,
    request: &Attachment,
    record: &AttachmentRecord,
) -> Result<Outcome> {
    access::admit(ctx, &request.lists(), request.network.as_ref()).map_err(|error| {
        if record.lists().is_empty() {
            return error;
        }
        error.hint("to drop the access lists, omit them and pass --exact")
    })?;
    services::admit::admit_in(ctx, &request.services, request.network.as_ref()).map_err(
        |error| match request.services == record.service_names() {
            true => {
                error.hint("a replacement keeps the services; to leave them, pass --no-service")
            }
            false => error,
        },
    )?;
    let keeps_own_default = has_own_default_route(ctx, &site, record)?;
    let place = site.place;
    let far = site.far.map(|far| far.place);
    // The old attachment's far end may be in a third target.
    let _locks = ctx.lock_ends(record)?;
    let given_up = dhcp::given_up(record, request);
    // Release the leases while the link can still send.
    let broken = remove::give_back(ctx, Presence::Here(place), record, &given_up).pop();
    let room = match broken {
        Some((_, error)) => Err(error),
        None => remove::make_room(ctx, place, record),
    };
    let replaced = room.and_then(|leaving| {
        let mut others = ctx.registry()?.of_target(&place.target)?;
        others.retain(|other| other.owner != record.owner);
        let mut again = open(ctx, place, far, &[request], &others)?;
        again.inside.is_self_managed = keeps_own_default;
        let replaced = ReplacedRecord {
            before: record,
            leaving: &leaving,
        };
        fresh(ctx, &mut again, request, &others, Some(replaced))
    });
    match replaced {
        Ok(outcome) => {
            crate::change::resolver::forget(ctx, record);
            let has = |ip: &&IpNetwork| {
                let mut held = outcome.record.all_addresses();
                held.any(|held| held.ip() == ip.ip())
            };
            let freed = record.all_addresses().filter(|ip| !has(ip));
            Ok(Outcome {
                change: Change::Replaced,
                freed: freed.copied().collect(),
                ..outcome
            })
        }
        Err(error) => Err(match put_back_patiently(ctx, place, record) {
            Ok(()) => error.hint("the previous attachment has been restored"),
            Err(why) => error.hint(format!(
                "the previous attachment could not be restored ({why}); repair it: \
                 netpipe check {} --repair",
                place.target
            )),
        }),
    }
}

/// Restores the old attachment, retrying while the store is unreachable.
fn put_back_patiently(ctx: &Context, place: &Place, record: &AttachmentRecord) -> Result<()> {
    ctx.interrupt.clear();
    let mut back = put_back(ctx, place, record);
    for _ in 0..RETURNS {
        let away = matches!(&back, Err(why) if why.kind() == Kind::Unreachable);
        if !away || ctx.interrupt.pause(Duration::from_secs(1)).is_err() {
            break;
        }
        back = put_back(ctx, place, record);
    }
    back
}

/// Restores an attachment, however much of it has been taken down.
pub fn put_back(ctx: &Context, place: &Place, record: &AttachmentRecord) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(now) = registry.attachment(&record.owner)? else {
        return Err(Error::failed("its record no longer exists"));
    };
    let mut site = Site::recorded(ctx, place, &now)?;
    let records = registry.of_target(&place.target)?;
    match repair::record(
        ctx,
        &mut site,
        &now,
        &records,
        repair::InsideRepair::Restore,
    )? {
        None if now.is_unfinished() => registry.activate(&now).map(drop),
        _ => Ok(()),
    }
}
