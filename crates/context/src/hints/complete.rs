//! Candidates for shell completion. An unreadable source yields none.

use crate::{Context, links};
use netpipe_plan::router::names::tenant_of;
use netpipe_registry::{host, keys};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::{netns_file, ovsdb};

/// Containers, named network namespaces, and all targets with attachments.
pub fn targets(ctx: &Context) -> Vec<String> {
    let engine = ctx.engine();
    let mut all = engine.map_or_else(|_| Vec::new(), |mut engine| engine.names(&ctx.interrupt));
    all.extend(namespaces(ctx).iter().map(|name| format!("netns:{name}")));
    let found = ctx.registry().and_then(|registry| registry.attachments());
    let records = found.map_or_else(|_| Vec::new(), |found| found.records);
    all.extend(records.iter().map(|record| record.owner.target.to_string()));
    sorted(all)
}

/// The ends of a trace.
pub fn ends(ctx: &Context) -> Vec<String> {
    let mut all = targets(ctx);
    all.push("host".to_owned());
    all.extend(services(ctx));
    all
}

pub fn services(ctx: &Context) -> Vec<String> {
    let read = || ctx.records.kv().ok()?.prefix(&keys::of_services()).ok();
    let found = read().unwrap_or_default().into_iter();
    let names = found.filter_map(|pair| keys::parse_service(&pair.key));
    sorted(names.map(|(_, name)| name.to_string()).collect())
}

/// The named network namespaces, without the tenants' routers.
pub fn namespaces(ctx: &Context) -> Vec<String> {
    let mut all = netns_file::names().unwrap_or_default();
    let is_router = |name: &str| {
        name.starts_with("netpipe-") && ctx.store_id().is_ok_and(|id| tenant_of(name, id).is_some())
    };
    all.retain(|name| !is_router(name));
    all
}

/// What LINK can be: bridges, other interfaces, and networks.
pub fn plugs(ctx: &Context) -> Vec<String> {
    let mut all = sorted([bridges(ctx), interfaces(ctx)].concat());
    all.extend(networks(ctx).iter().map(|name| format!("net:{name}")));
    all
}

/// The host's links, without bridges and without those that netpipe has made.
pub fn interfaces(ctx: &Context) -> Vec<String> {
    links(ctx, |link| {
        !link.is_loopback() && !link.is_bridge() && !links::is_marked(link)
    })
}

/// The kernel's bridges and those of Open vSwitch.
pub fn bridges(ctx: &Context) -> Vec<String> {
    let mut all = links(ctx, Link::is_bridge);
    if ctx.has_switch() {
        let switched = ctx
            .switch()
            .and_then(|mut client| ovsdb::bridges(&mut client));
        all.extend(switched.into_iter().flatten().map(|bridge| bridge.name));
    }
    sorted(all)
}

pub fn tunnels(ctx: &Context) -> Vec<String> {
    let found = ctx.registry().and_then(|registry| registry.tunnels());
    let all = found.unwrap_or_default().into_iter();
    sorted(all.map(|one| one.name.to_string()).collect())
}

pub fn networks(ctx: &Context) -> Vec<String> {
    let found = ctx.registry().and_then(|registry| registry.networks());
    let all = found.unwrap_or_default().into_iter();
    sorted(all.map(|(name, _)| name.to_string()).collect())
}

pub fn tenants(ctx: &Context) -> Vec<String> {
    let found = ctx.registry().and_then(|registry| registry.networks());
    let all = found.unwrap_or_default().into_iter();
    let tenants = all.filter_map(|(_, spec)| spec.tenant);
    sorted(tenants.map(|tenant| tenant.to_string()).collect())
}

/// The interfaces that netpipe has made in containers.
pub fn attached(ctx: &Context) -> Vec<String> {
    let found = ctx.registry().and_then(|registry| registry.attachments());
    let records = found.into_iter().flat_map(|found| found.records);
    sorted(records.map(|one| one.owner.ifname.to_string()).collect())
}

pub fn hosts(ctx: &Context) -> Vec<String> {
    let found = ctx.records.kv().and_then(host::names);
    sorted(found.into_iter().flatten().collect())
}

/// What the agent can be told to leave alone.
pub fn things(ctx: &Context) -> Vec<String> {
    sorted([targets(ctx), bridges(ctx), tunnels(ctx), tenants(ctx)].concat())
}

fn links(ctx: &Context, wanted: impl Fn(&Link) -> bool) -> Vec<String> {
    let all = ctx
        .host_netlink()
        .and_then(|mut host| links::list(&mut host));
    let all = all.unwrap_or_default().into_iter();
    let all = all.filter(|link| wanted(link) && link.name.parse::<IfName>().is_ok());
    sorted(all.map(|link| link.name).collect())
}

fn sorted(mut names: Vec<String>) -> Vec<String> {
    names.sort_unstable();
    names.dedup();
    names
}
