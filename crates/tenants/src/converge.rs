//! Brings the hub, the host's NAT and the tenants' routers to the state that the records ask for.
//!
//! Callers use [`plan`] and [`converge`]; nothing else changes a router.
//!
//! Locks are taken in the order links, routes, services. The hub's rules
//! come before any tunnel, and before NAT, which would let a container send as this host. NAT's rules come before
//! an uplink, which they keep from the host's services, and are removed after the last one.
//!
//! Nothing here has a record of its own, so each comparison also finishes what a crash has left. Only stale
//! connections need [notes](flow_notes) for that.

use std::collections::BTreeSet;
use std::slice::from_ref;

use crate::change::{Change, Focus, Plan};
use crate::mesh::model::MeshChange;
use crate::nat::uplinks;
use crate::ports::wanted::has_elements;
use crate::ports::{bound, every_host};
use crate::reused;
use crate::router::compare::Leeway;
use crate::router::leg;
use crate::served::{Named, Networks};
use crate::{access, flow_notes, host_member, hub, lookup, nat, router, services, tables};
use netpipe_base::{Kind, Result};
use netpipe_context::Context;
use netpipe_exec::overlay;
use netpipe_host::lent;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Attachment, NetworkName, NetworkSpec, TenantName};
use netpipe_sys::lock::Lock;

/// A scope that `check` reports on its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// The hub of a fabric, with the host's rules for the transport.
    Hub,
    /// The host's NAT table, forwarding switches, and gateways on bridges.
    Nat,
    /// The host's table and routes as a member of tenants' networks.
    Member,
    Router(TenantName),
}

/// What to converge. A scope that concerns no router and no NAT takes no lock.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    /// All parts. The fault of one tenant or network is only a warning.
    Host,
    Part(&'a Part),
    /// What a killed removal of networks may have left: the existing routers, and NAT.
    Leftovers,
    /// A router, if nothing needs it. With `force`, containers on a router without networks do not count.
    UnusedRouter {
        tenant: &'a TenantName,
        force: bool,
    },
    /// The host's NAT, if no network needs it.
    UnusedNat,
    /// The gateway that an attachment needs before it can be made.
    ForRequest(&'a Attachment),
    /// The gateway and the published ports of a recorded attachment.
    ForRecord(&'a AttachmentRecord),
    /// The host's own addresses, routes, tunnels or forwarding have changed.
    HostRouting,
    /// An engine's published ports, or its address for the host, may have changed.
    HostGateway,
    /// The records of networks have changed from the first list to the second. Each is of one tenant, or of none.
    Networks(&'a [Named], &'a [Named]),
    /// The records of these attachments have been written, and their links are about to be created.
    NewAttachments(&'a [&'a AttachmentRecord]),
    /// The links of these attachments have been created or repaired.
    Linked(&'a [&'a AttachmentRecord]),
    /// The records of these attachments have been changed, renamed or deleted. One that is marked as detaching has
    /// lost its link.
    Attachments(&'a [&'a AttachmentRecord]),
    /// An attachment's record has changed from the first to the second, in nothing but its owner or its names.
    Renamed(&'a AttachmentRecord, &'a AttachmentRecord),
    /// Only the services or the health of these attachments have changed. This does not wait for the lock of the routes.
    Backends(&'a [&'a AttachmentRecord]),
    /// An attachment leaves its services, because its link is about to be removed.
    Leaving(&'a AttachmentRecord),
    /// The services in all routers: a host is drained or unreachable, or a service or a port on every host has gone.
    Services,
    /// The agent has seen these changes of a tenant in the store. Routes take no lock, names that of the routes, and
    /// backends that of the services.
    Mesh(&'a TenantName, &'a [MeshChange]),
}

/// How much of a router's access lists and services a comparison reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// Only the parts that belong to no attachment, unless these differ.
    Frame,
    Whole,
}

/// Compares a part with the records. It changes nothing and takes no lock.
pub fn plan(ctx: &Context, part: &Part) -> Result<Plan> {
    plan_to(ctx, part, Depth::Whole)
}

/// The same to a given depth.
pub fn plan_to(ctx: &Context, part: &Part, depth: Depth) -> Result<Plan> {
    let leeway = match depth {
        Depth::Frame => Leeway::Frame,
        Depth::Whole => Leeway::None,
    };
    let served = || lookup::networks(ctx);
    Ok(match part {
        Part::Hub => hub::compare::plan(ctx)?.into(),
        Part::Nat => {
            let mut plan = nat::compare::plan(ctx, &served()?, true)?;
            if flow_notes::has_abandoned(ctx) {
                let line = "an interrupted command has left connections with their old translation";
                plan.changes.push(Change::new(line.into(), Vec::new()));
            }
            plan
        }
        Part::Member => host_member::compare::plan(ctx)?.into(),
        Part::Router(name) => router::compare::plan(ctx, &served()?, name, &[], leeway)?.into(),
    })
}

/// Makes a scope match the records, after whatever has to be there first. Returns whether anything changed.
///
/// To undo it, put the earlier records back and converge again. The caller may hold the locks of targets, but
/// those of links only with [`Scope::NewAttachments`], [`Scope::Linked`] and [`Scope::Attachments`].
pub fn converge(ctx: &Context, scope: Scope<'_>) -> Result<bool> {
    // This comes first, so that no freed address or port is used again while flows still lead there.
    let has_cleaned_up = flow_notes::finish_abandoned(ctx)?;
    Ok(converge_scope(ctx, scope)? || has_cleaned_up)
}

fn converge_scope(ctx: &Context, scope: Scope<'_>) -> Result<bool> {
    match scope {
        Scope::Host => host(ctx),
        Scope::Part(Part::Hub) => ctx.lock_routes().and_then(|_lock| hub::compare::run(ctx)),
        Scope::Part(Part::Nat) => whole_nat(ctx, None),
        Scope::Part(Part::Member) => host_member::compare::run(ctx),
        Scope::Part(Part::Router(name)) => gateways(ctx, Some(name), None, &[], Leeway::None),
        Scope::Leftovers => {
            Ok(routers(ctx, lookup::routers(ctx)?)? | converge(ctx, Scope::HostRouting)?)
        }
        Scope::UnusedRouter { tenant, force } => unused_router(ctx, tenant, force),
        Scope::UnusedNat => {
            let served = lookup::networks(ctx)?;
            let is_left = !served.nat().is_needed() && nat_differs(ctx, &served)?;
            Ok(is_left && gateways(ctx, None, None, &[], Leeway::None)?)
        }
        Scope::ForRequest(request) => for_request(ctx, request),
        Scope::ForRecord(record) => for_record(ctx, record),
        Scope::HostRouting if lent::exists(ctx) => {
            Ok(whole_nat(ctx, Some(&[]))? | access::host_addresses(ctx)?)
        }
        Scope::HostRouting => {
            Ok(ctx.overlay().is_some() && converge(ctx, Scope::Part(&Part::Hub))?)
        }
        Scope::HostGateway => host_gateway(ctx, &[]),
        Scope::Networks(before, after) => networks(ctx, before, after),
        Scope::NewAttachments(all) => {
            let changed = missing_routers(ctx, all)? | members(ctx, all)?;
            let changed = changed | reused::block(ctx, all)? | access::attachments(ctx, all, true)?;
            Ok(changed | services::attachments(ctx, all)? | elements(ctx, all)?)
        }
        Scope::Linked(all) => Ok(members(ctx, all)? | services::attachments(ctx, all)?),
        Scope::Attachments(all) => {
            let changed = access::attachments(ctx, all, false)? | services::attachments(ctx, all)?;
            Ok(changed | elements(ctx, all)? | members(ctx, all)?)
        }
        Scope::Renamed(before, after) => {
            Ok(access::renamed(ctx, before, after)? | reused::renamed(ctx, after)?)
        }
        Scope::Backends(all) => services::attachments(ctx, all),
        Scope::Leaving(record) => services::leave(ctx, record),
        Scope::Services => services::converge_all(ctx),
        Scope::Mesh(tenant, all) => {
            let changed = routes(ctx, tenant, all)? | access::follow(ctx, tenant, all)?;
            Ok(changed | services::follow(ctx, tenant, all)?)
        }
    }
}

/// Lets NAT follow a change of the host's links, addresses or routes: it has links with an address forward, and shares
/// those switches with direct routes. A failure only warns, because that change works without it.
pub fn follow_host_routing(ctx: &Context) {
    if let Err(error) = converge(ctx, Scope::HostRouting) {
        ctx.warn(format!(
            "cannot update the NAT settings: {error}; see `netpipe check`"
        ));
    }
}

/// Sets the routes among these changes. One that fails does not hold up the others.
fn routes(ctx: &Context, tenant: &TenantName, all: &[MeshChange]) -> Result<bool> {
    let (router, mut outcome) = (names::netns(tenant, ctx.store_id()?), Ok(false));
    for change in all {
        if let MeshChange::Route(ip, route) = change {
            outcome = outcome.and(overlay::follow(&router, *ip, route.as_ref()).map(|()| true));
        }
    }
    outcome
}

/// Returns when no command is changing this part, so that a difference that remains is drift.
pub fn await_commands(ctx: &Context, part: &Part) -> Result<()> {
    let tenant = match part {
        Part::Hub | Part::Member => return ctx.lock_routes().map(drop),
        Part::Nat => None,
        Part::Router(tenant) => Some(tenant),
    };
    // Between a record's change and that of its ports, an attach or a detach holds only its link's lock.
    let published = ctx.registry()?.published()?;
    let busy = published.iter().filter(|record| record.is_unfinished());
    let links = busy.map(|record| &record.link).collect();
    drop(ctx.lock_links(&mut ctx.host_netlink()?, &links)?);
    lock(ctx, tenant, &[]).map(drop)
}

fn host(ctx: &Context) -> Result<bool> {
    let changed = whole_nat(ctx, Some(&[]))? | routers(ctx, lookup::tenants(ctx)?)?;
    Ok(changed | converge(ctx, Scope::Part(&Part::Hub))? | host_member::compare::run(ctx)?)
}

/// Converges the host as a member, if one of these attachments is its own.
fn members(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let is_meant = records.iter().any(|record| record.is_host());
    Ok(is_meant && (host_member::compare::run(ctx)? | host_gateway(ctx, records)?))
}

fn host_gateway(ctx: &Context, left: &[&AttachmentRecord]) -> Result<bool> {
    let _lock = ctx.lock_routes()?;
    host_member::compare::gateways(ctx, left)?.run(ctx, None)
}

fn routers(ctx: &Context, tenants: BTreeSet<TenantName>) -> Result<bool> {
    let mut changed = false;
    for tenant in tenants {
        match gateways(ctx, Some(&tenant), None, &[], Leeway::None) {
            Err(error) if !matches!(error.kind(), Kind::Interrupted(_)) => {
                ctx.warn(format!("router of {tenant}: {error}"));
            }
            done => changed |= done?,
        }
    }
    Ok(changed)
}

/// Removes the router of a tenant without networks, or in a fabric without containers on this host.
fn unused_router(ctx: &Context, tenant: &TenantName, force: bool) -> Result<bool> {
    let served = lookup::networks(ctx)?;
    if !served.tenants.contains_key(tenant) {
        let leeway = if force { Leeway::Force } else { Leeway::None };
        return gateways(ctx, Some(tenant), None, &[], leeway);
    }
    if !lookup::is_idle(ctx, &served, tenant)? {
        return Ok(false);
    }
    let (mut served, _locks) = lock(ctx, Some(tenant), &[])?;
    if !lookup::is_idle(ctx, &served, tenant)? {
        return Ok(false);
    }
    let networks = served.networks_of(tenant);
    let gone = Vec::from_iter(networks.map(|(name, spec)| (name.clone(), spec.clone())));
    if let Some((router, number)) =
        lookup::open_router(ctx, tenant)?.zip(served.tenants.remove(tenant))
    {
        router::limit::remember(&router, number);
    }
    let changes = router::compare::plan(ctx, &served, tenant, &gone, Leeway::None)?;
    // A container without a record is on the router, or one whose namespace is about to end.
    if changes.iter().any(|change| change.steps.is_err()) {
        return Ok(false);
    }
    Plan::from(changes).run(ctx, None)?;
    leg::leave_bridges(ctx, &gone).map(|()| true)
}

/// If the gateway is there, a few requests to the kernel tell so, however many containers and tenants there are.
fn for_request(ctx: &Context, request: &Attachment) -> Result<bool> {
    let registry = ctx.registry()?;
    let named = |name: &NetworkName| Some((name.clone(), registry.network(name).ok()??));
    let candidates = match &request.network {
        Some(name) => Vec::from_iter(named(name)),
        None if lent::exists(ctx) => registry.readable_networks()?,
        None => Vec::new(),
    };
    let is_meant = |spec: &NetworkSpec| {
        let is_there =
            spec.bridge.as_ref() == Some(&request.link.name) && spec.vlan == request.vlan;
        spec.is_served() && (is_there || spec.is_routed() && request.network.is_some())
    };
    let mut changed = false;
    for (name, spec) in candidates.into_iter().filter(|(_, spec)| is_meant(spec)) {
        let (served, tenant) = (lookup::networks(ctx)?, spec.tenant.as_ref());
        let has_router = tenant.map_or(Ok(true), |name| {
            router::compare::seems_whole(ctx, &served, name)
        })?;
        if !has_router || nat_differs(ctx, &served)? {
            changed |= gateways(ctx, tenant, Some(&[name]), &[], Leeway::Make)?;
        }
    }
    Ok(changed)
}

fn for_record(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let (tenant, network) = (record.tenant.as_ref(), record.network.as_ref());
    let Some(name) = network.filter(|_| tenant.is_some() || lent::exists(ctx)) else {
        return Ok(false);
    };
    let spec = ctx.registry()?.network(name)?;
    if !spec.is_some_and(|spec| spec.is_served()) {
        return Ok(false);
    }
    // The agent, which has the cache, compares a router at its own events, and not for each of its containers.
    let followed = tenant.filter(|_| ctx.records.config().cache.is_some());
    let seems_whole = |name| router::compare::seems_whole(ctx, &lookup::networks(ctx)?, name);
    let changed = !followed.map_or(Ok(false), seems_whole)?
        && gateways(ctx, tenant, Some(from_ref(name)), &[], Leeway::Repair)?;
    Ok(changed | converge(ctx, Scope::Attachments(&[record]))?)
}

/// A network that moves to another tenant leaves its old router first.
fn networks(ctx: &Context, before: &[Named], after: &[Named]) -> Result<bool> {
    let is_served = |(_, spec): &&Named| spec.is_served();
    let [mut gone, new] =
        [before, after].map(|all| Vec::from_iter(all.iter().filter(is_served).cloned()));
    let mut changed = false;
    let to = new.first().map(|(_, spec)| &spec.tenant);
    if let Some((_, old)) = gone.first().filter(|(_, old)| Some(&old.tenant) != to) {
        changed = gateways(ctx, old.tenant.as_ref(), Some(&[]), &gone, Leeway::Force)?;
        gone.clear();
    }
    if let Some(tenant) = to {
        let names = Vec::from_iter(new.iter().map(|(name, _)| name.clone()));
        changed |= gateways(ctx, tenant.as_ref(), Some(&names), &gone, Leeway::Force)?;
    }
    let is_tenants = before
        .iter()
        .chain(after)
        .any(|(_, it)| it.tenant.is_some());
    if is_tenants && !host_member::compare::records(ctx)?.is_empty() {
        changed |= host_member::compare::run(ctx)?;
    }
    // The gateway of such a network is an address of the host.
    if before.iter().chain(after).any(|(_, spec)| spec.nat) {
        changed |= access::host_addresses(ctx)?;
    }
    Ok(changed)
}

/// In a fabric, a router may have been removed as idle just before an attachment's record was written.
fn missing_routers(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let mut changed = false;
    for record in records.iter().filter(|record| !record.detaching) {
        if let (Some(tenant), Some(_)) = (&record.tenant, ctx.overlay())
            && lookup::open_router(ctx, tenant)?.is_none()
        {
            let _locks = [ctx.lock_routes()?, ctx.lock_services()?];
            let changes =
                router::compare::plan(ctx, &lookup::networks(ctx)?, tenant, &[], Leeway::Make)?;
            changed |= run_tenant(ctx, tenant, changes, Some(&[]))?;
        }
    }
    Ok(changed)
}

/// Converges the tables in which these attachments, or those that they replace, have elements. The routers come
/// first, so that the host sends nothing to a port that a router does not know yet.
fn elements(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let records = records.iter().filter(|record| has_elements(record));
    let records = records.flat_map(|record| [Some(*record), record.replaces.as_deref()]);
    let records = Vec::from_iter(records.flatten());
    let tenants = BTreeSet::from_iter(records.iter().map(|record| &record.tenant));
    if tenants.is_empty() {
        return Ok(false);
    }
    let _lock = ctx.lock_routes()?;
    let served = lookup::networks(ctx)?;
    let published = ctx.registry()?.published()?;
    let (forwards, mut changes) = (served.forwards(&published), Vec::new());
    for tenant in tenants.into_iter().flatten() {
        if records.iter().any(|record| record.has_fabric_ports()) {
            changes.extend(every_host::plan(ctx, &served, tenant)?);
        }
        changes.extend(router::compare::existing_table(
            ctx, &served, tenant, &forwards,
        )?);
    }
    bound::follow(ctx, &published)?;
    if tables::read(host_member::wanted::TABLE, false)?.is_some() {
        changes.extend(host_member::compare::gateways(ctx, &[])?.changes);
    }
    // A router's new rules may depend on those of the host.
    let changed = if changes.iter().any(Change::writes_table) {
        run_router(ctx, changes, None)?
    } else {
        Plan::from(changes).run(ctx, None)?
    };
    Ok(changed
        | nat::compare::plan_ports(ctx, &served, &published, forwards.host)?.run(ctx, None)?)
}

/// Converges the host's NAT and a tenant's router. `gone` are networks whose links and bridges may be left.
fn gateways(
    ctx: &Context,
    tenant: Option<&TenantName>,
    focus: Focus<'_>,
    gone: &[Named],
    leeway: Leeway,
) -> Result<bool> {
    let (mut served, _locks) = lock(ctx, tenant, gone)?;
    let has_moved = uplinks::settle(ctx, &mut served)?;
    let new = focus.unwrap_or_default();
    for name in new.iter().filter(|name| served.is_local_vlan(name)) {
        ctx.warn(format!(
            "the fabric does not carry the VLAN of `{name}`, for trunks may join its bridges; if none do, add it with --layer2"
        ));
    }
    let nat = || -> Result<bool> {
        Ok((has_moved || nat_differs(ctx, &served)?) && run_nat(ctx, &served, Some(new))?)
    };
    let router = |name| {
        let changes = router::compare::plan(ctx, &served, name, gone, leeway)?;
        run_tenant(ctx, name, changes, focus)
    };
    let changed = match tenant {
        None => nat()?,
        Some(name) if served.tenants.contains_key(name) && served.nat().is_needed() => {
            nat()? | router(name)?
        }
        Some(name) => router(name)? | nat()?,
    };
    uplinks::release(ctx, &served)?;
    leg::leave_bridges(ctx, gone)?;
    for bridge in gone.iter().filter_map(|(_, spec)| spec.bridge.as_ref()) {
        netpipe_host::bridge::owner::forget_automatic(ctx, bridge)?;
    }
    Ok(changed)
}

/// Converges the host's NAT with all published ports.
fn whole_nat(ctx: &Context, focus: Focus<'_>) -> Result<bool> {
    let (mut served, locks) = lock(ctx, None, &[])?;
    let has_moved = uplinks::settle(ctx, &mut served)?;
    let changed = run_nat(ctx, &served, focus)?;
    uplinks::release(ctx, &served)?;
    drop(locks);
    if has_moved {
        routers(ctx, lookup::routers(ctx)?)?;
    }
    Ok(changed || has_moved)
}

/// Locks the host's links of the NAT networks and of a tenant, then the routes, and for a tenant the services.
/// Returns the networks as they are under the locks.
fn lock(
    ctx: &Context,
    tenant: Option<&TenantName>,
    gone: &[Named],
) -> Result<(Networks, Vec<Lock>)> {
    let served = lookup::networks(ctx)?;
    let specs = gone.iter().map(|(_, spec)| spec);
    let specs = specs.chain(served.networks.values());
    let specs = specs.filter(|spec| spec.nat || spec.tenant.as_ref() == tenant);
    let number = tenant.and_then(|name| served.tenants.get(name));
    let uplink = number.copied().map(names::uplink);
    let bridges = specs.filter_map(|spec| spec.bridge.as_ref());
    let links = bridges.chain(&uplink).collect();
    let (mut locks, _) = ctx.lock_links(&mut ctx.host_netlink()?, &links)?;
    locks.push(ctx.lock_routes()?);
    locks.extend(tenant.map(|_| ctx.lock_services()).transpose()?);
    Ok((lookup::networks(ctx)?, locks))
}

/// Whether NAT differs in more than its published ports and tunnels. It reads no attachment.
fn nat_differs(ctx: &Context, served: &Networks) -> Result<bool> {
    Ok(!nat::compare::plan(ctx, served, false)?.is_done())
}

fn run_tenant(
    ctx: &Context,
    tenant: &TenantName,
    changes: Vec<Change>,
    focus: Focus<'_>,
) -> Result<bool> {
    let creates_lists = changes.iter().any(Change::creates_lists);
    let changed = run_router(ctx, changes, focus);
    let caught_up = creates_lists.then(|| access::catch_up(ctx, tenant));
    changed.and_then(|changed| caught_up.transpose().map(|_| changed))
}

fn run_router(ctx: &Context, changes: Vec<Change>, focus: Focus<'_>) -> Result<bool> {
    if ctx.overlay().is_some() && !changes.is_empty() {
        hub::compare::run(ctx)?;
    }
    Plan::from(changes).run(ctx, focus)
}

fn run_nat(ctx: &Context, served: &Networks, focus: Focus<'_>) -> Result<bool> {
    let mut changed = ctx.overlay().is_some() && hub::compare::run(ctx)?;
    changed |= nat::compare::plan(ctx, served, true)?.run(ctx, focus)?;
    // A bridge that has lost its gateway in the first round need not forward any longer.
    if nat_differs(ctx, served)? {
        changed |= nat::compare::plan(ctx, served, true)?.run(ctx, focus)?;
    }
    Ok(changed)
}
