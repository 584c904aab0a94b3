//! Computes which subnets the host has to masquerade, and which gateways it has to provide.
//!
//! Tenants' packets arrive on the uplinks from one shared address range, so one entry per IP
//! family, with a name pattern that matches all uplinks, covers every tenant.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use super::{ManagedNetworks, gateway_addresses};
use crate::connection_rate_limit::ConnectionRateLimitInputs;
use netpipe_plan::router::names;
use netpipe_spec::{IfName, NetworkName, NetworkSpec};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::firewall::{MatchDirection, SubnetTrafficMatch};

/// The host's NAT configuration. All tenants' routed networks share the same entries, so its size
/// does not grow with the number of such tenants, except for those with a raised connection limit.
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
    pub rates: Option<ConnectionRateLimitInputs>,
}

impl ManagedNetworks {
    pub fn nat_config(&self) -> HostNatConfig {
        let mut nat =
            HostNatConfig { rates: self.connection_rate_inputs(), ..HostNatConfig::default() };
        for (name, spec) in &self.networks {
            match &spec.bridge {
                Some(bridge) if spec.nat => {
                    self.add_nat_network_to_nat_config(&mut nat, name, spec, bridge);
                }
                _ => self.add_tenant_network_to_nat_config(&mut nat, spec),
            }
        }
        nat
    }

    fn add_nat_network_to_nat_config(
        &self,
        nat: &mut HostNatConfig,
        name: &NetworkName,
        spec: &NetworkSpec,
        bridge: &IfName,
    ) {
        for gateway in gateway_addresses(spec) {
            nat.gateways.push((name.clone(), bridge.clone(), gateway));
        }
        for &subnet in &spec.subnets {
            nat.sources.insert((bridge.to_string(), subnet));
        }
        if self.routable_from_outside.contains(name) {
            nat.routable_from_outside.extend(&spec.subnets);
        }
    }

    fn add_tenant_network_to_nat_config(&self, nat: &mut HostNatConfig, spec: &NetworkSpec) {
        for &subnet in &spec.subnets {
            if let Some(bridge) = &spec.bridge {
                nat.bridged.insert((bridge.clone(), subnet));
            }
            if spec.has_outbound_nat() {
                let range = self.snat_range.subnet(IpFamily::from_ip(subnet.ip()));
                nat.sources.insert((names::UPLINK_IFNAME_PATTERN.to_owned(), range));
            }
        }
    }

    fn connection_rate_inputs(&self) -> Option<ConnectionRateLimitInputs> {
        let size = self.conntrack_size?;
        let default_burst = ConnectionRateLimitInputs::default_connection_burst_per_tenant(size);
        if default_burst == 0 {
            return None;
        }

        let mut larger_limits = BTreeMap::new();
        for (name, &number) in &self.tenants {
            if let Some(&limit) = self.limits.get(name)
                && limit > default_burst
            {
                larger_limits.insert(names::host_uplink_ifname(number), limit);
            }
        }
        Some(ConnectionRateLimitInputs { size, larger_limits })
    }
}

impl HostNatConfig {
    /// Returns whether the host needs a NAT table: to masquerade something, or to exempt a tenant's
    /// bridged frames from conntrack.
    pub fn is_needed(&self) -> bool {
        !self.sources.is_empty() || !self.bridged.is_empty()
    }

    pub fn has_ipv4_tenant_uplinks(&self) -> bool {
        self.sources
            .iter()
            .any(|(link, subnet)| link == names::UPLINK_IFNAME_PATTERN && subnet.is_ipv4())
    }

    pub fn has_gateway_on_bridge(&self, link: &IfName) -> bool {
        self.gateways.iter().any(|(_, bridge, _)| bridge == link)
    }

    pub fn needs_forwarding(&self, ipv6: bool) -> bool {
        self.sources.iter().any(|(_, subnet)| subnet.is_ipv6() == ipv6)
    }

    /// Returns the traffic that must be accepted, so that a drop policy in iptables' FORWARD chain
    /// does not block it.
    pub fn list_flows_iptables_must_accept(&self) -> Vec<SubnetTrafficMatch> {
        let both_directions = |(link, subnet): &(String, IpNetwork)| {
            MatchDirection::BOTH.map(|direction| SubnetTrafficMatch {
                link: link.clone(),
                subnet: *subnet,
                direction,
            })
        };
        self.sources.iter().flat_map(both_directions).collect()
    }
}
