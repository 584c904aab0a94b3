//! Compares the host's table and routes as a member of tenants' networks with the wanted ones.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::gateway;
use super::wanted::{TABLE, guard};
use crate::change::{Change, Plan};
use crate::rules::table_owner;
use crate::served::Networks;
use crate::{lookup, mesh, tables};
use netpipe_base::{Context as _, Result};
use netpipe_context::{Context, links, uplink_range};
use netpipe_host::dns::upstream::Upstream;
use netpipe_plan::Within;
use netpipe_plan::router::Item;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, overlap, shown};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{policy, static_route, way};

/// A shorter prefix is a default route, or a VPN's half of one.
const LEAST_PREFIX: u8 = 8;

/// Addresses that the host reaches by another way than a member's link, and that way in words.
pub type Reached = (IpNetwork, String);

/// The host's own attachments.
pub fn records(ctx: &Context) -> Result<Vec<AttachmentRecord>> {
    Ok(ctx.registry()?.all_of_target(&Target::Host)?.records)
}

/// Everything that a route by the member's link must not hide from the host.
pub fn reached(ctx: &Context, member: &AttachmentRecord) -> Result<Vec<Reached>> {
    let mut host = ctx.host_netlink()?;
    let own = links::find(&mut host, &member.owner.ifname)?.map(|link| link.index);
    let mut all = Vec::new();
    // Their links may be missing at the moment.
    for other in records(ctx)?.iter().filter(|it| it.owner != member.owner) {
        let what = |ip: &IpNetwork| (*ip, format!("its address {ip} in `{}`", other.plug()));
        all.extend(other.addresses.iter().map(what));
    }
    let found = policy::list(&mut host).or_failed(|| "cannot read the host's routes".into());
    let (main, policy) = found?;
    let routes = main
        .into_iter()
        .chain(policy.routes.into_iter().map(|it| it.route));
    let routes = routes.filter(|it| it.destination.prefix() >= LEAST_PREFIX);
    let routes = routes.filter(|it| Some(it.link) != own);
    all.extend(routes.map(|it| (it.destination, format!("its route to {it}"))));
    let held = links::addresses(&mut host)?.into_iter();
    let held = held.filter(|it| Some(it.link) != own).map(|it| it.ip.ip());
    all.extend(held.map(|ip| (ip.into(), format!("its address {ip}"))));
    let range = uplink_range::current(ctx).subnet(false);
    all.push((range, format!("{range}, in which it sees its tenants")));
    // The host may ask a server inside the network.
    let servers = Upstream::addresses().filter(|ip| !is_by(&mut host, *ip, own));
    all.extend(servers.map(|ip| (ip.into(), format!("its DNS server {ip}"))));
    if ctx.overlay().is_some() {
        for (name, (_, vtep)) in mesh::hosts(ctx)?.0 {
            let what = format!("the address {} of host `{}`", vtep.address, shown(&name));
            all.push((vtep.address.into(), what));
        }
    }
    Ok(all)
}

fn is_by(host: &mut NetlinkSocket, ip: IpAddr, link: Option<u32>) -> bool {
    way::get(host, ip, None).is_ok_and(|way| Some(way.link) == link)
}

/// The changes that the host needs. The table comes first, and stays while a link without a record needs it.
pub(crate) fn plan(ctx: &Context) -> Result<Vec<Change>> {
    let mut members = records(ctx)?;
    members.retain(|member| !member.detaching);
    let there = match tables::read(TABLE, true) {
        // A host that is no member may lack the right to read tables.
        Err(_) if members.is_empty() => None,
        there => there?,
    };
    if members.is_empty() && there.is_none() {
        return Ok(Vec::new());
    }
    let (store, mut host) = (ctx.store_id()?, ctx.host_netlink()?);
    let is_foreign = there
        .as_ref()
        .is_some_and(|found| found.is_foreign(&table_owner(store)));
    if members.is_empty() {
        let held = links::addresses(&mut host)?;
        let stays = is_foreign || !links::of_members(&mut host, &held)?.is_empty();
        let removal = |found| tables::removal(TABLE, found, "no attachment of the host");
        return Ok(Vec::from_iter(there.filter(|_| !stays).map(removal)));
    }
    if is_foreign {
        let how = "has made this host a member of a network, and has";
        return Err(tables::taken(TABLE, how));
    }
    let table = tables::change(&Within::Host, there, guard(store, &members), Vec::new());
    let (mut changes, served) = (Vec::from_iter(table), lookup::networks(ctx)?);
    let mut planned = Vec::new();
    for member in &members {
        changes.extend(routes(ctx, &served, member, &mut planned)?);
    }
    Ok(changes)
}

/// The changes of `host-gateway` in the existing routers of the host's tenants, and of those that it may have `left`.
pub fn gateways(ctx: &Context, left: &[&AttachmentRecord]) -> Result<Plan> {
    let (members, served, mut changes) = (records(ctx)?, lookup::networks(ctx)?, Vec::new());
    let all = members.iter().chain(left.iter().copied());
    for tenant in BTreeSet::from_iter(all.flat_map(|it| &it.tenant)) {
        if lookup::open_router(ctx, tenant)?.is_some() {
            changes.extend(gateway::plan(ctx, served.tenant(tenant), &members, false)?);
        }
    }
    Ok(changes.into())
}

/// The changes of a member's routes to its tenant's other subnets. A subnet that the host reaches in another way is
/// left out, and so is one that another member's routes have been `planned` for.
fn routes(
    ctx: &Context,
    served: &Networks,
    member: &AttachmentRecord,
    planned: &mut Vec<IpNetwork>,
) -> Result<Vec<Change>> {
    let (mut host, name) = (ctx.host_netlink()?, &member.owner.ifname);
    let Some(link) = links::find(&mut host, name)?.filter(|link| link.up) else {
        return Ok(Vec::new());
    };
    let found = static_route::list(&mut host).or_failed(|| "cannot read the host's routes".into());
    let mut there = found?;
    there.retain(|route| route.link == Some(link.index));
    // The attachment's repair comes first, because the gateways are reached by its addresses and routes.
    let held = links::addresses(&mut host)?;
    let has_address = |ip| held.iter().any(|it| it.link == link.index && it.ip == ip);
    let has_route = |to| there.iter().any(|route| route.to == to);
    if !member.addresses.iter().copied().all(has_address)
        || !member.routes.iter().all(|own| has_route(own.destination))
    {
        return Ok(Vec::new());
    }
    there.retain(|route| member.routes.iter().all(|own| own.destination != route.to));
    let mut wanted = served.member_routes(member, link.index);
    if !wanted.is_empty() {
        let reached = reached(ctx, member)?;
        let taken = reached.iter().map(|(to, _)| to).chain(planned.iter());
        wanted.retain(|route| !taken.clone().any(|to| overlap(*to, route.to)));
        planned.extend(wanted.iter().map(|route| route.to));
    }
    let item = |route: &static_route::StaticRoute<u32>| Item::Route(route.on(Some(name.clone())));
    let surplus = there.iter().filter(|route| !wanted.contains(route));
    let surplus = surplus.map(|route| Change::delete(&Within::Host, &item(route)));
    let missing = wanted.iter().filter(|route| !there.contains(route));
    let missing = missing.map(|route| Change::add(&Within::Host, &item(route)));
    Ok(surplus.chain(missing).collect())
}

/// Makes the changes, and returns whether there were any. A host that is no member takes no lock.
pub(crate) fn run(ctx: &Context) -> Result<bool> {
    if plan(ctx)?.is_empty() {
        return Ok(false);
    }
    let _lock = ctx.lock_routes()?;
    Plan::from(plan(ctx)?).run(ctx, None)
}
