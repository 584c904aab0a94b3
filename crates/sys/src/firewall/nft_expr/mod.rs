//! The matches and actions of the rules in netpipe's own tables.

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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketSide {
    Source = 0,
    Destination = 1,
}

impl PacketSide {
    /// The offset of its address in the IP header (RFC 791 section 3.1, RFC 8200 section 3).
    pub(super) fn ip_header_offset(self, family: IpFamily) -> u32 {
        match family {
            IpFamily::V4 => 12 + 4 * self as u32,
            IpFamily::V6 => 8 + 16 * self as u32,
        }
    }
}

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub enum L4Protocol {
    Tcp = 6,
    Udp = 17,
}

impl L4Protocol {
    pub fn from_number(protocol: u8) -> Option<Self> {
        [Self::Tcp, Self::Udp]
            .into_iter()
            .find(|transport| *transport as u8 == protocol)
    }
}

/// The part of a packet that a rule looks up in a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetKeyField {
    /// The rule then matches only packets of that family.
    Address(IpFamily, PacketSide),
    Protocol,
    Port(PacketSide),
    Link(PacketSide),
    /// The address of the connection's client (`Source`) or server, behind any translation of the destination and
    /// before any of the source. The rule then matches only connections of that family.
    Peer(IpFamily, PacketSide),
    /// That server's port. nft reads it back only behind [`NftExpr::Protocol`].
    ServerPort,
    /// The sender of its frame. The rule then matches only packets that came by Ethernet.
    SenderMac,
    /// The gateway of its route.
    NextHop(IpFamily),
    /// A constant.
    Number(u32),
    /// A random number below this one.
    Random(u32),
    /// The packet's mark.
    Mark,
}

impl SetKeyField {
    fn family(self) -> Option<IpFamily> {
        match self {
            Self::Address(family, _) => Some(family),
            _ => None,
        }
    }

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

/// How [`NftExpr::TooMany`] divides connections into groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnlimitGrouping {
    /// One group for each source address. The rule then matches only packets of that family.
    Client(IpFamily),
    /// So many groups, which take the packets in turn.
    InTurn(u32),
}

/// A part of a rule. The rule goes on while its matches hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NftExpr {
    /// The link by which the packet came in, or goes out. A `*` at the end stands for any end.
    Link(PacketSide, String),
    NotLink(PacketSide, String),
    /// That link is of this kind, such as `bridge`.
    LinkKind(PacketSide, &'static str),
    Within(PacketSide, IpNetwork),
    /// Matches each address of IPv4's loopback, and some packets of IPv6. The kernel tests this without a call of a
    /// function (`nft_payload_fast_eval`), so it is the cheapest way to keep other packets from a rule.
    MayBeLoopback(PacketSide),
    IsFamily(IpFamily),
    /// Its connection has had an answer, or is related to one that has.
    Established,
    /// Connection tracking can make nothing of it.
    Invalid,
    /// The destination of its connection has been translated.
    Translated,
    /// It is for an address of this host.
    ToLocal,
    /// Its source is an address of this host.
    FromLocal,
    /// No route to its source leads through the link by which it came.
    WrongWay,
    /// An ICMPv6 message of that type.
    Icmp6(u8),
    Port(L4Protocol, PacketSide, u16),
    /// The named set has these fields as a key.
    In(String, Vec<SetKeyField>),
    /// The named set lacks this key, which has no [`SetKeyField::Address`].
    NotIn(String, Vec<SetKeyField>),
    /// Keeps this key in the named [set](super::NftSet::new_with_timeouts) for so many seconds from now, and counts its
    /// packets. It matches unless the set is full.
    Note(String, Vec<SetKeyField>, u32),
    /// The same without counting.
    Renew(String, Vec<SetKeyField>, u32),
    /// Keeps this key in such a set, and matches if it comes more often than so many times a minute, after a burst.
    TooOften {
        set: String,
        key: Vec<SetKeyField>,
        seconds: u32,
        per_minute: u32,
        burst: u32,
    },
    Connection(ConntrackExpr),
    Mark(FwmarkExpr),
    /// Applies the verdict that the named map has for these fields, if any.
    VerdictMap(String, Vec<SetKeyField>),
    /// Matches if the named map has these fields as a key, and gives the packet the value as its mark.
    MarkMap(String, Vec<SetKeyField>),
    /// It is of this IP protocol.
    Protocol(u8),
    NotProtocol(u8),
    /// From this offset behind the IP header on, its bits in the first bytes are those of the second.
    Bits(u32, Vec<u8>, Vec<u8>),
    /// Its Ethernet header has these bytes at this offset. A VLAN tag counts as part of the header.
    Frame(u32, Vec<u8>),
    /// The same for its header of IP or ARP.
    Header(u32, Vec<u8>),
    /// Its IP header has any of these 16 bits set at this offset.
    AnyHeaderBit(u32, u16),
    /// It has an IPv6 fragment header with this next header.
    FragmentOf(u8),
    /// The data of a UDP datagram begin with these bytes.
    Datagram(Vec<u8>),
    /// A socket of this host would take the packet.
    HasSocket,
    /// Its TTL or hop limit is between these, both included.
    Hops(IpFamily, u8, u8),
    /// Its frame was sent to the MAC of the link that has received it, or of that link's bridge.
    ToOwnMac,
    /// Its frame was sent to this MAC.
    ToMac(Mac),
    /// The sender's address in a packet of ARP is in this subnet.
    ArpSender(Ipv4Addr, u8),
    /// The kernel's priority of the packet is not this one.
    NotPriority(u32),
    /// Counts its connection in a group of the named [dynamic set](super::NftSet::new_dynamic), and matches if the
    /// group then has more open connections than this.
    TooMany(String, ConnlimitGrouping, u32),
    /// More packets come than so many in a minute, after a burst of this size.
    TooFast {
        per_minute: u32,
        burst: u32,
    },
    SetHops(IpFamily, u8),
    SetArpSender(Mac),
    SetPriority(u32),
    ClearMark,
    /// Sets these bits of the packet's mark, and keeps the others.
    AddMark(u32),
    /// Lowers the maximum segment size in a TCP header to what the packet's route carries.
    ClampMss,
    /// Has the kernel treat a multicast frame as one that was sent to the link's own MAC.
    TakeAsOwn,
    Count,
    /// Rewrites a port of this packet alone, unknown to connection tracking.
    SetPort(L4Protocol, PacketSide, u16),
    /// Matches a UDP datagram without a checksum (RFC 768), and rewrites its port. [`Self::SetPort`] would
    /// give it a wrong checksum.
    SetPortWithoutChecksum(PacketSide, u16),
    /// Translates the destination of the connection to itself, so that no later chain translates it.
    KeepDestination(IpFamily),
    /// The same for its source.
    KeepSource(IpFamily),
    /// Translates the destination of an IPv4 connection to this address and port.
    Dnat(Ipv4Addr, u16),
    /// Translates the destination of the connection to the address and port that the named map has for
    /// these fields, if any.
    DnatMap(IpFamily, String, Vec<SetKeyField>),
    /// The same with a map that has only addresses, so the port stays.
    DnatAddressMap(IpFamily, String, Vec<SetKeyField>),
    /// Translates the source of the connection to the address that its client has connected to.
    SnatToDestination(IpFamily),
    /// Translates the source of an IPv4 connection to this address.
    Snat(Ipv4Addr),
    /// The same for IPv6.
    Snat6(Ipv6Addr),
    Masquerade,
    /// Has this helper follow the connection.
    Help(ConntrackHelper),
    NoTrack,
    Accept,
    /// Counts the packet, and drops it.
    Drop,
    /// Counts the packet, drops it, and tells the sender that the network is unreachable.
    Reject,
    /// Drops a segment of TCP, and answers it with a reset.
    Reset,
    /// Drops the packet, and tells the sender that it is prohibited.
    Prohibit,
    /// Drops the packet, and tells the sender that the port is unreachable.
    Refuse,
    Jump(&'static str),
    Verdict(NftVerdict),
}

impl NftExpr {
    /// Whether it needs the module `nft_connlimit` or `nft_limit`.
    pub(super) fn is_rate_or_conn_limit(&self) -> bool {
        matches!(
            self,
            Self::TooMany(..) | Self::TooFast { .. } | Self::TooOften { .. }
        )
    }

    /// Whether it needs the module `nft_reject_inet`.
    pub(super) fn is_reject(&self) -> bool {
        matches!(
            self,
            Self::Reject | Self::Reset | Self::Prohibit | Self::Refuse
        )
    }

    /// Whether it changes a header, which recent kernels refuse in a user namespace.
    pub(super) fn is_header_rewrite(&self) -> bool {
        matches!(
            self,
            Self::SetHops(..) | Self::SetArpSender(_) | Self::ClampMss
        )
    }

    /// The helper that it needs.
    pub(super) fn conntrack_helper(&self) -> Option<ConntrackHelper> {
        match self {
            Self::Help(helper) => Some(*helper),
            _ => None,
        }
    }
}
