//! Stops containers from injecting packets into the tunnels of `netpipe tunnel`. NAT would give
//! such a packet this host's address, which the remote end trusts.
//!
//! The tunnels are stored as set elements, so adding a tunnel does not replace the table.

use std::net::IpAddr;

use crate::nft::{build_unhooked_chain, rule};
use netpipe_spec::TunnelEncapParams;
use netpipe_sys::firewall::NftExpr::{self, Drop};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NftChain, NftDataType, NftSet, NftValue, SetElement, SetKeyField,
};

/// The nftables set with the protocol and port of each UDP tunnel.
const TUNNEL_PORTS_SET: &str = "tunnel_ports";

/// The nftables set with the address, protocol and port of each UDP tunnel's remote ends.
const TUNNEL_PEERS_SET: &str = "tunnel_peers";

/// The nftables set that contains the GRE protocol number if netpipe has a GRE tunnel on this host.
const TUNNEL_PROTOCOLS_SET: &str = "tunnel_protocols";
/// The first bytes of a VXLAN header, and their offset in the UDP packet: the flags, of which only
/// the I flag is set (RFC 7348 section 5).
const VXLAN_SIGNATURE: (u32, &[u8]) = (8, &[8, 0, 0, 0]);

/// Geneve's protocol type for Ethernet, and its offset in the UDP packet (RFC 8926 section 3.4).
const GENEVE_SIGNATURE: (u32, &[u8]) = (10, &[0x65, 0x58]);

pub(crate) fn build_nft_sets() -> Vec<NftSet> {
    let peer_set = |family| {
        let key = [NftDataType::Address(family), NftDataType::Protocol, NftDataType::Port];
        NftSet::new(NftSet::name_with_family_suffix(TUNNEL_PEERS_SET, family), &key, &[])
    };

    let mut sets = Vec::from(IpFamily::ALL.map(peer_set));
    sets.push(NftSet::new(TUNNEL_PORTS_SET, &[NftDataType::Protocol, NftDataType::Port], &[]));
    sets.push(NftSet::new(TUNNEL_PROTOCOLS_SET, &[NftDataType::Protocol], &[]));
    sets
}

/// Builds the chain that drops containers' packets to tunnels. It runs after source NAT.
pub(crate) fn build_drop_from_containers_chain() -> NftChain {
    let comment = "no container sends into a tunnel";
    let mut rules = vec![
        rule!(comment => NftExpr::In(TUNNEL_PROTOCOLS_SET.into(), vec![SetKeyField::Protocol]), Drop),
    ];
    for family in IpFamily::ALL {
        // Match the source port too: by sending from the tunnel's port, a container would receive
        // the remote end's packets as replies.
        for side in [Destination, Source] {
            let peer = SetKeyField::Address(family, Destination);
            let key = vec![peer, SetKeyField::Protocol, SetKeyField::Port(side)];
            let set = NftSet::name_with_family_suffix(TUNNEL_PEERS_SET, family);
            rules.push(rule!(comment => NftExpr::In(set, key), Drop));
        }
    }

    // Also drop any packet to a tunnel's port that has a VXLAN or Geneve header. Matching the
    // peers' addresses is not enough: a peer may have other addresses, and a multicast group's
    // members are unknown.
    for (offset, signature) in [VXLAN_SIGNATURE, GENEVE_SIGNATURE] {
        let port = NftExpr::In(
            TUNNEL_PORTS_SET.into(),
            vec![SetKeyField::Protocol, SetKeyField::Port(Destination)],
        );
        let header = NftExpr::Bits(offset, vec![0xff; signature.len()], signature.to_vec());
        rules.push(rule!(comment => port, header, Drop));
    }
    build_unhooked_chain("tunnels", rules)
}

/// Returns the set elements for a tunnel. `peers` are its remote ends in addition to the one in
/// `encap`.
pub fn build_set_elements(encap: &TunnelEncapParams, peers: &[IpAddr]) -> Vec<SetElement> {
    // A tunnel without a UDP port is a GRE tunnel.
    let Some(port) = encap.port.or(encap.kind.default_udp_port()) else {
        let gre = NftValue::Protocol(libc::IPPROTO_GRE as u8);
        return vec![SetElement::new(TUNNEL_PROTOCOLS_SET, &[gre], &[])];
    };

    let port = [NftValue::Protocol(L4Protocol::Udp as u8), NftValue::Port(port)];
    let peer_element = |ip: &IpAddr| {
        let key = [&[NftValue::Address(*ip)], &port[..]].concat();
        SetElement::new(
            NftSet::name_with_family_suffix(TUNNEL_PEERS_SET, IpFamily::from_ip(*ip)),
            &key,
            &[],
        )
    };

    encap
        .remote
        .iter()
        .chain(peers)
        .map(peer_element)
        .chain([SetElement::new(TUNNEL_PORTS_SET, &port, &[])])
        .collect()
}

pub fn is_tunnel_set_element(element: &SetElement) -> bool {
    [TUNNEL_PORTS_SET, TUNNEL_PEERS_SET, TUNNEL_PROTOCOLS_SET]
        .iter()
        .any(|stem| element.set.starts_with(stem))
}
