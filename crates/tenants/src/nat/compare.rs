//! Compares the host's NAT setup with what the networks need, and plans the changes.
//!
//! When the last network goes, a sysctl that the administrator had turned on must stay on. So a
//! file, the *undo state*, lists the addresses and sysctls that netpipe itself has changed.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use super::engine_isolation::EngineBridgeFilter;
use super::{forward_policy, forwarding, ovs_link, store_guard, tunnel_guard, uplink_addressing};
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
use netpipe_plan::{NetnsSide, RouterStep, RouterStepNetns, Step};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::firewall::{NftTable, NftTableDiff, NftTableSnapshot, SetElement};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{addr, sysctl};

/// Plans the changes to the host's NAT.
///
/// Without `is_full`, does not compare published ports or tunnels, and the plan only shows whether
/// any other change is needed. Unneeded NAT is kept as long as a router exists whose tenant has no
/// network records.
pub(crate) fn plan_nat_changes(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    is_full: bool,
) -> Result<ConvergePlan> {
    match NatComparison::start(ctx, managed_networks, is_full)? {
        Some(comparison) => comparison.into_plan(),
        None => Ok(ConvergePlan::default()),
    }
}

struct NatComparison<'a> {
    ctx: &'a Context,
    managed_networks: &'a ManagedNetworks,
    nat: HostNatConfig,
    /// Whether published ports and tunnels are compared too.
    is_full: bool,
    old_undo_state: Option<NatUndoState>,
    /// The NAT table, unless it is missing or foreign.
    existing_table: Option<NftTableSnapshot>,
    /// Whether the NAT table belongs to another state directory. This comparison plans no change to
    /// such a table.
    is_table_foreign: bool,
}

impl<'a> NatComparison<'a> {
    /// Reads the NAT table and the undo state. Returns `None` if NAT must be left as it is.
    fn start(
        ctx: &'a Context,
        managed_networks: &'a ManagedNetworks,
        is_full: bool,
    ) -> Result<Option<Self>> {
        let nat = managed_networks.nat_config();
        let old_undo_state = NatUndoState::read(ctx)?;
        let with_elements = is_full;
        let read_result = nft_diff::read_table(NAT_TABLE, with_elements);
        // Without a need for NAT or a trace of it, a read error is ignored: the process may lack
        // the permission to read nftables.
        let has_table = matches!(read_result, Ok(Some(_)));
        if !nat.is_needed() && old_undo_state.is_none() && !has_table {
            return Ok(None);
        }

        // The table's comment names the state directory that owns it. A table of another state
        // directory is treated as absent, and is an error if NAT is needed here too.
        let mut existing_table = read_result?;
        let owner = table_owner_comment(ctx.store_id()?);
        let foreign_table = existing_table.take_if(|table| table.has_other_owner(&owner));
        let is_table_foreign = foreign_table.is_some();
        if is_table_foreign && nat.is_needed() {
            // The error reads "another state directory VERB the nftables table".
            let verb = "has tenants or NAT on this host, in";
            return Err(nft_diff::table_owned_by_other_store_error(NAT_TABLE, verb));
        }
        // A router without networks may mean that netpipe was given the wrong store. Its containers
        // may still depend on NAT, so nothing is removed.
        if !nat.is_needed() && has_router_without_networks(ctx, managed_networks)? {
            return Ok(None);
        }

        Ok(Some(Self {
            ctx,
            managed_networks,
            nat,
            is_full,
            old_undo_state,
            existing_table,
            is_table_foreign,
        }))
    }

    fn into_plan(mut self) -> Result<ConvergePlan> {
        let ctx = self.ctx;
        let forwards = self.list_port_forwards_if_full_comparison()?;
        let mut undo_state = match &self.old_undo_state {
            Some(state) => state.clone(),
            None => NatUndoState::empty(ctx)?,
        };
        let host = &mut ctx.open_host_netlink()?;

        let old_state = undo_state.clone();
        let mut changes = plan_obsolete_gateway_removal(host, &self.nat, &mut undo_state)?;
        changes.extend(ovs_link::plan_links_down(host, &self.nat, &old_state, &mut undo_state)?);
        let gateways = plan_gateway_setup(ctx, host, &self.nat, &old_state, &mut undo_state)?;
        changes.extend(gateways.changes);

        let mut sysctls = self.list_required_sysctls(host, &forwards)?;
        let exits = self.plan_exits()?;
        sysctls.extend(exits.sysctls);
        // A bridge whose setup could not be planned may not exist, so its sysctls are left out.
        sysctls.retain(|_, link| !gateways.failed_bridges.contains(link));
        changes.extend(self.plan_forwarding(host, &sysctls, &mut undo_state)?);
        changes.extend(self.plan_bridge_iptables_and_snat_changes(host)?);
        changes.extend(exits.routing);

        // The nftables tables come first, because they filter the traffic that the other changes
        // let through. For the same reason, an unneeded NAT table is deleted last.
        let mut table_changes = exits.table_changes;
        if self.nat.is_needed() {
            let table = self.build_table(&undo_state, &forwards)?;
            table_changes.extend(plan_nat_table_change(
                &self.nat,
                self.existing_table.take(),
                table,
            ));
        } else if let Some(table) = self.existing_table.take() {
            changes.push(nft_diff::plan_host_table_deletion(NAT_TABLE, table, "no network"));
        }

        // Keep the undo state's file while NAT is in use, or while the file lists a sysctl that has
        // yet to be restored. `None` stands for no file.
        let has_sysctls_to_restore =
            !undo_state.enabled_sysctls.is_empty() || !undo_state.ipv6.is_empty();
        let new_undo_state = (self.nat.is_needed() || has_sysctls_to_restore).then_some(undo_state);
        Ok(ConvergePlan {
            changes: table_changes.into_iter().chain(changes).collect(),
            nat_undo_states: [self.old_undo_state, new_undo_state],
        })
    }

    fn list_port_forwards_if_full_comparison(&self) -> Result<BTreeSet<PortForward>> {
        if !self.is_full {
            return Ok(BTreeSet::new());
        }
        list_host_port_forwards(self.ctx, self.managed_networks, self.existing_table.as_ref())
    }

    /// Returns the sysctls that forwarding and the ports on 127.0.0.1 need, each with its link.
    fn list_required_sysctls(
        &self,
        host: &mut NetlinkSocket,
        forwards: &BTreeSet<PortForward>,
    ) -> Result<BTreeMap<String, IfName>> {
        let mut sysctls =
            forwarding::required_forwarding_sysctls(host, &self.nat, self.old_undo_state.as_ref())?;
        sysctls.extend(required_route_localnet_sysctls(&self.nat, forwards));
        Ok(sysctls)
    }

    fn plan_exits(&self) -> Result<exit::compare::ExitPlan> {
        if self.is_table_foreign {
            return Ok(exit::compare::ExitPlan::default());
        }
        exit::compare::plan_exit_changes(self.ctx, self.managed_networks, &self.nat, self.is_full)
    }

    fn plan_forwarding(
        &self,
        host: &mut NetlinkSocket,
        sysctls: &BTreeMap<String, IfName>,
        undo_state: &mut NatUndoState,
    ) -> Result<Vec<PlannedChange>> {
        let ctx = self.ctx;
        // Only a full comparison knows the published ports, which need `route_localnet`.
        let may_turn_off = |key: &str| self.is_full || !is_route_localnet_sysctl(key);
        let mut changes = forwarding::plan_sysctl_changes(ctx, sysctls, undo_state, may_turn_off)?;
        if self.is_full {
            changes.extend(forwarding::plan_forwarding_on_tenant_uplinks(self.managed_networks));
            changes.extend(uplink_addressing::plan_missing_routes_to_snat_ips(
                ctx,
                self.managed_networks,
            )?);
        }
        changes.extend(forwarding::plan_global_ipv6_forwarding(ctx, host, &self.nat, undo_state)?);
        Ok(changes)
    }

    fn plan_bridge_iptables_and_snat_changes(
        &self,
        host: &mut NetlinkSocket,
    ) -> Result<Vec<PlannedChange>> {
        let mut changes = Vec::new();
        if let Some(old_undo_state) = &self.old_undo_state {
            changes.extend(plan_former_bridge_deletions(
                self.ctx,
                host,
                &self.nat,
                old_undo_state,
            )?);
        }
        if !self.is_table_foreign {
            changes.extend(forward_policy::plan_iptables_accept_rule_changes(&self.nat)?);
        }
        // A change without steps just reports the problem.
        if uplink_addressing::must_choose_tenant_snat_range(self.ctx, self.managed_networks) {
            let description = "the range of the tenants' addresses on the host is not chosen";
            changes.push(PlannedChange::new(description.into(), Vec::new()));
        }
        Ok(changes)
    }

    /// Builds the desired NAT table. A quick comparison leaves out the guards' elements.
    fn build_table(
        &self,
        undo_state: &NatUndoState,
        forwards: &BTreeSet<PortForward>,
    ) -> Result<NftTable> {
        let ctx = self.ctx;
        let existing = self.existing_table.as_ref();
        // The filter decides into which of the host's bridges containers may open connections. A
        // quick comparison trusts the filter in the existing table.
        let bridges = match existing {
            Some(existing) if !self.is_full => EngineBridgeFilter::from_nft_table(existing),
            _ => {
                EngineBridgeFilter::from_host_bridges(ctx, &self.nat, self.old_undo_state.as_ref())?
            }
        };
        let mut table = build_desired_nat_table(ctx, &self.nat, undo_state, forwards, &bridges)?;
        if self.is_full {
            table.elements.extend(desired_tunnel_and_store_block_elements(ctx, existing)?);
        }
        Ok(table)
    }
}

fn has_router_without_networks(ctx: &Context, managed_networks: &ManagedNetworks) -> Result<bool> {
    let tenants = lookup::list_tenants_with_router(ctx)?;
    Ok(tenants.iter().any(|tenant| !managed_networks.tenants.contains_key(tenant)))
}

fn is_route_localnet_sysctl(key: &str) -> bool {
    key.ends_with("/route_localnet")
}

/// Returns the `route_localnet` sysctl of each bridge that leads to a port published on `127.0.0.1`
/// or on all addresses.
///
/// The bridge needs the sysctl to accept replies. While it is set, only an nftables rule protects
/// the host's loopback from the bridge, so it is set only as long as such a port exists.
fn required_route_localnet_sysctls(
    nat: &HostNatConfig,
    forwards: &BTreeSet<PortForward>,
) -> BTreeMap<String, IfName> {
    // `address` is the host's address on which a port is published, with `None` for all addresses.
    // `to` is where the connections are forwarded.
    let loopback_forwards = forwards.iter().filter(|forward| {
        forward.to.is_ipv4() && forward.address.is_none_or(|address| address.is_loopback())
    });
    let has_loopback_forward = |subnet: &IpNetwork| {
        loopback_forwards.clone().any(|forward| subnet.contains(forward.to.ip()))
    };
    nat.gateways
        .iter()
        .filter(|(.., subnet)| has_loopback_forward(subnet))
        .map(|(_, link, _)| (format!("net/ipv4/conf/{link}/route_localnet"), link.clone()))
        .collect()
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
///
/// The fabric-wide ports are added to `forwards` here.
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
    // Without an undo state, NAT has not been set up, and that is a job for the full comparison.
    let Some(mut undo_state) = old_undo_state.clone() else {
        return Ok(ConvergePlan::default());
    };

    let mut sysctls = required_route_localnet_sysctls(&nat, &forwards);
    // Skip the sysctls that cannot be read, such as those of a missing bridge. The call below turns
    // off no sysctl other than `route_localnet`.
    sysctls.retain(|key, _| sysctl::get(key).is_some());
    let sysctl_changes =
        forwarding::plan_sysctl_changes(ctx, &sysctls, &mut undo_state, is_route_localnet_sysctl)?;

    // Build the table with the bridge filter that the kernel's table already has.
    let existing = read_nat_table_with_elements()?;
    forwards.extend(
        LocalFabricPorts::new(ctx, managed_networks, published, existing.as_ref())?.forwards,
    );
    let build_table_with =
        |bridges| build_desired_nat_table(ctx, &nat, &undo_state, &forwards, &bridges);
    let existing_filter = existing.as_ref().map(EngineBridgeFilter::from_nft_table);
    let mut table = build_table_with(existing_filter.unwrap_or_default())?;

    // Read the tunnels and bridges only if the table has to be rewritten, so that starting a
    // container stays cheap. A table is intact if at most its set elements differ.
    let is_intact = |existing: &&NftTableSnapshot| {
        existing.diff_against_desired(&table) != Some(NftTableDiff::Definition)
    };
    if let Some(existing) = existing.as_ref().filter(is_intact) {
        table.elements.extend(existing_tunnel_guard_elements(existing));
        table.elements.extend(store_guard::list_existing_store_set_elements(existing));
    } else {
        let bridges = EngineBridgeFilter::from_host_bridges(ctx, &nat, old_undo_state.as_ref())?;
        table = build_table_with(bridges)?;
        table.elements.extend(desired_tunnel_and_store_block_elements(ctx, existing.as_ref())?);
    }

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
    let existing = read_nat_table_with_elements()?
        .filter(|existing| nat.is_needed() && !existing.has_other_owner(&owner));
    let Some((existing, undo_state)) = existing.zip(NatUndoState::read(ctx)?) else {
        return Ok(ConvergePlan::default());
    };

    let forwards = list_host_port_forwards(ctx, &managed_networks, Some(&existing))?;
    let bridges = EngineBridgeFilter::from_host_bridges(ctx, &nat, Some(&undo_state))?;
    let mut table = build_desired_nat_table(ctx, &nat, &undo_state, &forwards, &bridges)?;
    table.elements.extend(desired_tunnel_and_store_block_elements(ctx, Some(&existing))?);
    Ok(ConvergePlan::from(Vec::from_iter(plan_nat_table_change(&nat, Some(existing), table))))
}

fn read_nat_table_with_elements() -> Result<Option<NftTableSnapshot>> {
    let with_elements = true;
    nft_diff::read_table(NAT_TABLE, with_elements)
}

/// Builds the NAT table with the port `forwards`, but without the guards' elements.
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
    table.elements.extend(forwards.iter().map(PortForward::nft_map_element));
    Ok(table)
}

fn plan_nat_table_change(
    nat: &HostNatConfig,
    existing: Option<NftTableSnapshot>,
    table: NftTable,
) -> Option<PlannedChange> {
    let masqueraded_subnets = nat.sources.iter().map(|(_, subnet)| *subnet).collect();
    nft_diff::plan_table_change(&RouterStepNetns::Host, existing, table, masqueraded_subnets)
}

fn existing_tunnel_guard_elements(existing: &NftTableSnapshot) -> impl Iterator<Item = SetElement> {
    existing.elements.iter().filter(|element| tunnel_guard::is_tunnel_set_element(element)).cloned()
}

/// Returns the NAT table's set elements that keep containers out of the tunnels and the store.
fn desired_tunnel_and_store_block_elements(
    ctx: &Context,
    existing: Option<&NftTableSnapshot>,
) -> Result<Vec<SetElement>> {
    let mut elements = desired_tunnel_guard_elements(ctx, existing)?;
    elements.extend(store_guard::build_set_elements(ctx, existing)?);
    Ok(elements)
}

/// Returns the NAT table's set elements for the host's tunnels. While Open vSwitch does not
/// respond, the table's existing tunnel elements are kept.
fn desired_tunnel_guard_elements(
    ctx: &Context,
    existing: Option<&NftTableSnapshot>,
) -> Result<Vec<SetElement>> {
    let mut elements = Vec::new();
    // While a tunnel is being changed, its record includes the one that it replaces. Guard both.
    for record in
        ctx.registry()?.tunnels()?.iter().flat_map(TunnelRecord::this_and_replaced_tunnel_record)
    {
        elements.extend(tunnel_guard::build_set_elements(&record.encap, &record.peers));
    }

    // The empty slice is the list of peers.
    match ovs_tunnel::list(ctx) {
        Ok(ports) => {
            let owned_ports = ports.iter().filter(|port| port.owned);
            elements.extend(
                owned_ports.flat_map(|port| tunnel_guard::build_set_elements(&port.encap, &[])),
            );
        }
        Err(_) => elements.extend(existing.into_iter().flat_map(existing_tunnel_guard_elements)),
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
            let value_before = "1";
            steps.push(Step::build_set_sysctl_step(
                NetnsSide::Host,
                Sysctl::new(key, "0"),
                value_before,
            ));
        }
    }

    let address = NetnsConfigObject::Address(link.clone(), ip);
    steps.push(RouterStepNetns::Host.wrap_as_step_in_netns(RouterStep::Add(address)));
    steps
}

/// Plans to remove the gateways that netpipe has added, but that no network needs any more. Takes
/// them out of `undo_state`.
fn plan_obsolete_gateway_removal(
    host: &mut NetlinkSocket,
    nat: &HostNatConfig,
    undo_state: &mut NatUndoState,
) -> Result<Vec<PlannedChange>> {
    let desired = BTreeSet::from_iter(nat.gateways.iter().map(|(_, link, ip)| (link, ip)));
    let is_obsolete = |(link, ip): &(IfName, IpNetwork)| !desired.contains(&(link, ip));

    let mut changes = Vec::new();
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
    Ok(changes)
}

#[derive(Default)]
struct GatewayPlan {
    changes: Vec<PlannedChange>,
    failed_bridges: BTreeSet<IfName>,
}

/// Plans to set up the gateways' bridges, and to add the missing gateways. Adds those gateways to
/// `undo_state`.
fn plan_gateway_setup(
    ctx: &Context,
    host: &mut NetlinkSocket,
    nat: &HostNatConfig,
    old_state: &NatUndoState,
    undo_state: &mut NatUndoState,
) -> Result<GatewayPlan> {
    let mut plan = GatewayPlan::default();
    let mut planned_bridges = vlan_link::AlreadyPlannedBridges::new();
    for (network, link, ip) in &nat.gateways {
        let addresses = read_link_addresses(host, link)?;
        let setup = vlan_link::plan_bridge_setup(ctx, host, link, &mut planned_bridges).and_then(
            |(bridge, mut steps)| {
                steps.extend(ovs_link::plan_link_up(&bridge, &addresses, old_state, undo_state)?);
                Ok((bridge, steps))
            },
        );
        // A bridge that cannot be planned fails only its own network's change.
        let steps = match setup {
            Ok((bridge, mut steps)) => {
                if !addresses.contains(ip) {
                    // A bridge without a link on the host is missing, so netpipe is about to create
                    // it.
                    let is_netpipe_bridge = bridge.host_link().is_none_or(is_created_by_netpipe);
                    steps.extend(plan_gateway_addition(link, *ip, is_netpipe_bridge));
                    undo_state.addresses.insert((link.clone(), *ip));
                }
                Ok(steps)
            }
            Err(error) => {
                plan.failed_bridges.insert(link.clone());
                Err(error)
            }
        };

        let description = format!("the gateway {ip} of network `{network}` is not up on `{link}`");
        plan.changes.extend(PlannedChange::for_network(network, description, steps));
    }
    Ok(plan)
}
