//! Computes the host's NAT configuration, for all routers' uplinks and for the bridges on which the
//! host is the gateway.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use super::{ManagedNetworks, gateway_addresses};
use crate::connection_rate_limit::ConntrackSizeAndTenantShares;
use netpipe_plan::router::names;
use netpipe_spec::{IfName, NetworkName};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::firewall::{LinkAndSubnetMatch, MatchDirection};

/// The host's NAT configuration. All tenants' routed networks share the same entries, so its size
/// does not grow with the number of such tenants.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HostNatConfig {
    /// The gateway addresses of the NAT networks, each with its network and bridge.
    pub gateways: Vec<(NetworkName, IfName, IpNetwork)>,
    /// The subnets that the host masquerades, each with the name or name pattern of the links that
    /// lead to it.
    pub sources: BTreeSet<(String, IpNetwork)>,
    /// The masqueraded subnets that accept connections routed from other machines, not only those
    /// to published ports.
    pub routable_from_outside: BTreeSet<IpNetwork>,
    /// The tenants' subnets that are on a bridge of the host, each with that bridge.
    pub bridged: BTreeSet<(IfName, IpNetwork)>,
    /// The inputs for limiting tenants' connection rates. `None` if there are no tenants, or the
    /// size of the host's conntrack table is unknown.
    pub rates: Option<ConntrackSizeAndTenantShares>,
}

impl ManagedNetworks {
    pub fn nat_config(&self) -> HostNatConfig {
        let mut nat = HostNatConfig::default();
        for (name, spec) in &self.networks {
            let subnets = spec.subnets.iter().copied();
            match &spec.bridge {
                Some(bridge) if spec.nat => {
                    let gateways =
                        gateway_addresses(spec).map(|ip| (name.clone(), bridge.clone(), ip));
                    nat.gateways.extend(gateways);
                    if self.routable_from_outside.contains(name) {
                        nat.routable_from_outside.extend(subnets.clone());
                    }
                    nat.sources
                        .extend(subnets.map(|subnet| (bridge.to_string(), subnet)));
                    continue;
                }
                Some(bridge) => nat
                    .bridged
                    .extend(subnets.clone().map(|subnet| (bridge.clone(), subnet))),
                None => {}
            }
            if spec.has_outbound_nat() {
                nat.sources.extend(subnets.map(|subnet| {
                    let range = self.snat_range.subnet(IpFamily::from_ip(subnet.ip()));
                    (names::UPLINK_IFNAME_PATTERN.to_owned(), range)
                }));
            }
        }

        if let Some(size) = self
            .conntrack_size
            .filter(|size| ConntrackSizeAndTenantShares::default_tenant_burst(*size) > 0)
        {
            let larger_limits = self.tenants.iter().filter_map(|(name, number)| {
                let limit = *self.limits.get(name)?;
                (limit > ConntrackSizeAndTenantShares::default_tenant_burst(size))
                    .then(|| (names::host_uplink_ifname(*number), limit))
            });
            let larger_limits = larger_limits.collect();
            nat.rates = Some(ConntrackSizeAndTenantShares {
                size,
                larger_limits,
            });
        }
        nat
    }
}

impl HostNatConfig {
    pub fn is_needed(&self) -> bool {
        !self.sources.is_empty() || !self.bridged.is_empty()
    }

    /// Returns whether any tenant has outbound access over IPv4.
    pub fn has_ipv4_tenant_uplinks(&self) -> bool {
        self.sources
            .iter()
            .any(|(link, subnet)| link == names::UPLINK_IFNAME_PATTERN && subnet.is_ipv4())
    }

    pub fn has_gateway_on_bridge(&self, link: &IfName) -> bool {
        self.gateways.iter().any(|(_, bridge, _)| bridge == link)
    }

    /// Returns whether the host must forward packets of this IP family.
    pub fn needs_forwarding(&self, ipv6: bool) -> bool {
        self.sources
            .iter()
            .any(|(_, subnet)| subnet.is_ipv6() == ipv6)
    }

    /// Returns the traffic that must be accepted, so that a drop policy in iptables' FORWARD chain
    /// does not block it.
    pub fn flows_to_accept(&self) -> Vec<LinkAndSubnetMatch> {
        let both_directions = |(link, subnet): &(String, IpNetwork)| {
            MatchDirection::BOTH.map(|direction| LinkAndSubnetMatch {
                link: link.clone(),
                subnet: *subnet,
                direction,
            })
        };
        self.sources.iter().flat_map(both_directions).collect()
    }
}
