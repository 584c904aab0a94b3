//! The part of a router that leads to other hosts: a VXLAN link, a next hop for each host, and a route
//! for each container.

use std::net::IpAddr;

use super::{Item, names};
use netpipe_registry::fabric::{Hosts, NodeRecord, VtepRecord};
use netpipe_spec::{Encap, IfName, LEAST_MTU_OF_IPV6, Mac, StoreId, Transport, TunnelKind};
use netpipe_sys::static_route::StaticRoute;

/// That of the outer packets. An inherited one would end multicast at the first router.
pub const TTL: u8 = 64;

/// That of a link of layer 2. A bridge would drop a larger frame in silence; VXLAN fragments it, or tells
/// its sender what fits (`skb_tunnel_check_pmtu`, since Linux 5.9).
const BRIDGED_MTU: u32 = 9000;

/// This host's end of a fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overlay {
    pub transport: Transport,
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
pub struct Tunnel {
    pub name: IfName,
    /// None for WireGuard.
    pub encap: Option<Encap>,
    pub mac: Option<Mac>,
    pub mtu: u32,
    /// That other namespace; none for the host's.
    pub below: Option<String>,
}

impl Overlay {
    /// The MTU of containers.
    pub fn inner_mtu(&self) -> u32 {
        self.mtu_to(self.mtu)
    }

    /// The same towards a host whose paths have that MTU.
    pub fn mtu_to(&self, theirs: u32) -> u32 {
        let overhead = self.transport.overhead(self.local.is_ipv6());
        self.mtu.min(theirs).saturating_sub(overhead)
    }

    /// The MTU of a network's containers. Where IPv6 needs more than the path has, the tunnel's packets are split.
    pub fn network_mtu(&self, has_ipv6: bool) -> u32 {
        // The kernel does not split the packets of a tunnel over IPv6. Inside a carrier, VXLAN is over IPv4.
        let splits = self.transport != Transport::Vxlan || self.local.is_ipv4();
        if has_ipv6 && splits {
            self.routed_mtu()
        } else {
            self.inner_mtu()
        }
    }

    /// That of the link for the routes. A narrower one would lose IPv6, and with it the router's whole plan.
    fn routed_mtu(&self) -> u32 {
        self.inner_mtu().max(LEAST_MTU_OF_IPV6)
    }

    /// This host's own records.
    pub fn records<'h>(&self, hosts: &'h Hosts) -> Option<&'h (NodeRecord, VtepRecord)> {
        let mut all = hosts.0.values();
        all.find(|(node, _)| node.number == self.number)
    }

    pub fn peers<'h>(
        &self,
        hosts: &'h Hosts,
    ) -> impl Iterator<Item = &'h (NodeRecord, VtepRecord)> + use<'h> {
        let own = self.number;
        hosts.0.values().filter(move |(node, _)| node.number != own)
    }

    /// The address between which VXLAN runs: the host's, or its address inside the carrier.
    fn vtep(&self, number: u16, address: IpAddr) -> IpAddr {
        match self.transport {
            Transport::Vxlan => address,
            Transport::Gre | Transport::Wireguard => names::carried(number),
        }
    }

    pub fn vxlan(&self, name: IfName, vni: u32, mac: Mac, store: StoreId) -> Tunnel {
        let is_carried = self.transport != Transport::Vxlan;
        let is_routed = name == names::overlay() || name == names::probes();
        let port = self.port.filter(|_| !is_carried);
        Tunnel {
            encap: Some(Encap {
                kind: TunnelKind::Vxlan,
                local: Some(self.vtep(self.number, self.local)),
                remote: None,
                id: Some(vni),
                ttl: TTL,
                tos: 0,
                port: port.or(TunnelKind::Vxlan.usual_port()),
                learning: !is_routed,
            }),
            mtu: if is_routed {
                self.routed_mtu()
            } else {
                BRIDGED_MTU
            },
            name,
            mac: Some(mac),
            below: is_carried.then(|| names::hub(store)),
        }
    }

    /// The link for the routes to other hosts, with its state. Tenant 0 is the hub.
    pub fn routed(&self, tenant: u16, store: StoreId) -> (Tunnel, [Item; 2]) {
        let name = if tenant == 0 {
            names::probes()
        } else {
            names::overlay()
        };
        let mac = names::host_mac(self.number);
        // It puts the next hops on the link, and is the source of the router's errors.
        let own = names::prefixed(names::next_hop(self.number, false), names::NEXT_HOPS);
        let items = [Item::Up(name.clone()), Item::Address(name.clone(), own)];
        (self.vxlan(name, names::vni(tenant, 0), mac, store), items)
    }

    /// The next hop of each other host. Nothing is asked or learnt on that link.
    pub fn next_hops(&self, link: &IfName, hosts: &Hosts, has_ipv6: bool) -> Vec<Item> {
        let mut items = Vec::new();
        for (node, vtep) in self.peers(hosts) {
            let mac = names::host_mac(node.number);
            let to = self.vtep(node.number, vtep.address);
            items.push(Item::Fdb(link.clone(), mac, to));
            let families = [false].into_iter().chain(has_ipv6.then_some(true));
            let hops = families.map(|ipv6| names::next_hop(node.number, ipv6));
            items.extend(hops.map(|ip| Item::Neighbour(link.clone(), ip, mac)));
        }
        items
    }

    /// The entries by which a link of layer 2 sends to all other hosts the frames for unknown MACs.
    pub fn floods(&self, link: &IfName, hosts: &Hosts) -> Vec<Item> {
        let ends = self.peers(hosts);
        let ends = ends.map(|(node, vtep)| self.vtep(node.number, vtep.address));
        ends.map(|to| Item::Fdb(link.clone(), Item::FLOOD, to))
            .collect()
    }

    /// The route to a container of another host.
    pub fn route(
        &self,
        ip: IpAddr,
        (node, vtep): &(NodeRecord, VtepRecord),
    ) -> StaticRoute<IfName> {
        let least = if ip.is_ipv6() { LEAST_MTU_OF_IPV6 } else { 0 };
        let mtu = self.mtu_to(vtep.mtu).max(least);
        StaticRoute {
            via: Some(names::next_hop(node.number, ip.is_ipv6())),
            to: ip.into(),
            link: Some(names::overlay()),
            mtu: (mtu < self.routed_mtu()).then_some(mtu),
        }
    }
}
