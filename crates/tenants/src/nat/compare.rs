//! Compares the host's part with the wanted one: its table, FORWARD's policy, forwarding, exits, and the
//! gateways on bridges.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use super::engine_isolation::EngineBridgeFilter;
use super::{forward_policy, forwarding, tunnel_guard, uplink_addressing};
use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::managed_network::ManagedNetworks;
use crate::managed_network::nat::HostNatConfig;
use crate::nft::{NAT_TABLE, table_owner_comment};
use crate::ports::fabric_ports::LocalFabricPorts;
use crate::router::vlan_link;
use crate::{exit, lookup, nft_diff};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_host::bridge::addresses;
use netpipe_host::nat_undo::NatUndoState;
use netpipe_host::tunnel::ovs_tunnel;
use netpipe_plan::link_kind::bridge::is_created_by_netpipe;
use netpipe_plan::router::{NetnsConfigObject, PortForward};
use netpipe_plan::{HostOrRouterNetns, NetnsSide, RouterStep, Step};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::firewall::{NftTable, NftTableDiff, NftTableSnapshot, SetElement};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{addr, sysctl};

fn is_route_localnet_sysctl(key: &str) -> bool {
    key.ends_with("/route_localnet")
}

/// The bridges that need to take answers for 127.0.0.1. That opens the host's loopback to them but for a rule,
/// so it lasts only while they have such a port.
fn required_route_localnet_sysctls(
    nat: &HostNatConfig,
    forwards: &BTreeSet<PortForward>,
) -> BTreeMap<String, IfName> {
    let local = forwards.iter().filter(|forward| {
        forward.to.is_ipv4() && forward.address.is_none_or(|own| own.is_loopback())
    });
    let leads_to = |subnet: &IpNetwork| local.clone().any(|port| subnet.contains(port.to.ip()));
    let bridges = nat.gateways.iter().filter(|(.., subnet)| leads_to(subnet));
    bridges
        .map(|(_, link, _)| (format!("net/ipv4/conf/{link}/route_localnet"), link.clone()))
        .collect()
}

/// The changes that the host needs. Without `ports` it reads no attachment and no tunnel, and only tells whether any are
/// needed. NAT stays while there are routers, even without records.
pub(crate) fn plan_nat_changes(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    ports: bool,
) -> Result<ConvergePlan> {
    let nat = managed_networks.nat_config();
    let before = NatUndoState::read(ctx)?;
    let is_needed = nat.is_needed();
    // A host without NAT may lack the right to read tables.
    let mut there = match nft_diff::read_table(NAT_TABLE, ports) {
        Err(_) if !is_needed && before.is_none() => None,
        there => there?,
    };
    if !is_needed && there.is_none() && before.is_none() {
        return Ok(ConvergePlan::default());
    }
    let owner = table_owner_comment(ctx.store_id()?);
    let is_others = there
        .take_if(|found| found.has_other_owner(&owner))
        .is_some();
    if is_others && is_needed {
        return Err(nft_diff::table_owned_by_other_store_error(
            NAT_TABLE,
            "has tenants or NAT on this host, in",
        ));
    }
    let is_orphan = |tenant| !managed_networks.tenants.contains_key(&tenant);
    if !is_needed
        && lookup::list_tenants_with_router(ctx)?
            .into_iter()
            .any(is_orphan)
    {
        return Ok(ConvergePlan::default());
    }
    let forwards = ports.then(|| list_host_port_forwards(ctx, managed_networks, there.as_ref()));
    let forwards = forwards.transpose()?;
    let mut lent = before
        .clone()
        .map_or_else(|| NatUndoState::empty(ctx), Ok)?;
    let mut host = ctx.open_host_netlink()?;
    let (mut rest, failed) = plan_bridge_gateway_addresses(ctx, &mut host, &nat, &mut lent)?;
    let mut needed = forwarding::required_forwarding_sysctls(&mut host, &nat, before.as_ref())?;
    needed.extend(
        forwards
            .iter()
            .flat_map(|all| required_route_localnet_sysctls(&nat, all)),
    );
    let exits =
        (!is_others).then(|| exit::compare::plan_exit_changes(ctx, managed_networks, &nat, ports));
    let exits = exits.transpose()?.unwrap_or_default();
    needed.extend(exits.switches);
    needed.retain(|_, link| !failed.contains(link));
    rest.extend(forwarding::plan_sysctl_changes(
        ctx,
        &needed,
        &mut lent,
        |key| ports || !is_route_localnet_sysctl(key),
    )?);
    if ports {
        rest.extend(forwarding::plan_forwarding_on_tenant_uplinks(
            managed_networks,
        ));
        rest.extend(uplink_addressing::plan_missing_routes_to_snat_ips(
            ctx,
            managed_networks,
        )?);
    }
    rest.extend(forwarding::plan_global_ipv6_forwarding(
        ctx, &mut host, &nat, &mut lent,
    )?);
    let lent_before = before.iter().flat_map(|note| &note.addresses);
    let mut left = BTreeSet::from_iter(lent_before.map(|(link, _)| link));
    left.retain(|link| !nat.has_gateway_on_bridge(link));
    for link in left {
        rest.push(
            PlannedChange::new(
                String::new(),
                vlan_link::plan_unused_bridge_deletion(ctx, &mut host, link)?,
            )
            .without_description(),
        );
    }
    if !is_others {
        rest.extend(forward_policy::plan_iptables_accept_rule_changes(&nat)?);
    }
    if uplink_addressing::needs_range_choice(ctx, managed_networks) {
        let line = "the range of the tenants' addresses on the host is not chosen";
        rest.push(PlannedChange::new(line.into(), Vec::new()));
    }
    rest.extend(exits.routing);
    // The tables guard what the rest opens.
    let mut changes = exits.guards;
    if is_needed {
        let bridges = match there.as_ref().filter(|_| !ports) {
            Some(found) => EngineBridgeFilter::from_nft_table(found),
            None => EngineBridgeFilter::from_host_bridges(ctx, &nat, before.as_ref())?,
        };
        let mut table =
            build_desired_nat_table(ctx, &nat, &lent, &forwards.unwrap_or_default(), &bridges)?;
        if ports {
            table
                .elements
                .extend(desired_tunnel_guard_elements(ctx, there.as_ref())?);
        }
        changes.extend(plan_nat_table_change(&nat, there, table));
    } else {
        rest.extend(
            there.map(|found| nft_diff::plan_host_table_deletion(NAT_TABLE, found, "no network")),
        );
    }
    changes.extend(rest);
    let stays = is_needed || !lent.switches.is_empty() || !lent.ipv6.is_empty();
    let lent = [before, stays.then_some(lent)];
    Ok(ConvergePlan { changes, lent })
}

/// The ports of the host's attachments, and those on every host.
fn list_host_port_forwards(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    there: Option<&NftTableSnapshot>,
) -> Result<BTreeSet<PortForward>> {
    let published = ctx.registry()?.attachments_publishing_ports()?;
    let mut all = managed_networks.build_port_forwards(&published).host;
    all.extend(LocalFabricPorts::new(ctx, managed_networks, &published, there)?.forwards);
    Ok(all)
}

/// Only the changes that published ports need. They touch no bridge, so they need no lock of one.
pub(crate) fn plan_published_port_changes(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    published: &[AttachmentRecord],
    mut forwards: BTreeSet<PortForward>,
) -> Result<ConvergePlan> {
    let nat = managed_networks.nat_config();
    let before = NatUndoState::read(ctx)?;
    let Some(mut lent) = before.clone().filter(|_| nat.is_needed()) else {
        return Ok(ConvergePlan::default());
    };
    let mut needed = required_route_localnet_sysctls(&nat, &forwards);
    needed.retain(|key, _| sysctl::get(key).is_some());
    let switches =
        forwarding::plan_sysctl_changes(ctx, &needed, &mut lent, is_route_localnet_sysctl)?;
    let there = nft_diff::read_table(NAT_TABLE, true)?;
    forwards
        .extend(LocalFabricPorts::new(ctx, managed_networks, published, there.as_ref())?.forwards);
    let with = |bridges| build_desired_nat_table(ctx, &nat, &lent, &forwards, &bridges);
    let kept = there.as_ref().map(EngineBridgeFilter::from_nft_table);
    let mut table = with(kept.unwrap_or_default())?;
    // A container's start reads the tunnels and bridges only if it has to write the table anew.
    let is_intact = |found: &&NftTableSnapshot| {
        found.diff_against_desired(&table) != Some(NftTableDiff::Definition)
    };
    let guarded = match there.as_ref().filter(is_intact) {
        Some(found) => existing_tunnel_guard_elements(found).collect(),
        None => {
            table = with(EngineBridgeFilter::from_host_bridges(
                ctx,
                &nat,
                before.as_ref(),
            )?)?;
            desired_tunnel_guard_elements(ctx, there.as_ref())?
        }
    };
    table.elements.extend(guarded);
    let first = plan_nat_table_change(&nat, there, table);
    Ok(ConvergePlan {
        changes: first.into_iter().chain(switches).collect(),
        lent: [before, Some(lent)],
    })
}

/// Only the change of the table that the recorded tunnels need. It touches no bridge either.
pub(crate) fn plan_container_to_tunnel_drop_rules(ctx: &Context) -> Result<ConvergePlan> {
    let served = lookup::read_managed_networks(ctx)?;
    let nat = served.nat_config();
    let owner = table_owner_comment(ctx.store_id()?);
    // A missing table translates nothing, and returns with all its elements.
    let found = nft_diff::read_table(NAT_TABLE, true)?
        .filter(|found| nat.is_needed() && !found.has_other_owner(&owner));
    let Some((found, lent)) = found.zip(NatUndoState::read(ctx)?) else {
        return Ok(ConvergePlan::default());
    };

    let forwards = list_host_port_forwards(ctx, &served, Some(&found))?;
    let bridges = EngineBridgeFilter::from_host_bridges(ctx, &nat, Some(&lent))?;
    let mut table = build_desired_nat_table(ctx, &nat, &lent, &forwards, &bridges)?;
    table
        .elements
        .extend(desired_tunnel_guard_elements(ctx, Some(&found))?);
    Ok(ConvergePlan::from(Vec::from_iter(plan_nat_table_change(
        &nat,
        Some(found),
        table,
    ))))
}

fn build_desired_nat_table(
    ctx: &Context,
    nat: &HostNatConfig,
    lent: &NatUndoState,
    forwards: &BTreeSet<PortForward>,
    bridges: &EngineBridgeFilter,
) -> Result<NftTable> {
    let mut table = nat.build_nft_table(
        ctx.store_id()?,
        &forwarding::find_links_forwarding_only_for_nat(ctx, nat, lent)?,
        bridges,
    );
    table
        .elements
        .extend(forwards.iter().map(PortForward::nft_map_element));
    Ok(table)
}

fn plan_nat_table_change(
    nat: &HostNatConfig,
    found: Option<NftTableSnapshot>,
    table: NftTable,
) -> Option<PlannedChange> {
    let translated = nat.sources.iter().map(|(_, subnet)| *subnet).collect();
    nft_diff::plan_table_change(&HostOrRouterNetns::Host, found, table, translated)
}

fn existing_tunnel_guard_elements(found: &NftTableSnapshot) -> impl Iterator<Item = SetElement> {
    found
        .elements
        .iter()
        .filter(|it| tunnel_guard::is_tunnel_set_element(it))
        .cloned()
}

/// The elements for the host's tunnels. While Open vSwitch does not answer, those that the table has stay.
fn desired_tunnel_guard_elements(
    ctx: &Context,
    found: Option<&NftTableSnapshot>,
) -> Result<Vec<SetElement>> {
    let mut all = Vec::new();
    for record in ctx
        .registry()?
        .tunnels()?
        .iter()
        .flat_map(TunnelRecord::current_and_replaced)
    {
        all.extend(tunnel_guard::build_set_elements(
            &record.encap,
            &record.peers,
        ));
    }
    match ovs_tunnel::list(ctx) {
        Ok(ports) => {
            let own = ports.iter().filter(|port| port.owned);
            all.extend(own.flat_map(|port| tunnel_guard::build_set_elements(&port.encap, &[])));
        }
        Err(_) => all.extend(found.into_iter().flat_map(existing_tunnel_guard_elements)),
    }
    Ok(all)
}

fn read_link_addresses(host: &mut NetlinkSocket, name: &IfName) -> Result<Vec<IpNetwork>> {
    let Some(link) = links::find(host, name)? else {
        return Ok(Vec::new());
    };
    let held = addr::list_on_link(host, link.index)
        .or_fail_with(|| format!("cannot read the addresses of `{name}`"))?;
    Ok(held.iter().map(|address| address.ip).collect())
}

/// Gives bridges their gateways, and takes back those that were lent. Also returns the bridges that cannot be
/// had.
fn plan_bridge_gateway_addresses(
    ctx: &Context,
    host: &mut NetlinkSocket,
    nat: &HostNatConfig,
    lent: &mut NatUndoState,
) -> Result<(Vec<PlannedChange>, BTreeSet<IfName>)> {
    let mut changes = Vec::new();
    let mut failed = BTreeSet::new();
    let wanted = BTreeSet::from_iter(nat.gateways.iter().map(|(_, link, ip)| (link, ip)));
    let is_over = |(link, ip): &(IfName, IpNetwork)| !wanted.contains(&(link, ip));
    for (link, ip) in lent.addresses.extract_if(.., is_over) {
        let held = read_link_addresses(host, &link)?;
        if held.contains(&ip) {
            let line = format!("no network needs address {ip} of `{link}`");
            changes.push(PlannedChange::new(
                line,
                addresses::plan_removal(&link, &held, &[ip]),
            ));
        }
    }
    let mut prepared = vlan_link::AlreadyPlannedBridges::new();
    for (network, link, ip) in &nat.gateways {
        let found = vlan_link::plan_bridge_setup(ctx, host, link, &mut prepared);
        let is_own = found
            .as_ref()
            .is_ok_and(|(found, _)| found.host_link().is_none_or(is_created_by_netpipe));
        let mut steps = found.map(|(_, steps)| steps);
        if let Ok(steps) = &mut steps
            && !read_link_addresses(host, link)?.contains(ip)
        {
            let off = format!("net/ipv6/conf/{link}/disable_ipv6");
            let now =
                || sysctl::get(&off).or_else(|| sysctl::get("net/ipv6/conf/default/disable_ipv6"));
            if is_own && ip.is_ipv6() && now().is_some_and(|now| now != "0") {
                steps.push(Step::new_set_sysctl(
                    NetnsSide::Host,
                    Sysctl::new(off, "0"),
                    "1",
                ));
            }
            steps.push(HostOrRouterNetns::Host.wrap_step(RouterStep::Add(
                NetnsConfigObject::Address(link.clone(), *ip),
            )));
            lent.addresses.insert((link.clone(), *ip));
        }
        failed.extend(steps.is_err().then(|| link.clone()));
        let line = format!("the gateway {ip} of network `{network}` is not up on `{link}`");
        changes.extend(PlannedChange::for_network(network, line, steps));
    }
    Ok((changes, failed))
}
