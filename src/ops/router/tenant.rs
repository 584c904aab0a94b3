//! Compares a tenant's router with the wanted one.

use std::collections::BTreeSet;

use super::change::{self, Change};
use super::inside::{self, Comparison, is_given};
use super::{leg, mesh, pair, tables};
use crate::error::{Context as _, Error, Result};
use crate::ops::Context;
use crate::ops::context::links;
use crate::plan::{RouterStep, Step, Within};
use crate::registry::record::AttachmentRecord;
use crate::resolve::router::{self, Contents, OpenRouter};
use crate::router::{Item, Networks, ROUTER_TABLE, Router, names, port_items};
use crate::spec::{IfName, NetworkName, NetworkSpec, TenantName};
use crate::sys::addr;
use crate::sys::netlink::NetlinkSocket;
use crate::sys::netns_file;

/// That of containers, unless they ask for another. The host tells them if its own way out is narrower.
const UPLINK_MTU: u32 = 1500;

/// Whether a router has its links to the host, and its table, which is made last.
pub(super) fn seems_whole(ctx: &Context, fabric: &Networks, tenant: &TenantName) -> Result<bool> {
    let Some(wanted) = fabric.router(tenant, ctx.store_id()?) else {
        return Ok(false);
    };
    let Some(netns) = router::find(&wanted.netns)? else {
        return Ok(false);
    };
    let mut host = ctx.host_netlink()?;
    for pair in wanted
        .uplink
        .iter()
        .chain(wanted.legs.iter().map(|leg| &leg.pair))
    {
        if !links::find(&mut host, &pair.outside)?.is_some_and(|link| link.carrier) {
            return Ok(false);
        }
    }
    let table = netns.run(|| tables::read(ROUTER_TABLE, false))??;
    Ok(table.is_some_and(|(found, _)| found.is(&wanted.table)))
}

/// Whether this host needs a tenant's router. In a fabric that is so only with the tenant's containers, or
/// with a bridge of somebody's choice that may have its machines behind it.
pub(super) fn is_needed(ctx: &Context, fabric: &Networks, tenant: &TenantName) -> Result<bool> {
    let (Some(_), Some(number)) = (&fabric.overlay, fabric.tenants.get(tenant)) else {
        return Ok(true);
    };
    let registry = ctx.registry()?;
    for bridge in fabric
        .networks_of(tenant)
        .filter_map(|(_, spec)| spec.bridge.as_ref())
    {
        let is_its = |one: &AttachmentRecord| one.tenant.as_ref() == Some(tenant);
        if leg::is_chosen(ctx, bridge)? || !registry.users_where(bridge, is_its)?.is_empty() {
            return Ok(true);
        }
    }
    registry.link_is_used(&names::uplink(*number))
}

/// What a plan may do beyond keeping a router as it should be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Leeway {
    /// A router without networks stays while containers are on it, for the store may be the wrong one.
    None,
    /// It goes.
    Force,
    /// A router is made although nothing needs it yet.
    Make,
}

/// The changes that a router needs, in order.
pub(super) fn plan(
    ctx: &Context,
    fabric: &Networks,
    tenant: &TenantName,
    gone: &[(NetworkName, NetworkSpec)],
    leeway: Leeway,
) -> Result<Vec<Change>> {
    let store = ctx.store_id()?;
    let (name, mark) = (names::netns(tenant, store), names::mark(tenant, store));
    let mut open = OpenRouter::open(&name)?;
    if open.is_none() && leeway != Leeway::Make && !is_needed(ctx, fabric, tenant)? {
        return Ok(Vec::new());
    }
    // The kernel is read before the records, so what a command has made meanwhile has its record.
    let there = open
        .as_mut()
        .map(OpenRouter::contents)
        .transpose()?
        .unwrap_or_default();
    let wanted = fabric.router(tenant, store);
    let mut changes = surplus(ctx, (&name, &mark), &there, wanted.as_ref(), gone);
    let Some(wanted) = wanted else {
        return Ok(removal(name, &there, changes, leeway == Leeway::Force));
    };
    changes.extend(open.is_none().then(|| inside::namespace(&name)));
    let rest = furnish(ctx, (fabric, tenant), wanted, (open.as_ref(), &there))?;
    changes.extend(
        rest.into_iter()
            .map(|one| match open.is_none() && one.steps.is_ok() {
                true => one.silent(),
                false => one,
            }),
    );
    Ok(changes)
}

/// Whether a link is the router's own, and no container's port.
fn is_own(name: &str) -> bool {
    name == names::UPLINK || names::is_leg(name) || names::is_tunnel(name) || names::is_bridge(name)
}

/// Removes those of its own links that no network needs.
fn surplus(
    ctx: &Context,
    (netns, mark): (&str, &str),
    there: &Contents,
    wanted: Option<&Router>,
    gone: &[(NetworkName, NetworkSpec)],
) -> Vec<Change> {
    let present = there.links.values().filter(|link| is_own(&link.name));
    let present: BTreeSet<IfName> = present.filter_map(|link| link.name.parse().ok()).collect();
    let mut all = &present | &leg::of_gone(gone).collect();
    if let Some(router) = wanted {
        all.retain(|name| !router.inside.contains(&Item::Up(name.clone())));
    }
    let removal = |name: IfName| {
        let is_leg = names::is_leg(name.as_str());
        let mut steps = Vec::from_iter(
            is_leg
                .then(|| leg::leave_switch(ctx, &name, mark))
                .flatten(),
        );
        let within = Within::Router(netns.to_owned());
        steps.extend(
            present
                .contains(&name)
                .then(|| within.step(RouterStep::DelPort(name.clone()))),
        );
        Change::new(format!("no network needs its link `{name}`"), steps)
    };
    all.into_iter().map(removal).collect()
}

/// The pairs are deleted first, because a socket in the namespace would keep them alive.
fn removal(name: String, there: &Contents, pairs: Vec<Change>, force: bool) -> Vec<Change> {
    if !netns_file::exists(&name) {
        return pairs;
    }
    let mut change = Change::new(
        "its tenant has no network".into(),
        vec![Step::DelNetns { name }],
    );
    let mut links = there.links.values();
    if !force && links.any(|link| link.peer_elsewhere && !is_own(&link.name)) {
        change.steps = Err(
            Error::conflict("its tenant has no network, and containers are on it")
                .hint("add its networks again, or cut them off: netpipe gc --force"),
        );
        return vec![change];
    }
    pairs
        .into_iter()
        .map(Change::silent)
        .chain([change])
        .collect()
}

/// The ports that the tenant's routed attachments have in the router. A missing port is its attachment's to
/// make.
fn ports(
    ctx: &Context,
    (fabric, tenant): (&Networks, &TenantName),
    there: &Contents,
) -> Result<BTreeSet<Item>> {
    let present: BTreeSet<&str> = there
        .links
        .values()
        .map(|link| link.name.as_str())
        .collect();
    let mut items = BTreeSet::new();
    let Some(number) = fabric.tenants.get(tenant).filter(|_| !present.is_empty()) else {
        return Ok(items);
    };
    for record in ctx
        .registry()?
        .users_where(&names::uplink(*number), |one| !one.detaching)?
    {
        let port = record
            .router_port
            .as_ref()
            .filter(|port| present.contains(port.as_str()));
        let spec = record
            .network
            .as_ref()
            .and_then(|name| fabric.networks.get_key_value(name));
        if let (Some(port), Some((name, spec))) = (port, spec) {
            let bridge = spec.layer2.then(|| names::bridge(name));
            items.extend(port_items(
                port,
                &record.addresses,
                &spec.gateways,
                bridge.as_ref(),
            ));
        }
    }
    Ok(items)
}

fn furnish(
    ctx: &Context,
    of @ (fabric, tenant): (&Networks, &TenantName),
    router: Router,
    (open, there): (Option<&OpenRouter>, &Contents),
) -> Result<Vec<Change>> {
    let mut host = ctx.host_netlink()?;
    let (mut wanted, mut is_current) = (&router.inside | &ports(ctx, of, there)?, true);
    if fabric.overlay.is_some() {
        let networks: Vec<_> = fabric.networks_of(tenant).map(|(name, _)| name).collect();
        let known = mesh::read(ctx, &networks)?;
        // An address that a container has here stays here, whatever the store says.
        let own: BTreeSet<_> = wanted.iter().filter_map(Item::slot).collect();
        let far = fabric.far_items(tenant, &known.mesh).into_iter();
        wanted.extend(far.filter(|item| item.slot().is_none_or(|slot| !own.contains(&slot))));
        is_current = known.is_current;
    }
    let mut comparison = Comparison::new(&router.netns, wanted, (open, there))?;
    let mut changes = comparison.settings();
    if let Some(pair) = &router.uplink {
        let end = pair::plan(&mut host, (&router, there), pair, UPLINK_MTU)?;
        comparison
            .new
            .extend(end.link.is_none().then(|| pair.inside.clone()));
        changes.extend(uplink(&mut host, &router, end)?);
    }
    let mut prepared = leg::Prepared::new();
    for leg in &router.legs {
        let (change, is_new) = leg::plan(ctx, &mut host, (&router, there), (leg, &mut prepared));
        comparison
            .new
            .extend(is_new.then(|| leg.pair.inside.clone()));
        if change.as_ref().is_some_and(|one| one.steps.is_err()) {
            comparison
                .wanted
                .retain(|item| item.link() != Some(&leg.pair.inside));
        }
        changes.extend(change);
    }
    changes.extend(comparison.tunnels(&router.tunnels, there));
    changes.extend(comparison.rest(is_current));
    changes.extend(table(ctx, of, router, open)?);
    Ok(changes)
}

fn uplink(host: &mut NetlinkSocket, router: &Router, end: pair::End) -> Result<Vec<Change>> {
    let mut changes = Vec::new();
    if !end.steps.is_empty() {
        changes.push(Change::new(
            "its uplink to the host is missing".into(),
            end.steps,
        ));
    }
    let Some(link) = end.link else {
        let all = router.outside.iter();
        changes.extend(all.map(|item| Change::add(&Within::Host, item).silent()));
        return Ok(changes);
    };
    let name: IfName = link.name.parse()?;
    let held = addr::get(host, link.index)
        .or_failed(|| format!("cannot read the addresses of `{name}`"))?;
    let mut has = change::settings(&router.outside);
    has.extend(link.up.then(|| Item::Up(name.clone())));
    has.extend(held.iter().map(|one| Item::Address(name.clone(), one.ip)));
    changes.extend(
        router
            .outside
            .difference(&has)
            .map(|item| Change::add(&Within::Host, item)),
    );
    let given = held.iter().filter(|one| is_given(one));
    let given = given.map(|one| Item::Address(name.clone(), one.ip));
    for item in given.filter(|item| !router.outside.contains(item)) {
        let line = format!("no record asks for {item}");
        changes.push(Change::new(
            line,
            vec![Within::Host.step(RouterStep::Del(item))],
        ));
    }
    Ok(changes)
}

fn table(
    ctx: &Context,
    (fabric, tenant): (&Networks, &TenantName),
    router: Router,
    open: Option<&OpenRouter>,
) -> Result<Option<Change>> {
    let there = open.map(|open| open.netns.run(|| tables::read(ROUTER_TABLE, true)));
    let there = there.transpose()?.transpose()?.flatten();
    // A new tenant has no attachment, and does not pay for reading those of the others.
    let registry = ctx.registry()?;
    let uplink = fabric
        .tenants
        .get(tenant)
        .map(|number| names::uplink(*number));
    let mut is_used = false;
    for link in router.legs.iter().map(|leg| &leg.bridge).chain(&uplink) {
        is_used |= registry.link_is_used(link)?;
    }
    let published = if is_used {
        tables::published(ctx)?
    } else {
        Vec::new()
    };
    let forwards = fabric
        .forwards(&published)
        .routers
        .remove(tenant)
        .unwrap_or_default();
    let translated = if open.is_some() {
        router.translated
    } else {
        Vec::new()
    };
    let within = Within::Router(router.netns);
    Ok(tables::change(
        &within,
        there,
        (router.table, Some(forwards)),
        translated,
    ))
}
