//! Builds the nftables rules behind `--port-security`, which filter frames as they enter a
//! container's port on the host.
//!
//! The chain `sources` drops a frame unless it comes from the container's own MAC and one of its
//! addresses, apart from what a host must send before it has an address. `from-ipv4` and
//! `from-ipv6` then drop the messages that only a router or server may send.
//!
//! A rule is a list of matches that ends in a verdict. The matches compare raw bytes:
//! - `Frame(offset, bytes)`: in the Ethernet header.
//! - `Header(offset, bytes)`: in the IPv4, IPv6 or ARP header. `AnyHeaderBit(offset, mask)` tests
//!   whether any bit of the mask is set there.
//! - `Bits(offset, mask, bytes)`: in the transport header, after applying the mask.
//!
//! The header offsets come from RFC 791 (IPv4), RFC 8200 (IPv6), RFC 826 (ARP) and RFC 4861
//! (neighbour discovery).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::{NetnsSide, Step};
use netpipe_base::{Error, Result};
use netpipe_lookup::ovs::OvsBridge;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, Mac};
use netpipe_sys::firewall::NftExpr::{Accept, AnyHeaderBit, Bits, Drop, Frame, Header, Jump, Port};
use netpipe_sys::firewall::{L4Protocol::Udp, NfHook, NftChain, NftExpr, PacketSide};

const IPPROTO_HOPOPTS: u8 = 0;
const IPPROTO_ICMP: u8 = 1;
const IPPROTO_IGMP: u8 = 2;
const IPPROTO_TCP: u8 = 6;
const IPPROTO_ROUTING: u8 = 43;
const IPPROTO_FRAGMENT: u8 = 44;
const IPPROTO_AH: u8 = 51;
const IPPROTO_ICMPV6: u8 = 58;
const IPPROTO_DSTOPTS: u8 = 60;

/// The headers that a host skips on its way to the transport header.
pub(crate) const IPV6_EXTENSION_HEADERS: [u8; 4] =
    [IPPROTO_HOPOPTS, IPPROTO_ROUTING, IPPROTO_FRAGMENT, IPPROTO_DSTOPTS];

const ETHERTYPE_IPV4: u16 = 0x0800;
const ETHERTYPE_ARP: u16 = 0x0806;
const ETHERTYPE_IPV6: u16 = 0x86dd;

// Byte offsets of header fields.
const ETHERNET_SOURCE: u32 = 6;
const ARP_PROTOCOL_TYPE: u32 = 2;
const ARP_SENDER: u32 = 8;
const IPV4_FRAGMENT_OFFSET: u32 = 6;
const IPV4_PROTOCOL: u32 = 9;
const IPV4_SOURCE: u32 = 12;
const IPV6_PAYLOAD_LENGTH: u32 = 4;
const IPV6_NEXT_HEADER: u32 = 6;
const IPV6_SOURCE: u32 = 8;
/// The offset field of a fragment header that directly follows the IPv6 header.
const IPV6_FRAGMENT_OFFSET: u32 = 42;
const NEIGHBOUR_ADVERT_TARGET: u32 = 8;

// The bits of a fragment's offset within the 16-bit field that it shares with flags.
const IPV4_FRAGMENT_OFFSET_MASK: u16 = 0x1fff;
const IPV6_FRAGMENT_OFFSET_MASK: u16 = 0xfff8;

// Message types of IGMP (RFC 3376, RFC 4286), ICMP (RFC 792, RFC 1256) and ICMPv6 (RFC 2710,
// RFC 3810, RFC 4286, RFC 4861).
const IGMP_QUERY: u8 = 0x11;
const IGMP_MULTICAST_ROUTER_ADVERT: u8 = 0x30;
const ICMP_REDIRECT: u8 = 5;
const ICMP_ROUTER_ADVERT: u8 = 9;
const MLD_QUERY: u8 = 130;
const MLD_REPORT: u8 = 131;
const ND_ROUTER_SOLICIT: u8 = 133;
const ND_ROUTER_ADVERT: u8 = 134;
const ND_NEIGHBOUR_SOLICIT: u8 = 135;
const ND_NEIGHBOUR_ADVERT: u8 = 136;
const ND_REDIRECT: u8 = 137;
const MLD2_REPORT: u8 = 143;
const ICMPV6_MULTICAST_ROUTER_ADVERT: u8 = 151;

const DHCP_SERVER_PORT: u16 = 67;
const DHCP_CLIENT_PORT: u16 = 68;
const DHCPV6_CLIENT_PORT: u16 = 546;
const DHCPV6_SERVER_PORT: u16 = 547;

/// A bridge port, and the source MAC and IP addresses that its container may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecuredPort {
    pub name: IfName,
    /// Whether other CNI plugins may run after netpipe.
    pub is_chained: bool,
    mac: Mac,
    addresses: Vec<IpAddr>,
}

impl SecuredPort {
    /// Returns `None` if the attachment has no port security, or no port on the host.
    pub fn from_record(record: &AttachmentRecord) -> Option<Self> {
        if !record.is_port_secured() {
            return None;
        }
        let name = record.host_ifname.clone()?;

        let mac = record.mac;
        // Besides its recorded addresses, the container may use the IPv6 link-local address that
        // the kernel derives from its MAC.
        let addresses = record
            .addresses_of_both_link_ends()
            .map(|address| address.ip())
            .chain([link_local_address(mac)])
            .collect();

        Some(Self {
            name,
            is_chained: record.engine_network.iter().any(|network| network.allows_cni_chaining()),
            mac,
            addresses,
        })
    }

    pub fn allows_source(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address)
    }

    /// Builds the port's filter chains. A frame enters at `sources`, which jumps to the other two.
    ///
    /// The first rule with a final verdict decides:
    /// - An IP packet from one of the port's addresses goes through `from-ipv4` or `from-ipv6`,
    ///   which accept or drop it. For speed, TCP from the first address passes after only two
    ///   rules.
    /// - A packet that those chains leave undecided, such as one that ends before its transport
    ///   header, returns to `sources` and is dropped at its end.
    /// - ARP from the port's addresses, and what a host sends before it has an address, is accepted
    ///   in `sources`.
    /// - Everything else is dropped. That includes a VLAN-tagged frame, because it has none of the
    ///   accepted EtherTypes.
    pub fn build_nft_chains(&self) -> [NftChain; 3] {
        [
            NftChain::new_chain_without_hook("from-ipv4", build_ipv4_rules()),
            NftChain::new_chain_without_hook("from-ipv6", self.build_ipv6_rules()),
            // In a netdev table, the number of `Prerouting` (0) means the ingress hook. Priority
            // -500 puts the chain ahead of flowtables, which forward at that hook.
            NftChain::new_filter_base_chain(
                "sources",
                NfHook::Prerouting,
                -500,
                self.build_source_rules(),
            ),
        ]
    }

    fn build_source_rules(&self) -> Vec<Vec<NftExpr>> {
        // The rules for the port's own IP addresses come first, because they match most frames.
        let mut rules = Vec::new();
        for ip in &self.addresses {
            rules.push(match ip {
                IpAddr::V4(ip) => {
                    [self.build_mac_and_ipv4_source_match(*ip), vec![Jump("from-ipv4")]].concat()
                }
                IpAddr::V6(ip) => {
                    [self.build_mac_and_ipv6_source_match(*ip), vec![Jump("from-ipv6")]].concat()
                }
            });
        }

        rules.extend(self.build_unspecified_source_rules());
        for ip in &self.addresses {
            if let IpAddr::V4(ip) = ip {
                rules.push(self.build_arp_sender_accept_rule(*ip));
            }
        }
        rules.push(vec![Drop]);
        rules
    }

    /// Builds the rules that allow what a host without an address sends: duplicate address probes,
    /// DHCP requests, router solicitations and multicast group reports.
    fn build_unspecified_source_rules(&self) -> Vec<Vec<NftExpr>> {
        let accept_dhcp_request = vec![
            Port(Udp, PacketSide::Source, DHCP_CLIENT_PORT),
            Port(Udp, PacketSide::Destination, DHCP_SERVER_PORT),
            Accept,
        ];
        let mut rules = vec![
            self.build_arp_sender_accept_rule(Ipv4Addr::UNSPECIFIED),
            [self.build_mac_and_ipv4_source_match(Ipv4Addr::UNSPECIFIED), accept_dhcp_request]
                .concat(),
        ];

        for message_type in [MLD_REPORT, ND_ROUTER_SOLICIT, ND_NEIGHBOUR_SOLICIT, MLD2_REPORT] {
            let accept_message =
                build_icmp_or_igmp_type_rule(IPPROTO_ICMPV6, message_type, &[Accept]);
            rules.push(
                [self.build_mac_and_ipv6_source_match(Ipv6Addr::UNSPECIFIED), accept_message]
                    .concat(),
            );
        }
        rules
    }

    /// Matches the port's source MAC, and the EtherType that follows it in the frame.
    fn build_source_mac_match(&self, ethertype: u16) -> NftExpr {
        let Mac(mac) = self.mac;
        Frame(ETHERNET_SOURCE, [&mac[..], &ethertype.to_be_bytes()].concat())
    }

    fn build_mac_and_ipv4_source_match(&self, ip: Ipv4Addr) -> Vec<NftExpr> {
        vec![self.build_source_mac_match(ETHERTYPE_IPV4), Header(IPV4_SOURCE, ip.octets().into())]
    }

    fn build_mac_and_ipv6_source_match(&self, ip: Ipv6Addr) -> Vec<NftExpr> {
        vec![self.build_source_mac_match(ETHERTYPE_IPV6), Header(IPV6_SOURCE, ip.octets().into())]
    }

    fn build_arp_sender_accept_rule(&self, ip: Ipv4Addr) -> Vec<NftExpr> {
        // Match ARP for IPv4 over Ethernet: protocol type 0x0800, with address lengths of 6 (MAC) and
        // 4 (IPv4) bytes.
        let is_for_ipv4 = Header(ARP_PROTOCOL_TYPE, vec![8, 0, 6, 4]);
        let Mac(mac) = self.mac;
        // The sender's MAC and IP address are adjacent fields, so one match covers both.
        let sender = Header(ARP_SENDER, [&mac[..], &ip.octets()].concat());
        vec![self.build_source_mac_match(ETHERTYPE_ARP), is_for_ipv4, sender, Accept]
    }

    /// Builds the rules for IPv6 packets from one of the port's addresses.
    fn build_ipv6_rules(&self) -> Vec<Vec<NftExpr>> {
        // TCP needs none of the later checks, so it is accepted first.
        let mut rules = vec![vec![Header(IPV6_NEXT_HEADER, vec![IPPROTO_TCP]), Accept]];
        rules.extend(build_ipv6_extension_header_rules());
        rules.extend(self.build_icmpv6_rules());
        rules.extend(build_final_rules_dropping_dhcp_replies(
            DHCPV6_SERVER_PORT,
            DHCPV6_CLIENT_PORT,
        ));
        rules
    }

    /// Builds the rules that accept neighbour advertisements for the port's own addresses. They
    /// drop all other neighbour advertisements, and the messages that only a router may send.
    fn build_icmpv6_rules(&self) -> Vec<Vec<NftExpr>> {
        let mut rules = Vec::new();
        for ip in &self.addresses {
            if let IpAddr::V6(ip) = ip {
                let advertises_own_address =
                    Bits(NEIGHBOUR_ADVERT_TARGET, vec![0xff; 16], ip.octets().into());
                rules.push(build_icmp_or_igmp_type_rule(
                    IPPROTO_ICMPV6,
                    ND_NEIGHBOUR_ADVERT,
                    &[advertises_own_address, Accept],
                ));
            }
        }

        // A neighbour advertisement that gets this far is for someone else's address.
        for message_type in [
            MLD_QUERY,
            ND_ROUTER_ADVERT,
            ND_NEIGHBOUR_ADVERT,
            ND_REDIRECT,
            ICMPV6_MULTICAST_ROUTER_ADVERT,
        ] {
            rules.push(build_icmp_or_igmp_type_rule(IPPROTO_ICMPV6, message_type, &[Drop]));
        }
        rules
    }
}

/// Derives the IPv6 link-local address from a MAC (modified EUI-64, RFC 4291 appendix A).
fn link_local_address(Mac([a, b, c, d, e, f]): Mac) -> IpAddr {
    const LINK_LOCAL_PREFIX: u128 = 0xfe80 << 112;
    const UNIVERSAL_LOCAL_BIT: u8 = 2;

    let interface_id = u64::from_be_bytes([a ^ UNIVERSAL_LOCAL_BIT, b, c, 0xff, 0xfe, d, e, f]);
    IpAddr::V6((LINK_LOCAL_PREFIX | u128::from(interface_id)).into())
}

/// Builds the rules that keep a container from hiding a packet's transport header from later rules.
fn build_ipv6_extension_header_rules() -> Vec<Vec<NftExpr>> {
    let mut rules = vec![
        // Accept later fragments: they have no ports or types, and are useless without the first.
        vec![
            Header(IPV6_NEXT_HEADER, vec![IPPROTO_FRAGMENT]),
            AnyHeaderBit(IPV6_FRAGMENT_OFFSET, IPV6_FRAGMENT_OFFSET_MASK),
            Accept,
        ],
        // Drop the authentication header, because nftables does not look behind it.
        vec![NftExpr::Protocol(IPPROTO_AH), Drop],
        // Drop a first fragment that has no data. This matches two adjacent fields: a payload length
        // of 8, and a next header that is the 8-byte fragment header.
        vec![Header(IPV6_PAYLOAD_LENGTH, vec![0, 8, IPPROTO_FRAGMENT]), Drop],
    ];

    // Drop fragments with further extension headers. Those could push the transport header into a
    // later fragment (RFC 7113), and nftables would then mistake the frame's padding for it.
    for next_header in IPV6_EXTENSION_HEADERS {
        rules.push(vec![NftExpr::FragmentOf(next_header), Drop]);
    }
    rules
}

/// Builds the rules for IPv4 packets from one of the port's addresses.
fn build_ipv4_rules() -> Vec<Vec<NftExpr>> {
    let mut rules = vec![
        vec![Header(IPV4_PROTOCOL, vec![IPPROTO_TCP]), Accept],
        // Accept later fragments: they have no ports or types, and are useless without the first.
        vec![AnyHeaderBit(IPV4_FRAGMENT_OFFSET, IPV4_FRAGMENT_OFFSET_MASK), Accept],
        // Drop the messages that only a router may send.
        build_icmp_or_igmp_type_rule(IPPROTO_IGMP, IGMP_QUERY, &[Drop]),
        build_icmp_or_igmp_type_rule(IPPROTO_IGMP, IGMP_MULTICAST_ROUTER_ADVERT, &[Drop]),
        build_icmp_or_igmp_type_rule(IPPROTO_ICMP, ICMP_REDIRECT, &[Drop]),
        build_icmp_or_igmp_type_rule(IPPROTO_ICMP, ICMP_ROUTER_ADVERT, &[Drop]),
    ];
    rules.extend(build_final_rules_dropping_dhcp_replies(DHCP_SERVER_PORT, DHCP_CLIENT_PORT));
    rules
}

/// Builds a rule that matches IGMP, ICMP or ICMPv6 messages of one type, and continues with `rest`.
fn build_icmp_or_igmp_type_rule(protocol: u8, message_type: u8, rest: &[NftExpr]) -> Vec<NftExpr> {
    // The message type is the first byte of the transport header.
    let mut rule = vec![NftExpr::Protocol(protocol), Bits(0, vec![0xff], vec![message_type])];
    rule.extend_from_slice(rest);
    rule
}

/// Builds the last rules of an IP family's chain. They drop UDP from the DHCP server port or to the
/// client port, so that the container cannot act as a DHCP server.
fn build_final_rules_dropping_dhcp_replies(
    server_port: u16,
    client_port: u16,
) -> [Vec<NftExpr>; 4] {
    [
        vec![Port(Udp, PacketSide::Source, server_port), Drop],
        vec![Port(Udp, PacketSide::Destination, client_port), Drop],
        // Accept all other packets that have a transport header: these two rules match any first
        // bit, but not a frame that ends before the header. One rule with an empty mask would do
        // the same, but nft 1.1 cannot load that from a saved ruleset.
        vec![Bits(0, vec![0x80], vec![0]), Accept],
        vec![Bits(0, vec![0x80], vec![0x80]), Accept],
    ]
}

/// Fails if port security is requested on Open vSwitch's userspace datapath. That datapath reads
/// frames from a packet socket, which gets them before any filter.
pub fn reject_userspace_ovs(record: &AttachmentRecord, bridge: &OvsBridge) -> Result<()> {
    if record.is_port_secured() && bridge.is_userspace() {
        let message = "port security cannot be enforced on the userspace datapath of Open vSwitch";
        let mut error = Error::usage(message);
        if !record.has_port_security() {
            error = error.with_hint("in a VLAN, a container's own list `out` needs it");
        }
        return Err(error.with_hint("use a Linux bridge, or the datapath `system`"));
    }
    Ok(())
}

/// Plans writing a new port's nftables table and then setting the port up. Returns no steps without
/// port security, because the port is then created up.
pub(crate) fn plan_port_filter_then_link_up(
    record: &AttachmentRecord,
) -> impl Iterator<Item = Step> {
    let link_up_step = SecuredPort::from_record(record)
        .map(|port| Step::build_link_up_step(NetnsSide::Host, &port.name));
    plan_writing_port_security_table(record, None).into_iter().chain(link_up_step)
}

/// Plans writing the port's nftables table. Returns `None` if the port has no port security, or if
/// its settings are the same as in `before`.
pub fn plan_writing_port_security_table(
    record: &AttachmentRecord,
    before: Option<&AttachmentRecord>,
) -> Option<Step> {
    let port = SecuredPort::from_record(record)?;
    let previous_port = before.and_then(SecuredPort::from_record);
    (previous_port.as_ref() != Some(&port))
        .then_some(Step::SecurePort { port, before: previous_port })
}

/// Plans deleting the port's nftables table, after the port has been deleted.
pub fn plan_deleting_port_security_table(record: &AttachmentRecord) -> Option<Step> {
    // During a change that turns port security off, only the record from before that change still
    // shows that the port has a table.
    let port = SecuredPort::from_record(record)
        .or_else(|| SecuredPort::from_record(record.record_before_update()?));
    port.map(|port| Step::DelUnusedPortTable(port.name))
}
