//! Completes a requested network with free subnets, gateways and a VLAN, and checks it against the host.

use ipnetwork::IpNetwork;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_host::bridge::{ovs_bridge, vlan_filtering};
use netpipe_host::dns::upstream::UpstreamDnsConfig;
use netpipe_plan::router::allocation;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_spec::{
    IPV6_MIN_MTU, IfName, NetworkName, NetworkRequest, NetworkSpec, PortVlanMode, PortVlans,
    StoreId, VlanId, VlanSet,
};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::{self, Route};
use netpipe_sys::{link, ovsdb};

/// Shorter prefixes stand for "everything else", as those of a VPN do.
const MIN_NON_DEFAULT_PREFIX_LEN: u8 = 8;

/// Resolves a request to a network, given all registered networks. A registered network of that name
/// supplies what the request leaves open, so the same request gives the same network. Changes nothing.
pub fn complete_network_spec(
    ctx: &Context,
    name: &NetworkName,
    request: NetworkRequest,
    all: &[(NetworkName, NetworkRecord)],
) -> Result<NetworkSpec> {
    let NetworkRequest {
        mut spec,
        auto_vlan,
        ipv6,
        ipv4,
    } = request.validated()?;
    if let Some(bridge) = &mut spec.bridge {
        *bridge = ctx.canonical_link_name(bridge)?;
    }
    let all = || all.iter().map(|(name, record)| (name, &record.spec));
    let known = all()
        .find(|(other, _)| *other == name)
        .map(|(_, spec)| spec);
    let others = || all().filter(|(other, _)| *other != name);
    let mut host = ctx.open_host_netlink()?;
    if let Some(bridge) = spec.bridge.as_ref().filter(|_| auto_vlan) {
        let is_beside = |other: &&NetworkSpec| other.bridge.as_ref() == Some(bridge);
        let used = others()
            .map(|(_, spec)| spec)
            .filter(is_beside)
            .filter_map(|one| one.vlan);
        spec.vlan = Some(match known.filter(is_beside).and_then(|one| one.vlan) {
            Some(id) => id,
            None => find_free_vlan(ctx, &mut host, bridge, used.collect())?,
        });
    }
    if spec.is_managed() {
        let families = [
            spec.subnets.is_empty() || ipv4 && !spec.subnets.iter().any(IpNetwork::is_ipv4),
            ipv6 && !spec.subnets.iter().any(IpNetwork::is_ipv6),
        ];
        let mut used = HostAddressUsage::read(&mut host, &spec, families)?;
        if let Some(known) = known {
            carry_over_gateways_on_subnet_resize(ctx, name, known, &mut spec)?;
            // The host gives up the old gateways of a network with NAT that is being changed.
            let own = Vec::from_iter(
                crate::managed_network::gateway_addresses(known).filter(|_| known.nat),
            );
            used.addresses.retain(|held| !own.contains(&held.ip));
        }
        for (ipv6, _) in [false, true]
            .into_iter()
            .zip(families)
            .filter(|(_, is_open)| *is_open)
        {
            let mut had = known.iter().flat_map(|one| &one.subnets);
            let had = had.find(|one| one.is_ipv6() == ipv6).copied();
            let taken = others().flat_map(|(_, spec)| spec.subnets.iter().copied());
            let free = || {
                used.find_free_subnet(
                    &mut host,
                    ipv6,
                    taken.chain(read_lan_subnets_of_fabric_hosts(ctx)?),
                )
            };
            spec.subnets.push(had.map_or_else(free, Ok)?);
        }
        for subnet in spec.subnets.clone() {
            let had = known.filter(|one| one.subnets.contains(&subnet));
            if spec.gateway_for(subnet).is_none() {
                let gateway = had
                    .and_then(|one| one.gateway_for(subnet))
                    .or_else(|| used.bridge_address_in_subnet(subnet));
                spec.gateways.push(
                    gateway.unwrap_or_else(|| allocation::default_gateway_for_subnet(subnet)),
                );
            }
        }
        spec = spec.validated()?;
        if !known.is_some_and(|known| known.eq_ignoring_access_and_exit(&spec)) {
            allocation::reject_subnet_or_vlan_conflict(&spec, others())?;
            require_fabric_mtu_for_ipv6(ctx, &spec)?;
            // The host has the subnets of a network with NAT that is being changed.
            let is_new = |one: &&IpNetwork| {
                !known.is_some_and(|known| known.nat && known.subnets.contains(one))
            };
            for subnet in spec.subnets.iter().filter(is_new) {
                used.reject_overlapping_subnet(&mut host, *subnet)?;
            }
            reject_vlan_used_by_host_or_container(ctx, &mut host, name, &spec)?;
        }
    } else if known != Some(&spec) {
        allocation::reject_subnet_or_vlan_conflict(&spec, others())?;
    }
    Ok(spec)
}

/// A subnet in use keeps its gateway when it is resized, even if that is no longer its first address.
fn carry_over_gateways_on_subnet_resize(
    ctx: &Context,
    name: &NetworkName,
    known: &NetworkSpec,
    spec: &mut NetworkSpec,
) -> Result<()> {
    if known.subnets.iter().all(|it| spec.subnets.contains(it))
        || spec.subnets.is_empty()
        || ctx.registry()?.used_addresses(Some(name))?.is_empty()
    {
        return Ok(());
    }

    for subnet in &spec.subnets {
        if spec.gateway_for(*subnet).is_none() {
            spec.gateways.extend(known.gateway_for(*subnet));
        }
    }
    Ok(())
}

/// Refuses a tenant's network with IPv6 in which no container of this host could start.
fn require_fabric_mtu_for_ipv6(ctx: &Context, spec: &NetworkSpec) -> Result<()> {
    let has_ipv6 = spec.tenant.is_some() && spec.subnets.iter().any(IpNetwork::is_ipv6);
    let mtu = ctx
        .fabric_overlay()
        .map(|overlay| overlay.network_mtu(true));
    match mtu.filter(|mtu| has_ipv6 && *mtu < IPV6_MIN_MTU) {
        Some(mtu) => Err(Error::usage(format!(
            "IPv6 needs an MTU of at least {IPV6_MIN_MTU}, and the fabric leaves containers {mtu}"
        ))
        .with_hint(
            "leave IPv6 out, or use a fabric with IPv4 addresses or with --transport wireguard",
        )),
        None => Ok(()),
    }
}

/// The subnets that the other hosts of a fabric are in.
fn read_lan_subnets_of_fabric_hosts(ctx: &Context) -> Result<Vec<IpNetwork>> {
    if ctx.fabric_overlay().is_none() {
        return Ok(Vec::new());
    }
    let all = FabricHosts::read(ctx.records.kv()?)?.0.into_values();
    Ok(all.flat_map(|(_, vtep)| vtep.subnets).collect())
}

/// The addresses and routes of the host.
struct HostAddressUsage {
    addresses: Vec<InterfaceAddress>,
    routes: Vec<Route>,
    /// The bridge that is to have the network's gateway.
    bridge: Option<u32>,
}

impl HostAddressUsage {
    /// Reads the families of the network's subnets, and those of which one is to be `chosen`.
    fn read(host: &mut NetlinkSocket, spec: &NetworkSpec, chosen: [bool; 2]) -> Result<Self> {
        let bridge = spec.bridge.as_ref().filter(|_| spec.nat);
        let bridge = bridge.map(|name| links::find(host, name)).transpose()?;
        let mut used = Self {
            addresses: Vec::new(),
            routes: Vec::new(),
            bridge: bridge.flatten().map(|link| link.index),
        };
        for (ipv6, is_chosen) in [false, true].into_iter().zip(chosen) {
            if is_chosen || spec.subnets.iter().any(|one| one.is_ipv6() == ipv6) {
                let (addresses, routes) = links::list_addresses_and_routes(host, ipv6)?;
                used.addresses.extend(addresses);
                used.routes.extend(routes);
            }
        }
        if spec.tenant.is_some() {
            links::filter_out_host_ips_in_tenants(host, &mut used.addresses)?;
        }
        Ok(used)
    }

    /// A subnet that hides nothing from containers that the host reaches. VPNs keep their routes in other tables.
    fn find_free_subnet(
        &self,
        host: &mut NetlinkSocket,
        ipv6: bool,
        taken: impl Iterator<Item = IpNetwork>,
    ) -> Result<IpNetwork> {
        let routed = route::list_destinations_in_all_tables(host);
        let routed = routed.or_fail_with(|| "cannot read the host's routes".into())?;
        let routed = routed
            .into_iter()
            .filter(|to| to.prefix() >= MIN_NON_DEFAULT_PREFIX_LEN);
        let taken = taken.chain(UpstreamDnsConfig::read_nameserver_ips().map(IpNetwork::from));
        let routers = self
            .routes
            .iter()
            .filter_map(|route| route.gateway.map(IpNetwork::from));
        let own = self.addresses.iter().map(|one| one.ip);
        let used: Vec<_> = routed.chain(routers).chain(own).chain(taken).collect();
        allocation::find_free_subnet_for_new_network(ipv6, &used, &StoreId::random().to_string())
            .ok_or_else(|| {
                Error::conflict(
                    "the host or other networks use all subnets that netpipe chooses from",
                )
                .with_hint("pass --subnet")
            })
    }

    /// Whether it is the bridge's own address in just this subnet.
    fn is_bridge_address_in_subnet(&self, held: &InterfaceAddress, subnet: IpNetwork) -> bool {
        Some(held.link) == self.bridge
            && held.ip.prefix() == subnet.prefix()
            && subnet.contains(held.ip.ip())
    }

    fn bridge_address_in_subnet(&self, subnet: IpNetwork) -> Option<std::net::IpAddr> {
        let own = self
            .addresses
            .iter()
            .find(|held| self.is_bridge_address_in_subnet(held, subnet));
        own.map(|held| held.ip.ip())
    }

    /// Refuses a subnet in which the host has neighbours: containers could not tell them from each other.
    fn reject_overlapping_subnet(&self, host: &mut NetlinkSocket, subnet: IpNetwork) -> Result<()> {
        let held = self
            .addresses
            .iter()
            .filter(|held| !self.is_bridge_address_in_subnet(held, subnet));
        let held = held.map(|held| (held.link, "address", held.ip));
        let defaults = self.routes.iter().filter(|route| route.is_default());
        let routers =
            defaults.filter_map(|route| Some((route.link, "router", route.gateway?.into())));
        let mut all = held.chain(routers);
        let Some((index, what, ip)) =
            all.find(|(.., ip)| netpipe_spec::subnets_overlap(*ip, subnet))
        else {
            return Ok(());
        };
        let link = link::get_by_index(host, index).ok().flatten();
        let link =
            netpipe_spec::escape_and_truncate(&link.map(|link| link.name).unwrap_or_default());
        let ip = if what == "router" {
            ip.ip().to_string()
        } else {
            ip.to_string()
        };
        Err(Error::conflict(format!(
            "subnet {subnet} overlaps a network of the host, which has the {what} {ip} on `{link}`"
        ))
        .with_hint("pass another --subnet, or none"))
    }
}

/// The VLANs of a bridge's ports, and whether each is the host's own.
fn read_bridge_port_vlans(
    ctx: &Context,
    host: &mut NetlinkSocket,
    bridge: &IfName,
) -> Result<Vec<(bool, PortVlans)>> {
    let Some(link) = links::find(host, bridge)? else {
        // The kernel puts a new bridge and its ports into VLAN 1.
        let new = (!ovs_bridge::name_refers_to_ovs(ctx, bridge)?)
            .then(|| PortVlans::from_default_pvid(VlanId::new(1)));
        return Ok(Vec::from_iter(new.map(|vlans| (true, vlans))));
    };
    if link.is_bridge() {
        let all = vlan_filtering::list_vlan_memberships(host)?
            .into_iter()
            .filter(|one| one.bridge == link.index);
        let default = (true, PortVlans::from_default_pvid(link.default_pvid));
        return Ok(all
            .map(|one| (one.is_bridge_itself(), one.vlans))
            .chain([default])
            .collect());
    }
    if !ovs_bridge::name_refers_to_ovs(ctx, bridge)? {
        return Ok(Vec::new());
    }
    let all = ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)?.into_iter();
    let ports = all
        .filter(|one| one.name == bridge.as_str())
        .flat_map(|one| one.ports);
    let vlans = |port: ovsdb::OvsPortRow| {
        let trunks = port.trunks.iter().copied();
        let vlans = PortVlans {
            tagged: trunks.filter_map(VlanId::new).collect(),
            untagged: port.tag.and_then(VlanId::new).into_iter().collect(),
            pvid: None,
        };
        (port.name == bridge.as_str(), vlans)
    };
    Ok(ports.map(vlans).collect())
}

/// The lowest VLAN that nothing on the bridge uses. Only if trunks carry all of them, one that no port has
/// untagged.
fn find_free_vlan(
    ctx: &Context,
    host: &mut NetlinkSocket,
    bridge: &IfName,
    mut used: VlanSet,
) -> Result<VlanId> {
    let mut tagged = used.clone();
    for (is_own, vlans) in read_bridge_port_vlans(ctx, host, bridge)? {
        used.insert_all(&vlans.untagged);
        if is_own { &mut used } else { &mut tagged }.insert_all(&vlans.tagged);
    }
    // A stopped container has no port.
    let users = ctx.registry()?.attachments_on_link(bridge)?;
    for id in users.iter().filter_map(AttachmentRecord::access_vlan) {
        used.insert(id);
    }
    let mut free = (2..4095)
        .filter_map(VlanId::new)
        .filter(|id| !used.contains(*id));
    let found = free
        .clone()
        .find(|id| !tagged.contains(*id))
        .or_else(|| free.next());
    found.ok_or_else(|| {
        Error::conflict(format!("`{bridge}` has no free VLAN")).with_hint("pass another --bridge")
    })
}

/// Refuses a VLAN in which the tenant would not be alone.
fn reject_vlan_used_by_host_or_container(
    ctx: &Context,
    host: &mut NetlinkSocket,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<()> {
    let (Some(bridge), Some(vlan)) = (&spec.bridge, spec.vlan) else {
        return Ok(());
    };
    let refuse = |who: String| {
        Err(
            Error::conflict(format!("{who} is in VLAN {vlan} of `{bridge}`"))
                .with_hint("pass another --vlan, or `auto`"),
        )
    };
    let mut members = read_bridge_port_vlans(ctx, host, bridge)?.into_iter();
    if members.any(|(is_own, vlans)| is_own && vlans.contains(vlan)) {
        return refuse("the host itself".into());
    }
    let is_other = |one: &AttachmentRecord| {
        one.vlan == Some(PortVlanMode::Access(vlan)) && one.network.as_ref() != Some(name)
    };
    match ctx
        .registry()?
        .find_attachments_on_link(bridge, is_other)?
        .first()
    {
        Some(other) => refuse(format!("`{}`", other.owner.target)),
        None => Ok(()),
    }
}
