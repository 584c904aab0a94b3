//! Compares a tenant's router with the wanted one.

use std::collections::BTreeSet;

use super::wanted::{Pair, Router};
use super::{leg, pair};
use crate::change::{self, Change};
use crate::inside::{self, Comparison, is_given};
use crate::mesh::port_claims;
use crate::ports::every_host;
use crate::ports::wanted::Forwards;
use crate::rules::ROUTER_TABLE;
use crate::served::{Named, Networks};
use crate::site::{self, RouterSite};
use crate::{access, host_member, lookup, mesh, services, tables};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::{Context, agent, links};
use netpipe_plan::router::{Forward, Item, names, port_items, uplinks};
use netpipe_plan::{RouterStep, Step, Within};
use netpipe_registry::query::Having;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::router::{self, Contents, OpenRouter};
use netpipe_spec::{IfName, TenantName};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::{addr, netns_file, static_route, sysctl};

/// Whether a router has its links to the host, its bridges, and its table, which is made last.
pub(crate) fn seems_whole(ctx: &Context, served: &Networks, tenant: &TenantName) -> Result<bool> {
    let Some(wanted) = served.router(tenant, ctx.store_id()?) else {
        return Ok(false);
    };
    let Some(netns) = router::find(&wanted.netns)? else {
        return Ok(false);
    };
    let mut host = ctx.host_netlink()?;
    let legs = wanted.legs.iter().map(|leg| &leg.pair);
    for pair in wanted.uplink.iter().chain(legs) {
        if !links::find(&mut host, &pair.outside)?.is_some_and(|link| link.carrier) {
            return Ok(false);
        }
    }
    // The agent may not have added a network yet that another host has just created.
    for item in &wanted.inside {
        if let Item::Bridge(name) = item
            && let Some(mut open) = OpenRouter::open(&wanted.netns)?
            && links::find(&mut open.netlink, name)?.is_none()
        {
            return Ok(false);
        }
    }
    let table = netns.run(|| tables::read(ROUTER_TABLE, false))??;
    Ok(table.is_some_and(|found| found.difference(&wanted.table).is_none()))
}

/// Whether a link is a container's port, or the loopback with the services' routes, and has just what it should. The
/// cost does not grow with the other ports.
pub fn is_port_right(ctx: &Context, tenant: &TenantName, index: u32) -> Result<bool> {
    let (name, served) = (
        names::netns(tenant, ctx.store_id()?),
        lookup::networks(ctx)?,
    );
    let read = |mut open: OpenRouter| Some((open.contents_of(index)?, open.netns));
    let Some((there, netns)) = OpenRouter::open(&name)?.and_then(read) else {
        return Ok(false);
    };
    let link = &there.links[&index];
    if link.is_loopback() {
        let gateways = Vec::from_iter(served.networks_of(tenant).flat_map(|it| &it.1.gateways));
        let mut given = there.addresses.iter().filter(|it| is_given(it));
        let is_plain = link.up && given.all(|it| gateways.contains(&&it.ip.ip()));
        return Ok(is_plain && services::agrees(Some(&netns), &there, &[])?);
    }
    let routed = ctx.registry()?.select(&[Having::HostEnd(&link.name)])?;
    let port = Comparison::new(&name, ports(&served, &routed, &there), Some(&netns), &there)?;
    Ok(!port.wanted.is_empty() && port.rest(true).is_empty())
}

/// What a plan may do beyond keeping a router as it should be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leeway {
    /// A router without networks stays while containers are on it, for the store may be the wrong one.
    None,
    /// The same, and access lists and services with an intact frame count as right.
    Frame,
    /// Such a router is removed.
    Force,
    /// The same, for the repair of one attachment.
    Repair,
    /// A router is made although nothing needs it yet.
    Make,
}

/// The changes that a router needs, in order.
pub(crate) fn plan(
    ctx: &Context,
    served: &Networks,
    tenant: &TenantName,
    gone: &[Named],
    leeway: Leeway,
) -> Result<Vec<Change>> {
    let store = ctx.store_id()?;
    let (name, mark) = (names::netns(tenant, store), names::mark(tenant, store));
    let mut open = OpenRouter::open(&name)?;
    if open.is_none() && leeway != Leeway::Make && !lookup::is_needed(ctx, served, tenant)? {
        return Ok(Vec::new());
    }
    // The kernel is read before the records, so what a command has made meanwhile has its record.
    let there = open.as_mut().map(OpenRouter::contents).transpose()?;
    let there = there.unwrap_or_default();
    let wanted = served.router(tenant, store);
    let mut changes = surplus(ctx, &name, &mark, &there, wanted.as_ref(), gone);
    let Some(wanted) = wanted else {
        let force = matches!(leeway, Leeway::Force | Leeway::Repair);
        return Ok(removal(name, &there, changes, force));
    };
    changes.extend(open.is_none().then(|| inside::namespace(&name)));
    let site = RouterSite {
        served,
        tenant,
        netns: open.as_ref().map(|open| &open.netns),
        there: &there,
        routed: &site::routed(ctx, served.tenant(tenant), open.is_some())?,
    };
    // The lists come before all that forwards. A caller with one attachment converges that one's lists itself.
    let is_whole = matches!(leeway, Leeway::None | Leeway::Force);
    let mut rest = Vec::from_iter(access::plan(ctx, &site, is_whole)?);
    rest.extend(furnish(ctx, &site, wanted)?);
    // The router's own table comes last, because it tells that the router is complete.
    let last = rest.iter().rposition(Change::writes_table);
    let last = last.unwrap_or(rest.len());
    let services = services::plan(ctx, &site, is_whole || leeway == Leeway::Make)?;
    rest.splice(last..last, services);
    // A missing namespace explains all other differences.
    changes.extend(rest.into_iter().map(|change| {
        if open.is_none() && change.steps.is_ok() {
            change.silent()
        } else {
            change
        }
    }));
    Ok(changes)
}

/// Removes those of its own links that no network needs.
fn surplus(
    ctx: &Context,
    netns: &str,
    mark: &str,
    there: &Contents,
    wanted: Option<&Router>,
    gone: &[Named],
) -> Vec<Change> {
    let present = inside::links(there, names::is_routers_own);
    let mut all = &present | &leg::legs_of(gone).collect();
    if let Some(router) = wanted {
        all.retain(|name| !router.inside.contains(&Item::Up(name.clone())));
    }
    let removal = |name: IfName| {
        let mut steps = Vec::new();
        if names::is_leg(name.as_str()) {
            steps.extend(leg::leave_switch(ctx, &name, mark));
        }
        if present.contains(&name) {
            steps.push(Within::Router(netns.to_owned()).step(RouterStep::DelPort(name.clone())));
        }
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
    if !force && links.any(|link| link.peer_elsewhere && !names::is_routers_own(&link.name)) {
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
fn ports(served: &Networks, routed: &[AttachmentRecord], there: &Contents) -> BTreeSet<Item> {
    let present = inside::links(there, |_| true);
    let mut items = BTreeSet::new();
    for record in routed.iter().filter(|record| !record.detaching) {
        if let (Some(port), Some(name)) = (&record.router_port, &record.network)
            && let Some(spec) = served.networks.get(name).filter(|_| present.contains(port))
        {
            // A member that has yet to follow a larger subnet needs its gateway too: without an IPv4 address, the port
            // would lose its routes.
            let mut addresses = record.routed_addresses();
            for own in &mut addresses {
                if let Some(subnet) = spec.subnets.iter().find(|it| it.contains(own.ip())) {
                    *own = names::prefixed(own.ip(), subnet.prefix());
                }
            }
            let bridge = spec.layer2.then(|| names::bridge(name));
            items.extend(port_items(
                port,
                &addresses,
                &spec.gateways,
                bridge.as_ref(),
            ));
        }
    }
    items
}

/// Compares the links, routes and small tables of a router.
fn furnish(ctx: &Context, site: &RouterSite<'_>, mut router: Router) -> Result<Vec<Change>> {
    let RouterSite {
        served,
        tenant,
        netns,
        there,
        routed,
    } = *site;
    let mut host = ctx.host_netlink()?;
    let (mut wanted, mut is_current) = (&router.inside | &ports(served, routed, there), true);
    // The routes of service addresses are compared with the table of services.
    wanted.extend(services::routes(there));
    // The hosts of the fabric, if they all open a port of the tenant.
    let mut hosts = None;
    if served.overlay.is_some() {
        lookup::refuse_former(ctx, served, tenant, there)?;
        let networks: Vec<_> = served.networks_of(tenant).map(|(name, _)| name).collect();
        let known = mesh::read(ctx, &networks)?;
        // An address that a container has here stays here, whatever the store says.
        let own: BTreeSet<_> = wanted.iter().filter_map(Item::slot).collect();
        let far = served.far_items(tenant, &known.mesh).into_iter();
        wanted.extend(far.filter(|item| item.slot().is_none_or(|slot| !own.contains(&slot))));
        is_current = known.is_current;
        if port_claims::read(ctx)?.has_tenant(tenant) {
            wanted.extend(served.ways_back(tenant, &known.mesh.hosts));
            hosts = Some(known.mesh.hosts);
        }
    }
    let mut comparison = Comparison::new(&router.netns, wanted, netns, there)?;
    let mut changes = comparison.settings();
    if let Some(pair) = &router.uplink {
        let end = pair::plan(&mut host, &router, there, pair, Pair::MTU)?;
        if end.link.is_none() {
            comparison.new.insert(pair.inside.clone());
        }
        changes.extend(uplink(&mut host, &router, end)?);
    }
    let mut prepared = leg::Prepared::new();
    for leg in &router.legs {
        let (change, is_new) = leg::plan(ctx, &mut host, &router, there, leg, &mut prepared);
        let link = &leg.pair.inside;
        comparison.new.extend(is_new.then(|| link.clone()));
        if change.as_ref().is_some_and(|change| change.steps.is_err()) {
            comparison.wanted.retain(|item| item.link() != Some(link));
        }
        changes.extend(change);
    }
    changes.extend(comparison.tunnels(&router.tunnels, there));
    changes.extend(comparison.rest(is_current));
    let forwards = served.forwards(&published(ctx, served.tenants.get(tenant), &router)?);
    let within = Within::Router(router.netns.clone());
    suit_agent(ctx, &mut router);
    for guard in std::mem::take(&mut router.guards) {
        changes.extend(tables::guard(&within, netns, guard)?);
    }
    if served.overlay.is_some() || there.named(&names::overlay()).is_some() {
        let own = served.tenant(tenant);
        let table = every_host::table(ctx, own, netns, hosts.as_ref(), is_current)?;
        changes.extend(table);
    }
    let gateway = host_member::gateway::plan(ctx, served.tenant(tenant), routed, true)?;
    changes.extend(gateway);
    changes.extend(table(ctx, tenant, router, netns, &forwards)?);
    Ok(changes)
}

/// An outdated agent restores a host's table that marks nothing, so its routers must ask for no mark.
fn suit_agent(ctx: &Context, router: &mut Router) {
    if !router.tunnels.is_empty() && agent::is_outdated(&ctx.state_dir) {
        router.trust_tunnels();
    }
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
    let item = |address: &addr::Address| Item::Address(name.clone(), address.ip);
    has.extend(held.iter().map(item));
    has.insert(Item::Mtu(name.clone(), link.mtu));
    let mut routes =
        static_route::list(host).or_failed(|| "cannot read the host's routes".into())?;
    // The administrator may route more to the uplink.
    routes.retain(|it| it.link == Some(link.index) && uplinks::link_local_of(it.to.ip()).is_some());
    let routes = routes
        .iter()
        .map(|it| Item::Route(it.on(Some(name.clone()))));
    has.extend(routes.clone());
    // A tenant that loses IPv6 no longer needs its uplink to forward it. An interrupted change may have turned on
    // only the forwarding.
    let without_ipv6 = Item::of_link("ipv6/conf", &name, "disable_ipv6", "1");
    let forwards = |link: &str| {
        sysctl::get(&format!("net/ipv6/conf/{link}/force_forwarding")).is_some_and(|it| it == "1")
    };
    if router.outside.contains(&without_ipv6) && forwards(name.as_str()) && !forwards("default") {
        let reset = Item::of_link("ipv6/conf", &name, "force_forwarding", "0");
        changes.push(Change::add(&Within::Host, &reset).silent());
    }
    let missing = router.outside.difference(&has);
    changes.extend(missing.map(|item| Change::add(&Within::Host, item)));
    let given = held.iter().filter(|address| is_given(address)).map(item);
    let given = BTreeSet::from_iter(routes.chain(given));
    let replaced = BTreeSet::from_iter(router.outside.iter().filter_map(Item::slot));
    let surplus = given.difference(&router.outside);
    let surplus = surplus.filter(|item| item.slot().is_none_or(|slot| !replaced.contains(&slot)));
    changes.extend(surplus.map(|item| Change::delete(&Within::Host, item)));
    Ok(changes)
}

/// The host's attachments with published ports. A new tenant has none, and does not pay for reading those of the
/// others.
fn published(
    ctx: &Context,
    number: Option<&u16>,
    router: &Router,
) -> Result<Vec<AttachmentRecord>> {
    let (registry, uplink) = (ctx.registry()?, number.copied().map(names::uplink));
    for link in router.legs.iter().map(|leg| &leg.bridge).chain(&uplink) {
        if registry.link_is_used(link)? {
            return registry.published();
        }
    }
    Ok(Vec::new())
}

/// Compares only the table of a router. A missing router gets its elements when it is created.
pub(crate) fn existing_table(
    ctx: &Context,
    served: &Networks,
    tenant: &TenantName,
    forwards: &Forwards,
) -> Result<Option<Change>> {
    let both = served
        .router(tenant, ctx.store_id()?)
        .zip(lookup::open_router(ctx, tenant)?);
    let Some((mut router, netns)) = both else {
        return Ok(None);
    };
    suit_agent(ctx, &mut router);
    table(ctx, tenant, router, Some(&netns), forwards)
}

/// Compares a router's table, with the elements that attachments put into it. `netns` is none for a router
/// that is yet to be created.
fn table(
    ctx: &Context,
    tenant: &TenantName,
    mut router: Router,
    netns: Option<&Netns>,
    forwards: &Forwards,
) -> Result<Option<Change>> {
    let ports = forwards.routers.get(tenant).into_iter().flatten();
    router.table.elements.extend(ports.map(Forward::element));
    if ctx.overlay().is_some() {
        router
            .table
            .elements
            .extend(mesh::blocked::elements(ctx, tenant)?);
    }
    let read = netns.map(|netns| netns.run(|| tables::read(ROUTER_TABLE, true))?);
    // A new router has no connections that began without NAT.
    let translated = netns.map_or(Vec::new(), |_| router.translated);
    let (within, found) = (Within::Router(router.netns), read.transpose()?.flatten());
    Ok(tables::change(&within, found, router.table, translated))
}
