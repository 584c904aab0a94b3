//! The host's part: NAT for all routers' uplinks, and for bridges whose gateway the host is.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use super::{Networks, gateways};
use crate::rate::Rates;
use netpipe_plan::router::names;
use netpipe_spec::{IfName, NetworkName};
use netpipe_sys::firewall::{Direction, NatFlow};

/// Tenants with routed networks add nothing to it after the first, so it is as quick to apply for the 200th.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Nat {
    /// The addresses of the networks with `nat`, each with its bridge.
    pub gateways: Vec<(NetworkName, IfName, IpNetwork)>,
    /// The subnets whose addresses the host translates, each with the links that they are behind.
    pub sources: BTreeSet<(String, IpNetwork)>,
    /// Those of them that take connections from elsewhere, and not only at published ports.
    pub open: BTreeSet<IpNetwork>,
    /// The subnets of tenants that cross a bridge of the host.
    pub bridged: BTreeSet<(IfName, IpNetwork)>,
    /// None without tenants, or if the size of the host's table is not known.
    pub rates: Option<Rates>,
}

impl Networks {
    pub fn nat(&self) -> Nat {
        let mut nat = Nat::default();
        for (name, spec) in &self.networks {
            let subnets = spec.subnets.iter().copied();
            match &spec.bridge {
                Some(bridge) if spec.nat => {
                    let own = gateways(spec).map(|ip| (name.clone(), bridge.clone(), ip));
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
            let uplinks = subnets.filter(|_| spec.has_way_out());
            let uplinks = uplinks.map(|subnet| self.uplinks.subnet(subnet.is_ipv6()));
            nat.sources
                .extend(uplinks.map(|all| (names::UPLINKS.to_owned(), all)));
        }
        if let Some(size) = self.table_size.filter(|size| Rates::share(*size) > 0) {
            let larger = self.tenants.iter().filter_map(|(name, number)| {
                let most = *self.limits.get(name)?;
                (most > Rates::share(size)).then(|| (names::uplink(*number), most))
            });
            let larger = larger.collect();
            nat.rates = Some(Rates { size, larger });
        }
        nat
    }
}

impl Nat {
    pub fn is_needed(&self) -> bool {
        !self.sources.is_empty() || !self.bridged.is_empty()
    }

    /// Whether a tenant has outbound access for IPv4.
    pub fn has_uplinks(&self) -> bool {
        let mut all = self.sources.iter();
        all.any(|(link, subnet)| link == names::UPLINKS && subnet.is_ipv4())
    }

    pub fn has_gateway_on(&self, link: &IfName) -> bool {
        self.gateways.iter().any(|(_, bridge, _)| bridge == link)
    }

    /// Whether the host forwards packets of that family.
    pub fn forwards(&self, ipv6: bool) -> bool {
        self.sources
            .iter()
            .any(|(_, subnet)| subnet.is_ipv6() == ipv6)
    }

    /// The packets that a policy of iptables' FORWARD must not drop.
    pub fn flows(&self) -> Vec<NatFlow> {
        let both = |(link, subnet): &(String, IpNetwork)| {
            Direction::BOTH.map(|direction| NatFlow {
                link: link.clone(),
                subnet: *subnet,
                direction,
            })
        };
        self.sources.iter().flat_map(both).collect()
    }
}
