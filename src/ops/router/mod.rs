//! Brings the tenants' routers and the host's NAT to what [`crate::router`] wants.
//!
//! Nothing here has a record of its own. Each function compares sets, so it also finishes what a crash has
//! left, and takes back what the records no longer ask for.

mod change;
mod forwarding;
mod hub;
mod inside;
mod leg;
pub mod mesh;
mod nat;
mod pair;
mod tables;
mod tenant;

pub use change::{Change, commands, lines};
pub use tables::published;

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::host::lent;
use crate::plan::Within;
use crate::registry::record::{AttachmentRecord, NetworkRecord};
use crate::resolve::router::Gateway;
use crate::router::{Networks, names};
use crate::spec::{Attachment, IfName, NetworkName, NetworkSpec, StoreId, TenantName};
use crate::sys::capability::{self, Capability};
use crate::sys::lock::Lock;
use crate::sys::netns::Netns;
use crate::sys::netns_file;
use tenant::Leeway;

/// The served networks. Those of a newer netpipe that cannot be read are left out.
pub fn read(ctx: &Context) -> Result<Networks> {
    let all = ctx.registry()?.each_network()?.into_iter();
    let all = all.filter_map(|(name, record)| Some((name, record.ok()?)));
    let mut fabric = Networks {
        overlay: ctx.overlay(),
        ..Networks::of(all)
    };
    let unasked = fabric.networks.iter().filter(|(_, spec)| !spec.layer2);
    for (name, spec) in unasked.filter(|(_, spec)| spec.vlan.is_some() && ctx.overlay().is_some()) {
        // Trunks may join such bridges already, and a second way between them would be a loop.
        if let Some(bridge) = &spec.bridge
            && leg::is_chosen(ctx, bridge)?
        {
            fabric.segments.remove(name);
        }
    }
    Ok(fabric)
}

/// A tenant's router, if this host has it.
pub fn open_router(ctx: &Context, tenant: &TenantName) -> Result<Option<Netns>> {
    crate::resolve::router::find(&names::netns(tenant, ctx.store_id()?))
}

/// The tenants that have a router on this host, with or without networks.
pub fn routers(ctx: &Context) -> Result<BTreeSet<TenantName>> {
    let all = netns_file::names()?;
    if !all.iter().any(|name| name.starts_with("netpipe-")) {
        return Ok(BTreeSet::new());
    }
    let store = ctx.store_id()?;
    Ok(all
        .iter()
        .filter_map(|name| names::tenant_of(name, store))
        .collect())
}

/// The router of a routed network, and the name by which its attachments are locked and found.
pub fn gateway(ctx: &Context, network: Option<&NetworkName>) -> Result<(IfName, Gateway)> {
    let record = network.map(|name| ctx.registry()?.network_record(name));
    let found = record
        .transpose()?
        .flatten()
        .filter(|record| record.spec.is_routed());
    let store = ctx.store_id()?;
    let both = |(name, one): (_, NetworkRecord)| {
        Some((
            names::uplink(one.router?),
            gateway_of(ctx, store, name, one.spec)?,
        ))
    };
    let Some(both) = network.zip(found).and_then(both) else {
        return Err(
            Error::usage("a routed link needs a routed network of a tenant")
                .hint("name it as the link, `net:NAME`; see `netpipe network list`"),
        );
    };
    Ok(both)
}

/// None for a network without a tenant.
pub fn gateway_of(
    ctx: &Context,
    store: StoreId,
    name: &NetworkName,
    spec: NetworkSpec,
) -> Option<Gateway> {
    Some(Gateway {
        netns: names::netns(&spec.tenant?, store),
        addresses: spec.gateways,
        bridge: spec.layer2.then(|| names::bridge(name)),
        mtu: ctx.overlay().map(|overlay| overlay.inner_mtu()),
    })
}

/// How the host differs from its wanted NAT. None if it needs none and has none.
pub fn nat_changes(ctx: &Context) -> Result<Option<Vec<Change>>> {
    let fabric = read(ctx)?;
    let changes = nat::plan(ctx, &fabric, true, || routers(ctx))?.changes;
    Ok((fabric.nat().is_needed() || !changes.is_empty()).then_some(changes))
}

pub fn router_changes(ctx: &Context, tenant: &TenantName) -> Result<Vec<Change>> {
    tenant::plan(ctx, &read(ctx)?, tenant, &[], Leeway::None)
}

/// Whether the host is to have a tenant's router now.
pub fn needs_router(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    Ok(ctx.overlay().is_none() || tenant::is_needed(ctx, &read(ctx)?, tenant)?)
}

/// Whether the host is in a fabric, or has something left of one.
pub fn has_hub(ctx: &Context) -> Result<bool> {
    let all = netns_file::names()?;
    let is_left = || Ok::<_, Error>(all.contains(&names::hub(ctx.store_id()?)));
    Ok(ctx.overlay().is_some() || all.iter().any(|it| it.starts_with("netpipe.")) && is_left()?)
}

pub fn open_hub(ctx: &Context) -> Result<Option<Netns>> {
    crate::resolve::router::find(&names::hub(ctx.store_id()?))
}

pub fn hub_changes(ctx: &Context) -> Result<Vec<Change>> {
    hub::plan(ctx)
}

pub fn repair_hub(ctx: &Context) -> Result<()> {
    let _lock = ctx.lock_routes()?;
    change::run(ctx, hub::plan(ctx)?, None)
}

/// Brings a router to its records, under the lock of the routes. No tunnel may be there before the hub and
/// the rules for the transport.
fn apply_router(
    ctx: &Context,
    (fabric, tenant): (&Networks, &TenantName),
    (new, gone): (Option<&[NetworkName]>, &[(NetworkName, NetworkSpec)]),
    leeway: Leeway,
) -> Result<()> {
    let changes = tenant::plan(ctx, fabric, tenant, gone, leeway)?;
    if fabric.overlay.is_some() && !changes.is_empty() {
        change::run(ctx, hub::plan(ctx)?, None)?;
    }
    change::run(ctx, changes, new)
}

/// Removes the router of a tenant that has nothing on this host of a fabric, and returns whether it did.
pub fn remove_idle(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    let is_idle = |fabric: &Networks| {
        Ok::<_, Error>(
            open_router(ctx, tenant)?.is_some() && !tenant::is_needed(ctx, fabric, tenant)?,
        )
    };
    if ctx.overlay().is_none() || !is_idle(&read(ctx)?)? {
        return Ok(false);
    }
    let (mut fabric, _locks) = lock(ctx, Some(tenant), &[])?;
    if !is_idle(&fabric)? {
        return Ok(false);
    }
    let own = fabric.networks_of(tenant);
    let gone: Vec<_> = own
        .map(|(name, spec)| (name.clone(), spec.clone()))
        .collect();
    fabric.tenants.remove(tenant);
    let changes = tenant::plan(ctx, &fabric, tenant, &gone, Leeway::None)?;
    // A container without a record is on it, or one whose namespace is about to end.
    if changes.iter().any(|one| one.steps.is_err()) {
        return Ok(false);
    }
    change::run(ctx, changes, None)?;
    leg::leave_bridges(ctx, &gone).map(|()| true)
}

/// Locks the links that these networks have on the host, and then all of NAT. Returns the networks as they
/// are under the locks.
fn lock(
    ctx: &Context,
    tenant: Option<&TenantName>,
    gone: &[(NetworkName, NetworkSpec)],
) -> Result<(Networks, Vec<Lock>)> {
    let fabric = read(ctx)?;
    let specs = fabric
        .networks
        .values()
        .chain(gone.iter().map(|(_, spec)| spec));
    let specs = specs.filter(|spec| spec.nat || spec.tenant.as_ref() == tenant);
    let uplink = tenant.and_then(|name| fabric.tenants.get(name));
    let uplink = uplink.map(|number| names::uplink(*number));
    let links = specs
        .filter_map(|spec| spec.bridge.as_ref())
        .chain(&uplink)
        .collect();
    let (mut locks, _) = ctx.lock_links(&mut ctx.host_netlink()?, &links)?;
    locks.push(ctx.lock_routes()?);
    Ok((read(ctx)?, locks))
}

/// Returns when no command changes a router or NAT.
pub fn await_commands(ctx: &Context, tenant: Option<&TenantName>) -> Result<()> {
    // Between a record's change and that of its ports, an attach or a detach holds only its link's lock.
    let all = published(ctx)?;
    let busy = all.iter().filter(|one| one.is_unfinished());
    let links = busy.map(|one| &one.link).collect();
    drop(ctx.lock_links(&mut ctx.host_netlink()?, &links)?);
    lock(ctx, tenant, &[]).map(drop)
}

pub fn repair_nat(ctx: &Context) -> Result<()> {
    let (fabric, _locks) = lock(ctx, None, &[])?;
    whole_nat(ctx, &fabric, None)
}

/// Repairs a router, or removes one without networks: if containers are on it, only with `force`.
pub fn repair_router(ctx: &Context, tenant: &TenantName, force: bool) -> Result<()> {
    let (fabric, _locks) = lock(ctx, Some(tenant), &[])?;
    if fabric.tenants.contains_key(tenant) {
        // No uplink may be there before the rules that keep it from the host.
        quick_nat(ctx, &fabric, Some(&[]))?;
    }
    let leeway = if force { Leeway::Force } else { Leeway::None };
    apply_router(ctx, (&fabric, tenant), (None, &[]), leeway)?;
    match fabric.nat().is_needed() {
        true => Ok(()),
        // It may have stayed for this router.
        false => quick_nat(ctx, &fabric, Some(&[])),
    }
}

/// The routers whose tenants have no network. There are none while a network's record cannot be read.
pub fn orphans(ctx: &Context) -> Result<BTreeSet<TenantName>> {
    let mut all = routers(ctx)?;
    if all.is_empty() {
        return Ok(all);
    }
    for (_, record) in ctx.registry()?.each_network()? {
        match record {
            Ok(record) => all.retain(|one| record.spec.tenant.as_ref() != Some(one)),
            Err(_) => all.clear(),
        }
    }
    Ok(all)
}

/// Removes what is left of NAT if no network needs it, and returns whether there was something.
pub fn prune_nat(ctx: &Context) -> Result<bool> {
    let is_left = |fabric: &Networks| {
        Ok::<_, Error>(
            !fabric.nat().is_needed() && !nat::plan(ctx, fabric, false, || routers(ctx))?.is_done(),
        )
    };
    if !is_left(&read(ctx)?)? {
        return Ok(false);
    }
    let (fabric, _locks) = lock(ctx, None, &[])?;
    let is_left = is_left(&fabric)?;
    if is_left {
        quick_nat(ctx, &fabric, Some(&[]))?;
    }
    Ok(is_left)
}

/// Finishes the removal of a network whose command was killed.
pub fn prune(ctx: &Context) -> Result<()> {
    for tenant in routers(ctx)? {
        // Containers may still be on one.
        if let Err(error) = repair_router(ctx, &tenant, false) {
            ctx.warn(format!("router of {tenant}: {error}"));
        }
    }
    follow_forwarding(ctx)
}

/// Applies the host's part. Its published ports are read only if something else differs.
fn quick_nat(ctx: &Context, fabric: &Networks, focus: Option<&[NetworkName]>) -> Result<()> {
    match nat::plan(ctx, fabric, false, || routers(ctx))?.is_done() {
        true => Ok(()),
        false => whole_nat(ctx, fabric, focus),
    }
}

/// A bridge that has lost its gateway in the first round need not forward any longer.
fn whole_nat(ctx: &Context, fabric: &Networks, focus: Option<&[NetworkName]>) -> Result<()> {
    if fabric.overlay.is_some() {
        // Without the transport's rules, NAT would let a container send as this host.
        change::run(ctx, hub::plan(ctx)?, None)?;
    }
    let plan = |ports| nat::plan(ctx, fabric, ports, || routers(ctx));
    plan(true)?.run(ctx, focus)?;
    match plan(false)?.is_done() {
        true => Ok(()),
        false => plan(true)?.run(ctx, focus),
    }
}

/// Follows a change of the records: these networks of one tenant, or of none, are new or `gone`. The faults of
/// other networks do not stop it.
pub fn follow(
    ctx: &Context,
    tenant: Option<&TenantName>,
    new: &[NetworkName],
    gone: &[(NetworkName, NetworkSpec)],
) -> Result<()> {
    follow_with(ctx, tenant, (new, gone), Leeway::Force)
}

fn follow_with(
    ctx: &Context,
    tenant: Option<&TenantName>,
    (new, gone): (&[NetworkName], &[(NetworkName, NetworkSpec)]),
    leeway: Leeway,
) -> Result<()> {
    let (fabric, _locks) = lock(ctx, tenant, gone)?;
    let is_apart = |name: &&NetworkName| {
        let is_vlan = fabric
            .networks
            .get(*name)
            .is_some_and(|it| it.vlan.is_some());
        is_vlan && fabric.overlay.is_some() && !fabric.segments.contains_key(*name)
    };
    for name in new.iter().filter(is_apart) {
        ctx.warn(format!(
            "the fabric does not carry the VLAN of `{name}`, for trunks may join its bridges; if none do, add it with --layer2"
        ));
    }
    let stays = tenant.is_none_or(|name| fabric.tenants.contains_key(name));
    if stays {
        quick_nat(ctx, &fabric, Some(new))?;
    }
    if let Some(tenant) = tenant {
        apply_router(ctx, (&fabric, tenant), (Some(new), gone), leeway)?;
    }
    if !stays {
        quick_nat(ctx, &fabric, Some(new))?;
    }
    leg::leave_bridges(ctx, gone)
}

/// Follows a change of the host's own forwarding, if it has NAT.
pub fn follow_forwarding(ctx: &Context) -> Result<()> {
    match lent::exists(ctx) {
        true => follow(ctx, None, &[], &[]),
        false => Ok(()),
    }
}

/// Makes the gateway of a new attachment's network, if it is missing. Only a few questions to the kernel tell,
/// however many containers and tenants there are.
pub fn prepare(ctx: &Context, request: &Attachment) -> Result<()> {
    let registry = ctx.registry()?;
    let own = match &request.network {
        Some(name) => Vec::from_iter(
            registry
                .network(name)
                .ok()
                .flatten()
                .map(|spec| (name.clone(), spec)),
        ),
        None if lent::exists(ctx) => registry.readable_networks()?,
        None => return Ok(()),
    };
    let is_meant = |spec: &NetworkSpec| {
        let is_there =
            spec.bridge.as_ref() == Some(&request.link.name) && spec.vlan == request.access_vlan();
        spec.is_served() && (is_there || spec.is_routed() && request.network.is_some())
    };
    for (name, spec) in own.into_iter().filter(|(_, spec)| is_meant(spec)) {
        let (fabric, tenant) = (read(ctx)?, spec.tenant.as_ref());
        let has_router =
            tenant.map_or(Ok(true), |tenant| tenant::seems_whole(ctx, &fabric, tenant))?;
        if !has_router || !nat::plan(ctx, &fabric, false, || routers(ctx))?.is_done() {
            follow_with(ctx, tenant, (&[name], &[]), Leeway::Make)?;
        }
    }
    Ok(())
}

/// Refuses an attachment whose network was removed after it was planned. From its reservation on, its addresses
/// keep the network.
pub fn confirm(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let is_served = record.tenant.is_some() || !record.publish.is_empty();
    let Some(name) = record.network.as_ref().filter(|_| is_served) else {
        return Ok(());
    };
    let is_same = |NetworkRecord { spec, router, .. }: NetworkRecord| {
        let is_in = |own: &IpNetwork| spec.subnets.iter().any(|one| one.contains(own.ip()));
        let is_there = match &spec.bridge {
            Some(bridge) => *bridge == record.link && spec.vlan == record.access_vlan(),
            None => {
                router.map(names::uplink).as_ref() == Some(&record.link)
                    && record.addresses.iter().all(is_in)
            }
        };
        spec.is_served() && spec.tenant == record.tenant && is_there
    };
    match ctx.registry()?.network_record(name)?.is_some_and(is_same) {
        true => keep_router(ctx, record),
        false => Err(Error::conflict(format!(
            "another process has removed or changed network `{name}`"
        ))
        .hint("see `netpipe network list`")),
    }
}

/// Makes the router again if it was removed as idle between [`prepare`] and the attachment's record.
fn keep_router(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let Some(tenant) = record.tenant.as_ref().filter(|_| ctx.overlay().is_some()) else {
        return Ok(());
    };
    if open_router(ctx, tenant)?.is_some() {
        return Ok(());
    }
    let _lock = ctx.lock_routes()?;
    apply_router(ctx, (&read(ctx)?, tenant), (Some(&[]), &[]), Leeway::Make)
}

/// Refuses a caller who could write a served network's record, but could neither apply it nor take it back.
pub fn refuse_unprivileged() -> Result<()> {
    match capability::effective()?.contains(&Capability::NetAdmin) {
        true => Ok(()),
        false => Err(Error::failed(
            "a network with a tenant or NAT changes the host, which is not permitted",
        )
        .hint("run as root, or with CAP_SYS_ADMIN and CAP_NET_ADMIN")),
    }
}

/// Repairs the gateway and the published ports of a recorded attachment.
pub fn revive(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let Some(name) = record
        .network
        .as_ref()
        .filter(|_| record.tenant.is_some() || lent::exists(ctx))
    else {
        return Ok(());
    };
    if !ctx
        .registry()?
        .network(name)?
        .is_some_and(|spec| spec.is_served())
    {
        return Ok(());
    }
    follow(ctx, record.tenant.as_ref(), std::slice::from_ref(name), &[])?;
    follow_ports(ctx, [record])
}

/// Follows a change to the published ports of these attachments, if they have or had any. The caller may hold
/// the locks of their links.
pub fn follow_ports<'r>(
    ctx: &Context,
    changed: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> Result<()> {
    let changed = changed
        .into_iter()
        .flat_map(|one| [Some(one), one.replaces.as_deref()]);
    let changed = changed.flatten().filter(|one| !one.publish.is_empty());
    let tenants: BTreeSet<_> = changed.map(|one| one.tenant.as_ref()).collect();
    if tenants.is_empty() {
        return Ok(());
    }
    let _lock = ctx.lock_routes()?;
    let fabric = read(ctx)?;
    let mut forwards = fabric.forwards(&published(ctx)?);
    for tenant in tenants.into_iter().flatten() {
        // A router that is missing gets its ports when it is made.
        let (Some(wanted), Some(netns)) = (
            fabric.router(tenant, ctx.store_id()?),
            open_router(ctx, tenant)?,
        ) else {
            continue;
        };
        let own = forwards.routers.remove(tenant).unwrap_or_default();
        let there = netns.run(|| tables::read(wanted.table.name, true))??;
        let within = Within::Router(wanted.netns);
        let changed = tables::change(&within, there, (wanted.table, Some(own)), wanted.translated);
        change::run(ctx, Vec::from_iter(changed), None)?;
    }
    nat::of_ports(ctx, &fabric, forwards.host)?.run(ctx, None)
}
