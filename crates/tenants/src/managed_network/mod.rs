//! Gathers the records of the managed networks, from which the routers and the host's NAT are
//! computed. A tenant has no record of its own, so its number, limits and exit come from its
//! networks.

pub mod nat;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use ipnetwork::{IpNetwork, Ipv6Network};

use netpipe_lookup::router::RouterAttachPoint;
use netpipe_plan::mtu::routed::RoutedMtuSubject;
use netpipe_plan::router::tenant_snat_range::TenantSnatRange;
use netpipe_plan::router::{LocalOverlayConfig, names};
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{
    BytesPerSecond, IfName, NetworkName, NetworkSpec, RouteSpec, StoreId, TenantExitSelector,
    TenantName,
};
use netpipe_sys::firewall::ConntrackHelper;

/// All managed networks of a store, with the host's settings that their configuration depends on.
#[derive(Debug, Default)]
pub struct ManagedNetworks {
    pub networks: BTreeMap<NetworkName, NetworkSpec>,
    pub tenants: BTreeMap<TenantName, u16>,
    /// The networks created for CNI's `ipMasq`. Other machines may route into them, as Kubernetes
    /// nodes do, but tenants may not.
    pub routable_from_outside: BTreeSet<NetworkName>,
    /// The number that identifies each layer 2 network within its tenant, for carrying the network
    /// across the fabric.
    pub segments: BTreeMap<NetworkName, u8>,
    /// `None` if the host is in no fabric.
    pub overlay: Option<LocalOverlayConfig>,
    /// The connection limit of each tenant that has an explicit limit.
    pub limits: BTreeMap<TenantName, u32>,
    pub rates: BTreeMap<TenantName, BytesPerSecond>,
    pub exits: BTreeMap<TenantName, TenantExitSelector>,
    /// The capacity of the host's conntrack table. `None` if it is unknown or there are no tenants.
    pub conntrack_size: Option<u32>,
    /// The address range from which tenants' packets appear to come when they reach the host.
    pub snat_range: TenantSnatRange,
    /// The conntrack helpers that are loaded on the host. A connection needs its helper in both NAT
    /// steps, in the router and on the host.
    pub helpers: Vec<ConntrackHelper>,
}

/// One tenant's view of the managed networks, for functions that work on a single tenant.
#[derive(Clone, Copy)]
pub struct TenantNetworksView<'s> {
    pub managed_networks: &'s ManagedNetworks,
    pub name: &'s TenantName,
}

impl ManagedNetworks {
    pub fn for_tenant<'s>(&'s self, name: &'s TenantName) -> TenantNetworksView<'s> {
        TenantNetworksView { managed_networks: self, name }
    }

    pub(crate) fn tenant_number_of(&self, spec: &NetworkSpec) -> Option<u16> {
        self.tenants.get(spec.tenant.as_ref()?).copied()
    }

    /// Collects the managed networks among `records`. Skips a tenant's network without a valid
    /// tenant number, which netpipe cannot have written.
    pub fn from_records(records: impl IntoIterator<Item = (NetworkName, NetworkRecord)>) -> Self {
        let mut managed = Self::default();
        for (name, record) in records {
            managed.copy_settings_from_network_record(&name, &record);
            managed.add_network_if_managed(name, record);
        }
        managed
    }

    fn copy_settings_from_network_record(&mut self, name: &NetworkName, record: &NetworkRecord) {
        if record.is_network_used_by_cni() {
            self.routable_from_outside.insert(name.clone());
        }
        if let Some(number) = record.segment
            && record.spec.is_carried_by_fabric()
            && (1..=names::MAX_SEGMENTS_PER_TENANT).contains(&number)
        {
            self.segments.insert(name.clone(), number);
        }

        let Some(tenant) = &record.spec.tenant else {
            return;
        };
        if let Some(limit) = record.max_connections
            && limit > 0
        {
            self.limits.insert(tenant.clone(), limit);
        }
        if let Some(rate) = record.rate {
            self.rates.insert(tenant.clone(), rate);
        }
        if let Some(exit) = &record.spec.exit {
            self.exits.insert(tenant.clone(), exit.clone());
        }
    }

    fn add_network_if_managed(&mut self, name: NetworkName, record: NetworkRecord) {
        if let Some(tenant) = &record.spec.tenant {
            // The record's field `router` holds the tenant's number.
            let is_valid = |number: &u16| (1..=names::MAX_TENANTS).contains(number);
            let Some(number) = record.router.filter(is_valid) else {
                return;
            };
            self.tenants.entry(tenant.clone()).or_insert(number);
        } else if !record.spec.nat {
            return;
        }
        self.networks.insert(name, record.spec);
    }

    pub fn networks_of_tenant<'f>(
        &'f self,
        tenant: &'f TenantName,
    ) -> impl Iterator<Item = (&'f NetworkName, &'f NetworkSpec)> {
        self.networks.iter().filter(move |(_, spec)| spec.tenant.as_ref() == Some(tenant))
    }

    pub(crate) fn has_outbound_access(&self, tenant: &TenantName, ipv6: bool) -> bool {
        self.networks_of_tenant(tenant)
            .filter(|(_, spec)| spec.has_outbound_nat())
            .flat_map(|(_, spec)| &spec.subnets)
            .any(|subnet| subnet.is_ipv6() == ipv6)
    }
}

/// Returns `None` if the network has no tenant.
pub fn network_to_router_attach_point(
    name: &NetworkName,
    spec: NetworkSpec,
    store: StoreId,
    overlay: Option<LocalOverlayConfig>,
) -> Option<RouterAttachPoint> {
    let has_ipv6 = spec.subnets.iter().any(IpNetwork::is_ipv6);
    Some(RouterAttachPoint {
        netns: names::router_netns_name(&spec.tenant?, store),
        addresses: spec.gateways,
        bridge: spec.layer2.then(|| names::layer2_bridge_ifname(name)),
        mtu: overlay.map(|overlay| overlay.choose_mtu(RoutedMtuSubject::Network { has_ipv6 })),
    })
}

/// Returns the gateways of a network, each with the prefix length of its subnet.
pub fn gateway_addresses(spec: &NetworkSpec) -> impl Iterator<Item = IpNetwork> {
    let gateway = |subnet: &IpNetwork| {
        Some(names::build_ip_network(spec.gateway_for(*subnet)?, subnet.prefix()))
    };
    spec.subnets.iter().filter_map(gateway)
}

/// Returns the gateway addresses that the NAT networks among `networks` put on `bridge`.
pub fn nat_gateways_on_bridge<'s>(
    networks: impl Iterator<Item = &'s NetworkSpec>,
    bridge: &IfName,
) -> Vec<IpNetwork> {
    networks
        .filter(|spec| spec.nat && spec.bridge.as_ref() == Some(bridge))
        .flat_map(gateway_addresses)
        .collect()
}

/// Returns the routes that make a container in a routed network send all IPv6 for its own subnet to
/// its gateway. Returns no routes for a layer 2 network.
///
/// The router answers ARP for all its containers, but proxying neighbour discovery would need an
/// entry for each address on each port. So both halves of the prefix are routed to the gateway, and
/// take precedence over the kernel's on-link route for the whole prefix.
pub fn ipv6_subnet_routes_via_gateway(spec: &NetworkSpec) -> Vec<RouteSpec> {
    if !spec.is_routed() || spec.layer2 {
        return Vec::new();
    }

    let mut routes = Vec::new();
    for subnet in &spec.subnets {
        let (IpNetwork::V6(v6), Some(gateway)) = (subnet, spec.gateway_for(*subnet)) else {
            continue;
        };
        routes.push(RouteSpec::new(gateway.into(), None));
        routes.extend(split_in_halves(*v6).map(|half| RouteSpec::new(half, Some(gateway))));
    }
    routes
}

fn split_in_halves(subnet: Ipv6Network) -> [IpNetwork; 2] {
    let length = subnet.prefix().saturating_add(1).min(Ipv6Addr::BITS as u8);
    let upper_half_bit = 1 << (Ipv6Addr::BITS - u32::from(length));
    let lower = subnet.network();
    let upper = Ipv6Addr::from_bits(lower.to_bits() | upper_half_bit);
    [lower, upper].map(|first| names::build_ip_network(IpAddr::V6(first), length))
}

pub type NamedNetworkSpec = (NetworkName, NetworkSpec);
