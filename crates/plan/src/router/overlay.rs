//! Describes how a router reaches the containers on other hosts.
//!
//! A route leads to a next hop that is derived from the other host's number. Static neighbour and
//! forwarding entries map that to a MAC, and the MAC to the address in the host's VTEP record. So
//! routed traffic needs no ARP, flooding or learning, and a new container costs each other host one
//! route. Layer 2 networks have their own VXLAN links, which do flood and learn.

use std::net::IpAddr;

use super::{NetnsConfigObject, names};
use crate::mtu::routed::{FabricPath, RoutedMtuSubject};
use netpipe_registry::fabric::{FabricHosts, NodeRecord, VtepRecord};
use netpipe_spec::{FabricTransport, IfName, Mac, StoreId, TunnelEncapParams, TunnelKind};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::route::static_route::StaticRoute;

/// The TTL of the tunnel's outer packets. An inherited TTL would stop multicast at the first
/// router.
pub const OUTER_TTL: u8 = 64;

/// The tenant number in the VNI of the hub's probe link. No tenant has this number.
const PROBE_TENANT_NUMBER: u16 = 0;

/// The segment number in the VNI of routed traffic.
const ROUTED_SEGMENT: u8 = 0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalOverlayConfig {
    pub transport: FabricTransport,
    /// This host's UDP port. `None` for GRE.
    pub port: Option<u16>,
    /// The UDP port of peer hosts that do not announce a port. It differs from `port` only with
    /// WireGuard.
    pub fabric_port: Option<u16>,
    pub number: u16,
    /// This host's underlay address.
    pub local: IpAddr,
    pub behind_nat: bool,
    /// The MTU of the underlay paths between the hosts.
    pub mtu: u32,
}

/// A tunnel link in one of netpipe's namespaces, whose encapsulated packets leave from another
/// namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredOverlayLink {
    pub name: IfName,
    /// The encapsulation parameters. `None` for WireGuard.
    pub encap: Option<TunnelEncapParams>,
    pub mac: Option<Mac>,
    pub mtu: u32,
    /// The namespace from which the encapsulated packets leave. `None` for the host's.
    pub underlay_netns: Option<String>,
}

impl LocalOverlayConfig {
    pub fn choose_mtu(&self, subject: RoutedMtuSubject) -> u32 {
        let path =
            FabricPath { transport: self.transport, is_ipv6: self.local.is_ipv6(), mtu: self.mtu };
        path.choose_mtu(subject)
    }

    /// Returns the MTU of containers without IPv6.
    pub fn inner_mtu(&self) -> u32 {
        self.choose_mtu(RoutedMtuSubject::Network { has_ipv6: false })
    }

    /// Returns the largest packet that reaches a host whose underlay MTU is `peer_mtu`.
    pub fn inner_mtu_to_peer(&self, peer_mtu: u32) -> u32 {
        self.choose_mtu(RoutedMtuSubject::Route { peer_mtu, is_ipv6: false })
    }

    pub fn find_own_host_records<'h>(
        &self,
        hosts: &'h FabricHosts,
    ) -> Option<&'h (NodeRecord, VtepRecord)> {
        let FabricHosts(records_by_name) = hosts;
        records_by_name.values().find(|(node, _vtep)| node.number == self.number)
    }

    pub fn peer_hosts<'h>(
        &self,
        hosts: &'h FabricHosts,
    ) -> impl Iterator<Item = &'h (NodeRecord, VtepRecord)> + use<'h> {
        let own_number = self.number;
        let FabricHosts(records_by_name) = hosts;
        records_by_name.values().filter(move |(node, _vtep)| node.number != own_number)
    }

    /// Returns a host's VXLAN endpoint: its underlay address, or its address inside the GRE or
    /// WireGuard tunnel.
    fn vtep_address(&self, number: u16, address: IpAddr) -> IpAddr {
        match self.transport {
            FabricTransport::Vxlan => address,
            FabricTransport::Gre | FabricTransport::Wireguard => {
                names::host_inner_tunnel_ip(number)
            }
        }
    }

    /// Returns a VXLAN link between the fabric's hosts. The routed link and the probe link, which
    /// are recognised by `name`, do not learn MACs; a layer 2 link does.
    pub fn desired_vxlan(
        &self,
        name: IfName,
        vni: u32,
        mac: Mac,
        store: StoreId,
    ) -> DesiredOverlayLink {
        // With GRE or WireGuard, VXLAN runs inside that tunnel, on its default port.
        let runs_inside_tunnel = self.transport != FabricTransport::Vxlan;
        let port = if runs_inside_tunnel { None } else { self.port };
        let is_routed = name == names::routed_vxlan_ifname() || name == names::hub_probe_ifname();

        DesiredOverlayLink {
            encap: Some(TunnelEncapParams {
                kind: TunnelKind::Vxlan,
                local: Some(self.vtep_address(self.number, self.local)),
                remote: None,
                id: Some(vni),
                ttl: OUTER_TTL,
                tos: 0,
                port: port.or(TunnelKind::Vxlan.default_udp_port()),
                learning: !is_routed,
            }),
            mtu: self.choose_mtu(if is_routed {
                RoutedMtuSubject::RoutedVxlan
            } else {
                RoutedMtuSubject::Layer2Vxlan
            }),
            name,
            mac: Some(mac),
            underlay_netns: runs_inside_tunnel.then(|| names::fabric_hub_netns_name(store)),
        }
    }

    /// Returns the VXLAN link for routed traffic to other hosts, and the objects that set it up and
    /// give it its address. Tenant number 0 selects the link on which the hosts probe each other.
    pub fn desired_routed_vxlan(
        &self,
        tenant: u16,
        store: StoreId,
    ) -> (DesiredOverlayLink, [NetnsConfigObject; 2]) {
        let name = if tenant == PROBE_TENANT_NUMBER {
            names::hub_probe_ifname()
        } else {
            names::routed_vxlan_ifname()
        };
        let mac = names::host_overlay_mac(self.number);

        // This address makes the other hosts' next hops on-link, and is the source of the router's
        // ICMP errors.
        let own_next_hop = names::build_ip_network(
            names::overlay_next_hop_ip_of_host(self.number, IpFamily::V4),
            names::NEXT_HOP_PREFIX_LEN,
        );

        let objects = [
            NetnsConfigObject::Up(name.clone()),
            NetnsConfigObject::Address(name.clone(), own_next_hop),
        ];
        let vni = names::tenant_segment_to_vni(tenant, ROUTED_SEGMENT);
        (self.desired_vxlan(name, vni, mac, store), objects)
    }

    /// Returns static forwarding and neighbour entries for the next hop of each other host. The
    /// routed link does no ARP and no learning.
    pub fn desired_next_hop_entries(
        &self,
        link: &IfName,
        hosts: &FabricHosts,
        has_ipv6: bool,
    ) -> Vec<NetnsConfigObject> {
        let mut objects = Vec::new();
        for (node, vtep) in self.peer_hosts(hosts) {
            let mac = names::host_overlay_mac(node.number);
            let vtep_address = self.vtep_address(node.number, vtep.address);
            objects.push(NetnsConfigObject::Fdb(link.clone(), mac, vtep_address));

            let families: &[IpFamily] = if has_ipv6 { &IpFamily::ALL } else { &[IpFamily::V4] };
            for &family in families {
                let next_hop = names::overlay_next_hop_ip_of_host(node.number, family);
                objects.push(NetnsConfigObject::Neighbour(link.clone(), next_hop, mac));
            }
        }
        objects
    }

    /// Returns the forwarding entries with which a layer 2 link floods frames for unknown MACs to
    /// all other hosts.
    pub fn desired_flood_entries(
        &self,
        link: &IfName,
        hosts: &FabricHosts,
    ) -> Vec<NetnsConfigObject> {
        self.peer_hosts(hosts)
            .map(|(node, vtep)| self.vtep_address(node.number, vtep.address))
            .map(|remote| {
                NetnsConfigObject::Fdb(link.clone(), NetnsConfigObject::FLOOD_MAC, remote)
            })
            .collect()
    }

    pub fn remote_container_route(
        &self,
        ip: IpAddr,
        (node, vtep): &(NodeRecord, VtepRecord),
    ) -> StaticRoute<IfName> {
        let mtu =
            self.choose_mtu(RoutedMtuSubject::Route { peer_mtu: vtep.mtu, is_ipv6: ip.is_ipv6() });
        StaticRoute {
            via: Some(names::overlay_next_hop_ip_of_host(node.number, IpFamily::from_ip(ip))),
            to: ip.into(),
            link: Some(names::routed_vxlan_ifname()),
            // The route needs its own MTU only if the path to that host is narrower than the VXLAN
            // link.
            mtu: (mtu < self.choose_mtu(RoutedMtuSubject::RoutedVxlan)).then_some(mtu),
        }
    }
}
