//! Port security: builds the nftables rules that limit which frames a container may send into its
//! bridge.
//!
//! The header offsets come from RFC 791 (IPv4), RFC 8200 (IPv6), RFC 826 (ARP) and RFC 4861
//! (neighbour discovery).

use std::net::IpAddr;

use crate::{NetnsSide, Step};
use netpipe_base::{Error, Result};
use netpipe_lookup::ovs::OvsBridge;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, Mac};
use netpipe_sys::firewall::NftExpr::{Accept, AnyHeaderBit, Bits, Drop, Frame, Header, Jump, Port};
use netpipe_sys::firewall::{L4Protocol::Udp, NfHook, NftChain, NftExpr, PacketSide};

const IPPROTO_ICMP: u8 = 1;
const IPPROTO_IGMP: u8 = 2;
const IPPROTO_TCP: u8 = 6;
const IPPROTO_FRAGMENT: u8 = 44;
const IPPROTO_AH: u8 = 51;
const IPPROTO_ICMPV6: u8 = 58;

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
    pub fn from_record(record: &AttachmentRecord) -> Option<Self> {
        let name = record
            .host_ifname
            .as_ref()
            .filter(|_| record.has_port_security())?
            .clone();

        let mac @ Mac([a, b, c, d, e, f]) = record.mac;
        // Derive the link-local address from the MAC (modified EUI-64, RFC 4291 appendix A).
        let interface_id = u64::from_be_bytes([a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
        let link_local = IpAddr::V6((0xfe80 << 112 | u128::from(interface_id)).into());
        let addresses = record
            .all_addresses()
            .map(|address| address.ip())
            .chain([link_local])
            .collect();

        Some(Self {
            name,
            is_chained: record
                .engine_network
                .iter()
                .any(|network| network.allows_cni_chaining()),
            mac,
            addresses,
        })
    }

    pub fn allows_source(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address)
    }

    /// Builds the port's filter chains. For speed, TCP from the first address passes after only two
    /// rules. A VLAN-tagged frame is dropped, because it has none of the accepted EtherTypes.
    pub fn build_nft_chains(&self) -> [NftChain; 3] {
        let from_own_mac =
            |ethertype: u16| Frame(6, [&self.mac.0[..], &ethertype.to_be_bytes()].concat());
        let from4 = |ip: [u8; 4]| vec![from_own_mac(0x0800), Header(12, ip.into())];
        let from6 = |ip: [u8; 16]| vec![from_own_mac(0x86dd), Header(8, ip.into())];
        let arp = |ip: [u8; 4]| {
            let sender = Header(8, [&self.mac.0[..], &ip].concat());
            vec![
                from_own_mac(0x0806),
                Header(2, vec![8, 0, 6, 4]),
                sender,
                Accept,
            ]
        };
        let match_message =
            |protocol, kind| vec![NftExpr::Protocol(protocol), Bits(0, vec![0xff], vec![kind])];
        let rule = |start: Vec<NftExpr>, rest: &[NftExpr]| [&start, rest].concat();

        // Accept later fragments: they have no ports or types, and are useless without the first.
        let mut ipv4 = vec![
            vec![Header(9, vec![IPPROTO_TCP]), Accept],
            vec![AnyHeaderBit(6, 0x1fff), Accept],
        ];
        let mut ipv6 = vec![
            vec![Header(6, vec![IPPROTO_TCP]), Accept],
            vec![
                Header(6, vec![IPPROTO_FRAGMENT]),
                AnyHeaderBit(42, 0xfff8),
                Accept,
            ],
            // Drop the authentication header, because nftables does not look behind it.
            vec![NftExpr::Protocol(IPPROTO_AH), Drop],
            // Drop a first fragment that has no data.
            vec![Header(4, vec![0, 8, IPPROTO_FRAGMENT]), Drop],
        ];
        // Drop fragments with further extension headers. Those could push the transport header into
        // a later fragment (RFC 7113), and nftables would then mistake the frame's padding for it.
        ipv6.extend(
            [0, 43, IPPROTO_FRAGMENT, 60].map(|next| vec![NftExpr::FragmentOf(next), Drop]),
        );

        // Allow what a host without an address sends: DHCP requests, duplicate address probes,
        // router solicitations and multicast group reports.
        let dhcp = rule(
            from4([0; 4]),
            &[
                Port(Udp, PacketSide::Source, 68),
                Port(Udp, PacketSide::Destination, 67),
                Accept,
            ],
        );
        let mut sources = Vec::new();
        let mut rare_rules = vec![arp([0; 4]), dhcp];
        let from_unspecified = |kind| {
            [
                from6([0; 16]),
                match_message(IPPROTO_ICMPV6, kind),
                vec![Accept],
            ]
            .concat()
        };
        rare_rules.extend([131, 133, 135, 143].map(from_unspecified));
        for ip in &self.addresses {
            match ip {
                IpAddr::V4(ip) => {
                    sources.push(rule(from4(ip.octets()), &[Jump("from-ipv4")]));
                    rare_rules.push(arp(ip.octets()));
                }
                IpAddr::V6(ip) => {
                    sources.push(rule(from6(ip.octets()), &[Jump("from-ipv6")]));
                    let target = Bits(8, vec![0xff; 16], ip.octets().into());
                    ipv6.push(rule(match_message(IPPROTO_ICMPV6, 136), &[target, Accept]));
                }
            }
        }

        // Drop multicast queries, redirects, router advertisements, and neighbour advertisements
        // for other addresses.
        let router_messages = [
            (IPPROTO_IGMP, 0x11),
            (IPPROTO_IGMP, 0x30),
            (IPPROTO_ICMP, 5),
            (IPPROTO_ICMP, 9),
        ];
        ipv4.extend(
            router_messages.map(|(protocol, kind)| rule(match_message(protocol, kind), &[Drop])),
        );
        ipv6.extend(
            [130, 134, 136, 137, 151]
                .map(|kind| rule(match_message(IPPROTO_ICMPV6, kind), &[Drop])),
        );
        for (rules, dhcp_server, dhcp_client) in [(&mut ipv4, 67, 68), (&mut ipv6, 547, 546)] {
            rules.push(vec![Port(Udp, PacketSide::Source, dhcp_server), Drop]);
            rules.push(vec![Port(Udp, PacketSide::Destination, dhcp_client), Drop]);
            // Accept all other packets that have a transport header: these two rules match any
            // first bit, but not a frame that ends before the header. One rule with an empty mask
            // would do the same, but nft 1.1 cannot load that from a saved ruleset.
            rules.extend([0, 0x80].map(|bit| vec![Bits(0, vec![0x80], vec![bit]), Accept]));
        }

        let source_rules = [sources, rare_rules, vec![vec![Drop]]].concat();
        [
            NftChain::new_regular("from-ipv4", ipv4),
            NftChain::new_regular("from-ipv6", ipv6),
            // The priority of -500 puts the chain ahead of flowtables, which forward at this hook.
            NftChain::new_base("sources", NfHook::Prerouting, -500, source_rules),
        ]
    }
}

/// Fails if port security is requested on Open vSwitch's userspace datapath. That datapath reads
/// frames from a packet socket, which gets them before any filter.
pub fn reject_userspace_ovs(record: &AttachmentRecord, bridge: &OvsBridge) -> Result<()> {
    if record.has_port_security() && bridge.is_userspace() {
        let message = "port security cannot be enforced on the userspace datapath of Open vSwitch";
        return Err(Error::usage(message).with_hint("use a Linux bridge, or the datapath `system`"));
    }
    Ok(())
}

/// Plans securing a new port and then setting it up. The port stays down until it is secured.
pub(crate) fn secure_and_bring_up_steps(record: &AttachmentRecord) -> impl Iterator<Item = Step> {
    let up =
        SecuredPort::from_record(record).map(|port| Step::new_link_up(NetnsSide::Host, &port.name));
    write_nft_table_step(record, None).into_iter().chain(up)
}

/// Plans writing the port's nftables table. Returns `None` if the port has no port security, or if
/// the table is the same as for `before`.
pub fn write_nft_table_step(
    record: &AttachmentRecord,
    before: Option<&AttachmentRecord>,
) -> Option<Step> {
    let port = SecuredPort::from_record(record)?;
    let before = before.and_then(SecuredPort::from_record);
    (before.as_ref() != Some(&port)).then_some(Step::SecurePort { port, before })
}

/// Plans deleting the port's nftables table, after the port has been deleted.
pub fn delete_nft_table_step(record: &AttachmentRecord) -> Option<Step> {
    let port = SecuredPort::from_record(record)
        .or_else(|| SecuredPort::from_record(record.record_before_update()?));
    port.map(|port| Step::DelUnusedPortTable(port.name))
}
