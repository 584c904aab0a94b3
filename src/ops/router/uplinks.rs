//! Chooses the [range](UplinkRange) in which the host sees its tenants, and moves existing tenants there.

use ipnetwork::IpNetwork;

use super::change::{Change, Plan};
use super::{lookup, nat};
use crate::error::{Context as _, Result};
use crate::ops::Context;
use crate::ops::context::{agent, links};
use crate::ops::firewall::Survey;
use crate::ops::host::upstream::Upstream;
use crate::ops::host::{lent, uplink_range};
use crate::plan::Within;
use crate::router::uplinks::{UplinkRange, is_router};
use crate::router::{Networks, names};
use crate::sys::{firewall, policy};

/// A shorter prefix is a default route, or a VPN's half of one.
const LEAST_PREFIX: u8 = 8;

pub(super) fn is_due(ctx: &Context, served: &Networks) -> bool {
    uplink_range::stored(ctx).is_none()
        && served.nat().has_uplinks()
        && !agent::is_outdated(&ctx.state_dir)
}

/// Chooses the range if that is due, and returns whether it was. The caller has the lock of the routes.
pub(super) fn settle(ctx: &Context, served: &mut Networks) -> Result<bool> {
    if !is_due(ctx, served) {
        return Ok(false);
    }
    served.uplinks = choose(ctx, served)?;
    // Tenants that have traffic already need the way to their new addresses before any table names those.
    if lent::exists(ctx) {
        Plan::from(ways_to(ctx, served)?).run(ctx, None)?;
    }
    uplink_range::store(ctx, served.uplinks)?;
    Ok(true)
}

/// Forgets the range after the host's last tenant.
pub(super) fn release(ctx: &Context, served: &Networks) -> Result<()> {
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
    let subnet = link_local.subnet(false);
    let is_inside = |it: &IpNetwork| it.prefix() >= subnet.prefix() && subnet.contains(it.ip());
    let rules =
        policy::selectors(&mut host).or_failed(|| "cannot read the host's routes".into())?;
    let mut named = rules.iter().flat_map(|rule| [rule.from, rule.to]).flatten();
    if named.any(|it| is_inside(&it)) || firewall::mentions(subnet).unwrap_or_default() {
        return Ok(link_local);
    }
    let mut used = routed(ctx)?;
    used.extend(links::addresses(&mut host)?.iter().map(|held| held.ip));
    used.extend(Upstream::addresses().map(IpNetwork::from));
    let on_host = served.networks.values().filter(|it| it.tenant.is_none());
    used.extend(on_host.flat_map(|spec| &spec.subnets));
    let private = UplinkRange::choose(&used);
    // A rule may also accept the range as part of a wider one, or by a set.
    let mut obstacles = |range| {
        served.uplinks = range;
        let mut survey = Survey::new(ctx).ok()?;
        for name in served.networks.keys() {
            survey.way_out(served, name).ok()?;
        }
        Some(survey.found.len())
    };
    let would_stop = lent::exists(ctx) && obstacles(private) > obstacles(link_local);
    Ok(if would_stop { link_local } else { private })
}

/// The routes to the tenants that have an uplink, and the rules by which their packets pass FORWARD's policy.
fn ways_to(ctx: &Context, served: &Networks) -> Result<Vec<Change>> {
    let mut changes = Vec::from_iter(nat::missing_rules(&served.nat())?);
    let held = links::addresses(&mut ctx.host_netlink()?)?;
    let all = links::list(&mut ctx.host_netlink()?)?;
    for number in served.tenants.values().copied() {
        let [own, _] = names::uplink_ends(number, false);
        let name = names::uplink(number);
        let mut up = all.iter().filter(|it| it.up && it.name == name.as_str());
        if up.any(|link| held.iter().any(|it| it.link == link.index && it.ip == own)) {
            let route = served.uplinks.route(number);
            changes.extend(route.map(|route| Change::add(&Within::Host, &route)));
        }
    }
    Ok(changes)
}
