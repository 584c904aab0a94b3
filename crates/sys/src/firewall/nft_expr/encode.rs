//! Encodes each `NftExpr` as nf_tables expressions.
//!
//! A table of the `inet` family sees both IPv4 and IPv6 packets, whose headers differ. That is why
//! many arms test the packet's family before they read an address.
//!
//! The last word of most helpers tells what kind of step they write:
//!
//! - `_load` puts a value into a register, for a later step to use.
//! - `_match` loads a value and compares it. If the comparison fails, the rule ends.
//! - `_rewrite` overwrites bytes of the packet.
//!
//! Source: linux/netfilter/nf_tables.h.

use std::net::Ipv4Addr;

use super::emit::{
    ARP_SENDER_MAC_OFFSET, FIRST_REGISTER, NatScope, emit_address_load, emit_arp_sender_match,
    emit_bitwise_and, emit_bitwise_or, emit_cmp, emit_connlimit, emit_ct_bits_match,
    emit_dynset_update, emit_fib_match, emit_fragment_nexthdr_match, emit_icmp_reject,
    emit_ifname_match, emit_immediate, emit_immediate_to_register, emit_inverted_set_lookup,
    emit_meta_byte_match, emit_meta_load, emit_meta_set_from_register, emit_meta_set_to_constant,
    emit_mss_clamp, emit_named_expr_element, emit_nat, emit_network_header_rewrite,
    emit_over_rate_limit_match, emit_packet_has_local_socket_match, emit_payload_load,
    emit_payload_match, emit_port_rewrite, emit_port_rewrite_if_udp_checksum_zero,
    emit_set_key_load, emit_set_lookup, emit_subnet_match, emit_transport_header_load,
    emit_transport_header_match, emit_ttl_range_match, emit_ttl_rewrite, emit_udp_length_rewrite,
    emit_verdict, ifname_pattern_to_bytes, put_rate_limit_attributes,
};
use super::{NftExpr, PacketSide, SetKeyField, conntrack};
use crate::firewall::accept_rule::IpFamily;
use crate::firewall::set::NftVerdict;
use crate::firewall::uapi::*;
use crate::netlink::attribute::AttributeWriter;

/// The maximum number of bytes that one nf_tables comparison can handle.
const MAX_CMP_BYTES: usize = 16;

/// The conntrack state bit for invalid packets. This and the following bits are from
/// linux/netfilter/nf_conntrack_common.h.
const CT_STATE_INVALID: u32 = 1;
pub(super) const CT_STATE_ESTABLISHED: u32 = 1 << 1;
pub(super) const CT_STATE_RELATED: u32 = 1 << 2;
/// The conntrack status bit for a connection whose destination has been translated (DNAT).
pub(in crate::firewall) const IPS_DST_NAT: u32 = 1 << 5;

const UDP_HEADER_BYTES: u32 = 8;
const ICMP_TYPE_OFFSET: u32 = 0;
const DESTINATION_MAC_OFFSET: u32 = 0;

impl NftExpr {
    /// Appends the kernel expressions for this match or action to a rule's list of expressions.
    #[expect(clippy::too_many_lines, reason = "one arm for each term")]
    pub(in crate::firewall) fn encode(&self, attrs: &mut AttributeWriter) {
        match *self {
            // ---- Matches on links and addresses ----
            Self::Link(side, ref name) => emit_ifname_match(attrs, side, NFT_CMP_EQ, name),
            Self::NotLink(side, ref name) => emit_ifname_match(attrs, side, NFT_CMP_NEQ, name),
            Self::LinkIndex(side, index) => {
                let key = match side {
                    PacketSide::Source => NFT_META_IIF,
                    PacketSide::Destination => NFT_META_OIF,
                };
                emit_meta_load(attrs, key, FIRST_REGISTER);
                emit_cmp(attrs, NFT_CMP_EQ, &index.to_ne_bytes());
            }
            Self::LinkType(side, hardware_type) => {
                let key = match side {
                    PacketSide::Source => NFT_META_IIFTYPE,
                    PacketSide::Destination => NFT_META_OIFTYPE,
                };
                emit_meta_load(attrs, key, FIRST_REGISTER);
                emit_cmp(attrs, NFT_CMP_EQ, &hardware_type.to_ne_bytes());
            }
            Self::LinkKind(side, kind) => {
                let key = match side {
                    PacketSide::Source => NFT_META_IIFKIND,
                    PacketSide::Destination => NFT_META_OIFKIND,
                };
                emit_meta_load(attrs, key, FIRST_REGISTER);
                // The kind, such as `bridge`, is padded with zeros like a link's name.
                emit_cmp(attrs, NFT_CMP_EQ, &ifname_pattern_to_bytes(kind));
            }
            Self::Within(side, subnet) => {
                Self::IsFamily(IpFamily::from_ip(subnet.ip())).encode(attrs);
                emit_subnet_match(attrs, side, subnet);
            }
            Self::MayBeLoopback(side) => {
                let first_byte = &Ipv4Addr::LOCALHOST.octets()[..1];
                let offset = side.address_offset_in_ip_header(IpFamily::V4);
                emit_payload_match(attrs, NFT_PAYLOAD_NETWORK_HEADER, offset, first_byte);
            }
            Self::IsFamily(family) => {
                emit_meta_byte_match(attrs, NFT_META_NFPROTO, family.nfproto());
            }

            // ---- Matches on the connection and the routes ----
            Self::Established => {
                emit_ct_bits_match(attrs, NFT_CT_STATE, CT_STATE_ESTABLISHED | CT_STATE_RELATED);
            }
            Self::Invalid => emit_ct_bits_match(attrs, NFT_CT_STATE, CT_STATE_INVALID),
            Self::Translated => emit_ct_bits_match(attrs, NFT_CT_STATUS, IPS_DST_NAT),
            Self::ToLocal => {
                let local = libc::RTN_LOCAL.into();
                emit_fib_match(attrs, NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR, local);
            }
            Self::FromLocal => {
                let local = libc::RTN_LOCAL.into();
                emit_fib_match(attrs, NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_SADDR, local);
            }
            Self::FailsReversePath => {
                // Look for a route to the source address (`SADDR`) through the input link (`IIF`).
                // With `PRESENT`, the result just says whether there is one.
                let flags = NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF | NFTA_FIB_F_PRESENT;
                let no_route = 0;
                emit_fib_match(attrs, NFT_FIB_RESULT_OIF, flags, no_route);
            }

            // ---- Matches on the transport protocol ----
            Self::Icmp6(icmp_type) => {
                emit_meta_byte_match(attrs, NFT_META_NFPROTO, IpFamily::V6.nfproto());
                emit_meta_byte_match(attrs, NFT_META_L4PROTO, libc::IPPROTO_ICMPV6 as u8);
                emit_transport_header_match(attrs, ICMP_TYPE_OFFSET, &[icmp_type]);
            }
            Self::Port(transport, side, port) => {
                emit_meta_byte_match(attrs, NFT_META_L4PROTO, transport as u8);
                emit_transport_header_match(attrs, side.port_offset(), &port.to_be_bytes());
            }

            // ---- Sets and maps ----
            Self::In(ref set, ref key) => {
                emit_family_match_for_key(attrs, key);
                emit_set_lookup(attrs, set, key, None);
            }
            Self::VerdictMap(ref map, ref key) => {
                emit_family_match_for_key(attrs, key);
                // The map's value goes into the verdict register, and so takes effect at once.
                emit_set_lookup(attrs, map, key, Some(NFT_REG_VERDICT));
            }
            Self::MarkMap(ref map, ref key) => {
                emit_family_match_for_key(attrs, key);
                // The map's value goes into the first register, and from there into the fwmark.
                emit_set_lookup(attrs, map, key, Some(NFT_REG32_00));
                emit_meta_set_from_register(attrs, NFT_META_MARK);
            }
            Self::NotIn(ref set, ref key) => {
                emit_set_key_load(attrs, key);
                emit_inverted_set_lookup(attrs, set);
            }
            Self::TrackAndCount(ref set, ref key, seconds) => {
                emit_set_key_load(attrs, key);
                emit_dynset_update(attrs, set, seconds, put_element_counter);
            }
            Self::Track(ref set, ref key, seconds) => {
                emit_set_key_load(attrs, key);
                // The empty closure attaches no counter or limit to the set's element.
                emit_dynset_update(attrs, set, seconds, |_| {});
            }
            Self::OverKeyRateLimit { ref set, ref key, seconds, per_minute, burst } => {
                emit_set_key_load(attrs, key);
                emit_dynset_update(attrs, set, seconds, |data| {
                    put_element_rate_limit(data, per_minute, burst);
                });
            }

            // ---- Other matches, and limits ----
            Self::Connection(connection) => connection.encode(attrs),
            Self::NotProtocol(number) => {
                emit_meta_load(attrs, NFT_META_L4PROTO, FIRST_REGISTER);
                emit_cmp(attrs, NFT_CMP_NEQ, &[number]);
            }
            Self::Protocol(number) => emit_meta_byte_match(attrs, NFT_META_L4PROTO, number),
            Self::Bits(offset, ref mask, ref value) => {
                emit_transport_header_load(attrs, offset, mask.len() as u32, FIRST_REGISTER);
                emit_bitwise_and(attrs, mask);
                emit_cmp(attrs, NFT_CMP_EQ, value);
            }
            Self::Frame(offset, ref bytes) => {
                emit_payload_match(attrs, NFT_PAYLOAD_LL_HEADER, offset, bytes);
            }
            Self::Header(offset, ref bytes) => {
                emit_payload_match(attrs, NFT_PAYLOAD_NETWORK_HEADER, offset, bytes);
            }
            Self::FragmentOf(next_header) => emit_fragment_nexthdr_match(attrs, next_header),
            Self::AnyHeaderBit(offset, mask) => {
                emit_ip_header_any_bit_set_match(attrs, offset, mask);
            }
            Self::Datagram(ref bytes) => emit_udp_payload_match(attrs, bytes),
            Self::Mark(mark) => mark.encode(attrs),
            Self::HasSocket => emit_packet_has_local_socket_match(attrs),
            Self::Hops(family, min, max) => emit_ttl_range_match(attrs, family, min, max),
            Self::ToOwnMac => emit_meta_byte_match(attrs, NFT_META_PKTTYPE, libc::PACKET_HOST),
            Self::ToMac(mac) => {
                emit_payload_match(attrs, NFT_PAYLOAD_LL_HEADER, DESTINATION_MAC_OFFSET, &mac.0);
            }
            Self::ArpSender(ip, prefix) => emit_arp_sender_match(attrs, ip, prefix),
            Self::NotPriority(priority) => {
                emit_meta_load(attrs, NFT_META_PRIORITY, FIRST_REGISTER);
                // The priority is a number of the kernel's, not a header field, so it is in host
                // byte order.
                emit_cmp(attrs, NFT_CMP_NEQ, &priority.to_ne_bytes());
            }
            Self::OverConnLimit(ref set, group, max) => emit_connlimit(attrs, set, group, max),
            Self::OverRateLimit { per_minute, burst } => {
                emit_over_rate_limit_match(attrs, per_minute, burst);
            }

            // ---- Actions on the packet ----
            Self::SetHops(family, hops) => emit_ttl_rewrite(attrs, family, hops),
            Self::SetArpSender(mac) => {
                let no_checksum = None;
                emit_network_header_rewrite(attrs, ARP_SENDER_MAC_OFFSET, &mac.0, no_checksum);
            }
            Self::SetPriority(value) => {
                emit_meta_set_to_constant(attrs, NFT_META_PRIORITY, &value.to_ne_bytes());
            }
            Self::ClearMark => emit_meta_set_to_constant(attrs, NFT_META_MARK, &[0; 4]),
            Self::AddMark(bits) => {
                emit_meta_load(attrs, NFT_META_MARK, FIRST_REGISTER);
                emit_bitwise_or(attrs, bits);
                emit_meta_set_from_register(attrs, NFT_META_MARK);
            }
            Self::ClampMss => emit_mss_clamp(attrs),
            Self::SetPacketTypeHost => {
                emit_meta_set_to_constant(attrs, NFT_META_PKTTYPE, &[libc::PACKET_HOST]);
            }
            Self::Count => emit_named_expr_element(attrs, "counter", |_| {}),
            Self::SetPort(transport, side, port) => emit_port_rewrite(attrs, transport, side, port),
            Self::SetPortWithoutChecksum(side, port) => {
                emit_port_rewrite_if_udp_checksum_zero(attrs, side, port);
            }
            Self::SetUdpLength(length) => emit_udp_length_rewrite(attrs, Some(length)),
            Self::CopyIpv6LengthToUdp => emit_udp_length_rewrite(attrs, None),

            // ---- NAT and connection tracking ----
            Self::KeepDestination(family) => {
                // Translate the address to itself, so that no later chain can translate it.
                emit_address_load(attrs, family, PacketSide::Destination, FIRST_REGISTER);
                emit_nat(attrs, NFT_NAT_DNAT, family, NatScope::Address);
            }
            Self::KeepSource(family) => {
                emit_address_load(attrs, family, PacketSide::Source, FIRST_REGISTER);
                emit_nat(attrs, NFT_NAT_SNAT, family, NatScope::Address);
            }
            Self::Dnat(ip, port) => {
                // `emit_nat` expects the address in the first register, and the port in the next.
                emit_immediate(attrs, &ip.octets());
                emit_immediate_to_register(attrs, FIRST_REGISTER + 1, &port.to_be_bytes());
                emit_nat(attrs, NFT_NAT_DNAT, IpFamily::V4, NatScope::AddressAndPort);
            }
            Self::DnatMap(family, ref map, ref key) => {
                emit_dnat_by_map(attrs, family, map, key, NatScope::AddressAndPort);
            }
            Self::DnatAddressMap(family, ref map, ref key) => {
                emit_dnat_by_map(attrs, family, map, key, NatScope::Address);
            }
            Self::SnatToDestination(family) => {
                conntrack::emit_original_daddr_load(attrs, family);
                emit_nat(attrs, NFT_NAT_SNAT, family, NatScope::Address);
            }
            Self::Snat(ip) => {
                Self::IsFamily(IpFamily::V4).encode(attrs);
                emit_immediate(attrs, &ip.octets());
                emit_nat(attrs, NFT_NAT_SNAT, IpFamily::V4, NatScope::Address);
            }
            Self::Snat6(ip) => {
                Self::IsFamily(IpFamily::V6).encode(attrs);
                emit_immediate(attrs, &ip.octets());
                emit_nat(attrs, NFT_NAT_SNAT, IpFamily::V6, NatScope::Address);
            }
            Self::SetHelper(helper) => helper.encode_ct_helper_set_expression(attrs),
            Self::Masquerade => emit_named_expr_element(attrs, "masq", |_| {}),
            Self::NoTrack => emit_named_expr_element(attrs, "notrack", |_| {}),

            // ---- Verdicts ----
            Self::Accept => emit_verdict(attrs, &NftVerdict::Accept),
            Self::Drop => {
                emit_named_expr_element(attrs, "counter", |_| {});
                emit_verdict(attrs, &NftVerdict::Drop);
            }
            Self::Reject => {
                emit_named_expr_element(attrs, "counter", |_| {});
                emit_icmp_reject(attrs, NFT_REJECT_ICMPX_NO_ROUTE);
            }
            Self::Reset => emit_named_expr_element(attrs, "reject", |data| {
                data.put_be32(NFTA_REJECT_TYPE, NFT_REJECT_TCP_RST);
            }),
            Self::Prohibit => emit_icmp_reject(attrs, NFT_REJECT_ICMPX_ADMIN_PROHIBITED),
            Self::Refuse => emit_icmp_reject(attrs, NFT_REJECT_ICMPX_PORT_UNREACH),
            Self::Verdict(ref verdict) => emit_verdict(attrs, verdict),
            Self::Jump(chain) => emit_verdict(attrs, &NftVerdict::Jump(chain.into())),
        }
    }
}

/// Restricts the rule to the family of the key's first `SetKeyField::Address`, if the key has one.
fn emit_family_match_for_key(attrs: &mut AttributeWriter, key: &[SetKeyField]) {
    if let Some(family) = key.iter().find_map(|field| field.family()) {
        NftExpr::IsFamily(family).encode(attrs);
    }
}

/// Gives each element of a dynamic set a counter.
fn put_element_counter(dynset: &mut AttributeWriter) {
    dynset.put_nested(NFTA_DYNSET_EXPR, |counter| {
        counter.put_str(NFTA_EXPR_NAME, "counter");
    });
}

/// Gives each element of a dynamic set a rate limit of its own.
fn put_element_rate_limit(dynset: &mut AttributeWriter, per_minute: u32, burst: u32) {
    dynset.put_nested(NFTA_DYNSET_EXPR, |expression| {
        expression.put_str(NFTA_EXPR_NAME, "limit");
        expression.put_nested(NFTA_EXPR_DATA, |limit| {
            put_rate_limit_attributes(limit, per_minute, burst);
        });
    });
}

/// Matches if any bit of `mask` is set at `offset` of the IP header.
fn emit_ip_header_any_bit_set_match(attrs: &mut AttributeWriter, offset: u32, mask: u16) {
    let mask = mask.to_be_bytes();
    emit_payload_load(attrs, NFT_PAYLOAD_NETWORK_HEADER, offset, mask.len() as u32);
    emit_bitwise_and(attrs, &mask);
    emit_cmp(attrs, NFT_CMP_NEQ, &0_u16.to_be_bytes());
}

/// Matches the start of a UDP payload, in pieces that each fit into one comparison.
fn emit_udp_payload_match(attrs: &mut AttributeWriter, bytes: &[u8]) {
    let mut offset = UDP_HEADER_BYTES;
    for piece in bytes.chunks(MAX_CMP_BYTES) {
        emit_transport_header_match(attrs, offset, piece);
        offset += piece.len() as u32;
    }
}

/// Translates the destination to the value that `map` has for `key`.
fn emit_dnat_by_map(
    attrs: &mut AttributeWriter,
    family: IpFamily,
    map: &str,
    key: &[SetKeyField],
    scope: NatScope,
) {
    NftExpr::IsFamily(family).encode(attrs);
    // The lookup leaves the new destination in the first registers, where `emit_nat` reads it.
    emit_set_lookup(attrs, map, key, Some(NFT_REG32_00));
    emit_nat(attrs, NFT_NAT_DNAT, family, scope);
}
