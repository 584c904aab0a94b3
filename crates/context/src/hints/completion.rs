//! Lists the names that the shell offers when the user presses Tab, as after `netpipe attach`.
//!
//! An error message would garble the user's command line. So a source that cannot be read, such as
//! a stopped container engine, just yields no candidates.

use crate::{Context, links};
use netpipe_plan::router::names::{fabric_hub_netns_name, parse_tenant_from_netns};
use netpipe_registry::{host, keys};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::netns::named_netns;
use netpipe_sys::ovsdb;

/// Lists containers, named network namespaces, and all targets that have attachments.
pub fn list_container_and_netns_names(ctx: &Context) -> Vec<String> {
    let engine = ctx.connect_engine().ok();
    let containers = engine.and_then(|mut engine| engine.try_list_containers(&ctx.interrupt));
    let mut names: Vec<_> =
        containers.into_iter().flatten().map(|container| container.name).collect();
    names.extend(list_netns_names_except_routers(ctx).iter().map(|name| format!("netns:{name}")));

    let attachments = ctx.registry().and_then(|registry| registry.attachments());
    let records = attachments.map_or_else(|_| Vec::new(), |attachments| attachments.records);
    names.extend(records.iter().map(|record| record.owner.target.to_string()));
    into_sorted_unique(names)
}

pub fn list_trace_endpoints(ctx: &Context) -> Vec<String> {
    let mut names = list_container_and_netns_names(ctx);
    names.push("host".to_owned());
    names.extend(list_services(ctx));
    names
}

pub fn list_services(ctx: &Context) -> Vec<String> {
    let read = || ctx.records.kv().ok()?.get_prefix(&keys::services_ports_and_drains_prefix()).ok();
    let pairs = read().unwrap_or_default().into_iter();
    let names = pairs.filter_map(|pair| keys::parse_tenant_and_service_name(&pair.key));
    into_sorted_unique(names.map(|(_, name)| name.to_string()).collect())
}

pub fn list_netns_names_except_routers(ctx: &Context) -> Vec<String> {
    let mut names = named_netns::list_names().unwrap_or_default();
    let is_router = |name: &str| {
        name.starts_with("netpipe")
            && ctx.store_id().is_ok_and(|id| {
                parse_tenant_from_netns(name, id).is_some() || name == fabric_hub_netns_name(id)
            })
    };
    names.retain(|name| !is_router(name));
    names
}

/// Lists the possible `LINK` arguments: bridges, other interfaces, and networks.
pub fn list_attachable_links(ctx: &Context) -> Vec<String> {
    let mut names =
        into_sorted_unique([list_bridges(ctx), list_non_bridge_non_netpipe_links(ctx)].concat());
    names.extend(list_networks(ctx).iter().map(|name| format!("net:{name}")));
    names
}

pub fn list_non_bridge_non_netpipe_links(ctx: &Context) -> Vec<String> {
    list_matching_link_names(ctx, |link| {
        !link.is_loopback() && !link.is_bridge() && !links::has_owner_mark(link)
    })
}

pub fn list_bridges(ctx: &Context) -> Vec<String> {
    let mut names = list_matching_link_names(ctx, Link::is_bridge);
    if ctx.has_ovs() {
        let ovs_bridges =
            ctx.connect_ovsdb().and_then(|mut client| ovsdb::list_bridges(&mut client));
        names.extend(ovs_bridges.into_iter().flatten().map(|bridge| bridge.name));
    }
    into_sorted_unique(names)
}

pub fn list_tunnels(ctx: &Context) -> Vec<String> {
    let tunnels = ctx.registry().and_then(|registry| registry.tunnels()).unwrap_or_default();
    into_sorted_unique(tunnels.into_iter().map(|tunnel| tunnel.name.to_string()).collect())
}

pub fn list_networks(ctx: &Context) -> Vec<String> {
    let networks = ctx.registry().and_then(|registry| registry.networks()).unwrap_or_default();
    into_sorted_unique(networks.into_iter().map(|(name, _)| name.to_string()).collect())
}

pub fn list_tenants(ctx: &Context) -> Vec<String> {
    let networks = ctx.registry().and_then(|registry| registry.networks()).unwrap_or_default();
    into_sorted_unique(
        networks
            .into_iter()
            .filter_map(|(_, spec)| spec.tenant)
            .map(|tenant| tenant.to_string())
            .collect(),
    )
}

/// Lists the interface names that this host's attachments have in their targets.
pub fn list_attached_ifnames(ctx: &Context) -> Vec<String> {
    let attachments = ctx.registry().and_then(|registry| registry.attachments());
    let records = attachments.into_iter().flat_map(|attachments| attachments.records);
    into_sorted_unique(records.map(|record| record.owner.ifname.to_string()).collect())
}

pub fn list_host_names_in_store(ctx: &Context) -> Vec<String> {
    let hosts = ctx.records.kv().and_then(host::list_host_names);
    into_sorted_unique(hosts.into_iter().flatten().collect())
}

pub fn list_agent_pause_candidates(ctx: &Context) -> Vec<String> {
    into_sorted_unique(
        [
            list_container_and_netns_names(ctx),
            list_bridges(ctx),
            list_tunnels(ctx),
            list_tenants(ctx),
        ]
        .concat(),
    )
}

fn list_matching_link_names(ctx: &Context, is_wanted: impl Fn(&Link) -> bool) -> Vec<String> {
    let host_links =
        ctx.open_host_netlink().and_then(|mut host| links::list(&mut host)).unwrap_or_default();
    into_sorted_unique(
        host_links
            .into_iter()
            .filter(|link| is_wanted(link) && link.name.parse::<IfName>().is_ok())
            .map(|link| link.name)
            .collect(),
    )
}

fn into_sorted_unique(mut names: Vec<String>) -> Vec<String> {
    names.sort_unstable();
    names.dedup();
    names
}
