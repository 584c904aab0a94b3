//! The host's part: NAT for all routers' uplinks, and for bridges whose gateway the host is.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use super::{ManagedNetworks, gateway_addresses};
use crate::connection_rate_limit::ConntrackSizeAndTenantShares;
use netpipe_plan::router::names;
use netpipe_spec::{IfName, NetworkName};
use netpipe_sys::firewall::{LinkAndSubnetMatch, MatchDirection};

/// Tenants with routed networks add nothing to it after the first, so it is as quick to apply for the 200th.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HostNatConfig {
    /// The addresses of the networks with `nat`, each with its bridge.
    pub gateways: Vec<(NetworkName, IfName, IpNetwork)>,
    /// The subnets whose addresses the host translates, each with the links that they are behind.
    pub sources: BTreeSet<(String, IpNetwork)>,
    /// Those of them that take connections from elsewhere, and not only at published ports.
    pub open: BTreeSet<IpNetwork>,
    /// The subnets of tenants that cross a bridge of the host.
    pub bridged: BTreeSet<(IfName, IpNetwork)>,
    /// None without tenants, or if the size of the host's table is not known.
    pub rates: Option<ConntrackSizeAndTenantShares>,
}

impl ManagedNetworks {
    pub fn nat_config(&self) -> HostNatConfig {
        let mut nat = HostNatConfig::default();
        for (name, spec) in &self.networks {
            let subnets = spec.subnets.iter().copied();
            match &spec.bridge {
                Some(bridge) if spec.nat => {
                    let own = gateway_addresses(spec).map(|ip| (name.clone(), bridge.clone(), ip));
                    nat.gateways.extend(own);
                    nat.open
                        .extend(subnets.clone().filter(|_| self.open.contains(name)));
                    nat.sources
                        .extend(subnets.map(|subnet| (bridge.to_string(), subnet)));
                    continue;
                }
                Some(bridge) => nat
                    .bridged
                    .extend(subnets.clone().map(|subnet| (bridge.clone(), subnet))),
                None => {}
            }
            let uplinks = subnets.filter(|_| spec.has_outbound_nat());
            let uplinks = uplinks.map(|subnet| self.uplinks.subnet(subnet.is_ipv6()));
            nat.sources
                .extend(uplinks.map(|all| (names::UPLINK_IFNAME_PATTERN.to_owned(), all)));
        }
        if let Some(size) = self
            .table_size
            .filter(|size| ConntrackSizeAndTenantShares::default_tenant_burst(*size) > 0)
        {
            let larger = self.tenants.iter().filter_map(|(name, number)| {
                let most = *self.limits.get(name)?;
                (most > ConntrackSizeAndTenantShares::default_tenant_burst(size))
                    .then(|| (names::host_uplink_ifname(*number), most))
            });
            let larger = larger.collect();
            nat.rates = Some(ConntrackSizeAndTenantShares { size, larger });
        }
        nat
    }
}

impl HostNatConfig {
    pub fn is_needed(&self) -> bool {
        !self.sources.is_empty() || !self.bridged.is_empty()
    }

    /// Whether a tenant has outbound access for IPv4.
    pub fn has_ipv4_tenant_uplinks(&self) -> bool {
        let mut all = self.sources.iter();
        all.any(|(link, subnet)| link == names::UPLINK_IFNAME_PATTERN && subnet.is_ipv4())
    }

    pub fn has_gateway_on_bridge(&self, link: &IfName) -> bool {
        self.gateways.iter().any(|(_, bridge, _)| bridge == link)
    }

    /// Whether the host forwards packets of that family.
    pub fn needs_forwarding(&self, ipv6: bool) -> bool {
        self.sources
            .iter()
            .any(|(_, subnet)| subnet.is_ipv6() == ipv6)
    }

    /// The packets that a policy of iptables' FORWARD must not drop.
    pub fn flows_to_accept(&self) -> Vec<LinkAndSubnetMatch> {
        let both = |(link, subnet): &(String, IpNetwork)| {
            MatchDirection::BOTH.map(|direction| LinkAndSubnetMatch {
                link: link.clone(),
                subnet: *subnet,
                direction,
            })
        };
        self.sources.iter().flat_map(both).collect()
    }
}
