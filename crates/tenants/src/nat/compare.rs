//! Compares the host's NAT with the desired state: the nftables table, the accept rules in
//! iptables' FORWARD chain, the forwarding sysctls, the tenants' exits, and the gateway addresses
//! on bridges. The undo state is a file that lists the addresses and sysctls that NAT has changed
//! on the host, so that they can be restored.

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

/// Returns the `route_localnet` sysctl of each bridge that leads to a port published on 127.0.0.1
/// or on all addresses. The bridge needs the sysctl to accept replies. While it is set, only an
/// nftables rule protects the host's loopback from the bridge, so it is set only as long as such a
/// port exists.
fn required_route_localnet_sysctls(
    nat: &HostNatConfig,
    forwards: &BTreeSet<PortForward>,
) -> BTreeMap<String, IfName> {
    let loopback_forwards = forwards.iter().filter(|forward| {
        forward.to.is_ipv4() && forward.address.is_none_or(|address| address.is_loopback())
    });
    let has_loopback_forward = |subnet: &IpNetwork| {
        loopback_forwards
            .clone()
            .any(|port| subnet.contains(port.to.ip()))
    };
    nat.gateways
        .iter()
        .filter(|(.., subnet)| has_loopback_forward(subnet))
        .map(|(_, link, _)| (format!("net/ipv4/conf/{link}/route_localnet"), link.clone()))
        .collect()
}

/// Plans the changes to the host's NAT. Without `full_comparison`, reads no attachments or tunnels,
/// and the plan only shows whether any change is needed. Unneeded NAT is kept as long as a router
/// exists whose tenant has no network records.
pub(crate) fn plan_nat_changes(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    full_comparison: bool,
) -> Result<ConvergePlan> {
    let nat = managed_networks.nat_config();
    let old_undo_state = NatUndoState::read(ctx)?;
    let is_needed = nat.is_needed();
    // Ignore a read error on a host without NAT: it may lack the permission to read nftables.
    let mut existing = match nft_diff::read_table(NAT_TABLE, full_comparison) {
        Err(_) if !is_needed && old_undo_state.is_none() => None,
        existing => existing?,
    };
    if !is_needed && existing.is_none() && old_undo_state.is_none() {
        return Ok(ConvergePlan::default());
    }

    // Another state directory's table is never changed, and is treated as missing.
    let owner = table_owner_comment(ctx.store_id()?);
    let is_foreign_table = existing
        .take_if(|table| table.has_other_owner(&owner))
        .is_some();
    if is_foreign_table && is_needed {
        return Err(nft_diff::table_owned_by_other_store_error(
            NAT_TABLE,
            "has tenants or NAT on this host, in",
        ));
    }

    // Keep unneeded NAT while a router exists whose tenant has no network records.
    let is_orphan = |tenant| !managed_networks.tenants.contains_key(&tenant);
    if !is_needed
        && lookup::list_tenants_with_router(ctx)?
            .into_iter()
            .any(is_orphan)
    {
        return Ok(ConvergePlan::default());
    }

    // Plan the bridges' gateway addresses. Planning updates `undo_state` along the way.
    let forwards = if full_comparison {
        Some(list_host_port_forwards(
            ctx,
            managed_networks,
            existing.as_ref(),
        )?)
    } else {
        None
    };
    let mut undo_state = match &old_undo_state {
        Some(state) => state.clone(),
        None => NatUndoState::empty(ctx)?,
    };
    let mut host = ctx.open_host_netlink()?;
    let (mut other_changes, failed_bridges) =
        plan_bridge_gateway_addresses(ctx, &mut host, &nat, &mut undo_state)?;

    // Collect the sysctls that forwarding, ports on 127.0.0.1 and exits need.
    let mut sysctls =
        forwarding::required_forwarding_sysctls(&mut host, &nat, old_undo_state.as_ref())?;
    if let Some(forwards) = &forwards {
        sysctls.extend(required_route_localnet_sysctls(&nat, forwards));
    }
    let exits = if is_foreign_table {
        exit::compare::ExitPlan::default()
    } else {
        exit::compare::plan_exit_changes(ctx, managed_networks, &nat, full_comparison)?
    };
    sysctls.extend(exits.sysctls);
    sysctls.retain(|_, link| !failed_bridges.contains(link));

    other_changes.extend(forwarding::plan_sysctl_changes(
        ctx,
        &sysctls,
        &mut undo_state,
        |key| full_comparison || !is_route_localnet_sysctl(key),
    )?);
    if full_comparison {
        other_changes.extend(forwarding::plan_forwarding_on_tenant_uplinks(
            managed_networks,
        ));
        other_changes.extend(uplink_addressing::plan_missing_routes_to_snat_ips(
            ctx,
            managed_networks,
        )?);
    }

    other_changes.extend(forwarding::plan_global_ipv6_forwarding(
        ctx,
        &mut host,
        &nat,
        &mut undo_state,
    )?);

    // Plan the remaining changes outside nftables: unused bridges, iptables rules and routes.
    if let Some(before) = &old_undo_state {
        other_changes.extend(plan_former_bridge_deletions(ctx, &mut host, &nat, before)?);
    }
    if !is_foreign_table {
        other_changes.extend(forward_policy::plan_iptables_accept_rule_changes(&nat)?);
    }
    if uplink_addressing::needs_range_choice(ctx, managed_networks) {
        let description = "the range of the tenants' addresses on the host is not chosen";
        other_changes.push(PlannedChange::new(description.into(), Vec::new()));
    }
    other_changes.extend(exits.routing);

    // Apply the nftables tables first, because they filter the traffic that the other changes let
    // through.
    let mut changes = exits.table_changes;
    if is_needed {
        let bridges = match &existing {
            Some(existing) if !full_comparison => EngineBridgeFilter::from_nft_table(existing),
            _ => EngineBridgeFilter::from_host_bridges(ctx, &nat, old_undo_state.as_ref())?,
        };
        let mut table = build_desired_nat_table(
            ctx,
            &nat,
            &undo_state,
            &forwards.unwrap_or_default(),
            &bridges,
        )?;
        if full_comparison {
            table
                .elements
                .extend(desired_tunnel_guard_elements(ctx, existing.as_ref())?);
        }
        changes.extend(plan_nat_table_change(&nat, existing, table));
    } else if let Some(table) = existing {
        let deletion = nft_diff::plan_host_table_deletion(NAT_TABLE, table, "no network");
        other_changes.push(deletion);
    }
    changes.extend(other_changes);

    let keeps_undo_state =
        is_needed || !undo_state.enabled_sysctls.is_empty() || !undo_state.ipv6.is_empty();
    let nat_undo_states = [old_undo_state, keeps_undo_state.then_some(undo_state)];
    Ok(ConvergePlan {
        changes,
        nat_undo_states,
    })
}

/// Plans to delete each unused bridge that had a gateway according to `undo_state`, but no longer
/// needs one.
fn plan_former_bridge_deletions(
    ctx: &Context,
    host: &mut NetlinkSocket,
    nat: &HostNatConfig,
    undo_state: &NatUndoState,
) -> Result<Vec<PlannedChange>> {
    let mut bridges = BTreeSet::from_iter(undo_state.addresses.iter().map(|(link, _)| link));
    bridges.retain(|link| !nat.has_gateway_on_bridge(link));

    let mut changes = Vec::new();
    for link in bridges {
        let steps = vlan_link::plan_unused_bridge_deletion(ctx, host, link)?;
        changes.push(PlannedChange::new(String::new(), steps).without_description());
    }
    Ok(changes)
}

/// Returns the host's port forwards: those of its own attachments, and the fabric-wide ports.
fn list_host_port_forwards(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    existing: Option<&NftTableSnapshot>,
) -> Result<BTreeSet<PortForward>> {
    let published = ctx.registry()?.attachments_publishing_ports()?;
    let mut forwards = managed_networks.build_port_forwards(&published).host;
    forwards.extend(LocalFabricPorts::new(ctx, managed_networks, &published, existing)?.forwards);
    Ok(forwards)
}

/// Plans only the NAT changes that published ports need. These changes touch no bridge, so they
/// need no bridge lock.
pub(crate) fn plan_published_port_changes(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    published: &[AttachmentRecord],
    mut forwards: BTreeSet<PortForward>,
) -> Result<ConvergePlan> {
    let nat = managed_networks.nat_config();
    let old_undo_state = NatUndoState::read(ctx)?;
    if !nat.is_needed() {
        return Ok(ConvergePlan::default());
    }
    let Some(mut undo_state) = old_undo_state.clone() else {
        return Ok(ConvergePlan::default());
    };

    let mut sysctls = required_route_localnet_sysctls(&nat, &forwards);
    sysctls.retain(|key, _| sysctl::get(key).is_some());
    let sysctl_changes =
        forwarding::plan_sysctl_changes(ctx, &sysctls, &mut undo_state, is_route_localnet_sysctl)?;

    let existing = nft_diff::read_table(NAT_TABLE, true)?;
    forwards.extend(
        LocalFabricPorts::new(ctx, managed_networks, published, existing.as_ref())?.forwards,
    );
    let build_table_with =
        |bridges| build_desired_nat_table(ctx, &nat, &undo_state, &forwards, &bridges);
    let existing_filter = existing.as_ref().map(EngineBridgeFilter::from_nft_table);
    let mut table = build_table_with(existing_filter.unwrap_or_default())?;

    // Read the tunnels and bridges only if the table has to be rewritten, so that starting a
    // container stays cheap.
    let is_intact = |existing: &&NftTableSnapshot| {
        existing.diff_against_desired(&table) != Some(NftTableDiff::Definition)
    };
    let tunnel_elements = match existing.as_ref().filter(is_intact) {
        Some(existing) => existing_tunnel_guard_elements(existing).collect(),
        None => {
            table = build_table_with(EngineBridgeFilter::from_host_bridges(
                ctx,
                &nat,
                old_undo_state.as_ref(),
            )?)?;
            desired_tunnel_guard_elements(ctx, existing.as_ref())?
        }
    };
    table.elements.extend(tunnel_elements);

    let table_change = plan_nat_table_change(&nat, existing, table);
    Ok(ConvergePlan {
        changes: table_change.into_iter().chain(sysctl_changes).collect(),
        nat_undo_states: [old_undo_state, Some(undo_state)],
    })
}

/// Plans only the change to the NAT table that keeps containers' packets out of the host's tunnels.
/// Touches no bridge, so it needs no bridge lock.
pub(crate) fn plan_container_to_tunnel_drop_rules(ctx: &Context) -> Result<ConvergePlan> {
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let nat = managed_networks.nat_config();
    let owner = table_owner_comment(ctx.store_id()?);
    // Plan nothing if the table is missing: it then translates nothing, and will be recreated with
    // all its elements.
    let existing = nft_diff::read_table(NAT_TABLE, true)?
        .filter(|existing| nat.is_needed() && !existing.has_other_owner(&owner));
    let Some((existing, undo_state)) = existing.zip(NatUndoState::read(ctx)?) else {
        return Ok(ConvergePlan::default());
    };

    let forwards = list_host_port_forwards(ctx, &managed_networks, Some(&existing))?;
    let bridges = EngineBridgeFilter::from_host_bridges(ctx, &nat, Some(&undo_state))?;
    let mut table = build_desired_nat_table(ctx, &nat, &undo_state, &forwards, &bridges)?;
    table
        .elements
        .extend(desired_tunnel_guard_elements(ctx, Some(&existing))?);
    Ok(ConvergePlan::from(Vec::from_iter(plan_nat_table_change(
        &nat,
        Some(existing),
        table,
    ))))
}

fn build_desired_nat_table(
    ctx: &Context,
    nat: &HostNatConfig,
    undo_state: &NatUndoState,
    forwards: &BTreeSet<PortForward>,
    bridges: &EngineBridgeFilter,
) -> Result<NftTable> {
    let mut table = nat.build_nft_table(
        ctx.store_id()?,
        &forwarding::find_links_forwarding_only_for_nat(ctx, nat, undo_state)?,
        bridges,
    );
    table
        .elements
        .extend(forwards.iter().map(PortForward::nft_map_element));
    Ok(table)
}

fn plan_nat_table_change(
    nat: &HostNatConfig,
    existing: Option<NftTableSnapshot>,
    table: NftTable,
) -> Option<PlannedChange> {
    let translated = nat.sources.iter().map(|(_, subnet)| *subnet).collect();
    nft_diff::plan_table_change(&HostOrRouterNetns::Host, existing, table, translated)
}

fn existing_tunnel_guard_elements(existing: &NftTableSnapshot) -> impl Iterator<Item = SetElement> {
    existing
        .elements
        .iter()
        .filter(|element| tunnel_guard::is_tunnel_set_element(element))
        .cloned()
}

/// Returns the NAT table's set elements for the host's tunnels. While Open vSwitch does not
/// respond, the table's existing tunnel elements are kept.
fn desired_tunnel_guard_elements(
    ctx: &Context,
    existing: Option<&NftTableSnapshot>,
) -> Result<Vec<SetElement>> {
    let mut elements = Vec::new();
    for record in ctx
        .registry()?
        .tunnels()?
        .iter()
        .flat_map(TunnelRecord::current_and_replaced)
    {
        elements.extend(tunnel_guard::build_set_elements(
            &record.encap,
            &record.peers,
        ));
    }

    match ovs_tunnel::list(ctx) {
        Ok(ports) => {
            let owned_ports = ports.iter().filter(|port| port.owned);
            elements.extend(
                owned_ports.flat_map(|port| tunnel_guard::build_set_elements(&port.encap, &[])),
            );
        }
        Err(_) => elements.extend(
            existing
                .into_iter()
                .flat_map(existing_tunnel_guard_elements),
        ),
    }
    Ok(elements)
}

fn read_link_addresses(host: &mut NetlinkSocket, name: &IfName) -> Result<Vec<IpNetwork>> {
    let Some(link) = links::find(host, name)? else {
        return Ok(Vec::new());
    };
    let addresses = addr::list_on_link(host, link.index)
        .or_fail_with(|| format!("cannot read the addresses of `{name}`"))?;
    Ok(addresses.iter().map(|address| address.ip).collect())
}

/// Returns the steps that add a gateway address to a bridge. On a bridge that netpipe has created,
/// first enables IPv6 if the gateway needs it.
fn plan_gateway_addition(link: &IfName, ip: IpNetwork, is_netpipe_bridge: bool) -> Vec<Step> {
    let mut steps = Vec::new();
    if is_netpipe_bridge && ip.is_ipv6() {
        // If the bridge does not exist yet, read the default `disable_ipv6` value, which the new
        // bridge will inherit.
        let key = format!("net/ipv6/conf/{link}/disable_ipv6");
        let value = sysctl::get(&key).or_else(|| sysctl::get("net/ipv6/conf/default/disable_ipv6"));
        if value.is_some_and(|value| value != "0") {
            steps.push(Step::new_set_sysctl(
                NetnsSide::Host,
                Sysctl::new(key, "0"),
                "1",
            ));
        }
    }

    let address = NetnsConfigObject::Address(link.clone(), ip);
    steps.push(HostOrRouterNetns::Host.wrap_step(RouterStep::Add(address)));
    steps
}

/// Plans to add the gateway addresses to their bridges, and to remove the gateways that netpipe
/// added but no network needs any more. Also returns the bridges whose setup could not be planned.
fn plan_bridge_gateway_addresses(
    ctx: &Context,
    host: &mut NetlinkSocket,
    nat: &HostNatConfig,
    undo_state: &mut NatUndoState,
) -> Result<(Vec<PlannedChange>, BTreeSet<IfName>)> {
    let mut changes = Vec::new();
    let mut failed_bridges = BTreeSet::new();

    let desired = BTreeSet::from_iter(nat.gateways.iter().map(|(_, link, ip)| (link, ip)));
    let is_obsolete = |(link, ip): &(IfName, IpNetwork)| !desired.contains(&(link, ip));
    for (link, ip) in undo_state.addresses.extract_if(.., is_obsolete) {
        let link_addresses = read_link_addresses(host, &link)?;
        if link_addresses.contains(&ip) {
            let description = format!("no network needs address {ip} of `{link}`");
            changes.push(PlannedChange::new(
                description,
                addresses::plan_removal(&link, &link_addresses, &[ip]),
            ));
        }
    }

    let mut planned_bridges = vlan_link::AlreadyPlannedBridges::new();
    for (network, link, ip) in &nat.gateways {
        let setup = vlan_link::plan_bridge_setup(ctx, host, link, &mut planned_bridges);
        let is_netpipe_bridge = setup
            .as_ref()
            .is_ok_and(|(bridge, _)| bridge.host_link().is_none_or(is_created_by_netpipe));
        let mut steps = setup.map(|(_, steps)| steps);
        if let Ok(steps) = &mut steps
            && !read_link_addresses(host, link)?.contains(ip)
        {
            steps.extend(plan_gateway_addition(link, *ip, is_netpipe_bridge));
            undo_state.addresses.insert((link.clone(), *ip));
        }

        if steps.is_err() {
            failed_bridges.insert(link.clone());
        }
        let description = format!("the gateway {ip} of network `{network}` is not up on `{link}`");
        changes.extend(PlannedChange::for_network(network, description, steps));
    }
    Ok((changes, failed_bridges))
}
