//! Candidates for shell completion. An unreadable source yields none.

use crate::{Context, links};
use netpipe_plan::router::names::parse_tenant_from_netns;
use netpipe_registry::{host, keys};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::netns::named_netns;
use netpipe_sys::ovsdb;

/// Containers, named network namespaces, and all targets with attachments.
pub fn list_container_and_netns_names(ctx: &Context) -> Vec<String> {
    let engine = ctx.connect_engine();
    let mut all = engine.map_or_else(
        |_| Vec::new(),
        |mut engine| engine.list_container_names(&ctx.interrupt),
    );
    all.extend(
        list_netns_names_except_routers(ctx)
            .iter()
            .map(|name| format!("netns:{name}")),
    );
    let found = ctx.registry().and_then(|registry| registry.attachments());
    let records = found.map_or_else(|_| Vec::new(), |found| found.records);
    all.extend(records.iter().map(|record| record.owner.target.to_string()));
    sort_and_dedup(all)
}

/// The ends of a trace.
pub fn list_trace_endpoints(ctx: &Context) -> Vec<String> {
    let mut all = list_container_and_netns_names(ctx);
    all.push("host".to_owned());
    all.extend(list_services(ctx));
    all
}

pub fn list_services(ctx: &Context) -> Vec<String> {
    let read = || {
        ctx.records
            .kv()
            .ok()?
            .get_prefix(&keys::services_ports_and_drains_prefix())
            .ok()
    };
    let found = read().unwrap_or_default().into_iter();
    let names = found.filter_map(|pair| keys::parse_tenant_and_service_name(&pair.key));
    sort_and_dedup(names.map(|(_, name)| name.to_string()).collect())
}

/// The named network namespaces, without the tenants' routers.
pub fn list_netns_names_except_routers(ctx: &Context) -> Vec<String> {
    let mut all = named_netns::list_names().unwrap_or_default();
    let is_router = |name: &str| {
        name.starts_with("netpipe-")
            && ctx
                .store_id()
                .is_ok_and(|id| parse_tenant_from_netns(name, id).is_some())
    };
    all.retain(|name| !is_router(name));
    all
}

/// What LINK can be: bridges, other interfaces, and networks.
pub fn list_attachable_links(ctx: &Context) -> Vec<String> {
    let mut all = sort_and_dedup([list_bridges(ctx), list_host_interfaces(ctx)].concat());
    all.extend(list_networks(ctx).iter().map(|name| format!("net:{name}")));
    all
}

/// The host's links, without bridges and without those that netpipe has made.
pub fn list_host_interfaces(ctx: &Context) -> Vec<String> {
    list_matching_link_names(ctx, |link| {
        !link.is_loopback() && !link.is_bridge() && !links::has_owner_mark(link)
    })
}

/// The kernel's bridges and those of Open vSwitch.
pub fn list_bridges(ctx: &Context) -> Vec<String> {
    let mut all = list_matching_link_names(ctx, Link::is_bridge);
    if ctx.has_ovs() {
        let switched = ctx
            .connect_ovsdb()
            .and_then(|mut client| ovsdb::list_bridges(&mut client));
        all.extend(switched.into_iter().flatten().map(|bridge| bridge.name));
    }
    sort_and_dedup(all)
}

pub fn list_tunnels(ctx: &Context) -> Vec<String> {
    let found = ctx.registry().and_then(|registry| registry.tunnels());
    let all = found.unwrap_or_default().into_iter();
    sort_and_dedup(all.map(|one| one.name.to_string()).collect())
}

pub fn list_networks(ctx: &Context) -> Vec<String> {
    let found = ctx.registry().and_then(|registry| registry.networks());
    let all = found.unwrap_or_default().into_iter();
    sort_and_dedup(all.map(|(name, _)| name.to_string()).collect())
}

pub fn list_tenants(ctx: &Context) -> Vec<String> {
    let found = ctx.registry().and_then(|registry| registry.networks());
    let all = found.unwrap_or_default().into_iter();
    let tenants = all.filter_map(|(_, spec)| spec.tenant);
    sort_and_dedup(tenants.map(|tenant| tenant.to_string()).collect())
}

/// The interfaces that netpipe has made in containers.
pub fn list_attached_ifnames(ctx: &Context) -> Vec<String> {
    let found = ctx.registry().and_then(|registry| registry.attachments());
    let records = found.into_iter().flat_map(|found| found.records);
    sort_and_dedup(records.map(|one| one.owner.ifname.to_string()).collect())
}

pub fn list_hosts(ctx: &Context) -> Vec<String> {
    let found = ctx.records.kv().and_then(host::list_host_names);
    sort_and_dedup(found.into_iter().flatten().collect())
}

/// What the agent can be told to leave alone.
pub fn list_agent_pause_candidates(ctx: &Context) -> Vec<String> {
    sort_and_dedup(
        [
            list_container_and_netns_names(ctx),
            list_bridges(ctx),
            list_tunnels(ctx),
            list_tenants(ctx),
        ]
        .concat(),
    )
}

fn list_matching_link_names(ctx: &Context, wanted: impl Fn(&Link) -> bool) -> Vec<String> {
    let all = ctx
        .open_host_netlink()
        .and_then(|mut host| links::list(&mut host));
    let all = all.unwrap_or_default().into_iter();
    let all = all.filter(|link| wanted(link) && link.name.parse::<IfName>().is_ok());
    sort_and_dedup(all.map(|link| link.name).collect())
}

fn sort_and_dedup(mut names: Vec<String>) -> Vec<String> {
    names.sort_unstable();
    names.dedup();
    names
}
