//! The networks whose gateway netpipe is: those of tenants, and those with NAT.

pub mod nat;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use ipnetwork::IpNetwork;

use netpipe_lookup::router::RouterAttachPoint;
use netpipe_plan::router::tenant_snat_range::TenantSnatRange;
use netpipe_plan::router::{LocalOverlayConfig, names};
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{
    IfName, NetworkName, NetworkSpec, RouteSpec, StoreId, TenantExitSelector, TenantName,
};
use netpipe_sys::firewall::ConntrackHelper;

/// The served networks of a store.
#[derive(Debug, Default)]
pub struct ManagedNetworks {
    pub networks: BTreeMap<NetworkName, NetworkSpec>,
    /// The tenants with their numbers.
    pub tenants: BTreeMap<TenantName, u16>,
    /// The networks of CNI's `ipMasq`. Other machines may route to them, as the nodes of Kubernetes do; tenants may not.
    pub open: BTreeSet<NetworkName>,
    /// The numbers of the networks of layer 2 in their tenants.
    pub segments: BTreeMap<NetworkName, u8>,
    /// None if the host is joined to no others.
    pub overlay: Option<LocalOverlayConfig>,
    /// The limits on connections that tenants have been given.
    pub limits: BTreeMap<TenantName, u32>,
    /// The exits of the tenants that have one.
    pub exits: BTreeMap<TenantName, TenantExitSelector>,
    /// The size of the host's table of tracked connections, if it has one.
    pub table_size: Option<u32>,
    /// The range in which the host sees its tenants.
    pub uplinks: TenantSnatRange,
    /// The helpers of connection tracking that the host may use. A connection needs its helper at both translations.
    pub helpers: Vec<ConntrackHelper>,
}

/// One tenant among the served networks.
#[derive(Clone, Copy)]
pub struct TenantNameAndManagedNetworks<'s> {
    pub served: &'s ManagedNetworks,
    pub name: &'s TenantName,
}

impl ManagedNetworks {
    pub fn for_tenant<'s>(&'s self, name: &'s TenantName) -> TenantNameAndManagedNetworks<'s> {
        TenantNameAndManagedNetworks { served: self, name }
    }

    /// The number of the network's tenant.
    pub(crate) fn tenant_number_of(&self, spec: &NetworkSpec) -> Option<u16> {
        self.tenants.get(spec.tenant.as_ref()?).copied()
    }

    /// Leaves out a tenant's network without a valid number, which something else has written.
    pub fn from_records(records: impl IntoIterator<Item = (NetworkName, NetworkRecord)>) -> Self {
        let mut served = Self::default();
        for (name, record) in records {
            if record.is_for_cni() {
                served.open.insert(name.clone());
            }
            if let Some(number @ 1..=names::MAX_SEGMENTS_PER_TENANT) = record.segment {
                served.segments.insert(name.clone(), number);
            }
            let limit = record.max_connections.filter(|most| *most > 0);
            served.limits.extend(record.spec.tenant.clone().zip(limit));
            let NetworkRecord { spec, router, .. } = record;
            served
                .exits
                .extend(spec.tenant.clone().zip(spec.exit.clone()));
            match (&spec.tenant, router) {
                (Some(tenant), Some(number @ 1..=names::MAX_TENANTS)) => {
                    served.tenants.entry(tenant.clone()).or_insert(number);
                }
                (None, _) if spec.nat => {}
                _ => continue,
            }
            served.networks.insert(name, spec);
        }
        served
    }

    /// Whether a network is in a VLAN that this host's fabric does not carry.
    pub fn is_host_local_vlan(&self, name: &NetworkName) -> bool {
        let vlan = self.networks.get(name).and_then(|spec| spec.vlan);
        vlan.is_some() && self.overlay.is_some() && !self.segments.contains_key(name)
    }

    pub fn networks_of_tenant<'f>(
        &'f self,
        tenant: &'f TenantName,
    ) -> impl Iterator<Item = (&'f NetworkName, &'f NetworkSpec)> {
        let all = self.networks.iter();
        all.filter(move |(_, spec)| spec.tenant.as_ref() == Some(tenant))
    }

    /// Whether one of a tenant's networks has outbound access in this address family.
    pub(crate) fn has_outbound_access(&self, tenant: &TenantName, ipv6: bool) -> bool {
        let open = self
            .networks_of_tenant(tenant)
            .filter(|(_, it)| it.has_outbound_nat());
        let mut subnets = open.flat_map(|(_, spec)| &spec.subnets);
        subnets.any(|subnet| subnet.is_ipv6() == ipv6)
    }
}

/// A network's router, as an attachment needs it. None for a network without a tenant.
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
        mtu: overlay.map(|overlay| overlay.network_mtu(has_ipv6)),
    })
}

/// The gateways of a network, each with the prefix length of its subnet.
pub fn gateway_addresses(spec: &NetworkSpec) -> impl Iterator<Item = IpNetwork> {
    let gateway = |subnet: &IpNetwork| {
        Some(names::build_ip_network(
            spec.gateway_for(*subnet)?,
            subnet.prefix(),
        ))
    };
    spec.subnets.iter().filter_map(gateway)
}

/// The gateways that those of these networks with `nat` give a bridge.
pub fn nat_gateways_on_bridge<'s>(
    all: impl Iterator<Item = &'s NetworkSpec>,
    bridge: &IfName,
) -> Vec<IpNetwork> {
    let own = all.filter(|spec| spec.nat && spec.bridge.as_ref() == Some(bridge));
    own.flat_map(gateway_addresses).collect()
}

/// The routes by which a container of a routed network sends all IPv6 to its gateway.
///
/// The router answers ARP for all its containers, but a proxy for neighbour discovery would need an
/// entry for each address on each port. So both halves of the prefix lead to the gateway, and win over
/// the kernel's route to the whole.
pub fn ipv6_subnet_routes_via_gateway(spec: &NetworkSpec) -> Vec<RouteSpec> {
    let mut routes = Vec::new();
    for subnet in spec
        .subnets
        .iter()
        .filter(|_| spec.is_routed() && !spec.layer2)
    {
        let (IpNetwork::V6(v6), Some(gateway)) = (subnet, spec.gateway_for(*subnet)) else {
            continue;
        };
        let length = v6.prefix().saturating_add(1).min(128);
        let upper = Ipv6Addr::from_bits(v6.network().to_bits() | 1 << (128 - length));
        let half = |first| {
            RouteSpec::new(
                names::build_ip_network(IpAddr::V6(first), length),
                Some(gateway),
            )
        };
        routes.push(RouteSpec::new(gateway.into(), None));
        routes.extend([v6.network(), upper].map(half));
    }
    routes
}

/// A network by its name.
pub type NamedNetworkSpec = (NetworkName, NetworkSpec);
