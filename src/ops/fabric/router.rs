//! Compares a tenant's router with the wanted one.

use std::collections::BTreeSet;

use super::change::{self, Change};
use super::{leg, pair, tables};
use crate::error::{Context as _, Error, Result};
use crate::fabric::{Fabric, Item, ROUTER_TABLE, Router, names, port_items};
use crate::ops::Context;
use crate::ops::context::links;
use crate::plan::{FabricStep, Step, Within};
use crate::resolve::router::{self, Contents, OpenRouter};
use crate::spec::{IfName, NetworkName, NetworkSpec, TenantName};
use crate::sys::addr::{self, Address};
use crate::sys::netlink::NetlinkSocket;
use crate::sys::netns_file;

/// That of containers, unless they ask for another. The host tells them if its own way out is narrower.
const UPLINK_MTU: u32 = 1500;

/// Whether a router has its links to the host, and its table, which is made last.
pub(super) fn seems_whole(ctx: &Context, fabric: &Fabric, tenant: &TenantName) -> Result<bool> {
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

/// The changes that a router needs, in order. One without networks goes: if containers are on it, only with
/// `force`, for the store may be the wrong one.
pub(super) fn plan(
    ctx: &Context,
    fabric: &Fabric,
    tenant: &TenantName,
    gone: &[(NetworkName, NetworkSpec)],
    force: bool,
) -> Result<Vec<Change>> {
    let store = ctx.store_id()?;
    let (name, mark) = (names::netns(tenant, store), names::mark(tenant, store));
    let mut open = OpenRouter::open(&name)?;
    // The kernel is read before the records, so what a command has made meanwhile has its record.
    let there = open
        .as_mut()
        .map(OpenRouter::contents)
        .transpose()?
        .unwrap_or_default();
    let wanted = fabric.router(tenant, store);
    let mut changes = surplus(ctx, (&name, &mark), &there, wanted.as_ref(), gone);
    let Some(wanted) = wanted else {
        return Ok(removal(name, &there, changes, force));
    };
    if open.is_none() {
        let mut steps = Vec::from_iter(
            netns_file::exists(&name).then(|| Step::DelNetns { name: name.clone() }),
        );
        steps.push(Step::AddNetns { name: name.clone() });
        changes.push(Change::new(
            format!("its network namespace `{name}` is missing"),
            steps,
        ));
    }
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

fn is_pair(name: &str) -> bool {
    name == names::UPLINK || names::is_leg(name)
}

/// Removes the uplink and the legs that no network needs.
fn surplus(
    ctx: &Context,
    (netns, mark): (&str, &str),
    there: &Contents,
    wanted: Option<&Router>,
    gone: &[(NetworkName, NetworkSpec)],
) -> Vec<Change> {
    let present = there.links.values().filter(|link| is_pair(&link.name));
    let present: BTreeSet<IfName> = present.filter_map(|link| link.name.parse().ok()).collect();
    let mut all = &present | &leg::of_gone(gone).collect();
    if let Some(router) = wanted {
        let legs = router.legs.iter().map(|leg| &leg.pair);
        for pair in router.uplink.iter().chain(legs) {
            all.remove(&pair.inside);
        }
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
                .then(|| within.step(FabricStep::DelPort(name.clone()))),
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
    if !force && links.any(|link| link.peer_elsewhere && !is_pair(&link.name)) {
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
    (fabric, tenant): (&Fabric, &TenantName),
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
            .and_then(|name| fabric.networks.get(name));
        if let (Some(port), Some(spec)) = (port, spec) {
            items.extend(port_items(port, &record.addresses, &spec.gateways));
        }
    }
    Ok(items)
}

fn is_given(address: &Address) -> bool {
    !address.is_automatic() && !address.ip.ip().is_loopback()
}

/// The links, addresses and routes of a router as items.
fn items(there: &Contents) -> BTreeSet<Item> {
    let name = |index: u32| there.links.get(&index)?.name.parse::<IfName>().ok();
    let up = there.links.values().filter(|link| link.up);
    let up = up.filter_map(|link| name(link.index).map(Item::Up));
    let addresses = there.addresses.iter().filter(|one| is_given(one));
    let addresses = addresses.filter_map(|one| Some(Item::Address(name(one.link)?, one.ip)));
    let routes = there.routes.iter().filter_map(|route| {
        let link = route
            .link
            .map_or(Some(None), |index| name(index).map(Some))?;
        Some(Item::Route(route.on(link)))
    });
    up.chain(addresses).chain(routes).collect()
}

fn furnish(
    ctx: &Context,
    of: (&Fabric, &TenantName),
    router: Router,
    (open, there): (Option<&OpenRouter>, &Contents),
) -> Result<Vec<Change>> {
    let (within, mut host) = (Within::Router(router.netns.clone()), ctx.host_netlink()?);
    let mut wanted = &router.inside | &ports(ctx, of, there)?;
    let mut has = items(there);
    if let Some(open) = open {
        has.extend(open.netns.run(|| change::settings(&wanted))?);
    }
    // New links copy the namespace's settings.
    let is_global = |item: &&Item| matches!(item, Item::Setting { link: None, .. });
    let global = wanted.difference(&has).filter(is_global);
    let mut changes: Vec<_> = global.map(|item| Change::add(&within, item)).collect();
    let mut new = BTreeSet::new();
    if let Some(pair) = &router.uplink {
        let end = pair::plan(&mut host, (&router, there), pair, UPLINK_MTU)?;
        new.extend(end.link.is_none().then_some(&pair.inside));
        changes.extend(uplink(&mut host, &router, end)?);
    }
    let mut prepared = leg::Prepared::new();
    for leg in &router.legs {
        let (change, is_new) = leg::plan(ctx, &mut host, (&router, there), (leg, &mut prepared));
        new.extend(is_new.then_some(&leg.pair.inside));
        if change.as_ref().is_some_and(|one| one.steps.is_err()) {
            wanted.retain(|item| item.link() != Some(&leg.pair.inside));
        }
        changes.extend(change);
    }
    let is_on_new = |item: &Item| item.link().is_some_and(|link| new.contains(link));
    has.retain(|item| !is_on_new(item));
    for item in wanted.difference(&has).filter(|item| !is_global(item)) {
        let change = Change::add(&within, item);
        changes.push(if is_on_new(item) {
            change.silent()
        } else {
            change
        });
    }
    // The items of a port without a record stay, like the port itself.
    let known: BTreeSet<_> = wanted.iter().filter_map(Item::link).collect();
    let is_known = |item: &&Item| item.link().is_none_or(|link| known.contains(link));
    for item in has.difference(&wanted).filter(is_known) {
        let step = within.step(FabricStep::Del(item.clone()));
        changes.push(Change::new(
            format!("no record asks for {item}"),
            vec![step],
        ));
    }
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
            vec![Within::Host.step(FabricStep::Del(item))],
        ));
    }
    Ok(changes)
}

fn table(
    ctx: &Context,
    (fabric, tenant): (&Fabric, &TenantName),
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
