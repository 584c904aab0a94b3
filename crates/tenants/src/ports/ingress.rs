//! Ports on every host, in a tenant's router. The router where a connection arrives sends it to a backend on any
//! host, with the client's address. The backend's router notes that host in the connection's mark, and answers
//! through it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::desired::to_l4_protocol;
use crate::managed_network::ManagedNetworks;
use crate::nft::{
    FILTER_PRIORITY, RAW_PRIORITY, SRCNAT_PRIORITY, base_chain, build_table, match_ifname,
    match_not_ifname, regular_chain, rule,
};
use netpipe_plan::router::names::{self, ROUTER_UPLINK_IFNAME};
use netpipe_plan::router::{LocalOverlayConfig, NetnsConfigObject, PortForward};
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::{PortProtocol, StoreId, TenantName};
use netpipe_sys::firewall::NftExpr::{self, Accept, Drop, Jump, Within};
use netpipe_sys::firewall::PacketSide::{self, Destination, Source};
use netpipe_sys::firewall::{ConntrackExpr, FwmarkExpr, NfHook, NftChain, NftRule, NftTable};
use netpipe_sys::route::static_route::StaticRoute;

pub const TABLE_NAME: &str = "netpipe-ingress";

/// The mark of a connection that came by a published port. If that was another host's, its number is added.
pub(crate) const PUBLISHED_PORT_CONNMARK: u32 = 0x7000_0000;

/// The priority that nft calls `mangle`.
const MANGLE_PRIORITY: i32 = libc::NF_IP_PRI_MANGLE;

fn connmark_for_ingress_host(host: u16) -> u32 {
    PUBLISHED_PORT_CONNMARK | u32::from(host)
}

pub(crate) fn match_published_port_connmark() -> NftExpr {
    NftExpr::Mark(FwmarkExpr::ConnectionLike(PUBLISHED_PORT_CONNMARK))
}

fn match_overlay_link(end: PacketSide) -> NftExpr {
    match_ifname(end, names::routed_vxlan_ifname().as_str())
}

/// Lets the packets pass the router's check of sources that [`TABLE_NAME`] has marked. No mark enters a namespace.
pub(crate) fn source_check_exemption_rule() -> NftRule {
    rule!("clients at other hosts' ports" => match_overlay_link(Source), NftExpr::Mark(FwmarkExpr::Is(PUBLISHED_PORT_CONNMARK)), Accept)
}

/// The IPv6 address under which other hosts see a host's own clients. No uplink has it.
fn local_client_snat_address(host: u16) -> Ipv6Addr {
    let first = match names::uplink_supernet(true).network() {
        IpAddr::V6(first) => first.to_bits(),
        IpAddr::V4(_) => 0,
    };
    Ipv6Addr::from_bits(first | 1 << 32 | u128::from(host))
}

impl ManagedNetworks {
    /// The host's elements for a port of a tenant, in each family that its router has an uplink for.
    pub fn port_forwards_to_router(
        &self,
        tenant: &TenantName,
        protocol: PortProtocol,
        port: u16,
    ) -> Vec<PortForward> {
        let Some(number) = self.tenants.get(tenant) else {
            return Vec::new();
        };
        let has = |ipv6: &bool| self.has_outbound_access(tenant, *ipv6);
        let forward = |ipv6| PortForward {
            address: None,
            transport: to_l4_protocol(protocol),
            port,
            to: SocketAddr::new(self.uplinks.tenant_address(*number, ipv6), port),
        };
        [false, true].into_iter().filter(has).map(forward).collect()
    }

    /// The routes by which a tenant's router answers through each other host.
    pub fn reply_routes_via_ingress_hosts(
        &self,
        tenant: &TenantName,
        hosts: &FabricHosts,
    ) -> Vec<NetnsConfigObject> {
        let Some(own) = &self.overlay else {
            return Vec::new();
        };
        let mut subnets = self
            .networks_of_tenant(tenant)
            .flat_map(|(_, spec)| &spec.subnets);
        let mut everywhere = vec![IpAddr::from(Ipv4Addr::UNSPECIFIED)];
        if subnets.any(ipnetwork::IpNetwork::is_ipv6) {
            everywhere.push(Ipv6Addr::UNSPECIFIED.into());
        }
        let mut items = Vec::new();
        for peer in own.peer_hosts(hosts) {
            items.extend(everywhere.iter().map(|all| {
                let route = StaticRoute {
                    to: names::build_ip_network(*all, 0),
                    ..own.remote_container_route(*all, peer)
                };
                NetnsConfigObject::MarkedRoute(connmark_for_ingress_host(peer.0.number), route)
            }));
        }
        items
    }

    /// The table of a tenant that has such ports. None outside a fabric.
    pub fn build_ingress_table(
        &self,
        tenant: &TenantName,
        hosts: &FabricHosts,
        store: StoreId,
    ) -> Option<NftTable> {
        let own = self.overlay.as_ref()?;
        // An address of the tenant is never behind the uplink, not even a free one.
        let outside = FwmarkExpr::SourceBehind(ROUTER_UPLINK_IFNAME);
        let mark = FwmarkExpr::Set(PUBLISHED_PORT_CONNMARK);
        let source = rule!("clients at other hosts' ports" => match_overlay_link(Source), NftExpr::Mark(outside), NftExpr::Mark(mark));
        // The other hosts would take any further address of a container for a client's.
        let subnets = self
            .networks_of_tenant(tenant)
            .flat_map(|(_, spec)| &spec.subnets);
        let subnets = subnets.map(|subnet| rule!("members" => Within(Source, *subnet), Accept));
        let rest = rule!("nobody sends as a client" => Drop);
        let members = regular_chain("members", subnets.chain([rest]).collect());
        let leaving = rule!("to other hosts" => match_overlay_link(Destination), match_not_ifname(Source, ROUTER_UPLINK_IFNAME), Jump(members.name));
        // The tunnel would choose the host's route by it.
        let unmark = rule!("the mark stays here" => match_overlay_link(Destination), NftExpr::Mark(FwmarkExpr::Set(0)));
        let senders = build_ingress_connmark_chain(own, hosts);
        let zones = build_conntrack_zone_chain(own, hosts);
        let is_client = NftExpr::Mark(FwmarkExpr::Is(PUBLISHED_PORT_CONNMARK));
        let apart =
            rule!("each host's clients" => match_overlay_link(Source), is_client, Jump(zones.name));
        let chains = vec![
            base_chain(
                "source",
                NfHook::Prerouting,
                RAW_PRIORITY - 1,
                vec![source, apart],
            ),
            base_chain(
                "arriving",
                NfHook::Prerouting,
                MANGLE_PRIORITY,
                build_prerouting_set_mark_nft_rules(senders.name),
            ),
            base_chain(
                "own",
                NfHook::Output,
                MANGLE_PRIORITY,
                vec![build_reply_fwmark_rule()],
            ),
            base_chain("forward", NfHook::Forward, FILTER_PRIORITY, vec![leaving]),
            base_chain(
                "leaving",
                NfHook::Postrouting,
                MANGLE_PRIORITY,
                vec![unmark],
            ),
            base_chain(
                "translate",
                NfHook::Postrouting,
                SRCNAT_PRIORITY,
                build_local_client_snat_rules(own),
            ),
            senders,
            zones,
            members,
        ];
        Some(build_table(TABLE_NAME, store, chains))
    }
}

fn build_reply_fwmark_rule() -> NftRule {
    let answer = NftExpr::Connection(ConntrackExpr::SentBy(Destination));
    rule!("the way back" => answer, match_published_port_connmark(), NftExpr::Mark(FwmarkExpr::FromConnection), Accept)
}

fn build_prerouting_set_mark_nft_rules(senders: &'static str) -> Vec<NftRule> {
    let sent = || NftExpr::Connection(ConntrackExpr::SentBy(Source));
    let next_hops = names::build_ip_network(
        names::overlay_next_hop_ip_of_host(0, false),
        names::NEXT_HOP_PREFIX_LEN,
    );
    let mut rules = vec![
        build_reply_fwmark_rule(),
        rule!("errors" => NftExpr::Connection(ConntrackExpr::Related), Accept),
    ];
    for client in [
        NftExpr::Mark(FwmarkExpr::Is(PUBLISHED_PORT_CONNMARK)),
        Within(Source, next_hops),
    ] {
        rules.push(rule!("other hosts' ports" => match_overlay_link(Source), sent(), client, Jump(senders)));
    }
    rules
}

fn build_ingress_connmark_chain(own: &LocalOverlayConfig, hosts: &FabricHosts) -> NftChain {
    let note = |number| {
        let from = NftExpr::Mark(FwmarkExpr::SentFrom(names::host_overlay_mac(number)));
        rule!("a host" => from, NftExpr::Connection(ConntrackExpr::SetMark(connmark_for_ingress_host(number))), Accept)
    };
    let mut rules = Vec::from_iter(own.peer_hosts(hosts).map(|(node, _)| note(node.number)));
    rules.push(rule!("no way back" => Drop));
    regular_chain("senders", rules)
}

/// A client may use one port of its own towards two hosts. At one backend, both connections then have the same ends.
/// In zones of their own they stay apart, and the kernel gives the second another port.
fn build_conntrack_zone_chain(own: &LocalOverlayConfig, hosts: &FabricHosts) -> NftChain {
    let zone = |number| {
        let from = NftExpr::Mark(FwmarkExpr::SentFrom(names::host_overlay_mac(number)));
        rule!("a host" => from, NftExpr::Mark(FwmarkExpr::ClientZone(number)), Accept)
    };
    let rules = own.peer_hosts(hosts).map(|(node, _)| zone(node.number));
    regular_chain("zones", rules.collect())
}

/// The host's loopback and its containers have the same addresses on all hosts, so a backend could not tell their
/// connections apart.
fn build_local_client_snat_rules(own: &LocalOverlayConfig) -> Vec<NftRule> {
    let ends = [
        NftExpr::Masquerade,
        NftExpr::Snat6(local_client_snat_address(own.number)),
    ];
    let rule = |(ipv6, end)| {
        let from = Within(Source, names::uplink_supernet(ipv6));
        rule!("the host's own clients" => match_overlay_link(Destination), match_ifname(Source, ROUTER_UPLINK_IFNAME), from, end)
    };
    [false, true].into_iter().zip(ends).map(rule).collect()
}

#[cfg(test)]
mod tests {
    use super::{IpAddr, local_client_snat_address, names};

    #[test]
    fn no_uplink_has_the_address_of_a_hosts_own_clients() {
        let [_, last] = names::uplink_address_pair(names::MAX_TENANTS, true);
        for host in [1, names::MAX_HOSTS] {
            let own = IpAddr::from(local_client_snat_address(host));
            assert!(names::uplink_supernet(true).contains(own) && own > last.ip());
        }
    }
}
