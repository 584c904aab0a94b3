//! Keeps containers out of the tunnels of `netpipe tunnel`. NAT gives their packets the host's address, which the
//! other end trusts.
//!
//! The tunnels are elements of sets, so a new tunnel replaces no table.

use std::net::IpAddr;

use crate::nft::{regular_chain, rule};
use netpipe_spec::TunnelEncapParams;
use netpipe_sys::firewall::NftExpr::{self, Drop};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NftChain, NftDataType, NftSet, NftValue, SetElement, SetKeyField,
};

/// The protocol and port of each tunnel over UDP.
const TUNNEL_PORTS_SET: &str = "tunnel_ports";

/// The same, behind the address of each other end.
const TUNNEL_PEERS_SET: &str = "tunnel_peers";

/// GRE, if the host has such a tunnel.
const TUNNEL_PROTOCOLS_SET: &str = "tunnel_protocols";

pub(crate) fn build_nft_sets() -> Vec<NftSet> {
    let peers = |family| {
        let key = [
            NftDataType::Address(family),
            NftDataType::Protocol,
            NftDataType::Port,
        ];
        NftSet::new(
            NftSet::name_with_family_suffix(TUNNEL_PEERS_SET, family),
            &key,
            &[],
        )
    };
    let mut all = Vec::from(IpFamily::ALL.map(peers));
    all.push(NftSet::new(
        TUNNEL_PORTS_SET,
        &[NftDataType::Protocol, NftDataType::Port],
        &[],
    ));
    all.push(NftSet::new(
        TUNNEL_PROTOCOLS_SET,
        &[NftDataType::Protocol],
        &[],
    ));
    all
}

/// The rules for packets that have been translated.
pub(crate) fn build_drop_from_containers_chain() -> NftChain {
    let why = "no container sends into a tunnel";
    let mut rules = vec![
        rule!(why => NftExpr::In(TUNNEL_PROTOCOLS_SET.into(), vec![SetKeyField::Protocol]), Drop),
    ];
    for family in IpFamily::ALL {
        // From the tunnel's port, a container would get the other end's packets as answers.
        for end in [Destination, Source] {
            let peer = SetKeyField::Address(family, Destination);
            let key = vec![peer, SetKeyField::Protocol, SetKeyField::Port(end)];
            rules.push(rule!(why => NftExpr::In(NftSet::name_with_family_suffix(TUNNEL_PEERS_SET, family), key), Drop));
        }
    }
    // The other end may have more addresses, and a multicast group does not name its members. So these rules look
    // for the header: VXLAN's flags (RFC 7348 section 5), and Geneve's type for Ethernet (RFC 8926 section 3.4).
    for (offset, header) in [(8, vec![8, 0, 0, 0]), (10, vec![0x65, 0x58])] {
        let port = NftExpr::In(
            TUNNEL_PORTS_SET.into(),
            vec![SetKeyField::Protocol, SetKeyField::Port(Destination)],
        );
        let header = NftExpr::Bits(offset, vec![0xff; header.len()], header);
        rules.push(rule!(why => port, header, Drop));
    }
    regular_chain("tunnels", rules)
}

/// The elements for a tunnel with these further peers.
pub fn build_set_elements(encap: &TunnelEncapParams, peers: &[IpAddr]) -> Vec<SetElement> {
    let Some(port) = encap.port.or(encap.kind.default_udp_port()) else {
        let gre = NftValue::Protocol(libc::IPPROTO_GRE as u8);
        return vec![SetElement::new(TUNNEL_PROTOCOLS_SET, &[gre], &[])];
    };
    let port = [
        NftValue::Protocol(L4Protocol::Udp as u8),
        NftValue::Port(port),
    ];
    let peer = |ip: &IpAddr| {
        let key = [&[NftValue::Address(*ip)], &port[..]].concat();
        SetElement::new(
            NftSet::name_with_family_suffix(TUNNEL_PEERS_SET, IpFamily::from_ip(*ip)),
            &key,
            &[],
        )
    };
    let peers = encap.remote.iter().chain(peers).map(peer);
    peers
        .chain([SetElement::new(TUNNEL_PORTS_SET, &port, &[])])
        .collect()
}

pub fn is_tunnel_set_element(element: &SetElement) -> bool {
    [TUNNEL_PORTS_SET, TUNNEL_PEERS_SET, TUNNEL_PROTOCOLS_SET]
        .iter()
        .any(|stem| element.set.starts_with(stem))
}
