//! Compares a tenant's router with the wanted one.

use std::collections::BTreeSet;

use super::desired::{DesiredRouter, RouterToHostVethPair};
use super::{veth_pair, vlan_link};
use crate::change_plan::{self, PlannedChange};
use crate::managed_network::{ManagedNetworks, NamedNetworkSpec};
use crate::mesh::port_claims;
use crate::netns_diff::{self, NetnsDiff, is_not_loopback_or_link_local6};
use crate::nft::ROUTER_TABLE;
use crate::ports::desired::PortForwardMaps;
use crate::ports::fabric_ports;
use crate::router_snapshot::{self, RouterSnapshot};
use crate::{access, host_member, lookup, mesh, nft_diff, services};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::{Context, agent, links};
use netpipe_lookup::router::{self, RouterNetlinkDump, RouterNetnsHandle};
use netpipe_plan::router::{
    NetnsConfigObject, PortForward, desired_objects_for_container_port, names, tenant_snat_range,
};
use netpipe_plan::{HostOrRouterNetns, RouterStep, Step};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, TenantName};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::named_netns;
use netpipe_sys::route::static_route;
use netpipe_sys::{addr, sysctl};

/// Whether a router has its links to the host, its bridges, and its table, which is made last.
pub(crate) fn router_has_links_and_nft_table(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> Result<bool> {
    let Some(wanted) = managed_networks.build_desired_router(tenant, ctx.store_id()?) else {
        return Ok(false);
    };
    let Some(netns) = router::open_named_netns_if_exists(&wanted.netns)? else {
        return Ok(false);
    };
    let mut host = ctx.open_host_netlink()?;
    let legs = wanted.legs.iter().map(|leg| &leg.pair);
    for pair in wanted.uplink.iter().chain(legs) {
        if !links::find(&mut host, &pair.outside)?.is_some_and(|link| link.carrier) {
            return Ok(false);
        }
    }
    // The agent may not have added a network yet that another host has just created.
    for item in &wanted.inside {
        if let NetnsConfigObject::Bridge(name) = item
            && let Some(mut open) = RouterNetnsHandle::open(&wanted.netns)?
            && links::find(&mut open.netlink, name)?.is_none()
        {
            return Ok(false);
        }
    }
    let table = netns.run_inside(|| nft_diff::read_table(ROUTER_TABLE, false))??;
    Ok(table.is_some_and(|found| found.diff_against_desired(&wanted.table).is_none()))
}

/// Whether a link is a container's port, or the loopback with the services' routes, and has just what it should. The
/// cost does not grow with the other ports.
pub fn is_container_veth_or_lo_in_sync(
    ctx: &Context,
    tenant: &TenantName,
    index: u32,
) -> Result<bool> {
    let name = names::router_netns_name(tenant, ctx.store_id()?);
    let served = lookup::read_managed_networks(ctx)?;
    let read = |mut open: RouterNetnsHandle| Some((open.read_link_snapshot(index)?, open.netns));
    let Some((there, netns)) = RouterNetnsHandle::open(&name)?.and_then(read) else {
        return Ok(false);
    };
    let link = &there.links[&index];
    if link.is_loopback() {
        let gateways = Vec::from_iter(
            served
                .networks_of_tenant(tenant)
                .flat_map(|it| &it.1.gateways),
        );
        let mut given = there
            .addresses
            .iter()
            .filter(|it| is_not_loopback_or_link_local6(it));
        let is_plain = link.up && given.all(|it| gateways.contains(&&it.ip.ip()));
        return Ok(
            is_plain && services::vips_have_routes_and_backends_veths(Some(&netns), &there, &[])?
        );
    }
    let routed = ctx
        .registry()?
        .find_attachments(&[AttachmentFilter::HostEnd(&link.name)])?;
    let port = NetnsDiff::new(
        &name,
        desired_container_veth_config(&served, &routed, &there),
        Some(&netns),
        &there,
    )?;
    Ok(!port.wanted.is_empty() && port.plan_remaining_changes(true).is_empty())
}

/// What a plan may do beyond keeping a router as it should be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RouterCreateOrRemovePolicy {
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
pub(crate) fn plan_router_changes(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    gone: &[NamedNetworkSpec],
    leeway: RouterCreateOrRemovePolicy,
) -> Result<Vec<PlannedChange>> {
    let store = ctx.store_id()?;
    let name = names::router_netns_name(tenant, store);
    let mark = names::router_owner_mark(tenant, store);
    let mut open = RouterNetnsHandle::open(&name)?;
    if open.is_none()
        && leeway != RouterCreateOrRemovePolicy::Make
        && !lookup::host_needs_router_for_networks(ctx, managed_networks, tenant)?
    {
        return Ok(Vec::new());
    }
    // The kernel is read before the records, so what a command has made meanwhile has its record.
    let there = open
        .as_mut()
        .map(RouterNetnsHandle::read_snapshot)
        .transpose()?;
    let there = there.unwrap_or_default();
    let wanted = managed_networks.build_desired_router(tenant, store);
    let mut changes = plan_extra_link_deletion(ctx, &name, &mark, &there, wanted.as_ref(), gone);
    let Some(wanted) = wanted else {
        let force = matches!(
            leeway,
            RouterCreateOrRemovePolicy::Force | RouterCreateOrRemovePolicy::Repair
        );
        return Ok(plan_router_removal(name, &there, changes, force));
    };
    changes.extend(
        open.is_none()
            .then(|| netns_diff::plan_empty_netns_creation(&name)),
    );
    let site = RouterSnapshot {
        served: managed_networks,
        tenant,
        netns: open.as_ref().map(|open| &open.netns),
        there: &there,
        routed: &router_snapshot::list_routed_attachments(
            ctx,
            managed_networks.for_tenant(tenant),
            open.is_some(),
        )?,
    };
    // The lists come before all that forwards. A caller with one attachment converges that one's lists itself.
    let is_whole = matches!(
        leeway,
        RouterCreateOrRemovePolicy::None | RouterCreateOrRemovePolicy::Force
    );
    let mut rest = Vec::from_iter(access::plan_access_table_change(ctx, &site, is_whole)?);
    rest.extend(plan_links_routes_and_tables(ctx, &site, wanted)?);
    // The router's own table comes last, because it tells that the router is complete.
    let last = rest.iter().rposition(PlannedChange::writes_nft_table);
    let last = last.unwrap_or(rest.len());
    let services = services::plan_service_changes(
        ctx,
        &site,
        is_whole || leeway == RouterCreateOrRemovePolicy::Make,
    )?;
    rest.splice(last..last, services);
    // A missing namespace explains all other differences.
    changes.extend(rest.into_iter().map(|change| {
        if open.is_none() && change.steps.is_ok() {
            change.without_description()
        } else {
            change
        }
    }));
    Ok(changes)
}

/// Removes those of its own links that no network needs.
fn plan_extra_link_deletion(
    ctx: &Context,
    netns: &str,
    mark: &str,
    router_state: &RouterNetlinkDump,
    wanted: Option<&DesiredRouter>,
    gone: &[NamedNetworkSpec],
) -> Vec<PlannedChange> {
    let present =
        netns_diff::link_names_matching(router_state, names::is_uplink_vlan_tunnel_or_bridge);
    let mut all = &present | &vlan_link::vlan_veth_names_of_networks(gone).collect();
    if let Some(router) = wanted {
        all.retain(|name| !router.inside.contains(&NetnsConfigObject::Up(name.clone())));
    }
    let removal = |name: IfName| {
        let mut steps = Vec::new();
        if names::is_vlan_link_ifname(name.as_str()) {
            steps.extend(vlan_link::plan_ovs_port_removal(ctx, &name, mark));
        }
        if present.contains(&name) {
            steps.push(
                HostOrRouterNetns::Router(netns.to_owned())
                    .wrap_step(RouterStep::DelPort(name.clone())),
            );
        }
        PlannedChange::new(format!("no network needs its link `{name}`"), steps)
    };
    all.into_iter().map(removal).collect()
}

/// The pairs are deleted first, because a socket in the namespace would keep them alive.
fn plan_router_removal(
    name: String,
    router_state: &RouterNetlinkDump,
    pairs: Vec<PlannedChange>,
    force: bool,
) -> Vec<PlannedChange> {
    if !named_netns::exists(&name) {
        return pairs;
    }
    let mut change = PlannedChange::new(
        "its tenant has no network".into(),
        vec![Step::DelNetns { name }],
    );
    let mut links = router_state.links.values();
    if !force
        && links
            .any(|link| link.peer_elsewhere && !names::is_uplink_vlan_tunnel_or_bridge(&link.name))
    {
        change.steps = Err(
            Error::conflict("its tenant has no network, and containers are on it")
                .with_hint("add its networks again, or cut them off: netpipe gc --force"),
        );
        return vec![change];
    }
    pairs
        .into_iter()
        .map(PlannedChange::without_description)
        .chain([change])
        .collect()
}

/// The ports that the tenant's routed attachments have in the router. A missing port is its attachment's to
/// make.
fn desired_container_veth_config(
    managed_networks: &ManagedNetworks,
    routed: &[AttachmentRecord],
    router_state: &RouterNetlinkDump,
) -> BTreeSet<NetnsConfigObject> {
    let present = netns_diff::link_names_matching(router_state, |_| true);
    let mut items = BTreeSet::new();
    for record in routed.iter().filter(|record| !record.detaching) {
        if let (Some(port), Some(name)) = (&record.router_port, &record.network)
            && let Some(spec) = managed_networks
                .networks
                .get(name)
                .filter(|_| present.contains(port))
        {
            // A member that has yet to follow a larger subnet needs its gateway too: without an IPv4 address, the port
            // would lose its routes.
            let mut addresses = record.routed_addresses();
            for own in &mut addresses {
                if let Some(subnet) = spec.subnets.iter().find(|it| it.contains(own.ip())) {
                    *own = names::build_ip_network(own.ip(), subnet.prefix());
                }
            }
            let bridge = spec.layer2.then(|| names::layer2_bridge_ifname(name));
            items.extend(desired_objects_for_container_port(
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
fn plan_links_routes_and_tables(
    ctx: &Context,
    site: &RouterSnapshot<'_>,
    mut router: DesiredRouter,
) -> Result<Vec<PlannedChange>> {
    let RouterSnapshot {
        served,
        tenant,
        netns,
        there,
        routed,
    } = *site;
    let mut host = ctx.open_host_netlink()?;
    let mut wanted = &router.inside | &desired_container_veth_config(served, routed, there);
    let mut is_current = true;
    // The routes of service addresses are compared with the table of services.
    wanted.extend(services::existing_service_routes(there));
    // The hosts of the fabric, if they all open a port of the tenant.
    let mut hosts = None;
    if served.overlay.is_some() {
        lookup::reject_reuse_of_removed_tenants_router(ctx, served, tenant, there)?;
        let networks: Vec<_> = served
            .networks_of_tenant(tenant)
            .map(|(name, _)| name)
            .collect();
        let known = mesh::read_hosts_and_container_locations(ctx, &networks)?;
        // An address that a container has here stays here, whatever the store says.
        let own: BTreeSet<_> = wanted
            .iter()
            .filter_map(NetnsConfigObject::replacement_key)
            .collect();
        let far = served
            .build_remote_routing_objects(tenant, &known.mesh)
            .into_iter();
        wanted.extend(far.filter(|item| {
            item.replacement_key()
                .is_none_or(|slot| !own.contains(&slot))
        }));
        is_current = known.is_current;
        if port_claims::read_fabric_port_claims(ctx)?.has_tenant(tenant) {
            wanted.extend(served.reply_routes_via_ingress_hosts(tenant, &known.mesh.hosts));
            hosts = Some(known.mesh.hosts);
        }
    }
    let mut comparison = NetnsDiff::new(&router.netns, wanted, netns, there)?;
    let mut changes = comparison.plan_global_sysctls();
    if let Some(pair) = &router.uplink {
        let end = veth_pair::plan_veth_pair(
            &mut host,
            &router,
            there,
            pair,
            RouterToHostVethPair::DEFAULT_MTU,
        )?;
        if end.link.is_none() {
            comparison.new.insert(pair.inside.clone());
        }
        changes.extend(plan_uplink_changes(&mut host, &router, end)?);
    }
    let mut prepared = vlan_link::AlreadyPlannedBridges::new();
    for leg in &router.legs {
        let (change, is_new) = vlan_link::plan_veth_into_bridge_vlan(
            ctx,
            &mut host,
            &router,
            there,
            leg,
            &mut prepared,
        );
        let link = &leg.pair.inside;
        comparison.new.extend(is_new.then(|| link.clone()));
        if change.as_ref().is_some_and(|change| change.steps.is_err()) {
            comparison
                .wanted
                .retain(|item| item.link_name() != Some(link));
        }
        changes.extend(change);
    }
    changes.extend(comparison.plan_tunnel_changes(&router.tunnels, there));
    changes.extend(comparison.plan_remaining_changes(is_current));
    let forwards = served.build_port_forwards(&read_port_publishing_attachments(
        ctx,
        served.tenants.get(tenant),
        &router,
    )?);
    let within = HostOrRouterNetns::Router(router.netns.clone());
    adapt_rules_to_outdated_agent(ctx, &mut router);
    for guard in std::mem::take(&mut router.guards) {
        changes.extend(nft_diff::plan_rules_only_table_change(
            &within, netns, guard,
        )?);
    }
    if served.overlay.is_some() || there.link_by_name(&names::routed_vxlan_ifname()).is_some() {
        let own = served.for_tenant(tenant);
        let table =
            fabric_ports::plan_ingress_table_change(ctx, own, netns, hosts.as_ref(), is_current)?;
        changes.extend(table);
    }
    let gateway = host_member::host_gateway::plan_router_dnat_table_change(
        ctx,
        served.for_tenant(tenant),
        routed,
        true,
    )?;
    changes.extend(gateway);
    changes.extend(plan_router_nft_table_change(
        ctx, tenant, router, netns, &forwards,
    )?);
    Ok(changes)
}

/// An outdated agent restores a host's table that marks nothing, so its routers must ask for no mark.
fn adapt_rules_to_outdated_agent(ctx: &Context, router: &mut DesiredRouter) {
    if !router.tunnels.is_empty() && agent::is_agent_0_2_or_older_running(&ctx.state_dir) {
        router.omit_vxlan_sender_checks();
    }
}

fn plan_uplink_changes(
    host: &mut NetlinkSocket,
    router: &DesiredRouter,
    end: veth_pair::HostVethEndPlan,
) -> Result<Vec<PlannedChange>> {
    let mut changes = Vec::new();
    if !end.steps.is_empty() {
        changes.push(PlannedChange::new(
            "its uplink to the host is missing".into(),
            end.steps,
        ));
    }
    let Some(link) = end.link else {
        let all = router.outside.iter();
        changes.extend(all.map(|item| {
            PlannedChange::for_missing_object(&HostOrRouterNetns::Host, item).without_description()
        }));
        return Ok(changes);
    };
    let name: IfName = link.name.parse()?;
    let held = addr::list_on_link(host, link.index)
        .or_fail_with(|| format!("cannot read the addresses of `{name}`"))?;
    let mut has = change_plan::find_sysctls_already_set(&router.outside);
    has.extend(link.up.then(|| NetnsConfigObject::Up(name.clone())));
    let item =
        |address: &addr::InterfaceAddress| NetnsConfigObject::Address(name.clone(), address.ip);
    has.extend(held.iter().map(item));
    has.insert(NetnsConfigObject::Mtu(name.clone(), link.mtu));
    let mut routes = static_route::list_proto_static(host)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    // The administrator may route more to the uplink.
    routes.retain(|it| {
        it.link == Some(link.index)
            && tenant_snat_range::private_to_link_local(it.to.ip()).is_some()
    });
    let routes = routes
        .iter()
        .map(|it| NetnsConfigObject::Route(it.with_link(Some(name.clone()))));
    has.extend(routes.clone());
    // A tenant that loses IPv6 no longer needs its uplink to forward it. An interrupted change may have turned on
    // only the forwarding.
    let without_ipv6 = NetnsConfigObject::new_link_sysctl("ipv6/conf", &name, "disable_ipv6", "1");
    let forwards = |link: &str| {
        sysctl::get(&format!("net/ipv6/conf/{link}/force_forwarding")).is_some_and(|it| it == "1")
    };
    if router.outside.contains(&without_ipv6) && forwards(name.as_str()) && !forwards("default") {
        let reset = NetnsConfigObject::new_link_sysctl("ipv6/conf", &name, "force_forwarding", "0");
        changes.push(
            PlannedChange::for_missing_object(&HostOrRouterNetns::Host, &reset)
                .without_description(),
        );
    }
    let missing = router.outside.difference(&has);
    changes.extend(
        missing.map(|item| PlannedChange::for_missing_object(&HostOrRouterNetns::Host, item)),
    );
    let given = held
        .iter()
        .filter(|address| is_not_loopback_or_link_local6(address))
        .map(item);
    let given = BTreeSet::from_iter(routes.chain(given));
    let replaced = BTreeSet::from_iter(
        router
            .outside
            .iter()
            .filter_map(NetnsConfigObject::replacement_key),
    );
    let surplus = given.difference(&router.outside);
    let surplus = surplus.filter(|item| {
        item.replacement_key()
            .is_none_or(|slot| !replaced.contains(&slot))
    });
    changes.extend(
        surplus.map(|item| PlannedChange::for_extra_object(&HostOrRouterNetns::Host, item)),
    );
    Ok(changes)
}

/// The host's attachments with published ports. A new tenant has none, and does not pay for reading those of the
/// others.
fn read_port_publishing_attachments(
    ctx: &Context,
    number: Option<&u16>,
    router: &DesiredRouter,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let uplink = number.copied().map(names::host_uplink_ifname);
    for link in router.legs.iter().map(|leg| &leg.bridge).chain(&uplink) {
        if registry.link_is_used(link)? {
            return registry.attachments_publishing_ports();
        }
    }
    Ok(Vec::new())
}

/// Compares only the table of a router. A missing router gets its elements when it is created.
pub(crate) fn plan_table_if_router_exists(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    forwards: &PortForwardMaps,
) -> Result<Option<PlannedChange>> {
    let both = managed_networks
        .build_desired_router(tenant, ctx.store_id()?)
        .zip(lookup::open_router_netns(ctx, tenant)?);
    let Some((mut router, netns)) = both else {
        return Ok(None);
    };
    adapt_rules_to_outdated_agent(ctx, &mut router);
    plan_router_nft_table_change(ctx, tenant, router, Some(&netns), forwards)
}

/// Compares a router's table, with the elements that attachments put into it. `netns` is none for a router
/// that is yet to be created.
fn plan_router_nft_table_change(
    ctx: &Context,
    tenant: &TenantName,
    mut router: DesiredRouter,
    netns: Option<&Netns>,
    forwards: &PortForwardMaps,
) -> Result<Option<PlannedChange>> {
    let ports = forwards.routers.get(tenant).into_iter().flatten();
    router
        .table
        .elements
        .extend(ports.map(PortForward::nft_map_element));
    if ctx.fabric_overlay().is_some() {
        router
            .table
            .elements
            .extend(mesh::blocked_addresses::build_host_and_reused_ip_elements(
                ctx, tenant,
            )?);
    }
    let read = netns.map(|netns| netns.run_inside(|| nft_diff::read_table(ROUTER_TABLE, true))?);
    // A new router has no connections that began without NAT.
    let translated = netns.map_or(Vec::new(), |_| router.translated);
    let within = HostOrRouterNetns::Router(router.netns);
    let found = read.transpose()?.flatten();
    Ok(nft_diff::plan_table_change(
        &within,
        found,
        router.table,
        translated,
    ))
}
