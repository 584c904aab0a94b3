//! The bytes that each encapsulation adds to a packet. `netpipe_plan::mtu` derives the MTUs from them.

use crate::{FabricTransport, TunnelEncapParams, TunnelKind};

/// The size of an IEEE 802.1Q tag.
pub const VLAN_TAG_BYTES: u32 = 4;

const IPV4_HEADER_BYTES: u32 = 20;
const IPV6_HEADER_BYTES: u32 = 40;
const UDP_HEADER_BYTES: u32 = 8;
const VXLAN_OR_GENEVE_HEADER_BYTES: u32 = 8;
const GRE_HEADER_BYTES: u32 = 4;
/// The optional key field of the GRE header (RFC 2890).
const GRE_KEY_BYTES: u32 = 4;
const ETHERNET_HEADER_BYTES: u32 = 14;
/// WireGuard's header and authentication tag, of 16 bytes each.
const WIREGUARD_FRAMING_BYTES: u32 = 32;

impl TunnelKind {
    /// Returns the bytes that the tunnel adds to each packet. This includes any inner Ethernet
    /// header, because a link's MTU does not count that header. `keyed` says whether a GRE header
    /// has a key.
    pub fn overhead(self, over_ipv6: bool, keyed: bool) -> u32 {
        let ip_header = if over_ipv6 { IPV6_HEADER_BYTES } else { IPV4_HEADER_BYTES };
        let tunnel_header = if !self.is_gre() {
            UDP_HEADER_BYTES + VXLAN_OR_GENEVE_HEADER_BYTES
        } else if keyed {
            GRE_HEADER_BYTES + GRE_KEY_BYTES
        } else {
            GRE_HEADER_BYTES
        };
        let inner_header = if self.carries_ethernet() { ETHERNET_HEADER_BYTES } else { 0 };

        ip_header + tunnel_header + inner_header
    }
}

impl TunnelEncapParams {
    /// Returns the bytes that the tunnel adds to each packet, with a VLAN tag if `has_tags`.
    pub fn overhead(&self, has_tags: bool) -> u32 {
        let keyed = self.kind.is_gre() && self.id.is_some();
        let tag = if has_tags { VLAN_TAG_BYTES } else { 0 };
        self.kind.overhead(self.is_over_ipv6(), keyed) + tag
    }
}

impl FabricTransport {
    /// Returns the bytes that the outer GRE or WireGuard tunnel adds to each VXLAN packet.
    pub fn outer_tunnel_overhead(self, over_ipv6: bool) -> u32 {
        match self {
            Self::Vxlan => 0,
            Self::Gre => {
                let has_key_field = true;
                TunnelKind::Gre.overhead(over_ipv6, has_key_field)
            }
            Self::Wireguard if over_ipv6 => {
                IPV6_HEADER_BYTES + UDP_HEADER_BYTES + WIREGUARD_FRAMING_BYTES
            }
            Self::Wireguard => IPV4_HEADER_BYTES + UDP_HEADER_BYTES + WIREGUARD_FRAMING_BYTES,
        }
    }

    /// Returns the total bytes that encapsulation adds to a container's packet. Inside GRE or
    /// WireGuard, VXLAN always runs over IPv4.
    pub fn total_overhead(self, over_ipv6: bool) -> u32 {
        let vxlan_is_over_ipv6 = over_ipv6 && self == Self::Vxlan;
        let has_key_field = false;
        let vxlan_overhead = TunnelKind::Vxlan.overhead(vxlan_is_over_ipv6, has_key_field);
        vxlan_overhead + self.outer_tunnel_overhead(over_ipv6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overheads_give_the_expected_inner_mtus() {
        let inner_mtus =
            |ipv6| FabricTransport::ALL.map(|transport| 1500 - transport.total_overhead(ipv6));
        assert_eq!(inner_mtus(false), [1450, 1422, 1390]);
        assert_eq!(inner_mtus(true), [1430, 1402, 1370]);
    }

    #[test]
    fn overheads_are_those_of_the_standards() {
        for (kind, ipv6, keyed, bytes) in [
            (TunnelKind::Gre, false, false, 24),
            (TunnelKind::Gre, false, true, 28),
            (TunnelKind::Gre, true, true, 48),
            (TunnelKind::Gretap, false, false, 38),
            (TunnelKind::Gretap, true, true, 62),
            (TunnelKind::Ip6gretap, true, false, 58),
            (TunnelKind::Vxlan, false, false, 50),
            (TunnelKind::Vxlan, true, false, 70),
            (TunnelKind::Geneve, true, false, 70),
        ] {
            assert_eq!(kind.overhead(ipv6, keyed), bytes, "{kind} {ipv6} {keyed}");
        }
    }
}
