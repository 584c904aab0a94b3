//! Makes a router's packets useless to a host that has lost its table, as after `nft flush ruleset`.
//!
//! The router *seals* what it sends through its uplink, and only `netpipe-nat` unseals it. So no
//! list of the host's addresses or ports is needed, and nothing passes while that table is missing.

use crate::nft::{match_ifname, match_ipv6, rule};
use netpipe_plan::router::NetnsConfigObject;
use netpipe_plan::router::names::{self, ROUTER_UPLINK_IFNAME, UPLINK_IFNAME_PATTERN};
use netpipe_spec::{IfName, Mac};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{IpFamily, L4Protocol, NftExpr, NftRule};

/// The multicast MAC to which a router sends. Linux forwards no packet of such a frame, and gives
/// none to TCP or SCTP. A tenant with an exit has another MAC, which only the exit's table unseals.
const SEAL_MAC: Mac = Mac([0x03, 0x6e, 0x70, 0xff, 0xff, 0xfe]);

/// A length that is shorter than UDP's header, so that Linux discards the datagram.
const SEALED_UDP_LENGTH: u16 = 1;

/// The offset of the length in a UDP header (RFC 768).
const UDP_LENGTH_OFFSET: u32 = 4;

/// Returns the router's neighbour entry for the host.
pub(crate) fn build_router_neighbour_entry_for_host(
    uplink: &IfName,
    tenant_number: u16,
    family: IpFamily,
) -> NetnsConfigObject {
    let [host, _] = names::uplink_address_pair(tenant_number, family);
    NetnsConfigObject::Neighbour(uplink.clone(), host.ip(), SEAL_MAC)
}

/// Returns the sysctl with which the host also discards the other IPv4 protocols of sealed frames.
pub(crate) fn build_drop_l2_multicast_unicast_sysctl(uplink: &IfName) -> NetnsConfigObject {
    NetnsConfigObject::new_link_sysctl("ipv4/conf", uplink, "drop_unicast_in_l2_multicast", "1")
}

/// Builds the router's rule that seals IPv6 datagrams until their flow has had an answer.
///
/// IPv6 has the same sysctl as IPv4, but applies it before any rule could unseal the frame
/// (`ip6_rcv_core` in net/ipv6/ip6_input.c).
pub(crate) fn build_ipv6_udp_length_mangling_rule() -> NftRule {
    let to_uplink = match_ifname(Destination, ROUTER_UPLINK_IFNAME);
    let seal = NftExpr::SetUdpLength(SEALED_UDP_LENGTH);
    rule!("only the host's table reads this" => to_uplink, match_ipv6(), match_udp(), seal)
}

/// Builds the host's rules that unseal packets. They must run before connection tracking.
pub(crate) fn build_rules_restoring_mangled_packets(has_ipv6: bool) -> Vec<NftRule> {
    let comment = "tenants reach nothing without this table";
    let mut rules = vec![rule!(comment => NftExpr::ToMac(SEAL_MAC), NftExpr::SetPacketTypeHost)];
    if has_ipv6 {
        let length = SEALED_UDP_LENGTH.to_be_bytes().into();
        let is_sealed = NftExpr::Bits(UDP_LENGTH_OFFSET, vec![0xff; 2], length);
        let from_uplink = match_ifname(Source, UPLINK_IFNAME_PATTERN);
        let unseal = NftExpr::CopyIpv6LengthToUdp;
        rules.push(rule!(comment => match_udp(), is_sealed, from_uplink, match_ipv6(), unseal));
    }
    rules
}

fn match_udp() -> NftExpr {
    NftExpr::Protocol(L4Protocol::Udp as u8)
}
