//! Probes for addresses in a VLAN in which the host has no interface, by sending frames out of the
//! links that carry it.
//!
//! Hosts that start at the same moment probe for the same address, and nobody answers. So of two
//! probes for one address, that from the lower MAC wins (compare RFC 5227 section 2.1.1).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use super::{
    ARP_PROTOCOL_OFFSET, ARP_SENDER_IP_OFFSET, ETHER_TYPE_ARP, ETHER_TYPE_IPV6, ETHER_TYPE_OFFSET,
    ICMPV6_TYPE_OFFSET, IPPROTO_ICMPV6, MAX_FRAMES_PER_READ, ND_TARGET_IP_OFFSET,
    NEXT_HEADER_OFFSET, NeighbourQuery, NeighbourReplies, PROBE_RETRANSMIT_INTERVAL,
    SOURCE_MAC_OFFSET, bytes_at, open_packet_socket, parse_reply_sender,
};
use crate::segment_probe::ProbeEgress;
use crate::signal::Interrupt;
use crate::socket::bpf_instruction;
use netpipe_base::{Result, ResultExt as _};
use netpipe_spec::{Mac, VlanId};

const ARP_TARGET_IP_OFFSET: usize = 38;
const IPV6_SOURCE_OFFSET: usize = 22;
const ND_NEIGHBOR_SOLICIT: u8 = 135;
const ARP_IPV4_REQUEST_FIELDS: [u8; 6] = [8, 0, 6, 4, 0, 1];
const VLAN_ID_MASK: u32 = 0xfff;

/// Checks which of `ips` a machine behind one of the `outlets` has, or is about to take.
pub fn probe_addresses_in_vlan(
    timeout: Duration,
    outlets: &[ProbeEgress<'_>],
    ips: &[IpAddr],
    interrupt: &Interrupt,
) -> Result<NeighbourReplies> {
    let error_context = || "cannot probe the neighbours".to_owned();
    let mut replies = NeighbourReplies::default();
    let mut senders = Vec::new();
    for outlet in outlets {
        let Some(mac) = outlet.link.mac else {
            continue;
        };
        // Only `ETH_P_ALL` sees a port's frames before its bridge takes them.
        let filter = &mut build_bpf_filter_for_vlan_arp_and_icmpv6(outlet.tag);
        let socket = open_packet_socket(outlet.link.index, libc::ETH_P_ALL, Some(filter));
        senders.push((outlet, mac, socket.or_fail_with(error_context)?));
    }
    let is_own = |mac: Mac| senders.iter().any(|(_, own_mac, _)| *own_mac == mac);

    let mut unanswered = ips.to_vec();
    let mut next_send = Instant::now();
    let deadline = next_send + timeout;
    while !unanswered.is_empty() && !senders.is_empty() && Instant::now() < deadline {
        if Instant::now() >= next_send {
            for (outlet, mac, socket) in &senders {
                for ip in &unanswered {
                    outlet.send_frame(socket, NeighbourQuery::new_dad_probe(*ip).build_frame(*mac));
                }
            }
            next_send = Instant::now() + PROBE_RETRANSMIT_INTERVAL;
        }

        let sockets = Vec::from_iter(senders.iter().map(|(.., socket)| socket.as_fd()));
        interrupt
            .wait_any_readable(&sockets, Some(next_send.min(deadline)))
            .or_fail_with(error_context)?;
        interrupt.fail_if_interrupted()?;

        for (_, own_mac, socket) in &senders {
            for claim in read_queued_arp_and_ndp_address_claims(socket) {
                if !unanswered.contains(&claim.ip) || is_own(claim.mac) {
                    continue;
                }
                if claim.is_probe && claim.mac > *own_mac {
                    // The rival may have missed the earlier probes, and must hear one to give way.
                    next_send = Instant::now();
                    continue;
                }
                unanswered.retain(|ip| *ip != claim.ip);
                replies.responders.push(claim.ip);
                replies.macs.push(claim.mac);
            }
        }
    }

    replies.used_sockets = Vec::from_iter(senders.into_iter().map(|(.., socket)| socket));
    Ok(replies)
}

/// A frame's statement that its sender has an address, or wants it.
#[derive(Debug, PartialEq, Eq)]
struct AddressClaim {
    ip: IpAddr,
    mac: Mac,
    is_probe: bool,
}

fn read_queued_arp_and_ndp_address_claims(socket: &OwnedFd) -> Vec<AddressClaim> {
    let mut claims = Vec::new();
    let mut frame = [0; 128];
    for _ in 0..MAX_FRAMES_PER_READ {
        let Ok(length) = nix::unistd::read(socket, &mut frame) else {
            break;
        };
        claims.extend(frame.get(..length).and_then(parse_ip_claim_from_arp_or_ndp_frame));
    }
    claims
}

fn parse_ip_claim_from_arp_or_ndp_frame(frame: &[u8]) -> Option<AddressClaim> {
    let mac = Mac(bytes_at(frame, SOURCE_MAC_OFFSET)?);
    let (ip, is_probe) = match parse_reply_sender(frame) {
        Some((ip, _)) => (ip, false),
        None => (parse_probed_ip(frame)?, true),
    };
    Some(AddressClaim { ip, mac, is_probe })
}

/// Returns the target of an ARP request or neighbour solicitation that has no source address.
fn parse_probed_ip(frame: &[u8]) -> Option<IpAddr> {
    match bytes_at::<2>(frame, ETHER_TYPE_OFFSET)? {
        ETHER_TYPE_ARP => {
            let is_probe = bytes_at(frame, ARP_PROTOCOL_OFFSET)? == ARP_IPV4_REQUEST_FIELDS
                && bytes_at(frame, ARP_SENDER_IP_OFFSET)? == Ipv4Addr::UNSPECIFIED.octets();
            is_probe.then_some(bytes_at::<4>(frame, ARP_TARGET_IP_OFFSET)?.into())
        }
        ETHER_TYPE_IPV6 => {
            let is_probe = frame.get(NEXT_HEADER_OFFSET) == Some(&IPPROTO_ICMPV6)
                && frame.get(ICMPV6_TYPE_OFFSET) == Some(&ND_NEIGHBOR_SOLICIT)
                && bytes_at(frame, IPV6_SOURCE_OFFSET)? == Ipv6Addr::UNSPECIFIED.octets();
            is_probe.then_some(bytes_at::<16>(frame, ND_TARGET_IP_OFFSET)?.into())
        }
        _ => None,
    }
}

/// Builds a classic BPF filter that accepts the ARP and ICMPv6 frames which arrive with this `tag`.
/// The kernel has moved the tag out of the frame by then (`__netif_receive_skb_core`).
fn build_bpf_filter_for_vlan_arp_and_icmpv6(tag: Option<VlanId>) -> [libc::sock_filter; 14] {
    use libc::{
        BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W,
        SKF_AD_OFF, SKF_AD_PKTTYPE, SKF_AD_VLAN_TAG, SKF_AD_VLAN_TAG_PRESENT,
    };

    let load = |size: u32, offset: u32| bpf_instruction(BPF_LD | size | BPF_ABS, offset, 0, 0);
    let load_metadata = |field: i32| load(BPF_W, (SKF_AD_OFF + field).cast_unsigned());
    // A jump skips `equal` or `different` instructions.
    let compare = |value: u32, equal: u8, different: u8| {
        bpf_instruction(BPF_JMP | BPF_JEQ, value, equal, different)
    };
    let vlan_id = tag.map_or(0, VlanId::get);

    [
        load_metadata(SKF_AD_PKTTYPE),
        compare(libc::PACKET_OUTGOING.into(), 11, 0),
        // Without a tag, this 0 stands for the VLAN's ID.
        load_metadata(SKF_AD_VLAN_TAG_PRESENT),
        compare(0, 2, 0),
        load_metadata(SKF_AD_VLAN_TAG),
        bpf_instruction(BPF_ALU | BPF_AND, VLAN_ID_MASK, 0, 0),
        compare(vlan_id.into(), 0, 6),
        load(BPF_H, ETHER_TYPE_OFFSET as u32),
        compare(u16::from_be_bytes(ETHER_TYPE_ARP).into(), 3, 0),
        compare(u16::from_be_bytes(ETHER_TYPE_IPV6).into(), 0, 3),
        load(BPF_B, NEXT_HEADER_OFFSET as u32),
        compare(IPPROTO_ICMPV6.into(), 0, 1),
        bpf_instruction(BPF_RET, u32::MAX, 0, 0),
        bpf_instruction(BPF_RET, 0, 0, 0),
    ]
}

#[cfg(test)]
mod tests {
    use super::{AddressClaim, Mac, NeighbourQuery, parse_ip_claim_from_arp_or_ndp_frame};

    #[test]
    fn only_a_request_without_a_source_claims_its_target() {
        let mac = Mac([2, 0, 0, 0, 0, 1]);
        for (target, source) in [("10.0.0.1", "10.0.0.2"), ("fd00::1", "fd00::2")] {
            let (ip, source) = (target.parse().unwrap(), source.parse().unwrap());
            let probe = NeighbourQuery::new_dad_probe(ip);
            let is_probe = true;
            let claim = AddressClaim { ip, mac, is_probe };
            assert_eq!(parse_ip_claim_from_arp_or_ndp_frame(&probe.build_frame(mac)), Some(claim));

            let request = NeighbourQuery { source, ..probe };
            assert_eq!(parse_ip_claim_from_arp_or_ndp_frame(&request.build_frame(mac)), None);
        }
    }
}
