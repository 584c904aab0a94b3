//! Builds the nftables rules that protect a fabric, on the host and in the routers.
//!
//! VXLAN and GRE do not authenticate, so their packets are accepted only from the fabric's hosts.
//! NAT gives a container's packets its host's address, so containers must not send any either. The
//! rules match the fabric's VNIs or GRE key, so other tunnels on the same port are not affected.
//!
//! NAT also keeps a host from telling another host from its containers. So tenants' packets get a
//! special TTL, and the receiving host drops those that are for its own services.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::nft::{
    AFTER_SRCNAT_PRIORITY, FILTER_PRIORITY, RAW_PRIORITY, ROUTER_TABLE, UNDERLAY_FIREWALL_TABLE,
    build_hooked_base_chain, build_table, build_unhooked_chain, match_ifname, match_not_ifname,
    rule,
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

/// The skb priority that the host's table sets on VXLAN packets from a verified sender. A router
/// cannot see the outer sender. Unlike the fwmark, the priority survives entering another namespace
/// (`skb_scrub_packet`).
const VERIFIED_SENDER_SKB_PRIORITY: u32 = 0x6e70_6661;

/// The skb priority with which an earlier `forward` chain asks to treat a packet like a tenant's.
/// The low four bits, which select a queue's band, are those of ordinary traffic.
pub(crate) const CONFINED_SENDER_SKB_PRIORITY: u32 = 0x6e70_6300;

/// The TTL with which a tenant's packets leave for other hosts. Operating systems start at 64, 128
/// or 255, so a TTL just below this value identifies a tenant's packet. Unlike a port or a DSCP
/// value, the TTL survives NAT and providers' routers.
pub(crate) const TENANT_MARKER_TTL: u8 = 191;

/// The lowest TTL at which an arriving packet still counts as a tenant's. Each router on the way
/// lowers `TENANT_MARKER_TTL` by one.
const MIN_TENANT_MARKER_TTL: u8 = 160;

/// The offset of the VNI in a UDP packet that carries VXLAN (RFC 7348 section 5).
const VXLAN_VNI_OFFSET: u32 = 12;

/// The bits of a VNI's first byte that all of the fabric's VNIs have in common.
const FABRIC_VNI_MASK: u8 = 0xf0;

/// The offset of the key in a GRE header without a checksum (RFC 2890 section 2).
const GRE_KEY_OFFSET: u32 = 4;

/// The maximum number of connections from one address to the store's client port.
const MAX_CLIENT_CONNECTIONS_PER_IP: u32 = 512;
/// The maximum number of connections from one address to the store's peer port.
const MAX_PEER_CONNECTIONS_PER_IP: u32 = 64;

const LAN_LINKS_SET: &str = "lans";

/// The inputs of the host's nftables table for the fabric, other than the hosts and the tunnel's
/// settings.
#[derive(Debug, Default)]
pub struct UnderlayFirewallInputs {
    pub control_port: u16,
    /// The client port and the peer port of netpipe's built-in store. `None` if the store is an
    /// external etcd.
    pub store_ports: Option<[u16; 2]>,
    /// The links whose subnet contains a host of the fabric. A bridge in this set counts as a LAN,
    /// even if containers are on it too.
    pub lans: BTreeSet<IfName>,
    /// The only link through which the fabric's packets may leave, such as a VPN's link. `None`
    /// allows any link.
    pub private_link: Option<IfName>,
}

const ANTI_SPOOF_RULE_COMMENT: &str = "no container sends as a host";

pub fn build_host_nft_table(
    overlay: &LocalOverlayConfig,
    hosts: &FabricHosts,
    control_plane: &UnderlayFirewallInputs,
    store: StoreId,
) -> NftTable {
    let senders_set = build_nft_address_set("hosts", IpFamily::from_ip(overlay.local));
    let store_limits = StoreConnectionLimits::new(control_plane);
    let anti_spoof_chain = build_anti_spoof_chain();
    let from_containers_chain = build_drop_from_containers_chain();
    let tenant_to_host_chain = build_tenant_to_peer_host_chain(overlay, control_plane);

    // Keep arriving tunnel packets out of conntrack, and send them to the reverse path check. That
    // check asks whether the route back to the sender leads through the link of arrival.
    let check_reverse_path = [NftExpr::NoTrack, Jump(anti_spoof_chain.name)];
    let source_rules =
        Vec::from_iter(rule_for_tunnel_packets(overlay, "the way back", &check_reverse_path));
    // With WireGuard, which authenticates its senders itself, there is no rule for tunnel packets,
    // and the set of senders stays empty.
    let needs_sender_elements = !source_rules.is_empty();

    let mut input_rules = build_sender_check_rules(overlay, &senders_set);
    input_rules.extend(build_remote_tenant_input_drop_rules());
    input_rules.extend(store_limits.rules);

    let chains = vec![
        build_hooked_base_chain("source", NfHook::Prerouting, RAW_PRIORITY, source_rules),
        build_hooked_base_chain(
            "own",
            NfHook::Output,
            RAW_PRIORITY,
            build_output_rules(overlay, control_plane),
        ),
        build_hooked_base_chain("input", NfHook::Input, FILTER_PRIORITY, input_rules),
        build_hooked_base_chain(
            "forward",
            NfHook::Forward,
            FILTER_PRIORITY,
            build_forward_rules(tenant_to_host_chain.name),
        ),
        build_hooked_base_chain(
            "leaving",
            NfHook::Postrouting,
            AFTER_SRCNAT_PRIORITY,
            build_rules_after_snat(overlay, from_containers_chain.name),
        ),
        anti_spoof_chain,
        from_containers_chain,
        tenant_to_host_chain,
    ];

    let mut elements = build_host_address_elements(hosts);
    elements.extend(control_plane.lans.iter().map(build_lan_link_element));
    if needs_sender_elements {
        elements.extend(build_allowed_tunnel_sender_elements(overlay, hosts, &senders_set));
    }

    NftTable {
        sets: build_underlay_nft_sets(store_limits.sets, senders_set),
        elements,
        ..build_table(UNDERLAY_FIREWALL_TABLE, store, chains)
    }
}

/// Returns the table's sets. `addresses` has every address of the fabric's hosts, while
/// `senders_set` has only the other hosts' tunnel endpoints.
fn build_underlay_nft_sets(connection_count_sets: Vec<NftSet>, senders_set: NftSet) -> Vec<NftSet> {
    let mut sets =
        Vec::from(IpFamily::ALL.map(|family| build_nft_address_set("addresses", family)));
    sets.extend(connection_count_sets);
    sets.push(senders_set);
    sets.push(NftSet::new(LAN_LINKS_SET, &[NftDataType::Link], &[]));
    sets
}

fn build_lan_link_element(link: &IfName) -> SetElement {
    SetElement::new(LAN_LINKS_SET, &[NftValue::Link(link.to_string())], &[])
}

fn build_lan_accept_rule() -> NftRule {
    rule!("a LAN of the fabric" => NftExpr::In(LAN_LINKS_SET.into(), vec![SetKeyField::Link(Source)]), Accept)
}

/// Builds the chain that drops packets that fail the reverse path check. LAN links are exempt,
/// because in a LAN any of the host's NICs may receive a packet.
fn build_anti_spoof_chain() -> NftChain {
    let comment = "nobody sends as a host";
    let rules = vec![
        build_lan_accept_rule(),
        // A forged packet for this host itself is dropped, even if it has arrived on a bridge.
        rule!(comment => NftExpr::ToLocal, NftExpr::FailsReversePath, Drop),
        // With br_netfilter, packets from a bridge may be frames that are only bridged, so accept
        // them here. The `routed` chain drops them if they are routed.
        rule!("bridged frames" => NftExpr::LinkKind(Source, "bridge"), Accept),
        rule!(comment => NftExpr::FailsReversePath, Drop),
    ];
    build_unhooked_chain("forged", rules)
}

/// Builds the chain that drops tunnel packets which the host has routed from containers' links.
fn build_drop_from_containers_chain() -> NftChain {
    // A container's link is recognised by its name or by its kind. The chain's first rule exempts
    // the fabric's LANs, which may be bridges too.
    let by_name = [UPLINK_IFNAME_PATTERN, "veth*"].map(|name| match_ifname(Source, name));
    let by_kind = ["bridge", "openvswitch"].map(|kind| NftExpr::LinkKind(Source, kind));
    let container_link_matches = by_name.into_iter().chain(by_kind);
    let drops =
        container_link_matches.map(|link_match| rule!(ANTI_SPOOF_RULE_COMMENT => link_match, Drop));
    build_unhooked_chain("routed", [build_lan_accept_rule()].into_iter().chain(drops).collect())
}

fn build_nft_address_set(stem: &str, family: IpFamily) -> NftSet {
    NftSet::new(NftSet::name_with_family_suffix(stem, family), &[NftDataType::Address(family)], &[])
}

fn match_fabric_host_destination(family: IpFamily) -> NftExpr {
    let set = build_nft_address_set("addresses", family);
    NftExpr::In(set.name, vec![SetKeyField::Address(family, Destination)])
}

/// Builds a rule that matches the fabric's tunnel packets, followed by `extra_terms`. Returns
/// `None` for WireGuard, which authenticates its senders itself, and for VXLAN without a port.
fn rule_for_tunnel_packets(
    overlay: &LocalOverlayConfig,
    comment: &'static str,
    extra_terms: &[NftExpr],
) -> Option<NftRule> {
    // `Bits` takes an offset, a mask, and the value that the masked bytes must have. It picks out
    // the fabric's own VNIs, or its GRE key.
    let tunnel_packet_matches = match overlay.transport {
        FabricTransport::Wireguard => return None,
        FabricTransport::Vxlan => [
            NftExpr::Port(Udp, Destination, overlay.port?),
            NftExpr::Bits(VXLAN_VNI_OFFSET, vec![FABRIC_VNI_MASK], vec![names::VNI_HIGH_BYTE]),
        ],
        FabricTransport::Gre => [
            NftExpr::Protocol(libc::IPPROTO_GRE as u8),
            NftExpr::Bits(GRE_KEY_OFFSET, vec![0xff; 4], names::GRE_KEY.to_be_bytes().into()),
        ],
    };
    let terms = [&tunnel_packet_matches, extra_terms].concat();
    Some(NftRule { description: comment, terms })
}

/// Builds a router's rule that drops VXLAN packets which the host's table has not verified, for
/// example while that table is missing.
///
/// GRE needs no such rule, because each GRE link has a fixed remote host.
pub(crate) fn build_unverified_vxlan_drop_rule(overlay: &LocalOverlayConfig) -> Option<NftRule> {
    let from = match_ifname(Source, TUNNEL_IFNAME_PATTERN);
    let unchecked = NftExpr::NotPriority(VERIFIED_SENDER_SKB_PRIORITY);
    let rule = rule!("the host has not checked the sender" => from, unchecked, Drop);
    (overlay.transport == FabricTransport::Vxlan).then_some(rule)
}

/// Builds a router's bridge-family table, which drops VXLAN frames whose sender the host has not
/// verified.
///
/// If the fabric uses GRE or WireGuard, the table is empty, so that it replaces any table left from
/// an earlier fabric.
pub(crate) fn build_unverified_vxlan_bridge_table(
    overlay: &LocalOverlayConfig,
    store: StoreId,
) -> NftTable {
    let mut chains = Vec::new();
    if let Some(drop_unverified) = build_unverified_vxlan_drop_rule(overlay) {
        chains.push(build_hooked_base_chain(
            "source",
            NfHook::Prerouting,
            RAW_PRIORITY,
            vec![drop_unverified],
        ));

        // Mark outgoing frames as verified too. VXLAN turns an oversized frame into an ICMP error
        // that keeps the frame's mark (its skb priority) and appears to come from the tunnel.
        // Without the mark, that error would be dropped.
        let to_tunnel = match_ifname(Destination, TUNNEL_IFNAME_PATTERN);
        let mark = NftExpr::SetPriority(VERIFIED_SENDER_SKB_PRIORITY);
        let mark_outgoing = rule!("errors for frames that are too big" => to_tunnel, mark);
        chains.push(build_hooked_base_chain(
            "leaving",
            NfHook::Postrouting,
            FILTER_PRIORITY,
            vec![mark_outgoing],
        ));
    }
    NftTable { family: NftFamily::Bridge, ..build_table(ROUTER_TABLE, store, chains) }
}

/// Builds a router's rule that stops containers from sending the fabric's tunnel packets. It
/// matters while the host's fabric table is missing but another table still does NAT.
pub(crate) fn build_tenant_encap_drop_rule(overlay: &LocalOverlayConfig) -> Option<NftRule> {
    let terms = [match_ifname(Destination, ROUTER_UPLINK_IFNAME), Drop];
    rule_for_tunnel_packets(overlay, ANTI_SPOOF_RULE_COMMENT, &terms)
}

fn build_output_rules(
    overlay: &LocalOverlayConfig,
    control_plane: &UnderlayFirewallInputs,
) -> Vec<NftRule> {
    // Do not track tunnel packets, whose two directions have different ports anyway. NAT skips
    // untracked packets, so it never gives these packets the host's address.
    let untracked =
        rule_for_tunnel_packets(overlay, "each direction has other ports", &[NftExpr::NoTrack]);

    // Drop tunnel packets that leave through a link other than the fabric's private link: while a
    // VPN has lost its routes, they would follow the default route.
    let drop_on_other_links = control_plane.private_link.as_ref().and_then(|name| {
        let terms = [match_not_ifname(Destination, name.as_str()), Drop];
        rule_for_tunnel_packets(overlay, "only by the fabric's own link", &terms)
    });
    untracked.into_iter().chain(drop_on_other_links).collect()
}

fn build_forward_rules(tenant_to_host_chain: &'static str) -> Vec<NftRule> {
    let from_other_link = match_not_ifname(Source, UPLINK_IFNAME_PATTERN);
    let is_not_confined = NftExpr::NotPriority(CONFINED_SENDER_SKB_PRIORITY);
    let mut rules = vec![rule!("no tenant" => from_other_link, is_not_confined, Accept)];
    for family in IpFamily::ALL {
        let to_fabric_host = match_fabric_host_destination(family);
        rules.push(rule!("other hosts" => to_fabric_host, Jump(tenant_to_host_chain)));
    }
    rules
}

/// Builds the rules that stop containers from sending or receiving tunnel packets through NAT.
fn build_rules_after_snat(
    overlay: &LocalOverlayConfig,
    from_containers_chain: &'static str,
) -> Vec<NftRule> {
    // The kernel shows the tunnel that has wrapped a packet as its link of arrival (`ip_output`).
    let own_tunnel_kind = match overlay.transport {
        FabricTransport::Gre => "gre",
        FabricTransport::Vxlan | FabricTransport::Wireguard => "vxlan",
    };
    let mut rules = vec![
        rule!("no transport" => NftExpr::Protocol(Tcp as u8), Accept),
        rule!("a router's own tunnel" => NftExpr::LinkKind(Source, own_tunnel_kind), Accept),
    ];
    // Any other tunnel packet goes to the `routed` chain, which drops it if it comes from a
    // container's link.
    if let Some(rule) =
        rule_for_tunnel_packets(overlay, "containers", &[Jump(from_containers_chain)])
    {
        rules.push(rule);
    }

    // Drop a tenant's packets to a fabric host if their source is the tunnel's UDP port. Otherwise
    // conntrack would deliver that host's tunnel packets to the tenant as replies.
    if let Some(port) = overlay.port {
        for family in IpFamily::ALL {
            let from_tenant = match_ifname(Source, UPLINK_IFNAME_PATTERN);
            let from_port = NftExpr::Port(Udp, Source, port);
            let to_host = match_fabric_host_destination(family);
            rules.push(rule!("the transport's port" => from_tenant, from_port, to_host, Drop));
        }
    }
    rules
}

/// Returns an element for each address of each fabric host. Includes this host's own addresses: a
/// NAT in front of it may reflect packets for its public address back to it.
fn build_host_address_elements(hosts: &FabricHosts) -> BTreeSet<SetElement> {
    let mut elements = BTreeSet::new();
    for (_, vtep) in hosts.0.values() {
        for &ip in vtep.addresses.iter().chain([&vtep.address]) {
            let set = NftSet::name_with_family_suffix("addresses", IpFamily::from_ip(ip));
            elements.insert(SetElement::new(set, &[NftValue::Address(ip)], &[]));
        }
    }
    elements
}

/// Returns an element of `senders_set` for each other host that may send tunnel packets to this
/// host.
fn build_allowed_tunnel_sender_elements(
    overlay: &LocalOverlayConfig,
    hosts: &FabricHosts,
    senders_set: &NftSet,
) -> Vec<SetElement> {
    let is_same_family = |ip: IpAddr| IpFamily::from_ip(ip) == IpFamily::from_ip(overlay.local);
    hosts
        .0
        .values()
        .filter(|(node, vtep)| node.number != overlay.number && is_same_family(vtep.address))
        .map(|(_, vtep)| {
            SetElement::new(&senders_set.name, &[NftValue::Address(vtep.address)], &[])
        })
        .collect()
}

/// Builds the chain for a tenant's packets to another fabric host.
///
/// Only the receiving host knows which of its ports are published. So these rules mark the packets
/// with a special TTL, and the receiver's `input` chain drops marked packets.
fn build_tenant_to_peer_host_chain(
    overlay: &LocalOverlayConfig,
    control_plane: &UnderlayFirewallInputs,
) -> NftChain {
    let drop_port = |(protocol, port)| rule!("the fabric's ports" => NftExpr::Port(protocol, Destination, port), Drop);
    let mut rules: Vec<_> = control_plane
        .store_ports
        .into_iter()
        .flatten()
        .chain([control_plane.control_port])
        .map(|port| (Tcp, port))
        .chain(overlay.port.map(|port| (Udp, port)))
        .map(drop_port)
        .collect();

    let mark =
        |family| rule!("from a tenant" => NftExpr::SetHops(family, TENANT_MARKER_TTL), Accept);
    rules.extend(IpFamily::ALL.map(mark));

    // The last two rules are reached only on a kernel that cannot set the TTL. A tenant then cannot
    // open any connection to a fabric host.
    rules.push(rule!("answers" => Established, Accept));
    rules.push(rule!("the kernel cannot mark it" => Drop));
    build_unhooked_chain("services", rules)
}

/// Builds the `input` rules that accept tunnel packets from the hosts in `senders_set`, mark them
/// as verified, and drop all other tunnel packets.
fn build_sender_check_rules(overlay: &LocalOverlayConfig, senders_set: &NftSet) -> Vec<NftRule> {
    let family = IpFamily::from_ip(overlay.local);
    let from_fabric_host =
        NftExpr::In(senders_set.name.clone(), vec![SetKeyField::Address(family, Source)]);
    let accept_verified =
        [from_fabric_host, NftExpr::SetPriority(VERIFIED_SENDER_SKB_PRIORITY), Accept];
    let rules = [
        rule_for_tunnel_packets(overlay, "hosts of the fabric", &accept_verified),
        // This rule exists for its conntrack expression, which makes the kernel reassemble
        // fragments before any rule runs. So no fragment can hide the VNI.
        rule_for_tunnel_packets(overlay, "needs whole packets", &[NftExpr::Invalid, Drop]),
        rule_for_tunnel_packets(overlay, "strangers", &[Drop]),
    ];
    rules.into_iter().flatten().collect()
}

/// Builds the `input` rules that drop new connections from other hosts' tenants, which are
/// recognised by their TTL.
fn build_remote_tenant_input_drop_rules() -> Vec<NftRule> {
    let mut rules = vec![rule!("answers" => Established, Accept)];
    for family in IpFamily::ALL {
        let is_from_tenant = NftExpr::Hops(family, MIN_TENANT_MARKER_TTL, TENANT_MARKER_TTL);
        rules.push(rule!("the host's own services" => is_from_tenant, Drop));
    }
    rules
}

/// The `input` rules that limit the connections from each address to the built-in store, and the
/// sets in which they count.
#[derive(Default)]
struct StoreConnectionLimits {
    rules: Vec<NftRule>,
    sets: Vec<NftSet>,
}

impl StoreConnectionLimits {
    fn new(control_plane: &UnderlayFirewallInputs) -> Self {
        let mut limits = Self::default();
        if let Some([client_port, peer_port]) = control_plane.store_ports {
            limits.add_port(client_port, MAX_CLIENT_CONNECTIONS_PER_IP, "clients");
            limits.add_port(peer_port, MAX_PEER_CONNECTIONS_PER_IP, "members");
        }
        limits
    }

    fn add_port(&mut self, port: u16, limit: u32, set_stem: &str) {
        // Limit both families: a store member that listens on the IPv6 wildcard address accepts
        // IPv4 too.
        for family in IpFamily::ALL {
            let set = NftSet::new_rule_filled_meter_set(
                NftSet::name_with_family_suffix(set_stem, family),
                NftDataType::Address(family),
            );
            let too_many =
                NftExpr::OverConnLimit(set.name.clone(), ConnlimitGrouping::Client(family), limit);
            let to_port = NftExpr::Port(Tcp, Destination, port);
            let is_remote = match_not_ifname(Source, "lo");
            self.rules.push(
                rule!("too many connections to the store" => to_port, is_remote, too_many, Drop),
            );
            self.sets.push(set);
        }
    }
}
