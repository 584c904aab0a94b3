//! The hub: a namespace with the link by which hosts probe each other, and with the carriers of VXLAN.
//!
//! With GRE or WireGuard, the routers' VXLAN leaves from here. Only a carrier leads out, so no fault can
//! send it in the clear.

use std::collections::{BTreeMap, BTreeSet};

use super::wireguard::{WireguardPeer, relay, relays};
use netpipe_plan::router::overlay::TTL;
use netpipe_plan::router::port::route;
use netpipe_plan::router::{Item, Overlay, Tunnel, names};
use netpipe_registry::fabric::{Hosts, VtepRecord};
use netpipe_spec::{Encap, IfName, StoreId, Transport, TunnelKind};
use netpipe_sys::static_route::StaticRoute;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hub {
    pub netns: String,
    /// The carriers come first.
    pub tunnels: Vec<Tunnel>,
    pub items: BTreeSet<Item>,
    /// The peers of the WireGuard link, by their hosts' numbers.
    pub peers: BTreeMap<u16, WireguardPeer>,
}

impl Hub {
    /// The TTL of its answers while other hosts must not trust the records of this host's backends. A ping has no
    /// other field that the answering kernel can be told to set.
    pub const TTL_NOT_READY: u8 = 128;

    pub fn set_ready(&mut self, is_ready: bool) {
        let ttl = if is_ready { "64" } else { "128" };
        self.items.insert(Item::global("ipv4/ip_default_ttl", ttl));
    }
}

pub fn hub(overlay: &Overlay, hosts: &Hosts, store: StoreId) -> Hub {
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
        peers: BTreeMap::new(),
    };
    if overlay.transport != Transport::Vxlan {
        let own = names::carried(overlay.number).into();
        hub.items.insert(Item::Address(names::loopback(), own));
    }
    match overlay.transport {
        Transport::Vxlan => {}
        Transport::Gre => add_gre(overlay, &mut hub, hosts),
        Transport::Wireguard => add_wireguard(overlay, &mut hub, hosts),
    }
    let carriers = hub
        .tunnels
        .iter()
        .map(|tunnel| Item::Up(tunnel.name.clone()));
    hub.items.extend(carriers);
    let (probes, state) = overlay.routed(0, store);
    hub.tunnels.push(probes);
    hub.items.extend(state);
    hub.items
        .extend(overlay.next_hops(&names::probes(), hosts, false));
    hub
}

fn add_gre(overlay: &Overlay, hub: &mut Hub, hosts: &Hosts) {
    for (node, vtep) in overlay.peers(hosts) {
        let encap = Encap {
            kind: TunnelKind::Gre,
            local: Some(overlay.local),
            remote: Some(vtep.address),
            id: Some(names::GRE_KEY),
            ttl: TTL,
            tos: 0,
            port: None,
            learning: false,
        };
        let link = names::gre(node.number);
        hub.tunnels
            .push(carrier(overlay, link.clone(), Some(encap)));
        hub.items
            .insert(carried(overlay, node.number, link, [vtep]));
    }
}

fn add_wireguard(overlay: &Overlay, hub: &mut Hub, hosts: &Hosts) {
    let link = names::wireguard();
    hub.tunnels.push(carrier(overlay, link.clone(), None));
    hub.peers = super::wireguard::peers(overlay, hosts);
    hub.items.insert(if overlay.behind_nat {
        Item::Address(names::loopback(), names::direct(overlay.number).into())
    } else {
        // Only peers get a packet out of this link, so the hub relays for nobody else.
        Item::of_link("ipv4/conf", &link, "forwarding", "1")
    });
    let (own, relays) = (overlay.records(hosts), relays(hosts));
    for host @ (node, vtep) in overlay.peers(hosts) {
        let Some(peer) = hub.peers.get(&node.number) else {
            continue;
        };
        let relay = own.and_then(|own| relay(own, host, &relays));
        let way = [vtep].into_iter().chain(relay.map(|(_, vtep)| vtep));
        hub.items
            .insert(carried(overlay, node.number, link.clone(), way));
        if peer.ping.1 != names::carried(node.number) {
            hub.items
                .insert(route(peer.ping.1.into(), Some(&link), None));
        }
    }
}

/// The route to a host inside a carrier, by these hosts. WireGuard pads a packet to a multiple of 16 bytes, but
/// not beyond the MTU of its route (`calculate_skb_padding` in drivers/net/wireguard/send.c).
fn carried<'v>(
    overlay: &Overlay,
    host: u16,
    link: IfName,
    way: impl IntoIterator<Item = &'v VtepRecord>,
) -> Item {
    let narrowest = way.into_iter().map(|vtep| vtep.mtu).min();
    let narrowest = narrowest.filter(|mtu| *mtu < overlay.mtu);
    Item::Route(StaticRoute {
        via: None,
        to: names::carried(host).into(),
        link: Some(link),
        mtu: narrowest.map(|mtu| carrier_mtu(overlay, mtu)),
    })
}

fn carrier_mtu(overlay: &Overlay, path: u32) -> u32 {
    path.saturating_sub(overlay.transport.carrier_overhead(overlay.local.is_ipv6()))
}

fn carrier(overlay: &Overlay, name: IfName, encap: Option<Encap>) -> Tunnel {
    Tunnel {
        name,
        encap,
        mac: None,
        mtu: carrier_mtu(overlay, overlay.mtu),
        below: None,
    }
}
