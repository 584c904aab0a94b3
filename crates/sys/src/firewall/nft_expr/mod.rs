//! The matches and actions of the rules in netpipe's own nftables tables.
//!
//! Other crates describe a rule as a list of `NftExpr`, and `encode` translates each item into the
//! kernel's expressions. This is no general interface to nftables; it has what netpipe's tables
//! use.

mod conntrack;
mod emit;
mod encode;
mod fwmark;

pub use conntrack::ConntrackExpr;
pub(super) use emit::{emit_cmp, emit_ifname_load, emit_named_expr_element, emit_subnet_match};
pub(super) use encode::IPS_DST_NAT;
pub use fwmark::FwmarkExpr;

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::accept_rule::IpFamily;
use super::conntrack_helper::ConntrackHelper;
use super::set::{NftDataType, NftVerdict};
use netpipe_spec::Mac;

/// One match or action of an nftables rule. Evaluation of a rule stops at the first match that
/// fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NftExpr {
    // ---- Matches on links and addresses ----
    /// Matches the name of the input (`Source`) or output link. A trailing `*` matches any suffix.
    Link(PacketSide, String),
    /// Matches if the name of the input (`Source`) or output link differs from this pattern.
    NotLink(PacketSide, String),
    /// Matches the index of the input (`Source`) or output link, which a rename keeps.
    LinkIndex(PacketSide, u32),
    /// Matches the hardware type (`ARPHRD_*`) of the input (`Source`) or output link.
    LinkType(PacketSide, u16),
    /// Matches the kind of the input (`Source`) or output link, such as `bridge`.
    LinkKind(PacketSide, &'static str),
    /// Matches if the source or destination address is in the subnet.
    Within(PacketSide, IpNetwork),
    /// A cheap first test for an IPv4 loopback address: matches if the address's first byte is 127.
    /// It does not check the family, so some IPv6 packets match too. The kernel evaluates this test
    /// inline (`nft_payload_fast_eval`), so it is the cheapest way to make other packets skip a
    /// rule.
    MayBeLoopback(PacketSide),
    IsFamily(IpFamily),

    // ---- Matches on the connection and the routes ----
    /// Matches if the packet's connection has had a reply, or is related to such a connection.
    Established,
    Invalid,
    /// Matches if DNAT has been applied to the packet's connection.
    Translated,
    /// Matches if the destination is an address of this host.
    ToLocal,
    /// Matches if the source is an address of this host.
    FromLocal,
    /// Matches if the reverse path check fails: no route to the packet's source uses the link on
    /// which it arrived.
    FailsReversePath,

    // ---- Matches on the transport protocol ----
    Icmp6(u8),
    /// Matches a TCP or UDP packet with this source or destination port, like `tcp dport 22`.
    Port(L4Protocol, PacketSide, u16),

    // ---- Sets and maps, and the expressions of the submodules ----
    /// Matches if the named set contains the key made of these fields.
    In(String, Vec<SetKeyField>),
    /// Matches if the named set does not contain the key. If the key includes a
    /// [`SetKeyField::Address`], the rule must check the family first.
    NotIn(String, Vec<SetKeyField>),
    /// `(set, key, timeout in seconds)`: adds or refreshes the key in the
    /// [set](super::NftSet::new_with_timeouts), and counts the key's packets. Matches unless the
    /// set is full.
    TrackAndCount(String, Vec<SetKeyField>, u32),
    /// `(set, key, timeout in seconds)`: adds or refreshes the key, without counting packets.
    Track(String, Vec<SetKeyField>, u32),
    /// Rate-limits per key: tracks the key in `set` for `seconds`, and matches if its packets
    /// exceed `per_minute` after an initial `burst`.
    OverKeyRateLimit {
        set: String,
        key: Vec<SetKeyField>,
        seconds: u32,
        per_minute: u32,
        burst: u32,
    },
    Connection(ConntrackExpr),
    /// A match or action for routing replies back the way that their connection came.
    Mark(FwmarkExpr),
    /// Applies the verdict that the named map has for these fields, if any.
    VerdictMap(String, Vec<SetKeyField>),
    /// Matches if the named map contains the key, and sets the packet's fwmark to the mapped value.
    MarkMap(String, Vec<SetKeyField>),

    // ---- Matches on header fields and raw bytes ----
    Protocol(u8),
    NotProtocol(u8),
    /// `(offset, mask, expected value)`: matches masked bytes of the transport header.
    Bits(u32, Vec<u8>, Vec<u8>),
    /// Matches these bytes at this offset of the Ethernet header, which includes any VLAN tag.
    Frame(u32, Vec<u8>),
    /// Matches these bytes at this offset of the IP or ARP header.
    Header(u32, Vec<u8>),
    /// Matches if any bit of the 16-bit mask is set at this offset of the IP header.
    AnyHeaderBit(u32, u16),
    /// Matches packets that have an IPv6 fragment header with this next header value.
    FragmentOf(u8),
    /// Matches a UDP datagram whose payload starts with these bytes.
    Datagram(Vec<u8>),
    /// Matches if a socket on this host would receive the packet.
    HasSocket,
    /// `(family, minimum, maximum)`: matches if the TTL or hop limit is within this inclusive
    /// range.
    Hops(IpFamily, u8, u8),
    /// Matches if the frame is addressed to the MAC of the receiving link, or of that link's
    /// bridge.
    ToOwnMac,
    ToMac(Mac),
    /// `(address, prefix length)`: matches an ARP packet whose sender address is in this subnet.
    ArpSender(Ipv4Addr, u8),
    /// Matches if the packet's priority (`skb->priority`) differs from this value.
    NotPriority(u32),

    // ---- Limits ----
    /// `(set, grouping, limit)`: counts the packet's connection in a group of the [dynamic
    /// set](super::NftSet::new_rule_filled_meter_set). Matches if the group then has more open connections than
    /// the limit.
    OverConnLimit(String, ConnlimitGrouping, u32),
    /// Matches if packets exceed the rate `per_minute`, after an initial `burst`.
    OverRateLimit {
        per_minute: u32,
        burst: u32,
    },

    // ---- Actions on the packet ----
    SetHops(IpFamily, u8),
    /// Overwrites the sender's MAC inside an ARP packet.
    SetArpSender(Mac),
    /// Sets the packet's priority (`skb->priority`), which `NotPriority` can test later.
    SetPriority(u32),
    ClearMark,
    /// Sets these bits in the packet's fwmark, and keeps its other bits.
    AddMark(u32),
    /// Lowers the TCP maximum segment size to fit the MTU of the packet's route.
    ClampMss,
    /// Makes the kernel treat a multicast frame as if it were addressed to the link's own MAC.
    SetPacketTypeHost,
    Count,
    /// Rewrites a port statelessly: in this packet only, without connection tracking.
    SetPort(L4Protocol, PacketSide, u16),
    /// Matches a UDP datagram that has no checksum (RFC 768), and rewrites its port.
    /// [`Self::SetPort`] would give such a datagram a wrong checksum.
    SetPortWithoutChecksum(PacketSide, u16),
    /// Overwrites the length in a UDP header. The rule must match the protocol first.
    SetUdpLength(u16),
    /// Overwrites the length in a UDP header with IPv6's payload length. The rule must match the
    /// family and the protocol first.
    CopyIpv6LengthToUdp,

    // ---- NAT and connection tracking ----
    /// Translates the connection's destination address to itself. This no-op DNAT prevents any
    /// later chain from translating the destination.
    KeepDestination(IpFamily),
    /// Translates the connection's source address to itself. This no-op SNAT prevents any later
    /// chain from translating the source.
    KeepSource(IpFamily),
    Dnat(Ipv4Addr, u16),
    /// Translates the connection's destination to the address and port that the named map has for
    /// the key, if any.
    DnatMap(IpFamily, String, Vec<SetKeyField>),
    /// Translates the connection's destination to the address that the named map has for the key,
    /// if any. The port is unchanged.
    DnatAddressMap(IpFamily, String, Vec<SetKeyField>),
    /// Translates the source of the connection to the address that its client has connected to.
    SnatToDestination(IpFamily),
    Snat(Ipv4Addr),
    Snat6(Ipv6Addr),
    /// Translates the source of the connection to an address of the output link.
    Masquerade,
    SetHelper(ConntrackHelper),
    NoTrack,

    // ---- Verdicts ----
    Accept,
    /// Counts the packet, and drops it.
    Drop,
    /// Counts the packet, and rejects it with ICMP "network unreachable".
    Reject,
    /// Rejects a TCP segment with a reset.
    Reset,
    /// Rejects the packet with ICMP "administratively prohibited".
    Prohibit,
    /// Rejects the packet with ICMP "port unreachable".
    Refuse,
    /// Runs the named chain, and continues after this rule if that chain reaches no verdict.
    Jump(&'static str),
    /// Applies a verdict in the form in which a verdict map stores it.
    Verdict(NftVerdict),
}

impl NftExpr {
    /// Returns whether this expression needs the kernel module `nft_connlimit` or `nft_limit`.
    pub(super) fn is_rate_or_conn_limit(&self) -> bool {
        matches!(
            self,
            Self::OverConnLimit(..) | Self::OverRateLimit { .. } | Self::OverKeyRateLimit { .. }
        )
    }

    /// Returns whether this expression needs the kernel module `nft_reject_inet`.
    pub(super) fn is_reject(&self) -> bool {
        matches!(self, Self::Reject | Self::Reset | Self::Prohibit | Self::Refuse)
    }

    /// Returns whether this expression is an optional header rewrite, which may be left out because
    /// recent kernels refuse rewrites in a user namespace. Port rewrites do not count.
    pub(super) fn is_optional_header_rewrite(&self) -> bool {
        matches!(
            self,
            Self::SetHops(..)
                | Self::SetArpSender(_)
                | Self::ClampMss
                | Self::SetUdpLength(_)
                | Self::CopyIpv6LengthToUdp
        )
    }

    pub(super) fn conntrack_helper(&self) -> Option<ConntrackHelper> {
        match self {
            Self::SetHelper(helper) => Some(*helper),
            _ => None,
        }
    }
}

/// One end of a packet. For an address or port, it is the source or the destination. For a link,
/// `Source` is the input link and `Destination` the output link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketSide {
    Source = 0,
    Destination = 1,
}

impl PacketSide {
    /// Returns the offset of the source or destination address in the IP header (RFC 791 section
    /// 3.1, RFC 8200 section 3).
    pub(super) fn address_offset_in_ip_header(self, family: IpFamily) -> u32 {
        match (family, self) {
            (IpFamily::V4, Self::Source) => 12,
            (IpFamily::V4, Self::Destination) => 16,
            (IpFamily::V6, Self::Source) => 8,
            (IpFamily::V6, Self::Destination) => 24,
        }
    }

    fn port_offset(self) -> u32 {
        match self {
            Self::Source => 0,
            Self::Destination => 2,
        }
    }
}

/// A transport protocol that has ports. The discriminant is its IP protocol number.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub enum L4Protocol {
    Tcp = 6,
    Udp = 17,
}

impl L4Protocol {
    pub fn from_number(protocol: u8) -> Option<Self> {
        [Self::Tcp, Self::Udp].into_iter().find(|transport| *transport as u8 == protocol)
    }
}

/// A packet field that a rule uses as part of a key when it looks up a set.
///
/// A key is a list of such fields, joined in order. For example, nft's `meta l4proto . th dport` is
/// `Protocol` followed by `Port(Destination)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetKeyField {
    /// The source or destination address. In `In`, `VerdictMap` and `MarkMap`, it also restricts
    /// the rule to packets of this family. The other expressions do not derive that check from the
    /// key.
    Address(IpFamily, PacketSide),
    Protocol,
    Port(PacketSide),
    /// The name of the input (`Source`) or output link.
    Link(PacketSide),
    /// The real address of the connection's client (`Source`) or server: after any DNAT, and before
    /// any SNAT. Restricts the rule to connections of this family.
    Peer(IpFamily, PacketSide),
    /// The real port of the connection's server, after any DNAT. The `nft` tool can read such a
    /// rule back only if [`NftExpr::Protocol`] comes first.
    ServerPort,
    /// The frame's source MAC. Restricts the rule to packets that arrived over Ethernet.
    SenderMac,
    /// The gateway of the packet's route.
    NextHop(IpFamily),
    /// A constant number, which is part of the key for every packet.
    Number(u32),
    /// A random number that is less than the given bound.
    Random(u32),
    Mark,
}

impl SetKeyField {
    /// Returns the family that a rule must check before it reads this field from the IP header.
    /// `Peer` and `NextHop` are not read from there, so they need no such check.
    fn family(self) -> Option<IpFamily> {
        match self {
            Self::Address(family, _) => Some(family),
            _ => None,
        }
    }

    /// Returns the type with which a set must declare this part of its key.
    pub fn key_type(self) -> NftDataType {
        match self {
            Self::SenderMac => NftDataType::Mac,
            Self::Address(family, _) | Self::Peer(family, _) | Self::NextHop(family) => {
                NftDataType::Address(family)
            }
            Self::Number(_) | Self::Mark => NftDataType::Number,
            Self::Random(_) => NftDataType::Random,
            Self::Protocol => NftDataType::Protocol,
            Self::Port(_) | Self::ServerPort => NftDataType::Port,
            Self::Link(_) => NftDataType::Link,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnlimitGrouping {
    /// Connections are counted separately for each source address. Restricts the rule to packets of
    /// this family.
    Client(IpFamily),
    /// Connections are spread round-robin over this many groups, and counted separately in each.
    RoundRobin(u32),
}
