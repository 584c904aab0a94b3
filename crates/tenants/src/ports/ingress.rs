//! Builds the rules and routes with which a tenant's routers serve a port published on every host.
//!
//! A client connects to the *ingress host*, whose router may pick a backend on another host. The
//! backend should see the client's address, so its router must exempt that address from the source
//! check. And replies must go back through the ingress host, which alone can undo the translation:
//! the connmark records that host, and is copied to each reply's fwmark, which selects the route.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::desired::to_l4_protocol;
use crate::managed_network::ManagedNetworks;
use crate::nft::{
    FILTER_PRIORITY, RAW_PRIORITY, SRCNAT_PRIORITY, build_hooked_base_chain, build_table,
    build_unhooked_chain, match_ifname, match_not_ifname, rule,
};
use netpipe_plan::router::names::{self, ROUTER_UPLINK_IFNAME};
use netpipe_plan::router::{LocalOverlayConfig, NetnsConfigObject, PortForward};
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::{PortProtocol, StoreId, TenantName};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::firewall::NftExpr::{self, Accept, Drop, Jump, Within};
use netpipe_sys::firewall::PacketSide::{self, Destination, Source};
use netpipe_sys::firewall::{ConntrackExpr, FwmarkExpr, NfHook, NftChain, NftRule, NftTable};
use netpipe_sys::route::static_route::StaticRoute;

pub const TABLE_NAME: &str = "netpipe-ingress";

/// The connmark of a connection that arrived through a published port. If the port was on another
/// host, that host's number is added to this value. The plain value is also the fwmark of an
/// external client's packet that arrives from another host.
pub(crate) const PUBLISHED_PORT_CONNMARK: u32 = 0x7000_0000;

const MANGLE_PRIORITY: i32 = libc::NF_IP_PRI_MANGLE;

/// The priority of the chain that marks external clients. It runs just before the router's source
/// address check, which exempts the marked packets.
const BEFORE_SOURCE_CHECK_PRIORITY: i32 = RAW_PRIORITY - 1;

/// The bit that is set in the IPv6 SNAT address of a host's own clients, so that the address
/// differs from those of the uplinks.
const LOCAL_CLIENT_ADDRESS_BIT: u128 = 1 << 32;

impl ManagedNetworks {
    /// Returns the host's port forwards for a tenant's fabric-wide port, one for each IP family in
    /// which the tenant has outbound access.
    pub fn port_forwards_to_router(
        &self,
        tenant: &TenantName,
        protocol: PortProtocol,
        port: u16,
    ) -> Vec<PortForward> {
        let Some(tenant_number) = self.tenants.get(tenant) else {
            return Vec::new();
        };

        let has_outbound_access = |ipv6: &bool| self.has_outbound_access(tenant, *ipv6);
        let forward = |ipv6| PortForward {
            address: None,
            transport: to_l4_protocol(protocol),
            port,
            to: SocketAddr::new(
                self.snat_range.tenant_address(*tenant_number, IpFamily::from_is_ipv6(ipv6)),
                port,
            ),
        };
        [false, true].into_iter().filter(has_outbound_access).map(forward).collect()
    }

    /// Returns the routes through which a tenant's router sends replies back to each other host,
    /// selected by the connection's mark.
    pub fn reply_routes_via_ingress_hosts(
        &self,
        tenant: &TenantName,
        hosts: &FabricHosts,
    ) -> Vec<NetnsConfigObject> {
        let Some(overlay) = &self.overlay else {
            return Vec::new();
        };

        // `0.0.0.0` and `::` stand for the IP families that need a default route: IPv4, and IPv6 if
        // the tenant has an IPv6 subnet.
        let mut subnets = self.networks_of_tenant(tenant).flat_map(|(_, spec)| &spec.subnets);
        let mut unspecified_ips = vec![IpAddr::from(Ipv4Addr::UNSPECIFIED)];
        if subnets.any(ipnetwork::IpNetwork::is_ipv6) {
            unspecified_ips.push(Ipv6Addr::UNSPECIFIED.into());
        }

        // For each other host, build a default route for the packets with that host's mark. The
        // route has the same next hop as the routes to that host's containers.
        let mut routes = Vec::new();
        for peer @ (node, _) in overlay.peer_hosts(hosts) {
            let mark = connmark_for_ingress_host(node.number);
            for ip in &unspecified_ips {
                let default_route = StaticRoute {
                    to: names::build_ip_network(*ip, 0),
                    ..overlay.remote_container_route(*ip, peer)
                };
                routes.push(NetnsConfigObject::MarkedRoute(mark, default_route));
            }
        }
        routes
    }

    /// Builds the ingress table for a tenant that has fabric-wide ports. Returns `None` outside a
    /// fabric.
    pub fn build_ingress_table(
        &self,
        tenant: &TenantName,
        hosts: &FabricHosts,
        store: StoreId,
    ) -> Option<NftTable> {
        let overlay = self.overlay.as_ref()?;
        let senders_chain = build_ingress_connmark_chain(overlay, hosts);
        let zones_chain = build_conntrack_zone_chain(overlay, hosts);
        let members_chain = self.build_container_source_ip_check_chain(tenant);

        let source_rules = build_external_client_rules(zones_chain.name);
        let arriving_rules = build_prerouting_set_mark_nft_rules(senders_chain.name);
        let own_reply_rules = vec![build_reply_fwmark_rule()];
        let snat_rules = build_local_client_snat_rules(overlay);

        // A packet to another host that did not arrive through the uplink comes from a container,
        // and has its source address checked.
        let to_other_host = || match_overlay_link(Destination);
        let from_container = match_not_ifname(Source, ROUTER_UPLINK_IFNAME);
        let forward_rules = vec![
            rule!("to other hosts" => to_other_host(), from_container, Jump(members_chain.name)),
        ];
        // Clear the fwmark, which would otherwise influence the host's route for the tunnel packet.
        let clear_fwmark = NftExpr::Mark(FwmarkExpr::Set(0));
        let clear_mark_rules = vec![rule!("the mark stays here" => to_other_host(), clear_fwmark)];

        let chains = vec![
            build_hooked_base_chain(
                "source",
                NfHook::Prerouting,
                BEFORE_SOURCE_CHECK_PRIORITY,
                source_rules,
            ),
            build_hooked_base_chain(
                "arriving",
                NfHook::Prerouting,
                MANGLE_PRIORITY,
                arriving_rules,
            ),
            build_hooked_base_chain("own", NfHook::Output, MANGLE_PRIORITY, own_reply_rules),
            build_hooked_base_chain("forward", NfHook::Forward, FILTER_PRIORITY, forward_rules),
            build_hooked_base_chain(
                "leaving",
                NfHook::Postrouting,
                MANGLE_PRIORITY,
                clear_mark_rules,
            ),
            build_hooked_base_chain("translate", NfHook::Postrouting, SRCNAT_PRIORITY, snat_rules),
            senders_chain,
            zones_chain,
            members_chain,
        ];
        Some(build_table(TABLE_NAME, store, chains))
    }

    /// Builds the chain that lets containers send to other hosts only from the tenant's subnets. The
    /// receiving host would mistake any other source address for an external client.
    fn build_container_source_ip_check_chain(&self, tenant: &TenantName) -> NftChain {
        let mut rules: Vec<_> = self
            .networks_of_tenant(tenant)
            .flat_map(|(_, spec)| &spec.subnets)
            .map(|subnet| rule!("members" => Within(Source, *subnet), Accept))
            .collect();
        rules.push(rule!("nobody sends as a client" => Drop));
        build_unhooked_chain("members", rules)
    }
}

fn connmark_for_ingress_host(host_number: u16) -> u32 {
    PUBLISHED_PORT_CONNMARK | u32::from(host_number)
}

/// Matches a connection that has arrived through a published port on any host.
pub(crate) fn match_published_port_connmark() -> NftExpr {
    NftExpr::Mark(FwmarkExpr::ConnectionLike(PUBLISHED_PORT_CONNMARK))
}

/// Matches packets that arrive from (`Source`) or leave for (`Destination`) another host, through
/// the router's VXLAN link.
fn match_overlay_link(side: PacketSide) -> NftExpr {
    match_ifname(side, names::routed_vxlan_ifname().as_str())
}

/// Builds the rule that exempts packets marked by the nftables table `TABLE_NAME` from the router's
/// source address check.
///
/// The mark cannot be forged, because the kernel clears marks when a packet enters a namespace.
pub(crate) fn build_source_check_exemption_rule() -> NftRule {
    rule!("clients at other hosts' ports" => match_overlay_link(Source), NftExpr::Mark(FwmarkExpr::Is(PUBLISHED_PORT_CONNMARK)), Accept)
}

/// Returns the IPv6 source address that a host's local clients have when they reach backends on
/// other hosts. No uplink has this address.
fn local_client_snat_address(host_number: u16) -> Ipv6Addr {
    let uplinks_prefix = match names::uplink_supernet(IpFamily::V6).network() {
        IpAddr::V6(first) => first.to_bits(),
        // The IPv6 supernet is never IPv4.
        IpAddr::V4(_) => 0,
    };
    Ipv6Addr::from_bits(uplinks_prefix | LOCAL_CLIENT_ADDRESS_BIT | u128::from(host_number))
}

fn build_external_client_rules(zones_chain: &'static str) -> Vec<NftRule> {
    let from_other_host = || match_overlay_link(Source);
    // A client is external if the route to its address leads through the uplink. No address of the
    // tenant, not even an unassigned one, is routed that way.
    let is_external = NftExpr::Mark(FwmarkExpr::SourceBehind(ROUTER_UPLINK_IFNAME));
    let set_mark = NftExpr::Mark(FwmarkExpr::Set(PUBLISHED_PORT_CONNMARK));
    let has_mark = NftExpr::Mark(FwmarkExpr::Is(PUBLISHED_PORT_CONNMARK));
    vec![
        rule!("clients at other hosts' ports" => from_other_host(), is_external, set_mark),
        rule!("each host's clients" => from_other_host(), has_mark, Jump(zones_chain)),
    ]
}

/// Builds the rule that copies a published port's connmark to the fwmark of each reply, which
/// selects the route back to the ingress host.
fn build_reply_fwmark_rule() -> NftRule {
    // `SentBy(Destination)` matches the packets that the connection's server sends.
    let is_reply = NftExpr::Connection(ConntrackExpr::SentBy(Destination));
    rule!("the way back" => is_reply, match_published_port_connmark(), NftExpr::Mark(FwmarkExpr::FromConnection), Accept)
}

fn build_prerouting_set_mark_nft_rules(senders_chain: &'static str) -> Vec<NftRule> {
    let sent_by_client = || NftExpr::Connection(ConntrackExpr::SentBy(Source));
    // The subnet of all hosts' next hop addresses, starting at the address for the host number 0.
    let next_hops = names::build_ip_network(
        names::overlay_next_hop_ip_of_host(0, IpFamily::V4),
        names::NEXT_HOP_PREFIX_LEN,
    );

    let mut rules = vec![
        build_reply_fwmark_rule(),
        rule!("errors" => NftExpr::Connection(ConntrackExpr::Related), Accept),
    ];
    // An external client has the fwmark. An IPv4 client on the ingress host itself has been
    // masqueraded to that host's next hop address instead.
    let external_client = NftExpr::Mark(FwmarkExpr::Is(PUBLISHED_PORT_CONNMARK));
    let client_on_ingress_host = Within(Source, next_hops);
    for client in [external_client, client_on_ingress_host] {
        rules.push(rule!("other hosts' ports" => match_overlay_link(Source), sent_by_client(), client, Jump(senders_chain)));
    }
    rules
}

/// Builds the chain that records, in the connmark, which host has sent a packet. The frame's source
/// MAC identifies the host. Drops packets from unknown hosts, to which no reply could be routed.
fn build_ingress_connmark_chain(overlay: &LocalOverlayConfig, hosts: &FabricHosts) -> NftChain {
    let record_sender = |host_number| {
        let from = NftExpr::Mark(FwmarkExpr::SentFrom(names::host_overlay_mac(host_number)));
        rule!("a host" => from, NftExpr::Connection(ConntrackExpr::SetMark(connmark_for_ingress_host(host_number))), Accept)
    };
    let mut rules =
        Vec::from_iter(overlay.peer_hosts(hosts).map(|(node, _)| record_sender(node.number)));
    rules.push(rule!("no way back" => Drop));
    build_unhooked_chain("senders", rules)
}

/// Builds the chain that gives each ingress host's clients a separate conntrack zone.
///
/// A client may use the same source port towards two hosts, so that both connections have the same
/// addresses and ports at one backend. Separate zones keep them apart, and the kernel gives the
/// second connection another port.
fn build_conntrack_zone_chain(overlay: &LocalOverlayConfig, hosts: &FabricHosts) -> NftChain {
    let zone = |host_number| {
        let from = NftExpr::Mark(FwmarkExpr::SentFrom(names::host_overlay_mac(host_number)));
        rule!("a host" => from, NftExpr::Mark(FwmarkExpr::ClientZone(host_number)), Accept)
    };
    let rules = overlay.peer_hosts(hosts).map(|(node, _)| zone(node.number));
    build_unhooked_chain("zones", rules.collect())
}

/// Builds the SNAT rules for this host's own clients of a backend on another host.
///
/// The host's loopback and its containers have the same source addresses on every host, so a
/// backend could not otherwise distinguish their connections.
fn build_local_client_snat_rules(overlay: &LocalOverlayConfig) -> Vec<NftRule> {
    // A client on this host arrives through the uplink, with a source address from the uplinks' own
    // range.
    let snat_rule = |family, translation| {
        let to_other_host = match_overlay_link(Destination);
        let from_uplink = match_ifname(Source, ROUTER_UPLINK_IFNAME);
        let from_this_host = Within(Source, names::uplink_supernet(family));
        rule!("the host's own clients" => to_other_host, from_uplink, from_this_host, translation)
    };
    let ipv6_source = local_client_snat_address(overlay.number);
    vec![
        snat_rule(IpFamily::V4, NftExpr::Masquerade),
        snat_rule(IpFamily::V6, NftExpr::Snat6(ipv6_source)),
    ]
}

#[cfg(test)]
mod tests {
    use super::{IpAddr, IpFamily, local_client_snat_address, names};

    #[test]
    fn no_uplink_has_the_address_of_a_hosts_own_clients() {
        let [_, last] = names::uplink_address_pair(names::MAX_TENANTS, IpFamily::V6);
        for host in [1, names::MAX_HOSTS] {
            let address = IpAddr::from(local_client_snat_address(host));
            assert!(names::uplink_supernet(IpFamily::V6).contains(address) && address > last.ip());
        }
    }
}
