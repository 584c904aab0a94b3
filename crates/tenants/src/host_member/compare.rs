//! Compares the host's table and routes as a member of tenants' networks with the wanted ones.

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
use netpipe_host::dns::upstream::UpstreamDnsConfig;
use netpipe_plan::HostOrRouterNetns;
use netpipe_plan::router::NetnsConfigObject;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, escape_and_truncate, subnets_overlap};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::{policy_routing, route_get, static_route};

/// A shorter prefix is a default route, or a VPN's half of one.
const MIN_NON_DEFAULT_PREFIX_LEN: u8 = 8;

/// Addresses that the host reaches by another way than a member's link, and that way in words.
pub type SubnetHostRoutesElsewhere = (IpNetwork, String);

/// The host's own attachments.
pub fn list_host_attachments(ctx: &Context) -> Result<Vec<AttachmentRecord>> {
    Ok(ctx
        .registry()?
        .attachment_list_of_target(&Target::Host)?
        .records)
}

/// Everything that a route by the member's link must not hide from the host.
pub fn list_destinations_used_by_host(
    ctx: &Context,
    member: &AttachmentRecord,
) -> Result<Vec<SubnetHostRoutesElsewhere>> {
    let mut host = ctx.open_host_netlink()?;
    let own = links::find(&mut host, &member.owner.ifname)?.map(|link| link.index);
    let mut all = Vec::new();
    // Their links may be missing at the moment.
    for other in list_host_attachments(ctx)?
        .iter()
        .filter(|it| it.owner != member.owner)
    {
        let what = |ip: &IpNetwork| (*ip, format!("its address {ip} in `{}`", other.link_label()));
        all.extend(other.addresses.iter().map(what));
    }
    let found = policy_routing::list_routes_and_rules(&mut host)
        .or_fail_with(|| "cannot read the host's routes".into());
    let (main, policy) = found?;
    let routes = main
        .into_iter()
        .chain(policy.routes.into_iter().map(|it| it.route));
    let routes = routes.filter(|it| it.destination.prefix() >= MIN_NON_DEFAULT_PREFIX_LEN);
    let routes = routes.filter(|it| Some(it.link) != own);
    all.extend(routes.map(|it| (it.destination, format!("its route to {it}"))));
    let held = links::list_addresses(&mut host)?.into_iter();
    let held = held.filter(|it| Some(it.link) != own).map(|it| it.ip.ip());
    all.extend(held.map(|ip| (ip.into(), format!("its address {ip}"))));
    let range = tenant_snat_range::read_or_default(ctx).subnet(false);
    all.push((range, format!("{range}, in which it sees its tenants")));
    // The host may ask a server inside the network.
    let servers = UpstreamDnsConfig::read_nameserver_ips()
        .filter(|ip| !is_routed_via_link(&mut host, *ip, own));
    all.extend(servers.map(|ip| (ip.into(), format!("its DNS server {ip}"))));
    if ctx.fabric_overlay().is_some() {
        for (name, (_, vtep)) in mesh::read_fabric_hosts(ctx)?.0 {
            let what = format!(
                "the address {} of host `{}`",
                vtep.address,
                escape_and_truncate(&name)
            );
            all.push((vtep.address.into(), what));
        }
    }
    Ok(all)
}

fn is_routed_via_link(host: &mut NetlinkSocket, ip: IpAddr, link: Option<u32>) -> bool {
    route_get::lookup_route_to_ip(host, ip, None).is_ok_and(|way| Some(way.link) == link)
}

/// The changes that the host needs. The table comes first, and stays while a link without a record needs it.
pub(crate) fn plan_host_filter_and_route_changes(ctx: &Context) -> Result<Vec<PlannedChange>> {
    let mut members = list_host_attachments(ctx)?;
    members.retain(|member| !member.detaching);
    let there = match nft_diff::read_table(TABLE_NAME, true) {
        // A host that is no member may lack the right to read tables.
        Err(_) if members.is_empty() => None,
        there => there?,
    };
    if members.is_empty() && there.is_none() {
        return Ok(Vec::new());
    }
    let store = ctx.store_id()?;
    let mut host = ctx.open_host_netlink()?;
    let is_foreign = there
        .as_ref()
        .is_some_and(|found| found.has_other_owner(&table_owner_comment(store)));
    if members.is_empty() {
        let held = links::list_addresses(&mut host)?;
        let stays =
            is_foreign || !links::find_host_ifindexes_in_tenants(&mut host, &held)?.is_empty();
        let removal = |found| {
            nft_diff::plan_host_table_deletion(TABLE_NAME, found, "no attachment of the host")
        };
        return Ok(Vec::from_iter(there.filter(|_| !stays).map(removal)));
    }
    if is_foreign {
        let how = "has made this host a member of a network, and has";
        return Err(nft_diff::table_owned_by_other_store_error(TABLE_NAME, how));
    }
    let table = nft_diff::plan_table_change(
        &HostOrRouterNetns::Host,
        there,
        build_host_filter_table(store, &members),
        Vec::new(),
    );
    let mut changes = Vec::from_iter(table);
    let served = lookup::read_managed_networks(ctx)?;
    let mut planned = Vec::new();
    for member in &members {
        changes.extend(plan_host_routes_to_tenant_subnets(
            ctx,
            &served,
            member,
            &mut planned,
        )?);
    }
    Ok(changes)
}

/// The changes of `host-gateway` in the existing routers of the host's tenants, and of those that it may have `left`.
pub fn plan_host_gateway_dnat_changes(
    ctx: &Context,
    left: &[&AttachmentRecord],
) -> Result<ConvergePlan> {
    let members = list_host_attachments(ctx)?;
    let served = lookup::read_managed_networks(ctx)?;
    let mut changes = Vec::new();
    let all = members.iter().chain(left.iter().copied());
    for tenant in BTreeSet::from_iter(all.flat_map(|it| &it.tenant)) {
        if lookup::open_router_netns(ctx, tenant)?.is_some() {
            changes.extend(host_gateway::plan_router_dnat_table_change(
                ctx,
                served.for_tenant(tenant),
                &members,
                false,
            )?);
        }
    }
    Ok(changes.into())
}

/// The changes of a member's routes to its tenant's other subnets. A subnet that the host reaches in another way is
/// left out, and so is one that another member's routes have been `planned` for.
fn plan_host_routes_to_tenant_subnets(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    member: &AttachmentRecord,
    planned: &mut Vec<IpNetwork>,
) -> Result<Vec<PlannedChange>> {
    let mut host = ctx.open_host_netlink()?;
    let name = &member.owner.ifname;
    let Some(link) = links::find(&mut host, name)?.filter(|link| link.up) else {
        return Ok(Vec::new());
    };
    let found = static_route::list_proto_static(&mut host)
        .or_fail_with(|| "cannot read the host's routes".into());
    let mut there = found?;
    there.retain(|route| route.link == Some(link.index));
    // The attachment's repair comes first, because the gateways are reached by its addresses and routes.
    let held = links::list_addresses(&mut host)?;
    let has_address = |ip| held.iter().any(|it| it.link == link.index && it.ip == ip);
    let has_route = |to| there.iter().any(|route| route.to == to);
    if !member.addresses.iter().copied().all(has_address)
        || !member.routes.iter().all(|own| has_route(own.destination))
    {
        return Ok(Vec::new());
    }
    there.retain(|route| member.routes.iter().all(|own| own.destination != route.to));
    let mut wanted = managed_networks.host_routes_to_tenant_subnets(member, link.index);
    if !wanted.is_empty() {
        let reached = list_destinations_used_by_host(ctx, member)?;
        let taken = reached.iter().map(|(to, _)| to).chain(planned.iter());
        wanted.retain(|route| !taken.clone().any(|to| subnets_overlap(*to, route.to)));
        planned.extend(wanted.iter().map(|route| route.to));
    }
    let item = |route: &static_route::StaticRoute<u32>| {
        NetnsConfigObject::Route(route.with_link(Some(name.clone())))
    };
    let surplus = there.iter().filter(|route| !wanted.contains(route));
    let surplus = surplus
        .map(|route| PlannedChange::for_extra_object(&HostOrRouterNetns::Host, &item(route)));
    let missing = wanted.iter().filter(|route| !there.contains(route));
    let missing = missing
        .map(|route| PlannedChange::for_missing_object(&HostOrRouterNetns::Host, &item(route)));
    Ok(surplus.chain(missing).collect())
}

/// Makes the changes, and returns whether there were any. A host that is no member takes no lock.
pub(crate) fn converge_host_member(ctx: &Context) -> Result<bool> {
    if plan_host_filter_and_route_changes(ctx)?.is_empty() {
        return Ok(false);
    }
    let _lock = ctx.lock_routes()?;
    ConvergePlan::from(plan_host_filter_and_route_changes(ctx)?).apply(ctx, None)
}
