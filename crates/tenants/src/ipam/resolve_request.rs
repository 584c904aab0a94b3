//! Fills in what the user has left open in `netpipe network add`, and checks the result for
//! conflicts. An existing network supplies its subnet, gateway and VLAN, so that a repeated command
//! gives the same result.

use ipnetwork::IpNetwork;

use super::shared_vlan::reject_network_in_used_vlan;
use super::vlan_gateway;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_host::address::shadowing::MIN_NON_DEFAULT_PREFIX_LEN;
use netpipe_host::bridge::{of_network, ovs_bridge, vlan_filtering};
use netpipe_host::dns::upstream::UpstreamDnsConfig;
use netpipe_plan::mtu::routed::RoutedMtuSubject;
use netpipe_plan::router::allocation;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::keys;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{
    CarriedBy, IPV6_MIN_MTU, IfName, NetworkName, NetworkRequest, NetworkSpec, PortVlans, StoreId,
    VlanId, VlanSet,
};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::{self, Route};
use netpipe_sys::{link, ovsdb};

/// The VLAN IDs that `auto` chooses from. VLAN 1 is the default VLAN of every bridge.
const AUTO_VLAN_IDS: std::ops::RangeInclusive<u16> = 2..=4094;

/// Resolves a request to a complete network spec, given all registered `networks`. Changes nothing.
pub fn complete_network_spec(
    ctx: &Context,
    name: &NetworkName,
    request: NetworkRequest,
    networks: &[(NetworkName, NetworkRecord)],
) -> Result<NetworkSpec> {
    let NetworkRequest { mut spec, auto_vlan, ipv6, ipv4, .. } = request.validated()?;
    for link in spec.bridge.iter_mut().chain(&mut spec.parent) {
        *link = ctx.canonical_link_name(link)?;
    }

    let specs = || networks.iter().map(|(name, record)| (name, &record.spec));
    let existing = specs().find(|(other_name, _)| *other_name == name).map(|(_, spec)| spec);
    if let Some(existing) = existing {
        spec.keep_recorded_own_router_as_next_hop(existing);
        spec.adopt_recorded_order_of_equal_lists(existing);
    }
    let resolver = RequestResolver {
        ctx,
        name,
        existing,
        others: specs().filter(|(other_name, _)| *other_name != name).collect(),
    };

    let mut netlink = ctx.open_host_netlink()?;
    if auto_vlan && let Some(bridge) = &spec.bridge {
        spec.vlan = Some(resolver.choose_vlan(&mut netlink, bridge)?);
    }
    if spec.is_tenant_vlan()
        && spec.carried_by.is_none()
        && let Some(bridge) = &spec.bridge
    {
        spec.carried_by = resolver.choose_fabric_or_trunk(bridge)?;
    }

    super::link_settings::check_parent_and_mtu(ctx, &spec, existing)?;
    reject_network_in_used_vlan(ctx, name, &spec, existing, &resolver.others)?;
    netpipe_host::recorded_loops::reject_network_change_closing_loop(ctx, name, existing, &spec)?;

    if !spec.is_managed() {
        // Repeating an existing network unchanged needs no check.
        if existing != Some(&spec) {
            allocation::reject_subnet_or_vlan_conflict(&spec, resolver.others.iter().copied())?;
        }
        return Ok(spec);
    }

    let missing_families = list_families_needing_subnet(&spec, ipv4, ipv6);
    resolver.complete_managed_network(&mut netlink, spec, &missing_families)
}

/// Returns the IP families for which a subnet must be chosen. A network without subnets gets IPv4.
fn list_families_needing_subnet(
    spec: &NetworkSpec,
    wants_ipv4: bool,
    wants_ipv6: bool,
) -> Vec<IpFamily> {
    let mut families = Vec::new();
    if (wants_ipv4 || spec.subnets.is_empty()) && !has_subnet_of(spec, IpFamily::V4) {
        families.push(IpFamily::V4);
    }
    if wants_ipv6 && !has_subnet_of(spec, IpFamily::V6) {
        families.push(IpFamily::V6);
    }
    families
}

fn has_subnet_of(spec: &NetworkSpec, family: IpFamily) -> bool {
    spec.subnets.iter().any(|subnet| IpFamily::from_ip(subnet.ip()) == family)
}

struct RequestResolver<'a> {
    ctx: &'a Context,
    name: &'a NetworkName,
    /// The registered network of the same name, if any.
    existing: Option<&'a NetworkSpec>,
    others: Vec<(&'a NetworkName, &'a NetworkSpec)>,
}

impl RequestResolver<'_> {
    /// Gives a managed network a subnet in each of `missing_families`, and its gateways. Then
    /// checks for conflicts, unless the request only repeats the existing network.
    fn complete_managed_network(
        &self,
        netlink: &mut NetlinkSocket,
        mut spec: NetworkSpec,
        missing_families: &[IpFamily],
    ) -> Result<NetworkSpec> {
        let mut host_usage = HostAddressUsage::read(netlink, &spec, missing_families)?;
        if let Some(existing) = self.existing {
            carry_over_gateways_on_subnet_resize(self.ctx, self.name, existing, &mut spec)?;
            host_usage.ignore_nat_gateways_of(existing);
        }

        for &family in missing_families {
            let subnet = self.choose_subnet(netlink, &host_usage, family == IpFamily::V6)?;
            spec.subnets.push(subnet);
        }
        self.add_missing_gateways(&mut spec, &host_usage)?;
        if let Some(existing) = self.existing {
            spec.adopt_recorded_order_of_equal_lists(existing);
        }

        let spec = spec.validated()?;
        // A request that differs at most in its access lists or its exit counts as a repeat.
        let is_repeat =
            self.existing.is_some_and(|existing| existing.eq_ignoring_access_and_exit(&spec));
        if !is_repeat {
            self.reject_conflicts(netlink, &host_usage, &spec)?;
        }
        Ok(spec)
    }

    /// Returns the existing network's VLAN on `bridge`, or else a free VLAN.
    fn choose_vlan(&self, netlink: &mut NetlinkSocket, bridge: &IfName) -> Result<VlanId> {
        let vlan_on_bridge = |spec: &NetworkSpec| {
            if spec.bridge.as_ref() == Some(bridge) { spec.vlan } else { None }
        };
        if let Some(id) = self.existing.and_then(vlan_on_bridge) {
            return Ok(id);
        }

        let vlans_of_other_networks =
            self.others.iter().filter_map(|(_, spec)| vlan_on_bridge(spec));
        find_free_vlan(self.ctx, netlink, bridge, vlans_of_other_networks.collect())
    }

    /// Returns who carries the existing network's VLAN on `bridge`. For a new one, that is a trunk if
    /// the bridge is the user's on any host, because a second path would be a loop.
    fn choose_fabric_or_trunk(&self, bridge: &IfName) -> Result<Option<CarriedBy>> {
        if let Some(existing) = self.existing
            && existing.vlan.is_some()
            && let Some(old_bridge) = &existing.bridge
            && self.ctx.canonical_link_name(old_bridge)? == *bridge
        {
            return Ok(match existing.tenant {
                Some(_) => existing.carried_by,
                None => Some(CarriedBy::Trunk),
            });
        }

        let may_have_trunk = *bridge != IfName::default_vlan_bridge()
            && of_network::is_bridge_created_explicitly_on_any_host(self.ctx, bridge)?;
        Ok(Some(if may_have_trunk { CarriedBy::Trunk } else { CarriedBy::Fabric }))
    }

    /// Returns the existing network's subnet of this IP family, or else a free subnet.
    fn choose_subnet(
        &self,
        netlink: &mut NetlinkSocket,
        host_usage: &HostAddressUsage,
        ipv6: bool,
    ) -> Result<IpNetwork> {
        let mut existing_subnets = self.existing.iter().flat_map(|spec| &spec.subnets);
        if let Some(subnet) = existing_subnets.find(|subnet| subnet.is_ipv6() == ipv6) {
            return Ok(*subnet);
        }

        let other_subnets = self.others.iter().flat_map(|(_, spec)| spec.subnets.iter().copied());
        let lan_subnets = read_lan_subnets_of_fabric_hosts(self.ctx)?;
        host_usage.find_free_subnet(netlink, ipv6, other_subnets.chain(lan_subnets))
    }

    /// Gives each subnet without a gateway its previous gateway, or else the bridge's address, or
    /// else the default gateway address. In a VLAN, that may be taken.
    fn add_missing_gateways(
        &self,
        spec: &mut NetworkSpec,
        host_usage: &HostAddressUsage,
    ) -> Result<()> {
        for subnet in spec.subnets.clone() {
            if spec.gateway_for(subnet).is_some() {
                continue;
            }
            let gateway = self
                .existing
                .filter(|existing| existing.subnets.contains(&subnet))
                .and_then(|existing| find_reusable_gateway(existing, spec, subnet))
                .or_else(|| host_usage.bridge_address_in_subnet(subnet));
            let gateway = match gateway {
                Some(gateway) => gateway,
                None if spec.vlan.is_some() => vlan_gateway::choose_free_router_address(
                    self.ctx,
                    self.name,
                    spec,
                    self.existing,
                    subnet,
                )?,
                None => allocation::default_gateway_for_subnet(subnet),
            };
            spec.gateways.push(gateway);
        }
        Ok(())
    }

    fn reject_conflicts(
        &self,
        netlink: &mut NetlinkSocket,
        host_usage: &HostAddressUsage,
        spec: &NetworkSpec,
    ) -> Result<()> {
        allocation::reject_subnet_or_vlan_conflict(spec, self.others.iter().copied())?;
        require_fabric_mtu_for_ipv6(self.ctx, spec)?;

        for subnet in &spec.subnets {
            // The host already has addresses in the existing subnets of a NAT network.
            let is_existing_nat_subnet = self
                .existing
                .is_some_and(|existing| existing.nat && existing.subnets.contains(subnet));
            if !is_existing_nat_subnet {
                host_usage.reject_overlapping_subnet(netlink, *subnet)?;
            }
        }
        reject_vlan_used_by_host(self.ctx, netlink, spec)
    }
}

/// Returns the gateway that `existing` has in `subnet`, unless that is the customer's own router.
fn find_reusable_gateway(
    existing: &NetworkSpec,
    spec: &NetworkSpec,
    subnet: IpNetwork,
) -> Option<std::net::IpAddr> {
    existing.gateway_for(subnet).filter(|ip| {
        let is_own = existing.list_customers_own_router_ips().contains(ip)
            || spec.default_route_via.contains(ip);
        existing.is_managed() || !is_own
    })
}

/// Keeps the gateway of a subnet that is resized while in use, even if the gateway is no longer the
/// subnet's first address.
fn carry_over_gateways_on_subnet_resize(
    ctx: &Context,
    name: &NetworkName,
    existing: &NetworkSpec,
    spec: &mut NetworkSpec,
) -> Result<()> {
    let keeps_all_subnets = existing.subnets.iter().all(|subnet| spec.subnets.contains(subnet));
    // There is no gateway to preserve if no subnet is replaced, if the request leaves the subnets
    // open, or if nobody has an address in the network.
    if keeps_all_subnets
        || spec.subnets.is_empty()
        || ctx.registry()?.used_addresses(Some(name))?.is_empty()
    {
        return Ok(());
    }

    for subnet in &spec.subnets {
        if spec.gateway_for(*subnet).is_none() {
            spec.gateways.extend(find_reusable_gateway(existing, spec, *subnet));
        }
    }
    Ok(())
}

/// Rejects a tenant's IPv6 network if the fabric's MTU is too small for IPv6, because no container
/// could start in it.
fn require_fabric_mtu_for_ipv6(ctx: &Context, spec: &NetworkSpec) -> Result<()> {
    let has_ipv6 = spec.tenant.is_some() && spec.subnets.iter().any(IpNetwork::is_ipv6);
    let Some(overlay) = ctx.local_fabric_overlay_config() else {
        return Ok(());
    };
    let mtu = overlay.choose_mtu(RoutedMtuSubject::Network { has_ipv6 });
    if !has_ipv6 || mtu >= IPV6_MIN_MTU {
        return Ok(());
    }

    Err(Error::usage(format!(
        "IPv6 needs an MTU of at least {IPV6_MIN_MTU}, and the fabric leaves containers {mtu}"
    ))
    .with_hint("omit IPv6, or use a fabric with IPv4 addresses or with --transport wireguard"))
}

fn read_lan_subnets_of_fabric_hosts(ctx: &Context) -> Result<Vec<IpNetwork>> {
    if ctx.local_fabric_overlay_config().is_none() {
        return Ok(Vec::new());
    }
    let hosts = FabricHosts::read(ctx.records.kv()?)?.0.into_values();
    Ok(hosts.flat_map(|(_, vtep)| vtep.subnets).collect())
}

/// The addresses and routes of the host, in the IP families of the requested network.
struct HostAddressUsage {
    addresses: Vec<InterfaceAddress>,
    routes: Vec<Route>,
    /// The index of the bridge that will have the network's gateway. `None` unless the network has
    /// NAT and its bridge exists.
    bridge: Option<u32>,
}

impl HostAddressUsage {
    fn read(
        netlink: &mut NetlinkSocket,
        spec: &NetworkSpec,
        missing_families: &[IpFamily],
    ) -> Result<Self> {
        let bridge = match &spec.bridge {
            Some(name) if spec.nat => links::find(netlink, name)?,
            _ => None,
        };
        let mut usage = Self {
            addresses: Vec::new(),
            routes: Vec::new(),
            bridge: bridge.map(|link| link.index),
        };

        for family in [IpFamily::V4, IpFamily::V6] {
            if missing_families.contains(&family) || has_subnet_of(spec, family) {
                let (addresses, routes) =
                    links::list_addresses_and_routes(netlink, family == IpFamily::V6)?;
                usage.addresses.extend(addresses);
                usage.routes.extend(routes);
            }
        }

        // The host itself may be connected to a tenant's network. Its address there does not count,
        // because tenants may use the same subnets.
        if spec.tenant.is_some() {
            links::filter_out_host_ips_in_tenants(netlink, &mut usage.addresses)?;
        }
        Ok(usage)
    }

    /// Leaves out the gateways of an `existing` NAT network, because the host will release them.
    fn ignore_nat_gateways_of(&mut self, existing: &NetworkSpec) {
        if existing.nat {
            let old_gateways = Vec::from_iter(crate::managed_network::gateway_addresses(existing));
            self.addresses.retain(|address| !old_gateways.contains(&address.ip));
        }
    }

    /// Finds a subnet that overlaps neither `taken` nor any destination that the host reaches, so
    /// that containers can still reach those destinations.
    ///
    /// Reads all routing tables, because VPNs keep their routes outside the main table.
    fn find_free_subnet(
        &self,
        netlink: &mut NetlinkSocket,
        ipv6: bool,
        taken: impl Iterator<Item = IpNetwork>,
    ) -> Result<IpNetwork> {
        let route_destinations = route::list_destinations_in_all_tables(netlink)
            .or_fail_with(|| "cannot read the host's routes".into())?
            .into_iter()
            .filter(|destination| destination.prefix() >= MIN_NON_DEFAULT_PREFIX_LEN);
        let taken = taken.chain(UpstreamDnsConfig::read_nameserver_ips().map(IpNetwork::from));
        let routers = self.routes.iter().filter_map(|route| route.gateway.map(IpNetwork::from));
        let host_addresses = self.addresses.iter().map(|address| address.ip);
        let used: Vec<_> =
            route_destinations.chain(routers).chain(host_addresses).chain(taken).collect();

        // An IPv6 subnet is derived from this seed. The `StoreId` merely serves as a random value.
        let random_seed = StoreId::random().to_string();
        allocation::find_free_subnet_for_new_network(ipv6, &used, &random_seed).ok_or_else(|| {
            Error::conflict("the host or other networks use all subnets that netpipe chooses from")
                .with_hint("pass --subnet")
        })
    }

    fn is_bridge_address_in_subnet(&self, address: &InterfaceAddress, subnet: IpNetwork) -> bool {
        Some(address.link) == self.bridge
            && address.ip.prefix() == subnet.prefix()
            && subnet.contains(address.ip.ip())
    }

    fn bridge_address_in_subnet(&self, subnet: IpNetwork) -> Option<std::net::IpAddr> {
        self.addresses
            .iter()
            .find(|address| self.is_bridge_address_in_subnet(address, subnet))
            .map(|address| address.ip.ip())
    }

    /// Rejects a subnet that overlaps an address or a default gateway of the host. Containers would
    /// take the machines in that subnet for members of their own network, and could not reach them.
    fn reject_overlapping_subnet(
        &self,
        netlink: &mut NetlinkSocket,
        subnet: IpNetwork,
    ) -> Result<()> {
        for address in &self.addresses {
            // The bridge of a NAT network may already have an address in the subnet. That is no
            // conflict, because it can serve as the gateway.
            if !self.is_bridge_address_in_subnet(address, subnet)
                && netpipe_spec::subnets_overlap(address.ip, subnet)
            {
                return Err(build_subnet_overlap_error(
                    netlink,
                    subnet,
                    "address",
                    address.ip,
                    address.link,
                ));
            }
        }
        for route in self.routes.iter().filter(|route| route.is_default()) {
            if let Some(gateway) = route.gateway
                && netpipe_spec::subnets_overlap(gateway.into(), subnet)
            {
                return Err(build_subnet_overlap_error(
                    netlink, subnet, "router", gateway, route.link,
                ));
            }
        }
        Ok(())
    }
}

/// Returns the error for a subnet that overlaps `ip`, which the noun `kind` describes.
fn build_subnet_overlap_error(
    netlink: &mut NetlinkSocket,
    subnet: IpNetwork,
    kind: &str,
    ip: impl std::fmt::Display,
    link_index: u32,
) -> Error {
    let link = link::get_by_index(netlink, link_index).ok().flatten();
    let link = netpipe_spec::escape_and_truncate(&link.map_or_default(|link| link.name));
    Error::conflict(format!(
        "subnet {subnet} overlaps a network of the host, which has the {kind} {ip} on `{link}`"
    ))
    .with_hint("pass another --subnet, or none")
}

/// The VLANs of one port of a bridge.
struct BridgePort {
    /// Whether the port is the host's own interface on the bridge.
    is_host_port: bool,
    vlans: PortVlans,
}

impl BridgePort {
    /// Returns the host's port in the default VLAN of a Linux bridge.
    fn for_default_vlan(pvid: Option<VlanId>) -> Self {
        Self { is_host_port: true, vlans: PortVlans::from_default_pvid(pvid) }
    }
}

/// Returns the ports of a Linux or Open vSwitch bridge, which need not exist yet.
fn read_bridge_ports(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
) -> Result<Vec<BridgePort>> {
    let link = links::find(netlink, bridge)?;
    if let Some(link) = &link
        && link.is_bridge()
    {
        return read_linux_bridge_ports(netlink, link);
    }

    let is_ovs = ovs_bridge::name_refers_to_ovs(ctx, bridge)?;
    match link {
        Some(_) if is_ovs => read_ovs_bridge_ports(ctx, bridge),
        // The kernel puts a new Linux bridge and its ports into VLAN 1.
        None if !is_ovs => Ok(vec![BridgePort::for_default_vlan(VlanId::new(1))]),
        // An Open vSwitch bridge that does not exist yet has no ports, and neither has a link that
        // is no bridge.
        _ => Ok(Vec::new()),
    }
}

fn read_linux_bridge_ports(
    netlink: &mut NetlinkSocket,
    bridge: &link::Link,
) -> Result<Vec<BridgePort>> {
    let mut ports = Vec::new();
    for membership in vlan_filtering::list_vlan_memberships(netlink)? {
        if membership.bridge == bridge.index {
            ports.push(BridgePort {
                is_host_port: membership.is_bridge_itself(),
                vlans: membership.vlans,
            });
        }
    }
    // Count the bridge's default VLAN as the host's.
    ports.push(BridgePort::for_default_vlan(bridge.default_pvid));
    Ok(ports)
}

fn read_ovs_bridge_ports(ctx: &Context, bridge: &IfName) -> Result<Vec<BridgePort>> {
    let ovs_bridges = ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)?.into_iter();
    let rows = ovs_bridges
        .filter(|ovs_bridge| ovs_bridge.name == bridge.as_str())
        .flat_map(|ovs_bridge| ovs_bridge.ports);
    let to_port = |row: ovsdb::OvsPortRow| BridgePort {
        is_host_port: row.name == bridge.as_str(),
        vlans: PortVlans {
            tagged: row.trunks.iter().copied().filter_map(VlanId::new).collect(),
            untagged: row.tag.and_then(VlanId::new).into_iter().collect(),
            pvid: None,
        },
    };
    Ok(rows.map(to_port).collect())
}

/// Returns the lowest VLAN ID from 2 on that is not in `used` and that nothing on the bridge uses.
/// If there is none, returns the lowest ID that is used only as a tagged VLAN of a trunk port.
fn find_free_vlan(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    mut used: VlanSet,
) -> Result<VlanId> {
    // Sort the ports' VLANs into two sets. Untagged VLANs, and all VLANs of the host's own port,
    // are `used`. Those that a trunk merely carries are a second choice.
    let mut trunk_vlans = used.clone();
    for BridgePort { is_host_port, vlans } in read_bridge_ports(ctx, netlink, bridge)? {
        used.insert_all(&vlans.untagged);
        if is_host_port {
            used.insert_all(&vlans.tagged);
        } else {
            trunk_vlans.insert_all(&vlans.tagged);
        }
    }

    // A stopped container has no port on the bridge, and neither has one of another host.
    let prefixes = [keys::all_docker_networks_prefix(), keys::all_attachments_prefix()];
    for user in ctx.registry()?.list_vlan_users(&prefixes)? {
        if let Some(id) = user.segment.vlan
            && user.segment.link == *bridge
        {
            used.insert(id);
        }
    }

    let mut unused_vlans = AUTO_VLAN_IDS.filter_map(VlanId::new).filter(|id| !used.contains(*id));
    let vlan =
        unused_vlans.clone().find(|id| !trunk_vlans.contains(*id)).or_else(|| unused_vlans.next());
    vlan.ok_or_else(|| {
        Error::conflict(format!("`{bridge}` has no free VLAN")).with_hint("pass another --bridge")
    })
}

fn reject_vlan_used_by_host(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    spec: &NetworkSpec,
) -> Result<()> {
    let (Some(bridge), Some(vlan)) = (&spec.bridge, spec.vlan) else {
        return Ok(());
    };

    let has_host_in_vlan = |port: &BridgePort| port.is_host_port && port.vlans.contains(vlan);
    if read_bridge_ports(ctx, netlink, bridge)?.iter().any(has_host_in_vlan) {
        let message = format!("the host itself is in VLAN {vlan} of `{bridge}`");
        return Err(Error::conflict(message).with_hint("pass another --vlan, or `auto`"));
    }
    Ok(())
}
