//! Decides the MTUs of a fabric's tunnels, of routers and of routed networks. A router reports a narrow
//! path by ICMP, so unlike a bridge's ports, its links need not agree.

use super::DEFAULT_MTU;
use netpipe_spec::{FabricTransport, IPV6_MIN_MTU};

/// The highest MTU between a fabric's hosts. Larger packets gain nothing, and tunnels are limited to
/// 64 KiB.
const MAX_UNDERLAY_MTU: u32 = 9000;

/// The path from this host to the others of its fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FabricPath {
    pub transport: FabricTransport,
    pub is_ipv6: bool,
    pub mtu: u32,
}

/// The link or route of a fabric's host whose MTU is to be chosen. A `peer_mtu` is the underlay MTU
/// of the narrowest other host on the way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoutedMtuSubject {
    /// The containers of a network.
    Network {
        has_ipv6: bool,
    },
    /// The route to a container on another host.
    Route {
        peer_mtu: u32,
        is_ipv6: bool,
    },
    RoutedVxlan,
    Layer2Vxlan,
    /// The GRE or WireGuard link around VXLAN, or a route through it.
    OuterTunnel {
        peer_mtu: u32,
    },
    /// The veth pair between a router and its host.
    Uplink,
}

impl FabricPath {
    pub fn choose_mtu(self, subject: RoutedMtuSubject) -> u32 {
        let overhead = self.transport.total_overhead(self.is_ipv6);
        let inner_mtu = self.mtu.saturating_sub(overhead);
        // The kernel does not fragment a tunnel over IPv6. Inside GRE or WireGuard, VXLAN always runs
        // over IPv4.
        let can_fragment = self.transport != FabricTransport::Vxlan || !self.is_ipv6;

        match subject {
            RoutedMtuSubject::Network { has_ipv6 } if !has_ipv6 || !can_fragment => inner_mtu,
            // A narrower VXLAN link would lose IPv6, and the router's whole plan would fail.
            RoutedMtuSubject::Network { .. } | RoutedMtuSubject::RoutedVxlan => {
                inner_mtu.max(IPV6_MIN_MTU)
            }
            RoutedMtuSubject::Route { peer_mtu, is_ipv6 } => {
                let min_mtu = if is_ipv6 { IPV6_MIN_MTU } else { 0 };
                self.mtu.min(peer_mtu).saturating_sub(overhead).max(min_mtu)
            }
            // A bridge would silently drop a larger frame, whereas VXLAN fragments it or reports the
            // path's MTU (`skb_tunnel_check_pmtu`, since Linux 5.9).
            RoutedMtuSubject::Layer2Vxlan => MAX_UNDERLAY_MTU,
            RoutedMtuSubject::OuterTunnel { peer_mtu } => {
                let outer_overhead = self.transport.outer_tunnel_overhead(self.is_ipv6);
                self.mtu.min(peer_mtu).saturating_sub(outer_overhead)
            }
            // Jumbo frames reach the host, which reports a narrower way out by ICMP.
            RoutedMtuSubject::Uplink => inner_mtu.max(DEFAULT_MTU),
        }
    }
}

/// Returns the MTU towards a fabric's other hosts, from that of the host's interface if it is known.
pub fn choose_underlay_mtu(link_mtu: Option<u32>) -> u32 {
    link_mtu.map_or(DEFAULT_MTU, |mtu| mtu.min(MAX_UNDERLAY_MTU))
}

/// Returns the MTU of a routed network outside a fabric, from that of the host's default route. Many
/// clouds drop larger packets without an ICMP error, so containers must announce a TCP segment size
/// that fits.
pub fn choose_standalone_network_mtu(route_mtu: u32) -> u32 {
    route_mtu.clamp(IPV6_MIN_MTU, DEFAULT_MTU)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hosts of different releases share a fabric, so these values must not change.
    #[test]
    fn a_fabrics_mtus_are_those_of_earlier_releases() {
        use FabricTransport::{Gre, Vxlan, Wireguard};
        use RoutedMtuSubject::{Layer2Vxlan, Network, OuterTunnel, Route, RoutedVxlan, Uplink};
        let subjects = [
            Network { has_ipv6: false },
            Network { has_ipv6: true },
            Route { peer_mtu: 1300, is_ipv6: false },
            Route { peer_mtu: 1300, is_ipv6: true },
            RoutedVxlan,
            Layer2Vxlan,
            OuterTunnel { peer_mtu: 1400 },
            Uplink,
        ];
        for (transport, is_ipv6, mtu, mtus) in [
            (Vxlan, false, 9000, [8950, 8950, 1250, 1280, 8950, 9000, 1400, 8950]),
            (Vxlan, true, 1280, [1210, 1210, 1210, 1280, 1280, 9000, 1280, 1500]),
            (Gre, false, 1500, [1422, 1422, 1222, 1280, 1422, 9000, 1372, 1500]),
            (Wireguard, false, 1500, [1390, 1390, 1190, 1280, 1390, 9000, 1340, 1500]),
            (Wireguard, true, 1280, [1150, 1280, 1150, 1280, 1280, 9000, 1200, 1500]),
        ] {
            let path = FabricPath { transport, is_ipv6, mtu };
            assert_eq!(subjects.map(|subject| path.choose_mtu(subject)), mtus, "{path:?}");
        }
    }
}
