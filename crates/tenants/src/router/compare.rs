//! Compares a tenant's router with the desired state, and plans how to create, repair or remove it.
//!
//! The order of a plan matters. The access lists come before anything that forwards packets. The
//! main nftables table comes last, so that its existence shows that the router is complete, even
//! after a crash.

use std::collections::BTreeSet;

use super::desired::DesiredRouter;
use super::rate_limit::plan_rate_limit_changes;
use super::uplink::plan_uplink_changes;
use super::{veth_pair, vlan_link};
use crate::change_plan::PlannedChange;
use crate::managed_network::{ManagedNetworks, NamedNetworkSpec};
use crate::mesh::port_claims;
use crate::netns_diff::{self, NetnsDiff, is_not_loopback_or_link_local6};
use crate::nft::ROUTER_TABLE;
use crate::ports::desired::PortForwardMaps;
use crate::ports::fabric_ports;
use crate::router_snapshot::{self, RouterSnapshot};
use crate::{access, host_member, lookup, mesh, nft_diff, services};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_lookup::router::{self, RouterNetlinkDump, RouterNetnsHandle};
use netpipe_plan::mtu::DEFAULT_MTU;
use netpipe_plan::router::{
    NetnsConfigObject, PortForward, desired_objects_for_container_port, names,
};
use netpipe_plan::{RouterStep, RouterStepNetns, Step};
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, TenantName};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::named_netns;

/// Controls whether a plan may create or remove a router, and how thoroughly it compares the
/// router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RouterSyncPolicy {
    /// The default comparison: checks the router's whole kernel state against the records. A router
    /// without networks is kept while it has containers, because the wrong store may be in use.
    None,
    /// Keeps a router without networks as `None` does, but treats the access list table and the
    /// service table as correct if their base rules are intact.
    SkeletonOnly,
    /// Checks the router's whole kernel state against the records, and removes a router without
    /// networks even if it has containers.
    Force,
    /// Removes a router without networks even if it has containers. Of the access list table and
    /// the service table, checks only the base rules against the desired state. Used to repair one
    /// attachment.
    Repair,
    /// Creates a missing router even if nothing needs it yet. Checks all services against the
    /// records, but treats the access list table as correct if its base rules are intact.
    Create,
}

impl RouterSyncPolicy {
    fn creates_unneeded_router(self) -> bool {
        self == Self::Create
    }

    fn removes_router_with_containers(self) -> bool {
        matches!(self, Self::Force | Self::Repair)
    }

    /// Returns whether the access list table is compared in full. A caller that handles a single
    /// attachment needs no full comparison, because it converges that attachment's lists
    /// separately.
    fn compares_all_access_lists(self) -> bool {
        matches!(self, Self::None | Self::Force)
    }

    fn compares_all_services(self) -> bool {
        matches!(self, Self::None | Self::Force | Self::Create)
    }
}

/// Plans the changes that a tenant's router needs, in order. If the tenant has no networks, plans
/// the router's removal.
///
/// `removed_networks` are deleted networks whose VLAN links may still exist.
pub(crate) fn plan_router_changes(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    removed_networks: &[NamedNetworkSpec],
    policy: RouterSyncPolicy,
) -> Result<Vec<PlannedChange>> {
    let store = ctx.store_id()?;
    let netns_name = names::router_netns_name(tenant, store);
    let owner_mark = names::router_owner_mark(tenant, store);
    let mut handle = RouterNetnsHandle::open(&netns_name)?;
    // In a fabric, a host has routers only for the tenants that it serves, so a missing router is
    // not necessarily a fault.
    if handle.is_none()
        && !policy.creates_unneeded_router()
        && !lookup::host_needs_router_for_networks(ctx, managed_networks, tenant)?
    {
        return Ok(Vec::new());
    }

    // Read the kernel before the records, so that everything that a command has created already has
    // its record.
    let router_state = match &mut handle {
        Some(handle) => handle.read_snapshot()?,
        None => RouterNetlinkDump::default(),
    };

    // `desired` is `None` if the tenant has no networks, and then the whole router goes.
    let desired = managed_networks.build_desired_router(tenant, store);
    let mut changes = plan_extra_link_deletion(
        ctx,
        &netns_name,
        &owner_mark,
        &router_state,
        desired.as_ref(),
        removed_networks,
    );
    let Some(desired) = desired else {
        let force = policy.removes_router_with_containers();
        return Ok(plan_router_removal(netns_name, &router_state, changes, force));
    };

    if handle.is_none() {
        changes.push(netns_diff::plan_empty_netns_creation(&netns_name));
    }
    let snapshot = RouterSnapshot {
        managed_networks,
        tenant,
        netns: handle.as_ref().map(|handle| &handle.netns),
        router_state: &router_state,
        routed_attachments: &router_snapshot::list_routed_attachments(
            ctx,
            managed_networks.for_tenant(tenant),
            handle.is_some(),
        )?,
    };

    let router_changes = plan_router_links_routes_and_firewall(ctx, &snapshot, desired, policy)?;
    for change in router_changes {
        // If the namespace is missing, that explains all other differences, so do not describe
        // them. A change that could not be planned has an error as its `steps`, and keeps its
        // description.
        if handle.is_none() && change.steps.is_ok() {
            changes.push(change.without_description());
        } else {
            changes.push(change);
        }
    }
    Ok(changes)
}

fn plan_router_links_routes_and_firewall(
    ctx: &Context,
    snapshot: &RouterSnapshot<'_>,
    desired: DesiredRouter,
    policy: RouterSyncPolicy,
) -> Result<Vec<PlannedChange>> {
    // Install the access lists before anything that forwards packets.
    let access_change =
        access::plan_access_table_change(ctx, snapshot, policy.compares_all_access_lists())?;
    let mut changes = Vec::from_iter(access_change);
    changes.extend(plan_links_routes_and_tables(ctx, snapshot, desired)?);

    let service_changes =
        services::plan_service_changes(ctx, snapshot, policy.compares_all_services())?;
    insert_before_last_table_write(&mut changes, service_changes);
    Ok(changes)
}

/// Inserts `additions` before the last change that writes an nftables table, or else at the end.
/// The router's main table must come last, because its existence shows that the router is complete.
fn insert_before_last_table_write(changes: &mut Vec<PlannedChange>, additions: Vec<PlannedChange>) {
    let position =
        changes.iter().rposition(PlannedChange::writes_nft_table).unwrap_or(changes.len());
    changes.splice(position..position, additions);
}

/// Plans the deletion of the router's uplink, VLAN links, tunnels and bridges that no network
/// needs.
fn plan_extra_link_deletion(
    ctx: &Context,
    netns_name: &str,
    owner_mark: &str,
    router_state: &RouterNetlinkDump,
    desired: Option<&DesiredRouter>,
    removed_networks: &[NamedNetworkSpec],
) -> Vec<PlannedChange> {
    // The ports of removed networks' VLAN links may remain in Open vSwitch after the links are
    // gone.
    let present =
        netns_diff::link_names_matching(router_state, names::is_uplink_vlan_tunnel_or_bridge);
    let mut surplus =
        &present | &vlan_link::vlan_veth_names_of_networks(removed_networks).collect();
    if let Some(router) = desired {
        surplus.retain(|name| !router.inside.contains(&NetnsConfigObject::Up(name.clone())));
    }

    let plan_deletion = |name: IfName| {
        let mut steps = Vec::new();
        if names::is_vlan_link_ifname(name.as_str()) {
            steps.extend(vlan_link::plan_ovs_port_removal(ctx, &name, owner_mark));
        }
        if present.contains(&name) {
            steps.push(
                RouterStepNetns::Router(netns_name.to_owned())
                    .wrap_as_step_in_netns(RouterStep::DelPort(name.clone())),
            );
        }
        PlannedChange::new(format!("no network needs its link `{name}`"), steps)
    };
    surplus.into_iter().map(plan_deletion).collect()
}

/// Plans the removal of a router. Unless `force` is set, a router that has containers yields only a
/// change that holds an error.
///
/// The veth pairs are deleted before the namespace, because an open socket in the namespace would
/// keep them alive.
fn plan_router_removal(
    netns_name: String,
    router_state: &RouterNetlinkDump,
    link_deletions: Vec<PlannedChange>,
    force: bool,
) -> Vec<PlannedChange> {
    if !named_netns::exists(&netns_name) {
        return link_deletions;
    }

    let mut change = PlannedChange::new(
        "its tenant has no network".into(),
        vec![Step::DelNetns { name: netns_name }],
    );
    // A veth that is none of the router's own links leads to a container.
    let has_containers = router_state.links.values().any(|link| {
        link.peer_in_other_netns && !names::is_uplink_vlan_tunnel_or_bridge(&link.name)
    });
    if !force && has_containers {
        change.steps = Err(Error::conflict("its tenant has no network, and containers are on it")
            .with_hint("add its networks again, or disconnect the containers: netpipe gc --force"));
        return vec![change];
    }

    // The removal of the router explains the deletion of its links, so do not describe those.
    link_deletions.into_iter().map(PlannedChange::without_description).chain([change]).collect()
}

/// Returns the desired addresses and routes of the routed attachments' ports in the router. A
/// missing port is skipped, because its attachment creates it.
fn desired_container_veth_config(
    managed_networks: &ManagedNetworks,
    routed_attachments: &[AttachmentRecord],
    router_state: &RouterNetlinkDump,
) -> BTreeSet<NetnsConfigObject> {
    let existing_links = netns_diff::link_names_matching(router_state, |_| true);
    let mut objects = BTreeSet::new();
    for record in routed_attachments.iter().filter(|record| !record.detaching) {
        if let (Some(port), Some(network_name)) = (&record.router_port, &record.network)
            && existing_links.contains(port)
            && let Some(spec) = managed_networks.networks.get(network_name)
        {
            // Use the network's current prefix length, not the one in the attachment's record.
            // After a subnet is enlarged, the record may be outdated, but the attachment's port
            // still needs the gateway address: a port without an IPv4 address loses its routes.
            let mut addresses = record.addresses_routed_by_tenant_router();
            for address in &mut addresses {
                if let Some(subnet) =
                    spec.subnets.iter().find(|subnet| subnet.contains(address.ip()))
                {
                    *address = names::build_ip_network(address.ip(), subnet.prefix());
                }
            }

            // In a layer 2 network, the port belongs to that network's bridge in the router.
            let bridge = spec.layer2.then(|| names::layer2_bridge_ifname(network_name));
            objects.extend(desired_objects_for_container_port(
                port,
                &addresses,
                &spec.gateways,
                bridge.as_ref(),
            ));
        }
    }
    objects
}

/// Plans the changes to a router's links and routes, and to its nftables tables except the two
/// large ones, for access lists and services.
fn plan_links_routes_and_tables(
    ctx: &Context,
    snapshot: &RouterSnapshot<'_>,
    desired_router: DesiredRouter,
) -> Result<Vec<PlannedChange>> {
    let RouterSnapshot {
        managed_networks, netns, router_state, routed_attachments: routed, ..
    } = *snapshot;
    let mut host = ctx.open_host_netlink()?;

    let mut desired = &desired_router.inside
        | &desired_container_veth_config(managed_networks, routed, router_state);
    // Keep the existing routes of service addresses: they are compared together with the service
    // table.
    desired.extend(services::existing_service_routes(router_state));
    let fabric = add_desired_routes_to_other_hosts(ctx, snapshot, &mut desired)?;

    let mut diff = NetnsDiff::new(&desired_router.netns, desired, netns, router_state)?;
    let mut changes = diff.plan_global_sysctls();
    changes.extend(plan_veth_pairs_to_host(
        ctx,
        &mut host,
        &desired_router,
        router_state,
        &mut diff,
    )?);
    changes.extend(diff.plan_tunnel_changes(&desired_router.tunnels, router_state));
    changes.extend(diff.plan_link_address_and_route_changes(fabric.is_current));
    changes.extend(vlan_link::plan_gateway_announcements(&desired_router, router_state));
    changes.extend(plan_tables_except_acls_and_services(ctx, snapshot, desired_router, &fabric)?);
    Ok(changes)
}

struct FabricView {
    /// False if the records of the other hosts may be stale.
    is_current: bool,
    /// The fabric's hosts, if the tenant has a fabric-wide port.
    ingress_hosts: Option<FabricHosts>,
}

/// Adds the routes and entries that lead to the other hosts and their containers to `desired`. Adds
/// nothing outside a fabric.
fn add_desired_routes_to_other_hosts(
    ctx: &Context,
    snapshot: &RouterSnapshot<'_>,
    desired: &mut BTreeSet<NetnsConfigObject>,
) -> Result<FabricView> {
    let RouterSnapshot { managed_networks, tenant, router_state, .. } = *snapshot;
    if managed_networks.overlay.is_none() {
        return Ok(FabricView { is_current: true, ingress_hosts: None });
    }

    lookup::reject_reuse_of_removed_tenants_router(ctx, managed_networks, tenant, router_state)?;
    let networks: Vec<_> =
        managed_networks.networks_of_tenant(tenant).map(|(name, _)| name).collect();
    let mesh::MeshSnapshot { mesh, is_current } =
        mesh::read_hosts_and_container_locations(ctx, &networks)?;

    // An address that a local container has stays routed locally, whatever the store says.
    let local_keys: BTreeSet<_> =
        desired.iter().filter_map(NetnsConfigObject::replacement_key).collect();
    for object in managed_networks.build_routes_to_remote_containers(tenant, &mesh) {
        let is_local = object.replacement_key().is_some_and(|key| local_keys.contains(&key));
        if !is_local {
            desired.insert(object);
        }
    }

    let has_fabric_port = port_claims::read_fabric_port_claims(ctx)?.has_tenant(tenant);
    if has_fabric_port {
        desired.extend(managed_networks.reply_routes_via_ingress_hosts(tenant, &mesh.hosts));
    }
    Ok(FabricView { is_current, ingress_hosts: has_fabric_port.then_some(mesh.hosts) })
}

/// Plans the router's uplink and its links into VLANs. Records in `diff` which of them are
/// recreated, and drops from `diff` the settings of those that could not be planned.
fn plan_veth_pairs_to_host(
    ctx: &Context,
    host: &mut NetlinkSocket,
    router: &DesiredRouter,
    router_state: &RouterNetlinkDump,
    diff: &mut NetnsDiff,
) -> Result<Vec<PlannedChange>> {
    let mut changes = Vec::new();
    if let Some(pair) = &router.uplink {
        let host_end = veth_pair::plan_veth_pair(host, router, router_state, pair, DEFAULT_MTU)?;
        // Without an existing end on the host, the pair is about to be created, and its inner end
        // starts without any settings.
        if host_end.link.is_none() {
            diff.recreated_links.insert(pair.inside.clone());
        }
        let rate_limits =
            plan_rate_limit_changes(host, router, router_state, pair, host_end.link.as_ref())?;
        changes.extend(plan_uplink_changes(host, router, host_end, rate_limits)?);
    }

    let mut planned_bridges = vlan_link::AlreadyPlannedBridges::new();
    for vlan in &router.vlan_links {
        let (change, is_new) = vlan_link::plan_veth_into_bridge_vlan(
            ctx,
            host,
            router,
            router_state,
            vlan,
            &mut planned_bridges,
        );
        let link = &vlan.pair.inside;
        if is_new {
            diff.recreated_links.insert(link.clone());
        }
        if let Some(change) = change {
            if change.steps.is_err() {
                diff.desired.retain(|object| object.link_name() != Some(link));
            }
            changes.push(change);
        }
    }
    Ok(changes)
}

/// Plans all of a router's nftables tables except those for access lists and services. The main
/// table comes last.
fn plan_tables_except_acls_and_services(
    ctx: &Context,
    snapshot: &RouterSnapshot<'_>,
    mut router: DesiredRouter,
    fabric: &FabricView,
) -> Result<Vec<PlannedChange>> {
    let RouterSnapshot {
        managed_networks,
        tenant,
        netns,
        router_state,
        routed_attachments: routed,
    } = *snapshot;
    let tenant_networks = managed_networks.for_tenant(tenant);
    let publishers =
        read_port_publishing_attachments(ctx, managed_networks.tenants.get(tenant), &router)?;
    let forwards = managed_networks.build_port_forwards(&publishers);

    let mut changes = Vec::new();
    let step_netns = RouterStepNetns::Router(router.netns.clone());
    for table in std::mem::take(&mut router.rules_only_tables) {
        changes.push(nft_diff::plan_rules_only_table_change(&step_netns, netns, table)?);
    }

    // A router that still has a tunnel may be left from a fabric, and have an ingress table to
    // delete.
    let has_tunnel = router_state.link_by_name(&names::routed_vxlan_ifname()).is_some();
    if managed_networks.overlay.is_some() || has_tunnel {
        changes.push(fabric_ports::plan_ingress_table_change(
            ctx,
            tenant_networks,
            netns,
            fabric.ingress_hosts.as_ref(),
            fabric.is_current,
        )?);
    }

    // An agent that is running keeps the published ports in the `host-gateway` table up to date.
    let leaves_ports_to_agent = true;
    changes.push(host_member::host_gateway::plan_router_dnat_table_change(
        ctx,
        tenant_networks,
        routed,
        leaves_ports_to_agent,
    )?);
    changes.push(plan_router_nft_table_change(ctx, tenant, router, netns, &forwards)?);
    Ok(changes.into_iter().flatten().collect())
}

/// Returns all of the host's attachments that publish ports.
///
/// Returns an empty list without reading them if no attachment uses the router's uplink or bridges,
/// which keeps creating a tenant fast.
fn read_port_publishing_attachments(
    ctx: &Context,
    tenant_number: Option<&u16>,
    router: &DesiredRouter,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let uplink = tenant_number.copied().map(names::host_uplink_ifname);
    for link in router.vlan_links.iter().map(|vlan| &vlan.bridge).chain(&uplink) {
        if registry.is_link_used_by_attachment(link)? {
            return registry.attachments_publishing_ports();
        }
    }
    Ok(Vec::new())
}

/// Returns whether a router looks complete: it has its links to the host, its bridges, and its
/// nftables table, which is created last.
pub(crate) fn router_has_links_and_nft_table(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> Result<bool> {
    let Some(desired) = managed_networks.build_desired_router(tenant, ctx.store_id()?) else {
        return Ok(false);
    };
    let Some(netns) = router::open_named_netns_if_exists(&desired.netns)? else {
        return Ok(false);
    };

    // Each veth pair to the host must have a carrier, which shows that both of its ends are up.
    let mut host = ctx.open_host_netlink()?;
    let vlan_pairs = desired.vlan_links.iter().map(|vlan_link| &vlan_link.pair);
    for pair in desired.uplink.iter().chain(vlan_pairs) {
        if !links::find(&mut host, &pair.outside)?.is_some_and(|link| link.carrier) {
            return Ok(false);
        }
    }

    if let Some(pair) = &desired.uplink
        && desired.rate_limit.is_some()
        && !links::find(&mut host, &pair.outside)?.is_some_and(|link| link.has_qdisc)
    {
        return Ok(false);
    }

    // Check the bridges too: the agent may not yet have added a network that another host has just
    // created.
    for object in &desired.inside {
        if let NetnsConfigObject::Bridge(name) = object
            && let Some(mut handle) = RouterNetnsHandle::open(&desired.netns)?
            && links::find(&mut handle.netlink, name)?.is_none()
        {
            return Ok(false);
        }
    }

    let with_elements = false;
    let table = netns.run_inside(|| nft_diff::read_table(ROUTER_TABLE, with_elements))??;
    Ok(table.is_some_and(|table| table.diff_against_desired(&desired.table).is_none()))
}

/// Returns whether the router's link `index` is in the desired state. The cost does not grow with
/// the number of other ports.
///
/// A container's port must have exactly its desired addresses and routes. The loopback must have
/// its service routes and no unexpected address.
pub fn is_container_veth_or_lo_in_sync(
    ctx: &Context,
    tenant: &TenantName,
    index: u32,
) -> Result<bool> {
    let name = names::router_netns_name(tenant, ctx.store_id()?);
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let Some(mut handle) = RouterNetnsHandle::open(&name)? else {
        return Ok(false);
    };
    let Some(router_state) = handle.read_link_snapshot(index) else {
        return Ok(false);
    };
    // Only the namespace is needed from here on, so close the netlink socket.
    let netns = handle.netns;
    drop(handle.netlink);

    let link = &router_state.links[&index];
    // The loopback has the routes to the service addresses. Given no attachments,
    // `vips_have_routes_and_backends_veths` checks just those routes, and no backend's port.
    if link.is_loopback() {
        let no_attachments = [];
        return Ok(link.up
            && has_only_gateway_addresses(&managed_networks, tenant, &router_state)
            && services::vips_have_routes_and_backends_veths(
                Some(&netns),
                &router_state,
                &no_attachments,
            )?);
    }

    let routed = ctx.registry()?.find_attachments(&[AttachmentFilter::HostEnd(&link.name)])?;
    let desired = desired_container_veth_config(&managed_networks, &routed, &router_state);
    let diff = NetnsDiff::new(&name, desired, Some(&netns), &router_state)?;
    let are_remote_records_current = true;
    // A link for which nothing is desired is no known container's port, and does not count as in
    // sync.
    Ok(!diff.desired.is_empty()
        && diff.plan_link_address_and_route_changes(are_remote_records_current).is_empty())
}

fn has_only_gateway_addresses(
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    loopback_state: &RouterNetlinkDump,
) -> bool {
    let networks = managed_networks.networks_of_tenant(tenant);
    let gateways = Vec::from_iter(networks.flat_map(|(_, spec)| &spec.gateways).copied());
    loopback_state
        .addresses
        .iter()
        .filter(|address| is_not_loopback_or_link_local6(address))
        .all(|address| gateways.contains(&address.ip.ip()))
}

/// Plans the change to a router's main nftables table only. Plans nothing for a missing router,
/// whose table is filled when the router is created.
pub(crate) fn plan_main_nft_table_if_router_exists(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    forwards: &PortForwardMaps,
) -> Result<Option<PlannedChange>> {
    let router_and_netns = managed_networks
        .build_desired_router(tenant, ctx.store_id()?)
        .zip(lookup::open_router_netns(ctx, tenant)?);
    let Some((router, netns)) = router_and_netns else {
        return Ok(None);
    };

    plan_router_nft_table_change(ctx, tenant, router, Some(&netns), forwards)
}

/// Plans the change to a router's main nftables table, including the elements for published ports
/// and blocked addresses. `netns` is `None` if the router does not exist yet.
fn plan_router_nft_table_change(
    ctx: &Context,
    tenant: &TenantName,
    mut router: DesiredRouter,
    netns: Option<&Netns>,
    forwards: &PortForwardMaps,
) -> Result<Option<PlannedChange>> {
    let ports = forwards.routers.get(tenant).into_iter().flatten();
    router.table.elements.extend(ports.map(PortForward::nft_map_element));
    if ctx.local_fabric_overlay_config().is_some() {
        router
            .table
            .elements
            .extend(mesh::blocked_addresses::build_host_and_reused_ip_elements(ctx, tenant)?);
    }

    let with_elements = true;
    let existing = match netns {
        Some(netns) => netns.run_inside(|| nft_diff::read_table(ROUTER_TABLE, with_elements))??,
        None => None,
    };
    // A new router has no connections that began without NAT, so there are no stale flows to delete.
    let translated = if netns.is_some() { router.translated } else { Vec::new() };
    let step_netns = RouterStepNetns::Router(router.netns);
    Ok(nft_diff::plan_table_change(&step_netns, existing, router.table, translated))
}
