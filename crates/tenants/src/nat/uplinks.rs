//! Chooses the [range](UplinkRange) in which the host sees its tenants, and moves existing tenants there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::change::{Change, Plan};
use crate::served::Networks;
use crate::{lookup, mesh};
use netpipe_base::{Context as _, Result};
use netpipe_context::{Context, agent, links, uplink_range};
use netpipe_host::dns::upstream::Upstream;
use netpipe_host::firewall::Survey;
use netpipe_host::lent;
use netpipe_plan::Within;
use netpipe_plan::router::uplinks::{UplinkRange, is_router};
use netpipe_plan::router::{Item, names};
use netpipe_sys::firewall::{self, End};
use netpipe_sys::routing_rule::RoutingRule;
use netpipe_sys::{policy, static_route};

/// A shorter prefix is a default route, or a VPN's half of one.
const LEAST_PREFIX: u8 = 8;

/// An outdated agent would restore the link-local addresses, so the choice waits for its end.
pub(crate) fn is_due(ctx: &Context, served: &Networks) -> bool {
    uplink_range::stored(ctx).is_none()
        && served.nat().has_uplinks()
        && !agent::is_outdated(&ctx.state_dir)
}

/// Chooses the range if that is due, and returns whether it was. The caller has the lock of the routes.
pub(crate) fn settle(ctx: &Context, served: &mut Networks) -> Result<bool> {
    if !is_due(ctx, served) {
        return Ok(false);
    }
    served.uplinks = choose(ctx, served)?;
    // Tenants that have traffic already need the way to their new addresses before any table names those.
    if lent::exists(ctx) {
        let mut changes = missing_routes(ctx, served)?;
        changes.extend(super::policy::missing_rules(&served.nat())?);
        Plan::from(changes).run(ctx, None)?;
    }
    uplink_range::store(ctx, served.uplinks)?;
    Ok(true)
}

/// Forgets the range after the host's last tenant.
pub(crate) fn release(ctx: &Context, served: &Networks) -> Result<()> {
    let is_unused = uplink_range::stored(ctx).is_some() && !served.nat().has_uplinks();
    if is_unused
        && lookup::routers(ctx)?
            .iter()
            .all(|it| served.tenants.contains_key(it))
    {
        uplink_range::forget(ctx)?;
    }
    Ok(())
}

/// The destinations of the host's routes in all tables, except for default routes and those to tenants.
pub fn routed(ctx: &Context) -> Result<Vec<IpNetwork>> {
    let all = policy::list(&mut ctx.host_netlink()?);
    let (main, other) = all.or_failed(|| "cannot read the host's routes".into())?;
    let all = other.routes.into_iter().map(|it| it.route).chain(main);
    let all = all.filter(|route| !is_router(route.gateway));
    let all = all.map(|route| route.destination);
    Ok(all.filter(|to| to.prefix() >= LEAST_PREFIX).collect())
}

/// The link-local range stays if the administrator's rules depend on it: with other addresses, tenants would lose
/// their outbound access, or escape a rule that is meant to stop them.
fn choose(ctx: &Context, served: &mut Networks) -> Result<UplinkRange> {
    let (link_local, mut host) = (UplinkRange::default(), ctx.host_netlink()?);
    if is_named(ctx)? {
        return Ok(link_local);
    }
    let mut used = routed(ctx)?;
    used.extend(links::addresses(&mut host)?.iter().map(|held| held.ip));
    used.extend(Upstream::addresses().map(IpNetwork::from));
    if ctx.overlay().is_some() {
        let hosts = mesh::hosts(ctx)?.0.into_values();
        used.extend(hosts.map(|(_, vtep)| IpNetwork::from(vtep.address)));
    }
    let on_host = served.networks.values().filter(|it| it.tenant.is_none());
    used.extend(on_host.flat_map(|spec| &spec.subnets));
    let private = UplinkRange::choose(&used);
    // A rule may also accept the range as part of a wider one, or by a set.
    let mut obstacles = |range| {
        served.uplinks = range;
        let mut survey = Survey::new(ctx).ok()?;
        for name in served.networks.keys() {
            crate::firewall::outbound_access(&mut survey, served, name).ok()?;
        }
        Some(survey.found.len())
    };
    let would_stop = lent::exists(ctx) && obstacles(private) > obstacles(link_local);
    Ok(if would_stop { link_local } else { private })
}

/// Whether a firewall or routing rule names the link-local range. A rule for all link-local sources counts only on a
/// host that has had NAT already, because many such rules are about forged packets from outside.
fn is_named(ctx: &Context) -> Result<bool> {
    let (range, was_used) = (names::uplinks(false), lent::exists(ctx));
    let all_link_local = IpAddr::from([169, 254, 0, 0]);
    let counts = |(end, ip): (End, IpAddr)| {
        range.contains(ip) || was_used && end == End::Source && ip == all_link_local
    };
    let rules = policy::selectors(&mut ctx.host_netlink()?);
    let rules = rules.or_failed(|| "cannot read the routing rules".into())?;
    let ends = |rule: &RoutingRule| [(End::Source, rule.from), (End::Destination, rule.to)];
    let named = rules.iter().flat_map(ends);
    let mut named = named.filter_map(|(end, subnet)| Some((end, subnet?.ip())));
    // Rules that cannot be read may name it.
    let of_rules = || firewall::addresses(firewall::Family::V4);
    let in_firewall = || of_rules().map_or(was_used, |all| all.into_iter().any(counts));
    Ok(named.any(counts) || in_firewall())
}

/// Adds the host's routes to the tenants whose uplinks are up.
pub(crate) fn missing_routes(ctx: &Context, served: &Networks) -> Result<Vec<Change>> {
    if !served.uplinks.is_private() {
        return Ok(Vec::new());
    }
    let mut host = ctx.host_netlink()?;
    let there =
        static_route::list(&mut host).or_failed(|| "cannot read the host's routes".into())?;
    let there = BTreeSet::from_iter(there.iter().map(|route| route.to));
    let mut changes = Vec::new();
    let held = links::addresses(&mut host)?;
    let held = BTreeMap::from_iter(held.iter().map(|it| (it.ip, it.link)));
    for number in served.tenants.values().copied() {
        let [own, _] = names::uplink_ends(number, false);
        let is_missing = |item: &Item| matches!(item, Item::Route(it) if !there.contains(&it.to));
        if let Some(route) = served.uplinks.route(number).filter(is_missing)
            && let Some(index) = held.get(&own)
            && let Some(link) = links::find(&mut host, &names::uplink(number))?
            && link.up
            && link.index == *index
        {
            changes.push(Change::add(&Within::Host, &route));
        }
    }
    Ok(changes)
}
