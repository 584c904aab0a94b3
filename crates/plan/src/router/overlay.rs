//! The part of a router that leads to other hosts: a VXLAN link, a next hop for each host, and a route
//! for each container.

use std::net::IpAddr;

use super::{NetnsConfigObject, names};
use netpipe_registry::fabric::{FabricHosts, NodeRecord, VtepRecord};
use netpipe_spec::{
    FabricTransport, IPV6_MIN_MTU, IfName, Mac, StoreId, TunnelEncapParams, TunnelKind,
};
use netpipe_sys::route::static_route::StaticRoute;

/// That of the outer packets. An inherited one would end multicast at the first router.
pub const OUTER_TTL: u8 = 64;

/// That of a link of layer 2. A bridge would drop a larger frame in silence; VXLAN fragments it, or tells
/// its sender what fits (`skb_tunnel_check_pmtu`, since Linux 5.9).
const LAYER2_VXLAN_MTU: u32 = 9000;

/// This host's end of a fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalOverlayConfig {
    pub transport: FabricTransport,
    /// This host's UDP port, and that of the hosts that state none. They differ only with WireGuard.
    pub port: Option<u16>,
    pub fabric_port: Option<u16>,
    pub number: u16,
    pub local: IpAddr,
    pub behind_nat: bool,
    /// That of the paths between the hosts.
    pub mtu: u32,
}

/// A link in one of netpipe's namespaces whose packets leave from another namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredOverlayLink {
    pub name: IfName,
    /// None for WireGuard.
    pub encap: Option<TunnelEncapParams>,
    pub mac: Option<Mac>,
    pub mtu: u32,
    /// That other namespace; none for the host's.
    pub below: Option<String>,
}

impl LocalOverlayConfig {
    /// The MTU of containers.
    pub fn inner_mtu(&self) -> u32 {
        self.inner_mtu_to_peer(self.mtu)
    }

    /// The same towards a host whose paths have that MTU.
    pub fn inner_mtu_to_peer(&self, theirs: u32) -> u32 {
        let overhead = self.transport.total_overhead(self.local.is_ipv6());
        self.mtu.min(theirs).saturating_sub(overhead)
    }

    /// The MTU of a network's containers. Where IPv6 needs more than the path has, the tunnel's packets are split.
    pub fn network_mtu(&self, has_ipv6: bool) -> u32 {
        // The kernel does not split the packets of a tunnel over IPv6. Inside a carrier, VXLAN is over IPv4.
        let splits = self.transport != FabricTransport::Vxlan || self.local.is_ipv4();
        if has_ipv6 && splits {
            self.routed_vxlan_mtu()
        } else {
            self.inner_mtu()
        }
    }

    /// That of the link for the routes. A narrower one would lose IPv6, and with it the router's whole plan.
    fn routed_vxlan_mtu(&self) -> u32 {
        self.inner_mtu().max(IPV6_MIN_MTU)
    }

    /// This host's own records.
    pub fn find_own_host_records<'h>(
        &self,
        hosts: &'h FabricHosts,
    ) -> Option<&'h (NodeRecord, VtepRecord)> {
        let mut all = hosts.0.values();
        all.find(|(node, _)| node.number == self.number)
    }

    pub fn peer_hosts<'h>(
        &self,
        hosts: &'h FabricHosts,
    ) -> impl Iterator<Item = &'h (NodeRecord, VtepRecord)> + use<'h> {
        let own = self.number;
        hosts.0.values().filter(move |(node, _)| node.number != own)
    }

    /// The address between which VXLAN runs: the host's, or its address inside the carrier.
    fn vtep_address(&self, number: u16, address: IpAddr) -> IpAddr {
        match self.transport {
            FabricTransport::Vxlan => address,
            FabricTransport::Gre | FabricTransport::Wireguard => {
                names::host_inner_tunnel_ip(number)
            }
        }
    }

    pub fn desired_vxlan(
        &self,
        name: IfName,
        vni: u32,
        mac: Mac,
        store: StoreId,
    ) -> DesiredOverlayLink {
        let is_carried = self.transport != FabricTransport::Vxlan;
        let is_routed = name == names::routed_vxlan_ifname() || name == names::hub_probe_ifname();
        let port = self.port.filter(|_| !is_carried);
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
            mtu: if is_routed {
                self.routed_vxlan_mtu()
            } else {
                LAYER2_VXLAN_MTU
            },
            name,
            mac: Some(mac),
            below: is_carried.then(|| names::fabric_hub_netns_name(store)),
        }
    }

    /// The link for the routes to other hosts, with its state. Tenant 0 is the hub.
    pub fn desired_routed_vxlan(
        &self,
        tenant: u16,
        store: StoreId,
    ) -> (DesiredOverlayLink, [NetnsConfigObject; 2]) {
        let name = if tenant == 0 {
            names::hub_probe_ifname()
        } else {
            names::routed_vxlan_ifname()
        };
        let mac = names::host_overlay_mac(self.number);
        // It puts the next hops on the link, and is the source of the router's errors.
        let own = names::build_ip_network(
            names::overlay_next_hop_ip_of_host(self.number, false),
            names::NEXT_HOP_PREFIX_LEN,
        );
        let items = [
            NetnsConfigObject::Up(name.clone()),
            NetnsConfigObject::Address(name.clone(), own),
        ];
        (
            self.desired_vxlan(name, names::tenant_segment_to_vni(tenant, 0), mac, store),
            items,
        )
    }

    /// The next hop of each other host. Nothing is asked or learnt on that link.
    pub fn desired_next_hop_entries(
        &self,
        link: &IfName,
        hosts: &FabricHosts,
        has_ipv6: bool,
    ) -> Vec<NetnsConfigObject> {
        let mut items = Vec::new();
        for (node, vtep) in self.peer_hosts(hosts) {
            let mac = names::host_overlay_mac(node.number);
            let to = self.vtep_address(node.number, vtep.address);
            items.push(NetnsConfigObject::Fdb(link.clone(), mac, to));
            let families = [false].into_iter().chain(has_ipv6.then_some(true));
            let hops = families.map(|ipv6| names::overlay_next_hop_ip_of_host(node.number, ipv6));
            items.extend(hops.map(|ip| NetnsConfigObject::Neighbour(link.clone(), ip, mac)));
        }
        items
    }

    /// The entries by which a link of layer 2 sends to all other hosts the frames for unknown MACs.
    pub fn desired_flood_entries(
        &self,
        link: &IfName,
        hosts: &FabricHosts,
    ) -> Vec<NetnsConfigObject> {
        let ends = self.peer_hosts(hosts);
        let ends = ends.map(|(node, vtep)| self.vtep_address(node.number, vtep.address));
        ends.map(|to| NetnsConfigObject::Fdb(link.clone(), NetnsConfigObject::FLOOD_MAC, to))
            .collect()
    }

    /// The route to a container of another host.
    pub fn remote_container_route(
        &self,
        ip: IpAddr,
        (node, vtep): &(NodeRecord, VtepRecord),
    ) -> StaticRoute<IfName> {
        let least = if ip.is_ipv6() { IPV6_MIN_MTU } else { 0 };
        let mtu = self.inner_mtu_to_peer(vtep.mtu).max(least);
        StaticRoute {
            via: Some(names::overlay_next_hop_ip_of_host(
                node.number,
                ip.is_ipv6(),
            )),
            to: ip.into(),
            link: Some(names::routed_vxlan_ifname()),
            mtu: (mtu < self.routed_vxlan_mtu()).then_some(mtu),
        }
    }
}
