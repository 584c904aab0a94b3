//! Keeps containers out of the tunnels of `netpipe tunnel`. NAT gives their packets the host's address, which the
//! other end trusts.
//!
//! The tunnels are elements of sets, so a new tunnel replaces no table.

use std::net::IpAddr;

use crate::rules::{branch, rule};
use netpipe_spec::Encap;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::Term::{self, Drop};
use netpipe_sys::firewall::{Element, Family, Field, NftChain, Set, Transport, Type, Value};

/// The protocol and port of each tunnel over UDP.
const PORTS: &str = "tunnel_ports";

/// The same, behind the address of each other end.
const PEERS: &str = "tunnel_peers";

/// GRE, if the host has such a tunnel.
const PROTOCOLS: &str = "tunnel_protocols";

pub(crate) fn sets() -> Vec<Set> {
    let peers = |family| {
        let key = [Type::Address(family), Type::Protocol, Type::Port];
        Set::new(Set::name_for(PEERS, family), &key, &[])
    };
    let mut all = Vec::from(Family::ALL.map(peers));
    all.push(Set::new(PORTS, &[Type::Protocol, Type::Port], &[]));
    all.push(Set::new(PROTOCOLS, &[Type::Protocol], &[]));
    all
}

/// The rules for packets that have been translated.
pub(crate) fn chain() -> NftChain {
    let why = "no container sends into a tunnel";
    let mut rules = vec![rule!(why => Term::In(PROTOCOLS.into(), vec![Field::Protocol]), Drop)];
    for family in Family::ALL {
        // From the tunnel's port, a container would get the other end's packets as answers.
        for end in [Destination, Source] {
            let peer = Field::Address(family, Destination);
            let key = vec![peer, Field::Protocol, Field::Port(end)];
            rules.push(rule!(why => Term::In(Set::name_for(PEERS, family), key), Drop));
        }
    }
    // The other end may have more addresses, and a multicast group does not name its members. So these rules look
    // for the header: VXLAN's flags (RFC 7348 section 5), and Geneve's type for Ethernet (RFC 8926 section 3.4).
    for (offset, header) in [(8, vec![8, 0, 0, 0]), (10, vec![0x65, 0x58])] {
        let port = Term::In(
            PORTS.into(),
            vec![Field::Protocol, Field::Port(Destination)],
        );
        let header = Term::Bits(offset, vec![0xff; header.len()], header);
        rules.push(rule!(why => port, header, Drop));
    }
    branch("tunnels", rules)
}

/// The elements for a tunnel with these further peers.
pub fn elements(encap: &Encap, peers: &[IpAddr]) -> Vec<Element> {
    let Some(port) = encap.port.or(encap.kind.usual_port()) else {
        let gre = Value::Protocol(libc::IPPROTO_GRE as u8);
        return vec![Element::new(PROTOCOLS, &[gre], &[])];
    };
    let port = [Value::Protocol(Transport::Udp as u8), Value::Port(port)];
    let peer = |ip: &IpAddr| {
        let key = [&[Value::Address(*ip)], &port[..]].concat();
        Element::new(Set::name_for(PEERS, Family::of(*ip)), &key, &[])
    };
    let peers = encap.remote.iter().chain(peers).map(peer);
    peers.chain([Element::new(PORTS, &port, &[])]).collect()
}

pub fn is_element(element: &Element) -> bool {
    [PORTS, PEERS, PROTOCOLS]
        .iter()
        .any(|stem| element.set.starts_with(stem))
}
