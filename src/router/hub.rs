//! The hub: a namespace with the link by which hosts probe each other, and with the carriers of VXLAN.
//!
//! With GRE or WireGuard, the routers' VXLAN leaves from here. Only a carrier leads out, so no fault can
//! send it in the clear.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::overlay::TTL;
use super::tenant::route;
use super::{Item, Overlay, Tunnel, names};
use crate::registry::fabric::Hosts;
use crate::spec::{Encap, IfName, StoreId, Transport, TunnelKind};
use crate::sys::wireguard::Peer;

/// The seconds between the packets by which a host behind NAT keeps its NAT mapping open.
const KEEPALIVE: u16 = 25;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hub {
    pub netns: String,
    /// The carriers come first.
    pub tunnels: Vec<Tunnel>,
    pub items: BTreeSet<Item>,
    /// The peers of the WireGuard link.
    pub peers: BTreeSet<Peer>,
}

impl Overlay {
    pub fn hub(&self, hosts: &Hosts, store: StoreId) -> Hub {
        let mut hub = Hub {
            netns: names::hub(store),
            tunnels: Vec::new(),
            items: BTreeSet::from([
                Item::Up(names::loopback()),
                Item::global("ipv4/ip_forward", "0"),
                Item::global("ipv4/icmp_echo_ignore_all", "0"),
                Item::global("ipv4/conf/all/rp_filter", "0"),
                Item::global("ipv4/conf/default/rp_filter", "0"),
                Item::global("ipv6/conf/default/disable_ipv6", "1"),
            ]),
            peers: BTreeSet::new(),
        };
        if self.transport != Transport::Vxlan {
            let own = names::carried(self.number).into();
            hub.items.insert(Item::Address(names::loopback(), own));
        }
        if self.transport == Transport::Wireguard {
            hub.tunnels.push(self.carrier(names::wireguard(), None));
        }
        for (node, vtep) in self.peers(hosts) {
            let inner = names::carried(node.number);
            let link = match (self.transport, vtep.wireguard.zip(self.port)) {
                (Transport::Wireguard, Some((key, port))) => {
                    hub.peers.insert(Peer {
                        key,
                        allowed: Some(inner),
                        endpoint: (!vtep.behind_nat).then(|| SocketAddr::new(vtep.address, port)),
                        keepalive: if self.behind_nat { KEEPALIVE } else { 0 },
                    });
                    names::wireguard()
                }
                (Transport::Gre, _) => {
                    let encap = Encap {
                        kind: TunnelKind::Gre,
                        local: Some(self.local),
                        remote: Some(vtep.address),
                        id: Some(names::GRE_KEY),
                        ttl: TTL,
                        tos: 0,
                        port: None,
                        learning: false,
                    };
                    hub.tunnels
                        .push(self.carrier(names::gre(node.number), Some(encap)));
                    names::gre(node.number)
                }
                _ => continue,
            };
            hub.items.insert(route(inner.into(), Some(&link), None));
        }
        let carriers = hub
            .tunnels
            .iter()
            .map(|tunnel| Item::Up(tunnel.name.clone()));
        hub.items.extend(carriers);
        let (probes, state) = self.routed(0, store);
        hub.tunnels.push(probes);
        hub.items.extend(state);
        hub.items
            .extend(self.next_hops(&names::probes(), hosts, false));
        hub
    }

    fn carrier(&self, name: IfName, encap: Option<Encap>) -> Tunnel {
        let overhead = self.transport.carrier_overhead(self.local.is_ipv6());
        Tunnel {
            name,
            encap,
            mac: None,
            mtu: self.mtu.saturating_sub(overhead),
            below: None,
        }
    }
}
