//! Keeps the host's filter table and routes in step with its own attachments to tenants' networks.
//!
//! Tenants choose their subnets freely, and a route to one could cut the host off from its LAN or
//! DNS server. So a subnet gets no route if it overlaps anything that the host uses already.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::desired::{TABLE_NAME, build_host_filter_table};
use super::host_gateway;
use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::managed_network::ManagedNetworks;
use crate::nft::table_owner_comment;
use crate::{lookup, mesh, nft_diff};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links, tenant_snat_range};
use netpipe_host::address::shadowing::MIN_NON_DEFAULT_PREFIX_LEN;
use netpipe_host::dns::upstream::UpstreamDnsConfig;
use netpipe_plan::RouterStepNetns;
use netpipe_plan::router::NetnsConfigObject;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, Target, escape_and_truncate, subnets_overlap};
use netpipe_sys::firewall::{IpFamily, NftTableSnapshot};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::static_route::{self, StaticRoute};
use netpipe_sys::route::{policy_routing, route_get};

/// A subnet or address that the host already uses outside the tenant's network, and a description
/// of that use for error messages.
pub type SubnetHostRoutesElsewhere = (IpNetwork, String);

/// Updates the nftables table and the routes that the host needs for its own attachments to
/// tenants' networks, and returns whether anything changed. Takes the routes lock only if there is
/// something to change.
pub(crate) fn converge_host_filter_and_tenant_routes(ctx: &Context) -> Result<bool> {
    if plan_host_filter_and_route_changes(ctx)?.is_empty() {
        return Ok(false);
    }
    // Plan again under the lock, because the first plan may be stale by now.
    let _lock = ctx.lock_routes()?;
    ConvergePlan::from(plan_host_filter_and_route_changes(ctx)?).apply(ctx, None)
}

/// Plans the host's nftables table, and then its routes into tenants' networks. The table is kept
/// as long as the host has any link into a tenant's network, even a link without a record.
pub(crate) fn plan_host_filter_and_route_changes(ctx: &Context) -> Result<Vec<PlannedChange>> {
    let mut members = list_attachments_of_host_itself(ctx)?;
    members.retain(|member| !member.detaching);
    let with_elements = true;
    let read_result = nft_diff::read_table(TABLE_NAME, with_elements);
    if members.is_empty() {
        // Ignore a read error on a host that is in no tenant's network: it may lack the permission
        // to read nftables.
        let Ok(Some(table)) = read_result else {
            return Ok(Vec::new());
        };
        return Ok(Vec::from_iter(plan_leftover_table_deletion(ctx, table)?));
    }

    let mut changes = Vec::from_iter(plan_filter_table_change(ctx, read_result?, &members)?);
    let managed_networks = lookup::read_managed_networks(ctx)?;
    // Two tenants may have the same subnet. The route then goes through the host's attachment that
    // is listed first.
    let mut planned_subnets = Vec::new();
    for member in &members {
        changes.extend(plan_host_routes_to_tenant_subnets(
            ctx,
            &managed_networks,
            member,
            &mut planned_subnets,
        )?);
    }
    Ok(changes)
}

/// Plans to delete the table of a host that is attached to no network.
///
/// Keeps the table if it belongs to another store or if the host still has a link into a tenant's
/// network.
fn plan_leftover_table_deletion(
    ctx: &Context,
    table: NftTableSnapshot,
) -> Result<Option<PlannedChange>> {
    let store = ctx.store_id()?;
    let mut host = ctx.open_host_netlink()?;
    let addresses = links::list_addresses(&mut host)?;
    if table.has_other_owner(&table_owner_comment(store))
        || !links::find_host_ifindexes_in_tenants(&mut host, &addresses)?.is_empty()
    {
        return Ok(None);
    }

    let deletion =
        nft_diff::plan_host_table_deletion(TABLE_NAME, table, "no attachment of the host");
    Ok(Some(deletion))
}

/// Fails if the existing table belongs to another store on this host.
fn plan_filter_table_change(
    ctx: &Context,
    existing: Option<NftTableSnapshot>,
    members: &[AttachmentRecord],
) -> Result<Option<PlannedChange>> {
    let store = ctx.store_id()?;
    // Fail here, before the other checks, if netlink is unavailable.
    ctx.open_host_netlink()?;
    if let Some(table) = &existing
        && table.has_other_owner(&table_owner_comment(store))
    {
        // The error reads "another state directory VERB the nftables table".
        let verb = "has made this host a member of a network, and has";
        return Err(nft_diff::table_owned_by_other_store_error(TABLE_NAME, verb));
    }

    let desired = build_host_filter_table(store, members);
    let translated_subnets = Vec::new();
    Ok(nft_diff::plan_table_change(&RouterStepNetns::Host, existing, desired, translated_subnets))
}

pub fn list_attachments_of_host_itself(ctx: &Context) -> Result<Vec<AttachmentRecord>> {
    Ok(ctx.registry()?.attachment_list_of_target(&Target::Host)?.records)
}

/// Returns the subnets and addresses that the host already uses, and that a route through
/// `member`'s link must therefore not shadow.
pub fn list_destinations_used_by_host(
    ctx: &Context,
    member: &AttachmentRecord,
) -> Result<Vec<SubnetHostRoutesElsewhere>> {
    let mut host = ctx.open_host_netlink()?;
    let member_link = links::find(&mut host, &member.owner.ifname)?.map(|link| link.index);
    let mut destinations = Vec::new();

    // Take the addresses of the host's other attachments from their records, because their links
    // may be missing at the moment.
    for other in
        list_attachments_of_host_itself(ctx)?.iter().filter(|record| record.owner != member.owner)
    {
        let describe = |ip: &IpNetwork| {
            (*ip, format!("its address {ip} in `{}`", other.link_name_for_display()))
        };
        destinations.extend(other.addresses.iter().map(describe));
    }

    let (main_routes, other_tables) = policy_routing::list_routes_and_rules(&mut host)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    let routes = main_routes
        .into_iter()
        .chain(other_tables.routes.into_iter().map(|entry| entry.route))
        .filter(|route| route.destination.prefix() >= MIN_NON_DEFAULT_PREFIX_LEN)
        .filter(|route| Some(route.link) != member_link);
    destinations.extend(routes.map(|route| (route.destination, format!("its route to {route}"))));

    let host_ips = links::list_addresses(&mut host)?
        .into_iter()
        .filter(|address| Some(address.link) != member_link)
        .map(|address| address.ip.ip());
    destinations.extend(host_ips.map(|ip| (ip.into(), format!("its address {ip}"))));
    let range = tenant_snat_range::read_or_default(ctx).subnet(IpFamily::V4);
    destinations.push((range, format!("{range}, in which it sees its tenants")));

    // Skip DNS servers that are already reached through the member's link: the host may use a
    // server inside the network.
    let servers = UpstreamDnsConfig::read_nameserver_ips()
        .filter(|ip| !is_routed_via_link(&mut host, *ip, member_link));
    destinations.extend(servers.map(|ip| (ip.into(), format!("its DNS server {ip}"))));

    // In a fabric, the other hosts must stay reachable.
    if ctx.local_fabric_overlay_config().is_some() {
        let records_by_name = mesh::read_fabric_hosts(ctx)?.0;
        for (name, (_, vtep)) in records_by_name {
            let description =
                format!("the address {} of host `{}`", vtep.address, escape_and_truncate(&name));
            destinations.push((vtep.address.into(), description));
        }
    }
    Ok(destinations)
}

fn is_routed_via_link(host: &mut NetlinkSocket, ip: IpAddr, link: Option<u32>) -> bool {
    route_get::lookup_route_to_ip(host, ip, None).is_ok_and(|route| Some(route.link) == link)
}

/// Plans the `host-gateway` DNAT table, which lets containers reach the host's own ports, in the
/// tenants' routers.
///
/// This covers each tenant to which the host is attached, and each tenant in `changed_records`,
/// which the host may have left. Skips routers that do not exist.
pub fn plan_host_gateway_dnat_changes(
    ctx: &Context,
    changed_records: &[&AttachmentRecord],
) -> Result<ConvergePlan> {
    let members = list_attachments_of_host_itself(ctx)?;
    let managed_networks = lookup::read_managed_networks(ctx)?;

    let is_check = false;
    let mut changes = Vec::new();
    let records = members.iter().chain(changed_records.iter().copied());
    for tenant in BTreeSet::from_iter(records.flat_map(|record| &record.tenant)) {
        if lookup::open_router_netns(ctx, tenant)?.is_some() {
            changes.extend(host_gateway::plan_router_dnat_table_change(
                ctx,
                managed_networks.for_tenant(tenant),
                &members,
                is_check,
            )?);
        }
    }
    Ok(changes.into())
}

/// Plans the host's routes to a tenant's other subnets, through the link of the host's attachment
/// `member`. Skips subnets that overlap something the host already uses, and those already in
/// `planned_subnets`. Adds the newly covered subnets to `planned_subnets`.
fn plan_host_routes_to_tenant_subnets(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    member: &AttachmentRecord,
    planned_subnets: &mut Vec<IpNetwork>,
) -> Result<Vec<PlannedChange>> {
    let mut host = ctx.open_host_netlink()?;
    let name = &member.owner.ifname;
    let Some(link) = links::find(&mut host, name)?.filter(|link| link.up) else {
        return Ok(Vec::new());
    };

    let mut existing_routes = static_route::list_proto_static(&mut host)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    existing_routes.retain(|route| route.link == Some(link.index));

    // Plan no routes while the host's attachment lacks one of its recorded addresses or routes,
    // because the gateways are reached through them.
    let addresses = links::list_addresses(&mut host)?;
    let link_addresses = addresses.iter().filter(|address| address.link == link.index);
    let link_ips = Vec::from_iter(link_addresses.map(|address| address.ip));
    if !has_recorded_addresses_and_routes(member, &link_ips, &existing_routes) {
        return Ok(Vec::new());
    }

    // The routes in the attachment's record belong to the attachment, and are not compared here.
    let recorded_destinations = Vec::from_iter(member.routes.iter().map(|route| route.destination));
    existing_routes.retain(|route| !recorded_destinations.contains(&route.to));

    let mut desired_routes = managed_networks.host_routes_to_tenant_subnets(member, link.index);
    // Listing what the host uses takes several queries, so skip it if there is no route to check.
    if !desired_routes.is_empty() {
        let used_destinations = list_destinations_used_by_host(ctx, member)?;
        desired_routes.retain(|route| {
            subnet_overlaps_no_used_or_planned(route.to, planned_subnets, &used_destinations)
        });
        planned_subnets.extend(desired_routes.iter().map(|route| route.to));
    }

    Ok(plan_route_differences(name, &existing_routes, &desired_routes))
}

fn has_recorded_addresses_and_routes(
    member: &AttachmentRecord,
    ips: &[IpNetwork],
    routes: &[StaticRoute<u32>],
) -> bool {
    let has_route = |destination| routes.iter().any(|route| route.to == destination);
    member.addresses.iter().all(|ip| ips.contains(ip))
        && member.routes.iter().all(|recorded| has_route(recorded.destination))
}

fn subnet_overlaps_no_used_or_planned(
    subnet: IpNetwork,
    planned: &[IpNetwork],
    used: &[SubnetHostRoutesElsewhere],
) -> bool {
    let used_subnets = used.iter().map(|(destination, _)| destination);
    !planned.iter().chain(used_subnets).any(|taken| subnets_overlap(*taken, subnet))
}

fn plan_route_differences(
    link: &IfName,
    existing: &[StaticRoute<u32>],
    desired: &[StaticRoute<u32>],
) -> Vec<PlannedChange> {
    let host = RouterStepNetns::Host;
    let to_object = |route: &StaticRoute<u32>| {
        NetnsConfigObject::Route(route.with_output_link_identifier(Some(link.clone())))
    };

    let mut changes = Vec::new();
    for surplus in existing.iter().filter(|route| !desired.contains(route)) {
        changes.push(PlannedChange::change_deleting_extra_netns_object(&host, &to_object(surplus)));
    }
    for missing in desired.iter().filter(|route| !existing.contains(route)) {
        changes.push(PlannedChange::change_adding_missing_netns_object(&host, &to_object(missing)));
    }
    changes
}
