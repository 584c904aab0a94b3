//! The rules of a fabric. Only its hosts send its packets, and no tenant reaches the services of any host.
//!
//! The rules know the fabric's packets by their VNI or key, so other tunnels on the same port are left alone.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::nft::{
    AFTER_SRCNAT_PRIORITY, FILTER_PRIORITY, RAW_PRIORITY, ROUTER_TABLE, UNDERLAY_FIREWALL_TABLE,
    base_chain, build_table, match_ifname, match_not_ifname, regular_chain, rule,
};
use netpipe_plan::router::LocalOverlayConfig;
use netpipe_plan::router::names::{
    self, ROUTER_UPLINK_IFNAME, TUNNEL_IFNAME_PATTERN, UPLINK_IFNAME_PATTERN,
};
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::{FabricTransport, IfName, StoreId};
use netpipe_sys::firewall::L4Protocol::{Tcp, Udp};
use netpipe_sys::firewall::NftExpr::{self, Accept, Drop, Established, Jump};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    ConnlimitGrouping, IpFamily, NfHook, NftChain, NftDataType, NftFamily, NftRule, NftSet,
    NftTable, NftValue, SetElement, SetKeyField,
};

/// The priority that the host's table gives to the VXLAN packets that it admits. A router cannot see their sender,
/// and of all that the kernel notes about a packet, only this enters another namespace (`skb_scrub_packet`).
const VERIFIED_SENDER_SKB_PRIORITY: u32 = 0x6e70_6661;

/// The TTL with which a tenant's packets leave for other hosts, and the lowest with which they arrive. Systems start
/// at 64, 128 or 255. Unlike a port or a DSCP, a TTL passes NAT and providers' routers.
const TENANT_MARKER_TTL_RANGE: (u8, u8) = (191, 160);

/// The connections that one address may have to the store's port for clients, and to that for members.
const MAX_STORE_CONNECTIONS_PER_IP: [u32; 2] = [512, 64];

const LAN_LINKS_SET: &str = "lans";

/// What a host's table depends on, besides the other hosts.
#[derive(Debug, Default)]
pub struct ControlPlanePortsAndLanLinks {
    pub control_port: u16,
    /// The ports of netpipe's members for clients and for each other, unless the store is an etcd.
    pub store_ports: Option<[u16; 2]>,
    /// The endpoints of that etcd.
    pub etcd: Vec<SocketAddr>,
    /// The links whose subnet has a host of the fabric. Such a bridge is a LAN, even if containers are on it too.
    pub lans: BTreeSet<IfName>,
    /// The only link by which the fabric's packets may leave, because it may be a VPN's.
    pub private_link: Option<IfName>,
}

const ANTI_SPOOF_RULE_COMMENT: &str = "no container sends as a host";

fn build_lan_accept_rule() -> NftRule {
    rule!("a LAN of the fabric" => NftExpr::In(LAN_LINKS_SET.into(), vec![SetKeyField::Link(Source)]), Accept)
}

/// Drops packets that come by another link than leads to their sender. In a LAN, any of the host's cards may get them.
fn build_anti_spoof_chain() -> NftChain {
    let why = "nobody sends as a host";
    let rules = vec![
        build_lan_accept_rule(),
        rule!(why => NftExpr::ToLocal, NftExpr::WrongWay, Drop),
        // With br_netfilter, these may be frames that only pass. `routed` drops those that are routed.
        rule!("bridged frames" => NftExpr::LinkKind(Source, "bridge"), Accept),
        rule!(why => NftExpr::WrongWay, Drop),
    ];
    regular_chain("forged", rules)
}

/// Drops packets that the host has routed from containers' links.
fn build_drop_from_containers_chain() -> NftChain {
    let names = [UPLINK_IFNAME_PATTERN, "veth*"].map(|name| match_ifname(Source, name));
    let kinds = ["bridge", "openvswitch"].map(|kind| NftExpr::LinkKind(Source, kind));
    let links = names.into_iter().chain(kinds);
    let drops = links.map(|link| rule!(ANTI_SPOOF_RULE_COMMENT => link, Drop));
    regular_chain(
        "routed",
        [build_lan_accept_rule()].into_iter().chain(drops).collect(),
    )
}

fn build_nft_address_set(stem: &str, family: IpFamily) -> NftSet {
    NftSet::new(
        NftSet::name_with_family_suffix(stem, family),
        &[NftDataType::Address(family)],
        &[],
    )
}

/// Matches a packet for any address of a host.
fn match_fabric_host_destination(family: IpFamily) -> NftExpr {
    let set = build_nft_address_set("addresses", family);
    NftExpr::In(set.name, vec![SetKeyField::Address(family, Destination)])
}

/// A rule for the fabric's packets. None for WireGuard, which proves its senders itself.
fn rule_for_tunnel_packets(
    overlay: &LocalOverlayConfig,
    why: &'static str,
    more: &[NftExpr],
) -> Option<NftRule> {
    let packets = match overlay.transport {
        FabricTransport::Wireguard => return None,
        FabricTransport::Vxlan => [
            NftExpr::Port(Udp, Destination, overlay.port?),
            NftExpr::Bits(12, vec![0xf0], vec![names::VNI_HIGH_BYTE]),
        ],
        FabricTransport::Gre => [
            NftExpr::Protocol(libc::IPPROTO_GRE as u8),
            NftExpr::Bits(4, vec![0xff; 4], names::GRE_KEY.to_be_bytes().into()),
        ],
    };
    let terms = [&packets, more].concat();
    Some(NftRule { why, terms })
}

/// A router's rule for VXLAN that arrives while the host's table is gone. GRE knows its senders without it.
pub(crate) fn build_unverified_vxlan_drop_rule(overlay: &LocalOverlayConfig) -> Option<NftRule> {
    let from = match_ifname(Source, TUNNEL_IFNAME_PATTERN);
    let unchecked = NftExpr::NotPriority(VERIFIED_SENDER_SKB_PRIORITY);
    let rule = rule!("the host has not checked the sender" => from, unchecked, Drop);
    (overlay.transport == FabricTransport::Vxlan).then_some(rule)
}

/// The same rule for the router's bridges. Another transport has an empty table, which replaces that of the
/// host's earlier fabric.
pub(crate) fn build_unverified_vxlan_bridge_table(
    overlay: &LocalOverlayConfig,
    store: StoreId,
) -> NftTable {
    let source = |rule| base_chain("source", NfHook::Prerouting, RAW_PRIORITY, vec![rule]);
    let mut chains = Vec::from_iter(build_unverified_vxlan_drop_rule(overlay).map(source));
    if !chains.is_empty() {
        // VXLAN turns a frame that is too big into the ICMP error for its sender, which then seems to come from
        // the tunnel. It keeps the frame's priority.
        let own = rule!("errors for frames that are too big" => match_ifname(Destination, TUNNEL_IFNAME_PATTERN), NftExpr::SetPriority(VERIFIED_SENDER_SKB_PRIORITY));
        chains.push(base_chain(
            "leaving",
            NfHook::Postrouting,
            FILTER_PRIORITY,
            vec![own],
        ));
    }
    NftTable {
        layer: NftFamily::Bridge,
        ..build_table(ROUTER_TABLE, store, chains)
    }
}

/// A router's rule for the time in which the host's table is gone, and another table's NAT is not.
pub(crate) fn build_tenant_encap_drop_rule(overlay: &LocalOverlayConfig) -> Option<NftRule> {
    let terms = [match_ifname(Destination, ROUTER_UPLINK_IFNAME), Drop];
    rule_for_tunnel_packets(overlay, ANTI_SPOOF_RULE_COMMENT, &terms)
}

/// The host's table.
pub fn build_host_nft_table(
    overlay: &LocalOverlayConfig,
    hosts: &FabricHosts,
    around: &ControlPlanePortsAndLanLinks,
    store: StoreId,
) -> NftTable {
    let family = IpFamily::from_ip(overlay.local);
    let senders = build_nft_address_set("hosts", family);
    let forged = build_anti_spoof_chain();
    let routed = build_drop_from_containers_chain();
    let services = build_tenant_to_peer_host_chain(overlay, around);
    // NAT skips what is not tracked, so these packets never get the host's address.
    let untracked = rule_for_tunnel_packets(
        overlay,
        "each direction has other ports",
        &[NftExpr::NoTrack],
    );
    let arriving = [NftExpr::NoTrack, Jump(forged.name)];
    let source = Vec::from_iter(rule_for_tunnel_packets(overlay, "the way back", &arriving));
    let mut leaving = vec![
        rule!("no transport" => NftExpr::Protocol(Tcp as u8), Accept),
        rule!("a router's own tunnel" => NftExpr::LinkKind(Source, "vxlan"), Accept),
    ];
    leaving.extend(rule_for_tunnel_packets(
        overlay,
        "containers",
        &[Jump(routed.name)],
    ));
    let mut forward =
        vec![rule!("no tenant" => match_not_ifname(Source, UPLINK_IFNAME_PATTERN), Accept)];
    for family in IpFamily::ALL {
        forward.push(
            rule!("other hosts" => match_fabric_host_destination(family), Jump(services.name)),
        );
        // From that port, a tenant would get the other host's packets as answers.
        let own = overlay.port.map(|port| NftExpr::Port(Udp, Source, port));
        let why = "the transport's port";
        leaving
            .extend(own.map(|own| rule!(why => match_ifname(Source, UPLINK_IFNAME_PATTERN), own, match_fabric_host_destination(family), Drop)));
    }
    for endpoint in &around.etcd {
        let to = NftExpr::Within(Destination, endpoint.ip().into());
        let port = NftExpr::Port(Tcp, Destination, endpoint.port());
        forward.push(rule!("the fabric's store" => to, port, Drop));
    }
    let mut sets =
        Vec::from(IpFamily::ALL.map(|family| build_nft_address_set("addresses", family)));
    let input = build_input_rules(overlay, &senders, around, &mut sets);
    let mut elements = BTreeSet::new();
    // This host counts too: a NAT in front of it may send packets for its public address back.
    for (node, vtep) in hosts.0.values() {
        let element = |set: &str, ip: IpAddr| SetElement::new(set, &[NftValue::Address(ip)], &[]);
        let is_peer = node.number != overlay.number && IpFamily::from_ip(vtep.address) == family;
        let sends = is_peer && untracked.is_some();
        elements.extend(sends.then(|| element(&senders.name, vtep.address)));
        for ip in vtep.addresses.iter().chain([&vtep.address]) {
            elements.insert(element(
                &NftSet::name_with_family_suffix("addresses", IpFamily::from_ip(*ip)),
                *ip,
            ));
        }
    }
    let lan =
        |name: &IfName| SetElement::new(LAN_LINKS_SET, &[NftValue::Link(name.to_string())], &[]);
    elements.extend(around.lans.iter().map(lan));
    sets.extend([
        senders,
        NftSet::new(LAN_LINKS_SET, &[NftDataType::Link], &[]),
    ]);
    // While a VPN has lost its routes, the default route would take them.
    let astray = around.private_link.as_ref().and_then(|name| {
        let terms = [match_not_ifname(Destination, name.as_str()), Drop];
        rule_for_tunnel_packets(overlay, "only by the fabric's own link", &terms)
    });
    let own = untracked.into_iter().chain(astray).collect();
    let chains = vec![
        base_chain("source", NfHook::Prerouting, RAW_PRIORITY, source),
        base_chain("own", NfHook::Output, RAW_PRIORITY, own),
        base_chain("input", NfHook::Input, FILTER_PRIORITY, input),
        base_chain("forward", NfHook::Forward, FILTER_PRIORITY, forward),
        base_chain(
            "leaving",
            NfHook::Postrouting,
            AFTER_SRCNAT_PRIORITY,
            leaving,
        ),
        forged,
        routed,
        services,
    ];
    NftTable {
        sets,
        elements,
        ..build_table(UNDERLAY_FIREWALL_TABLE, store, chains)
    }
}

/// The rules for a tenant's packets to another host. Only that host knows which of its ports are published, so
/// these rules mark the packets, and its `input` drops them. Hosts of earlier releases know no such mark.
fn build_tenant_to_peer_host_chain(
    overlay: &LocalOverlayConfig,
    around: &ControlPlanePortsAndLanLinks,
) -> NftChain {
    let ports = around.store_ports.into_iter().flatten();
    let ports = ports.chain([around.control_port]).map(|port| (Tcp, port));
    let closed = |(protocol, port)| rule!("the fabric's ports" => NftExpr::Port(protocol, Destination, port), Drop);
    let ports = ports.chain(overlay.port.map(|port| (Udp, port)));
    let mut rules = Vec::from_iter(ports.map(closed));
    let mark = |family| rule!("from a tenant" => NftExpr::SetHops(family, TENANT_MARKER_TTL_RANGE.0), Accept);
    rules.extend(IpFamily::ALL.map(mark));
    rules.push(rule!("answers" => Established, Accept));
    rules.push(rule!("the kernel cannot mark it" => Drop));
    regular_chain("services", rules)
}

/// Also adds the sets in which these rules count connections.
fn build_input_rules(
    overlay: &LocalOverlayConfig,
    senders: &NftSet,
    around: &ControlPlanePortsAndLanLinks,
    sets: &mut Vec<NftSet>,
) -> Vec<NftRule> {
    let family = IpFamily::from_ip(overlay.local);
    let is_host = NftExpr::In(
        senders.name.clone(),
        vec![SetKeyField::Address(family, Source)],
    );
    let admit = [
        is_host,
        NftExpr::SetPriority(VERIFIED_SENDER_SKB_PRIORITY),
        Accept,
    ];
    let transport = [
        rule_for_tunnel_packets(overlay, "hosts of the fabric", &admit),
        // A term of connection tracking has the kernel join fragments before any rule, so that none hides the VNI.
        rule_for_tunnel_packets(overlay, "needs whole packets", &[NftExpr::Invalid, Drop]),
        rule_for_tunnel_packets(overlay, "strangers", &[Drop]),
    ];
    let mut rules = Vec::from_iter(transport.into_iter().flatten());
    rules.push(rule!("answers" => Established, Accept));
    let (most, least) = TENANT_MARKER_TTL_RANGE;
    let marked =
        |family| rule!("the host's own services" => NftExpr::Hops(family, least, most), Drop);
    rules.extend(IpFamily::ALL.map(marked));
    let ports = around.store_ports.into_iter().flatten();
    for ((port, most), stem) in ports
        .zip(MAX_STORE_CONNECTIONS_PER_IP)
        .zip(["clients", "members"])
    {
        // A member that listens on IPv6's wildcard takes both families.
        for family in IpFamily::ALL {
            let set = NftSet::new_dynamic(
                NftSet::name_with_family_suffix(stem, family),
                NftDataType::Address(family),
            );
            let too_many =
                NftExpr::TooMany(set.name.clone(), ConnlimitGrouping::Client(family), most);
            let port = NftExpr::Port(Tcp, Destination, port);
            let far = match_not_ifname(Source, "lo");
            rules.push(rule!("too many connections to the store" => port, far, too_many, Drop));
            sets.push(set);
        }
    }
    rules
}
