//! Sends a packet that looks like a tunnel's, to see whether something rejects it with an ICMP
//! error.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockType, SockaddrStorage, bind, sendto, socket,
};

use super::{
    ICMP_HEADER_BYTES, ICMP_UNREACHABLE, ICMPV6_PARAMETER_PROBLEM, ICMPV6_UNREACHABLE,
    IPV4_DESTINATION_OFFSET, IPV4_HEADER_BYTES, IPV6_DESTINATION_OFFSET, IPV6_HEADER_BYTES,
    REPLY_TIMEOUT, icmp_family_and_protocol, wait_for_matching_packet,
};
use netpipe_spec::{TunnelEncapParams, TunnelKind};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelProbeIcmpError {
    /// The remote host has no receiver for the protocol, UDP port or GRE key. A firewall's reject
    /// rule can produce the same error.
    Unexpected,
    /// A firewall or a routing policy has administratively prohibited the packet.
    Prohibited,
}

/// Tests whether a tunnel's packets are rejected on the way to `destination`.
///
/// Sends up to `tries` encapsulated packets with a payload that the peer drops, and waits for an
/// ICMP error. An error about the tunnel's real packets counts too: Linux sends a host only about
/// one error per second (icmp(7), `icmp_ratelimit`), so the probe may get none of its own. Returns
/// `None` if no error arrives or the packets cannot be sent.
pub fn probe_tunnel_for_icmp_error(
    encap: &TunnelEncapParams,
    destination: IpAddr,
    tries: u32,
) -> Option<TunnelProbeIcmpError> {
    // Open the socket for ICMP errors before sending, so that none is missed.
    let (family, icmp) = icmp_family_and_protocol(destination);
    let icmp_socket = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, icmp).ok()?;

    let sender = open_tunnel_sender(encap, family)?;

    let header = build_encap_header(encap);
    let probe = [&header[..], &DROPPED_PAYLOAD].concat();
    // GRE has no port, so its address gets the port 0.
    let peer = SockaddrStorage::from(SocketAddr::new(destination, encap.port.unwrap_or(0)));
    let parse_error =
        |packet: &[u8]| parse_tunnel_probe_icmp_error(packet, destination, encap.port, &header);

    (0..tries).find_map(|_| {
        sendto(sender.as_raw_fd(), &probe, &peer, MsgFlags::MSG_DONTWAIT).ok()?;
        wait_for_matching_packet(&icmp_socket, REPLY_TIMEOUT / 2, parse_error).ok()
    })
}

/// The payload of a tunnel probe, which the peer drops.
const DROPPED_PAYLOAD: [u8; 60] = [0; 60];

/// Opens a socket that sends from the tunnel's local address, if it has one. VXLAN and Geneve have
/// a port and use UDP. GRE has no port, and uses raw IP.
fn open_tunnel_sender(encap: &TunnelEncapParams, family: AddressFamily) -> Option<OwnedFd> {
    let (kind, protocol) = match encap.port {
        Some(_) => (libc::SOCK_DGRAM, libc::IPPROTO_UDP),
        None => (libc::SOCK_RAW, libc::IPPROTO_GRE),
    };
    // SAFETY: socket(2) takes only integers. It is called directly because nix has no constant for
    // GRE.
    #[allow(unsafe_code)]
    let fd = unsafe { libc::socket(family as i32, kind | libc::SOCK_CLOEXEC, protocol) };
    let sender = crate::netns::raw_fd_to_owned(Errno::result(fd).ok()?);

    if let Some(local) = encap.local {
        let local = SockaddrStorage::from(SocketAddr::new(local, 0));
        bind(sender.as_raw_fd(), &local).ok()?;
    }
    Some(sender)
}

/// Builds the encapsulation header for GRE (RFC 2890), VXLAN (RFC 7348) or Geneve (RFC 8926).
fn build_encap_header(encap: &TunnelEncapParams) -> Vec<u8> {
    const GRE_KEY_PRESENT: u32 = 1 << 29;
    const VXLAN_VNI_PRESENT: u32 = 1 << 27;
    const PAYLOAD_IPV4: u32 = 0x0800;
    const PAYLOAD_ETHERNET: u32 = 0x6558;

    let gre_flags = if encap.id.is_some() { GRE_KEY_PRESENT } else { 0 };
    // The VNI has 24 bits, and is followed by a reserved byte.
    let vni_word = encap.id.map(|id| id << 8);
    // Each header is a word with flags or the payload's type, and then a word with the key or VNI,
    // if the tunnel has one.
    let (first_word, id_word) = match encap.kind {
        TunnelKind::Gre => (gre_flags | PAYLOAD_IPV4, encap.id),
        TunnelKind::Gretap | TunnelKind::Ip6gretap => (gre_flags | PAYLOAD_ETHERNET, encap.id),
        TunnelKind::Vxlan => (VXLAN_VNI_PRESENT, vni_word),
        TunnelKind::Geneve => (PAYLOAD_ETHERNET, vni_word),
    };

    let mut header = first_word.to_be_bytes().to_vec();
    if let Some(id_word) = id_word {
        header.extend(id_word.to_be_bytes());
    }
    header
}

/// Parses an ICMP error (RFC 792, RFC 4443). Returns `None` unless it quotes a packet to
/// `destination` with this UDP port or GRE header.
fn parse_tunnel_probe_icmp_error(
    packet: &[u8],
    destination: IpAddr,
    port: Option<u16>,
    header: &[u8],
) -> Option<TunnelProbeIcmpError> {
    // A raw socket delivers the outer IP header only for IPv4.
    let (icmp, ip_header_bytes, destination_offset) = match destination {
        IpAddr::V4(_) => {
            (packet.get(IPV4_HEADER_BYTES..)?, IPV4_HEADER_BYTES, IPV4_DESTINATION_OFFSET)
        }
        IpAddr::V6(_) => (packet, IPV6_HEADER_BYTES, IPV6_DESTINATION_OFFSET),
    };
    // After its own header, an ICMP error quotes the rejected packet: its IP header, and the start
    // of its payload.
    let (quoted_header, quoted_payload) =
        icmp.get(ICMP_HEADER_BYTES..)?.split_at_checked(ip_header_bytes)?;

    let quoted_destination = &quoted_header[destination_offset..];
    let is_to_destination = match destination {
        IpAddr::V4(ip) => quoted_destination == ip.octets(),
        IpAddr::V6(ip) => quoted_destination == ip.octets(),
    };
    let is_of_tunnel = match port {
        // Bytes 2 and 3 of a UDP header are the destination port.
        Some(port) => quoted_payload.get(2..4)? == port.to_be_bytes(),
        None => quoted_payload.starts_with(header),
    };
    if !is_to_destination || !is_of_tunnel {
        return None;
    }

    let icmp_type = icmp[0];
    let code = icmp[1];
    match destination {
        IpAddr::V4(_) => classify_icmpv4_error(icmp_type, code),
        IpAddr::V6(_) => classify_icmpv6_error(icmp_type, code),
    }
}

/// Classifies an ICMP error by its type and code (RFC 792, RFC 1812 section 5.2.7.1).
fn classify_icmpv4_error(icmp_type: u8, code: u8) -> Option<TunnelProbeIcmpError> {
    const NO_PROTOCOL: u8 = 2;
    const NO_PORT: u8 = 3;
    const NETWORK_PROHIBITED: u8 = 9;
    const HOST_PROHIBITED: u8 = 10;
    const FILTERED: u8 = 13;

    match (icmp_type, code) {
        (ICMP_UNREACHABLE, NO_PROTOCOL | NO_PORT) => Some(TunnelProbeIcmpError::Unexpected),
        (ICMP_UNREACHABLE, NETWORK_PROHIBITED | HOST_PROHIBITED | FILTERED) => {
            Some(TunnelProbeIcmpError::Prohibited)
        }
        _ => None,
    }
}

/// Classifies an ICMPv6 error by its type and code (RFC 4443 sections 3.1 and 3.4).
fn classify_icmpv6_error(icmp_type: u8, code: u8) -> Option<TunnelProbeIcmpError> {
    const PROHIBITED: u8 = 1;
    const NO_PORT: u8 = 4;
    const POLICY_FAILED: u8 = 5;
    const REJECT_ROUTE: u8 = 6;
    const UNKNOWN_NEXT_HEADER: u8 = 1;

    match (icmp_type, code) {
        (ICMPV6_UNREACHABLE, NO_PORT) | (ICMPV6_PARAMETER_PROBLEM, UNKNOWN_NEXT_HEADER) => {
            Some(TunnelProbeIcmpError::Unexpected)
        }
        (ICMPV6_UNREACHABLE, PROHIBITED | POLICY_FAILED | REJECT_ROUTE) => {
            Some(TunnelProbeIcmpError::Prohibited)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    #[test]
    fn only_an_error_about_the_tunnels_own_key_counts() {
        let destination = Ipv4Addr::new(192, 0, 2, 2);
        let header = [0x20, 0, 0x65, 0x58, 0, 0, 0, 7];
        // An IP header, "port unreachable", and a quoted GRE packet with key 7.
        let mut error = [&[0; 20][..], &[3, 3], &[0; 22], &destination.octets(), &header].concat();
        let parse = |error: &[u8]| {
            super::parse_tunnel_probe_icmp_error(error, destination.into(), None, &header)
        };

        assert_eq!(parse(&error), Some(super::TunnelProbeIcmpError::Unexpected));
        assert!((0..error.len()).all(|length| parse(&error[..length]).is_none()));

        // Change the quoted GRE key.
        *error.last_mut().unwrap() = 8;
        assert_eq!(parse(&error), None);
    }
}
