//! Computes what this host's hub should contain.
//!
//! With GRE or WireGuard, VXLAN packets leave from the hub through an *outer tunnel*, to an inner
//! address that is derived from the other host's number. These tunnels are the hub's only way out,
//! so no fault can send VXLAN outside them.

use std::collections::{BTreeMap, BTreeSet};

use super::wireguard_peers::{WireguardPeer, choose_relay_between_hosts, relay_candidate_hosts};
use netpipe_plan::mtu::routed::RoutedMtuSubject;
use netpipe_plan::router::overlay::OUTER_TTL;
use netpipe_plan::router::port::build_route_object;
use netpipe_plan::router::{DesiredOverlayLink, LocalOverlayConfig, NetnsConfigObject, names};
use netpipe_registry::fabric::{FabricHosts, VtepRecord};
use netpipe_spec::{FabricTransport, IfName, StoreId, TunnelEncapParams, TunnelKind};
use netpipe_sys::route::static_route::StaticRoute;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredHub {
    pub netns: String,
    /// The hub's tunnel links. The GRE or WireGuard links come before the VXLAN link that they
    /// carry.
    pub tunnels: Vec<DesiredOverlayLink>,
    /// The addresses, routes, sysctls and other settings inside the namespace.
    pub items: BTreeSet<NetnsConfigObject>,
    /// The peers of the WireGuard link, by host number.
    pub peers: BTreeMap<u16, WireguardPeer>,
}

impl DesiredHub {
    /// The TTL of the hub's ping replies while other hosts must not trust the records of this
    /// host's backends. The TTL is the only field of a ping reply that the kernel can be configured
    /// to set.
    pub const TTL_NOT_READY: u8 = 128;

    /// Sets the hub's default TTL: to Linux's usual 64 if the host is ready, and otherwise to
    /// `TTL_NOT_READY`, which the sysctl needs as text.
    pub fn encode_readiness_in_desired_ttl(&mut self, is_ready: bool) {
        let ttl = if is_ready { "64" } else { "128" };
        self.items.insert(NetnsConfigObject::new_global_sysctl("ipv4/ip_default_ttl", ttl));
    }
}

/// Returns the hub that this host needs to reach `hosts`, without the TTL that signals readiness.
pub fn build_desired_hub_netns_config(
    overlay: &LocalOverlayConfig,
    hosts: &FabricHosts,
    store: StoreId,
) -> DesiredHub {
    let mut hub = DesiredHub {
        netns: names::fabric_hub_netns_name(store),
        tunnels: Vec::new(),
        items: BTreeSet::from([
            NetnsConfigObject::Up(names::lo_ifname()),
            NetnsConfigObject::new_global_sysctl("ipv4/ip_forward", "0"),
            NetnsConfigObject::new_global_sysctl("ipv4/icmp_echo_ignore_all", "0"),
            NetnsConfigObject::new_global_sysctl("ipv4/conf/all/rp_filter", "0"),
            NetnsConfigObject::new_global_sysctl("ipv4/conf/default/rp_filter", "0"),
            NetnsConfigObject::new_global_sysctl("ipv6/conf/default/disable_ipv6", "1"),
        ]),
        peers: BTreeMap::new(),
    };

    if overlay.transport != FabricTransport::Vxlan {
        let inner_ip = names::host_inner_tunnel_ip(overlay.number).into();
        hub.items.insert(NetnsConfigObject::Address(names::lo_ifname(), inner_ip));
    }
    match overlay.transport {
        FabricTransport::Vxlan => {}
        FabricTransport::Gre => add_desired_gre_tunnels(overlay, &mut hub, hosts),
        FabricTransport::Wireguard => add_desired_wireguard_tunnel(overlay, &mut hub, hosts),
    }

    let outer_tunnels_up =
        hub.tunnels.iter().map(|tunnel| NetnsConfigObject::Up(tunnel.name.clone()));
    hub.items.extend(outer_tunnels_up);

    // Add the VXLAN link on which the hosts probe each other. It is built like a tenant's routed
    // VXLAN link, with the unused tenant number 0.
    let unused_tenant_number = 0;
    let (probe_tunnel, probe_objects) = overlay.desired_routed_vxlan(unused_tenant_number, store);
    hub.tunnels.push(probe_tunnel);
    hub.items.extend(probe_objects);
    let has_ipv6 = false;
    hub.items.extend(overlay.desired_next_hop_entries(&names::hub_probe_ifname(), hosts, has_ipv6));
    hub
}

fn add_desired_gre_tunnels(
    overlay: &LocalOverlayConfig,
    hub: &mut DesiredHub,
    hosts: &FabricHosts,
) {
    for (node, vtep) in overlay.peer_hosts(hosts) {
        let encap = TunnelEncapParams {
            kind: TunnelKind::Gre,
            local: Some(overlay.local),
            remote: Some(vtep.address),
            id: Some(names::GRE_KEY),
            ttl: OUTER_TTL,
            tos: 0,
            port: None,
            learning: false,
        };

        let link = names::gre_to_peer_host_ifname(node.number);
        hub.tunnels.push(outer_tunnel_spec(overlay, link.clone(), Some(encap)));
        hub.items.insert(route_to_host_via_outer_tunnel(overlay, node.number, link, [vtep]));
    }
}

fn add_desired_wireguard_tunnel(
    overlay: &LocalOverlayConfig,
    hub: &mut DesiredHub,
    hosts: &FabricHosts,
) {
    let link = names::wireguard_ifname();
    hub.tunnels.push(outer_tunnel_spec(overlay, link.clone(), None));
    hub.peers = super::wireguard_peers::build_desired_peers(overlay, hosts);
    if overlay.behind_nat {
        // Add a second address, for pings that bypass relays.
        let probe_ip = names::unrelayed_path_probe_ip(overlay.number).into();
        hub.items.insert(NetnsConfigObject::Address(names::lo_ifname(), probe_ip));
    } else {
        // This host may have to relay traffic between its peers. Enabling forwarding is safe: only
        // WireGuard peers can inject packets through this link, so the hub relays for nobody else.
        hub.items.insert(NetnsConfigObject::new_link_sysctl("ipv4/conf", &link, "forwarding", "1"));
    }

    add_desired_wireguard_peer_routes(overlay, hub, hosts, &link);
}

fn add_desired_wireguard_peer_routes(
    overlay: &LocalOverlayConfig,
    hub: &mut DesiredHub,
    hosts: &FabricHosts,
    link: &IfName,
) {
    let local_host = overlay.find_own_host_records(hosts);
    let relays = relay_candidate_hosts(hosts);
    for remote_host in overlay.peer_hosts(hosts) {
        let (node, vtep) = remote_host;
        let Some(peer) = hub.peers.get(&node.number) else {
            continue;
        };

        // Collect the hosts that packets to this peer pass, because the smallest MTU among them
        // limits the route.
        let mut path = vec![vtep];
        if let Some(local_host) = local_host
            && let Some((_, relay_vtep)) =
                choose_relay_between_hosts(local_host, remote_host, &relays)
        {
            path.push(relay_vtep);
        }
        hub.items.insert(route_to_host_via_outer_tunnel(overlay, node.number, link.clone(), path));

        // A peer that may need a relay is pinged at its second address, which needs a route too.
        let (_, ping_destination) = peer.ping;
        if ping_destination != names::host_inner_tunnel_ip(node.number) {
            hub.items.insert(build_route_object(ping_destination.into(), Some(link), None));
        }
    }
}

/// Returns the route to `host` through the GRE or WireGuard link.
///
/// If a host on `path` has a smaller MTU than this host, the route's MTU is lowered to match. That
/// also limits the padding: WireGuard pads a packet to a multiple of 16 bytes, but not beyond the
/// MTU of its route (`calculate_skb_padding` in `drivers/net/wireguard/send.c`).
fn route_to_host_via_outer_tunnel<'v>(
    overlay: &LocalOverlayConfig,
    host: u16,
    link: IfName,
    path: impl IntoIterator<Item = &'v VtepRecord>,
) -> NetnsConfigObject {
    let narrowest = path.into_iter().map(|vtep| vtep.mtu).min().filter(|mtu| *mtu < overlay.mtu);
    NetnsConfigObject::Route(StaticRoute {
        via: None,
        to: names::host_inner_tunnel_ip(host).into(),
        link: Some(link),
        mtu: narrowest
            .map(|peer_mtu| overlay.choose_mtu(RoutedMtuSubject::OuterTunnel { peer_mtu })),
    })
}

fn outer_tunnel_spec(
    overlay: &LocalOverlayConfig,
    name: IfName,
    encap: Option<TunnelEncapParams>,
) -> DesiredOverlayLink {
    DesiredOverlayLink {
        name,
        encap,
        mac: None,
        mtu: overlay.choose_mtu(RoutedMtuSubject::OuterTunnel { peer_mtu: overlay.mtu }),
        underlay_netns: None,
    }
}
